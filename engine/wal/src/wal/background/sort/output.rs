//! The output of a pass: sorted files.
//!
//! The partitions are divided, by id, into *ranges* that fit one file each. Small partitions have ranges of their own,
//! whose files are *thin*. A range collects records in a buffer. A full buffer is appended to the range's file, ordered by
//! partition. A full file gets its summary, and the range continues in a new one.
//!
//! Equal partitions would fill all buffers at the same moment. So the first buffer of each range has another length.

use super::source::LiveRecord;
use crate::format::{Boundary, SummarySpan};
use crate::index::partition::SPAN_RANGE_MAX;
use crate::index::span::CopiedRun;
use crate::segment::allocator::Spare;
use crate::segment::contents::{Contents, Layout};
use crate::segment::file_writer::FileWriter;
use crate::segment::table::SegmentFile;
use crate::wal::background::summary::PartitionSpans;
use crate::wal::wal_core::WalCore;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{FixedMap, Index, Lsn, PartitionId};

/// Maximum ranges of a pass. Each has one open file, and one more file may wait for its sync.
pub(crate) const RANGES_MAX: usize = 32;
/// A partition is small if it has less than one part in this many of a segment.
const SMALL_PART: u64 = 64;
/// Maximum bytes of all buffers, and limits for each. They take at most half a segment together.
const BUFFERS_BYTES_MAX: u64 = 32 << 20;
const BUFFER_BYTES: std::ops::RangeInclusive<u64> = 16 << 10..=8 << 20;
/// Maximum runs in a buffer, which are sorted in one turn.
const BUFFER_RUNS_MAX: usize = 16 << 10;
/// The bytes that a file keeps free for each span of its summary. Most spans take less than half of it.
const SPAN_BYTES: u64 = 32;
/// Maximum bytes of one write, unless a single record is longer.
const WRITE_BYTES_MAX: usize = 1 << 20;

/// Consecutive entries of one source, back to back in a buffer or in a file.
#[derive(Clone, Copy, Debug)]
struct EntryRun {
    partition: PartitionId,
    source: Lsn,
    span: SummarySpan,
    after: Boundary,
}

impl EntryRun {
    fn next(&self) -> Index {
        Index(self.span.first.0 + u64::from(self.span.count))
    }

    /// Appends this run to `runs`, whose bytes it follows, as a part of the last one if it continues that.
    fn append_to(self, runs: &mut Vec<EntryRun>) {
        match runs.last_mut() {
            Some(last)
                if (last.partition, last.source, last.next())
                    == (self.partition, self.source, self.span.first)
                    && last.span.generation == self.span.generation
                    && u64::from(last.span.bytes + self.span.bytes) <= SPAN_RANGE_MAX =>
            {
                (last.span.count, last.after) = (last.span.count + self.span.count, self.after);
                last.span.bytes += self.span.bytes;
                last.span.held = last.span.bytes;
            }
            _ => runs.push(self),
        }
    }
}

/// The partitions that share a file.
#[derive(Debug, Default)]
struct PartitionRange {
    is_thin: bool,
    buffer: Vec<u8>,
    /// The bytes by which the first buffer is shorter than the others.
    head_start: usize,
    buffered: Vec<EntryRun>,
    /// The file's position, once it exists, and its runs and their bytes.
    base: Option<Lsn>,
    written: Vec<EntryRun>,
    written_bytes: u64,
}

impl PartitionRange {
    /// The length that the file would have with the buffer and `more` bytes in one more run.
    fn planned(&self, more: usize) -> u64 {
        let spans = (self.written.len() + self.buffered.len() + 1) as u64;
        self.written_bytes + (self.buffer.len() + more + PAGE_BYTES) as u64 + spans * SPAN_BYTES
    }
}

/// A sorted file whose operations are queued.
#[derive(Debug)]
pub(super) struct SortedFile {
    pub(super) base: Lsn,
    pub(super) file: SegmentFile,
    /// The copied entries, descending by partition and index.
    pub(super) runs: Vec<(PartitionId, CopiedRun)>,
}

/// The work that a range needs before it takes further records.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Backlog {
    /// Its buffer is appended to its file, from this run on.
    Buffer(usize),
    /// Its file is ended.
    File { is_full: bool },
}

/// The files that a pass writes.
#[derive(Debug)]
pub(super) struct SortedOutput {
    range_of: FixedMap<PartitionId, u8>,
    ranges: Vec<PartitionRange>,
    backlog: Option<(usize, Backlog)>,
    file_bytes: u64,
    buffer_bytes: usize,
    level: u8,
    /// Whether the only file is a spare. It is taken when it is needed.
    fills_spare: bool,
    pub(super) files: Vec<SortedFile>,
}

impl SortedOutput {
    /// Divides partitions into ranges. `sizes` has the bytes that each will get, ascending by id.
    pub(super) fn new(
        sizes: &[(PartitionId, u64)],
        segment_bytes: u64,
        level: u8,
        fills_spare: bool,
    ) -> SortedOutput {
        let (mut range_of, mut ranges) = (FixedMap::default(), Vec::new());
        let is_small = |bytes: u64| bytes * SMALL_PART < segment_bytes && !fills_spare;
        for (is_thin, most) in [(true, RANGES_MAX - 1), (false, if fills_spare { 1 } else { RANGES_MAX })] {
            let mut filled = None;
            for &(id, bytes) in sizes.iter().filter(|(_, bytes)| is_small(*bytes) == is_thin) {
                // The sizes are estimates, and the summary needs room too.
                let fits = |filled: &u64| {
                    filled + bytes <= segment_bytes - segment_bytes / 32 || ranges.len() >= most
                };
                filled = filled.filter(fits).map(|filled| filled + bytes).or_else(|| {
                    ranges.push(PartitionRange { is_thin, ..PartitionRange::default() });
                    Some(bytes)
                });
                range_of.insert(id, (ranges.len() - 1) as u8); // at most RANGES_MAX
            }
        }
        let each = (segment_bytes / 2).min(BUFFERS_BYTES_MAX) / ranges.len().max(1) as u64;
        let buffer_bytes = each.clamp(*BUFFER_BYTES.start(), *BUFFER_BYTES.end()) as usize;
        let step = buffer_bytes / ranges.len().max(1);
        ranges.iter_mut().enumerate().for_each(|(at, range)| range.head_start = at * step);
        let (backlog, files) = (None, Vec::new());
        SortedOutput {
            range_of,
            ranges,
            backlog,
            file_bytes: segment_bytes,
            buffer_bytes,
            level,
            fills_spare,
            files,
        }
    }

    /// Whether [`Self::step`] must run before the next record is offered.
    pub(super) const fn has_backlog(&self) -> bool {
        self.backlog.is_some()
    }

    /// Whether the spare is full.
    pub(super) fn is_full(&self) -> bool {
        self.fills_spare && !self.files.is_empty()
    }

    /// The number of runs in memory.
    pub(super) fn runs(&self) -> usize {
        let open: usize = self.ranges.iter().map(|range| range.written.len()).sum();
        open + self.files.iter().map(|file| file.runs.len()).sum::<usize>()
    }

    /// Copies a record of the file at `source`. Returns `false` if there is a backlog instead.
    pub(super) fn copy(&mut self, source: Lsn, LiveRecord { header, bytes, before }: LiveRecord<'_>) -> bool {
        let at = usize::from(*self.range_of.get(&header.partition).expect("no ref to a source is new"));
        let range = &mut self.ranges[at];
        let overflows = range.planned(bytes.len()) > self.file_bytes;
        let is_buffer_full = range.head_start + range.buffer.len() + bytes.len() > self.buffer_bytes
            || range.buffered.len() == BUFFER_RUNS_MAX;
        if !range.buffer.is_empty() && (overflows || is_buffer_full) {
            range.head_start = 0;
            self.backlog = Some((at, Backlog::Buffer(0)));
        } else if overflows && range.base.is_some() {
            self.backlog = Some((at, Backlog::File { is_full: true }));
        } else {
            let (len, offset) = (bytes.len() as u32, range.buffer.len() as u64); // a record
            let (first, generation) = (header.index, header.generation);
            let span = SummarySpan {
                first,
                count: 1,
                generation,
                offset,
                bytes: len,
                held: len,
                pure: true,
                before,
            };
            EntryRun { partition: header.partition, source, span, after: Boundary::after(header) }
                .append_to(&mut range.buffered);
            range.buffer.reserve_exact(self.buffer_bytes.saturating_sub(range.buffer.len()));
            range.buffer.extend_from_slice(bytes);
        }
        self.backlog.is_none()
    }

    /// Makes the rest of a range the backlog, after the last record. Returns `false` if all files are ended.
    pub(super) fn drain(&mut self) -> bool {
        let open = self.ranges.iter().position(|range| !range.buffer.is_empty() || range.base.is_some());
        self.backlog = open.map(|at| match self.ranges[at].buffer.is_empty() {
            true => (at, Backlog::File { is_full: false }),
            false => (at, Backlog::Buffer(0)),
        });
        open.is_some()
    }

    /// Works off a part of the backlog, with one write.
    pub(super) fn step(&mut self, core: &mut WalCore, writer: &mut FileWriter, budget: &mut usize) {
        match self.backlog.take() {
            Some((at, Backlog::Buffer(from))) => self.append(at, from, core, writer, budget),
            Some((at, Backlog::File { is_full })) => {
                self.end_file(at, is_full, core, writer);
                *budget = 0;
            }
            None => {}
        }
    }

    fn begin_file(&mut self, core: &mut WalCore, writer: &mut FileWriter) -> Lsn {
        let base = core.files.next_sorted();
        // A file exceeds a segment only by its summary, or by one record.
        core.files.use_sorted_until(base.plus(2 * self.file_bytes.max(BATCH_BYTES_MAX as u64)));
        let is_whole = |spare: &Spare| self.fills_spare && spare.bytes == self.file_bytes;
        match core.segments.free.iter().rposition(is_whole).and_then(|at| core.segments.free.remove(at)) {
            Some(spare) => writer.overwrite(base, spare),
            None => {
                self.fills_spare = false;
                writer.create(base);
            }
        }
        base
    }

    fn append(
        &mut self,
        at: usize,
        from: usize,
        core: &mut WalCore,
        writer: &mut FileWriter,
        budget: &mut usize,
    ) {
        let base = self.ranges[at].base.unwrap_or_else(|| self.begin_file(core, writer));
        let range = &mut self.ranges[at];
        range.base = Some(base);
        if from == 0 {
            range.buffered.sort_unstable_by_key(|run| (run.partition, run.span.first));
        }
        let (mut to, mut bytes, most) = (from, 0, WRITE_BYTES_MAX.min(*budget));
        while let Some(run) = range.buffered.get(to).filter(|_| bytes < most) {
            let span = SummarySpan { offset: range.written_bytes, ..run.span };
            EntryRun { span, ..*run }.append_to(&mut range.written);
            range.written_bytes += u64::from(span.bytes);
            (to, bytes) = (to + 1, bytes + span.bytes as usize);
        }
        let bytes_of = |run: &EntryRun| &range.buffer[run.span.offset as usize..][..run.span.bytes as usize];
        writer.append(base, range.buffered[from..to].iter().map(bytes_of));
        *budget = budget.saturating_sub(bytes);
        if to < range.buffered.len() {
            self.backlog = Some((at, Backlog::Buffer(to)));
        } else {
            range.buffer.clear();
            range.buffered.clear();
        }
    }

    fn end_file(&mut self, at: usize, is_full: bool, core: &mut WalCore, writer: &mut FileWriter) {
        let range = &mut self.ranges[at];
        let Some(base) = range.base.take() else { return };
        let (mut written, stored) =
            (std::mem::take(&mut range.written), std::mem::take(&mut range.written_bytes));
        written.sort_by_key(|run| (run.partition, run.span.first));
        let mut groups = PartitionSpans::default();
        for runs in written.chunk_by(|a, b| a.partition == b.partition) {
            groups.add(runs[0].partition, runs.iter().map(|run| run.span));
        }
        let (records, pieces) = groups.encode(&core.options, (base, 0), base.plus(stored));
        writer.finish(base, &records);
        let used = (stored + records.len() as u64).next_multiple_of(PAGE_BYTES as u64);
        let length = if self.fills_spare { used.max(self.file_bytes) } else { used };
        core.stats.sorted_bytes += used;
        core.space.deduct(if self.fills_spare { 0 } else { used });
        let layout = match (written.first(), written.last()) {
            (Some(first), Some(last)) if range.is_thin => {
                Layout::Thin { level: self.level, first: first.partition, last: last.partition }
            }
            _ => Layout::Sorted,
        };
        // The unused part of a spare is garbage, unless no more would have fitted.
        let capacity = if self.fills_spare && !is_full { length } else { stored };
        let file = SegmentFile {
            end: base.plus(length),
            written: base.plus(stored),
            epoch: core.epoch,
            summary: Some(pieces),
            contents: Contents { layout, stored, capacity, ..Contents::default() },
            ..SegmentFile::default()
        };
        self.files.push(SortedFile { base, file, runs: copied_runs(&written) });
    }
}

/// Joins the runs, which ascend, as far as their entries are consecutive and of one source. The result descends.
fn copied_runs(written: &[EntryRun]) -> Vec<(PartitionId, CopiedRun)> {
    let continues = |a: &EntryRun, b: &EntryRun| {
        (a.partition, a.source, a.next()) == (b.partition, b.source, b.span.first)
    };
    let joined = written.chunk_by(continues).rev().map(|runs| {
        let (first, last) = (runs[0], runs[runs.len() - 1]);
        let bytes = runs.iter().map(|run| run.span.bytes).sum();
        let (source, before, after) = (first.source, first.span.before, last.after);
        (
            first.partition,
            CopiedRun { first: first.span.first, last: last.next().prev(), source, bytes, before, after },
        )
    });
    joined.collect()
}
