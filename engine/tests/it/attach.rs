//! State machines that are attached to a running partition, and detached from it.

use crate::turned;
use crate::turned::{NODE, Turned, ready};
use std::io::{Cursor, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::task::{Context, Waker};
use std::time::Duration;
use tempfile::TempDir;
use tidelog::config::Config;
use tidelog::internal::transport::NoTransport;
use tidelog::internal::{Commands, Node, Options};
use tidelog::state_machine::{Applied, Fatal, SnapshotView, StateMachine};
use tidelog::{
    Detached, Engine, EngineError, Index, LocalReplica, MachineRefusal, NodeId, PartitionId, PartitionName,
    RequestError, UnavailableReason,
};
use tidelog_sim::{DiskFault, World};

/// The timeout of every wait in these tests.
const PATIENCE: Duration = Duration::from_secs(60);

/// Keeps the payloads. The result of an entry is their number.
#[derive(Clone, Default)]
struct Kept {
    payloads: Vec<Vec<u8>>,
    last: Index,
    each: Duration,
    /// Once this is set, entries take no time.
    hurry: Arc<AtomicBool>,
    /// The name of the method that is to panic.
    panics: Option<&'static str>,
    /// A restoration waits here until this is set.
    gate: Option<Arc<AtomicBool>>,
    /// Shared with the test, which reads its count to see whether this state machine still exists.
    #[allow(dead_code, reason = "its count is looked at")]
    alive: Arc<()>,
}

impl StateMachine for Kept {
    fn apply(&mut self, entry: Applied<'_>, result: &mut Vec<u8>) -> Result<(), Fatal> {
        assert!(entry.index > self.last, "an entry is applied once");
        assert!(self.panics != Some("apply"), "no more of this");
        if !self.each.is_zero() && !self.hurry.load(Ordering::SeqCst) {
            std::thread::park_timeout(self.each);
        }
        self.last = entry.index;
        self.payloads.push(entry.payload.to_vec());
        result.extend(self.payloads.len().to_string().bytes());
        Ok(())
    }
    fn snapshot(&mut self) -> std::io::Result<SnapshotView> {
        let mut bytes = self.last.get().to_le_bytes().to_vec();
        for payload in &self.payloads {
            bytes.extend((payload.len() as u64).to_le_bytes());
            bytes.extend(payload);
        }
        Ok(Box::new(Cursor::new(bytes)))
    }
    fn restore(&mut self, covered: Index, snapshot: &mut dyn Read) -> std::io::Result<()> {
        assert!(self.panics != Some("restore"), "not this snapshot");
        while self.gate.as_ref().is_some_and(|open| !open.load(Ordering::SeqCst)) {
            std::thread::yield_now();
        }
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        let (last, mut rest) = bytes.split_first_chunk::<8>().ok_or(std::io::ErrorKind::UnexpectedEof)?;
        (self.last, self.payloads) = (Index(u64::from_le_bytes(*last)), Vec::new());
        assert!(self.last <= covered);
        while let Some((len, more)) = rest.split_first_chunk::<8>() {
            let (payload, more) = more.split_at(u64::from_le_bytes(*len) as usize);
            self.payloads.push(payload.to_vec());
            rest = more;
        }
        Ok(())
    }
}

fn payload(n: u64) -> Vec<u8> {
    format!("record {n:>990}").into_bytes()
}

fn payloads(to: u64) -> Vec<Vec<u8>> {
    (0..to).map(payload).collect()
}

/// A log whose start is moved, so that only about `bytes` of it are kept.
fn short_log(bytes: u64) -> Options {
    let mut options = turned::options();
    options.retention_bytes = Some(bytes);
    options.keep.follower_bytes = 0;
    options
}

impl Turned {
    /// Appends the records with these numbers, and returns the last one's result.
    fn append(&mut self, numbers: std::ops::Range<u64>) -> Option<String> {
        let mut result = None;
        for n in numbers {
            result = self.run(self.log().append(payload(n))).unwrap().result;
        }
        result.map(|bytes| String::from_utf8(bytes.to_vec()).unwrap())
    }

    fn detach(&mut self) -> Kept {
        self.run(self.log().detach()).unwrap().downcast::<Kept>().unwrap()
    }

    fn catch_up(&mut self) {
        let log = self.log();
        self.until(|_| (log.marks().applied == log.marks().high_water).then_some(()));
    }
}

#[test]
fn one_that_comes_late_gets_everything_and_one_that_comes_back_what_it_missed() {
    let mut node = Turned::open(World::new(1), turned::options());
    assert_eq!(node.append(0..50), None);
    node.run(node.log().attach(Kept::default())).unwrap();
    node.catch_up();
    assert_eq!(node.append(50..51).as_deref(), Some("51"));
    let detached = node.run(node.log().detach()).unwrap();
    assert_eq!(detached.applied(), node.log().marks().high_water);
    assert_eq!(node.append(51..60), None);
    node.run(node.log().attach(detached)).unwrap();
    node.catch_up();
    assert_eq!(node.append(60..61).as_deref(), Some("61"));
    assert_eq!(node.detach().payloads, payloads(61));
}

#[test]
fn a_place_is_taken_once_and_whoever_is_refused_gets_the_state_machine_back() {
    let options = Options { partitions: 2, ..turned::options() };
    let mut node = Turned::open(World::new(2), options);
    let vacant = node.run(node.log().detach()).unwrap_err();
    assert_eq!(vacant.reason(), &MachineRefusal::Vacant(node.log().id()));
    assert!(vacant.into_machine().is_none());
    node.append(0..3);
    node.run(node.log().attach(Kept::default())).unwrap();
    let second = Kept { payloads: vec![b"mine".to_vec()], ..Kept::default() };
    let refused = node.run(node.log().attach(second)).unwrap_err();
    assert_eq!(refused.reason(), &MachineRefusal::Occupied(node.log().id()));
    assert_eq!(refused.into_machine().unwrap().downcast::<Kept>().unwrap().payloads, [b"mine"]);
    // The state of one log does not fit another.
    node.catch_up();
    let detached = node.run(node.log().detach()).unwrap();
    let other = node.handles.replica(PartitionId(1));
    let refused = node.run(other.attach(detached)).unwrap_err();
    assert_eq!(refused.reason(), &MachineRefusal::OtherLog(node.log().id()));
    node.run(node.log().attach(refused.into_machine().unwrap())).unwrap();
    assert_eq!(node.detach().payloads, payloads(3));
}

/// A state machine with a store of its own, which reports its applied index.
struct Durable(Index, Arc<Mutex<Vec<u64>>>);

impl StateMachine for Durable {
    fn apply(&mut self, entry: Applied<'_>, _: &mut Vec<u8>) -> Result<(), Fatal> {
        self.0 = entry.index;
        self.1.lock().unwrap().push(entry.index.get());
        Ok(())
    }
    fn snapshot(&mut self) -> std::io::Result<SnapshotView> {
        Err(std::io::Error::other("it has none"))
    }
    fn restore(&mut self, _: Index, _: &mut dyn Read) -> std::io::Result<()> {
        Err(std::io::Error::other("it takes none"))
    }
    fn applied(&self) -> Index {
        self.0
    }
}

#[test]
fn entries_that_are_gone_are_named_and_a_state_machine_that_can_do_without_them_may_come() {
    let mut node = Turned::open(World::new(3), short_log(20_000));
    node.append(0..200);
    node.run_for(Duration::from_secs(5));
    let first = node.log().marks().low_water;
    assert!(first > Index(100), "{first}");
    let refused = node.run(node.log().attach(Kept::default())).unwrap_err();
    let partition = node.log().id();
    assert_eq!(refused.reason(), &MachineRefusal::Truncated { partition, applied: Index(0), first });
    assert!(refused.to_string().contains(&format!("returns {} or more", first.prev())), "{refused}");
    let given = Arc::<Mutex<Vec<u64>>>::default();
    node.run(node.log().attach(Durable(first.prev(), Arc::clone(&given)))).unwrap();
    node.catch_up();
    assert_eq!(given.lock().unwrap()[0], first.get());
    node.run(node.log().detach()).unwrap();
    // A state machine that is ahead of the log belongs to another log.
    let ahead = node.run(node.log().attach(Durable(Index(1_000_000), given))).unwrap_err();
    assert!(matches!(ahead.reason(), MachineRefusal::Ahead { .. }), "{ahead}");
}

/// Regression: a cluster was bootstrapped anew under databases that were kept, and they skipped its first entries.
#[test]
fn an_opening_refuses_a_state_machine_that_is_ahead_of_its_log() {
    let open = |world: &World, options: Options, applied: u64| {
        let machines = move |_: &PartitionName| {
            Some(Box::new(Durable(Index(applied), Arc::default())) as Box<dyn StateMachine>)
        };
        let (transport, commands) = (Box::new(NoTransport), Commands::none());
        Node::open(&mut world.node(NODE), options, transport, commands, Box::new(machines)).map(drop)
    };
    let is_refused = |opened: Result<(), EngineError>, end: u64| {
        let said = opened.expect_err("the state machine is ahead").to_string();
        assert!(said.contains(&format!("the log of this node ends at {end}.")), "{said}");
    };
    is_refused(open(&World::new(1), turned::options(), 100), 0);

    // An initial member that still waits for the others.
    let mut initial_member = Options { replication: 2, ..turned::options() };
    initial_member.nodes.push((NodeId(2), "127.0.0.1:7201".parse().unwrap()));
    is_refused(open(&World::new(2), initial_member.clone(), 100), 0);
    open(&World::new(3), Options { joins: true, ..initial_member }, 100)
        .expect("it has lost its log, and joins");

    // An older copy of the log.
    let world = World::new(4);
    let mut node = Turned::open(world.clone(), turned::options());
    node.append(0..3);
    node.stop();
    drop(node);
    is_refused(open(&world, turned::options(), 5), 4);
    open(&world, turned::options(), 4).expect("the log has all of its entries");
}

#[test]
fn a_detached_state_machine_holds_what_it_needs_until_it_is_dropped() {
    let mut node = Turned::open(World::new(4), short_log(20_000));
    node.run(node.log().attach(Kept::default())).unwrap();
    node.append(0..10);
    let detached = node.run(node.log().detach()).unwrap();
    node.append(10..200);
    node.run_for(Duration::from_secs(5));
    assert_eq!(node.log().marks().low_water, Index(1), "a restart would need everything");
    let held_by = node.node().status().partitions[0].low_water_held_by.clone();
    assert_eq!(held_by, "detached state machine");
    node.run(node.log().attach(detached)).unwrap();
    node.catch_up();
    assert_eq!(node.detach().payloads, payloads(200));
    // That state machine was dropped, so retention alone decides.
    node.run_for(Duration::from_secs(5));
    assert!(node.log().marks().low_water > Index(100));
}

/// A snapshot continues after its state machine is detached, and the next state machine starts from it.
#[test]
fn a_snapshot_outlives_its_state_machine_and_starts_the_next_one() {
    let mut options = turned::options();
    options.keep.follower_bytes = 0;
    let mut node = Turned::open(World::new(5), options);
    node.run(node.log().attach(Kept::default())).unwrap();
    node.append(0..100);
    let mut snapshot = Box::pin(node.log().snapshot());
    let mut cx = Context::from_waker(Waker::noop());
    assert!(ready(snapshot.as_mut().poll(&mut cx)).is_none());
    node.turn();
    node.turn();
    let detached = node.run(node.log().detach()).unwrap();
    assert!(ready(snapshot.as_mut().poll(&mut cx)).is_none(), "it is still being written");
    assert_eq!(detached.holds_from(), Some(Index(1)));
    // The next state machine waits until the snapshot is there.
    node.run(node.log().attach(Kept::default())).unwrap();
    let covered = node.run(snapshot).unwrap();
    assert!(covered.index >= Index(100), "{covered:?}");
    drop(detached);
    node.append(100..120);
    node.catch_up();
    node.run_for(Duration::from_secs(5));
    assert!(node.log().marks().low_water > Index(100), "what the snapshot covers may go");
    assert_eq!(node.detach().payloads, payloads(120));
    node.run(node.log().attach(Kept::default())).unwrap();
    node.catch_up();
    assert_eq!(node.detach().payloads, payloads(120), "from the snapshot, and the entries behind it");
}

#[test]
fn one_that_comes_before_the_log_is_open_waits_and_comes_back_if_the_node_stops() {
    // The other initial members are not running.
    let address = |port| std::net::SocketAddr::from(([127, 0, 0, 1], port));
    let nodes = (1..=3).map(|id| (NodeId(id), address(7100 + id as u16).into())).collect();
    let options = Options { nodes, ..turned::options() };
    let mut node = Turned::begin(World::new(6), options, tidelog::no_machines());
    let mut attaching = Box::pin(node.log().attach(Kept::default()));
    let mut cx = Context::from_waker(Waker::noop());
    node.run_for(Duration::from_secs(5));
    assert!(ready(attaching.as_mut().poll(&mut cx)).is_none());
    node.stop();
    let refused = ready(attaching.as_mut().poll(&mut cx)).unwrap().unwrap_err();
    assert!(refused.to_string().contains("stopping") && refused.into_machine().is_some());
}

#[test]
fn one_that_is_there_stays_when_the_log_is_opened_again() {
    let world = World::new(7);
    let mut node = Turned::open(world.clone(), turned::options());
    node.append(0..20);
    node.run(node.log().attach(Kept::default())).unwrap();
    let epoch = |node: &tidelog::internal::Node| node.shard().recovery().map(|report| report.epoch);
    let before = epoch(node.node());
    world.fail_next(NODE, DiskFault::WriteError);
    let failed = node.run(node.log().append("in the log or not")).map(drop);
    assert!(failed.is_err(), "the log failed under it");
    node.until(|node| (epoch(node) != before && node.shard().is_settled()).then_some(()));
    node.append(20..22);
    let kept = node.detach().payloads;
    let own = kept.iter().filter(|kept| kept.starts_with(b"record")).cloned().collect::<Vec<_>>();
    assert_eq!(own, payloads(22));
}

fn open(dir: &TempDir) -> (Engine, LocalReplica) {
    let mut config = Config::single(dir.path());
    config.wal.segment_size = 16 << 20;
    config.wal.spare_segments = 1;
    let engine = Engine::open(config).unwrap();
    let log = engine.replica(PartitionId(0));
    (engine, log)
}

fn append_all(log: &LocalReplica, numbers: std::ops::Range<u64>) -> Vec<Option<bytes::Bytes>> {
    let pending: Vec<_> = numbers.map(|n| log.append(payload(n))).collect();
    pending.into_iter().map(|append| append.wait().unwrap().result).collect()
}

/// A partition whose beginning only a snapshot has, and no state machine.
fn with_a_snapshot(log: &LocalReplica) {
    append_all(log, 0..100);
    log.attach(Kept::default()).wait().unwrap();
    let covered = log.snapshot().wait().unwrap();
    assert!(covered.index >= Index(1));
    while log.marks().applied < log.marks().high_water {
        std::thread::yield_now();
    }
    log.snapshot().wait().unwrap();
    drop(log.detach().wait().unwrap());
    while log.marks().low_water < Index(100) {
        log.append("one more, which is a reason to look at the log").wait().unwrap();
    }
}

/// On a real node another thread restores the state machine. Appends continue meanwhile and do not wait for it.
#[test]
fn a_long_restoration_and_a_long_way_to_catch_up_hold_up_nobody() {
    let dir = TempDir::new().unwrap();
    let (engine, log) = open(&dir);
    with_a_snapshot(&log);
    let gate = Arc::<AtomicBool>::default();
    let slow = Kept { gate: Some(Arc::clone(&gate)), each: Duration::from_millis(50), ..Kept::default() };
    let hurry = Arc::clone(&slow.hurry);
    let attaching = log.attach(slow);
    let results = append_all(&log, 100..600);
    assert!(results.iter().all(Option::is_none), "it is not restored before the gate opens");
    let second = log.attach(Kept::default()).wait_timeout(Duration::from_millis(20)).unwrap_err();
    assert!(matches!(second.reason(), MachineRefusal::Late(_)), "{second}");
    gate.store(true, Ordering::SeqCst);
    attaching.wait_timeout(PATIENCE).unwrap();
    // 25 seconds of entries lie before this one.
    assert_eq!(log.append("during the catching up").wait().unwrap().result, None);
    assert!(log.marks().applied < log.marks().high_water);
    hurry.store(true, Ordering::SeqCst);
    while log.append("until it has caught up").wait().unwrap().result.is_none() {}
    let kept = log.detach().wait().unwrap().downcast::<Kept>().unwrap();
    let own = kept.payloads.iter().filter(|kept| kept.starts_with(b"record")).cloned().collect::<Vec<_>>();
    assert_eq!(own, payloads(600));
    engine.close().unwrap();
}

/// Seed 437501850: the barrier went by the index of a snapshot that the state machine did not have yet.
#[test]
fn a_read_barrier_waits_for_a_state_machine_that_is_being_restored() {
    let dir = TempDir::new().unwrap();
    let (engine, log) = open(&dir);
    with_a_snapshot(&log);
    let gate = Arc::<AtomicBool>::default();
    let attaching = log.attach(Kept { gate: Some(Arc::clone(&gate)), ..Kept::default() });
    // The shard has taken everything that came earlier when it answers the second of two appends.
    let pass_turns = |first: u64| (first..first + 2).for_each(|n| drop(append_all(&log, n..n + 1)));
    pass_turns(100);
    let mut barrier = log.read_barrier(tidelog::Level::Local);
    pass_turns(102);
    let early = std::pin::Pin::new(&mut barrier).poll(&mut Context::from_waker(Waker::noop()));
    gate.store(true, Ordering::SeqCst);
    assert!(early.is_pending(), "{early:?}");
    assert!(barrier.wait().unwrap().get() >= 100);
    attaching.wait_timeout(PATIENCE).unwrap();
    engine.close().unwrap();
}

#[test]
fn a_panic_in_a_restoration_costs_the_state_machine_and_one_in_apply_the_node() {
    let dir = TempDir::new().unwrap();
    let (engine, log) = open(&dir);
    with_a_snapshot(&log);
    let panics = |at| Kept { panics: Some(at), ..Kept::default() };
    let refused = log.attach(panics("restore")).wait().unwrap_err();
    assert!(refused.to_string().contains("not this snapshot"), "{refused}");
    assert!(matches!(refused.reason(), MachineRefusal::Snapshot { .. }) && refused.into_machine().is_none());
    // Its first entry ends the node, perhaps before these answers are there.
    drop(log.attach(panics("apply")).wait());
    drop(log.append("its first entry").wait());
    let ended = engine.join().unwrap_err();
    assert!(matches!(&ended, EngineError::Panicked { what } if what.contains("no more of this")), "{ended}");
    let late = log.attach(Kept::default()).wait().unwrap_err();
    assert!(
        matches!(
            late.reason(),
            MachineRefusal::Request(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. })
        ),
        "{late}"
    );
    assert!(late.into_machine().is_some(), "it comes back");
}

/// The end of a node waits for the thread that restores, and the state machine is gone then.
#[test]
fn a_node_that_ends_gives_up_a_state_machine_that_is_being_restored() {
    let dir = TempDir::new().unwrap();
    let (engine, log) = open(&dir);
    with_a_snapshot(&log);
    let (gate, alive) = (Arc::<AtomicBool>::default(), Arc::new(()));
    let slow = Kept { gate: Some(Arc::clone(&gate)), alive: Arc::clone(&alive), ..Kept::default() };
    let attaching = log.attach(slow);
    append_all(&log, 0..1);
    engine.stop();
    gate.store(true, Ordering::SeqCst);
    engine.join().unwrap();
    assert_eq!(Arc::strong_count(&alive), 1, "it is gone");
    // It may have been attached before the node noticed that it is to stop.
    if let Err(ended) = attaching.wait() {
        assert!(matches!(ended.reason(), MachineRefusal::Request(_)), "{ended}");
    }
    // A restore that never returns does not keep the node from ending.
    let (engine, log) = open(&dir);
    let gate = Arc::<AtomicBool>::default();
    let attaching = log.attach(Kept { gate: Some(Arc::clone(&gate)), ..Kept::default() });
    append_all(&log, 0..1);
    engine.close().unwrap();
    assert!(attaching.wait().is_err());
    gate.store(true, Ordering::SeqCst);
    let (engine, log) = open(&dir);
    log.attach(Detached::from(Kept::default())).wait().unwrap();
    engine.close().unwrap();
}
