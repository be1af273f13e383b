//! The leader role: taking office, committing entries, and the timers that can end the leadership.
//!
//! A leader starts its generation with a no-op, and sends entries while its own disk is still writing them. It counts
//! itself towards a quorum only for entries whose ticket is reported durable, and it advances the high-water mark only
//! to entries of its own generation. It steps down when no majority has responded for an election timeout. An index
//! that the leader has assigned identifies the same entry forever.
//!
//! This file has the steps that change the replica's log, role or hard state. [`super::leading`] has those that change
//! only the leader's own state, such as sending entries and counting replies, and [`super::proposals`] describes how a
//! proposal enters the log.

use super::election::Votes;
use super::leading::{Leader, ReplyOutcome};
use super::log::derived::blank_entry;
use super::progress::Progress;
use super::read_index::ReadRequester;
use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::Effects;
use crate::raft::membership::{Member, PerNode};
use crate::raft::message::AssertingMessage;
use crate::raft::unavailable::Unavailable;
use tidelog_types::{Clock, Index, NodeId, RecordKind};

impl<S: DerivedState> Raft<S> {
    /// Becomes the leader after winning an election: appends the no-op and sends the first heartbeats.
    pub(super) fn become_leader(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        tidelog_types::Branch::JointElection.mark_if(self.configuration().is_joint());
        tidelog_types::Branch::ElectedWithoutVote.mark_if(!self.membership.is_voting());
        self.enter_leader_state(clock, votes, effects);
        // The first entry of a generation always has the extended record header.
        let payload_len = 0;
        let is_extended = true;
        self.append_control_entry(clock, blank_entry(RecordKind::Noop, payload_len, is_extended), effects);
        if let Some(mut leading) = self.leading() {
            let to_all = true;
            leading.begin_round(clock, to_all, effects);
        }
    }

    /// Enters the leader state. The caller must append an entry of the new generation at once.
    pub(super) fn enter_leader_state(&mut self, clock: Clock, votes: &Votes, effects: &mut Effects) {
        assert!(self.log().first_unusable().is_none(), "a leader must know the effects of all its entries");
        let last = self.log().last().index;
        let progress = PerNode::new(self.membership.peer_members(), |peer| {
            let mut progress = Progress::new(last, clock.now, votes.clock_report(peer.node));
            progress.previously_confirmed = self
                .previously_acked
                .as_ref()
                .and_then(|by_peer| by_peer.get(peer.node))
                .copied()
                .unwrap_or(Index::ZERO);
            progress
        });
        let leader = Leader::new(last.next(), progress, clock.now, self.settings.heartbeat);
        self.state = RoleState::Leader(Box::new(leader));
        self.contact.on_became_leader(self.settings.node);
        if let Some(reads) = self.follower_reads.allocated_mut() {
            reads.reject_all(effects);
        }
        effects.role_changed = true;
    }

    /// Records that the channel to `node` broke, so that the messages in flight are lost.
    pub(super) fn peer_down(&mut self, node: NodeId) {
        self.contact.on_channel_changed(node);
        if let RoleState::Leader(leader) = &mut self.state {
            leader.peer_down(node);
        }
    }

    /// Records that a channel to `node` is up. It may be a new connection.
    pub(super) fn peer_up(&mut self, node: NodeId) {
        self.contact.on_channel_changed(node);
        if let Some(reads) =
            self.follower_reads.allocated_mut().filter(|_| self.contact.leader() == Some(node))
        {
            reads.retry_now();
        }
        if let Some(progress) = self.state.progress_mut(node) {
            progress.on_channel_up();
        }
        self.queue_removal_notice(node);
    }

    /// Starts a linearizable read at the leader.
    pub(super) fn read_index(
        &mut self,
        clock: Clock,
        request_id: u64,
        effects: &mut Effects,
    ) -> Result<(), Unavailable> {
        self.record_activity(clock);
        let Some(mut leading) = self.leading() else { return Err(self.redirect()) };
        leading.push_read(clock, ReadRequester::Local(request_id), effects)
    }

    /// Handles a peer's read-index request. If too many reads are pending, the request is dropped and the peer retries.
    pub(super) fn on_read_index(
        &mut self,
        clock: Clock,
        from: Member,
        (run_id, number): (u64, u64),
        effects: &mut Effects,
    ) {
        let requester = ReadRequester::Peer { to: from, run_id, number };
        self.record_activity(clock);
        match self.leading() {
            Some(mut leading) => _ = leading.push_read(clock, requester, effects),
            None => requester.reject(effects),
        }
    }

    /// Runs the leader's timers.
    pub(super) fn tick_leader(&mut self, clock: Clock, effects: &mut Effects) {
        let Some(mut leading) = self.leading() else { return };
        leading.advance_transfer(clock, effects);
        if clock.now < leading.leader.heartbeat_deadline() {
            return;
        }
        if !leading.check_quorum(clock) {
            tidelog_types::Branch::QuorumUnreachable.mark();
            // Let a replica that can reach a quorum lead instead.
            return self.step_down(clock, effects);
        }
        let timeout = self.settings.election_timeout;
        // Only a follower can fetch a snapshot, and the member that has the state may be no target for a transfer.
        let needs_snapshot = self.environment.missing_state && !self.is_sole_member();
        if needs_snapshot && self.status().transferring_to.is_none()
            || self.durability.is_blocked_by_corruption(clock.now, &self.environment, timeout)
        {
            return self.step_down(clock, effects);
        }
        if let Some(mut leading) = self.leading() {
            leading.send_heartbeats(clock, effects);
        }
        self.notify_former_members(effects);
        if let Some(mut leading) = self.leading() {
            leading.resend_transfer_request(clock, effects);
            leading.transfer_if_disk_stalled(clock, effects);
        }
    }

    /// Handles the response to an append or a heartbeat.
    #[inline]
    pub(super) fn on_reply(
        &mut self,
        clock: Clock,
        from: NodeId,
        reply: AssertingMessage,
        effects: &mut Effects,
    ) {
        if !self.is_leader() || reply.generation() < self.generation {
            return; // a reply to an earlier leadership
        }
        if reply.generation() > self.generation {
            return self.save_hard_state(clock, reply.generation(), None, effects);
        }
        let Some(mut leading) = self.leading() else { return };
        match leading.on_reply(clock, from, reply, effects) {
            ReplyOutcome::Ignored => {}
            ReplyOutcome::Malformed => self.incidents.record_malformed(
                "a response to a round that was not started, or for entries that were not sent",
            ),
            ReplyOutcome::Following => leading.serve_reads(clock, effects),
            ReplyOutcome::Confirmed(matched) => {
                // A confirmation of committed entries alone cannot move the high-water mark.
                if matched > self.log().high_water() {
                    self.advance_high_water(clock, effects);
                }
                // A leader steps down when it commits a configuration in which it is no voter.
                let Some(mut leading) = self.leading() else { return };
                leading.serve_reads(clock, effects);
                leading.advance_transfer(clock, effects);
            }
        }
    }

    /// Moves the high-water mark to the last entry that a majority has made durable.
    pub(super) fn advance_high_water(&mut self, clock: Clock, effects: &mut Effects) {
        let Some(quorum_index) = self.leading().and_then(|mut leading| leading.take_committable()) else {
            return;
        };
        self.commit(quorum_index, effects);
        if let Some(mut leading) = self.leading() {
            leading.release_confirmed(effects);
        }
        self.finalize_configuration(clock, effects);
    }

    /// Records, when this leadership ends, the committed entries that each follower confirmed and must keep.
    pub(super) fn remember_confirmed(&mut self, leader: &Leader) {
        let all_zero = || Box::new(PerNode::new(self.membership.peer_members(), |_| Index::ZERO));
        for (peer, confirmed_index) in self.previously_acked.get_or_insert_with(all_zero).iter_mut() {
            if let Some(progress) =
                leader.progress_of(peer.node).filter(|progress| progress.lost_entry.is_none())
            {
                *confirmed_index =
                    progress.matched().min(self.durability.log().high_water()).max(*confirmed_index);
            }
        }
    }
}
