//! Runs the same tests on each async runtime that can host a shard as one of its tasks.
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

const PARTITION: PartitionId = PartitionId(0);
const TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Clone, Copy)]
enum Host {
    TokioUring,
    Glommio,
}

/// Lets the test count, stall or stop the ticks of a shard.
#[derive(Default)]
struct TickControl {
    ticks: AtomicU64,
    /// Ends the shard's task without a clean shutdown, like a crash.
    kill: AtomicBool,
    /// Blocks the shard's thread for as long as it is set.
    stall: AtomicBool,
    /// Disables timers, so that a lost wakeup stalls the shard permanently instead of being masked by a timer.
    no_timers: AtomicBool,
}

impl TickControl {
    fn tick(&self, shard: &mut Shard) -> Next {
        self.ticks.fetch_add(1, SeqCst);
        while self.stall.load(SeqCst) {
            sleep(Duration::from_millis(10));
        }
        if self.kill.load(SeqCst) {
            return Next::Ended;
        }
        match shard.tick(tidelog_hosts::BUDGET) {
            Next::IdleUntil(deadline) if self.no_timers.load(SeqCst) => {
                // Move the deadline beyond the end of any test.
                Next::IdleUntil(deadline + TIMEOUT * 60)
            }
            next => next,
        }
    }
}

struct Node {
    engine: Engine,
    control: Arc<TickControl>,
    thread: JoinHandle<()>,
}

impl Node {
    /// Opens a node. `task` runs on the thread of its shard.
    fn open(
        host: Host,
        config: Config,
        task: impl AsyncFnOnce(Engine, Arc<TickControl>) + Send + 'static,
    ) -> Node {
        let (engine_future, mut shards) = tidelog::hosted(config, tidelog::embedded::no_machines()).unwrap();
        let control = Arc::<TickControl>::default();
        let task_control = control.clone();
        let tick_control = control.clone();
        let task_engine_future = engine_future.clone();
        let thread = std::thread::spawn(move || {
            let shard = shards.remove(0).start().unwrap();
            let tick = move |shard: &mut Shard| tick_control.tick(shard);
            let task = async move { task(task_engine_future.await.unwrap(), task_control).await };
            match host {
                Host::TokioUring => tokio_uring::start(async {
                    let shard_task = tokio_uring::spawn(tidelog_hosts::tokio::run_with(shard, tick));
                    task.await;
                    shard_task.await.unwrap().unwrap();
                }),
                Host::Glommio => glommio::LocalExecutor::default().run(async {
                    let shard_task = glommio::spawn_local(tidelog_hosts::glommio::run_with(shard, tick));
                    task.await;
                    shard_task.await.unwrap();
                }),
            }
        });
        Node { engine: engine_future.wait().unwrap(), control, thread }
    }

    fn close(self) {
        self.control.no_timers.store(false, SeqCst);
        self.engine.close().wait().unwrap();
        self.thread.join().unwrap();
    }
}

/// Returns the configurations of a cluster of `count` nodes that use the I/O backend `backend`.
fn configs(dir: &Path, count: u64, backend: &str) -> Vec<Config> {
    static PORT: AtomicU16 = AtomicU16::new(7301);
    // The loopback address is derived from the process id, so that concurrent test processes do not collide.
    let [_, high, middle, low] = std::process::id().to_be_bytes();
    let address = || SocketAddr::from(([127, 128 + high % 64, middle, low], PORT.fetch_add(1, SeqCst)));
    let builder =
        Config::builder("hosts").profile("tiny").set("node.create", true).set("io.backend", backend);
    let builder = (1..=count).fold(builder, |builder, id| builder.initial_member(id, address()));
    (1..=count).map(|id| builder.clone().node(id, dir.join(id.to_string())).build().unwrap()).collect()
}

fn retry_until_some<T>(mut attempt: impl FnMut() -> Option<T>) -> T {
    let started_at = Instant::now();
    loop {
        if let Some(value) = attempt() {
            return value;
        }
        assert!(started_at.elapsed() < TIMEOUT, "no attempt succeeded within the timeout");
        sleep(Duration::from_millis(10));
    }
}

/// Appends a record on whichever of `nodes` is the leader, and adds its payload to `acknowledged`. Returns the index of
/// that node.
fn append(nodes: &[Node], acknowledged: &mut Vec<String>) -> usize {
    let payload = acknowledged.len().to_string();
    let accepts_append =
        |node: &Node| node.engine.replica(PARTITION).append(payload.clone()).wait_timeout(TIMEOUT).is_ok();
    let leader = retry_until_some(|| nodes.iter().position(accepts_append));
    acknowledged.push(payload);
    leader
}

/// Waits until the log of `node` contains the `acknowledged` payloads in order. Other records may lie between them,
/// because a retried append can be duplicated.
fn assert_has_records(node: &Node, acknowledged: &[String]) {
    retry_until_some(|| {
        let records = node.engine.replica(PARTITION).read(..).wait().ok()?;
        let mut remaining = records.iter();
        acknowledged.iter().all(|payload| remaining.any(|record| record.payload == *payload)).then_some(())
    });
}

/// Kills the leader's shard if `is_killed`, and otherwise stalls it, while the other two nodes go on appending. Then
/// brings the old leader back, and checks that every node has all acknowledged records.
fn check_leader_failure(host: Host, backend: &str, is_killed: bool) {
    let dir = tempfile::tempdir().unwrap();
    let open = |config| Node::open(host, config, async |_, _| {});
    let mut configs = configs(dir.path(), 3, backend);
    let mut nodes: Vec<Node> = configs.iter().cloned().map(open).collect();
    let mut acknowledged = Vec::new();
    let leader = (0..20).map(|_| append(&nodes, &mut acknowledged)).last().unwrap();
    let mut old_leader = nodes.remove(leader);
    (if is_killed { &old_leader.control.kill } else { &old_leader.control.stall }).store(true, SeqCst);
    let started_at = Instant::now();
    (0..20).for_each(|_| _ = append(&nodes, &mut acknowledged));
    if is_killed {
        old_leader.thread.join().unwrap();
        old_leader = open(configs.remove(leader));
    } else {
        sleep(Duration::from_secs(1).saturating_sub(started_at.elapsed()));
        old_leader.control.stall.store(false, SeqCst);
    }
    nodes.push(old_leader);
    append(&nodes, &mut acknowledged);
    nodes.iter().for_each(|node| assert_has_records(node, &acknowledged));
    nodes.into_iter().for_each(Node::close);
}

/// Sends requests to a shard without timers, first from its own thread and then from another thread. Only a wakeup can
/// make the shard respond.
fn check_no_lost_wakeups(host: Host) {
    let rounds: u32 = std::env::var("TIDELOG_WAKE_UPS").map_or(1000, |text| text.parse().unwrap());
    let dir = tempfile::tempdir().unwrap();
    let (done_tx, done_rx) = std::sync::mpsc::channel();
    let node = Node::open(host, configs(dir.path(), 1, "uring").remove(0), async move |engine, control| {
        control.no_timers.store(true, SeqCst);
        for _ in 0..rounds {
            engine.status().await.unwrap();
            done_tx.send(()).unwrap();
        }
    });
    (0..rounds).for_each(|_| {
        done_rx.recv_timeout(TIMEOUT).expect("a request from the host's thread gets a response")
    });
    for _ in 0..rounds {
        node.engine.status().wait_timeout(TIMEOUT).expect("a request from another thread gets a response");
    }
    node.close();
}

fn check_idle_shard_parks(host: Host) {
    let dir = tempfile::tempdir().unwrap();
    let node = Node::open(host, configs(dir.path(), 1, "uring").remove(0), async |_, _| {});
    assert_eq!(node.engine.replica(PARTITION).leadership().unwrap().role, Role::Leader);
    // Retry, because the shard is busy at first with preallocating WAL segments. A shard that never parks ticks
    // thousands of times per second.
    retry_until_some(|| {
        let ticks_before = node.control.ticks.load(SeqCst);
        sleep(Duration::from_secs(1));
        (node.control.ticks.load(SeqCst) - ticks_before < 100).then_some(())
    });
    node.close();
}

macro_rules! tests_for_host {
    ($module:ident, $host:expr) => {
        mod $module {
            use super::*;

            #[test]
            fn killed_leader_loses_no_acknowledged_records() {
                check_leader_failure($host, "uring", /* is_killed */ true);
                check_leader_failure($host, "blocking", /* is_killed */ true);
            }

            #[test]
            fn paused_host_loses_leadership_but_no_records() {
                check_leader_failure($host, "uring", /* is_killed */ false);
            }

            #[test]
            fn no_wakeup_is_lost() {
                check_no_lost_wakeups($host);
            }

            #[test]
            fn idle_shard_parks() {
                check_idle_shard_parks($host);
            }
        }
    };
}

tests_for_host!(on_tokio_uring, Host::TokioUring);
tests_for_host!(on_glommio, Host::Glommio);
