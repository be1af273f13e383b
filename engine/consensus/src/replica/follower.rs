//! Following: a replica takes entries from a leader, and confirms the durable ones.
//!
//! An append matches if this log has the preceding entry. The log is then known to equal the leader's up to the
//! append's end (`verified`). Conflicting entries are truncated, and missing ones are written. Only verified entries
//! may be committed here, whatever high-water mark the leader sends. A confirmation waits for the ticket that makes its
//! entries durable. Nothing at or below the high-water mark is ever truncated. A follower does not see the entries'
//! bytes, which were verified earlier.

use super::{Replica, RoleState};
use crate::codec::NUMBER_MAX;
use crate::config::Settings;
use crate::effects::{Effects, LogOpKind, Outgoing, TroubleEvent};
use crate::membership::Member;
use crate::message::{Append, AssertingMessage, Entries, FreeMessage};
use crate::proposal::Refused;
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Generation, Import, Index, Monotonic, NodeId, Position, RecordKind,
    ReplicatedMs, Ticket,
};

/// The highest accepted timestamp: the end of the year 9999. No majority of clocks can show a later time, and
/// replicated time could never go back from it.
const TIMESTAMP_MAX: ReplicatedMs = ReplicatedMs(253_402_300_799_999);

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
            self.incidents.note_malformed("an append whose entries do not fit together");
            return;
        }
        if self.excluded {
            return;
        }
        if generation < self.generation {
            // The refusal carries the generation that deposes the sender.
            let message = AssertingMessage::AppendRefused {
                generation: self.generation,
                prev: prev.index,
                hint: Position::ZERO,
                round: 0,
                damaged: false,
            };
            return self.send_after_ticket(from, Ticket(0), message, effects);
        }
        let base = self.log.base();
        let fits = behind_base(prev, entries, base);
        let at = match &fits {
            Some((prev, entries)) => self.log.contradicted_by_append(*prev, entries),
            // The append contradicts the base, which was committed here.
            None => Some(base.index),
        };
        if let Some(index) = at {
            return self.report_contradiction(from.node, generation, index, effects);
        }
        let Some((prev, entries)) = fits else { return };
        if !self.accept_leader(clock, from.node, generation, effects) {
            return;
        }
        if !self.log.contains(prev) {
            let hint = self.log.generations().last_within(prev).unwrap_or(base);
            let message =
                AssertingMessage::AppendRefused { generation, prev: prev.index, hint, round, damaged: false };
            return self.send_after_ticket(from, Ticket(0), message, effects);
        }
        if !self.take(clock, Entries { metas: entries, ..came }, effects) {
            self.incidents.note_malformed(
                "an append that this leader's own earlier ones, its offsets or its sessions contradict",
            );
            return;
        }
        let end = append.prev.index.plus(append.count).max(base.index);
        self.clear_snapshot_need();
        self.verified = self.verified.max(end);
        self.has_been_current |= append.high_water <= self.verified;
        self.commit(append.high_water.min(self.verified), effects);
        self.notify_former_members(effects);
        // Confirm only up to this append's end, so that the reply waits for no later writes.
        let (matched, ticket) = self.confirmable(end);
        let message = if matched < prev.index {
            // An earlier entry is damaged, and uncommitted entries cannot be confirmed across it. The leader must
            // resend from there, which also repairs the damage.
            let hint = self.log.generations().last_within(Position::new(matched, generation)).unwrap_or(base);
            tidelog_types::Branch::AppendBehindDamage.mark();
            AssertingMessage::AppendRefused { generation, prev: prev.index, hint, round, damaged: true }
        } else {
            AssertingMessage::AppendReply { generation, matched, round }
        };
        self.send_after_ticket(from, ticket, message, effects);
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
        if self.excluded {
            return;
        }
        let (wall, disk) = (clock.wall, self.environment.disk);
        let message = if generation < self.generation {
            let generation = self.generation;
            AssertingMessage::HeartbeatReply { generation, round: 0, matched: Index::ZERO, wall, disk }
        } else {
            if !self.accept_leader(clock, from.node, generation, effects) {
                return;
            }
            self.has_been_current |= high_water <= self.verified;
            self.commit(high_water.min(self.verified), effects);
            self.notify_former_members(effects);
            let matched = self.verified.min(self.counted());
            AssertingMessage::HeartbeatReply { generation, round, matched, wall, disk }
        };
        self.send_after_ticket(from, Ticket(0), message, effects);
    }

    /// Accepts `from` as the leader of `generation`, which must not be below the own one. Returns false if that
    /// generation already has another leader, which no correct peer claims.
    #[inline(always)]
    pub(super) fn accept_leader(
        &mut self,
        clock: Clock,
        from: NodeId,
        generation: Generation,
        effects: &mut Effects,
    ) -> bool {
        if generation > self.generation {
            self.save_hard_state(clock, generation, None, effects);
        }
        if self.contact.leader().is_some_and(|leader| leader != from) {
            self.incidents.note_malformed("a second leader of one generation");
            return false;
        }
        self.timer.end_expediting();
        if !matches!(self.state, RoleState::Follower) {
            self.step_down(clock, effects);
        }
        if self.contact.note_message(from, clock.now) {
            effects.role_changed = true;
            self.await_leader(clock);
        }
        self.timer.run_from(clock.now);
        if let Some(notices) = self.notices.used() {
            notices.clear_reports();
        }
        true
    }

    /// Reconciles the log with the entries of a matching append: skips known entries, truncates conflicting ones, and
    /// appends the rest. Returns false, and appends nothing, if no correct leader would send them.
    #[inline(always)]
    fn take(&mut self, clock: Clock, came: Entries<'_>, effects: &mut Effects) -> bool {
        let entries = came.metas;
        let known = |entry: &&EntryMeta| self.log.contains(entry.position);
        let (old, new) = entries.split_at(entries.iter().take_while(known).count());
        if self.log.is_damaged() {
            self.repair(clock, Entries { metas: old, ..came }, effects);
        }
        let Some(first) = new.first().map(|entry| entry.position.index) else { return true };
        if first <= self.verified {
            return false; // within one generation a leader only appends (invariant 3)
        }
        if new.first().map(|entry| entry.timestamp) < self.log.sessions().time_at(first.prev()) {
            return false; // replicated time must not go back between messages either
        }
        if first <= self.log.last().index {
            self.truncate(clock, first.prev(), effects);
        }
        if !self.log.append_all(new, |index| came.change_at(index), self.membership.initial()) {
            return false;
        }
        self.order(LogOpKind::Append { first, last: self.log.last().index }, effects);
        self.follow_configuration(clock.now);
        true
    }

    /// Reports a leader that lacks committed entries, which means that some replica has violated invariant 8. The local
    /// entries are kept.
    #[cold]
    pub(super) fn report_contradiction(
        &mut self,
        leader: NodeId,
        generation: Generation,
        index: Index,
        effects: &mut Effects,
    ) {
        if self.incidents.contradicted != Some(generation) {
            self.incidents.contradicted = Some(generation);
            let high_water = self.log.high_water();
            effects.trouble.push(TroubleEvent::Contradicted { leader, generation, index, high_water });
        }
    }

    #[cold]
    pub(super) fn truncate(&mut self, clock: Clock, keep: Index, effects: &mut Effects) {
        // Invariant 8. An append was compared with the committed entries before.
        assert!(
            keep >= self.log.high_water(),
            "partition {}: in generation {} the log is to be truncated at {}, at or below the high-water mark {}",
            self.partition,
            self.generation,
            keep.next(),
            self.log.high_water(),
        );
        tidelog_types::Branch::LogTruncated.mark();
        tidelog_types::Branch::ConfigurationTruncated.mark_if(self.log.configured_at().index > keep);
        let generation = self.log.generation_at(keep).expect("a truncation keeps an entry of the log");
        self.log.truncate(keep);
        self.tickets.truncate(keep);
        self.follow_configuration(clock.now);
        self.order(LogOpKind::Truncate { keep: Position::new(keep, generation) }, effects);
    }

    /// Handles the leader's report that this replica lost a confirmed entry.
    pub(super) fn on_lost(
        &mut self,
        from: NodeId,
        generation: Generation,
        confirmed: Position,
        effects: &mut Effects,
    ) {
        // Believe only the current leader, and only if the entry is really missing here.
        let leads = generation == self.generation && self.contact.leader() == Some(from);
        if !leads || self.excluded || confirmed.generation > generation || !self.log.denies(confirmed) {
            return;
        }
        self.excluded = true;
        effects.trouble.push(TroubleEvent::Excluded { confirmed });
        tidelog_types::Branch::ReplicaExcluded.mark();
    }

    /// Starts a linearizable read at a non-leader.
    pub(super) fn ask_read_index(&mut self, request: u64) -> Result<(), Refused> {
        assert!(!self.is_leader(), "a leader asks nobody");
        self.follower_reads.push(request)
    }

    /// Returns the leader to ask, if reads are waiting and the leader is known.
    #[inline]
    fn read_index_target(&self) -> Option<Member> {
        let asks =
            self.follower_reads.allocated()?.wants_index() && matches!(self.state, RoleState::Follower);
        self.contact
            .leader()
            .filter(|_| asks && !self.excluded)
            .and_then(|leader| self.configuration().member(leader))
    }

    /// Returns the time at which the next request is due.
    #[inline]
    pub(super) fn read_index_deadline(&self) -> Monotonic {
        self.read_index_target().map_or(Monotonic(u64::MAX), |_| self.follower_reads.deadline())
    }

    /// Returns the read-index request that is due now, if any. Call this at the end of a turn, so that the request
    /// serves all reads of the turn.
    #[inline]
    pub fn take_read_index_request(&mut self, clock: Clock) -> Option<Outgoing<FreeMessage>> {
        let to = self.read_index_target()?;
        let Settings { heartbeat, election_timeout, .. } = *self.config;
        let number =
            self.follower_reads.ask(clock.now, to.node, self.generation, heartbeat, election_timeout)?;
        Some(Outgoing { to, message: FreeMessage::ReadIndex { run_id: self.run_id, number } })
    }

    /// Handles the answer to a read-index request.
    pub(super) fn on_read_index_reply(
        &mut self,
        clock: Clock,
        from: Member,
        (run_id, number): (u64, u64),
        (generation, index): (Generation, Index),
        effects: &mut Effects,
    ) {
        if run_id != self.run_id
            || !self.follower_reads.answer(clock.now, from.node, number, index, self.config.heartbeat)
        {
            return;
        }
        // The leader has committed everything up to `index`, so the verified entries up to it are committed.
        let follows = matches!(self.state, RoleState::Follower) && self.contact.leader() == Some(from.node);
        if follows && generation == self.generation && !self.excluded {
            self.commit(index.min(self.verified), effects);
        }
        self.serve_follower_reads(effects);
    }

    /// Answers the reads whose index is committed here.
    #[inline]
    pub(super) fn serve_follower_reads(&mut self, effects: &mut Effects) {
        if let Some(reads) = self.follower_reads.used()
            && !self.pending.has_base()
            && !reads.is_empty()
        {
            reads.reach(self.log.high_water(), effects);
        }
    }

    /// Returns a time such that the entries committed here cover everything acknowledged before it, or `None` if no
    /// such time is known. A follower relies only on answers to its own requests, because an unsolicited message may
    /// come from a deposed leader.
    pub fn fresh_since(&self, clock: Clock) -> Option<Monotonic> {
        match &self.state {
            RoleState::Leader(leader) if self.log.high_water() < leader.first => None,
            RoleState::Leader(leader) => Some(leader.evidence(clock.now, &self.membership)),
            _ => self.follower_reads.fresh(),
        }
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
    let mut timestamp = None;
    numbers
        && entries.iter().all(|entry| {
            let at = entry.position;
            let fits = at.index == before.index.next()
                && entry.prev_generation == before.generation
                && at.generation >= before.generation
                && at.generation > Generation::ZERO
                && at.generation <= append.generation
                && Some(entry.timestamp) >= timestamp
                && entry.timestamp <= TIMESTAMP_MAX;
            before = at;
            timestamp = Some(entry.timestamp);
            fits && has_valid_content(entry)
        })
}

/// Whether an entry has the fields of its kind, and no others.
#[inline(always)]
pub(super) fn has_valid_content(entry: &EntryMeta) -> bool {
    let is_bare = || entry.batch == BatchHead::NONE && entry.session.is_none();
    entry.offset.0 <= NUMBER_MAX
        && match (entry.kind, &entry.control) {
            (RecordKind::Data, Control::None) => entry.batch.has_valid_count(),
            (RecordKind::Noop | RecordKind::Configuration, Control::None) => is_bare(),
            // When a log start is committed, everything that it releases must be committed too.
            (RecordKind::LogStart, Control::LogStart { index, offset }) => {
                is_bare() && (Index(1)..=entry.position.index).contains(index) && *offset <= entry.offset
            }
            (RecordKind::Import, Control::Import(Import::Gap { end })) => entry.offsets().end == *end,
            (kind, control) => is_bare() && control.kind() == Some(kind),
        }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{entry, log_start, position, session, with};
    use tidelog_types::limits::RECORDS_MAX;
    use tidelog_types::{Offset, ReplicatedMs, Sequence, SessionId, SessionRef};

    fn append(prev: Position, count: u64) -> Append {
        Append { generation: Generation(3), prev, count, high_water: Index(u64::MAX), round: 1, frees: false }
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
        let late = |timestamp| {
            let entry = EntryMeta { timestamp: ReplicatedMs(timestamp), ..entry(5, 2, 1) };
            is_well_formed(&append(position(4, 1), 1), &[entry])
        };
        assert!(late(TIMESTAMP_MAX.0) && !late(TIMESTAMP_MAX.0 + 1) && !late(u64::MAX), "no such time");
        assert!(!spoiled(&|e| e.kind = RecordKind::Truncate));
        let bare = |kind| spoiled(&|e| (e.kind, e.batch) = (kind, BatchHead::NONE));
        assert!(bare(RecordKind::Noop) && !bare(RecordKind::Truncate) && !bare(RecordKind::Data));
        assert!(!bare(RecordKind::SessionOpen) && !bare(RecordKind::LogStart) && !bare(RecordKind::Seal));
        assert!(!spoiled(&|e| e.control = session(1)) && !spoiled(&|e| e.control = log_start(1)));
        assert!(!spoiled(&|e| *e = with(Control::Seal, *e)), "only data has records");
        assert!(!spoiled(&|e| e.batch.count = RECORDS_MAX + 1) && !spoiled(&|e| e.offset = Offset(u64::MAX)));
        let fits = |control| spoiled(&|e| *e = EntryMeta { batch: BatchHead::NONE, ..with(control, *e) });
        assert!(fits(log_start(1)) && fits(log_start(6)) && fits(Control::Seal));
        assert!(!fits(log_start(0)) && !fits(log_start(7)), "it lets go what is committed with it at most");
        assert!(!fits(Control::LogStart { index: Index(6), offset: Offset(6) }));
        let session = Some(SessionRef { session: SessionId(1), sequence: Sequence(1) });
        assert!(!spoiled(&|e| (e.kind, e.batch, e.session) = (RecordKind::Noop, BatchHead::NONE, session)));
    }
}
