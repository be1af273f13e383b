use super::*;
use crate::register::tests::set_zone;
use crate::{Command, DiskReport, DiskUsage, Stall, stalls};
use proptest::prelude::*;
use tidelog_types::{Generation, Index};

mod fleet;

const GIB: u64 = 1 << 30;

/// A cluster whose partitions carry out every order at once.
struct Cluster {
    map: PartitionMap,
    sites: BTreeMap<NodeId, PlacementNode>,
    /// Counts configurations.
    entries: u64,
    moved: usize,
}

impl Cluster {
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
        map.apply(Command::Attained(map.all().map(|(id, _)| (id, map.goal(id).unwrap())).collect()));
        let mut cluster = Cluster { map, sites: BTreeMap::new(), entries: 0, moved: 0 };
        (1..=initial_members).for_each(|node| cluster.join(node));
        cluster
    }

    fn plan(&self) -> Vec<PlannedChange> {
        plan(&self.map, &self.sites, &[])
    }

    /// Reports the members of partition 0.
    fn report(&mut self, index: u64, voters: &[NodeId], learners: &[NodeId]) {
        let at = Position::new(Index(index), Generation(1));
        let members = Members { at, voters: voters.into(), learners: learners.into(), directories: vec![] };
        self.map.apply(Command::Report(vec![(PartitionId(0), members)]));
    }

    fn join(&mut self, node: u64) {
        self.sites.insert(NodeId(node), PlacementNode { is_up: true });
        report_disk(self, node, false);
    }

    /// Plans and carries out until nothing is left to do. Returns how many replicas moved.
    fn settle(&mut self) -> usize {
        let before = self.moved;
        for round in 0.. {
            assert!(round < 10_000, "planning does not end");
            let planned = self.plan();
            if planned.is_empty() {
                break;
            }
            self.map.apply(Command::Plan(planned));
            for node in self.sites.keys() {
                let moves = self.map.orders().map(|(_, order)| order.moved());
                let busy = moves.filter(|(come, go)| come.contains(node) || go.contains(node)).count();
                assert!(busy <= MOVES_PER_NODE, "node {node} has {busy} moves");
            }
            let orders: Vec<(PartitionId, Members)> =
                self.map.orders().map(|(partition, order)| (partition, order.to.clone())).collect();
            assert!(!orders.is_empty(), "a plan is accepted");
            for (partition, to) in orders {
                self.entries += 1;
                self.moved += 1;
                let at = Position::new(Index(self.entries), Generation(1));
                self.map.apply(Command::Report(vec![(partition, Members { at, ..to })]));
            }
            assert_eq!(self.map.orders().count(), 0);
        }
        self.moved - before
    }

    fn loads(&self) -> BTreeMap<NodeId, usize> {
        let mut loads: BTreeMap<NodeId, usize> = self.sites.keys().map(|node| (*node, 0)).collect();
        for (_, held) in self.map.all() {
            held.members.voters.iter().for_each(|node| *loads.entry(*node).or_default() += 1);
        }
        loads
    }

    fn spread(&self) -> usize {
        let loads = self.loads();
        loads.values().max().unwrap() - loads.values().min().unwrap()
    }

    fn clashes(&self) -> usize {
        let zone = |node: &NodeId| self.map.nodes().zone(*node);
        let clash = |held: &PartitionEntry| {
            let zones: BTreeSet<_> = held.members.voters.iter().filter_map(zone).collect();
            held.members.voters.len() - zones.len()
        };
        self.map.all().map(|(_, held)| clash(held)).sum()
    }
}

/// R1: a new node gets its share, and nothing else moves.
#[test]
fn a_node_that_joins_takes_its_share_and_no_more() {
    for (initial_members, partitions) in [(3, 1), (3, 8), (3, 300), (4, 64), (7, 100)] {
        let mut cluster = Cluster::new(initial_members, partitions, 3);
        assert_eq!(cluster.settle(), 0, "the first placement is level");
        cluster.join(initial_members + 1);
        let moved = cluster.settle();
        let replicas = partitions as f64 * 3.0;
        assert!(cluster.spread() <= 1, "{:?}", cluster.loads());
        assert!(
            moved as f64 <= replicas * (1.0 / (initial_members + 1) as f64 + 0.05),
            "{moved} of {replicas}"
        );
    }
}

#[test]
fn a_drained_node_gives_everything_away_and_gets_it_back() {
    let mut cluster = Cluster::new(5, 64, 3);
    let held = cluster.loads()[&NodeId(2)];
    cluster.map.apply(Command::Drain { node: NodeId(2), drained: true });
    let moved = cluster.settle();
    assert_eq!(cluster.loads()[&NodeId(2)], 0);
    assert!((held..held + 4).contains(&moved), "{moved} moved, {held} had to");
    cluster.map.apply(Command::Drain { node: NodeId(2), drained: false });
    cluster.settle();
    assert!(cluster.spread() <= 1);
}

/// Regression: the three other nodes were rebalanced repeatedly during the drain, and 934 replicas moved instead
/// of 750.
#[test]
fn a_drain_moves_only_the_replicas_of_its_node() {
    let mut cluster = Cluster::new(3, 400, 3);
    cluster.join(4);
    cluster.settle();
    cluster.map.apply(Command::Drain { node: NodeId(4), drained: true });
    assert_eq!(cluster.settle(), 300);
}

#[test]
fn a_drained_node_of_three_keeps_what_nobody_else_can_hold() {
    let mut cluster = Cluster::new(3, 8, 3);
    cluster.map.apply(Command::Remove { node: NodeId(2), force: false });
    assert_eq!(cluster.settle(), 0);
    cluster.join(4);
    cluster.settle();
    assert!(!cluster.map.holds(NodeId(2)) && cluster.loads()[&NodeId(4)] == 8);
}

#[test]
fn replicas_go_to_different_zones_as_long_as_there_are_enough() {
    let mut cluster = Cluster::new(5, 60, 3);
    for (node, zone) in [(1, "a"), (2, "a"), (3, "b"), (4, "b"), (5, "c")] {
        set_zone(&mut cluster.map, NodeId(node), zone);
    }
    cluster.settle();
    assert_eq!(cluster.clashes(), 0);
    // Zone c has one node: it holds each partition, and the others share the rest.
    let loads = cluster.loads();
    assert_eq!(loads[&NodeId(5)], 60);
    assert!((1..=4).all(|node| (29..=31).contains(&loads[&NodeId(node)])), "{loads:?}");
    // Without zone c, two replicas share a zone, and all are there.
    cluster.map.apply(Command::Remove { node: NodeId(5), force: false });
    cluster.settle();
    assert!(!cluster.map.holds(NodeId(5)) && cluster.clashes() == 60);
}

#[test]
fn a_move_to_a_node_that_went_away_is_taken_back() {
    let mut cluster = Cluster::new(3, 2 * MOVES_PER_NODE as u64, 3);
    cluster.join(4);
    let planned = cluster.plan();
    assert_eq!(planned.len(), MOVES_PER_NODE);
    cluster.map.apply(Command::Plan(planned));
    cluster.sites.insert(NodeId(4), PlacementNode { is_up: false });
    let back = cluster.plan();
    assert_eq!(back.len(), MOVES_PER_NODE);
    assert!(back.iter().all(|planned| planned.reason == Reason::Cancelled && planned.replaces.is_some()));
    cluster.map.apply(Command::Plan(back));
    assert_eq!(cluster.plan(), [], "once is enough");
}

/// A node dies while a replica moves to it. The move's learner is removed with the move.
#[test]
fn a_move_that_is_taken_back_leaves_no_learner() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.join(4);
    // Node 5 is an operator's learner.
    cluster.report(1, &[1, 2].map(NodeId), &[5].map(NodeId));
    cluster.sites.remove(&NodeId(3));
    cluster.join(5);
    cluster.map.apply(Command::Drain { node: NodeId(5), drained: false });
    let planned = cluster.plan();
    assert_eq!(planned[0].voters, [1, 2, 5].map(NodeId), "somebody that has the log already");
    cluster.report(2, &[1, 2, 3].map(NodeId), &[5].map(NodeId));
    cluster.map.apply(Command::Drain { node: NodeId(3), drained: true });
    let planned = cluster.plan();
    assert_eq!(planned[0].voters, [1, 2, 5].map(NodeId));
    cluster.map.apply(Command::Drain { node: NodeId(5), drained: true });
    let planned = cluster.plan();
    assert_eq!((&planned[0].voters[..], &planned[0].learners[..]), (&[1, 2, 4].map(NodeId)[..], &[][..]));
    cluster.map.apply(Command::Plan(planned));
    cluster.report(3, &[1, 2, 3].map(NodeId), &[4, 5].map(NodeId));
    cluster.sites.insert(NodeId(4), PlacementNode { is_up: false });
    let planned = cluster.plan();
    assert_eq!((planned[0].reason, &planned[0].learners[..]), (Reason::Cancelled, &[][..]));
}

/// A node is lost while it is being replaced, and its operator gives up: another node takes its place.
#[test]
fn a_learner_that_leaves_is_not_waited_for() {
    let mut cluster = Cluster::new(4, 1, 3);
    let mut voters = cluster.map.held(PartitionId(0)).unwrap().members.voters.clone();
    let lost = voters.pop().unwrap();
    cluster.entries = 9;
    cluster.report(9, &voters, &[lost]);
    cluster.sites.insert(lost, PlacementNode { is_up: false });
    assert_eq!(cluster.settle(), 0, "it may come back");
    cluster.map.apply(Command::Remove { node: lost, force: false });
    assert_eq!(cluster.settle(), 1);
    assert!(!cluster.map.holds(lost) && cluster.map.held(PartitionId(0)).unwrap().members.voters.len() == 3);
}

/// A learner that an operator has added does not keep its node from leaving.
#[test]
fn a_node_that_leaves_holds_no_learner_either() {
    let mut cluster = Cluster::new(4, 1, 3);
    let voters = cluster.map.held(PartitionId(0)).unwrap().members.voters.clone();
    let fourth = (1..=4).map(NodeId).find(|node| !voters.contains(node)).unwrap();
    cluster.report(9, &voters, &[fourth]);
    cluster.entries = 9;
    assert_eq!(cluster.settle(), 0, "the operator's learner stays");
    cluster.map.apply(Command::Remove { node: fourth, force: false });
    assert_eq!(cluster.settle(), 1);
    assert!(!cluster.map.holds(fourth) && cluster.map.held(PartitionId(0)).unwrap().members.voters == voters);
}

#[test]
fn a_node_that_is_away_keeps_its_replicas() {
    let mut cluster = Cluster::new(5, 30, 3);
    cluster.sites.insert(NodeId(1), PlacementNode { is_up: false });
    assert_eq!(cluster.settle(), 0);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.settle();
    assert!(!cluster.map.holds(NodeId(1)), "an operator has given it up");
}

#[test]
fn a_partition_that_went_on_alone_gets_its_replicas_again() {
    let mut cluster = Cluster::new(4, 4, 3);
    let at = Position::new(Index(9), Generation(70_000));
    let alone = Members { at, voters: vec![NodeId(1)], learners: vec![], directories: vec![] };
    cluster.map.apply(Command::Report(vec![(PartitionId(2), alone)]));
    cluster.entries = 100;
    cluster.map.apply(Command::Freeze(true));
    assert_eq!(cluster.plan(), [], "operators do it themselves");
    cluster.map.apply(Command::Freeze(false));
    // Reports of earlier generations would be late ones.
    let planned = cluster.plan();
    assert_eq!(planned.len(), 1);
    assert_eq!(
        (planned[0].partition, planned[0].voters.len(), planned[0].reason),
        (PartitionId(2), 2, Reason::Missing)
    );
}

/// A learner may have nearly all of the log, so no other node should get its place.
#[test]
fn a_partition_whose_replica_is_being_replaced_is_left_alone() {
    let mut cluster = Cluster::new(4, 1, 3);
    let lost = *cluster.map.held(PartitionId(0)).unwrap().members.voters.last().unwrap();
    let voters = cluster.map.held(PartitionId(0)).unwrap().members.voters[..2].to_vec();
    cluster.report(9, &voters, &[lost]);
    cluster.sites.insert(lost, PlacementNode { is_up: false });
    assert_eq!(cluster.plan(), []);
    cluster.sites.insert(lost, PlacementNode { is_up: true });
    let planned = cluster.plan();
    assert!(planned[0].voters.contains(&lost) && planned[0].voters.len() == 3);
}

/// Regression: `tidelog member replace` made the loads look uneven, and partitions with two voters were moved to
/// balance them.
#[test]
fn nothing_is_levelled_because_a_node_is_being_replaced() {
    for is_up in [false, true] {
        let mut cluster = Cluster::new(5, 60, 3);
        let (lost, at) = (NodeId(3), Position::new(Index(9), Generation(1)));
        let demoted =
            cluster.map.all().filter(|(_, held)| held.members.has(lost)).take(20).map(|(id, held)| {
                let voters = held.members.voters.iter().copied().filter(|node| *node != lost).collect();
                (id, Members { at, voters, learners: vec![lost], directories: vec![] })
            });
        let demoted: Vec<_> = demoted.collect();
        cluster.map.apply(Command::Report(demoted.clone()));
        cluster.sites.insert(lost, PlacementNode { is_up });
        cluster.join(6);
        let planned = cluster.plan();
        let missing = planned.iter().filter(|planned| planned.reason == Reason::Missing).count();
        assert!(!planned.is_empty() && missing == if is_up { demoted.len() } else { 0 });
        for planned in planned {
            let is_demoted = demoted.iter().any(|(id, _)| *id == planned.partition);
            assert_eq!(planned.reason, if is_demoted { Reason::Missing } else { Reason::Load });
        }
    }
}

#[test]
fn a_drained_node_gives_up_a_replica_too_many() {
    let mut cluster = Cluster::new(4, 1, 3);
    let voters = [1, 2, 3, 4].map(NodeId);
    cluster.report(9, &voters, &[]);
    assert_eq!(cluster.plan(), [], "an operator has given it four");
    cluster.map.apply(Command::Drain { node: NodeId(2), drained: true });
    assert_eq!(cluster.plan()[0].voters, [1, 3, 4].map(NodeId));
}

#[test]
fn nothing_is_planned_for_members_that_nobody_has_reported() {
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
    fn planning_ends_in_order(
        initial_members in 1u64..6, partitions in 1u64..40,
        steps in proptest::collection::vec((0u8..6, 1u64..9), 1..12),
    ) {
        let replication = usize::try_from(initial_members.min(3)).unwrap();
        let mut cluster = Cluster::new(initial_members, partitions, replication);
        for (what, node) in steps {
            let id = NodeId(node);
            match what {
                0 => cluster.join(node),
                1 => _ = cluster.map.apply(Command::Drain { node: id, drained: true }),
                2 => _ = cluster.map.apply(Command::Drain { node: id, drained: false }),
                3 => _ = cluster.sites.get_mut(&id).map(|site| site.is_up = !site.is_up),
                4 => set_zone(&mut cluster.map, id, ["", "a", "b", "c"][(node % 4) as usize]),
                _ => set_zone(&mut cluster.map, id, ""),
            }
            cluster.settle();
            let open: Vec<NodeId> = cluster.sites.iter()
                .filter(|(node, site)| site.is_up && !cluster.map.is_drained(**node)).map(|(node, _)| *node).collect();
            for (_, held) in cluster.map.all() {
                prop_assert_eq!(held.members.voters.len(), replication);
                let stays = held.members.voters.iter().any(|node| cluster.map.is_drained(*node));
                prop_assert!(!stays || open.iter().all(|node| held.members.voters.contains(node)));
            }
            if cluster.map.nodes().iter().all(|(_, entry)| entry.site.zone.is_empty()) && open.len() >= replication {
                let loads = cluster.loads();
                let loads: Vec<usize> = open.iter().map(|node| loads[node]).collect();
                prop_assert!(loads.iter().max().unwrap() - loads.iter().min().unwrap() <= 1, "{:?}", loads);
            }
        }
    }
}

/// Whether the loss of any one zone leaves a majority of these voters. `zones` has each node's zone, from node 1 on.
fn outlives_a_zone(zones: &[u8], voters: &[NodeId]) -> bool {
    let left = |lost: &u8| voters.iter().filter(|node| zones[node.0 as usize - 1] != *lost).count();
    zones.iter().all(|lost| 2 * left(lost) > voters.len())
}

/// Whether some `replication` of these nodes would survive the loss of any zone.
fn can_outlive_a_zone(zones: &[u8], nodes: &[NodeId], replication: usize) -> bool {
    let subset =
        |set: u32| nodes.iter().enumerate().filter(move |(at, _)| set >> at & 1 == 1).map(|(_, node)| *node);
    let mut sets = (0..1u32 << nodes.len()).filter(|set| set.count_ones() as usize == replication);
    sets.any(|set| outlives_a_zone(zones, &subset(set).collect::<Vec<_>>()))
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(32))]
    /// Moves end one by one, in any order. A move changes its voters in one joint step, which needs a majority of both
    /// sets. So no order may lead from voters that survive a zone's loss to voters that do not.
    #[test]
    #[ignore = "a search: `.ci/long` runs it"]
    fn the_loss_of_a_zone_leaves_a_majority_whenever_that_is_possible(
        zones in proptest::collection::vec(0u8..4, 6..9),
        replication in prop_oneof![Just(3usize), Just(5)],
        drained in 1u64..6,
        mut order_of_ends: u64,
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
            let open: Vec<NodeId> = cluster.sites.keys().copied().filter(|node| !cluster.map.is_drained(*node)).collect();
            let possible = can_outlive_a_zone(&zones, &open, replication);
            loop {
                cluster.map.apply(Command::Plan(cluster.plan()));
                let mut ends = Vec::new();
                for (partition, order) in cluster.map.orders() {
                    let [before, after] = [&order.from, &order.to].map(|of| outlives_a_zone(&zones, &of.voters));
                    prop_assert!(after || !before || !possible, "{order:?}");
                    order_of_ends = order_of_ends.rotate_left(7).wrapping_mul(0x9e37_79b9_7f4a_7c15) | 1;
                    if ends.is_empty() || order_of_ends >> 62 == 0 {
                        cluster.entries += 1;
                        let at = Position::new(Index(cluster.entries), Generation(1));
                        ends.push((partition, Members { at, ..order.to.clone() }));
                    }
                }
                if ends.is_empty() {
                    break;
                }
                cluster.map.apply(Command::Report(ends));
            }
            for (_, held) in cluster.map.all() {
                prop_assert!(!possible || outlives_a_zone(&zones, &held.members.voters), "{held:?}");
            }
        }
    }
}

fn admit(cluster: &mut Cluster, node: u64, directory: u64) {
    cluster.map.apply(crate::register::tests::admission(&cluster.map, NodeId(node), Some(directory)));
    report_disk(cluster, node, false);
}

#[test]
fn lost_replicas_come_back_first_where_the_fewest_copies_are_left() {
    let mut cluster = Cluster::new(5, 6 * MOVES_PER_NODE as u64, 3);
    cluster.map.apply(Command::Freeze(true));
    cluster.sites.insert(NodeId(5), PlacementNode { is_up: false });
    admit(&mut cluster, 3, 33);
    let has = |id, node| cluster.map.held(id).unwrap().members.has(NodeId(node));
    let planned = cluster.plan();
    assert!(
        planned.len() == MOVES_PER_NODE && planned.iter().all(|it| it.reason == Reason::Replaced(NodeId(3)))
    );
    assert!(planned.iter().all(|it| has(it.partition, 5)), "these have one copy that is up");
    let before = cluster.loads();
    assert_eq!(cluster.settle(), before[&NodeId(3)]);
    assert_eq!(cluster.loads(), before);
    assert!(cluster.map.all().all(|(_, held)| !cluster.map.is_lost(&held.members, NodeId(3))));
}

#[test]
fn a_replacement_waits_for_its_node_and_follows_it_to_a_third_directory() {
    let mut cluster = Cluster::new(3, 1, 3);
    admit(&mut cluster, 3, 33);
    cluster.map.apply(Command::Plan(cluster.plan()));
    assert!(matches!(cluster.map.apply(Command::Cancel(PartitionId(0))), crate::Outcome::Refused(_)));
    cluster.sites.insert(NodeId(3), PlacementNode { is_up: false });
    assert_eq!(cluster.plan(), []);
    admit(&mut cluster, 3, 34);
    cluster.map.apply(Command::Plan(cluster.plan()));
    assert_eq!(cluster.map.order(PartitionId(0)).unwrap().to.directory(NodeId(3)), 34);
    cluster.map.apply(Command::Remove { node: NodeId(3), force: false });
    assert_eq!(cluster.plan()[0].reason, Reason::Cancelled);
}

#[test]
fn only_a_forced_removal_goes_below_the_replication_factor_and_never_to_nothing() {
    let mut cluster = Cluster::new(3, 4, 3);
    for (node, force, left) in [(3, false, 3), (3, true, 2), (2, true, 1), (1, true, 1)] {
        cluster.map.apply(Command::Remove { node: NodeId(node), force });
        cluster.settle();
        assert!(cluster.map.all().all(|(_, held)| held.members.voters.len() == left), "{node} {force}");
    }
}

proptest! {
    /// When the planner is done, each partition either has its desired members or is counted in a stall.
    #[test]
    fn whatever_the_planner_leaves_undone_is_a_stall(steps in proptest::collection::vec((0u8..8, 1u64..6), 1..14)) {
        let mut cluster = Cluster::new(3, 6, 3);
        for (directory, (what, node)) in (1..).zip(steps) {
            let id = NodeId(node);
            match what {
                0 => cluster.join(node),
                1 => _ = cluster.map.apply(Command::Drain { node: id, drained: directory % 2 == 0 }),
                2 => _ = cluster.map.apply(Command::Remove { node: id, force: directory % 3 != 0 }),
                3 | 4 => _ = cluster.sites.get_mut(&id).map(|site| site.is_up = !site.is_up),
                5 => admit(&mut cluster, node, directory),
                6 => report_disk(&mut cluster, node, directory % 2 == 0),
                _ => _ = cluster.map.apply(Command::Freeze(directory % 2 == 0)),
            }
            cluster.settle();
            let map = &cluster.map;
            let is_wrong = |now: &Members| {
                now.voters.len() < 3 || now.all().any(|node| map.is_drained(node) || map.is_lost(now, node))
            };
            let stalls: BTreeMap<Stall, _> = stalls(map, &cluster.sites);
            let counted: usize = stalls.values().map(|(_, partitions)| partitions).sum();
            prop_assert_eq!(counted, map.all().filter(|(_, held)| is_wrong(&held.members)).count(), "{:?}", stalls);
        }
    }
}

fn report_disk(cluster: &mut Cluster, node: u64, is_full: bool) {
    let usage = DiskUsage { is_full, ..DiskUsage::new(1000 * GIB, 1000 * GIB, 0) };
    cluster.map.apply(Command::ReportDisk {
        node: NodeId(node),
        report: DiskReport { usage, ..Default::default() },
    });
}

#[test]
fn a_node_whose_disk_is_full_gets_no_new_replicas() {
    let mut cluster = Cluster::new(4, 64, 3);
    let held = cluster.loads()[&NodeId(4)];
    report_disk(&mut cluster, 4, true);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.settle();
    // Node 1 keeps the replicas that only node 4 could take.
    let loads = cluster.loads();
    assert_eq!((loads[&NodeId(1)], loads[&NodeId(4)]), (64 - held, held));
    report_disk(&mut cluster, 4, false);
    cluster.settle();
    let loads = cluster.loads();
    assert_eq!((loads[&NodeId(1)], loads[&NodeId(4)]), (0, 64), "there is room again");
}

#[test]
fn a_missing_replica_waits_until_a_node_has_room() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.join(4);
    report_disk(&mut cluster, 4, true);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(cluster.plan(), []);
    let order = Command::Move { partition: PartitionId(0), from: NodeId(1), to: NodeId(4) };
    let told = cluster.map.apply(order);
    assert!(
        matches!(&told, crate::Outcome::Refused(why) if why.contains("the disk of node 4 is full")),
        "{told:?}"
    );
    report_disk(&mut cluster, 4, false);
    assert_eq!(cluster.settle(), 1);
}

/// The move continues when there is space. Operators can cancel it.
#[test]
fn a_move_to_a_disk_that_gets_full_waits() {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.join(4);
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.map.apply(Command::Plan(cluster.plan()));
    assert!(cluster.map.order(PartitionId(0)).is_some());
    report_disk(&mut cluster, 4, true);
    assert_eq!(cluster.plan(), []);
}

/// Regression: the drain waited for moves to the full disk, though another node had room.
#[test]
fn a_move_to_a_full_disk_gives_way_to_a_drain() {
    let mut cluster = Cluster::new(4, 16, 3);
    cluster.join(5);
    cluster.map.apply(Command::Plan(cluster.plan()));
    let drained = cluster.map.orders().next().unwrap().1.from.voters[0];
    report_disk(&mut cluster, 5, true);
    cluster.map.apply(Command::Drain { node: drained, drained: true });
    cluster.map.apply(Command::Plan(cluster.plan()));
    let mut of_drained = cluster.map.orders().filter(|(_, order)| order.from.has(drained));
    assert!(of_drained.all(|(_, order)| !order.to.has(NodeId(5))));
}

#[test]
fn a_plain_voter_makes_way_for_a_copy_and_no_copy_makes_way_for_it() {
    use crate::MachineReport::{Plain, Runs};
    let mut cluster = Cluster::new(3, 4, 3);
    for (node, report) in [(1, Runs), (3, Plain)] {
        let reports = (0..4).map(|id| (PartitionId(id), report)).collect();
        cluster.map.apply(Command::ReportMachines { node: NodeId(node), reports });
    }
    assert_eq!(cluster.settle(), 0);
    cluster.join(4);
    assert_eq!((cluster.settle(), cluster.loads()[&NodeId(3)]), (4, 0));
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(cluster.settle(), 0);
    assert!(stalls(&cluster.map, &cluster.sites).contains_key(&Stall::NoMachine(NodeId(1))));
    for node in [1, 2, 4].map(NodeId) {
        cluster.map.apply(Command::Remove { node, force: true });
    }
    cluster.settle();
    assert!(cluster.map.all().all(|(_, held)| held.machines.among(&held.members.voters) == 1));
}
