//! Positions: of an entry in a partition's Raft log, and of a byte in a WAL. Each shard has one WAL, which all its
//! partitions share.

use crate::ids::id;

id!(
    /// The index of an entry in a partition's Raft log. Indexes are consecutive from 1 and the same on all replicas; 0
    /// means "before the first entry".
    Index(u64)
);
id!(
    /// The monotonically increasing leadership number of a partition (Raft's term). 0 means "before any leader".
    Generation(u64)
);
id!(
    /// A log sequence number: a byte position in one shard's WAL. It is local to the node and never sent to peers.
    Lsn(u64)
);

impl Index {
    /// Before the first entry.
    pub const ZERO: Index = Index(0);
    /// The index after this one.
    #[must_use]
    pub const fn next(self) -> Index {
        Index(self.0 + 1)
    }
    /// The index before this one; 0 stays 0.
    #[must_use]
    pub const fn prev(self) -> Index {
        Index(self.0.saturating_sub(1))
    }
    /// Returns this index plus `count`.
    #[must_use]
    pub const fn plus(self, count: u64) -> Index {
        Index(self.0 + count)
    }
}

/// Whether a recovery that may have lost entries, such as from a lost quorum, took place between `generation` and
/// `later`. Such a recovery skips a whole [recovery epoch](Generation::PER_RECOVERY_EPOCH) of generations. The replicas
/// that were given up as lost may have raised their own generation in elections since then, which narrows the gap, so a
/// gap of half an epoch already counts.
#[inline]
pub fn is_before_recovery(generation: Generation, later: Generation) -> bool {
    later.0.saturating_sub(generation.0) >= Generation::PER_RECOVERY_EPOCH / 2
}

impl Generation {
    /// Before any leader.
    pub const ZERO: Generation = Generation(0);
    /// The number of generations in one recovery epoch. A log that may have lost its tail skips this many generations,
    /// and so begins a new epoch. Session ids, fencing tokens and the versions of metadata keys are derived from
    /// indexes. They carry the epoch in their high bits, so they are never issued twice even though the lost indexes
    /// are reused.
    pub const PER_RECOVERY_EPOCH: u64 = 1 << 16;
    /// Returns this generation advanced by the given number of recovery epochs.
    #[must_use]
    pub const fn plus_recovery_epochs(self, recovery_epochs: u64) -> Generation {
        Generation(self.0.saturating_add(recovery_epochs.saturating_mul(Generation::PER_RECOVERY_EPOCH)))
    }
    /// The generation after this one.
    #[must_use]
    pub const fn next(self) -> Generation {
        Generation(self.0 + 1)
    }
}

impl Lsn {
    /// Returns the LSN that is `bytes` bytes after this one.
    #[must_use]
    pub const fn plus(self, bytes: u64) -> Lsn {
        Lsn(self.0 + bytes)
    }
}

/// The index and generation that identify an entry. By Raft's log matching property (invariant 3 in
/// `docs/internals/invariants.md`), they determine the entry's bytes and all entries before it.
///
/// Positions are ordered the way elections compare logs: by generation, then by index.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Default, Debug, serde::Serialize, serde::Deserialize)]
pub struct Position {
    /// The entry's index.
    pub index: Index,
    /// The generation of the leader that created the entry.
    pub generation: Generation,
}

impl Position {
    /// Before the first entry.
    pub const ZERO: Position = Position { index: Index::ZERO, generation: Generation::ZERO };
    /// Returns the position of the entry at `index` that was created in `generation`.
    pub const fn new(index: Index, generation: Generation) -> Position {
        Position { index, generation }
    }
}

impl PartialOrd for Position {
    fn partial_cmp(&self, other: &Self) -> Option<core::cmp::Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Position {
    fn cmp(&self, other: &Self) -> core::cmp::Ordering {
        (self.generation, self.index).cmp(&(other.generation, other.index))
    }
}
