//! The table of the nodes: their sites, their disks, their absences, and the marks that operators set.

use crate::command::Outcome;
use crate::disks::Disk;
use crate::healing::HealingState;
use crate::map::Members;
use crate::register::Site;
use serde::{Deserialize, Serialize};
use std::collections::{BTreeMap, BTreeSet};
use tidelog_types::NodeId;

/// The most nodes that have entries. Real clusters have fewer. The limit keeps made-up node ids from filling the state.
pub(crate) const NODES_MAX: usize = 1024;

/// The map's entry for a node.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct NodeEntry {
    /// Its zone, its host and its shards, as it has stated them.
    pub site: Site,
    /// Whether an operator has drained it of replicas and leaderships.
    pub drained: bool,
    /// Whether the node leaves the cluster once it holds no replicas.
    pub leaves: bool,
    /// Whether it leaves even if partitions then have too few replicas.
    pub forced: bool,
    /// Its absences and its maintenance.
    pub standing: HealingState,
    /// Its disk, once it has reported that.
    pub disk: Option<Disk>,
}

/// The entries of the nodes. A node about which nothing is known has none.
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

    /// The absences and the maintenance of a node.
    pub fn standing(&self, node: NodeId) -> HealingState {
        self.get(node).map(|entry| entry.standing).unwrap_or_default()
    }

    /// The number of a node's shards. It is 1 until the node has stated it.
    pub fn shards(&self, node: NodeId) -> u32 {
        self.get(node).map_or(1, |entry| entry.site.shards.max(1))
    }

    /// The zone of a node, if it has one.
    pub fn zone(&self, node: NodeId) -> Option<&str> {
        self.get(node).map(|entry| &*entry.site.zone).filter(|zone| !zone.is_empty())
    }

    /// The host of a node, if it names one.
    pub fn host(&self, node: NodeId) -> Option<&str> {
        self.get(node).map(|entry| &*entry.site.host).filter(|host| !host.is_empty())
    }

    /// Whether two different nodes are on one host.
    pub fn share_host(&self, one: NodeId, other: NodeId) -> bool {
        one != other && self.host(one).is_some_and(|host| self.host(other) == Some(host))
    }

    /// The number of hosts of these nodes. A node that names none is a host of its own.
    pub(crate) fn count_hosts(&self, nodes: impl Iterator<Item = NodeId>) -> usize {
        BTreeSet::from_iter(nodes.map(|node| self.host(node).ok_or(node))).len()
    }

    /// Describes two of the voters `after` that are on one host, unless both are among the voters `before` (invariant 50).
    pub fn new_host_mates(&self, before: &[NodeId], after: &[NodeId]) -> Option<String> {
        after.iter().filter(|new| !before.contains(new)).find_map(|&new| {
            let other = after.iter().find(|other| self.share_host(new, **other))?;
            Some(format!("node {new} and node {other} are on the host {}", self.host(new)?))
        })
    }

    /// For each of these nodes, how many of the nodes before it are in its zone. A node without a zone shares none.
    fn zone_mates(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> impl Iterator<Item = usize> {
        let zones = nodes.filter_map(|node| self.zone(node));
        zones
            .clone()
            .enumerate()
            .map(move |(at, zone)| zones.clone().take(at).filter(|it| *it == zone).count())
    }

    /// Pairs of these nodes that share a zone. The number is lowest when the nodes are spread evenly over the zones.
    pub(crate) fn zone_pairs(&self, nodes: impl Iterator<Item = NodeId> + Clone) -> usize {
        self.zone_mates(nodes).sum()
    }

    /// Whether a majority of these voters is left without any one zone.
    pub(crate) fn survives_zone_loss(&self, voters: &[NodeId]) -> bool {
        2 * (self.zone_mates(voters.iter().copied()).max().unwrap_or(0) + 1) < voters.len()
    }

    /// The disk of a node, once it has reported that.
    pub fn disk(&self, node: NodeId) -> Option<&Disk> {
        self.get(node)?.disk.as_ref()
    }

    /// Whether the disk of a node is full.
    pub fn is_full(&self, node: NodeId) -> bool {
        self.disk(node).is_some_and(|disk| disk.report.usage.is_full)
    }

    /// Nodes whose disks are full, in ascending order.
    pub fn full(&self) -> impl Iterator<Item = NodeId> {
        self.0.keys().copied().filter(|node| self.is_full(*node))
    }

    /// Counts the bytes of a partition for its new voters, and for the members that it has lost.
    pub(crate) fn count_moved(&mut self, before: &Members, after: &Members, bytes: u64) {
        for node in after.voters.iter().filter(|node| !before.voters.contains(node)) {
            if let Some(Disk { moved, .. }) = self.0.get_mut(node).and_then(|entry| entry.disk.as_mut()) {
                moved.gained = moved.gained.saturating_add(bytes);
            }
        }
        for node in before.voters.iter().filter(|node| !after.has(**node)) {
            if let Some(Disk { moved, .. }) = self.0.get_mut(node).and_then(|entry| entry.disk.as_mut()) {
                moved.lost = moved.lost.saturating_add(bytes);
            }
        }
    }

    /// Judges all disks by a new `disk-high`.
    pub(crate) fn judge_disks(&mut self, high_percent: u8) {
        self.0.values_mut().filter_map(|entry| entry.disk.as_mut()).for_each(|disk| disk.judge(high_percent));
    }

    /// Changes a node's entry, and returns whether it differs then. An empty entry is dropped.
    pub(crate) fn change(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut NodeEntry),
    ) -> Result<bool, Outcome> {
        let before = self.get(node).cloned().unwrap_or_default();
        let mut after = before.clone();
        change(&mut after);
        let differs = before != after;
        if node == NodeId(0) {
            return Err(Outcome::Refused("no node has the id 0".into()));
        }
        if after == NodeEntry::default() {
            self.0.remove(&node);
        } else if self.0.len() >= NODES_MAX && !self.0.contains_key(&node) {
            return Err(Outcome::Refused(format!(
                "{NODES_MAX} nodes have entries, and there can be no more"
            )));
        } else {
            self.0.insert(node, after);
        }
        Ok(differs)
    }
}
