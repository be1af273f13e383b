//! Scrubbing: re-reading old segments in the background, so that corruption is found while other replicas still have
//! the entries.
//!
//! Each scrub pass walks the WAL from the oldest segment up to the durable end. It verifies both copies of each
//! segment's header, and each batch's header, pointer to the previous batch, records and footer (`verifier`). Only one
//! read of at most [`CHUNK_BYTES`] is in flight at a time, and reads are limited to the configured rate. A read waits
//! up to [`IDLE_WAIT_MAX`] for a moment when no batch is in flight, and then runs alongside the batches, so load slows
//! down the scrubber rather than the WAL.
//!
//! A corrupt range does not necessarily mean that entries are lost. The index tells which live entries lie in the
//! range, and each of them is read through the normal read path (`live_entries`):
//! - Entries that cannot be read are reported ([`crate::WalEvent::Corrupt`]), and the replica fetches them from its
//!   peers.
//! - Entries that can be read are rewritten at the end of the WAL, so that the next fault in that range does not hit
//!   the only copy.
//! - The hard state, low-water marks and snapshot marks in a corrupt batch are rewritten as well.
//! - A new checkpoint is started if recovery would have to read the range.
//!
//! Nothing is repaired in place, because a torn write would corrupt neighbouring data. The one exception is a copy of a
//! segment's header (`header`). Corruption of bytes that nothing needs is only counted.
//!
//! After the segments, the scrubber checks their summaries and the sorted segments. Both consist of records without
//! batches (`records`). A file with any corruption there is left to a segment rewrite, which copies its readable
//! entries and reports the others.
//!
//! An entry is reported as corrupt only if the index still pointed to the corrupt bytes after they were read. The
//! scrubber pins nothing between two reads, and skips a segment that is reclaimed meanwhile. A restart begins a new
//! scrub pass.

pub(crate) mod header;
pub(crate) mod live_entries;
mod records;
pub(crate) mod verifier;

use crate::batch::frozen::BatchPointer;
use crate::event::RecordRange;
use crate::format::SegmentHeader;
use crate::scan::record_walk::RecordWalk;
use crate::wal::Wal;
use crate::wal::background::checkpoint::Checkpoints;
use crate::wal::background::rewrite::RewriteFindings;
use crate::wal::read::job::{ReadJob, ReadPurpose};
use crate::wal::scrub::header::HeaderRepairs;
use crate::wal::scrub::verifier::{ScrubCorruption, Verifier};
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use tidelog_io::{Io, IoError, IoErrorKind};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId, RecordKind};

/// Maximum bytes of one read, except for a single larger record.
const CHUNK_BYTES: usize = 256 << 10;
/// How long a read that is due waits for a moment when no batch is in flight.
const IDLE_WAIT_MAX: Duration = Duration::from_millis(20);
/// The delay before a step that could not run is retried.
const RETRY_DELAY: Duration = Duration::from_millis(10);
/// Minimum time between two scrub passes, regardless of the settings.
const PASS_INTERVAL_MIN: Duration = Duration::from_millis(1);
/// Maximum number of steps in one tick.
const STEPS_MAX: usize = 64;
/// Minimum time between two checkpoints that only the scrubber requests, because their verification may keep failing.
const CHECKPOINT_INTERVAL_MIN: Duration = Duration::from_secs(1);
const PAGE: u64 = PAGE_BYTES as u64;

/// The scrubbing counters since the WAL was opened.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct ScrubStats {
    /// The number of completed scrub passes.
    pub passes: u64,
    /// Bytes read in the current scrub pass, or in the last pass if none is in progress.
    pub bytes: u64,
    /// Entries that could not be read, and were reported for repair.
    pub lost: u64,
    /// Readable entries that were rewritten because they were in a corrupt batch.
    pub moved: u64,
    /// Corrupt ranges that contained nothing that is still needed.
    pub superseded: u64,
    /// Corrupt summaries, sorted segments and header copies that were replaced.
    pub rewritten: u64,
    /// A description of the most recently found corruption.
    pub last_corruption: String,
}

/// The scrubber's next step.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
enum ScrubPhase {
    /// Wait for the next scrub pass.
    #[default]
    Idle,
    /// Read the segment's header.
    Header,
    /// Read the segment's batches.
    Batches,
    /// Read the live entries in the segment's corrupt ranges.
    Entries,
    /// Read a summary or a sorted segment.
    Records,
}

/// A range that was found corrupt.
#[derive(Clone, Copy, Debug)]
struct CorruptRange {
    from: Lsn,
    to: Lsn,
    /// Whether the range held data that is still needed. Otherwise it counts as `superseded`.
    is_needed: bool,
}

/// The scrubber of one WAL.
#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    phase: ScrubPhase,
    /// The earliest time of the next step.
    next_at: Monotonic,
    /// The start time of the current scrub pass.
    pass_started_at: Monotonic,
    /// The scrub pass is working on the first segment at or after this LSN.
    position: Lsn,
    /// The WAL's durable end when the scrub pass began. The pass stops there.
    pass_end: Lsn,
    /// The end LSN, WAL epoch and last batch of the previous segment.
    prev_segment: Option<(Lsn, u64, BatchPointer)>,
    verifier: Option<Verifier>,
    /// The walk over the records of the file at `position`.
    records: Option<RecordWalk>,
    is_reading: bool,
    /// The number of pages that remain to be read one at a time after a read error.
    single_pages_remaining: usize,
    /// The header pages that have been read one at a time so far, after reading both at once failed.
    header_pages: Option<Vec<Result<Bytes, String>>>,
    /// Corrupt copies of segment headers that are to be rewritten.
    header_repairs: HeaderRepairs,
    /// The corrupt ranges of the current segment.
    corrupt_ranges: Vec<CorruptRange>,
    /// Live entries in the corrupt ranges that remain to be read, as (partition, first index, last index).
    entries_to_read: VecDeque<(PartitionId, Index, Index)>,
    /// Readable entries that wait to be rewritten.
    entries_to_move: VecDeque<(PartitionId, RecordRange)>,
    /// Partitions whose hard state, low-water mark and snapshot mark are to be rewritten.
    state_to_rewrite: BTreeSet<PartitionId>,
    /// The end of the last corruption found. Recovery should not have to read anything before this LSN.
    corruption_end: Lsn,
    stats: ScrubStats,
}

impl Scrubber {
    /// Whether `from .. to` overlaps a corrupt range of the current segment.
    fn overlaps(&self, from: Lsn, to: Lsn) -> bool {
        self.corrupt_ranges.iter().any(|corrupt| from < corrupt.to && corrupt.from < to)
    }

    /// Marks the corrupt ranges that overlap `from .. to` as containing data that is still needed.
    fn mark_needed(&mut self, from: Lsn, to: Lsn) {
        for corrupt in self.corrupt_ranges.iter_mut().filter(|corrupt| from < corrupt.to && corrupt.from < to)
        {
            corrupt.is_needed = true;
        }
    }
}

impl Wal {
    /// Begins the next read of the scrubber, if one is due.
    pub(crate) fn read_for_scrubber(&mut self, io: &mut dyn Io) {
        for _ in 0..STEPS_MAX {
            let next_step_at =
                self.scrubber.next_deadline(&self.shared, self.shared.is_idle(), self.reader.is_busy());
            if next_step_at.is_none_or(|at| self.shared.clock.now < at) {
                return;
            }
            let read = self.scrubber.step(&mut self.shared, &mut self.checkpoints);
            let (reader, cx) = &mut self.reader_with_context(io);
            match read {
                Some(job) if job.is_raw() => reader.begin_io(cx, job),
                Some(job) => reader.start_attempt(cx, job),
                None => {}
            }
        }
    }
}

impl Scrubber {
    /// Creates a scrubber whose first pass is due immediately.
    pub(crate) fn new(now: Monotonic) -> Scrubber {
        Scrubber { next_at: now, ..Scrubber::default() }
    }

    pub(crate) const fn stats(&self) -> &ScrubStats {
        &self.stats
    }

    /// Counts the corruption that a segment rewrite has handled.
    pub(crate) const fn record_rewrite(&mut self, findings: RewriteFindings) {
        self.stats.lost += findings.lost_entries;
        self.stats.rewritten += findings.repaired_files;
    }

    /// Whether no repair is waiting for a write or a checkpoint.
    pub(crate) fn may_idle(&self, checkpoints: &Checkpoints) -> bool {
        let is_written = self.entries_to_move.is_empty()
            && self.state_to_rewrite.is_empty()
            && self.header_repairs.is_empty();
        is_written && self.corruption_end <= checkpoints.replay_start() && !checkpoints.is_requested()
    }

    /// The time of the scrubber's next step. `is_idle` means that the WAL has no batch being filled or in flight, and
    /// `is_reader_busy` that so many reads are in progress that one must end first.
    pub(crate) fn next_deadline(
        &self,
        shared: &SharedState,
        is_idle: bool,
        is_reader_busy: bool,
    ) -> Option<Monotonic> {
        let waits_for_room = !self.entries_to_move.is_empty();
        if shared.options.scrub_rate == 0
            || shared.failed
            || self.is_reading
            || waits_for_room
            || is_reader_busy
        {
            return None;
        }
        Some(if is_idle { self.next_at } else { self.next_at.after(IDLE_WAIT_MAX) })
    }

    /// Advances by one step, and returns the read that it needs.
    fn step(&mut self, shared: &mut SharedState, checkpoints: &mut Checkpoints) -> Option<ReadJob> {
        match self.phase {
            ScrubPhase::Idle => {
                (self.pass_started_at, self.position, self.prev_segment) = (shared.clock.now, Lsn(0), None);
                self.pass_end = shared.durable;
                self.stats.bytes = 0;
                self.next_segment(shared);
            }
            ScrubPhase::Header => return self.read_header(shared),
            ScrubPhase::Batches => return self.read_batches(shared, checkpoints),
            ScrubPhase::Entries => return self.read_entries(shared),
            ScrubPhase::Records => return self.read_records(shared),
        }
        None
    }

    /// Moves to the next segment at or after `position`, or on to the summaries and sorted segments if there is none.
    fn next_segment(&mut self, shared: &SharedState) {
        self.close_segment();
        let base = shared
            .files
            .iter_from(self.position)
            .next()
            .map(|(base, _)| base)
            .filter(|base| *base < self.pass_end);
        self.header_pages = None;
        (self.position, self.phase) =
            base.map_or((Lsn(0), ScrubPhase::Records), |base| (base, ScrubPhase::Header));
    }

    /// Finishes the current segment, and counts its harmless corruption as superseded.
    fn close_segment(&mut self) {
        self.stats.superseded +=
            self.corrupt_ranges.iter().filter(|corrupt| !corrupt.is_needed).count() as u64;
        self.corrupt_ranges.clear();
        self.entries_to_read.clear();
        if let Some(verifier) = self.verifier.take() {
            // The pointer is unknown if the segment was reclaimed before the walk reached its end.
            let pointer = if verifier.is_finished() { verifier.pointer() } else { None };
            self.prev_segment = pointer.map(|pointer| (verifier.end(), verifier.epoch(), pointer));
            self.position = verifier.base().plus(1);
        }
    }

    /// Reads the two copies of the current segment's header, one at a time after a read error.
    fn read_header(&mut self, shared: &SharedState) -> Option<ReadJob> {
        let base = self.position;
        if shared.files.get(base).is_none() {
            // The segment was reclaimed.
            self.next_segment(shared);
            return None;
        }
        let (page, bytes) =
            self.header_pages.as_ref().map_or((0, 2 * PAGE_BYTES), |read| (read.len(), PAGE_BYTES));
        Some(self.raw_read(shared, base, base.plus(page as u64 * PAGE), bytes))
    }

    fn raw_read(&mut self, shared: &SharedState, base: Lsn, extent: Lsn, bytes: usize) -> ReadJob {
        self.charge(shared, bytes);
        self.is_reading = true;
        ReadJob::raw(ReadPurpose::Scrub, base, extent, bytes)
    }

    /// Charges a read of `bytes` against the rate, which delays the next read.
    fn charge(&mut self, shared: &SharedState, bytes: usize) {
        let nanos = bytes as u64 * 1_000_000_000 / shared.options.scrub_rate.max(1);
        self.next_at = shared.clock.now.after(Duration::from_nanos(nanos));
        self.stats.bytes += bytes as u64;
    }

    /// Handles the result of reading `requested_bytes` raw bytes of a segment. A file that is too short returns fewer.
    fn on_bytes_read(
        &mut self,
        shared: &mut SharedState,
        base: Lsn,
        requested_bytes: usize,
        result: Result<&[u8], &IoError>,
    ) {
        self.is_reading = false;
        if shared.failed {
            return;
        }
        match (self.phase, result) {
            (ScrubPhase::Header, result) => self.on_header_read(shared, base, result),
            (ScrubPhase::Batches, Ok(bytes)) => {
                self.single_pages_remaining = self.single_pages_remaining.saturating_sub(1);
                let available_bytes = bytes.len() / PAGE_BYTES * PAGE_BYTES;
                if let Some(verifier) = self.verifier.as_mut().filter(|verifier| verifier.base() == base) {
                    if available_bytes > 0 {
                        verifier.consume(bytes.get(..available_bytes).unwrap_or_default(), false);
                    }
                    // If the file is too short, the missing pages count as unreadable, and scrubbing continues.
                    for _ in (available_bytes..requested_bytes).step_by(PAGE_BYTES) {
                        verifier.consume(&[0; PAGE_BYTES], true);
                    }
                }
                if available_bytes < requested_bytes
                    && let Some(file) = shared.files.get_mut(base)
                {
                    file.is_unrecyclable = true;
                }
            }
            (ScrubPhase::Batches, Err(error)) if error.kind == IoErrorKind::Device => {
                if let Some(file) = shared.files.get_mut(base) {
                    file.is_unrecyclable = true;
                }
                if self.single_pages_remaining > 0 {
                    self.single_pages_remaining -= 1;
                    if let Some(verifier) = &mut self.verifier {
                        verifier.consume(&[0; PAGE_BYTES], true);
                    }
                } else {
                    // Read the chunk again page by page, to find out which pages are unreadable.
                    self.single_pages_remaining = CHUNK_BYTES / PAGE_BYTES;
                }
            }
            (ScrubPhase::Batches, Err(error)) => self.skip_segment(shared, base, error),
            (ScrubPhase::Records, result) => self.on_records_read(shared, result.map_err(IoError::to_string)),
            (ScrubPhase::Idle | ScrubPhase::Entries, _) => {}
        }
    }

    /// Skips a segment that cannot be read for a reason other than corruption.
    fn skip_segment(&mut self, shared: &SharedState, base: Lsn, error: &dyn core::fmt::Display) {
        tracing::warn!(segment = base.0, %error, "scrubber skipped a segment that it cannot read");
        (self.verifier, self.prev_segment, self.position) = (None, None, base.plus(1));
        self.next_segment(shared);
    }

    fn on_header_read(&mut self, shared: &SharedState, base: Lsn, result: Result<&[u8], &IoError>) {
        let Some(expected) = expected_header(shared, base) else { return self.next_segment(shared) };
        let pages = match (self.header_pages.take(), result) {
            (None, Ok(bytes)) => {
                let page =
                    |copy: usize| bytes.get(copy * PAGE_BYTES..(copy + 1) * PAGE_BYTES).unwrap_or_default();
                [0, 1].map(|copy| Ok(Bytes::copy_from_slice(page(copy)))).into()
            }
            // Retry page by page, because one copy may be readable.
            (None, Err(_)) => return self.header_pages = Some(Vec::new()),
            (Some(mut pages), result) => {
                let page = result.map(Bytes::copy_from_slice).map_err(IoError::to_string);
                pages.push(page);
                if pages.len() < 2 {
                    return self.header_pages = Some(pages);
                }
                pages
            }
        };
        let mut intact_copy = None;
        let mut corrupt_copies = Vec::new();
        for (copy, page) in pages.into_iter().enumerate() {
            let header = page.and_then(|page| match SegmentHeader::decode(&page) {
                Ok(header) if is_same_segment(&header, &expected) => Ok((header, page)),
                Ok(_) => Err("it belongs to another segment".to_owned()),
                Err(error) => Err(error.to_string()),
            });
            match header {
                Ok(header) => intact_copy = Some(header),
                Err(reason) => corrupt_copies.push((copy, reason)),
            }
        }
        for (copy, reason) in corrupt_copies {
            self.stats.superseded += 1;
            // The corruption is recorded up to the segment's end, because only a recovery that starts after this
            // segment does not need its header.
            let description = format!("copy {} of the segment's header: {reason}", copy + 1);
            self.record_corruption(shared, base, base.plus(copy as u64 * PAGE), expected.end(), &description);
            if let Some((header, page)) = &intact_copy {
                self.queue_header_repair(base, copy, *header, page.clone());
            }
        }
        // The pointer to the previous segment is checked only within a WAL epoch. An epoch's first batch points to the
        // previous epoch's last batch that is known durable, which need not be the last batch in the previous segment.
        let pointer =
            self.prev_segment.take().filter(|(end, epoch, _)| (*end, *epoch) == (base, expected.epoch));
        let pointer = pointer.map(|(_, _, pointer)| pointer);
        // The active segment is still growing, so it is verified up to where it ended when the scrub pass began.
        let finished_segment = shared.files.get(base).filter(|_| base != shared.active.base());
        let batches_end = finished_segment.map_or(self.pass_end, |file| file.written_end);
        self.verifier = Some(Verifier::new(expected, batches_end, pointer));
        self.single_pages_remaining = 0;
        self.phase = ScrubPhase::Batches;
    }

    fn read_batches(&mut self, shared: &mut SharedState, checkpoints: &mut Checkpoints) -> Option<ReadJob> {
        let base = self.position;
        let durable = shared.durable;
        if shared.files.get(base).is_none() {
            // The segment was reclaimed.
            self.next_segment(shared);
            return None;
        }
        let bytes_max = if self.single_pages_remaining > 0 { PAGE_BYTES } else { CHUNK_BYTES };
        let Some(verifier) = &mut self.verifier else {
            self.next_segment(shared);
            return None;
        };
        verifier.set_read_limit(durable);
        let findings = verifier.take_findings();
        let extent = verifier.next_extent(bytes_max);
        let is_finished = verifier.is_finished();
        self.handle_corruption(shared, checkpoints, base, findings);
        match extent {
            Some((from, bytes)) => return Some(self.raw_read(shared, base, from, bytes)),
            None if is_finished => self.queue_live_entries(shared, base),
            // The segment's last batch is not durable yet.
            None => self.next_at = shared.clock.now.after(RETRY_DELAY),
        }
        None
    }

    /// Records and logs corruption at `lsn`. Recovery should avoid reading anything before `to`.
    fn record_corruption(&mut self, shared: &SharedState, base: Lsn, lsn: Lsn, to: Lsn, description: &str) {
        let file = shared.path_of(base).display().to_string();
        self.stats.last_corruption = format!("{file}: byte {}: {description}", lsn.0 - base.0);
        tracing::warn!(location = self.stats.last_corruption, "scrubber found a corrupt range");
        tidelog_types::Branch::ScrubFoundCorruption.mark();
        self.corruption_end = self.corruption_end.max(to);
    }

    fn handle_corruption(
        &mut self,
        shared: &SharedState,
        checkpoints: &mut Checkpoints,
        base: Lsn,
        findings: Vec<ScrubCorruption>,
    ) {
        for ScrubCorruption { from, to, reason, spans, footer_only } in findings {
            self.record_corruption(shared, base, from, to, &reason);
            if footer_only {
                self.stats.superseded += 1;
                continue;
            }
            self.corrupt_ranges.push(CorruptRange { from, to, is_needed: false });
            checkpoints.drop_corrupt(from, to, spans.as_deref());
            match spans {
                Some(spans) => {
                    let state_spans = spans.iter().filter(|span| {
                        matches!(
                            span.kind,
                            RecordKind::HardState | RecordKind::LowWater | RecordKind::SnapshotMark
                        )
                    });
                    self.state_to_rewrite.extend(state_spans.map(|span| span.partition));
                }
                // The batch's contents are unknown, so it may have held the state of any partition.
                None => self.state_to_rewrite.extend(shared.partitions.ids()),
            }
        }
    }

    /// Whether a checkpoint is needed, because recovery would read a corrupt range or depend on a single checkpoint.
    pub(crate) fn needs_checkpoint(&self, shared: &SharedState, checkpoints: &Checkpoints) -> bool {
        let has_interval_elapsed =
            shared.clock.now >= checkpoints.started_at().after(CHECKPOINT_INTERVAL_MIN);
        let corruption_end = self.corruption_end;
        let replays_corruption = corruption_end > Lsn(0)
            && checkpoints.replay_start() < corruption_end
            && corruption_end <= shared.growing.lsn;
        has_interval_elapsed && (replays_corruption || checkpoints.is_requested())
    }
}

/// The segment's expected header, built from the segment table.
fn expected_header(shared: &SharedState, base: Lsn) -> Option<SegmentHeader> {
    let file = shared.files.get(base)?;
    Some(SegmentHeader {
        base,
        bytes: file.end.0 - base.0,
        segment_seq: file.seq,
        epoch: file.epoch,
        ..shared.active.header
    })
}

/// Whether `header` identifies the same segment as `expected`.
fn is_same_segment(header: &SegmentHeader, expected: &SegmentHeader) -> bool {
    header.incarnation == expected.incarnation
        && header.shard == expected.shard
        && header.node == expected.node
        && header.base == expected.base
        && header.bytes == expected.bytes
        && header.segment_seq == expected.segment_seq
        && header.epoch == expected.epoch
}
