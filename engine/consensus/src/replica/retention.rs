//! Retention: the log start that all replicas agree on, and this node's snapshot and low-water marks.
//!
//! The *log start* is replicated as an entry, and takes effect when that entry is committed. Readers see nothing below
//! it on any replica. The *low-water mark* is local to a node: it is the first index whose bytes the node retains. It
//! advances only over entries that a durable snapshot or the committed log start covers (invariant 10), and never
//! decreases (invariant 2). Each advance is a log operation, and takes effect only when the WAL reports its ticket as
//! durable. The shard decides when to advance the mark, because only the shard knows about readers, backups and the
//! state machine. This module checks the limits.
//!
//! Retention removes records only as the settings stored in the log itself require, and it stops at the lowest cursor.
//!
//! Ages are measured in replicated time ([`super::replicated_time`]), so a single wrong clock neither expires entries
//! early nor holds them back. A log without client entries is never trimmed by age, because each log start entry would
//! eventually expire and cause the next one.

use super::leader::NewEntry;
use super::overhead::Overhead;
use super::{Replica, RoleState};
use crate::effects::{Effects, LogOpKind};
use crate::state::snapshot_meta::SnapshotMeta;
use core::time::Duration;
use tidelog_types::{Clock, Control, EntryMeta, Index, Monotonic, Position, ReplicatedMs, Suspended};

/// A replica with a full disk accepts the entries that lead up to a log start only if that log start frees at least
/// this multiple of their bytes.
pub const RECLAIM_RATIO_MIN: u64 = 2;

impl Replica {
    /// Whether this leader's entries from `first` on lead up to an uncommitted log start that frees
    /// [`RECLAIM_RATIO_MIN`] times their bytes.
    #[inline]
    pub(super) fn leads_to_log_start(&self, first: Index) -> bool {
        self.log
            .log_starts()
            .newest_pending()
            .is_some_and(|pending| self.log_start_frees_enough(first, pending))
    }

    fn log_start_frees_enough(&self, first: Index, (entry_index, start): (Index, Index)) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let bytes_between = |from, to| self.log.bytes_from(from).saturating_sub(self.log.bytes_from(to));
        // The size samples of a long log are far apart, but the leader knows the exact size of its own uncommitted
        // entries.
        let is_own_uncommitted = first >= leader.generation_start && first > self.log.high_water();
        let bytes = bytes_between(first, entry_index.next()).min(if is_own_uncommitted {
            leader.uncommitted_bytes
        } else {
            u64::MAX
        });
        first <= entry_index
            && bytes_between(self.log_start(), start) >= bytes.saturating_mul(RECLAIM_RATIO_MIN)
    }

    /// See [`crate::Status::log_start`].
    #[inline]
    pub(super) fn log_start(&self) -> Index {
        let start =
            self.replaced_log().map_or(self.log.log_starts().committed(), |replaced| replaced.log_start);
        start.max(Index(1))
    }

    /// Returns the protocol's metadata for a snapshot up to `covered`. Returns `None` if the sessions, the partition
    /// state or the membership as of that entry are no longer known; the caller then retries with a later entry.
    ///
    /// # Panics
    /// If `covered` is not an entry that may be applied here.
    pub fn snapshot_meta_at(&self, covered: Index) -> Option<SnapshotMeta> {
        let applicable = self.log.high_water().min(self.counted_index());
        assert!(covered <= applicable, "a snapshot may cover only applicable entries: {covered}");
        self.log.snapshot_meta_at(covered, self.membership.initial())
    }

    /// Restores the effects of unknown entries (those that were corrupt before they were read) from this node's durable
    /// snapshot, which covers them. Call this before the first input. Returns false, and changes nothing, if the
    /// snapshot belongs to another log.
    pub fn resolve_from_snapshot(&mut self, meta: &SnapshotMeta) -> bool {
        let is_same_log = self.log.resolve_from_snapshot(meta);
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
        let covered = self.log.snapshot().index.next().max(self.log.log_starts().committed());
        assert!(first <= covered, "entries below {first} are not covered: {covered} (invariant 10)");
        assert!(first.prev() <= watermarks.high_water, "uncommitted entries must be retained");
        let ticket = self.emit_log_op(LogOpKind::LowWater { first }, effects);
        self.pending_marks.set_low_water(ticket, first);
    }

    /// Proposes a later log start if the log's settings require one, and adds its log operation to `effects`. Only a
    /// leader proposes, one log start at a time, only over committed entries, and only if the log has client entries.
    pub(super) fn apply_retention(&mut self, clock: Clock, effects: &mut Effects) -> Option<EntryMeta> {
        let now = self.replicated_time(clock)?;
        if self.log.log_starts().is_pending()
            || self.exceeds_uncommitted_limit(0)
            || self.is_in_final_transfer_stage()
        {
            return None;
        }
        let state = self.log.newest_state();
        let settings = state.settings();
        let by_bytes = settings.retention_bytes.map(|bytes| self.log.size().first_to_retain(bytes.get()));
        let by_age = settings
            .retention_age_ms
            .map(|ms| self.log.first_younger_at(now, Duration::from_millis(ms.get())));
        let first_uncommitted = self.log.high_water().next();
        let target = if Overhead(&self.log).is_releasable() {
            first_uncommitted
        } else {
            by_bytes.max(by_age)?.min(first_uncommitted)
        };
        let (mut index, mut offset) = self.log.boundary_up_to(target);
        let current_start = self.log_start().max(self.watermarks().low_water);
        if index <= current_start || !self.may_expire() {
            return None;
        }
        if let Some(cursor) = state.lowest_cursor(now).filter(|cursor| cursor.offset < offset) {
            offset = cursor.offset;
            index = self.log.index_at_or_before(offset).max(self.log_start());
            if offset <= state.start() && index <= current_start {
                return None;
            }
        }
        // A trim may have moved the start offset into a later entry than the one that its log start names.
        let offset = offset.max(state.start());
        let entry = self.append_new_entry(clock, NewEntry::from_control(Control::LogStart { index, offset }));
        self.emit_log_op(LogOpKind::AppendControl(Box::new(entry)), effects);
        Some(entry)
    }

    /// Whether [`crate::Input::ApplyRetention`] may find entries to remove.
    #[inline]
    pub fn may_expire(&self) -> bool {
        self.has_active_retention() || Overhead(&self.log).is_releasable()
    }

    /// Whether the settings limit the log's age or size, and the log has client entries that a later log start could
    /// remove.
    #[inline]
    fn has_active_retention(&self) -> bool {
        let state = self.log.newest_state();
        let is_bounded = state.settings().has_retention();
        is_bounded
            && state.settings().suspended == Suspended::Nothing
            && !state.is_deleted()
            && self
                .log
                .size()
                .has_client_entries_from(self.log_start().max(self.log.snapshot_point().index.next()))
    }

    /// Returns the current replicated time, or `None` if this replica is not the leader.
    pub fn replicated_time(&mut self, clock: Clock) -> Option<ReplicatedMs> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        Some(leader.assign_timestamp(clock, self.log.newest_timestamp(), &self.membership))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::fixtures::{self, entry, session, two_entries, with_control};
    use crate::membership::Configuration;
    use crate::state::corruption::CorruptRange;
    use crate::state::restored::{RestoreFault, RestoredState};
    use tidelog_types::{Generation, NodeId, Sequence, SessionId, SessionRef};

    fn config(node: u64) -> Config {
        Config {
            node: NodeId(node),
            configuration: Configuration::new(vec![NodeId(3)]),
            ..fixtures::config()
        }
    }

    /// Returns a log in which entry 2 opens a session, entry 3 is its first request, and a snapshot covers both.
    fn log_with_session(is_corrupt: bool) -> RestoredState {
        let mut restored = RestoredState::new();
        restored.hard_state(Generation(1), Some(NodeId(3)));
        restored.entry(&entry(1, 1, 0));
        let open = with_control(session(7), entry(2, 1, 1));
        if is_corrupt {
            restored.corrupt_range(CorruptRange {
                first: Index(2),
                last: Index(2),
                generation: Generation(1),
            })
        } else {
            restored.entry(&open)
        }
        for index in 3..=5 {
            let session = SessionRef { session: SessionId(2), sequence: Sequence(index - 2) };
            restored.entry(&EntryMeta { session: Some(session), ..entry(index, 1, 1) });
        }
        restored.snapshot_mark(Position::new(Index(3), Generation(1)));
        restored
    }

    #[test]
    fn snapshot_resolves_unknown_entry_below_low_water_mark() {
        let start_replica = |restored: RestoredState| Replica::new(config(3), restored, Clock::default());
        let meta = start_replica(log_with_session(false)).snapshot_meta_at(Index(3)).unwrap();
        let other = {
            let mut restored = two_entries();
            restored.entry(&entry(3, 1, 1));
            restored.high_water(Index(3));
            start_replica(restored).snapshot_meta_at(Index(3)).unwrap()
        };
        let mut restored = log_with_session(true);
        restored.low_water(Index(4));
        assert!(restored.check().is_ok());
        let mut replica = start_replica(restored);
        assert_eq!((replica.log.corrupt_entries(), replica.log.unknown_from(Index(1))), (0, Some(Index(2))));
        assert!(!replica.is_electable(), "it does not know its sessions");
        assert!(!replica.resolve_from_snapshot(&other), "the snapshot belongs to another log");
        assert!(replica.resolve_from_snapshot(&meta) && replica.is_electable());
        assert_eq!(replica.log.unknown_from(Index(1)), None);
        assert_eq!(
            *replica.log.sessions(),
            log_with_session(false).log.sessions().clone().pruned(Index(3), Index::ZERO)
        );
    }

    #[test]
    fn snapshot_point_exists_when_log_start_commit_is_lost() {
        let mut restored = two_entries();
        restored.entry(&with_control(fixtures::log_start(3), entry(3, 1, 1)));
        restored.low_water(Index(3));
        let replica = Replica::new(config(1), restored, Clock::default());
        assert_eq!(replica.status().log_start, Index(1));
        assert_eq!(replica.snapshot_point(Index::ZERO).map(|point| point.start().index), Some(Index(2)));
    }

    #[test]
    fn commit_learned_from_peer_covers_only_matching_entries() {
        let learned = |node, index, generation| {
            let mut replica = Replica::new(config(1), two_entries(), Clock::default());
            let from = crate::Member { node: NodeId(node), added_at: Position::ZERO };
            let entry = Position::new(Index(index), Generation(generation));
            replica.learn_commit(from, entry, &mut Effects::default());
            replica.log.high_water().0
        };
        assert_eq!([learned(3, 1, 1), learned(3, 2, 1), learned(3, 9, 1)], [1, 2, 2]);
        assert_eq!([learned(3, 2, 2), learned(3, 9, 2)], [0, 0], "a later leader may have replaced them");
        assert_eq!(learned(7, 2, 1), 0, "node 7 is not a member");
    }

    #[test]
    fn log_restored_from_snapshot_rejects_truncation_below_it() {
        let mut restored = two_entries();
        restored.high_water(Index(2));
        let replica = Replica::new(config(3), restored, Clock::default());
        let meta = replica.snapshot_meta_at(Index(2)).unwrap();
        let mut from_snapshot =
            RestoredState::after_snapshot(SnapshotMeta::decode(&meta.encode()).unwrap(), Position::ZERO);
        assert_eq!(
            (from_snapshot.last(), from_snapshot.log.high_water(), from_snapshot.log.newest_timestamp()),
            (meta.position(), Index(2), ReplicatedMs(20))
        );
        from_snapshot.entry(&entry(3, 1, 1));
        from_snapshot.truncate(meta.position());
        assert_eq!(from_snapshot.check(), Ok(()));
        from_snapshot.truncate(Position::new(Index(1), Generation(1)));
        assert!(matches!(from_snapshot.check(), Err(RestoreFault::Truncate { .. })));
    }
}
