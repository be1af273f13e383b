//! The result of proposing a write request.

use crate::replica::apply::AwaitedEntry;
use crate::replica::read::AwaitedReply;
use crate::request::RequestError;
use tidelog_consensus::Rejection;
use tidelog_types::{EntryMeta, Offset, Position};

/// What became of a write request, and therefore when it gets its response. The caller acts on it, because responding
/// may take further protocol steps.
#[derive(Clone, Debug)]
pub(crate) enum WriteOutcome {
    /// The request has a new entry without a payload, and waits until that entry is applied.
    Proposed(EntryMeta, AwaitedEntry),
    /// The request is a retry. It waits for its entry, which is already in the log at this position.
    Duplicate(Position, AwaitedEntry),
    /// The operation (such as a trim or a seal) was admitted, and waits until the log is committed up to its current
    /// end.
    Admitted(AwaitedReply),
    /// The protocol has rejected the request. The offset is the one that a trim or a cursor asked for.
    Rejected(Rejection, Option<Offset>),
    /// The request fails because of the state at the end of the log, so the error waits until that is committed.
    FailedIfCommitted(RequestError),
    /// The request fails regardless of what is committed, so the error is sent immediately.
    Failed(RequestError),
}

impl WriteOutcome {
    /// Returns the outcome of a request that breaks a rule outside the protocol.
    pub(super) fn of_error(error: RequestError) -> WriteOutcome {
        match error {
            RequestError::Busy { .. }
            | RequestError::Invalid { .. }
            | RequestError::Checksum
            | RequestError::Denied { .. } => WriteOutcome::Failed(error),
            _ => WriteOutcome::FailedIfCommitted(error),
        }
    }
}
