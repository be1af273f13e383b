//! The back-end over io_uring: one ring for the disk and the sockets of a shard's thread.
//!
//! Every operation that may block goes through the ring, with two exceptions. Directories are listed and created during
//! submission, because this happens only when a shard opens. Free space and host names are queried on other threads. A
//! poll submits everything that was queued since the last one, and enters the kernel at most once if there is nothing
//! to wait for.
//!
//! **Ownership.** From submission to completion, an operation and its buffers are in a slot with a fixed
//! address. When the back-end is dropped, it ends the pending operations of its sockets, waits until the
//! kernel has finished with every slot, and then frees them. If a device takes too long, the slots are
//! leaked, because the kernel may still write into their buffers. The buffers of a zero-copy send outlast its slot
//! (`loans`).
//!
//! The back-end must be used and dropped on the thread that opened it.

mod attempts;
mod files;
mod hosted;
mod leaving;
mod loans;
mod polled;
mod ring;
mod slots;
mod sockets;

use crate::capabilities::{Capabilities, SwitchedOff};
use crate::guest::system;
use crate::resolver::Resolver;
use crate::space::{SpaceQuery, ignore_sigxfsz};
use crate::spin::{self, SpinPolicy, UNTIMED};
use crate::sys::{self, Entropy};
use crate::table::HandleTable;
use crate::waking::WakeFd;
use crate::{
    BackEnd, BackEndError, BufferPool, Completion, ConnId, Io, IoError, IoErrorKind, IoOptions, Op, Output,
    QuietSends,
};
use crate::{FileId, IoClass, IoTag, SharedFile, SyncMode, Wait, Waker};
use attempts::Attempts;
use core::time::Duration;
use files::File;
use io_uring::{opcode, types};
use leaving::RingShutdown;
use loans::{LOANS_MAX, Loans};
use polled::PolledRing;
use ring::{KernelWait, Ring};
use slots::{OpSlots, SubmittedOp};
use sockets::{Conn, Listener};
use std::collections::VecDeque;
use std::mem;
use std::ops::Range;
use std::path::PathBuf;
use tidelog_types::{Clock, Monotonic};

/// User data of the wake-up read, and of cancellations. Slots, attempts and loans have smaller numbers.
const BELL: u64 = u64::MAX;
const CANCELLATION: u64 = u64::MAX - 1;

/// The thread pauses for `REST` after `SLEEPLESS` without a pause. The limit is `SLEEPLESS_SLOW` instead once file
/// operations have been in flight for that long.
const SLEEPLESS: Duration = Duration::from_millis(100);
const SLEEPLESS_SLOW: Duration = Duration::from_millis(10);
const REST: Duration = Duration::from_micros(100);
/// Replaces the token of an operation that was failed before the kernel had finished it.
const ANSWERED: IoTag = IoTag { class: IoClass::Other, value: u64::MAX };

/// The event that ended a busy-poll.
#[derive(Clone, Copy, PartialEq, Eq)]
enum SpinOutcome {
    WakeUp,
    Completion,
    Nothing,
}

/// The I/O back-end over io_uring.
pub struct UringIo {
    // Dropped first, so that nothing is freed that the ring may still refer to.
    ring: Ring,
    /// The ring for durable writes, if they are polled.
    polled: Option<PolledRing>,
    slots: OpSlots,
    loans: Loans,
    attempts: Attempts,
    /// Eight bytes that the wake-up read fills. Never read.
    bell_word: Box<u64>,
    bell_armed: bool,
    bell: WakeFd,
    /// The polling scores for waits without and with file operations in flight.
    idle: SpinPolicy,
    writing: SpinPolicy,
    options: IoOptions,
    sync: SyncMode,
    files: HandleTable<File>,
    conns: HandleTable<Conn>,
    listeners: HandleTable<Listener>,
    /// The number of file operations in flight. Further ones are queued in `backlog`.
    file_operations: usize,
    backlog: VecDeque<(IoTag, SubmittedOp)>,
    socket_operations: usize,
    /// Connects and accepts in flight.
    dials: usize,
    ready: Vec<Completion>,
    quiet: QuietSends,
    clock: Clock,
    /// The time of the thread's last pause.
    rested: Monotonic,
    /// The time since which file operations have been in flight without a gap.
    busy_since: Monotonic,
    entropy: Entropy,
    pool: BufferPool,
    /// Addresses of the registered memory.
    registered: Range<usize>,
    capabilities: Capabilities,
    asking: SpaceQuery,
    resolver: Resolver,
    told_of_buffering: bool,
    leaving: bool,
    farewell: RingShutdown,
}

impl UringIo {
    /// Opens a ring for the calling thread.
    ///
    /// # Errors
    /// If the kernel refuses, with the reason and what to do about it.
    pub fn open(options: &IoOptions) -> Result<UringIo, BackEndError> {
        let io = UringIo::open_silently(options)?;
        for off in &io.capabilities.switched_off {
            tracing::info!(what = off.what, why = %off.why, "io_uring: done without");
        }
        Ok(io)
    }

    pub(crate) fn open_silently(options: &IoOptions) -> Result<UringIo, BackEndError> {
        if let Err(errno) = sys::raise_descriptor_limit() {
            tracing::debug!(errno, "the limit on descriptors stays as it is");
        }
        ignore_sigxfsz();
        let file_slots = usize::from(options.file_operations_max.max(1));
        let slots = file_slots + options.socket_operations_max();
        // A durable write may take two entries; the wake-up read takes one; a loan awaits a further completion.
        let entries = slots + file_slots + 1 + usize::from(LOANS_MAX);
        let (ring, mut features, mut switched_off) = Ring::open(entries, options)?;
        let arena = ring.register_arena(options.registered_bytes, &mut switched_off);
        let mut registered = 0..0;
        let pool = match arena {
            Some(arena) => {
                let (start, bytes) = arena.span();
                let start = start.as_ptr() as usize;
                registered = start..start + bytes;
                features.registered_bytes = bytes;
                BufferPool::with_arena(options.pool_idle_bytes, arena)
            }
            None => BufferPool::new(options.pool_idle_bytes),
        };
        let bell = WakeFd::new(0).map_err(system("eventfd"))?;
        let sync = options.sync.resolved();
        let polled = (options.polled && sync == SyncMode::Dsync).then(|| PolledRing::open(file_slots));
        let polled = polled.transpose().unwrap_or_else(|error| {
            switched_off.push(SwitchedOff { what: SwitchedOff::POLLED, why: error.to_string() });
            None
        });
        features.polled = polled.is_some();
        Ok(UringIo {
            ring,
            polled,
            slots: OpSlots::new(slots),
            loans: Loans::new(features.zero_copy_sends),
            // Both came with Linux 6.1, and only the operation can be probed.
            attempts: Attempts::new(features.zero_copy_sends),
            bell_word: Box::new(0),
            bell_armed: false,
            bell,
            idle: SpinPolicy::new(options.spin),
            writing: SpinPolicy::new(options.spin),
            sync,
            files: HandleTable::new(options.files_max),
            conns: HandleTable::new(options.connections_max),
            listeners: HandleTable::new(IoOptions::LISTENERS_MAX),
            file_operations: 0,
            backlog: VecDeque::new(),
            socket_operations: 0,
            dials: 0,
            ready: Vec::new(),
            quiet: QuietSends::default(),
            clock: sys::clock(),
            rested: Monotonic::default(),
            busy_since: Monotonic::default(),
            entropy: Entropy::new(),
            pool,
            registered,
            capabilities: Capabilities { back_end: BackEnd::Uring, ring: Some(features), sync, switched_off },
            asking: SpaceQuery::default(),
            resolver: Resolver::default(),
            told_of_buffering: false,
            leaving: false,
            farewell: RingShutdown::NotBegun,
            options: options.clone(),
        })
    }

    /// The features that this back-end detected, and those that are switched off.
    pub fn capabilities(&self) -> &Capabilities {
        &self.capabilities
    }

    /// Whether the kernel has lacked memory for submissions for longer than a write may wait.
    fn is_starved(&self) -> bool {
        self.ring.refused_for() >= self.options.starved_max
            || self.polled.as_ref().is_some_and(|polled| polled.refused_for() >= self.options.starved_max)
    }

    /// Fails the writes and syncs in flight. Their outcome is unknown, as after any failed write. Their memory stays in
    /// place until the kernel has finished with it, and their late completions are discarded.
    fn fail_writes(&mut self) {
        let failed = self.slots.occupied().filter_map(|(at, slot)| match slot.work {
            SubmittedOp::Write { file, .. } if slot.tag != ANSWERED => Some((at, "write", file)),
            SubmittedOp::Sync { file } if slot.tag != ANSWERED => Some((at, "sync", file)),
            _ => None,
        });
        for (at, operation, file) in failed.collect::<Vec<_>>() {
            let tag = mem::replace(&mut self.slots.get(at).tag, ANSWERED);
            self.ready.push(Completion { tag, result: Err(self.starved(operation, file)) });
        }
    }

    fn starved(&self, operation: &'static str, file: u64) -> IoError {
        let path = self.files.get(file).map_or(PathBuf::new(), |file| file.path.clone());
        let message =
            format!("the kernel has had no memory for io_uring_enter for {:?}", self.options.starved_max);
        IoError { kind: IoErrorKind::Device, operation, subject: path.display().to_string(), message }
    }

    fn finish(&mut self, tag: IoTag, result: Result<Output, IoError>) {
        if tag == ANSWERED {
            return;
        }
        self.ready.push(Completion { tag, result });
    }

    /// Advances the operations that wait for host name resolution.
    #[cold]
    fn poll_resolver(&mut self) {
        loop {
            let next = self.resolver.advance(&mut self.ready);
            if next.is_empty() {
                return;
            }
            next.into_iter().for_each(|(tag, op)| self.submit(tag, op));
        }
    }

    fn begin(&mut self, tag: IoTag, op: Op) -> Result<(), IoError> {
        match op {
            Op::Space { path } => self.asking.begin(tag, path, self.bell.waker()),
            _ if op.is_of_socket() => self.begin_socket(tag, op),
            _ => self.begin_file(tag, op),
        }
    }

    /// Puts work into a slot and starts it. The caller has checked the limits.
    fn start(&mut self, tag: IoTag, work: SubmittedOp) {
        let of_files = work.is_of_files();
        let at = self.slots.occupy(tag, work);
        if of_files {
            if self.file_operations == 0 {
                self.busy_since = self.clock.now;
            }
            self.file_operations += 1;
            self.issue_file(at);
        } else {
            self.socket_operations += 1;
            self.issue_socket(at);
        }
    }

    /// Frees a slot whose completions have all arrived, and starts the next queued file operation.
    fn vacate(&mut self, at: u32) -> (IoTag, SubmittedOp) {
        let (tag, work) = self.slots.release(at);
        if work.is_of_files() {
            self.file_operations -= 1;
            if !self.leaving
                && let Some((tag, work)) = self.backlog.pop_front()
            {
                self.start(tag, work);
            }
        } else {
            self.socket_operations -= 1;
        }
        (tag, work)
    }

    /// Handles one completion of the ring.
    fn settle(&mut self, user_data: u64, result: i32, flags: u32) {
        match user_data {
            BELL => self.bell_armed = false,
            CANCELLATION => {}
            loan if Loans::is_loan(loan) => self.settle_loan(loan, result, flags),
            attempt if Attempts::is_attempt(attempt) => {
                let at = self.attempts.failed(attempt);
                self.settle(u64::from(at) << 1, result, 0);
            }
            slot => {
                let (at, part) = ((slot >> 1) as u32, slot & 1);
                let slot = self.slots.get(at);
                assert!(slot.awaited > 0, "a completion belongs to an operation in flight");
                slot.awaited -= 1;
                if slot.work.is_of_files() {
                    self.settle_file(at, part, result);
                } else {
                    self.settle_socket(at, result);
                }
            }
        }
    }

    fn settle_all(&mut self) {
        let is_submitted = self.ring.is_submitted();
        let reaped = self.ring.reap();
        for entry in &reaped {
            self.settle(entry.user_data(), entry.result(), entry.flags());
        }
        self.ring.give_back(reaped);
        while is_submitted && let Some((at, result)) = self.attempts.pop_succeeded() {
            self.settle(u64::from(at) << 1, result, 0);
        }
        if let Some(polled) = &mut self.polled {
            polled.poll_device();
            self.settle_polled();
        }
    }

    /// Handles the polled writes that have ended.
    #[inline(never)]
    fn settle_polled(&mut self) {
        while let Some((user_data, result)) = self.polled.as_mut().and_then(PolledRing::next_completion) {
            if polled::is_declined(result) {
                self.issue_unpolled((user_data >> 1) as u32);
            } else {
                self.settle(user_data, result, 0);
            }
        }
    }

    /// Arms the eventfd read, so that a wake-up ends a wait.
    fn arm_wake_fd(&mut self) {
        if self.bell_armed {
            return;
        }
        self.bell_armed = true;
        let word: *mut u64 = &mut *self.bell_word;
        let entry = opcode::Read::new(types::Fd(self.bell.fd()), word.cast(), size_of::<u64>() as u32)
            .build()
            .user_data(BELL);
        // SAFETY: the word is on the heap, has no other user, and outlives the read (see `leaving`).
        unsafe { self.ring.push(&[entry]) };
    }

    /// Waits, possibly busy-polling first. Returns `true` if another thread woke this one.
    fn wait(&mut self, wait: Wait) -> bool {
        match self.polled.as_ref().and_then(|polled| polled.shorten(remaining_wait(wait))) {
            Some(KernelWait::No) => {
                self.ring.enter(KernelWait::No);
                return self.bell.take_wakeup();
            }
            Some(stay) => return self.sleep(stay),
            None => {}
        }
        let began = sys::monotonic();
        let writing = self.file_operations > 0;
        let look_until = match wait {
            Wait::Briefly(until) if until.since(began) <= UNTIMED => Some(until),
            // Requests can wait for the end of the write, and the kernel may need the core to get there.
            _ if writing && !spin::is_eager(self.options.spin) => None,
            Wait::Until(deadline) => self.spin_policy(writing).until(began).map(|until| until.min(deadline)),
            _ => self.spin_policy(writing).until(began),
        };
        if let Some(until) = look_until {
            let seen = self.look(until);
            if !matches!(wait, Wait::Briefly(_)) {
                self.spin_policy(writing).note_spin_result(seen != SpinOutcome::Nothing);
            }
            if seen != SpinOutcome::Nothing {
                return seen == SpinOutcome::WakeUp;
            }
        }
        let woken = match remaining_wait(wait) {
            KernelWait::No => false,
            stay => self.sleep(stay),
        };
        if look_until.is_none() {
            let awaited = woken || (spin::is_eager(self.options.spin) && self.ring.has_completions());
            self.spin_policy(writing).slept(sys::monotonic().since(began), awaited);
        }
        woken
    }

    fn spin_policy(&mut self, writing: bool) -> &mut SpinPolicy {
        if writing { &mut self.writing } else { &mut self.idle }
    }

    /// Busy-polls until a wake-up, a completion or the deadline.
    fn look(&mut self, until: Monotonic) -> SpinOutcome {
        self.ring.enter(KernelWait::No);
        loop {
            if self.bell.take_wakeup() {
                return SpinOutcome::WakeUp;
            }
            if self.ring.has_news() {
                return SpinOutcome::Completion;
            }
            if sys::monotonic() >= until {
                return SpinOutcome::Nothing;
            }
            spin::relax();
        }
    }

    /// Yields the core briefly if this thread has not slept for a long time. A durable write ends on a kernel worker
    /// that is bound to a core. If this thread and another wake each other without a pause (reads served from memory in
    /// a closed loop), that worker was seen to starve for as long as they went on, whichever thread had issued the
    /// write (Linux 6.18). A sleep that is short or ended by a wake-up does not count as a pause, because the other
    /// thread ran meanwhile.
    fn rest(&mut self) {
        let now = self.clock.now;
        let slow = self.file_operations > 0 && now.since(self.busy_since) >= SLEEPLESS_SLOW;
        let sleepless = if slow { SLEEPLESS_SLOW } else { SLEEPLESS };
        if now.since(self.rested) >= sleepless {
            self.ring.enter(KernelWait::No);
            sys::pause(REST);
            self.rested = sys::monotonic();
        }
    }

    /// Sleeps in the kernel. Returns `true` if another thread woke this one.
    fn sleep(&mut self, stay: KernelWait) -> bool {
        self.arm_wake_fd();
        if !self.bell.begin_sleep() {
            self.ring.enter(KernelWait::No);
            return true;
        }
        let began = sys::monotonic();
        self.ring.enter(stay);
        let (woken, now) = (self.bell.end_sleep(), sys::monotonic());
        if !woken && now.since(began) >= REST {
            self.rested = now;
        }
        woken
    }
}

/// The remaining time of `wait`.
fn remaining_wait(wait: Wait) -> KernelWait {
    match wait {
        Wait::No => KernelWait::No,
        Wait::Until(deadline) | Wait::Briefly(deadline) => match deadline.since(sys::monotonic()) {
            Duration::ZERO => KernelWait::No,
            left => KernelWait::AtMost(left),
        },
        Wait::Forever => KernelWait::Forever,
    }
}

impl Io for UringIo {
    fn submit(&mut self, tag: IoTag, op: Op) {
        if let Err(error) = self.begin(tag, op) {
            self.finish(tag, Err(error));
        }
    }

    fn poll(&mut self, wait: Wait, out: &mut Vec<Completion>) -> usize {
        self.rest();
        let mut woken = self.bell.take_wakeup();
        loop {
            let stay = remaining_wait(wait);
            let idle = !self.quiet.ends_wait(self.ready.len()) && !woken && !self.ring.has_completions();
            let waits = idle && !self.attempts.is_overdue() && !matches!(stay, KernelWait::No);
            if waits {
                woken = self.wait(wait);
            } else {
                self.ring.enter(KernelWait::No);
            }
            if woken && self.ring.has_deferred() {
                // A wait posts only the completion that ends it. Writers must get their answers before new requests are encoded.
                self.ring.enter(KernelWait::No);
            }
            self.settle_all();
            if self.is_starved() {
                self.fail_writes();
            }
            self.asking.answers(&mut self.ready);
            if !self.resolver.is_idle() {
                self.poll_resolver();
            }
            if self.quiet.ends_wait(self.ready.len()) || woken || matches!(stay, KernelWait::No) {
                break;
            }
        }
        self.clock = sys::clock();
        self.quiet.end_poll();
        self.attempts.end_poll();
        let count = self.ready.len();
        out.append(&mut self.ready);
        count
    }

    fn clock(&self) -> Clock {
        self.clock
    }

    fn moment(&self) -> Monotonic {
        sys::monotonic()
    }

    fn is_abandoned(&self, conn: ConnId) -> bool {
        self.is_conn_abandoned(conn)
    }

    fn limit_unsent(&self, conn: ConnId, bytes: u32) {
        self.limit_unsent_of(conn, bytes);
    }

    fn random(&mut self) -> u64 {
        self.entropy.next()
    }

    fn buffers(&self) -> BufferPool {
        self.pool.clone()
    }

    fn share(&self, FileId(id): FileId) -> Option<SharedFile> {
        self.files.get(id).and_then(|file| SharedFile::new(&file.fd, &file.path, self.sync))
    }

    fn waker(&self) -> Waker {
        self.bell.waker()
    }

    fn end(&mut self) -> bool {
        self.wait_for_kernel()
    }
}
