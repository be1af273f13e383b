//! Writes the summaries of segments, and evicts the in-memory spans that they replace.
//!
//! When a segment is no longer among the newest, its spans are written to a summary file next to it. Once the summary
//! is durable, the spans are replaced in memory by one ref per partition, which only points to the segment, and reads
//! look the spans up in the summary. A summary is not authoritative, because entries may have been truncated or moved
//! since it was written, and only the refs reflect that. Recovery uses only the summaries that its checkpoint lists.
//!
//! Entries that recovery found corrupt are left out, and their spans stay in memory. A failed write is retried.
//! However, if the disk is full or an inaccessible file occupies the summary's path, the segment gets no summary, so
//! that a segment rewrite can still free it. Readers then have to scan the segment.

use crate::error::WalError;
use crate::format::{ChunkStart, SummaryHeader, SummarySpan, encode_summary};
use crate::index::span::LookupSpan;
use crate::options::Options;
use crate::segment::file_writer::FileWriter;
use crate::segment::name;
use crate::segment::stats::{Layout, SegmentStats};
use crate::segment::table::SummaryChunk;
use crate::wal::operations::PendingOp;
use crate::wal::shared_state::SharedState;
use core::time::Duration;
use std::ops::Range;
use tidelog_io::{FileId, Io, IoError, IoErrorKind, Output};
use tidelog_types::record::HEADER_BYTES;
use tidelog_types::{Index, Lsn, Monotonic, PartitionId, RecordHeader, RecordKind};

/// The number of newest segments whose spans stay in memory, including the active one.
const RESIDENT_SEGMENTS: usize = 2;
/// Maximum payload bytes of a summary chunk. Reading an old entry may require loading one chunk.
const CHUNK_BYTES_MAX: usize = (16 << 10) - HEADER_BYTES;
/// Maximum number of partitions processed in one tick.
const PARTITIONS_PER_TICK_MAX: usize = 512;
/// A segment with at most this many partitions counts as already sorted if its spans average at least `SPAN_BYTES_MIN`.
const SORTED_PARTITIONS_MAX: usize = 64;
const SPAN_BYTES_MIN: u64 = 16 << 10;
/// The delay before a failed write is retried.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The spans of a file, by ascending partition.
#[derive(Debug, Default)]
pub(super) struct PartitionSpans {
    spans: Vec<SummarySpan>,
    /// Each partition, with its range of `spans`.
    ranges: Vec<(PartitionId, Range<usize>)>,
}

impl PartitionSpans {
    /// Adds the spans of the next partition, if it has any.
    pub(super) fn add(&mut self, partition: PartitionId, spans: impl Iterator<Item = SummarySpan>) {
        let start = self.spans.len();
        self.spans.extend(spans);
        if self.spans.len() > start {
            self.ranges.push((partition, start..self.spans.len()));
        }
    }

    fn iter(&self) -> impl Iterator<Item = (PartitionId, &[SummarySpan])> {
        self.ranges.iter().map(|(partition, range)| (*partition, &self.spans[range.clone()]))
    }

    /// Encodes the summary of the file at `base`, as one record for each chunk. Returns the encoded records, and the
    /// location of each chunk, given that the summary is written at `start`.
    pub(super) fn encode(
        &self,
        options: &Options,
        (base, segment_seq): (Lsn, u64),
        start: Lsn,
    ) -> (Vec<u8>, Box<[SummaryChunk]>) {
        let summary_header =
            SummaryHeader { incarnation: options.incarnation, segment_seq, base, chunk: 0, chunk_count: 1 };
        let chunks: Vec<(ChunkStart, Vec<u8>)> =
            encode_summary(&summary_header, self.iter(), CHUNK_BYTES_MAX);
        let header = RecordHeader {
            index: Index(base.0),
            cluster: options.cluster_tag,
            ..RecordHeader::new(RecordKind::Summary, PartitionId(0))
        };
        let records: Vec<_> = chunks.iter().map(|(_, payload)| header.with_payload(payload)).collect();
        let lengths = chunks.iter().map(|(first, payload)| (*first, payload.len() as u32)); // at most CHUNK_BYTES_MAX
        (records.concat(), SummaryChunk::lay_out(start, lengths))
    }

    /// Computes the layout and byte counts of a segment of `capacity` bytes that holds these spans.
    fn stats(&self, capacity: u64) -> SegmentStats {
        let entry_bytes =
            |spans: &[SummarySpan]| spans.iter().map(|span| u64::from(span.record_bytes)).sum::<u64>();
        let stored_bytes = entry_bytes(&self.spans);
        // A span's byte range also includes the records of other partitions that lie between its own. Each comparison
        // of the form `a * 5 >= b * 4` below means that `a` is at least four fifths of `b`.
        let span_range_bytes: u64 = self.spans.iter().map(|span| u64::from(span.bytes)).sum();
        let has_long_spans = stored_bytes >= self.spans.len() as u64 * SPAN_BYTES_MIN
            && stored_bytes * 5 >= span_range_bytes * 4;
        let dominant =
            self.iter().find(|(_, spans)| entry_bytes(spans) * 5 >= capacity * 4).map(|(id, _)| id);
        let layout = match self.ranges.len() {
            ..=SORTED_PARTITIONS_MAX if has_long_spans && stored_bytes * 5 >= capacity * 4 => Layout::Sorted,
            1 if dominant.is_some() => Layout::Sorted,
            _ => Layout::Interleaved { dominant },
        };
        SegmentStats {
            layout,
            stored_bytes: stored_bytes.min(capacity),
            capacity_bytes: capacity,
            ..SegmentStats::default()
        }
    }
}

/// The stage that the summary of one segment has reached.
#[derive(Debug)]
enum SummaryStage {
    /// The spans of the partitions before `next_partition` have been collected. Concurrent truncations and repairs can
    /// only shorten spans, because nothing is appended to the segment any more.
    Collect { next_partition: PartitionId, spans: PartitionSpans },
    /// The summary file is being written.
    Write { chunks: Box<[SummaryChunk]>, stats: SegmentStats },
    /// The spans of the partitions before `next_partition` have been replaced by refs.
    Evict { next_partition: PartitionId },
}

/// The background job that summarizes a WAL's segments, one at a time.
#[derive(Debug)]
pub(crate) struct Summaries {
    /// The segment's base, and the stage of its summary.
    job: Option<(Lsn, SummaryStage)>,
    writer: FileWriter,
    retry_at: Option<Monotonic>,
}

impl Summaries {
    pub(crate) const fn new(writer: FileWriter) -> Summaries {
        Summaries { job: None, writer, retry_at: None }
    }

    /// The oldest segment whose spans may be evicted from memory once its batches are durable.
    fn next_segment(shared: &SharedState) -> Option<Lsn> {
        // When disk space is tight, the segment before the active one may be the only one that a rewrite can free.
        let resident_max = if shared.is_tight() { 1 } else { RESIDENT_SEGMENTS };
        shared.files.resident().front().copied().filter(|_| shared.files.resident().len() > resident_max)
    }

    /// Whether no summary is in progress or needed.
    pub(crate) fn may_idle(&self, shared: &SharedState) -> bool {
        self.job.is_none() && Self::next_segment(shared).is_none()
    }

    /// The time at which the next step is due, or `None` if there is no work or it is waiting for I/O.
    pub(crate) fn next_deadline(&self, shared: &SharedState) -> Option<Monotonic> {
        match &self.job {
            Some(_) => (self.writer.backlog() == 0).then_some(shared.clock.now),
            None => {
                let file = shared.files.get(Self::next_segment(shared)?)?;
                (file.written_end <= shared.durable || shared.is_idle())
                    .then(|| self.retry_at.unwrap_or(shared.clock.now))
            }
        }
    }

    /// Whether a segment's spans are being evicted. It then has both spans and refs, so its live bytes are unknown.
    pub(crate) const fn is_evicting(&self) -> bool {
        matches!(self.job, Some((_, SummaryStage::Evict { .. })))
    }

    /// The files that are open for writing.
    pub(crate) fn files(&self) -> impl Iterator<Item = FileId> {
        self.writer.files()
    }

    /// Does a bounded amount of work for one tick.
    pub(crate) fn advance(&mut self, shared: &mut SharedState, io: &mut dyn Io) {
        if self.next_deadline(shared).is_none_or(|at| shared.clock.now < at) {
            return;
        }
        let first_stage =
            SummaryStage::Collect { next_partition: PartitionId(0), spans: PartitionSpans::default() };
        let Some((base, stage)) =
            self.job.take().or_else(|| Some((Self::next_segment(shared)?, first_stage)))
        else {
            return;
        };
        self.retry_at = None;
        let next_stage = match stage {
            SummaryStage::Collect { next_partition, spans } => {
                self.collect(shared, base, next_partition, spans)
            }
            SummaryStage::Write { chunks, stats } => self.finish_write(shared, base, chunks, stats),
            SummaryStage::Evict { next_partition } => Self::evict_spans(shared, base, next_partition),
        };
        self.job = next_stage.map(|stage| (base, stage));
        self.submit(shared, io);
    }

    fn collect(
        &mut self,
        shared: &mut SharedState,
        base: Lsn,
        next_partition: PartitionId,
        mut spans: PartitionSpans,
    ) -> Option<SummaryStage> {
        // A segment without live entries needs no summary, because a released entry never becomes live again.
        let Some(file) = shared.files.get(base).filter(|file| file.ref_count > 0) else {
            shared.files.remove_resident(base);
            return None;
        };
        for (visited_partitions, (id, log)) in shared.partitions.iter_from(next_partition).enumerate() {
            if visited_partitions == PARTITIONS_PER_TICK_MAX {
                return Some(SummaryStage::Collect { next_partition: id, spans });
            }
            let segment_spans =
                log.spans.iter().filter(|s| base <= s.lsn && s.lsn < file.end && !s.is_corrupt());
            spans.add(id, segment_spans.map(|span| to_summary_span(span, base)));
        }
        let summary_base = name::summary_of(base);
        let (records, chunks) = spans.encode(&shared.options, (base, file.seq), summary_base);
        self.writer.create(summary_base);
        self.writer.finish(summary_base, &records);
        self.writer.sync_directory();
        shared.stats.summary_bytes += records.len() as u64;
        Some(SummaryStage::Write { chunks, stats: spans.stats(file.end.0 - base.0) })
    }

    /// Attaches the summary to its segment once the write has ended, or schedules a retry if the write failed.
    fn finish_write(
        &mut self,
        shared: &mut SharedState,
        base: Lsn,
        mut chunks: Box<[SummaryChunk]>,
        stats: SegmentStats,
    ) -> Option<SummaryStage> {
        if let Some(error) = self.writer.take_error() {
            tracing::warn!(%error, "failed to write a segment summary");
            // An inaccessible file may occupy the summary's path permanently, so retrying would block all later
            // summaries.
            if !shared.is_full() && !matches!(error.kind, IoErrorKind::Denied | IoErrorKind::Exists) {
                self.retry_at = Some(shared.clock.now.after(RETRY_DELAY));
                return None;
            }
            chunks = Box::default();
        }
        self.writer.commit();
        if shared.files.get(base).is_none() {
            shared.allocator.discard(shared.path_of(name::summary_of(base)), None);
            return None;
        }
        shared.stats.summaries += 1;
        shared.files.set_summary(base, chunks, stats);
        Self::evict_spans(shared, base, PartitionId(0))
    }

    fn evict_spans(shared: &mut SharedState, base: Lsn, next_partition: PartitionId) -> Option<SummaryStage> {
        let end = shared.files.get(base)?.end;
        let resume_at = shared.partitions.update_from(next_partition, PARTITIONS_PER_TICK_MAX, |log| {
            log.replace_spans_with_refs(base, end, &mut shared.files)
        });
        resume_at.map(|next_partition| SummaryStage::Evict { next_partition })
    }

    fn submit(&mut self, shared: &mut SharedState, io: &mut dyn Io) {
        if let Some(op) = self.writer.next_operation() {
            shared.submit(io, PendingOp::WriteSummary, op);
        }
    }

    /// Handles the completion of an operation on the summary file.
    pub(crate) fn on_write_complete(
        &mut self,
        shared: &mut SharedState,
        io: &mut dyn Io,
        result: Result<Output, IoError>,
    ) -> Result<(), WalError> {
        self.writer.on_complete(result)?;
        if !shared.failed {
            self.submit(shared, io);
        }
        Ok(())
    }
}

fn to_summary_span(span: &LookupSpan, base: Lsn) -> SummarySpan {
    SummarySpan {
        first: span.first,
        count: span.count,
        generation: span.generation,
        offset: span.lsn.0 - base.0,
        bytes: span.bytes,
        // A summary stores this size in units of 64 bytes, so an estimate is rounded down.
        record_bytes: if span.is_contiguous { span.bytes } else { span.record_bytes / 64 * 64 },
        is_contiguous: span.is_contiguous,
        before: span.before,
        record_time: span.record_time,
    }
}
