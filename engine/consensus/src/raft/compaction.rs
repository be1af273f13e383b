//! Log compaction: the log start that all replicas agree on, and this node's snapshot and low-water marks.
//!
//! The *log start* is replicated as an entry, and takes effect when that entry is committed. Readers see nothing below
//! it on any replica. The *low-water mark* is local to a node: it is the first index whose bytes the node retains. It
//! advances only over entries that a durable snapshot or the committed log start covers (invariant 10), and never
//! decreases (invariant 2). Each advance is a log operation, and takes effect only when the WAL reports its ticket (the
//! sequence number of the write) as durable. The *snapshot mark* is the log operation that records which entries a
//! durable snapshot covers. Numbered invariants are listed in `docs/internals/invariants.md`.
//!
//! The shard (the event loop that hosts the replica) decides when to advance the low-water mark, because only the shard
//! knows about readers, backups and the state machine. This module checks the limits. The layer above Raft decides when
//! to propose a log start.

use super::{DerivedState, Raft};
use crate::raft::effects::{Effects, LogOpKind};
use crate::raft::log::snapshot_meta::SnapshotMeta;
use tidelog_types::{Index, Monotonic, Position};

impl<S: DerivedState> Raft<S> {
    /// The first entry that readers may need: the committed log start, or 1 if there is none. The low-water mark may be
    /// higher (in a log that retains no entries, or if a restart has forgotten the commit) or lower (something still
    /// needs the bytes).
    #[inline]
    pub fn log_start(&self) -> Index {
        let start =
            self.replaced_log().map_or(self.log.log_starts().committed(), |replaced| replaced.log_start);
        start.max(Index(1))
    }

    /// Whether this log begins after the log start, although it must retain its entries. No sequence of events is known
    /// to lead there (invariant 10), so this is only a safeguard: such a replica raises an alarm, does not report
    /// the missing records as trimmed, and avoids leading.
    ///
    /// The result is false while the replica may not know the entry that allowed the removal: while it has unknown
    /// entries, and until it has committed an entry of the current generation.
    #[inline]
    pub fn has_gap(&self) -> bool {
        self.log.snapshot_point().index >= self.log_start()
            && self.log.derived().retains_entries()
            && self.log.snapshot_point().index >= self.log.log_starts().highest()
            && self.log.unknown_from(Index(1)).is_none()
            && self.log.generation_at(self.known_committed()) == Some(self.generation)
    }

    /// Returns the protocol's metadata for a snapshot up to `covered`. Returns `None` if the derived state or the
    /// membership as of that entry are no longer known; the caller then retries with a later entry.
    ///
    /// # Panics
    /// If the entry `covered` is not committed. It need not be durable here, because the snapshot takes effect only
    /// through its mark, which the WAL writes after the entry.
    pub fn snapshot_meta_at(&self, covered: Index) -> Option<SnapshotMeta<S::Snapshot>> {
        assert!(covered <= self.log.high_water(), "a snapshot may cover only committed entries: {covered}");
        self.log.snapshot_meta_at(covered, self.membership.initial())
    }

    /// Restores the effects of unknown entries (those that were corrupt before they were read) from this node's durable
    /// snapshot, which covers them. Call this before the first input. Returns false, and changes nothing, if the
    /// snapshot belongs to another log.
    pub fn resolve_from_snapshot(&mut self, meta: &SnapshotMeta<S::Snapshot>) -> bool {
        let is_same_log = meta.position() == self.log.snapshot() && self.log.resolve_from_snapshot(meta);
        if is_same_log {
            self.refresh_configuration(Monotonic(0)); // only a leader needs the time
        }
        is_same_log
    }

    /// Whether a snapshot up to `covered` can be marked: this log has that entry and will retain it. A pending
    /// low-water mark counts, because it reaches the WAL before the snapshot mark.
    pub fn accepts_snapshot(&self, covered: Position) -> bool {
        let is_retained = self.pending_marks.low_water().is_none_or(|first| covered.index >= first.prev());
        is_retained && self.log.contains(covered)
    }

    /// Emits the mark for a snapshot up to `covered`, which the shard has made durable and read back. The snapshot is
    /// valid once the mark is durable.
    ///
    /// # Panics
    /// If the snapshot covers no more than the previous one or more than is committed, if another mark is pending, or
    /// if [`Self::accepts_snapshot`] returns false.
    pub(super) fn on_snapshot_taken(&mut self, covered: Position, effects: &mut Effects) {
        assert!(self.pending_marks.snapshot().is_none(), "only one snapshot mark may be pending");
        assert!(
            covered.index > self.log.snapshot().index,
            "a snapshot must cover more than the previous one"
        );
        // The snapshot covers applied entries, so it does not matter if they have become corrupt since.
        assert!(covered.index <= self.log.high_water(), "a snapshot may cover only committed entries");
        assert!(self.accepts_snapshot(covered), "a snapshot must belong to this log: {covered:?}");
        let ticket = self.emit_log_op(LogOpKind::SnapshotMark { covered }, effects);
        self.pending_marks.set_snapshot(ticket, covered);
    }

    /// Raises the low-water mark, because entries below `first` are no longer needed here. The mark takes effect when
    /// it is durable.
    ///
    /// # Panics
    /// If the mark does not rise, another one is pending, or neither the durable snapshot nor the committed log start
    /// covers the removed entries (invariants 2, 10).
    pub(super) fn raise_low_water(&mut self, first: Index, effects: &mut Effects) {
        assert!(self.pending_marks.low_water().is_none(), "only one low-water mark may be pending");
        let watermarks = self.watermarks();
        assert!(first > watermarks.low_water, "the low-water mark must increase (invariant 2)");
        let released =
            if self.log.derived().retains_entries() { Index::ZERO } else { self.log.snapshot().index };
        let first_uncovered = released.next().max(self.log.log_starts().committed());
        assert!(
            first <= first_uncovered,
            "cannot remove the entries below {first}: no snapshot or log start covers entry {first_uncovered} (invariant 10)"
        );
        assert!(first.prev() <= watermarks.high_water, "uncommitted entries must be retained");
        let ticket = self.emit_log_op(LogOpKind::LowWater { first }, effects);
        self.pending_marks.set_low_water(ticket, first);
    }
}
