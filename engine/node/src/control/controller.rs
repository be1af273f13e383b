//! A shard's work for the consistent core, and the times at which it is due.
//!
//! The core is one more partition, and its state machine holds the partition map (`tidelog-metadata`). Every node
//! has a replica of it, in shard 0, which hands each new map to the node. The shards work from that:
//!
//! - The leader of a partition carries out the order that the map has for it, by the same changes of members that an
//!   operator can ask for ([`Moves`]).
//! - It reports the members of its partition until the map has them ([`MemberReporter`]).
//! - It writes the settings and the deletion of its log into the partition, and reports them too ([`Goals`]).
//! - Every replica reports whether it has a state machine ([`MachineReporter`]).
//! - Leaders report the sizes of their partitions, and shard 0 the usage of the node's disk ([`DiskReporter`]).
//! - The core's own leader plans the next orders, and maintains the core's members ([`Planner`]). It also expires
//!   leases that were not renewed, and assigns tasks ([`LeaseKeeper`]).
//!
//! All of this is driven by state, not by messages. Anything that is lost, or was decided by a deposed leader, is found
//! missing at the next check. Partitions do not need the core to commit, to elect or to serve.

use super::goals::{Goals, GoalsDue};
use super::lease_keeper::LeaseKeeper;
use super::moves::Moves;
use super::planner::Planner;
use super::reports::{MachineReporter, MemberReporter};
use super::space::DiskReporter;
use super::{
    ClusterNodes, ControlActions, CoreView, MemberChange, NEVER, ORDERS_EVERY, REPEAT_AFTER, REPORT_AFTER,
    ReplicaSet, ReplicaView,
};
use crate::model::space::ShardSpace;
use crate::model::view::ShardEvent;
use crate::request::WaitStatus;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::ChangeRefused;
use tidelog_metadata::{Command, Core, DiskUsage, PartitionMap};
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId};

/// The interval at which the core's leader checks the nodes and the leases.
const LEAD_EVERY: Duration = Duration::from_millis(250);

/// The scheduler of a shard's work for the consistent core.
#[derive(Debug)]
pub(crate) struct Controller {
    own: NodeId,
    /// Whether this is the shard that holds the core.
    holds_core: bool,
    /// The times of the next check by the core's leader, the next check of the orders, and the next report.
    lead_at: Monotonic,
    orders_at: Monotonic,
    report_at: Monotonic,
    /// The last map and the highest fencing token that were given to the node.
    published_map: Option<Arc<PartitionMap>>,
    published_token: u64,
    planner: Planner,
    leases: LeaseKeeper,
    moves: Moves,
    members: MemberReporter,
    pub(crate) machines: MachineReporter,
    goals: Goals,
    disk: DiskReporter,
}

impl Controller {
    pub(crate) fn new(own: NodeId, holds_core: bool) -> Controller {
        Controller {
            own,
            holds_core,
            lead_at: if holds_core { Monotonic(0) } else { NEVER },
            orders_at: Monotonic(0),
            report_at: Monotonic(0),
            published_map: None,
            published_token: 0,
            planner: Planner::default(),
            leases: LeaseKeeper::default(),
            moves: Moves::default(),
            members: MemberReporter::default(),
            machines: MachineReporter::default(),
            goals: Goals::default(),
            disk: DiskReporter::default(),
        }
    }

    /// Records that the leader or the members of a partition have changed.
    pub(crate) fn note_change(&mut self, now: Monotonic, partition: PartitionId) {
        if self.members.is_idle() {
            self.report_at = now.after(REPORT_AFTER);
        }
        self.members.watch(partition);
        self.machines.watch(now, partition);
        self.goals.watch(partition);
        self.expedite(now);
    }

    /// Records that the map has changed for a partition that this shard leads.
    pub(crate) fn note_entry(&mut self, partition: PartitionId) {
        self.members.watch(partition);
        self.goals.watch(partition);
    }

    /// Brings all checks forward, because there may be work for the partitions of this shard.
    pub(crate) fn expedite(&mut self, now: Monotonic) {
        self.orders_at = Monotonic(0);
        self.report_at = self.report_at.min(now.after(REPORT_AFTER));
        if self.holds_core {
            // The core's leader causes changes itself, so it must not wake itself at once.
            self.lead_at = self.lead_at.min(now.after(REPORT_AFTER));
        }
    }

    /// Cancels all checks, because the shard stops.
    pub(crate) fn suspend(&mut self) {
        (self.lead_at, self.orders_at, self.report_at) = (NEVER, NEVER, NEVER);
        self.machines = MachineReporter::default();
        self.goals = Goals::default();
    }

    /// The time of the next check.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let report_at = if self.members.is_idle() { NEVER } else { self.report_at };
        Some(
            self.orders_at
                .min(report_at)
                .min(self.lead_at)
                .min(self.goals.deadline())
                .min(self.machines.deadline()),
        )
        .filter(|at| *at != NEVER)
    }

    /// The changes of members that wait, as far as this shard sees them.
    pub(crate) fn waits(&self, now: Monotonic, map: &PartitionMap) -> impl Iterator<Item = WaitStatus> {
        self.moves.waits(now, map).chain(self.planner.waits(now, map))
    }

    // --- the shard that holds the core -------------------------------------------------------------------

    /// Whether [`Self::publish`] has nothing to send.
    pub(crate) fn has_published(&self, state: &Core) -> bool {
        self.has_map_of(state) && self.published_token == state.granted().last()
    }

    fn has_map_of(&self, state: &Core) -> bool {
        self.published_map.as_ref().is_some_and(|map| map.version() == state.map().version())
    }

    /// Sends the map and the granted tokens to the node, if they have changed.
    pub(crate) fn publish(&mut self, state: &Core, shard_events: &mut Vec<ShardEvent>) {
        if !self.has_map_of(state) {
            let map = self.published_map.insert(Arc::new(state.map().clone()));
            shard_events.push(ShardEvent::Map(Arc::clone(map)));
            self.lead_at = Monotonic(0);
            self.planner.note_map(state.map());
        }
        if self.published_token != state.granted().last() {
            self.published_token = state.granted().last();
            shard_events.push(ShardEvent::Granted(Arc::new(state.granted().clone())));
        }
    }

    /// Whether [`Self::lead`] and [`Self::check_leases`] are to be called.
    pub(crate) fn lead_is_due(&self, now: Monotonic) -> bool {
        now >= self.lead_at
    }

    /// Maintains the core's members and the partition map. `core` is `None` unless this node leads the core. The map is
    /// that of [`Self::publish`], which must have been called in this turn.
    pub(crate) fn lead(
        &mut self,
        now: Monotonic,
        core: Option<CoreView<'_, impl ReplicaView>>,
    ) -> ControlActions {
        let Some(core) = core else {
            self.planner.resign();
            self.moves.note_core(now, None);
            self.lead_at = NEVER; // a change of the leader or of the map wakes it
            return ControlActions::default();
        };
        let is_new = self.published_map.as_ref().is_some_and(|map| !map.is_bootstrapped());
        // A new cluster serves nothing before its first log, which this leader creates as soon as it is current.
        self.lead_at = now.after(if is_new && !core.is_current { REPORT_AFTER } else { LEAD_EVERY });
        let map = self.published_map.as_deref().filter(|_| core.is_current);
        let (Some(map), Some(members)) = (map, core.replica.led_members()) else {
            return ControlActions::default();
        };
        let actions = self.planner.check(now, map, &members, &core);
        self.lead_at = self.lead_at.min(self.planner.postponed_until());
        self.moves.note_core(now, actions.changes.first().map(|_| members.at));
        actions
    }

    /// Expires leases and assigns tasks. `led` is the generation and the state of the core, if this node leads it.
    pub(crate) fn check_leases(&mut self, now: Monotonic, led: Option<(Generation, &Core)>) -> Vec<Command> {
        let Some((generation, state)) = led else {
            self.leases = LeaseKeeper::default();
            return Vec::new();
        };
        self.leases.check(now, generation, state)
    }

    // --- the leaders of partitions -----------------------------------------------------------------------

    /// Postpones the checks of orders and reports, because the node has no map yet.
    pub(crate) fn await_map(&mut self, now: Monotonic) {
        self.orders_at = NEVER;
        self.report_at = now.after(REPEAT_AFTER);
        self.goals = Goals::default(); // the first map has news for every partition
        self.machines = MachineReporter::default();
    }

    /// Returns the proposals and the report that bring the logs and the catalog into agreement. `replicas` is `None`
    /// while the WAL is closed; the leaders of the next opening announce themselves.
    pub(crate) fn check_goals(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: Option<&impl ReplicaSet>,
    ) -> GoalsDue {
        let Some(replicas) = replicas else {
            self.goals = Goals::default();
            return GoalsDue::default();
        };
        self.goals.check(now, map, replicas)
    }

    /// Whether a check of the goals, of the orders or of the members is due.
    pub(crate) fn leaders_are_due(&self, now: Monotonic) -> bool {
        self.goals_are_due(now)
            || self.orders_are_due(now)
            || now >= self.machines.deadline()
            || now >= self.report_at && !self.members.is_idle()
    }

    /// Whether [`Self::check_goals`] is to be called.
    pub(crate) fn goals_are_due(&self, now: Monotonic) -> bool {
        now >= self.goals.deadline()
    }

    /// Whether [`Self::check_orders`] is to be called.
    pub(crate) fn orders_are_due(&self, now: Monotonic) -> bool {
        now >= self.orders_at
    }

    /// Returns the next step of each order for a partition that this shard leads.
    pub(crate) fn check_orders(
        &mut self,
        clock: Clock,
        map: &PartitionMap,
        replicas: &impl ReplicaSet,
        nodes: ClusterNodes<'_>,
    ) -> ControlActions {
        let due = self.moves.check(clock, map, replicas, nodes);
        // The core may have lost a report with the end of its log.
        due.to_report.into_iter().for_each(|partition| self.members.watch(partition));
        self.orders_at = if self.moves.are_under_way() { clock.now.after(ORDERS_EVERY) } else { NEVER };
        let confirm = (!due.to_confirm.is_empty()).then_some(Command::Confirm(due.to_confirm));
        let commands = confirm.into_iter().chain(due.refusals).collect();
        ControlActions { changes: due.changes, commands, to_ask: due.to_ask }
    }

    /// Returns the node to which a leader transfers its leadership instead of proposing a change.
    ///
    /// A leader that loses its vote would leave its writers without an answer. So it first transfers the leadership,
    /// and the next leader continues. If that one attempt fails, the change goes ahead anyway.
    pub(crate) fn transfer_before(
        &mut self,
        clock: Clock,
        change: &MemberChange,
        leader: &impl ReplicaView,
    ) -> Option<NodeId> {
        let stays = |node| change.keeps_vote(node);
        let tries = !stays(self.own) && self.moves.tries_transfer(change.partition(), leader.generation());
        tries.then(|| leader.successor(clock, &|node| stays(node) && !change.is_plain(node))).flatten()
    }

    /// Records that a replica has refused a change. A later check returns the change again.
    pub(crate) fn note_refusal(&mut self, partition: PartitionId, refused: ChangeRefused) {
        self.moves.note_refusal(partition, refused);
    }

    /// Returns a report of the members that the map lacks, if one is due.
    pub(crate) fn report_members(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaSet,
    ) -> Option<Command> {
        if now < self.report_at || self.members.is_idle() {
            return None;
        }
        let (report, again) = self.members.check(now, map, replicas);
        self.report_at = now.after(again);
        report
    }

    /// Tells the node this shard's part of the disk, if that has changed.
    pub(crate) fn report_space(&mut self, space: ShardSpace, shard_events: &mut Vec<ShardEvent>) {
        shard_events.extend(self.disk.for_node(space).map(ShardEvent::Space));
    }

    /// Returns the report of the node's disk, if this shard has to make one.
    pub(crate) fn report_disk(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        usage: DiskUsage,
    ) -> Option<Command> {
        let report =
            self.holds_core.then(|| self.disk.for_core(now, usage, map.nodes().disk(self.own)))??;
        Some(Command::ReportDisk { node: self.own, report })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, clock, replicas};

    #[test]
    fn a_change_is_reported_after_a_delay_and_then_the_controller_rests() {
        let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let replicas = replicas([FakeReplica::leader(&[1, 2, 3])]);
        let mut controller = Controller::new(NodeId(1), false);
        controller.note_change(at(100), P);
        controller.check_orders(clock(100), cluster.map(), &replicas, cluster.nodes());
        controller.check_goals(at(100), cluster.map(), Some(&replicas));
        assert_eq!(controller.deadline(), Some(at(120)));
        assert_eq!(controller.report_members(at(119), cluster.map(), &replicas), None);
        cluster.apply(controller.report_members(at(120), cluster.map(), &replicas));
        assert_eq!(controller.report_members(at(620), cluster.map(), &replicas), None);
        assert_eq!(controller.machines.check(at(620), NodeId(1), cluster.map(), Some(&replicas)), None);
        assert_eq!(controller.deadline(), None);
    }

    #[test]
    fn a_leader_that_loses_its_vote_tries_one_transfer_first() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        let replicas = replicas([FakeReplica::leader(&[1, 2, 3]).with_learner(4)]);
        cluster.report(&replicas);
        cluster.apply([Command::Move { partition: P, from: NodeId(1), to: NodeId(4) }]);
        cluster.apply([Command::Confirm(vec![(P, cluster.map().order(P).unwrap().number)])]);
        let mut controller = Controller::new(NodeId(1), false);
        let actions = controller.check_orders(clock(0), cluster.map(), &replicas, cluster.nodes());
        let mut transfer = || controller.transfer_before(clock(0), &actions.changes[0], &replicas[&P]);
        assert_eq!((transfer(), transfer()), (Some(NodeId(2)), None));
    }
}
