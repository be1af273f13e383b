//! A read-only view of a replica and its peers, for the shard, for reports and for test checkers.

use super::leading::Leader;
use super::{DerivedState, Fitness, Raft, Role, RoleState};
use core::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, NodeId};

/// A partition with a working majority has a leader within this many election timeouts (invariant 18).
const LEADERLESS_TIMEOUTS: u32 = 10;

/// The state of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Status {
    /// The replica's current role.
    pub role: Role,
    /// The time from which a tick starts a campaign, if the replica is waiting for a leader.
    pub campaign_at: Option<Monotonic>,
    /// Whether a snapshot mark or a snapshot point is not durable yet.
    pub snapshot_mark_pending: bool,
    /// Whether a low-water mark or a snapshot point is not durable yet.
    pub low_water_pending: bool,
    /// Whether the leader has removed the entries that this replica needs next, and the metadata in a snapshot point is
    /// not enough.
    pub needs_snapshot: bool,
    /// The configured election timeout.
    pub election_timeout: Duration,
    /// The newest generation whose hard state is durable here.
    pub durable_generation: Generation,
    /// Whether the replica is elected, but cannot lead until its corrupt entries are repaired, or until enough voters
    /// report that they do not have these entries. The shard must request the entries from all other voters at once
    /// ([`crate::LogDurability::next_range_to_repair`]).
    pub resolving_corruption: bool,
    /// Whether reads, or rejections that depend on the contents of the log, are waiting for a quorum to confirm this
    /// replica's leadership.
    pub awaits_leadership_confirmation: bool,
    /// The target of the leadership transfer in progress.
    pub transferring_to: Option<NodeId>,
    /// The follower that this leader is requesting to campaign, because the local disk has stalled.
    pub stall_transfer_target: Option<NodeId>,
    /// The replica's fitness to lead, as far as its records and its state machine determine it. A follower that is not
    /// fit must report this to its leader.
    pub contents_fitness: Fitness,
    /// The vote cast in the current generation.
    pub vote: Option<NodeId>,
    /// Whether the replica is a quiesced follower. It then expects no messages from its leader, and relies on the
    /// heartbeats that the leader's shard sends for all its partitions together.
    pub quiesced: bool,
    /// Whether the replica is the leader, or has at some time since its start had all entries that a leader had
    /// committed.
    pub has_been_up_to_date: bool,
    /// Whether the replica is excluded, because it lost entries that it had acknowledged. An excluded replica neither
    /// votes nor acknowledges entries.
    pub excluded: bool,
    /// Whether the replica was removed from its partition. It is then inactive, and its data may be deleted.
    pub removed: bool,
    /// Whether the leader of the current generation contradicts the entries committed here.
    pub contradicted: bool,
    /// Whether the replica was prepared for another replica's recovery from a lost quorum, and has no entry from after
    /// that recovery yet.
    pub awaits_recovery: bool,
    /// The number of received messages that no correct peer would send.
    pub malformed_messages: u64,
    /// A description of what was wrong with the last such message.
    pub malformed_reason: &'static str,
    /// The number of received messages with a generation too high to be explained by elections.
    pub generation_jumps: u64,
    leaderless_since: Monotonic,
}

impl Status {
    /// Returns how long the replica has been without a leader, at most since its start.
    #[inline]
    pub fn leaderless_for(&self, now: Monotonic) -> Duration {
        now.since(self.leaderless_since.min(now))
    }

    /// Whether the replica has had no leader for longer than elections normally take.
    #[inline]
    pub fn is_long_leaderless(&self, now: Monotonic) -> bool {
        self.leaderless_for(now) >= self.election_timeout * LEADERLESS_TIMEOUTS
    }
}

/// One peer, as its leader sees it.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Peer {
    /// The peer.
    pub node: NodeId,
    /// The last index that the peer has acknowledged.
    pub matched: Index,
    /// The next index to send to the peer.
    pub next: Index,
    /// The time at which the peer last acknowledged new entries, or at which sending to it began.
    pub last_progress_at: Monotonic,
    /// Whether the peer responds, but has accepted no entries for a long time. Its disk may be full.
    pub stuck: bool,
    /// Whether the peer needs a snapshot to catch up: this log no longer has the entries that it needs, and cannot
    /// supply a snapshot point instead.
    pub needs_snapshot: bool,
    /// Whether the peer has lost entries that it had acknowledged, and is no longer counted towards quorums.
    pub lost_entries: bool,
}

impl<S: DerivedState> Raft<S> {
    /// Returns the replica's status.
    // Most callers read one field. Only inlining spares them the others, whose memory is often not in the CPU's caches.
    #[inline(always)]
    pub fn status(&self) -> Status {
        let leader = self.state.leader();
        Status {
            role: match self.state {
                RoleState::Follower => Role::Follower,
                RoleState::PreCandidate(_) | RoleState::Candidate { .. } | RoleState::Recovering(..) => {
                    Role::Candidate
                }
                RoleState::Leader(_) => Role::Leader,
            },
            campaign_at: (leader.is_none() && !self.removed && !self.contact.is_quiesced())
                .then_some(self.timer.deadline()),
            snapshot_mark_pending: self.durability.is_snapshot_mark_pending(),
            low_water_pending: self.durability.is_low_water_pending(),
            needs_snapshot: self.incidents.needs_snapshot.is_some(),
            election_timeout: self.settings.election_timeout,
            durable_generation: self.durability.durable_generation(),
            resolving_corruption: matches!(self.state, RoleState::Candidate { reports: Some(_), .. }),
            awaits_leadership_confirmation: leader.is_some_and(Leader::awaits_confirmation),
            transferring_to: leader.and_then(Leader::transfer_target),
            stall_transfer_target: leader.and_then(Leader::stall_transfer_target),
            contents_fitness: Fitness::of_contents(self.log(), &self.environment),
            vote: self.vote,
            quiesced: self.contact.is_quiesced(),
            has_been_up_to_date: self.has_caught_up || leader.is_some(),
            excluded: self.excluded,
            removed: self.removed,
            contradicted: self.incidents.contradicted.is_some_and(|generation| generation >= self.generation),
            awaits_recovery: self.awaits_recovery(),
            malformed_messages: self.incidents.malformed(),
            malformed_reason: self.incidents.malformed_reason(),
            generation_jumps: self.incidents.generation_jumps,
            leaderless_since: self.contact.leaderless_since(),
        }
    }

    /// Returns the peers as this leader sees them, or nothing if this replica is not the leader.
    pub fn followers(&self) -> impl Iterator<Item = Peer> {
        self.state.leader().map(Leader::progress).unwrap_or_default().iter().map(|(peer, progress)| Peer {
            node: peer.node,
            matched: progress.matched(),
            next: progress.next(),
            last_progress_at: progress.last_progress_at(),
            stuck: progress.is_stuck(),
            needs_snapshot: progress.needs_removed_entries()
                && !self.durability.can_supply_snapshot_point(&self.environment),
            lost_entries: progress.lost_entry.is_some(),
        })
    }
}
