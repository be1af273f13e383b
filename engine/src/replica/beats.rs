//! One replica's side of the shard heartbeats, which replace the heartbeats of the individual partition.

use super::log_writes::Source;
use super::{Context, PartitionReplica};
use crate::services::Liveness;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId};

impl PartitionReplica {
    /// On a leader, records which peers are connected and when they last answered a shard heartbeat. On a follower,
    /// records the lease promise. Call this before anything that depends on the peers' state. It costs one comparison
    /// if nothing has changed.
    pub(crate) fn hear_beats(&mut self, beats: &Liveness, clock: Clock) {
        if !self.replica.is_leader() {
            self.beats_heard = 0;
            return self.note_pledge(beats, clock);
        }
        if self.beats_heard == beats.version() {
            return;
        }
        self.beats_heard = beats.version();
        for at in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(at) else { break };
            match beats.answered(node, self.id) {
                Some(answered) => self.replica.beat_answered(node, answered),
                None if !beats.is_connected(node, self.id) => self.replica.note_away(clock, node),
                None => {}
            }
        }
    }

    /// On a follower, records the lease promise that this shard has given to the leader's shard. Call this before
    /// anything that may end that leadership here, or close the channel.
    pub(crate) fn note_pledge(&mut self, beats: &Liveness, clock: Clock) {
        if let Some(leader) = self.replica.leader()
            && let Some(until) = beats.pledged(leader)
        {
            self.replica.pledge(clock.now, leader, until);
        }
    }

    /// Quiesces a follower whose leader's shard sends shard heartbeats, so that it needs no other contact with the
    /// leader. Called at the end of a turn that involved this replica.
    pub(crate) fn rely_on(&mut self, beats: &Liveness, now: Monotonic) {
        if let Some(leader) = self.replica.leader()
            && !self.replica.is_leader()
            && beats.vouches(leader, self.id)
        {
            self.replica.vouch(now);
        }
    }

    /// Serves the reads that answered shard heartbeats have confirmed. Returns whether other reads still wait.
    pub(crate) fn read_by_beats(&mut self, cx: &mut Context<'_>) -> bool {
        self.hear_beats(cx.beats, cx.clock);
        self.replica.read_by_beats(cx.clock, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
        self.replica.awaits_proof()
    }

    /// Tells the leader, or the followers, that the role which this replica had after its last step has ended.
    pub(crate) fn end_bond(&self, beats: &mut Liveness) {
        match self.bond {
            (Some(leader), generation) if leader == self.replica.member().node => {
                beats.end_leadership(self.id, generation)
            }
            (Some(leader), generation) => beats.end(leader, self.id, generation),
            (None, _) => {}
        }
    }

    /// Whether this replica leads peers, so that its high-water mark may have to go with the next shard heartbeat.
    pub(crate) fn tells_marks(&self) -> bool {
        self.replica.is_leader() && !self.replica.peers().is_empty()
    }

    /// See [`tidelog_consensus::Replica::take_mark`].
    pub(crate) fn take_marks(&mut self, mut tell: impl FnMut(NodeId, Generation, Index)) {
        for at in 0..self.replica.peers().len() {
            let Some(&node) = self.replica.peers().get(at) else { break };
            if let Some((generation, mark)) = self.replica.take_mark(node) {
                tell(node, generation, mark);
            }
        }
    }

    /// See [`tidelog_consensus::Replica::learn_mark`].
    pub(crate) fn learn_mark(
        &mut self,
        cx: &mut Context<'_>,
        leader: NodeId,
        generation: Generation,
        mark: Index,
    ) {
        self.replica.learn_mark(leader, generation, mark, &mut cx.scratch.effects);
        self.settle(cx, Source::None);
    }

    /// See [`tidelog_consensus::Replica::greet_at`].
    pub(crate) fn greet_at(&mut self, at: Monotonic) {
        self.replica.greet_at(at);
    }

    /// See [`tidelog_consensus::Replica::unvouch`].
    pub(crate) fn unvouch(&mut self, node: NodeId, heard: Monotonic) {
        self.replica.unvouch(node, heard);
    }

    /// See [`tidelog_consensus::Replica::beats_unanswered`].
    pub(crate) fn beats_unanswered(&mut self, node: NodeId) {
        self.replica.beats_unanswered(node);
    }

    /// Handles a peer's notice that it no longer leads or follows this replica. `None` applies to every generation.
    pub(crate) fn bond_ended(&mut self, cx: &mut Context<'_>, node: NodeId, generation: Option<Generation>) {
        match generation {
            Some(generation) if self.replica.unfollowed(node, generation) => {}
            _ => self.replica.leadership_ended(cx.clock, node, generation, &mut cx.scratch.effects),
        }
        self.settle(cx, Source::None);
    }

    /// After a step, notifies the peers that relied on a leader or follower role that has ended.
    pub(super) fn follow_bond(&mut self, beats: &mut Liveness) {
        let bond = (self.replica.leader(), self.replica.generation());
        if bond == self.bond {
            return;
        }
        self.end_bond(beats);
        self.bond = bond;
    }
}
