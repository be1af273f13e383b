//! [`Redirects`] decides when a leader sends a consumer to a follower in the consumer's zone (KIP-392). It does no I/O
//! and reads no clock.
//!
//! The leader cannot know whether that follower will serve the consumer. If it does not, the consumer comes back, and
//! must then get its records here. A connection is therefore redirected only during a short window in each interval.

use std::time::Duration;
use tidelog_metadata::PartitionMap;
use tidelog_node::{NodeId, PartitionId};
use tidelog_types::Monotonic;

/// A consumer that starts needs several requests before it has listed all its partitions.
const WINDOW: Duration = Duration::from_secs(1);
/// By default, clients give up on a silent broker within a minute, and ask the leader again after five minutes.
const INTERVAL: Duration = Duration::from_secs(90);

/// The redirects of one connection.
#[derive(Default)]
pub(super) struct Redirects {
    /// The time of the redirect that opened the last window.
    opened_at: Option<Monotonic>,
}

impl Redirects {
    pub(super) fn are_allowed(&self, now: Monotonic) -> bool {
        self.opened_at.is_none_or(|opened_at| !(WINDOW..INTERVAL).contains(&now.since(opened_at)))
    }

    /// Records a redirect that was allowed.
    pub(super) fn record(&mut self, now: Monotonic) {
        self.opened_at = self.opened_at.filter(|opened_at| now.since(*opened_at) < WINDOW).or(Some(now));
    }
}

/// Returns a voter of a partition in `zone`. If there are several, the partitions are spread over them. A drained node
/// is left out, because it is about to be restarted or removed.
pub(super) fn voter_in_zone(
    map: &PartitionMap,
    partition: PartitionId,
    zone: &str,
    is_reachable: impl Fn(NodeId) -> bool,
) -> Option<NodeId> {
    let voters = map.entry(partition)?.members.voters.iter().copied();
    let candidates = Vec::from_iter(voters.filter(|node| {
        map.nodes().zone(*node) == Some(zone) && !map.is_drained(*node) && is_reachable(*node)
    }));
    candidates.get((partition.0 as usize).checked_rem(candidates.len())?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::millis;

    #[test]
    fn consumer_that_keeps_coming_back_is_redirected_in_one_window_per_interval() {
        let mut redirects = Redirects::default();
        let redirected_at_ms = (0..100_000).step_by(500).filter(|ms| {
            let now = Monotonic(0).after(millis(*ms));
            redirects.are_allowed(now).then(|| redirects.record(now)).is_some()
        });
        assert_eq!(Vec::from_iter(redirected_at_ms), [0, 500, 90_000, 90_500]);
    }
}
