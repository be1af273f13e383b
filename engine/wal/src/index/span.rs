//! The elements of a partition's index: a span of entries in memory, a ref to an old file, and the start of a
//! generation.
//!
//! These are simple values. `partition` keeps them consistent and counts their references to segments.

use crate::format::{Boundary, SummarySpan};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{Generation, Index, Lsn, RecordHeader, RecordMs};

/// The location of consecutive entries of one generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LookupSpan {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
    /// The start of the first record, or of an earlier record if the span was split.
    pub(crate) lsn: Lsn,
    pub(crate) count: u32,
    /// Bytes from `lsn` to the last record's end.
    pub(crate) bytes: u32,
    /// The bytes of the span's own records. After a truncation or a split this is an estimate.
    pub(crate) record_bytes: u32,
    /// Whether the byte range holds the span's records and nothing else.
    pub(crate) is_contiguous: bool,
    /// The boundary before `first`.
    pub(crate) before: Boundary,
    /// No entry has a higher record time. The bound stays as it is when entries are removed.
    pub(crate) record_time: RecordMs,
}

impl LookupSpan {
    /// Converts a span from the summary of the segment at `base`.
    pub(crate) fn from_summary(span: &SummarySpan, base: Lsn) -> LookupSpan {
        let SummarySpan {
            first,
            generation,
            offset,
            count,
            bytes,
            record_bytes,
            is_contiguous,
            before,
            record_time,
        } = *span;
        LookupSpan {
            first,
            generation,
            lsn: base.plus(offset),
            count,
            bytes,
            record_bytes,
            is_contiguous,
            before,
            record_time,
        }
    }
    /// Whether the span's entries are corrupt, which a size of 0 indicates.
    pub(crate) const fn is_corrupt(&self) -> bool {
        self.bytes == 0
    }
    pub(crate) fn last(&self) -> Index {
        Index(self.first.0 + u64::from(self.count) - 1)
    }
    pub(crate) fn end(&self) -> Lsn {
        self.lsn.plus(u64::from(self.bytes))
    }
    /// Returns the part of the span up to `last`, which must not be before the span.
    pub(crate) fn up_to(&self, last: Index) -> LookupSpan {
        self.clipped(self.first, self.last().min(last))
    }
    /// Returns the part of the span from `first` on, which must be within the span. `before` is the boundary at
    /// `first`.
    pub(crate) fn rest_from(&self, first: Index, before: Boundary) -> LookupSpan {
        LookupSpan { before, ..self.clipped(first, self.last()) }
    }
    /// Returns the span of the entries `from..=to`. It retains the whole byte range, because the positions of single
    /// records are not known, and so it is no longer contiguous.
    fn clipped(&self, from: Index, to: Index) -> LookupSpan {
        if (from, to) == (self.first, self.last()) {
            return *self;
        }
        let count = (to.0 + 1 - from.0) as u32; // at most the previous count
        let record_bytes =
            (u64::from(self.record_bytes) * u64::from(count) / u64::from(self.count.max(1))) as u32;
        LookupSpan { first: from, count, record_bytes, is_contiguous: false, ..*self }
    }
}

/// What the index records of an entry's times and offset.
#[derive(Clone, Copy, Debug)]
pub(crate) struct SearchKeys {
    /// The entry's own offset and timestamp.
    pub(crate) before: Boundary,
    pub(crate) record_time: RecordMs,
}

impl SearchKeys {
    /// The keys of a corrupt entry.
    pub(crate) const UNKNOWN: SearchKeys =
        SearchKeys { before: Boundary::UNKNOWN, record_time: RecordMs::UNKNOWN };

    #[inline]
    pub(crate) fn of(entry: &RecordHeader) -> SearchKeys {
        SearchKeys { before: Boundary::before(entry), record_time: entry.record_time() }
    }
}

/// A pointer to an old segment or a sorted segment. That file holds the entries from `first` up to the next ref or
/// span.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentRef {
    pub(crate) first: Index,
    /// The base LSN of the file.
    pub(crate) segment: Lsn,
    /// The boundary before `first`.
    pub(crate) before: Boundary,
    /// No entry has a higher record time. The bound stays as it is when entries are removed.
    pub(crate) record_time: RecordSeconds,
    /// The bytes of the ref's entries, never 0. This is an estimate once some entries have been removed from the ref.
    pub(crate) bytes: u32,
}

const _: () = assert!(size_of::<SegmentRef>() == 40, "refs make up most of a large WAL's memory");

/// A record time that is rounded up to seconds, so that it takes less memory.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default)]
pub(crate) struct RecordSeconds(u32);

impl From<RecordMs> for RecordSeconds {
    fn from(time: RecordMs) -> RecordSeconds {
        RecordSeconds(time.0.div_ceil(1000).try_into().unwrap_or(u32::MAX))
    }
}

impl RecordSeconds {
    pub(crate) fn to_ms(self) -> RecordMs {
        if self.0 == u32::MAX { RecordMs::UNKNOWN } else { RecordMs(u64::from(self.0) * 1000) }
    }
}

/// Estimates the bytes of `count` entries, given that `total` entries have `bytes`.
pub(crate) fn prorate(bytes: u32, count: u64, total: u64) -> u32 {
    let estimate = u128::from(bytes) * u128::from(count) / u128::from(total.max(1));
    u32::try_from(estimate).unwrap_or(u32::MAX).max(RECORD_ALIGN as u32)
}

/// Consecutive entries that a segment rewrite has copied from one file into one sorted segment.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CopiedRange {
    pub(crate) first: Index,
    pub(crate) last: Index,
    /// The base LSN of the file from which the entries were copied.
    pub(crate) source: Lsn,
    pub(crate) bytes: u32,
    /// The boundaries before `first` and after `last`.
    pub(crate) before: Boundary,
    pub(crate) after: Boundary,
    /// The highest record time of the entries.
    pub(crate) record_time: RecordMs,
}

/// The first index of a generation.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GenerationStart {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
}

/// The location of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EntryLocation {
    /// In the span at this position of the partition's list.
    Span(usize),
    /// Somewhere in the file at `segment`, which also has the entries up to `last`.
    Segment { segment: Lsn, last: Index },
}

/// Skips the leading `spans` whose record times are all below `min`, up to a gap between two of them. The first span
/// should contain the entry `first`. Returns the first entry that was not skipped.
pub(crate) fn skip_older_spans<'a>(
    spans: impl Iterator<Item = &'a LookupSpan>,
    mut first: Index,
    min: RecordMs,
) -> Index {
    for span in spans {
        if span.first > first || span.record_time >= min {
            break;
        }
        first = span.last().next();
    }
    first
}
