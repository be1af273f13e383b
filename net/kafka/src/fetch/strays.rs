//! [`Strays`] recognises a consumer that keeps fetching a partition from a broker that does not lead it. It does no I/O
//! and reads no clock.
//!
//! The gateway reports no leader epochs, so a client cannot tell an outdated Metadata response from a current one. If
//! two responses name different leaders within milliseconds, librdkafka can stay on the wrong broker, which it then
//! takes for a preferred read replica. `NOT_LEADER` does not move it, because it already knows the right leader, but a
//! redirect to that leader does.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_node::PartitionId;
use tidelog_types::Monotonic;

/// A client that is merely out of date has refreshed its metadata long before this time has passed.
const PATIENCE: Duration = Duration::from_secs(3);
/// Further partitions are tracked once earlier ones have been redirected.
const PARTITIONS_MAX: usize = 64;

/// For the partitions of one connection that were recently rejected with `NOT_LEADER`, the time of the first rejection.
#[derive(Default)]
pub(super) struct Strays(BTreeMap<PartitionId, Monotonic>);

impl Strays {
    /// Records a rejection. Returns whether the consumer should be redirected instead.
    pub(super) fn on_rejection(&mut self, partition: PartitionId, now: Monotonic) -> bool {
        self.0.retain(|_, rejected_at| now.since(*rejected_at) < 2 * PATIENCE);
        let is_stray = self.0.get(&partition).is_some_and(|rejected_at| now.since(*rejected_at) >= PATIENCE);
        if is_stray {
            self.0.remove(&partition);
        } else if self.0.len() < PARTITIONS_MAX {
            self.0.entry(partition).or_insert(now);
        }
        is_stray
    }
}
