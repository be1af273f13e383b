//! The errors that keep a node from opening, or stop it. Each says what happened, where, and what to do.

use std::path::PathBuf;
use std::time::Duration;
use tidelog_io::IoError;
use tidelog_types::{Index, PartitionId};
use tidelog_wal::OpenError;

/// The reason why the engine could not open, or stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// Input or output failed.
    #[error(transparent)]
    Io(#[from] IoError),
    /// The data directory is not usable by this node.
    #[error("data directory {}: {why}", .path.display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// The fault, and advice.
        why: String,
    },
    /// The address cannot be listened on.
    #[error("cannot listen on {address}: {why}")]
    Listen {
        /// The address.
        address: String,
        /// The fault, and advice.
        why: String,
    },
    /// The WAL could not be recovered. The data is left unchanged.
    #[error("{why}")]
    Recovery {
        /// The kind of failure.
        reason: RecoveryReason,
        /// The fault, its place, and advice.
        why: String,
    },
    /// The WAL failed repeatedly.
    #[error(
        "the WAL failed three times within ten minutes, the node stops: {why}. Check the disk and the kernel's log; the data is left as it is"
    )]
    WalFailed {
        /// The last failure.
        why: String,
    },
    /// A state machine returned a fatal error.
    #[error(
        "the state machine of partition {partition} cannot go on at entry {index}: {why}. The entries stay in the log, and the next start gives them to the state machine again; requests under way are unknown"
    )]
    StateMachine {
        /// The partition.
        partition: PartitionId,
        /// The first entry that is not applied.
        index: Index,
        /// The state machine's reason.
        why: String,
    },
    /// The node was stopped, but a call of a state machine did not return. The directory is free.
    #[error(
        "the node has ended, but the call `{call}` of the state machine of partition {partition} did not return within {} s. Its thread still runs: end this process before the state is opened again", .waited.as_secs()
    )]
    MachineHangs {
        /// The partition.
        partition: PartitionId,
        /// The name of the method, or `read` for a read of a snapshot.
        call: &'static str,
        /// The time for which the node waited for the call after it had answered all requests.
        waited: Duration,
    },
    /// The node was stopped, but its disk did not finish a write. Acknowledged records are in the log.
    #[error(
        "the node has ended, but the disk did not finish {unfinished} operations on {} within {} s: the directory stays locked until this process ends. Check the disk and the kernel's log", .path.display(), .waited.as_secs()
    )]
    DiskHangs {
        /// The data directory. No engine of this process can open it again.
        path: PathBuf,
        /// The number of operations still in flight.
        unfinished: usize,
        /// The time for which the node waited for these operations after it had answered all requests.
        waited: Duration,
    },
    /// A panic on the node's thread: in a state machine, in a waker of the program, or a fault of the engine.
    #[error(
        "the node's thread panicked: {what}. What was acknowledged is in the log; requests under way are unknown. Open the engine again"
    )]
    Panicked {
        /// The panic message.
        what: String,
    },
    /// A state machine or a waker tried to wait for the node's end. Both run on the node's own thread.
    #[error(
        "the node's own thread cannot wait for the node's end: call close() or join() on another thread, or stop(), which does not wait"
    )]
    OwnThread,
    /// A child that was forked without exec tried to close its parent's node, or to wait for it.
    #[error("the node belongs to the parent of this forked process: open a node or a client after the fork")]
    Forked,
    /// The program dropped a [`Shard`](crate::hosting::Shard) or an [`UnstartedShard`](crate::hosting::UnstartedShard) before its end.
    /// Acknowledged records are in the log.
    #[error(
        "shard {shard} was dropped before it had ended: call stop(), and turn every shard until it has ended"
    )]
    Dropped {
        /// The shard's number.
        shard: u32,
    },
    /// The configuration is wrong.
    #[error("{why}")]
    Config {
        /// The fault, and advice.
        why: String,
    },
    /// The host does not allow something that the configuration needs: io_uring, direct I/O, a thread, or so
    /// many file descriptors.
    #[error("{why}")]
    Host {
        /// The fault, and advice.
        why: String,
    },
}

/// The reason why a WAL could not be recovered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RecoveryReason {
    /// The disk failed, or has no space. The same directory may open later.
    Disk,
    /// Records or files are damaged, and the node cannot tell which entries it held.
    Damaged,
    /// The directory lacks the newest state that the node had: the node must not vote with it.
    Outdated,
    /// The files belong to another node or data directory.
    Foreign,
    /// A newer version of this program wrote the WAL.
    NewerVersion,
    /// A snapshot that replaces the beginning of the log is damaged, or contradicts the log.
    Snapshot,
    /// The state machine holds the state of another log, or needs entries that the log does not have.
    StateMachine,
    /// A setting is out of its range.
    Settings,
}

impl From<&OpenError> for RecoveryReason {
    fn from(error: &OpenError) -> RecoveryReason {
        match error {
            OpenError::Options { .. } => RecoveryReason::Settings,
            OpenError::Io(_) | OpenError::NoSpace { .. } => RecoveryReason::Disk,
            OpenError::Foreign { .. } => RecoveryReason::Foreign,
            OpenError::Gone { .. } | OpenError::Older { .. } => RecoveryReason::Outdated,
            OpenError::Newer { .. } => RecoveryReason::NewerVersion,
            OpenError::SegmentHeader { .. }
            | OpenError::Missing { .. }
            | OpenError::Checkpoint { .. }
            | OpenError::Damaged(_)
            | OpenError::Lost { .. }
            | OpenError::Refused { .. }
            | OpenError::Inconsistent { .. } => RecoveryReason::Damaged,
        }
    }
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Error {
        Error::Recovery { reason: RecoveryReason::from(&error), why: error.to_string() }
    }
}

impl Error {
    pub(crate) fn recovery(reason: RecoveryReason, why: impl Into<String>) -> Error {
        Error::Recovery { reason, why: why.into() }
    }
}
