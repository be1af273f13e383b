//! Elections: pre-votes and votes.
//!
//! A replica whose election timeout has expired first asks whether it would be elected (pre-vote). This changes no hard
//! state, so a partitioned node does not disrupt the others when it returns. Only after winning the pre-vote does the
//! replica persist a new generation with its own vote. It requests votes once that is durable.
//!
//! A replica votes once per generation, and only for a log that is at least as up to date as its own. It does not vote
//! within an election timeout of hearing from a leader or of its own startup, or while it has promised a leader not to
//! ([lease promise](super::shard_heartbeats)), unless the leader has transferred leadership to the candidate.
//! Reconciling the logs after an election is not part of this module.
//!
//! An election lasts as long as the disks of its majority need, which may be many election timeouts. Two rules keep it
//! from being restarted meanwhile. A replica whose vote is not durable yet neither campaigns nor grants pre-votes, so
//! no later generation can begin unless a majority is ready for it. And a candidate keeps counting the votes of its
//! generation while it requests pre-votes for the next one.

use super::missing_reports::MissingReports;
use super::replicated_time::ClockReport;
use super::{DerivedState, Raft, RoleState};
use crate::codec::NUMBER_MAX;
use crate::raft::effects::{Anomaly, Effects, Outgoing};
use crate::raft::fitness::Fitness;
use crate::raft::membership::Member;
use crate::raft::message::{AssertingMessage, ImmediateMessage, Message};
use tidelog_types::memory::{ConstDefault, LazyBox};
use tidelog_types::{Clock, Generation, NodeId, Position, Ticket, WallMs};

/// The votes of a campaign. They are boxed, to keep the role's state small, which every replica has.
#[derive(Clone, Debug, Default)]
pub(super) struct Votes(LazyBox<Tally>);

#[derive(Clone, Debug, Default)]
struct Tally {
    /// The voters that granted their vote in the current generation, with their wall clocks.
    granted: Vec<(NodeId, Option<ClockReport>)>,
    /// The voters that granted a pre-vote for the next generation. Empty until pre-votes are requested.
    pre_votes: Vec<NodeId>,
}

impl ConstDefault for Tally {
    const DEFAULT: &Tally = &Tally { granted: Vec::new(), pre_votes: Vec::new() };
}

impl Votes {
    /// Counts a vote once.
    fn grant(&mut self, node: NodeId, clock_report: Option<ClockReport>) {
        if !self.contains(node) {
            self.0.granted.push((node, clock_report));
        }
    }

    pub(super) fn contains(&self, node: NodeId) -> bool {
        self.0.granted.iter().any(|(voter, _)| *voter == node)
    }

    /// Returns the wall clock that `node` reported with its vote.
    pub(super) fn clock_report(&self, node: NodeId) -> Option<ClockReport> {
        self.0.granted.iter().find(|(voter, _)| *voter == node).and_then(|(_, clock_report)| *clock_report)
    }

    /// Discards the pre-votes of an earlier attempt, and counts that of the local node.
    fn begin_pre_vote(&mut self, local_node: NodeId) {
        self.0.pre_votes = vec![local_node];
    }

    fn is_pre_voting(&self) -> bool {
        !self.0.pre_votes.is_empty()
    }

    /// Counts a pre-vote once.
    fn grant_pre_vote(&mut self, node: NodeId) {
        if !self.has_pre_vote(node) {
            self.0.pre_votes.push(node);
        }
    }

    fn has_pre_vote(&self, node: NodeId) -> bool {
        self.0.pre_votes.contains(&node)
    }
}

impl<S: DerivedState> Raft<S> {
    /// Campaigns without waiting for an election timeout, if the partition has never had an election. The first initial
    /// voter of a newly created partition does this.
    pub(super) fn campaign_now(&mut self, clock: Clock, effects: &mut Effects) {
        if self.generation == Generation::ZERO && !self.removed {
            self.campaign(clock, effects);
        }
    }

    /// Starts a campaign because the election timer expired without contact from a leader.
    pub(super) fn campaign(&mut self, clock: Clock, effects: &mut Effects) {
        let timeout = self.settings.election_timeout;
        self.contact.on_election_timeout(clock.now);
        if clock.now < self.contact.promised_until() {
            self.timer.expire_after_lease(self.contact.promised_until(), timeout);
            tidelog_types::Branch::CampaignAwaitsLeasePromise.mark();
            return;
        }
        self.contact.set_successor(None); // the transfer's target has had its chance
        self.expire_removal_reports(clock.now);
        if self.generation.0 >= NUMBER_MAX {
            // Peers would reject any higher generation.
            return self.reset_election_timer(clock);
        }
        if self.excluded {
            return self.reset_election_timer(clock);
        }
        if !self.is_electable() {
            // This replica may have been removed without being told. If so, a member responds to the pre-vote request
            // with a removal notice.
            self.request_pre_votes(effects);
            return self.reset_election_timer(clock);
        }
        if self.is_writing_vote() && !self.is_sole_member() {
            // A campaign would abandon the election that is waiting for this vote.
            return self.reset_election_timer(clock);
        }
        // Fit replicas campaign first, because they can serve immediately. The others are only delayed: a stalled disk
        // may be merely slow, and its replica may have the only log that can win. If the disk hangs instead, the
        // replica's own vote never becomes durable, so it cannot win.
        let is_fit =
            Fitness::of_replica(self.log(), &self.environment) <= Fitness::NoBucket && !self.has_gap();
        if !is_fit && !self.is_sole_member() && self.timer.defer_campaign(clock.now, timeout) {
            return;
        }
        if self.is_sole_member() {
            self.timer.expire_at(clock.now.after(timeout));
        } else {
            self.timer.begin_campaign(clock.now, timeout);
        }
        let by_transfer = false;
        match &self.state {
            // The previous hard state is not durable yet, and another one would only queue up after it.
            RoleState::Candidate { ticket, .. } | RoleState::Recovering(ticket, _)
                if !self.durability.is_durable(*ticket) =>
            {
                return;
            }
            _ if self.is_sole_member() => return self.become_candidate(clock, by_transfer, effects),
            _ => {}
        }
        self.request_pre_votes(effects);
        if !self.may_campaign() {
            return; // not a candidate; the pre-vote only finds out whether this replica was removed
        }
        // A candidate remains one, because votes that are still being written may yet win its generation.
        if !matches!(self.state, RoleState::Candidate { reports: None, .. }) {
            self.state = RoleState::PreCandidate(Votes::default());
        }
        let (RoleState::PreCandidate(votes) | RoleState::Candidate { votes, .. }) = &mut self.state else {
            return;
        };
        votes.begin_pre_vote(self.settings.node);
        let has_majority = self.membership.configuration().has_majority(|node| votes.has_pre_vote(node));
        self.contact.forget_leader();
        effects.role_changed = true;
        if has_majority {
            self.become_candidate(clock, by_transfer, effects); // all other members are learners
        }
    }

    /// Requests pre-votes from the voters, and after a failed attempt from the learners too. A partition that lost its
    /// quorum may have been recovered on a learner, which is then the only node that can report this replica's removal.
    pub(super) fn request_pre_votes(&self, effects: &mut Effects) {
        let message =
            ImmediateMessage::PreVote { generation: self.generation.next(), last: self.log().last() };
        let is_retry = match &self.state {
            RoleState::PreCandidate(_) => true,
            RoleState::Candidate { votes, .. } => votes.is_pre_voting(),
            _ => false,
        };
        let include_learners = is_retry || !self.may_campaign();
        let recipients = self
            .membership
            .peer_members()
            .filter(|to| include_learners || self.configuration().is_voter(to.node));
        effects.send_now.extend(recipients.map(|to| Outgoing { to, message: message.clone() }));
    }

    /// Persists the next generation and requests votes, after winning a pre-vote or receiving a leadership transfer.
    pub(super) fn become_candidate(&mut self, clock: Clock, by_transfer: bool, effects: &mut Effects) {
        self.save_hard_state(clock, self.generation.next(), Some(self.settings.node), effects);
        let ticket = self.hard_state_ticket;
        self.contact.set_successor(by_transfer.then_some(self.settings.node));
        self.state = RoleState::Candidate { votes: Votes::default(), ticket, reports: None };
        effects.role_changed = true;
        if self.is_sole_member() {
            self.timer.expire_at(clock.now.after(self.settings.election_timeout));
        } else {
            self.reset_election_timer(clock);
        }
        let message =
            AssertingMessage::Vote { generation: self.generation, last: self.log().last(), by_transfer };
        for to in self.membership.voting_peers().collect::<Vec<_>>() {
            self.send_after_ticket(to, ticket, message.clone(), effects);
        }
    }

    /// Whether this replica must withhold its vote, because it is excluded or because a leader known now or before the
    /// restart may be alive.
    fn abstains(&self, clock: Clock) -> bool {
        self.excluded
            || self.is_leader()
            || self.contact.withholds_vote(clock.now, self.settings.election_timeout)
    }

    /// Whether this replica has cast a vote, for itself or for another candidate, that is not durable yet.
    fn is_writing_vote(&self) -> bool {
        self.vote.is_some() && !self.durability.is_durable(self.hard_state_ticket)
    }

    pub(super) fn on_pre_vote(
        &mut self,
        clock: Clock,
        from: Member,
        generation: Generation,
        candidate_last: Position,
        effects: &mut Effects,
    ) {
        if let Some(entry) = self.removal_of(from) {
            return effects
                .send_now
                .push(Outgoing { to: from, message: ImmediateMessage::Removed { entry } });
        }
        self.on_peer_campaigning(clock, from.node, generation);
        let granted = generation > self.generation
            && candidate_last >= self.log().last()
            && !self.abstains(clock)
            && !self.is_writing_vote();
        // A rejection carries only the durable generation, so that it may be sent immediately.
        let generation = if granted { generation } else { self.durability.durable_generation() };
        let message = ImmediateMessage::PreVoteReply { generation, granted };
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
        let (RoleState::PreCandidate(votes) | RoleState::Candidate { votes, reports: None, .. }) =
            &mut self.state
        else {
            return;
        };
        if !votes.is_pre_voting() {
            return;
        }
        if granted && generation == self.generation.next() {
            votes.grant_pre_vote(from);
            if self.membership.configuration().has_majority(|node| votes.has_pre_vote(node)) {
                let by_transfer = false;
                self.become_candidate(clock, by_transfer, effects);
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
        candidate_last: Position,
        by_transfer: bool,
        effects: &mut Effects,
    ) {
        if let Some(entry) = self.removal_of(from) {
            return effects
                .send_now
                .push(Outgoing { to: from, message: ImmediateMessage::Removed { entry } });
        }
        self.on_peer_campaigning(clock, from.node, generation);
        // Every leader that this node has heard from, even before a restart, led a generation earlier than the
        // requested one. The newest of those leaders has transferred its leadership, so the vote need not be withheld.
        let by_transfer = by_transfer && generation > self.generation;
        let granted = if generation < self.generation {
            false
        } else if self.abstains(clock) && !by_transfer {
            return; // the generation is not adopted either, so the live leader is not disturbed
        } else {
            let can_vote =
                generation > self.generation || self.vote.is_none() || self.vote == Some(from.node);
            let granted = can_vote && candidate_last >= self.log().last();
            if generation > self.generation || (granted && self.vote.is_none()) {
                self.save_hard_state(clock, generation, granted.then_some(from.node), effects);
            }
            if by_transfer {
                self.contact.on_leadership_transferred();
            }
            if granted {
                self.timer.end_expediting(); // give the candidate a full election timeout
                self.step_down(clock, effects);
                self.reset_election_timer(clock);
                if by_transfer {
                    self.contact.set_successor(Some(from.node));
                }
            }
            granted
        };
        // Ticket 0 is always durable, so the reply waits only for the newest hard state.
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
        clock_report: Option<ClockReport>,
        effects: &mut Effects,
    ) {
        let RoleState::Candidate { votes, ticket, .. } = &mut self.state else { return };
        votes.grant(node, clock_report);
        // The local hard state must be durable too, because a leader asserts its generation immediately.
        if self.durability.is_durable(*ticket)
            && self.membership.configuration().has_majority(|node| votes.contains(node))
        {
            self.on_elected(clock, effects);
        }
    }

    /// Handles a won election. A winner that is blocked by corrupt entries does not lead yet. It first repairs them, or
    /// collects denials, which can prove that an entry was never committed ([`super::repair`]).
    pub(super) fn on_elected(&mut self, clock: Clock, effects: &mut Effects) {
        let can_lead = self.first_blocking_entry().is_none();
        let RoleState::Candidate { votes, reports, .. } = &mut self.state else { return };
        // A truncation may have restored an earlier configuration, whose majority is needed too.
        if !self.membership.configuration().has_majority(|node| votes.contains(node)) {
            return;
        }
        if can_lead {
            let votes = core::mem::take(votes);
            self.become_leader(clock, &votes, effects);
        } else if reports.is_none() {
            *reports = Some(Box::new(MissingReports::new(clock.now)));
            tidelog_types::Branch::CandidateDecides.mark();
        }
    }

    /// Whether an election could make this replica leader: it knows the members, and all corrupt entries that block it
    /// are above its high-water mark. A replica whose newest configuration may be lost can vote but not campaign.
    pub(crate) fn is_electable(&self) -> bool {
        if self.log().configurations().is_newest_unknown() || self.environment.missing_state {
            return false;
        }
        self.first_blocking_entry()
            .is_none_or(|first| !self.is_sole_member() && first > self.log().high_water())
    }

    /// Returns the highest generation that this replica accepts now.
    pub(super) fn generation_max(&mut self, clock: Clock) -> Generation {
        self.generation_limit.max_accepted(clock.now, self.generation, self.settings.election_timeout)
    }

    /// Ignores a message whose generation is too high. The local generation still rises as far as the limit allows, so
    /// that replicas which really are that far apart converge.
    pub(super) fn reject_generation_jump(
        &mut self,
        clock: Clock,
        from: Member,
        message: &Message,
        effects: &mut Effects,
    ) {
        self.incidents.generation_jumps += 1;
        tidelog_types::Branch::GenerationJump.mark();
        effects.anomalies.push(Anomaly::GenerationJump { from: from.node, generation: message.generation() });
        // These messages never change the receiver's generation.
        let keeps_generation = matches!(
            message,
            Message::Immediate(
                ImmediateMessage::PreVote { .. }
                    | ImmediateMessage::PreVoteReply { granted: true, .. }
                    | ImmediateMessage::Removed { .. }
                    | ImmediateMessage::ReadIndexReply { .. }
            )
        );
        if keeps_generation {
            return;
        }
        let member = self.configuration().contains(from).then_some(from.node);
        let (allowed_generation, should_query_peers) =
            self.generation_limit.on_exceeded(clock.now, member, message.generation());
        if allowed_generation > self.generation {
            self.save_hard_state(clock, allowed_generation, None, effects);
        }
        if should_query_peers {
            self.request_pre_votes(effects); // the rejections carry the other members' generations
        }
    }
}
