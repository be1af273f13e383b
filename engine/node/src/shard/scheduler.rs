//! [`Scheduler`]: decides in which ticks a shard runs its housekeeping (all work that appends do not need) and
//! publishes its metrics.

use std::time::Duration;
use tidelog_types::Monotonic;

/// A tick runs the housekeeping if no tick has done so for this long. This serves the timers that do not wake the
/// shard.
const BUSY_INTERVAL: Duration = Duration::from_millis(10);
/// The maximum time for which the shard sleeps after the housekeeping.
const IDLE_INTERVAL: Duration = Duration::from_secs(1);

const THIS_TICK: u8 = 1;
const NEXT_TICK: u8 = 2;
const METRICS: u8 = 4;

/// Tracks the work outside of the append path that is due now, and when more will be due. A new scheduler is due
/// immediately.
#[derive(Debug, Default)]
pub(super) struct Scheduler {
    due_flags: u8,
    /// Any tick from this time on runs the housekeeping.
    due_at: Monotonic,
    deadline: Monotonic,
}

impl Scheduler {
    #[inline]
    pub(super) fn begin_tick(&mut self, now: Monotonic) {
        let is_due = self.is_housekeeping_requested() || now >= self.due_at;
        self.due_flags = self.due_flags & METRICS | if is_due { THIS_TICK } else { 0 };
    }

    /// Makes the housekeeping due for the rest of this tick, and also for the next tick, which covers the phases that
    /// this tick has already passed. This does not wake the shard.
    #[inline]
    pub(super) fn request_housekeeping(&mut self) {
        self.due_flags |= THIS_TICK | NEXT_TICK;
    }

    /// Whether this tick runs the housekeeping.
    #[inline]
    pub(super) fn is_housekeeping_due(&self) -> bool {
        self.due_flags & THIS_TICK != 0
    }

    /// Whether the next tick runs the housekeeping, however soon it comes.
    #[inline]
    pub(super) fn is_housekeeping_requested(&self) -> bool {
        self.due_flags & NEXT_TICK != 0
    }

    /// Records that the published metrics may be out of date.
    #[inline]
    pub(super) fn mark_metrics_stale(&mut self) {
        self.due_flags |= METRICS;
    }

    #[inline]
    pub(super) fn are_metrics_stale(&self) -> bool {
        self.due_flags & METRICS != 0
    }

    /// Records that the metrics were published. With `repeat`, the next tick publishes them again.
    #[inline]
    pub(super) fn on_metrics_published(&mut self, repeat: bool) {
        self.due_flags = self.due_flags & !METRICS | if repeat { METRICS } else { 0 };
    }

    /// Stores the earliest deadline of the services, at the end of the housekeeping.
    pub(super) fn schedule_next(&mut self, now: Monotonic, deadline: Option<Monotonic>) {
        let latest = now.after(IDLE_INTERVAL);
        self.deadline = deadline.map_or(latest, |at| at.min(latest));
        self.due_at = self.deadline.min(now.after(BUSY_INTERVAL));
    }

    /// The time at which the shard must wake for its housekeeping.
    #[inline]
    pub(super) fn deadline(&self) -> Monotonic {
        self.deadline
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn at(ms: u64) -> Monotonic {
        Monotonic(ms * 1_000_000)
    }

    fn is_due_at(scheduler: &mut Scheduler, ms: u64) -> bool {
        scheduler.begin_tick(at(ms));
        scheduler.is_housekeeping_due()
    }

    #[test]
    fn request_lasts_one_full_tick_and_does_not_wake_shard() {
        let mut scheduler = Scheduler::default();
        scheduler.schedule_next(at(0), None);
        assert!(!is_due_at(&mut scheduler, 1));
        scheduler.request_housekeeping();
        assert_eq!((scheduler.is_housekeeping_due(), scheduler.deadline()), (true, at(1000)));
        assert_eq!([2, 3].map(|ms| is_due_at(&mut scheduler, ms)), [true, false]);
    }

    #[test]
    fn housekeeping_is_due_at_its_deadline_or_after_a_period() {
        for (deadline, due) in [(5, 5), (500, 10)] {
            let mut scheduler = Scheduler::default();
            scheduler.schedule_next(at(0), Some(at(deadline)));
            assert_eq!(scheduler.deadline(), at(deadline));
            assert_eq!([due - 1, due].map(|ms| is_due_at(&mut scheduler, ms)), [false, true]);
        }
    }

    #[test]
    fn metrics_stay_due_until_they_are_published() {
        let mut scheduler = Scheduler::default();
        scheduler.schedule_next(at(0), None);
        scheduler.mark_metrics_stale();
        assert!(!is_due_at(&mut scheduler, 1));
        for repeat in [true, false] {
            assert!(scheduler.are_metrics_stale());
            scheduler.on_metrics_published(repeat);
        }
        assert!(!scheduler.are_metrics_stale());
    }
}
