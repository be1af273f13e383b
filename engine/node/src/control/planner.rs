//! The decisions of the core's leader about the cluster: the members of the core itself, the records of nodes, and the
//! next orders. `tidelog-metadata` has the rules of placement; this module supplies them with the nodes that are up.

use super::absences::AbsenceCounter;
use super::stalls::Stalls;
use super::view::joined_node_in;
use super::{ClusterNodes, ControlActions, MemberChange, NEVER, REPEAT_AFTER, ReplicaView};
use crate::request::WaitStatus;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog_consensus::GENERATIONS_LEFT_OUT;
use tidelog_metadata::{
    Command, CoreMembers, DirectoryStatement, LearnerTracker, Members, PartitionMap, PlacementNode, Presence,
    directory_tag, next_core_members, plan, plan_leaders,
};
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// A node that was away for this long gets no new replicas, and counts as absent for healing.
const AWAY_AFTER: Duration = Duration::from_secs(10);
/// A voter of the core that was away for this long is replaced by another node.
const SILENT_AFTER: Duration = Duration::from_secs(300);
/// A plan visits every partition, and every new log changes the map. So after a plan the planner rests for this long
/// for each [`PARTITIONS_PER_REST`] partitions, or for a tenth of that while partitions move.
const REST: Duration = Duration::from_millis(5);
const PARTITIONS_PER_REST: usize = 256;

/// The cluster as the core's leader sees it.
pub(crate) struct CoreView<'a, R> {
    /// The leading replica of the core.
    pub(crate) replica: &'a R,
    /// Whether the core's state includes everything that was committed before this leadership.
    pub(crate) is_current: bool,
    pub(crate) wall: tidelog_types::WallMs,
    pub(crate) nodes: ClusterNodes<'a>,
    pub(crate) initial_members: &'a [NodeId],
    /// The age of the oldest pending write on a node's disk.
    pub(crate) disk_delay: &'a dyn Fn(NodeId) -> Duration,
}

/// The state of the core's leader between two checks.
#[derive(Debug, Default)]
pub(super) struct Planner {
    /// The time at which each node was last connected, since this node leads the core.
    last_seen: BTreeMap<NodeId, Monotonic>,
    /// The inputs of the last plan (map version, nodes that are up, absent nodes), and the time at which it is made again.
    planned: Option<(u64, [Vec<NodeId>; 2], Monotonic)>,
    /// The end of the rest after the last plan, and whether another plan waits for it.
    rests_until: Monotonic,
    is_postponed: bool,
    stalls: Stalls,
    absences: AbsenceCounter,
    /// Learners that moves may have left behind. Every node looks for them, because it may lead the core next.
    strays: LearnerTracker,
}

impl Planner {
    /// Records a new version of the map, whether or not this node leads the core.
    pub(super) fn note_map(&mut self, map: &PartitionMap) {
        self.strays.note(map);
    }

    /// Forgets the observations of a leadership that has ended.
    pub(super) fn resign(&mut self) {
        *self = Planner { strays: std::mem::take(&mut self.strays), ..Planner::default() };
    }

    /// The stalled changes and idle orders, as lines of the status.
    pub(super) fn waits(&self, now: Monotonic, map: &PartitionMap) -> Vec<WaitStatus> {
        self.stalls.waits(now, map)
    }

    /// The time at which the plan can be made that the last check has postponed.
    pub(super) fn postponed_until(&self) -> Monotonic {
        if self.is_postponed { self.rests_until } else { NEVER }
    }

    /// Returns the next change of the core's `members`, and the commands that bring the map up to date.
    pub(super) fn check(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        members: &Members,
        core: &CoreView<'_, impl ReplicaView>,
    ) -> ControlActions {
        self.is_postponed = false;
        let presence = self.observe(now, map, members, core);
        let changes = Vec::from_iter(next_members(map, members, core, &presence));
        let mut commands = Vec::from_iter(record_statements(map, members, core.nodes));
        let is_absent = |node: &NodeId| presence.get(node).is_some_and(|(_, away)| *away >= AWAY_AFTER);
        commands.extend(self.absences.check(core.wall, map, members.all().filter(is_absent)));
        if let Some(command) = finish_membership(map, members, core.initial_members) {
            commands.push(command);
        } else {
            let site = |(node, (how, away)): (NodeId, (Presence, Duration))| {
                // A node gets no replicas before its site is known.
                let has_stated = map.register().get(node).is_some();
                (node, PlacementNode { is_up: has_stated && how != Presence::Lost && away < AWAY_AFTER })
            };
            let absent = presence.iter().filter(|(_, (how, _))| *how != Presence::Here);
            let absent: Vec<NodeId> = absent.map(|(node, _)| *node).collect();
            let sites = presence.into_iter().filter(|(node, _)| members.has(*node)).map(site).collect();
            commands.extend(self.plan_moves(now, map, &sites, &absent));
        }
        ControlActions { changes, commands, to_ask: Vec::new() }
    }

    /// Returns the presence of each present or initial member, and the time for which it has been unfit for a replica.
    fn observe(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        members: &Members,
        core: &CoreView<'_, impl ReplicaView>,
    ) -> BTreeMap<NodeId, (Presence, Duration)> {
        let nodes: BTreeSet<NodeId> = members.all().chain(core.initial_members.iter().copied()).collect();
        self.last_seen.retain(|node, _| nodes.contains(node));
        let mut presence = BTreeMap::new();
        for node in nodes {
            let (runs_on, is_lost) = (core.nodes.runs_on(node), map.is_lost(members, node));
            let is_here = !is_lost && (node == core.nodes.own || runs_on == Some(members.directory(node)));
            // A node's time-out restarts after an election, and for a new data directory.
            let last_seen = self.last_seen.entry(node).or_insert(now);
            if is_here || is_lost {
                *last_seen = now;
            }
            let away = now.since(*last_seen);
            let how = match is_here {
                true => Presence::Here,
                false if is_lost => Presence::Lost,
                false if away >= SILENT_AFTER => Presence::Silent,
                false => Presence::Away,
            };
            // A node whose disk hangs is as unfit for a replica as one that is away.
            presence.insert(node, (how, away.max((core.disk_delay)(node))));
        }
        presence
    }

    /// Plans the next orders, or else the preferred leaders. The same plan is not made twice, unless its command may be lost.
    fn plan_moves(
        &mut self,
        now: Monotonic,
        map: &PartitionMap,
        sites: &BTreeMap<NodeId, PlacementNode>,
        absent: &[NodeId],
    ) -> Option<Command> {
        let up: Vec<NodeId> = sites.iter().filter(|(_, site)| site.is_up).map(|(node, _)| *node).collect();
        let nodes = [up, absent.to_vec()];
        if let Some((version, then, until)) = &self.planned
            && (*version == map.version() && *then == nodes && now < *until)
        {
            return None;
        }
        if now < self.rests_until {
            self.is_postponed = true;
            return None;
        }
        self.stalls.note(now, map, sites);
        // The map takes the first plan for a partition.
        let planned = [self.strays.plan(map), plan(map, sites, absent)].concat();
        let leaders = if planned.is_empty() { plan_leaders(map, sites) } else { Vec::new() };
        let again = if planned.is_empty() && leaders.is_empty() { NEVER } else { now.after(REPEAT_AFTER) };
        self.planned = Some((map.version(), nodes, again));
        let rest = if planned.is_empty() && map.orders().next().is_none() { REST } else { REST / 10 };
        self.rests_until =
            now.after(rest * u32::try_from(map.partitions() / PARTITIONS_PER_REST).unwrap_or(0));
        for planned in &planned {
            tracing::info!(partition = %planned.partition, voters = ?planned.voters, reason = %planned.reason, "the partition is to move");
        }
        let preferences = (!leaders.is_empty()).then_some(Command::Prefer(leaders));
        (!planned.is_empty()).then_some(Command::Plan(planned)).or(preferences)
    }
}

/// Returns the initial members, unless the core's configuration `at` is that of a recovery or later. After the core has
/// lost its quorum, they may run on directories that an operator has given up.
fn without_admission(at: Position, initial_members: &[NodeId]) -> &[NodeId] {
    let recovered = at.generation.0 > GENERATIONS_LEFT_OUT;
    if recovered { &[] } else { initial_members }
}

/// Returns the nodes of the cluster for the placement of new partitions. A node is up if it is connected now, with the
/// data directory that the register names.
pub(crate) fn sites(
    core: &impl ReplicaView,
    map: Option<&PartitionMap>,
    nodes: ClusterNodes<'_>,
) -> BTreeMap<NodeId, PlacementNode> {
    let initial_members = nodes.initial_members();
    let come = without_admission(core.configured_at(), &initial_members).iter().copied();
    let site = |node| {
        let registered = directory_tag(map.and_then(|map| map.directory(node)));
        (node, PlacementNode { is_up: node == nodes.own || nodes.runs_on(node) == Some(registered) })
    };
    core.configuration().members().into_iter().chain(come).map(site).collect()
}

/// Returns the next change of the core's own members, or `None` if they are right.
fn next_members(
    map: &PartitionMap,
    now: &Members,
    core: &CoreView<'_, impl ReplicaView>,
    presence: &BTreeMap<NodeId, (Presence, Duration)>,
) -> Option<MemberChange> {
    let seen: BTreeMap<NodeId, Presence> = presence.iter().map(|(node, (how, _))| (*node, *how)).collect();
    let come = without_admission(now.at, core.initial_members);
    // An admitted data directory begins as a learner. A lost one must first give up its vote.
    let named = core.replica.configuration();
    let is_due = |node: &NodeId| {
        joined_node_in(map, *node).is_some_and(|joined_node| named.joined_node(*node) != Some(joined_node))
            && !(map.is_lost(now, *node) && now.voters.contains(node))
    };
    let admitted = map.joining().find(|node| !now.has(*node)).or_else(|| now.all().find(is_due));
    let mut core_members = CoreMembers { voters: now.voters.clone(), learners: now.learners.clone() };
    core_members.learners.extend(admitted.filter(|node| !now.has(*node)));
    let CoreMembers { voters, learners } =
        if admitted.is_some() { core_members } else { next_core_members(map, &core_members, come, &seen)? };
    let joined_nodes = Vec::from_iter(admitted.and_then(|node| joined_node_in(map, node)));
    Some(MemberChange::new(
        PartitionId::CORE,
        now.clone(),
        Members::new(voters, learners, |_| 0),
        joined_nodes,
    ))
}

/// Returns the command that records the statements which this node has adopted from members that are connected now.
fn record_statements(map: &PartitionMap, members: &Members, nodes: ClusterNodes<'_>) -> Option<Command> {
    let is_present = |it: &&DirectoryStatement| {
        it.node == nodes.own || nodes.connected.directory(it.node) == Some(it.incarnation)
    };
    let stated = members.all().filter_map(|node| nodes.book.stated(node)).filter(is_present);
    let news: Vec<DirectoryStatement> = stated.filter(|it| map.news(it).is_some()).cloned().collect();
    // A single node needs no recorded address.
    (!news.is_empty() && members.all().count() > 1).then_some(Command::Record(news))
}

/// Returns the command that completes the removal or the admission of a node.
fn finish_membership(map: &PartitionMap, members: &Members, initial_members: &[NodeId]) -> Option<Command> {
    let left =
        map.nodes().iter().find(|(node, entry)| entry.leaves && !members.has(*node) && !map.holds(*node));
    let joined = map.joining().find(|node| members.has(*node));
    // The map remembers the nodes that have left. An id that no node ever had is only forgotten.
    let end = |node| match initial_members.contains(&node) || map.directory(node).is_some() {
        true => Command::Left(node),
        false => Command::Drain { node, drained: false },
    };
    left.map(|(node, _)| end(node)).or(joined.map(Command::Joined))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, FakeReplica, at, ids, replicas, stated};
    use tidelog_metadata::{DiskReport, DiskUsage};

    fn check(planner: &mut Planner, ms: u64, cluster: &Cluster, replica: &FakeReplica) -> ControlActions {
        let core = CoreView {
            replica,
            is_current: true,
            wall: tidelog_types::WallMs(ms),
            nodes: cluster.nodes(),
            initial_members: &replica.configuration.members(),
            disk_delay: &|_| Duration::ZERO,
        };
        planner.check(at(ms), cluster.map(), &replica.led_members().unwrap(), &core)
    }

    #[test]
    fn a_silent_voter_is_replaced_and_its_time_restarts_with_each_leadership() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        cluster.connected.disconnected(NodeId(3));
        let (mut planner, core) = (Planner::default(), FakeReplica::leader(&[1, 2, 3]).with_learner(4));
        assert!(check(&mut planner, 0, &cluster, &core).changes.is_empty());
        planner.resign();
        assert!(check(&mut planner, 200_000, &cluster, &core).changes.is_empty());
        assert!(check(&mut planner, 499_999, &cluster, &core).changes.is_empty());
        let change = check(&mut planner, 500_000, &cluster, &core).changes.remove(0).into_proposal();
        assert_eq!((change.voters, change.learners), (ids(&[1, 2, 4]), ids(&[3])));
    }

    /// The node fails for twenty seconds in each minute, and the core has a new leader every five minutes.
    #[test]
    fn a_node_that_flaps_is_healed_within_twice_the_time_although_the_leaders_change() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        let (mut planner, core) = (Planner::default(), FakeReplica::leader(&[1, 2, 3]).with_learner(4));
        let is_healed = |second: &u64| {
            match second % 60 {
                0 => cluster.connected.connected(NodeId(3), stated(3).incarnation, 1),
                35 => cluster.connected.disconnected(NodeId(3)),
                _ => {}
            }
            if second.is_multiple_of(300) {
                planner.resign();
            }
            let commands = check(&mut planner, second * 1000, &cluster, &core).commands;
            cluster.apply(commands);
            cluster.map().is_healed(NodeId(3))
        };
        let second = (0..3600).find(is_healed).expect("it is healed");
        assert!((15 * 60..30 * 60).contains(&second), "{second}");
    }

    #[test]
    fn a_large_map_is_not_planned_for_each_of_its_versions() {
        let mut cluster = Cluster::new(3, &vec![&[1, 2, 3][..]; 4 * PARTITIONS_PER_REST]);
        let (mut planner, core) = (Planner::default(), FakeReplica::leader(&[1, 2, 3]));
        let postponed = |ms| {
            cluster.apply([Command::Freeze(!cluster.map().is_frozen())]);
            check(&mut planner, ms, &cluster, &core);
            planner.postponed_until()
        };
        assert_eq!([0, 1, 19, 20].map(postponed), [NEVER, at(20), at(20), NEVER]);
    }

    #[test]
    fn a_plan_is_repeated_only_when_its_command_may_be_lost() {
        let mut cluster = Cluster::new(4, &[&[1, 2, 3]]);
        cluster.report(&replicas([FakeReplica::leader(&[1, 2, 3])]));
        cluster.apply([Command::Record((1..=4).map(stated).collect())]);
        let report = DiskReport { usage: DiskUsage::new(1000, 1000, 0), ..DiskReport::default() };
        cluster.apply([Command::ReportDisk { node: NodeId(4), report }]);
        cluster.apply([Command::Drain { node: NodeId(3), drained: true }]);
        let (mut planner, core) = (Planner::default(), FakeReplica::leader(&[1, 2, 4]).with_learner(3));
        let plans = |ms| matches!(check(&mut planner, ms, &cluster, &core).commands[..], [Command::Plan(_)]);
        assert_eq!([0, 250, 500].map(plans), [true, false, true]);
    }
}
