//! [`AdapterError`]: the errors of the adapter, and their mapping to SlateDB's error kinds.

use slatedb::object_store::path::Path;
use slatedb::wal::WalError;
use std::sync::Arc;
use tidelog_api::{Error, RequestError};

/// An error that concerns the Tidelog log in which one SlateDB database keeps its WAL.
#[derive(Debug, thiserror::Error)]
pub(crate) enum AdapterError {
    #[error(transparent)]
    Tidelog(#[from] Error),
    #[error(
        "the log has a retention, which would remove acknowledged writes: remove it with `tidelog log alter`"
    )]
    HasRetention,
    #[error(
        "the log has ended at offset {end} or does not exist, but records up to offset {required_end} are needed. Check the \
         cluster and the name of the log. A database that has used another WAL cannot change to this one"
    )]
    LogTooShort { end: u64, required_end: u64 },
    /// The log belongs to another database. The epochs are SlateDB's writer epochs, which serve as the log's fencing
    /// tokens.
    #[error(
        "the log had a writer with epoch {newest_epoch}, but the database is only at epoch {epoch}. The log belongs to \
         another database: name another log, or delete this one if its database is gone"
    )]
    ForeignLog { newest_epoch: u64, epoch: u64 },
    #[error(
        "a write batch ends at offset {end} instead of {expected}: stop the other program that appends to the log"
    )]
    UnexpectedOffset { end: u64, expected: u64 },
    /// `reason` continues the sentence "the record at offset N …".
    #[error(
        "the record at offset {offset} {reason}: check that only this version of the adapter writes the log"
    )]
    InvalidRecord { offset: u64, reason: &'static str },
    #[error(
        "the log is the WAL of the database {expected}, not of {requested}: use the TidelogWal of that database"
    )]
    PathMismatch { expected: Path, requested: Path },
    /// A clone was requested of a database that has writes which are not in its LSM tree yet.
    #[error(
        "the source of the clone has writes that are only in this log, and the adapter copies no log. Flush the \
         memtable, create a checkpoint before the next write, and clone that checkpoint to a new path"
    )]
    NotFlushed,
    #[error("a range of WAL file ids has no start: begin it at 1 or later")]
    UnboundedStart,
    /// The background task that awaits appends and notifies SlateDB's listeners is gone, because its runtime was shut
    /// down or a listener panicked.
    #[error(
        "the task that reports durable writes has ended with its runtime or in a listener: open the database again"
    )]
    ReporterStopped,
}

#[derive(Debug, thiserror::Error)]
#[error("Tidelog log {log:?}: {error}")]
struct ErrorWithLogName {
    log: String,
    error: AdapterError,
}

impl AdapterError {
    /// Converts this error into SlateDB's error type. The message includes the name of the log.
    pub(crate) fn into_wal_error(self, log: &str) -> WalError {
        use RequestError::{BeyondEnd, Diverged, LogDeleted, Sealed, TokenTooOld};
        let wrap_in_kind: fn(Arc<dyn std::error::Error + Send + Sync>) -> WalError = match &self {
            // A newer writer has acquired the log with a higher fencing token.
            AdapterError::Tidelog(Error::Rejected(TokenTooOld { .. })) => return WalError::Fenced,
            // The log does not hold what the database expects. `Diverged` means that a forced recovery of the cluster
            // has replaced records that were already read, and `Sealed` that the log is closed for appends.
            AdapterError::Tidelog(Error::Rejected(
                BeyondEnd { .. } | Diverged { .. } | LogDeleted | Sealed { .. },
            ))
            | AdapterError::LogTooShort { .. }
            | AdapterError::ForeignLog { .. }
            | AdapterError::UnexpectedOffset { .. }
            | AdapterError::InvalidRecord { .. } => WalError::DataError,
            AdapterError::Tidelog(Error::InvalidName(_))
            | AdapterError::HasRetention
            | AdapterError::PathMismatch { .. }
            | AdapterError::NotFlushed
            | AdapterError::UnboundedStart
            | AdapterError::ReporterStopped => WalError::InternalError,
            AdapterError::Tidelog(_) => WalError::Unavailable,
        };
        wrap_in_kind(Arc::new(ErrorWithLogName { log: log.into(), error: self }))
    }
}
