//! The sorted files of one disk, which hold further copies of entries.
//!
//! A file counts from the moment at which its bytes and its name are durable, until the WAL gives it up. The model does
//! not read checkpoints, so it does not know which of an entry's copies the WAL uses.

use crate::platter::{self, kind};
use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use tidelog_sim::World;

/// The partition, the index and the hash of an entry.
pub(crate) type EntryKey = (u64, u64, u64);

/// The number of checkpoints that must follow a file before it replaces its sources.
const CHECKPOINTS_TO_SETTLE: u64 = 2;

/// A durable sorted file.
#[derive(Debug)]
pub(crate) struct SortedFile {
    pub(crate) path: String,
    /// Its number among the files of its disk. Unlike the position of a file that was never listed, it is not used again.
    pub(crate) number: u64,
    /// The bytes of each record, including those of the summary.
    pub(crate) records: Vec<Range<u64>>,
    entries: BTreeSet<EntryKey>,
    /// The number of checkpoints that have become durable since.
    checkpoints: u64,
    /// Whether an opening came before the file was settled, so that no checkpoint may list it.
    pub(crate) may_be_unlisted: bool,
}

impl SortedFile {
    pub(crate) fn holds(&self, entry: EntryKey) -> bool {
        self.entries.contains(&entry)
    }

    /// Whether enough checkpoints have followed that an opening may do without the file's sources.
    pub(crate) const fn is_settled(&self) -> bool {
        self.checkpoints >= CHECKPOINTS_TO_SETTLE
    }
}

/// The sorted files of one WAL.
#[derive(Debug, Default)]
pub(crate) struct SortedFiles {
    files: BTreeMap<u64, SortedFile>,
    /// The future paths of files whose bytes are durable and whose names are not, by position.
    unnamed: BTreeMap<u64, String>,
    /// The numbers of files that became durable, and of the groups in which they did.
    pub(crate) written: u64,
    pub(crate) passes: u64,
    /// The number of files that were given up after a pass had copied their live entries.
    pub(crate) sorted_again: u64,
}

impl SortedFiles {
    /// Notes that bytes became durable of the file that will be `path`.
    pub(crate) fn synced(&mut self, position: u64, path: String) {
        self.files.remove(&position);
        self.unnamed.insert(position, path);
    }

    /// Reads the files whose names have become durable.
    pub(crate) fn read_named(&mut self, world: &World, node: u64) {
        let before = self.written;
        for (position, path) in std::mem::take(&mut self.unnamed) {
            let Some(bytes) = world.durable_contents(node, &path) else {
                let is_it = |other: &str| platter::sorted_or_unfinished(other).is_some_and(|it| it.1 == path);
                if world.files(node).iter().any(|(other, _)| is_it(other)) {
                    self.unnamed.insert(position, path);
                }
                continue;
            };
            let found = platter::sorted_records(&bytes, position);
            let entries = found.iter().filter(|(_, record)| record.kind < kind::ENTRIES);
            self.written += 1;
            let file = SortedFile {
                path,
                number: self.written,
                entries: entries.map(|(_, record)| (record.partition, record.index, record.hash)).collect(),
                records: found.iter().map(|(at, record)| *at..at + record.bytes).collect(),
                checkpoints: 0,
                may_be_unlisted: false,
            };
            self.files.insert(position, file);
        }
        self.passes += u64::from(self.written > before);
    }

    /// Notes that the end of a checkpoint became durable.
    pub(crate) fn checkpoint_ended(&mut self) {
        self.files.values_mut().for_each(|file| file.checkpoints += 1);
    }

    /// Notes that the WAL is being opened.
    pub(crate) fn opening(&mut self) {
        self.files.values_mut().for_each(|file| file.may_be_unlisted |= !file.is_settled());
    }

    pub(crate) fn remove(&mut self, position: u64) -> Option<SortedFile> {
        self.unnamed.remove(&position);
        self.files.remove(&position)
    }

    pub(crate) fn iter(&self) -> impl Iterator<Item = &SortedFile> {
        self.files.values()
    }

    /// The files with a copy of an entry.
    pub(crate) fn holding(&self, entry: EntryKey) -> impl Iterator<Item = &SortedFile> {
        self.iter().filter(move |file| file.holds(entry))
    }
}
