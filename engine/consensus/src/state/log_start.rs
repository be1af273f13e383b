//! Log starts: the first entry that a partition must keep, as set by entries of the log. The first record that readers
//! see is in this entry or a later one ([`crate::PartitionState::start`]).
//!
//! A log start takes effect once its entry is committed. Until then it is pending, because a truncation may remove it.

use crate::codec::{DecodeError, NumberReader, put};
use std::collections::VecDeque;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Control, EntryMeta, Index};

/// The committed log start, and the pending ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogStarts {
    committed: Index,
    /// Pairs of the entry's index and its log start, ascending by index. There are at most as many as uncommitted
    /// entries.
    pending: LazyBox<VecDeque<(Index, Index)>>,
}

impl LogStarts {
    pub(crate) fn at(committed: Index) -> LogStarts {
        LogStarts { committed, pending: LazyBox::default() }
    }

    /// Raises the committed log start to `first`, as given by a snapshot.
    pub(crate) fn raise(&mut self, first: Index) {
        self.committed = self.committed.max(first);
    }

    /// Whether a log start is not committed yet.
    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// The index of the newest uncommitted entry that sets a log start, and that log start.
    #[inline]
    pub(crate) fn newest_pending(&self) -> Option<(Index, Index)> {
        self.pending.allocated()?.back().copied()
    }

    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.committed.0);
        put(out, self.pending.len() as u64);
        for (at, first) in self.pending.iter() {
            put(out, at.0);
            put(out, first.0);
        }
    }

    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<LogStarts, DecodeError> {
        let mut starts = LogStarts::at(Index(input.number()?));
        for _ in 0..input.count(16)? {
            let (at, first) = (Index(input.number()?), Index(input.number()?));
            if first > at || starts.pending.back().is_some_and(|(before, _)| *before >= at) {
                return Err(DecodeError::Contradiction("log starts"));
            }
            starts.pending.push_back((at, first));
        }
        Ok(starts)
    }

    /// Records the log start of an appended or repaired entry, unless it is already recorded.
    #[inline]
    pub(crate) fn push(&mut self, entry: &EntryMeta) {
        let index = entry.position.index;
        let first = match entry.control {
            Control::LogStart { index: first, .. } => first,
            // A node with a full disk needs this space before it can learn that the partition is gone.
            Control::Delete => index,
            _ => return,
        };
        self.insert(index, first);
    }

    #[cold]
    fn insert(&mut self, index: Index, first: Index) {
        let at = self.pending.partition_point(|(before, _)| *before < index);
        if self.pending.get(at).is_none_or(|(there, _)| *there != index) {
            self.pending.insert(at, (index, first));
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        while self.pending.back().is_some_and(|(at, _)| *at > keep) {
            self.pending.pop_back();
        }
    }

    /// Commits the log starts of the entries up to `mark`.
    #[inline]
    pub(crate) fn commit(&mut self, mark: Index) {
        let Some(pending) = self.pending.used() else { return };
        while let Some((at, first)) = pending.pop_front_if(|(at, _)| *at <= mark) {
            assert!(first <= at, "a log start lies at or below its own entry");
            self.committed = self.committed.max(first);
        }
    }

    /// The highest log start, committed or not.
    pub(crate) fn furthest(&self) -> Index {
        self.pending.iter().fold(self.committed, |most, (_, first)| most.max(*first))
    }

    /// The highest committed log start.
    pub(crate) fn committed(&self) -> Index {
        self.committed
    }
}
