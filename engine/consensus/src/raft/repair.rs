//! Repair: restoring the bytes of corrupt entries from peers.
//!
//! The shard detects and reports the corruption, and fetches the bytes. A repair is a log operation with a ticket like
//! any other. The entries count as intact once the repair is durable, and entries that were truncated in the meantime
//! stay truncated.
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
//! others. Once elected, it leads only when no entry blocks it. Either the bytes are repaired, or so many voters deny
//! the entry that no majority can ever have held it, and it is truncated ([`Raft::on_missing`]), or it is [given up as
//! torn](super::torn_tail). A peer may also report that the entry is committed, and then only an unknown or unapplied
//! entry still blocks. Otherwise the replica waits and campaigns again.
//!
//! No entry that was or can be committed is truncated. A denial counts only from a voter whose durable hard state has
//! the candidate's generation, because that voter accepts no more entries from earlier leaders. The shard queries the
//! voters, and this module counts their denials. (The rule is that of Alagappan et al., "Protocol-Aware Recovery for
//! Consensus-Based Storage", FAST 2018.)

use super::{DerivedState, Raft, RoleState};
use crate::raft::effects::{Effects, Outgoing};
use crate::raft::log::corruption::CorruptRange;
use crate::raft::membership::Member;
use crate::raft::message::{Entries, ImmediateMessage, MissingReason, MissingReport};
use tidelog_types::{Clock, Generation, Index, Position};

/// The number of election timeouts for which an elected candidate waits for its generation to become durable on the
/// slowest member.
const SLOW_MEMBER_TIMEOUTS: u32 = 10;

impl<S: DerivedState> Raft<S> {
    /// Returns the first entry that [prevents](crate::raft::LogDurability::first_blocking_entry) this replica from
    /// leading in its current environment.
    pub fn first_blocking_entry(&self) -> Option<Index> {
        self.durability.first_blocking_entry(&self.environment)
    }

    /// Marks entries as corrupt. Entries that are not in the log are ignored.
    pub(super) fn on_corruption(&mut self, clock: Clock, range: CorruptRange, effects: &mut Effects) {
        let CorruptRange { first, last, generation } = range;
        // Entries that are no longer retained cannot be corrupt.
        let first = first.max(self.log().snapshot_point().index.next());
        let Some(last) = self.log().generations().last_within(Position::new(last, generation)) else {
            return;
        };
        let last = last.index;
        let is_in_log = self.log().generation_at(first) == Some(generation);
        if !is_in_log || first > last {
            return;
        }
        let corrupt_before = self.log().corrupt_entries();
        self.durability.log_mut().mark_corrupt(first, last);
        // Every read of a corrupt entry reports it again. If that ended a campaign, a reader could prevent elections.
        if self.log().corrupt_entries() == corrupt_before && !self.is_sole_member() {
            return;
        }
        tidelog_types::Branch::LeaderLogCorrupt.mark_if(self.is_leader());
        // A leader keeps leading: it does not count itself for the corrupt entries, and fetches them from peers. A sole
        // member has no peer to fetch from, so it steps down if an entry blocks it.
        if self.is_leader() && !(self.is_sole_member() && self.first_blocking_entry().is_some()) {
            return;
        }
        self.step_down(clock, effects);
        if self.is_sole_member() {
            self.commit(self.durability.sole_member_high_water(), effects);
        }
    }

    /// Accepts verified entries from a peer. Those that are corrupt here become [repair](crate::LogOpKind::Repair)
    /// operations, for which the caller has the bytes.
    pub(super) fn repair(&mut self, clock: Clock, fetched: Entries<'_, S::Snapshot>, effects: &mut Effects) {
        let mut remaining_entries = fetched.metas;
        while let Some((first, _)) = remaining_entries.split_first() {
            // One operation repairs one range of consecutive corrupt entries.
            let range_len = remaining_entries.iter().zip(first.position.index.0..).take_while(
                |(entry, expected_index)| {
                    entry.position.index.0 == *expected_index && self.durability.is_needed_for_repair(entry)
                },
            );
            let range_len = range_len.count();
            let (range, after_range) = remaining_entries.split_at(range_len.max(1));
            remaining_entries = after_range;
            if range_len == 0 {
                continue;
            }
            let valid_count =
                range.iter().take_while(|entry| self.durability.apply_repaired_meta(entry, fetched)).count();
            let Some(last) = valid_count.checked_sub(1).and_then(|slot| range.get(slot)) else {
                self.incidents.record_malformed("an entry that contradicts the log around it");
                continue;
            };
            if valid_count < range.len() {
                self.incidents.record_malformed("an entry that contradicts the log around it");
            }
            let first = first.position.index;
            let last = last.position.index;
            self.durability.begin_repair(first, last, self.generation, effects);
            tidelog_types::Branch::EntriesRepaired.mark();
        }
        self.refresh_configuration(clock.now);
    }

    /// Returns the replicas from which to request the [most urgent](crate::LogDurability::most_urgent_repair) entry:
    /// the current members, then the voters as of that entry, whose denials count. Some of them may no longer exist and
    /// never respond.
    pub fn repair_sources(&self) -> Vec<Member> {
        // Only an elected candidate needs a response from the voters that an uncommitted change has removed.
        let is_resolving = self.status().resolving_corruption;
        let mut sources = self.possible_holders(if is_resolving {
            self.durability.known_committed()
        } else {
            self.log().last().index
        });
        let configuration = self
            .durability
            .most_urgent_repair(&self.environment)
            .and_then(|range| self.configuration_at(range.first));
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
            self.incidents.possible_repair_source.filter(|_| self.log().configurations().is_newest_unknown());
        for extra_source in last_heard_peer.into_iter().chain(self.incidents.needs_snapshot) {
            sources.retain(|member| member.node != extra_source.node);
            sources.push(extra_source);
        }
        sources
    }

    /// Returns the response to a request for `entry`, which this replica [cannot
    /// supply](crate::LogDurability::intact_range). `applied` is an upper bound on the entries that the local state
    /// machine has applied.
    pub fn report_missing(&self, entry: Position, applied: Index) -> MissingReport {
        let reason = if self.excluded {
            MissingReason::Unusable // the entry may be one of those that this replica has lost
        } else if self.log().denies(entry) {
            MissingReason::Absent
        } else if self.durability.has_torn_copy(entry) {
            MissingReason::Torn
        } else if self.log().contains(entry) && entry.index <= self.log().high_water() {
            MissingReason::Committed
        } else {
            MissingReason::Unusable
        };
        let committed = self.durability.known_committed().max(applied);
        MissingReport { entry, reason, committed, durable_generation: self.durability.durable_generation() }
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
        let is_unresolved = entry.index > self.log().high_water()
            && self.log().corruption().needs_repair(entry.index)
            && self.log().contains(entry);
        if !is_unresolved
            || self.log().configurations().is_newest_unknown()
            || !self.repair_sources().contains(&from)
        {
            return;
        }
        if report.durable_generation < self.generation && report.reason.is_absent_or_torn() {
            return self.await_slow_member(clock, effects);
        }
        if report.reason == MissingReason::Committed {
            return self.on_known_committed(clock, report, effects);
        }
        // A recovery commits the entries of the chosen log without the earlier voters, so their denials prove nothing.
        let configured_at = self.log().configured_at();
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

    /// Commits a corrupt entry that a peer knows to be committed, which lets an elected candidate lead if it knows the
    /// entry's effect. The peer could lead as well, but its log may be shorter, or its election timeout longer.
    fn on_known_committed(&mut self, clock: Clock, report: MissingReport, effects: &mut Effects) {
        if self.status().resolving_corruption && report.durable_generation == self.generation {
            self.commit(report.entry.index, effects);
            self.on_elected(clock, effects);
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
