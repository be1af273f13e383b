//! Delaying a batch for a moment, for writers that were just answered and are about to return with their next record.
//!
//! Writers that wait for each record return one after the other: each is woken, runs, and submits. If a batch
//! left with the first of them, the others would wait for that write and then for their own. So while nothing
//! is in flight, a batch may wait for the writers that were just answered.
//!
//! No batch waits longer than a write takes, and none waits if writers do not return at once, as with an open
//! loop. The module counts writers and does not know them.

use std::time::Duration;
use tidelog_types::Monotonic;

/// The confidence at which batches wait. It rises by one when all writers return in time and falls by two when they do
/// not, so that useless delays stay rare.
const CONFIDENT: u8 = 4;
const CONFIDENCE_MAX: u8 = 8;

/// Counts the writers that were just answered and are expected to return.
#[derive(Debug)]
pub struct CommitDelay {
    /// The longest delay. A delay is also limited to the duration of the last write, because it saves at most one write.
    longest: Duration,
    /// A batch of this size is not delayed. A larger write takes longer, and it is then better to encode one half of the
    /// records while the other half is being written.
    enough_bytes: usize,
    /// The number of writers that were answered and have not returned yet.
    away: u64,
    /// The time at which the last writer was answered.
    since: Monotonic,
    bound: Duration,
    confidence: u8,
}

impl CommitDelay {
    /// Lets batches below `enough_bytes` wait for at most `longest`.
    pub fn new(longest: Duration, enough_bytes: usize) -> CommitDelay {
        CommitDelay {
            longest,
            enough_bytes,
            away: 0,
            since: Monotonic::default(),
            bound: Duration::ZERO,
            confidence: 0,
        }
    }

    /// Records that writers were answered. `write` is the duration of the write that made their records durable.
    #[inline]
    pub fn answered(&mut self, now: Monotonic, write: Duration, writers: u64) {
        if now > self.since {
            if self.away > 0 {
                self.gave_up();
            }
            self.since = now;
            self.bound = write.min(self.longest);
        }
        self.away += writers;
    }

    /// Records that the records of writers have arrived.
    #[inline]
    pub fn note_arrival(&mut self, now: Monotonic, writers: u64) {
        if self.away == 0 {
            return;
        }
        self.away = self.away.saturating_sub(writers);
        if self.away == 0 {
            if now <= self.since.after(self.bound) {
                self.confidence = (self.confidence + 1).min(CONFIDENCE_MAX);
            } else {
                self.gave_up();
            }
        }
    }

    /// The number of writers that were answered and have not returned yet.
    #[inline]
    pub fn away(&self) -> u64 {
        self.away
    }

    /// Returns the time until which a batch of `bytes` that is ready now should wait, if at all.
    #[inline]
    pub fn wait(&self, now: Monotonic, bytes: usize) -> Option<Monotonic> {
        let until = self.since.after(self.bound);
        (bytes < self.enough_bytes && self.away > 0 && self.confidence >= CONFIDENT && now < until)
            .then_some(until)
    }

    #[inline]
    fn gave_up(&mut self) {
        self.away = 0;
        self.confidence = self.confidence.saturating_sub(2);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_micros(100);
    const ENOUGH_BYTES: usize = 64 << 10;
    const WRITE: Duration = Duration::from_micros(60);

    fn at(micros: u64) -> Monotonic {
        Monotonic(1_000_000 + micros * 1000)
    }

    /// Runs rounds of three writers that are answered together. The last one returns after `last`.
    fn rounds(returning: &mut CommitDelay, from: u64, count: u64, last: u64) -> u64 {
        for round in 0..count {
            let start = from + round * 1000;
            returning.answered(at(start), WRITE, 3);
            [1, 2, last].into_iter().for_each(|after| returning.note_arrival(at(start + after), 1));
        }
        from + count * 1000
    }

    #[test]
    fn a_batch_waits_for_writers_that_come_back_at_once() {
        let mut returning = CommitDelay::new(LONGEST, ENOUGH_BYTES);
        let next = rounds(&mut returning, 0, u64::from(CONFIDENT) - 1, 20);
        returning.answered(at(next), WRITE, 1);
        assert_eq!(returning.wait(at(next), 1000), None, "not before they have shown it");
        returning.note_arrival(at(next + 1), 1);
        let next = next + 1000;
        returning.answered(at(next), WRITE, 2);
        assert_eq!(returning.wait(at(next + 1), 1000), Some(at(next + 60)));
        returning.note_arrival(at(next + 2), 1);
        assert_eq!(returning.wait(at(next + 59), 1000), Some(at(next + 60)), "one is still away");
        assert_eq!(returning.wait(at(next + 59), ENOUGH_BYTES), None, "a large batch waits for nobody");
        assert_eq!(returning.wait(at(next + 60), 1000), None, "but not for ever");
        returning.note_arrival(at(next + 59), 1);
        assert_eq!(returning.wait(at(next + 59), 1000), None, "all are back");
    }

    #[test]
    fn a_batch_does_not_wait_for_writers_that_stay_away() {
        let mut returning = CommitDelay::new(LONGEST, ENOUGH_BYTES);
        let next = rounds(&mut returning, 0, 100, 5);
        // Each writer returns, but late.
        let next = rounds(&mut returning, next, 3, 61);
        returning.answered(at(next), WRITE, 1);
        assert_eq!(returning.wait(at(next), 1000), None);
        // The writers do not return at all.
        let next = rounds(&mut returning, next + 1000, 100, 5);
        (0..4).for_each(|round| returning.answered(at(next + round * 1000), WRITE, 1));
        assert_eq!(returning.wait(at(next + 3000), 1000), None);
    }

    #[test]
    fn writers_return_together_and_with_new_ones() {
        let mut returning = CommitDelay::new(LONGEST, ENOUGH_BYTES);
        let next = rounds(&mut returning, 0, 10, 5);
        returning.answered(at(next), WRITE, 3);
        for (writers, waits) in [(0, true), (2, true), (5, false)] {
            returning.note_arrival(at(next + 1), writers);
            assert_eq!(returning.wait(at(next + 1), 1000).is_some(), waits);
        }
    }

    #[test]
    fn the_bound_is_a_part_of_a_write_and_never_long() {
        let mut returning = CommitDelay::new(LONGEST, ENOUGH_BYTES);
        let next = rounds(&mut returning, 0, 10, 5);
        returning.answered(at(next), Duration::from_millis(20), 1);
        assert_eq!(returning.wait(at(next), 1000), Some(at(next).after(LONGEST)));
        returning.note_arrival(at(next + 1), 1);
        returning.answered(at(next + 1000), Duration::from_micros(8), 1);
        assert_eq!(returning.wait(at(next + 1000), 1000), Some(at(next + 1008)));
    }
}
