//! [`Survey`]: the reachable and unreachable nodes before a recovery.
//!
//! A node that was down does not know the nodes that joined meanwhile, and one of those may have the newest log. So any
//! sign of a node that was not asked blocks a recovery.

use super::{Nodes, RecoveryError};
use crate::placement::PartitionView;
use crate::status::NodeStatus;
use std::collections::{BTreeMap, BTreeSet};
use tidelog_metadata::PartitionLifecycle;
use tidelog_types::{NodeId, PartitionId};

/// The answers of all nodes, at about one time.
#[derive(Clone, Debug, Default)]
#[non_exhaustive]
pub struct Survey {
    /// The whole status of each node that answers.
    pub answered: Vec<NodeStatus>,
    /// Nodes that do not answer at the addresses that the others know.
    pub silent: Nodes,
    /// Addresses that were given, do not answer, and belong to no known node.
    pub nameless: Vec<String>,
    /// The view of each partition in the newest copy of the partition map.
    pub map: BTreeMap<u64, PartitionView>,
    /// The fate of each partition in the newest copy of the catalog. It is empty if no node has a copy.
    pub fates: BTreeMap<u64, PartitionLifecycle>,
}

impl Survey {
    /// Merges one node's copy of the partition map, keeping the newer view of each partition.
    pub fn add_map(&mut self, views: impl IntoIterator<Item = PartitionView>) {
        let age = |view: &PartitionView| (view.members.at, view.order.as_ref().map(|order| order.number));
        for view in views {
            if self.map.get(&view.partition.get()).is_none_or(|known| age(known) < age(&view)) {
                self.map.insert(view.partition.get(), view);
            }
        }
    }

    /// The partition of the consistent core.
    pub(super) fn core(&self) -> Option<u64> {
        self.answered.iter().find_map(|node| node.core_partition).map(PartitionId::get)
    }

    /// The partitions that any node or any copy of the map knows.
    fn mentioned(&self) -> BTreeSet<u64> {
        let held = self.answered.iter().flat_map(|node| &node.partitions).map(|p| p.partition.get());
        held.chain(self.map.keys().copied()).chain(self.core()).collect()
    }

    /// Returns the node with the newest copy of the catalog, and the partitions whose fates it is to be asked for.
    pub(super) fn question(&self) -> Option<(NodeId, Vec<PartitionId>)> {
        let has_core = |node: &&NodeStatus| node.partitions.iter().any(|p| p.partition == PartitionId::CORE);
        let newest = self.answered.iter().filter(has_core).max_by_key(|node| node.map_version)?;
        Some((newest.node, self.mentioned().into_iter().map(PartitionId).collect()))
    }

    /// Returns every partition of the cluster, including those with no reachable replica. A deleted partition is left
    /// out, although a node that was away may still have a replica of it.
    pub(super) fn partitions(&self) -> BTreeSet<u64> {
        let mut partitions = self.mentioned();
        if self.fates.is_empty() {
            partitions.extend(0..self.answered.iter().map(|node| node.cluster_partitions).max().unwrap_or(0));
        }
        partitions.retain(|partition| self.fates.get(partition) != Some(&PartitionLifecycle::Deleted));
        partitions
    }

    /// Returns the nodes that serve, and so have reported all of their replicas.
    pub(super) fn serving(&self) -> Nodes {
        let serves = |node: &&NodeStatus| {
            node.waiting.is_empty() && node.has_all_shards() && !node.partitions.iter().any(|p| p.excluded)
        };
        self.answered.iter().filter(serves).map(|node| node.node.get()).collect()
    }

    /// Fails if there is a sign of a node that no answer names.
    pub(super) fn check_complete(&self) -> Result<(), RecoveryError> {
        let is_known = |id: &NodeId| {
            self.silent.contains(&id.get()) || self.answered.iter().any(|node| node.node == *id)
        };
        for node in &self.answered {
            if let Some(other) = node.connected.iter().find(|id| !is_known(id)) {
                let why = format!(
                    "node {other} is connected to node {}, which does not know its address. It may have newer replicas",
                    node.node
                );
                return Err(RecoveryError::new(why, format!("add the address of node {other} to --cluster")));
            }
        }
        if self.nameless.is_empty() {
            return Ok(());
        }
        let why = format!(
            "nobody answers at {}, and the other nodes do not know who should. A node that joined while they were away may have newer replicas",
            self.nameless.join(", ")
        );
        Err(RecoveryError::new(
            why,
            "start that node. If it never comes back, leave its address out of --cluster",
        ))
    }
}
