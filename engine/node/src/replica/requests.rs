//! Dispatches client requests at a replica, and handles membership changes and leadership transfers. Appends and
//! operations are in `is_write`, and reads are in `reads`.

use super::backpressure::Blocked;
use super::log_writer::AppendSource;
use super::recovery::RecoveryHandler;
use super::stall::CoreStall;
use super::transfer::{WAITING_MAX, client_reason};
use super::writes::reject_oversized;
use super::{AwaitedEntry, Context, PartitionReplica, Waiter, deletions, state_copies};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::request::{
    Admin, AdminReply, ConsistencyLevel, InvalidReason, Operation, Read, Reply, Request, RequestError, Until,
    Write,
};
use crate::services::PendingRead;
use tidelog_consensus::{ChangeRejected, MembershipChange, TransferError};
use tidelog_metadata::Command;
use tidelog_protocol::COALESCED_RECORD_BYTES_MAX;
use tidelog_types::{Index, NodeId};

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
        self.replica.status().awaits_settings && self.replica.is_leader()
    }

    /// Whether a state machine produces a result for each entry, on this node or on another.
    #[inline]
    pub(super) fn partition_has_machine(&self) -> bool {
        self.applier.machine().is_some() || self.replica.status().environment.is_log_only
    }

    /// The number of appends that are guaranteed to get the same admission decision here. A client's coalesced appends
    /// must be split into single appends if there are more.
    #[inline]
    pub(crate) fn coalesced_appends_max(&self) -> usize {
        let settings = self.replica.log().newest_state().settings();
        let has_limit = settings.quota_bytes.is_some()
            || (settings.record_bytes_max as usize) < COALESCED_RECORD_BYTES_MAX;
        if (self.partition_has_machine() || has_limit) && self.replica.is_leader() {
            0
        } else {
            self.replica.remaining_append_capacity(self.applier.waiting_count())
        }
    }

    /// Handles the first request of `queue` and, if it is an append, the batch of appends that it begins. Returns the
    /// number of requests handled, which is at least 1.
    ///
    /// # Errors
    /// Fails if the first request has to wait, which happens only if [`Self::writes`] is true for it. A replica that is
    /// not the leader rejects writes immediately, regardless of the state of its disk.
    pub(crate) fn handle_requests(
        &mut self,
        cx: &mut Context<'_>,
        queue: &mut [QueuedRequest],
    ) -> Result<usize, Blocked> {
        let first = &mut queue[0];
        if self.is_leader_write(&first.request)
            && let Err(blocked) = first.check_room(&self.writer, cx.wal)
        {
            let bytes = cx.wal.is_full().then(|| deletions::deletion_bytes(&first.request)).flatten();
            if let Err(error) = deletions::admit(cx, &self.writer, bytes.ok_or(blocked)?) {
                cx.respond(first.take_reply_to(), Err(error));
                return Ok(1);
            }
        }
        self.heartbeats().refresh(cx.liveness, cx.clock);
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
                self.open_session(cx, reply_to, key, terms)
            }
            Request::Write(Write::Operate { operation, principal, .. }) => {
                self.handle_operation(cx, reply_to, operation, principal)
            }
            Request::Write(Write::Import { ref entries, .. }) => self.import(cx, reply_to, entries),
            Request::Read(Read::Records { from, to, bytes_max, consistency, wait_policy, .. }) => {
                let defaults = PendingRead::new(cx.clock.now, reply_to, consistency, wait_policy);
                let read = PendingRead { from, to, bytes_max: bytes_max as usize, ..defaults };
                self.with_reader(cx, |reader, cx| reader.read(cx, read));
            }
            Request::Read(Read::Query { consistency, .. })
                if consistency != ConsistencyLevel::Local
                    && let Some(stall) = self.stall() =>
            {
                cx.respond(reply_to, Err(stall.rejection()));
            }
            Request::Read(Read::Query { consistency, wait_policy, ref query, .. }) => {
                let awaits = if wait_policy.until == Until::NonEmptyResult {
                    Until::NonEmptyResult
                } else {
                    Until::Applied
                };
                let defaults = PendingRead::new(cx.clock.now, reply_to, consistency, wait_policy);
                let read = PendingRead { wait_condition: awaits, query: Some(query.clone()), ..defaults };
                self.with_reader(cx, |reader, cx| reader.read(cx, read));
            }
            Request::Admin(Admin::Reconfigure {
                expected_configuration: expect,
                ref voters,
                ref learners,
                ..
            }) => {
                self.reconfigure(cx, reply_to, expect, voters.clone(), learners.clone());
            }
            Request::Admin(Admin::Transfer { to, .. }) => self.request_transfer(cx, reply_to, to),
            Request::Admin(Admin::Forget { .. }) => {
                let is_last_copy = state_copies::is_last_copy(self, cx.catalog);
                if RecoveryHandler::of(&mut self.replica).forget(cx, reply_to, is_last_copy) {
                    self.process_effects(cx, AppendSource::None);
                }
            }
            Request::Admin(Admin::PrepareRecovery { generation, chosen, .. }) => {
                RecoveryHandler::of(&mut self.replica).prepare(cx, reply_to, generation, chosen);
                self.process_effects(cx, AppendSource::None);
            }
            Request::Admin(Admin::Recover { end, prepared, retained: ref retained_nodes, .. }) => {
                if RecoveryHandler::of(&mut self.replica).recover_as_sole_voter(
                    cx,
                    reply_to,
                    end,
                    prepared,
                    retained_nodes,
                ) {
                    self.process_effects(cx, AppendSource::None);
                }
            }
            // The shard handles all other requests itself.
            _ => {
                cx.respond(
                    reply_to,
                    Err(RequestError::invalid(InvalidReason::Other, "not a request to a log")),
                );
            }
        }
        Ok(1)
    }

    /// Returns the error for a command of the consistent core that must be rejected. A stalled leader accepts only the
    /// command that skips its failed entry, and no other leader accepts a skip.
    pub(crate) fn command_rejection(&self, command: &Command) -> Option<RequestError> {
        match (self.stall(), command) {
            _ if !self.replica.is_leader() => None,
            (Some(stall), Command::Skip(index)) if stall.index() == *index => None,
            (_, Command::Skip(index)) => Some(RequestError::invalid(
                InvalidReason::NotPermitted,
                format!(
                    "the leader of the consistent core has not failed at entry {index}: see `tidelog status`"
                ),
            )),
            (stall, _) => stall.map(CoreStall::rejection),
        }
    }

    // --- members --------------------------------------------------------------------------------------------

    /// Handles a request to change the membership. All members must be on known nodes.
    fn reconfigure(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        expect: Index,
        voters: Vec<NodeId>,
        learners: Vec<NodeId>,
    ) {
        let current = self.replica.configuration();
        let new_nodes = voters.iter().chain(&learners).filter(|node| current.member(**node).is_none());
        let joined_nodes = new_nodes.filter_map(|node| cx.addresses.joined_node(*node)).collect();
        // If the change is rejected, the error has already been sent as the response.
        _ = self.change_members(
            cx,
            reply_to,
            &MembershipChange {
                expected_index: expect,
                voters,
                learners,
                joined_nodes,
                always_append: false,
            },
        );
    }

    /// Proposes a membership change. The response is sent when the new configuration is committed.
    pub(crate) fn change_members(
        &mut self,
        cx: &mut Context<'_>,
        reply_to: ReplyTo,
        change: &MembershipChange,
    ) -> Result<(), ChangeRejected> {
        // The peers of a quiesced partition are in contact only through shard heartbeats.
        self.heartbeats().refresh(cx.liveness, cx.clock);
        let (members, connected) =
            ((&*change.voters, &*change.learners), |node| cx.liveness.is_connected(node, self.id));
        let copy_check =
            state_copies::check_membership_change(self, cx.clock.now, members, cx.catalog, &connected);
        let result = self.replica.propose_members(cx.clock, change, copy_check, &mut cx.scratch.effects);
        if matches!(result, Err(ChangeRejected::TooFewStateCopies { .. })) {
            state_copies::probe(self, cx);
        }
        match result {
            Ok(position) if position.index <= self.replica.watermarks().high_water => {
                cx.respond(reply_to, Ok(Reply::Admin(AdminReply::Reconfigured { position })));
            }
            Ok(position) => {
                tracing::info!(partition = %self.id, entry = %position.index, voters = ?change.voters, learners = ?change.learners, "membership change proposed");
                self.applier.await_new(
                    position,
                    Waiter { reply_to, kind: AwaitedEntry::Members, request_count: 1, since: cx.clock.now },
                );
                self.process_effects(cx, AppendSource::None);
            }
            Err(ChangeRejected::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond(reply_to, Err(error));
            }
            Err(ref rejected) => {
                let (current, is_retryable) =
                    (self.replica.log().configured_at().index, rejected.is_retryable());
                cx.respond(
                    reply_to,
                    Err(RequestError::MembersUnchanged {
                        current,
                        retryable: is_retryable,
                        reason: rejected.to_string(),
                    }),
                );
            }
        }
        result.map(drop)
    }

    // --- leadership transfers -------------------------------------------------------------------------------

    /// Handles a request to transfer the leadership to `to`, or to the most suitable voter if `to` is `None`.
    fn request_transfer(&mut self, cx: &mut Context<'_>, reply_to: ReplyTo, to: Option<NodeId>) {
        let (leader, generation) = (self.replica.leader(), self.replica.generation());
        if let Some(leader) = leader.filter(|node| self.replica.is_leader() && to == Some(*node)) {
            return cx.respond(reply_to, Ok(Reply::Admin(AdminReply::Transferred { leader, generation })));
        }
        if self.transfers.waiter_count() >= WAITING_MAX {
            return cx.respond(reply_to, Err(RequestError::busy(RETRY_AFTER)));
        }
        match self.begin_transfer(cx, to) {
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

    /// Begins a transfer, or continues the ongoing one.
    pub(crate) fn begin_transfer(
        &mut self,
        cx: &mut Context<'_>,
        to: Option<NodeId>,
    ) -> Result<(), TransferError> {
        let previous_target = self.replica.status().transferring_to;
        self.replica.environment_mut().disk = cx.disk;
        self.heartbeats().refresh(cx.liveness, cx.clock);
        let to = self.replica.transfer(cx.clock, to, &mut cx.scratch.effects)?;
        if previous_target.is_none() {
            self.transfers.begin(cx, &self.replica, to);
        }
        self.process_effects(cx, AppendSource::None);
        Ok(())
    }

    /// Transfers the leadership if the state machine cannot serve. The target is the next voter in ID order, so that
    /// all voters are tried round-robin. No append is accepted in the meantime, so it is no obstacle if the target's
    /// disk has stalled earlier.
    pub(super) fn transfer_if_stalled(&mut self, cx: &mut Context<'_>) {
        if self.replica.is_leader() && self.applier.should_transfer_leadership(&self.replica, cx.clock.now) {
            let local_node = self.replica.member().node;
            let mut voters = self.replica.configuration().voters().to_vec();
            voters.sort_by_key(|node| (*node <= local_node, *node));
            // If every target is rejected, the transfer is retried later.
            _ = voters.into_iter().find(|to| *to != local_node && self.begin_transfer(cx, Some(*to)).is_ok());
        }
    }
}
