//! The running WAL of one shard: sequencing, group commit, durability, sync markers and failure handling.
//!
//! Records go into the growing batch, which [`Wal::flush`] submits as one durable write whenever fewer batches are in
//! flight than allowed. A batch is reported durable only after all batches before it. Each batch header records how far
//! the WAL was durable, so that recovery can tell corruption from a torn write. An idle WAL writes a sync marker to
//! record this for its last batch.
//!
//! A caller tags each append with a ticket, which the WAL reports back once the batch is durable. *Hints* are records
//! of the partitions' high-water marks, which are added to batches periodically.
//!
//! An error in a batch's write, or a device error while segments are prepared, fails the WAL: nothing more is reported
//! until it is reopened.
//!
//! [`Wal`] has the public API and determines the order of the work in each event-loop tick. The module `shared_state`
//! has the state that all components need. Every other component has its own private state and is passed the shared
//! state: reads (`read`); checkpoints, summaries, segment rewrites and space reclamation (`background`); and scrubbing
//! (`scrub`). `housekeeping` runs them when they have work.

pub(crate) mod append;
pub(crate) mod background;
mod bad_files;
mod disk_api;
pub(crate) mod disk_pressure;
pub(crate) mod hints;
mod housekeeping;
mod idle_limits;
pub(crate) mod operations;
pub(crate) mod read;
pub(crate) mod scrub;
pub(crate) mod shared_state;
mod shutdown_checkpoint;
pub(crate) mod slow;
pub(crate) mod space;
pub(crate) mod writes;

pub use bad_files::BadFile;
pub use scrub::ScrubStats;
pub use slow::{SlowBatchStats, SlowCause};

use crate::batch::builder::GrowingBatch;
use crate::batch::frozen::{BatchExtent, BatchPointer, FrozenBatch, OffsetBuffers};
use crate::batch::layout::RecordClass;
use crate::error::WalError;
use crate::event::{CloseOutcome, Stats, WalEvent};
use crate::format::FLAG_MARKER;
use crate::options::Options;
use crate::segment::allocator::{JobOutcome, Segment, SegmentAllocator};
use crate::segment::file_writer::FileWriter;
use background::checkpoint::Checkpoints;
use background::reclaim;
use background::rewrite::Rewriter;
use background::summary::Summaries;
use core::time::Duration;
use hints::Hints;
use operations::PendingOp;
use read::reader::WalReader;
use scrub::Scrubber;
use shared_state::SharedState;
use tidelog_io::{Completion, FileId, Io, IoError, IoErrorKind, Op, Output, Wait};
use tidelog_types::{Clock, Generation, Index, Monotonic, PartitionId, Position};

/// The delay before a sync marker is retried after it found no room.
const MARKER_RETRY_DELAY: Duration = Duration::from_millis(100);
/// How long closing waits for reads in flight before it abandons them.
const READS_WAIT_MAX: Duration = Duration::from_secs(1);
/// The maximum number of wake-ups without a completion that [`Wal::close`] tolerates.
const SPURIOUS_WAKEUPS_MAX: u32 = 10_000;

/// The header flags of an ordinary batch, as opposed to a sync marker.
const NO_FLAGS: u32 = 0;

/// A callback that appends a partition's replica state to a checkpoint buffer.
type SaveCallback<'s> = dyn FnMut(PartitionId, &mut Vec<u8>) + 's;

/// One shard's write-ahead log.
// Outside this module, only recovery's `EpochWriter` uses the fields that are visible to the crate.
#[derive(Debug)]
pub struct Wal {
    pub(crate) shared: SharedState,
    hints: Hints,
    reader: WalReader,
    pub(crate) checkpoints: Checkpoints,
    summaries: Summaries,
    rewriter: Rewriter,
    scrubber: Scrubber,
    /// Whether the WAL already records that all its data is durable, so that no sync marker is needed.
    pub(crate) is_tail_confirmed: bool,
    /// The time at which an idle WAL writes a sync marker.
    marker_at: Monotonic,
}

impl Wal {
    /// Creates a WAL that writes from the start of the segment `active`.
    pub(crate) fn new(
        options: Options,
        epoch: u64,
        growing: GrowingBatch,
        active: Segment,
        allocator: SegmentAllocator,
        pointer: BatchPointer,
        clock: Clock,
    ) -> Wal {
        let writer = || FileWriter::new(options.dir.clone(), allocator.pool());
        Wal {
            hints: Hints::new(clock.now),
            reader: WalReader::new(options.cache_bytes_max),
            checkpoints: Checkpoints::default(),
            summaries: Summaries::new(writer()),
            rewriter: Rewriter::new(writer(), clock.now),
            scrubber: Scrubber::new(clock.now),
            is_tail_confirmed: false,
            marker_at: clock.now,
            shared: SharedState::new(options, epoch, growing, active, allocator, pointer, clock),
        }
    }

    /// Submits the growing batch if fewer than `in_flight_max` batches are in flight. Call this at the end of every
    /// event-loop tick.
    #[inline]
    pub fn flush(&mut self, io: &mut dyn Io) {
        self.flush_inner(io, None);
    }

    /// Like [`Self::flush`], but also starts a checkpoint if one is due. `save` appends a partition's state, which
    /// [`crate::Replay::checkpoint`] later receives. That state must reflect exactly what has been appended to this
    /// WAL, so no partition may have writes that it has not submitted yet.
    #[inline]
    pub fn flush_with_checkpoint(
        &mut self,
        io: &mut dyn Io,
        save: &mut dyn FnMut(PartitionId, &mut Vec<u8>),
    ) {
        self.flush_inner(io, Some(save));
    }

    #[inline]
    fn flush_inner(&mut self, io: &mut dyn Io, save: Option<&mut SaveCallback<'_>>) {
        self.shared.clock = io.clock();
        let now = self.shared.clock.now;
        if self.is_ready() {
            if now >= self.hints.next_at() {
                self.hints.append_share(&mut self.shared);
            }
            self.submit(io, NO_FLAGS);
        }
        if self.shared.idle_limits.has_expired(now) {
            self.run_housekeeping(io, save);
        } else if cfg!(debug_assertions) {
            self.assert_housekeeping_idle(io, save);
        }
        if !self.shared.is_idle() && !self.shared.failed {
            if !self.shared.growing.is_empty() {
                self.shared.writes.mark_growing(now);
            }
            self.shared.slow.record_tick(now, io.precise_now());
        }
    }

    /// Whether fewer batches are in flight than allowed.
    #[inline]
    pub fn may_submit(&self) -> bool {
        self.shared.writes.len() < self.shared.options.in_flight_max
    }

    /// The partition's last entry that can be read, and therefore sent to peers. That is its last entry in a submitted
    /// batch, or its very last entry while a write [is overdue](Self::is_overdue).
    #[inline]
    pub fn readable(&self, partition: PartitionId) -> Index {
        self.shared.readable(partition)
    }

    /// The time at which the oldest write in flight will have taken clearly longer than is typical. A caller that
    /// replicates entries then calls [`Self::mark_overdue`].
    #[inline]
    pub fn overdue_at(&self) -> Option<Monotonic> {
        self.shared.writes.overdue_at()
    }

    /// Makes the entries of the growing batch readable, including those that are appended later, so that they need not
    /// wait for the write in flight. Returns the partitions that have writes which are not durable, possibly with
    /// duplicates.
    pub fn mark_overdue(&mut self) -> Vec<PartitionId> {
        tidelog_types::Branch::WriteOverdue.mark();
        self.shared.writes.set_overdue(true);
        self.shared.writes.partitions().chain(self.shared.growing.partitions()).collect()
    }

    /// Whether [`Self::mark_overdue`] was called, and the WAL has neither submitted a batch nor become idle since.
    #[inline]
    pub const fn is_overdue(&self) -> bool {
        self.shared.writes.is_overdue()
    }

    /// The partition's last entry, whether or not its batch has been submitted.
    pub fn last(&self, partition: PartitionId) -> Position {
        self.shared.last(partition)
    }

    /// The partition's first readable index. A new low-water mark is visible here before it is durable.
    pub fn low_water(&self, partition: PartitionId) -> Index {
        self.shared.partitions.get(partition).map_or(Index::ZERO, |log| log.low_water)
    }

    /// The generation of an entry, or zero for index 0. Returns `None` above the last entry.
    pub fn generation_at(&self, partition: PartitionId, index: Index) -> Option<Generation> {
        match self.shared.partitions.get(partition) {
            Some(log) => log.generation_at(index),
            None => (index == Index::ZERO).then_some(Generation::ZERO),
        }
    }

    /// The position at which each generation of the partition's entries begins, in ascending order.
    pub fn generations(&self, partition: PartitionId) -> Vec<Position> {
        self.shared.partitions.get(partition).map(|log| log.generations()).unwrap_or_default()
    }

    /// The file of the active segment, to which batches are written.
    #[inline]
    pub const fn active_file(&self) -> FileId {
        self.shared.active.file
    }

    /// The current WAL epoch, which increases each time the WAL is opened.
    pub const fn epoch(&self) -> u64 {
        self.shared.epoch
    }

    /// Whether this WAL has no I/O operation in flight.
    pub fn is_drained(&self) -> bool {
        self.shared.operations.is_empty()
    }

    /// The time since which the oldest record that is not yet durable has been waiting. This reveals a disk that stalls
    /// without an error, or is so slow that a batch grows for a long time while the previous one is written.
    #[inline]
    pub fn writing_since(&self) -> Option<Monotonic> {
        self.shared.writes.waiting_since()
    }

    /// Whether [`Self::flush`] would submit a batch.
    #[inline]
    pub fn is_ready(&self) -> bool {
        !self.shared.growing.is_empty() && self.may_submit() && !self.shared.failed
    }

    /// The size of the records in the growing batch so far, in bytes.
    #[inline]
    pub fn growing_bytes(&self) -> usize {
        self.shared.growing.bytes()
    }

    /// The total size of the batches submitted since the WAL was opened, in bytes.
    pub const fn written_bytes(&self) -> u64 {
        self.shared.stats.bytes
    }

    /// The duration of the last completed batch write, from submission to completion.
    pub const fn last_write_duration(&self) -> Duration {
        self.shared.writes.last_duration()
    }

    /// The number of completed durable writes. Whenever it increases, [`Self::last_write_duration`] has a new value.
    pub const fn write_count(&self) -> u64 {
        self.shared.stats.syncs
    }

    /// Counters and gauges.
    #[inline]
    pub fn stats(&self) -> Stats {
        let (segments, sorted_segments) = self.shared.files.counts();
        let totals = self.shared.files.totals();
        Stats {
            segments,
            sorted_segments,
            is_rewriting: self.rewriter.is_rewriting(),
            live_bytes: totals.live_bytes,
            garbage_bytes: totals.garbage_bytes,
            unsorted_bytes: totals.unsorted_bytes,
            spares: self.shared.allocator.ready_count(),
            in_flight: self.shared.writes.len(),
            reads: self.reader.in_flight(),
            cache_bytes: self.reader.cached_bytes(),
            ..self.shared.stats
        }
    }

    /// The slow batches since the WAL was opened, by their likely cause.
    pub fn slow_batches(&self) -> impl Iterator<Item = (SlowCause, SlowBatchStats)> {
        self.shared.slow.counts()
    }

    /// Statistics and findings of the background scrubber.
    pub fn scrub_stats(&self) -> &ScrubStats {
        self.scrubber.stats()
    }

    /// Handles an I/O completion of this WAL. Completions from an earlier WAL epoch are ignored.
    pub fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<WalEvent>) {
        self.shared.clock = io.clock();
        let result = completion.result;
        if let Some(pending) = self.shared.operations.take(completion.tag.value) {
            self.shared.record_activity(&pending);
            match pending {
                PendingOp::Batch(seq) => self.on_batch_written(seq, result.map(|_| ()), events),
                PendingOp::Allocator => self.on_allocator_complete(io, result),
                PendingOp::Read(job) => {
                    self.shared.record_read_result(job.base, &result);
                    let (reader, cx) = &mut self.reader_with_context(io);
                    reader.on_read_complete(cx, *job, result);
                    reader.resume_reads(cx);
                }
                PendingOp::OpenForRead(job) => {
                    self.shared.record_read_result(job.base, &result);
                    let (reader, cx) = &mut self.reader_with_context(io);
                    reader.on_file_opened(cx, *job, result);
                    reader.resume_reads(cx);
                }
                PendingOp::ReadExtent(read, extent) => {
                    let (reader, cx) = &mut self.reader_with_context(io);
                    reader.on_extent_read(cx, read, extent, result);
                    reader.resume_reads(cx);
                }
                PendingOp::WriteSummary => {
                    let write_result = self.summaries.on_write_complete(&mut self.shared, io, result);
                    self.fail_on_error(write_result);
                }
                PendingOp::WriteSorted => {
                    let write_result = self.rewriter.on_write_complete(&mut self.shared, io, result);
                    self.fail_on_error(write_result);
                }
                PendingOp::VerifyCheckpoint => {
                    if self.checkpoints.on_verify_read(&mut self.shared, io, result) {
                        // A batch header must reference the checkpoint, so write a sync marker if there is no traffic.
                        (self.is_tail_confirmed, self.marker_at) = (false, self.marker_time());
                    }
                }
                PendingOp::OpenHeader => self.scrubber.on_header_file_opened(&mut self.shared, io, result),
                PendingOp::WriteHeader => self.scrubber.on_header_written(&mut self.shared, io, result),
                PendingOp::CheckSegment(file) => self.on_segment_checked(file, result),
                PendingOp::RetryBadFile => self.shared.on_bad_file_retried(io, &result),
                PendingOp::WriteEndMark => {
                    if let Some(op) = self.shared.end_mark.on_complete(result) {
                        self.shared.submit(io, PendingOp::WriteEndMark, op);
                    }
                }
                PendingOp::CloseFile => {}
            }
        }
        if !self.shared.events.is_empty() {
            events.append(&mut self.shared.events);
        }
    }

    fn fail_on_error(&mut self, result: Result<(), WalError>) {
        if let Err(error) = result
            && !self.shared.failed
        {
            self.fail(error);
        }
    }

    /// Checks that the active segment has not been deleted, because the kernel would keep accepting writes and fsyncs
    /// for a deleted file. It is checked once a second, and after each roll, since a busy WAL may leave it sooner. This
    /// runs for each batch, and the owner of an idle WAL may call it too.
    #[inline]
    pub fn check_segment(&mut self, io: &mut dyn Io) {
        const CHECK_INTERVAL: Duration = Duration::from_secs(1);
        let shared = &mut self.shared;
        let file = shared.active.file;
        let is_due = |(checked_file, checked_at): &mut (FileId, Monotonic)| {
            *checked_file != file || shared.clock.now >= checked_at.after(CHECK_INTERVAL)
        };
        if !shared.failed && shared.last_segment_check.take_if(is_due).is_some() {
            shared.submit(io, PendingOp::CheckSegment(file), Op::Identify { file });
        }
    }

    fn on_segment_checked(&mut self, file: FileId, result: Result<Output, IoError>) {
        self.shared.last_segment_check = Some((file, self.shared.clock.now));
        // The error matters only if the segment is still active, because the WAL itself may have removed it otherwise.
        if let Err(error) = result
            && error.kind == IoErrorKind::NotFound
            && file == self.shared.active.file
            && !self.shared.failed
        {
            self.fail(WalError {
                file: self.shared.active.path.clone(),
                offset: 0,
                operation: WalError::DELETION_CHECK,
                error,
            });
        }
    }

    /// Runs the timers for sync markers, hints and retries.
    #[inline]
    pub fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<WalEvent>) {
        self.shared.clock = io.clock();
        if self.needs_attention() || self.marker_is_due() {
            self.run_timers(io, events);
        }
    }

    /// Whether housekeeping is due, or events are waiting to be delivered.
    #[inline]
    fn needs_attention(&self) -> bool {
        self.shared.idle_limits.has_expired(self.shared.clock.now) || !self.shared.events.is_empty()
    }

    fn run_timers(&mut self, io: &mut dyn Io, events: &mut Vec<WalEvent>) {
        if !self.shared.failed {
            if self.marker_is_due() {
                self.write_marker(io);
            }
            self.update_fullness();
            self.reclaim_files();
            self.drive_allocator(io);
        }
        events.append(&mut self.shared.events);
    }

    /// The time of the next sync marker. A busy WAL needs no marker, and its high-water hints wait for the next batch.
    #[inline]
    fn marker_deadline(&self) -> Option<Monotonic> {
        match () {
            () if !self.shared.is_idle() => None,
            () if !self.is_tail_confirmed => Some(self.marker_at),
            () => (!self.hints.is_empty()).then(|| self.hints.next_at().max(self.marker_at)),
        }
    }

    #[inline]
    fn marker_is_due(&self) -> bool {
        self.marker_deadline().is_some_and(|at| self.shared.clock.now >= at)
    }

    /// The time at which [`Self::tick`] should be called next.
    #[inline]
    pub fn deadline(&self) -> Option<Monotonic> {
        if self.needs_attention() {
            return self.compute_deadline();
        }
        let deadline = match self.shared.is_idle() {
            true => Monotonic::earliest([self.marker_deadline(), self.shared.idle_limits.idle_deadline]),
            false => self.shared.idle_limits.busy_deadline,
        };
        debug_assert_eq!(
            deadline,
            self.compute_deadline(),
            "the deadline must not change while housekeeping is idle"
        );
        deadline
    }

    /// Whether a failed WAL has nothing in flight that [`Self::close`] would wait for. A shard polls this instead of
    /// blocking, so that it can serve clients and peers while the disk is slow. `failed_at` is the start of its wait,
    /// because reads are abandoned after a timeout.
    pub fn is_ready_to_close(&self, failed_at: Monotonic, now: Monotonic) -> bool {
        let operations = &self.shared.operations;
        operations.is_empty() || operations.has_only_reads() && now >= Self::abandon_reads_at(failed_at)
    }

    /// The time at which a failed WAL abandons its unfinished reads.
    pub fn abandon_reads_at(failed_at: Monotonic) -> Monotonic {
        failed_at.after(READS_WAIT_MAX)
    }

    /// Writes the remaining records and a sync marker, records where the WAL ends, and waits for all operations in
    /// flight. A failed WAL only waits.
    pub fn close(&mut self, io: &mut dyn Io) -> CloseOutcome {
        self.close_until(io, None)
    }

    /// Like [`Self::close`], but waits only until the deadline `until`. [`CloseOutcome::unfinished`] counts the
    /// operations that the disk has not finished by then.
    pub fn close_until(&mut self, io: &mut dyn Io, until: Option<Monotonic>) -> CloseOutcome {
        let mut outcome = CloseOutcome { events: Vec::new(), other_completions: Vec::new(), unfinished: 0 };
        loop {
            self.shared.clock = io.clock();
            if !self.shared.failed {
                if self.shared.writes.is_empty() && !self.shared.growing.is_empty() {
                    self.hints.append_pending(&mut self.shared);
                    self.submit(io, NO_FLAGS);
                } else if self.shared.is_idle()
                    && (!self.is_tail_confirmed || !self.hints.is_empty())
                    && !self.write_marker(io)
                {
                    break; // no room for a sync marker, so only the end mark records that the last batch is durable
                }
            }
            let is_busy = !self.shared.failed && !self.shared.is_idle();
            if !is_busy || !self.wait(io, &mut outcome, until) {
                break;
            }
        }
        let is_durable = !self.shared.failed && self.shared.is_idle();
        let Options { dir, incarnation, .. } = &self.shared.options;
        if is_durable && let Some(op) = self.shared.end_mark.begin(dir, *incarnation) {
            self.shared.submit(io, PendingOp::WriteEndMark, op);
        }
        self.shared.stop();
        // Wait for writes to finish, but only briefly for reads, because their results are no longer needed. Abandoning
        // a read is safe because the ring owns its buffer until it completes, and no later epoch reuses its token.
        let reads_deadline = io.clock().now.after(READS_WAIT_MAX);
        while !self.shared.operations.is_empty() {
            let has_progressed = match self.shared.operations.has_only_reads() {
                true => self.wait_until(io, &mut outcome, reads_deadline),
                false => self.wait(io, &mut outcome, until),
            };
            if !has_progressed {
                break;
            }
        }
        outcome.unfinished = self.shared.operations.write_count();
        if until.is_some() && outcome.unfinished > 0 {
            return outcome;
        }
        if let Some(reads) = self.shared.operations.abandon_reads() {
            tracing::warn!(reads, "abandoning reads that did not complete while closing the WAL");
        }
        let mut files = self.shared.open_files.close_all();
        files
            .extend(self.shared.allocator.files().chain(self.summaries.files()).chain(self.rewriter.files()));
        for file in files {
            self.shared.submit(io, PendingOp::CloseFile, Op::CloseFile { file });
        }
        // Bound this wait too, because a file with a read in flight is closed only when that read completes.
        let close_deadline = io.clock().now.after(READS_WAIT_MAX);
        while !self.shared.operations.is_empty() && self.wait_until(io, &mut outcome, close_deadline) {}
        self.shared.operations.clear();
        outcome
    }

    /// Waits for completions and handles them. Returns `false` if none arrived before `until`.
    fn wait_until(&mut self, io: &mut dyn Io, outcome: &mut CloseOutcome, until: Monotonic) -> bool {
        let mut completions = Vec::new();
        while io.poll(Wait::Until(until), &mut completions) == 0 {
            if io.clock().now >= until {
                return false;
            }
        }
        self.dispatch_completions(io, outcome, completions);
        true
    }

    /// Like `wait_until`, but without a deadline it gives up only after too many wake-ups without a completion.
    fn wait(&mut self, io: &mut dyn Io, outcome: &mut CloseOutcome, until: Option<Monotonic>) -> bool {
        if let Some(until) = until {
            return self.wait_until(io, outcome, until);
        }
        let mut completions = Vec::new();
        let mut spurious_wakeups = 0;
        while io.poll(Wait::Forever, &mut completions) == 0 {
            spurious_wakeups += 1;
            if spurious_wakeups > SPURIOUS_WAKEUPS_MAX {
                return false;
            }
        }
        self.dispatch_completions(io, outcome, completions);
        true
    }

    fn dispatch_completions(
        &mut self,
        io: &mut dyn Io,
        outcome: &mut CloseOutcome,
        completions: Vec<Completion>,
    ) {
        for completion in completions {
            if self.shared.operations.contains(completion.tag.value)
                && completion.tag.class == tidelog_io::IoClass::Wal
            {
                self.complete(io, completion, &mut outcome.events);
            } else {
                outcome.other_completions.push(completion);
            }
        }
    }

    /// Whether this WAL has any state for the partition.
    pub(crate) fn has_partition(&self, partition: PartitionId) -> bool {
        self.shared.partitions.get(partition).is_some()
    }

    /// The files that the WAL has open.
    pub(crate) fn open_files(&self) -> impl Iterator<Item = FileId> {
        self.shared.allocator.files().chain(self.shared.open_files.files())
    }

    /// Finishes the growing batch during recovery, and returns it with the operation that writes it.
    pub(crate) fn freeze(&mut self, flags: u32) -> (BatchExtent, Op) {
        let frozen = self.shared.freeze(self.checkpoints.references(), flags);
        (frozen.extent, self.register_batch(&frozen.extent, frozen.pages, frozen.buffers))
    }

    /// Makes the batch that was just finished the WAL's last batch, and returns the operation that writes it.
    #[inline]
    fn register_batch(
        &mut self,
        extent: &BatchExtent,
        pages: Vec<bytes::Bytes>,
        buffers: OffsetBuffers,
    ) -> Op {
        self.checkpoints.record_references(
            self.checkpoints.references(),
            extent.pointer,
            &self.shared.active,
        );
        self.reader.cache_batch(extent, buffers, self.shared.durable, self.shared.clock.now);
        self.shared.advance(extent, pages)
    }

    /// Finishes the growing batch with the given header flags, and submits its write.
    fn submit(&mut self, io: &mut dyn Io, flags: u32) {
        let FrozenBatch { extent, pages, buffers, tickets } =
            self.shared.freeze(self.checkpoints.references(), flags);
        let op = self.register_batch(&extent, pages, buffers);
        let seq = extent.pointer.seq;
        let bytes = extent.bytes;
        let now = self.shared.clock.now;
        // Only a batch with tickets counts as foreground traffic, because only then is a caller waiting for it.
        if self.shared.writes.register(&extent, tickets, now) {
            self.rewriter.record_traffic(bytes, now);
        }
        self.is_tail_confirmed = flags & FLAG_MARKER != 0;
        self.check_segment(io);
        self.shared.submit(io, PendingOp::Batch(seq), op);
        if self.reader.has_waiting() {
            let (reader, cx) = &mut self.reader_with_context(io);
            reader.resume_reads(cx);
        }
    }

    /// Writes a sync marker: a batch that is empty or holds only hints, and whose header records that the batches
    /// before it are durable. Returns `false` if there is no room for it.
    fn write_marker(&mut self, io: &mut dyn Io) -> bool {
        self.hints.append_pending(&mut self.shared);
        // A marker may use the segments reserved for later recoveries only if it references a checkpoint that frees a
        // segment.
        let shared = &mut self.shared;
        let frees_space = shared.is_full() && reclaim::waits_for_references(shared, &self.checkpoints);
        let class = if shared.is_tight() && !frees_space { RecordClass::Bulk } else { RecordClass::Control };
        let may_roll = shared.may_roll(class);
        if shared.growing.is_empty() && !shared.growing.fits_marker() && !(may_roll && shared.roll()) {
            self.marker_at = shared.clock.now.after(MARKER_RETRY_DELAY);
            return false;
        }
        self.submit(io, FLAG_MARKER);
        true
    }

    /// The time of the sync marker if the WAL stays idle from now on.
    fn marker_time(&self) -> Monotonic {
        self.shared.clock.now.after(self.shared.options.marker_after)
    }

    fn drive_allocator(&mut self, io: &mut dyn Io) {
        if let Some(op) = self.shared.allocator.next_operation(self.shared.clock.now) {
            self.shared.submit(io, PendingOp::Allocator, op);
        }
    }

    fn on_allocator_complete(&mut self, io: &mut dyn Io, result: Result<Output, IoError>) {
        let shared = &mut self.shared;
        if shared.failed {
            if let Ok(Output::Opened { file, .. }) = result {
                shared.submit(io, PendingOp::CloseFile, Op::CloseFile { file });
            }
            return;
        }
        match shared.allocator.on_complete(result, shared.clock.now) {
            JobOutcome::Continue => {}
            JobOutcome::NoSpace(error) => {
                if shared.space.mark_exhausted() {
                    tracing::warn!(dir = %shared.options.dir.display(), %error, "no space for a spare segment");
                }
            }
            JobOutcome::Undeletable(path, error) => shared.record_bad_file(BadFile::undeletable(path, error)),
            JobOutcome::Failed(error) => return self.fail(error),
        }
        shared.space.deduct(shared.allocator.take_allocated_bytes());
        self.update_fullness();
        self.drive_allocator(io);
    }

    fn on_batch_written(&mut self, seq: u64, result: Result<(), IoError>, events: &mut Vec<WalEvent>) {
        let shared = &mut self.shared;
        if shared.failed {
            return;
        }
        if let Err(mut error) = result {
            let Some(lsn) = shared.writes.lsn_of(seq) else { return };
            // A short write means a full disk if the file system reports almost no free space.
            let is_nearly_full = shared.space.is_below(shared.options.segment_bytes);
            if error.kind == IoErrorKind::ShortWrite && is_nearly_full {
                error.kind = IoErrorKind::NoSpace;
            }
            let base = shared.files.file_containing(lsn).map_or(lsn, |(base, _)| base);
            let file = shared.path_of(base);
            return self.fail(WalError { file, offset: lsn.0 - base.0, operation: "writing a batch", error });
        }
        if !shared.writes.mark_succeeded(seq, shared.clock.now) {
            return;
        }
        shared.stats.syncs += 1;
        while let Some(batch) = shared.writes.pop_durable() {
            assert!(batch.end > shared.durable, "batches must become durable in LSN order");
            shared.durable = batch.end;
            shared.durable_seq = batch.seq;
            shared.slow.record_batch(batch.waiting_since, shared.clock.now);
            if !batch.tickets.is_empty() {
                shared.reported_seq = batch.seq;
            }
            events.extend(
                batch.tickets.iter().map(|&(partition, ticket)| WalEvent::Durable { partition, ticket }),
            );
            shared.growing.recycle(batch.tickets);
        }
        shared.allocator.on_batch_durable(shared.durable);
        if !shared.has_background_room(RecordClass::Bulk) && !shared.is_tight() {
            shared.slow.record_no_segment();
        }
        if self.shared.is_idle() {
            self.shared.writes.set_overdue(false);
            self.marker_at = self.marker_time();
        }
    }

    fn fail(&mut self, error: WalError) {
        if error.error.kind == IoErrorKind::NoSpace {
            tracing::warn!(%error, "no space for a batch; it may be partly written, so the WAL will be reopened");
        } else {
            tracing::error!(%error, "the WAL has failed");
        }
        self.shared.stop();
        self.shared.writes.clear();
        self.shared.events.push(WalEvent::Failed { error });
    }
}
