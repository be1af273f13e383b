//! The history of a partition's state: the committed state, the state at the end of the log, and the changes between
//! them.
//!
//! Readers see the committed state, and admission sees the newest state. Both are derived from one *baseline* state and
//! the list of changes after it, so a truncation or a repair only edits that list. Committed changes are eventually
//! *folded* into the baseline, but some stay in the list, because a snapshot may be taken at an entry slightly below
//! the high-water mark.
//!
//! Nothing is folded past an unknown entry. Until that entry is repaired, both states are missing its change, and the
//! replica does not lead. An idle partition stores only its committed state.

use crate::codec::{DecodeError, NumberReader, put_u64};
use crate::partition::log::state::{PartitionState, StateChange};
use std::collections::VecDeque;
use tidelog_types::memory::LazyBox;
use tidelog_types::{EntryMeta, Index};

/// The maximum number of committed changes that stay in the list of a busy log. It is lower in tests, which have short
/// logs.
const COMMITTED_CHANGES_MAX: usize = if cfg!(test) { 2 } else { 256 };

/// The changes that are not folded into the baseline yet, and the states before and after them.
#[derive(Clone, Debug)]
struct RecentChanges {
    baseline: PartitionState,
    /// In ascending order of index. The first `committed_count` changes are committed.
    changes: VecDeque<StateChange>,
    committed_count: usize,
    newest: PartitionState,
}

impl RecentChanges {
    /// Returns the state after the first `count` changes.
    fn state_after(&self, count: usize) -> PartitionState {
        let mut state = self.baseline.clone();
        self.changes.iter().take(count).for_each(|change| state.apply(change));
        state
    }

    /// Returns the number of changes up to the entry `index`.
    fn count_up_to(&self, index: Index) -> usize {
        self.changes.partition_point(|change| change.index <= index)
    }
}

/// The partition states of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateHistory {
    committed: LazyBox<PartitionState>,
    /// The baseline includes the entries up to this index. After the leader has restarted this log from a snapshot,
    /// the log may not have those entries yet.
    baseline_index: Index,
    recent: Option<Box<RecentChanges>>,
}

impl StateHistory {
    /// Creates a history that begins with `state`, the state as of the committed entry `index`.
    pub(crate) fn starting_at(state: &PartitionState, index: Index) -> StateHistory {
        StateHistory { committed: state.clone().into(), baseline_index: index, recent: None }
    }

    pub(crate) fn committed(&self) -> &PartitionState {
        &self.committed
    }

    /// The state after the last entry.
    #[inline]
    pub(crate) fn newest(&self) -> &PartitionState {
        self.recent.as_ref().map_or(&self.committed, |recent| &recent.newest)
    }

    /// Returns the state as of the entry `index`, or `None` if a later change is already folded into the baseline.
    pub(crate) fn as_of(&self, index: Index) -> Option<PartitionState> {
        (index >= self.baseline_index).then(|| match &self.recent {
            Some(recent) => recent.state_after(recent.count_up_to(index)),
            None => self.committed().clone(),
        })
    }

    /// Whether a committed trim follows the unknown entry `index`.
    pub(crate) fn is_trimmed_after(&self, index: Index) -> bool {
        let mut committed_changes =
            self.recent.iter().flat_map(|recent| recent.changes.range(..recent.committed_count));
        committed_changes.any(|change| change.index > index && change.is_trim())
    }

    /// Whether an entry that is not known to be committed leaves records in the bucket.
    pub(crate) fn may_archive(&self) -> bool {
        let mut uncommitted =
            self.recent.iter().flat_map(|recent| recent.changes.range(recent.committed_count..));
        uncommitted.any(StateChange::has_archived)
    }

    /// Records the change of a new or repaired entry, unless it is already recorded.
    #[inline]
    pub(crate) fn insert(&mut self, entry: &EntryMeta) {
        if let Some(change) = StateChange::from_entry(entry) {
            self.insert_change(change);
        }
    }

    #[cold]
    fn insert_change(&mut self, change: StateChange) {
        if change.index <= self.baseline_index {
            return;
        }
        let recent = self.recent.get_or_insert_with(|| {
            let baseline = (*self.committed).clone();
            let newest = (*self.committed).clone();
            Box::new(RecentChanges { baseline, changes: VecDeque::new(), committed_count: 0, newest })
        });
        let slot = recent.count_up_to(change.index.prev());
        match recent.changes.get(slot).map(|later| later.index) {
            None => {
                recent.changes.push_back(change);
                recent.newest.apply(&change);
            }
            Some(recorded_index) if recorded_index == change.index => {}
            // The change belongs to a repaired entry, so the later changes must be applied again on top of it.
            Some(_) => {
                recent.changes.insert(slot, change);
                recent.committed_count += usize::from(slot < recent.committed_count);
                self.rebuild();
            }
        }
    }

    /// Recomputes the committed and the newest state, after the list or the baseline has changed.
    fn rebuild(&mut self) {
        if let Some(recent) = &mut self.recent {
            *self.committed = recent.state_after(recent.committed_count);
            recent.newest = recent.state_after(recent.changes.len());
        }
    }

    /// Commits the changes up to `high_water`. `first_unknown` returns the log's first unknown entry.
    #[inline]
    pub(crate) fn commit(&mut self, high_water: Index, first_unknown: impl FnOnce() -> Option<Index>) {
        let Some(recent) = &mut self.recent else { return };
        let previous_count = recent.committed_count;
        while let Some(change) =
            recent.changes.get(recent.committed_count).filter(|change| change.index <= high_water)
        {
            self.committed.apply(change);
            recent.committed_count += 1;
        }
        if recent.committed_count > previous_count {
            self.fold_committed(COMMITTED_CHANGES_MAX, first_unknown());
        }
    }

    /// Folds the committed changes before the entry `first_unknown` into the baseline, except for the newest
    /// `retained_count` changes.
    pub(crate) fn fold_committed(&mut self, retained_count: usize, first_unknown: Option<Index>) {
        let Some(recent) = &mut self.recent else { return };
        let known_count = first_unknown.map_or(usize::MAX, |first_unknown| recent.count_up_to(first_unknown));
        let fold_count = recent.committed_count.saturating_sub(retained_count).min(known_count);
        for change in recent.changes.drain(..fold_count) {
            recent.baseline.apply(&change);
            self.baseline_index = change.index;
        }
        recent.committed_count -= fold_count;
        self.recent.take_if(|recent| recent.changes.is_empty());
    }

    /// Removes everything above `keep`, which is at or above the high-water mark.
    pub(crate) fn truncate(&mut self, keep: Index) {
        if let Some(recent) =
            self.recent.as_mut().filter(|recent| recent.count_up_to(keep) < recent.changes.len())
        {
            recent.changes.truncate(recent.count_up_to(keep));
            self.rebuild();
        }
    }

    /// Resolves the unknown entries up to the committed entry `index` from `state`, the state as of that entry.
    pub(crate) fn resolve_prefix(&mut self, state: &PartitionState, index: Index, high_water: Index) {
        let old_history = core::mem::replace(self, StateHistory::starting_at(state, index));
        old_history
            .recent
            .into_iter()
            .flat_map(|recent| recent.changes)
            .for_each(|change| self.insert_change(change));
        self.commit(high_water, || Some(index));
    }

    /// Appends the encoding, with as many changes folded into the baseline as the first unknown entry allows.
    pub(crate) fn encode(&self, high_water: Index, first_unknown: Option<Index>, out: &mut Vec<u8>) {
        // Most partitions have no uncommitted change, and so need no copy.
        if first_unknown.is_none()
            && self.recent.as_ref().is_none_or(|recent| recent.committed_count == recent.changes.len())
        {
            let last = self.recent.as_ref().and_then(|recent| recent.changes.back());
            put_u64(out, last.map_or(self.baseline_index, |change| change.index).0);
            self.committed().encode(out);
            return put_u64(out, 0); // no change follows the baseline
        }
        let mut folded_history = self.clone();
        folded_history.commit(high_water, || first_unknown);
        folded_history.fold_committed(0, first_unknown);
        put_u64(out, folded_history.baseline_index.0);
        folded_history
            .recent
            .as_ref()
            .map_or(folded_history.committed(), |recent| &recent.baseline)
            .encode(out);
        put_u64(out, folded_history.recent.as_ref().map_or(0, |recent| recent.changes.len() as u64));
        folded_history.recent.iter().flat_map(|recent| &recent.changes).for_each(|change| change.encode(out));
    }

    /// Decodes the history of a log whose last entry is `last`. The caller commits it up to the high-water mark.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<StateHistory, DecodeError> {
        let mut previous_index = Index(input.number()?);
        let mut history = StateHistory::starting_at(&PartitionState::decode(input)?, previous_index);
        history.committed.shrink_if(|state| *state == PartitionState::default());
        const CHANGE_BYTES: usize = 96;
        for _ in 0..input.count(CHANGE_BYTES)? {
            let change = StateChange::decode(input)?;
            if change.index <= previous_index || change.index > last {
                return Err(DecodeError::Contradiction("changes"));
            }
            previous_index = change.index;
            history.insert_change(change);
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::partition::fixtures;
    use proptest::prelude::*;
    use tidelog_types::{Control, Offset, SessionKey};

    /// Returns an entry whose state change is selected by `number`. With 1, the entry acquires the writer, and its
    /// fencing token is `index`.
    fn entry(index: u64, number: u64) -> EntryMeta {
        let name = ["a", "b"][number as usize % 2].parse::<tidelog_types::CursorName>().unwrap().pack();
        let control = match number % 7 {
            0 => Control::None,
            1 => Control::AcquireWriter { key: SessionKey(0), expiry_ms: 0, token: index, window: 0 },
            2 => Control::LogStart {
                index: Index(1),
                offset: Offset(index - 1),
                prefix: tidelog_types::Prefix::None,
            },
            3 => Control::Cursor { name, offset: None, expiry_ms: 0, token: 0 },
            4 if number > 30 => Control::Seal,
            _ => Control::Cursor {
                name,
                offset: Some(Offset(number)),
                expiry_ms: number % 3 * 25,
                token: number,
            },
        };
        fixtures::with_control(control, fixtures::entry(index, 1, 1))
    }

    fn state_of(log: &[EntryMeta]) -> PartitionState {
        let mut state = PartitionState::default();
        log.iter().filter_map(StateChange::from_entry).for_each(|change| state.apply(&change));
        state
    }

    #[test]
    fn change_reaches_admission_immediately_and_readers_on_commit() {
        let mut history = StateHistory::default();
        history.insert(&entry(5, 1));
        assert_eq!((history.committed().writer(), history.newest().writer()), (None, Some(5)));
        history.truncate(Index(4));
        assert_eq!(history.newest().writer(), None);
        history.insert(&entry(6, 1));
        history.commit(Index(6), || None);
        assert_eq!(history.committed().writer(), Some(6));
        assert_eq!(history.as_of(Index(5)), Some(PartitionState::default()));
        history.fold_committed(0, None);
        assert!(history.recent.is_none() && history.as_of(Index(5)).is_none());
    }

    proptest! {
        /// After any sequence of appends, corruptions, repairs, resolutions from a snapshot, commits, truncations and
        /// checkpoints, each state that depends on no unknown entry matches the log.
        #[test]
        fn states_match_model_log(steps in proptest::collection::vec((0u8..12, 0u64..40), 1..70)) {
            let mut history = StateHistory::default();
            let mut high_water = 0;
            let mut log = Vec::<EntryMeta>::new();
            let mut unknown = Vec::<Index>::new();
            // Action 0 truncates, 1 and 2 commit, 3 saves and loads, 4 repairs, 5 resolves a prefix from a snapshot, 6
            // appends an unknown entry, and the others append a known entry.
            for (action, number) in steps {
                let last = log.len() as u64;
                let first_unknown = unknown.first().copied();
                match action {
                    0 => {
                        let keep = last.saturating_sub(number % 4).max(high_water);
                        log.truncate(keep as usize);
                        unknown.retain(|index| index.0 <= keep);
                        history.truncate(Index(keep));
                    }
                    1 | 2 => high_water = (high_water + number % 8).min(last),
                    3 => {
                        let mut bytes = Vec::new();
                        history.encode(Index(high_water), first_unknown, &mut bytes);
                        history = StateHistory::decode(&mut NumberReader::new(&bytes), Index(last)).unwrap();
                    }
                    4 if last > 0 => {
                        let index = unknown.last().map_or(1 + number % last, |index| index.0);
                        history.insert(&log[index as usize - 1]);
                        unknown.pop();
                    }
                    5 if first_unknown.is_some_and(|first| first.0 <= high_water) => {
                        let end = high_water.saturating_sub(number % 3).max(unknown[0].0);
                        history.resolve_prefix(&state_of(&log[..end as usize]), Index(end), Index(high_water));
                        unknown.retain(|index| index.0 > end);
                    }
                    _ => {
                        log.push(entry(last + 1, number));
                        if action == 6 { unknown.push(Index(last + 1)) } else { history.insert(&log[last as usize]) }
                    }
                }
                history.commit(Index(high_water), || unknown.first().copied());
                let known_count = unknown.first().map_or(log.len(), |first| first.0 as usize - 1);
                for end in 0..=known_count {
                    let state = state_of(&log[..end]);
                    prop_assert!(end != log.len() || *history.newest() == state);
                    prop_assert!(end as u64 != high_water || *history.committed() == state);
                    let actual = history.as_of(Index(end as u64));
                    prop_assert!(actual.map_or((end as u64) < high_water, |actual| actual == state));
                }
            }
        }
    }
}
