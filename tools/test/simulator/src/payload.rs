//! Payloads that identify their origin, so that any copy of a record can be traced to one append of one client.

use bytes::Bytes;
use tidelog::Batch;
use tidelog_sim::Random;

/// The length of the identifying header of every payload.
pub(crate) const LABEL_BYTES: usize = 32;
/// Client ids from this value on belong to `Writer`s. Each writer numbers its batches from 1, without gaps.
pub(crate) const FIRST_WRITER_ID: u64 = 1 << 32;
/// Marks a record as the simulator's own. It fills the upper half of the header's first word.
const MAGIC: u64 = 0x7369_6d32;

/// The append that a payload belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct AppendId {
    pub(crate) client: u64,
    /// Numbers the appends of one client.
    pub(crate) number: u64,
    /// Random bits that determine the number of records in the batch and the bytes after their headers.
    pub(crate) random: u64,
}

/// The header of a record. It names the record's append, and says that the record is number `part` (counted from 0) of
/// that append's `parts` records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Label {
    pub(crate) append_id: AppendId,
    pub(crate) part: u16,
    pub(crate) parts: u16,
}

impl Label {
    /// Decodes the header of a record.
    pub(crate) fn decode(record: &[u8]) -> Option<Label> {
        let word = |at: usize| record.get(at..)?.first_chunk().map(|b| u64::from_le_bytes(*b));
        let first_word = word(0).filter(|first_word| first_word >> 32 == MAGIC)?;
        let append_id = AppendId { client: word(8)?, number: word(16)?, random: word(24)? };
        Some(Label { append_id, part: first_word as u16, parts: (first_word >> 16) as u16 })
    }
}

impl AppendId {
    /// Builds a batch of about `len` bytes. Half of the batches have one record, and a few have hundreds.
    pub(crate) fn batch(&self, len: usize) -> Batch {
        const RECORD_BYTES_MIN: usize = LABEL_BYTES + 8;
        let parts_max = match self.random >> 60 {
            0..=7 => 1,
            8..=14 => 8,
            _ => 300,
        };
        let parts = (1 + (self.random >> 32) as usize % parts_max).min(len / RECORD_BYTES_MIN);
        if parts <= 1 {
            return self.payload(len).into();
        }
        // Reserve three bytes for each record's length prefix.
        (0..parts).map(|part| self.record(part as u16, parts as u16, len / parts - 3)).collect()
    }

    /// Builds the payload of a single-record append. It is `len` bytes long, but at least as long as its header.
    pub(crate) fn payload(&self, len: usize) -> Bytes {
        self.record(0, 1, len)
    }

    /// Builds one record of the append, with the same rule for its length.
    pub(crate) fn record(&self, part: u16, parts: u16, len: usize) -> Bytes {
        let mut out = Vec::with_capacity(len.max(LABEL_BYTES));
        let first_word = MAGIC << 32 | u64::from(parts) << 16 | u64::from(part);
        for word in [first_word, self.client, self.number, self.random] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let mut filler = Random::new(self.random);
        while out.len() < len {
            let word = filler.bits().to_le_bytes();
            let chunk_len = word.len().min(len - out.len());
            out.extend_from_slice(&word[..chunk_len]);
        }
        Bytes::from(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn payload_identifies_its_append() {
        let append_id = AppendId { client: 101, number: 7, random: 99 };
        for len in [0, 32, 33, 1000] {
            let payload = append_id.payload(len);
            assert_eq!(payload.len(), len.max(LABEL_BYTES));
            assert_eq!(Label::decode(&payload), Some(Label { append_id, part: 0, parts: 1 }));
        }
        assert_eq!(Label::decode(b"something else that is long enough for it"), None);
        assert_eq!(Label::decode(b""), None);
    }

    #[test]
    fn batch_records_identify_their_position() {
        // These random bits allow up to eight records, and select three.
        let append_id = AppendId { client: 101, number: 7, random: 8 << 60 | 2 << 32 };
        let batch = append_id.batch(4096);
        assert!(batch.payload().len() <= 4096);
        assert!(batch.records().map(Label::decode).eq((0..3).map(|part| Some(Label {
            append_id,
            part,
            parts: 3
        }))));
    }
}
