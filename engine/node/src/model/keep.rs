//! How much of its logs a node keeps: the settings of `[snapshot]` and `[retention]`, and the reasons for
//! which old entries stay.

use std::fmt;
use std::time::Duration;
use tidelog_types::{NodeId, PartitionId};

/// The bytes of log after which a small consistent core takes a snapshot, and the most that it keeps for a replica that
/// lags. With the limits of other partitions, logs that come and go would leave tens of MiB of commands behind.
pub(crate) const CORE_LOG_BYTES: u64 = 1 << 20;

/// The settings, the same for all partitions of a node.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct RetentionOptions {
    /// Bytes applied after which a state machine is asked for a snapshot, or a state on disk for a flush.
    pub snapshot_every: u64,
    /// Time after which a snapshot is requested, if anything was applied. `None` disables this trigger.
    pub snapshot_interval: Option<Duration>,
    /// The maximum bytes retained for a replica that lags, or might lag.
    pub follower_bytes: u64,
    /// The longest time for which entries are retained for such a replica.
    pub follower_age: Duration,
    /// The maximum bytes retained for a peer that fetches a snapshot.
    pub fetcher_bytes: u64,
    /// Time for which the log of a removed replica stays.
    pub removed_age: Duration,
}

impl RetentionOptions {
    /// The settings for one partition.
    pub(crate) fn of(self, partition: PartitionId) -> RetentionOptions {
        match partition {
            PartitionId::CORE => {
                RetentionOptions { follower_bytes: self.follower_bytes.min(CORE_LOG_BYTES), ..self }
            }
            _ => self,
        }
    }
}

/// The reason why the low-water mark of a log is not higher.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum HeldBy {
    /// There is neither a snapshot nor a log start that releases entries.
    Nothing,
    /// Only a newer snapshot releases more entries.
    Snapshot,
    /// Only a later log start releases more entries.
    LogStart,
    /// Entries that are not applied here yet.
    Apply,
    /// A read that is under way.
    Reader,
    /// An entry whose effect is unknown. While it is kept, a peer can repair it.
    Repair,
    /// A replica that is behind.
    Follower(NodeId),
    /// This node is not the leader, so it does not know the progress of the other replicas. If it is elected, it must
    /// be able to send them the entries that they lack.
    Followers,
    /// This replica has no state machine, and no copy of the state is known to have the entries.
    State,
}

impl fmt::Display for HeldBy {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            HeldBy::Nothing => f.write_str("no snapshot and no log start"),
            HeldBy::Snapshot => f.write_str("snapshot"),
            HeldBy::LogStart => f.write_str("log_start"),
            HeldBy::Apply => f.write_str("apply"),
            HeldBy::Reader => f.write_str("reader"),
            HeldBy::State => f.write_str("state"),
            HeldBy::Repair => f.write_str("repair"),
            HeldBy::Follower(node) => write!(f, "follower {node}"),
            HeldBy::Followers => f.write_str("followers"),
        }
    }
}
