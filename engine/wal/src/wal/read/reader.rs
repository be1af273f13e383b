//! Reading entries, from recent batches in memory or from the disk.
//!
//! A read of an old segment or a sorted segment takes up to three steps:
//! 1. Read the chunk of the file's summary that holds the partition's spans, unless that chunk is cached.
//! 2. If the summary is corrupt, scan the entire file instead. A segment rewrite later replaces the file.
//! 3. Read the entries.
//!
//! A search by offset or time takes the same steps. Each step raises the search's lower bound, and the last step skips
//! the entries before the target.
//!
//! The index is consulted again between steps, because entries may have been truncated or moved. The WAL's internal
//! reads, for the scrubber and for segment rewrites, also go through this module, and [`ReadPurpose`] determines who
//! receives the result.

use crate::batch::frozen::{BatchExtent, OffsetBuffers};
use crate::error::{FOREIGN_FILE, ReadError};
use crate::event::RecordRange;
use crate::index::seek::Seek;
use crate::index::span::{EntryLocation, LookupSpan, skip_older_spans};
use crate::index::summary_cache::{Block, SummaryCache};
use crate::scan::segment_scan::SegmentScan;
use crate::segment::name;
use crate::segment::owner::Owner;
use crate::segment::stats::Health;
use crate::segment::table::{SegmentFile, SummaryChunk};
use crate::wal::operations::PendingOp;
use crate::wal::read::context::ReadContext;
use crate::wal::read::extent_cache::ExtentCache;
use crate::wal::read::gather::Gathers;
use crate::wal::read::job::{ATTEMPTS_MAX, IO_RETRIES_MAX, READS_MAX, ReadJob, ReadPurpose, ReadStage};
use crate::wal::read::recent_reads::RecentReads;
use crate::wal::read::tail_cache::{BatchInMemory, RecordCollector, TailCache};
use crate::wal::shared_state::SharedState;
use bytes::Bytes;
use std::sync::Arc;
use tidelog_io::{IoError, IoErrorKind, Op, OpenMode, Output};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::record;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId, Position};

const PAGE: u64 = PAGE_BYTES as u64;

/// The read caches and the reads in progress.
#[derive(Debug)]
pub(crate) struct WalReader {
    /// Recent batches.
    tail: TailCache,
    /// Spans of old segments.
    summaries: SummaryCache,
    /// Extents that were read for one partition but contain entries of others. The tail cache shrinks to make room for
    /// them.
    extents: ExtentCache,
    /// Extents that were read for clients. The tail cache makes room for these too.
    recent: RecentReads,
    /// Reads that resume when another read ends or a batch is submitted.
    waiting: Vec<ReadJob>,
    /// Reads that are waiting for several disk operations.
    gathers: Gathers,
    /// Reads in flight.
    in_flight: usize,
    /// Whether a read is scanning an entire segment.
    is_scanning: bool,
}

impl WalReader {
    pub(crate) fn new(cache_bytes_max: usize) -> WalReader {
        let tail = TailCache::new(cache_bytes_max);
        let extents = ExtentCache::new(cache_bytes_max / 4);
        WalReader {
            tail,
            summaries: SummaryCache::default(),
            extents,
            recent: RecentReads::new(cache_bytes_max / 4),
            waiting: Vec::new(),
            gathers: Gathers::default(),
            in_flight: 0,
            is_scanning: false,
        }
    }

    pub(crate) const fn in_flight(&self) -> usize {
        self.in_flight
    }

    /// Whether so many reads are in progress that background reads must wait.
    pub(crate) fn is_busy(&self) -> bool {
        self.in_progress() >= READS_MAX / 2
    }

    pub(crate) fn has_waiting(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The number of reads that are in flight or waiting.
    fn in_progress(&self) -> usize {
        self.in_flight + self.waiting.len()
    }

    /// The memory that cached entries occupy, in bytes.
    pub(crate) fn cached_bytes(&self) -> usize {
        self.tail.memory_bytes() + self.extents.memory_bytes() + self.recent.memory_bytes()
    }

    /// Caches the buffers of a finished batch. Batches that end at or before `durable` may be evicted to make room.
    #[inline]
    pub(crate) fn cache_batch(
        &mut self,
        batch: &BatchExtent,
        buffers: OffsetBuffers,
        durable: Lsn,
        now: Monotonic,
    ) {
        self.extents.evict_if_idle(now);
        self.recent.evict_if_idle(now);
        self.tail.insert(batch, buffers, durable, self.extents.memory_bytes() + self.recent.memory_bytes());
    }

    /// Drops the cached spans of the reclaimed file at `base`.
    pub(crate) fn evict_file(&mut self, base: Lsn, file: &SegmentFile) {
        self.summaries.evict_range(base, base.plus(1));
        if let Some(last) = file.summary.iter().flatten().last() {
            self.summaries.evict_range(file.summary_start(base), last.end());
        }
    }

    /// The spans of a partition in the old segment at `base`, including the span that contains `first`. If they are not
    /// cached, the error is the summary chunk that must be read first.
    pub(super) fn summary_spans(
        &mut self,
        summary: Option<&[SummaryChunk]>,
        base: Lsn,
        partition: PartitionId,
        first: Index,
    ) -> Result<Arc<Vec<LookupSpan>>, SummaryChunk> {
        // The spans of a scanned file are cached under its base LSN. That cannot collide with a summary chunk, because
        // a file begins with a header or an entry.
        if let Some(spans) = self.summaries.spans(base, partition, base) {
            return Ok(spans);
        }
        let mut chunks = summary.unwrap_or_default().iter();
        match chunks.rfind(|chunk| (chunk.first.partition, chunk.first.index) <= (partition, first)) {
            Some(chunk) => self.summaries.spans(chunk.lsn, partition, base).ok_or(*chunk),
            None => Ok(Arc::default()),
        }
    }

    /// Searches the cached entries from `first` on. If the target is not found, the error is a lower bound for its
    /// index.
    pub(super) fn search(
        &self,
        shared: &SharedState,
        partition: PartitionId,
        seek: Seek,
        first: Index,
    ) -> Result<Index, Index> {
        let Some(log) = shared.partitions.get(partition) else { return Err(first) };
        let mut first = log.skip_older(first.max(log.search_start(seek)), seek.min_record_time());
        while let Some(EntryLocation::Span(span_index)) = log.find(first)
            && let Some(span) = log.span(span_index)
            && let Some(range) = self.cached(shared, partition, first, span.last(), usize::MAX)
        {
            let mut records = record::records_in_buffers(&range.buffers).map_while(Result::ok);
            if let Some((found, ..)) = records.find(|(header, ..)| !seek.skips(header)) {
                return Ok(found.index);
            }
            first = log.skip_older(range.last.next(), seek.min_record_time());
        }
        Err(first)
    }

    /// See [`crate::Wal::cached`].
    #[inline]
    pub(super) fn cached(
        &self,
        shared: &SharedState,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> Option<RecordRange> {
        let log = shared.partitions.get(partition)?;
        let last = last.min(shared.last_readable(log));
        if first > last || first == Index::ZERO {
            return None;
        }
        let EntryLocation::Span(mut span_index) = log.find(first)? else { return None };
        let mut collector = RecordCollector::default();
        let mut last_added: Option<Index> = None;
        while let Some(span) = log.span(span_index)
            && span.first <= last
            // A corrupt span points to the batch that reports the loss. That batch may be cached, but does not contain
            // the entries.
            && !span.is_corrupt()
            && last_added.is_none_or(|last_added| span.first == last_added.next())
        {
            let gathered = match self.tail.batch(span.lsn) {
                Some(batch) => batch.gather(partition, span, first, last, bytes_max, &mut collector),
                None if shared.writes.is_overdue() && span.lsn >= shared.growing.lsn => {
                    shared.growing.gather(partition, span, first, last, bytes_max, &mut collector)
                }
                None => None,
            };
            let Some(index) = gathered else { break };
            last_added = Some(index);
            if last_added < Some(span.last()) || last_added == Some(last) {
                break;
            }
            span_index += 1;
        }
        let prev_generation = record::TrustedHeader::at(collector.buffers.first()?)?.prev_generation()?;
        Some(RecordRange {
            first,
            last: last_added?,
            prev_generation,
            buffers: collector.buffers,
            bytes: collector.bytes,
            read_bytes: 0,
        })
    }

    /// Serves a caller's read from memory, rejects it, or starts a disk read.
    pub(super) fn accept_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        let ReadJob { id, partition, first, last, bytes_max, .. } = job;
        cx.shared.clock = cx.io.clock();
        let log_last = cx.shared.last(partition);
        if cx.shared.failed {
            return cx.emit_result(id, Err(ReadError::Closed));
        }
        let last = last.min(cx.shared.readable(partition));
        if first == Index::ZERO || first > last {
            return cx.emit_result(id, Err(ReadError::NotInLog { first, last: log_last }));
        }
        if let Some(range) = self.cached(cx.shared, partition, first, last, bytes_max) {
            return cx.emit_result(id, Ok(range));
        }
        if self.in_progress() >= READS_MAX {
            return cx.emit_result(id, Err(ReadError::Busy));
        }
        (job.last, job.requested_last) = (last, last);
        self.start_attempt(cx, job);
    }

    pub(crate) fn start_attempt(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        job.attempts += 1;
        self.plan_read(cx, job);
    }

    /// Plans the next step of a read from the current index.
    fn plan_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        cx.shared.idle_limits.expire();
        (job.is_shared, job.is_retained) = (false, false);
        let Some(log) = cx.shared.partitions.get(job.partition) else {
            return cx.deliver(&job, Err(ReadError::NotInLog { first: job.first, last: Position::ZERO }));
        };
        job.last = job.last.min(cx.shared.last_readable(log));
        if let Some(seek) = job.seek {
            loop {
                let (Ok(first) | Err(first)) = self.search(cx.shared, job.partition, seek, job.first);
                job.first = first;
                let Some(next) = self.search_summary(cx.shared, &mut job, seek) else { break };
                job.first = next;
            }
            if let Some(range) = self.cached(cx.shared, job.partition, job.first, job.last, job.bytes_max) {
                return cx.deliver(&job, Ok(range));
            }
        }
        let out_of_range = Err(ReadError::NotInLog { first: job.first, last: log.last });
        match log.find(job.first) {
            Some(_) if job.seek.is_some() && job.first > job.last => cx.deliver(&job, out_of_range),
            None => cx.deliver(&job, out_of_range),
            Some(EntryLocation::Span(span_index))
                if log.span(span_index).is_some_and(LookupSpan::is_corrupt) =>
            {
                let (lsn, last) =
                    log.span(span_index).map_or((Lsn(0), job.first), |span| (span.lsn, span.last()));
                cx.deliver_corrupt(&job, lsn, last);
            }
            Some(EntryLocation::Span(span_index)) => {
                // Entries that are not durable yet cannot be read from disk, but are in the tail cache once their batch
                // is submitted. This may apply to later entries, and also to the first entry if it was moved since the
                // read began.
                let durable = cx.shared.durable;
                if log.span(span_index).is_some_and(|span| span.end() > durable) {
                    return match self.cached(cx.shared, job.partition, job.first, job.last, job.bytes_max) {
                        Some(range) => cx.deliver(&job, Ok(range)),
                        // The entry was moved, and its new batch is not submitted yet.
                        None if job.purpose == ReadPurpose::Caller => self.waiting.push(job),
                        None => cx.deliver(&job, Err(ReadError::Busy)),
                    };
                }
                let spans = log.spans.range(span_index..).enumerate();
                let spans =
                    spans.take_while(|(n, span)| *n == 0 || span.end() <= durable).map(|(_, span)| *span);
                let is_planned = log
                    .span(span_index)
                    .and_then(|span| cx.shared.files.file_containing(span.lsn))
                    .is_some_and(|segment| job.plan(spans, segment));
                if is_planned { self.read_entries(cx, job) } else { cx.deliver(&job, out_of_range) }
            }
            Some(EntryLocation::Segment { segment, last }) => self.plan_summarized(cx, job, segment, last),
        }
    }

    /// Raises the lower bound of a search that has reached an old segment, as far as the segment's summary is in memory.
    /// If the summary rules out the entries at that bound, returns the entry at which the search must begin again.
    fn search_summary(&mut self, shared: &SharedState, job: &mut ReadJob, seek: Seek) -> Option<Index> {
        let EntryLocation::Segment { segment, last } =
            shared.partitions.get(job.partition)?.find(job.first)?
        else {
            return None;
        };
        let summary = shared.files.get(segment)?.summary.as_deref();
        // A summary may list later entries that have since been truncated, and whose offsets were assigned again.
        let live_last = last.min(job.last);
        let starts = summary.unwrap_or_default().iter().map(|chunk| chunk.first);
        let starts = Vec::from_iter(starts.filter(|s| s.partition == job.partition && s.index <= live_last));
        job.first =
            job.first.max(seek.floor(starts.len(), |slot| starts.get(slot).map(|s| (s.index, s.before))));
        let spans = self.summary_spans(summary, segment, job.partition, job.first).ok()?;
        let live_span_count = spans.partition_point(|s| s.first <= live_last);
        job.first =
            job.first.max(seek.floor(live_span_count, |slot| spans.get(slot).map(|s| (s.first, s.before))));
        let remaining_spans = spans.iter().skip(spans.partition_point(|s| s.last() < job.first));
        let next = skip_older_spans(remaining_spans, job.first, seek.min_record_time());
        (next > job.first).then(|| next.min(last.next()))
    }

    /// Plans a read of entries up to `last` in the old segment at `base`.
    fn plan_summarized(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, base: Lsn, last: Index) {
        let Some(file) = cx.shared.files.get(base) else {
            return cx.deliver(&job, Err(ReadError::Closed));
        };
        let end = file.end;
        let spans = match self.summary_spans(file.summary.as_deref(), base, job.partition, job.first) {
            Ok(spans) => spans,
            Err(chunk) => return self.read_summary_chunk(cx, job, base, chunk),
        };
        let first_needed = spans.partition_point(|s| s.last() < job.first);
        let clipped_spans =
            spans.iter().skip(first_needed).take_while(|s| s.first <= last).map(|s| s.up_to(last));
        let first_span = clipped_spans.clone().next().filter(|s| s.first <= job.first);
        if let Some(span) = first_span.filter(LookupSpan::is_corrupt) {
            return cx.deliver_corrupt(&job, span.lsn, span.last());
        }
        if first_span.is_some() && job.plan(clipped_spans, (base, end)) {
            return self.read_entries(cx, job);
        }
        // No span contains the entry. If the spans came from a scan of the file, there is nothing else to try.
        if matches!(self.summaries.get(base), Some(Block::SegmentSpans(_))) {
            let partition = job.partition;
            let index = job.first;
            let file = cx.shared.path_of(base);
            let reason = "the entry is not in its segment".into();
            let through = index;
            return cx.deliver(
                &job,
                Err(ReadError::Corrupt { file, offset: 0, partition, index, through, reason }),
            );
        }
        self.scan_segment(cx, job, base);
    }

    /// Reads a chunk of the summary of the file at `base`.
    fn read_summary_chunk(
        &mut self,
        cx: &mut ReadContext<'_>,
        mut job: ReadJob,
        base: Lsn,
        chunk: SummaryChunk,
    ) {
        job.base = if name::is_sorted(base) { base } else { name::summary_of(base) };
        job.extent = Lsn(chunk.lsn.0 / PAGE * PAGE);
        job.extent_bytes = (chunk.end().0 - job.extent.0).next_multiple_of(PAGE) as usize; // bounded by one chunk
        job.stage = ReadStage::Summary(chunk);
        job.is_shared = job.purpose == ReadPurpose::Caller;
        if job.is_shared && self.extents.is_reading(&job) {
            return self.waiting.push(job);
        }
        self.begin_io(cx, job);
    }

    /// Scans the entire file at `base`, because its summary is unavailable.
    fn scan_segment(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, base: Lsn) {
        let Some(file) = cx.shared.files.get(base) else {
            return cx.deliver(&job, Err(ReadError::Closed));
        };
        if self.is_scanning && job.purpose == ReadPurpose::Caller {
            return self.waiting.push(job);
        } else if self.is_scanning {
            return cx.deliver(&job, Err(ReadError::Busy));
        }
        job.is_shared = false;
        let scan = SegmentScan::new(&cx.shared.options, base, file);
        if file.summary.as_deref().is_some_and(<[SummaryChunk]>::is_empty) {
            cx.shared.files.record_no_summary(base);
        } else {
            tracing::warn!(file = %cx.shared.path_of(base).display(), "segment summary is corrupt; scanning the entire file instead");
            cx.shared.files.record_corruption(base, Health::Corrupt);
        }
        self.is_scanning = true;
        job.base = base;
        (job.extent, job.extent_bytes) = scan.next_read();
        job.stage = ReadStage::Segment(Box::new(scan));
        self.begin_io(cx, job);
    }

    /// Reads entries from the disk, unless another read provides them.
    fn read_entries(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        if job.is_for_client {
            let recent = &mut self.recent;
            recent.evict_if_idle(cx.shared.clock.now);
            if let Some((part, bytes)) = job.part_in_memory(|from, to| recent.find(from, to)) {
                match part.extract(Owner::of(&cx.shared.options), &bytes) {
                    Ok(range) => {
                        return self.finish_or_continue(cx, job, RecordRange { read_bytes: 0, ..range });
                    }
                    // Only bytes that come from the disk itself count as corruption.
                    Err(_) => recent.clear(),
                }
            }
            if !job.stop_before(|from, to| recent.is_loading(from, to) || recent.find(from, to).is_some()) {
                return self.waiting.push(job);
            }
        }
        if job.purpose == ReadPurpose::Caller {
            let extents = &mut self.extents;
            let end = cx
                .shared
                .files
                .file_containing(job.base)
                .map_or(job.base, |(_, end)| end.min(cx.shared.durable));
            let is_shared = extents.try_share(&mut job, end);
            match extents.find(&job, cx.shared.clock.now) {
                Some((part, bytes)) => {
                    // If the cached bytes are corrupt, read them from disk again.
                    if let Ok(range) = part.extract(Owner::of(&cx.shared.options), &bytes) {
                        return self.finish_or_continue(cx, job, RecordRange { read_bytes: 0, ..range });
                    }
                }
                None if is_shared && extents.is_loading(&job) => return self.waiting.push(job),
                None => {}
            }
            job.is_shared = is_shared;
        }
        if !job.is_shared {
            job.choose_extents(if job.purpose == ReadPurpose::Caller {
                self.gathers.available_extents()
            } else {
                1
            });
            job.is_retained = job.is_for_client && self.recent.has_room_for(job.extents());
        }
        self.begin_io(cx, job);
    }

    /// Delivers the entries of a read, or continues a search that has skipped them all.
    fn finish_or_continue(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, range: RecordRange) {
        if range.first > job.first && range.bytes == 0 {
            job.first = range.first;
            return self.plan_read(cx, job);
        }
        cx.deliver(&job, Ok(range));
    }

    /// Resumes the waiting reads, after a read has ended or a batch was submitted.
    pub(crate) fn resume_reads(&mut self, cx: &mut ReadContext<'_>) {
        for job in std::mem::take(&mut self.waiting) {
            match cx.shared.failed {
                true => cx.deliver(&job, Err(ReadError::Closed)),
                false => self.plan_read(cx, job),
            }
        }
    }

    /// Starts the disk read that `job` has planned, opening its file first if necessary.
    pub(crate) fn begin_io(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob) {
        let is_scrub_of_entries =
            job.purpose == ReadPurpose::Scrub && matches!(job.stage, ReadStage::Entries);
        if is_scrub_of_entries && !cx.scrubber.begins_in_corruption(cx.shared, &mut job) {
            return;
        }
        if cx.shared.files.get(name::segment_of(job.base)).is_none() {
            return cx.deliver(&job, Err(ReadError::Closed));
        }
        cx.shared.open_files.pin(job.base);
        self.in_flight += 1;
        if job.is_shared {
            self.extents.begin_read(&job);
        } else if job.is_retained {
            self.recent.begin_read(job.extents());
        }
        if cx.shared.files.get(job.base).is_some_and(|file| file.is_foreign) {
            let subject = cx.shared.path_of(job.base).display().to_string();
            let message = FOREIGN_FILE.into();
            let error = IoError { kind: IoErrorKind::NotFound, operation: "read", subject, message };
            return self.handle_missing_file(cx, job, error, FOREIGN_FILE);
        }
        if cx.shared.open_files.get(job.base).is_some() {
            return self.submit_read(cx, job);
        }
        let open = Op::Open { path: cx.shared.path_of(job.base), mode: OpenMode::Read };
        cx.shared.submit(cx.io, PendingOp::OpenForRead(Box::new(job)), open);
    }

    fn submit_read(&mut self, cx: &mut ReadContext<'_>, job: ReadJob) {
        let Some(file) = cx.shared.open_files.get(job.base) else {
            return self.end_read(cx, job, Err(ReadError::Closed));
        };
        let base = job.base;
        let first_extent = (job.extent, job.extent_bytes);
        let mut submit = |pending, (extent, bytes): (Lsn, usize)| {
            cx.shared.stats.disk_reads += 1;
            cx.shared.stats.disk_read_bytes += bytes as u64;
            let buffer = cx.io.buffers().take(bytes);
            cx.shared.submit(cx.io, pending, Op::Read { file, offset: extent.0 - base.0, buffer });
        };
        if job.extra_extents.is_empty() || !matches!(job.stage, ReadStage::Entries) {
            return submit(PendingOp::Read(Box::new(job)), first_extent);
        }
        let extents = Vec::from_iter(job.extents());
        let gather_id = self.gathers.begin(job);
        extents.into_iter().for_each(|extent| submit(PendingOp::ReadExtent(gather_id, extent.0), extent));
    }

    pub(crate) fn on_extent_read(
        &mut self,
        cx: &mut ReadContext<'_>,
        gather_id: u64,
        extent: Lsn,
        result: Result<Output, IoError>,
    ) {
        if let Some((job, result)) = self.gathers.complete_extent(gather_id, extent, result) {
            self.on_read_complete(cx, job, result);
        }
    }

    pub(crate) fn on_file_opened(
        &mut self,
        cx: &mut ReadContext<'_>,
        job: ReadJob,
        result: Result<Output, IoError>,
    ) {
        match result {
            Ok(Output::Opened { file, .. }) => {
                let open_files = &mut cx.shared.open_files;
                if let Some(file) =
                    open_files.insert(job.base, file).or_else(|| open_files.evict(cx.shared.active.base()))
                {
                    cx.shared.submit(cx.io, PendingOp::CloseFile, Op::CloseFile { file });
                }
                self.submit_read(cx, job);
            }
            Ok(_) => self.end_read(cx, job, Err(ReadError::Closed)),
            Err(error) if error.kind == IoErrorKind::NotFound && !cx.shared.failed => {
                self.handle_missing_file(cx, job, error, "the file is missing")
            }
            // A summary can be rebuilt from its segment, so a summary that cannot be opened is replaced.
            Err(error)
                if error.kind == IoErrorKind::Denied
                    && name::segment_of(job.base) != job.base
                    && !cx.shared.failed =>
            {
                self.handle_missing_file(cx, job, error, "the file cannot be opened")
            }
            Err(e) => self.end_read(cx, job, Err(ReadError::Io(e))),
        }
    }

    /// Ends a read of a file that is missing or was replaced by another WAL's file. A missing summary is treated as
    /// corrupt.
    fn handle_missing_file(&mut self, cx: &mut ReadContext<'_>, job: ReadJob, error: IoError, reason: &str) {
        let is_summary = name::segment_of(job.base) != job.base;
        cx.shared.files.record_corruption(
            name::segment_of(job.base),
            if is_summary { Health::Corrupt } else { Health::Missing },
        );
        if job.is_raw() {
            return self.end_read(cx, job, Err(ReadError::Io(error)));
        } else if is_summary {
            return self.on_lookup_read(cx, job, &Bytes::new());
        }
        let partition = job.partition;
        let index = job.first;
        let Some(log) = cx.shared.partitions.get(partition) else {
            return self.end_read(cx, job, Err(ReadError::Closed));
        };
        let last = log
            .next_range_in(job.base, index, job.last)
            .filter(|(range_first, ..)| *range_first == index)
            .map_or(job.last_planned_index(), |(_, range_last, _)| range_last);
        let file = cx.shared.path_of(job.base);
        let through = log.last_of_generation(index, last).max(index);
        let description = reason.into();
        self.end_read(
            cx,
            job,
            Err(ReadError::Corrupt { file, offset: 0, partition, index, through, reason: description }),
        );
    }

    fn end_read(&mut self, cx: &mut ReadContext<'_>, job: ReadJob, result: Result<RecordRange, ReadError>) {
        self.release(cx, &job);
        cx.deliver(&job, result);
    }

    /// Undoes the bookkeeping of `begin_io` once the job's disk read has ended.
    fn release(&mut self, cx: &mut ReadContext<'_>, job: &ReadJob) {
        self.in_flight -= 1;
        if job.is_shared {
            self.extents.end_read(job);
        } else if job.is_retained {
            self.recent.end_read(job.extents());
        }
        if matches!(job.stage, ReadStage::Segment(_)) {
            self.is_scanning = false;
        }
        cx.shared.open_files.unpin(job.base);
    }

    pub(crate) fn on_read_complete(
        &mut self,
        cx: &mut ReadContext<'_>,
        mut job: ReadJob,
        result: Result<Output, IoError>,
    ) {
        // Retry after a device error, so that a transient fault does not count as corruption. A partition with a single
        // voter has no peer to repair from, and would reject appends from then on.
        let is_device_error = result.as_ref().is_err_and(|e| e.kind == IoErrorKind::Device);
        if is_device_error
            && matches!(job.stage, ReadStage::Entries)
            && job.io_retries < IO_RETRIES_MAX
            && !cx.shared.failed
        {
            self.release(cx, &job);
            job.io_retries += 1;
            return self.plan_read(cx, job);
        }
        if job.purpose == ReadPurpose::Rewrite {
            self.release(cx, &job);
            let bytes = match result {
                Ok(Output::Read { buffer, bytes }) => Ok(buffer.freeze().slice(..bytes)),
                other => Err(other.err().map_or(ReadError::Closed, ReadError::Io)),
            };
            return cx.rewriter.on_read_complete(job.extent, bytes);
        }
        if job.purpose == ReadPurpose::Scrub && !job.is_looking_up() {
            self.release(cx, &job);
            if let Some(job) = cx.scrubber.on_read_complete(cx.shared, job, result) {
                self.plan_read(cx, job);
            }
            return;
        }
        let (buffer, bytes) = match result {
            Ok(Output::Read { buffer, bytes }) => (buffer, bytes),
            Ok(_) => return self.end_read(cx, job, Err(ReadError::Closed)),
            Err(error) => return self.on_read_error(cx, job, error),
        };
        if cx.shared.failed {
            return self.end_read(cx, job, Err(ReadError::Closed));
        }
        let data = buffer.freeze().slice(..bytes);
        let is_lookup = !matches!(job.stage, ReadStage::Entries);
        if is_lookup {
            return self.on_lookup_read(cx, job, &data);
        }
        let is_still_indexed =
            cx.shared.partitions.get(job.partition).is_some_and(|log| job.retain_indexed_spans(log));
        if !is_still_indexed {
            self.release(cx, &job);
            if job.attempts >= ATTEMPTS_MAX {
                return cx.deliver(&job, Err(ReadError::Truncated));
            }
            let first = job.first;
            if first > cx.shared.readable(job.partition) {
                let last = cx.shared.last(job.partition);
                return cx.deliver(&job, Err(ReadError::NotInLog { first, last }));
            }
            if job.seek.is_none()
                && let Some(range) = self.cached(cx.shared, job.partition, first, job.last, job.bytes_max)
            {
                return cx.deliver(&job, Ok(range));
            }
            return self.start_attempt(cx, job);
        }
        if job.is_shared {
            self.extents.insert(job.extent, data.clone(), cx.shared.clock.now);
        }
        let result =
            job.extract(Owner::of(&cx.shared.options), &data).map_err(|corruption| ReadError::Corrupt {
                file: cx.shared.path_of(job.base),
                offset: corruption.lsn.0 - job.base.0,
                partition: job.partition,
                index: corruption.index,
                through: corruption.last.min(job.last).max(corruption.index),
                reason: corruption.reason,
            });
        if job.is_retained && result.is_ok() {
            for (extent, bytes) in [(job.extent, data)].into_iter().chain(std::mem::take(&mut job.fetched)) {
                self.recent.insert(extent, bytes, cx.shared.clock.now);
            }
            self.tail.make_room(cx.shared.durable, self.extents.memory_bytes() + self.recent.memory_bytes());
        }
        self.release(cx, &job);
        match result {
            Ok(range) => self.finish_or_continue(cx, job, range),
            Err(error) => cx.deliver(&job, Err(error)),
        }
    }

    /// Continues or ends a read whose disk operation has failed.
    fn on_read_error(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, error: IoError) {
        let is_device_error = error.kind == IoErrorKind::Device;
        let is_lookup = !matches!(job.stage, ReadStage::Entries);
        if is_device_error && is_lookup {
            // An unreadable summary is treated as corrupt.
            return self.on_lookup_read(cx, job, &Bytes::new());
        }
        if !is_device_error || cx.shared.failed {
            return self.end_read(cx, job, Err(ReadError::Io(error)));
        }
        if job.is_shared || job.has_several_spans() {
            // Retry with one span, which `bytes_max = 1` enforces, because the unreadable page may lie between the
            // spans or affect only some of them.
            self.release(cx, &job);
            job.bytes_max = 1;
            return self.plan_read(cx, job);
        }
        // Unreadable bytes count as corruption.
        let corruption = ReadError::Corrupt {
            file: cx.shared.path_of(job.base),
            offset: job.extent.0 - job.base.0,
            partition: job.partition,
            index: job.first,
            through: job.last_planned_index().max(job.first),
            reason: error.to_string(),
        };
        self.end_read(cx, job, Err(corruption));
    }

    /// Continues a read with the summary chunk or the scanned segment bytes that locate its entries.
    fn on_lookup_read(&mut self, cx: &mut ReadContext<'_>, mut job: ReadJob, data: &Bytes) {
        match std::mem::take(&mut job.stage) {
            ReadStage::Entries | ReadStage::Raw => {}
            ReadStage::Summary(chunk) => {
                self.release(cx, &job);
                let base = name::segment_of(job.base);
                let from = (chunk.lsn.0 - job.extent.0) as usize; // below a page
                let record = data.get(from..).unwrap_or_default();
                if let Some(payload) = chunk.verify(record, cx.shared.options.incarnation, base) {
                    self.summaries.insert(chunk.lsn, Block::from_chunk(payload));
                    return self.plan_read(cx, job);
                }
                match cx.shared.partitions.get(job.partition).and_then(|log| log.find(job.first)) {
                    Some(EntryLocation::Segment { segment, .. }) if segment == base => {
                        self.scan_segment(cx, job, base)
                    }
                    _ => self.plan_read(cx, job),
                }
            }
            ReadStage::Segment(mut scan) => {
                let has_more = scan.consume(data);
                if has_more {
                    (job.extent, job.extent_bytes) = scan.next_read();
                    job.stage = ReadStage::Segment(scan);
                    return self.submit_read(cx, job);
                }
                if scan.is_foreign() {
                    tracing::error!(file = %cx.shared.path_of(job.base).display(), "{FOREIGN_FILE}; its entries count as corrupt");
                    cx.shared.files.mark_foreign(job.base);
                } else {
                    self.summaries.insert(job.base, Block::SegmentSpans(Arc::new(scan.take_spans())));
                }
                job.stage = ReadStage::Segment(scan);
                self.release(cx, &job);
                self.plan_read(cx, job);
            }
        }
    }
}
