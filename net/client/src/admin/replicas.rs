//! [`ReplicaIndex`]: the replicas in the statuses of the nodes, by partition.
//!
//! A recovery compares the replicas of every partition about ten times a second. Searching the statuses for each
//! partition would take a time that grows with the square of their number.

use crate::status::{NodeStatus, PartitionStatus};
use std::collections::BTreeMap;
use tidelog_types::PartitionId;

/// The replicas of the nodes that have answered.
pub(super) struct ReplicaIndex<'a> {
    nodes: Vec<&'a NodeStatus>,
    by_partition: BTreeMap<u64, Vec<(u64, &'a PartitionStatus)>>,
}

impl<'a> ReplicaIndex<'a> {
    pub(super) fn new(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> ReplicaIndex<'a> {
        let (nodes, mut by_partition) = (Vec::from_iter(nodes), BTreeMap::<_, Vec<_>>::new());
        for node in &nodes {
            for replica in &node.partitions {
                by_partition.entry(replica.partition.get()).or_default().push((node.node.get(), replica));
            }
        }
        ReplicaIndex { nodes, by_partition }
    }

    /// The partitions that have a replica, in ascending order.
    pub(super) fn partitions(&self) -> impl Iterator<Item = u64> {
        self.by_partition.keys().copied()
    }

    /// All replicas of a partition with their nodes, including excluded ones.
    pub(super) fn all(&self, partition: u64) -> &[(u64, &'a PartitionStatus)] {
        self.by_partition.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// The replicas of a partition that take part in it, with their nodes.
    pub(super) fn of(&self, partition: u64) -> Vec<(u64, &'a PartitionStatus)> {
        self.all(partition).iter().filter(|(_, replica)| !replica.excluded).copied().collect()
    }

    pub(super) fn has_answered(&self, node: u64) -> bool {
        self.nodes.iter().any(|status| status.node.get() == node)
    }

    pub(super) fn is_core(&self, partition: u64) -> bool {
        self.nodes.iter().any(|status| status.core_partition == Some(PartitionId(partition)))
    }
}
