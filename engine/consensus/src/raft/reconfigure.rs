//! Membership changes: proposing a change, the leader's work until it is complete, and the removal of a replica.
//!
//! A configuration is a log entry, and takes effect on each replica as soon as it is in that replica's log
//! (`raft/log/configurations.rs`). Voters change through a *joint* configuration, in which the old and the new voters
//! decide together. There is one change at a time, and the majorities of any two configurations that can be in force at
//! once intersect (invariant 15). The leader leaves a joint configuration once it is committed, even if an earlier
//! leader began it.
//!
//! A leader proposes a change only if it can complete it: it has committed an entry of its own generation, the previous
//! change is complete, the request names the configuration that it replaces, each new voter has caught up as a learner,
//! and a majority of the future voters is responsive and has nearly all of the log. (Ongaro, "Consensus: Bridging
//! Theory and Practice", chapter 4.)
//!
//! A node that is removed and added again gets a new replica, so a [`Member`] is identified by its node together with
//! the entry that added it. A removed replica may never receive the entry that removes it. The remaining members
//! therefore send it *removal notices* ([`ImmediateMessage::Removed`]).

use super::log::derived::blank_entry;
use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::{Anomaly, Effects, LogOpKind, Outgoing};
use crate::raft::log::configurations::ConfigurationEntry;
use crate::raft::membership::{ChangeRejected, Configuration, Member, MembershipChange, Reconfiguration};
use crate::raft::message::ImmediateMessage;
use core::cmp::Reverse;
use std::sync::Arc;
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::{Clock, EntryMeta, Index, Monotonic, NodeId, Position, RecordKind};

impl<S: DerivedState> Raft<S> {
    /// The configuration in force: the newest in the log, committed or not.
    #[inline]
    pub fn configuration(&self) -> &Configuration {
        self.membership.configuration()
    }

    /// Returns the configuration in force at `index`, or `None` if it is unknown or no longer retained.
    pub fn configuration_at(&self, index: Index) -> Option<ConfigurationEntry> {
        self.log().configurations().at(index, self.membership.initial())
    }

    /// Returns this replica's identity as a member.
    #[inline]
    pub fn member(&self) -> Member {
        self.membership.local()
    }

    /// Whether this replica may campaign. A voter may. So may a former voter, until the configuration that demotes it
    /// is known to be committed, because it may be the only replica with that entry, and then no other replica can be
    /// elected. Its own vote does not count, and it steps down when the entry is committed.
    pub(super) fn may_campaign(&self) -> bool {
        if self.log().last().index < self.log().derived().covered_to() {
            return false; // a snapshot covers committed entries that are not in this log yet
        }
        if self.awaits_recovery() {
            return false;
        }
        let configured_at = self.log().configured_at();
        let previous_configuration = || self.configuration_at(configured_at.index.prev());
        let was_voter = |previous: &Configuration| {
            previous.is_voter(self.settings.node) && previous.contains(self.member())
        };
        self.membership.is_voting()
            || configured_at.index > self.log().high_water()
                && previous_configuration().is_some_and(|(_, previous)| was_voter(&previous))
    }

    /// Switches to the log's newest configuration, after the log has changed.
    #[inline]
    pub(super) fn refresh_configuration(&mut self, now: Monotonic) {
        let newest = self
            .log()
            .configurations()
            .newest()
            .map_or(self.membership.initial(), |(_, configuration)| configuration);
        if !self.membership.uses_configuration(newest) {
            self.switch_configuration(now, Arc::clone(newest));
        }
    }

    fn switch_configuration(&mut self, now: Monotonic, newest: Arc<Configuration>) {
        self.membership = self.membership.with_configuration(self.member_under(&newest), newest).into();
        if let Some(acked_indexes) = &mut self.previously_acked {
            acked_indexes.set_members(self.membership.peer_members(), |_| Index::ZERO);
        }
        let last_index = self.log().last().index;
        if let RoleState::Leader(leader) = &mut self.state {
            leader.set_peers(&self.membership, last_index, now);
        }
    }

    /// Proposes a membership change and returns the position of its entry. The change is complete when that entry is
    /// committed and, for a joint configuration, also the entry that leaves it
    /// ([`crate::raft::RaftLog::configured_at`]). If the membership is already as requested and `always_append` is not
    /// set, nothing is appended, and the position of the current configuration is returned.
    ///
    /// # Errors
    /// The reason for the rejection, which says what must happen first. If the protocol has no objection, any error in
    /// `precondition`, which is the result of the caller's own checks.
    pub fn propose_members(
        &mut self,
        clock: Clock,
        change: &MembershipChange,
        precondition: Result<(), ChangeRejected>,
        effects: &mut Effects,
    ) -> Result<Position, ChangeRejected> {
        let MembershipChange { expected_index, ref voters, ref learners, ref joined_nodes, always_append } =
            *change;
        let Some(leading) = self.leading_view() else {
            return Err(ChangeRejected::NotLeader { hint: self.contact.leader() });
        };
        if !leading.leader.has_committed_own_entry(self.log().high_water()) {
            return Err(ChangeRejected::LeaderNotReady);
        }
        let configured_at = self.log().configured_at();
        let current = self.membership.configuration();
        if configured_at.index > self.log().high_water() || current.is_joint() {
            return Err(ChangeRejected::InProgress { index: configured_at.index });
        }
        let next_position = Position::new(self.log().last().index.next(), self.generation);
        let proposed = current.with_joined_members(next_position, voters, learners, joined_nodes);
        if joined_nodes.iter().any(|joined| {
            proposed.member(joined.node).is_some() && proposed.joined_node(joined.node) != Some(*joined)
        }) {
            return Err(ChangeRejected::Invalid(VOTER_DIRECTORY_CHANGED));
        }
        if proposed == *current && !always_append {
            return Ok(configured_at);
        }
        if leading.leader.transfer_target().is_some() {
            return Err(ChangeRejected::Transferring); // the target could not be elected without the new entry
        }
        // A promotion is safe despite corruption, because it neither removes an intact copy of a corrupt entry nor adds
        // a replica that needs that entry.
        let only_promotes =
            || proposed.members() == current.members() && self.log().first_unusable().is_none();
        if self.log().is_corrupt() && !only_promotes() {
            return Err(ChangeRejected::Corrupt);
        }
        if expected_index != configured_at.index {
            return Err(ChangeRejected::ConfigurationMismatch {
                current: configured_at.index,
                expected: expected_index,
            });
        }
        validate_members(voters, learners).map_err(ChangeRejected::Invalid)?;
        if !proposed.round_trips() {
            return Err(ChangeRejected::Invalid("a member has an invalid node id or data directory id"));
        }
        let is_caught_up = |node: NodeId| leading.has_caught_up(node, clock);
        for &node in voters.iter().filter(|node| !current.is_voter(**node)) {
            let is_learner = current.learners().contains(&node);
            if !is_learner || !is_caught_up(node) {
                return Err(ChangeRejected::NotCaughtUp { node, is_learner });
            }
        }
        if !Configuration::new(voters.clone()).has_majority(is_caught_up) {
            return Err(ChangeRejected::NoMajority);
        }
        precondition.map(|()| self.append_configuration(clock, proposed, effects))
    }

    /// Appends the entry for `configuration`, which takes effect at once.
    fn append_configuration(
        &mut self,
        clock: Clock,
        configuration: Configuration,
        effects: &mut Effects,
    ) -> Position {
        let replaces = self.log().configured_at();
        self.append_reconfiguration(
            clock,
            Reconfiguration { replaces, configuration, is_forced_recovery: false },
            effects,
        )
    }

    /// Appends a configuration entry that contains `reconfiguration`.
    pub(super) fn append_reconfiguration(
        &mut self,
        clock: Clock,
        reconfiguration: Reconfiguration,
        effects: &mut Effects,
    ) -> Position {
        assert!(
            reconfiguration.round_trips(),
            "a configuration that cannot be decoded must be rejected earlier"
        );
        let payload = reconfiguration.encode();
        let starts_generation = self.log().last().generation < self.generation;
        let entry = EntryMeta {
            payload_crc: tidelog_types::checksum(&payload),
            ..blank_entry(RecordKind::Configuration, payload.len(), starts_generation)
        };
        let entry = self.append_entry(clock, entry, None);
        self.durability.log_mut().configure(entry.position, reconfiguration.configuration);
        self.refresh_configuration(clock.now);
        let kind = LogOpKind::AppendConfiguration { entry: Box::new(entry), payload };
        self.durability.emit_log_op(kind, self.generation, effects);
        effects.role_changed = true;
        entry.position
    }

    /// Does the leader's follow-up work once its configuration is committed: leaves a joint configuration, notifies
    /// removed members, and steps down if it is no longer a voter.
    pub(super) fn finalize_configuration(&mut self, clock: Clock, effects: &mut Effects) {
        let configured_at = self.log().configured_at();
        let high_water = self.log().high_water();
        let RoleState::Leader(leader) = &mut self.state else { return };
        let is_committed = configured_at.index <= high_water && leader.has_committed_own_entry(high_water);
        if is_committed && leader.begin_finalizing(configured_at.index) {
            self.finish_change(clock, configured_at, effects);
        }
    }

    /// Takes the steps of [`Self::finalize_configuration`], which calls this once for each committed configuration.
    fn finish_change(&mut self, clock: Clock, configured_at: Position, effects: &mut Effects) {
        if self.membership.configuration().is_joint() {
            tidelog_types::Branch::JointInherited.mark_if(configured_at.generation < self.generation);
            let final_configuration = self.membership.configuration().leave_joint();
            self.append_configuration(clock, final_configuration, effects);
            return;
        }
        for to in self.former_members() {
            effects
                .send_now
                .push(Outgoing { to, message: ImmediateMessage::Removed { entry: configured_at } });
        }
        if !self.membership.is_voting() {
            self.step_down_as_non_voter(clock, configured_at, effects);
        }
    }

    /// Returns the replicas on other nodes that are in a known earlier configuration, but not in the current one.
    fn former_members(&self) -> Vec<Member> {
        let current = self.membership.configuration();
        let known_configurations =
            core::iter::once(&**self.membership.initial()).chain(self.log().configurations().known());
        let members = known_configurations.flat_map(|configuration| {
            configuration.members().into_iter().filter_map(|node| configuration.member(node))
        });
        let mut former_members: Vec<Member> = members
            .filter(|member| !current.contains(*member) && member.node != self.settings.node)
            .collect();
        former_members.sort_unstable();
        former_members.dedup();
        former_members
    }

    /// Queues a removal notice if `node`, which has just connected, is a former member, because it may have missed the
    /// earlier notices.
    pub(super) fn queue_removal_notice(&mut self, node: NodeId) {
        if self.log().configured_at() == Position::ZERO {
            return; // the initial members have never changed
        }
        let former_members = self.former_members().into_iter().filter(|member| member.node == node);
        self.removal_notices.queue_notices(former_members);
    }

    /// Sends removal notices to former members that have reconnected, or that this follower has not notified yet.
    /// Called when a heartbeat is due at the leader or arrives at a follower.
    #[inline]
    pub(super) fn notify_former_members(&mut self, effects: &mut Effects) {
        let configured_at = self.log().configured_at();
        if configured_at != Position::ZERO
            && configured_at.index <= self.log().high_water()
            && !self.membership.configuration().is_joint()
        {
            self.send_removal_notices(configured_at, effects);
        }
    }

    /// Sends the notices that are due under the committed configuration of the entry at `configured_at`.
    fn send_removal_notices(&mut self, configured_at: Position, effects: &mut Effects) {
        if !self.removal_notices.is_announced(configured_at) && !self.is_leader() {
            let former_members = self.former_members();
            self.removal_notices.announce(configured_at, former_members);
        }
        let Some(notices) = self.removal_notices.allocated_mut() else { return };
        // Some notices were queued under a configuration that has since been truncated, so their recipients may be
        // members again.
        let current = self.membership.configuration();
        let recipients = notices.take_queued().filter(|member| !current.contains(*member));
        effects.send_now.extend(
            recipients.map(|to| Outgoing { to, message: ImmediateMessage::Removed { entry: configured_at } }),
        );
    }

    /// Steps down, because the committed configuration at `configured_at` does not have this leader as a voter. The
    /// most up-to-date voter is requested to campaign at once. The request has the transfer number 0, because it is not
    /// part of a planned transfer.
    fn step_down_as_non_voter(&mut self, clock: Clock, configured_at: Position, effects: &mut Effects) {
        tidelog_types::Branch::LeaderRetires.mark();
        let RoleState::Leader(leader) = &self.state else { return };
        let voters = leader.progress().iter().filter(|(peer, _)| self.configuration().is_voter(peer.node));
        if let Some(&(to, _)) =
            voters.max_by_key(|(peer, progress)| (progress.counted_index(), Reverse(*peer)))
        {
            let message = ImmediateMessage::TransferLeadership { generation: self.generation, transfer: 0 };
            effects.send_now.push(Outgoing { to, message });
        }
        self.step_down(clock, effects);
        if !self.configuration().contains(self.member()) {
            self.mark_removed(configured_at, effects);
        }
    }

    /// Returns the position of the last committed entry if its configuration does not include `member`. A member that
    /// was added after that entry does not count as removed, but a member whose adding entry was truncated does.
    pub(super) fn removal_of(&self, member: Member) -> Option<Position> {
        let (_, configuration) = self.configuration_at(self.log().high_water())?;
        let last_committed =
            Position::new(self.log().high_water(), self.log().generation_at(self.log().high_water())?);
        (last_committed > member.added_at && !configuration.contains(member)).then_some(last_committed)
    }

    /// Handles a notice that this replica was removed by the entry `removed_by`. A replica that has a leader leaves
    /// only if that leader agrees.
    ///
    /// Leaving deletes the replica's data, so two nodes must report the removal at about the same time. One report is
    /// enough if this log has a configuration that removes the replica, or if the replica is a learner of a single
    /// voter. While a leader counts this replica as a member, only that leader's report is trusted.
    pub(super) fn on_removed(
        &mut self,
        clock: Clock,
        from: Member,
        removed_by: Position,
        effects: &mut Effects,
    ) {
        // The notice is invalid if this replica was added after `removed_by`, or if its committed log contradicts the
        // notice.
        let is_other_entry = self
            .log()
            .generation_at(removed_by.index)
            .is_some_and(|generation| generation != removed_by.generation);
        let is_member_there = || {
            self.configuration_at(removed_by.index)
                .is_some_and(|(_, configuration)| configuration.contains(self.member()))
        };
        let contradicts_log =
            removed_by.index <= self.log().high_water() && (is_other_entry || is_member_there());
        if self.is_leader() || removed_by <= self.member().added_at || contradicts_log {
            return;
        }
        self.expire_removal_reports(clock.now);
        let leader_agrees =
            |leader| leader == from.node || self.removal_notices.reporters().any(|node| node == leader);
        if self.has_live_leader(clock) && !self.contact.leader().is_some_and(leader_agrees) {
            return;
        }
        self.removal_notices.record_report(clock.now, from.node, removed_by);
        if self.removal_notices.reporters().len() >= self.removal_reports_needed() {
            tidelog_types::Branch::ReplicaRemoved.mark();
            self.mark_removed(removed_by, effects);
        } else if self.contact.leader() == Some(from.node) {
            // The leader's shard keeps sending shard heartbeats, which would make this replica believe that it still
            // has a leader. Without a leader, the replica queries the other nodes, which confirm the removal.
            self.on_leadership_ended(clock, from.node, Some(self.generation), effects);
        }
    }

    /// Returns the nodes that report this replica's removal, while there are too few of them for it to leave.
    pub fn removal_reporters(&self) -> impl Iterator<Item = NodeId> {
        self.removal_notices.reporters().filter(|_| !self.is_leader())
    }

    /// Queries nodes outside this replica's configuration on whether it is still a member, because the members that it
    /// knows may also have left while it was offline.
    ///
    /// The query is a pre-vote. This replica does not know which entry added the recipient, so it addresses the
    /// pre-vote as if to an initial member. A replica that was added later responds too ([`Self::on_misaddressed`]). A
    /// pre-vote that a non-member grants does not count.
    pub(super) fn query_non_members(&self, nodes: impl Iterator<Item = NodeId>, effects: &mut Effects) {
        if self.excluded || self.generation.0 >= crate::codec::NUMBER_MAX {
            return;
        }
        let message =
            ImmediateMessage::PreVote { generation: self.generation.next(), last: self.log().last() };
        for node in
            nodes.filter(|node| *node != self.settings.node && self.configuration().member(*node).is_none())
        {
            effects
                .send_now
                .push(Outgoing { to: Member { node, added_at: Position::ZERO }, message: message.clone() });
        }
    }

    /// Removes this replica, after an operator has confirmed a single node's removal notice. Returns false if there is
    /// no current notice, or if a leader counts the replica as a member.
    pub fn confirm_removal(&mut self, clock: Clock, effects: &mut Effects) -> bool {
        self.expire_removal_reports(clock.now);
        let is_reported = self.removal_reporters().next().is_some() && !self.has_live_leader(clock);
        if is_reported {
            self.mark_removed(self.removal_notices.removed_by(), effects);
        }
        is_reported
    }

    /// Drops expired reports of this replica's removal.
    pub(super) fn expire_removal_reports(&mut self, now: Monotonic) {
        if let Some(notices) = self.removal_notices.allocated_mut() {
            notices.expire_reports(now, self.settings.election_timeout);
        }
    }

    /// Returns how many nodes must report this replica's removal.
    fn removal_reports_needed(&self) -> usize {
        let current = self.configuration();
        if !current.leave_joint().contains(self.member()) || self.awaits_recovery() {
            // This replica's own log confirms the removal, or a recovery has made the replica a learner of a single
            // voter, although its log does not say so yet.
            1
        } else if current.is_voter(self.settings.node) {
            // Even a voter with only one other voter needs two reports. Its removal could not have been committed
            // without its own acknowledgement, so the first case would apply.
            2
        } else {
            // A learner of a single voter may have no second node to hear from.
            current.voters().len().clamp(1, 2)
        }
    }

    fn mark_removed(&mut self, removed_by: Position, effects: &mut Effects) {
        if !core::mem::replace(&mut self.removed, true) {
            effects.anomalies.push(Anomaly::Removed { entry: removed_by });
        }
    }
}

/// The error message for a change that would move a voter to another data directory.
const VOTER_DIRECTORY_CHANGED: &str = "a voter cannot change its data directory: make the node a learner first, and then specify the new directory";

/// Checks the counts and the order of the requested members.
fn validate_members(voters: &[NodeId], learners: &[NodeId]) -> Result<(), &'static str> {
    let is_valid_list = |nodes: &[NodeId]| nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
    if !(1..=VOTERS_MAX).contains(&voters.len()) {
        Err("a partition must have 1 to 9 voters")
    } else if learners.len() > LEARNERS_MAX {
        Err("a partition can have at most 120 learners")
    } else if !is_valid_list(voters) || !is_valid_list(learners) {
        Err("node ids must be non-zero, unique and in ascending order")
    } else if learners.iter().any(|node| voters.contains(node)) {
        Err("a node cannot be both a voter and a learner")
    } else {
        Ok(())
    }
}

const _: () = assert!(VOTERS_MAX == 9 && LEARNERS_MAX == 120, "the error messages above state these limits");
