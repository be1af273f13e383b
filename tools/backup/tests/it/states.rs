//! Tests of backing up and restoring state machines.

use crate::harness::{
    Destination, SECOND, append, assert_fails_with, create_log, log_content, no_state_machines, open_log,
    single_log, start_cluster,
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
enum MachineKind {
    InMemory,
    OnShard,
    OnDisk,
    /// An in-memory state machine that fails this many more snapshots before one succeeds.
    Compacting(u32),
}

type Disks = Arc<Mutex<BTreeMap<(NodeId, PartitionId), (u32, Option<Applied>)>>>;

/// A state machine that hashes all records and their timestamps. Its snapshot is the hash, repeated to fill
/// `snapshot_bytes`.
struct HashMachine {
    kind: MachineKind,
    snapshot_bytes: usize,
    state: (u32, Option<Applied>),
    disks: Disks,
    key: (NodeId, PartitionId),
}

impl HashMachine {
    fn encode(&self) -> Vec<u8> {
        self.state.0.to_le_bytes().repeat(self.snapshot_bytes / 4)
    }
}

impl StateMachine for HashMachine {
    fn open(&mut self) -> Result<Stored> {
        self.state = self.disks.lock().unwrap().get(&self.key).copied().unwrap_or_default();
        Ok(if self.kind == MachineKind::OnDisk {
            self.state.1.map_or(Stored::Empty, Stored::At)
        } else {
            Stored::InMemory
        })
    }

    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> Result<()> {
        for entry in batch {
            assert_eq!(entry.offsets.start, self.state.1.map_or(Offset::ZERO, |at| at.end));
            let hash_input =
                format!("{:?}", (self.state.0, entry.timestamp, Vec::from_iter(entry.records())));
            self.state = (checksum(hash_input.as_bytes()), Some(entry.applied()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.disks.lock().unwrap().insert(self.key, self.state);
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        if let MachineKind::Compacting(failures @ 1..) = &mut self.kind {
            *failures -= 1;
            return Err(io::Error::other("not now"));
        }
        Ok(Box::new(Cursor::new(self.encode())))
    }

    fn install(&mut self, at: Applied, snapshot: &mut dyn Read) -> Result<()> {
        let mut bytes = Vec::new();
        snapshot.read_to_end(&mut bytes)?;
        self.state = (tidelog_types::u32_at(&bytes, 0), Some(at));
        if bytes == self.encode() {
            Ok(())
        } else {
            Err(MachineError::StopPartition("another format".into()))
        }
    }

    fn query(&self, _: &[u8], response: &mut Vec<u8>) -> bool {
        response.extend(self.state.0.to_le_bytes());
        true
    }

    fn runs_on_shard(&self) -> bool {
        self.kind == MachineKind::OnShard
    }
}

fn hash_machines(kind: MachineKind, snapshot_bytes: usize) -> impl FnMut(NodeId) -> MachineFactory {
    let disks = Disks::default();
    move |node| {
        let disks = disks.clone();
        tidelog::machines(move |name| {
            Some(HashMachine {
                kind,
                snapshot_bytes,
                state: (0, None),
                disks: disks.clone(),
                key: (node, name.id),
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
    for (kind, extra_bytes) in
        [(MachineKind::InMemory, 0), (MachineKind::OnShard, 400), (MachineKind::OnDisk, 400)]
    {
        let machines = || hash_machines(kind, Import::CHUNK_BYTES + extra_bytes);
        let (mut old, mut new, destination) =
            (start_cluster(3, 0, machines()), start_cluster(3, 3, machines()), Destination::new());
        let log = create_log(&mut old, "sums", LogOptions::until_trimmed());
        append(&mut old, &log, 4, 10);
        old.run(log.trim(Offset(7))).unwrap();
        // The snapshot is restarted on the next leader.
        let call = destination.backup_future(&old);
        let call = destination.run_until_copied(&mut old, call, 1);
        let leader = old.leader(log.id());
        old.cut_power(leader);
        old.start(leader);
        old.run(call).unwrap();
        assert_eq!(destination.back_up(&mut old).new_bytes, 0);

        // Pause the restore after the records and the first snapshot chunk have been imported.
        let call = destination.restore_future(&new, single_log("sums", "sums"));
        let call = destination.run_until_copied(&mut new, call, 2);
        new.cut_power(NODES[2]);
        let restored = open_log(&mut new, "sums");
        drop(call);
        new.cut_power(NODES[1]);
        new.start(NODES[1]);
        destination.restore(&mut new, single_log("sums", "sums")).unwrap();
        new.run_for(3 * SECOND);
        for _ in 0..2 {
            NODES.into_iter().for_each(|node| new.start(node));
            for node in NODES {
                assert_eq!(
                    query_hash(&mut new, &restored, node),
                    query_hash(&mut old, &log, leader),
                    "{kind:?}, node {node}"
                );
            }
            NODES.into_iter().for_each(|node| new.cut_power(node));
        }
    }
}

#[test]
fn replica_takes_no_snapshot_before_imported_state_arrives() {
    let (mut old, destination, node) = (
        start_cluster(1, 0, hash_machines(MachineKind::InMemory, 2 * Import::CHUNK_BYTES)),
        Destination::new(),
        NodeId(1),
    );
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let call = destination.restore_future(&old, single_log("default", "copy"));
    drop(destination.run_until_copied(&mut old, call, 1));
    let copy = open_log(&mut old, "copy");
    let _snapshot_request = old.replica(node, copy.id()).snapshot();
    old.run_for(2 * SECOND);
    old.cut_power(node);
    old.start(node);
    destination.restore(&mut old, single_log("default", "copy")).unwrap();
    assert_eq!(query_hash(&mut old, &copy, node), query_hash(&mut old, &log, node));
}

#[test]
fn point_in_time_restore_requires_earlier_snapshot() {
    let (mut old, destination, node) =
        (start_cluster(1, 0, hash_machines(MachineKind::InMemory, 4)), Destination::new(), NodeId(1));
    let log = create_log(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 3, 10);
    old.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut old);
    append(&mut old, &log, 1, 10);
    let (expected_hash, records) = (query_hash(&mut old, &log, node), log_content(&mut old, &log));
    append(&mut old, &log, 1, 10);
    destination.back_up(&mut old);
    let until_record =
        |index: usize| RestoreOptions { until: Some(records[index].1), ..single_log("sums", "cut") };
    assert_fails_with(destination.restore(&mut old, until_record(0)), "no snapshot from before");
    destination.restore(&mut old, until_record(records.len() - 1)).unwrap();
    let restored = open_log(&mut old, "cut");
    assert_eq!(query_hash(&mut old, &restored, node), expected_hash);
}

#[test]
fn state_machine_rejects_trimmed_log_without_snapshot() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 2, 10);
    old.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut old);
    let rejected = destination.restore(
        &mut start_cluster(1, 5, hash_machines(MachineKind::InMemory, 4)),
        RestoreOptions::default(),
    );
    assert_fails_with(rejected, "neither its snapshot nor its first records");
}

#[test]
fn restored_snapshot_does_not_count_towards_retention() {
    let machines = || hash_machines(MachineKind::OnDisk, 64 << 10);
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, machines()), start_cluster(1, 3, machines()), Destination::new());
    let log = create_log(&mut old, "sums", LogOptions::until_trimmed().retention_bytes(16 << 10));
    append(&mut old, &log, 4, 10);
    old.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut old);
    destination.restore(&mut new, single_log("sums", "sums")).unwrap();
    new.run(new.client().cluster().alter_log("sums", tidelog::logs::LogChange::new().resume_retention()))
        .unwrap();
    let restored = open_log(&mut new, "sums");
    append(&mut new, &restored, 1, 10);
    new.run_for(5 * SECOND);
    assert_eq!(new.run(restored.describe()).unwrap().bounds.start, Offset(3));
}

/// Regression test: the backup was reported as complete although it did not contain the state.
#[test]
fn backup_via_log_only_leader_includes_state_or_fails() {
    let (mut hash_factory, stateful_node) = (hash_machines(MachineKind::InMemory, 4), NodeId(1));
    let machines =
        move |node| if node == stateful_node { hash_factory(node) } else { no_state_machines(node) };
    let (mut old, destination) = (start_cluster(3, 0, machines), Destination::new());
    let log = create_log(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 4, 10);
    old.run(log.trim(Offset(7))).unwrap();
    old.run_for(SECOND);
    old.kill(stateful_node);
    assert_fails_with(old.run(destination.backup_future(&old)), "runs no state machine");

    old.start(stateful_node);
    destination.back_up(&mut old);
    let mut new = start_cluster(1, 30, hash_machines(MachineKind::InMemory, 4));
    destination.restore(&mut new, single_log("sums", "sums")).unwrap();
    let restored = open_log(&mut new, "sums");
    assert_eq!(query_hash(&mut new, &restored, stateful_node), query_hash(&mut old, &log, stateful_node));
}

#[test]
fn backup_waits_for_snapshot_and_restore_waits_for_install() {
    let (mut old, destination) =
        (start_cluster(1, 0, hash_machines(MachineKind::Compacting(12), 4)), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let mut other = start_cluster(1, 5, hash_machines(MachineKind::InMemory, 8));
    assert_fails_with(destination.restore(&mut other, RestoreOptions::default()), "another format");
    assert!(other.run(other.client().cluster().list_logs()).unwrap()[0].settings.is_restoring());
}

/// Regression test: the log was opened on log-only nodes, whose backups were then reported as complete without the
/// state.
#[test]
fn restore_does_not_open_log_until_state_machine_runs() {
    let (mut old, first, node) =
        (start_cluster(1, 0, hash_machines(MachineKind::InMemory, 4)), Destination::new(), NodeId(1));
    let log = create_log(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 4, 10);
    old.run(log.trim(Offset(7))).unwrap();
    first.back_up(&mut old);

    let (is_embedded, mut hash_factory) =
        (Arc::new(AtomicBool::new(false)), hash_machines(MachineKind::InMemory, 4));
    let runs_state_machine = is_embedded.clone();
    let machines = move |node| {
        if runs_state_machine.load(Ordering::Relaxed) { hash_factory(node) } else { no_state_machines(node) }
    };
    let (mut new, second) = (start_cluster(1, 5, machines), Destination::new());
    assert_fails_with(
        first.restore(&mut new, single_log("sums", "sums")),
        "no replica runs the state machine",
    );
    assert_eq!(Destination::new().back_up(&mut new).left_out, ["sums"]);

    new.kill(node);
    is_embedded.store(true, Ordering::Relaxed);
    new.start(node);
    first.restore(&mut new, single_log("sums", "sums")).unwrap();
    second.back_up(&mut new);
    let mut last = start_cluster(1, 10, hash_machines(MachineKind::InMemory, 4));
    second.restore(&mut last, single_log("sums", "sums")).unwrap();
    let restored = open_log(&mut last, "sums");
    assert_eq!(query_hash(&mut last, &restored, node), query_hash(&mut old, &log, node));
}

#[test]
fn restore_without_state_machine_requires_allow_missing_state() {
    let (mut old, destination) =
        (start_cluster(1, 0, hash_machines(MachineKind::InMemory, 4)), Destination::new());
    let log = create_log(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 2, 10);
    let records = log_content(&mut old, &log);
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let mut new = start_cluster(1, 5, no_state_machines);
    // The only snapshot is newer than the target time, so the state machine would have to replay the records.
    let earlier = RestoreOptions { until: Some(records[0].1), ..single_log("sums", "earlier") };
    for (options, warns) in [(single_log("sums", "sums"), true), (earlier, false)] {
        assert_fails_with(destination.restore(&mut new, options.clone()), "--allow-missing-state");
        let restored =
            destination.restore(&mut new, RestoreOptions { allow_missing_state: true, ..options }).unwrap();
        assert_eq!(restored.warnings.iter().any(|it| it.contains("no state machine has taken it")), warns);
    }
    let restored = open_log(&mut new, "sums");
    assert_eq!(log_content(&mut new, &restored), log_content(&mut old, &log));
}
