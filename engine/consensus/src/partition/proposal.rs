//! Proposals, which are clients' requests to change a log, and their outcomes.
//!
//! A *location* is an offset together with its recovery epoch, so that an offset which is reused after a recovery is
//! not mistaken for the lost one.

use crate::partition::limits::{FENCES_MAX, SESSIONS_MAX};
use crate::raft::Unavailable;
use tidelog_types::limits::CURSORS_MAX;
use tidelog_types::{
    Authority, BatchHead, Compaction, Control, CursorName, EntryMeta, Expire, Fence, Index, LogSettings,
    NodeId, Offload, Offset, OffsetAndEpoch, Position, RecoveryEpoch, Sequence, SessionId, SessionKey,
    SessionRef, SessionTerms,
};

/// A request to append an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proposal {
    /// Appends a batch of records.
    Append {
        /// The format and the number of the records. The caller has checked them against the payload.
        batch: BatchHead,
        /// The session and sequence number, if the append is idempotent.
        session: Option<SessionRef>,
        /// The fencing token. Once a writer has been acquired, only that writer's token is admitted.
        fence: Option<Fence>,
        /// The location at which the log must end for the append to succeed.
        expected_end: Option<OffsetAndEpoch>,
        /// The size of the entire entry in bytes, including padding.
        record_bytes: u32,
        /// CRC32C of the payload.
        payload_crc: u32,
    },
    /// Opens a session, or returns the session that is already open under the key.
    OpenSession {
        /// The client's name for the session.
        key: SessionKey,
        /// The terms that the client commits to, such as its window of unacknowledged appends.
        terms: SessionTerms,
    },
    /// Closes a session, if it is open under the key.
    CloseSession {
        /// The client's name for the session.
        key: SessionKey,
        /// The session.
        session: SessionId,
    },
    /// Acquires the writer: opens a session and fences every earlier writer.
    AcquireWriter {
        /// The client's name for the session. A retry uses it to find its first attempt.
        key: SessionKey,
        /// The writer's fencing token, which must be higher than all earlier tokens. With `None`, the leader chooses
        /// it.
        token: Option<u64>,
        /// See [`SessionTerms::window`].
        window: u16,
    },
    /// Removes the records before a location.
    Trim {
        /// The new start of the log.
        below: OffsetAndEpoch,
        /// An entry at or before the one that holds that offset, or [`Index::ZERO`].
        hint: Index,
        /// The caller's fencing token, or a request to force the operation.
        authority: Authority,
    },
    /// Ends a compaction cycle, whose carried entries then replace the records that they cover.
    Compact {
        /// The cycle.
        request: Compaction,
        /// An entry at or before the one that holds the first record after the cycle's entries, or [`Index::ZERO`].
        hint: Index,
    },
    /// Releases the entries of records that are in the bucket.
    Offload {
        /// The uploaded records.
        request: Offload,
        /// An entry at or before the one that holds the first record after them, or [`Index::ZERO`].
        hint: Index,
    },
    /// Removes archived records, as the log's retention requires.
    Expire(Expire),
    /// Seals the log, so that it accepts no more records.
    Seal {
        /// The caller's fencing token, or a request to force the operation.
        authority: Authority,
    },
    /// Clears the alarm about a [possible loss](tidelog_types::PossibleLoss).
    ClearAlarm {
        /// The newest recovery epoch that the operator has seen.
        seen: RecoveryEpoch,
    },
    /// Deletes the partition.
    Delete,
    /// Replaces the settings, unless the log already has this version or a higher one.
    Settings {
        /// The version of the settings.
        version: u64,
        /// The settings.
        settings: LogSettings,
    },
    /// Sets or deletes a cursor.
    Cursor {
        /// The cursor's name.
        name: CursorName,
        /// The cursor's new location, or `None` to delete the cursor.
        at: Option<OffsetAndEpoch>,
        /// The cursor's lifetime in milliseconds, measured by the timestamps of entries, or 0 if it never expires.
        expiry_ms: u64,
        /// The caller's fencing token, or a request to force the operation.
        authority: Authority,
    },
}

/// A proposal that was admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admitted {
    /// The proposal became the log's new last entry. Its log operation is among the effects.
    New(EntryMeta),
    /// The proposal is already in the log, or would change nothing. The client waits for the receipt's entry to commit.
    Existing(Receipt),
}

impl Admitted {
    /// Returns the result for the client, which is valid once its entry is committed.
    pub fn receipt(&self) -> Receipt {
        match self {
            Admitted::Existing(receipt) => *receipt,
            Admitted::New(entry) => {
                let token = if let Control::AcquireWriter { token, .. } = entry.control { token } else { 0 };
                Receipt { position: entry.position, offset: entry.offset, count: entry.batch.count, token }
            }
        }
    }
}

/// The result of an admitted proposal.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Receipt {
    /// The proposal's entry. For a proposal that changes nothing, it is the log's last entry.
    pub position: Position,
    /// The first offset of an append. For a writer acquisition or a seal, it is the log's end at that entry.
    pub offset: Offset,
    /// The number of appended records.
    pub count: u32,
    /// The fencing token of a writer acquisition, or 0.
    pub token: u64,
}

/// The reason why a request was not admitted. Most reasons are final only after the leadership is
/// [confirmed](Rejection::needs_confirmation).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Rejection {
    /// This replica is not the leader.
    #[error("not the leader{}", hint.map(|node| format!("; the leader is node {node}")).unwrap_or_default())]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// Too many requests are pending. Try again later.
    #[error("busy: too many pending requests")]
    Busy,
    /// A leadership transfer is in progress. The new leader will accept appends shortly.
    #[error("busy: the leadership is being transferred")]
    Transferring,
    /// The session is unknown to this log or has expired. The client must open a new one.
    #[error("the session is unknown or has expired")]
    SessionExpired,
    /// The limit on open sessions is reached, and no session may be evicted.
    #[error(
        "too many sessions: the partition has reached its limit of {SESSIONS_MAX}, and none expires within {} ms",
        until_ms
    )]
    SessionsFull {
        /// Milliseconds until the first session can expire.
        until_ms: u64,
    },
    /// The sequence number is already in the log with a different payload.
    #[error("sequence number reused: it is already in the log at offset {offset} with a different payload")]
    SequenceReused {
        /// The first offset of that entry.
        offset: Offset,
    },
    /// An earlier request of the session is missing, and must be sent first.
    #[error("out-of-order sequence number: the session expects {expected}")]
    SequenceGap {
        /// The next expected sequence number.
        expected: Sequence,
    },
    /// The log does not end at the expected offset.
    #[error("offset mismatch: the log ends at offset {end}")]
    Mismatch {
        /// The log's end.
        end: Offset,
    },
    /// The log has a higher fencing token for the resource, or another client has acquired the writer.
    #[error("fenced: the resource has a newer fencing token ({newest})")]
    TokenTooOld {
        /// The resource's highest fencing token.
        newest: u64,
    },
    /// The limit on fenced resources is reached.
    #[error("too many fenced resources: the partition has reached its limit of {FENCES_MAX}")]
    FencesFull,
    /// The request is a duplicate, but it was appended so long ago that its position is no longer retained.
    #[error("duplicate request: it is already in the log, but its offset is no longer retained")]
    SequenceTooOld,
    /// A writer acquisition uses the key of a session that was not opened by a writer acquisition.
    #[error("the session key is in use by another session: acquire the writer with a different key")]
    KeyInUse,
    /// A recovery has lost records before the given location.
    #[error("the log has diverged: a recovery lost the records from offset {end} onward")]
    Diverged {
        /// The records that the caller saw below this offset are still in the log.
        end: Offset,
    },
    /// The request is missing a required fencing token. Or it carries a writer's token, but nobody has acquired the
    /// writer since the partition was created or restored.
    #[error("the request requires a fencing token: acquire the partition's writer first")]
    FenceRequired,
    /// The partition is sealed.
    #[error("the partition is sealed at offset {end}")]
    Sealed {
        /// The offset at which the log was sealed.
        end: Offset,
    },
    /// The partition is deleted.
    #[error("the partition is deleted")]
    Deleted,
    /// The partition has reached its quota.
    #[error(
        "quota exceeded: the partition has reached its quota of {quota} bytes; trim the log to free space"
    )]
    QuotaExceeded {
        /// The quota in bytes.
        quota: u64,
    },
    /// A log with a size limit has too many entries that hold no records, such as cursor updates and sessions.
    #[error(
        "the partition has too many cursor and session entries ({entries}) for its size limit: append a record, trim \
         the log, or raise the limit"
    )]
    Overhead {
        /// A lower bound on the number of such entries.
        entries: u64,
    },
    /// A trim or a cursor refers to an offset past the log's end.
    #[error("the offset is past the end of the log (next offset: {end})")]
    BeyondEnd {
        /// The log's end.
        end: Offset,
    },
    /// A cursor refers to a record that has been trimmed.
    #[error("the offset is before the start of the log (first offset: {start})")]
    BelowStart {
        /// The log's start.
        start: Offset,
    },
    /// A trim would remove records that a cursor retains.
    #[error("cursor {name} retains the records from offset {offset} onward")]
    HeldByCursor {
        /// The cursor that retains the most records.
        name: CursorName,
        /// The cursor's offset.
        offset: Offset,
    },
    /// The limit on cursors is reached.
    #[error("too many cursors: the partition has reached its limit of {CURSORS_MAX}")]
    CursorsFull,
    /// The log is being restored.
    #[error(
        "the log is being restored: wait for `tidelog restore` to finish, or run it again if it was interrupted"
    )]
    Restoring,
    /// An entry from a backup cannot be imported, for the given reason.
    #[error("import rejected: {0}")]
    Import(&'static str),
    /// A compaction cycle cannot continue, for the given reason.
    #[error("compaction rejected: {0}")]
    Compaction(&'static str),
    /// Records cannot be archived, or cannot expire from the archive, for the given reason.
    #[error("tiering rejected: {0}")]
    Tiering(&'static str),
}

impl From<Unavailable> for Rejection {
    fn from(reason: Unavailable) -> Rejection {
        match reason {
            Unavailable::NotLeader { hint } => Rejection::NotLeader { hint },
            Unavailable::Busy => Rejection::Busy,
            Unavailable::Transferring => Rejection::Transferring,
        }
    }
}

impl Rejection {
    /// Whether the rejection is based on entries that may still be truncated, or after which a later leader may have
    /// appended more. If so, it may be returned to the client only after a [`crate::RoundKind::LogEnd`] round has
    /// confirmed the leadership.
    pub const fn needs_confirmation(&self) -> bool {
        use Rejection::{Busy, FencesFull, KeyInUse, NotLeader, SessionsFull, Transferring};
        !matches!(self, NotLeader { .. } | Busy | Transferring | SessionsFull { .. } | FencesFull | KeyInUse)
    }
}
