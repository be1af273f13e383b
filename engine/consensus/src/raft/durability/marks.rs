//! The start of the log: the snapshot mark, the low-water mark and snapshot points.
//!
//! Each of them is a log operation that stays pending until its ticket is durable. `raft/compaction.rs` and
//! `raft/catch_up.rs` describe the rules that they serve.

use super::LogDurability;
use super::pending_marks::ReplacedLog;
use crate::raft::effects::{Effects, LogOpKind};
use crate::raft::environment::Environment;
use crate::raft::log::derived::DerivedState;
use crate::raft::log::snapshot_point::SnapshotPoint;
use crate::raft::membership::Membership;
use crate::raft::watermarks::Watermarks;
use tidelog_types::{Generation, Index, Position};

impl<S: DerivedState> LogDurability<S> {
    /// Whether the log begins after a snapshot point that is not durable yet.
    #[inline]
    pub(in crate::raft) fn is_snapshot_point_pending(&self) -> bool {
        self.pending_marks.has_snapshot_point()
    }

    /// Whether a snapshot mark or a snapshot point is not durable yet.
    #[inline]
    pub(in crate::raft) fn is_snapshot_mark_pending(&self) -> bool {
        self.pending_marks.snapshot().is_some() || self.is_snapshot_point_pending()
    }

    /// Whether a low-water mark or a snapshot point is not durable yet.
    #[inline]
    pub(in crate::raft) fn is_low_water_pending(&self) -> bool {
        self.pending_marks.low_water().is_some() || self.is_snapshot_point_pending()
    }

    /// Returns the last entry that a snapshot covers and the index of the log's snapshot point, as they will be once
    /// every log operation emitted so far is durable.
    pub(crate) fn marks_when_durable(&self) -> (Position, Index) {
        let snapshot = self.pending_marks.snapshot().unwrap_or(self.log.snapshot());
        (snapshot, self.pending_marks.low_water().map_or(self.log.snapshot_point().index, Index::prev))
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
    pub(in crate::raft) fn on_snapshot_taken(
        &mut self,
        covered: Position,
        generation: Generation,
        effects: &mut Effects,
    ) {
        assert!(self.pending_marks.snapshot().is_none(), "only one snapshot mark may be pending");
        assert!(
            covered.index > self.log.snapshot().index,
            "a snapshot must cover more than the previous one"
        );
        // The snapshot covers applied entries, so it does not matter if they have become corrupt since.
        assert!(covered.index <= self.log.high_water(), "a snapshot may cover only committed entries");
        assert!(self.accepts_snapshot(covered), "a snapshot must belong to this log: {covered:?}");
        let ticket = self.emit_log_op(LogOpKind::SnapshotMark { covered }, generation, effects);
        self.pending_marks.set_snapshot(ticket, covered);
    }

    /// Raises the low-water mark, because entries below `first` are no longer needed here. The mark takes effect when
    /// it is durable.
    ///
    /// # Panics
    /// If the mark does not rise, another one is pending, or neither the durable snapshot nor the committed log start
    /// covers the removed entries (invariants 2, 10).
    pub(in crate::raft) fn raise_low_water(
        &mut self,
        first: Index,
        generation: Generation,
        effects: &mut Effects,
    ) {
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
        let ticket = self.emit_log_op(LogOpKind::LowWater { first }, generation, effects);
        self.pending_marks.set_low_water(ticket, first);
    }

    /// Whether this replica can supply a snapshot point in place of the entries that it has removed.
    pub(in crate::raft) fn can_supply_snapshot_point(&self, environment: &Environment) -> bool {
        let point_index = self.snapshot_point_index();
        !self.restarts_at_snapshot(environment)
            && point_index > Index::ZERO
            && point_index >= self.log.snapshot_point().index
    }

    /// Returns the index of the entry before the log start. A restart may have lost the knowledge that the log start
    /// was committed, and committing it again may need the very peer that is catching up. But removed entries prove
    /// that the log start is after them, unless a snapshot may have released them (invariant 10).
    fn snapshot_point_index(&self) -> Index {
        let before_log_start = self.log.log_starts().committed().prev();
        let last_removed = self.log.snapshot_point().index;
        if self.log.derived().retains_entries() || last_removed > self.log.snapshot().index {
            before_log_start.max(last_removed)
        } else {
            before_log_start
        }
    }

    /// Whether a log catches up from a snapshot alone, without the entries that the snapshot covers.
    pub(in crate::raft) fn restarts_at_snapshot(&self, environment: &Environment) -> bool {
        environment.has_state_machine && !self.log.derived().retains_entries()
    }

    /// Builds the snapshot point for a peer, or returns `None` if none is available now.
    ///
    /// The point is normally at the entry before the log start ([`Self::snapshot_point_index`]). A replica with a state
    /// machine lowers it to its snapshot mark, provided that the snapshot covers all removed entries. A log-only
    /// replica lowers it to its own last removed entry. In every case, the point is then raised to
    /// `requester_last_removed`, the last entry that the requester has removed, if that is higher.
    pub(in crate::raft) fn build_snapshot_point(
        &self,
        requester_last_removed: Index,
        environment: &Environment,
        membership: &Membership,
    ) -> Option<SnapshotPoint<S::Snapshot>> {
        let mut start = self.snapshot_point_index();
        let snapshot_index = self.log.snapshot().index;
        if environment.has_state_machine && snapshot_index >= self.log.snapshot_point().index {
            // Go no further than the existing snapshot, so that the peer can use it.
            start = start.min(snapshot_index);
        } else if environment.is_log_only {
            // The peer may have a state machine, which needs every entry that this log still retains.
            start = start.min(self.log.snapshot_point().index);
        }
        let start = start.max(requester_last_removed);
        // The requester knows that its removed entries were committed. This replica may not know that yet.
        let state_index = self.log.high_water().max(requester_last_removed).min(self.counted_index());
        if self.restarts_at_snapshot(environment)
            || start == Index::ZERO
            || start > state_index
            || self.pending_marks.has_snapshot_point()
        {
            return None;
        }
        let start = Position::new(start, self.log.generation_at(start)?);
        let configuration = self.log.configurations().at(start.index, membership.initial());
        let snapshot_meta = self.log.snapshot_meta_at(state_index, membership.initial())?;
        let log_start = self.log.log_starts().committed().min(start.index.next());
        // Only entries from a faulty leader can make the encoding exceed the size limit.
        Some(SnapshotPoint::new(start, log_start, configuration, snapshot_meta))
            .filter(|point| point.encode().len() <= SnapshotPoint::<S::Snapshot>::BYTES_MAX)
    }

    /// Drops all entries, and restarts the log after `point`. Readers see the replaced log until that is durable.
    /// `has_snapshot` says that this node's disk has a snapshot that covers the snapshot point.
    pub(in crate::raft) fn restart_after(
        &mut self,
        point: &SnapshotPoint<S::Snapshot>,
        has_snapshot: bool,
        generation: Generation,
        effects: &mut Effects,
    ) {
        let start = point.start;
        // Invariant 8: the caller has already compared the snapshot point with the committed entries.
        assert!(
            start.index > self.log.high_water(),
            "a snapshot point must not replace committed entries: {start:?}"
        );
        let watermarks_before = self.watermarks();
        let watermarks = Watermarks {
            durable: watermarks_before.durable.min(watermarks_before.high_water),
            ..watermarks_before
        };
        let log_start = self.log_start();
        self.log.reset_to(point);
        self.tickets.truncate(Index::ZERO);
        let ticket = self.emit_log_op(
            LogOpKind::SnapshotPoint { start, retains_suffix: false, has_snapshot, encoded: point.encode() },
            generation,
            effects,
        );
        self.pending_marks.set_snapshot_point(
            ticket,
            has_snapshot.then_some(start),
            ReplacedLog { watermarks, log_start },
        );
    }

    /// Emits the log operation that removes the entries up to `point`, whose entry is in this log. The later entries
    /// are retained. `has_snapshot` is as for [`Self::restart_after`].
    pub(in crate::raft) fn remove_up_to(
        &mut self,
        point: &SnapshotPoint<S::Snapshot>,
        has_snapshot: bool,
        generation: Generation,
        effects: &mut Effects,
    ) {
        let start = point.start;
        let ticket = self.emit_log_op(
            LogOpKind::SnapshotPoint { start, retains_suffix: true, has_snapshot, encoded: point.encode() },
            generation,
            effects,
        );
        if has_snapshot {
            self.pending_marks.set_snapshot(ticket, start);
        }
        self.pending_marks.set_low_water(ticket, start.index.next());
    }
}
