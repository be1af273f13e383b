//! Replies to clients, and the records that reads return.

use crate::{NodeStatus, RequestError, Routes, UnavailableReason};
use bytes::Bytes;
use core::time::Duration;
use std::sync::Arc;
use tidelog_types::record::{RecordError, RecordKind, records};
use tidelog_types::{Generation, Index, NodeId, Position, ReplicatedMs, SessionId};

/// The answer to a request.
pub type Response = Result<Reply, RequestError>;

/// The answer to a request that was carried out.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum Reply {
    /// The record is durable on a quorum. [`Appended`] explains the two fields.
    Appended {
        /// The record's position in the log.
        position: Position,
        /// The answer of the partition's state machine to the record, if there is one.
        result: Option<Bytes>,
    },
    /// The session is open.
    SessionOpened {
        /// Its id.
        session: SessionId,
        /// The position of the entry that opened it.
        position: Position,
    },
    /// Committed records.
    Records(Records),
    /// A snapshot is durable, verified, and marked in the log.
    Snapshot {
        /// The last entry that the snapshot covers.
        covered: Position,
        /// Size of the snapshot in bytes; 0 if it existed already, because nothing was applied since.
        bytes: u64,
    },
    /// The members of a partition were changed. If the voters changed, the change is finished when the partition's
    /// configuration has no outgoing voters any more.
    Reconfigured {
        /// The entry of the new configuration.
        position: Position,
    },
    /// Leadership was transferred, or the target was already the leader.
    Transferred {
        /// The leader.
        leader: NodeId,
        /// Its generation.
        generation: Generation,
    },
    /// The node has applied the request to drain, or to end the drain.
    Drained {
        /// Number of partitions that it still leads.
        leads: u64,
    },
    /// The node's time is that of its wall clock from now on.
    TimeAccepted {
        /// The step that the node's time has made; negative if it went back.
        step_ms: i64,
    },
    /// The node drops its replica.
    Forgotten,
    /// The generation that a recovery asked for is durable in the hard state.
    Prepared,
    /// The node's current feature level. It switches to the requested one a moment later.
    Raised {
        /// The level.
        level: u32,
    },
    /// The answer of a state machine to a query.
    Answer {
        /// Its bytes, at most [`RESULT_BYTES_MAX`](tidelog_types::limits::RESULT_BYTES_MAX).
        answer: Bytes,
    },
    /// The nodes, and the leaders of partitions.
    Routes(Arc<Routes>),
    /// The state of a node.
    Status(Box<NodeStatus>),
}

/// A record that was appended. It dereferences to its [`Position`].
///
/// # Examples
/// ```
/// use tidelog_protocol::Appended;
/// use tidelog_types::{Generation, Index, Position};
/// let position = Position::new(Index(7), Generation(1));
/// let done = Appended::new(position, Some("the previous value".into()));
/// assert_eq!(done.index, Index(7));
/// assert_eq!(done.result.as_deref(), Some(b"the previous value".as_slice()));
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Appended {
    /// The record's position in the log.
    pub position: Position,
    /// The bytes that the partition's state machine returned for this record; they may be empty.
    ///
    /// It is `None` if the partition has no state machine, if the leader did not apply the record while the request
    /// waited, or if there was no room for the result. `docs/guarantees.md` lists the cases. The record is in the log
    /// all the same, and every replica applies it once.
    pub result: Option<Bytes>,
}

impl Appended {
    /// A record at `position`, with the state machine's result.
    pub fn new(position: Position, result: Option<Bytes>) -> Appended {
        Appended { position, result }
    }
}

impl core::ops::Deref for Appended {
    type Target = Position;
    fn deref(&self) -> &Position {
        &self.position
    }
}

/// Records of a read: a contiguous piece of the log, with no-ops and opened sessions, in the log's own
/// encoding.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Records {
    /// The index after the last record of this answer: the next read begins there.
    pub next: Index,
    /// The answering node's high-water mark. A linearizable read is valid for this mark, or for a lower one.
    pub high_water: Index,
    /// First index that can be read from the answering node.
    pub first_readable: Index,
    /// The answer reflects everything that was acknowledged longer ago than this. It is `None` if the node does not
    /// know, or was not asked to wait ([`crate::WaitPolicy`]).
    pub staleness: Option<Duration>,
    /// The encoded records back to back, in one or more pieces of whole records.
    pub records: Vec<Bytes>,
}

impl Records {
    /// The data records of the answer, checked and decoded. Payloads are slices of the answer, not copies.
    ///
    /// # Errors
    /// If a record does not match its checksums: its bytes were changed between the node's log and here.
    ///
    /// # Examples
    /// ```
    /// use tidelog_protocol::Records;
    /// assert_eq!(Records::default().decode()?, []);
    /// # Ok::<(), tidelog_types::record::RecordError>(())
    /// ```
    pub fn decode(&self) -> Result<Vec<Record>, RecordError> {
        let mut out = Vec::new();
        for piece in &self.records {
            for record in records(piece) {
                let (at, header, payload) = record?;
                if header.kind == RecordKind::Data {
                    let start = at + header.head_bytes();
                    out.push(Record {
                        index: header.index,
                        generation: header.generation,
                        timestamp: header.timestamp,
                        payload: piece.slice(start..start + payload.len()),
                    });
                }
            }
        }
        Ok(out)
    }
}

/// One committed record, decoded.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Record {
    /// Its index.
    pub index: Index,
    /// The generation of the leader that appended it.
    pub generation: Generation,
    /// The replicated time at which it was appended.
    pub timestamp: ReplicatedMs,
    /// Its payload.
    pub payload: Bytes,
}

/// Records of a read.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct Read {
    /// The data records, in index order.
    pub records: Vec<Record>,
    /// The index at which the next read continues.
    pub next: Index,
    /// The answering node's high-water mark.
    pub high_water: Index,
    /// The answer reflects everything that was acknowledged longer ago than this; none if that is not known.
    pub staleness: Option<Duration>,
}

impl IntoIterator for Read {
    type Item = Record;
    type IntoIter = std::vec::IntoIter<Record>;
    fn into_iter(self) -> Self::IntoIter {
        self.records.into_iter()
    }
}

impl TryFrom<&Records> for Read {
    type Error = RequestError;

    /// Fails if a record does not decode: its bytes were changed between the log and here.
    fn try_from(answer: &Records) -> Result<Read, RequestError> {
        let records = answer.decode().map_err(|e| {
            let why = format!("a record of the answer is damaged: {e}");
            RequestError::unavailable(UnavailableReason::Unreadable, why)
        })?;
        let Records { next, high_water, staleness, .. } = *answer;
        Ok(Read { records, next, high_water, staleness })
    }
}
