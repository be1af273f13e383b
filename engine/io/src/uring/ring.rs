//! The ring itself, set up with the best features that the kernel has, and entered once for each poll.
//!
//! The submission queue has room for all operations that can be in flight, and the completion queue for twice
//! as many. So neither can overflow.

use crate::arena::Arena;
use crate::capabilities::{RingFeatures, SwitchedOff};
use crate::guest::system;
use crate::sys::{self, Errno};
use crate::{BackEndError, IoOptions, TaskWork};
use core::time::Duration;
use io_uring::squeue::{Entry, Flags};
use io_uring::types::{Fd, SubmitArgs, Timespec};
use io_uring::{Builder, IoUring, Probe, cqueue, opcode};
use std::os::fd::{AsRawFd, BorrowedFd, RawFd};
use std::sync::atomic::{Ordering, fence};
use tidelog_types::Monotonic;

/// The maximum number of kernel worker threads for operations that would block.
const WORKERS_MAX: u32 = 4;

/// Operations without which this back-end cannot work.
const NEEDED: &[(&str, u8)] = &[
    ("read", opcode::Read::CODE),
    ("write", opcode::Write::CODE),
    ("writev", opcode::Writev::CODE),
    ("fsync", opcode::Fsync::CODE),
    ("fallocate", opcode::Fallocate::CODE),
    ("openat", opcode::OpenAt::CODE),
    ("renameat", opcode::RenameAt::CODE),
    ("unlinkat", opcode::UnlinkAt::CODE),
    ("accept", opcode::Accept::CODE),
    ("connect", opcode::Connect::CODE),
    ("send", opcode::Send::CODE),
    ("sendmsg", opcode::SendMsg::CODE),
    ("recv", opcode::Recv::CODE),
    ("async_cancel", opcode::AsyncCancel::CODE),
];

/// The first and the longest delay before a submission is retried when the kernel has no memory for it.
const BACK_OFF_MIN: Duration = Duration::from_millis(1);
const BACK_OFF_MAX: Duration = Duration::from_millis(50);
/// Maximum entries of a ring.
const ENTRIES_MAX: usize = 1 << 15;
const UNKNOWN: &str = "this kernel does not know it";

/// A file descriptor as operations address it: by its number, or by its index in the registered table.
#[derive(Clone, Copy)]
pub(super) struct RingFd {
    number: i32,
    flags: Flags,
}

impl RingFd {
    pub(super) fn plain(fd: RawFd) -> RingFd {
        RingFd { number: fd, flags: Flags::empty() }
    }

    /// The descriptor for an entry, which must also get [`RingFd::flags`].
    pub(super) fn fd(self) -> Fd {
        Fd(self.number)
    }

    pub(super) fn flags(self) -> Flags {
        self.flags
    }
}

/// How long to wait in the kernel.
#[derive(Clone, Copy)]
pub(super) enum KernelWait {
    No,
    AtMost(Duration),
    Forever,
}

/// An io_uring with its table of registered files.
pub(super) struct Ring {
    ring: IoUring,
    registered_files: usize,
    reaped: Vec<cqueue::Entry>,
    /// The time of the first of the current out-of-memory refusals, and their number.
    refused: Option<(Monotonic, u32)>,
    /// Whether [`Ring::is_quiet`] has switched the signal of the eventfd on.
    is_signalling: bool,
}

impl Ring {
    fn new(ring: IoUring, registered_files: usize) -> Ring {
        Ring { ring, registered_files, reaped: Vec::new(), refused: None, is_signalling: false }
    }

    /// A ring with room for `entries` entries at once, and twice as many completions.
    pub(super) fn open(
        entries: usize,
        options: &IoOptions,
    ) -> Result<(Ring, RingFeatures, Vec<SwitchedOff>), BackEndError> {
        let entries = entries.next_power_of_two();
        if entries > ENTRIES_MAX {
            return Err(BackEndError::Options {
                what: format!(
                    "a ring of {entries} entries is needed, {ENTRIES_MAX} are possible: fewer connections"
                ),
            });
        }
        let mut off = Vec::new();
        let (ring, task_work) = build(entries as u32, options.task_work, &mut off)?;
        let zero_copy_sends = check_operations(&ring)?.is_supported(opcode::SendMsgZc::CODE);
        if !zero_copy_sends {
            off.push(SwitchedOff { what: "zero-copy sends (Linux 6.1)", why: UNKNOWN.into() });
        }

        let wanted = usize::from(options.files_max);
        let registered_files = match ring.submitter().register_files_sparse(wanted as u32) {
            Ok(()) => wanted,
            Err(error) => {
                off.push(SwitchedOff { what: "registered files", why: error.to_string() });
                0
            }
        };
        let features = RingFeatures {
            task_work,
            registered_files: registered_files > 0,
            registered_bytes: 0,
            zero_copy_sends,
            polled: false,
        };
        if let Err(error) = ring.submitter().register_iowq_max_workers(&mut [WORKERS_MAX; 2]) {
            off.push(SwitchedOff { what: "a bound on kernel workers", why: error.to_string() });
        }
        Ok((Ring::new(ring, registered_files), features, off))
    }

    /// A ring whose completions the caller must poll for with [`Ring::poll_device`]. It takes only direct reads and
    /// writes.
    pub(super) fn open_polled(entries: usize) -> std::io::Result<Ring> {
        let ring = IoUring::builder().setup_iopoll().build(entries.next_power_of_two() as u32)?;
        Ok(Ring::new(ring, 0))
    }

    /// Registers an arena of `bytes` bytes, or a smaller one if the limit on locked memory requires it.
    pub(super) fn register_arena(&self, bytes: usize, off: &mut Vec<SwitchedOff>) -> Option<Arena> {
        const LEAST: usize = 256 << 10;
        if bytes == 0 {
            return None;
        }
        let mut size = bytes;
        let mut why = format!("less than {LEAST} bytes are not worth it");
        while size >= LEAST {
            let arena = match Arena::new(size) {
                Ok(arena) => arena,
                Err(errno) => {
                    why = std::io::Error::from_raw_os_error(errno).to_string();
                    break;
                }
            };
            let (start, len) = arena.span();
            let span = libc::iovec { iov_base: start.as_ptr().cast(), iov_len: len };
            // SAFETY: the pool that owns the arena outlives the ring: `UringIo` holds both,
            // and drops the ring first.
            match unsafe { self.ring.submitter().register_buffers(&[span]) } {
                Ok(()) => {
                    if size < bytes {
                        let why = format!("{len} of {bytes} bytes: the limit on locked memory (ulimit -l)");
                        off.push(SwitchedOff { what: "a part of the registered memory", why });
                    }
                    return Some(arena);
                }
                Err(error) => why = error.to_string(),
            }
            size /= 2;
        }
        off.push(SwitchedOff { what: "registered memory", why });
        None
    }

    /// Puts `fd` into the registered table at index `place`, if there is such a table.
    pub(super) fn register(&self, place: usize, fd: RawFd) -> RingFd {
        if place < self.registered_files
            && self.ring.submitter().register_files_update(place as u32, &[fd]).is_ok()
        {
            return RingFd { number: place as i32, flags: Flags::FIXED_FILE };
        }
        RingFd::plain(fd)
    }

    /// Removes a descriptor from the registered table. No operation in flight may use it.
    pub(super) fn unregister(&self, target: RingFd) {
        if target.flags.contains(Flags::FIXED_FILE) {
            let done = self.ring.submitter().register_files_update(target.number as u32, &[-1]);
            assert!(done.is_ok(), "a place that was filled can be emptied: {done:?}");
        }
    }

    /// Queues entries for the next enter.
    ///
    /// # Safety
    /// The memory that the entries point to must stay valid and in place until their completions have been reaped.
    pub(super) unsafe fn push(&mut self, entries: &[Entry]) {
        // SAFETY: the caller keeps the entries' memory valid.
        let pushed = unsafe { self.offer(entries) };
        assert!(pushed, "the submission queue has room for everything that may be in flight");
    }

    /// Queues entries if there is room. Returns whether there was.
    ///
    /// # Safety
    /// See [`Ring::push`].
    pub(super) unsafe fn offer(&mut self, entries: &[Entry]) -> bool {
        // SAFETY: the caller keeps the entries' memory valid.
        unsafe { self.ring.submission().push_multiple(entries) }.is_ok()
    }

    /// Whether the kernel has taken all queued entries.
    pub(super) fn is_submitted(&mut self) -> bool {
        self.ring.submission().is_empty()
    }

    /// Whether completions are available without entering the kernel.
    pub(super) fn has_completions(&mut self) -> bool {
        !self.ring.completion().is_empty()
    }

    /// Whether an enter would find completions, without entering the kernel.
    pub(super) fn has_news(&mut self) -> bool {
        self.has_completions() || self.has_deferred()
    }

    /// Whether the kernel holds completions back until the next enter.
    pub(super) fn has_deferred(&mut self) -> bool {
        self.ring.submission().taskrun()
    }

    /// Makes the ring signal `eventfd` at each completion, and when task work begins to wait. It does so only from a call
    /// of [`Ring::is_quiet`] to the next enter: the completions that this thread reaps itself must not wake it again.
    pub(super) fn signal(&self, eventfd: RawFd) -> std::io::Result<()> {
        self.ring.submitter().register_eventfd(eventfd)
    }

    /// Whether the ring has nothing to submit, to run or to reap. Only then does its next event signal the eventfd.
    pub(super) fn is_quiet(&mut self) -> bool {
        self.is_signalling = true;
        self.ring.completion().enable_eventfd();
        // An event that has found the signal off is visible to the checks below.
        fence(Ordering::SeqCst);
        if self.has_news() || !self.ring.submission().is_empty() {
            return false;
        }
        // One enter runs a limited amount of deferred work, and the kernel need not flag the rest. The ring's own
        // descriptor shows it.
        // SAFETY: the ring owns the descriptor, and outlives the call.
        let has_work =
            sys::is_readable(unsafe { BorrowedFd::borrow_raw(self.ring.as_raw_fd()) }, Duration::ZERO);
        if has_work {
            self.enter(KernelWait::AtMost(Duration::ZERO));
        }
        !has_work
    }

    /// Submits the queued entries, runs deferred task work, and waits for a completion as `stay` says. A signal may cut
    /// the wait short.
    pub(super) fn enter(&mut self, stay: KernelWait) {
        if std::mem::take(&mut self.is_signalling) {
            self.ring.completion().disable_eventfd();
        }
        let result = match stay {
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
        self.entered(result);
    }

    /// Submits the queued entries of a polled ring, and asks the device once for completions.
    pub(super) fn poll_device(&mut self) {
        let result = self.ring.submitter().submit();
        self.entered(result);
    }

    #[inline]
    fn entered(&mut self, result: std::io::Result<usize>) {
        match result.map_err(|error| error.raw_os_error().unwrap_or(libc::EIO)) {
            // After a time-out, an interruption or EBUSY (completions must be reaped first), the caller may wait again.
            Ok(_) | Err(libc::ETIME | libc::EINTR) => self.refused = None,
            Err(libc::EBUSY) => {}
            Err(libc::ENOMEM | libc::EAGAIN) => self.back_off(),
            Err(errno) => panic!(
                "io_uring_enter cannot fail like this unless it is used wrongly: {}",
                std::io::Error::from_raw_os_error(errno)
            ),
        }
    }

    /// Pauses after the kernel had no memory for the queued entries, which stay queued. An immediate retry would only
    /// take the processor from the threads that free memory.
    fn back_off(&mut self) {
        let (since, times) = self.refused.unwrap_or((sys::monotonic(), 0));
        if times == 0 {
            tracing::warn!(
                "io_uring_enter: the kernel is out of memory; operations wait and are submitted again"
            );
        }
        self.refused = Some((since, times.saturating_add(1)));
        sys::pause(BACK_OFF_MIN.saturating_mul(1 << times.min(6)).min(BACK_OFF_MAX));
    }

    /// The time for which the kernel has had no memory for the queued entries.
    pub(super) fn refused_for(&self) -> Duration {
        self.refused.map_or(Duration::ZERO, |(since, _)| sys::monotonic().since(since))
    }

    /// Returns all available completions. Pass the vector to `give_back` afterwards.
    pub(super) fn reap(&mut self) -> Vec<cqueue::Entry> {
        let mut reaped = std::mem::take(&mut self.reaped);
        reaped.extend(self.ring.completion());
        reaped
    }

    /// Returns the oldest available completion as (user data, result).
    pub(super) fn reap_one(&mut self) -> Option<(u64, i32)> {
        self.ring.completion().next().map(|entry| (entry.user_data(), entry.result()))
    }

    /// Keeps the vector for reuse by the next [`Ring::reap`].
    pub(super) fn give_back(&mut self, mut reaped: Vec<cqueue::Entry>) {
        reaped.clear();
        self.reaped = reaped;
    }
}

/// Builds a ring with the best task work mode that the kernel supports, from `best` down.
fn build(
    entries: u32,
    best: TaskWork,
    off: &mut Vec<SwitchedOff>,
) -> Result<(IoUring, TaskWork), BackEndError> {
    type Configure = fn(&mut Builder) -> &mut Builder;
    let ways: [(TaskWork, &'static str, Configure); 3] = [
        (TaskWork::Deferred, "deferred work of a single issuer (Linux 6.1)", |builder| {
            builder.setup_single_issuer().setup_defer_taskrun().setup_taskrun_flag().setup_submit_all()
        }),
        (TaskWork::Cooperative, "cooperative work (Linux 5.19)", |builder| {
            builder.setup_coop_taskrun().setup_taskrun_flag().setup_submit_all()
        }),
        (TaskWork::Interrupting, "a plain ring", |builder| builder),
    ];
    let mut last = libc::EINVAL;
    for (way, what, configure) in ways.into_iter().filter(|(way, ..)| *way <= best) {
        match configure(&mut IoUring::builder()).build(entries) {
            Ok(ring) => return Ok((ring, way)),
            Err(error) => {
                last = error.raw_os_error().unwrap_or(libc::EIO);
                if last != libc::EINVAL {
                    break;
                }
                off.push(SwitchedOff { what, why: UNKNOWN.into() });
            }
        }
    }
    Err(refusal(last))
}

/// Converts the errno of a failed io_uring_setup to an error.
fn refusal(errno: Errno) -> BackEndError {
    match errno {
        libc::EPERM | libc::EACCES => {
            let switch = std::fs::read_to_string("/proc/sys/kernel/io_uring_disabled");
            let reason = match switch.as_deref().map(str::trim) {
                Ok("2") => "the sysctl kernel.io_uring_disabled is 2",
                Ok("1") => "the sysctl kernel.io_uring_disabled is 1 and this process is not in its group",
                _ => "a seccomp filter forbids it, as container runtimes often do",
            };
            BackEndError::Forbidden { reason }
        }
        libc::ENOSYS => BackEndError::Absent { kernel: sys::kernel_release() },
        libc::ENOMEM => BackEndError::Memory,
        errno => system("io_uring_setup")(errno),
    }
}

/// Returns the operations of the kernel, if it has all that are needed.
fn check_operations(ring: &IoUring) -> Result<Probe, BackEndError> {
    // A filter may allow the set-up of a ring and forbid its use.
    if let Err(error) = ring.submitter().submit()
        && let Some(errno @ (libc::EPERM | libc::EACCES | libc::ENOSYS)) = error.raw_os_error()
    {
        return Err(refusal(errno));
    }
    let mut probe = Probe::new();
    ring.submitter().register_probe(&mut probe).map_err(|error| BackEndError::System {
        what: "asking io_uring for its operations",
        message: error.to_string(),
    })?;
    let mut missing: Vec<&'static str> =
        NEEDED.iter().filter(|(_, code)| !probe.is_supported(*code)).map(|(name, _)| *name).collect();
    let parameters = ring.params();
    for (name, there) in [
        ("waits with a time-out", parameters.is_feature_ext_arg()),
        ("completions that are never dropped", parameters.is_feature_nodrop()),
        ("arguments read at submission", parameters.is_feature_submit_stable()),
        ("polling of sockets", parameters.is_feature_fast_poll()),
    ] {
        if !there {
            missing.push(name);
        }
    }
    if missing.is_empty() {
        return Ok(probe);
    }
    Err(BackEndError::Missing { kernel: sys::kernel_release(), missing: missing.join(", ") })
}
