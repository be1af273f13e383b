//! Whether a poller sleeps, and whether it was woken: one word that it shares with those who wake it.
//!
//! `tests/it/wake_ups.rs` compiles this file against the atomics of a model checker.

use super::atomic::{AtomicU32, Ordering};

const AWAKE: u32 = 0;
/// The poller waits in the kernel, or is about to: a wake-up must end that wait.
const ASLEEP: u32 = 1;
/// Woken since the poller last looked.
const WOKEN: u32 = 2;

pub(crate) struct Rest(AtomicU32);

impl Rest {
    pub(crate) fn new() -> Rest {
        Rest(AtomicU32::new(AWAKE))
    }

    /// Whether somebody woke the poller since its last look. What they did before waking is visible afterwards.
    pub(crate) fn rang(&self) -> bool {
        self.0.load(Ordering::Relaxed) == WOKEN && self.0.swap(AWAKE, Ordering::AcqRel) == WOKEN
    }

    /// Announces a wait. False: there was a wake-up, do not wait.
    pub(crate) fn lie_down(&self) -> bool {
        match self.0.compare_exchange(AWAKE, ASLEEP, Ordering::AcqRel, Ordering::Acquire) {
            Ok(_) => true,
            Err(_) => !self.rang(),
        }
    }

    /// Ends the announced wait. True: there was a wake-up.
    pub(crate) fn get_up(&self) -> bool {
        self.0.swap(AWAKE, Ordering::AcqRel) == WOKEN
    }

    /// Wakes the poller. True: it may wait in the kernel, and the caller has to end that.
    pub(crate) fn wake(&self) -> bool {
        self.0.swap(WOKEN, Ordering::AcqRel) == ASLEEP
    }
}
