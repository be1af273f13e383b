//! The admission rules for compaction by key, which `docs/internals/design/compaction.md` explains.
//!
//! A compaction cycle appends copies of the surviving records as *carried entries*, and then asks for the log start
//! that makes them the log's carried set. These rules ensure that a set is complete, and that it replaces what its
//! cycle has read. They know nothing of keys, so the caller alone decides which records survive.
//!
//! They also bound the copies. A cycle that can still end must be continued, and a new one must reach far enough to
//! release all earlier carried entries, so a log has at most one set and one unfinished cycle.

use super::Replica;
use super::log::Log;
use super::log::carried::CarriedEntry;
use super::proposal::Rejection;
use super::rules::AdmissionRules;
use tidelog_types::{
    Carried, CarriedSet, Compaction, CompactionState, Control, Cycle, Index, Offset, OffsetAndEpoch, Prefix,
    RecoveryEpoch, ReplicatedMs, Suspended,
};

/// What a cycle may take beyond a tenth more than the quota, so that the headers of its entries fit into a tiny quota.
const QUOTA_SLACK_BYTES: u64 = 1 << 10;
const HAS_ARCHIVED: &str = "the log has archived records, which must expire or be trimmed first";

impl Replica {
    /// The state of compaction at the end of the log, which may not be committed yet. This call visits the entries of
    /// an unfinished cycle.
    pub fn compaction_state(&self) -> CompactionState {
        let rules = CompactionRules(self.log());
        let open = rules.open_cycle();
        CompactionState {
            set: self.log().newest_state().carried(),
            compacted_at: self.log().newest_state().compacted_at(),
            open: open.map(|last| last.to_carried()),
            open_bytes: open.map_or(0, |last| last.cycle_bytes),
            end_min: rules.end_min(),
        }
    }

    /// The stored size of the entries that the log has of the cycle with this number, if that is its last cycle.
    pub fn cycle_bytes(&self, number: u64) -> u64 {
        CompactionRules(self.log()).last_of(number).map_or(0, |last| last.cycle_bytes)
    }
}

/// The rules of compaction, as a view of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct CompactionRules<'a>(pub(super) &'a Log);

fn require(condition: bool, reason: &'static str) -> Result<(), Rejection> {
    if condition { Ok(()) } else { Err(Rejection::Compaction(reason)) }
}

impl<'a> CompactionRules<'a> {
    /// Returns the last carried entry, if it belongs to the cycle with this number.
    fn last_of(self, number: u64) -> Option<&'a CarriedEntry> {
        self.0.carried().last().filter(|last| last.cycle.number == number)
    }

    /// Returns the last entry of the last cycle, unless that cycle has ended or never can. It never can if a trim has
    /// passed its end, or a recovery has skipped one of its entries.
    fn open_cycle(self) -> Option<&'a CarriedEntry> {
        let state = self.0.newest_state();
        let last = self.0.carried().last().filter(|last| last.cycle.end > state.start())?;
        let has_all_entries = || {
            let set = self.0.carried().newest_set(state.start(), ReplicatedMs(0));
            last.offsets.end <= state.start()
                || set.is_some_and(|set| set.first >= self.0.log_starts().highest())
        };
        (state.carried().is_none_or(|set| set.last < last.index) && has_all_entries()).then_some(last)
    }

    fn end_min(self) -> Offset {
        self.0.carried().last().map_or(Offset::ZERO, |last| last.log_end)
    }

    /// A cycle may take a tenth more than the quota. It may also copy a log that is above its quota, which could
    /// otherwise never shrink.
    fn cycle_bytes_max(self) -> Option<u64> {
        let state = self.0.newest_state();
        let quota = state.settings().quota_bytes?.get();
        let bytes = quota.max(self.0.record_bytes_from(state.start()));
        Some(bytes.saturating_add(quota / 10 + QUOTA_SLACK_BYTES))
    }

    /// Returns the content of a carried entry that takes `bytes` in the log, or `None` if the log already has the entry.
    /// Its records were read in the recovery epoch `read_in`.
    pub(super) fn check_carried(
        self,
        carried: Carried,
        bytes: u64,
        read_in: RecoveryEpoch,
    ) -> Result<Option<Control>, Rejection> {
        let end = AdmissionRules(self.0).end();
        if carried.offsets.end.max(carried.cycle.end) > end {
            return Err(Rejection::BeyondEnd { end });
        }
        let last = self.last_of(carried.cycle.number);
        if let Some(last) = last {
            if carried.offsets.end <= last.offsets.end {
                return Ok(None);
            }
            let is_next = carried.offsets.start == last.offsets.end && carried.cycle.end == last.cycle.end;
            require(is_next, "an entry does not continue its cycle")?;
        }
        // A restore copies a set that these rules have admitted before.
        if !self.0.newest_state().is_restoring() {
            // The next leader will trust this entry, so it must not come from records that the log no longer has.
            AdmissionRules(self.0).check_position(OffsetAndEpoch::new(carried.cycle.end, read_in))?;
            require(carried.offsets.end <= carried.cycle.end, "an entry passes the end of its cycle")?;
            last.map_or_else(|| self.check_new_cycle(carried), |_| Ok(()))?;
            let cycle_bytes = last.map_or(0, |last| last.cycle_bytes).saturating_add(bytes);
            let is_within_quota = self.cycle_bytes_max().is_none_or(|bytes_max| cycle_bytes <= bytes_max);
            require(is_within_quota, "the surviving records would exceed the log's quota")?;
        }
        Ok(Some(Control::Carried(carried)))
    }

    /// Checks the first entry of a cycle.
    fn check_new_cycle(self, first: Carried) -> Result<(), Rejection> {
        let start = self.0.newest_state().start();
        require(self.0.newest_state().archived().is_none(), HAS_ARCHIVED)?;
        // An entry of an open cycle may be among the unknown ones, and would be back after its repair.
        require(!self.0.sessions().has_unknown(), "the log has corrupt entries")?;
        require(self.open_cycle().is_none(), "another cycle has not ended, and must be continued")?;
        require(first.offsets.start <= start, "a cycle must begin at the start of the log")?;
        require(first.cycle.end > start, "a trim has passed the end of the cycle")?;
        require(first.cycle.end >= self.end_min(), "the cycle would not release the previous one")
    }

    /// Returns the log start that ends a cycle, or `None` if the cycle has already ended. `hint` is the caller's guess
    /// at an entry at or before the one that holds the first record after the set.
    pub(super) fn check_compaction(
        self,
        request: Compaction,
        hint: Index,
        now: ReplicatedMs,
    ) -> Result<Option<Control>, Rejection> {
        const INCOMPLETE: Rejection = Rejection::Compaction("the log does not have all entries of the cycle");
        let log = self.0;
        let rules = AdmissionRules(self.0);
        let state = self.0.newest_state();
        let last = self.last_of(request.cycle).ok_or(INCOMPLETE)?;
        if state.carried().is_some_and(|set| set.last == last.index) {
            return Ok(None);
        }
        let end = rules.check_position(request.end)?;
        require(state.archived().is_none(), HAS_ARCHIVED)?;
        require(
            state.carried().is_none_or(|set| set.last == request.replaces && set.end <= end),
            "another cycle has ended since this one began",
        )?;
        let is_suspended = state.settings().suspended != Suspended::Nothing;
        let has_same_settings = state.settings_version() == Some(request.settings_version) && !is_suspended;
        require(
            has_same_settings || state.is_restoring(),
            "the log's settings have changed, or are suspended",
        )?;
        if let Some(cursor) = state.lowest_cursor(now).filter(|cursor| cursor.offset < end) {
            return Err(Rejection::HeldByCursor { name: cursor.name, offset: cursor.offset });
        }
        let offset = if state.is_restoring() { request.start } else { state.start() };
        if offset >= end {
            return Err(Rejection::BelowStart { start: offset });
        }
        let oldest_tombstone =
            if request.oldest_tombstone == Cycle::WHEN_ENDED { now } else { request.oldest_tombstone };
        let set = log
            .carried()
            .newest_set(offset, oldest_tombstone)
            .filter(|set| set.end == end && end >= last.cycle.end && set.first >= log.log_starts().highest())
            .ok_or(INCOMPLETE)?;
        // The search for the first needed entry is approximate, and must not keep the previous cycle's entries.
        let after_copies = log.carried().last_before(end).map_or(Index::ZERO, |entry| entry.index.next());
        let index = rules.first_needed(end, hint).max(after_copies).min(set.first);
        Ok(Some(Control::LogStart { index, offset, prefix: Prefix::Carried(set) }))
    }

    /// Returns the offset below which the log's retention removes the records of `set`.
    pub(super) fn first_unexpired(self, set: CarriedSet, now: ReplicatedMs) -> Offset {
        let directory = self.0.carried();
        let settings = self.0.newest_state().settings();
        let by_age = settings
            .retention_age_ms
            .map(|age_ms| directory.end_before(set, ReplicatedMs(now.0.saturating_sub(age_ms.get()))));
        let by_size = settings.retention_bytes.map(|bytes| {
            directory
                .first_to_retain(set, bytes.get().saturating_sub(self.0.size().data_bytes_at_least(set.end)))
        });
        by_age.max(by_size).unwrap_or_default()
    }
}

#[cfg(test)]
mod tests;
