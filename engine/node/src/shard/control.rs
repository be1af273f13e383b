//! The host of the control plane (`crate::control`). It shows a shard's replicas to the [`ControlPlane`], and carries out the
//! decisions. It calls nothing of the shard: commands for the core stay in [`ControlPlane::commands`], which the shard routes.

use super::lifecycle::open_wal::split;
use super::lifecycle::state::State;
use super::lifecycle::stop::Stop;
use super::network::Network;
use super::replicas::Replicas;
use crate::control::{
    AdmissionAction, BalancerView, ClusterNodes, ControlActions, ControlPlane, CoreView, MemberChange,
    ReplicaSet, ReplicaSizes, ReplicaView, check_members, sites,
};
use crate::mailbox::origin::Origin;
use crate::model::options::Options;
use crate::model::space::{ShardSpace, SpaceRequirement};
use crate::model::transport::ExpulsionReason;
use crate::model::view::{NodeView, ShardEvent};
use crate::replica::schedule::Partitions;
use crate::replica::{Context, GoalProgress, PartitionReplica, copies};
use crate::request::{Admin, Request, RequestError, Response};
use bytes::Bytes;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::{ChangeRefused, Configuration, DiskHealth};
use tidelog_io::{Io, Space};
use tidelog_metadata::{Command, Core, Goal, Members, PartitionMap};
use tidelog_types::{Address, Clock, Generation, LogId, NodeId, PartitionId, Position};

const CORE: PartitionId = PartitionId::CORE;

/// The control plane of a shard, with the parts that its decisions need.
pub(super) struct ControlHost<'a> {
    pub(super) plane: &'a mut ControlPlane,
    pub(super) state: &'a mut State,
    pub(super) network: &'a mut Network,
    pub(super) options: &'a Options,
    pub(super) node: &'a NodeView,
    pub(super) stop: &'a Stop,
    pub(super) clock: Clock,
}

impl ControlHost<'_> {
    /// Reacts to the granted tokens and the partition map in a new view of the node.
    pub(super) fn follow_core(&mut self, before: &NodeView) {
        if let Some(open) = self.state.open_mut() {
            open.granted = Arc::clone(&self.node.granted);
        }
        let version = |view: &NodeView| view.map.as_ref().map(|map| map.version());
        if version(before) == version(self.node) {
            return;
        }
        self.node.map.iter().for_each(|map| self.network.transport.follow_map(map));
        self.plane.controller.expedite(self.clock.now);
        if let Some(map) = &self.node.map {
            // In a new era the core may have lost anything.
            let known = before.map.as_deref().filter(|old| old.era() == map.era());
            for id in map.changes_since(known).into_iter().filter(|id| self.options.is_here(*id)) {
                let local = self.state.open().and_then(|open| open.replicas.partitions.get(id));
                if local.is_some_and(ReplicaView::is_leader) {
                    self.plane.controller.note_entry(id);
                }
                if local.is_some_and(ReplicaView::has_machine)
                    || map.held(id).is_some_and(|it| it.machines.fed)
                {
                    self.plane.controller.machines.watch(self.clock.now, id);
                }
            }
        }
        let own = self.options.node;
        let drained = |view: &NodeView| view.map.as_ref().is_some_and(|map| map.is_drained(own));
        if drained(before) != drained(self.node) {
            self.plane.balancer.set_drained(self.clock.now, drained(self.node));
        }
    }

    /// Transfers the leaderships that other nodes should have.
    pub(super) fn balance_leaders(&mut self, io: &mut dyn Io) {
        let clock = self.clock;
        let is_due = self.plane.balancer.deadline().is_some_and(|at| clock.now >= at);
        let Some(open) = self.state.open_mut().filter(|_| is_due) else { return };
        open.replicas
            .partitions
            .iter_mut()
            .for_each(|p| p.heartbeats().handle_incoming(&open.liveness, clock));
        if self.stop.has_begun() {
            return;
        }
        let view = BalancerView {
            replicas: &open.replicas.partitions,
            map: self.node.map.as_deref(),
            is_disk_steady: open.disk.health == DiskHealth::Steady,
        };
        let transfers = self.plane.balancer.check(clock, &view);
        let (replicas, _, mut cx) = open.split(io, self.network, clock);
        for (id, to) in transfers {
            let Some(partition) = replicas.touch(id) else { continue };
            if partition.begin_transfer(&mut cx, Some(to)).is_ok() {
                self.plane.balancer.note_begun((id, to));
            }
        }
    }

    /// Runs the controller's checks that are due. Each check sees the replicas as the one before has left them.
    pub(super) fn run_controller(&mut self, io: &mut dyn Io, shard_events: &mut Vec<ShardEvent>) {
        if self.stop.refuses_work() {
            return self.plane.controller.suspend();
        }
        let now = self.clock.now;
        if self.options.is_here(CORE)
            && let Some(state) = self.state.open().and_then(|open| open.replicas.partitions.get(CORE)?.core())
        {
            self.plane.controller.publish(state, shard_events);
        }
        if self.plane.controller.lead_is_due(now) {
            self.lead_core(io);
        }
        let Some(map) = &self.node.map else { return self.plane.controller.await_map(now) };
        if self.plane.controller.leaders_are_due(now) {
            self.check_leaders(io, map);
        }
        let usage = self.node.disk.filter(|_| self.has_peers(map));
        self.plane
            .commands
            .extend(usage.and_then(|usage| self.plane.controller.report_disk(now, map, usage)));
    }

    /// A node that is alone has no other place for its replicas, and no space to waste on reports.
    fn has_peers(&self, map: &PartitionMap) -> bool {
        map.register().iter().any(|(node, it)| node != self.options.node && !it.left)
    }

    /// Reports a count of the replicas, for a shard on a disk with this `space`.
    pub(super) fn report_sizes(
        &mut self,
        sizes: ReplicaSizes,
        disk: Space,
        shard_events: &mut Vec<ShardEvent>,
    ) {
        let space = ShardSpace {
            disk,
            taken_bytes: self.state.log_bytes(),
            used_bytes: sizes.bytes.saturating_add(SpaceRequirement::of(self.options).least_bytes),
            is_full: self.plane.balancer.stable_fullness(self.clock.now),
        };
        self.plane.controller.report_space(space, shard_events);
        if !sizes.resized.is_empty() && self.node.map.as_ref().is_some_and(|map| self.has_peers(map)) {
            self.plane.commands.push(Command::ReportSizes(sizes.resized));
        }
    }

    /// Runs the checks for the partitions that this shard leads.
    fn check_leaders(&mut self, io: &mut dyn Io, map: &PartitionMap) {
        let now = self.clock.now;
        self.reconcile_goals(io, map);
        let replicas = self.state.open().map(|open| &open.replicas.partitions);
        if let Some(report) = self.plane.controller.machines.check(now, self.options.node, map, replicas) {
            self.plane.commands.push(report);
        }
        if self.plane.controller.orders_are_due(now) {
            self.carry_out_orders(io, map);
        }
        if let Some(open) = self.state.open()
            && let Some(report) = self.plane.controller.report_members(now, map, &open.replicas.partitions)
        {
            self.plane.commands.push(report);
        }
    }

    /// Does the work of the core's leader, or ends it if another node leads.
    fn lead_core(&mut self, io: &mut dyn Io) {
        let (clock, open) = (self.clock, self.state.open());
        let disk_delay = |node: NodeId| {
            let heartbeat = open.and_then(|open| open.liveness.answered(node, CORE));
            Duration::from_millis(heartbeat.map_or(0, |heartbeat| heartbeat.disk.oldest_ms))
        };
        let view = open.and_then(|open| {
            let replica = open.replicas.partitions.led(CORE)?;
            let marks = replica.marks();
            let is_fresh = replica.replica().fresh_since(clock).is_some();
            Some(CoreView {
                replica,
                wall: clock.wall,
                is_current: is_fresh && marks.applied == marks.high_water && replica.core().is_some(),
                nodes: ClusterNodes::new(
                    self.options.node,
                    self.node,
                    &self.network.addresses,
                    &self.plane.directories,
                ),
                initial_members: open.initial_placement.initial_members(),
                disk_delay: &disk_delay,
            })
        });
        let is_new = |view: &&CoreView<'_, PartitionReplica>| {
            view.is_current && view.replica.core().is_some_and(|core| !core.map().is_bootstrapped())
        };
        let bootstrap = view.as_ref().filter(is_new).map(|view| Command::Bootstrap {
            log: LogId(u128::from(io.random()) << 64 | u128::from(io.random())),
            spec: self.options.default_log(),
            nodes: sites(view.replica, None, view.nodes).into_keys().collect(),
        });
        let mut actions = self.plane.controller.lead(clock.now, view);
        // It follows the statements of the nodes, so that the placement knows their zones.
        actions.commands.extend(bootstrap);
        self.perform(io, actions);

        let led = self.state.open().and_then(|open| open.replicas.partitions.led(CORE));
        let led = led.and_then(|core| Some((core.replica().generation(), core.core()?)));
        for command in self.plane.controller.check_leases(clock.now, led) {
            self.plane.commands.push(command);
        }
    }

    /// Has the leaders of this shard write the settings and the deletions that the catalog wants, and reports them.
    fn reconcile_goals(&mut self, io: &mut dyn Io, map: &PartitionMap) {
        if !self.plane.controller.goals_are_due(self.clock.now) {
            return;
        }
        let partitions = self.state.open().map(|open| &open.replicas.partitions);
        let due = self.plane.controller.check_goals(self.clock.now, map, partitions);
        for (id, goal) in due.to_pursue {
            self.with_replicas(io, |replicas, cx| {
                let Some(leader) = replicas.touch(id) else { return };
                leader.propose_goal(cx, &goal, map.first_cursors(id));
            });
        }
        // The writes that have waited for the settings follow them in the same batch.
        self.with_replicas(io, |replicas, cx| replicas.resume_writes(cx));
        if let Some(report) = due.report {
            self.plane.commands.push(report);
        }
    }

    /// Adds the nodes of the cluster to a client's command that may place partitions. In a new era, the leader first draws
    /// their ids.
    pub(super) fn complete_command(&mut self, io: &mut dyn Io, command: Bytes) -> Bytes {
        let (Some(core), Some((mut decoded, by))) = (self.state.core(), Command::decode_authored(&command))
        else {
            return command;
        };
        let Some(known) = decoded.sites_mut() else { return command };
        let nodes =
            ClusterNodes::new(self.options.node, self.node, &self.network.addresses, &self.plane.directories);
        *known = sites(core, self.node.map.as_deref(), nodes);
        if core.is_leader()
            && self.node.map.as_ref().is_some_and(|map| map.needs_random_start(core.generation()))
        {
            let draw = Command::Draw(io.random());
            self.plane.commands.push(draw);
        }
        Command::with_author(&decoded.encode(), by).into()
    }

    /// Takes the next step of each order for a partition that this shard leads.
    fn carry_out_orders(&mut self, io: &mut dyn Io, map: &PartitionMap) {
        let (clock, Some(open)) = (self.clock, self.state.open_mut()) else { return };
        for (partition, _) in map.orders() {
            // The peers of a quiesced partition are heard only through shard heartbeats.
            let led = open.replicas.partitions.get_mut(partition).filter(|local| local.replica().is_leader());
            led.into_iter().for_each(|local| local.heartbeats().handle_incoming(&open.liveness, clock));
        }
        let nodes =
            ClusterNodes::new(self.options.node, self.node, &self.network.addresses, &self.plane.directories);
        let actions = self.plane.controller.check_orders(clock, map, &open.replicas.partitions, nodes);
        self.perform(io, actions);
    }

    fn perform(&mut self, io: &mut dyn Io, ControlActions { changes, commands, to_ask }: ControlActions) {
        for id in to_ask {
            self.with_replicas(io, |replicas, cx| {
                replicas.partitions.get_mut(id).into_iter().for_each(|leader| copies::ask(leader, cx));
            });
        }
        changes.into_iter().for_each(|change| self.propose_members(io, change));
        self.plane.commands.extend(commands);
    }

    /// Proposes new members for a partition that this shard leads, or transfers its leadership first.
    fn propose_members(&mut self, io: &mut dyn Io, change: MemberChange) {
        let Some((replicas, mut cx)) = split(self.state, io, self.network, self.clock) else {
            return;
        };
        let partition = change.partition();
        let Some(replica) = replicas.touch(partition) else { return };
        replica.heartbeats().handle_incoming(cx.liveness, cx.clock);
        if let Some(to) = self.plane.controller.transfer_before(cx.clock, &change, &*replica)
            && replica.begin_transfer(&mut cx, Some(to)).is_ok()
        {
            return;
        }
        if let Err(refused) = replica.change_members(&mut cx, Origin::Node, &change.into_proposal()) {
            self.plane.controller.note_refusal(partition, refused);
        }
    }

    /// Returns the refusal of a change of members that is invalid regardless of the partition's decision. Only a leader
    /// refuses, because a follower may not have the entries yet that name the nodes.
    pub(super) fn refused_members(&self, partition: PartitionId, request: &Request) -> Option<RequestError> {
        let leader = self.state.open()?.replicas.partitions.led(partition)?;
        match request {
            Request::Admin(Admin::Reconfigure { voters, learners, force, .. }) => {
                let nodes = ClusterNodes::new(
                    self.options.node,
                    self.node,
                    &self.network.addresses,
                    &self.plane.directories,
                );
                let map = self.node.map.as_deref();
                check_members((partition, leader), (voters, learners, *force), map, nodes).err()
            }
            _ => None,
        }
    }

    pub(super) fn admit(&mut self, io: &mut dyn Io, asked: (NodeId, &Address, bool)) -> Response {
        let core = self.state.open().and_then(|open| open.replicas.partitions.get(PartitionId::CORE));
        let core = core.ok_or(RequestError::NoSuchPartition(PartitionId::CORE))?;
        let nodes =
            ClusterNodes::new(self.options.node, self.node, &self.network.addresses, &self.plane.directories);
        let (core, mut action) = ((core, core.core().map(Core::map)), None);
        let response = self.plane.admission.admit(self.clock.now, asked, core, nodes, &mut action);
        match action {
            Some(AdmissionAction::Lookup(node, address)) => self.network.transport.seek(io, node, address),
            Some(AdmissionAction::Record(command)) => self.plane.commands.push(command),
            None => {}
        }
        response
    }

    /// Drains or undrains this node. Returns how many partitions it leads now.
    pub(super) fn set_drained(&mut self, drained: bool) -> u64 {
        self.plane.balancer.set_drained(self.clock.now, drained);
        let partitions = self.state.open().into_iter().flat_map(|open| open.replicas.partitions.iter());
        partitions.filter(|(_, p)| p.replica().is_leader()).count() as u64
    }

    /// Asks the node to raise the feature level to the one that this program supports. Returns the level in use.
    pub(super) fn raise(&mut self) -> Result<u32, RequestError> {
        let nodes =
            ClusterNodes::new(self.options.node, self.node, &self.network.addresses, &self.plane.directories);
        let replicas = self.state.open().map(|open| &open.replicas.partitions);
        self.plane.level_raise.request(
            (self.node.feature_level, self.options.feature_level),
            replicas,
            nodes,
        )?;
        Ok(self.node.feature_level)
    }

    /// Handles a peer's report that this node's data directory must be excluded.
    pub(super) fn note_expelled(&mut self, by: NodeId, verdict: ExpulsionReason) {
        let exclusion = match verdict {
            ExpulsionReason::Replaced => {
                let others =
                    self.network.addresses.iter().filter(|(node, _)| *node != self.options.node).count();
                self.plane.directories.judge_replaced(by, others)
            }
            ExpulsionReason::Older => {
                self.state.open().and_then(|open| self.plane.directories.judge_older(by, open.wal.epoch()))
            }
        };
        if let (Some(why), Some(open)) = (exclusion, self.state.open_mut()) {
            open.outbox.exclude(why);
        }
    }

    fn with_replicas(&mut self, io: &mut dyn Io, step: impl FnOnce(&mut Replicas, &mut Context<'_>)) {
        if let Some((replicas, mut cx)) = split(self.state, io, self.network, self.clock) {
            step(replicas, &mut cx);
        }
    }
}

impl ReplicaSet for Partitions {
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

    fn successor(&self, clock: Clock, wanted: &dyn Fn(NodeId) -> bool) -> Option<NodeId> {
        self.replica().steady_transfer_target(clock, wanted)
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
            && replica.log().configured_at().index <= replica.marks().high_water
    }

    fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool {
        self.replica().has_caught_up(node, clock)
    }

    fn has_stopped_machine(&self, node: NodeId, clock: Clock) -> bool {
        copies::has_stopped(self, node, clock.now)
    }

    fn has_machine(&self) -> bool {
        self.applied_end().is_some()
    }

    fn check_copies(
        &self,
        clock: Clock,
        next: &Members,
        map: &PartitionMap,
        is_connected: &dyn Fn(NodeId) -> bool,
    ) -> Result<(), ChangeRefused> {
        copies::check(self, clock.now, (&next.voters, &next.learners), Some(map), is_connected)
    }

    fn attained(&self) -> Option<Goal> {
        GoalProgress::of(self.replica()).attained()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::model::transport::NoTransport;

    #[test]
    fn an_accepted_raise_waits_for_the_node_and_a_drain_reaches_the_balancer() {
        let (options, node) = (Options::from(&Config::single("/data")), NodeView::default());
        let mut plane = ControlPlane::new(&options);
        let mut host = ControlHost {
            plane: &mut plane,
            state: &mut State::Unopened,
            network: &mut Network::new(&options, Box::new(NoTransport)),
            options: &options,
            node: &node,
            stop: &Stop::NotAsked,
            clock: Clock::default(),
        };
        assert_eq!((host.raise(), host.set_drained(true)), (Ok(node.feature_level), 0));
        assert_eq!(plane.level_raise.take_accepted(), Some(options.feature_level));
        assert!(plane.balancer.is_drained());
    }
}
