//! Retention: the log start that all replicas agree on, and this node's snapshot and low-water marks.
//!
//! The *log start* is replicated as an entry, and takes effect when that is committed. Readers see nothing below it on
//! any replica. The *low-water mark* is local to a node: the first index whose bytes it keeps. It rises only over
//! entries that a durable snapshot or the committed log start covers (invariant 10), and never goes back (invariant 2).
//! Each rise is a log step, and takes effect only when its ticket is durable. The shard decides when to raise it,
//! because only the shard knows readers, backups and the state machine. The limits are checked here.
//!
//! Only the settings in the log itself can remove records, and they stop at the lowest cursor.
//!
//! Ages use replicated time ([`super::replicated_time`]), so one wrong clock neither expires nor holds back entries. A
//! log without clients' entries is never shortened by age, because each log start would sooner or later cause the next
//! one.

use super::leader::NewEntry;
use super::overhead::Overhead;
use super::{Replica, RoleState};
use crate::effects::{Effects, LogOpKind};
use crate::state::snapshot_meta::SnapshotMeta;
use core::time::Duration;
use tidelog_types::{Clock, Control, EntryMeta, Index, Monotonic, Position, ReplicatedMs, Suspended};

/// A full disk takes entries that lead to a log start only if that releases at least this multiple of their bytes.
pub const GAIN: u64 = 2;

impl Replica {
    /// Whether this leader's entries from `first` on lead to an uncommitted log start that releases [`GAIN`] times
    /// their bytes.
    #[inline]
    pub(super) fn leads_to_log_start(&self, first: Index) -> bool {
        self.log.starts().newest_pending().is_some_and(|pending| self.is_worth_log_start(first, pending))
    }

    #[cold]
    fn is_worth_log_start(&self, first: Index, (at, start): (Index, Index)) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let between = |from, to| self.log.bytes_from(from).saturating_sub(self.log.bytes_from(to));
        // The samples of a long log are far apart, but the leader knows the size of its own uncommitted entries.
        let is_counted = first >= leader.first && first > self.log.high_water();
        let bytes =
            between(first, at.next()).min(if is_counted { leader.uncommitted_bytes } else { u64::MAX });
        first <= at && between(self.log_start(), start) >= bytes.saturating_mul(GAIN)
    }

    /// See [`crate::Status::log_start`].
    #[inline]
    pub(super) fn log_start(&self) -> Index {
        let start = self.replaced_log().map_or(self.log.starts().committed(), |replaced| replaced.log_start);
        start.max(Index(1))
    }

    /// Returns the protocol's part of a snapshot up to `covered`. Returns `None` if the sessions, the state or the members at that
    /// entry are no longer known; the caller retries with a later entry.
    ///
    /// # Panics
    /// If `covered` is not an entry that may be applied here.
    pub fn snapshot_meta_at(&self, covered: Index) -> Option<SnapshotMeta> {
        let applicable = self.log.high_water().min(self.counted());
        assert!(covered <= applicable, "a snapshot covers what may be applied: {covered}");
        self.log.meta_at(covered, self.membership.initial())
    }

    /// Restores the effects of unknown entries from this node's durable snapshot, which covers them. Call it before the
    /// first input. Returns false, and changes nothing, if the snapshot is of another log.
    pub fn recall(&mut self, meta: &SnapshotMeta) -> bool {
        let fits = self.log.recall_snapshot(meta);
        if fits {
            self.follow_configuration(Monotonic(0)); // only a leader needs the time
        }
        fits
    }

    /// Whether a snapshot up to `covered` can be marked: this log has that entry and will keep it. A pending low-water
    /// mark counts, because it reaches the WAL before the snapshot mark.
    pub fn takes_snapshot(&self, covered: Position) -> bool {
        let kept = self.pending.low_water().is_none_or(|first| covered.index >= first.prev());
        kept && self.log.contains(covered)
    }

    /// Emits the mark for a snapshot up to `covered`, which the shard has made durable and read back. The snapshot is
    /// valid once the mark is durable.
    ///
    /// # Panics
    /// If it covers no more than the last snapshot, or more than is committed, or another mark is pending, or
    /// [`Self::takes_snapshot`] returns false.
    pub(super) fn snapshot_taken(&mut self, covered: Position, effects: &mut Effects) {
        assert!(self.pending.snapshot().is_none(), "one snapshot mark at a time");
        assert!(covered.index > self.log.snapshot().index, "a snapshot covers more than the one before");
        // The snapshot is of applied entries, so later damage to them does not matter.
        assert!(covered.index <= self.log.high_water(), "a snapshot covers what is committed");
        assert!(self.takes_snapshot(covered), "a snapshot is of this log: {covered:?}");
        let ticket = self.order(LogOpKind::SnapshotMark { covered }, effects);
        self.pending.set_snapshot(ticket, covered);
    }

    /// Raises the low-water mark, because entries below `first` are no longer needed here. The mark takes effect when
    /// it is durable.
    ///
    /// # Panics
    /// If the mark does not rise, another one is pending, or neither the durable snapshot nor the committed log start
    /// covers the removed entries (invariants 2, 10).
    pub(super) fn raise_low_water(&mut self, first: Index, effects: &mut Effects) {
        assert!(self.pending.low_water().is_none(), "one low-water mark at a time");
        let marks = self.marks();
        assert!(first > marks.low_water, "a low-water mark never goes back (invariant 2)");
        let covered = self.log.snapshot().index.next().max(self.log.starts().committed());
        assert!(first <= covered, "entries below {first} are not covered: {covered} (invariant 10)");
        assert!(first.prev() <= marks.high_water, "what is not committed is kept");
        let ticket = self.order(LogOpKind::LowWater { first }, effects);
        self.pending.set_low_water(ticket, first);
    }

    /// Proposes a later log start if the log's settings require one. Its log step is among the effects. Only a leader
    /// proposes, one log start at a time, only over committed entries, and only if the log has clients' entries.
    pub(super) fn retain(&mut self, clock: Clock, effects: &mut Effects) -> Option<EntryMeta> {
        let now = self.agreed_time(clock)?;
        if self.log.starts().is_pending() || self.is_full(0) || self.is_in_final_transfer_stage() {
            return None;
        }
        let state = self.log.newest_state();
        let settings = state.settings();
        let by_bytes = settings.retention_bytes.map(|bytes| self.log.size().first_after_excess(bytes.get()));
        let by_age = settings
            .retention_age_ms
            .map(|ms| self.log.first_younger_at(now, Duration::from_millis(ms.get())));
        let committed = self.log.high_water().next();
        let wanted = if Overhead(&self.log).is_releasable() {
            committed
        } else {
            by_bytes.max(by_age)?.min(committed)
        };
        let (mut index, mut offset) = self.log.boundary_up_to(wanted);
        let begin = self.log_start().max(self.marks().low_water);
        if index <= begin || !self.may_expire() {
            return None;
        }
        if let Some(cursor) = state.lowest_cursor(now).filter(|cursor| cursor.offset < offset) {
            offset = cursor.offset;
            index = self.log.index_at_or_before(offset).max(self.log_start());
            if offset <= state.start() && index <= begin {
                return None;
            }
        }
        // A trim may have moved the start into a later entry than its log start names.
        let offset = offset.max(state.start());
        let entry = self.extend(clock, NewEntry::of(Control::LogStart { index, offset }));
        self.order(LogOpKind::Make(Box::new(entry)), effects);
        Some(entry)
    }

    /// Whether [`crate::Input::Retain`] may find something to release.
    #[inline]
    pub fn may_expire(&self) -> bool {
        self.has_active_retention() || Overhead(&self.log).is_releasable()
    }

    /// Whether the settings limit the log's age or size, and it has clients' entries that a later log start could release.
    #[inline]
    fn has_active_retention(&self) -> bool {
        let state = self.log.newest_state();
        let is_bounded = state.settings().has_retention();
        is_bounded
            && state.settings().suspended == Suspended::Nothing
            && !state.is_deleted()
            && self.log.size().has_clients_from(self.log_start().max(self.log.base().index.next()))
    }

    /// Returns the current replicated time, or `None` if this replica does not lead.
    pub fn agreed_time(&mut self, clock: Clock) -> Option<ReplicatedMs> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        Some(leader.assign_timestamp(clock, self.log.newest_timestamp(), &self.membership))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::fixtures::{self, entry, session, two_entries, with};
    use crate::membership::Configuration;
    use crate::state::damage::DamagedRange;
    use crate::state::restored::{RestoreFault, RestoredState};
    use tidelog_types::{Generation, NodeId, Sequence, SessionId, SessionRef};

    fn config(node: u64) -> Config {
        Config {
            node: NodeId(node),
            configuration: Configuration::new(vec![NodeId(3)]),
            ..fixtures::config()
        }
    }

    /// Entry 2 opens a session, entry 3 is its first request, a snapshot covers both.
    fn opened(lost: bool) -> RestoredState {
        let mut r = RestoredState::new();
        r.hard_state(Generation(1), Some(NodeId(3)));
        r.entry(&entry(1, 1, 0));
        let open = with(session(7), entry(2, 1, 1));
        if lost {
            r.damaged(DamagedRange { first: Index(2), last: Index(2), generation: Generation(1) })
        } else {
            r.entry(&open)
        }
        for index in 3..=5 {
            let session = SessionRef { session: SessionId(2), sequence: Sequence(index - 2) };
            r.entry(&EntryMeta { session: Some(session), ..entry(index, 1, 1) });
        }
        r.snapshot_mark(Position::new(Index(3), Generation(1)));
        r
    }

    #[test]
    fn a_snapshot_tells_what_a_lost_entry_below_the_low_water_mark_did() {
        let new = |r: RestoredState| Replica::new(config(3), r, Clock::default());
        let meta = new(opened(false)).snapshot_meta_at(Index(3)).unwrap();
        let other = {
            let mut r = two_entries();
            r.entry(&entry(3, 1, 1));
            r.high_water(Index(3));
            new(r).snapshot_meta_at(Index(3)).unwrap()
        };
        let mut r = opened(true);
        r.low_water(Index(4));
        assert!(r.check().is_ok());
        let mut replica = new(r);
        assert_eq!((replica.log.damaged_entries(), replica.log.unknown_from(Index(1))), (0, Some(Index(2))));
        assert!(!replica.is_electable(), "it does not know its sessions");
        assert!(!replica.recall(&other), "of another log");
        assert!(replica.recall(&meta) && replica.is_electable());
        assert_eq!(replica.log.unknown_from(Index(1)), None);
        assert_eq!(
            *replica.log.sessions(),
            opened(false).log.sessions().clone().compacted(Index(3), Index::ZERO)
        );
    }

    #[test]
    fn removed_entries_have_a_base_although_the_commit_of_their_log_start_is_lost() {
        let mut r = two_entries();
        r.entry(&with(fixtures::log_start(3), entry(3, 1, 1)));
        r.low_water(Index(3));
        let replica = Replica::new(config(1), r, Clock::default());
        assert_eq!(replica.status().log_start, Index(1));
        assert_eq!(replica.base(Index::ZERO).map(|base| base.start().index), Some(Index(2)));
    }

    #[test]
    fn a_peer_proves_the_commit_only_of_entries_that_its_log_shares() {
        let learned = |node, index, generation| {
            let mut replica = Replica::new(config(1), two_entries(), Clock::default());
            let from = crate::Member { node: NodeId(node), added: Position::ZERO };
            let entry = Position::new(Index(index), Generation(generation));
            replica.learn_commit(from, entry, &mut Effects::default());
            replica.log.high_water().0
        };
        assert_eq!([learned(3, 1, 1), learned(3, 2, 1), learned(3, 9, 1)], [1, 2, 2]);
        assert_eq!([learned(3, 2, 2), learned(3, 9, 2)], [0, 0], "a later leader may have replaced them");
        assert_eq!(learned(7, 2, 1), 0, "node 7 is no member");
    }

    #[test]
    fn a_base_is_a_log_of_its_own() {
        let mut r = two_entries();
        r.high_water(Index(2));
        let replica = Replica::new(config(3), r, Clock::default());
        let meta = replica.snapshot_meta_at(Index(2)).unwrap();
        let mut again = RestoredState::behind(SnapshotMeta::decode(&meta.encode()).unwrap(), Position::ZERO);
        assert_eq!(
            (again.last(), again.log.high_water(), again.log.newest_timestamp()),
            (meta.position(), Index(2), ReplicatedMs(20))
        );
        again.entry(&entry(3, 1, 1));
        again.truncate(meta.position());
        assert_eq!(again.check(), Ok(()));
        again.truncate(Position::new(Index(1), Generation(1)));
        assert!(matches!(again.check(), Err(RestoreFault::Truncate { .. })));
    }
}
