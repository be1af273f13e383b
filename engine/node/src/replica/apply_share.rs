//! The share of a turn that state machines on the shard may use, so that a slow one delays mainly its own partition.
//!
//! All partitions of a shard divide one share, limited by time and bytes. Entries beyond the share wait for
//! the next turn, which comes at once and takes the waiting partitions in rotation. The clock is read after each
//! entry. A call of `apply` is never interrupted, so a turn may be longer by one call, and by one more for each
//! read from the disk that ends in it.

use std::collections::VecDeque;
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The time that state machines have in a turn. It bounds their delay of heartbeats and other partitions' appends.
const TURN_TIME_MAX: Duration = Duration::from_millis(10);
/// Time that a run of records has even if the share is used up. A read from the disk would be wasted otherwise.
const RUN_TIME_MIN: Duration = Duration::from_millis(1);
/// The record bytes that state machines are given in a turn.
const TURN_BYTES_MAX: usize = 4 << 20;
/// The lower and upper limit on the record bytes of one run. Slow state machines get shorter runs.
const RUN_BYTES: (usize, usize) = (4 << 10, 1 << 20);

/// The remaining share of this turn, and the partitions that wait for the next.
#[derive(Debug, Default)]
pub(crate) struct ApplyBudget {
    until: Monotonic,
    bytes_left: usize,
    waiting: VecDeque<PartitionId>,
}

impl ApplyBudget {
    /// Renews the share at the start of a turn.
    pub(crate) fn begin(&mut self, now: Monotonic) {
        self.until = now.after(TURN_TIME_MAX);
        self.bytes_left = TURN_BYTES_MAX;
    }

    /// Takes the partitions that waited. The first in line used up the last share, and goes last.
    pub(crate) fn take_waiting(&mut self) -> VecDeque<PartitionId> {
        self.waiting.rotate_left(self.waiting.len().min(1));
        std::mem::take(&mut self.waiting)
    }

    /// The time after which a run that began at `begun` gives its state machine no further entry.
    pub(super) fn end_of_run(&self, begun: Monotonic) -> Monotonic {
        self.until.max(begun.after(RUN_TIME_MIN))
    }

    /// Whether any partition waits for a turn.
    pub(crate) fn is_waited_for(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a partition may apply entries in this turn. If not, it is queued for the next.
    pub(super) fn may_apply(&mut self, id: PartitionId, now: Monotonic) -> bool {
        let may = self.bytes_left > 0 && now < self.until;
        if !may && !self.waiting.contains(&id) {
            self.waiting.push_back(id);
        }
        may
    }

    pub(super) fn consume(&mut self, bytes: usize) {
        self.bytes_left = self.bytes_left.saturating_sub(bytes);
    }
}

/// The record bytes that a state machine is given in one run.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyPace(usize);

impl Default for ApplyPace {
    fn default() -> Self {
        ApplyPace(RUN_BYTES.0)
    }
}

impl ApplyPace {
    pub(super) fn bytes(self) -> usize {
        self.0
    }

    /// Adapts the size to the duration of the last run.
    pub(super) fn note(&mut self, took: Duration) {
        if took > TURN_TIME_MAX / 2 {
            self.0 = (self.0 / 2).max(1);
        } else if took < TURN_TIME_MAX / 8 {
            self.0 = (self.0.max(RUN_BYTES.0 / 2) * 2).min(RUN_BYTES.1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PartitionId = PartitionId(1);
    const B: PartitionId = PartitionId(2);

    #[test]
    fn a_turn_has_its_time_and_its_bytes_and_the_rest_waits_in_line() {
        let mut applying = ApplyBudget::default();
        let at = |ms: u64| Monotonic(ms * 1_000_000);
        applying.begin(at(1));
        assert!(applying.take_waiting().is_empty());
        assert!(applying.may_apply(A, at(1)) && applying.may_apply(A, at(10)) && !applying.is_waited_for());
        assert!(
            !applying.may_apply(A, at(11))
                && !applying.may_apply(B, at(11))
                && !applying.may_apply(A, at(11))
        );
        applying.begin(at(20));
        assert_eq!(applying.take_waiting(), [B, A]);
        assert!(!applying.is_waited_for());
        applying.consume(TURN_BYTES_MAX);
        assert!(!applying.may_apply(B, at(20)));
        applying.begin(at(20));
        assert_eq!(applying.take_waiting(), [B]);
    }

    #[test]
    fn a_run_is_as_long_as_its_state_machine_is_quick() {
        let mut pace = ApplyPace::default();
        for _ in 0..20 {
            pace.note(Duration::from_micros(100));
        }
        assert_eq!(pace.bytes(), RUN_BYTES.1);
        pace.note(Duration::from_millis(3));
        assert_eq!(pace.bytes(), RUN_BYTES.1);
        for _ in 0..30 {
            pace.note(Duration::from_millis(200));
        }
        assert_eq!(pace.bytes(), 1, "one record");
        pace.note(Duration::ZERO);
        assert_eq!(pace.bytes(), RUN_BYTES.0);
    }
}
