//! Tests the scrubbing of snapshots and small files, on a simulated single node.

use crate::fixtures::poll;
use crate::sim_node::{self, NODE, SimNode};
use crate::state_machines::Store;
use std::pin::pin;
use std::time::Duration;
use tidelog::embedded::no_machines;
use tidelog::internal::directory::DryRun;
use tidelog::internal::{Node, Options};
use tidelog::positions::Index;
use tidelog::status::{AlarmKind, ScrubStatus};
use tidelog::{LogOptions, PartitionId};
use tidelog_sim::{CrashPoint, DiskFault, World};

const SECOND: Duration = Duration::from_secs(1);
/// An offset in the metadata of a snapshot, which every snapshot has.
const META_OFFSET: u64 = 4096 + 50;

/// The ways in which a file of at least one page can go bad.
const FAULTS: [fn(&World, &str, u64) -> bool; 6] = [
    |world, path, _| world.flip_bit(NODE, path, 20),
    |world, path, bytes| world.flip_bit(NODE, path, bytes - 4096 + 20),
    |world, path, bytes| world.make_unreadable(NODE, path, bytes - 512, 512),
    |world, path, bytes| world.truncate(NODE, path, bytes - 4096),
    |world, path, bytes| world.truncate(NODE, path, bytes - 4000),
    |world, path, _| world.remove(NODE, path),
];

fn options() -> Options {
    let mut options = sim_node::options();
    (options.scrub.rate, options.scrub.every) = (16 << 20, SECOND);
    options
}

/// Returns a node with five records that only its snapshot covers, and the path and the length of that snapshot.
fn node_with_snapshot(seed: u64, store: &Store) -> (SimNode, String, u64) {
    let mut node = SimNode::open_with(World::new(seed), options(), store.factory());
    node.append(5);
    node.trim(5);
    node.run(node.log().snapshot()).unwrap();
    node.run_for(SECOND);
    assert!(node.log().watermarks().low_water > Index(5));
    let [(path, bytes)] = node.snapshot_files().try_into().unwrap();
    (node, path, bytes)
}

impl SimNode {
    /// Drives a request until `condition` holds, which may be before or after its response.
    fn run_request_until(&mut self, request: impl Future, condition: impl Fn(&Node) -> bool) {
        let mut request = pin!(request);
        let mut has_response = false;
        self.run_until(|node| {
            has_response = has_response || poll(&mut request).is_ready();
            condition(node).then_some(())
        });
    }

    fn scrub_status(&self) -> ScrubStatus {
        self.node.status().scrub.remove(0)
    }

    fn corruption_alarm(&self) -> Option<String> {
        let mut alarms = self.node.status().alarms.into_iter();
        alarms.find(|alarm| alarm.kind == AlarmKind::Corruption).map(|alarm| alarm.text)
    }

    /// Asserts that the node has found corruption `count` times, last in `path`, and has replaced every such file.
    #[track_caller]
    fn assert_replaced(&self, path: &str, count: usize) {
        let status = self.scrub_status();
        let alarm = self.corruption_alarm().unwrap_or_default();
        assert!(status.corrupt_files == 0 && status.last.contains(path), "{status:?}");
        assert!(alarm.ends_with(&format!("corruptions found since startup: {count}")), "{alarm}");
    }

    /// Simulates a power loss, and asserts that the offline check finds every file intact.
    #[track_caller]
    fn crash_and_verify(self) -> World {
        let world = self.world.clone();
        world.crash(NODE);
        drop(self);
        let dry_run = DryRun::for_shard(&mut world.boot(NODE), &options());
        assert!(dry_run.rejection.is_none() && dry_run.corrupt_files.is_empty(), "{dry_run:?}");
        world
    }
}

#[test]
fn corrupt_snapshot_is_replaced_although_nothing_was_applied() {
    for store in [Store::in_memory(), Store::default()] {
        let (mut node, path, bytes) = node_with_snapshot(1, &store);
        let flushed_index = node.log().watermarks().flushed;
        for (number, fault) in FAULTS.into_iter().enumerate() {
            assert!(fault(&node.world, &path, bytes));
            node.run_for(5 * SECOND);
            node.assert_replaced(&path, number + 1);
            assert_eq!(node.snapshot_files(), [(path.clone(), bytes)]);
            assert_eq!(node.log().watermarks().flushed, flushed_index);
        }
        let mut node = SimNode::open_with(node.crash_and_verify(), options(), store.factory());
        assert_eq!(node.append(1), "6");
    }
}

#[test]
fn corrupt_snapshot_is_reported_and_releases_no_entry_until_it_is_replaced() {
    for store in [Store::in_memory(), Store::default()] {
        let mut node = SimNode::open_with(World::new(2), options(), store.factory());
        node.append(5);
        node.run(node.log().snapshot()).unwrap();
        let [(path, _)] = node.snapshot_files().try_into().unwrap();
        // The replacement does not fit on the disk.
        node.world.set_capacity(NODE, Some(node.world.disk_used(NODE)));
        assert!(node.world.flip_bit(NODE, &path, META_OFFSET));
        node.run_for(4 * SECOND);
        node.trim(5);
        node.run_for(700 * SECOND);
        assert_eq!((node.log().watermarks().low_water, node.scrub_status().corrupt_files), (Index(1), 1));
        assert!(node.corruption_alarm().unwrap().ends_with("files not yet replaced: 1"));

        node.world.set_capacity(NODE, None);
        node.run_for(10 * SECOND);
        assert!(node.log().watermarks().low_water > Index(5) && node.scrub_status().corrupt_files == 0);
        let mut node = SimNode::open_with(node.crash_and_verify(), options(), store.factory());
        assert_eq!(node.append(1), "6");
    }
}

#[test]
fn replacement_continues_after_the_wal_was_reopened() {
    let store = Store::in_memory();
    let (mut node, path, _) = node_with_snapshot(7, &store);
    node.world.set_capacity(NODE, Some(node.world.disk_used(NODE)));
    assert!(node.world.flip_bit(NODE, &path, META_OFFSET));
    node.run_until(|node| (node.status().scrub[0].corrupt_files == 1).then_some(()));
    let epoch = node.node.shard().wal().unwrap().epoch();
    node.world.set_capacity(NODE, None);
    node.world.fail_next(NODE, DiskFault::WriteError);
    assert!(node.run(node.log().append("lost")).is_err());
    node.run_for(3 * SECOND);
    assert!(node.node.shard().wal().unwrap().epoch() > epoch);
    node.assert_replaced(&path, 1);
    node.crash_and_verify();
}

/// Returns the number of operations that change the disk during the replacement of a snapshot.
fn replacement_op_count(store: &Store) -> u64 {
    let (mut node, path, _) = node_with_snapshot(3, store);
    let first_op = node.world.disk_ops(NODE);
    assert!(node.world.flip_bit(NODE, &path, META_OFFSET));
    node.run_for(2 * SECOND);
    node.world.disk_ops(NODE) - first_op
}

/// Undoes the corruption if the snapshot is still the old file, and asserts that the node then starts with its state.
/// Returns whether it was the old file.
fn assert_old_or_new_snapshot(node: SimNode, store: &Store, path: &str, corrupt_file: &[u8]) -> bool {
    node.world.crash(NODE);
    let is_old = node.world.read_raw(NODE, path).expect("the marked file exists") == corrupt_file;
    assert!(!is_old || node.world.flip_bit(NODE, path, META_OFFSET));
    let mut node = SimNode::open_with(node.crash_and_verify(), options(), store.factory());
    assert_eq!((node.append(1).as_str(), node.snapshot_files().len()), ("6", 1));
    is_old
}

#[test]
fn power_loss_during_replacement_leaves_old_or_new_snapshot() {
    for new_store in [Store::in_memory, Store::default] {
        let mut outcomes = Vec::new();
        for op in 0..replacement_op_count(&new_store()) {
            for crash_point in [CrashPoint::Inside, CrashPoint::After] {
                let store = new_store();
                let (mut node, path, _) = node_with_snapshot(3, &store);
                assert!(node.world.flip_bit(NODE, &path, META_OFFSET));
                let corrupt_file = node.world.read_raw(NODE, &path).unwrap();
                node.world.crash_at(NODE, node.world.disk_ops(NODE) + op, crash_point);
                let deadline = node.now().after(3 * SECOND);
                while node.world.is_up(NODE) {
                    assert!(node.now() < deadline, "operation {op} was never submitted");
                    drop(node.short_tick());
                }
                outcomes.push(assert_old_or_new_snapshot(node, &store, &path, &corrupt_file));
            }
        }
        assert!(outcomes.contains(&true) && outcomes.contains(&false), "{outcomes:?}");
    }
}

/// The old file may have been unreadable only for a moment, or the rename may have succeeded before the failure.
#[test]
fn failed_replacement_never_removes_the_marked_snapshot() {
    for op in 0..replacement_op_count(&Store::in_memory()) {
        for fault in [DiskFault::WriteError, DiskFault::SyncError, DiskFault::NameError] {
            let store = Store::in_memory();
            let (mut node, path, _) = node_with_snapshot(3, &store);
            assert!(node.world.flip_bit(NODE, &path, META_OFFSET));
            let corrupt_file = node.world.read_raw(NODE, &path).unwrap();
            node.world.fail_at(NODE, node.world.disk_ops(NODE) + op, fault);
            // A failed snapshot is soon retried, which would put a removed file back.
            for _ in 0..40 {
                node.run_for(SECOND / 20);
                assert!(node.world.read_raw(NODE, &path).is_some(), "{fault:?} at operation {op}");
            }
            node.world.clear_faults();
            assert_old_or_new_snapshot(node, &store, &path, &corrupt_file);
        }
    }
}

/// The scrubber is so slow that it has the old file open in many of the rounds. That file is corrupted as soon as it is
/// no longer needed, so any use of the check's result would raise the alarm.
#[test]
fn snapshot_that_is_superseded_or_removed_during_its_check_raises_no_alarm() {
    let mut options = options();
    options.scrub.rate = 64 << 10;
    let mut node =
        SimNode::open_with(World::new(4), options, tidelog::machines(|_| Some(Store::in_memory())));
    let corrupt_snapshots = |node: &SimNode, id: PartitionId, name_prefix: String| {
        let files = node.world.files(NODE).into_iter().map(|(path, _)| path);
        let mut paths = files.filter(|path| path.contains(&format!("/snap/{}/{name_prefix}", id.get())));
        assert!(node.world.flip_bit(NODE, paths.next().expect("the file is not removed yet"), META_OFFSET));
    };
    for round in 0..20 {
        let name = format!("log{round}");
        let created =
            node.run(node.handles.cluster().create_log(&name, LogOptions::until_trimmed())).unwrap();
        let id = created.partition(0).id();
        let log = node.handles.replica(id);
        node.run(log.append("a")).unwrap();
        let old_index = node.run(log.snapshot()).unwrap().index;
        node.run_for(round * SECOND / 7);

        node.run(log.append("b")).unwrap();
        node.run_request_until(log.snapshot(), |node| {
            node.shard().replica(id).is_some_and(|replica| replica.log().snapshot().index > old_index)
        });
        corrupt_snapshots(&node, id, format!("{old_index}-"));
        node.run_for(round * SECOND / 7 + SECOND / 10);

        node.run_request_until(node.handles.cluster().delete_log(&name), |node| {
            node.shard().replica(id).is_none()
        });
        corrupt_snapshots(&node, id, String::new());
    }
    node.run_for(5 * SECOND);
    assert_eq!((node.corruption_alarm(), node.scrub_status().last), (None, String::new()));
}

#[test]
fn scrubbing_of_snapshots_keeps_to_its_rate_and_reaches_the_last_of_many_partitions() {
    const PARTITIONS: u64 = 600;
    let mut options = options();
    (options.partitions, options.scrub.rate, options.scrub.every) = (PARTITIONS, 32 << 10, 100 * SECOND);
    let has_state_machine = |id: PartitionId| id.get() < 20 || id.get() == PARTITIONS - 1;
    let state_machines = tidelog::machines(move |name| has_state_machine(name.id).then(Store::in_memory));
    let mut node = SimNode::open_with(World::new(5), options, state_machines);
    let opened_at = node.now();
    // The first pass ends before there is any snapshot.
    node.run_for(10 * SECOND);
    for id in (0..PARTITIONS).map(PartitionId).filter(|id| has_state_machine(*id)) {
        node.run(node.handles.replica(id).snapshot()).unwrap();
    }
    let (path, _) = node.world.files(NODE).into_iter().find(|(path, _)| path.contains("/snap/599/")).unwrap();
    assert!(node.world.remove(NODE, &path));
    // Each of the other snapshots takes a second: 16 KiB for opening it, and as much for reading it.
    node.run_for(115 * SECOND - node.now().since(opened_at));
    assert_eq!(node.corruption_alarm(), None);
    node.run_for(15 * SECOND);
    node.assert_replaced(&path, 1);
}

#[test]
fn corrupt_identity_and_time_files_are_replaced() {
    for path in ["/data/n/identity", "/data/n/time"] {
        let mut node = SimNode::open(World::new(6), options());
        node.run_for(SECOND);
        let content = node.world.read_raw(NODE, path).unwrap();
        for (number, fault) in FAULTS.into_iter().enumerate() {
            assert!(fault(&node.world, path, content.len() as u64));
            node.run_for(4 * SECOND);
            node.assert_replaced(path, number + 1);
        }
        // A full disk only delays the replacement.
        node.world.set_capacity(NODE, Some(node.world.disk_used(NODE)));
        assert!(node.world.flip_bit(NODE, path, 20));
        node.run_for(30 * SECOND);
        assert!(node.corruption_alarm().unwrap().ends_with("files not yet replaced: 1"));
        node.world.set_capacity(NODE, None);
        node.run_for(15 * SECOND);
        node.assert_replaced(path, FAULTS.len() + 1);
        // The start would reject an identity file that has not recorded its new inode.
        SimNode::open_with(node.crash_and_verify(), options(), no_machines());
    }
}
