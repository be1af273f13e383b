//! Denials (nacks): how a candidate with damaged entries becomes leader.
//!
//! Damaged entries at or below the high-water mark are committed, so the replica waits for their bytes. Damaged entries
//! above it may be in no other log. Then no peer can supply them, and a replica with a shorter log does not get this
//! replica's vote. So a damaged replica campaigns too, one election time-out later than the others. Once elected, it
//! leads only when its log has no damage. Either the bytes are repaired, or so many voters deny the entry that no
//! majority can ever have held it, and it is truncated ([`Replica::denied`]). If neither happens, the replica waits and
//! campaigns again.
//!
//! No entry that was or can be committed is truncated. A denial counts only from a voter whose durable hard state has
//! the candidate's generation, because that voter accepts no more entries from earlier leaders. The shard asks the
//! voters, and this module counts. (The rule is that of Alagappan et al., "Protocol-Aware Recovery for Consensus-Based
//! Storage", FAST 2018.)

use super::{Replica, State};
use crate::effects::Effects;
use crate::membership::Member;
use tidelog_types::{Clock, Generation, Index, NodeId, Position};

/// The denials that an elected candidate with damage has collected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct Deciding {
    /// The damaged entry that was denied.
    at: Index,
    /// The voters that denied it.
    by: Vec<NodeId>,
}

impl Replica {
    /// Whether an election could make this replica leader: all its damaged entries are above its high-water mark, and
    /// it knows the members. A replica whose newest configuration may be lost only votes.
    pub(super) fn may_stand(&self) -> bool {
        if self.configurations.is_uncertain() {
            return false;
        }
        let lost = [self.damage.first_from(Index(1)), self.unknown_from(Index(1))];
        match lost.into_iter().flatten().min() {
            Some(first) => !self.is_alone() && first > self.high_water,
            None => true,
        }
    }

    /// Handles a won election.
    pub(super) fn elected(&mut self, clock: Clock, effects: &mut Effects) {
        let State::Candidate { votes, deciding, .. } = &mut self.state else { return };
        // A truncation may have restored an earlier configuration, whose majority is needed too.
        if !self.membership.configuration().is_won(|node| votes.has(node)) {
            return;
        }
        if self.damage.is_empty() && !self.sessions.has_unknown() {
            let votes = core::mem::take(votes);
            self.lead(clock, &votes, effects);
        } else if deciding.is_none() {
            *deciding = Some(Box::default());
            tidelog_types::Branch::CandidateDecides.mark();
        }
    }

    /// Whether this replica is elected, but cannot lead until its damaged entries are repaired or denied. The shard
    /// must ask all other voters for them at once ([`Replica::repair_wanted`]).
    pub fn is_deciding(&self) -> bool {
        matches!(&self.state, State::Candidate { deciding: Some(_), .. })
    }

    /// Truncates, at the only voter, a write that was torn when its previous run ended. No other voter can have the
    /// entries, and the caller knows that no learner has them. Returns the first truncated index.
    ///
    /// The write may have been complete, and damaged later. So a new era begins.
    pub fn cut_torn_write(&mut self, clock: Clock, effects: &mut Effects) -> Option<Index> {
        let first =
            self.damage.torn.filter(|first| *first > self.high_water && self.damage.is_wanted(*first))?;
        let now = self.configuration();
        let is_only_voter = self.membership.is_voting() && now.voters().len() == 1 && !now.is_joint();
        if !is_only_voter || self.configurations.is_uncertain() || self.configured_at().index >= first {
            return None;
        }
        self.promise(clock, self.generation.plus_eras(1), None, effects);
        self.cut(clock, first.prev(), effects);
        self.election_deadline = clock.now;
        Some(first)
    }

    /// Whether this replica can say that `entry` is not in its log: neither with its bytes, nor damaged, nor
    /// removed from the log's beginning.
    pub fn denies(&self, entry: Position) -> bool {
        match self.log.remembered_generation(entry.index) {
            Some(generation) => generation != entry.generation,
            None => entry.index > self.log.base().index,
        }
    }

    /// Handles a denial of `entry` by `from` ([`Replica::denies`]), whose durable generation is `promised`.
    pub fn denied(
        &mut self,
        clock: Clock,
        from: Member,
        entry: Position,
        promised: Generation,
        effects: &mut Effects,
    ) {
        let wanted = entry.index > self.high_water
            && self.damage.is_wanted(entry.index)
            && self.log.generation_at(entry.index) == Some(entry.generation);
        if !wanted || promised != self.generation || self.configurations.is_uncertain() {
            return;
        }
        // Only the members at that entry count, not those that were added later.
        let Some((_, configuration)) = self.configurations.at(entry.index, &self.formed) else { return };
        if !configuration.names(from) {
            return;
        }
        let State::Candidate { deciding: Some(deciding), .. } = &mut self.state else { return };
        if deciding.at != entry.index {
            **deciding = Deciding { at: entry.index, by: Vec::new() };
        }
        if !deciding.by.contains(&from.node) {
            deciding.by.push(from.node);
        }
        if configuration.is_denied(|node| deciding.by.contains(&node)) {
            self.cut(clock, entry.index.prev(), effects);
            self.elected(clock, effects);
            tidelog_types::Branch::CutByDenials.mark();
        }
    }
}
