//! Admission: checks clients' proposals against the end of the leader's log.
//!
//! An admitted proposal immediately gets the log's next index and offsets. This file detects retries, and
//! [`super::rules`] validates new requests. A rejection that is based on the log (a sequence gap, an expired session, a
//! fence, a seal) depends on entries that a later leader may truncate, so it is final only after a
//! [`crate::RoundKind::LogEnd`] round. Admission sees only the checksum of a payload, not its bytes.
//!
//! That round is an exchange of heartbeats that confirms the leadership and waits for the end of the log to commit.

use super::Replica;
use super::compaction::CompactionRules;
use super::log::control_entry;
use super::overhead::Overhead;
use super::rules::AdmissionRules;
use super::tiering::TieringRules;
use crate::partition::log::sessions::{PRODUCER_RETENTION_MS, SequenceStatus, SessionSlot};
use crate::partition::proposal::{Admitted, Proposal, Receipt, Rejection};
use crate::raft::Unavailable;
use crate::raft::effects::{Effects, LogOpKind};
use tidelog_types::{
    BatchHead, Clock, Control, EntryMeta, Fence, Generation, Index, KeyKind, Offset, Position,
    ProducerSequence, RecordKind, ReplicatedMs, SessionId, SessionKey, SessionRef, SessionTerms, Ticket,
};

/// The number of entries by which trims and deletions may exceed the limit on uncommitted entries.
pub const RESERVED_ENTRIES: u64 = 32;

/// The outcome of an admitted proposal that has no records.
enum Decision {
    /// The proposal becomes an entry with this content.
    Append(Control),
    /// The proposal needs no new entry, and gets this receipt.
    Respond(Receipt),
}

/// A sequence of consecutive proposals to a leader. No other input can come between them, so leadership is checked only
/// once.
///
/// An admitted entry has no log operation in [`Effects`]; the caller writes it under a [`Self::ticket`]. A rejection
/// may add a log operation, which must be written after the earlier entries and before any later ones.
#[derive(Debug)]
pub struct ProposalBatch<'a> {
    replica: &'a mut Replica,
    clock: Clock,
    /// The number of appends that are waiting to commit, as counted by the caller.
    pending_appends: u64,
}

impl ProposalBatch<'_> {
    /// Returns the leader, whose log includes the entries admitted so far.
    #[inline]
    pub fn replica(&self) -> &Replica {
        self.replica
    }

    /// Counts `appends` pending appends against the limit on uncommitted entries. The caller supplies the count because
    /// several appends may share an entry. Returns how many more appends the limit allows.
    #[inline]
    pub fn set_pending_appends(&mut self, appends: usize) -> usize {
        self.pending_appends = appends as u64;
        self.replica.remaining_append_capacity(appends)
    }

    /// Returns the largest payload with which the next entry stays within the log's quota and the limit on uncommitted
    /// bytes.
    pub fn payload_capacity(&self) -> usize {
        let raft = &self.replica.raft;
        let log = self.replica.log();
        let state = log.newest_state();
        let uncommitted = self.replica.as_leader().uncommitted();
        let mut capacity_bytes = raft.settings().uncommitted_bytes_max.saturating_sub(uncommitted.bytes);
        if let Some(quota) = state.settings().quota_bytes {
            capacity_bytes = capacity_bytes.min(quota.get().saturating_sub(log.record_bytes_at_least()));
        }
        // Subtract the size of an entry with a one-byte payload, to leave room for the header and the padding.
        usize::try_from(capacity_bytes)
            .unwrap_or(usize::MAX)
            .saturating_sub(tidelog_types::record::record_bytes(1, false))
    }

    /// Admits or rejects the next proposal.
    ///
    /// # Errors
    /// The reason for the rejection, which applies only to this proposal.
    pub fn admit(&mut self, proposal: Proposal, effects: &mut Effects) -> Result<Admitted, Rejection> {
        let replica = &mut *self.replica;
        let clock = self.clock;
        if replica.log().newest_state().is_deleted() {
            return if matches!(proposal, Proposal::Delete) {
                Ok(Admitted::Existing(replica.unchanged_receipt()))
            } else {
                Err(Rejection::Deleted)
            };
        }
        if replica.log().newest_state().is_restoring()
            && !matches!(
                proposal,
                Proposal::Settings { .. }
                    | Proposal::Delete
                    | Proposal::Compact { .. }
                    | Proposal::Offload { .. }
            )
        {
            return Err(Rejection::Restoring);
        }
        match proposal {
            Proposal::Append { batch, mut session, fence, expected_end, record_bytes, payload_crc } => {
                assert!(batch.count > 0, "the caller rejects an empty batch");
                // The tag tells a retry from another request with the same sequence number. It is the payload's
                // checksum or, for a Kafka producer, the producer's sequence number of the first record.
                let mut tag = payload_crc;
                let mut producer_sequence = 0;
                if let Some(request) = session.as_mut().filter(|_| batch.format == BatchHead::KAFKA) {
                    let producer = ProducerSequence::from(request.sequence);
                    *request =
                        replica.log().sessions().sequence_for_batch(request.session, producer, batch.count);
                    (tag, producer_sequence) = (producer.first, producer.first);
                }
                // Detect a retry first, because its own first attempt could make the other checks fail.
                if let Some(request) = session
                    && let Some(receipt) =
                        replica.check_retry(clock, request, fence, (tag, batch.count), effects)?
                {
                    return Ok(Admitted::Existing(receipt));
                }
                AdmissionRules(replica.log()).check_append(fence, expected_end)?;
                let entry = EntryMeta {
                    kind: RecordKind::Data,
                    session,
                    producer_sequence,
                    fence,
                    batch,
                    control: Control::None,
                    record_bytes,
                    payload_crc,
                    // Raft and the log assign these fields when they append the entry.
                    position: Position::ZERO,
                    prev_generation: Generation::ZERO,
                    offset: Offset::ZERO,
                    timestamp: ReplicatedMs(0),
                };
                self.check_capacity(&entry)?;
                Ok(Admitted::New(self.replica.raft.append_entry(clock, entry, None)))
            }
            _ => self.admit_control(proposal),
        }
    }

    /// Admits or rejects a proposal that has no records.
    fn admit_control(&mut self, proposal: Proposal) -> Result<Admitted, Rejection> {
        let entry = match self.replica.decide_control(self.clock, proposal)? {
            Decision::Append(control) => control_entry(control),
            Decision::Respond(receipt) => return Ok(Admitted::Existing(receipt)),
        };
        let now = self.replica.next_timestamp(self.clock);
        Overhead(self.replica.log()).check(&entry.control, now)?;
        self.check_capacity(&entry)?;
        let entry = self.replica.raft.append_entry(self.clock, entry, None);
        if matches!(entry.control, Control::LogStart { .. } | Control::Delete) {
            // A follower with a full disk may have dropped the earlier entries, and needs them before this entry can
            // free its space.
            if let Some(mut leading) = self.replica.raft.leading() {
                leading.resend_uncommitted();
            }
        }
        Ok(Admitted::New(entry))
    }

    /// Checks that the leader may append this entry now.
    #[inline]
    fn check_capacity(&self, entry: &EntryMeta) -> Result<(), Unavailable> {
        let raft = &self.replica.raft;
        let has_too_many_appends = self.pending_appends >= raft.settings().uncommitted_entries_max.max(1);
        match self.replica.as_leader().check_capacity(entry.record_bytes) {
            Ok(()) if !has_too_many_appends => Ok(()),
            Ok(()) | Err(Unavailable::Busy) if self.fits_in_reserve(&entry.control) => Ok(()),
            result => result.and(Err(Unavailable::Busy)),
        }
    }

    /// Whether this entry may exceed the limits on uncommitted entries. The uncommitted entries may be blocked by full
    /// disks, which only a log start can free. Cursor deletions may be needed to allow that log start, so they get half
    /// of the reserve and leave the rest for it.
    fn fits_in_reserve(&self, control: &Control) -> bool {
        let reserved_entries = match control {
            Control::LogStart { .. } | Control::Delete => RESERVED_ENTRIES,
            Control::Cursor { offset: None, .. } => RESERVED_ENTRIES / 2,
            _ => return false,
        };
        let entries_max = self.replica.settings().uncommitted_entries_max;
        self.replica.as_leader().uncommitted().entries < entries_max.saturating_add(reserved_entries)
    }

    /// Issues a ticket for all entries that were admitted so far. It may be reported only when all of them are durable.
    #[inline]
    pub fn ticket(&mut self) -> Ticket {
        let generation = self.replica.generation();
        self.replica.durability_mut().issue_ticket(generation)
    }
}

impl Replica {
    /// Admits or rejects a proposal. [`Admitted::New`] comes with its [`crate::raft::effects::LogOp`]:
    /// [`LogOpKind::Append`] for records and for opening a session, and [`LogOpKind::AppendControl`] otherwise.
    ///
    /// # Errors
    /// The reason for the rejection, which tells the client what to do instead.
    pub fn propose(
        &mut self,
        clock: Clock,
        proposal: Proposal,
        effects: &mut Effects,
    ) -> Result<Admitted, Rejection> {
        let admitted = self.propose_batch(clock, effects)?.admit(proposal, effects)?;
        if let Admitted::New(entry) = &admitted {
            let index = entry.position.index;
            let op = match entry.kind {
                RecordKind::Data | RecordKind::SessionOpen => LogOpKind::Append { first: index, last: index },
                _ => LogOpKind::AppendControl(Box::new(*entry)),
            };
            self.raft.durability_mut().emit_log_op(op, entry.position.generation, effects);
        }
        Ok(admitted)
    }

    /// Begins a batch of proposals whose entries the caller writes itself. [`Self::propose`] is a batch of one.
    ///
    /// # Errors
    /// If this replica is not the leader.
    #[inline]
    pub fn propose_batch(
        &mut self,
        clock: Clock,
        effects: &mut Effects,
    ) -> Result<ProposalBatch<'_>, Rejection> {
        self.raft.begin_proposals(clock, effects)?;
        Ok(ProposalBatch { pending_appends: 0, replica: self, clock })
    }

    /// Returns how many more appends the limit on uncommitted entries allows, given the number that are already
    /// pending.
    #[inline]
    pub fn remaining_append_capacity(&self, pending_appends: usize) -> usize {
        usize::try_from(self.raft.settings().uncommitted_entries_max)
            .unwrap_or(usize::MAX)
            .saturating_sub(pending_appends)
    }

    /// Returns the receipt of a request that is already in the log, or `None` if the request is the next one in its
    /// session. A retry must have the same `tag` (see `ProposalBatch::admit`) and record `count` as its first attempt.
    fn check_retry(
        &mut self,
        clock: Clock,
        request: SessionRef,
        fence: Option<Fence>,
        (tag, count): (u32, u32),
        effects: &mut Effects,
    ) -> Result<Option<Receipt>, Rejection> {
        let now = self.next_timestamp(clock);
        let index = match self.raft.log().sessions().sequence_status(
            request,
            now,
            self.raft.log().newest_state().writer(),
        ) {
            SequenceStatus::Next => return Ok(None),
            SequenceStatus::Superseded => {
                // Another client has acquired the writer. Prefer the fencing error, because it tells the client why its
                // session has ended.
                return AdmissionRules(self.raft.log())
                    .check_append(fence, None)
                    .and(Err(Rejection::SessionExpired));
            }
            SequenceStatus::At(index) => index,
            SequenceStatus::TooOld => return Err(Rejection::SequenceTooOld),
            SequenceStatus::Gap { expected } => return Err(Rejection::SequenceGap { expected }),
            SequenceStatus::Expired => {
                return Err(self.reject_expired_session(clock, request.session, now, effects));
            }
        };
        let original = self.raft.log().sessions().digest(request).ok_or(Rejection::SequenceTooOld)?;
        if (original.tag, original.count.get()) != (tag, count) {
            return Err(Rejection::SequenceReused { offset: original.offset });
        }
        // Reject the retry if its generation is forgotten. Clients pass a receipt's position to later reads, and derive
        // the recovery epoch from its generation, so it must be exact.
        let generation =
            self.raft.log().generations().remembered_generation(index).ok_or(Rejection::SequenceTooOld)?;
        Ok(Some(Receipt {
            position: Position::new(index, generation),
            offset: original.offset,
            count,
            token: 0,
        }))
    }

    /// Decides the outcome of a proposal that has no records: the content of its entry, or its receipt if it needs no
    /// entry.
    fn decide_control(&mut self, clock: Clock, proposal: Proposal) -> Result<Decision, Rejection> {
        let now = self.next_timestamp(clock);
        let rules = AdmissionRules(self.raft.log());
        let state = self.raft.log().newest_state();
        let control = match proposal {
            Proposal::OpenSession { key, terms } => return self.decide_open_session(key, terms, now),
            Proposal::AcquireWriter { key, token, window } => {
                return self.decide_acquire_writer(key, token, window, now);
            }
            Proposal::CloseSession { key, session } => {
                // A session counts as expired only if the timestamp of an entry proves it.
                let last_timestamp =
                    self.raft.log().sessions().time_at(self.raft.log().last().index).unwrap_or_default();
                (self.raft.log().sessions().find_by_key(key, last_timestamp) == Some(session))
                    .then_some(Control::SessionClose(session))
            }
            Proposal::Trim { below, hint, authority } => rules.check_trim(below, hint, authority, now)?,
            Proposal::Compact { request, hint } => {
                self.check_no_state_machine(Rejection::Compaction)?;
                CompactionRules(self.raft.log()).check_compaction(request, hint, now)?
            }
            Proposal::Offload { request, hint } => {
                self.check_no_state_machine(Rejection::Tiering)?;
                TieringRules(self.raft.log()).check_offload(request, hint)?
            }
            Proposal::Expire(request) => TieringRules(self.raft.log()).check_expire(request, now)?,
            Proposal::Seal { authority } => rules.check_seal(authority)?,
            Proposal::ClearAlarm { seen } => rules.check_clear_alarm(seen)?,
            Proposal::Delete => Some(Control::Delete),
            Proposal::Settings { version, settings } => {
                (Some(version) > state.settings_version()).then_some(Control::Settings { version, settings })
            }
            Proposal::Cursor { name, at, expiry_ms, authority } => {
                rules.check_cursor(name, at, expiry_ms, authority, now)?
            }
            Proposal::Append { .. } => panic!("the caller admits records itself"),
        };
        Ok(control.map_or_else(|| Decision::Respond(self.unchanged_receipt()), Decision::Append))
    }

    /// Decides a request to open a session.
    fn decide_open_session(
        &self,
        key: SessionKey,
        terms: SessionTerms,
        now: ReplicatedMs,
    ) -> Result<Decision, Rejection> {
        let sessions = self.raft.log().sessions();
        if let Some(id) = sessions.find_by_key(key, now) {
            let position = self.session_position(Index(id.0));
            return Ok(Decision::Respond(Receipt { position, offset: Offset::ZERO, count: 0, token: 0 }));
        }
        // The key of a writer acquisition stays blocked for a while after its session has ended.
        if sessions.is_retired(key, now) {
            return Err(Rejection::SessionExpired);
        }
        let producer_expiry_ms = (terms.key == KeyKind::Producer)
            .then(|| SessionSlot::default().expiry_ms(self.session_expiry()).max(PRODUCER_RETENTION_MS));
        if let Some(expiry_ms) = producer_expiry_ms
            && let evicts @ Some(_) = sessions.session_of_earlier_epoch(key, now)?
        {
            // The session replaces that of the Kafka producer's earlier epoch, so it needs no free slot.
            return Ok(Decision::Append(Control::Session { key, expiry_ms, terms, evicts }));
        }
        let slot = SessionSlot::find(
            sessions,
            self.options().sessions_max.into(),
            now,
            self.raft.log().high_water(),
            self.raft.log().newest_state().writer().is_some(),
            self.limits_session_share().then_some(key),
        )?;
        let expiry_ms = producer_expiry_ms.unwrap_or(slot.expiry_ms(self.session_expiry()));
        Ok(Decision::Append(Control::Session { key, expiry_ms, terms, evicts: slot.evicts }))
    }

    /// Decides a request to acquire the writer. Its session needs no slot in the session table.
    fn decide_acquire_writer(
        &self,
        key: SessionKey,
        requested_token: Option<u64>,
        window: u16,
        now: ReplicatedMs,
    ) -> Result<Decision, Rejection> {
        let sessions = self.raft.log().sessions();
        if let Some(id) = sessions.find_by_key(key, now) {
            let (token, offset) = sessions.acquisition(id).ok_or(Rejection::KeyInUse)?;
            return Ok(Decision::Respond(Receipt {
                position: self.session_position(Index(id.0)),
                offset,
                count: 0,
                token,
            }));
        }
        // This is a late retry of an acquisition whose session has ended. It must not obtain a second fencing token.
        if sessions.is_retired(key, now) {
            return Err(Rejection::TokenTooOld {
                newest: self.raft.log().newest_state().writer().unwrap_or(0),
            });
        }
        let token = AdmissionRules(self.raft.log()).writer_token(requested_token)?;
        let expiry_ms = SessionSlot::default().expiry_ms(self.session_expiry());
        Ok(Decision::Append(Control::AcquireWriter { key, expiry_ms, token, window }))
    }

    /// Returns the receipt of a proposal that changes nothing. It is valid once the entire log is committed.
    fn unchanged_receipt(&self) -> Receipt {
        Receipt {
            position: self.raft.log().last(),
            offset: AdmissionRules(self.raft.log()).end(),
            count: 0,
            token: 0,
        }
    }

    /// Returns the timestamp for an entry created now.
    #[inline]
    fn next_timestamp(&mut self, clock: Clock) -> ReplicatedMs {
        self.raft.leading().expect("only a leader assigns timestamps to entries").replicated_time(clock)
    }

    /// Rejects a request whose session has expired by `now`. The log must contain an entry whose timestamp proves the
    /// expiry, because otherwise the next leader, whose clock may be behind, could admit the rejected request. If no
    /// entry is late enough, a no-op is appended.
    fn reject_expired_session(
        &mut self,
        clock: Clock,
        session: SessionId,
        now: ReplicatedMs,
        effects: &mut Effects,
    ) -> Rejection {
        tidelog_types::Branch::SessionExpired.mark();
        if self.raft.log().sessions().has_unproven_expiry(session, now) {
            let proof = control_entry(Control::None);
            if let Err(reason) = self.as_leader().check_capacity(proof.record_bytes) {
                return reason.into();
            }
            self.raft.append_control_entry(clock, proof, effects);
            tidelog_types::Branch::ExpiryRecorded.mark();
        }
        Rejection::SessionExpired
    }

    /// Returns the position of the entry that opened a session. The generation is 0 if the entry is so many generations
    /// before the log's snapshot point that its generation is no longer known: see [`crate::SessionIds::for_client`].
    fn session_position(&self, index: Index) -> Position {
        Position::new(
            index,
            self.raft.log().generations().remembered_generation(index).unwrap_or(Generation::ZERO),
        )
    }
}

#[cfg(test)]
pub(super) mod tests {
    mod sessions;

    use super::*;
    use crate::partition::fixtures::{clock, config};
    use crate::partition::limits::SESSIONS_MAX;
    use crate::partition::restored::RestoredState;
    use crate::raft::effects::ReadOutcome;
    use crate::raft::log::generations::RUNS_BELOW_MAX;
    use crate::raft::{READS_MAX, RoundKind};
    use tidelog_types::{BatchHead, Sequence};

    fn open_session(key: u128) -> Proposal {
        Proposal::OpenSession { key: SessionKey(key), terms: SessionTerms::NAMED }
    }

    fn data(session: Option<SessionRef>, record_bytes: u32) -> Proposal {
        Proposal::Append {
            batch: BatchHead::ONE,
            session,
            fence: None,
            expected_end: None,
            record_bytes,
            payload_crc: 0,
        }
    }

    /// Returns a sole voter that is the leader, and the ticket of its no-op, which is not durable yet.
    pub(in crate::partition) fn leader() -> (Replica, Ticket, Effects) {
        let clock = Clock::default();
        let mut effects = Effects::default();
        let mut replica = Replica::new(config(), RestoredState::new(), clock);
        replica.tick(clock, &mut effects);
        replica.on_durable(clock, Ticket(1), &mut effects);
        assert!(replica.is_leader());
        effects = Effects::default();
        (replica, Ticket(2), effects)
    }

    fn propose(replica: &mut Replica, record_bytes: u32) -> Result<Admitted, Rejection> {
        replica.propose(Clock::default(), data(None, record_bytes), &mut Effects::default())
    }

    #[test]
    fn uncommitted_entries_are_limited_by_count_and_bytes() {
        // The fixture allows 3 uncommitted entries and 1000 uncommitted bytes, and the no-op counts towards both.
        let (mut replica, noop_ticket, mut effects) = leader();
        assert!(propose(&mut replica, 800).is_ok());
        assert_eq!(propose(&mut replica, 900), Err(Rejection::Busy), "the byte limit is exceeded");
        assert!(propose(&mut replica, 1).is_ok());
        assert_eq!(propose(&mut replica, 1), Err(Rejection::Busy), "the entry limit is reached");
        replica.on_durable(Clock::default(), Ticket(noop_ticket.0 + 2), &mut effects);
        assert_eq!(effects.committed, Some(Index(3)));
        assert!(
            propose(&mut replica, 5000).is_ok(),
            "an oversized record is admitted when nothing is uncommitted"
        );
        assert_eq!(propose(&mut replica, 1), Err(Rejection::Busy));
    }

    #[test]
    fn batch_survives_rejection_and_ticket_covers_only_earlier_entries() {
        let (mut replica, _, mut effects) = leader();
        let mut batch = replica.propose_batch(Clock::default(), &mut effects).unwrap();
        batch.admit(data(None, 800), &mut effects).unwrap();
        let first_ticket = batch.ticket();
        assert_eq!(batch.admit(data(None, 900), &mut effects), Err(Rejection::Busy));
        batch.admit(data(None, 1), &mut effects).unwrap();
        assert!(effects.is_empty());
        for (ticket, committed) in [(first_ticket, 2), (batch.ticket(), 3)] {
            replica.on_durable(Clock::default(), ticket, &mut effects);
            assert_eq!(effects.committed, Some(Index(committed)));
        }
    }

    #[test]
    fn deletions_may_exceed_uncommitted_limit_by_reserve() {
        let (mut replica, noop_ticket, mut effects) = leader();
        let cursor = |n: u64, at| Proposal::Cursor {
            name: n.to_string().parse().unwrap(),
            at,
            expiry_ms: 0,
            authority: Default::default(),
        };
        for n in 1..=RESERVED_ENTRIES {
            replica.propose(Clock::default(), cursor(n, Some(Offset::ZERO.into())), &mut effects).unwrap();
            replica.on_durable(Clock::default(), Ticket(noop_ticket.0 + n), &mut effects);
        }
        while propose(&mut replica, 1).is_ok() {}
        let admitted = (1..=RESERVED_ENTRIES)
            .filter(|n| replica.propose(Clock::default(), cursor(*n, None), &mut effects).is_ok());
        assert_eq!(admitted.count() as u64, RESERVED_ENTRIES / 2);
        assert!(replica.propose(Clock::default(), Proposal::Delete, &mut effects).is_ok());
    }

    #[test]
    fn waiting_reads_are_bounded() {
        let (mut replica, noop_ticket, mut effects) = leader();
        for request in 0..READS_MAX as u64 {
            assert_eq!(
                replica.request_round(Clock::default(), RoundKind::LeaderRead, request, &mut effects),
                Ok(())
            );
        }
        assert_eq!(
            replica.request_round(Clock::default(), RoundKind::LeaderRead, 0, &mut effects),
            Err(Unavailable::Busy)
        );
        assert!(effects.reads.is_empty());
        replica.on_durable(Clock::default(), noop_ticket, &mut effects);
        assert_eq!(effects.reads.len(), READS_MAX);
        assert!(effects.reads.iter().all(|(_, outcome)| *outcome == ReadOutcome::At(Index(1))));
    }

    #[test]
    fn full_session_table_still_finds_open_sessions() {
        let (mut replica, noop_ticket, mut effects) = leader();
        let open = |replica: &mut Replica, key: u128| {
            replica.propose(Clock::default(), open_session(key), &mut Effects::default())
        };
        for key in 0..SESSIONS_MAX as u64 {
            assert!(open(&mut replica, u128::from(key)).is_ok());
            replica.on_durable(Clock::default(), Ticket(noop_ticket.0 + 1 + key), &mut effects);
        }
        assert_eq!(open(&mut replica, u128::MAX), Err(Rejection::SessionsFull { until_ms: 60_000 }));
        let first_session_position = Position::new(Index(2), replica.generation());
        assert!(
            matches!(open(&mut replica, 0), Ok(Admitted::Existing(receipt)) if receipt.position == first_session_position)
        );
        assert_eq!(replica.log().sessions().len(), SESSIONS_MAX);
    }

    #[test]
    #[ignore = "slow: `.ci/long` runs it"]
    fn full_session_table_keeps_reclaiming_expired_sessions() {
        let (mut replica, noop_ticket, mut effects) = leader();
        // This expiry is so short that all sessions get the same one.
        replica.options_mut().session_expiry_ms = 60_000;
        let mut ticket = noop_ticket.0;
        let mut open = |replica: &mut Replica, ms: u64, key: u64| {
            let clock = clock(ms);
            let result = replica.propose(clock, open_session(key.into()), &mut Effects::default());
            if matches!(result, Ok(Admitted::New(_))) {
                ticket += 1;
                replica.on_durable(clock, Ticket(ticket), &mut effects);
            }
            result
        };
        let sessions_max = SESSIONS_MAX as u64;
        for key in 0..sessions_max {
            assert!(matches!(open(&mut replica, key, key), Ok(Admitted::New(_))));
        }
        let sessions_full = |until_ms| Err(Rejection::SessionsFull { until_ms });
        assert_eq!(open(&mut replica, sessions_max, sessions_max), sessions_full(60_000 - sessions_max));
        assert_eq!(open(&mut replica, 59_999, sessions_max), sessions_full(1));
        // The time at which the session with this key expires. Each new session takes the slot of one that has just
        // expired.
        let expiry_of = |key: u64| 60_000 * (1 + key / sessions_max) + key % sessions_max;
        for key in 0..4 * sessions_max {
            let opened = open(&mut replica, expiry_of(key), sessions_max + key);
            assert!(
                matches!(opened, Ok(Admitted::New(_))),
                "one session expires every millisecond: {opened:?}"
            );
            assert!(replica.log().sessions().len() <= SESSIONS_MAX + 64, "expired sessions are dropped");
        }
    }

    /// Regression test: one client used to take all sessions at once, and nobody else could open one for an hour.
    #[test]
    fn session_expiry_shrinks_as_table_fills() {
        let (mut replica, noop_ticket, mut effects) = leader();
        let mut expiries = Vec::new();
        for key in 0..SESSIONS_MAX as u64 {
            let Ok(Admitted::New(entry)) =
                replica.propose(Clock::default(), open_session(key.into()), &mut Effects::default())
            else {
                panic!("the session table has room")
            };
            expiries.push(entry.control.session().unwrap().1);
            replica.on_durable(Clock::default(), Ticket(noop_ticket.0 + 1 + key), &mut effects);
        }
        let half = SESSIONS_MAX / 2;
        assert!(
            expiries[..=half].iter().all(|expiry_ms| *expiry_ms == 3_600_000),
            "the first half gets the configured expiry"
        );
        assert_eq!((expiries[half + half / 2], expiries[SESSIONS_MAX - 1]), (1_800_000, 60_000));
        assert!(expiries.is_sorted_by(|earlier, later| earlier >= later));
    }

    /// The log remembers only `RUNS_BELOW_MAX` generations of removed entries. Regression test: the retry of an older
    /// request used to get its index with generation 0, which is not the position of any entry.
    #[test]
    fn retry_with_forgotten_generation_is_rejected_as_too_old() {
        let (mut replica, _, mut effects) = leader();
        let open = open_session(7);
        let request = SessionRef { session: SessionId(2), sequence: Sequence(1) };
        let data = data(Some(request), 128);
        let mut propose =
            |replica: &mut Replica, proposal| replica.propose(Clock::default(), proposal, &mut effects);
        assert!(propose(&mut replica, open).is_ok() && propose(&mut replica, data).is_ok());
        let mut elect_and_retry = |replica: &mut Replica, elections: usize| {
            for _ in 0..elections {
                let Position { index, generation } = replica.log().last();
                let next = crate::partition::fixtures::entry(index.0 + 1, generation.0 + 1, generation.0);
                let offset = replica.log().next_offset().unwrap();
                replica.durability_mut().log_mut().append(&EntryMeta { offset, ..next }).unwrap();
            }
            let last = replica.log().last().index;
            replica.durability_mut().log_mut().commit(last);
            replica.durability_mut().log_mut().drop_below(last.next());
            propose(replica, data)
        };
        let position = Position::new(Index(3), replica.generation());
        let first_receipt = Receipt { position, offset: Offset::ZERO, count: 1, token: 0 };
        assert_eq!(elect_and_retry(&mut replica, RUNS_BELOW_MAX), Ok(Admitted::Existing(first_receipt)));
        assert_eq!(elect_and_retry(&mut replica, 1), Err(Rejection::SequenceTooOld));
    }

    #[test]
    fn session_expiry_is_proven_by_log_entry() {
        let (mut replica, noop_ticket, mut effects) = leader();
        let open = open_session(7);
        assert!(replica.propose(clock(10), open, &mut effects).is_ok());
        replica.on_durable(clock(10), Ticket(noop_ticket.0 + 1), &mut effects);
        effects = Effects::default();
        let request = SessionRef { session: SessionId(2), sequence: Sequence(1) };
        let data = data(Some(request), 128);
        let at_expiry = clock(10 + 3_600_000);
        assert_eq!(replica.propose(at_expiry, data, &mut effects), Err(Rejection::SessionExpired));
        let ops: Vec<_> = effects.log_ops.drain(..).map(|op| op.kind).collect();
        let has_proof =
            matches!(&ops[..], [LogOpKind::AppendControl(entry)] if entry.timestamp.0 == at_expiry.wall.0);
        assert!(has_proof, "expected an entry late enough to prove the expiry: {ops:?}");
        assert_eq!(replica.propose(at_expiry, data, &mut effects), Err(Rejection::SessionExpired));
        assert!(effects.log_ops.is_empty(), "the expiry is proven only once");
        assert_eq!(replica.request_round(at_expiry, RoundKind::LogEnd, 5, &mut effects), Ok(()));
        assert!(effects.reads.is_empty(), "the proof may still be truncated");
        replica.on_durable(at_expiry, Ticket(noop_ticket.0 + 2), &mut effects);
        assert_eq!(effects.reads, [(5, ReadOutcome::At(Index(3)))]);
        let reopened = replica.propose(at_expiry, open, &mut effects);
        assert!(matches!(reopened, Ok(Admitted::New(_))), "the key now opens a new session: {reopened:?}");
    }
}
