//! [`PeerInbox`]: the messages and shard heartbeats from peers that have not reached their replicas yet.
//!
//! A message normally waits here only until the transport's events of this tick have been collected. There are three
//! exceptions:
//!
//! - Records that do not fit into the WAL's current batch wait in the [`PeerBacklog`]. They keep their order, but
//!   messages without records overtake them.
//! - A message that no replica takes is *unrouted*. The housekeeping of the same tick handles or drops it.
//! - An unrouted message for a partition that may start soon waits in [`EarlyMessages`].
//!
//! Any message may be dropped, because its sender repeats whatever it still needs. The inbox neither starts nor removes
//! replicas: if a leader addresses a replica that should exist, the inbox only reports that to the shard.

use super::absent_replicas::AbsentReplicas;
use super::early_messages::EarlyMessages;
use super::peer_backlog::PeerBacklog;
use super::replica_set::ReplicaSet;
use crate::model::transport::{PeerBody, PeerMessage, PeerShard, ShardHeartbeat};
use crate::replica::Context;
use crate::services::Liveness;
use std::collections::BTreeSet;
use tidelog_consensus::{ImmediateMessage, Input, Member, Message, Observation};
use tidelog_types::memory::RETAINED_QUEUE_CAPACITY;
use tidelog_types::{Monotonic, NodeId, PartitionId, Position};

/// The inputs from peers that wait for the replicas of a shard.
#[derive(Default)]
pub(in crate::shard) struct PeerInbox {
    /// The messages that were received in this tick.
    messages: Vec<(NodeId, PeerMessage)>,
    /// The shard heartbeats that were received in this tick.
    heartbeats: Vec<(PeerShard, ShardHeartbeat)>,
    backlog: PeerBacklog,
    /// The messages of this tick that are not addressed to any replica of this shard.
    unrouted_messages: Vec<(NodeId, PeerMessage)>,
    early_messages: EarlyMessages,
}

impl PeerInbox {
    /// `backlog_bytes_max` limits the bytes of the messages that wait for room in the WAL.
    pub(super) fn new(backlog_bytes_max: usize) -> PeerInbox {
        PeerInbox { backlog: PeerBacklog::new(backlog_bytes_max), ..PeerInbox::default() }
    }

    /// Queues a peer's message for [`Self::deliver`].
    pub(in crate::shard) fn receive(&mut self, from: NodeId, message: PeerMessage) {
        // Messages about deleted partitions and about links are handled by the shard and not by a replica.
        let is_for_shard = matches!(message.message, PeerBody::Deleted { .. } | PeerBody::Link { .. });
        if is_for_shard { &mut self.unrouted_messages } else { &mut self.messages }.push((from, message));
    }

    /// Queues a shard heartbeat for [`Self::process_heartbeats`].
    pub(in crate::shard) fn receive_heartbeat(&mut self, from: PeerShard, heartbeat: ShardHeartbeat) {
        self.heartbeats.push((from, heartbeat));
    }

    /// Drops the inputs from a peer's shard whose channel has broken. The next channel may come from another process,
    /// whose messages must not follow those queued from this one.
    pub(in crate::shard) fn forget(&mut self, peer: PeerShard) {
        self.backlog.forget(peer);
        self.early_messages.forget(peer);
        let is_from_peer = |from: NodeId, partition| from == peer.node && peer.owns_partition(partition);
        self.messages.retain(|(from, message)| !is_from_peer(*from, message.partition));
        self.heartbeats.retain(|(from, _)| *from != peer);
    }

    /// Releases the memory that a burst of messages has left behind.
    pub(super) fn shrink(&mut self) {
        self.messages.shrink_to(RETAINED_QUEUE_CAPACITY);
    }

    // --- messages ----------------------------------------------------------------------------------------

    /// Whether any of this tick's messages has not been delivered yet.
    #[inline]
    pub(super) fn has_messages(&self) -> bool {
        !self.messages.is_empty()
    }

    /// The number of this tick's peer messages that have not been delivered yet.
    pub(in crate::shard) fn message_count(&self) -> usize {
        self.messages.len()
    }

    /// Whether messages wait for room in the WAL.
    #[inline]
    pub(super) fn has_backlog(&self) -> bool {
        !self.backlog.is_empty()
    }

    /// The bytes of the peer messages that wait for room in the WAL.
    pub(in crate::shard) fn backlog_bytes(&self) -> usize {
        self.backlog.bytes()
    }

    /// Delivers the backlog, and then the messages of this tick.
    #[inline]
    pub(super) fn deliver(
        &mut self,
        running: &mut ReplicaSet,
        absent: &AbsentReplicas,
        cx: &mut Context<'_>,
    ) {
        while let Some((from, mut message, charged_bytes)) = self.backlog.pop() {
            if !self.deliver_message(running, absent, cx, from, &mut message) {
                self.backlog.put_back(from, message, charged_bytes);
                break;
            }
            let dropped = self.backlog.take_dropped_if_empty();
            if dropped > 0 {
                tracing::info!(
                    dropped,
                    "the WAL accepts records again; peer messages were dropped in the meantime"
                );
            }
        }
        if !self.messages.is_empty() {
            self.deliver_messages(running, absent, cx);
        }
    }

    /// Delivers this tick's messages. Entries that do not fit into the WAL join the backlog in order, but messages
    /// without entries (heartbeats, votes) overtake the backlog.
    fn deliver_messages(&mut self, running: &mut ReplicaSet, absent: &AbsentReplicas, cx: &mut Context<'_>) {
        let mut messages = std::mem::take(&mut self.messages);
        let mut remaining = messages.iter_mut();
        while let Some((from, message)) = remaining.next() {
            running.prefetch(|| remaining.as_slice().first().map(|(_, next)| next.partition));
            let must_wait = !message.records.is_empty() && !self.backlog.is_empty();
            if must_wait || !self.deliver_message(running, absent, cx, *from, message) {
                self.backlog.push(&cx.storage.io.buffers(), *from, message.clone());
            }
        }
        messages.clear();
        self.messages = messages;
    }

    /// Delivers a peer's message to its replica. Returns `false` if the WAL ran out of room, in which case `message`
    /// holds the undelivered remainder.
    #[inline]
    fn deliver_message(
        &mut self,
        running: &mut ReplicaSet,
        absent: &AbsentReplicas,
        cx: &mut Context<'_>,
        from: NodeId,
        message: &mut PeerMessage,
    ) -> bool {
        match running.get_without_touch(message.partition) {
            Some(local_replica) if local_replica.replica().member().added_at == message.replicas.to => {
                local_replica.touch().on_message(cx, from, message)
            }
            _ => {
                self.deliver_to_unknown_replica(running, absent, cx, from, message);
                true
            }
        }
    }

    /// Handles a message to a replica that this shard does not have.
    fn deliver_to_unknown_replica(
        &mut self,
        running: &mut ReplicaSet,
        absent: &AbsentReplicas,
        cx: &mut Context<'_>,
        from: NodeId,
        message: &PeerMessage,
    ) {
        if let Some((id, added_at)) = replica_to_create(running, absent, message) {
            return cx.outbox.report_added(id, added_at);
        }
        let Some(local_replica) = running.touch(message.partition) else {
            return self.unrouted_messages.push((from, message.clone()));
        };
        // A sender that addresses an earlier replica on this node may be out of date.
        if message.replicas.to < local_replica.replica().member().added_at {
            local_replica
                .handle(cx, Input::Misaddressed(Member { node: from, added_at: message.replicas.from }));
        }
    }

    // --- unrouted and early messages ---------------------------------------------------------------------

    #[inline]
    pub(in crate::shard) fn has_unrouted(&self) -> bool {
        !self.unrouted_messages.is_empty()
    }

    /// The unrouted messages, from which the shard's services remove those that they handle.
    pub(in crate::shard) fn unrouted_mut(&mut self) -> &mut Vec<(NodeId, PeerMessage)> {
        &mut self.unrouted_messages
    }

    /// Buffers the unrouted messages for partitions that may start soon until `deadline`, and drops the others.
    pub(in crate::shard) fn buffer_unrouted(
        &mut self,
        deadline: Monotonic,
        may_start_soon: impl Fn(PartitionId) -> bool,
    ) {
        for (from, message) in std::mem::take(&mut self.unrouted_messages) {
            if may_start_soon(message.partition) {
                self.early_messages.push(from, message, deadline);
            }
        }
    }

    #[inline]
    pub(in crate::shard) fn has_early_messages(&self) -> bool {
        !self.early_messages.is_empty()
    }

    /// Queues the messages that arrived before their replicas started. [`Self::deliver`] must follow in the same tick.
    pub(in crate::shard) fn receive_early(&mut self, running: &ReplicaSet, now: Monotonic) {
        for (from, message) in self.early_messages.release(now, |id| running.get(id).is_some()) {
            self.receive(from, message);
        }
    }

    // --- shard heartbeats --------------------------------------------------------------------------------

    /// Whether shard heartbeats wait for [`Self::process_heartbeats`].
    pub(in crate::shard) fn has_heartbeats(&self) -> bool {
        !self.heartbeats.is_empty()
    }

    /// Processes this tick's shard heartbeats, after its messages, and detects peers whose heartbeats or heartbeat
    /// responses are overdue.
    pub(in crate::shard) fn process_heartbeats(&mut self, running: &mut ReplicaSet, cx: &mut Context<'_>) {
        if self.heartbeats.is_empty() && cx.network.liveness.deadline().is_none_or(|at| cx.clock.now < at) {
            return;
        }
        if self.has_unrouted() || self.has_early_messages() {
            self.drop_messages_of_ended_leaderships(cx.network.liveness);
        }
        for (from, heartbeat) in &self.heartbeats {
            deliver_heartbeat(running, cx, *from, heartbeat);
        }
        if self.heartbeats.iter().any(|(_, heartbeat)| heartbeat.acked_number > 0) {
            confirm_leaderships(running, cx);
        }
        report_heartbeat_timeouts(running, cx);
        self.heartbeats.clear();
    }

    /// A replica that has yet to start misses the report that a leadership has ended. If it got that leader's earlier
    /// messages afterwards, it would quiesce under a node that no longer leads.
    fn drop_messages_of_ended_leaderships(&mut self, liveness: &Liveness) {
        for (peer, heartbeat) in &self.heartbeats {
            let have_all_ended = liveness.ends_wal_epoch(*peer, heartbeat);
            if !have_all_ended && heartbeat.ended.is_empty() {
                continue;
            }
            let ended = BTreeSet::from_iter(heartbeat.ended.iter().map(|(id, _)| *id));
            let is_outdated = |from: NodeId, message: &PeerMessage| {
                from == peer.node
                    && peer.owns_partition(message.partition)
                    && is_from_leader(message)
                    && (have_all_ended || ended.contains(&message.partition))
            };
            self.early_messages.discard(is_outdated);
            self.unrouted_messages.retain(|(from, message)| !is_outdated(*from, message));
        }
    }
}

/// Whether only a leader sends this kind of message.
fn is_from_leader(message: &PeerMessage) -> bool {
    matches!(
        &message.message,
        PeerBody::Raft(Message::Immediate(
            ImmediateMessage::Append(_)
                | ImmediateMessage::SnapshotPoint { .. }
                | ImmediateMessage::Heartbeat { .. }
        ))
    )
}

/// Returns the replica to create for a message that is addressed to a replica this node does not have. The message must
/// come from a leader, and the replica must be newer than the current or former replica on this node.
fn replica_to_create(
    running: &ReplicaSet,
    absent: &AbsentReplicas,
    message: &PeerMessage,
) -> Option<(PartitionId, Position)> {
    let id = message.partition;
    let added_at = message.replicas.to;
    let existing_replica = running.get(id).map(|local_replica| local_replica.replica());
    // A replica with entries must first learn that it was removed, so that a false message cannot destroy its log.
    if existing_replica.is_some_and(|replica| replica.log().last() != Position::ZERO) {
        return None;
    }
    let local_added_at = existing_replica.map(|replica| replica.member().added_at);
    let known_added_at =
        local_added_at.or_else(|| absent.former(id).map(|former| former.added_at)).unwrap_or(Position::ZERO);
    // Ignore a message for an earlier data directory of this node, which may have acknowledged entries as this
    // replica.
    let is_for_this_directory = message.replicas.directory == absent.directory();
    (is_from_leader(message) && is_for_this_directory && added_at > known_added_at).then_some((id, added_at))
}

/// Passes the contents of a shard heartbeat to the replicas that they concern.
fn deliver_heartbeat(
    running: &mut ReplicaSet,
    cx: &mut Context<'_>,
    from: PeerShard,
    heartbeat: &ShardHeartbeat,
) {
    let now = cx.clock.now;
    if cx.network.liveness.ends_wal_epoch(from, heartbeat) {
        running.copy_liveness_to_replicas(from, cx.network.liveness, cx.clock);
    }
    let changes = cx.network.liveness.handle_incoming(cx.clock, from, heartbeat);
    // The peer's shard has closed or reopened its WAL, so all its replicas have lost their Raft roles.
    if changes.wal_epoch_ended {
        running.touch_shared(from, |local_replica| {
            local_replica.observe(now, Observation::HeartbeatAcksStopped(from.node));
            local_replica.handle(cx, Input::RoleEnded(from.node, None));
        });
    }
    // Before its first ack, the peer may have stopped following the local leaders unnoticed, so they must not assume
    // that it has followed them without interruption.
    if changes.acks_started {
        running.reschedule_shared(from, |local_replica| {
            local_replica.observe(now, Observation::HeartbeatAcksStopped(from.node));
        });
    }
    for (id, generation) in heartbeat.ended.iter().filter(|(id, _)| from.owns_partition(*id)) {
        if let Some(local_replica) = running.touch(*id) {
            local_replica.handle(cx, Input::RoleEnded(from.node, Some(*generation)));
        }
    }
    for leader_watermarks in &heartbeat.watermarks {
        if let Some(local_replica) = running.touch(leader_watermarks.partition) {
            local_replica.on_leader_watermarks(cx, from.node, leader_watermarks);
        }
    }
    if changes.heartbeats_resumed {
        running.reschedule_shared(from, |local_replica| {
            local_replica.heartbeats().quiesce_if_leader_alive(cx.network.liveness, now);
        });
    }
}

/// Notifies the replicas with waiting linearizable reads that a shard heartbeat was acknowledged, because that can
/// confirm their leadership.
fn confirm_leaderships(running: &mut ReplicaSet, cx: &mut Context<'_>) {
    let mut reading_partitions = cx.network.liveness.take_reading_partitions();
    reading_partitions.retain(|id| {
        running.touch(*id).is_some_and(|local_replica| local_replica.on_shard_heartbeats_acked(cx))
    });
    cx.network.liveness.requeue_reading_partitions(reading_partitions);
}

/// Notifies the replicas of the peers whose heartbeats or heartbeat responses are overdue.
fn report_heartbeat_timeouts(running: &mut ReplicaSet, cx: &mut Context<'_>) {
    let now = cx.clock.now;
    cx.network
        .liveness
        .extend_timeouts_during_bulk_data(now, |peer| cx.network.transport.receiving_bulk_at(peer));
    while let Some((peer, last_heard)) = cx.network.liveness.take_heartbeat_timeout(now) {
        tracing::info!(%peer, "no shard heartbeat received for an election timeout");
        running.reschedule_shared(peer, |local_replica| {
            local_replica.observe(now, Observation::HeartbeatsStopped(peer.node, last_heard))
        });
    }
    while let Some(peer) = cx.network.liveness.take_ack_timeout(now) {
        tracing::info!(%peer, "no response to shard heartbeats for an election timeout");
        running.reschedule_shared(peer, |local_replica| {
            local_replica.observe(now, Observation::HeartbeatAcksStopped(peer.node))
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::ReplicaPair;
    use crate::replica::testing::{TestContext, follower_of};
    use crate::shard::replicas::replica_set::tests::{followers, poll};
    use tidelog_consensus::{Append, RestoredState};
    use tidelog_types::{Generation, Incarnation, Index, ShardId, Ticket, WallMs};

    const P: PartitionId = PartitionId(8);
    const Q: PartitionId = PartitionId(9);
    const PEER: PeerShard = PeerShard { node: NodeId(2), shard: ShardId(0), shards: 1 };

    fn position(index: u64) -> Position {
        Position { generation: Generation(1), index: Index(index) }
    }

    /// A leader's append without entries, for an initial replica.
    fn append(partition: PartitionId) -> PeerMessage {
        let append = Append {
            generation: Generation(1),
            prev: position(10),
            count: 0,
            high_water: Index(10),
            round: 1,
            frees_space: false,
        };
        let message = PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append)));
        PeerMessage { partition, replicas: ReplicaPair::default(), message, records: Default::default() }
    }

    fn heartbeat_that_ends_role_in(partition: PartitionId) -> ShardHeartbeat {
        ShardHeartbeat {
            wal_epoch: 1,
            number: 1,
            acked_number: 0,
            wall: WallMs(0),
            disk: Default::default(),
            ended: vec![(partition, Generation(1))],
            watermarks: Vec::new(),
            lease_promise: Default::default(),
        }
    }

    fn deliver(inbox: &mut PeerInbox, running: &mut ReplicaSet) {
        inbox.deliver(running, &AbsentReplicas::default(), &mut TestContext::default().cx());
    }

    #[test]
    fn message_touches_only_its_replica() {
        let mut inbox = PeerInbox::default();
        let mut running = followers(&[P, Q]);
        inbox.receive(PEER.node, append(Q));
        deliver(&mut inbox, &mut running);
        assert_eq!(poll(&mut running), [Q]);
        assert!(!inbox.has_messages() && !inbox.has_unrouted());
    }

    #[test]
    fn message_for_shard_bypasses_replica() {
        let mut inbox = PeerInbox::default();
        inbox.receive(
            PEER.node,
            PeerMessage { message: PeerBody::Deleted { is_response: false }, ..append(P) },
        );
        assert!(inbox.has_unrouted() && !inbox.has_messages());
    }

    /// Seed 35949: the replica started after the report, and stayed quiesced under its former leader.
    #[test]
    fn early_messages_end_with_their_leadership() {
        let mut inbox = PeerInbox::default();
        let mut running = followers(&[]);
        inbox.receive(PEER.node, append(P));
        inbox.receive(PEER.node, append(Q));
        deliver(&mut inbox, &mut running);
        inbox.buffer_unrouted(Monotonic(10), |_| true);
        // This message arrives in the same tick as the report.
        inbox.receive(PEER.node, append(P));
        deliver(&mut inbox, &mut running);
        inbox.receive_heartbeat(PEER, heartbeat_that_ends_role_in(P));
        inbox.process_heartbeats(&mut running, &mut TestContext::default().cx());
        inbox.buffer_unrouted(Monotonic(10), |_| true);

        let mut running = followers(&[P, Q]);
        inbox.receive_early(&running, Monotonic(1));
        deliver(&mut inbox, &mut running);
        assert_eq!(poll(&mut running), [Q]);
    }

    #[test]
    fn early_message_is_delivered_once_its_replica_has_started() {
        let mut inbox = PeerInbox::default();
        let mut running = followers(&[]);
        inbox.receive(PEER.node, append(P));
        inbox.receive(PEER.node, append(Q));
        deliver(&mut inbox, &mut running);
        inbox.buffer_unrouted(Monotonic(10), |id| id == P);
        inbox.receive_early(&running, Monotonic(1));
        assert!(inbox.has_early_messages() && !inbox.has_messages() && !inbox.has_unrouted());

        running.insert(P, follower_of(P));
        running.insert(Q, follower_of(Q));
        poll(&mut running);
        inbox.receive_early(&running, Monotonic(2));
        deliver(&mut inbox, &mut running);
        assert_eq!(poll(&mut running), [P], "the other message was dropped");
    }

    #[test]
    fn broken_channel_drops_only_inputs_of_its_peer() {
        let mut inbox = PeerInbox::default();
        let mut running = followers(&[P, Q]);
        inbox.receive(PEER.node, append(P));
        inbox.receive(NodeId(3), append(Q));
        inbox.receive_heartbeat(PEER, heartbeat_that_ends_role_in(P));
        inbox.forget(PEER);
        assert!(!inbox.has_heartbeats());
        deliver(&mut inbox, &mut running);
        assert_eq!(poll(&mut running), [Q]);
    }

    #[test]
    fn heartbeat_touches_replica_whose_role_it_ends() {
        let mut inbox = PeerInbox::default();
        let mut running = followers(&[P]);
        inbox.receive_heartbeat(PEER, heartbeat_that_ends_role_in(P));
        inbox.process_heartbeats(&mut running, &mut TestContext::default().cx());
        assert_eq!(poll(&mut running), [P]);
        assert!(!inbox.has_heartbeats());
    }

    #[test]
    fn leader_creates_only_newer_replica_in_this_directory() {
        let running = followers(&[Q]);
        let mut absent = AbsentReplicas::new(Incarnation(7), Default::default());
        absent.insert_former(P, &RestoredState::joining(position(5), Ticket(0), (Generation(1), None)), None);
        let creates = |id, added_at, directory| {
            let replicas = ReplicaPair { from: Position::ZERO, to: position(added_at), directory };
            replica_to_create(&running, &absent, &PeerMessage { replicas, ..append(id) }).is_some()
        };
        assert!(creates(P, 6, Incarnation(7)));
        assert!(!creates(P, 5, Incarnation(7)), "this replica was removed");
        assert!(!creates(P, 6, Incarnation(3)), "the message is for an earlier data directory");
        assert!(!creates(Q, 6, Incarnation(7)), "the running replica has entries");
    }
}
