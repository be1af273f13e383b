//! The batch footer, which lists the contents of its batch and of the previous batch, so that recovery can tell what a
//! corrupt batch held. See `docs/internals/formats/batch.md`.

use super::{FieldReader, FormatError, check_magic_and_crc};
use bytes::BufMut;
use tidelog_types::limits::BATCH_BYTES_MAX;
use tidelog_types::{Generation, Incarnation, Index, Lsn, PartitionId, RecordKind};

/// First four bytes of a footer.
pub const FOOTER_MAGIC: [u8; 4] = *b"TLfo";
/// Length of a footer without its spans.
pub const FOOTER_BYTES: usize = 64;
/// Length of a span.
pub const SPAN_BYTES: usize = 40;

/// Length of a footer with `spans` spans.
pub const fn footer_bytes(spans: usize) -> usize {
    FOOTER_BYTES + spans * SPAN_BYTES
}

/// An item of a footer. It either describes a range of one partition's entries with consecutive indexes and the same
/// generation, or repeats one control record (such as a hard state or a truncation) in full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Span {
    /// The partition.
    pub partition: PartitionId,
    /// The generation of the entries, or of the control record.
    pub generation: Generation,
    /// The first index of the range. For a control record, this is its `index` field, which holds the vote of a hard
    /// state or the last index that a truncation retains.
    pub index: Index,
    /// Number of entries. For a control record this is 1, or the number of lost entries that the record reports.
    pub count: u32,
    /// Offset of the span's first record in the batch.
    pub offset: u32,
    /// [`RecordKind::Data`] for a range of entries, otherwise the record's kind. A membership change, a log start and a
    /// deletion each have their own span, so that recovery knows whether corrupt bytes may include such an entry.
    pub kind: RecordKind,
}

impl Span {
    /// Whether the record can be lost without harm: a high-water hint, or part of a checkpoint, which recovery verifies
    /// separately and can do without.
    pub(crate) const fn is_dispensable(&self) -> bool {
        matches!(self.kind, RecordKind::HighWater | RecordKind::CheckpointChunk | RecordKind::CheckpointEnd)
    }

    /// Whether the span describes entries and not a control record.
    pub const fn describes_entries(&self) -> bool {
        self.kind.is_entry()
    }

    /// The last index of a range of entries.
    pub const fn last(&self) -> Index {
        Index(self.index.0.saturating_add(self.count.saturating_sub(1) as u64))
    }

    fn encode(&self, out: &mut [u8; SPAN_BYTES]) {
        let mut out = &mut out[..];
        out.put_slice(&self.partition.0.to_le_bytes());
        out.put_slice(&self.generation.0.to_le_bytes());
        out.put_slice(&self.index.0.to_le_bytes());
        out.put_slice(&self.count.to_le_bytes());
        out.put_slice(&self.offset.to_le_bytes());
        out.put_slice(&u64::from(self.kind.code()).to_le_bytes());
    }

    fn decode(fields: &mut FieldReader<'_>) -> Result<Span, FormatError> {
        let partition = fields.u64()?;
        let generation = fields.u64()?;
        let index = fields.u64()?;
        let count = fields.u32()?;
        let offset = fields.u32()?;
        let [code] = fields.take::<1>()?;
        fields.expect_zeros::<7>()?;
        if count == 0 || index.checked_add(u64::from(count)).is_none() {
            return Err(FormatError::Field("count"));
        }
        Ok(Span {
            partition: PartitionId(partition),
            generation: Generation(generation),
            index: Index(index),
            count,
            offset,
            kind: RecordKind::from_code(code).ok_or(FormatError::Field("kind"))?,
        })
    }
}

/// A decoded footer.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Footer {
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// The segment that holds the batch.
    pub segment_seq: u64,
    /// The LSN of the footer's batch.
    pub lsn: Lsn,
    /// The sequence number of the footer's batch.
    pub batch_seq: u64,
    /// The sequence number of the batch that `echo` describes, or 0 if there is none.
    pub echo_batch_seq: u64,
    /// The checksum of the batch's header.
    pub header_crc: u32,
    /// The spans of the footer's own batch.
    pub current: Vec<Span>,
    /// A copy of the previous batch's spans.
    pub echo: Vec<Span>,
}

impl Footer {
    /// Appends the encoded footer to `out`.
    ///
    /// The spans are passed as separate slices, so that a writer need not move them into the [`Footer`].
    pub fn encode(&self, current: &[Span], echo: &[Span], out: &mut Vec<u8>) {
        let start = out.len();
        out.resize(start + footer_bytes(current.len() + echo.len()), 0);
        self.encode_into(current, echo, &mut out[start..]);
    }

    /// Encodes the footer into `bytes`, which must have exactly the footer's length.
    #[inline]
    pub(crate) fn encode_into(&self, current: &[Span], echo: &[Span], bytes: &mut [u8]) {
        let (mut out, spans) = bytes.split_at_mut(FOOTER_BYTES);
        out.put_slice(&FOOTER_MAGIC);
        out.put_slice(&[0; 4]);
        for field in [self.incarnation.0, self.segment_seq, self.lsn.0, self.batch_seq] {
            out.put_slice(&field.to_le_bytes());
        }
        out.put_slice(&(current.len() as u32).to_le_bytes());
        out.put_slice(&(echo.len() as u32).to_le_bytes());
        out.put_slice(&self.echo_batch_seq.to_le_bytes());
        out.put_slice(&self.header_crc.to_le_bytes());
        out.put_slice(&[0; 4]);
        let (current_slots, echo_slots) = spans.as_chunks_mut().0.split_at_mut(current.len());
        current.iter().zip(current_slots).for_each(|(span, out)| span.encode(out));
        echo.iter().zip(echo_slots).for_each(|(span, out)| span.encode(out));
        let crc = tidelog_types::checksum(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
    }

    /// Decodes and verifies a footer at the start of `bytes`. The caller checks that it belongs at this position.
    ///
    /// # Errors
    /// If the bytes are not a valid footer.
    pub fn decode(bytes: &[u8]) -> Result<Footer, FormatError> {
        if !bytes.starts_with(&FOOTER_MAGIC) {
            return Err(if bytes.len() < 4 { FormatError::Short } else { FormatError::Magic });
        }
        let mut fields = FieldReader::new(bytes);
        fields.take::<8>()?; // the magic and the checksum
        let incarnation = fields.u64()?;
        let segment_seq = fields.u64()?;
        let lsn = fields.u64()?;
        let batch_seq = fields.u64()?;
        let current_count = fields.u32()? as usize;
        let echo_count = fields.u32()? as usize;
        if current_count > BATCH_BYTES_MAX / SPAN_BYTES || echo_count > BATCH_BYTES_MAX / SPAN_BYTES {
            return Err(FormatError::Field("spans"));
        }
        check_magic_and_crc(
            bytes,
            FOOTER_MAGIC,
            bytes.get(8..footer_bytes(current_count + echo_count)).ok_or(FormatError::Short)?,
        )?;
        let echo_batch_seq = fields.u64()?;
        let header_crc = fields.u32()?;
        fields.expect_zeros::<4>()?;
        let mut decode_spans =
            |count| (0..count).map(|_| Span::decode(&mut fields)).collect::<Result<Vec<_>, _>>();
        Ok(Footer {
            incarnation: Incarnation(incarnation),
            segment_seq,
            lsn: Lsn(lsn),
            batch_seq,
            echo_batch_seq,
            header_crc,
            current: decode_spans(current_count)?,
            echo: decode_spans(echo_count)?,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn span(partition: u64, index: u64, count: u32) -> Span {
        Span {
            partition: PartitionId(partition),
            generation: Generation(9),
            index: Index(index),
            count,
            offset: 128,
            kind: RecordKind::Data,
        }
    }

    fn sample() -> Footer {
        Footer {
            incarnation: Incarnation(1),
            segment_seq: 2,
            lsn: Lsn(8192),
            batch_seq: 3,
            echo_batch_seq: 2,
            header_crc: 77,
            current: vec![span(1, 10, 4), span(2, 1, 1)],
            echo: vec![span(1, 9, 1)],
        }
    }

    #[test]
    fn footer_round_trips_and_detects_every_bit_flip() {
        let mut good = Vec::new();
        sample().encode(&sample().current, &sample().echo, &mut good);
        assert_eq!(good.len(), footer_bytes(3));
        assert_eq!(Footer::decode(&good), Ok(sample()));
        for bit in 0..good.len() * 8 {
            let mut bad = good.clone();
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(Footer::decode(&bad).is_err(), "bit {bit}");
        }
        for len in 0..good.len() {
            assert!(Footer::decode(&good[..len]).is_err(), "length {len}");
        }
    }

    proptest! {
        #[test]
        fn decode_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), has_valid_checksum: bool) {
            // Get past the checksum with a footer of 104 bytes, which has one span of its own and no echo.
            if has_valid_checksum && bytes.len() >= 104 {
                bytes[..4].copy_from_slice(&FOOTER_MAGIC);
                bytes[40..48].copy_from_slice(&[1, 0, 0, 0, 0, 0, 0, 0]);
                let crc = crc32c::crc32c(&bytes[8..104]);
                bytes[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            let _ = Footer::decode(&bytes);
        }
    }
}
