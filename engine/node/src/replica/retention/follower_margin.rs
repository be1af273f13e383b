//! The follower margin: removable entries that a replica still retains for peers whose progress it does not know.
//!
//! The margin has three limits: `retention.follower_bytes` (less if disk space is short), `retention.follower_age`, and
//! the entries that a leader has announced to be on all replicas. Safety does not depend on it, because a peer can
//! always catch up from a snapshot point.

use std::time::Duration;
use tidelog_consensus::Log;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Monotonic, ReplicatedMs};

/// The state that limits one replica's margin. It does not survive a restart.
#[derive(Debug, Default)]
pub(super) struct FollowerMargin {
    /// All replicas have received the entries up to this one.
    replicated_index: Index,
    /// The log's newest timestamp, and the time at which it was first seen. Replicated time advances only with new
    /// entries, so the entries of an idle log age by this node's clock.
    newest: Option<(ReplicatedMs, Monotonic)>,
}

impl ConstDefault for FollowerMargin {
    const DEFAULT: &FollowerMargin = &FollowerMargin { replicated_index: Index::ZERO, newest: None };
}

impl FollowerMargin {
    pub(super) fn record_replicated(&mut self, index: Index) {
        // The index comes from a peer, so clamp it to make sure that it has a successor.
        self.replicated_index = self.replicated_index.max(index.min(Index(u64::MAX - 1)));
    }

    /// Records the log's newest timestamp.
    pub(super) fn observe(&mut self, log: &Log, now: Monotonic) {
        if self.newest.is_none_or(|(seen_timestamp, _)| seen_timestamp != log.newest_timestamp()) {
            self.newest = Some((log.newest_timestamp(), now));
        }
    }

    /// Returns the first entry of a margin of at most `bytes` and `age`.
    pub(super) fn first_retained(&self, log: &Log, bytes: u64, age: Duration, now: Monotonic) -> Index {
        let newest = log.newest_timestamp();
        let idle_time =
            self.newest.filter(|(seen_timestamp, _)| *seen_timestamp == newest).map(|(_, at)| now.since(at));
        let idle_ms = u64::try_from(idle_time.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        let first_within_age = log.first_younger_at(ReplicatedMs(newest.0.saturating_add(idle_ms)), age);
        log.first_within_bytes(bytes).max(first_within_age).max(self.replicated_index.next())
    }
}
