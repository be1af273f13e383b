//! Tests hosted shards, which have no thread of their own: the application drives them by calling `tick`. Here the
//! test's thread does so, and sleeps in `ppoll(2)`.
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
use tidelog::embedded::Opening;
use tidelog::embedded::no_machines;
use tidelog::hosting::{Next, Shard};
use tidelog::{Engine, EngineError, PartitionId};
use tidelog_io::testing::HeldFile;
use tidelog_io::wait_readable;

const BACKENDS: [BackEnd; 2] = [BackEnd::Uring, BackEnd::Blocking];
const P: PartitionId = PartitionId(0);

fn config(dir: &Path, backend: BackEnd, shards: u32) -> Config {
    let mut config = Config::single(dir);
    config.apply_profile("tiny").unwrap();
    (config.io.backend, config.node.shards, config.cluster.partitions) = (backend, shards, 2);
    config
}

/// All shards of a node, on this thread.
struct Host(Vec<Shard>);

impl Host {
    fn start(config: Config) -> (Host, Opening) {
        let (opening, shards) = tidelog::hosted(config, no_machines()).unwrap();
        (Host(shards.into_iter().rev().map(|shard| shard.start().unwrap()).collect()), opening)
    }

    fn open(config: Config) -> (Host, Engine) {
        let (mut host, opening) = Host::start(config);
        let engine = host.run(opening).unwrap();
        (host, engine)
    }

    fn tick(&mut self) {
        for shard in &mut self.0 {
            if let Next::IdleUntil(time) = shard.tick(Duration::from_millis(1)) {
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
            self.tick();
        }
    }

    /// Ticks the first shard until it is idle and its file descriptor is not readable, and returns it.
    fn run_until_idle(&mut self) -> &mut Shard {
        let shard = &mut self.0[0];
        while shard.tick(Duration::MAX) == Next::Again || is_readable(shard) {}
        shard
    }

    fn close(mut self, engine: &Engine) {
        engine.stop();
        self.run(engine.ended()).unwrap();
        assert!(self.0.iter_mut().all(|shard| shard.tick(Duration::ZERO) == Next::Ended));
    }
}

fn is_readable(shard: &Shard) -> bool {
    wait_readable(shard.readiness(), Instant::now())
}

fn payloads(config: Config, partition: PartitionId) -> Vec<bytes::Bytes> {
    let engine = tidelog::open(config).wait().unwrap();
    engine.replica(partition).read(..).wait().unwrap().into_iter().map(|record| record.payload).collect()
}

#[test]
fn hosted_shards_write_what_the_threaded_engine_reads() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let (mut host, engine) = Host::open(config(dir.path(), backend, 2));
        for partition in [0, 1] {
            assert_eq!(engine.shard_of(PartitionId(partition)), partition as u32);
            host.run(engine.replica(PartitionId(partition)).append(partition.to_string())).unwrap();
        }
        host.close(&engine);
        assert_eq!(payloads(config(dir.path(), backend, 2), PartitionId(1)), ["1"]);
    }
}

#[test]
fn tick_does_not_block_on_hung_disk_during_wal_open() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), backend, 1);
        tidelog::open(config.clone()).wait().unwrap().close().wait().unwrap();
        let wal = tidelog::internal::DataDir::new(dir.path()).wal(tidelog_types::ShardId(0));
        let files =
            std::fs::read_dir(wal).unwrap().map(|entry| entry.unwrap().path()).filter(|path| path.is_file());
        // Take a file lease on each file, so that opening it blocks as on a hung disk. This is retried, because the
        // kernel may close the files of the previous io_uring instance shortly after the ring itself.
        let hold =
            |path: std::path::PathBuf| std::iter::repeat_with(|| HeldFile::hold(&path)).flatten().next();
        let blocked_files: Vec<HeldFile> = files.filter_map(hold).collect();

        let (mut host, mut opening) = Host::start(config);
        while !blocked_files.iter().any(HeldFile::has_blocked_open) {
            host.tick();
        }
        (0..10).for_each(|_| host.tick());
        host.run_until_idle();
        assert!(poll(&mut opening).is_pending());
        assert!(
            blocked_files.into_iter().all(HeldFile::release),
            "the ticks returned while the files were blocked"
        );
        let engine = host.run(opening).unwrap();
        host.close(&engine);
    }
}

/// Stands in for an async task, and counts how often it is woken.
#[derive(Default)]
struct Task(AtomicU32);

impl Wake for Task {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

#[test]
fn request_wakes_host_through_descriptor_or_task() {
    let dir = tempfile::tempdir().unwrap();
    let (mut host, engine) = Host::open(config(dir.path(), BackEnd::Auto, 1));
    let request = || drop(engine.status());
    let shard = host.run_until_idle();
    request();
    assert!(is_readable(shard));

    let task = Arc::<Task>::default();
    host.0[0].wake_through(&Waker::from(Arc::clone(&task)));
    let shard = host.run_until_idle();
    std::thread::scope(|scope| drop(scope.spawn(request)));
    assert!(
        is_readable(shard) && task.0.load(Ordering::Relaxed) == 0,
        "another thread does not use the task"
    );
    // One of the shard's helper threads may have woken the shard just before, through the descriptor.
    let woke_task = (0..100).any(|_| {
        let shard = host.run_until_idle();
        request();
        let woke_task = task.0.load(Ordering::Relaxed) == 1;
        assert!(woke_task || wait_readable(shard.readiness(), Instant::now() + Duration::from_secs(60)));
        woke_task
    });
    assert!(woke_task);
    host.close(&engine);
}

#[test]
fn host_thread_cannot_block_on_its_running_node() {
    let dir = tempfile::tempdir().unwrap();
    let (host, engine) = Host::open(config(dir.path(), BackEnd::Auto, 1));
    assert!(catch_unwind(AssertUnwindSafe(|| engine.status().wait())).is_err());
    assert!(matches!(engine.ended().wait(), Err(EngineError::OwnThread)));
    host.close(&engine);
    assert!(engine.status().wait().is_err());
}

#[test]
fn dropped_shard_keeps_acknowledged_records_and_unlocks_directory() {
    for backend in BACKENDS {
        let dir = tempfile::tempdir().unwrap();
        let config = config(dir.path(), backend, 1);
        let (mut host, engine) = Host::open(config.clone());
        host.run(engine.replica(P).append("kept")).unwrap();
        let in_flight = engine.replica(P).append("in flight");
        host.tick();
        drop(host);
        let is_acknowledged = in_flight.wait().is_ok();
        assert!(matches!(engine.ended().wait(), Err(EngineError::Dropped { shard: 0 })));

        // Drop the shard before its first tick, and in the middle of recovery.
        for ticks in [0, 5] {
            let (mut host, opening) = Host::start(config.clone());
            (0..ticks).for_each(|_| _ = host.0[0].tick(Duration::ZERO));
            drop(host);
            assert!(matches!(opening.wait(), Err(EngineError::Dropped { shard: 0 })));
        }
        let stored_payloads = payloads(config, P);
        assert!(
            stored_payloads == ["kept", "in flight"] || stored_payloads == ["kept"] && !is_acknowledged,
            "{stored_payloads:?}"
        );
    }
}

#[test]
fn node_exits_when_shard_is_never_started() {
    let dir = tempfile::tempdir().unwrap();
    let config = config(dir.path(), BackEnd::Auto, 3);
    let (opening, shards) = tidelog::hosted(config.clone(), no_machines()).unwrap();
    let mut shards = shards.into_iter();
    let mut host = Host(shards.by_ref().take(2).map(|shard| shard.start().unwrap()).collect());
    (0..3).for_each(|_| host.tick());
    host.0.pop(); // drops the second shard while it waits for the third
    drop(shards);
    assert!(matches!(host.run(opening), Err(EngineError::Dropped { shard: 1 })));
    drop(tidelog::hosted(config, no_machines()).expect("the directory is unlocked"));
}

#[test]
fn engine_opened_from_pinned_thread_sees_all_cores() {
    let open = |is_pinned: bool| {
        if is_pinned {
            tidelog_io::pin_to_core(tidelog_io::cores().unwrap()[0]).unwrap();
        }
        let dir = tempfile::tempdir().unwrap();
        // A shard count of 0 means "auto", which depends on the number of usable cores.
        let shard_count =
            tidelog::hosted(config(dir.path(), BackEnd::Auto, 0), no_machines()).unwrap().1.len();
        // State machines are created on the shard's thread.
        let (sender, receiver) = std::sync::mpsc::channel();
        let machines = move |_: &tidelog::embedded::PartitionName| {
            sender.send(tidelog_io::cores().unwrap()).ok().and(None)
        };
        drop(tidelog::open_with(config(dir.path(), BackEnd::Auto, 1), Box::new(machines)).wait().unwrap());
        (shard_count, receiver.recv().unwrap())
    };
    let open_on_new_thread = |is_pinned| std::thread::spawn(move || open(is_pinned)).join().unwrap();
    assert_eq!(open_on_new_thread(true), open_on_new_thread(false));
}
