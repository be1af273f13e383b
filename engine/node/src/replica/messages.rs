//! Routes the messages of peers to the parts of a replica, and lets the parts send their own.
//!
//! Received entries are written to the WAL's growing batch. To *step* the protocol is to pass a message to the Raft
//! state machine, which returns *effects* to execute.

use super::PartitionReplica;
use super::apply::Machine;
use super::context::Context;
use super::members::{FitnessReports, StateCopies, local_copy, nodes_to_ask_about_removal};
use super::ports::{Peers, ReceivedSnapshotMessage};
use super::repair::{RepairHandler, RepairOutcome};
use super::replication::{EntrySender, Heartbeats, count_for_full_disk, split_append};
use super::write::AppendSource;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::model::transport::{LeaderWatermarks, PeerBody, PeerMessage, SnapshotMessage, StateCopy};
use crate::request::Request;
use bytes::Bytes;
use tidelog_consensus::{
    Append, Entries, ImmediateMessage, Input, Member, Message, Observation, RepairMessage, TransferCause,
};
use tidelog_metadata::PartitionMap;
use tidelog_types::{AppendOptions, Index, Monotonic, NodeId, PartitionId};
use tidelog_wal::RecordRange;

impl PartitionReplica {
    // --- receiving ------------------------------------------------------------------------------------------

    /// Handles a peer's message that is addressed to this replica. Returns `false` if it did not fit into the growing
    /// batch. `message` is then the remainder, which the caller must pass in again later.
    pub(crate) fn on_message(
        &mut self,
        cx: &mut Context<'_>,
        from: NodeId,
        message: &mut PeerMessage,
    ) -> bool {
        let from = Member { node: from, added_at: message.replicas.from };
        let body = &mut message.message;
        if !matches!(body, PeerBody::Raft(_) | PeerBody::Repair(_)) {
            self.on_non_log_message(cx, from, body, message.records.pop().unwrap_or_default());
            return true;
        }
        self.replica.environment_mut().disk = cx.storage.disk;
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        if self.replica.is_leader() {
            self.replica.environment_mut().next_shard_heartbeat = cx.network.liveness.next_number();
        }
        let malformed_count_before = self.replica.status().malformed_messages;
        let is_fully_handled =
            match (message.records.last_mut().filter(|records| !records.is_empty()), &*body) {
                (Some(records), _) => self.on_records(cx, from, body, records),
                (None, PeerBody::Raft(raft_message)) => {
                    self.replica.step(
                        cx.clock,
                        from,
                        raft_message.clone(),
                        Entries::default(),
                        &mut cx.scratch.effects,
                    );
                    self.process_effects(cx, AppendSource::None);
                    true
                }
                (None, _) => self.on_records(cx, from, body, &mut Bytes::new()),
            };
        if self.replica.status().malformed_messages > malformed_count_before {
            self.report_malformed(cx, from.node);
        }
        is_fully_handled
    }

    fn report_malformed(&self, cx: &mut Context<'_>, from: NodeId) {
        let reason = self.replica.status().malformed_reason;
        tracing::warn!(partition = %self.id, %from, reason, "dropped a peer message that violates the protocol");
        cx.outbox.report_violation(from, self.id, reason);
    }

    /// Handles a message that is not about the log.
    fn on_non_log_message(&mut self, cx: &mut Context<'_>, from: Member, body: &PeerBody, bytes: Bytes) {
        match *body {
            PeerBody::Snapshot(message) => {
                if let SnapshotMessage::Fetch { committed, .. } = message {
                    self.handle(cx, Input::Committed(from, committed));
                    // A state on disk has applied only committed entries, and no snapshot of it can be taken until the
                    // log knows that again.
                    if let Some(applied) = self.applier.machine().and_then(Machine::unverified_position) {
                        self.handle(cx, Input::Committed(from, applied));
                    }
                }
                // `Snapshots::handle_incoming` takes the message during the housekeeping.
                cx.outbox.push_snapshot_message(ReceivedSnapshotMessage {
                    partition: self.id,
                    from,
                    message,
                    bytes,
                });
            }
            PeerBody::Copy { requested_at, copy: None } => {
                let response =
                    PeerBody::Copy { requested_at, copy: Some(local_copy(self.machine(), cx.clock.now)) };
                cx.network.peers().send(&self.replica, from, response, Default::default());
            }
            PeerBody::Copy { requested_at, copy: Some(copy) } => {
                self.on_state_copy(cx, from, requested_at, copy)
            }
            PeerBody::Fitness(fitness) if self.replica.configuration().contains(from) => {
                let lifetime = FitnessReports::lifetime(&self.replica);
                self.replica.observe(cx.clock.now, Observation::PeerFitness(from.node, fitness, lifetime));
            }
            PeerBody::Command => {
                if let Some(command) = self.machine().accept_forwarded_command(from.node, &bytes) {
                    // If there is no room, the sender retries.
                    let append = Request::append(self.id, AppendOptions::new(), command.encode().into());
                    _ = self.handle_requests(cx, &mut [QueuedRequest::new(ReplyTo::Node, self.id, append)]);
                }
            }
            PeerBody::Fitness(_)
            | PeerBody::Raft(_)
            | PeerBody::Repair(_)
            | PeerBody::Deleted { .. }
            | PeerBody::Link { .. } => {}
        }
    }

    /// Verifies the records of a message, and handles it. Returns `false` if only a part fit; `body` and `records` are
    /// then the remainder.
    fn on_records(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &mut PeerBody,
        records: &mut Bytes,
    ) -> bool {
        let mut headers = cx.scratch.headers.take().unwrap_or_default();
        let entries = headers.verify(self.machine(), cx.cluster.tag, from.node, body, records);
        let is_fully_handled = entries.is_none_or(|entries| {
            let has_no_space = cx.storage.wal.is_full() && !entries.metas.is_empty();
            match body {
                // A corrupt consistent core would never apply the deletion that frees a full disk, so its repairs are
                // always accepted. Other repairs would exhaust the space that is reserved for such deletions.
                PeerBody::Repair(repair) if !has_no_space || self.id == PartitionId::CORE => {
                    self.on_repair(cx, from, repair, records, entries)
                }
                PeerBody::Raft(message) if !has_no_space => {
                    self.step_within_batch(cx, from, message, records, entries)
                }
                PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))) => {
                    self.step_on_full_disk(cx, from, append.clone(), records, entries);
                    true
                }
                _ => true,
            }
        });
        cx.scratch.headers = Some(headers);
        is_fully_handled
    }

    /// Steps the protocol with as many entries as fit into the growing batch. If some remain, returns `false` and turns
    /// `message` and `records` into an append of the remainder.
    fn step_within_batch(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        message: &mut Message,
        records: &mut Bytes,
        entries: Entries<'_>,
    ) -> bool {
        let (count, bytes) = self.writer.room_for(entries.metas, cx.storage.wal.room());
        if count == entries.metas.len() {
            self.step(cx, from, message.clone(), records, entries);
            return true;
        }
        let Message::Immediate(ImmediateMessage::Append(append)) = message else { return true };
        let metas = &entries.metas[..count];
        if let Some((append, records)) = split_append(append, records, metas, bytes) {
            let message = Message::Immediate(ImmediateMessage::Append(append));
            self.step(cx, from, message, &records, Entries { metas, ..entries });
        }
        false
    }

    /// Steps the protocol with the leading entries for which a full disk still has space.
    fn step_on_full_disk(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        append: Append,
        records: &Bytes,
        entries: Entries<'_>,
    ) {
        let retention = (&self.retainer, self.retention_view());
        let room = cx.storage.wal.room_to_log_start();
        let count = count_for_full_disk(retention, &append, records, entries.metas, room);
        if count > 0 && !self.writer.is_blocked() {
            let metas = &entries.metas[..count];
            let records = records.slice(..metas.iter().map(|meta| meta.record_bytes as usize).sum::<usize>());
            let message =
                Message::Immediate(ImmediateMessage::Append(Append { count: count as u64, ..append }));
            self.step(cx, from, message, &records, Entries { metas, ..entries });
        }
    }

    /// Passes a message to the protocol, and executes the effects, which may write `records` to the log.
    #[inline]
    fn step(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        message: Message,
        records: &Bytes,
        entries: Entries<'_>,
    ) {
        let metas = entries.metas;
        cx.network.batch_delay.record_appends(u32::try_from(metas.len()).unwrap_or(u32::MAX));
        self.replica.step(cx.clock, from, message, entries, &mut cx.scratch.effects);
        self.process_effects(cx, AppendSource::Message { records, metas });
    }

    // --- replication ----------------------------------------------------------------------------------------

    /// See [`EntrySender::replicate`].
    #[inline]
    pub(crate) fn replicate(&mut self, cx: &mut Context<'_>, leader_first: bool) -> Option<Index> {
        let mut sender = EntrySender {
            id: self.id,
            replicator: &mut self.replicator,
            replica: &mut self.replica,
            applier: &self.applier,
            log: cx.storage.reader(),
            peers: Peers::new(cx.network.transport),
            clock: cx.clock,
            cluster_tag: cx.cluster.tag,
            may_read: self.read_retry_at.is_none(),
        };
        let last_readable = sender.replicate(cx.network.liveness, leader_first);
        if self.replica.is_leader() {
            self.heartbeats().send_commit_notices(cx.network.liveness, &*cx.network.transport, cx.clock.now);
        } else if self.reads.parked_count() > 0
            || self.applier.machine().is_some()
            || self.publisher.is_watched()
        {
            self.heartbeats().subscribe_to_commits(cx.network.liveness, cx.clock.now);
        }
        last_readable
    }

    /// Handles a completed disk read for a peer.
    pub(crate) fn on_peer_read(&mut self, peer: NodeId, range: Option<RecordRange>) {
        self.replicator.on_read(peer, range);
    }

    // --- repair ---------------------------------------------------------------------------------------------

    /// Allocates the repairer if the replica has none yet, so call this only when there is something to repair.
    pub(super) fn repair_handler<'a>(&'a mut self, cx: &'a mut Context<'_>) -> RepairHandler<'a> {
        RepairHandler {
            id: self.id,
            repairer: &mut self.repairer,
            machine: self.applier.progress(&self.replica),
            replica: &mut self.replica,
            log: cx.storage.reader(),
            peers: cx.network.peers(),
            effects: &mut cx.scratch.effects,
            clock: cx.clock,
            cluster_tag: cx.cluster.tag,
        }
    }

    /// Requests the current corrupt range from a peer, unless a request is outstanding.
    #[inline]
    pub(crate) fn poll_repair(&mut self, cx: &mut Context<'_>) {
        if self.repairer.allocated().map_or(self.is_corrupt(), |repairer| !repairer.is_idle(&self.replica)) {
            if self.repair_handler(cx).give_up_torn_tail() {
                self.process_effects(cx, AppendSource::None);
            }
            self.repair_handler(cx).fetch_entries();
        }
    }

    /// Handles a peer's repair request or response. `entries` describes the verified records of the message. Returns
    /// `false` if the growing batch has no room for them.
    fn on_repair(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        message: &RepairMessage,
        records: &Bytes,
        entries: Entries<'_>,
    ) -> bool {
        let (count, bytes) = self.writer.room_for(entries.metas, cx.storage.wal.room_to_log_start());
        let metas = &entries.metas[..count];
        match self.repair_handler(cx).on_message(from, message, entries, metas) {
            RepairOutcome::Done => {}
            RepairOutcome::Stepped => self.process_effects(cx, AppendSource::None),
            RepairOutcome::Repaired => {
                self.process_effects(cx, AppendSource::Message { records: &records.slice(..bytes), metas });
            }
            RepairOutcome::NoRoom => return false,
        }
        true
    }

    // --- members --------------------------------------------------------------------------------------------

    /// Asks other nodes whether this leaderless replica was removed while it was offline.
    pub(crate) fn query_non_members(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        let nodes = nodes_to_ask_about_removal(&self.replica, cx.network.liveness, cx.network.addresses, map);
        self.handle(cx, Input::QueryNonMembers(&nodes));
    }

    pub(crate) fn state_copies(&self) -> &StateCopies {
        &self.copies
    }

    /// See [`StateCopies::probe`].
    pub(crate) fn probe_state_copies(&mut self, cx: &mut Context<'_>) {
        self.copies.probe(&self.replica, &mut cx.network.peers(), cx.clock.now);
    }

    /// Handles a member's report about its copy of the state machine's state. A log-only leader, whose node does not
    /// run the state machine, transfers its leadership to a member with a usable copy.
    fn on_state_copy(&mut self, cx: &mut Context<'_>, from: Member, probed_at: Monotonic, copy: StateCopy) {
        if !self.copies.on_response(&self.replica, (from, probed_at, copy), cx.clock.now) {
            return;
        }
        let is_better_copy = self.replica.environment().is_log_only && matches!(copy, StateCopy::Usable(_));
        if is_better_copy && !self.transfers.is_backing_off(cx.clock.now) {
            // The next response tries again after a rejection.
            _ = self.begin_transfer(cx, TransferCause::LogOnly, Some(from.node));
        }
    }

    // --- shard heartbeats -----------------------------------------------------------------------------------

    pub(crate) fn heartbeats(&mut self) -> Heartbeats<'_> {
        self.replicator.heartbeats(self.id, &mut self.replica)
    }

    /// Handles the watermarks that a leader has attached to a shard heartbeat, or a follower's subscription to them.
    pub(crate) fn on_leader_watermarks(
        &mut self,
        cx: &mut Context<'_>,
        leader: NodeId,
        marks: &LeaderWatermarks,
    ) {
        if marks.is_subscription() {
            cx.network.liveness.on_subscription(leader, self.id, cx.clock.now);
        }
        if marks.replicated > Index::ZERO {
            self.retainer.record_replicated(marks.replicated);
        }
        if marks.high_water > Index::ZERO {
            self.handle(cx, Input::HighWater(leader, marks.generation, marks.high_water));
        }
    }

    /// Serves the reads that acknowledged shard heartbeats have confirmed. Returns whether other reads still wait.
    pub(crate) fn on_shard_heartbeats_acked(&mut self, cx: &mut Context<'_>) -> bool {
        self.heartbeats().refresh(cx.network.liveness, cx.clock);
        self.handle(cx, Input::HeartbeatsAcked);
        self.replica.status().awaits_leadership_confirmation
    }
}
