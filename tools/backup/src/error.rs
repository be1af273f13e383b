//! The errors of backups and restores.

use crate::{Result, Store};
use tidelog_protocol::{InvalidReason, RequestError};

/// The reason why a backup or a restore has not ended.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// The directory or the bucket cannot be used.
    #[error("{destination}: {why}")]
    Store {
        /// The destination, or a file in it.
        destination: String,
        /// The store's error.
        why: String,
    },
    /// A file of a backup is missing, or does not have its bytes.
    #[error("{file} {fault}")]
    Damaged {
        /// The file.
        file: String,
        /// The rest of the sentence.
        fault: String,
    },
    /// A request to the cluster has failed.
    #[error("{subject}: {error}")]
    Cluster {
        /// The log or partition.
        subject: String,
        /// The client's error.
        error: tidelog_client::Error,
    },
    /// The call cannot be carried out as it is. The text says what to do.
    #[error("{0}")]
    Refused(String),
}

impl Error {
    /// Returns a function that adds its subject to an error of the client.
    pub(crate) fn of(subject: &str) -> impl Fn(tidelog_client::Error) -> Error {
        |error| Error::Cluster { subject: subject.to_owned(), error }
    }

    pub(crate) fn overtaken(store: &Store) -> Error {
        Error::Refused(format!(
            "other backups or prunes of {} have ended first, again and again: repeat the command",
            store.destination()
        ))
    }

    /// Makes the damage of a file the inner error.
    pub(crate) fn unless_damaged<T>(result: Result<T>) -> Result<Result<T>> {
        if let Err(Error::Damaged { .. }) = result { Ok(result) } else { result.map(Ok) }
    }

    /// Returns `None` if the log was deleted.
    pub(crate) fn unless_deleted<T>(result: Result<T>) -> Result<Option<T>> {
        match result {
            Err(error) if error.refusal() == Some(&RequestError::LogDeleted) => Ok(None),
            result => result.map(Some),
        }
    }

    pub(crate) fn is_invalid(&self, expected: InvalidReason) -> bool {
        matches!(self.refusal(), Some(RequestError::Invalid { reason, .. }) if *reason == expected)
    }

    pub(crate) fn is_trimmed(&self) -> bool {
        matches!(self.refusal(), Some(RequestError::Truncated { .. }))
    }

    /// The answer of a node, if it has refused the request.
    pub fn refusal(&self) -> Option<&RequestError> {
        if let Error::Cluster { error, .. } = self { error.refusal() } else { None }
    }
}
