//! Logs that are created and deleted on a single node, with a loss of power at each step.

use crate::request::{Admin, Batch, Reply, Request, RequestError, Response, Write};
use crate::snapshot::tests::{P, Process, keep, options};
use bytes::Bytes;
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_metadata::{Command, LogSpec};
use tidelog_sim::{CrashPoint, World};
use tidelog_types::{AppendOptions, LogId, Offset, PartitionId, Position};

const LOG: LogId = LogId(7);

fn open(world: &World) -> Process {
    Process::open_with(world, options(keep()), true).unwrap().unwrap()
}

/// Returns `None` if the machine lost power, as do the functions below.
fn ask(process: &mut Process, request: Request) -> Option<Response> {
    process.wait = Wait::No;
    process.ask(request)
}

fn command(process: &mut Process, command: &Command) -> Option<()> {
    ask(process, Request::Write(Write::Command { command: command.encode().into() }))?.unwrap();
    Some(())
}

pub(super) fn create(process: &mut Process, log: LogId) -> Option<PartitionId> {
    command(process, &Command::create_log(log, "orders", LogSpec::default()))?;
    Some(process.node.shard().partition_map().unwrap().log(log).unwrap().partitions.get(0).unwrap())
}

fn append(process: &mut Process, id: PartitionId) -> Option<Result<Offset, RequestError>> {
    let request = Request::append(id, AppendOptions::new(), Batch::from(Bytes::from_static(b"record")));
    Some(ask(process, request)?.map(|reply| match reply {
        Reply::Appended { offsets, .. } => offsets.start,
        other => panic!("{other:?}"),
    }))
}

/// Deletes the log of a partition. Its replica must never be seen with an empty log meanwhile.
fn delete(process: &mut Process, id: PartitionId) -> Option<()> {
    if let Some(log) = process.node.shard().partition_map().unwrap().held(id).map(|held| held.log) {
        command(process, &Command::DeleteLog { log, force: false })?;
    }
    let late = process.io.clock().now.after(Duration::from_secs(5));
    while let Some(replica) = process.node.shard().replica(id) {
        assert!(replica.log().last() != Position::ZERO, "the partition has come back");
        assert!(process.io.clock().now < late, "the partition stays");
        process.turn()?;
    }
    process.run_for(Duration::from_millis(100))
}

fn assert_gone(process: &mut Process, id: PartitionId) {
    assert_eq!(append(process, id), Some(Err(RequestError::LogDeleted)));
    let shard = process.node.shard();
    assert!(shard.replica(id).is_none() && shard.wal().unwrap().partitions().all(|known| known != id));
}

/// Runs `step` after `prepare` with a loss of power at each of its disk operations, and then `check` in a new process.
fn with_crashes<T>(
    prepare: impl Fn(&mut Process) -> T,
    step: impl Fn(&mut Process, &T) -> Option<()>,
    check: impl Fn(&World, &mut Process, &T),
) {
    for operation in 0.. {
        let mut has_ended = true;
        for (seed, moment) in (1..).zip([CrashPoint::Inside, CrashPoint::Inside, CrashPoint::After]) {
            let world = World::new(3 * operation + seed);
            let mut process = open(&world);
            process.run_for(Duration::from_secs(2)).unwrap(); // the spare segments are prepared
            let prepared = prepare(&mut process);
            world.crash_at(1, world.disk_ops(1) + operation, moment);
            has_ended &= step(&mut process, &prepared).is_some();
            process.crash(&world);
            check(&world, &mut open(&world), &prepared);
        }
        if has_ended {
            return assert!(operation > 1);
        }
    }
}

#[test]
fn a_created_log_takes_its_first_append_at_once_and_starts_with_its_name() {
    let world = World::new(1);
    let mut small = options(keep());
    small.wal.checkpoint_every = 1 << 20;
    let mut process = Process::open_with(&world, small, false).unwrap().unwrap();
    process.run_for(Duration::from_secs(2)).unwrap();
    let began = process.io.clock().now;
    let id = create(&mut process, LOG).unwrap();
    assert_eq!(append(&mut process, id), Some(Ok(Offset(0))));
    assert!(process.io.clock().now.since(began) < Duration::from_millis(20));
    (0..30).for_each(|_| _ = process.append(&vec![7; 1 << 20]).unwrap());
    process.crash(&world);

    let process = Process::open_with(&world, options(keep()), false).unwrap().unwrap();
    assert!(process.node.shard().recovery().unwrap().checkpoint.is_some());
    let status = process.node.status().partitions.into_iter().find(|status| status.partition == id).unwrap();
    assert_eq!((&*status.log, status.number, status.start, status.end), ("orders", 0, Offset(0), Offset(1)));
}

#[test]
fn a_create_goes_on_after_a_crash_at_any_step() {
    let create_and_append = |process: &mut Process, _: &()| {
        let id = create(process, LOG)?;
        append(process, id).map(|appended| assert!(appended.is_ok(), "{appended:?}"))
    };
    with_crashes(|_| (), create_and_append, |_, process, _| create_and_append(process, &()).unwrap());
}

#[test]
fn a_deleted_log_stays_deleted_after_a_crash_at_any_step() {
    let prepare = |process: &mut Process| {
        let id = create(process, LOG).unwrap();
        append(process, id).unwrap().unwrap();
        ask(process, Request::Admin(Admin::Snapshot { partition: id })).unwrap().unwrap();
        id
    };
    with_crashes(
        prepare,
        |process, id| delete(process, *id),
        |world, process, id| {
            delete(process, *id).unwrap();
            assert_gone(process, *id);
            let snapshots = format!("snap/{id}/");
            assert_eq!(world.files(1).into_iter().find(|(path, _)| path.contains(&snapshots)), None);
            assert_ne!(create(process, LogId(8)), Some(*id), "a new log of the same name");
        },
    );
}

#[test]
fn the_log_of_the_bootstrap_does_not_begin_again_once_it_is_deleted() {
    let world = World::new(1);
    let mut process = open(&world);
    process.append(b"one").unwrap();
    delete(&mut process, P).unwrap();
    process.crash(&world);
    let mut io = world.node(1);
    let (_inbox, commands) = crate::mailbox::inbox::inbox(1, io.waker(), Default::default());
    let transport = Box::new(crate::model::transport::NoTransport);
    let node = crate::node::Node::open(
        &mut io,
        options(keep()),
        transport,
        commands,
        crate::embedded::no_machines(),
    );
    assert!(node.unwrap().shard().replica(P).is_none(), "before the core has told anything");
    world.crash(1);
    assert_gone(&mut open(&world), P);
}
