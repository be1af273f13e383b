//! Tracks the batch writes in flight. They may complete in any order, but count as durable only in the order of their
//! sequence numbers.

use crate::batch::frozen::BatchExtent;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::{Lsn, Monotonic, PartitionId, Ticket};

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
    /// The time since which its first record has been waiting.
    pub(super) waiting_since: Monotonic,
    has_succeeded: bool,
}

/// All submitted batches that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct BatchWrites {
    in_flight: VecDeque<BatchWrite>,
    /// The time of the event-loop tick in which the growing batch (the next one to be written) got its first record.
    growing_since: Option<Monotonic>,
    /// The duration of the write that completed last, in nanoseconds.
    last_duration_nanos: u64,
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

    /// Records that the growing batch is not empty.
    #[inline]
    pub(super) fn mark_growing(&mut self, now: Monotonic) {
        self.growing_since.get_or_insert(now);
    }

    /// Registers a submitted batch. Returns whether it carries a ticket. A ticket is the sequence number of a WAL
    /// write, by which the WAL reports the write as durable.
    #[inline]
    pub(super) fn register(
        &mut self,
        extent: &BatchExtent,
        tickets: Vec<(PartitionId, Ticket)>,
        now: Monotonic,
    ) -> bool {
        let has_tickets = !tickets.is_empty();
        self.in_flight.push_back(BatchWrite {
            seq: extent.link.seq,
            lsn: extent.link.lsn,
            end: extent.end(),
            tickets,
            submitted_at: now,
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
        self.last_duration_nanos = now.0.saturating_sub(write.submitted_at.0);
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
