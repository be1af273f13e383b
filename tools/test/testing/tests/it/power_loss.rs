//! Tests in which all three nodes lose power while their disks are writing. The segments are tiny, because every WAL
//! recovery reads an entire segment.
//!
//! With the setting `replication.leader_first`, a leader sends an entry only after its own copy is durable. An entry
//! that is torn on the followers is then always intact on the leader.

use super::*;
use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};
use tidelog::config::Config;
use tidelog::internal::{Options, engine::command_channel};
use tidelog::{Appended, LocalReplica, Offset, Pending};
use tidelog_net::internal::NetTransport;
use tidelog_sim::{CrashPoint, World};
use tidelog_testing::internal::{SimNodes, SimProcess, net_options};

const NODES: [u64; 3] = [1, 2, 3];
const TIMEOUT: Duration = Duration::from_secs(20);

/// A three-node cluster, with the appends that were sent to it.
struct Harness {
    world: World,
    nodes: SimNodes,
    leader_first: &'static str,
    in_flight: VecDeque<(Pending<Appended>, String)>,
    acknowledged: Vec<(Offset, String)>,
}

impl Harness {
    fn new(seed: u64, leader_first: &'static str) -> Harness {
        let world = World::new(seed);
        let mut harness = Harness {
            nodes: SimNodes::new(&world),
            world,
            leader_first,
            in_flight: VecDeque::new(),
            acknowledged: Vec::new(),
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
        let config = config
            .set("cluster.partitions", 1)
            .set("cluster.replication", 3)
            .set("replication.leader_first", self.leader_first);
        let mut config = config.build().unwrap();
        (config.wal.segment_size, config.wal.batch_max) = (648 << 10, 256 << 10);
        let (io, options) = (self.world.boot(node), Options::from(&config));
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
        let (mut future, mut cx) = (std::pin::pin!(future), Context::from_waker(Waker::noop()));
        self.run_until(TIMEOUT, |_| {
            if let Poll::Ready(output) = future.as_mut().poll(&mut cx) { Some(output) } else { None }
        })
        .unwrap()
    }

    fn leader(&mut self) -> Option<(u64, LocalReplica)> {
        self.run_until(TIMEOUT, |nodes| {
            let (id, process) = nodes.running.iter().find(|(_, process)| {
                process.node().shard().replica(PARTITION).is_some_and(|replica| replica.is_leader())
            })?;
            Some((*id, process.handles.as_ref()?.replica(PARTITION)))
        })
    }

    /// Appends 1 KiB records from `writers` concurrent writers. The last append of each writer stays in flight.
    fn append_records(&mut self, writers: usize, records: usize) {
        let (_, log) = self.leader().unwrap();
        for number in 0..records {
            self.await_responses(writers - 1);
            let record = format!("{number:08}").repeat(128);
            self.in_flight.push_back((log.append(record.clone()), record));
        }
    }

    fn await_responses(&mut self, max_in_flight: usize) {
        while self.in_flight.len() > max_in_flight
            && let Some((append, record)) = self.in_flight.pop_front()
        {
            let result = self.run(append);
            self.acknowledged.extend(result.ok().map(|result| (result.offsets.start, record)));
        }
    }

    /// Cuts the power to all nodes and restarts them. Returns whether the partition is then stuck until an operator
    /// intervenes. That is only allowed if an entry is torn on a majority of the replicas and intact on none.
    fn stays_stuck_after_power_loss(mut self) -> bool {
        NODES.into_iter().for_each(|node| self.nodes.cut_power(node));
        NODES.into_iter().for_each(|node| self.start(node));
        self.await_responses(0);
        let Some((_, log)) = self.leader() else {
            let watermarks = NODES
                .map(|id| self.nodes.running[&id].node().shard().replica(PARTITION).unwrap().watermarks());
            // `intact` is the last index before a replica's first corrupt entry.
            let max_intact = watermarks.iter().map(|marks| marks.intact).max().unwrap();
            assert!(
                watermarks
                    .iter()
                    .filter(|marks| marks.intact == max_intact && marks.last > max_intact)
                    .count()
                    >= 2,
                "the replicas should have recovered on their own: {watermarks:?}"
            );
            return true;
        };
        let records = self.run(log.read(..).consistency(ConsistencyLevel::Linearizable).all()).unwrap();
        assert!(
            !self.acknowledged.is_empty()
                && self
                    .acknowledged
                    .iter()
                    .all(|(offset, record)| records[offset.0 as usize].payload == *record)
        );
        false
    }
}

#[test]
fn write_torn_on_two_replicas_needs_operator_unless_leader_first() {
    let is_stuck = |leader_first, seed| {
        let mut harness = Harness::new(seed, leader_first);
        harness.append_records(1, 1);
        harness.run_until(Duration::from_secs(1), |_| None::<()>);
        let (leader, _) = harness.leader().unwrap();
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
        harness.stays_stuck_after_power_loss()
    };
    assert_eq!(
        ["off", "on"].map(|leader_first| (0..20).any(|seed| is_stuck(leader_first, seed))),
        [true, false]
    );
}

/// `TIDELOG_TEST_ROUNDS=100` simulates 10,000 power losses with each setting, and `--nocapture` shows the counts.
#[test]
#[ignore = "randomized search"]
fn power_loss_at_any_moment_loses_no_acknowledged_record() {
    let power_losses =
        100 * std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |rounds| rounds.parse::<u64>().unwrap());
    for leader_first in ["off", "on"] {
        let stuck_seeds = Vec::from_iter((0..power_losses).filter(|seed| {
            let (mut harness, writers) = (Harness::new(*seed, leader_first), [1, 16, 64][*seed as usize % 3]);
            harness.append_records(writers, 3 * writers);
            harness.run_until(Duration::from_micros(Random::new(*seed).below(1000)), |_| None::<()>);
            harness.stays_stuck_after_power_loss()
        }));
        println!(
            "with leader_first {leader_first}, the partition waits after {} of {power_losses} cuts",
            stuck_seeds.len()
        );
        assert!(leader_first == "off" || stuck_seeds.is_empty(), "seeds {stuck_seeds:?}");
    }
}
