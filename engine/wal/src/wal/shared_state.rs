//! The state that all components of a shard's WAL share.
//!
//! The shared state holds the growing batch, the segment table, the index, and the LSN up to which everything is
//! durable. It places records in batches, rolls to the next segment, and finishes batches. Reads, checkpoints,
//! summaries, segment rewrites and scrubbing keep their own state and are passed the shared state, which does not
//! depend on them.
//!
//! A record's [`RecordClass`] decides whether it may use the space that is reserved in each batch and among the
//! prepared segments.

use super::bad_files::{BadFile, BadFiles, is_access_error};
use super::disk_pressure::DiskPressure;
use super::idle_limits::IdleLimits;
use super::operations::{Operations, PendingOp};
use super::slow::SlowBatches;
use super::space::SpaceState;
use super::writes::BatchWrites;
use crate::batch::builder::{GrowingBatch, RecordPlacement};
use crate::batch::frozen::{BatchExtent, BatchIdentity, BatchPointer, FrozenBatch};
use crate::batch::layout::{RecordClass, RecordShape};
use crate::batch::spans::EntrySpan;
use crate::error::{Busy, WalBusyReason};
use crate::event::{Stats, WalEvent};
use crate::format::FLAG_MARKER;
use crate::index::partition::PartitionLog;
use crate::index::partitions::PartitionIndexes;
use crate::options::Options;
use crate::segment::allocator::{RESERVED_SEGMENTS, Segment, SegmentAllocator, SpareDemand};
use crate::segment::end_mark::EndMarkWriter;
use crate::segment::name;
use crate::segment::open_files::OpenFiles;
use crate::segment::sizing::SegmentSizing;
use crate::segment::table::{SegmentFile, SegmentTable};
use bytes::Bytes;
use std::path::PathBuf;
use tidelog_io::{FileId, Io, IoError, IoErrorKind, Op, Output};
use tidelog_types::{
    Clock, Generation, Index, Lsn, Monotonic, PartitionId, Position, RecordHeader, RecordKind, record,
};

/// The state that all parts of the running WAL share.
#[derive(Debug)]
pub(crate) struct SharedState {
    /// The WAL's options, in which `segment_bytes` is the current length of new segments.
    pub(super) options: Options,
    sizing: SegmentSizing,
    /// The WAL epoch, which increases each time the WAL is opened.
    pub(super) epoch: u64,
    pub(super) clock: Clock,
    /// The index of each partition.
    pub(crate) partitions: PartitionIndexes,
    /// The last record of how far the shard has followed the catalog of logs and partitions.
    pub(crate) catalog_mark: Position,
    /// All segments and sorted segments of the WAL.
    pub(crate) files: SegmentTable,
    pub(super) open_files: OpenFiles,
    pub(super) bad_files: BadFiles,
    /// The segment to which batches are written.
    pub(crate) active: Segment,
    /// The payload bytes written in this epoch before the active segment.
    payload_bytes_at_roll: u64,
    /// Prepares the next segment and the spares.
    pub(crate) allocator: SegmentAllocator,
    pub(crate) growing: GrowingBatch,
    /// Identifies the last finished batch, to which the header of the next batch points.
    pub(super) pointer: BatchPointer,
    /// Everything before this LSN is durable.
    pub(crate) durable: Lsn,
    /// The sequence number of the last batch before `durable`.
    pub(crate) durable_seq: u64,
    /// The sequence number of the last durable batch whose tickets were reported.
    pub(super) reported_seq: u64,
    pub(crate) end_mark: EndMarkWriter,
    pub(super) writes: BatchWrites,
    pub(super) operations: Operations,
    pub(super) space: SpaceState,
    pub(super) arbiter: BatchArbiter,
    pub(super) idle_limits: IdleLimits,
    /// Whether a write or an fsync failed, or the WAL was closed. Nothing is reported after that.
    pub(super) failed: bool,
    /// Whether new entries are throttled until a segment rewrite catches up.
    pub(super) throttles_appends: bool,
    /// The segment whose existence was checked last, and when. It is `None` while a check is in flight.
    pub(super) last_segment_check: Option<(FileId, Monotonic)>,
    pub(super) events: Vec<WalEvent>,
    pub(super) stats: Stats,
    pub(super) slow: SlowBatches,
}

/// Shares batches between background work and appends, so that background work cannot starve appends.
#[derive(Debug, Default)]
pub(super) struct BatchArbiter {
    /// Whether the growing batch begins with background work.
    has_background: bool,
    /// Whether a record found no room after the background work. The next batch is then left to appends.
    has_blocked_append: bool,
}

impl BatchArbiter {
    /// Whether background work may go at the front of the growing batch, which is empty.
    pub(super) fn admit_background(&mut self) -> bool {
        !std::mem::take(&mut self.has_blocked_append)
    }

    /// Whether nothing is left to arbitrate.
    pub(super) const fn may_idle(&self) -> bool {
        !self.has_background && !self.has_blocked_append
    }

    /// Records whether the growing batch begins with background work.
    pub(super) fn set_has_background(&mut self, has_background: bool) {
        self.has_background = has_background;
    }
}

impl SharedState {
    /// Creates the shared state of a WAL that writes from the start of the segment `active`.
    pub(super) fn new(
        options: Options,
        epoch: u64,
        growing: GrowingBatch,
        active: Segment,
        allocator: SegmentAllocator,
        pointer: BatchPointer,
        clock: Clock,
    ) -> SharedState {
        let first_segment = active.clone();
        let mut shared = SharedState {
            sizing: SegmentSizing::new(&options, clock.now),
            options: Options { segment_bytes: allocator.segment_bytes(), ..options },
            epoch,
            clock,
            partitions: PartitionIndexes::default(),
            catalog_mark: Position::ZERO,
            files: SegmentTable::default(),
            open_files: OpenFiles::default(),
            bad_files: BadFiles::default(),
            active,
            payload_bytes_at_roll: 0,
            allocator,
            durable: growing.lsn,
            durable_seq: growing.seq.saturating_sub(1),
            reported_seq: 0,
            growing,
            pointer,
            end_mark: EndMarkWriter::default(),
            writes: BatchWrites::default(),
            operations: Operations::new(epoch),
            space: SpaceState::default(),
            arbiter: BatchArbiter::default(),
            idle_limits: IdleLimits::default(),
            failed: false,
            throttles_appends: false,
            last_segment_check: Some((first_segment.file, clock.now)),
            events: Vec::new(),
            stats: Stats::default(),
            slow: SlowBatches::default(),
        };
        shared.activate(first_segment);
        shared
    }

    /// See [`crate::Wal::readable`].
    #[inline]
    pub(super) fn readable(&self, partition: PartitionId) -> Index {
        self.partitions.get(partition).map_or(Index::ZERO, |log| self.last_readable(log))
    }

    /// Like [`Self::readable`], for a partition that has been looked up already.
    #[inline]
    pub(super) fn last_readable(&self, log: &PartitionLog) -> Index {
        if self.writes.is_overdue() { log.last.index } else { log.last_submitted }
    }

    /// The partition's last entry, whether or not its batch has been submitted.
    #[inline]
    pub(super) fn last(&self, partition: PartitionId) -> Position {
        self.partitions.get(partition).map_or(Position::ZERO, |log| log.last)
    }

    /// Stops the WAL after a failure or on close. Nothing more is reported.
    pub(super) const fn stop(&mut self) {
        self.failed = true;
        self.idle_limits.expire();
    }

    /// Whether no records are waiting for the disk.
    #[inline]
    pub(super) fn is_idle(&self) -> bool {
        self.growing.is_empty() && self.writes.is_empty()
    }

    #[inline]
    pub(super) fn submit(&mut self, io: &mut dyn Io, pending: PendingOp, op: Op) {
        self.record_activity(&pending);
        let tag = self.operations.register(pending);
        io.submit(tag, op);
    }

    /// Records that an operation starts or completes, because it may delay a batch or create work for housekeeping.
    #[inline]
    pub(super) fn record_activity(&mut self, pending: &PendingOp) {
        if !matches!(pending, PendingOp::Batch(_)) {
            self.idle_limits.expire();
        }
        if let Some(cause) = pending.slow_cause(self.allocator.is_filling()) {
            self.slow.record_cause(cause);
        }
    }

    /// Checks that records other than new entries are admitted now. They may create work for housekeeping.
    pub(super) fn admit(&mut self, class: RecordClass) -> Result<(), Busy> {
        self.idle_limits.expire();
        self.admit_class(class)
    }

    /// Checks that new entries are admitted now. Entries of the consistent core never wait for a segment rewrite.
    #[inline]
    pub(super) fn admit_entries(&self, class: RecordClass, partition: PartitionId) -> Result<(), Busy> {
        self.admit_class(class)?;
        if self.throttles_appends && class == RecordClass::Bulk && partition != PartitionId::CORE {
            return Err(Busy { reason: WalBusyReason::RewriteLagging, room: 0 });
        }
        Ok(())
    }

    #[inline]
    fn admit_class(&self, class: RecordClass) -> Result<(), Busy> {
        match class {
            _ if self.failed => Err(Busy { reason: WalBusyReason::Failed, room: 0 }),
            RecordClass::Bulk if self.is_full() => Err(Busy { reason: WalBusyReason::DiskFull, room: 0 }),
            _ => Ok(()),
        }
    }

    /// Whether a batch of this class may roll to the next segment. Bulk data leaves one prepared segment for control
    /// records and for the next recovery, which needs a segment of its own on a disk that may be full.
    pub(super) fn may_roll(&self, class: RecordClass) -> bool {
        let ready_min = match class {
            // A full or nearly full disk may yield no further spare, so the reserve must remain.
            RecordClass::Bulk if self.is_tight() => 1 + self.space.reserve(),
            RecordClass::Bulk => 2,
            // These entries may turn out to free no space, so one segment is left for votes and the next recovery.
            RecordClass::Reclaim => RESERVED_SEGMENTS,
            RecordClass::Control => 1,
        };
        self.allocator.next.is_some() && self.allocator.ready_count() >= ready_min
    }

    /// Whether there is room for a batch of background work, in this segment or in the next one.
    pub(super) fn has_background_room(&self, roll_class: RecordClass) -> bool {
        self.growing.limit() >= self.options.batch_bytes_max || self.may_roll(roll_class)
    }

    /// The class of records whose purpose is to free space. On a full disk they may use some of the segments that are
    /// reserved for control records.
    pub(super) fn reclaim_class(&self) -> RecordClass {
        if self.is_full() { RecordClass::Reclaim } else { RecordClass::Bulk }
    }

    /// The largest payload, in bytes, with which one entry is guaranteed to fit the growing batch.
    #[inline]
    pub(super) fn room(&self) -> usize {
        if self.is_full() { 0 } else { self.room_for(RecordClass::Bulk) }
    }

    /// The guaranteed room for a class of records in bytes, even while entries are rejected because the disk is full.
    #[inline]
    pub(super) fn room_for(&self, class: RecordClass) -> usize {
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

    /// The number of record bytes that are guaranteed to fit an empty batch, whatever the previous batch held.
    pub(super) fn message_bytes_max(&self) -> usize {
        GrowingBatch::room_when_empty(self.options.batch_bytes_max)
    }

    /// Plans where records go in the growing batch. `span_count` is the number of spans that they may add to the
    /// batch's footer, which lists its contents. An empty batch rolls to the next segment if the active one is full.
    #[inline]
    pub(super) fn plan_records(
        &mut self,
        shapes: impl Iterator<Item = RecordShape> + Clone,
        span_count: usize,
        class: RecordClass,
    ) -> Result<RecordPlacement, Busy> {
        self.plan_with_roll_class(shapes, span_count, class, class)
    }

    /// Like [`Self::plan_records`], but `class` decides only about the reserved space in the batch, and `roll_class`
    /// decides whether the batch may roll to the next segment.
    #[inline]
    pub(super) fn plan_with_roll_class(
        &mut self,
        shapes: impl Iterator<Item = RecordShape> + Clone,
        span_count: usize,
        class: RecordClass,
        roll_class: RecordClass,
    ) -> Result<RecordPlacement, Busy> {
        if let Some(plan) = self.growing.plan(shapes.clone(), span_count, class) {
            return Ok(plan);
        }
        self.plan_in_next_segment(shapes, span_count, class, roll_class)
    }

    fn plan_in_next_segment(
        &mut self,
        shapes: impl Iterator<Item = RecordShape>,
        span_count: usize,
        class: RecordClass,
        roll_class: RecordClass,
    ) -> Result<RecordPlacement, Busy> {
        let mut reason = WalBusyReason::BatchFull;
        if self.growing.is_empty() && self.growing.limit() < self.options.batch_bytes_max {
            if self.may_roll(roll_class) && self.roll() {
                if let Some(plan) = self.growing.plan(shapes, span_count, class) {
                    return Ok(plan);
                }
            } else {
                reason = WalBusyReason::SegmentNotReady;
            }
        }
        self.arbiter.has_blocked_append = self.arbiter.has_background;
        Err(Busy { reason, room: self.room() })
    }

    /// Rolls to the next segment. Returns `false` if that is not ready.
    pub(crate) fn roll(&mut self) -> bool {
        self.idle_limits.expire();
        let Some(next) = self.allocator.roll() else { return false };
        let stored_payload_bytes = self.stats.payload_bytes
            - std::mem::replace(&mut self.payload_bytes_at_roll, self.stats.payload_bytes);
        self.files.update_stats(self.active.base(), |stats| stats.stored_bytes = stored_payload_bytes);
        // The size limit of 0 is a placeholder, which `activate` replaces.
        self.growing.start_at(next.header.start(), 0);
        self.activate(next);
        self.sizing.record_roll(stored_payload_bytes, self.clock.now);
        self.resize_segments();
        true
    }

    /// Adapts the length of new segments to the load. It stays as it is when space is short, because the reserve and
    /// the spares that a rewrite fills must then have that length.
    fn resize_segments(&mut self) {
        let free_bytes = self.space.available_bytes().unwrap_or(u64::MAX);
        let live_bytes = self.files.totals().live_bytes;
        let bytes =
            self.sizing.next_length(self.options.segment_bytes, live_bytes, free_bytes, self.clock.now);
        if bytes != self.options.segment_bytes && !self.disk_pressure().is_short() {
            tracing::debug!(bytes, "the length of new segments changes");
            tidelog_types::Branch::SegmentsResized.mark();
            self.options.segment_bytes = bytes;
            self.allocator.resize(bytes);
        }
    }

    /// The time at which the length of new segments is decided again, if no segment is filled before.
    pub(super) fn resize_at(&self) -> Option<Monotonic> {
        self.sizing.review_at(self.options.segment_bytes)
    }

    pub(super) fn resize_segments_if_due(&mut self) {
        if self.resize_at().is_some_and(|at| self.clock.now >= at) {
            self.resize_segments();
        }
    }

    /// Whether the WAL has so few live and recent records that its segments have the shortest length.
    pub(super) const fn is_light(&self) -> bool {
        self.sizing.is_light(self.options.segment_bytes)
    }

    /// Makes `segment` the active segment.
    fn activate(&mut self, segment: Segment) {
        self.files.add_active(&segment.header);
        self.open_files.insert(segment.base(), segment.file);
        self.active = segment;
        self.reset_batch_limit();
    }

    /// Sets the size limit of the empty growing batch.
    fn reset_batch_limit(&mut self) {
        let lsn = self.growing.lsn;
        let remaining_bytes = self.active.header.end().0 - lsn.0;
        self.growing.start_at(lsn, (remaining_bytes as usize).min(self.options.batch_bytes_max));
    }

    /// Finishes the growing batch, whose header references `checkpoints` (the newest and the older one). The caller
    /// must call [`Self::advance`] next.
    #[inline]
    pub(super) fn freeze(&mut self, checkpoints: (Lsn, Lsn), flags: u32) -> FrozenBatch {
        let identity = BatchIdentity {
            incarnation: self.options.incarnation,
            segment_seq: self.active.header.segment_seq,
            epoch: self.epoch,
            durable: self.durable,
            checkpoints,
            wall: self.clock.wall,
        };
        for partition in self.growing.partitions() {
            if let Some(log) = self.partitions.get_mut(partition) {
                log.last_submitted = log.last.index;
            }
        }
        self.stats.markers += u64::from(flags & FLAG_MARKER != 0);
        let is_needed = self.growing.is_needed();
        let frozen = self.growing.freeze(&identity, self.pointer, flags);
        if is_needed {
            self.end_mark.needed_end = Some(frozen.extent.end());
        }
        frozen
    }

    /// Advances the end of the WAL past the batch that was just finished, and returns the operation that writes it.
    #[inline]
    pub(super) fn advance(&mut self, extent: &BatchExtent, pages: Vec<Bytes>) -> Op {
        self.arbiter.set_has_background(false);
        self.pointer = extent.pointer;
        self.idle_limits.on_batch(extent.end());
        self.files.set_written_end(extent.end());
        self.stats.batches += 1;
        self.stats.records += u64::from(extent.records);
        self.stats.bytes += extent.bytes;
        self.stats.payload_bytes += extent.payload_bytes;
        let op = Op::WriteDurable {
            file: self.active.file,
            offset: extent.pointer.lsn.0 - self.active.base().0,
            data: pages,
        };
        self.reset_batch_limit();
        op
    }

    /// The files without live entries, in LSN order. Only a checkpoint or a read in flight may still need them.
    pub(super) fn unused_files(&self) -> impl Iterator<Item = (Lsn, &SegmentFile)> {
        self.files.unreferenced(self.active.base())
    }

    /// The path of the segment, summary or sorted segment whose base LSN is `base`.
    pub(crate) fn path_of(&self, base: Lsn) -> PathBuf {
        self.options.dir.join(name::file(base))
    }

    /// Closes the least recently used segments if too many are open.
    pub(super) fn close_cold_files(&mut self, io: &mut dyn Io) {
        while let Some(file) = self.open_files.evict(self.active.base()) {
            self.submit(io, PendingOp::CloseFile, Op::CloseFile { file });
        }
    }

    // Disk space.

    /// Whether entries are rejected because there is no space.
    pub(super) const fn is_full(&self) -> bool {
        self.space.is_full()
    }

    /// The pressure on the disk, which decides how eagerly space is reclaimed.
    #[inline]
    pub(super) fn disk_pressure(&self) -> DiskPressure {
        self.space.pressure(&self.options, self.files.bytes())
    }

    /// Whether the free space is less than a full set of prepared segments would take.
    #[inline]
    pub(super) fn is_tight(&self) -> bool {
        self.disk_pressure().is_tight()
    }

    /// The bytes that a segment rewrite may allocate from the file system. It leaves half of the free space for
    /// appends.
    pub(super) fn rewrite_bytes_available(&self) -> u64 {
        match self.space.available_bytes() {
            Some(free_bytes) => (free_bytes / 2).saturating_sub(self.options.batch_bytes_max as u64 / 4),
            None if self.is_tight() => 0,
            None => u64::MAX,
        }
    }

    /// The bytes that an evacuation may copy into the active segment. It leaves half of the room for the checkpoints
    /// that free the evacuated file.
    pub(super) fn evacuation_bytes_available(&self) -> u64 {
        let free_bytes = self.active.header.end().0 - self.growing.lsn.0;
        free_bytes.saturating_sub(self.options.batch_bytes_max as u64) / 2
    }

    /// The state that determines how many spares the allocator maintains.
    pub(super) fn spare_demand(&self) -> SpareDemand {
        SpareDemand {
            is_short: self.disk_pressure().is_short(),
            is_tight: self.is_tight(),
            ready_min: if self.disk_pressure().is_short() { 1 + self.space.reserve() } else { 0 },
            created_max: self.space.is_held_back(&self.options).then(|| self.space.reserve()),
        }
    }

    // Files that cannot be accessed.

    pub(super) fn record_bad_file(&mut self, file: BadFile) {
        // A summary is not in the table, so nothing is marked for it. A segment rewrite scans the segment instead.
        file.base
            .into_iter()
            .for_each(|base| self.files.update_stats(base, |stats| stats.is_inaccessible = true));
        self.bad_files.insert(file, self.clock.now);
        self.idle_limits.expire();
    }

    /// Records the file at `base` as inaccessible if opening or reading it failed with an access error.
    pub(super) fn record_read_result(&mut self, base: Lsn, result: &Result<Output, IoError>) {
        if let Err(error) = result
            && is_access_error(error)
            && !self.failed
        {
            self.record_bad_file(BadFile::unreadable(self.path_of(base), base, error.clone()));
        }
    }

    pub(super) fn retry_bad_file(&mut self, io: &mut dyn Io) {
        if let Some(op) = self.bad_files.begin_retry(self.clock.now) {
            self.submit(io, PendingOp::RetryBadFile, op);
        }
    }

    pub(super) fn on_bad_file_retried(&mut self, io: &mut dyn Io, result: &Result<Output, IoError>) {
        if let Ok(Output::Opened { file, .. }) = *result {
            self.submit(io, PendingOp::CloseFile, Op::CloseFile { file });
        }
        let has_succeeded = result.as_ref().err().is_none_or(|error| error.kind == IoErrorKind::NotFound);
        if let Some(file) = self.bad_files.end_retry(has_succeeded) {
            tracing::info!(file = %file.path.display(), "the file is accessible again, or was deleted");
            file.base
                .into_iter()
                .for_each(|base| self.files.update_stats(base, |stats| stats.is_inaccessible = false));
        }
    }

    // Copies of existing entries, and repeated control records.

    /// Puts copies of entries into the growing batch, after their own `Moved` marker. Returns `false` if there is no
    /// room for them.
    pub(super) fn put_moved_entries(&mut self, records: &[(RecordHeader, Bytes)]) -> bool {
        let marker = self.moved_marker(records.len());
        let shapes =
            std::iter::once(RecordShape::of(&marker)).chain(records.iter().map(|(h, _)| RecordShape::of(h)));
        let Ok(plan) = self.plan_records(shapes, 1 + records.len(), RecordClass::Bulk) else {
            return false;
        };
        self.growing.apply_plan(plan);
        self.growing.put_control(&marker);
        for (header, encoded) in records {
            self.put_moved(header, encoded);
        }
        true
    }

    /// The `Moved` marker, which tells replay that the next `count` records are copies of existing entries.
    pub(crate) fn moved_marker(&self, count: usize) -> RecordHeader {
        RecordHeader {
            index: Index(count as u64),
            cluster: self.options.cluster_tag,
            ..RecordHeader::new(RecordKind::Moved, PartitionId(0))
        }
    }

    /// Puts one copy into the growing batch. Its marker must be there already.
    pub(crate) fn put_moved(&mut self, header: &RecordHeader, encoded: &[u8]) {
        let offset = self.growing.put_encoded(encoded, RecordShape::of(header));
        self.growing.exclude_from_payload(header.payload_len as usize);
        let lsn = self.growing.lsn;
        let log = self.partitions.get_or_create(header.partition);
        log.relocate(header, lsn.plus(offset as u64), lsn, &mut self.files);
        // Copies and new entries never share a footer span, because a corrupt batch is replayed from its spans.
        // `(0, 0)` means that the partition has no span that its next record may extend.
        log.footer_span = (0, 0);
        let partition = header.partition;
        let generation = header.generation;
        let index = header.index;
        let span = EntrySpan { partition, generation, index, offset, kind: header.kind };
        self.growing.add_entry_span(log, &span);
        log.footer_span = (0, 0);
        self.stats.moved_records += 1;
        self.stats.moved_bytes += encoded.len() as u64;
    }

    /// Control records that repeat a partition's hard state, snapshot mark and low-water mark.
    pub(crate) fn state_records(&self, partition: PartitionId) -> Vec<RecordHeader> {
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

/// Iterates over records that have been verified already, as (header, entire encoded record).
pub(super) fn records_in(bytes: &[u8]) -> impl Iterator<Item = (RecordHeader, &[u8])> {
    record::records(bytes).map_while(|item| {
        let (offset, header, _) = item.ok()?;
        Some((header, bytes.get(offset..offset + header.record_bytes())?))
    })
}
