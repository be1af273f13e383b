//! [`Backlog`]: the sends that wait for their turn, packed into the entries that they will travel as.

use std::collections::VecDeque;
use tidelog_protocol::Batch;
use tidelog_types::limits::RECORDS_MAX;
use tidelog_types::{At, BatchHead, frame_record, framed_bytes};

/// The bytes that a send counts for beside its records: about the size of its future.
const SEND_BYTES: usize = 64;

/// One or more sends in one entry.
#[derive(Debug)]
pub(super) struct PackedSends {
    /// The first send. It is copied only when a second one joins it.
    first: Batch,
    /// The records of all sends, if there are several.
    framed: Vec<u8>,
    records: u32,
    pub(super) expected: Option<At>,
    /// The number of records of each send.
    pub(super) sends: Vec<u32>,
    /// The sum of the sends' [`cost`].
    pub(super) cost: usize,
}

/// The share of the writer's buffer that a send takes.
pub(super) fn cost(payload_bytes: usize) -> usize {
    payload_bytes + SEND_BYTES
}

fn framed_len(batch: &Batch) -> usize {
    if batch.head() == BatchHead::ONE { framed_bytes(batch.payload().len()) } else { batch.payload().len() }
}

fn frame(to: &mut Vec<u8>, batch: &Batch) {
    if batch.head() == BatchHead::ONE {
        frame_record(to, batch.payload());
    } else {
        to.extend_from_slice(batch.payload());
    }
}

impl PackedSends {
    /// The batch that the entry carries.
    pub(super) fn batch(&self) -> &Batch {
        assert!(self.framed.is_empty(), "only a frozen pack is sent");
        &self.first
    }

    fn takes(&self, batch: &Batch, bytes_max: usize) -> bool {
        let bytes = if self.framed.is_empty() { framed_len(&self.first) } else { self.framed.len() };
        self.expected.is_none()
            && self.records + batch.head().count <= RECORDS_MAX
            && bytes + framed_len(batch) <= bytes_max
    }
}

/// The sends that no entry in flight holds yet, in their order.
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

    /// Adds a valid batch. A send with a condition travels alone, so that its refusal concerns no other send.
    pub(super) fn push(&mut self, batch: Batch, expected: Option<At>, entry_bytes: usize) {
        let (records, cost) = (batch.head().count, cost(batch.payload().len()));
        match self.packs.back_mut() {
            Some(last) if expected.is_none() && last.takes(&batch, entry_bytes) => {
                if last.framed.is_empty() {
                    frame(&mut last.framed, &last.first);
                }
                frame(&mut last.framed, &batch);
                last.records += records;
                last.cost += cost;
                last.sends.push(records);
            }
            _ => {
                let (framed, sends) = (Vec::new(), vec![records]);
                self.packs.push_back(PackedSends { first: batch, framed, records, expected, sends, cost });
            }
        }
    }

    /// Packs the sends that were added one by one.
    pub(super) fn pack(&mut self, entry_bytes: usize) {
        for pack in std::mem::take(&mut self.packs) {
            if pack.sends.len() == 1 {
                self.push(pack.first, pack.expected, entry_bytes)
            } else {
                self.packs.push_back(pack)
            }
        }
    }

    /// Takes the first pack. Its content never changes again, so every retry is the same entry.
    pub(super) fn freeze(&mut self) -> Option<PackedSends> {
        let mut pack = self.packs.pop_front()?;
        if !pack.framed.is_empty() {
            let payload = std::mem::take(&mut pack.framed).into();
            pack.first = Batch::from_parts(BatchHead::framed(pack.records), payload);
        }
        Some(pack)
    }
}
