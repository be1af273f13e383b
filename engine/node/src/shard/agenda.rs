//! [`Agenda`]: the turns in which a shard does its housekeeping, and publishes its metrics.

use std::time::Duration;
use tidelog_types::Monotonic;

/// A turn does the housekeeping if none has done so for this long. It serves the timers that wake no shard.
const BUSY_EVERY: Duration = Duration::from_millis(10);
/// The longest sleep after the housekeeping.
const IDLE_EVERY: Duration = Duration::from_secs(1);

const THIS_TURN: u8 = 1;
const NEXT_TURN: u8 = 2;
const METRICS: u8 = 4;

/// The work that is due beside the append path, and the time at which more is. A new agenda is due at once.
#[derive(Debug, Default)]
pub(super) struct Agenda {
    due: u8,
    /// Any turn from this time on does the housekeeping.
    due_at: Monotonic,
    deadline: Monotonic,
}

impl Agenda {
    #[inline]
    pub(super) fn begin_turn(&mut self, now: Monotonic) {
        let is_due = self.is_marked() || now >= self.due_at;
        self.due = self.due & METRICS | if is_due { THIS_TURN } else { 0 };
    }

    /// Makes the housekeeping due for the rest of this turn, and for the next one, which has the phases that this one has
    /// passed. It does not wake the shard.
    #[inline]
    pub(super) fn mark(&mut self) {
        self.due |= THIS_TURN | NEXT_TURN;
    }

    /// Whether this turn does the housekeeping.
    #[inline]
    pub(super) fn is_due(&self) -> bool {
        self.due & THIS_TURN != 0
    }

    /// Whether the next turn does the housekeeping, however soon it comes.
    #[inline]
    pub(super) fn is_marked(&self) -> bool {
        self.due & NEXT_TURN != 0
    }

    /// Records that the published metrics may be out of date.
    #[inline]
    pub(super) fn mark_metrics(&mut self) {
        self.due |= METRICS;
    }

    #[inline]
    pub(super) fn has_metrics(&self) -> bool {
        self.due & METRICS != 0
    }

    /// Records a publication of the metrics. With `again`, the next turn repeats it.
    #[inline]
    pub(super) fn published_metrics(&mut self, again: bool) {
        self.due = self.due & !METRICS | if again { METRICS } else { 0 };
    }

    /// Stores the earliest deadline of the services, at the end of the housekeeping.
    pub(super) fn plan(&mut self, now: Monotonic, deadline: Option<Monotonic>) {
        let latest = now.after(IDLE_EVERY);
        self.deadline = deadline.map_or(latest, |at| at.min(latest));
        self.due_at = self.deadline.min(now.after(BUSY_EVERY));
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

    fn is_due_at(agenda: &mut Agenda, ms: u64) -> bool {
        agenda.begin_turn(at(ms));
        agenda.is_due()
    }

    #[test]
    fn a_mark_lasts_for_one_whole_turn_and_wakes_nobody() {
        let mut agenda = Agenda::default();
        agenda.plan(at(0), None);
        assert!(!is_due_at(&mut agenda, 1));
        agenda.mark();
        assert_eq!((agenda.is_due(), agenda.deadline()), (true, at(1000)));
        assert_eq!([2, 3].map(|ms| is_due_at(&mut agenda, ms)), [true, false]);
    }

    #[test]
    fn housekeeping_is_due_at_its_deadline_or_after_a_period() {
        for (deadline, due) in [(5, 5), (500, 10)] {
            let mut agenda = Agenda::default();
            agenda.plan(at(0), Some(at(deadline)));
            assert_eq!(agenda.deadline(), at(deadline));
            assert_eq!([due - 1, due].map(|ms| is_due_at(&mut agenda, ms)), [false, true]);
        }
    }

    #[test]
    fn metrics_stay_due_until_they_are_published() {
        let mut agenda = Agenda::default();
        agenda.plan(at(0), None);
        agenda.mark_metrics();
        assert!(!is_due_at(&mut agenda, 1));
        for again in [true, false] {
            assert!(agenda.has_metrics());
            agenda.published_metrics(again);
        }
        assert!(!agenda.has_metrics());
    }
}
