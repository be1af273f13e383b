//! The metrics of a node's archive, which moves records to the cluster's bucket and reads them back.

use serde::{Deserialize, Serialize};

/// The report that a node's archive publishes once a second. Its counters start when the node is opened.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
#[non_exhaustive]
pub struct ArchiveReport {
    /// The size of the archived records of the partitions that this node leads, before compression.
    pub archived_bytes: u64,
    /// The size of the local records of the tiered partitions that this node leads.
    pub local_bytes: u64,
    /// The part of `local_bytes` that exceeds the local retention, and so awaits its upload.
    pub backlog_bytes: u64,
    /// Bytes written to the bucket.
    pub uploaded_bytes: u64,
    /// Bytes downloaded for readers. The verification of uploads does not count.
    pub downloaded_bytes: u64,
    /// Bytes of archived entries that readers have received.
    pub read_bytes: u64,
    /// Requests to the bucket.
    pub requests: u64,
    /// Requests to the bucket that have failed.
    pub failures: u64,
    /// What keeps this node from archiving records or from reading them, if anything does.
    pub problem: Option<String>,
}
