//! Tests of backing up and restoring state machines.
//!
//! A backup saves a snapshot of a partition's state machine, and a restore imports it through the log, in chunks of
//! `Import::CHUNK_BYTES`.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes. `hash_state_machines` takes the snapshot size in
//! bytes, and `run_until_copied` pauses a backup or restore after the given number of files.

use crate::harness::{
    Destination, SECOND, append_batches, assert_fails_with, create_log, log_content, no_state_machines,
    open_log, single_log, start_cluster,
};
use bytes::Bytes;
use std::collections::BTreeMap;
use std::io::{self, Cursor, Read};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use tidelog::embedded::MachineFactory;
use tidelog::state_machine::{Applied, Entry, MachineError, Result, Results, Snapshot, Stored};
use tidelog::{NodeId, PartitionId, StateMachine};
use tidelog_backup::RestoreOptions;
use tidelog_client::reads::Target;
use tidelog_client::{ConsistencyLevel, LogOptions, Offset, Partition};
use tidelog_testing::TestCluster;
use tidelog_types::{Import, checksum};

#[derive(Clone, Copy, PartialEq, Debug)]
enum StateMachineKind {
    /// Loses its state on a restart.
    InMemory,
    /// Like `InMemory`, but runs on the thread that owns the partition instead of on a separate thread.
    OnShard,
    /// Keeps its flushed state across a restart.
    OnDisk,
    /// An in-memory state machine that fails this many more snapshot attempts before one succeeds.
    FailsSnapshots(u32),
}

#[derive(Clone, Copy, Default)]
struct HashState {
    hash: u32,
    /// The position of the last applied entry.
    applied: Option<Applied>,
}

/// The flushed state of each replica, which survives restarts.
type Disks = Arc<Mutex<BTreeMap<(NodeId, PartitionId), HashState>>>;

/// A state machine that hashes all records and their timestamps. Its snapshot is the hash, repeated to fill
/// `snapshot_bytes`.
struct HashMachine {
    kind: StateMachineKind,
    snapshot_bytes: usize,
    state: HashState,
    disks: Disks,
    disk_key: (NodeId, PartitionId),
}

impl HashMachine {
    fn encode_snapshot(&self) -> Vec<u8> {
        self.state.hash.to_le_bytes().repeat(self.snapshot_bytes / 4)
    }
}

impl StateMachine for HashMachine {
    fn open(&mut self) -> Result<Stored> {
        self.state = self.disks.lock().unwrap().get(&self.disk_key).copied().unwrap_or_default();
        Ok(if self.kind == StateMachineKind::OnDisk {
            self.state.applied.map_or(Stored::Empty, Stored::At)
        } else {
            Stored::InMemory
        })
    }

    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> Result<()> {
        for entry in batch {
            assert_eq!(entry.offsets.start, self.state.applied.map_or(Offset::ZERO, |applied| applied.end));
            let hash_input =
                format!("{:?}", (self.state.hash, entry.timestamp, Vec::from_iter(entry.records())));
            self.state = HashState { hash: checksum(hash_input.as_bytes()), applied: Some(entry.applied()) };
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.disks.lock().unwrap().insert(self.disk_key, self.state);
        Ok(())
    }

    fn snapshot(&mut self) -> Result<Snapshot> {
        if let StateMachineKind::FailsSnapshots(failures @ 1..) = &mut self.kind {
            *failures -= 1;
            return Err(io::Error::other("not now").into());
        }
        Ok(Box::new(Cursor::new(self.encode_snapshot())))
    }

    fn install(&mut self, applied: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.state = HashState { hash: tidelog_types::u32_at(&bytes, 0), applied: Some(applied) };
        // A snapshot from a state machine with another `snapshot_bytes` is rejected.
        if bytes == self.encode_snapshot() {
            Ok(())
        } else {
            Err(MachineError::StopPartition("another format".into()))
        }
    }

    fn query(&self, _: &[u8]) -> Result<Vec<u8>> {
        Ok(self.state.hash.to_le_bytes().into())
    }

    fn runs_on_shard(&self) -> bool {
        self.kind == StateMachineKind::OnShard
    }
}

fn hash_state_machines(
    kind: StateMachineKind,
    snapshot_bytes: usize,
) -> impl FnMut(NodeId) -> MachineFactory {
    let disks = Disks::default();
    move |node| {
        let disks = disks.clone();
        tidelog::machines(move |name| {
            Some(HashMachine {
                kind,
                snapshot_bytes,
                state: HashState::default(),
                disks: disks.clone(),
                disk_key: (node, name.id),
            })
        })
    }
}

fn query_hash(cluster: &mut TestCluster, log: &Partition, node: NodeId) -> Bytes {
    cluster
        .run(log.at(Target::Node(node)).within(30 * SECOND).query("", ConsistencyLevel::Linearizable))
        .unwrap()
}

#[test]
fn every_replica_recovers_state_of_trimmed_log_despite_power_loss() {
    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    // The snapshot either ends exactly at a chunk boundary, or extends into a second chunk.
    for (kind, extra_bytes) in
        [(StateMachineKind::InMemory, 0), (StateMachineKind::OnShard, 400), (StateMachineKind::OnDisk, 400)]
    {
        let state_machines = || hash_state_machines(kind, Import::CHUNK_BYTES + extra_bytes);
        let mut source = start_cluster(3, 0, state_machines());
        let mut target = start_cluster(3, 3, state_machines());
        let destination = Destination::new();
        let log = create_log(&mut source, "sums", LogOptions::until_trimmed());
        append_batches(&mut source, &log, 4, 10);
        source.run(log.trim(Offset(7))).unwrap();
        // Crash the leader in the middle of the backup, which must then fetch the snapshot again from the next leader.
        let call = destination.backup_future(&source);
        let call = destination.run_until_copied(&mut source, call, 1);
        let leader = source.leader(log.id());
        source.cut_power(leader);
        source.start(leader);
        source.run(call).unwrap();
        assert_eq!(destination.back_up(&mut source).new_bytes, 0);

        // Pause the restore after the records and the first snapshot chunk have been imported.
        let call = destination.restore_future(&target, single_log("sums", "sums"));
        let call = destination.run_until_copied(&mut target, call, 2);
        // Node 3 misses the rest of the restore, and node 2 crashes in the middle of the snapshot.
        target.cut_power(NODES[2]);
        let restored = open_log(&mut target, "sums");
        drop(call);
        target.cut_power(NODES[1]);
        target.start(NODES[1]);
        destination.restore(&mut target, single_log("sums", "sums")).unwrap();
        target.run_for(3 * SECOND);
        // Check every replica once after the restore, and once more after a power loss of all nodes.
        for _ in 0..2 {
            NODES.into_iter().for_each(|node| target.start(node));
            for node in NODES {
                assert_eq!(
                    query_hash(&mut target, &restored, node),
                    query_hash(&mut source, &log, leader),
                    "{kind:?}, node {node}"
                );
            }
            NODES.into_iter().for_each(|node| target.cut_power(node));
        }
    }
}

#[test]
fn replica_takes_no_snapshot_before_imported_state_arrives() {
    let mut source =
        start_cluster(1, 0, hash_state_machines(StateMachineKind::InMemory, 2 * Import::CHUNK_BYTES));
    let destination = Destination::new();
    let node = NodeId(1);
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 2, 10);
    destination.back_up(&mut source);
    // Abandon the restore after the records, before the snapshot is imported. A snapshot of the replica's still empty
    // state must not take the place of the imported one after the restart.
    let call = destination.restore_future(&source, single_log("default", "copy"));
    drop(destination.run_until_copied(&mut source, call, 1));
    let copy = open_log(&mut source, "copy");
    let _snapshot_request = source.replica(node, copy.id()).snapshot();
    source.run_for(2 * SECOND);
    source.cut_power(node);
    source.start(node);
    destination.restore(&mut source, single_log("default", "copy")).unwrap();
    assert_eq!(query_hash(&mut source, &copy, node), query_hash(&mut source, &log, node));
}

#[test]
fn point_in_time_restore_requires_earlier_snapshot() {
    let mut source = start_cluster(1, 0, hash_state_machines(StateMachineKind::InMemory, 4));
    let destination = Destination::new();
    let node = NodeId(1);
    let log = create_log(&mut source, "sums", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 3, 10);
    source.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut source);
    append_batches(&mut source, &log, 1, 10);
    let expected_hash = query_hash(&mut source, &log, node);
    let records = log_content(&mut source, &log);
    append_batches(&mut source, &log, 1, 10);
    destination.back_up(&mut source);
    let until_record =
        |index: usize| RestoreOptions { until: Some(records[index].timestamp), ..single_log("sums", "cut") };
    // The first records are trimmed, so the state cannot be rebuilt by replay for a time before the first snapshot.
    assert_fails_with(destination.restore(&mut source, until_record(0)), "no usable snapshot from before");
    destination.restore(&mut source, until_record(records.len() - 1)).unwrap();
    let restored = open_log(&mut source, "cut");
    assert_eq!(query_hash(&mut source, &restored, node), expected_hash);
}

#[test]
fn state_machine_rejects_trimmed_log_without_snapshot() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 2, 10);
    source.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut source);
    let result = destination.restore(
        &mut start_cluster(1, 5, hash_state_machines(StateMachineKind::InMemory, 4)),
        RestoreOptions::default(),
    );
    assert_fails_with(result, "neither its snapshot nor its first records");
}

#[test]
fn restored_snapshot_does_not_count_towards_retention() {
    // The snapshot is four times the retention limit. If it counted, the restored records would be removed.
    let state_machines = || hash_state_machines(StateMachineKind::OnDisk, 64 << 10);
    let mut source = start_cluster(1, 0, state_machines());
    let mut target = start_cluster(1, 3, state_machines());
    let destination = Destination::new();
    let log = create_log(&mut source, "sums", LogOptions::until_trimmed().retention_bytes(16 << 10));
    append_batches(&mut source, &log, 4, 10);
    source.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut source);
    destination.restore(&mut target, single_log("sums", "sums")).unwrap();
    target
        .run(target.client().cluster().alter_log("sums", tidelog::logs::LogChange::new().resume_retention()))
        .unwrap();
    let restored = open_log(&mut target, "sums");
    append_batches(&mut target, &restored, 1, 10);
    target.run_for(5 * SECOND);
    assert_eq!(target.run(restored.describe()).unwrap().bounds.start, Offset(3));
}

/// Regression test: the backup was reported as complete although it did not contain the state.
#[test]
fn backup_via_log_only_leader_includes_state_or_fails() {
    let mut hash_factory = hash_state_machines(StateMachineKind::InMemory, 4);
    let stateful_node = NodeId(1);
    let state_machines =
        move |node| if node == stateful_node { hash_factory(node) } else { no_state_machines(node) };
    let mut source = start_cluster(3, 0, state_machines);
    let destination = Destination::new();
    let log = create_log(&mut source, "sums", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 4, 10);
    source.run(log.trim(Offset(7))).unwrap();
    source.run_for(SECOND);
    source.kill(stateful_node);
    assert_fails_with(
        source.run(destination.backup_future(&source)),
        "does not run the partition's state machine",
    );

    source.start(stateful_node);
    destination.back_up(&mut source);
    let mut target = start_cluster(1, 30, hash_state_machines(StateMachineKind::InMemory, 4));
    destination.restore(&mut target, single_log("sums", "sums")).unwrap();
    let restored = open_log(&mut target, "sums");
    assert_eq!(
        query_hash(&mut target, &restored, stateful_node),
        query_hash(&mut source, &log, stateful_node)
    );
}

#[test]
fn backup_waits_for_snapshot_and_restore_waits_for_install() {
    let mut source = start_cluster(1, 0, hash_state_machines(StateMachineKind::FailsSnapshots(12), 4));
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 2, 10);
    destination.back_up(&mut source);
    // The target's state machine expects another snapshot size, so it fails to install the snapshot.
    let mut target = start_cluster(1, 5, hash_state_machines(StateMachineKind::InMemory, 8));
    assert_fails_with(destination.restore(&mut target, RestoreOptions::default()), "another format");
    assert!(target.run(target.client().cluster().list_logs()).unwrap()[0].settings.is_restoring());
}

/// Regression test: the log was opened on log-only nodes, whose backups were then reported as complete without the
/// state.
#[test]
fn restore_does_not_open_log_until_state_machine_runs() {
    let mut source = start_cluster(1, 0, hash_state_machines(StateMachineKind::InMemory, 4));
    let first_destination = Destination::new();
    let node = NodeId(1);
    let log = create_log(&mut source, "sums", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 4, 10);
    source.run(log.trim(Offset(7))).unwrap();
    first_destination.back_up(&mut source);

    // The target starts as a log-only node, and gets its state machine at a later restart.
    let enable_state_machine = Arc::new(AtomicBool::new(false));
    let mut hash_factory = hash_state_machines(StateMachineKind::InMemory, 4);
    let runs_state_machine = enable_state_machine.clone();
    let state_machines = move |node| {
        if runs_state_machine.load(Ordering::Relaxed) { hash_factory(node) } else { no_state_machines(node) }
    };
    let mut target = start_cluster(1, 5, state_machines);
    let second_destination = Destination::new();
    assert_fails_with(
        first_destination.restore(&mut target, single_log("sums", "sums")),
        "no replica runs the state machine",
    );
    assert_eq!(Destination::new().back_up(&mut target).skipped_logs, ["sums"]);

    target.kill(node);
    enable_state_machine.store(true, Ordering::Relaxed);
    target.start(node);
    first_destination.restore(&mut target, single_log("sums", "sums")).unwrap();
    // A backup of the restored log must contain the state, which a second restore proves.
    second_destination.back_up(&mut target);
    let mut second_target = start_cluster(1, 10, hash_state_machines(StateMachineKind::InMemory, 4));
    second_destination.restore(&mut second_target, single_log("sums", "sums")).unwrap();
    let restored = open_log(&mut second_target, "sums");
    assert_eq!(query_hash(&mut second_target, &restored, node), query_hash(&mut source, &log, node));
}

#[test]
fn restore_without_state_machine_requires_allow_missing_state() {
    let mut source = start_cluster(1, 0, hash_state_machines(StateMachineKind::InMemory, 4));
    let destination = Destination::new();
    let log = create_log(&mut source, "sums", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 2, 10);
    let records = log_content(&mut source, &log);
    append_batches(&mut source, &log, 2, 10);
    destination.back_up(&mut source);
    let mut target = start_cluster(1, 5, no_state_machines);
    // The only snapshot is newer than the target time, so the state machine would have to replay the records.
    let point_in_time = RestoreOptions { until: Some(records[0].timestamp), ..single_log("sums", "earlier") };
    for (options, expects_warning) in [(single_log("sums", "sums"), true), (point_in_time, false)] {
        assert_fails_with(destination.restore(&mut target, options.clone()), "--allow-missing-state");
        let restored = destination
            .restore(&mut target, RestoreOptions { allow_missing_state: true, ..options })
            .unwrap();
        assert_eq!(
            restored.warnings.iter().any(|it| it.contains("no state machine has installed")),
            expects_warning
        );
    }
    let restored = open_log(&mut target, "sums");
    assert_eq!(log_content(&mut target, &restored), log_content(&mut source, &log));
}
