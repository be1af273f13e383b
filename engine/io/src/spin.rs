//! The decision whether a wait polls for a moment before it sleeps.
//!
//! Waking a sleeping thread costs a system call, and the thread runs only several microseconds later. A
//! thread that polls sees the wake-up at once, at no cost for the waker. Polling pays if the next request is
//! already on its way, for instance from a writer that continues as soon as it is answered. Otherwise it
//! takes the core from others. So a wait polls only after a run of waits that ended almost at once, never for
//! long, and no longer when polls are in vain.

use core::time::Duration;
use tidelog_types::Monotonic;

/// The default limit of polling before a sleep. It covers waking another thread, also on a virtual machine, and that
/// thread's reaction.
pub(crate) const DEFAULT: Duration = Duration::from_micros(50);
/// Waits shorter than this are spent polling, because a kernel timer is late by its slack (50 us by default).
pub(crate) const UNTIMED: Duration = Duration::from_micros(110);
/// The allowance for the sleeper's own wake-up latency, which a poll would not have had.
const WAKING: Duration = Duration::from_micros(20);
/// The score from which polling is worthwhile. A wait that ended in time adds one, and any other subtracts two, so at
/// most a third of the polls are wasted in the long run.
const WORTH_IT: u8 = 4;
const SCORE_MAX: u8 = 8;

/// Whether the limit is meant for longer waits than that for another thread: those for the disk and the network, and
/// those of callers for an answer. Polling through them needs idle cores, so the default does not.
pub(crate) fn is_eager(limit: Duration) -> bool {
    limit > DEFAULT
}

/// Spends the time between two checks of memory that other threads or the kernel write.
pub(crate) fn relax() {
    for _ in 0..16 {
        core::hint::spin_loop();
    }
}

/// A score of recent waits, which decides whether the next wait polls before it sleeps.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SpinPolicy {
    /// The longest poll. Zero means none.
    pub(crate) limit: Duration,
    score: u8,
}

impl SpinPolicy {
    pub(crate) const fn new(limit: Duration) -> SpinPolicy {
        SpinPolicy { limit, score: 0 }
    }

    /// Returns the end of polling for a wait that begins now, or `None` to sleep at once.
    pub(crate) fn until(&self, now: Monotonic) -> Option<Monotonic> {
        (self.score >= WORTH_IT && !self.limit.is_zero()).then(|| now.after(self.limit))
    }

    /// Records a sleep without polling that lasted `time`. `awaited` says whether it was ended by an event that
    /// is worth polling for.
    pub(crate) fn slept(&mut self, time: Duration, awaited: bool) {
        self.note_spin_result(awaited && time.saturating_sub(WAKING) <= self.limit);
    }

    /// Records whether polling paid off.
    pub(crate) fn note_spin_result(&mut self, good: bool) {
        self.score = if good { (self.score + 1).min(SCORE_MAX) } else { self.score.saturating_sub(2) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic(1 << 40);
    const SHORT_SLEEP: Duration = Duration::from_micros(70);

    #[test]
    fn the_limit_decides_which_sleeps_are_short_and_zero_never_polls() {
        let until = |limit, sleep| {
            let mut policy = SpinPolicy::new(Duration::from_micros(limit));
            (0..SCORE_MAX).for_each(|_| policy.slept(Duration::from_micros(sleep), true));
            policy.until(NOW)
        };
        assert_eq!(until(500, 300), Some(NOW.after(Duration::from_micros(500))));
        assert_eq!(until(50, 300), None);
        assert_eq!(until(0, 1), None);
    }

    #[test]
    fn short_sleeps_lead_to_looks_and_looks_in_vain_end_them() {
        let mut lookout = SpinPolicy::new(DEFAULT);
        for _ in 0..WORTH_IT {
            assert_eq!(lookout.until(NOW), None);
            lookout.slept(SHORT_SLEEP, true);
        }
        assert_eq!(lookout.until(NOW), Some(NOW.after(DEFAULT)));
        for _ in 0..100 {
            lookout.note_spin_result(true);
        }
        let looks = (0..100).take_while(|_| {
            let looks = lookout.until(NOW).is_some();
            lookout.note_spin_result(false);
            looks
        });
        assert_eq!(looks.count(), 3);
    }

    #[test]
    fn long_sleeps_and_sleeps_that_something_else_ended_do_not() {
        let mut lookout = SpinPolicy::new(DEFAULT);
        for round in 0..100 {
            lookout.slept(SHORT_SLEEP * 2, true);
            lookout.slept(Duration::ZERO, round % 2 == 0);
        }
        assert_eq!(lookout.until(NOW), None);
    }
}
