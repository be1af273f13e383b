//! The snapshots of a shard that keep failing: when to retry them, and when to raise an alarm.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_types::{Monotonic, PartitionId};

/// The limits of the delay before a retry. The delay grows with the time since the first failure, because a state
/// machine may merely have asked for a moment's pause.
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// Snapshots that have failed for this long raise an alarm.
const ALARM_AFTER: Duration = Duration::from_secs(10);

/// For each partition whose last snapshot has failed: the time of the first failure in a row, and the last reason.
#[derive(Debug, Default)]
pub(super) struct SnapshotFailures(BTreeMap<PartitionId, (Monotonic, String)>);

impl SnapshotFailures {
    /// Records a failure, and returns the time of the next attempt.
    pub(super) fn record(&mut self, partition: PartitionId, reason: &str, now: Monotonic) -> Monotonic {
        let (since, last_reason) = self.0.entry(partition).or_insert((now, String::new()));
        reason.clone_into(last_reason);
        now.after(now.since(*since).clamp(RETRY_DELAY_MIN, RETRY_DELAY_MAX))
    }

    /// Records that a partition has taken its snapshot, or no longer needs one.
    pub(super) fn clear(&mut self, partition: PartitionId) {
        self.0.remove(&partition);
    }

    pub(super) fn is_failing(&self, partition: PartitionId) -> bool {
        self.0.contains_key(&partition)
    }

    /// Describes the first partition whose snapshots have failed for a long time.
    pub(super) fn problem(&self, now: Monotonic) -> Option<String> {
        let (partition, (since, reason)) =
            self.0.iter().find(|(_, (since, _))| now.since(*since) >= ALARM_AFTER)?;
        let seconds = now.since(*since).as_secs();
        Some(format!("the snapshots of partition {partition} have failed for {seconds} s: {reason}"))
    }
}
