//! Repair: restoring the bytes of corrupt entries from peers.
//!
//! The shard detects and reports the corruption, and fetches the bytes. A repair is a log operation with a ticket (a
//! write sequence number) like any other. The entries count as intact once the repair is durable, and entries that were
//! truncated in the meantime stay truncated.
//!
//! # Which corruption prevents a replica from leading
//! A leader must know the effect of each of its entries on the *derived state* (what the layer above Raft computes from
//! the entries' metadata), but it does not need the bytes of committed entries. So a corrupt entry that is committed,
//! has a known effect and was applied fails only the reads that reach it. The replica can still lead, and trimming the
//! log can remove the entry later. Any other corrupt entry *blocks* the replica. [`Raft::first_blocking_entry`]
//! implements this rule.
//!
//! # Denials: how a candidate with corrupt entries becomes leader
//! A blocking entry at or below the high-water mark is committed, so the replica waits for its bytes. Corrupt entries
//! above the mark may be in no other log. In that case no peer can supply them, and a replica with a shorter log does
//! not get this replica's vote. So a replica with corrupt entries campaigns too, one election timeout later than the
//! others. Once elected, it leads only when no entry blocks it. Either the bytes are repaired, or so many voters *deny*
//! the entry (report that it is not in their log) that no majority can ever have held it, and it is truncated
//! ([`Raft::on_missing`]), or it is [given up as torn](super::torn_tail). Otherwise the replica waits and campaigns
//! again.
//!
//! No entry that was or can be committed is truncated. A denial counts only from a voter whose durable hard state has
//! the candidate's generation, because that voter accepts no more entries from earlier leaders. The shard queries the
//! voters, and this module counts their denials. (The rule is that of Alagappan et al., "Protocol-Aware Recovery for
//! Consensus-Based Storage", FAST 2018.)

use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::{Effects, LogOpKind, Outgoing};
use crate::raft::log::corruption::CorruptRange;
use crate::raft::membership::Member;
use crate::raft::message::{Entries, ImmediateMessage, MissingReason, MissingReport};
use tidelog_types::{Clock, EntryMeta, Generation, Index, Position, RecordKind, Ticket};

/// The number of election timeouts for which an elected candidate waits for its generation to become durable on the
/// slowest member.
const SLOW_MEMBER_TIMEOUTS: u32 = 10;
/// The number of election timeouts after which a leader steps down if its state machine waits for a corrupt entry.
const UNAPPLIED_CORRUPTION_TIMEOUTS: u32 = 10;

impl<S: DerivedState> Raft<S> {
    /// Returns the first entry that prevents this replica from leading: either the protocol
    /// [needs](crate::raft::RaftLog::first_unusable) it, or it is corrupt and the state machine has yet to apply it.
    pub fn first_blocking_entry(&self) -> Option<Index> {
        let first_unapplied_corrupt = self.log.corrupt_from(self.log.corruption().applied.next());
        let first_unapplied_corrupt = first_unapplied_corrupt.filter(|_| self.environment.has_state_machine);
        self.log.first_unusable().into_iter().chain(first_unapplied_corrupt).min()
    }

    /// Records the last entry that the state machine has applied. Call this before [`crate::raft::Input::Corrupt`], and
    /// while the log has corrupt entries. Otherwise the state machine is assumed to need every entry.
    pub fn record_applied(&mut self, applied: Index) {
        self.log.record_applied(applied);
    }

    /// Returns the last entry that a recovery from a lost quorum would retain, or `None` if a committed entry blocks
    /// this replica.
    pub fn recoverable_end(&self) -> Option<Position> {
        let first_blocking = self.first_blocking_entry();
        self.log.recoverable_end().filter(|end| first_blocking.is_none_or(|first| first > end.index))
    }

    /// Marks entries as corrupt. Entries that are not in the log are ignored.
    pub(super) fn on_corruption(&mut self, clock: Clock, range: CorruptRange, effects: &mut Effects) {
        let CorruptRange { first, last, generation } = range;
        // Entries that are no longer retained cannot be corrupt.
        let first = first.max(self.log.snapshot_point().index.next());
        let Some(last) = self.log.generations().last_within(Position::new(last, generation)) else { return };
        let last = last.index;
        let is_in_log = self.log.generation_at(first) == Some(generation);
        if !is_in_log || first > last {
            return;
        }
        self.log.mark_corrupt(first, last);
        tidelog_types::Branch::LeaderLogCorrupt.mark_if(self.is_leader());
        // A leader keeps leading: it does not count itself for the corrupt entries, and fetches them from peers. A sole
        // member has no peer to fetch from, so it steps down if an entry blocks it.
        if self.is_leader() && !(self.is_sole_member() && self.first_blocking_entry().is_some()) {
            return;
        }
        self.step_down(clock, effects);
        if self.is_sole_member() {
            self.commit(self.sole_member_high_water(), effects);
        }
    }

    /// Returns the high-water mark of a sole member that cannot lead because of corruption. Its durable entries are
    /// committed, although no peer can tell it so. *Suspect* entries (corrupt entries that may be part of a torn write)
    /// are left out, because they may never have been durable.
    pub(super) fn sole_member_high_water(&self) -> Index {
        if self.log.configured_at().index > self.tickets.durable_index() {
            return self.log.high_water(); // a crash would bring the other members back
        }
        let first_suspect = self.log.corruption().suspect_from(self.log.high_water().next());
        first_suspect.map_or(self.tickets.durable_index(), Index::prev).max(self.log.high_water())
    }

    /// Accepts verified entries from a peer. Those that are corrupt here become [`LogOpKind::Repair`] operations, for
    /// which the caller has the bytes.
    pub(super) fn repair(&mut self, clock: Clock, fetched: Entries<'_, S::Snapshot>, effects: &mut Effects) {
        let mut remaining_entries = fetched.metas;
        while let Some((first, _)) = remaining_entries.split_first() {
            // One operation repairs one range of consecutive corrupt entries.
            let range_len = remaining_entries.iter().zip(first.position.index.0..).take_while(
                |(entry, expected_index)| {
                    entry.position.index.0 == *expected_index && self.is_needed_for_repair(entry)
                },
            );
            let range_len = range_len.count();
            let (range, after_range) = remaining_entries.split_at(range_len.max(1));
            remaining_entries = after_range;
            if range_len == 0 {
                continue;
            }
            let valid_count =
                range.iter().take_while(|entry| self.apply_repaired_meta(entry, fetched)).count();
            let Some(last) = valid_count.checked_sub(1).and_then(|slot| range.get(slot)) else {
                self.incidents.record_malformed("an entry that contradicts the log around it");
                continue;
            };
            if valid_count < range.len() {
                self.incidents.record_malformed("an entry that contradicts the log around it");
            }
            let (first, last) = (first.position.index, last.position.index);
            let ticket = self.emit_log_op(LogOpKind::Repair { first, last }, effects);
            self.log.begin_repair(ticket, first, last);
            tidelog_types::Branch::EntriesRepaired.mark();
        }
        self.refresh_configuration(clock.now);
    }

    /// Whether `entry` is a copy of a retained corrupt entry for which no repair is pending.
    fn is_needed_for_repair(&self, entry: &EntryMeta) -> bool {
        let Position { index, generation } = entry.position;
        index >= self.first_repairable()
            && self.log.corruption().needs_repair(index)
            && self.log.generation_at(index) == Some(generation)
            && self.log.generation_at(index.prev()) == Some(entry.prev_generation)
    }

    /// Applies the metadata of a repaired entry. Returns false if it contradicts the surrounding log.
    fn apply_repaired_meta(&mut self, entry: &EntryMeta, fetched: Entries<'_, S::Snapshot>) -> bool {
        let change = fetched.change_at(entry.position.index);
        if (entry.kind == RecordKind::Configuration) != change.is_some() || !S::is_valid_entry(entry) {
            return false;
        }
        let index = entry.position.index;
        let was_unknown = !self.log.is_known(index) || self.log.configurations().is_unknown(index);
        let is_valid = self.log.patch(entry).is_ok();
        if let Some(change) = change.filter(|_| is_valid && was_unknown) {
            self.log.patch_configuration(entry.position, change.configuration.clone());
        }
        is_valid
    }

    /// Returns the first index that is retained once the pending low-water mark is durable. Entries below it would be
    /// removed by the time a new repair is written.
    fn first_repairable(&self) -> Index {
        self.pending_marks.low_water().unwrap_or(Index(1))
    }

    /// Returns the first corrupt range at or after `from` for which no repair is in progress.
    pub fn next_range_to_repair(&self, from: Index) -> Option<CorruptRange> {
        let (first, last) = self.log.corruption().unrepaired_range_from(from.max(self.first_repairable()))?;
        let generation = self.log.generation_at(first)?;
        // A repair request names only one generation, so the range ends where that generation ends.
        let last = self.log.generations().last_within(Position::new(last, generation))?.index;
        Some(CorruptRange { first, last, generation })
    }

    /// Returns the corrupt range that is most urgent to resolve: the first one that blocks this replica, or else the
    /// first one. Old corruption that no peer can repair must not hide a range on which an election or the state
    /// machine depends.
    pub fn most_urgent_repair(&self) -> Option<CorruptRange> {
        let blocking_range = self.first_blocking_entry().and_then(|first| self.next_range_to_repair(first));
        blocking_range.or_else(|| self.next_range_to_repair(Index(1)))
    }

    /// Returns the replicas from which to request the [most urgent](Self::most_urgent_repair) entry: the current
    /// members, then the voters as of that entry, whose denials count. Some of them may no longer exist and never
    /// respond.
    pub fn repair_sources(&self) -> Vec<Member> {
        // Only an elected candidate needs a response from the voters that an uncommitted change has removed.
        let is_resolving = self.status().resolving_corruption;
        let mut sources =
            self.possible_holders(if is_resolving { self.known_committed() } else { self.log.last().index });
        let configuration = self.most_urgent_repair().and_then(|range| self.configuration_at(range.first));
        for voter in configuration.iter().flat_map(|(_, configuration)| {
            configuration.voters().iter().filter_map(|node| configuration.member(*node))
        }) {
            if voter.node != self.settings.node && !sources.contains(&voter) {
                sources.push(voter);
            }
        }
        // Add the last peer heard from while the newest configuration is unknown, and the leader that reported that
        // this replica needs a snapshot. The configuration that names these two replicas may be corrupt here, or may
        // not be in this log yet.
        let last_heard_peer =
            self.incidents.possible_repair_source.filter(|_| self.log.configurations().is_newest_unknown());
        for extra_source in last_heard_peer.into_iter().chain(self.incidents.needs_snapshot) {
            sources.retain(|member| member.node != extra_source.node);
            sources.push(extra_source);
        }
        sources
    }

    /// Returns the last entry that a state machine at `applied` may apply: it is committed and durable here, with no
    /// corrupt entry in between. Corruption of entries that are already applied does not matter.
    #[inline]
    pub fn applicable_after(&self, applied: Index) -> Index {
        self.committed_after(applied).min(self.counted_index())
    }

    /// Like [`Self::applicable_after`], but includes the entries that a quorum has committed before they are durable
    /// here. A leader may apply those, so that its clients do not wait for its own disk.
    #[inline]
    pub fn committed_after(&self, applied: Index) -> Index {
        let end = self.log.high_water();
        self.log.corrupt_from(applied.next()).map_or(end, |first_corrupt| end.min(first_corrupt.prev()))
    }

    /// Returns the last index up to which this replica can supply the requested entries, which must be durable, intact
    /// and of `generation`. Returns `None` if it cannot supply `first`.
    fn suppliable_up_to(&self, first: Index, last: Index, generation: Generation) -> Option<Index> {
        if self.log.generation_at(first) != Some(generation) || first <= self.log.snapshot_point().index {
            return None;
        }
        let last_intact = self.log.corrupt_from(first).map_or(Index(u64::MAX), Index::prev);
        let last = self.log.generations().last_within(Position::new(last, generation))?.index;
        let last = last.min(last_intact).min(self.tickets.durable_index());
        (first <= last).then_some(last)
    }

    /// Returns the first range of the requested entries that this replica can supply: durable, intact and of
    /// `generation`. Entries at the start that are removed or corrupt here are skipped, because the peer needs the
    /// later entries too.
    pub fn intact_range(&self, first: Index, last: Index, generation: Generation) -> Option<(Index, Index)> {
        let mut from = first.max(self.log.snapshot_point().index.next());
        if let Some((_, end)) = self.log.corruption().range_from(from).filter(|(corrupt, _)| *corrupt == from)
        {
            from = end.next();
        }
        self.suppliable_up_to(from, last, generation).map(|last| (from, last))
    }

    /// Returns the response to a request for `entry`, which this replica [cannot supply](Self::intact_range). `applied`
    /// is an upper bound on the entries that the local state machine has applied.
    pub fn report_missing(&self, entry: Position, applied: Index) -> MissingReport {
        let reason = if self.excluded {
            MissingReason::Unusable // the entry may be one of those that this replica has lost
        } else if self.log.denies(entry) {
            MissingReason::Absent
        } else if self.has_torn_copy(entry) {
            MissingReason::Torn
        } else {
            MissingReason::Unusable
        };
        let committed = self.known_committed().max(applied);
        MissingReport { entry, reason, committed, durable_generation: self.tickets.durable_generation() }
    }

    /// The highest index that the log knows to be committed. After a snapshot point, it may be past the end of the log.
    pub(super) fn known_committed(&self) -> Index {
        self.log.high_water().max(self.log.derived().covered_to())
    }

    /// Returns the last index that this replica may count as locally durable. It stops before the first corrupt entry
    /// above the high-water mark.
    #[inline]
    pub(super) fn counted_index(&self) -> Index {
        let first_corrupt = self.log.corrupt_from(self.log.high_water().next());
        first_corrupt
            .map_or(self.tickets.durable_index(), |first| self.tickets.durable_index().min(first.prev()))
    }

    /// Returns the last entry up to `end` that may be acknowledged to the leader, and the ticket that must be durable
    /// first. The acknowledgement stops before an uncommitted corrupt entry. If that entry is being repaired, the
    /// acknowledgement includes it and waits for the repair's ticket instead.
    #[inline]
    pub(super) fn confirmable(&self, end: Index) -> (Index, Ticket) {
        if !self.log.has_had_corruption() {
            return (end, self.tickets.covering(end));
        }
        let first_uncommitted = self.log.high_water().next();
        let end = self
            .log
            .corruption()
            .unrepaired_range_from(first_uncommitted)
            .map_or(end, |(first, _)| end.min(first.prev()));
        (end, self.tickets.covering(end).max(self.log.corruption().repair_ticket(first_uncommitted, end)))
    }

    /// Whether a leader has been blocked by corruption for so long that another replica should lead. Nothing after a
    /// corrupt entry above the high-water mark can be sent or committed. A committed entry holds up only the state
    /// machine, so its repair gets more time. If the peers have removed that entry, the state machine needs a snapshot,
    /// which only a follower can install.
    pub(super) fn is_blocked_by_corruption(&mut self, clock: Clock) -> bool {
        let is_blocked = self.log.is_corrupt() && self.first_blocking_entry().is_some();
        let blocks_commits = self.log.corrupt_from(self.log.high_water().next()).is_some();
        let limit =
            self.settings.election_timeout * if blocks_commits { 1 } else { UNAPPLIED_CORRUPTION_TIMEOUTS };
        self.log.blocked_since(is_blocked, clock.now).is_some_and(|since| clock.now.since(since) >= limit)
    }

    /// Handles the report that `from` cannot supply an entry. An elected candidate truncates its log at that entry if
    /// enough voters have denied it.
    pub(super) fn on_missing(
        &mut self,
        clock: Clock,
        from: Member,
        report: MissingReport,
        effects: &mut Effects,
    ) {
        let entry = report.entry;
        let is_unresolved = entry.index > self.log.high_water()
            && self.log.corruption().needs_repair(entry.index)
            && self.log.contains(entry);
        if !is_unresolved
            || self.log.configurations().is_newest_unknown()
            || !self.repair_sources().contains(&from)
        {
            return;
        }
        if report.durable_generation < self.generation && report.reason != MissingReason::Unusable {
            return self.await_slow_member(clock, effects);
        }
        // A recovery commits the entries of the chosen log without the earlier voters, so their denials prove nothing.
        let configured_at = self.log.configured_at();
        if configured_at.generation.recovery_epoch() > entry.generation.recovery_epoch() {
            return;
        }
        // Only the voters as of that entry can deny it, not those that were added later.
        let Some((_, configuration)) = self.configuration_at(entry.index) else { return };
        let RoleState::Candidate { reports: Some(reports), .. } = &mut self.state else { return };
        if report.durable_generation != self.generation {
            return;
        }
        reports.record(from, report);
        let denies = |node| configuration.member(node).is_some_and(|voter| reports.has_denied(voter, entry));
        if configuration.is_denied(denies) {
            self.truncate(clock, entry.index.prev(), effects);
            self.on_elected(clock, effects);
            tidelog_types::Branch::TruncatedByDenials.mark();
        }
    }

    /// Lets an elected candidate wait for a member whose report does not count yet, because the candidate's generation
    /// is not durable there. The announcement tells that generation to a learner or to a voter that has missed it, and
    /// keeps the other voters from campaigning. Otherwise the faster members could begin one generation after another,
    /// and the slowest would never report in the current one.
    fn await_slow_member(&mut self, clock: Clock, effects: &mut Effects) {
        let RoleState::Candidate { reports: Some(reports), .. } = &self.state else { return };
        if clock.now.since(reports.elected_at) >= self.settings.election_timeout * SLOW_MEMBER_TIMEOUTS {
            return;
        }
        self.reset_election_timer(clock);
        let message = ImmediateMessage::Elected { generation: self.generation };
        effects
            .send_now
            .extend(self.repair_sources().into_iter().map(|to| Outgoing { to, message: message.clone() }));
    }

    /// Handles the announcement of an elected candidate. The replica casts no vote, because a vote would end its wait
    /// for a [recovery](super::lost_quorum).
    pub(super) fn on_peer_elected(&mut self, clock: Clock, generation: Generation, effects: &mut Effects) {
        if self.excluded || generation < self.generation {
            return;
        }
        if generation > self.generation {
            self.save_hard_state(clock, generation, None, effects);
        }
        if !self.is_leader() {
            self.reset_election_timer(clock);
        }
    }
}
