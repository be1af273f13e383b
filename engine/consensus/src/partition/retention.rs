//! Retention: the leader removes old records by proposing a log start.
//!
//! Retention removes records only as the settings stored in the log itself require, and it stops at the lowest cursor.
//!
//! Ages are measured in replicated time, on which a majority of the voters' clocks agrees, so a single wrong clock
//! neither expires entries early nor holds them back. A log without client entries (records, sessions and cursors) is
//! never trimmed by age, because each log start entry would eventually expire and cause the next one.

use super::Replica;
use super::compaction::CompactionRules;
use super::log::control_entry;
use super::overhead::Overhead;
use super::rules::AdmissionRules;
use crate::raft::{Append, Effects};
use core::time::Duration;
use tidelog_types::{Clock, Control, EntryMeta, Index, NodeId, Offset, ReplicatedMs, Suspended};

/// A replica with a full disk accepts the entries that lead up to a log start only if that log start frees at least
/// this multiple of their bytes.
pub const RECLAIM_RATIO_MIN: u64 = 2;

impl Replica {
    /// Proposes a later log start if the log's settings require one, and adds its log operation to `effects`. Only a
    /// leader proposes, one log start at a time, only over committed entries, and only if the log has client entries.
    ///
    /// A log that retains its records [until they are snapshotted](tidelog_types::LogSettings::until_snapshotted) may
    /// remove the entries up to `last_snapshotted`. Other logs ignore it.
    pub fn apply_retention(
        &mut self,
        clock: Clock,
        last_snapshotted: Index,
        effects: &mut Effects,
    ) -> Option<EntryMeta> {
        let log_start = self.next_log_start(clock, last_snapshotted)?;
        Some(self.raft.append_control_entry(clock, control_entry(log_start), effects))
    }

    /// Returns the log start that [`Self::apply_retention`] would propose.
    pub fn next_log_start(&mut self, clock: Clock, last_snapshotted: Index) -> Option<Control> {
        let now = self.raft.leading()?.replicated_time(clock);
        if self.raft.log().log_starts().is_pending() || self.as_leader().check_capacity(0).is_err() {
            return None;
        }
        self.log_start_at(now, last_snapshotted)
    }

    /// Whether this leader has nothing to remove within `time`, unless an entry is appended.
    pub fn retains_all_for(&mut self, clock: Clock, time: Duration) -> bool {
        let Some(mut leading) = self.raft.leading() else { return false };
        let now = leading.replicated_time(clock);
        let later = ReplicatedMs(now.0.saturating_add(u64::try_from(time.as_millis()).unwrap_or(u64::MAX)));
        let log = self.raft.log();
        log.high_water() == log.last().index
            && !log.log_starts().is_pending()
            && !log.newest_state().settings().until_snapshotted
            && self.log_start_at(later, Index::ZERO).is_none()
    }

    /// Returns the log start that the settings require at the time `now`.
    fn log_start_at(&self, now: ReplicatedMs, last_snapshotted: Index) -> Option<Control> {
        let state = self.raft.log().newest_state();
        let settings = state.settings();
        let first_by_size =
            settings.retention_bytes.map(|bytes| self.raft.log().size().first_to_retain(bytes.get()));
        let first_by_age = settings
            .retention_age_ms
            .map(|ms| self.raft.log().first_younger_at(now, Duration::from_millis(ms.get())));
        let first_by_snapshot = settings.until_snapshotted.then(|| last_snapshotted.next());
        let first_uncommitted = self.raft.log().high_water().next();
        // A log that holds many entries but no records is trimmed completely.
        let target_index = if Overhead(self.raft.log()).is_releasable() {
            first_uncommitted
        } else {
            first_by_size.max(first_by_age).max(first_by_snapshot)?.min(first_uncommitted)
        };
        let (mut index, mut offset) = self.raft.log().derived().boundary_up_to(target_index);
        let current_start = self.raft.durability().log_start().max(self.raft.watermarks().low_water);
        if let Some(set) = state.carried() {
            let log = self.raft.log();
            let rules = AdmissionRules(self.raft.log());
            if index <= current_start || offset < set.end {
                offset = CompactionRules(log).first_unexpired(set, now);
            }
            let offset = state.lowest_cursor(now).map_or(offset, |cursor| cursor.offset.min(offset));
            if offset <= set.end {
                let is_due = offset > state.start() && self.may_expire();
                return is_due.then(|| rules.log_start(rules.first_needed(offset, Index::ZERO), offset));
            }
        }
        if index <= current_start || !self.may_expire() {
            return None;
        }
        if let Some(cursor) = state.lowest_cursor(now).filter(|cursor| cursor.offset < offset) {
            offset = cursor.offset;
            index = self.raft.log().index_at_or_before(offset).max(self.raft.durability().log_start());
            if offset <= state.start() && index <= current_start {
                return None;
            }
        }
        // A trim may have moved the start offset into a later entry than the one that its log start names.
        Some(AdmissionRules(self.raft.log()).log_start(index, offset.max(state.start())))
    }

    /// Returns the entry after the first retained corrupt entries, if their records may all be trimmed. Only that
    /// entry's offset can tell, so the caller reads it and passes it to [`Self::release_trimmed_before`].
    pub fn entry_after_trimmed_corruption(&self) -> Option<Index> {
        let log = self.raft.log();
        let mut next = log.corrupt_from(log.log_starts().highest())?;
        while log.corrupt_from(next) == Some(next) {
            next = self.raft.durability().next_range_to_repair(next)?.last.next();
        }
        self.may_release_before(next, log.end_at_least(next.prev())).then_some(next)
    }

    /// Proposes a log start that keeps the start offset and releases the entries before `entry`, if this replica leads
    /// and all their records are trimmed. A trim locates its offset without I/O, so it may have named an earlier entry.
    pub fn release_trimmed_before(
        &mut self,
        clock: Clock,
        entry: &EntryMeta,
        effects: &mut Effects,
    ) -> Option<EntryMeta> {
        let index = entry.position.index;
        let is_in_log = self.raft.log().generation_at(index) == Some(entry.position.generation);
        if !is_in_log || !self.may_release_before(index, entry.offset) {
            return None;
        }
        self.as_leader().check_capacity(0).ok()?;
        let state = self.raft.log().newest_state();
        let log_start = Control::LogStart { index, offset: state.start(), prefix: state.prefix() };
        Some(self.raft.append_control_entry(clock, control_entry(log_start), effects))
    }

    /// Whether this replica leads, and the log start may advance to the entry `index` without removing a readable
    /// record. `offset` is the first offset of that entry.
    fn may_release_before(&self, index: Index, offset: Offset) -> bool {
        let log = self.raft.log();
        let state = log.newest_state();
        let may_propose = self.is_leader()
            && !log.log_starts().is_pending()
            && !state.is_deleted()
            && !state.is_restoring();
        let is_trimmed = match state.carried() {
            Some(set) => offset <= set.end && index <= set.first,
            None => offset <= state.local_start() && state.local_start() > Offset::ZERO,
        };
        may_propose && is_trimmed && index > log.log_starts().highest() && index <= log.high_water()
    }

    /// Whether [`Self::apply_retention`] may find entries to remove.
    #[inline]
    pub fn may_expire(&self) -> bool {
        self.has_active_retention() || Overhead(self.raft.log()).is_releasable()
    }

    /// Whether the settings have a retention, and the log has client entries that a later log start could remove.
    #[inline]
    fn has_active_retention(&self) -> bool {
        let state = self.raft.log().newest_state();
        let is_enforced = state.settings().has_retention()
            && state.settings().suspended == Suspended::Nothing
            && !state.is_deleted();
        let has_client_entries = || {
            let first_retained =
                self.raft.durability().log_start().max(self.raft.log().snapshot_point().index.next());
            self.raft.log().size().has_client_entries_from(first_retained)
        };
        is_enforced && (has_client_entries() || state.carried().is_some())
    }

    /// Returns Raft's [next append](crate::Leading::next_append) for `peer`, and marks it if the peer should accept
    /// it even on a full disk. Without that, a full follower could never receive the log start that frees its space.
    /// `fit` limits the entries to those that the caller can send now, as described for Raft's method.
    #[inline]
    pub fn take_append(
        &mut self,
        clock: Clock,
        peer: NodeId,
        fit: &mut impl FnMut(Index, Index, u64) -> Option<(Index, u64)>,
    ) -> Option<Append> {
        let append = self.raft.leading()?.next_append(clock, peer, fit)?;
        let frees_space = append.count > 0 && self.leads_to_log_start(append.prev.index.next());
        Some(Append { frees_space, ..append })
    }

    /// Whether this leader's entries from `first` on lead up to an uncommitted log start that frees
    /// [`RECLAIM_RATIO_MIN`] times their bytes.
    fn leads_to_log_start(&self, first: Index) -> bool {
        let log = self.raft.log();
        let Some((entry_index, new_start)) = log.log_starts().newest_pending() else { return false };
        let bytes_between = |from, to| log.bytes_from(from).saturating_sub(log.bytes_from(to));
        let mut bytes_to_accept = bytes_between(first, entry_index.next());
        // The size samples of a long log are far apart, but the leader knows the exact size of its own uncommitted
        // entries.
        if self.as_leader().is_own_uncommitted(first) {
            bytes_to_accept = bytes_to_accept.min(self.as_leader().uncommitted().bytes);
        }
        first <= entry_index
            && bytes_between(self.raft.durability().log_start(), new_start)
                >= bytes_to_accept.saturating_mul(RECLAIM_RATIO_MIN)
    }
}
