//! The batch writes in flight. They may complete in any order, but count as durable in the order of their numbers.

use crate::batch::frozen::BatchExtent;
use core::time::Duration;
use std::collections::VecDeque;
use tidelog_types::{Lsn, Monotonic, PartitionId, Ticket};

/// A submitted batch.
#[derive(Debug)]
pub(super) struct BatchWrite {
    pub(super) seq: u64,
    /// The batch's start and end.
    pub(super) lsn: Lsn,
    pub(super) end: Lsn,
    pub(super) tickets: Vec<(PartitionId, Ticket)>,
    submitted: Monotonic,
    /// The time since which its first record has waited.
    pub(super) begun: Monotonic,
    done: bool,
}

/// All submitted batches that are not durable yet.
#[derive(Debug, Default)]
pub(super) struct BatchWrites {
    in_flight: VecDeque<BatchWrite>,
    /// The time of the turn in which the growing batch got its first record.
    growing_since: Option<Monotonic>,
    /// Nanoseconds of the write that completed last.
    last: u64,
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
    pub(super) const fn last(&self) -> Duration {
        Duration::from_nanos(self.last)
    }

    /// The time since which the oldest record that is not durable has waited.
    #[inline]
    pub(super) fn waits_since(&self) -> Option<Monotonic> {
        self.in_flight.front().map(|write| write.begun).or(self.growing_since)
    }

    /// Notes that the growing batch is not empty.
    #[inline]
    pub(super) fn note_growing(&mut self, now: Monotonic) {
        self.growing_since.get_or_insert(now);
    }

    /// Registers a submitted batch. Returns whether it carries a ticket.
    #[inline(always)]
    pub(super) fn submitted(
        &mut self,
        frozen: &BatchExtent,
        tickets: Vec<(PartitionId, Ticket)>,
        now: Monotonic,
    ) -> bool {
        let awaited = !tickets.is_empty();
        self.in_flight.push_back(BatchWrite {
            seq: frozen.link.seq,
            lsn: frozen.link.lsn,
            end: frozen.end(),
            tickets,
            submitted: now,
            begun: self.growing_since.take().unwrap_or(now),
            done: false,
        });
        awaited
    }

    /// The write of batch number `seq`, if it is in flight. The numbers have no gaps.
    #[inline(always)]
    fn find(&mut self, seq: u64) -> Option<&mut BatchWrite> {
        let at = seq.checked_sub(self.in_flight.front()?.seq)?;
        self.in_flight.get_mut(at as usize).filter(|write| write.seq == seq)
    }

    /// The position of batch number `seq`, if it is in flight.
    pub(super) fn position(&mut self, seq: u64) -> Option<Lsn> {
        self.find(seq).map(|write| write.lsn)
    }

    /// Marks the write of batch number `seq` as successful. Returns whether it was in flight.
    pub(super) fn succeeded(&mut self, seq: u64, now: Monotonic) -> bool {
        let Some(write) = self.find(seq) else { return false };
        write.done = true;
        self.last = now.0.saturating_sub(write.submitted.0);
        true
    }

    /// Removes and returns the oldest batch if its write has succeeded. It and all before it are then durable.
    pub(super) fn next_durable(&mut self) -> Option<BatchWrite> {
        if self.in_flight.front()?.done { self.in_flight.pop_front() } else { None }
    }

    pub(super) fn clear(&mut self) {
        self.in_flight.clear();
    }
}
