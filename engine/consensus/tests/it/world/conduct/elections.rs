//! The rules for voters and candidates, from `docs/internals/design/elections.md`.

use crate::world::checker::is_majority;
use crate::world::disk::{DiskOp, StoredEntry};
use crate::world::{Body, ELECTION_TIMEOUT, World};
use core::time::Duration;
use tidelog_consensus::{AssertingMessage, ImmediateMessage, LEASE_PROMISE_MAX, Member, Message, Role};
use tidelog_types::{Generation, Monotonic, NodeId};

/// The election of one generation, as its candidate has experienced it.
#[derive(Clone, Debug, Default)]
pub(super) struct Candidacy {
    generation: Generation,
    /// The members whose votes have arrived.
    voters: Vec<NodeId>,
    /// Whether the replica has requested votes, and has neither won nor become a follower since.
    is_open: bool,
    /// Whether the current input is a vote.
    has_new_vote: bool,
}

impl World {
    /// Returns how long the replica of node `id`, which has just started, must help to elect nobody.
    pub(super) fn abstention_after_start(&self, id: u64) -> Duration {
        if self.node(id).disk.hard_state.0 == Generation::ZERO {
            Duration::ZERO
        } else if self.lease_promises && !self.replica(id).peers().is_empty() {
            LEASE_PROMISE_MAX
        } else {
            ELECTION_TIMEOUT
        }
    }

    /// Records that a peer has announced the end of its role in `generation`, which may end a lease promise.
    pub(in crate::world) fn witness_role_end(&mut self, id: u64, generation: Generation) {
        let witness = &mut self.node_mut(id).witness;
        witness.abstains_until = Monotonic(0);
        witness.ended_generation = witness.ended_generation.max(generation);
    }

    pub(super) fn witness_election_message(&mut self, id: u64, from: Member, message: &Message) {
        let now = self.now;
        let node = self.node_mut(id);
        let (Some(replica), witness) = (&node.replica, &mut node.witness) else { return };
        match message {
            Message::Immediate(ImmediateMessage::Heartbeat { generation, .. })
                if *generation == replica.generation()
                    && replica.leader() == Some(from.node)
                    && !replica.status().excluded =>
            {
                witness.had_leader_at = now
            }
            // A leader whose removal of this replica is committed no longer counts on its lease promise.
            Message::Immediate(ImmediateMessage::Removed { .. }) if replica.leader() == Some(from.node) => {
                witness.abstains_until = witness.abstains_until.min(now.after(ELECTION_TIMEOUT))
            }
            // A channel keeps its small messages in order, so the end of a leadership never overtakes its campaign. If
            // this network lets it, the replica need not remember the announcement.
            Message::Immediate(ImmediateMessage::PreVote { generation, .. })
            | Message::Asserting(AssertingMessage::Vote { generation, .. })
                if *generation <= witness.ended_generation =>
            {
                witness.ended_generation = Generation::ZERO
            }
            Message::Asserting(AssertingMessage::VoteReply { generation, granted: true, .. })
                if *generation == witness.candidacy.generation && replica.configuration().contains(from) =>
            {
                witness.candidacy.voters.push(from.node);
                witness.candidacy.has_new_vote = true;
            }
            _ => {}
        }
    }

    /// Checks the pre-votes that node `id` has granted, and that a majority of votes elects it however late they are.
    pub(super) fn check_election(&mut self, id: u64, first_sent: usize) {
        let event = &self.event;
        let node = self.nodes.get_mut(&id).unwrap();
        let (Some(replica), witness) = (&node.replica, &mut node.witness) else { return };
        for packet in &self.wire[first_sent..] {
            match packet.message {
                Body::Raft(Message::Immediate(ImmediateMessage::PreVoteReply { granted: true, .. })) => {
                    assert!(
                        self.now >= witness.abstains_until,
                        "invariant 13, {event}: node {id} grants a pre-vote too soon after its start"
                    );
                    let pending_vote = node.disk.pending_steps().iter().rev().find_map(|(_, op)| match op {
                        DiskOp::HardState(_, vote) => Some(*vote),
                        _ => None,
                    });
                    assert!(
                        pending_vote.flatten().is_none(),
                        "invariant 18, {event}: node {id} grants a pre-vote while its vote is not durable"
                    );
                }
                Body::Raft(Message::Asserting(AssertingMessage::Vote { generation, .. }))
                    if generation > witness.candidacy.generation =>
                {
                    witness.candidacy = Candidacy { generation, is_open: true, ..Candidacy::default() };
                }
                _ => {}
            }
        }
        let candidacy = &mut witness.candidacy;
        let status = replica.status();
        candidacy.is_open &= status.role == Role::Candidate
            && !status.resolving_corruption
            && replica.generation() == candidacy.generation;
        if core::mem::take(&mut candidacy.has_new_vote) && candidacy.is_open {
            assert!(
                !is_majority(replica.configuration(), |node| node.0 == id || candidacy.voters.contains(node)),
                "invariant 18, {event}: node {id} has the votes of a majority, but is not elected"
            );
        }
    }

    /// Checks that node `id`, which has just become the leader, has the votes of a majority of its log's configuration.
    pub(super) fn check_mandate(&self, id: u64) {
        let node = self.node(id);
        let generation = node.replica().generation();
        let newest = node.disk.log().iter().rev().find_map(StoredEntry::reconfiguration);
        let configuration =
            newest.as_ref().map_or(&self.initial_configuration, |change| &change.configuration);
        let candidacy = &node.witness.candidacy;
        let has_voted = |node: &NodeId| {
            node.0 == id || candidacy.generation == generation && candidacy.voters.contains(node)
        };
        assert!(
            is_majority(configuration, has_voted),
            "invariant 1, {}: node {id} leads without the votes of a majority of {configuration:?}",
            self.event
        );
    }
}
