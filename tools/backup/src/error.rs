//! The errors of backups and restores.

use crate::{Result, Store};
use tidelog_protocol::{InvalidReason, RequestError};

/// The reason why a backup or a restore failed.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The destination cannot be accessed.
    #[error("{destination}: {reason}")]
    Store {
        /// The destination, or a file in it.
        destination: String,
        /// The store's error.
        reason: String,
    },
    /// A backup file is missing or corrupt.
    #[error("{file} {fault}")]
    Corrupt {
        /// The file.
        file: String,
        /// What is wrong with the file, phrased to follow its name, such as "is missing".
        fault: String,
    },
    /// A request to the cluster failed.
    #[error("{subject}: {error}")]
    Cluster {
        /// The log or partition that the request was for.
        subject: String,
        /// The client's error.
        error: tidelog_client::Error,
    },
    /// The operation cannot proceed as requested. The message tells the operator what to do.
    #[error("{0}")]
    Rejected(String),
}

impl Error {
    /// Returns a function that wraps a client error together with `subject`, the log or partition that it concerns.
    pub(crate) fn with_subject(subject: &str) -> impl Fn(tidelog_client::Error) -> Error {
        |error| Error::Cluster { subject: subject.to_owned(), error }
    }

    /// Returns the error for a call that has repeatedly lost races with other backups or prunes.
    pub(crate) fn too_many_conflicts(store: &Store) -> Error {
        Error::Rejected(format!(
            "too many conflicts with concurrent backups or prunes of {}: run the command again",
            store.destination()
        ))
    }

    /// Moves a corruption error into the inner result, so that the caller can handle it while `?` propagates all other
    /// errors.
    pub(crate) fn catch_corruption<T>(result: Result<T>) -> Result<Result<T>> {
        if let Err(Error::Corrupt { .. }) = result { Ok(result) } else { result.map(Ok) }
    }

    /// Converts the error for a deleted log into `Ok(None)`.
    pub(crate) fn none_if_deleted<T>(result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.rejection() == Some(&RequestError::LogDeleted) => Ok(None),
            result => result.map(Some),
        }
    }

    /// Whether a node rejected the request as invalid, for the reason `expected`.
    pub(crate) fn is_invalid(&self, expected: InvalidReason) -> bool {
        matches!(self.rejection(), Some(RequestError::Invalid { reason, .. }) if *reason == expected)
    }

    /// Whether the request failed because its records have been trimmed, that is, removed from the start of the log.
    pub(crate) fn is_trimmed(&self) -> bool {
        matches!(self.rejection(), Some(RequestError::Truncated { .. }))
    }

    /// Returns the node's error response, if a node rejected the request.
    pub fn rejection(&self) -> Option<&RequestError> {
        if let Error::Cluster { error, .. } = self { error.rejection() } else { None }
    }
}
