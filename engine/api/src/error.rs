//! [`Error`]: the errors of requests, both in an application that embeds a node and in a network client.

use tidelog_metadata::LogRejection;
use tidelog_protocol::{BusyReason, InvalidReason, NoResult, Outcome, RequestError, UnavailableReason};
use tidelog_types::InvalidName;

/// The reason why a request was not executed, or why its outcome is unknown. The error covers all attempts of the
/// request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node rejected the request. A client has already retried if that could help; an embedded node has not, see
    /// [`Error::retry`].
    #[error(transparent)]
    Rejected(RequestError),
    /// The request was sent, but no response confirmed whether it took effect: the record may or may not be in the log.
    #[error("outcome unknown: {reason}")]
    Unknown {
        /// A human-readable description of what happened, with advice.
        reason: String,
    },
    /// The request timed out before it was executed. Nothing was appended.
    #[error("{reason}")]
    Unavailable {
        /// A human-readable description of the last failure, with advice.
        reason: String,
    },
    /// The request timed out before it was executed, and the last node that was tried was busy. Nothing was appended.
    #[error("the node is busy: {reason}; {message}")]
    Busy {
        /// The resource that the node has run out of.
        reason: BusyReason,
        /// A human-readable text that names the node, with advice.
        message: String,
    },
    /// The client, the queue or the writer has reached its limit of requests in flight. Nothing was sent.
    #[error("too many requests in flight, so this request was not sent. Wait for earlier requests to finish")]
    Full,
    /// A typed command is in the log, but its reply is not available. Do not propose the command again.
    #[error(transparent)]
    NoResult(#[from] NoResult),
    /// No log has this name.
    #[error(
        "log {name:?} does not exist. `tidelog log list` shows the existing logs, and `tidelog log create` adds one"
    )]
    NoSuchLog {
        /// The requested name.
        name: String,
    },
    /// The handle comes from [`Cluster::open_log_cached`](crate::Cluster::open_log_cached), and the cached copy of the
    /// catalog in which its log was found is stale. Another log may have the name by now, so open the log again.
    /// Nothing was changed.
    #[error("the cached metadata of this log is out of date. Open the log again, or repeat the command")]
    StaleCatalog,
    /// The cluster rejected a request to create, alter or delete a log. Nothing was changed.
    #[error(transparent)]
    Log(#[from] LogRejection),
    /// The name of a log or of a cursor is not valid. Nothing was sent.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The cluster has accepted the change or deletion of a log, and will complete it in the background, but some
    /// partitions have not committed it yet.
    #[error(
        "the change of log {name:?} was accepted, but {pending} of its partitions have not committed it yet: {partitions:?}. It completes once they have a leader; see `tidelog health`"
    )]
    Incomplete {
        /// The name of the log.
        name: String,
        /// The number of partitions that have not committed the change.
        pending: u32,
        /// The numbers of the first few of these partitions.
        partitions: Vec<u32>,
    },
}

/// Whether a request that failed with an [`Error`] should be retried.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// The request had no effect, and the cause may be transient. Retry after a backoff.
    Later,
    /// The request may have taken effect. Retry only if it is idempotent: a read, a trim, or an append in a session,
    /// which the partition deduplicates by sequence number.
    IfRepeatable,
    /// The same request would fail again. Something else must change first.
    No,
}

impl Error {
    /// Returns whether to retry the request. A failed send terminates its [`Writer`](crate::Writer), so a retry needs a
    /// new writer. A [`LogWriter`](crate::LogWriter) remains usable.
    ///
    /// # Examples
    /// ```
    /// use tidelog::{Error, RequestError, Retry};
    /// assert_eq!(Error::Full.retry(), Retry::Later);
    /// assert_eq!(Error::Unknown { reason: "the connection broke".into() }.retry(), Retry::IfRepeatable);
    /// assert_eq!(Error::Rejected(RequestError::LogDeleted).retry(), Retry::No);
    /// ```
    pub const fn retry(&self) -> Retry {
        match self {
            Error::Unknown { .. } | Error::Incomplete { .. } => Retry::IfRepeatable,
            Error::Rejected(
                RequestError::SessionsFull { .. }
                | RequestError::Ahead { .. }
                | RequestError::Invalid { reason: InvalidReason::NewerVersion, .. }
                | RequestError::MembersUnchanged { retryable: true, .. },
            )
            | Error::Log(LogRejection::Deleting { .. }) => Retry::Later,
            _ if self.is_retryable() => Retry::Later,
            _ => Retry::No,
        }
    }

    /// Whether the error is transient: there was no leader, or the nodes were busy. The request had no effect, and may
    /// succeed later.
    #[doc(hidden)]
    pub const fn is_transient(&self) -> bool {
        use RequestError::{Busy, NotLeader, Unavailable};
        matches!(
            self,
            Error::Unavailable { .. }
                | Error::Busy { .. }
                | Error::Rejected(NotLeader { .. } | Busy { .. } | Unavailable { .. })
        )
    }

    /// Whether access was denied, because the client is missing a valid certificate or a permission, or has reached a
    /// quota.
    pub const fn is_denied(&self) -> bool {
        matches!(self, Error::Rejected(RequestError::Denied { .. }))
    }

    /// Returns the node's rejection, if this error is a rejection.
    pub const fn rejection(&self) -> Option<&RequestError> {
        match self {
            Error::Rejected(rejection) => Some(rejection),
            _ => None,
        }
    }

    /// Whether an idempotent request, such as a read or a trim, should be retried after a backoff. Unlike
    /// [`Self::is_transient`], this includes unknown outcomes and partitions that a node does not know yet. It excludes
    /// an embedded node that has stopped.
    #[doc(hidden)]
    pub const fn is_retryable(&self) -> bool {
        match self {
            // Only an embedded node reports this, and a stopped embedded node never restarts.
            Error::Rejected(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. }) => false,
            // The node may not have learned of a new partition yet, and a bad checksum may stem from the transfer.
            Error::Rejected(RequestError::NoSuchPartition(_) | RequestError::Checksum) => true,
            Error::Unknown { .. } | Error::Full => true,
            _ => self.is_transient(),
        }
    }

    /// Translates this error for a caller that found the partition in a cached copy of the catalog. For that caller, a
    /// deleted log only shows that the copy is stale, because the name may belong to a new log.
    #[doc(hidden)]
    #[must_use]
    pub fn for_cached_catalog(self) -> Error {
        if self == RequestError::LogDeleted { Error::StaleCatalog } else { self }
    }

    pub(crate) fn invalid(reason: InvalidReason, message: impl Into<String>) -> Error {
        RequestError::invalid(reason, message).into()
    }

    pub(crate) fn too_large(bytes: usize, limit: usize) -> Error {
        RequestError::TooLarge { bytes: bytes as u64, limit: limit as u64 }.into()
    }

    /// The error for a reply whose type does not match its request.
    #[doc(hidden)]
    pub fn unexpected_reply() -> Error {
        let reason = "the node's response does not match the request. Check that the client and the node run compatible versions";
        Error::Unknown { reason: reason.into() }
    }

    /// Returns whether the request took effect, considering all its attempts.
    ///
    /// # Examples
    /// ```
    /// use tidelog_api::{Error, Outcome};
    /// assert_eq!(Error::Full.outcome(), Outcome::NotDone);
    /// assert_eq!(Error::Unknown { reason: "the connection broke".into() }.outcome(), Outcome::Unknown);
    /// ```
    pub const fn outcome(&self) -> Outcome {
        match self {
            Error::Rejected(error) => error.outcome(),
            Error::NoResult(_) => Outcome::Done,
            Error::Unknown { .. } | Error::Incomplete { .. } => Outcome::Unknown,
            Error::Unavailable { .. }
            | Error::Busy { .. }
            | Error::Full
            | Error::NoSuchLog { .. }
            | Error::StaleCatalog
            | Error::Log(_)
            | Error::InvalidName(_) => Outcome::NotDone,
        }
    }
}

impl From<RequestError> for Error {
    fn from(error: RequestError) -> Error {
        match error {
            RequestError::Unknown => Error::Unknown {
                reason: "the record may or may not be in the log. Read the log to find out, or resend it with the same session and sequence number".into(),
            },
            rejection => Error::Rejected(rejection),
        }
    }
}

impl PartialEq<RequestError> for Error {
    fn eq(&self, other: &RequestError) -> bool {
        match self {
            Error::Unknown { .. } => *other == RequestError::Unknown,
            _ => self.rejection() == Some(other),
        }
    }
}
