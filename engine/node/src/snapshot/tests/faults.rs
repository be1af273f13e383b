//! Disks that fail or are full while a snapshot is made, a WAL that fails meanwhile, and periodic snapshots.

use super::*;
use crate::request::BusyReason;
use tidelog_io::IoClass;
use tidelog_sim::DiskFault;

const FAULTS: [DiskFault; 5] = [
    DiskFault::WriteError,
    DiskFault::ShortWrite,
    DiskFault::SyncError,
    DiskFault::NoSpace,
    DiskFault::NameError,
];

/// Returns the numbers of the operations from `from` on that change the disk, each with its owner. They are taken from
/// the trace, which has them in the order of their numbers.
fn owners(world: &World, from: u64) -> Vec<(u64, IoClass)> {
    let changing =
        ["write", "write durable", "sync", "rename", "remove", "create directory", "sync directory"];
    let class = |words: &str| {
        let words: Vec<u64> = words.split(", ").filter_map(|word| word.parse().ok()).collect();
        let class = match words.first()? {
            1 => IoClass::Wal,
            3 => IoClass::Engine,
            _ => return None,
        };
        Some((class, *words.get(3)?))
    };
    let lines = world.log();
    let own = lines.iter().filter_map(|line| {
        let (what, words) = line.split_once("node 1  ")?.1.split_once(" [")?;
        let (class, mode) = class(words.trim_end_matches(']'))?;
        let creates = what == "open" && mode == tidelog_io::OpenMode::Create as u64;
        (creates || changing.contains(&what)).then_some(class)
    });
    let owners: Vec<(u64, IoClass)> = (from..).zip(own).collect();
    assert_eq!(
        owners.last().map(|(number, _)| number + 1),
        Some(world.disk_ops(1)),
        "the trace has them all"
    );
    owners
}

/// A node with a snapshot, and entries after it that the next snapshot releases. The list has all records' indexes.
fn with_a_snapshot(seed: u64) -> (World, Process, Vec<u64>) {
    let (world, mut acked) = (World::new(seed), Vec::new());
    let mut process = opened(&world, keep());
    append_all(&mut process, &mut acked, 40).unwrap();
    assert!(process.ask_snapshot().is_ok());
    append_all(&mut process, &mut acked, 20).unwrap();
    process.trim_all();
    process.machine.0.lock().unwrap().padding = 1200 << 10;
    (world, process, acked)
}

/// Every operation of a snapshot, and of the WAL meanwhile, fails in every way. The previous snapshot stays valid, and
/// entries that it does not cover are kept. The WAL continues unless its own write failed. The requester is told, and
/// the next attempt succeeds.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_fault_at_every_operation_of_a_snapshot() {
    let (world, mut process, _) = with_a_snapshot(8);
    let from = world.disk_ops(1);
    world.keep_log(1 << 16);
    assert!(process.ask_snapshot().is_ok());
    process.run_for(Duration::from_millis(50)).unwrap();
    let owners = owners(&world, from);
    let job = owners.iter().filter(|(_, class)| *class == IoClass::Engine).count();
    assert!(job > 15 && owners.len() > job, "{job} of {} are the snapshot's", owners.len());

    let (mut refused, mut harmless, mut failed) = (0, 0, 0);
    for (number, class) in owners {
        for fault in FAULTS {
            let what = format!("{fault:?} at {number}, {class:?}");
            let (world, mut process, mut acked) = with_a_snapshot(8);
            let (covered, low) = (process.covered(), process.low_water());
            let before = snapshots(&world);
            assert_eq!((before.len(), low), (1, covered + 1));
            world.fail_at(1, number, fault);
            let answer = process.ask_snapshot();
            let logs_own = class == IoClass::Wal;
            match answer {
                Ok(_) => harmless += usize::from(!logs_own),
                Err(RequestError::Unavailable { why, .. }) if logs_own => {
                    assert!(why.contains("is being recovered"), "{what}: {why}");
                }
                Err(RequestError::Unavailable { why, .. }) => {
                    refused += 1;
                    let dir = DataDir::new(DIR).snapshots(P).display().to_string();
                    let named = why.contains(&dir) || why.contains(DIR);
                    assert!(why.contains("no snapshot of partition 0 was taken") && named, "{what}: {why}");
                    assert_eq!((process.covered(), process.low_water()), (covered, low), "{what}");
                    assert!(snapshots(&world).contains(&before[0]), "{what}: the old one stays");
                    if number % 3 == 0 {
                        // The next process starts from the old snapshot.
                        process.crash(&world);
                        process = opened(&world, keep());
                        whole(&process, &acked);
                        assert_eq!((process.covered(), process.low_water()), (covered, low), "{what}");
                        assert_eq!(snapshots(&world), before, "{what}");
                        assert!(process.ask_snapshot().is_ok());
                    }
                }
                Err(other) => panic!("{what}: {other}"),
            }
            // A WAL that found no space takes no entries for a moment.
            let is_full = logs_own && fault == DiskFault::NoSpace;
            process.run_for(Duration::from_millis(if is_full { 2000 } else { 200 })).unwrap();
            failed += process.failures();
            assert!(logs_own || process.failures() == 0, "{what}: the WAL has not failed");
            append_all(&mut process, &mut acked, 5).unwrap();
            // A failed snapshot is retried automatically. After a failure of the shard, it takes a new request.
            if logs_own {
                assert!(process.ask_snapshot().is_ok());
            }
            process.run_for(Duration::from_secs(6)).unwrap();
            assert!(process.covered() > covered, "{what}: the next attempt succeeds");
            process.trim_all();
            assert_eq!(process.low_water(), process.covered() + 1, "{what}");
            process.crash(&world);
            let process = opened(&world, keep());
            whole(&process, &acked);
            let marked = process.marked_file();
            assert_eq!(snapshots(&world), [marked], "{what}");
        }
    }
    assert!(
        refused > 50 && harmless >= FAULTS.len() && failed > 5,
        "{refused} refused, {harmless} harmless, {failed} failed"
    );
}

/// On a disk without room for the file, no entry is removed, the WAL keeps working, and a snapshot is taken once there
/// is room.
#[test]
fn a_disk_without_room_for_a_snapshot() {
    let (world, mut process, mut acked) = with_a_snapshot(9);
    let (covered, low, before) = (process.covered(), process.low_water(), snapshots(&world));
    world.set_capacity(1, Some(world.disk_used(1) + (64 << 10)));
    let answer = process.ask_snapshot();
    match answer {
        Err(RequestError::Unavailable { why, .. }) => {
            assert!(why.contains("no space") || why.contains("No space"), "{why}");
            assert!(why.contains(&DataDir::new(DIR).snapshots(P).display().to_string()), "{why}");
        }
        other => panic!("{other:?}"),
    }
    for _ in 0..3 {
        append_all(&mut process, &mut acked, 3).unwrap();
        process.run_for(Duration::from_secs(6)).unwrap();
        assert_eq!((process.covered(), process.low_water()), (covered, low));
        // An attempt may be under way at this very moment: it ends within a second.
        for _ in 0..100 {
            if snapshots(&world) != before {
                process.run_for(Duration::from_millis(10)).unwrap();
            }
        }
        assert_eq!(snapshots(&world), before, "what did not fit is removed");
    }
    assert_eq!(process.failures(), 0);
    world.set_capacity(1, None);
    process.run_for(Duration::from_secs(6)).unwrap();
    process.trim_all();
    assert!(process.covered() > covered && process.low_water() == process.covered() + 1);
    process.crash(&world);
    whole(&opened(&world, keep()), &acked);
}

/// Appends until the requested snapshot is answered, or the WAL fails. Returns whether the snapshot was taken.
/// `counted` is the expected number of disk failures; a batch that finds no space is not one.
fn snapshot_beside_appends(process: &mut Process, acked: &mut Vec<u64>, counted: usize) -> bool {
    let mut answer = process.inbox.request(Request::Admin(Admin::Snapshot { partition: P }));
    loop {
        match answer.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(_)) => return true,
            Poll::Ready(Err(RequestError::Unavailable { why, .. })) => {
                assert!(why.contains("is being recovered"), "{why}");
                return false;
            }
            Poll::Ready(other) => panic!("{other:?}"),
            Poll::Pending => {}
        }
        match process.ask(append(None, &payload(acked.len()))).unwrap() {
            Ok(Reply::Appended { position, .. }) => acked.push(position.index.0),
            // The entry may or may not be in the log, and `whole` tolerates at most one such entry. `NotLeader` comes
            // from a single voter whose WAL was reopened in this very turn, and that has not elected itself yet.
            Err(
                RequestError::Unknown
                | RequestError::Unavailable { .. }
                | RequestError::NotLeader { hint: None, .. },
            ) => {
                assert_eq!(process.failures(), counted, "only a WAL that fails refuses");
            }
            Err(RequestError::Busy { reason: BusyReason::DiskFull, .. }) => {
                assert_eq!(
                    (process.failures(), counted),
                    (0, 0),
                    "only a WAL that found no space refuses for that"
                );
            }
            other => panic!("{other:?}"),
        }
    }
}

/// The WAL fails at each of its own writes while a snapshot is written. The job ends with it and its file does not
/// count. The previous snapshot stays valid, and the next one is taken.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn the_log_fails_while_a_snapshot_is_under_way() {
    let (world, mut process, mut acked) = with_a_snapshot(10);
    let from = world.disk_ops(1);
    world.keep_log(1 << 16);
    assert!(snapshot_beside_appends(&mut process, &mut acked, 0));
    let owners = owners(&world, from);
    let of_job = |(_, class): &&(u64, IoClass)| *class == IoClass::Engine;
    let (first, last) = (owners.iter().find(of_job).unwrap().0, owners.iter().rev().find(of_job).unwrap().0);
    let beside: Vec<u64> = owners
        .iter()
        .filter(|(number, class)| *class == IoClass::Wal && (first..last).contains(number))
        .map(|(number, _)| *number)
        .collect();
    assert!(beside.len() > 10, "{} writes of the WAL beside the snapshot", beside.len());
    let mut given_up = 0;
    for number in beside {
        for fault in [DiskFault::WriteError, DiskFault::SyncError, DiskFault::NoSpace] {
            let what = format!("{fault:?} at {number}");
            let (world, mut process, mut acked) = with_a_snapshot(10);
            let (covered, low) = (process.covered(), process.low_water());
            world.fail_at(1, number, fault);
            let counted = usize::from(fault != DiskFault::NoSpace);
            let taken = snapshot_beside_appends(&mut process, &mut acked, counted);
            while !process.node.shard().is_settled() {
                process.turn().unwrap();
            }
            assert!(process.failures() <= 1, "{what}");
            assert!(taken || process.failures() == counted, "{what}");
            let name = process.marked_file();
            assert!(snapshots(&world).contains(&name), "{what}: what is marked is there");
            if !taken {
                given_up += 1;
                assert!(process.low_water() >= low, "{what}");
                if process.covered() == covered {
                    assert_eq!(process.low_water(), low, "{what}");
                    assert_eq!(
                        snapshots(&world),
                        [name],
                        "{what}: the file of the one that was given up is gone"
                    );
                }
            }
            if counted == 0 {
                // The WAL takes no entries for a moment.
                process.run_for(Duration::from_secs(2)).unwrap();
            }
            assert!(process.ask_snapshot().is_ok(), "{what}");
            append_all(&mut process, &mut acked, 1).unwrap();
            process.trim_all();
            assert!(process.covered() > covered && process.low_water() == process.covered() + 1, "{what}");
            process.crash(&world);
            let process = opened(&world, keep());
            let kept = process.machine.0.lock().unwrap();
            let mut entries = kept.entries.iter();
            for at in &acked {
                assert!(entries.any(|(index, _)| index == at), "{what}: {at} was acknowledged");
            }
        }
    }
    assert!(given_up > 10, "{given_up} snapshots were given up");
}

/// A periodic snapshot is due once the last one is old enough and there is anything new. It is never due for an idle
/// partition, and it is retried after a failure.
#[test]
fn a_snapshot_is_due_by_time() {
    let world = World::new(11);
    let keep = RetentionOptions { snapshot_interval: Some(Duration::from_secs(60)), ..keep() };
    let mut process = opened(&world, keep);
    let mut acked = Vec::new();
    append_all(&mut process, &mut acked, 10).unwrap();
    process.run_for(Duration::from_secs(50)).unwrap();
    assert_eq!((process.covered(), snapshots(&world).len()), (0, 0), "not yet");
    process.run_for(Duration::from_secs(15)).unwrap();
    let first = process.covered();
    assert_eq!((first, process.low_water()), (acked[9], 1), "it covers all, and removes nothing");
    assert_eq!(snapshots(&world).len(), 1);

    // Without new entries, nothing is written, however long it takes.
    let operations = world.disk_ops(1);
    process.run_for(Duration::from_secs(600)).unwrap();
    assert_eq!((process.covered(), world.disk_ops(1)), (first, operations));

    // The last snapshot is old, so the next entry triggers one.
    append_all(&mut process, &mut acked, 1).unwrap();
    process.run_for(Duration::from_secs(1)).unwrap();
    assert_eq!(process.covered(), acked[10]);

    // A failed snapshot is tried again soon, not after another interval.
    append_all(&mut process, &mut acked, 1).unwrap();
    process.run_for(Duration::from_secs(50)).unwrap();
    assert_eq!(process.covered(), acked[10], "not due");
    world.set_capacity(1, Some(world.disk_used(1)));
    process.run_for(Duration::from_secs(15)).unwrap();
    assert_eq!(process.covered(), acked[10], "it does not fit");
    world.set_capacity(1, None);
    process.run_for(Duration::from_secs(6)).unwrap();
    assert_eq!(process.covered(), acked[11]);
    assert_eq!(process.failures(), 0);
    process.crash(&world);
    let process = opened(&world, keep);
    whole(&process, &acked);
    assert_eq!(process.covered(), acked[11]);
}

/// Regression: a WAL failed, and the disk did not complete its other write. The node waited for that in one turn
/// without a limit, so it answered nobody and could not be stopped.
#[test]
fn a_failed_log_whose_disk_hangs_does_not_hold_up_the_node() {
    let mut held_up = 0;
    for seed in 0..20 {
        let world = World::new(seed);
        let mut options = options(keep());
        options.wal.in_flight = 2;
        let mut process = Process::open_with(&world, options, true).unwrap().unwrap();
        let mut acked = Vec::new();
        append_all(&mut process, &mut acked, 3).unwrap();
        world.fail_next(1, DiskFault::WriteError);
        let append = |process: &Process, payload: &[u8]| process.inbox.request(append(None, payload));
        let first = append(&process, b"fails");
        process.turn().unwrap();
        let second = append(&process, b"beside it");
        while process.failures() == 0 {
            process.turn().unwrap();
        }
        world.hang_disk(1, Duration::from_secs(30));
        let before = tidelog_io::Io::clock(&process.io).now;
        process.wait = Wait::No;
        process.turn().unwrap();
        if process.node.shard().wal().is_some() {
            continue; // the other write had ended already
        }
        held_up += 1;
        process.wait = Wait::No; // nothing wakes a simulated back-end
        assert!(matches!(process.read(1), Some(Err(RequestError::Unavailable { .. }))));
        let took = tidelog_io::Io::clock(&process.io).now.since(before);
        assert!(took < Duration::from_secs(1), "a refusal took {took:?}");
        for answer in [first, second] {
            assert!(answer.wait().is_err(), "nothing of it is acknowledged");
        }
        world.thaw_disk(1);
        process.run_for(Duration::from_secs(2)).unwrap();
        append_all(&mut process, &mut acked, 3).unwrap();
        let kept = process.machine.0.lock().unwrap();
        let there = |(number, at): (usize, &u64)| kept.entries.contains(&(*at, payload(number)));
        assert!(acked.iter().enumerate().all(there), "seed {seed}");
    }
    assert!(held_up > 3, "{held_up}");
}
