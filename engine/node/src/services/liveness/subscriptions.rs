//! [`Subscriptions`]: the partitions whose commits a follower must learn of at once.
//!
//! A follower normally learns of a commit from the next append or shard heartbeat, which costs no message. That delays
//! its waiting readers and its state machine by up to a heartbeat interval. Such a follower therefore *subscribes* when
//! it has uncommitted entries, and its leader then sends each new high-water mark without delay.
//!
//! A subscription belongs to one channel and expires by itself, so nothing has to end it. It affects only latency.

use std::time::Duration;
use tidelog_types::{FixedMap, Monotonic, PartitionId};

/// How long a leader serves a subscription.
pub(super) const LIFETIME: Duration = Duration::from_secs(10);
/// How long a follower relies on its subscription. The rest of the lifetime is a margin for its transmission.
const RENEWAL_INTERVAL: Duration = Duration::from_secs(5);

/// The subscriptions between this shard and one peer shard.
#[derive(Debug, Default)]
pub(super) struct Subscriptions {
    /// The time until which each of this shard's subscriptions needs no renewal.
    sent: FixedMap<PartitionId, Monotonic>,
    /// The time at which each of the peer's subscriptions expires.
    received: FixedMap<PartitionId, Monotonic>,
    next_prune_at: Monotonic,
}

impl Subscriptions {
    /// Records that this shard subscribes. Returns `false` if an earlier subscription makes that unnecessary.
    pub(super) fn renew(&mut self, partition: PartitionId, now: Monotonic) -> bool {
        let valid_until = self.sent.entry(partition).or_default();
        let is_due = now >= *valid_until;
        if is_due {
            *valid_until = now.after(RENEWAL_INTERVAL);
        }
        is_due
    }

    /// Forgets this shard's subscriptions, because the peer has lost them.
    pub(super) fn forget_sent(&mut self) {
        self.sent.clear();
    }

    pub(super) fn on_received(&mut self, partition: PartitionId, now: Monotonic) {
        self.received.insert(partition, now.after(LIFETIME));
    }

    pub(super) fn is_peer_subscribed(&self, partition: PartitionId, now: Monotonic) -> bool {
        self.received.get(&partition).is_some_and(|until| now < *until)
    }

    /// Drops the expired subscriptions, at most once in their lifetime.
    pub(super) fn prune(&mut self, now: Monotonic) {
        if now >= self.next_prune_at {
            self.next_prune_at = now.after(LIFETIME);
            for subscriptions in [&mut self.sent, &mut self.received] {
                subscriptions.retain(|_, until| now < *until);
                subscriptions.shrink_to_fit();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subscription_is_renewed_before_it_expires_and_then_leaves_nothing() {
        let mut both_ends = Subscriptions::default();
        let partition = PartitionId(3);
        let at = |seconds| Monotonic(0).after(Duration::from_secs(seconds));
        assert_eq!([0, 4, 5].map(|seconds| both_ends.renew(partition, at(seconds))), [true, false, true]);
        both_ends.on_received(partition, at(5));
        assert_eq!(
            [14, 15].map(|seconds| both_ends.is_peer_subscribed(partition, at(seconds))),
            [true, false]
        );
        both_ends.prune(at(15));
        assert!(both_ends.sent.is_empty() && both_ends.received.is_empty());
    }
}
