//! A read of older entries from the disk: which bytes it reads, and which records it takes from them.
//!
//! A read is one disk operation over one extent of one segment. It may return fewer entries than requested, but at
//! least one. Each record is verified (both checksums, partition, index, generation) and compared with the index as it
//! is when the bytes arrive, so entries that were truncated meanwhile are not returned.

use crate::event::{ReadId, RecordRun, Sweep};
use crate::index::partition::PartitionLog;
use crate::index::seek::Seek;
use crate::index::span::{EntryLocation, LookupSpan};
use crate::scan::segment_scan::SegmentScan;
use crate::segment::table::SummaryPiece;
use bytes::Bytes;
use tidelog_types::limits::{BATCH_BYTES_MAX, PAGE_BYTES};
use tidelog_types::{Generation, Index, Lsn, PartitionId, RecordHeader};

const PAGE: u64 = PAGE_BYTES as u64;
/// Maximum reads in flight.
pub(crate) const READS_MAX: usize = 64;
/// Maximum restarts of a read whose entries were truncated.
pub(crate) const TRIES_MAX: u8 = 3;
/// Maximum retries of a read after a device error.
pub(crate) const REPEATS_MAX: u8 = 2;

/// The kind of data that a job is currently reading.
#[derive(Debug, Default)]
pub(crate) enum ReadStage {
    /// The entries.
    #[default]
    Entries,
    /// A piece of a summary, which locates the entries.
    Summary(SummaryPiece),
    /// A whole segment, because its summary does not locate the entries.
    Segment(Box<SegmentScan>),
    /// Raw bytes.
    Raw,
}

/// The purpose of a read.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) enum ReadPurpose {
    /// A call of `read`.
    #[default]
    Caller,
    /// Compaction, which moves the entries.
    Move,
    /// Compaction, which measures a segment's live bytes.
    Measure,
    /// Scrubbing, which verifies the bytes.
    Scrub,
    /// The rebuilding of a segment's summary.
    Summary,
}

/// A read under way.
#[derive(Debug)]
pub(crate) struct ReadJob {
    pub(crate) stage: ReadStage,
    pub(crate) purpose: ReadPurpose,
    pub(crate) read: ReadId,
    pub(crate) partition: PartitionId,
    pub(crate) first: Index,
    /// The target of a search. `first` is then a lower bound, which rises as the search goes on.
    pub(crate) seek: Option<Seek>,
    pub(crate) last: Index,
    /// The last index that was requested.
    pub(crate) wanted: Index,
    pub(crate) bytes_max: usize,
    pub(crate) tries: u8,
    pub(crate) repeats: u8,
    /// Base of the segment read from.
    pub(crate) base: Lsn,
    /// The range that is read, in whole pages.
    pub(crate) extent: Lsn,
    pub(crate) extent_bytes: usize,
    /// Whether the extent is cached for other partitions.
    pub(crate) shared: bool,
    pub(crate) sweep: Sweep,
    spans: Vec<LookupSpan>,
}

impl ReadJob {
    pub(crate) fn new(
        read: ReadId,
        partition: PartitionId,
        first: Index,
        last: Index,
        bytes_max: usize,
    ) -> ReadJob {
        ReadJob {
            stage: ReadStage::Entries,
            purpose: ReadPurpose::Caller,
            read,
            partition,
            first,
            seek: None,
            last,
            wanted: last,
            bytes_max: bytes_max.min(BATCH_BYTES_MAX),
            tries: 0,
            repeats: 0,
            base: Lsn(0),
            extent: Lsn(0),
            extent_bytes: 0,
            shared: false,
            sweep: Sweep::default(),
            spans: Vec::new(),
        }
    }

    /// A read of raw bytes of the segment at `base`.
    pub(crate) fn raw(base: Lsn, extent: Lsn, bytes: usize) -> ReadJob {
        ReadJob {
            stage: ReadStage::Raw,
            purpose: ReadPurpose::Scrub,
            base,
            extent,
            extent_bytes: bytes,
            ..ReadJob::new(ReadId(0), PartitionId(0), Index::ZERO, Index::ZERO, 0)
        }
    }

    pub(crate) const fn is_raw(&self) -> bool {
        matches!(self.stage, ReadStage::Raw)
    }

    /// Limits the read to the leading spans for which `overlaps` gives the same answer as for the first. Returns that
    /// answer and their last index.
    pub(crate) fn limit_to_alike_spans(&mut self, overlaps: impl Fn(Lsn, Lsn) -> bool) -> (bool, Index) {
        let says = |span: &LookupSpan| overlaps(span.lsn, span.end());
        let first = self.spans.first().is_some_and(says);
        let alike = self.spans.iter().take_while(|span| says(span) == first).count();
        self.spans.truncate(alike);
        let (_, stop) = self.range();
        let bytes = stop.0.saturating_sub(self.extent.0).next_multiple_of(PAGE_BYTES as u64);
        self.extent_bytes = self.extent_bytes.min(bytes as usize); // not more than it was
        (first, self.reaches())
    }

    /// The range from the start of the first span to the end of the last.
    pub(crate) fn range(&self) -> (Lsn, Lsn) {
        let from = self.spans.first().map_or(Lsn(0), |span| span.lsn);
        (from, self.spans.iter().map(LookupSpan::end).max().unwrap_or(from))
    }

    /// The last entry of its spans.
    pub(crate) fn reaches(&self) -> Index {
        self.spans.last().map_or(self.first, LookupSpan::last)
    }

    /// Whether the current stage only locates the entries.
    pub(crate) const fn is_looking_up(&self) -> bool {
        matches!(self.stage, ReadStage::Summary(_) | ReadStage::Segment(_))
    }

    /// Whether the read covers more than one span.
    pub(crate) fn has_several_spans(&self) -> bool {
        self.spans.len() > 1
    }

    /// Whether most of the extent belongs to other partitions.
    pub(crate) fn is_sparse(&self) -> bool {
        let own: usize = self.spans.iter().map(|span| span.held as usize).sum();
        self.has_several_spans() && own < self.extent_bytes / 4
    }

    /// Aligns the read to the whole block in which it begins, up to `end`, and drops the spans beyond it. Returns
    /// `false` if the first span reaches beyond the block; only that span is read then.
    pub(crate) fn align(&mut self, block: u64, end: Lsn) -> bool {
        let begins = self.range().0.0 / block * block;
        let (from, to) = (begins.max(self.base.0), (begins + block).min(end.0 / PAGE * PAGE));
        let fit = self.spans.iter().take_while(|span| span.lsn.0 >= from && span.end().0 <= to).count();
        if fit > 0 {
            self.spans.truncate(fit);
            (self.extent, self.extent_bytes) = (Lsn(from), (to - from) as usize); // less than a block
        } else {
            self.keep_first_span();
        }
        fit > 0
    }

    /// Limits the read to the pages of its first span.
    pub(crate) fn keep_first_span(&mut self) {
        self.spans.truncate(1);
        let bytes = self.range().1.0.saturating_sub(self.extent.0);
        self.extent_bytes = bytes.next_multiple_of(PAGE) as usize; // of one span
    }

    /// The cost in bytes of reading each span by itself, if an operation counts for `operation_bytes`.
    pub(crate) fn cost_by_spans(&self, operation_bytes: usize) -> usize {
        self.spans.iter().map(|span| span.bytes as usize + operation_bytes).sum()
    }

    /// The part of this read within an extent, or `None` if it does not begin there.
    pub(crate) fn part_in(&self, extent: Lsn, extent_bytes: usize) -> Option<ReadJob> {
        let end = extent.plus(extent_bytes as u64);
        let spans = self.spans.iter().take_while(|span| span.lsn >= extent && span.end() <= end);
        let spans: Vec<LookupSpan> = spans.copied().collect();
        let new = ReadJob::new(self.read, self.partition, self.first, self.last, self.bytes_max);
        (!spans.is_empty()).then_some(ReadJob {
            base: self.base,
            extent,
            extent_bytes,
            spans,
            seek: self.seek,
            ..new
        })
    }

    /// Chooses which of `spans` to read in the segment at `base .. end`. The first span must hold the first entry.
    /// Returns `false` if there is nothing to read.
    pub(crate) fn plan(&mut self, spans: impl Iterator<Item = LookupSpan>, (base, end): (Lsn, Lsn)) -> bool {
        self.spans.clear();
        let page = PAGE_BYTES as u64;
        let (mut start, mut stop) = (0, Lsn(0));
        for span in spans {
            let begins = match self.spans.last() {
                None => {
                    start = span.lsn.0 / page * page;
                    true
                }
                Some(before) => {
                    before.last().next() == span.first
                        && span.lsn.0 >= start
                        && span.end().0.saturating_sub(start) <= self.bytes_max as u64
                }
            };
            if !begins || span.is_damaged() || span.first > self.last || span.lsn < base || span.end() > end {
                break;
            }
            stop = stop.max(span.end());
            self.spans.push(span);
        }
        self.stage = ReadStage::Entries;
        self.base = base;
        self.extent = Lsn(start);
        self.extent_bytes = stop.0.saturating_sub(start).next_multiple_of(page) as usize; // bounded by bytes_max or one span
        !self.spans.is_empty()
    }

    /// Drops the spans that the index no longer points to. Returns `false` if nothing is left.
    pub(crate) fn retain_indexed_spans(&mut self, log: &PartitionLog) -> bool {
        let mut kept = 0;
        for span in &mut self.spans {
            // Entries before the first requested one may have been moved.
            let first = span.first.max(log.low_water).max(self.first);
            if first > span.last() || log.generation_at(first) != Some(span.generation) {
                break;
            }
            let reaches = match log.find(first) {
                Some(EntryLocation::Span(at)) => {
                    log.span(at).filter(|now| now.lsn == span.lsn).map(LookupSpan::last)
                }
                // Its spans may have left memory since.
                Some(EntryLocation::Segment { segment, last }) => (segment == self.base).then_some(last),
                None => None,
            };
            let Some(reaches) = reaches.filter(|r| *r >= first) else { break };
            kept += 1;
            if reaches < span.last() {
                *span = span.up_to(reaches);
                break;
            }
        }
        self.spans.truncate(kept);
        self.spans.first().is_some_and(|s| s.last() >= self.first)
    }

    /// Takes the records out of the extent's bytes. If a search skips all of them, the run is empty and begins behind
    /// them.
    pub(crate) fn extract(&self, bytes: &Bytes) -> Result<RecordRun, DamagedEntries> {
        let mut run = RecordRun {
            first: self.first,
            last: Index::ZERO,
            prev_generation: Generation::ZERO,
            pieces: Default::default(),
            bytes: 0,
            read_bytes: self.extent_bytes,
        };
        let mut pending: Option<(usize, usize)> = None;
        let mut next = self.first;
        'spans: for span in &self.spans {
            let mut at = (span.lsn.0 - self.extent.0) as usize; // within the extent
            let end = at + span.bytes as usize;
            let mut expected = span.first;
            while expected <= span.last() && expected <= self.last {
                let lsn = Lsn(self.extent.0 + at as u64);
                // A damaged header hides the records after it. Entries before the first requested one are not reported,
                // because they may have a good copy elsewhere by now.
                let index = expected.max(next);
                let damage = |why: String| DamagedEntries { lsn, index, through: span.last(), why };
                if at >= end {
                    return Err(damage("the record is not there".into()));
                }
                let rest = bytes.get(at..end.min(bytes.len())).unwrap_or_default();
                let header = RecordHeader::decode(rest).map_err(|e| damage(e.to_string()))?;
                let len = header.record_bytes();
                if header.partition == self.partition
                    && header.kind.is_entry()
                    && header.index == expected
                    && header.generation == span.generation
                {
                    if expected == next && run.bytes == 0 && self.seek.is_some_and(|seek| seek.skips(&header))
                    {
                        next = next.next();
                        run.first = next;
                    } else if expected == next {
                        RecordHeader::decode_record(rest)
                            .map_err(|e| DamagedEntries { through: expected, ..damage(e.to_string()) })?;
                        if run.bytes + len > self.bytes_max && run.bytes > 0 {
                            break 'spans;
                        }
                        if run.bytes == 0 {
                            run.prev_generation = header.prev_generation;
                        }
                        run.bytes += len;
                        run.last = next;
                        next = next.next();
                        pending = match pending {
                            Some((start, stop)) if stop == at => Some((start, at + len)),
                            other => {
                                if let Some((start, stop)) = other {
                                    run.pieces.push(bytes.slice(start..stop));
                                }
                                Some((at, at + len))
                            }
                        };
                    }
                    expected = expected.next();
                }
                at += len;
            }
        }
        if let Some((start, stop)) = pending {
            run.pieces.push(bytes.slice(start..stop));
        }
        Ok(run)
    }
}

/// Damage found in the bytes of a read.
#[derive(Debug)]
pub(crate) struct DamagedEntries {
    pub(crate) lsn: Lsn,
    /// The first requested entry that is unreadable.
    pub(crate) index: Index,
    /// The last entry that the damage makes unreadable.
    pub(crate) through: Index,
    pub(crate) why: String,
}
