//! Leadership transfer on a stalled disk: a leader whose disk hangs without an error asks a healthier follower to
//! campaign.
//!
//! A hung disk reports no error. Its leader acknowledges nothing, but keeps sending heartbeats. So the shard watches
//! the age of the oldest write that is not durable, and tells the replica ([`Replica::note_disk`]). A replica with a
//! stalled disk grants no pre-vote and does not campaign. If it leads, and the other voters with steady disks are a
//! majority, it asks the most up-to-date of them to campaign. It remains leader until that voter's vote request
//! arrives. The transfer writes nothing. Without such a majority the replica remains leader, because no other would do
//! better.
//!
//! Safety does not depend on any of this: the target needs its votes like any candidate.

use super::progress::Progress;
use super::{Replica, State};
use crate::codec::NUMBER_MAX;
use crate::disk::Health;
use crate::effects::{Effects, Outgoing};
use crate::membership::Member;
use crate::message::Free;
use core::cmp::Reverse;
use core::time::Duration;
use tidelog_types::{Clock, Generation, Monotonic, NodeId};

/// A peer's disk is steady while its oldest write is younger than the stall time-out divided by this. Without the
/// margin, leadership would rotate among nodes whose disks are shared or equally slow.
pub(super) const STEADY_PART: u32 = 2;

/// A leader's attempt to transfer leadership because its disk has stalled.
#[derive(Clone, Debug, Default)]
pub(super) struct HandOver {
    /// The follower that is asked to campaign, and since when.
    to: Option<(NodeId, Monotonic)>,
    /// Followers that were asked earlier and did not campaign.
    in_vain: Vec<NodeId>,
}

impl Progress {
    /// Whether the peer answered something sent within `timeout`, and its disk takes writes.
    pub(super) fn is_steady(&self, now: Monotonic, timeout: Duration, oldest_max: Duration) -> bool {
        self.lost.is_none()
            && self.round > 0
            && now.since(self.evidence) < timeout
            && self.disk.is_some_and(|disk| {
                disk.health != Health::Stalled && Duration::from_millis(disk.oldest_ms) < oldest_max
            })
    }
}

impl Replica {
    /// Transfers leadership if the own disk has stalled and a transfer would help. Called at each heartbeat, which
    /// repeats the request. The target has one election time-out to send its vote request; then another follower is
    /// asked.
    pub(super) fn weigh_disk(&mut self, clock: Clock, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        if leader.transfers.is_under_way() {
            return; // the planned transfer ends soon, and two targets would split the votes
        }
        let timeout = self.config.election_timeout;
        let oldest_max = self.config.stall_timeout / STEADY_PART;
        let stalled = self.disk.health == Health::Stalled;
        let steady = leader
            .progress
            .iter()
            .filter(|(_, peer)| stalled && peer.is_steady(clock.now, timeout, oldest_max))
            .filter(|(to, _)| self.membership.configuration().is_voter(to.node));
        // Prefer peers that did not stall recently, and among those the most up-to-date.
        let health = |peer: &Progress| peer.disk.map_or(Health::Behind, |disk| disk.health);
        let mut steady: Vec<_> =
            steady.map(|(node, peer)| (health(peer), Reverse(peer.matched()), node.node)).collect();
        steady.sort_unstable();
        let is_steady = |node: NodeId| steady.iter().any(|(_, _, peer)| *peer == node);
        if !self.membership.configuration().is_won(is_steady) {
            leader.hand_over = HandOver::default();
            return;
        }
        let HandOver { to, mut in_vain } = core::mem::take(&mut leader.hand_over);
        let waits =
            |(node, since): &(NodeId, Monotonic)| clock.now.since(*since) < timeout && is_steady(*node);
        let to = to.filter(waits).or_else(|| {
            in_vain.extend(to.map(|(node, _)| node));
            if steady.iter().all(|(_, _, node)| in_vain.contains(node)) {
                in_vain.clear();
            }
            let next = steady.iter().find(|(_, _, node)| !in_vain.contains(node));
            next.map(|(_, _, node)| (*node, clock.now))
        });
        if let Some(to) = to.and_then(|(to, _)| self.membership.configuration().member(to)) {
            leader.hands_on = true;
            let message = Free::HandOver { generation: self.generation, transfer: 0 };
            effects.send_now.push(Outgoing { to, message });
            tidelog_types::Branch::StalledHandOver.mark();
        }
        leader.hand_over = HandOver { to, in_vain };
    }

    /// Returns the follower that this leader asks to campaign because its disk has stalled.
    pub fn handing_over_to(&self) -> Option<NodeId> {
        match &self.state {
            State::Leader(leader) => leader.hand_over.to.map(|(node, _)| node),
            _ => None,
        }
    }

    /// Handles the leader's request to campaign. `transfer` is the number of a planned transfer, or 0 if the leader's
    /// disk has stalled. A late or duplicate request has an outdated generation.
    pub(super) fn on_hand_over(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        transfer: u64,
        effects: &mut Effects,
    ) {
        let follows = generation == self.generation
            && self.leader == Some(from.node)
            && matches!(self.state, State::Follower);
        let able = self.stands()
            && self.damage.is_empty()
            && self.disk.health != Health::Stalled
            && self.may_stand()
            && !self.barred
            && generation.0 < NUMBER_MAX;
        if follows && able {
            self.stand(clock, true, effects);
        } else if follows && transfer > 0 {
            // Tell the leader at once, because it accepts no appends meanwhile.
            let message = Free::HandOverRefused { generation, transfer };
            effects.send_now.push(Outgoing { to: from, message });
        }
    }
}
