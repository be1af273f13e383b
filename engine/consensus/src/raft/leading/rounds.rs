//! Heartbeat rounds, and everything that relies on a quorum's recent response: check-quorum, linearizable reads, the
//! lease, and the silence of a quiet leader.
//!
//! Heartbeats are sent in numbered rounds. The leader serves a read after a majority has confirmed a round
//! (`raft/read_index.rs`), and must step down when no majority has confirmed a round for an election timeout. Shard
//! heartbeats can stand in for rounds, by the rules in `raft/shard_heartbeats.rs`.

use super::{Leading, LeadingView};
use crate::raft::disk::DiskHealth;
use crate::raft::effects::{Effects, Outgoing};
use crate::raft::leader_contact::QUIET_TIMEOUTS;
use crate::raft::log::derived::DerivedState;
use crate::raft::message::ImmediateMessage;
use crate::raft::progress::Progress;
use crate::raft::read_index::ReadRequester;
use crate::raft::unavailable::Unavailable;
use core::time::Duration;
use tidelog_types::{Clock, Index, Monotonic};

/// The number of past heartbeat rounds whose send time is remembered, spread evenly over an election timeout.
const ROUND_SAMPLES_MAX: usize = 32;

/// A leader lease, under which reads are served without a heartbeat round.
#[derive(Clone, Copy, Debug)]
pub struct Lease {
    /// The end of the lease, which may have passed.
    pub until: Monotonic,
    high_water: Index,
}

impl Lease {
    /// Returns the read index for a read that arrived before `now`, if the lease was still valid at `now`. Take `now`
    /// from the clock after the read arrived, because the start time of the event-loop tick is too early for a read
    /// that arrived during the tick.
    pub fn read_index(self, now: Monotonic) -> Option<Index> {
        (now < self.until).then_some(self.high_water)
    }
}

impl<S: DerivedState> Leading<'_, S> {
    /// Returns whether a quorum has responded within the last election timeout. If not, the leader must step down.
    #[inline]
    pub(in crate::raft) fn check_quorum(&mut self, clock: Clock) -> bool {
        self.leader.handle_pause(clock.now, self.membership);
        let silent_since = self.leader.quorum_value(self.membership, clock.now, Progress::silent_since);
        clock.now.since(silent_since.max(self.leader.grace_start)) < self.settings.election_timeout
    }

    /// Begins the round that is due at the heartbeat deadline, and runs the peers' retry timers.
    pub(in crate::raft) fn send_heartbeats(&mut self, clock: Clock, effects: &mut Effects) {
        let timeout = self.settings.election_timeout;
        let last = self.log.last().index;
        let needs_no_heartbeat = |peer: &Progress| peer.is_down() || peer.has_shard_heartbeats;
        let has_pending_reads = self.leader.awaits_confirmation();
        let is_idle = last == self.log.high_water()
            && !has_pending_reads
            && self.leader.progress.iter().all(|(_, peer)| needs_no_heartbeat(peer));
        // An idle leader only has to send heartbeats to peers that have reconnected, so it checks less often.
        let interval = if is_idle { timeout / 4 } else { self.settings.heartbeat };
        self.leader.heartbeat_deadline = clock.now.after(interval.max(self.settings.heartbeat));
        for (_, progress) in self.leader.progress.iter_mut() {
            progress.retry_if_timed_out(clock.now, self.settings.heartbeat, timeout);
            progress.update_catch_up(self.log.last().index, clock.now, timeout);
        }
        let to_all = has_pending_reads || clock.now >= self.leader.full_round_due_at;
        self.begin_round(clock, to_all, effects);
        self.serve_reads(clock, effects);
    }

    /// Begins a new round of heartbeats. They go to every peer if `to_all` is set, and otherwise only to the peers that
    /// shard heartbeats do not cover. A peer that lost confirmed entries is sent `EntriesLost` instead.
    pub(in crate::raft) fn begin_round(&mut self, clock: Clock, to_all: bool, effects: &mut Effects) {
        self.leader.round += 1;
        // A read that arrives in this tick can use this round only if the round goes to all peers.
        self.leader.unsent_round_started_at = to_all.then_some(clock.now);
        if to_all {
            self.leader.full_round_due_at = clock.now.after(self.full_round_interval());
        }
        if self.membership.peers().is_empty() {
            return; // the leader alone is a quorum
        }
        let sample_interval =
            self.settings.election_timeout / u32::try_from(ROUND_SAMPLES_MAX).unwrap_or(u32::MAX);
        if self
            .leader
            .round_samples
            .back()
            .is_none_or(|(_, sent_at)| clock.now.since(*sent_at) >= sample_interval)
        {
            if self.leader.round_samples.len() >= ROUND_SAMPLES_MAX {
                self.leader.round_samples.pop_front();
            }
            self.leader.round_samples.push_back((self.leader.round, clock.now));
        }
        let generation = self.generation;
        let heartbeat = ImmediateMessage::Heartbeat {
            generation,
            high_water: self.log.high_water(),
            round: self.leader.round,
        };
        let last = self.log.last().index;
        let timeout = self.settings.election_timeout;
        for (to, peer) in self.leader.progress.iter_mut() {
            if peer.take_heartbeat_due(last, clock.now, timeout) || to_all {
                let message = match peer.lost_entry {
                    Some(confirmed) => ImmediateMessage::EntriesLost { generation, confirmed },
                    None => heartbeat.clone(),
                };
                effects.send_now.push(Outgoing { to, message });
            }
        }
    }

    /// Returns the longest time between two rounds that go to every peer. Without them, a quiesced follower would
    /// eventually forget its leader. The partition id selects one of 64 slots in the second half of `QUIET_TIMEOUTS`,
    /// so that the quiet leaders of a shard do not all send at once.
    fn full_round_interval(&self) -> Duration {
        let half = self.settings.election_timeout * QUIET_TIMEOUTS / 2;
        half + half / 64 * u32::try_from(self.partition.0 % 64).unwrap_or(0)
    }

    /// Queues a linearizable read until a quorum has confirmed the leadership, unless too many reads are waiting.
    #[inline]
    pub(in crate::raft) fn push_read(
        &mut self,
        clock: Clock,
        requester: ReadRequester,
        effects: &mut Effects,
    ) -> Result<(), Unavailable> {
        if self.leader.reads.is_full() {
            return Err(Unavailable::Busy);
        }
        let index = self.log.high_water().max(self.leader.generation_start);
        let confirmation @ (_, shard_heartbeat) =
            self.leader.next_confirmation(clock, self.membership, self.environment.next_shard_heartbeat);
        effects.needs_shard_heartbeat |= shard_heartbeat > 0;
        self.leader.reads.push(requester, confirmation, index);
        self.serve_reads(clock, effects);
        Ok(())
    }

    /// Starts a round to confirm a rejection that was based on the current end of the log. This is needed because that
    /// end may still be truncated, and this replica may no longer be the leader.
    #[inline]
    pub(in crate::raft) fn confirm_log_end(
        &mut self,
        clock: Clock,
        request_id: u64,
        effects: &mut Effects,
    ) -> Result<(), Unavailable> {
        let index = self.log.last().index;
        if self.leader.rejections.is_full() {
            return Err(Unavailable::Busy);
        }
        let confirmation @ (_, shard_heartbeat) =
            self.leader.next_confirmation(clock, self.membership, self.environment.next_shard_heartbeat);
        effects.needs_shard_heartbeat |= shard_heartbeat > 0;
        self.leader.rejections.push(
            ReadRequester::Local(request_id),
            confirmation,
            index.max(self.leader.generation_start),
        );
        self.serve_reads(clock, effects);
        Ok(())
    }

    /// Responds to the confirmed reads, and begins a heartbeat round if other reads are waiting for one.
    #[inline]
    pub(in crate::raft) fn serve_reads(&mut self, clock: Clock, effects: &mut Effects) {
        if self.leader.awaits_confirmation() {
            self.reborrow().serve_waiting_reads(clock, effects);
        }
    }

    fn serve_waiting_reads(&mut self, clock: Clock, effects: &mut Effects) {
        let has_shard_heartbeat_quorum = self.leader.has_shard_heartbeat_quorum(self.membership);
        let required_round = self
            .leader
            .reads
            .round_needed(has_shard_heartbeat_quorum)
            .max(self.leader.rejections.round_needed(has_shard_heartbeat_quorum));
        let Some(required_round) = required_round else { return };
        let confirmed_round = self.leader.confirmed_round(self.membership);
        // Only one round runs at a time. Reads that arrive meanwhile share the next one.
        if required_round > self.leader.round && confirmed_round == self.leader.round {
            let to_all = true;
            self.begin_round(clock, to_all, effects);
        }
        self.release_confirmed(effects);
    }

    /// Responds to the reads and deferred rejections that are confirmed, and whose entries are committed.
    #[inline]
    pub(in crate::raft) fn release_confirmed(&mut self, effects: &mut Effects) {
        self.leader.release_confirmed((self.generation, self.log.high_water()), self.membership, effects);
    }
}

impl<S: DerivedState> LeadingView<'_, S> {
    /// Returns this leader's lease, or `None` if it may not serve lease reads.
    #[inline]
    pub fn lease(&self) -> Option<Lease> {
        let high_water = self.log.high_water();
        let is_allowed = self.leader.has_committed_own_entry(high_water) && !self.leader.transfer_started;
        is_allowed.then(|| Lease { until: self.leader.lease_expiry(self.membership), high_water })
    }

    /// Returns a time such that the entries committed here cover everything acknowledged before it, if one is known.
    #[inline]
    pub(in crate::raft) fn fresh_since(&self, clock: Clock) -> Option<Monotonic> {
        let knows_all_commits = self.leader.has_committed_own_entry(self.log.high_water());
        knows_all_commits.then(|| self.leader.last_quorum_contact(clock.now, self.membership))
    }

    /// Whether the leader has no reason to send heartbeats of its own.
    #[inline]
    pub(in crate::raft) fn is_quiet(&self) -> bool {
        self.log.last().index == self.log.high_water()
            && !self.has_unfinished_work()
            && self.is_storage_healthy()
            && self.has_idle_quorum()
    }

    /// Whether a read, a pause, a transfer or a membership change still has to be dealt with.
    #[inline]
    fn has_unfinished_work(&self) -> bool {
        self.leader.awaits_confirmation()
            || self.leader.pending_pause.is_some()
            || self.leader.transfers.is_active()
            || self.membership.configuration().is_joint()
    }

    #[inline]
    fn is_storage_healthy(&self) -> bool {
        self.environment.disk.health != DiskHealth::Stalled && !self.log.is_corrupt()
    }

    /// Whether a majority is connected, and every connected peer has all entries and acknowledges shard heartbeats.
    #[inline]
    fn has_idle_quorum(&self) -> bool {
        let last = self.log.last().index;
        let progress = &self.leader.progress;
        let is_connected = |node| progress.get(node).is_none_or(|peer| !peer.is_down());
        progress.iter().all(|(_, peer)| peer.is_down() || peer.is_idle(last))
            && self.membership.configuration().has_majority(is_connected)
    }

    /// Returns the time of a quiet leader's next heartbeat.
    #[inline]
    pub(in crate::raft) fn quiet_until(&self) -> Monotonic {
        self.leader.full_round_due_at.max(self.leader.heartbeat_deadline)
    }
}
