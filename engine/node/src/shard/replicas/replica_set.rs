//! [`ReplicaSet`]: the running replicas of a shard, and which of them must be polled or ticked.
//!
//! A shard may have thousands of replicas, but a tick polls only those that were *touched*. The poll sends a replica's
//! entries, publishes its watermarks and schedules its next timer, so a change to a replica that is not touched may go
//! unnoticed for a long time. Callers therefore read the set freely, but borrow a replica with [`ReplicaSet::touch`] in
//! order to change it. The exceptions are changes that need no poll, and their accessors end in `_without_touch`.
//!
//! Each touched replica is polled once, in the order of the first touches. The set also limits how many replicas
//! campaign at the same time. It knows neither the inputs that wait for the replicas, nor the partitions that have no
//! running replica.

use super::timer_budget::TimerBudget;
use crate::mailbox::reply_to::{QueuedRequest, ReplyTo};
use crate::model::transport::PeerShard;
use crate::replica::schedule::{IdleTracker, Partitions, TickQueue, TouchedPartitions, WatermarkSenders};
use crate::replica::{Context, DiskRoom, PartitionReplica};
use crate::request::Request;
use crate::services::Liveness;
use bytes::Bytes;
use std::collections::BTreeSet;
use std::ops::{Deref, DerefMut};
use std::time::Duration;
use tidelog_consensus::{DiskState, Input, Observation, Role, TransferCause};
use tidelog_metadata::PartitionMap;
use tidelog_types::{AppendOptions, Clock, Index, Monotonic, PartitionId};
use tidelog_wal::Wal;

/// The delay between two consecutive groups of `campaigns_max` campaigns.
const CAMPAIGN_GROUP_INTERVAL: Duration = Duration::from_millis(20);
/// The time, per partition, over which elections are spread after a peer's process has exited.
const CAMPAIGN_SPREAD: Duration = Duration::from_micros(20);
/// The interval between the first heartbeats that successive quiesced leaders send to a reconnected peer.
const RECONNECT_HEARTBEAT_SPACING: Duration = Duration::from_micros(20);

/// The running replicas of a shard. It dereferences to their table for reading.
#[derive(Default)]
pub(in crate::shard) struct ReplicaSet {
    partitions: Partitions,
    /// The replicas that must be polled at the end of this tick.
    touched: TouchedPartitions,
    /// The time at which each replica's next timer is due.
    ticks: TickQueue,
    timer_budget: TimerBudget,
    /// The number of polls so far, which measures the shard's work on its replicas.
    poll_count: u64,
    /// Leaders that were touched since the last shard heartbeat, so their watermarks may have advanced.
    touched_leaders: WatermarkSenders,
    /// Finds idle replicas, so that their queues can release memory.
    idle: IdleTracker,
    /// Partitions whose entries cannot be sent until the WAL submits its next batch, each with its last readable
    /// index.
    unsent: Vec<(PartitionId, Index)>,
    /// The campaigning replicas that count against `campaigns_max`.
    candidates: BTreeSet<PartitionId>,
    campaigns_max: usize,
    /// The room on the disk, as last reported to the replicas.
    disk_room: DiskRoom,
}

impl ReplicaSet {
    pub(super) fn new(campaigns_max: usize, heartbeat: Duration) -> ReplicaSet {
        ReplicaSet { campaigns_max, timer_budget: TimerBudget::new(heartbeat), ..ReplicaSet::default() }
    }

    /// Adds a replica, and touches it.
    pub(super) fn insert(&mut self, id: PartitionId, mut partition: PartitionReplica) {
        partition.set_disk_room(self.disk_room);
        self.partitions.insert(id, partition);
        self.touch(id);
    }

    /// Removes a replica together with its timer and its campaign.
    pub(super) fn remove(&mut self, id: PartitionId) -> Option<PartitionReplica> {
        let mut partition = self.partitions.remove(id)?;
        self.candidates.remove(&id);
        self.ticks.cancel(&mut partition);
        Some(partition)
    }

    /// Removes all replicas, after the last tick in which they run.
    pub(in crate::shard) fn take_all(&mut self) -> Partitions {
        std::mem::take(&mut self.partitions)
    }

    // --- changing replicas -------------------------------------------------------------------------------

    /// Returns the replica of a partition, and marks it to be polled at the end of the tick.
    #[inline]
    pub(in crate::shard) fn touch(&mut self, id: PartitionId) -> Option<&mut PartitionReplica> {
        let replica = self.partitions.get_mut(id)?;
        self.touched.insert(replica);
        Some(replica)
    }

    /// Returns the replica of a partition for a change that needs no poll, or that needs one only in some cases.
    #[inline]
    pub(in crate::shard) fn get_without_touch(&mut self, id: PartitionId) -> Option<UntouchedReplica<'_>> {
        let replica = self.partitions.get_mut(id)?;
        Some(UntouchedReplica { replica, touched: &mut self.touched })
    }

    /// Returns all replicas, for changes that need no poll or whose replicas the caller touches afterwards.
    pub(in crate::shard) fn all_without_touch(&mut self) -> &mut Partitions {
        &mut self.partitions
    }

    /// Calls `action` on every replica, and touches them all.
    pub(in crate::shard) fn update_all(&mut self, action: impl FnMut(&mut PartitionReplica)) {
        self.partitions.iter_mut().for_each(action);
        self.touch_all();
    }

    pub(in crate::shard) fn touch_all(&mut self) {
        let ids: Vec<_> = self.partitions.iter().map(|(id, _)| id).collect();
        ids.into_iter().for_each(|id| _ = self.touch(id));
    }

    /// Calls `action` on each replica whose partition this shard shares with `peer`, and touches the replica.
    pub(super) fn touch_shared(&mut self, peer: PeerShard, mut action: impl FnMut(&mut PartitionReplica)) {
        for local_replica in shared_with(&mut self.partitions, peer) {
            action(local_replica);
            self.touched.insert(local_replica);
        }
    }

    /// Like [`Self::touch_shared`], but for an `action` that can only change when the replica's next timer is due.
    pub(super) fn reschedule_shared(
        &mut self,
        peer: PeerShard,
        mut action: impl FnMut(&mut PartitionReplica),
    ) {
        for local_replica in shared_with(&mut self.partitions, peer) {
            action(local_replica);
            self.ticks.schedule(local_replica);
        }
    }

    // --- polls -------------------------------------------------------------------------------------------

    /// Whether any replica is waiting for [`Self::poll_touched`].
    #[inline]
    pub(in crate::shard) fn needs_poll(&self) -> bool {
        !self.touched.is_empty() || !self.unsent.is_empty()
    }

    /// Calls `poll` on each touched replica, and then schedules the replica's next timer. If a replica has entries that
    /// it cannot send until more of its log is readable, `poll` returns its last readable index.
    #[inline]
    pub(super) fn poll_touched(&mut self, mut poll: impl FnMut(&mut PartitionReplica) -> Option<Index>) {
        self.poll_count += self.touched.len() as u64;
        self.touched.drain(&mut self.partitions, |local_replica| {
            let id = local_replica.id();
            if let Some(last_readable) = poll(local_replica) {
                self.unsent.push((id, last_readable));
            }
            if local_replica.heartbeats().leads_peers() {
                self.touched_leaders.insert(local_replica);
            }
            if !self.candidates.is_empty() && local_replica.replica().status().role != Role::Candidate {
                self.candidates.remove(&id);
            }
            self.ticks.schedule(local_replica);
            self.idle.record_poll(local_replica);
        });
    }

    /// The number of times that a replica was polled.
    pub(in crate::shard) fn poll_count(&self) -> u64 {
        self.poll_count
    }

    /// Touches the replicas for which more entries have become readable. Polling adds a replica to `unsent` again if
    /// necessary.
    #[inline]
    pub(super) fn touch_newly_readable(&mut self, wal: &Wal) {
        if self.unsent.is_empty() {
            return;
        }
        self.unsent.retain(|&(id, last_readable)| {
            let Some(local_replica) = self.partitions.get_mut(id) else { return false };
            if wal.readable(id) != last_readable {
                self.touched.insert(local_replica);
            }
            !self.touched.contains(local_replica)
        });
    }

    /// Lets the replicas that have not been polled for a while release memory. Returns whether an idle period has
    /// ended.
    #[inline]
    pub(super) fn shrink_idle(&mut self, wal: &mut Wal, now: Monotonic) -> bool {
        self.idle.tick(now, &mut self.partitions, |local_replica| {
            local_replica.shrink();
            wal.shrink(local_replica.id());
        })
    }

    /// Queues the watermarks that have advanced, to be sent with the next shard heartbeats.
    pub(in crate::shard) fn queue_watermarks(&mut self, liveness: &mut Liveness) {
        self.touched_leaders.drain(&mut self.partitions, |local_replica| {
            local_replica
                .heartbeats()
                .take_watermarks(|node, watermarks| liveness.queue_leader_marks(node, watermarks));
        });
    }

    // --- timers and elections ----------------------------------------------------------------------------

    /// The time at which the next timer is due.
    #[inline]
    pub(super) fn deadline(&self) -> Option<Monotonic> {
        self.ticks.next().map(|due_at| self.timer_budget.permitted_at(due_at))
    }

    /// See [`TimerBudget::on_lost_time`].
    pub(in crate::shard) fn on_lost_time(&mut self, lost_time: Duration) {
        self.timer_budget.on_lost_time(lost_time);
    }

    /// Ticks the replicas whose timers are due, as far as the budget allows. `map` supplies additional nodes that a
    /// candidate may query.
    pub(in crate::shard) fn tick(&mut self, cx: &mut Context<'_>, map: Option<&PartitionMap>) {
        let now = cx.clock.now;
        let is_due = |ticks: &TickQueue| ticks.next().is_some_and(|due_at| due_at <= now);
        if !is_due(&self.ticks) {
            return;
        }
        let count_max = self.timer_budget.begin_tick(now);
        let mut count = 0;
        let mut postponed_count = 0;
        while count < count_max
            && let Some((id, due_at)) = self.ticks.pop(now, &mut self.partitions)
        {
            let Some(local_replica) = self.partitions.get_mut(id) else { continue };
            count += 1;
            self.touched.insert(local_replica);
            local_replica.excuse_silence(
                cx.network.liveness.last_pause_end(),
                self.timer_budget.delay_of(due_at, now),
                now,
            );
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
        self.timer_budget.end_tick(now, count, is_due(&self.ticks));
    }

    /// Lets the first replica of a newly created partition campaign immediately, unless too many replicas are
    /// campaigning.
    pub(in crate::shard) fn campaign(&mut self, cx: &mut Context<'_>, id: PartitionId) {
        if let Some(local_replica) =
            self.partitions.get_mut(id).filter(|_| self.candidates.len() < self.campaigns_max)
        {
            self.candidates.insert(id);
            local_replica.set_disk_state(cx.storage.disk);
            local_replica.handle(cx, Input::FirstCampaign);
        }
    }

    /// Transfers leaderships before a shutdown, and returns the partitions that have no other leader yet. `remaining`
    /// is the result of the previous call, if there was one.
    pub(in crate::shard) fn transfer_leaderships(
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
            if local_replica.replica().status().transferring_to.is_some()
                || local_replica.delays_shutdown_retry(cx.clock.now)
            {
                return true;
            }
            self.touched.insert(local_replica);
            let transfer_result = local_replica.begin_transfer(cx, TransferCause::Shutdown, None);
            if let Err(reason) = &transfer_result {
                tracing::warn!(partition = %id, %reason, "the node is stopping while it is still the leader: an election will follow");
                tidelog_types::Branch::StopAsLeader.mark();
            }
            transfer_result.is_ok()
        });
        pending_partitions
    }

    // --- local events ------------------------------------------------------------------------------------

    /// Notifies every replica that the disk has stalled or recovered. A quiesced replica would not notice otherwise,
    /// because it has no timer due and its requests may be waiting for room in the WAL.
    pub(in crate::shard) fn on_disk_change(&mut self, disk: DiskState) {
        self.update_all(|partition| partition.set_disk_state(disk));
    }

    /// Notifies the replicas with state machines if the room on the disk has changed, so that idle ones take snapshots
    /// too.
    pub(in crate::shard) fn set_disk_room(&mut self, room: DiskRoom) {
        if std::mem::replace(&mut self.disk_room, room) != room {
            for local_replica in
                self.partitions.iter_mut().filter(|local| local.machine().applied().is_some())
            {
                local_replica.set_disk_room(room);
                self.ticks.schedule(local_replica);
            }
        }
    }

    /// Resumes the state machines that have completed a call, or that ran out of budget in the last tick.
    pub(in crate::shard) fn apply(
        &mut self,
        cx: &mut Context<'_>,
        ids: impl IntoIterator<Item = PartitionId>,
    ) {
        for id in ids {
            if let Some(local_replica) = self.touch(id) {
                local_replica.apply(cx);
            }
        }
    }

    /// Appends a node's command to the consistent core if this shard leads the core, and otherwise forwards it to the
    /// leader.
    pub(in crate::shard) fn submit_core_command(&mut self, cx: &mut Context<'_>, command: Bytes) {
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

    // --- channels to peers -------------------------------------------------------------------------------

    /// Notifies the replicas of the channels that were established before the WAL was opened, and touches them all.
    pub(in crate::shard) fn register_channels(
        &mut self,
        liveness: &mut Liveness,
        clock: Clock,
        peers: &BTreeSet<PeerShard>,
    ) {
        for peer in peers {
            liveness.on_connected(*peer);
            shared_with(&mut self.partitions, *peer)
                .for_each(|replica| replica.observe(clock.now, Observation::ChannelUp(peer.node)));
        }
        self.touch_all();
    }

    /// Handles a new channel to a peer's shard. Quiesced leaders contact the peer at staggered times, because thousands
    /// of messages at once would delay the heartbeats to all other nodes.
    pub(in crate::shard) fn on_peer_connected(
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
        let mut quiesced_count = 0;
        for local_replica in shared_with(&mut self.partitions, peer) {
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
                self.ticks.schedule(local_replica);
                quiesced_count += 1;
            } else {
                self.touched.insert(local_replica);
            }
        }
    }

    /// Handles the loss of the channel to a peer's shard.
    pub(in crate::shard) fn on_peer_disconnected(
        &mut self,
        liveness: &mut Liveness,
        clock: Clock,
        peer: PeerShard,
    ) {
        self.copy_liveness_to_replicas(peer, liveness, clock);
        let last_heard = liveness.on_disconnected(peer);
        shared_with(&mut self.partitions, peer).for_each(|local_replica| {
            last_heard.into_iter().for_each(|last_heard| {
                local_replica.observe(clock.now, Observation::HeartbeatsStopped(peer.node, last_heard))
            });
            local_replica.observe(clock.now, Observation::ChannelDown(peer.node));
        });
        self.touch_all();
    }

    /// Handles the exit of a peer's process. The resulting elections are spread over a short time, because there may be
    /// thousands of them.
    pub(in crate::shard) fn on_peer_exited(
        &mut self,
        clock: Clock,
        peer: PeerShard,
        election_timeout: Duration,
    ) {
        let partition_count = u32::try_from(self.partitions.iter().count()).unwrap_or(u32::MAX);
        let spread = CAMPAIGN_SPREAD.saturating_mul(partition_count);
        let campaign_within = (election_timeout / 10).max(spread).min(election_timeout);
        shared_with(&mut self.partitions, peer).for_each(|local_replica| {
            local_replica.observe(clock.now, Observation::ProcessExited(peer.node, campaign_within))
        });
        self.touch_all();
    }

    /// Passes a peer's last heartbeat response, and the lease promises made to that peer, to the replicas before the
    /// shard discards them. A quiesced leader has not checked them for a long time, and would otherwise consider the
    /// peer unreachable since its last check.
    pub(super) fn copy_liveness_to_replicas(&mut self, peer: PeerShard, liveness: &Liveness, clock: Clock) {
        shared_with(&mut self.partitions, peer)
            .for_each(|local_replica| local_replica.heartbeats().refresh(liveness, clock));
    }
}

impl Deref for ReplicaSet {
    type Target = Partitions;

    #[inline]
    fn deref(&self) -> &Partitions {
        &self.partitions
    }
}

/// A replica that is borrowed without being touched. The borrower can still touch it without a second lookup.
pub(in crate::shard) struct UntouchedReplica<'a> {
    replica: &'a mut PartitionReplica,
    touched: &'a mut TouchedPartitions,
}

impl<'a> UntouchedReplica<'a> {
    /// Marks the replica to be polled at the end of the tick.
    #[inline]
    pub(super) fn touch(self) -> &'a mut PartitionReplica {
        self.touched.insert(self.replica);
        self.replica
    }
}

impl Deref for UntouchedReplica<'_> {
    type Target = PartitionReplica;

    #[inline]
    fn deref(&self) -> &PartitionReplica {
        self.replica
    }
}

impl DerefMut for UntouchedReplica<'_> {
    #[inline]
    fn deref_mut(&mut self) -> &mut PartitionReplica {
        self.replica
    }
}

/// The replicas of the partitions that this shard has in common with a peer's shard.
fn shared_with(partitions: &mut Partitions, peer: PeerShard) -> impl Iterator<Item = &mut PartitionReplica> {
    partitions.iter_mut().filter(move |local_replica| peer.owns_partition(local_replica.id()))
}

#[cfg(test)]
pub(super) mod tests {
    use super::*;
    use crate::replica::testing::{TestContext, follower_of};
    use tidelog_types::{NodeId, ShardId};

    const IDS: [PartitionId; 3] = [PartitionId(1), PartitionId(2), PartitionId(3)];

    /// Returns a set of followers in which none is touched, and only one may campaign at a time.
    pub(in crate::shard::replicas) fn followers(ids: &[PartitionId]) -> ReplicaSet {
        let mut set = ReplicaSet::new(1, Duration::from_millis(50));
        ids.iter().for_each(|id| set.insert(*id, follower_of(*id)));
        assert_eq!(poll(&mut set), ids, "a new replica is touched");
        set
    }

    /// Polls the touched replicas, and returns their partitions.
    pub(in crate::shard::replicas) fn poll(set: &mut ReplicaSet) -> Vec<PartitionId> {
        let mut polled = Vec::new();
        set.poll_touched(|replica| {
            polled.push(replica.id());
            None
        });
        polled
    }

    #[test]
    fn touched_replicas_are_polled_once_in_order_of_first_touch() {
        let mut set = followers(&IDS);
        for id in [IDS[2], IDS[0], IDS[2]] {
            set.touch(id).unwrap();
        }
        assert!(set.touch(PartitionId(9)).is_none());
        assert!(set.needs_poll());
        assert_eq!(poll(&mut set), [IDS[2], IDS[0]]);
        assert!(!set.needs_poll());
    }

    #[test]
    fn replica_borrowed_without_touch_is_polled_only_on_request() {
        let mut set = followers(&IDS);
        set.get_without_touch(IDS[0]).unwrap().set_disk_state(DiskState::default());
        set.get_without_touch(IDS[1]).unwrap().touch();
        assert_eq!(poll(&mut set), [IDS[1]]);
    }

    #[test]
    fn peer_touches_only_shared_partitions() {
        let ids = Vec::from_iter((0..16).map(PartitionId));
        let mut set = followers(&ids);
        let peer = PeerShard { node: NodeId(2), shard: ShardId(1), shards: 2 };
        set.reschedule_shared(peer, |_| {});
        assert!(!set.needs_poll());
        set.touch_shared(peer, |_| {});
        let shared = Vec::from_iter(ids.into_iter().filter(|id| peer.owns_partition(*id)));
        assert!((1..16).contains(&shared.len()));
        let mut polled = poll(&mut set);
        polled.sort_unstable();
        assert_eq!(polled, shared);
    }

    #[test]
    fn replica_with_unsent_entries_is_touched_when_its_readable_index_changes() {
        let mut context = TestContext::default();
        let wal = context.cx().storage.wal;
        let mut set = followers(&IDS[..2]);
        set.touch_all();
        // The first replica has seen the WAL's current readable index, and the second has seen a different one.
        set.poll_touched(|replica| {
            let readable = wal.readable(replica.id());
            Some(if replica.id() == IDS[0] { readable } else { readable.next() })
        });
        set.touch_newly_readable(wal);
        assert_eq!(poll(&mut set), [IDS[1]]);
        assert!(set.needs_poll(), "the first replica still waits");
    }

    #[test]
    fn removed_replica_gives_up_its_timer_and_its_campaign_slot() {
        let mut context = TestContext::default();
        let mut set = followers(&IDS[..2]);
        set.campaign(&mut context.cx(), IDS[0]);
        set.campaign(&mut context.cx(), IDS[1]);
        assert_eq!(set.candidates, [IDS[0]].into());
        set.remove(IDS[0]).unwrap();
        set.campaign(&mut context.cx(), IDS[1]);
        assert_eq!(set.candidates, [IDS[1]].into());
        assert!(set.deadline().is_some());
        set.remove(IDS[1]).unwrap();
        assert_eq!(set.deadline(), None);
    }
}
