//! Routes client requests to the parts of a replica, and acts on the outcomes that the parts return.

use super::PartitionReplica;
use super::apply::{AwaitedEntry, Waiter};
use super::context::Context;
use super::members::{
    FitnessReports, RecoveryHandler, change_error, client_reason, is_last_copy, requested_change,
};
use super::read::{AwaitedReply, RoundWaiter};
use super::rejections::request_error;
use super::write::{
    AppendBatch, AppendSource, Appender, Blocked, CatalogProgress, OperationHandler, PartitionWal,
    WriteOutcome, admit_deletion, deletion_bytes, reject_oversized,
};
use crate::mailbox::archive::BucketAccess;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::request::{
    Admin, AdminReply, ConsistencyLevel, InvalidReason, Operation, Read, Reply, Request, RequestError,
    Response, Until, Write,
};
use crate::services::{CALL_STUCK_AFTER, PendingRead};
use bytes::Bytes;
use tidelog_consensus::{
    ChangeRejected, Fitness, MembershipChange, Proposal, Rejection, TransferCause, TransferError, Unavailable,
};
use tidelog_metadata::{DesiredState, InitialCursors};
use tidelog_protocol::COALESCED_RECORD_BYTES_MAX;
use tidelog_types::{Authority, NodeId, Offset, record};

/// The error for a request that the shard handles itself.
fn not_for_partition_error() -> RequestError {
    RequestError::invalid(InvalidReason::Other, "this type of request cannot be sent to a partition")
}

impl PartitionReplica {
    /// Whether a request writes to the log of a leader. Only such a request may have to wait for room in the WAL.
    pub(crate) fn is_leader_write(&self, request: &Request) -> bool {
        let is_write = match request {
            Request::Write(Write::Append { .. } | Write::OpenSession { .. } | Write::Import { .. }) => true,
            Request::Write(Write::Operate { operation, .. }) => *operation != Operation::Describe,
            _ => false,
        };
        is_write && self.replica.is_leader()
    }

    /// Whether this is the leader of a new partition whose log has no settings yet. It must not accept writes.
    pub(crate) fn awaits_settings(&self) -> bool {
        self.replica.awaits_settings() && self.replica.is_leader()
    }

    /// The number of appends that are guaranteed to get the same admission decision here. A client may *coalesce*
    /// several small appends into one request, which must be split into single appends if it has more than this number.
    #[inline]
    pub(crate) fn coalesced_appends_max(&self) -> usize {
        let settings = self.replica.log().newest_state().settings();
        let has_size_limit = settings.quota_bytes.is_some()
            || (settings.record_bytes_max as usize) < COALESCED_RECORD_BYTES_MAX;
        if (self.machine().runs_on_any_node() || has_size_limit) && self.replica.is_leader() {
            0
        } else {
            self.replica.remaining_append_capacity(self.applier.waiting_count())
        }
    }

    /// Handles the first request of `queue` and, if it is an append, the batch of appends that it begins. Returns the
    /// number of requests handled, which is at least 1.
    ///
    /// # Errors
    /// Fails if the first request has to wait, which happens only if [`Self::is_leader_write`] is true for it. A
    /// replica that is not the leader rejects writes immediately, regardless of the state of its disk.
    pub(crate) fn handle_requests(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut [QueuedRequest],
    ) -> Result<usize, Blocked> {
        let first = &mut queue[0];
        if self.replica.leading_view().is_none_or(|leading| leading.is_in_final_transfer_stage())
            && self.forward(cx, first)
        {
            return Ok(1);
        }
        if self.is_leader_write(&first.request)
            && let Err(blocked) = first.check_room(&self.writer, cx.storage.wal)
        {
            // A full disk still admits a deletion, because that frees space. Other writes without room wait.
            let bytes = cx.storage.wal.is_full().then(|| deletion_bytes(&first.request)).flatten();
            let bytes = bytes.ok_or(blocked)?;
            let budget = &mut *cx.storage.full_disk_budget;
            if let Err(error) = admit_deletion(cx.storage.wal, &self.writer, budget, cx.clock.now, bytes) {
                cx.respond(first.take_reply_to(), Err(error));
                return Ok(1);
            }
        }
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        let is_leader = self.replica.is_leader();
        if is_leader && matches!(first.request, Request::Write(Write::Append { .. })) {
            return Ok(self.append(cx, queue));
        }
        let reply_to = first.take_reply_to();
        match first.request {
            Request::Write(Write::Append { ref batch, .. }) if let Some(error) = reject_oversized(batch) => {
                cx.respond(reply_to, Err(error));
            }
            Request::Write(_) if !is_leader => self.redirect_to_leader(cx, reply_to),
            Request::Write(Write::OpenSession { key, terms, .. }) => {
                let outcome = self.operation_handler(cx).open_session(key, terms);
                self.conclude_write(cx, reply_to, outcome);
            }
            Request::Write(Write::Operate { operation, principal, .. }) => {
                let waiting_rounds = self.reads.round_count();
                let outcome = self.operation_handler(cx).operate(operation, principal, waiting_rounds);
                self.conclude_write(cx, reply_to, outcome);
            }
            Request::Write(Write::Import { ref entries, .. }) => {
                let outcome = self.import(cx, entries);
                self.conclude_write(cx, reply_to, outcome);
            }
            Request::Read(Read::Records {
                from, to, bytes_max, is_strict, consistency, wait_policy, ..
            }) => {
                let defaults = PendingRead::new(cx.clock.now, reply_to, consistency, wait_policy);
                // Long polls share their responses.
                let is_strict = is_strict && wait_policy.until != Until::FirstRecord;
                let read = PendingRead { from, to, bytes_max: bytes_max as usize, is_strict, ..defaults };
                self.with_reader(cx, |reader| reader.read(read));
            }
            Request::Read(Read::Query { consistency, .. })
                if consistency != ConsistencyLevel::Local
                    && let Some(halt) = self.machine().halt() =>
            {
                cx.respond(reply_to, Err(halt.rejection()));
            }
            Request::Read(Read::Query { consistency, wait_policy, ref query, .. }) => {
                let wait_condition = if wait_policy.until == Until::NonEmptyResult {
                    Until::NonEmptyResult
                } else {
                    Until::Applied
                };
                let defaults = PendingRead::new(cx.clock.now, reply_to, consistency, wait_policy);
                let read = PendingRead { wait_condition, query: Some(query.clone()), ..defaults };
                self.with_reader(cx, |reader| reader.read(read));
            }
            Request::Admin(ref admin) => self.handle_admin(cx, reply_to, admin),
            _ => cx.respond(reply_to, Err(not_for_partition_error())),
        }
        Ok(1)
    }

    /// Handles an administrative request that changes the members or the leader of this partition.
    fn handle_admin(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, admin: &Admin) {
        match *admin {
            Admin::Reconfigure { expected_configuration, ref voters, ref learners, .. } => {
                let voters = voters.clone();
                let learners = learners.clone();
                let change = requested_change(
                    &self.replica,
                    cx.network.addresses,
                    expected_configuration,
                    voters,
                    learners,
                );
                // If the change is rejected, the error has already been sent as the response.
                _ = self.change_members(cx, reply_to, &change);
            }
            Admin::Transfer { to, .. } => self.request_transfer(cx, reply_to, to),
            Admin::Forget { .. } => {
                let is_last_copy = is_last_copy(self.machine(), cx.cluster.catalog);
                if self.recover(cx, reply_to, |recovery| recovery.forget(is_last_copy)) {
                    self.process_effects(cx, AppendSource::None);
                }
            }
            Admin::PrepareRecovery { generation, chosen, .. } => {
                self.recover(cx, reply_to, |recovery| recovery.prepare(generation, chosen));
                self.process_effects(cx, AppendSource::None);
            }
            Admin::Recover { end, prepared, ref retained, .. } => {
                if self
                    .recover(cx, reply_to, |recovery| recovery.recover_as_sole_voter(end, prepared, retained))
                {
                    self.process_effects(cx, AppendSource::None);
                }
            }
            _ => cx.respond(reply_to, Err(not_for_partition_error())),
        }
    }

    /// Forwards a write from a handle in this process that arrived while the leadership was moving. A network client
    /// would retry it by itself. Returns `false` if the request is of another kind, or if this replica knows of no
    /// current or upcoming leader.
    #[cold]
    fn forward(&self, cx: &mut Context<'_>, queued: &mut QueuedRequest) -> bool {
        let may_forward = matches!(&queued.reply_to, ReplyTo::Local(responder, _) if responder.may_forward())
            && matches!(queued.request, Request::Write(_))
            && self.replica.redirect() != Unavailable::NotLeader { hint: None };
        if may_forward && let ReplyTo::Local(responder, _) = queued.take_reply_to() {
            cx.outbox.forward(queued.request.clone(), responder);
        }
        may_forward
    }

    /// Rejects a request that only the leader can handle.
    fn redirect_to_leader(&self, cx: &mut Context<'_>, reply_to: ReplyTo) {
        let mut clients = cx.network.clients();
        let rejection = self.replica.redirect().into();
        let error = request_error(&self.replica, &self.repairer, &clients, rejection, None);
        clients.respond(reply_to, Err(error));
    }

    // --- writes ---------------------------------------------------------------------------------------------

    /// On a leader, proposes the appends at the front of `queue` as one batch, and returns how many it consumed.
    #[inline]
    fn append(&mut self, cx: &mut Context<'_>, queue: &mut [QueuedRequest]) -> usize {
        let mut appender = Appender {
            id: self.id,
            replica: &mut self.replica,
            writer: &mut self.writer,
            applier: &mut self.applier,
            log: PartitionWal::new(cx.storage.wal, cx.outbox, cx.cluster.tag, self.id),
            clients: cx.network.clients(),
            granted_tokens: cx.cluster.granted_tokens,
            catalog: cx.cluster.catalog,
            effects: &mut cx.scratch.effects,
            clock: cx.clock,
        };
        let AppendBatch { consumed, unanswered } = appender.append(queue);
        if let Some((requests, outcome)) = unanswered {
            for request in &mut queue[requests] {
                self.conclude_write(cx, request.take_reply_to(), outcome.clone());
            }
        }
        self.process_effects(cx, AppendSource::None);
        consumed
    }

    fn operation_handler<'a>(&'a mut self, cx: &'a mut Context<'_>) -> OperationHandler<'a> {
        OperationHandler {
            id: self.id,
            replica: &mut self.replica,
            writer: &self.writer,
            wal: cx.storage.wal,
            full_disk_budget: cx.storage.full_disk_budget,
            cluster: cx.cluster,
            liveness: cx.network.liveness,
            effects: &mut cx.scratch.effects,
            clock: cx.clock,
        }
    }

    /// Proposes and writes the entries from a backup, up to the first one that is rejected.
    fn import(&mut self, cx: &mut Context<'_>, entries: &Bytes) -> WriteOutcome {
        for entry in record::records(entries) {
            let Ok((_, header, payload)) = entry else { return WriteOutcome::Failed(RequestError::Checksum) };
            match self.operation_handler(cx).import(&header, payload) {
                Ok(Some(ref meta)) => {
                    let payload = &entries.slice_ref(payload);
                    self.process_effects(cx, AppendSource::Proposal { meta, payload });
                }
                Ok(None) => {}
                Err(rejection) => return WriteOutcome::Rejected(rejection, None),
            }
        }
        WriteOutcome::Admitted(AwaitedReply::Bounds)
    }

    /// Responds to a write request, or hands it to the part in which it waits for its response.
    fn conclude_write(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, outcome: WriteOutcome) {
        let now = cx.clock.now;
        let round_waiter = match outcome {
            WriteOutcome::Proposed(ref meta, awaited_response) => {
                cx.network.clients().record_arrival(now, &reply_to);
                self.applier.await_new(meta.position, Waiter::new(reply_to, awaited_response, now));
                return self.process_effects(cx, AppendSource::Proposal { meta, payload: &Bytes::new() });
            }
            WriteOutcome::Duplicate(position, awaited_response) => {
                self.publisher.raise_high_water(self.replica.watermarks().high_water);
                let waiter = Waiter::new(reply_to, awaited_response, now);
                self.applier.await_existing(&self.replica, position, waiter, &mut cx.apply_ports());
                return self.process_effects(cx, AppendSource::None);
            }
            WriteOutcome::Admitted(awaited_response) => RoundWaiter::Operation(reply_to, awaited_response),
            WriteOutcome::Rejected(rejection, offset) => {
                // This request may have ended a leadership transfer that had timed out.
                self.process_effects(cx, AppendSource::None);
                let error =
                    request_error(&self.replica, &self.repairer, &cx.network.clients(), rejection, offset);
                // A rejection that depends on the log waits until a majority has confirmed this leader, because a newer
                // leader might have accepted the request.
                if !rejection.needs_confirmation() {
                    return cx.respond(reply_to, Err(error));
                }
                RoundWaiter::Rejection(reply_to, error)
            }
            WriteOutcome::FailedIfCommitted(error) => RoundWaiter::Rejection(reply_to, error),
            WriteOutcome::Failed(error) => return cx.respond(reply_to, Err(error)),
        };
        self.with_reader(cx, |reader| reader.await_confirmation(round_waiter));
        // The effects may include an operation's entry, or an entry whose timestamp proves that a session has expired.
        self.process_effects(cx, AppendSource::None);
    }

    /// On a leader, proposes the deletion or the settings that the catalog specifies, unless the log already has them.
    /// A rejection is ignored, because the caller repeats the call until the desired state is
    /// [reached](CatalogProgress::committed_state).
    ///
    /// A partition that was added to an existing log writes its inherited `cursors` before its first settings, and
    /// therefore before any record.
    pub(crate) fn propose_desired_state(
        &mut self,
        cx: &mut Context<'_>,
        desired: &DesiredState,
        cursors: Option<&InitialCursors>,
    ) {
        let proposal = CatalogProgress::of(&self.replica).next_proposal(desired);
        let Some(proposal) = proposal.filter(|_| !self.writer.is_blocked()) else { return };
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        let cursors = cursors.filter(|_| self.replica.awaits_settings() && !desired.deleted);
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

    // --- members --------------------------------------------------------------------------------------------

    /// Proposes a membership change. The response is sent when the new configuration is committed.
    pub(crate) fn change_members(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        change: &MembershipChange,
    ) -> Result<(), ChangeRejected> {
        // A quiesced partition sends no heartbeats of its own, so only the heartbeats between the shards show which
        // peers are reachable.
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        let members = (&*change.voters, &*change.learners);
        let is_node_connected = |node| cx.network.liveness.is_connected(node, self.id);
        let copy_check = self.copies.check_membership_change(
            self.machine(),
            cx.clock.now,
            members,
            cx.cluster.catalog,
            &is_node_connected,
        );
        let result = self.replica.propose_members(cx.clock, change, copy_check, &mut cx.scratch.effects);
        if matches!(result, Err(ChangeRejected::TooFewStateCopies { .. })) {
            self.probe_state_copies(cx);
        }
        match result {
            Ok(position) if position.index <= self.replica.watermarks().high_water => {
                cx.respond(reply_to, Ok(Reply::Admin(AdminReply::Reconfigured { position })));
            }
            Ok(position) => {
                tracing::info!(partition = %self.id, entry = %position.index, voters = ?change.voters, learners = ?change.learners, "membership change proposed");
                self.applier.await_new(position, Waiter::new(reply_to, AwaitedEntry::Members, cx.clock.now));
                self.process_effects(cx, AppendSource::None);
            }
            Err(ref rejected) => {
                let error = change_error(&self.replica, &cx.network.clients(), rejected);
                cx.respond(reply_to, Err(error));
            }
        }
        result.map(drop)
    }

    /// Runs an operator's request to a replica that has lost its quorum or its membership, and responds to it. Returns
    /// whether it has succeeded. The caller executes the protocol's effects.
    fn recover(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        request: impl FnOnce(&mut RecoveryHandler<'_>) -> Response,
    ) -> bool {
        let response =
            request(&mut RecoveryHandler::new(&mut self.replica, cx.clock, &mut cx.scratch.effects));
        let has_succeeded = response.is_ok();
        cx.respond(reply_to, response);
        has_succeeded
    }

    // --- leadership transfers -------------------------------------------------------------------------------

    /// Handles a request to transfer the leadership to `to`, or to the fittest voter if `to` is `None`.
    fn request_transfer(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, to: Option<NodeId>) {
        if let Some(response) = self.transfers.immediate_response(&self.replica, to) {
            return cx.respond(reply_to, response);
        }
        match self.begin_transfer(cx, TransferCause::Requested, to) {
            Ok(()) => self.transfers.add_waiter(reply_to),
            Err(TransferError::NotLeader { .. }) => self.redirect_to_leader(cx, reply_to),
            Err(error) => cx.respond(
                reply_to,
                Err(RequestError::NotTransferred {
                    reason: client_reason(&error),
                    message: error.to_string(),
                }),
            ),
        }
    }

    /// Begins a transfer to `to` or to the fittest voter, or continues the ongoing one.
    pub(crate) fn begin_transfer(
        &mut self,
        cx: &mut Context<'_>,
        cause: TransferCause,
        to: Option<NodeId>,
    ) -> Result<(), TransferError> {
        self.replica.environment_mut().disk = cx.storage.disk;
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        self.replica.transfer(cx.clock, cause, to, &mut cx.scratch.effects)?;
        self.process_effects(cx, AppendSource::None);
        Ok(())
    }

    /// Transfers the leadership if the state machine cannot serve, or has been behind for too long.
    ///
    /// One that is still replaying gets an election timeout, in which the followers report whether theirs are any
    /// better. Any other gets as long as a hung call, because the appends that wait for it lose their results in a
    /// transfer.
    pub(super) fn transfer_if_state_machine_is_unfit(&mut self, cx: &mut Context<'_>) {
        let now = cx.clock.now;
        let is_unfit = match self.replica.environment().machine_fitness {
            Fitness::Unable => true,
            Fitness::Behind if self.machine().is_replaying() => {
                self.fitness.unfit_for(now) >= self.replica.status().election_timeout
            }
            Fitness::Behind => self.fitness.unfit_for(now) >= CALL_STUCK_AFTER,
            _ => false,
        };
        if is_unfit && self.replica.is_leader() && !self.transfers.is_backing_off(now) {
            // The next tick tries again after a rejection.
            _ = self.begin_transfer(cx, TransferCause::StateMachine, None);
        }
    }

    /// Transfers the leadership of a tiered partition if this node has lost its access to the bucket.
    ///
    /// A follower counts as fit until it reports otherwise, which it cannot do right after a restart or an election. So
    /// a successor must have looked fit for as long as a report lasts.
    pub(super) fn transfer_if_bucket_is_lost(&mut self, cx: &mut Context<'_>) {
        if !self.replica.environment().is_missing_bucket {
            return;
        }
        let now = cx.clock.now;
        let has_successor = cx.cluster.bucket_access == BucketAccess::Lost
            && self.replica.leading_view().is_some_and(|leading| {
                leading.transfer_target(cx.clock, TransferCause::NoBucket, &|_| true).is_some()
            });
        let is_due =
            self.fitness.observe_successor(has_successor, now) >= FitnessReports::lifetime(&self.replica);
        if is_due && !self.transfers.is_backing_off(now) {
            _ = self.begin_transfer(cx, TransferCause::NoBucket, None);
        }
    }
}
