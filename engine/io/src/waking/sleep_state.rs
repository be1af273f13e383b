//! The sleep state of the *poller*, a thread that waits for I/O in `Io::poll`. The state is one atomic word, shared
//! with the threads that wake the poller, which records whether the poller is asleep or has been woken.
//!
//! `tests/it/wake_ups.rs` compiles this file against the atomics of the loom model checker.

use super::atomic::{AtomicU32, Ordering};

/// The poller is running, and has no unseen wake-up.
const AWAKE: u32 = 0;
/// The poller is waiting in the kernel, or is about to, so a waker must interrupt that wait.
const ASLEEP: u32 = 1;
/// The poller was woken since its last check.
const WOKEN: u32 = 2;

pub(crate) struct SleepState(AtomicU32);

impl SleepState {
    pub(crate) fn new() -> SleepState {
        SleepState(AtomicU32::new(AWAKE))
    }

    /// Whether there was a wake-up since the last check. The waker's earlier writes are visible afterwards.
    pub(crate) fn take_wakeup(&self) -> bool {
        self.0.load(Ordering::Relaxed) == WOKEN && self.0.swap(AWAKE, Ordering::AcqRel) == WOKEN
    }

    /// Announces a wait. Returns `false` if there was a wake-up, in which case the caller must not wait.
    pub(crate) fn begin_sleep(&self) -> bool {
        match self.0.compare_exchange(AWAKE, ASLEEP, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => true,
            Err(_) => !self.take_wakeup(),
        }
    }

    /// Ends the wait announced by `begin_sleep`. Returns `true` if there was a wake-up.
    pub(crate) fn end_sleep(&self) -> bool {
        self.0.swap(AWAKE, Ordering::AcqRel) == WOKEN
    }

    /// Wakes the poller. Returns `true` if it may be waiting in the kernel, in which case the caller must end that
    /// wait.
    pub(crate) fn wake(&self) -> bool {
        self.0.swap(WOKEN, Ordering::AcqRel) == ASLEEP
    }
}
