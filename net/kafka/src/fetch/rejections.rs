//! [`RecentRejections`] recognises a consumer that keeps fetching a partition from a broker that does not lead it. It
//! does no I/O and reads no clock.
//!
//! A broker reports no leader epoch for a partition that it has no replica of, or that was recovered or restored. A
//! client then cannot tell an outdated Metadata response from a current one. If two responses name different leaders
//! within milliseconds, librdkafka can stay on the wrong broker, which it then takes for a preferred read replica.
//! `NOT_LEADER` does not move it, because it already knows the right leader, but a redirect to that leader does.

use std::collections::BTreeMap;
use std::time::Duration;
use tidelog_node::PartitionId;
use tidelog_types::Monotonic;

/// How long a consumer is rejected before it is redirected. A client that is merely out of date has refreshed its
/// metadata long before this time has passed.
const REDIRECT_DELAY: Duration = Duration::from_secs(3);
/// Further partitions are tracked once earlier ones have been redirected.
const PARTITIONS_MAX: usize = 64;

/// For the partitions of one connection that were recently rejected with `NOT_LEADER`, the time of the first rejection.
#[derive(Default)]
pub(super) struct RecentRejections(BTreeMap<PartitionId, Monotonic>);

impl RecentRejections {
    /// Records a rejection. Returns whether the consumer should be redirected instead.
    pub(super) fn on_rejection(&mut self, partition: PartitionId, now: Monotonic) -> bool {
        self.0.retain(|_, rejected_at| now.since(*rejected_at) < 2 * REDIRECT_DELAY);
        let is_stuck =
            self.0.get(&partition).is_some_and(|rejected_at| now.since(*rejected_at) >= REDIRECT_DELAY);
        if is_stuck {
            self.0.remove(&partition);
        } else if self.0.len() < PARTITIONS_MAX {
            self.0.entry(partition).or_insert(now);
        }
        is_stuck
    }

    /// Records a successful read, which shows that the consumer is at the right broker after all.
    pub(super) fn on_success(&mut self, partition: PartitionId) {
        self.0.remove(&partition);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const START: Monotonic = Monotonic(0);

    #[test]
    fn successful_read_restarts_the_delay() {
        let mut rejections = RecentRejections::default();
        let partition = PartitionId(7);
        assert!(!rejections.on_rejection(partition, START));
        rejections.on_success(partition);
        assert!(!rejections.on_rejection(partition, START.after(REDIRECT_DELAY)));
        assert!(rejections.on_rejection(partition, START.after(2 * REDIRECT_DELAY)));
    }

    #[test]
    fn partitions_beyond_the_limit_are_redirected_later() {
        let mut rejections = RecentRejections::default();
        let mut stuck = Vec::from_iter((0..200).map(PartitionId));
        let stuck_after_each_round = [0, 1, 2, 3, 4].map(|round| {
            let now = START.after(round * REDIRECT_DELAY);
            stuck.retain(|partition| !rejections.on_rejection(*partition, now));
            stuck.len()
        });
        assert_eq!(stuck_after_each_round, [200, 136, 72, 8, 0]);
    }
}
