//! Logs that are created and deleted on a single node, with a loss of power at each step.

use crate::request::{Admin, Batch, Reply, Request, RequestError, Response, Write};
use crate::snapshot::tests::{P, Process, keep, options};
use bytes::Bytes;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_metadata::{Command, LogSpec};
use tidelog_sim::{Moment, World};
use tidelog_types::{AppendOptions, LogId, Offset, PartitionId, Position};

const LOG: LogId = LogId(7);

fn open(world: &World) -> Process {
    Process::open_with(world, options(keep()), true).unwrap().unwrap()
}

/// Returns `None` if the machine lost power, as do the functions below.
fn ask(life: &mut Process, request: Request) -> Option<Response> {
    let mut answer = life.inbox.request(request);
    life.wait = Wait::No;
    loop {
        match answer.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(response) => return Some(response),
            Poll::Pending => life.turn()?,
        }
    }
}

fn command(life: &mut Process, command: &Command) -> Option<()> {
    ask(life, Request::Write(Write::Command { command: command.encode().into() }))?.unwrap();
    Some(())
}

fn create(life: &mut Process, log: LogId) -> Option<PartitionId> {
    command(life, &Command::create_log(log, "orders", LogSpec::default()))?;
    Some(life.node.shard().partition_map().unwrap().log(log).unwrap().partitions.get(0).unwrap())
}

fn append(life: &mut Process, id: PartitionId) -> Option<Result<Offset, RequestError>> {
    let request = Request::append(id, AppendOptions::new(), Batch::from(Bytes::from_static(b"record")));
    Some(ask(life, request)?.map(|reply| match reply {
        Reply::Appended { offsets, .. } => offsets.start,
        other => panic!("{other:?}"),
    }))
}

/// Deletes the log of a partition. Its replica must never be seen with an empty log meanwhile.
fn delete(life: &mut Process, id: PartitionId) -> Option<()> {
    if let Some(log) = life.node.shard().partition_map().unwrap().held(id).map(|held| held.log) {
        command(life, &Command::DeleteLog { log, force: false })?;
    }
    let late = life.io.clock().now.after(Duration::from_secs(5));
    while let Some(replica) = life.node.shard().replica(id) {
        assert!(replica.log().last() != Position::ZERO, "the partition has come back");
        assert!(life.io.clock().now < late, "the partition stays");
        life.turn()?;
    }
    life.run_for(Duration::from_millis(100))
}

fn assert_gone(life: &mut Process, id: PartitionId) {
    assert_eq!(append(life, id), Some(Err(RequestError::LogDeleted)));
    let shard = life.node.shard();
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
        for (seed, moment) in (1..).zip([Moment::Inside, Moment::Inside, Moment::After]) {
            let world = World::new(3 * operation + seed);
            let mut life = open(&world);
            life.run_for(Duration::from_secs(2)).unwrap(); // the spare segments are prepared
            let prepared = prepare(&mut life);
            world.crash_at(1, world.disk_ops(1) + operation, moment);
            has_ended &= step(&mut life, &prepared).is_some();
            world.crash(1);
            drop(life);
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
    let mut life = Process::open_with(&world, small, false).unwrap().unwrap();
    life.run_for(Duration::from_secs(2)).unwrap();
    let began = life.io.clock().now;
    let id = create(&mut life, LOG).unwrap();
    assert_eq!(append(&mut life, id), Some(Ok(Offset(0))));
    assert!(life.io.clock().now.since(began) < Duration::from_millis(20));
    (0..30).for_each(|_| _ = life.append(&vec![7; 1 << 20]).unwrap());
    world.crash(1);
    drop(life);

    let life = Process::open_with(&world, options(keep()), false).unwrap().unwrap();
    assert!(life.node.shard().recovery().unwrap().checkpoint.is_some());
    let status = life.node.status().partitions.into_iter().find(|status| status.partition == id).unwrap();
    assert_eq!((&*status.log, status.number, status.start, status.end), ("orders", 0, Offset(0), Offset(1)));
}

#[test]
fn a_create_goes_on_after_a_crash_at_any_step() {
    let create_and_append = |life: &mut Process, _: &()| {
        let id = create(life, LOG)?;
        append(life, id).map(|appended| assert!(appended.is_ok(), "{appended:?}"))
    };
    with_crashes(|_| (), create_and_append, |_, life, _| create_and_append(life, &()).unwrap());
}

#[test]
fn a_deleted_log_stays_deleted_after_a_crash_at_any_step() {
    let prepare = |life: &mut Process| {
        let id = create(life, LOG).unwrap();
        append(life, id).unwrap().unwrap();
        ask(life, Request::Admin(Admin::Snapshot { partition: id })).unwrap().unwrap();
        id
    };
    with_crashes(
        prepare,
        |life, id| delete(life, *id),
        |world, life, id| {
            delete(life, *id).unwrap();
            assert_gone(life, *id);
            let snapshots = format!("snap/{id}/");
            assert_eq!(world.files(1).into_iter().find(|(path, _)| path.contains(&snapshots)), None);
            assert_ne!(create(life, LogId(8)), Some(*id), "a new log of the same name");
        },
    );
}

#[test]
fn the_log_of_the_bootstrap_does_not_begin_again_once_it_is_deleted() {
    let world = World::new(1);
    let mut life = open(&world);
    life.append(b"one").unwrap();
    delete(&mut life, P).unwrap();
    world.crash(1);
    drop(life);
    let mut io = world.node(1);
    let (_inbox, commands) = crate::mailbox::inbox::inbox(1, io.waker(), Default::default());
    let transport = Box::new(crate::model::transport::NoTransport);
    let node = crate::node::Node::open(&mut io, options(keep()), transport, commands, crate::no_machines());
    assert!(node.unwrap().shard().replica(P).is_none(), "before the core has told anything");
    world.crash(1);
    assert_gone(&mut open(&world), P);
}
