//! The table in which an application's handles look up the watermarks of a node's replicas.
//!
//! A handle looks up its watermarks only once, so an append never takes the lock.

use crate::mailbox::watermarks::SharedWatermarks;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog_types::PartitionId;

/// The watermarks of the replicas on this node, and of the partitions for which handles exist.
#[derive(Debug, Default)]
pub(crate) struct ReplicaTable(Mutex<ReplicaTableState>);

#[derive(Debug, Default)]
struct ReplicaTableState {
    /// Partitions that have or had a replica on this node, until they are deleted.
    hosted: BTreeMap<PartitionId, Arc<SharedWatermarks>>,
    /// Partitions that handles have looked up, but that have had no replica on this node so far.
    unhosted: BTreeMap<PartitionId, Arc<SharedWatermarks>>,
    /// The size of `unhosted` at which the entries without a handle are removed.
    cleanup_threshold: usize,
}

impl ReplicaTable {
    fn lock(&self) -> MutexGuard<'_, ReplicaTableState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the watermarks of a partition. A replica that starts later publishes to the same watermarks.
    pub(crate) fn watermarks(&self, id: PartitionId) -> Arc<SharedWatermarks> {
        let mut table = self.lock();
        if let Some(watermarks) = table.hosted.get(&id) {
            return Arc::clone(watermarks);
        }
        if table.unhosted.len() >= table.cleanup_threshold {
            table.unhosted.retain(|_, watermarks| Arc::strong_count(watermarks) > 1);
            // Doubling the threshold keeps the amortized cost of a lookup constant.
            table.cleanup_threshold = 2 * table.unhosted.len() + 16;
        }
        Arc::clone(table.unhosted.entry(id).or_default())
    }

    /// Returns the watermarks for a replica that is starting. They outlive it, so that the high-water mark never
    /// decreases.
    pub(crate) fn register(&self, id: PartitionId) -> Arc<SharedWatermarks> {
        let mut table = self.lock();
        let unhosted = table.unhosted.remove(&id);
        Arc::clone(table.hosted.entry(id).or_insert_with(|| unhosted.unwrap_or_default()))
    }

    /// Removes the watermarks of a deleted partition.
    pub(crate) fn remove(&self, id: PartitionId) {
        self.lock().hosted.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn handle_sees_later_replica_and_unused_entries_are_removed() {
        let table = ReplicaTable::default();
        let early_handle = table.watermarks(PartitionId(7));
        (100..10_000).for_each(|id| drop(table.watermarks(PartitionId(id))));
        assert!(table.lock().unhosted.len() < 100);
        assert!(Arc::ptr_eq(&early_handle, &table.register(PartitionId(7))));
        table.remove(PartitionId(7));
        assert_eq!(Arc::strong_count(&early_handle), 1);
    }
}
