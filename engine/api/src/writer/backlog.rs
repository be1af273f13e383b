//! [`Backlog`]: the queued sends of a writer, packed into the log entries in which they will be sent.

use std::collections::VecDeque;
use tidelog_protocol::Batch;
use tidelog_types::limits::RECORDS_MAX;
use tidelog_types::{BatchHead, OffsetAndEpoch, frame_record, framed_bytes};

/// The buffer bytes that a send is charged in addition to its records: about the size of its future.
const SEND_OVERHEAD_BYTES: usize = 64;

/// One or more sends in one entry.
#[derive(Debug)]
pub(super) struct PackedSends {
    /// The batch of the first send. It is copied only when a second send is added.
    first: Batch,
    /// The framed records of all sends, if there are several sends.
    framed: Vec<u8>,
    record_count: u32,
    pub(super) expected_end: Option<OffsetAndEpoch>,
    /// The number of records of each send.
    pub(super) records_per_send: Vec<u32>,
    /// The sum of the sends' [`cost`].
    pub(super) cost: usize,
}

/// The number of bytes of the writer's buffer that a send occupies.
pub(super) fn cost(payload_bytes: usize) -> usize {
    payload_bytes + SEND_OVERHEAD_BYTES
}

fn framed_len(batch: &Batch) -> usize {
    if batch.head() == BatchHead::ONE { framed_bytes(batch.payload().len()) } else { batch.payload().len() }
}

fn append_framed(buffer: &mut Vec<u8>, batch: &Batch) {
    if batch.head() == BatchHead::ONE {
        frame_record(buffer, batch.payload());
    } else {
        buffer.extend_from_slice(batch.payload());
    }
}

impl PackedSends {
    /// The batch that the entry carries.
    pub(super) fn batch(&self) -> &Batch {
        assert!(self.framed.is_empty(), "only a frozen pack is sent");
        &self.first
    }

    fn can_add(&self, batch: &Batch, bytes_max: usize) -> bool {
        let bytes = if self.framed.is_empty() { framed_len(&self.first) } else { self.framed.len() };
        self.expected_end.is_none()
            && self.record_count + batch.head().count <= RECORDS_MAX
            && bytes + framed_len(batch) <= bytes_max
    }
}

/// The sends that are not yet part of an entry in flight, in order.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    packs: VecDeque<PackedSends>,
}

impl Backlog {
    pub(super) fn is_empty(&self) -> bool {
        self.packs.is_empty()
    }

    pub(super) fn len(&self) -> usize {
        self.packs.len()
    }

    /// Adds a valid batch. A conditional send gets its own entry, so that its rejection affects no other send.
    pub(super) fn push(
        &mut self,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
        entry_bytes_max: usize,
    ) {
        let (record_count, cost) = (batch.head().count, cost(batch.payload().len()));
        match self.packs.back_mut() {
            Some(last) if expected_end.is_none() && last.can_add(&batch, entry_bytes_max) => {
                if last.framed.is_empty() {
                    append_framed(&mut last.framed, &last.first);
                }
                append_framed(&mut last.framed, &batch);
                last.record_count += record_count;
                last.cost += cost;
                last.records_per_send.push(record_count);
            }
            _ => {
                let (framed, records_per_send) = (Vec::new(), vec![record_count]);
                self.packs.push_back(PackedSends {
                    first: batch,
                    framed,
                    record_count,
                    expected_end,
                    records_per_send,
                    cost,
                });
            }
        }
    }

    /// Packs the sends that were queued as separate entries.
    pub(super) fn repack(&mut self, entry_bytes_max: usize) {
        for pack in std::mem::take(&mut self.packs) {
            if pack.records_per_send.len() == 1 {
                self.push(pack.first, pack.expected_end, entry_bytes_max)
            } else {
                self.packs.push_back(pack)
            }
        }
    }

    /// Removes the first pack and freezes it: its content never changes again, so every retry sends the same entry.
    pub(super) fn pop_frozen(&mut self) -> Option<PackedSends> {
        let mut pack = self.packs.pop_front()?;
        if !pack.framed.is_empty() {
            let payload = std::mem::take(&mut pack.framed).into();
            pack.first = Batch::from_parts(BatchHead::framed(pack.record_count), payload);
        }
        Some(pack)
    }
}
