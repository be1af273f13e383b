//! The decision whether a wait polls for a moment before it sleeps.
//!
//! Waking a sleeping thread costs a system call, and the thread runs only several microseconds later. A
//! thread that polls sees the wake-up at once, at no cost for the waker. Polling pays if the next request is
//! already on its way, for instance from a writer that continues as soon as it is answered. Otherwise it
//! takes the core from others. So a wait polls only after a run of waits that ended almost at once, never for
//! long, and no longer when polls are in vain.

use core::time::Duration;
use tidelog_types::Monotonic;

/// Maximum polling time before a sleep. It covers waking another thread, also on a virtual machine, and that thread's
/// reaction.
const LOOK: Duration = Duration::from_micros(50);
/// If a wake-up ends a sleep within this time, polling would have paid off. The sleeper's own wake-up latency is part
/// of the time.
const SHORT_SLEEP: Duration = Duration::from_micros(70);
/// Waits shorter than this are spent polling, because a kernel timer is late by its slack (50 us by default).
pub(super) const UNTIMED: Duration = Duration::from_micros(110);
/// The score from which polling is worthwhile. A wait that ended in time adds one, and any other subtracts two, so at
/// most a third of the polls are wasted in the long run.
const WORTH_IT: u8 = 4;
const SCORE_MAX: u8 = 8;

/// A score of recent waits, which decides whether the next wait polls before it sleeps.
#[derive(Debug, Default)]
pub(super) struct SpinPolicy {
    score: u8,
}

impl SpinPolicy {
    /// Returns the end of polling for a wait that begins now, or `None` to sleep at once.
    pub(super) fn until(&self, now: Monotonic) -> Option<Monotonic> {
        (self.score >= WORTH_IT).then(|| now.after(LOOK))
    }

    /// Records a sleep without polling that lasted `time`. `woken` says whether a wake-up ended it.
    pub(super) fn slept(&mut self, time: Duration, woken: bool) {
        self.looked(woken && time <= SHORT_SLEEP);
    }

    /// Records whether polling paid off.
    pub(super) fn looked(&mut self, good: bool) {
        self.score = if good { (self.score + 1).min(SCORE_MAX) } else { self.score.saturating_sub(2) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW: Monotonic = Monotonic(1 << 40);

    #[test]
    fn short_sleeps_lead_to_looks_and_looks_in_vain_end_them() {
        let mut lookout = SpinPolicy::default();
        for _ in 0..WORTH_IT {
            assert_eq!(lookout.until(NOW), None);
            lookout.slept(SHORT_SLEEP, true);
        }
        assert_eq!(lookout.until(NOW), Some(NOW.after(LOOK)));
        for _ in 0..100 {
            lookout.looked(true);
        }
        let looks = (0..100).take_while(|_| {
            let looks = lookout.until(NOW).is_some();
            lookout.looked(false);
            looks
        });
        assert_eq!(looks.count(), 3);
    }

    #[test]
    fn long_sleeps_and_sleeps_that_something_else_ended_do_not() {
        let mut lookout = SpinPolicy::default();
        for round in 0..100 {
            lookout.slept(SHORT_SLEEP * 2, true);
            lookout.slept(Duration::ZERO, round % 2 == 0);
        }
        assert_eq!(lookout.until(NOW), None);
    }
}
