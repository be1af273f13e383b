//! A replica's part in the shard heartbeats, which replace the heartbeats of the individual partition.
//!
//! - **Promises.** A peer that relies on this replica as its leader or follower is told when that role ends.
//! - **Not known here.** The heartbeats themselves and their times, which [`Liveness`] has.

use crate::model::transport::LeaderMarks;
use crate::services::Liveness;
use tidelog_consensus::{Observation, Replica};
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, PartitionId};

/// The last exchange between a replica and its shard's [`Liveness`].
#[derive(Debug, Default)]
pub(super) struct HeartbeatState {
    /// The leader and generation after the replica's last step.
    leadership: (Option<NodeId>, Generation),
    /// [`Liveness::version`] at the last check.
    heard: u64,
}

impl HeartbeatState {
    pub(super) fn of<'a>(&'a mut self, id: PartitionId, replica: &'a mut Replica) -> Heartbeats<'a> {
        Heartbeats { id, replica, state: self }
    }

    #[cold]
    fn end_role(&self, id: PartitionId, replica: &Replica, liveness: &mut Liveness) {
        match self.leadership {
            (Some(leader), generation) if leader == replica.member().node => {
                liveness.end_leadership(id, generation)
            }
            (Some(leader), generation) => liveness.end(leader, id, generation),
            (None, _) => {}
        }
    }
}

/// Passes facts between a replica and the shard heartbeats. None of them has effects to carry out.
pub(crate) struct Heartbeats<'a> {
    id: PartitionId,
    replica: &'a mut Replica,
    state: &'a mut HeartbeatState,
}

impl Heartbeats<'_> {
    /// On a leader, records which peers are connected and when they last answered a shard heartbeat. On a follower,
    /// records the lease promise. Call this before anything that depends on the peers' state. It costs one comparison
    /// if nothing has changed.
    #[inline(always)]
    pub(crate) fn handle_incoming(&mut self, liveness: &Liveness, clock: Clock) {
        if !self.replica.is_leader() {
            self.state.heard = 0;
            return self.note_lease_promise(liveness, clock);
        }
        if self.state.heard != liveness.version() {
            self.note_answers(liveness, clock);
        }
    }

    #[inline(never)]
    fn note_answers(&mut self, liveness: &Liveness, clock: Clock) {
        self.state.heard = liveness.version();
        for at in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(at) else { break };
            match liveness.answered(node, self.id) {
                Some(answered) => self.replica.observe(clock.now, Observation::Answered(node, answered)),
                None if !liveness.is_connected(node, self.id) => {
                    self.replica.observe(clock.now, Observation::NoChannel(node))
                }
                None => {}
            }
        }
    }

    /// On a follower, records the lease promise that this shard has given to the leader's shard. Call this before
    /// anything that may end that leadership here, or close the channel.
    #[inline]
    pub(crate) fn note_lease_promise(&mut self, liveness: &Liveness, clock: Clock) {
        if let Some(leader) = self.replica.leader()
            && let Some(until) = liveness.lease_promised_until(leader)
        {
            self.replica.observe(clock.now, Observation::LeasePromised(leader, until));
        }
    }

    /// Quiesces a follower whose leader's shard sends shard heartbeats, so that it needs no other contact with the
    /// leader. Called at the end of a turn that involved this replica.
    #[inline]
    pub(crate) fn quiesce_if_led(&mut self, liveness: &Liveness, now: Monotonic) {
        if !self.replica.is_leader()
            && !self.replica.status().quiesced
            && let Some(leader) = self.replica.leader()
            && liveness.quiesces(leader, self.id)
        {
            self.replica.observe(now, Observation::LeaderAlive);
        }
    }

    /// Whether this replica leads peers, so that its high-water mark may have to go with the next shard heartbeat.
    #[inline]
    pub(crate) fn leads_peers(&self) -> bool {
        self.replica.is_leader() && !self.replica.peers().is_empty()
    }

    /// See [`Replica::take_mark`] and [`Replica::take_replicated`].
    pub(crate) fn take_marks(&mut self, mut tell: impl FnMut(NodeId, LeaderMarks)) {
        for at in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(at) else { break };
            let high_water = self.replica.take_mark(node).map_or(Index::ZERO, |(_, mark)| mark);
            let replicated = self.replica.take_replicated(node).unwrap_or(Index::ZERO);
            if high_water.max(replicated) > Index::ZERO {
                let (partition, generation) = (self.id, self.replica.generation());
                tell(node, LeaderMarks { partition, generation, high_water, replicated });
            }
        }
    }

    /// After a step, notifies the peers that relied on a leader or follower role that has ended.
    #[inline]
    pub(super) fn follow_role(&mut self, liveness: &mut Liveness) {
        let leadership = (self.replica.leader(), self.replica.generation());
        if leadership == self.state.leadership {
            return;
        }
        self.state.end_role(self.id, self.replica, liveness);
        self.state.leadership = leadership;
    }

    /// Tells the leader, or the followers, that the role which this replica had after its last step has ended.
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
    use tidelog_consensus::{Entries, FreeMessage, Message};
    use tidelog_types::ShardId;

    #[test]
    fn a_leader_is_told_once_that_its_follower_has_left() {
        let (mut replica, mut state, mut told) = (follower(|_| {}), HeartbeatState::default(), Vec::new());
        let mut liveness = Liveness::new(Duration::from_millis(100), Duration::from_secs(1), None);
        for (node, generation) in [(2, 1), (2, 1), (3, 2), (3, 2)].map(|(n, g)| (NodeId(n), Generation(g))) {
            liveness.connected(PeerShard { node, shard: ShardId(0), shards: 1 });
            let from = replica.configuration().member(node).unwrap();
            let message =
                Message::Free(FreeMessage::Heartbeat { generation, high_water: Index::ZERO, round: 1 });
            replica.step(
                CLOCK,
                from,
                message,
                Entries { metas: &[], changes: &[], base: None },
                &mut Default::default(),
            );
            state.of(ID, &mut replica).follow_role(&mut liveness);
            liveness.send(CLOCK, 1, Default::default(), |to, sent| {
                told.extend(sent.ended.iter().map(|ended| (to.node, *ended)))
            });
        }
        assert_eq!(told, [(NodeId(2), (ID, Generation(1)))]);
    }
}
