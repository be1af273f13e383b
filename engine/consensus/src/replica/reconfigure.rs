//! Membership changes: proposing one, the leader's work until it is finished, and the removal of a replica.
//!
//! A configuration is an entry, and takes effect at each replica as soon as it is in its log
//! (`state/configurations.rs`). Voters change through a *joint* configuration, in which both sets decide together.
//! There is one change at a time, and the majorities of any two configurations that can be in force at once intersect
//! (invariant 15). The leader ends a joint configuration once it is committed, even if an earlier leader began it.
//!
//! A leader proposes a change only if it can complete it: it has committed an entry of its own generation, the previous
//! change is finished, the request names the configuration that it follows, each new voter has caught up as a learner,
//! and a majority of the future voters answers and has nearly all of the log. (Ongaro, "Consensus: Bridging Theory and
//! Practice", chapter 4.)

use super::leader::NewEntry;
use super::progress::Progress;
use super::{Replica, RoleState};
use crate::effects::{Effects, LogOpKind, Outgoing, TroubleEvent};
use crate::membership::{Change, ChangeRefused, Configuration, Member, Reconfiguration};
use crate::message::FreeMessage;
use crate::state::configurations::ConfigurationEntry;
use core::cmp::Reverse;
use std::sync::Arc;
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::{Clock, Index, Monotonic, NodeId, Position, RecordKind};

impl Replica {
    /// The configuration in force: the newest in the log, committed or not.
    #[inline]
    pub fn configuration(&self) -> &Configuration {
        self.membership.configuration()
    }

    /// Returns the configuration in force at `index`, or `None` if it is unknown or forgotten.
    pub(super) fn configuration_at(&self, index: Index) -> Option<ConfigurationEntry> {
        self.log.configurations().at(index, self.membership.initial())
    }

    /// This replica, as a member.
    #[inline]
    pub fn member(&self) -> Member {
        self.membership.own()
    }

    /// Whether this replica campaigns. A voter does. So does a former voter, until the configuration that demotes it is
    /// known to be committed: it may be the only replica with that entry, and then no other can be elected. Its own
    /// vote does not count, and it steps down when the entry is committed.
    pub(super) fn may_campaign(&self) -> bool {
        if self.log.last().index < self.log.sessions().covered_to() {
            return false; // it lacks entries that it knows to be committed
        }
        if self.awaits_recovery() {
            return false;
        }
        let at = self.log.configured_at();
        let before = || self.configuration_at(at.index.prev());
        let was_voter =
            |before: &Configuration| before.is_voter(self.config.node) && before.names(self.member());
        self.membership.is_voting()
            || at.index > self.log.high_water() && before().is_some_and(|(_, before)| was_voter(&before))
    }

    /// Switches to the log's newest configuration, after the log has changed.
    #[inline(always)]
    pub(super) fn follow_configuration(&mut self, now: Monotonic) {
        let newest = self
            .log
            .configurations()
            .newest()
            .map_or(self.membership.initial(), |(_, configuration)| configuration);
        if !self.membership.is_of(newest) {
            self.switch_configuration(now, Arc::clone(newest));
        }
    }

    #[cold]
    fn switch_configuration(&mut self, now: Monotonic, newest: Arc<Configuration>) {
        self.membership = self.membership.changed(self.membership.own(), newest).into();
        if let Some(confirmed) = &mut self.confirmed {
            confirmed.follow(self.membership.members(), |_| Index::ZERO);
        }
        let last = self.log.last().index;
        if let RoleState::Leader(leader) = &mut self.state {
            leader.progress.follow(self.membership.members(), |_| Progress::new(last, now, None));
        }
    }

    /// Proposes a membership change and returns its entry. The change is done when that entry is committed, and, if it
    /// is joint, also the entry that ends it ([`crate::Log::configured_at`]). If the members are already as requested, the
    /// current configuration's entry is returned.
    ///
    /// # Errors
    /// The reason for the refusal, which says what must happen first. If the protocol has none, the caller's `verdict`.
    pub fn propose_members(
        &mut self,
        clock: Clock,
        change: &Change,
        verdict: Result<(), ChangeRefused>,
        effects: &mut Effects,
    ) -> Result<Position, ChangeRefused> {
        let Change { expect, ref voters, ref learners, ref joined_nodes, renews } = *change;
        let RoleState::Leader(leader) = &self.state else {
            return Err(ChangeRefused::NotLeader { hint: self.contact.leader() });
        };
        if self.log.high_water() < leader.first {
            return Err(ChangeRefused::TooEarly);
        }
        let at = self.log.configured_at();
        let now = self.membership.configuration();
        if at.index > self.log.high_water() || now.is_joint() {
            return Err(ChangeRefused::Underway { index: at.index });
        }
        let next = Position::new(self.log.last().index.next(), self.generation);
        let next = now.changed_with(next, voters, learners, joined_nodes);
        if joined_nodes
            .iter()
            .any(|told| next.member(told.node).is_some() && next.joined_node(told.node) != Some(*told))
        {
            return Err(ChangeRefused::Invalid(VOTES));
        }
        if next == *now && !renews {
            return Ok(at);
        }
        if leader.transfers.is_under_way() {
            return Err(ChangeRefused::Transferring); // the target could not be elected without the new entry
        }
        // A promotion neither loses an intact copy of a corrupt entry, nor adds a replica that needs one.
        let only_promotes = || next.members() == now.members() && self.log.first_unusable().is_none();
        if self.log.is_damaged() && !only_promotes() {
            return Err(ChangeRefused::Damaged);
        }
        if expect != at.index {
            return Err(ChangeRefused::Other { current: at.index, expected: expect });
        }
        is_possible(voters, learners).map_err(ChangeRefused::Invalid)?;
        if !next.is_readable() {
            return Err(ChangeRefused::Invalid("a member has no usable id or data directory"));
        }
        let ready = |node: NodeId| self.has_caught_up(node, clock);
        for &node in voters.iter().filter(|node| !now.is_voter(**node)) {
            let learns = now.learners().contains(&node);
            if !learns || !ready(node) {
                return Err(ChangeRefused::Behind { node, learns });
            }
        }
        if !Configuration::new(voters.clone()).is_won(ready) {
            return Err(ChangeRefused::NoMajority);
        }
        verdict.map(|()| self.configure(clock, next, effects))
    }

    /// Whether a member has nearly all of this leader's log, and was heard recently.
    pub fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool {
        let RoleState::Leader(leader) = &self.state else { return false };
        let timeout = self.config.election_timeout;
        node == self.config.node
            || leader.progress.get(node).is_some_and(|peer| peer.is_close(clock.now, timeout))
    }

    /// Appends the entry for `configuration`, which takes effect at once.
    fn configure(&mut self, clock: Clock, configuration: Configuration, effects: &mut Effects) -> Position {
        let replaces = self.log.configured_at();
        self.enter(clock, Reconfiguration { replaces, configuration, recovers: false }, effects)
    }

    /// Appends a configuration entry with the given `content`.
    pub(super) fn enter(
        &mut self,
        clock: Clock,
        content: Reconfiguration,
        effects: &mut Effects,
    ) -> Position {
        assert!(content.is_readable(), "a configuration that cannot be read back is refused before");
        let payload = content.encode();
        let opens_generation = self.log.last().generation < self.generation;
        let entry = NewEntry {
            kind: RecordKind::Configuration,
            record_bytes: NewEntry::bytes(payload.len(), opens_generation),
            payload_crc: tidelog_types::checksum(&payload),
            ..NewEntry::of(tidelog_types::Control::None)
        };
        let entry = self.extend(clock, entry);
        self.log.configure(entry.position, content.configuration);
        self.follow_configuration(clock.now);
        self.order(LogOpKind::Configure { entry: Box::new(entry), payload }, effects);
        effects.role_changed = true;
        entry.position
    }

    /// Does the leader's follow-up work once its configuration is committed: ends a joint configuration, notifies
    /// removed members, and steps down if it is no longer a voter.
    pub(super) fn settle_configuration(&mut self, clock: Clock, effects: &mut Effects) {
        let at = self.log.configured_at();
        let RoleState::Leader(leader) = &mut self.state else { return };
        if at.index > self.log.high_water()
            || self.log.high_water() < leader.first
            || leader.settled == Some(at.index)
        {
            return;
        }
        leader.settled = Some(at.index);
        self.finish_change(clock, at, effects);
    }

    #[cold]
    fn finish_change(&mut self, clock: Clock, at: Position, effects: &mut Effects) {
        if self.membership.configuration().is_joint() {
            tidelog_types::Branch::JointInherited.mark_if(at.generation < self.generation);
            let next = self.membership.configuration().left();
            self.configure(clock, next, effects);
            return;
        }
        for to in self.former_members() {
            effects.send_now.push(Outgoing { to, message: FreeMessage::Removed { by: at } });
        }
        if !self.membership.is_voting() {
            self.retire(clock, at, effects);
        }
    }

    /// Returns the replicas on other nodes that are in a known earlier configuration, but not in the current one.
    fn former_members(&self) -> Vec<Member> {
        let now = self.membership.configuration();
        let all = core::iter::once(&**self.membership.initial()).chain(self.log.configurations().known());
        let members = all.flat_map(|then| then.members().into_iter().filter_map(|node| then.member(node)));
        let mut former: Vec<Member> =
            members.filter(|member| !now.names(*member) && member.node != self.config.node).collect();
        former.sort_unstable();
        former.dedup();
        former
    }

    /// Queues a removal notice if `node`, whose channel came up, is a former member. It may have missed its removal.
    pub(super) fn queue_removal_notice(&mut self, node: NodeId) {
        if self.log.configured_at() == Position::ZERO {
            return; // the initial members have never changed
        }
        let former = self.former_members().into_iter().filter(|member| member.node == node);
        self.notices.queue_notices(former);
    }

    /// Sends removal notices to former members that have reconnected, or that this follower has not notified yet.
    /// Called when a heartbeat is due at the leader or arrives at a follower.
    #[inline(always)]
    pub(super) fn notify_former_members(&mut self, effects: &mut Effects) {
        let at = self.log.configured_at();
        if at != Position::ZERO
            && at.index <= self.log.high_water()
            && !self.membership.configuration().is_joint()
        {
            self.send_removal_notices(at, effects);
        }
    }

    /// Sends the notices that are owed under the committed configuration of the entry `at`.
    #[inline(never)]
    fn send_removal_notices(&mut self, at: Position, effects: &mut Effects) {
        if !self.notices.is_announced(at) && !self.is_leader() {
            let former = self.former_members();
            self.notices.announce(at, former);
        }
        let Some(notices) = self.notices.used() else { return };
        // Some were queued under a configuration that has since been truncated, and may be members again.
        let now = self.membership.configuration();
        let owed = notices.take_queued().filter(|member| !now.names(*member));
        effects.send_now.extend(owed.map(|to| Outgoing { to, message: FreeMessage::Removed { by: at } }));
    }

    /// Steps down, because a configuration in which this leader is no voter is committed. The most up-to-date voter is
    /// asked to campaign at once.
    fn retire(&mut self, clock: Clock, by: Position, effects: &mut Effects) {
        tidelog_types::Branch::LeaderRetires.mark();
        let RoleState::Leader(leader) = &self.state else { return };
        let voters = leader.progress.iter().filter(|(peer, _)| self.configuration().is_voter(peer.node));
        if let Some((to, _)) = voters.max_by_key(|(peer, progress)| (progress.counted(), Reverse(*peer))) {
            let message = FreeMessage::TransferLeadership { generation: self.generation, transfer: 0 };
            effects.send_now.push(Outgoing { to, message });
        }
        self.step_down(clock, effects);
        if !self.configuration().names(self.member()) {
            self.leave(by, effects);
        }
    }

    /// Returns the last committed entry if its configuration lacks `member`. A member that was added after that entry
    /// does not count as removed. A member whose entry was truncated does.
    pub(super) fn removal_of(&self, member: Member) -> Option<Position> {
        let (_, configuration) = self.configuration_at(self.log.high_water())?;
        let at = Position::new(self.log.high_water(), self.log.generation_at(self.log.high_water())?);
        (at > member.added && !configuration.names(member)).then_some(at)
    }

    /// Handles a notice that this replica was removed. A replica that has a leader leaves only if that leader agrees.
    ///
    /// Leaving deletes the replica's data, so two nodes must report the removal at about the same time. One is enough
    /// if this log has a configuration that removes the replica, or if it is a learner of a single voter. While a
    /// leader counts this replica as a member, only that leader is believed.
    pub(super) fn on_removed(&mut self, clock: Clock, from: Member, by: Position, effects: &mut Effects) {
        // The notice is void if this replica was added after `by`, or has committed another entry there.
        let contradicts = by.index <= self.log.high_water()
            && (self.log.generation_at(by.index).is_some_and(|generation| generation != by.generation)
                || self.configuration_at(by.index).is_some_and(|(_, at)| at.names(self.member())));
        if self.is_leader() || by <= self.member().added || contradicts {
            return;
        }
        self.expire_dismissals(clock.now);
        let leader_agrees =
            |leader| leader == from.node || self.notices.reporters().any(|node| node == leader);
        if self.is_led(clock) && !self.contact.leader().is_some_and(leader_agrees) {
            return;
        }
        self.notices.report(clock.now, from.node, by);
        if self.notices.reporters().len() >= self.dismissals_needed() {
            tidelog_types::Branch::ReplicaDismissed.mark();
            self.leave(by, effects);
        } else if self.contact.leader() == Some(from.node) {
            // This replica has no leader now, whatever the shard heartbeats say. It asks the others, which confirm the
            // removal.
            self.leadership_ended(clock, from.node, Some(self.generation), effects);
        }
    }

    /// Returns the nodes that report this replica's removal, while they are too few for it to leave.
    pub fn dismissed_by(&self) -> impl Iterator<Item = NodeId> {
        self.notices.reporters().filter(|_| !self.is_leader())
    }

    /// Asks nodes outside its configuration whether this replica is still a member. The members that it knows may also
    /// have left while it was away.
    ///
    /// The request is a pre-vote addressed to the node's initial replica. A later replica answers it too
    /// ([`Self::on_misaddressed`]). A pre-vote that such a node grants does not count.
    pub(super) fn query_non_members(&self, nodes: impl Iterator<Item = NodeId>, effects: &mut Effects) {
        if self.excluded || self.generation.0 >= crate::codec::NUMBER_MAX {
            return;
        }
        let message = FreeMessage::PreVote { generation: self.generation.next(), last: self.log.last() };
        for node in
            nodes.filter(|node| *node != self.config.node && self.configuration().member(*node).is_none())
        {
            effects
                .send_now
                .push(Outgoing { to: Member { node, added: Position::ZERO }, message: message.clone() });
        }
    }

    /// Removes this replica, after an operator has confirmed a single node's removal notice. Returns false if there is
    /// no current notice, or if a leader counts the replica as a member.
    pub fn forget(&mut self, clock: Clock, effects: &mut Effects) -> bool {
        self.expire_dismissals(clock.now);
        let told = self.dismissed_by().next().is_some() && !self.is_led(clock);
        if told {
            self.leave(self.notices.removed_by(), effects);
        }
        told
    }

    /// Drops old reports of this replica's removal.
    pub(super) fn expire_dismissals(&mut self, now: Monotonic) {
        if let Some(notices) = self.notices.used() {
            notices.expire_reports(now, self.config.election_timeout);
        }
    }

    /// Returns how many nodes must report this replica's removal.
    fn dismissals_needed(&self) -> usize {
        let now = self.configuration();
        if !now.left().names(self.member()) {
            1
        } else if now.is_voter(self.config.node) {
            2 // with one other voter, the entry that removes it would be in its own log
        } else {
            now.voters().len().clamp(1, 2)
        }
    }

    fn leave(&mut self, by: Position, effects: &mut Effects) {
        if !core::mem::replace(&mut self.removed, true) {
            effects.trouble.push(TroubleEvent::Removed { by });
        }
    }
}

/// The message for a refused change that would move a voter to another data directory.
const VOTES: &str =
    "a voter cannot go on with another data directory: make the node a learner, and name the directory then";

/// Checks the counts and the order of the requested members.
fn is_possible(voters: &[NodeId], learners: &[NodeId]) -> Result<(), &'static str> {
    let sorted = |nodes: &[NodeId]| nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
    if !(1..=VOTERS_MAX).contains(&voters.len()) {
        Err("a partition has 1 to 9 voters")
    } else if learners.len() > LEARNERS_MAX {
        Err("a partition has at most 120 learners")
    } else if !sorted(voters) || !sorted(learners) {
        Err("members are named once, in ascending order")
    } else if learners.iter().any(|node| voters.contains(node)) {
        Err("a node is either a voter or a learner")
    } else {
        Ok(())
    }
}

const _: () = assert!(VOTERS_MAX == 9 && LEARNERS_MAX == 120, "the messages above say so");
