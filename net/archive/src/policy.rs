//! Decides which records of a partition move to the bucket, and which archived records have expired. It does no I/O.
//!
//! Records are uploaded when they exceed the local retention, and are released at once, so nothing is ever both
//! uploaded and waiting. To keep the objects large, records wait until they fill a chunk, or until they exceed a limit
//! by as much again.

use crate::chunk::Chunk;
use std::time::Duration;
use tidelog_metadata::LocalRetention;
use tidelog_types::{LogSettings, ReplicatedMs, Suspended};

/// The bounds on how long a record that exceeds the local age waits for a full chunk, in milliseconds.
const WAIT_MS_MIN: u64 = 1000;
const WAIT_MS_MAX: u64 = 3600 * 1000;

/// The local records of a partition.
#[derive(Clone, Copy, Debug)]
pub(crate) struct LocalRecords {
    pub(crate) now: ReplicatedMs,
    pub(crate) bytes: u64,
    /// The append time of the first record. It is only needed for a limit on the age.
    pub(crate) oldest: Option<ReplicatedMs>,
    /// An estimate of the bytes that exceed the limit on the age. It is only needed if they may fill a chunk.
    pub(crate) aged_bytes: u64,
}

/// The first local records that are due for their upload.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub(crate) struct Due {
    /// The bytes that are due whatever their age.
    bytes: u64,
    /// The bytes that are due if they were appended by `appended_by`.
    aged_bytes: u64,
    appended_by: ReplicatedMs,
}

impl Due {
    pub(crate) fn is_empty(self) -> bool {
        self.bytes == 0 && self.aged_bytes == 0
    }

    /// Whether an entry is due, if the entries before it have `bytes_before`.
    pub(crate) fn includes(self, bytes_before: u64, appended_at: ReplicatedMs) -> bool {
        let is_due_by_age = bytes_before < self.aged_bytes && appended_at <= self.appended_by;
        bytes_before < self.bytes || is_due_by_age
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Policy {
    pub(crate) retention: LocalRetention,
    pub(crate) chunk_bytes: u64,
}

impl Policy {
    /// The newest append time that exceeds the limit on the age.
    pub(crate) fn aged_until(self, now: ReplicatedMs) -> Option<ReplicatedMs> {
        now.0.checked_sub(self.retention.age_ms?).map(ReplicatedMs)
    }

    /// The time at which the first local record is uploaded, even if it fills no chunk.
    fn overdue_at(self, local: &LocalRecords) -> Option<u64> {
        let age_ms = self.retention.age_ms?;
        Some(local.oldest?.0.saturating_add(age_ms).saturating_add(age_ms.clamp(WAIT_MS_MIN, WAIT_MS_MAX)))
    }

    /// The bytes that exceed the local retention.
    pub(crate) fn backlog_bytes(self, local: &LocalRecords) -> u64 {
        self.retention.bytes.map_or(0, |limit| local.bytes.saturating_sub(limit)).max(local.aged_bytes)
    }

    pub(crate) fn due(self, local: &LocalRecords) -> Due {
        let whole_chunks = |bytes| bytes - bytes % self.chunk_bytes;
        let bytes = self.retention.bytes.map_or(0, |limit| match local.bytes.saturating_sub(limit) {
            excess if excess >= self.chunk_bytes => whole_chunks(excess),
            excess if excess >= limit.max(self.chunk_bytes / 128) => excess,
            _ => 0,
        });
        let is_overdue = self.overdue_at(local).is_some_and(|at| at <= local.now.0);
        let aged_bytes = if is_overdue { u64::MAX } else { whole_chunks(local.aged_bytes) };
        Due { bytes, aged_bytes, appended_by: self.aged_until(local.now).unwrap_or_default() }
    }

    /// The time until records may become due without an append.
    pub(crate) fn time_left(self, local: &LocalRecords) -> Option<Duration> {
        let overdue_at = self.overdue_at(local)?;
        // With a chunk's worth of records, a chunk can fill at any time once the first record exceeds the limit.
        let aged_at = local.oldest?.0.saturating_add(self.retention.age_ms?).max(local.now.0 + WAIT_MS_MIN);
        let at = if local.bytes >= self.chunk_bytes { aged_at.min(overdue_at) } else { overdue_at };
        Some(Duration::from_millis(at.saturating_sub(local.now.0)))
    }
}

/// A log's retention, applied to its chunks.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Expiry {
    pub(crate) settings: LogSettings,
    pub(crate) now: ReplicatedMs,
    /// A lower bound on the size of the local records. An estimate could make chunks expire too early.
    pub(crate) local_bytes: u64,
}

impl Expiry {
    pub(crate) fn is_enforced(self) -> bool {
        self.settings.suspended == Suspended::Nothing
            && self.settings.retention_age_ms.or(self.settings.retention_bytes).is_some()
    }

    /// The time until all records of a chunk are too old.
    pub(crate) fn time_left(self, chunk: &Chunk) -> Option<Duration> {
        let expires_at = chunk.times.appended.0.saturating_add(self.settings.retention_age_ms?.get());
        Some(Duration::from_millis(expires_at.saturating_sub(self.now.0)))
    }

    /// Whether a chunk has expired, if the archived records after it have `later_bytes`.
    pub(crate) fn has_expired(self, chunk: &Chunk, later_bytes: u64) -> bool {
        let retained_bytes = later_bytes.saturating_add(self.local_bytes);
        self.time_left(chunk) == Some(Duration::ZERO)
            || self.settings.retention_bytes.is_some_and(|limit| retained_bytes >= limit.get())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const HOUR_MS: u64 = 3600 * 1000;

    fn local(now: u64, bytes: u64, aged_bytes: u64) -> LocalRecords {
        LocalRecords { now: ReplicatedMs(now), bytes, oldest: Some(ReplicatedMs(0)), aged_bytes }
    }

    #[test]
    fn excess_waits_for_a_full_chunk_or_for_twice_the_limit() {
        let due = |limit, bytes| {
            let policy =
                Policy { retention: LocalRetention { age_ms: None, bytes: Some(limit) }, chunk_bytes: 1280 };
            policy.due(&local(0, bytes, 0)).bytes
        };
        assert_eq!([due(5000, 6279), due(5000, 6280), due(5000, 8000)], [0, 1280, 2560]);
        assert_eq!([due(100, 199), due(100, 250), due(0, 9), due(0, 10)], [0, 150, 0, 10]);
    }

    #[test]
    fn quiet_partition_is_uploaded_once_in_each_period_and_keeps_its_young_records() {
        let policy =
            Policy { retention: LocalRetention { age_ms: Some(HOUR_MS), bytes: None }, chunk_bytes: 1000 };
        assert!(policy.due(&local(2 * HOUR_MS - 1, 999, 500)).is_empty());
        assert_eq!(policy.time_left(&local(HOUR_MS, 999, 0)), Some(Duration::from_millis(HOUR_MS)));
        let due = policy.due(&local(2 * HOUR_MS, 999, 500));
        assert!(due.includes(900, ReplicatedMs(HOUR_MS)) && !due.includes(0, ReplicatedMs(HOUR_MS + 1)));
        let due = policy.due(&local(HOUR_MS + 5, 9000, 1500));
        assert!(due.includes(999, ReplicatedMs(5)) && !due.includes(1000, ReplicatedMs(5)));
    }
}
