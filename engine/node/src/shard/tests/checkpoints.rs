//! Tests the checkpoints of a single node that has corruption or shuts down.
//!
//! A checkpoint saves the state of a shard's replicas, so that recovery need not replay the WAL before it.

use super::logs::create;
use super::{MIB, append_request};
use crate::node::adoption::adopt;
use crate::node::dry_run::DryRun;
use crate::request::{Reply, Request, Start};
use crate::shard::TickOutcome;
use crate::shard::recovery::ReplayCollector;
use crate::shard::replicas::Replicas;
use crate::snapshot::tests::{P, Process, default_retention, options, read};
use std::time::Duration;
use tidelog_consensus::RestoredState;
use tidelog_io::Wait;
use tidelog_sim::World;
use tidelog_types::{AppendOptions, Generation, LogId, NodeId, PartitionId};
use tidelog_wal::Replay;

/// The record that the tests corrupt.
const RECORD: &[u8] = b"the record that is hit";

fn open(world: &World) -> Process {
    let mut frequent_checkpoints = options(default_retention());
    frequent_checkpoints.wal.checkpoint_every = MIB as u64;
    Process::open_with(world, frequent_checkpoints, false).unwrap().unwrap()
}

/// Appends more data than fits into a segment and the tail cache. Returns the number of checkpoints written in the
/// meantime.
fn append_load(process: &mut Process, id: PartitionId) -> u64 {
    let checkpoint_count = |process: &Process| process.node.shard().wal().unwrap().stats().checkpoints;
    let count_before = checkpoint_count(process);
    for _ in 0..24 {
        process.wait = Wait::No;
        process.request(Request::append(id, AppendOptions::new(), vec![7; MIB].into())).unwrap().unwrap();
    }
    checkpoint_count(process) - count_before
}

/// Returns the file and the offset of [`RECORD`].
fn locate_record(world: &World) -> (String, u64) {
    let find = |(path, _): (String, u64)| {
        let offset = world.read_raw(1, &path)?.windows(RECORD.len()).position(|bytes| bytes == RECORD)?;
        Some((path, offset as u64))
    };
    world.files(1).into_iter().filter(|(path, _)| path.ends_with(".wal")).find_map(find).unwrap()
}

fn is_readable(process: &mut Process) -> bool {
    process.wait = Wait::No;
    matches!(process.request(read(Start::First, 1)).unwrap(), Ok(Reply::Records(_)))
}

/// Regression test: corruption that could not be repaired prevented the shard from writing checkpoints, and thus from
/// freeing space.
#[test]
fn corruption_delays_checkpoints_one_minute_and_persists_across_them() {
    let world = World::new(1);
    let mut process = open(&world);
    process.append(RECORD).unwrap();
    let other_partition = create(&mut process, LogId(7)).unwrap();
    process.run_for(Duration::from_secs(1)).unwrap();
    process.crash(&world);
    let (path, offset) = locate_record(&world);
    assert!(
        world.flip_bit(1, path, offset - 1),
        "the flip corrupts the header, so the entry's effect is unknown"
    );

    let mut process = open(&world);
    assert_eq!(append_load(&mut process, other_partition), 0);
    process.run_for(Duration::from_secs(60)).unwrap();
    assert!(append_load(&mut process, other_partition) > 0);
    process.crash(&world);

    let mut process = open(&world);
    assert!(process.node.shard().recovery().unwrap().checkpoint.is_some());
    assert_eq!(process.node.shard().replica(P).unwrap().log().corrupt_entries(), 1);
    assert!(!is_readable(&mut process) && process.request(append_request("more".into())).unwrap().is_err());
}

/// Regression test: a node with a full disk and corruption freed no space in the first minute after each start.
#[test]
fn corruption_does_not_delay_checkpoints_when_space_is_short() {
    let world = World::new(1);
    let mut process = open(&world);
    process.append(RECORD).unwrap();
    let other_partition = create(&mut process, LogId(7)).unwrap();
    process.run_for(Duration::from_secs(1)).unwrap();
    process.crash(&world);
    let (path, offset) = locate_record(&world);
    assert!(world.write_raw(1, path, offset, b"T"));

    let mut process = open(&world);
    assert_eq!(append_load(&mut process, other_partition), 0);
    let needed_bytes = process.node.shard().wal().unwrap().needed_bytes();
    world.set_capacity(1, Some(world.disk_used(1) + needed_bytes / 2));
    process.run_for(Duration::from_secs(20)).unwrap();
    assert!(process.node.shard().wal().unwrap().stats().checkpoints > 0);
}

/// The record is corrupt when a checkpoint is written. If the test restores its first byte afterwards (`is_transient`),
/// the next process must be able to read it again.
#[test]
fn temporarily_unreadable_entry_is_reread_after_restart() {
    for is_transient in [true, false] {
        let world = World::new(1);
        let mut process = open(&world);
        process.append(RECORD).unwrap();
        let other_partition = create(&mut process, LogId(7)).unwrap();
        append_load(&mut process, other_partition);
        process.crash(&world);
        let (path, offset) = locate_record(&world);
        assert!(world.write_raw(1, &path, offset, b"T"));

        let mut process = open(&world);
        assert!(!is_readable(&mut process));
        process.run_for(Duration::from_secs(61)).unwrap();
        assert!(append_load(&mut process, other_partition) > 0);
        process.crash(&world);
        assert!(!is_transient || world.write_raw(1, &path, offset, &RECORD[..1]));
        let mut process = open(&world);
        assert_eq!(is_readable(&mut process), is_transient);
        assert!(process.request(append_request("more".into())).unwrap().is_ok());
    }
}

/// A replica is dormant if its state was recovered but its origin is corrupt, so that it cannot start yet.
#[test]
fn checkpoint_preserves_vote_of_dormant_replica() {
    let mut replicas = Replicas::default();
    let mut restored = RestoredState::new();
    let mut checkpoint_bytes = Vec::new();
    restored.hard_state(Generation(4), Some(NodeId(2)));
    replicas.absent.insert_dormant(P, restored.clone());
    replicas.save(P, &mut checkpoint_bytes);
    let mut replay = ReplayCollector::new(NodeId(1));
    replay.checkpoint(P, &checkpoint_bytes);
    assert!(replay.take_origins().is_empty(), "the replica is dormant again");
    let [found, expected] = [replay.take(P).unwrap(), restored].map(|state| {
        let mut bytes = Vec::new();
        state.save(&mut bytes);
        bytes
    });
    assert_eq!(found, expected);
}

/// Opens a node, and appends [`RECORD`] and `extra_count` small records, each in its own batch. No checkpoint becomes
/// due.
fn open_with_batches(world: &World, extra_count: usize) -> Process {
    let mut process = Process::open_with(world, options(default_retention()), false).unwrap().unwrap();
    process.append(RECORD).unwrap();
    (0..extra_count).for_each(|_| _ = process.append(b"small").unwrap());
    process
}

fn stop(mut process: Process) {
    process.node.stop();
    process.wait = Wait::No;
    while let TickOutcome::WakeAt(wake_at) = process.node.tick(&mut process.io, process.wait).unwrap() {
        process.wait = Wait::Until(wake_at);
    }
}

/// Zeroes 32 KiB of batches after the first record. A clean stop writes a checkpoint after them, so the node still
/// starts. After a crash, recovery has to replay them, and fails.
#[test]
fn lost_batches_prevent_startup_only_after_crash() {
    for is_clean_stop in [true, false] {
        let world = World::new(1);
        let process = open_with_batches(&world, 200);
        if is_clean_stop {
            stop(process);
        }
        world.crash(1);
        let (path, offset) = locate_record(&world);
        assert!(world.write_raw(1, path, offset / 4096 * 4096 + (64 << 10), &[0; 32 << 10]));
        match Process::open_with(&world, options(default_retention()), false).unwrap() {
            Ok(mut process) => assert!(is_clean_stop && is_readable(&mut process)),
            Err(error) => {
                assert!(!is_clean_stop && error.to_string().contains("`tidelog node replace 1`"), "{error}")
            }
        }
    }
}

/// Regression test: with the last batches zeroed after a clean stop, a single node started without their records and
/// reported nothing.
#[test]
fn erased_end_prevents_startup_until_operator_accepts_loss() {
    let world = World::new(1);
    let process = open_with_batches(&world, 3);
    let generation = |process: &Process| process.node.shard().replica(P).unwrap().generation();
    let old_generation = generation(&process);
    stop(process);
    world.crash(1);
    let (path, offset) = locate_record(&world);
    assert!(world.write_raw(1, path, offset / 4096 * 4096 + 8192, &[0; 128 << 10]));

    let options = || options(default_retention());
    let predicted_rejection = || DryRun::for_shard(&mut world.boot(1), &options()).rejection;
    let prediction = predicted_rejection().expect("the dry run reports the loss").to_string();
    let Err(error) = Process::open_with(&world, options(), false).unwrap() else { panic!("the node starts") };
    let message = error.to_string();
    assert!(prediction.contains("has lost its end") && message.contains(&prediction), "{message}");
    assert!(
        message.contains("`tidelog node replace 1`") && message.contains("--lift-exclusion"),
        "{message}"
    );

    let apply = true;
    let lift_exclusion = true;
    adopt(&mut world.boot(1), options().data_dir.path(), apply, lift_exclusion).unwrap();
    world.crash(1);
    assert!(predicted_rejection().is_none());
    for _ in 0..2 {
        let mut process = Process::open_with(&world, options(), false).unwrap().unwrap();
        assert!(generation(&process) >= old_generation.plus_recovery_epochs(1));
        process.append(b"new").unwrap();
        assert!(is_readable(&mut process));
        stop(process);
        world.crash(1);
    }
}

#[test]
fn clean_restarts_do_not_use_up_the_disk() {
    let world = World::new(1);
    for _ in 0..8 {
        stop(open_with_batches(&world, 3));
    }
    let is_segment = |path: &str| path.ends_with(".wal") && !path.contains("free-");
    let segments = world.files(1).into_iter().filter(|(path, _)| is_segment(path)).count();
    assert!(segments <= 4, "{segments} segments");
}
