//! A client's request to change a log, and the answers to it.

use crate::state::sessions::{FENCES_MAX, SESSIONS_MAX};
use tidelog_types::limits::CURSORS_MAX;
use tidelog_types::{
    At, Authority, BatchHead, Control, CursorName, EntryMeta, Fence, Index, LogSettings, NodeId, Offset,
    Position, Sequence, SessionId, SessionKey, SessionRef, SessionTerms,
};

/// A request to append an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Proposal {
    /// Appends a batch of records.
    Append {
        /// The format and the number of the records. The caller has checked them against the payload.
        batch: BatchHead,
        /// The session and the sequence number.
        session: Option<SessionRef>,
        /// The fencing token. After a take-over, only the writer's is admitted.
        fence: Option<Fence>,
        /// The place at which the log has to end.
        expect: Option<At>,
        /// Bytes of the whole entry, padding included.
        record_bytes: u32,
        /// CRC32C of the payload.
        payload_crc: u32,
    },
    /// Opens a session, or finds the one that is open under the key.
    OpenSession {
        /// The client's name for the session.
        key: SessionKey,
        /// The client's promises.
        terms: SessionTerms,
    },
    /// Ends a session, if it is open under the key.
    CloseSession {
        /// The client's name for the session.
        key: SessionKey,
        /// The session.
        session: SessionId,
    },
    /// Opens a session, and fences every earlier writer.
    TakeOver {
        /// The client's name for the session. A retry finds its first attempt by it.
        key: SessionKey,
        /// The writer's token, which must be higher than all before. With `None` the leader chooses it.
        token: Option<u64>,
        /// See [`SessionTerms::window`].
        window: u16,
    },
    /// Removes the records below a place.
    Trim {
        /// The new start.
        below: At,
        /// An entry at or before the one that holds that offset, or [`Index::ZERO`].
        hint: Index,
        /// The caller's fence, or force.
        by: Authority,
    },
    /// Ends the log.
    Seal {
        /// The caller's fence, or force.
        by: Authority,
    },
    /// Deletes the partition.
    Delete,
    /// Replaces the settings, unless the log has this version or a higher one.
    Settings {
        /// Their version.
        version: u64,
        /// The settings.
        settings: LogSettings,
    },
    /// Sets or deletes a cursor.
    Cursor {
        /// The cursor.
        name: CursorName,
        /// Its place, or `None` to delete it.
        at: Option<At>,
        /// Its lifetime in ms of replicated time, or 0 if it never expires.
        expiry_ms: u64,
        /// The caller's fence, or force.
        by: Authority,
    },
}

/// A proposal that was admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admitted {
    /// The proposal is the log's new last entry. Its log step is among the effects.
    New(EntryMeta),
    /// The proposal is in the log already, or would change nothing. The client waits for the receipt's entry.
    Known(Receipt),
}

impl Admitted {
    /// The answer for the client, which holds once its entry is committed.
    pub fn receipt(&self) -> Receipt {
        match self {
            Admitted::Known(receipt) => *receipt,
            Admitted::New(entry) => {
                let token = if let Control::TakeOver { token, .. } = entry.control { token } else { 0 };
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
    /// The first offset of an append. For a take-over and a seal, it is the log's end at that entry.
    pub offset: Offset,
    /// The number of appended records.
    pub count: u32,
    /// The token of a take-over, or 0.
    pub token: u64,
}

/// The reason why a request was not admitted. Most reasons are definite only after a
/// [confirmation](Refused::needs_confirmation).
#[derive(Clone, Copy, PartialEq, Eq, Debug, thiserror::Error)]
pub enum Refused {
    /// This replica is not the leader.
    #[error("not the leader{}", hint.map(|node| format!("; node {node} is")).unwrap_or_default())]
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// Too many requests are pending. Try again later.
    #[error("busy: too many requests wait")]
    Busy,
    /// A leadership transfer is in progress. The new leader will accept appends shortly.
    #[error("busy: the leadership is being transferred")]
    Transferring,
    /// The session is not known to this log, or has expired: open another.
    #[error("the session is not known, or expired")]
    SessionExpired,
    /// The limit of open sessions is reached, and none may be evicted.
    #[error(
        "the partition has {SESSIONS_MAX} sessions, as many as it may have: none expires within {} ms",
        until_ms
    )]
    SessionsFull {
        /// Milliseconds until the first session can expire.
        until_ms: u64,
    },
    /// The sequence is in the log with another payload.
    #[error("the sequence is in the log at offset {offset}, with another payload")]
    SequenceReused {
        /// The first offset of that entry.
        offset: Offset,
    },
    /// A request of the session is missing: send that first.
    #[error("the session is at sequence {expected}")]
    SequenceGap {
        /// The next sequence.
        expected: Sequence,
    },
    /// The log does not end at the expected offset.
    #[error("the log ends at offset {end}")]
    Mismatch {
        /// The log's end.
        end: Offset,
    },
    /// The log has a higher token of the resource, or another writer has taken the partition over.
    #[error("the token of the resource is {newest} by now")]
    TokenTooOld {
        /// The resource's highest token.
        newest: u64,
    },
    /// The limit of fenced resources is reached.
    #[error("the partition has fences of {FENCES_MAX} resources, as many as it may have")]
    FencesFull,
    /// The request was appended so long ago that its position is no longer known.
    #[error("the request was appended too long ago to know where")]
    SequenceTooOld,
    /// A take-over names the key of a session that no take-over opened.
    #[error("a session is open under this key: choose another key for the take-over")]
    KeyInUse,
    /// The log has lost records below the given place.
    #[error("a recovery has lost the records from offset {end} on")]
    Diverged {
        /// The caller's records below this offset are still the log's.
        end: Offset,
    },
    /// The request lacks a fence that it needs. Or it has a writer's fence, and nobody has taken the partition over since
    /// its creation or its restore.
    #[error("the request needs a fence: take the partition over first")]
    FenceRequired,
    /// The partition is sealed.
    #[error("the partition is sealed at offset {end}")]
    Sealed {
        /// Its final end.
        end: Offset,
    },
    /// The partition is deleted.
    #[error("the partition is deleted")]
    Deleted,
    /// The partition has as many bytes as its quota allows.
    #[error("the partition has reached its quota of {quota} bytes: trim it")]
    QuotaExceeded {
        /// The quota in bytes.
        quota: u64,
    },
    /// A log with a size limit has too many entries without records.
    #[error(
        "the partition has {entries} entries of cursors and sessions, too many for its size limit: append a record, trim the log, or raise the limit"
    )]
    Overhead {
        /// A lower bound of their number.
        entries: u64,
    },
    /// A trim or a cursor names an offset above the log's end.
    #[error("the log ends at offset {end}")]
    BeyondEnd {
        /// The log's end.
        end: Offset,
    },
    /// A cursor names a record that is trimmed.
    #[error("the log starts at offset {start}")]
    BelowStart {
        /// The log's start.
        start: Offset,
    },
    /// A trim would remove records that a cursor holds.
    #[error("the cursor {name} holds the records from offset {offset} on")]
    HeldByCursor {
        /// The cursor that holds the most records.
        name: CursorName,
        /// Its offset.
        offset: Offset,
    },
    /// The limit of cursors is reached.
    #[error("the partition has {CURSORS_MAX} cursors, as many as it may have")]
    CursorsFull,
    /// The log is being restored.
    #[error(
        "the log is being restored: wait for the end of `tidelog restore`, or run it again if it was interrupted"
    )]
    Restoring,
    /// An entry of a backup does not fit the log, for this reason.
    #[error("the import is refused: {0}")]
    Import(&'static str),
}

impl Refused {
    /// Whether the refusal rests on entries that may still be truncated, or that a later leader may have followed by
    /// others. The client may be told only after a round for the [`crate::RoundKind::LogEnd`].
    pub const fn needs_confirmation(&self) -> bool {
        use Refused::{Busy, FencesFull, KeyInUse, NotLeader, SessionsFull, Transferring};
        !matches!(self, NotLeader { .. } | Busy | Transferring | SessionsFull { .. } | FencesFull | KeyInUse)
    }
}
