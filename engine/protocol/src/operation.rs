//! Operations on the state of a partition, and their answers. Each operation can be repeated.

use core::time::Duration;
use serde::{Deserialize, Serialize};
use tidelog_types::{
    At, Authority, CursorName, Era, Fence, LogSettings, NodeId, Offset, PackedName, SessionId, SessionKey,
};

/// An operation that the leader of a partition carries out. It is answered when its effect is committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Removes the records below a place. The answer is [`Bounds`].
    Trim {
        /// The new start of the log. A place at or below the present start changes nothing.
        before: At,
        /// The caller's fence, or force.
        by: Authority,
    },
    /// Ends the log for ever. The answer is [`Bounds`].
    Seal {
        /// The caller's fence, or force.
        by: Authority,
    },
    /// Opens a session, and refuses the appends of all earlier writers from now on. The answer is [`TakenOver`].
    TakeOver {
        /// A random name for this take-over, by which a retry finds it.
        key: SessionKey,
        /// The new token, which must be higher than every earlier one. `None` lets the leader choose.
        token: Option<u64>,
        /// See [`tidelog_types::SessionTerms::window`]. It travels in the frame's header.
        #[serde(skip)]
        window: u16,
    },
    /// Creates or moves a cursor. The answer is [`Bounds`].
    SetCursor {
        /// The cursor.
        name: PackedName,
        /// Its place, from the start of the log to the committed end. No record from there on is removed.
        at: At,
        /// The replicated time after which the cursor is deleted, unless it is set again.
        expiry: Expiry,
        /// The caller's fence, or force. A frame has it as an optional tail.
        #[serde(skip)]
        by: Authority,
    },
    /// Deletes a cursor, if it exists. The answer is [`Bounds`].
    DeleteCursor {
        /// The cursor.
        name: CursorName,
        /// The caller's fence, or force. A frame has it as an optional tail.
        #[serde(skip)]
        by: Authority,
    },
    /// Changes nothing. The answer is a linearizable [`Description`].
    Describe,
    /// Lets the consistent core, or a partition that is being restored, go on in this era or a later one. That takes an
    /// election. The answer is [`Bounds`].
    BeginEra(Era),
    /// Ends a session, if it is open under this key. The answer is [`Bounds`].
    CloseSession {
        /// The session's key, which proves its owner.
        key: SessionKey,
        /// The session. A late copy of the request thus cannot end a later session of the key.
        session: SessionId,
    },
}

impl Operation {
    /// The fencing token under which the operation is requested, if it names one.
    pub const fn fence(&self) -> Option<Fence> {
        match self {
            Operation::Trim { by, .. }
            | Operation::Seal { by }
            | Operation::SetCursor { by, .. }
            | Operation::DeleteCursor { by, .. } => by.fence(),
            Operation::TakeOver { .. }
            | Operation::Describe
            | Operation::BeginEra(_)
            | Operation::CloseSession { .. } => None,
        }
    }
}

/// The time until a cursor expires, in milliseconds. With 0 it never expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "Option<Duration>", into = "Option<Duration>")]
pub struct Expiry(pub u64);

impl From<Option<Duration>> for Expiry {
    fn from(time: Option<Duration>) -> Expiry {
        Expiry(time.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1)))
    }
}

impl From<Expiry> for Option<Duration> {
    fn from(Expiry(ms): Expiry) -> Option<Duration> {
        (ms > 0).then(|| Duration::from_millis(ms))
    }
}

/// The committed extent of a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bounds {
    /// The offset of the first record that can be read.
    pub start: Offset,
    /// The offset after the last committed record.
    pub end: Offset,
    /// The era of the last committed entry. A [place](At) up to `end` is valid with this era.
    pub era: Era,
    /// Whether the log has ended: no record will ever follow `end`.
    pub sealed: bool,
}

/// The answer to a take-over.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct TakenOver {
    /// The session that the take-over has opened.
    pub session: SessionId,
    /// The token for [`Fence::writer`](tidelog_types::Fence::writer).
    pub token: u64,
    /// The end of the log at the take-over. No earlier writer has a record from there on.
    pub end: Offset,
    /// The era of the take-over.
    pub era: Era,
}

/// The committed state of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Description {
    /// The node that leads the partition.
    pub leader: NodeId,
    /// The extent of the partition.
    pub bounds: Bounds,
    /// An estimate of the stored bytes of the records from the start on.
    pub bytes: u64,
    /// The settings that the partition enforces.
    pub settings: LogSettings,
    /// The version of these settings, or 0 if the partition has received none.
    pub settings_version: u64,
    /// The token of the newest take-over, if there was one.
    pub writer_token: Option<u64>,
    /// The cursors, ordered by name.
    pub cursors: Vec<Cursor>,
}

/// A named place in a partition. No record from there on is removed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cursor {
    /// Its name.
    pub name: CursorName,
    /// The first record that it holds.
    pub offset: Offset,
    /// An estimate of the stored bytes of the records that it holds.
    pub bytes: u64,
    /// The replicated time until it expires, if it does.
    pub expires_in: Option<Duration>,
}
