//! The table in which the handles of a program find the marks of a node's replicas.
//!
//! A handle looks its marks up once, so an append never takes the lock.

use crate::mailbox::marks::SharedMarks;
use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use tidelog_types::PartitionId;

/// The marks of the replicas on this node, and of the partitions to which handles exist.
#[derive(Debug, Default)]
pub(crate) struct ReplicaTable(Mutex<ReplicaTableState>);

#[derive(Debug, Default)]
struct ReplicaTableState {
    /// Partitions that have or had a replica here, until they are deleted.
    held: BTreeMap<PartitionId, Arc<SharedMarks>>,
    /// Partitions for which only handles have asked.
    awaited: BTreeMap<PartitionId, Arc<SharedMarks>>,
    /// The size of `awaited` at which the entries without a handle are removed.
    sweep_at: usize,
}

impl ReplicaTable {
    fn lock(&self) -> MutexGuard<'_, ReplicaTableState> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the marks of a partition. A replica that begins later publishes to the same marks.
    pub(crate) fn marks(&self, id: PartitionId) -> Arc<SharedMarks> {
        let mut table = self.lock();
        if let Some(marks) = table.held.get(&id) {
            return Arc::clone(marks);
        }
        if table.awaited.len() >= table.sweep_at {
            table.awaited.retain(|_, marks| Arc::strong_count(marks) > 1);
            table.sweep_at = 2 * table.awaited.len() + 16;
        }
        Arc::clone(table.awaited.entry(id).or_default())
    }

    /// Returns the marks for a replica that starts. They outlive it, so that the high-water mark never falls.
    pub(crate) fn hold(&self, id: PartitionId) -> Arc<SharedMarks> {
        let mut table = self.lock();
        let awaited = table.awaited.remove(&id);
        Arc::clone(table.held.entry(id).or_insert_with(|| awaited.unwrap_or_default()))
    }

    /// Removes the marks of a deleted partition.
    pub(crate) fn forget(&self, id: PartitionId) {
        self.lock().held.remove(&id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_handle_sees_a_replica_that_begins_later_and_leaves_nothing_behind() {
        let table = ReplicaTable::default();
        let early = table.marks(PartitionId(7));
        (100..10_000).for_each(|id| drop(table.marks(PartitionId(id))));
        assert!(table.lock().awaited.len() < 100);
        assert!(Arc::ptr_eq(&early, &table.hold(PartitionId(7))));
        table.forget(PartitionId(7));
        assert_eq!(Arc::strong_count(&early), 1);
    }
}
