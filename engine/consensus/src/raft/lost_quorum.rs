//! Recovery from a lost quorum: a partition continues on one replica after its majority is permanently lost.
//!
//! Nothing can be committed without a majority, and only an operator can know that the majority will not return. The
//! operator chooses a surviving replica. Under a higher generation, that replica writes a configuration in which it is
//! the only voter, and becomes the leader. The other surviving members become its learners, and keep their logs unless
//! they may have committed an entry that the leader is missing.
//!
//! A partition is also stuck if no replica has an intact copy of an entry that may have been committed. The same steps
//! resolve that case: the chosen replica truncates its log at its first corrupt entry. It never drops an entry that it
//! knows to be committed.
//!
//! If a *committed* entry became corrupt on every replica before any of them knew its effect, the chosen replica keeps
//! its entire log instead and skips the entry, assuming that the entry had no effect on the state that the layer above
//! Raft derives from the log. This is not possible if the entry changed the membership, or if the partition has a state
//! machine.
//!
//! To prevent accidents, a replica takes part in a recovery only after it has had no leader for a long time. The
//! operator must still stop the lost nodes.
//!
//! Acknowledged entries that exist only on the lost replicas are lost with them. If those replicas run again, three
//! rules keep them from doing harm:
//!
//! - The chosen replica becomes a new member ([`crate::Member`]). Messages to its former identity do not reach it, so
//!   it neither votes for the lost replicas nor confirms their entries.
//! - Its generation is [`RECOVERY_GENERATION_GAP`] higher, so its new log positions differ from all of theirs.
//! - It notifies them that they were removed ([`Raft::on_misaddressed`]). A learner does the same once it has the
//!   new configuration entry.
//!
//! The chosen replica may be lost too, before the others have heard from it. So all surviving replicas first persist a
//! higher generation ([`Raft::prepare_recovery`]), which makes a second recovery begin above the first.
//!
//! Once they have that hard state, the other replicas wait for the recovery ([`crate::Status::awaits_recovery`]). A
//! waiting replica does not campaign, and ignores messages from before the recovery, so the lost majority can neither
//! lead it nor learn the new generation from it.

use super::election::Votes;
use super::{DerivedState, Raft, RoleState};
use crate::codec::NUMBER_MAX;
use crate::raft::effects::{Effects, Outgoing};
use crate::raft::membership::{Configuration, Member, Reconfiguration};
use crate::raft::message::{ImmediateMessage, Message};
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::limits::LEARNERS_MAX;
use tidelog_types::{Clock, Generation, Index, NodeId, Position, is_before_recovery};

/// The number of generations that a recovery skips, so that the lost replicas cannot catch up through their own
/// elections.
pub const RECOVERY_GENERATION_GAP: u64 = Generation::PER_RECOVERY_EPOCH;

/// The number of election timeouts for which a chosen replica with a torn log tail waits for the next step of its
/// recovery before it campaigns again.
const PREPARED_TIMEOUTS: u32 = 10;

/// The reason why a replica rejects a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum RecoveryRejected {
    /// The partition has a leader, or had one a moment ago.
    #[error("the partition needs no recovery, because node {0} is its leader")]
    HasLeader(NodeId),
    /// An election may still succeed.
    #[error(
        "the partition has had no leader for only {0:.1?}, and a recovery requires ten election timeouts without a \
         leader"
    )]
    TooEarly(Duration),
    /// The log has changed since the recovery was planned.
    #[error(
        "the log has changed since the recovery was planned, and now ends at entry {} of generation {}: create a new \
         plan",
        .0.index, .0.generation
    )]
    LogChanged(Position),
    /// Committed entries are corrupt or have unknown effects, and cannot be skipped.
    #[error(
        "a corrupt entry cannot be skipped, because it changes the members, the partition has a state machine, or the log is incomplete"
    )]
    Corrupt,
    /// The layer above cannot limit the harm of skipping an entry, for the given reason.
    #[error("a corrupt entry cannot be skipped safely, because {0}")]
    UnsafeSkip(&'static str),
    /// More members are to be retained than a configuration can have learners.
    #[error("a partition can have at most {LEARNERS_MAX} learners: keep fewer replicas")]
    TooManyLearners,
    /// The replica's generation differs from the prepared generation.
    #[error(
        "the replica's generation {0} is not the one prepared for this recovery: another recovery may be in progress"
    )]
    Unprepared(Generation),
    /// The replica was removed, or was excluded because it lost acknowledged entries.
    #[error("this replica is excluded: it was removed, or it has lost acknowledged entries")]
    Excluded,
}

impl<S: DerivedState> Raft<S> {
    fn check_recovery_allowed(&self, clock: Clock, generation: Generation) -> Result<(), RecoveryRejected> {
        match self.contact.leader().filter(|_| self.is_leader() || self.has_live_leader(clock)) {
            Some(leader) => Err(RecoveryRejected::HasLeader(leader)),
            None if self.removed || self.excluded || generation.0 > NUMBER_MAX => {
                Err(RecoveryRejected::Excluded)
            }
            None if !self.status().is_long_leaderless(clock.now) => {
                Err(RecoveryRejected::TooEarly(self.status().leaderless_for(clock.now)))
            }
            None => Ok(()),
        }
    }

    /// Persists `generation` in preparation for a recovery on the node `chosen`. Returns whether the hard state is
    /// durable; the caller repeats the call until it is. The generation rises no faster than messages from peers could
    /// raise it.
    ///
    /// From now on, all replicas except the chosen one wait for the recovery. The chosen replica does not wait, even if
    /// it did before. So if the missing nodes return before the recovery, they learn the generation from it, and the
    /// partition works again.
    ///
    /// # Errors
    /// Returns the reason for the rejection, and changes nothing.
    pub fn prepare_recovery(
        &mut self,
        clock: Clock,
        generation: Generation,
        chosen: NodeId,
        effects: &mut Effects,
    ) -> Result<bool, RecoveryRejected> {
        let next_generation = generation.min(self.generation_max(clock));
        self.check_recovery_allowed(clock, next_generation)?;
        // A vote for nobody durably records that this replica waits for the recovery.
        let vote = (chosen != self.settings.node).then_some(NodeId::NOBODY);
        let begins_to_wait = next_generation == self.generation && self.vote.is_none() && vote.is_some();
        if next_generation > self.generation || begins_to_wait {
            self.vote = None;
            self.save_hard_state(clock, next_generation, vote, effects);
            if vote.is_none() && self.log().first_unusable().is_some() {
                // A replica with a torn log tail keeps winning elections, and each election would raise its generation
                // above the prepared one. So it postpones its next campaign.
                self.timer.expire_at(clock.now.after(self.settings.election_timeout * PREPARED_TIMEOUTS));
            }
        }
        Ok(self.generation >= generation && self.durability.is_durable(self.hard_state_ticket))
    }

    /// Whether this replica is prepared for another replica's recovery, and has no entry from after that recovery yet.
    #[inline]
    pub(super) fn awaits_recovery(&self) -> bool {
        self.vote == Some(NodeId::NOBODY) && is_before_recovery(self.log().last().generation, self.generation)
    }

    /// Whether a recovery is in progress here and `message` predates it. A response would reveal the new generation to
    /// the lost majority, and a removal notice from that majority would delete a log that the recovery needs.
    pub(super) fn ignores_for_recovery(&self, message: &Message) -> bool {
        (self.awaits_recovery() || matches!(self.state, RoleState::Recovering(..)))
            && is_before_recovery(message.generation(), self.generation)
    }

    /// Makes this replica the only voter, because an operator knows that the majority is lost. `end` is the [end of the
    /// log](crate::LogDurability::recoverable_end) for which the operator chose this replica, and `prepared` is the
    /// generation that all survivors have persisted. If a corrupt committed entry blocks the replica, `end` is its last
    /// entry, and the corrupt entries are skipped. The members in `survivors` stay as learners; they must not have
    /// committed an entry that this log is missing.
    ///
    /// Returns the position of the new configuration entry. The partition is available again when that entry is
    /// committed. A repeated call returns the same position.
    ///
    /// # Errors
    /// Returns the reason for the rejection, and changes nothing.
    pub fn recover_as_sole_voter(
        &mut self,
        clock: Clock,
        end: Position,
        prepared: Generation,
        survivors: &[NodeId],
        effects: &mut Effects,
    ) -> Result<Position, RecoveryRejected> {
        let generation = Generation(prepared.0.saturating_add(RECOVERY_GENERATION_GAP));
        self.check_recovery_allowed(clock, generation)?;
        let skips_entries = self.durability.recoverable_end(&self.environment).is_none();
        if skips_entries {
            self.durability.check_skip(&self.environment)?;
        }
        let retained_end = self.durability.recoverable_end(&self.environment).unwrap_or(self.log().last());
        if retained_end != end || self.durability.is_snapshot_point_pending() {
            return Err(RecoveryRejected::LogChanged(retained_end));
        }
        let entry = Position::new(end.index.next(), generation);
        let (_, members) = self.configuration_at(end.index).ok_or(RecoveryRejected::Corrupt)?;
        if !members.after_recovery(entry, self.settings.node, survivors).round_trips() {
            return Err(RecoveryRejected::TooManyLearners);
        }
        if !matches!(self.state, RoleState::Recovering(..)) || self.generation != generation {
            if self.generation != prepared || !is_before_recovery(self.log().last().generation, prepared) {
                return Err(RecoveryRejected::Unprepared(self.generation));
            }
            self.save_hard_state(clock, generation, Some(self.settings.node), effects);
            if end != self.log().last() {
                self.truncate(clock, end.index, effects);
            }
            if skips_entries {
                self.commit(end.index, effects);
            }
            self.state = RoleState::Recovering(self.hard_state_ticket, survivors.into());
            self.reset_election_timer(clock);
        }
        Ok(entry)
    }

    /// Becomes the only voter and the leader, once the recovery's hard state is durable.
    pub(super) fn lead_as_sole_voter(&mut self, clock: Clock, survivors: &[NodeId], effects: &mut Effects) {
        tidelog_types::Branch::MajorityRecovered.mark();
        let mut entries_after_skip = Vec::new();
        if self.log().first_unusable().is_some() {
            entries_after_skip =
                self.log().derived().entries_after_skip(self.log().newest_timestamp()).unwrap_or_default();
            self.durability.log_mut().skip_unknown();
        }
        let node = self.settings.node;
        let position = Position::new(self.log().last().index.next(), self.generation);
        let configuration = self.configuration().after_recovery(position, node, survivors);
        // Only this node counts towards a quorum from here on.
        self.membership = self
            .membership
            .with_configuration(Member { node, added_at: position }, Arc::new(configuration.clone()))
            .into();
        if let Some(notices) = self.removal_notices.allocated_mut() {
            notices.clear_reports();
        }
        self.enter_leader_state(clock, &Votes::default(), effects);
        let replaces = self.log().configured_at();
        let reconfiguration = Reconfiguration { replaces, configuration, is_forced_recovery: true };
        self.append_reconfiguration(clock, reconfiguration, effects);
        for entry in entries_after_skip {
            self.append_control_entry(clock, entry, effects);
        }
    }

    /// Returns this replica's identity under `configuration`. Only the entry of a recovery records that the chosen
    /// replica has become a new member, so after corruption of that entry the replica learns it from a repair or a
    /// snapshot. No other entry that adds a member is the first of its generation.
    pub(super) fn member_under(&self, configuration: &Configuration) -> Member {
        let generation_at = |index| self.log().generations().remembered_generation(index);
        let is_recovered = |listed: &Member| {
            let Position { index, generation } = listed.added_at;
            listed.added_at > self.member().added_at
                && generation_at(index) == Some(generation)
                && (index == Index(1)
                    || generation_at(index.prev()).is_some_and(|before| before < generation))
        };
        configuration.member(self.settings.node).filter(is_recovered).unwrap_or(self.member())
    }

    /// Makes a leader adopt the later `generation`, as if a peer had sent it. The leader therefore steps down, and an
    /// ordinary election follows.
    pub(crate) fn jump_to_generation(&mut self, clock: Clock, generation: Generation, effects: &mut Effects) {
        self.save_hard_state(clock, generation, None, effects);
        if self.is_sole_member() {
            self.timer.expire_at(clock.now);
        }
    }

    /// Whether a message comes from a replica that a recovery has dropped. That replica must not learn the current
    /// generation, because the lost majority could then elect a leader with a higher one.
    pub(super) fn is_from_dropped_replica(&self, from: Member, generation: Generation) -> bool {
        is_before_recovery(generation, self.log().last().generation) && !self.configuration().contains(from)
    }

    /// Handles a message from `from` that is addressed to an earlier replica on this node. If the sender was removed
    /// while it was offline, it is sent a removal notice.
    pub(super) fn on_misaddressed(&self, from: Member, effects: &mut Effects) {
        if let Some(removal_entry) = self.removal_of(from).filter(|_| !self.removed) {
            effects
                .send_now
                .push(Outgoing { to: from, message: ImmediateMessage::Removed { entry: removal_entry } });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::raft::fixtures;

    /// Regression: a recovery retained two former voters on top of the maximum number of learners. The node could not
    /// decode that entry, and never started again.
    #[test]
    fn recovery_rejects_too_many_learners() {
        let nodes = |ids: core::ops::RangeInclusive<u64>| ids.map(NodeId).collect::<Vec<_>>();
        // Nodes 1 to 3 are voters, and the following nodes are the maximum number of learners.
        let added_at = Position::new(Index(1), Generation(1));
        let last_node = 3 + tidelog_types::limits::LEARNERS_MAX as u64;
        let members =
            Configuration::new(nodes(1..=3)).with_members(added_at, &nodes(1..=3), &nodes(4..=last_node));
        let mut clock = Clock::default();
        let effects = &mut Effects::default();
        let mut replica = fixtures::start(1, members, &[]);
        // A recovery needs ten election timeouts without a leader.
        clock.now = clock.now.after(Duration::from_secs(1));
        let prepared = Generation::ZERO.plus_recovery_epochs(2);
        replica.prepare_recovery(clock, prepared, NodeId(1), effects).unwrap();
        let mut recover_with = |survivors| {
            replica.recover_as_sole_voter(clock, Position::ZERO, prepared, &nodes(survivors), effects)
        };
        assert_eq!(recover_with(2..=last_node), Err(RecoveryRejected::TooManyLearners));
        assert_eq!(
            recover_with(2..=last_node - 2),
            Ok(Position::new(Index(1), prepared.plus_recovery_epochs(1)))
        );
    }
}
