//! The errors of backups and restores.

use tidelog_protocol::RequestError;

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
        fault: &'static str,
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

    /// The answer of a node, if it has refused the request.
    pub fn refusal(&self) -> Option<&RequestError> {
        if let Error::Cluster { error, .. } = self { error.refusal() } else { None }
    }
}
