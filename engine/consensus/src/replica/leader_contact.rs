//! A replica's knowledge of its leader: which node it is, when it was heard, and the lease promise given to it.
//!
//! This decides whether a leader may still be alive, so that the replica must withhold its vote, and whether a follower
//! is quiesced. [`super::shard_heartbeats`] has the rules of shard heartbeats and leases. The contact does not know the log, or
//! when the replica campaigns.

use core::time::Duration;
use tidelog_types::{Generation, Monotonic, NodeId};

/// The longest lease promise. Every version must respect it, because a restarted replica waits that long. It covers a
/// few heartbeat intervals, and adds little to a fail-over.
pub const LEASE_PROMISE_MAX: Duration = Duration::from_millis(200);

/// A quiet leader still sends a heartbeat after this many election time-outs.
pub(super) const QUIET_TIMEOUTS: u32 = 100;
/// A follower leaves the quiesced state after this many election time-outs without a heartbeat, even if shard
/// heartbeats arrive.
const QUIESCED_TIMEOUTS: u32 = 3 * QUIET_TIMEOUTS;
/// A time that is never reached.
const NEVER: Monotonic = Monotonic(u64::MAX);

/// The contact of one replica with its leader. `timeout` is always the election time-out.
#[derive(Clone, Debug)]
pub(super) struct LeaderContact {
    /// The leader of the current generation, if known. It is another node only while the replica is a follower.
    leader: Option<NodeId>,
    /// The target of the last leader's transfer, while no leader of the current generation is known.
    successor: Option<NodeId>,
    /// The time at which a leader was last heard. While that is recent, this node votes for no other.
    heard: Option<Monotonic>,
    /// Whether the leader was heard over the present channel to its node.
    heard_on_channel: bool,
    /// The time since which the replica has had no leader, or [`NEVER`] while it has one.
    leaderless_since: Monotonic,
    /// The node on whose shard heartbeats the replica relies. It is quiesced while that node is its leader.
    quiesced_by: Option<NodeId>,
    /// The last generation whose leader reported the end of its leadership.
    ended: Generation,
    /// No votes are given before this time, because a leader may have been heard just before the restart.
    silent_until: Monotonic,
    /// The end of the lease promise. Until then the replica helps to elect no one, not even itself.
    promised_until: Monotonic,
}

impl LeaderContact {
    /// Creates the contact of a replica that starts now, and gives no vote during `silence`.
    pub(super) fn new(now: Monotonic, silence: Duration) -> LeaderContact {
        LeaderContact {
            leader: None,
            successor: None,
            heard: None,
            heard_on_channel: false,
            leaderless_since: now,
            quiesced_by: None,
            ended: Generation::ZERO,
            silent_until: now.after(silence),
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

    pub(super) fn heard(&self) -> Option<Monotonic> {
        self.heard
    }

    pub(super) fn promised_until(&self) -> Monotonic {
        self.promised_until
    }

    /// Whether a leader was heard recently, or the replica is quiesced.
    pub(super) fn is_led(&self, now: Monotonic, timeout: Duration) -> bool {
        self.is_quiesced() || self.heard.is_some_and(|heard| now.since(heard) < timeout)
    }

    /// Whether the replica must withhold its vote, because a leader known now or before the restart may be alive.
    pub(super) fn withholds_vote(&self, now: Monotonic, timeout: Duration) -> bool {
        now < self.silent_until.max(self.promised_until) || self.is_led(now, timeout)
    }

    /// The time since which the replica has had no leader, at the earliest its start. With a leader, it never comes.
    #[inline]
    pub(super) fn leaderless_since(&self) -> Monotonic {
        self.leaderless_since
    }

    /// Records a message of `leader`. Returns true if no leader was known.
    pub(super) fn note_message(&mut self, leader: NodeId, now: Monotonic) -> bool {
        (self.heard, self.heard_on_channel, self.leaderless_since) = (Some(now), true, NEVER);
        self.leader.replace(leader).is_none()
    }

    /// Records that the replica itself, on the node `own`, leads.
    pub(super) fn lead(&mut self, own: NodeId) {
        (self.leader, self.successor, self.heard, self.leaderless_since) = (Some(own), None, None, NEVER);
    }

    /// Records that the election wait has passed without a leader.
    pub(super) fn time_out(&mut self, now: Monotonic) {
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

    /// Records that the leader has transferred its leadership, so that its last message withholds no vote.
    pub(super) fn leadership_transferred(&mut self) {
        self.heard = None;
    }

    /// Records that the leader's process has ended. The lease promise remains.
    pub(super) fn process_ended(&mut self) {
        (self.heard, self.quiesced_by) = (None, None);
    }

    /// Records that the channel to `node` broke or came up.
    pub(super) fn channel_changed(&mut self, node: NodeId) {
        self.heard_on_channel &= self.leader != Some(node);
    }

    /// Handles the report of `leader` that its leadership of `ended` is over. `None` means all its leaderships. Returns
    /// true if the replica, which is in `generation`, has lost its leader by that.
    pub(super) fn leadership_ended(
        &mut self,
        now: Monotonic,
        leader: NodeId,
        ended: Option<Generation>,
        generation: Generation,
    ) -> bool {
        // Delayed messages from that leadership must not revive it.
        self.ended = self.ended.max(ended.unwrap_or_default());
        if self.leader != Some(leader) || ended.is_some_and(|ended| ended != generation) {
            return false;
        }
        self.abandon(generation);
        self.promised_until = Monotonic(0); // the lease promise was made to that leadership
        self.heard = Some(now);
        true
    }

    /// Gives up the leader of the current `generation`, and never relies on its shard heartbeats again.
    pub(super) fn abandon(&mut self, generation: Generation) {
        (self.leader, self.quiesced_by, self.ended) = (None, None, generation);
    }

    /// Whether the replica is a follower that expects no messages from its leader.
    #[inline]
    pub(super) fn is_quiesced(&self) -> bool {
        self.quiesced_by.is_some() && self.quiesced_by == self.leader
    }

    /// Returns the time at which a quiesced follower stops relying on shard heartbeats.
    #[inline]
    pub(super) fn quiesced_until(&self, timeout: Duration) -> Monotonic {
        let nanos = Monotonic(0).after(timeout).0.saturating_mul(QUIESCED_TIMEOUTS.into());
        Monotonic(self.heard.unwrap_or_default().0.saturating_add(nanos))
    }

    /// Lets a follower in `generation` rely on the shard heartbeats of its leader's shard.
    pub(super) fn quiesce(&mut self, now: Monotonic, generation: Generation) {
        // A leader that was not heard since its channel came up may have restarted. It then no longer leads, and its
        // shard does not know that it ever did.
        let follows = self.leader.is_some() && self.heard_on_channel;
        if follows && generation != self.ended && !self.is_quiesced() {
            self.quiesced_by = self.leader;
            self.leaderless_since = NEVER;
            self.heard = self.heard.max(Some(now));
        }
    }

    /// Stops relying on the shard of `node`, which was last heard at `heard`. Returns true if that ends the quiesced
    /// state.
    pub(super) fn unquiesce(&mut self, node: NodeId, heard: Monotonic) -> bool {
        let ends = self.quiesced_by.take_if(|by| *by == node).is_some() && self.leader == Some(node);
        if ends {
            self.heard = self.heard.max(Some(heard));
        }
        ends
    }

    /// Ends the quiesced state if it has lasted too long, and returns whether it did.
    pub(super) fn unquiesce_if_due(&mut self, now: Monotonic, timeout: Duration) -> bool {
        let ends = self.is_quiesced() && now >= self.quiesced_until(timeout);
        if ends {
            self.quiesced_by = None;
        }
        ends
    }

    /// Records the shard's lease promise to the shard of `node`. It binds the replica only if that node is its leader,
    /// and was heard over the current channel.
    pub(super) fn promise_lease(
        &mut self,
        now: Monotonic,
        node: NodeId,
        until: Monotonic,
        timeout: Duration,
    ) {
        if self.leader == Some(node) && self.heard_on_channel && now < self.quiesced_until(timeout) {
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
    use crate::fixtures::at;

    const TIMEOUT: Duration = Duration::from_millis(100);
    const LEADER: NodeId = NodeId(2);
    const G: Generation = Generation(3);

    fn following() -> LeaderContact {
        let mut contact = LeaderContact::new(at(0), Duration::ZERO);
        assert!(contact.note_message(LEADER, at(0)));
        contact
    }

    #[test]
    fn a_vote_is_withheld_for_a_time_out_after_a_restart_or_a_leaders_message() {
        for contact in [LeaderContact::new(at(0), TIMEOUT), following()] {
            assert!(contact.withholds_vote(at(99), TIMEOUT) && !contact.withholds_vote(at(100), TIMEOUT));
        }
    }

    #[test]
    fn only_the_leaders_report_ends_a_lease_promise_early() {
        let mut contact = following();
        contact.promise_lease(at(0), LEADER, at(200), TIMEOUT);
        contact.channel_changed(LEADER);
        contact.process_ended();
        assert!(!contact.leadership_ended(at(0), LEADER, Some(Generation(2)), G), "an earlier leadership");
        assert!(contact.withholds_vote(at(199), TIMEOUT));
        assert!(contact.leadership_ended(at(0), LEADER, Some(G), G));
        assert!(!contact.withholds_vote(at(199), TIMEOUT));
    }

    #[test]
    fn a_leader_on_a_new_channel_gets_no_trust_until_it_is_heard() {
        let mut contact = following();
        contact.channel_changed(LEADER);
        contact.quiesce(at(1), G);
        contact.promise_lease(at(1), LEADER, at(200), TIMEOUT);
        assert!(!contact.withholds_vote(at(100), TIMEOUT));
        assert!(!contact.note_message(LEADER, at(100)));
        contact.quiesce(at(100), G);
        assert!(contact.is_led(at(10_000), TIMEOUT));
        assert!(contact.unquiesce_if_due(at(30_100), TIMEOUT) && !contact.is_quiesced());
    }

    #[test]
    fn a_delayed_message_does_not_quiesce_under_an_ended_leadership() {
        let mut contact = following();
        assert!(contact.leadership_ended(at(1), LEADER, None, G));
        contact.note_message(LEADER, at(2));
        contact.quiesce(at(2), G);
        assert!(!contact.is_quiesced());
    }
}
