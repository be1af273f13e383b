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

use super::leader::Leader;
use super::progress::Progress;
use super::replicated_time::Witness;
use super::{Replica, State};
use crate::disk::{Disk, Health};
use crate::effects::Effects;
use crate::membership::Membership;
use core::time::Duration;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, WallMs};

/// A quiet leader still sends a heartbeat after this many election time-outs.
const QUIET_TIMEOUTS: u32 = 100;
/// A follower leaves the quiesced state after this many election time-outs without a heartbeat, even if shard
/// heartbeats arrive.
const VOUCHED_TIMEOUTS: u32 = 3 * QUIET_TIMEOUTS;

/// An answered shard heartbeat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AnsweredBeat {
    /// Its number.
    pub number: u64,
    /// The time at which it was sent.
    pub sent: Monotonic,
    /// The time at which the answer arrived.
    pub answered: Monotonic,
    /// The responder's wall clock.
    pub wall: WallMs,
    /// The state of the disk under the responder's WAL.
    pub disk: Disk,
    /// The end of the responder's lease promise, by this node's clock. Until then its replicas help to elect no other
    /// leader. The time is in the past if there is no promise.
    pub pledged: Monotonic,
}

impl Progress {
    /// Records that the peer answered a shard heartbeat.
    fn beat(&mut self, beat: &AnsweredBeat, last: Index, timeout: Duration) {
        self.beats = true;
        if self.follows && self.lost.is_none() {
            self.evidence = self.evidence.max(beat.sent);
            self.beat = self.beat.max(beat.number);
            self.witness = Some(Witness::new(beat.wall, beat.answered));
            self.disk = Some(beat.disk);
            if beat.number >= self.follows_from {
                self.pledged = self.pledged.max(beat.pledged);
            }
            self.pace_quietly(last, beat.answered, timeout);
        }
    }

    /// Forgets the state learned from shard heartbeats, after the channel changed or the answers stopped.
    pub(super) fn forget_beats(&mut self) {
        (self.follows, self.beats, self.told) = (false, false, Index::ZERO);
        self.greeted = Monotonic(0);
    }

    /// Returns whether the peer is due a partition heartbeat, and records it as sent. A peer whose shard answers shard
    /// heartbeats is alive. It gets one only when there is news for it, and repeats are rare.
    pub(super) fn wants_heartbeat(&mut self, last: Index, now: Monotonic, timeout: Duration) -> bool {
        if self.lost.is_some() || !self.beats {
            return true;
        }
        let due = !self.is_settled(last) && now >= self.greeted;
        if due {
            self.greeted = now.after(timeout / 2);
        }
        due
    }

    /// Whether the peer needs no messages: it has all entries up to `last`, and shard heartbeats carry the rest.
    fn is_settled(&self, last: Index) -> bool {
        self.beats && self.follows && self.lost.is_none() && self.has_all(last)
    }
}

impl Leader {
    /// Returns the newest shard heartbeat that a quorum, including the leader, answered while following this leader.
    pub(super) fn confirmed_beat(&self, membership: &Membership) -> u64 {
        self.agreed(membership, u64::MAX, |peer| if peer.lost.is_some() { 0 } else { peer.beat })
    }

    /// Whether the leader and the peers that answer shard heartbeats form a quorum.
    pub(super) fn is_heard_by_beats(&self, membership: &Membership) -> bool {
        self.agreed(membership, true, |peer| {
            peer.beats && peer.follows && !peer.is_down() && peer.lost.is_none()
        })
    }

    /// Returns the round and the shard heartbeat that can each prove leadership after a request that arrives now. The
    /// second number is 0 if only the round can.
    pub(super) fn next_proof(&self, clock: Clock, membership: &Membership, next_beat: u64) -> (u64, u64) {
        let by_beats = !membership.peers().is_empty() && self.is_heard_by_beats(membership);
        (self.next_round(clock), if by_beats { next_beat } else { 0 })
    }
}

impl Replica {
    /// Sets the number of the next shard heartbeat, which is sent after all current input. Call this before reads and
    /// before answers to a leader.
    pub fn note_next_beat(&mut self, number: u64) {
        self.next_beat = number;
    }

    /// Serves the reads that the reported answers to shard heartbeats have confirmed.
    pub fn read_by_beats(&mut self, clock: Clock, effects: &mut Effects) {
        self.serve_reads(clock, effects);
    }

    /// Records a peer's answer to a shard heartbeat. Call this before anything that depends on the peers' state.
    pub fn beat_answered(&mut self, node: NodeId, beat: &AnsweredBeat) {
        let (last, timeout) = (self.log.last().index, self.config.election_timeout);
        if let Some(progress) = self.progress_mut(node) {
            progress.beat(beat, last, timeout);
        }
    }

    /// Schedules the next heartbeat for `at`, so that thousands of quiet leaders do not all contact a returning peer at
    /// once.
    pub fn greet_at(&mut self, at: Monotonic) {
        if let State::Leader(leader) = &mut self.state {
            leader.heartbeat_deadline = at;
        }
    }

    /// Records that there is no channel to this peer. A leader that was elected meanwhile does not know that yet.
    pub fn note_away(&mut self, clock: Clock, node: NodeId) {
        if self.progress_mut(node).is_some_and(|peer| !peer.is_down()) {
            self.peer_down(clock, node);
        }
    }

    /// Records that a peer's shard no longer answers shard heartbeats. This replica then sends it partition heartbeats.
    pub fn beats_unanswered(&mut self, node: NodeId) {
        if let Some(progress) = self.progress_mut(node) {
            progress.forget_beats();
        }
    }

    /// Returns the high-water mark to attach to the next shard heartbeat for a peer, if it was not sent yet.
    pub fn take_mark(&mut self, node: NodeId) -> Option<(Generation, Index)> {
        let (last, mark, generation) = (self.log.last().index, self.high_water, self.generation);
        let peer = self.progress_mut(node).filter(|peer| last == mark && peer.is_settled(last))?;
        (core::mem::replace(&mut peer.told, mark) < mark).then_some((generation, mark))
    }

    /// Handles a high-water mark that the leader attached to a shard heartbeat.
    pub fn learn_mark(&mut self, leader: NodeId, generation: Generation, mark: Index, effects: &mut Effects) {
        let follows = matches!(self.state, State::Follower) && self.leader == Some(leader);
        if follows && generation == self.generation && !self.barred {
            self.commit(mark.min(self.verified), effects);
            self.tell_former_members(effects);
        }
    }

    /// Records that a peer no longer follows the leader of `generation`. Returns whether that affected a current
    /// leadership.
    pub fn unfollowed(&mut self, node: NodeId, generation: Generation) -> bool {
        let lasts = self.is_leader() && generation == self.generation;
        match self.progress_mut(node).filter(|_| lasts) {
            Some(progress) => core::mem::replace(&mut progress.follows, false),
            None => false,
        }
    }

    /// Quiesces this follower: from now on it relies on the shard heartbeats of its leader's shard.
    pub fn vouch(&mut self, now: Monotonic) {
        // A leader that was not heard since its channel came up may have restarted. It then no longer leads, and its
        // shard does not know that it ever did.
        let follows = matches!(self.state, State::Follower) && self.leader.is_some() && self.present;
        if follows && self.generation != self.ended && !self.is_vouched() {
            self.vouched = self.leader;
            self.leaderless_since = super::NEVER;
            self.heard = self.heard.max(Some(now));
        }
    }

    /// Ends the quiesced state that relied on the shard of `leader`, which was last heard at `heard`.
    pub fn unvouch(&mut self, leader: NodeId, heard: Monotonic) {
        if self.vouched != Some(leader) {
            return;
        }
        if self.is_vouched() {
            self.heard = self.heard.max(Some(heard));
            self.election_deadline = heard.after(self.election_wait);
        }
        self.vouched = None;
    }

    /// Handles a report from the shard of `leader` that its leadership of `generation` has ended. `None` means all its
    /// leaderships.
    pub fn leadership_ended(
        &mut self,
        clock: Clock,
        leader: NodeId,
        generation: Option<Generation>,
        effects: &mut Effects,
    ) {
        // Delayed messages from that leadership must not revive it.
        self.ended = self.ended.max(generation.unwrap_or_default());
        let follows = self.leader == Some(leader) && matches!(self.state, State::Follower);
        if !follows || generation.is_some_and(|ended| ended != self.generation) {
            return;
        }
        self.ended = self.generation;
        self.pledged = Monotonic(0); // the lease promise was made to that leadership
        (self.leader, self.vouched) = (None, None);
        self.heard = Some(clock.now);
        self.election_deadline = clock.now.after(self.election_wait);
        effects.role_changed = true;
    }

    /// Records that a peer asked for pre-votes or votes, and so is neither a follower nor a leader.
    pub(super) fn note_candidate(&mut self, clock: Clock, node: NodeId, generation: Generation) {
        if let Some(progress) = self.progress_mut(node) {
            progress.follows = false;
        }
        if generation > self.generation && self.leader == Some(node) && self.is_vouched() {
            self.ended = self.generation;
            (self.leader, self.vouched) = (None, None);
            self.await_leader(clock);
        }
    }

    /// Records new activity at a leader. If it was quiet, its heartbeats resume one interval from now, because the new
    /// message is sent at once and serves as a heartbeat.
    pub(super) fn stir(&mut self, clock: Clock) {
        let is_late = |leader: &Leader| clock.now >= leader.heartbeat_deadline;
        let quiet = matches!(&self.state, State::Leader(leader) if is_late(leader)) && self.is_quiet();
        if let State::Leader(leader) = &mut self.state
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

    /// Returns the time at which a quiesced follower stops relying on shard heartbeats.
    pub(super) fn vouched_until(&self) -> Monotonic {
        self.heard.unwrap_or_default().after(self.config.election_timeout * VOUCHED_TIMEOUTS)
    }

    /// Ends the quiesced state if it has lasted too long.
    pub(super) fn end_vouching(&mut self, clock: Clock) {
        if self.is_vouched() && clock.now >= self.vouched_until() {
            self.vouched = None;
            self.await_leader(clock);
        }
    }

    /// Whether this follower is quiesced, and so expects no messages from its leader.
    pub fn is_vouched(&self) -> bool {
        self.vouched.is_some() && self.vouched == self.leader && matches!(self.state, State::Follower)
    }

    /// Whether this replica leads and has nothing to send.
    pub fn is_quiet(&self) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let last = self.log.last().index;
        if last != self.high_water {
            return false;
        }
        let configuration = self.membership.configuration();
        let connected = |node| leader.progress.get(node).is_none_or(|peer| !peer.is_down());
        leader.reads.is_empty()
            && leader.refusals.is_empty()
            && leader.paused.is_none()
            && !leader.transfers.is_under_way()
            && self.disk.health != Health::Stalled
            && self.damage.is_empty()
            && self.reminds.is_empty()
            && !configuration.is_joint()
            && leader.progress.iter().all(|(_, peer)| peer.is_down() || peer.is_settled(last))
            && configuration.is_won(connected)
    }
}
