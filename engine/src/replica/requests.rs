//! A replica's side of clients' requests: appends, reads, changes of the members, and leadership transfers.
//!
//! A refusal that depends on the log is sent only when that part of the log can no longer change ([`Round::Refusal`]).
//!
//! Nothing above the high-water mark is read (R18). A read is served once this log is as fresh as its level says. Until
//! then it is in the [`super::ReadQueue`], if it may wait. For a linearizable read, a leader proves that it still leads.
//! Any other replica asks the leader how far its log must be committed.

use super::fencing::{Standing, standing};
use super::log_writer::Source;
use super::read_queue::{Condition, READS_WAITING_MAX, Round};
use super::stall::Stall;
use super::transfer::{Transfer, WAITING_MAX, reason};
use super::{Asked, Context, PartitionReplica, Waiter};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::origin::Origin;
use crate::request::{
    BusyReason, Conditions, InvalidReason, Level, Records, Reply, Request, RequestError, Response,
    SessionScope, TransferReason, UnavailableReason, Until, WaitPolicy,
};
use crate::services::PendingRead;
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{
    Admitted, Change, ChangeRefused, NoTransfer, OWN_FENCES_MAX, Proposal, ReadOutcome, Refused, SESSIONS_MAX,
};
use tidelog_metadata::Command;
use tidelog_types::limits::{APPEND_BYTES_MAX, PAYLOAD_BYTES_MAX};
use tidelog_types::record::record_bytes;
use tidelog_types::{
    EntryMeta, Fence, Generation, Index, NodeId, Position, RecordKind, SessionKey, SessionRef, filled,
};
use tidelog_wal::Run;

/// The longest wait of a read. It bounds how long a reader that vanished silently is remembered.
const PATIENCE_MAX: Duration = Duration::from_secs(60);

/// The retry delay for a writer whose fencing token the consistent core may just have granted.
const GRANTED_AFTER: Duration = Duration::from_millis(5);

/// The answer to writers during a leadership transfer. The retry delay is the usual duration of the last part of a
/// planned transfer.
const TRANSFERRING: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(2), reason: BusyReason::Transferring };

/// Returns a read of the whole log, for the caller to narrow down.
fn wanted(cx: &Context<'_>, origin: Origin, level: Level, wait_policy: WaitPolicy) -> PendingRead {
    let now = cx.clock.now;
    PendingRead {
        origin,
        others: Vec::new(),
        from: Index(1),
        to: None,
        bytes_max: 1,
        level,
        awaits: wait_policy.until,
        query: None,
        until: (!wait_policy.time.is_zero()).then(|| now.after(wait_policy.time.min(PATIENCE_MAX))),
        came: now,
        fresh: None,
    }
}

impl PartitionReplica {
    /// Whether a request writes to the log of a leader. Only such a request may have to wait for room in the WAL.
    pub(crate) fn writes(&self, request: &Request) -> bool {
        matches!(request, Request::Append { .. } | Request::OpenSession { .. }) && self.replica.is_leader()
    }

    /// Handles a client's request. Returns the request if the growing batch has no room for it now. A replica that does
    /// not lead refuses writes at once, whatever the state of its disk.
    ///
    /// A network client's checksum is verified before its record gets an index. A handle's checksum was just computed
    /// in this process and is verified only once, when the WAL copies the record. A mismatch there means faulty memory,
    /// and stops the node.
    #[allow(clippy::result_large_err)] // the request itself, given back
    pub(crate) fn request(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        request: Request,
    ) -> Result<(), (Origin, Request)> {
        self.hear_shard_heartbeats(cx.liveness, cx.clock);
        let leads = self.replica.is_leader();
        match request {
            Request::Append { ref payload, .. } if !leads && payload.len() <= PAYLOAD_BYTES_MAX => {
                let refused = self.replica.not_leading();
                self.refuse(cx, origin, refused);
            }
            Request::OpenSession { .. } if !leads => {
                let refused = self.replica.not_leading();
                self.refuse(cx, origin, refused);
            }
            Request::Append { session, conditions, ref payload, payload_crc, .. } => {
                if payload.len() > PAYLOAD_BYTES_MAX {
                    let error = RequestError::TooLarge {
                        bytes: payload.len() as u64,
                        limit: PAYLOAD_BYTES_MAX as u64,
                    };
                    cx.respond(origin, Err(error));
                } else if self.writer.is_blocked() || payload.len() > cx.wal.room() {
                    return Err((origin, request));
                } else if matches!(origin, Origin::Client(_))
                    && tidelog_types::checksum(payload) != payload_crc
                {
                    cx.respond(origin, Err(RequestError::Checksum));
                } else {
                    let conditions = conditions.unwrap_or_default();
                    let session = session
                        .map(|of| SessionRef { session: self.replica.session_in_log(of.session), ..of });
                    // A record that is already in the log is answered with its position, even if the lease has ended.
                    let is_new = session.is_none_or(|request| self.replica.log().is_next(request));
                    match conditions.fence.filter(|_| is_new).map(|fence| self.standing_of(cx, fence)) {
                        None | Some(Standing::Good) => {}
                        Some(Standing::Unheard) => {
                            let (retry_after, reason) = (GRANTED_AFTER, BusyReason::NotGranted);
                            cx.respond(origin, Err(RequestError::Busy { retry_after, reason }));
                            return Ok(());
                        }
                        Some(Standing::Over) => {
                            self.confirm(cx, origin, RequestError::TokenTooOld { newest: 0 });
                            return Ok(());
                        }
                    }
                    self.propose(cx, origin, (session, None, conditions), payload, payload_crc);
                }
            }
            Request::OpenSession { key, .. } => {
                if self.writer.is_blocked() || cx.wal.room() == 0 {
                    return Err((origin, request));
                }
                self.propose(cx, origin, (None, Some(key), Conditions::default()), &Bytes::new(), 0);
            }
            Request::Read { from, to, bytes_max, level, wait_policy, .. } => {
                let wanted =
                    PendingRead { from: from.max(Index(1)), to, ..wanted(cx, origin, level, wait_policy) };
                self.read(cx, PendingRead { bytes_max: bytes_max as usize, ..wanted });
            }
            Request::Query { level, .. }
                if level != Level::Local
                    && let Some(stall) = self.stall() =>
            {
                cx.respond(origin, Err(stall.refusal()));
            }
            Request::Query { level, wait_policy, query, .. } => {
                let awaits =
                    if wait_policy.until == Until::Answered { Until::Answered } else { Until::Applied };
                self.read(
                    cx,
                    PendingRead { awaits, query: Some(query), ..wanted(cx, origin, level, wait_policy) },
                );
            }
            Request::Reconfigure { expect, voters, learners, .. } => {
                self.reconfigure(cx, origin, expect, voters, learners);
            }
            Request::Transfer { to, .. } => self.ask_transfer(cx, origin, to),
            Request::Forget { .. } => self.forget(cx, origin),
            Request::PrepareRecovery { generation, chosen, .. } => {
                self.prepare_recovery(cx, origin, generation, chosen)
            }
            Request::Recover { end, prepared, kept, .. } => {
                self.go_on_alone(cx, origin, end, prepared, &kept)
            }
            Request::Status { .. }
            | Request::Snapshot { .. }
            | Request::AcceptTime
            | Request::Drain { .. }
            | Request::Raise
            | Request::Routes { .. }
            | Request::Command { .. }
            | Request::Admit { .. } => {
                cx.respond(
                    origin,
                    Err(RequestError::invalid(InvalidReason::Other, "not a request to a log")),
                );
            }
        }
        Ok(())
    }

    // --- appends --------------------------------------------------------------------------------------------

    fn propose(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        (session, session_key, conditions): (Option<SessionRef>, Option<SessionKey>, Conditions),
        payload: &Bytes,
        payload_crc: u32,
    ) {
        let Conditions { expected: expect, fence } = conditions;
        let extended = session.is_some() || session_key.is_some() || fence.is_some();
        let proposal = Proposal {
            kind: if session_key.is_some() { RecordKind::SessionOpen } else { RecordKind::Data },
            session,
            fence,
            expect,
            session_key,
            record_bytes: u32::try_from(record_bytes(payload.len(), extended)).unwrap_or(u32::MAX),
            payload_crc,
        };
        let admitted = self.replica.propose(cx.clock, proposal, &mut cx.scratch.effects);
        let asked = match admitted {
            Ok(Admitted::New(EntryMeta { position, .. }) | Admitted::Known(position))
                if session_key.is_some() =>
            {
                Asked::Session(self.replica.session_id(position))
            }
            _ => Asked::Append,
        };
        let waiter = Waiter { origin, asked };
        match admitted {
            Ok(Admitted::New(meta)) => {
                if matches!(waiter.origin, Origin::Local(_)) {
                    cx.returning.came(cx.clock.now);
                }
                self.applier.await_new(meta.position, waiter);
                self.settle(cx, Source::Proposal { meta, payload, payload_crc });
            }
            Ok(Admitted::Known(position)) => {
                let high_water = self.replica.marks().high_water;
                self.marks.raise_high_water(high_water);
                self.applier.committed(high_water);
                self.applier.await_known(self.replica.generation(), position, waiter);
                self.applier.answer_unapplied(&self.replica, cx);
                self.settle(cx, Source::None);
            }
            Err(refused) => {
                // A transfer whose time is up may have ended with this request.
                self.settle(cx, Source::None);
                self.refuse(cx, waiter.origin, refused);
            }
        }
    }

    /// Checks an append's fencing token against the consistent core's grants.
    fn standing_of(&self, cx: &Context<'_>, fence: Fence) -> Standing {
        let (known, floor) =
            (self.replica.log().newest_token(fence.resource), self.replica.log().token_floor());
        standing(fence, known, floor, cx.granted)
    }

    /// Answers a proposal that was not admitted: at once, or when the reason for the refusal can no longer change.
    fn refuse(&mut self, cx: &mut Context<'_>, origin: Origin, refused: Refused) {
        let ms = Duration::from_millis;
        let error = match refused {
            Refused::NotLeader { hint } => {
                self.refused_for_damage().unwrap_or_else(|| cx.not_leader(self.id, hint))
            }
            Refused::Busy => RequestError::busy(RETRY_AFTER),
            Refused::Transferring => TRANSFERRING,
            Refused::SessionsFull { until_ms } => RequestError::SessionsFull {
                scope: SessionScope::Partition,
                limit: SESSIONS_MAX as u64,
                retry_after: ms(until_ms),
            },
            Refused::SessionExpired => return self.confirm(cx, origin, RequestError::SessionExpired),
            Refused::SequenceGap { expected } => {
                return self.confirm(cx, origin, RequestError::SequenceGap { expected });
            }
            Refused::SequenceReused { index } => {
                return self.confirm(cx, origin, RequestError::SequenceReused { index });
            }
            Refused::Mismatch { end } => {
                return self.confirm(cx, origin, RequestError::Mismatch { end });
            }
            Refused::TokenTooOld { newest } => {
                return self.confirm(cx, origin, RequestError::TokenTooOld { newest });
            }
            Refused::FencesFull => RequestError::FencesFull { limit: OWN_FENCES_MAX as u64 },
            Refused::SequenceTooOld => return self.confirm(cx, origin, RequestError::SequenceTooOld),
        };
        cx.respond(origin, Err(error));
    }

    fn confirm(&mut self, cx: &mut Context<'_>, origin: Origin, error: RequestError) {
        let round = self.reads.next_round();
        self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        match self.replica.confirm(cx.clock, round, &mut cx.scratch.effects) {
            Ok(()) => {
                self.reads.await_round(round, Round::Refusal(origin, error));
            }
            Err(Refused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond(origin, Err(error));
            }
            Err(Refused::Transferring) => cx.respond(origin, Err(TRANSFERRING)),
            Err(_) => cx.respond(origin, Err(RequestError::busy(RETRY_AFTER))),
        }
        // The effects may include the proof of an expiry.
        self.settle(cx, Source::None);
    }

    /// Returns the error for appends if this replica is a single voter with damage, which takes none.
    fn refused_for_damage(&self) -> Option<RequestError> {
        let first = self.replica.log().damaged_from(Index(1)).filter(|_| self.replica.is_alone())?;
        Some(self.repairer.damage_error(self.id, &self.replica, first))
    }

    /// Returns the refusal of a command, if any. A stalled leader accepts only the skip of its entry, and no other
    /// leader accepts a skip.
    pub(crate) fn refusal_of(&self, command: &Command) -> Option<RequestError> {
        match (self.stall(), command) {
            _ if !self.replica.is_leader() => None,
            (Some(stall), Command::Skip(index)) if stall.index() == *index => None,
            (_, Command::Skip(index)) => Some(RequestError::invalid(
                InvalidReason::NotPermitted,
                format!(
                    "the leader of the consistent core has not failed at entry {index}: see `tidelog status`"
                ),
            )),
            (stall, _) => stall.map(Stall::refusal),
        }
    }

    // --- reads ----------------------------------------------------------------------------------------------

    /// Handles a new read, or resumes one that has waited.
    fn read(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        match wanted.level {
            Level::Local => self.reflect(cx, wanted, Index::ZERO),
            Level::Stale(most) => match self.replica.fresh_since(cx.clock) {
                Some(fresh) if cx.clock.now.since(fresh) <= most => {
                    self.reflect(cx, wanted, self.marks().high_water)
                }
                _ => self.read_round(cx, wanted),
            },
            Level::Session(token) => {
                let (high_water, Position { index, generation }) = (self.marks().high_water, token.position);
                let wrong = |why| Err(RequestError::invalid(InvalidReason::Token, why));
                if token.cluster != cx.cluster {
                    cx.respond_reader(wanted, wrong("the token is of another cluster"));
                } else if token.partition != self.id {
                    let why =
                        format!("the token is of partition {}, and not of {}", token.partition, self.id);
                    cx.respond_reader(wanted, Err(RequestError::invalid(InvalidReason::Token, why)));
                } else if index > high_water {
                    self.park(cx, Condition::Token, index, wanted);
                } else if self.replica.log().generation_at(index).is_some_and(|found| found != generation) {
                    cx.respond_reader(
                        wanted,
                        wrong("the log has another record in the place of the token's"),
                    );
                } else {
                    self.reflect(cx, wanted, index);
                }
            }
            Level::Lease => {
                self.hear_shard_heartbeats(cx.liveness, cx.clock);
                match self.replica.leased(cx.io.moment()) {
                    Some(index) => self.proven(cx, wanted, index),
                    None => self.read_round(cx, wanted),
                }
            }
            _ => self.read_round(cx, wanted), // linearizable, the strictest level
        }
    }

    /// Continues a read whose level is satisfied. The read must reflect the entry at `index`.
    fn reflect(&mut self, cx: &mut Context<'_>, wanted: PendingRead, index: Index) {
        let marks = self.marks();
        match wanted.awaits {
            Until::Applied | Until::Answered if marks.applied < index => {
                self.park(cx, Condition::Applied, index, wanted);
            }
            Until::Applied | Until::Answered => self.answer_applied(cx, wanted),
            Until::FirstRecord if wanted.from > marks.high_water => {
                let from = wanted.from;
                self.park(cx, Condition::First, from, wanted);
            }
            _ => self.serve(cx, wanted),
        }
    }

    /// Answers a read whose required entries the state machine has applied.
    fn answer_applied(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if let Some(query) = &wanted.query {
            let answer = self.applier.answer_query(self.id, query);
            let is_empty = matches!(&answer, Ok(Reply::Answer { answer }) if answer.is_empty());
            if is_empty && wanted.awaits == Until::Answered {
                let next = self.marks().applied.next();
                return self.park(cx, Condition::Answer, next, wanted);
            }
            return cx.respond_reader(wanted, answer);
        }
        let marks = self.marks();
        let records = filled!(Records {
            next: marks.applied.next(),
            high_water: marks.high_water,
            first_readable: marks.first_readable,
            staleness: self.staleness_of(cx, &wanted),
        });
        cx.respond_reader(wanted, Ok(Reply::Records(records)));
    }

    /// Returns an upper bound on the age of the state that an answer shows now.
    fn staleness_of(&self, cx: &Context<'_>, wanted: &PendingRead) -> Option<Duration> {
        let fresh = self.replica.fresh_since(cx.clock).max(wanted.fresh)?;
        Some(cx.clock.now.since(fresh))
    }

    /// Continues a read whose read index is confirmed. The entries up to `index` are all that it must reflect.
    fn proven(&mut self, cx: &mut Context<'_>, mut wanted: PendingRead, index: Index) {
        wanted.fresh = Some(wanted.came);
        self.reflect(cx, wanted, index);
    }

    /// Starts a read round, which waits for the proof that this replica leads, or for the leader's read index.
    pub(super) fn read_round(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if self.reads.rounds() >= READS_WAITING_MAX {
            let busy = RequestError::busy(RETRY_AFTER);
            return cx.respond_reader(wanted, Err(busy));
        }
        let round = self.reads.next_round();
        self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        let mut asked = self.replica.read_index(cx.clock, round, &mut cx.scratch.effects);
        if matches!(asked, Err(Refused::NotLeader { .. })) {
            let high_water = self.marks().high_water;
            if self.refused_for_damage().is_some()
                && self.replica.log().damaged_from(high_water.next()).is_none()
            {
                // Damage keeps the only member from leading, and its mark covers all that it has acknowledged.
                return self.reflect(cx, wanted, high_water);
            }
            if wanted.until.is_some() {
                asked = self.replica.ask_read_index(round);
            }
        }
        match asked {
            Ok(()) => {
                self.reads.await_round(round, Round::Read(wanted));
                self.settle(cx, Source::None);
            }
            Err(Refused::NotLeader { .. }) if matches!(wanted.level, Level::Stale(_)) => {
                let why = "this node does not know how old its state is: it does not lead, and the read may not wait. Let it wait, or read from the leader";
                cx.respond_reader(wanted, Err(RequestError::unavailable(UnavailableReason::Late, why)));
            }
            Err(Refused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond_reader(wanted, Err(error));
            }
            Err(Refused::Transferring) => cx.respond_reader(wanted, Err(TRANSFERRING)),
            Err(_) => {
                let busy = RequestError::busy(RETRY_AFTER);
                cx.respond_reader(wanted, Err(busy));
            }
        }
    }

    /// Continues the request that waited for a read round. Returns a read that must start a new round.
    pub(super) fn end_round(
        &mut self,
        cx: &mut Context<'_>,
        round: u64,
        outcome: ReadOutcome,
    ) -> Option<PendingRead> {
        match (self.reads.end_round(round), outcome) {
            (Some(Round::Read(wanted)), ReadOutcome::At(index)) => {
                assert!(index <= self.replica.marks().high_water, "a read round ends at the mark or below");
                self.proven(cx, wanted, index);
            }
            // The leader has changed, possibly to this replica, so the read starts a new round.
            (Some(Round::Read(wanted)), ReadOutcome::NotLeader)
                if wanted.until.is_some_and(|until| until > cx.clock.now) =>
            {
                return Some(wanted);
            }
            (Some(Round::Refusal(origin, error)), ReadOutcome::At(_)) => cx.respond(origin, Err(error)),
            (
                Some(Round::Read(PendingRead { origin, .. }) | Round::Refusal(origin, _)),
                ReadOutcome::NotLeader,
            ) => {
                let error = cx.not_leader(self.id, self.replica.leader());
                cx.respond(origin, Err(error));
            }
            (None, _) => {}
        }
        None
    }

    /// Parks a read until the entry at `index` meets the condition. A read that may not wait is answered now.
    fn park(&mut self, cx: &mut Context<'_>, condition: Condition, index: Index, wanted: PendingRead) {
        if wanted.until.is_none_or(|until| until <= cx.clock.now) {
            self.answer_late(cx, condition, index, wanted);
        } else if self.reads.make_room(cx.clock.now) {
            cx.outbox.parked(self.id);
            self.reads.park(condition, index, wanted);
        } else {
            cx.respond_reader(wanted, Err(RequestError::busy(RETRY_AFTER)));
        }
    }

    /// Resumes the reads whose entries are now committed or applied.
    pub(super) fn wake_reads(&mut self, cx: &mut Context<'_>) {
        if self.reads.parked() == 0 {
            return;
        }
        let marks = self.marks();
        while let Some(wanted) = self.reads.pop(Condition::Token, marks.high_water) {
            self.read(cx, wanted);
        }
        while let Some(wanted) = self.reads.pop(Condition::Applied, marks.applied) {
            self.answer_applied(cx, wanted);
        }
        if self.reads.may_ask_again(cx.clock.now, marks.applied) {
            let mut queries = 0;
            while let Some(wanted) = self.reads.pop(Condition::Answer, marks.applied) {
                self.answer_applied(cx, wanted);
                queries += 1;
            }
            self.reads.asked_again(cx.clock.now, queries);
        }
        while let Some(wanted) = self.reads.pop(Condition::Durable, marks.durable) {
            self.serve(cx, wanted);
        }
        while let Some(wanted) = self.reads.pop_merged(marks.high_water) {
            self.serve(cx, wanted);
        }
    }

    /// Answers the reads whose time is up.
    pub(super) fn end_reads(&mut self, cx: &mut Context<'_>) {
        while let Some(((condition, index, number), wanted)) = self.reads.pop_expired(cx.clock.now) {
            if condition == Condition::Round {
                self.replica.forget_read(number);
            }
            self.answer_late(cx, condition, index, wanted);
        }
    }

    /// Answers a read whose condition was not met in time.
    fn answer_late(&self, cx: &mut Context<'_>, condition: Condition, index: Index, wanted: PendingRead) {
        let marks = self.marks();
        let late = |why: String| Err(RequestError::unavailable(UnavailableReason::Late, why));
        let answer = match condition {
            Condition::Round => late(format!(
                "no leader of partition {} has confirmed in time how much the read must reflect. Its log is committed up to index {}",
                self.id, marks.high_water
            )),
            Condition::Answer => {
                self.applier.answer_query(self.id, wanted.query.as_deref().unwrap_or_default())
            }
            Condition::Applied => late(format!(
                "the state machine has applied entries up to index {}, and the read must reflect those up to {index}",
                marks.applied
            )),
            Condition::Durable => {
                late(format!("entry {index} is committed, and the disk of this node has not taken it yet"))
            }
            Condition::Token => Err(RequestError::Ahead { asked: index, high_water: marks.high_water }),
            Condition::First => Ok(Reply::Records(filled!(Records {
                next: wanted.from,
                high_water: marks.high_water,
                first_readable: marks.first_readable,
                staleness: self.staleness_of(cx, &wanted),
            }))),
        };
        cx.respond_reader(wanted, answer);
    }

    /// Forgets the readers that are gone. Returns whether other reads still wait.
    pub(crate) fn forget_readers(&mut self, gone: &impl Fn(&Origin) -> bool) -> bool {
        self.reads.forget(gone);
        self.reads.parked() > 0
    }

    /// Queues a read that is ready to be answered for its share of a turn.
    fn serve(&mut self, cx: &mut Context<'_>, wanted: PendingRead) {
        if let Err(wanted) = cx.reads.wait(self.id, wanted) {
            let busy = RequestError::busy(RETRY_AFTER);
            cx.respond_reader(wanted, Err(busy));
        }
    }

    /// Answers a read in its turn, or starts a disk read for it. Returns the bytes that this used, or the read itself
    /// if it must wait for other disk reads.
    #[allow(clippy::result_large_err)] // the read itself, given back
    pub(crate) fn serve_now(
        &mut self,
        cx: &mut Context<'_>,
        wanted: PendingRead,
    ) -> Result<usize, PendingRead> {
        let marks = self.marks();
        let (from, high_water) = (wanted.from.max(Index(1)), marks.high_water);
        let last = wanted.to.map_or(high_water, |to| to.min(high_water));
        // The WAL's low-water mark may already be higher, and a stalled disk delays its becoming durable.
        let first = self.first_readable().max(cx.wal.low_water(self.id));
        let answer = if from < first {
            Err(RequestError::Truncated { first })
        } else if from > high_water.next() {
            Err(RequestError::Ahead { asked: from, high_water })
        } else if from > last {
            Ok(Reply::Records(filled!(Records {
                next: from,
                high_water,
                first_readable: first,
                staleness: self.staleness_of(cx, &wanted),
            })))
        } else if from > cx.wal.sequenced(self.id) && wanted.until.is_some() {
            self.park(cx, Condition::Durable, from, wanted);
            return Ok(0);
        } else if let Some(last) = self.readable(from, last) {
            let bytes_max = wanted.bytes_max.clamp(1, APPEND_BYTES_MAX);
            if let Some(run) = cx.wal.cached(self.id, from, last, bytes_max) {
                let bytes = run.pieces.iter().map(bytes::Bytes::len).sum();
                self.answer_read(cx, wanted, run);
                return Ok(bytes);
            }
            let read = cx.reads.start_for_client(self.id, wanted)?;
            cx.wal.read(cx.io, read, self.id, from, last, bytes_max);
            return Ok(bytes_max);
        } else {
            Err(self.repairer.damage_error(self.id, &self.replica, from))
        };
        cx.respond_reader(wanted, answer);
        Ok(0)
    }

    /// Returns the last index up to which entries from `from` on can be read here, or `None` if `from` is damaged.
    fn readable(&self, from: Index, last: Index) -> Option<Index> {
        match self.replica.log().damaged_from(from) {
            Some(lost) if lost == from => None,
            Some(lost) => Some(last.min(lost.prev())),
            None => Some(last),
        }
    }

    pub(crate) fn answer_read(&self, cx: &mut Context<'_>, wanted: PendingRead, run: Run) {
        let marks = self.marks();
        assert!(run.last <= marks.high_water, "nothing above the high-water mark reaches a reader");
        let records = filled!(Records {
            next: run.last.next(),
            high_water: marks.high_water,
            first_readable: marks.first_readable,
            staleness: self.staleness_of(cx, &wanted),
            records: run.pieces,
        });
        cx.respond_reader(wanted, Ok(Reply::Records(records)));
    }

    /// Answers a client whose disk read failed. If its entries were removed meanwhile, the answer is *truncated*.
    pub(crate) fn refuse_read(&self, cx: &mut Context<'_>, wanted: PendingRead, error: RequestError) {
        let first = self.first_readable();
        let gone = wanted.from.max(Index(1)) < first;
        let error = if gone { RequestError::Truncated { first } } else { error };
        cx.respond_reader(wanted, Err(error));
    }

    // --- members --------------------------------------------------------------------------------------------

    /// Handles a request to change the members, all of which are on known nodes.
    fn reconfigure(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        expect: Index,
        voters: Vec<NodeId>,
        learners: Vec<NodeId>,
    ) {
        let now = self.replica.configuration();
        let come = voters.iter().chain(&learners).filter(|node| now.member(**node).is_none());
        let joined_nodes = come.filter_map(|node| cx.addresses.joined_node(*node)).collect();
        // A refusal has already been sent as the answer.
        _ = self.change_members(
            cx,
            origin,
            &Change { expect, voters, learners, joined_nodes, renews: false },
        );
    }

    /// Proposes a change of the members. The answer is sent when the new configuration is committed.
    pub(crate) fn change_members(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        change: &Change,
    ) -> Result<(), ChangeRefused> {
        // The peers of a quiesced partition are heard only through shard heartbeats.
        self.hear_shard_heartbeats(cx.liveness, cx.clock);
        let changed = self.replica.change(cx.clock, change, &mut cx.scratch.effects);
        match changed {
            Ok(position) if position.index <= self.replica.marks().high_water => {
                cx.respond(origin, Ok(Reply::Reconfigured { position }));
            }
            Ok(position) => {
                tracing::info!(partition = %self.id, entry = %position.index, voters = ?change.voters, learners = ?change.learners, "the members change");
                self.applier.await_new(position, Waiter { origin, asked: Asked::Members });
                self.settle(cx, Source::None);
            }
            Err(ChangeRefused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond(origin, Err(error));
            }
            Err(ref refused) => {
                let (current, again) = (self.replica.log().configured_at().index, refused.may_pass());
                cx.respond(
                    origin,
                    Err(RequestError::MembersUnchanged { current, again, why: refused.to_string() }),
                );
            }
        }
        changed.map(drop)
    }

    /// Handles an operator's statement that this replica no longer belongs to the partition.
    fn forget(&mut self, cx: &mut Context<'_>, origin: Origin) {
        if self.replica.forget(cx.clock, &mut cx.scratch.effects) {
            cx.respond(origin, Ok(Reply::Forgotten));
            return self.settle(cx, Source::None);
        }
        let why = format!(
            "node {} keeps its replica of partition {}: no other node says that it was removed, or a leader counts it as a member. \
             `tidelog member remove` removes a member",
            self.replica.member().node,
            self.id
        );
        cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
    }

    /// Handles an operator's request to prepare for the recovery of a lost quorum at the replica on `chosen`.
    fn prepare_recovery(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        generation: Generation,
        chosen: NodeId,
    ) {
        let answer = match self.replica.prepare_recovery(
            cx.clock,
            generation,
            chosen,
            &mut cx.scratch.effects,
        ) {
            Ok(true) => {
                tracing::info!(partition = %self.id, %generation, %chosen, "the replica is prepared for a recovery");
                Ok(Reply::Prepared)
            }
            Ok(false) => Err(RequestError::busy(RETRY_AFTER)),
            Err(why) => {
                let node = self.replica.member().node;
                let why =
                    format!("node {node} does not prepare the recovery of partition {}: {why}", self.id);
                Err(RequestError::invalid(InvalidReason::NotPermitted, why))
            }
        };
        cx.respond(origin, answer);
        self.settle(cx, Source::None);
    }

    /// Handles an operator's request to continue with this replica as the only voter, after the quorum was lost.
    fn go_on_alone(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        end: Position,
        prepared: Generation,
        kept: &[NodeId],
    ) {
        let node = self.replica.member().node;
        match self.replica.go_on_alone(cx.clock, end, prepared, kept, &mut cx.scratch.effects) {
            Ok(position) => {
                tracing::warn!(partition = %self.id, entry = %position.index, "the majority is lost, as an operator says: the partition goes on with this node as its only voter");
                cx.respond(origin, Ok(Reply::Reconfigured { position }));
                self.settle(cx, Source::None);
            }
            Err(why) => {
                let why = format!("node {node} does not go on alone with partition {}: {why}", self.id);
                cx.respond(origin, Err(RequestError::invalid(InvalidReason::NotPermitted, why)));
            }
        }
    }

    // --- leadership transfers -------------------------------------------------------------------------------

    /// Handles a request to transfer the leadership to `to`, or to the best-placed voter if `to` is `None`.
    fn ask_transfer(&mut self, cx: &mut Context<'_>, origin: Origin, to: Option<NodeId>) {
        let (leader, generation) = (self.replica.leader(), self.replica.generation());
        if let Some(leader) = leader.filter(|node| self.replica.is_leader() && to == Some(*node)) {
            return cx.respond(origin, Ok(Reply::Transferred { leader, generation }));
        }
        if self.transfer.as_ref().is_some_and(|transfer| transfer.waiting() >= WAITING_MAX) {
            return cx.respond(origin, Err(RequestError::busy(RETRY_AFTER)));
        }
        match self.begin_transfer(cx, to) {
            Ok(()) => {
                if let Some(transfer) = &mut self.transfer {
                    transfer.wait(origin);
                }
            }
            Err(NoTransfer::NotLeader { .. }) => {
                let refused = self.replica.not_leading();
                self.refuse(cx, origin, refused);
            }
            Err(why) => cx.respond(
                origin,
                Err(RequestError::NotTransferred { reason: reason(&why), why: why.to_string() }),
            ),
        }
    }

    /// Begins a transfer, or continues the ongoing one.
    pub(crate) fn begin_transfer(
        &mut self,
        cx: &mut Context<'_>,
        to: Option<NodeId>,
    ) -> Result<(), NoTransfer> {
        let before = self.replica.status().transferring_to;
        self.replica.environment_mut().disk = cx.disk;
        self.hear_shard_heartbeats(cx.liveness, cx.clock);
        let to = self.replica.transfer(cx.clock, to, &mut cx.scratch.effects)?;
        if before.is_none() {
            self.forget_transfer(cx, TransferReason::Changing, "another transfer has begun");
            let (partition, generation) = (self.id, self.replica.generation());
            tracing::info!(%partition, %to, "the leadership is being transferred");
            // Two stages of the transfer, and an election if the target fails.
            let until = cx.clock.now.after(self.replica.status().election_timeout * 5);
            self.transfer = Some(Box::new(Transfer::new(to, generation, until)));
        }
        self.settle(cx, Source::None);
        Ok(())
    }

    /// Transfers a stalled leader's leadership to the next voter in the order of ids, so that each voter gets a turn.
    pub(super) fn transfer_if_stalled(&mut self, cx: &mut Context<'_>) {
        if self.replica.is_leader() && self.applier.wants_transfer(cx.clock.now) {
            let own = self.replica.member().node;
            let steady = |voter| self.replica.heir(cx.clock, &|node| node == voter);
            let voters = self.replica.configuration().voters().iter().copied().filter_map(steady);
            if let Some(to) = voters.min_by_key(|node| (*node < own, *node)) {
                // A refused transfer is tried again.
                _ = self.begin_transfer(cx, Some(to));
            }
        }
    }

    /// Handles an aborted transfer. This replica remains the leader.
    pub(super) fn transfer_aborted(&mut self, cx: &mut Context<'_>, why: NoTransfer) {
        tracing::warn!(partition = %self.id, %why, "the leadership was not transferred; this node leads on");
        self.forget_transfer(cx, reason(&why), &why.to_string());
    }

    /// Answers the waiting requests if the next leader is known, or the deadline has passed.
    pub(super) fn look_after_transfer(&mut self, cx: &mut Context<'_>) {
        let Some(transfer) = &self.transfer else { return };
        let (leader, generation) = (self.replica.leader(), self.replica.generation());
        let Some(outcome) = transfer.outcome(leader, generation, cx.clock.now) else { return };
        if let Ok(Reply::Transferred { leader, .. }) = &outcome {
            tracing::info!(partition = %self.id, %leader, %generation, "the leadership is transferred");
        }
        self.end_transfer(cx, || outcome.clone());
    }

    /// Ends the transfer and answers the waiting requests with a failure.
    pub(super) fn forget_transfer(&mut self, cx: &mut Context<'_>, reason: TransferReason, why: &str) {
        self.end_transfer(cx, || Err(RequestError::NotTransferred { reason, why: why.to_owned() }));
    }

    fn end_transfer(&mut self, cx: &mut Context<'_>, outcome: impl Fn() -> Response) {
        for origin in self.transfer.take().into_iter().flat_map(|transfer| transfer.into_waiting()) {
            cx.respond(origin, outcome());
        }
    }
}
