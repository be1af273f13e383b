//! Log starts: the first index that readers of a partition may see, as entries of the log say it.
//!
//! A log start counts once its entry is committed. Until then it is remembered, because a cut may remove it.

use crate::codec::{DecodeError, Input, put};
use std::collections::VecDeque;
use tidelog_types::memory::Rare;
use tidelog_types::{EntryMeta, Index};

/// Log starts: the committed one, and those whose entries are not.
#[derive(Clone, Debug, Default)]
pub(crate) struct LogStarts {
    committed: Index,
    /// (index of the entry, first index kept), ascending in the first. At most as many as entries are
    /// uncommitted.
    pending: Rare<VecDeque<(Index, Index)>>,
}

impl LogStarts {
    /// With `committed` in force.
    pub(crate) fn at(committed: Index) -> LogStarts {
        LogStarts { committed, pending: Rare::default() }
    }

    /// A snapshot says that readers see nothing below `first`.
    pub(crate) fn raise(&mut self, first: Index) {
        self.committed = self.committed.max(first);
    }

    /// Whether the entry of one is not committed yet.
    pub(crate) fn is_pending(&self) -> bool {
        !self.pending.is_empty()
    }

    /// Appends their bytes.
    pub(crate) fn encode(&self, out: &mut Vec<u8>) {
        put(out, self.committed.0);
        put(out, self.pending.len() as u64);
        for (at, first) in self.pending.iter() {
            put(out, at.0);
            put(out, first.0);
        }
    }

    /// Reads them back.
    pub(crate) fn decode(input: &mut Input<'_>) -> Result<LogStarts, DecodeError> {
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

    /// One more entry: at the log's end, or one that was damaged and has come back,
    /// whether it is known or not.
    pub(crate) fn push(&mut self, entry: &EntryMeta) {
        if let Some(first) = entry.log_start {
            let index = entry.position.index;
            let at = self.pending.partition_point(|(before, _)| *before < index);
            if self.pending.get(at).is_none_or(|(there, _)| *there != index) {
                self.pending.insert(at, (index, first));
            }
        }
    }

    /// Everything above `keep` is gone.
    pub(crate) fn cut(&mut self, keep: Index) {
        while self.pending.back().is_some_and(|(at, _)| *at > keep) {
            self.pending.pop_back();
        }
    }

    /// Everything up to `mark` is committed.
    pub(crate) fn commit(&mut self, mark: Index) {
        while let Some((at, first)) = self.pending.front().copied().filter(|(at, _)| *at <= mark) {
            assert!(first <= at, "a log start lies at or below its own entry");
            self.committed = self.committed.max(first);
            self.pending.pop_front();
        }
    }

    /// The highest that any entry says, committed or not.
    pub(crate) fn furthest(&self) -> Index {
        self.pending.iter().fold(self.committed, |most, (_, first)| most.max(*first))
    }

    /// The highest that is committed.
    pub(crate) fn committed(&self) -> Index {
        self.committed
    }
}
