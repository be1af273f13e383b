//! The output of a segment rewrite: sorted segments.
//!
//! The partitions are divided by id into *ranges* that fit one file each. Small partitions get ranges of their own,
//! whose files are merged by later rewrites. Each range collects records in a buffer. When the buffer is full, its
//! records are appended to the range's file, ordered by partition. When the file is full, its summary is appended, and
//! the range continues in a new file.
//!
//! Partitions of equal size would fill all buffers at the same moment, so each range's first buffer has a different
//! length, which staggers the writes.

use super::source::LiveRecord;
use crate::format::{Boundary, SummarySpan};
use crate::index::partition::SPAN_RANGE_MAX;
use crate::index::span::CopiedRange;
use crate::segment::allocator::Spare;
use crate::segment::file_writer::FileWriter;
use crate::segment::stats::{Layout, SegmentStats};
use crate::segment::table::SegmentFile;
use crate::wal::background::summary::PartitionSpans;
use crate::wal::shared_state::SharedState;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{FixedMap, Index, Lsn, PartitionId};

/// Maximum number of partition ranges of one rewrite. Each range has one open file, and one more file may be waiting
/// for its fsync.
pub(crate) const RANGES_MAX: usize = 32;
/// A partition is small if its bytes are less than the segment size divided by this number.
const SMALL_PARTITION_DIVISOR: u64 = 64;
/// Maximum total bytes of all buffers. If half a segment is less than this, that is the limit instead.
const BUFFERS_BYTES_MAX: u64 = 32 << 20;
/// The minimum and maximum bytes of a single buffer.
const BUFFER_BYTES: std::ops::RangeInclusive<u64> = 16 << 10..=8 << 20;
/// Maximum number of runs in a buffer, because they are all sorted in one tick.
const BUFFER_RUNS_MAX: usize = 16 << 10;
/// The bytes that a file reserves for each span of its summary. Most spans take less than half of that.
const SUMMARY_BYTES_PER_SPAN: u64 = 32;
/// Maximum bytes of one write, unless a single record is longer.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// Consecutive entries of one partition and source file, stored contiguously in a buffer or an output file.
#[derive(Clone, Copy, Debug)]
struct EntryRun {
    partition: PartitionId,
    /// The base LSN of the source file.
    source: Lsn,
    span: SummarySpan,
    /// The log offset and timestamp after the run's last entry.
    after: Boundary,
}

impl EntryRun {
    fn next_index(&self) -> Index {
        Index(self.span.first.0 + u64::from(self.span.count))
    }

    /// Appends this run to `runs`, whose bytes it follows, merging it into the last run if it continues that run.
    fn append_to(self, runs: &mut Vec<EntryRun>) {
        match runs.last_mut() {
            Some(last)
                if (last.partition, last.source, last.next_index())
                    == (self.partition, self.source, self.span.first)
                    && last.span.generation == self.span.generation
                    && u64::from(last.span.bytes + self.span.bytes) <= SPAN_RANGE_MAX =>
            {
                (last.span.count, last.after) = (last.span.count + self.span.count, self.after);
                last.span.bytes += self.span.bytes;
                last.span.record_bytes = last.span.bytes;
                last.span.record_time = last.span.record_time.max(self.span.record_time);
            }
            _ => runs.push(self),
        }
    }
}

/// The partitions that share an output file, with their write buffer.
#[derive(Debug, Default)]
struct PartitionRange {
    has_small_partitions: bool,
    buffer: Vec<u8>,
    /// The number of bytes by which the first buffer is shorter than later ones.
    stagger_bytes: usize,
    buffered_runs: Vec<EntryRun>,
    /// The base LSN of the current file, once it exists.
    base: Option<Lsn>,
    /// The runs that were written to the current file.
    written_runs: Vec<EntryRun>,
    written_bytes: u64,
}

impl PartitionRange {
    /// The length that the file would have after appending the buffer and one more run of `extra_bytes`.
    fn projected_len(&self, extra_bytes: usize) -> u64 {
        let span_count = (self.written_runs.len() + self.buffered_runs.len() + 1) as u64;
        self.written_bytes
            + (self.buffer.len() + extra_bytes + PAGE_BYTES) as u64
            + span_count * SUMMARY_BYTES_PER_SPAN
    }
}

/// A completed sorted segment, whose writes have been queued.
#[derive(Debug)]
pub(super) struct SortedSegment {
    pub(super) base: Lsn,
    pub(super) file: SegmentFile,
    /// The copied entries, in descending order of partition and index.
    pub(super) runs: Vec<(PartitionId, CopiedRange)>,
}

/// The work that must be done for a range before more records can be copied.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum PendingFlush {
    /// Append the range's buffer to its file, starting with the run at this index.
    Buffer(usize),
    /// Finish the range's file by appending its summary.
    File { is_full: bool },
}

/// The sorted segments that one rewrite writes.
#[derive(Debug)]
pub(super) struct SortedOutput {
    range_by_partition: FixedMap<PartitionId, u8>,
    ranges: Vec<PartitionRange>,
    /// The position in `ranges` of the range that needs a flush, and the kind of flush.
    pending_flush: Option<(usize, PendingFlush)>,
    file_bytes_max: u64,
    buffer_bytes: usize,
    /// The number of times that the entries in the small partitions' output files have been merged.
    level: u8,
    /// Whether the only output file is a spare, which is overwritten. The spare is not taken from the allocator until
    /// the first write.
    fills_spare: bool,
    pub(super) files: Vec<SortedSegment>,
}

impl SortedOutput {
    /// Divides the partitions into ranges. `sizes` lists the bytes to be copied for each partition, in ascending order
    /// of id.
    pub(super) fn new(
        sizes: &[(PartitionId, u64)],
        segment_bytes: u64,
        level: u8,
        fills_spare: bool,
    ) -> SortedOutput {
        let mut range_by_partition = FixedMap::default();
        let mut ranges = Vec::new();
        let is_small = |bytes: u64| bytes * SMALL_PARTITION_DIVISOR < segment_bytes && !fills_spare;
        // The small partitions are assigned first, and leave at least one range for the others.
        for (has_small_partitions, ranges_max) in
            [(true, RANGES_MAX - 1), (false, if fills_spare { 1 } else { RANGES_MAX })]
        {
            let mut range_bytes = None;
            for &(id, bytes) in sizes.iter().filter(|(_, bytes)| is_small(*bytes) == has_small_partitions) {
                // Leave 1/32 of the file free, because the sizes are estimates and the summary needs room too.
                let fits = |range_bytes: &u64| {
                    range_bytes + bytes <= segment_bytes - segment_bytes / 32 || ranges.len() >= ranges_max
                };
                range_bytes = range_bytes.filter(fits).map(|range_bytes| range_bytes + bytes).or_else(|| {
                    ranges.push(PartitionRange { has_small_partitions, ..PartitionRange::default() });
                    Some(bytes)
                });
                range_by_partition.insert(id, (ranges.len() - 1) as u8); // at most RANGES_MAX
            }
        }
        let bytes_per_range = (segment_bytes / 2).min(BUFFERS_BYTES_MAX) / ranges.len().max(1) as u64;
        let buffer_bytes = bytes_per_range.clamp(*BUFFER_BYTES.start(), *BUFFER_BYTES.end()) as usize;
        let stagger_step_bytes = buffer_bytes / ranges.len().max(1);
        ranges.iter_mut().enumerate().for_each(|(i, range)| range.stagger_bytes = i * stagger_step_bytes);
        let pending_flush = None;
        let files = Vec::new();
        SortedOutput {
            range_by_partition,
            ranges,
            pending_flush,
            file_bytes_max: segment_bytes,
            buffer_bytes,
            level,
            fills_spare,
            files,
        }
    }

    /// Whether [`Self::step`] must run before the next record can be copied.
    pub(super) const fn has_pending_flush(&self) -> bool {
        self.pending_flush.is_some()
    }

    /// Whether the output is limited to one spare, and that spare is full.
    pub(super) fn is_full(&self) -> bool {
        self.fills_spare && !self.files.is_empty()
    }

    /// The number of runs in memory.
    pub(super) fn run_count(&self) -> usize {
        let unfinished_runs: usize = self.ranges.iter().map(|range| range.written_runs.len()).sum();
        unfinished_runs + self.files.iter().map(|file| file.runs.len()).sum::<usize>()
    }

    /// Copies a record from the file at `source`. Returns `false`, without copying it, if a flush is needed first.
    pub(super) fn copy(&mut self, source: Lsn, LiveRecord { header, bytes, before }: LiveRecord<'_>) -> bool {
        let range_index = usize::from(
            *self
                .range_by_partition
                .get(&header.partition)
                .expect("every partition with entries in a source file must have an output range"),
        );
        let range = &mut self.ranges[range_index];
        let overflows_file = range.projected_len(bytes.len()) > self.file_bytes_max;
        let is_buffer_full = range.stagger_bytes + range.buffer.len() + bytes.len() > self.buffer_bytes
            || range.buffered_runs.len() == BUFFER_RUNS_MAX;
        if !range.buffer.is_empty() && (overflows_file || is_buffer_full) {
            range.stagger_bytes = 0;
            self.pending_flush = Some((range_index, PendingFlush::Buffer(0)));
        } else if overflows_file && range.base.is_some() {
            self.pending_flush = Some((range_index, PendingFlush::File { is_full: true }));
        } else {
            let len = bytes.len() as u32;
            let offset = range.buffer.len() as u64; // bounded by the record size
            let first = header.index;
            let generation = header.generation;
            let span = SummarySpan {
                first,
                count: 1,
                generation,
                offset,
                bytes: len,
                record_bytes: len,
                is_contiguous: true,
                before,
                record_time: header.record_time(),
            };
            EntryRun { partition: header.partition, source, span, after: Boundary::after(header) }
                .append_to(&mut range.buffered_runs);
            range.buffer.reserve_exact(self.buffer_bytes.saturating_sub(range.buffer.len()));
            range.buffer.extend_from_slice(bytes);
        }
        self.pending_flush.is_none()
    }

    /// Schedules the next flush after the last record has been copied. Returns `false` once all files are finished.
    pub(super) fn schedule_final_flush(&mut self) -> bool {
        let unfinished_range =
            self.ranges.iter().position(|range| !range.buffer.is_empty() || range.base.is_some());
        self.pending_flush =
            unfinished_range.map(|range_index| match self.ranges[range_index].buffer.is_empty() {
                true => (range_index, PendingFlush::File { is_full: false }),
                false => (range_index, PendingFlush::Buffer(0)),
            });
        unfinished_range.is_some()
    }

    /// Does part of the pending flush, with a single write.
    pub(super) fn step(&mut self, shared: &mut SharedState, writer: &mut FileWriter, budget: &mut usize) {
        match self.pending_flush.take() {
            Some((range_index, PendingFlush::Buffer(first_run))) => {
                self.flush_buffer(range_index, first_run, shared, writer, budget)
            }
            Some((range_index, PendingFlush::File { is_full })) => {
                self.finish_file(range_index, is_full, shared, writer);
                *budget = 0;
            }
            None => {}
        }
    }

    fn begin_file(&mut self, shared: &mut SharedState, writer: &mut FileWriter) -> Lsn {
        let base = shared.files.next_sorted();
        // A file exceeds the segment size only by its summary or by one record, so this much LSN space is enough.
        shared.files.reserve_sorted_until(base.plus(2 * self.file_bytes_max.max(BATCH_BYTES_MAX as u64)));
        let is_usable = |spare: &Spare| self.fills_spare && spare.bytes == self.file_bytes_max;
        match shared
            .allocator
            .spares
            .iter()
            .rposition(is_usable)
            .and_then(|i| shared.allocator.spares.remove(i))
        {
            Some(spare) => writer.overwrite(base, spare),
            None => {
                self.fills_spare = false;
                writer.create(base);
            }
        }
        base
    }

    fn flush_buffer(
        &mut self,
        range_index: usize,
        first_run: usize,
        shared: &mut SharedState,
        writer: &mut FileWriter,
        budget: &mut usize,
    ) {
        let base = self.ranges[range_index].base.unwrap_or_else(|| self.begin_file(shared, writer));
        let range = &mut self.ranges[range_index];
        range.base = Some(base);
        if first_run == 0 {
            range.buffered_runs.sort_unstable_by_key(|run| (run.partition, run.span.first));
        }
        let mut end_run = first_run;
        let mut bytes = 0;
        let bytes_max = WRITE_BYTES_MAX.min(*budget);
        while let Some(run) = range.buffered_runs.get(end_run).filter(|_| bytes < bytes_max) {
            let span = SummarySpan { offset: range.written_bytes, ..run.span };
            EntryRun { span, ..*run }.append_to(&mut range.written_runs);
            range.written_bytes += u64::from(span.bytes);
            (end_run, bytes) = (end_run + 1, bytes + span.bytes as usize);
        }
        let bytes_of = |run: &EntryRun| &range.buffer[run.span.offset as usize..][..run.span.bytes as usize];
        writer.append(base, range.buffered_runs[first_run..end_run].iter().map(bytes_of));
        *budget = budget.saturating_sub(bytes);
        if end_run < range.buffered_runs.len() {
            self.pending_flush = Some((range_index, PendingFlush::Buffer(end_run)));
        } else {
            range.buffer.clear();
            range.buffered_runs.clear();
        }
    }

    fn finish_file(
        &mut self,
        range_index: usize,
        is_full: bool,
        shared: &mut SharedState,
        writer: &mut FileWriter,
    ) {
        let range = &mut self.ranges[range_index];
        let Some(base) = range.base.take() else { return };
        let mut written_runs = std::mem::take(&mut range.written_runs);
        let entry_bytes = std::mem::take(&mut range.written_bytes);
        written_runs.sort_by_key(|run| (run.partition, run.span.first));
        let mut spans = PartitionSpans::default();
        for runs in written_runs.chunk_by(|a, b| a.partition == b.partition) {
            spans.add(runs[0].partition, runs.iter().map(|run| run.span));
        }
        // A sorted segment has the segment sequence number 0, and its summary follows its entries.
        let (records, chunks) = spans.encode(&shared.options, (base, 0), base.plus(entry_bytes));
        writer.finish(base, &records);
        let used_bytes = (entry_bytes + records.len() as u64).next_multiple_of(PAGE_BYTES as u64);
        let file_bytes = if self.fills_spare { used_bytes.max(self.file_bytes_max) } else { used_bytes };
        shared.stats.rewrite_written_bytes += used_bytes;
        shared.space.deduct(if self.fills_spare { 0 } else { used_bytes });
        let layout = match (written_runs.first(), written_runs.last()) {
            (Some(first), Some(last)) if range.has_small_partitions => {
                Layout::SmallPartitions { level: self.level, first: first.partition, last: last.partition }
            }
            _ => Layout::Sorted,
        };
        // The unused part of a spare counts as garbage, unless nothing more would have fitted.
        let capacity = if self.fills_spare && !is_full { file_bytes } else { entry_bytes };
        let file = SegmentFile {
            end: base.plus(file_bytes),
            written_end: base.plus(entry_bytes),
            epoch: shared.epoch,
            summary: Some(chunks),
            stats: SegmentStats {
                layout,
                stored_bytes: entry_bytes,
                capacity_bytes: capacity,
                ..SegmentStats::default()
            },
            ..SegmentFile::default()
        };
        self.files.push(SortedSegment { base, file, runs: copied_runs(&written_runs) });
    }
}

/// Merges adjacent runs whose entries are consecutive and from the same source. The input is in ascending order, and
/// the result is in descending order.
fn copied_runs(written_runs: &[EntryRun]) -> Vec<(PartitionId, CopiedRange)> {
    let continues = |a: &EntryRun, b: &EntryRun| {
        (a.partition, a.source, a.next_index()) == (b.partition, b.source, b.span.first)
    };
    let merged_runs = written_runs.chunk_by(continues).rev().map(|runs| {
        let first = runs[0];
        let last = runs[runs.len() - 1];
        let bytes = runs.iter().map(|run| run.span.bytes).sum();
        let source = first.source;
        let before = first.span.before;
        let after = last.after;
        (
            first.partition,
            CopiedRange {
                first: first.span.first,
                last: last.next_index().prev(),
                source,
                bytes,
                before,
                after,
                record_time: runs.iter().map(|run| run.span.record_time).max().unwrap_or_default(),
            },
        )
    });
    merged_runs.collect()
}
