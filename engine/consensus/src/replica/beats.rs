//! Liveness by pairs of shards: a partition in which nothing happens sends nothing.
//!
//! The shards of two nodes exchange beats for all their partitions together. A beat says that its sender's
//! shard is alive, and the answer to it names every partition in which the answerer has stopped following the
//! sender since the last answer. Five rules let a replica rely on that:
//!
//! - A *follower* waits for no message of its leader while the leader's shard *vouches* for it: beats arrive,
//!   and the shard says when the leadership ends. If the beats stop, the follower waits for its leader as it
//!   would without them, from the last beat on.
//! - A *leader* tells its high-water mark beside a beat, instead of by a heartbeat, to each peer that has confirmed
//!   everything below it. Beats and messages keep their order, so the peer need not answer.
//! - A *leader* counts an answered beat as evidence that a peer followed it when the beat was sent, if the
//!   peer has answered a message of this leadership before.
//! - A *linearizable read* waits for the next beat to be answered by a majority, and needs no round of its own.
//! - A leader is *quiet* if all entries are committed and every connected peer has them and answers beats. A
//!   quiet leader sends nothing of its own. Anything new ends that.
//!
//! Errors of ours must not keep a partition without a leader for ever. So a quiet leader sends a heartbeat now
//! and then, and whoever asks for votes neither leads the others nor follows them.
//!
//! This module does not know how beats travel, nor when they are late: the shard says so.

use super::leader::Leader;
use super::progress::Progress;
use super::replicated_time::Witness;
use super::{Replica, State};
use crate::disk::{Disk, Health};
use crate::effects::Effects;
use crate::membership::Membership;
use core::time::Duration;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, WallMs};

/// A quiet leader sends a heartbeat after this many election time-outs all the same, ...
const QUIET_TIMEOUTS: u32 = 100;
/// ... and a follower that gets none in three times as many looks after itself again, whatever the beats say.
const VOUCHED_TIMEOUTS: u32 = 3 * QUIET_TIMEOUTS;

/// An answered beat.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct AnsweredBeat {
    /// Its number.
    pub number: u64,
    /// When the beat was sent.
    pub sent: Monotonic,
    /// When the answer came.
    pub answered: Monotonic,
    /// The answerer's wall clock.
    pub wall: WallMs,
    /// The disk under the answerer's log.
    pub disk: Disk,
    /// Until when the answerer's replicas help to elect nobody else, by this node's clock; in the past if it has
    /// pledged nothing.
    pub pledged: Monotonic,
}

impl Progress {
    /// The peer answers beats.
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

    /// The channel is another one, or beats are not answered: what was said beside them counts no more.
    pub(super) fn forget_beats(&mut self) {
        (self.follows, self.beats, self.told) = (false, false, Index::ZERO);
        self.greeted = Monotonic(0);
    }

    /// Whether a heartbeat of the partition is due to the peer, and notes that it is sent. One whose shard answers
    /// beats is alive: it gets one when there is something to tell it, and seldom again while it does not answer.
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

    /// Whether there is nothing to send to the peer: it has everything up to `last`, and hears of the rest by
    /// beats.
    fn is_settled(&self, last: Index) -> bool {
        self.beats && self.follows && self.lost.is_none() && self.has_all(last)
    }
}

impl Leader {
    /// The newest beat that a quorum, itself included, has answered while it followed this leader.
    pub(super) fn confirmed_beat(&self, membership: &Membership) -> u64 {
        self.agreed(membership, u64::MAX, |peer| if peer.lost.is_some() { 0 } else { peer.beat })
    }

    /// Whether the peers that answer beats are a quorum, itself included.
    pub(super) fn is_heard_by_beats(&self, membership: &Membership) -> bool {
        self.agreed(membership, true, |peer| {
            peer.beats && peer.follows && !peer.is_down() && peer.lost.is_none()
        })
    }

    /// What proves that it still led after a request that came now: a round, or the shard's next beat (0: only the
    /// round).
    pub(super) fn next_proof(&self, clock: Clock, membership: &Membership, next_beat: u64) -> (u64, u64) {
        let by_beats = !membership.peers().is_empty() && self.is_heard_by_beats(membership);
        (self.next_round(clock), if by_beats { next_beat } else { 0 })
    }
}

impl Replica {
    /// The number that the shard's next beat will have; it leaves after everything that comes in now. To be told
    /// before reads, and before answers to a leader.
    pub fn note_next_beat(&mut self, number: u64) {
        self.next_beat = number;
    }

    /// Peers have answered beats, of which this replica was told: reads may be answered.
    pub fn read_by_beats(&mut self, clock: Clock, effects: &mut Effects) {
        self.serve_reads(clock, effects);
    }

    /// A peer's shard answered a beat. To be told before anything that asks how the peers are.
    pub fn beat_answered(&mut self, node: NodeId, beat: &AnsweredBeat) {
        let (last, timeout) = (self.log.last().index, self.config.election_timeout);
        if let Some(progress) = self.progress_mut(node) {
            progress.beat(beat, last, timeout);
        }
    }

    /// Thousands of quiet leaders have a peer to greet that has come back: this one does so at `at`.
    pub fn greet_at(&mut self, at: Monotonic) {
        if let State::Leader(leader) = &mut self.state {
            leader.heartbeat_deadline = at;
        }
    }

    /// There is no channel to this peer. A leader that was elected meanwhile does not know that yet.
    pub fn note_away(&mut self, clock: Clock, node: NodeId) {
        if self.progress_mut(node).is_some_and(|peer| !peer.is_down()) {
            self.peer_down(clock, node);
        }
    }

    /// A peer's shard does not answer beats any more: this replica sends heartbeats of its own to it.
    pub fn beats_unanswered(&mut self, node: NodeId) {
        if let Some(progress) = self.progress_mut(node) {
            progress.forget_beats();
        }
    }

    /// The high-water mark that is to be told to a peer beside the next beat, if it was not told yet.
    pub fn take_mark(&mut self, node: NodeId) -> Option<(Generation, Index)> {
        let (last, mark, generation) = (self.log.last().index, self.high_water, self.generation);
        let peer = self.progress_mut(node).filter(|peer| last == mark && peer.is_settled(last))?;
        (core::mem::replace(&mut peer.told, mark) < mark).then_some((generation, mark))
    }

    /// The leader told its high-water mark beside a beat.
    pub fn learn_mark(&mut self, leader: NodeId, generation: Generation, mark: Index, effects: &mut Effects) {
        let follows = matches!(self.state, State::Follower) && self.leader == Some(leader);
        if follows && generation == self.generation && !self.barred {
            self.commit(mark.min(self.verified), effects);
            self.tell_former_members(effects);
        }
    }

    /// A peer does not follow this leadership any more. Whether that concerned one that still lasts.
    pub fn unfollowed(&mut self, node: NodeId, generation: Generation) -> bool {
        let lasts = self.is_leader() && generation == self.generation;
        match self.progress_mut(node).filter(|_| lasts) {
            Some(progress) => core::mem::replace(&mut progress.follows, false),
            None => false,
        }
    }

    /// The shard of its leader vouches for the leadership from now on.
    pub fn vouch(&mut self, now: Monotonic) {
        // A leader that has not been heard since its channel came up may have been restarted: it leads no more then,
        // and its shard does not know that it ever did.
        let follows = matches!(self.state, State::Follower) && self.leader.is_some() && self.present;
        if follows && self.generation != self.ended && !self.is_vouched() {
            self.vouched = self.leader;
            self.leaderless_since = super::NEVER;
            self.heard = self.heard.max(Some(now));
        }
    }

    /// The shard of `leader` vouches no more. It was heard at `heard` for the last time.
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

    /// The shard of `leader` says that this leadership has ended; without a generation, that all have.
    pub fn leadership_ended(
        &mut self,
        clock: Clock,
        leader: NodeId,
        generation: Option<Generation>,
        effects: &mut Effects,
    ) {
        // Messages of the leadership that are still to come do not bring it back.
        self.ended = self.ended.max(generation.unwrap_or_default());
        let follows = self.leader == Some(leader) && matches!(self.state, State::Follower);
        if !follows || generation.is_some_and(|ended| ended != self.generation) {
            return;
        }
        self.ended = self.generation;
        self.pledged = Monotonic(0); // it was made to that leadership
        (self.leader, self.vouched) = (None, None);
        self.heard = Some(clock.now);
        self.election_deadline = clock.now.after(self.election_wait);
        effects.role_changed = true;
    }

    /// A peer asks whether it would get votes in a later generation, or asks for them: it does not follow a
    /// leader, and leads nobody.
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

    /// Something begins at a leader. If it was quiet, its heartbeats begin an interval from now: what begins is
    /// sent at once, and serves as one.
    pub(super) fn stir(&mut self, clock: Clock) {
        let is_late = |leader: &Leader| clock.now >= leader.heartbeat_deadline;
        let quiet = matches!(&self.state, State::Leader(leader) if is_late(leader)) && self.is_quiet();
        if let State::Leader(leader) = &mut self.state
            && quiet
        {
            leader.heartbeat_deadline = clock.now.after(self.config.heartbeat);
        }
    }

    /// When a quiet leader sends its next heartbeat. Thousands of them do not send theirs at once.
    pub(super) fn quiet_until(&self, leader: &Leader) -> Monotonic {
        let whole = self.config.election_timeout * QUIET_TIMEOUTS;
        let part = whole / 2 / 64 * u32::try_from(self.partition.0 % 64).unwrap_or(0);
        leader.heartbeat_deadline.after(whole / 2 + part)
    }

    /// When a follower looks after itself though it is vouched for.
    pub(super) fn vouched_until(&self) -> Monotonic {
        self.heard.unwrap_or_default().after(self.config.election_timeout * VOUCHED_TIMEOUTS)
    }

    /// Time passed for a follower that is vouched for.
    pub(super) fn end_vouching(&mut self, clock: Clock) {
        if self.is_vouched() && clock.now >= self.vouched_until() {
            self.vouched = None;
            self.await_leader(clock);
        }
    }

    /// Whether it need not hear its leader, because that one's shard vouches for it.
    pub fn is_vouched(&self) -> bool {
        self.vouched.is_some() && self.vouched == self.leader && matches!(self.state, State::Follower)
    }

    /// Whether it leads, and has nothing to tell anybody.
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
