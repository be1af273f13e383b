//! Raft for one replica, as a pure state machine. It orders and replicates entries without knowing what they mean.
//!
//! The [crate's documentation](crate#terminology) defines the terms. Inputs are messages, WAL completions, proposals,
//! read requests and time, and effects come out as data. The replica follows the protocol
//! (`docs/internals/design/replication.md`) for any order of inputs, provided that its shard does three things:
//!
//! - It makes log operations durable in order, and reports them by their tickets.
//! - It holds back asserting messages, such as votes and acknowledgements, until their ticket is durable.
//! - After a restart, it restores everything that was reported durable.
//!
//! Raft knows nothing about entry bytes, files, sockets or clocks. Of an entry's metadata it reads the position, the
//! timestamp and the size, and whether the entry changes the membership or moves the start of the log. Everything else
//! belongs to the layer above, which plugs in as a [`DerivedState`].
//!
//! Raft does not trust its peers: a message that no correct peer would send is dropped and counted. A violation of its
//! own invariants stops the process with an assertion. Comments refer to the invariants by their numbers in
//! `docs/internals/invariants.md`.
//!
//! This file holds the state, and the rules that all roles share: the hard state and the high-water mark.
//! The other rules have one file for each part of the protocol:
//!
//! | File | Rules |
//! |---|---|
//! | `election` | pre-votes and votes |
//! | `proposals`, `leader`, `follower` | creating, replicating and accepting entries; linearizable reads |
//! | `shard_heartbeats` | idle partitions that send no messages; leader leases |
//! | `transfer` | leadership transfers |
//! | `reconfigure` | membership changes |
//! | `compaction`, `catch_up` | removing old entries; a replica that needs removed entries |
//! | `repair`, `torn_tail` | corrupt entries; a write that a power loss has torn on a majority |
//! | `lost_quorum` | recovery after the majority is lost |
//!
//! Two larger parts are types of their own. [`LogDurability`] owns the log and its pending writes, and knows which
//! entries are durable, visible and repairable. [`Leading`] does the work of a leader that changes only the leader's
//! own state: sending entries, counting replies, heartbeat rounds, admission limits and transfers. Elections, following
//! and reconfiguration change the generation, the vote, the role and the timers together, so they are methods of
//! [`Raft`].
//!
//! `log/` holds the log, and `membership/` computes majorities with the arithmetic in `quorum.rs`. Each remaining file
//! holds one self-contained part of the state, such as the `ElectionTimer` or a peer's `Progress`.

mod catch_up;
mod compaction;
mod disk;
mod durability;
pub(crate) mod effects;
mod election;
mod election_timer;
mod environment;
mod fitness;
#[cfg(test)]
pub(crate) mod fixtures;
mod follower;
mod follower_reads;
mod generation_limit;
mod incidents;
mod input;
mod leader;
mod leader_contact;
mod leading;
pub(crate) mod log;
mod lost_quorum;
pub(crate) mod membership;
pub(crate) mod message;
mod missing_reports;
mod observation;
mod progress;
mod proposals;
mod quorum;
mod read_index;
mod reconfigure;
mod removal_notices;
mod repair;
mod replicated_time;
mod settings;
mod shard_heartbeats;
mod shared_values;
mod status;
#[cfg(test)]
mod tests;
mod torn_tail;
mod transfer;
mod transfer_error;
mod unavailable;
mod watermarks;

pub use disk::{DiskHealth, DiskState};
pub use durability::LogDurability;
pub use effects::{Anomaly, Effects, LogOp, LogOpKind, Outgoing, ReadOutcome};
pub use environment::Environment;
pub use fitness::{Fitness, TransferCause};
pub use input::{Input, RoundKind};
pub use leader_contact::LEASE_PROMISE_MAX;
pub use leading::{Leading, LeadingView, Lease};
pub use log::RaftLog;
pub use log::corruption::CorruptRange;
pub use log::derived::{DerivedState, SnapshotData};
pub use log::snapshot_meta::SnapshotMeta;
pub use log::snapshot_point::SnapshotPoint;
pub use lost_quorum::{RECOVERY_GENERATION_GAP, RecoveryRejected};
pub use membership::{ChangeRejected, Configuration, JoinedNode, Member, MembershipChange, Reconfiguration};
pub use message::{
    Append, AssertingMessage, Entries, ImmediateMessage, Message, MissingReason, MissingReport, RepairMessage,
};
pub use observation::Observation;
pub use read_index::READS_MAX;
pub(crate) use settings::Settings;
pub use shard_heartbeats::AckedHeartbeat;
pub use shared_values::SharedValues;
pub use status::{Peer, Status};
pub use transfer_error::TransferError;
pub use unavailable::Unavailable;
pub use watermarks::Watermarks;

use crate::codec::NUMBER_MAX;
use core::time::Duration;
use election::Votes;
use election_timer::ElectionTimer;
use follower_reads::FollowerReads;
use generation_limit::GenerationLimit;
use incidents::Incidents;
use leader_contact::LeaderContact;
use leading::Leader;
use membership::{Membership, PerNode};
use missing_reports::MissingReports;
use progress::Progress;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{Rng, SeedableRng};
use removal_notices::RemovalNotices;
use std::sync::Arc;
use tidelog_types::memory::LazyBox;
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, PartitionId, Position, Ticket};

/// The maximum number of pending hard-state writes. Without this limit, a hung disk would accumulate one write for each
/// new generation that peers announce.
const PENDING_HARD_STATES_MAX: usize = 8;

/// The role of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Requests votes or pre-votes.
    Candidate,
    /// Leads its generation.
    Leader,
}

impl core::fmt::Display for Role {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            Role::Follower => "follower",
            Role::Candidate => "candidate",
            Role::Leader => "leader",
        })
    }
}

#[derive(Clone, Debug)]
#[repr(u8)] // a separate tag is faster to read than a niche
enum RoleState {
    Follower,
    /// Requesting pre-votes. The hard state has not changed yet.
    PreCandidate(Votes),
    /// Campaigning in its own generation. Its own vote counts once `ticket` is durable. `reports` is set if it has
    /// already won the election but must resolve corrupt entries before it can lead. It holds the peers' responses
    /// about such an entry. After an election timeout, a candidate also collects pre-votes for the next generation.
    Candidate {
        votes: Votes,
        ticket: Ticket,
        reports: Option<Box<MissingReports>>,
    },
    /// Recovering from a lost quorum. The replica becomes leader and sole voter once the ticket of its hard state is
    /// durable. The listed nodes stay as learners.
    Recovering(Ticket, Box<[NodeId]>),
    Leader(Box<Leader>),
}

impl RoleState {
    #[inline]
    fn leader(&self) -> Option<&Leader> {
        if let RoleState::Leader(leader) = self { Some(leader) } else { None }
    }

    /// Returns the progress of the peer `node`, which only a leader tracks.
    #[inline]
    fn progress_mut(&mut self, node: NodeId) -> Option<&mut Progress> {
        if let RoleState::Leader(leader) = self { leader.progress_mut(node) } else { None }
    }

    /// See [`Leader::mark_round_sent`].
    #[inline]
    fn mark_round_sent(&mut self) {
        if let RoleState::Leader(leader) = self {
            leader.mark_round_sent();
        }
    }
}

/// The state from which a replica starts: everything that its log operations had made durable.
#[derive(Debug, Default)]
pub(crate) struct DurableState<S> {
    pub(crate) log: RaftLog<S>,
    pub(crate) generation: Generation,
    pub(crate) vote: Option<NodeId>,
    /// The entry that added this replica ([`Member::added_at`]).
    pub(crate) added_at: Position,
    /// Whether the replica was removed from the partition.
    pub(crate) removed: bool,
    /// The ticket of the log operation that created the replica if that is still pending, and otherwise 0.
    pub(crate) creation_ticket: Ticket,
}

/// The Raft state of one replica of one partition. `S` is the state that the layer above derives from the entries.
#[derive(Clone, Debug)]
pub struct Raft<S> {
    settings: Arc<Settings>,
    partition: PartitionId,
    environment: Environment,
    state: RoleState,

    /// The current generation. It never decreases, and is above [`LogDurability::durable_generation`] until its hard
    /// state is durable.
    generation: Generation,
    /// The vote in `generation`. Once cast, it does not change.
    vote: Option<NodeId>,
    /// The ticket of the newest hard state. Messages that assert `generation` wait at least for this ticket.
    hard_state_ticket: Ticket,
    generation_limit: GenerationLimit,

    /// The log, and its pending writes.
    durability: LogDurability<S>,
    /// The last index known to match the leader of `generation`. It is 0 until an append of that leader matches.
    verified: Index,
    /// Whether the log has reached a leader's high-water mark at some point since startup.
    has_caught_up: bool,

    /// Which node leads, and when it was last heard from.
    contact: LeaderContact,
    timer: ElectionTimer,

    /// The view of the log's newest configuration.
    membership: Arc<Membership>,
    removal_notices: LazyBox<RemovalNotices>,
    /// Whether this replica was removed from the partition.
    removed: bool,
    /// Whether this node has lost entries that it had acknowledged, so that it must neither vote nor acknowledge: see
    /// `leading/replies.rs`.
    excluded: bool,
    /// The last committed entry that each peer acknowledged while this process was leader in earlier generations.
    previously_acked: Option<Box<PerNode<Index>>>,

    follower_reads: LazyBox<FollowerReads>,
    /// Identifies this run (process lifetime) of the replica in its read-index requests.
    run_id: u64,
    incidents: LazyBox<Incidents>,
}

impl<S: DerivedState> Raft<S> {
    /// Starts a replica, always as a follower. `initial` is the membership before the first configuration entry, and
    /// `seed` determines the election jitter.
    ///
    /// # Panics
    /// If the settings are not valid.
    pub(crate) fn new(
        settings: Settings,
        partition: PartitionId,
        initial: Configuration,
        seed: u64,
        durable: DurableState<S>,
        clock: Clock,
    ) -> Self {
        assert!(!settings.heartbeat.is_zero(), "a leader must send heartbeats");
        assert!(
            settings.heartbeat < settings.election_timeout,
            "the heartbeat interval must be shorter than the election timeout"
        );
        assert!(
            settings.in_flight_messages_max > 0 && settings.in_flight_bytes_max > 0,
            "the in-flight limits must be positive"
        );

        let DurableState { mut log, generation, vote, added_at, removed, creation_ticket: ticket } = durable;
        log.finish_replay();
        // Mix in the node and the partition, so that replicas with the same seed draw different election timeouts.
        let seed = seed ^ settings.node.0.rotate_left(32) ^ partition.0;
        // A restarted replica may have heard from a leader just before it stopped, so it withholds its vote at first.
        let vote_delay =
            if generation > Generation::ZERO { settings.election_timeout } else { Duration::ZERO };
        let membership = Membership::new(Member { node: settings.node, added_at }, Arc::new(initial));
        let mut replica = Raft {
            settings: Arc::new(settings),
            partition,
            environment: Environment::default(),
            state: RoleState::Follower,
            generation,
            vote,
            hard_state_ticket: ticket,
            generation_limit: GenerationLimit::new(generation, clock.now),
            durability: LogDurability::new(log, generation, ticket),
            verified: Index::ZERO,
            has_caught_up: false,
            contact: LeaderContact::new(clock.now, vote_delay),
            timer: ElectionTimer::new(seed, clock.now),
            membership: Arc::new(membership),
            removal_notices: LazyBox::NONE,
            removed,
            excluded: false,
            previously_acked: None,
            follower_reads: LazyBox::NONE,
            run_id: SplitMix64::seed_from_u64(seed.rotate_left(17)).next_u64(),
            incidents: LazyBox::NONE,
        };
        replica.refresh_configuration(clock.now);
        if replica.is_sole_member() && replica.log().is_corrupt() {
            let high_water = replica.durability.sole_member_high_water();
            replica.durability.log_mut().commit(high_water);
        }
        if !replica.is_sole_member() || replica.log().first_unusable().is_some() {
            replica.reset_election_timer(clock); // a sole member need not wait for a leader
        }
        replica
    }

    /// Handles a message from another replica, and the entries that came with it.
    ///
    /// A replica accepts messages from every node of its cluster, because its configuration may be so old that all of
    /// its members have left. Only messages that count towards a quorum must come from a member. The caller must not
    /// pass in messages that are addressed to a different replica on this node ([`Raft::member`]).
    pub fn step(
        &mut self,
        clock: Clock,
        from: Member,
        message: Message,
        entries: Entries<'_, S::Snapshot>,
        effects: &mut Effects,
    ) {
        if from.node == self.settings.node {
            return self.incidents.record_malformed("a message from this node's own id");
        }
        if self.log().configurations().is_newest_unknown() {
            self.incidents.possible_repair_source = Some(from);
        }
        if self.removed || message.counts_towards_quorum() && !self.membership.configuration().contains(from)
        {
            return; // ignore even the message's generation
        }
        if message.generation() != self.generation
            && !self.accepts_other_generation(clock, from, &message, effects)
        {
            return;
        }
        self.state.mark_round_sent();
        match message {
            Message::Immediate(ImmediateMessage::PreVote { generation, last }) => {
                self.on_pre_vote(clock, from, generation, last, effects);
            }
            Message::Immediate(ImmediateMessage::PreVoteReply { generation, granted }) => {
                self.on_pre_vote_reply(clock, from.node, generation, granted, effects);
            }
            Message::Asserting(AssertingMessage::Vote { generation, last, by_transfer }) => {
                self.on_vote(clock, from, generation, last, by_transfer, effects);
            }
            Message::Asserting(AssertingMessage::VoteReply { generation, granted, wall }) => {
                self.on_vote_reply(clock, from.node, generation, granted, wall, effects);
            }
            Message::Immediate(ImmediateMessage::Append(append)) => {
                self.on_append(clock, from, &append, entries, effects)
            }
            Message::Immediate(ImmediateMessage::SnapshotPoint { generation, round }) => {
                self.on_snapshot_point(clock, from, generation, round, entries.snapshot_point, effects);
            }
            Message::Immediate(ImmediateMessage::Heartbeat { generation, high_water, round }) => {
                self.on_heartbeat(clock, from, generation, high_water, round, effects);
            }
            Message::Immediate(ImmediateMessage::TransferLeadership { generation, transfer }) => {
                self.on_transfer_leadership(clock, from, generation, transfer, effects);
            }
            Message::Immediate(ImmediateMessage::TransferRejected { generation, transfer }) => {
                if let Some(mut leading) = self.leading() {
                    leading.on_transfer_rejected(from.node, generation, transfer, effects);
                }
            }
            Message::Immediate(ImmediateMessage::Elected { generation }) => {
                self.on_peer_elected(clock, generation, effects)
            }
            Message::Immediate(ImmediateMessage::EntriesLost { generation, confirmed }) => {
                self.on_entries_lost(from.node, generation, confirmed, effects);
            }
            Message::Immediate(ImmediateMessage::Removed { entry }) => {
                self.on_removed(clock, from, entry, effects)
            }
            Message::Immediate(ImmediateMessage::ReadIndex { run_id, number }) => {
                self.on_read_index(clock, from, (run_id, number), effects);
            }
            Message::Immediate(ImmediateMessage::ReadIndexReply { generation, run_id, number, index }) => {
                self.on_read_index_reply(clock, from, (run_id, number), (generation, index), effects);
            }
            Message::Asserting(reply) => self.on_reply(clock, from.node, reply, effects),
        }
    }

    /// Decides whether to handle a message from an earlier or later generation.
    fn accepts_other_generation(
        &mut self,
        clock: Clock,
        from: Member,
        message: &Message,
        effects: &mut Effects,
    ) -> bool {
        if self.ignores_for_recovery(message) {
            return false;
        }
        if self.is_from_dropped_replica(from, message.generation()) {
            self.on_misaddressed(from, effects);
            return false;
        }
        if message.generation().0 > NUMBER_MAX {
            self.incidents.record_malformed("a message whose generation is out of range");
            return false;
        }
        self.state.mark_round_sent();
        if self.raises_generation(message) && self.durability.pending_hard_states() >= PENDING_HARD_STATES_MAX
        {
            return false; // the disk is far behind, and dropping a message is always safe
        }
        if message.generation() > self.generation_max(clock) {
            self.reject_generation_jump(clock, from, message, effects);
            return false;
        }
        true
    }

    /// Handles the WAL's report that `ticket` and all earlier tickets are durable.
    pub fn on_durable(&mut self, clock: Clock, ticket: Ticket, effects: &mut Effects) {
        if self.durability.on_durable(ticket) {
            self.announce_commit(effects); // the log after a snapshot point is now visible
        }
        self.state.mark_round_sent();
        match &self.state {
            RoleState::Candidate { ticket, .. } if self.durability.is_durable(*ticket) => {
                self.count_vote(clock, self.settings.node, None, effects);
            }
            RoleState::Recovering(ticket, survivors) if self.durability.is_durable(*ticket) => {
                self.lead_as_sole_voter(clock, &survivors.clone(), effects)
            }
            RoleState::Leader(_) => {
                self.advance_high_water(clock, effects);
                if let Some(mut leading) = self.leading() {
                    leading.advance_transfer(clock, effects);
                }
            }
            _ => {}
        }
    }

    /// Runs the timers. Call it at [`Self::deadline_before`]; calls at other times are harmless.
    pub fn tick(&mut self, clock: Clock, effects: &mut Effects) {
        if self.excluded {
            // An excluded leader must step down by itself. As a sole voter it would otherwise keep committing entries.
            self.step_down(clock, effects);
        }
        if self.contact.forget_silent_leader(clock.now, self.settings.election_timeout) {
            effects.role_changed = true;
            self.reset_election_timer(clock);
        }
        if matches!(self.state, RoleState::Leader(_)) {
            self.tick_leader(clock, effects);
        } else if !self.removed && !self.contact.is_quiesced() && self.timer.is_due(clock.now) {
            self.campaign(clock, effects);
        }
    }

    /// Returns the time at which [`Self::tick`] is next due, or `bound` if that is earlier. The bound saves a busy
    /// leader from checking whether it is idle.
    #[inline]
    pub fn deadline_before(&self, bound: Monotonic) -> Monotonic {
        let deadline = match self.leading_view() {
            Some(_) if self.excluded => Monotonic(0),
            // A sole member sends no heartbeats, and learns of corruption without a tick.
            Some(_) if self.membership.peers().is_empty() => Monotonic(u64::MAX),
            Some(leading) if leading.leader.heartbeat_deadline() < bound && self.is_quiet() => {
                leading.quiet_until()
            }
            Some(leading) => leading.leader.heartbeat_deadline().min(leading.transfer_deadline()),
            None if self.removed => Monotonic(u64::MAX),
            None if self.contact.is_quiesced() => {
                self.contact.quiesced_until(self.settings.election_timeout).min(self.read_index_deadline())
            }
            None => self.timer.deadline().min(self.read_index_deadline()),
        };
        deadline.min(bound)
    }

    /// Returns the partition that this replica belongs to.
    #[inline]
    pub fn partition(&self) -> PartitionId {
        self.partition
    }

    #[inline]
    pub(crate) fn settings(&self) -> &Settings {
        &self.settings
    }

    /// Returns the facts about the replica's environment, as the shard last reported them.
    #[inline]
    pub fn environment(&self) -> &Environment {
        &self.environment
    }

    /// Returns the facts about the replica's environment, which the shard keeps up to date.
    pub fn environment_mut(&mut self) -> &mut Environment {
        &mut self.environment
    }

    /// Whether the message would make this replica adopt a higher generation.
    fn raises_generation(&self, message: &Message) -> bool {
        message.generation() > self.generation
            && !matches!(
                message,
                Message::Immediate(
                    ImmediateMessage::PreVote { .. }
                        | ImmediateMessage::PreVoteReply { granted: true, .. }
                        | ImmediateMessage::TransferLeadership { .. }
                        | ImmediateMessage::Removed { .. }
                        | ImmediateMessage::TransferRejected { .. }
                        | ImmediateMessage::ReadIndex { .. }
                        | ImmediateMessage::ReadIndexReply { .. }
                )
            )
    }

    /// Returns all members except this node.
    #[inline]
    pub fn peers(&self) -> &[NodeId] {
        self.membership.peers()
    }

    /// Whether this replica is the leader.
    #[inline]
    pub fn is_leader(&self) -> bool {
        matches!(self.state, RoleState::Leader(_))
    }

    /// Returns the leader of the current generation, if known. This may be the local node.
    #[inline]
    pub fn leader(&self) -> Option<NodeId> {
        self.contact.leader()
    }

    /// Returns the newest generation that this replica has adopted.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Whether this replica is known to be the only member. It is not known if a later configuration entry is corrupt,
    /// because that entry may list other members.
    #[inline]
    pub fn is_sole_member(&self) -> bool {
        self.membership.is_sole_member() && !self.log().configurations().is_newest_unknown()
    }

    /// The log, without the entries' bytes. It includes entries that are not durable yet.
    #[inline]
    pub fn log(&self) -> &RaftLog<S> {
        self.durability.log()
    }

    /// Returns the replica's watermarks.
    #[inline]
    pub fn watermarks(&self) -> Watermarks {
        self.durability.watermarks()
    }

    /// Returns the part of the replica that knows which entries are durable, visible and repairable.
    #[inline]
    pub fn durability(&self) -> &LogDurability<S> {
        &self.durability
    }

    /// Like [`Self::durability`], but mutable.
    #[inline]
    pub fn durability_mut(&mut self) -> &mut LogDurability<S> {
        &mut self.durability
    }

    /// Returns the operations of a leader, or `None` if this replica does not lead.
    #[inline]
    pub fn leading(&mut self) -> Option<Leading<'_, S>> {
        let RoleState::Leader(leader) = &mut self.state else { return None };
        Some(Leading {
            leader,
            log: self.durability.log(),
            durability: &self.durability,
            membership: &self.membership,
            settings: &self.settings,
            environment: &self.environment,
            generation: self.generation,
            partition: self.partition,
        })
    }

    /// Returns the queries of a leader, or `None` if this replica does not lead.
    #[inline]
    pub fn leading_view(&self) -> Option<LeadingView<'_, S>> {
        let RoleState::Leader(leader) = &self.state else { return None };
        Some(LeadingView {
            leader,
            log: self.durability.log(),
            membership: &self.membership,
            settings: &self.settings,
            environment: &self.environment,
            partition: self.partition,
        })
    }

    /// Whether a message whose ticket is now durable may still be sent, which requires that its assertions are still
    /// true.
    #[inline]
    pub fn release(&self, message: &AssertingMessage) -> bool {
        // The leader treats a reply as evidence that this replica follows it, until it hears otherwise. A rejection of
        // an earlier leader has round 0.
        let still_follows = |round: u64| round == 0 || self.contact.leader().is_some();
        // The acknowledged entries may have become corrupt while the message was waiting.
        let is_intact = |matched: Index| {
            self.log()
                .corrupt_from(self.log().high_water().next())
                .is_none_or(|first_corrupt| matched < first_corrupt)
        };
        message.generation() == self.generation
            && !self.excluded
            && !self.removed
            && match *message {
                AssertingMessage::Vote { .. } => matches!(self.state, RoleState::Candidate { .. }),
                AssertingMessage::VoteReply { .. } => true,
                AssertingMessage::AppendReply { matched, round, .. }
                | AssertingMessage::HeartbeatReply { matched, round, .. } => {
                    still_follows(round) && is_intact(matched)
                }
                AssertingMessage::AppendRejected { round, .. } => still_follows(round),
            }
    }

    /// Saves memory by sharing the settings, the initial configuration and the membership with other replicas that have
    /// equal values.
    pub fn share(&mut self, shared: &mut SharedValues) {
        shared.share(&mut self.settings, &mut self.membership);
    }

    /// Frees the unused memory of queues. Meant for a replica that has been idle for a while.
    pub fn shrink(&mut self) {
        self.durability.shrink();
        self.removal_notices.shrink_if(RemovalNotices::is_empty);
        if let RoleState::Leader(leader) = &mut self.state {
            leader.shrink();
        }
    }

    /// Restarts the election timer with a new random timeout.
    fn reset_election_timer(&mut self, clock: Clock) {
        self.timer.restart(clock.now, self.settings.election_timeout);
    }

    /// Whether this replica heard from a leader recently, or is a quiesced follower.
    fn has_live_leader(&self, clock: Clock) -> bool {
        self.contact.has_live_leader(clock.now, self.settings.election_timeout)
    }

    /// Raises the high-water mark.
    fn commit(&mut self, mark: Index, effects: &mut Effects) {
        if mark > self.log().high_water() {
            assert!(mark <= self.log().last().index, "cannot commit past the end of the local log");
            self.durability.log_mut().commit(mark);
            if !self.durability.is_snapshot_point_pending() {
                self.announce_commit(effects);
            }
        }
    }

    /// Reports the high-water mark to the shard, and completes the follower reads that were waiting for it.
    #[inline]
    fn announce_commit(&mut self, effects: &mut Effects) {
        effects.committed = Some(self.log().high_water());
        self.serve_follower_reads(effects);
    }

    /// Adopts `generation` and `vote` as the hard state, which becomes durable before any message asserts it
    /// (invariants 1, 2, 9).
    fn save_hard_state(
        &mut self,
        clock: Clock,
        generation: Generation,
        vote: Option<NodeId>,
        effects: &mut Effects,
    ) {
        // A vote for nobody records that this replica awaits a lost-quorum recovery, so later hard states must repeat
        // it.
        let vote = vote.or(self.awaits_recovery().then_some(NodeId::NOBODY));
        if generation > self.generation {
            self.step_down(clock, effects);
            self.verified = Index::ZERO;
            self.contact.begin_generation();
            effects.role_changed = true;
        } else {
            assert!(generation == self.generation, "a generation never decreases");
            assert!(self.vote.is_none() && vote.is_some(), "a replica votes at most once per generation");
        }
        self.generation = generation;
        self.vote = vote;
        self.hard_state_ticket =
            self.durability.emit_log_op(LogOpKind::HardState { generation, vote }, generation, effects);
    }

    /// Becomes a follower without a leader, in the same generation. Requests that were waiting on the leadership are
    /// rejected.
    fn step_down(&mut self, clock: Clock, effects: &mut Effects) {
        if self.is_leader() {
            let fresh_since = self.fresh_since(clock);
            self.follower_reads.record_fresh_since(fresh_since);
        }
        match core::mem::replace(&mut self.state, RoleState::Follower) {
            RoleState::Follower => return,
            RoleState::Leader(mut leader) => {
                leader.reject_waiting(effects);
                self.remember_confirmed(&leader);
                effects.deposed = Some(self.generation);
                self.contact.forget_leader();
                self.reset_election_timer(clock);
            }
            RoleState::PreCandidate(_) | RoleState::Candidate { .. } | RoleState::Recovering(..) => {}
        }
        effects.role_changed = true;
    }

    /// Queues a message to be sent once both the newest hard state and `ticket` are durable. Ticket 0 is always
    /// durable, so it suits a message that asserts only the generation and the vote.
    #[inline]
    fn send_after_ticket(
        &mut self,
        to: Member,
        ticket: Ticket,
        message: AssertingMessage,
        effects: &mut Effects,
    ) {
        let ticket = ticket.max(self.hard_state_ticket);
        let ticket = if self.durability.is_durable(ticket) { Ticket(0) } else { ticket };
        effects.send_when_durable.push((ticket, Outgoing { to, message }));
    }
}
