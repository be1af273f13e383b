//! Injects corruption into sorted segments and into the summary files of segments.
//!
//! Any corruption of a sorted segment counts against all of its entries, because a corrupt header hides the records
//! after it. A summary may be corrupted at any time, because its segment holds the same information. In both cases, the
//! WAL must eventually replace the file.

use super::PAGE_BYTES;
use crate::checkers::{Checkers, SortedSegment};
use crate::wal_reader;
use crate::wal_reader::NodeShard;
use std::collections::BTreeSet;
use std::ops::Range;
use tidelog_sim::{FileAccess, Random, World};

/// The size of a record's header, and the maximum padding that may follow its payload, in bytes.
const RECORD_HEADER_BYTES: u64 = 64;
const PADDING_MAX: u64 = 63;

/// A kind of corruption of a file that consists of records without batch framing.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(super) enum FileCorruption {
    /// One bit of a record is flipped.
    Flip,
    /// A page cannot be read.
    Unreadable,
    /// The file is deleted. Its node must be down.
    Missing,
    /// The file is replaced by one from another cluster with the same name and layout.
    Foreign,
    /// The file cannot be opened. Only summaries get this fault, because they are the only files that the WAL replaces
    /// in that case.
    Denied,
}

impl FileCorruption {
    /// Applies the corruption to `record`, a byte range of the file at `path`. Returns whether it took effect.
    fn apply(self, world: &World, node: u64, path: &str, record: &Range<u64>, random: &mut Random) -> bool {
        let offset =
            record.start + random.below(RECORD_HEADER_BYTES.max(record.end - record.start - PADDING_MAX));
        match self {
            FileCorruption::Flip => world.flip_bit(node, path, offset),
            FileCorruption::Unreadable => {
                world.make_unreadable(node, path, offset / PAGE_BYTES * PAGE_BYTES, PAGE_BYTES)
            }
            FileCorruption::Missing => world.remove(node, path),
            FileCorruption::Foreign => world.read_raw(node, path).is_some_and(|mut bytes| {
                wal_reader::make_foreign(&mut bytes);
                world.write_raw(node, path, 0, &bytes)
            }),
            FileCorruption::Denied => world.set_access(node, path, FileAccess::NoOpen),
        }
    }
}

/// The names of the faults in reports, in the order of [`FileCorruption`].
pub(super) const SORTED_FAULT_NAMES: [&str; 4] = [
    "corruption: byte of a sorted segment",
    "corruption: page of a sorted segment",
    "corruption: sorted segment missing",
    "corruption: sorted segment of another cluster",
];
pub(super) const SUMMARY_FAULT_NAMES: [&str; 5] = [
    "corruption: byte of a summary",
    "corruption: page of a summary",
    "corruption: summary missing",
    "corruption: summary of another cluster",
    "corruption: summary cannot be opened",
];

/// Tracks the files that have been corrupted.
#[derive(Debug, Default)]
pub(super) struct CorruptFiles {
    /// The corrupted sorted segments, by shard and [`SortedSegment::number`].
    sorted: BTreeSet<(NodeShard, u64)>,
    /// The segments whose summaries were corrupted, by shard and path.
    summaries: BTreeSet<(NodeShard, String)>,
}

impl CorruptFiles {
    /// Whether no sorted segment is corrupt. Summaries do not count, because they hold no entries.
    pub(super) fn is_empty(&self) -> bool {
        self.sorted.is_empty()
    }

    pub(super) fn is_corrupt(&self, shard: NodeShard, file: &SortedSegment) -> bool {
        self.sorted.contains(&(shard, file.number))
    }

    /// Corrupts a sorted segment. Returns the fault's report name if it succeeded.
    pub(super) fn corrupt_sorted(
        &mut self,
        world: &World,
        random: &mut Random,
        (shard, file): (NodeShard, &SortedSegment),
        corruption: FileCorruption,
    ) -> Option<&'static str> {
        // The last record belongs to the summary at the end of the sorted segment.
        let record = if random.below(3) == 0 { file.records.last() } else { random.pick(&file.records) }?;
        // A second flip could undo the first.
        let applied =
            !self.is_corrupt(shard, file) && corruption.apply(world, shard.0, &file.path, record, random);
        applied
            .then(|| self.sorted.insert((shard, file.number)))
            .map(|_| SORTED_FAULT_NAMES[corruption as usize])
    }

    /// Corrupts the summary of a random segment. Returns the fault's report name if it succeeded.
    pub(super) fn corrupt_summary(
        &mut self,
        world: &World,
        random: &mut Random,
        shard: NodeShard,
        corruption: FileCorruption,
    ) -> Option<&'static str> {
        let mut files = wal_reader::files_of(world, shard.0, shard.1);
        files.retain(|(path, _)| path.ends_with(".summary"));
        let (path, _) = random.pick(&files)?;
        let records = wal_reader::summary_records(&world.read_raw(shard.0, path)?)?;
        let record = random.pick(&records)?;
        corruption.apply(world, shard.0, path, record, random).then_some(())?;
        self.summaries.insert((shard, path.replace(".summary", ".wal")));
        Some(SUMMARY_FAULT_NAMES[corruption as usize])
    }

    /// Forgets the summaries of a node's disk.
    pub(super) fn forget_summaries(&mut self, node: u64) {
        self.summaries.retain(|(shard, _)| shard.0 != node);
    }

    /// Forgets the sorted segments that the WAL has released.
    pub(super) fn forget_released(&mut self, checkers: &Checkers) {
        self.sorted.retain(|(shard, number)| {
            checkers.disk(*shard).is_some_and(|disk| disk.sorted.iter().any(|file| file.number == *number))
        });
    }

    /// Returns the corrupt sorted segments that still exist, and the segments that still have a corrupt summary. Files
    /// that possibly no checkpoint lists are omitted, because they may have to stay until the WAL is next opened.
    pub(super) fn not_replaced(&self, world: &World, checkers: &Checkers) -> Vec<(NodeShard, String)> {
        let has_intact_summary = |shard: &NodeShard, segment: &str| {
            let bytes = world.read_raw(shard.0, segment.replace(".wal", ".summary"));
            bytes.is_some_and(|bytes| wal_reader::summary_records(&bytes).is_some())
        };
        let mut remaining: Vec<_> =
            self.summaries.iter().filter(|(shard, path)| !has_intact_summary(shard, path)).cloned().collect();
        for (shard, disk) in checkers.disks() {
            let corrupt =
                disk.sorted.iter().filter(|file| self.is_corrupt(shard, file) && !file.may_be_unlisted);
            remaining.extend(corrupt.map(|file| (shard, file.path.clone())));
        }
        remaining
            .retain(|(shard, path)| world.files(shard.0).iter().any(|(other_path, _)| other_path == path));
        remaining
    }
}
