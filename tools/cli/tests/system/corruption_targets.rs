//! Locates each kind of on-disk structure in a node's files, as a target for the corruption tests.
//!
//! The WAL is read with `wal dump`. Headers and footers, which a dump does not show, are located according to the
//! formats in `docs/internals/formats`. This module does not know which data is still live, so every batch is a target,
//! except for batches that a corruption report would not identify by their own offset.
//!
//! The WAL's segment files hold batches: a header, records, and a footer that lists those records. A running node may
//! *reclaim* a segment that it no longer needs at any time, which removes the file.

use crate::clock::wait_for;
use crate::command::tidelog;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// The distance between the two copies of a segment header, and of the identity.
const PAGE_BYTES: u64 = 4096;
/// The sizes of the segment header and the batch header, without the zeros at their ends.
const SEGMENT_HEADER_BYTES: u64 = 76;
const BATCH_HEADER_BYTES: u64 = 120;
const RECORD_HEADER_BYTES: u64 = 64;
const FOOTER_HEADER_BYTES: u64 = 64;
const SPAN_BYTES: u64 = 40;

/// A kind of on-disk structure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Kind {
    /// The first of the two copies in the identity file, which records the node and the cluster of a data directory.
    IdentityFirstCopy,
    IdentitySecondCopy,
    SegmentHeader,
    /// The second copy of a segment's header.
    SegmentHeaderCopy,
    BatchHeader,
    RecordHeader,
    Payload,
    /// The part of a batch footer that lists the contents of its own batch.
    FooterOwn,
    /// The part of a batch footer that repeats the contents of the previous batch.
    FooterEcho,
    /// A record with a replica's generation and vote.
    HardState,
    /// The empty entry with which a leader begins its generation.
    NoOp,
    /// A record with a partition's high-water mark.
    HighWater,
    /// The index of a segment's entries, which is stored in a separate file.
    Summary,
    /// A part of a checkpoint.
    CheckpointChunk,
    /// The record that completes a checkpoint.
    CheckpointEnd,
    /// A batch that was written during WAL recovery.
    RecoveryBatch,
    /// The last batch of an earlier WAL epoch.
    LastBatchOfEpoch,
    /// The last batch of the WAL.
    LastBatch,
}

/// The bytes of one structure, excluding zero padding that is not checked.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) file: PathBuf,
    pub(crate) bytes: Range<u64>,
    /// The offset that a corruption report would give: that of the enclosing batch, or else that of the structure.
    pub(crate) reported_offset: u64,
}

pub(crate) type Targets = BTreeMap<Kind, Vec<Target>>;

/// Returns the targets in a data directory.
pub(crate) fn find_targets(data_dir: &Path) -> Targets {
    wait_for("a scan during which the node reclaims no segment", || scan(data_dir))
}

/// Returns `None` if the node reclaims a segment during the scan.
fn scan(data_dir: &Path) -> Option<Targets> {
    let output =
        tidelog(&["wal", "dump", "--output", "json", "--payload", "none", data_dir.to_str().expect("UTF-8")]);
    let mut targets = Targets::new();
    let identity = data_dir.join("identity");
    for (kind, offset) in [(Kind::IdentityFirstCopy, 0), (Kind::IdentitySecondCopy, PAGE_BYTES)] {
        // The first 64 bytes of each copy are enough as a target.
        let target = Target { file: identity.clone(), bytes: offset..offset + 64, reported_offset: offset };
        targets.entry(kind).or_default().push(target);
    }
    let lines = output.json();
    let mut prev_epoch = None;
    let mut last_batch: Option<(PathBuf, u64)> = None;
    // `unreported_batches` lists the batches that a corruption report would not identify by their own offset.
    let mut segment_end_lsn = 0;
    let mut next_batch_offset = 0;
    let mut unreported_batches = Vec::new();
    for line in &lines {
        let file = || PathBuf::from(line["file"].as_str().expect("a path"));
        let number = |field: &str| line[field].as_u64().expect("a number");
        let mut add_target = |kind, file: PathBuf, bytes: Range<u64>, offset| {
            targets.entry(kind).or_default().push(Target { file, bytes, reported_offset: offset });
        };
        match line["event"].as_str().expect("an event") {
            "segment" => {
                // If the segment that records where an epoch ends has been reclaimed, the dump shows one batch past
                // that end. That batch is not part of the WAL. The end is a 64-bit field at byte 64 of the segment
                // header.
                let prev_epoch_end_lsn = read_u32_le(&file(), 64)? | read_u32_le(&file(), 68)? << 32;
                if prev_epoch != Some(number("epoch")) && prev_epoch_end_lsn > segment_end_lsn {
                    unreported_batches.extend(last_batch.clone());
                }
                // The first batch follows the two pages with the copies of the header.
                (segment_end_lsn, next_batch_offset) = (number("base_lsn") + number("bytes"), 2 * PAGE_BYTES);
                add_target(Kind::SegmentHeader, file(), 0..SEGMENT_HEADER_BYTES, 0);
                add_target(
                    Kind::SegmentHeaderCopy,
                    file(),
                    PAGE_BYTES..PAGE_BYTES + SEGMENT_HEADER_BYTES,
                    PAGE_BYTES,
                );
            }
            "batch" => {
                let offset = number("offset");
                // If the dump skipped bytes before this batch, the previous header is already corrupt. A corrupt header
                // directly after it would be reported together with it, as one range.
                if std::mem::replace(&mut next_batch_offset, offset + number("bytes")) != offset {
                    unreported_batches.push((file(), offset));
                }
                if prev_epoch.is_some_and(|epoch| epoch != number("epoch"))
                    && let Some((file, offset)) = last_batch.take()
                {
                    add_target(Kind::LastBatchOfEpoch, file, offset..offset + BATCH_HEADER_BYTES, offset);
                }
                prev_epoch = Some(number("epoch"));
                add_target(Kind::BatchHeader, file(), offset..offset + BATCH_HEADER_BYTES, offset);
                if line["flags"].as_array().is_some_and(|flags| flags.contains(&"open".into())) {
                    add_target(Kind::RecoveryBatch, file(), offset..offset + BATCH_HEADER_BYTES, offset);
                }
                if line["footer"] == true {
                    let (own_spans, echo) = footer_ranges(&file(), offset)?;
                    add_target(Kind::FooterOwn, file(), own_spans, offset);
                    if !echo.is_empty() {
                        add_target(Kind::FooterEcho, file(), echo, offset);
                    }
                }
                last_batch = Some((file(), offset));
            }
            "record" => {
                let offset = number("offset");
                // Summaries and sorted segments have no batches, so corruption in them is reported at the record's
                // offset.
                let reported_offset = last_batch
                    .as_ref()
                    .filter(|(batch_file, _)| *batch_file == file())
                    .map_or(offset, |(_, batch_offset)| *batch_offset);
                // The optional header extension, which is as long as the header, is not a target.
                let header = offset..offset + RECORD_HEADER_BYTES;
                let payload_start = offset
                    + RECORD_HEADER_BYTES
                    + if has_extension(&file(), offset)? { RECORD_HEADER_BYTES } else { 0 };
                let payload = payload_start..payload_start + number("payload_bytes");
                match line["kind"].as_str().expect("a kind") {
                    "data" => {
                        add_target(Kind::RecordHeader, file(), header, reported_offset);
                        add_target(Kind::Payload, file(), payload, reported_offset);
                    }
                    "hard_state" => add_target(Kind::HardState, file(), header, reported_offset),
                    "noop" => add_target(Kind::NoOp, file(), header, reported_offset),
                    "high_water" => add_target(Kind::HighWater, file(), header, reported_offset),
                    "summary" => add_target(Kind::Summary, file(), payload, reported_offset),
                    "checkpoint_chunk" => add_target(Kind::CheckpointChunk, file(), payload, reported_offset),
                    "checkpoint_end" => add_target(Kind::CheckpointEnd, file(), payload, reported_offset),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    if let Some((file, offset)) = last_batch {
        targets.entry(Kind::LastBatch).or_default().push(Target {
            file,
            bytes: offset..offset + BATCH_HEADER_BYTES,
            reported_offset: offset,
        });
    }
    targets.retain(|_, kind_targets| {
        kind_targets.retain(|target| {
            !target.bytes.is_empty()
                && !unreported_batches.contains(&(target.file.clone(), target.reported_offset))
        });
        !kind_targets.is_empty()
    });
    Some(targets)
}

/// Reads a little-endian 32-bit field. Returns `None` if the node has reclaimed the file.
fn read_u32_le(file: &Path, offset: u64) -> Option<u64> {
    let mut bytes = [0; 4];
    open(file)?.read_exact_at(&mut bytes, offset).expect("a read");
    Some(u64::from(u32::from_le_bytes(bytes)))
}

/// Opens a file. Returns `None` if the node has reclaimed it.
fn open(file: &Path) -> Option<std::fs::File> {
    match std::fs::OpenOptions::new().read(true).write(true).open(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        opened => Some(opened.expect("the file")),
    }
}

/// Returns two ranges of a batch's footer: its header with the batch's own spans, and the echo, which repeats the spans
/// of the previous batch. A span describes a range of records in a batch.
fn footer_ranges(file: &Path, batch_offset: u64) -> Option<(Range<u64>, Range<u64>)> {
    // Byte 84 of the batch header has the footer's offset. Bytes 40 and 44 of the footer have the numbers of own and of
    // echoed spans.
    let footer_offset = batch_offset + read_u32_le(file, batch_offset + 84)?;
    let own_end = footer_offset + FOOTER_HEADER_BYTES + SPAN_BYTES * read_u32_le(file, footer_offset + 40)?;
    Some((footer_offset..own_end, own_end..own_end + SPAN_BYTES * read_u32_le(file, footer_offset + 44)?))
}

fn has_extension(file: &Path, record_offset: u64) -> Option<bool> {
    // The flags are in byte 14. If any flag is set, the header has an extension.
    Some((read_u32_le(file, record_offset + 12)? >> 16) & 0xff != 0)
}

/// Flips one bit.
pub(crate) fn flip(file: &Path, offset: u64, bit: u32) {
    try_flip(file, offset, bit).expect("the file");
}

/// Flips one bit. Returns `None` if the node has reclaimed the file.
pub(crate) fn try_flip(file: &Path, offset: u64, bit: u32) -> Option<()> {
    let handle = open(file)?;
    let mut byte = [0];
    handle.read_exact_at(&mut byte, offset).expect("a read");
    byte[0] ^= 1 << bit;
    handle.write_all_at(&byte, offset).expect("a write");
    Some(())
}
