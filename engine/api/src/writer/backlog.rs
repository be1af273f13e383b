//! [`Backlog`]: the queued sends of a writer, packed into the log entries in which they will be sent.
//!
//! A *send* is one batch of records that the application has passed to the writer. Consecutive sends are merged into a
//! *pack*, which becomes one log entry, or several if an entry may have fewer records by then. The payload of such an
//! entry is *framed*: each record has a length prefix.

use std::collections::VecDeque;
use tidelog_protocol::Batch;
use tidelog_types::limits::RECORDS_MAX;
use tidelog_types::{BatchHead, OffsetAndEpoch, frame_record, framed_bytes};

/// The buffer bytes that a send is charged in addition to its records: about the size of its future.
const SEND_OVERHEAD_BYTES: usize = 64;

/// The number of records of a send.
#[derive(Clone, Copy, Debug)]
pub(super) struct SendSize {
    pub(super) records: u32,
    /// Whether the records were sent one by one, and only share an outcome for speed. They may then be divided among
    /// entries.
    is_group: bool,
}

/// How a batch that is added to a pack gets its outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum Joining {
    /// It has an outcome of its own.
    Alone,
    /// It is a single record that begins a group, whose records share outcomes.
    NewGroup,
    /// It is a single record that extends the group at the end of the pack.
    LastGroup,
}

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
    /// The version of a schema that the records need, if the partition had not accepted that version when they were
    /// sent. Otherwise 0.
    pub(super) new_version: u16,
    /// Whether a part of the pack has been split off, after which no send is added.
    is_split: bool,
    pub(super) sends: VecDeque<SendSize>,
    /// The sum of the sends' [`buffer_cost`].
    pub(super) buffer_cost: usize,
}

/// The number of bytes of the writer's buffer that a send occupies.
pub(super) fn buffer_cost(payload_bytes: usize) -> usize {
    payload_bytes + SEND_OVERHEAD_BYTES
}

/// The head and the payload of a batch that need not exist yet.
pub(super) type Records<'a> = (BatchHead, &'a [u8]);

pub(super) fn records_of(batch: &Batch) -> Records<'_> {
    (batch.head(), batch.payload())
}

/// The size of the records once they are framed. Only a batch of one record (`BatchHead::ONE`) still needs its length
/// prefix.
fn framed_len((head, payload): Records<'_>) -> usize {
    if head == BatchHead::ONE { framed_bytes(payload.len()) } else { payload.len() }
}

#[inline]
fn append_framed(buffer: &mut Vec<u8>, (head, payload): Records<'_>) {
    if head == BatchHead::ONE {
        frame_record(buffer, payload);
    } else {
        buffer.extend_from_slice(payload);
    }
}

impl PackedSends {
    /// The batch that the entry carries.
    pub(super) fn batch(&self) -> &Batch {
        assert!(self.framed_records.is_empty(), "a pack must be frozen by `pop_frozen` before it is sent");
        &self.batch
    }

    /// Replaces the batch of the first send with the batch of all sends.
    fn freeze(&mut self) {
        if !self.framed_records.is_empty() {
            let payload = std::mem::take(&mut self.framed_records).into();
            self.batch = Batch::from_parts(BatchHead::framed(self.record_count), payload);
        }
    }

    /// Whether some of the sends must wait for a later entry, if an entry may have `records_max` records.
    fn exceeds(&self, records_max: u32) -> bool {
        self.record_count > records_max && (self.sends.len() > 1 || self.sends[0].is_group)
    }

    /// Removes and returns the sends with the first `records_max` records, or the first send if that is a larger batch.
    /// The pack must be frozen, and [exceed](Self::exceeds) that number.
    fn split_off_front(&mut self, records_max: u32) -> PackedSends {
        let mut sends = VecDeque::new();
        let mut record_count = 0;
        while record_count < records_max {
            let room = records_max - record_count;
            let next = &mut self.sends[0];
            let send = if next.is_group && next.records > room {
                next.records -= room;
                SendSize { records: room, is_group: true }
            } else if next.records <= room || record_count == 0 {
                self.sends.pop_front().expect("indexed above")
            } else {
                break;
            };
            record_count += send.records;
            sends.push_back(send);
        }
        let mut rest = self.batch.payload().clone();
        let mut records = self.batch.records();
        records.nth(record_count as usize - 1);
        let front = rest.split_to(rest.len() - records.unread_bytes());
        let buffer_cost = self.buffer_cost * front.len() / self.batch.payload().len();
        self.record_count -= record_count;
        self.buffer_cost -= buffer_cost;
        self.batch = Batch::from_parts(BatchHead::framed(self.record_count), rest);
        self.is_split = true;
        PackedSends {
            batch: Batch::from_parts(BatchHead::framed(record_count), front),
            framed_records: Vec::new(),
            record_count,
            sends,
            buffer_cost,
            ..*self
        }
    }

    fn can_add(&self, records: Records<'_>, new_version: u16, bytes_max: usize) -> bool {
        let bytes = if self.framed_records.is_empty() {
            framed_len(records_of(&self.batch))
        } else {
            self.framed_records.len()
        };
        self.expected_end.is_none()
            && !self.is_split
            && self.new_version == new_version
            && self.record_count + records.0.count <= RECORDS_MAX
            && bytes + framed_len(records) <= bytes_max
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

    /// Whether the next entry would be full in bytes, although it may have only `records_max` records.
    pub(super) fn has_full_entry(&self, records_max: u32) -> bool {
        self.packs.len() > 1 && self.packs[0].record_count <= records_max && !self.packs[0].is_split
    }

    /// Adds a batch that the caller has validated, merging it into the last pack if that stays within
    /// `entry_bytes_max`. A conditional send gets its own entry, so that its rejection affects no other send.
    pub(super) fn push(
        &mut self,
        batch: Batch,
        expected_end: Option<OffsetAndEpoch>,
        new_version: u16,
        entry_bytes_max: usize,
    ) {
        if expected_end.is_none()
            && self.add_to_last(records_of(&batch), new_version, entry_bytes_max, Joining::Alone)
        {
            return;
        }
        let record_count = batch.head().count;
        let buffer_cost = buffer_cost(batch.payload().len());
        let framed_records = Vec::new();
        let sends = VecDeque::from([SendSize { records: record_count, is_group: false }]);
        self.packs.push_back(PackedSends {
            batch,
            framed_records,
            record_count,
            expected_end,
            new_version,
            is_split: false,
            sends,
            buffer_cost,
        });
    }

    /// Merges an unconditional send into the last pack, if that stays within `entry_bytes_max`. Returns whether it has.
    #[inline]
    pub(super) fn add_to_last(
        &mut self,
        records: Records<'_>,
        new_version: u16,
        entry_bytes_max: usize,
        joining: Joining,
    ) -> bool {
        let Some(last_pack) =
            self.packs.back_mut().filter(|pack| pack.can_add(records, new_version, entry_bytes_max))
        else {
            return false;
        };
        if last_pack.framed_records.is_empty() {
            append_framed(&mut last_pack.framed_records, records_of(&last_pack.batch));
        }
        append_framed(&mut last_pack.framed_records, records);
        let (BatchHead { count: records, .. }, payload) = records;
        last_pack.record_count += records;
        last_pack.buffer_cost += buffer_cost(payload.len());
        match last_pack.sends.back_mut() {
            Some(group) if joining == Joining::LastGroup => group.records += records,
            _ => last_pack.sends.push_back(SendSize { records, is_group: joining == Joining::NewGroup }),
        }
        true
    }

    /// Removes the sends of the next entry, which has at most `records_max` records unless it is a single batch. Their
    /// pack is frozen: its content never changes again, so every retry sends the same entry.
    pub(super) fn pop_frozen(&mut self, records_max: u32) -> Option<PackedSends> {
        let first = self.packs.front_mut()?;
        first.freeze();
        if first.exceeds(records_max) {
            Some(first.split_off_front(records_max))
        } else {
            self.packs.pop_front()
        }
    }
}
