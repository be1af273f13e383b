//! Translates the rejections of the consensus protocol into the errors that clients see.

use super::ports::Clients;
use super::repair::Repairer;
use crate::mailbox::inbox::RETRY_AFTER;
use crate::request::{BusyReason, InvalidReason, RequestError, SessionScope, UnavailableReason};
use std::time::Duration;
use tidelog_consensus::{NUMBERED_FENCES_MAX, Rejection, Replica, SESSIONS_MAX};
use tidelog_types::limits::CURSORS_MAX;
use tidelog_types::{Offset, PartitionId};

/// The error that writers get during a leadership transfer. The retry delay is the typical duration of the last stage
/// of a planned transfer.
pub(super) const TRANSFERRING: RequestError =
    RequestError::Busy { retry_after: Duration::from_millis(2), reason: BusyReason::Transferring };

/// The error for a read of retained records before `first`, which a replica [with a gap](Replica::has_gap) does not
/// have.
pub(super) fn gap_error(id: PartitionId, first: Offset) -> RequestError {
    RequestError::unavailable(
        UnavailableReason::Unreadable,
        format!(
            "the records of partition {id} before offset {first} are missing on this node, although they were not \
             trimmed. Replace the node, or trim the log if no replica has them"
        ),
    )
}

/// The error for a read of the records before `first` in a tiered log, if a recovery has skipped the entry that released
/// them.
pub(super) fn skipped_release_error(id: PartitionId, first: Offset) -> RequestError {
    RequestError::unavailable(
        UnavailableReason::Unreadable,
        format!(
            "a recovery has skipped the entry that archived or trimmed the last records before offset {first} of \
             partition {id}. Continue at that offset, or trim the log to it"
        ),
    )
}

/// The error that readers and writers get while a log is being restored from a backup.
pub(super) fn restoring_error() -> RequestError {
    RequestError::unavailable(UnavailableReason::Other, Rejection::Restoring.to_string())
}

/// Returns the client's error for a rejection by `replica`. `requested_offset` is the offset of a trim or a cursor.
pub(super) fn request_error(
    replica: &Replica,
    repairer: &Repairer,
    clients: &Clients<'_>,
    rejection: Rejection,
    requested_offset: Option<Offset>,
) -> RequestError {
    match rejection {
        Rejection::NotLeader { hint } => {
            repairer.rejection(replica).unwrap_or_else(|| clients.not_leader(replica.partition(), hint))
        }
        Rejection::Busy => RequestError::busy(RETRY_AFTER),
        Rejection::Transferring => TRANSFERRING,
        Rejection::SessionsFull { until_ms } => RequestError::SessionsFull {
            scope: SessionScope::Partition,
            // A client whose share is limited may use only half of the session table.
            limit: SESSIONS_MAX as u64 >> u32::from(replica.limits_session_share()),
            retry_after: Duration::from_millis(until_ms),
        },
        Rejection::FencesFull => RequestError::FencesFull { limit: NUMBERED_FENCES_MAX as u64 },
        Rejection::KeyInUse => RequestError::invalid(
            InvalidReason::Other,
            "the session key is already used by another session: generate a new key",
        ),
        Rejection::SessionExpired => RequestError::SessionExpired,
        Rejection::SequenceGap { expected } => RequestError::SequenceGap { expected },
        Rejection::SequenceTooOld => RequestError::SequenceTooOld,
        Rejection::SequenceReused { offset } => RequestError::SequenceReused { offset },
        Rejection::Mismatch { end } => RequestError::Mismatch { end },
        Rejection::Diverged { end } => RequestError::Diverged { from: end },
        Rejection::TokenTooOld { newest } => RequestError::TokenTooOld { newest },
        Rejection::FenceRequired => RequestError::FenceRequired,
        Rejection::Sealed { end } => RequestError::Sealed { end },
        Rejection::Deleted => RequestError::LogDeleted,
        Rejection::QuotaExceeded { quota } => RequestError::QuotaExceeded {
            bytes: replica.log().record_bytes_from(replica.state().start()),
            limit: quota,
        },
        Rejection::BeyondEnd { end } => {
            RequestError::BeyondEnd { requested: requested_offset.unwrap_or(end), end }
        }
        Rejection::BelowStart { start } => RequestError::Truncated { first: start },
        Rejection::HeldByCursor { name, offset } => RequestError::HeldByCursor { name, offset },
        Rejection::Restoring => restoring_error(),
        Rejection::Import(_)
        | Rejection::Compaction(_)
        | Rejection::Tiering(_)
        | Rejection::Overhead { .. } => {
            RequestError::invalid(InvalidReason::NotPermitted, rejection.to_string())
        }
        Rejection::CursorsFull => RequestError::CursorsFull { limit: CURSORS_MAX as u64 },
    }
}
