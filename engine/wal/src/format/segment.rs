//! The segment header, which is page 0 of a WAL file and has a copy in page 1. See `docs/internals/formats/segment.md`.

use super::{FieldReader, FormatError, check_magic_and_crc};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Incarnation, Lsn, NodeId, ShardId};

/// First four bytes of a segment.
pub const SEGMENT_MAGIC: [u8; 4] = *b"TLsg";
/// The version of the segment format.
pub const SEGMENT_VERSION: u32 = 3;
/// Offset of a segment's first batch.
pub const BATCHES_START: u64 = 2 * PAGE_BYTES as u64;

/// The header of a segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct SegmentHeader {
    /// The shard that owns the WAL.
    pub shard: ShardId,
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// The node.
    pub node: NodeId,
    /// The sequence number of this use of the file, which is never reused within a directory.
    pub segment_seq: u64,
    /// LSN of the file's first byte.
    pub base: Lsn,
    /// Length of the file.
    pub bytes: u64,
    /// The WAL epoch that wrote the segment. A new epoch begins each time the WAL is opened.
    pub epoch: u64,
    /// The end of all earlier epochs, or 0 if there are none. Their data before this LSN is known to be durable, and
    /// their data after it is ignored.
    pub prev_epoch_end: Lsn,
    /// Whether the file was a segment before. If so, the last batch is followed by stale data instead of zeros.
    pub recycled: bool,
    /// Everything in this epoch before this LSN was durable when the header was written. 0 means that the epoch may not
    /// have been in use yet.
    pub durable: Lsn,
}

impl SegmentHeader {
    /// Encodes the header into `page`.
    pub fn encode(&self, page: &mut [u8; PAGE_BYTES]) {
        page.fill(0);
        let mut out = Vec::with_capacity(72);
        out.extend_from_slice(&SEGMENT_VERSION.to_le_bytes());
        out.extend_from_slice(&self.shard.0.to_le_bytes());
        for field in [
            self.incarnation.0,
            self.node.0,
            self.segment_seq,
            self.base.0,
            self.bytes,
            self.epoch,
            self.prev_epoch_end.0,
        ] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&u32::from(self.recycled).to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        out.extend_from_slice(&self.durable.0.to_le_bytes());
        // The first eight bytes hold the magic and the checksum over the rest of the page.
        page[8..8 + out.len()].copy_from_slice(&out);
        let crc = crc32c::crc32c(&page[8..]);
        page[..4].copy_from_slice(&SEGMENT_MAGIC);
        page[4..8].copy_from_slice(&crc.to_le_bytes());
    }

    /// Reads and verifies one copy from the start of `bytes`.
    ///
    /// # Errors
    /// If the bytes are not a valid segment header.
    pub fn decode(bytes: &[u8]) -> Result<SegmentHeader, FormatError> {
        let page: &[u8; PAGE_BYTES] = bytes.first_chunk().ok_or(FormatError::Short)?;
        let (_, checksummed_bytes) = page.split_at(8);
        check_magic_and_crc(page, SEGMENT_MAGIC, checksummed_bytes)?;
        let mut fields = FieldReader::new(checksummed_bytes);
        let version = fields.u32()?;
        if version != SEGMENT_VERSION {
            return Err(FormatError::Version(version));
        }
        let mut header = SegmentHeader {
            shard: ShardId(fields.u32()?),
            incarnation: Incarnation(fields.u64()?),
            node: NodeId(fields.u64()?),
            segment_seq: fields.u64()?,
            base: Lsn(fields.u64()?),
            bytes: fields.u64()?,
            epoch: fields.u64()?,
            prev_epoch_end: Lsn(fields.u64()?),
            recycled: false,
            durable: Lsn(0),
        };
        header.recycled = match fields.u32()? {
            0 => false,
            1 => true,
            _ => return Err(FormatError::Field("flags")),
        };
        fields.expect_zeros::<4>()?;
        header.durable = Lsn(fields.u64()?);
        fields.expect_zeros::<60>()?;
        let page_bytes = PAGE_BYTES as u64;
        if !header.bytes.is_multiple_of(page_bytes) || header.bytes <= BATCHES_START {
            return Err(FormatError::Field("size"));
        }
        if !header.base.0.is_multiple_of(page_bytes) || header.base.0.checked_add(header.bytes).is_none() {
            return Err(FormatError::Field("base_lsn"));
        }
        if header.epoch == 0 || header.segment_seq == 0 {
            return Err(FormatError::Field("epoch"));
        }
        if header.prev_epoch_end > header.base || !header.prev_epoch_end.0.is_multiple_of(page_bytes) {
            return Err(FormatError::Field("prev_epoch_end_lsn"));
        }
        if header.durable > header.base || !header.durable.0.is_multiple_of(page_bytes) {
            return Err(FormatError::Field("epoch_durable_lsn"));
        }
        Ok(header)
    }

    /// Returns the first valid copy of the header in the first two pages of a file.
    ///
    /// # Errors
    /// If neither copy is valid. The error is the first copy's, unless the second reports a newer version.
    pub fn decode_either(bytes: &[u8]) -> Result<SegmentHeader, FormatError> {
        match SegmentHeader::decode(bytes) {
            Ok(header) => Ok(header),
            Err(first_error) => {
                match SegmentHeader::decode(bytes.get(PAGE_BYTES..).ok_or(FormatError::Short)?) {
                    Ok(header) => Ok(header),
                    Err(second_error) if second_error.is_newer() => Err(second_error),
                    Err(_) => Err(first_error),
                }
            }
        }
    }

    /// LSN of the first batch.
    pub const fn start(&self) -> Lsn {
        self.base.plus(BATCHES_START)
    }

    /// The LSN just past the last byte.
    pub const fn end(&self) -> Lsn {
        self.base.plus(self.bytes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    impl SegmentHeader {
        /// Returns the header of the `nth` segment, counting from 0, in a first epoch whose segments have `bytes`
        /// bytes.
        pub(crate) fn nth(nth: u64, bytes: u64) -> SegmentHeader {
            SegmentHeader {
                shard: ShardId(0),
                incarnation: Incarnation(1),
                node: NodeId(1),
                segment_seq: nth + 1,
                base: Lsn(nth * bytes),
                bytes,
                epoch: 1,
                prev_epoch_end: Lsn(0),
                recycled: false,
                durable: Lsn(0),
            }
        }
    }

    fn sample() -> SegmentHeader {
        SegmentHeader {
            shard: ShardId(0),
            incarnation: Incarnation(7),
            node: NodeId(2),
            segment_seq: 5,
            base: Lsn(4 << 20),
            bytes: 1 << 20,
            epoch: 3,
            prev_epoch_end: Lsn(12288),
            recycled: true,
            durable: Lsn(3 << 20),
        }
    }

    #[test]
    fn header_survives_one_corrupt_copy_but_not_two() {
        let mut bytes = vec![0; 2 * PAGE_BYTES];
        let mut page = [0; PAGE_BYTES];
        sample().encode(&mut page);
        bytes[..PAGE_BYTES].copy_from_slice(&page);
        bytes[PAGE_BYTES..].copy_from_slice(&page);
        for flipped_offset in [9, 100, 4095] {
            let mut bad = bytes.clone();
            bad[flipped_offset] ^= 1;
            assert_eq!(SegmentHeader::decode_either(&bad), Ok(sample()));
            bad[PAGE_BYTES + flipped_offset] ^= 1;
            assert!(matches!(SegmentHeader::decode_either(&bad), Err(FormatError::Checksum { .. })));
        }
    }

    #[test]
    fn newer_version_is_distinguished_from_corruption() {
        let mut page = [0; PAGE_BYTES];
        sample().encode(&mut page);
        page[8] = 4; // the version
        let crc = crc32c::crc32c(&page[8..]);
        page[4..8].copy_from_slice(&crc.to_le_bytes());
        assert_eq!(SegmentHeader::decode(&page), Err(FormatError::Version(4)));
    }

    proptest! {
        #[test]
        fn decode_never_panics(start in proptest::collection::vec(any::<u8>(), 0..128), has_valid_checksum: bool) {
            let mut page = [0u8; PAGE_BYTES];
            page[..start.len()].copy_from_slice(&start);
            if has_valid_checksum {
                page[..4].copy_from_slice(&SEGMENT_MAGIC);
                let crc = crc32c::crc32c(&page[8..]);
                page[4..8].copy_from_slice(&crc.to_le_bytes());
            }
            let _ = SegmentHeader::decode(&page);
            let _ = SegmentHeader::decode(&start);
        }
    }
}
