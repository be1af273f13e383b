//! Adaptive spinning: decides whether a wait busy-polls briefly before it sleeps.
//!
//! Waking a sleeping thread costs a system call, and the thread runs only several microseconds later. A spinning thread
//! sees the wake-up immediately, at no cost to the waker. Spinning pays off if the next request is already on its way,
//! for example from a writer that sends again as soon as it gets a response. Otherwise it only takes the core from
//! other threads. So a wait spins only after a series of waits that ended almost immediately, never for long, and stops
//! doing so when spins stop succeeding.

use core::time::Duration;
use tidelog_types::Monotonic;

/// The default limit for spinning before a sleep. It is long enough for another thread to wake up and react, even on a
/// virtual machine.
pub(crate) const DEFAULT_LIMIT: Duration = Duration::from_micros(50);
/// Waits shorter than this spin instead of using a timer, because a kernel timer fires late by its slack (50 µs by
/// default).
pub(crate) const TIMER_WAIT_MIN: Duration = Duration::from_micros(110);
/// The wake-up latency that is subtracted from a measured sleep, because a spin would not have incurred it.
const WAKEUP_LATENCY: Duration = Duration::from_micros(20);
/// The minimum score at which a wait spins. A wait that ends within the limit adds one, and any other wait subtracts
/// two, so in the long run at most a third of the spins are wasted.
const SCORE_THRESHOLD: u8 = 4;
/// Caps the score, so that a few failed spins are enough to stop spinning.
const SCORE_MAX: u8 = 8;

/// Whether `limit` is above the default. By default a thread spins only for a wake-up from another thread. An *eager*
/// limit also enables spinning for slower events: the disk and the network, and an application thread's wait for a
/// response. That needs idle cores, so it is off by default.
pub(crate) fn is_eager(limit: Duration) -> bool {
    limit > DEFAULT_LIMIT
}

/// Pauses briefly between two checks of memory that another thread or the kernel writes.
pub(crate) fn relax() {
    for _ in 0..16 {
        core::hint::spin_loop();
    }
}

/// Scores recent waits, to decide whether the next wait spins before it sleeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpinPolicy {
    /// The maximum duration of a spin. Zero disables spinning.
    pub(crate) limit: Duration,
    /// Rises with each wait that was, or would have been, ended by spinning, and falls with each other wait.
    score: u8,
}

impl SpinPolicy {
    pub(crate) const fn new(limit: Duration) -> SpinPolicy {
        SpinPolicy { limit, score: 0 }
    }

    /// Returns when a wait that starts at `now` should stop spinning, or `None` if it should sleep immediately.
    pub(crate) fn spin_deadline(&self, now: Monotonic) -> Option<Monotonic> {
        (self.score >= SCORE_THRESHOLD && !self.limit.is_zero()).then(|| now.after(self.limit))
    }

    /// Records a wait that slept for `duration` without spinning. `worth_spinning_for` says whether the event that
    /// ended it is of a kind that spinning is meant to catch.
    pub(crate) fn record_sleep(&mut self, duration: Duration, worth_spinning_for: bool) {
        self.record_spin(worth_spinning_for && duration.saturating_sub(WAKEUP_LATENCY) <= self.limit);
    }

    /// Records whether a spin caught an event.
    pub(crate) fn record_spin(&mut self, succeeded: bool) {
        self.score = if succeeded { (self.score + 1).min(SCORE_MAX) } else { self.score.saturating_sub(2) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic(1 << 40);
    /// The longest sleep that counts as within the default limit, once `WAKEUP_LATENCY` is subtracted.
    const SHORT_SLEEP: Duration = Duration::from_micros(70);

    #[test]
    fn spinning_requires_sleeps_within_nonzero_limit() {
        let deadline_after_sleeps = |limit_us, sleep_us| {
            let mut policy = SpinPolicy::new(Duration::from_micros(limit_us));
            (0..SCORE_MAX).for_each(|_| policy.record_sleep(Duration::from_micros(sleep_us), true));
            policy.spin_deadline(NOW)
        };
        assert_eq!(deadline_after_sleeps(500, 300), Some(NOW.after(Duration::from_micros(500))));
        assert_eq!(deadline_after_sleeps(50, 300), None);
        assert_eq!(deadline_after_sleeps(0, 1), None);
    }

    #[test]
    fn short_sleeps_enable_spinning_and_failed_spins_disable_it() {
        let mut policy = SpinPolicy::new(DEFAULT_LIMIT);
        for _ in 0..SCORE_THRESHOLD {
            assert_eq!(policy.spin_deadline(NOW), None);
            policy.record_sleep(SHORT_SLEEP, true);
        }
        assert_eq!(policy.spin_deadline(NOW), Some(NOW.after(DEFAULT_LIMIT)));
        for _ in 0..100 {
            policy.record_spin(true);
        }
        // The score falls from 8 by 2 with each failure, so the waits at scores 8, 6 and 4 spin.
        let failed_spins = (0..100).take_while(|_| {
            let would_spin = policy.spin_deadline(NOW).is_some();
            policy.record_spin(false);
            would_spin
        });
        assert_eq!(failed_spins.count(), 3);
    }

    #[test]
    fn long_or_unrelated_sleeps_do_not_enable_spinning() {
        let mut policy = SpinPolicy::new(DEFAULT_LIMIT);
        for round in 0..100 {
            // The first sleep is too long. The second is short, but only every other one ends with an event worth
            // spinning for.
            policy.record_sleep(SHORT_SLEEP * 2, true);
            policy.record_sleep(Duration::ZERO, round % 2 == 0);
        }
        assert_eq!(policy.spin_deadline(NOW), None);
    }
}
