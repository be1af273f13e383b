//! Records of a load that were not acknowledged.

use serde::{Deserialize, Serialize};

/// Counts of unacknowledged records, by outcome.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ErrorCounts {
    /// Records rejected temporarily. Nothing was appended.
    pub busy: u64,
    /// Records rejected for another reason. Nothing was appended.
    pub rejected: u64,
    /// Records with an unknown outcome. They may be in the log.
    pub unknown: u64,
    /// Records without a response at the end of the run. Their wait so far counts as their latency.
    pub unanswered: u64,
    /// Records of an open loop that were due but never sent, because too many were in flight. Their wait so far counts
    /// as a latency.
    pub unsent: u64,
}

impl ErrorCounts {
    /// Adds the counts of `other`.
    pub fn add(&mut self, other: &ErrorCounts) {
        self.busy += other.busy;
        self.rejected += other.rejected;
        self.unknown += other.unknown;
        self.unanswered += other.unanswered;
        self.unsent += other.unsent;
    }

    /// Returns the sum of all counts.
    pub fn total(&self) -> u64 {
        self.busy + self.rejected + self.unknown + self.unanswered + self.unsent
    }
}
