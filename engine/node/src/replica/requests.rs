//! A replica's side of clients' requests. This file passes them on, and handles changes of the members and leadership
//! transfers. Appends and operations are in `writes`, and reads are in `reads`.

use super::log_writer::AppendSource;
use super::queued::Blocked;
use super::recovery::RecoveryHandler;
use super::stall::CoreStall;
use super::transfer::{WAITING_MAX, reason};
use super::writes::oversized;
use super::{AwaitedEntry, Context, PartitionReplica, Waiter, copies, deletions};
use crate::mailbox::inbox::RETRY_AFTER;
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::request::{
    Admin, AdminReply, InvalidReason, Level, Operation, Read, Reply, Request, RequestError, Until, Write,
};
use crate::services::PendingRead;
use tidelog_consensus::{Change, ChangeRefused, NoTransfer};
use tidelog_metadata::Command;
use tidelog_protocol::RUN_RECORD_BYTES_MAX;
use tidelog_types::{Index, NodeId};

impl PartitionReplica {
    /// Whether a request writes to the log of a leader. Only such a request may have to wait for room in the WAL.
    pub(crate) fn writes(&self, request: &Request) -> bool {
        let writes = match request {
            Request::Write(Write::Append { .. } | Write::OpenSession { .. } | Write::Import { .. }) => true,
            Request::Write(Write::Operate { operation, .. }) => *operation != Operation::Describe,
            _ => false,
        };
        writes && self.replica.is_leader()
    }

    /// Whether this is the leader of a created partition whose log has no settings yet. It must get no write.
    pub(crate) fn lacks_settings(&self) -> bool {
        self.replica.status().lacks_settings && self.replica.is_leader()
    }

    /// Whether a state machine answers each entry, on this node or on another.
    #[inline]
    pub(super) fn feeds_machine(&self) -> bool {
        self.applier.machine().is_some() || self.replica.status().environment.is_plain
    }

    /// The number of appends that all get the same answer here. Beyond it, a client's run must come as single appends.
    #[inline]
    pub(crate) fn appends_judged_alike(&self) -> usize {
        let settings = self.replica.log().newest_state().settings();
        let has_limit =
            settings.quota_bytes.is_some() || (settings.record_bytes_max as usize) < RUN_RECORD_BYTES_MAX;
        if (self.feeds_machine() || has_limit) && self.replica.is_leader() {
            0
        } else {
            self.replica.room_beside(self.applier.waiting())
        }
    }

    /// Handles the first request of `line`, and with an append the run of appends that it begins. Returns the number of
    /// handled requests, which is at least 1.
    ///
    /// # Errors
    /// If the first request has to wait, which happens only to one that [`Self::writes`]. A replica that does not lead
    /// refuses writes at once, whatever the state of its disk.
    pub(crate) fn request(
        &mut self,
        cx: &mut Context<'_>,
        line: &mut [QueuedRequest],
    ) -> Result<usize, Blocked> {
        let first = &mut line[0];
        if self.writes(&first.request)
            && let Err(blocked) = first.check_room(&self.writer, cx.wal)
        {
            let bytes = cx.wal.is_full().then(|| deletions::deletion_bytes(&first.request)).flatten();
            if let Err(error) = deletions::admit(cx, &self.writer, bytes.ok_or(blocked)?) {
                cx.respond(first.take_origin(), Err(error));
                return Ok(1);
            }
        }
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        let leads = self.replica.is_leader();
        if leads && matches!(first.request, Request::Write(Write::Append { .. })) {
            return Ok(self.append(cx, line));
        }
        let origin = first.take_origin();
        match first.request {
            Request::Write(Write::Append { ref batch, .. }) if let Some(error) = oversized(batch) => {
                cx.respond(origin, Err(error));
            }
            Request::Write(_) if !leads => self.redirect_to_leader(cx, origin),
            Request::Write(Write::OpenSession { key, terms, .. }) => {
                self.open_session(cx, origin, key, terms)
            }
            Request::Write(Write::Operate { operation, by, .. }) => self.operate(cx, origin, operation, by),
            Request::Write(Write::Import { ref entries, .. }) => self.import(cx, origin, entries),
            Request::Read(Read::Records { from, to, bytes_max, level, wait_policy, .. }) => {
                let whole = PendingRead::new(cx.clock.now, origin, level, wait_policy);
                let wanted = PendingRead { from, to, bytes_max: bytes_max as usize, ..whole };
                self.with_reader(cx, |reader, cx| reader.read(cx, wanted));
            }
            Request::Read(Read::Query { level, .. })
                if level != Level::Local
                    && let Some(stall) = self.stall() =>
            {
                cx.respond(origin, Err(stall.refusal()));
            }
            Request::Read(Read::Query { level, wait_policy, ref query, .. }) => {
                let awaits =
                    if wait_policy.until == Until::Answered { Until::Answered } else { Until::Applied };
                let whole = PendingRead::new(cx.clock.now, origin, level, wait_policy);
                let wanted = PendingRead { awaits, query: Some(query.clone()), ..whole };
                self.with_reader(cx, |reader, cx| reader.read(cx, wanted));
            }
            Request::Admin(Admin::Reconfigure { expect, ref voters, ref learners, .. }) => {
                self.reconfigure(cx, origin, expect, voters.clone(), learners.clone());
            }
            Request::Admin(Admin::Transfer { to, .. }) => self.ask_transfer(cx, origin, to),
            Request::Admin(Admin::Forget { .. }) => {
                let is_last_copy = copies::is_last(self, cx.catalog);
                if RecoveryHandler::of(&mut self.replica).forget(cx, origin, is_last_copy) {
                    self.settle(cx, AppendSource::None);
                }
            }
            Request::Admin(Admin::PrepareRecovery { generation, chosen, .. }) => {
                RecoveryHandler::of(&mut self.replica).prepare(cx, origin, generation, chosen);
                self.settle(cx, AppendSource::None);
            }
            Request::Admin(Admin::Recover { end, prepared, ref kept, .. }) => {
                if RecoveryHandler::of(&mut self.replica).recover_alone(cx, origin, end, prepared, kept) {
                    self.settle(cx, AppendSource::None);
                }
            }
            // The shard answers all others itself.
            _ => {
                cx.respond(
                    origin,
                    Err(RequestError::invalid(InvalidReason::Other, "not a request to a log")),
                );
            }
        }
        Ok(1)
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
            (stall, _) => stall.map(CoreStall::refusal),
        }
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
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        let (members, connected) =
            ((&*change.voters, &*change.learners), |node| cx.liveness.is_connected(node, self.id));
        let copies = copies::check(self, cx.clock.now, members, cx.catalog, &connected);
        let changed = self.replica.propose_members(cx.clock, change, copies, &mut cx.scratch.effects);
        if matches!(changed, Err(ChangeRefused::Copies { .. })) {
            copies::ask(self, cx);
        }
        match changed {
            Ok(position) if position.index <= self.replica.marks().high_water => {
                cx.respond(origin, Ok(Reply::Admin(AdminReply::Reconfigured { position })));
            }
            Ok(position) => {
                tracing::info!(partition = %self.id, entry = %position.index, voters = ?change.voters, learners = ?change.learners, "the members change");
                self.applier.await_new(
                    position,
                    Waiter { origin, asked: AwaitedEntry::Members, requests: 1, since: cx.clock.now },
                );
                self.settle(cx, AppendSource::None);
            }
            Err(ChangeRefused::NotLeader { hint }) => {
                let error = cx.not_leader(self.id, hint);
                cx.respond(origin, Err(error));
            }
            Err(ref refused) => {
                let (current, again) = (self.replica.log().configured_at().index, refused.is_retryable());
                cx.respond(
                    origin,
                    Err(RequestError::MembersUnchanged { current, again, why: refused.to_string() }),
                );
            }
        }
        changed.map(drop)
    }

    // --- leadership transfers -------------------------------------------------------------------------------

    /// Handles a request to transfer the leadership to `to`, or to the best-placed voter if `to` is `None`.
    fn ask_transfer(&mut self, cx: &mut Context<'_>, origin: Origin, to: Option<NodeId>) {
        let (leader, generation) = (self.replica.leader(), self.replica.generation());
        if let Some(leader) = leader.filter(|node| self.replica.is_leader() && to == Some(*node)) {
            return cx.respond(origin, Ok(Reply::Admin(AdminReply::Transferred { leader, generation })));
        }
        if self.transfers.waiting() >= WAITING_MAX {
            return cx.respond(origin, Err(RequestError::busy(RETRY_AFTER)));
        }
        match self.begin_transfer(cx, to) {
            Ok(()) => self.transfers.wait(origin),
            Err(NoTransfer::NotLeader { .. }) => self.redirect_to_leader(cx, origin),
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
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        let to = self.replica.transfer(cx.clock, to, &mut cx.scratch.effects)?;
        if before.is_none() {
            self.transfers.begin(cx, &self.replica, to);
        }
        self.settle(cx, AppendSource::None);
        Ok(())
    }

    /// Transfers the leadership if the state machine cannot serve. The next voter in the order of ids gets it, so that each
    /// voter has a turn. No append is taken meanwhile, so a disk that has stalled earlier is no obstacle.
    pub(super) fn transfer_if_stalled(&mut self, cx: &mut Context<'_>) {
        if self.replica.is_leader() && self.applier.wants_transfer(&self.replica, cx.clock.now) {
            let own = self.replica.member().node;
            let mut voters = self.replica.configuration().voters().to_vec();
            voters.sort_by_key(|node| (*node <= own, *node));
            // If all are refused, the transfer is tried again.
            _ = voters.into_iter().find(|to| *to != own && self.begin_transfer(cx, Some(*to)).is_ok());
        }
    }
}
