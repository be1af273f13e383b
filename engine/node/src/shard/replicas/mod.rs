//! The replicas of a shard, and the work that is pending for them.
//!
//! A shard may have thousands of replicas, but a tick (one iteration of the event loop) polls only a few of them. Each
//! input is delivered to the replica that it concerns and marks that replica as *touched*, and at the end of the tick
//! each touched replica is polled once. Inputs that do not fit into the batch that the WAL is currently filling wait
//! here, in order. They are said to wait for *room* in the WAL, which is unrelated to free disk space.
//!
//! An idle partition is *quiesced*: its replicas exchange no Raft heartbeats, and rely on *shard heartbeats* instead.
//! One shard heartbeat covers all the partitions that two shards share.
//!
//! A replica is identified by its node and by `added_at`, the position of the configuration entry that added it,
//! because a node may leave a partition and join it again. The *core* is the consistent core, the Raft group that
//! stores the cluster's metadata, and the *catalog* is the core's list of logs and partitions.

mod corruption_delay;
mod deletion_probe;
pub(super) mod early_messages;
pub(super) mod members;
pub(super) mod peer_backlog;
pub(super) mod retained_logs;
pub(super) mod write_queue;

use super::DISK_FULL;
use super::catalog::Presence;
use super::recovery::origins::{Origins, PartitionOrigin};
use crate::mailbox::events::{Event, EventHub};
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::mailbox::watermarks::Leadership;
use crate::model::options::Options;
use crate::model::transport::{PeerBody, PeerMessage, PeerShard, ShardHeartbeat};
use crate::replica::schedule::{IdleTracker, Partitions, TickQueue, TouchedPartitions, WatermarkSenders};
use crate::replica::{BATCH_BYTES_TARGET, Blocked, Context, Machine, Outbox, PartitionReplica};
use crate::request::{Request, RequestError, UnavailableReason};
use crate::services::{Liveness, ReadPurpose};
use crate::snapshot::Snapshots;
use bytes::Bytes;
use corruption_delay::CorruptionDelay;
use early_messages::EarlyMessages;
use members::{FormerReplica, FormerReplicas};
use peer_backlog::PeerBacklog;
use retained_logs::RetainedLogs;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;
use tidelog_consensus::{
    CorruptRange, DiskState, ImmediateMessage, Input, Member, Message, Observation, RestoredState, Role,
};
use tidelog_metadata::{Core, PartitionMap};
use tidelog_types::memory::RETAINED_QUEUE_CAPACITY;
use tidelog_types::{
    AppendOptions, Clock, Incarnation, Index, Monotonic, NodeId, PartitionId, Position, Ticket,
};
use tidelog_wal::{ReadError, ReadId, RecordRange, Wal, WalError, WalEvent};
use write_queue::{HoldReason, WriteQueue};

/// The delay between two consecutive groups of [`Options::campaigns_max`] campaigns.
const CAMPAIGN_GROUP_INTERVAL: Duration = Duration::from_millis(20);
/// The time, per partition, over which elections are spread after a peer's process has exited.
const CAMPAIGN_SPREAD: Duration = Duration::from_micros(20);
/// The interval between the first heartbeats that successive quiesced leaders send to a reconnected peer.
const RECONNECT_HEARTBEAT_SPACING: Duration = Duration::from_micros(20);

/// The replicas of a shard with their pending work.
#[derive(Default)]
pub(super) struct Replicas {
    pub(super) partitions: Partitions,
    /// The time at which each replica's next timer is due.
    ticks: TickQueue,
    /// Leaders that were touched since the last shard heartbeat, so their watermarks may have advanced.
    touched_leaders: WatermarkSenders,
    /// The campaigning replicas that count against `campaigns_max`.
    candidates: BTreeSet<PartitionId>,
    campaigns_max: usize,
    /// Replicas that were touched in this tick and must be polled to publish watermarks, reschedule timers and send
    /// entries.
    touched: TouchedPartitions,
    /// Finds idle replicas, so that their queues can release memory.
    idle: IdleTracker,
    /// Partitions whose entries cannot be sent until the WAL submits its next batch, each with its last readable
    /// index.
    unsent: Vec<(PartitionId, Index)>,
    /// Peer messages received in this tick.
    messages: Vec<(NodeId, PeerMessage)>,
    /// Shard heartbeats received in this tick.
    heartbeats: Vec<(PeerShard, ShardHeartbeat)>,
    /// Peer messages that wait, in order, for room in the WAL's current batch.
    backlog: PeerBacklog,
    pub(super) writes: WriteQueue,
    /// Replicas that are due to take a snapshot.
    snapshots_due: BTreeSet<PartitionId>,
    /// Replicas that must fetch a snapshot from a peer to catch up.
    snapshots_missing: BTreeSet<PartitionId>,
    /// Whether the disk has no space for another segment.
    pub(super) is_disk_full: bool,
    /// Replicas that were removed from their partitions.
    pub(super) former: FormerReplicas,
    /// The origin (name and initial replicas) of each partition, other than the core, for which the WAL has any state.
    pub(super) origins: Origins,
    /// The recovered state of partitions whose origin is corrupt. Their replicas cannot start until the catalog
    /// supplies it.
    pub(super) dormant: BTreeMap<PartitionId, RestoredState>,
    corruption_delay: CorruptionDelay,
    pub(super) deletion_probe: deletion_probe::DeletionProbe,
    pub(super) early_messages: EarlyMessages,
    /// Peer messages of this tick that are not addressed to any replica of this shard.
    pub(super) unrouted_messages: Vec<(NodeId, PeerMessage)>,
    /// The retained logs of removed replicas.
    retained_logs: RetainedLogs,
    /// The incarnation (unique id) by which messages identify this node's data directory:
    /// [`crate::model::transport::ReplicaPair::directory`].
    directory: Incarnation,
}

/// A change to a replica, detected when the replica is polled at the end of a tick.
pub(super) enum ReplicaChange<'a> {
    Leadership(Leadership),
    Members,
    /// The state of the consistent core may have changed.
    Core(&'a Core),
}

impl Replicas {
    /// `peer_bytes_max` limits the bytes of peer messages that wait for room in the WAL.
    pub(super) fn new(directory: Incarnation, options: &Options, origins: Origins) -> Replicas {
        let (backlog, campaigns_max) = (PeerBacklog::new(options.limits.peer_bytes), options.campaigns_max);
        Replicas { backlog, campaigns_max, directory, origins, ..Replicas::default() }
    }

    pub(super) fn directory(&self) -> Incarnation {
        self.directory
    }

    /// Returns the replica of a partition, and marks it to be polled at the end of the tick.
    #[inline]
    pub(super) fn touch(&mut self, id: PartitionId) -> Option<&mut PartitionReplica> {
        let replica = self.partitions.get_mut(id)?;
        self.touched.insert(replica);
        Some(replica)
    }

    pub(super) fn touch_all(&mut self) {
        let ids: Vec<_> = self.partitions.iter().map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| _ = self.touch(id));
    }

    /// Notifies every replica that the disk has stalled or recovered. A quiesced replica would not notice otherwise,
    /// because it has no timer due and its requests may be waiting for room in the WAL.
    pub(super) fn on_disk_change(&mut self, disk: DiskState) {
        self.partitions.iter_mut().for_each(|partition| partition.set_disk_state(disk));
        self.touch_all();
    }

    /// The replicas of the partitions that this shard has in common with a peer's shard.
    pub(super) fn shared_with(&mut self, peer: PeerShard) -> impl Iterator<Item = &mut PartitionReplica> {
        self.partitions.iter_mut().filter(move |local_replica| peer.owns_partition(local_replica.id()))
    }

    /// Delivers a peer's message to its replica. Returns `false` if the WAL ran out of room, in which case `message`
    /// holds the undelivered remainder.
    #[inline]
    fn deliver_message(&mut self, cx: &mut Context<'_>, from: NodeId, message: &mut PeerMessage) -> bool {
        match self.partitions.get_mut(message.partition) {
            Some(local_replica) if local_replica.replica().member().added_at == message.replicas.to => {
                self.touched.insert(local_replica);
                local_replica.on_message(cx, from, message)
            }
            _ => {
                self.deliver_to_unknown_replica(cx, from, message);
                true
            }
        }
    }

    /// Handles a message to a replica that this shard does not have.
    fn deliver_to_unknown_replica(&mut self, cx: &mut Context<'_>, from: NodeId, message: &PeerMessage) {
        if let Some((id, added_at)) = self.replica_to_create(message) {
            return cx.outbox.report_added(id, added_at);
        }
        let Some(local_replica) = self.touch(message.partition) else {
            return self.unrouted_messages.push((from, message.clone()));
        };
        // A sender that addresses an earlier replica on this node may be out of date.
        if message.replicas.to < local_replica.replica().member().added_at {
            local_replica
                .handle(cx, Input::Misaddressed(Member { node: from, added_at: message.replicas.from }));
        }
    }

    /// Whether peer messages or writes are waiting for room in the WAL.
    pub(super) fn waits_for_room(&self) -> bool {
        !self.is_disk_full && (!self.backlog.is_empty() || self.writes.blocked() == Some(Blocked::NoRoom))
    }

    /// The number of this tick's peer messages that have not been delivered yet.
    pub(super) fn message_count(&self) -> usize {
        self.messages.len()
    }

    /// The bytes of the peer messages that wait for room in the WAL.
    pub(super) fn backlog_bytes(&self) -> usize {
        self.backlog.bytes()
    }

    /// Whether no request and no peer message is waiting.
    pub(super) fn is_idle(&self) -> bool {
        self.writes.is_empty()
            && self.backlog.is_empty()
            && self.partitions.iter().all(|(_, local_replica)| local_replica.pending_requests() == 0)
    }

    /// Whether [`Self::deliver`] has any messages or writes to deliver.
    #[inline]
    pub(super) fn has_deliveries(&self) -> bool {
        !self.messages.is_empty() || !self.backlog.is_empty() || !self.writes.is_empty()
    }

    /// Whether any replica is waiting for [`Self::poll_touched`].
    #[inline]
    pub(super) fn needs_poll(&self) -> bool {
        !self.touched.is_empty() || !self.unsent.is_empty()
    }

    /// Whether shard heartbeats wait for [`Self::process_heartbeats`].
    pub(super) fn has_heartbeats(&self) -> bool {
        !self.heartbeats.is_empty()
    }

    /// The time at which the next timer is due, or `now` if the blocked write queue can make progress.
    #[inline]
    pub(super) fn deadline(&self, wal: &Wal, now: Monotonic) -> Option<Monotonic> {
        // The batch that had reached its target size has been submitted.
        let has_room =
            self.writes.blocked() == Some(Blocked::TargetReached) && wal.growing_bytes() < BATCH_BYTES_TARGET;
        if has_room { Some(now) } else { self.ticks.next() }
    }

    /// The earliest deadline of a request that is held for a new partition. Returns `now` if early messages were
    /// released, or if `snapshots` has not been informed of a replica's need for a snapshot yet.
    pub(super) fn housekeeping_deadline(&self, snapshots: &Snapshots, now: Monotonic) -> Option<Monotonic> {
        // A snapshot that is already requested has its own schedule, so touching its replica does not make it due
        // earlier.
        let has_new_snapshot_request = self.has_snapshot_requests()
            && (self.snapshots_due.iter().any(|id| !snapshots.is_scheduled(*id))
                || self.snapshots_missing.iter().any(|id| !snapshots.is_fetching(*id)));
        if has_new_snapshot_request || !self.messages.is_empty() { Some(now) } else { self.writes.deadline() }
    }

    /// Fails all requests that are waiting for the WAL.
    pub(super) fn abandon(&mut self, cx: &mut Context<'_>, reason: UnavailableReason, detail: &str) {
        for read in cx.storage.reads.abandon() {
            cx.network.clients().respond_to_readers(read, Err(RequestError::unavailable(reason, detail)));
        }
        for reply_to in self.writes.abandon() {
            cx.respond(reply_to, Err(RequestError::unavailable(reason, detail)));
        }
        self.partitions.iter_mut().for_each(|local_replica| local_replica.fail_pending(cx, reason, detail));
    }

    // --- requests ----------------------------------------------------------------------------------------

    /// Whether a write can be queued without further checks. The checks run once for consecutive writes to one
    /// partition.
    #[inline]
    pub(super) fn can_enqueue(&self, id: PartitionId) -> bool {
        let can_start_batch = || {
            self.writes.blocked().is_none()
                && !self.is_disk_full
                && !self.writes.is_held(id, HoldReason::NoLeader)
                && self.partitions.get(id).is_some()
        };
        id != PartitionId::CORE && (self.writes.extends_last_batch(id) || can_start_batch())
    }

    /// Moves up to `max_count` writes from the front of `requests` into the write queue, and returns how many it moved.
    #[inline]
    pub(super) fn enqueue_writes(
        &mut self,
        requests: &mut VecDeque<QueuedRequest>,
        max_count: usize,
    ) -> usize {
        let mut last_partition = None;
        let is_queueable_write = |queued: &&QueuedRequest| {
            let id = queued.partition;
            matches!(queued.request, Request::Write(_))
                && (last_partition.replace(id) == Some(id) || self.can_enqueue(id))
        };
        let count = requests
            .as_slices()
            .0
            .iter()
            .take(max_count.min(self.writes.remaining_capacity()))
            .take_while(is_queueable_write)
            .count();
        self.writes.push_paced(requests, count);
        count
    }

    /// Passes a request to its replica now, or queues it if it has to wait. The caller must first submit the queued
    /// writes.
    pub(super) fn submit_request(&mut self, cx: &mut Context<'_>, queued: QueuedRequest) {
        let is_write = matches!(queued.request, Request::Write(_));
        if is_write && (self.writes.blocked().is_none() || must_stay_queued(&self.partitions, &queued)) {
            self.writes.push(queued.reply_to, queued.partition, queued.request);
            self.submit_writes(cx);
        } else {
            self.bypass(cx, queued);
        }
    }

    /// Submits the queued writes to their replicas, as far as they fit into the WAL's current batch.
    pub(super) fn submit_writes(&mut self, cx: &mut Context<'_>) {
        if self.writes.next_batch().is_some() && !self.submit_batches(cx) {
            self.bypass_blocked_queue(cx);
        }
    }

    /// Retries the writes that were waiting for room in the WAL or for their partition's settings.
    #[inline]
    pub(super) fn resume_writes(&mut self, cx: &mut Context<'_>) {
        if self.writes.is_empty() {
            return;
        }
        self.writes.unblock();
        let is_ready = |id| !self.partitions.get(id).is_some_and(PartitionReplica::awaits_settings);
        let has_released_writes = self.writes.has_holds()
            && self.writes.release_settings_holds(cx.clock.now, is_ready, |reply_to, error| {
                cx.respond(reply_to, Err(error))
            });
        if !self.submit_batches(cx) && has_released_writes {
            self.bypass_blocked_queue(cx);
            // An append that arrived before the disk filled up must not block a trim.
            if self.is_disk_full {
                self.reject_writes_disk_full(cx);
            }
        }
    }

    /// Submits the queued writes in batches by partition, so that each replica is looked up only once. Returns `false`
    /// if the queue is blocked.
    fn submit_batches(&mut self, cx: &mut Context<'_>) -> bool {
        self.writes.group_by_partition();
        while let Some(id) = self.writes.next_batch() {
            self.partitions.prefetch(|| self.writes.second_batch());
            let local_replica = self
                .partitions
                .get_mut(id)
                .expect("a replica's queued writes are rejected when it is dropped");
            if local_replica.awaits_settings() || self.writes.is_held(id, HoldReason::NoSettings) {
                self.touched.insert(local_replica);
                self.writes.await_settings(cx.clock.now, |reply_to, error| cx.respond(reply_to, Err(error)));
                continue;
            }
            if self.writes.first_batch_exceeds(local_replica.coalesced_appends_max()) {
                self.writes.split_coalesced();
            }
            self.writes.submit_batch(|writes| local_replica.handle_requests(cx, writes));
            if !local_replica.awaits_only_local_disk() {
                self.touched.insert(local_replica);
            }
        }
        self.writes.blocked().is_none()
    }

    /// Removes the requests that need no room in the WAL from a blocked queue and handles them, for example writes to
    /// partitions that another node leads.
    fn bypass_blocked_queue(&mut self, cx: &mut Context<'_>) {
        for queued in self.writes.remove(|queued| !must_stay_queued(&self.partitions, queued)) {
            self.bypass(cx, queued);
        }
    }

    /// Passes a request that needs no room in the WAL directly to its replica.
    fn bypass(&mut self, cx: &mut Context<'_>, mut queued: QueuedRequest) {
        if let Some(local_replica) = self.touch(queued.partition) {
            local_replica
                .handle_requests(cx, std::slice::from_mut(&mut queued))
                .expect("only a write to a leader's log needs room");
        }
    }

    /// Appends a node's command to the consistent core if this shard leads the core, and otherwise forwards it to the
    /// leader.
    pub(super) fn submit_core_command(&mut self, cx: &mut Context<'_>, command: Bytes) {
        let core = PartitionId::CORE;
        let Some(replica) = self.partitions.get_mut(core) else { return };
        if replica.replica().is_leader() {
            let request = Request::append(core, AppendOptions::new(), command.into());
            // If there is no room, the command is sent again later.
            _ = replica.handle_requests(cx, &mut [QueuedRequest::new(ReplyTo::Node, core, request)]);
            self.touched.insert(replica);
        } else {
            cx.network.peers().send_command(replica.replica(), command);
        }
    }

    fn reject_writes_disk_full(&mut self, cx: &mut Context<'_>) {
        for write in self.writes.remove(|_| true) {
            cx.respond(write.reply_to, Err(DISK_FULL));
        }
    }

    // --- peers -------------------------------------------------------------------------------------------

    /// Queues a peer's message for [`Self::deliver`].
    pub(super) fn receive(&mut self, from: NodeId, message: PeerMessage) {
        // Messages about deleted partitions and about links are handled by the shard and not by a replica.
        let is_for_shard = matches!(message.message, PeerBody::Deleted { .. } | PeerBody::Link { .. });
        if is_for_shard { &mut self.unrouted_messages } else { &mut self.messages }.push((from, message));
    }

    /// Queues a shard heartbeat for [`Self::process_heartbeats`].
    pub(super) fn receive_heartbeat(&mut self, from: PeerShard, heartbeat: ShardHeartbeat) {
        self.heartbeats.push((from, heartbeat));
    }

    /// Queues the messages that arrived before their replicas started. [`Self::deliver`] must follow in the same tick.
    pub(super) fn receive_early(&mut self, now: Monotonic) {
        for (from, message) in self.early_messages.release(now, |id| self.partitions.get(id).is_some()) {
            self.receive(from, message);
        }
    }

    /// Delivers the backlog of peer messages, then the messages of this tick, and then the requests that were waiting.
    pub(super) fn deliver(&mut self, cx: &mut Context<'_>) {
        while let Some((from, mut message, charged_bytes)) = self.backlog.pop() {
            if !self.deliver_message(cx, from, &mut message) {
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
            self.deliver_messages(cx);
        }
        self.resume_writes(cx);
    }

    /// Delivers this tick's messages. Entries that do not fit into the WAL join the backlog in order, but messages
    /// without entries (heartbeats, votes) overtake the backlog.
    fn deliver_messages(&mut self, cx: &mut Context<'_>) {
        let mut messages = std::mem::take(&mut self.messages);
        let mut remaining = messages.iter_mut();
        while let Some((from, message)) = remaining.next() {
            self.partitions.prefetch(|| remaining.as_slice().first().map(|(_, next)| next.partition));
            let must_wait = !message.records.is_empty() && !self.backlog.is_empty();
            if must_wait || !self.deliver_message(cx, *from, message) {
                self.backlog.push(&cx.storage.io.buffers(), *from, message.clone());
            }
        }
        messages.clear();
        self.messages = messages;
    }

    /// Processes this tick's shard heartbeats, after its messages, and detects peers whose heartbeats or heartbeat
    /// responses are overdue.
    pub(super) fn process_heartbeats(&mut self, cx: &mut Context<'_>) {
        if self.heartbeats.is_empty() && cx.network.liveness.deadline().is_none_or(|at| cx.clock.now < at) {
            return;
        }
        let (mut received_heartbeats, now) = (std::mem::take(&mut self.heartbeats), cx.clock.now);
        for (from, heartbeat) in &received_heartbeats {
            if cx.network.liveness.ends_wal_epoch(*from, heartbeat) {
                self.copy_liveness_to_replicas(*from, cx.network.liveness, cx.clock);
            }
            let changes = cx.network.liveness.handle_incoming(cx.clock, *from, heartbeat);
            // The peer's shard has closed or reopened its WAL, so all its replicas have lost their Raft roles.
            if changes.wal_epoch_ended {
                self.touch_shared(*from, |local_replica| {
                    local_replica.observe(now, Observation::HeartbeatAcksStopped(from.node));
                    local_replica.handle(cx, Input::RoleEnded(from.node, None));
                });
            }
            // Before its first ack, the peer may have stopped following the local leaders unnoticed, so they must not
            // assume that it has followed them without interruption.
            if changes.acks_started {
                let Replicas { partitions, ticks, .. } = &mut *self;
                for local_replica in
                    partitions.iter_mut().filter(|local_replica| from.owns_partition(local_replica.id()))
                {
                    local_replica.observe(now, Observation::HeartbeatAcksStopped(from.node));
                    ticks.schedule(local_replica);
                }
            }
            for (id, generation) in heartbeat.ended.iter().filter(|(id, _)| from.owns_partition(*id)) {
                if let Some(local_replica) = self.partitions.get_mut(*id) {
                    local_replica.handle(cx, Input::RoleEnded(from.node, Some(*generation)));
                    self.touched.insert(local_replica);
                }
            }
            for leader_watermarks in &heartbeat.watermarks {
                if let Some(local_replica) = self.partitions.get_mut(leader_watermarks.partition) {
                    local_replica.on_leader_watermarks(cx, from.node, leader_watermarks);
                    self.touched.insert(local_replica);
                }
            }
            if changes.heartbeats_resumed {
                self.touch_shared(*from, |_| {});
            }
        }
        // An acknowledged shard heartbeat can confirm a leadership, which linearizable reads may be waiting for.
        if received_heartbeats.iter().any(|(_, heartbeat)| heartbeat.acked_number > 0) {
            let mut reading_partitions = cx.network.liveness.take_reading_partitions();
            reading_partitions.retain(|id| {
                self.partitions.get_mut(*id).is_some_and(|local_replica| {
                    self.touched.insert(local_replica);
                    local_replica.on_shard_heartbeats_acked(cx)
                })
            });
            cx.network.liveness.requeue_reading_partitions(reading_partitions);
        }
        cx.network
            .liveness
            .extend_timeouts_during_bulk_data(now, |peer| cx.network.transport.receiving_bulk_at(peer));
        while let Some((peer, last_heard)) = cx.network.liveness.take_heartbeat_timeout(now) {
            tracing::info!(%peer, "no shard heartbeat received for an election timeout");
            self.touch_shared(peer, |local_replica| {
                local_replica.observe(now, Observation::HeartbeatsStopped(peer.node, last_heard))
            });
        }
        while let Some(peer) = cx.network.liveness.take_ack_timeout(now) {
            tracing::info!(%peer, "no response to shard heartbeats for an election timeout");
            self.touch_shared(peer, |local_replica| {
                local_replica.observe(now, Observation::HeartbeatAcksStopped(peer.node))
            });
        }
        received_heartbeats.clear();
        self.heartbeats = received_heartbeats;
    }

    /// Queues the watermarks that have advanced, to be sent with the next shard heartbeats.
    pub(super) fn queue_watermarks(&mut self, liveness: &mut Liveness) {
        self.touched_leaders.drain(&mut self.partitions, |local_replica| {
            local_replica
                .heartbeats()
                .take_watermarks(|node, watermarks| liveness.queue_leader_marks(node, watermarks));
        });
    }

    /// Handles a new channel to a peer's shard. Quiesced leaders contact the peer at staggered times, because thousands
    /// of messages at once would delay the heartbeats to all other nodes.
    pub(super) fn on_peer_connected(
        &mut self,
        liveness: &mut Liveness,
        clock: Clock,
        peer: PeerShard,
        election_timeout: Duration,
    ) {
        if liveness.has_channel(peer) {
            self.copy_liveness_to_replicas(peer, liveness, clock);
        }
        liveness.on_connected(peer);
        let delay_max = election_timeout / 4;
        let Replicas { partitions, touched, ticks, .. } = self;
        let mut quiesced_count = 0;
        for local_replica in
            partitions.iter_mut().filter(|local_replica| peer.owns_partition(local_replica.id()))
        {
            let was_quiesced = local_replica.replica().is_quiet();
            local_replica.heartbeats().record_lease_promise(liveness, clock);
            local_replica.observe(clock.now, Observation::HeartbeatsStopped(peer.node, clock.now));
            local_replica.observe(clock.now, Observation::ChannelUp(peer.node));
            if was_quiesced {
                local_replica.observe(
                    clock.now,
                    Observation::DeferHeartbeat(
                        (RECONNECT_HEARTBEAT_SPACING * quiesced_count).min(delay_max),
                    ),
                );
                ticks.schedule(local_replica);
                quiesced_count += 1;
            } else {
                touched.insert(local_replica);
            }
        }
    }

    /// Handles the loss of the channel to a peer's shard.
    pub(super) fn on_peer_disconnected(&mut self, liveness: &mut Liveness, clock: Clock, peer: PeerShard) {
        self.copy_liveness_to_replicas(peer, liveness, clock);
        let last_heard = liveness.on_disconnected(peer);
        // The next channel may come from another process, whose messages must not follow those queued
        // from this one.
        self.backlog.forget(peer);
        self.early_messages.forget(peer);
        let is_from_peer = |from: NodeId, partition| from == peer.node && peer.owns_partition(partition);
        self.messages.retain(|(from, message)| !is_from_peer(*from, message.partition));
        self.heartbeats.retain(|(from, _)| *from != peer);
        self.shared_with(peer).for_each(|local_replica| {
            last_heard.into_iter().for_each(|last_heard| {
                local_replica.observe(clock.now, Observation::HeartbeatsStopped(peer.node, last_heard))
            });
            local_replica.observe(clock.now, Observation::ChannelDown(peer.node));
        });
        self.touch_all();
    }

    /// Handles the exit of a peer's process. The resulting elections are spread over a short time, because there may be
    /// thousands of them.
    pub(super) fn on_peer_exited(&mut self, clock: Clock, peer: PeerShard, election_timeout: Duration) {
        let partition_count = u32::try_from(self.partitions.iter().count()).unwrap_or(u32::MAX);
        let spread = CAMPAIGN_SPREAD.saturating_mul(partition_count);
        let campaign_within = (election_timeout / 10).max(spread).min(election_timeout);
        self.shared_with(peer).for_each(|local_replica| {
            local_replica.observe(clock.now, Observation::ProcessExited(peer.node, campaign_within))
        });
        self.touch_all();
    }

    /// Passes a peer's last heartbeat response, and the lease promises made to that peer, to the replicas before the
    /// shard discards them. A quiesced leader has not checked them for a long time, and would otherwise consider the
    /// peer unreachable since its last check.
    fn copy_liveness_to_replicas(&mut self, peer: PeerShard, liveness: &Liveness, clock: Clock) {
        self.shared_with(peer).for_each(|local_replica| local_replica.heartbeats().refresh(liveness, clock));
    }

    /// Calls `action` on each replica whose partition this shard shares with `peer`, and marks the replica as touched.
    fn touch_shared(&mut self, peer: PeerShard, mut action: impl FnMut(&mut PartitionReplica)) {
        let Replicas { partitions, touched, .. } = self;
        for local_replica in
            partitions.iter_mut().filter(|local_replica| peer.owns_partition(local_replica.id()))
        {
            action(local_replica);
            touched.insert(local_replica);
        }
    }

    // --- the WAL -----------------------------------------------------------------------------------------

    /// Passes the events of the WAL to the replicas that they concern. Returns the failure of the WAL, if it reports
    /// one.
    pub(super) fn handle_wal_events(
        &mut self,
        cx: &mut Context<'_>,
        events: &mut Vec<WalEvent>,
        hub: &EventHub,
    ) -> Option<WalError> {
        let mut failure = None;
        events.reverse();
        while let Some(event) = events.pop() {
            self.partitions.prefetch(|| match events.last() {
                Some(WalEvent::Durable { partition, .. }) => Some(*partition),
                _ => None,
            });
            match event {
                WalEvent::Durable { partition, ticket } => {
                    if let Some(local_replica) = self.touch(partition) {
                        local_replica.on_durable(cx, ticket);
                    }
                }
                WalEvent::Read { read, result } => self.on_read_completed(cx, read, result),
                // From here on, the WAL reports nothing as durable. It is closed and reopened once it has been given
                // the remaining completions of this tick.
                WalEvent::Failed { error } => failure = Some(error),
                WalEvent::Full => {
                    tracing::warn!(
                        "no disk space for another segment: appends are rejected until space is freed"
                    );
                    self.is_disk_full = true;
                    hub.publish(Event::DiskFull);
                    self.reject_writes_disk_full(cx);
                }
                WalEvent::Corrupt { partition, first, last, generation, error } => {
                    // No replica repairs the retained log of a removed replica, so unless that log is deleted, its
                    // segment could never be reused.
                    self.retained_logs.expire(partition);
                    if let Some(local_replica) = self.touch(partition) {
                        local_replica.on_corruption_found(
                            cx,
                            CorruptRange { first, last, generation },
                            &error.to_string(),
                        );
                    }
                }
                WalEvent::SpaceAvailable => {
                    tracing::info!("disk space for segments is available again");
                    self.is_disk_full = false;
                    *cx.storage.full_disk_budget = Default::default();
                    hub.publish(Event::DiskHasSpace);
                }
            }
        }
        failure
    }

    fn on_read_completed(
        &mut self,
        cx: &mut Context<'_>,
        read: ReadId,
        result: Result<RecordRange, ReadError>,
    ) {
        let purpose = cx.storage.reads.finish(read);
        if let (Some(purpose), Err(error)) = (&purpose, &result) {
            let partition = purpose.partition();
            if let Some(local_replica) = self.touch(partition) {
                local_replica.on_read_failed(cx, error);
            }
        }
        // Retention or a truncation may remove entries while they are being read, which is not a fault.
        if let Err(error) = &result
            && !matches!(error, ReadError::Busy | ReadError::NotInLog { .. })
        {
            tracing::warn!(%error, "a read from the WAL failed");
        }
        match purpose {
            Some(ReadPurpose::Client { partition, request: pending_read }) => {
                match self.partitions.get_mut(partition) {
                    Some(local_replica) => {
                        local_replica.with_reader(cx, |reader| reader.on_disk_read(pending_read, result))
                    }
                    None => {
                        let reason = "this node no longer has a replica of the partition";
                        cx.network.clients().respond_to_readers(
                            pending_read,
                            Err(RequestError::unavailable(UnavailableReason::Other, reason)),
                        );
                    }
                }
            }
            Some(ReadPurpose::Peer { partition, peer }) => {
                let bytes = result.as_ref().map_or(0, |range| range.read_bytes);
                cx.storage.reads.charge(cx.storage.load, cx.clock.now, peer, bytes);
                if let Some(local_replica) = self.touch(partition) {
                    local_replica.on_peer_read(peer, result.ok());
                }
            }
            Some(ReadPurpose::Repair { partition, peer }) => {
                if let (Ok(range), Some(local_replica)) = (result, self.partitions.get(partition)) {
                    crate::replica::send_repair_range(
                        &mut cx.network.peers(),
                        local_replica.replica(),
                        peer,
                        range,
                    );
                }
            }
            Some(ReadPurpose::Apply { partition }) => {
                if let Some(local_replica) = self.touch(partition) {
                    local_replica.on_apply_read(cx, result.ok());
                }
            }
            None => {}
        }
    }

    /// Retries the replicas' log writes that were waiting for room in the WAL. A replica whose writes still do not fit
    /// is reported as blocked again.
    pub(super) fn write_blocked(&mut self, cx: &mut Context<'_>) {
        for id in cx.outbox.take_blocked() {
            let Some(local_replica) = self.partitions.get_mut(id) else { continue };
            match local_replica.retry_blocked_writes(cx) {
                true => cx.outbox.report_blocked(id),
                false => self.touched.insert(local_replica),
            }
        }
    }

    /// Submits the WAL's current batch. With `may_wait`, the batch may be delayed for writers that have just received a
    /// response and are likely to append again.
    #[inline]
    pub(super) fn write_batch(&mut self, cx: &mut Context<'_>, may_wait: bool) {
        let ready_bytes = (cx.storage.wal.is_ready() && may_wait).then(|| cx.storage.wal.growing_bytes());
        if cx.network.batch_delay.should_delay(
            cx.clock.now,
            ready_bytes,
            cx.storage.wal.last_write_duration(),
        ) {
            // The batch is submitted in a later tick.
        } else if self.may_checkpoint(cx.outbox, cx.storage.wal, cx.clock.now) {
            cx.storage.wal.flush_with_checkpoint(cx.storage.io, &mut |id, out| self.save(id, out));
        } else {
            cx.storage.wal.flush(cx.storage.io);
            // Blocked writes go to the front of the next batch, because under load new entries would otherwise use up
            // all the room again.
            self.write_blocked(cx);
        }
    }

    /// Whether a checkpoint may begin. No replica may have a blocked write, and corruption found during recovery
    /// delays the checkpoint for a while. A lost partition origin counts as corruption. If the disk is short of space,
    /// the checkpoint does not wait for repairs, because repairs need the space that checkpoints free.
    #[inline]
    pub(super) fn may_checkpoint(&mut self, outbox: &Outbox, wal: &Wal, now: Monotonic) -> bool {
        let awaits_repair = self
            .corruption_delay
            .should_delay(now, outbox.has_corruption_from_open() || !self.dormant.is_empty());
        (!awaits_repair || wal.is_short_of_space()) && !outbox.has_blocked()
    }

    /// Appends a partition's state for a checkpoint.
    pub(super) fn save(&self, id: PartitionId, out: &mut Vec<u8>) {
        PartitionOrigin::save(self.origins.get(&id), out);
        if let Some(local_replica) = self.partitions.get(id) {
            local_replica.replica().save(out);
        } else if let Some(former) = self.former.get(&id) {
            out.extend_from_slice(&former.state);
        } else if let Some(dormant) = self.dormant.get(&id) {
            dormant.save(out);
        }
    }

    // --- the work of a tick ------------------------------------------------------------------------------

    /// Serves client reads in order of arrival, up to the byte limit of one tick.
    pub(super) fn serve_reads(&mut self, cx: &mut Context<'_>) {
        while let Some((id, read)) = cx.storage.reads.dequeue() {
            // The reader has given up.
            if !read.is_awaited() {
                continue;
            }
            let Some(local_replica) = self.partitions.get_mut(id) else {
                let reason = "this node no longer has a replica of the partition";
                cx.network.clients().respond_to_readers(
                    read,
                    Err(RequestError::unavailable(UnavailableReason::Other, reason)),
                );
                continue;
            };
            #[allow(clippy::result_large_err)] // the error hands the read back to the caller
            let served_now = local_replica.with_reader(cx, |reader| reader.serve_now(read));
            if local_replica.parked_reads() > 0 {
                self.touched.insert(local_replica); // its deadline may have changed
            }
            match served_now {
                Ok(bytes) => cx.storage.reads.record_served(bytes),
                // The queue resumes when one of the disk reads in flight completes.
                Err(read) => return cx.storage.reads.requeue_front(id, read),
            }
        }
    }

    /// Resumes the state machines that have completed a call, or that ran out of budget in the last tick.
    pub(super) fn apply(&mut self, cx: &mut Context<'_>, ids: impl IntoIterator<Item = PartitionId>) {
        for id in ids {
            if let Some(local_replica) = self.partitions.get_mut(id) {
                local_replica.apply(cx);
                self.touched.insert(local_replica);
            }
        }
    }

    /// Ticks the replicas whose timers are due. `map` supplies additional nodes that a candidate may query.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        let now = cx.clock.now;
        let mut postponed_count = 0;
        while let Some(id) = self.ticks.pop(now, &mut self.partitions) {
            let Some(local_replica) = self.partitions.get_mut(id) else { continue };
            self.touched.insert(local_replica);
            let is_campaign_due = |local_replica: &PartitionReplica| {
                local_replica.replica().status().campaign_at.is_some_and(|at| at <= now)
                    && !local_replica.replica().is_sole_member()
            };
            // A campaign that has outlasted its timer waits for a slow disk or for a missing quorum. It gives up its
            // slot, because it would otherwise keep the remaining partitions from electing their leaders.
            if is_campaign_due(local_replica) && !self.candidates.remove(&id) {
                if self.candidates.len() < self.campaigns_max {
                    self.candidates.insert(id);
                } else {
                    postponed_count += 1;
                    let groups_ahead =
                        u32::try_from(postponed_count / self.campaigns_max).unwrap_or(u32::MAX);
                    local_replica.observe(
                        now,
                        Observation::DeferCampaign(CAMPAIGN_GROUP_INTERVAL * (groups_ahead + 1)),
                    );
                }
            }
            if is_campaign_due(local_replica) {
                local_replica.query_non_members(cx, map);
            }
            local_replica.tick(cx);
        }
    }

    /// Whether a replica has requested to take or to fetch a snapshot since the last [`Self::run_snapshots`].
    pub(super) fn has_snapshot_requests(&self) -> bool {
        !self.snapshots_due.is_empty() || !self.snapshots_missing.is_empty()
    }

    /// Hands the replicas' snapshot requests to `snapshots`, and advances its jobs.
    pub(super) fn run_snapshots(&mut self, cx: &mut Context<'_>, snapshots: &mut Snapshots) {
        for id in std::mem::take(&mut self.snapshots_due) {
            if !snapshots.is_scheduled(id) {
                snapshots.schedule(id);
            }
        }
        std::mem::take(&mut self.snapshots_missing).into_iter().for_each(|id| snapshots.schedule_fetch(id));
        let mut changed_partitions = Vec::new();
        snapshots.run(cx, &mut self.partitions, &mut |id| changed_partitions.push(id));
        changed_partitions.into_iter().for_each(|id| _ = self.touch(id));
    }

    /// Polls each touched replica, which sends its entries, publishes its watermarks and schedules its next timer.
    /// Returns whether an idle period has ended, after which idle queues release their memory. `leader_first` is the
    /// setting `replication.leader_first`.
    #[inline]
    pub(super) fn poll_touched(
        &mut self,
        cx: &mut Context<'_>,
        leader_first: bool,
        mut on_change: impl FnMut(PartitionId, ReplicaChange<'_>),
    ) -> bool {
        let now = cx.clock.now;
        cx.storage.reads.sweep(cx.storage.load, now, |id| _ = self.touch(id));
        if !self.unsent.is_empty() {
            self.touch_newly_readable(cx.storage.wal);
        }
        let mut leadership_changed = false;
        self.touched.drain(&mut self.partitions, |local_replica| {
            let id = local_replica.id();
            local_replica.poll_repair(cx);
            if let Some(last_readable) = local_replica.replicate(cx, leader_first) {
                self.unsent.push((id, last_readable));
            }
            local_replica.check_held_back(cx);
            if let Some(leadership) = local_replica.publish() {
                leadership_changed = true;
                on_change(id, ReplicaChange::Leadership(leadership));
            }
            if local_replica.take_members_changed() {
                on_change(id, ReplicaChange::Members);
            }
            if id == PartitionId::CORE
                && let Some(core) = local_replica.core()
            {
                on_change(id, ReplicaChange::Core(core));
            }
            local_replica.heartbeats().quiesce_if_leader_alive(cx.network.liveness, now);
            if local_replica.heartbeats().leads_peers() {
                self.touched_leaders.insert(local_replica);
            }
            if !self.candidates.is_empty() && local_replica.replica().status().role != Role::Candidate {
                self.candidates.remove(&id);
            }
            if cx.outbox.has_corruption() && !local_replica.is_corrupt() {
                cx.outbox.report_repaired(id);
            }
            if local_replica.is_snapshot_due(now) && !self.is_disk_full {
                self.snapshots_due.insert(id);
            }
            if local_replica.retention_view().required_snapshot_index().is_some() && !self.is_disk_full {
                self.snapshots_missing.insert(id);
            }
            self.ticks.schedule(local_replica);
            self.idle.record_poll(local_replica);
        });
        let idle_period_ended = self.idle.tick(now, &mut self.partitions, |local_replica| {
            local_replica.shrink();
            cx.storage.wal.shrink(local_replica.id());
        });
        if idle_period_ended {
            self.messages.shrink_to(RETAINED_QUEUE_CAPACITY);
        }
        if leadership_changed {
            self.bypass_blocked_queue(cx);
        }
        assert!(
            cx.scratch.is_drained(),
            "the shared scratch buffers still hold output that a replica has not handled"
        );
        idle_period_ended
    }

    /// Touches the replicas for which more entries have become readable. Polling adds a replica to `unsent` again if
    /// necessary.
    fn touch_newly_readable(&mut self, wal: &Wal) {
        self.unsent.retain(|&(id, last_readable)| {
            let Some(local_replica) = self.partitions.get_mut(id) else { return false };
            if wal.readable(id) != last_readable {
                self.touched.insert(local_replica);
            }
            !self.touched.contains(local_replica)
        });
    }

    /// Transfers leaderships before a shutdown, and returns the partitions that have no other leader yet. `remaining`
    /// is the result of the previous call, if there was one.
    pub(super) fn transfer_leaderships(
        &mut self,
        cx: &mut Context<'_>,
        remaining: Option<BTreeSet<PartitionId>>,
    ) -> BTreeSet<PartitionId> {
        let mut pending_partitions = remaining.unwrap_or_else(|| {
            let pending_partitions =
                self.partitions.iter().filter(|(_, local_replica)| local_replica.replica().is_leader());
            pending_partitions
                .filter(|(_, local_replica)| !local_replica.replica().peers().is_empty())
                .map(|(id, _)| id)
                .collect()
        });
        pending_partitions.retain(|id| {
            let Some(local_replica) = self.partitions.get_mut(*id) else { return false };
            if !local_replica.replica().is_leader() {
                return local_replica.replica().leader().is_none();
            }
            if local_replica.replica().status().transferring_to.is_some() {
                return true;
            }
            self.touched.insert(local_replica);
            let transfer_result = local_replica.begin_transfer(cx, None);
            if let Err(reason) = &transfer_result {
                tracing::warn!(partition = %id, %reason, "the node is stopping while it is still the leader: an election will follow");
            }
            transfer_result.is_ok()
        });
        pending_partitions
    }

    // --- adding and removing replicas: see `members` -----------------------------------------------------

    /// Returns the replica to create for a message that is addressed to a replica this node does not have. The message
    /// must come from a leader, and the replica must be newer than the current or former replica on this node.
    fn replica_to_create(&self, message: &PeerMessage) -> Option<(PartitionId, Position)> {
        let is_from_leader = matches!(
            &message.message,
            PeerBody::Raft(Message::Immediate(
                ImmediateMessage::Append(_)
                    | ImmediateMessage::SnapshotPoint { .. }
                    | ImmediateMessage::Heartbeat { .. }
            ))
        );
        let (id, added_at) = (message.partition, message.replicas.to);
        let existing_replica = self.partitions.get(id).map(|local_replica| local_replica.replica());
        // A replica with entries must first learn that it was removed, so that a false message cannot destroy its log.
        if existing_replica.is_some_and(|replica| replica.log().last() != Position::ZERO) {
            return None;
        }
        let local_added_at = existing_replica.map(|replica| replica.member().added_at);
        let known_added_at = local_added_at
            .or_else(|| self.former.get(&id).map(|former| former.added_at))
            .unwrap_or(Position::ZERO);
        // Ignore a message for an earlier data directory of this node, which may have acknowledged entries as this
        // replica.
        let is_for_this_directory = message.replicas.directory == self.directory;
        (is_from_leader && is_for_this_directory && added_at > known_added_at).then_some((id, added_at))
    }

    /// Whether the shard has state for a partition that was created through the catalog.
    pub(super) fn presence(&self, id: PartitionId) -> Presence {
        if self.dormant.contains_key(&id) {
            Presence::Dormant
        } else if self.origins.contains_key(&id) || self.former.contains_key(&id) {
            Presence::Present
        } else {
            Presence::Absent
        }
    }

    /// Lets the first replica of a newly created partition campaign immediately, unless too many replicas are
    /// campaigning.
    pub(super) fn campaign(&mut self, cx: &mut Context<'_>, id: PartitionId) {
        if let Some(local_replica) =
            self.partitions.get_mut(id).filter(|_| self.candidates.len() < self.campaigns_max)
        {
            self.candidates.insert(id);
            local_replica.set_disk_state(cx.storage.disk);
            local_replica.handle(cx, Input::FirstCampaign);
        }
    }

    /// Forgets a deleted partition. Returns whether the shard had any state for it, and the partition's state machine.
    pub(super) fn forget(&mut self, cx: &mut Context<'_>, id: PartitionId) -> (bool, Option<Machine>) {
        let had_state = self.partitions.get(id).is_some() || self.presence(id) != Presence::Absent;
        let machine = self.drop_replica(cx, id);
        if self.former.remove(&id).is_some() {
            self.retained_logs.forget(id);
        }
        self.origins.remove(&id);
        self.dormant.remove(&id);
        (had_state, machine)
    }

    /// Adds a replica that starts while the WAL is open.
    pub(super) fn insert(&mut self, id: PartitionId, partition: PartitionReplica) {
        self.former.remove(&id);
        self.partitions.insert(id, partition);
        self.touch(id);
    }

    /// Adds a replica that was removed from its partition before the WAL was opened. Its log is retained until
    /// `retain_until`.
    pub(super) fn insert_former(
        &mut self,
        id: PartitionId,
        restored: &RestoredState,
        retain_until: Option<Monotonic>,
    ) {
        self.former.insert(id, FormerReplica::from_restored(restored));
        if let Some(until) = retain_until {
            self.retained_logs.insert(id, restored.added(), until);
        }
    }

    /// Deletes the logs of removed replicas whose retention has expired, or all of them if disk usage is above the
    /// watermark for rebalancing.
    pub(super) fn delete_expired_logs(&mut self, wal: &mut Wal, now: Monotonic, is_above_watermark: bool) {
        self.retained_logs.delete_expired(wal, now, is_above_watermark);
    }

    /// Stops a replica that was removed from its partition. Its log is retained for `removed_age`.
    pub(super) fn remove_replica(&mut self, cx: &mut Context<'_>, id: PartitionId, removed_age: Duration) {
        let Some(partition) = self.partitions.get(id) else { return };
        let added_at = partition.replica().member().added_at;
        if cx.storage.wal.append_removed(id, added_at).is_err() {
            return cx.outbox.report_removed(id); // retried when there is room
        }
        // This state is only saved and never runs, so it needs no real ticket (the sequence number of a WAL write).
        let mut restored = RestoredState::joining(added_at, Ticket(0), cx.storage.wal.hard_state(id));
        restored.copy_configuration(partition.replica());
        restored.remove();
        self.former.insert(id, FormerReplica::from_restored(&restored));
        self.retained_logs.insert(id, added_at, cx.clock.now.after(removed_age));
        self.drop_replica(cx, id).into_iter().for_each(Machine::remove);
    }

    /// Records in the WAL that the entry at `added_at` has added a replica on this node, and drops any earlier replica.
    /// Returns the state from which the new replica starts, or `None` if the WAL has no room, in which case the leader
    /// will resend its message.
    pub(super) fn create_replica(
        &mut self,
        cx: &mut Context<'_>,
        id: PartitionId,
        added_at: Position,
    ) -> Option<RestoredState> {
        let hard_state = cx.storage.wal.hard_state(id);
        let ticket = cx.storage.wal.append_joined(id, added_at).ok()?;
        self.retained_logs.forget(id);
        tracing::info!(partition = %id, added_at = %added_at.index, "added a replica of the partition on this node");
        self.drop_replica(cx, id).into_iter().for_each(Machine::remove);
        Some(RestoredState::joining(added_at, ticket, hard_state))
    }

    /// Drops a replica, if there is one, and fails the requests that are waiting for it. Returns its state machine.
    fn drop_replica(&mut self, cx: &mut Context<'_>, id: PartitionId) -> Option<Machine> {
        let mut partition = self.partitions.remove(id)?;
        let reason = "this node no longer has a replica of the partition";
        partition.fail_pending(cx, UnavailableReason::Other, reason);
        for reply_to in self.writes.abandon_replica(id) {
            cx.respond(reply_to, Err(RequestError::unavailable(UnavailableReason::Other, reason)));
        }
        partition.heartbeats().end_role(cx.network.liveness);
        self.candidates.remove(&id);
        self.ticks.cancel(&mut partition);
        cx.outbox.forget(id);
        partition.close()
    }
}

/// Whether a write must keep its position in a blocked queue, because it needs room in the WAL or the partition's
/// settings.
fn must_stay_queued(partitions: &Partitions, write: &QueuedRequest) -> bool {
    partitions.get(write.partition).is_some_and(|local_replica| {
        local_replica.is_leader_write(&write.request) || local_replica.awaits_settings()
    })
}
