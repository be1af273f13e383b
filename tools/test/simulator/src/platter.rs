//! A small reader of the WAL's format. It is written from `docs/formats` and shares no code with the WAL. The checkers
//! see disks only through it.
//!
//! It gets bytes that became durable, and reports the batches and segment headers in them. Other bytes are
//! skipped. An incomplete batch is reported as such, because only whole batches should ever become durable. It also
//! reads the records of sorted files and summaries.

use crate::members::Members;
use crate::payload::Label;
use std::ops::Range;
use std::sync::Arc;
use tidelog_sim::World;
use tidelog_types::{Fence, ResourceId};

const PAGE: usize = 4096;
const HEAD: usize = 64;
const BATCH_HEAD: usize = 128;
/// The position of the first sorted file.
pub(crate) const SORTED_FROM: u64 = 1 << 62;
/// Flags of a record. With either, the extension follows the header.
const EXTENDED: u8 = 1;
const PREVIOUS: u8 = 2;

/// Kinds of records that the checkers tell apart (`docs/formats/record.md`).
pub(crate) mod kind {
    pub(crate) const NOOP: u8 = 1;
    pub(crate) const DATA: u8 = 2;
    pub(crate) const SESSION_OPEN: u8 = 3;
    pub(crate) const LOG_START: u8 = 4;
    /// An entry that changes the members.
    pub(crate) const MEMBERS: u8 = 5;
    pub(crate) const TAKE_OVER: u8 = 6;
    pub(crate) const SEAL: u8 = 7;
    pub(crate) const DELETE: u8 = 8;
    pub(crate) const SETTINGS: u8 = 9;
    pub(crate) const CURSOR: u8 = 10;
    pub(crate) const HARD_STATE: u8 = 64;
    pub(crate) const TRUNCATE: u8 = 65;
    pub(crate) const HIGH_WATER: u8 = 66;
    pub(crate) const LOW_WATER: u8 = 67;
    pub(crate) const SNAPSHOT_MARK: u8 = 68;
    pub(crate) const CHECKPOINT_CHUNK: u8 = 69;
    pub(crate) const CHECKPOINT_END: u8 = 70;
    /// The next `index` records are copies of entries.
    pub(crate) const MOVED: u8 = 71;
    pub(crate) const SUMMARY: u8 = 72;
    pub(crate) const PADDING: u8 = 73;
    /// `count` entries from `index` on are in the log, and their bytes are lost.
    pub(crate) const LOST: u8 = 74;
    /// No copy is left of the `count` entries from `index` on.
    pub(crate) const LOST_COPIES: u8 = 75;
    /// Like `LOST`, for one entry that changed the members.
    pub(crate) const LOST_MEMBERS: u8 = 76;
    /// A new replica begins (`JOINED`) or a replica has left (`LEFT`). Of earlier records, only the hard state counts.
    pub(crate) const JOINED: u8 = 77;
    pub(crate) const LEFT: u8 = 78;
    /// A base. With `BASE` the log restarts after the entry; with `KNOWN_BASE` the log already has that entry.
    pub(crate) const BASE: u8 = 79;
    pub(crate) const KNOWN_BASE: u8 = 80;
    /// The partition's log is deleted, and the WAL drops all its state.
    pub(crate) const FORGET: u8 = 82;
    /// An initial replica of a created partition begins.
    pub(crate) const CREATED: u8 = 84;
    /// Kinds below this value are entries.
    pub(crate) const ENTRIES: u8 = 64;

    /// Whether the record stands for entries whose bytes are lost.
    pub(crate) const fn is_lost(kind: u8) -> bool {
        matches!(kind, LOST | LOST_MEMBERS)
    }

    /// Whether the record only repeats other records or leaves their meaning unchanged: a move marker, a checkpoint,
    /// or a note of lost copies.
    pub(crate) const fn is_derived(kind: u8) -> bool {
        matches!(kind, CHECKPOINT_CHUNK | CHECKPOINT_END | MOVED | LOST_COPIES)
    }
}

/// One record of a user, within a data entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Piece {
    /// Its append, if it came from a simulated client.
    pub(crate) label: Option<Label>,
    pub(crate) len: u32,
    pub(crate) crc: u32,
}

impl Piece {
    pub(crate) fn of(record: &[u8]) -> Piece {
        Piece { label: Label::of(record), len: record.len() as u32, crc: crc32c::crc32c(record) }
    }
}

/// A decoded record.
#[derive(Clone, Debug, Default)]
pub(crate) struct Record {
    pub(crate) kind: u8,
    pub(crate) partition: u64,
    pub(crate) index: u64,
    pub(crate) generation: u64,
    pub(crate) prev_generation: u64,
    /// Replicated time.
    pub(crate) timestamp: u64,
    /// (session, sequence) of a data entry.
    pub(crate) session: Option<(u64, u64)>,
    /// The fence of a data entry.
    pub(crate) fence: Option<Fence>,
    /// The offset of the entry's first record, and the number of offsets that it takes.
    pub(crate) offset: u64,
    pub(crate) offsets: u64,
    /// The numbers of the extension, or zeros.
    pub(crate) numbers: [u64; 7],
    /// The new members, if the entry is a membership change.
    pub(crate) members: Option<Arc<Members>>,
    /// The number of lost entries, if the record reports any.
    pub(crate) count: u64,
    /// The hash of the whole record.
    pub(crate) hash: u64,
    /// The record's length.
    pub(crate) bytes: u64,
    /// The users' records in a data entry. It is empty if the payload is no batch.
    pub(crate) pieces: Arc<[Piece]>,
}

/// A whole batch.
#[derive(Clone, Debug)]
pub(crate) struct Batch {
    pub(crate) epoch: u64,
    pub(crate) lsn: u64,
    pub(crate) prev: u64,
    pub(crate) end: u64,
    /// The durable LSN of the epoch when the batch was submitted.
    pub(crate) durable: u64,
    /// The LSNs of the batches that end the two newest checkpoints, or 0 for none.
    pub(crate) named: (u64, u64),
    /// The offset of the footer. The zeros before it begin at `records_end`.
    pub(crate) footer: u64,
    pub(crate) records_end: u64,
    /// Whether this is the last batch of an opening.
    pub(crate) done: bool,
    /// Whether the epoch is in use: the batch is the last one of the opening, or a later one.
    pub(crate) in_use: bool,
    pub(crate) records: Vec<Record>,
}

/// A segment's header.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Segment {
    pub(crate) base: u64,
    pub(crate) bytes: u64,
    pub(crate) epoch: u64,
    pub(crate) prev_epoch_end: u64,
}

/// An item that begins at a page.
#[derive(Clone, Debug)]
pub(crate) enum Item {
    Batch(Batch),
    Segment(Segment),
    /// Bytes that begin like a batch but are not an intact one.
    Broken(String),
}

/// The shard in whose directory a file lies; 0 for those of the whole node.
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

/// Returns the base LSN in a segment's file name, or `None` for any other file.
pub(crate) fn segment_base(path: &str) -> Option<u64> {
    position(path, ".wal")
}

/// Returns the position in a sorted file's name, or `None` for any other file.
pub(crate) fn sorted_position(path: &str) -> Option<u64> {
    position(path, ".sorted")
}

/// Returns the position and the final path of a sorted file, which may still have its temporary name.
pub(crate) fn sorted_or_unfinished(path: &str) -> Option<(u64, String)> {
    let unfinished = position(path, ".tmp").filter(|position| *position >= SORTED_FROM);
    Some((unfinished.or(sorted_position(path))?, path.replace(".tmp", ".sorted")))
}

fn position(path: &str, extension: &str) -> Option<u64> {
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
    // Known only if the range includes the segment's header.
    let mut base = None;
    while let Some(rest) = bytes.get(at..).filter(|rest| rest.len() >= PAGE) {
        match &rest[..4] {
            b"TLba" => match batch(rest) {
                // A misdirected write. The length in its header does not describe the bytes here.
                Ok(batch) if base.is_some_and(|base| batch.lsn != base + at as u64) => {
                    out.push((at, Item::Broken(format!("batch at LSN {} lies elsewhere", batch.lsn))));
                }
                Ok(batch) => {
                    let start = at;
                    at += usize::try_from(batch.end - batch.lsn).unwrap_or(PAGE);
                    out.push((start, Item::Batch(batch)));
                    continue;
                }
                Err(why) => out.push((at, Item::Broken(why))),
            },
            b"TLsg" if u32_at(rest, 4) == crc32c::crc32c(&rest[8..PAGE]) => {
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
        at += PAGE;
    }
    out
}

fn batch(bytes: &[u8]) -> Result<Batch, String> {
    if u32_at(bytes, 4) != crc32c::crc32c(&bytes[8..BATCH_HEAD]) {
        return Err("batch header checksum".into());
    }
    let (flags, lsn) = (u32_at(bytes, 12), u64_at(bytes, 40));
    let (total, footer, count) = (u32_at(bytes, 80) as usize, u32_at(bytes, 84) as usize, u32_at(bytes, 88));
    let body = bytes.get(..total).ok_or_else(|| format!("batch at LSN {lsn} is cut short"))?;
    let mut records = Vec::new();
    let mut at = BATCH_HEAD;
    for _ in 0..count {
        let rest = body.get(at..footer).ok_or_else(|| format!("batch at LSN {lsn} overruns its footer"))?;
        let (record, len) = record(rest).map_err(|why| format!("batch at LSN {lsn}, byte {at}: {why}"))?;
        records.push(record);
        at += len;
    }
    Ok(Batch {
        epoch: u64_at(bytes, 32),
        lsn,
        prev: u64_at(bytes, 56),
        end: lsn + total as u64,
        durable: u64_at(bytes, 64),
        named: (u64_at(bytes, 72), u64_at(bytes, 112)),
        footer: footer as u64,
        records_end: at as u64,
        done: flags & 2 != 0,
        in_use: flags & 2 != 0 || flags & 1 == 0,
        records,
    })
}

/// The record at the start of `bytes`, and its length.
pub(crate) fn record(bytes: &[u8]) -> Result<(Record, usize), String> {
    let flags = bytes.get(14).copied().unwrap_or(0);
    let extended = flags & (EXTENDED | PREVIOUS) != 0;
    let head_len = if extended { 2 * HEAD } else { HEAD };
    let head = bytes.get(..head_len).ok_or("record header is cut short")?;
    if u32_at(head, 0) != crc32c::crc32c(&head[4..]) {
        return Err("record header checksum".into());
    }
    let payload_len = u32_at(head, 8) as usize;
    let payload = bytes.get(head_len..head_len + payload_len).ok_or("payload is cut short")?;
    let payload_crc = crc32c::crc32c(payload);
    let kind = head[12];
    // The payload of padding is arbitrary.
    if payload_crc != u32_at(head, 4) && (kind < kind::ENTRIES || kind == kind::SUMMARY) {
        return Err("payload checksum".into());
    }
    let session = (kind == kind::DATA && extended && u64_at(head, 64) != 0)
        .then(|| (u64_at(head, 64), u64_at(head, 72)));
    let fence = (kind == kind::DATA && extended)
        .then(|| u128::from(u64_at(head, 88)) << 64 | u128::from(u64_at(head, 80)))
        .and_then(ResourceId::new)
        .map(|resource| Fence { resource, token: u64_at(head, 96) });
    let usual = if kind < kind::ENTRIES { u64_at(head, 32) } else { 0 };
    let pieces = match (kind, head[15]) {
        (kind::DATA, 0) => {
            Arc::from([Piece { label: Label::of(payload), len: payload_len as u32, crc: payload_crc }])
        }
        (kind::DATA, 1) => framed(payload).unwrap_or_default().into(),
        _ => Arc::default(),
    };
    let len = (head_len + payload_len).next_multiple_of(HEAD);
    let record = Record {
        kind,
        bytes: len as u64,
        partition: u64_at(head, 16),
        index: u64_at(head, 24),
        generation: u64_at(head, 32),
        prev_generation: if flags & PREVIOUS != 0 { u64_at(head, 120) } else { usual },
        timestamp: u64_at(head, 48),
        session,
        fence,
        offset: u64_at(head, 40),
        offsets: u32_at(head, 60).into(),
        numbers: std::array::from_fn(|at| u64_at(head, 64 + 8 * at)),
        members: if kind == kind::MEMBERS { Members::decode(payload).map(Arc::new) } else { None },
        count: u64_at(head, 48),
        hash: u64::from(crc32c::crc32c(head)) << 32 | u64::from(payload_crc),
        pieces,
    };
    Ok((record, len))
}

/// Splits a payload in which each record has its length in front, in groups of seven bits.
fn framed(mut payload: &[u8]) -> Option<Vec<Piece>> {
    let mut pieces = Vec::new();
    while !payload.is_empty() {
        let last = payload.iter().take(4).position(|byte| byte & 0x80 == 0)?;
        let (length, rest) = payload.split_at(last + 1);
        let len = length.iter().rev().fold(0, |len, byte| len << 7 | usize::from(byte & 0x7f));
        let (record, rest) = rest.split_at_checked(len)?;
        pieces.push(Piece::of(record));
        payload = rest;
    }
    Some(pieces)
}

/// All records that lie back to back in `bytes`.
pub(crate) fn records(bytes: &[u8]) -> Result<Vec<Record>, String> {
    let mut out = Vec::new();
    let mut at = 0;
    while at < bytes.len() {
        let (record, len) = record(&bytes[at..])?;
        out.push(record);
        at += len;
    }
    Ok(out)
}

/// The records of the sorted file at `position` with their offsets: the entries, and then the pieces of its summary. The
/// old bytes of a spare may follow these. The list ends at any damage.
pub(crate) fn sorted_records(bytes: &[u8], position: u64) -> Vec<(u64, Record)> {
    let (mut out, mut at) = (Vec::new(), 0);
    while let Some(Ok((record, len))) = bytes.get(at..).map(record) {
        let is_piece = (record.kind, record.index) == (kind::SUMMARY, position);
        if !is_piece && record.kind >= kind::ENTRIES {
            break;
        }
        out.push((at as u64, record));
        if is_piece && is_last_piece(&bytes[at..]) {
            break;
        }
        at += len;
    }
    out
}

/// The bytes of each record in the file of a segment's summary, or `None` if the summary is not whole.
pub(crate) fn summary_records(bytes: &[u8]) -> Option<Vec<Range<u64>>> {
    let (mut out, mut at) = (Vec::new(), 0);
    loop {
        let rest = bytes.get(at..)?;
        let (_, len) = record(rest).ok().filter(|(record, _)| record.kind == kind::SUMMARY)?;
        out.push(at as u64..(at + len) as u64);
        if is_last_piece(rest) {
            return Some(out);
        }
        at += len;
    }
}

/// Turns a sorted file or a summary into one that another cluster could have written. Its records keep their partitions, indexes
/// and generations, and have valid checksums.
pub(crate) fn make_foreign(bytes: &mut [u8]) {
    let mut at = 0;
    while let Ok((found, len)) = record(&bytes[at..]) {
        let head_len = if bytes[at + 14] & (EXTENDED | PREVIOUS) != 0 { 2 * HEAD } else { HEAD };
        let (head, rest) = bytes[at..].split_at_mut(head_len);
        let payload = &mut rest[..u32_at(head, 8) as usize];
        // Change the id of the data directory in a summary, and the last byte of an entry.
        let changed = if found.kind == kind::SUMMARY { payload.get_mut(16) } else { payload.last_mut() };
        for byte in changed.into_iter().chain([&mut head[56]]) {
            *byte = byte.wrapping_add(1);
        }
        head[4..8].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
        let crc = crc32c::crc32c(&head[4..]);
        head[..4].copy_from_slice(&crc.to_le_bytes());
        at += len;
    }
}

/// Whether the record at the start of `bytes` is the last piece of its summary.
fn is_last_piece(bytes: &[u8]) -> bool {
    u32_at(bytes, HEAD + 4).checked_add(1) == Some(u32_at(bytes, HEAD + 8))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The bytes of a document's worked example.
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
    fn the_documents_examples_say_what_the_documents_say() {
        let batch = example(include_str!("../../../../docs/formats/batch.md"));
        let mut segment = example(include_str!("../../../../docs/formats/segment.md"));
        let alone = items(&segment);
        let is_there = |s: &Segment| (s.base, s.epoch, s.prev_epoch_end) == (0x80_0000, 2, 0x3000);
        assert!(matches!(&alone[..], [Item::Segment(s)] if is_there(s)), "{alone:?}");
        // The batch lies in the segment before that one.
        segment[40..48].copy_from_slice(&0x40_0000u64.to_le_bytes());
        let crc = crc32c::crc32c(&segment[8..PAGE]);
        segment[4..8].copy_from_slice(&crc.to_le_bytes());
        let place = |at: usize| [&segment[..], &vec![0; at - segment.len()], &batch].concat();
        let elsewhere = items(&place(0x3000));
        assert!(matches!(elsewhere.last(), Some(Item::Broken(_))), "{elsewhere:?}");
        let items = items(&place(0x4000));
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
    fn a_batch_with_any_changed_byte_of_its_records_is_not_whole() {
        let good = example(include_str!("../../../../docs/formats/batch.md"));
        for at in (0..BATCH_HEAD + 192).filter(|at| !(4..8).contains(at)) {
            let mut bad = good.clone();
            bad[at] ^= 0x10;
            let whole = items(&bad).iter().any(|item| matches!(item, Item::Batch(_)));
            // The footer, and zeros behind a payload, are not the checkers' business.
            assert!(!whole || at >= BATCH_HEAD + 192 - 59, "byte {at}");
        }
    }

    #[test]
    fn a_sorted_file_ends_with_its_summary() {
        let framed = |kind: u8, index: u64, payload: &[u8]| {
            let mut bytes = [&[0; HEAD], payload].concat();
            bytes[4..8].copy_from_slice(&crc32c::crc32c(payload).to_le_bytes());
            (bytes[8], bytes[12]) = (payload.len() as u8, kind);
            bytes[24..32].copy_from_slice(&index.to_le_bytes());
            let crc = crc32c::crc32c(&bytes[4..HEAD]);
            bytes[..4].copy_from_slice(&crc.to_le_bytes());
            bytes.resize(bytes.len().next_multiple_of(HEAD), 0);
            bytes
        };
        let summary =
            framed(kind::SUMMARY, SORTED_FROM, &example(include_str!("../../../../docs/formats/summary.md")));
        let [one, two, stale] = [7, 8, 9].map(|index| framed(kind::DATA, index, b"payload"));
        let mut file = [&one[..], &two, &summary, &stale].concat();
        let found = |file: &[u8]| {
            Vec::from_iter(sorted_records(file, SORTED_FROM).iter().map(|(at, record)| (*at, record.index)))
        };
        assert_eq!(found(&file), [(0, 7), (128, 8), (256, SORTED_FROM)]);
        file[200 - 4] ^= 1;
        assert_eq!(found(&file), [(0, 7)]);
        assert_eq!(summary_records(&summary).map(|records| records.len()), Some(1));
        assert_eq!(summary_records(&summary[..100]), None);
    }

    #[test]
    fn what_is_neither_is_passed_over() {
        assert!(items(&[0; 3 * PAGE]).is_empty());
        assert!(items(b"TLba").is_empty());
        let mut page = vec![0; PAGE];
        page[..4].copy_from_slice(b"TLba");
        assert!(matches!(items(&page)[..], [Item::Broken(_)]));
    }
}
