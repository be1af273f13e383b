//! Liveness through shard heartbeats, so that an idle partition sends no messages.
//!
//! The shards of two nodes exchange *shard heartbeats* for all their partitions together. A shard heartbeat says that
//! the sender's shard is alive. The response lists every partition in which the responder has stopped following the
//! sender since the previous response. Replicas rely on this through five rules:
//!
//! - A *follower* is *quiesced* while shard heartbeats arrive from its leader's shard, which also reports the end of
//!   the leadership. A quiesced follower expects no messages from its leader. If the shard heartbeats stop, its
//!   election timeout runs from the last one.
//! - A *leader* piggybacks its high-water mark on a shard heartbeat, instead of sending its own heartbeat, for each
//!   peer that has acknowledged all entries up to the mark. Shard heartbeats and messages keep their order, so the peer
//!   need not respond.
//! - A *leader* counts an acknowledged shard heartbeat as evidence that a peer followed it at the time of sending,
//!   provided that the peer has responded to a message of this leadership before.
//! - A *linearizable read* waits for a majority to acknowledge the next shard heartbeat, and needs no heartbeat round
//!   of its own.
//! - A leader is *quiet* if all entries are committed, and every connected peer has them and acknowledges shard
//!   heartbeats. A quiet leader sends no messages of its own. Any new activity ends this state.
//!
//! A bug must not leave a partition without a leader forever. So a quiet leader still sends an occasional heartbeat,
//! and a peer that requests votes is assumed to be neither leader nor follower.
//!
//! This module does not know how shard heartbeats are sent, or when they are late. The shard reports that.
//!
//! # Leases
//! Under a lease, a leader serves linearizable reads from its own state, without contacting its peers.
//!
//! A shard that acknowledges a shard heartbeat may give a *lease promise* (`LeasePromised` in the code): for a while,
//! its replicas vote for no other leader. While the promises of a majority last, no other leader can have been elected,
//! so this leader's commit index covers everything that was acknowledged. The rules are:
//!
//! - A promise counts from the time at which the shard heartbeat was sent, and only if the peer followed this
//!   leadership before that.
//! - A replica keeps its promise even if the channel breaks or a connection is refused. Only the leader can end the
//!   promise early, by reporting the end of its leadership or by naming a successor.
//! - A leader that has begun a leadership transfer relies on no promise for the rest of its generation.
//! - A restarted replica does not know what it had promised, so it assumes the longest possible promise.
//!
//! A replica only compares times from its own clock. The shard accounts for clock drift between nodes.

use super::leading::Leader;
use super::{DerivedState, Raft, RoleState};
use crate::raft::disk::DiskState;
use crate::raft::effects::Effects;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, WallMs};

/// A shard heartbeat that the peer has acknowledged.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AckedHeartbeat {
    /// The heartbeat's sequence number.
    pub number: u64,
    /// The time at which the heartbeat was sent.
    pub sent_at: Monotonic,
    /// The time at which the response arrived.
    pub acked_at: Monotonic,
    /// The responder's wall clock.
    pub wall: WallMs,
    /// The state of the disk that holds the responder's WAL.
    pub disk: DiskState,
    /// The end of the responder's lease promise, by this node's clock. Until then its replicas vote for no other
    /// leader. The time is in the past if there is no promise.
    pub lease_promised_until: Monotonic,
}

impl<S: DerivedState> Raft<S> {
    /// Handles a high-water mark that the leader attached to a shard heartbeat.
    pub(super) fn on_leader_high_water(
        &mut self,
        leader: NodeId,
        generation: Generation,
        high_water: Index,
        effects: &mut Effects,
    ) {
        let is_following = matches!(self.state, RoleState::Follower) && self.contact.leader() == Some(leader);
        if is_following && generation == self.generation && !self.excluded {
            self.commit(high_water.min(self.verified), effects);
            self.notify_former_members(effects);
        }
    }

    /// Handles a report from the shard of `node` that its replica no longer follows or leads in `generation`. `None`
    /// means all its leaderships.
    pub(super) fn on_role_ended(
        &mut self,
        clock: Clock,
        node: NodeId,
        generation: Option<Generation>,
        effects: &mut Effects,
    ) {
        let is_current_leadership = self.is_leader() && generation == Some(self.generation);
        let follower = self.state.progress_mut(node).filter(|_| is_current_leadership);
        // If the peer followed this leader, the report only means that it has stopped following. Otherwise the report
        // is about the peer's own leadership.
        if !follower.is_some_and(|progress| core::mem::replace(&mut progress.is_following, false)) {
            self.on_leadership_ended(clock, node, generation, effects);
        }
    }

    /// Records that the leadership of `leader` in `generation` has ended. `None` means all its leaderships.
    pub(super) fn on_leadership_ended(
        &mut self,
        clock: Clock,
        leader: NodeId,
        generation: Option<Generation>,
        effects: &mut Effects,
    ) {
        if leader != self.settings.node
            && self.contact.on_leadership_ended(clock.now, leader, generation, self.generation)
        {
            self.timer.restart_from(clock.now);
            effects.role_changed = true;
        }
    }

    /// Records that a peer requested pre-votes or votes, and so is neither a follower nor a leader.
    pub(super) fn on_peer_campaigning(&mut self, clock: Clock, node: NodeId, generation: Generation) {
        if let Some(progress) = self.state.progress_mut(node) {
            progress.is_following = false;
        }
        if generation > self.generation && self.contact.leader() == Some(node) && self.contact.is_quiesced() {
            self.contact.abandon_leader(self.generation);
            self.reset_election_timer(clock);
        }
    }

    /// Records new activity at a leader. If it was quiet, its heartbeats resume one interval from now, because the new
    /// message is sent at once and serves as a heartbeat.
    #[inline]
    pub(super) fn record_activity(&mut self, clock: Clock) {
        let is_heartbeat_overdue = |leader: &Leader| clock.now >= leader.heartbeat_deadline();
        let was_quiet = self.state.leader().is_some_and(is_heartbeat_overdue) && self.is_quiet();
        if let RoleState::Leader(leader) = &mut self.state
            && was_quiet
        {
            leader.defer_heartbeat(clock.now.after(self.settings.heartbeat));
        }
    }

    /// Whether this replica is a leader with nothing to send.
    pub fn is_quiet(&self) -> bool {
        self.leading_view().is_some_and(|leading| leading.is_quiet()) && !self.removal_notices.has_queued()
    }
}
