//! Connects the control plane (`crate::control`) to a shard: it presents the shard's replicas to the [`ControlPlane`]
//! and executes the control plane's decisions. It never calls back into the shard. Commands for the consistent core are
//! left in [`ControlPlane::commands`], from where the shard routes them.

use super::network::Network;
use super::open_wal::OpenWal;
use super::stop::StopState;
use super::wal_state::WalView;
use crate::control::{
    AdmissionAction, BalancerView, ClusterNodes, ControlActions, ControlPlane, CoreView, MemberChange,
    ReplicaSizes, ReplicaView, ReplicaViews, check_members, placement_nodes,
};
use crate::mailbox::reply_to::ReplyTo;
use crate::model::identity::ExclusionReason;
use crate::model::options::Options;
use crate::model::space::ShardSpace;
use crate::model::transport::LookupId;
use crate::model::transport::ReportedExclusion;
use crate::model::view::{NodeView, ShardEvent};
use crate::replica::schedule::Partitions;
use crate::replica::{CatalogProgress, PartitionReplica};
use crate::request::{Admin, Request, RequestError, Response};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{ChangeRejected, Configuration, DiskHealth, TransferCause};
use tidelog_io::{Io, Space};
use tidelog_metadata::{Command, Core, DesiredState, Members, PartitionMap};
use tidelog_types::{Address, Clock, Generation, LogId, NodeId, PartitionId, Position};

const CORE: PartitionId = PartitionId::CORE;

/// Borrows the control plane of a shard, together with the components that are needed to execute its decisions.
pub(super) struct ControlHost<'a> {
    pub(super) control: &'a mut ControlPlane,
    pub(super) network: &'a mut Network,
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeView,
    pub(super) stop: &'a StopState,
    pub(super) clock: Clock,
}

impl ControlHost<'_> {
    /// Reacts to a change of the partition map in a new view of the node.
    pub(super) fn on_view_changed(&mut self, replicas: Option<&Partitions>, previous_view: &NodeView) {
        let version = |view: &NodeView| view.map.as_ref().map(|map| map.version());
        if version(previous_view) == version(self.node) {
            return;
        }
        self.node.map.iter().for_each(|map| self.network.transport.set_map(map));
        self.control.controller.schedule_checks_soon(self.clock.now);
        if let Some(map) = &self.node.map {
            // A new recovery epoch begins when the core may have lost committed entries, as in a disaster recovery. The
            // two maps are then not comparable, so every partition counts as changed.
            let previous_map =
                previous_view.map.as_deref().filter(|old| old.recovery_epoch() == map.recovery_epoch());
            for id in
                map.changes_since(previous_map).into_iter().filter(|id| self.options.owns_partition(*id))
            {
                let local_replica = replicas.and_then(|replicas| replicas.get(id));
                if local_replica.is_some_and(ReplicaView::is_leader) {
                    self.control.controller.on_map_entry_change(id);
                }
                if local_replica.is_some_and(ReplicaView::has_state_machine)
                    || map.entry(id).is_some_and(|entry| entry.state_machines.has_state_machine)
                {
                    self.control.controller.state_machine_reporter.watch(self.clock.now, id);
                }
            }
        }
        let local_node = self.options.node;
        let is_drained = |view: &NodeView| view.map.as_ref().is_some_and(|map| map.is_drained(local_node));
        if is_drained(previous_view) != is_drained(self.node) {
            self.control.balancer.set_drained(self.clock.now, is_drained(self.node));
        }
    }

    /// Transfers the leadership of partitions that other nodes should lead.
    pub(super) fn balance_leaders(&mut self, io: &mut dyn Io, open: &mut OpenWal) {
        let clock = self.clock;
        if self.control.balancer.deadline().is_none_or(|at| clock.now < at) {
            return;
        }
        for replica in open.replicas.running.all_without_touch().iter_mut() {
            replica.set_disk_state(open.disk);
            replica.heartbeats().refresh(&open.liveness, clock);
        }
        if self.stop.has_begun() {
            return;
        }
        let view = BalancerView {
            replicas: &*open.replicas.running,
            map: self.node.map.as_deref(),
            links: &self.control.links,
            is_disk_healthy: open.disk.health == DiskHealth::Steady,
        };
        let transfers = self.control.balancer.check(clock, &view);
        let cause = self.control.balancer.cause();
        let (replicas, _, mut cx) = open.split(io, self.network, clock);
        for (id, target) in transfers {
            let Some(partition) = replicas.running.touch(id) else { continue };
            if partition.begin_transfer(&mut cx, cause, Some(target)).is_ok() {
                self.control.balancer.record_started((id, target));
            }
        }
    }

    /// Runs the controller's checks that are due. Each check sees the effects of the previous check on the replicas.
    pub(super) fn run_controller(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        if self.stop.rejects_work() {
            return self.control.controller.suspend();
        }
        let now = self.clock.now;
        if self.options.owns_partition(CORE)
            && let Some(state) = open.core().and_then(PartitionReplica::core)
        {
            self.control.controller.publish(state, shard_events);
        }
        if self.control.controller.is_core_check_due(now) {
            self.run_core_leader(io, open);
        }
        let Some(map) = &self.node.map else { return self.control.controller.postpone_until_map(now) };
        if self.control.controller.is_partition_check_due(now) {
            self.check_led_partitions(io, open, map);
        }
        self.report_disk(map);
    }

    /// Runs the controller while the WAL is not open.
    pub(super) fn run_controller_offline(&mut self) {
        if self.stop.rejects_work() {
            return self.control.controller.suspend();
        }
        self.control.controller.skip_checks(self.clock.now, self.node.map.is_some());
        if let Some(map) = &self.node.map {
            self.report_disk(map);
        }
    }

    /// Reports the node's disk usage to the core, if that is due.
    fn report_disk(&mut self, map: &PartitionMap) {
        let now = self.clock.now;
        let usage = self.node.disk.filter(|_| self.has_peers(map));
        self.control
            .commands
            .extend(usage.and_then(|usage| self.control.controller.report_disk(now, map, usage)));
    }

    /// Whether the cluster has other nodes. A single node cannot move its replicas anywhere, so it wastes no space on
    /// disk reports.
    fn has_peers(&self, map: &PartitionMap) -> bool {
        map.registry().iter().any(|(node, registration)| node != self.options.node && !registration.has_left)
    }

    /// Reports the measured sizes of the replicas, and the shard's space usage on a disk whose capacity is `disk`.
    pub(super) fn report_sizes(
        &mut self,
        sizes: ReplicaSizes,
        disk: Space,
        wal: WalView<'_>,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        let segment_bytes =
            wal.as_open().map_or(self.options.wal.segment_size, |open| open.wal.segment_bytes());
        let space = ShardSpace {
            disk,
            wal_file_bytes: wal.wal_bytes(),
            used_bytes: sizes.bytes.saturating_add(tidelog_wal::Options::disk_bytes_min(segment_bytes)),
            is_full: self.control.balancer.debounced_disk_full(self.clock.now),
        };
        self.control.controller.report_space(space, shard_events);
        if !sizes.resized.is_empty() && self.node.map.as_ref().is_some_and(|map| self.has_peers(map)) {
            self.control.commands.push(Command::ReportSizes(sizes.resized));
        }
    }

    /// Runs the checks for the partitions that this shard leads.
    fn check_led_partitions(&mut self, io: &mut dyn Io, open: &mut OpenWal, map: &PartitionMap) {
        let now = self.clock.now;
        self.reconcile_desired_state(io, open, map);
        let replicas = &*open.replicas.running;
        if let Some(report) =
            self.control.controller.state_machine_reporter.check(now, self.options.node, map, replicas)
        {
            self.control.commands.push(report);
        }
        if self.control.controller.is_moves_check_due(now) {
            self.advance_moves(io, open, map);
        }
        if let Some(report) = self.control.controller.report_members(now, map, &*open.replicas.running) {
            self.control.commands.push(report);
        }
    }

    /// Performs the duties of the consistent core's leader, or abandons them if another node leads.
    fn run_core_leader(&mut self, io: &mut dyn Io, open: &mut OpenWal) {
        let clock = self.clock;
        let disk_delay = |node: NodeId| {
            let heartbeat = open.liveness.last_acked(node, CORE);
            Duration::from_millis(heartbeat.map_or(0, |heartbeat| heartbeat.disk.oldest_write_age_ms))
        };
        let wal_epoch = |node: NodeId| open.liveness.wal_epoch(node, CORE);
        let view = open.replicas.running.find_leader(CORE).map(|replica| {
            let watermarks = replica.watermarks();
            let is_fresh = replica.replica().fresh_since(clock).is_some();
            CoreView {
                replica,
                wall: clock.wall,
                is_current: is_fresh
                    && watermarks.applied == watermarks.high_water
                    && replica.core().is_some(),
                nodes: ClusterNodes::new(
                    self.options.node,
                    self.node,
                    &self.network.addresses,
                    &self.control.directories,
                ),
                initial_members: open.initial_placement.initial_members(),
                disk_delay: &disk_delay,
                wal_epoch: &wal_epoch,
                links: &self.control.links,
            }
        });
        let needs_bootstrap = |view: &&CoreView<'_, PartitionReplica>| {
            view.is_current && view.replica.core().is_some_and(|core| !core.map().is_bootstrapped())
        };
        let bootstrap = view.as_ref().filter(needs_bootstrap).map(|view| Command::Bootstrap {
            log: LogId(u128::from(io.random()) << 64 | u128::from(io.random())),
            spec: self.options.default_log(),
            nodes: placement_nodes(view.replica, None, view.nodes).into_keys().collect(),
        });
        let mut actions = self.control.controller.check_core(clock.now, view);
        // The bootstrap command comes after the nodes' registrations, so that the placement knows their zones.
        actions.commands.extend(bootstrap);
        self.execute_actions(io, open, actions);

        let core_leader = open.replicas.running.find_leader(CORE);
        let core_leader = core_leader.and_then(|core| Some((core.replica().generation(), core.core()?)));
        for command in self.control.controller.check_leases(clock.now, core_leader) {
            self.control.commands.push(command);
        }
    }

    /// Makes the leaders on this shard write the settings and deletions that the catalog specifies, and reports their
    /// progress.
    fn reconcile_desired_state(&mut self, io: &mut dyn Io, open: &mut OpenWal, map: &PartitionMap) {
        if !self.control.controller.is_reconcile_due(self.clock.now) {
            return;
        }
        let due_work = self.control.controller.reconcile(self.clock.now, map, &*open.replicas.running);
        let (replicas, _, mut cx) = open.split(io, self.network, self.clock);
        for (id, desired_state) in due_work.to_propose {
            let Some(leader) = replicas.running.touch(id) else { continue };
            leader.propose_desired_state(&mut cx, &desired_state, map.initial_cursors(id));
        }
        // The writes that were waiting for the settings go into the same batch, after the settings.
        replicas.writes.resume_writes(&mut replicas.running, &mut cx);
        if let Some(report) = due_work.report {
            self.control.commands.push(report);
        }
    }

    /// Adds the cluster's nodes to a client's command that may place partitions. In a new recovery epoch, the leader
    /// first picks a random start for the partition ids, because the lost part of the core's log may have allocated the
    /// next consecutive ids.
    pub(super) fn add_placement_nodes(&mut self, io: &mut dyn Io, open: &OpenWal, command: Bytes) -> Bytes {
        let (Some(core), Some((mut decoded_command, author))) =
            (open.core(), Command::decode_with_author(&command))
        else {
            return command;
        };
        let Some(command_nodes) = decoded_command.placement_nodes_mut() else { return command };
        let nodes = ClusterNodes::new(
            self.options.node,
            self.node,
            &self.network.addresses,
            &self.control.directories,
        );
        *command_nodes = placement_nodes(core, self.node.map.as_deref(), nodes);
        if core.is_leader()
            && self.node.map.as_ref().is_some_and(|map| map.needs_random_start(core.generation()))
        {
            let seed_command = Command::SeedPartitionIds(io.random());
            self.control.commands.push(seed_command);
        }
        Command::with_author(&decoded_command.encode(), author).into()
    }

    /// Advances each move request for a partition that this shard leads.
    fn advance_moves(&mut self, io: &mut dyn Io, open: &mut OpenWal, map: &PartitionMap) {
        let clock = self.clock;
        for (partition, _) in map.move_requests() {
            // A quiesced partition is idle and sends no heartbeats of its own. It hears from its peers only through the
            // heartbeats between shards, so its view of them must be refreshed before the check.
            if let Some(mut local_replica) = open.replicas.running.get_without_touch(partition)
                && local_replica.replica().is_leader()
            {
                local_replica.heartbeats().refresh(&open.liveness, clock);
            }
        }
        let nodes = ClusterNodes::new(
            self.options.node,
            self.node,
            &self.network.addresses,
            &self.control.directories,
        );
        let actions = self.control.controller.check_moves(clock, map, &*open.replicas.running, nodes);
        self.execute_actions(io, open, actions);
    }

    /// Executes the controller's decisions. `copy_checks` lists the partitions whose leaders must ask the other members
    /// about their copies of the state machine's state.
    fn execute_actions(
        &mut self,
        io: &mut dyn Io,
        open: &mut OpenWal,
        ControlActions { changes, commands, copy_checks }: ControlActions,
    ) {
        let (replicas, _, mut cx) = open.split(io, self.network, self.clock);
        for id in copy_checks {
            if let Some(mut leader) = replicas.running.get_without_touch(id) {
                leader.probe_state_copies(&mut cx);
            }
        }
        changes.into_iter().for_each(|change| self.propose_members(io, open, change));
        self.control.commands.extend(commands);
    }

    /// Proposes new members for a partition that this shard leads, or transfers its leadership first.
    fn propose_members(&mut self, io: &mut dyn Io, open: &mut OpenWal, change: MemberChange) {
        let (replicas, _, mut cx) = open.split(io, self.network, self.clock);
        let partition = change.partition();
        let Some(replica) = replicas.running.touch(partition) else { return };
        replica.heartbeats().refresh(cx.network.liveness, cx.clock);
        if let Some(target) =
            self.control.controller.transfer_target_before_change(cx.clock, &change, &*replica)
            && replica.begin_transfer(&mut cx, TransferCause::Removal, Some(target)).is_ok()
        {
            return;
        }
        if let Err(rejection) = replica.change_members(&mut cx, ReplyTo::Node, &change.into_proposal()) {
            self.control.controller.record_rejection(partition, rejection);
        }
    }

    /// Returns an error if a membership change is invalid, whatever the partition itself would decide. Only a leader
    /// rejects it, because a follower may not have the entries that register the nodes yet.
    pub(super) fn membership_change_rejection(
        &self,
        open: &OpenWal,
        partition: PartitionId,
        request: &Request,
    ) -> Option<RequestError> {
        let leader = open.replicas.running.find_leader(partition)?;
        match request {
            Request::Admin(Admin::Reconfigure { voters, learners, force, .. }) => {
                let nodes = ClusterNodes::new(
                    self.options.node,
                    self.node,
                    &self.network.addresses,
                    &self.control.directories,
                );
                let map = self.node.map.as_deref();
                check_members((partition, leader), (voters, learners, *force), map, nodes).err()
            }
            _ => None,
        }
    }

    /// Handles a request to admit a node to the cluster. `request` holds the node and the operator's call, the node's
    /// address, and whether it replaces an existing node.
    pub(super) fn admit_node(
        &mut self,
        io: &mut dyn Io,
        open: &OpenWal,
        request: (LookupId, &Address, bool),
    ) -> Response {
        let core = open.core().ok_or(RequestError::NoSuchPartition(PartitionId::CORE))?;
        let nodes = ClusterNodes::new(
            self.options.node,
            self.node,
            &self.network.addresses,
            &self.control.directories,
        );
        let core = (core, core.core().map(Core::map));
        let mut action = None;
        let response = self.control.admission.admit(self.clock.now, request, core, nodes, &mut action);
        match action {
            Some(AdmissionAction::Lookup(lookup, address)) => {
                self.network.transport.probe(io, lookup, address)
            }
            Some(AdmissionAction::Record(command)) => self.control.commands.push(command),
            None => {}
        }
        response
    }

    /// Drains this node, which makes it give up its leaderships, or ends the drain. Returns how many partitions this
    /// shard still leads.
    pub(super) fn set_drained(&mut self, replicas: Option<&Partitions>, drained: bool) -> u64 {
        self.control.balancer.set_drained(self.clock.now, drained);
        let partitions = replicas.into_iter().flat_map(Partitions::iter);
        partitions.filter(|(_, replica)| replica.replica().is_leader()).count() as u64
    }

    /// Requests that the node raise the feature level to the level that this binary supports. Returns the level in use.
    pub(super) fn raise_feature_level(&mut self, replicas: Option<&Partitions>) -> Result<u32, RequestError> {
        let nodes = ClusterNodes::new(
            self.options.node,
            self.node,
            &self.network.addresses,
            &self.control.directories,
        );
        self.control.feature_upgrade.request(
            self.options.shard,
            (self.node.feature_level, self.options.feature_level),
            replicas,
            self.node.map.as_deref(),
            nodes,
        )?;
        Ok(self.node.feature_level)
    }

    /// Handles a peer's report that this node's data directory must be excluded.
    pub(super) fn on_exclusion_report(
        &mut self,
        open: &mut OpenWal,
        reporter: NodeId,
        report: ReportedExclusion,
    ) {
        let exclusion = match report {
            ReportedExclusion::Replaced => self.on_replaced_report(reporter),
            ReportedExclusion::RolledBack => {
                self.control.directories.on_rollback_report(reporter, open.wal.epoch())
            }
        };
        if let Some(reason) = exclusion {
            open.outbox.exclude(reason);
        }
    }

    /// Counts a peer's report that another data directory has replaced this node's. Returns the reason for excluding
    /// this node if enough peers have reported that.
    pub(super) fn on_replaced_report(&mut self, reporter: NodeId) -> Option<ExclusionReason> {
        let peer_count = self.network.addresses.iter().filter(|(node, _)| *node != self.options.node).count();
        self.control.directories.on_replaced_report(reporter, peer_count)
    }
}

impl ReplicaViews for Partitions {
    type Replica = PartitionReplica;

    fn find(&self, partition: PartitionId) -> Option<&PartitionReplica> {
        self.get(partition)
    }

    fn all(&self) -> impl Iterator<Item = (PartitionId, &PartitionReplica)> {
        self.iter()
    }
}

impl ReplicaView for PartitionReplica {
    fn is_leader(&self) -> bool {
        self.replica().is_leader()
    }

    fn leader(&self) -> Option<NodeId> {
        self.replica().leader()
    }

    fn generation(&self) -> Generation {
        self.replica().generation()
    }

    fn is_transferring(&self) -> bool {
        self.replica().status().transferring_to.is_some()
    }

    fn successor(
        &self,
        clock: Clock,
        cause: TransferCause,
        is_candidate: &dyn Fn(NodeId) -> bool,
    ) -> Option<NodeId> {
        self.replica().leading_view()?.transfer_target(clock, cause, is_candidate)
    }

    fn configuration(&self) -> &Configuration {
        self.replica().configuration()
    }

    fn configured_at(&self) -> Position {
        self.replica().log().configured_at()
    }

    fn has_stable_members(&self) -> bool {
        let replica = self.replica();
        !replica.configuration().is_joint()
            && replica.log().configured_at().index <= replica.watermarks().high_water
    }

    fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool {
        self.replica().leading_view().is_some_and(|leading| leading.has_caught_up(node, clock))
    }

    fn has_stopped_state_machine(&self, node: NodeId, clock: Clock) -> bool {
        self.state_copies().is_reported_stopped(self.replica(), node, clock.now)
    }

    fn schema(&self) -> Option<tidelog_types::SchemaTag> {
        self.machine().schema().map(|schema| schema.tag)
    }

    fn has_state_machine(&self) -> bool {
        self.machine().applied_end().is_some()
    }

    fn check_state_copies(
        &self,
        clock: Clock,
        next_members: &Members,
        map: &PartitionMap,
        is_connected: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRejected> {
        self.state_copies().check_membership_change(
            self.machine(),
            clock.now,
            (&next_members.voters, &next_members.learners),
            Some(map),
            is_connected,
        )
    }

    fn committed_state(&self) -> Option<DesiredState> {
        CatalogProgress::of(self.replica()).committed_state()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::model::transport::NoTransport;

    #[test]
    fn feature_level_raise_needs_replicas_and_drain_reaches_balancer() {
        let options = Options::from(&Config::single("/data"));
        let node = NodeView::default();
        let mut control = ControlPlane::new(&options);
        let mut host = ControlHost {
            control: &mut control,
            network: &mut Network::new(&options, Box::new(NoTransport)),
            options: &options,
            node: &node,
            stop: &StopState::NotRequested,
            clock: Clock::default(),
        };
        assert!(host.raise_feature_level(None).is_err());
        assert_eq!(host.set_drained(None, true), 0);
        assert_eq!(control.feature_upgrade.take_accepted(), None);
        assert!(control.balancer.is_drained());
    }
}
