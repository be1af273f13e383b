//! Kafka's error codes, and the mapping from the engine's errors to them.

use super::{Decoder, Encoder, Wire};
use tidelog_node::errors::{BusyReason, LogRejection, UnavailableReason};
use tidelog_node::{Error, Outcome, RequestError};

/// A Kafka error code.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Code(pub i16);

/// Declares the codes as constants of [`Code`], and derives their names.
macro_rules! codes {
    ($(pub const $name:ident: Code = Code($number:literal);)*) => {
        #[allow(missing_docs, reason = "Kafka's own pages describe the codes")]
        impl Code {
            $(pub const $name: Code = Code($number);)*

            /// The name of the code in the metrics.
            pub(crate) fn name(self) -> &'static str {
                match self {
                    $(Code::$name => stringify!($name),)*
                    _ => "OTHER",
                }
            }
        }
    };
}

codes! {
    pub const NONE: Code = Code(0);
    pub const OFFSET_OUT_OF_RANGE: Code = Code(1);
    pub const CORRUPT_MESSAGE: Code = Code(2);
    pub const UNKNOWN_TOPIC_OR_PARTITION: Code = Code(3);
    pub const LEADER_NOT_AVAILABLE: Code = Code(5);
    pub const NOT_LEADER: Code = Code(6);
    pub const REQUEST_TIMED_OUT: Code = Code(7);
    pub const MESSAGE_TOO_LARGE: Code = Code(10);
    pub const OFFSET_METADATA_TOO_LARGE: Code = Code(12);
    pub const COORDINATOR_LOADING: Code = Code(14);
    pub const COORDINATOR_NOT_AVAILABLE: Code = Code(15);
    pub const NOT_COORDINATOR: Code = Code(16);
    pub const INVALID_TOPIC: Code = Code(17);
    pub const NOT_ENOUGH_REPLICAS: Code = Code(19);
    pub const INVALID_REQUIRED_ACKS: Code = Code(21);
    pub const ILLEGAL_GENERATION: Code = Code(22);
    pub const INCONSISTENT_GROUP_PROTOCOL: Code = Code(23);
    pub const INVALID_GROUP_ID: Code = Code(24);
    pub const UNKNOWN_MEMBER_ID: Code = Code(25);
    pub const INVALID_SESSION_TIMEOUT: Code = Code(26);
    pub const REBALANCE_IN_PROGRESS: Code = Code(27);
    pub const TOPIC_AUTHORIZATION_FAILED: Code = Code(29);
    pub const GROUP_AUTHORIZATION_FAILED: Code = Code(30);
    pub const CLUSTER_AUTHORIZATION_FAILED: Code = Code(31);
    pub const UNSUPPORTED_SASL_MECHANISM: Code = Code(33);
    pub const ILLEGAL_SASL_STATE: Code = Code(34);
    pub const UNSUPPORTED_VERSION: Code = Code(35);
    pub const TOPIC_ALREADY_EXISTS: Code = Code(36);
    pub const INVALID_PARTITIONS: Code = Code(37);
    pub const INVALID_REPLICATION_FACTOR: Code = Code(38);
    pub const INVALID_REPLICA_ASSIGNMENT: Code = Code(39);
    pub const INVALID_CONFIG: Code = Code(40);
    pub const INVALID_REQUEST: Code = Code(42);
    pub const POLICY_VIOLATION: Code = Code(44);
    pub const OUT_OF_ORDER_SEQUENCE: Code = Code(45);
    pub const INVALID_PRODUCER_EPOCH: Code = Code(47);
    pub const TRANSACTIONAL_ID_AUTHORIZATION_FAILED: Code = Code(53);
    pub const STORAGE_ERROR: Code = Code(56);
    pub const SASL_AUTHENTICATION_FAILED: Code = Code(58);
    pub const NON_EMPTY_GROUP: Code = Code(68);
    pub const GROUP_ID_NOT_FOUND: Code = Code(69);
    pub const FETCH_SESSION_ID_NOT_FOUND: Code = Code(70);
    pub const INVALID_FETCH_SESSION_EPOCH: Code = Code(71);
    pub const UNSUPPORTED_COMPRESSION_TYPE: Code = Code(76);
    pub const MEMBER_ID_REQUIRED: Code = Code(79);
    pub const PREFERRED_LEADER_NOT_AVAILABLE: Code = Code(80);
    pub const GROUP_MAX_SIZE_REACHED: Code = Code(81);
    pub const FENCED_INSTANCE_ID: Code = Code(82);
    pub const ELIGIBLE_LEADERS_NOT_AVAILABLE: Code = Code(83);
    pub const ELECTION_NOT_NEEDED: Code = Code(84);
    pub const GROUP_SUBSCRIBED_TO_TOPIC: Code = Code(86);
    pub const INVALID_RECORD: Code = Code(87);
    pub const RESOURCE_NOT_FOUND: Code = Code(91);
    pub const DUPLICATE_RESOURCE: Code = Code(92);
    pub const UNACCEPTABLE_CREDENTIAL: Code = Code(93);
    pub const UNKNOWN_TOPIC_ID: Code = Code(100);
    pub const FENCED_MEMBER_EPOCH: Code = Code(110);
    pub const UNRELEASED_INSTANCE_ID: Code = Code(111);
    pub const UNSUPPORTED_ASSIGNOR: Code = Code(112);
    pub const STALE_MEMBER_EPOCH: Code = Code(113);
    pub const MISMATCHED_ENDPOINT_TYPE: Code = Code(114);
    pub const INVALID_REGULAR_EXPRESSION: Code = Code(128);
}

impl Code {
    pub(crate) fn with_message(self, reason: impl ToString) -> Rejection {
        Rejection { code: self, message: Some(reason.to_string()) }
    }

    /// Whether a producer retries its batch after this error.
    pub(crate) fn is_retriable(self) -> bool {
        // `CORRUPT_MESSAGE` to `REQUEST_TIMED_OUT`, `NOT_ENOUGH_REPLICAS` and `STORAGE_ERROR`.
        matches!(self.0, 2..=7 | 19 | 56)
    }
}

impl Wire for Code {
    fn read(input: &mut Decoder) -> Option<Code> {
        i16::read(input).map(Code)
    }
    fn write(&self, out: &mut Encoder) {
        if *self != Code::NONE && !out.errors.contains(self) {
            out.errors.push(*self);
        }
        self.0.write(out);
    }
}

/// An error code with an optional message. The default value means success.
#[derive(Clone, Debug, Default)]
pub(crate) struct Rejection {
    pub(crate) code: Code,
    pub(crate) message: Option<String>,
}

impl From<Code> for Rejection {
    fn from(code: Code) -> Rejection {
        Rejection { code, message: None }
    }
}

impl From<Error> for Rejection {
    fn from(error: Error) -> Rejection {
        Code::from(error.clone()).with_message(error)
    }
}

impl From<Error> for Code {
    fn from(error: Error) -> Code {
        use RequestError as E;
        match error {
            // Unless the outcome is `NotDone`, the batch may have been stored, and every other code would tell the
            // producer that it was not.
            _ if error.outcome() != Outcome::NotDone => Code::REQUEST_TIMED_OUT,
            Error::Rejected(rejection) => match rejection {
                E::Busy { reason: BusyReason::DiskFull, .. }
                | E::Unavailable { reason: UnavailableReason::Unreadable, .. } => Code::STORAGE_ERROR,
                // The partition cannot track another idempotent producer now. Producers retry after this code.
                E::SessionsFull { .. } => Code::NOT_ENOUGH_REPLICAS,
                E::Truncated { .. } | E::BeyondEnd { .. } => Code::OFFSET_OUT_OF_RANGE,
                E::TooLarge { .. } => Code::MESSAGE_TOO_LARGE,
                E::SequenceGap { .. } => Code::OUT_OF_ORDER_SEQUENCE,
                // A later epoch of the producer has fenced this one.
                E::TokenTooOld { .. } => Code::INVALID_PRODUCER_EPOCH,
                // A cursor protects the records from being trimmed until it advances.
                E::HeldByCursor { .. } => Code::REQUEST_TIMED_OUT,
                E::Sealed { .. }
                | E::FenceRequired
                | E::QuotaExceeded { .. }
                | E::Denied { .. }
                | E::Invalid { .. } => Code::POLICY_VIOLATION,
                _ => Code::NOT_LEADER,
            },
            // Only a failed lookup by name means that the topic is unknown. `LogDeleted` and `NotFound` refer to a log
            // ID, which the gateway may have taken from outdated metadata. The topic may have been recreated, so those
            // two errors fall through to the retriable default codes, and the retry looks up the name again.
            Error::NoSuchLog { .. } => Code::UNKNOWN_TOPIC_OR_PARTITION,
            Error::InvalidName(_) | Error::Log(LogRejection::BadName(_)) => Code::INVALID_TOPIC,
            Error::Log(LogRejection::Exists { .. } | LogRejection::Deleting { .. }) => {
                Code::TOPIC_ALREADY_EXISTS
            }
            Error::Log(LogRejection::TooFewNodes { .. }) => Code::INVALID_REPLICATION_FACTOR,
            Error::Log(
                LogRejection::TooManyPartitions { .. }
                | LogRejection::Sealed { .. }
                | LogRejection::HasStateMachine { .. },
            ) => Code::POLICY_VIOLATION,
            Error::Log(LogRejection::Invalid(_)) => Code::INVALID_CONFIG,
            _ => Code::REQUEST_TIMED_OUT,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn deleted_log_id_maps_to_retriable_code() {
        for error in [Error::from(RequestError::LogDeleted), Error::Log(LogRejection::NotFound)] {
            let code = Code::from(error);
            assert!(code.is_retriable() && code != Code::UNKNOWN_TOPIC_OR_PARTITION);
        }
    }
}
