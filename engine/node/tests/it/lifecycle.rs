//! Tests how an embedded node shuts down, for each order in which its handles may be used and dropped.

use crate::fixtures::{config, drain, on_shard_state_machine, poll};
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
use tidelog::{ConsistencyLevel, Engine, EngineError, Error, PartitionId, RequestError};

const TIMEOUT: Duration = Duration::from_secs(60);

fn open(dir: &TempDir) -> Engine {
    tidelog::open(config(dir.path())).wait().unwrap()
}

fn open_with(dir: &TempDir, apply: impl FnMut(&[u8]) + Send + 'static) -> Engine {
    let mut machine = Some(on_shard_state_machine(apply));
    tidelog::open_with(config(dir.path()), Box::new(move |_: &PartitionName| machine.take())).wait().unwrap()
}

#[test]
fn close_waits_while_another_thread_joins() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let joining_engine = engine.clone();
    let (sender, join_receiver) = mpsc::channel();
    std::thread::spawn(move || sender.send(joining_engine.ended().wait().is_ok()).unwrap());
    engine.replica(PartitionId(0)).append("a").wait().unwrap();
    engine.close().wait().unwrap();
    // The directory is unlocked as soon as `close` returns, even if another thread was waiting too.
    let reopened = open(&dir);
    assert!(join_receiver.recv_timeout(TIMEOUT).unwrap());
    // Closing and joining can be repeated.
    engine.close().wait().unwrap();
    engine.ended().wait().unwrap();
    reopened.close().wait().unwrap();
}

/// Every request that is queued when the node shuts down, or that arrives during the shutdown, gets a response, however
/// the node is stopped.
#[test]
#[ignore = "a stress test: `.ci/long` runs it"]
fn requests_queued_at_shutdown_get_responses() {
    let stop_methods: [fn(Engine); 3] = [
        |engine| engine.close().wait().unwrap(),
        |engine| {
            engine.stop();
            engine.ended().wait().unwrap();
        },
        drop,
    ];
    let dir = TempDir::new().unwrap();
    for round in 0..30 {
        let engine = open(&dir);
        let (finished_tx, finished_rx) = mpsc::channel();
        for thread in 0..8 {
            let partition = engine.replica(PartitionId(0));
            let finished_tx = finished_tx.clone();
            let mut queue = engine.request_queue(16);
            std::thread::spawn(move || {
                let mut completions = Vec::new();
                loop {
                    let is_stopped = match thread % 3 {
                        0 => partition.append("a").wait().is_err(),
                        1 => partition.read_page(.., ConsistencyLevel::Local).wait().is_err(),
                        _ => {
                            while queue.append(&partition, 0, "b").is_ok() {}
                            completions.clear();
                            queue.wait(None, &mut completions);
                            completions.iter().any(|completion| {
                                matches!(
                                    completion.outcome,
                                    Err(Error::Rejected(RequestError::Unavailable {
                                        reason: UnavailableReason::Stopped,
                                        ..
                                    }))
                                )
                            })
                        }
                    };
                    if is_stopped {
                        break;
                    }
                }
                drain(&mut queue);
                finished_tx.send(()).unwrap();
            });
        }
        std::thread::park_timeout(Duration::from_micros(500 * round));
        stop_methods[round as usize % 3](engine);
        for thread in 0..8 {
            finished_rx
                .recv_timeout(TIMEOUT)
                .unwrap_or_else(|_| panic!("round {round}: {thread} of 8 threads have finished"));
        }
    }
}

/// The node's thread panics while its queue is full of later requests.
#[test]
fn requests_queued_after_panic_get_responses() {
    for round in 0..5 {
        let dir = TempDir::new().unwrap();
        let engine = open_with(&dir, move |payload| assert!(payload != b"bad", "deliberate panic"));
        let partition = engine.replica(PartitionId(0));
        let mut queue = engine.request_queue(10_000);
        for n in 0..10_000 {
            let payload = if n == 100 * round { "bad" } else { "good" };
            queue.append(&partition, n, payload).unwrap();
        }
        let mut completions = Vec::new();
        // Give up after many consecutive waits without a response.
        let mut idle_waits = 0;
        while queue.in_flight() > 0 && idle_waits < 600 {
            let count_before = completions.len();
            queue.wait(Some(TIMEOUT / 600), &mut completions);
            idle_waits = if completions.len() == count_before { idle_waits + 1 } else { 0 };
        }
        assert_eq!(completions.len(), 10_000);
        assert!(matches!(engine.ended().wait(), Err(EngineError::Panicked { .. })));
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
    let reopened = open(&dir);
    let assert_closed = |error: Error| match error {
        Error::Rejected(RequestError::Unavailable { message: reason, .. }) => {
            assert!(reason.contains("closed"), "{reason}")
        }
        other => panic!("{other}"),
    };
    assert_closed(log.append("b").wait().unwrap_err());
    assert_closed(log.wait_for_leader().wait_timeout(TIMEOUT).unwrap_err());
    queue.append(&log, 1, "c").unwrap();
    assert_closed(drain(&mut queue).remove(0).outcome.unwrap_err());
    assert!(matches!(events.last(), Some(Event::Stopped { reason: None })));
    reopened.close().wait().unwrap();
}

#[test]
fn panic_in_apply_reaches_all_callers_and_leaves_log_intact() {
    let dir = TempDir::new().unwrap();
    let engine = open_with(&dir, |payload| assert!(payload != b"bad", "a bad entry"));
    let log = engine.replica(PartitionId(0));
    log.append("good").wait().unwrap();
    // The caller that appended the entry waits for its result.
    let bad_result = log.append("bad").wait();
    assert!(matches!(bad_result, Err(Error::Unknown { .. })), "{bad_result:?}");
    for _ in 0..3 {
        let outcome = engine.close().wait();
        assert!(
            matches!(&outcome, Err(EngineError::Panicked { message }) if message.contains("a bad entry")),
            "{outcome:?}"
        );
    }
    let error_text = log.append("more").wait().unwrap_err().to_string();
    assert!(error_text.contains("a bad entry"), "{error_text}");
    let reopened = open(&dir);
    let records =
        reopened.replica(PartitionId(0)).read(..).consistency(ConsistencyLevel::Local).wait().unwrap();
    let payloads: Vec<_> = records.into_iter().map(|record| record.payload).collect();
    assert_eq!(payloads, ["good", "bad"]);
    reopened.close().wait().unwrap();
}

/// A waker that runs its function on the waking thread, which is the shard's, and then sets its flag.
struct OnWake(Mutex<Option<Box<dyn FnOnce() + Send>>>, AtomicBool);

impl Wake for OnWake {
    fn wake(self: Arc<Self>) {
        if let Some(call) = self.0.lock().unwrap().take() {
            call();
        }
        self.1.store(true, Ordering::Release);
    }
}

/// Appends with a waker that runs `call`, and waits until it has run.
fn on_wake(engine: Engine, call: impl FnOnce(Engine) + Send + 'static) {
    let log = engine.replica(PartitionId(0));
    let mut pending = Box::pin(log.append("a"));
    let woken = Arc::new(OnWake(Mutex::new(Some(Box::new(move || call(engine)))), AtomicBool::new(false)));
    let waker = Waker::from(Arc::clone(&woken));
    // A response that is already available does not invoke the waker, so append again in that case.
    while pending.as_mut().poll(&mut Context::from_waker(&waker)).is_ready() {
        pending = Box::pin(log.append("a"));
    }
    while !woken.1.load(Ordering::Acquire) {
        std::thread::yield_now();
    }
}

/// Opens an engine as soon as the previous one has exited by itself and unlocked the directory.
fn open_when_free(dir: &TempDir) -> Engine {
    loop {
        match tidelog::open(config(dir.path())).wait() {
            Ok(engine) => return engine,
            Err(error) => assert!(error.to_string().contains("use"), "{error}"),
        }
        std::thread::yield_now();
    }
}

#[test]
fn last_drop_inside_waker_stops_engine() {
    let dir = TempDir::new().unwrap();
    on_wake(open(&dir), drop);
    open_when_free(&dir).close().wait().unwrap();
}

#[test]
fn close_inside_waker_is_rejected_and_engine_stops() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let outside_handle = engine.clone();
    let (sender, receiver) = mpsc::channel();
    on_wake(engine, move |engine| sender.send(engine.close().wait()).unwrap());
    assert!(matches!(receiver.recv_timeout(TIMEOUT).unwrap(), Err(EngineError::OwnThread)));
    outside_handle.ended().wait().unwrap();
}

#[test]
fn wait_inside_apply_panics_instead_of_deadlocking() {
    let dir = TempDir::new().unwrap();
    let handle = Arc::<Mutex<Option<tidelog::LocalReplica>>>::default();
    let state_machine_handle = Arc::clone(&handle);
    let engine = open_with(&dir, move |_| {
        if let Some(log) = state_machine_handle.lock().unwrap().take() {
            drop(log.append("from apply").wait());
        }
    });
    *handle.lock().unwrap() = Some(engine.replica(PartitionId(0)));
    drop(engine.replica(PartitionId(0)).append("a").wait());
    let outcome = engine.ended().wait();
    assert!(
        matches!(&outcome, Err(EngineError::Panicked { message }) if message.contains("own thread")),
        "{outcome:?}"
    );
}

#[test]
fn pending_response_is_spawnable_future() {
    fn spawnable<T: Future + Send + 'static>(future: T) -> T {
        future
    }
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let log = engine.replica(PartitionId(0));
    drop(spawnable(log.wait_for_leader()));
    let mut pending = Box::pin(spawnable(log.append("a")));
    let result = loop {
        if let Poll::Ready(result) = poll(&mut pending) {
            break result;
        }
        std::thread::yield_now();
    };
    assert!(result.is_ok(), "{result:?}");
    engine.close().wait().unwrap();
}

#[test]
fn failed_open_reports_reason_and_unlocks_directory() {
    let dir = TempDir::new().unwrap();
    let engine = open(&dir);
    let error = tidelog::open(config(dir.path())).wait().unwrap_err();
    assert!(matches!(&error, EngineError::Directory { reason, .. } if reason.contains("use")), "{error}");
    engine.close().wait().unwrap();
    let panicking_factory =
        Box::new(|_: &PartitionName| -> Option<Box<dyn StateMachine>> { panic!("no machine today") });
    let error = tidelog::open_with(config(dir.path()), panicking_factory).wait().unwrap_err();
    assert!(
        matches!(&error, EngineError::Panicked { message } if message.contains("no machine today")),
        "{error}"
    );
    open(&dir).close().wait().unwrap();
}

#[test]
fn single_node_reports_itself_as_leader() {
    let dir = TempDir::new().unwrap();
    let engine = tidelog::open_with(config(dir.path()), no_machines()).wait().unwrap();
    let log = engine.replica(PartitionId(0));
    let leader = log.wait_for_leader().wait_timeout(TIMEOUT).unwrap();
    let leadership = log.leadership().unwrap();
    assert_eq!((leadership.leader, leadership.role), (Some(leader), Role::Leader));
    assert_eq!(leader.get(), 1);
    engine.close().wait().unwrap();
}

/// The lengths of the WAL's segments, which are taken to be all files larger than 1 MiB below `dir`.
fn segment_lengths(dir: &Path) -> Vec<u64> {
    let entries = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap());
    let lengths = |entry: std::fs::DirEntry| match entry.metadata().unwrap() {
        metadata if metadata.is_dir() => segment_lengths(&entry.path()),
        metadata => Vec::from_iter(Some(metadata.len()).filter(|bytes| *bytes > 1 << 20)),
    };
    entries.flat_map(lengths).collect()
}

#[test]
fn engine_uses_little_disk_until_log_grows() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = Config::single(dir.path());
    (config.node.shards, config.wal.segment_size) = (1, 16 << 20);
    for _ in 0..3 {
        tidelog::open(config.clone()).wait().unwrap().close().wait().unwrap();
        let lengths = segment_lengths(dir.path());
        assert!(lengths.len() <= 5 && lengths.iter().all(|bytes| *bytes < 9 << 20), "{lengths:?}");
    }
    let engine = tidelog::open(config.clone()).wait().unwrap();
    let partition = engine.replica(PartitionId(0));
    for n in 0..200u8 {
        partition.append(vec![n; 512 << 10]).wait().unwrap();
    }
    engine.close().wait().unwrap();
    assert!(segment_lengths(dir.path()).contains(&(16 << 20)));
    let engine = tidelog::open(config).wait().unwrap();
    assert_eq!(engine.replica(PartitionId(0)).append("a").wait().unwrap().offsets.start.0, 200);
}

/// Regression test (seed 71): the election timer of a sole voter stayed due while its vote was being written.
#[test]
fn single_node_sleeps_while_disk_delays_election() {
    use crate::sim_node::{NODE, SimNode, options};
    let mut node = SimNode::start(tidelog_sim::World::new(1), options(), no_machines());
    let started_at = node.now();
    let mut ticks = 0;
    node.world.hang_disk(NODE, Duration::from_secs(5));
    node.run_until(|node| {
        ticks += 1;
        assert!(ticks < 1_000, "the node does not sleep");
        node.shard().is_settled().then_some(())
    });
    assert!(node.now().since(started_at) >= Duration::from_secs(3));
}
