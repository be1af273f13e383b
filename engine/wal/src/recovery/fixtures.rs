//! Records and an empty WAL for the unit tests of recovery's parts.

use crate::batch::builder::GrowingBatch;
use crate::batch::frozen::BatchPointer;
use crate::format::{BatchHeader, SegmentHeader};
use crate::options::{BATCH_BYTES_MIN, Options};
use crate::scan::disk::BlockingDisk;
use crate::segment::allocator::SegmentAllocator;
use crate::wal::Wal;
use std::collections::VecDeque;
use tidelog_io::Op;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{
    Generation, Incarnation, Index, Lsn, NodeId, PartitionId, RecordHeader, RecordKind, ShardId, WallMs,
};

/// The partition of all records.
pub(super) const PARTITION: PartitionId = PartitionId(1);
const SEGMENT_BYTES: u64 = 1 << 20;

pub(super) fn options() -> Options {
    let defaults = Options::new("/data", NodeId(1), ShardId(0), Incarnation(1));
    Options { segment_bytes: SEGMENT_BYTES, batch_bytes_max: BATCH_BYTES_MIN, ..defaults }
}

/// Creates a WAL in its first epoch, to which no batch has been written.
pub(super) fn empty_wal(disk: &mut BlockingDisk<'_>) -> Wal {
    let options = options();
    disk.run(Op::CreateDir { path: options.dir.clone() }).unwrap();
    let header = SegmentHeader::nth(0, SEGMENT_BYTES);
    let clock = disk.clock();
    let mut allocator = SegmentAllocator::new(&options, disk.buffers(), header, VecDeque::new(), 1);
    while allocator.next.is_none() {
        let op = allocator.next_operation(clock.now).unwrap();
        allocator.on_complete(disk.run(op), clock.now);
    }
    let active = allocator.roll().unwrap();
    let growing = GrowingBatch::new(disk.buffers(), header.start(), 1);
    Wal::new(options, header.epoch, growing, active, allocator, BatchPointer::default(), clock)
}

/// The header and the encoding of the entry at `index`, in generation 1.
pub(super) fn entry(index: u64) -> (RecordHeader, Vec<u8>) {
    let header = RecordHeader {
        index: Index(index),
        generation: Generation(1),
        prev_generation: Generation(if index == 1 { 0 } else { 1 }),
        ..RecordHeader::new(RecordKind::Data, PARTITION)
    };
    encode(header, &[7; 200])
}

/// The header and the encoding of a control record whose index field is `index`.
pub(super) fn control(kind: RecordKind, index: u64) -> (RecordHeader, Vec<u8>) {
    encode(RecordHeader { index: Index(index), ..RecordHeader::new(kind, PARTITION) }, &[])
}

fn encode(header: RecordHeader, payload: &[u8]) -> (RecordHeader, Vec<u8>) {
    let encoded = header.with_payload(payload);
    (RecordHeader::decode(&encoded).unwrap(), encoded)
}

/// The header of a batch of one page at `lsn`, which has one record and proves nothing durable.
pub(super) fn batch_header(lsn: Lsn) -> BatchHeader {
    BatchHeader {
        crc: 0,
        flags: 0,
        incarnation: Incarnation(1),
        segment_seq: 1,
        epoch: 1,
        lsn,
        batch_seq: 1,
        prev: Lsn(0),
        durable: Lsn(0),
        checkpoint: Lsn(0),
        older_checkpoint: Lsn(0),
        total_len: PAGE_BYTES as u32,
        footer_offset: 1024,
        record_count: 1,
        records_crc: 0,
        prev_crc: 0,
        wall: WallMs(0),
    }
}
