//! Turns of a shard on the simulated disk.

mod batches;
mod checkpoints;
mod logs;

use crate::model::options::Options;
use crate::request::{Batch, Reply, Request, RequestError, Start, Write};
use crate::services::TURN_BYTES_MAX;
use crate::snapshot::tests::{P, Process, keep, options, read};
use bytes::Bytes;
use std::task::{Context, Poll, Waker};
use std::time::Duration;
use tidelog_io::{Io, Wait};
use tidelog_sim::{DiskFault, World};
use tidelog_types::{AppendOptions, Offset};

const MIB: usize = 1 << 20;

fn append_of(record: Bytes) -> Request {
    Request::append(P, AppendOptions::new(), Batch::from(record))
}

/// The run needs several batches. One append is damaged, and the protocol refuses another.
#[test]
fn a_run_keeps_its_order_and_a_refused_append_fails_no_neighbour() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(keep()), false).unwrap().unwrap();
    let mut run = [1, 1, 1, 1, MIB, 3 * MIB / 2, MIB, 1].map(|bytes| append_of(vec![7; bytes].into()));
    if let Request::Write(Write::Append { payload_crc, .. }) = &mut run[1] {
        *payload_crc ^= 1;
    }
    if let Request::Write(Write::Append { conditions, .. }) = &mut run[3] {
        conditions.get_or_insert_default().expected = Some(Offset(1).into());
    }
    let answers = run.map(|append| process.inbox.request(append));
    process.wait = Wait::No;
    process.run_for(Duration::from_secs(5)).unwrap();
    let offsets = answers.map(|mut answer| match answer.poll(&mut Context::from_waker(Waker::noop())) {
        Poll::Ready(Ok(Reply::Appended { offsets, .. })) => Ok(offsets.start.0),
        Poll::Ready(Err(error)) => Err(error),
        other => panic!("{other:?}"),
    });
    let mismatch = Err(RequestError::Mismatch { end: Offset(2) });
    assert_eq!(offsets, [Ok(0), Err(RequestError::Checksum), Ok(1), mismatch, Ok(2), Ok(3), Ok(4), Ok(5)]);
}

#[test]
fn the_limit_on_packed_appends_hides_no_final_refusal() {
    let (world, mut limited) = (World::new(1), options(keep()));
    limited.replication.uncommitted_entries = 16;
    let mut process = Process::open_with(&world, limited, false).unwrap().unwrap();
    let _held = [(); 16].map(|()| process.inbox.request(append_of("a".into())));
    let stale = Request::append(P, crate::writes::AppendOptions::new().expect(Offset(0)), "b".into());
    let [stale, extra] = [stale, append_of("c".into())].map(|it| process.inbox.request(it));
    process.wait = Wait::No;
    process.run_for(Duration::from_secs(1)).unwrap();
    assert_eq!(stale.wait(), Err(RequestError::Mismatch { end: Offset(16) }));
    assert!(matches!(extra.wait(), Err(RequestError::Busy { .. })));
}

#[test]
fn plain_appends_share_an_entry_and_each_counts_against_the_limit_on_uncommitted_entries() {
    let (world, mut limited) = (World::new(1), options(keep()));
    limited.replication.uncommitted_entries = 16;
    let mut process = Process::open_with(&world, limited, false).unwrap().unwrap();
    let record = |n: u64| Bytes::from(vec![n as u8; 20 * n as usize]);
    let answers = Vec::from_iter((0..20).map(|n| process.inbox.request(append_of(record(n)))));
    process.wait = Wait::No;
    process.run_for(Duration::from_secs(1)).unwrap();
    let all = process.inbox.request(read(Start::First, MIB as u32));
    process.run_for(Duration::from_secs(2)).unwrap();
    let Ok(Reply::Records(all)) = all.wait() else { panic!("the log can be read") };
    let all = all.decode().unwrap();
    assert!(all.iter().map(|it| it.payload.clone()).eq((0..16).map(record)));
    for (n, answer) in (0..).zip(answers) {
        match answer.wait() {
            Ok(Reply::Appended { offsets, position, .. }) if n < 16 => {
                assert_eq!((offsets.start.0, offsets.len(), position.index), (n, 1, all[0].index));
            }
            other => assert!(n >= 16 && matches!(other, Err(RequestError::Busy { .. })), "{other:?}"),
        }
    }
}

/// Regression: a hundred clients that read 3 MiB each cost a leader its leadership, because one turn served them all.
#[test]
fn a_turn_serves_a_bounded_part_of_the_waiting_reads() {
    let world = World::new(1);
    let mut in_memory = options(keep());
    in_memory.wal.cache = 64 * MIB;
    let mut process = Process::open_with(&world, in_memory, false).unwrap().unwrap();
    for _ in 0..3 {
        process.append(&vec![7; MIB]).unwrap();
    }
    let mut reads: Vec<_> =
        (0..60).map(|_| process.inbox.request(read(Start::First, 4 * MIB as u32))).collect();
    let mut append = Some(process.inbox.request(append_of(Bytes::from_static(b"between the reads"))));
    let cx = &mut Context::from_waker(Waker::noop());
    while !reads.is_empty() {
        // The disk goes on meanwhile.
        process.wait = Wait::Until(process.io.clock().now.after(Duration::from_millis(1)));
        process.turn().unwrap();
        let mut served = Vec::new();
        reads.retain_mut(|read| match read.poll(cx) {
            Poll::Ready(Ok(Reply::Records(records))) => {
                served.push(records.records.iter().map(Bytes::len).sum::<usize>());
                false
            }
            Poll::Ready(other) => panic!("{other:?}"),
            Poll::Pending => true,
        });
        let (last, before) = served.split_last().unwrap_or((&0, &[]));
        assert!(before.iter().sum::<usize>() < TURN_BYTES_MAX, "one turn served {served:?}, {last} at last");
        if append.as_mut().is_some_and(|append| append.poll(cx).is_ready()) {
            append = None;
            assert!(reads.len() > 30, "the append waited for {} reads", 60 - reads.len());
        }
    }
    assert!(append.is_none(), "the append was served between the reads");
}

/// Regression: each start of a node reported a pause as long as the host had been up.
#[test]
fn neither_a_start_nor_a_reopened_log_is_taken_for_a_pause() {
    let world = World::new(1);
    for start in 0..3 {
        let mut process = Process::open_with(&world, options(keep()), true).unwrap().unwrap();
        let up = Duration::from_nanos(process.io.clock().now.0);
        assert!(up > Duration::from_secs(60), "the host was up for {up:?}, too short to be noticed");
        process.append(b"one").unwrap();
        process.run_for(Duration::from_secs(5)).unwrap();
        if start > 0 {
            world.fail_at(1, world.disk_ops(1) + 1, DiskFault::WriteError);
            drop(process.inbox.request(append_of(Bytes::from_static(b"two"))));
            process.wait = Wait::No;
            process.run_for(Duration::from_secs(5)).unwrap();
            assert_eq!(process.failures(), 1, "the WAL was reopened");
        }
        assert_eq!(process.node.shard().inbox.metrics.load().pauses, 0, "start {start}");
    }
}

/// Regression: a write failed while a state machine was opened, and the replicas took inputs for another turn.
#[test]
fn a_write_that_fails_during_a_wait_ends_the_wal_at_once() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(keep()), false).unwrap().unwrap();
    process.run_for(Duration::from_secs(5)).unwrap();
    world.fail_next(1, DiskFault::WriteError);
    let _append = process.inbox.request(append_of(Bytes::from_static(b"one")));
    process.wait = Wait::No;
    process.turn().unwrap();
    let (mut others, until) = (Vec::new(), process.io.clock().now.after(Duration::from_millis(100)));
    while process.io.clock().now < until {
        process.io.poll(Wait::Until(until), &mut others);
    }
    assert!(process.node.shard().wal().is_some());
    process.node.shard_mut().complete_all(&mut process.io, others);
    assert!(process.node.shard().wal().is_none());
}

/// Regression: a node wrote more than twice its payload, because freed segments were deleted and new ones zero-filled.
#[test]
fn a_node_in_steady_state_writes_little_more_than_its_payload() {
    const PAYLOAD: usize = 1024;
    let world = World::new(1);
    let mut options = Options { retention_bytes: Some(32 << 20), ..options(keep()) };
    options.wal.cache = MIB;
    options.wal.checkpoint_every = 16 << 20;
    options.wal.marker_after = Duration::from_millis(50);
    let mut process = Process::open_with(&world, options, false).unwrap().unwrap();
    let payload = Bytes::from(vec![7; PAYLOAD]);
    let request = append_of(payload);
    let cx = &mut Context::from_waker(Waker::noop());
    // 256 clients, each of which appends again when it has its answer.
    let mut append = |process: &mut Process, mut count: usize| {
        let mut appends = Vec::new();
        while count > 0 || !appends.is_empty() {
            while count > 0 && appends.len() < 256 {
                appends.push(process.inbox.request(request.clone()));
                count -= 1;
            }
            process.turn().unwrap();
            appends.retain_mut(|append| match append.poll(cx) {
                Poll::Ready(answer) => answer.is_err(),
                Poll::Pending => true,
            });
        }
    };
    // A segment lasts for two seconds, as on a real disk.
    world.slow_disk(1, 50);
    append(&mut process, 100 << 10);
    let before = world.disk_written(1);
    append(&mut process, 100 << 10);
    let written = world.disk_written(1) - before;
    let payload = (100 << 10) * PAYLOAD as u64;
    // Record headers take 6 %; the rest is the ends of batches, marks and checkpoints.
    assert!(written * 100 <= payload * 113, "{written} bytes written for {payload}");
}

#[test]
fn most_appends_cause_no_housekeeping_and_an_unmarked_service_is_found() {
    let world = World::new(1);
    let mut process = Process::open_with(&world, options(keep()), false).unwrap().unwrap();
    process.run_for(Duration::from_secs(5)).unwrap();
    let mut appends = 0..100;
    for _ in 0..50 {
        loop {
            appends.next().expect("most appends end in a turn without housekeeping");
            process.append(b"one").unwrap();
            assert_eq!(process.node.shard().overlooked_work(), None);
            if !process.node.shard().has_kept_house() {
                break;
            }
        }
    }
    let shard = process.node.shard_mut();
    shard.control.controller.expedite(shard.clock.now);
    assert_eq!(shard.overlooked_work(), Some("a deadline"));
    shard.state.open_mut().unwrap().snapshots.want(P);
    assert_eq!(shard.overlooked_work(), Some("the snapshots"));
}
