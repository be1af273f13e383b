//! The errors with which a client's requests end.

use tidelog_protocol::{BusyReason, Outcome, RequestError};

/// The reason why a request was not carried out, or why its outcome is unknown. The error covers all attempts of the
/// request.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ClientError {
    /// A node refused the request, and a retry would not change that.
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
    /// The client has reached its in-flight limit. Nothing was sent.
    #[error(
        "the request was not sent: this client has reached its limit of requests in flight. Wait for earlier ones to finish"
    )]
    Full,
}

impl ClientError {
    /// Whether the error is transient: no node was available, or the nodes were busy, until the time-out. The same
    /// request may succeed later.
    pub const fn is_passing(&self) -> bool {
        matches!(self, ClientError::Unavailable { .. } | ClientError::Busy { .. })
    }

    /// Returns the effect of the request, over all its attempts.
    ///
    /// # Examples
    /// ```
    /// use tidelog_client::{ClientError, Outcome};
    /// assert_eq!(ClientError::Full.outcome(), Outcome::NotDone);
    /// assert_eq!(ClientError::Unknown { why: "the connection broke".into() }.outcome(), Outcome::Unknown);
    /// ```
    pub const fn outcome(&self) -> Outcome {
        match self {
            ClientError::Refused(error) => error.outcome(),
            ClientError::Unknown { .. } => Outcome::Unknown,
            ClientError::Unavailable { .. } | ClientError::Busy { .. } | ClientError::Full => {
                Outcome::NotDone
            }
        }
    }
}
