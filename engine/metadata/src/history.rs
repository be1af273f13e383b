//! The last changes of the key space, for programs that watch it.
//!
//! The retained history depends on the changes alone, so every node can serve the same watch. Snapshots include it.
//!
//! A summary stands for the dropped changes: ranges of keys, each with the version of its last dropped change. A
//! watch whose prefix meets no range with a later version has missed nothing, however many other keys have changed.

use serde::{Deserialize, Serialize};
use std::collections::{BTreeSet, VecDeque};
use std::sync::Arc;

/// The most changes kept.
const CHANGES_MAX: usize = 16 << 10;
/// The most bytes of keys and values kept.
pub(crate) const BYTES_MAX: usize = 4 << 20;
/// Most ranges in the summary. When there are more, neighbours are merged until half of them are left.
const RANGES_MAX: usize = 256;

/// A change of a key. The deletions at the end of a lease share one version.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The version.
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
    bytes: usize,
    /// The version of the last change that is not kept any more.
    dropped: u64,
    summary: DroppedChanges,
}

/// The keys of all dropped changes, in ranges that may include other keys.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
struct DroppedChanges {
    /// Any key may have changed up to this version.
    unknown: u64,
    /// In order, and disjoint.
    ranges: Vec<DroppedRange>,
}

/// Keys from `first` to `last`, inclusive. No dropped change of them is later than `version`.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
struct DroppedRange {
    first: Vec<u8>,
    last: Vec<u8>,
    version: u64,
}

impl DroppedChanges {
    fn add(&mut self, Change { version, key, .. }: &Change) {
        let at = self.ranges.partition_point(|range| range.last < *key);
        match self.ranges.get_mut(at).filter(|range| range.first <= *key) {
            Some(range) => range.version = *version,
            None => self
                .ranges
                .insert(at, DroppedRange { first: key.clone(), last: key.clone(), version: *version }),
        }
        if self.ranges.len() > RANGES_MAX {
            self.merge();
        }
    }

    /// Merges the neighbours with the longest common prefixes. Only a watch of a still longer prefix fits between them.
    fn merge(&mut self) {
        let common = |a: &DroppedRange, b: &DroppedRange| {
            a.last.iter().zip(&b.first).take_while(|(a, b)| a == b).count()
        };
        let neighbours = self.ranges.iter().zip(self.ranges.iter().skip(1));
        let mut gaps: Vec<(usize, usize)> = neighbours.map(|(a, b)| common(a, b)).zip(1..).collect();
        gaps.sort_unstable();
        let closed: BTreeSet<usize> = gaps.into_iter().skip(RANGES_MAX / 2).map(|(_, at)| at).collect();
        for (at, range) in std::mem::take(&mut self.ranges).into_iter().enumerate() {
            match self.ranges.last_mut().filter(|_| closed.contains(&at)) {
                Some(before) => {
                    (before.last, before.version) = (range.last, range.version.max(before.version))
                }
                None => self.ranges.push(range),
            }
        }
    }

    /// Returns an upper bound on the versions of dropped changes of keys with this prefix.
    fn last_of(&self, prefix: &[u8]) -> u64 {
        let ranges = self.ranges.iter().skip(self.ranges.partition_point(|range| *range.last < *prefix));
        let met = ranges.take_while(|range| *range.first <= *prefix || range.first.starts_with(prefix));
        met.map(|range| range.version).fold(self.unknown, u64::max)
    }
}

pub(crate) fn size(change: &Change) -> usize {
    change.key.len() + change.value.as_ref().map_or(0, Vec::len)
}

impl ChangeHistory {
    pub(crate) fn add(&mut self, change: Change) {
        self.bytes += size(&change);
        self.changes.push_back(Arc::new(change));
        // All changes of a version are dropped together.
        while let Some(first) = self.changes.front()
            && (self.changes.len() > CHANGES_MAX || self.bytes > BYTES_MAX || first.version == self.dropped)
        {
            self.dropped = first.version;
            self.bytes -= size(first);
            self.summary.add(first);
            self.changes.pop_front();
            tidelog_types::Branch::HistoryTrimmed.mark();
        }
    }

    /// Clears the history, so that no watch can start at `version` or earlier.
    pub(crate) fn begin_after(&mut self, version: u64) {
        let summary = DroppedChanges { unknown: version, ranges: Vec::new() };
        *self = ChangeHistory { dropped: version, summary, ..ChangeHistory::default() };
    }

    /// The first version from which a watch can start.
    pub(crate) fn first(&self) -> u64 {
        self.dropped + 1
    }

    /// Whether all changes of keys with this prefix are kept, from this version on.
    pub(crate) fn has(&self, prefix: &[u8], from: u64) -> bool {
        from > self.dropped || from > self.summary.last_of(prefix)
    }

    /// The version of the change that follows the first `count` ones from `version` on.
    pub(crate) fn version_after(&self, version: u64, count: usize) -> Option<u64> {
        Some(
            self.changes
                .get(self.changes.partition_point(|change| change.version < version) + count)?
                .version,
        )
    }

    /// The changes from this version on.
    pub(crate) fn from(&self, version: u64) -> impl Iterator<Item = &Change> {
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
        #[ignore = "a search: `.ci/long` runs it"]
        fn the_summary_has_every_dropped_change(keys in prop::collection::vec("[a-f]{1,6}", 0..900)) {
            let mut summary = DroppedChanges::default();
            for (version, key) in (1..).zip(&keys) {
                summary.add(&Change { version, key: key.clone().into(), value: None });
                prop_assert!(summary.ranges.len() <= RANGES_MAX);
            }
            for (version, key) in (1..).zip(&keys) {
                prop_assert!((0..=key.len()).all(|length| summary.last_of(&key.as_bytes()[..length]) >= version));
            }
        }
    }

    #[test]
    fn the_oldest_versions_go_as_a_whole() {
        let mut history = ChangeHistory::default();
        assert_eq!(history.first(), 1);
        for version in 1..=12_000u64 {
            for key in 0..2u8 {
                history.add(Change { version, key: vec![key], value: None });
            }
        }
        assert_eq!((history.first(), history.from(0).count()), (3809, CHANGES_MAX));
        assert_eq!(
            history.from(11_999).map(|change| change.version).collect::<Vec<_>>(),
            [11_999, 11_999, 12_000, 12_000]
        );
        history.add(Change { version: 12_001, key: vec![1], value: None });
        assert_eq!((history.first(), history.from(0).count()), (3810, CHANGES_MAX - 1), "both of 3809");
        history.add(Change { version: 12_002, key: vec![], value: Some(vec![0; BYTES_MAX]) });
        assert_eq!((history.first(), history.from(0).count()), (12_002, 1));
    }
}
