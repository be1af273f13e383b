//! The last changes of the key space, for programs that watch it.
//!
//! How far they go back is a function of the changes alone, so every node can serve the same watch, and a snapshot has them.

use serde::{Deserialize, Serialize};
use std::collections::VecDeque;
use std::sync::Arc;

/// So many changes are kept.
const CHANGES_MAX: usize = 16 << 10;
/// So many bytes of their keys and values are kept.
const BYTES_MAX: usize = 4 << 20;

/// A change of a key. Those that were made together have the same version: the deletions at the end of a lease.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Change {
    /// The version.
    pub version: u64,
    /// The key.
    pub key: Vec<u8>,
    /// Its value; none: it was deleted.
    pub value: Option<Vec<u8>>,
}

/// See the module.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub(crate) struct History {
    changes: VecDeque<Arc<Change>>,
    bytes: usize,
    /// The version of the last change that is not kept any more.
    dropped: u64,
}

fn size(change: &Change) -> usize {
    change.key.len() + change.value.as_ref().map_or(0, Vec::len)
}

impl History {
    pub(crate) fn add(&mut self, change: Change) {
        self.bytes += size(&change);
        self.changes.push_back(Arc::new(change));
        // All changes of a version go together.
        while let Some(first) = self.changes.front()
            && (self.changes.len() > CHANGES_MAX || self.bytes > BYTES_MAX || first.version == self.dropped)
        {
            self.dropped = first.version;
            self.bytes -= size(first);
            self.changes.pop_front();
            tidelog_types::Branch::HistoryTrimmed.mark();
        }
    }

    /// Nobody can watch from this version or an earlier one.
    pub(crate) fn begin_after(&mut self, version: u64) {
        *self = History { dropped: version, ..History::default() };
    }

    /// The first version from which it can be watched.
    pub(crate) fn first(&self) -> u64 {
        self.dropped + 1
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

    #[test]
    fn the_oldest_versions_go_as_a_whole() {
        let mut history = History::default();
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
