//! The indexes of all partitions of a shard, by id.
//!
//! Ids are sparse, and partitions come and go. A table finds each directly, because with thousands of partitions a
//! search would cost more than the work that follows. Checkpoints and summaries need the order, which a set keeps.

use crate::index::partition::{PartitionLog, SegmentRefCounts};
use std::collections::BTreeSet;
use tidelog_io::Processor;
use tidelog_types::memory::Prefetch;
use tidelog_types::{PartitionId, PartitionSlots};

/// The index of each partition, by id.
#[derive(Clone, Debug, Default)]
pub(crate) struct PartitionIndexes {
    logs: PartitionSlots<Box<PartitionLog>>,
    /// The keys of `logs`.
    ids: BTreeSet<PartitionId>,
}

impl PartitionIndexes {
    #[inline]
    pub(crate) fn get(&self, id: PartitionId) -> Option<&PartitionLog> {
        self.logs.get(id).map(|log| &**log)
    }

    #[inline]
    pub(crate) fn get_mut(&mut self, id: PartitionId) -> Option<&mut PartitionLog> {
        self.logs.get_mut(id).map(|log| &mut **log)
    }

    /// Prefetches the memory that an append touches: at depth 0 the log's own, at depth 1 its newest span.
    #[inline]
    pub(crate) fn prefetch(&self, id: PartitionId, depth: usize) {
        match (self.get(id), depth) {
            (Some(log), 0) => Processor::part(log),
            (Some(log), 1) => log.spans.back().into_iter().for_each(Processor::part),
            _ => {}
        }
    }

    /// The log of `id`, which is created if it is missing.
    #[inline]
    pub(crate) fn of(&mut self, id: PartitionId) -> &mut PartitionLog {
        if self.logs.get(id).is_none() {
            self.add(id);
        }
        self.get_mut(id).expect("a missing log was just added")
    }

    #[cold]
    fn add(&mut self, id: PartitionId) {
        self.ids.insert(id);
        self.logs.insert(id, Box::default());
    }

    pub(crate) fn insert(&mut self, id: PartitionId, log: PartitionLog) {
        *self.of(id) = log;
    }

    /// Removes a partition, and releases its segments.
    pub(crate) fn forget(&mut self, id: PartitionId, holds: &mut impl SegmentRefCounts) {
        if let Some(mut log) = self.logs.remove(id) {
            self.ids.remove(&id);
            log.clear(holds);
        }
    }

    pub(crate) fn count(&self) -> usize {
        self.ids.len()
    }

    /// Iterates over all partitions in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PartitionId, &PartitionLog)> {
        self.iter_from(PartitionId(0))
    }

    /// Iterates over the partitions from `first` on.
    pub(crate) fn iter_from(&self, first: PartitionId) -> impl Iterator<Item = (PartitionId, &PartitionLog)> {
        self.ids.range(first..).filter_map(|id| Some((*id, self.get(*id)?)))
    }

    /// Changes up to `count` partitions from `first` on. Returns the next one, if any is left.
    pub(crate) fn change_from(
        &mut self,
        first: PartitionId,
        count: usize,
        mut change: impl FnMut(&mut PartitionLog),
    ) -> Option<PartitionId> {
        let mut ids = self.ids.range(first..);
        for id in ids.by_ref().take(count) {
            if let Some(log) = self.logs.get_mut(*id) {
                change(log);
            }
        }
        ids.next().copied()
    }

    /// The ids, ascending.
    pub(crate) fn ids(&self) -> impl Iterator<Item = PartitionId> {
        self.ids.iter().copied()
    }

    /// Iterates over all partitions, in no particular order.
    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionLog> {
        self.logs.values_mut().map(|log| &mut **log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::segment::table::SegmentTable;
    use tidelog_types::Index;

    #[test]
    fn numbers_of_any_size_are_found_and_none_asks_for_memory() {
        let mut logs = PartitionIndexes::default();
        let ids = [3, 0, 1 << 16, 1 << 48, u64::MAX].map(PartitionId);
        for (at, id) in ids.into_iter().enumerate() {
            assert!(logs.get(id).is_none() && logs.get_mut(id).is_none());
            logs.of(id).low_water = Index(at as u64 + 1);
        }
        for (at, id) in ids.into_iter().enumerate() {
            assert_eq!(logs.get(id).map(|log| log.low_water), Some(Index(at as u64 + 1)));
        }
        assert!(logs.ids().is_sorted() && logs.ids().count() == ids.len());
        assert_eq!(logs.iter_mut().count(), ids.len());
        for first in [0, 1, 3, 4, 1 << 16, 1 << 48, u64::MAX].map(PartitionId) {
            let from: Vec<_> = logs.iter_from(first).map(|(id, _)| id).collect();
            let mut wanted: Vec<_> = ids.into_iter().filter(|id| *id >= first).collect();
            wanted.sort_unstable();
            assert_eq!(from, wanted);
            let mut changed = 0;
            assert_eq!(logs.change_from(first, 2, |_| changed += 1), wanted.get(2).copied());
            assert_eq!(changed, wanted.len().min(2));
        }
        assert!(logs.logs.capacity() < 16);
    }

    #[test]
    fn memory_follows_the_live_partitions() {
        let (mut logs, mut files) = (PartitionIndexes::default(), SegmentTable::default());
        for id in 1000..101_000 {
            logs.of(PartitionId(id));
            logs.forget(PartitionId(id - 1000), &mut files);
        }
        assert_eq!((logs.iter_mut().count(), logs.ids.len()), (1000, 1000));
        assert!(logs.logs.capacity() <= 4096);
    }
}
