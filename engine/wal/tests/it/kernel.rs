//! Runs the WAL on the real kernel and disk, with both I/O backends. Data loss is tested in the simulator instead.

use crate::common::ReplayRecorder;
use std::path::Path;
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_types::{
    Generation, Incarnation, Index, NodeId, PartitionId, RecordHeader, RecordKind, ShardId, Ticket,
};
use tidelog_wal::{Options, ReadId, Wal, WalEvent, inspect};

const PARTITION: PartitionId = PartitionId(3);

/// Waits for at least one I/O completion, and returns the WAL's events.
fn wait_for_events(wal: &mut Wal, io: &mut dyn Io) -> Vec<WalEvent> {
    let mut completions = Vec::new();
    let mut events = Vec::new();
    io.poll(Wait::Forever, &mut completions);
    for completion in completions {
        wal.complete(io, completion, &mut events);
    }
    events
}

/// The payload of the entry at `index`. The sizes vary, and every twentieth payload is large.
fn payload(index: u64) -> Vec<u8> {
    vec![index as u8; (index as usize * 37) % 5000 + if index.is_multiple_of(20) { 70_000 } else { 0 }]
}

fn options(dir: &Path) -> Options {
    Options {
        segment_bytes: 2 << 20,
        batch_bytes_max: 256 << 10,
        cache_bytes_max: 128 << 10,
        ..Options::new(dir.join("wal"), NodeId(1), ShardId(0), Incarnation(5))
    }
}

/// With an `allocate_from` of `u64::MAX`, new segments are filled with zeros. With 0, they are only allocated.
fn write_and_read_back(back_end: BackEnd, allocate_from: u64) {
    let dir = tempfile::tempdir().unwrap();
    let mut io = open_back_end(back_end, &IoOptions::small()).unwrap();
    let io = io.as_mut();
    let initial_options = Options { allocate_from, ..options(dir.path()) };
    let (mut wal, report, _) = Wal::open(io, initial_options, &mut ReplayRecorder::default()).unwrap();
    assert!(report.fresh);
    // The hard state takes ticket 1, so entry `n` has ticket `n + 1`.
    wal.append_hard_state(Ticket(1), PARTITION, Generation(1), None).unwrap();
    let count = 600;
    let mut appended = 0;
    let mut durable = 0;
    while durable < count {
        // At most 24 entries wait for durability at a time.
        while appended < count && appended < durable + 24 {
            let payload = payload(appended + 1);
            let header = RecordHeader {
                index: Index(appended + 1),
                generation: Generation(1),
                prev_generation: Generation(u64::from(appended > 0)),
                payload_len: payload.len() as u32,
                payload_crc: crc32c::crc32c(&payload),
                ..RecordHeader::new(RecordKind::Data, PARTITION)
            };
            if wal.append_entry(Ticket(appended + 2), &header, &payload).is_err() {
                break;
            }
            appended += 1;
        }
        wal.flush(io);
        for event in wait_for_events(&mut wal, io) {
            match event {
                WalEvent::Durable { ticket, .. } => durable = ticket.0 - 1,
                other => panic!("{other:?}"),
            }
        }
    }
    assert!(wal.stats().segments >= 2);
    wal.read(io, ReadId(1), PARTITION, Index(1), Index(count), 200 << 10);
    let range = loop {
        if let Some(WalEvent::Read { result, .. }) = wait_for_events(&mut wal, io).pop() {
            break result.unwrap();
        }
    };
    assert_eq!(range.first, Index(1));
    assert!(range.last > Index(10));
    wal.close(io);

    let report = inspect::verify(io, &options(dir.path()).dir, Default::default()).unwrap();
    assert!(!report.is_corrupt() && report.findings.is_empty(), "{report:?}");
    let mut replayed = ReplayRecorder::default();
    let (mut wal, report, _) = Wal::open(io, options(dir.path()), &mut replayed).unwrap();
    assert_eq!((report.findings.len(), report.rewritten), (0, 0));
    assert!(replayed.lost.is_empty() && replayed.state.len() == 1);
    let state = &replayed.state[&PARTITION.0];
    assert_eq!(state.hard_state, (1, 0), "generation 1, without a vote");
    assert_eq!(state.entries, (1..=count).map(|i| (1, payload(i))).collect::<Vec<_>>());
    wal.close(io);
}

#[test]
fn write_and_read_back_with_io_uring() {
    write_and_read_back(BackEnd::Uring, u64::MAX);
    write_and_read_back(BackEnd::Uring, 0);
}

#[test]
fn write_and_read_back_with_blocking_io() {
    write_and_read_back(BackEnd::Blocking, u64::MAX);
    write_and_read_back(BackEnd::Blocking, 0);
}
