//! The errors that prevent a node from opening, or that stop it. Each message says what happened, where, and what to
//! do.

use std::path::PathBuf;
use std::time::Duration;
use tidelog_io::IoError;
use tidelog_types::{Index, PartitionId};
use tidelog_wal::OpenError;

/// The reason why the engine could not open, or stopped.
#[derive(Clone, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// An I/O operation failed.
    #[error(transparent)]
    Io(#[from] IoError),
    /// The data directory is not usable by this node.
    #[error("data directory {}: {reason}", std::path::absolute(.path).as_ref().unwrap_or(.path).display())]
    Directory {
        /// The directory.
        path: PathBuf,
        /// A description of the problem, with advice.
        reason: String,
    },
    /// The node cannot listen on the address.
    #[error("cannot listen on {address}: {reason}")]
    Listen {
        /// The address.
        address: String,
        /// A description of the problem, with advice.
        reason: String,
    },
    /// The WAL could not be recovered. The data is left unchanged.
    #[error("{message}")]
    Recovery {
        /// The kind of failure.
        reason: RecoveryReason,
        /// A description of the problem and its location, with advice.
        message: String,
    },
    /// The WAL failed repeatedly.
    #[error(
        "the node is stopping because its WAL failed three times within ten minutes: {reason}. The data is left \
         unchanged. Check the disk and the kernel log"
    )]
    WalFailed {
        /// The last failure.
        reason: String,
    },
    /// A state machine returned a fatal error.
    #[error(
        "the state machine of partition {partition} failed at entry {index}: {reason}. The entries remain in the log \
         and are applied again at the next start; the outcome of in-flight requests is unknown"
    )]
    StateMachine {
        /// The partition.
        partition: PartitionId,
        /// The first entry that is not applied.
        index: Index,
        /// The state machine's reason.
        reason: String,
    },
    /// The node was stopped, but a call to a state machine did not return. The data directory has been unlocked.
    #[error(
        "the node has stopped, but the state machine of partition {partition} did not return from `{call}` within {} \
         s. Its thread is still running: exit this process before reopening the state", .waited.as_secs()
    )]
    StateMachineHangs {
        /// The partition.
        partition: PartitionId,
        /// The name of the method, or `read` for a read of a snapshot.
        call: &'static str,
        /// How long the node waited for the call after it had responded to all requests.
        waited: Duration,
    },
    /// The node was stopped, but its disk did not finish a write. Acknowledged records are in the log.
    #[error(
        "the node has stopped, but the disk did not complete {unfinished} operations on {} within {} s: the directory \
         stays locked until this process exits. Check the disk and the kernel log", .path.display(), .waited.as_secs()
    )]
    DiskHangs {
        /// The data directory. No engine of this process can open it again.
        path: PathBuf,
        /// The number of operations still in flight.
        unfinished: usize,
        /// How long the node waited for these operations after it had responded to all requests.
        waited: Duration,
    },
    /// A panic on the node's thread, caused by a state machine, by one of the application's wakers, or by a bug in the
    /// engine.
    #[error(
        "the node's thread panicked: {message}. Acknowledged records are in the log; the outcome of in-flight \
         requests is unknown. Reopen the engine"
    )]
    Panicked {
        /// The panic message.
        message: String,
    },
    /// A state machine or a waker tried to wait for the node to stop. Both run on the node's own thread, so this would
    /// deadlock.
    #[error(
        "waiting for the node to stop on its own thread would deadlock: wait on another thread, or use .await"
    )]
    OwnThread,
    /// A child that was forked without exec tried to close its parent's node, or to wait for it.
    #[error("the node belongs to the parent of this forked process: open a node or a client after the fork")]
    Forked,
    /// The application dropped a [`Shard`](crate::hosting::Shard) or an
    /// [`UnstartedShard`](crate::hosting::UnstartedShard) before it had stopped. Acknowledged records are in the log.
    #[error(
        "shard {shard} was dropped before it had stopped: call stop(), then keep ticking every shard until it has \
         stopped"
    )]
    Dropped {
        /// The shard's number.
        shard: u32,
    },
    /// The configuration is invalid.
    #[error("{reason}")]
    Config {
        /// A description of the problem, with advice.
        reason: String,
    },
    /// The host does not provide something that the configuration needs: io_uring, direct I/O, a thread, or enough file
    /// descriptors.
    #[error("{reason}")]
    Host {
        /// A description of the problem, with advice.
        reason: String,
    },
}

/// The reason why a WAL could not be recovered.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum RecoveryReason {
    /// The disk failed, or has no space. The same directory may open later.
    Disk,
    /// Records or files are corrupt, and the node cannot determine which entries it held.
    Corrupt,
    /// The directory is missing the latest state that the node had, so the node must not vote with it.
    Outdated,
    /// The files belong to another node or data directory.
    Foreign,
    /// A newer version of Tidelog wrote the WAL.
    NewerVersion,
    /// A snapshot that replaces the beginning of the log is corrupt or contradicts the log.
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
            OpenError::WalMissing { .. } | OpenError::RolledBack { .. } | OpenError::EndLost { .. } => {
                RecoveryReason::Outdated
            }
            OpenError::NewerVersion { .. } => RecoveryReason::NewerVersion,
            OpenError::SegmentHeader { .. }
            | OpenError::SegmentMissing { .. }
            | OpenError::Checkpoint { .. }
            | OpenError::Corrupt(_)
            | OpenError::BatchesLost { .. }
            | OpenError::Rejected { .. }
            | OpenError::Inconsistent { .. } => RecoveryReason::Corrupt,
        }
    }
}

impl From<OpenError> for Error {
    fn from(error: OpenError) -> Error {
        Error::Recovery { reason: RecoveryReason::from(&error), message: error.to_string() }
    }
}

impl Error {
    pub(crate) fn recovery(reason: RecoveryReason, message: impl Into<String>) -> Error {
        Error::Recovery { reason, message: message.into() }
    }
}
