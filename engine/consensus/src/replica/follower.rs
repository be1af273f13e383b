//! Following: a replica takes entries from a leader, and confirms the durable ones.
//!
//! An append matches if this log has the preceding entry. The log is then known to equal the leader's up to the
//! append's end (`verified`). Conflicting entries are truncated, and missing ones are written. Only verified entries
//! may be committed here, whatever high-water mark the leader sends. A confirmation waits for the ticket that makes its
//! entries durable. Nothing at or below the high-water mark is ever truncated. A follower does not see the entries'
//! bytes, which were verified earlier.

use super::{Replica, State};
use crate::codec::NUMBER_MAX;
use crate::effects::{Effects, LogOpKind, Trouble};
use crate::membership::Member;
use crate::message::{Append, Asserting, Entries};
use tidelog_types::memory::Rare;
use tidelog_types::{
    Clock, EntryMeta, Generation, Index, NodeId, Position, RecordKind, ReplicatedMs, Ticket,
};

/// The highest accepted timestamp: the end of the year 9999. No majority of clocks can show a later time, and
/// replicated time could never go back from it.
const STAMP_MAX: ReplicatedMs = ReplicatedMs(253_402_300_799_999);

impl Replica {
    pub(super) fn on_append(
        &mut self,
        clock: Clock,
        from: Member,
        append: &Append,
        came: Entries<'_>,
        effects: &mut Effects,
    ) {
        let entries = came.metas;
        let Append { generation, prev, round, .. } = *append;
        if !is_well_formed(append, entries) {
            self.note_malformed("an append whose entries do not fit together");
            return;
        }
        if self.barred {
            return;
        }
        if generation < self.generation {
            // The refusal carries the generation that deposes the sender.
            let message = Asserting::AppendRefused {
                generation: self.generation,
                prev: prev.index,
                hint: Position::ZERO,
                round: 0,
                damaged: false,
            };
            return self.assert_to(from, Ticket(0), message, effects);
        }
        let base = self.log.base();
        let fits = behind_base(prev, entries, base);
        let at = match &fits {
            Some((prev, entries)) => self.contradiction(*prev, entries),
            // The append contradicts the base, which was committed here.
            None => Some(base.index),
        };
        if let Some(index) = at {
            return self.contradict(from.node, generation, index, effects);
        }
        let Some((prev, entries)) = fits else { return };
        if !self.heed(clock, from.node, generation, effects) {
            return;
        }
        if self.log.generation_at(prev.index) != Some(prev.generation) {
            let hint = self.log.last_within(prev).unwrap_or(base);
            let message =
                Asserting::AppendRefused { generation, prev: prev.index, hint, round, damaged: false };
            return self.assert_to(from, Ticket(0), message, effects);
        }
        if !self.take(clock, Entries { metas: entries, ..came }, effects) {
            self.note_malformed("an append that this leader's own earlier ones or its sessions contradict");
            return;
        }
        let end = append.prev.index.plus(append.count).max(base.index);
        self.need_no_snapshot();
        self.verified = self.verified.max(end);
        self.commit(append.high_water.min(self.verified), effects);
        self.tell_former_members(effects);
        // Confirm only up to this append's end, so that the reply waits for no later writes.
        let (matched, ticket) = self.confirmable(end);
        let message = if matched < prev.index {
            // An earlier entry is damaged, and uncommitted entries cannot be confirmed across it. The leader must
            // resend from there, which also repairs the damage.
            let hint = self.log.last_within(Position::new(matched, generation)).unwrap_or(base);
            tidelog_types::Branch::AppendBehindDamage.mark();
            Asserting::AppendRefused { generation, prev: prev.index, hint, round, damaged: true }
        } else {
            Asserting::AppendReply { generation, matched, round }
        };
        self.assert_to(from, ticket, message, effects);
    }

    pub(super) fn on_heartbeat(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        high_water: Index,
        round: u64,
        effects: &mut Effects,
    ) {
        if self.barred {
            return;
        }
        let message = if generation < self.generation {
            let (generation, wall) = (self.generation, clock.wall);
            Asserting::HeartbeatReply { generation, round: 0, matched: Index::ZERO, wall, disk: self.disk }
        } else {
            if !self.heed(clock, from.node, generation, effects) {
                return;
            }
            self.commit(high_water.min(self.verified), effects);
            self.tell_former_members(effects);
            let matched = self.verified.min(self.counted());
            Asserting::HeartbeatReply { generation, round, matched, wall: clock.wall, disk: self.disk }
        };
        self.assert_to(from, Ticket(0), message, effects);
    }

    /// Accepts `from` as the leader of `generation`, which must not be below the own one. Returns false if that
    /// generation already has another leader, which no correct peer claims.
    pub(super) fn heed(
        &mut self,
        clock: Clock,
        from: NodeId,
        generation: Generation,
        effects: &mut Effects,
    ) -> bool {
        if generation > self.generation {
            self.promise(clock, generation, None, effects);
        }
        if self.leader.is_some_and(|leader| leader != from) {
            self.note_malformed("a second leader of one generation");
            return false;
        }
        self.hasty = 0;
        if !matches!(self.state, State::Follower) {
            self.step_down(clock, effects);
        }
        if self.leader.is_none() {
            self.leader = Some(from);
            effects.role_changed = true;
            self.await_leader(clock);
        }
        self.heard = Some(clock.now);
        self.leaderless_since = super::NEVER;
        self.present = true;
        self.dismissals = Rare::default();
        self.election_deadline = clock.now.after(self.election_wait);
        true
    }

    /// Reconciles the log with the entries of a matching append: skips known entries, truncates conflicting ones, and
    /// appends the rest. Returns false, and appends nothing, if no correct leader would send them.
    fn take(&mut self, clock: Clock, came: Entries<'_>, effects: &mut Effects) -> bool {
        let entries = came.metas;
        let known = |entry: &&EntryMeta| {
            self.log.generation_at(entry.position.index) == Some(entry.position.generation)
        };
        let (old, new) = entries.split_at(entries.iter().take_while(known).count());
        if !self.damage.is_empty() {
            self.repair(clock, Entries { metas: old, ..came }, effects);
        }
        let Some(first) = new.first().map(|entry| entry.position.index) else { return true };
        if first <= self.verified {
            return false; // within one generation a leader only appends (invariant 3)
        }
        if new.first().map(|entry| entry.timestamp) < self.sessions.time_at(first.prev()) {
            return false; // replicated time must not go back between messages either
        }
        if first <= self.log.last().index {
            self.cut(clock, first.prev(), effects);
        }
        for entry in new {
            if self.sessions.apply(entry, self.high_water).is_err() || !self.take_change(entry, came) {
                self.sessions.cut(first.prev());
                self.configurations.cut(first.prev());
                return false;
            }
        }
        for entry in new {
            self.log.push(entry.position);
            self.log_starts.push(entry);
            self.log_size.push(entry);
            self.stamp = self.stamp.max(entry.timestamp);
        }
        self.order(LogOpKind::Append { first, last: self.log.last().index }, effects);
        self.follow_configuration(clock.now);
        true
    }

    /// Records the entry's configuration, if it has one. Returns false if no correct leader would create it.
    fn take_change(&mut self, entry: &EntryMeta, came: Entries<'_>) -> bool {
        let Some(change) = came.change_at(entry.position.index) else {
            return entry.kind != RecordKind::Configuration;
        };
        let fits = entry.kind == RecordKind::Configuration
            && self.configurations.fits(change, Some(&self.formed))
            && self.configurations.newest_at().index < entry.position.index;
        if fits {
            self.configurations.push(entry.position, change.configuration.clone());
        }
        fits
    }

    /// Returns the first index at which an append, including its `prev`, differs from the entries committed here.
    fn contradiction(&self, prev: Position, entries: &[EntryMeta]) -> Option<Index> {
        let all = core::iter::once(prev).chain(entries.iter().map(|entry| entry.position));
        let committed = all.take_while(|at| at.index <= self.high_water);
        let differs = |at: &Position| {
            self.log.generation_at(at.index).is_some_and(|generation| generation != at.generation)
        };
        committed.into_iter().find(differs).map(|at| at.index)
    }

    /// Reports a leader that lacks committed entries, which means that some replica has violated invariant 8. The local
    /// entries are kept.
    pub(super) fn contradict(
        &mut self,
        leader: NodeId,
        generation: Generation,
        index: Index,
        effects: &mut Effects,
    ) {
        if self.incidents.contradicted != Some(generation) {
            self.incidents.contradicted = Some(generation);
            let high_water = self.high_water;
            effects.trouble.push(Trouble::Contradicted { leader, generation, index, high_water });
        }
    }

    /// Whether the leader of this generation contradicts what is committed here.
    pub fn is_contradicted(&self) -> bool {
        self.incidents.contradicted.is_some_and(|generation| generation >= self.generation)
    }

    pub(super) fn cut(&mut self, clock: Clock, keep: Index, effects: &mut Effects) {
        // Invariant 8. An append was compared with the committed entries before.
        assert!(
            keep >= self.high_water,
            "partition {}: in generation {} the log is to be cut at {}, at or below the high-water mark {}",
            self.partition,
            self.generation,
            keep.next(),
            self.high_water,
        );
        tidelog_types::Branch::LogCut.mark();
        tidelog_types::Branch::ConfigurationCut.mark_if(self.configured_at().index > keep);
        let generation = self.log.generation_at(keep).expect("a cut keeps an entry of the log");
        self.log.cut(keep);
        self.sessions.cut(keep);
        self.damage.cut(keep);
        self.tickets.cut(keep);
        self.log_starts.cut(keep);
        self.log_size.cut(keep);
        self.configurations.cut(keep);
        self.follow_configuration(clock.now);
        self.order(LogOpKind::Cut { keep: Position::new(keep, generation) }, effects);
    }
}

/// Returns the part of an append after `base`, and the position before that part. Entries up to the base are committed,
/// and so are the same at every leader (invariant 4). Returns `None` if the append contradicts the base.
fn behind_base(prev: Position, entries: &[EntryMeta], base: Position) -> Option<(Position, &[EntryMeta])> {
    if prev.index > base.index {
        return Some((prev, entries));
    }
    let below = entries.partition_point(|entry| entry.position.index <= base.index);
    let (below, behind) = entries.split_at_checked(below)?;
    let end = below.last().map_or(prev, |entry| entry.position);
    (end == base || end.index < base.index).then_some((base, behind))
}

/// Whether a correct leader could send this append. Its entries must follow `prev` without gaps, each must name its
/// predecessor's generation, generations must not fall or exceed the leader's, and time must not go back.
fn is_well_formed(append: &Append, entries: &[EntryMeta]) -> bool {
    let count = u64::try_from(entries.len()).unwrap_or(u64::MAX);
    let numbers = append.count == count
        && append.prev.index.0 <= NUMBER_MAX
        && append.prev.generation <= append.generation
        && (append.prev.index == Index::ZERO) == (append.prev.generation == Generation::ZERO)
        && append.generation > Generation::ZERO;
    let mut before = append.prev;
    let mut stamp = None;
    numbers
        && entries.iter().all(|entry| {
            let at = entry.position;
            let fits = at.index == before.index.next()
                && entry.prev_generation == before.generation
                && at.generation >= before.generation
                && at.generation > Generation::ZERO
                && at.generation <= append.generation
                && Some(entry.timestamp) >= stamp
                && entry.timestamp <= STAMP_MAX;
            before = at;
            stamp = Some(entry.timestamp);
            let kind = match entry.kind {
                RecordKind::Data => entry.session_key.is_none(),
                RecordKind::SessionOpen => entry.session.is_none() && entry.session_key.is_some(),
                RecordKind::Noop | RecordKind::LogStart | RecordKind::Configuration => {
                    entry.session.is_none() && entry.session_key.is_none()
                }
                _ => false,
            };
            // When a log start is committed, every entry that it releases must be committed too.
            let start = match entry.log_start {
                Some(first) => entry.kind == RecordKind::LogStart && first > Index::ZERO && first <= at.index,
                None => entry.kind != RecordKind::LogStart,
            };
            fits && kind && start
        })
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_types::{ReplicatedMs, Sequence, SessionId, SessionKey, SessionRef};

    fn position(index: u64, generation: u64) -> Position {
        Position::new(Index(index), Generation(generation))
    }

    fn entry(index: u64, generation: u64, prev: u64) -> EntryMeta {
        EntryMeta {
            position: position(index, generation),
            prev_generation: Generation(prev),
            kind: RecordKind::Data,
            session: None,
            fence: None,
            session_key: None,
            session_expiry_ms: 0,
            log_start: None,
            timestamp: ReplicatedMs(index),
            record_bytes: 64,
            payload_crc: 0,
        }
    }

    fn append(prev: Position, count: u64) -> Append {
        Append { generation: Generation(3), prev, count, high_water: Index(u64::MAX), round: 1 }
    }

    #[test]
    fn what_lies_below_the_base_is_skipped_unless_it_contradicts_it() {
        let entries = [entry(5, 2, 1), entry(6, 2, 2), entry(7, 3, 2)];
        let cut = |prev, base| behind_base(prev, &entries, base).map(|(prev, e)| (prev, e.len()));
        assert_eq!(cut(position(4, 1), position(3, 1)), Some((position(4, 1), 3)));
        assert_eq!(cut(position(4, 1), position(4, 1)), Some((position(4, 1), 3)));
        assert_eq!(cut(position(4, 1), position(6, 2)), Some((position(6, 2), 1)));
        assert_eq!(cut(position(4, 1), position(7, 3)), Some((position(7, 3), 0)));
        assert_eq!(cut(position(4, 1), position(50, 3)), Some((position(50, 3), 0)));
        assert_eq!(cut(position(4, 1), position(6, 1)), None);
        assert_eq!(cut(position(4, 1), position(4, 2)), None);
    }

    #[test]
    fn only_what_a_correct_leader_sends_is_well_formed() {
        let good = [entry(5, 2, 1), entry(6, 2, 2), entry(7, 3, 2)];
        assert!(is_well_formed(&append(position(4, 1), 3), &good));
        assert!(is_well_formed(&append(Position::ZERO, 0), &[]));
        for prev in [position(4, 2), position(5, 1), position(u64::MAX, 1), position(4, 9), position(4, 0)] {
            assert!(!is_well_formed(&append(prev, 3), &good), "{prev:?}");
        }
        assert!(!is_well_formed(&append(position(4, 1), 2), &good), "another count");
        assert!(!is_well_formed(&append(position(4, 1), u64::MAX), &good));
        let spoiled = |f: &dyn Fn(&mut EntryMeta)| {
            let mut entries = good;
            f(&mut entries[1]);
            is_well_formed(&append(position(4, 1), 3), &entries)
        };
        assert!(spoiled(&|_| {}));
        assert!(!spoiled(&|e| e.position.index = Index(8)));
        assert!(!spoiled(&|e| e.position.generation = Generation(1)));
        assert!(!spoiled(&|e| e.position.generation = Generation(4)));
        assert!(!spoiled(&|e| e.prev_generation = Generation(1)));
        assert!(!spoiled(&|e| e.timestamp = ReplicatedMs(3)));
        let late = |stamp| {
            let entry = EntryMeta { timestamp: ReplicatedMs(stamp), ..entry(5, 2, 1) };
            is_well_formed(&append(position(4, 1), 1), &[entry])
        };
        assert!(late(STAMP_MAX.0) && !late(STAMP_MAX.0 + 1) && !late(u64::MAX), "no such time");
        assert!(!spoiled(&|e| e.kind = RecordKind::Cut));
        assert!(!spoiled(&|e| e.kind = RecordKind::SessionOpen));
        assert!(!spoiled(&|e| e.session_key = Some(SessionKey(1))));
        let start =
            |first: u64| spoiled(&|e| (e.kind, e.log_start) = (RecordKind::LogStart, Some(Index(first))));
        assert!(start(1) && start(6));
        assert!(!start(0) && !start(7), "it lets go what is committed with it at most");
        assert!(!spoiled(&|e| e.kind = RecordKind::LogStart));
        assert!(!spoiled(&|e| e.log_start = Some(Index(1))));
        let session = Some(SessionRef { session: SessionId(1), sequence: Sequence(1) });
        assert!(!spoiled(&|e| (e.kind, e.session) = (RecordKind::Noop, session)));
    }
}
