//! Handing over: a leader whose disk stalls without an error asks a better placed follower to stand for
//! election.
//!
//! A hung disk fails nothing, and a leader over one acknowledges nothing while it goes on to send heartbeats.
//! So the shard watches the age of the oldest write that is not durable, and tells the replica
//! ([`Replica::note_disk`]). A replica over a stalled disk grants no pre-vote and does not stand. If it
//! leads, and the other voters whose disks are steady are a majority, it asks the most up-to-date of them to
//! stand, and leads on until that one's vote request is here. Handing over writes nothing. Where the others
//! are no majority it leads on: nobody would do better.
//!
//! Safety does not depend on any of this: the follower that is asked needs its votes like any candidate.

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

/// Of the stall time-out, a peer's oldest write may have one part in so many for its disk to be steady: on a
/// disk that all nodes share, or that is equally slow everywhere, leadership would go round otherwise.
pub(super) const STEADY_PART: u32 = 2;

/// A leader's attempt to hand over.
#[derive(Clone, Debug, Default)]
pub(super) struct HandOver {
    /// The follower that is asked to stand, and since when.
    to: Option<(NodeId, Monotonic)>,
    /// Followers that were asked before, and did not.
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
    /// A leader's heartbeat is due: over a stalled disk it hands over, if that is of use. The request is
    /// repeated with each heartbeat; the follower that is asked has an election time-out for its vote
    /// request, then it is another's turn.
    pub(super) fn weigh_disk(&mut self, clock: Clock, effects: &mut Effects) {
        let State::Leader(leader) = &mut self.state else { return };
        if leader.transfers.is_under_way() {
            return; // it ends soon, and two targets would split the votes
        }
        let timeout = self.config.election_timeout;
        let oldest_max = self.config.stall_timeout / STEADY_PART;
        let stalled = self.disk.health == Health::Stalled;
        let steady = leader
            .progress
            .iter()
            .filter(|(_, peer)| stalled && peer.is_steady(clock.now, timeout, oldest_max))
            .filter(|(to, _)| self.membership.configuration().is_voter(to.node));
        // Those that stalled not long ago come last, then the most up-to-date comes first.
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

    /// The follower that a leader over a stalled disk asks to stand.
    pub fn handing_over_to(&self) -> Option<NodeId> {
        match &self.state {
            State::Leader(leader) => leader.hand_over.to.map(|(node, _)| node),
            _ => None,
        }
    }

    /// The leader asks this replica to stand, in the planned transfer of this number or because its disk has
    /// stalled (0). A request that is late, or comes twice, is of a generation that is over.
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
            // The leader takes no appends meanwhile: it is to know at once.
            let message = Free::HandOverRefused { generation, transfer };
            effects.send_now.push(Outgoing { to: from, message });
        }
    }
}
