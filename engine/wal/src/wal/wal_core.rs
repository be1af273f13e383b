//! The core of a shard's WAL: the state that every mechanism works on.
//!
//! The core holds the growing batch, the list of segments, the index and the position up to which
//! everything is durable. It finds places for records, moves on to the next segment and finishes batches.
//! Reads, checkpoints, summaries, sorting and scrubbing keep their own state and are handed the core;
//! the core does not know them.

use super::bad_files::BadFiles;
use super::idle_limits::IdleLimits;
use super::operations::{Operations, PendingOp};
use super::slow::SlowBatches;
use super::space::SpaceLevel;
use super::writes::BatchWrites;
use crate::batch::builder::{GrowingBatch, RecordPlacement};
use crate::batch::frozen::{BatchExtent, BatchIdentity, BatchLink, FrozenBatch};
use crate::batch::layout::{RecordClass, RecordShape};
use crate::batch::spans::EntrySpan;
use crate::error::{Busy, WalBusyReason};
use crate::event::{Stats, WalEvent};
use crate::format::FLAG_MARKER;
use crate::index::partitions::PartitionIndexes;
use crate::options::Options;
use crate::segment::allocator::{RESERVED_SEGMENTS, Segment, SegmentAllocator};
use crate::segment::name;
use crate::segment::open_files::OpenFiles;
use crate::segment::table::{SegmentFile, SegmentTable};
use bytes::Bytes;
use std::path::PathBuf;
use tidelog_io::{Io, Op};
use tidelog_types::{
    Clock, Generation, Index, Lsn, Monotonic, PartitionId, Position, RecordHeader, RecordKind, record,
};

/// The state that all parts of the running WAL share.
#[derive(Debug)]
pub(crate) struct WalCore {
    pub(super) options: Options,
    pub(super) epoch: u64,
    pub(super) clock: Clock,
    /// The index of each partition.
    pub(super) partitions: PartitionIndexes,
    /// The last catalog mark of the shard.
    pub(super) catalog_mark: Position,
    /// All segments and sorted files of the WAL, and those that are open.
    pub(super) files: SegmentTable,
    pub(super) open: OpenFiles,
    pub(super) bad_files: BadFiles,
    /// The segment that is written.
    pub(super) active: Segment,
    /// The payload bytes of this opening before the active segment.
    rolled_at: u64,
    /// The segments that are prepared.
    pub(super) segments: SegmentAllocator,
    pub(super) growing: GrowingBatch,
    /// The last finished batch.
    pub(super) link: BatchLink,
    /// Everything before this position is durable.
    pub(super) durable: Lsn,
    /// Number of the last batch before that position.
    pub(super) durable_seq: u64,
    /// The number of the last durable batch whose tickets were reported.
    pub(super) reported_seq: u64,
    pub(super) writes: BatchWrites,
    pub(super) operations: Operations,
    pub(super) space: SpaceLevel,
    pub(super) turns: BatchArbiter,
    pub(super) idle_limits: IdleLimits,
    /// Whether a write or a sync failed. Nothing is reported after that.
    pub(super) failed: bool,
    /// Whether new entries wait for a pass.
    pub(super) holds_appends: bool,
    /// The time of the last check that the active segment exists, or `None` while one is in flight.
    pub(super) checked_at: Option<Monotonic>,
    pub(super) events: Vec<WalEvent>,
    pub(super) stats: Stats,
    pub(super) slow: SlowBatches,
}

/// The arbitration between background work and traffic for the next batch.
#[derive(Debug, Default)]
pub(super) struct BatchArbiter {
    /// Whether the growing batch begins with background work.
    background: bool,
    /// Whether a record found no room beside background work. The next batch is then left to the traffic.
    crowded: bool,
}

impl BatchArbiter {
    /// Whether background work may begin the batch that is empty now.
    pub(super) fn may_begin(&mut self) -> bool {
        !std::mem::take(&mut self.crowded)
    }

    /// Whether nothing is left to arbitrate.
    pub(super) const fn may_idle(&self) -> bool {
        !self.background && !self.crowded
    }

    /// Records whether the growing batch begins with background work.
    pub(super) fn begun(&mut self, background: bool) {
        self.background = background;
    }
}

impl WalCore {
    /// A WAL about to be written at the start of `active`.
    pub(super) fn new(
        options: Options,
        epoch: u64,
        growing: GrowingBatch,
        active: Segment,
        segments: SegmentAllocator,
        link: BatchLink,
        clock: Clock,
    ) -> WalCore {
        let first = active.clone();
        let mut core = WalCore {
            options,
            epoch,
            clock,
            partitions: PartitionIndexes::default(),
            catalog_mark: Position::ZERO,
            files: SegmentTable::default(),
            open: OpenFiles::default(),
            bad_files: BadFiles::default(),
            active,
            rolled_at: 0,
            segments,
            durable: growing.lsn,
            durable_seq: growing.seq.saturating_sub(1),
            reported_seq: 0,
            growing,
            link,
            writes: BatchWrites::default(),
            operations: Operations::new(epoch),
            space: SpaceLevel::default(),
            turns: BatchArbiter::default(),
            idle_limits: IdleLimits::default(),
            failed: false,
            holds_appends: false,
            checked_at: Some(clock.now),
            events: Vec::new(),
            stats: Stats::default(),
            slow: SlowBatches::default(),
        };
        core.activate(first);
        core
    }

    /// The partition's last index in a submitted batch.
    #[inline]
    pub(super) fn sequenced(&self, partition: PartitionId) -> Index {
        self.partitions.get(partition).map_or(Index::ZERO, |log| log.sequenced)
    }

    /// The partition's last entry, sequenced or not.
    #[inline]
    pub(super) fn last(&self, partition: PartitionId) -> Position {
        self.partitions.get(partition).map_or(Position::ZERO, |log| log.last)
    }

    /// Ends the service. Nothing more is reported.
    pub(super) const fn stop(&mut self) {
        self.failed = true;
        self.idle_limits.end();
    }

    /// Whether nothing waits for the disk.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.growing.is_empty() && self.writes.is_empty()
    }

    #[inline(always)]
    pub(super) fn submit(&mut self, io: &mut dyn Io, pending: PendingOp, op: Op) {
        self.note_work(&pending);
        let tag = self.operations.begin(pending);
        io.submit(tag, op);
    }

    /// Notes an operation that begins or ends, because it may delay a batch, or make work for housekeeping.
    #[inline(always)]
    pub(super) fn note_work(&mut self, pending: &PendingOp) {
        if !matches!(pending, PendingOp::Batch(_)) {
            self.idle_limits.end();
        }
        if let Some(cause) = pending.cause(self.segments.is_filling()) {
            self.slow.note(cause);
        }
    }

    /// Admits records other than new entries. They may make work for housekeeping.
    pub(super) fn admit(&mut self, class: RecordClass) -> Result<(), Busy> {
        self.idle_limits.end();
        self.admit_class(class)
    }

    /// Admits new entries. Those of the consistent core never wait for a pass.
    #[inline(always)]
    pub(super) fn admit_entries(&self, class: RecordClass, partition: PartitionId) -> Result<(), Busy> {
        self.admit_class(class)?;
        if self.holds_appends && class == RecordClass::Bulk && partition != PartitionId::CORE {
            return Err(Busy { why: WalBusyReason::Sorting, room: 0 });
        }
        Ok(())
    }

    #[inline(always)]
    fn admit_class(&self, class: RecordClass) -> Result<(), Busy> {
        match class {
            _ if self.failed => Err(Busy { why: WalBusyReason::Failed, room: 0 }),
            RecordClass::Bulk if self.is_full() => Err(Busy { why: WalBusyReason::Space, room: 0 }),
            _ => Ok(()),
        }
    }

    /// Whether a batch of this class may begin the next segment. Bulk data leaves one prepared
    /// segment for control records and for the next opening, which begins with a segment of its own
    /// on a disk that may be full.
    pub(super) fn may_roll(&self, class: RecordClass) -> bool {
        let least = match class {
            // A full or nearly full disk may yield no further spare, so the reserve stays.
            RecordClass::Bulk if self.is_tight() => 1 + self.space.reserve(),
            RecordClass::Bulk => 2,
            // These entries may turn out to free no space, so one segment is left for votes and the next opening.
            RecordClass::Room => RESERVED_SEGMENTS,
            RecordClass::Control => 1,
        };
        self.segments.next.is_some() && self.segments.ready() >= least
    }

    /// Whether there is room for a batch of background work, in this segment or in the next one.
    pub(super) fn has_background_room(&self, roll: RecordClass) -> bool {
        self.growing.limit() >= self.options.batch_bytes_max || self.may_roll(roll)
    }

    /// The class of batches that free space. On a full disk they may use some of the segments that are reserved for
    /// control records.
    pub(super) fn class_of_moves(&self) -> RecordClass {
        if self.is_full() { RecordClass::Room } else { RecordClass::Bulk }
    }

    /// The payload size of one entry that is guaranteed to fit the growing batch.
    #[inline]
    pub(super) fn room(&self) -> usize {
        if self.is_full() { 0 } else { self.room_of(RecordClass::Bulk) }
    }

    /// The guaranteed room for a class of records, even while entries are refused for a full disk.
    #[inline(always)]
    pub(super) fn room_of(&self, class: RecordClass) -> usize {
        if self.failed {
            return 0;
        }
        let room = self.growing.room();
        // A roll gains nothing while the segment has room for a batch of any size.
        if self.growing.limit() < self.options.batch_bytes_max
            && self.growing.is_empty()
            && self.may_roll(class)
        {
            return self.message_bytes_max().max(room);
        }
        room
    }

    /// The record bytes that are guaranteed to fit an empty batch, whatever the previous batch held.
    pub(super) fn message_bytes_max(&self) -> usize {
        GrowingBatch::room_of_empty(self.options.batch_bytes_max)
    }

    /// Plans a placement in the growing batch. An empty batch rolls to the next segment if this one is full.
    #[inline(always)]
    pub(super) fn place(
        &mut self,
        shapes: impl Iterator<Item = RecordShape> + Clone,
        spans: usize,
        class: RecordClass,
    ) -> Result<RecordPlacement, Busy> {
        self.place_rolling(shapes, spans, class, class)
    }

    /// Like [`Self::place`], with one class for the last bytes of the batch and another one,
    /// `roll`, for the next segment.
    #[inline(always)]
    pub(super) fn place_rolling(
        &mut self,
        shapes: impl Iterator<Item = RecordShape> + Clone,
        spans: usize,
        class: RecordClass,
        roll: RecordClass,
    ) -> Result<RecordPlacement, Busy> {
        if let Some(plan) = self.growing.plan(shapes.clone(), spans, class) {
            return Ok(plan);
        }
        self.place_in_next_segment(shapes, spans, class, roll)
    }

    #[cold]
    fn place_in_next_segment(
        &mut self,
        shapes: impl Iterator<Item = RecordShape>,
        spans: usize,
        class: RecordClass,
        roll: RecordClass,
    ) -> Result<RecordPlacement, Busy> {
        let mut why = WalBusyReason::Batch;
        if self.growing.is_empty() && self.growing.limit() < self.options.batch_bytes_max {
            if self.may_roll(roll) && self.roll() {
                if let Some(plan) = self.growing.plan(shapes, spans, class) {
                    return Ok(plan);
                }
            } else {
                why = WalBusyReason::Segment;
            }
        }
        self.turns.crowded = self.turns.background;
        Err(Busy { why, room: self.room() })
    }

    /// Moves on to the next segment, if it is ready.
    pub(super) fn roll(&mut self) -> bool {
        self.idle_limits.end();
        let Some(next) = self.segments.roll() else { return false };
        let stored =
            self.stats.payload_bytes - std::mem::replace(&mut self.rolled_at, self.stats.payload_bytes);
        self.files.change(self.active.base(), |contents| contents.stored = stored);
        self.growing.place_at(next.header.start(), 0);
        self.activate(next);
        true
    }

    /// Makes `segment` the one that is written.
    fn activate(&mut self, segment: Segment) {
        self.files.begin(&segment.header);
        self.open.insert(segment.base(), segment.file);
        self.active = segment;
        self.retarget();
    }

    /// Sets the size limit of the empty growing batch.
    fn retarget(&mut self) {
        let lsn = self.growing.lsn;
        let left = self.active.header.end().0 - lsn.0;
        self.growing.place_at(lsn, (left as usize).min(self.options.batch_bytes_max));
    }

    /// Finishes the growing batch, whose header names `checkpoints`. [`Self::advance`] must follow.
    #[inline(always)]
    pub(super) fn freeze(&mut self, checkpoints: (Lsn, Lsn), flags: u32) -> FrozenBatch {
        let identity = BatchIdentity {
            store: self.options.store,
            segment_seq: self.active.header.segment_seq,
            epoch: self.epoch,
            durable: self.durable,
            checkpoints,
            wall: self.clock.wall,
        };
        for partition in self.growing.touched() {
            if let Some(log) = self.partitions.get_mut(partition) {
                log.sequenced = log.last.index;
            }
        }
        self.stats.markers += u64::from(flags & FLAG_MARKER != 0);
        self.growing.freeze(&identity, self.link, flags)
    }

    /// Moves the WAL's end behind the batch that was just finished, and returns its write.
    #[inline(always)]
    pub(super) fn advance(&mut self, frozen: &BatchExtent, pages: Vec<Bytes>) -> Op {
        self.turns.begun(false);
        self.link = frozen.link;
        self.idle_limits.note_batch(frozen.end());
        self.files.set_written(frozen.end());
        self.stats.batches += 1;
        self.stats.records += u64::from(frozen.records);
        self.stats.bytes += frozen.bytes;
        self.stats.payload_bytes += frozen.payload_bytes;
        let op = Op::WriteDurable {
            file: self.active.file,
            offset: frozen.link.lsn.0 - self.active.base().0,
            data: pages,
        };
        self.retarget();
        op
    }

    /// The files that nothing but a checkpoint or a read may need, ascending.
    pub(super) fn unused_files(&self) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        self.files.dead(self.active.base())
    }

    /// The path of the segment, the summary or the sorted file at `base`.
    pub(super) fn path_of(&self, base: Lsn) -> PathBuf {
        self.options.dir.join(name::file(base))
    }

    /// Closes the least recently used segments if too many are open.
    pub(super) fn close_cold(&mut self, io: &mut dyn Io) {
        while let Some(file) = self.open.surplus(self.active.base()) {
            self.submit(io, PendingOp::Closing, Op::CloseFile { file });
        }
    }

    // Rewritten records.

    /// Puts copies of entries after their own marker. Returns `false` if there is no room for them.
    pub(super) fn put_moves(&mut self, records: &[(RecordHeader, Bytes)]) -> bool {
        let marker = self.moved_marker(records.len());
        let shapes =
            std::iter::once(RecordShape::of(&marker)).chain(records.iter().map(|(h, _)| RecordShape::of(h)));
        let Ok(plan) = self.place(shapes, 1 + records.len(), RecordClass::Bulk) else {
            return false;
        };
        self.growing.begin(plan);
        self.growing.put_control(&marker);
        for (header, whole) in records {
            self.put_moved(header, whole);
        }
        true
    }

    /// The marker in front of `count` copies.
    pub(super) fn moved_marker(&self, count: usize) -> RecordHeader {
        RecordHeader {
            index: Index(count as u64),
            cluster: self.options.cluster_tag,
            ..RecordHeader::new(RecordKind::Moved, PartitionId(0))
        }
    }

    /// Puts one copy, whose marker has been put already.
    pub(super) fn put_moved(&mut self, header: &RecordHeader, whole: &[u8]) {
        let offset = self.growing.put_encoded(whole, RecordShape::of(header));
        self.growing.exclude_from_payload(header.payload_len as usize);
        let lsn = self.growing.lsn;
        let log = self.partitions.of(header.partition);
        log.relocate(header, lsn.plus(offset as u64), lsn, &mut self.files);
        // Copies and new entries never share a span, because a damaged batch is replayed by its spans.
        log.footer_span = (0, 0);
        let (partition, generation, index) = (header.partition, header.generation, header.index);
        let span = EntrySpan { partition, generation, index, offset, kind: header.kind };
        self.growing.span_entry(log, &span);
        log.footer_span = (0, 0);
        self.stats.moved_records += 1;
        self.stats.moved_bytes += whole.len() as u64;
    }

    /// Control records that repeat a partition's hard state and marks.
    pub(super) fn state_records(&self, partition: PartitionId) -> Vec<RecordHeader> {
        let Some(log) = self.partitions.get(partition) else { return Vec::new() };
        let mut records = Vec::new();
        if log.generation > Generation::ZERO {
            records.push(RecordHeader::hard_state(partition, log.generation, log.vote));
        }
        if log.snapshot > Position::ZERO {
            let mark = RecordHeader::new(RecordKind::SnapshotMark, partition);
            let Position { index, generation } = log.snapshot;
            records.push(RecordHeader { index, generation, ..mark });
        }
        if log.low_water > Index::ZERO {
            let mark = RecordHeader::new(RecordKind::LowWater, partition);
            records.push(RecordHeader { index: log.low_water, ..mark });
        }
        for record in &mut records {
            record.cluster = self.options.cluster_tag;
        }
        records
    }
}

/// Iterates over already verified records, with their bytes.
pub(super) fn records_in(bytes: &[u8]) -> impl Iterator<Item = (RecordHeader, &[u8])> {
    record::records(bytes).map_while(|item| {
        let (at, header, _) = item.ok()?;
        Some((header, bytes.get(at..at + header.record_bytes())?))
    })
}
