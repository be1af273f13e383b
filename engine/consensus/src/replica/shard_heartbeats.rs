//! Liveness through shard heartbeats, so that an idle partition sends no messages.
//!
//! The shards of two nodes exchange shard heartbeats (*beats* in the code) for all their partitions together. A shard
//! heartbeat says that the sender's shard is alive. The answer lists every partition in which the responder has stopped
//! following the sender since the last answer. Replicas rely on this by five rules:
//!
//! - A *follower* is *quiesced* while shard heartbeats arrive from its leader's shard, which also reports the end of
//!   the leadership. A quiesced follower expects no messages from its leader. If the shard heartbeats stop, its
//!   election time-out runs from the last one.
//! - A *leader* attaches its high-water mark to a shard heartbeat, instead of sending its own heartbeat, for each peer
//!   that has confirmed everything below the mark. Shard heartbeats and messages keep their order, so the peer need not
//!   answer.
//! - A *leader* counts an answered shard heartbeat as evidence that a peer followed it at the time of sending, if the
//!   peer has answered a message of this leadership before.
//! - A *linearizable read* waits for a majority to answer the next shard heartbeat, and needs no round of its own.
//! - A leader is *quiet* if all entries are committed, and every connected peer has them and answers shard heartbeats.
//!   A quiet leader sends nothing of its own. Any new activity ends this state.
//!
//! A bug must not leave a partition without a leader for ever. So a quiet leader still sends a heartbeat now and then,
//! and a peer that asks for votes is taken to be neither leader nor follower.
//!
//! This module does not know how shard heartbeats are sent, or when they are late. The shard reports that.
//!
//! # Leases
//! Under a lease, a leader answers linearizable reads from its own state, without asking its peers.
//!
//! A shard that answers a shard heartbeat may give a *lease promise* (`LeasePromised` in the code): for a while, its replicas
//! help to elect no other leader. While the promises of a majority last, no other leader can have been elected. This
//! leader's commit index then covers everything that was acknowledged. The rules are:
//!
//! - A promise counts from the sending of the shard heartbeat, and only if the peer followed this leadership before
//!   that.
//! - A replica keeps its promise even if the channel breaks or a connection is refused. Only the leader can end it
//!   early, by reporting the end of its leadership or by naming a successor.
//! - A leader that has begun a leadership transfer relies on no promise for the rest of its generation.
//! - A restarted replica does not know what it had promised, so it assumes the longest possible promise.
//!
//! A replica compares times of one clock only. The shard takes the drift of the clocks into account.

use super::leader::Leader;
use super::leader_contact::QUIET_TIMEOUTS;
use super::{Replica, RoleState};
use crate::disk::{DiskHealth, DiskState};
use crate::effects::Effects;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, WallMs};

/// An answered shard heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AnsweredHeartbeat {
    /// Its number.
    pub number: u64,
    /// The time at which it was sent.
    pub sent: Monotonic,
    /// The time at which the answer arrived.
    pub answered: Monotonic,
    /// The responder's wall clock.
    pub wall: WallMs,
    /// The state of the disk under the responder's WAL.
    pub disk: DiskState,
    /// The end of the responder's lease promise, by this node's clock. Until then its replicas help to elect no other
    /// leader. The time is in the past if there is no promise.
    pub lease_promised_until: Monotonic,
}

/// A leader's right to serve reads without a round.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// The end of the lease, which may have passed.
    pub until: Monotonic,
    high_water: Index,
}

impl Lease {
    /// Returns the read index for a read that arrived before `now`, if the lease still held at `now`. Read `now` from
    /// the clock after the read arrived. The start time of the turn is too early for a read that arrived during the
    /// turn.
    pub fn read_index(self, now: Monotonic) -> Option<Index> {
        (now < self.until).then_some(self.high_water)
    }
}

impl Replica {
    /// Returns the high-water mark to attach to the next shard heartbeat for a peer, if it was not sent yet.
    pub fn take_mark(&mut self, node: NodeId) -> Option<(Generation, Index)> {
        let (last, mark, generation) = (self.log.last().index, self.log.high_water(), self.generation);
        let peer = self.progress_mut(node).filter(|peer| last == mark && peer.is_settled(last))?;
        peer.note_mark_sent(mark).then_some((generation, mark))
    }

    /// Returns the last entry below the log start that all replicas have confirmed, if a peer was not told of it yet. The
    /// peer need not keep the entries up to it for others.
    #[inline]
    pub fn take_replicated(&mut self, node: NodeId) -> Option<Index> {
        let released = Some(self.log_start().prev()).filter(|last| *last > Index::ZERO)?;
        let replicated = self.progress().iter().map(|(_, peer)| peer.counted()).fold(released, Index::min);
        self.progress_mut(node)?.note_replicated_sent(replicated).then_some(replicated)
    }

    /// Handles a high-water mark that the leader attached to a shard heartbeat.
    pub(super) fn learn_mark(
        &mut self,
        leader: NodeId,
        generation: Generation,
        mark: Index,
        effects: &mut Effects,
    ) {
        let follows = matches!(self.state, RoleState::Follower) && self.contact.leader() == Some(leader);
        if follows && generation == self.generation && !self.excluded {
            self.commit(mark.min(self.verified), effects);
            self.notify_former_members(effects);
        }
    }

    /// Handles a report from the shard of `node` that its replica no longer follows or leads in `generation`. `None`
    /// means all its leaderships.
    pub(super) fn role_ended(
        &mut self,
        clock: Clock,
        node: NodeId,
        generation: Option<Generation>,
        effects: &mut Effects,
    ) {
        let lasts = self.is_leader() && generation == Some(self.generation);
        let followed = self.progress_mut(node).filter(|_| lasts);
        if !followed.is_some_and(|progress| core::mem::replace(&mut progress.follows, false)) {
            self.leadership_ended(clock, node, generation, effects);
        }
    }

    /// Records that the leadership of `leader` in `generation` has ended. `None` means all its leaderships.
    pub(super) fn leadership_ended(
        &mut self,
        clock: Clock,
        leader: NodeId,
        generation: Option<Generation>,
        effects: &mut Effects,
    ) {
        if leader != self.config.node
            && self.contact.leadership_ended(clock.now, leader, generation, self.generation)
        {
            self.timer.run_from(clock.now);
            effects.role_changed = true;
        }
    }

    /// Records that a peer asked for pre-votes or votes, and so is neither a follower nor a leader.
    pub(super) fn note_candidate(&mut self, clock: Clock, node: NodeId, generation: Generation) {
        if let Some(progress) = self.progress_mut(node) {
            progress.follows = false;
        }
        if generation > self.generation && self.contact.leader() == Some(node) && self.contact.is_quiesced() {
            self.contact.abandon(self.generation);
            self.await_leader(clock);
        }
    }

    /// Records new activity at a leader. If it was quiet, its heartbeats resume one interval from now, because the new
    /// message is sent at once and serves as a heartbeat.
    #[inline]
    pub(super) fn note_activity(&mut self, clock: Clock) {
        let is_late = |leader: &Leader| clock.now >= leader.heartbeat_deadline;
        let quiet = matches!(&self.state, RoleState::Leader(leader) if is_late(leader)) && self.is_quiet();
        if let RoleState::Leader(leader) = &mut self.state
            && quiet
        {
            leader.heartbeat_deadline = clock.now.after(self.config.heartbeat);
        }
    }

    /// Returns the time of a quiet leader's next heartbeat. The times are staggered by partition.
    pub(super) fn quiet_until(&self, leader: &Leader) -> Monotonic {
        let whole = self.config.election_timeout * QUIET_TIMEOUTS;
        let part = whole / 2 / 64 * u32::try_from(self.partition.0 % 64).unwrap_or(0);
        leader.heartbeat_deadline.after(whole / 2 + part)
    }

    /// Whether this replica leads and has nothing to send.
    pub fn is_quiet(&self) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let last = self.log.last().index;
        if last != self.log.high_water() {
            return false;
        }
        let configuration = self.membership.configuration();
        let connected = |node| leader.progress.get(node).is_none_or(|peer| !peer.is_down());
        leader.reads.is_empty()
            && leader.refusals.is_empty()
            && leader.paused.is_none()
            && !leader.transfers.is_under_way()
            && self.environment.disk.health != DiskHealth::Stalled
            && !self.log.is_damaged()
            && !self.notices.has_queued()
            && !configuration.is_joint()
            && leader.progress.iter().all(|(_, peer)| peer.is_down() || peer.is_settled(last))
            && configuration.is_won(connected)
    }

    /// Returns this leader's lease, or `None` if it may not serve lease reads.
    pub fn lease(&self) -> Option<Lease> {
        let RoleState::Leader(leader) = &self.state else { return None };
        // Before its first own entry is committed, it does not know what its predecessors committed.
        let able = self.log.high_water() >= leader.first && !leader.hands_on;
        able.then(|| Lease { until: leader.lease(&self.membership), high_water: self.log.high_water() })
    }
}
