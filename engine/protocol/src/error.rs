//! The errors that a node responds with, and whether the request took effect in each case.

use crate::{BusyReason, InvalidReason, TransferReason, UnavailableReason};
use core::time::Duration;
use tidelog_types::{CursorName, Index, NodeId, Offset, PartitionId, Sequence};

/// The effect of a request that ended with an error.
///
/// The enum is deliberately exhaustive, because an application must handle each case and there is no fourth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request already took effect: the record is in the log and need not be sent again.
    Done,
    /// The request did not take effect and never will: no record was appended and no session was opened.
    NotDone,
    /// The request may or may not take effect. Only a retry with the same session and sequence number is safe.
    Unknown,
}

/// The reason why a request failed, or why its outcome is unknown.
///
/// [`RequestError::Unknown`] does not mean failure, because the record may be in the log. Use [`RequestError::outcome`]
/// to distinguish the cases.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// This node is not the partition's leader. Send the request to the leader instead.
    #[error("this node is not the leader of the partition{}", match .hint { Some(n) => format!(": send the request to node {n}"), None => ", and no leader is known: try again after an election".into() })]
    NotLeader {
        /// The leader, if this node knows it.
        hint: Option<NodeId>,
        /// The leader's address, if this node knows it.
        address: Option<String>,
    },
    /// Backpressure: too much is in flight, or the disk is full. Nothing was appended, so retry later.
    #[error("busy: {reason}, try again in {} ms", .retry_after.as_millis())]
    Busy {
        /// How long to wait before retrying.
        retry_after: Duration,
        /// The resource that is exhausted.
        reason: BusyReason,
    },
    /// The writer has been fenced: another holder has since acquired the resource, and the log has seen its higher
    /// token. Nothing was appended.
    #[error(
        "the fencing token is stale: {}. Stop writing, and acquire the resource again",
        match .newest { 0 => "its lease has ended".into(), newest => format!("another holder has written with token {newest}") }
    )]
    TokenTooOld {
        /// The resource's highest fencing token in the log, or 0 if the consistent core reports that the lease has
        /// ended.
        newest: u64,
    },
    /// The partition already tracks the fencing tokens of as many resources as it may. Nothing was appended.
    #[error("the partition has reached its limit of {limit} fenced resources: use another partition")]
    FencesFull {
        /// The limit.
        limit: u64,
    },
    /// The append was conditional on the log's end offset (compare-and-set), and the log ends elsewhere. Nothing was
    /// appended.
    #[error(
        "conditional append failed: the log ends at offset {end}, not at the expected offset. Read the latest records \
         before retrying"
    )]
    Mismatch {
        /// The offset that the next record gets.
        end: Offset,
    },
    /// The records before `first` have been removed by a trim or by retention.
    #[error(
        "the records before offset {first} were removed by a trim or by retention: continue from offset {first}"
    )]
    Truncated {
        /// The first retained offset.
        first: Offset,
    },
    /// The offset is past the end of the committed records. Nothing was changed.
    #[error("offset {requested} is past the end of the log (next offset: {end})")]
    BeyondEnd {
        /// The requested offset.
        requested: Offset,
        /// The offset after the last committed record.
        end: Offset,
    },
    /// A disaster recovery has discarded records before the position in the request, and their offsets may since have
    /// been assigned to other records. A position with a recovery epoch that the log does not know also gets this
    /// error, with offset 0. Nothing was changed.
    #[error("{}", diverged_message(*from))]
    Diverged {
        /// The first offset whose record is lost.
        from: Offset,
    },
    /// The partition is sealed: it has been permanently closed for appends. Nothing was appended.
    #[error("the log is sealed at offset {end} and accepts no more records: append to another log")]
    Sealed {
        /// The offset after the last record.
        end: Offset,
    },
    /// The log was deleted. Any log that now has the same name is a different log.
    #[error("the log was deleted: create it again, or reopen it by name if it has been recreated")]
    LogDeleted,
    /// The partition has reached the quota of its log. Nothing was appended.
    #[error(
        "quota exceeded: the partition has {bytes} bytes, and its log's quota is {limit} bytes. Trim the log, or \
         raise its quota"
    )]
    QuotaExceeded {
        /// The stored bytes of the partition.
        bytes: u64,
        /// The quota in bytes.
        limit: u64,
    },
    /// The request needs a valid fence but has none. A fence is needed if the log's settings require one, if a client
    /// has acquired the partition's writer, or if the request changes a cursor that was set with a fencing token. After
    /// a restore from a backup, the writer must be acquired again. Nothing was changed.
    #[error(
        "the request requires the current fencing token: acquire the partition's writer, or pass the fencing token of \
         its latest append"
    )]
    FenceRequired,
    /// A cursor retains records that the trim would remove. Nothing was removed.
    #[error(
        "cursor {name} protects the records at and after offset {offset}: trim only up to that offset, or move or \
         delete the cursor"
    )]
    HeldByCursor {
        /// The cursor with the lowest offset.
        name: CursorName,
        /// The cursor's offset.
        offset: Offset,
    },
    /// The partition's limit of cursors is reached. No cursor was set.
    #[error("the partition has reached its limit of {limit} cursors: delete an unused cursor")]
    CursorsFull {
        /// The limit.
        limit: u64,
    },
    /// The record may or may not enter the log. A retry with the same session and sequence number resolves this, and
    /// appends the record at most once.
    #[error(
        "outcome unknown: the record may or may not be in the log; read the log to find out, or retry with the same \
         session and sequence number"
    )]
    Unknown,
    /// The session never existed, or has expired, been closed or been evicted.
    #[error(
        "no such session in this partition: it has expired, was closed or evicted, or never existed. Open a new \
         session"
    )]
    SessionExpired,
    /// The limit of open sessions is reached. No session was opened.
    #[error("cannot open a session: {scope} has reached the limit of {limit} sessions. An idle session expires in {} \
         s at the earliest; try again then", .retry_after.as_secs())]
    SessionsFull {
        /// Which session table is full.
        scope: SessionScope,
        /// The table's limit.
        limit: u64,
        /// Time after which there may be room again.
        retry_after: Duration,
    },
    /// The log already has a different payload with this sequence number. Nothing was appended, and this payload will
    /// never be appended with this sequence number.
    #[error(
        "this sequence number was already used by a different batch, at offset {offset}. Send this batch with the \
         next sequence number"
    )]
    SequenceReused {
        /// The first offset of the batch that has this sequence number.
        offset: Offset,
    },
    /// A session's sequence numbers must start at 1 and have no gaps, but an earlier one is missing or this one is 0.
    /// Nothing was appended.
    #[error("sequence gap: the next sequence number of this session is {expected}; send that record first")]
    SequenceGap {
        /// The session's next sequence number.
        expected: Sequence,
    },
    /// The request is a duplicate that is already in the log, but its offsets and payload are no longer known. A node
    /// remembers them for at most the latest 4096 sequence numbers of a session, and forgets the position of a removed
    /// record after 1024 further leader changes.
    #[error(
        "duplicate request: it is already committed, but its offset is no longer retained; do not send it again"
    )]
    SequenceTooOld,
    /// The batch, or one of its records, exceeds its size limit.
    #[error("payload too large: {bytes} bytes, but the limit is {limit}. Split it into smaller payloads")]
    TooLarge {
        /// Size of the payload.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The payload does not match its checksum.
    #[error("the payload does not match its checksum: it was corrupted in transit. Send it again")]
    Checksum,
    /// The partition does not exist, or has no replica on this node.
    #[error(
        "this node has no replica of partition {0}: list its replicas with `tidelog status --partitions`"
    )]
    NoSuchPartition(PartitionId),
    /// The node has not yet committed the entry that the read requires, either by its consistency level or by its read
    /// token.
    #[error(
        "index {requested} is not committed on this node yet (last committed index: {high_water}). Retry later or on \
         another node, or use a weaker consistency level"
    )]
    Ahead {
        /// The index that the read requires.
        requested: Index,
        /// The node's high-water mark.
        high_water: Index,
    },
    /// Leadership was not transferred as requested.
    #[error("leadership transfer failed: {message}")]
    NotTransferred {
        /// The machine-readable reason.
        reason: TransferReason,
        /// A human-readable explanation, with advice.
        message: String,
    },
    /// The node's cluster is not bootstrapped yet, or the node is shutting down or recovering its WAL. Nothing was
    /// appended.
    #[error("the node cannot serve the request: {message}")]
    Unavailable {
        /// The machine-readable reason.
        reason: UnavailableReason,
        /// A human-readable explanation, with advice.
        message: String,
    },
    /// The client does not have the required permission, has reached a quota, or has referred to a session or lease of
    /// another principal.
    #[error("denied: {reason}")]
    Denied {
        /// A human-readable explanation, with advice.
        reason: String,
    },
    /// The request itself is invalid.
    #[error("invalid request: {message}")]
    Invalid {
        /// The machine-readable reason.
        reason: InvalidReason,
        /// A human-readable explanation, with advice.
        message: String,
    },
    /// The membership of the partition was not changed.
    #[error("membership was not changed: {reason}")]
    MembersUnchanged {
        /// The id of the partition's current Raft configuration, which is the index of its log entry.
        current: Index,
        /// Whether the same request may succeed later.
        retryable: bool,
        /// A human-readable explanation.
        reason: String,
    },
}

/// Returns the message for `Diverged`. Offset 0 has its own message, because a
/// log cannot distinguish a recovery epoch that never existed from one whose records it has all lost.
fn diverged_message(from: Offset) -> String {
    match from {
        Offset::ZERO => "the position is not in this log's history: check its recovery epoch. If that is \
             correct, the log has lost those records: read it from the start"
            .into(),
        _ => format!(
            "the position is no longer valid, because the log lost its records at and after offset {from} in a \
             recovery: resume from offset {from}"
        ),
    }
}

impl RequestError {
    /// Returns the error for an overloaded node, with the time to wait before retrying.
    pub const fn busy(retry_after: Duration) -> RequestError {
        RequestError::Busy { retry_after, reason: BusyReason::Load }
    }

    /// Returns the error for a request that the node cannot serve now.
    pub fn unavailable(reason: UnavailableReason, message: impl Into<String>) -> RequestError {
        RequestError::Unavailable { reason, message: message.into() }
    }

    /// Returns the error for an invalid request.
    pub fn invalid(reason: InvalidReason, message: impl Into<String>) -> RequestError {
        RequestError::Invalid { reason, message: message.into() }
    }

    /// Whether the request that failed with this error took effect.
    ///
    /// The result applies to a single attempt. An earlier attempt of the same request that got no response may still
    /// take effect, unless the error is [`RequestError::SequenceReused`] or [`RequestError::SequenceTooOld`]. The
    /// client in `tidelog-client` tracks this, so its own errors cover all attempts.
    ///
    /// # Examples
    /// ```
    /// use tidelog_protocol::{Outcome, RequestError};
    /// assert_eq!(RequestError::Checksum.outcome(), Outcome::NotDone);
    /// assert_eq!(RequestError::SequenceTooOld.outcome(), Outcome::Done);
    /// ```
    pub const fn outcome(&self) -> Outcome {
        use RequestError as E;
        match self {
            E::Unknown => Outcome::Unknown,
            E::SequenceTooOld => Outcome::Done,
            E::NotLeader { .. }
            | E::Busy { .. }
            | E::TokenTooOld { .. }
            | E::FencesFull { .. }
            | E::Mismatch { .. }
            | E::Truncated { .. }
            | E::BeyondEnd { .. }
            | E::Diverged { .. }
            | E::Sealed { .. }
            | E::LogDeleted
            | E::QuotaExceeded { .. }
            | E::FenceRequired
            | E::HeldByCursor { .. }
            | E::CursorsFull { .. }
            | E::SessionExpired
            | E::SessionsFull { .. }
            | E::SequenceReused { .. }
            | E::SequenceGap { .. }
            | E::TooLarge { .. }
            | E::Checksum
            | E::NoSuchPartition(_)
            | E::Ahead { .. }
            | E::NotTransferred { .. }
            | E::Unavailable { .. }
            | E::Denied { .. }
            | E::Invalid { .. }
            | E::MembersUnchanged { .. } => Outcome::NotDone,
        }
    }
}

/// Which session table is full.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum SessionScope {
    /// The partition's table.
    Partition,
    /// The client connection's table.
    Connection,
}

impl core::fmt::Display for SessionScope {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        f.write_str(match self {
            SessionScope::Partition => "the partition",
            SessionScope::Connection => "this connection",
        })
    }
}
