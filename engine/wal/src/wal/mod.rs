//! One shard's running WAL: sequencing, group commit, durability, sync markers and failure.
//!
//! Records go into the growing batch. [`Wal::flush`] submits it as one durable write when fewer batches are in flight
//! than allowed. A batch is reported durable after all batches before it. An error in a batch's write, or a device
//! error while segments are prepared, fails the WAL: nothing more is reported until it is reopened.
//!
//! [`Wal`] has the public calls and the order of a turn. Its core (`wal_core`) is the state that all parts
//! need. Each other mechanism has its own private state and is handed the core: reads (`read`), checkpoints,
//! summaries, sorting and reclaiming (`background`), scrubbing (`scrub`). `housekeeping` runs them when they have work.

pub(crate) mod append;
pub(crate) mod background;
mod bad_files;
pub(crate) mod disk_pressure;
pub(crate) mod epoch;
pub(crate) mod hints;
mod housekeeping;
mod idle_limits;
mod last_checkpoint;
pub(crate) mod operations;
pub(crate) mod read;
pub(crate) mod scrub;
pub(crate) mod slow;
pub(crate) mod space;
pub(crate) mod wal_core;
pub(crate) mod writes;

pub use bad_files::BadFile;
pub use scrub::ScrubStats;
pub use slow::{SlowBatchStats, SlowCause};

use crate::batch::builder::GrowingBatch;
use crate::batch::frozen::{BatchExtent, BatchLink, FrozenBatch, OffsetPieces};
use crate::batch::layout::RecordClass;
use crate::error::WalError;
use crate::event::{CloseOutcome, Stats, WalEvent};
use crate::format::FLAG_MARKER;
use crate::options::Options;
use crate::segment::allocator::{JobOutcome, Segment, SegmentAllocator};
use crate::segment::file_writer::FileWriter;
use background::checkpoint::Checkpoints;
use background::reclaim;
use background::sort::Sorter;
use background::summary::Summaries;
use core::time::Duration;
use hints::Hints;
use operations::PendingOp;
use read::reader::WalReader;
use scrub::Scrubber;
use tidelog_io::{Completion, FileId, Io, IoError, IoErrorKind, Op, Output, Wait};
use tidelog_types::{Clock, Generation, Index, Monotonic, PartitionId, Position};
use wal_core::WalCore;

/// The retry delay of a sync marker that found no room.
const MARKER_RETRY: Duration = Duration::from_millis(100);
/// The time for which closing waits for abandoned reads.
const READS_WAIT_MAX: Duration = Duration::from_secs(1);
/// Maximum wake-ups without a completion that [`Wal::close`] tolerates.
const SPURIOUS_MAX: u32 = 10_000;

/// A callback that appends the shard's saved state of a partition.
type SaveCallback<'s> = dyn FnMut(PartitionId, &mut Vec<u8>) + 's;

/// One shard's write-ahead log.
#[derive(Debug)]
pub struct Wal {
    core: WalCore,
    hints: Hints,
    reader: WalReader,
    checkpoints: Checkpoints,
    summaries: Summaries,
    sorter: Sorter,
    scrubber: Scrubber,
    /// Whether everything before the end is proven.
    proven: bool,
    /// The time at which an idle WAL writes a sync marker.
    marker_at: Monotonic,
}

impl Wal {
    /// A WAL about to be written at the start of `active`.
    pub(crate) fn new(
        options: Options,
        epoch: u64,
        growing: GrowingBatch,
        active: Segment,
        segments: SegmentAllocator,
        link: BatchLink,
        clock: Clock,
    ) -> Wal {
        let writer = || FileWriter::new(options.dir.clone(), segments.pool());
        Wal {
            hints: Hints::new(clock.now),
            reader: WalReader::new(options.cache_bytes_max),
            checkpoints: Checkpoints::default(),
            summaries: Summaries::new(writer()),
            sorter: Sorter::new(writer(), clock.now),
            scrubber: Scrubber::new(clock.now),
            proven: false,
            marker_at: clock.now,
            core: WalCore::new(options, epoch, growing, active, segments, link, clock),
        }
    }

    /// Submits the growing batch if fewer than `in_flight_max` are in flight. Called
    /// at the end of every turn.
    #[inline]
    pub fn flush(&mut self, io: &mut dyn Io) {
        self.flush_or_save(io, None);
    }

    /// Like [`Self::flush`], and begins a checkpoint if one is due. `save` appends a partition's state, which
    /// [`crate::Replay::checkpoint`] later receives. That state must reflect exactly what this WAL has been given, so
    /// no partition may have steps that it has not submitted.
    #[inline]
    pub fn flush_saving(&mut self, io: &mut dyn Io, save: &mut dyn FnMut(PartitionId, &mut Vec<u8>)) {
        self.flush_or_save(io, Some(save));
    }

    #[inline]
    fn flush_or_save(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
        self.core.clock = io.clock();
        let now = self.core.clock.now;
        if self.is_ready() {
            if now >= self.hints.next_at() {
                self.hints.put(&mut self.core);
            }
            self.submit(io, 0);
        }
        if self.core.idle_limits.is_over(now) {
            self.keep_house(io, save);
        } else if cfg!(debug_assertions) {
            self.check_rest(io, save);
        }
        if !self.core.is_idle() && !self.core.failed {
            if !self.core.growing.is_empty() {
                self.core.writes.note_growing(now);
            }
            self.core.slow.note_turn(now, io.moment());
        }
    }

    /// Whether fewer batches are in flight than allowed.
    #[inline]
    pub fn may_submit(&self) -> bool {
        self.core.writes.len() < self.core.options.in_flight_max
    }

    /// The partition's last index in a submitted batch. Entries up to it may be sent to peers.
    #[inline]
    pub fn sequenced(&self, partition: PartitionId) -> Index {
        self.core.sequenced(partition)
    }

    /// The partition's last entry, sequenced or not.
    pub fn last(&self, partition: PartitionId) -> Position {
        self.core.last(partition)
    }

    /// The partition's first readable index. A new low-water mark shows here before it is durable.
    pub fn low_water(&self, partition: PartitionId) -> Index {
        self.core.partitions.get(partition).map_or(Index::ZERO, |log| log.low_water)
    }

    /// The generation of an entry, or zero for index 0. Returns `None` above the last entry.
    pub fn generation_at(&self, partition: PartitionId, index: Index) -> Option<Generation> {
        match self.core.partitions.get(partition) {
            Some(log) => log.generation_at(index),
            None => (index == Index::ZERO).then_some(Generation::ZERO),
        }
    }

    /// The position at which each generation of the partition's entries begins, in ascending order.
    pub fn generations(&self, partition: PartitionId) -> Vec<Position> {
        self.core.partitions.get(partition).map(|log| log.generations()).unwrap_or_default()
    }

    /// The file of the segment that is written.
    #[inline]
    pub const fn active_file(&self) -> FileId {
        self.core.active.file
    }

    /// The current epoch.
    pub const fn epoch(&self) -> u64 {
        self.core.epoch
    }

    /// Whether no operation of this log is in flight any more.
    pub fn is_drained(&self) -> bool {
        self.core.operations.is_empty()
    }

    /// The time since which the oldest record that is not durable has waited. This reveals a disk that stalls without
    /// an error, or is so slow that a batch grows for long while the previous one is written.
    #[inline]
    pub fn writing_since(&self) -> Option<Monotonic> {
        self.core.writes.waits_since()
    }

    /// Whether [`Self::flush`] would submit a batch.
    #[inline]
    pub fn is_ready(&self) -> bool {
        !self.core.growing.is_empty() && self.may_submit() && !self.core.failed
    }

    /// Bytes of records that the next batch holds so far.
    #[inline]
    pub fn growing_bytes(&self) -> usize {
        self.core.growing.bytes()
    }

    /// Bytes of submitted batches since this opening.
    pub const fn written_bytes(&self) -> u64 {
        self.core.stats.bytes
    }

    /// The duration of the last completed batch write, from submission to completion.
    pub const fn last_write(&self) -> Duration {
        self.core.writes.last()
    }

    /// The number of completed durable writes. When it rises, [`Self::last_write`] has a new duration.
    pub const fn writes(&self) -> u64 {
        self.core.stats.syncs
    }

    /// Counters and gauges.
    #[inline]
    pub fn stats(&self) -> Stats {
        let ((segments, sorted_files), totals) = (self.core.files.counts(), self.core.files.totals());
        Stats {
            segments,
            sorted_files,
            is_passing: self.sorter.is_passing(),
            live_bytes: totals.live,
            garbage_bytes: totals.garbage,
            unsorted_bytes: totals.unsorted,
            spares: self.core.segments.ready(),
            in_flight: self.core.writes.len(),
            reads: self.reader.in_flight(),
            cache_bytes: self.reader.cached_bytes(),
            ..self.core.stats
        }
    }

    /// The slow batches since this opening, by their likely cause.
    pub fn slow_batches(&self) -> impl Iterator<Item = (SlowCause, SlowBatchStats)> {
        self.core.slow.counts()
    }

    /// The findings of scrubbing.
    pub fn scrubbed(&self) -> &ScrubStats {
        self.scrubber.stats()
    }

    /// Handles a completion of this WAL. Completions from an earlier opening are ignored.
    pub fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<WalEvent>) {
        self.core.clock = io.clock();
        let result = completion.result;
        if let Some(pending) = self.core.operations.end(completion.tag.value) {
            self.core.note_work(&pending);
            match pending {
                PendingOp::Batch(seq) => self.written(seq, result.map(|_| ()), events),
                PendingOp::Making => self.made(io, result),
                PendingOp::Read(job) => {
                    self.core.note_read(job.base, &result);
                    let (reader, cx) = &mut self.reads(io);
                    reader.read_done(cx, *job, result);
                    reader.resume_reads(cx);
                }
                PendingOp::OpenForRead(job) => {
                    self.core.note_read(job.base, &result);
                    let (reader, cx) = &mut self.reads(io);
                    reader.opened_for_read(cx, *job, result);
                    reader.resume_reads(cx);
                }
                PendingOp::ReadExtent(read, extent) => {
                    let (reader, cx) = &mut self.reads(io);
                    reader.extent_read(cx, read, extent, result);
                    reader.resume_reads(cx);
                }
                PendingOp::WriteSummary => {
                    let written = self.summaries.written(&mut self.core, io, result);
                    self.check_written(written);
                }
                PendingOp::WriteSorted => {
                    let written = self.sorter.written(&mut self.core, io, result);
                    self.check_written(written);
                }
                PendingOp::Verify => {
                    if self.checkpoints.verified(&mut self.core, io, result) {
                        // A batch has to name the checkpoint, also if there is no traffic.
                        (self.proven, self.marker_at) = (false, self.marker_time());
                    }
                }
                PendingOp::OpenHeader => self.scrubber.header_opened(&mut self.core, io, result),
                PendingOp::WriteHeader => self.scrubber.header_written(&mut self.core, io, result),
                PendingOp::Check(file) => self.checked(file, result),
                PendingOp::Retry => self.core.bad_file_retried(io, &result),
                PendingOp::Closing => {}
            }
        }
        if !self.core.events.is_empty() {
            events.append(&mut self.core.events);
        }
    }

    #[cold]
    fn check_written(&mut self, written: Result<(), WalError>) {
        if let Err(error) = written
            && !self.core.failed
        {
            self.fail(error);
        }
    }

    /// Checks that the active segment was not deleted, at most once a second. The kernel would go on accepting writes and
    /// syncs for it. Each batch calls this; the owner of an idle WAL may do so too.
    #[inline]
    pub fn check_segment(&mut self, io: &mut dyn Io) {
        const EVERY: Duration = Duration::from_secs(1);
        let core = &mut self.core;
        if !core.failed && core.checked_at.take_if(|at| core.clock.now >= at.after(EVERY)).is_some() {
            let file = core.active.file;
            core.submit(io, PendingOp::Check(file), Op::Locate { file });
        }
    }

    #[cold]
    fn checked(&mut self, file: FileId, result: Result<Output, IoError>) {
        self.core.checked_at = Some(self.core.clock.now);
        // The WAL itself may have removed a segment that is no longer active.
        if let Err(error) = result
            && error.kind == IoErrorKind::NotFound
            && file == self.core.active.file
            && !self.core.failed
        {
            self.fail(WalError {
                file: self.core.active.path.clone(),
                offset: 0,
                what: WalError::CHECK,
                error,
            });
        }
    }

    /// Runs the timers for sync markers, hints and retries.
    #[inline]
    pub fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<WalEvent>) {
        self.core.clock = io.clock();
        if self.needs_attention() || self.marker_is_due() {
            self.run_timers(io, events);
        }
    }

    /// Whether housekeeping does not rest, or events wait.
    #[inline]
    fn needs_attention(&self) -> bool {
        self.core.idle_limits.is_over(self.core.clock.now) || !self.core.events.is_empty()
    }

    #[cold]
    fn run_timers(&mut self, io: &mut dyn Io, events: &mut Vec<WalEvent>) {
        if !self.core.failed {
            if self.marker_is_due() {
                self.write_marker(io);
            }
            self.update_fullness();
            self.reclaim_files();
            self.make_segments(io);
        }
        events.append(&mut self.core.events);
    }

    /// The time of the next sync marker. Between two batches of a busy WAL, hints wait for the next batch.
    #[inline]
    fn marker_deadline(&self) -> Option<Monotonic> {
        match () {
            () if !self.core.is_idle() => None,
            () if !self.proven => Some(self.marker_at),
            () => (!self.hints.is_empty()).then(|| self.hints.next_at().max(self.marker_at)),
        }
    }

    #[inline]
    fn marker_is_due(&self) -> bool {
        self.marker_deadline().is_some_and(|at| self.core.clock.now >= at)
    }

    /// The time at which [`Self::tick`] should be called next.
    #[inline]
    pub fn deadline(&self) -> Option<Monotonic> {
        if self.needs_attention() {
            return self.find_deadline();
        }
        let deadline = match self.core.is_idle() {
            true => Monotonic::earliest([self.marker_deadline(), self.core.idle_limits.idle_deadline]),
            false => self.core.idle_limits.busy_deadline,
        };
        debug_assert_eq!(deadline, self.find_deadline(), "a rest keeps the deadline");
        deadline
    }

    /// Whether a failed WAL has nothing in flight that [`Self::close`] would wait for. A shard polls this, so that it
    /// can serve clients and peers while the disk is slow. `failed_at` is the start of its wait; reads are abandoned
    /// after a while.
    pub fn has_ended(&self, failed_at: Monotonic, now: Monotonic) -> bool {
        let operations = &self.core.operations;
        operations.is_empty() || operations.are_reads() && now >= Self::gives_up_reads_at(failed_at)
    }

    /// The time at which a failed WAL abandons its unfinished reads.
    pub fn gives_up_reads_at(failed_at: Monotonic) -> Monotonic {
        failed_at.after(READS_WAIT_MAX)
    }

    /// Writes what is left and a sync marker, and waits for everything in flight. A failed WAL only waits.
    pub fn close(&mut self, io: &mut dyn Io) -> CloseOutcome {
        self.close_until(io, None)
    }

    /// Like [`Self::close`], but waits only until `until`. [`CloseOutcome::unfinished`] counts the operations that the disk
    /// has not finished by then.
    pub fn close_until(&mut self, io: &mut dyn Io, until: Option<Monotonic>) -> CloseOutcome {
        let mut closed = CloseOutcome { events: Vec::new(), others: Vec::new(), unfinished: 0 };
        loop {
            self.core.clock = io.clock();
            if !self.core.failed {
                if self.core.writes.is_empty() && !self.core.growing.is_empty() {
                    self.hints.put(&mut self.core);
                    self.submit(io, 0);
                } else if self.core.is_idle()
                    && (!self.proven || !self.hints.is_empty())
                    && !self.write_marker(io)
                {
                    break; // no room for a sync marker: the last batch stays unproven, which is safe
                }
            }
            let busy = !self.core.failed && !self.core.is_idle();
            if !busy || !self.wait(io, &mut closed, until) {
                break;
            }
        }
        self.core.stop();
        // Writes are waited for, but reads only briefly, because their results are no longer needed. A read's buffer
        // belongs to the ring until it ends, and no later epoch reuses its token.
        let reads_until = io.clock().now.after(READS_WAIT_MAX);
        while !self.core.operations.is_empty() {
            let more = match self.core.operations.are_reads() {
                true => self.wait_until(io, &mut closed, reads_until),
                false => self.wait(io, &mut closed, until),
            };
            if !more {
                break;
            }
        }
        closed.unfinished = self.core.operations.changes();
        if until.is_some() && closed.unfinished > 0 {
            return closed;
        }
        if let Some(reads) = self.core.operations.abandon_reads() {
            tracing::warn!(reads, "reads that do not end are left to the disk");
        }
        let mut files = self.core.open.close_all();
        files.extend(self.core.segments.files().chain(self.summaries.files()).chain(self.sorter.files()));
        for file in files {
            self.core.submit(io, PendingOp::Closing, Op::CloseFile { file });
        }
        // A file that is still read is closed when that ends.
        let until = io.clock().now.after(READS_WAIT_MAX);
        while !self.core.operations.is_empty() && self.wait_until(io, &mut closed, until) {}
        self.core.operations.clear();
        closed
    }

    /// Waits for a completion. Returns `false` if none came before `until`.
    fn wait_until(&mut self, io: &mut dyn Io, closed: &mut CloseOutcome, until: Monotonic) -> bool {
        let mut got = Vec::new();
        while io.poll(Wait::Until(until), &mut got) == 0 {
            if io.clock().now >= until {
                return false;
            }
        }
        self.absorb_completions(io, closed, got);
        true
    }

    fn wait(&mut self, io: &mut dyn Io, closed: &mut CloseOutcome, until: Option<Monotonic>) -> bool {
        if let Some(until) = until {
            return self.wait_until(io, closed, until);
        }
        let mut got = Vec::new();
        let mut spurious = 0;
        while io.poll(Wait::Forever, &mut got) == 0 {
            spurious += 1;
            if spurious > SPURIOUS_MAX {
                return false;
            }
        }
        self.absorb_completions(io, closed, got);
        true
    }

    fn absorb_completions(&mut self, io: &mut dyn Io, closed: &mut CloseOutcome, got: Vec<Completion>) {
        for completion in got {
            if self.core.operations.has(completion.tag.value)
                && completion.tag.class == tidelog_io::IoClass::Wal
            {
                self.complete(io, completion, &mut closed.events);
            } else {
                closed.others.push(completion);
            }
        }
    }

    /// Finishes the growing batch of an opening; returns it with its write.
    pub(crate) fn freeze(&mut self, flags: u32) -> (BatchExtent, Op) {
        let frozen = self.core.freeze(self.checkpoints.named(), flags);
        (frozen.extent, self.register(&frozen.extent, frozen.pages, frozen.pieces))
    }

    /// Makes the batch that was just finished the WAL's last one, and returns its write.
    #[inline(always)]
    fn register(&mut self, frozen: &BatchExtent, pages: Vec<bytes::Bytes>, pieces: OffsetPieces) -> Op {
        self.checkpoints.note_named(self.checkpoints.named(), frozen.link, &self.core.active);
        self.reader.keep(frozen, pieces, self.core.durable, self.core.clock.now);
        self.core.advance(frozen, pages)
    }

    fn submit(&mut self, io: &mut dyn Io, flags: u32) {
        let FrozenBatch { extent, pages, pieces, tickets } =
            self.core.freeze(self.checkpoints.named(), flags);
        let op = self.register(&extent, pages, pieces);
        let (seq, bytes, now) = (extent.link.seq, extent.bytes, self.core.clock.now);
        if self.core.writes.submitted(&extent, tickets, now) {
            self.sorter.note_traffic(bytes, now);
        }
        self.proven = flags & FLAG_MARKER != 0;
        self.check_segment(io);
        self.core.submit(io, PendingOp::Batch(seq), op);
        if self.reader.has_waiting() {
            let (reader, cx) = &mut self.reads(io);
            reader.resume_reads(cx);
        }
    }

    /// Writes a batch that is empty or holds only hints, to prove the batches before it. Returns `false` if there is no
    /// room for it.
    fn write_marker(&mut self, io: &mut dyn Io) -> bool {
        self.hints.put(&mut self.core);
        // A marker may use the segments reserved for later openings only if it names a checkpoint that frees a segment.
        let core = &mut self.core;
        let makes_room = core.is_full() && reclaim::waits_for_names(core, &self.checkpoints);
        let class = if core.is_tight() && !makes_room { RecordClass::Bulk } else { RecordClass::Control };
        let rolls = core.may_roll(class);
        if core.growing.is_empty() && !core.growing.takes_marker() && !(rolls && core.roll()) {
            self.marker_at = core.clock.now.after(MARKER_RETRY);
            return false;
        }
        self.submit(io, FLAG_MARKER);
        true
    }

    /// The time of the sync marker if the WAL stays idle from now on.
    fn marker_time(&self) -> Monotonic {
        self.core.clock.now.after(self.core.options.marker_after)
    }

    fn make_segments(&mut self, io: &mut dyn Io) {
        if let Some(op) = self.core.segments.operation(self.core.clock.now) {
            self.core.submit(io, PendingOp::Making, op);
        }
    }

    #[cold]
    fn made(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        let core = &mut self.core;
        if core.failed {
            if let Ok(Output::Opened { file, .. }) = result {
                core.submit(io, PendingOp::Closing, Op::CloseFile { file });
            }
            return;
        }
        match core.segments.done(result, core.clock.now) {
            JobOutcome::On => {}
            JobOutcome::NoSpace(error) => {
                if core.space.note_exhausted() {
                    tracing::warn!(dir = %core.options.dir.display(), %error, "no space for a spare segment");
                }
            }
            JobOutcome::Undeletable(path, error) => core.note_bad_file(BadFile::undeletable(path, error)),
            JobOutcome::Failed(error) => return self.fail(error),
        }
        core.space.deduct(core.segments.taken());
        self.update_fullness();
        self.make_segments(io);
    }

    fn written(&mut self, seq: u64, result: Result<(), IoError>, events: &mut Vec<WalEvent>) {
        let core = &mut self.core;
        if core.failed {
            return;
        }
        if let Err(mut error) = result {
            let Some(lsn) = core.writes.position(seq) else { return };
            // A short write means a full disk if the file system reports almost no free space.
            let scarce = core.space.is_below(core.options.segment_bytes);
            if error.kind == IoErrorKind::ShortWrite && scarce {
                error.kind = IoErrorKind::NoSpace;
            }
            let base = core.files.holding(lsn).map_or(lsn, |(base, _)| base);
            let file = core.path_of(base);
            return self.fail(WalError { file, offset: lsn.0 - base.0, what: "writing a batch", error });
        }
        if !core.writes.succeeded(seq, core.clock.now) {
            return;
        }
        core.stats.syncs += 1;
        while let Some(batch) = core.writes.next_durable() {
            assert!(batch.end > core.durable, "batches become durable in order");
            core.durable = batch.end;
            core.durable_seq = batch.seq;
            core.slow.end(batch.begun, core.clock.now);
            if !batch.tickets.is_empty() {
                core.reported_seq = batch.seq;
            }
            events.extend(
                batch.tickets.iter().map(|&(partition, ticket)| WalEvent::Durable { partition, ticket }),
            );
            core.growing.recycle(batch.tickets);
        }
        core.segments.note_durable(core.durable);
        if !core.has_background_room(RecordClass::Bulk) && !core.is_tight() {
            core.slow.note_no_segment();
        }
        if self.core.is_idle() {
            self.marker_at = self.marker_time();
        }
    }

    #[cold]
    fn fail(&mut self, error: WalError) {
        if error.error.kind == IoErrorKind::NoSpace {
            tracing::warn!(%error, "no space for a batch: what of it is on the disk is not known, so the WAL is opened again");
        } else {
            tracing::error!(%error, "the WAL has failed");
        }
        self.core.stop();
        self.core.writes.clear();
        self.core.events.push(WalEvent::Failed { error });
    }
}
