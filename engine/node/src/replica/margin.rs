//! The margin: released entries that a replica keeps for peers whose progress it does not know.
//!
//! The margin has three limits: `retention.follower_bytes` (less if space is short), `retention.follower_age`, and the entries that a leader has
//! announced to be on all replicas. It is no matter of safety, because a peer can always catch up from a base.

use std::time::Duration;
use tidelog_consensus::Log;
use tidelog_types::memory::ConstDefault;
use tidelog_types::{Index, Monotonic, ReplicatedMs};

/// The facts that limit one replica's margin. A restart forgets them.
#[derive(Debug, Default)]
pub(super) struct Margin {
    /// All replicas have had the entries up to this one.
    replicated: Index,
    /// The log's newest timestamp, and the time at which it was first seen. Only entries move replicated time, so the
    /// entries of a quiet log age by this node's clock.
    newest: Option<(ReplicatedMs, Monotonic)>,
}

impl ConstDefault for Margin {
    const UNUSED: &Margin = &Margin { replicated: Index::ZERO, newest: None };
}

impl Margin {
    pub(super) fn note_replicated(&mut self, index: Index) {
        // The index comes from a peer, and must have a successor.
        self.replicated = self.replicated.max(index.min(Index(u64::MAX - 1)));
    }

    /// Notes the log's newest timestamp.
    pub(super) fn observe(&mut self, log: &Log, now: Monotonic) {
        if self.newest.is_none_or(|(seen, _)| seen != log.newest_timestamp()) {
            self.newest = Some((log.newest_timestamp(), now));
        }
    }

    /// Returns the first entry of a margin of at most `bytes` and `age`.
    pub(super) fn first(&self, log: &Log, bytes: u64, age: Duration, now: Monotonic) -> Index {
        let newest = log.newest_timestamp();
        let quiet = self.newest.filter(|(seen, _)| *seen == newest).map(|(_, at)| now.since(at));
        let quiet_ms = u64::try_from(quiet.unwrap_or_default().as_millis()).unwrap_or(u64::MAX);
        let young = log.first_younger_at(ReplicatedMs(newest.0.saturating_add(quiet_ms)), age);
        log.first_within_bytes(bytes).max(young).max(self.replicated.next())
    }
}
