//! Limits how much of an event-loop iteration the state machines on the shard may use, so that a slow state machine
//! mainly delays its own partition.
//!
//! All partitions of a shard share one budget of time and bytes. Entries that exceed it wait for the next iteration,
//! which starts immediately and serves the waiting partitions round-robin. The clock is read after each entry. A call
//! to `apply` is never interrupted, so an iteration may overrun by one call, and by one more for each disk read that
//! completes during it.

use std::collections::VecDeque;
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The time budget per event-loop iteration. It bounds how long state machines delay heartbeats and other partitions'
/// appends.
const ITERATION_TIME_MAX: Duration = Duration::from_millis(10);
/// The time that a range of entries gets even if the budget is exhausted, because its disk read would be wasted
/// otherwise.
const RANGE_TIME_MIN: Duration = Duration::from_millis(1);
/// The budget of record bytes per event-loop iteration.
const ITERATION_BYTES_MAX: usize = 4 << 20;
/// The record bytes in a state machine's first range of entries. A slow state machine then gets shorter ranges, down to
/// a single record, and a fast state machine gets longer ranges.
const RANGE_BYTES_INITIAL: usize = 4 << 10;
/// The maximum number of record bytes in one range of entries.
const RANGE_BYTES_MAX: usize = 1 << 20;

/// The remaining budget of this event-loop iteration, and the partitions that wait for the next iteration.
#[derive(Debug, Default)]
pub(crate) struct ApplyBudget {
    deadline: Monotonic,
    remaining_bytes: usize,
    waiting: VecDeque<PartitionId>,
}

impl ApplyBudget {
    /// Resets the budget at the start of an event-loop iteration.
    pub(crate) fn reset(&mut self, now: Monotonic) {
        self.deadline = now.after(ITERATION_TIME_MAX);
        self.remaining_bytes = ITERATION_BYTES_MAX;
    }

    /// Takes the waiting partitions. The first partition exhausted the previous budget, so it moves to the back.
    pub(crate) fn take_waiting(&mut self) -> VecDeque<PartitionId> {
        self.waiting.rotate_left(self.waiting.len().min(1));
        std::mem::take(&mut self.waiting)
    }

    /// The deadline for applying a range of entries that began at `started_at`.
    pub(super) fn range_deadline(&self, started_at: Monotonic) -> Monotonic {
        self.deadline.max(started_at.after(RANGE_TIME_MIN))
    }

    /// Whether any partition waits for the next iteration's budget.
    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Whether a partition may apply entries in this iteration. If not, it is queued for the next one.
    pub(super) fn may_apply(&mut self, id: PartitionId, now: Monotonic) -> bool {
        let has_budget = self.remaining_bytes > 0 && now < self.deadline;
        if !has_budget && !self.waiting.contains(&id) {
            self.waiting.push_back(id);
        }
        has_budget
    }

    pub(super) fn consume(&mut self, bytes: usize) {
        self.remaining_bytes = self.remaining_bytes.saturating_sub(bytes);
    }
}

/// The number of record bytes that a state machine is given at a time. It adapts to the state machine's speed.
#[derive(Clone, Copy, Debug)]
pub(super) struct ApplyRangeSize(usize);

impl Default for ApplyRangeSize {
    fn default() -> Self {
        ApplyRangeSize(RANGE_BYTES_INITIAL)
    }
}

impl ApplyRangeSize {
    pub(super) fn bytes(self) -> usize {
        self.0
    }

    /// Adapts the size to the time that the last range took.
    pub(super) fn adapt(&mut self, elapsed: Duration) {
        if elapsed > ITERATION_TIME_MAX / 2 {
            self.0 = (self.0 / 2).max(1);
        } else if elapsed < ITERATION_TIME_MAX / 8 {
            self.0 = (self.0.max(RANGE_BYTES_INITIAL / 2) * 2).min(RANGE_BYTES_MAX);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const A: PartitionId = PartitionId(1);
    const B: PartitionId = PartitionId(2);

    #[test]
    fn exhausted_budget_queues_partitions_round_robin() {
        let mut budget = ApplyBudget::default();
        let at_ms = |ms: u64| Monotonic(ms * 1_000_000);
        // The time budget is 10 ms, so it runs out at 11 ms.
        budget.reset(at_ms(1));
        assert!(budget.take_waiting().is_empty());
        assert!(budget.may_apply(A, at_ms(1)) && budget.may_apply(A, at_ms(10)) && !budget.has_waiting());
        assert!(
            !budget.may_apply(A, at_ms(11))
                && !budget.may_apply(B, at_ms(11))
                && !budget.may_apply(A, at_ms(11))
        );
        budget.reset(at_ms(20));
        assert_eq!(budget.take_waiting(), [B, A]);
        assert!(!budget.has_waiting());
        budget.consume(ITERATION_BYTES_MAX);
        assert!(!budget.may_apply(B, at_ms(20)));
        budget.reset(at_ms(20));
        assert_eq!(budget.take_waiting(), [B]);
    }

    #[test]
    fn range_size_adapts_to_state_machine_speed() {
        let mut size = ApplyRangeSize::default();
        for _ in 0..20 {
            size.adapt(Duration::from_micros(100));
        }
        assert_eq!(size.bytes(), RANGE_BYTES_MAX);
        size.adapt(Duration::from_millis(3));
        assert_eq!(size.bytes(), RANGE_BYTES_MAX);
        for _ in 0..30 {
            size.adapt(Duration::from_millis(200));
        }
        assert_eq!(size.bytes(), 1, "one record");
        size.adapt(Duration::ZERO);
        assert_eq!(size.bytes(), RANGE_BYTES_INITIAL);
    }
}
