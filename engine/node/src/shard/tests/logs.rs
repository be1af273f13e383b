//! Tests creating and deleting logs on a single node, with a power loss at each step.

use crate::request::{Admin, Batch, Reply, Request, RequestError, Response, Write};
use crate::snapshot::tests::{P, Process, default_retention, options};
use bytes::Bytes;
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_metadata::{Command, LogSpec};
use tidelog_sim::{CrashPoint, World};
use tidelog_types::{AppendOptions, LogId, Offset, PartitionId, Position};

const LOG: LogId = LogId(7);

fn open(world: &World) -> Process {
    Process::open_with(world, options(default_retention()), true).unwrap().unwrap()
}

/// Sends a request. Like the functions below, returns `None` if the simulated machine lost power.
fn send_request(process: &mut Process, request: Request) -> Option<Response> {
    process.wait = Wait::No;
    process.request(request)
}

fn send_command(process: &mut Process, command: &Command) -> Option<()> {
    send_request(process, Request::Write(Write::Command { command: command.encode().into() }))?.unwrap();
    Some(())
}

pub(super) fn create(process: &mut Process, log: LogId) -> Option<PartitionId> {
    send_command(process, &Command::create_log(log, "orders", LogSpec::default()))?;
    Some(process.node.shard().partition_map().unwrap().log(log).unwrap().partitions.get(0).unwrap())
}

fn append(process: &mut Process, id: PartitionId) -> Option<Result<Offset, RequestError>> {
    let request = Request::append(id, AppendOptions::new(), Batch::from(Bytes::from_static(b"record")));
    Some(send_request(process, request)?.map(|reply| match reply {
        Reply::Appended { offsets, .. } => offsets.start,
        other => panic!("{other:?}"),
    }))
}

/// Deletes the log of a partition, and checks that its replica never reappears with an empty log in the meantime.
fn delete(process: &mut Process, id: PartitionId) -> Option<()> {
    if let Some(log) = process.node.shard().partition_map().unwrap().entry(id).map(|entry| entry.log) {
        send_command(process, &Command::DeleteLog { log, force: false })?;
    }
    let deadline = process.io.clock().now.after(Duration::from_secs(5));
    while let Some(replica) = process.node.shard().replica(id) {
        assert!(replica.log().last() != Position::ZERO, "the partition was recreated");
        assert!(process.io.clock().now < deadline, "the partition was not deleted in time");
        process.tick()?;
    }
    process.run_for(Duration::from_millis(100))
}

fn assert_deleted(process: &mut Process, id: PartitionId) {
    assert_eq!(append(process, id), Some(Err(RequestError::LogDeleted)));
    let shard = process.node.shard();
    assert!(
        shard.replica(id).is_none() && shard.wal().unwrap().partitions().all(|stored_id| stored_id != id)
    );
}

/// Runs `prepare` and then `step`, with a power loss at each disk operation of `step`, and then runs `check` in a new
/// process.
fn with_crashes<T>(
    prepare: impl Fn(&mut Process) -> T,
    step: impl Fn(&mut Process, &T) -> Option<()>,
    check: impl Fn(&World, &mut Process, &T),
) {
    for operation in 0.. {
        let mut step_completed = true;
        for (seed, crash_point) in (1..).zip([CrashPoint::Inside, CrashPoint::Inside, CrashPoint::After]) {
            let world = World::new(3 * operation + seed);
            let mut process = open(&world);
            process.run_for(Duration::from_secs(2)).unwrap(); // lets the WAL preallocate its next segments
            let prepared = prepare(&mut process);
            world.crash_at(1, world.disk_ops(1) + operation, crash_point);
            step_completed &= step(&mut process, &prepared).is_some();
            process.crash(&world);
            check(&world, &mut open(&world), &prepared);
        }
        if step_completed {
            // The power loss came after the last operation of `step`, so all of its operations have been tested.
            return assert!(operation > 1);
        }
    }
}

#[test]
fn new_log_accepts_append_immediately_and_keeps_name_after_restart() {
    let world = World::new(1);
    let mut frequent_checkpoints = options(default_retention());
    frequent_checkpoints.wal.checkpoint_every = 1 << 20;
    let mut process = Process::open_with(&world, frequent_checkpoints, false).unwrap().unwrap();
    process.run_for(Duration::from_secs(2)).unwrap();
    let started_at = process.io.clock().now;
    let id = create(&mut process, LOG).unwrap();
    assert_eq!(append(&mut process, id), Some(Ok(Offset(0))));
    assert!(process.io.clock().now.since(started_at) < Duration::from_millis(20));
    // Write enough for a checkpoint, so that the restart takes the log's name from there.
    (0..30).for_each(|_| _ = process.append(&vec![7; 1 << 20]).unwrap());
    process.crash(&world);

    let process = Process::open_with(&world, options(default_retention()), false).unwrap().unwrap();
    assert!(process.node.shard().recovery().unwrap().checkpoint.is_some());
    let status = process.node.status().partitions.into_iter().find(|status| status.partition == id).unwrap();
    assert_eq!((&*status.log, status.number, status.start, status.end), ("orders", 0, Offset(0), Offset(1)));
}

#[test]
fn log_creation_resumes_after_crash_at_any_step() {
    let create_and_append = |process: &mut Process, _: &()| {
        let id = create(process, LOG)?;
        append(process, id).map(|appended| assert!(appended.is_ok(), "{appended:?}"))
    };
    with_crashes(|_| (), create_and_append, |_, process, _| create_and_append(process, &()).unwrap());
}

#[test]
fn deleted_log_stays_deleted_after_crash_at_any_step() {
    let prepare = |process: &mut Process| {
        let id = create(process, LOG).unwrap();
        append(process, id).unwrap().unwrap();
        send_request(process, Request::Admin(Admin::Snapshot { partition: id })).unwrap().unwrap();
        id
    };
    with_crashes(
        prepare,
        |process, id| delete(process, *id),
        |world, process, id| {
            delete(process, *id).unwrap();
            assert_deleted(process, *id);
            let snapshot_dir = format!("snap/{id}/");
            assert_eq!(world.files(1).into_iter().find(|(path, _)| path.contains(&snapshot_dir)), None);
            assert_ne!(
                create(process, LogId(8)),
                Some(*id),
                "a new log of the same name gets a new partition"
            );
        },
    );
}

#[test]
fn deleted_bootstrap_log_is_not_recreated() {
    let world = World::new(1);
    let mut process = open(&world);
    process.append(b"one").unwrap();
    delete(&mut process, P).unwrap();
    process.crash(&world);
    let mut io = world.boot(1);
    let (_inbox, commands) = crate::mailbox::inbox_receiver::inbox(1, io.waker(), Default::default());
    let transport = Box::new(crate::model::transport::NoTransport);
    let node = crate::node::Node::open(
        &mut io,
        options(default_retention()),
        transport,
        commands,
        crate::embedded::no_machines(),
    );
    assert!(
        node.unwrap().shard().replica(P).is_none(),
        "the deleted log has no replica, even before the consistent core has published the list of logs"
    );
    world.crash(1);
    assert_deleted(&mut open(&world), P);
}
