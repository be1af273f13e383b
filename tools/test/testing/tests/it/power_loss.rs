//! Tests in which all three nodes lose power while their disks are writing. The segments are tiny, because every WAL
//! recovery reads an entire segment.
//!
//! If an entry is torn on a majority and intact nowhere, the partition gives it up in a new recovery epoch. With the
//! setting `replication.leader_first`, a leader sends an entry only after its own copy is durable. An entry that is
//! torn on the followers is then always intact on the leader.

use super::*;
use std::collections::VecDeque;
use tidelog::{Appended, LocalReplica, Offset, PartitionId, Pending};
use tidelog_sim::CrashPoint;

const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
/// The simulated time within which a partition must have a leader, and a request must have a response.
const TIMEOUT: Duration = Duration::from_secs(20);

/// The records of one partition that were acknowledged, and the recovery epoch in which it was last read.
#[derive(Clone, Default)]
struct Ledger {
    acknowledged: Vec<(Offset, String)>,
    recovery_epoch: u64,
}

/// A configuration key and its value.
type Setting = (&'static str, &'static str);

/// A three-node cluster, with the appends that were sent to it.
struct Harness {
    cluster: TestCluster,
    in_flight: VecDeque<(usize, Pending<Appended>, String)>,
    /// One ledger for each partition.
    ledgers: Vec<Ledger>,
    record_count: usize,
}

impl Harness {
    fn new(seed: u64, partitions: usize, setting: Option<Setting>) -> Harness {
        let partition_count = partitions.to_string();
        let mut settings = vec![("cluster.partitions", partition_count.as_str())];
        settings.extend(setting);
        let mut cluster = TestCluster::stopped(seed, 3, &settings, |_| tidelog::embedded::no_machines());
        for node in NODES {
            let wal = &mut cluster.config_mut(node).wal;
            (wal.segment_size, wal.batch_max) = (648 << 10, 256 << 10);
        }
        let ledgers = vec![Ledger::default(); partitions];
        let mut harness = Harness { cluster, in_flight: VecDeque::new(), ledgers, record_count: 0 };
        harness.start_all();
        harness.cluster.run_for(Duration::from_secs(2));
        harness
    }

    fn start_all(&mut self) {
        for node in NODES {
            self.cluster.start(node);
            assert!(self.cluster.is_up(node), "node {node} does not start: {:?}", self.cluster.failure(node));
        }
    }

    /// Calls `wait`, and checks that it takes no longer than [`TIMEOUT`].
    #[track_caller]
    fn in_time<T>(&mut self, wait: impl FnOnce(&mut TestCluster) -> T) -> T {
        let started_at = self.cluster.world().now();
        let value = wait(&mut self.cluster);
        let time = Duration::from_nanos(self.cluster.world().now() - started_at);
        assert!(time <= TIMEOUT, "seed {}: the wait took {time:?}", self.cluster.world().seed());
        value
    }

    #[track_caller]
    fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        self.in_time(|cluster| cluster.run(future))
    }

    /// Waits for a partition's leader. Returns its node, its recovery epoch and its replica.
    #[track_caller]
    fn leader(&mut self, id: PartitionId) -> (NodeId, u64, LocalReplica) {
        let leader = self.in_time(|cluster| cluster.leader(id));
        let replica = self.cluster.replica(leader, id);
        (leader, replica.leadership().unwrap().generation.recovery_epoch().0, replica)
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
        NODES.into_iter().for_each(|node| self.cluster.cut_power(node));
        self.start_all();
        self.await_responses(0);
        self.leader(PartitionId::CORE);
        assert!(self.ledgers.iter().any(|ledger| !ledger.acknowledged.is_empty()));
        (0..self.ledgers.len()).filter(|partition| self.check_partition(*partition)).count()
    }

    /// Reads a partition's acknowledged records. Returns whether it has begun a recovery epoch since the last call.
    fn check_partition(&mut self, partition: usize) -> bool {
        let context = format!("seed {}, partition {partition}", self.cluster.world().seed());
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
        let mut harness = Harness::new(seed, 1, Some(("replication.leader_first", leader_first)));
        harness.append_records(1, 1);
        harness.cluster.run_for(Duration::from_secs(1));
        let world = harness.cluster.world().clone();
        let (leader, ..) = harness.leader(PARTITION);
        // The leader's write takes longer than those of the followers, so only the setting makes it finish first.
        world.slow_flushes(leader.0, Duration::from_millis(5));
        // Each follower loses power during its next write, and the second sector of that write is lost.
        NODES
            .into_iter()
            .filter(|id| *id != leader)
            .for_each(|id| world.crash_at(id.0, world.disk_ops(id.0), CrashPoint::Sectors(!2)));
        harness.append_records(1, 1);
        let is_only_leader_up =
            |cluster: &TestCluster| NODES.iter().all(|id| cluster.is_up(*id) == (*id == leader));
        harness.in_time(|cluster| cluster.until(|cluster| is_only_leader_up(cluster).then_some(())));
        harness.survive_power_loss() > 0
    };
    assert_eq!(
        ["off", "on"].map(|leader_first| (0..20).any(|seed| needs_epoch(leader_first, seed))),
        [true, false]
    );
}

/// Cuts the power of busy clusters, five times for each cluster, and returns the number of new recovery epochs.
/// `TIDELOG_TEST_ROUNDS=100` raises the number of power losses from 100 to 10,000, and `--nocapture` shows the counts.
fn cut_power_repeatedly(partitions: usize, setting: Option<Setting>) -> usize {
    const LOSSES_PER_CLUSTER: u64 = 5;
    let losses =
        100 * std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse::<u64>().unwrap());
    let mut epochs_by_loss = Vec::new();
    for seed in 0..losses / LOSSES_PER_CLUSTER {
        let mut harness = Harness::new(seed, partitions, setting);
        let mut random = Random::new(seed);
        // On slow disks, the replicas are more often writing the same entries at the same time.
        let flush_delay = Duration::from_millis([0, 2][random.below(2) as usize]);
        for _ in 0..LOSSES_PER_CLUSTER {
            NODES.into_iter().for_each(|node| harness.cluster.world().slow_flushes(node.0, flush_delay));
            let writers = [1, 16, 64, 128][random.below(4) as usize];
            harness.append_records(writers, partitions + writers + random.below(2 * writers as u64) as usize);
            harness.cluster.run_for(Duration::from_micros(random.below(1000)));
            epochs_by_loss.push(harness.survive_power_loss());
        }
    }
    let epochs = epochs_by_loss.iter().sum();
    println!(
        "{partitions} partitions, {setting:?}: {} of {losses} power losses began {epochs} epochs",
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
    assert_eq!(cut_power_repeatedly(1, Some(("replication.leader_first", "on"))), 0);
}

/// The profile `network-volume` has this setting, with which up to four batches are unproven at a crash.
#[test]
#[ignore = "randomized search"]
fn power_loss_with_four_writes_in_flight_needs_no_operator() {
    cut_power_repeatedly(4, Some(("wal.in_flight", "4")));
}
