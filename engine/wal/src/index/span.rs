//! The parts of an index: a span of entries in memory, a ref to an old segment, a run of one generation.
//!
//! These are plain values. `partition` keeps them consistent and counts which segments they hold.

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
}

impl LookupSpan {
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
    /// The part of the span within `first ..= last`, which must overlap it.
    pub(crate) fn clipped(&self, first: Index, last: Index) -> LookupSpan {
        let (from, to) = (self.first.max(first), self.last().min(last));
        if (from, to) == (self.first, self.last()) {
            return *self;
        }
        let count = (to.0 + 1 - from.0) as u32; // at most what it was
        let held = (u64::from(self.held) * u64::from(count) / u64::from(self.count.max(1))) as u32;
        LookupSpan { first: from, count, held, pure: false, ..*self }
    }
}

/// A pointer to an old segment. Entries from `first` on lie in it, unless something newer covers them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct Ref {
    pub(crate) first: Index,
    pub(crate) segment: Lsn,
}

/// A run of entries of one generation, starting at `first`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct GenerationRun {
    pub(crate) first: Index,
    pub(crate) generation: Generation,
}

/// The location of an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum Place {
    /// In the span at this position of the list.
    Span(usize),
    /// Somewhere in the segment at `segment`, which also has the entries up to `last`.
    Segment { segment: Lsn, last: Index },
}
