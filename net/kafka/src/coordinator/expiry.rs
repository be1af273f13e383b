//! [`Expiry`] keeps a coordinator's time, and decides when groups and offsets expire. It does no I/O and reads no clock.
//!
//! The coordinator uses the replicated time of its partition, so one wrong wall clock has no effect. The coordinator
//! reads it every few seconds. Both uses of a reading err on the side of keeping offsets: records are stamped with an
//! estimate that is slightly ahead, whereas expiry uses the reading itself.

use super::group::Group;
use super::records::{Commit, GroupRecord};
use std::time::Duration;
use tidelog_types::{Monotonic, ReplicatedMs};

const READING_INTERVAL: Duration = Duration::from_secs(10);
/// How far a reading may be ahead of the estimate through the gradual adjustment of clocks. More than this is a *leap*.
const LEAP_MIN_MS: u64 = 1000;
/// The longest interval between two scans of all groups for expired offsets.
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);
/// How long an empty group without offsets is retained.
const EMPTY_GROUP_RETENTION: Duration = Duration::from_secs(600);
/// How long after its commit an offset is retained even if its topic has been deleted or recreated.
const ORPHANED_OFFSET_RETENTION: Duration = Duration::from_secs(600);
/// The most by which an estimate is ahead because its reading took long.
const ESTIMATE_LEAD_MAX: Duration = Duration::from_secs(1);

/// The replicated time at about `taken_at`.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reading {
    taken_at: Monotonic,
    time: ReplicatedMs,
}

impl Reading {
    /// Describes a time that the leader has read between `requested_at` and `now`.
    pub(super) fn new(requested_at: Monotonic, now: Monotonic, time: ReplicatedMs) -> Reading {
        let excess = now.since(requested_at).saturating_sub(ESTIMATE_LEAD_MAX);
        Reading { taken_at: requested_at.after(excess), time }
    }
}

pub(super) struct Expiry {
    /// How long a group with offsets is retained after its last use.
    retention: Duration,
    reading: Reading,
    /// The time of the load, or of the last leap.
    steady_since_ms: u64,
    last_sweep_at: Monotonic,
}

impl Expiry {
    pub(super) fn new(retention: Duration, reading: Reading) -> Expiry {
        Expiry { retention, reading, steady_since_ms: reading.time.0, last_sweep_at: reading.taken_at }
    }

    /// Returns the time to store in a record.
    pub(super) fn timestamp_ms(&self, now: Monotonic) -> u64 {
        self.reading.time.0.saturating_add(now.since(self.reading.taken_at).as_millis() as u64)
    }

    pub(super) fn is_reading_due(&self, now: Monotonic) -> bool {
        now.since(self.reading.taken_at) >= READING_INTERVAL.min(self.retention)
    }

    /// Adopts a reading that has arrived at `now`. If the time has leapt, returns the lowest timestamp that may have
    /// been too old when it was stored.
    ///
    /// Replicated time lags while the leader has heard from so few replicas that a slow clock decides, and leaps when
    /// it hears from the others. The groups that were used meanwhile would seem to have been unused for long.
    pub(super) fn record_reading(&mut self, now: Monotonic, reading: Reading) -> Option<u64> {
        let has_leapt = reading.time.0 > self.timestamp_ms(now).saturating_add(LEAP_MIN_MS);
        self.reading = reading;
        has_leapt.then(|| std::mem::replace(&mut self.steady_since_ms, reading.time.0))
    }

    /// Returns whether a sweep is due with the last reading, and if so, counts it as done.
    pub(super) fn begin_sweep(&mut self) -> bool {
        let is_due = self.reading.taken_at.since(self.last_sweep_at) >= SWEEP_INTERVAL.min(self.retention);
        if is_due {
            self.last_sweep_at = self.reading.taken_at;
        }
        is_due
    }

    /// Returns a lower bound on the time since a timestamp.
    pub(super) fn age(&self, time_ms: u64) -> Duration {
        Duration::from_millis(self.reading.time.0.saturating_sub(time_ms))
    }

    /// Deletes the group if it has been unused for its retention. Otherwise drops its offsets for which `is_orphaned`
    /// says that their topic was deleted or recreated.
    pub(super) fn sweep(&self, group: &mut Group, is_orphaned: &dyn Fn(&str, &Commit) -> bool) {
        let offsets = &group.stored.offsets;
        let retention = if offsets.is_empty() { EMPTY_GROUP_RETENTION } else { self.retention };
        if group.is_idle() && self.age(group.stored.last_used_ms()) >= retention {
            return group.delete();
        }
        let orphaned_offsets = offsets.iter().filter(|((topic, _), commit)| {
            self.age(commit.time_ms) >= ORPHANED_OFFSET_RETENTION && is_orphaned(topic, commit)
        });
        for key in Vec::from_iter(orphaned_offsets.map(|(key, _)| key.clone())) {
            group.write(GroupRecord::Offset(key, None));
        }
    }
}
