//! [`Error`]: the errors with which requests end, in a program that embeds a node and in a client.

use tidelog_metadata::LogRefusal;
use tidelog_protocol::{BusyReason, InvalidReason, Outcome, RequestError, UnavailableReason};
use tidelog_types::InvalidName;

/// The reason why a request was not carried out, or why its outcome is unknown. The error covers all attempts of the
/// request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum Error {
    /// A node refused the request. A client has already tried again where that helps; an embedded node has not, see
    /// [`Error::retry`].
    #[error(transparent)]
    Refused(RequestError),
    /// The request was sent, and no answer said whether it took effect: the record may or may not be in the
    /// log.
    #[error("outcome unknown: {why}")]
    Unknown {
        /// A human-readable account of what happened, with advice.
        why: String,
    },
    /// The request was not carried out within its time. Nothing was appended.
    #[error("not done in time: {why}")]
    Unavailable {
        /// A human-readable description of the last obstacle, with advice.
        why: String,
    },
    /// The request was not carried out within its time, and the last node that was asked was busy. Nothing
    /// was appended.
    #[error("the request was not carried out in time, because the node is busy: {reason}; {why}")]
    Busy {
        /// The resource that the node lacks.
        reason: BusyReason,
        /// A human-readable text that names the node, with advice.
        why: String,
    },
    /// The client, the queue or the writer has reached its limit of requests in flight. Nothing was sent.
    #[error(
        "the request was not sent: the limit of requests in flight is reached. Wait for earlier ones to finish"
    )]
    Full,
    /// No log has this name.
    #[error(
        "there is no log {name:?}: `tidelog log list` shows the logs, and `tidelog log create` creates one"
    )]
    NoSuchLog {
        /// The name that was asked for.
        name: String,
    },
    /// The handle comes from [`Cluster::open_log_known`](crate::Cluster::open_log_known), and the cached catalog that named
    /// its log is out of date. Another log may have the name now, so open the log again. Nothing was changed.
    #[error(
        "the log was opened from a cached catalog that is out of date: open it again, or repeat the command"
    )]
    StaleCatalog,
    /// The cluster refused to create, alter or delete a log. Nothing was changed.
    #[error(transparent)]
    Log(#[from] LogRefusal),
    /// The name of a log or of a cursor is not valid. Nothing was sent.
    #[error(transparent)]
    InvalidName(#[from] InvalidName),
    /// The cluster has accepted the change or the deletion of a log, and completes it by itself. Some partitions have
    /// not committed it yet.
    #[error(
        "the change of log {name:?} is accepted, but {pending} of its partitions have not committed it yet: {partitions:?}. They do so as soon as they have a leader; check them with `tidelog status`. A forced deletion does not wait for them"
    )]
    Incomplete {
        /// The log.
        name: String,
        /// The number of such partitions.
        pending: u32,
        /// The numbers of the first of them.
        partitions: Vec<u32>,
    },
}

/// The advice of an [`Error`] about sending its request again.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Retry {
    /// Nothing was done, and the cause may pass. Send the request again after a pause.
    Later,
    /// The request may have taken effect. Send it again only if a second copy does no harm: a read, a trim, or an append in a session.
    IfRepeatable,
    /// The same request would fail again. Something else must change first.
    No,
}

impl Error {
    /// Says whether to send the request again. An error of a send has ended its [`Writer`](crate::Writer), so a retry needs a new one.
    ///
    /// # Examples
    /// ```
    /// use tidelog::{Error, RequestError, Retry};
    /// assert_eq!(Error::Full.retry(), Retry::Later);
    /// assert_eq!(Error::Unknown { why: "the connection broke".into() }.retry(), Retry::IfRepeatable);
    /// assert_eq!(Error::Refused(RequestError::LogDeleted).retry(), Retry::No);
    /// ```
    pub const fn retry(&self) -> Retry {
        match self {
            Error::Unknown { .. } | Error::Incomplete { .. } => Retry::IfRepeatable,
            Error::Refused(RequestError::SessionsFull { .. }) | Error::Log(LogRefusal::Deleting { .. }) => {
                Retry::Later
            }
            _ if self.is_worth_a_retry() => Retry::Later,
            _ => Retry::No,
        }
    }

    /// Whether the error is transient: there was no leader, or the nodes were busy. Nothing was done, and the same
    /// request may succeed later.
    #[doc(hidden)]
    pub const fn is_transient(&self) -> bool {
        use RequestError::{Busy, NotLeader, Unavailable};
        matches!(
            self,
            Error::Unavailable { .. }
                | Error::Busy { .. }
                | Error::Refused(NotLeader { .. } | Busy { .. } | Unavailable { .. })
        )
    }

    /// Whether the client lacks a valid certificate or a right, or has reached a quota.
    pub const fn is_denied(&self) -> bool {
        matches!(self, Error::Refused(RequestError::Denied { .. }))
    }

    /// Returns the node's refusal, if the error is one.
    pub const fn refusal(&self) -> Option<&RequestError> {
        match self {
            Error::Refused(refusal) => Some(refusal),
            _ => None,
        }
    }

    /// Whether a request that is safe to repeat, such as a read or a trim, should be sent again after a pause. Unlike
    /// [`Self::is_transient`], this includes unknown outcomes and partitions that a node does not know yet. It excludes an
    /// embedded node that has stopped.
    #[doc(hidden)]
    pub const fn is_worth_a_retry(&self) -> bool {
        match self {
            // Only an embedded node reports this, and it does not come back.
            Error::Refused(RequestError::Unavailable { reason: UnavailableReason::Stopped, .. }) => false,
            Error::Refused(RequestError::NoSuchPartition(_) | RequestError::Checksum) => true,
            Error::Unknown { .. } | Error::Full => true,
            _ => self.is_transient(),
        }
    }

    /// Returns this error as the caller must see it if it has found the partition in a cached copy of the catalog.
    #[doc(hidden)]
    #[must_use]
    pub fn for_cached_catalog(self) -> Error {
        if self == RequestError::LogDeleted { Error::StaleCatalog } else { self }
    }

    pub(crate) fn invalid(reason: InvalidReason, why: impl Into<String>) -> Error {
        RequestError::invalid(reason, why).into()
    }

    pub(crate) fn too_large(bytes: usize, limit: usize) -> Error {
        RequestError::TooLarge { bytes: bytes as u64, limit: limit as u64 }.into()
    }

    /// The error for an answer of another kind than its request.
    #[doc(hidden)]
    pub fn mismatched() -> Error {
        let why = "the node's answer is of another kind than the request: is it of this version?";
        Error::Unknown { why: why.into() }
    }

    /// Returns the effect of the request, over all its attempts.
    ///
    /// # Examples
    /// ```
    /// use tidelog_api::{Error, Outcome};
    /// assert_eq!(Error::Full.outcome(), Outcome::NotDone);
    /// assert_eq!(Error::Unknown { why: "the connection broke".into() }.outcome(), Outcome::Unknown);
    /// ```
    pub const fn outcome(&self) -> Outcome {
        match self {
            Error::Refused(error) => error.outcome(),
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
    #[cold]
    fn from(error: RequestError) -> Error {
        match error {
            RequestError::Unknown => Error::Unknown {
                why: "the record may or may not be in the log; read the log to tell, or send it again under the same session and sequence".into(),
            },
            refusal => Error::Refused(refusal),
        }
    }
}

impl PartialEq<RequestError> for Error {
    fn eq(&self, other: &RequestError) -> bool {
        match self {
            Error::Unknown { .. } => *other == RequestError::Unknown,
            _ => self.refusal() == Some(other),
        }
    }
}
