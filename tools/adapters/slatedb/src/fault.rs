//! [`Fault`]: the failures of the adapter, and their kinds for SlateDB.

use slatedb::object_store::path::Path;
use slatedb::wal::WalError;
use std::sync::Arc;
use tidelog_api::{Error, RequestError};

/// A failure that concerns one log.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Fault {
    #[error(transparent)]
    Tidelog(#[from] Error),
    #[error(
        "the log has a retention, which would remove acknowledged writes: remove it with `tidelog log alter`"
    )]
    Retention,
    #[error(
        "the log has ended at offset {end} or does not exist, but records up to offset {needed} are needed. Check the \
         cluster and the name of the log. A database that has used another WAL cannot change to this one"
    )]
    Short { end: u64, needed: u64 },
    #[error(
        "the log had a writer with epoch {newest}, but the database is only at epoch {epoch}. The log belongs to \
         another database: name another log, or delete this one if its database is gone"
    )]
    Foreign { newest: u64, epoch: u64 },
    #[error(
        "a write batch ends at offset {end} instead of {expected}: stop the other program that appends to the log"
    )]
    Misplaced { end: u64, expected: u64 },
    #[error(
        "the record at offset {offset} {problem}: check that only this version of the adapter writes the log"
    )]
    Unreadable { offset: u64, problem: &'static str },
    #[error("the log is the WAL of the database {own}, not of {asked}: use the TidelogWal of that database")]
    OtherPath { own: Path, asked: Path },
    #[error(
        "the source of the clone has writes that are only in this log, and the adapter copies no log. Flush the \
         memtable, create a checkpoint before the next write, and clone that checkpoint to a new path"
    )]
    NotFlushed,
    #[error("a range of WAL file ids has no start: begin it at 1 or later")]
    NoStart,
    #[error(
        "the task that reports durable writes has ended with its runtime or in a listener: open the database again"
    )]
    NoReporter,
}

#[derive(Debug, thiserror::Error)]
#[error("Tidelog log {log:?}: {fault}")]
struct Located {
    log: String,
    fault: Fault,
}

impl Fault {
    /// Returns the error for SlateDB. Its text names the log.
    pub(crate) fn at(self, log: &str) -> WalError {
        use RequestError::{BeyondEnd, Diverged, LogDeleted, Sealed, TokenTooOld};
        let kind: fn(Arc<dyn std::error::Error + Send + Sync>) -> WalError = match &self {
            Fault::Tidelog(Error::Refused(TokenTooOld { .. })) => return WalError::Fenced,
            Fault::Tidelog(Error::Refused(
                BeyondEnd { .. } | Diverged { .. } | LogDeleted | Sealed { .. },
            ))
            | Fault::Short { .. }
            | Fault::Foreign { .. }
            | Fault::Misplaced { .. }
            | Fault::Unreadable { .. } => WalError::DataError,
            Fault::Tidelog(Error::InvalidName(_))
            | Fault::Retention
            | Fault::OtherPath { .. }
            | Fault::NotFlushed
            | Fault::NoStart
            | Fault::NoReporter => WalError::InternalError,
            Fault::Tidelog(_) => WalError::Unavailable,
        };
        kind(Arc::new(Located { log: log.into(), fault: self }))
    }
}
