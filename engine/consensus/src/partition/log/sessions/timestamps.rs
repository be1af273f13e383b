//! A history of timestamps, stored as the entries at which the timestamp increased, in log order.
//!
//! The log has one such history, and each session has one for the entries that used it. A truncation must be able to
//! roll entries back, so only committed history is pruned: of the entries far enough below the high-water mark, only
//! the newest is retained.

use std::collections::VecDeque;
use tidelog_types::{Index, ReplicatedMs};

/// The number of entries below the high-water mark whose timestamps are retained, so that the session table can be
/// reconstructed that far back. A snapshot needs this, because the applied entries may lag slightly behind the
/// committed entries.
pub(super) const HISTORY_ENTRIES: u64 = 1024;
/// Like `HISTORY_ENTRIES`, but for a saved table and for a log that has never had a session. Neither needs old
/// timestamps, and otherwise thousands of partitions would each retain 16 KiB of them, in memory and in every
/// checkpoint.
pub(super) const HISTORY_ENTRIES_MIN: u64 = 4;

/// The entries at which the timestamp increased, with their timestamps. Both indexes and timestamps ascend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct TimestampIndex(VecDeque<(Index, ReplicatedMs)>);

impl TimestampIndex {
    /// Frees unused memory.
    pub(super) fn shrink(&mut self) {
        self.0.shrink_to_fit();
    }

    pub(super) fn last(&self) -> Option<ReplicatedMs> {
        self.0.back().map(|(_, timestamp)| *timestamp)
    }

    pub(super) fn first(&self) -> Option<(Index, ReplicatedMs)> {
        self.0.front().copied()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (Index, ReplicatedMs)> {
        self.0.iter().copied()
    }

    /// Returns the last increase at or before `index`.
    #[inline]
    pub(super) fn at(&self, index: Index) -> Option<(Index, ReplicatedMs)> {
        if let Some(newest) = self.0.back().filter(|(entry_index, _)| *entry_index <= index) {
            return Some(*newest);
        }
        let next_slot = self.0.partition_point(|(entry_index, _)| *entry_index <= index);
        next_slot.checked_sub(1).and_then(|slot| self.0.get(slot)).copied()
    }

    /// Records the timestamp of the entry `index`, which is usually the newest one.
    #[inline]
    pub(super) fn record(&mut self, index: Index, timestamp: ReplicatedMs) {
        match self.0.back() {
            Some((last_index, newest_timestamp)) if *last_index < index && *newest_timestamp >= timestamp => {
            }
            Some((last_index, _)) if *last_index >= index => self.record_out_of_order(index, timestamp),
            _ => self.0.push_back((index, timestamp)),
        }
    }

    /// Records the timestamp of a repaired entry, which lies at or before the last recorded increase.
    fn record_out_of_order(&mut self, index: Index, timestamp: ReplicatedMs) {
        let slot = self.0.partition_point(|(entry_index, _)| *entry_index < index);
        let is_redundant = slot
            .checked_sub(1)
            .and_then(|previous| self.0.get(previous))
            .is_some_and(|(_, earlier)| *earlier >= timestamp);
        match self.0.get_mut(slot) {
            _ if is_redundant => {}
            // The increase that was attributed to a later entry already happened at this entry.
            Some(following) if following.1 <= timestamp => following.0 = index,
            _ => self.0.insert(slot, (index, timestamp)),
        }
    }

    /// Removes everything above `keep`.
    pub(super) fn truncate(&mut self, keep: Index) {
        while self.0.back().is_some_and(|(entry_index, _)| *entry_index > keep) {
            self.0.pop_back();
        }
    }

    /// Prunes the history that is far enough below `high_water`.
    pub(super) fn prune(&mut self, high_water: Index) {
        self.prune_retaining(high_water, HISTORY_ENTRIES);
    }

    /// Prunes the history that is at least `retained_entries` entries below `high_water`, except for its newest
    /// element.
    #[inline]
    pub(super) fn prune_retaining(&mut self, high_water: Index, retained_entries: u64) {
        for _ in 0..self.prunable_count(high_water, retained_entries) {
            self.0.pop_front();
        }
    }

    /// Returns the number of elements that [`Self::prune_retaining`] would remove.
    #[inline]
    pub(super) fn prunable_count(&self, high_water: Index, retained_entries: u64) -> usize {
        let prune_to = Index(high_water.0.saturating_sub(retained_entries));
        (1..).take_while(|slot| self.0.get(*slot).is_some_and(|(index, _)| *index <= prune_to)).count()
    }
}

impl FromIterator<(Index, ReplicatedMs)> for TimestampIndex {
    fn from_iter<I: IntoIterator<Item = (Index, ReplicatedMs)>>(iter: I) -> TimestampIndex {
        TimestampIndex(iter.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The history does not depend on the order in which entries become known, and a truncation leaves the history
        /// of the remaining entries.
        #[test]
        fn history_is_function_of_entries(
            steps in proptest::collection::vec((0u64..3, any::<u64>()), 1..40),
            keep in 0u64..50,
        ) {
            let mut timestamp = 0;
            let mut log: Vec<(Index, ReplicatedMs, u64)> = Vec::new();
            for (i, (increment, order)) in steps.into_iter().enumerate() {
                timestamp += increment;
                log.push((Index(i as u64 + 1), ReplicatedMs(timestamp), order));
            }
            let history_of = |log: &[(Index, ReplicatedMs, u64)]| {
                let mut history = TimestampIndex::default();
                log.iter().for_each(|(index, timestamp, _)| history.record(*index, *timestamp));
                history
            };
            let mut shuffled = log.clone();
            shuffled.sort_by_key(|(.., order)| *order);
            let mut history = history_of(&log);
            prop_assert_eq!(&history_of(&shuffled), &history);
            prop_assert_eq!(history.last(), log.last().map(|(_, timestamp, _)| *timestamp));
            log.retain(|(index, ..)| index.0 <= keep);
            history.truncate(Index(keep));
            prop_assert_eq!(&history, &history_of(&log));
            prop_assert_eq!(history.at(Index(keep)).map(|(_, time)| time), log.last().map(|(_, timestamp, _)| *timestamp));
        }
    }

    #[test]
    fn prune_drops_old_committed_timestamps() {
        let mut history: TimestampIndex = (1..=3000).map(|i| (Index(i), ReplicatedMs(i))).collect();
        history.prune(Index(2024));
        assert_eq!(history.first(), Some((Index(1000), ReplicatedMs(1000))));
        history.prune(Index(90_000));
        assert_eq!((history.iter().len(), history.last()), (1, Some(ReplicatedMs(3000))));
    }
}
