//! The indexes of all partitions of a shard, by id.
//!
//! Ids are sparse, and partitions come and go. A table looks each one up directly, because with thousands of partitions
//! a search would cost more than the work that follows it. Checkpoints and summaries need the partitions in order,
//! which a separate set provides.

use crate::index::partition::{PartitionLog, SegmentRefCounts};
use std::collections::BTreeSet;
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

    /// Returns the log of `id`, creating it if it is missing.
    #[inline]
    pub(crate) fn get_or_create(&mut self, id: PartitionId) -> &mut PartitionLog {
        if self.logs.get(id).is_none() {
            self.add(id);
        }
        self.get_mut(id).expect("a missing log was just added")
    }

    fn add(&mut self, id: PartitionId) {
        self.ids.insert(id);
        self.logs.insert(id, Box::default());
    }

    pub(crate) fn insert(&mut self, id: PartitionId, log: PartitionLog) {
        *self.get_or_create(id) = log;
    }

    /// Removes a partition, and releases its segments.
    pub(crate) fn remove(&mut self, id: PartitionId, ref_counts: &mut impl SegmentRefCounts) {
        if let Some(mut log) = self.logs.remove(id) {
            self.ids.remove(&id);
            log.clear(ref_counts);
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

    /// Applies `update` to at most `count` partitions from `first` on. Returns the next partition, if any is left.
    pub(crate) fn update_from(
        &mut self,
        first: PartitionId,
        count: usize,
        mut update: impl FnMut(&mut PartitionLog),
    ) -> Option<PartitionId> {
        let mut ids = self.ids.range(first..);
        for id in ids.by_ref().take(count) {
            if let Some(log) = self.logs.get_mut(*id) {
                update(log);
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
    fn sparse_ids_are_found_without_large_allocation() {
        let mut logs = PartitionIndexes::default();
        let ids = [3, 0, 1 << 16, 1 << 48, u64::MAX].map(PartitionId);
        for (i, id) in ids.into_iter().enumerate() {
            assert!(logs.get(id).is_none() && logs.get_mut(id).is_none());
            logs.get_or_create(id).low_water = Index(i as u64 + 1);
        }
        for (i, id) in ids.into_iter().enumerate() {
            assert_eq!(logs.get(id).map(|log| log.low_water), Some(Index(i as u64 + 1)));
        }
        assert!(logs.ids().is_sorted() && logs.ids().count() == ids.len());
        assert_eq!(logs.iter_mut().count(), ids.len());
        for first in [0, 1, 3, 4, 1 << 16, 1 << 48, u64::MAX].map(PartitionId) {
            let visited_ids: Vec<_> = logs.iter_from(first).map(|(id, _)| id).collect();
            let mut expected: Vec<_> = ids.into_iter().filter(|id| *id >= first).collect();
            expected.sort_unstable();
            assert_eq!(visited_ids, expected);
            let mut update_count = 0;
            assert_eq!(logs.update_from(first, 2, |_| update_count += 1), expected.get(2).copied());
            assert_eq!(update_count, expected.len().min(2));
        }
        assert!(logs.logs.capacity() < 16);
    }

    /// Creates 100,000 partitions one after the other, of which only the newest 1,000 exist at any time.
    #[test]
    fn memory_is_proportional_to_live_partitions() {
        let mut logs = PartitionIndexes::default();
        let mut files = SegmentTable::default();
        for id in 1000..101_000 {
            logs.get_or_create(PartitionId(id));
            logs.remove(PartitionId(id - 1000), &mut files);
        }
        assert_eq!((logs.iter_mut().count(), logs.ids.len()), (1000, 1000));
        assert!(logs.logs.capacity() <= 4096);
    }
}
