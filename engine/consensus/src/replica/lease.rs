//! Leases: a leader answers linearizable reads from its own state, without asking its peers.
//!
//! A shard that answers a shard heartbeat may give a *lease promise* (`pledge` in the code): for a while, its replicas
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
//! This module compares times of one clock only. The shard takes the drift of the clocks into account.

use super::leader::Leader;
use super::progress::Progress;
use super::{Replica, State};
use crate::membership::Membership;
use core::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// The longest lease promise. Every version must respect it, because a restarted replica waits that long. It covers a
/// few heartbeat intervals, and adds little to a fail-over.
pub const PLEDGE_MAX: Duration = Duration::from_millis(200);

impl Progress {
    /// Records that the peer answered a message of this leadership. Shard heartbeats from `next_beat` on are sent after
    /// that.
    pub(super) fn follow(&mut self, next_beat: u64) {
        if !core::mem::replace(&mut self.follows, true) {
            self.follows_from = next_beat;
        }
    }

    /// Returns the end of the peer's lease promise.
    fn pledged(&self) -> Monotonic {
        if self.follows && self.lost.is_none() { self.pledged } else { Monotonic(0) }
    }
}

impl Leader {
    fn lease(&self, membership: &Membership) -> Monotonic {
        self.agreed(membership, Monotonic(u64::MAX), Progress::pledged)
    }
}

impl Replica {
    /// Returns the end of this leader's lease, or `None` if it may not serve lease reads.
    pub fn leased_until(&self) -> Option<Monotonic> {
        let State::Leader(leader) = &self.state else { return None };
        // Before its first own entry is committed, it does not know what its predecessors committed.
        let able = self.high_water >= leader.first && !leader.hands_on;
        able.then(|| leader.lease(&self.membership))
    }

    /// Returns the read index for a read that arrived before `now`, if the lease still held at `now`. Read `now` from
    /// the clock after the read arrived. The start time of the turn is too early for a read that arrived during the
    /// turn.
    pub fn leased(&self, now: Monotonic) -> Option<Index> {
        self.leased_until().filter(|until| now < *until).map(|_| self.high_water)
    }

    /// Records this shard's lease promise to the shard of `leader`, which lasts until `until`. Call this before
    /// anything that may end that leadership or the channel to it.
    ///
    /// The promise binds this replica only if it has heard the leader over the current channel. The leader's process
    /// may have restarted, and still exchange shard heartbeats for other partitions.
    pub fn pledge(&mut self, now: Monotonic, leader: NodeId, until: Monotonic) {
        let follows = self.leader == Some(leader) && self.present && !self.is_leader();
        if follows && now < self.vouched_until() {
            self.pledged = self.pledged.max(until);
        }
    }

    /// Honours any lease promise that this replica may have given before its restart.
    pub fn keep_earlier_pledges(&mut self, now: Monotonic) {
        let always_alone = self.is_alone() && self.configurations.newest_at().index == Index::ZERO;
        if self.generation > Generation::ZERO && !always_alone {
            self.pledged = now.after(PLEDGE_MAX);
        }
    }
}
