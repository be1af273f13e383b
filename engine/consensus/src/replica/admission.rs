//! Admission: clients' proposals are compared with the end of the leader's log.
//!
//! An admitted proposal gets the log's next index and offsets at once. This file finds retries, and [`super::rules`]
//! judges new requests. A refusal based on the log (a gap, an expiry, a fence, a seal)
//! depends on entries that a later leader may truncate. It is definite only after a round for the
//! [`crate::RoundKind::LogEnd`]. Admission sees only the checksum of a payload, not its bytes.

use super::leader::NewEntry;
use super::overhead::Overhead;
use super::read_index::ReadRequester;
use super::rules::AdmissionRules;
use super::{Replica, RoleState};
use crate::effects::{Effects, LogOpKind};
use crate::proposal::{Admitted, Proposal, Receipt, Refused};
use crate::state::sessions::{PRODUCER_LIFE_MS, SequenceStatus, SessionSlot};
use tidelog_types::{
    BatchHead, Clock, Control, Fence, Generation, Index, KeyKind, Offset, Position, ProducerSequence,
    RecordKind, ReplicatedMs, SessionId, SessionKey, SessionRef, SessionTerms, Ticket,
};

/// The number of entries by which trims and deletions may exceed the limit on uncommitted entries.
pub const SPARE_ENTRIES: u64 = 32;

/// The fate of an admitted proposal without records.
enum Decision {
    /// It becomes an entry with this content.
    Enter(Control),
    /// It needs no new entry.
    Answer(Receipt),
}

/// Consecutive proposals to a leader. No other input can come between them, so the leadership is checked once.
///
/// An admitted entry has no step in [`Effects`]. The caller writes it under a [`Self::ticket`]. A refusal may add a step,
/// which must be written after the earlier entries and before any later one.
#[derive(Debug)]
pub struct ProposalRun<'a> {
    replica: &'a mut Replica,
    clock: Clock,
    is_transferring: bool,
    /// The appends that wait, as the caller counts them.
    waiting: u64,
}

impl ProposalRun<'_> {
    /// The leader. Its log has the entries that were admitted so far.
    #[inline]
    pub fn replica(&self) -> &Replica {
        self.replica
    }

    /// Counts so many waiting appends against the limit on uncommitted entries, because several may share an entry. Returns
    /// the number of further ones that it allows.
    #[inline]
    pub fn count_waiting(&mut self, appends: usize) -> usize {
        self.waiting = appends as u64;
        self.replica.room_beside(appends)
    }

    /// The payload bytes with which the next entry stays below the log's quota and the limit on uncommitted bytes.
    pub fn payload_room(&self) -> usize {
        let Replica { state: RoleState::Leader(leader), log, config, .. } = &*self.replica else { return 0 };
        let (state, mut room) =
            (log.newest_state(), config.uncommitted_bytes_max.saturating_sub(leader.uncommitted_bytes));
        if let Some(quota) = state.settings().quota_bytes {
            room = room.min(quota.get().saturating_sub(log.size().data_at_least(state.start())));
        }
        usize::try_from(room)
            .unwrap_or(usize::MAX)
            .saturating_sub(tidelog_types::record::record_bytes(1, false))
    }

    /// Admits or refuses the next proposal.
    ///
    /// # Errors
    /// The reason for the refusal. It concerns only this proposal.
    pub fn admit(&mut self, proposal: Proposal, effects: &mut Effects) -> Result<Admitted, Refused> {
        let (replica, clock) = (&mut *self.replica, self.clock);
        if replica.log.newest_state().is_deleted() {
            return if matches!(proposal, Proposal::Delete) {
                Ok(Admitted::Known(replica.unchanged()))
            } else {
                Err(Refused::Deleted)
            };
        }
        if replica.log.newest_state().is_restoring()
            && !matches!(proposal, Proposal::Settings { .. } | Proposal::Delete)
        {
            return Err(Refused::Restoring);
        }
        match proposal {
            Proposal::Append { batch, mut session, fence, expect, record_bytes, payload_crc } => {
                assert!(batch.count > 0, "the caller refuses an empty batch");
                let (mut tag, mut producer_sequence) = (payload_crc, 0);
                if let Some(request) = session.as_mut().filter(|_| batch.format == BatchHead::KAFKA) {
                    let claim = ProducerSequence::from(request.sequence);
                    *request = replica.log.sessions().number_batch(request.session, claim, batch.count);
                    (tag, producer_sequence) = (claim.first, claim.first);
                }
                // A retry is answered first. Its own first attempt could make the other checks fail.
                if let Some(request) = session
                    && let Some(receipt) =
                        replica.retried(clock, request, fence, (tag, batch.count), effects)?
                {
                    return Ok(Admitted::Known(receipt));
                }
                AdmissionRules(&replica.log).append(fence, expect)?;
                let control = Control::None;
                let entry = NewEntry {
                    kind: RecordKind::Data,
                    session,
                    producer_sequence,
                    fence,
                    batch,
                    control,
                    record_bytes,
                    payload_crc,
                };
                self.check_room(&entry)?;
                Ok(Admitted::New(self.replica.extend_at(clock, entry, None)))
            }
            _ => self.admit_control(proposal),
        }
    }

    /// Admits or refuses a proposal without records.
    #[inline(never)]
    fn admit_control(&mut self, proposal: Proposal) -> Result<Admitted, Refused> {
        let entry = match self.replica.decide(self.clock, proposal)? {
            Decision::Enter(control) => NewEntry::of(control),
            Decision::Answer(receipt) => return Ok(Admitted::Known(receipt)),
        };
        let now = self.replica.next_timestamp(self.clock);
        Overhead(&self.replica.log).admits(&entry.control, now)?;
        self.check_room(&entry)?;
        let entry = self.replica.extend(self.clock, entry);
        if matches!(entry.control, Control::LogStart { .. } | Control::Delete) {
            self.replica.resend_uncommitted();
        }
        Ok(Admitted::New(entry))
    }

    /// Checks that the leader may make this entry now.
    #[inline(always)]
    fn check_room(&self, entry: &NewEntry) -> Result<(), Refused> {
        if self.is_transferring {
            return Err(Refused::Transferring);
        }
        let is_full = self.waiting >= self.replica.config.uncommitted_entries_max.max(1);
        if (is_full || self.replica.is_full(entry.record_bytes))
            && !self.replica.has_spare_room(&entry.control)
        {
            return Err(Refused::Busy);
        }
        Ok(())
    }

    /// Issues a ticket for all entries that were admitted so far. It may be reported only when all of them are durable.
    #[inline]
    pub fn ticket(&mut self) -> Ticket {
        self.replica.tickets.issue(self.replica.log.last().index, self.replica.generation)
    }
}

impl Replica {
    /// Admits or refuses a proposal. [`Admitted::New`] comes with its [`crate::effects::LogOp`]: [`LogOpKind::Append`]
    /// for records and for the opening of a session, and [`LogOpKind::Make`] otherwise.
    ///
    /// # Errors
    /// The reason for the refusal, which tells the client what to do instead.
    pub fn propose(
        &mut self,
        clock: Clock,
        proposal: Proposal,
        effects: &mut Effects,
    ) -> Result<Admitted, Refused> {
        let admitted = self.propose_run(clock, effects)?.admit(proposal, effects)?;
        if let Admitted::New(entry) = &admitted {
            let at = entry.position.index;
            let step = match entry.kind {
                RecordKind::Data | RecordKind::SessionOpen => LogOpKind::Append { first: at, last: at },
                _ => LogOpKind::Make(Box::new(*entry)),
            };
            self.order(step, effects);
        }
        Ok(admitted)
    }

    /// Begins a run of proposals whose entries the caller writes itself. [`Self::propose`] is a run of one.
    ///
    /// # Errors
    /// If this replica does not lead.
    #[inline]
    pub fn propose_run(&mut self, clock: Clock, effects: &mut Effects) -> Result<ProposalRun<'_>, Refused> {
        if !self.is_leader() {
            return Err(self.not_leading());
        }
        self.end_late_transfer(clock, effects);
        Ok(ProposalRun {
            is_transferring: self.is_in_final_transfer_stage(),
            waiting: 0,
            replica: self,
            clock,
        })
    }

    /// The number of appends that the limit on uncommitted entries allows beside so many waiting ones.
    #[inline]
    pub fn room_beside(&self, waiting: usize) -> usize {
        usize::try_from(self.config.uncommitted_entries_max).unwrap_or(usize::MAX).saturating_sub(waiting)
    }

    /// Returns the receipt of a request that is in the log already, or `None` if it is the next one of its session.
    fn retried(
        &mut self,
        clock: Clock,
        request: SessionRef,
        fence: Option<Fence>,
        (tag, count): (u32, u32),
        effects: &mut Effects,
    ) -> Result<Option<Receipt>, Refused> {
        let at = self.next_timestamp(clock);
        let index = match self.log.sessions().sequence_status(request, at, self.log.newest_state().writer()) {
            SequenceStatus::Next => return Ok(None),
            SequenceStatus::Superseded => {
                return AdmissionRules(&self.log).append(fence, None).and(Err(Refused::SessionExpired));
            }
            SequenceStatus::At(index) => index,
            SequenceStatus::TooOld => return Err(Refused::SequenceTooOld),
            SequenceStatus::Gap { expected } => return Err(Refused::SequenceGap { expected }),
            SequenceStatus::Expired => return Err(self.expired(clock, request.session, at, effects)),
        };
        let first = self.log.sessions().summary(request).ok_or(Refused::SequenceTooOld)?;
        if (first.tag, first.count.get()) != (tag, count) {
            return Err(Refused::SequenceReused { offset: first.offset });
        }
        // An answer with a wrong generation would be useless as a token, and would name a wrong era.
        let generation =
            self.log.generations().remembered_generation(index).ok_or(Refused::SequenceTooOld)?;
        Ok(Some(Receipt {
            position: Position::new(index, generation),
            offset: first.offset,
            count,
            token: 0,
        }))
    }

    /// Decides a proposal without records: the content of its entry, or its answer if it needs no entry.
    fn decide(&mut self, clock: Clock, proposal: Proposal) -> Result<Decision, Refused> {
        let now = self.next_timestamp(clock);
        let (rules, state) = (AdmissionRules(&self.log), self.log.newest_state());
        let control = match proposal {
            Proposal::OpenSession { key, terms } => return self.open(key, terms, now),
            Proposal::TakeOver { key, token, window } => return self.take_over(key, token, window, now),
            Proposal::CloseSession { key, session } => {
                // An expiry counts only if an entry proves it.
                let proven = self.log.sessions().time_at(self.log.last().index).unwrap_or_default();
                (self.log.sessions().by_key(key, proven) == Some(session))
                    .then_some(Control::SessionClose(session))
            }
            Proposal::Trim { below, hint, by } => rules.trim(below, hint, by, now)?,
            Proposal::Seal { by } => rules.seal(by)?,
            Proposal::Delete => Some(Control::Delete),
            Proposal::Settings { version, settings } => {
                (Some(version) > state.settings_version()).then_some(Control::Settings { version, settings })
            }
            Proposal::Cursor { name, at, expiry_ms, by } => rules.cursor(name, at, expiry_ms, by, now)?,
            Proposal::Append { .. } => panic!("the caller admits records itself"),
        };
        Ok(control.map_or_else(|| Decision::Answer(self.unchanged()), Decision::Enter))
    }

    /// Decides the opening of a session.
    fn open(&self, key: SessionKey, terms: SessionTerms, now: ReplicatedMs) -> Result<Decision, Refused> {
        let sessions = self.log.sessions();
        if let Some(id) = sessions.by_key(key, now) {
            let position = self.position(Index(id.0));
            return Ok(Decision::Answer(Receipt { position, offset: Offset::ZERO, count: 0, token: 0 }));
        }
        if sessions.is_retired(key, now) {
            return Err(Refused::SessionExpired);
        }
        let producer_ms = (terms.key == KeyKind::Producer)
            .then(|| SessionSlot::default().expiry_ms(self.config.session_expiry).max(PRODUCER_LIFE_MS));
        if let Some(expiry_ms) = producer_ms
            && let evicts @ Some(_) = sessions.earlier_epoch(key, now)?
        {
            return Ok(Decision::Enter(Control::Session { key, expiry_ms, terms, evicts }));
        }
        let room = SessionSlot::find(
            sessions,
            now,
            self.log.high_water(),
            self.log.newest_state().writer().is_some(),
            self.environment.shares_sessions.then_some(key),
        )?;
        let expiry_ms = producer_ms.unwrap_or(room.expiry_ms(self.config.session_expiry));
        Ok(Decision::Enter(Control::Session { key, expiry_ms, terms, evicts: room.evicts }))
    }

    /// Decides a take-over. It needs no room in the table.
    fn take_over(
        &self,
        key: SessionKey,
        wanted: Option<u64>,
        window: u16,
        now: ReplicatedMs,
    ) -> Result<Decision, Refused> {
        let sessions = self.log.sessions();
        if let Some(id) = sessions.by_key(key, now) {
            let (token, offset) = sessions.take_over(id).ok_or(Refused::KeyInUse)?;
            return Ok(Decision::Answer(Receipt {
                position: self.position(Index(id.0)),
                offset,
                count: 0,
                token,
            }));
        }
        if sessions.is_retired(key, now) {
            return Err(Refused::TokenTooOld { newest: self.log.newest_state().writer().unwrap_or(0) });
        }
        let token = AdmissionRules(&self.log).writer_token(wanted)?;
        let expiry_ms = SessionSlot::default().expiry_ms(self.config.session_expiry);
        Ok(Decision::Enter(Control::TakeOver { key, expiry_ms, token, window }))
    }

    /// Returns the receipt of a proposal that changes nothing. It holds once the whole log is committed.
    fn unchanged(&self) -> Receipt {
        Receipt { position: self.log.last(), offset: AdmissionRules(&self.log).end(), count: 0, token: 0 }
    }

    /// Returns the timestamp for an entry created now.
    #[inline]
    fn next_timestamp(&mut self, clock: Clock) -> ReplicatedMs {
        let RoleState::Leader(leader) = &mut self.state else {
            panic!("only a leader assigns timestamps to entries")
        };
        leader.assign_timestamp(clock, self.log.newest_timestamp(), &self.membership)
    }

    /// Refuses a request whose session has expired at `at`. The log must contain an entry that proves the expiry.
    /// Otherwise the next leader, whose clock may be behind, could admit the refused request. If no entry is late
    /// enough, a no-op is appended.
    #[cold]
    fn expired(
        &mut self,
        clock: Clock,
        session: SessionId,
        at: ReplicatedMs,
        effects: &mut Effects,
    ) -> Refused {
        tidelog_types::Branch::SessionExpired.mark();
        if self.log.sessions().expires_unproven(session, at) {
            let proof = NewEntry::of(Control::None);
            if self.is_in_final_transfer_stage() {
                return Refused::Transferring;
            }
            if self.is_full(proof.record_bytes) {
                return Refused::Busy;
            }
            let proof = self.extend(clock, proof);
            self.order(LogOpKind::Make(Box::new(proof)), effects);
            tidelog_types::Branch::ExpiryProven.mark();
        }
        Refused::SessionExpired
    }

    /// Confirms a refusal that was based on the current end of the log. That end may still be truncated, and this
    /// replica may no longer be the leader.
    pub(super) fn confirm(
        &mut self,
        clock: Clock,
        request: u64,
        effects: &mut Effects,
    ) -> Result<(), Refused> {
        let index = self.log.last().index;
        let RoleState::Leader(leader) = &mut self.state else {
            return Err(self.not_leading());
        };
        if leader.refusals.is_full() {
            return Err(Refused::Busy);
        }
        let proof = leader.next_proof(clock, &self.membership, self.environment.next_shard_heartbeat);
        effects.shard_heartbeat_wanted |= proof.1 > 0;
        leader.refusals.push(ReadRequester::Own(request), proof, index.max(leader.first));
        self.serve_reads(clock, effects);
        Ok(())
    }

    /// Returns the refusal that a non-leader gives to requests for the leader. During a leadership transfer, clients
    /// are redirected to the target, which tells them to wait.
    #[inline]
    pub(super) fn not_leading(&self) -> Refused {
        match self.contact.successor() {
            Some(node) if node == self.config.node && self.contact.leader().is_none() => {
                Refused::Transferring
            }
            successor => Refused::NotLeader { hint: self.contact.leader().or(successor) },
        }
    }

    /// Whether another entry of `record_bytes` would exceed the limits on uncommitted entries. One entry is always
    /// admitted when none is uncommitted; otherwise a large record could never be.
    pub(super) fn is_full(&self, record_bytes: u32) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let entries = u64::try_from(leader.uncommitted.len()).unwrap_or(u64::MAX);
        let full = entries >= self.config.uncommitted_entries_max
            || leader.uncommitted_bytes.saturating_add(u64::from(record_bytes))
                > self.config.uncommitted_bytes_max;
        full && entries > 0
    }

    /// Whether an entry may exceed the limits on uncommitted entries. These may wait for full disks, which only a log
    /// start can free. Deletions of cursors clear the way for it, and must leave room for it.
    fn has_spare_room(&self, control: &Control) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let spare = match control {
            Control::LogStart { .. } | Control::Delete => SPARE_ENTRIES,
            Control::Cursor { offset: None, .. } => SPARE_ENTRIES / 2,
            _ => return false,
        };
        let entries = u64::try_from(leader.uncommitted.len()).unwrap_or(u64::MAX);
        entries < self.config.uncommitted_entries_max.saturating_add(spare)
    }

    /// Sends the uncommitted entries again at once to the peers that have dropped them.
    fn resend_uncommitted(&mut self) {
        let RoleState::Leader(leader) = &mut self.state else { return };
        for (_, peer) in leader.progress.iter_mut() {
            if peer.matched() >= self.log.high_water() {
                peer.resend_now();
            }
        }
    }

    /// Returns the position of the entry that opened a session. The generation is 0 if the entry is so many generations
    /// below the log's base that its own is no longer known: see [`crate::SessionIds::for_client`].
    fn position(&self, index: Index) -> Position {
        Position::new(index, self.log.generations().remembered_generation(index).unwrap_or(Generation::ZERO))
    }
}

#[cfg(test)]
pub(super) mod tests {
    mod sessions;

    use super::*;
    use crate::effects::ReadOutcome;
    use crate::fixtures::{clock, config};
    use crate::replica::READS_MAX;
    use crate::state::generations::RUNS_BELOW_MAX;
    use crate::state::restored::RestoredState;
    use crate::state::sessions::SESSIONS_MAX;
    use core::time::Duration;
    use tidelog_types::{BatchHead, EntryMeta, Sequence};

    fn opening(key: u128) -> Proposal {
        Proposal::OpenSession { key: SessionKey(key), terms: SessionTerms::NAMED }
    }

    fn data(session: Option<SessionRef>, record_bytes: u32) -> Proposal {
        Proposal::Append {
            batch: BatchHead::ONE,
            session,
            fence: None,
            expect: None,
            record_bytes,
            payload_crc: 0,
        }
    }

    /// Returns a single voter that leads. Its no-op is not durable yet.
    pub(in crate::replica) fn leader() -> (Replica, Ticket, Effects) {
        let (clock, mut effects) = (Clock::default(), Effects::default());
        let mut replica = Replica::new(config(), RestoredState::new(), clock);
        replica.tick(clock, &mut effects);
        replica.durable(clock, Ticket(1), &mut effects);
        assert!(replica.is_leader());
        effects = Effects::default();
        (replica, Ticket(2), effects)
    }

    fn propose(replica: &mut Replica, record_bytes: u32) -> Result<Admitted, Refused> {
        replica.propose(Clock::default(), data(None, record_bytes), &mut Effects::default())
    }

    #[test]
    fn what_is_uncommitted_is_bounded_by_count_and_bytes() {
        let (mut replica, noop, mut effects) = leader();
        assert!(propose(&mut replica, 800).is_ok());
        assert_eq!(propose(&mut replica, 900), Err(Refused::Busy), "bytes");
        assert!(propose(&mut replica, 1).is_ok());
        assert_eq!(propose(&mut replica, 1), Err(Refused::Busy), "count");
        replica.durable(Clock::default(), Ticket(noop.0 + 2), &mut effects);
        assert_eq!(effects.committed, Some(Index(3)));
        assert!(propose(&mut replica, 5000).is_ok(), "a record over the bound gets through alone");
        assert_eq!(propose(&mut replica, 1), Err(Refused::Busy));
    }

    #[test]
    fn a_run_outlives_a_refusal_and_a_ticket_covers_only_earlier_entries() {
        let (mut replica, _, mut effects) = leader();
        let mut run = replica.propose_run(Clock::default(), &mut effects).unwrap();
        run.admit(data(None, 800), &mut effects).unwrap();
        let first = run.ticket();
        assert_eq!(run.admit(data(None, 900), &mut effects), Err(Refused::Busy));
        run.admit(data(None, 1), &mut effects).unwrap();
        assert!(effects.is_empty());
        for (ticket, committed) in [(first, 2), (run.ticket(), 3)] {
            replica.durable(Clock::default(), ticket, &mut effects);
            assert_eq!(effects.committed, Some(Index(committed)));
        }
    }

    #[test]
    fn deletions_exceed_the_bound_by_a_few_entries() {
        let (mut replica, noop, mut effects) = leader();
        let cursor = |n: u64, at| Proposal::Cursor {
            name: n.to_string().parse().unwrap(),
            at,
            expiry_ms: 0,
            by: Default::default(),
        };
        for n in 1..=SPARE_ENTRIES {
            replica.propose(Clock::default(), cursor(n, Some(Offset::ZERO.into())), &mut effects).unwrap();
            replica.durable(Clock::default(), Ticket(noop.0 + n), &mut effects);
        }
        while propose(&mut replica, 1).is_ok() {}
        let taken = (1..=SPARE_ENTRIES)
            .filter(|n| replica.propose(Clock::default(), cursor(*n, None), &mut effects).is_ok());
        assert_eq!(taken.count() as u64, SPARE_ENTRIES / 2);
        assert!(replica.propose(Clock::default(), Proposal::Delete, &mut effects).is_ok());
    }

    #[test]
    fn waiting_reads_are_bounded() {
        let (mut replica, noop, mut effects) = leader();
        for request in 0..READS_MAX as u64 {
            assert_eq!(replica.read_index(Clock::default(), request, &mut effects), Ok(()));
        }
        assert_eq!(replica.read_index(Clock::default(), 0, &mut effects), Err(Refused::Busy));
        assert!(effects.reads.is_empty());
        replica.durable(Clock::default(), noop, &mut effects);
        assert_eq!(effects.reads.len(), READS_MAX);
        assert!(effects.reads.iter().all(|(_, answer)| *answer == ReadOutcome::At(Index(1))));
    }

    #[test]
    fn sessions_are_bounded_and_open_ones_are_found() {
        let (mut replica, noop, mut effects) = leader();
        let open = |replica: &mut Replica, key: u128| {
            replica.propose(Clock::default(), opening(key), &mut Effects::default())
        };
        for key in 0..SESSIONS_MAX as u64 {
            assert!(open(&mut replica, u128::from(key)).is_ok());
            replica.durable(Clock::default(), Ticket(noop.0 + 1 + key), &mut effects);
        }
        assert_eq!(open(&mut replica, u128::MAX), Err(Refused::SessionsFull { until_ms: 60_000 }));
        let first = Position::new(Index(2), replica.generation());
        assert!(matches!(open(&mut replica, 0), Ok(Admitted::Known(known)) if known.position == first));
        assert_eq!(replica.log.sessions().len(), SESSIONS_MAX);
    }

    #[test]
    #[ignore = "it takes long: `.ci/long` runs it"]
    fn a_full_table_has_room_again_when_sessions_expire_and_goes_on_forgetting_them() {
        let (mut replica, noop, mut effects) = leader();
        // This expiry is so short that all sessions get the same one.
        std::sync::Arc::make_mut(&mut replica.config).session_expiry = Duration::from_secs(60);
        let mut ticket = noop.0;
        let mut open = |replica: &mut Replica, ms: u64, key: u64| {
            let clock = clock(ms);
            let answer = replica.propose(clock, opening(key.into()), &mut Effects::default());
            if matches!(answer, Ok(Admitted::New(_))) {
                ticket += 1;
                replica.durable(clock, Ticket(ticket), &mut effects);
            }
            answer
        };
        let max = SESSIONS_MAX as u64;
        for key in 0..max {
            assert!(matches!(open(&mut replica, key, key), Ok(Admitted::New(_))));
        }
        let full = |until_ms| Err(Refused::SessionsFull { until_ms });
        assert_eq!(open(&mut replica, max, max), full(60_000 - max));
        assert_eq!(open(&mut replica, 59_999, max), full(1));
        let at = |key: u64| 60_000 * (1 + key / max) + key % max;
        for key in 0..4 * max {
            let opened = open(&mut replica, at(key), max + key);
            assert!(matches!(opened, Ok(Admitted::New(_))), "one expires every millisecond: {opened:?}");
            assert!(replica.log.sessions().len() <= SESSIONS_MAX + 64, "what expired is let go of");
        }
    }

    /// One client used to take all sessions in a moment, and nobody else could open one for an hour.
    #[test]
    fn sessions_live_shorter_without_use_when_few_places_are_left() {
        let (mut replica, noop, mut effects) = leader();
        let mut lives = Vec::new();
        for key in 0..SESSIONS_MAX as u64 {
            let Ok(Admitted::New(entry)) =
                replica.propose(Clock::default(), opening(key.into()), &mut Effects::default())
            else {
                panic!("there is room")
            };
            lives.push(entry.control.session().unwrap().1);
            replica.durable(Clock::default(), Ticket(noop.0 + 1 + key), &mut effects);
        }
        let half = SESSIONS_MAX / 2;
        assert!(
            lives[..=half].iter().all(|run_id| *run_id == 3_600_000),
            "half of them live as long as configured"
        );
        assert_eq!((lives[half + half / 2], lives[SESSIONS_MAX - 1]), (1_800_000, 60_000));
        assert!(lives.is_sorted_by(|earlier, later| earlier >= later));
    }

    /// Such a retry used to be answered with its index and generation 0, which is the position of no entry.
    #[test]
    fn a_retry_whose_generation_is_forgotten_gets_no_position() {
        let (mut replica, _, mut effects) = leader();
        let open = opening(7);
        let request = SessionRef { session: SessionId(2), sequence: Sequence(1) };
        let data = data(Some(request), 128);
        let mut propose = |replica: &mut Replica, it| replica.propose(Clock::default(), it, &mut effects);
        assert!(propose(&mut replica, open).is_ok() && propose(&mut replica, data).is_ok());
        let mut elect_and_retry = |replica: &mut Replica, elections: usize| {
            for _ in 0..elections {
                let Position { index, generation } = replica.log.last();
                let next = crate::fixtures::entry(index.0 + 1, generation.0 + 1, generation.0);
                replica
                    .log
                    .append(&EntryMeta { offset: replica.log.next_offset().unwrap(), ..next })
                    .unwrap();
            }
            let last = replica.log.last().index;
            replica.log.commit(last);
            replica.log.drop_below(last.next());
            propose(replica, data)
        };
        let position = Position::new(Index(3), replica.generation());
        let first = Receipt { position, offset: Offset::ZERO, count: 1, token: 0 };
        assert_eq!(elect_and_retry(&mut replica, RUNS_BELOW_MAX), Ok(Admitted::Known(first)));
        assert_eq!(elect_and_retry(&mut replica, 1), Err(Refused::SequenceTooOld));
    }

    #[test]
    fn an_expiry_is_told_from_the_log_and_not_from_the_clock() {
        let (mut replica, noop, mut effects) = leader();
        let open = opening(7);
        assert!(replica.propose(clock(10), open, &mut effects).is_ok());
        replica.durable(clock(10), Ticket(noop.0 + 1), &mut effects);
        effects = Effects::default();
        let request = SessionRef { session: SessionId(2), sequence: Sequence(1) };
        let data = data(Some(request), 128);
        let late = clock(10 + 3_600_000);
        assert_eq!(replica.propose(late, data, &mut effects), Err(Refused::SessionExpired));
        let steps: Vec<_> = effects.append.drain(..).map(|step| step.kind).collect();
        let proof = matches!(&steps[..], [LogOpKind::Make(entry)] if entry.timestamp.0 == late.wall.0);
        assert!(proof, "an entry that is late enough to prove it: {steps:?}");
        assert_eq!(replica.propose(late, data, &mut effects), Err(Refused::SessionExpired));
        assert!(effects.append.is_empty(), "it is proven once");
        assert_eq!(replica.confirm(late, 5, &mut effects), Ok(()));
        assert!(effects.reads.is_empty(), "the proof may still be truncated");
        replica.durable(late, Ticket(noop.0 + 2), &mut effects);
        assert_eq!(effects.reads, [(5, ReadOutcome::At(Index(3)))]);
        let again = replica.propose(late, open, &mut effects);
        assert!(matches!(again, Ok(Admitted::New(_))), "its key names another session now: {again:?}");
    }
}
