//! One replica of one partition: its state, and the entry points for all inputs.
//!
//! Inputs are messages, WAL completions, proposals, read requests and time. Effects come out as data. The replica
//! follows the protocol (`docs/design/replication.md`) for any order of inputs, provided that the shard does three things: it
//! makes log steps durable in order and reports them by ticket, it holds asserting messages until their ticket is
//! durable, and after a restart it puts everything that was reported durable into [`Restored`]. The replica does not
//! know the entries' bytes, files, sockets or clocks. Peers' messages are not trusted: one that no correct peer sends
//! is dropped and counted. A violation of our own invariants stops the process by an assertion.
//!
//! This file has the state and the parts that all roles share: hard state, tickets and the election timer. Each file
//! beside it has one part of the protocol; the crate's documentation lists them.

mod admission;
mod amnesia;
mod beats;
mod catch_up;
mod checkpoint;
mod dismissals;
mod election;
mod follower;
mod follower_reads;
mod generation_step;
mod hand_over;
mod incidents;
mod leader;
mod lease;
mod lost_quorum;
mod marks;
mod memory;
mod nack;
mod progress;
mod read_index;
mod reconfigure;
mod repair;
mod replicated_time;
mod retention;
mod tickets;
mod transfer;

pub use beats::AnsweredBeat;
pub use checkpoint::LoadError;
use dismissals::Dismissals;
use generation_step::Step;
pub use lease::PLEDGE_MAX;
pub use lost_quorum::{GENERATIONS_LEFT_OUT, NoRecovery};
pub use marks::Marks;
pub use memory::Common;
pub use read_index::READS_MAX;
pub use retention::{Peer, Retention};

use crate::codec::NUMBER_MAX;
use crate::config::{Config, Settings};
use crate::disk::Disk;
use crate::effects::{Effects, LogOp, LogOpKind, Outgoing};
use crate::membership::{Configuration, Member, Membership, PerNode};
use crate::message::{Asserting, Entries, Free, Message};
use crate::state::configurations::Configurations;
use crate::state::damage::Damage;
use crate::state::log::Log;
use crate::state::log_size::LogSize;
use crate::state::log_start::LogStarts;
use crate::state::restored::Restored;
use crate::state::sessions::Sessions;
use catch_up::Beginning;
use core::time::Duration;
use election::Votes;
use follower_reads::FollowerReads;
use incidents::Incidents;
use leader::Leader;
use nack::Deciding;
use rand_xoshiro::SplitMix64;
use rand_xoshiro::rand_core::{RngCore, SeedableRng};
use retention::Ordered;
use std::sync::Arc;
use tickets::Tickets;
use tidelog_types::memory::Rare;
use tidelog_types::{
    Clock, Generation, Index, Monotonic, NodeId, PartitionId, Position, ReplicatedMs, Ticket,
};

/// The most hard-state writes that may be pending at once. On a hung disk, each new generation of the peers would
/// otherwise add one.
const PROMISES_MAX: usize = 8;
/// The election wait is divided by this after the leader's process has ended.
const HASTE: u64 = 5;
/// A time that is never reached.
const NEVER: Monotonic = Monotonic(u64::MAX);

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
enum State {
    Follower,
    /// Asking for pre-votes. The hard state has not changed yet.
    PreCandidate(Votes),
    /// Campaigning in its own generation. Its own vote counts once the ticket is durable. `deciding` is set if it is
    /// already elected, and must first resolve damaged entries.
    Candidate {
        votes: Votes,
        ticket: Ticket,
        deciding: Option<Box<Deciding>>,
    },
    /// Recovering from a lost quorum: leads alone once the ticket of its hard state is durable. The listed nodes stay
    /// as learners.
    GoesOnAlone(Ticket, Vec<NodeId>),
    Leader(Box<Leader>),
}

/// One replica of one partition.
#[derive(Clone, Debug)]
pub struct Replica {
    config: Arc<Settings>,
    partition: PartitionId,
    /// The newest configuration, which this replica uses. Derived from `configurations`.
    membership: Arc<Membership>,
    /// The configurations created by entries of `log`.
    configurations: Configurations,
    /// The partition's initial configuration.
    formed: Arc<Configuration>,
    /// Whether this replica was removed from the partition.
    removed: bool,
    /// Reports that this replica was removed, while they are too few to believe.
    dismissals: Rare<Dismissals>,
    /// Former members that must be told of their removal.
    reminds: Rare<Vec<Member>>,
    /// The configuration whose former members this follower has notified.
    reminded: Position,

    /// The current generation. It never falls, and is above [`Tickets::generation`] until its hard state is durable.
    generation: Generation,
    /// The vote in `generation`. Once given, it does not change.
    vote: Option<NodeId>,
    /// The ticket of the newest hard state. Messages that assert `generation` wait at least for it.
    promised: Ticket,
    log: Log,
    sessions: Sessions,
    /// Damaged entries of `log`.
    damage: Rare<Damage>,
    tickets: Tickets,
    /// The log starts set by entries of the log.
    log_starts: LogStarts,
    /// The age and size of the log.
    log_size: LogSize,
    /// The last entry that a durable snapshot of this node covers.
    snapshot: Position,
    /// Snapshot and low-water marks that are not durable yet.
    ordered: Rare<Ordered>,
    /// Set while the log begins after a base that is not durable yet.
    beginning: Option<Box<Beginning>>,
    /// The partition has a state machine here, which needs every entry or a snapshot.
    applies: bool,
    /// An upper bound on the timestamp of every entry that was ever in this log.
    stamp: ReplicatedMs,
    /// The commit index, at most `log.last()`. It never falls while the process runs.
    high_water: Index,
    /// The last index known to match the leader of `generation`. It is 0 until an append of that leader matches.
    verified: Index,

    /// The leader of `generation`, if known.
    leader: Option<NodeId>,
    /// The target of the last leader's transfer, while no leader of `generation` is known.
    successor: Option<NodeId>,
    /// The time at which a leader was last heard. While that is recent, this node votes for no other.
    heard: Option<Monotonic>,
    /// The time since which this replica has had no leader, or [`NEVER`] while it has one.
    leaderless_since: Monotonic,
    /// The leader on whose shard heartbeats this quiesced follower relies. See [`beats`].
    vouched: Option<NodeId>,
    /// The number of the next shard heartbeat.
    next_beat: u64,
    /// The leader was heard over the present channel to its node.
    present: bool,
    /// The last generation whose leader reported the end of its leadership.
    ended: Generation,
    /// No votes are given before this time, because a leader may have been heard just before the restart.
    silent_until: Monotonic,
    /// The end of the lease promise. Until then this replica helps to elect no one, not even itself. See [`lease`].
    pledged: Monotonic,
    election_deadline: Monotonic,
    /// The length of the current election wait, drawn from [1, 2) election time-outs.
    election_wait: Duration,
    random: SplitMix64,
    /// The remaining campaigns with a shortened wait, after the leader's process has ended.
    hasty: u32,
    /// The state of the WAL's disk, as last reported by the shard.
    disk: Disk,
    /// The end of the last process pause that restarted the election wait.
    excused: Option<Monotonic>,
    state: State,
    incidents: Rare<Incidents>,
    /// The state of the bound on generations per election time-out ([`generation_step`]).
    step: Step,
    /// The last committed entry that each peer had confirmed to earlier leaderships of this process.
    confirmed: Option<Box<PerNode<Index>>>,
    /// This node lost entries that it had confirmed: see [`amnesia`].
    barred: bool,
    /// Follower reads that wait for a read index.
    follower_reads: Rare<FollowerReads>,
    /// Identifies this run of the replica in its read-index requests.
    life: u64,
}

impl Replica {
    /// Creates a replica from the state found in its log. It always starts as a follower.
    ///
    /// # Panics
    /// If the configuration or the log is not valid. The caller must have checked both ([`Restored::check`]).
    pub fn new(config: Config, restored: Restored, clock: Clock) -> Replica {
        assert!(restored.check().is_ok(), "a replica is not made from a log that contradicts itself");
        assert!(!config.heartbeat.is_zero(), "a leader must beat");
        assert!(config.heartbeat < config.election_timeout, "a follower must hear beats before it gives up");
        assert!(config.in_flight_messages_max > 0 && config.in_flight_bytes_max > 0, "something must go out");

        let formed = Arc::new(config.configuration.clone());
        let seed = config.seed ^ config.node.0.rotate_left(32) ^ config.partition.0;
        let Restored {
            log,
            sessions,
            damage,
            stamp,
            generation,
            vote,
            high_water,
            mut log_starts,
            log_size,
            snapshot,
            configurations,
            added,
            removed,
            ticket,
            ..
        } = restored;
        let newest = configurations.newest().map_or(&formed, |(_, configuration)| configuration);
        let membership = Membership::new(Member { node: config.node, added }, Arc::clone(newest));
        log_starts.commit(high_water);
        let silence = if generation > Generation::ZERO { config.election_timeout } else { Duration::ZERO };
        let mut replica = Replica {
            confirmed: None,
            membership: Arc::new(membership),
            configurations,
            formed,
            removed,
            dismissals: Rare::default(),
            reminds: Rare::default(),
            reminded: Position::ZERO,
            tickets: Tickets::new(log.last().index, generation, ticket),
            generation,
            vote,
            promised: ticket,
            log,
            sessions,
            log_starts,
            log_size,
            snapshot,
            ordered: Rare::default(),
            beginning: None,
            applies: false,
            damage: if damage.is_empty() { Rare::default() } else { damage.into() },
            stamp,
            high_water,
            verified: Index::ZERO,
            leader: None,
            successor: None,
            heard: None,
            leaderless_since: clock.now,
            vouched: None,
            next_beat: 0,
            present: false,
            ended: Generation::ZERO,
            hasty: 0,
            silent_until: clock.now.after(silence),
            pledged: Monotonic(0),
            election_deadline: clock.now,
            election_wait: Duration::ZERO,
            random: SplitMix64::seed_from_u64(seed),
            follower_reads: Rare::default(),
            life: SplitMix64::seed_from_u64(seed.rotate_left(17)).next_u64(),
            disk: Disk::default(),
            excused: None,
            state: State::Follower,
            incidents: Rare::default(),
            step: Step::new(generation, clock.now),
            barred: false,
            partition: config.partition,
            config: Arc::new(Settings::of(&config)),
        };
        if !replica.is_alone() || !replica.damage.is_empty() {
            replica.await_leader(clock); // a sole member need not wait for a leader
        }
        if replica.is_alone() && !replica.damage.is_empty() {
            replica.high_water = replica.committed_alone();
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
            return self.note_malformed("it comes from this node's own id");
        }
        if !self.damage.is_empty() && self.configurations.is_uncertain() {
            self.incidents.informant = Some(from);
        }
        if self.removed || message.is_counted() && !self.membership.configuration().names(from) {
            return; // not even its generation is looked at
        }
        if self.ignores_for_recovery(&message) {
            return;
        }
        if self.is_given_up(from, message.generation()) {
            return self.turn_away(from, effects);
        }
        if message.generation().0 > NUMBER_MAX {
            return self.note_malformed("its generation is one that no partition reaches");
        }
        self.end_turn_of_round();
        if self.adopts(&message) && self.tickets.promises() >= PROMISES_MAX {
            return; // the disk is far behind, and ignoring yet another generation is harmless
        }
        if self.is_jump(clock, message.generation()) {
            return self.refuse_jump(clock, from, &message, effects);
        }
        match message {
            Message::Free(Free::PreVote { generation, last }) => {
                self.on_pre_vote(clock, from, generation, last, effects);
            }
            Message::Free(Free::PreVoteReply { generation, granted }) => {
                self.on_pre_vote_reply(clock, from.node, generation, granted, effects);
            }
            Message::Asserting(Asserting::Vote { generation, last, handed_over }) => {
                self.on_vote(clock, from, generation, last, handed_over, effects);
            }
            Message::Asserting(Asserting::VoteReply { generation, granted, wall }) => {
                self.on_vote_reply(clock, from.node, generation, granted, wall, effects);
            }
            Message::Free(Free::Append(append)) => self.on_append(clock, from, &append, entries, effects),
            Message::Free(Free::Base { generation, round }) => {
                self.on_base(clock, from, generation, round, entries.base, effects);
            }
            Message::Free(Free::Heartbeat { generation, high_water, round }) => {
                self.on_heartbeat(clock, from, generation, high_water, round, effects);
            }
            Message::Free(Free::HandOver { generation, transfer }) => {
                self.on_hand_over(clock, from, generation, transfer, effects);
            }
            Message::Free(Free::HandOverRefused { generation, transfer }) => {
                self.on_hand_over_refused(from.node, generation, transfer, effects);
            }
            Message::Free(Free::Lost { generation, confirmed }) => {
                self.on_lost(from.node, generation, confirmed, effects);
            }
            Message::Free(Free::Removed { by }) => self.on_removed(clock, from, by, effects),
            Message::Free(Free::ReadIndex { life, number }) => {
                self.on_read_index(clock, from, (life, number), effects);
            }
            Message::Free(Free::ReadIndexReply { generation, life, number, index }) => {
                self.on_read_index_reply(clock, from, (life, number), (generation, index), effects);
            }
            Message::Asserting(reply) => self.on_reply(clock, from.node, reply, effects),
        }
    }

    /// Handles the WAL's report that `ticket` and all earlier tickets are durable.
    pub fn durable(&mut self, clock: Clock, ticket: Ticket, effects: &mut Effects) {
        self.tickets.report(ticket);
        self.settle_marks();
        self.settle_base(effects);
        self.repairs_durable(ticket);
        self.end_turn_of_round();
        match &self.state {
            State::Candidate { ticket, .. } if self.tickets.is_durable(*ticket) => {
                self.count_vote(clock, self.config.node, None, effects);
            }
            State::GoesOnAlone(ticket, kept) if self.tickets.is_durable(*ticket) => {
                self.lead_alone(clock, &kept.clone(), effects)
            }
            State::Leader(_) => {
                self.advance(clock, effects);
                self.go_on_transferring(clock, effects);
            }
            _ => {}
        }
    }

    /// Runs the timers. Call it at [`Self::deadline`]; calls at other times are harmless.
    pub fn tick(&mut self, clock: Clock, effects: &mut Effects) {
        self.end_vouching(clock);
        if matches!(self.state, State::Leader(_)) {
            self.go_on_transferring(clock, effects);
            self.lead_on(clock, effects);
        } else if !self.removed && !self.is_vouched() && clock.now >= self.election_deadline {
            self.campaign(clock, effects);
        }
    }

    /// Returns the time at which [`Self::tick`] is next due.
    pub fn deadline(&self) -> Monotonic {
        match &self.state {
            // A sole member sends no heartbeats, and learns of damage without a tick.
            State::Leader(_) if self.membership.peers().is_empty() => Monotonic(u64::MAX),
            State::Leader(leader) if self.is_quiet() => self.quiet_until(leader),
            State::Leader(leader) => leader.heartbeat_deadline.min(self.transfer_deadline()),
            _ if self.removed => Monotonic(u64::MAX),
            _ if self.is_vouched() => self.vouched_until().min(self.question_deadline()),
            _ => self.election_deadline.min(self.question_deadline()),
        }
    }

    /// Records that the process was paused, so that the peers are not blamed for the silence. A second pause is not
    /// excused unless they were heard in between. Otherwise a process that is paused repeatedly would never notice that
    /// they are gone.
    pub fn paused(&mut self, clock: Clock) {
        if let State::Leader(leader) = &mut self.state {
            leader.paused = Some(clock.now);
        } else if !self.is_alone()
            && !self.is_vouched()
            && self.excused.is_none_or(|before| self.heard.is_some_and(|heard| heard >= before))
        {
            self.excused = Some(clock.now);
            self.await_leader(clock);
        }
    }

    /// Records the state of the WAL's disk. If it has changed, call this before a message or a tick.
    pub fn note_disk(&mut self, disk: Disk) {
        self.disk = disk;
    }

    /// Whether the message would make this replica adopt a higher generation.
    fn adopts(&self, message: &Message) -> bool {
        message.generation() > self.generation
            && !matches!(
                message,
                Message::Free(
                    Free::PreVote { .. }
                        | Free::PreVoteReply { granted: true, .. }
                        | Free::HandOver { .. }
                        | Free::Removed { .. }
                        | Free::HandOverRefused { .. }
                        | Free::ReadIndex { .. }
                        | Free::ReadIndexReply { .. }
                )
            )
    }

    /// The members but this node.
    pub fn peers(&self) -> &[NodeId] {
        self.membership.peers()
    }

    /// The voters; in a joint configuration the incoming ones.
    pub fn voters(&self) -> &[NodeId] {
        self.membership.configuration().voters()
    }

    /// Its role now.
    pub fn role(&self) -> Role {
        match self.state {
            State::Follower => Role::Follower,
            State::PreCandidate(_) | State::Candidate { .. } | State::GoesOnAlone(..) => Role::Candidate,
            State::Leader(_) => Role::Leader,
        }
    }

    /// Whether it leads.
    pub fn is_leader(&self) -> bool {
        matches!(self.state, State::Leader(_))
    }

    /// Returns the time at which this replica became leader, if it leads.
    pub fn leading_since(&self) -> Option<Monotonic> {
        match &self.state {
            State::Leader(leader) => Some(leader.since),
            _ => None,
        }
    }

    /// The leader of the current generation, as far as known; this node if it leads.
    pub fn leader(&self) -> Option<NodeId> {
        self.leader
    }

    /// The newest generation adopted.
    pub fn generation(&self) -> Generation {
        self.generation
    }

    /// The newest generation whose hard state is durable here.
    pub fn generation_promised(&self) -> Generation {
        self.tickets.generation()
    }

    /// The vote given in the current generation.
    pub fn vote(&self) -> Option<NodeId> {
        self.vote
    }

    /// The log's last entry.
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// Returns the highest token of a resource in the log, or 0 if there is none.
    pub fn newest_token(&self, resource: tidelog_types::ResourceId) -> u64 {
        self.sessions.newest_token(resource)
    }

    /// Returns the generation of the entry at `index`, or `None` if that entry is neither kept nor the log's base.
    pub fn generation_at(&self, index: Index) -> Option<Generation> {
        self.log.generation_at(index)
    }

    /// The number of sessions in the session table.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Whether it is known to be the only member. A later configuration whose entry is damaged may name others.
    pub fn is_alone(&self) -> bool {
        self.membership.is_alone() && !self.configurations.is_uncertain()
    }

    /// Restarts the election timer. The wait is a fifth as long if the last leader is known to be gone.
    fn await_leader(&mut self, clock: Clock) {
        let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX / 2);
        let timeout = if self.hasty > 0 { timeout / HASTE } else { timeout };
        let jitter = self.random.next_u64() % timeout.max(1);
        self.election_wait = Duration::from_nanos(timeout.saturating_add(jitter));
        self.election_deadline = clock.now.after(self.election_wait);
    }

    /// Emits a log step. Its ticket stands for the current end of the log and the current generation.
    fn order(&mut self, kind: LogOpKind, effects: &mut Effects) -> Ticket {
        let ticket = self.tickets.issue(self.log.last().index, self.generation);
        effects.append.push(LogOp { ticket, kind });
        ticket
    }

    /// Adopts `generation` and `vote` as the hard state. It is durable before any message asserts it (invariants 1, 2,
    /// 9).
    fn promise(&mut self, clock: Clock, generation: Generation, vote: Option<NodeId>, effects: &mut Effects) {
        // The wait for a recovery carries over into later hard states.
        let vote = vote.or(self.awaits_recovery().then_some(NodeId::NOBODY));
        if generation > self.generation {
            self.step_down(clock, effects);
            self.verified = Index::ZERO;
            (self.leader, self.successor) = (None, None);
            effects.role_changed = true;
        } else {
            assert!(generation == self.generation, "a generation never goes back");
            assert!(self.vote.is_none() && vote.is_some(), "a vote once given is not given again");
        }
        self.generation = generation;
        self.vote = vote;
        self.promised = self.order(LogOpKind::Promise { generation, vote }, effects);
    }

    /// Becomes a follower without a leader, in the same generation. Requests that wait here are answered.
    fn step_down(&mut self, clock: Clock, effects: &mut Effects) {
        self.keep_freshness(clock);
        match core::mem::replace(&mut self.state, State::Follower) {
            State::Follower => return,
            State::Leader(mut leader) => {
                leader.reads.refuse_all(effects);
                leader.refusals.refuse_all(effects);
                self.remember_confirmed(&leader);
                effects.deposed = Some(self.generation);
                self.leader = None;
                self.await_leader(clock);
            }
            State::PreCandidate(_) | State::Candidate { .. } | State::GoesOnAlone(..) => {}
        }
        effects.role_changed = true;
    }

    /// Queues a message that asserts the current generation and whatever else `ticket` makes durable.
    fn assert_to(&mut self, to: Member, ticket: Ticket, message: Asserting, effects: &mut Effects) {
        let ticket = ticket.max(self.promised);
        let ticket = if self.tickets.is_durable(ticket) { Ticket(0) } else { ticket };
        effects.send_when_durable.push((ticket, Outgoing { to, message }));
    }
}
