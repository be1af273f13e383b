//! The recent changes to the core's key-value store, for applications that watch keys.
//!
//! The retained history depends only on the sequence of changes, so every node can serve the same watch. Snapshots
//! include the history.
//!
//! Changes that were dropped from the history are summarized as key ranges, each with the version of its last dropped
//! change. A watch whose prefix overlaps no range with a later version has missed nothing, however many other keys have
//! changed.

use crate::encoding::encode;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The maximum number of retained changes.
const CHANGES_MAX: usize = 16 << 10;
/// The maximum total size of the keys and values in the retained changes, in bytes.
pub(crate) const BYTES_MAX: usize = 4 << 20;
/// The maximum number of ranges in the summary. When it is exceeded, adjacent ranges are merged until half of them
/// remain.
const RANGES_MAX: usize = 256;

/// A change to one key. All deletions caused by the end of a lease share one version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The version of the key space that this change produced.
    pub version: u64,
    /// The key.
    pub key: Vec<u8>,
    /// The new value, or `None` if the key was deleted.
    pub value: Option<Vec<u8>>,
}

/// The retained changes, and a summary of the dropped ones.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct ChangeHistory {
    changes: VecDeque<Arc<Change>>,
    /// The total size of the keys and values in `changes`.
    bytes: usize,
    /// The version of the newest change that is no longer retained.
    last_dropped: u64,
    summary: DroppedChanges,
}

/// The keys of all dropped changes, as ranges that may also cover other keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct DroppedChanges {
    /// Up to this version nothing is known, so any key may have changed.
    unknown_up_to: u64,
    /// The ranges are sorted and disjoint.
    ranges: Vec<DroppedRange>,
}

/// The keys from `first` to `last`, inclusive. No dropped change to any of them is later than `version`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct DroppedRange {
    first: Vec<u8>,
    last: Vec<u8>,
    version: u64,
}

impl DroppedChanges {
    fn add(&mut self, Change { version, key, .. }: &Change) {
        let index = self.ranges.partition_point(|range| range.last < *key);
        match self.ranges.get_mut(index).filter(|range| range.first <= *key) {
            Some(range) => range.version = *version,
            None => self
                .ranges
                .insert(index, DroppedRange { first: key.clone(), last: key.clone(), version: *version }),
        }
        if self.ranges.len() > RANGES_MAX {
            self.merge();
        }
    }

    /// Merges the adjacent ranges that have the longest common prefixes, because only a watch on an even longer prefix
    /// fits between them.
    fn merge(&mut self) {
        let common_prefix_len = |a: &DroppedRange, b: &DroppedRange| {
            a.last.iter().zip(&b.first).take_while(|(a, b)| a == b).count()
        };
        let neighbours = self.ranges.iter().zip(self.ranges.iter().skip(1));
        // For each gap between two ranges: the length of their common prefix, and the index of the second range.
        let mut gaps: Vec<(usize, usize)> =
            neighbours.map(|(a, b)| common_prefix_len(a, b)).zip(1..).collect();
        gaps.sort_unstable();
        let closed_gaps: BTreeSet<usize> =
            gaps.into_iter().skip(RANGES_MAX / 2).map(|(_, index)| index).collect();
        for (index, range) in std::mem::take(&mut self.ranges).into_iter().enumerate() {
            match self.ranges.last_mut().filter(|_| closed_gaps.contains(&index)) {
                Some(previous) => {
                    (previous.last, previous.version) = (range.last, range.version.max(previous.version))
                }
                None => self.ranges.push(range),
            }
        }
    }

    /// Returns an upper bound on the versions of dropped changes of keys with this prefix.
    fn last_version(&self, prefix: &[u8]) -> u64 {
        let ranges = self.ranges.iter().skip(self.ranges.partition_point(|range| *range.last < *prefix));
        let overlapping =
            ranges.take_while(|range| *range.first <= *prefix || range.first.starts_with(prefix));
        overlapping.map(|range| range.version).fold(self.unknown_up_to, u64::max)
    }
}

/// The size of a change's key and value, in bytes.
pub(crate) fn size(change: &Change) -> usize {
    change.key.len() + change.value.as_ref().map_or(0, Vec::len)
}

impl ChangeHistory {
    pub(crate) fn add(&mut self, change: Change) {
        self.bytes += size(&change);
        self.changes.push_back(Arc::new(change));
        // All changes of a version are dropped together.
        while let Some(oldest_change) = self.changes.front()
            && (self.changes.len() > CHANGES_MAX
                || self.bytes > BYTES_MAX
                || oldest_change.version == self.last_dropped)
        {
            self.last_dropped = oldest_change.version;
            self.bytes -= size(oldest_change);
            self.summary.add(oldest_change);
            self.changes.pop_front();
            tidelog_types::Branch::HistoryTrimmed.mark();
        }
    }

    /// Clears the history, so that no watch can start at `version` or earlier.
    pub(crate) fn begin_after(&mut self, version: u64) {
        let summary = DroppedChanges { unknown_up_to: version, ranges: Vec::new() };
        *self = ChangeHistory { last_dropped: version, summary, ..ChangeHistory::default() };
    }

    /// The first version from which a watch can start.
    pub(crate) fn first_version(&self) -> u64 {
        self.last_dropped + 1
    }

    /// Whether all changes to keys with this prefix are retained, from `from_version` on.
    pub(crate) fn is_complete(&self, prefix: &[u8], from_version: u64) -> bool {
        from_version > self.last_dropped || from_version > self.summary.last_version(prefix)
    }

    /// Skips `count` changes, starting at `version`, and returns the version of the next change.
    pub(crate) fn version_after(&self, version: u64, count: usize) -> Option<u64> {
        Some(
            self.changes
                .get(self.changes.partition_point(|change| change.version < version) + count)?
                .version,
        )
    }

    /// Returns the same bytes as serializing the history, but in parts of at most one change each.
    ///
    /// A full history has megabytes. The allocator would retain a buffer of that size for each thread that has ever
    /// read a snapshot.
    pub(crate) fn into_encoded_parts(self) -> impl Iterator<Item = Vec<u8>> + Send {
        let ChangeHistory { changes, bytes, last_dropped, summary } = self;
        std::iter::once(encode(&changes.len()))
            .chain(changes.into_iter().map(|change| encode(&change)))
            .chain([encode(&(bytes, last_dropped, summary))])
    }

    /// The changes from this version on.
    pub(crate) fn iter_from(&self, version: u64) -> impl Iterator<Item = &Change> {
        self.changes
            .range(self.changes.partition_point(|change| change.version < version)..)
            .map(|change| &**change)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// However the ranges are merged, no dropped change is overlooked.
        #[test]
        #[ignore = "a randomized search: `.ci/long` runs it"]
        fn summary_covers_every_dropped_change(keys in prop::collection::vec("[a-f]{1,6}", 0..900)) {
            let mut summary = DroppedChanges::default();
            for (version, key) in (1..).zip(&keys) {
                summary.add(&Change { version, key: key.clone().into(), value: None });
                prop_assert!(summary.ranges.len() <= RANGES_MAX);
            }
            for (version, key) in (1..).zip(&keys) {
                prop_assert!((0..=key.len()).all(|length| summary.last_version(&key.as_bytes()[..length]) >= version));
            }
        }
    }

    /// Regression test: a snapshot encoded the whole history into one buffer.
    #[test]
    fn history_is_encoded_in_small_parts_with_unchanged_format() {
        for change_count in [0, 1, 200, 5000] {
            let mut history = ChangeHistory::default();
            for version in 1..=change_count {
                let value = (version % 10 != 0).then(|| vec![7; 1000]);
                history.add(Change { version, key: vec![version as u8 % 50], value });
            }
            assert_eq!(history.last_dropped > 0, change_count == 5000, "only the last history is full");
            let parts = Vec::from_iter(history.clone().into_encoded_parts());
            assert!(parts.concat() == encode(&history), "{change_count} changes");
            assert!(parts.iter().all(|part| part.len() < 1100), "{change_count} changes");
        }
    }

    /// Each of 12,000 versions changes two keys. The history holds 16,384 changes, which are the last 8,192 versions,
    /// so it starts at version 3809.
    #[test]
    fn changes_of_one_version_are_dropped_together() {
        let mut history = ChangeHistory::default();
        assert_eq!(history.first_version(), 1);
        for version in 1..=12_000u64 {
            for key in 0..2u8 {
                history.add(Change { version, key: vec![key], value: None });
            }
        }
        assert_eq!((history.first_version(), history.iter_from(0).count()), (3809, CHANGES_MAX));
        assert_eq!(
            history.iter_from(11_999).map(|change| change.version).collect::<Vec<_>>(),
            [11_999, 11_999, 12_000, 12_000]
        );
        history.add(Change { version: 12_001, key: vec![1], value: None });
        assert_eq!(
            (history.first_version(), history.iter_from(0).count()),
            (3810, CHANGES_MAX - 1),
            "both changes of version 3809 are dropped"
        );
        history.add(Change { version: 12_002, key: vec![], value: Some(vec![0; BYTES_MAX]) });
        assert_eq!((history.first_version(), history.iter_from(0).count()), (12_002, 1));
    }
}
