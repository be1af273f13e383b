//! The record that ends a checkpoint, with the checkpoint's identity and the locations of its chunks. See
//! `docs/internals/formats/checkpoint.md`.

use super::{FieldReader, FormatError};
use tidelog_types::{Incarnation, Lsn};

/// The version of the checkpoint format that is currently written.
pub const CHECKPOINT_END_VERSION: u32 = 1;
/// The maximum number of chunks in a checkpoint.
const CHUNKS_MAX: usize = 1 << 16;
/// The encoded length of the fields before the list of chunks.
const FIXED_FIELDS_BYTES: usize = 56;
/// The encoded length of a [`ChunkLocation`].
const CHUNK_LOCATION_BYTES: usize = 12;

/// The location of a chunk's record.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ChunkLocation {
    /// The LSN of the record.
    pub lsn: Lsn,
    /// The length of the record's payload.
    pub len: u32,
}

/// The payload of the record that ends a checkpoint.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct CheckpointEnd {
    /// The incarnation of the data directory.
    pub incarnation: Incarnation,
    /// The WAL epoch that wrote the checkpoint. A new epoch begins each time the WAL is opened.
    pub epoch: u64,
    /// The checkpoint covers everything before this LSN, and nothing after it.
    pub lsn: Lsn,
    /// The LSN of the batch that contains this record.
    pub end_batch: Lsn,
    /// Total length of the chunks' payloads.
    pub bytes: u64,
    /// CRC32C over the concatenated payloads of the chunks.
    pub crc: u32,
    /// The checkpoint's chunks, in order.
    pub chunks: Vec<ChunkLocation>,
}

impl CheckpointEnd {
    /// Encodes the record's payload.
    pub fn encode(&self) -> Vec<u8> {
        let mut out = Vec::with_capacity(FIXED_FIELDS_BYTES + self.chunks.len() * CHUNK_LOCATION_BYTES);
        out.extend_from_slice(&CHECKPOINT_END_VERSION.to_le_bytes());
        out.extend_from_slice(&(self.chunks.len() as u32).to_le_bytes()); // at most CHUNKS_MAX
        for field in [self.incarnation.0, self.epoch, self.lsn.0, self.end_batch.0, self.bytes] {
            out.extend_from_slice(&field.to_le_bytes());
        }
        out.extend_from_slice(&self.crc.to_le_bytes());
        out.extend_from_slice(&[0; 4]);
        for chunk in &self.chunks {
            out.extend_from_slice(&chunk.lsn.0.to_le_bytes());
            out.extend_from_slice(&chunk.len.to_le_bytes());
        }
        out
    }

    /// Decodes a record's payload. The caller checks that it belongs at this position.
    ///
    /// # Errors
    /// If the bytes are not a valid end of a checkpoint.
    pub fn decode(payload: &[u8]) -> Result<CheckpointEnd, FormatError> {
        let mut fields = FieldReader::new(payload);
        let version = fields.u32()?;
        if version != CHECKPOINT_END_VERSION {
            return Err(FormatError::Version(version));
        }
        let chunk_count = fields.u32()? as usize;
        let mut end = CheckpointEnd {
            incarnation: Incarnation(fields.u64()?),
            epoch: fields.u64()?,
            lsn: Lsn(fields.u64()?),
            end_batch: Lsn(fields.u64()?),
            bytes: fields.u64()?,
            crc: fields.u32()?,
            chunks: Vec::new(),
        };
        fields.expect_zeros::<4>()?;
        if chunk_count == 0
            || chunk_count > CHUNKS_MAX
            || fields.remaining() != chunk_count * CHUNK_LOCATION_BYTES
        {
            return Err(FormatError::Field("chunks"));
        }
        let mut bytes = 0u64;
        for _ in 0..chunk_count {
            let location = ChunkLocation { lsn: Lsn(fields.u64()?), len: fields.u32()? };
            if location.lsn < end.lsn {
                return Err(FormatError::Field("chunk"));
            }
            bytes += u64::from(location.len);
            end.chunks.push(location);
        }
        if bytes != end.bytes || end.lsn > end.end_batch {
            return Err(FormatError::Field("bytes"));
        }
        Ok(end)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    fn sample() -> CheckpointEnd {
        let chunk = |lsn, len| ChunkLocation { lsn: Lsn(lsn), len };
        CheckpointEnd {
            incarnation: Incarnation(7),
            epoch: 2,
            lsn: Lsn(8192),
            end_batch: Lsn(40960),
            bytes: 300,
            crc: 9,
            chunks: vec![chunk(8320, 200), chunk(20480, 100)],
        }
    }

    #[test]
    fn encoding_round_trips_and_rejects_truncated_input() {
        let bytes = sample().encode();
        assert_eq!(CheckpointEnd::decode(&bytes), Ok(sample()));
        for len in 0..bytes.len() {
            assert!(CheckpointEnd::decode(&bytes[..len]).is_err());
        }
        let wrong_length = CheckpointEnd { bytes: 301, ..sample() };
        assert!(CheckpointEnd::decode(&wrong_length.encode()).is_err());
    }

    proptest! {
        #[test]
        fn decode_never_panics(bytes in proptest::collection::vec(any::<u8>(), 0..120)) {
            let _ = CheckpointEnd::decode(&bytes);
        }
    }
}
