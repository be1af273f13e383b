//! One replica of one partition: its state, and the way in for every input.
//!
//! Inputs are messages, completions of the log, proposals, read requests and time; effects come out as data.
//! The replica keeps the protocol (`docs/protocol.md`) in whatever order inputs come, as long as the shard
//! keeps its side: log steps are made durable in order and reported by ticket, asserting messages wait for
//! theirs, and after a restart [`Restored`] holds everything that was reported durable. It does not know the
//! entries' bytes, files, sockets or clocks. Peers' messages are not trusted: one that no correct peer sends
//! is dropped and counted. A broken promise of our own stops the process by an assertion.
//!
//! This file has the state and what all roles share: promises, tickets, the wait for a leader. The files
//! beside it have one part each; the crate's head says which.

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

/// Most promises that wait for the disk at once. On a disk that hangs, each generation that the others come
/// to would add one.
const PROMISES_MAX: usize = 8;
/// The usual wait is divided by this for them.
const HASTE: u64 = 5;
/// A time that does not come.
const NEVER: Monotonic = Monotonic(u64::MAX);

/// The role of a replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Role {
    /// Follows a leader, or waits for one.
    Follower,
    /// Asks for votes, or whether it would get them.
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
    /// Asking whether a campaign would succeed; nothing is promised yet.
    PreCandidate(Votes),
    /// Campaigning in its own generation; its own vote counts once the ticket is durable. Deciding: elected
    /// already.
    Candidate {
        votes: Votes,
        ticket: Ticket,
        deciding: Option<Box<Deciding>>,
    },
    /// The majority is lost: leads alone once the ticket of its promise is durable. These nodes stay, as learners.
    GoesOnAlone(Ticket, Vec<NodeId>),
    Leader(Box<Leader>),
}

/// One replica of one partition.
#[derive(Clone, Debug)]
pub struct Replica {
    config: Arc<Settings>,
    partition: PartitionId,
    /// Follows from `configurations`: the newest, by which this replica counts.
    membership: Arc<Membership>,
    /// The configurations that entries of `log` made, ...
    configurations: Configurations,
    /// ... and the one before them, with which the partition was formed.
    formed: Arc<Configuration>,
    /// The partition does not have this replica any more.
    removed: bool,
    /// Nodes that say so, while too few do.
    dismissals: Rare<Dismissals>,
    /// Former members to be told that they are none ...
    reminds: Rare<Vec<Member>>,
    /// ... and the configuration whose former members this follower has told.
    reminded: Position,

    /// Never falls; above [`Tickets::generation`] while its promise is on the way to the disk.
    generation: Generation,
    /// Given in `generation`; once given it stays.
    vote: Option<NodeId>,
    /// Ticket of the newest promise: what asserts `generation` waits at least for it.
    promised: Ticket,
    log: Log,
    sessions: Sessions,
    /// Damaged entries of `log`.
    damage: Rare<Damage>,
    tickets: Tickets,
    /// Log starts that entries of the log ask for.
    log_starts: LogStarts,
    /// How old and how large the log is.
    log_size: LogSize,
    /// The last entry that a durable snapshot of this node covers.
    snapshot: Position,
    /// Marks on their way to the disk.
    ordered: Rare<Ordered>,
    /// The log begins behind a base that is not durable yet.
    beginning: Option<Box<Beginning>>,
    /// The partition has a state machine here, which needs every entry or a snapshot.
    applies: bool,
    /// At or above the stamp of every entry that was ever in this log.
    stamp: ReplicatedMs,
    /// `high_water <= log.last()`; never falls within a process life.
    high_water: Index,
    /// Last index known to be the same at the leader of `generation`; 0 until it said so.
    verified: Index,

    /// The leader of `generation`, if known.
    leader: Option<NodeId>,
    /// While no leader of `generation` is known: the candidate to which the last leader has handed over.
    successor: Option<NodeId>,
    /// When a leader was heard last. While that is recent, no other gets this node's vote.
    heard: Option<Monotonic>,
    /// Since when it has looked for a leader in vain; [`NEVER`] while it has one.
    leaderless_since: Monotonic,
    /// The leader whose shard vouches for it: see [`beats`].
    vouched: Option<NodeId>,
    /// Number of the shard's next beat.
    next_beat: u64,
    /// The leader was heard over the present channel to its node.
    present: bool,
    /// The last generation whose leader said that it leads no more.
    ended: Generation,
    /// No votes before this: the previous life may have heard a leader just before its end.
    silent_until: Monotonic,
    /// It helps to elect nobody before this, itself included: see [`lease`].
    pledged: Monotonic,
    election_deadline: Monotonic,
    /// This wait's length, drawn from [1, 2) election time-outs.
    election_wait: Duration,
    random: SplitMix64,
    /// Campaigns that still have a short wait between them, because the leader's process has ended.
    hasty: u32,
    /// The disk under its log, as its shard saw it last.
    disk: Disk,
    /// The last pause for which a new wait was begun ended here.
    excused: Option<Monotonic>,
    state: State,
    incidents: Rare<Incidents>,
    /// Generations rise by no more than a bound ([`generation_step`]) above this in an election time-out.
    step: Step,
    /// The last committed entry that each peer had confirmed to earlier leaderships of this process.
    confirmed: Option<Box<PerNode<Index>>>,
    /// This node lost entries that it had confirmed: see [`amnesia`].
    barred: bool,
    /// Reads that wait for the leader's word.
    follower_reads: Rare<FollowerReads>,
    /// The name of this replica's life, in its questions to leaders.
    life: u64,
}

impl Replica {
    /// A replica with the state found in its log. It starts as a follower whatever it was before.
    ///
    /// # Panics
    /// If the configuration is not valid or the log was not: both are checked by whoever read them
    /// ([`Restored::check`]).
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
            replica.await_leader(clock); // otherwise it has nobody to wait for
        }
        if replica.is_alone() && !replica.damage.is_empty() {
            replica.high_water = replica.committed_alone();
        }
        replica
    }

    /// A message of another replica to this one, and the entries that came with it.
    ///
    /// A replica hears every node of its cluster: its own configuration may be so old that the others have
    /// all left since. Only what counts for a majority must come from a member. Messages to another replica
    /// of this node ([`Replica::member`]) are not for this one, and must not be given to it.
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
            return; // its disk is far behind: nothing is lost by not hearing of yet another generation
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

    /// The log reports that `ticket`, and every ticket before it, is durable.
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

    /// Time passed. Wanted at [`Self::deadline`]; harmless at other times.
    pub fn tick(&mut self, clock: Clock, effects: &mut Effects) {
        self.end_vouching(clock);
        if matches!(self.state, State::Leader(_)) {
            self.go_on_transferring(clock, effects);
            self.lead_on(clock, effects);
        } else if !self.removed && !self.is_vouched() && clock.now >= self.election_deadline {
            self.campaign(clock, effects);
        }
    }

    /// When [`Self::tick`] is wanted next.
    pub fn deadline(&self) -> Monotonic {
        match &self.state {
            // A single voter has nobody to beat for; of its damage it learns otherwise.
            State::Leader(_) if self.membership.peers().is_empty() => Monotonic(u64::MAX),
            State::Leader(leader) if self.is_quiet() => self.quiet_until(leader),
            State::Leader(leader) => leader.heartbeat_deadline.min(self.transfer_deadline()),
            _ if self.removed => Monotonic(u64::MAX),
            _ if self.is_vouched() => self.vouched_until().min(self.question_deadline()),
            _ => self.election_deadline.min(self.question_deadline()),
        }
    }

    /// The process did not run for a while: the peers are not blamed for that silence. Not twice in a row, if
    /// nothing was heard of them in between: a process that is paused all the time would never notice that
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

    /// How the disk under its log is doing. To be told before a message or a tick, as far as it has changed.
    pub fn note_disk(&mut self, disk: Disk) {
        self.disk = disk;
    }

    /// Whether the message would make this replica promise another generation.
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

    /// Since when it leads.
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

    /// The newest generation whose promise is durable here.
    pub fn generation_promised(&self) -> Generation {
        self.tickets.generation()
    }

    /// The vote given in that generation.
    pub fn vote(&self) -> Option<NodeId> {
        self.vote
    }

    /// The log's last entry.
    pub fn last(&self) -> Position {
        self.log.last()
    }

    /// The highest token of a resource in the log; 0: there is none.
    pub fn newest_token(&self, resource: tidelog_types::ResourceId) -> u64 {
        self.sessions.newest_token(resource)
    }

    /// The generation of the entry at `index`, or of the one before the first that is kept; none elsewhere.
    pub fn generation_at(&self, index: Index) -> Option<Generation> {
        self.log.generation_at(index)
    }

    /// How many sessions the log has opened.
    pub fn sessions(&self) -> usize {
        self.sessions.len()
    }

    /// Whether it is known to be the only member. A later configuration whose entry is damaged may name others.
    pub fn is_alone(&self) -> bool {
        self.membership.is_alone() && !self.configurations.is_uncertain()
    }

    /// Gives a leader a whole wait to be heard: a fifth of one if the last leader is known to be gone.
    fn await_leader(&mut self, clock: Clock) {
        let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX / 2);
        let timeout = if self.hasty > 0 { timeout / HASTE } else { timeout };
        let jitter = self.random.next_u64() % timeout.max(1);
        self.election_wait = Duration::from_nanos(timeout.saturating_add(jitter));
        self.election_deadline = clock.now.after(self.election_wait);
    }

    /// Asks the log for a durable step that leaves it as it is now.
    fn order(&mut self, kind: LogOpKind, effects: &mut Effects) -> Ticket {
        let ticket = self.tickets.issue(self.log.last().index, self.generation);
        effects.append.push(LogOp { ticket, kind });
        ticket
    }

    /// Adopts `generation` with `vote`, durably before anything that asserts it (invariants 1, 2, 9).
    fn promise(&mut self, clock: Clock, generation: Generation, vote: Option<NodeId>, effects: &mut Effects) {
        // The wait for a recovery outlasts the promise with which it began.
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
