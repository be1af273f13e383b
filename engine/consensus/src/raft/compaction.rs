//! Log compaction: the log start that all replicas agree on, and this node's snapshot and low-water marks.
//!
//! The log start is replicated as an entry, and takes effect when that entry is committed. Readers see nothing below it
//! on any replica. The low-water mark is local to a node. It advances only over entries that a durable snapshot or the
//! committed log start covers (invariant 10), and never decreases (invariant 2). Each advance is a log operation, and
//! takes effect only when the WAL reports its ticket as durable. Numbered invariants are listed in
//! `docs/internals/invariants.md`.
//!
//! The shard decides when to advance the low-water mark, because only the shard knows about readers, backups and the
//! state machine. `durability/marks.rs` checks the limits. The layer above Raft decides when to propose a log start.

use super::{DerivedState, Raft};
use crate::raft::log::snapshot_meta::SnapshotMeta;
use tidelog_types::{Index, Monotonic};

impl<S: DerivedState> Raft<S> {
    /// Whether this log begins after the log start, although it must retain its entries. No sequence of events is known
    /// to lead there (invariant 10), so this is only a safeguard: such a replica raises an alarm, does not report
    /// the missing records as trimmed, and avoids leading.
    ///
    /// The result is false while the replica may not know the entry that allowed the removal: while it has unknown
    /// entries, and until it has committed an entry of the current generation.
    #[inline]
    pub fn has_gap(&self) -> bool {
        self.log().snapshot_point().index >= self.durability.log_start()
            && self.log().derived().retains_entries()
            && self.log().snapshot_point().index >= self.log().log_starts().highest()
            && self.log().unknown_from(Index(1)).is_none()
            && self.log().generation_at(self.durability.known_committed()) == Some(self.generation)
    }

    /// Returns the protocol's metadata for a snapshot up to `covered`. Returns `None` if the derived state or the
    /// membership as of that entry are no longer known; the caller then retries with a later entry.
    ///
    /// # Panics
    /// If the entry `covered` is not committed. It need not be durable here, because the snapshot takes effect only
    /// through its mark, which the WAL writes after the entry.
    pub fn snapshot_meta_at(&self, covered: Index) -> Option<SnapshotMeta<S::Snapshot>> {
        assert!(covered <= self.log().high_water(), "a snapshot may cover only committed entries: {covered}");
        self.log().snapshot_meta_at(covered, self.membership.initial())
    }

    /// Restores the effects of unknown entries from this node's durable snapshot, which covers them. Call this before
    /// the first input. Returns false, and changes nothing, if the snapshot belongs to another log.
    pub fn resolve_from_snapshot(&mut self, meta: &SnapshotMeta<S::Snapshot>) -> bool {
        let is_same_log =
            meta.position() == self.log().snapshot() && self.durability.log_mut().resolve_from_snapshot(meta);
        if is_same_log {
            self.refresh_configuration(Monotonic(0)); // only a leader needs the time
        }
        is_same_log
    }
}
