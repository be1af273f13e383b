//! A [`Survey`] records the reachable and unreachable nodes before a recovery from a lost quorum.
//!
//! It also collects the nodes' copies of the partition map and of the catalog. Both are state of the consistent core.
//!
//! A node that was down does not know the nodes that joined meanwhile, and one of those may have the newest log. So any
//! evidence of a node that the survey did not query blocks a recovery.

use super::replicas::is_in_service;
use super::{Nodes, RecoveryError};
use crate::placement::PartitionView;
use crate::status::NodeStatus;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::PartitionLifecycle;
use tidelog_protocol::ReplicaRole;
use tidelog_types::{NodeId, PartitionId};

/// The responses of all nodes, collected at about the same time.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The complete status of each node that responded.
    pub statuses: Vec<NodeStatus>,
    /// Nodes that do not respond at the addresses that the other nodes know for them.
    pub unreachable: Nodes,
    /// Configured addresses that do not respond and belong to no known node.
    pub unidentified_addresses: Vec<String>,
    /// The view of each partition in the newest copy of the partition map.
    pub map: BTreeMap<u64, PartitionView>,
    /// The lifecycle state of each partition in the newest copy of the catalog. Empty if no node has a copy.
    pub lifecycles: BTreeMap<u64, PartitionLifecycle>,
    /// The nodes that an operator has removed, according to the same copy of the core. They may still be running.
    pub removed: Nodes,
}

impl Survey {
    /// Merges one node's copy of the partition map, keeping the newer view of each partition.
    pub fn add_map(&mut self, views: impl IntoIterator<Item = PartitionView>) {
        let recency = |view: &PartitionView| {
            (view.members.position, view.move_request.as_ref().map(|request| request.number))
        };
        for view in views {
            if self
                .map
                .get(&view.partition.get())
                .is_none_or(|known_view| recency(known_view) < recency(&view))
            {
                self.map.insert(view.partition.get(), view);
            }
        }
    }

    /// Drops the learners of the consistent core that run on removed nodes. The cluster closes its connections to such
    /// a node, so the learner may never hear of its removal, and a recovery would add it to the cluster again.
    pub(super) fn ignore_core_of_removed_nodes(&mut self) {
        for node in self.statuses.iter_mut().filter(|node| self.removed.contains(&node.node.get())) {
            node.partitions.retain(|replica| {
                replica.partition != PartitionId::CORE || replica.role != ReplicaRole::Learner
            });
        }
    }

    /// Returns the partition ID of the consistent core.
    pub(super) fn core_partition(&self) -> Option<u64> {
        self.statuses.iter().find_map(|node| node.core_partition).map(PartitionId::get)
    }

    /// Returns the partitions that appear on any node or in any copy of the map.
    fn known_partitions(&self) -> BTreeSet<u64> {
        let hosted_partitions =
            self.statuses.iter().flat_map(|node| &node.partitions).map(|p| p.partition.get());
        hosted_partitions.chain(self.map.keys().copied()).chain(self.core_partition()).collect()
    }

    /// Returns the node with the newest copy of the catalog, and the partitions whose lifecycle states should be
    /// requested from it.
    pub(super) fn lifecycle_query(&self) -> Option<(NodeId, Vec<PartitionId>)> {
        let has_core = |node: &&NodeStatus| node.partitions.iter().any(|p| p.partition == PartitionId::CORE);
        let newest_node = self.statuses.iter().filter(has_core).max_by_key(|node| node.map_version)?;
        Some((newest_node.node, self.known_partitions().into_iter().map(PartitionId).collect()))
    }

    /// Returns every partition of the cluster, including those with no reachable replica. A deleted partition is left
    /// out, although a node that was offline may still have a replica of it.
    pub(super) fn partitions(&self) -> BTreeSet<u64> {
        let mut partitions = self.known_partitions();
        if self.lifecycles.is_empty() {
            // Without a catalog, assume the partitions that were created when the cluster was bootstrapped.
            partitions.extend(0..self.statuses.iter().map(|node| node.cluster_partitions).max().unwrap_or(0));
        }
        partitions.retain(|partition| self.lifecycles.get(partition) != Some(&PartitionLifecycle::Deleted));
        partitions
    }

    /// Returns the nodes that are [in service](is_in_service).
    pub(super) fn serving(&self) -> Nodes {
        self.statuses.iter().filter(|node| is_in_service(node)).map(|node| node.node.get()).collect()
    }

    /// Fails if there is evidence of a node that the survey does not include.
    pub(super) fn check_complete(&self) -> Result<(), RecoveryError> {
        let is_known = |id: &NodeId| {
            self.unreachable.contains(&id.get()) || self.statuses.iter().any(|node| node.node == *id)
        };
        for node in &self.statuses {
            if let Some(unknown_peer) = node.connected.iter().find(|id| !is_known(id)) {
                let reason = format!(
                    "node {unknown_peer} is connected to node {}, which does not know its address. It may have newer replicas",
                    node.node
                );
                return Err(RecoveryError::new(
                    reason,
                    format!("add the address of node {unknown_peer} to --cluster"),
                ));
            }
        }
        if self.unidentified_addresses.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "{} is unreachable, and unknown to the other nodes. It may be a node that joined while they were offline and has newer replicas",
            self.unidentified_addresses.join(", ")
        );
        Err(RecoveryError::new(
            reason,
            "start that node, or remove its address from --cluster if it is permanently lost",
        ))
    }
}
