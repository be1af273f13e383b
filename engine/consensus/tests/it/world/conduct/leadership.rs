//! The rules for a leader: when it serves reads, sends entries again, transfers its leadership and steps down. They are
//! from `elections.md`, `reads.md`, `replication.md` and `channels.md` in `docs/internals/design`.

use crate::world::checker::is_majority;
use crate::world::{Body, ELECTION_TIMEOUT, Node, STALL_TIMEOUT, World};
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use tidelog_consensus::{
    AssertingMessage, DiskHealth, DiskState, Effects, ImmediateMessage, Member, Message, ReadOutcome,
};
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// A leader remembers the send times of its rounds only roughly. A response of this age is recent in any case.
const RECENT: Duration = ELECTION_TIMEOUT.checked_div(2).unwrap();
/// The number of rounds whose send times are recorded. A response to an older round proves nothing here.
const ROUNDS_MAX: usize = 8;

/// One leadership, as its leader has experienced it.
#[derive(Clone, Debug, Default)]
pub(super) struct Leadership {
    generation: Generation,
    followers: BTreeMap<Member, Follower>,
    /// The newest rounds of heartbeats, with their send times.
    rounds: VecDeque<(u64, Monotonic)>,
    /// The waiting reads, each with the followers that have responded since it arrived.
    reads: BTreeMap<u64, Vec<NodeId>>,
    has_begun_transfer: bool,
    /// The start of the planned transfer in progress, and the last entry at that time.
    transfer: Option<(Monotonic, Index)>,
}

/// The inputs that a leader has received about one peer.
#[derive(Clone, Debug, Default)]
pub(in crate::world) struct Follower {
    /// Whether the peer has responded on the current channel, and has not announced since that it stopped following.
    pub is_following: bool,
    /// Whether the channel to the peer has broken.
    pub is_down: bool,
    /// The last time at which the channel to the peer was congested, but still carried bytes.
    pub congested_at: Option<Monotonic>,
    /// The last entry that the peer has confirmed.
    pub confirmed: Index,
    /// The send time of the newest heartbeat to which the peer has responded.
    answered_at: Option<Monotonic>,
    disk: Option<DiskState>,
    /// Whether the last append to the peer had entries, and so was no probe.
    is_pipelined: bool,
}

impl Node {
    /// Whether the members that `counts` accepts are a majority together with `also`, by the records of a leadership.
    fn has_majority(&self, also: Option<u64>, counts: impl Fn(&Follower) -> bool) -> bool {
        let configuration = self.replica().configuration();
        let follower = |node| self.witness.leadership.as_ref()?.followers.get(&configuration.member(node)?);
        is_majority(configuration, |node| Some(node.0) == also || follower(*node).is_some_and(&counts))
    }
}

impl World {
    /// Returns the record of `peer`, if that is a member and node `id` leads.
    pub(in crate::world) fn follower(&mut self, id: u64, peer: u64) -> Option<&mut Follower> {
        let node = self.node_mut(id);
        let member = node.replica.as_ref()?.configuration().member(NodeId(peer))?;
        Some(node.witness.leadership.as_mut()?.followers.entry(member).or_default())
    }

    /// Records that a linearizable read is about to arrive at node `id`.
    pub(in crate::world) fn witness_read(&mut self, id: u64, request: u64) {
        if let Some(leadership) = &mut self.node_mut(id).witness.leadership {
            leadership.reads.insert(request, Vec::new());
        }
    }

    /// Records that `peer` has responded to a shard heartbeat of node `id`, which counts only if it follows that node.
    pub(in crate::world) fn witness_shard_heartbeat(&mut self, id: u64, peer: u64) {
        if self.follower(id, peer).is_some_and(|follower| follower.is_following)
            && let Some(leadership) = &mut self.node_mut(id).witness.leadership
        {
            leadership.reads.values_mut().for_each(|responders| responders.push(NodeId(peer)));
        }
    }

    /// Records that shard heartbeats no longer prove that `peer` follows node `id`.
    pub(in crate::world) fn witness_departure(&mut self, id: u64, peer: u64) {
        if let Some(follower) = self.follower(id, peer) {
            follower.is_following = false;
        }
    }

    pub(super) fn witness_reply(&mut self, id: u64, from: Member, message: &Message) {
        let Message::Asserting(reply) = message else { return };
        let (round, matched, disk) = match *reply {
            AssertingMessage::AppendReply { round, matched, .. } => (round, matched, None),
            AssertingMessage::HeartbeatReply { round, matched, disk, .. } => (round, matched, Some(disk)),
            AssertingMessage::AppendRejected { round, .. } => (round, Index::ZERO, None),
            AssertingMessage::Vote { .. } | AssertingMessage::VoteReply { .. } => return,
        };
        let Some(leadership) = &mut self.node_mut(id).witness.leadership else { return };
        if round == 0 || reply.generation() != leadership.generation {
            return;
        }
        leadership.reads.values_mut().for_each(|responders| responders.push(from.node));
        let sent_at = leadership.rounds.iter().find(|(sent, _)| *sent == round).map(|(_, sent_at)| *sent_at);
        let follower = leadership.followers.entry(from).or_default();
        (follower.is_following, follower.is_down) = (true, false);
        follower.confirmed = follower.confirmed.max(matched);
        follower.answered_at = follower.answered_at.max(sent_at);
        follower.disk = disk.or(follower.disk);
    }

    /// Checks that a leader serves a read only after a majority has shown that it still follows.
    pub(super) fn check_leader_effects(&mut self, id: u64, effects: &Effects) {
        let node = self.nodes.get_mut(&id).unwrap();
        let (Some(replica), Some(leadership)) = (&node.replica, &mut node.witness.leadership) else { return };
        if effects.transfer_aborted.is_some() {
            leadership.transfer = None;
        }
        for (request, outcome) in &effects.reads {
            if let (Some(responders), ReadOutcome::At(_)) = (leadership.reads.remove(request), outcome) {
                assert!(
                    is_majority(replica.configuration(), |node| node.0 == id || responders.contains(node)),
                    "invariant 14, {}: leader {id} serves a read that no majority has confirmed",
                    self.event
                );
            }
        }
    }

    /// Records what a leader has sent, and checks its transfers.
    pub(super) fn check_leadership(&mut self, id: u64, first_sent: usize) {
        let node = self.nodes.get_mut(&id).unwrap();
        let generation = node.replica().is_leader().then(|| node.replica().generation());
        if node.witness.leadership.as_ref().map(|leadership| leadership.generation) != generation {
            node.witness.leadership =
                generation.map(|generation| Box::new(Leadership { generation, ..Leadership::default() }));
            generation.inspect(|_| self.check_mandate(id));
        }
        let node = self.nodes.get_mut(&id).unwrap();
        let (Some(replica), Some(leadership)) = (&node.replica, &mut node.witness.leadership) else { return };
        node.witness.had_leader_at = self.now;
        for packet in &self.wire[first_sent..] {
            let Body::Raft(Message::Immediate(message)) = &packet.message else { continue };
            let to = Member { node: NodeId(packet.to), added_at: packet.added_at.1 };
            match message {
                ImmediateMessage::Heartbeat { round, .. }
                    if leadership.rounds.back().is_none_or(|(newest, _)| newest < round) =>
                {
                    if leadership.rounds.len() == ROUNDS_MAX {
                        leadership.rounds.pop_front();
                    }
                    leadership.rounds.push_back((*round, self.now));
                }
                ImmediateMessage::Append(append) => {
                    leadership.followers.entry(to).or_default().is_pipelined = append.count > 0;
                    super::log::check_space_hint(append, replica, &node.disk, &self.event);
                }
                ImmediateMessage::TransferLeadership { .. } => leadership.has_begun_transfer = true,
                // A peer that has lost entries no longer counts.
                ImmediateMessage::EntriesLost { .. } => _ = leadership.followers.remove(&to),
                _ => {}
            }
        }
        let leading = replica.leading_view().expect("the replica leads");
        if let Some(target) = replica.status().transferring_to {
            leadership.has_begun_transfer = true;
            let (began_at, end) = *leadership.transfer.get_or_insert((self.now, replica.log().last().index));
            let target = replica.configuration().member(target).and_then(|to| leadership.followers.get(&to));
            let has_caught_up = target.is_some_and(|target| target.confirmed >= end);
            let is_in_time = self.now.since(began_at) <= ELECTION_TIMEOUT / 2;
            assert!(
                !(has_caught_up && is_in_time) || leading.is_in_final_transfer_stage(),
                "invariant 28, {}: leader {id} delays a transfer whose target has caught up in time",
                self.event
            );
        }
        assert!(
            !leadership.has_begun_transfer || leading.lease().is_none(),
            "invariant 13, {}: leader {id} allows lease reads after it has begun a transfer",
            self.event
        );
    }

    /// Runs the timers of node `id` with `tick`, and checks the decisions that a leader makes in them.
    pub(in crate::world) fn check_timers(&mut self, id: u64, tick: impl FnOnce(&mut World)) {
        let now = self.now;
        let node = self.node(id);
        let (Some(replica), Some(leadership)) = (&node.replica, &node.witness.leadership) else {
            return tick(self);
        };
        let is_recent = |at: Option<Monotonic>| at.is_some_and(|at| now.since(at) < RECENT);
        let must_stay = !replica.log().is_corrupt()
            && !replica.environment().missing_state
            && node.has_majority(Some(id), |peer| is_recent(peer.answered_at.max(peer.congested_at)));
        let is_healthy = |peer: &Follower| {
            let keeps_up = |disk: DiskState| {
                disk.health != DiskHealth::Stalled
                    && Duration::from_millis(disk.oldest_write_age_ms) < STALL_TIMEOUT / 2
            };
            is_recent(peer.answered_at) && peer.disk.is_some_and(keeps_up)
        };
        let is_voter = |member: &Member| {
            replica.configuration().contains(*member) && replica.configuration().is_voter(member.node)
        };
        let must_hand_over = node.health.health == DiskHealth::Stalled
            && leadership.followers.iter().any(|(member, peer)| is_voter(member) && is_healthy(peer))
            && node.has_majority(None, |peer| is_healthy(peer) || peer.is_down && self.has_cut_link(id));
        let with_queued_entries = Vec::from_iter(leadership.followers.iter().filter_map(|(member, peer)| {
            let is_queued = peer.congested_at.is_some_and(|at| now.since(at) < ELECTION_TIMEOUT);
            (is_queued && peer.is_pipelined && replica.configuration().contains(*member))
                .then_some(member.node.0)
        }));
        let first_sent = self.wire.len();
        tick(self);
        let event = &self.event;
        let Some(replica) = self.node(id).replica.as_ref().filter(|replica| replica.is_leader()) else {
            return assert!(
                !must_stay,
                "invariant 52, {event}: leader {id} steps down, but hears a majority"
            );
        };
        for packet in &self.wire[first_sent..] {
            match &packet.message {
                Body::Raft(Message::Immediate(ImmediateMessage::Heartbeat { .. })) if must_hand_over => {
                    let status = replica.status();
                    assert!(
                        status.transferring_to.or(status.stall_transfer_target).is_some(),
                        "invariant 18, {event}: leader {id} has a stalled disk, but seeks no successor"
                    );
                }
                // A probe at the snapshot point is for a peer that needs removed entries.
                Body::Raft(Message::Immediate(ImmediateMessage::Append(append)))
                    if append.count == 0 && append.prev.index > replica.log().snapshot_point().index =>
                {
                    assert!(
                        !with_queued_entries.contains(&packet.to),
                        "invariant 18, {event}: leader {id} takes entries for lost that are still queued"
                    );
                }
                _ => {}
            }
        }
    }

    /// Checks that a replica has committed everything that was acknowledged before the time since which it is fresh.
    pub(super) fn check_freshness(&mut self, id: u64) {
        let acked = self.checker.acked_index();
        // A recovery may have given up acknowledged entries.
        while self.acked_at.pop_if(|(_, index)| *index > acked).is_some() {}
        if self.acked_at.last().is_none_or(|(_, index)| *index < acked) {
            self.acked_at.push((self.now, acked));
        }
        let replica = self.replica(id);
        let Some(fresh_since) = replica.fresh_since(self.clock(id)) else { return };
        let required = self.acked_at.iter().rev().find(|(at, _)| *at < fresh_since);
        assert!(
            required.is_none_or(|(_, index)| *index <= replica.watermarks().high_water),
            "invariant 14, {}: node {id} claims to be fresh, but has not committed {required:?}",
            self.event
        );
    }
}
