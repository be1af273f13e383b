//! Tests of a shard's event loop on the simulated disk.
//!
//! `P` is the partition under test, and the simulated node has the ID 1. The last argument of `Process::open_with` says
//! whether partitions get a state machine. The simulated I/O backend has no waker, so a test sets
//! `process.wait = Wait::No` to keep the next tick from sleeping.

mod batches;
mod checkpoints;
mod logs;

use crate::mailbox::reply_to::ReplyTo;
use crate::model::options::Options;
use crate::request::{Batch, Read, Reply, Request, RequestError, Start, Write};
use crate::services::TICK_BYTES_MAX;
use crate::snapshot::tests::{P, Process, default_retention, options, read};
use bytes::Bytes;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_sim::{DiskFault, World};
use tidelog_types::{AppendOptions, Offset};

const MIB: usize = 1 << 20;

fn append_request(record: Bytes) -> Request {
    Request::append(P, AppendOptions::new(), Batch::from(record))
}

/// The appends span several WAL batches. One append is corrupt, and the consensus protocol rejects another.
#[test]
fn appends_keep_order_and_rejection_does_not_affect_neighbours() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(default_retention()), false).unwrap().unwrap();
    let mut appends =
        [1, 1, 1, 1, MIB, 3 * MIB / 2, MIB, 1].map(|bytes| append_request(vec![7; bytes].into()));
    if let Request::Write(Write::Append { payload_crc, .. }) = &mut appends[1] {
        *payload_crc ^= 1;
    }
    if let Request::Write(Write::Append { conditions, .. }) = &mut appends[3] {
        conditions.get_or_insert_default().expected = Some(Offset(1).into());
    }
    let responses = appends.map(|append| process.inbox.request(append));
    process.wait = Wait::No;
    process.run_for(Duration::from_secs(5)).unwrap();
    let offsets =
        responses.map(|mut response| match response.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(Ok(Reply::Appended { offsets, .. })) => Ok(offsets.start.0),
            Poll::Ready(Err(error)) => Err(error),
            other => panic!("{other:?}"),
        });
    let mismatch = Err(RequestError::Mismatch { end: Offset(2) });
    assert_eq!(offsets, [Ok(0), Err(RequestError::Checksum), Ok(1), mismatch, Ok(2), Ok(3), Ok(4), Ok(5)]);
}

/// Appends that arrive in the same tick are packed into one log entry. When they have used up the limit, an append with
/// a wrong expected offset must still get `Mismatch` instead of `Busy`, which would invite a retry.
#[test]
fn packed_append_limit_does_not_mask_permanent_rejection() {
    let world = World::new(1);
    let mut limited_options = options(default_retention());
    limited_options.replication.uncommitted_entries = 16;
    let mut process = Process::open_with(&world, limited_options, false).unwrap().unwrap();
    let _in_flight = [(); 16].map(|()| process.inbox.request(append_request("a".into())));
    let stale_append = Request::append(P, crate::writes::AppendOptions::new().expect(Offset(0)), "b".into());
    let [stale_append, excess_append] =
        [stale_append, append_request("c".into())].map(|request| process.inbox.request(request));
    process.wait = Wait::No;
    process.run_for(Duration::from_secs(1)).unwrap();
    assert_eq!(stale_append.wait(), Err(RequestError::Mismatch { end: Offset(16) }));
    assert!(matches!(excess_append.wait(), Err(RequestError::Busy { .. })));
}

#[test]
fn packed_appends_each_count_against_uncommitted_entry_limit() {
    let world = World::new(1);
    let mut limited_options = options(default_retention());
    limited_options.replication.uncommitted_entries = 16;
    let mut process = Process::open_with(&world, limited_options, false).unwrap().unwrap();
    let record = |n: u64| Bytes::from(vec![n as u8; 20 * n as usize]);
    let responses = Vec::from_iter((0..20).map(|n| process.inbox.request(append_request(record(n)))));
    process.wait = Wait::No;
    process.run_for(Duration::from_secs(1)).unwrap();
    let pending_read = process.inbox.request(read(Start::First, MIB as u32));
    process.run_for(Duration::from_secs(2)).unwrap();
    let Ok(Reply::Records(page)) = pending_read.wait() else { panic!("reading the log failed") };
    let records = page.decode().unwrap();
    assert!(records.iter().map(|record| record.payload.clone()).eq((0..16).map(record)));
    for (n, response) in (0..).zip(responses) {
        match response.wait() {
            Ok(Reply::Appended { offsets, position, .. }) if n < 16 => {
                assert_eq!((offsets.start.0, offsets.len(), position.index), (n, 1, records[0].index));
            }
            other => assert!(n >= 16 && matches!(other, Err(RequestError::Busy { .. })), "{other:?}"),
        }
    }
}

/// Regression test: a hundred clients that each read 3 MiB cost a leader its leadership, because one tick served them
/// all.
#[test]
fn tick_serves_bounded_share_of_queued_reads() {
    let world = World::new(1);
    let mut cached_options = options(default_retention());
    cached_options.wal.cache = 64 * MIB;
    let mut process = Process::open_with(&world, cached_options, false).unwrap().unwrap();
    for _ in 0..3 {
        process.append(&vec![7; MIB]).unwrap();
    }
    let mut reads: Vec<_> =
        (0..60).map(|_| process.inbox.request(read(Start::First, 4 * MIB as u32))).collect();
    let mut append = Some(process.inbox.request(append_request(Bytes::from_static(b"between the reads"))));
    let cx = &mut Context::from_waker(Waker::noop());
    while !reads.is_empty() {
        // Let the simulated disk make progress in the meantime.
        process.wait = Wait::Until(process.io.clock().now.after(Duration::from_millis(1)));
        process.tick().unwrap();
        let mut served_bytes = Vec::new();
        reads.retain_mut(|read| match read.poll(cx) {
            Poll::Ready(Ok(Reply::Records(records))) => {
                served_bytes.push(records.records.iter().map(Bytes::len).sum::<usize>());
                false
            }
            Poll::Ready(other) => panic!("{other:?}"),
            Poll::Pending => true,
        });
        // Only the last read of a tick may exceed the tick's byte budget.
        let (last_read_bytes, earlier_read_bytes) = served_bytes.split_last().unwrap_or((&0, &[]));
        assert!(
            earlier_read_bytes.iter().sum::<usize>() < TICK_BYTES_MAX,
            "one tick served {served_bytes:?}, the last read with {last_read_bytes} bytes"
        );
        if append.as_mut().is_some_and(|append| append.poll(cx).is_ready()) {
            append = None;
            assert!(reads.len() > 30, "the append waited for {} reads", 60 - reads.len());
        }
    }
    assert!(append.is_none(), "the append was served between the reads");
}

/// Regression test: every start of a node reported a process pause as long as the host's uptime.
#[test]
fn start_and_wal_reopen_are_not_reported_as_pauses() {
    let world = World::new(1);
    for start in 0..3 {
        let mut process = Process::open_with(&world, options(default_retention()), true).unwrap().unwrap();
        let uptime = Duration::from_nanos(process.io.clock().now.0);
        assert!(uptime > Duration::from_secs(60), "the host was up for {uptime:?}, too short to be noticed");
        process.append(b"one").unwrap();
        process.run_for(Duration::from_secs(5)).unwrap();
        if start > 0 {
            world.fail_at(1, world.disk_ops(1) + 1, DiskFault::WriteError);
            drop(process.inbox.request(append_request(Bytes::from_static(b"two"))));
            process.wait = Wait::No;
            process.run_for(Duration::from_secs(5)).unwrap();
            assert_eq!(process.failures(), 1, "the WAL was reopened");
        }
        assert_eq!(process.node.shard().base.inbox.metrics.load().pauses, 0, "start {start}");
    }
}

/// Regression test: a write failed while a state machine was being opened, and the replicas processed inputs for one
/// more tick.
#[test]
fn write_failure_during_blocking_wait_drops_wal_immediately() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(default_retention()), false).unwrap().unwrap();
    process.run_for(Duration::from_secs(5)).unwrap();
    world.fail_next(1, DiskFault::WriteError);
    let _append = process.inbox.request(append_request(Bytes::from_static(b"one")));
    process.wait = Wait::No;
    process.tick().unwrap();
    let mut other_completions = Vec::new();
    let until = process.io.clock().now.after(Duration::from_millis(100));
    while process.io.clock().now < until {
        process.io.poll(Wait::Until(until), &mut other_completions);
    }
    assert!(process.node.shard().wal().is_some());
    process.node.shard_mut().handle_completions(&mut process.io, other_completions);
    assert!(process.node.shard().wal().is_none());
}

/// Regression test: a node wrote more than twice its payload, because freed segments were deleted and new ones
/// zero-filled.
#[test]
fn steady_state_write_amplification_is_low() {
    const PAYLOAD_BYTES: usize = 1024;
    let world = World::new(1);
    let mut options = Options { retention_bytes: Some(32 << 20), ..options(default_retention()) };
    options.wal.cache = MIB;
    options.wal.checkpoint_every = 16 << 20;
    options.wal.marker_after = Duration::from_millis(50);
    let mut process = Process::open_with(&world, options, false).unwrap().unwrap();
    let payload = Bytes::from(vec![7; PAYLOAD_BYTES]);
    let request = append_request(payload);
    let cx = &mut Context::from_waker(Waker::noop());
    // 256 clients, each of which appends again as soon as it has its response.
    let mut append = |process: &mut Process, mut count: usize| {
        let mut appends = Vec::new();
        while count > 0 || !appends.is_empty() {
            while count > 0 && appends.len() < 256 {
                appends.push(process.inbox.request(request.clone()));
                count -= 1;
            }
            process.tick().unwrap();
            appends.retain_mut(|append| match append.poll(cx) {
                Poll::Ready(response) => response.is_err(),
                Poll::Pending => true,
            });
        }
    };
    // A segment lasts for two seconds, as on a real disk.
    world.slow_disk(1, 50);
    // The first round reaches the steady state, in which retention frees segments. The second round is measured.
    append(&mut process, 100 << 10);
    let bytes_before = world.disk_written(1);
    append(&mut process, 100 << 10);
    let written_bytes = world.disk_written(1) - bytes_before;
    let payload_bytes = (100 << 10) * PAYLOAD_BYTES as u64;
    // Record headers take 6 %. The rest goes to the ends of batches, mark records and checkpoints.
    assert!(written_bytes * 100 <= payload_bytes * 113, "{written_bytes} bytes written for {payload_bytes}");
}

#[test]
fn most_appends_skip_housekeeping_and_missed_work_is_detected() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(default_retention()), false).unwrap().unwrap();
    process.run_for(Duration::from_secs(5)).unwrap();
    // Of at most 100 appends, 50 must end in a tick without housekeeping.
    let mut appends = 0..100;
    for _ in 0..50 {
        loop {
            appends.next().expect("most appends end in a tick without housekeeping");
            process.append(b"one").unwrap();
            assert_eq!(process.node.shard().missed_work(), None);
            if !process.node.shard().ran_housekeeping() {
                break;
            }
        }
    }
    // Create work without scheduling housekeeping for it, as a bug would. `missed_work` must name that work.
    let shard = process.node.shard_mut();
    let now = shard.clock().now;
    shard.base.services.modify_unscheduled().control.controller.schedule_checks_soon(now);
    assert_eq!(shard.missed_work(), Some("the controller"));
    shard.running().unwrap().open.snapshots.schedule(P);
    assert_eq!(shard.missed_work(), Some("the snapshots"));
}

#[test]
fn admin_request_makes_housekeeping_due_but_routing_does_not() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(default_retention()), false).unwrap().unwrap();
    process.run_for(Duration::from_secs(5)).unwrap();
    let super::Shard { state, base, .. } = process.node.shard_mut();
    base.services.reschedule(base.clock.now, []);
    base.router();
    assert!(!base.is_housekeeping_due());
    let status = Request::Read(Read::Status { first: P, partitions_max: 1 });
    assert!(base.handle_admin(state.view(), ReplyTo::Node, status).is_none() && base.is_housekeeping_due());
}
