//! State machines in backups.

use crate::rig::{
    Destination, SECOND, append, cluster, content, create, fails_with, no_machines, only, open,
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
use tidelog_client::{Level, LogOptions, Offset, Partition};
use tidelog_testing::TestCluster;
use tidelog_types::{Import, checksum};

#[derive(Clone, Copy, PartialEq, Debug)]
enum Kind {
    InMemory,
    OnShard,
    OnDisk,
    /// In memory. So many further snapshots fail.
    Compacting(u32),
}

type Disks = Arc<Mutex<BTreeMap<(NodeId, PartitionId), (u32, Option<Applied>)>>>;

/// A hash of all records and their times. Its snapshot repeats the hash.
struct Hash {
    kind: Kind,
    snapshot_bytes: usize,
    state: (u32, Option<Applied>),
    disks: Disks,
    key: (NodeId, PartitionId),
}

impl Hash {
    fn encode(&self) -> Vec<u8> {
        self.state.0.to_le_bytes().repeat(self.snapshot_bytes / 4)
    }
}

impl StateMachine for Hash {
    fn open(&mut self) -> Result<Stored> {
        self.state = self.disks.lock().unwrap().get(&self.key).copied().unwrap_or_default();
        Ok(if self.kind == Kind::OnDisk {
            self.state.1.map_or(Stored::Empty, Stored::At)
        } else {
            Stored::InMemory
        })
    }

    fn apply(&mut self, batch: &[Entry<'_>], _: &mut Results) -> Result<()> {
        for entry in batch {
            assert_eq!(entry.offsets.start, self.state.1.map_or(Offset::ZERO, |at| at.end));
            let facts = format!("{:?}", (self.state.0, entry.timestamp, Vec::from_iter(entry.records())));
            self.state = (checksum(facts.as_bytes()), Some(entry.applied()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<()> {
        self.disks.lock().unwrap().insert(self.key, self.state);
        Ok(())
    }

    fn snapshot(&mut self) -> io::Result<Snapshot> {
        if let Kind::Compacting(failures @ 1..) = &mut self.kind {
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

    fn query(&self, _: &[u8], answer: &mut Vec<u8>) -> bool {
        answer.extend(self.state.0.to_le_bytes());
        true
    }

    fn runs_on_shard(&self) -> bool {
        self.kind == Kind::OnShard
    }
}

fn hashes(kind: Kind, snapshot_bytes: usize) -> impl FnMut(NodeId) -> MachineFactory {
    let disks = Disks::default();
    move |node| {
        let disks = disks.clone();
        tidelog::machines(move |name| {
            Some(Hash { kind, snapshot_bytes, state: (0, None), disks: disks.clone(), key: (node, name.id) })
        })
    }
}

fn hash(cluster: &mut TestCluster, log: &Partition, node: NodeId) -> Bytes {
    cluster.run(log.at(Target::Node(node)).within(30 * SECOND).query("", Level::Linearizable)).unwrap()
}

#[test]
fn every_replica_gets_the_state_of_a_trimmed_log_whenever_it_loses_power() {
    const NODES: [NodeId; 3] = [NodeId(1), NodeId(2), NodeId(3)];
    for (kind, more) in [(Kind::InMemory, 0), (Kind::OnShard, 400), (Kind::OnDisk, 400)] {
        let machines = || hashes(kind, Import::PIECE_BYTES + more);
        let (mut old, mut new, destination) =
            (cluster(3, 0, machines()), cluster(3, 3, machines()), Destination::new());
        let log = create(&mut old, "sums", LogOptions::until_trimmed());
        append(&mut old, &log, 4, 10);
        old.run(log.trim(Offset(7))).unwrap();
        // The snapshot begins anew at the next leader.
        let call = destination.backing_up(&old);
        let call = destination.begin(&mut old, call, 1);
        let leader = old.leader(log.id());
        old.cut_power(leader);
        old.start(leader);
        old.run(call).unwrap();
        assert_eq!(destination.back_up(&mut old).new_bytes, 0);

        // The records and the first piece have arrived.
        let call = destination.restoring(&new, only("sums", "sums"));
        let call = destination.begin(&mut new, call, 2);
        new.cut_power(NODES[2]);
        let restored = open(&mut new, "sums");
        drop(call);
        new.cut_power(NODES[1]);
        new.start(NODES[1]);
        destination.restore(&mut new, only("sums", "sums")).unwrap();
        new.run_for(3 * SECOND);
        for _ in 0..2 {
            NODES.into_iter().for_each(|node| new.start(node));
            for node in NODES {
                assert_eq!(
                    hash(&mut new, &restored, node),
                    hash(&mut old, &log, leader),
                    "{kind:?}, node {node}"
                );
            }
            NODES.into_iter().for_each(|node| new.cut_power(node));
        }
    }
}

#[test]
fn no_snapshot_is_taken_of_a_state_that_has_not_arrived() {
    let (mut old, destination, node) =
        (cluster(1, 0, hashes(Kind::InMemory, 2 * Import::PIECE_BYTES)), Destination::new(), NodeId(1));
    let log = open(&mut old, "default");
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let call = destination.restoring(&old, only("default", "copy"));
    drop(destination.begin(&mut old, call, 1));
    let copy = open(&mut old, "copy");
    let _asked = old.replica(node, copy.id()).snapshot();
    old.run_for(2 * SECOND);
    old.cut_power(node);
    old.start(node);
    destination.restore(&mut old, only("default", "copy")).unwrap();
    assert_eq!(hash(&mut old, &copy, node), hash(&mut old, &log, node));
}

#[test]
fn a_cut_takes_a_snapshot_from_before_its_time_or_is_refused() {
    let (mut old, destination, node) =
        (cluster(1, 0, hashes(Kind::InMemory, 4)), Destination::new(), NodeId(1));
    let log = create(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 3, 10);
    old.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut old);
    append(&mut old, &log, 1, 10);
    let (then, records) = (hash(&mut old, &log, node), content(&mut old, &log));
    append(&mut old, &log, 1, 10);
    destination.back_up(&mut old);
    let cut = |at: usize| RestoreOptions { until: Some(records[at].1), ..only("sums", "cut") };
    fails_with(destination.restore(&mut old, cut(0)), "no snapshot from before");
    destination.restore(&mut old, cut(records.len() - 1)).unwrap();
    let restored = open(&mut old, "cut");
    assert_eq!(hash(&mut old, &restored, node), then);
}

#[test]
fn a_state_machine_does_not_begin_in_the_middle_of_a_log() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 2, 10);
    old.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut old);
    let refused =
        destination.restore(&mut cluster(1, 5, hashes(Kind::InMemory, 4)), RestoreOptions::default());
    fails_with(refused, "neither its snapshot nor its first records");
}

#[test]
fn a_restored_state_does_not_count_towards_the_retention() {
    let machines = || hashes(Kind::OnDisk, 64 << 10);
    let (mut old, mut new, destination) =
        (cluster(1, 0, machines()), cluster(1, 3, machines()), Destination::new());
    let log = create(&mut old, "sums", LogOptions::until_trimmed().retention_bytes(16 << 10));
    append(&mut old, &log, 4, 10);
    old.run(log.trim(Offset(3))).unwrap();
    destination.back_up(&mut old);
    destination.restore(&mut new, only("sums", "sums")).unwrap();
    new.run(new.client().cluster().alter_log("sums", tidelog::logs::LogChange::new().resume_retention()))
        .unwrap();
    let restored = open(&mut new, "sums");
    append(&mut new, &restored, 1, 10);
    new.run_for(5 * SECOND);
    assert_eq!(new.run(restored.describe()).unwrap().bounds.start, Offset(3));
}

/// Regression: the backup was called whole, and had no state.
#[test]
fn a_backup_through_a_plain_leader_has_the_state_or_fails() {
    let (mut hashing, holder) = (hashes(Kind::InMemory, 4), NodeId(1));
    let machines = move |node| if node == holder { hashing(node) } else { no_machines(node) };
    let (mut old, destination) = (cluster(3, 0, machines), Destination::new());
    let log = create(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 4, 10);
    old.run(log.trim(Offset(7))).unwrap();
    old.run_for(SECOND);
    old.kill(holder);
    fails_with(old.run(destination.backing_up(&old)), "runs no state machine");

    old.start(holder);
    destination.back_up(&mut old);
    let mut new = cluster(1, 30, hashes(Kind::InMemory, 4));
    destination.restore(&mut new, only("sums", "sums")).unwrap();
    let restored = open(&mut new, "sums");
    assert_eq!(hash(&mut new, &restored, holder), hash(&mut old, &log, holder));
}

#[test]
fn a_backup_waits_for_a_snapshot_and_a_restore_for_its_installation() {
    let (mut old, destination) = (cluster(1, 0, hashes(Kind::Compacting(12), 4)), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let mut other = cluster(1, 5, hashes(Kind::InMemory, 8));
    fails_with(destination.restore(&mut other, RestoreOptions::default()), "another format");
    assert!(other.run(other.client().cluster().list_logs()).unwrap()[0].settings.is_restoring());
}

/// Regression: the log was opened on log-only nodes, and their backups were complete without the state.
#[test]
fn restore_does_not_open_a_log_until_its_state_machine_runs() {
    let (mut old, first, node) = (cluster(1, 0, hashes(Kind::InMemory, 4)), Destination::new(), NodeId(1));
    let log = create(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 4, 10);
    old.run(log.trim(Offset(7))).unwrap();
    first.back_up(&mut old);

    let (is_embedded, mut hashing) = (Arc::new(AtomicBool::new(false)), hashes(Kind::InMemory, 4));
    let runs = is_embedded.clone();
    let machines = move |node| if runs.load(Ordering::Relaxed) { hashing(node) } else { no_machines(node) };
    let (mut new, second) = (cluster(1, 5, machines), Destination::new());
    fails_with(first.restore(&mut new, only("sums", "sums")), "no replica runs the state machine");
    assert_eq!(Destination::new().back_up(&mut new).left_out, ["sums"]);

    new.kill(node);
    is_embedded.store(true, Ordering::Relaxed);
    new.start(node);
    first.restore(&mut new, only("sums", "sums")).unwrap();
    second.back_up(&mut new);
    let mut last = cluster(1, 10, hashes(Kind::InMemory, 4));
    second.restore(&mut last, only("sums", "sums")).unwrap();
    let restored = open(&mut last, "sums");
    assert_eq!(hash(&mut last, &restored, node), hash(&mut old, &log, node));
}

#[test]
fn restore_without_the_state_machine_needs_the_operators_consent() {
    let (mut old, destination) = (cluster(1, 0, hashes(Kind::InMemory, 4)), Destination::new());
    let log = create(&mut old, "sums", LogOptions::until_trimmed());
    append(&mut old, &log, 2, 10);
    let records = content(&mut old, &log);
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let mut new = cluster(1, 5, no_machines);
    // The only snapshot is too new for this time, so the state machine would replay the records.
    let earlier = RestoreOptions { until: Some(records[0].1), ..only("sums", "earlier") };
    for (options, warns) in [(only("sums", "sums"), true), (earlier, false)] {
        fails_with(destination.restore(&mut new, options.clone()), "--allow-missing-state");
        let restored =
            destination.restore(&mut new, RestoreOptions { allow_missing_state: true, ..options }).unwrap();
        assert_eq!(restored.warnings.iter().any(|it| it.contains("no state machine has taken it")), warns);
    }
    let restored = open(&mut new, "sums");
    assert_eq!(content(&mut new, &restored), content(&mut old, &log));
}
