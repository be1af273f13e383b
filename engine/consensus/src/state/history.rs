//! The history of a partition's state: the committed state, the state at the end of the log, and the changes between.
//!
//! Readers see the committed state, and admission sees the newest one. Both follow from one *settled* state and the
//! changes after it, so a truncation or a repair only edits the list of changes. Some committed changes stay in the
//! list, because a snapshot may be of an entry a little below the high-water mark.
//!
//! Nothing is settled beyond an unknown entry. Until its repair, both states lack its change, and the replica does not
//! lead. An idle partition has only its committed state.

use crate::codec::{DecodeError, NumberReader, put};
use crate::state::partition::{PartitionState, StateChange};
use std::collections::VecDeque;
use tidelog_types::memory::LazyBox;
use tidelog_types::{EntryMeta, Index};

/// The most committed changes that stay in the list of a busy log. Tests have short logs.
const COMMITTED_KEPT: usize = if cfg!(test) { 2 } else { 256 };

/// The changes that are not settled, and the states at both ends of them.
#[derive(Clone, Debug)]
struct UnsettledChanges {
    settled: PartitionState,
    /// Ascending by index. The first `committed` of them are committed.
    changes: VecDeque<StateChange>,
    committed: usize,
    newest: PartitionState,
}

impl UnsettledChanges {
    /// Returns the state after the first `count` changes.
    fn after(&self, count: usize) -> PartitionState {
        let mut state = self.settled.clone();
        self.changes.iter().take(count).for_each(|change| state.apply(change));
        state
    }

    /// Returns the number of changes up to the entry `index`.
    fn count_to(&self, index: Index) -> usize {
        self.changes.partition_point(|change| change.index <= index)
    }
}

/// The states of one log.
#[derive(Clone, Debug, Default)]
pub(crate) struct StateHistory {
    committed: LazyBox<PartitionState>,
    /// The settled state includes the entries up to here. After a base, the log may not have them yet.
    settled_to: Index,
    recent: Option<Box<UnsettledChanges>>,
}

impl StateHistory {
    /// Creates a history that begins with `state`, which is as of the committed entry `index`.
    pub(crate) fn at(state: &PartitionState, index: Index) -> StateHistory {
        StateHistory { committed: state.clone().into(), settled_to: index, recent: None }
    }

    pub(crate) fn committed(&self) -> &PartitionState {
        &self.committed
    }

    /// The state after the last entry.
    #[inline]
    pub(crate) fn newest(&self) -> &PartitionState {
        self.recent.as_ref().map_or(&self.committed, |recent| &recent.newest)
    }

    /// Returns the state as of the entry `index`, or `None` if a later change is settled.
    pub(crate) fn as_of(&self, index: Index) -> Option<PartitionState> {
        (index >= self.settled_to).then(|| match &self.recent {
            Some(recent) => recent.after(recent.count_to(index)),
            None => self.committed().clone(),
        })
    }

    /// Whether a committed trim follows the unknown entry `index`.
    pub(crate) fn is_trimmed_after(&self, index: Index) -> bool {
        let mut committed = self.recent.iter().flat_map(|recent| recent.changes.range(..recent.committed));
        committed.any(|change| change.index > index && change.is_trim())
    }

    /// Records the change of a new or a repaired entry, unless it is recorded already.
    #[inline]
    pub(crate) fn insert(&mut self, entry: &EntryMeta) {
        if let Some(change) = StateChange::of(entry) {
            self.insert_change(change);
        }
    }

    #[cold]
    fn insert_change(&mut self, change: StateChange) {
        if change.index <= self.settled_to {
            return;
        }
        let recent = self.recent.get_or_insert_with(|| {
            let (settled, newest) = ((*self.committed).clone(), (*self.committed).clone());
            Box::new(UnsettledChanges { settled, changes: VecDeque::new(), committed: 0, newest })
        });
        let at = recent.count_to(change.index.prev());
        match recent.changes.get(at).map(|later| later.index) {
            None => {
                recent.changes.push_back(change);
                recent.newest.apply(&change);
            }
            Some(later) if later == change.index => {}
            Some(_) => {
                recent.changes.insert(at, change);
                recent.committed += usize::from(at < recent.committed);
                self.rebuild();
            }
        }
    }

    /// Derives both states again, after the list or the settled state has changed.
    fn rebuild(&mut self) {
        if let Some(recent) = &mut self.recent {
            *self.committed = recent.after(recent.committed);
            recent.newest = recent.after(recent.changes.len());
        }
    }

    /// Commits the changes up to `mark`. `unknown` gives the log's first unknown entry.
    #[inline]
    pub(crate) fn commit(&mut self, mark: Index, unknown: impl FnOnce() -> Option<Index>) {
        let Some(recent) = &mut self.recent else { return };
        let before = recent.committed;
        while let Some(change) = recent.changes.get(recent.committed).filter(|change| change.index <= mark) {
            self.committed.apply(change);
            recent.committed += 1;
        }
        if recent.committed > before {
            self.settle(COMMITTED_KEPT, unknown());
        }
    }

    /// Settles the committed changes before the entry `unknown`, except for the newest `kept` ones.
    pub(crate) fn settle(&mut self, kept: usize, unknown: Option<Index>) {
        let Some(recent) = &mut self.recent else { return };
        let known = unknown.map_or(usize::MAX, |unknown| recent.count_to(unknown));
        let count = recent.committed.saturating_sub(kept).min(known);
        for change in recent.changes.drain(..count) {
            recent.settled.apply(&change);
            self.settled_to = change.index;
        }
        recent.committed -= count;
        self.recent.take_if(|recent| recent.changes.is_empty());
    }

    /// Removes everything above `keep`, which is at or above the high-water mark.
    pub(crate) fn truncate(&mut self, keep: Index) {
        if let Some(recent) =
            self.recent.as_mut().filter(|recent| recent.count_to(keep) < recent.changes.len())
        {
            recent.changes.truncate(recent.count_to(keep));
            self.rebuild();
        }
    }

    /// Resolves the unknown entries up to the committed entry `index` from `state`, which is as of that entry.
    pub(crate) fn recall(&mut self, state: &PartitionState, index: Index, high_water: Index) {
        let before = core::mem::replace(self, StateHistory::at(state, index));
        before
            .recent
            .into_iter()
            .flat_map(|recent| recent.changes)
            .for_each(|change| self.insert_change(change));
        self.commit(high_water, || Some(index));
    }

    /// Appends the encoding, with as many changes settled as the first unknown entry allows.
    pub(crate) fn encode(&self, high_water: Index, unknown: Option<Index>, out: &mut Vec<u8>) {
        // Most partitions have no open change, and need no copy.
        if unknown.is_none()
            && self.recent.as_ref().is_none_or(|recent| recent.committed == recent.changes.len())
        {
            let last = self.recent.as_ref().and_then(|recent| recent.changes.back());
            put(out, last.map_or(self.settled_to, |change| change.index).0);
            self.committed().encode(out);
            return put(out, 0);
        }
        let mut saved = self.clone();
        saved.commit(high_water, || unknown);
        saved.settle(0, unknown);
        put(out, saved.settled_to.0);
        saved.recent.as_ref().map_or(saved.committed(), |recent| &recent.settled).encode(out);
        put(out, saved.recent.as_ref().map_or(0, |recent| recent.changes.len() as u64));
        saved.recent.iter().flat_map(|recent| &recent.changes).for_each(|change| change.encode(out));
    }

    /// Decodes the history of a log whose last entry is `last`. The caller commits it up to the high-water mark.
    ///
    /// # Errors
    /// If the bytes are not valid.
    pub(crate) fn decode(input: &mut NumberReader<'_>, last: Index) -> Result<StateHistory, DecodeError> {
        let mut before = Index(input.number()?);
        let mut history = StateHistory::at(&PartitionState::decode(input)?, before);
        history.committed.shrink_if(|state| *state == PartitionState::default());
        for _ in 0..input.count(96)? {
            let change = StateChange::decode(input)?;
            if change.index <= before || change.index > last {
                return Err(DecodeError::Contradiction("changes"));
            }
            before = change.index;
            history.insert_change(change);
        }
        Ok(history)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;
    use tidelog_types::{Control, Offset, SessionKey};

    fn entry(index: u64, number: u64) -> EntryMeta {
        let name = ["a", "b"][number as usize % 2].parse::<tidelog_types::CursorName>().unwrap().pack();
        let control = match number % 7 {
            0 => Control::None,
            1 => Control::TakeOver { key: SessionKey(0), expiry_ms: 0, token: index, window: 0 },
            2 => Control::LogStart { index: Index(1), offset: Offset(index - 1) },
            3 => Control::Cursor { name, offset: None, expiry_ms: 0, token: 0 },
            4 if number > 30 => Control::Seal,
            _ => Control::Cursor {
                name,
                offset: Some(Offset(number)),
                expiry_ms: number % 3 * 25,
                token: number,
            },
        };
        EntryMeta { control, ..crate::fixtures::entry(index, 1, 1) }
    }

    fn state_of(log: &[EntryMeta]) -> PartitionState {
        let mut state = PartitionState::default();
        log.iter().filter_map(StateChange::of).for_each(|change| state.apply(&change));
        state
    }

    #[test]
    fn readers_see_a_change_when_it_is_committed_and_admission_at_once() {
        let mut history = StateHistory::default();
        history.insert(&entry(5, 1));
        assert_eq!((history.committed().writer(), history.newest().writer()), (None, Some(5)));
        history.truncate(Index(4));
        assert_eq!(history.newest().writer(), None);
        history.insert(&entry(6, 1));
        history.commit(Index(6), || None);
        assert_eq!(history.committed().writer(), Some(6));
        assert_eq!(history.as_of(Index(5)), Some(PartitionState::default()));
        history.settle(0, None);
        assert!(history.recent.is_none() && history.as_of(Index(5)).is_none());
    }

    proptest! {
        /// After any appends, losses, repairs, recalls, commits, truncations and checkpoints, each state that depends
        /// on no unknown entry is that of the log.
        #[test]
        fn the_states_are_a_function_of_the_log(steps in proptest::collection::vec((0u8..12, 0u64..40), 1..70)) {
            let (mut history, mut high_water) = (StateHistory::default(), 0);
            let (mut log, mut unknown) = (Vec::<EntryMeta>::new(), Vec::<Index>::new());
            for (what, number) in steps {
                let (last, first_unknown) = (log.len() as u64, unknown.first().copied());
                match what {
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
                        history.recall(&state_of(&log[..end as usize]), Index(end), Index(high_water));
                        unknown.retain(|index| index.0 > end);
                    }
                    _ => {
                        log.push(entry(last + 1, number));
                        if what == 6 { unknown.push(Index(last + 1)) } else { history.insert(&log[last as usize]) }
                    }
                }
                history.commit(Index(high_water), || unknown.first().copied());
                let known = unknown.first().map_or(log.len(), |first| first.0 as usize - 1);
                for end in 0..=known {
                    let state = state_of(&log[..end]);
                    prop_assert!(end != log.len() || *history.newest() == state);
                    prop_assert!(end as u64 != high_water || *history.committed() == state);
                    let told = history.as_of(Index(end as u64));
                    prop_assert!(told.map_or((end as u64) < high_water, |told| told == state));
                }
            }
        }
    }
}
