//! A small, independent reader of the WAL's on-disk format. It is written from `docs/internals/formats` and shares no
//! code with the WAL. The checkers see disk contents only through this module.
//!
//! Given bytes that became durable, it reports the batches and segment headers in them and skips everything else. An
//! incomplete batch is reported as invalid, because only complete batches should ever become durable. It also reads the
//! records of sorted segments and of segment summaries.
//!
//! The numeric offsets below are those of the field tables in `docs/internals/formats/batch.md`, `segment.md`,
//! `record.md` and `summary.md`.

use crate::kafka_batch;
use crate::members::Members;
use crate::payload::Label;
use std::ops::Range;
use std::sync::Arc;
use tidelog_sim::World;
use tidelog_types::{Fence, ResourceId};

/// A node and the number of one of its shards. Each shard has its own WAL.
pub(crate) type NodeShard = (u64, u32);

const PAGE_BYTES: usize = 4096;
pub(crate) const RECORD_HEADER_BYTES: usize = 64;
pub(crate) const BATCH_HEADER_BYTES: usize = 128;
/// The position of the first sorted segment. Lower positions are the LSNs of ordinary segments.
pub(crate) const FIRST_SORTED_POSITION: u64 = 1 << 62;
/// Record flags. If either is set, a 64-byte extension follows the record header.
const FLAG_EXTENDED: u8 = 1;
const FLAG_PREV_GENERATION: u8 = 2;
/// Batch flags: the batch was written by WAL recovery, and it is the last batch that the recovery wrote.
const BATCH_FLAG_OPEN: u32 = 1;
const BATCH_FLAG_DONE: u32 = 2;

/// The record kinds that the checkers distinguish (see `docs/internals/formats/record.md`).
pub(crate) mod kind {
    pub(crate) const DATA: u8 = 2;
    pub(crate) const SESSION_OPEN: u8 = 3;
    pub(crate) const LOG_START: u8 = 4;
    /// A membership change.
    pub(crate) const MEMBERS: u8 = 5;
    pub(crate) const ACQUIRE_WRITER: u8 = 6;
    pub(crate) const SEAL: u8 = 7;
    pub(crate) const DELETE: u8 = 8;
    pub(crate) const SETTINGS: u8 = 9;
    pub(crate) const CURSOR: u8 = 10;
    /// Copies of the records that have survived compaction.
    pub(crate) const CARRIED: u8 = 12;
    pub(crate) const SESSION_CLOSE: u8 = 13;
    pub(crate) const HARD_STATE: u8 = 64;
    pub(crate) const TRUNCATE: u8 = 65;
    pub(crate) const HIGH_WATER: u8 = 66;
    pub(crate) const LOW_WATER: u8 = 67;
    pub(crate) const SNAPSHOT_MARK: u8 = 68;
    pub(crate) const CHECKPOINT_CHUNK: u8 = 69;
    pub(crate) const CHECKPOINT_END: u8 = 70;
    /// The next `index` records are copies of existing entries.
    pub(crate) const MOVED: u8 = 71;
    pub(crate) const SUMMARY: u8 = 72;
    pub(crate) const PADDING: u8 = 73;
    /// The `count` entries from `index` on belong to the log, but their bytes are lost.
    pub(crate) const LOST: u8 = 74;
    /// No copy remains of the `count` entries from `index` on.
    pub(crate) const LOST_COPIES: u8 = 75;
    /// Like `LOST`, for a single entry that was a membership change.
    pub(crate) const LOST_MEMBERS: u8 = 76;
    /// A crash has torn the `count` lost entries from `index` on.
    pub(crate) const TORN: u8 = 85;
    /// A new replica begins (`JOINED`) or a replica has left (`LEFT`). Of earlier records, only the hard state counts.
    pub(crate) const JOINED: u8 = 77;
    pub(crate) const LEFT: u8 = 78;
    /// A snapshot point. With `SNAPSHOT_POINT` the log restarts after that entry; with `KNOWN_SNAPSHOT_POINT` the log
    /// already contains the entry.
    pub(crate) const SNAPSHOT_POINT: u8 = 79;
    pub(crate) const KNOWN_SNAPSHOT_POINT: u8 = 80;
    /// The partition's log is deleted, and the WAL drops all its state.
    pub(crate) const FORGET: u8 = 82;
    /// Begins an initial replica of a partition that was created after the bootstrap.
    pub(crate) const CREATED: u8 = 84;
    /// Kinds below this value are log entries. All others are control records.
    pub(crate) const FIRST_CONTROL: u8 = 64;

    /// Whether the record stands for entries whose bytes are lost.
    pub(crate) const fn is_lost(kind: u8) -> bool {
        matches!(kind, LOST | LOST_MEMBERS)
    }

    /// Whether the record only repeats other records or leaves their meaning unchanged: a move marker, a checkpoint,
    /// or a note of lost copies or of torn entries.
    pub(crate) const fn is_derived(kind: u8) -> bool {
        matches!(kind, CHECKPOINT_CHUNK | CHECKPOINT_END | MOVED | LOST_COPIES | TORN)
    }
}

/// Identifies one user record within a data entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct UserRecord {
    /// The record's header, if a simulated client wrote it.
    pub(crate) label: Option<Label>,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

impl UserRecord {
    pub(crate) fn of(record: &[u8]) -> UserRecord {
        UserRecord { label: Label::decode(record), len: record.len() as u32, crc: crc32c::crc32c(record) }
    }
}

/// A decoded WAL record: a log entry or a control record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(crate) kind: u8,
    pub(crate) partition: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) prev_generation: u64,
    /// The replicated timestamp of the entry.
    pub(crate) timestamp: u64,
    /// (session, sequence) of a data entry.
    pub(crate) session: Option<(u64, u64)>,
    /// The resource and the fencing token with which a data entry was appended.
    pub(crate) fence: Option<Fence>,
    /// The offset of the entry's first record, and the number of offsets that it takes.
    pub(crate) offset: u64,
    pub(crate) offset_count: u64,
    /// The seven integers of the header extension, whose meaning depends on `kind`. Zeros if there is no extension.
    pub(crate) extension: [u64; 7],
    /// The new members, if the entry is a membership change.
    pub(crate) members: Option<Arc<Members>>,
    /// The number of lost entries, if the record reports any.
    pub(crate) count: u64,
    /// The hash of the entire record.
    pub(crate) hash: u64,
    /// The record's length.
    pub(crate) bytes: u64,
    /// The user records in a data entry. Empty if the payload is not a valid batch.
    pub(crate) user_records: Arc<[UserRecord]>,
}

/// An intact WAL batch.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) epoch: u64,
    pub(crate) lsn: u64,
    /// The LSN of the preceding batch, or 0 for none.
    pub(crate) prev: u64,
    /// The LSN just after this batch.
    pub(crate) end: u64,
    /// The durable LSN of the epoch when the batch was submitted.
    pub(crate) durable: u64,
    /// The LSNs of the batches that end the two newest checkpoints, or 0 for none.
    pub(crate) checkpoint_lsns: (u64, u64),
    /// The offset of the footer. The zero padding before it begins at `records_end`.
    pub(crate) footer: u64,
    pub(crate) records_end: u64,
    /// Whether this is the last batch that WAL recovery wrote.
    pub(crate) ends_recovery: bool,
    /// Whether the WAL epoch is in use, that is, whether this batch is the last one of the recovery or a later one.
    pub(crate) in_use: bool,
    pub(crate) records: Vec<Record>,
}

/// A segment's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Segment {
    /// The LSN of the segment's first byte.
    pub(crate) base: u64,
    pub(crate) bytes: u64,
    pub(crate) epoch: u64,
    pub(crate) prev_epoch_end: u64,
}

/// An item that begins at a page boundary.
#[derive(Clone, Debug)]
pub(crate) enum Item {
    Batch(Batch),
    Segment(Segment),
    /// Bytes that begin like a batch but are not an intact batch, with the reason.
    Invalid(String),
}

/// Returns the shard whose directory contains `path`, or 0 for files that belong to the node itself.
pub(crate) fn shard_of(path: &str) -> u32 {
    let number = |part: &str| part.strip_prefix("shard-")?.parse().ok();
    path.split('/').find_map(number).unwrap_or(0)
}

/// The files of a shard, with their lengths.
pub(crate) fn files_of(world: &World, node: u64, shard: u32) -> Vec<(String, u64)> {
    let mut files = world.files(node);
    files.retain(|(path, _)| shard_of(path) == shard);
    files
}

/// Returns the path and base LSN of the segment file that contains `lsn`.
pub(crate) fn segment_file(world: &World, shard: NodeShard, lsn: u64) -> Option<(String, u64)> {
    files_of(world, shard.0, shard.1)
        .into_iter()
        .filter_map(|(path, bytes)| {
            let base = segment_base(&path)?;
            (base <= lsn && lsn < base + bytes).then_some((path, base))
        })
        .next_back()
}

/// Returns the base LSN in a segment's file name, or `None` for any other file.
pub(crate) fn segment_base(path: &str) -> Option<u64> {
    parse_position(path, ".wal")
}

/// Returns the position in a sorted segment's file name, or `None` for any other file.
pub(crate) fn sorted_position(path: &str) -> Option<u64> {
    parse_position(path, ".sorted")
}

/// Returns the position and the final path of a sorted segment, which may still have its temporary name.
pub(crate) fn sorted_or_unfinished(path: &str) -> Option<(u64, String)> {
    let unfinished = parse_position(path, ".tmp").filter(|position| *position >= FIRST_SORTED_POSITION);
    Some((unfinished.or(sorted_position(path))?, path.replace(".tmp", ".sorted")))
}

fn parse_position(path: &str, extension: &str) -> Option<u64> {
    let stem = path.rsplit('/').next()?.strip_suffix(extension)?;
    if stem.len() == 16 { u64::from_str_radix(stem, 16).ok() } else { None }
}

fn u32_at(bytes: &[u8], at: usize) -> u32 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |b| u32::from_le_bytes(*b))
}

fn u64_at(bytes: &[u8], at: usize) -> u64 {
    bytes.get(at..).and_then(<[u8]>::first_chunk).map_or(0, |b| u64::from_le_bytes(*b))
}

/// Returns all items in a range of pages.
pub(crate) fn items(bytes: &[u8]) -> Vec<Item> {
    items_at(bytes).into_iter().map(|(_, item)| item).collect()
}

/// Returns all items in a range of pages, each with its offset.
pub(crate) fn items_at(bytes: &[u8]) -> Vec<(usize, Item)> {
    let mut out = Vec::new();
    let mut at = 0;
    // The segment's base LSN is known only if the range includes the segment header.
    let mut base = None;
    while let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= PAGE_BYTES) {
        match &rest[..4] {
            b"TLba" => match decode_batch(rest) {
                // A misdirected write. The length in its header does not describe the bytes here.
                Ok(batch) if base.is_some_and(|base| batch.lsn != base + at as u64) => {
                    out.push((
                        at,
                        Item::Invalid(format!("batch at LSN {} is at the wrong position", batch.lsn)),
                    ));
                }
                Ok(batch) => {
                    let start = at;
                    at += usize::try_from(batch.end - batch.lsn).unwrap_or(PAGE_BYTES);
                    out.push((start, Item::Batch(batch)));
                    continue;
                }
                Err(reason) => out.push((at, Item::Invalid(reason))),
            },
            b"TLsg" if u32_at(rest, 4) == crc32c::crc32c(&rest[8..PAGE_BYTES]) => {
                let segment = Segment {
                    base: u64_at(rest, 40),
                    bytes: u64_at(rest, 48),
                    epoch: u64_at(rest, 56),
                    prev_epoch_end: u64_at(rest, 64),
                };
                base = Some(segment.base);
                out.push((at, Item::Segment(segment)));
            }
            _ => {}
        }
        at += PAGE_BYTES;
    }
    out
}

fn decode_batch(bytes: &[u8]) -> Result<Batch, String> {
    if u32_at(bytes, 4) != crc32c::crc32c(&bytes[8..BATCH_HEADER_BYTES]) {
        return Err("batch header checksum".into());
    }
    let flags = u32_at(bytes, 12);
    let lsn = u64_at(bytes, 40);
    let total_len = u32_at(bytes, 80) as usize;
    let footer_offset = u32_at(bytes, 84) as usize;
    let record_count = u32_at(bytes, 88);
    let body = bytes.get(..total_len).ok_or_else(|| format!("batch at LSN {lsn} is truncated"))?;
    let mut records = Vec::new();
    let mut at = BATCH_HEADER_BYTES;
    for _ in 0..record_count {
        let rest =
            body.get(at..footer_offset).ok_or_else(|| format!("batch at LSN {lsn} overruns its footer"))?;
        let (record, len) =
            decode_record(rest).map_err(|reason| format!("batch at LSN {lsn}, byte {at}: {reason}"))?;
        records.push(record);
        at += len;
    }
    Ok(Batch {
        epoch: u64_at(bytes, 32),
        lsn,
        prev: u64_at(bytes, 56),
        end: lsn + total_len as u64,
        durable: u64_at(bytes, 64),
        checkpoint_lsns: (u64_at(bytes, 72), u64_at(bytes, 112)),
        footer: footer_offset as u64,
        records_end: at as u64,
        ends_recovery: flags & BATCH_FLAG_DONE != 0,
        in_use: flags & BATCH_FLAG_DONE != 0 || flags & BATCH_FLAG_OPEN == 0,
        records,
    })
}

/// Decodes the record at the start of `bytes`. Returns it with its padded length.
pub(crate) fn decode_record(bytes: &[u8]) -> Result<(Record, usize), String> {
    let flags = bytes.get(14).copied().unwrap_or(0);
    let extended = flags & (FLAG_EXTENDED | FLAG_PREV_GENERATION) != 0;
    let header_len = if extended { 2 * RECORD_HEADER_BYTES } else { RECORD_HEADER_BYTES };
    let header = bytes.get(..header_len).ok_or("record header is truncated")?;
    if u32_at(header, 0) != crc32c::crc32c(&header[4..]) {
        return Err("record header checksum".into());
    }
    let payload_len = u32_at(header, 8) as usize;
    let payload = bytes.get(header_len..header_len + payload_len).ok_or("payload is truncated")?;
    let payload_crc = crc32c::crc32c(payload);
    let kind = header[12];
    // The payload of padding is arbitrary.
    if payload_crc != u32_at(header, 4) && (kind < kind::FIRST_CONTROL || kind == kind::SUMMARY) {
        return Err("payload checksum".into());
    }
    let session = (kind == kind::DATA && extended && u64_at(header, 64) != 0)
        .then(|| (u64_at(header, 64), u64_at(header, 72)));
    let fence = (kind == kind::DATA && extended)
        .then(|| u128::from(u64_at(header, 88)) << 64 | u128::from(u64_at(header, 80)))
        .and_then(ResourceId::new)
        .map(|resource| Fence { resource, token: u64_at(header, 96) });
    let default_prev_generation = if kind < kind::FIRST_CONTROL { u64_at(header, 32) } else { 0 };
    // Byte 15 is the payload's format: 0 for a single user record, 1 for length-prefixed records, and 2 for Kafka's.
    let user_records = match (kind, header[15]) {
        (kind::DATA, 0) => Arc::from([UserRecord {
            label: Label::decode(payload),
            len: payload_len as u32,
            crc: payload_crc,
        }]),
        (kind::DATA, 1) => split_framed(payload).unwrap_or_default().into(),
        (kind::DATA, 2) => split_kafka_batch(payload).collect(),
        _ => Arc::default(),
    };
    let len = (header_len + payload_len).next_multiple_of(RECORD_HEADER_BYTES);
    let record = Record {
        kind,
        bytes: len as u64,
        partition: u64_at(header, 16),
        index: u64_at(header, 24),
        generation: u64_at(header, 32),
        prev_generation: if flags & FLAG_PREV_GENERATION != 0 {
            u64_at(header, 120)
        } else {
            default_prev_generation
        },
        timestamp: u64_at(header, 48),
        session,
        fence,
        offset: u64_at(header, 40),
        offset_count: u32_at(header, 60).into(),
        extension: std::array::from_fn(|at| u64_at(header, 64 + 8 * at)),
        members: if kind == kind::MEMBERS { Members::decode(payload).map(Arc::new) } else { None },
        count: u64_at(header, 48),
        hash: u64::from(crc32c::crc32c(header)) << 32 | u64::from(payload_crc),
        user_records,
    };
    Ok((record, len))
}

/// Splits a payload in which each user record is prefixed with its length as a varint (seven bits per byte).
fn split_framed(mut payload: &[u8]) -> Option<Vec<UserRecord>> {
    let mut user_records = Vec::new();
    while !payload.is_empty() {
        let last_varint_byte = payload.iter().take(4).position(|byte| byte & 0x80 == 0)?;
        let (varint, rest) = payload.split_at(last_varint_byte + 1);
        let len = varint.iter().rev().fold(0, |len, byte| len << 7 | usize::from(byte & 0x7f));
        let (record, rest) = rest.split_at_checked(len)?;
        user_records.push(UserRecord::of(record));
        payload = rest;
    }
    Some(user_records)
}

/// Splits a Kafka batch. The length and the checksum of each record are those of its value.
fn split_kafka_batch(payload: &[u8]) -> impl Iterator<Item = UserRecord> {
    let records = kafka_batch::decode(0, payload).into_iter().flat_map(|batch| batch.records);
    records.map(|(_, record)| UserRecord {
        label: Some(record.label),
        ..UserRecord::of(&record.value.unwrap_or_default())
    })
}

/// Decodes all records, which must lie back to back in `bytes`.
pub(crate) fn decode_records(bytes: &[u8]) -> Result<Vec<Record>, String> {
    let mut out = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let (record, len) = decode_record(&bytes[at..])?;
        out.push(record);
        at += len;
    }
    Ok(out)
}

/// Returns the records of the sorted segment at `position` with their offsets: first the entries, then the chunks of
/// its summary. If the file was recycled, stale bytes may follow, and are ignored. The list ends early at any
/// corruption.
pub(crate) fn sorted_records(bytes: &[u8], position: u64) -> Vec<(u64, Record)> {
    let mut out = Vec::new();
    let mut at = 0;
    while let Some(Ok((record, len))) = bytes.get(at..).map(decode_record) {
        let is_summary_chunk = (record.kind, record.index) == (kind::SUMMARY, position);
        if !is_summary_chunk && record.kind >= kind::FIRST_CONTROL {
            break;
        }
        out.push((at as u64, record));
        if is_summary_chunk && is_last_summary_chunk(&bytes[at..]) {
            break;
        }
        at += len;
    }
    out
}

/// Returns the byte range of each record in a segment's summary file, or `None` if the summary is incomplete or
/// corrupt.
pub(crate) fn summary_records(bytes: &[u8]) -> Option<Vec<Range<u64>>> {
    let mut out = Vec::new();
    let mut at = 0;
    loop {
        let rest = bytes.get(at..)?;
        let (_, len) = decode_record(rest).ok().filter(|(record, _)| record.kind == kind::SUMMARY)?;
        out.push(at as u64..(at + len) as u64);
        if is_last_summary_chunk(rest) {
            return Some(out);
        }
        at += len;
    }
}

/// Rewrites a sorted segment or a summary so that it looks like a file of another cluster. Its records keep their
/// partitions, indexes and generations, and have valid checksums.
pub(crate) fn make_foreign(bytes: &mut [u8]) {
    let mut at = 0;
    while let Ok((record, len)) = decode_record(&bytes[at..]) {
        let header_len = if bytes[at + 14] & (FLAG_EXTENDED | FLAG_PREV_GENERATION) != 0 {
            2 * RECORD_HEADER_BYTES
        } else {
            RECORD_HEADER_BYTES
        };
        let (header, rest) = bytes[at..].split_at_mut(header_len);
        let payload = &mut rest[..u32_at(header, 8) as usize];
        // Change the id of the data directory in a summary, and the last byte of an entry.
        let payload_byte =
            if record.kind == kind::SUMMARY { payload.get_mut(16) } else { payload.last_mut() };
        // Also change byte 56 of the header, which is part of the cluster's id.
        for byte in payload_byte.into_iter().chain([&mut header[56]]) {
            *byte = byte.wrapping_add(1);
        }
        header[4..8].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let crc = crc32c::crc32c(&header[4..]);
        header[..4].copy_from_slice(&crc.to_le_bytes());
        at += len;
    }
}

/// Whether the record at the start of `bytes` is the last chunk of its summary.
fn is_last_summary_chunk(bytes: &[u8]) -> bool {
    // Compare the chunk's number, which counts from 0, with the number of chunks.
    u32_at(bytes, RECORD_HEADER_BYTES + 4).checked_add(1) == Some(u32_at(bytes, RECORD_HEADER_BYTES + 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Parses the bytes of the hex example in a format document.
    fn example(document: &str) -> Vec<u8> {
        let block = document.split("```hex\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let mut bytes = Vec::new();
        for line in block.lines() {
            let mut words = line.split_whitespace();
            bytes.resize(usize::from_str_radix(words.next().unwrap(), 16).unwrap(), 0);
            bytes.extend(words.map(|word| u8::from_str_radix(word, 16).unwrap()));
        }
        bytes
    }

    #[test]
    fn documented_examples_decode_as_documented() {
        let batch = example(include_str!("../../../../docs/internals/formats/batch.md"));
        let mut segment = example(include_str!("../../../../docs/internals/formats/segment.md"));
        let header_only = items(&segment);
        let is_documented = |s: &Segment| (s.base, s.epoch, s.prev_epoch_end) == (0x80_0000, 2, 0x3000);
        assert!(matches!(&header_only[..], [Item::Segment(s)] if is_documented(s)), "{header_only:?}");
        // The example batch belongs to the preceding segment, so patch the header's base LSN.
        segment[40..48].copy_from_slice(&0x40_0000u64.to_le_bytes());
        let crc = crc32c::crc32c(&segment[8..PAGE_BYTES]);
        segment[4..8].copy_from_slice(&crc.to_le_bytes());
        let with_batch_at = |at: usize| [&segment[..], &vec![0; at - segment.len()], &batch].concat();
        let misplaced = items(&with_batch_at(0x3000));
        assert!(matches!(misplaced.last(), Some(Item::Invalid(_))), "{misplaced:?}");
        let items = items(&with_batch_at(0x4000));
        assert!(matches!(items[0], Item::Segment(s) if s.base == 0x40_0000 && s.epoch == 2), "{items:?}");
        let Some(Item::Batch(batch)) = items.last() else { panic!("{items:?}") };
        assert_eq!((batch.epoch, batch.lsn, batch.prev, batch.end), (2, 0x40_4000, 0x40_2000, 0x40_6000));
        let kinds: Vec<_> =
            batch.records.iter().map(|r| (r.kind, r.partition, r.index, r.generation)).collect();
        assert_eq!(kinds, [(kind::HARD_STATE, 3, 1, 2), (kind::DATA, 3, 7, 2)]);
        assert_eq!(batch.records[1].session, Some((4, 9)));
        assert_eq!(batch.records[1].prev_generation, 1);
    }

    #[test]
    fn batch_with_changed_record_byte_is_invalid() {
        let good = example(include_str!("../../../../docs/internals/formats/batch.md"));
        for at in (0..BATCH_HEADER_BYTES + 192).filter(|at| !(4..8).contains(at)) {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            let is_intact = items(&bad).iter().any(|item| matches!(item, Item::Batch(_)));
            // The checkers ignore the footer and the zero padding after a payload.
            assert!(!is_intact || at >= BATCH_HEADER_BYTES + 192 - 59, "byte {at}");
        }
    }

    #[test]
    fn sorted_segment_ends_with_its_summary() {
        let encode_record = |kind: u8, index: u64, payload: &[u8]| {
            let mut bytes = [&[0; RECORD_HEADER_BYTES], payload].concat();
            bytes[4..8].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
            (bytes[8], bytes[12]) = (payload.len() as u8, kind);
            bytes[24..32].copy_from_slice(&index.to_le_bytes());
            let crc = crc32c::crc32c(&bytes[4..RECORD_HEADER_BYTES]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            bytes.resize(bytes.len().next_multiple_of(RECORD_HEADER_BYTES), 0);
            bytes
        };
        let summary = encode_record(
            kind::SUMMARY,
            FIRST_SORTED_POSITION,
            &example(include_str!("../../../../docs/internals/formats/summary.md")),
        );
        let [one, two, stale] = [7, 8, 9].map(|index| encode_record(kind::DATA, index, b"payload"));
        let mut file = [&one[..], &two, &summary, &stale].concat();
        let found = |file: &[u8]| {
            Vec::from_iter(
                sorted_records(file, FIRST_SORTED_POSITION).iter().map(|(at, record)| (*at, record.index)),
            )
        };
        assert_eq!(found(&file), [(0, 7), (128, 8), (256, FIRST_SORTED_POSITION)]);
        // Corrupt the payload of the second entry.
        file[200 - 4] ^= 1;
        assert_eq!(found(&file), [(0, 7)]);
        assert_eq!(summary_records(&summary).map(|records| records.len()), Some(1));
        assert_eq!(summary_records(&summary[..100]), None);
    }

    #[test]
    fn unrecognized_pages_are_skipped() {
        assert!(items(&[0; 3 * PAGE_BYTES]).is_empty());
        assert!(items(b"TLba").is_empty());
        let mut page = vec![0; PAGE_BYTES];
        page[..4].copy_from_slice(b"TLba");
        assert!(matches!(items(&page)[..], [Item::Invalid(_)]));
    }
}
