//! Changes of the members: how one is proposed, what a leader does until it is finished, and what becomes of
//! a replica that its partition does not have any more.
//!
//! A configuration is an entry, and holds at each replica from the moment at which it is in its log
//! (`state/configurations.rs`). Other voters come through a *joint* configuration, in which both sets decide
//! together: one change at a time, and any two configurations that can be in force at once have a voter in
//! common in all of their majorities (invariant 15). Whoever leads ends a joint configuration once it is
//! committed, also one that an earlier leader began.
//!
//! A leader proposes a change only if it could go on with it: it has committed an entry of its own
//! generation, the change before is finished, the request names the configuration that it follows, each new
//! voter has caught up as a learner, and a majority of the voters to come answers and has nearly all of the
//! log. (Ongaro, "Consensus: Bridging Theory and Practice", chapter 4.)

use super::leader::Entry;
use super::progress::Progress;
use super::{Replica, State};
use crate::effects::{Effects, LogOpKind, Outgoing, Trouble};
use crate::membership::{Change, ChangeRefused, Configuration, Member, Membership, Reconfiguration};
use crate::message::Free;
use crate::state::configurations::Configurations;
use core::cmp::Reverse;
use std::sync::Arc;
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::record::record_bytes;
use tidelog_types::{Clock, Index, Monotonic, NodeId, Position, RecordKind};

impl Replica {
    /// The configuration in force: the newest in the log, committed or not.
    pub fn configuration(&self) -> &Configuration {
        self.membership.configuration()
    }

    /// The entry that it is of; [`Position::ZERO`] if the partition was formed with it. Its index is the
    /// configuration's id.
    pub fn configured_at(&self) -> Position {
        self.configurations.newest_at()
    }

    /// This replica, as a member.
    pub fn member(&self) -> Member {
        self.membership.own()
    }

    /// The member that a node is in the configuration in force.
    pub fn member_of(&self, node: NodeId) -> Option<Member> {
        self.membership.configuration().member(node)
    }

    /// Whether its partition does not have it any more. It does nothing then, and its data may go.
    pub fn is_removed(&self) -> bool {
        self.removed
    }

    /// Whether this replica stands for election: as a voter, or because the configuration that takes its
    /// vote is not known to be committed. In that case it may be the only one that has the entry of that
    /// configuration, and then nobody else can be elected. Its own vote does not count, and it leaves
    /// when the entry is committed.
    pub(super) fn stands(&self) -> bool {
        if self.log.last().index < self.sessions.told_to() {
            return false; // it lacks entries that it knows to be committed
        }
        if self.awaits_recovery() {
            return false;
        }
        let at = self.configurations.newest_at();
        let before = || self.configurations.at(at.index.prev(), &self.formed);
        let was_voter =
            |before: &Configuration| before.is_voter(self.config.node) && before.names(self.member());
        self.membership.is_voting()
            || at.index > self.high_water && before().is_some_and(|(_, before)| was_voter(&before))
    }

    /// The log has changed: the configuration in force is its newest.
    pub(super) fn follow_configuration(&mut self, now: Monotonic) {
        let newest = self.configurations.newest().map_or(&self.formed, |(_, configuration)| configuration);
        if self.membership.is_of(newest) {
            return;
        }
        self.membership = Membership::new(self.membership.own(), Arc::clone(newest)).into();
        if let Some(confirmed) = &mut self.confirmed {
            confirmed.follow(self.membership.members(), |_| Index::ZERO);
        }
        let last = self.log.last().index;
        if let State::Leader(leader) = &mut self.state {
            leader.progress.follow(self.membership.members(), |_| Progress::new(last, now, None));
        }
    }

    /// Asks for other members. The change is done when the entry returned is committed, and, if it made the
    /// configuration joint, the entry that ends that ([`Replica::configured_at`]). If the members are those
    /// already, it is the entry that made them so.
    ///
    /// # Errors
    /// Says what is to be done before.
    pub fn change(
        &mut self,
        clock: Clock,
        change: &Change,
        effects: &mut Effects,
    ) -> Result<Position, ChangeRefused> {
        let Change { expect, ref voters, ref learners, ref newcomers, renews } = *change;
        let State::Leader(leader) = &self.state else {
            return Err(ChangeRefused::NotLeader { hint: self.leader });
        };
        if self.high_water < leader.first {
            return Err(ChangeRefused::TooEarly);
        }
        let at = self.configurations.newest_at();
        let now = self.membership.configuration();
        if at.index > self.high_water || now.is_joint() {
            return Err(ChangeRefused::Underway { index: at.index });
        }
        let next = Position::new(self.log.last().index.next(), self.generation);
        let next = now.changed_with(next, voters, learners, newcomers);
        if newcomers
            .iter()
            .any(|told| next.member(told.node).is_some() && next.newcomer(told.node) != Some(*told))
        {
            return Err(ChangeRefused::Invalid(VOTES));
        }
        if next == *now && !renews {
            return Ok(at);
        }
        if leader.transfers.is_under_way() {
            return Err(ChangeRefused::HandingOver); // it could not be elected without the new entry
        }
        if !self.damage.is_empty() {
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
        Ok(self.configure(clock, next, effects))
    }

    /// Whether a member has nearly all of this leader's log, and was heard a moment ago.
    pub fn has_caught_up(&self, node: NodeId, clock: Clock) -> bool {
        let State::Leader(leader) = &self.state else { return false };
        let timeout = self.config.election_timeout;
        node == self.config.node
            || leader.progress.get(node).is_some_and(|peer| peer.is_close(clock.now, timeout))
    }

    /// Makes the entry of a configuration, which holds from here on.
    fn configure(&mut self, clock: Clock, configuration: Configuration, effects: &mut Effects) -> Position {
        let replaces = self.configurations.newest_at();
        self.enter(clock, Reconfiguration { replaces, configuration, recovers: false }, effects)
    }

    /// The same for one whose content is known.
    pub(super) fn enter(
        &mut self,
        clock: Clock,
        content: Reconfiguration,
        effects: &mut Effects,
    ) -> Position {
        assert!(content.is_readable(), "a configuration that cannot be read back is refused before");
        let payload = content.encode();
        let entry = Entry {
            record_bytes: u32::try_from(record_bytes(payload.len(), false)).unwrap_or(u32::MAX),
            payload_crc: tidelog_types::checksum(&payload),
            ..Entry::of(RecordKind::Configuration)
        };
        let entry = self.extend(clock, entry);
        self.configurations.push(entry.position, content.configuration);
        self.follow_configuration(clock.now);
        self.order(LogOpKind::Configure { entry, payload }, effects);
        effects.role_changed = true;
        entry.position
    }

    /// The leader does what its configuration asks for, once that is committed: ends a joint one, tells those
    /// who have left, and leaves itself.
    pub(super) fn settle_configuration(&mut self, clock: Clock, effects: &mut Effects) {
        let at = self.configurations.newest_at();
        let State::Leader(leader) = &mut self.state else { return };
        if at.index > self.high_water || self.high_water < leader.first || leader.settled == Some(at.index) {
            return;
        }
        leader.settled = Some(at.index);
        if self.membership.configuration().is_joint() {
            tidelog_types::Branch::JointInherited.mark_if(at.generation < self.generation);
            let next = self.membership.configuration().left();
            self.configure(clock, next, effects);
            return;
        }
        for to in self.former_members() {
            effects.send_now.push(Outgoing { to, message: Free::Removed { by: at } });
        }
        if !self.membership.is_voting() {
            self.retire(clock, at, effects);
        }
    }

    /// The configurations that the log is known to have, oldest first; without the one of formation.
    pub fn configurations(&self) -> impl Iterator<Item = &Configuration> {
        self.configurations.known()
    }

    pub(crate) fn known_configurations(&self) -> &Configurations {
        &self.configurations
    }

    /// Replicas on other nodes that the configuration in force does not have any more, as far back as it is
    /// known.
    fn former_members(&self) -> Vec<Member> {
        let now = self.membership.configuration();
        let all = core::iter::once(&*self.formed).chain(self.configurations.known());
        let members = all.flat_map(|then| then.members().into_iter().filter_map(|node| then.member(node)));
        let mut former: Vec<Member> =
            members.filter(|member| !now.names(*member) && member.node != self.config.node).collect();
        former.sort_unstable();
        former.dedup();
        former
    }

    /// The channel to `node` has come up. If it was a member, it may have been away when it was removed.
    pub(super) fn remind(&mut self, node: NodeId) {
        if self.configurations.newest_at() == Position::ZERO {
            return; // the members are those of formation
        }
        let former = self.former_members().into_iter().filter(|member| member.node == node);
        self.reminds.extend(former.collect::<Vec<Member>>());
        self.reminds.sort_unstable();
        self.reminds.dedup();
    }

    /// A leader's heartbeat is due, or has come to a follower: former members that are there again, or that
    /// this follower has not told yet, are told that they are no members.
    pub(super) fn tell_former_members(&mut self, effects: &mut Effects) {
        let at = self.configurations.newest_at();
        if at == Position::ZERO || at.index > self.high_water || self.membership.configuration().is_joint() {
            return;
        }
        if self.reminded != at && !self.is_leader() {
            self.reminded = at;
            *self.reminds = self.former_members();
        }
        // Some were noted under a configuration that was cut since: they may be members.
        let now = self.membership.configuration();
        let reminds = self
            .reminds
            .used()
            .into_iter()
            .flat_map(|all| all.drain(..))
            .filter(|member| !now.names(*member));
        effects.send_now.extend(reminds.map(|to| Outgoing { to, message: Free::Removed { by: at } }));
    }

    /// The configuration without this leader among its voters is committed: the voter with the most of the
    /// log is asked to stand at once, and this replica leads no more.
    fn retire(&mut self, clock: Clock, by: Position, effects: &mut Effects) {
        tidelog_types::Branch::LeaderRetires.mark();
        let State::Leader(leader) = &self.state else { return };
        let voters = leader.progress.iter().filter(|(peer, _)| self.configuration().is_voter(peer.node));
        if let Some((to, _)) = voters.max_by_key(|(peer, progress)| (progress.counted(), Reverse(*peer))) {
            let message = Free::HandOver { generation: self.generation, transfer: 0 };
            effects.send_now.push(Outgoing { to, message });
        }
        self.step_down(clock, effects);
        if !self.configuration().names(self.member()) {
            self.leave(by, effects);
        }
    }

    /// The last committed entry, if the configuration there does not have this replica (any more). One that
    /// was added later than that is not meant. One whose entry was cut is.
    pub(super) fn removal_of(&self, member: Member) -> Option<Position> {
        let (_, configuration) = self.configurations.at(self.high_water, &self.formed)?;
        let at = Position::new(self.high_water, self.log.generation_at(self.high_water)?);
        (at > member.added && !configuration.names(member)).then_some(at)
    }

    /// Another replica says that this one is not a member any more. A replica that has a leader does not
    /// leave before that leader says it too.
    ///
    /// The data of a replica that leaves is deleted, so one node alone is not believed: two have to say it
    /// at about the same time. One is enough if this log holds a configuration that removes the replica,
    /// and for a learner of a single voter. While a leader counts this replica as a member, nobody is
    /// believed but that leader.
    pub(super) fn on_removed(&mut self, clock: Clock, from: Member, by: Position, effects: &mut Effects) {
        // A replica that was added later, or has committed another entry there, was not removed by it.
        let contradicts = by.index <= self.high_water
            && (self.log.generation_at(by.index).is_some_and(|generation| generation != by.generation)
                || self
                    .configurations
                    .at(by.index, &self.formed)
                    .is_some_and(|(_, at)| at.names(self.member())));
        if self.is_leader() || by <= self.member().added || contradicts {
            return;
        }
        self.dismissals.expire(clock.now, self.config.election_timeout);
        let leader_agrees = |leader| leader == from.node || self.dismissals.has(leader);
        if self.is_led(clock) && !self.leader.is_some_and(leader_agrees) {
            return;
        }
        self.dismissals.note(clock.now, from.node, by);
        if self.dismissals.nodes().len() >= self.dismissals_needed() {
            tidelog_types::Branch::ReplicaDismissed.mark();
            self.leave(by, effects);
        } else if self.leader == Some(from.node) {
            // Nobody leads this replica, whatever the beats of that shard say: it asks the others, who tell it too.
            self.leadership_ended(clock, from.node, Some(self.generation), effects);
        }
    }

    /// Whether a leader was heard not long ago, or its shard vouches for it.
    pub(super) fn is_led(&self, clock: Clock) -> bool {
        self.is_vouched()
            || self.heard.is_some_and(|heard| clock.now.since(heard) < self.config.election_timeout)
    }

    /// Nodes that say that this replica is no member any more, while too few do for it to leave.
    pub fn dismissed_by(&self) -> impl Iterator<Item = NodeId> {
        self.dismissals.nodes().filter(|_| !self.is_leader())
    }

    /// Asks nodes that its configuration does not have whether this replica is still a member. Those that it knows
    /// may have left the partition as well while it was away.
    ///
    /// The question is a pre-vote to the node's first replica. A later replica answers it too ([`Self::turn_away`]). A
    /// pre-vote that such a node grants does not count.
    pub fn ask_strangers(&self, nodes: impl Iterator<Item = NodeId>, effects: &mut Effects) {
        if self.barred || self.generation.0 >= crate::codec::NUMBER_MAX {
            return;
        }
        let message = Free::PreVote { generation: self.generation.next(), last: self.log.last() };
        for node in nodes.filter(|node| *node != self.config.node && self.member_of(*node).is_none()) {
            effects
                .send_now
                .push(Outgoing { to: Member { node, added: Position::ZERO }, message: message.clone() });
        }
    }

    /// An operator confirms what one node says: that this replica is no member any more. False if none says
    /// so now, or a leader counts it as a member.
    pub fn forget(&mut self, clock: Clock, effects: &mut Effects) -> bool {
        self.dismissals.expire(clock.now, self.config.election_timeout);
        let told = self.dismissed_by().next().is_some() && !self.is_led(clock);
        if told {
            self.leave(self.dismissals.by, effects);
        }
        told
    }

    /// How many nodes have to say that this replica is no member any more.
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
            effects.trouble.push(Trouble::Removed { by });
        }
    }
}

/// Why a change is refused that would leave a voter's vote with another data directory.
const VOTES: &str =
    "a voter cannot go on with another data directory: make the node a learner, and name the directory then";

/// Whether a partition can have such members, whoever they are.
fn is_possible(voters: &[NodeId], learners: &[NodeId]) -> Result<(), &'static str> {
    let sorted = |nodes: &[NodeId]| nodes.is_sorted_by(|a, b| a < b) && !nodes.contains(&NodeId(0));
    if !(1..=VOTERS_MAX).contains(&voters.len()) {
        Err("a partition has 1 to 9 voters")
    } else if learners.len() > LEARNERS_MAX {
        Err("a partition has at most 64 learners")
    } else if !sorted(voters) || !sorted(learners) {
        Err("members are named once, in ascending order")
    } else if learners.iter().any(|node| voters.contains(node)) {
        Err("a node is either a voter or a learner")
    } else {
        Ok(())
    }
}

const _: () = assert!(VOTERS_MAX == 9 && LEARNERS_MAX == 64, "the messages above say so");
