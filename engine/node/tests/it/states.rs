//! States on disk and the failures of state machines, on a simulated single node.

use crate::turned::{self, NODE, Turned};
use std::io::{Cursor, Read};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;
use tidelog::embedded::{MachineFactory, RecoveryReason};
use tidelog::internal::Options;
use tidelog::positions::Index;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog::writes::{Sequence, SessionKey, SessionRef};
use tidelog::{EngineError, Error, Level, Offset, PartitionId, RequestError};
use tidelog_sim::{DiskFault, World};

const SECOND: Duration = Duration::from_secs(1);

/// The number of records of a state, and its last entry.
#[derive(Clone, Copy, Default)]
struct Count {
    records: u64,
    at: Option<Applied>,
}

/// Everything of a state machine that outlasts its process, and what a test tells it.
#[derive(Default)]
pub(crate) struct Shared {
    in_memory: bool,
    visible: Count,
    flushed: Count,
    calls: Vec<&'static str>,
    pub(crate) longest_batch: usize,
    /// The next call of this name fails so.
    fails: Option<(&'static str, MachineError)>,
    /// Calls of this name wait.
    waits: Option<&'static str>,
    pub(crate) panics: Option<&'static str>,
}

/// Counts records. The result of an entry is their number.
#[derive(Clone, Default)]
pub(crate) struct Store(pub(crate) Arc<(Mutex<Shared>, Condvar)>);

impl Store {
    pub(crate) fn in_memory() -> Store {
        let store = Store::default();
        store.shared().in_memory = true;
        store
    }

    pub(crate) fn shared(&self) -> MutexGuard<'_, Shared> {
        self.0.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    fn call(&self, name: &'static str) -> Result<MutexGuard<'_, Shared>> {
        let mut shared = self.shared();
        shared.calls.push(name);
        self.0.1.notify_all();
        assert!(shared.panics != Some(name), "no more of this");
        let mut shared = self.0.1.wait_while(shared, |it| it.waits == Some(name)).unwrap();
        shared.fails.take_if(|(call, _)| *call == name).map_or(Ok(shared), |(_, error)| Err(error))
    }

    pub(crate) fn calls(&self, name: &str) -> usize {
        self.shared().calls.iter().filter(|call| **call == name).count()
    }

    /// Makes the calls of this name wait from now on, and forgets the earlier calls.
    pub(crate) fn hold(&self, name: &'static str) {
        let mut shared = self.shared();
        (shared.waits, shared.calls) = (Some(name), Vec::new());
    }

    pub(crate) fn await_call(&self, name: &'static str) {
        drop(self.0.1.wait_while(self.shared(), |it| !it.calls.contains(&name)).unwrap());
    }

    pub(crate) fn release(&self) {
        self.shared().waits = None;
        self.0.1.notify_all();
    }

    /// The state machine of partition 0.
    pub(crate) fn factory(&self) -> MachineFactory {
        let store = self.clone();
        tidelog::machines(move |name| (name.id == PartitionId(0)).then(|| store.clone()))
    }
}

impl StateMachine for Store {
    fn open(&mut self) -> Result<Stored> {
        let mut shared = self.call("open")?;
        shared.visible = if shared.in_memory { Count::default() } else { shared.flushed };
        Ok(if shared.in_memory {
            Stored::InMemory
        } else {
            shared.visible.at.map_or(Stored::Empty, Stored::At)
        })
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        let mut shared = self.call("apply")?;
        shared.longest_batch = shared.longest_batch.max(batch.len());
        for entry in batch {
            assert_eq!(entry.offsets.start.0, shared.visible.records, "each record is applied once");
            shared.visible = Count { records: entry.offsets.end.0, at: Some(entry.applied()) };
            results.set(entry, shared.visible.records.to_string());
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        let mut shared = self.call("flush")?;
        shared.flushed = shared.visible;
        Ok(())
    }

    fn snapshot(&mut self) -> std::io::Result<Snapshot> {
        let records = self.call("snapshot").unwrap().visible.records;
        Ok(Box::new(Cursor::new(records.to_le_bytes()).chain(self.clone())))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut records = [0; 8];
        snapshot.read_exact(&mut records)?;
        self.call("install")?.visible = Count { records: u64::from_le_bytes(records), at: Some(at) };
        Ok(())
    }

    fn query(&self, _: &[u8], answer: &mut Vec<u8>) -> bool {
        answer.extend(self.call("query").unwrap().visible.records.to_string().bytes());
        true
    }

    fn removed(self: Box<Self>) {
        drop(self.call("removed"));
    }
}

/// The end of a snapshot.
impl Read for Store {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        drop(self.call("read"));
        Ok(0)
    }
}

fn options() -> Options {
    let mut options = turned::options();
    options.keep.snapshot_every = 20_000;
    options
}

/// Opens a node whose state is on disk.
fn on_disk(seed: u64, options: Options) -> (Turned, Store) {
    let store = Store::default();
    (Turned::open_with(World::new(seed), options, store.factory()), store)
}

impl Turned {
    /// Appends records of 1,000 bytes one by one, and returns the last result.
    fn append(&mut self, count: u64) -> String {
        let results = (0..count).map(|_| self.run(self.log().append(vec![7; 1000])).unwrap().result);
        String::from_utf8(results.last().unwrap().unwrap().into()).unwrap()
    }

    /// Trims, and waits until the entries are released.
    fn trim(&mut self, before: u64) {
        self.run(self.log().trim(Offset(before))).unwrap();
        self.run_for(2 * SECOND);
    }

    /// Cuts the power, and begins another process.
    fn restart(self, options: Options, store: &Store) -> Turned {
        let world = self.world.clone();
        world.crash(NODE);
        drop(self);
        store.shared().calls.clear();
        Turned::begin(world, options, store.factory())
    }

    fn settled(mut self) -> Turned {
        self.until(|node| node.shard().is_settled().then_some(()));
        self
    }

    fn snapshots(&self) -> Vec<(String, u64)> {
        self.world.files(NODE).into_iter().filter(|(path, _)| path.contains("/snap/0/")).collect()
    }

    /// Expects the end of the node, because its state machine does not fit its log.
    fn is_refused(&mut self, words: &str) {
        let error = self.end();
        let is_of_state = matches!(error, EngineError::Recovery { reason: RecoveryReason::StateMachine, .. });
        assert!(is_of_state && error.to_string().contains(words), "{error}");
    }
}

#[test]
fn a_state_on_disk_is_flushed_and_never_copied() {
    let (mut node, store) = on_disk(1, options());
    node.append(110);
    node.run_for(2 * SECOND);
    let flushed = store.shared().flushed.records;
    node.trim(flushed);
    let (marks, flushed) = (node.log().marks(), store.shared().flushed.at.unwrap().position.index);
    assert!(Index(80) < marks.flushed && marks.flushed <= flushed && flushed < marks.applied, "{marks:?}");
    assert_eq!((marks.low_water, store.calls("snapshot")), (marks.flushed.next(), 0));
    // The entries after the last flush are applied again.
    let mut node = node.restart(options(), &store).settled();
    assert_eq!((node.append(1).as_str(), store.calls("install")), ("111", 0));
    assert_eq!(store.shared().calls[..2], ["open", "flush"], "the state may be only in the page cache");
}

/// The sessions are known only for the last thousand entries, so a state machine that stayed behind was never flushed.
#[test]
fn a_state_machine_that_is_far_behind_stops_at_a_later_entry_for_its_snapshot() {
    for store in [Store::default(), Store::in_memory()] {
        let mut node = Turned::open_with(World::new(1), turned::options(), store.factory());
        let (log, mut appends) = (node.log(), Vec::new());
        let session = node.run(log.open_session(SessionKey(7))).unwrap();
        store.shared().fails = Some(("apply", MachineError::RetryAfter(60 * SECOND)));
        let mut write = |node: &mut Turned| {
            for _ in 0..3_000 {
                let sequence = Sequence(appends.len() as u64 + 1);
                appends.push(log.append_once(SessionRef { session, sequence }, "a"));
                node.run_for(SECOND / 1_000);
            }
            node.run_for(SECOND);
            log.marks().high_water
        };
        let committed = write(&mut node);
        let snapshot = node.log().snapshot();
        node.run_for(SECOND);
        assert!(committed > Index(3_000) && write(&mut node) > Index(6_000));
        node.run_for(55 * SECOND);
        assert_eq!(node.run(snapshot).unwrap().index, committed);
        assert_eq!(node.restart(turned::options(), &store).settled().append(1), "6001");
    }
}

#[test]
fn a_trim_makes_a_state_on_disk_flush() {
    let (mut node, store) = on_disk(1, turned::options());
    node.append(10);
    node.run(node.log().trim(Offset(10))).unwrap();
    node.run_for(3 * SECOND);
    assert!(node.log().marks().low_water > Index(11) && store.shared().flushed.records == 10);
}

/// A database was replaced at each start, because the snapshot ended at an entry without records.
#[test]
fn a_current_state_is_not_replaced_and_needs_no_snapshot() {
    let (mut node, store) = on_disk(2, options());
    node.append(3);
    let mut node = node.restart(options(), &store).settled();
    let covered = node.run(node.log().snapshot()).unwrap().index;
    node.trim(3);
    assert!(
        store.shared().flushed.at.unwrap().position.index < covered && node.log().marks().low_water > covered
    );
    let mut node = node.restart(options(), &store).settled();
    assert!(node.world.flip(NODE, &node.snapshots()[0].0, 100));
    node = node.restart(options(), &store).settled();
    assert_eq!((node.append(1).as_str(), store.calls("install")), ("4", 0));
}

#[test]
fn a_damaged_snapshot_is_replaced_while_the_log_has_its_entries() {
    let store = Store::in_memory();
    let options = turned::options();
    let mut node = Turned::open_with(World::new(3), options.clone(), store.factory());
    node.append(5);
    let covered = node.run(node.log().snapshot()).unwrap().index;
    assert!(node.world.flip(NODE, &node.snapshots()[0].0, 2 * 4096 + 42));
    let mut node = node.restart(options.clone(), &store).settled();
    assert_eq!((node.append(1).as_str(), store.calls("install")), ("6", 0));
    node.run_for(SECOND);
    assert!(node.log().marks().flushed > covered);
    assert_eq!(
        (node.restart(options, &store).settled().append(1).as_str(), store.calls("install")),
        ("7", 1)
    );
}

#[test]
fn a_lost_state_that_the_log_cannot_restore_ends_a_single_node() {
    let (mut node, _) = on_disk(4, options());
    node.append(50);
    node.trim(50);
    node.restart(options(), &Store::default()).is_refused("No other replica can help");
}

#[test]
fn a_state_of_another_cluster_or_partition_is_refused() {
    let (mut node, store) = on_disk(5, options());
    node.append(3);
    node.run(node.log().snapshot()).unwrap();
    let mut other = Turned::open(World::new(6), options());
    (0..9).for_each(|_| drop(other.run(other.log().append("a longer log"))));
    other.restart(options(), &store).is_refused("holds the state of partition 0 of cluster");
    store.shared().flushed.at.as_mut().unwrap().partition = PartitionId(7);
    node.restart(options(), &store).is_refused("holds the state of partition 7");
}

#[test]
fn a_state_of_a_history_that_a_restored_backup_lacks_is_refused() {
    for appends_meanwhile in [0, 9] {
        let (store, world) = (Store::default(), World::new(7));
        let mut node = Turned::open_with(world.clone(), options(), store.factory());
        node.append(3);
        node.stop();
        drop(node);
        world.crash(NODE);
        let backup = world.disk_image(NODE);
        let mut node = Turned::open_with(world.clone(), options(), store.factory());
        node = node.restart(options(), &store).settled();
        node.append(3);
        node.run(node.log().snapshot()).unwrap();
        world.crash(NODE);
        drop(node);
        world.put_back(NODE, &backup);
        let mut node = Turned::open(world, options());
        (0..appends_meanwhile).for_each(|_| drop(node.run(node.log().append("another history"))));
        let words =
            if appends_meanwhile == 0 { "the log of this node ends at" } else { "this log does not have" };
        node.restart(options(), &store).is_refused(words);
    }
}

#[test]
fn a_call_that_says_later_is_repeated_and_its_appends_wait() {
    let store = Store::default();
    store.shared().fails = Some(("open", MachineError::RetryAfter(SECOND)));
    let mut node = Turned::open_with(World::new(8), options(), store.factory());
    store.shared().fails = Some(("apply", MachineError::RetryAfter(3 * SECOND)));
    let began = node.now();
    assert_eq!((node.append(1).as_str(), store.calls("open"), store.calls("apply")), ("1", 2, 2));
    assert!((3 * SECOND..4 * SECOND).contains(&node.now().since(began)));
}

#[test]
fn a_state_machine_that_says_later_for_long_is_named_in_the_status() {
    let (mut node, store) = on_disk(8, options());
    let append = node.log().append("waits");
    for _ in 0..24 {
        store.shared().fails = Some(("apply", MachineError::RetryAfter(SECOND)));
        node.run_for(SECOND / 2);
    }
    assert!(node.node.status().waits[0].waits_for.contains("another try"));
    assert!(node.run(append).is_ok() && node.node.status().waits.is_empty());
}

#[test]
fn a_state_machine_that_stops_its_partition_leaves_the_others_running() {
    let (store, options) = (Store::default(), Options { partitions: 2, ..options() });
    let mut node = Turned::open_with(World::new(9), options.clone(), store.factory());
    store.shared().fails = Some(("apply", MachineError::StopPartition("its disk is gone".into())));
    assert_eq!(node.run(node.log().append("committed")).unwrap().result, Err(tidelog::NoResult::NotApplied));
    let refused = node.run(node.log().append("refused")).unwrap_err();
    assert!(
        matches!(&refused, Error::Refused(RequestError::Unavailable { why, .. }) if why.contains("disk is gone"))
    );
    node.run(node.handles.replica(PartitionId(1)).append("elsewhere")).unwrap();
    node.run_for(5 * SECOND);
    assert!(store.calls("apply") == 1 && node.node.status().waits[0].waits_for.contains("disk is gone"));
    assert_eq!(node.restart(options, &store).settled().append(1), "2");
}

/// They waited for 30 s.
#[test]
fn queries_and_barriers_do_not_wait_for_a_state_machine_that_has_stopped() {
    let (mut node, store) = on_disk(9, options());
    store.shared().fails = Some(("apply", MachineError::RetryAfter(SECOND)));
    let (log, began) = (node.log(), node.now());
    let _append = log.append("committed");
    node.run_for(SECOND / 2);
    store.shared().fails = Some(("apply", MachineError::StopPartition("its disk is gone".into())));
    let errors = [
        node.run(log.query("waits already", Level::Linearizable)).unwrap_err(),
        node.run(log.query("comes later", Level::Local)).unwrap_err(),
        node.run(log.read_barrier(Level::Linearizable)).unwrap_err(),
    ];
    assert!(errors.iter().all(|error| error.to_string().contains("disk is gone")), "{errors:?}");
    assert!(node.now().since(began) < 2 * SECOND);
}

#[test]
fn a_flush_that_has_failed_releases_no_entry() {
    let (mut node, store) = on_disk(10, turned::options());
    node.append(3);
    store.shared().fails = Some(("flush", MachineError::StopPartition("EIO".into())));
    node.run(node.log().trim(Offset(3))).unwrap();
    assert!(node.run(node.log().snapshot()).is_err());
    node.run_for(20 * SECOND);
    assert_eq!((store.calls("flush"), node.log().marks().low_water), (1, Index(1)));
}

#[test]
fn a_state_machine_stays_when_the_wal_is_opened_again() {
    let store = Store::in_memory();
    let options = Options { call_delay_max: SECOND / 10, ..options() };
    let mut node = Turned::open_with(World::new(11), options, store.factory());
    node.append(5);
    let epoch = |node: &tidelog::internal::Node| node.shard().recovery().map(|report| report.epoch);
    let before = epoch(&node.node);
    node.world.fail_next(NODE, DiskFault::WriteError);
    assert!(node.run(node.log().append("in the log or not")).is_err());
    node.until(|node| (epoch(node) != before && node.shard().is_settled()).then_some(()));
    assert!(["6", "7"].contains(&node.append(1).as_str()) && store.calls("open") == 1);
}

/// Seed 437501850: the barrier went by the index of a snapshot that the state machine did not have yet.
#[test]
fn a_read_barrier_waits_for_a_state_machine_that_is_being_restored() {
    let store = Store::in_memory();
    let mut node = Turned::open_with(World::new(12), options(), store.factory());
    node.append(30);
    node.trim(30);
    store.shared().fails = Some(("install", MachineError::RetryAfter(5 * SECOND)));
    let mut node = node.restart(options(), &store);
    node.run_for(SECOND);
    assert!(node.log().marks().applied > Index(10) && store.shared().visible.records == 0);
    node.run(node.log().read_barrier(Level::Local)).unwrap();
    assert!(store.shared().visible.records >= 10);
}
