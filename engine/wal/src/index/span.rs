//! The elements of a partition's index: a span of entries in memory, a ref to an old file, and the start of a
//! generation.
//!
//! These are simple values. `partition` keeps them consistent and counts their references to segments.

use crate::format::{Boundary, SummarySpan};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{Generation, Index, Lsn};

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
}

impl LookupSpan {
    /// Converts a span from the summary of the segment at `base`.
    pub(crate) fn from_summary(span: &SummarySpan, base: Lsn) -> LookupSpan {
        let SummarySpan { first, generation, offset, count, bytes, record_bytes, is_contiguous, before } =
            *span;
        LookupSpan {
            first,
            generation,
            lsn: base.plus(offset),
            count,
            bytes,
            record_bytes,
            is_contiguous,
            before,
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

/// A pointer to an old segment or a sorted segment. That file holds the entries from `first` up to the next ref or
/// span.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentRef {
    pub(crate) first: Index,
    /// The base LSN of the file.
    pub(crate) segment: Lsn,
    /// The boundary before `first`.
    pub(crate) before: Boundary,
    /// The bytes of the ref's entries, never 0. This is an estimate once some entries have been removed from the ref.
    pub(crate) bytes: u32,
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
