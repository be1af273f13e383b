//! Elections: pre-votes and votes.
//!
//! A replica whose election time-out has passed first asks whether it would be elected (pre-vote). This changes no hard
//! state, so a partitioned node does not disturb the others when it returns. Only then does the replica persist a new
//! generation with its own vote. It asks for votes once that is durable.
//!
//! A replica votes once per generation, for a log at least as up to date as its own. It does not vote within an
//! election time-out of hearing a leader or of its own start, or while a [lease promise](super::shard_heartbeats) lasts, unless
//! the leader has transferred leadership to the candidate. This module does not know how logs are reconciled
//! afterwards.

use super::replicated_time::ClockReport;
use super::{Replica, RoleState};
use crate::codec::NUMBER_MAX;
use crate::disk::DiskHealth;
use crate::effects::{Effects, Outgoing, TroubleEvent};
use crate::membership::Member;
use crate::message::{AssertingMessage, FreeMessage, Message};
use tidelog_types::memory::LazyBox;
use tidelog_types::{Clock, Generation, NodeId, Position, Ticket, WallMs};

/// The voters that granted, with their wall clocks.
#[derive(Clone, Debug, Default)]
pub(super) struct Votes {
    granted: LazyBox<Vec<(NodeId, Option<ClockReport>)>>,
}

impl Votes {
    /// Counts a vote once.
    fn grant(&mut self, node: NodeId, witness: Option<ClockReport>) {
        if !self.has(node) {
            self.granted.push((node, witness));
        }
    }

    pub(super) fn has(&self, node: NodeId) -> bool {
        self.granted.iter().any(|(voter, _)| *voter == node)
    }

    /// The wall clock of `node`, as it came with its vote.
    pub(super) fn clock_report(&self, node: NodeId) -> Option<ClockReport> {
        self.granted.iter().find(|(voter, _)| *voter == node).and_then(|(_, witness)| *witness)
    }
}

impl Replica {
    /// Campaigns without waiting for an election time-out, if the partition has never had an election. The first initial
    /// voter of a created partition does this.
    pub(super) fn campaign_now(&mut self, clock: Clock, effects: &mut Effects) {
        if self.generation == Generation::ZERO && !self.removed {
            self.campaign(clock, effects);
        }
    }

    /// Starts a campaign, after no leader was heard for the whole election wait.
    pub(super) fn campaign(&mut self, clock: Clock, effects: &mut Effects) {
        let timeout = self.config.election_timeout;
        self.contact.time_out(clock.now);
        if clock.now < self.contact.promised_until() {
            self.timer.expire_after_lease(self.contact.promised_until(), timeout);
            tidelog_types::Branch::CampaignAwaitsLeasePromise.mark();
            return;
        }
        self.contact.set_successor(None); // the transfer's target has had its chance
        self.expire_dismissals(clock.now);
        if self.generation.0 >= NUMBER_MAX {
            return self.await_leader(clock);
        }
        if self.excluded {
            return self.await_leader(clock);
        }
        if !self.is_electable() {
            self.ask_pre_votes(effects); // it may have been removed, and no member knows that it still exists
            return self.await_leader(clock);
        }
        if self.environment.disk.health == DiskHealth::Stalled && !self.is_alone() {
            return self.await_leader(clock); // it could not persist its hard state
        }
        // Undamaged replicas campaign first, because they can lead at once. Replicas with a steady disk also go before
        // those whose disk is likely to stall again.
        let late =
            self.log.is_damaged() && !self.is_alone() || self.environment.disk.health == DiskHealth::Behind;
        if late && self.timer.defer_campaign(clock.now, timeout) {
            return;
        }
        if self.is_alone() {
            self.timer.expire_at(clock.now.after(timeout));
        } else {
            self.timer.begin_campaign(clock.now, timeout);
        }
        match &self.state {
            // The previous hard state is not durable yet. Another one would only queue behind it.
            RoleState::Candidate { ticket, .. } | RoleState::Recovering(ticket, _)
                if !self.tickets.is_durable(*ticket) =>
            {
                return;
            }
            _ if self.is_alone() => return self.become_candidate(clock, false, effects),
            _ => {}
        }
        self.ask_pre_votes(effects);
        if !self.may_campaign() {
            return; // it is no candidate; it asks only to learn whether it was removed
        }
        let mut votes = Votes::default();
        votes.grant(self.config.node, None);
        let won = self.membership.configuration().is_won(|node| votes.has(node));
        self.state = RoleState::PreCandidate(votes);
        self.contact.forget_leader();
        effects.role_changed = true;
        if won {
            self.become_candidate(clock, false, effects); // the others are learners
        }
    }

    /// Asks the voters for pre-votes, and after a failed attempt the learners too. A partition that lost its quorum may
    /// have been recovered on a learner, which is then the only node that can report this replica's removal.
    pub(super) fn ask_pre_votes(&self, effects: &mut Effects) {
        let message = FreeMessage::PreVote { generation: self.generation.next(), last: self.log.last() };
        let again = matches!(self.state, RoleState::PreCandidate(_)) || !self.may_campaign();
        let asked = self.membership.members().filter(|to| again || self.configuration().is_voter(to.node));
        effects.send_now.extend(asked.map(|to| Outgoing { to, message: message.clone() }));
    }

    /// Persists the next generation and asks for votes, after a won pre-vote or a leadership transfer.
    pub(super) fn become_candidate(&mut self, clock: Clock, by_transfer: bool, effects: &mut Effects) {
        self.save_hard_state(clock, self.generation.next(), Some(self.config.node), effects);
        let ticket = self.hard_state_ticket;
        self.contact.set_successor(by_transfer.then_some(self.config.node));
        self.state = RoleState::Candidate { votes: Votes::default(), ticket, deciding: None };
        effects.role_changed = true;
        if self.is_alone() {
            self.timer.expire_at(clock.now.after(self.config.election_timeout));
        } else {
            self.await_leader(clock);
        }
        let message =
            AssertingMessage::Vote { generation: self.generation, last: self.log.last(), by_transfer };
        for to in self.membership.electors().collect::<Vec<_>>() {
            self.send_after_ticket(to, ticket, message.clone(), effects);
        }
    }

    /// Whether this replica must withhold its vote, because a leader known now or before the restart may be alive.
    fn abstains(&self, clock: Clock) -> bool {
        self.excluded
            || self.is_leader()
            || self.contact.withholds_vote(clock.now, self.config.election_timeout)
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
            return effects.send_now.push(Outgoing { to: from, message: FreeMessage::Removed { by } });
        }
        self.note_candidate(clock, from.node, generation);
        let granted = generation > self.generation
            && last >= self.log.last()
            && !self.abstains(clock)
            && self.environment.disk.health != DiskHealth::Stalled;
        // A refusal carries only the durable generation, so that it may be sent at once.
        let generation = if granted { generation } else { self.tickets.generation() };
        let message = FreeMessage::PreVoteReply { generation, granted };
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
        let RoleState::PreCandidate(votes) = &mut self.state else { return };
        if granted && generation == self.generation.next() {
            votes.grant(from, None);
            if self.membership.configuration().is_won(|node| votes.has(node)) {
                self.become_candidate(clock, false, effects);
            }
        } else if !granted && generation > self.generation {
            // This replica is behind. Its next campaign must use a generation that is new to the others.
            self.save_hard_state(clock, generation, None, effects);
        }
    }

    pub(super) fn on_vote(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        last: Position,
        by_transfer: bool,
        effects: &mut Effects,
    ) {
        if let Some(by) = self.removal_of(from) {
            return effects.send_now.push(Outgoing { to: from, message: FreeMessage::Removed { by } });
        }
        self.note_candidate(clock, from.node, generation);
        // Every leader that this node has heard, even before a restart, led the generation before the requested one or
        // an earlier one. The newest of them has transferred its leadership.
        let by_transfer = by_transfer && generation > self.generation;
        let granted = if generation < self.generation {
            false
        } else if self.abstains(clock) && !by_transfer {
            return; // the generation is not adopted either, so the live leader is not disturbed
        } else {
            let free = generation > self.generation || self.vote.is_none() || self.vote == Some(from.node);
            let granted = free && last >= self.log.last();
            if generation > self.generation || (granted && self.vote.is_none()) {
                self.save_hard_state(clock, generation, granted.then_some(from.node), effects);
            }
            if by_transfer {
                self.contact.leadership_transferred();
            }
            if granted {
                self.timer.end_expediting(); // the candidate gets a full election wait
                self.step_down(clock, effects);
                self.await_leader(clock);
                if by_transfer {
                    self.contact.set_successor(Some(from.node));
                }
            }
            granted
        };
        let message = AssertingMessage::VoteReply { generation: self.generation, granted, wall: clock.wall };
        self.send_after_ticket(from, Ticket(0), message, effects);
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
        if !matches!(self.state, RoleState::Candidate { .. }) {
            return;
        }
        if generation > self.generation {
            self.save_hard_state(clock, generation, None, effects);
        } else if generation == self.generation && granted {
            self.count_vote(clock, from, Some(ClockReport::new(wall, clock.now)), effects);
        }
    }

    /// Counts a vote that is durable at its voter. A majority elects this replica.
    pub(super) fn count_vote(
        &mut self,
        clock: Clock,
        node: NodeId,
        witness: Option<ClockReport>,
        effects: &mut Effects,
    ) {
        let RoleState::Candidate { votes, ticket, .. } = &mut self.state else { return };
        votes.grant(node, witness);
        // The own hard state must be durable too, because a leader asserts its generation at once.
        if self.tickets.is_durable(*ticket) && self.membership.configuration().is_won(|node| votes.has(node))
        {
            self.elected(clock, effects);
        }
    }

    /// Handles a won election.
    pub(super) fn elected(&mut self, clock: Clock, effects: &mut Effects) {
        let can_lead = self.first_blocking_entry().is_none();
        let RoleState::Candidate { votes, deciding, .. } = &mut self.state else { return };
        // A truncation may have restored an earlier configuration, whose majority is needed too.
        if !self.membership.configuration().is_won(|node| votes.has(node)) {
            return;
        }
        if can_lead {
            let votes = core::mem::take(votes);
            self.lead(clock, &votes, effects);
        } else if deciding.is_none() {
            *deciding = Some(Box::default());
            tidelog_types::Branch::CandidateDecides.mark();
        }
    }

    /// Whether an election could make this replica leader: all entries that block it are above its high-water mark, and
    /// it knows the members. A replica whose newest configuration may be lost only votes.
    pub(super) fn is_electable(&self) -> bool {
        if self.log.configurations().is_uncertain() || self.environment.lacks_state {
            return false;
        }
        self.first_blocking_entry().is_none_or(|first| !self.is_alone() && first > self.log.high_water())
    }

    /// Returns the highest generation that this replica accepts now.
    pub(super) fn generation_max(&mut self, clock: Clock) -> Generation {
        self.generation_limit.highest(clock.now, self.generation, self.config.election_timeout)
    }

    /// Ignores a message whose generation is too high. The own generation rises as far as the bound allows, so that
    /// replicas which are that far apart still converge.
    pub(super) fn refuse_generation_jump(
        &mut self,
        clock: Clock,
        from: Member,
        message: &Message,
        effects: &mut Effects,
    ) {
        self.incidents.jumps += 1;
        tidelog_types::Branch::GenerationJump.mark();
        effects.trouble.push(TroubleEvent::Jump { from: from.node, generation: message.generation() });
        // These messages never change the receiver's generation.
        let free = matches!(
            message,
            Message::Free(
                FreeMessage::PreVote { .. }
                    | FreeMessage::PreVoteReply { granted: true, .. }
                    | FreeMessage::Removed { .. }
                    | FreeMessage::ReadIndexReply { .. }
            )
        );
        if free {
            return;
        }
        let member = self.configuration().names(from).then_some(from.node);
        let (most, asks) = self.generation_limit.exceed(clock.now, member, message.generation());
        if most > self.generation {
            self.save_hard_state(clock, most, None, effects);
        }
        if asks {
            self.ask_pre_votes(effects); // the refusals carry the others' generations
        }
    }
}
