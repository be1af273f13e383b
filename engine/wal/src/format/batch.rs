//! The batch header, as specified in `docs/internals/formats/batch.md`.
//!
//! Like the other structures of the WAL, the header begins with four bytes of magic and a four-byte checksum, which
//! covers everything from byte 8 on.

use super::{FieldReader, FormatError, check_magic_and_crc};
use bytes::BufMut;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES, RECORD_ALIGN};
use tidelog_types::{Incarnation, Lsn, WallMs};

/// First four bytes of a batch.
pub const BATCH_MAGIC: [u8; 4] = *b"TLba";
/// The version of the batch format that is currently written.
pub const BATCH_VERSION: u16 = 1;
/// The length of the header, which the first record follows.
pub const BATCH_HEADER_BYTES: usize = 128;
/// The smallest offset of a footer. It is outside the header's sector, so that one torn sector cannot destroy both.
pub const FOOTER_OFFSET_MIN: usize = 512;
/// The batch was written during recovery, before the new WAL epoch was in use.
pub const FLAG_OPEN: u32 = 1;
/// The last batch written during recovery. The WAL epoch is in use from here on.
pub const FLAG_DONE: u32 = 2;
/// The batch is a sync marker, written while idle to record that earlier batches are durable. It holds no entry, hard
/// state or truncation.
pub const FLAG_MARKER: u32 = 4;
const FLAGS_KNOWN: u32 = FLAG_OPEN | FLAG_DONE | FLAG_MARKER;

const _: () = assert!(BATCH_HEADER_BYTES.is_multiple_of(RECORD_ALIGN));
const _: () = assert!(FOOTER_OFFSET_MIN >= BATCH_HEADER_BYTES && FOOTER_OFFSET_MIN < PAGE_BYTES);

/// The header of a batch.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct BatchHeader {
    /// CRC32C of the header as stored. The next batch repeats it.
    pub crc: u32,
    /// `FLAG_*`.
    pub flags: u32,
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// The segment that holds the batch.
    pub segment_seq: u64,
    /// The WAL epoch that wrote the batch.
    pub epoch: u64,
    /// The batch's LSN.
    pub lsn: Lsn,
    /// The batch's sequence number, which has no gaps across segments and WAL epochs.
    pub batch_seq: u64,
    /// The LSN of the previous batch, or 0 if there is none.
    pub prev: Lsn,
    /// Everything in this WAL epoch before this LSN was durable when the batch was submitted.
    pub durable: Lsn,
    /// The LSN of the batch that ends the newest checkpoint, or 0 if there is none.
    pub checkpoint: Lsn,
    /// The LSN of the batch that ends the previous checkpoint, which is retained as well, or 0 if there is none.
    pub older_checkpoint: Lsn,
    /// The length of the batch, a multiple of the page size.
    pub total_len: u32,
    /// Offset of the footer.
    pub footer_offset: u32,
    /// Number of records, padding records included.
    pub record_count: u32,
    /// CRC32C of the 64-byte headers of all records, in order.
    pub records_crc: u32,
    /// `crc` of the previous batch, or 0 if there is none.
    pub prev_crc: u32,
    /// The node's wall clock, for diagnostics.
    pub wall: WallMs,
}

impl BatchHeader {
    /// Encodes the header and returns its checksum. The field `crc` is ignored.
    #[inline]
    pub fn encode(&self, out: &mut [u8; BATCH_HEADER_BYTES]) -> u32 {
        let mut unwritten = &mut out[..];
        unwritten.put_slice(&BATCH_MAGIC);
        unwritten.put_slice(&[0; 4]);
        unwritten.put_slice(&BATCH_VERSION.to_le_bytes());
        unwritten.put_slice(&(BATCH_HEADER_BYTES as u16).to_le_bytes());
        unwritten.put_slice(&self.flags.to_le_bytes());
        for field in [
            self.incarnation.0,
            self.segment_seq,
            self.epoch,
            self.lsn.0,
            self.batch_seq,
            self.prev.0,
            self.durable.0,
            self.checkpoint.0,
        ] {
            unwritten.put_slice(&field.to_le_bytes());
        }
        for field in
            [self.total_len, self.footer_offset, self.record_count, self.records_crc, self.prev_crc, 0]
        {
            unwritten.put_slice(&field.to_le_bytes());
        }
        unwritten.put_slice(&self.wall.0.to_le_bytes());
        unwritten.put_slice(&self.older_checkpoint.0.to_le_bytes());
        unwritten.put_slice(&[0; 8]);
        let crc = tidelog_types::checksum(&out[8..]);
        out[4..8].copy_from_slice(&crc.to_le_bytes());
        crc
    }

    /// Decodes and verifies a header at the start of `bytes`. The caller checks that it belongs at this position.
    ///
    /// # Errors
    /// If the bytes are not a valid batch header.
    pub fn decode(bytes: &[u8]) -> Result<BatchHeader, FormatError> {
        let mut fields = FieldReader::new(bytes);
        fields.take::<8>()?; // the magic and the checksum, which are verified below
        let version = fields.u16()?;
        let header_len = usize::from(fields.u16()?);
        if !(BATCH_HEADER_BYTES..=PAGE_BYTES).contains(&header_len) {
            // Report a missing magic first, because most scanned bytes are not a header at all.
            return Err(if bytes.starts_with(&BATCH_MAGIC) {
                FormatError::Field("header_len")
            } else {
                FormatError::Magic
            });
        }
        let crc =
            check_magic_and_crc(bytes, BATCH_MAGIC, bytes.get(8..header_len).ok_or(FormatError::Short)?)?;
        if version != BATCH_VERSION {
            return Err(FormatError::Version(u32::from(version)));
        }
        if header_len != BATCH_HEADER_BYTES {
            return Err(FormatError::Field("header_len"));
        }
        let flags = fields.u32()?;
        if flags & !FLAGS_KNOWN != 0 {
            return Err(FormatError::Field("flags"));
        }
        let mut header = BatchHeader {
            crc,
            flags,
            incarnation: Incarnation(fields.u64()?),
            segment_seq: fields.u64()?,
            epoch: fields.u64()?,
            lsn: Lsn(fields.u64()?),
            batch_seq: fields.u64()?,
            prev: Lsn(fields.u64()?),
            durable: Lsn(fields.u64()?),
            checkpoint: Lsn(fields.u64()?),
            older_checkpoint: Lsn(0),
            total_len: fields.u32()?,
            footer_offset: fields.u32()?,
            record_count: fields.u32()?,
            records_crc: fields.u32()?,
            prev_crc: fields.u32()?,
            wall: WallMs(0),
        };
        fields.expect_zeros::<4>()?;
        header.wall = WallMs(fields.u64()?);
        header.older_checkpoint = Lsn(fields.u64()?);
        fields.expect_zeros::<8>()?;
        let total_len = header.total_len as usize;
        let footer_offset = header.footer_offset as usize;
        if !total_len.is_multiple_of(PAGE_BYTES) || total_len == 0 || total_len > BATCH_BYTES_MAX {
            return Err(FormatError::Field("total_len"));
        }
        if !footer_offset.is_multiple_of(RECORD_ALIGN)
            || footer_offset < FOOTER_OFFSET_MIN
            || footer_offset >= total_len
        {
            return Err(FormatError::Field("footer_offset"));
        }
        if header.lsn.0.checked_add(u64::from(header.total_len)).is_none()
            || header.durable > header.lsn
            || header.checkpoint > header.lsn
            || header.older_checkpoint > header.checkpoint
        {
            return Err(FormatError::Field("lsn"));
        }
        Ok(header)
    }

    /// The LSN just past the batch.
    pub const fn end(&self) -> Lsn {
        Lsn(self.lsn.0 + self.total_len as u64)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> BatchHeader {
        BatchHeader {
            crc: 0,
            flags: FLAG_MARKER,
            incarnation: Incarnation(1),
            segment_seq: 2,
            epoch: 3,
            lsn: Lsn(12288),
            batch_seq: 4,
            prev: Lsn(8192),
            durable: Lsn(12288),
            checkpoint: Lsn(4096),
            older_checkpoint: Lsn(0),
            total_len: 8192,
            footer_offset: 4160,
            record_count: 5,
            records_crc: 6,
            prev_crc: 7,
            wall: WallMs(8),
        }
    }

    #[test]
    fn decode_detects_every_bit_flip() {
        let mut good = [0; BATCH_HEADER_BYTES];
        let crc = sample().encode(&mut good);
        assert_eq!(BatchHeader::decode(&good), Ok(BatchHeader { crc, ..sample() }));
        for bit in 0..good.len() * 8 {
            let mut bad = good;
            bad[bit / 8] ^= 1 << (bit % 8);
            assert!(BatchHeader::decode(&bad).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let mut bytes = [0; BATCH_HEADER_BYTES];
        sample().encode(&mut bytes);
        bytes[8] = 2; // the version
        let crc = crc32c::crc32c(&bytes[8..]);
        bytes[4..8].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(BatchHeader::decode(&bytes), Err(FormatError::Version(2)));
    }

    proptest! {
        #[test]
        fn decode_never_panics(mut bytes in proptest::collection::vec(any::<u8>(), 0..300), has_valid_checksum: bool) {
            if has_valid_checksum && bytes.len() >= BATCH_HEADER_BYTES {
                bytes[..4].copy_from_slice(&BATCH_MAGIC);
                bytes[8..12].copy_from_slice(&[1, 0, 128, 0]); // the version and the header's length
                let crc = crc32c::crc32c(&bytes[8..128]);
                bytes[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            let _ = BatchHeader::decode(&bytes);
        }
    }
}
