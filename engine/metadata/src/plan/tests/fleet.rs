//! Hosts with several nodes, nodes with several shards, disks of different sizes, and healing.

use super::*;
use crate::register::tests::set_site;
use crate::{LogRefusal, LogSpec, Outcome, Site, plan_leaders};
use tidelog_types::LogId;

/// Returns a cluster without partitions, with this many nodes on each host, and so many shards on each node.
fn fleet(nodes: u64, per_host: u64, shards: u32) -> Cluster {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.map.apply(Command::DeleteLog { log: LogId::default(), force: true });
    (1..=nodes).for_each(|node| cluster.add(node, (node - 1) / per_host, shards));
    cluster
}

impl Cluster {
    fn add(&mut self, node: u64, host: u64, shards: u32) {
        set_site(&mut self.map, NodeId(node), Site { zone: String::new(), host: host.to_string(), shards });
        self.join(node);
    }

    fn try_create(&mut self, name: &str, partitions: u32) -> Outcome {
        let spec = LogSpec { partitions, replicas: Some(3), ..LogSpec::default() };
        let mut command = Command::create_log(LogId(crate::key_hash(name.as_bytes()).into()), name, spec);
        *command.sites_mut().unwrap() = self.sites.clone();
        self.map.apply(command)
    }

    fn create(&mut self, name: &str, partitions: u32, bytes: u64) {
        assert!(matches!(self.try_create(name, partitions), Outcome::Log(_)));
        for id in Vec::from_iter(self.map.log_named(name).unwrap().partitions.iter()) {
            self.map.apply(Command::Attained(vec![(id, self.map.goal(id).unwrap())]));
            self.map.apply(Command::ReportSizes(vec![(id, bytes)]));
        }
    }

    /// Reports a disk of this size that has the node's replicas, and `other` bytes. Returns its usage in percent.
    fn measure(&mut self, node: u64, size: u64, other: u64) -> u8 {
        let node = NodeId(node);
        let used: u64 =
            self.map.all().filter(|(_, held)| held.members.has(node)).map(|(_, held)| held.bytes).sum();
        let (usage, includes) =
            (DiskUsage::new(size, size, used + other), self.map.nodes().disk(node).unwrap().moved);
        self.map.apply(Command::ReportDisk { node, report: DiskReport { usage, includes } });
        usage.used_percent
    }

    fn level_leaders(&mut self) {
        for round in 0.. {
            let leaders = plan_leaders(&self.map, &self.sites);
            assert!(round < 100, "planning does not end");
            if leaders.is_empty() {
                return;
            }
            self.map.apply(Command::Prefer(leaders));
        }
    }

    /// Checks that the replicas and the leaders of each shard are within a fifth of the mean. `weight` is that of a node.
    fn assert_level(&self, weight: impl Fn(NodeId) -> f64) {
        let shards = || {
            self.sites
                .keys()
                .flat_map(|node| (0..self.map.nodes().shards(*node)).map(|shard| (*node, u64::from(shard))))
        };
        let mut counts = BTreeMap::from_iter(shards().map(|shard| (shard, [0.0; 2])));
        for (id, held) in self.map.all() {
            assert!(
                self.map.nodes().count_hosts(held.members.all()) == 3
                    && held.members.voters.contains(&held.preferred)
            );
            for node in held.members.all() {
                let count =
                    counts.get_mut(&(node, id.get() % u64::from(self.map.nodes().shards(node)))).unwrap();
                *count = [count[0] + 1.0, count[1] + f64::from(node == held.preferred)];
            }
        }
        let leaders = self.map.partitions() as f64 / shards().map(|(node, _)| weight(node)).sum::<f64>();
        for ((node, shard), count) in counts {
            for (count, mean) in
                count.into_iter().zip([3.0 * leaders, leaders].map(|mean| mean * weight(node)))
            {
                assert!(
                    (count - mean).abs() <= 0.2 * mean,
                    "shard {shard} of node {node}: {count} of {mean}"
                );
            }
        }
    }

    fn be_absent(&mut self, nodes: &[u64]) {
        nodes.iter().for_each(|node| _ = self.sites.insert(NodeId(*node), PlacementNode { is_up: false }));
        (0..15)
            .for_each(|_| _ = self.map.apply(Command::Absent(nodes.iter().copied().map(NodeId).collect())));
    }

    fn stalls(&self) -> Vec<Stall> {
        stalls(&self.map, &self.sites).into_keys().collect()
    }
}

/// Regression: six nodes of two shards used half of them, and twelve nodes of four a quarter.
#[test]
fn every_shard_gets_its_share_of_replicas_and_leaders_also_after_a_host_has_joined() {
    shares_are_level(&[(6, 1, 2), (6, 2, 2), (12, 1, 4), (12, 3, 4)]);
}

#[test]
#[ignore = "it takes long: `.ci/long` runs it"]
fn every_shard_of_twelve_large_hosts_gets_its_share() {
    shares_are_level(&[(96, 8, 8)]);
}

fn shares_are_level(shapes: &[(u64, u64, u32)]) {
    for &(nodes, per_host, shards) in shapes {
        let mut cluster = fleet(nodes, per_host, shards);
        cluster.create("a", (nodes + per_host) as u32 * shards * 7, 0);
        // A shard gets about 21 replicas.
        let shards_of = |nodes: u64| nodes as usize * shards as usize;
        assert!(cluster.settle() <= shards_of(nodes) / 4, "the first placement is nearly level");
        cluster.level_leaders();
        cluster.assert_level(|_| 1.0);
        (1..=per_host).for_each(|node| cluster.add(nodes + node, 99, shards));
        assert!(cluster.settle() <= 22 * shards_of(per_host), "only the new shards' share moves");
        cluster.level_leaders();
        cluster.assert_level(|_| 1.0);
    }
}

#[test]
fn nodes_with_other_numbers_of_shards_get_replicas_for_each_shard() {
    let mut cluster = fleet(6, 1, 2);
    cluster.create("a", 400, 0);
    [(7, 3), (8, 8), (9, 5), (10, 4)].into_iter().for_each(|(node, shards)| {
        cluster.add(node, node, shards);
        cluster.measure(node, 500 * GIB * u64::from(shards), 0);
    });
    cluster.settle();
    cluster.level_leaders();
    cluster.assert_level(|_| 1.0);
}

#[test]
fn a_small_disk_gets_fewer_replicas_from_the_creation_on() {
    let mut cluster = fleet(12, 1, 4);
    [1, 2].into_iter().for_each(|node| _ = cluster.measure(node, 500 * GIB, 0));
    cluster.measure(3, 960 * GIB, 0);
    cluster.create("a", 600, 0);
    assert!(cluster.settle() < 10);
    cluster.level_leaders();
    cluster.assert_level(|node| if node.0 <= 2 { 0.5 } else { 1.0 });
}

#[test]
fn a_new_log_begins_at_the_emptiest_shard() {
    let mut cluster = fleet(3, 1, 2);
    for name in 0..8 {
        cluster.create(&format!("kept{name}"), 1, 0);
        cluster.create(&format!("gone{name}"), 1, 0);
        cluster.map.apply(Command::DeleteLog {
            log: cluster.map.log_named(&format!("gone{name}")).unwrap().id,
            force: true,
        });
    }
    assert_eq!(cluster.map.all().filter(|(id, _)| id.get() % 2 == 0).count(), 4);
}

#[test]
fn no_command_puts_two_voters_on_one_host() {
    let mut cluster = fleet(4, 2, 1);
    assert_eq!(
        cluster.try_create("a", 1),
        Outcome::LogRefused(LogRefusal::TooFewNodes { replicas: 3, nodes: 2 })
    );
    cluster.add(5, 9, 1);
    cluster.create("a", 1, 0);
    let (partition, held) = cluster.map.all().next().map(|(id, held)| (id, held.clone())).unwrap();
    assert_eq!(held.members.voters, [1, 3, 5].map(NodeId));
    let voters = [1, 2, 3].map(NodeId).to_vec();
    let planned = PlannedChange {
        partition,
        after: held.members.at,
        replaces: None,
        voters,
        learners: vec![],
        reason: Reason::Load,
    };
    cluster.map.apply(Command::Plan(vec![planned]));
    cluster.map.apply(Command::Move { partition, from: NodeId(5), to: NodeId(2) });
    cluster.map.apply(Command::Drain { node: NodeId(5), drained: true });
    assert_eq!(
        (cluster.map.orders().count(), cluster.settle(), cluster.stalls()),
        (0, 0, vec![Stall::NoPlace(NodeId(5))])
    );
    cluster.map.apply(Command::Move { partition, from: NodeId(1), to: NodeId(2) });
    assert!(cluster.map.order(partition).is_some(), "a replica moves between the drives of its host");
}

#[test]
fn voters_that_turn_out_to_share_a_host_are_separated() {
    let mut cluster = fleet(3, 1, 1);
    cluster.create("a", 9, 0);
    cluster.add(2, 0, 1);
    assert_eq!((cluster.settle(), cluster.stalls()), (0, vec![Stall::SharedHost]));
    cluster.add(4, 4, 1);
    cluster.settle();
    assert!(
        cluster.stalls().is_empty()
            && cluster.map.all().all(|(_, held)| cluster.map.nodes().count_hosts(held.members.all()) == 3)
    );
}

/// The node reports nothing while the replicas arrive, as if its reports were late.
#[test]
fn balancing_stops_at_seventy_percent_and_a_drain_at_eighty() {
    let mut cluster = fleet(3, 1, 1);
    cluster.create("a", 99, 10 * GIB);
    set_site(&mut cluster.map, NodeId(4), Site::default());
    cluster.sites.insert(NodeId(4), PlacementNode { is_up: true });
    assert_eq!(cluster.settle(), 0, "unknown space is no room");
    cluster.join(4);
    cluster.measure(4, 1000 * GIB, 200 * GIB);
    assert_eq!((cluster.settle(), cluster.measure(4, 1000 * GIB, 200 * GIB)), (50, 70));
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.settle();
    assert_eq!(
        (cluster.measure(4, 1000 * GIB, 200 * GIB), cluster.stalls()),
        (80, vec![Stall::NoPlace(NodeId(1))])
    );
}

#[test]
fn replicas_leave_a_disk_above_the_mark_and_do_not_come_back() {
    let mut cluster = fleet(4, 1, 1);
    cluster.create("a", 40, 10 * GIB);
    assert_eq!((cluster.measure(1, 1000 * GIB, 550 * GIB), cluster.settle()), (85, 0));
    assert_eq!(cluster.measure(1, 1000 * GIB, 560 * GIB), 86);
    cluster.settle();
    assert_eq!((cluster.measure(1, 1000 * GIB, 560 * GIB), cluster.settle()), (75, 0));
    (2..=4).for_each(|node| _ = cluster.measure(node, 1000 * GIB, 470 * GIB));
    cluster.measure(1, 1000 * GIB, 700 * GIB);
    assert_eq!((cluster.settle(), cluster.stalls()), (0, vec![Stall::Crowded(NodeId(1))]));
}

/// Regression: too many replicas left, because their sizes were out of date, and balancing brought them back.
#[test]
fn a_relieved_disk_gets_replicas_back_only_when_it_has_become_much_emptier() {
    let mut cluster = fleet(4, 1, 1);
    cluster.create("a", 40, 10 * GIB);
    cluster.measure(1, 1000 * GIB, 560 * GIB);
    cluster.settle();
    assert_eq!((cluster.measure(1, 1000 * GIB, 380 * GIB), cluster.settle()), (57, 0));
    assert_eq!((cluster.measure(1, 1000 * GIB, 370 * GIB), cluster.settle()), (56, 11));
}

#[test]
fn a_move_whose_size_was_stale_is_cancelled_when_its_target_fills() {
    let mut cluster = fleet(3, 1, 1);
    cluster.create("a", 4, 0);
    cluster.add(4, 4, 1);
    cluster.map.apply(Command::Plan(cluster.plan()));
    cluster.measure(4, 1000 * GIB, 810 * GIB);
    assert_eq!(Vec::from_iter(cluster.plan().iter().map(|it| it.reason)), [Reason::Cancelled; 3]);
}

#[test]
fn each_receiving_shard_gets_one_large_copy_at_a_time() {
    for (bytes, copies) in [(GIB, 4), (COPY_BYTES_MAX / 3, 12)] {
        let mut cluster = fleet(12, 1, 4);
        cluster.create("a", 320, bytes);
        cluster.add(13, 13, 4);
        cluster.map.apply(Command::Plan(cluster.plan()));
        assert_eq!((cluster.map.orders().count(), cluster.plan().len()), (copies, 0));
    }
}

#[test]
fn a_failed_drive_is_healed_on_its_sibling_and_nothing_moves_back_at_once() {
    let mut cluster = fleet(6, 2, 2);
    cluster.create("a", 40, GIB);
    cluster.be_absent(&[1]);
    assert_eq!((cluster.settle(), cluster.loads()[&NodeId(2)]), (20, 40));
    cluster.join(1);
    for _ in 0..15 {
        assert_eq!(cluster.settle(), 0);
        cluster.map.apply(Command::Absent(Vec::new()));
    }
    assert_eq!(cluster.settle(), 20);
}

#[test]
fn healing_a_whole_host_needs_a_fourth() {
    let mut cluster = fleet(6, 2, 1);
    cluster.create("a", 10, GIB);
    cluster.be_absent(&[1, 2]);
    assert_eq!((cluster.settle(), cluster.stalls()), (0, [1, 2].map(NodeId).map(Stall::NoPlace).to_vec()));
    cluster.add(7, 7, 1);
    assert_eq!((cluster.settle(), cluster.stalls()), (10, vec![]));
}

#[test]
fn healing_keeps_the_spread_over_zones_which_a_drain_gives_up() {
    let mut cluster = fleet(4, 1, 1);
    (1..).zip(["a", "b", "c", "c"]).for_each(|(node, zone)| set_zone(&mut cluster.map, NodeId(node), zone));
    cluster.create("a", 6, 0);
    cluster.be_absent(&[1]);
    assert_eq!((cluster.settle(), cluster.stalls()), (0, vec![Stall::NoPlace(NodeId(1))]));
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(cluster.settle(), 6);
}

#[test]
fn healing_drops_no_voter_and_orders_nothing_without_a_majority() {
    let mut cluster = Cluster::new(4, 1, 3);
    cluster.report(9, &[1, 2, 3, 4].map(NodeId), &[]);
    cluster.be_absent(&[1]);
    assert_eq!(cluster.plan(), []);
    cluster.report(10, &[1].map(NodeId), &[]);
    cluster.map.apply(Command::AlterLog {
        log: LogId::default(),
        expected: None,
        spec: LogSpec { partitions: 1, replicas: Some(1), ..LogSpec::default() },
        sites: cluster.sites.clone(),
    });
    assert_eq!(cluster.plan(), []);
}

#[test]
fn a_brake_is_a_stall() {
    let mut cluster = fleet(6, 1, 1);
    cluster.create("a", 2, 0);
    cluster.be_absent(&[1, 4]);
    let held = [1, 4].map(|node| Stall::Unhealed(NodeId(node), crate::Brake::Outage));
    assert_eq!((cluster.settle(), cluster.stalls()), (0, held.to_vec()));
}
