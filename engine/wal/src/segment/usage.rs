//! The knowledge of a segment by which compaction chooses what to move. It is not stored, so a start measures again.

use tidelog_types::Monotonic;

/// The share of a segment that is live.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug)]
pub(crate) enum Density {
    /// At most a quarter.
    Sparse,
    /// Less than four fifths.
    Loose,
    /// So much that a move gains nothing.
    Dense,
}

impl Density {
    pub(crate) const fn of(live_bytes: u64, segment_bytes: u64) -> Density {
        match () {
            () if live_bytes * 4 <= segment_bytes => Density::Sparse,
            () if live_bytes * 5 < segment_bytes * 4 => Density::Loose,
            () => Density::Dense,
        }
    }
}

/// The measurement and the history of one segment.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct SegmentUsage {
    /// Bytes of its live entries at the last measurement. This is an upper bound, because they only decrease.
    pub(crate) live_most: Option<u64>,
    /// The table's count of removals when that measurement began.
    pub(crate) measured_at: Option<u64>,
    /// Bytes that compaction wrote into it.
    pub(crate) moved_in: u64,
    /// Whether a burst of moves filled it.
    pub(crate) packed: bool,
    /// The time before which it is left alone, because a read of it has failed.
    pub(crate) not_before: Monotonic,
}
