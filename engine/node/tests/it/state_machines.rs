//! Tests on-disk state machines and state machine failures, on a simulated single node.

use crate::sim_node::{self, NODE, SimNode};
use std::io::{Cursor, Read};
use std::sync::{Arc, Condvar, Mutex, MutexGuard};
use std::time::Duration;
use tidelog::embedded::{MachineFactory, RecoveryReason};
use tidelog::internal::Options;
use tidelog::positions::Index;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, StateMachine, Stored};
use tidelog::writes::{Sequence, SessionKey, SessionRef};
use tidelog::{ConsistencyLevel, EngineError, Error, Offset, PartitionId, RequestError};
use tidelog_sim::{DiskFault, World};

const SECOND: Duration = Duration::from_secs(1);

/// The number of records in a state, and its last applied entry.
#[derive(Clone, Copy, Default)]
struct Count {
    records: u64,
    last_applied: Option<Applied>,
}

/// The parts of a state machine that survive a restart of the node, and the test's controls for it.
#[derive(Default)]
pub(crate) struct StoreState {
    in_memory: bool,
    /// The current state, which queries see.
    visible: Count,
    /// The state as of the last flush, which is all that a restart preserves.
    flushed: Count,
    /// The names of the calls so far.
    calls: Vec<&'static str>,
    pub(crate) longest_batch: usize,
    /// The next call with this name fails with this error.
    fail_next: Option<(&'static str, MachineError)>,
    /// Calls with this name block.
    block_on: Option<&'static str>,
    /// Calls with this name panic.
    pub(crate) panic_on: Option<&'static str>,
}

/// A state machine that counts records. The result of a record is the count so far.
#[derive(Clone, Default)]
pub(crate) struct Store(pub(crate) Arc<(Mutex<StoreState>, Condvar)>);

impl Store {
    pub(crate) fn in_memory() -> Store {
        let store = Store::default();
        store.shared().in_memory = true;
        store
    }

    pub(crate) fn shared(&self) -> MutexGuard<'_, StoreState> {
        self.0.0.lock().unwrap_or_else(|poisoned| poisoned.into_inner())
    }

    /// Records a call, and then panics, blocks or fails as the test has requested.
    fn enter_call(&self, name: &'static str) -> Result<MutexGuard<'_, StoreState>> {
        let mut shared = self.shared();
        shared.calls.push(name);
        self.0.1.notify_all();
        assert!(shared.panic_on != Some(name), "no more of this");
        let mut shared = self.0.1.wait_while(shared, |state| state.block_on == Some(name)).unwrap();
        shared.fail_next.take_if(|(call, _)| *call == name).map_or(Ok(shared), |(_, error)| Err(error))
    }

    pub(crate) fn call_count(&self, name: &str) -> usize {
        self.shared().calls.iter().filter(|call| **call == name).count()
    }

    /// Blocks the calls with this name from now on, and clears the call history.
    pub(crate) fn block_calls(&self, name: &'static str) {
        let mut shared = self.shared();
        (shared.block_on, shared.calls) = (Some(name), Vec::new());
    }

    pub(crate) fn await_call(&self, name: &'static str) {
        drop(self.0.1.wait_while(self.shared(), |state| !state.calls.contains(&name)).unwrap());
    }

    pub(crate) fn unblock_calls(&self) {
        self.shared().block_on = None;
        self.0.1.notify_all();
    }

    /// A factory that gives only partition 0 this state machine.
    pub(crate) fn factory(&self) -> MachineFactory {
        let store = self.clone();
        tidelog::machines(move |name| (name.id == PartitionId(0)).then(|| store.clone()))
    }
}

impl StateMachine for Store {
    fn open(&mut self) -> Result<Stored> {
        let mut shared = self.enter_call("open")?;
        shared.visible = if shared.in_memory { Count::default() } else { shared.flushed };
        Ok(if shared.in_memory {
            Stored::InMemory
        } else {
            shared.visible.last_applied.map_or(Stored::Empty, Stored::At)
        })
    }

    fn apply(&mut self, batch: &[Entry<'_>], results: &mut Results) -> Result<()> {
        let mut shared = self.enter_call("apply")?;
        shared.longest_batch = shared.longest_batch.max(batch.len());
        for entry in batch {
            assert_eq!(entry.offsets.start.0, shared.visible.records, "each record is applied once");
            shared.visible = Count { records: entry.offsets.end.0, last_applied: Some(entry.applied()) };
            entry.offsets.into_iter().for_each(|offset| results.set(offset, offset.next().to_string()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        let mut shared = self.enter_call("flush")?;
        shared.flushed = shared.visible;
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        let records = self.enter_call("snapshot")?.visible.records;
        Ok(Box::new(Cursor::new(records.to_le_bytes()).chain(self.clone())))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut records = [0; 8];
        snapshot.read_exact(&mut records)?;
        self.enter_call("install")?.visible =
            Count { records: u64::from_le_bytes(records), last_applied: Some(at) };
        Ok(())
    }

    fn query(&self, _: &[u8]) -> Result<Vec<u8>> {
        Ok(self.enter_call("query")?.visible.records.to_string().into())
    }

    fn removed(self: Box<Self>) {
        drop(self.enter_call("removed"));
    }
}

/// An empty reader that is chained to the end of each snapshot, so that a test can block the snapshot's `read` call.
impl Read for Store {
    fn read(&mut self, _: &mut [u8]) -> std::io::Result<usize> {
        drop(self.enter_call("read"));
        Ok(0)
    }
}

fn options() -> Options {
    let mut options = sim_node::options();
    options.retention.snapshot_every = 20_000;
    options
}

/// Opens a node with an on-disk state machine.
fn open_on_disk(seed: u64, options: Options) -> (SimNode, Store) {
    let store = Store::default();
    (SimNode::open_with(World::new(seed), options, store.factory()), store)
}

impl SimNode {
    /// Appends records of 1,000 bytes one by one, and returns the last result.
    pub(crate) fn append(&mut self, count: u64) -> String {
        let results = (0..count).map(|_| self.run(self.log().append(vec![7; 1000])).unwrap().result());
        String::from_utf8(results.last().unwrap().unwrap().into()).unwrap()
    }

    /// Trims, and waits until the entries are released.
    pub(crate) fn trim(&mut self, before: u64) {
        self.run(self.log().trim(Offset(before))).unwrap();
        self.run_for(2 * SECOND);
    }

    /// Simulates a power loss, and starts a new process.
    fn restart(self, options: Options, store: &Store) -> SimNode {
        let world = self.world.clone();
        world.crash(NODE);
        drop(self);
        store.shared().calls.clear();
        SimNode::start(world, options, store.factory())
    }

    /// Waits until the node is the leader, and has committed and applied its whole log.
    fn wait_settled(mut self) -> SimNode {
        self.run_until(|node| node.shard().is_settled().then_some(()));
        self
    }

    pub(crate) fn snapshot_files(&self) -> Vec<(String, u64)> {
        self.world.files(NODE).into_iter().filter(|(path, _)| path.contains("/snap/0/")).collect()
    }

    /// Asserts that the node exits because its state machine does not match its log.
    fn assert_state_rejected(&mut self, expected_text: &str) {
        let error = self.run_until_error();
        let is_state_machine_error =
            matches!(error, EngineError::Recovery { reason: RecoveryReason::StateMachine, .. });
        assert!(is_state_machine_error && error.to_string().contains(expected_text), "{error}");
    }
}

#[test]
fn on_disk_state_is_flushed_and_never_copied() {
    let (mut node, store) = open_on_disk(1, options());
    node.append(110);
    node.run_for(2 * SECOND);
    let flushed_records = store.shared().flushed.records;
    node.trim(flushed_records);
    let watermarks = node.log().watermarks();
    let flushed_index = store.shared().flushed.last_applied.unwrap().position.index;
    assert!(
        Index(80) < watermarks.flushed
            && watermarks.flushed <= flushed_index
            && flushed_index < watermarks.applied,
        "{watermarks:?}"
    );
    assert_eq!((watermarks.low_water, store.call_count("snapshot")), (watermarks.flushed.next(), 0));
    // The entries after the last flush are applied again.
    let mut node = node.restart(options(), &store).wait_settled();
    assert_eq!((node.append(1).as_str(), store.call_count("install")), ("111", 0));
    assert_eq!(store.shared().calls[..2], ["open", "flush"], "the state may be only in the page cache");
}

/// Regression test: session state is known only for the last thousand entries, so a state machine that kept lagging
/// further than that was never flushed.
#[test]
fn lagging_state_machine_pauses_at_later_entry_for_snapshot() {
    for store in [Store::default(), Store::in_memory()] {
        let mut node = SimNode::open_with(World::new(1), sim_node::options(), store.factory());
        let log = node.log();
        let mut appends = Vec::new();
        let session = node.run(log.open_session(SessionKey(7))).unwrap();
        store.shared().fail_next = Some(("apply", MachineError::RetryAfter(60 * SECOND)));
        let mut write = |node: &mut SimNode| {
            for _ in 0..3_000 {
                let sequence = Sequence(appends.len() as u64 + 1);
                appends.push(log.append_once(SessionRef { session, sequence }, "a"));
                node.run_for(SECOND / 1_000);
            }
            node.run_for(SECOND);
            log.watermarks().high_water
        };
        let committed_index = write(&mut node);
        let snapshot = node.log().snapshot();
        node.run_for(SECOND);
        assert!(committed_index > Index(3_000) && write(&mut node) > Index(6_000));
        node.run_for(55 * SECOND);
        assert_eq!(node.run(snapshot).unwrap().index, committed_index);
        assert_eq!(node.restart(sim_node::options(), &store).wait_settled().append(1), "6001");
    }
}

#[test]
fn trim_triggers_flush_of_on_disk_state() {
    let (mut node, store) = open_on_disk(1, sim_node::options());
    node.append(10);
    node.run(node.log().trim(Offset(10))).unwrap();
    node.run_for(3 * SECOND);
    assert!(node.log().watermarks().low_water > Index(11) && store.shared().flushed.records == 10);
}

/// Regression test: a database was replaced at each start, because the snapshot ended at an entry without records.
#[test]
fn up_to_date_state_is_kept_and_needs_no_snapshot() {
    let (mut node, store) = open_on_disk(2, options());
    node.append(3);
    let mut node = node.restart(options(), &store).wait_settled();
    let covered_index = node.run(node.log().snapshot()).unwrap().index;
    node.trim(3);
    assert!(
        store.shared().flushed.last_applied.unwrap().position.index < covered_index
            && node.log().watermarks().low_water > covered_index
    );
    let mut node = node.restart(options(), &store).wait_settled();
    // The state machine is up to date, so even a corrupt snapshot file does not matter.
    assert!(node.world.flip_bit(NODE, &node.snapshot_files()[0].0, 100));
    node = node.restart(options(), &store).wait_settled();
    assert_eq!((node.append(1).as_str(), store.call_count("install")), ("4", 0));
}

#[test]
fn corrupt_snapshot_is_rebuilt_from_retained_log() {
    let store = Store::in_memory();
    let options = sim_node::options();
    let mut node = SimNode::open_with(World::new(3), options.clone(), store.factory());
    node.append(5);
    let covered_index = node.run(node.log().snapshot()).unwrap().index;
    assert!(node.world.flip_bit(NODE, &node.snapshot_files()[0].0, 2 * 4096 + 42));
    let mut node = node.restart(options.clone(), &store).wait_settled();
    assert_eq!((node.append(1).as_str(), store.call_count("install")), ("6", 0));
    node.run_for(SECOND);
    assert!(node.log().watermarks().flushed > covered_index);
    assert_eq!(
        (node.restart(options, &store).wait_settled().append(1).as_str(), store.call_count("install")),
        ("7", 1)
    );
}

#[test]
fn single_node_exits_when_lost_state_cannot_be_rebuilt() {
    let (mut node, _) = open_on_disk(4, options());
    node.append(50);
    node.trim(50);
    node.restart(options(), &Store::default()).assert_state_rejected("no other replica to recover from");
}

#[test]
fn state_of_another_cluster_or_partition_is_rejected() {
    let (mut node, store) = open_on_disk(5, options());
    node.append(3);
    node.run(node.log().snapshot()).unwrap();
    let mut other = SimNode::open(World::new(6), options());
    (0..9).for_each(|_| drop(other.run(other.log().append("a longer log"))));
    other.restart(options(), &store).assert_state_rejected("holds the state of partition 0 of cluster");
    store.shared().flushed.last_applied.as_mut().unwrap().partition = PartitionId(7);
    node.restart(options(), &store).assert_state_rejected("holds the state of partition 7");
}

/// The node's disk is restored from a backup, while the state machine keeps its later state. The restored log is either
/// too short for that state, or has since grown with different entries.
#[test]
fn state_that_diverges_from_restored_backup_is_rejected() {
    for appends_after_restore in [0, 9] {
        let store = Store::default();
        let world = World::new(7);
        let mut node = SimNode::open_with(world.clone(), options(), store.factory());
        node.append(3);
        node.stop();
        drop(node);
        world.crash(NODE);
        let backup = world.disk_image(NODE);
        let mut node = SimNode::open_with(world.clone(), options(), store.factory());
        node = node.restart(options(), &store).wait_settled();
        node.append(3);
        node.run(node.log().snapshot()).unwrap();
        world.crash(NODE);
        drop(node);
        world.restore_image(NODE, &backup);
        let mut node = SimNode::open(world, options());
        (0..appends_after_restore).for_each(|_| drop(node.run(node.log().append("another history"))));
        let expected_text = if appends_after_restore == 0 {
            "the log of this node ends at"
        } else {
            "which is not in this log"
        };
        node.restart(options(), &store).assert_state_rejected(expected_text);
    }
}

#[test]
fn retry_after_repeats_call_while_appends_wait() {
    let store = Store::default();
    store.shared().fail_next = Some(("open", MachineError::RetryAfter(SECOND)));
    let mut node = SimNode::open_with(World::new(8), options(), store.factory());
    store.shared().fail_next = Some(("apply", MachineError::RetryAfter(3 * SECOND)));
    let started_at = node.now();
    assert_eq!((node.append(1).as_str(), store.call_count("open"), store.call_count("apply")), ("1", 2, 2));
    assert!((3 * SECOND..4 * SECOND).contains(&node.now().since(started_at)));
}

#[test]
fn persistent_retry_after_is_reported_in_status() {
    let (mut node, store) = open_on_disk(8, options());
    let append = node.log().append("waits");
    for _ in 0..24 {
        store.shared().fail_next = Some(("apply", MachineError::RetryAfter(SECOND)));
        node.run_for(SECOND / 2);
    }
    assert!(node.node.status().waits[0].waits_for.contains("requesting retries"));
    assert!(node.run(append).is_ok() && node.node.status().waits.is_empty());
}

#[test]
fn stop_partition_error_leaves_other_partitions_running() {
    let store = Store::default();
    let options = Options { partitions: 2, ..options() };
    let mut node = SimNode::open_with(World::new(9), options.clone(), store.factory());
    store.shared().fail_next = Some(("apply", MachineError::StopPartition("its disk is gone".into())));
    assert_eq!(
        node.run(node.log().append("committed")).unwrap().result(),
        Err(tidelog::internal::request::NoResultReason::NotApplied.into())
    );
    let rejected = node.run(node.log().append("rejected")).unwrap_err();
    assert!(
        matches!(&rejected, Error::Rejected(RequestError::Unavailable { message: reason, .. }) if reason.contains("disk is gone"))
    );
    node.run(node.handles.replica(PartitionId(1)).append("elsewhere")).unwrap();
    node.run_for(5 * SECOND);
    assert!(store.call_count("apply") == 1 && node.node.status().waits[0].waits_for.contains("disk is gone"));
    assert_eq!(node.restart(options, &store).wait_settled().append(1), "2");
}

/// Regression test: queries and read barriers waited for 30 s.
#[test]
fn queries_and_barriers_fail_fast_on_stopped_state_machine() {
    let (mut node, store) = open_on_disk(9, options());
    store.shared().fail_next = Some(("apply", MachineError::RetryAfter(SECOND)));
    let log = node.log();
    let started_at = node.now();
    let _append = log.append("committed");
    node.run_for(SECOND / 2);
    store.shared().fail_next = Some(("apply", MachineError::StopPartition("its disk is gone".into())));
    let errors = [
        node.run(log.query("waits already", ConsistencyLevel::Linearizable)).unwrap_err(),
        node.run(log.query("comes later", ConsistencyLevel::Local)).unwrap_err(),
        node.run(log.read_barrier(ConsistencyLevel::Linearizable)).unwrap_err(),
    ];
    assert!(errors.iter().all(|error| error.to_string().contains("disk is gone")), "{errors:?}");
    assert!(node.now().since(started_at) < 2 * SECOND);
}

#[test]
fn failed_flush_releases_no_entry() {
    let (mut node, store) = open_on_disk(10, sim_node::options());
    node.append(3);
    store.shared().fail_next = Some(("flush", MachineError::StopPartition("EIO".into())));
    node.run(node.log().trim(Offset(3))).unwrap();
    assert!(node.run(node.log().snapshot()).is_err());
    node.run_for(20 * SECOND);
    assert_eq!((store.call_count("flush"), node.log().watermarks().low_water), (1, Index(1)));
}

/// The error that `?` makes of an I/O error.
fn io_failure() -> MachineError {
    std::io::Error::other("EIO").into()
}

#[test]
fn failed_snapshot_is_repeated_and_node_keeps_running() {
    for error in [io_failure(), MachineError::RetryAfter(SECOND)] {
        let store = Store::in_memory();
        let mut node = SimNode::open_with(World::new(13), options(), store.factory());
        store.shared().fail_next = Some(("snapshot", error));
        assert_eq!(node.append(25), "25");
        node.run_for(60 * SECOND);
        assert_eq!((store.call_count("snapshot"), node.snapshot_files().len()), (2, 1));
        assert_eq!(node.append(1), "26");
    }
}

#[test]
fn snapshot_can_stop_its_partition() {
    let store = Store::in_memory();
    let mut node = SimNode::open_with(World::new(14), options(), store.factory());
    node.append(3);
    store.shared().fail_next = Some(("snapshot", MachineError::StopPartition("its disk is gone".into())));
    assert!(node.run(node.log().snapshot()).is_err());
    node.run_for(SECOND);
    let error = node.run(node.log().query("", ConsistencyLevel::Local)).unwrap_err();
    assert!(error.to_string().contains("disk is gone"), "{error}");
}

#[test]
fn query_error_fails_only_that_query() {
    let (mut node, store) = open_on_disk(15, options());
    node.append(3);
    let mut query_failing_with = |error| {
        store.shared().fail_next = Some(("query", error));
        let failure = node.run(node.log().query("", ConsistencyLevel::Local)).unwrap_err();
        assert_eq!(node.run(node.log().query("", ConsistencyLevel::Local)).unwrap(), "3");
        failure
    };
    assert_eq!(query_failing_with(MachineError::RetryAfter(SECOND)), Error::from(RequestError::busy(SECOND)));
    let variants: [fn(String) -> MachineError; 3] =
        [MachineError::Rebuild, MachineError::StopPartition, MachineError::StopNode];
    for error in variants.map(|variant| variant("EIO".into())).into_iter().chain([io_failure()]) {
        let failure = query_failing_with(error);
        let Some(RequestError::Invalid { reason, message }) = failure.rejection() else {
            panic!("{failure}")
        };
        assert!(
            *reason == tidelog::errors::InvalidReason::NotPermitted && message.ends_with("EIO"),
            "{failure}"
        );
    }
    assert_eq!(node.append(1), "4");
}

#[test]
fn state_machine_survives_wal_reopen() {
    let store = Store::in_memory();
    let options = Options { call_delay_max: SECOND / 10, ..options() };
    let mut node = SimNode::open_with(World::new(11), options, store.factory());
    node.append(5);
    // The WAL epoch changes whenever the WAL is reopened.
    let epoch = |node: &tidelog::internal::Node| node.shard().recovery().map(|report| report.epoch);
    let epoch_before = epoch(&node.node);
    node.world.fail_next(NODE, DiskFault::WriteError);
    assert!(node.run(node.log().append("in the log or not")).is_err());
    node.run_until(|node| (epoch(node) != epoch_before && node.shard().is_settled()).then_some(()));
    assert!(["6", "7"].contains(&node.append(1).as_str()) && store.call_count("open") == 1);
}

/// Regression test (seed 437501850): the barrier relied on the index of a snapshot that the state machine had not
/// installed yet.
#[test]
fn read_barrier_waits_for_snapshot_install() {
    let store = Store::in_memory();
    let mut node = SimNode::open_with(World::new(12), options(), store.factory());
    node.append(30);
    node.trim(30);
    store.shared().fail_next = Some(("install", MachineError::RetryAfter(5 * SECOND)));
    let mut node = node.restart(options(), &store);
    node.run_for(SECOND);
    assert!(node.log().watermarks().applied > Index(10) && store.shared().visible.records == 0);
    node.run(node.log().read_barrier(ConsistencyLevel::Local)).unwrap();
    assert!(store.shared().visible.records >= 10);
}
