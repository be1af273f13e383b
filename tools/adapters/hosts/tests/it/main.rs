//! The same tests on each host.
#![allow(clippy::disallowed_methods)] // these tests run in real time

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU16, AtomicU64, Ordering::SeqCst};
use std::thread::{JoinHandle, sleep};
use std::time::{Duration, Instant};
use tidelog::embedded::Role;
use tidelog::hosting::{Next, Shard};
use tidelog::{Engine, PartitionId, config::Config};

const P: PartitionId = PartitionId(0);
const LONG: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Host {
    TokioUring,
    Glommio,
}

/// The test's hold on the turns of a shard.
#[derive(Default)]
struct Control {
    turns: AtomicU64,
    kill: AtomicBool,
    stall: AtomicBool,
    /// Without timers, a lost wake-up stops the shard for good.
    no_timers: AtomicBool,
}

impl Control {
    fn turn(&self, shard: &mut Shard) -> Next {
        self.turns.fetch_add(1, SeqCst);
        while self.stall.load(SeqCst) {
            sleep(Duration::from_millis(10));
        }
        if self.kill.load(SeqCst) {
            return Next::Ended;
        }
        match shard.turn(tidelog_hosts::BUDGET) {
            Next::IdleUntil(time) if self.no_timers.load(SeqCst) => Next::IdleUntil(time + LONG * 60),
            next => next,
        }
    }
}

struct Node {
    engine: Engine,
    control: Arc<Control>,
    thread: JoinHandle<()>,
}

impl Node {
    /// Opens a node. `task` runs on the thread of its shard.
    fn open(
        host: Host,
        config: Config,
        task: impl AsyncFnOnce(Engine, Arc<Control>) + Send + 'static,
    ) -> Node {
        let (opening, mut shards) = tidelog_net::hosted(config, tidelog::embedded::no_machines()).unwrap();
        let control = Arc::<Control>::default();
        let (own, turns, opened) = (control.clone(), control.clone(), opening.clone());
        let thread = std::thread::spawn(move || {
            let shard = shards.remove(0).start().unwrap();
            let turn = move |shard: &mut Shard| turns.turn(shard);
            let task = async move { task(opened.await.unwrap(), own).await };
            match host {
                Host::TokioUring => tokio_uring::start(async {
                    let shard = tokio_uring::spawn(tidelog_hosts::tokio::run_with(shard, turn));
                    task.await;
                    shard.await.unwrap().unwrap();
                }),
                Host::Glommio => glommio::LocalExecutor::default().run(async {
                    let shard = glommio::spawn_local(tidelog_hosts::glommio::run_with(shard, turn));
                    task.await;
                    shard.await.unwrap();
                }),
            }
        });
        Node { engine: opening.wait().unwrap(), control, thread }
    }

    fn close(self) {
        self.control.no_timers.store(false, SeqCst);
        self.engine.close().unwrap();
        self.thread.join().unwrap();
    }
}

fn configs(dir: &Path, count: u64, back_end: &str) -> Vec<Config> {
    static PORT: AtomicU16 = AtomicU16::new(7301);
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let address = || SocketAddr::from(([127, 128 + high % 64, middle, low], PORT.fetch_add(1, SeqCst)));
    let base = Config::builder("hosts").profile("tiny").set("node.create", true).set("io.backend", back_end);
    let base = (1..=count).fold(base, |base, id| base.initial_member(id, address()));
    (1..=count).map(|id| base.clone().node(id, dir.join(id.to_string())).build().unwrap()).collect()
}

fn until<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let began = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(began.elapsed() < LONG, "no progress");
        sleep(Duration::from_millis(10));
    }
}

/// Appends at whichever of `nodes` leads. Returns that node.
fn append(nodes: &[Node], acknowledged: &mut Vec<String>) -> usize {
    let payload = acknowledged.len().to_string();
    let takes = |node: &Node| node.engine.replica(P).append(payload.clone()).wait_timeout(LONG).is_ok();
    let leader = until(|| nodes.iter().position(takes));
    acknowledged.push(payload);
    leader
}

fn assert_has(node: &Node, acknowledged: &[String]) {
    until(|| {
        let records = node.engine.replica(P).read(..).wait().ok()?;
        let mut found = records.iter();
        acknowledged.iter().all(|payload| found.any(|record| record.payload == *payload)).then_some(())
    });
}

fn lose_the_leader(host: Host, back_end: &str, is_killed: bool) {
    let dir = tempfile::tempdir().unwrap();
    let open = |config| Node::open(host, config, async |_, _| {});
    let mut configs = configs(dir.path(), 3, back_end);
    let mut nodes: Vec<Node> = configs.iter().cloned().map(open).collect();
    let mut acknowledged = Vec::new();
    let leader = (0..20).map(|_| append(&nodes, &mut acknowledged)).last().unwrap();
    let mut old = nodes.remove(leader);
    (if is_killed { &old.control.kill } else { &old.control.stall }).store(true, SeqCst);
    let began = Instant::now();
    (0..20).for_each(|_| _ = append(&nodes, &mut acknowledged));
    if is_killed {
        old.thread.join().unwrap();
        old = open(configs.remove(leader));
    } else {
        sleep(Duration::from_secs(1).saturating_sub(began.elapsed()));
        old.control.stall.store(false, SeqCst);
    }
    nodes.push(old);
    append(&nodes, &mut acknowledged);
    nodes.iter().for_each(|node| assert_has(node, &acknowledged));
    nodes.into_iter().for_each(Node::close);
}

fn wake_ups(host: Host) {
    let rounds: u32 = std::env::var("TIDELOG_WAKE_UPS").map_or(1000, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (tell, told) = std::sync::mpsc::channel();
    let node = Node::open(host, configs(dir.path(), 1, "uring").remove(0), async move |engine, control| {
        control.no_timers.store(true, SeqCst);
        for _ in 0..rounds {
            engine.status().await.unwrap();
            tell.send(()).unwrap();
        }
    });
    (0..rounds).for_each(|_| told.recv_timeout(LONG).expect("a request of the host's thread is answered"));
    for _ in 0..rounds {
        node.engine.status().wait_timeout(LONG).expect("a request of another thread is answered");
    }
    node.close();
}

fn parks(host: Host) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(host, configs(dir.path(), 1, "uring").remove(0), async |_, _| {});
    assert_eq!(node.engine.replica(P).leadership().unwrap().role, Role::Leader);
    // The shard first prepares its spare segments. A shard that never parks has thousands of turns in each second.
    until(|| {
        let before = node.control.turns.load(SeqCst);
        sleep(Duration::from_secs(1));
        (node.control.turns.load(SeqCst) - before < 100).then_some(())
    });
    node.close();
}

macro_rules! on {
    ($module:ident, $host:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn three_nodes_with_a_killed_leader_lose_nothing() {
                lose_the_leader($host, "uring", true);
                lose_the_leader($host, "blocking", true);
            }

            #[test]
            fn a_host_that_stops_turning_loses_only_leaderships() {
                lose_the_leader($host, "uring", false);
            }

            #[test]
            fn no_wake_up_is_lost() {
                wake_ups($host);
            }

            #[test]
            fn an_idle_shard_parks() {
                parks($host);
            }
        }
    };
}

on!(on_tokio_uring, Host::TokioUring);
on!(on_glommio, Host::Glommio);
