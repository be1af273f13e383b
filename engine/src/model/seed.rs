//! The settings with which the log `default` begins.

use std::time::Duration;

/// The settings of the log `default` at the bootstrap.
///
/// The initial members must agree on them. From then on they are part of each node's identity, and configuration files
/// no longer matter. Later changes of the log are in the consistent core, and leave the seed as it is.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Seed {
    /// The number of partitions.
    pub partitions: u64,
    /// Replicas of each partition.
    pub replication: u32,
    /// The age in milliseconds at which records are removed, or 0 for no limit.
    pub retention_age_ms: u64,
    /// The bytes that each partition keeps, or 0 for no limit.
    pub retention_bytes: u64,
}

impl Seed {
    /// The age at which records are removed.
    pub fn age(&self) -> Option<Duration> {
        (self.retention_age_ms > 0).then(|| Duration::from_millis(self.retention_age_ms))
    }

    /// The bytes that each partition keeps.
    pub fn bytes(&self) -> Option<u64> {
        (self.retention_bytes > 0).then_some(self.retention_bytes)
    }

    /// Returns the first setting that differs, with its value here and in `other`.
    pub(crate) fn difference(&self, other: &Seed) -> Option<(&'static str, u64, u64)> {
        [
            ("partitions", self.partitions, other.partitions),
            ("replication", self.replication.into(), other.replication.into()),
            ("retention.age in milliseconds", self.retention_age_ms, other.retention_age_ms),
            ("retention.bytes", self.retention_bytes, other.retention_bytes),
        ]
        .into_iter()
        .find(|(_, own, other)| own != other)
    }
}
