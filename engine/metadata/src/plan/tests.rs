use super::*;
use crate::registry::tests::set_zone;
use crate::{Blocker, Command, DiskReport, DiskUsage, blockers};
use proptest::prelude::*;
use tidelog_types::{Generation, Index, Position};

mod fleet;

const GIB: u64 = 1 << 30;

/// A cluster whose partitions complete every move request immediately.
struct Cluster {
    map: PartitionMap,
    placement_nodes: BTreeMap<NodeId, PlacementNode>,
    /// The index of the last reported configuration entry.
    last_index: u64,
    /// The number of moves that `settle` has completed.
    completed_moves: usize,
}

impl Cluster {
    /// Returns a cluster of the nodes 1 to `initial_members`, with one log of `partitions` partitions that each have
    /// `replication` replicas.
    fn new(initial_members: u64, partitions: u64, replication: usize) -> Cluster {
        let spec = crate::LogSpec {
            partitions: partitions as u32,
            replicas: Some(replication as u32),
            ..Default::default()
        };
        let mut map = PartitionMap::default();
        map.apply(Command::Bootstrap {
            log: Default::default(),
            spec,
            nodes: (1..=initial_members).map(NodeId).collect(),
        });
        map.apply(Command::ReportCommittedState(
            map.entries().map(|(id, _)| (id, map.desired_state(id).unwrap())).collect(),
        ));
        let mut cluster =
            Cluster { map, placement_nodes: BTreeMap::new(), last_index: 0, completed_moves: 0 };
        (1..=initial_members).for_each(|node| cluster.join(node));
        cluster
    }

    fn plan(&self) -> Vec<PlannedChange> {
        plan(&self.map, &self.placement_nodes, &[])
    }

    /// Reports the members of partition 0.
    fn report(&mut self, index: u64, voters: &[NodeId], learners: &[NodeId]) {
        let position = Position::new(Index(index), Generation(1));
        let members =
            Members { position, voters: voters.into(), learners: learners.into(), directories: vec![] };
        self.map.apply(Command::ReportMembers(vec![(PartitionId(0), members)]));
    }

    /// Adds a node that is up and has an empty disk.
    fn join(&mut self, node: u64) {
        self.placement_nodes.insert(NodeId(node), PlacementNode { is_up: true });
        report_disk(self, node, false);
    }

    /// Plans and completes moves until nothing is left to do. Returns the number of replicas that moved.
    fn settle(&mut self) -> usize {
        let moves_before = self.completed_moves;
        for round in 0.. {
            assert!(round < 10_000, "planning does not end");
            let planned = self.plan();
            if planned.is_empty() {
                break;
            }
            self.map.apply(Command::Plan(planned));
            for node in self.placement_nodes.keys() {
                let moves = self.map.move_requests().map(|(_, request)| request.targets_and_sources());
                let move_count = moves
                    .filter(|(targets, sources)| targets.contains(node) || sources.contains(node))
                    .count();
                assert!(move_count <= MOVES_PER_NODE, "node {node} has {move_count} moves");
            }
            let requests: Vec<(PartitionId, Members)> = self
                .map
                .move_requests()
                .map(|(partition, request)| (partition, request.to.clone()))
                .collect();
            assert!(!requests.is_empty(), "the map accepted none of the planned changes");
            for (partition, to) in requests {
                self.last_index += 1;
                self.completed_moves += 1;
                let position = Position::new(Index(self.last_index), Generation(1));
                self.map.apply(Command::ReportMembers(vec![(partition, Members { position, ..to })]));
            }
            assert_eq!(self.map.move_requests().count(), 0);
        }
        self.completed_moves - moves_before
    }

    /// The number of voters on each node.
    fn loads(&self) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<NodeId, usize> = self.placement_nodes.keys().map(|node| (*node, 0)).collect();
        for (_, entry) in self.map.entries() {
            entry.members.voters.iter().for_each(|node| *loads.entry(*node).or_default() += 1);
        }
        loads
    }

    fn load_imbalance(&self) -> usize {
        let loads = self.loads();
        loads.values().max().unwrap() - loads.values().min().unwrap()
    }

    /// The number of voters, over all partitions, that are in the same zone as an earlier voter of their partition.
    fn zone_conflicts(&self) -> usize {
        let zone = |node: &NodeId| self.map.nodes().zone(*node);
        let conflicts = |entry: &PartitionEntry| {
            let zones: BTreeSet<_> = entry.members.voters.iter().filter_map(zone).collect();
            entry.members.voters.len() - zones.len()
        };
        self.map.entries().map(|(_, entry)| conflicts(entry)).sum()
    }
}

/// Requirement R1 in `docs/internals/requirements.md`: a new node gets its share, and nothing else moves.
#[test]
fn joining_node_gets_its_share_and_no_more() {
    for (initial_members, partitions) in [(3, 1), (3, 8), (3, 300), (4, 64), (7, 100)] {
        let mut cluster = Cluster::new(initial_members, partitions, 3);
        assert_eq!(cluster.settle(), 0, "the first placement is balanced");
        cluster.join(initial_members + 1);
        let moved = cluster.settle();
        let replicas = partitions as f64 * 3.0;
        assert!(cluster.load_imbalance() <= 1, "{:?}", cluster.loads());
        assert!(
            moved as f64 <= replicas * (1.0 / (initial_members + 1) as f64 + 0.05),
            "{moved} of {replicas}"
        );
    }
}

#[test]
fn drain_empties_node_and_undrain_rebalances() {
    let mut cluster = Cluster::new(5, 64, 3);
    let replicas_before = cluster.loads()[&NodeId(2)];
    cluster.map.apply(Command::Drain { node: NodeId(2), drained: true });
    let moved = cluster.settle();
    assert_eq!(cluster.loads()[&NodeId(2)], 0);
    assert!(
        (replicas_before..replicas_before + 4).contains(&moved),
        "{moved} moved, {replicas_before} had to move"
    );
    cluster.map.apply(Command::Drain { node: NodeId(2), drained: false });
    cluster.settle();
    assert!(cluster.load_imbalance() <= 1);
}

/// Regression: the three other nodes were rebalanced repeatedly during the drain, and 934 replicas moved instead
/// of 750.
#[test]
fn drain_moves_only_replicas_of_drained_node() {
    let mut cluster = Cluster::new(3, 400, 3);
    cluster.join(4);
    cluster.settle();
    cluster.map.apply(Command::Drain { node: NodeId(4), drained: true });
    assert_eq!(cluster.settle(), 300);
}

#[test]
fn drained_node_keeps_replicas_without_other_target() {
    let mut cluster = Cluster::new(3, 8, 3);
    cluster.map.apply(Command::Remove { node: NodeId(2), force: false });
    assert_eq!(cluster.settle(), 0);
    cluster.join(4);
    cluster.settle();
    assert!(!cluster.map.has_replicas_on(NodeId(2)) && cluster.loads()[&NodeId(4)] == 8);
}

#[test]
fn replicas_use_distinct_zones_when_there_are_enough() {
    let mut cluster = Cluster::new(5, 60, 3);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")] {
        set_zone(&mut cluster.map, NodeId(node), zone);
    }
    cluster.settle();
    assert_eq!(cluster.zone_conflicts(), 0);
    // Zone c has one node: it holds each partition, and the others share the rest.
    let loads = cluster.loads();
    assert_eq!(loads[&NodeId(5)], 60);
    assert!((1..=4).all(|node| (29..=31).contains(&loads[&NodeId(node)])), "{loads:?}");
    // Without zone c, two replicas of each partition share a zone, but none is missing.
    cluster.map.apply(Command::Remove { node: NodeId(5), force: false });
    cluster.settle();
    assert!(!cluster.map.has_replicas_on(NodeId(5)) && cluster.zone_conflicts() == 60);
}

#[test]
fn move_to_offline_node_is_cancelled() {
    let mut cluster = Cluster::new(3, 2 * MOVES_PER_NODE as u64, 3);
    cluster.join(4);
    let planned = cluster.plan();
    assert_eq!(planned.len(), MOVES_PER_NODE);
    cluster.map.apply(Command::Plan(planned));
    cluster.placement_nodes.insert(NodeId(4), PlacementNode { is_up: false });
    let cancellations = cluster.plan();
    assert_eq!(cancellations.len(), MOVES_PER_NODE);
    assert!(
        cancellations
            .iter()
            .all(|planned| planned.reason == MoveReason::Cancelled && planned.replaces.is_some())
    );
    cluster.map.apply(Command::Plan(cancellations));
    assert_eq!(cluster.plan(), [], "each move is cancelled only once");
}

/// A node dies while a replica moves to it. The move's learner is removed with the move.
#[test]
fn cancelled_move_leaves_no_learner() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.join(4);
    // Node 5 is a learner that an operator added.
    cluster.report(1, &[1, 2].map(NodeId), &[5].map(NodeId));
    cluster.placement_nodes.remove(&NodeId(3));
    cluster.join(5);
    cluster.map.apply(Command::Drain { node: NodeId(5), drained: false });
    let planned = cluster.plan();
    assert_eq!(planned[0].voters, [1, 2, 5].map(NodeId), "a learner that already has the log is preferred");
    cluster.report(2, &[1, 2, 3].map(NodeId), &[5].map(NodeId));
    cluster.map.apply(Command::Drain { node: NodeId(3), drained: true });
    let planned = cluster.plan();
    assert_eq!(planned[0].voters, [1, 2, 5].map(NodeId));
    cluster.map.apply(Command::Drain { node: NodeId(5), drained: true });
    let planned = cluster.plan();
    assert_eq!((&planned[0].voters[..], &planned[0].learners[..]), (&[1, 2, 4].map(NodeId)[..], &[][..]));
    cluster.map.apply(Command::Plan(planned));
    cluster.report(3, &[1, 2, 3].map(NodeId), &[4, 5].map(NodeId));
    cluster.placement_nodes.insert(NodeId(4), PlacementNode { is_up: false });
    let planned = cluster.plan();
    assert_eq!((planned[0].reason, &planned[0].learners[..]), (MoveReason::Cancelled, &[][..]));
}

/// A node is lost while it is being replaced, and the operator removes it, so another node takes its place.
#[test]
fn planner_does_not_wait_for_leaving_learner() {
    let mut cluster = Cluster::new(4, 1, 3);
    let mut voters = cluster.map.entry(PartitionId(0)).unwrap().members.voters.clone();
    let lost_node = voters.pop().unwrap();
    cluster.last_index = 9;
    cluster.report(9, &voters, &[lost_node]);
    cluster.placement_nodes.insert(lost_node, PlacementNode { is_up: false });
    assert_eq!(cluster.settle(), 0, "the node may come back");
    cluster.map.apply(Command::Remove { node: lost_node, force: false });
    assert_eq!(cluster.settle(), 1);
    assert!(
        !cluster.map.has_replicas_on(lost_node)
            && cluster.map.entry(PartitionId(0)).unwrap().members.voters.len() == 3
    );
}

/// A learner that an operator has added does not keep its node from leaving.
#[test]
fn leaving_node_loses_its_learner_replicas() {
    let mut cluster = Cluster::new(4, 1, 3);
    let voters = cluster.map.entry(PartitionId(0)).unwrap().members.voters.clone();
    let learner_node = (1..=4).map(NodeId).find(|node| !voters.contains(node)).unwrap();
    cluster.report(9, &voters, &[learner_node]);
    cluster.last_index = 9;
    assert_eq!(cluster.settle(), 0, "the operator's learner stays");
    cluster.map.apply(Command::Remove { node: learner_node, force: false });
    assert_eq!(cluster.settle(), 1);
    assert!(
        !cluster.map.has_replicas_on(learner_node)
            && cluster.map.entry(PartitionId(0)).unwrap().members.voters == voters
    );
}

#[test]
fn offline_node_keeps_replicas_until_drained() {
    let mut cluster = Cluster::new(5, 30, 3);
    cluster.placement_nodes.insert(NodeId(1), PlacementNode { is_up: false });
    assert_eq!(cluster.settle(), 0);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.settle();
    assert!(!cluster.map.has_replicas_on(NodeId(1)), "an operator has drained the node");
}

#[test]
fn partition_recovered_on_one_node_regains_replicas() {
    let mut cluster = Cluster::new(4, 4, 3);
    let position = Position::new(Index(9), Generation(70_000));
    let single_voter = Members { position, voters: vec![NodeId(1)], learners: vec![], directories: vec![] };
    cluster.map.apply(Command::ReportMembers(vec![(PartitionId(2), single_voter)]));
    cluster.last_index = 100;
    cluster.map.apply(Command::Freeze(true));
    assert_eq!(cluster.plan(), [], "balancing is off, so operators add replicas themselves");
    cluster.map.apply(Command::Freeze(false));
    // Plan only once, because `settle` would report with an earlier generation, and such reports are stale.
    let planned = cluster.plan();
    assert_eq!(planned.len(), 1);
    assert_eq!(
        (planned[0].partition, planned[0].voters.len(), planned[0].reason),
        (PartitionId(2), 2, MoveReason::MissingReplica)
    );
}

/// A learner may have nearly all of the log, so no other node should replace it.
#[test]
fn partition_is_not_moved_while_replica_is_replaced() {
    let mut cluster = Cluster::new(4, 1, 3);
    let lost_node = *cluster.map.entry(PartitionId(0)).unwrap().members.voters.last().unwrap();
    let voters = cluster.map.entry(PartitionId(0)).unwrap().members.voters[..2].to_vec();
    cluster.report(9, &voters, &[lost_node]);
    cluster.placement_nodes.insert(lost_node, PlacementNode { is_up: false });
    assert_eq!(cluster.plan(), []);
    cluster.placement_nodes.insert(lost_node, PlacementNode { is_up: true });
    let planned = cluster.plan();
    assert!(planned[0].voters.contains(&lost_node) && planned[0].voters.len() == 3);
}

/// Regression: `tidelog node replace` made the loads look uneven, and partitions with two voters were moved to
/// balance them.
#[test]
fn replacing_node_does_not_trigger_rebalancing() {
    for is_up in [false, true] {
        let mut cluster = Cluster::new(5, 60, 3);
        let lost_node = NodeId(3);
        let position = Position::new(Index(9), Generation(1));
        let demoted =
            cluster.map.entries().filter(|(_, entry)| entry.members.contains(lost_node)).take(20).map(
                |(id, entry)| {
                    let voters =
                        entry.members.voters.iter().copied().filter(|node| *node != lost_node).collect();
                    (id, Members { position, voters, learners: vec![lost_node], directories: vec![] })
                },
            );
        let demoted: Vec<_> = demoted.collect();
        cluster.map.apply(Command::ReportMembers(demoted.clone()));
        cluster.placement_nodes.insert(lost_node, PlacementNode { is_up });
        cluster.join(6);
        let planned = cluster.plan();
        let missing_replica_moves =
            planned.iter().filter(|planned| planned.reason == MoveReason::MissingReplica).count();
        assert!(!planned.is_empty() && missing_replica_moves == if is_up { demoted.len() } else { 0 });
        for planned in planned {
            let is_demoted = demoted.iter().any(|(id, _)| *id == planned.partition);
            assert_eq!(
                planned.reason,
                if is_demoted { MoveReason::MissingReplica } else { MoveReason::Load }
            );
        }
    }
}

#[test]
fn drained_node_drops_surplus_replica() {
    let mut cluster = Cluster::new(4, 1, 3);
    let voters = [1, 2, 3, 4].map(NodeId);
    cluster.report(9, &voters, &[]);
    assert_eq!(cluster.plan(), [], "an operator has given the partition four voters");
    cluster.map.apply(Command::Drain { node: NodeId(2), drained: true });
    assert_eq!(cluster.plan()[0].voters, [1, 3, 4].map(NodeId));
}

#[test]
fn nothing_is_planned_for_unreported_members() {
    let mut cluster = Cluster::new(3, 8, 3);
    cluster.map = PartitionMap::bootstrap(vec![[1, 2, 3].map(NodeId).to_vec(); 8], 3);
    cluster.join(4);
    assert_eq!(cluster.plan(), []);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    /// After any joins, failures and drains, planning terminates, no placeable replica is missing, and the loads are
    /// balanced if there are no zones.
    #[test]
    fn planning_terminates_with_balanced_placement(
        initial_members in 1u64..6, partitions in 1u64..40,
        steps in proptest::collection::vec((0u8..6, 1u64..9), 1..12),
    ) {
        let replication = usize::try_from(initial_members.min(3)).unwrap();
        let mut cluster = Cluster::new(initial_members, partitions, replication);
        for (action, node) in steps {
            let id = NodeId(node);
            match action {
                0 => cluster.join(node),
                1 => _ = cluster.map.apply(Command::Drain { node: id, drained: true }),
                2 => _ = cluster.map.apply(Command::Drain { node: id, drained: false }),
                3 => _ = cluster.placement_nodes.get_mut(&id).map(|status| status.is_up = !status.is_up),
                4 => set_zone(&mut cluster.map, id, ["", "a", "b", "c"][(node % 4) as usize]),
                _ => set_zone(&mut cluster.map, id, ""),
            }
            cluster.settle();
            let eligible: Vec<NodeId> = cluster.placement_nodes.iter()
                .filter(|(node, status)| status.is_up && !cluster.map.is_drained(**node)).map(|(node, _)| *node).collect();
            for (_, entry) in cluster.map.entries() {
                prop_assert_eq!(entry.members.voters.len(), replication);
                let has_drained_voter = entry.members.voters.iter().any(|node| cluster.map.is_drained(*node));
                prop_assert!(!has_drained_voter || eligible.iter().all(|node| entry.members.voters.contains(node)));
            }
            if cluster.map.nodes().iter().all(|(_, entry)| entry.topology.zone.is_empty()) && eligible.len() >= replication {
                let loads = cluster.loads();
                let loads: Vec<usize> = eligible.iter().map(|node| loads[node]).collect();
                prop_assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{:?}", loads);
            }
        }
    }
}

/// Whether a majority of these voters survives the loss of any one zone. `zones` has each node's zone, starting at node
/// 1.
fn survives_zone_loss(zones: &[u8], voters: &[NodeId]) -> bool {
    let survivors =
        |lost_zone: &u8| voters.iter().filter(|node| zones[node.0 as usize - 1] != *lost_zone).count();
    zones.iter().all(|lost_zone| 2 * survivors(lost_zone) > voters.len())
}

/// Whether some subset of `replication` of these nodes would survive the loss of any zone.
fn can_survive_zone_loss(zones: &[u8], nodes: &[NodeId], replication: usize) -> bool {
    let subset = |set: u32| {
        nodes.iter().enumerate().filter(move |(bit, _)| set >> bit & 1 == 1).map(|(_, node)| *node)
    };
    let mut sets = (0..1u32 << nodes.len()).filter(|set| set.count_ones() as usize == replication);
    sets.any(|set| survives_zone_loss(zones, &subset(set).collect::<Vec<_>>()))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    /// Moves finish one by one, in any order. A move changes its voters in one joint consensus step, which needs a
    /// majority of both sets. So no move may lead from voters that survive the loss of a zone to voters that do not.
    #[test]
    #[ignore = "a randomized search: `.ci/long` runs it"]
    fn majority_survives_zone_loss_whenever_possible(
        zones in proptest::collection::vec(0u8..4, 6..9),
        replication in prop_oneof![Just(3usize), Just(5)],
        drained in 1u64..6,
        mut completion_seed: u64,
    ) {
        let mut cluster = Cluster::new(5, 2 * MOVES_PER_NODE as u64 + 8, replication);
        for (node, zone) in (1..).zip(&zones) {
            set_zone(&mut cluster.map, NodeId(node), &zone.to_string());
        }
        for stage in 0..3 {
            match stage {
                0 => {}
                1 => (6..=zones.len() as u64).for_each(|node| cluster.join(node)),
                _ => _ = cluster.map.apply(Command::Drain { node: NodeId(drained), drained: true }),
            }
            let eligible: Vec<NodeId> = cluster.placement_nodes.keys().copied().filter(|node| !cluster.map.is_drained(*node)).collect();
            let can_survive = can_survive_zone_loss(&zones, &eligible, replication);
            loop {
                cluster.map.apply(Command::Plan(cluster.plan()));
                let mut completed = Vec::new();
                for (partition, request) in cluster.map.move_requests() {
                    let [survives_before, survives_after] = [&request.from, &request.to].map(|members| survives_zone_loss(&zones, &members.voters));
                    prop_assert!(survives_after || !survives_before || !can_survive, "{request:?}");
                    // Complete the first move, and each other move with a pseudo-random chance of one in four.
                    completion_seed = completion_seed.rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
                    if completed.is_empty() || completion_seed >> 62 == 0 {
                        cluster.last_index += 1;
                        let position = Position::new(Index(cluster.last_index), Generation(1));
                        completed.push((partition, Members { position, ..request.to.clone() }));
                    }
                }
                if completed.is_empty() {
                    break;
                }
                cluster.map.apply(Command::ReportMembers(completed));
            }
            for (_, entry) in cluster.map.entries() {
                prop_assert!(!can_survive || survives_zone_loss(&zones, &entry.members.voters), "{entry:?}");
            }
        }
    }
}

/// Gives a node a new, empty data directory with the id `directory`, so that its replicas are lost.
fn admit(cluster: &mut Cluster, node: u64, directory: u64) {
    cluster.map.apply(crate::registry::tests::admission(&cluster.map, NodeId(node), Some(directory)));
    report_disk(cluster, node, false);
}

#[test]
fn partitions_with_fewest_copies_are_repaired_first() {
    let mut cluster = Cluster::new(5, 6 * MOVES_PER_NODE as u64, 3);
    cluster.map.apply(Command::Freeze(true));
    cluster.placement_nodes.insert(NodeId(5), PlacementNode { is_up: false });
    admit(&mut cluster, 3, 33);
    let has_member = |id, node| cluster.map.entry(id).unwrap().members.contains(NodeId(node));
    let planned = cluster.plan();
    assert!(
        planned.len() == MOVES_PER_NODE
            && planned.iter().all(|change| change.reason == MoveReason::Replaced(NodeId(3)))
    );
    assert!(
        planned.iter().all(|change| has_member(change.partition, 5)),
        "these partitions have only one replica that is up"
    );
    let loads_before = cluster.loads();
    assert_eq!(cluster.settle(), loads_before[&NodeId(3)]);
    assert_eq!(cluster.loads(), loads_before);
    assert!(cluster.map.entries().all(|(_, entry)| !cluster.map.is_lost(&entry.members, NodeId(3))));
}

#[test]
fn replacement_waits_for_node_and_follows_newest_directory() {
    let mut cluster = Cluster::new(3, 1, 3);
    admit(&mut cluster, 3, 33);
    cluster.map.apply(Command::Plan(cluster.plan()));
    assert!(matches!(cluster.map.apply(Command::CancelMove(PartitionId(0))), crate::Outcome::Rejected(_)));
    cluster.placement_nodes.insert(NodeId(3), PlacementNode { is_up: false });
    assert_eq!(cluster.plan(), []);
    admit(&mut cluster, 3, 34);
    cluster.map.apply(Command::Plan(cluster.plan()));
    assert_eq!(cluster.map.move_request(PartitionId(0)).unwrap().to.directory(NodeId(3)), 34);
    cluster.map.apply(Command::Remove { node: NodeId(3), force: false });
    assert_eq!(cluster.plan()[0].reason, MoveReason::Cancelled);
}

#[test]
fn only_forced_removal_under_replicates_and_last_replica_stays() {
    let mut cluster = Cluster::new(3, 4, 3);
    for (node, force, expected_voters) in [(3, false, 3), (3, true, 2), (2, true, 1), (1, true, 1)] {
        cluster.map.apply(Command::Remove { node: NodeId(node), force });
        cluster.settle();
        assert!(
            cluster.map.entries().all(|(_, entry)| entry.members.voters.len() == expected_voters),
            "{node} {force}"
        );
    }
}

proptest! {
    /// When the planner is done, each partition either has its desired members or is counted in a [`Blocker`], a reason
    /// why its change waits for an operator.
    #[test]
    fn every_unresolved_partition_is_reported_as_blocker(steps in proptest::collection::vec((0u8..8, 1u64..6), 1..14)) {
        let mut cluster = Cluster::new(3, 6, 3);
        for (directory, (action, node)) in (1..).zip(steps) {
            let id = NodeId(node);
            match action {
                0 => cluster.join(node),
                1 => _ = cluster.map.apply(Command::Drain { node: id, drained: directory % 2 == 0 }),
                2 => _ = cluster.map.apply(Command::Remove { node: id, force: directory % 3 != 0 }),
                3 | 4 => _ = cluster.placement_nodes.get_mut(&id).map(|status| status.is_up = !status.is_up),
                5 => admit(&mut cluster, node, directory),
                6 => report_disk(&mut cluster, node, directory % 2 == 0),
                _ => _ = cluster.map.apply(Command::Freeze(directory % 2 == 0)),
            }
            cluster.settle();
            let map = &cluster.map;
            let needs_change = |members: &Members| {
                members.voters.len() < 3 || members.all().any(|node| map.is_drained(node) || map.is_lost(members, node))
            };
            let blockers: BTreeMap<Blocker, _> = blockers(map, &cluster.placement_nodes);
            let blocked_partitions: usize = blockers.values().map(|(_, partitions)| partitions).sum();
            prop_assert_eq!(blocked_partitions, map.entries().filter(|(_, entry)| needs_change(&entry.members)).count(), "{:?}", blockers);
        }
    }
}

/// Reports a disk of 1000 GiB with no usage. `is_full` sets the flag that a shard is out of space.
fn report_disk(cluster: &mut Cluster, node: u64, is_full: bool) {
    let usage = DiskUsage { is_full, ..DiskUsage::new(1000 * GIB, 1000 * GIB, 0) };
    cluster.map.apply(Command::ReportDisk {
        node: NodeId(node),
        report: DiskReport { usage, ..Default::default() },
    });
}

#[test]
fn node_with_full_disk_gets_no_new_replicas() {
    let mut cluster = Cluster::new(4, 64, 3);
    let replicas_before = cluster.loads()[&NodeId(4)];
    report_disk(&mut cluster, 4, true);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.settle();
    // Node 1 keeps the replicas that only node 4 could take.
    let loads = cluster.loads();
    assert_eq!((loads[&NodeId(1)], loads[&NodeId(4)]), (64 - replicas_before, replicas_before));
    report_disk(&mut cluster, 4, false);
    cluster.settle();
    let loads = cluster.loads();
    assert_eq!((loads[&NodeId(1)], loads[&NodeId(4)]), (0, 64), "there is room again");
}

#[test]
fn drain_waits_until_target_has_space() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.join(4);
    report_disk(&mut cluster, 4, true);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(cluster.plan(), []);
    let command = Command::Move { partition: PartitionId(0), from: NodeId(1), to: NodeId(4) };
    let outcome = cluster.map.apply(command);
    assert!(
        matches!(&outcome, crate::Outcome::Rejected(reason) if reason.contains("the disk of node 4 is full")),
        "{outcome:?}"
    );
    report_disk(&mut cluster, 4, false);
    assert_eq!(cluster.settle(), 1);
}

/// The move continues when there is space. Operators can cancel it.
#[test]
fn required_move_waits_when_target_disk_fills() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.join(4);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.map.apply(Command::Plan(cluster.plan()));
    assert!(cluster.map.move_request(PartitionId(0)).is_some());
    report_disk(&mut cluster, 4, true);
    assert_eq!(cluster.plan(), []);
}

/// Regression: the drain waited for moves to the full disk, though another node had room.
#[test]
fn move_to_full_disk_yields_to_drain() {
    let mut cluster = Cluster::new(4, 16, 3);
    cluster.join(5);
    cluster.map.apply(Command::Plan(cluster.plan()));
    let drained = cluster.map.move_requests().next().unwrap().1.from.voters[0];
    report_disk(&mut cluster, 5, true);
    cluster.map.apply(Command::Drain { node: drained, drained: true });
    cluster.map.apply(Command::Plan(cluster.plan()));
    let mut drained_node_moves =
        cluster.map.move_requests().filter(|(_, request)| request.from.contains(drained));
    assert!(drained_node_moves.all(|(_, request)| !request.to.contains(NodeId(5))));
}

/// Node 3 is log-only: it stores the log but runs no state machine, so it holds no copy of the state. Its replicas move
/// to the new node 4, but the replicas of node 1 never move to node 3, and a forced removal keeps the last state copy.
#[test]
fn state_copy_replaces_log_only_voter_but_not_vice_versa() {
    use crate::StateMachineReport::{LogOnly, Running};
    let mut cluster = Cluster::new(3, 4, 3);
    for (node, report) in [(1, Running(None)), (3, LogOnly)] {
        let reports = (0..4).map(|id| (PartitionId(id), report)).collect();
        cluster.map.apply(Command::ReportStateMachines { node: NodeId(node), reports });
    }
    assert_eq!(cluster.settle(), 0);
    cluster.join(4);
    assert_eq!((cluster.settle(), cluster.loads()[&NodeId(3)]), (4, 0));
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(cluster.settle(), 0);
    assert!(
        blockers(&cluster.map, &cluster.placement_nodes).contains_key(&Blocker::NoStateMachine(NodeId(1)))
    );
    for node in [1, 2, 4].map(NodeId) {
        cluster.map.apply(Command::Remove { node, force: true });
    }
    cluster.settle();
    assert!(
        cluster
            .map
            .entries()
            .all(|(_, entry)| entry.state_machines.count_state_copies(&entry.members.voters) == 1)
    );
}
