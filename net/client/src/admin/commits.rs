//! [`KnownCommits`]: the entries of a partition that are known to be committed, and how much of them a log contains.
//!
//! The newest surviving log need not contain them. An entry can be committed after a later leader has written another
//! entry at its index (Figure 8 of the Raft paper), and only a majority keeps that leader's log from winning.
//!
//! Logs are compared by their generations alone. All entries of one generation come from one leader, so two logs that
//! both have entries of a generation are equal up to the last such entry that both have.

use crate::status::PartitionStatus;
use tidelog_types::{Generation, Index, Position};

/// The positions that the survivors and the partition map know to be committed.
pub(super) struct KnownCommits(Vec<Position>);

impl KnownCommits {
    pub(super) fn new(positions: impl IntoIterator<Item = Position>) -> KnownCommits {
        KnownCommits(positions.into_iter().collect())
    }

    /// Returns the highest committed position.
    pub(super) fn highest(&self) -> Position {
        self.0.iter().copied().max().unwrap_or(Position::ZERO)
    }

    /// Returns the last entry that is known to be committed among those of `replica` up to `end`.
    pub(super) fn highest_in(&self, replica: &PartitionStatus, end: Position) -> Position {
        let shared_entries = self.0.iter().filter_map(|committed| last_shared(replica, end, *committed));
        shared_entries.max().unwrap_or(Position::ZERO)
    }

    /// Returns an index up to which the log of `other` agrees with the entries of `replica` up to `end`.
    pub(super) fn shared_index(
        &self,
        (replica, end): (&PartitionStatus, Position),
        other: &PartitionStatus,
    ) -> Index {
        let committed = self.highest_in(replica, end).min(self.highest_in(other, log_end(other)));
        let shared_entries = generation_ends(other).filter_map(|entry| last_shared(replica, end, entry));
        shared_entries.fold(committed, Position::max).index
    }
}

/// Returns the end of a replica's log. A newer log has a higher position.
pub(super) fn log_end(replica: &PartitionStatus) -> Position {
    Position::new(replica.last, replica.last_generation)
}

/// Returns the entry at a replica's high-water mark.
pub(super) fn committed_end(replica: &PartitionStatus) -> Position {
    let generation = match replica.high_water {
        Index::ZERO => Generation::ZERO,
        _ => generation_ends(replica).min().unwrap_or_default().generation,
    };
    Position::new(replica.high_water, generation)
}

/// Whether a log is newer than the entry `committed` only because of a tail that conflicts with this entry. Such a tail
/// was never committed.
pub(super) fn has_stale_tail(replica: &PartitionStatus, committed: Position) -> bool {
    let end = log_end(replica);
    (committed_end(replica)..end).contains(&committed)
        && committed.index > replica.high_water
        && last_shared(replica, end, committed) != Some(committed)
}

/// Returns the last entry of each generation in a replica's log, from its high-water mark on.
fn generation_ends(replica: &PartitionStatus) -> impl Iterator<Item = Position> {
    replica.earlier_generations.iter().copied().chain([log_end(replica)])
}

/// Among the entries of `replica` up to `end`, returns the last one in the generation of `entry` that is not after
/// `entry`. Returns `None` if the replica reports no such entry.
fn last_shared(replica: &PartitionStatus, end: Position, entry: Position) -> Option<Position> {
    let generation_end = generation_ends(replica).find(|last| last.generation == entry.generation)?;
    Some(entry.min(generation_end).min(end)).filter(|shared| shared.generation == entry.generation)
}
