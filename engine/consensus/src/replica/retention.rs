//! Retention: the log start that all replicas agree on, and this node's snapshot and low-water marks.
//!
//! The *log start* is replicated as an entry, and takes effect when that is committed. Readers see nothing below it on
//! any replica. The *low-water mark* is local to a node: the first index whose bytes it keeps. It rises only over
//! entries that a durable snapshot or the committed log start covers (invariant 10), and never goes back (invariant 2).
//! Each rise is a log step, and takes effect only when its ticket is durable. The shard decides when to raise it,
//! because only the shard knows readers, backups and the state machine. The limits are checked here.
//!
//! Ages use replicated time ([`super::replicated_time`]), so one wrong clock neither expires nor holds back entries. A
//! log without clients' entries is never shortened by age, because each log start would sooner or later cause the next
//! one.

use super::catch_up::Beginning;
use super::leader::Entry;
use super::{Replica, State};
use crate::effects::{Effects, LogOpKind};
use crate::state::snapshot_meta::SnapshotMeta;
use core::time::Duration;
use tidelog_types::memory::Unused;
use tidelog_types::{Clock, EntryMeta, Index, Monotonic, NodeId, Position, RecordKind, ReplicatedMs, Ticket};

/// The retention limits of a log that needs no snapshot. Without a limit, everything is kept.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Retention {
    /// Entries older than this may be removed.
    pub age: Option<Duration>,
    /// The oldest entries may be removed when the log is larger than this.
    pub bytes: Option<u64>,
}

impl Retention {
    /// Whether any limit is set.
    pub const fn is_bounded(&self) -> bool {
        self.age.is_some() || self.bytes.is_some()
    }
}

/// One peer, as its leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The peer.
    pub node: NodeId,
    /// Last index that it has confirmed.
    pub matched: Index,
    /// When it last confirmed something new, or sending to it began.
    pub moved: Monotonic,
    /// Whether the peer needs a snapshot to catch up: this log no longer has the entries that it needs, and cannot give
    /// it a base.
    pub needs_snapshot: bool,
}

/// This node's marks that are not durable yet.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Ordered {
    pub(super) snapshot: Option<(Ticket, Position)>,
    pub(super) low_water: Option<(Ticket, Index)>,
}

impl Unused for Ordered {
    const UNUSED: &Ordered = &Ordered { snapshot: None, low_water: None };
}

impl Ordered {
    /// Returns the pending snapshot mark and the pending low-water mark.
    pub(super) fn marks(&self) -> (Option<Position>, Option<Index>) {
        (self.snapshot.map(|(_, covered)| covered), self.low_water.map(|(_, first)| first))
    }
}

impl Replica {
    /// Returns the first index that readers may see: the committed log start, or 1 if there is none. The low-water mark
    /// may be higher (a snapshot covers the rest) or lower (something still needs the bytes).
    pub fn log_start(&self) -> Index {
        let start = self.beginning.as_deref().map_or(self.log_starts.committed(), Beginning::log_start);
        start.max(Index(1))
    }

    /// The last entry that this node's durable snapshot covers; [`Position::ZERO`] if there is none.
    pub fn snapshot(&self) -> Position {
        self.snapshot
    }

    /// Whether a snapshot mark or a base is not durable yet.
    pub fn is_marking(&self) -> bool {
        self.ordered.snapshot.is_some() || self.beginning.is_some()
    }

    /// Whether a low-water mark or a base is not durable yet.
    pub fn is_raising(&self) -> bool {
        self.ordered.low_water.is_some() || self.beginning.is_some()
    }

    /// Returns the protocol's part of a snapshot up to `covered`. Returns `None` if the sessions or the members at that
    /// entry are no longer known; the caller retries with a later entry.
    ///
    /// # Panics
    /// If `covered` is not an entry that may be applied here.
    pub fn snapshot_meta_at(&self, covered: Index) -> Option<SnapshotMeta> {
        let applicable = self.high_water.min(self.counted());
        assert!(covered <= applicable, "a snapshot covers what may be applied: {covered}");
        self.meta_at(covered)
    }

    /// Like `snapshot_meta_at`, for any entry of the log.
    pub(super) fn meta_at(&self, covered: Index) -> Option<SnapshotMeta> {
        Some(SnapshotMeta {
            position: Position::new(covered, self.log.generation_at(covered)?),
            stamp: self.stamp,
            log_start: self.log_starts.committed().min(covered),
            configuration: self.configurations.at(covered, &self.formed)?,
            runs: self.log.runs_to(covered),
            sessions: self.sessions.as_of(covered)?,
        })
    }

    /// Restores the effects of unknown entries from this node's durable snapshot, which covers them. Returns false, and
    /// changes nothing, if the snapshot is of another log.
    pub fn recall(&mut self, meta: &SnapshotMeta) -> bool {
        let end = meta.position();
        if end != self.snapshot || !self.sessions.recall(&meta.sessions, end.index, self.high_water) {
            return false;
        }
        self.log.recall(&meta.runs);
        self.stamp = self.stamp.max(meta.stamp);
        self.log_starts.raise(meta.log_start);
        self.configurations.recall(&meta.configuration, end.index);
        self.follow_configuration(self.silent_until);
        true
    }

    /// Whether a snapshot up to `covered` can be marked: this log has that entry and will keep it. A pending low-water
    /// mark counts, because it reaches the WAL before the snapshot mark.
    pub fn takes_snapshot(&self, covered: Position) -> bool {
        let kept = self.ordered.low_water.is_none_or(|(_, first)| covered.index >= first.prev());
        kept && self.log.generation_at(covered.index) == Some(covered.generation)
    }

    /// Emits the mark for a snapshot up to `covered`, which the shard has made durable and read back. The snapshot is
    /// valid once the mark is durable.
    ///
    /// # Panics
    /// If it covers no more than the last snapshot, or more than is committed, or another mark is pending, or
    /// [`Self::takes_snapshot`] returns false.
    pub fn snapshot_taken(&mut self, covered: Position, effects: &mut Effects) {
        assert!(self.ordered.snapshot.is_none(), "one snapshot mark at a time");
        assert!(covered.index > self.snapshot.index, "a snapshot covers more than the one before");
        // The snapshot is of applied entries, so later damage to them does not matter.
        assert!(covered.index <= self.high_water, "a snapshot covers what is committed");
        assert!(self.takes_snapshot(covered), "a snapshot is of this log: {covered:?}");
        let ticket = self.order(LogOpKind::SnapshotMark { covered }, effects);
        self.ordered.snapshot = Some((ticket, covered));
    }

    /// Raises the low-water mark, because entries below `first` are no longer needed here. The mark takes effect when
    /// it is durable.
    ///
    /// # Panics
    /// If the mark does not rise, another one is pending, or neither the durable snapshot nor the committed log start
    /// covers the removed entries (invariants 2, 10).
    pub fn raise_low_water(&mut self, first: Index, effects: &mut Effects) {
        assert!(self.ordered.low_water.is_none(), "one low-water mark at a time");
        let marks = self.marks();
        assert!(first > marks.low_water, "a low-water mark never goes back (invariant 2)");
        let covered = self.snapshot.index.next().max(self.log_starts.committed());
        assert!(first <= covered, "entries below {first} are not covered: {covered} (invariant 10)");
        assert!(first.prev() <= marks.high_water, "what is not committed is kept");
        let ticket = self.order(LogOpKind::LowWater { first }, effects);
        self.ordered.low_water = Some((ticket, first));
    }

    /// Applies the pending marks whose tickets are durable.
    pub(super) fn settle_marks(&mut self) {
        if let Some((ticket, covered)) = self.ordered.snapshot
            && self.tickets.is_durable(ticket)
        {
            self.ordered.snapshot = None;
            self.snapshot = covered;
        }
        if let Some((ticket, first)) = self.ordered.low_water
            && self.tickets.is_durable(ticket)
        {
            self.ordered.low_water = None;
            self.log.begin_behind(first.prev());
            self.log_size.begin_at(first);
            if let Some(damage) = self.damage.used() {
                damage.let_go(first);
            }
            self.configurations.forget(first.prev(), self.high_water);
        }
    }

    /// Proposes a later log start if `retention` requires one. Its log step is among the effects. Only a leader
    /// proposes, one log start at a time, only over committed entries, and only if the log has clients' entries.
    pub fn retain(&mut self, clock: Clock, retention: Retention, effects: &mut Effects) -> Option<EntryMeta> {
        let now = self.agreed_time(clock)?;
        if self.log_starts.is_pending() || self.is_full(0) || self.hands_over() {
            return None;
        }
        let by_bytes = retention.bytes.map(|bytes| self.log_size.first_within_bytes(bytes));
        let by_age = retention.age.map(|age| {
            let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
            now.0.checked_sub(age).map_or(Index::ZERO, |time| self.log_size.first_after(ReplicatedMs(time)))
        });
        let wanted = by_bytes.unwrap_or(Index::ZERO).max(by_age.unwrap_or(Index::ZERO));
        let first = wanted.min(self.high_water.next());
        let begin = self.log_start().max(self.marks().low_water);
        if first <= begin || !self.log_size.has_clients_from(begin) {
            return None;
        }
        let entry = self.extend(clock, Entry { log_start: Some(first), ..Entry::of(RecordKind::LogStart) });
        self.order(LogOpKind::Make(entry), effects);
        Some(entry)
    }

    /// Whether the log has clients' entries that a later log start could release.
    pub fn may_expire(&self) -> bool {
        self.log_size.has_clients_from(self.log_start().max(self.log.base().index.next()))
    }

    /// The newest timestamp that this log has had.
    pub fn newest_timestamp(&self) -> ReplicatedMs {
        self.stamp
    }

    /// Returns the current replicated time, or `None` if this replica does not lead.
    fn agreed_time(&mut self, clock: Clock) -> Option<ReplicatedMs> {
        let State::Leader(leader) = &mut self.state else { return None };
        Some(leader.stamp(clock, self.stamp, &self.membership))
    }

    /// The peers as this leader sees them; none if it does not lead.
    pub fn followers(&self) -> impl Iterator<Item = Peer> {
        self.progress().iter().map(|(peer, progress)| Peer {
            node: peer.node,
            matched: progress.matched(),
            moved: progress.moved(),
            needs_snapshot: progress.is_short() && !self.gives_base(),
        })
    }

    /// Bytes of the log from `first` to its end, or a little more.
    pub fn bytes_from(&self, first: Index) -> u64 {
        self.log_size.bytes_from(first)
    }

    /// Milliseconds of replicated time from the entry `first` to the last one, or a little more.
    pub fn ms_from(&self, first: Index) -> u64 {
        self.log_size.ms_from(first)
    }

    /// Returns the first index from which the log is at most `bytes` long, as far as is known.
    pub fn first_within_bytes(&self, bytes: u64) -> Index {
        self.log_size.first_within_bytes(bytes)
    }

    /// Returns the first index that is less than `age` older than the last entry, as far as is known.
    pub fn first_younger_than(&self, age: Duration) -> Index {
        let age = u64::try_from(age.as_millis()).unwrap_or(u64::MAX);
        self.stamp
            .0
            .checked_sub(age)
            .map_or(Index::ZERO, |time| self.log_size.first_after(ReplicatedMs(time)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::Config;
    use crate::membership::Configuration;
    use crate::state::damage::DamagedRange;
    use crate::state::restored::{RestoreFault, Restored};
    use tidelog_types::{Generation, PartitionId, Sequence, SessionId, SessionKey, SessionRef};

    fn entry(index: u64, generation: u64, prev: u64) -> EntryMeta {
        EntryMeta {
            position: Position::new(Index(index), Generation(generation)),
            prev_generation: Generation(prev),
            kind: RecordKind::Data,
            session: None,
            fence: None,
            session_key: None,
            session_expiry_ms: 0,
            log_start: None,
            timestamp: ReplicatedMs(10 * index),
            record_bytes: 128,
            payload_crc: 0,
        }
    }

    fn two_entries() -> Restored {
        let mut r = Restored::new();
        r.promise(Generation(1), Some(NodeId(3)));
        r.entry(&entry(1, 1, 0));
        r.entry(&entry(2, 1, 1));
        assert_eq!(r.check(), Ok(()));
        r
    }

    fn config(node: u64) -> Config {
        Config {
            node: NodeId(node),
            partition: PartitionId(0),
            configuration: Configuration::new(vec![NodeId(3)]),
            election_timeout: Duration::from_millis(100),
            stall_timeout: Duration::from_millis(200),
            heartbeat: Duration::from_millis(10),
            in_flight_messages_max: 1,
            in_flight_bytes_max: 1,
            uncommitted_entries_max: 3,
            uncommitted_bytes_max: 1000,
            session_expiry: Duration::from_secs(3600),
            fences_kept: 1024,
            seed: 0,
        }
    }

    /// Entry 2 opens a session, entry 3 is its first request, a snapshot covers both.
    fn opened(lost: bool) -> Restored {
        let mut r = Restored::new();
        r.promise(Generation(1), Some(NodeId(3)));
        r.entry(&entry(1, 1, 0));
        let open =
            EntryMeta { kind: RecordKind::SessionOpen, session_key: Some(SessionKey(7)), ..entry(2, 1, 1) };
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
        let new = |r: Restored| Replica::new(config(3), r, Clock::default());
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
        assert_eq!((replica.damaged_entries(), replica.unknown_from(Index(1))), (0, Some(Index(2))));
        assert!(!replica.may_stand(), "it does not know its sessions");
        assert!(!replica.recall(&other), "of another log");
        assert!(replica.recall(&meta) && replica.may_stand());
        assert_eq!(replica.unknown_from(Index(1)), None);
        assert_eq!(replica.sessions, opened(false).sessions);
    }

    #[test]
    fn a_base_is_a_log_of_its_own() {
        let mut r = two_entries();
        r.high_water(Index(2));
        let replica = Replica::new(config(3), r, Clock::default());
        let meta = replica.snapshot_meta_at(Index(2)).unwrap();
        let mut again = Restored::behind(SnapshotMeta::decode(&meta.encode()).unwrap(), Position::ZERO);
        assert_eq!(
            (again.last(), again.high_water, again.stamp),
            (meta.position(), Index(2), ReplicatedMs(20))
        );
        again.entry(&entry(3, 1, 1));
        again.cut(meta.position());
        assert_eq!(again.check(), Ok(()));
        again.cut(Position::new(Index(1), Generation(1)));
        assert!(matches!(again.check(), Err(RestoreFault::Cut { .. })));
    }
}
