//! [`Policy`] decides when a partition needs a compaction cycle, and how long old records are kept. It does no I/O
//! and reads no clock. All times are the partition's replicated time.

use crate::topic_config::CompactionSettings;
use std::time::Duration;
use tidelog_metadata::{LogInfo, LogState};
use tidelog_types::{CarriedSet, LogSettings, Offset, Offsets, ReplicatedMs, Suspended};

/// The age below which records are normally not compacted, so that a consumer that keeps up sees every record.
pub(super) const SETTLE_TIME: Duration = Duration::from_secs(5);
/// Fewer dirty bytes than this wait for `segment.ms`, because a cycle would hardly free anything.
const DIRTY_BYTES_MIN: u64 = 64 << 10;

/// The part of a partition that a cycle could compact.
#[derive(Clone, Copy, Debug)]
pub(super) struct Backlog {
    /// The survivors of the last cycle.
    pub(super) set: Option<CarriedSet>,
    /// The records that no cycle has seen.
    pub(super) dirty: Offsets,
    pub(super) dirty_bytes: u64,
    /// The time at which the first dirty record was appended, if there is one.
    pub(super) oldest_dirty: Option<ReplicatedMs>,
    /// The offset that a cycle must not pass. A cursor can put it below the dirty records.
    pub(super) limit: Offset,
    /// The offset that a new cycle must reach, so that it releases the entries of the last one.
    pub(super) end_min: Offset,
    /// The end of a cycle that has begun and must be continued.
    pub(super) open_end: Option<Offset>,
}

impl Backlog {
    pub(super) fn set_bytes(&self) -> u64 {
        self.set.map_or(0, |set| set.bytes.get())
    }

    /// Estimates the bytes of the dirty records below `end`.
    pub(super) fn dirty_bytes_below(&self, end: Offset) -> u64 {
        let records = Offsets { end: end.min(self.dirty.end), ..self.dirty }.len();
        let bytes = u128::from(self.dirty_bytes) * u128::from(records) / u128::from(self.dirty.len().max(1));
        u64::try_from(bytes).unwrap_or(u64::MAX)
    }
}

/// The settings of a compacted topic.
#[derive(Clone, Copy, Debug)]
pub(super) struct Policy {
    pub(super) compaction: CompactionSettings,
    pub(super) settings: LogSettings,
}

fn age_ms(time: ReplicatedMs, now: ReplicatedMs) -> u64 {
    now.0.saturating_sub(time.0)
}

impl Policy {
    /// Returns `None` if the log must not be compacted now. Whatever suspends its retention also suspends compaction.
    pub(super) fn of(log: &LogInfo) -> Option<Policy> {
        let is_active = log.state != LogState::Deleting && log.settings.suspended == Suspended::Nothing;
        let compaction = CompactionSettings::of(log).filter(|_| log.is_compacted() && is_active)?;
        Some(Policy { compaction, settings: log.settings })
    }

    /// The age that a record must have before a cycle may see it.
    pub(super) fn lag_ms(&self) -> u64 {
        let settle_ms = SETTLE_TIME.as_millis() as u64;
        self.compaction
            .min_lag_ms
            .max(settle_ms.min(self.compaction.segment_ms).min(self.compaction.max_lag_ms))
    }

    pub(super) fn is_due(&self, backlog: &Backlog, now: ReplicatedMs) -> bool {
        let has_work = || self.are_records_due(backlog, now) || self.are_tombstones_due(backlog, now);
        backlog
            .open_end
            .map_or_else(|| backlog.limit >= backlog.end_min && has_work(), |end| backlog.limit >= end)
    }

    /// The time until a due cycle should have ended. Without a maximum lag it is an hour, so that no partition starves.
    pub(super) fn time_left(&self, backlog: &Backlog, now: ReplicatedMs) -> Duration {
        let oldest_age_ms = backlog.oldest_dirty.map_or(0, |time| age_ms(time, now));
        let time_left = Duration::from_millis(self.compaction.max_lag_ms.saturating_sub(oldest_age_ms));
        // An open cycle holds disk space until it ends.
        if backlog.open_end.is_some() { Duration::ZERO } else { time_left.min(Duration::from_secs(3600)) }
    }

    fn are_records_due(&self, backlog: &Backlog, now: ReplicatedMs) -> bool {
        let oldest_age_ms = backlog.oldest_dirty.map(|time| age_ms(time, now));
        let Some(oldest_age_ms) = oldest_age_ms.filter(|age_ms| *age_ms >= self.lag_ms()) else {
            return false;
        };
        let dirty_bytes = backlog.dirty_bytes_below(backlog.limit);
        let set_bytes = backlog.set_bytes();
        let is_worthwhile = dirty_bytes >= DIRTY_BYTES_MIN.min(self.compaction.segment_bytes)
            || oldest_age_ms >= self.compaction.segment_ms;
        let exceeds_ratio =
            dirty_bytes as f64 >= self.compaction.dirty_ratio * (dirty_bytes as f64 + set_bytes as f64);
        // Otherwise the quota could stop the producers before the ratio is ever reached.
        let nears_quota = self
            .settings
            .quota_bytes
            .is_some_and(|quota| dirty_bytes >= quota.get().saturating_sub(set_bytes) / 2);
        let is_requested = is_worthwhile && exceeds_ratio || oldest_age_ms >= self.compaction.max_lag_ms;
        backlog.limit > backlog.dirty.start && (is_requested || nears_quota)
    }

    /// Whether a cycle is due only to remove tombstones. It waits a quarter longer than `delete.retention.ms`, because
    /// otherwise every earlier cycle would be followed by a second one, just for its tombstones.
    fn are_tombstones_due(&self, backlog: &Backlog, now: ReplicatedMs) -> bool {
        let wait_ms =
            self.compaction.delete_retention_ms.saturating_add(self.compaction.delete_retention_ms / 4);
        backlog.set.is_some_and(|set| {
            backlog.limit >= set.end
                && set.oldest_tombstone.0 > 0
                && age_ms(set.oldest_tombstone, now) >= wait_ms
        })
    }

    pub(super) fn has_tombstone_expired(&self, carried_since: ReplicatedMs, now: ReplicatedMs) -> bool {
        age_ms(carried_since, now) >= self.compaction.delete_retention_ms
    }

    /// Whether the retention of a `compact,delete` topic has run out for a record.
    pub(super) fn has_record_expired(&self, appended_at: ReplicatedMs, now: ReplicatedMs) -> bool {
        self.settings.retention_age_ms.is_some_and(|limit_ms| age_ms(appended_at, now) > limit_ms.get())
    }
}
