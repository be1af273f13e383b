//! Checkpoints of a single node that has damage, or stops.

use super::logs::create;
use super::{MIB, append_of};
use crate::request::{Reply, Request, Start};
use crate::shard::Turn;
use crate::shard::lifecycle::recovery::ReplayCollector;
use crate::shard::replicas::Replicas;
use crate::snapshot::tests::{P, Process, keep, options, read};
use std::time::Duration;
use tidelog_consensus::RestoredState;
use tidelog_io::Wait;
use tidelog_sim::World;
use tidelog_types::{AppendOptions, Generation, LogId, NodeId, PartitionId};
use tidelog_wal::Replay;

const RECORD: &[u8] = b"the record that is hit";

fn open(world: &World) -> Process {
    let mut small = options(keep());
    small.wal.checkpoint_every = MIB as u64;
    Process::open_with(world, small, false).unwrap().unwrap()
}

/// Appends more than a segment and the tail cache hold. Returns the number of checkpoints that were written meanwhile.
fn load(process: &mut Process, id: PartitionId) -> u64 {
    let count = |process: &Process| process.node.shard().wal().unwrap().stats().checkpoints;
    let before = count(process);
    for _ in 0..24 {
        process.wait = Wait::No;
        process.ask(Request::append(id, AppendOptions::new(), vec![7; MIB].into())).unwrap().unwrap();
    }
    count(process) - before
}

/// Returns the file and the offset of [`RECORD`].
fn place(world: &World) -> (String, u64) {
    let find = |(path, _): (String, u64)| {
        let at = world.read_raw(1, &path)?.windows(RECORD.len()).position(|bytes| bytes == RECORD)?;
        Some((path, at as u64))
    };
    world.files(1).into_iter().filter(|(path, _)| path.ends_with(".wal")).find_map(find).unwrap()
}

fn is_readable(process: &mut Process) -> bool {
    process.wait = Wait::No;
    matches!(process.ask(read(Start::First, 1)).unwrap(), Ok(Reply::Records(_)))
}

/// Regression: damage that nobody could repair kept the shard from writing checkpoints, and so from freeing space.
#[test]
fn damage_delays_checkpoints_by_a_minute_and_outlives_them() {
    let world = World::new(1);
    let mut process = open(&world);
    process.append(RECORD).unwrap();
    let other = create(&mut process, LogId(7)).unwrap();
    process.run_for(Duration::from_secs(1)).unwrap();
    process.crash(&world);
    let (path, at) = place(&world);
    assert!(world.flip(1, path, at - 1), "it hits the header, so the entry's effect is unknown");

    let mut process = open(&world);
    assert_eq!(load(&mut process, other), 0);
    process.run_for(Duration::from_secs(60)).unwrap();
    assert!(load(&mut process, other) > 0);
    process.crash(&world);

    let mut process = open(&world);
    assert!(process.node.shard().recovery().unwrap().checkpoint.is_some());
    assert_eq!(process.node.shard().replica(P).unwrap().log().damaged_entries(), 1);
    assert!(!is_readable(&mut process) && process.ask(append_of("more".into())).unwrap().is_err());
}

/// Regression: a full disk freed nothing in the first minute after each start with damage.
#[test]
fn damage_delays_no_checkpoint_of_a_disk_that_is_short_of_space() {
    let world = World::new(1);
    let mut process = open(&world);
    process.append(RECORD).unwrap();
    let other = create(&mut process, LogId(7)).unwrap();
    process.run_for(Duration::from_secs(1)).unwrap();
    process.crash(&world);
    let (path, at) = place(&world);
    assert!(world.write_raw(1, path, at, b"T"));

    let mut process = open(&world);
    assert_eq!(load(&mut process, other), 0);
    let needed = process.node.shard().wal().unwrap().needed_bytes();
    world.set_capacity(1, Some(world.disk_used(1) + needed / 2));
    process.run_for(Duration::from_secs(20)).unwrap();
    assert!(process.node.shard().wal().unwrap().stats().checkpoints > 0);
}

#[test]
fn an_entry_that_was_unreadable_for_a_while_is_read_again_after_a_restart() {
    for is_back in [true, false] {
        let world = World::new(1);
        let mut process = open(&world);
        process.append(RECORD).unwrap();
        let other = create(&mut process, LogId(7)).unwrap();
        load(&mut process, other);
        process.crash(&world);
        let (path, at) = place(&world);
        assert!(world.write_raw(1, &path, at, b"T"));

        let mut process = open(&world);
        assert!(!is_readable(&mut process));
        process.run_for(Duration::from_secs(61)).unwrap();
        assert!(load(&mut process, other) > 0);
        process.crash(&world);
        assert!(!is_back || world.write_raw(1, &path, at, &RECORD[..1]));
        let mut process = open(&world);
        assert_eq!(is_readable(&mut process), is_back);
        assert!(process.ask(append_of("more".into())).unwrap().is_ok());
    }
}

#[test]
fn a_checkpoint_keeps_the_vote_of_a_dormant_replica() {
    let (mut replicas, mut restored, mut saved) = (Replicas::default(), RestoredState::new(), Vec::new());
    restored.hard_state(Generation(4), Some(NodeId(2)));
    replicas.dormant.insert(P, restored.clone());
    replicas.save(P, &mut saved);
    let mut replay = ReplayCollector::new(NodeId(1));
    replay.checkpoint(P, &saved);
    assert!(replay.take_origins().is_empty(), "it is dormant again");
    let [found, expected] = [replay.take(P).unwrap(), restored].map(|state| {
        let mut bytes = Vec::new();
        state.save(&mut bytes);
        bytes
    });
    assert_eq!(found, expected);
}

/// Opens a node, and appends [`RECORD`] and `more` small records, each in its own batch. No checkpoint is due.
fn with_batches(world: &World, more: usize) -> Process {
    let mut process = Process::open_with(world, options(keep()), false).unwrap().unwrap();
    process.append(RECORD).unwrap();
    (0..more).for_each(|_| _ = process.append(b"small").unwrap());
    process
}

fn stop(mut process: Process) {
    process.node.stop();
    process.wait = Wait::No;
    while let Turn::Until(at) = process.node.turn(&mut process.io, process.wait).unwrap() {
        process.wait = Wait::Until(at);
    }
}

#[test]
fn lost_batches_keep_a_node_down_only_after_a_crash() {
    for is_clean in [true, false] {
        let world = World::new(1);
        let process = with_batches(&world, 200);
        if is_clean {
            stop(process);
        }
        world.crash(1);
        let (path, at) = place(&world);
        assert!(world.write_raw(1, path, at / 4096 * 4096 + (64 << 10), &[0; 32 << 10]));
        match Process::open_with(&world, options(keep()), false).unwrap() {
            Ok(mut process) => assert!(is_clean && is_readable(&mut process)),
            Err(error) => {
                assert!(!is_clean && error.to_string().contains("`tidelog member replace 1`"), "{error}")
            }
        }
    }
}

#[test]
fn clean_restarts_do_not_use_up_the_disk() {
    let world = World::new(1);
    for _ in 0..8 {
        stop(with_batches(&world, 3));
    }
    let is_segment = |path: &str| path.ends_with(".wal") && !path.contains("free-");
    let segments = world.files(1).into_iter().filter(|(path, _)| is_segment(path)).count();
    assert!(segments <= 4, "{segments} segments");
}
