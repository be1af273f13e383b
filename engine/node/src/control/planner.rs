//! The decisions that the leader of the consistent core makes about the cluster: the core's own membership, the
//! registration of nodes, and the next move requests (reassignments of a partition's replicas). The placement rules are
//! in `tidelog-metadata`; this module tells them which nodes are up. A node that the leader cannot reach still counts
//! as up if another node reaches it, unless a majority of the core's voters cannot.
//!
//! A *directory tag* is a short identifier of a node's data directory, which shows whether a node still runs on the
//! directory with which it became a member.

use super::absences::AbsenceCounter;
use super::blockers::BlockerTracker;
use super::failure_history::{ABSENT_AFTER, FailureHistory, NodeSample};
use super::view::joined_node_in;
use super::{ClusterNodes, ControlActions, LinkMonitor, MemberChange, NEVER, RETRY_INTERVAL, ReplicaView};
use crate::request::WaitStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_consensus::RECOVERY_GENERATION_GAP;
use tidelog_metadata::{
    Command, CoreMembers, DirectoryRegistration, LearnerTracker, Members, MoveReason, PartitionMap,
    PlacementNode, Presence, directory_tag, next_core_members, plan, plan_leaders,
};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// A voter of the core that has been offline for this long is replaced by another node.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(300);
/// Planning scans every partition, and every new log changes the map, so planning is rate-limited. After a plan, the
/// planner pauses for this long per [`PARTITIONS_PER_COOLDOWN`] partitions, or for a tenth of that while partitions are
/// moving.
const COOLDOWN: Duration = Duration::from_millis(5);
const PARTITIONS_PER_COOLDOWN: usize = 256;

/// The cluster as the core's leader sees it.
pub(crate) struct CoreView<'a, R> {
    /// The local replica of the core, which is its leader.
    pub(crate) replica: &'a R,
    /// Whether the core's state machine has applied everything that was committed before this node became the leader.
    pub(crate) is_current: bool,
    /// The current wall-clock time.
    pub(crate) wall: tidelog_types::WallMs,
    pub(crate) nodes: ClusterNodes<'a>,
    pub(crate) initial_members: &'a [NodeId],
    /// Returns the age of the oldest pending write on a node's disk.
    pub(crate) disk_delay: &'a dyn Fn(NodeId) -> Duration,
    /// Returns the WAL epoch in a connected node's last heartbeat.
    pub(crate) wal_epoch: &'a dyn Fn(NodeId) -> Option<u64>,
    pub(crate) links: &'a LinkMonitor,
}

/// The state of a node at one check.
#[derive(Clone, Copy, Debug)]
struct NodeState {
    presence: Presence,
    /// Whether the node can host new replicas, because it has not been offline or hung for [`ABSENT_AFTER`] without
    /// interruption.
    is_available: bool,
    /// Whether the node counts as absent for re-replication.
    is_absent: bool,
}

/// The state that the core's leader retains between checks.
#[derive(Debug, Default)]
pub(super) struct Planner {
    /// For each node, the last time at which it was online during the current leadership, and its recent failures.
    observed: BTreeMap<NodeId, (Monotonic, FailureHistory)>,
    /// The inputs of the last plan (map version, nodes that are up, nodes that are not connected), and the time at
    /// which that plan is repeated.
    last_plan: Option<(u64, [Vec<NodeId>; 2], Monotonic)>,
    /// The end of the cooldown after the last plan, and whether another plan is waiting for it.
    cooldown_until: Monotonic,
    is_postponed: bool,
    blockers: BlockerTracker,
    absences: AbsenceCounter,
    /// Learners that moves may have left behind. Every node tracks them, because it may become the core's next leader.
    stray_learners: LearnerTracker,
}

impl Planner {
    /// Records a new version of the map, whether or not this node leads the core.
    pub(super) fn on_map_change(&mut self, map: &PartitionMap) {
        self.stray_learners.update(map);
    }

    /// Discards the observations made during a leadership that has ended.
    pub(super) fn resign(&mut self) {
        *self = Planner { stray_learners: std::mem::take(&mut self.stray_learners), ..Planner::default() };
    }

    /// Returns status entries for the blocked changes and the idle move requests.
    pub(super) fn wait_statuses(&self, now: Monotonic, map: &PartitionMap) -> Vec<WaitStatus> {
        self.blockers.wait_statuses(now, map)
    }

    /// The time at which a plan that the last check postponed can be made, or `NEVER` if none was postponed.
    pub(super) fn postponed_until(&self) -> Monotonic {
        if self.is_postponed { self.cooldown_until } else { NEVER }
    }

    /// Returns the next change to the core's `members`, and the commands that bring the map up to date.
    pub(super) fn check(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        members: &Members,
        core: &CoreView<'_, impl ReplicaView>,
    ) -> ControlActions {
        self.is_postponed = false;
        let states = self.observe_nodes(now, map, members, core);
        let changes = Vec::from_iter(next_core_change(map, members, core, &states));
        let mut commands = Vec::from_iter(register_nodes(map, members, core.nodes));
        let is_absent = |node: &NodeId| states.get(node).is_some_and(|state| state.is_absent);
        commands.extend(self.absences.check(core.wall, map, members.all().filter(is_absent)));
        if let Some(command) = complete_join_or_removal(map, members, core.initial_members) {
            commands.push(command);
        } else {
            let placement_node = |(node, state): (NodeId, NodeState)| {
                // A node gets no replicas until its topology (zone, host and shard count) is known.
                let is_registered = map.registry().get(node).is_some();
                (
                    node,
                    PlacementNode {
                        is_up: is_registered && state.presence != Presence::Lost && state.is_available,
                    },
                )
            };
            let disconnected_nodes = states.iter().filter(|(_, state)| state.presence != Presence::Connected);
            let disconnected_nodes: Vec<NodeId> = disconnected_nodes.map(|(node, _)| *node).collect();
            let placement_nodes =
                states.into_iter().filter(|(node, _)| members.contains(*node)).map(placement_node).collect();
            commands.extend(self.plan_moves(now, map, &placement_nodes, &disconnected_nodes));
        }
        ControlActions { changes, commands, copy_checks: Vec::new() }
    }

    /// Returns the state of each current or initial member.
    fn observe_nodes(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        members: &Members,
        core: &CoreView<'_, impl ReplicaView>,
    ) -> BTreeMap<NodeId, NodeState> {
        let nodes: BTreeSet<NodeId> = members.all().chain(core.initial_members.iter().copied()).collect();
        self.observed.retain(|node, _| nodes.contains(node));
        let local_node = core.nodes.local_node;
        let mut states = BTreeMap::new();
        for node in nodes {
            let connected_tag = core.nodes.connected_directory_tag(node);
            let is_lost = map.is_lost(members, node);
            let has_channel = node == local_node || connected_tag.is_some();
            // A node that reports another data directory counts as offline, whatever the other nodes report.
            let is_online = node == local_node
                || connected_tag.is_none_or(|tag| tag == members.directory(node))
                    && core.links.is_online(node, &members.voters, (local_node, has_channel));
            // A node's timeout restarts after an election, and when its data directory was lost and replaced by a new
            // one.
            let (last_seen, failures) = self.observed.entry(node).or_insert((now, FailureHistory::default()));
            if is_online || is_lost {
                *last_seen = now;
            }
            if is_lost {
                *failures = FailureHistory::default();
            }
            let offline_for = now.since(*last_seen);
            let presence = match is_online && has_channel {
                _ if is_lost => Presence::Lost,
                true => Presence::Connected,
                false if offline_for >= UNREACHABLE_AFTER => Presence::Unreachable,
                false => Presence::Offline,
            };
            // A node whose disk hangs is as unsuitable for a replica as a node that is offline.
            let unavailable_for = offline_for.max((core.disk_delay)(node));
            let sample = NodeSample { unavailable_for, wal_epoch: (core.wal_epoch)(node) };
            let is_absent = failures.observe(now, sample, map.settings());
            states.insert(
                node,
                NodeState { presence, is_available: unavailable_for < ABSENT_AFTER, is_absent },
            );
        }
        states
    }

    /// Plans the next move requests or, if there are none, the preferred leaders. A plan is not made twice from the
    /// same inputs, unless its command may have been lost.
    fn plan_moves(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        placement_nodes: &BTreeMap<NodeId, PlacementNode>,
        disconnected_nodes: &[NodeId],
    ) -> Option<Command> {
        let up_nodes: Vec<NodeId> = placement_nodes
            .iter()
            .filter(|(_, placement_node)| placement_node.is_up)
            .map(|(node, _)| *node)
            .collect();
        let node_lists = [up_nodes, disconnected_nodes.to_vec()];
        if let Some((version, last_node_lists, repeat_at)) = &self.last_plan
            && (*version == map.version() && *last_node_lists == node_lists && now < *repeat_at)
        {
            return None;
        }
        if now < self.cooldown_until {
            self.is_postponed = true;
            return None;
        }
        self.blockers.update(now, map, placement_nodes);
        // The map accepts only the first planned change for each partition.
        let mut planned_changes =
            [self.stray_learners.plan(map), plan(map, placement_nodes, disconnected_nodes)].concat();
        let preferred_leaders =
            if planned_changes.is_empty() { plan_leaders(map, placement_nodes) } else { Vec::new() };
        let repeat_at = if planned_changes.is_empty() && preferred_leaders.is_empty() {
            NEVER
        } else {
            now.after(RETRY_INTERVAL)
        };
        self.last_plan = Some((map.version(), node_lists, repeat_at));
        let cooldown = if planned_changes.is_empty() && map.move_requests().next().is_none() {
            COOLDOWN
        } else {
            COOLDOWN / 10
        };
        self.cooldown_until =
            now.after(cooldown * u32::try_from(map.partition_count() / PARTITIONS_PER_COOLDOWN).unwrap_or(0));
        planned_changes.retain(|change| !self.awaits_target(now, map, placement_nodes, change.partition));
        for change in &planned_changes {
            tracing::info!(partition = %change.partition, voters = ?change.voters, reason = %change.reason, "planned a move of the partition");
        }
        let leaders_command =
            (!preferred_leaders.is_empty()).then_some(Command::SetPreferredLeaders(preferred_leaders));
        (!planned_changes.is_empty()).then_some(Command::Plan(planned_changes)).or(leaders_command)
    }

    /// Whether an operator has only just requested a move to a node that is not up yet, so that the move must not be
    /// cancelled. A node responds to the operator as soon as it starts, which is before this leader hears of it.
    fn awaits_target(
        &self,
        now: Monotonic,
        map: &PartitionMap,
        placement_nodes: &BTreeMap<NodeId, PlacementNode>,
        partition: PartitionId,
    ) -> bool {
        let is_down = |node: &NodeId| placement_nodes.get(node).is_some_and(|placement| !placement.is_up);
        map.move_request(partition).is_some_and(|request| {
            request.reason == MoveReason::Operator
                && request.targets_and_sources().0.iter().any(is_down)
                && self
                    .blockers
                    .step_started_at(partition)
                    .is_some_and(|start| now.since(start) < ABSENT_AFTER)
        })
    }
}

/// Returns the initial members, which join the core without being admitted, or no nodes if the core's configuration at
/// `position` dates from a forced recovery or later. After the core has lost its quorum, the initial members may run on
/// data directories that an operator has abandoned.
fn implicitly_admitted(position: Position, initial_members: &[NodeId]) -> &[NodeId] {
    // A forced recovery skips this many generations, which ordinary elections are not expected to reach.
    let is_after_recovery = position.generation.0 > RECOVERY_GENERATION_GAP;
    if is_after_recovery { &[] } else { initial_members }
}

/// Returns the cluster's nodes as input for the placement of new partitions. A node is up if it is currently connected
/// and runs on the data directory that the node registry lists for it.
pub(crate) fn placement_nodes(
    core: &impl ReplicaView,
    map: Option<&PartitionMap>,
    nodes: ClusterNodes<'_>,
) -> BTreeMap<NodeId, PlacementNode> {
    let initial_members = nodes.initial_members();
    let implicit_members = implicitly_admitted(core.configured_at(), &initial_members).iter().copied();
    let placement_node = |node| {
        let registered_tag = directory_tag(map.and_then(|map| map.directory(node)));
        (
            node,
            PlacementNode {
                is_up: node == nodes.local_node
                    || nodes.connected_directory_tag(node) == Some(registered_tag),
            },
        )
    };
    core.configuration().members().into_iter().chain(implicit_members).map(placement_node).collect()
}

/// Returns the next change to the core's own members, or `None` if it has the right members.
fn next_core_change(
    map: &PartitionMap,
    current: &Members,
    core: &CoreView<'_, impl ReplicaView>,
    states: &BTreeMap<NodeId, NodeState>,
) -> Option<MemberChange> {
    let presence: BTreeMap<NodeId, Presence> =
        states.iter().map(|(node, state)| (*node, state.presence)).collect();
    let implicit_members = implicitly_admitted(current.position, core.initial_members);
    // An admitted data directory starts as a learner. If it replaces a lost directory, the node must first give up its
    // vote.
    let configuration = core.replica.configuration();
    let needs_admission = |node: &NodeId| {
        joined_node_in(map, *node)
            .is_some_and(|joined_node| configuration.joined_node(*node) != Some(joined_node))
            && !(map.is_lost(current, *node) && current.voters.contains(node))
    };
    let admitted_node =
        map.joining().find(|node| !current.contains(*node)).or_else(|| current.all().find(needs_admission));
    let mut core_members = CoreMembers { voters: current.voters.clone(), learners: current.learners.clone() };
    core_members.learners.extend(admitted_node.filter(|node| !current.contains(*node)));
    let CoreMembers { voters, learners } = if admitted_node.is_some() {
        core_members
    } else {
        next_core_members(map, &core_members, implicit_members, &presence)?
    };
    let joined_nodes = Vec::from_iter(admitted_node.and_then(|node| joined_node_in(map, node)));
    Some(MemberChange::new(
        PartitionId::CORE,
        current.clone(),
        // The directory tags are placeholders, because the proposal names new directories in `joined_nodes`.
        Members::new(voters, learners, |_| 0),
        joined_nodes,
    ))
}

/// Returns the command that records in the map the new registrations which this node has accepted from currently
/// connected members.
fn register_nodes(map: &PartitionMap, members: &Members, nodes: ClusterNodes<'_>) -> Option<Command> {
    let is_connected = |directory: &&DirectoryRegistration| {
        directory.node == nodes.local_node
            || nodes.peers.directory(directory.node) == Some(directory.incarnation)
    };
    let registrations =
        members.all().filter_map(|node| nodes.addresses.node_registration(node)).filter(is_connected);
    let updates: Vec<DirectoryRegistration> =
        registrations.filter(|directory| map.registration_update(directory).is_some()).cloned().collect();
    // A single-node cluster does not need its address recorded.
    (!updates.is_empty() && members.all().count() > 1).then_some(Command::RegisterNodes(updates))
}

/// Returns the command that completes the removal or the admission of a node.
fn complete_join_or_removal(
    map: &PartitionMap,
    members: &Members,
    initial_members: &[NodeId],
) -> Option<Command> {
    let departed_node = map
        .nodes()
        .iter()
        .find(|(node, entry)| entry.leaving && !members.contains(*node) && !map.has_replicas_on(*node));
    let joined_node = map.joining().find(|node| members.contains(*node));
    // The map remembers the nodes that have left, but an id that never belonged to a node is simply forgotten.
    let removal_command = |node| match initial_members.contains(&node) || map.directory(node).is_some() {
        true => Command::NodeLeft(node),
        false => Command::Drain { node, drained: false },
    };
    departed_node.map(|(node, _)| removal_command(node)).or(joined_node.map(Command::NodeJoined))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, at, ids, registration_of, replicas};
    use tidelog_metadata::{DiskReport, DiskUsage};

    fn check(planner: &mut Planner, ms: u64, cluster: &Cluster, replica: &FakeReplica) -> ControlActions {
        let core = CoreView {
            replica,
            is_current: true,
            wall: tidelog_types::WallMs(ms),
            nodes: cluster.nodes(),
            initial_members: &replica.configuration.members(),
            disk_delay: &|_| Duration::ZERO,
            wal_epoch: &|_| None,
            links: &cluster.links,
        };
        planner.check(at(ms), cluster.map(), &replica.members_if_leader().unwrap(), &core)
    }

    #[test]
    fn unreachable_voter_is_replaced_and_timeout_restarts_per_leadership() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        cluster.peers.on_disconnected(NodeId(3));
        let mut planner = Planner::default();
        let core = FakeReplica::leader(&[1, 2, 3]).with_learner(4);
        assert!(check(&mut planner, 0, &cluster, &core).changes.is_empty());
        planner.resign();
        // The new leadership first sees node 3 offline at 200 s, so `UNREACHABLE_AFTER` (300 s) ends at 500 s.
        assert!(check(&mut planner, 200_000, &cluster, &core).changes.is_empty());
        assert!(check(&mut planner, 499_999, &cluster, &core).changes.is_empty());
        let change = check(&mut planner, 500_000, &cluster, &core).changes.remove(0).into_proposal();
        assert_eq!((change.voters, change.learners), (ids(&[1, 2, 4]), ids(&[3])));
    }

    /// The node is offline for more than twenty seconds of each minute, and the core gets a new leader every five
    /// minutes.
    #[test]
    fn flapping_node_is_rereplicated_despite_leader_changes() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        let mut planner = Planner::default();
        let core = FakeReplica::leader(&[1, 2, 3]).with_learner(4);
        let is_rereplicated = |second: &u64| {
            match second % 60 {
                0 => cluster.peers.on_connected(NodeId(3), registration_of(3).incarnation, 1),
                35 => cluster.peers.on_disconnected(NodeId(3)),
                _ => {}
            }
            if second.is_multiple_of(300) {
                planner.resign();
            }
            let commands = check(&mut planner, second * 1000, &cluster, &core).commands;
            cluster.apply(commands);
            cluster.map().is_auto_drained(NodeId(3))
        };
        let second = (0..3600).find(is_rereplicated).expect("the node's replicas are re-replicated");
        assert!((15 * 60..30 * 60).contains(&second), "{second}");
    }

    /// The core's leader has no channel to node 3 for an hour. The other voters, nodes 2 and 4, report theirs.
    #[test]
    fn node_is_auto_drained_only_if_most_voters_cannot_reach_it() {
        let is_drained = |reports: &[_]| {
            let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
            cluster.peers.on_disconnected(NodeId(3));
            cluster.links = LinkMonitor::with_reports(at(0), &[3], reports);
            let mut planner = Planner::default();
            let core = FakeReplica::leader(&[1, 2, 4]).with_learner(3);
            for minute in 0..60 {
                let commands = check(&mut planner, minute * 60_000, &cluster, &core).commands;
                cluster.apply(commands);
            }
            cluster.map().is_auto_drained(NodeId(3))
        };
        assert!(!is_drained(&[(2, 3, true), (4, 3, true)]));
        assert!(is_drained(&[(2, 3, true), (4, 3, false)]));
    }

    /// Regression: an operator started a node after a long outage and moved a replica to it at once. The move was
    /// accepted and then cancelled, because the core's leader had not heard of the node yet.
    #[test]
    fn requested_move_is_cancelled_only_after_its_target_has_had_time_to_connect() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        cluster.report_members(&replicas([FakeReplica::leader(&[1, 2, 3])]));
        cluster.apply([Command::RegisterNodes((1..=4).map(registration_of).collect())]);
        cluster.peers.on_disconnected(NodeId(4));
        let mut planner = Planner::default();
        let core = FakeReplica::leader(&[1, 2, 3]).with_learner(4);
        check(&mut planner, 0, &cluster, &core);
        cluster.apply([Command::Move { partition: PartitionId(0), from: NodeId(1), to: NodeId(4) }]);
        let is_cancelled = |ms| {
            let commands = check(&mut planner, ms, &cluster, &core).commands;
            commands.iter().any(|command| matches!(command, Command::Plan(_)))
        };
        assert_eq!([20_000, 29_000, 30_000].map(is_cancelled), [false, false, true]);
    }

    #[test]
    fn planning_is_rate_limited_for_large_maps() {
        let mut cluster = Cluster::new(3, &vec![&[1, 2, 3][..]; 4 * PARTITIONS_PER_COOLDOWN]);
        let mut planner = Planner::default();
        let core = FakeReplica::leader(&[1, 2, 3]);
        // Each call changes the map, which calls for a new plan. The cooldown for this map is 4 * 5 ms.
        let postponed_until_at = |ms| {
            cluster.apply([Command::Freeze(!cluster.map().is_frozen())]);
            check(&mut planner, ms, &cluster, &core);
            planner.postponed_until()
        };
        assert_eq!([0, 1, 19, 20].map(postponed_until_at), [NEVER, at(20), at(20), NEVER]);
    }

    #[test]
    fn plan_is_repeated_only_when_its_command_may_be_lost() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        cluster.report_members(&replicas([FakeReplica::leader(&[1, 2, 3])]));
        cluster.apply([Command::RegisterNodes((1..=4).map(registration_of).collect())]);
        let report = DiskReport { usage: DiskUsage::new(1000, 1000, 0), ..DiskReport::default() };
        cluster.apply([Command::ReportDisk { node: NodeId(4), report }]);
        cluster.apply([Command::Drain { node: NodeId(3), drained: true }]);
        let mut planner = Planner::default();
        let core = FakeReplica::leader(&[1, 2, 4]).with_learner(3);
        // The command is never applied, as if it had been lost, so the plan is repeated after `RETRY_INTERVAL`.
        let plans = |ms| matches!(check(&mut planner, ms, &cluster, &core).commands[..], [Command::Plan(_)]);
        assert_eq!([0, 250, 500].map(plans), [true, false, true]);
    }
}
