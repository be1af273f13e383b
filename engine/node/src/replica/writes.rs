//! A leader's side of the requests that write: appends, sessions, and the operations on the partition's state.
//!
//! The protocol admits or refuses a proposal by the end of the log. A refusal that depends on the log is sent only when
//! that part of the log can no longer change ([`RoundWaiter::Refusal`]). An operation is answered at the same point, from the
//! committed state. It never waits for a state machine.

use super::applier::Applier;
use super::fencing::{FenceCheck, check_holder, check_token};
use super::log_writer::AppendSource;
use super::operations::OperationRules;
use super::packing::{Pack, PackLimits, packed_records};
use super::read_queue::{AwaitedReply, READS_WAITING_MAX, RoundWaiter};
use super::{AwaitedEntry, Context, PartitionReplica, Waiter};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::request::{
    Batch, BusyReason, Conditions, InvalidReason, Operation, Request, RequestError, SessionScope, TakenOver,
    UnavailableReason, Write,
};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{Admitted, Log, OWN_FENCES_MAX, Proposal, Refused, RoundKind, SESSIONS_MAX};
use tidelog_metadata::{FirstCursors, Goal, GrantedTokens, Quota};
use tidelog_types::limits::{CURSORS_MAX, PAYLOAD_BYTES_MAX};
use tidelog_types::record::{record_bytes, records};
use tidelog_types::{
    Authority, Control, EntryMeta, Fence, Import, Offset, Offsets, Position, PrincipalId, RecordKind,
    SessionKey, SessionRef, SessionTerms, checksum,
};

/// The retry delay for a writer whose fencing token the consistent core may just have granted.
const GRANTED_AFTER: Duration = Duration::from_millis(5);

/// The answer to writers during a leadership transfer. The retry delay is the usual duration of the last part of a
/// planned transfer.
pub(super) const TRANSFERRING: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(2), reason: BusyReason::Transferring };

/// The answer to readers and writers of a log that is being restored.
#[cold]
pub(super) fn restoring() -> RequestError {
    RequestError::unavailable(UnavailableReason::Other, Refused::Restoring.to_string())
}

impl PartitionReplica {
    // --- appends --------------------------------------------------------------------------------------------

    /// On a leader, proposes the appends at the front of `line` as one run, and returns their number. The WAL must have
    /// room for the first.
    ///
    /// Each entry is encoded when it is admitted, so the room for the next one is exact. A retry or a refusal ends the
    /// run, because its answer may need further steps of the protocol.
    #[inline]
    pub(super) fn append(&mut self, cx: &mut Context<'_>, line: &mut [QueuedRequest]) -> usize {
        let may_pack = !self.feeds_machine();
        let mut run = self.replica.propose_run(cx.clock, &mut cx.scratch.effects).expect("the replica leads");
        let mut taken = 0;
        while let rest = &mut line[taken..]
            && let Some(write) = rest.first()
            && let Request::Write(Write::Append { session, conditions, ref batch, payload_crc, by, .. }) =
                write.request
            && (taken == 0 || write.partition == self.id && write.check_room(&self.writer, cx.wal).is_ok())
        {
            taken += 1;
            let appends = if may_pack { run.count_waiting(self.applier.waiting()) } else { 0 };
            let (replica, payload) = (run.replica(), batch.payload());
            if let Some(error) = oversized(batch).or_else(|| self.applier.refusal(self.id, replica)) {
                cx.respond(rest[0].take_origin(), Err(error));
                break;
            }
            let Conditions { expected: expect, fence } = conditions.unwrap_or_default();
            let session =
                session.map(|of| SessionRef { session: replica.session_ids().in_log(of.session), ..of });
            if let Some(error) = refusal_of_append(
                replica.log(),
                cx.granted,
                (by, session, fence),
                (batch, payload_crc),
                !may_pack,
            ) {
                self.refuse_with(cx, rest[0].take_origin(), error);
                break;
            }
            let limits = || PackLimits {
                appends,
                payload_bytes: run.payload_room().min(cx.wal.room()),
                record_bytes: replica.log().newest_state().settings().record_bytes_max as usize,
            };
            let pack = if may_pack { Pack::find(rest, limits) } else { None };
            let (appends, head, payload_bytes, payload_crc) = match pack {
                // The WAL computes the checksum. The protocol needs one only to recognise a retry.
                Some(pack) => (pack.appends, pack.head(), pack.payload_bytes, 0),
                None if batch.lacks_checksum() => (1, batch.head(), payload.len(), checksum(payload)),
                None => (1, batch.head(), payload.len(), payload_crc),
            };
            taken += appends - 1;
            let extended = session.is_some() || fence.is_some();
            let record_bytes = u32::try_from(record_bytes(payload_bytes, extended)).unwrap_or(u32::MAX);
            let proposal =
                Proposal::Append { batch: head, session, fence, expect, record_bytes, payload_crc };
            let refused = match run.admit(proposal, &mut cx.scratch.effects) {
                Ok(Admitted::New(ref meta)) => {
                    if pack.is_some() {
                        let records = packed_records(&rest[..appends]);
                        self.writer.write_packed(cx, self.id, run.ticket(), meta, payload_bytes, records);
                    } else {
                        let in_place = batch.is_in_place() || matches!(write.origin, Origin::Client(_));
                        self.writer.write_entry(cx, self.id, run.ticket(), meta, payload, in_place);
                    }
                    await_entry(&mut self.applier, cx, meta, &mut rest[..appends]);
                    continue;
                }
                Ok(Admitted::Known(receipt)) => {
                    let asked = AwaitedEntry::Append(Offsets::new(receipt.offset, receipt.count));
                    let waiter =
                        Waiter { origin: rest[0].take_origin(), asked, requests: 1, since: cx.clock.now };
                    self.await_known(cx, waiter, receipt.position);
                    break;
                }
                Err(Refused::TokenTooOld { .. }) if fence.is_none() => Refused::FenceRequired,
                Err(refused) => refused,
            };
            // A pack is refused only for a reason that holds for each of its appends.
            for write in &mut rest[..appends] {
                self.refuse(cx, write.take_origin(), refused, None);
            }
            break;
        }
        self.settle(cx, AppendSource::None);
        taken
    }

    /// Whether the writes so far need no visit at the end of the turn. A leader without peers has nothing to send or to
    /// publish before its entries are durable, and that touches it.
    #[inline]
    pub(crate) fn awaits_only_its_disk(&self) -> bool {
        let (replica, marks) = (&self.replica, self.replica.marks());
        replica.is_leader() && replica.is_alone() && marks.durable < marks.last && self.reads.rounds() == 0
    }

    pub(super) fn open_session(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        key: SessionKey,
        terms: SessionTerms,
    ) {
        if let Some(error) = OperationRules::of(&mut self.replica).refusal_of_session(cx, key) {
            return cx.respond(origin, Err(error));
        }
        let owner = PrincipalId::of_session(key);
        self.replica.environment_mut().shares_sessions = cx
            .catalog
            .map(|map| map.access())
            .is_some_and(|it| it.knows(owner) && it.limit(owner, Quota::Sessions).is_none());
        match self.replica.propose(cx.clock, Proposal::OpenSession { key, terms }, &mut cx.scratch.effects) {
            Ok(admitted) => {
                let position = admitted.receipt().position;
                let asked = AwaitedEntry::Session(self.replica.session_ids().for_client(position));
                let Admitted::New(meta) = &admitted else {
                    return self.await_known(
                        cx,
                        Waiter { origin, asked, requests: 1, since: cx.clock.now },
                        position,
                    );
                };
                self.applier.await_new(position, new_waiter(cx, origin, asked));
                self.settle(cx, AppendSource::Proposal { meta, payload: &Bytes::new() });
            }
            Err(refused) => self.refuse(cx, origin, refused, None),
        }
    }

    fn await_known(&mut self, cx: &mut Context<'_>, waiter: Waiter, position: Position) {
        let high_water = self.replica.marks().high_water;
        self.marks.raise_high_water(high_water);
        self.applier.committed(high_water);
        self.applier.await_known(self.replica.generation(), position, waiter);
        self.applier.answer_unapplied(&self.replica, cx);
        self.settle(cx, AppendSource::None);
    }

    // --- operations -----------------------------------------------------------------------------------------

    /// Proposes the entry of an operation, and answers when the log is committed up to its present end.
    pub(super) fn operate(
        &mut self,
        cx: &mut Context<'_>,
        origin: Origin,
        operation: Operation,
        client: PrincipalId,
    ) {
        if let Err(denied) = check_holder(operation.fence(), client, cx.granted) {
            return cx.respond(origin, Err(denied));
        }
        if self.reads.rounds() >= READS_WAITING_MAX {
            return cx.respond(origin, Err(RequestError::busy(RETRY_AFTER)));
        }
        let (proposal, asked) = match operation {
            Operation::Describe => {
                return self.confirm(cx, RoundWaiter::Operation(origin, AwaitedReply::Description));
            }
            Operation::BeginEra(era) => {
                return match self.replica.begin_era(cx.clock, era, &mut cx.scratch.effects) {
                    Ok(()) => self.confirm(cx, RoundWaiter::Operation(origin, AwaitedReply::Bounds)),
                    Err(refused) => self.refuse(cx, origin, refused, None),
                };
            }
            Operation::Trim { before, by } => {
                let hint = OperationRules::of(&mut self.replica).entry_before(cx, before.offset);
                (Proposal::Trim { below: before, hint, by }, Some(before))
            }
            Operation::Seal { by } => (Proposal::Seal { by }, None),
            Operation::TakeOver { key, token, window } => (Proposal::TakeOver { key, token, window }, None),
            Operation::CloseSession { key, session } => {
                (Proposal::CloseSession { key, session: self.replica.session_ids().in_log(session) }, None)
            }
            Operation::SetCursor { name, at, expiry, by } => {
                let name = name.unpack();
                (Proposal::Cursor { name, at: Some(at), expiry_ms: expiry.0, by }, Some(at))
            }
            Operation::DeleteCursor { name, by } => {
                (Proposal::Cursor { name, at: None, expiry_ms: 0, by }, None)
            }
        };
        if let Some(error) = OperationRules::of(&mut self.replica).refusal_of(cx, &self.writer, &operation) {
            return self.refuse_with(cx, origin, error);
        }
        let admitted = match self.replica.propose(cx.clock, proposal, &mut cx.scratch.effects) {
            Ok(admitted) => admitted,
            Err(refused) => return self.refuse(cx, origin, refused, asked.map(|at| at.offset)),
        };
        if cx.wal.is_full()
            && matches!(admitted, Admitted::New(_))
            && OperationRules::of(&mut self.replica).is_rationed(&operation)
        {
            cx.ration.take(cx.clock.now);
        }
        let receipt = admitted.receipt();
        let awaited = match operation {
            Operation::TakeOver { .. } => AwaitedReply::TakeOver(TakenOver {
                session: self.replica.session_ids().for_client(receipt.position),
                token: receipt.token,
                end: receipt.offset,
                era: receipt.position.generation.era(),
            }),
            _ => AwaitedReply::Bounds,
        };
        self.confirm(cx, RoundWaiter::Operation(origin, awaited));
    }

    /// Proposes entries of a backup, and answers when the log is committed up to its new end.
    #[inline(never)]
    pub(super) fn import(&mut self, cx: &mut Context<'_>, origin: Origin, entries: &Bytes) {
        for entry in records(entries) {
            let Ok((_, header, payload)) = entry else {
                return cx.respond(origin, Err(RequestError::Checksum));
            };
            let saved = header.meta();
            let is_valid = match saved.control {
                _ if saved.kind == RecordKind::Data => saved.batch.check_stored(payload).is_ok(),
                Control::Import(Import::Piece { .. }) => payload.len() <= Import::PIECE_BYTES,
                _ => payload.is_empty(),
            };
            let admitted = if !is_valid {
                Err(Refused::Import("an entry does not have the payload of its kind"))
            } else if self.writer.is_blocked() || payload.len().max(1) > cx.wal.room() {
                Err(Refused::Busy)
            } else {
                self.replica.import(cx.clock, &saved, payload.len(), &mut cx.scratch.effects)
            };
            match admitted {
                Ok(Some(ref meta)) => {
                    let payload = &entries.slice_ref(payload);
                    self.settle(cx, AppendSource::Proposal { meta, payload });
                }
                Ok(None) => {}
                Err(refused) => return self.refuse(cx, origin, refused, None),
            }
        }
        self.confirm(cx, RoundWaiter::Operation(origin, AwaitedReply::Bounds));
    }

    // --- the catalog ----------------------------------------------------------------------------------------

    /// On a leader, proposes the deletion or the settings that the catalog wants, unless the log has them. A refusal is
    /// silent: the caller repeats the call until the goal is [attained](super::GoalProgress::attained).
    ///
    /// An added partition writes its `cursors` before its first settings, and so before any record.
    pub(crate) fn propose_goal(&mut self, cx: &mut Context<'_>, goal: &Goal, cursors: Option<&FirstCursors>) {
        let state = self.replica.log().newest_state();
        let proposal = match goal {
            _ if !self.replica.is_leader() || self.writer.is_blocked() || state.is_deleted() => return,
            Goal { deleted: true, .. } => Proposal::Delete,
            Goal { version, .. } if *version <= state.settings_version().unwrap_or(0) => return,
            &Goal { version, settings, .. } => Proposal::Settings { version, settings },
        };
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        let cursors = cursors.filter(|_| self.replica.status().lacks_settings && !goal.deleted);
        for (&name, &expiry_ms) in cursors.into_iter().flatten() {
            let cursor =
                Proposal::Cursor { name, at: Some(Offset::ZERO.into()), expiry_ms, by: Authority::None };
            let admitted = self.replica.propose(cx.clock, cursor, &mut cx.scratch.effects);
            self.settle(cx, AppendSource::None);
            if admitted.is_err_and(|refused| refused != Refused::CursorsFull) || self.writer.is_blocked() {
                return;
            }
        }
        _ = self.replica.propose(cx.clock, proposal, &mut cx.scratch.effects);
        self.settle(cx, AppendSource::None);
    }

    // --- refusals -------------------------------------------------------------------------------------------

    /// Answers a request that only a leader takes.
    pub(super) fn redirect_to_leader(&mut self, cx: &mut Context<'_>, origin: Origin) {
        let error = self.error_of(cx, self.replica.status().redirect, None);
        cx.respond(origin, Err(error));
    }

    /// Answers a proposal that was not admitted: at once, or when the reason for the refusal can no longer change.
    /// `asked` is the offset of a trim or a cursor.
    #[cold]
    fn refuse(&mut self, cx: &mut Context<'_>, origin: Origin, refused: Refused, asked: Option<Offset>) {
        // A transfer whose time is up may have ended with this request.
        self.settle(cx, AppendSource::None);
        let error = self.error_of(cx, refused, asked);
        if refused.needs_confirmation() {
            self.confirm(cx, RoundWaiter::Refusal(origin, error));
        } else {
            cx.respond(origin, Err(error));
        }
    }

    /// Like [`Self::refuse`], for the refusals that the protocol has no part in.
    #[cold]
    fn refuse_with(&mut self, cx: &mut Context<'_>, origin: Origin, error: RequestError) {
        match error {
            RequestError::Busy { .. }
            | RequestError::Invalid { .. }
            | RequestError::Checksum
            | RequestError::Denied { .. } => cx.respond(origin, Err(error)),
            _ => self.confirm(cx, RoundWaiter::Refusal(origin, error)),
        }
    }

    fn error_of(&self, cx: &Context<'_>, refused: Refused, asked: Option<Offset>) -> RequestError {
        match refused {
            Refused::NotLeader { hint } => {
                self.repairer.refusal(&self.replica).unwrap_or_else(|| cx.not_leader(self.id, hint))
            }
            Refused::Busy => RequestError::busy(RETRY_AFTER),
            Refused::Transferring => TRANSFERRING,
            Refused::SessionsFull { until_ms } => RequestError::SessionsFull {
                scope: SessionScope::Partition,
                limit: SESSIONS_MAX as u64 >> u32::from(self.replica.status().environment.shares_sessions),
                retry_after: Duration::from_millis(until_ms),
            },
            Refused::FencesFull => RequestError::FencesFull { limit: OWN_FENCES_MAX as u64 },
            Refused::KeyInUse => {
                RequestError::invalid(InvalidReason::Other, "another session has this key: draw a new key")
            }
            Refused::SessionExpired => RequestError::SessionExpired,
            Refused::SequenceGap { expected } => RequestError::SequenceGap { expected },
            Refused::SequenceTooOld => RequestError::SequenceTooOld,
            Refused::SequenceReused { offset } => RequestError::SequenceReused { offset },
            Refused::Mismatch { end } => RequestError::Mismatch { end },
            Refused::Diverged { end } => RequestError::Diverged { from: end },
            Refused::TokenTooOld { newest } => RequestError::TokenTooOld { newest },
            Refused::FenceRequired => RequestError::FenceRequired,
            Refused::Sealed { end } => RequestError::Sealed { end },
            Refused::Deleted => RequestError::LogDeleted,
            Refused::QuotaExceeded { quota } => {
                RequestError::QuotaExceeded { bytes: self.bytes(), limit: quota }
            }
            Refused::BeyondEnd { end } => RequestError::BeyondEnd { asked: asked.unwrap_or(end), end },
            Refused::BelowStart { start } => RequestError::Truncated { first: start },
            Refused::HeldByCursor { name, offset } => RequestError::HeldByCursor { name, offset },
            Refused::Restoring => restoring(),
            Refused::Import(_) | Refused::Overhead { .. } => {
                RequestError::invalid(InvalidReason::NotPermitted, refused.to_string())
            }
            Refused::CursorsFull => RequestError::CursorsFull { limit: CURSORS_MAX as u64 },
        }
    }

    /// Keeps a request until the log is committed up to its present end, and a majority has confirmed this leader.
    fn confirm(&mut self, cx: &mut Context<'_>, request: RoundWaiter) {
        let round = self.reads.next_round();
        self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        match self.replica.request_round(cx.clock, RoundKind::LogEnd, round, &mut cx.scratch.effects) {
            Ok(()) => self.reads.await_round(round, request),
            Err(refused) => {
                let error = self.error_of(cx, refused, None);
                request.fail(cx, error);
            }
        }
        // The effects may include the entry of an operation, or the proof of an expiry.
        self.settle(cx, AppendSource::None);
    }
}

/// Returns the refusal of a batch that no entry can hold.
#[inline]
pub(super) fn oversized(batch: &Batch) -> Option<RequestError> {
    let (bytes, limit) = (batch.payload().len() as u64, PAYLOAD_BYTES_MAX as u64);
    if bytes > limit { Some(RequestError::TooLarge { bytes, limit }) } else { None }
}

/// Returns the refusal of an append for reasons that the protocol does not know.
///
/// The checksum is verified before the batch gets an index, so that its writer can be refused.
#[inline]
fn refusal_of_append(
    log: &Log,
    granted: &GrantedTokens,
    (by, session, fence): (PrincipalId, Option<SessionRef>, Option<Fence>),
    (batch, payload_crc): (&Batch, u32),
    feeds_machine: bool,
) -> Option<RequestError> {
    if !batch.is_intact(payload_crc) {
        return Some(RequestError::Checksum);
    }
    let largest = match batch.head().check(batch.payload()) {
        Ok(largest) => largest as u64,
        // Only a request from this process lacks a checksum. The gateway has checked the records.
        Err(_) if batch.lacks_checksum() && batch.head().check_stored(batch.payload()).is_ok() => {
            let why = "the partition has a state machine, which takes no records of Kafka clients";
            return feeds_machine.then(|| RequestError::invalid(InvalidReason::NotPermitted, why));
        }
        Err(why) => return Some(RequestError::invalid(InvalidReason::Batch, why.to_string())),
    };
    if by != PrincipalId::NONE {
        if session.and_then(|of| log.session_owner(of.session)).is_some_and(|owner| owner != by) {
            let why = "the session of the append belongs to another principal".into();
            return Some(RequestError::Denied { why });
        }
        if let Err(denied) = check_holder(fence, by, granted) {
            return Some(denied);
        }
    }
    let state = log.newest_state();
    let limit = u64::from(state.settings().record_bytes_max);
    // A batch that is in the log already gets its offsets, even if its lease has ended or the limit is lower by now.
    let is_new = || session.is_none_or(|request| log.is_next(request));
    if (fence.is_some() || largest > limit) && is_new() && !state.is_deleted() && state.sealed().is_none() {
        let too_large = (largest > limit).then_some(RequestError::TooLarge { bytes: largest, limit });
        return fence.and_then(|fence| refusal_of_grant(log, granted, fence)).or(too_large);
    }
    None
}

/// Checks a fencing token against the consistent core's grants.
pub(super) fn refusal_of_grant(log: &Log, granted: &GrantedTokens, fence: Fence) -> Option<RequestError> {
    match check_token(fence, log.newest_token(fence.resource), log.token_floor(), granted) {
        FenceCheck::Good => None,
        FenceCheck::Unheard => {
            Some(RequestError::Busy { retry_after: GRANTED_AFTER, reason: BusyReason::NotGranted })
        }
        FenceCheck::Over => Some(RequestError::TokenTooOld { newest: 0 }),
    }
}

/// Lets the senders of a new entry wait for it. Consecutive appends of one thread share a waiter.
#[inline]
fn await_entry(
    applier: &mut Applier,
    cx: &mut Context<'_>,
    entry: &EntryMeta,
    appends: &mut [QueuedRequest],
) {
    let records_each = if appends.len() == 1 { entry.batch.count } else { 1 };
    let (mut at, mut next) = (0, entry.offset);
    while let Some(first) = appends.get_mut(at) {
        let (is_run, mut origin) = (first.request.as_run().is_some(), first.take_origin());
        at += 1;
        while appends.get_mut(at).is_some_and(|later| origin.merge(&mut later.origin)) {
            at += 1;
        }
        let offsets = Offsets::new(next, origin.requests() * records_each);
        next = offsets.end;
        let requests = if is_run { records_each } else { origin.requests() };
        let waiter = Waiter { requests, ..new_waiter(cx, origin, AwaitedEntry::Append(offsets)) };
        applier.await_new(entry.position, waiter);
    }
}

/// Returns the waiter for a new entry, and tells the delay of the batch that its writer has come.
#[inline]
fn new_waiter(cx: &mut Context<'_>, origin: Origin, asked: AwaitedEntry) -> Waiter {
    if cx.returning.counts(&origin) {
        cx.returning.note_arrival(cx.clock.now, origin.requests());
    }
    Waiter { origin, asked, requests: 1, since: cx.clock.now }
}
