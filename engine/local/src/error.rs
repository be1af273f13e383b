//! The errors of a local log, distinguished by how the caller should react.

use crate::options::{METADATA_BYTES_MAX, READS_MAX};
use std::path::PathBuf;
use tidelog_io::{IoError, LockError};
use tidelog_wal::OpenError;

/// The reason why a call has failed. [`Error::is_retryable`] returns whether it can be retried.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is out of range.
    #[error("invalid setting: {description}")]
    Options {
        /// The setting and its valid range.
        description: &'static str,
    },
    /// The log is already open, in this process or in another.
    #[error("{} is already open{}: close that log, or use another directory", dir.display(),
        holder.map(|pid| format!(" in process {pid}")).unwrap_or_default())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// The id of the process that holds the lock, if it is known.
        holder: Option<u32>,
    },
    /// The directory contains files that do not belong to a local log. It was not modified.
    #[error(
        "{} contains the file {name}, but no local log that this version can open: use an empty directory, or salvage \
         the log if its local-* file is lost",
        dir.display()
    )]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// One of its files.
        name: String,
    },
    /// The directory contains a local log that version 0.3 or an earlier one has written. It was not modified.
    #[error(
        "{} contains a local log of Tidelog 0.3 or earlier, whose format this version cannot read. Nothing was \
         changed. Read its entries and keys with version 0.3, and write them to a new log with this version",
        dir.display()
    )]
    OldVersion {
        /// The directory.
        dir: PathBuf,
    },
    /// The directory contains an incomplete copy of a log, because a [salvage](crate::salvage::copy) (which copies the
    /// intact data out of a corrupt log) was interrupted.
    #[error("the salvage into {} was interrupted: run it again", dir.display())]
    UnfinishedSalvage {
        /// The directory.
        dir: PathBuf,
    },
    /// An I/O operation failed while the log was opened or read. The call may be retried.
    #[error("{message}")]
    Io {
        /// The operation, its file, and the system's error.
        message: String,
    },
    /// Data that was durable is corrupt or missing. [`salvage`](crate::salvage) recovers the rest.
    #[error("the log is corrupt: {message}. Run `tidelog wal repair` to see what can be salvaged")]
    Corrupt {
        /// The location and the kind of the corruption.
        message: String,
    },
    /// An append does not start at its group's next index.
    #[error(
        "non-contiguous append: the next index of group {group} is {expected}, not {index}; truncate or purge the \
         group first"
    )]
    NonContiguous {
        /// The group.
        group: u64,
        /// The first index of the append.
        index: u64,
        /// The index that the group's next entry must have.
        expected: u64,
    },
    /// An append would reach the index `u64::MAX`.
    #[error("index overflow in group {group}: an entry's index must be below 2^64 - 1")]
    IndexOverflow {
        /// The group.
        group: u64,
    },
    /// A read begins before the group's first entry, typically because the earlier entries were purged.
    #[error("group {group} has no entries below index {first}: start reading at that index")]
    Purged {
        /// The group.
        group: u64,
        /// The index of the group's first entry.
        first: u64,
    },
    /// The groups, keys and values would exceed [`METADATA_BYTES_MAX`].
    #[error(
        "groups, keys and values would exceed {METADATA_BYTES_MAX} bytes: remove some, or store large values as entries"
    )]
    MetadataFull,
    /// The disk is full. Batches that only purge entries or drop groups are still accepted. So are small writes without
    /// entries, such as votes, until they have filled half a segment file. The log may detect a full disk only after it
    /// has accepted a write. In that case it stops with [`Error::Failed`]: reopen it, and purge.
    #[error("the disk is full: purge entries or free other disk space, and retry the write")]
    DiskFull,
    /// [`READS_MAX`] reads are already waiting for the disk.
    #[error("too many pending disk reads (limit: {READS_MAX}): retry when some have completed")]
    TooManyReads,
    /// A callback of `Durable::then` made a call that waits for the log's thread. That would deadlock, because the
    /// callback runs on that thread.
    #[error("a callback that waits for its own log would deadlock: move the call to another thread")]
    WouldDeadlock,
    /// A write or an fsync has failed. Writes that were not reported durable may or may not be in the log.
    #[error("the log has failed: {message}. Close it and open it again")]
    Failed {
        /// The operation, its file, and the system's error.
        message: String,
    },
    /// The log was closed.
    #[error("the log is closed")]
    Closed,
}

impl Error {
    /// Whether the same call may succeed later. If so, the failed call has changed nothing. After [`Error::Failed`] no
    /// call succeeds until the log is reopened.
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Error::Locked { .. } | Error::Io { .. } | Error::DiskFull | Error::TooManyReads)
    }

    /// The error message, without the advice that is added for corruption.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Error::Corrupt { message } => message,
            other => other.to_string(),
        }
    }

    pub(crate) fn io(error: impl ToString) -> Error {
        Error::Io { message: error.to_string() }
    }

    pub(crate) fn corrupt(message: impl ToString) -> Error {
        Error::Corrupt { message: message.to_string() }
    }

    pub(crate) fn failed(message: impl ToString) -> Error {
        Error::Failed { message: message.to_string() }
    }

    pub(crate) fn from_lock_error(error: LockError) -> Error {
        match error {
            LockError::Held { directory, holder } => Error::Locked { dir: directory, holder },
            LockError::Io(error) => Error::io(error),
        }
    }

    pub(crate) fn from_open_error(error: OpenError) -> Error {
        match error {
            OpenError::Options { description } => Error::Options { description },
            OpenError::Io(_) | OpenError::NoSpace { .. } => Error::io(error),
            // The WAL's own messages for these errors mention nodes and votes, which a local log does not have.
            OpenError::WalMissing { dir } | OpenError::RolledBack { dir, .. } => {
                Error::corrupt(format!("the newest segments are missing from {}", dir.display()))
            }
            _ => Error::corrupt(error),
        }
    }
}

/// Converts the result of an operation of the I/O backend.
pub(crate) fn map_io_error<T>(result: Result<T, IoError>) -> Result<T, Error> {
    result.map_err(Error::io)
}
