//! Errors that a node answers with, and their effect on the request.

use crate::{BusyReason, InvalidReason, TransferReason, UnavailableReason};
use core::time::Duration;
use tidelog_types::{CursorName, Index, NodeId, Offset, PartitionId, Sequence};

/// The effect of a request that ended with an error.
///
/// The enum is exhaustive on purpose: a program must know what to do in each case, and there is no fourth.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Outcome {
    /// The request took effect earlier: the record is in the log and need not be sent again.
    Done,
    /// The request did not take effect and will not: no record was appended, no session opened.
    NotDone,
    /// The request may or may not take effect. Only a retry under the same session and sequence is safe.
    Unknown,
}

/// The reason why a request was not carried out, or why that is not known.
///
/// [`RequestError::Unknown`] is not a failure: the record may be in the log. [`RequestError::outcome`]
/// separates the cases.
#[derive(Clone, PartialEq, Eq, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RequestError {
    /// Another node leads the partition: ask that one.
    #[error("this node does not lead the partition{}", match .hint { Some(n) => format!(": ask node {n}"), None => ", and no leader is known: try again after an election".into() })]
    NotLeader {
        /// The leader, if this node knows it.
        hint: Option<NodeId>,
        /// The address at which the leader is reached, if this node knows it.
        address: Option<String>,
    },
    /// Too much is in flight, or there is no space: try again later. Nothing was appended.
    #[error("busy: {reason}, try again in {} ms", .retry_after.as_millis())]
    Busy {
        /// Time to wait before the next try.
        retry_after: Duration,
        /// The resource that is used up.
        reason: BusyReason,
    },
    /// The log has a higher token of the resource, which another holder has acquired since. Nothing was appended.
    #[error(
        "the token is too old: {}. Stop writing, and acquire the resource again",
        match .newest { 0 => "its lease is over".into(), newest => format!("another holder has written under token {newest}") }
    )]
    TokenTooOld {
        /// The highest token of the resource in the log, or 0 if the consistent core says that the lease has ended.
        newest: u64,
    },
    /// The partition's limit of fenced resources is reached. Nothing was appended.
    #[error("the partition has fences of {limit} resources, as many as it may have: use another partition")]
    FencesFull {
        /// The limit.
        limit: u64,
    },
    /// The log does not end where the append expected it to end. Nothing was appended.
    #[error(
        "the log ends at offset {end}, not where the batch was to be appended: read what came since, and decide again"
    )]
    Mismatch {
        /// The offset that the next record gets.
        end: Offset,
    },
    /// The records before `first` are gone.
    #[error("the records before offset {first} have been removed: go on from offset {first}")]
    Truncated {
        /// The first offset that is still kept.
        first: Offset,
    },
    /// The offset lies behind the end of the committed records. Nothing was changed.
    #[error(
        "offset {asked} lies behind the end of the log, which is at offset {end}: name an offset up to {end}"
    )]
    BeyondEnd {
        /// The offset that was named.
        asked: Offset,
        /// The offset after the last committed record.
        end: Offset,
    },
    /// The log has lost records below the place that the request names. Other records may have their offsets by now.
    /// A place of an era that the log does not have gets this error too, with the offset 0. Nothing was changed.
    #[error("{}", diverged(*from))]
    Diverged {
        /// The first offset whose record is lost.
        from: Offset,
    },
    /// The partition is sealed. Nothing was appended.
    #[error("the log is sealed at offset {end} and takes no more records: append to another log")]
    Sealed {
        /// The offset after the last record.
        end: Offset,
    },
    /// The log was deleted. A log that has its name now is another log.
    #[error("the log was deleted: create it again, or open the log that has its name now")]
    LogDeleted,
    /// The partition has reached the quota of its log. Nothing was appended.
    #[error(
        "the partition has {bytes} bytes, and the quota of its log is {limit}: trim the log, or raise its quota"
    )]
    QuotaExceeded {
        /// The stored bytes of the partition.
        bytes: u64,
        /// The quota in bytes.
        limit: u64,
    },
    /// The request lacks a valid fence: the log requires one, a writer has taken the partition over, or the cursor was set
    /// with a token. After a restore, a writer needs a new take-over. Nothing was changed.
    #[error(
        "the request needs the current fence: take the partition over, or name the fence of its newest append"
    )]
    FenceRequired,
    /// A cursor holds records that the trim would remove. Nothing was removed.
    #[error(
        "the cursor {name} holds the records from offset {offset} on: trim up to there, or move or delete the cursor"
    )]
    HeldByCursor {
        /// The cursor with the lowest offset.
        name: CursorName,
        /// Its offset.
        offset: Offset,
    },
    /// The partition's limit of cursors is reached. No cursor was set.
    #[error("the partition has {limit} cursors, as many as it may have: delete one")]
    CursorsFull {
        /// The limit.
        limit: u64,
    },
    /// The record may or may not enter the log. A retry under the same session and sequence resolves this, and appends
    /// the record at most once.
    #[error(
        "outcome unknown: the record may or may not be in the log; read the log to tell, or send it again under the same session and sequence"
    )]
    Unknown,
    /// The session does not exist, or not any more.
    #[error(
        "no such session in this partition: it has expired, was closed or evicted, or never existed. Open a new one"
    )]
    SessionExpired,
    /// The limit of open sessions is reached. No session was opened.
    #[error("no session was opened: {scope} has reached the limit of {limit} sessions. An unused one expires in {} s at the earliest; try again then", .retry_after.as_secs())]
    SessionsFull {
        /// The table of sessions that is full.
        scope: SessionScope,
        /// The table's limit.
        limit: u64,
        /// Time after which there may be room again.
        retry_after: Duration,
    },
    /// The log has this sequence with another payload. Nothing was appended, and this payload never will be
    /// under this sequence.
    #[error(
        "another batch has this sequence number already, at offset {offset}. Send this batch under the next sequence number"
    )]
    SequenceReused {
        /// The first offset of the batch that has the sequence.
        offset: Offset,
    },
    /// The sequences of a session begin at 1 and have no gaps: an earlier one is missing, or this one is 0.
    /// Nothing was appended.
    #[error("sequence gap: the next sequence number of this session is {expected}; send that record first")]
    SequenceGap {
        /// The session's next sequence.
        expected: Sequence,
    },
    /// The sequence is in the log, but its offsets and payload are no longer known. A node remembers them only for a
    /// session's newest 4096 sequences at most. It forgets the position of a removed record after 1024 further leaderships.
    #[error("the record is in the log already, too long ago to tell its offset; do not send it again")]
    SequenceTooOld,
    /// The batch, or one of its records, is over its limit.
    #[error("the payload has {bytes} bytes, and the limit is {limit}: split it into smaller ones")]
    TooLarge {
        /// Size of the payload.
        bytes: u64,
        /// The limit.
        limit: u64,
    },
    /// The payload does not match its checksum.
    #[error("the payload does not match its checksum: it was changed on the way. Send it again")]
    Checksum,
    /// The partition does not exist, or has no replica on this node.
    #[error("this node has no partition {0}: `tidelog status --partitions` lists the partitions")]
    NoSuchPartition(PartitionId),
    /// The node has not committed the entry that the read's level or token needs.
    #[error(
        "index {asked} is not committed yet: the last committed index is {high_water}. Try again later or at another node, or ask for less"
    )]
    Ahead {
        /// The index that was asked for.
        asked: Index,
        /// The node's high-water mark.
        high_water: Index,
    },
    /// Leadership was not transferred as requested.
    #[error("the leadership was not transferred: {why}")]
    NotTransferred {
        /// The reason for programs.
        reason: TransferReason,
        /// The reason in words, and advice.
        why: String,
    },
    /// The node's cluster is not bootstrapped yet, or the node is shutting down or recovering its WAL. Nothing was
    /// appended.
    #[error("the node cannot serve this now: {why}")]
    Unavailable {
        /// The reason for programs.
        reason: UnavailableReason,
        /// The reason in words, and advice.
        why: String,
    },
    /// The client lacks the right, has reached a quota, or has named the session or the lease of another principal.
    #[error("denied: {why}")]
    Denied {
        /// The reason in words, and advice.
        why: String,
    },
    /// The request itself is wrong.
    #[error("invalid request: {why}")]
    Invalid {
        /// The reason for programs.
        reason: InvalidReason,
        /// The reason in words, and advice.
        why: String,
    },
    /// The members of the partition were not changed.
    #[error("the members were not changed: {why}")]
    MembersUnchanged {
        /// The id of the configuration in force.
        current: Index,
        /// Whether the same request may succeed later.
        again: bool,
        /// The reason.
        why: String,
    },
}

/// A log cannot tell an era that never existed from one that it has lost completely.
fn diverged(from: Offset) -> String {
    match from {
        Offset::ZERO => "the position is not from this log's history: check its era. If the era is right, the log has lost \
             those records: read it from its start"
            .into(),
        _ => format!(
            "the log has lost its records from offset {from} on in a recovery, so the position is not valid any more: go back to offset {from}"
        ),
    }
}

impl RequestError {
    /// Returns the error for too much load, with the time to wait before the next try.
    pub const fn busy(retry_after: Duration) -> RequestError {
        RequestError::Busy { retry_after, reason: BusyReason::Load }
    }

    /// Returns the error for a request that the node cannot serve now.
    pub fn unavailable(reason: UnavailableReason, why: impl Into<String>) -> RequestError {
        RequestError::Unavailable { reason, why: why.into() }
    }

    /// Returns the error for an invalid request.
    pub fn invalid(reason: InvalidReason, why: impl Into<String>) -> RequestError {
        RequestError::Invalid { reason, why: why.into() }
    }

    /// The effect of the request that was answered with this error.
    ///
    /// The answer concerns one try. An earlier try of the same request that got no answer may still take
    /// effect, unless the error is [`RequestError::SequenceReused`] or [`RequestError::SequenceTooOld`]. The
    /// client in `tidelog-client` keeps track of that; its own errors concern all tries.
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

/// The table of sessions that is full.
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
