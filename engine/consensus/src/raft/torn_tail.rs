//! Giving up a torn tail: how a partition continues without an operator after a power loss.
//!
//! A power loss can tear the same write on a majority. Nobody can then tell whether the entry was never durable, or was
//! acknowledged and became corrupt everywhere afterwards, so [denials](super::repair) cannot prove that it is
//! uncommitted. An operator would know no more than the replicas, so the elected candidate decides. It truncates its
//! log at its first blocking entry if all of these hold:
//!
//! 1. Every member has responded, with the candidate's generation durable.
//! 2. Each member either does not have the entry, or has the WAL's evidence that a crash has torn it: its batch was not
//!    proven durable, and was read without an error but failed its checksum.
//! 3. No member knows the entry to be committed, and no log that has the entry has grown since the crash.
//! 4. The entry is no configuration entry, and none follows it in any log.
//!
//! Because the entry may have been acknowledged after all, the truncation happens only in a later recovery epoch than
//! the candidate's last entry. A candidate that is not there yet moves to the next epoch with its log untouched, and
//! stands again. Whichever replica wins there collects fresh responses, so one power loss costs at most one epoch.
//!
//! `docs/internals/design/corruption.md` has the argument for the rule, and its price.

use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::Effects;
use crate::raft::membership::Member;
use tidelog_types::{Clock, Index, Position};

impl<S: DerivedState> Raft<S> {
    /// Returns the other replicas that may have the newest entries, if everything up to `committed` is committed: the
    /// members, and the voters that an uncommitted change has removed, because one of them may have been the leader.
    pub(super) fn possible_holders(&self, committed: Index) -> Vec<Member> {
        let mut holders: Vec<Member> = self.membership.peer_members().collect();
        let configured_at = self.log().configured_at().index;
        if configured_at > committed
            && let Some((_, previous)) = self.configuration_at(configured_at.prev())
        {
            let voters = previous.voters().iter().chain(previous.outgoing());
            holders.extend(voters.filter_map(|node| previous.member(*node)));
            holders.retain(|member| member.node != self.settings.node);
        }
        holders.sort_unstable();
        holders.dedup();
        holders
    }

    /// Takes the next step towards truncating a torn tail, if the conditions hold. `applied` is the last entry that the
    /// local state machine may have applied.
    pub(super) fn give_up_torn_tail(&mut self, clock: Clock, applied: Index, effects: &mut Effects) {
        let Some(entry) = self.abandoned_entry(applied) else { return };
        let is_in_new_epoch =
            self.generation.recovery_epoch() > self.log().last().generation.recovery_epoch();
        if !is_in_new_epoch {
            self.save_hard_state(clock, self.generation.plus_recovery_epochs(1), None, effects);
        }
        if self.is_sole_member() {
            // No other replica can be elected in between, and the WAL writes the hard state first.
            self.truncate(clock, entry.index.prev(), effects);
            self.timer.expire_at(clock.now);
        } else if is_in_new_epoch {
            self.truncate(clock, entry.index.prev(), effects);
            self.on_elected(clock, effects);
            tidelog_types::Branch::TornTailGivenUp.mark();
        } else {
            let by_transfer = false;
            self.become_candidate(clock, by_transfer, effects);
        }
    }

    /// Returns the first blocking entry if it meets all conditions.
    fn abandoned_entry(&self, applied: Index) -> Option<Position> {
        let index = self.first_blocking_entry().filter(|index| *index > self.durability.known_committed())?;
        let entry = Position::new(index, self.log().generation_at(index)?);
        if !self.durability.has_torn_copy(entry) {
            return None;
        }
        // The only member cannot serve until it has decided, so it does not wait for its state machine to open. A state
        // that has applied the entry is rejected afterwards, because it does not match the log.
        let is_confirmed = self.is_sole_member() || applied < index && self.is_lost_on_all_peers(entry);
        is_confirmed.then_some(entry)
    }

    /// Whether this replica is elected, and every possible holder has reported that it has no intact copy of `entry`
    /// and knows of no commit of it.
    fn is_lost_on_all_peers(&self, entry: Position) -> bool {
        let RoleState::Candidate { reports: Some(reports), .. } = &self.state else { return false };
        let committed = self.durability.known_committed().max(reports.committed());
        committed < entry.index
            && self
                .possible_holders(committed)
                .into_iter()
                .all(|member| reports.is_absent_or_torn(member, entry))
    }
}
