//! [`BatchPacer`]: lets a follower apply its entries in fewer, larger batches.
//!
//! Each batch on an apply thread costs two thread switches, which take longer than applying hundreds of small records.
//! A leader has to pay that for each commit, because clients wait for the results. On a follower nobody may be waiting,
//! and its entries can then collect for a moment.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The minimum time from the start of one batch to the start of the next, while nobody waits for the state.
const BATCH_INTERVAL: Duration = Duration::from_millis(5);

/// Decides when the next batch may begin.
#[derive(Debug, Default)]
pub(super) struct BatchPacer {
    next_batch_at: Monotonic,
    /// Whether entries are waiting for `next_batch_at`.
    is_holding: bool,
}

impl BatchPacer {
    /// Records that a batch has begun. If it `is_complete`, it has all entries that can be applied now. Otherwise the
    /// state machine is catching up, and must not be slowed down.
    pub(super) fn record_batch(&mut self, now: Monotonic, is_complete: bool) {
        self.next_batch_at = if is_complete { now.after(BATCH_INTERVAL) } else { now };
    }

    /// Returns whether the next batch has to wait. `can_wait` says that there is such a batch, and that no request
    /// depends on it.
    pub(super) fn holds(&mut self, now: Monotonic, can_wait: bool) -> bool {
        self.is_holding = can_wait && now < self.next_batch_at;
        self.is_holding
    }

    /// The time at which the entries that are held back must be applied.
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.is_holding.then_some(self.next_batch_at)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_batch_that_nobody_needs_waits_after_a_complete_one() {
        let start = Monotonic(1);
        let deadline = |is_complete, elapsed, can_wait| {
            let mut pacer = BatchPacer::default();
            pacer.record_batch(start, is_complete);
            assert_eq!(pacer.holds(start.after(elapsed), can_wait), pacer.deadline().is_some());
            pacer.deadline()
        };
        assert_eq!(deadline(true, Duration::ZERO, true), Some(start.after(BATCH_INTERVAL)));
        assert_eq!(deadline(true, BATCH_INTERVAL, true), None);
        assert_eq!(deadline(true, Duration::ZERO, false), None);
        assert_eq!(deadline(false, Duration::ZERO, true), None);
    }
}
