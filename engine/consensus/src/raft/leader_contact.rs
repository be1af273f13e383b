//! A replica's knowledge of its leader: which node leads, when it was last heard from, and the lease promise given to
//! it.
//!
//! This state decides whether a leader may still be alive, in which case the replica must withhold its vote. It also
//! decides whether a follower is quiesced. [`super::shard_heartbeats`] has the rules for shard heartbeats and leases.
//! This module knows neither the log nor when the replica campaigns.

use core::time::Duration;
use tidelog_types::{Generation, Monotonic, NodeId};

/// The longest lease promise. Every version must respect this limit, because a restarted replica waits exactly this
/// long. It covers a few heartbeat intervals, and adds little to a failover.
pub const LEASE_PROMISE_MAX: Duration = Duration::from_millis(200);

/// A quiet leader still sends a heartbeat after this many election timeouts.
pub(super) const QUIET_TIMEOUTS: u32 = 100;
/// A follower leaves the quiesced state after this many election timeouts without a partition heartbeat, even if shard
/// heartbeats keep arriving.
const QUIESCED_TIMEOUTS: u32 = 3 * QUIET_TIMEOUTS;
/// A time that is never reached.
const NEVER: Monotonic = Monotonic(u64::MAX);

/// The state of one replica's contact with its leader. In all methods, `timeout` is the election timeout.
#[derive(Clone, Debug)]
pub(super) struct LeaderContact {
    /// The leader of the current generation, if known. It is another node only while the replica is a follower.
    leader: Option<NodeId>,
    /// The target of the last leader's transfer, while no leader of the current generation is known.
    successor: Option<NodeId>,
    /// The time at which a leader was last heard from. While that is recent, this node votes for no other candidate.
    last_heard: Option<Monotonic>,
    /// Whether the leader was heard from over the current channel to its node, and has not been silent for too long since.
    heard_on_channel: bool,
    /// The time since which the replica has had no leader, or [`NEVER`] while it has one.
    leaderless_since: Monotonic,
    /// The node on whose shard heartbeats the replica relies. It is quiesced while that node is its leader.
    quiesced_by: Option<NodeId>,
    /// The last generation whose leader reported the end of its leadership.
    ended_generation: Generation,
    /// No votes are granted before this time, because a leader may have been heard from just before the restart.
    no_votes_until: Monotonic,
    /// The end of the lease promise. Until then the replica votes for no candidate, not even itself.
    promised_until: Monotonic,
}

impl LeaderContact {
    /// Creates the state for a replica that starts at `now`, and grants no vote during `vote_delay`.
    pub(super) fn new(now: Monotonic, vote_delay: Duration) -> LeaderContact {
        LeaderContact {
            leader: None,
            successor: None,
            last_heard: None,
            heard_on_channel: false,
            leaderless_since: now,
            quiesced_by: None,
            ended_generation: Generation::ZERO,
            no_votes_until: now.after(vote_delay),
            promised_until: Monotonic(0),
        }
    }

    pub(super) fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    #[inline]
    pub(super) fn successor(&self) -> Option<NodeId> {
        self.successor
    }

    pub(super) fn last_heard(&self) -> Option<Monotonic> {
        self.last_heard
    }

    pub(super) fn promised_until(&self) -> Monotonic {
        self.promised_until
    }

    /// Whether a leader was heard from recently, or the replica is quiesced.
    pub(super) fn has_live_leader(&self, now: Monotonic, timeout: Duration) -> bool {
        self.is_quiesced() || self.last_heard.is_some_and(|last_heard| now.since(last_heard) < timeout)
    }

    /// Whether the replica must withhold its vote, because a leader known now or before the restart may be alive.
    pub(super) fn withholds_vote(&self, now: Monotonic, timeout: Duration) -> bool {
        now < self.no_votes_until.max(self.promised_until) || self.has_live_leader(now, timeout)
    }

    /// The time since which the replica has had no leader, at the earliest its start. It is `NEVER` while there is a
    /// leader.
    #[inline]
    pub(super) fn leaderless_since(&self) -> Monotonic {
        self.leaderless_since
    }

    /// Records a message from `leader`. Returns true if no leader was known before.
    pub(super) fn on_leader_message(&mut self, leader: NodeId, now: Monotonic) -> bool {
        (self.last_heard, self.heard_on_channel, self.leaderless_since) = (Some(now), true, NEVER);
        self.leader.replace(leader).is_none()
    }

    /// Records that this replica, which runs on `local_node`, has become the leader.
    pub(super) fn on_became_leader(&mut self, local_node: NodeId) {
        (self.leader, self.successor, self.last_heard, self.leaderless_since) =
            (Some(local_node), None, None, NEVER);
    }

    /// Records that the election timer has expired without a leader.
    pub(super) fn on_election_timeout(&mut self, now: Monotonic) {
        self.leaderless_since = self.leaderless_since.min(now);
    }

    /// Forgets the leader and its successor, which belong to an earlier generation.
    pub(super) fn begin_generation(&mut self) {
        (self.leader, self.successor) = (None, None);
    }

    /// Forgets the leader, because the replica steps down or campaigns.
    pub(super) fn forget_leader(&mut self) {
        self.leader = None;
    }

    /// Sets the node that is expected to win the election after a leadership transfer.
    pub(super) fn set_successor(&mut self, successor: Option<NodeId>) {
        self.successor = successor;
    }

    /// Records that the leader has transferred its leadership, so that its last message no longer makes this replica
    /// withhold its vote.
    pub(super) fn on_leadership_transferred(&mut self) {
        self.last_heard = None;
    }

    /// Records that the leader's process has exited. The lease promise stays in force.
    pub(super) fn on_leader_exited(&mut self) {
        (self.last_heard, self.quiesced_by) = (None, None);
    }

    /// Records that the channel to `node` broke or came up.
    pub(super) fn on_channel_changed(&mut self, node: NodeId) {
        self.heard_on_channel &= self.leader != Some(node);
    }

    /// Handles a report from `leader` that its leadership of the generation `ended` is over, where `None` means all its
    /// leaderships. Returns true if this leaves the replica, which is in `generation`, without its leader.
    pub(super) fn on_leadership_ended(
        &mut self,
        now: Monotonic,
        leader: NodeId,
        ended: Option<Generation>,
        generation: Generation,
    ) -> bool {
        // Delayed messages from that leadership must not revive it.
        self.ended_generation = self.ended_generation.max(ended.unwrap_or_default());
        if self.leader != Some(leader) || ended.is_some_and(|ended| ended != generation) {
            return false;
        }
        self.abandon_leader(generation);
        self.promised_until = Monotonic(0); // the lease promise was made to that leadership
        self.last_heard = Some(now);
        true
    }

    /// Gives up the leader of the current `generation`, and never relies on its shard heartbeats again.
    pub(super) fn abandon_leader(&mut self, generation: Generation) {
        (self.leader, self.quiesced_by) = (None, None);
        self.ended_generation = self.ended_generation.max(generation);
    }

    /// Whether the replica is a follower that expects no messages from its leader.
    #[inline]
    pub(super) fn is_quiesced(&self) -> bool {
        self.quiesced_by.is_some() && self.quiesced_by == self.leader
    }

    /// Returns the time at which a quiesced follower stops relying on shard heartbeats.
    #[inline]
    pub(super) fn quiesced_until(&self, timeout: Duration) -> Monotonic {
        let duration_ns = Monotonic(0).after(timeout).0.saturating_mul(QUIESCED_TIMEOUTS.into());
        Monotonic(self.last_heard.unwrap_or_default().0.saturating_add(duration_ns))
    }

    /// Whether the shard heartbeats of the leader's shard say anything about the leadership of `generation`.
    ///
    /// A leader that was not heard from since its channel came up may have restarted. In that case it no longer leads,
    /// and its shard does not know that it ever did. A leadership that has ended is not reported again either.
    fn may_rely_on_shard(&self, generation: Generation) -> bool {
        self.leader.is_some() && self.heard_on_channel && generation != self.ended_generation
    }

    /// Lets a follower in `generation` rely on the shard heartbeats of its leader's shard.
    pub(super) fn quiesce(&mut self, now: Monotonic, generation: Generation) {
        if self.may_rely_on_shard(generation) && !self.is_quiesced() {
            self.quiesced_by = self.leader;
            self.leaderless_since = NEVER;
            self.last_heard = self.last_heard.max(Some(now));
        }
    }

    /// Stops relying on the shard of `node`, which was last heard from at `last_heard`. Returns true if that ends the
    /// quiesced state.
    pub(super) fn unquiesce(&mut self, node: NodeId, last_heard: Monotonic) -> bool {
        let was_quiesced =
            self.quiesced_by.take_if(|leader| *leader == node).is_some() && self.leader == Some(node);
        if was_quiesced {
            self.last_heard = self.last_heard.max(Some(last_heard));
        }
        was_quiesced
    }

    /// Forgets the leader if the quiesced state has lasted too long, and returns whether it did. The shard reports that to
    /// the leader, which from then on does not count on this replica's lease promises.
    pub(super) fn forget_silent_leader(&mut self, now: Monotonic, timeout: Duration) -> bool {
        let is_due = self.is_quiesced() && now >= self.quiesced_until(timeout);
        if is_due {
            (self.leader, self.quiesced_by) = (None, None);
        }
        is_due
    }

    /// Records the lease promise that this shard gave to the shard of `node`. The promise binds the replica only if
    /// that node is its leader in `generation`, was heard from over the current channel, and has not stepped down.
    pub(super) fn promise_lease(&mut self, node: NodeId, generation: Generation, until: Monotonic) {
        if self.leader == Some(node) && self.may_rely_on_shard(generation) {
            self.promised_until = self.promised_until.max(until);
        }
    }

    /// Assumes the longest lease promise that the replica may have given before its restart.
    pub(super) fn assume_lease_promise(&mut self, now: Monotonic) {
        self.promised_until = now.after(LEASE_PROMISE_MAX);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures::clock_at;

    const TIMEOUT: Duration = Duration::from_millis(100);
    const LEADER: NodeId = NodeId(2);
    const GENERATION: Generation = Generation(3);

    fn following_leader() -> LeaderContact {
        let mut contact = LeaderContact::new(clock_at(0), Duration::ZERO);
        assert!(contact.on_leader_message(LEADER, clock_at(0)));
        contact
    }

    #[test]
    fn vote_is_withheld_after_restart_or_leader_message() {
        for contact in [LeaderContact::new(clock_at(0), TIMEOUT), following_leader()] {
            assert!(
                contact.withholds_vote(clock_at(99), TIMEOUT)
                    && !contact.withholds_vote(clock_at(100), TIMEOUT)
            );
        }
    }

    #[test]
    fn only_leader_report_ends_lease_promise_early() {
        let mut contact = following_leader();
        contact.promise_lease(LEADER, GENERATION, clock_at(200));
        contact.on_channel_changed(LEADER);
        contact.on_leader_exited();
        assert!(
            !contact.on_leadership_ended(clock_at(0), LEADER, Some(Generation(2)), GENERATION),
            "a report about an earlier leadership is ignored"
        );
        assert!(contact.withholds_vote(clock_at(199), TIMEOUT));
        assert!(contact.on_leadership_ended(clock_at(0), LEADER, Some(GENERATION), GENERATION));
        assert!(!contact.withholds_vote(clock_at(199), TIMEOUT));
    }

    /// Regression: each shard heartbeat renewed the promise, so the replica neither voted nor campaigned for minutes.
    #[test]
    fn delayed_message_of_ended_leadership_does_not_revive_the_lease_promise() {
        let mut contact = following_leader();
        assert!(contact.on_leadership_ended(clock_at(0), LEADER, Some(GENERATION), GENERATION));
        contact.on_leader_message(LEADER, clock_at(1));
        contact.promise_lease(LEADER, GENERATION, clock_at(350));
        assert!(!contact.withholds_vote(clock_at(150), TIMEOUT));
    }

    /// Regression: the next shard heartbeat quiesced the replica again, so it never found out that it had been removed.
    #[test]
    fn silent_leader_is_untrusted_until_heard_from() {
        let mut contact = following_leader();
        contact.quiesce(clock_at(0), GENERATION);
        let due_at = contact.quiesced_until(TIMEOUT);
        assert!(contact.forget_silent_leader(due_at, TIMEOUT));
        contact.quiesce(due_at, GENERATION);
        assert!(!contact.is_quiesced());
        contact.on_leader_message(LEADER, due_at);
        contact.quiesce(due_at, GENERATION);
        assert!(contact.is_quiesced());
    }

    /// Regression: the promise stopped binding after 300 timeouts, while the leader still counted on it.
    #[test]
    fn lease_promise_binds_until_silent_leader_is_forgotten() {
        let mut contact = following_leader();
        contact.quiesce(clock_at(0), GENERATION);
        contact.promise_lease(LEADER, GENERATION, clock_at(40_200));
        assert!(contact.forget_silent_leader(clock_at(40_000), TIMEOUT) && contact.leader().is_none());
        contact.promise_lease(LEADER, GENERATION, clock_at(40_300));
        assert_eq!(contact.promised_until(), clock_at(40_200));
    }

    #[test]
    fn leader_on_new_channel_is_untrusted_until_heard_from() {
        let mut contact = following_leader();
        contact.on_channel_changed(LEADER);
        contact.quiesce(clock_at(1), GENERATION);
        contact.promise_lease(LEADER, GENERATION, clock_at(200));
        assert!(!contact.withholds_vote(clock_at(100), TIMEOUT));
        assert!(!contact.on_leader_message(LEADER, clock_at(100)));
        contact.quiesce(clock_at(100), GENERATION);
        assert!(contact.has_live_leader(clock_at(10_000), TIMEOUT));
        // The quiesced state ends `QUIESCED_TIMEOUTS` election timeouts (30 s) after the last message, at 100 ms.
        assert!(contact.forget_silent_leader(clock_at(30_100), TIMEOUT) && !contact.is_quiesced());
    }

    #[test]
    fn delayed_message_from_ended_leadership_does_not_quiesce() {
        let mut contact = following_leader();
        assert!(contact.on_leadership_ended(clock_at(1), LEADER, None, GENERATION));
        contact.on_leader_message(LEADER, clock_at(2));
        contact.quiesce(clock_at(2), GENERATION);
        assert!(!contact.is_quiesced());
    }
}
