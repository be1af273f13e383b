//! The watermarks of a partition on one replica: how far its log is retained, durable, committed and intact.

use tidelog_types::Index;

/// The watermarks of a partition on this replica. `low_water - 1 <= high_water <= last` and `durable <= last` always
/// hold.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Watermarks {
    /// The first retained index.
    pub low_water: Index,
    /// The last index that is durable on this node. It stops before the first corrupt entry above the high-water mark,
    /// because an entry that cannot be read must not count towards a commit.
    pub durable: Index,
    /// The last index appended on this node.
    pub last: Index,
    /// The high-water mark, inclusive.
    pub high_water: Index,
    /// The last index before the first corrupt entry, or `last` if no entry is corrupt.
    pub intact: Index,
}
