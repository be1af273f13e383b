//! The table of nodes: their topology, disk usage, absence counters, and the flags that operators set.
//!
//! An *absence counter* measures how long a node has been offline: see [`crate::rereplication`].

use crate::disks::Disk;
use crate::members::Members;
use crate::outcome::Outcome;
use crate::registry::Topology;
use crate::rereplication::RereplicationState;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::NodeId;

/// The maximum number of nodes with an entry. Real clusters have fewer; the limit keeps bogus node ids from filling the
/// state.
pub(crate) const NODES_MAX: usize = 1024;

/// The partition map's entry for a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeEntry {
    /// The node's zone, host and number of shards, as the node has registered them.
    pub topology: Topology,
    /// Whether an operator has drained the node of replicas and leaderships.
    pub drained: bool,
    /// Whether the node will leave the cluster once it holds no replicas.
    pub leaving: bool,
    /// Whether the node leaves even if partitions then have too few replicas.
    pub forced: bool,
    /// The node's absence counter and maintenance timer.
    pub rereplication: RereplicationState,
    /// The node's disk, once the node has reported it.
    pub disk: Option<Disk>,
}

/// A node of the cluster, as the core's leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlacementNode {
    /// Whether the node is connected, or was a moment ago, and its disk has not been stalled for long.
    pub is_up: bool,
}

/// The entries of the nodes. A node about which nothing is known has no entry.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeTable(BTreeMap<NodeId, NodeEntry>);

impl FromIterator<(NodeId, NodeEntry)> for NodeTable {
    fn from_iter<I: IntoIterator<Item = (NodeId, NodeEntry)>>(entries: I) -> NodeTable {
        NodeTable(entries.into_iter().collect())
    }
}

impl NodeTable {
    /// Returns the entry of a node.
    pub fn get(&self, node: NodeId) -> Option<&NodeEntry> {
        self.0.get(&node)
    }

    /// Returns all nodes that have entries, in ascending order.
    pub fn iter(&self) -> impl Iterator<Item = (NodeId, &NodeEntry)> {
        self.0.iter().map(|(node, entry)| (*node, entry))
    }

    /// The absence counter and maintenance timer of a node.
    pub fn rereplication(&self, node: NodeId) -> RereplicationState {
        self.get(node).map(|entry| entry.rereplication).unwrap_or_default()
    }

    /// The number of a node's shards, or 1 until the node has registered that number.
    pub fn shard_count(&self, node: NodeId) -> u32 {
        self.get(node).map_or(1, |entry| entry.topology.shards.max(1))
    }

    /// The zone of a node, if it has one.
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.get(node).map(|entry| &*entry.topology.zone).filter(|zone| !zone.is_empty())
    }

    /// The host of a node, if it has registered one.
    pub fn host(&self, node: NodeId) -> Option<&str> {
        self.get(node).map(|entry| &*entry.topology.host).filter(|host| !host.is_empty())
    }

    /// Whether two different nodes are on one host.
    pub fn share_host(&self, one: NodeId, other: NodeId) -> bool {
        one != other && self.host(one).is_some_and(|host| self.host(other) == Some(host))
    }

    /// The number of distinct hosts of these nodes. A node without a registered host counts as its own host.
    pub(crate) fn count_hosts(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        BTreeSet::from_iter(nodes.map(|node| self.host(node).ok_or(node))).len()
    }

    /// Returns an error description if two of `new_voters` share a host, unless both were already among `old_voters`
    /// (invariant 50 in `docs/internals/invariants.md`).
    pub fn new_host_conflict(&self, old_voters: &[NodeId], new_voters: &[NodeId]) -> Option<String> {
        new_voters.iter().filter(|added_voter| !old_voters.contains(added_voter)).find_map(|&added_voter| {
            let other = new_voters.iter().find(|other| self.share_host(added_voter, **other))?;
            Some(format!(
                "node {added_voter} and node {other} are both on the host {}",
                self.host(added_voter)?
            ))
        })
    }

    /// For each of these nodes that has a zone, the number of earlier nodes in the same zone.
    fn earlier_in_zone(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> impl Iterator<Item = usize> {
        let zones = nodes.filter_map(|node| self.zone(node));
        zones
            .clone()
            .enumerate()
            .map(move |(i, zone)| zones.clone().take(i).filter(|other_zone| *other_zone == zone).count())
    }

    /// The number of pairs of these nodes that share a zone. It is lowest when the nodes are spread evenly over the
    /// zones.
    pub(crate) fn same_zone_pairs(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> usize {
        self.earlier_in_zone(nodes).sum()
    }

    /// Whether a majority of these voters survives the loss of any one zone.
    pub(crate) fn survives_zone_loss(&self, voters: &[NodeId]) -> bool {
        let voters_in_largest_zone = self.earlier_in_zone(voters.iter().copied()).max().unwrap_or(0) + 1;
        2 * voters_in_largest_zone < voters.len()
    }

    /// The disk of a node, once the node has reported it.
    pub fn disk(&self, node: NodeId) -> Option<&Disk> {
        self.get(node)?.disk.as_ref()
    }

    /// Whether the disk of a node is full.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.disk(node).is_some_and(|disk| disk.report.usage.is_full)
    }

    /// Nodes whose disks are full, in ascending order.
    pub fn full_nodes(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied().filter(|node| self.is_full(*node))
    }

    /// Adds a partition's size to the running totals ([`Disk::moved`]) of its new voters, and of the former voters that
    /// are no longer members.
    pub(crate) fn record_moved_bytes(&mut self, old_members: &Members, new_members: &Members, bytes: u64) {
        for node in new_members.voters.iter().filter(|node| !old_members.voters.contains(node)) {
            if let Some(Disk { moved, .. }) = self.0.get_mut(node).and_then(|entry| entry.disk.as_mut()) {
                moved.added = moved.added.saturating_add(bytes);
            }
        }
        for node in old_members.voters.iter().filter(|node| !new_members.contains(**node)) {
            if let Some(Disk { moved, .. }) = self.0.get_mut(node).and_then(|entry| entry.disk.as_mut()) {
                moved.removed = moved.removed.saturating_add(bytes);
            }
        }
    }

    /// Re-evaluates the pressure of all disks against a new `disk-high` watermark.
    pub(crate) fn update_disk_pressure(&mut self, high_percent: u8) {
        self.0
            .values_mut()
            .filter_map(|entry| entry.disk.as_mut())
            .for_each(|disk| disk.update_pressure(high_percent));
    }

    /// Updates a node's entry, and returns whether it changed. An entry that becomes empty is removed.
    pub(crate) fn update(
        &mut self,
        node: NodeId,
        modify: impl FnOnce(&mut NodeEntry),
    ) -> Result<bool, Outcome> {
        let old_entry = self.get(node).cloned().unwrap_or_default();
        let mut new_entry = old_entry.clone();
        modify(&mut new_entry);
        let changed = old_entry != new_entry;
        if node == NodeId(0) {
            return Err(Outcome::Rejected("0 is not a valid node id".into()));
        }
        if new_entry == NodeEntry::default() {
            self.0.remove(&node);
        } else if self.0.len() >= NODES_MAX && !self.0.contains_key(&node) {
            return Err(Outcome::Rejected(format!(
                "too many nodes: the cluster already tracks the maximum of {NODES_MAX}"
            )));
        } else {
            self.0.insert(node, new_entry);
        }
        Ok(changed)
    }
}
