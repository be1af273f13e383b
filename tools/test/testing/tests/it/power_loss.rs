//! Tests in which all three nodes lose power while their disks are writing. The segments are tiny, because every WAL
//! recovery reads an entire segment.
//!
//! If an entry is torn on a majority and intact nowhere, the partition gives it up in a new recovery epoch. With the
//! setting `replication.leader_first`, a leader sends an entry only after its own copy is durable. An entry that is
//! torn on the followers is then always intact on the leader.

use super::*;
use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};
use tidelog::config::Config;
use tidelog::internal::{Options, engine::command_channel};
use tidelog::{Appended, LocalReplica, Offset, PartitionId, Pending};
use tidelog_net::internal::NetTransport;
use tidelog_sim::{CrashPoint, World};
use tidelog_testing::internal::{SimNodes, SimProcess, net_options};

const NODES: [u64; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(20);

/// The records of one partition that were acknowledged, and the recovery epoch in which it was last read.
#[derive(Clone, Default)]
struct Ledger {
    acknowledged: Vec<(Offset, String)>,
    recovery_epoch: u64,
}

/// A three-node cluster, with the appends that were sent to it.
struct Harness {
    world: World,
    nodes: SimNodes,
    /// The value of `replication.leader_first`, unless it has its default.
    leader_first: Option<&'static str>,
    in_flight: VecDeque<(usize, Pending<Appended>, String)>,
    /// One ledger for each partition.
    ledgers: Vec<Ledger>,
    record_count: usize,
}

impl Harness {
    fn new(seed: u64, partitions: usize, leader_first: Option<&'static str>) -> Harness {
        let world = World::new(seed);
        let mut harness = Harness {
            nodes: SimNodes::new(&world),
            world,
            leader_first,
            in_flight: VecDeque::new(),
            ledgers: vec![Ledger::default(); partitions],
            record_count: 0,
        };
        NODES.into_iter().for_each(|node| harness.start(node));
        harness.run_until(Duration::from_secs(2), |_| None::<()>);
        harness
    }

    fn start(&mut self, node: u64) {
        let config =
            Config::builder("test").node(node, "/data").set("node.create", true).set("node.shards", 1);
        let config =
            NODES.iter().fold(config, |config, id| config.initial_member(*id, self.world.address(*id, 7100)));
        let config = config.set("cluster.partitions", self.ledgers.len()).set("cluster.replication", 3);
        let config = self
            .leader_first
            .iter()
            .fold(config, |config, value| config.set("replication.leader_first", *value));
        let mut config = config.build().unwrap();
        (config.wal.segment_size, config.wal.batch_max) = (648 << 10, 256 << 10);
        let io = self.world.boot(node);
        let options = Options::from(&config);
        let (sender, commands) = command_channel(options.limits.inbox, tidelog_io::Io::waker(&io));
        let mut process = SimProcess { shards: Vec::new(), handles: Some(sender.handles().seeded(node)) };
        let transport = Box::new(NetTransport::new(net_options(&options)));
        process
            .open_shard(Box::new(io), options, transport, commands, tidelog::embedded::no_machines())
            .unwrap();
        self.nodes.running.insert(node, process);
    }

    fn run_until<T>(&mut self, time: Duration, mut check: impl FnMut(&SimNodes) -> Option<T>) -> Option<T> {
        let deadline = self.world.now() + time.as_nanos() as u64;
        loop {
            let value = check(&self.nodes);
            if value.is_some() || matches!(self.nodes.step(deadline, &mut |_| None), Ok(false)) {
                return value;
            }
        }
    }

    fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = std::pin::pin!(future);
        let mut cx = Context::from_waker(Waker::noop());
        self.run_until(TIMEOUT, |_| {
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) { Some(output) } else { None }
        })
        .unwrap()
    }

    /// Waits for a partition's leader. Returns its node, its recovery epoch and its replica.
    fn leader(&mut self, id: PartitionId) -> (u64, u64, LocalReplica) {
        let leader = self.run_until(TIMEOUT, |nodes| {
            nodes.running.iter().find_map(|(node, process)| {
                let replica = process.node().shard().replica(id).filter(|replica| replica.is_leader())?;
                Some((*node, replica.generation().recovery_epoch().0, process.handles.as_ref()?.replica(id)))
            })
        });
        leader.unwrap_or_else(|| panic!("seed {}: partition {id} has no leader", self.world.seed()))
    }

    /// Appends 1 KiB records from `writers` concurrent writers, to the partitions in turn. The last append of each
    /// writer stays in flight.
    fn append_records(&mut self, writers: usize, records: usize) {
        for _ in 0..records {
            self.await_responses(writers - 1);
            self.record_count += 1;
            let partition = self.record_count % self.ledgers.len();
            let (_, _, log) = self.leader(PartitionId(partition as u64));
            let record = format!("{:08}", self.record_count).repeat(128);
            self.in_flight.push_back((partition, log.append(record.clone()), record));
        }
    }

    fn await_responses(&mut self, max_in_flight: usize) {
        while self.in_flight.len() > max_in_flight
            && let Some((partition, append, record)) = self.in_flight.pop_front()
        {
            let acknowledged = self.run(append).ok().map(|result| (result.offsets.start, record));
            self.ledgers[partition].acknowledged.extend(acknowledged);
        }
    }

    /// Cuts the power to all nodes and restarts them. Checks that every partition then serves all its acknowledged
    /// records without an operator, and returns the number of partitions that needed a new recovery epoch for that.
    fn survive_power_loss(&mut self) -> usize {
        NODES.into_iter().for_each(|node| self.nodes.cut_power(node));
        NODES.into_iter().for_each(|node| self.start(node));
        self.await_responses(0);
        self.leader(PartitionId::CORE);
        assert!(self.ledgers.iter().any(|ledger| !ledger.acknowledged.is_empty()));
        (0..self.ledgers.len()).filter(|partition| self.check_partition(*partition)).count()
    }

    /// Reads a partition's acknowledged records. Returns whether it has begun a recovery epoch since the last call.
    fn check_partition(&mut self, partition: usize) -> bool {
        let context = format!("seed {}, partition {partition}", self.world.seed());
        let (_, recovery_epoch, log) = self.leader(PartitionId(partition as u64));
        let records =
            self.run(log.read(..).consistency(ConsistencyLevel::Linearizable).all()).expect(&context);
        let ledger = &mut self.ledgers[partition];
        for (offset, record) in &ledger.acknowledged {
            let is_there = records.get(offset.0 as usize).is_some_and(|found| found.payload == *record);
            assert!(is_there, "{context}: the acknowledged record {offset} is lost");
        }
        let new_epochs = recovery_epoch - std::mem::replace(&mut ledger.recovery_epoch, recovery_epoch);
        assert!(new_epochs <= 1, "{context}: one power loss has cost {new_epochs} recovery epochs");
        new_epochs == 1
    }
}

#[test]
fn write_torn_on_two_replicas_costs_a_recovery_epoch_unless_leader_first() {
    let needs_epoch = |leader_first, seed| {
        let mut harness = Harness::new(seed, 1, Some(leader_first));
        harness.append_records(1, 1);
        harness.run_until(Duration::from_secs(1), |_| None::<()>);
        let (leader, ..) = harness.leader(PARTITION);
        // The leader's write takes longer than those of the followers, so only the setting makes it finish first.
        harness.world.slow_flushes(leader, Duration::from_millis(5));
        // Each follower loses power during its next write, and the second sector of that write is lost.
        NODES
            .into_iter()
            .filter(|id| *id != leader)
            .for_each(|id| harness.world.crash_at(id, harness.world.disk_ops(id), CrashPoint::Sectors(!2)));
        harness.append_records(1, 1);
        let world = harness.world.clone();
        harness
            .run_until(TIMEOUT, |_| NODES.iter().all(|id| world.is_up(*id) == (*id == leader)).then_some(()))
            .unwrap();
        harness.survive_power_loss() > 0
    };
    assert_eq!(
        ["off", "on"].map(|leader_first| (0..20).any(|seed| needs_epoch(leader_first, seed))),
        [true, false]
    );
}

/// Cuts the power of busy clusters, five times for each cluster, and returns the number of new recovery epochs.
/// `TIDELOG_TEST_ROUNDS=100` raises the number of power losses from 100 to 10,000, and `--nocapture` shows the counts.
fn cut_power_repeatedly(partitions: usize, leader_first: Option<&'static str>) -> usize {
    const LOSSES_PER_CLUSTER: u64 = 5;
    let losses =
        100 * std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse::<u64>().unwrap());
    let mut epochs_by_loss = Vec::new();
    for seed in 0..losses / LOSSES_PER_CLUSTER {
        let mut harness = Harness::new(seed, partitions, leader_first);
        let mut random = Random::new(seed);
        // On slow disks, the replicas are more often writing the same entries at the same time.
        let flush_delay = Duration::from_millis([0, 2][random.below(2) as usize]);
        for _ in 0..LOSSES_PER_CLUSTER {
            NODES.into_iter().for_each(|node| harness.world.slow_flushes(node, flush_delay));
            let writers = [1, 16, 64, 128][random.below(4) as usize];
            harness.append_records(writers, partitions + writers + random.below(2 * writers as u64) as usize);
            harness.run_until(Duration::from_micros(random.below(1000)), |_| None::<()>);
            epochs_by_loss.push(harness.survive_power_loss());
        }
    }
    let epochs = epochs_by_loss.iter().sum();
    println!(
        "{partitions} partitions, leader_first {leader_first:?}: {} of {losses} power losses began {epochs} epochs",
        epochs_by_loss.iter().filter(|epochs| **epochs > 0).count()
    );
    epochs
}

#[test]
#[ignore = "randomized search; `cargo xtask sim` runs it"]
fn power_loss_at_any_moment_loses_no_acknowledged_record() {
    cut_power_repeatedly(1, None);
}

#[test]
#[ignore = "randomized search"]
fn power_loss_with_many_busy_partitions_needs_no_operator() {
    cut_power_repeatedly(100, None);
}

#[test]
#[ignore = "randomized search"]
fn power_loss_with_leader_first_needs_no_recovery_epoch() {
    assert_eq!(cut_power_repeatedly(1, Some("on")), 0);
}
