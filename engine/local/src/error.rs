//! Errors, told apart by what the caller does next.

use crate::options::{METADATA_BYTES_MAX, READS_MAX};
use std::path::PathBuf;
use tidelog_io::{IoError, LockError};
use tidelog_wal::OpenError;

/// The reason why a call has failed. [`Error::is_retryable`] tells whether to repeat it.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A setting is out of its range.
    #[error("wrong setting: {what}")]
    Options {
        /// The setting and its range.
        what: &'static str,
    },
    /// The log is open already, in this process or in another one.
    #[error("{} is open already{}: close that log, or use another directory", dir.display(),
        holder.map(|pid| format!(" in process {pid}")).unwrap_or_default())]
    Locked {
        /// The directory.
        dir: PathBuf,
        /// The id of the process that has it open, if it is known.
        holder: Option<u32>,
    },
    /// The directory holds something else. It was left as it is.
    #[error("{} has the file {name}, but no local log that this version can open: use an empty directory, or salvage the log if it has lost its file local-*", dir.display())]
    Foreign {
        /// The directory.
        dir: PathBuf,
        /// One of its files.
        name: String,
    },
    /// The directory holds a part of a [salvaged](crate::salvage::copy) log.
    #[error("the salvage into {} was interrupted: repeat it", dir.display())]
    UnfinishedSalvage {
        /// The directory.
        dir: PathBuf,
    },
    /// The system refused an operation of an opening or a read. The call may be repeated.
    #[error("{message}")]
    Io {
        /// The operation, its file, and the system's error.
        message: String,
    },
    /// Bytes that were durable are damaged or missing. [`salvage`](crate::salvage) saves the rest.
    #[error("the log is damaged: {message}. `tidelog wal repair` tells what can be salvaged")]
    Damaged {
        /// The place and the kind of the damage.
        message: String,
    },
    /// An append does not continue its group.
    #[error("group {group} continues at index {expected}, not at {index}: truncate or purge it first")]
    NotNext {
        /// The group.
        group: u64,
        /// The first index of the append.
        index: u64,
        /// The index that the group's next entry must have.
        expected: u64,
    },
    /// An append would reach the index `u64::MAX`.
    #[error("group {group} has no index left: an entry's index must be below 2^64 - 1")]
    IndexOverflow {
        /// The group.
        group: u64,
    },
    /// A read begins before the group's first entry.
    #[error("group {group} has no entries below index {first}: read from there")]
    Purged {
        /// The group.
        group: u64,
        /// The start of the group's bounds.
        first: u64,
    },
    /// The groups, keys and values would exceed [`METADATA_BYTES_MAX`].
    #[error(
        "groups, keys and values would exceed {METADATA_BYTES_MAX} bytes: remove some, or store large values as entries"
    )]
    MetadataFull,
    /// The disk is full. Any batch of only purges and drops is still accepted, and so is half a segment of small writes without
    /// entries. The log may learn of a full disk only after it has accepted a write. It ends with [`Error::Failed`] then: open it
    /// again, and purge.
    #[error("the disk is full: purge entries or free other space, and write again")]
    DiskFull,
    /// [`READS_MAX`] reads wait for the disk.
    #[error("{READS_MAX} reads wait for the disk: repeat this one when some have ended")]
    TooManyReads,
    /// A callback has made a call that would wait for the log's thread, on which the callback runs.
    #[error("a callback must not wait for its own log: hand the work to another thread")]
    OwnThread,
    /// A write or a sync has failed. Writes that were not reported durable may or may not be in the log.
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
    /// Whether the same call may succeed later. It has changed nothing then. After [`Error::Failed`] no call succeeds: open
    /// the log again.
    pub const fn is_retryable(&self) -> bool {
        matches!(self, Error::Locked { .. } | Error::Io { .. } | Error::DiskFull | Error::TooManyReads)
    }

    /// The text without the advice about damage.
    pub(crate) fn into_reason(self) -> String {
        match self {
            Error::Damaged { message } => message,
            other => other.to_string(),
        }
    }

    pub(crate) fn io(error: impl ToString) -> Error {
        Error::Io { message: error.to_string() }
    }

    pub(crate) fn damaged(message: impl ToString) -> Error {
        Error::Damaged { message: message.to_string() }
    }

    pub(crate) fn failed(message: impl ToString) -> Error {
        Error::Failed { message: message.to_string() }
    }

    pub(crate) fn of_lock(error: LockError) -> Error {
        match error {
            LockError::Held { directory, holder } => Error::Locked { dir: directory, holder },
            LockError::Io(error) => Error::io(error),
        }
    }

    pub(crate) fn of_opening(error: OpenError) -> Error {
        match error {
            OpenError::Options { what } => Error::Options { what },
            OpenError::Io(_) | OpenError::NoSpace { .. } => Error::io(error),
            // The WAL's own texts for these speak of nodes and votes.
            OpenError::Gone { dir } | OpenError::Older { dir, .. } => {
                Error::damaged(format!("the newest segments are gone from {}", dir.display()))
            }
            _ => Error::damaged(error),
        }
    }
}

/// Converts the result of an operation of the back-end.
pub(crate) fn checked<T>(result: Result<T, IoError>) -> Result<T, Error> {
    result.map_err(Error::io)
}
