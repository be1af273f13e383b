//! A history of timestamps: the entries at which the timestamp rose, in log order.
//!
//! The log has one history, and each session has one for the entries that used it. A truncation undoes entries, so only
//! committed history is thinned out: of the entries far enough below the high-water mark, only the newest stays.

use super::Sessions;
use super::fences::Fences;
use super::keys::SessionKeys;
use std::collections::VecDeque;
use tidelog_types::memory::{ConstDefault, Prefetch};
use tidelog_types::{Index, ReplicatedMs};

/// The number of entries below the high-water mark whose timestamps are kept. The table can be reconstructed that far
/// back. A snapshot needs this, because the applied entries may lag a little behind the committed ones.
pub(super) const TOLD_APART: u64 = 1024;
/// Like `TOLD_APART`, for a log that never had a session. Such a log needs no old timestamps, and thousands of
/// partitions would each keep 16 KiB of them, in memory and in every checkpoint.
pub(super) const TOLD_APART_UNUSED: u64 = 4;

/// The entries at which the timestamp rose, with their timestamps. Both ascend.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct TimestampIndex(VecDeque<(Index, ReplicatedMs)>);

impl TimestampIndex {
    pub(super) fn last(&self) -> Option<ReplicatedMs> {
        self.0.back().map(|(_, timestamp)| *timestamp)
    }

    pub(super) fn first(&self) -> Option<(Index, ReplicatedMs)> {
        self.0.front().copied()
    }

    pub(super) fn iter(&self) -> impl ExactSizeIterator<Item = (Index, ReplicatedMs)> {
        self.0.iter().copied()
    }

    /// Returns the last rise at or before `index`.
    #[inline]
    pub(super) fn at(&self, index: Index) -> Option<(Index, ReplicatedMs)> {
        if let Some(newest) = self.0.back().filter(|(at, _)| *at <= index) {
            return Some(*newest);
        }
        let after = self.0.partition_point(|(at, _)| *at <= index);
        after.checked_sub(1).and_then(|at| self.0.get(at)).copied()
    }

    /// Records the timestamp of the entry `index`, which is usually the newest one.
    #[inline(always)]
    pub(super) fn note(&mut self, index: Index, timestamp: ReplicatedMs) {
        match self.0.back() {
            Some((last, newest)) if *last < index && *newest >= timestamp => {}
            Some((last, _)) if *last >= index => self.note_earlier(index, timestamp),
            _ => self.0.push_back((index, timestamp)),
        }
    }

    #[cold]
    fn note_earlier(&mut self, index: Index, timestamp: ReplicatedMs) {
        let at = self.0.partition_point(|(at, _)| *at < index);
        let known =
            at.checked_sub(1).and_then(|before| self.0.get(before)).is_some_and(|(_, s)| *s >= timestamp);
        match self.0.get_mut(at) {
            _ if known => {}
            Some(behind) if behind.1 <= timestamp => behind.0 = index,
            _ => self.0.insert(at, (index, timestamp)),
        }
    }

    /// Removes everything above `keep`.
    pub(super) fn truncate(&mut self, keep: Index) {
        while self.0.back().is_some_and(|(at, _)| *at > keep) {
            self.0.pop_back();
        }
    }

    /// Thins out the history far enough below `high_water`.
    pub(super) fn settle(&mut self, high_water: Index) {
        self.thin_out(high_water, TOLD_APART);
    }

    /// Thins out the history from `told_apart` entries below `high_water` down.
    #[inline(always)]
    pub(super) fn thin_out(&mut self, high_water: Index, told_apart: u64) {
        let settled = Index(high_water.0.saturating_sub(told_apart));
        while self.0.get(1).is_some_and(|(at, _)| *at <= settled) {
            self.0.pop_front();
        }
    }
}

impl Sessions {
    /// Thins out the timestamps of the log as a whole.
    #[inline]
    pub(crate) fn settle_time(&mut self, high_water: Index) {
        let never_had_one =
            self.sessions.is_empty() && self.forgotten == Index::ZERO && self.unknown.is_empty();
        self.time.thin_out(high_water, if never_had_one { TOLD_APART_UNUSED } else { TOLD_APART });
    }

    /// Prefetches the memory that the next entry touches.
    pub(crate) fn prefetch<P: Prefetch>(&self) {
        P::ends(&self.time.0);
    }

    /// Frees the memory that an idle log does not need.
    pub(crate) fn shrink(&mut self, high_water: Index) {
        self.forget_answers(high_water, Index::ZERO);
        self.time.0.shrink_to_fit();
        self.keys.shrink_if(|keys| keys == SessionKeys::UNUSED);
        self.fences.shrink_if(|fences| fences == Fences::UNUSED);
    }
}

impl FromIterator<(Index, ReplicatedMs)> for TimestampIndex {
    fn from_iter<I: IntoIterator<Item = (Index, ReplicatedMs)>>(all: I) -> TimestampIndex {
        TimestampIndex(all.into_iter().collect())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use proptest::prelude::*;

    proptest! {
        /// The history does not depend on the order in which entries become known, and a truncation leaves the history
        /// of the kept entries.
        #[test]
        fn times_are_a_function_of_the_entries(
            steps in proptest::collection::vec((0u64..3, any::<u64>()), 1..40),
            keep in 0u64..50,
        ) {
            let mut timestamp = 0;
            let mut log: Vec<(Index, ReplicatedMs, u64)> = Vec::new();
            for (i, (more, order)) in steps.into_iter().enumerate() {
                timestamp += more;
                log.push((Index(i as u64 + 1), ReplicatedMs(timestamp), order));
            }
            let of = |log: &[(Index, ReplicatedMs, u64)]| {
                let mut times = TimestampIndex::default();
                log.iter().for_each(|(index, timestamp, _)| times.note(*index, *timestamp));
                times
            };
            let mut shuffled = log.clone();
            shuffled.sort_by_key(|(.., order)| *order);
            let mut times = of(&log);
            prop_assert_eq!(&of(&shuffled), &times);
            prop_assert_eq!(times.last(), log.last().map(|(_, timestamp, _)| *timestamp));
            log.retain(|(index, ..)| index.0 <= keep);
            times.truncate(Index(keep));
            prop_assert_eq!(&times, &of(&log));
            prop_assert_eq!(times.at(Index(keep)).map(|(_, s)| s), log.last().map(|(_, timestamp, _)| *timestamp));
        }
    }

    #[test]
    fn what_is_settled_is_thinned_out() {
        let mut times: TimestampIndex = (1..=3000).map(|i| (Index(i), ReplicatedMs(i))).collect();
        times.settle(Index(2024));
        assert_eq!(times.first(), Some((Index(1000), ReplicatedMs(1000))));
        times.settle(Index(90_000));
        assert_eq!((times.iter().len(), times.last()), (1, Some(ReplicatedMs(3000))));
    }
}
