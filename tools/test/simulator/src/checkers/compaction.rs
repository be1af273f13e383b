//! A reference model of a compacted log's carried set (invariant 55). Like the [ledger](super::ledger), it is written
//! from `docs/internals/formats/record.md`.
//!
//! Simulated records have no key field, so their offsets define their keys. Every third record has no key, and the
//! others take turns between two keys.

use super::content::CommittedEntry;
use crate::wal_reader::kind;
use std::ops::Range;

/// Whether a newer record with the same key lies below `end`, so that a set with this end may omit the record.
pub(crate) fn is_superseded(offset: u64, end: u64) -> bool {
    !offset.is_multiple_of(3) && offset.saturating_add(3) < end
}

/// Returns the offsets that a carried entry covers, or `None` for any other entry.
pub(super) fn covered_offsets(entry: &CommittedEntry) -> Option<Range<u64>> {
    (entry.kind == kind::CARRIED).then(|| entry.extension[0]..entry.extension[1])
}

/// The last carried entry of a cycle that no log start has ended.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct OpenCycle {
    /// The index of the cycle's first entry.
    pub(super) first: u64,
    pub(crate) number: u64,
    /// The offset after the entry, and the offset at which the cycle will end.
    pub(crate) covered_end: u64,
    pub(crate) end: u64,
    pub(crate) newest_ms: u64,
}

impl OpenCycle {
    /// Returns the open cycle after the carried entry at `index`, which has this header extension.
    pub(super) fn after(
        previous: Option<OpenCycle>,
        index: u64,
        [_, covered_end, number, newest_ms, _, end, _]: [u64; 7],
    ) -> OpenCycle {
        let first =
            previous.filter(|previous| previous.number == number).map_or(index, |previous| previous.first);
        OpenCycle { first, number, covered_end, end, newest_ms }
    }
}

/// The set that a log start names.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Set {
    /// The indexes of its first and last entries.
    pub(super) first: u64,
    pub(crate) last: u64,
    /// The first offset that it does not cover.
    pub(crate) end: u64,
    pub(super) bytes: u64,
}

impl Set {
    /// Decodes the header extension of a log start.
    pub(super) fn of_log_start([_, _, first, last, end, bytes, _]: [u64; 7]) -> Option<Set> {
        (first > 0).then_some(Set { first, last, end, bytes })
    }

    fn entries(self, log: &[CommittedEntry]) -> impl Iterator<Item = &CommittedEntry> {
        let entries = log.get(self.first.saturating_sub(1) as usize..self.last as usize).unwrap_or_default();
        entries.iter().filter(|entry| entry.kind == kind::CARRIED)
    }

    /// Whether the entries belong to one cycle, cover every offset from `start` to the end, and are within the stated
    /// size.
    pub(super) fn is_complete(self, log: &[CommittedEntry], start: u64) -> bool {
        // The words of a carried entry begin with its two offsets and its cycle.
        let words = Vec::from_iter(self.entries(log).map(|entry| entry.extension));
        words.first().is_some_and(|first| first[0] <= start)
            && words.is_sorted_by(|entry, next| entry[1] == next[0] && entry[2] == next[2])
            && words.last().is_some_and(|last| last[1] == self.end)
            && self.bytes_from(log, 0) <= self.bytes
    }

    /// The stored size of the entries that cover an offset at or after `offset`.
    pub(super) fn bytes_from(self, log: &[CommittedEntry], offset: u64) -> u64 {
        self.entries(log).filter(|entry| entry.extension[1] > offset).map(|entry| entry.bytes).sum()
    }
}
