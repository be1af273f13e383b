//! Repair: damaged entries get their bytes back from peers.
//!
//! The shard finds and reports the damage, and fetches the bytes. A repair is a log step with a ticket like any other.
//! Entries count as undamaged when it is durable, and entries that were truncated meanwhile stay truncated.
//!
//! # Which corruption keeps a replica from leading
//! A leader needs the effects of all its entries (sessions, fences, cursors, offsets), but not the bytes of committed
//! ones. So a corrupt entry that is committed, has a known effect and was applied fails only the reads that reach it. The
//! replica can still lead, and a trim or retention can remove the entry. [`Replica::first_blocking_entry`] owns this rule.
//!
//! # Denials: how a candidate with damaged entries becomes leader
//! A replica waits for the bytes of a blocking entry at or below the high-water mark, because that is committed. Damaged
//! entries above it may be in no other log. Then no peer can supply them, and a replica with a shorter log does not get this
//! replica's vote. So a damaged replica campaigns too, one election time-out later than the others. Once elected, it
//! leads only when no entry blocks it. Either the bytes are repaired, or so many voters deny the entry that no
//! majority can ever have held it, and it is truncated ([`Replica::denied`]). If neither happens, the replica waits and
//! campaigns again.
//!
//! No entry that was or can be committed is truncated. A denial counts only from a voter whose durable hard state has
//! the candidate's generation, because that voter accepts no more entries from earlier leaders. The shard asks the
//! voters, and this module counts. (The rule is that of Alagappan et al., "Protocol-Aware Recovery for Consensus-Based
//! Storage", FAST 2018.)

use super::follower::has_valid_content;
use super::{Replica, RoleState};
use crate::effects::{Effects, LogOpKind};
use crate::membership::Member;
use crate::message::Entries;
use crate::state::damage::DamagedRange;
use tidelog_types::{Clock, EntryMeta, Generation, Index, NodeId, Position, RecordKind, Ticket};

/// The denials that an elected candidate with damage has collected.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub(super) struct DenialTally {
    /// The damaged entry that was denied.
    at: Index,
    /// The voters that denied it.
    by: Vec<NodeId>,
}

impl Replica {
    /// Returns the first entry that keeps this replica from leading: the log [needs](crate::Log::first_unusable) it, or
    /// it is corrupt and the state machine has yet to apply it.
    pub fn first_blocking_entry(&self) -> Option<Index> {
        let unapplied = self.log.damaged_from(self.log.damage().applied.next());
        let unapplied = unapplied.filter(|_| self.environment.has_state_machine);
        self.log.first_unusable().into_iter().chain(unapplied).min()
    }

    /// Records the last entry that the state machine has applied. Call it before [`crate::Input::Damaged`], and while the
    /// log has damage. Otherwise the state machine is assumed to need every entry.
    pub fn note_applied(&mut self, applied: Index) {
        self.log.note_applied(applied);
    }

    /// Returns the last entry that a recovery would keep, or `None` if a committed entry blocks this replica.
    pub fn recoverable_end(&self) -> Option<Position> {
        let blocking = self.first_blocking_entry();
        self.log.recoverable_end().filter(|end| blocking.is_none_or(|first| first > end.index))
    }

    /// Marks entries as damaged. Entries that are not in the log are ignored.
    pub(super) fn damaged(&mut self, clock: Clock, range: DamagedRange, effects: &mut Effects) {
        let DamagedRange { first, last, generation } = range;
        // Entries that are not kept any more cannot be damaged.
        let first = first.max(self.log.base().index.next());
        let Some(last) = self.log.generations().last_within(Position::new(last, generation)) else { return };
        let last = last.index;
        let there = self.log.generation_at(first) == Some(generation);
        if !there || first > last {
            return;
        }
        self.log.mark_damaged(first, last);
        tidelog_types::Branch::LeaderDamaged.mark_if(self.is_leader());
        // A leader stays in office. It does not count itself for damaged entries, and fetches them from peers. A sole
        // member has no peer to fetch from.
        if self.is_leader() && !(self.is_alone() && self.first_blocking_entry().is_some()) {
            return;
        }
        self.step_down(clock, effects);
        if self.is_alone() {
            self.commit(self.committed_alone(), effects);
        }
    }

    /// Returns the high-water mark of a sole member that cannot lead because of damage. Its durable entries are
    /// committed, and no peer can tell it so. Suspect entries may never have been durable.
    pub(super) fn committed_alone(&self) -> Index {
        let suspect = self.log.damage().suspect_from(self.log.high_water().next());
        suspect.map_or(self.tickets.index(), Index::prev).max(self.log.high_water())
    }

    /// Takes verified entries from a peer. The ones that are damaged here become [`LogOpKind::Repair`] steps, for which
    /// the caller has the bytes.
    #[cold]
    pub(super) fn repair(&mut self, clock: Clock, came: Entries<'_>, effects: &mut Effects) {
        let mut rest = came.metas;
        while let Some((first, _)) = rest.split_first() {
            // A step is a run of consecutive damaged entries.
            let run = rest
                .iter()
                .zip(first.position.index.0..)
                .take_while(|(entry, at)| entry.position.index.0 == *at && self.is_wanted_as(entry));
            let run = run.count();
            let (these, behind) = rest.split_at(run.max(1));
            rest = behind;
            if run == 0 {
                continue;
            }
            let fits = these.iter().take_while(|entry| self.apply_repaired_meta(entry, came)).count();
            let Some(last) = fits.checked_sub(1).and_then(|at| these.get(at)) else {
                self.incidents.note_malformed("an entry that contradicts the log around it");
                continue;
            };
            if fits < these.len() {
                self.incidents.note_malformed("an entry that contradicts the log around it");
            }
            let (first, last) = (first.position.index, last.position.index);
            let ticket = self.order(LogOpKind::Repair { first, last }, effects);
            self.log.begin_repair(ticket, first, last);
            tidelog_types::Branch::EntriesRepaired.mark();
        }
        self.follow_configuration(clock.now);
    }

    fn is_wanted_as(&self, entry: &EntryMeta) -> bool {
        let Position { index, generation } = entry.position;
        index >= self.kept_from()
            && self.log.damage().is_wanted(index)
            && self.log.generation_at(index) == Some(generation)
            && self.log.generation_at(index.prev()) == Some(entry.prev_generation)
    }

    /// Applies the metadata of a repaired entry. Returns false if it contradicts the surrounding log.
    fn apply_repaired_meta(&mut self, entry: &EntryMeta, came: Entries<'_>) -> bool {
        let change = came.change_at(entry.position.index);
        if (entry.kind == RecordKind::Configuration) != change.is_some() || !has_valid_content(entry) {
            return false;
        }
        let index = entry.position.index;
        let unknown = !self.log.knows(index) || self.log.configurations().is_unknown(index);
        let fits = self.log.patch(entry).is_ok();
        if let Some(change) = change.filter(|_| fits && unknown) {
            self.log.patch_configuration(entry.position, change.configuration.clone());
        }
        fits
    }

    /// Returns the first index that is kept after the pending low-water mark. Entries below it would be gone by the
    /// time a new repair is written.
    fn kept_from(&self) -> Index {
        self.pending.low_water().unwrap_or(Index(1))
    }

    /// Returns the first damaged range at or after `from` for which no repair is in progress.
    pub fn repair_wanted(&self, from: Index) -> Option<DamagedRange> {
        let (first, last) = self.log.damage().wanted_from(from.max(self.kept_from()))?;
        let generation = self.log.generation_at(first)?;
        // A request names only one generation.
        let last = self.log.generations().last_within(Position::new(last, generation))?.index;
        Some(DamagedRange { first, last, generation })
    }

    /// Returns the damaged range whose fate matters most: the first one, unless only uncommitted entries block this
    /// replica. Old corruption that nobody can repair must not hide a torn end, on which an election depends.
    pub fn most_wanted_repair(&self) -> Option<DamagedRange> {
        let uncommitted = self.first_blocking_entry().filter(|first| *first > self.log.high_water());
        self.repair_wanted(uncommitted.unwrap_or(Index(1)))
    }

    /// Returns the replicas to ask for the [most wanted](Self::most_wanted_repair) entry: the current members, then the voters at that entry,
    /// whose denials count. Some of them may be gone and never answer.
    pub fn repair_sources(&self) -> Vec<Member> {
        let mut helpers: Vec<Member> = self.membership.members().collect();
        helpers.sort_unstable();
        let first = self.most_wanted_repair().and_then(|lost| self.configuration_at(lost.first));
        for then in
            first.iter().flat_map(|(_, then)| then.voters().iter().filter_map(|node| then.member(*node)))
        {
            if then.node != self.config.node && !helpers.contains(&then) {
                helpers.push(then);
            }
        }
        // The configuration that names these may be damaged here, or may not be in this log yet.
        let informant = self.incidents.informant.filter(|_| self.log.configurations().is_uncertain());
        for other in informant.into_iter().chain(self.incidents.needs_snapshot) {
            helpers.retain(|member| member.node != other.node);
            helpers.push(other);
        }
        helpers
    }

    /// Returns the last entry that a state machine at `applied` may apply: committed, durable here, and with no damage
    /// in between. Damage to entries that are already applied does not matter.
    #[inline(always)]
    pub fn applicable_after(&self, applied: Index) -> Index {
        let end = self.log.high_water().min(self.counted());
        self.log.damaged_from(applied.next()).map_or(end, |lost| end.min(lost.prev()))
    }

    /// Returns the last index up to which this replica can supply the requested entries, which must be durable,
    /// undamaged and of `generation`. Returns `None` if it cannot supply `first`.
    fn suppliable_up_to(&self, first: Index, last: Index, generation: Generation) -> Option<Index> {
        if self.log.generation_at(first) != Some(generation) || first <= self.log.base().index {
            return None;
        }
        let whole = self.log.damaged_from(first).map_or(Index(u64::MAX), Index::prev);
        let last = self.log.generations().last_within(Position::new(last, generation))?.index;
        let last = last.min(whole).min(self.tickets.index());
        (first <= last).then_some(last)
    }

    /// Returns the first run of the requested entries that this replica can supply: durable, undamaged and of
    /// `generation`. Leading entries that are removed or damaged here are skipped, because the peer needs the later
    /// ones too.
    pub fn intact_run(&self, first: Index, last: Index, generation: Generation) -> Option<(Index, Index)> {
        let mut from = first.max(self.log.base().index.next());
        if let Some((_, end)) = self.log.damage().run_from(from).filter(|(lost, _)| *lost == from) {
            from = end.next();
        }
        self.suppliable_up_to(from, last, generation).map(|last| (from, last))
    }

    /// The last index that this replica may count as durable here: damage above the high-water mark holds it
    /// back.
    #[inline]
    pub(super) fn counted(&self) -> Index {
        let held = self.log.damaged_from(self.log.high_water().next());
        held.map_or(self.tickets.index(), |first| self.tickets.index().min(first.prev()))
    }

    /// The last entry up to `end` that may be confirmed, and the ticket to wait for.
    #[inline(always)]
    pub(super) fn confirmable(&self, end: Index) -> (Index, Ticket) {
        if !self.log.has_had_damage() {
            return (end, self.tickets.covering(end));
        }
        let above = self.log.high_water().next();
        let end = self.log.damage().wanted_from(above).map_or(end, |(first, _)| end.min(first.prev()));
        (end, self.tickets.covering(end).max(self.log.damage().covering(above, end)))
    }

    /// Whether a leader has had unrepaired damage above its high-water mark for an election time-out. Nothing after the
    /// damage can be sent or committed, so another replica should lead, with or without these entries.
    pub(super) fn is_blocked_by_damage(&mut self, clock: Clock) -> bool {
        let since = self.log.blocked_since(clock.now);
        since.is_some_and(|since| clock.now.since(since) >= self.config.election_timeout)
    }

    /// Handles a denial of `entry` by `from` ([`crate::Log::denies`]), whose durable generation is `promised`.
    pub(super) fn denied(
        &mut self,
        clock: Clock,
        from: Member,
        entry: Position,
        promised: Generation,
        effects: &mut Effects,
    ) {
        let wanted = entry.index > self.log.high_water()
            && self.log.damage().is_wanted(entry.index)
            && self.log.contains(entry);
        if !wanted || promised != self.generation || self.log.configurations().is_uncertain() {
            return;
        }
        // Only the members at that entry count, not those that were added later.
        let Some((_, configuration)) = self.configuration_at(entry.index) else { return };
        if !configuration.names(from) {
            return;
        }
        let RoleState::Candidate { deciding: Some(deciding), .. } = &mut self.state else { return };
        if deciding.at != entry.index {
            **deciding = DenialTally { at: entry.index, by: Vec::new() };
        }
        if !deciding.by.contains(&from.node) {
            deciding.by.push(from.node);
        }
        if configuration.is_denied(|node| deciding.by.contains(&node)) {
            self.truncate(clock, entry.index.prev(), effects);
            self.elected(clock, effects);
            tidelog_types::Branch::TruncatedByDenials.mark();
        }
    }

    /// Truncates, at the only voter, a write that was torn when its previous run ended. No other voter can have the
    /// entries, and the caller knows that no learner has them. Returns the first truncated index.
    ///
    /// The write may have been complete, and damaged later. So a new era begins.
    pub(super) fn truncate_torn_write(&mut self, clock: Clock, effects: &mut Effects) -> Option<Index> {
        let (damage, above) = (self.log.damage(), self.log.high_water().next());
        // An earlier run may have found the write torn, and ended before its truncation was durable.
        let first = damage.torn.or_else(|| damage.suspect_tail(above, self.log.last().index));
        let first = first.filter(|first| *first >= above && damage.is_wanted(*first))?;
        let now = self.configuration();
        let is_only_voter = self.membership.is_voting() && now.voters().len() == 1 && !now.is_joint();
        // A configuration within the write has had no effect: it needs a learner that has the entries.
        let configured = self.log.configured_at().index;
        let lost = self.log.configurations().unknown_from(configured.next());
        if !is_only_voter || lost.is_some_and(|lost| lost < first) || configured >= first {
            return None;
        }
        self.save_hard_state(clock, self.generation.plus_eras(1), None, effects);
        self.truncate(clock, first.prev(), effects);
        self.timer.expire_at(clock.now);
        Some(first)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixtures::{config, entry};
    use crate::state::restored::RestoredState;
    use tidelog_types::{Era, Offset};

    /// Returns a single voter whose entry 2 was found suspect by an earlier run, with entries up to `last`.
    fn reopened(last: u64, is_configuration: bool) -> Replica {
        let mut restored = RestoredState::new();
        restored.hard_state(Generation(1), Some(NodeId(1)));
        restored.entry(&entry(1, 1, 0));
        restored.suspect(DamagedRange { first: Index(2), last: Index(2), generation: Generation(1) });
        if is_configuration {
            restored.lost_configuration(Index(2));
        }
        (3..=last).for_each(|index| restored.entry(&entry(index, 1, 1)));
        Replica::new(config(), restored, Clock::default())
    }

    #[test]
    fn a_single_voter_truncates_a_suspect_end_also_after_a_second_crash() {
        let (clock, mut effects) = (Clock::default(), Effects::default());
        assert_eq!(
            reopened(3, false).truncate_torn_write(clock, &mut effects),
            None,
            "a whole entry follows it"
        );
        for is_configuration in [false, true] {
            let mut replica = reopened(2, is_configuration);
            assert_eq!(replica.log().next_offset(), None);
            assert_eq!(replica.truncate_torn_write(clock, &mut effects), Some(Index(2)));
            replica.tick(clock, &mut effects);
            while let Some(step) = core::mem::take(&mut effects.append).pop() {
                replica.durable(clock, step.ticket, &mut effects);
            }
            assert_eq!(
                (replica.is_leader(), replica.end_offset(), replica.state().era()),
                (true, Offset(1), Era(1))
            );
        }
    }
}
