//! A wrapper around the io_uring instance. The ring is set up with the best features that the kernel supports, and
//! entered (`io_uring_enter`) once per call of `Io::poll`.
//!
//! The submission queue has room for all operations that can be in flight, and the completion queue for twice as many,
//! so neither can overflow.

use crate::capabilities::{DisabledFeature, RingFeatures};
use crate::guest::system_error;
use crate::sys::{self, Errno};
use crate::{BackEndError, IoOptions, TaskWork};
use core::time::Duration;
use io_uring::squeue::Entry;
use io_uring::types::{SubmitArgs, Timespec};
use io_uring::{Builder, IoUring, Probe, cqueue, opcode};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{Ordering, fence};
use tidelog_types::Monotonic;

/// The maximum number of kernel worker threads for regular files. A worker is busy for the whole of an fsync, so a WAL
/// write needs one beside those of snapshots and new segments.
const FILE_WORKERS_MAX: u32 = 16;

/// The opcodes that this backend requires.
const REQUIRED_OPCODES: &[(&str, u8)] = &[
    ("read", opcode::Read::CODE),
    ("write", opcode::Write::CODE),
    ("writev", opcode::Writev::CODE),
    ("fsync", opcode::Fsync::CODE),
    ("fallocate", opcode::Fallocate::CODE),
    ("accept", opcode::Accept::CODE),
    ("connect", opcode::Connect::CODE),
    ("send", opcode::Send::CODE),
    ("sendmsg", opcode::SendMsg::CODE),
    ("recv", opcode::Recv::CODE),
    ("async_cancel", opcode::AsyncCancel::CODE),
];

/// The minimum and maximum delay before a submission is retried when the kernel is out of memory.
const BACKOFF_MIN: Duration = Duration::from_millis(1);
const BACKOFF_MAX: Duration = Duration::from_millis(50);
/// The maximum number of submission entries in a ring.
const ENTRIES_MAX: usize = 1 << 15;
const UNSUPPORTED_REASON: &str = "not supported by this kernel";

/// How long to wait in the kernel.
#[derive(Clone, Copy)]
pub(super) enum KernelWait {
    No,
    AtMost(Duration),
    Forever,
}

/// An io_uring instance.
pub(super) struct Ring {
    ring: IoUring,
    /// An empty vector whose allocation `reap` reuses.
    reaped: Vec<cqueue::Entry>,
    /// While submissions fail because the kernel is out of memory: the time of the first failure, and the number of
    /// failures.
    out_of_memory: Option<(Monotonic, u32)>,
    /// Whether [`Ring::is_idle`] has enabled eventfd notifications.
    is_signalling: bool,
}

impl Ring {
    fn new(ring: IoUring) -> Ring {
        Ring { ring, reaped: Vec::new(), out_of_memory: None, is_signalling: false }
    }

    /// Opens a ring with room for `entries` submission entries, and twice as many completions. Also returns the
    /// optional features that the ring has, and those that it lacks, each with the reason.
    pub(super) fn open(
        entries: usize,
        options: &IoOptions,
    ) -> Result<(Ring, RingFeatures, Vec<DisabledFeature>), BackEndError> {
        let entries = entries.next_power_of_two();
        if entries > ENTRIES_MAX {
            return Err(BackEndError::Options {
                message: format!(
                    "io_uring would need {entries} entries, but the maximum is {ENTRIES_MAX}: allow fewer connections"
                ),
            });
        }
        let mut disabled_features = Vec::new();
        let (ring, task_work) = build_ring(entries as u32, options.task_work, &mut disabled_features)?;
        let has_zero_copy_sends = check_operations(&ring)?.is_supported(opcode::SendMsgZc::CODE);
        if !has_zero_copy_sends {
            disabled_features.push(DisabledFeature {
                name: "zero-copy sends (Linux 6.1)",
                reason: UNSUPPORTED_REASON.into(),
            });
        }

        let features = RingFeatures { task_work, zero_copy_sends: has_zero_copy_sends, polled: false };
        // The kernel has two pools of workers: one for regular files, and one for operations that may block indefinitely,
        // such as a send that has had to wait for its socket many times. Since Linux 5.18, reads and writes with
        // `IOSQE_ASYNC` also go to the second pool. It may therefore have a worker for every operation, so that a hung
        // disk and a stalled peer cannot delay each other. Workers are started on demand, and exit when they are idle.
        if let Err(error) =
            ring.submitter().register_iowq_max_workers(&mut [FILE_WORKERS_MAX, entries as u32])
        {
            disabled_features.push(DisabledFeature {
                name: "a limit on kernel worker threads",
                reason: error.to_string(),
            });
        }
        Ok((Ring::new(ring), features, disabled_features))
    }

    /// Opens a ring whose completions the caller must poll for with [`Ring::poll_device`]. It accepts only direct reads
    /// and writes.
    pub(super) fn open_polled(entries: usize) -> std::io::Result<Ring> {
        let ring = IoUring::builder().setup_iopoll().build(entries.next_power_of_two() as u32)?;
        Ok(Ring::new(ring))
    }

    /// Queues entries for the next `io_uring_enter`.
    ///
    /// # Safety
    /// The memory that the entries point to must stay valid and in place until their completions have been reaped.
    pub(super) unsafe fn push(&mut self, entries: &[Entry]) {
        // SAFETY: the caller keeps the entries' memory valid.
        let pushed = unsafe { self.try_push(entries) };
        assert!(pushed, "the submission queue is full, although it was sized for every operation in flight");
    }

    /// Queues entries if there is room. Returns whether there was.
    ///
    /// # Safety
    /// See [`Ring::push`].
    pub(super) unsafe fn try_push(&mut self, entries: &[Entry]) -> bool {
        // SAFETY: the caller keeps the entries' memory valid.
        unsafe { self.ring.submission().push_multiple(entries) }.is_ok()
    }

    /// Whether the kernel has consumed all queued entries.
    pub(super) fn is_submitted(&mut self) -> bool {
        self.ring.submission().is_empty()
    }

    /// Whether completions are available without entering the kernel.
    pub(super) fn has_completions(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// Whether `io_uring_enter` would find completions. This check does not enter the kernel.
    pub(super) fn has_pending_events(&mut self) -> bool {
        self.has_completions() || self.has_deferred()
    }

    /// Whether the kernel has deferred task work: steps of operations that it runs on this thread, and only during the
    /// next `io_uring_enter`. Their completions do not appear before that.
    pub(super) fn has_deferred(&mut self) -> bool {
        self.ring.submission().taskrun()
    }

    /// Registers `eventfd`, which the ring signals on each completion and when task work becomes pending. Signalling is
    /// enabled only from a call of [`Ring::is_idle`] until the next enter, because completions that this thread reaps
    /// itself must not wake it again.
    pub(super) fn register_eventfd(&self, eventfd: RawFd) -> std::io::Result<()> {
        self.ring.submitter().register_eventfd(eventfd)
    }

    /// Enables signalling of the eventfd, and returns whether the ring has nothing to submit, run or reap. Only then is
    /// the ring's next event guaranteed to signal the eventfd.
    pub(super) fn is_idle(&mut self) -> bool {
        self.is_signalling = true;
        self.ring.completion().enable_eventfd();
        // The fence ensures that an event that occurred while signalling was disabled is visible to the checks below.
        fence(Ordering::SeqCst);
        if self.has_pending_events() || !self.ring.submission().is_empty() {
            return false;
        }
        // One `io_uring_enter` runs only a limited amount of deferred work, and the kernel does not always set its task
        // work flag for the rest. The ring's own descriptor is readable in that case.
        // SAFETY: the ring owns the descriptor, and outlives the call.
        let has_work =
            sys::is_readable(unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }, Duration::ZERO);
        if has_work {
            self.enter(KernelWait::AtMost(Duration::ZERO));
        }
        !has_work
    }

    /// Submits the queued entries, runs deferred task work, and waits for a completion according to `wait`. A signal
    /// may end the wait early.
    pub(super) fn enter(&mut self, wait: KernelWait) {
        if std::mem::take(&mut self.is_signalling) {
            self.ring.completion().disable_eventfd();
        }
        let result = match wait {
            KernelWait::No => {
                let queue = self.ring.submission();
                if queue.is_empty() && !queue.taskrun() && !queue.cq_overflow() {
                    return;
                }
                drop(queue);
                self.ring.submitter().submit()
            }
            KernelWait::Forever => self.ring.submitter().submit_and_wait(1),
            KernelWait::AtMost(time) => {
                let time = Timespec::from(time);
                self.ring.submitter().submit_with_args(1, &SubmitArgs::new().timespec(&time))
            }
        };
        self.handle_enter_result(result);
    }

    /// Submits the queued entries of a polled ring, and polls the device once for completions.
    pub(super) fn poll_device(&mut self) {
        let result = self.ring.submitter().submit();
        self.handle_enter_result(result);
    }

    #[inline]
    fn handle_enter_result(&mut self, result: std::io::Result<usize>) {
        match result.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO)) {
            // After a timeout, an interruption or `EBUSY` (completions must be reaped first), the caller can simply
            // wait again.
            Ok(_) | Err(libc::ETIME | libc::EINTR) => self.out_of_memory = None,
            Err(libc::EBUSY) => {}
            Err(libc::ENOMEM | libc::EAGAIN) => self.back_off(),
            Err(errno) => panic!(
                "io_uring_enter failed with an error that indicates misuse: {}",
                std::io::Error::from_raw_os_error(errno)
            ),
        }
    }

    /// Sleeps after the kernel had no memory for the queued entries, which stay queued. An immediate retry would only
    /// take CPU time from the threads that free memory.
    fn back_off(&mut self) {
        let (first_failed_at, failures) = self.out_of_memory.unwrap_or((sys::monotonic(), 0));
        if failures == 0 {
            tracing::warn!(
                "io_uring_enter: the kernel is out of memory; retrying the submission with backoff"
            );
        }
        self.out_of_memory = Some((first_failed_at, failures.saturating_add(1)));
        // The delay doubles with each failure. Six doublings exceed `BACKOFF_MAX`, so the shift is capped there.
        sys::pause(BACKOFF_MIN.saturating_mul(1 << failures.min(6)).min(BACKOFF_MAX));
    }

    /// How long the kernel has been out of memory for the queued entries.
    pub(super) fn out_of_memory_for(&self) -> Duration {
        self.out_of_memory
            .map_or(Duration::ZERO, |(first_failed_at, _)| sys::monotonic().since(first_failed_at))
    }

    /// Returns all available completions. Pass the vector to `recycle` afterwards.
    pub(super) fn reap(&mut self) -> Vec<cqueue::Entry> {
        let mut reaped = std::mem::take(&mut self.reaped);
        reaped.extend(self.ring.completion());
        reaped
    }

    /// Returns the oldest available completion as (user data, result).
    pub(super) fn reap_one(&mut self) -> Option<(u64, i32)> {
        self.ring.completion().next().map(|entry| (entry.user_data(), entry.result()))
    }

    /// Takes the vector back, so that the next [`Ring::reap`] can reuse its allocation.
    pub(super) fn recycle(&mut self, mut reaped: Vec<cqueue::Entry>) {
        reaped.clear();
        self.reaped = reaped;
    }
}

/// Builds a ring with the best task work mode that the kernel supports, trying from `best_mode` downwards. The mode
/// determines when the kernel runs the steps that complete an operation on this thread.
fn build_ring(
    entries: u32,
    best_mode: TaskWork,
    disabled_features: &mut Vec<DisabledFeature>,
) -> Result<(IoUring, TaskWork), BackEndError> {
    type Configure = fn(&mut Builder) -> &mut Builder;
    let modes: [(TaskWork, &'static str, Configure); 3] = [
        (TaskWork::Deferred, "deferred task work (IORING_SETUP_DEFER_TASKRUN, Linux 6.1)", |builder| {
            builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().setup_submit_all()
        }),
        (TaskWork::Cooperative, "cooperative task work (IORING_SETUP_COOP_TASKRUN, Linux 5.19)", |builder| {
            builder.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all()
        }),
        (TaskWork::Interrupting, "a ring without setup flags", |builder| builder),
    ];
    let mut last_errno = libc::EINVAL;
    for (mode, name, configure) in modes.into_iter().filter(|(mode, ..)| *mode <= best_mode) {
        match configure(&mut IoUring::builder()).build(entries) {
            Ok(ring) => return Ok((ring, mode)),
            Err(error) => {
                last_errno = error.raw_os_error().unwrap_or(libc::EIO);
                // Only `EINVAL` means that the kernel does not know the mode, so that an older mode may work.
                if last_errno != libc::EINVAL {
                    break;
                }
                disabled_features.push(DisabledFeature { name, reason: UNSUPPORTED_REASON.into() });
            }
        }
    }
    Err(setup_error(last_errno))
}

/// Converts the errno of a failed `io_uring_setup` to an error.
fn setup_error(errno: Errno) -> BackEndError {
    match errno {
        libc::EPERM | libc::EACCES => {
            let sysctl = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
            let reason = match sysctl.as_deref().map(str::trim) {
                Ok("2") => "the sysctl kernel.io_uring_disabled is 2",
                Ok("1") => {
                    "the sysctl kernel.io_uring_disabled is 1 and this process is not in the group \
                     kernel.io_uring_group"
                }
                _ => "a seccomp filter forbids it, as container runtimes often do",
            };
            BackEndError::Forbidden { reason }
        }
        libc::ENOSYS => BackEndError::Absent { kernel: sys::kernel_release() },
        libc::ENOMEM => BackEndError::Memory,
        errno => system_error("io_uring_setup")(errno),
    }
}

/// Probes the kernel's opcodes, and fails if a required opcode or feature is missing.
fn check_operations(ring: &IoUring) -> Result<Probe, BackEndError> {
    // A seccomp filter may allow creating a ring but forbid entering it.
    if let Err(error) = ring.submitter().submit()
        && let Some(errno @ (libc::EPERM | libc::EACCES | libc::ENOSYS)) = error.raw_os_error()
    {
        return Err(setup_error(errno));
    }
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(|error| BackEndError::System {
        operation: "probing the supported io_uring operations",
        message: error.to_string(),
    })?;
    let mut missing: Vec<&'static str> = REQUIRED_OPCODES
        .iter()
        .filter(|(_, code)| !probe.is_supported(*code))
        .map(|(name, _)| *name)
        .collect();
    let parameters = ring.params();
    for (name, is_supported) in [
        ("waits with a timeout (IORING_FEAT_EXT_ARG)", parameters.is_feature_ext_arg()),
        ("lossless completions (IORING_FEAT_NODROP)", parameters.is_feature_nodrop()),
        ("stable submissions (IORING_FEAT_SUBMIT_STABLE)", parameters.is_feature_submit_stable()),
        ("socket polling (IORING_FEAT_FAST_POLL)", parameters.is_feature_fast_poll()),
    ] {
        if !is_supported {
            missing.push(name);
        }
    }
    if missing.is_empty() {
        return Ok(probe);
    }
    Err(BackEndError::Missing { kernel: sys::kernel_release(), missing: missing.join(", ") })
}
