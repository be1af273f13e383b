//! The writers that a shard has just answered: their wake-ups, and which of them a batch waits for ([`CommitDelay`]).
//!
//! A small batch also waits for the least interval between writes. A fast disk forms no groups by itself, so small records
//! would be mostly padding.

use crate::mailbox::origin::Origin;
use std::task::Waker;
use std::time::Duration;
use tidelog_io::Processor;
use tidelog_types::Monotonic;
use tidelog_wal::CommitDelay;

/// Clients on the network are awaited only if a batch may wait longer than this. Their round trip is hardly shorter, and
/// their lateness would end the waiting for writers of this process.
const ROUND_TRIP_MIN: Duration = Duration::from_micros(300);
/// The most appends that gather. More are encoded while the disk writes, so that the next batch is ready in time.
const GATHERED_MAX: u64 = 63;
/// So many wake-ups take about as long as memory needs to come from another core.
const CLAIMED_AHEAD: usize = 8;

/// Counts the writers that were just answered and are expected to return.
#[derive(Debug)]
pub(crate) struct BatchDelay {
    delay: CommitDelay,
    awaits_clients: bool,
    interval: Duration,
    enough_bytes: usize,
    /// The end of the interval that began with the last write.
    next_write: Monotonic,
    /// The time until which the growing batch waits, as decided at the end of the last turn.
    until: Option<Monotonic>,
    /// The wakers of the answers that were stored in this turn.
    wakers: Vec<Waker>,
}

impl BatchDelay {
    /// Lets batches below `enough_bytes` wait for their writers for at most `longest`, and for `interval` after a write began.
    pub(crate) fn new(longest: Duration, interval: Duration, enough_bytes: usize) -> BatchDelay {
        BatchDelay {
            delay: CommitDelay::new(longest, enough_bytes),
            awaits_clients: longest > ROUND_TRIP_MIN,
            interval,
            enough_bytes,
            next_write: Monotonic(0),
            until: None,
            wakers: Vec::new(),
        }
    }

    /// Whether batches wait for writers of this origin.
    pub(crate) fn counts(&self, origin: &Origin) -> bool {
        match origin {
            Origin::Local(_) => true,
            Origin::Client(_) => self.awaits_clients,
            Origin::Node => false,
        }
    }

    /// Records that writers were answered. `write` is the duration of the write that made their records durable.
    pub(crate) fn answered(&mut self, now: Monotonic, write: Duration, writers: u32) {
        self.delay.answered(now, write, writers.into());
    }

    /// Records that the records of writers have arrived.
    pub(crate) fn note_arrival(&mut self, now: Monotonic, writers: u32) {
        self.delay.note_arrival(now, writers.into());
    }

    /// Decides at the end of a turn whether the growing batch waits. `ready_bytes` is its size if it could leave now.
    pub(crate) fn holds(&mut self, now: Monotonic, ready_bytes: Option<usize>) -> bool {
        self.until = ready_bytes.and_then(|bytes| {
            let is_early = now < self.next_write && bytes < self.enough_bytes;
            let until = if is_early { Some(self.next_write) } else { self.delay.wait(now, bytes) };
            if until.is_none() {
                self.next_write = now.after(self.interval);
            }
            until
        });
        self.until.is_some()
    }

    /// The number of appends that may gather in the inbox. There are none if a batch could leave at once, and the last of
    /// the writers that were just answered always wakes the shard.
    #[inline]
    pub(crate) fn may_gather(&self, may_submit: bool) -> usize {
        if may_submit && self.until.is_none() {
            return 0;
        }
        self.delay.away().checked_sub(1).map_or(GATHERED_MAX, |others| others.min(GATHERED_MAX)) as usize
    }

    /// The time at which a batch that waits must leave.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        self.until
    }

    /// Defers a wake-up until all available answers are stored.
    pub(crate) fn wake_later(&mut self, waker: Option<Waker>) {
        self.wakers.extend(waker);
    }

    /// The deferred wake-ups.
    pub(crate) fn wakers(&mut self) -> &mut Vec<Waker> {
        &mut self.wakers
    }

    /// Runs the deferred wake-ups.
    pub(crate) fn wake(&mut self) {
        if !self.wakers.is_empty() {
            self.wakers.reverse();
            while let Some(waker) = self.wakers.pop() {
                if let Some([later, ..]) = self.wakers.last_chunk::<CLAIMED_AHEAD>() {
                    // A wake-up writes to its task, or to the counts of an `Arc` before it.
                    let task = later.data().cast::<usize>();
                    Processor::claim(task, 1);
                    Processor::claim(task.wrapping_sub(2), 1);
                }
                waker.wake();
            }
        }
    }
}

impl Drop for BatchDelay {
    fn drop(&mut self) {
        self.wake();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LONGEST: Duration = Duration::from_micros(300);
    const ENOUGH_BYTES: usize = 64 << 10;

    #[test]
    fn clients_on_the_network_are_awaited_only_with_a_long_delay() {
        let client = Origin::Client(crate::model::transport::ClientRef { connection: 1, request: 0 });
        assert!(!BatchDelay::new(LONGEST, Duration::ZERO, ENOUGH_BYTES).counts(&client));
        let patient = BatchDelay::new(2 * LONGEST, Duration::ZERO, ENOUGH_BYTES);
        assert!(patient.counts(&client) && !patient.counts(&Origin::Node));
    }

    #[test]
    fn a_write_after_a_pause_is_not_delayed() {
        let mut delay = BatchDelay::new(LONGEST, Duration::from_nanos(10), ENOUGH_BYTES);
        let until =
            [5, 6, 15, 40, 49].map(|now| delay.holds(Monotonic(now), Some(1)).then(|| delay.deadline()));
        assert_eq!(until.map(Option::flatten), [None, Some(Monotonic(15)), None, None, Some(Monotonic(50))]);
    }
}
