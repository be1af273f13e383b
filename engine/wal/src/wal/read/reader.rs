//! Reading entries, from recent batches in memory or from the disk.
//!
//! A read of an old segment or of a sorted file takes up to three steps:
//! 1. The piece of the file's summary that has the partition's spans, unless it is in memory.
//! 2. If the summary is damaged, all of the file. A pass then replaces the file.
//! 3. The entries.
//!
//! A search by offset or time takes the same steps. Each of them raises its lower bound, and the last one skips the
//! entries before the target.
//!
//! The index is consulted again between two steps, because entries may have been truncated or moved. The WAL's own
//! reads (for the scrubber or a pass) come here too; [`ReadPurpose`] says who gets the result.

use crate::batch::frozen::{BatchExtent, OffsetPieces};
use crate::error::ReadError;
use crate::event::RecordRun;
use crate::format::{PieceStart, visit_summary};
use crate::index::seek::Seek;
use crate::index::span::{EntryLocation, LookupSpan};
use crate::index::summary_cache::{Block, SummaryCache};
use crate::scan::segment_scan::SegmentScan;
use crate::segment::contents::Health;
use crate::segment::name;
use crate::segment::owner::{FOREIGN_FILE, Owner};
use crate::segment::table::{SegmentFile, SummaryPiece};
use crate::wal::operations::PendingOp;
use crate::wal::read::context::ReadContext;
use crate::wal::read::extents::Extents;
use crate::wal::read::gather::Gathers;
use crate::wal::read::job::{READS_MAX, REPEATS_MAX, ReadJob, ReadPurpose, ReadStage, TRIES_MAX};
use crate::wal::read::tail_cache::{RunBuilder, TailCache};
use crate::wal::wal_core::WalCore;
use bytes::Bytes;
use std::sync::Arc;
use tidelog_io::{IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record;
use tidelog_types::{Incarnation, Index, Lsn, Monotonic, PartitionId, Position, RecordHeader, RecordKind};

const PAGE: u64 = PAGE_BYTES as u64;

/// The read caches and the reads in progress.
#[derive(Debug)]
pub(crate) struct WalReader {
    /// Recent batches.
    tail: TailCache,
    /// Spans of old segments.
    summaries: SummaryCache,
    /// Extents read for one partition that hold entries of others. The tail cache shrinks to make room for them.
    extents: Extents,
    /// Reads that resume when another read ends or a batch is submitted.
    waiting: Vec<ReadJob>,
    gathers: Gathers,
    /// Reads in flight.
    in_flight: usize,
    /// Whether a read is scanning a whole segment.
    scanning: bool,
}

impl WalReader {
    pub(crate) fn new(cache_bytes_max: usize) -> WalReader {
        let (tail, extents) = (TailCache::new(cache_bytes_max), Extents::new(cache_bytes_max / 4));
        WalReader {
            tail,
            summaries: SummaryCache::default(),
            extents,
            waiting: Vec::new(),
            gathers: Gathers::default(),
            in_flight: 0,
            scanning: false,
        }
    }

    pub(crate) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether so many reads are in progress that background reads must wait.
    pub(crate) fn is_busy(&self) -> bool {
        self.under_way() >= READS_MAX / 2
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// Reads in flight, and those that wait.
    fn under_way(&self) -> usize {
        self.in_flight + self.waiting.len()
    }

    /// Bytes of memory that cached entries take.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail.held() + self.extents.held()
    }

    /// Caches the pieces of a finished batch. Batches that end at or before `durable` may be evicted for it.
    #[inline(always)]
    pub(crate) fn keep(&mut self, frozen: &BatchExtent, pieces: OffsetPieces, durable: Lsn, now: Monotonic) {
        self.extents.evict_if_idle(now);
        self.tail.insert(frozen, pieces, durable, self.extents.held());
    }

    /// Drops the cached spans of the reclaimed file at `base`.
    pub(crate) fn forget(&mut self, base: Lsn, file: &SegmentFile) {
        self.summaries.forget(base, base.plus(1));
        if let Some(last) = file.summary.iter().flatten().last() {
            self.summaries.forget(file.summary_start(base), last.end());
        }
    }

    /// The spans of a partition in the old segment at `base`, including the one with `first`. The error is the piece
    /// of the summary that must be read first.
    pub(super) fn old_spans(
        &mut self,
        summary: Option<&[SummaryPiece]>,
        base: Lsn,
        partition: PartitionId,
        first: Index,
    ) -> Result<Arc<Vec<LookupSpan>>, SummaryPiece> {
        // A scanned file is cached under its base. No piece lies there, because it begins with a header or an entry.
        if let Some(spans) = self.summaries.spans(base, partition, base) {
            return Ok(spans);
        }
        let mut pieces = summary.unwrap_or_default().iter();
        match pieces.rfind(|p| (p.first.partition, p.first.index) <= (partition, first)) {
            Some(piece) => self.summaries.spans(piece.lsn, partition, base).ok_or(*piece),
            None => Ok(Arc::default()),
        }
    }

    /// Searches in memory, from `first` on. The error is a lower bound of the target.
    pub(super) fn search(
        &self,
        core: &WalCore,
        partition: PartitionId,
        seek: Seek,
        first: Index,
    ) -> Result<Index, Index> {
        let Some(log) = core.partitions.get(partition) else { return Err(first) };
        let mut first = first.max(log.floor(seek));
        while let Some(EntryLocation::Span(at)) = log.find(first)
            && let Some(span) = log.span(at)
            && let Some(run) = self.cached(core, partition, first, span.last(), usize::MAX)
        {
            let mut records = record::in_pieces(&run.pieces).map_while(Result::ok);
            if let Some((found, ..)) = records.find(|(header, ..)| !seek.skips(header)) {
                return Ok(found.index);
            }
            first = run.last.next();
        }
        Err(first)
    }

    /// See [`crate::Wal::cached`].
    #[inline]
    pub(super) fn cached(
        &self,
        core: &WalCore,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Option<RecordRun> {
        let log = core.partitions.get(partition)?;
        let last = last.min(log.sequenced);
        if first > last || first == Index::ZERO {
            return None;
        }
        let EntryLocation::Span(mut at) = log.find(first)? else { return None };
        let mut gather = RunBuilder::default();
        let mut reached: Option<Index> = None;
        while let Some(span) = log.span(at)
            && span.first <= last
            // A damaged span points to the batch that reports the loss. That batch may be cached, but does not hold the
            // entries.
            && !span.is_damaged()
            && reached.is_none_or(|reached| span.first == reached.next())
        {
            match self.tail.gather(partition, span, first, last, bytes_max, &mut gather) {
                Some(Some(index)) => reached = Some(index),
                _ => break,
            }
            if reached < Some(span.last()) || reached == Some(last) {
                break;
            }
            at += 1;
        }
        let prev_generation = record::TrustedHeader::at(gather.pieces.first()?)?.prev_generation()?;
        Some(RecordRun {
            first,
            last: reached?,
            prev_generation,
            pieces: gather.pieces,
            bytes: gather.bytes,
            read_bytes: 0,
        })
    }

    /// Answers a caller's read from memory, refuses it, or starts it.
    pub(super) fn accept_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        let ReadJob { read, partition, first, last, bytes_max, .. } = job;
        cx.core.clock = cx.io.clock();
        let log_last = cx.core.last(partition);
        if cx.core.failed {
            return cx.tell(read, Err(ReadError::Closed));
        }
        let last = last.min(cx.core.sequenced(partition));
        if first == Index::ZERO || first > last {
            return cx.tell(read, Err(ReadError::NotHere { first, last: log_last }));
        }
        if let Some(run) = self.cached(cx.core, partition, first, last, bytes_max) {
            return cx.tell(read, Ok(run));
        }
        if self.under_way() >= READS_MAX {
            return cx.tell(read, Err(ReadError::Busy));
        }
        (job.last, job.wanted) = (last, last);
        self.start_read(cx, job);
    }

    pub(crate) fn start_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        job.tries += 1;
        self.plan_read(cx, job);
    }

    /// Plans the next step of a read from the current index.
    fn plan_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        cx.core.idle_limits.end();
        job.shared = false;
        let Some(log) = cx.core.partitions.get(job.partition) else {
            return cx.answer(&job, Err(ReadError::NotHere { first: job.first, last: Position::ZERO }));
        };
        job.last = job.last.min(log.sequenced);
        if let Some(seek) = job.seek {
            let (Ok(first) | Err(first)) = self.search(cx.core, job.partition, seek, job.first);
            job.first = first;
            if let Some(run) = self.cached(cx.core, job.partition, first, job.last, job.bytes_max) {
                return cx.answer(&job, Ok(run));
            }
        }
        let not_here = Err(ReadError::NotHere { first: job.first, last: log.last });
        match log.find(job.first) {
            Some(_) if job.seek.is_some() && job.first > job.last => cx.answer(&job, not_here),
            None => cx.answer(&job, not_here),
            Some(EntryLocation::Span(at)) if log.span(at).is_some_and(LookupSpan::is_damaged) => {
                let (lsn, last) = log.span(at).map_or((Lsn(0), job.first), |span| (span.lsn, span.last()));
                cx.answer_damaged(&job, lsn, last);
            }
            Some(EntryLocation::Span(at)) => {
                // Entries that are not durable are not on the disk, but in the cache once their batch is submitted.
                // This may apply to later entries, and to the first one if it was moved since the read began.
                let durable = cx.core.durable;
                if log.span(at).is_some_and(|span| span.end() > durable) {
                    return match self.cached(cx.core, job.partition, job.first, job.last, job.bytes_max) {
                        Some(run) => cx.answer(&job, Ok(run)),
                        // The entry was moved, and its new batch is not submitted yet.
                        None if job.purpose == ReadPurpose::Caller => self.waiting.push(job),
                        None => cx.answer(&job, Err(ReadError::Busy)),
                    };
                }
                let spans = log.spans.range(at..).enumerate();
                let spans =
                    spans.take_while(|(n, span)| *n == 0 || span.end() <= durable).map(|(_, span)| *span);
                let planned = log
                    .span(at)
                    .and_then(|span| cx.core.files.holding(span.lsn))
                    .is_some_and(|segment| job.plan(spans, segment));
                if planned { self.read_entries(cx, job) } else { cx.answer(&job, not_here) }
            }
            Some(EntryLocation::Segment { segment, last }) => self.plan_old(cx, job, segment, last),
        }
    }

    /// Plans a read of entries up to `last` in the old segment at `base`.
    fn plan_old(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, base: Lsn, last: Index) {
        let Some(file) = cx.core.files.get(base) else {
            return cx.answer(&job, Err(ReadError::Closed));
        };
        let end = file.end;
        // A summary may name later entries that were truncated since, and whose offsets were given again.
        let live = last.min(job.last);
        if let Some(seek) = job.seek {
            let starts = file.summary.iter().flatten().map(|piece| piece.first);
            let own: Vec<_> = starts.filter(|s| s.partition == job.partition && s.index <= live).collect();
            job.first = job.first.max(seek.floor(own.len(), |at| own.get(at).map(|s| (s.index, s.before))));
        }
        let spans = match self.old_spans(file.summary.as_deref(), base, job.partition, job.first) {
            Ok(spans) => spans,
            Err(piece) => return self.read_piece(cx, job, base, piece),
        };
        if let Some(seek) = job.seek {
            let count = spans.partition_point(|s| s.first <= live);
            job.first = job.first.max(seek.floor(count, |at| spans.get(at).map(|s| (s.first, s.before))));
        }
        let wanted = spans.partition_point(|s| s.last() < job.first);
        let clipped = spans.iter().skip(wanted).take_while(|s| s.first <= last).map(|s| s.up_to(last));
        let holding = clipped.clone().next().filter(|s| s.first <= job.first);
        if let Some(span) = holding.filter(LookupSpan::is_damaged) {
            return cx.answer_damaged(&job, span.lsn, span.last());
        }
        if holding.is_some() && job.plan(clipped, (base, end)) {
            return self.read_entries(cx, job);
        }
        if matches!(self.summaries.get(base), Some(Block::SegmentSpans(_))) {
            let (partition, index) = (job.partition, job.first);
            let (file, why) = (cx.core.path_of(base), "the entry is not in its segment".into());
            let through = index;
            return cx
                .answer(&job, Err(ReadError::Damaged { file, offset: 0, partition, index, through, why }));
        }
        self.scan_segment(cx, job, base);
    }

    /// Reads a piece of the summary of the file at `base`.
    fn read_piece(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, base: Lsn, piece: SummaryPiece) {
        job.base = if name::is_sorted(base) { base } else { name::summary_of(base) };
        job.extent = Lsn(piece.lsn.0 / PAGE * PAGE);
        job.extent_bytes = (piece.end().0 - job.extent.0).next_multiple_of(PAGE) as usize; // a piece
        job.stage = ReadStage::Summary(piece);
        job.shared = job.purpose == ReadPurpose::Caller;
        if job.shared && self.extents.is_reading(&job) {
            return self.waiting.push(job);
        }
        self.begin_read(cx, job);
    }

    /// Scans the whole file at `base`, because its summary is unavailable.
    fn scan_segment(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, base: Lsn) {
        let Some(file) = cx.core.files.get(base) else {
            return cx.answer(&job, Err(ReadError::Closed));
        };
        if self.scanning && job.purpose == ReadPurpose::Caller {
            return self.waiting.push(job);
        } else if self.scanning {
            return cx.answer(&job, Err(ReadError::Busy));
        }
        job.shared = false;
        let scan = SegmentScan::new(&cx.core.options, base, file);
        tracing::warn!(file = %cx.core.path_of(base).display(), "the summary is damaged; the whole file is read instead");
        cx.core.files.note_damage(base, Health::Damaged);
        self.scanning = true;
        job.base = base;
        (job.extent, job.extent_bytes) = scan.extent();
        job.stage = ReadStage::Segment(Box::new(scan));
        self.begin_read(cx, job);
    }

    /// Reads entries from the disk, unless another partition's read provides them.
    fn read_entries(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        if job.purpose == ReadPurpose::Caller {
            let extents = &mut self.extents;
            let end = cx.core.files.holding(job.base).map_or(job.base, |(_, end)| end.min(cx.core.durable));
            let shared = extents.shares(&mut job, end);
            match extents.find(&job, cx.core.clock.now) {
                Some((part, bytes)) => {
                    // If the cached bytes are damaged, read them from the disk again.
                    if let Ok(run) = part.extract(Owner::of(&cx.core.options), &bytes) {
                        return self.extracted(cx, job, RecordRun { read_bytes: 0, ..run });
                    }
                }
                None if shared && extents.is_loading(&job) => return self.waiting.push(job),
                None => {}
            }
            job.shared = shared;
        }
        if !job.shared {
            job.choose_extents(if job.purpose == ReadPurpose::Caller { self.gathers.room() } else { 1 });
        }
        self.begin_read(cx, job);
    }

    /// Delivers the entries of a read, or continues a search that has skipped them all.
    fn extracted(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, run: RecordRun) {
        if run.first > job.first && run.bytes == 0 {
            job.first = run.first;
            return self.plan_read(cx, job);
        }
        cx.answer(&job, Ok(run));
    }

    /// Resumes the waiting reads, after a read has ended or a batch was submitted.
    pub(crate) fn resume_reads(&mut self, cx: &mut ReadContext<'_>) {
        for job in std::mem::take(&mut self.waiting) {
            match cx.core.failed {
                true => cx.answer(&job, Err(ReadError::Closed)),
                false => self.plan_read(cx, job),
            }
        }
    }

    pub(crate) fn begin_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        let scrubbed = job.purpose == ReadPurpose::Scrub && matches!(job.stage, ReadStage::Entries);
        if scrubbed && !cx.scrubber.begins_in_damage(cx.core, &mut job) {
            return;
        }
        if cx.core.files.get(name::owner(job.base)).is_none() {
            return cx.answer(&job, Err(ReadError::Closed));
        }
        cx.core.open.pin(job.base);
        self.in_flight += 1;
        if job.shared {
            self.extents.begin(&job);
        }
        if cx.core.files.get(job.base).is_some_and(|file| file.is_foreign) {
            let (subject, message) = (cx.core.path_of(job.base).display().to_string(), FOREIGN_FILE.into());
            let error = IoError { kind: IoErrorKind::NotFound, operation: "read", subject, message };
            return self.missing(cx, job, error, FOREIGN_FILE);
        }
        if cx.core.open.get(job.base).is_some() {
            return self.submit_read(cx, job);
        }
        let open = Op::Open { path: cx.core.path_of(job.base), mode: OpenMode::Read };
        cx.core.submit(cx.io, PendingOp::OpenForRead(Box::new(job)), open);
    }

    fn submit_read(&mut self, cx: &mut ReadContext<'_>, job: ReadJob) {
        let Some(file) = cx.core.open.get(job.base) else {
            return self.end_read(cx, job, Err(ReadError::Closed));
        };
        let (base, first) = (job.base, (job.extent, job.extent_bytes));
        let mut submit = |pending, (extent, bytes): (Lsn, usize)| {
            cx.core.stats.disk_reads += 1;
            cx.core.stats.disk_read_bytes += bytes as u64;
            let buffer = cx.io.buffers().take(bytes);
            cx.core.submit(cx.io, pending, Op::Read { file, offset: extent.0 - base.0, buffer });
        };
        if job.further.is_empty() || !matches!(job.stage, ReadStage::Entries) {
            return submit(PendingOp::Read(Box::new(job)), first);
        }
        let extents = [&[first], &job.further[..]].concat();
        let read = self.gathers.begin(job);
        extents.into_iter().for_each(|extent| submit(PendingOp::ReadExtent(read, extent.0), extent));
    }

    #[inline(never)]
    pub(crate) fn extent_read(
        &mut self,
        cx: &mut ReadContext<'_>,
        read: u64,
        extent: Lsn,
        result: Result<Output, IoError>,
    ) {
        if let Some((job, result)) = self.gathers.take(read, extent, result) {
            self.read_done(cx, job, result);
        }
    }

    #[inline(never)]
    pub(crate) fn opened_for_read(
        &mut self,
        cx: &mut ReadContext<'_>,
        job: ReadJob,
        result: Result<Output, IoError>,
    ) {
        match result {
            Ok(Output::Opened { file, .. }) => {
                let open = &mut cx.core.open;
                if let Some(file) =
                    open.insert(job.base, file).or_else(|| open.surplus(cx.core.active.base()))
                {
                    cx.core.submit(cx.io, PendingOp::Closing, Op::CloseFile { file });
                }
                self.submit_read(cx, job);
            }
            Ok(_) => self.end_read(cx, job, Err(ReadError::Closed)),
            Err(error) if error.kind == IoErrorKind::NotFound && !cx.core.failed => {
                self.missing(cx, job, error, "the file is missing")
            }
            // The segment has everything that its summary has, so a summary that cannot be opened is replaced.
            Err(error)
                if error.kind == IoErrorKind::Denied
                    && name::owner(job.base) != job.base
                    && !cx.core.failed =>
            {
                self.missing(cx, job, error, "the file cannot be opened")
            }
            Err(e) => self.end_read(cx, job, Err(ReadError::Io(e))),
        }
    }

    /// Ends the read of a file that is gone, or was replaced by one of another WAL. A missing summary is treated like a damaged one.
    fn missing(&mut self, cx: &mut ReadContext<'_>, job: ReadJob, error: IoError, reason: &str) {
        let is_summary = name::owner(job.base) != job.base;
        cx.core
            .files
            .note_damage(name::owner(job.base), if is_summary { Health::Damaged } else { Health::Missing });
        if job.is_raw() {
            return self.end_read(cx, job, Err(ReadError::Io(error)));
        } else if is_summary {
            return self.looked_up(cx, job, &Bytes::new());
        }
        let (partition, index) = (job.partition, job.first);
        let Some(log) = cx.core.partitions.get(partition) else {
            return self.end_read(cx, job, Err(ReadError::Closed));
        };
        let last = log
            .next_in(job.base, index, job.last)
            .filter(|run| run.0 == index)
            .map_or(job.reaches(), |run| run.1);
        let (file, through) = (cx.core.path_of(job.base), log.last_of_generation(index, last).max(index));
        let why = reason.into();
        self.end_read(cx, job, Err(ReadError::Damaged { file, offset: 0, partition, index, through, why }));
    }

    fn end_read(&mut self, cx: &mut ReadContext<'_>, job: ReadJob, result: Result<RecordRun, ReadError>) {
        self.release(cx, &job);
        cx.answer(&job, result);
    }

    fn release(&mut self, cx: &mut ReadContext<'_>, job: &ReadJob) {
        self.in_flight -= 1;
        if job.shared {
            self.extents.end(job);
        }
        if matches!(job.stage, ReadStage::Segment(_)) {
            self.scanning = false;
        }
        cx.core.open.unpin(job.base);
    }

    #[inline(never)]
    pub(crate) fn read_done(
        &mut self,
        cx: &mut ReadContext<'_>,
        mut job: ReadJob,
        result: Result<Output, IoError>,
    ) {
        // Retry, so that a transient error does not count as damage, after which a single voter would take no appends.
        let failed = result.as_ref().is_err_and(|e| e.kind == IoErrorKind::Device);
        if failed && matches!(job.stage, ReadStage::Entries) && job.repeats < REPEATS_MAX && !cx.core.failed {
            self.release(cx, &job);
            job.repeats += 1;
            return self.plan_read(cx, job);
        }
        if job.purpose == ReadPurpose::Sort {
            self.release(cx, &job);
            let bytes = match result {
                Ok(Output::Read { buffer, bytes }) => Ok(buffer.freeze().slice(..bytes)),
                other => Err(other.err().map_or(ReadError::Closed, ReadError::Io)),
            };
            return cx.sorter.read_done(job.extent, bytes);
        }
        if job.purpose == ReadPurpose::Scrub && !job.is_looking_up() {
            self.release(cx, &job);
            if let Some(job) = cx.scrubber.read_done(cx.core, job, result) {
                self.plan_read(cx, job);
            }
            return;
        }
        let looked_up = !matches!(job.stage, ReadStage::Entries);
        let (buffer, bytes) = match result {
            Ok(Output::Read { buffer, bytes }) => (buffer, bytes),
            Ok(_) => return self.end_read(cx, job, Err(ReadError::Closed)),
            // An unreadable summary is treated like a damaged one.
            Err(e) if looked_up && e.kind == IoErrorKind::Device => {
                return self.looked_up(cx, job, &Bytes::new());
            }
            // Retry with one span. The unreadable page may lie between the spans, or affect only some of them.
            Err(e)
                if e.kind == IoErrorKind::Device
                    && !cx.core.failed
                    && (job.shared || job.has_several_spans()) =>
            {
                self.release(cx, &job);
                job.bytes_max = 1;
                return self.plan_read(cx, job);
            }
            Err(e) if e.kind == IoErrorKind::Device && !cx.core.failed => {
                // Unreadable bytes count as damage.
                let error = ReadError::Damaged {
                    file: cx.core.path_of(job.base),
                    offset: job.extent.0 - job.base.0,
                    partition: job.partition,
                    index: job.first,
                    through: job.reaches().max(job.first),
                    why: e.to_string(),
                };
                return self.end_read(cx, job, Err(error));
            }
            Err(e) => return self.end_read(cx, job, Err(ReadError::Io(e))),
        };
        if cx.core.failed {
            return self.end_read(cx, job, Err(ReadError::Closed));
        }
        let data = buffer.freeze().slice(..bytes);
        if looked_up {
            return self.looked_up(cx, job, &data);
        }
        let there = cx.core.partitions.get(job.partition).is_some_and(|log| job.retain_indexed_spans(log));
        if !there {
            self.release(cx, &job);
            if job.tries >= TRIES_MAX {
                return cx.answer(&job, Err(ReadError::Truncated));
            }
            let first = job.first;
            if first > cx.core.sequenced(job.partition) {
                let last = cx.core.last(job.partition);
                return cx.answer(&job, Err(ReadError::NotHere { first, last }));
            }
            if job.seek.is_none()
                && let Some(run) = self.cached(cx.core, job.partition, first, job.last, job.bytes_max)
            {
                return cx.answer(&job, Ok(run));
            }
            return self.start_read(cx, job);
        }
        if job.shared {
            self.extents.keep(job.extent, data.clone(), cx.core.clock.now);
        }
        let result = job.extract(Owner::of(&cx.core.options), &data).map_err(|damage| ReadError::Damaged {
            file: cx.core.path_of(job.base),
            offset: damage.lsn.0 - job.base.0,
            partition: job.partition,
            index: damage.index,
            through: damage.through.min(job.last).max(damage.index),
            why: damage.why,
        });
        self.release(cx, &job);
        match result {
            Ok(run) => self.extracted(cx, job, run),
            Err(error) => cx.answer(&job, Err(error)),
        }
    }

    /// Continues a read with the summary piece or the segment bytes that locate its entries.
    fn looked_up(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, data: &Bytes) {
        match std::mem::take(&mut job.stage) {
            ReadStage::Entries | ReadStage::Raw => {}
            ReadStage::Summary(piece) => {
                self.release(cx, &job);
                let base = name::owner(job.base);
                let from = (piece.lsn.0 - job.extent.0) as usize; // below a page
                let record = data.get(from..).unwrap_or_default();
                if let Some(payload) = verified_piece(record, cx.core.options.store, base, &piece) {
                    self.summaries.insert(piece.lsn, Block::piece(payload));
                    return self.plan_read(cx, job);
                }
                match cx.core.partitions.get(job.partition).and_then(|log| log.find(job.first)) {
                    Some(EntryLocation::Segment { segment, .. }) if segment == base => {
                        self.scan_segment(cx, job, base)
                    }
                    _ => self.plan_read(cx, job),
                }
            }
            ReadStage::Segment(mut scan) => {
                let more = scan.take(data);
                if more {
                    (job.extent, job.extent_bytes) = scan.extent();
                    job.stage = ReadStage::Segment(scan);
                    return self.submit_read(cx, job);
                }
                if scan.is_foreign() {
                    tracing::error!(file = %cx.core.path_of(job.base).display(), "{FOREIGN_FILE}; its entries count as corrupt");
                    cx.core.files.note_foreign(job.base);
                } else {
                    self.summaries.insert(job.base, Block::SegmentSpans(Arc::new(scan.spans())));
                }
                job.stage = ReadStage::Segment(scan);
                self.release(cx, &job);
                self.plan_read(cx, job);
            }
        }
    }
}

/// The payload of the record at the start of `bytes`, if it is that `piece` of the summary of the file at `base`.
pub(crate) fn verified_piece<'b>(
    bytes: &'b [u8],
    store: Incarnation,
    base: Lsn,
    piece: &SummaryPiece,
) -> Option<&'b [u8]> {
    let (header, payload) = RecordHeader::decode_record(bytes).ok()?;
    let mut first = None;
    let head =
        visit_summary(payload, &mut |id, span| _ = first.get_or_insert(PieceStart::of(id, &span))).ok()?;
    let found = (header.kind, header.payload_len, head.store, head.base, first.unwrap_or_default());
    (found == (RecordKind::Summary, piece.len, store, base, piece.first)).then_some(payload)
}
