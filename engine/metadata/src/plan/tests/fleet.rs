//! Planner tests for hosts with several nodes, nodes with several shards, disks of different sizes, and re-replication.
//!
//! Most tests compare `settle()`, the number of replicas that moved, with an expected count. A *blocker* prevents a
//! required change. Disks have 1000 GiB unless a test reports another size, and the default watermarks apply: balancing
//! fills a disk to 70 %, drains and re-replication fill it to 80 %, and a disk above 85 % sheds replicas until it is at
//! 75 %.

use super::*;
use crate::registry::tests::set_topology;
use crate::{LogRejection, LogSpec, Outcome, Topology, plan_leaders};
use tidelog_types::LogId;

/// Returns a cluster without partitions that has `nodes` nodes, `per_host` of them on each host, and `shards` shards on
/// each node.
fn fleet(nodes: u64, per_host: u64, shards: u32) -> Cluster {
    let mut cluster = Cluster::new(3, 1, 3);
    cluster.map.apply(Command::DeleteLog { log: LogId::default(), force: true });
    (1..=nodes).for_each(|node| cluster.add_node(node, (node - 1) / per_host, shards));
    cluster
}

impl Cluster {
    fn add_node(&mut self, node: u64, host: u64, shards: u32) {
        set_topology(
            &mut self.map,
            NodeId(node),
            Topology { zone: String::new(), host: host.to_string(), shards },
        );
        self.join(node);
    }

    fn try_create(&mut self, name: &str, partitions: u32) -> Outcome {
        let spec = LogSpec { partitions, replicas: Some(3), ..LogSpec::default() };
        let mut command = Command::create_log(LogId(crate::key_hash(name.as_bytes()).into()), name, spec);
        *command.placement_nodes_mut().unwrap() = self.placement_nodes.clone();
        self.map.apply(command)
    }

    /// Creates a log with three replicas per partition, and reports that each partition holds `bytes` bytes.
    fn create(&mut self, name: &str, partitions: u32, bytes: u64) {
        assert!(matches!(self.try_create(name, partitions), Outcome::Log(_)));
        for partition in Vec::from_iter(self.map.log_named(name).unwrap().partitions.iter()) {
            self.map.apply(Command::ReportCommittedState(vec![(
                partition,
                self.map.desired_state(partition).unwrap(),
            )]));
            self.map.apply(Command::ReportSizes(vec![(partition, bytes)]));
        }
    }

    /// Reports a disk of `size` bytes that holds the node's replicas plus `other_bytes`. Returns its usage in percent.
    fn report_usage(&mut self, node: u64, size: u64, other_bytes: u64) -> u8 {
        let node = NodeId(node);
        let replica_bytes: u64 = self
            .map
            .entries()
            .filter(|(_, entry)| entry.members.contains(node))
            .map(|(_, entry)| entry.bytes)
            .sum();
        let usage = DiskUsage::new(size, size, replica_bytes + other_bytes);
        let included_moves = self.map.nodes().disk(node).unwrap().moved;
        self.map.apply(Command::ReportDisk { node, report: DiskReport { usage, included_moves } });
        usage.used_percent
    }

    fn balance_leaders(&mut self) {
        for round in 0.. {
            let leaders = plan_leaders(&self.map, &self.placement_nodes);
            assert!(round < 100, "planning does not end");
            if leaders.is_empty() {
                return;
            }
            self.map.apply(Command::SetPreferredLeaders(leaders));
        }
    }

    /// Checks that each shard's numbers of replicas and leaders are within 20 % of the mean. `weight` returns a node's
    /// weight.
    fn assert_balanced(&self, weight: impl Fn(NodeId) -> f64) {
        let shards = || {
            self.placement_nodes.keys().flat_map(|node| {
                (0..self.map.nodes().shard_count(*node)).map(|shard| (*node, u64::from(shard)))
            })
        };
        // For each node and shard: `[replicas, preferred leaders_per_weight]`.
        let mut counts = BTreeMap::from_iter(shards().map(|shard| (shard, [0.0; 2])));
        for (id, entry) in self.map.entries() {
            assert!(
                self.map.nodes().count_hosts(entry.members.all()) == 3
                    && entry.members.voters.contains(&entry.preferred_leader)
            );
            for node in entry.members.all() {
                let count = counts
                    .get_mut(&(node, id.get() % u64::from(self.map.nodes().shard_count(node))))
                    .unwrap();
                *count = [count[0] + 1.0, count[1] + f64::from(node == entry.preferred_leader)];
            }
        }
        let leaders_per_weight =
            self.map.partition_count() as f64 / shards().map(|(node, _)| weight(node)).sum::<f64>();
        for ((node, shard), count) in counts {
            for (count, mean) in count
                .into_iter()
                .zip([3.0 * leaders_per_weight, leaders_per_weight].map(|mean| mean * weight(node)))
            {
                assert!(
                    (count - mean).abs() <= 0.2 * mean,
                    "shard {shard} of node {node} has {count} replicas or leaders, but its share is {mean}"
                );
            }
        }
    }

    /// Takes nodes offline for the 15 intervals after which their replicas are re-replicated.
    fn fail_nodes(&mut self, nodes: &[u64]) {
        nodes
            .iter()
            .for_each(|node| _ = self.placement_nodes.insert(NodeId(*node), PlacementNode { is_up: false }));
        (0..15).for_each(|_| {
            _ = self.map.apply(Command::CountAbsences(nodes.iter().copied().map(NodeId).collect()))
        });
    }

    fn blockers(&self) -> Vec<Blocker> {
        blockers(&self.map, &self.placement_nodes).into_keys().collect()
    }
}

/// Regression: six nodes with two shards each used only half of the shards, and twelve nodes with four used a quarter.
#[test]
fn shards_are_balanced_before_and_after_host_joins() {
    assert_shards_balance(&[(6, 1, 2), (6, 2, 2), (12, 1, 4), (12, 3, 4)]);
}

#[test]
#[ignore = "slow: `.ci/long` runs it"]
fn shards_of_twelve_large_hosts_are_balanced() {
    assert_shards_balance(&[(96, 8, 8)]);
}

/// Checks the balance before and after one more host joins. Each layout is `(nodes, nodes per host, shards per node)`.
fn assert_shards_balance(layouts: &[(u64, u64, u32)]) {
    for &(nodes, per_host, shards) in layouts {
        let mut cluster = fleet(nodes, per_host, shards);
        cluster.create("a", (nodes + per_host) as u32 * shards * 7, 0);
        // A shard gets about 21 replicas.
        let shards_of = |nodes: u64| nodes as usize * shards as usize;
        assert!(cluster.settle() <= shards_of(nodes) / 4, "the first placement is nearly balanced");
        cluster.balance_leaders();
        cluster.assert_balanced(|_| 1.0);
        (1..=per_host).for_each(|node| cluster.add_node(nodes + node, 99, shards));
        assert!(cluster.settle() <= 22 * shards_of(per_host), "only the new shards' share moves");
        cluster.balance_leaders();
        cluster.assert_balanced(|_| 1.0);
    }
}

#[test]
fn nodes_get_replicas_in_proportion_to_shard_count() {
    let mut cluster = fleet(6, 1, 2);
    cluster.create("a", 400, 0);
    // Each new node's disk grows with its number of shards, so that all shards have the same weight.
    [(7, 3), (8, 8), (9, 5), (10, 4)].into_iter().for_each(|(node, shards)| {
        cluster.add_node(node, node, shards);
        cluster.report_usage(node, 500 * GIB * u64::from(shards), 0);
    });
    cluster.settle();
    cluster.balance_leaders();
    cluster.assert_balanced(|_| 1.0);
}

#[test]
fn small_disk_gets_fewer_replicas_from_creation() {
    let mut cluster = fleet(12, 1, 4);
    [1, 2].into_iter().for_each(|node| _ = cluster.report_usage(node, 500 * GIB, 0));
    cluster.report_usage(3, 960 * GIB, 0);
    cluster.create("a", 600, 0);
    assert!(cluster.settle() < 10);
    cluster.balance_leaders();
    cluster.assert_balanced(|node| if node.0 <= 2 { 0.5 } else { 1.0 });
}

/// A partition's shard is its id modulo the number of shards. Every second log is deleted, so consecutive ids would put
/// all remaining logs on the same shard.
#[test]
fn new_log_starts_on_emptiest_shard() {
    let mut cluster = fleet(3, 1, 2);
    for name in 0..8 {
        cluster.create(&format!("kept{name}"), 1, 0);
        cluster.create(&format!("gone{name}"), 1, 0);
        cluster.map.apply(Command::DeleteLog {
            log: cluster.map.log_named(&format!("gone{name}")).unwrap().id,
            force: true,
        });
    }
    assert_eq!(cluster.map.entries().filter(|(id, _)| id.get() % 2 == 0).count(), 4);
}

/// Nodes 1 and 2 share a host, as do nodes 3 and 4. Creation, a plan, a move and a drain each try to put two voters on
/// one host.
#[test]
fn no_command_puts_two_voters_on_one_host() {
    let mut cluster = fleet(4, 2, 1);
    assert_eq!(
        cluster.try_create("a", 1),
        Outcome::LogRejected(LogRejection::TooFewNodes { replicas: 3, nodes: 2 })
    );
    cluster.add_node(5, 9, 1);
    cluster.create("a", 1, 0);
    let (partition, entry) = cluster.map.entries().next().map(|(id, entry)| (id, entry.clone())).unwrap();
    assert_eq!(entry.members.voters, [1, 3, 5].map(NodeId));
    let voters = [1, 2, 3].map(NodeId).to_vec();
    let planned = PlannedChange {
        partition,
        based_on: entry.members.position,
        replaces: None,
        voters,
        learners: vec![],
        reason: MoveReason::Load,
    };
    cluster.map.apply(Command::Plan(vec![planned]));
    cluster.map.apply(Command::Move { partition, from: NodeId(5), to: NodeId(2) });
    cluster.map.apply(Command::Drain { node: NodeId(5), drained: true });
    assert_eq!(
        (cluster.map.move_requests().count(), cluster.settle(), cluster.blockers()),
        (0, 0, vec![Blocker::NoTarget(NodeId(5))])
    );
    cluster.map.apply(Command::Move { partition, from: NodeId(1), to: NodeId(2) });
    assert!(cluster.map.move_request(partition).is_some(), "a replica moves between the drives of its host");
}

#[test]
fn voters_found_to_share_host_are_separated() {
    let mut cluster = fleet(3, 1, 1);
    cluster.create("a", 9, 0);
    // Node 2 registers again, now on the host of node 1.
    cluster.add_node(2, 0, 1);
    assert_eq!((cluster.settle(), cluster.blockers()), (0, vec![Blocker::SharedHost]));
    cluster.add_node(4, 4, 1);
    cluster.settle();
    assert!(
        cluster.blockers().is_empty()
            && cluster
                .map
                .entries()
                .all(|(_, entry)| cluster.map.nodes().count_hosts(entry.members.all()) == 3)
    );
}

/// The node reports nothing while the replicas arrive, as if its reports were late.
#[test]
fn balancing_stops_at_seventy_percent_and_drain_at_eighty() {
    let mut cluster = fleet(3, 1, 1);
    cluster.create("a", 99, 10 * GIB);
    set_topology(&mut cluster.map, NodeId(4), Topology::default());
    cluster.placement_nodes.insert(NodeId(4), PlacementNode { is_up: true });
    assert_eq!(cluster.settle(), 0, "a node that has not reported its disk has no space");
    cluster.join(4);
    cluster.report_usage(4, 1000 * GIB, 200 * GIB);
    assert_eq!((cluster.settle(), cluster.report_usage(4, 1000 * GIB, 200 * GIB)), (50, 70));
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    cluster.settle();
    assert_eq!(
        (cluster.report_usage(4, 1000 * GIB, 200 * GIB), cluster.blockers()),
        (80, vec![Blocker::NoTarget(NodeId(1))])
    );
}

/// Node 1 starts with 30 replicas of 10 GiB, and other data pushes its disk past 85 %. The second time, the other disks
/// are too full to take any replicas.
#[test]
fn replicas_leave_disk_above_watermark_and_do_not_return() {
    let mut cluster = fleet(4, 1, 1);
    cluster.create("a", 40, 10 * GIB);
    assert_eq!((cluster.report_usage(1, 1000 * GIB, 550 * GIB), cluster.settle()), (85, 0));
    assert_eq!(cluster.report_usage(1, 1000 * GIB, 560 * GIB), 86);
    cluster.settle();
    assert_eq!((cluster.report_usage(1, 1000 * GIB, 560 * GIB), cluster.settle()), (75, 0));
    (2..=4).for_each(|node| _ = cluster.report_usage(node, 1000 * GIB, 470 * GIB));
    cluster.report_usage(1, 1000 * GIB, 700 * GIB);
    assert_eq!((cluster.settle(), cluster.blockers()), (0, vec![Blocker::DiskPressure(NodeId(1))]));
}

/// Regression: too many replicas moved off the disk because their sizes were stale, and balancing moved them back. Now
/// replicas return only once the usage has fallen to two thirds of the high watermark, which is 56 %.
#[test]
fn relieved_disk_regains_replicas_only_when_much_emptier() {
    let mut cluster = fleet(4, 1, 1);
    cluster.create("a", 40, 10 * GIB);
    cluster.report_usage(1, 1000 * GIB, 560 * GIB);
    cluster.settle();
    assert_eq!((cluster.report_usage(1, 1000 * GIB, 380 * GIB), cluster.settle()), (57, 0));
    assert_eq!((cluster.report_usage(1, 1000 * GIB, 370 * GIB), cluster.settle()), (56, 11));
}

#[test]
fn move_with_stale_size_is_cancelled_when_target_fills() {
    let mut cluster = fleet(3, 1, 1);
    cluster.create("a", 4, 0);
    cluster.add_node(4, 4, 1);
    cluster.map.apply(Command::Plan(cluster.plan()));
    cluster.report_usage(4, 1000 * GIB, 810 * GIB);
    assert_eq!(Vec::from_iter(cluster.plan().iter().map(|change| change.reason)), [MoveReason::Cancelled; 3]);
}

#[test]
fn each_receiving_shard_gets_one_large_copy_at_a_time() {
    // The new node has four shards. Each receives one large partition at a time, or three that fit the limit together.
    for (bytes, copies) in [(GIB, 4), (COPY_BYTES_MAX / 3, 12)] {
        let mut cluster = fleet(12, 1, 4);
        cluster.create("a", 320, bytes);
        cluster.add_node(13, 13, 4);
        cluster.map.apply(Command::Plan(cluster.plan()));
        assert_eq!((cluster.map.move_requests().count(), cluster.plan().len()), (copies, 0));
    }
}

#[test]
fn failed_drive_is_rereplicated_on_same_host_and_refilled_later() {
    let mut cluster = fleet(6, 2, 2);
    cluster.create("a", 40, GIB);
    cluster.fail_nodes(&[1]);
    assert_eq!((cluster.settle(), cluster.loads()[&NodeId(2)]), (20, 40));
    cluster.join(1);
    // The node gets no replicas until its absence counter has fallen from 15 to 0.
    for _ in 0..15 {
        assert_eq!(cluster.settle(), 0);
        cluster.map.apply(Command::CountAbsences(Vec::new()));
    }
    assert_eq!(cluster.settle(), 20);
}

#[test]
fn rereplicating_entire_host_needs_fourth_host() {
    let mut cluster = fleet(6, 2, 1);
    cluster.create("a", 10, GIB);
    cluster.fail_nodes(&[1, 2]);
    assert_eq!(
        (cluster.settle(), cluster.blockers()),
        (0, [1, 2].map(NodeId).map(Blocker::NoTarget).to_vec())
    );
    cluster.add_node(7, 7, 1);
    assert_eq!((cluster.settle(), cluster.blockers()), (10, vec![]));
}

#[test]
fn rereplication_preserves_zone_spread_but_drain_does_not() {
    let mut cluster = fleet(4, 1, 1);
    (1..).zip(["a", "b", "c", "c"]).for_each(|(node, zone)| set_zone(&mut cluster.map, NodeId(node), zone));
    cluster.create("a", 6, 0);
    cluster.fail_nodes(&[1]);
    assert_eq!((cluster.settle(), cluster.blockers()), (0, vec![Blocker::NoTarget(NodeId(1))]));
    cluster.map.apply(Command::Drain { node: NodeId(1), drained: true });
    assert_eq!(cluster.settle(), 6);
}

#[test]
fn rereplication_drops_no_voter_and_needs_majority() {
    let mut cluster = Cluster::new(4, 1, 3);
    // The partition has four voters and needs only three, but the failed voter is not dropped.
    cluster.report(9, &[1, 2, 3, 4].map(NodeId), &[]);
    cluster.fail_nodes(&[1]);
    assert_eq!(cluster.plan(), []);
    // The failed node is the only voter, so no majority could commit a membership change.
    cluster.report(10, &[1].map(NodeId), &[]);
    cluster.map.apply(Command::AlterLog {
        log: LogId::default(),
        expected: None,
        spec: LogSpec { partitions: 1, replicas: Some(1), ..LogSpec::default() },
        placement_nodes: cluster.placement_nodes.clone(),
    });
    assert_eq!(cluster.plan(), []);
}

/// Two of six hosts fail. That counts as an outage, which puts re-replication on hold.
#[test]
fn rereplication_hold_is_reported_as_blocker() {
    let mut cluster = fleet(6, 1, 1);
    cluster.create("a", 2, 0);
    cluster.fail_nodes(&[1, 4]);
    let expected =
        [1, 4].map(|node| Blocker::RereplicationOnHold(NodeId(node), crate::RereplicationHold::Outage));
    assert_eq!((cluster.settle(), cluster.blockers()), (0, expected.to_vec()));
}
