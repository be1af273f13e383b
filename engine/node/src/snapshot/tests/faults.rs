//! Tests disks that fail or are full while a snapshot is taken, WAL failures during a snapshot, and periodic snapshots.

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

/// Returns the numbers of the operations that modify the disk, starting at `first_op`, each with its I/O class (WAL or
/// snapshot). They are parsed from the simulator's trace, which lists them in order.
fn disk_ops_by_class(world: &World, first_op: u64) -> Vec<(u64, IoClass)> {
    let modifying_ops =
        ["write", "write durable", "sync", "rename", "remove", "create directory", "sync directory"];
    // A trace line ends with a list of numbers: the `IoClass`, the tag and the operation's arguments. For an `open`,
    // the fourth number is the `OpenMode`. Snapshots use the class `Engine`.
    let class = |words: &str| {
        let words: Vec<u64> = words.split(", ").filter_map(|word| word.parse().ok()).collect();
        let class = match words.first()? {
            1 => IoClass::Wal,
            3 => IoClass::Engine,
            _ => return None,
        };
        Some((class, *words.get(3)?))
    };
    let lines = world.trace_lines();
    let classes = lines.iter().filter_map(|line| {
        let (op_name, words) = line.split_once("node 1  ")?.1.split_once(" [")?;
        let (class, mode) = class(words.trim_end_matches(']'))?;
        let creates = op_name == "open" && mode == tidelog_io::OpenMode::Create as u64;
        (creates || modifying_ops.contains(&op_name)).then_some(class)
    });
    let ops: Vec<(u64, IoClass)> = (first_op..).zip(classes).collect();
    assert_eq!(
        ops.last().map(|(number, _)| number + 1),
        Some(world.disk_ops(1)),
        "the trace has all operations"
    );
    ops
}

/// Returns a node with a snapshot, and with later entries that the next snapshot releases. The vector has the entry
/// indexes of all records.
fn node_with_snapshot(seed: u64) -> (World, Process, Vec<u64>) {
    let world = World::new(seed);
    let mut acked_indexes = Vec::new();
    let mut process = open_node(&world, default_retention());
    append_records(&mut process, &mut acked_indexes, 40).unwrap();
    assert!(process.request_snapshot().is_ok());
    append_records(&mut process, &mut acked_indexes, 20).unwrap();
    process.trim_all();
    process.state_machine.0.lock().unwrap().padding = 1200 << 10;
    (world, process, acked_indexes)
}

/// Injects every kind of fault into every operation of a snapshot, and of the WAL during that snapshot. The previous
/// snapshot stays valid, and the entries that it does not cover are retained. The WAL keeps working unless its own
/// write failed. The requester gets an error, and the next attempt succeeds.
#[test]
#[ignore = "exhaustive search: `.ci/long` runs it"]
fn snapshot_survives_fault_at_every_operation() {
    let (world, mut process, _) = node_with_snapshot(8);
    let first_op = world.disk_ops(1);
    world.retain_trace_lines(1 << 16);
    assert!(process.request_snapshot().is_ok());
    process.run_for(Duration::from_millis(50)).unwrap();
    let ops = disk_ops_by_class(&world, first_op);
    let snapshot_ops = ops.iter().filter(|(_, class)| *class == IoClass::Engine).count();
    assert!(
        snapshot_ops > 15 && ops.len() > snapshot_ops,
        "{snapshot_ops} of {} are the snapshot's",
        ops.len()
    );

    let mut failed_snapshots = 0;
    let mut harmless_faults = 0;
    let mut wal_failures = 0;
    for (op_number, class) in ops {
        for fault in FAULTS {
            let context = format!("{fault:?} at {op_number}, {class:?}");
            let (world, mut process, mut acked_indexes) = node_with_snapshot(8);
            let covered_index = process.snapshot_index();
            let low_water = process.low_water();
            let files_before = snapshot_files(&world);
            assert_eq!((files_before.len(), low_water), (1, covered_index + 1));
            world.fail_at(1, op_number, fault);
            let response = process.request_snapshot();
            let is_wal_op = class == IoClass::Wal;
            match response {
                Ok(_) => harmless_faults += usize::from(!is_wal_op),
                Err(RequestError::Unavailable { message: reason, .. }) if is_wal_op => {
                    assert!(reason.contains("is being recovered"), "{context}: {reason}");
                }
                Err(RequestError::Unavailable { message: reason, .. }) => {
                    failed_snapshots += 1;
                    let dir = DataDir::new(DIR).snapshots(P).display().to_string();
                    let names_dir = reason.contains(&dir) || reason.contains(DIR);
                    assert!(
                        reason.contains("cannot take a snapshot of partition 0") && names_dir,
                        "{context}: {reason}"
                    );
                    assert_eq!(
                        (process.snapshot_index(), process.low_water()),
                        (covered_index, low_water),
                        "{context}"
                    );
                    assert!(
                        snapshot_files(&world).contains(&files_before[0]),
                        "{context}: the old snapshot is retained"
                    );
                    if op_number % 3 == 0 {
                        // In a third of the cases, also check that the next process starts from the old snapshot.
                        process.crash(&world);
                        process = open_node(&world, default_retention());
                        assert_acked_applied(&process, &acked_indexes);
                        assert_eq!(
                            (process.snapshot_index(), process.low_water()),
                            (covered_index, low_water),
                            "{context}"
                        );
                        assert_eq!(snapshot_files(&world), files_before, "{context}");
                        assert!(process.request_snapshot().is_ok());
                    }
                }
                Err(other) => panic!("{context}: {other}"),
            }
            // A WAL that ran out of space briefly rejects entries.
            let is_full = is_wal_op && fault == DiskFault::NoSpace;
            process.run_for(Duration::from_millis(if is_full { 2000 } else { 200 })).unwrap();
            wal_failures += process.failures();
            assert!(is_wal_op || process.failures() == 0, "{context}: the WAL has not failed");
            append_records(&mut process, &mut acked_indexes, 5).unwrap();
            // A failed snapshot is retried automatically, but after a WAL failure it needs a new request.
            if is_wal_op {
                assert!(process.request_snapshot().is_ok());
            }
            process.run_for(Duration::from_secs(6)).unwrap();
            assert!(process.snapshot_index() > covered_index, "{context}: the next attempt succeeds");
            process.trim_all();
            assert_eq!(process.low_water(), process.snapshot_index() + 1, "{context}");
            process.crash(&world);
            let process = open_node(&world, default_retention());
            assert_acked_applied(&process, &acked_indexes);
            let marked_file_name = process.marked_file();
            assert_eq!(snapshot_files(&world), [marked_file_name], "{context}");
        }
    }
    assert!(
        failed_snapshots > 50 && harmless_faults >= FAULTS.len() && wal_failures > 5,
        "{failed_snapshots} rejected, {harmless_faults} harmless, {wal_failures} failed"
    );
}

/// If the disk has no room for the file, no entry is removed, the WAL keeps working, and the snapshot is taken once
/// there is room.
#[test]
fn snapshot_is_retried_until_disk_has_room() {
    let (world, mut process, mut acked_indexes) = node_with_snapshot(9);
    let covered_index = process.snapshot_index();
    let low_water = process.low_water();
    let files_before = snapshot_files(&world);
    world.set_capacity(1, Some(world.disk_used(1) + (64 << 10)));
    let response = process.request_snapshot();
    match response {
        Err(RequestError::Unavailable { message: reason, .. }) => {
            assert!(reason.contains("no space") || reason.contains("No space"), "{reason}");
            assert!(reason.contains(&DataDir::new(DIR).snapshots(P).display().to_string()), "{reason}");
        }
        other => panic!("{other:?}"),
    }
    for _ in 0..3 {
        append_records(&mut process, &mut acked_indexes, 3).unwrap();
        process.run_for(Duration::from_secs(6)).unwrap();
        assert_eq!((process.snapshot_index(), process.low_water()), (covered_index, low_water));
        // An attempt may be in progress right now, but it ends within a second.
        for _ in 0..100 {
            if snapshot_files(&world) != files_before {
                process.run_for(Duration::from_millis(10)).unwrap();
            }
        }
        assert_eq!(snapshot_files(&world), files_before, "the incomplete file is removed");
    }
    assert_eq!(process.failures(), 0);
    world.set_capacity(1, None);
    process.run_for(Duration::from_secs(6)).unwrap();
    process.trim_all();
    assert!(process.snapshot_index() > covered_index && process.low_water() == process.snapshot_index() + 1);
    process.crash(&world);
    assert_acked_applied(&open_node(&world, default_retention()), &acked_indexes);
}

/// Appends until the requested snapshot completes or the WAL fails. Returns whether the snapshot was taken.
/// `expected_failures` is the expected number of disk failures, which excludes batches that ran out of space.
fn snapshot_during_appends(
    process: &mut Process,
    acked_indexes: &mut Vec<u64>,
    expected_failures: usize,
) -> bool {
    let mut pending = process.inbox.request(Request::Admin(Admin::Snapshot { partition: P }));
    loop {
        match pending.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(_)) => return true,
            Poll::Ready(Err(RequestError::Unavailable { message: reason, .. })) => {
                assert!(reason.contains("is being recovered"), "{reason}");
                return false;
            }
            Poll::Ready(other) => panic!("{other:?}"),
            Poll::Pending => {}
        }
        match process.request(append(None, &payload(acked_indexes.len()))).unwrap() {
            Ok(Reply::Appended { position, .. }) => acked_indexes.push(position.index.0),
            // The entry may or may not be in the log, and `assert_acked_applied` tolerates at most one such entry.
            // `NotLeader` comes from a single voter whose WAL was reopened in this very tick, and that has not elected
            // itself yet.
            Err(
                RequestError::Unknown
                | RequestError::Unavailable { .. }
                | RequestError::NotLeader { hint: None, .. },
            ) => {
                assert_eq!(process.failures(), expected_failures, "only a failed WAL rejects appends");
            }
            Err(RequestError::Busy { reason: BusyReason::DiskFull, .. }) => {
                assert_eq!(
                    (process.failures(), expected_failures),
                    (0, 0),
                    "only a WAL that ran out of space reports a full disk"
                );
            }
            other => panic!("{other:?}"),
        }
    }
}

/// Fails each of the WAL's writes in turn while a snapshot is being written. The job is aborted with the WAL, and its
/// file is ignored. The previous snapshot stays valid, and the next one succeeds.
#[test]
#[ignore = "exhaustive search: `.ci/long` runs it"]
fn wal_failure_during_snapshot_preserves_previous_snapshot() {
    let (world, mut process, mut acked_indexes) = node_with_snapshot(10);
    let first_op = world.disk_ops(1);
    world.retain_trace_lines(1 << 16);
    assert!(snapshot_during_appends(&mut process, &mut acked_indexes, 0));
    let ops = disk_ops_by_class(&world, first_op);
    let is_snapshot_op = |(_, class): &&(u64, IoClass)| *class == IoClass::Engine;
    let first = ops.iter().find(is_snapshot_op).unwrap().0;
    let last = ops.iter().rev().find(is_snapshot_op).unwrap().0;
    let concurrent_wal_ops: Vec<u64> = ops
        .iter()
        .filter(|(op_number, class)| *class == IoClass::Wal && (first..last).contains(op_number))
        .map(|(op_number, _)| *op_number)
        .collect();
    assert!(concurrent_wal_ops.len() > 10, "{} WAL writes during the snapshot", concurrent_wal_ops.len());
    let mut aborted_snapshots = 0;
    for op_number in concurrent_wal_ops {
        for fault in [DiskFault::WriteError, DiskFault::SyncError, DiskFault::NoSpace] {
            let context = format!("{fault:?} at {op_number}");
            let (world, mut process, mut acked_indexes) = node_with_snapshot(10);
            let covered_index = process.snapshot_index();
            let low_water = process.low_water();
            world.fail_at(1, op_number, fault);
            let expected_failures = usize::from(fault != DiskFault::NoSpace);
            let is_snapshot_taken =
                snapshot_during_appends(&mut process, &mut acked_indexes, expected_failures);
            while !process.node.shard().is_settled() {
                process.tick().unwrap();
            }
            assert!(process.failures() <= 1, "{context}");
            assert!(is_snapshot_taken || process.failures() == expected_failures, "{context}");
            let name = process.marked_file();
            assert!(snapshot_files(&world).contains(&name), "{context}: the marked file exists");
            if !is_snapshot_taken {
                aborted_snapshots += 1;
                assert!(process.low_water() >= low_water, "{context}");
                if process.snapshot_index() == covered_index {
                    assert_eq!(process.low_water(), low_water, "{context}");
                    assert_eq!(
                        snapshot_files(&world),
                        [name],
                        "{context}: the file of the aborted snapshot is removed"
                    );
                }
            }
            if expected_failures == 0 {
                // The WAL briefly rejects entries.
                process.run_for(Duration::from_secs(2)).unwrap();
            }
            assert!(process.request_snapshot().is_ok(), "{context}");
            append_records(&mut process, &mut acked_indexes, 1).unwrap();
            process.trim_all();
            assert!(
                process.snapshot_index() > covered_index
                    && process.low_water() == process.snapshot_index() + 1,
                "{context}"
            );
            process.crash(&world);
            let process = open_node(&world, default_retention());
            let applied = process.state_machine.0.lock().unwrap();
            let mut entries = applied.entries.iter();
            for acked_index in &acked_indexes {
                assert!(
                    entries.any(|(index, _)| index == acked_index),
                    "{context}: {acked_index} was acknowledged"
                );
            }
        }
    }
    assert!(aborted_snapshots > 10, "{aborted_snapshots} snapshots were aborted");
}

/// A periodic snapshot is due once the last one is old enough and there are new entries. It is never due for an idle
/// partition, and it is retried after a failure.
#[test]
fn periodic_snapshot_is_taken_after_interval() {
    let world = World::new(11);
    let retention =
        RetentionOptions { snapshot_interval: Some(Duration::from_secs(60)), ..default_retention() };
    let mut process = open_node(&world, retention);
    let mut acked_indexes = Vec::new();
    append_records(&mut process, &mut acked_indexes, 10).unwrap();
    process.run_for(Duration::from_secs(50)).unwrap();
    assert_eq!((process.snapshot_index(), snapshot_files(&world).len()), (0, 0), "no snapshot is due yet");
    process.run_for(Duration::from_secs(15)).unwrap();
    let first_snapshot_index = process.snapshot_index();
    assert_eq!(
        (first_snapshot_index, process.low_water()),
        (acked_indexes[9], 1),
        "the snapshot covers all entries, and none is removed"
    );
    assert_eq!(snapshot_files(&world).len(), 1);

    // Without new entries, nothing is written, however long it takes.
    let ops_before = world.disk_ops(1);
    process.run_for(Duration::from_secs(600)).unwrap();
    assert_eq!((process.snapshot_index(), world.disk_ops(1)), (first_snapshot_index, ops_before));

    // The last snapshot is old, so the next entry triggers one.
    append_records(&mut process, &mut acked_indexes, 1).unwrap();
    process.run_for(Duration::from_secs(1)).unwrap();
    assert_eq!(process.snapshot_index(), acked_indexes[10]);

    // A failed snapshot is tried again soon, not after another interval.
    append_records(&mut process, &mut acked_indexes, 1).unwrap();
    process.run_for(Duration::from_secs(50)).unwrap();
    assert_eq!(process.snapshot_index(), acked_indexes[10], "not due");
    world.set_capacity(1, Some(world.disk_used(1)));
    process.run_for(Duration::from_secs(15)).unwrap();
    assert_eq!(process.snapshot_index(), acked_indexes[10], "the snapshot does not fit on the disk");
    world.set_capacity(1, None);
    process.run_for(Duration::from_secs(6)).unwrap();
    assert_eq!(process.snapshot_index(), acked_indexes[11]);
    assert_eq!(process.failures(), 0);
    process.crash(&world);
    let process = open_node(&world, retention);
    assert_acked_applied(&process, &acked_indexes);
    assert_eq!(process.snapshot_index(), acked_indexes[11]);
}

/// Regression test: the WAL failed while the disk never completed another of its writes. The node waited for that write
/// within a single tick and without a timeout, so it responded to nobody and could not be stopped.
#[test]
fn failed_wal_on_hung_disk_does_not_block_node() {
    let mut hung_cases = 0;
    for seed in 0..20 {
        let world = World::new(seed);
        let mut options = options(default_retention());
        options.wal.in_flight = 2;
        let mut process = Process::open_with(&world, options, true).unwrap().unwrap();
        let mut acked_indexes = Vec::new();
        append_records(&mut process, &mut acked_indexes, 3).unwrap();
        world.fail_next(1, DiskFault::WriteError);
        let append = |process: &Process, payload: &[u8]| process.inbox.request(append(None, payload));
        let first = append(&process, b"fails");
        process.tick().unwrap();
        let second = append(&process, b"beside it");
        while process.failures() == 0 {
            process.tick().unwrap();
        }
        world.hang_disk(1, Duration::from_secs(30));
        let hung_at = tidelog_io::Io::clock(&process.io).now;
        process.wait = Wait::No;
        process.tick().unwrap();
        if process.node.shard().wal().is_some() {
            continue; // the other write had already completed
        }
        hung_cases += 1;
        process.wait = Wait::No; // the simulated I/O backend has no waker
        assert!(matches!(process.read(1), Some(Err(RequestError::Unavailable { .. }))));
        let elapsed = tidelog_io::Io::clock(&process.io).now.since(hung_at);
        assert!(elapsed < Duration::from_secs(1), "the rejection took {elapsed:?}");
        for pending in [first, second] {
            assert!(pending.wait().is_err(), "neither append is acknowledged");
        }
        world.resume_disk(1);
        process.run_for(Duration::from_secs(2)).unwrap();
        append_records(&mut process, &mut acked_indexes, 3).unwrap();
        let applied = process.state_machine.0.lock().unwrap();
        let is_applied =
            |(number, acked_index): (usize, &u64)| applied.entries.contains(&(*acked_index, payload(number)));
        assert!(acked_indexes.iter().enumerate().all(is_applied), "seed {seed}");
    }
    assert!(hung_cases > 3, "only {hung_cases} seeds left a write in flight on the hung disk");
}
