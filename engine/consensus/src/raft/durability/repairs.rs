//! Corrupt entries: which of them block the replica, which are to be repaired next, and which entries are intact enough
//! to repair a peer. `raft/repair.rs` describes the protocol.

use super::LogDurability;
use crate::raft::effects::{Effects, LogOpKind};
use crate::raft::environment::Environment;
use crate::raft::log::corruption::CorruptRange;
use crate::raft::log::derived::DerivedState;
use crate::raft::lost_quorum::RecoveryRejected;
use crate::raft::message::Entries;
use core::time::Duration;
use tidelog_types::{EntryMeta, Generation, Index, Monotonic, Position, RecordKind};

/// The number of election timeouts after which a leader steps down if its state machine waits for a corrupt entry.
const UNAPPLIED_CORRUPTION_TIMEOUTS: u32 = 10;

impl<S: DerivedState> LogDurability<S> {
    /// Returns the first entry that prevents this replica from leading: either the protocol
    /// [needs](crate::raft::RaftLog::first_unusable) it, or it is corrupt and the state machine has yet to apply it.
    pub fn first_blocking_entry(&self, environment: &Environment) -> Option<Index> {
        let first_unapplied_corrupt = self.log.corrupt_from(self.log.corruption().applied.next());
        let first_unapplied_corrupt = first_unapplied_corrupt.filter(|_| environment.has_state_machine);
        self.log.first_unusable().into_iter().chain(first_unapplied_corrupt).min()
    }

    /// Whether a leader has been blocked by corruption for so long that another replica should lead. Nothing after a
    /// corrupt entry above the high-water mark can be sent or committed. A committed entry holds up only the state
    /// machine, so its repair gets more time. If the peers have removed that entry, the state machine needs a snapshot,
    /// which only a follower can install.
    pub(in crate::raft) fn is_blocked_by_corruption(
        &mut self,
        now: Monotonic,
        environment: &Environment,
        election_timeout: Duration,
    ) -> bool {
        let is_blocked = self.log.is_corrupt() && self.first_blocking_entry(environment).is_some();
        let blocks_commits = self.log.corrupt_from(self.log.high_water().next()).is_some();
        let limit = election_timeout * if blocks_commits { 1 } else { UNAPPLIED_CORRUPTION_TIMEOUTS };
        self.log.blocked_since(is_blocked, now).is_some_and(|since| now.since(since) >= limit)
    }

    /// Records the last entry that the state machine has applied. Call this before [`crate::raft::Input::Corrupt`], and
    /// while the log has corrupt entries. Otherwise the state machine is assumed to need every entry.
    pub fn record_applied(&mut self, applied: Index) {
        self.log.record_applied(applied);
    }

    /// Returns the last entry that a recovery from a lost quorum would retain, or `None` if a committed entry blocks
    /// this replica.
    pub fn recoverable_end(&self, environment: &Environment) -> Option<Position> {
        let first_blocking = self.first_blocking_entry(environment);
        self.log.recoverable_end().filter(|end| first_blocking.is_none_or(|first| first > end.index))
    }

    /// Checks that this replica could lead if its corrupt entries had no effect, and that the layer above agrees.
    pub(in crate::raft) fn check_skip(&self, environment: &Environment) -> Result<(), RecoveryRejected> {
        let derived = self.log.derived();
        let last = self.log.last().index;
        let could_lead = !environment.has_state_machine
            && self.log.configurations().unknown_from(Index(1)).is_none()
            && (derived.covered_to()..=self.durable_index()).contains(&last);
        if !could_lead {
            return Err(RecoveryRejected::Corrupt);
        }
        derived
            .entries_after_skip(self.log.newest_timestamp())
            .map(drop)
            .map_err(RecoveryRejected::UnsafeSkip)
    }

    /// Returns the high-water mark of a sole member that cannot lead because of corruption. Its durable entries are
    /// committed, although no peer can tell it so. Suspect entries are left out, because they may never have been
    /// durable.
    pub(in crate::raft) fn sole_member_high_water(&self) -> Index {
        if self.log.configured_at().index > self.tickets.durable_index() {
            return self.log.high_water(); // a crash would bring the other members back
        }
        let first_suspect = self.log.corruption().suspect_from(self.log.high_water().next());
        first_suspect.map_or(self.tickets.durable_index(), Index::prev).max(self.log.high_water())
    }

    /// Whether this log has `entry`, and its copy meets the conditions 2 to 4 in `raft/torn_tail.rs`, apart from the
    /// knowledge of commits.
    pub(in crate::raft) fn has_torn_copy(&self, entry: Position) -> bool {
        let corruption = self.log.corruption();
        let is_followed_by_configuration = self.log.configured_at().index >= entry.index
            || self.log.configurations().unknown_from(entry.index).is_some();
        self.log.contains(entry)
            && corruption.is_torn(entry.index)
            && corruption.needs_repair(entry.index)
            && !is_followed_by_configuration
    }

    /// Returns the corrupt range that is most urgent to resolve: the first one that blocks this replica, or else the
    /// first one. Old corruption that no peer can repair must not hide a range on which an election or the state
    /// machine depends.
    pub fn most_urgent_repair(&self, environment: &Environment) -> Option<CorruptRange> {
        let blocking_range =
            self.first_blocking_entry(environment).and_then(|first| self.next_range_to_repair(first));
        blocking_range.or_else(|| self.next_range_to_repair(Index(1)))
    }

    /// Returns the first corrupt range at or after `from` for which no repair is in progress.
    pub fn next_range_to_repair(&self, from: Index) -> Option<CorruptRange> {
        let (first, last) = self.log.corruption().unrepaired_range_from(from.max(self.first_repairable()))?;
        let generation = self.log.generation_at(first)?;
        // A repair request names only one generation, so the range ends where that generation ends.
        let last = self.log.generations().last_within(Position::new(last, generation))?.index;
        Some(CorruptRange { first, last, generation })
    }

    /// Returns the first index that is retained once the pending low-water mark is durable. Entries below it would be
    /// removed by the time a new repair is written.
    fn first_repairable(&self) -> Index {
        self.pending_marks.low_water().unwrap_or(Index(1))
    }

    /// Whether `entry` is a copy of a retained corrupt entry for which no repair is pending.
    pub(in crate::raft) fn is_needed_for_repair(&self, entry: &EntryMeta) -> bool {
        let Position { index, generation } = entry.position;
        index >= self.first_repairable()
            && self.log.corruption().needs_repair(index)
            && self.log.generation_at(index) == Some(generation)
            && self.log.generation_at(index.prev()) == Some(entry.prev_generation)
    }

    /// Applies the metadata of a repaired entry. Returns false if it contradicts the surrounding log.
    pub(in crate::raft) fn apply_repaired_meta(
        &mut self,
        entry: &EntryMeta,
        fetched: Entries<'_, S::Snapshot>,
    ) -> bool {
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

    /// Emits the log operation that rewrites the entries from `first` to `last`. They count as intact once it is
    /// durable.
    pub(in crate::raft) fn begin_repair(
        &mut self,
        first: Index,
        last: Index,
        generation: Generation,
        effects: &mut Effects,
    ) {
        let ticket = self.emit_log_op(LogOpKind::Repair { first, last }, generation, effects);
        self.log.begin_repair(ticket, first, last);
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
}
