//! How much of its logs a node retains: the `[snapshot]` and `[retention]` settings, and the reasons why old entries
//! cannot be removed yet.

use std::fmt;
use std::time::Duration;
use tidelog_types::{NodeId, PartitionId};

/// The log size in bytes after which a small consistent core takes a snapshot, and the maximum that it retains for a
/// lagging replica. With the limits of other partitions, creating and deleting logs would leave tens of MiB of commands
/// behind.
const CORE_LOG_BYTES: u64 = 1 << 20;

/// The snapshot and retention settings, which are the same for all partitions of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetentionOptions {
    /// The number of applied bytes after which the node requests a snapshot from a state machine, or a flush if its
    /// state is on disk. A state that is larger than this waits for as many bytes as its last snapshot had.
    pub snapshot_every: u64,
    /// Time after which a snapshot is requested, if anything was applied. `None` disables this trigger.
    pub snapshot_interval: Option<Duration>,
    /// The maximum bytes retained for a replica that lags, or might lag.
    pub follower_bytes: u64,
    /// The longest time for which entries are retained for such a replica.
    pub follower_age: Duration,
    /// The maximum bytes retained for a peer that fetches a snapshot.
    pub fetcher_bytes: u64,
    /// How long the log of a removed replica is retained.
    pub removed_age: Duration,
}

impl RetentionOptions {
    /// The settings for one partition.
    pub(crate) fn for_partition(self, partition: PartitionId) -> RetentionOptions {
        match partition {
            PartitionId::CORE => RetentionOptions {
                snapshot_every: self.snapshot_every.min(CORE_LOG_BYTES),
                follower_bytes: self.follower_bytes.min(CORE_LOG_BYTES),
                ..self
            },
            _ => self,
        }
    }
}

/// The reason why a log's low-water mark cannot advance.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum RetentionBlocker {
    /// There is neither a snapshot nor a log start that would allow entries to be removed.
    Nothing,
    /// Only a newer snapshot would allow more entries to be removed.
    Snapshot,
    /// Only a later log start would allow more entries to be removed.
    LogStart,
    /// The entries have not been applied on this node yet.
    Apply,
    /// A read is in progress.
    Reader,
    /// An entry is corrupt, so its effect is unknown. As long as the entry is retained, a peer can repair it.
    Repair,
    /// The given follower is lagging, and still needs the entries.
    Follower(NodeId),
    /// This node is not the leader, so it does not know the progress of the other replicas. If it is elected, it must
    /// be able to send them the entries that they are missing.
    Followers,
    /// This replica has no state machine, and no replica with a state machine is known to have the entries in its
    /// state.
    State,
}

impl fmt::Display for RetentionBlocker {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            RetentionBlocker::Nothing => f.write_str("no snapshot and no log start"),
            RetentionBlocker::Snapshot => f.write_str("snapshot"),
            RetentionBlocker::LogStart => f.write_str("log_start"),
            RetentionBlocker::Apply => f.write_str("apply"),
            RetentionBlocker::Reader => f.write_str("reader"),
            RetentionBlocker::State => f.write_str("state"),
            RetentionBlocker::Repair => f.write_str("repair"),
            RetentionBlocker::Follower(node) => write!(f, "follower {node}"),
            RetentionBlocker::Followers => f.write_str("followers"),
        }
    }
}
