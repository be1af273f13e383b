//! One replica of one partition: its state, and the entry points for all inputs.
//!
//! Inputs are messages, WAL completions, proposals, read requests and time. Effects come out as data. The replica
//! follows the protocol (`docs/design/replication.md`) for any order of inputs, provided that the shard does three things: it
//! makes log steps durable in order and reports them by ticket, it holds asserting messages until their ticket is
//! durable, and after a restart it puts everything that was reported durable into [`RestoredState`]. The replica does not
//! know the entries' bytes, files, sockets or clocks. Peers' messages are not trusted: one that no correct peer sends
//! is dropped and counted. A violation of our own invariants stops the process by an assertion.
//!
//! This file has the state and the rules that all roles share: the hard state, log steps and the high-water mark. The
//! files beside it have either the rules of one part of the protocol, or one part of the state with private fields. The
//! crate's documentation lists them.

mod admission;
mod catch_up;
mod election;
mod election_timer;
mod environment;
mod follower;
mod follower_reads;
mod generation_limit;
mod import;
mod incidents;
mod input;
mod leader;
mod leader_contact;
mod lost_quorum;
mod marks;
mod memory;
mod observation;
mod overhead;
mod pending_marks;
mod progress;
mod read_index;
mod reconfigure;
mod removal_notices;
mod repair;
mod replicated_time;
mod retention;
mod rules;
mod session_ids;
mod shard_heartbeats;
mod status;
mod tickets;
mod transfer;

pub use admission::{ProposalRun, SPARE_ENTRIES};
pub use environment::Environment;
pub use input::{Input, RoundKind};
pub use leader_contact::LEASE_PROMISE_MAX;
pub use lost_quorum::{GENERATIONS_LEFT_OUT, NoRecovery};
pub use marks::Marks;
pub use memory::SharedValues;
pub use observation::Observation;
pub use read_index::READS_MAX;
pub use retention::GAIN;
pub use session_ids::SessionIds;
pub use shard_heartbeats::{AnsweredHeartbeat, Lease};
pub use status::{Peer, Status};

use crate::codec::NUMBER_MAX;
use crate::config::{Config, Settings};
use crate::effects::{Effects, LogOp, LogOpKind, Outgoing};
use crate::membership::{Member, Membership, PerNode};
use crate::message::{AssertingMessage, Entries, FreeMessage, Message};
use crate::state::checkpoint::Checkpoint;
use crate::state::log::Log;
use crate::state::partition::PartitionState;
use crate::state::restored::RestoredState;
use core::time::Duration;
use election::Votes;
use election_timer::ElectionTimer;
use follower_reads::FollowerReads;
use generation_limit::GenerationLimit;
use incidents::Incidents;
use leader::Leader;
use leader_contact::LeaderContact;
use pending_marks::PendingMarks;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use removal_notices::RemovalNotices;
use repair::DenialTally;
use std::sync::Arc;
use tickets::Tickets;
use tidelog_types::memory::{LazyBox, Prefetch, VisitPurpose};
use tidelog_types::{Clock, Generation, Index, Monotonic, NodeId, Offset, PartitionId, Ticket};

/// The most hard-state writes that may be pending at once. On a hung disk, each new generation of the peers would
/// otherwise add one.
const HARD_STATES_MAX: usize = 8;

/// The role of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes or pre-votes.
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
#[repr(u8)] // a tag of its own is quicker to read
enum RoleState {
    Follower,
    /// Asking for pre-votes. The hard state has not changed yet.
    PreCandidate(Votes),
    /// Campaigning in its own generation. Its own vote counts once the ticket is durable. `deciding` is set if it is
    /// already elected, and must first resolve damaged entries.
    Candidate {
        votes: Votes,
        ticket: Ticket,
        deciding: Option<Box<DenialTally>>,
    },
    /// Recovering from a lost quorum: leads alone once the ticket of its hard state is durable. The listed nodes stay
    /// as learners.
    Recovering(Ticket, Vec<NodeId>),
    Leader(Box<Leader>),
}

/// One replica of one partition.
#[derive(Clone, Debug)]
pub struct Replica {
    config: Arc<Settings>,
    partition: PartitionId,
    environment: Environment,
    state: RoleState,

    /// The current generation. It never falls, and is above [`Tickets::generation`] until its hard state is durable.
    generation: Generation,
    /// The vote in `generation`. Once given, it does not change.
    vote: Option<NodeId>,
    /// The ticket of the newest hard state. Messages that assert `generation` wait at least for it.
    hard_state_ticket: Ticket,
    generation_limit: GenerationLimit,

    log: Log,
    tickets: Tickets,
    pending: LazyBox<PendingMarks>,
    /// The last index known to match the leader of `generation`. It is 0 until an append of that leader matches.
    verified: Index,
    /// Whether the log has reached the high-water mark of a leader since the start.
    has_been_current: bool,

    contact: LeaderContact,
    timer: ElectionTimer,

    /// The view of the log's newest configuration.
    membership: Arc<Membership>,
    notices: LazyBox<RemovalNotices>,
    /// Whether this replica was removed from the partition.
    removed: bool,
    /// Whether this node lost entries that it had confirmed: see [`leader`].
    excluded: bool,
    /// The last committed entry that each peer had confirmed to earlier leaderships of this process.
    confirmed: Option<Box<PerNode<Index>>>,

    follower_reads: LazyBox<FollowerReads>,
    /// Identifies this run of the replica in its read-index requests.
    run_id: u64,
    incidents: LazyBox<Incidents>,
}

impl Replica {
    /// Creates a replica from the state found in its log. It always starts as a follower.
    ///
    /// # Panics
    /// If the configuration or the log is not valid. The caller must have checked both ([`RestoredState::check`]).
    pub fn new(config: Config, restored: RestoredState, clock: Clock) -> Replica {
        assert!(restored.check().is_ok(), "a replica is not made from a log that contradicts itself");
        assert!(!config.heartbeat.is_zero(), "a leader must send heartbeats");
        assert!(
            config.heartbeat < config.election_timeout,
            "a follower must hear heartbeats before it gives up"
        );
        assert!(config.in_flight_messages_max > 0 && config.in_flight_bytes_max > 0, "something must go out");

        let RestoredState { mut log, generation, vote, added, removed, ticket, .. } = restored;
        log.finish_replay();
        let seed = config.seed ^ config.node.0.rotate_left(32) ^ config.partition.0;
        let silence = if generation > Generation::ZERO { config.election_timeout } else { Duration::ZERO };
        let settings = Arc::new(Settings::of(&config));
        let membership = Membership::new(Member { node: config.node, added }, Arc::new(config.configuration));
        let mut replica = Replica {
            config: settings,
            partition: config.partition,
            environment: Environment::default(),
            state: RoleState::Follower,
            generation,
            vote,
            hard_state_ticket: ticket,
            generation_limit: GenerationLimit::new(generation, clock.now),
            tickets: Tickets::new(log.last().index, generation, ticket),
            log,
            pending: LazyBox::NONE,
            verified: Index::ZERO,
            has_been_current: false,
            contact: LeaderContact::new(clock.now, silence),
            timer: ElectionTimer::new(seed, clock.now),
            membership: Arc::new(membership),
            notices: LazyBox::NONE,
            removed,
            excluded: false,
            confirmed: None,
            follower_reads: LazyBox::NONE,
            run_id: SplitMix64::seed_from_u64(seed.rotate_left(17)).next_u64(),
            incidents: LazyBox::NONE,
        };
        replica.follow_configuration(clock.now);
        if replica.is_alone() && replica.log.is_damaged() {
            replica.log.commit(replica.committed_alone());
        }
        if !replica.is_alone() || replica.log.first_unusable().is_some() {
            replica.await_leader(clock); // a sole member need not wait for a leader
        }
        replica
    }

    /// Handles a message from another replica, and the entries that came with it.
    ///
    /// A replica accepts messages from every node of its cluster, because its configuration may be so old that all its
    /// members have left. Only messages that count towards a majority must come from a member. The caller must not pass
    /// messages that are addressed to another replica of this node ([`Replica::member`]).
    pub fn step(
        &mut self,
        clock: Clock,
        from: Member,
        message: Message,
        entries: Entries<'_>,
        effects: &mut Effects,
    ) {
        if from.node == self.config.node {
            return self.incidents.note_malformed("it comes from this node's own id");
        }
        if self.log.is_damaged() && self.log.configurations().is_uncertain() {
            self.incidents.informant = Some(from);
        }
        if self.removed || message.is_counted() && !self.membership.configuration().names(from) {
            return; // not even its generation is looked at
        }
        if message.generation() != self.generation
            && !self.admits_other_generation(clock, from, &message, effects)
        {
            return;
        }
        self.end_turn_of_round();
        match message {
            Message::Free(FreeMessage::PreVote { generation, last }) => {
                self.on_pre_vote(clock, from, generation, last, effects);
            }
            Message::Free(FreeMessage::PreVoteReply { generation, granted }) => {
                self.on_pre_vote_reply(clock, from.node, generation, granted, effects);
            }
            Message::Asserting(AssertingMessage::Vote { generation, last, by_transfer }) => {
                self.on_vote(clock, from, generation, last, by_transfer, effects);
            }
            Message::Asserting(AssertingMessage::VoteReply { generation, granted, wall }) => {
                self.on_vote_reply(clock, from.node, generation, granted, wall, effects);
            }
            Message::Free(FreeMessage::Append(append)) => {
                self.on_append(clock, from, &append, entries, effects)
            }
            Message::Free(FreeMessage::Base { generation, round }) => {
                self.on_base(clock, from, generation, round, entries.base, effects);
            }
            Message::Free(FreeMessage::Heartbeat { generation, high_water, round }) => {
                self.on_heartbeat(clock, from, generation, high_water, round, effects);
            }
            Message::Free(FreeMessage::TransferLeadership { generation, transfer }) => {
                self.on_transfer_leadership(clock, from, generation, transfer, effects);
            }
            Message::Free(FreeMessage::TransferRefused { generation, transfer }) => {
                self.on_transfer_refused(from.node, generation, transfer, effects);
            }
            Message::Free(FreeMessage::Lost { generation, confirmed }) => {
                self.on_lost(from.node, generation, confirmed, effects);
            }
            Message::Free(FreeMessage::Removed { by }) => self.on_removed(clock, from, by, effects),
            Message::Free(FreeMessage::ReadIndex { run_id, number }) => {
                self.on_read_index(clock, from, (run_id, number), effects);
            }
            Message::Free(FreeMessage::ReadIndexReply { generation, run_id, number, index }) => {
                self.on_read_index_reply(clock, from, (run_id, number), (generation, index), effects);
            }
            Message::Asserting(reply) => self.on_reply(clock, from.node, reply, effects),
        }
    }

    /// Decides whether a message of an earlier or a later generation is handled.
    #[cold]
    fn admits_other_generation(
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
            self.incidents.note_malformed("its generation is one that no partition reaches");
            return false;
        }
        self.end_turn_of_round();
        if self.raises_generation(message) && self.tickets.hard_states() >= HARD_STATES_MAX {
            return false; // the disk is far behind, and ignoring yet another generation is harmless
        }
        if message.generation() > self.generation_max(clock) {
            self.refuse_generation_jump(clock, from, message, effects);
            return false;
        }
        true
    }

    /// Handles the WAL's report that `ticket` and all earlier tickets are durable.
    pub fn durable(&mut self, clock: Clock, ticket: Ticket, effects: &mut Effects) {
        self.tickets.report(ticket);
        if let Some(pending) = self.pending.used()
            && pending.settle(&mut self.log, |ticket| self.tickets.is_durable(ticket))
        {
            self.announce_commit(effects); // the log after a base is visible from now on
        }
        self.log.finish_repairs(ticket);
        self.end_turn_of_round();
        match &self.state {
            RoleState::Candidate { ticket, .. } if self.tickets.is_durable(*ticket) => {
                self.count_vote(clock, self.config.node, None, effects);
            }
            RoleState::Recovering(ticket, kept) if self.tickets.is_durable(*ticket) => {
                self.lead_alone(clock, &kept.clone(), effects)
            }
            RoleState::Leader(_) => {
                self.advance(clock, effects);
                self.advance_transfer(clock, effects);
            }
            _ => {}
        }
    }

    /// Runs the timers. Call it at [`Self::deadline_before`]; calls at other times are harmless.
    pub fn tick(&mut self, clock: Clock, effects: &mut Effects) {
        if self.excluded {
            self.step_down(clock, effects); // a sole voter needs no peer to commit
        }
        if self.contact.unquiesce_if_due(clock.now, self.config.election_timeout) {
            self.await_leader(clock);
        }
        if matches!(self.state, RoleState::Leader(_)) {
            self.advance_transfer(clock, effects);
            self.tick_leader(clock, effects);
        } else if !self.removed && !self.contact.is_quiesced() && self.timer.is_due(clock.now) {
            self.campaign(clock, effects);
        }
    }

    /// Returns the time at which [`Self::tick`] is next due, or `bound` if that is earlier. A busy leader need not
    /// find out for this whether it is quiet.
    #[inline(always)]
    pub fn deadline_before(&self, bound: Monotonic) -> Monotonic {
        let deadline = match &self.state {
            RoleState::Leader(_) if self.excluded => Monotonic(0),
            // A sole member sends no heartbeats, and learns of damage without a tick.
            RoleState::Leader(_) if self.membership.peers().is_empty() => Monotonic(u64::MAX),
            RoleState::Leader(leader) if leader.heartbeat_deadline < bound && self.is_quiet() => {
                self.quiet_until(leader)
            }
            RoleState::Leader(leader) => leader.heartbeat_deadline.min(self.transfer_deadline()),
            _ if self.removed => Monotonic(u64::MAX),
            _ if self.contact.is_quiesced() => {
                self.contact.quiesced_until(self.config.election_timeout).min(self.read_index_deadline())
            }
            _ => self.timer.deadline().min(self.read_index_deadline()),
        };
        deadline.min(bound)
    }

    /// The facts that the shard keeps up to date for this replica.
    pub fn environment_mut(&mut self) -> &mut Environment {
        &mut self.environment
    }

    /// Whether the message would make this replica adopt a higher generation.
    fn raises_generation(&self, message: &Message) -> bool {
        message.generation() > self.generation
            && !matches!(
                message,
                Message::Free(
                    FreeMessage::PreVote { .. }
                        | FreeMessage::PreVoteReply { granted: true, .. }
                        | FreeMessage::TransferLeadership { .. }
                        | FreeMessage::Removed { .. }
                        | FreeMessage::TransferRefused { .. }
                        | FreeMessage::ReadIndex { .. }
                        | FreeMessage::ReadIndexReply { .. }
                )
            )
    }

    /// The members but this node.
    #[inline]
    pub fn peers(&self) -> &[NodeId] {
        self.membership.peers()
    }

    /// Whether it leads.
    #[inline]
    pub fn is_leader(&self) -> bool {
        matches!(self.state, RoleState::Leader(_))
    }

    /// The leader of the current generation, as far as known; this node if it leads.
    #[inline]
    pub fn leader(&self) -> Option<NodeId> {
        self.contact.leader()
    }

    /// The newest generation adopted.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// Whether it is known to be the only member. A later configuration whose entry is damaged may name others.
    #[inline]
    pub fn is_alone(&self) -> bool {
        self.membership.is_alone() && !self.log.configurations().is_uncertain()
    }

    /// The log, without the entries' bytes. It includes entries that are not durable yet.
    pub fn log(&self) -> &Log {
        &self.log
    }

    /// The translation of session ids.
    #[inline]
    pub fn session_ids(&self) -> SessionIds<'_> {
        SessionIds { log: &self.log, generation: self.generation }
    }

    /// The partition's committed state. After a base, it may be ahead of the entries that are here. It lacks the effects
    /// of unknown entries.
    pub fn state(&self) -> &PartitionState {
        self.log.committed_state()
    }

    /// Returns the offset after the entry at the high-water mark, or a lower bound while that is unknown.
    #[inline]
    pub fn end_offset(&self) -> Offset {
        let replaced = self.replaced_log();
        self.log.end_at_least(replaced.map_or(self.log.high_water(), |replaced| replaced.marks.high_water))
    }

    /// The marks.
    #[inline(always)] // most callers use one of the marks
    pub fn marks(&self) -> Marks {
        let last = self.log.last().index;
        if let Some(replaced) = self.replaced_log() {
            return Marks { last, whole: replaced.marks.whole.min(last), ..replaced.marks };
        }
        Marks {
            low_water: self.low_water(),
            durable: self.counted(),
            last,
            high_water: self.log.high_water(),
            whole: self.log.damaged_from(Index(1)).map_or(last, Index::prev),
        }
    }

    /// See [`Marks::low_water`].
    #[inline]
    fn low_water(&self) -> Index {
        self.replaced_log().map_or(self.log.base().index.next(), |replaced| replaced.marks.low_water)
    }

    /// Whether a message whose ticket is now durable may still be sent. Its assertions must still be true.
    #[inline]
    pub fn release(&self, message: &AssertingMessage) -> bool {
        // The leader takes an answer as a sign that this replica follows it, until it hears otherwise. A refusal to an
        // earlier leader has round 0.
        let follows = |round: u64| round == 0 || self.contact.leader().is_some();
        // The confirmed entries may have been damaged while the message waited.
        let is_whole = |matched: Index| {
            self.log.damaged_from(self.log.high_water().next()).is_none_or(|lost| matched < lost)
        };
        message.generation() == self.generation
            && !self.excluded
            && !self.removed
            && match *message {
                AssertingMessage::Vote { .. } => matches!(self.state, RoleState::Candidate { .. }),
                AssertingMessage::VoteReply { .. } => true,
                AssertingMessage::AppendReply { matched, round, .. }
                | AssertingMessage::HeartbeatReply { matched, round, .. } => {
                    follows(round) && is_whole(matched)
                }
                AssertingMessage::AppendRefused { round, .. } => follows(round),
            }
    }

    /// Appends the replica's persistent state: generation, vote, the log's base, end and generations, sessions, log
    /// starts, marks and replicated time. The state assumes that every step emitted so far is durable, so all these
    /// steps must precede the checkpoint in the WAL.
    pub fn save(&self, out: &mut Vec<u8>) {
        let checkpoint = Checkpoint {
            generation: self.generation,
            vote: self.vote,
            log: &self.log,
            snapshot: self.pending.snapshot().unwrap_or(self.log.snapshot()),
            base: self.pending.low_water().map_or(self.log.base().index, Index::prev),
            added: self.member().added,
            removed: self.removed,
        };
        checkpoint.encode(out);
    }

    /// Shares the settings, the initial configuration and the membership with other replicas that have equal ones.
    pub fn share(&mut self, common: &mut SharedValues) {
        common.share(&mut self.config, &mut self.membership);
    }

    /// Frees the unused memory of queues. Meant for a replica that has been idle for a while.
    pub fn shrink(&mut self) {
        self.tickets.shrink();
        self.log.shrink();
        self.notices.shrink_if(RemovalNotices::is_empty);
        self.pending.shrink_if(PendingMarks::is_empty);
        if let RoleState::Leader(leader) = &mut self.state {
            leader.uncommitted.shrink_to_fit();
            leader.samples.shrink_to_fit();
            leader.progress.iter_mut().for_each(|(_, peer)| peer.shrink());
        }
    }

    /// Prefetches the memory that a visit touches, `DEPTH` pointers away from the replica: 1 or 2. Each depth reads
    /// the memory of the one before.
    #[inline(always)]
    pub fn prefetch<P: Prefetch, const DEPTH: usize>(&self, visit: VisitPurpose) {
        if DEPTH == 1 && visit == VisitPurpose::Append {
            self.tickets.prefetch::<P>();
            self.log.prefetch::<P>();
        }
        let RoleState::Leader(leader) = &self.state else { return };
        if DEPTH == 1 {
            return P::part(&**leader);
        }
        leader.progress.as_slice().iter().for_each(P::part);
        if visit == VisitPurpose::Append {
            P::ends(&leader.uncommitted);
        }
    }

    /// See [`PendingMarks::replaced_log`].
    #[inline]
    fn replaced_log(&self) -> Option<&pending_marks::ReplacedLog> {
        self.pending.allocated()?.replaced_log()
    }

    /// Restarts the election timer.
    fn await_leader(&mut self, clock: Clock) {
        self.timer.restart(clock.now, self.config.election_timeout);
    }

    /// Whether a leader was heard recently, or this follower is quiesced.
    fn is_led(&self, clock: Clock) -> bool {
        self.contact.is_led(clock.now, self.config.election_timeout)
    }

    /// Raises the high-water mark.
    fn commit(&mut self, mark: Index, effects: &mut Effects) {
        if mark > self.log.high_water() {
            assert!(mark <= self.log.last().index, "only what is in the log can be committed here");
            self.log.commit(mark);
            self.log.forget_tokens(self.config.fences_kept);
            if self.replaced_log().is_none() {
                self.announce_commit(effects);
            }
        }
    }

    /// Reports the high-water mark to the shard, and answers the follower reads that waited for it.
    #[inline]
    fn announce_commit(&mut self, effects: &mut Effects) {
        effects.committed = Some(self.log.high_water());
        self.serve_follower_reads(effects);
    }

    /// Emits a log step. Its ticket stands for the current end of the log and the current generation.
    #[inline(always)]
    fn order(&mut self, kind: LogOpKind, effects: &mut Effects) -> Ticket {
        let ticket = self.tickets.issue(self.log.last().index, self.generation);
        effects.append.push(LogOp { ticket, kind });
        ticket
    }

    /// Adopts `generation` and `vote` as the hard state. It is durable before any message asserts it (invariants 1, 2,
    /// 9).
    #[cold]
    fn save_hard_state(
        &mut self,
        clock: Clock,
        generation: Generation,
        vote: Option<NodeId>,
        effects: &mut Effects,
    ) {
        // The wait for a recovery carries over into later hard states.
        let vote = vote.or(self.awaits_recovery().then_some(NodeId::NOBODY));
        if generation > self.generation {
            self.step_down(clock, effects);
            self.verified = Index::ZERO;
            self.contact.begin_generation();
            effects.role_changed = true;
        } else {
            assert!(generation == self.generation, "a generation never goes back");
            assert!(self.vote.is_none() && vote.is_some(), "a vote once given is not given again");
        }
        self.generation = generation;
        self.vote = vote;
        self.hard_state_ticket = self.order(LogOpKind::HardState { generation, vote }, effects);
    }

    /// Becomes a follower without a leader, in the same generation. Requests that wait here are answered.
    #[cold]
    fn step_down(&mut self, clock: Clock, effects: &mut Effects) {
        if self.is_leader() {
            let fresh = self.fresh_since(clock);
            self.follower_reads.note_fresh(fresh);
        }
        match core::mem::replace(&mut self.state, RoleState::Follower) {
            RoleState::Follower => return,
            RoleState::Leader(mut leader) => {
                leader.reads.refuse_all(effects);
                leader.refusals.refuse_all(effects);
                self.remember_confirmed(&leader);
                effects.deposed = Some(self.generation);
                self.contact.forget_leader();
                self.await_leader(clock);
            }
            RoleState::PreCandidate(_) | RoleState::Candidate { .. } | RoleState::Recovering(..) => {}
        }
        effects.role_changed = true;
    }

    /// Queues a message that asserts the current generation and whatever else `ticket` makes durable.
    #[inline(always)]
    fn send_after_ticket(
        &mut self,
        to: Member,
        ticket: Ticket,
        message: AssertingMessage,
        effects: &mut Effects,
    ) {
        let ticket = ticket.max(self.hard_state_ticket);
        let ticket = if self.tickets.is_durable(ticket) { Ticket(0) } else { ticket };
        effects.send_when_durable.push((ticket, Outgoing { to, message }));
    }
}
