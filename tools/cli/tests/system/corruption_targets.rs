//! Locates each kind of on-disk structure in a node's files, as a target for the corruption tests.
//!
//! The WAL is read with `wal dump`. Headers and footers, which a dump does not show, are located according to the
//! formats in `docs/formats`. This module does not know which data is still live, so every batch is a target, except
//! for batches that a corruption report would not identify by their own offset.

use crate::clock::wait_for;
use crate::command::tidelog;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A kind of on-disk structure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Kind {
    IdentityFirstCopy,
    IdentitySecondCopy,
    SegmentHeader,
    SegmentHeaderCopy,
    BatchHeader,
    RecordHeader,
    Payload,
    /// The part of a batch footer that lists the contents of its own batch.
    FooterOwn,
    /// The part of a batch footer that repeats the contents of the previous batch.
    FooterEcho,
    HardState,
    NoOp,
    HighWater,
    Summary,
    CheckpointChunk,
    CheckpointEnd,
    /// A batch that was written during WAL recovery.
    RecoveryBatch,
    /// The last batch of an earlier WAL epoch, that is, of an earlier run of the node.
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
    for (kind, offset) in [(Kind::IdentityFirstCopy, 0), (Kind::IdentitySecondCopy, 4096)] {
        let target = Target { file: identity.clone(), bytes: offset..offset + 64, reported_offset: offset };
        targets.entry(kind).or_default().push(target);
    }
    let lines = output.json();
    let mut prev_epoch = None;
    let mut last_batch: Option<(PathBuf, u64)> = None;
    let (mut segment_end, mut next_offset, mut unreported) = (0, 0, Vec::new());
    for line in &lines {
        let file = || PathBuf::from(line["file"].as_str().expect("a path"));
        let number = |field: &str| line[field].as_u64().expect("a number");
        let mut add = |kind, file: PathBuf, bytes: Range<u64>, offset| {
            targets.entry(kind).or_default().push(Target { file, bytes, reported_offset: offset });
        };
        match line["event"].as_str().expect("an event") {
            "segment" => {
                // If the segment that records where an epoch ends has been reclaimed, the dump shows one batch past
                // that end.
                let prev_epoch_end = read_u32_le(&file(), 64)? | read_u32_le(&file(), 68)? << 32;
                if prev_epoch != Some(number("epoch")) && prev_epoch_end > segment_end {
                    unreported.extend(last_batch.clone());
                }
                (segment_end, next_offset) = (number("base_lsn") + number("bytes"), 8192);
                add(Kind::SegmentHeader, file(), 0..76, 0);
                add(Kind::SegmentHeaderCopy, file(), 4096..4096 + 76, 4096);
            }
            "batch" => {
                let offset = number("offset");
                // A corrupt header directly after another corrupt header is reported together with it, as one range.
                if std::mem::replace(&mut next_offset, offset + number("bytes")) != offset {
                    unreported.push((file(), offset));
                }
                if prev_epoch.is_some_and(|epoch| epoch != number("epoch"))
                    && let Some((file, offset)) = last_batch.take()
                {
                    add(Kind::LastBatchOfEpoch, file, offset..offset + 120, offset);
                }
                prev_epoch = Some(number("epoch"));
                add(Kind::BatchHeader, file(), offset..offset + 120, offset);
                if line["flags"].as_array().is_some_and(|flags| flags.contains(&"open".into())) {
                    add(Kind::RecoveryBatch, file(), offset..offset + 120, offset);
                }
                if line["footer"] == true {
                    let (own_spans, echo) = footer_ranges(&file(), offset)?;
                    add(Kind::FooterOwn, file(), own_spans, offset);
                    if !echo.is_empty() {
                        add(Kind::FooterEcho, file(), echo, offset);
                    }
                }
                last_batch = Some((file(), offset));
            }
            "record" => {
                let offset = number("offset");
                // Sorted segments and summaries have no batches, so corruption in them is reported at the record's
                // offset.
                let batch = last_batch
                    .as_ref()
                    .filter(|(batch_file, _)| *batch_file == file())
                    .map_or(offset, |(_, batch)| *batch);
                // The optional header extension is not a target.
                let header = offset..offset + 64;
                let payload_start = offset + 64 + if has_extension(&file(), offset)? { 64 } else { 0 };
                let payload = payload_start..payload_start + number("payload_bytes");
                match line["kind"].as_str().expect("a kind") {
                    "data" => {
                        add(Kind::RecordHeader, file(), header, batch);
                        add(Kind::Payload, file(), payload, batch);
                    }
                    "promise" => add(Kind::HardState, file(), header, batch),
                    "noop" => add(Kind::NoOp, file(), header, batch),
                    "high_water" => add(Kind::HighWater, file(), header, batch),
                    "summary" => add(Kind::Summary, file(), payload, batch),
                    "checkpoint_chunk" => add(Kind::CheckpointChunk, file(), payload, batch),
                    "checkpoint_end" => add(Kind::CheckpointEnd, file(), payload, batch),
                    _ => {}
                }
            }
            _ => {}
        }
    }
    if let Some((file, offset)) = last_batch {
        targets.entry(Kind::LastBatch).or_default().push(Target {
            file,
            bytes: offset..offset + 120,
            reported_offset: offset,
        });
    }
    targets.retain(|_, kind_targets| {
        kind_targets.retain(|it| {
            !it.bytes.is_empty() && !unreported.contains(&(it.file.clone(), it.reported_offset))
        });
        !kind_targets.is_empty()
    });
    Some(targets)
}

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
/// of the previous batch. A span describes records of a batch.
fn footer_ranges(file: &Path, batch_offset: u64) -> Option<(Range<u64>, Range<u64>)> {
    let offset = batch_offset + read_u32_le(file, batch_offset + 84)?;
    let own_end = offset + 64 + 40 * read_u32_le(file, offset + 40)?;
    Some((offset..own_end, own_end..own_end + 40 * read_u32_le(file, offset + 44)?))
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
