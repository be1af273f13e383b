//! [`ReplicaIndex`] groups the replicas in the nodes' statuses by partition.
//!
//! Recovery from a lost quorum compares the replicas of every partition about ten times a second. Without an index,
//! searching the statuses for each partition would take quadratic time.

use crate::status::{NodeStatus, PartitionStatus};
use std::collections::BTreeMap;
use tidelog_types::PartitionId;

/// Whether a node is fully in service, and so has reported all of its replicas. Such a node reports no reason to wait,
/// has all of its shards running, and is not excluded for having lost acknowledged entries.
pub(super) fn is_in_service(node: &NodeStatus) -> bool {
    node.waiting.is_empty() && node.has_all_shards() && !node.partitions.iter().any(|p| p.excluded)
}

/// The replicas on the nodes that have responded, by partition.
pub(super) struct ReplicaIndex<'a> {
    nodes: Vec<&'a NodeStatus>,
    /// For each partition ID, the replicas with the IDs of their nodes.
    by_partition: BTreeMap<u64, Vec<(u64, &'a PartitionStatus)>>,
}

impl<'a> ReplicaIndex<'a> {
    pub(super) fn new(nodes: impl IntoIterator<Item = &'a NodeStatus>) -> ReplicaIndex<'a> {
        let nodes = Vec::from_iter(nodes);
        let mut by_partition = BTreeMap::<_, Vec<_>>::new();
        for node in &nodes {
            for replica in &node.partitions {
                by_partition.entry(replica.partition.get()).or_default().push((node.node.get(), replica));
            }
        }
        ReplicaIndex { nodes, by_partition }
    }

    /// Returns the partitions that have a replica, in ascending order.
    pub(super) fn partitions(&self) -> impl Iterator<Item = u64> {
        self.by_partition.keys().copied()
    }

    /// Returns all replicas of a partition with their node IDs. This includes those of excluded nodes.
    pub(super) fn all(&self, partition: u64) -> &[(u64, &'a PartitionStatus)] {
        self.by_partition.get(&partition).map_or(&[], Vec::as_slice)
    }

    /// Returns the replicas of a partition that are not excluded, with their node IDs.
    pub(super) fn active(&self, partition: u64) -> Vec<(u64, &'a PartitionStatus)> {
        self.all(partition).iter().filter(|(_, replica)| !replica.excluded).copied().collect()
    }

    pub(super) fn has_responded(&self, node: u64) -> bool {
        self.nodes.iter().any(|status| status.node.get() == node)
    }

    /// Whether a node has not learned of a partition's creation yet, and so may still start an initial replica of it.
    pub(super) fn may_start_replica(&self, node: u64, partition: u64) -> bool {
        let is_behind =
            |status: &&NodeStatus| status.node.get() == node && status.started_below.get() <= partition;
        !self.is_core(partition) && self.nodes.iter().copied().find(is_behind).is_some_and(is_in_service)
    }

    /// Whether the partition is the consistent core.
    pub(super) fn is_core(&self, partition: u64) -> bool {
        self.nodes.iter().any(|status| status.core_partition == Some(PartitionId(partition)))
    }
}
