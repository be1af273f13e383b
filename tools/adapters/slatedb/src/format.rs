//! The encoding of a SlateDB write batch in a Tidelog log. Integers are little-endian. The format has no checksum,
//! because Tidelog checksums the records.
//!
//! The rows of a batch are encoded back to back, and the result is split into chunks. Each chunk is stored as one
//! record:
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | version: 1 |
//! | 1 | 1 in the last chunk of the batch, otherwise 0 |
//! | 4 | number of the chunk within its batch, from 0 |
//! | up to [`CHUNK_BYTES_MAX`] | the next bytes of the rows |
//!
//! A batch exists if and only if its last chunk is in the log. A chunk with number 0 discards any incomplete batch
//! before it.
//!
//! | Bytes | Field of a row |
//! |---|---|
//! | 1 | bits 0 and 1: 0 value, 1 merge operand, 2 tombstone; bit 2: has a creation time; bit 3: has an expiry time |
//! | 8 | sequence number |
//! | 8 each, if present | creation time, expiry time |
//! | 8 each | length of the key, length of the value |
//! | | key, value |

use bytes::{Buf, BufMut, Bytes};
use slatedb::{RowEntry, ValueDeletable};
use std::collections::VecDeque;

const VERSION: u8 = 1;
const HEADER_BYTES: usize = 6;
/// Far below Tidelog's record size limit, so that a large batch does not delay other logs.
const CHUNK_BYTES_MAX: usize = 256 << 10;
/// The flags byte, and five 8-byte fields: the sequence number, two times and two lengths.
const ROW_HEADER_BYTES_MAX: usize = 41;

// The kinds and flags in the first byte of a row.
const VALUE: u8 = 0;
const MERGE: u8 = 1;
const TOMBSTONE: u8 = 2;
const HAS_CREATION: u8 = 4;
const HAS_EXPIRY: u8 = 8;

/// Returns an upper bound for the encoded size of `rows` in bytes, excluding the chunk headers.
pub(crate) fn encoded_bytes_max(rows: &[RowEntry]) -> usize {
    rows.iter().map(|row| ROW_HEADER_BYTES_MAX + row.key.len() + row.value.len()).sum()
}

/// An iterator that lazily encodes a write batch into records, one per chunk.
pub(crate) struct ChunkEncoder<'a> {
    /// The rows that have not been begun yet.
    rows: &'a [RowEntry],
    /// The remaining parts (header, key, value) of the row that is being encoded. No part is empty.
    parts: VecDeque<Bytes>,
    next_chunk_number: u32,
}

impl ChunkEncoder<'_> {
    pub(crate) fn new(rows: &[RowEntry]) -> ChunkEncoder<'_> {
        ChunkEncoder { rows, parts: VecDeque::new(), next_chunk_number: 0 }
    }

    fn is_done(&self) -> bool {
        self.parts.is_empty() && self.rows.is_empty()
    }

    fn begin_row(&mut self, row: &RowEntry) {
        let (kind, value) = match &row.value {
            ValueDeletable::Value(value) => (VALUE, value.clone()),
            ValueDeletable::Merge(operand) => (MERGE, operand.clone()),
            ValueDeletable::Tombstone => (TOMBSTONE, Bytes::new()),
        };
        let mut header = Vec::with_capacity(ROW_HEADER_BYTES_MAX);
        header.put_u8(
            kind | row.create_ts.map_or(0, |_| HAS_CREATION) | row.expire_ts.map_or(0, |_| HAS_EXPIRY),
        );
        header.put_u64_le(row.seq);
        row.create_ts.into_iter().chain(row.expire_ts).for_each(|time| header.put_i64_le(time));
        header.put_u64_le(row.key.len() as u64);
        header.put_u64_le(value.len() as u64);
        self.parts
            .extend([header.into(), row.key.clone(), value].into_iter().filter(|part| !part.is_empty()));
    }
}

impl Iterator for ChunkEncoder<'_> {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if self.is_done() {
            return None;
        }
        // The second byte marks the last chunk. It is set below, once that is known.
        let mut record = vec![VERSION, 0];
        record.put_u32_le(self.next_chunk_number);
        self.next_chunk_number += 1;
        while let free_bytes @ 1.. = HEADER_BYTES + CHUNK_BYTES_MAX - record.len() {
            if let Some(part) = self.parts.front_mut() {
                record.extend_from_slice(&part.split_to(free_bytes.min(part.len())));
                self.parts.pop_front_if(|part| part.is_empty());
            } else if let Some(row) = self.rows.split_off_first() {
                self.begin_row(row);
            } else {
                break;
            }
        }
        record[1] = self.is_done().into();
        Some(record.into())
    }
}

/// One decoded record: a chunk of a write batch.
pub(crate) struct Chunk<'a> {
    /// The position of the chunk within its batch, from 0.
    pub(crate) number: u32,
    is_last: bool,
    bytes: &'a [u8],
}

impl Chunk<'_> {
    /// Decodes a record. An error text continues the sentence "the record at offset N …".
    pub(crate) fn decode(record: &[u8]) -> Result<Chunk<'_>, &'static str> {
        match *record {
            [VERSION, last @ (0 | 1), a, b, c, d, ref bytes @ ..] => {
                Ok(Chunk { number: u32::from_le_bytes([a, b, c, d]), is_last: last == 1, bytes })
            }
            _ => Err("is no piece of a write batch"),
        }
    }
}

/// Reassembles a write batch from its chunks.
#[derive(Default)]
pub(crate) struct BatchAssembler {
    /// A copy of the chunks' bytes, so that a small row does not pin an entire read response in memory.
    bytes: Vec<u8>,
    chunk_count: u64,
}

impl BatchAssembler {
    /// Adds the next chunk of the log. Returns the rows of the batch if this is its last chunk.
    pub(crate) fn add(&mut self, chunk: &Chunk<'_>) -> Result<Option<Vec<RowEntry>>, &'static str> {
        if chunk.number == 0 {
            *self = BatchAssembler::default();
        }
        if u64::from(chunk.number) != self.chunk_count {
            return Err("does not continue the write batch before it");
        }
        self.bytes.extend_from_slice(chunk.bytes);
        self.chunk_count += 1;
        if !chunk.is_last {
            return Ok(None);
        }
        let mut bytes = Bytes::from(std::mem::take(self).bytes);
        let mut rows = Vec::new();
        while !bytes.is_empty() {
            rows.push(decode_row(&mut bytes).ok_or("ends a write batch with a malformed row")?);
        }
        Ok(Some(rows))
    }
}

fn decode_row(bytes: &mut Bytes) -> Option<RowEntry> {
    let flags = bytes.try_get_u8().ok()?;
    let seq = bytes.try_get_u64_le().ok()?;
    let mut read_timestamp = |flag| (flags & flag != 0).then(|| bytes.try_get_i64_le()).transpose().ok();
    let create_ts = read_timestamp(HAS_CREATION)?;
    let expire_ts = read_timestamp(HAS_EXPIRY)?;
    let key_len = bytes.try_get_u64_le().ok()?;
    let value_len = bytes.try_get_u64_le().ok()?;
    let mut take = |length| {
        let length = usize::try_from(length).ok().filter(|length| *length <= bytes.len())?;
        Some(bytes.split_to(length))
    };
    let key = take(key_len)?;
    let value = take(value_len)?;
    let value = match flags & !(HAS_CREATION | HAS_EXPIRY) {
        VALUE => ValueDeletable::Value(value),
        MERGE => ValueDeletable::Merge(value),
        TOMBSTONE if value.is_empty() => ValueDeletable::Tombstone,
        _ => return None,
    };
    Some(RowEntry { key, value, seq, create_ts, expire_ts })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(value: ValueDeletable, create_ts: Option<i64>, expire_ts: Option<i64>) -> RowEntry {
        RowEntry { key: "k".into(), value, seq: 7, create_ts, expire_ts }
    }

    fn decode(records: &[impl AsRef<[u8]>]) -> Result<Vec<Vec<RowEntry>>, &'static str> {
        let mut assembler = BatchAssembler::default();
        let add = |record| Chunk::decode(record).and_then(|chunk| assembler.add(&chunk)).transpose();
        records.iter().map(AsRef::as_ref).filter_map(add).collect()
    }

    #[test]
    fn batch_encoding_is_stable() {
        let records: Vec<_> =
            ChunkEncoder::new(&[row(ValueDeletable::Merge("vw".into()), Some(3), Some(4))]).collect();
        // The sequence number, the creation and expiry times, and the lengths of the key and the value.
        let numbers = [7u64, 3, 4, 1, 2].map(u64::to_le_bytes).concat();
        // Version 1, last chunk, chunk number 0 in four bytes, and the flags 13 = `MERGE | HAS_CREATION | HAS_EXPIRY`.
        assert_eq!(records, [[&[1, 1, 0, 0, 0, 0, 13][..], &numbers, b"kvw"].concat()]);
    }

    #[test]
    fn rows_round_trip_at_any_chunk_boundary() {
        // The first value nearly fills a chunk, so the chunk boundary moves byte by byte through the rows after it.
        for length in CHUNK_BYTES_MAX - 140..CHUNK_BYTES_MAX {
            let rows = vec![
                row(ValueDeletable::Value(vec![9; length].into()), None, None),
                row(ValueDeletable::Tombstone, Some(-1), None),
                row(ValueDeletable::Merge("operand".into()), None, Some(i64::MAX)),
                row(ValueDeletable::Value(Bytes::new()), Some(1), Some(2)),
            ];
            let records: Vec<_> = ChunkEncoder::new(&rows).collect();
            let bytes: usize = records.iter().map(|record| record.len() - HEADER_BYTES).sum();
            assert!(bytes <= encoded_bytes_max(&rows) && records.len() == bytes.div_ceil(CHUNK_BYTES_MAX));
            assert!(
                decode(&records) == Ok(vec![rows]),
                "the round trip failed with a first value of {length} bytes"
            );
        }
    }

    #[test]
    fn decode_handles_missing_truncated_and_corrupt_chunks() {
        let three_chunk_rows = [row(ValueDeletable::Value(vec![9; 2 * CHUNK_BYTES_MAX].into()), None, None)];
        let records: Vec<_> = ChunkEncoder::new(&three_chunk_rows).collect();
        // The middle chunk is missing.
        assert!(decode(&[&records[0], &records[2]]).is_err());

        let rows = vec![row(ValueDeletable::Value("v".into()), Some(1), None)];
        let record = ChunkEncoder::new(&rows).next().unwrap();
        for position in 0..record.len() {
            // Every truncation is detected, except that a header alone is a valid empty batch.
            assert!(
                position == HEADER_BYTES || decode(&[&record[..position]]).is_err(),
                "truncated at {position}"
            );
            let mut corrupted = record.to_vec();
            corrupted[position] ^= 0xff;
            assert_ne!(decode(&[corrupted]), Ok(vec![rows.clone()]), "corrupted at {position}");
        }
    }
}
