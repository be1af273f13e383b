//! Elections: pre-votes, promises and votes.
//!
//! A replica that heard no leader for its wait first asks whether it would be elected (pre-vote): nothing is
//! promised, so a node that was cut off does not disturb the others when it returns. Only then does it
//! promise a new generation with its own vote in it, and asks for the others' votes once that is durable. A
//! vote goes to a log at least as long as one's own, once a generation, and not while a leader was heard
//! within the election time-out, nor within one time-out after a start, nor while a [pledge](super::lease) lasts,
//! unless that leader has handed over to the candidate. Elections do not know how logs are brought in line afterwards.

use super::replicated_time::Witness;
use super::{Replica, State};
use crate::codec::NUMBER_MAX;
use crate::disk::Health;
use crate::effects::{Effects, Outgoing};
use crate::membership::Member;
use crate::message::{Asserting, Free};
use core::time::Duration;
use rand_xoshiro::rand_core::RngCore;
use tidelog_types::{Clock, Generation, Monotonic, NodeId, Position, Ticket, WallMs};

/// Campaigns with a short wait between them, after a leader's process has ended.
const HASTY_CAMPAIGNS: u32 = 5;
/// Replicas whose pledges have ended stand within one part in so many of an election time-out.
const PLEDGE_JITTER: u64 = 10;

/// The voters that granted, with their wall clocks.
#[derive(Clone, Debug, Default)]
pub(super) struct Votes {
    granted: Vec<(NodeId, Option<Witness>)>,
}

impl Votes {
    /// Counts a vote once.
    fn grant(&mut self, node: NodeId, witness: Option<Witness>) {
        if !self.has(node) {
            self.granted.push((node, witness));
        }
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.granted.iter().any(|(voter, _)| *voter == node)
    }

    /// The wall clock of `node`, as it came with its vote.
    pub(super) fn witness(&self, node: NodeId) -> Option<Witness> {
        self.granted.iter().find(|(voter, _)| *voter == node).and_then(|(_, witness)| *witness)
    }
}

impl Replica {
    /// The process of `node` has ended, as this node has seen itself. If it led, its leadership is over: this
    /// replica keeps its vote for it no longer, and stands `within` this time if nobody else does before.
    pub fn process_ended(&mut self, clock: Clock, node: NodeId, within: Duration) {
        if self.leader != Some(node) || self.removed {
            return;
        }
        (self.heard, self.vouched) = (None, None);
        self.hasty = HASTY_CAMPAIGNS;
        let jitter = self.random.next_u64() % within.as_nanos().clamp(1, 1 << 40) as u64;
        self.election_deadline = self.election_deadline.min(clock.now.after(Duration::from_nanos(jitter)));
    }

    /// Whether a tick would have it ask for votes.
    pub fn wants_to_campaign(&self, now: Monotonic) -> bool {
        let waits = !self.is_leader() && !self.removed && !self.is_vouched();
        waits && !self.is_alone() && now >= self.election_deadline
    }

    /// Too many others ask for votes now: it does so after `wait`.
    pub fn postpone_campaign(&mut self, now: Monotonic, wait: Duration) {
        self.leaderless_since = self.leaderless_since.min(now);
        self.election_deadline = now.after(wait);
    }

    /// No leader was heard for the whole wait.
    pub(super) fn campaign(&mut self, clock: Clock, effects: &mut Effects) {
        self.leaderless_since = self.leaderless_since.min(clock.now);
        if clock.now < self.pledged {
            let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX);
            let jitter = self.random.next_u64() % (timeout / PLEDGE_JITTER).max(1);
            self.election_deadline = self.pledged.after(Duration::from_nanos(jitter));
            tidelog_types::Branch::CampaignAwaitsPledge.mark();
            return;
        }
        self.successor = None; // it had its time
        self.dismissals.expire(clock.now, self.config.election_timeout);
        if self.generation.0 >= NUMBER_MAX {
            return self.await_leader(clock);
        }
        if self.barred {
            return self.await_leader(clock);
        }
        if !self.may_stand() {
            self.ask_pre_votes(effects); // the partition may not have it any more, and nobody knows that it is here
            return self.await_leader(clock);
        }
        if self.disk.health == Health::Stalled && !self.is_alone() {
            return self.await_leader(clock); // it could not even promise
        }
        // Replicas without damage stand first: they lead at once. And those with a steady disk, before one
        // that is likely to stall again.
        let timeout = self.config.election_timeout;
        let late = !self.damage.is_empty() || self.disk.health == Health::Behind;
        if late && self.election_wait < timeout * 2 {
            self.election_wait += timeout;
            self.election_deadline = clock.now.after(timeout);
            return;
        }
        if !self.is_alone() {
            self.await_leader(clock);
            self.hasty = self.hasty.saturating_sub(1);
        }
        match &self.state {
            // The own disk has not even taken the promise: another one would only queue behind it.
            State::Candidate { ticket, .. } | State::GoesOnAlone(ticket, _)
                if !self.tickets.is_durable(*ticket) =>
            {
                return;
            }
            _ if self.is_alone() => return self.stand(clock, false, effects),
            _ => {}
        }
        self.ask_pre_votes(effects);
        if !self.stands() {
            return; // it does not stand: it asks so that it is told if the partition does not have it any more
        }
        let mut votes = Votes::default();
        votes.grant(self.config.node, None);
        let won = self.membership.configuration().is_won(|node| votes.has(node));
        self.state = State::PreCandidate(votes);
        self.leader = None;
        effects.role_changed = true;
        if won {
            self.stand(clock, false, effects); // the others are learners
        }
    }

    /// Asks the voters, and after a first time in vain the learners too: a partition that has lost its majority may go
    /// on with one of those, and then nobody else can say that this replica is no member any more.
    pub(super) fn ask_pre_votes(&self, effects: &mut Effects) {
        let message = Free::PreVote { generation: self.generation.next(), last: self.log.last() };
        let again = matches!(self.state, State::PreCandidate(_)) || !self.stands();
        let asked = self.membership.members().filter(|to| again || self.configuration().is_voter(to.node));
        effects.send_now.extend(asked.map(|to| Outgoing { to, message: message.clone() }));
    }

    /// A quorum would vote for it, or the leader hands over to it: promises the next generation and asks for
    /// the votes.
    pub(super) fn stand(&mut self, clock: Clock, handed_over: bool, effects: &mut Effects) {
        self.promise(clock, self.generation.next(), Some(self.config.node), effects);
        let ticket = self.promised;
        self.successor = handed_over.then_some(self.config.node);
        self.state = State::Candidate { votes: Votes::default(), ticket, deciding: None };
        effects.role_changed = true;
        if self.is_alone() {
            self.election_deadline = clock.now.after(self.config.election_timeout);
        } else {
            self.await_leader(clock);
        }
        let message = Asserting::Vote { generation: self.generation, last: self.log.last(), handed_over };
        for to in self.membership.electors().collect::<Vec<_>>() {
            self.assert_to(to, ticket, message.clone(), effects);
        }
    }

    /// Whether it must not help another to lead: a leader may live, here or as this node's last life knew it.
    fn abstains(&self, clock: Clock) -> bool {
        let silent_until = self.silent_until.max(self.pledged);
        self.barred || self.is_leader() || clock.now < silent_until || self.is_led(clock)
    }

    pub(super) fn on_pre_vote(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        last: Position,
        effects: &mut Effects,
    ) {
        if let Some(by) = self.removal_of(from) {
            return effects.send_now.push(Outgoing { to: from, message: Free::Removed { by } });
        }
        self.note_candidate(clock, from.node, generation);
        let granted = generation > self.generation
            && last >= self.log.last()
            && !self.abstains(clock)
            && self.disk.health != Health::Stalled;
        // A refusal tells only what is durable, so that it may leave at once.
        let generation = if granted { generation } else { self.tickets.generation() };
        let message = Free::PreVoteReply { generation, granted };
        effects.send_now.push(Outgoing { to: from, message });
    }

    pub(super) fn on_pre_vote_reply(
        &mut self,
        clock: Clock,
        from: NodeId,
        generation: Generation,
        granted: bool,
        effects: &mut Effects,
    ) {
        let State::PreCandidate(votes) = &mut self.state else { return };
        if granted && generation == self.generation.next() {
            votes.grant(from, None);
            if self.membership.configuration().is_won(|node| votes.has(node)) {
                self.stand(clock, false, effects);
            }
        } else if !granted && generation > self.generation {
            // Behind the others: the next campaign must ask for a generation that is new to them.
            self.promise(clock, generation, None, effects);
        }
    }

    pub(super) fn on_vote(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        last: Position,
        handed_over: bool,
        effects: &mut Effects,
    ) {
        if let Some(by) = self.removal_of(from) {
            return effects.send_now.push(Outgoing { to: from, message: Free::Removed { by } });
        }
        self.note_candidate(clock, from.node, generation);
        // Any leader that this node has heard, in this life or the last, led the generation before the one
        // asked for, or an earlier one: the former has handed over.
        let handed_over = handed_over && generation > self.generation;
        let granted = if generation < self.generation {
            false
        } else if self.abstains(clock) && !handed_over {
            return; // not even the generation is adopted: the leader that lives is not disturbed
        } else {
            let free = generation > self.generation || self.vote.is_none() || self.vote == Some(from.node);
            let granted = free && last >= self.log.last();
            if generation > self.generation || (granted && self.vote.is_none()) {
                self.promise(clock, generation, granted.then_some(from.node), effects);
            }
            if handed_over {
                self.heard = None;
            }
            if granted {
                self.hasty = 0; // the candidate has a whole wait to be heard
                self.step_down(clock, effects);
                self.await_leader(clock);
                if handed_over {
                    self.successor = Some(from.node);
                }
            }
            granted
        };
        let message = Asserting::VoteReply { generation: self.generation, granted, wall: clock.wall };
        self.assert_to(from, Ticket(0), message, effects);
    }

    pub(super) fn on_vote_reply(
        &mut self,
        clock: Clock,
        from: NodeId,
        generation: Generation,
        granted: bool,
        wall: WallMs,
        effects: &mut Effects,
    ) {
        if !matches!(self.state, State::Candidate { .. }) {
            return;
        }
        if generation > self.generation {
            self.promise(clock, generation, None, effects);
        } else if generation == self.generation && granted {
            self.count_vote(clock, from, Some(Witness::new(wall, clock.now)), effects);
        }
    }

    /// Counts a vote that is durable at its voter. With a majority it is elected.
    pub(super) fn count_vote(
        &mut self,
        clock: Clock,
        node: NodeId,
        witness: Option<Witness>,
        effects: &mut Effects,
    ) {
        let State::Candidate { votes, ticket, .. } = &mut self.state else { return };
        votes.grant(node, witness);
        // Its own promise must be among what is durable: a leader speaks for its generation at once.
        if self.tickets.is_durable(*ticket) && self.membership.configuration().is_won(|node| votes.has(node))
        {
            self.elected(clock, effects);
        }
    }
}
