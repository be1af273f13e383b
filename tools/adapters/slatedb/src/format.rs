//! The bytes of a write batch in the log. Numbers are little-endian. Tidelog checksums the records.
//!
//! The rows of a batch are encoded one after the other, and cut into *pieces*. Each piece is one record:
//!
//! | Bytes | Field |
//! |---|---|
//! | 1 | version: 1 |
//! | 1 | 1 in the last piece of the batch, otherwise 0 |
//! | 4 | number of the piece within its batch, from 0 |
//! | up to [`PIECE_BYTES_MAX`] | the next bytes of the rows |
//!
//! A batch exists if and only if its last piece is in the log. A piece 0 ends an unfinished batch before it.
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
const HEAD_BYTES: usize = 6;
/// Far below Tidelog's limit for a record, so that a large batch does not hold up other logs.
const PIECE_BYTES_MAX: usize = 256 << 10;
const ROW_HEAD_BYTES_MAX: usize = 41;

const VALUE: u8 = 0;
const MERGE: u8 = 1;
const TOMBSTONE: u8 = 2;
const HAS_CREATION: u8 = 4;
const HAS_EXPIRY: u8 = 8;

/// Returns an upper bound for the encoded bytes of these rows, without the heads of the pieces.
pub(crate) fn size(rows: &[RowEntry]) -> usize {
    rows.iter().map(|row| ROW_HEAD_BYTES_MAX + row.key.len() + row.value.len()).sum()
}

/// The records of a write batch. Each is encoded only when it is asked for.
pub(crate) struct Pieces<'a> {
    rows: &'a [RowEntry],
    /// The rest of the row that is being encoded. No part is empty.
    parts: VecDeque<Bytes>,
    number: u32,
}

impl Pieces<'_> {
    pub(crate) fn new(rows: &[RowEntry]) -> Pieces<'_> {
        Pieces { rows, parts: VecDeque::new(), number: 0 }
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
        let mut head = Vec::with_capacity(ROW_HEAD_BYTES_MAX);
        head.put_u8(
            kind | row.create_ts.map_or(0, |_| HAS_CREATION) | row.expire_ts.map_or(0, |_| HAS_EXPIRY),
        );
        head.put_u64_le(row.seq);
        row.create_ts.into_iter().chain(row.expire_ts).for_each(|time| head.put_i64_le(time));
        head.put_u64_le(row.key.len() as u64);
        head.put_u64_le(value.len() as u64);
        self.parts.extend([head.into(), row.key.clone(), value].into_iter().filter(|part| !part.is_empty()));
    }
}

impl Iterator for Pieces<'_> {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        if self.is_done() {
            return None;
        }
        let mut record = vec![VERSION, 0];
        record.put_u32_le(self.number);
        self.number += 1;
        while let room @ 1.. = HEAD_BYTES + PIECE_BYTES_MAX - record.len() {
            if let Some(part) = self.parts.front_mut() {
                record.extend_from_slice(&part.split_to(room.min(part.len())));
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

/// One decoded record.
pub(crate) struct Piece<'a> {
    pub(crate) number: u32,
    is_last: bool,
    bytes: &'a [u8],
}

impl Piece<'_> {
    pub(crate) fn decode(record: &[u8]) -> Result<Piece<'_>, &'static str> {
        match *record {
            [VERSION, last @ (0 | 1), a, b, c, d, ref bytes @ ..] => {
                Ok(Piece { number: u32::from_le_bytes([a, b, c, d]), is_last: last == 1, bytes })
            }
            _ => Err("is no piece of a write batch"),
        }
    }
}

/// The pieces of the batch that is being read.
#[derive(Default)]
pub(crate) struct Assembly {
    /// A copy, so that a small row does not keep a whole answer of a node in memory.
    bytes: Vec<u8>,
    pieces: u64,
}

impl Assembly {
    /// Adds the next piece of the log. Returns the rows of its batch, if it is the last piece.
    pub(crate) fn add(&mut self, piece: &Piece<'_>) -> Result<Option<Vec<RowEntry>>, &'static str> {
        if piece.number == 0 {
            *self = Assembly::default();
        }
        if u64::from(piece.number) != self.pieces {
            return Err("does not continue the write batch before it");
        }
        self.bytes.extend_from_slice(piece.bytes);
        self.pieces += 1;
        if !piece.is_last {
            return Ok(None);
        }
        let (mut bytes, mut rows) = (Bytes::from(std::mem::take(self).bytes), Vec::new());
        while !bytes.is_empty() {
            rows.push(decode_row(&mut bytes).ok_or("ends a write batch with a malformed row")?);
        }
        Ok(Some(rows))
    }
}

fn decode_row(bytes: &mut Bytes) -> Option<RowEntry> {
    let (flags, seq) = (bytes.try_get_u8().ok()?, bytes.try_get_u64_le().ok()?);
    let mut time = |flag| (flags & flag != 0).then(|| bytes.try_get_i64_le()).transpose().ok();
    let (create_ts, expire_ts) = (time(HAS_CREATION)?, time(HAS_EXPIRY)?);
    let lengths = (bytes.try_get_u64_le().ok()?, bytes.try_get_u64_le().ok()?);
    let mut take = |length| {
        let length = usize::try_from(length).ok().filter(|length| *length <= bytes.len())?;
        Some(bytes.split_to(length))
    };
    let (key, value) = (take(lengths.0)?, take(lengths.1)?);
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
        let mut assembly = Assembly::default();
        let add = |record| Piece::decode(record).and_then(|piece| assembly.add(&piece)).transpose();
        records.iter().map(AsRef::as_ref).filter_map(add).collect()
    }

    #[test]
    fn the_bytes_of_a_batch_are_pinned() {
        let records: Vec<_> =
            Pieces::new(&[row(ValueDeletable::Merge("vw".into()), Some(3), Some(4))]).collect();
        let numbers = [7u64, 3, 4, 1, 2].map(u64::to_le_bytes).concat();
        assert_eq!(records, [[&[1, 1, 0, 0, 0, 0, 13][..], &numbers, b"kvw"].concat()]);
    }

    #[test]
    fn rows_come_back_wherever_a_piece_ends() {
        for length in PIECE_BYTES_MAX - 140..PIECE_BYTES_MAX {
            let rows = vec![
                row(ValueDeletable::Value(vec![9; length].into()), None, None),
                row(ValueDeletable::Tombstone, Some(-1), None),
                row(ValueDeletable::Merge("operand".into()), None, Some(i64::MAX)),
                row(ValueDeletable::Value(Bytes::new()), Some(1), Some(2)),
            ];
            let records: Vec<_> = Pieces::new(&rows).collect();
            let bytes: usize = records.iter().map(|record| record.len() - HEAD_BYTES).sum();
            assert!(bytes <= size(&rows) && records.len() == bytes.div_ceil(PIECE_BYTES_MAX));
            assert!(decode(&records) == Ok(vec![rows]), "{length}");
        }
    }

    #[test]
    fn a_missing_piece_or_a_cut_row_is_an_error_and_no_byte_causes_a_panic() {
        let large = [row(ValueDeletable::Value(vec![9; 2 * PIECE_BYTES_MAX].into()), None, None)];
        let records: Vec<_> = Pieces::new(&large).collect();
        assert!(decode(&[&records[0], &records[2]]).is_err());

        let rows = vec![row(ValueDeletable::Value("v".into()), Some(1), None)];
        let record = Pieces::new(&rows).next().unwrap();
        for at in 0..record.len() {
            assert!(at == HEAD_BYTES || decode(&[&record[..at]]).is_err(), "{at}");
            let mut changed = record.to_vec();
            changed[at] ^= 0xff;
            assert_ne!(decode(&[changed]), Ok(vec![rows.clone()]), "{at}");
        }
    }
}
