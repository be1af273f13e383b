//! Log starts: the first entry that a partition must retain, as set by entries of the log.
//!
//! A log start takes effect once its entry is committed. Until then it is pending, because a truncation may remove it.

use crate::codec::{DecodeError, NumberReader, put_u64};
use std::collections::VecDeque;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Control, EntryMeta, Index};

/// The committed log start, and the pending ones.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogStarts {
    committed: Index,
    /// Pairs of an entry's index and the log start that it sets, in ascending order of index. There are at most as many
    /// as there are uncommitted entries.
    pending: LazyBox<VecDeque<(Index, Index)>>,
}

impl LogStarts {
    pub(crate) fn new(committed: Index) -> LogStarts {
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
        put_u64(out, self.committed.0);
        put_u64(out, self.pending.len() as u64);
        for (index, first) in self.pending.iter() {
            put_u64(out, index.0);
            put_u64(out, first.0);
        }
    }

    pub(crate) fn decode(input: &mut NumberReader<'_>) -> Result<LogStarts, DecodeError> {
        let mut starts = LogStarts::new(Index(input.number()?));
        let pair_bytes = 16; // the entry's index and its log start
        for _ in 0..input.count(pair_bytes)? {
            let index = Index(input.number()?);
            let first = Index(input.number()?);
            if first > index || starts.pending.back().is_some_and(|(previous, _)| *previous >= index) {
                return Err(DecodeError::Contradiction("log starts"));
            }
            starts.pending.push_back((index, first));
        }
        Ok(starts)
    }

    /// Records the log start of an appended or repaired entry, unless it is already recorded.
    #[inline]
    pub(crate) fn push(&mut self, entry: &EntryMeta) {
        let index = entry.position.index;
        let first = match entry.control {
            Control::LogStart { index: first, .. } => first,
            // The entry that deletes the partition acts as a log start, because a node with a full disk needs the space
            // of the earlier entries before it can learn that the partition was deleted.
            Control::Delete => index,
            _ => return,
        };
        self.insert(index, first);
    }

    #[cold]
    fn insert(&mut self, index: Index, first: Index) {
        let slot = self.pending.partition_point(|(previous, _)| *previous < index);
        if self.pending.get(slot).is_none_or(|(existing, _)| *existing != index) {
            self.pending.insert(slot, (index, first));
        }
    }

    /// Removes everything above `keep`.
    pub(crate) fn truncate(&mut self, keep: Index) {
        while self.pending.back().is_some_and(|(index, _)| *index > keep) {
            self.pending.pop_back();
        }
    }

    /// Commits the log starts of the entries up to `high_water`.
    #[inline]
    pub(crate) fn commit(&mut self, high_water: Index) {
        let Some(pending) = self.pending.allocated_mut() else { return };
        while let Some((index, first)) = pending.pop_front_if(|(index, _)| *index <= high_water) {
            assert!(first <= index, "a log start must be at or below its own entry");
            self.committed = self.committed.max(first);
        }
    }

    /// The highest log start, committed or not.
    pub(crate) fn highest(&self) -> Index {
        self.pending.iter().fold(self.committed, |max, (_, first)| max.max(*first))
    }

    /// The highest committed log start.
    pub(crate) fn committed(&self) -> Index {
        self.committed
    }
}
