//! The admission rules for compaction by key, which `docs/internals/design/compaction.md` explains.
//!
//! A compaction cycle appends copies of the surviving records as *carried entries*, and then asks for the log start
//! that makes them the log's carried set. These rules ensure that a set is complete, and that it replaces what its
//! cycle has read. They know nothing of keys, so the caller alone decides which records survive.

use super::log::Log;
use super::proposal::Rejection;
use super::rules::AdmissionRules;
use tidelog_types::{Carried, CarriedSet, Compaction, Control, Index, Offset, ReplicatedMs, Suspended};

/// The rules of compaction, as a view of a leader's log.
#[derive(Clone, Copy)]
pub(super) struct CompactionRules<'a>(pub(super) &'a Log);

fn require(condition: bool, reason: &'static str) -> Result<(), Rejection> {
    if condition { Ok(()) } else { Err(Rejection::Compaction(reason)) }
}

impl CompactionRules<'_> {
    /// Returns the content of a carried entry, or `None` if the log already has the entry. An entry continues the last
    /// carried entry of the log, or else begins a new cycle, after which an unfinished earlier cycle can no longer
    /// succeed.
    pub(super) fn check_carried(self, carried: Carried) -> Result<Option<Control>, Rejection> {
        let end = AdmissionRules(self.0).end();
        if carried.offsets.end > end {
            return Err(Rejection::BeyondEnd { end });
        }
        if let Some(last) = self.0.carried().last().filter(|last| last.cycle == carried.cycle) {
            if carried.offsets.end <= last.offsets.end {
                return Ok(None);
            }
            require(carried.offsets.start == last.offsets.end, "an entry does not continue its cycle")?;
        }
        Ok(Some(Control::Carried(carried)))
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
        let last = log.carried().last().filter(|last| last.cycle == request.cycle).ok_or(INCOMPLETE)?;
        if state.carried().is_some_and(|set| set.last == last.index) {
            return Ok(None);
        }
        let end = rules.check_position(request.end)?;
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
        let set = log
            .carried()
            .newest_set(offset, request.oldest_tombstone)
            .filter(|set| set.end == end && set.first >= log.log_starts().highest())
            .ok_or(INCOMPLETE)?;
        let index = rules.first_needed(end, hint).min(set.first);
        Ok(Some(Control::LogStart { index, offset, carried: Some(set) }))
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
