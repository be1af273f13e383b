//! Connects a replica to the shard heartbeats. Each pair of shards exchanges one heartbeat for all its partitions,
//! which replaces Raft's per-partition heartbeats.
//!
//! - **Guarantees.** A peer that relies on this replica as its leader or follower is notified when that role ends.
//! - **Out of scope.** The heartbeats themselves and their timing, which belong to [`Liveness`].

use crate::model::transport::{LeaderWatermarks, PeerTransport};
use crate::services::Liveness;
use tidelog_consensus::{Observation, Replica};
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, PartitionId};

/// What a replica last exchanged with its shard's [`Liveness`].
#[derive(Debug, Default)]
pub(super) struct HeartbeatState {
    /// The leader and generation after the replica's last step.
    leadership: (Option<NodeId>, Generation),
    /// [`Liveness::version`] at the last check.
    seen_liveness_version: u64,
}

impl HeartbeatState {
    pub(super) fn of<'a>(&'a mut self, id: PartitionId, replica: &'a mut Replica) -> Heartbeats<'a> {
        Heartbeats { id, replica, state: self }
    }

    /// Notifies the peers that the role recorded in `leadership`, leader or follower, has ended.
    fn end_role(&self, id: PartitionId, replica: &Replica, liveness: &mut Liveness) {
        match self.leadership {
            (Some(leader), generation) if leader == replica.member().node => {
                liveness.end_leadership(id, generation)
            }
            (Some(leader), generation) => liveness.end_following(leader, id, generation),
            (None, _) => {}
        }
    }
}

/// Passes information between a replica and the shard heartbeats. None of these calls produces protocol effects.
pub(crate) struct Heartbeats<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
    state: &'a mut HeartbeatState,
}

impl Heartbeats<'_> {
    /// On a leader, records which peers are connected and when they last acknowledged a shard heartbeat. On a follower,
    /// records the lease promise. Call this before anything that depends on the peers' state. It costs one comparison
    /// if nothing has changed.
    #[inline]
    pub(crate) fn refresh(&mut self, liveness: &Liveness, clock: Clock) {
        if !self.replica.is_leader() {
            self.state.seen_liveness_version = 0;
            return self.record_lease_promise(liveness, clock);
        }
        if self.state.seen_liveness_version != liveness.version() {
            self.record_acks(liveness, clock);
        }
    }

    fn record_acks(&mut self, liveness: &Liveness, clock: Clock) {
        self.state.seen_liveness_version = liveness.version();
        for i in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(i) else { break };
            match liveness.last_acked(node, self.id) {
                Some(ack) => self.replica.observe(clock.now, Observation::HeartbeatAcked(node, ack)),
                None if !liveness.is_connected(node, self.id) => {
                    self.replica.observe(clock.now, Observation::NoChannel(node))
                }
                None => {}
            }
        }
    }

    /// On a leader, records which channels are congested, so that the timers do not mistake a message that waits behind
    /// bulk data for a lost one. Call this before the timers run.
    pub(crate) fn record_congestion(
        &mut self,
        liveness: &Liveness,
        transport: &dyn PeerTransport,
        now: Monotonic,
    ) {
        if !self.replica.is_leader() {
            return;
        }
        for i in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(i) else { break };
            let Some(congestion) = transport.congestion(node, self.id) else { continue };
            if congestion.is_queued {
                self.replica.observe(now, Observation::EntriesQueued(node));
            }
            // If the peer's shard responds in time, the channel is not the reason for a silent replica.
            if liveness.are_acks_late(node, self.id, now) {
                self.replica.observe(now, Observation::ResponsesDelayed(node, congestion.received_at));
            }
        }
    }

    /// On a follower, records the lease promise that this shard has given to the leader's shard. Call this before
    /// anything that may end that leadership here, or close the channel.
    #[inline]
    pub(crate) fn record_lease_promise(&mut self, liveness: &Liveness, clock: Clock) {
        if let Some(leader) = self.replica.leader()
            && let Some(until) = liveness.lease_promised_until(leader)
        {
            self.replica.observe(clock.now, Observation::LeasePromised(leader, until));
        }
    }

    /// Quiesces a follower whose leader's shard sends shard heartbeats, so that it needs no other contact with the
    /// leader. Called at the end of each event-loop iteration that involved this replica.
    #[inline]
    pub(crate) fn quiesce_if_leader_alive(&mut self, liveness: &Liveness, now: Monotonic) {
        if !self.replica.is_leader()
            && !self.replica.status().quiesced
            && let Some(leader) = self.replica.leader()
            && liveness.allows_quiescing(leader, self.id)
        {
            self.replica.observe(now, Observation::LeaderAlive);
        }
    }

    /// Whether this replica is a leader with peers, in which case the next shard heartbeat may have to carry its
    /// high-water mark.
    #[inline]
    pub(crate) fn leads_peers(&self) -> bool {
        self.replica.is_leader() && !self.replica.peers().is_empty()
    }

    /// Calls `emit` for each peer that has yet to learn the high-water mark, or the index that all replicas have
    /// confirmed. See [`tidelog_consensus::Leading::take_high_water`] and
    /// [`tidelog_consensus::Leading::take_replicated`].
    pub(crate) fn take_watermarks(&mut self, mut emit: impl FnMut(NodeId, LeaderWatermarks)) {
        for i in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(i) else { break };
            let Some(mut leading) = self.replica.leading() else { break };
            let high_water = leading.take_high_water(node).map_or(Index::ZERO, |(_, mark)| mark);
            let replicated = leading.take_replicated(node).unwrap_or(Index::ZERO);
            if high_water.max(replicated) > Index::ZERO {
                let partition = self.id;
                let generation = self.replica.generation();
                emit(node, LeaderWatermarks { partition, generation, high_water, replicated });
            }
        }
    }

    /// On a leader, sends the high-water mark to the followers that have subscribed to it. Call this after the entries
    /// were sent, because an append carries the mark too.
    #[inline]
    pub(crate) fn send_commit_notices(
        &mut self,
        liveness: &mut Liveness,
        transport: &dyn PeerTransport,
        now: Monotonic,
    ) {
        if !liveness.may_have_subscribers(now) {
            return;
        }
        let partition = self.id;
        let generation = self.replica.generation();
        for i in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(i) else { break };
            if liveness.is_subscribed(node, partition, now)
                && let is_congested = transport.congestion(node, partition).is_some()
                && let Some(mut leading) = self.replica.leading()
                && let Some(high_water) = leading.take_commit_notice(node, is_congested)
            {
                let marks = LeaderWatermarks { partition, generation, high_water, replicated: Index::ZERO };
                liveness.send_leader_marks(node, marks);
            }
        }
    }

    /// On a follower with uncommitted entries, requests that the leader announce their commit at once. The leader of the
    /// consistent core does so in any case.
    pub(crate) fn subscribe_to_commits(&mut self, liveness: &mut Liveness, now: Monotonic) {
        let watermarks = self.replica.watermarks();
        if watermarks.high_water < watermarks.last
            && self.id != PartitionId::CORE
            && let Some(leader) = self.replica.leader()
        {
            liveness.subscribe(leader, self.id, self.replica.generation(), now);
        }
    }

    /// After a step, notifies the peers that relied on a leader or follower role that has ended.
    #[inline]
    pub(crate) fn report_role_change(&mut self, liveness: &mut Liveness) {
        let leadership = (self.replica.leader(), self.replica.generation());
        if leadership == self.state.leadership {
            return;
        }
        self.state.end_role(self.id, self.replica, liveness);
        self.state.leadership = leadership;
    }

    /// Notifies the leader, or the followers, that the role which this replica had after its last step has ended.
    pub(crate) fn end_role(&self, liveness: &mut Liveness) {
        self.state.end_role(self.id, self.replica, liveness);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::model::transport::PeerShard;
    use crate::replica::testing::{CLOCK, ID, follower};
    use std::time::Duration;
    use tidelog_consensus::{Entries, ImmediateMessage, Message};
    use tidelog_types::ShardId;

    /// The replica follows node 2 in generation 1, and then node 3 in generation 2. Each leader sends two heartbeats.
    #[test]
    fn leader_is_notified_once_when_follower_leaves() {
        let mut replica = follower(|_| {});
        let mut state = HeartbeatState::default();
        let mut notified = Vec::new();
        let mut liveness = Liveness::new(Duration::from_millis(100), Duration::from_secs(1), None);
        for (node, generation) in [(2, 1), (2, 1), (3, 2), (3, 2)].map(|(n, g)| (NodeId(n), Generation(g))) {
            liveness.on_connected(PeerShard { node, shard: ShardId(0), shards: 1 });
            let from = replica.configuration().member(node).unwrap();
            let message = Message::Immediate(ImmediateMessage::Heartbeat {
                generation,
                high_water: Index::ZERO,
                round: 1,
            });
            replica.step(
                CLOCK,
                from,
                message,
                Entries { metas: &[], changes: &[], snapshot_point: None },
                &mut Default::default(),
            );
            state.of(ID, &mut replica).report_role_change(&mut liveness);
            let wal_epoch = 1;
            liveness.send(CLOCK, wal_epoch, Default::default(), |to, heartbeat| {
                notified.extend(heartbeat.ended.iter().map(|ended_role| (to.node, *ended_role)))
            });
        }
        assert_eq!(notified, [(NodeId(2), (ID, Generation(1)))]);
    }
}
