//! The model of a disk's sorted segments. A segment rewrite copies live entries into these files, so that the WAL can
//! release the segments that the entries came from.
//!
//! A sorted segment counts from the moment at which both its bytes and its name are durable until the WAL releases it.
//! A checkpoint records the sorted segments that it uses. The model does not read checkpoints, so it does not know
//! which copy of an entry the WAL uses. The position of a sorted segment is the number in its file name.

use crate::wal_reader::{self, kind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tidelog_sim::World;

/// The partition, the index and the hash of an entry.
pub(crate) type EntryKey = (u64, u64, u64);

/// The number of checkpoints that must follow a sorted segment before it is settled, which means that it replaces its
/// source files.
const CHECKPOINTS_TO_SETTLE: u64 = 2;

/// A durable sorted segment.
#[derive(Debug)]
pub(crate) struct SortedSegment {
    pub(crate) path: String,
    /// The file's sequence number on its disk. Unlike the position of a file that no checkpoint ever listed, it is
    /// never reused.
    pub(crate) number: u64,
    /// The byte range of each record, including the records of the file's summary.
    pub(crate) records: Vec<Range<u64>>,
    entries: BTreeSet<EntryKey>,
    /// The number of checkpoints that have become durable after this file.
    checkpoints: u64,
    /// Whether the WAL was reopened before the file was settled, so that possibly no checkpoint lists it.
    pub(crate) may_be_unlisted: bool,
    /// Whether the WAL was reopened before any checkpoint had followed the file.
    pub(crate) is_unlisted: bool,
}

impl SortedSegment {
    pub(crate) fn contains(&self, entry: EntryKey) -> bool {
        self.entries.contains(&entry)
    }

    /// Returns the partition and the index of each entry.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (u64, u64)> {
        self.entries.iter().map(|(partition, index, _)| (*partition, *index))
    }

    /// Returns whether enough checkpoints have followed the file that recovery no longer needs its source files.
    pub(crate) const fn is_settled(&self) -> bool {
        self.checkpoints >= CHECKPOINTS_TO_SETTLE
    }
}

/// The sorted segments of one WAL.
#[derive(Debug, Default)]
pub(crate) struct SortedSegments {
    /// The durable files, by position.
    files: BTreeMap<u64, SortedSegment>,
    /// The final paths of files whose bytes are durable but whose names are not yet, by position.
    awaiting_rename: BTreeMap<u64, String>,
    /// The number of files that became durable.
    pub(crate) written: u64,
    /// The number of segment rewrites. Files that become durable together count as one rewrite.
    pub(crate) rewrites: u64,
    /// The number of sorted segments that were released after another segment rewrite had copied their live entries.
    pub(crate) rewritten_again: u64,
}

impl SortedSegments {
    /// Records that bytes have become durable in the file whose final name will be `path`.
    pub(crate) fn on_synced(&mut self, position: u64, path: String) {
        self.files.remove(&position);
        self.awaiting_rename.insert(position, path);
    }

    /// Reads the files whose names have become durable.
    pub(crate) fn read_renamed(&mut self, world: &World, node: u64) {
        let written_before = self.written;
        for (position, path) in std::mem::take(&mut self.awaiting_rename) {
            let Some(bytes) = world.durable_contents(node, &path) else {
                // Keep waiting only while the file still exists under its temporary or its final name.
                let is_same_file = |other: &str| {
                    wal_reader::sorted_or_unfinished(other).is_some_and(|(_, final_path)| final_path == path)
                };
                if world.files(node).iter().any(|(other, _)| is_same_file(other)) {
                    self.awaiting_rename.insert(position, path);
                }
                continue;
            };
            let records = wal_reader::sorted_records(&bytes, position);
            let entries = records.iter().filter(|(_, record)| record.kind < kind::FIRST_CONTROL);
            self.written += 1;
            let file = SortedSegment {
                path,
                number: self.written,
                entries: entries.map(|(_, record)| (record.partition, record.index, record.hash)).collect(),
                records: records.iter().map(|(offset, record)| *offset..offset + record.bytes).collect(),
                checkpoints: 0,
                may_be_unlisted: false,
                is_unlisted: false,
            };
            self.files.insert(position, file);
        }
        self.rewrites += u64::from(self.written > written_before);
    }

    /// Records that the end of a checkpoint became durable.
    pub(crate) fn on_checkpoint_end(&mut self) {
        self.files.values_mut().for_each(|file| file.checkpoints += 1);
    }

    /// Records that the WAL is being reopened.
    pub(crate) fn on_reopen(&mut self) {
        for file in self.files.values_mut() {
            file.may_be_unlisted |= !file.is_settled();
            file.is_unlisted |= file.checkpoints == 0;
        }
    }

    pub(crate) fn remove(&mut self, position: u64) -> Option<SortedSegment> {
        self.awaiting_rename.remove(&position);
        self.files.remove(&position)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &SortedSegment> {
        self.files.values()
    }

    /// Returns the files that contain a copy of an entry.
    pub(crate) fn containing(&self, entry: EntryKey) -> impl Iterator<Item = &SortedSegment> {
        self.iter().filter(move |file| file.contains(entry))
    }
}
