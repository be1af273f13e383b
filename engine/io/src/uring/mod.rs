//! The io_uring backend: one ring serves both the disk and the sockets of a shard.
//!
//! Socket operations, reads, writes, fsyncs and `fallocate` go through the ring. All other file operations run on file
//! threads (the `files` module of this crate), and host names are resolved on threads of their own. A poll submits
//! everything that was queued since the previous poll, and enters the kernel at most once if there is nothing to wait
//! for.
//!
//! **Ownership.** From submission to completion, an operation and its buffers live in a slot at a fixed address. When
//! the backend is dropped, it cancels the pending socket operations, waits until the kernel has finished with every
//! slot, and then frees the slots. If a device takes too long, the slots are leaked, because the kernel may still write
//! into their buffers. The buffers of a zero-copy send outlive its slot (see the `zero_copy` module).
//!
//! **User data.** An ordinary ring entry carries `slot_index << 1 | part`, where `part` is 1 for the `fdatasync` that
//! is linked to a write, and 0 otherwise. Zero-copy sends and *inline sends* (small sends for which the kernel posts a
//! completion only on failure) have ranges of their own.
//!
//! The backend must be used and dropped on the thread that opened it.

mod files;
mod hosted;
mod inline_sends;
mod inline_writes;
mod polled;
mod ring;
mod shutdown;
mod slots;
mod sockets;
mod zero_copy;

use crate::capabilities::{Capabilities, DisabledFeature};
use crate::files::Files;
use crate::guest::system_error;
use crate::resolver::Resolver;
use crate::space::ignore_sigxfsz;
use crate::spin::{self, SpinPolicy, TIMER_WAIT_MIN};
use crate::sys::{self, Entropy};
use crate::table::HandleTable;
use crate::waking::WakeFd;
use crate::{
    BackEnd, BackEndError, BufferPool, Completion, ConnId, Io, IoError, IoErrorKind, IoOptions, Op, Output,
    QuietSends,
};
use crate::{FileId, IoClass, IoTag, SharedFile, SyncMode, Wait, Waker};
use core::time::Duration;
use inline_sends::InlineSends;
use inline_writes::InlineWrites;
use io_uring::{opcode, types};
use polled::PolledRing;
use ring::{KernelWait, Ring};
use shutdown::RingShutdown;
use slots::{OpSlots, SubmittedOp};
use sockets::{Conn, Listener};
use std::collections::VecDeque;
use std::mem;
use tidelog_types::{Clock, Monotonic};
use zero_copy::{ZERO_COPY_SENDS_MAX, ZeroCopySends};

/// The user data of the wake-up eventfd read, and of cancellations. Slots, inline sends and zero-copy sends use smaller
/// values.
const WAKE_FD_READ: u64 = u64::MAX;
const CANCELLATION: u64 = u64::MAX - 1;

/// To avoid starving kernel workers, the thread pauses for `PAUSE` after it has run for `PAUSE_INTERVAL` without one.
/// Once file operations have been in flight for `PAUSE_INTERVAL_SLOW_IO`, that shorter interval applies instead.
/// A pinned thread has only the shorter one.
const PAUSE_INTERVAL: Duration = Duration::from_millis(100);
const PAUSE_INTERVAL_SLOW_IO: Duration = Duration::from_millis(10);
const PAUSE: Duration = Duration::from_micros(100);
/// Replaces the tag of an operation that was reported as failed before the kernel finished it, so that its real
/// completion is discarded.
const ALREADY_FAILED: IoTag = IoTag { class: IoClass::Other, value: u64::MAX };

/// The event that ended a busy-poll.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpinOutcome {
    WakeUp,
    Completion,
    TimedOut,
}

/// The I/O backend that uses io_uring.
pub struct UringIo {
    // Declared first so that it is dropped first, before any memory that the ring may still refer to.
    ring: Ring,
    /// The second ring, which polls the device for durable writes (`IORING_SETUP_IOPOLL`), if that is enabled.
    polled: Option<PolledRing>,
    slots: OpSlots,
    zero_copy_sends: ZeroCopySends,
    inline_sends: InlineSends,
    /// Present if [`IoOptions::inline_writes`] is set.
    inline_writes: Option<InlineWrites>,
    /// The destination of the wake-up eventfd read. Its value is never used.
    wake_fd_buffer: Box<u64>,
    /// Whether a read of the wake-up eventfd is queued or in flight.
    wake_fd_armed: bool,
    /// The eventfd with which other threads interrupt a wait.
    wake_fd: WakeFd,
    /// Decide whether a wait busy-polls before it sleeps: the first without file operations in flight, the second with
    /// them.
    idle_spin: SpinPolicy,
    file_io_spin: SpinPolicy,
    options: IoOptions,
    /// The method that makes writes durable.
    sync: SyncMode,
    files: Files,
    conns: HandleTable<Conn>,
    listeners: HandleTable<Listener>,
    /// The number of file operations in the ring. Further ones are queued in `backlog`.
    file_operations: usize,
    backlog: VecDeque<(IoTag, SubmittedOp)>,
    /// The number of socket operations in flight.
    socket_operations: usize,
    /// Connects and accepts in flight.
    pending_connects: usize,
    /// The completions that the next poll returns.
    ready: Vec<Completion>,
    /// Counts the quiet completions in `ready`, which do not end a wait.
    quiet: QuietSends,
    clock: Clock,
    /// The time of the thread's last pause: see `pause_if_due`.
    last_pause: Monotonic,
    /// The time since which file operations have been continuously in flight.
    busy_since: Monotonic,
    entropy: Entropy,
    pool: BufferPool,
    capabilities: Capabilities,
    resolver: Resolver,
    is_shutting_down: bool,
    shutdown_state: RingShutdown,
}

impl UringIo {
    /// Opens a ring for the calling thread.
    ///
    /// # Errors
    /// If the kernel rejects the ring. The error gives the reason and how to fix it.
    pub fn open(options: &IoOptions) -> Result<UringIo, BackEndError> {
        let io = UringIo::open_without_logging(options)?;
        for feature in &io.capabilities.disabled_features {
            tracing::info!(feature = feature.name, reason = %feature.reason, "io_uring: feature is unavailable");
        }
        Ok(io)
    }

    pub(crate) fn open_without_logging(options: &IoOptions) -> Result<UringIo, BackEndError> {
        if let Err(errno) = sys::raise_descriptor_limit() {
            tracing::debug!(errno, "cannot raise the file descriptor limit");
        }
        ignore_sigxfsz();
        let file_slot_count = usize::from(options.file_operations_max.max(1));
        let slot_count = file_slot_count + options.socket_operations_max();
        // A durable write may take two entries, the wake-up read takes one, and each zero-copy send produces an extra
        // completion.
        let entry_count = slot_count + file_slot_count + 1 + usize::from(ZERO_COPY_SENDS_MAX);
        let (ring, mut features, mut disabled_features) = Ring::open(entry_count, options)?;
        let eventfd_flags = 0;
        let wake_fd = WakeFd::new(eventfd_flags).map_err(system_error("eventfd"))?;
        let sync = options.sync.resolved();
        let polled = (options.polled && sync == SyncMode::Dsync).then(|| PolledRing::open(file_slot_count));
        let polled = polled.transpose().unwrap_or_else(|error| {
            disabled_features
                .push(DisabledFeature { name: DisabledFeature::POLLED, reason: error.to_string() });
            None
        });
        features.polled = polled.is_some();
        Ok(UringIo {
            ring,
            polled,
            slots: OpSlots::new(slot_count),
            zero_copy_sends: ZeroCopySends::new(features.zero_copy_sends),
            // Inline sends and zero-copy sends both need Linux 6.1, but only the zero-copy opcode can be probed.
            inline_sends: InlineSends::new(features.zero_copy_sends),
            inline_writes: options.inline_writes.then(InlineWrites::default),
            wake_fd_buffer: Box::new(0),
            wake_fd_armed: false,
            files: Files::on_threads(options, &wake_fd),
            wake_fd,
            idle_spin: SpinPolicy::new(options.spin),
            file_io_spin: SpinPolicy::new(options.spin),
            sync,
            conns: HandleTable::new(options.connections_max),
            listeners: HandleTable::new(IoOptions::LISTENERS_MAX),
            file_operations: 0,
            backlog: VecDeque::new(),
            socket_operations: 0,
            pending_connects: 0,
            ready: Vec::new(),
            quiet: QuietSends::default(),
            clock: sys::clock(),
            last_pause: Monotonic::default(),
            busy_since: Monotonic::default(),
            entropy: Entropy::new(),
            pool: BufferPool::new(options.pool_idle_bytes),
            capabilities: Capabilities {
                back_end: BackEnd::Uring,
                ring: Some(features),
                sync,
                disabled_features,
            },
            resolver: Resolver::default(),
            is_shutting_down: false,
            shutdown_state: RingShutdown::NotStarted,
            options: options.clone(),
        })
    }

    /// The features that this backend uses, and those that are disabled.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// Whether the kernel has been out of memory for submissions for longer than a write may wait.
    fn is_out_of_memory(&self) -> bool {
        self.ring.out_of_memory_for() >= self.options.out_of_memory_timeout
            || self
                .polled
                .as_ref()
                .is_some_and(|polled| polled.out_of_memory_for() >= self.options.out_of_memory_timeout)
    }

    /// Fails the writes and fsyncs in flight. Their outcome is unknown, as after any failed write. Their memory stays
    /// in place until the kernel has finished with it, and their late completions are discarded.
    fn fail_writes(&mut self) {
        let writes_to_fail = self.slots.occupied().filter_map(|(slot_index, slot)| match slot.op {
            SubmittedOp::Write { file, .. } if slot.tag != ALREADY_FAILED => {
                Some((slot_index, "write", file))
            }
            SubmittedOp::Sync { file } if slot.tag != ALREADY_FAILED => Some((slot_index, "sync", file)),
            _ => None,
        });
        for (slot_index, operation, file) in writes_to_fail.collect::<Vec<_>>() {
            let tag = mem::replace(&mut self.slots.get(slot_index).tag, ALREADY_FAILED);
            self.ready.push(Completion { tag, result: Err(self.out_of_memory_error(operation, file)) });
        }
    }

    fn out_of_memory_error(&self, operation: &'static str, file: u64) -> IoError {
        let path = &self.files.acquired(file).path;
        let message = format!(
            "io_uring_enter has failed for {:?} because the kernel is out of memory",
            self.options.out_of_memory_timeout
        );
        IoError { kind: IoErrorKind::Device, operation, subject: path.display().to_string(), message }
    }

    fn complete(&mut self, tag: IoTag, result: Result<Output, IoError>) {
        if tag == ALREADY_FAILED {
            return;
        }
        self.ready.push(Completion { tag, result });
    }

    /// Advances the operations that wait for host name resolution.
    fn poll_resolver(&mut self) {
        loop {
            let resolved_ops = self.resolver.advance(&mut self.ready);
            if resolved_ops.is_empty() {
                return;
            }
            resolved_ops.into_iter().for_each(|(tag, op)| self.submit(tag, op));
        }
    }

    fn begin(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        if op.is_socket_op() { self.begin_socket(tag, op) } else { self.begin_file(tag, op) }
    }

    /// Puts an operation into a slot and queues its ring entries. The caller has already checked the limits.
    fn start(&mut self, tag: IoTag, op: SubmittedOp) {
        let is_file_op = op.is_file_op();
        let slot_index = self.slots.occupy(tag, op);
        if is_file_op {
            if self.file_operations == 0 {
                self.busy_since = self.clock.now;
            }
            self.file_operations += 1;
            self.issue_file(slot_index);
        } else {
            self.socket_operations += 1;
            self.issue_socket(slot_index);
        }
    }

    /// Frees a slot whose completions have all arrived, and starts the next queued file operation.
    fn release_slot(&mut self, slot_index: u32) -> (IoTag, SubmittedOp) {
        let (tag, op) = self.slots.release(slot_index);
        if op.is_file_op() {
            self.file_operations -= 1;
            if !self.is_shutting_down
                && let Some((tag, op)) = self.backlog.pop_front()
            {
                self.start(tag, op);
            }
        } else {
            self.socket_operations -= 1;
        }
        (tag, op)
    }

    /// Dispatches one completion queue entry by its user data.
    fn on_completion(&mut self, user_data: u64, result: i32, flags: u32) {
        match user_data {
            WAKE_FD_READ => self.wake_fd_armed = false,
            CANCELLATION => {}
            user_data if ZeroCopySends::is_zero_copy_send(user_data) => {
                self.on_zero_copy_completion(user_data, result, flags)
            }
            user_data if InlineSends::is_inline_send(user_data) => {
                let slot_index = self.inline_sends.take_failed(user_data);
                // Handle the failure like the completion of an ordinary send in that slot.
                self.on_completion(u64::from(slot_index) << 1, result, 0);
            }
            slot_user_data => {
                let slot_index = (slot_user_data >> 1) as u32;
                let part = slot_user_data & 1;
                let slot = self.slots.get(slot_index);
                assert!(slot.pending_completions > 0, "a completion belongs to an operation in flight");
                slot.pending_completions -= 1;
                if slot.op.is_file_op() {
                    self.on_file_completion(slot_index, part, result);
                } else {
                    self.on_socket_completion(slot_index, result);
                }
            }
        }
    }

    /// Handles all available completions, of both rings.
    fn reap_completions(&mut self) {
        let is_submitted = self.ring.is_submitted();
        let reaped = self.ring.reap();
        for entry in &reaped {
            self.on_completion(entry.user_data(), entry.result(), entry.flags());
        }
        self.ring.recycle(reaped);
        // If the kernel had consumed all entries, each inline send that has not reported a failure has succeeded.
        while is_submitted && let Some((slot_index, result)) = self.inline_sends.pop_succeeded() {
            self.on_completion(u64::from(slot_index) << 1, result, 0);
        }
        if let Some(polled) = &mut self.polled {
            polled.poll_device();
            self.reap_polled_completions();
        }
    }

    /// Handles the completions of polled writes.
    fn reap_polled_completions(&mut self) {
        while let Some((user_data, result)) = self.polled.as_mut().and_then(PolledRing::next_completion) {
            if polled::is_declined(result) {
                // The kernel cannot poll for this write, so repeat it on the main ring.
                self.issue_unpolled((user_data >> 1) as u32, self.transfer_flags());
            } else {
                self.on_completion(user_data, result, 0);
            }
        }
    }

    /// Arms the eventfd read, so that a wake-up ends a wait.
    fn arm_wake_fd(&mut self) {
        if self.wake_fd_armed {
            return;
        }
        self.wake_fd_armed = true;
        let buffer: *mut u64 = &mut *self.wake_fd_buffer;
        let entry = opcode::Read::new(types::Fd(self.wake_fd.fd()), buffer.cast(), size_of::<u64>() as u32)
            .build()
            .user_data(WAKE_FD_READ);
        // SAFETY: the buffer is on the heap, has no other user, and outlives the read (see the `shutdown` module).
        unsafe { self.ring.push(&[entry]) };
    }

    /// Waits, possibly busy-polling first. Returns `true` if another thread woke this one.
    fn wait(&mut self, wait: Wait) -> bool {
        // The completion of a polled write does not end a sleep, so sleep briefly or not at all while one is in flight.
        match self.polled.as_ref().and_then(|polled| polled.shorten_wait(remaining_wait(wait))) {
            Some(KernelWait::No) => {
                self.ring.enter(KernelWait::No);
                return self.wake_fd.take_wakeup();
            }
            Some(kernel_wait) => return self.sleep(kernel_wait),
            None => {}
        }
        if !self.files.is_idle() {
            // File threads report through the eventfd, so a busy-poll must notice it too.
            self.arm_wake_fd();
        }
        let start = sys::monotonic();
        let has_file_io = self.file_operations > 0;
        let spin_deadline = match wait {
            // A kernel timer would overshoot such a short wait, so spin until the deadline.
            Wait::Briefly(spin_until) if spin_until.since(start) <= TIMER_WAIT_MIN => Some(spin_until),
            // Do not spin during file I/O, unless the spin limit was raised above its default (*eager*): new requests
            // can wait until the write completes, and the kernel may need this core to complete it.
            _ if has_file_io && !spin::is_eager(self.options.spin) => None,
            Wait::Until(deadline) => {
                self.spin_policy(has_file_io).spin_deadline(start).map(|spin_until| spin_until.min(deadline))
            }
            _ => self.spin_policy(has_file_io).spin_deadline(start),
        };
        if let Some(spin_until) = spin_deadline {
            let outcome = self.busy_poll(spin_until);
            if !matches!(wait, Wait::Briefly(_)) {
                self.spin_policy(has_file_io).record_spin(outcome != SpinOutcome::TimedOut);
            }
            if outcome != SpinOutcome::TimedOut {
                return outcome == SpinOutcome::WakeUp;
            }
        }
        let woken = match remaining_wait(wait) {
            KernelWait::No => false,
            kernel_wait => self.sleep(kernel_wait),
        };
        if spin_deadline.is_none() {
            let worth_spinning_for =
                woken || (spin::is_eager(self.options.spin) && self.ring.has_completions());
            self.spin_policy(has_file_io).record_sleep(sys::monotonic().since(start), worth_spinning_for);
        }
        woken
    }

    fn spin_policy(&mut self, has_file_io: bool) -> &mut SpinPolicy {
        if has_file_io { &mut self.file_io_spin } else { &mut self.idle_spin }
    }

    /// Busy-polls until a wake-up, a completion or the deadline.
    fn busy_poll(&mut self, deadline: Monotonic) -> SpinOutcome {
        self.ring.enter(KernelWait::No);
        loop {
            if self.wake_fd.take_wakeup() {
                return SpinOutcome::WakeUp;
            }
            if self.ring.has_pending_events() {
                return SpinOutcome::Completion;
            }
            if sys::monotonic() >= deadline {
                return SpinOutcome::TimedOut;
            }
            spin::relax();
        }
    }

    /// Yields the core briefly if this thread has not slept for a long time. A durable write is completed by a kernel
    /// worker that is bound to a core. If this thread and another keep waking each other without a pause (for example
    /// with reads served from memory in a closed loop), that worker was observed to starve for as long as they
    /// continued, whichever thread had issued the write (Linux 6.18). A sleep that is short or is ended by a wake-up
    /// does not count as a pause, because the other thread ran in the meantime.
    ///
    /// A pinned thread pauses only while its own file operations are slow, because a regular pause would dominate the
    /// p99.9 latency of a fast drive. This assumes that the operator keeps other busy threads off its core.
    fn pause_if_due(&mut self) {
        let now = self.clock.now;
        let is_io_slow = self.file_operations > 0 && now.since(self.busy_since) >= PAUSE_INTERVAL_SLOW_IO;
        if is_pause_due(&self.options, is_io_slow, now.since(self.last_pause)) {
            self.ring.enter(KernelWait::No);
            sys::pause(PAUSE);
            self.last_pause = sys::monotonic();
        }
    }

    /// Sleeps in the kernel. Returns `true` if another thread woke this one.
    fn sleep(&mut self, kernel_wait: KernelWait) -> bool {
        self.arm_wake_fd();
        if !self.wake_fd.begin_sleep() {
            self.ring.enter(KernelWait::No);
            return true;
        }
        let start = sys::monotonic();
        self.ring.enter(kernel_wait);
        let woken = self.wake_fd.end_sleep();
        let now = sys::monotonic();
        if !woken && now.since(start) >= PAUSE {
            self.last_pause = now;
        }
        woken
    }
}

/// Whether a thread that has run for `since_last_pause` must pause now. [`UringIo::pause_if_due`] explains why.
fn is_pause_due(options: &IoOptions, is_io_slow: bool, since_last_pause: Duration) -> bool {
    if is_io_slow {
        since_last_pause >= PAUSE_INTERVAL_SLOW_IO
    } else {
        !options.pinned && since_last_pause >= PAUSE_INTERVAL
    }
}

/// Converts `wait` to the time that remains until its deadline.
fn remaining_wait(wait: Wait) -> KernelWait {
    match wait {
        Wait::No => KernelWait::No,
        Wait::Until(deadline) | Wait::Briefly(deadline) => match deadline.since(sys::monotonic()) {
            Duration::ZERO => KernelWait::No,
            remaining => KernelWait::AtMost(remaining),
        },
        Wait::Forever => KernelWait::Forever,
    }
}

impl Io for UringIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        if let Err(error) = self.begin(tag, op) {
            self.complete(tag, Err(error));
        }
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        self.pause_if_due();
        let mut woken = self.wake_fd.take_wakeup();
        loop {
            let kernel_wait = remaining_wait(wait);
            let is_idle = !self.quiet.ends_wait(self.ready.len()) && !woken && !self.ring.has_completions();
            let should_wait =
                is_idle && !self.inline_sends.is_overdue() && !matches!(kernel_wait, KernelWait::No);
            if should_wait {
                woken = self.wait(wait);
            } else {
                self.ring.enter(KernelWait::No);
            }
            if woken && self.ring.has_deferred() {
                // A wait posts only the completion that ends it, so enter again to get those whose task work is
                // deferred. Finished writes must be acknowledged before the caller encodes the new requests that woke
                // this thread.
                self.ring.enter(KernelWait::No);
            }
            self.reap_completions();
            if self.is_out_of_memory() {
                self.fail_writes();
            }
            self.files.collect(&mut self.ready);
            if !self.resolver.is_idle() {
                self.poll_resolver();
            }
            if self.quiet.ends_wait(self.ready.len()) || woken || matches!(kernel_wait, KernelWait::No) {
                break;
            }
        }
        self.clock = sys::clock();
        self.quiet.end_poll();
        self.inline_sends.end_poll();
        let count = self.ready.len();
        out.append(&mut self.ready);
        count
    }

    fn clock(&self) -> Clock {
        self.clock
    }

    fn precise_now(&self) -> Monotonic {
        sys::monotonic()
    }

    fn is_peer_closed(&self, conn: ConnId) -> bool {
        self.is_conn_peer_closed(conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.limit_conn_unsent(conn, bytes);
    }

    fn congestion_window(&self, conn: ConnId) -> Option<crate::CongestionWindow> {
        self.conn_congestion_window(conn)
    }

    fn random(&mut self) -> u64 {
        self.entropy.next()
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn share(&self, file: FileId) -> Option<SharedFile> {
        self.files.share(file)
    }

    fn waker(&self) -> Waker {
        self.wake_fd.waker()
    }

    fn shutdown(&mut self) -> bool {
        self.wait_for_kernel() && self.files.shutdown()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the decisions just before `interval` has passed, when it has passed, and arbitrarily late.
    fn decisions(options: &IoOptions, is_io_slow: bool, interval: Duration) -> [bool; 3] {
        [interval - Duration::from_nanos(1), interval, Duration::MAX]
            .map(|elapsed| is_pause_due(options, is_io_slow, elapsed))
    }

    #[test]
    fn pinned_thread_pauses_only_while_its_io_is_slow() {
        let options = IoOptions { pinned: true, ..IoOptions::default() };
        assert_eq!(decisions(&options, false, PAUSE_INTERVAL), [false, false, false]);
        assert_eq!(decisions(&options, true, PAUSE_INTERVAL_SLOW_IO), [false, true, true]);
    }

    #[test]
    fn unpinned_thread_pauses_regularly_and_sooner_while_its_io_is_slow() {
        let options = IoOptions::default();
        assert_eq!(decisions(&options, false, PAUSE_INTERVAL), [false, true, true]);
        assert_eq!(decisions(&options, true, PAUSE_INTERVAL_SLOW_IO), [false, true, true]);
    }
}
