//! Locates each kind of structure in a node's files, as targets for tests of damage.
//!
//! It reads the WAL with `wal dump`. Headers and footers, which a dump does not show, are found by the formats under
//! `docs/formats`. It does not know which data is still live. Every batch is a target, except those that no report
//! would name by their own offset.

use crate::clock::wait_for;
use crate::command::tidelog;
use std::collections::BTreeMap;
use std::ops::Range;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

/// A kind of structure.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Debug)]
pub(crate) enum Kind {
    IdentityFirst,
    IdentitySecond,
    SegmentHeader,
    SegmentHeaderCopy,
    BatchHeader,
    RecordHeader,
    Payload,
    FooterOwn,
    FooterEcho,
    HardState,
    NoOp,
    HighWater,
    Summary,
    CheckpointChunk,
    CheckpointEnd,
    /// A batch that an opening wrote.
    Opening,
    /// The last batch of an earlier epoch.
    LastOfALife,
    /// The last batch of the WAL.
    Last,
}

/// The bytes of one structure, without unchecked zeros.
#[derive(Clone, Debug)]
pub(crate) struct Target {
    pub(crate) file: PathBuf,
    pub(crate) bytes: Range<u64>,
    /// The offset that a report would name: that of the batch, or the structure's own.
    pub(crate) at: u64,
}

pub(crate) type Targets = BTreeMap<Kind, Vec<Target>>;

/// Returns the targets in a data directory.
pub(crate) fn targets(data: &Path) -> Targets {
    wait_for("a look during which the node gives no segment back", || look(data))
}

fn look(data: &Path) -> Option<Targets> {
    let said =
        tidelog(&["wal", "dump", "--output", "json", "--payload", "none", data.to_str().expect("UTF-8")]);
    let mut targets = Targets::new();
    let identity = data.join("identity");
    for (kind, at) in [(Kind::IdentityFirst, 0), (Kind::IdentitySecond, 4096)] {
        let target = Target { file: identity.clone(), bytes: at..at + 64, at };
        targets.entry(kind).or_default().push(target);
    }
    let lines = said.json();
    let mut epoch_before = None;
    let mut last_batch: Option<(PathBuf, u64)> = None;
    let (mut segment_end, mut next_offset, mut unnamed) = (0, 0, Vec::new());
    for line in &lines {
        let file = || PathBuf::from(line["file"].as_str().expect("a path"));
        let number = |field: &str| line[field].as_u64().expect("a number");
        let mut add = |kind, file: PathBuf, bytes: Range<u64>, at| {
            targets.entry(kind).or_default().push(Target { file, bytes, at });
        };
        match line["event"].as_str().expect("an event") {
            "segment" => {
                // If the segment that tells where an epoch ends was reclaimed, the dump shows one batch beyond that end.
                let prev_epoch_end = little(&file(), 64)? | little(&file(), 68)? << 32;
                if epoch_before != Some(number("epoch")) && prev_epoch_end > segment_end {
                    unnamed.extend(last_batch.clone());
                }
                (segment_end, next_offset) = (number("base_lsn") + number("bytes"), 8192);
                add(Kind::SegmentHeader, file(), 0..76, 0);
                add(Kind::SegmentHeaderCopy, file(), 4096..4096 + 76, 4096);
            }
            "batch" => {
                let at = number("offset");
                // A damaged header directly behind another one is reported with that one, as one range.
                if std::mem::replace(&mut next_offset, at + number("bytes")) != at {
                    unnamed.push((file(), at));
                }
                if epoch_before.is_some_and(|before| before != number("epoch"))
                    && let Some((file, at)) = last_batch.take()
                {
                    add(Kind::LastOfALife, file, at..at + 120, at);
                }
                epoch_before = Some(number("epoch"));
                add(Kind::BatchHeader, file(), at..at + 120, at);
                if line["flags"].as_array().is_some_and(|flags| flags.contains(&"open".into())) {
                    add(Kind::Opening, file(), at..at + 120, at);
                }
                if line["footer"] == true {
                    let (own, echo) = footer(&file(), at)?;
                    add(Kind::FooterOwn, file(), own, at);
                    if !echo.is_empty() {
                        add(Kind::FooterEcho, file(), echo, at);
                    }
                }
                last_batch = Some((file(), at));
            }
            "record" => {
                let at = number("offset");
                // Sorted files and summaries have no batches, so damage in them is named by its record.
                let batch =
                    last_batch.as_ref().filter(|(of, _)| *of == file()).map_or(at, |(_, batch)| *batch);
                // The extension is not a target.
                let header = at..at + 64;
                let behind = at + 64 + if extended(&file(), at)? { 64 } else { 0 };
                let payload = behind..behind + number("payload_bytes");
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
    if let Some((file, at)) = last_batch {
        targets.entry(Kind::Last).or_default().push(Target { file, bytes: at..at + 120, at });
    }
    targets.retain(|_, of_kind| {
        of_kind.retain(|it| !it.bytes.is_empty() && !unnamed.contains(&(it.file.clone(), it.at)));
        !of_kind.is_empty()
    });
    Some(targets)
}

fn little(file: &Path, at: u64) -> Option<u64> {
    let mut bytes = [0; 4];
    open(file)?.read_exact_at(&mut bytes, at).expect("a read");
    Some(u64::from(u32::from_le_bytes(bytes)))
}

/// Opens a file. Returns `None` if the node has released it.
fn open(file: &Path) -> Option<std::fs::File> {
    match std::fs::OpenOptions::new().read(true).write(true).open(file) {
        Err(error) if error.kind() == std::io::ErrorKind::NotFound => None,
        opened => Some(opened.expect("the file")),
    }
}

/// Returns two ranges of a batch's footer: its head with the batch's own spans, and the spans of the previous batch.
fn footer(file: &Path, batch: u64) -> Option<(Range<u64>, Range<u64>)> {
    let at = batch + little(file, batch + 84)?;
    let own_end = at + 64 + 40 * little(file, at + 40)?;
    Some((at..own_end, own_end..own_end + 40 * little(file, at + 44)?))
}

fn extended(file: &Path, record: u64) -> Option<bool> {
    // The flags are byte 14. Each of them announces an extension.
    Some((little(file, record + 12)? >> 16) & 0xff != 0)
}

/// Flips one bit.
pub(crate) fn flip(file: &Path, at: u64, bit: u32) {
    try_flip(file, at, bit).expect("the file");
}

/// Flips one bit. Returns `None` if the node has released the file.
pub(crate) fn try_flip(file: &Path, at: u64, bit: u32) -> Option<()> {
    let handle = open(file)?;
    let mut byte = [0];
    handle.read_exact_at(&mut byte, at).expect("a read");
    byte[0] ^= 1 << bit;
    handle.write_all_at(&byte, at).expect("a write");
    Some(())
}
