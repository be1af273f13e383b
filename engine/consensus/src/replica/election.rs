//! Elections: pre-votes and votes.
//!
//! A replica whose election time-out has passed first asks whether it would be elected (pre-vote). This changes no hard
//! state, so a partitioned node does not disturb the others when it returns. Only then does the replica persist a new
//! generation with its own vote. It asks for votes once that is durable.
//!
//! A replica votes once per generation, for a log at least as up to date as its own. It does not vote within an
//! election time-out of hearing a leader or of its own start, or while a [lease promise](super::lease) lasts, unless
//! the leader has transferred leadership to the candidate. This module does not know how logs are reconciled
//! afterwards.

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

/// The number of campaigns with a shortened wait after a leader's process has ended.
const HASTY_CAMPAIGNS: u32 = 5;
/// After its lease promise ends, a replica campaigns within the election time-out divided by this.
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
    /// Records that this node has itself seen the process of `node` end. If `node` was the leader, this replica stops
    /// withholding its vote, and campaigns `within` the given time unless another replica is faster.
    pub fn process_ended(&mut self, clock: Clock, node: NodeId, within: Duration) {
        if self.leader != Some(node) || self.removed {
            return;
        }
        (self.heard, self.vouched) = (None, None);
        self.hasty = HASTY_CAMPAIGNS;
        let jitter = self.random.next_u64() % within.as_nanos().clamp(1, 1 << 40) as u64;
        self.election_deadline = self.election_deadline.min(clock.now.after(Duration::from_nanos(jitter)));
    }

    /// Whether a tick now would start a campaign.
    pub fn wants_to_campaign(&self, now: Monotonic) -> bool {
        let waits = !self.is_leader() && !self.removed && !self.is_vouched();
        waits && !self.is_alone() && now >= self.election_deadline
    }

    /// Postpones the campaign by `wait`, because too many other replicas are campaigning.
    pub fn postpone_campaign(&mut self, now: Monotonic, wait: Duration) {
        self.leaderless_since = self.leaderless_since.min(now);
        self.election_deadline = now.after(wait);
    }

    /// Starts a campaign, after no leader was heard for the whole election wait.
    pub(super) fn campaign(&mut self, clock: Clock, effects: &mut Effects) {
        self.leaderless_since = self.leaderless_since.min(clock.now);
        if clock.now < self.pledged {
            let timeout = u64::try_from(self.config.election_timeout.as_nanos()).unwrap_or(u64::MAX);
            let jitter = self.random.next_u64() % (timeout / PLEDGE_JITTER).max(1);
            self.election_deadline = self.pledged.after(Duration::from_nanos(jitter));
            tidelog_types::Branch::CampaignAwaitsPledge.mark();
            return;
        }
        self.successor = None; // the transfer's target has had its chance
        self.dismissals.expire(clock.now, self.config.election_timeout);
        if self.generation.0 >= NUMBER_MAX {
            return self.await_leader(clock);
        }
        if self.barred {
            return self.await_leader(clock);
        }
        if !self.may_stand() {
            self.ask_pre_votes(effects); // it may have been removed, and no member knows that it still exists
            return self.await_leader(clock);
        }
        if self.disk.health == Health::Stalled && !self.is_alone() {
            return self.await_leader(clock); // it could not persist its hard state
        }
        // Undamaged replicas campaign first, because they can lead at once. Replicas with a steady disk also go before
        // those whose disk is likely to stall again.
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
            // The previous hard state is not durable yet. Another one would only queue behind it.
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
            return; // it is no candidate; it asks only to learn whether it was removed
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

    /// Asks the voters for pre-votes, and after a failed attempt the learners too. A partition that lost its quorum may
    /// have been recovered on a learner, which is then the only node that can report this replica's removal.
    pub(super) fn ask_pre_votes(&self, effects: &mut Effects) {
        let message = Free::PreVote { generation: self.generation.next(), last: self.log.last() };
        let again = matches!(self.state, State::PreCandidate(_)) || !self.stands();
        let asked = self.membership.members().filter(|to| again || self.configuration().is_voter(to.node));
        effects.send_now.extend(asked.map(|to| Outgoing { to, message: message.clone() }));
    }

    /// Persists the next generation and asks for votes, after a won pre-vote or a leadership transfer.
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

    /// Whether this replica must withhold its vote, because a leader known now or before the restart may be alive.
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
        // A refusal carries only the durable generation, so that it may be sent at once.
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
            // This replica is behind. Its next campaign must use a generation that is new to the others.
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
        // Every leader that this node has heard, even before a restart, led the generation before the requested one or
        // an earlier one. The newest of them has transferred its leadership.
        let handed_over = handed_over && generation > self.generation;
        let granted = if generation < self.generation {
            false
        } else if self.abstains(clock) && !handed_over {
            return; // the generation is not adopted either, so the live leader is not disturbed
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
                self.hasty = 0; // the candidate gets a full election wait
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

    /// Counts a vote that is durable at its voter. A majority elects this replica.
    pub(super) fn count_vote(
        &mut self,
        clock: Clock,
        node: NodeId,
        witness: Option<Witness>,
        effects: &mut Effects,
    ) {
        let State::Candidate { votes, ticket, .. } = &mut self.state else { return };
        votes.grant(node, witness);
        // The own hard state must be durable too, because a leader asserts its generation at once.
        if self.tickets.is_durable(*ticket) && self.membership.configuration().is_won(|node| votes.has(node))
        {
            self.elected(clock, effects);
        }
    }
}
