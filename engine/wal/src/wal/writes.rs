//! Tracks the batch writes in flight. They may complete in any order, but count as durable only in the order of their
//! sequence numbers.
//!
//! A write is *overdue* once it has taken clearly longer than recent writes, allowing for its size. The records of the
//! growing batch would have to wait for it, so the WAL then lets them be read, and thereby replicated, ahead of their
//! own write.

use crate::batch::frozen::BatchExtent;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::{Lsn, Monotonic, PartitionId, Ticket};

/// The limits of the duration that counts as typical of a small write, in nanoseconds. The lower one keeps the jitter
/// of a fast disk from making writes overdue, which would cost more CPU time than it saves latency. The upper one keeps
/// a slow disk from pacing the followers.
const TYPICAL_NANOS_MIN: u64 = 750_000;
const TYPICAL_NANOS_MAX: u64 = 3_000_000;
/// A write is overdue when it has exceeded the typical duration by that duration divided by this number.
const OVERDUE_MARGIN_DIVISOR: u64 = 3;
/// Each write moves the typical duration towards its own by the typical duration divided by this number.
const TYPICAL_STEP_DIVISOR: u64 = 32;
/// The additional time for each byte of a write, which corresponds to 200 MB/s. Reading the growing batch costs a copy
/// and splits the replication into smaller messages, so the large writes of a busy but healthy disk must not cause it.
const OVERDUE_NANOS_PER_BYTE: u64 = 5;
/// The age at which a write of any size is overdue.
const OVERDUE_MAX: Duration = Duration::from_millis(20);

/// An estimate of the median duration of recent writes, without the time for their bytes. It takes a small step towards
/// each sample, so outliers hardly move it (Ma, Muthukrishnan and Sandler, "Frugal Streaming for Estimating
/// Quantiles").
#[derive(Clone, Copy, Debug)]
struct TypicalWrite {
    nanos: u64,
}

impl Default for TypicalWrite {
    fn default() -> TypicalWrite {
        TypicalWrite { nanos: TYPICAL_NANOS_MAX }
    }
}

impl TypicalWrite {
    fn record(&mut self, bytes: u64, duration_nanos: u64) {
        let step = self.nanos / TYPICAL_STEP_DIVISOR;
        let is_slower = duration_nanos > self.nanos + bytes * OVERDUE_NANOS_PER_BYTE;
        let nanos = if is_slower { self.nanos + step } else { self.nanos - step };
        self.nanos = nanos.clamp(TYPICAL_NANOS_MIN, TYPICAL_NANOS_MAX);
    }

    /// The age at which a write of this size is overdue.
    fn overdue_after(self, bytes: u64) -> Duration {
        let nanos = self.nanos + self.nanos / OVERDUE_MARGIN_DIVISOR + bytes * OVERDUE_NANOS_PER_BYTE;
        Duration::from_nanos(nanos).min(OVERDUE_MAX)
    }
}

/// A submitted batch.
#[derive(Debug)]
pub(super) struct BatchWrite {
    pub(super) seq: u64,
    /// The batch's start and end LSNs.
    pub(super) lsn: Lsn,
    pub(super) end: Lsn,
    /// The callers' sequence numbers for the writes in this batch, which are reported back once it is durable.
    pub(super) tickets: Vec<(PartitionId, Ticket)>,
    submitted_at: Monotonic,
    overdue_at: Monotonic,
    /// The time since which its first record has been waiting.
    pub(super) waiting_since: Monotonic,
    has_succeeded: bool,
}

/// All submitted batches that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct BatchWrites {
    in_flight: VecDeque<BatchWrite>,
    /// The time of the event-loop tick in which the growing batch got its first record.
    growing_since: Option<Monotonic>,
    /// The duration of the write that completed last, in nanoseconds.
    last_duration_nanos: u64,
    typical: TypicalWrite,
    /// Whether the growing batch has waited for an overdue write. This stays set until the batch is submitted, because
    /// a record that has been readable must remain so.
    is_overdue: bool,
}

impl BatchWrites {
    #[inline]
    pub(super) fn is_empty(&self) -> bool {
        self.in_flight.is_empty()
    }

    #[inline]
    pub(super) fn len(&self) -> usize {
        self.in_flight.len()
    }

    #[inline]
    pub(super) const fn last_duration(&self) -> Duration {
        Duration::from_nanos(self.last_duration_nanos)
    }

    /// The time since which the oldest record that is not yet durable has been waiting.
    #[inline]
    pub(super) fn waiting_since(&self) -> Option<Monotonic> {
        self.in_flight.front().map(|write| write.waiting_since).or(self.growing_since)
    }

    #[inline]
    pub(super) const fn is_overdue(&self) -> bool {
        self.is_overdue
    }

    /// The time at which the oldest write becomes overdue, unless that has been recorded already.
    #[inline]
    pub(super) fn overdue_at(&self) -> Option<Monotonic> {
        self.in_flight.front().filter(|_| !self.is_overdue).map(|write| write.overdue_at)
    }

    pub(super) const fn set_overdue(&mut self, is_overdue: bool) {
        self.is_overdue = is_overdue;
    }

    /// The partitions that have tickets in the batches in flight. A partition may occur more than once.
    pub(super) fn partitions(&self) -> impl Iterator<Item = PartitionId> {
        self.in_flight.iter().flat_map(|write| &write.tickets).map(|(partition, _)| *partition)
    }

    /// Records that the growing batch is not empty.
    #[inline]
    pub(super) fn mark_growing(&mut self, now: Monotonic) {
        self.growing_since.get_or_insert(now);
    }

    /// Registers a submitted batch. Returns whether it carries a ticket.
    #[inline]
    pub(super) fn register(
        &mut self,
        extent: &BatchExtent,
        tickets: Vec<(PartitionId, Ticket)>,
        now: Monotonic,
    ) -> bool {
        let has_tickets = !tickets.is_empty();
        self.is_overdue = false;
        self.in_flight.push_back(BatchWrite {
            seq: extent.pointer.seq,
            lsn: extent.pointer.lsn,
            end: extent.end(),
            tickets,
            submitted_at: now,
            overdue_at: now.after(self.typical.overdue_after(extent.end().0 - extent.pointer.lsn.0)),
            waiting_since: self.growing_since.take().unwrap_or(now),
            has_succeeded: false,
        });
        has_tickets
    }

    /// The write of the batch `seq`, if it is in flight. This relies on sequence numbers having no gaps.
    #[inline]
    fn find(&mut self, seq: u64) -> Option<&mut BatchWrite> {
        let index = seq.checked_sub(self.in_flight.front()?.seq)?;
        self.in_flight.get_mut(index as usize).filter(|write| write.seq == seq)
    }

    /// The LSN of the batch `seq`, if it is in flight.
    pub(super) fn lsn_of(&mut self, seq: u64) -> Option<Lsn> {
        self.find(seq).map(|write| write.lsn)
    }

    /// Marks the write of the batch `seq` as successful. Returns whether it was in flight.
    pub(super) fn mark_succeeded(&mut self, seq: u64, now: Monotonic) -> bool {
        let Some(write) = self.find(seq) else { return false };
        write.has_succeeded = true;
        let bytes = write.end.0 - write.lsn.0;
        self.last_duration_nanos = now.0.saturating_sub(write.submitted_at.0);
        self.typical.record(bytes, self.last_duration_nanos);
        let has_overtaken = self.in_flight.front().is_some_and(|oldest| !oldest.has_succeeded);
        tidelog_types::Branch::WriteOvertaken.mark_if(has_overtaken);
        true
    }

    /// Removes and returns the oldest batch if its write has succeeded. That batch and all earlier ones are then
    /// durable.
    pub(super) fn pop_durable(&mut self) -> Option<BatchWrite> {
        if self.in_flight.front()?.has_succeeded { self.in_flight.pop_front() } else { None }
    }

    pub(super) fn clear(&mut self) {
        self.in_flight.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the age in microseconds at which a small write is overdue, after many with these durations in turn.
    fn overdue_micros(durations_micros: &[u64]) -> u128 {
        let mut typical = TypicalWrite::default();
        durations_micros.iter().cycle().take(200).for_each(|micros| typical.record(0, micros * 1000));
        typical.overdue_after(0).as_micros()
    }

    #[test]
    fn write_is_overdue_a_third_after_the_median_within_limits() {
        assert!((1250..1450).contains(&overdue_micros(&[900, 1000, 50_000, 1000, 950])));
        assert_eq!([overdue_micros(&[100]), overdue_micros(&[50_000])], [1000, 4000]);
    }
}
