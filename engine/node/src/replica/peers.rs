//! A replica's exchange with the other replicas of its partition.
//!
//! - **Messages.** The records of a message are verified, and it is split to fit the growing
//!   batch. On a full disk only two kinds of entries are taken: those with reserved space, and those that lead to a log
//!   start or a deletion that makes room.
//! - **Entries** go to the peers from the tail cache, or from the disk for peers that are behind.
//! - **Bases** go to a follower whose next entries this log has removed, or to a replica that lost entries which no
//!   replica keeps. A base is one record, so it is verified like an entry, and it counts as bulk data in flight.

use super::context::Headers;
use super::heartbeats::Heartbeats;
use super::log_writer::AppendSource;
use super::repairer::{self, RepairContext};
use super::replicator::{SharedRun, send_base};
use super::{Context, PartitionReplica, ReceivedSnapshotMessage, copies, deletions};
use crate::mailbox::origin::{Origin, QueuedRequest};
use crate::model::transport::{LeaderMarks, PeerBody, PeerMessage, SnapshotMessage};
use crate::request::Request;
use bytes::Bytes;
use std::collections::BTreeSet;
use tidelog_consensus::{
    Append, Base, DamagedRange, Entries, FreeMessage, Input, Member, Message, Observation, Outgoing,
    Reconfiguration, RepairMessage,
};
use tidelog_io::Pieces;
use tidelog_metadata::{Command, PartitionMap};
use tidelog_types::limits::APPEND_BYTES_MAX;
use tidelog_types::{
    AppendOptions, EntryMeta, Index, Lsn, NodeId, PartitionId, Position, RecordKind, record,
};
use tidelog_wal::RecordRun;

/// The maximum number of entries with reserved space that are taken from one message.
const RESERVED_ENTRIES_MAX: usize = 64;

impl PartitionReplica {
    // --- receiving ------------------------------------------------------------------------------------------

    /// Handles a peer's message that is addressed to this replica. Returns `false` if it did not fit into the growing
    /// batch. `message` is then the part that is to be passed in again later.
    pub(crate) fn message(&mut self, cx: &mut Context<'_>, from: NodeId, message: &mut PeerMessage) -> bool {
        let (from, body) = (Member { node: from, added: message.ends.from }, &mut message.message);
        if !matches!(body, PeerBody::Raft(_) | PeerBody::Repair(_)) {
            self.on_side_message(cx, from, body, message.records.pop().unwrap_or_default());
            return true;
        }
        self.replica.environment_mut().disk = cx.disk;
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        if self.replica.is_leader() {
            self.replica.environment_mut().next_shard_heartbeat = cx.liveness.next_number();
        }
        let malformed = self.replica.status().malformed_messages;
        let is_done = match (message.records.last_mut().filter(|records| !records.is_empty()), &*body) {
            (Some(records), _) => self.on_records(cx, from, body, records),
            (None, PeerBody::Raft(said)) => {
                self.replica.step(cx.clock, from, said.clone(), Entries::default(), &mut cx.scratch.effects);
                self.settle(cx, AppendSource::None);
                true
            }
            (None, _) => self.on_records(cx, from, body, &mut Bytes::new()),
        };
        if self.replica.status().malformed_messages > malformed {
            self.report_malformed(cx, from.node);
        }
        is_done
    }

    #[cold]
    fn report_malformed(&self, cx: &mut Context<'_>, from: NodeId) {
        let why = self.replica.status().malformed_reason;
        tracing::warn!(partition = %self.id, %from, why, "a message that no correct peer sends; dropped");
        cx.outbox.report_violation(from, self.id, why);
    }

    /// Handles a message that is not about the log.
    #[cold]
    fn on_side_message(&mut self, cx: &mut Context<'_>, from: Member, body: &PeerBody, bytes: Bytes) {
        match *body {
            PeerBody::Snapshot(message) => {
                if let SnapshotMessage::Fetch { committed, .. } = message {
                    self.handle(cx, Input::Committed(from, committed));
                }
                cx.outbox.snapshot_message(ReceivedSnapshotMessage {
                    partition: self.id,
                    from,
                    message,
                    bytes,
                });
            }
            PeerBody::Copy { asked, copy } => copies::handle_incoming(self, cx, (from, asked, copy)),
            PeerBody::Command => self.on_forwarded_command(cx, from.node, &bytes),
            PeerBody::Raft(_) | PeerBody::Repair(_) | PeerBody::Deleted { .. } => {}
        }
    }

    /// Verifies the records of a message, and handles it. Returns `false` if `body` and `records` are left as the part
    /// that did not fit.
    #[inline(never)]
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
        let (mut sound, base) = metas_of((cx.cluster, self.id), from.node, records, metas, changes);
        if self.lacks_state() {
            let was_lost = self.replica.log().snapshot().index >= self.replica.log().base().index;
            keep_committed(body, records, metas, was_lost);
        } else if base.is_some() && self.applier.machine().is_some() {
            // A base must not overtake a restore or a snapshot mark. The leader repeats it.
            sound &= !self.is_restoring() && !self.replica.status().marking;
        }
        let came = Entries { metas, changes, base: base.as_deref() };
        let is_done = match &*body {
            _ if !sound => true,
            // A damaged core would never apply the deletion that frees a full disk. Other repairs would use up the reserve.
            PeerBody::Repair(repair) if self.id == PartitionId::CORE => {
                self.on_repair(cx, from, repair, records, came)
            }
            _ if cx.wal.is_full() && !metas.is_empty() => {
                self.step_on_a_full_disk(cx, from, body, records.clone(), came);
                true
            }
            PeerBody::Repair(repair) => self.on_repair(cx, from, repair, records, came),
            _ => self.step_within_batch(cx, from, body, records, came),
        };
        cx.scratch.headers = Some(headers);
        is_done
    }

    /// Steps the replica with as many entries as fit into the growing batch. Returns `false` if there is a rest, and
    /// turns `body` and `records` into its append.
    fn step_within_batch(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &mut PeerBody,
        records: &mut Bytes,
        came: Entries<'_>,
    ) -> bool {
        let metas = came.metas;
        let (fits, bytes) = self.writer.room_for(metas, cx.wal.room());
        if fits == metas.len() {
            let PeerBody::Raft(message) = body else { return true };
            self.replica.step(cx.clock, from, message.clone(), came, &mut cx.scratch.effects);
            self.settle(cx, AppendSource::Message { records, metas });
            return true;
        }
        let PeerBody::Raft(Message::Free(FreeMessage::Append(append))) = body else { return true };
        if let Some((last, first_part)) = metas.get(..fits).and_then(|part| Some((part.last()?, part))) {
            let part = Append { count: fits as u64, ..append.clone() };
            append.prev = last.position;
            append.count = append.count.saturating_sub(fits as u64);
            let now = records.split_to(bytes);
            self.replica.step(
                cx.clock,
                from,
                Message::Free(FreeMessage::Append(part)),
                Entries { metas: first_part, ..came },
                &mut cx.scratch.effects,
            );
            self.settle(cx, AppendSource::Message { records: &now, metas: first_part });
        }
        false
    }

    /// Steps the replica with the leading entries for which a full disk still has space. The leader sends the others
    /// again when there is room.
    #[cold]
    fn step_on_a_full_disk(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        body: &PeerBody,
        mut records: Bytes,
        came: Entries<'_>,
    ) {
        let metas = came.metas;
        let reserved =
            metas.iter().take(RESERVED_ENTRIES_MAX).take_while(|meta| meta.kind.has_reserved_space());
        let PeerBody::Raft(Message::Free(FreeMessage::Append(mut append))) = body.clone() else { return };
        let room = cx.wal.room_to_log_start();
        let leading = self.retainer.up_to_log_start(self.view(), metas, append.frees, room);
        let count = reserved.count().max(leading).max(deletions::up_to_deletion(
            self.id,
            &records,
            metas,
            append.frees,
            room,
        ));
        let bytes = metas.iter().take(count).map(|meta| meta.record_bytes as usize).sum();
        // A message whose count differs from the entries that it carries is malformed, so no part of it is taken.
        if count == 0 || self.writer.is_blocked() || append.count != metas.len() as u64 {
            return;
        }
        append.count = count as u64;
        let (metas, records) = (metas.get(..count).unwrap_or_default(), records.split_to(bytes));
        let message = Message::Free(FreeMessage::Append(append));
        self.replica.step(cx.clock, from, message, Entries { metas, ..came }, &mut cx.scratch.effects);
        self.settle(cx, AppendSource::Message { records: &records, metas });
    }

    /// Handles a command that another node has forwarded to the leader.
    fn on_forwarded_command(&mut self, cx: &mut Context<'_>, from: NodeId, command: &[u8]) {
        let report =
            Command::decode(command).and_then(|command| command.reported_by(from, self.core()?.map()));
        if let Some(report) = report.filter(|it| self.refusal_of(it).is_none() && self.replica.is_leader()) {
            // If there is no room, the sender retries.
            let append = Request::append(self.id, AppendOptions::new(), report.encode().into());
            _ = self.request(cx, &mut [QueuedRequest::new(Origin::Node, self.id, append)]);
        }
    }

    // --- sending --------------------------------------------------------------------------------------------

    /// Sends each peer the entries that it lacks and that the WAL has sequenced. Returns the last such entry, if further
    /// ones wait for the WAL's next batch.
    ///
    /// With `leader_first`, only durable entries are sent. A copy that a power cut tears at a peer can then be repaired from here.
    #[inline]
    pub(crate) fn pump(&mut self, cx: &mut Context<'_>, leader_first: bool) -> Option<Index> {
        // One read-index request serves all reads that came in this turn.
        if let Some(Outgoing { to, message }) = self.replica.take_read_index_request(cx.clock) {
            cx.send(&self.replica, to, PeerBody::Raft(Message::Free(message)), Pieces::new());
        }
        if !self.replica.is_leader() || self.replica.is_alone() {
            self.replicator.note_no_followers();
            return None;
        }
        let id = self.id;
        if id == PartitionId::CORE {
            // The other nodes begin the replicas of a new log only when they know that its creation is committed.
            self.heartbeats().take_marks(|node, marks| {
                cx.liveness.queue_mark(node, marks);
                cx.liveness.want(id);
            });
        }
        let frozen = cx.wal.sequenced(id);
        let marks = self.replica.marks();
        self.replicator.observe_commits(cx.clock.now, marks.high_water, marks.last);
        let sendable = if leader_first { frozen.min(self.replica.marks().durable) } else { frozen };
        if self.replica.next_recipient(0, sendable).is_some() {
            self.feed_peers(cx, sendable);
        }
        self.replicator.drop_unsent();
        (marks.last > frozen).then_some(frozen)
    }

    /// Sends the peers their bases, their probes and the entries up to `frozen`.
    #[inline(never)]
    fn feed_peers(&mut self, cx: &mut Context<'_>, frozen: Index) {
        let (id, mut place) = (self.id, 0);
        let mut shared = SharedRun::default();
        while let Some((at, to, next)) = self.replica.next_recipient(place, frozen) {
            let peer = to.node;
            place = at + 1;
            if let Some(offer) = self.replica.take_base(cx.clock, peer, || cx.transport.room(peer, id) > 0) {
                send_base(cx, &mut self.replica, peer, offer);
            }
            // Damaged entries are sent only after their repair.
            let sendable =
                self.replica.log().damaged_from(next).map_or(frozen, |lost| frozen.min(lost.prev()));
            let others_follow = place < self.replica.peers().len();
            let mut carried = None;
            let append = self.replica.take_append(cx.clock, peer, &mut |first, last, budget| {
                let last = last.min(sendable);
                let bytes_max = APPEND_BYTES_MAX
                    .min(cx.transport.room(peer, id))
                    .min(usize::try_from(budget).unwrap_or(usize::MAX));
                if first > last || bytes_max == 0 {
                    return None;
                }
                carried = shared
                    .take((first, last), bytes_max)
                    .or_else(|| cx.wal.cached(id, first, last, bytes_max));
                match &carried {
                    Some(run) if others_follow => shared.offer(run),
                    Some(_) => {}
                    None => {
                        let urgent = self.replicator.lacks_majority(cx.clock.now);
                        let begin = || {
                            self.read_again_at.is_none()
                                && begin_read(cx, (id, peer), (first, last), bytes_max, urgent)
                        };
                        carried = self.replicator.take_run(peer, (first, last), begin);
                    }
                }
                carried.as_ref().map(|run| (run.last, run.bytes as u64))
            });
            let Some(mut append) = append else { continue };
            if id == PartitionId::CORE {
                append.frees |=
                    deletions::lies_ahead(self.applier.core_machine(), self.replica.log(), &append);
            }
            let last = append.prev.index.plus(append.count);
            let records = match carried {
                Some(run) => {
                    assert!(
                        run.first == append.prev.index.next() && run.last == last,
                        "an append names the entries that it carries"
                    );
                    run.pieces
                }
                None => {
                    assert!(append.count == 0, "entries without bytes");
                    Pieces::new()
                }
            };
            if !cx.send(
                &self.replica,
                to,
                PeerBody::Raft(Message::Free(FreeMessage::Append(append))),
                records,
            ) {
                // The message was dropped. The replica must not wait for the answer, and restarts with a probe.
                self.replica.observe(cx.clock.now, Observation::ChannelDown(peer));
                self.replica.observe(cx.clock.now, Observation::ChannelUp(peer));
            } else if last < frozen {
                place = at; // this peer may take more
            }
        }
    }

    /// Handles a completed disk read for a peer.
    pub(crate) fn fetched(&mut self, peer: NodeId, run: Option<RecordRun>) {
        self.replicator.fetched(peer, run);
    }

    /// Asks other nodes whether this replica, which has no leader, was removed while it was down. It asks all nodes if
    /// one has said so. Otherwise it asks the voters in the partition map, if these are newer than its own. If it
    /// cannot reach a majority, it also asks every connected node, because the partition may have continued on a node
    /// that this one has never heard of.
    pub(crate) fn query_non_members(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        let (liveness, own) = (&*cx.liveness, self.replica.member().node);
        let reaches = |node| node == own || liveness.is_connected(node, self.id);
        let dismissed = self.replica.dismissed_by().next().is_some();
        let mut asked = BTreeSet::new();
        if dismissed || !self.replica.configuration().is_won(reaches) {
            asked.extend(liveness.holders(self.id));
        }
        if dismissed {
            asked.extend(cx.addresses.iter().map(|(node, _)| node));
        } else if let Some(held) = map.and_then(|map| map.held(self.id))
            && held.members.at > self.replica.log().configured_at()
        {
            asked.extend(&held.members.voters);
        }
        self.handle(cx, Input::AskStrangers(&Vec::from_iter(asked)));
    }

    // --- repair ---------------------------------------------------------------------------------------------

    /// Asks a peer for the current damaged range, unless a request is outstanding.
    #[inline]
    pub(crate) fn seek_repair(&mut self, cx: &mut Context<'_>) {
        if self.repairer.allocated().map_or(self.is_damaged(), |it| !it.is_idle(&self.replica)) {
            if self.repairer.truncate_torn_write(RepairContext::of(&mut self.replica, cx)) {
                self.settle(cx, AppendSource::None);
            }
            self.repairer.fetch(cx, &self.replica);
        }
    }

    /// Handles a peer's repair request or answer. `came` describes the verified records of the message. Returns
    /// `false` if the growing batch has no room for them.
    #[cold]
    fn on_repair(
        &mut self,
        cx: &mut Context<'_>,
        from: Member,
        repair: &RepairMessage,
        records: &Bytes,
        came: Entries<'_>,
    ) -> bool {
        let (repairer, replica) = (&mut self.repairer, &mut self.replica);
        match *repair {
            RepairMessage::Fetch { generation, first, last } => {
                repairer.give(cx, replica, from, DamagedRange { first, last, generation })
            }
            RepairMessage::FetchBase { removed } => repairer.serve_base(cx, replica, from, removed),
            RepairMessage::Base => {
                let Some(base) = came.base else { return true };
                repairer::take_base(RepairContext::of(replica, cx), from, base);
                self.settle(cx, AppendSource::None);
            }
            RepairMessage::Missing { generation, first, damaged, promised } => {
                let denial = (!damaged).then_some(promised);
                repairer.take_missing(
                    RepairContext::of(replica, cx),
                    from,
                    Position::new(first, generation),
                    denial,
                );
                if !damaged {
                    self.settle(cx, AppendSource::None);
                }
            }
            RepairMessage::Fetched { generation, first, count } => {
                let first = Position::new(first, generation);
                if !repairer.accepts(replica, first, count, came.metas) {
                    return true;
                }
                // Entries that do not fit are requested again.
                let (fits, bytes) = self.writer.room_for(came.metas, cx.wal.room_to_log_start());
                let Some(metas) = came.metas.get(..fits).filter(|part| !part.is_empty()) else {
                    return cx.wal.is_full();
                };
                repairer.take_entries(RepairContext::of(replica, cx), from, first, Entries { metas, ..came });
                self.settle(cx, AppendSource::Message { records: &records.slice(..bytes), metas });
            }
        }
        true
    }

    // --- shard heartbeats -----------------------------------------------------------------------------------

    pub(crate) fn heartbeats(&mut self) -> Heartbeats<'_> {
        self.heartbeats.of(self.id, &mut self.replica)
    }

    /// Takes the marks that a leader has attached to a shard heartbeat.
    pub(crate) fn learn_marks(&mut self, cx: &mut Context<'_>, leader: NodeId, marks: &LeaderMarks) {
        if marks.replicated > Index::ZERO {
            self.retainer.note_replicated(marks.replicated);
        }
        if marks.high_water > Index::ZERO {
            self.handle(cx, Input::HighWater(leader, marks.generation, marks.high_water));
        }
    }

    /// Serves the reads that answered shard heartbeats have confirmed. Returns whether other reads still wait.
    pub(crate) fn read_by_shard_heartbeats(&mut self, cx: &mut Context<'_>) -> bool {
        self.heartbeats().handle_incoming(cx.liveness, cx.clock);
        self.handle(cx, Input::HeartbeatsAnswered);
        self.replica.status().awaits_proof
    }
}

/// Verifies each record of an append and collects the headers. Returns whether the records are valid for this
/// partition, and the base if one came instead of entries.
fn metas_of(
    (cluster, id): (u32, PartitionId),
    from: NodeId,
    records: &[u8],
    metas: &mut Vec<EntryMeta>,
    changes: &mut Vec<(Index, Reconfiguration)>,
) -> (bool, Option<Box<Base>>) {
    let mut base = None;
    for record in record::records(records) {
        match record {
            Ok((_, header, payload)) if header.partition == id && header.cluster == cluster => {
                if header.kind == RecordKind::Base {
                    base = Base::decode(payload)
                        .ok()
                        .filter(|base| base.start() == header.position())
                        .map(Box::new);
                    if base.is_none() {
                        tracing::warn!(partition = %id, %from, "a base that cannot be read; dropped");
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
                    // The replica refuses the entry if its content cannot be decoded.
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
    (true, base)
}

/// Cuts an append after its last committed entry. The leader sends the others again.
///
/// A replica whose state `was_lost` also takes the entries up to the leader's first one. Until that one is committed, the
/// leader may know of too few commits to give a snapshot.
#[cold]
fn keep_committed(message: &mut PeerBody, records: &mut Bytes, metas: &mut Vec<EntryMeta>, was_lost: bool) {
    if let PeerBody::Raft(Message::Free(FreeMessage::Append(append))) = message
        && append.count == metas.len() as u64
    {
        let opens = |meta: &EntryMeta| was_lost && meta.prev_generation < append.generation;
        let is_taken = |meta: &&EntryMeta| meta.position.index <= append.high_water || opens(meta);
        metas.truncate(metas.iter().take_while(is_taken).count());
        records.truncate(metas.iter().map(|meta| meta.record_bytes as usize).sum());
        append.count = metas.len() as u64;
    }
}

/// Starts a disk read for a peer. Returns `false` if the partition was queued instead. An `urgent` read does not wait
/// for the rate limit.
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
    cx.wal.read_in_sweep(cx.io, read, id, first, last, bytes, sweep);
    true
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::replica::testing::{header, run};
    use tidelog_types::Generation;

    #[test]
    fn a_replica_without_its_state_takes_only_committed_entries() {
        let append = |count| {
            let (generation, prev) = (Generation(1), header(4).position());
            let append = Append { generation, prev, count, high_water: Index(6), round: 1, frees: false };
            PeerBody::Raft(Message::Free(FreeMessage::Append(append)))
        };
        let (mut message, mut records) = (append(4), run(5, 8).pieces.remove(0));
        let mut metas = (5..=8).map(|index| header(index).meta()).collect();
        keep_committed(&mut message, &mut records, &mut metas, false);
        assert_eq!((message, records, metas.len()), (append(2), run(5, 6).pieces.remove(0), 2));
    }
}
