//! The commands that change the nodes in the partition map, and the predicates that say which roles a node may take.
//!
//! A node's data directory is identified by its incarnation, which changes when the directory is wiped. The
//! [registry](crate::registry) records which directory is admitted for each node.

use super::PartitionMap;
use crate::disk_forecast::DiskForecast;
use crate::disks::DiskReport;
use crate::loads::{Loads, ShardCounts};
use crate::move_request::MoveReason;
use crate::nodes::{NODES_MAX, NodeEntry, NodeTable};
use crate::outcome::Outcome;
use crate::registry::{DirectoryRegistration, NodeRegistry, RegisteredNode, Registration};
use crate::rereplication::{ClusterSettings, STATE_MACHINE_BACKOFF, millis};
use tidelog_types::limits::{SHARDS_MAX, ZONE_BYTES_MAX};
use tidelog_types::{Incarnation, NodeId, PartitionId};

impl PartitionMap {
    /// The topology, disk usage and operator flags of the nodes.
    pub fn nodes(&self) -> &NodeTable {
        &self.nodes
    }

    /// Whether the node should hold no replicas, because it is drained (by an operator or automatically), is leaving,
    /// or has left.
    pub fn is_drained(&self, node: NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|entry| entry.drained || entry.leaving || self.should_rereplicate(entry))
            || self.has_left(node)
    }

    /// Whether the node counts as drained only because it has been offline for `--rereplicate-after`, so that its replicas are
    /// re-replicated automatically.
    pub fn is_auto_drained(&self, node: NodeId) -> bool {
        self.nodes
            .get(node)
            .is_some_and(|entry| !entry.drained && !entry.leaving && self.should_rereplicate(entry))
    }

    fn should_rereplicate(&self, entry: &NodeEntry) -> bool {
        entry.rereplication.is_timed_out() && !self.frozen && self.settings.rereplicate_after_ms > 0
    }

    /// Whether the node may get replicas and votes: it is not drained, and has not failed recently.
    pub fn accepts_replicas(&self, node: NodeId) -> bool {
        !self.is_drained(node) && !self.nodes.rereplication(node).is_failed
    }

    /// Whether the node is leaving the cluster, or has left it.
    pub fn is_leaving(&self, node: NodeId) -> bool {
        self.nodes.get(node).is_some_and(|entry| entry.leaving) || self.has_left(node)
    }

    /// Whether the node has left the cluster.
    pub fn has_left(&self, node: NodeId) -> bool {
        self.departed.contains(&node)
    }

    /// The nodes that are leaving the cluster, followed by those that have left it.
    pub(crate) fn removed_nodes(&self) -> impl Iterator<Item = NodeId> {
        let leaving = self.nodes.iter().filter(|(_, entry)| entry.leaving).map(|(node, _)| node);
        leaving.chain(self.departed.iter().copied())
    }

    /// Nodes that were admitted, but are not yet members of the core.
    pub fn joining(&self) -> impl Iterator<Item = NodeId> {
        self.joining.iter().copied()
    }

    /// Returns the loads of `nodes`, given their per-shard `counts`. See [`Loads::new`].
    pub(crate) fn loads<'a>(
        &self,
        nodes: impl IntoIterator<Item = NodeId>,
        counts: impl Fn(NodeId) -> Option<&'a ShardCounts>,
    ) -> Loads {
        Loads::new(&self.nodes, |node| self.is_leaving(node), nodes, counts)
    }

    /// Returns the projected usage of all disks, including the moves that are in progress.
    pub(crate) fn disk_forecast(&self) -> DiskForecast<'_> {
        let mut forecast = DiskForecast::new(&self.nodes, self.settings.disk_high_percent);
        for (partition, request) in self.move_requests() {
            let (targets, sources) = request.targets_and_sources();
            forecast.record_move(&targets, &sources, self.entry(partition).map_or(0, |entry| entry.bytes));
        }
        forecast
    }

    // --- registrations -------------------------------------------------------------------------------------

    /// Returns the data directory that was admitted for a node, or `None` for its directory at bootstrap.
    pub fn directory(&self, node: NodeId) -> Option<Incarnation> {
        self.registry.directory(node)
    }

    /// The data directories and addresses of the nodes.
    pub fn registry(&self) -> &NodeRegistry {
        &self.registry
    }

    /// The stored registration of a node.
    pub fn registration(&self, node: NodeId) -> Option<Registration> {
        let RegisteredNode { version, address, key, .. } = self.registry.get(node)?;
        let topology = self.nodes.get(node).map(|entry| entry.topology.clone()).unwrap_or_default();
        Some(Registration { version: *version, address: address.clone(), topology, key: *key })
    }

    /// Returns the registration that [`crate::Command::RegisterNodes`] would store, or `None` if the command would
    /// change nothing.
    pub fn registration_update(
        &self,
        &DirectoryRegistration { node, incarnation, joined, ref registration }: &DirectoryRegistration,
    ) -> Option<Registration> {
        registration
            .superseding(self.registration(node).as_ref())
            .filter(|_| self.registry.accepts(node, incarnation, joined))
    }

    // --- commands: each returns whether the map changed ------------------------------------------------------

    pub(super) fn report_disk(&mut self, node: NodeId, report: DiskReport) -> bool {
        let high_percent = self.settings.disk_high_percent;
        let change = |entry: &mut NodeEntry| {
            let disk = entry.disk.get_or_insert_default();
            disk.report = report;
            // The node may know of moves that were lost in a forced recovery of the core.
            disk.moved.added = disk.moved.added.max(report.included_moves.added);
            disk.moved.removed = disk.moved.removed.max(report.included_moves.removed);
            disk.update_pressure(high_percent);
        };
        !self.has_left(node) && self.update_node(node, change) == Ok(true)
    }

    pub(super) fn set_cluster_settings(
        &mut self,
        rereplicate_after_ms: Option<u64>,
        high_percent: Option<u8>,
    ) -> Result<bool, Outcome> {
        let settings = ClusterSettings {
            rereplicate_after_ms: rereplicate_after_ms.unwrap_or(self.settings.rereplicate_after_ms),
            disk_high_percent: high_percent.unwrap_or(self.settings.disk_high_percent),
        };
        settings.check().map_err(Outcome::Rejected)?;
        self.nodes.update_disk_pressure(settings.disk_high_percent);
        Ok(std::mem::replace(&mut self.settings, settings) != settings)
    }

    /// Starts or ends a drain. Ending a drain also cancels a removal, and any automatic re-replication of the node's
    /// replicas.
    pub(super) fn drain(&mut self, node: NodeId, drained: bool) -> Result<bool, Outcome> {
        self.update_node(node, |entry| {
            entry.drained = drained;
            if !drained {
                (entry.leaving, entry.forced) = (false, false);
                entry.rereplication.reset();
            }
        })
    }

    /// Keeps the replicas of `nodes` from being re-replicated for `duration_ms`. A duration of 0 ends the maintenance.
    pub(super) fn set_maintenance(&mut self, nodes: &[NodeId], duration_ms: u64) -> Result<bool, Outcome> {
        if let Some(node) = nodes
            .iter()
            .find(|node| self.registry.get(**node).is_none_or(|registered_node| registered_node.has_left))
        {
            return Err(Outcome::Rejected(format!(
                "node {node} is not a member of the cluster, or the cluster has only one node"
            )));
        }
        let interval = self.settings.interval();
        nodes.iter().try_fold(false, |changed, node| {
            Ok(changed
                | self
                    .update_node(*node, |entry| entry.rereplication.set_maintenance(duration_ms, interval))?)
        })
    }

    /// Cancels a move that brings a replica to `node`, because the replica's state machine has stopped. The node then
    /// gets no partitions that feed a state machine for [`STATE_MACHINE_BACKOFF`].
    pub(super) fn reject_move(
        &mut self,
        partition: PartitionId,
        number: u64,
        node: NodeId,
    ) -> Result<bool, Outcome> {
        let request = self.move_request(partition).filter(|request| request.number == number);
        if request.is_none_or(|request| {
            request.reason == MoveReason::Replaced(node) || !request.targets_and_sources().0.contains(&node)
        }) {
            return Ok(false);
        }
        self.update_node(node, |entry| {
            entry.rereplication.state_machine_backoff_ms = millis(STATE_MACHINE_BACKOFF)
        })?;
        self.cancel_move(partition)
    }

    /// Updates a node's entry, and rebuilds the per-shard counts if its number of shards has changed.
    pub(super) fn update_node(
        &mut self,
        node: NodeId,
        change: impl FnOnce(&mut NodeEntry),
    ) -> Result<bool, Outcome> {
        let old_shard_count = self.nodes.shard_count(node);
        let changed = self.nodes.update(node, change)?;
        if self.nodes.shard_count(node) != old_shard_count {
            self.rebuild_table(self.table.pages().clone());
        }
        Ok(changed)
    }

    /// Stores a node's data directory and registration.
    pub(super) fn register_node(
        &mut self,
        DirectoryRegistration { node, incarnation, joined, registration }: DirectoryRegistration,
    ) -> Result<(), Outcome> {
        let Registration { version, address, topology, key } = registration;
        if !topology.is_valid() {
            return Err(Outcome::Rejected(format!(
                "a zone or host name can have at most {ZONE_BYTES_MAX} bytes, and a node at most {SHARDS_MAX} shards"
            )));
        }
        if !self.registry.has_room_for(node) {
            return Err(Outcome::Rejected("the node registry is full".into()));
        }
        self.update_node(node, |entry| entry.topology = topology)?;
        self.registry
            .put(node, RegisteredNode { incarnation, joined, has_left: false, version, address, key });
        Ok(())
    }

    /// Admits a node with this data directory. This cancels a pending removal.
    pub(super) fn admit(
        &mut self,
        request: DirectoryRegistration,
        replaces: Option<Incarnation>,
    ) -> Result<(), Outcome> {
        let DirectoryRegistration { node, incarnation, joined, .. } = request;
        let current_directory = self.registry.get(node).map(|registered_node| registered_node.incarnation);
        let is_same_directory = current_directory == Some(incarnation);
        // A delayed command must not replace a directory that was admitted since.
        if !is_same_directory && current_directory != replaces
            || self.registry.is_replaced(node, incarnation, joined)
        {
            return Err(Outcome::Rejected(format!(
                "another data directory of node {node} was admitted in the meantime"
            )));
        }
        if incarnation == Incarnation(0) || self.joining.len() >= NODES_MAX {
            return Err(Outcome::Rejected(format!(
                "node {node} did not identify its data directory, or too many nodes are joining"
            )));
        }
        let stored_registration = self.registration(node).filter(|_| is_same_directory);
        let registration = request
            .registration
            .superseding(stored_registration.as_ref())
            .or(stored_registration)
            .unwrap_or(request.registration);
        self.register_node(DirectoryRegistration { node, incarnation, joined, registration })?;
        self.update_node(node, |entry| {
            (entry.leaving, entry.forced) = (false, false);
            entry.rereplication.reset();
            // The last disk report described the old directory, so forget it.
            entry.disk.take_if(|_| !is_same_directory);
        })?;
        self.joining.insert(node);
        self.departed.remove(&node);
        Ok(())
    }

    /// Records that a leaving node has left the core. Returns whether the map changed.
    pub(super) fn mark_left(&mut self, node: NodeId) -> bool {
        let is_leaving = self.nodes.get(node).is_some_and(|entry| entry.leaving);
        // The node may have received a replica since the leader checked.
        if !is_leaving || self.has_replicas_on(node) {
            return false;
        }
        _ = self.update_node(node, |entry| *entry = NodeEntry::default());
        self.registry.mark_left(node);
        // Operators can remove ids that no node ever had, so retain only nodes in the registry. The registry is
        // bounded, so this set is too.
        if self.departed.len() >= NODES_MAX {
            self.departed.retain(|departed| self.registry.get(*departed).is_some());
        }
        self.departed.insert(node);
        true
    }
}
