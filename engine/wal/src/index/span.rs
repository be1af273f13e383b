//! The parts of an index: a span of entries in memory, a ref to an old file, a run of one generation.
//!
//! These are plain values. `partition` keeps them consistent and counts which segments they hold.

use crate::format::{Boundary, SummarySpan};
use tidelog_types::limits::RECORD_ALIGN;
use tidelog_types::{Generation, Index, Lsn};

/// A run of entries.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LookupSpan {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
    /// The start of the first record, or of an earlier one if the run was split.
    pub(crate) lsn: Lsn,
    pub(crate) count: u32,
    /// Bytes from `lsn` to the last record's end.
    pub(crate) bytes: u32,
    /// Bytes of these records themselves. After a truncation or a split this is an estimate.
    pub(crate) held: u32,
    /// Whether the range holds these records and nothing else.
    pub(crate) pure: bool,
    /// The boundary before `first`.
    pub(crate) before: Boundary,
}

impl LookupSpan {
    /// Converts a span of the summary of the segment at `base`.
    pub(crate) fn of_summary(span: &SummarySpan, base: Lsn) -> LookupSpan {
        let SummarySpan { first, generation, offset, count, bytes, held, pure, before } = *span;
        LookupSpan { first, generation, lsn: base.plus(offset), count, bytes, held, pure, before }
    }
    /// Whether its bytes are damaged.
    pub(crate) const fn is_damaged(&self) -> bool {
        self.bytes == 0
    }
    pub(crate) fn last(&self) -> Index {
        Index(self.first.0 + u64::from(self.count) - 1)
    }
    pub(crate) fn end(&self) -> Lsn {
        self.lsn.plus(u64::from(self.bytes))
    }
    /// The part of the span up to `last`, which must not lie before it.
    pub(crate) fn up_to(&self, last: Index) -> LookupSpan {
        self.clipped(self.first, self.last().min(last))
    }
    /// The part of the span from `first` on, which must lie in it. `before` is the boundary there.
    pub(crate) fn rest_from(&self, first: Index, before: Boundary) -> LookupSpan {
        LookupSpan { before, ..self.clipped(first, self.last()) }
    }
    fn clipped(&self, from: Index, to: Index) -> LookupSpan {
        if (from, to) == (self.first, self.last()) {
            return *self;
        }
        let count = (to.0 + 1 - from.0) as u32; // at most what it was
        let held = (u64::from(self.held) * u64::from(count) / u64::from(self.count.max(1))) as u32;
        LookupSpan { first: from, count, held, pure: false, ..*self }
    }
}

/// A pointer to an old segment or a sorted file. Entries from `first` on lie in it, up to the next ref or span.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct SegmentRef {
    pub(crate) first: Index,
    pub(crate) segment: Lsn,
    /// The boundary before `first`.
    pub(crate) before: Boundary,
    /// Bytes of its entries, never 0. They are an estimate once it has lost some.
    pub(crate) bytes: u32,
}

/// The estimated bytes of `count` entries, if `total` entries have `bytes`.
pub(crate) fn share(bytes: u32, count: u64, total: u64) -> u32 {
    let share = u128::from(bytes) * u128::from(count) / u128::from(total.max(1));
    u32::try_from(share).unwrap_or(u32::MAX).max(RECORD_ALIGN as u32)
}

/// Consecutive entries that a pass has copied from one file into one sorted file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct CopiedRun {
    pub(crate) first: Index,
    pub(crate) last: Index,
    pub(crate) source: Lsn,
    pub(crate) bytes: u32,
    /// The boundaries before `first` and after `last`.
    pub(crate) before: Boundary,
    pub(crate) after: Boundary,
}

/// A run of entries of one generation, starting at `first`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GenerationRun {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
}

/// The location of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum EntryLocation {
    /// In the span at this position of the list.
    Span(usize),
    /// Somewhere in the file at `segment`, which also has the entries up to `last`.
    Segment { segment: Lsn, last: Index },
}
