//! The state of a replica and of its peers, as the shard, reports and checkers see it.

use super::{Environment, Replica, Role, RoleState};
use crate::proposal::Refused;
use core::time::Duration;
use tidelog_types::{Generation, Index, Monotonic, NodeId, PartitionId};

/// A partition with a working majority has a leader within so many election time-outs (invariant 18).
const LEADERLESS_TIMEOUTS: u32 = 10;

/// The state of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Status {
    /// The replica's partition.
    pub partition: PartitionId,
    /// Its role now.
    pub role: Role,
    /// The surroundings, as they were reported last.
    pub environment: Environment,
    /// Whether this is a partition of a log that has no settings yet.
    pub lacks_settings: bool,
    /// The time from which a tick starts a campaign, if the replica waits for a leader.
    pub campaign_at: Option<Monotonic>,
    /// The first entry that readers may need: the committed log start, or 1 if there is none. The low-water mark may be
    /// higher (a snapshot covers the rest) or lower (something still needs the bytes).
    pub log_start: Index,
    /// Whether a snapshot mark or a base is not durable yet.
    pub marking: bool,
    /// Whether a low-water mark or a base is not durable yet.
    pub raising: bool,
    /// Whether the leader has removed the entries that this replica needs next, and a base is not enough.
    pub needs_snapshot: bool,
    /// The answer to requests for the leader, while this replica does not lead.
    pub redirect: Refused,
    /// The election time-out that the replica was given.
    pub election_timeout: Duration,
    /// The newest generation whose hard state is durable here.
    pub durable_generation: Generation,
    /// Whether the replica is elected, but cannot lead until its damaged entries are repaired or denied. The shard must
    /// ask all other voters for them at once ([`Replica::repair_wanted`]).
    pub deciding: bool,
    /// Whether reads or refusals wait for the proof that this replica leads.
    pub awaits_proof: bool,
    /// The target of the leadership transfer in progress.
    pub transferring_to: Option<NodeId>,
    /// The follower that this leader asks to campaign because its disk has stalled.
    pub stall_transfer_target: Option<NodeId>,
    /// The vote given in the current generation.
    pub vote: Option<NodeId>,
    /// Whether the replica is a quiesced follower, which expects no messages from its leader.
    pub quiesced: bool,
    /// Whether it leads, or has had all entries that a leader had committed at some time since its start.
    pub has_been_current: bool,
    /// Whether the replica is excluded, because it lost entries that it had confirmed.
    pub excluded: bool,
    /// Whether the replica was removed from its partition. It is then inactive, and its data may be deleted.
    pub removed: bool,
    /// Whether the leader of the current generation contradicts the entries committed here.
    pub contradicted: bool,
    /// Whether the replica is prepared for another replica's recovery, and has no entry from after that recovery yet.
    pub awaits_recovery: bool,
    /// The number of received messages that no correct peer sends.
    pub malformed_messages: u64,
    /// The fault of the last such message.
    pub malformed_reason: &'static str,
    /// The number of received messages with a generation that no election explains.
    pub generation_jumps: u64,
    leaderless_since: Monotonic,
}

impl Status {
    /// Returns how long the replica has been without a leader, at most since its start.
    #[inline]
    pub fn leaderless_for(&self, now: Monotonic) -> Duration {
        now.since(self.leaderless_since.min(now))
    }

    /// Whether it has had no leader for longer than elections take.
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
    /// Last index that it has confirmed.
    pub matched: Index,
    /// The first index that it would get next.
    pub next: Index,
    /// When it last confirmed something new, or sending to it began.
    pub moved: Monotonic,
    /// Whether the peer answers, but has long taken no entries. Its disk may be full.
    pub stuck: bool,
    /// Whether the peer needs a snapshot to catch up: this log no longer has the entries that it needs, and cannot give
    /// it a base.
    pub needs_snapshot: bool,
    /// Whether the peer has lost entries that it had confirmed, and is no longer counted.
    pub lost: bool,
}

impl Replica {
    /// Returns the state. A caller pays only for the fields that it reads.
    #[inline(always)] // so each field must come from inlined code that neither loops nor panics
    pub fn status(&self) -> Status {
        let leader = if let RoleState::Leader(leader) = &self.state { Some(leader) } else { None };
        Status {
            partition: self.partition,
            role: match self.state {
                RoleState::Follower => Role::Follower,
                RoleState::PreCandidate(_) | RoleState::Candidate { .. } | RoleState::Recovering(..) => {
                    Role::Candidate
                }
                RoleState::Leader(_) => Role::Leader,
            },
            environment: self.environment,
            lacks_settings: self.lacks_settings(),
            campaign_at: (leader.is_none() && !self.removed && !self.contact.is_quiesced())
                .then_some(self.timer.deadline()),
            log_start: self.log_start(),
            marking: self.pending.snapshot().is_some() || self.pending.has_base(),
            raising: self.pending.low_water().is_some() || self.pending.has_base(),
            needs_snapshot: self.incidents.needs_snapshot.is_some(),
            redirect: self.not_leading(),
            election_timeout: self.config.election_timeout,
            durable_generation: self.tickets.generation(),
            deciding: matches!(self.state, RoleState::Candidate { deciding: Some(_), .. }),
            awaits_proof: leader
                .is_some_and(|leader| !leader.reads.is_empty() || !leader.refusals.is_empty()),
            transferring_to: leader.and_then(|leader| leader.transfers.target()),
            stall_transfer_target: leader.and_then(|leader| leader.stall_transfer.target()),
            vote: self.vote,
            quiesced: self.contact.is_quiesced(),
            has_been_current: self.has_been_current || leader.is_some(),
            excluded: self.excluded,
            removed: self.removed,
            contradicted: self.incidents.contradicted.is_some_and(|generation| generation >= self.generation),
            awaits_recovery: self.awaits_recovery(),
            malformed_messages: self.incidents.malformed(),
            malformed_reason: self.incidents.accusation(),
            generation_jumps: self.incidents.jumps,
            leaderless_since: self.contact.leaderless_since(),
        }
    }

    /// The peers as this leader sees them; none if it does not lead.
    pub fn followers(&self) -> impl Iterator<Item = Peer> {
        self.progress().iter().map(|(peer, progress)| Peer {
            node: peer.node,
            matched: progress.matched(),
            next: progress.next(),
            moved: progress.moved(),
            stuck: progress.is_stuck(),
            needs_snapshot: progress.needs_removed_entries() && !self.can_supply_base(),
            lost: progress.lost.is_some(),
        })
    }
}
