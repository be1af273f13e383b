//! The marks of a partition on one replica: how far its log is kept, durable, committed and free of damage.

use tidelog_types::Index;

/// The marks of a partition on this replica. `low_water - 1 <= applicable <= min(high_water, durable)` and
/// `durable <= last`.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Marks {
    /// First index kept.
    pub low_water: Index,
    /// Last index durable here, up to damage above the high-water mark.
    pub durable: Index,
    /// Last index appended here.
    pub last: Index,
    /// Highest index known to be durable on a quorum, inclusive.
    pub high_water: Index,
    /// The last index before the first damaged entry, or `last` if there is no damage.
    pub whole: Index,
}
