//! [`Backlog`]: the queued sends of a writer, packed into the log entries in which they will be sent.
//!
//! A *send* is one batch of records that the application has passed to the writer. Consecutive sends are merged into a
//! *pack*, which becomes one log entry. The payload of such an entry is *framed*: each record has a length prefix.

use std::collections::VecDeque;
use tidelog_protocol::Batch;
use tidelog_types::limits::RECORDS_MAX;
use tidelog_types::{BatchHead, OffsetAndEpoch, frame_record, framed_bytes};

/// The buffer bytes that a send is charged in addition to its records: about the size of its future.
const SEND_OVERHEAD_BYTES: usize = 64;

/// A pack: one or more sends that share one log entry.
#[derive(Debug)]
pub(super) struct PackedSends {
    /// The batch of the first send, whose payload is copied only when a second send is added. `Backlog::pop_frozen`
    /// replaces it with the batch of all sends.
    batch: Batch,
    /// The framed records of all sends. It is empty if there is only one send, and after the pack is frozen.
    framed_records: Vec<u8>,
    record_count: u32,
    /// For a conditional send, the position at which the log must end for the append to succeed.
    pub(super) expected_end: Option<OffsetAndEpoch>,
    /// The number of records of each send.
    pub(super) records_per_send: Vec<u32>,
    /// The sum of the sends' [`buffer_cost`].
    pub(super) buffer_cost: usize,
}

/// The number of bytes of the writer's buffer that a send occupies.
pub(super) fn buffer_cost(payload_bytes: usize) -> usize {
    payload_bytes + SEND_OVERHEAD_BYTES
}

/// The size of the batch's records once they are framed. Only a batch of one record (`BatchHead::ONE`) still needs its
/// length prefix.
fn framed_len(batch: &Batch) -> usize {
    if batch.head() == BatchHead::ONE { framed_bytes(batch.payload().len()) } else { batch.payload().len() }
}

#[inline]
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
        assert!(self.framed_records.is_empty(), "a pack must be frozen by `pop_frozen` before it is sent");
        &self.batch
    }

    fn can_add(&self, batch: &Batch, bytes_max: usize) -> bool {
        let bytes =
            if self.framed_records.is_empty() { framed_len(&self.batch) } else { self.framed_records.len() };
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

    /// Adds a batch that the caller has validated, merging it into the last pack if that stays within
    /// `entry_bytes_max`. A conditional send gets its own entry, so that its rejection affects no other send.
    pub(super) fn push(
        &mut self,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
        entry_bytes_max: usize,
    ) {
        if expected_end.is_none() && self.add_to_last(&batch, entry_bytes_max, false) {
            return;
        }
        let record_count = batch.head().count;
        let buffer_cost = buffer_cost(batch.payload().len());
        let framed_records = Vec::new();
        let records_per_send = vec![record_count];
        self.packs.push_back(PackedSends {
            batch,
            framed_records,
            record_count,
            expected_end,
            records_per_send,
            buffer_cost,
        });
    }

    /// Merges an unconditional send into the last pack, if that stays within `entry_bytes_max`. Returns whether it has.
    /// With `extends_send`, the batch becomes a part of the previous send.
    #[inline]
    pub(super) fn add_to_last(&mut self, batch: &Batch, entry_bytes_max: usize, extends_send: bool) -> bool {
        let Some(last_pack) = self.packs.back_mut().filter(|pack| pack.can_add(batch, entry_bytes_max))
        else {
            return false;
        };
        if last_pack.framed_records.is_empty() {
            append_framed(&mut last_pack.framed_records, &last_pack.batch);
        }
        append_framed(&mut last_pack.framed_records, batch);
        last_pack.record_count += batch.head().count;
        last_pack.buffer_cost += buffer_cost(batch.payload().len());
        match last_pack.records_per_send.last_mut() {
            Some(record_count) if extends_send => *record_count += batch.head().count,
            _ => last_pack.records_per_send.push(batch.head().count),
        }
        true
    }

    /// Merges the sends that were queued as separate entries, while the writer did not know yet whether it may pack
    /// them.
    pub(super) fn repack(&mut self, entry_bytes_max: usize) {
        for pack in std::mem::take(&mut self.packs) {
            if pack.records_per_send.len() == 1 {
                self.push(pack.batch, pack.expected_end, entry_bytes_max)
            } else {
                self.packs.push_back(pack)
            }
        }
    }

    /// Removes the first pack and freezes it: its content never changes again, so every retry sends the same entry.
    pub(super) fn pop_frozen(&mut self) -> Option<PackedSends> {
        let mut pack = self.packs.pop_front()?;
        if !pack.framed_records.is_empty() {
            let payload = std::mem::take(&mut pack.framed_records).into();
            pack.batch = Batch::from_parts(BatchHead::framed(pack.record_count), payload);
        }
        Some(pack)
    }
}
