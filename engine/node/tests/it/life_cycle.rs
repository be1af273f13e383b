//! How a node ends inside a program, in each order in which its handles may be used and dropped.

use crate::fixtures::{config, drain, on_shard, poll};
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, mpsc};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog::embedded::no_machines;
use tidelog::embedded::{Event, PartitionName, Role};
use tidelog::errors::UnavailableReason;
use tidelog::state_machine::StateMachine;
use tidelog::{Engine, EngineError, Error, Level, PartitionId, RequestError};

const PATIENCE: Duration = Duration::from_secs(60);

fn open(dir: &TempDir) -> Engine {
    Engine::open(config(dir.path())).unwrap()
}

fn open_with(dir: &TempDir, apply: impl FnMut(&[u8]) + Send + 'static) -> Engine {
    let mut machine = Some(on_shard(apply));
    Engine::open_with(config(dir.path()), Box::new(move |_: &PartitionName| machine.take())).unwrap()
}

#[test]
fn close_waits_though_another_thread_is_in_join() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let (joining, (tell, joined)) = (engine.clone(), mpsc::channel());
    std::thread::spawn(move || tell.send(joining.join().is_ok()).unwrap());
    engine.replica(PartitionId(0)).append("a").wait().unwrap();
    engine.close().unwrap();
    // The directory is free as soon as close() is back, whoever else waited.
    let again = open(&dir);
    assert!(joined.recv_timeout(PATIENCE).unwrap());
    // Closing and joining can be repeated.
    engine.close().unwrap();
    engine.join().unwrap();
    again.close().unwrap();
}

/// Requests that are in the queue when the node ends, or that get there while it does: each is answered,
/// whichever way it ends.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn what_is_queued_when_the_node_ends_is_answered() {
    let ends: [fn(Engine); 3] = [
        |engine| engine.close().unwrap(),
        |engine| {
            engine.stop();
            engine.join().unwrap();
        },
        drop,
    ];
    let dir = TempDir::new().unwrap();
    for round in 0..30 {
        let engine = open(&dir);
        let (ended, all_ended) = mpsc::channel();
        for thread in 0..8 {
            let (partition, ended) = (engine.replica(PartitionId(0)), ended.clone());
            let mut queue = engine.request_queue(16);
            std::thread::spawn(move || {
                let mut done = Vec::new();
                loop {
                    let ends = match thread % 3 {
                        0 => partition.append("a").wait().is_err(),
                        1 => partition.read_page(.., Level::Local).wait().is_err(),
                        _ => {
                            while queue.append(&partition, 0, "b").is_ok() {}
                            done.clear();
                            queue.wait(None, &mut done);
                            done.iter().any(|d| {
                                matches!(
                                    d.outcome,
                                    Err(Error::Refused(RequestError::Unavailable {
                                        reason: UnavailableReason::Stopped,
                                        ..
                                    }))
                                )
                            })
                        }
                    };
                    if ends {
                        break;
                    }
                }
                drain(&mut queue);
                ended.send(()).unwrap();
            });
        }
        std::thread::park_timeout(Duration::from_micros(500 * round));
        ends[round as usize % 3](engine);
        for thread in 0..8 {
            all_ended
                .recv_timeout(PATIENCE)
                .unwrap_or_else(|_| panic!("round {round}: {thread} of 8 have ended"));
        }
    }
}

/// A panic on the node's thread with a full queue behind it.
#[test]
fn what_is_queued_behind_a_panic_is_answered() {
    for round in 0..5 {
        let dir = TempDir::new().unwrap();
        let engine = open_with(&dir, move |payload| assert!(payload != b"bad", "as ordered"));
        let (partition, mut queue) = (engine.replica(PartitionId(0)), engine.request_queue(10_000));
        for n in 0..10_000 {
            let payload = if n == 100 * round { "bad" } else { "good" };
            queue.append(&partition, n, payload).unwrap();
        }
        let mut done = Vec::new();
        // Give up after many consecutive waits without an answer.
        let mut idle = 0;
        while queue.in_flight() > 0 && idle < 600 {
            let before = done.len();
            queue.wait(Some(PATIENCE / 600), &mut done);
            idle = if done.len() == before { idle + 1 } else { 0 };
        }
        assert_eq!(done.len(), 10_000);
        assert!(matches!(engine.join(), Err(EngineError::Panicked { .. })));
    }
}

#[test]
fn handles_do_not_keep_the_engine_open() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let log = engine.replica(PartitionId(0));
    let mut queue = engine.request_queue(8);
    let events = engine.events(8);
    log.append("a").wait().unwrap();
    drop(engine);
    let again = open(&dir);
    let closed = |error: Error| match error {
        Error::Refused(RequestError::Unavailable { why, .. }) => assert!(why.contains("closed"), "{why}"),
        other => panic!("{other}"),
    };
    closed(log.append("b").wait().unwrap_err());
    closed(log.wait_for_leader().wait_timeout(PATIENCE).unwrap_err());
    queue.append(&log, 1, "c").unwrap();
    closed(drain(&mut queue).remove(0).outcome.unwrap_err());
    assert!(matches!(events.last(), Some(Event::Stopped { why: None })));
    again.close().unwrap();
}

#[test]
fn a_panic_in_apply_is_the_outcome_for_everybody_and_the_log_is_whole() {
    let dir = TempDir::new().unwrap();
    let engine = open_with(&dir, |payload| assert!(payload != b"bad", "a bad entry"));
    let log = engine.replica(PartitionId(0));
    log.append("good").wait().unwrap();
    // The caller that appended the entry waits for its result.
    let bad = log.append("bad").wait();
    assert!(matches!(bad, Err(Error::Unknown { .. })), "{bad:?}");
    for _ in 0..3 {
        let outcome = engine.close();
        assert!(
            matches!(&outcome, Err(EngineError::Panicked { what }) if what.contains("a bad entry")),
            "{outcome:?}"
        );
    }
    let told = log.append("more").wait().unwrap_err().to_string();
    assert!(told.contains("a bad entry"), "{told}");
    let again = open(&dir);
    let records = again.replica(PartitionId(0)).read(..).level(Level::Local).wait().unwrap();
    let payloads: Vec<_> = records.into_iter().map(|record| record.payload).collect();
    assert_eq!(payloads, ["good", "bad"]);
    again.close().unwrap();
}

/// A waker that runs its function on the waking thread, which is the shard's.
struct OnWake(Mutex<Option<Box<dyn FnOnce() + Send>>>, AtomicBool);

impl Wake for OnWake {
    fn wake(self: Arc<Self>) {
        if let Some(call) = self.0.lock().unwrap().take() {
            call();
        }
        self.1.store(true, Ordering::Release);
    }
}

/// Appends with a waker that makes this call, and waits until it was made.
fn on_wake(engine: Engine, call: impl FnOnce(Engine) + Send + 'static) {
    let log = engine.replica(PartitionId(0));
    let mut pending = Box::pin(log.append("a"));
    let woken = Arc::new(OnWake(Mutex::new(Some(Box::new(move || call(engine)))), AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&woken));
    // An answer that is there already wakes nobody: then there is nothing to test here,
    // and another append is made.
    while pending.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
        pending = Box::pin(log.append("a"));
    }
    while !woken.1.load(Ordering::Acquire) {
        std::thread::yield_now();
    }
}

/// Opens an engine as soon as the previous one has ended by itself and freed the directory.
fn open_when_free(dir: &TempDir) -> Engine {
    loop {
        match Engine::open(config(dir.path())) {
            Ok(engine) => return engine,
            Err(error) => assert!(error.to_string().contains("use"), "{error}"),
        }
        std::thread::yield_now();
    }
}

#[test]
fn the_last_drop_inside_a_waker_ends_the_engine() {
    let dir = TempDir::new().unwrap();
    on_wake(open(&dir), drop);
    open_when_free(&dir).close().unwrap();
}

#[test]
fn close_inside_a_waker_is_refused_and_the_engine_stops() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let outside = engine.clone();
    let (tell, told) = mpsc::channel();
    on_wake(engine, move |engine| tell.send(engine.close()).unwrap());
    assert!(matches!(told.recv_timeout(PATIENCE).unwrap(), Err(EngineError::OwnThread)));
    outside.join().unwrap();
}

#[test]
fn a_wait_inside_apply_says_that_it_would_never_end() {
    let dir = TempDir::new().unwrap();
    let handle = Arc::<Mutex<Option<tidelog::LocalReplica>>>::default();
    let own = Arc::clone(&handle);
    let engine = open_with(&dir, move |_| {
        if let Some(log) = own.lock().unwrap().take() {
            drop(log.append("from apply").wait());
        }
    });
    *handle.lock().unwrap() = Some(engine.replica(PartitionId(0)));
    drop(engine.replica(PartitionId(0)).append("a").wait());
    let outcome = engine.join();
    assert!(
        matches!(&outcome, Err(EngineError::Panicked { what }) if what.contains("own thread")),
        "{outcome:?}"
    );
}

#[test]
fn a_pending_answer_is_a_future_that_can_be_spawned() {
    fn spawnable<T: Future + Send + 'static>(future: T) -> T {
        future
    }
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let log = engine.replica(PartitionId(0));
    drop(spawnable(log.wait_for_leader()));
    let mut pending = Box::pin(spawnable(log.append("a")));
    let answer = loop {
        if let Poll::Ready(answer) = poll(&mut pending) {
            break answer;
        }
        std::thread::yield_now();
    };
    assert!(answer.is_ok(), "{answer:?}");
    engine.close().unwrap();
}

#[test]
fn an_opening_that_fails_says_why_and_leaves_the_directory_free() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let error = Engine::open(config(dir.path())).unwrap_err();
    assert!(matches!(&error, EngineError::Directory { why, .. } if why.contains("use")), "{error}");
    engine.close().unwrap();
    let panics =
        Box::new(|_: &PartitionName| -> Option<Box<dyn StateMachine>> { panic!("no machine today") });
    let error = Engine::open_with(config(dir.path()), panics).unwrap_err();
    assert!(matches!(&error, EngineError::Panicked { what } if what.contains("no machine today")), "{error}");
    open(&dir).close().unwrap();
}

#[test]
fn a_single_node_is_told_that_it_leads() {
    let dir = TempDir::new().unwrap();
    let engine = Engine::open_with(config(dir.path()), no_machines()).unwrap();
    let log = engine.replica(PartitionId(0));
    let leader = log.wait_for_leader().wait_timeout(PATIENCE).unwrap();
    let leadership = log.leadership().unwrap();
    assert_eq!((leadership.leader, leadership.role), (Some(leader), Role::Leader));
    assert_eq!(leader.get(), 1);
    engine.close().unwrap();
}

/// The lengths of the files of the WAL.
fn segment_lengths(dir: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let of = |entry: std::fs::DirEntry| match entry.metadata().unwrap() {
        it if it.is_dir() => segment_lengths(&entry.path()),
        it => Vec::from_iter(Some(it.len()).filter(|bytes| *bytes > 1 << 20)),
    };
    entries.flat_map(of).collect()
}

#[test]
fn an_engine_is_small_until_its_log_grows() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::single(dir.path());
    (config.node.shards, config.wal.segment_size) = (1, 32 << 20);
    for _ in 0..3 {
        Engine::open(config.clone()).unwrap().close().unwrap();
        assert!(segment_lengths(dir.path()).iter().sum::<u64>() < 32 << 20);
    }
    let engine = Engine::open(config.clone()).unwrap();
    let partition = engine.replica(PartitionId(0));
    for n in 0..64u8 {
        partition.append(vec![n; 512 << 10]).wait().unwrap();
    }
    engine.close().unwrap();
    assert!(segment_lengths(dir.path()).contains(&(32 << 20)));
    let engine = Engine::open(config).unwrap();
    assert_eq!(engine.replica(PartitionId(0)).append("a").wait().unwrap().offsets.start.0, 64);
}

/// Seed 71: the election timer of a sole voter stayed due while its vote was being written.
#[test]
fn a_single_node_sleeps_while_its_disk_delays_its_election() {
    use crate::turned::{NODE, Turned, options};
    let mut node = Turned::begin(tidelog_sim::World::new(1), options(), no_machines());
    let (began, mut turns) = (node.now(), 0);
    node.world.hang_disk(NODE, Duration::from_secs(5));
    node.until(|node| {
        turns += 1;
        assert!(turns < 1_000, "the node does not sleep");
        node.shard().is_settled().then_some(())
    });
    assert!(node.now().since(began) >= Duration::from_secs(3));
}
