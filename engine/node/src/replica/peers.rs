//! The messages that a replica exchanges with the other replicas of its partition.
//!
//! - **Incoming messages.** The records of a message are verified, and the message is split to fit the WAL's growing
//!   batch (the one being filled). On a full disk, only two kinds of entries are accepted: those with reserved space,
//!   and those that lead to a new log start or a deletion, which frees space.
//! - **Entries** are sent to peers from the tail cache, or from disk for lagging peers.
//! - **Snapshot points** (the last entry before the retained log, with the log's state at it) are sent to a follower
//!   whose next entries this log has removed, or to a replica that lost entries which no replica retains. A snapshot
//!   point is one record, so it is verified like an entry, and it counts as bulk data in flight.

use super::context::Headers;
use super::heartbeats::Heartbeats;
use super::log_writer::AppendSource;
use super::repairer::{self, RepairContext};
use super::replicator::{SharedRange, send_snapshot_point};
use super::{Context, PartitionReplica, ReceivedSnapshotMessage, deletions, state_copies};
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::model::transport::{LeaderWatermarks, PeerBody, PeerMessage, SnapshotMessage};
use crate::request::Request;
use bytes::Bytes;
use std::collections::BTreeSet;
use tidelog_consensus::{
    Append, CorruptRange, Entries, ImmediateMessage, Input, Member, Message, Observation, Outgoing,
    Reconfiguration, RepairMessage, SnapshotPoint,
};
use tidelog_io::BufferList;
use tidelog_metadata::{Command, PartitionMap};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{
    AppendOptions, EntryMeta, Index, Lsn, NodeId, PartitionId, Position, RecordKind, record,
};
use tidelog_wal::RecordRange;

/// The maximum number of entries with reserved space that are accepted from one message.
const RESERVED_ENTRIES_MAX: usize = 64;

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
        let (from, body) = (Member { node: from, added_at: message.replicas.from }, &mut message.message);
        if !matches!(body, PeerBody::Raft(_) | PeerBody::Repair(_)) {
            self.on_non_log_message(cx, from, body, message.records.pop().unwrap_or_default());
            return true;
        }
        self.replica.environment_mut().disk = cx.disk;
        self.heartbeats().refresh(cx.liveness, cx.clock);
        if self.replica.is_leader() {
            self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        }
        let malformed_before = self.replica.status().malformed_messages;
        let is_done = match (message.records.last_mut().filter(|records| !records.is_empty()), &*body) {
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
        if self.replica.status().malformed_messages > malformed_before {
            self.report_malformed(cx, from.node);
        }
        is_done
    }

    fn report_malformed(&self, cx: &mut Context<'_>, from: NodeId) {
        let reason = self.replica.status().malformed_reason;
        tracing::warn!(partition = %self.id, %from, reason, "a message that no correct peer sends; dropped");
        cx.outbox.report_violation(from, self.id, reason);
    }

    /// Handles a message that is not about the log.
    fn on_non_log_message(&mut self, cx: &mut Context<'_>, from: Member, body: &PeerBody, bytes: Bytes) {
        match *body {
            PeerBody::Snapshot(message) => {
                if let SnapshotMessage::Fetch { committed, .. } = message {
                    self.handle(cx, Input::Committed(from, committed));
                }
                cx.outbox.push_snapshot_message(ReceivedSnapshotMessage {
                    partition: self.id,
                    from,
                    message,
                    bytes,
                });
            }
            PeerBody::Copy { requested_at: probed_at, copy } => {
                state_copies::handle_incoming(self, cx, (from, probed_at, copy))
            }
            PeerBody::Command => self.on_forwarded_command(cx, from.node, &bytes),
            PeerBody::Raft(_) | PeerBody::Repair(_) | PeerBody::Deleted { .. } => {}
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
        let Headers { metas, changes } = &mut *headers;
        metas.clear();
        changes.clear();
        let (mut is_valid, snapshot_point) =
            parse_records((cx.cluster, self.id), from.node, records, metas, changes);
        if self.is_missing_state() {
            let state_was_lost =
                self.replica.log().snapshot().index >= self.replica.log().snapshot_point().index;
            truncate_to_committed(body, records, metas, state_was_lost);
        } else if snapshot_point.is_some() && self.applier.machine().is_some() {
            // A snapshot point must not overtake a restore or a pending snapshot mark. The leader will resend it.
            is_valid &= !self.is_restoring() && !self.replica.status().snapshot_mark_pending;
        }
        let entries = Entries { metas, changes, snapshot_point: snapshot_point.as_deref() };
        let is_done = match &*body {
            _ if !is_valid => true,
            // A corrupt core would never apply the deletion that frees a full disk, so its repairs are always accepted.
            // Other repairs would exhaust the reserve.
            PeerBody::Repair(repair) if self.id == PartitionId::CORE => {
                self.on_repair(cx, from, repair, records, entries)
            }
            _ if cx.wal.is_full() && !metas.is_empty() => {
                self.step_on_full_disk(cx, from, body, records.clone(), entries);
                true
            }
            PeerBody::Repair(repair) => self.on_repair(cx, from, repair, records, entries),
            _ => self.step_within_batch(cx, from, body, records, entries),
        };
        cx.scratch.headers = Some(headers);
        is_done
    }

    /// Steps the replica with as many entries as fit into the growing batch. If some remain, returns `false` and turns
    /// `body` and `records` into an append of the remainder.
    fn step_within_batch(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &mut PeerBody,
        records: &mut Bytes,
        entries: Entries<'_>,
    ) -> bool {
        let metas = entries.metas;
        let (fit_count, bytes) = self.writer.room_for(metas, cx.wal.room());
        if fit_count == metas.len() {
            let PeerBody::Raft(message) = body else { return true };
            self.replica.step(cx.clock, from, message.clone(), entries, &mut cx.scratch.effects);
            self.process_effects(cx, AppendSource::Message { records, metas });
            return true;
        }
        let PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))) = body else { return true };
        if let Some((last, first_part)) = metas.get(..fit_count).and_then(|part| Some((part.last()?, part))) {
            let part = Append { count: fit_count as u64, ..append.clone() };
            append.prev = last.position;
            append.count = append.count.saturating_sub(fit_count as u64);
            let first_records = records.split_to(bytes);
            self.replica.step(
                cx.clock,
                from,
                Message::Immediate(ImmediateMessage::Append(part)),
                Entries { metas: first_part, ..entries },
                &mut cx.scratch.effects,
            );
            self.process_effects(cx, AppendSource::Message { records: &first_records, metas: first_part });
        }
        false
    }

    /// Steps the replica with the leading entries for which a full disk still has space. The leader resends the others
    /// when there is room.
    fn step_on_full_disk(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &PeerBody,
        mut records: Bytes,
        entries: Entries<'_>,
    ) {
        let metas = entries.metas;
        let reserved =
            metas.iter().take(RESERVED_ENTRIES_MAX).take_while(|meta| meta.kind.has_reserved_space());
        let PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(mut append))) = body.clone() else {
            return;
        };
        let room = cx.wal.room_to_log_start();
        let to_log_start =
            self.retainer.count_up_to_log_start(self.retention_view(), metas, append.frees_space, room);
        let count = reserved.count().max(to_log_start).max(deletions::count_up_to_deletion(
            self.id,
            &records,
            metas,
            append.frees_space,
            room,
        ));
        let bytes = metas.iter().take(count).map(|meta| meta.record_bytes as usize).sum();
        // A message whose count differs from the entries that it carries is malformed, so no part of it is accepted.
        if count == 0 || self.writer.is_blocked() || append.count != metas.len() as u64 {
            return;
        }
        append.count = count as u64;
        let (metas, records) = (metas.get(..count).unwrap_or_default(), records.split_to(bytes));
        let message = Message::Immediate(ImmediateMessage::Append(append));
        self.replica.step(cx.clock, from, message, Entries { metas, ..entries }, &mut cx.scratch.effects);
        self.process_effects(cx, AppendSource::Message { records: &records, metas });
    }

    /// Handles a command that another node has forwarded to the leader.
    fn on_forwarded_command(&mut self, cx: &mut Context<'_>, from: NodeId, command: &[u8]) {
        let report =
            Command::decode(command).and_then(|command| command.restrict_to_sender(from, self.core()?.map()));
        if let Some(report) =
            report.filter(|it| self.command_rejection(it).is_none() && self.replica.is_leader())
        {
            // If there is no room, the sender retries.
            let append = Request::append(self.id, AppendOptions::new(), report.encode().into());
            _ = self.handle_requests(cx, &mut [QueuedRequest::new(ReplyTo::Node, self.id, append)]);
        }
    }

    // --- sending --------------------------------------------------------------------------------------------

    /// Sends each peer the entries that it is missing and that the WAL has sequenced, that is, put into a submitted
    /// batch. Returns the last sequenced entry if further entries wait for the WAL's next batch.
    ///
    /// With `leader_first`, only durable entries are sent, so that a peer's copy that is torn by a power loss can be
    /// repaired from this node.
    #[inline]
    pub(crate) fn replicate(&mut self, cx: &mut Context<'_>, leader_first: bool) -> Option<Index> {
        // One read-index request serves all reads that arrived in this event-loop iteration.
        if let Some(Outgoing { to, message }) = self.replica.take_read_index_request(cx.clock) {
            cx.send(&self.replica, to, PeerBody::Raft(Message::Immediate(message)), BufferList::new());
        }
        if !self.replica.is_leader() || self.replica.is_sole_member() {
            self.replicator.clear_uncommitted();
            return None;
        }
        let id = self.id;
        if id == PartitionId::CORE {
            // The other nodes start the replicas of a new log only once they know that its creation is committed, so
            // send the high-water mark right away.
            self.heartbeats().take_watermarks(|node, marks| {
                cx.liveness.queue_leader_marks(node, marks);
                cx.liveness.request_heartbeat(id);
            });
        }
        let sequenced = cx.wal.sequenced(id);
        let marks = self.replica.watermarks();
        self.replicator.observe_commits(cx.clock.now, marks.high_water, marks.last);
        let sendable =
            if leader_first { sequenced.min(self.replica.watermarks().durable) } else { sequenced };
        if self.replica.next_recipient(0, sendable).is_some() {
            self.send_to_peers(cx, sendable);
        }
        self.replicator.drop_unsent();
        (marks.last > sequenced).then_some(sequenced)
    }

    /// Sends the peers their snapshot points, their probes, and the entries up to `limit`.
    fn send_to_peers(&mut self, cx: &mut Context<'_>, limit: Index) {
        let (id, mut next_slot) = (self.id, 0);
        let mut shared = SharedRange::default();
        while let Some((slot, to, next)) = self.replica.next_recipient(next_slot, limit) {
            let peer = to.node;
            next_slot = slot + 1;
            if let Some(offer) =
                self.replica.take_snapshot_point(cx.clock, peer, || cx.transport.send_capacity(peer, id) > 0)
            {
                send_snapshot_point(cx, &mut self.replica, peer, offer);
            }
            // Corrupt entries are sent only after they are repaired.
            let sendable =
                self.replica.log().corrupt_from(next).map_or(limit, |corrupt| limit.min(corrupt.prev()));
            let has_more_peers = next_slot < self.replica.peers().len();
            let mut payload = None;
            let append = self.replica.take_append(cx.clock, peer, &mut |first, last, budget| {
                let last = last.min(sendable);
                let bytes_max = APPEND_BYTES_MAX
                    .min(cx.transport.send_capacity(peer, id))
                    .min(usize::try_from(budget).unwrap_or(usize::MAX));
                if first > last || bytes_max == 0 {
                    return None;
                }
                payload = shared
                    .take((first, last), bytes_max)
                    .or_else(|| cx.wal.cached(id, first, last, bytes_max));
                match &payload {
                    Some(range) if has_more_peers => shared.offer(range),
                    Some(_) => {}
                    None => {
                        let urgent = self.replicator.is_commit_stalled(cx.clock.now);
                        let start_read = || {
                            self.read_retry_at.is_none()
                                && begin_read(cx, (id, peer), (first, last), bytes_max, urgent)
                        };
                        payload = self.replicator.take_or_read(peer, (first, last), start_read);
                    }
                }
                payload.as_ref().map(|range| (range.last, range.bytes as u64))
            });
            let Some(mut append) = append else { continue };
            if id == PartitionId::CORE {
                append.frees_space |=
                    deletions::leads_to_deletion(self.applier.core_machine(), self.replica.log(), &append);
            }
            let last = append.prev.index.plus(append.count);
            let records = match payload {
                Some(range) => {
                    assert!(
                        range.first == append.prev.index.next() && range.last == last,
                        "an append must describe exactly the entries that it carries"
                    );
                    range.buffers
                }
                None => {
                    assert!(append.count == 0, "an append without records must have no entries");
                    BufferList::new()
                }
            };
            if !cx.send(
                &self.replica,
                to,
                PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))),
                records,
            ) {
                // The message was dropped. Reset the channel, so that the replica does not wait for the response and
                // restarts with a probe.
                self.replica.observe(cx.clock.now, Observation::ChannelDown(peer));
                self.replica.observe(cx.clock.now, Observation::ChannelUp(peer));
            } else if last < limit {
                next_slot = slot; // this peer may accept more
            }
        }
    }

    /// Handles a completed disk read for a peer.
    pub(crate) fn on_peer_read(&mut self, peer: NodeId, range: Option<RecordRange>) {
        self.replicator.on_read(peer, range);
    }

    /// Asks other nodes whether this leaderless replica was removed while it was offline. If any node has reported the
    /// removal, it asks all nodes. Otherwise it asks the voters in the partition map, if these are newer than its own.
    /// If it cannot reach a quorum, it also asks every connected node, because the partition may have continued on a
    /// node that this node has never heard of.
    pub(crate) fn query_non_members(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        let (liveness, local_node) = (&*cx.liveness, self.replica.member().node);
        let is_reachable = |node| node == local_node || liveness.is_connected(node, self.id);
        let removal_reported = self.replica.removal_reporters().next().is_some();
        let mut targets = BTreeSet::new();
        if removal_reported || !self.replica.configuration().has_majority(is_reachable) {
            targets.extend(liveness.connected_nodes(self.id));
        }
        if removal_reported {
            targets.extend(cx.addresses.iter().map(|(node, _)| node));
        } else if let Some(entry) = map.and_then(|map| map.entry(self.id))
            && entry.members.position > self.replica.log().configured_at()
        {
            targets.extend(&entry.members.voters);
        }
        self.handle(cx, Input::QueryNonMembers(&Vec::from_iter(targets)));
    }

    // --- repair ---------------------------------------------------------------------------------------------

    /// Requests the current corrupt range from a peer, unless a request is outstanding.
    #[inline]
    pub(crate) fn poll_repair(&mut self, cx: &mut Context<'_>) {
        if self.repairer.allocated().map_or(self.is_corrupt(), |it| !it.is_idle(&self.replica)) {
            if self.repairer.truncate_torn_write(RepairContext::of(&mut self.replica, cx)) {
                self.process_effects(cx, AppendSource::None);
            }
            self.repairer.fetch(cx, &self.replica);
        }
    }

    /// Handles a peer's repair request or response. `entries` describes the verified records of the message. Returns
    /// `false` if the growing batch has no room for them.
    fn on_repair(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        repair: &RepairMessage,
        records: &Bytes,
        entries: Entries<'_>,
    ) -> bool {
        let (repairer, replica) = (&mut self.repairer, &mut self.replica);
        match *repair {
            RepairMessage::Fetch { generation, first, last } => {
                repairer.serve_fetch(cx, replica, from, CorruptRange { first, last, generation })
            }
            RepairMessage::FetchSnapshotPoint { removed } => {
                repairer.serve_snapshot_point(cx, replica, from, removed)
            }
            RepairMessage::SnapshotPoint => {
                let Some(snapshot_point) = entries.snapshot_point else { return true };
                repairer::on_snapshot_point(RepairContext::of(replica, cx), from, snapshot_point);
                self.process_effects(cx, AppendSource::None);
            }
            RepairMessage::Missing { generation, first, corrupt, durable_generation } => {
                let denial = (!corrupt).then_some(durable_generation);
                repairer.on_missing(
                    RepairContext::of(replica, cx),
                    from,
                    Position::new(first, generation),
                    denial,
                );
                if !corrupt {
                    self.process_effects(cx, AppendSource::None);
                }
            }
            RepairMessage::Fetched { generation, first, count } => {
                let first = Position::new(first, generation);
                if !repairer.accepts(replica, first, count, entries.metas) {
                    return true;
                }
                // Entries that do not fit are requested again.
                let (fit_count, bytes) = self.writer.room_for(entries.metas, cx.wal.room_to_log_start());
                let Some(metas) = entries.metas.get(..fit_count).filter(|part| !part.is_empty()) else {
                    return cx.wal.is_full();
                };
                repairer.on_fetched(
                    RepairContext::of(replica, cx),
                    from,
                    first,
                    Entries { metas, ..entries },
                );
                self.process_effects(cx, AppendSource::Message { records: &records.slice(..bytes), metas });
            }
        }
        true
    }

    // --- shard heartbeats -----------------------------------------------------------------------------------

    pub(crate) fn heartbeats(&mut self) -> Heartbeats<'_> {
        self.heartbeats.of(self.id, &mut self.replica)
    }

    /// Handles the watermarks that a leader has attached to a shard heartbeat.
    pub(crate) fn on_leader_watermarks(
        &mut self,
        cx: &mut Context<'_>,
        leader: NodeId,
        marks: &LeaderWatermarks,
    ) {
        if marks.replicated > Index::ZERO {
            self.retainer.record_replicated(marks.replicated);
        }
        if marks.high_water > Index::ZERO {
            self.handle(cx, Input::HighWater(leader, marks.generation, marks.high_water));
        }
    }

    /// Serves the reads that acknowledged shard heartbeats have confirmed. Returns whether other reads still wait.
    pub(crate) fn on_shard_heartbeats_acked(&mut self, cx: &mut Context<'_>) -> bool {
        self.heartbeats().refresh(cx.liveness, cx.clock);
        self.handle(cx, Input::HeartbeatsAcked);
        self.replica.status().awaits_leadership_confirmation
    }
}

/// Verifies each record of an append and collects the headers. Returns whether the records are valid for this
/// partition, and the snapshot point if the message carries one instead of entries.
fn parse_records(
    (cluster, id): (u32, PartitionId),
    from: NodeId,
    records: &[u8],
    metas: &mut Vec<EntryMeta>,
    changes: &mut Vec<(Index, Reconfiguration)>,
) -> (bool, Option<Box<SnapshotPoint>>) {
    let mut snapshot_point = None;
    for record in record::records(records) {
        match record {
            Ok((_, header, payload)) if header.partition == id && header.cluster == cluster => {
                if header.kind == RecordKind::SnapshotPoint {
                    snapshot_point = SnapshotPoint::decode(payload)
                        .ok()
                        .filter(|snapshot_point| snapshot_point.start() == header.position())
                        .map(Box::new);
                    if snapshot_point.is_none() {
                        tracing::warn!(partition = %id, %from, "cannot decode the snapshot point; message dropped");
                        return (false, None);
                    }
                    continue;
                }
                if header.kind == RecordKind::Data
                    && let Err(error) = header.batch.check_stored(payload)
                {
                    tracing::warn!(partition = %id, %from, %error, "append carries a bad batch; dropped");
                    return (false, None);
                }
                metas.push(header.meta());
                if header.kind == RecordKind::Configuration {
                    // The replica rejects the entry if its content cannot be decoded.
                    changes
                        .extend(Reconfiguration::decode(payload).ok().map(|change| (header.index, change)));
                }
            }
            Ok((_, header, _)) => {
                tracing::warn!(partition = %id, %from, found = %header.partition, "append carries a record of another partition or cluster; dropped");
                return (false, None);
            }
            Err(error) => {
                tracing::warn!(partition = %id, %from, %error, "append carries a bad record; dropped");
                return (false, None);
            }
        }
    }
    (true, snapshot_point)
}

/// Truncates an append after its last committed entry. The leader resends the others.
///
/// If `state_was_lost` is set, the replica also accepts the entries up to the leader's first entry of its generation.
/// Until that entry is committed, the leader may know of too few commits to provide a snapshot.
fn truncate_to_committed(
    message: &mut PeerBody,
    records: &mut Bytes,
    metas: &mut Vec<EntryMeta>,
    state_was_lost: bool,
) {
    if let PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append))) = message
        && append.count == metas.len() as u64
    {
        let up_to_leaders_first =
            |meta: &EntryMeta| state_was_lost && meta.prev_generation < append.generation;
        let is_accepted =
            |meta: &&EntryMeta| meta.position.index <= append.high_water || up_to_leaders_first(meta);
        metas.truncate(metas.iter().take_while(is_accepted).count());
        records.truncate(metas.iter().map(|meta| meta.record_bytes as usize).sum());
        append.count = metas.len() as u64;
    }
}

/// Starts a disk read for a peer. Returns `false` if the partition was queued instead. An `urgent` read bypasses the
/// rate limit.
fn begin_read(
    cx: &mut Context<'_>,
    (id, peer): (PartitionId, NodeId),
    (first, last): (Index, Index),
    bytes_max: usize,
    urgent: bool,
) -> bool {
    let position = || cx.wal.position_of(id, first).unwrap_or(Lsn(0));
    let started = cx.reads.start_for_peer(cx.load, cx.clock.now, (id, peer), bytes_max, urgent, position);
    let Some((read, bytes, sweep)) = started else { return false };
    cx.wal.read_with_locality(cx.io, read, id, first, last, bytes, sweep);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{entry_range, header};
    use tidelog_types::Generation;

    #[test]
    fn replica_without_state_accepts_only_committed_entries() {
        let append = |count| {
            let (generation, prev) = (Generation(1), header(4).position());
            let append =
                Append { generation, prev, count, high_water: Index(6), round: 1, frees_space: false };
            PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append)))
        };
        let (mut message, mut records) = (append(4), entry_range(5, 8).buffers.remove(0));
        let mut metas = (5..=8).map(|index| header(index).meta()).collect();
        truncate_to_committed(&mut message, &mut records, &mut metas, false);
        assert_eq!((message, records, metas.len()), (append(2), entry_range(5, 6).buffers.remove(0), 2));
    }
}
