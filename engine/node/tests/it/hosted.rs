//! Shards that the test's own thread turns, as a host that sleeps in `ppoll(2)`.
#![allow(clippy::disallowed_methods)] // a host has its own clock

use crate::fixtures::poll;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::Path;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Poll, Wake, Waker};
use std::time::{Duration, Instant};
use tidelog::config::{BackEnd, Config};
use tidelog::embedded::no_machines;
use tidelog::hosting::{Next, Opening, Shard};
use tidelog::{Engine, EngineError, PartitionId};
use tidelog_io::testing::HeldFile;
use tidelog_io::wait_readable;

const BACK_ENDS: [BackEnd; 2] = [BackEnd::Uring, BackEnd::Blocking];
const P: PartitionId = PartitionId(0);

fn config(dir: &Path, back_end: BackEnd, shards: u32) -> Config {
    let mut config = Config::single(dir);
    config.apply_profile("tiny").unwrap();
    (config.io.backend, config.node.shards, config.cluster.partitions) = (back_end, shards, 2);
    config
}

/// All shards of a node, on this thread.
struct Host(Vec<Shard>);

impl Host {
    fn start(config: Config) -> (Host, Opening) {
        let (opening, shards) = Engine::hosted(config, no_machines()).unwrap();
        (Host(shards.into_iter().rev().map(|shard| shard.start().unwrap()).collect()), opening)
    }

    fn open(config: Config) -> (Host, Engine) {
        let (mut host, opening) = Host::start(config);
        let engine = host.run(opening).unwrap();
        (host, engine)
    }

    fn turn(&mut self) {
        for shard in &mut self.0 {
            if let Next::IdleUntil(time) = shard.turn(Duration::from_millis(1)) {
                wait_readable(shard.readiness(), time.min(Instant::now() + Duration::from_millis(1)));
            }
        }
    }

    fn run<T>(&mut self, future: impl Future<Output = T>) -> T {
        let mut future = pin!(future);
        loop {
            if let Poll::Ready(value) = poll(&mut future) {
                return value;
            }
            self.turn();
        }
    }

    /// Turns the first shard until it is idle and its descriptor is not readable. Returns it.
    fn idle(&mut self) -> &mut Shard {
        let shard = &mut self.0[0];
        while shard.turn(Duration::MAX) == Next::Again || is_readable(shard) {}
        shard
    }

    fn close(mut self, engine: &Engine) {
        engine.stop();
        self.run(engine.ended()).unwrap();
        assert!(self.0.iter_mut().all(|shard| shard.turn(Duration::ZERO) == Next::Ended));
    }
}

fn is_readable(shard: &Shard) -> bool {
    wait_readable(shard.readiness(), Instant::now())
}

fn payloads(config: Config, partition: PartitionId) -> Vec<bytes::Bytes> {
    let engine = Engine::open(config).unwrap();
    engine.replica(partition).read(..).wait().unwrap().into_iter().map(|record| record.payload).collect()
}

#[test]
fn hosted_shards_write_what_the_threaded_engine_reads() {
    for back_end in BACK_ENDS {
        let dir = tempfile::tempdir().unwrap();
        let (mut host, engine) = Host::open(config(dir.path(), back_end, 2));
        for partition in [0, 1] {
            assert_eq!(engine.shard_of(PartitionId(partition)), partition as u32);
            host.run(engine.replica(PartitionId(partition)).append(partition.to_string())).unwrap();
        }
        host.close(&engine);
        assert_eq!(payloads(config(dir.path(), back_end, 2), PartitionId(1)), ["1"]);
    }
}

#[test]
fn no_turn_waits_for_a_disk_that_hangs_while_the_wal_opens() {
    for back_end in BACK_ENDS {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), back_end, 1);
        Engine::open(config.clone()).unwrap().close().unwrap();
        let wal = tidelog::internal::DataDir::new(dir.path()).wal(tidelog_types::ShardId(0));
        let files =
            std::fs::read_dir(wal).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
        // The kernel may close the files of a ring a moment after the ring.
        let hold =
            |path: std::path::PathBuf| std::iter::repeat_with(|| HeldFile::hold(&path)).flatten().next();
        let held: Vec<HeldFile> = files.filter_map(hold).collect();

        let (mut host, mut opening) = Host::start(config);
        while !held.iter().any(HeldFile::is_awaited) {
            host.turn();
        }
        (0..10).for_each(|_| host.turn());
        host.idle();
        assert!(poll(&mut opening).is_pending());
        assert!(held.into_iter().all(HeldFile::release), "the turns returned while the files hung");
        let engine = host.run(opening).unwrap();
        host.close(&engine);
    }
}

#[derive(Default)]
struct Task(AtomicU32);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn a_request_wakes_the_host_through_its_descriptor_or_its_task() {
    let dir = tempfile::tempdir().unwrap();
    let (mut host, engine) = Host::open(config(dir.path(), BackEnd::Auto, 1));
    let request = || drop(engine.status());
    let shard = host.idle();
    request();
    assert!(is_readable(shard));

    let task = Arc::<Task>::default();
    host.0[0].wake_through(&Waker::from(Arc::clone(&task)));
    let shard = host.idle();
    std::thread::scope(|scope| drop(scope.spawn(request)));
    assert!(
        is_readable(shard) && task.0.load(Ordering::Relaxed) == 0,
        "another thread does not use the task"
    );
    // A helper thread of the shard may have woken it just before, through the descriptor.
    let woke_task = (0..100).any(|_| {
        let shard = host.idle();
        request();
        let woke_task = task.0.load(Ordering::Relaxed) == 1;
        assert!(woke_task || wait_readable(shard.readiness(), Instant::now() + Duration::from_secs(60)));
        woke_task
    });
    assert!(woke_task);
    host.close(&engine);
}

#[test]
fn a_host_thread_cannot_wait_for_its_node_until_the_shard_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let (host, engine) = Host::open(config(dir.path(), BackEnd::Auto, 1));
    assert!(catch_unwind(AssertUnwindSafe(|| engine.status().wait())).is_err());
    assert!(matches!(engine.join(), Err(EngineError::OwnThread)));
    host.close(&engine);
    assert!(engine.status().wait().is_err());
}

#[test]
fn a_dropped_shard_keeps_what_it_acknowledged_and_frees_the_directory() {
    for back_end in BACK_ENDS {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), back_end, 1);
        let (mut host, engine) = Host::open(config.clone());
        host.run(engine.replica(P).append("kept")).unwrap();
        let in_flight = engine.replica(P).append("in flight");
        host.turn();
        drop(host);
        let is_acknowledged = in_flight.wait().is_ok();
        assert!(matches!(engine.join(), Err(EngineError::Dropped { shard: 0 })));

        // These are dropped before their first turn, and in the middle of the recovery.
        for turns in [0, 5] {
            let (mut host, opening) = Host::start(config.clone());
            (0..turns).for_each(|_| _ = host.0[0].turn(Duration::ZERO));
            drop(host);
            assert!(matches!(opening.wait(), Err(EngineError::Dropped { shard: 0 })));
        }
        let found = payloads(config, P);
        assert!(found == ["kept", "in flight"] || found == ["kept"] && !is_acknowledged, "{found:?}");
    }
}

#[test]
fn a_node_ends_when_one_of_its_shards_is_never_started() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), BackEnd::Auto, 3);
    let (opening, shards) = Engine::hosted(config.clone(), no_machines()).unwrap();
    let mut shards = shards.into_iter();
    let mut host = Host(shards.by_ref().take(2).map(|shard| shard.start().unwrap()).collect());
    (0..3).for_each(|_| host.turn());
    host.0.pop(); // while it waits for the third
    drop(shards);
    assert!(matches!(host.run(opening), Err(EngineError::Dropped { shard: 1 })));
    drop(Engine::hosted(config, no_machines()).expect("the directory is free"));
}

#[test]
fn an_engine_that_is_opened_from_a_pinned_thread_counts_all_cores() {
    let open = |is_pinned: bool| {
        if is_pinned {
            tidelog_io::pin_to_core(tidelog_io::cores().unwrap()[0]).unwrap();
        }
        let dir = tempfile::tempdir().unwrap();
        let shards = Engine::hosted(config(dir.path(), BackEnd::Auto, 0), no_machines()).unwrap().1.len();
        // State machines are made on the shard's thread.
        let (tell, told) = std::sync::mpsc::channel();
        let machines = move |_: &tidelog::embedded::PartitionName| {
            tell.send(tidelog_io::cores().unwrap()).ok().and(None)
        };
        drop(Engine::open_with(config(dir.path(), BackEnd::Auto, 1), Box::new(machines)).unwrap());
        (shards, told.recv().unwrap())
    };
    let on_a_thread = |is_pinned| std::thread::spawn(move || open(is_pinned)).join().unwrap();
    assert_eq!(on_a_thread(true), on_a_thread(false));
}
