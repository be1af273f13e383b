//! Shard heartbeats (`ShardHeartbeat`): a single liveness signal between this shard and each shard of another node,
//! which covers all the partitions that they share. In this module, *heartbeat* always means a shard heartbeat.
//!
//! A shard sends a heartbeat to each connected shard once per interval, and acknowledges the heartbeats that it
//! receives. An idle partition can therefore *quiesce*: its leader sends no per-partition heartbeats, and its followers
//! expect none while the leader's shard sends heartbeats (see `raft/shard_heartbeats.rs` in [`tidelog_consensus`]).
//! Both sides rely on being notified when the other side's role ends:
//!
//! - Every heartbeat and ack lists the partitions in which the sender has stopped leading or following the receiver
//!   since its previous message ([`Liveness::end_following`]). Heartbeats are sent after the other messages of the same
//!   tick, and are processed after all messages that arrived with them, so an older message is never processed after
//!   them.
//! - A heartbeat carries the sender's WAL epoch, which is 0 while the WAL is closed. When the WAL is closed or
//!   reopened, all of its replicas stop leading and following.
//! - If the channel breaks, or heartbeats or acks stop for an election timeout, each partition falls back to its own
//!   heartbeats.
//!
//! A shard that acknowledges a peer's heartbeat in the second half of its own interval sends its own heartbeats
//! together with the ack. The shards of a cluster thus synchronise, and an idle shard wakes only once per interval.
//!
//! In a large cluster, most pairs of shards have no partition in common. A channel that no replica has queried is
//! *unused*: it gets a heartbeat only about [`UNUSED_CHANNEL_DIVISOR`] times per timeout, and none for reads.
//!
//! A read on a leader waits for the ack of a heartbeat that was sent after the read arrived, so reads trigger extra
//! heartbeats. While a heartbeat is in flight on a channel, no further heartbeat is sent for reads. The reads that
//! arrive meanwhile share the next heartbeat, which is sent when the ack arrives. Otherwise, each tick with reads would
//! cost every node a message and a wake-up.
//!
//! If lease reads are enabled, an ack is also a lease promise: the local replicas that follow the receiver will not
//! help to elect another leader for a while (see `raft/shard_heartbeats.rs` in [`tidelog_consensus`]).
//!
//! A follower with waiting readers can [subscribe](subscriptions) to its leader's high-water mark. The subscription and
//! the marks are sent at once, in messages that do not count as heartbeats and need no ack.
//!
//! This module does not count votes or entries.

mod subscriptions;

use crate::model::options::Options;
use crate::model::transport::{
    ENDED_LEADERSHIPS_MAX, LEADER_WATERMARKS_MAX, LeaderWatermarks, PeerShard, ShardHeartbeat,
};
use std::cell::Cell;
use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;
use subscriptions::Subscriptions;
use tidelog_consensus::{AckedHeartbeat, DiskState, LEASE_PROMISE_MAX};
use tidelog_types::{Clock, Generation, Monotonic, NodeId, PartitionId};

/// The maximum number of send times retained per peer. Given [`SEND_TIME_DIVISOR`], they cover several election
/// timeouts.
const SEND_TIMES_MAX: usize = 256;
/// Reads cause many extra heartbeats, so at most this many send times are recorded per heartbeat interval. A heartbeat
/// whose send time is not recorded counts as sent at the previous recorded time. That is safe, because an earlier send
/// time only shortens a lease or a timeout.
const SEND_TIME_DIVISOR: u32 = 4;
/// After the heartbeat interval divided by this number, a heartbeat for reads is sent without waiting for the ack of
/// the previous heartbeat, because the peer may be hung or far away.
const READ_WAIT_DIVISOR: u32 = 8;
/// Heartbeats on unused channels are spaced by at least the timeout divided by this number.
const UNUSED_CHANNEL_DIVISOR: u32 = 4;

/// The lease settings of a shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) struct LeaseSettings {
    /// The duration of the lease promise in each heartbeat ack.
    lease_promise: Duration,
    /// The maximum drift of any node's clock, in parts per million.
    drift_ppm: u32,
}

impl LeaseSettings {
    /// Returns the lease settings, or `None` if lease reads are disabled.
    pub(crate) fn from_options(options: &Options) -> Option<LeaseSettings> {
        options
            .lease_drift_ppm
            .map(|drift_ppm| LeaseSettings::new(options.replication.election_timeout, drift_ppm))
    }

    /// The promise lasts at most one election timeout, for which followers withhold their votes anyway unless they have
    /// evidence that their leader has exited.
    pub(crate) fn new(election_timeout: Duration, drift_ppm: u32) -> LeaseSettings {
        LeaseSettings { lease_promise: election_timeout.min(LEASE_PROMISE_MAX), drift_ppm }
    }

    /// Returns how much of a peer's lease promise can be relied on by the local clock, given that the peer's clock may
    /// run fast and the local clock slow.
    fn safe_promise(self, lease_promise: Duration) -> Duration {
        lease_promise.saturating_sub(lease_promise.saturating_mul(2 * self.drift_ppm) / 1_000_000)
    }
}

/// The changes that a received heartbeat caused.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct LivenessChanges {
    /// The peer's WAL was closed or reopened, so none of its replicas leads or follows a replica of this shard any
    /// more.
    pub(crate) wal_epoch_ended: bool,
    /// The peer's heartbeats have resumed, so the local replicas that follow it can quiesce.
    pub(crate) heartbeats_resumed: bool,
    /// The peer has begun to acknowledge heartbeats and to report the roles that end. Before that, it may have stopped
    /// following local leaders unnoticed.
    pub(crate) acks_started: bool,
}

/// The heartbeat state between this shard and one peer shard.
#[derive(Debug, Default)]
struct PeerLiveness {
    /// Whether a replica has queried the peer's state since the channel came up. Leaders and followers query each
    /// other's state.
    is_used: Cell<bool>,
    /// The WAL epoch that the peer last reported, or `None` before its first heartbeat.
    wal_epoch: Option<u64>,
    /// The arrival time of the peer's last heartbeat, or `None` while its heartbeats are not arriving.
    last_heard: Option<Monotonic>,
    /// Whether the peer's timeout was extended because this process was paused, and no heartbeat has arrived since.
    timeout_extended: bool,
    /// The end of a process pause from which the timeout for the next ack counts. It does not affect any lease.
    ack_timeout_extended_at: Option<Monotonic>,
    /// The number of the peer's heartbeat that must be acknowledged, or 0 if there is none.
    pending_ack: u64,
    /// Whether reads are waiting for a heartbeat that has not been sent to this peer yet.
    heartbeat_requested: bool,
    /// The number and send time of the last heartbeat, until it is acknowledged.
    in_flight: Option<(u64, Monotonic)>,
    /// The numbers and send times of heartbeats, starting with the last acknowledged heartbeat.
    send_times: VecDeque<(u64, Monotonic)>,
    /// Whether the peer has acknowledged any heartbeat on this channel.
    has_acked: bool,
    /// The last acknowledged heartbeat, or `None` while acks are not arriving.
    last_acked: Option<AckedHeartbeat>,
    /// The partitions and generations in which this shard has stopped leading or following the peer, and which have not
    /// been reported to the peer yet.
    ended_roles: Vec<(PartitionId, Generation)>,
    /// High-water marks to send with the next heartbeat.
    leader_marks: Vec<LeaderWatermarks>,
    /// Whether `leader_marks` must be sent in this tick.
    has_urgent_marks: bool,
    subscriptions: Subscriptions,
}

impl PeerLiveness {
    /// The time from which the timeout for the next ack counts, or `None` while acks are not arriving.
    fn ack_awaited_since(&self) -> Option<Monotonic> {
        self.last_acked
            .as_ref()
            .map(|acked| acked.sent_at.max(self.ack_timeout_extended_at.unwrap_or_default()))
    }

    /// Whether a message must be sent at the end of this tick, even if no heartbeat is due.
    fn has_pending_message(&self) -> bool {
        self.pending_ack > 0 || !self.ended_roles.is_empty() || self.has_urgent_marks
    }

    /// The time at which a heartbeat for reads may be sent, or `None` if no read is waiting.
    fn read_heartbeat_at(&self, interval: Duration) -> Option<Monotonic> {
        let earliest = || {
            self.in_flight.map_or(Monotonic(0), |(_, sent_at)| sent_at.after(interval / READ_WAIT_DIVISOR))
        };
        self.heartbeat_requested.then(earliest)
    }
}

/// The heartbeat state of a shard with all connected peer shards.
#[derive(Debug)]
pub(crate) struct Liveness {
    /// Whether this shard has no channel to a node that its peers reach.
    pub(crate) has_cut_link: bool,
    /// The time between two heartbeats.
    interval: Duration,
    /// The time without a heartbeat, or without an ack, after which a peer counts as unreachable.
    timeout: Duration,
    /// Sorted by peer. This is a `Vec` because every poll of a replica iterates over it, which would be slow with a
    /// tree.
    peers: Vec<(PeerShard, PeerLiveness)>,
    /// The number of the last heartbeat sent.
    last_sent_number: u64,
    /// The time at which the next heartbeats to all peers are due.
    next_broadcast_at: Monotonic,
    /// The time from which a broadcast includes the unused channels again.
    include_unused_at: Monotonic,
    /// Incremented when a peer acknowledges a heartbeat, connects or disconnects.
    version: u64,
    /// Whether replicas have requested a message since the last [`Self::send`].
    send_requested: bool,
    /// The partitions that have reads waiting for acks.
    reading_partitions: Vec<PartitionId>,
    /// `None` if lease reads are disabled on this node.
    leases: Option<LeaseSettings>,
    /// When the lease promise to each node expires. A promise binds the local replicas that follow that node, and it
    /// outlasts the channel.
    lease_promises: BTreeMap<NodeId, Monotonic>,
    /// The time at which the newest subscription of any peer expires.
    subscribed_until: Monotonic,
    /// The end of the last pause of this process.
    last_pause_end: Option<Monotonic>,
}

impl Liveness {
    /// Creates the state for a newly opened WAL.
    pub(crate) fn new(interval: Duration, timeout: Duration, leases: Option<LeaseSettings>) -> Liveness {
        Liveness {
            has_cut_link: false,
            interval,
            timeout,
            peers: Vec::new(),
            last_sent_number: 0,
            next_broadcast_at: Monotonic(0),
            include_unused_at: Monotonic(0),
            version: 0,
            send_requested: false,
            reading_partitions: Vec::new(),
            leases,
            lease_promises: BTreeMap::new(),
            subscribed_until: Monotonic(0),
            last_pause_end: None,
        }
    }

    /// Returns the time at which the lease promise to `leader` expires.
    pub(crate) fn lease_promised_until(&self, leader: NodeId) -> Option<Monotonic> {
        self.lease_promises.get(&leader).copied()
    }

    /// Registers a new channel, discarding the state of an earlier one.
    pub(crate) fn on_connected(&mut self, peer: PeerShard) {
        match self.find_peer(peer) {
            Ok(i) => self.peers[i].1 = PeerLiveness::default(),
            Err(i) => self.peers.insert(i, (peer, PeerLiveness::default())),
        }
        self.version += 1;
    }

    /// Removes a closed channel. Returns the time of the peer's last heartbeat, if its heartbeats were still arriving.
    pub(crate) fn on_disconnected(&mut self, peer: PeerShard) -> Option<Monotonic> {
        self.version += 1;
        self.peers.remove(self.find_peer(peer).ok()?).1.last_heard
    }

    /// Whether there is a channel to any peer.
    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.is_empty()
    }

    /// Whether there is a channel to this shard of a peer.
    pub(crate) fn has_channel(&self, peer: PeerShard) -> bool {
        self.find_peer(peer).is_ok()
    }

    /// Returns the position of a peer in `peers`, or as `Err` the position at which to insert it.
    fn find_peer(&self, peer: PeerShard) -> Result<usize, usize> {
        self.peers.binary_search_by_key(&peer, |(peer, _)| *peer)
    }

    /// Returns the position in `peers` of the connected shard of `node` that hosts `partition`, and marks its channel
    /// as used.
    fn find_partition_peer(&self, node: NodeId, partition: PartitionId) -> Option<usize> {
        let i =
            self.peers.iter().position(|(peer, _)| peer.node == node && peer.owns_partition(partition))?;
        self.peers[i].1.is_used.set(true);
        Some(i)
    }

    /// The nodes whose shard for this partition is connected.
    pub(crate) fn connected_nodes(&self, partition: PartitionId) -> impl Iterator<Item = NodeId> {
        self.peers.iter().filter(move |(peer, _)| peer.owns_partition(partition)).map(|(peer, _)| peer.node)
    }

    /// Incremented whenever the result of [`Self::last_acked`] or [`Self::is_connected`] may change.
    pub(crate) fn version(&self) -> u64 {
        self.version
    }

    /// The number of the next heartbeat, which is sent at the end of a tick.
    pub(crate) fn next_number(&self) -> u64 {
        self.last_sent_number + 1
    }

    /// Requests an early heartbeat for the reads of this partition. The partition is notified when acks arrive.
    pub(crate) fn request_heartbeat(&mut self, partition: PartitionId) {
        self.peers.iter_mut().for_each(|(_, state)| state.heartbeat_requested |= state.is_used.get());
        self.send_requested = true;
        if self.reading_partitions.last() != Some(&partition) {
            self.reading_partitions.push(partition);
        }
    }

    /// Takes the partitions whose reads are waiting for acks, without duplicates.
    pub(crate) fn take_reading_partitions(&mut self) -> Vec<PartitionId> {
        let mut partitions = std::mem::take(&mut self.reading_partitions);
        partitions.sort_unstable();
        partitions.dedup();
        partitions
    }

    /// Puts back the partitions whose reads are still waiting. This does not trigger another heartbeat.
    pub(crate) fn requeue_reading_partitions(&mut self, mut partitions: Vec<PartitionId>) {
        self.reading_partitions.append(&mut partitions);
    }

    /// The last heartbeat that the node's shard for this partition acknowledged, as long as its acks keep arriving.
    pub(crate) fn last_acked(&self, node: NodeId, partition: PartitionId) -> Option<&AckedHeartbeat> {
        self.peers[self.find_partition_peer(node, partition)?].1.last_acked.as_ref()
    }

    /// The WAL epoch that the node's shard for this partition last reported on the current channel.
    pub(crate) fn wal_epoch(&self, node: NodeId, partition: PartitionId) -> Option<u64> {
        self.peers[self.find_partition_peer(node, partition)?].1.wal_epoch
    }

    /// Whether the node's shard for this partition has acknowledged no heartbeat of the last half election timeout.
    pub(crate) fn are_acks_late(&self, node: NodeId, partition: PartitionId, now: Monotonic) -> bool {
        self.last_acked(node, partition).is_none_or(|ack| now.since(ack.sent_at) >= self.timeout / 2)
    }

    /// The last acknowledged heartbeat of the node's slowest connected shard, or `None` if any of these shards is not
    /// acknowledging.
    pub(crate) fn slowest_ack(&self, node: NodeId) -> Option<&AckedHeartbeat> {
        let acks = self
            .peers
            .iter()
            .filter(|(peer, _)| peer.node == node)
            .map(|(_, state)| state.last_acked.as_ref());
        acks.max_by_key(|ack| ack.map_or(Duration::MAX, |ack| ack.acked_at.since(ack.sent_at)))?
    }

    /// Whether there is a channel to the node's shard for this partition.
    pub(crate) fn is_connected(&self, node: NodeId, partition: PartitionId) -> bool {
        self.find_partition_peer(node, partition).is_some()
    }

    /// Whether heartbeats are arriving from the node's shard for this partition. That shard then reports when a
    /// leadership ends, so a follower can quiesce.
    pub(crate) fn allows_quiescing(&self, node: NodeId, partition: PartitionId) -> bool {
        self.find_partition_peer(node, partition).is_some_and(|i| self.peers[i].1.last_heard.is_some())
    }

    /// Records that this shard no longer leads this generation of a partition. All nodes are notified, not only the
    /// partition's members, because a replica whose removal is not committed yet still follows this leader.
    pub(crate) fn end_leadership(&mut self, partition: PartitionId, generation: Generation) {
        for (_, state) in self.peers.iter_mut().filter(|(peer, _)| peer.owns_partition(partition)) {
            state.ended_roles.push((partition, generation));
            self.send_requested = true;
        }
    }

    /// Records that this shard no longer follows a node in this generation of a partition.
    pub(crate) fn end_following(&mut self, node: NodeId, partition: PartitionId, generation: Generation) {
        if let Some(i) = self.find_partition_peer(node, partition) {
            self.peers[i].1.ended_roles.push((partition, generation));
            self.send_requested = true;
        }
    }

    /// Whether a heartbeat shows that its sender's WAL was closed or reopened.
    pub(crate) fn ends_wal_epoch(&self, from: PeerShard, heartbeat: &ShardHeartbeat) -> bool {
        let previous_epoch = self.find_peer(from).ok().and_then(|i| self.peers[i].1.wal_epoch);
        previous_epoch
            .is_some_and(|previous_epoch| previous_epoch != 0 && previous_epoch != heartbeat.wal_epoch)
    }

    /// Handles a heartbeat or an ack. The caller handles the partitions that the message lists.
    pub(crate) fn handle_incoming(
        &mut self,
        clock: Clock,
        from: PeerShard,
        heartbeat: &ShardHeartbeat,
    ) -> LivenessChanges {
        let last_sent_number = self.last_sent_number;
        let wal_epoch_ended = self.ends_wal_epoch(from, heartbeat);
        let Ok(i) = self.find_peer(from) else { return LivenessChanges::default() };
        let (_, state) = &mut self.peers[i];
        state.wal_epoch = Some(heartbeat.wal_epoch);
        if wal_epoch_ended {
            (state.last_heard, state.last_acked) = (None, None);
            state.subscriptions.forget_sent();
            self.version += 1;
        }
        let mut changes = LivenessChanges { wal_epoch_ended, ..LivenessChanges::default() };
        if heartbeat.wal_epoch == 0 {
            // The peer's WAL is closed.
            return changes;
        }
        let acked_count = state.send_times.partition_point(|(number, _)| *number <= heartbeat.acked_number);
        if heartbeat.acked_number <= last_sent_number
            && let Some(i) = acked_count.checked_sub(1)
            && let Some((_, sent_at)) = state.send_times.get(i).copied()
        {
            state.send_times.drain(..i);
            state.in_flight =
                state.in_flight.filter(|(in_flight_number, _)| *in_flight_number > heartbeat.acked_number);
            let number = heartbeat.acked_number;
            let acked_at = clock.now;
            let lease_promise =
                self.leases.map_or(Duration::ZERO, |leases| leases.safe_promise(heartbeat.lease_promise));
            let wall = heartbeat.wall;
            let disk = heartbeat.disk;
            let lease_promised_until = sent_at.after(lease_promise);
            state.last_acked =
                Some(AckedHeartbeat { number, sent_at, acked_at, wall, disk, lease_promised_until });
            state.ack_timeout_extended_at.take_if(|pause_end| sent_at >= *pause_end);
            changes.acks_started = !std::mem::replace(&mut state.has_acked, true);
            self.version += 1;
        }
        if heartbeat.number == 0 {
            // The message only carries an ack or lists, so it is no heartbeat and needs no ack.
            return changes;
        }
        state.pending_ack = heartbeat.number;
        state.timeout_extended = false;
        changes.heartbeats_resumed = state.last_heard.replace(clock.now).is_none();
        changes
    }

    /// Restarts the peers' timeouts after this process was paused, because their heartbeats may not have been read yet,
    /// and because they got none to acknowledge. A peer that has been silent since the previous pause is excluded,
    /// since repeated pauses could otherwise hide its failure forever.
    pub(crate) fn on_process_pause(&mut self, now: Monotonic) {
        self.last_pause_end = Some(now);
        for (_, state) in &mut self.peers {
            if !std::mem::replace(&mut state.timeout_extended, true) {
                state.last_heard = state.last_heard.map(|_| now);
            }
            state.ack_timeout_extended_at.get_or_insert(now);
        }
    }

    /// The end of the last pause of this process. The replicas learn of it only when their timers are due.
    pub(crate) fn last_pause_end(&self) -> Option<Monotonic> {
        self.last_pause_end
    }

    /// Restarts the expired timeouts of peers whose heartbeats are held up behind their own bulk data.
    /// `receiving_bulk_at` returns the time at which a part of that data last arrived. This gives no lease promise.
    pub(crate) fn extend_timeouts_during_bulk_data(
        &mut self,
        now: Monotonic,
        receiving_bulk_at: impl Fn(PeerShard) -> Option<Monotonic>,
    ) {
        for (peer, state) in &mut self.peers {
            if state.last_heard.is_some_and(|last_heard| now.since(last_heard) >= self.timeout) {
                state.last_heard = state.last_heard.max(receiving_bulk_at(*peer));
            }
        }
    }

    /// Takes a peer whose heartbeats have stopped for an election timeout, with the time of its last heartbeat.
    pub(crate) fn take_heartbeat_timeout(&mut self, now: Monotonic) -> Option<(PeerShard, Monotonic)> {
        let timeout = self.timeout;
        self.peers.iter_mut().find_map(|(peer, state)| {
            let last_heard = state.last_heard.take_if(|last_heard| now.since(*last_heard) >= timeout)?;
            Some((*peer, last_heard))
        })
    }

    /// Takes a peer that has acknowledged none of the heartbeats that were sent within the last election timeout.
    pub(crate) fn take_ack_timeout(&mut self, now: Monotonic) -> Option<PeerShard> {
        let timeout = self.timeout;
        let version = &mut self.version;
        self.peers.iter_mut().find_map(|(peer, state)| {
            state.ack_awaited_since().filter(|since| now.since(*since) >= timeout)?;
            state.last_acked = None;
            *version += 1;
            Some(*peer)
        })
    }

    /// The next time at which a heartbeat or a timeout is due, even without any input.
    pub(crate) fn deadline(&self) -> Option<Monotonic> {
        let never = Monotonic(u64::MAX);
        let mut next_send_at = self.next_broadcast_at;
        let mut oldest_contact = never;
        for (_, state) in &self.peers {
            next_send_at = next_send_at.min(state.read_heartbeat_at(self.interval).unwrap_or(never));
            oldest_contact = oldest_contact.min(state.last_heard.unwrap_or(never));
            oldest_contact = oldest_contact.min(state.ack_awaited_since().unwrap_or(never));
        }
        (!self.peers.is_empty()).then(|| next_send_at.min(oldest_contact.after(self.timeout)))
    }

    /// Whether any heartbeat is due in this tick.
    pub(crate) fn is_heartbeat_due(&self, now: Monotonic) -> bool {
        let is_due_for_reads =
            |state: &PeerLiveness| state.read_heartbeat_at(self.interval).is_some_and(|at| now >= at);
        self.is_broadcast_due(now) || self.peers.iter().any(|(_, state)| is_due_for_reads(state))
    }

    /// Whether heartbeats to all peers are due in this tick.
    fn is_broadcast_due(&self, now: Monotonic) -> bool {
        let can_piggyback = |state: &PeerLiveness| {
            state.pending_ack > 0 && now.after(self.interval / 2) >= self.next_broadcast_at
        };
        !self.peers.is_empty() && now >= self.next_broadcast_at
            || self.peers.iter().any(|(_, state)| can_piggyback(state))
    }

    /// Whether replicas have requested a message since the last [`Self::send`].
    pub(crate) fn is_send_requested(&self) -> bool {
        self.send_requested
    }

    /// Whether an ack, the end of a role or urgent watermarks must be sent to a peer at the end of this tick.
    pub(crate) fn has_pending_message(&self) -> bool {
        self.peers.iter().any(|(_, state)| state.has_pending_message())
    }

    /// Whether [`Self::send`] may have anything to send now.
    pub(crate) fn may_send(&self, now: Monotonic) -> bool {
        self.send_requested
            || self.has_pending_message()
            || self.peers.iter().any(|(_, state)| now >= self.next_broadcast_at || state.heartbeat_requested)
    }

    /// Queues the watermarks of a partition that this shard leads, to be sent to one of its followers.
    pub(crate) fn queue_leader_marks(&mut self, node: NodeId, watermarks: LeaderWatermarks) {
        if let Some(i) = self.find_partition_peer(node, watermarks.partition) {
            self.peers[i].1.leader_marks.push(watermarks);
        }
    }

    /// Like [`Self::queue_leader_marks`], but the watermarks are sent at the end of this tick.
    pub(crate) fn send_leader_marks(&mut self, node: NodeId, watermarks: LeaderWatermarks) {
        if let Some(i) = self.find_partition_peer(node, watermarks.partition) {
            let (_, state) = &mut self.peers[i];
            state.leader_marks.push(watermarks);
            (state.has_urgent_marks, self.send_requested) = (true, true);
        }
    }

    /// Subscribes to the high-water mark of a partition that `leader` leads, unless that was done recently.
    pub(crate) fn subscribe(
        &mut self,
        leader: NodeId,
        partition: PartitionId,
        generation: Generation,
        now: Monotonic,
    ) {
        let peer = self.find_partition_peer(leader, partition);
        if peer.is_some_and(|i| self.peers[i].1.subscriptions.renew(partition, now)) {
            self.send_leader_marks(leader, LeaderWatermarks::subscription(partition, generation));
        }
    }

    /// Records a follower's subscription to a partition that has a replica here.
    pub(crate) fn on_subscription(&mut self, node: NodeId, partition: PartitionId, now: Monotonic) {
        if let Some(i) = self.find_partition_peer(node, partition) {
            self.peers[i].1.subscriptions.on_received(partition, now);
            self.subscribed_until = now.after(subscriptions::LIFETIME);
        }
    }

    /// Whether [`Self::is_subscribed`] can be true for any node and partition.
    #[inline]
    pub(crate) fn may_have_subscribers(&self, now: Monotonic) -> bool {
        now < self.subscribed_until
    }

    /// Whether a follower has subscribed to the high-water mark of a partition.
    pub(crate) fn is_subscribed(&self, node: NodeId, partition: PartitionId, now: Monotonic) -> bool {
        let peer = self.find_partition_peer(node, partition);
        peer.is_some_and(|i| self.peers[i].1.subscriptions.is_peer_subscribed(partition, now))
    }

    /// Passes the heartbeats that are due, and the acks of received heartbeats, to `send` at the end of a tick.
    pub(crate) fn send(
        &mut self,
        clock: Clock,
        wal_epoch: u64,
        disk: DiskState,
        mut send: impl FnMut(PeerShard, ShardHeartbeat),
    ) {
        self.send_requested = false;
        let interval = self.interval;
        self.last_sent_number += u64::from(self.is_heartbeat_due(clock.now));
        let is_broadcast = self.is_broadcast_due(clock.now);
        if is_broadcast {
            self.next_broadcast_at = clock.now.after(interval);
        }
        let includes_unused = is_broadcast && clock.now >= self.include_unused_at;
        if includes_unused {
            self.include_unused_at = clock.now.after(self.timeout / UNUSED_CHANNEL_DIVISOR);
        }
        for (peer, state) in &mut self.peers {
            let is_periodic =
                is_broadcast && (includes_unused || state.is_used.get() || state.send_times.is_empty());
            let is_due = is_periodic || state.read_heartbeat_at(interval).is_some_and(|at| clock.now >= at);
            if !is_due && !state.has_pending_message() {
                continue;
            }
            state.has_urgent_marks = false;
            state.subscriptions.prune(clock.now);
            let lease_promise = self.leases.map_or(Duration::ZERO, |leases| leases.lease_promise);
            let heartbeat = |number, acked_number, ended, watermarks| ShardHeartbeat {
                wal_epoch,
                number,
                acked_number,
                wall: clock.wall,
                disk,
                ended,
                watermarks,
                lease_promise: if acked_number > 0 { lease_promise } else { Duration::ZERO },
            };
            while state.ended_roles.len() > ENDED_LEADERSHIPS_MAX
                || state.leader_marks.len() > LEADER_WATERMARKS_MAX
            {
                let ended = take_front(&mut state.ended_roles, ENDED_LEADERSHIPS_MAX);
                let watermarks = take_front(&mut state.leader_marks, LEADER_WATERMARKS_MAX);
                // The lists do not fit into one message. Only the last message carries the number and the ack.
                send(*peer, heartbeat(0, 0, ended, watermarks));
            }
            let number = if is_due { self.last_sent_number } else { 0 };
            let acked_number = std::mem::take(&mut state.pending_ack);
            if acked_number > 0 && !lease_promise.is_zero() {
                self.lease_promises.insert(peer.node, clock.now.after(lease_promise));
            }
            let ended = std::mem::take(&mut state.ended_roles);
            let watermarks = std::mem::take(&mut state.leader_marks);
            send(*peer, heartbeat(number, acked_number, ended, watermarks));
            if is_due {
                (state.heartbeat_requested, state.in_flight) = (false, Some((number, clock.now)));
            }
            let is_far_enough_apart =
                |(_, last): &(u64, Monotonic)| clock.now.since(*last) >= interval / SEND_TIME_DIVISOR;
            if is_due && state.send_times.back().is_none_or(is_far_enough_apart) {
                if state.send_times.len() >= SEND_TIMES_MAX {
                    state.send_times.pop_front();
                }
                state.send_times.push_back((number, clock.now));
            }
        }
    }

    /// Notifies all peers that the WAL is closed, so that no local replica leads or follows any more.
    pub(crate) fn close(
        &mut self,
        clock: Clock,
        disk: DiskState,
        mut send: impl FnMut(PeerShard, ShardHeartbeat),
    ) {
        let heartbeat = ShardHeartbeat {
            wal_epoch: 0,
            number: 0,
            acked_number: 0,
            wall: clock.wall,
            disk,
            ended: Vec::new(),
            watermarks: Vec::new(),
            lease_promise: Duration::ZERO,
        };
        for (peer, _) in self.peers.drain(..) {
            send(peer, heartbeat.clone());
        }
    }
}

/// Takes at most `max` items from the front of a list.
fn take_front<T>(list: &mut Vec<T>, max: usize) -> Vec<T> {
    let remainder = list.split_off(max.min(list.len()));
    std::mem::replace(list, remainder)
}

#[cfg(test)]
mod tests;
