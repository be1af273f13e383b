//! The leader's handling of write requests: appends, sessions, and operations on the partition's state (such as trim
//! and seal).
//!
//! The consensus protocol admits or rejects a proposal based on the state at the end of the log, which may be
//! uncommitted. A rejection that depends on the log is therefore sent only once that part of the log can no longer
//! change ([`RoundWaiter::Rejection`]). The response to an operation is sent at the same point, and is built from the
//! committed state. An operation never waits for a state machine.

use super::applier::Applier;
use super::fencing::{FenceCheck, check_holder, check_token};
use super::log_writer::AppendSource;
use super::operations::OperationRules;
use super::packing::{Pack, PackLimits, packed_records};
use super::read_queue::{AwaitedReply, READS_WAITING_MAX, RoundWaiter};
use super::{AwaitedEntry, Context, PartitionReplica, Waiter};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::request::{
    Batch, BusyReason, Conditions, InvalidReason, Operation, Request, RequestError, SessionScope,
    UnavailableReason, Write, WriterAcquired,
};
use bytes::Bytes;
use std::time::Duration;
use tidelog_consensus::{Admitted, Log, NUMBERED_FENCES_MAX, Proposal, Rejection, RoundKind, SESSIONS_MAX};
use tidelog_metadata::{DesiredState, GrantedTokens, InitialCursors, Quota};
use tidelog_types::limits::{CURSORS_MAX, PAYLOAD_BYTES_MAX};
use tidelog_types::record::{record_bytes, records};
use tidelog_types::{
    Authority, Control, EntryMeta, Fence, Import, Offset, Offsets, Position, PrincipalId, RecordKind,
    SessionKey, SessionRef, SessionTerms, checksum,
};

/// The retry delay for a writer whose fencing token is not known here yet, because the consistent core may have only
/// just granted it.
const GRANT_RETRY_AFTER: Duration = Duration::from_millis(5);

/// The error that writers get during a leadership transfer. The retry delay is the typical duration of the last stage
/// of a planned transfer.
pub(super) const TRANSFERRING: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(2), reason: BusyReason::Transferring };

/// The error that readers and writers get while a log is being restored.
pub(super) fn restoring_error() -> RequestError {
    RequestError::unavailable(UnavailableReason::Other, Rejection::Restoring.to_string())
}

impl PartitionReplica {
    // --- appends --------------------------------------------------------------------------------------------

    /// On a leader, proposes the appends at the front of `queue` as one batch, and returns how many requests it
    /// consumed. The WAL must have room for the first append.
    ///
    /// Each entry is encoded as soon as it is admitted, so the room left for the next entry is known exactly. A retry
    /// or a rejection ends the batch, because responding to it may take further protocol steps. Several appends may be
    /// *packed* into a single entry.
    #[inline]
    pub(super) fn append(&mut self, cx: &mut Context<'_>, queue: &mut [QueuedRequest]) -> usize {
        let may_pack = !self.partition_has_machine();
        let mut proposer =
            self.replica.propose_batch(cx.clock, &mut cx.scratch.effects).expect("the replica leads");
        let mut consumed = 0;
        while let remaining = &mut queue[consumed..]
            && let Some(write) = remaining.first()
            && let Request::Write(Write::Append {
                session,
                conditions,
                ref batch,
                payload_crc,
                principal,
                ..
            }) = write.request
            && (consumed == 0 || write.partition == self.id && write.check_room(&self.writer, cx.wal).is_ok())
        {
            consumed += 1;
            let appends_max =
                if may_pack { proposer.set_pending_appends(self.applier.waiting_count()) } else { 0 };
            let (replica, payload) = (proposer.replica(), batch.payload());
            if let Some(error) = reject_oversized(batch).or_else(|| self.applier.rejection(self.id, replica))
            {
                cx.respond(remaining[0].take_reply_to(), Err(error));
                break;
            }
            let Conditions { expected: expect, fence } = conditions.unwrap_or_default();
            let session = session.map(|request| SessionRef {
                session: replica.session_ids().in_log(request.session),
                ..request
            });
            if let Some(error) = append_rejection(
                replica.log(),
                cx.granted_tokens,
                (principal, session, fence),
                (batch, payload_crc),
                !may_pack,
            ) {
                self.reject_with(cx, remaining[0].take_reply_to(), error);
                break;
            }
            let limits = || PackLimits {
                appends: appends_max,
                payload_bytes: proposer.payload_capacity().min(cx.wal.room()),
                record_bytes: replica.log().newest_state().settings().record_bytes_max as usize,
            };
            let pack = if may_pack { Pack::find(remaining, limits) } else { None };
            let (appends_max, head, payload_bytes, payload_crc) = match pack {
                // The WAL computes the checksum. The consensus protocol needs a checksum only to recognise a retry.
                Some(pack) => (pack.appends, pack.head(), pack.payload_bytes, 0),
                None if batch.is_checksum_missing() => (1, batch.head(), payload.len(), checksum(payload)),
                None => (1, batch.head(), payload.len(), payload_crc),
            };
            consumed += appends_max - 1;
            let extended = session.is_some() || fence.is_some();
            let record_bytes = u32::try_from(record_bytes(payload_bytes, extended)).unwrap_or(u32::MAX);
            let proposal = Proposal::Append {
                batch: head,
                session,
                fence,
                expected_end: expect,
                record_bytes,
                payload_crc,
            };
            let rejection = match proposer.admit(proposal, &mut cx.scratch.effects) {
                Ok(Admitted::New(ref meta)) => {
                    if pack.is_some() {
                        let records = packed_records(&remaining[..appends_max]);
                        self.writer.write_packed(
                            cx,
                            self.id,
                            proposer.ticket(),
                            meta,
                            payload_bytes,
                            records,
                        );
                    } else {
                        let in_place = batch.is_in_place() || matches!(write.reply_to, ReplyTo::Client(_));
                        self.writer.write_entry(cx, self.id, proposer.ticket(), meta, payload, in_place);
                    }
                    await_entry(&mut self.applier, cx, meta, &mut remaining[..appends_max]);
                    continue;
                }
                Ok(Admitted::Existing(receipt)) => {
                    let awaited = AwaitedEntry::Append(Offsets::new(receipt.offset, receipt.count));
                    let waiter = Waiter {
                        reply_to: remaining[0].take_reply_to(),
                        kind: awaited,
                        request_count: 1,
                        since: cx.clock.now,
                    };
                    self.await_existing_entry(cx, waiter, receipt.position);
                    break;
                }
                Err(Rejection::TokenTooOld { .. }) if fence.is_none() => Rejection::FenceRequired,
                Err(rejection) => rejection,
            };
            // Packed appends are rejected only for a reason that applies to each of them.
            for write in &mut remaining[..appends_max] {
                self.reject(cx, write.take_reply_to(), rejection, None);
            }
            break;
        }
        self.process_effects(cx, AppendSource::None);
        consumed
    }

    /// Whether the replica can skip its poll at the end of the tick, despite the writes so far. A leader without peers
    /// has nothing to send or publish until its entries are durable, and it is polled when that happens.
    #[inline]
    pub(crate) fn awaits_only_local_disk(&self) -> bool {
        let (replica, watermarks) = (&self.replica, self.replica.watermarks());
        replica.is_leader()
            && replica.is_sole_member()
            && watermarks.durable < watermarks.last
            && self.reads.round_count() == 0
    }

    pub(super) fn open_session(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        key: SessionKey,
        terms: SessionTerms,
    ) {
        if let Some(error) = OperationRules::of(&mut self.replica).session_rejection(cx, key) {
            return cx.respond(reply_to, Err(error));
        }
        let owner = PrincipalId::of_session(key);
        self.replica.environment_mut().limits_session_share = cx
            .catalog
            .map(|map| map.access())
            .is_some_and(|it| it.has_account(owner) && it.limit(owner, Quota::Sessions).is_none());
        match self.replica.propose(cx.clock, Proposal::OpenSession { key, terms }, &mut cx.scratch.effects) {
            Ok(admitted) => {
                let position = admitted.receipt().position;
                let awaited = AwaitedEntry::Session(self.replica.session_ids().for_client(position));
                let Admitted::New(meta) = &admitted else {
                    return self.await_existing_entry(
                        cx,
                        Waiter { reply_to, kind: awaited, request_count: 1, since: cx.clock.now },
                        position,
                    );
                };
                self.applier.await_new(position, new_waiter(cx, reply_to, awaited));
                self.process_effects(cx, AppendSource::Proposal { meta, payload: &Bytes::new() });
            }
            Err(rejection) => self.reject(cx, reply_to, rejection, None),
        }
    }

    /// Makes a retried request wait for its entry, which is already in the log.
    fn await_existing_entry(&mut self, cx: &mut Context<'_>, waiter: Waiter, position: Position) {
        let high_water = self.replica.watermarks().high_water;
        self.shared_marks.raise_high_water(high_water);
        self.applier.on_committed(high_water);
        self.applier.await_existing(self.replica.generation(), position, waiter);
        self.applier.acknowledge_unapplied(&self.replica, cx);
        self.process_effects(cx, AppendSource::None);
    }

    // --- operations -----------------------------------------------------------------------------------------

    /// Proposes the entry for an operation, and responds once the log is committed up to its current end.
    pub(super) fn handle_operation(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        operation: Operation,
        client: PrincipalId,
    ) {
        if let Err(denied) = check_holder(operation.fence(), client, cx.granted_tokens) {
            return cx.respond(reply_to, Err(denied));
        }
        if self.reads.round_count() >= READS_WAITING_MAX {
            return cx.respond(reply_to, Err(RequestError::busy(RETRY_AFTER)));
        }
        let (proposal, requested_position) = match operation {
            Operation::Describe => {
                return self.respond_after_confirmation(
                    cx,
                    RoundWaiter::Operation(reply_to, AwaitedReply::Description),
                );
            }
            Operation::BeginRecoveryEpoch(recovery_epoch) => {
                return match self.replica.begin_recovery_epoch(
                    cx.clock,
                    recovery_epoch,
                    &mut cx.scratch.effects,
                ) {
                    Ok(()) => self.respond_after_confirmation(
                        cx,
                        RoundWaiter::Operation(reply_to, AwaitedReply::Bounds),
                    ),
                    Err(rejection) => self.reject(cx, reply_to, rejection, None),
                };
            }
            Operation::Trim { before, by } => {
                let hint = OperationRules::of(&mut self.replica).entry_before(cx, before.offset);
                (Proposal::Trim { below: before, hint, authority: by }, Some(before))
            }
            Operation::Seal { by } => (Proposal::Seal { authority: by }, None),
            Operation::AcquireWriter { key, token, window } => {
                (Proposal::AcquireWriter { key, token, window }, None)
            }
            Operation::CloseSession { key, session } => {
                (Proposal::CloseSession { key, session: self.replica.session_ids().in_log(session) }, None)
            }
            Operation::SetCursor { name, at, expiry, by } => {
                let name = name.unpack();
                (Proposal::Cursor { name, at: Some(at), expiry_ms: expiry.0, authority: by }, Some(at))
            }
            Operation::DeleteCursor { name, by } => {
                (Proposal::Cursor { name, at: None, expiry_ms: 0, authority: by }, None)
            }
        };
        if let Some(error) =
            OperationRules::of(&mut self.replica).operation_rejection(cx, &self.writer, &operation)
        {
            return self.reject_with(cx, reply_to, error);
        }
        let admitted = match self.replica.propose(cx.clock, proposal, &mut cx.scratch.effects) {
            Ok(admitted) => admitted,
            Err(rejection) => {
                return self.reject(cx, reply_to, rejection, requested_position.map(|at| at.offset));
            }
        };
        if cx.wal.is_full()
            && matches!(admitted, Admitted::New(_))
            && OperationRules::of(&mut self.replica).uses_full_disk_budget(&operation)
        {
            cx.full_disk_budget.record_entry(cx.clock.now);
        }
        let receipt = admitted.receipt();
        let awaited = match operation {
            Operation::AcquireWriter { .. } => AwaitedReply::WriterAcquired(WriterAcquired {
                session: self.replica.session_ids().for_client(receipt.position),
                token: receipt.token,
                end: receipt.offset,
                recovery_epoch: receipt.position.generation.recovery_epoch(),
            }),
            _ => AwaitedReply::Bounds,
        };
        self.respond_after_confirmation(cx, RoundWaiter::Operation(reply_to, awaited));
    }

    /// Proposes entries from a backup, and responds once the log is committed up to its new end.
    pub(super) fn import(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, entries: &Bytes) {
        for entry in records(entries) {
            let Ok((_, header, payload)) = entry else {
                return cx.respond(reply_to, Err(RequestError::Checksum));
            };
            let backup_meta = header.meta();
            let is_valid = match backup_meta.control {
                _ if backup_meta.kind == RecordKind::Data => backup_meta.batch.check_stored(payload).is_ok(),
                Control::Import(Import::SnapshotChunk { .. }) => payload.len() <= Import::CHUNK_BYTES,
                _ => payload.is_empty(),
            };
            let admitted = if !is_valid {
                Err(Rejection::Import("an entry does not have the payload of its kind"))
            } else if self.writer.is_blocked() || payload.len().max(1) > cx.wal.room() {
                Err(Rejection::Busy)
            } else {
                self.replica.import(cx.clock, &backup_meta, payload.len(), &mut cx.scratch.effects)
            };
            match admitted {
                Ok(Some(ref meta)) => {
                    let payload = &entries.slice_ref(payload);
                    self.process_effects(cx, AppendSource::Proposal { meta, payload });
                }
                Ok(None) => {}
                Err(rejection) => return self.reject(cx, reply_to, rejection, None),
            }
        }
        self.respond_after_confirmation(cx, RoundWaiter::Operation(reply_to, AwaitedReply::Bounds));
    }

    // --- the catalog ----------------------------------------------------------------------------------------

    /// On a leader, proposes the deletion or the settings that the catalog specifies, unless the log already has them.
    /// A rejection is ignored, because the caller repeats the call until the desired state is
    /// [reached](super::CatalogProgress::committed_state).
    ///
    /// A partition that was added to an existing log writes its inherited `cursors` before its first settings, and
    /// therefore before any record.
    pub(crate) fn propose_desired_state(
        &mut self,
        cx: &mut Context<'_>,
        desired: &DesiredState,
        cursors: Option<&InitialCursors>,
    ) {
        let state = self.replica.log().newest_state();
        let proposal = match desired {
            _ if !self.replica.is_leader() || self.writer.is_blocked() || state.is_deleted() => return,
            DesiredState { deleted: true, .. } => Proposal::Delete,
            DesiredState { version, .. } if *version <= state.settings_version().unwrap_or(0) => return,
            &DesiredState { version, settings, .. } => Proposal::Settings { version, settings },
        };
        self.heartbeats().refresh(cx.liveness, cx.clock);
        let cursors = cursors.filter(|_| self.replica.status().awaits_settings && !desired.deleted);
        for (&name, &expiry_ms) in cursors.into_iter().flatten() {
            let cursor = Proposal::Cursor {
                name,
                at: Some(Offset::ZERO.into()),
                expiry_ms,
                authority: Authority::None,
            };
            let admitted = self.replica.propose(cx.clock, cursor, &mut cx.scratch.effects);
            self.process_effects(cx, AppendSource::None);
            if admitted.is_err_and(|rejection| rejection != Rejection::CursorsFull)
                || self.writer.is_blocked()
            {
                return;
            }
        }
        _ = self.replica.propose(cx.clock, proposal, &mut cx.scratch.effects);
        self.process_effects(cx, AppendSource::None);
    }

    // --- rejections -----------------------------------------------------------------------------------------

    /// Rejects a request that only the leader can handle.
    pub(super) fn redirect_to_leader(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo) {
        let error = self.request_error(cx, self.replica.status().redirect, None);
        cx.respond(reply_to, Err(error));
    }

    /// Responds to a proposal that was not admitted, either immediately or once the reason for the rejection can no
    /// longer change. `requested_offset` is the offset of a trim or a cursor.
    fn reject(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        rejection: Rejection,
        requested_offset: Option<Offset>,
    ) {
        // This request may have ended a leadership transfer that had timed out.
        self.process_effects(cx, AppendSource::None);
        let error = self.request_error(cx, rejection, requested_offset);
        if rejection.needs_confirmation() {
            self.respond_after_confirmation(cx, RoundWaiter::Rejection(reply_to, error));
        } else {
            cx.respond(reply_to, Err(error));
        }
    }

    /// Like [`Self::reject`], for rejections that do not come from the consensus protocol.
    fn reject_with(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, error: RequestError) {
        match error {
            RequestError::Busy { .. }
            | RequestError::Invalid { .. }
            | RequestError::Checksum
            | RequestError::Denied { .. } => cx.respond(reply_to, Err(error)),
            _ => self.respond_after_confirmation(cx, RoundWaiter::Rejection(reply_to, error)),
        }
    }

    fn request_error(
        &self,
        cx: &Context<'_>,
        rejection: Rejection,
        requested_offset: Option<Offset>,
    ) -> RequestError {
        match rejection {
            Rejection::NotLeader { hint } => {
                self.repairer.rejection(&self.replica).unwrap_or_else(|| cx.not_leader(self.id, hint))
            }
            Rejection::Busy => RequestError::busy(RETRY_AFTER),
            Rejection::Transferring => TRANSFERRING,
            Rejection::SessionsFull { until_ms } => RequestError::SessionsFull {
                scope: SessionScope::Partition,
                limit: SESSIONS_MAX as u64
                    >> u32::from(self.replica.status().environment.limits_session_share),
                retry_after: Duration::from_millis(until_ms),
            },
            Rejection::FencesFull => RequestError::FencesFull { limit: NUMBERED_FENCES_MAX as u64 },
            Rejection::KeyInUse => {
                RequestError::invalid(InvalidReason::Other, "another session has this key: draw a new key")
            }
            Rejection::SessionExpired => RequestError::SessionExpired,
            Rejection::SequenceGap { expected } => RequestError::SequenceGap { expected },
            Rejection::SequenceTooOld => RequestError::SequenceTooOld,
            Rejection::SequenceReused { offset } => RequestError::SequenceReused { offset },
            Rejection::Mismatch { end } => RequestError::Mismatch { end },
            Rejection::Diverged { end } => RequestError::Diverged { from: end },
            Rejection::TokenTooOld { newest } => RequestError::TokenTooOld { newest },
            Rejection::FenceRequired => RequestError::FenceRequired,
            Rejection::Sealed { end } => RequestError::Sealed { end },
            Rejection::Deleted => RequestError::LogDeleted,
            Rejection::QuotaExceeded { quota } => {
                RequestError::QuotaExceeded { bytes: self.bytes(), limit: quota }
            }
            Rejection::BeyondEnd { end } => {
                RequestError::BeyondEnd { requested: requested_offset.unwrap_or(end), end }
            }
            Rejection::BelowStart { start } => RequestError::Truncated { first: start },
            Rejection::HeldByCursor { name, offset } => RequestError::HeldByCursor { name, offset },
            Rejection::Restoring => restoring_error(),
            Rejection::Import(_) | Rejection::Overhead { .. } => {
                RequestError::invalid(InvalidReason::NotPermitted, rejection.to_string())
            }
            Rejection::CursorsFull => RequestError::CursorsFull { limit: CURSORS_MAX as u64 },
        }
    }

    /// Defers a response until the log is committed up to its current end and a majority has confirmed this node's
    /// leadership.
    fn respond_after_confirmation(&mut self, cx: &mut Context<'_>, request: RoundWaiter) {
        let round = self.reads.next_round();
        self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        match self.replica.request_round(cx.clock, RoundKind::LogEnd, round, &mut cx.scratch.effects) {
            Ok(()) => self.reads.await_round(round, request),
            Err(rejection) => {
                let error = self.request_error(cx, rejection, None);
                request.fail(cx, error);
            }
        }
        // The effects may include an operation's entry, or an entry whose timestamp proves that a session has expired.
        self.process_effects(cx, AppendSource::None);
    }
}

/// Returns an error if the batch is too large for any entry.
#[inline]
pub(super) fn reject_oversized(batch: &Batch) -> Option<RequestError> {
    let (bytes, limit) = (batch.payload().len() as u64, PAYLOAD_BYTES_MAX as u64);
    if bytes > limit { Some(RequestError::TooLarge { bytes, limit }) } else { None }
}

/// Validates an append against the rules that the consensus protocol does not know, and returns the error if it breaks
/// one.
///
/// The checksum is verified before the batch is assigned an index, so that the append can still be rejected.
#[inline]
fn append_rejection(
    log: &Log,
    granted: &GrantedTokens,
    (principal, session, fence): (PrincipalId, Option<SessionRef>, Option<Fence>),
    (batch, payload_crc): (&Batch, u32),
    has_state_machine: bool,
) -> Option<RequestError> {
    if !batch.is_intact(payload_crc) {
        return Some(RequestError::Checksum);
    }
    let largest_record_bytes = match batch.head().check(batch.payload()) {
        Ok(largest_record_bytes) => largest_record_bytes as u64,
        // Only a request from this process has no checksum. The Kafka gateway has already validated its records.
        Err(_) if batch.is_checksum_missing() && batch.head().check_stored(batch.payload()).is_ok() => {
            let reason = "the partition has a state machine, which takes no records of Kafka clients";
            return has_state_machine.then(|| RequestError::invalid(InvalidReason::NotPermitted, reason));
        }
        Err(reason) => return Some(RequestError::invalid(InvalidReason::Batch, reason.to_string())),
    };
    if principal != PrincipalId::NONE {
        if session
            .and_then(|request| log.session_owner(request.session))
            .is_some_and(|owner| owner != principal)
        {
            let reason = "the session of the append belongs to another principal".into();
            return Some(RequestError::Denied { reason });
        }
        if let Err(denied) = check_holder(fence, principal, granted) {
            return Some(denied);
        }
    }
    let state = log.newest_state();
    let limit = u64::from(state.settings().record_bytes_max);
    // A retried batch that is already in the log still gets its offsets, even if its lease has since ended or the limit
    // was lowered.
    let is_new = || session.is_none_or(|request| log.is_next_in_session(request));
    if (fence.is_some() || largest_record_bytes > limit)
        && is_new()
        && !state.is_deleted()
        && state.sealed().is_none()
    {
        let too_large = (largest_record_bytes > limit)
            .then_some(RequestError::TooLarge { bytes: largest_record_bytes, limit });
        return fence.and_then(|fence| fencing_token_rejection(log, granted, fence)).or(too_large);
    }
    None
}

/// Checks a fencing token against the consistent core's grants.
pub(super) fn fencing_token_rejection(
    log: &Log,
    granted: &GrantedTokens,
    fence: Fence,
) -> Option<RequestError> {
    match check_token(fence, log.newest_token(fence.resource), log.token_floor(), granted) {
        FenceCheck::Valid => None,
        FenceCheck::Unknown => {
            Some(RequestError::Busy { retry_after: GRANT_RETRY_AFTER, reason: BusyReason::NotGranted })
        }
        FenceCheck::Expired => Some(RequestError::TokenTooOld { newest: 0 }),
    }
}

/// Registers the waiters for the appends in a new entry. Consecutive appends from the same thread share a waiter.
#[inline]
fn await_entry(
    applier: &mut Applier,
    cx: &mut Context<'_>,
    entry: &EntryMeta,
    appends: &mut [QueuedRequest],
) {
    let records_each = if appends.len() == 1 { entry.batch.count } else { 1 };
    let (mut i, mut next_offset) = (0, entry.offset);
    while let Some(first) = appends.get_mut(i) {
        let (is_coalesced, mut reply_to) = (first.request.as_coalesced().is_some(), first.take_reply_to());
        i += 1;
        while appends.get_mut(i).is_some_and(|later| reply_to.merge(&mut later.reply_to)) {
            i += 1;
        }
        let offsets = Offsets::new(next_offset, reply_to.request_count() * records_each);
        next_offset = offsets.end;
        let requests = if is_coalesced { records_each } else { reply_to.request_count() };
        let waiter =
            Waiter { request_count: requests, ..new_waiter(cx, reply_to, AwaitedEntry::Append(offsets)) };
        applier.await_new(entry.position, waiter);
    }
}

/// Creates the waiter for a new entry, and reports the writer's arrival to the batch delay.
#[inline]
fn new_waiter(cx: &mut Context<'_>, reply_to: ReplyTo, awaited: AwaitedEntry) -> Waiter {
    if cx.batch_delay.waits_for(&reply_to) {
        cx.batch_delay.record_arrival(cx.clock.now, reply_to.request_count());
    }
    Waiter { reply_to, kind: awaited, request_count: 1, since: cx.clock.now }
}
