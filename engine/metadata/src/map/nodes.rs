//! The commands that change the nodes of the partition map, and the part that each node may take.

use super::PartitionMap;
use crate::command::Outcome;
use crate::disks::DiskReport;
use crate::healing::{BARRED_FOR, ClusterSettings, millis, standings_after};
use crate::nodes::{NODES_MAX, NodeEntry, NodeTable};
use crate::order::Reason;
use crate::register::{DirectoryStatement, Register, RegisteredNode, Statement};
use tidelog_types::limits::{SHARDS_MAX, ZONE_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, PartitionId};

impl PartitionMap {
    /// The sites, disks and marks of the nodes.
    pub fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// Whether the node is drained, healed, leaving or gone, and so should hold nothing.
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.drained || entry.leaves || self.has_given_up(entry))
            || self.is_gone(node)
    }

    /// Whether the node counts as drained only because it was away.
    pub fn is_healed(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_some_and(|entry| !entry.drained && !entry.leaves && self.has_given_up(entry))
    }

    fn has_given_up(&self, entry: &NodeEntry) -> bool {
        entry.standing.is_given_up() && !self.frozen && self.settings.heal_after_ms > 0
    }

    /// Whether the node may get replicas and votes: it is not drained, and has not failed lately.
    pub fn takes_replicas(&self, node: NodeId) -> bool {
        !self.is_drained(node) && !self.nodes.standing(node).is_failed
    }

    /// Whether the node leaves the cluster, or has left it.
    pub fn leaves(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.leaves) || self.is_gone(node)
    }

    /// Whether the node has left the cluster.
    pub fn is_gone(&self, node: NodeId) -> bool {
        self.gone.contains(&node)
    }

    /// Nodes that were admitted, and are no members of the core yet.
    pub fn joining(&self) -> impl Iterator<Item = NodeId> {
        self.joining.iter().copied()
    }

    // --- statements ----------------------------------------------------------------------------------------

    /// Returns the data directory that was admitted for a node, or `None` for its directory at bootstrap.
    pub fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.register.directory(node)
    }

    /// The data directories and addresses of the nodes.
    pub fn register(&self) -> &Register {
        &self.register
    }

    /// The statement of a node, as it is recorded.
    pub fn statement(&self, node: NodeId) -> Option<Statement> {
        let RegisteredNode { number, address, key, .. } = self.register.get(node)?;
        let site = self.nodes.get(node).map(|entry| entry.site.clone()).unwrap_or_default();
        Some(Statement { number: *number, address: address.clone(), site, key: *key })
    }

    /// Returns the statement that [`crate::Command::Record`] would store, or `None` if it would change nothing.
    pub fn news(
        &self,
        &DirectoryStatement { node, incarnation, joined, ref statement }: &DirectoryStatement,
    ) -> Option<Statement> {
        statement
            .after(self.statement(node).as_ref())
            .filter(|_| self.register.takes(node, incarnation, joined))
    }

    // --- commands: each returns whether the map changed ------------------------------------------------------

    pub(super) fn report_disk(&mut self, node: NodeId, report: DiskReport) -> bool {
        let high = self.settings.disk_high_percent;
        let change = |entry: &mut NodeEntry| {
            let disk = entry.disk.get_or_insert_default();
            disk.report = report;
            // The node may know of moves that a recovery of the core has lost.
            disk.moved.gained = disk.moved.gained.max(report.includes.gained);
            disk.moved.lost = disk.moved.lost.max(report.includes.lost);
            disk.judge(high);
        };
        !self.is_gone(node) && self.mark(node, change) == Ok(true)
    }

    pub(super) fn set(&mut self, heal_after_ms: Option<u64>, high: Option<u8>) -> Result<bool, Outcome> {
        let settings = ClusterSettings {
            heal_after_ms: heal_after_ms.unwrap_or(self.settings.heal_after_ms),
            disk_high_percent: high.unwrap_or(self.settings.disk_high_percent),
        };
        settings.check().map_err(Outcome::Refused)?;
        self.nodes.judge_disks(settings.disk_high_percent);
        Ok(std::mem::replace(&mut self.settings, settings) != settings)
    }

    /// Ending a drain also cancels a removal, and the healing of the node.
    pub(super) fn drain(&mut self, node: NodeId, drained: bool) -> Result<bool, Outcome> {
        self.mark(node, |entry| {
            entry.drained = drained;
            if !drained {
                (entry.leaves, entry.forced) = (false, false);
                entry.standing.pardon();
            }
        })
    }

    pub(super) fn maintain(&mut self, nodes: &[NodeId], time_ms: u64) -> Result<bool, Outcome> {
        if let Some(node) = nodes.iter().find(|node| self.register.get(**node).is_none_or(|it| it.left)) {
            return Err(Outcome::Refused(format!("node {node} is no member of a cluster of several nodes")));
        }
        let interval = self.settings.interval();
        nodes.iter().try_fold(false, |changed, node| {
            Ok(changed | self.mark(*node, |entry| entry.standing.maintain(time_ms, interval))?)
        })
    }

    pub(super) fn count_absences(&mut self, absent: &[NodeId]) -> bool {
        super::change_each(standings_after(self, absent), |(node, standing)| {
            self.mark(node, |entry| entry.standing = standing) == Ok(true)
        })
    }

    /// Cancels an order that brings a replica to a node, and bars that node.
    pub(super) fn refuse(
        &mut self,
        partition: PartitionId,
        number: u64,
        node: NodeId,
    ) -> Result<bool, Outcome> {
        let order = self.order(partition).filter(|order| order.number == number);
        if order
            .is_none_or(|order| order.reason == Reason::Replaced(node) || !order.moved().0.contains(&node))
        {
            return Ok(false);
        }
        self.mark(node, |entry| entry.standing.barred_ms = millis(BARRED_FOR))?;
        self.cancel(partition)
    }

    /// Changes a node's entry, and the counts that depend on its shards.
    pub(super) fn mark(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut NodeEntry),
    ) -> Result<bool, Outcome> {
        let shards = self.nodes.shards(node);
        let differs = self.nodes.change(node, change)?;
        if self.nodes.shards(node) != shards {
            self.count_by_shard(self.table.pages().clone());
        }
        Ok(differs)
    }

    /// Stores a node's data directory and statement.
    pub(super) fn record(
        &mut self,
        DirectoryStatement { node, incarnation, joined, statement }: DirectoryStatement,
    ) -> Result<(), Outcome> {
        let Statement { number, address, site, key } = statement;
        if !site.is_valid() {
            return Err(Outcome::Refused(format!(
                "the name of a zone or a host has at most {ZONE_BYTES_MAX} bytes, and a node at most {SHARDS_MAX} shards"
            )));
        }
        if !self.register.has_room_for(node) {
            return Err(Outcome::Refused("the register of nodes is full".into()));
        }
        self.mark(node, |entry| entry.site = site)?;
        self.register.put(node, RegisteredNode { incarnation, joined, left: false, number, address, key });
        Ok(())
    }

    /// Admits a node with this data directory. This cancels a pending removal.
    pub(super) fn admit(
        &mut self,
        stated: DirectoryStatement,
        replaces: Option<Incarnation>,
    ) -> Result<(), Outcome> {
        let DirectoryStatement { node, incarnation, joined, .. } = stated;
        let before = self.register.get(node).map(|it| it.incarnation);
        let is_same = before == Some(incarnation);
        // A command that was delayed must not expel a directory that was admitted since.
        if !is_same && before != replaces || self.register.is_replaced(node, incarnation, joined) {
            return Err(Outcome::Refused(format!(
                "another data directory of node {node} was admitted meanwhile"
            )));
        }
        if incarnation == Incarnation(0) || self.joining.len() >= NODES_MAX {
            return Err(Outcome::Refused(format!(
                "node {node} names no data directory, or too many nodes are joining"
            )));
        }
        let held = self.statement(node).filter(|_| is_same);
        let statement = stated.statement.after(held.as_ref()).or(held).unwrap_or(stated.statement);
        self.record(DirectoryStatement { node, incarnation, joined, statement })?;
        self.mark(node, |entry| {
            (entry.leaves, entry.forced) = (false, false);
            entry.standing.pardon();
            entry.disk.take_if(|_| !is_same);
        })?;
        self.joining.insert(node);
        self.gone.remove(&node);
        Ok(())
    }

    /// Records that a leaving node has left the core. Returns whether the map changed.
    pub(super) fn leave(&mut self, node: NodeId) -> bool {
        let leaves = self.nodes.get(node).is_some_and(|entry| entry.leaves);
        // The node may have got a replica since the leader checked.
        if !leaves || self.holds(node) {
            return false;
        }
        _ = self.mark(node, |entry| *entry = NodeEntry::default());
        self.register.leave(node);
        // The register is bounded, so the set is too. Operators can remove ids that no node ever had.
        if self.gone.len() >= NODES_MAX {
            self.gone.retain(|gone| self.register.get(*gone).is_some());
        }
        self.gone.insert(node);
        true
    }
}
