//! The indexes of all partitions of a shard, by number.
//!
//! Partitions are numbered densely from 0, at most [`PARTITIONS_MAX`] of them, so a vector finds each directly. With
//! thousands of partitions a search would cost more than the work that follows. A larger number is that of the
//! consistent core, or was read from disk. Such partitions are kept in a map, so that no number can cause a large
//! allocation.

use crate::index::partition::PartitionLog;
use std::collections::BTreeMap;
use tidelog_io::Processor;
use tidelog_types::PartitionId;
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::memory::Prefetch;

/// The index of each partition, by partition number.
#[derive(Clone, Debug, Default)]
pub(crate) struct Partitions {
    dense: Vec<Option<Box<PartitionLog>>>,
    others: BTreeMap<PartitionId, PartitionLog>,
}

/// The partition's position in the vector, if it has one.
fn slot(id: PartitionId) -> Option<usize> {
    (id.0 < PARTITIONS_MAX).then_some(id.0 as usize)
}

impl Partitions {
    pub(crate) fn get(&self, id: PartitionId) -> Option<&PartitionLog> {
        match slot(id) {
            Some(at) => self.dense.get(at)?.as_deref(),
            None => self.others.get(&id),
        }
    }

    pub(crate) fn get_mut(&mut self, id: PartitionId) -> Option<&mut PartitionLog> {
        match slot(id) {
            Some(at) => self.dense.get_mut(at)?.as_deref_mut(),
            None => self.others.get_mut(&id),
        }
    }

    /// Prefetches the memory that an append touches: at depth 0 the log's own, at depth 1 its newest span.
    pub(crate) fn prefetch(&self, id: PartitionId, depth: usize) {
        match (self.get(id), depth) {
            (Some(log), 0) => Processor::part(log),
            (Some(log), 1) => log.spans.back().into_iter().for_each(Processor::part),
            _ => {}
        }
    }

    /// The log of `id`, which is created if it is missing.
    pub(crate) fn of(&mut self, id: PartitionId) -> &mut PartitionLog {
        let Some(at) = slot(id) else { return self.others.entry(id).or_default() };
        if self.dense.len() <= at {
            self.dense.resize_with(at + 1, || None);
        }
        self.dense[at].get_or_insert_default()
    }

    pub(crate) fn insert(&mut self, id: PartitionId, log: PartitionLog) {
        *self.of(id) = log;
    }

    /// Iterates over all partitions in ascending order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = (PartitionId, &PartitionLog)> {
        self.iter_from(PartitionId(0))
    }

    /// Iterates over the partitions from `first` on.
    pub(crate) fn iter_from(&self, first: PartitionId) -> impl Iterator<Item = (PartitionId, &PartitionLog)> {
        let from = slot(first).unwrap_or(self.dense.len());
        let numbered = self.dense.iter().enumerate().skip(from);
        let dense = numbered.filter_map(|(at, log)| Some((PartitionId(at as u64), log.as_deref()?)));
        dense.chain(self.others.range(first..).map(|(id, log)| (*id, log)))
    }

    pub(crate) fn iter_mut_from(
        &mut self,
        first: PartitionId,
    ) -> impl Iterator<Item = (PartitionId, &mut PartitionLog)> {
        let from = slot(first).unwrap_or(self.dense.len());
        let numbered = self.dense.iter_mut().enumerate().skip(from);
        let dense = numbered.filter_map(|(at, log)| Some((PartitionId(at as u64), log.as_deref_mut()?)));
        dense.chain(self.others.range_mut(first..).map(|(id, log)| (*id, log)))
    }

    /// The partition numbers, ascending.
    pub(crate) fn ids(&self) -> impl Iterator<Item = PartitionId> {
        self.iter().map(|(id, _)| id)
    }

    pub(crate) fn iter_mut(&mut self) -> impl Iterator<Item = &mut PartitionLog> {
        self.iter_mut_from(PartitionId(0)).map(|(_, log)| log)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::Index;

    #[test]
    fn numbers_of_any_size_are_found_and_none_asks_for_memory() {
        let mut logs = Partitions::default();
        let ids = [3, 0, PARTITIONS_MAX - 1, PARTITIONS_MAX, u64::MAX].map(PartitionId);
        for (at, id) in ids.into_iter().enumerate() {
            assert!(logs.get(id).is_none() && logs.get_mut(id).is_none());
            logs.of(id).low_water = Index(at as u64 + 1);
        }
        for (at, id) in ids.into_iter().enumerate() {
            assert_eq!(logs.get(id).map(|log| log.low_water), Some(Index(at as u64 + 1)));
        }
        assert!(logs.ids().is_sorted() && logs.ids().count() == ids.len());
        assert_eq!(logs.iter_mut().count(), ids.len());
        for first in [0, 1, 3, 4, PARTITIONS_MAX - 1, PARTITIONS_MAX, PARTITIONS_MAX + 1, u64::MAX] {
            let first = PartitionId(first);
            let from: Vec<_> = logs.iter_from(first).map(|(id, _)| id).collect();
            let mut wanted: Vec<_> = ids.into_iter().filter(|id| *id >= first).collect();
            wanted.sort_unstable();
            assert_eq!(from, wanted);
            assert_eq!(logs.iter_mut_from(first).map(|(id, _)| id).collect::<Vec<_>>(), wanted);
        }
        assert!(logs.dense.len() as u64 <= PARTITIONS_MAX);
    }
}
