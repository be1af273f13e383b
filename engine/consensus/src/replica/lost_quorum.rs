//! Recovery from a lost quorum: a partition continues on one replica after its majority is lost for good.
//!
//! Nothing can be committed without a majority, and only an operator can know that the majority will not return. The
//! operator chooses the replica with the newest log. Under a higher generation, that replica writes a configuration in
//! which it is the only voter, and leads. The other surviving members become its learners, and keep their logs unless
//! these are newer.
//!
//! A partition is also stuck if no replica has the bytes of an entry that may have been committed. The same steps
//! resolve that: the chosen replica truncates its log at its first damaged entry. It never drops an entry that it knows
//! to be committed.
//!
//! If a *committed* entry is corrupt on every replica before any of them knew its effect, the chosen replica keeps its
//! whole log instead, and skips the entry: it assumes that the entry changed no fencing token, cursor or setting. This is
//! not possible if the entry changed the members, or if the partition has a state machine.
//!
//! A replica takes part in a recovery only after it has had no leader for a long time. This prevents accidents. The operator must still
//! stop the lost nodes.
//!
//! Acknowledged entries that only the lost replicas have are lost with them. If those replicas run again, three rules
//! keep them out:
//!
//! - The chosen replica becomes a new member ([`crate::Member`]). Messages to its former identity do not reach it, so
//!   it neither votes for the lost replicas nor confirms their entries.
//! - Its generation is [`GENERATIONS_LEFT_OUT`] higher, so its new positions differ from all of theirs.
//! - It tells them that they were removed ([`Replica::on_misaddressed`]). A learner does the same once it has the entry.
//!
//! The chosen replica may be lost too, before the others have heard from it. So all surviving replicas first persist a
//! higher generation ([`Replica::prepare_recovery`]). A second recovery then begins above the first.
//!
//! With that hard state, the other replicas begin to wait for the recovery ([`crate::Status::awaits_recovery`]). A waiting
//! replica does not campaign, and ignores messages from before the recovery. So the lost majority can neither lead it
//! nor learn a generation from it.

use super::election::Votes;
use super::leader::NewEntry;
use super::{Replica, RoleState};
use crate::codec::NUMBER_MAX;
use crate::effects::{Effects, LogOpKind, Outgoing};
use crate::membership::{Member, Reconfiguration};
use crate::message::{FreeMessage, Message};
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::limits::{CURSORS_MAX, LEARNERS_MAX};
use tidelog_types::{Clock, Control, CursorName, Generation, Index, NodeId, Position, is_before_recovery};

/// The number of generations that a recovery skips, so that the lost replicas cannot catch up by their own elections.
pub const GENERATIONS_LEFT_OUT: u64 = Generation::ERA;

/// The number of election timeouts for which a chosen replica with a torn end waits for the next step of its recovery,
/// before it campaigns again.
const PREPARED_TIMEOUTS: u32 = 10;

/// Returns the name of the cursor that a recovery sets when it skips entries.
fn recovery_cursor() -> CursorName {
    "tidelog-recovery".parse().expect("the name is valid")
}

/// The reason why a replica refuses a recovery.
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum NoRecovery {
    /// The partition has a leader, or had one a moment ago.
    #[error("node {0} leads the partition: it needs no recovery")]
    Led(NodeId),
    /// An election may still succeed.
    #[error("it has had no leader for only {0:.1?}, and a recovery needs ten election time-outs without one")]
    Early(Duration),
    /// The log has changed since the recovery was planned.
    #[error("the log ends at entry {} of generation {}, not where the plan says: make a new plan", .0.index, .0.generation)]
    Moved(Position),
    /// Committed entries are damaged, or unknown.
    #[error(
        "a corrupt entry cannot be skipped, because it changes the members, the partition has a state machine, or the log is incomplete"
    )]
    Damaged,
    /// Skipping an entry needs a new cursor, which protects the records from retention.
    #[error(
        "a corrupt entry cannot be skipped safely, because the partition has {CURSORS_MAX} cursors and the recovery needs one more"
    )]
    CursorsFull,
    /// More members are to be kept than a configuration has learners.
    #[error("a partition has at most {LEARNERS_MAX} learners: keep fewer replicas")]
    TooMany,
    /// The replica has another generation than the one that was prepared.
    #[error("its generation {0} was not prepared for this recovery: another one may be under way")]
    Unprepared(Generation),
    /// The replica was removed or excluded.
    #[error("this replica takes no part any more: it was removed, or it is an older state of itself")]
    Excluded,
}

impl Replica {
    fn may_recover(&self, clock: Clock, generation: Generation) -> Result<(), NoRecovery> {
        match self.contact.leader().filter(|_| self.is_leader() || self.is_led(clock)) {
            Some(leader) => Err(NoRecovery::Led(leader)),
            None if self.removed || self.excluded || generation.0 > NUMBER_MAX => Err(NoRecovery::Excluded),
            None if !self.status().is_long_leaderless(clock.now) => {
                Err(NoRecovery::Early(self.status().leaderless_for(clock.now)))
            }
            None => Ok(()),
        }
    }

    /// Persists `generation` in preparation for a recovery on the node `chosen`. Returns whether the hard state is
    /// durable; the caller repeats the call until it is. The generation rises no faster than messages of peers could
    /// raise it.
    ///
    /// All replicas but the chosen one wait for the recovery from now on. The chosen one does not, even if it did
    /// before. So if the missing nodes return before the recovery, they learn the generation from it, and the partition
    /// works again.
    ///
    /// # Errors
    /// The reason for the refusal. Nothing has changed then.
    pub fn prepare_recovery(
        &mut self,
        clock: Clock,
        generation: Generation,
        chosen: NodeId,
        effects: &mut Effects,
    ) -> Result<bool, NoRecovery> {
        let next = generation.min(self.generation_max(clock));
        self.may_recover(clock, next)?;
        let vote = (chosen != self.config.node).then_some(NodeId::NOBODY);
        if next > self.generation || (next == self.generation && self.vote.is_none() && vote.is_some()) {
            self.vote = None;
            self.save_hard_state(clock, next, vote, effects);
            if vote.is_none() && self.log.first_unusable().is_some() {
                // A replica with a torn end wins its elections, and each would overtake the prepared generation.
                self.timer.expire_at(clock.now.after(self.config.election_timeout * PREPARED_TIMEOUTS));
            }
        }
        Ok(self.generation >= generation && self.tickets.is_durable(self.hard_state_ticket))
    }

    /// Whether this replica is prepared for another replica's recovery, and has no entry from after that recovery yet.
    #[inline]
    pub(super) fn awaits_recovery(&self) -> bool {
        self.vote == Some(NodeId::NOBODY) && is_before_recovery(self.log.last().generation, self.generation)
    }

    /// Whether a recovery is in progress here, and `message` is from before it. An answer would reveal the new
    /// generation to the lost majority. A removal notice from that majority would delete a log that the recovery needs.
    pub(super) fn ignores_for_recovery(&self, message: &Message) -> bool {
        (self.awaits_recovery() || matches!(self.state, RoleState::Recovering(..)))
            && is_before_recovery(message.generation(), self.generation)
    }

    /// Makes this replica the only voter, because an operator knows that the majority is lost. `end` is the
    /// [end](Self::recoverable_end) for which the operator chose this replica, and `prepared` is the generation that
    /// all have persisted. If a committed entry blocks the replica, `end` is its last entry, and the corrupt entries are
    /// skipped. The members in `kept` stay as learners; their logs must not be newer.
    ///
    /// Returns the position of the new configuration entry. The partition is available again when that entry is
    /// committed. A repeated call returns the same position.
    ///
    /// # Errors
    /// The reason for the refusal. Nothing has changed then.
    pub fn recover_alone(
        &mut self,
        clock: Clock,
        end: Position,
        prepared: Generation,
        kept: &[NodeId],
        effects: &mut Effects,
    ) -> Result<Position, NoRecovery> {
        let generation = Generation(prepared.0.saturating_add(GENERATIONS_LEFT_OUT));
        self.may_recover(clock, generation)?;
        let skips_entries = self.recoverable_end().is_none();
        if skips_entries && !self.can_skip_corrupt_entries() {
            return Err(NoRecovery::Damaged);
        }
        if skips_entries
            && !self.log.newest_state().has_room_for(recovery_cursor(), self.log.newest_timestamp())
        {
            return Err(NoRecovery::CursorsFull);
        }
        let kept_to = self.recoverable_end().unwrap_or(self.log.last());
        if kept_to != end || self.pending.has_base() {
            return Err(NoRecovery::Moved(kept_to));
        }
        let entry = Position::new(end.index.next(), generation);
        let (_, members) = self.configuration_at(end.index).ok_or(NoRecovery::Damaged)?;
        if !members.recovered(entry, self.config.node, kept).is_readable() {
            return Err(NoRecovery::TooMany);
        }
        if !matches!(self.state, RoleState::Recovering(..)) || self.generation != generation {
            if self.generation != prepared || !is_before_recovery(self.log.last().generation, prepared) {
                return Err(NoRecovery::Unprepared(self.generation));
            }
            self.save_hard_state(clock, generation, Some(self.config.node), effects);
            if end != self.log.last() {
                self.truncate(clock, end.index, effects);
            }
            if skips_entries {
                self.commit(end.index, effects);
            }
            self.state = RoleState::Recovering(self.hard_state_ticket, kept.to_vec());
            self.await_leader(clock);
        }
        Ok(entry)
    }

    /// Whether this replica could lead if its corrupt entries had no effect.
    fn can_skip_corrupt_entries(&self) -> bool {
        let last = self.log.last().index;
        !self.environment.has_state_machine
            && self.log.configurations().unknown_from(Index(1)).is_none()
            && (self.log.sessions().covered_to()..=self.tickets.index()).contains(&last)
    }

    /// Becomes the only voter and the leader, once the recovery's hard state is durable.
    pub(super) fn lead_alone(&mut self, clock: Clock, kept: &[NodeId], effects: &mut Effects) {
        tidelog_types::Branch::MajorityRecovered.mark();
        let skips_entries = self.log.first_unusable().is_some();
        if skips_entries {
            self.log.skip_unknown();
        }
        let node = self.config.node;
        let at = Position::new(self.log.last().index.next(), self.generation);
        let configuration = self.configuration().recovered(at, node, kept);
        // Only this node counts from here on.
        self.membership =
            self.membership.changed(Member { node, added: at }, Arc::new(configuration.clone())).into();
        if let Some(notices) = self.notices.used() {
            notices.clear_reports();
        }
        self.begin_leading(clock, &Votes::default(), effects);
        let replaces = self.log.configured_at();
        let content = Reconfiguration { replaces, configuration, recovers: true };
        self.enter(clock, content, effects);
        if skips_entries {
            self.protect_records(clock, effects);
        }
    }

    /// Sets a cursor at the start of the log, which the operator deletes. A skipped entry may have set a cursor, and
    /// retention would otherwise remove the records that it protected at once.
    fn protect_records(&mut self, clock: Clock, effects: &mut Effects) {
        let offset = Some(self.log.newest_state().start());
        let cursor = Control::Cursor { name: recovery_cursor().pack(), offset, expiry_ms: 0, token: 0 };
        let entry = self.extend(clock, NewEntry::of(cursor));
        self.order(LogOpKind::Make(Box::new(entry)), effects);
    }

    /// Whether a message comes from a replica that a recovery has dropped. That replica must not learn the generation,
    /// because the lost majority could then elect a leader above it.
    pub(super) fn is_from_dropped_replica(&self, from: Member, generation: Generation) -> bool {
        is_before_recovery(generation, self.log.last().generation) && !self.configuration().names(from)
    }

    /// Handles a message from `from` to an earlier replica of this node. If the sender was removed while it was away,
    /// it is told so.
    pub(super) fn on_misaddressed(&self, from: Member, effects: &mut Effects) {
        if let Some(by) = self.removal_of(from).filter(|_| !self.removed) {
            effects.send_now.push(Outgoing { to: from, message: FreeMessage::Removed { by } });
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Config, Configuration, RestoredState};

    /// A recovery kept two voters beside the most learners. The node could not read that entry, and never started again.
    #[test]
    fn a_recovery_keeps_no_more_learners_than_its_entry_can_name() {
        let nodes = |ids: core::ops::RangeInclusive<u64>| ids.map(NodeId).collect::<Vec<_>>();
        let (added, last) =
            (Position::new(Index(1), Generation(1)), 3 + tidelog_types::limits::LEARNERS_MAX as u64);
        let config = Config {
            configuration: Configuration::new(nodes(1..=3)).changed(added, &nodes(1..=3), &nodes(4..=last)),
            session_expiry: Duration::ZERO,
            fences_kept: 1,
            ..crate::fixtures::config()
        };
        let (mut clock, effects) = (Clock::default(), &mut Effects::default());
        let mut replica = Replica::new(config, RestoredState::new(), clock);
        clock.now = clock.now.after(Duration::from_secs(1));
        let prepared = Generation::ZERO.plus_eras(2);
        replica.prepare_recovery(clock, prepared, NodeId(1), effects).unwrap();
        let mut extend_from =
            |kept| replica.recover_alone(clock, Position::ZERO, prepared, &nodes(kept), effects);
        assert_eq!(extend_from(2..=last), Err(NoRecovery::TooMany));
        assert_eq!(extend_from(2..=last - 2), Ok(Position::new(Index(1), prepared.plus_eras(1))));
    }
}
