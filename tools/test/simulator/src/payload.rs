//! Payloads that name their writer, so that any copy can be traced to one append of one client.

use bytes::Bytes;
use tidelog::Batch;
use tidelog_sim::Random;

/// The length of the identifying header of every payload.
pub(crate) const IDENT_BYTES: usize = 32;
/// Clients from this number on are `Writer`s. Each numbers its batches from 1, without gaps.
pub(crate) const WRITERS_FROM: u64 = 1 << 32;
const MAGIC: u64 = 0x7369_6d32;

/// The append that a payload belongs to.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) struct AppendId {
    pub(crate) client: u64,
    pub(crate) number: u64,
    pub(crate) random: u64,
}

/// The place of a record in its append: it is number `part`, from 0, of `parts`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Label {
    pub(crate) ident: AppendId,
    pub(crate) part: u16,
    pub(crate) parts: u16,
}

impl Label {
    /// Decodes the header of a record.
    pub(crate) fn of(record: &[u8]) -> Option<Label> {
        let word = |at: usize| record.get(at..)?.first_chunk().map(|b| u64::from_le_bytes(*b));
        let first = word(0).filter(|first| first >> 32 == MAGIC)?;
        let ident = AppendId { client: word(8)?, number: word(16)?, random: word(24)? };
        Some(Label { ident, part: first as u16, parts: (first >> 16) as u16 })
    }
}

impl AppendId {
    /// A batch of about `len` bytes. Half of the batches have one record, and a few have very many.
    pub(crate) fn batch(&self, len: usize) -> Batch {
        const RECORD_BYTES_MIN: usize = IDENT_BYTES + 8;
        let most = match self.random >> 60 {
            0..=7 => 1,
            8..=14 => 8,
            _ => 300,
        };
        let parts = (1 + (self.random >> 32) as usize % most).min(len / RECORD_BYTES_MIN);
        if parts <= 1 {
            return self.payload(len).into();
        }
        // Three bytes are left for each length.
        (0..parts).map(|part| self.record(part as u16, parts as u16, len / parts - 3)).collect()
    }

    /// The only record of an append, of `len` bytes or a little more.
    pub(crate) fn payload(&self, len: usize) -> Bytes {
        self.record(0, 1, len)
    }

    fn record(&self, part: u16, parts: u16, len: usize) -> Bytes {
        let mut out = Vec::with_capacity(len.max(IDENT_BYTES));
        let first = MAGIC << 32 | u64::from(parts) << 16 | u64::from(part);
        for word in [first, self.client, self.number, self.random] {
            out.extend_from_slice(&word.to_le_bytes());
        }
        let mut filler = Random::new(self.random);
        while out.len() < len {
            let word = filler.bits().to_le_bytes();
            let take = word.len().min(len - out.len());
            out.extend_from_slice(&word[..take]);
        }
        Bytes::from(out)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_payload_names_its_append() {
        let ident = AppendId { client: 101, number: 7, random: 99 };
        for len in [0, 32, 33, 1000] {
            let payload = ident.payload(len);
            assert_eq!(payload.len(), len.max(IDENT_BYTES));
            assert_eq!(Label::of(&payload), Some(Label { ident, part: 0, parts: 1 }));
        }
        assert_eq!(Label::of(b"something else that is long enough for it"), None);
        assert_eq!(Label::of(b""), None);
    }

    #[test]
    fn each_record_of_a_batch_names_its_place() {
        let ident = AppendId { client: 101, number: 7, random: 8 << 60 | 2 << 32 };
        let batch = ident.batch(4096);
        assert!(batch.payload().len() <= 4096);
        assert!(batch.records().map(Label::of).eq((0..3).map(|part| Some(Label { ident, part, parts: 3 }))));
    }
}
