//! A client's request to append, and the answers to it.

use crate::state::sessions::{FENCES_MAX, SESSIONS_MAX};
use tidelog_types::{
    EntryMeta, Expect, Fence, Index, NodeId, Position, RecordKind, Sequence, SessionKey, SessionRef,
};

/// A client's request to append an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Proposal {
    /// `Data` or `SessionOpen`.
    pub kind: RecordKind,
    /// The session and sequence number, for `Data` in a session.
    pub session: Option<SessionRef>,
    /// The fencing token, for `Data`. The proposal is admitted only if the log has no higher token for the resource.
    pub fence: Option<Fence>,
    /// The expected last entry of the log, for `Data`. The proposal is admitted only directly after it.
    pub expect: Option<Expect>,
    /// The session's key, for `SessionOpen`.
    pub session_key: Option<SessionKey>,
    /// Bytes of the whole record, padding included.
    pub record_bytes: u32,
    /// CRC32C of the payload.
    pub payload_crc: u32,
}

/// A proposal that was admitted.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Admitted {
    /// The proposal is the log's new last entry. Its log step is among the effects.
    New(EntryMeta),
    /// The proposal is already in the log at this position. The client waits for that entry.
    Known(Position),
}

/// Why a request was not admitted.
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
    /// The session is not known to this log, or has expired: open another. Definite once
    /// [`crate::Replica::confirm`] says so.
    #[error("the session is not known, or expired")]
    SessionExpired,
    /// The limit of open sessions is reached.
    #[error(
        "the partition has {SESSIONS_MAX} sessions, as many as it may have: none expires within {} ms",
        until_ms
    )]
    SessionsFull {
        /// Milliseconds until the first session can expire.
        until_ms: u64,
    },
    /// The sequence is in the log with another payload. Definite once [`crate::Replica::confirm`] says so.
    #[error("the sequence is in the log at {index}, with another payload")]
    SequenceReused {
        /// The index of that entry.
        index: Index,
    },
    /// A request of the session is missing: send that first. Definite once [`crate::Replica::confirm`] says
    /// so.
    #[error("the session is at sequence {expected}")]
    SequenceGap {
        /// The next sequence.
        expected: Sequence,
    },
    /// The log does not end at the expected entry. Definite once [`crate::Replica::confirm`] says so.
    #[error("the log ends at {end:?}")]
    Mismatch {
        /// The log's last entry.
        end: Position,
    },
    /// The log has a higher token of the resource. Definite once [`crate::Replica::confirm`] says so.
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
}
