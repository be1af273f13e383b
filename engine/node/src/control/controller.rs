//! Schedules the work that a shard does for the consistent core.
//!
//! Every node has a replica of the core in shard 0, which publishes each new partition map to the node. The shards
//! reconcile their state with that map:
//!
//! - The leader of a partition carries out the partition's move request (a reassignment of its replicas, recorded in
//!   the map), using the same membership changes that an operator can request ([`MoveExecutor`]).
//! - The leader reports the members of its partition until the map shows them ([`MemberReporter`]).
//! - The leader replicates its log's desired state (settings and deletion) in the partition, and reports it too
//!   ([`Reconciler`]). The desired state comes from the catalog.
//! - Every replica reports whether it runs a state machine ([`StateMachineReporter`]).
//! - Leaders report the sizes of their partitions, and shard 0 reports the node's disk usage ([`DiskReporter`]).
//! - The core's own leader plans the next move requests and maintains the core's membership ([`Planner`]). It also
//!   expires clients' leases that were not renewed, and assigns tasks to the members of task groups ([`LeaseManager`]).
//!
//! All of this is driven by state, not by messages, so the next check detects anything that was lost or was decided by
//! a deposed leader. Partitions do not need the core to commit, to elect a leader or to serve requests.

use super::disk_usage::DiskReporter;
use super::lease_manager::LeaseManager;
use super::moves::MoveExecutor;
use super::planner::Planner;
use super::reconciler::{ReconcileActions, Reconciler};
use super::reports::{MemberReporter, StateMachineReporter};
use super::{
    ClusterNodes, ControlActions, CoreView, MOVE_CHECK_INTERVAL, MemberChange, NEVER, REPORT_DELAY,
    RETRY_INTERVAL, ReplicaView, ReplicaViews,
};
use crate::model::space::ShardSpace;
use crate::model::view::ShardEvent;
use crate::request::WaitStatus;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::ChangeRejected;
use tidelog_metadata::{Command, Core, DiskUsage, PartitionMap};
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId};

/// The interval at which the core's leader checks the nodes and the leases.
const CORE_CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// The scheduler of a shard's work for the consistent core.
#[derive(Debug)]
pub(crate) struct Controller {
    local_node: NodeId,
    /// Whether this shard hosts the node's replica of the core.
    hosts_core: bool,
    /// The time of the next check by the core's leader. In all three deadlines, `Monotonic(0)` means immediately.
    core_check_at: Monotonic,
    /// The time of the next check of move requests.
    moves_check_at: Monotonic,
    /// The time of the next report of partition members.
    member_report_at: Monotonic,
    /// The last map and the highest fencing token that were published to the node.
    published_map: Option<Arc<PartitionMap>>,
    published_token: u64,
    planner: Planner,
    leases: LeaseManager,
    moves: MoveExecutor,
    member_reporter: MemberReporter,
    pub(crate) state_machine_reporter: StateMachineReporter,
    reconciler: Reconciler,
    disk_reporter: DiskReporter,
}

impl Controller {
    pub(crate) fn new(local_node: NodeId, hosts_core: bool) -> Controller {
        Controller {
            local_node,
            hosts_core,
            core_check_at: if hosts_core { Monotonic(0) } else { NEVER },
            moves_check_at: Monotonic(0),
            member_report_at: Monotonic(0),
            published_map: None,
            published_token: 0,
            planner: Planner::default(),
            leases: LeaseManager::default(),
            moves: MoveExecutor::default(),
            member_reporter: MemberReporter::default(),
            state_machine_reporter: StateMachineReporter::default(),
            reconciler: Reconciler::default(),
            disk_reporter: DiskReporter::default(),
        }
    }

    /// Records that the leader or the members of a partition have changed.
    pub(crate) fn on_partition_change(&mut self, now: Monotonic, partition: PartitionId) {
        if self.member_reporter.is_idle() {
            self.member_report_at = now.after(REPORT_DELAY);
        }
        self.member_reporter.watch(partition);
        self.state_machine_reporter.watch(now, partition);
        self.reconciler.watch(partition);
        self.schedule_checks_soon(now);
    }

    /// Records that the map has changed for a partition that this shard leads.
    pub(crate) fn on_map_entry_change(&mut self, partition: PartitionId) {
        self.member_reporter.watch(partition);
        self.reconciler.watch(partition);
    }

    /// Brings all checks forward, because there may be work for the partitions of this shard.
    pub(crate) fn schedule_checks_soon(&mut self, now: Monotonic) {
        self.moves_check_at = Monotonic(0);
        self.member_report_at = self.member_report_at.min(now.after(REPORT_DELAY));
        if self.hosts_core {
            // The core's leader causes such changes itself, so waking it immediately would be a busy loop.
            self.core_check_at = self.core_check_at.min(now.after(REPORT_DELAY));
        }
    }

    /// Cancels all checks, because the shard is stopping.
    pub(crate) fn suspend(&mut self) {
        (self.core_check_at, self.moves_check_at, self.member_report_at) = (NEVER, NEVER, NEVER);
        self.state_machine_reporter = StateMachineReporter::default();
        self.reconciler = Reconciler::default();
    }

    /// Skips the checks that are due, because the WAL is not open and the shard has no replicas. After the WAL is
    /// reopened, each new leader registers its partition again.
    pub(crate) fn skip_checks(&mut self, now: Monotonic, has_map: bool) {
        if self.is_core_check_due(now) {
            self.resign(now);
        }
        if !has_map {
            return self.postpone_until_map(now);
        }
        if self.is_reconcile_due(now) {
            self.reconciler = Reconciler::default();
        }
        self.state_machine_reporter.begin_check(now);
    }

    /// The time of the next check.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let member_report_at = if self.member_reporter.is_idle() { NEVER } else { self.member_report_at };
        Some(
            self.moves_check_at
                .min(member_report_at)
                .min(self.core_check_at)
                .min(self.reconciler.deadline())
                .min(self.state_machine_reporter.deadline()),
        )
        .filter(|deadline| *deadline != NEVER)
    }

    /// Returns status entries for the blocked membership changes that this shard knows of.
    pub(crate) fn wait_statuses(
        &self,
        now: Monotonic,
        map: &PartitionMap,
    ) -> impl Iterator<Item = WaitStatus> {
        self.moves.wait_statuses(now, map).chain(self.planner.wait_statuses(now, map))
    }

    // --- Work of the shard that hosts the core -----------------------------------------------------------

    /// Whether the node already has the map and the fencing tokens of `state`, so [`Self::publish`] would send nothing.
    pub(crate) fn has_published(&self, state: &Core) -> bool {
        self.has_published_map(state) && self.published_token == state.granted_tokens().last()
    }

    fn has_published_map(&self, state: &Core) -> bool {
        self.published_map.as_ref().is_some_and(|map| map.version() == state.map().version())
    }

    /// Publishes the map and the granted fencing tokens to the node, if they have changed.
    pub(crate) fn publish(&mut self, state: &Core, shard_events: &mut Vec<ShardEvent>) {
        if !self.has_published_map(state) {
            let map = self.published_map.insert(Arc::new(state.map().clone()));
            shard_events.push(ShardEvent::Map(Arc::clone(map)));
            self.core_check_at = Monotonic(0);
            self.planner.on_map_change(state.map());
        }
        if self.published_token != state.granted_tokens().last() {
            self.published_token = state.granted_tokens().last();
            shard_events.push(ShardEvent::TokensGranted(Arc::new(state.granted_tokens().clone())));
        }
    }

    /// Whether [`Self::check_core`] and [`Self::check_leases`] are due.
    pub(crate) fn is_core_check_due(&self, now: Monotonic) -> bool {
        now >= self.core_check_at
    }

    /// Does the periodic work of the core's leader: maintains the core's membership and the partition map. `core` is
    /// `None` unless this node leads the core. Uses the map from [`Self::publish`], which must have been called in the
    /// same tick.
    pub(crate) fn check_core(
        &mut self,
        now: Monotonic,
        core: Option<CoreView<'_, impl ReplicaView>>,
    ) -> ControlActions {
        let Some(core) = core else {
            self.resign(now);
            return ControlActions::default();
        };
        let is_new_cluster = self.published_map.as_ref().is_some_and(|map| !map.is_bootstrapped());
        // A new cluster serves nothing until its first log exists, and this leader creates that log as soon as its
        // state is up to date.
        self.core_check_at =
            now.after(if is_new_cluster && !core.is_current { REPORT_DELAY } else { CORE_CHECK_INTERVAL });
        let map = self.published_map.as_deref().filter(|_| core.is_current);
        let (Some(map), Some(members)) = (map, core.replica.members_if_leader()) else {
            return ControlActions::default();
        };
        let actions = self.planner.check(now, map, &members, &core);
        self.core_check_at = self.core_check_at.min(self.planner.postponed_until());
        self.moves.track_core_change(now, actions.changes.first().map(|_| members.position));
        actions
    }

    /// Abandons the duties of the core's leader.
    fn resign(&mut self, now: Monotonic) {
        self.planner.resign();
        self.moves.track_core_change(now, None);
        self.leases = LeaseManager::default();
        self.core_check_at = NEVER; // A change of the leader or of the map schedules the next check.
    }

    /// Expires leases and assigns tasks. `leadership` holds the core's generation and state if this node leads the
    /// core.
    pub(crate) fn check_leases(
        &mut self,
        now: Monotonic,
        leadership: Option<(Generation, &Core)>,
    ) -> Vec<Command> {
        let Some((generation, state)) = leadership else {
            self.leases = LeaseManager::default();
            return Vec::new();
        };
        self.leases.check(now, generation, state)
    }

    // --- Work of partition leaders -----------------------------------------------------------------------

    /// Postpones the checks of move requests and the reports, because the node has no map yet.
    pub(crate) fn postpone_until_map(&mut self, now: Monotonic) {
        self.moves_check_at = NEVER;
        self.member_report_at = now.after(RETRY_INTERVAL);
        self.reconciler = Reconciler::default(); // The first map counts as a change for every partition.
        self.state_machine_reporter = StateMachineReporter::default();
    }

    /// Returns the proposals and the report that reconcile the logs with the catalog.
    pub(crate) fn reconcile(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
    ) -> ReconcileActions {
        self.reconciler.check(now, map, replicas)
    }

    /// Whether a check of desired states, move requests, state machines or members is due.
    pub(crate) fn is_partition_check_due(&self, now: Monotonic) -> bool {
        let is_member_report_due = || now >= self.member_report_at && !self.member_reporter.is_idle();
        self.is_reconcile_due(now)
            || self.is_moves_check_due(now)
            || now >= self.state_machine_reporter.deadline()
            || is_member_report_due()
    }

    /// Whether [`Self::reconcile`] is due.
    pub(crate) fn is_reconcile_due(&self, now: Monotonic) -> bool {
        now >= self.reconciler.deadline()
    }

    /// Whether [`Self::check_moves`] is due.
    pub(crate) fn is_moves_check_due(&self, now: Monotonic) -> bool {
        now >= self.moves_check_at
    }

    /// Returns the next step of each move request for a partition that this shard leads.
    pub(crate) fn check_moves(
        &mut self,
        clock: Clock,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
        nodes: ClusterNodes<'_>,
    ) -> ControlActions {
        let move_actions = self.moves.check(clock, map, replicas, nodes);
        // Report these members again, because the core may have lost the report with the tail of its log.
        move_actions.to_report.into_iter().for_each(|partition| self.member_reporter.watch(partition));
        self.moves_check_at =
            if self.moves.has_active_moves() { clock.now.after(MOVE_CHECK_INTERVAL) } else { NEVER };
        let confirm_command =
            (!move_actions.to_confirm.is_empty()).then_some(Command::ConfirmMoves(move_actions.to_confirm));
        let commands = confirm_command.into_iter().chain(move_actions.rejections).collect();
        ControlActions { changes: move_actions.changes, commands, copy_checks: move_actions.to_query_copies }
    }

    /// Returns the node to which a leader should transfer its leadership instead of proposing `change`.
    ///
    /// A leader that loses its vote would leave its writers without a response. So it first transfers the leadership,
    /// and the next leader continues the move. If this single attempt fails, the change goes ahead anyway.
    pub(crate) fn transfer_target_before_change(
        &mut self,
        clock: Clock,
        change: &MemberChange,
        leader: &impl ReplicaView,
    ) -> Option<NodeId> {
        let remains_voter = |node| change.remains_voter(node);
        let should_transfer = !remains_voter(self.local_node)
            && self.moves.claim_transfer_attempt(change.partition(), leader.generation());
        should_transfer
            .then(|| {
                leader.successor(clock, tidelog_consensus::TransferCause::Removal, &|node| {
                    remains_voter(node) && !change.is_log_only(node)
                })
            })
            .flatten()
    }

    /// Records that a replica has rejected a membership change. A later check returns the change again.
    pub(crate) fn record_rejection(&mut self, partition: PartitionId, rejection: ChangeRejected) {
        self.moves.record_rejection(partition, rejection);
    }

    /// Returns a report of the partition members that are missing from the map, if one is due.
    pub(crate) fn report_members(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        replicas: &impl ReplicaViews,
    ) -> Option<Command> {
        if now < self.member_report_at || self.member_reporter.is_idle() {
            return None;
        }
        let (report, next_check_in) = self.member_reporter.check(now, map, replicas);
        self.member_report_at = now.after(next_check_in);
        report
    }

    /// Reports this shard's disk usage to the node, if it has changed.
    pub(crate) fn report_space(&mut self, space: ShardSpace, shard_events: &mut Vec<ShardEvent>) {
        shard_events.extend(self.disk_reporter.report_for_node(space).map(ShardEvent::Space));
    }

    /// Returns the report of the node's disk usage for the core, if this shard is responsible for it and a report is
    /// due.
    pub(crate) fn report_disk(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        usage: DiskUsage,
    ) -> Option<Command> {
        let report = self
            .hosts_core
            .then(|| self.disk_reporter.report_for_core(now, usage, map.nodes().disk(self.local_node)))??;
        Some(Command::ReportDisk { node: self.local_node, report })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, P, at, clock, replicas};

    #[test]
    fn change_is_reported_after_delay_then_controller_idles() {
        let mut cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let replicas = replicas([FakeReplica::leader(&[1, 2, 3])]);
        let mut controller = Controller::new(NodeId(1), false);
        controller.on_partition_change(at(100), P);
        controller.check_moves(clock(100), cluster.map(), &replicas, cluster.nodes());
        controller.reconcile(at(100), cluster.map(), &replicas);
        assert_eq!(controller.deadline(), Some(at(120)));
        assert_eq!(controller.report_members(at(119), cluster.map(), &replicas), None);
        cluster.apply(controller.report_members(at(120), cluster.map(), &replicas));
        assert_eq!(controller.report_members(at(620), cluster.map(), &replicas), None);
        assert_eq!(
            controller.state_machine_reporter.check(at(620), NodeId(1), cluster.map(), &replicas),
            None
        );
        assert_eq!(controller.deadline(), None);
    }

    #[test]
    fn leader_losing_its_vote_attempts_one_transfer_first() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        let replicas = replicas([FakeReplica::leader(&[1, 2, 3]).with_learner(4)]);
        cluster.report_members(&replicas);
        cluster.apply([Command::Move { partition: P, from: NodeId(1), to: NodeId(4) }]);
        cluster.apply([Command::ConfirmMoves(vec![(P, cluster.map().move_request(P).unwrap().number)])]);
        let mut controller = Controller::new(NodeId(1), false);
        let actions = controller.check_moves(clock(0), cluster.map(), &replicas, cluster.nodes());
        // The move removes the leader's own vote. Only the first call names a transfer target.
        let mut transfer =
            || controller.transfer_target_before_change(clock(0), &actions.changes[0], &replicas[&P]);
        assert_eq!((transfer(), transfer()), (Some(NodeId(2)), None));
    }
}
