//! Catch-up: a replica that needs entries which no peer retains restarts its log after a snapshot point.
//!
//! Numbered invariants are listed in `docs/internals/invariants.md`.
//!
//! **From its leader.** If the leader's log no longer has the entries that a peer needs, the peer gets that log's
//! snapshot point ([`crate::raft::SnapshotPoint`]): the position before the log start, and the derived state there. The
//! peer restarts its log after that entry in one durable log operation, and replies as it would to an append. So the
//! reply is sent only once the operation is durable, a late or duplicate snapshot point is acknowledged but changes
//! nothing, and ordinary appends follow. The leader resends an unacknowledged snapshot point with increasing backoff
//! ([`super::progress`]). [`Leading::take_snapshot_point`](crate::raft::Leading::take_snapshot_point) is the leader's
//! side, and [`Raft::on_snapshot_point`] the peer's.
//!
//! **From any peer.** A replica that has lost entries which no peer retains also requests a snapshot point. It accepts
//! one from a non-leader only if its own log contains the snapshot point's entry, in which case only the start of its
//! log changes.
//!
//! **Snapshots.** A snapshot point carries no state machine data, so a state machine also needs a snapshot, which its
//! shard fetches from any replica ([`crate::raft::Input::Snapshot`]). What that snapshot does to the log depends only
//! on whether the log [retains its entries](DerivedState::retains_entries) for readers:
//!
//! - If it does, **only a committed log start removes entries** (invariant 10). The snapshot restores the state and
//!   leaves the log alone, and a leader that cannot supply a snapshot point yet waits until it can.
//! - If it does not, as in the consistent core, the leader only reports that the peer is too far behind. The peer's log
//!   restarts after the snapshot, in the same durable operation that commits the snapshot.
//!
//! Everything up to a snapshot point is committed. An entry at or below the local high-water mark is never replaced, so
//! a snapshot point that contradicts such an entry is rejected.

use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::Effects;
use crate::raft::log::snapshot_meta::SnapshotMeta;
use crate::raft::log::snapshot_point::SnapshotPoint;
use crate::raft::membership::Member;
use crate::raft::message::{Append, Entries};
use tidelog_types::{Clock, Generation, Index, NodeId, Position};

impl<S: DerivedState> Raft<S> {
    /// Returns a snapshot point for a peer that has removed the entries up to `requester_last_removed`, or `None` if
    /// none is available now. `LogDurability::build_snapshot_point` chooses its position.
    pub fn snapshot_point(&self, requester_last_removed: Index) -> Option<SnapshotPoint<S::Snapshot>> {
        self.durability.build_snapshot_point(requester_last_removed, &self.environment, &self.membership)
    }

    /// Handles a snapshot point from a leader.
    pub(super) fn on_snapshot_point(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        round: u64,
        point: Option<&SnapshotPoint<S::Snapshot>>,
        effects: &mut Effects,
    ) {
        let Some(point) = point else { return self.on_snapshot_needed(clock, from, generation, effects) };
        if point.snapshot_meta.position.generation > generation {
            return self
                .incidents
                .record_malformed("a snapshot point with a later generation than its sender's");
        }
        let start = point.start;
        let has_entry = start.index <= self.log().snapshot_point().index || self.log().contains(start);
        if !has_entry && generation >= self.generation && !self.excluded {
            if self.durability.restarts_at_snapshot(&self.environment) {
                return self.on_snapshot_needed(clock, from, generation, effects);
            }
            if let Some(index) = self.log().contradicted_by_snapshot_point(point) {
                return self.report_contradiction(from.node, generation, index, effects);
            }
            if !self.accept_leader(clock, from.node, generation, effects) {
                return;
            }
            let has_snapshot = false;
            self.restart_after(clock, point, has_snapshot, effects);
            tidelog_types::Branch::SnapshotPointInstalled.mark();
        }
        // The rest is handled like an empty append after the snapshot point.
        let append =
            Append { generation, prev: start, count: 0, high_water: start.index, round, frees_space: false };
        self.on_append(clock, from, &append, Entries::from_metas(&[]), effects);
    }

    /// Handles a leader's report that it has removed the entries needed next, and that a snapshot point is not enough.
    fn on_snapshot_needed(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        effects: &mut Effects,
    ) {
        if self.log().derived().retains_entries() {
            return self.incidents.record_malformed("a request to drop retained entries");
        }
        if !self.excluded
            && generation >= self.generation
            && self.accept_leader(clock, from.node, generation, effects)
        {
            self.incidents.needs_snapshot = Some(from);
        }
    }

    /// Handles a report by `from` that `entry` is committed. A single leader created all entries of that generation, so
    /// the local entries of that generation up to `entry` are committed too, along with all earlier entries (invariant
    /// 3).
    ///
    /// This is needed because a restart may lower the high-water mark, and a snapshot covers no entry above it. Peers
    /// without the state may need that snapshot before a leader can be elected. A leader ignores the report, because it
    /// commits only by counting acknowledgements (requirement R15 in `docs/internals/requirements.md`).
    pub(super) fn learn_commit(&mut self, from: Member, entry: Position, effects: &mut Effects) {
        // Commit nothing in a log with unusable entries, because a candidate may be about to truncate them.
        let is_intact = self.log().first_unusable().is_none();
        let last_common = self
            .log()
            .generations()
            .last_within(entry)
            .filter(|local_entry| local_entry.generation == entry.generation);
        if let Some(last_common) =
            last_common.filter(|_| is_intact && !self.is_leader() && self.repair_sources().contains(&from))
        {
            self.commit(last_common.index, effects);
        }
    }

    /// Commits a snapshot from `from`, which must be complete and durable on this node's disk. A snapshot that this
    /// replica cannot use is ignored.
    pub(super) fn install_snapshot(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta<S::Snapshot>,
        from: NodeId,
        effects: &mut Effects,
    ) {
        let status = self.status();
        // A recovering replica is about to lead with the log that the operator chose, so that log must not change.
        let is_leading = self.is_leader() || matches!(self.state, RoleState::Recovering(..));
        let is_busy = is_leading || self.excluded || status.low_water_pending || status.snapshot_mark_pending;
        if is_busy || meta.position().index <= self.log().snapshot().index {
            return;
        }
        if self.log().derived().retains_entries() {
            self.mark_fetched_snapshot(clock, meta, effects);
        } else if meta.position().index > self.log().snapshot_point().index {
            self.restart_after_snapshot(clock, meta, from, effects);
        }
    }

    /// Emits the mark for a peer's snapshot if the log has its last entry. No entry is removed, but the snapshot
    /// supplies the effects of the unknown entries that it covers.
    fn mark_fetched_snapshot(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta<S::Snapshot>,
        effects: &mut Effects,
    ) {
        if !self.durability.accepts_snapshot(meta.position()) {
            return;
        }
        self.commit(meta.position().index, effects);
        if self.durability.log_mut().resolve_from_snapshot(meta) {
            self.refresh_configuration(clock.now);
            self.durability.on_snapshot_taken(meta.position(), self.generation, effects);
        }
    }

    /// Removes the entries that a peer's snapshot covers, and the later ones unless they follow its last entry.
    fn restart_after_snapshot(
        &mut self,
        clock: Clock,
        meta: &SnapshotMeta<S::Snapshot>,
        from: NodeId,
        effects: &mut Effects,
    ) {
        let last_covered = meta.position();
        let point = SnapshotPoint::from_snapshot(meta);
        if self.log().contradicted_by_snapshot_point(&point).is_some() {
            return;
        }
        if self.log().contains(last_covered) {
            let has_snapshot = true;
            return self.compact_to_snapshot_point(clock, &point, has_snapshot, effects);
        }
        if last_covered.index <= self.log().high_water() {
            return;
        }
        // A log never holds an entry of a generation above its hard state.
        if last_covered.generation > self.generation {
            self.save_hard_state(clock, last_covered.generation, None, effects);
        }
        // The leader's snapshot matches the leader's log. Another replica's snapshot was not compared with that log.
        let verified_index =
            if self.contact.leader() == Some(from) { last_covered.index } else { self.verified };
        let has_snapshot = true;
        self.restart_after(clock, &point, has_snapshot, effects);
        self.verified = verified_index;
        tidelog_types::Branch::SnapshotInstalled.mark();
    }

    /// Restarts the log after a snapshot point. Each dropped entry is either covered by the snapshot point or will
    /// never be committed.
    fn restart_after(
        &mut self,
        clock: Clock,
        point: &SnapshotPoint<S::Snapshot>,
        has_snapshot: bool,
        effects: &mut Effects,
    ) {
        self.durability.restart_after(point, has_snapshot, self.generation, effects);
        self.verified = point.start.index;
        self.refresh_configuration(clock.now);
        self.clear_needs_snapshot();
    }

    /// Returns the last removed index if a snapshot point would restore lost state or allow corrupt entries to be
    /// dropped, and `None` otherwise.
    #[inline]
    pub fn needed_snapshot_point(&self) -> Option<Index> {
        let last_removed = self.log().snapshot_point().index;
        let is_needed = (self.log().has_removed_unknown_entries() || self.log().is_corrupt())
            && !self.durability.restarts_at_snapshot(&self.environment);
        (is_needed && !self.excluded).then_some(last_removed)
    }

    /// Handles a snapshot point that was requested from a peer. It is accepted if it is at an entry of this log, and if
    /// it restores lost state or allows corrupt entries to be dropped.
    pub(super) fn on_fetched_snapshot_point(
        &mut self,
        clock: Clock,
        point: &SnapshotPoint<S::Snapshot>,
        effects: &mut Effects,
    ) {
        let start = point.start;
        let last_removed = self.log().snapshot_point().index;
        let has_entry = self.log().contains(start);
        // Never drop an entry that is visible to readers. A peer that retains its entries has removed them only for a
        // committed log start, even if both replicas have forgotten that commit in a restart.
        let own_log_start = if self.log().derived().retains_entries() {
            self.log().log_starts().highest()
        } else {
            Index::ZERO
        };
        let is_allowed =
            start.index <= last_removed || start.index < point.snapshot_meta.log_start.max(own_log_start);
        let is_useful = self.log().has_removed_unknown_entries()
            || self.log().corrupt_from(Index(1)).is_some_and(|first_corrupt| first_corrupt <= start.index);
        let is_needed =
            self.needed_snapshot_point().is_some() && is_useful && !self.status().low_water_pending;
        if !has_entry
            || !is_allowed
            || !is_needed
            || self.log().contradicted_by_snapshot_point(point).is_some()
        {
            return;
        }
        let has_snapshot = false;
        self.compact_to_snapshot_point(clock, point, has_snapshot, effects);
    }

    /// Drops all entries up to a snapshot point whose entry is in this log, and takes their effects from the snapshot
    /// point. Does nothing if the snapshot point contradicts the log.
    fn compact_to_snapshot_point(
        &mut self,
        clock: Clock,
        point: &SnapshotPoint<S::Snapshot>,
        has_snapshot: bool,
        effects: &mut Effects,
    ) {
        if !self.durability.log_mut().resolve_from_snapshot_point(point) {
            return;
        }
        self.commit(self.log().committed_by(point), effects);
        self.refresh_configuration(clock.now);
        self.clear_needs_snapshot();
        self.durability.remove_up_to(point, has_snapshot, self.generation, effects);
        tidelog_types::Branch::LogRetainedAfterSnapshotPoint.mark();
    }

    /// Records that the log can continue without a peer's snapshot.
    pub(super) fn clear_needs_snapshot(&mut self) {
        if let Some(incidents) = self.incidents.allocated_mut() {
            incidents.needs_snapshot = None;
        }
    }
}
