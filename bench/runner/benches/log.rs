//! Measures the cost of a WAL entry: adding it to the growing batch, and writing a full batch to disk.
//!
//! Run it with `cargo bench -p tidelog-runner --bench log`. The WAL is created in `TMPDIR`, which should be on a real
//! disk.

#![allow(missing_docs)] // criterion's macros generate an undocumented public function

use bytes::Bytes;
use core::time::Duration;
use criterion::{BenchmarkId, Criterion, Throughput, criterion_group, criterion_main};
use tidelog_io::{BackEnd, Io, IoOptions, Wait, open_back_end};
use tidelog_runner::clock;
use tidelog_runner::payload::{PayloadGenerator, Stamp};
use tidelog_types::{
    EntryMeta, Generation, Incarnation, Index, NodeId, Offset, PartitionId, Position, RecordHeader,
    RecordKind, ShardId, Ticket,
};
use tidelog_wal::{LostEntries, Options, Replay, Wal, WalEvent};

const PARTITION: PartitionId = PartitionId(0);
/// The generation of all entries.
const GENERATION: Generation = Generation(1);

/// A fresh WAL has nothing to replay.
struct NoReplay;

impl Replay for NoReplay {
    fn entry(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn truncate(&mut self, _: PartitionId, _: Position) {}
    fn hard_state(&mut self, _: PartitionId, _: Generation, _: Option<NodeId>) {}
    fn high_water(&mut self, _: PartitionId, _: Index) {}
    fn corrupt(&mut self, _: PartitionId, lost: LostEntries) {
        panic!("a fresh WAL cannot be corrupt: {lost:?}");
    }
    fn moved(&mut self, _: PartitionId, _: &EntryMeta, _: &[u8]) {}
    fn checkpoint(&mut self, _: PartitionId, _: &[u8]) {}
}

struct WalFixture {
    io: Box<dyn Io>,
    wal: Wal,
    /// The index of the last appended entry.
    last_index: u64,
    /// The most recent ticket.
    last_ticket: u64,
    completions: Vec<tidelog_io::Completion>,
    events: Vec<WalEvent>,
    _dir: tempfile::TempDir,
}

impl WalFixture {
    fn open() -> WalFixture {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let options = IoOptions::default();
        let mut io = open_back_end(BackEnd::Uring, &options)
            .or_else(|_| open_back_end(BackEnd::Blocking, &options))
            .expect("an I/O backend opens");
        let options = Options::new(dir.path().join("wal"), NodeId(1), ShardId(0), Incarnation(1));
        let (mut wal, _, _) = Wal::open(&mut *io, options, &mut NoReplay).expect("a fresh WAL opens");
        // Before its first entry, a partition needs a hard state.
        wal.append_hard_state(Ticket(1), PARTITION, GENERATION, Some(NodeId(1)))
            .expect("an empty batch has room");
        let mut fixture = WalFixture {
            io,
            wal,
            last_index: 0,
            last_ticket: 1,
            completions: Vec::new(),
            events: Vec::new(),
            _dir: dir,
        };
        fixture.flush_and_wait();
        fixture
    }

    fn append(&mut self, payload: &Bytes, payload_crc: u32) {
        self.last_index += 1;
        self.last_ticket += 1;
        let header = RecordHeader {
            index: Index(self.last_index),
            offset: Offset(self.last_index - 1),
            generation: GENERATION,
            prev_generation: if self.last_index == 1 { Generation::ZERO } else { GENERATION },
            payload_len: payload.len() as u32,
            payload_crc,
            ..RecordHeader::new(RecordKind::Data, PARTITION)
        };
        self.wal
            .append_entry(Ticket(self.last_ticket), &header, payload)
            .expect("a flushed WAL has room for a batch");
    }

    /// Writes the open batch and waits until it is durable.
    fn flush_and_wait(&mut self) {
        self.wal.flush(&mut *self.io);
        loop {
            let is_last_write_durable = |event: &WalEvent| matches!(event, WalEvent::Durable { ticket, .. } if ticket.0 == self.last_ticket);
            if self.events.drain(..).any(|event| is_last_write_durable(&event)) {
                return;
            }
            self.io.poll(Wait::Forever, &mut self.completions);
            for completion in self.completions.drain(..) {
                self.wal.complete(&mut *self.io, completion, &mut self.events);
            }
            self.wal.tick(&mut *self.io, &mut self.events);
        }
    }
}

fn log(c: &mut Criterion) {
    let mut group = c.benchmark_group("log");
    for (payload_bytes, batch_records) in [(128usize, 256u64), (1024, 256), (16 << 10, 64)] {
        let payload = PayloadGenerator::new(payload_bytes)
            .expect("the payload size is valid")
            .generate(Stamp { writer: 1, sequence: 1 });
        let crc = crc32c::crc32c(&payload);
        let mut fixture = WalFixture::open();
        group.throughput(Throughput::Elements(1));
        // Only the appends are timed, which gives the CPU cost of an entry on the thread that owns the WAL, without any
        // disk I/O.
        group.bench_function(BenchmarkId::new("append_entry", payload_bytes), |b| {
            b.iter_custom(|records| {
                let mut elapsed = Duration::ZERO;
                let mut remaining = records;
                while remaining > 0 {
                    let count = remaining.min(batch_records);
                    let start = clock::now();
                    (0..count).for_each(|_| fixture.append(&payload, crc));
                    elapsed += clock::now().since(start);
                    fixture.flush_and_wait();
                    remaining -= count;
                }
                elapsed
            });
        });
        group.throughput(Throughput::Elements(batch_records));
        group.bench_function(
            BenchmarkId::new("durable batch", format!("{batch_records} x {payload_bytes}")),
            |b| {
                b.iter(|| {
                    (0..batch_records).for_each(|_| fixture.append(&payload, crc));
                    fixture.flush_and_wait();
                });
            },
        );
    }
    group.finish();
}

criterion_group! {
    name = benches;
    config = Criterion::default().sample_size(20).warm_up_time(Duration::from_millis(500));
    targets = log
}
criterion_main!(benches);
