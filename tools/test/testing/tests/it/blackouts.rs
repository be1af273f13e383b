//! Three nodes lose their power while their disks write. Their segments are tiny, because each opening reads a whole one.

use super::*;
use std::collections::VecDeque;
use std::task::{Context, Poll, Waker};
use tidelog::config::Config;
use tidelog::internal::{Options, engine::commands};
use tidelog::{Appended, LocalReplica, Offset, Pending};
use tidelog_net::internal::NetTransport;
use tidelog_sim::{CrashPoint, World};
use tidelog_testing::internal::{SimNodes, SimProcess, net_options};

const NODES: [u64; 3] = [1, 2, 3];
const PATIENCE: Duration = Duration::from_secs(20);

struct Site {
    world: World,
    nodes: SimNodes,
    leader_first: &'static str,
    sent: VecDeque<(Pending<Appended>, String)>,
    acknowledged: Vec<(Offset, String)>,
}

impl Site {
    fn new(seed: u64, leader_first: &'static str) -> Site {
        let world = World::new(seed);
        let mut site = Site {
            nodes: SimNodes::new(&world),
            world,
            leader_first,
            sent: VecDeque::new(),
            acknowledged: Vec::new(),
        };
        NODES.into_iter().for_each(|node| site.start(node));
        site.until(Duration::from_secs(2), |_| None::<()>);
        site
    }

    fn start(&mut self, node: u64) {
        let config =
            Config::builder("test").node(node, "/data").set("node.create", true).set("node.shards", 1);
        let config =
            NODES.iter().fold(config, |it, id| it.initial_member(*id, self.world.address(*id, 7100)));
        let config = config
            .set("cluster.partitions", 1)
            .set("cluster.replication", 3)
            .set("replication.leader_first", self.leader_first);
        let mut config = config.build().unwrap();
        (config.wal.segment_size, config.wal.batch_max) = (648 << 10, 256 << 10);
        let (io, options) = (self.world.node(node), Options::from(&config));
        let (sender, commands) = commands(options.limits.inbox, tidelog_io::Io::waker(&io));
        let mut process = SimProcess { shards: Vec::new(), handles: Some(sender.handles().seeded(node)) };
        let transport = Box::new(NetTransport::new(net_options(&options)));
        process
            .open_shard(Box::new(io), options, transport, commands, tidelog::embedded::no_machines())
            .unwrap();
        self.nodes.running.insert(node, process);
    }

    fn until<T>(&mut self, time: Duration, mut look: impl FnMut(&SimNodes) -> Option<T>) -> Option<T> {
        let limit = self.world.now() + time.as_nanos() as u64;
        loop {
            let seen = look(&self.nodes);
            if seen.is_some() || matches!(self.nodes.step(limit, &mut |_| None), Ok(false)) {
                return seen;
            }
        }
    }

    fn run<T>(&mut self, work: impl Future<Output = T>) -> T {
        let (mut work, mut cx) = (std::pin::pin!(work), Context::from_waker(Waker::noop()));
        self.until(PATIENCE, |_| {
            if let Poll::Ready(done) = work.as_mut().poll(&mut cx) { Some(done) } else { None }
        })
        .unwrap()
    }

    fn leader(&mut self) -> Option<(u64, LocalReplica)> {
        self.until(PATIENCE, |nodes| {
            let (id, process) = nodes
                .running
                .iter()
                .find(|(_, it)| it.node().shard().replica(P).is_some_and(|it| it.is_leader()))?;
            Some((*id, process.handles.as_ref()?.replica(P)))
        })
    }

    /// Appends records of 1 KiB. The last of each writer stays in flight.
    fn load(&mut self, writers: usize, records: usize) {
        let (_, log) = self.leader().unwrap();
        for number in 0..records {
            self.await_answers(writers - 1);
            let record = format!("{number:08}").repeat(128);
            self.sent.push_back((log.append(record.clone()), record));
        }
    }

    fn await_answers(&mut self, left: usize) {
        while self.sent.len() > left
            && let Some((append, record)) = self.sent.pop_front()
        {
            let done = self.run(append);
            self.acknowledged.extend(done.ok().map(|done| (done.offsets.start, record)));
        }
    }

    /// Cuts the power, and returns whether the partition then waits for an operator. Only an entry that is torn on a majority,
    /// and whole nowhere, may cause that.
    fn waits_after_a_cut(mut self) -> bool {
        NODES.into_iter().for_each(|node| self.nodes.cut_power(node));
        NODES.into_iter().for_each(|node| self.start(node));
        self.await_answers(0);
        let Some((_, log)) = self.leader() else {
            let marks = NODES.map(|id| self.nodes.running[&id].node().shard().replica(P).unwrap().marks());
            let whole = marks.iter().map(|it| it.whole).max().unwrap();
            assert!(
                marks.iter().filter(|it| it.whole == whole && it.last > whole).count() >= 2,
                "the replicas could decide: {marks:?}"
            );
            return true;
        };
        let records = self.run(log.read(..).level(Level::Linearizable).all()).unwrap();
        assert!(
            !self.acknowledged.is_empty()
                && self.acknowledged.iter().all(|(at, sent)| records[at.0 as usize].payload == *sent)
        );
        false
    }
}

#[test]
fn a_blackout_that_tears_two_copies_needs_an_operator_unless_leaders_write_first() {
    let waits = |leader_first, seed| {
        let mut site = Site::new(seed, leader_first);
        site.load(1, 1);
        site.until(Duration::from_secs(1), |_| None::<()>);
        let (leader, _) = site.leader().unwrap();
        // The next write of each follower lacks its second sector.
        NODES
            .into_iter()
            .filter(|id| *id != leader)
            .for_each(|id| site.world.crash_at(id, site.world.disk_ops(id), CrashPoint::Sectors(!2)));
        site.load(1, 1);
        let world = site.world.clone();
        site.until(PATIENCE, |_| NODES.iter().all(|id| world.is_up(*id) == (*id == leader)).then_some(()))
            .unwrap();
        site.waits_after_a_cut()
    };
    assert_eq!(
        ["off", "on"].map(|leader_first| (0..20).any(|seed| waits(leader_first, seed))),
        [true, false]
    );
}

/// `TIDELOG_TEST_ROUNDS=100` makes 10,000 cuts with each setting, and `--nocapture` shows the counts.
#[test]
#[ignore = "a search"]
fn blackouts_at_any_moment_lose_nothing() {
    let cuts = 100 * std::env::var("TIDELOG_TEST_ROUNDS").map_or(1, |it| it.parse::<u64>().unwrap());
    for leader_first in ["off", "on"] {
        let waits = Vec::from_iter((0..cuts).filter(|seed| {
            let (mut site, writers) = (Site::new(*seed, leader_first), [1, 16, 64][*seed as usize % 3]);
            site.load(writers, 3 * writers);
            site.until(Duration::from_micros(Random::new(*seed).below(1000)), |_| None::<()>);
            site.waits_after_a_cut()
        }));
        println!(
            "with leader_first {leader_first}, the partition waits after {} of {cuts} cuts",
            waits.len()
        );
        assert!(leader_first == "off" || waits.is_empty(), "seeds {waits:?}");
    }
}
