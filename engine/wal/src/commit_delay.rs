//! An adaptive group-commit delay: holds a batch back briefly for writers that were just acknowledged and are about to
//! submit their next record.
//!
//! Closed-loop writers, which wait for each record, return one after the other, because each must be woken, run and
//! submit. If a batch were written as soon as the first writer returned, the others would wait for that write and then
//! for their own. So while no write is in flight, a batch may wait for the writers that were just acknowledged.
//!
//! No batch waits longer than a write takes, and no batch waits at all if writers do not return promptly, as under an
//! open-loop load. The module only counts writers and does not identify them.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The confidence at or above which batches are delayed. Confidence rises by one when all writers return in time and
/// falls by two when they do not, so that useless delays stay rare.
const CONFIDENCE_THRESHOLD: u8 = 4;
const CONFIDENCE_MAX: u8 = 8;

/// Decides whether to delay a batch, by counting the writers that were just acknowledged and are expected to return.
#[derive(Debug)]
pub struct CommitDelay {
    /// The maximum delay. A delay is also limited to the duration of the last write, because it saves at most one
    /// write.
    delay_max: Duration,
    /// A batch of at least this size is not delayed. A larger write takes longer, so it is then better to encode one
    /// half of the records while the other half is being written.
    no_delay_bytes: usize,
    /// The number of writers that were acknowledged and have not returned yet.
    expected_writers: u64,
    /// The time at which the last writer was acknowledged.
    acked_at: Monotonic,
    /// How long after `acked_at` a batch may wait.
    delay: Duration,
    confidence: u8,
}

impl CommitDelay {
    /// Creates a policy that delays batches smaller than `no_delay_bytes` by at most `delay_max`.
    pub fn new(delay_max: Duration, no_delay_bytes: usize) -> CommitDelay {
        CommitDelay {
            delay_max,
            no_delay_bytes,
            expected_writers: 0,
            acked_at: Monotonic::default(),
            delay: Duration::ZERO,
            confidence: 0,
        }
    }

    /// Records that `writers` writers were acknowledged. `write_time` is the duration of the write that made their
    /// records durable.
    #[inline]
    pub fn record_acks(&mut self, now: Monotonic, write_time: Duration, writers: u64) {
        // Acknowledgements at the same instant belong to one round of writers. A later instant begins a new round.
        if now > self.acked_at {
            if self.expected_writers > 0 {
                self.record_miss();
            }
            self.acked_at = now;
            self.delay = write_time.min(self.delay_max);
        }
        self.expected_writers += writers;
    }

    /// Records that `writers` writers have submitted their next records.
    #[inline]
    pub fn record_arrival(&mut self, now: Monotonic, writers: u64) {
        if self.expected_writers == 0 {
            return;
        }
        self.expected_writers = self.expected_writers.saturating_sub(writers);
        if self.expected_writers == 0 {
            if now <= self.acked_at.after(self.delay) {
                self.confidence = (self.confidence + 1).min(CONFIDENCE_MAX);
            } else {
                self.record_miss();
            }
        }
    }

    /// The number of writers that were acknowledged and have not returned yet.
    #[inline]
    pub fn expected_writers(&self) -> u64 {
        self.expected_writers
    }

    /// Returns the time until which a batch of `bytes` that is ready now should wait, if at all.
    #[inline]
    pub fn delay_until(&self, now: Monotonic, bytes: usize) -> Option<Monotonic> {
        let until = self.acked_at.after(self.delay);
        (bytes < self.no_delay_bytes
            && self.expected_writers > 0
            && self.confidence >= CONFIDENCE_THRESHOLD
            && now < until)
            .then_some(until)
    }

    /// Records that the expected writers did not all return in time, and stops waiting for them.
    #[inline]
    fn record_miss(&mut self) {
        self.expected_writers = 0;
        self.confidence = self.confidence.saturating_sub(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const DELAY_MAX: Duration = Duration::from_micros(100);
    const NO_DELAY_BYTES: usize = 64 << 10;
    const SMALL_BATCH_BYTES: usize = 1000;
    const WRITE_TIME: Duration = Duration::from_micros(60);

    fn at(micros: u64) -> Monotonic {
        Monotonic(1_000_000 + micros * 1000)
    }

    /// Runs `count` rounds of three writers that are acknowledged together. The slowest returns after `slowest_us`
    /// microseconds. A round takes 1,000 microseconds, and the function returns the time at which the last one ends.
    fn run_rounds(delay: &mut CommitDelay, start_us: u64, count: u64, slowest_us: u64) -> u64 {
        for round in 0..count {
            let round_start_us = start_us + round * 1000;
            delay.record_acks(at(round_start_us), WRITE_TIME, 3);
            [1, 2, slowest_us]
                .into_iter()
                .for_each(|after_us| delay.record_arrival(at(round_start_us + after_us), 1));
        }
        start_us + count * 1000
    }

    #[test]
    fn batch_waits_for_writers_that_return_promptly() {
        let mut delay = CommitDelay::new(DELAY_MAX, NO_DELAY_BYTES);
        let now_us = run_rounds(&mut delay, 0, u64::from(CONFIDENCE_THRESHOLD) - 1, 20);
        delay.record_acks(at(now_us), WRITE_TIME, 1);
        assert_eq!(delay.delay_until(at(now_us), SMALL_BATCH_BYTES), None, "confidence is still too low");
        delay.record_arrival(at(now_us + 1), 1);
        let now_us = now_us + 1000;
        delay.record_acks(at(now_us), WRITE_TIME, 2);
        assert_eq!(delay.delay_until(at(now_us + 1), SMALL_BATCH_BYTES), Some(at(now_us + 60)));
        delay.record_arrival(at(now_us + 2), 1);
        assert_eq!(
            delay.delay_until(at(now_us + 59), SMALL_BATCH_BYTES),
            Some(at(now_us + 60)),
            "one writer is missing"
        );
        assert_eq!(delay.delay_until(at(now_us + 59), NO_DELAY_BYTES), None, "a large batch is not delayed");
        assert_eq!(delay.delay_until(at(now_us + 60), SMALL_BATCH_BYTES), None, "the delay has elapsed");
        delay.record_arrival(at(now_us + 59), 1);
        assert_eq!(delay.delay_until(at(now_us + 59), SMALL_BATCH_BYTES), None, "all writers have returned");
    }

    #[test]
    fn batch_does_not_wait_for_late_or_absent_writers() {
        let mut delay = CommitDelay::new(DELAY_MAX, NO_DELAY_BYTES);
        let now_us = run_rounds(&mut delay, 0, 100, 5);
        // Each writer returns, but late.
        let now_us = run_rounds(&mut delay, now_us, 3, 61);
        delay.record_acks(at(now_us), WRITE_TIME, 1);
        assert_eq!(delay.delay_until(at(now_us), SMALL_BATCH_BYTES), None);
        // The writers do not return at all.
        let now_us = run_rounds(&mut delay, now_us + 1000, 100, 5);
        (0..4).for_each(|round| delay.record_acks(at(now_us + round * 1000), WRITE_TIME, 1));
        assert_eq!(delay.delay_until(at(now_us + 3000), SMALL_BATCH_BYTES), None);
    }

    #[test]
    fn arrivals_may_be_grouped_and_exceed_expected_writers() {
        let mut delay = CommitDelay::new(DELAY_MAX, NO_DELAY_BYTES);
        let now_us = run_rounds(&mut delay, 0, 10, 5);
        delay.record_acks(at(now_us), WRITE_TIME, 3);
        for (writers, waits) in [(0, true), (2, true), (5, false)] {
            delay.record_arrival(at(now_us + 1), writers);
            assert_eq!(delay.delay_until(at(now_us + 1), SMALL_BATCH_BYTES).is_some(), waits);
        }
    }

    #[test]
    fn delay_is_bounded_by_write_time_and_maximum() {
        let mut delay = CommitDelay::new(DELAY_MAX, NO_DELAY_BYTES);
        let now_us = run_rounds(&mut delay, 0, 10, 5);
        delay.record_acks(at(now_us), Duration::from_millis(20), 1);
        assert_eq!(delay.delay_until(at(now_us), SMALL_BATCH_BYTES), Some(at(now_us).after(DELAY_MAX)));
        delay.record_arrival(at(now_us + 1), 1);
        delay.record_acks(at(now_us + 1000), Duration::from_micros(8), 1);
        assert_eq!(delay.delay_until(at(now_us + 1000), SMALL_BATCH_BYTES), Some(at(now_us + 1008)));
    }
}
