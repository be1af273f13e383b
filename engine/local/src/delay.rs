//! Delaying a batch for the writers that were just answered.
//!
//! Writers that wait for each write return one after the other. If a batch left with the first of them, the others would
//! wait for two syncs. So a batch waits for them, but only while they have lately returned in time.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The longest delay. It is also limited to the duration of the last write, because it saves at most one.
const DELAY_MAX: Duration = Duration::from_micros(200);
/// A batch of this size does not wait. It is better written while the other writers prepare theirs.
const ENOUGH_BYTES: usize = 128 << 10;
/// The confidence at which batches wait. It rises by one when all writers return in time, and else falls by two.
const CONFIDENT: u8 = 4;
const CONFIDENCE_MAX: u8 = 8;

#[derive(Debug, Default)]
pub(crate) struct Delay {
    /// The number of the write that is awaited, and the end of the wait.
    awaited: Option<(u64, Monotonic)>,
    confidence: u8,
}

impl Delay {
    /// Notes that writers were answered after a sync of the duration `sync`. They are back with the write `awaited`.
    pub(crate) fn answered(&mut self, now: Monotonic, sync: Duration, awaited: u64) {
        if self.awaited.replace((awaited, now.after(sync.min(DELAY_MAX)))).is_some() {
            self.confidence = self.confidence.saturating_sub(2);
        }
    }

    /// Returns the time until which a batch of `bytes` waits, if it does. `last` is the newest write.
    pub(crate) fn until(&mut self, now: Monotonic, last: u64, bytes: usize) -> Option<Monotonic> {
        let (awaited, until) = self.awaited?;
        if now >= until {
            (self.awaited, self.confidence) = (None, self.confidence.saturating_sub(2));
        } else if last >= awaited {
            (self.awaited, self.confidence) = (None, CONFIDENCE_MAX.min(self.confidence + 1));
        }
        (self.awaited.is_some() && self.confidence >= CONFIDENT && bytes < ENOUGH_BYTES).then_some(until)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_batch_waits_only_for_writers_that_have_returned_in_time() {
        let (mut delay, sync) = (Delay::default(), Duration::from_nanos(100));
        // Returns whether the batch waits for the second of two writers.
        let mut round = |start: u64, second_after: u64| {
            delay.answered(Monotonic(start), sync, start + 2);
            assert_eq!(delay.until(Monotonic(start), start + 1, ENOUGH_BYTES), None);
            let waits = delay.until(Monotonic(start), start + 1, 1);
            assert_eq!(delay.until(Monotonic(start + second_after), start + 2, 1), None);
            waits.inspect(|until| assert_eq!(*until, Monotonic(start + 100))).is_some()
        };
        let waits: Vec<_> = (0..8).map(|nth| round(nth * 1000, if nth < 5 { 50 } else { 100 })).collect();
        assert_eq!(waits, [false, false, false, false, true, true, false, false]);
    }
}
