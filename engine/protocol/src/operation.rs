//! Operations on the state of a partition, and their responses. Every operation is safe to retry.
//!
//! A partition's *writer* is the resource for exclusive write access. Acquiring it fences all earlier writers.

use core::time::Duration;
use serde::{Deserialize, Serialize};
use tidelog_types::{
    Archived, Authority, Compaction, CompactionState, CursorName, Expire, Fence, LogSettings, NodeId,
    Offload, Offset, OffsetAndEpoch, PackedName, RecoveryEpoch, RecoveryEpochs, ReplicatedMs, SessionId,
    SessionKey,
};

/// An operation that the leader of a partition executes. The response is sent once its effect is committed.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum Operation {
    /// Removes the records before a position. The response is [`Bounds`].
    Trim {
        /// The new start of the log. A position at or before the current start changes nothing.
        before: OffsetAndEpoch,
        /// The caller's fence, or a forced override.
        by: Authority,
    },
    /// Permanently closes the log to appends. The response is [`Bounds`].
    Seal {
        /// The caller's fence, or a forced override.
        by: Authority,
    },
    /// Acquires the partition's writer: opens a session, and fences all earlier writers so that their appends are
    /// rejected from now on. The response is [`WriterAcquired`].
    AcquireWriter {
        /// A random key for the new session. A retry with the same key finds the session that the first attempt opened.
        key: SessionKey,
        /// The new fencing token, which must be higher than every earlier one. `None` lets the leader choose it.
        token: Option<u64>,
        /// The number of appends that the client may have in flight: see [`tidelog_types::SessionTerms::window`].
        window: u16,
    },
    /// Creates or moves a cursor. The response is [`Bounds`].
    SetCursor {
        /// The name of the cursor.
        name: PackedName,
        /// The cursor's position, between the start of the log and its committed end. Records at or after it are never
        /// removed.
        at: OffsetAndEpoch,
        /// How much replicated time may pass before the cursor is deleted, unless it is set again.
        expiry: Expiry,
        /// The caller's fence, or a forced override.
        by: Authority,
    },
    /// Deletes a cursor, if it exists. The response is [`Bounds`].
    DeleteCursor {
        /// The name of the cursor.
        name: CursorName,
        /// The caller's fence, or a forced override.
        by: Authority,
    },
    /// Changes nothing. The response is a linearizable [`Description`].
    Describe,
    /// Moves the consistent core, or a partition that is being restored from a backup, to this recovery epoch or a
    /// later one. This requires an election. The response is [`Bounds`].
    BeginRecoveryEpoch(RecoveryEpoch),
    /// Closes a session, if it is open with this key. The response is [`Bounds`].
    CloseSession {
        /// The session's key, which proves ownership.
        key: SessionKey,
        /// The session's id, so that a delayed duplicate of this request cannot close a later session with the same
        /// key.
        session: SessionId,
    },
    /// Ends a compaction cycle, whose entries have been [imported](crate::Write::Import). The response is
    /// [`Bounds`].
    #[doc(hidden)]
    Compact(Compaction),
    /// Clears the alarm about a [possible loss](tidelog_types::PossibleLoss) in a partition or in the consistent core.
    /// The response is [`Bounds`].
    ClearAlarm {
        /// The newest recovery epoch that the operator has seen. If a later one has raised the alarm again, nothing is
        /// cleared, and the request is rejected as diverged.
        seen: RecoveryEpoch,
    },
    /// Releases the entries of records that the archive has uploaded. The response is [`Bounds`].
    #[doc(hidden)]
    Offload(Offload),
    /// Removes archived records, as the log's retention requires. The response is [`Bounds`].
    #[doc(hidden)]
    Expire(Expire),
}

impl Operation {
    /// The fence under which the operation is requested, if it has one.
    pub const fn fence(&self) -> Option<Fence> {
        match self {
            Operation::Trim { by, .. }
            | Operation::Seal { by }
            | Operation::SetCursor { by, .. }
            | Operation::DeleteCursor { by, .. } => by.fence(),
            Operation::AcquireWriter { .. }
            | Operation::Describe
            | Operation::BeginRecoveryEpoch(_)
            | Operation::CloseSession { .. }
            | Operation::Compact(_)
            | Operation::Offload(_)
            | Operation::Expire(_)
            | Operation::ClearAlarm { .. } => None,
        }
    }
}

/// The time until a cursor expires, in milliseconds. 0 means that it never expires.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
#[serde(from = "Option<Duration>", into = "Option<Duration>")]
pub struct Expiry(pub u64);

impl From<Option<Duration>> for Expiry {
    fn from(time: Option<Duration>) -> Expiry {
        // Round up to 1 ms, because 0 would mean that the cursor never expires.
        Expiry(time.map_or(0, |time| u64::try_from(time.as_millis()).unwrap_or(u64::MAX).max(1)))
    }
}

impl From<Expiry> for Option<Duration> {
    fn from(Expiry(ms): Expiry) -> Option<Duration> {
        (ms > 0).then(|| Duration::from_millis(ms))
    }
}

/// The range of committed records in a partition.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Bounds {
    /// The offset of the first record that can be read.
    pub start: Offset,
    /// The offset after the last committed record.
    pub end: Offset,
    /// The recovery epoch of the last committed entry. Any [position](OffsetAndEpoch) up to `end` is valid with this
    /// epoch.
    pub recovery_epoch: RecoveryEpoch,
    /// Whether the log is sealed, so that no record will ever follow `end`.
    pub sealed: bool,
}

/// The response to acquiring a partition's writer.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct WriterAcquired {
    /// The session that was opened for the new writer.
    pub session: SessionId,
    /// The token for [`Fence::writer`](tidelog_types::Fence::writer).
    pub token: u64,
    /// The end of the log when the writer was acquired. No earlier writer has a record at or after this offset.
    pub end: Offset,
    /// The recovery epoch in which the writer was acquired.
    pub recovery_epoch: RecoveryEpoch,
}

/// The committed state of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Default, Serialize, Deserialize)]
pub struct Description {
    /// The node that leads the partition.
    pub leader: NodeId,
    /// The range of committed records.
    pub bounds: Bounds,
    /// An estimate of the stored size in bytes of the records on the nodes' disks, from the start of the log onwards.
    pub bytes: u64,
    /// The settings that the partition enforces.
    pub settings: LogSettings,
    /// The version of these settings, or 0 if the partition has received none.
    pub settings_version: u64,
    /// The fencing token of the most recent writer, if the writer has ever been acquired.
    pub writer_token: Option<u64>,
    /// The cursors, ordered by name.
    pub cursors: Vec<Cursor>,
    /// The records that have moved to the cluster's bucket, if there are any.
    pub archived: Option<Archived>,
    /// The partition's replicated time. It is not sent over the network, so it is `None` unless the leader runs in this
    /// process.
    #[serde(skip)]
    pub time: Option<ReplicatedMs>,
    /// The state of compaction. Like `time`, this is not sent over the network.
    #[doc(hidden)]
    #[serde(skip)]
    pub compaction: CompactionState,
    /// Where each recovery epoch began. Like `time`, this is not sent over the network.
    #[doc(hidden)]
    #[serde(skip)]
    pub recovery_epochs: RecoveryEpochs,
    /// The bytes that the disks allow a compaction cycle to append from now on. They are not sent over the network.
    #[doc(hidden)]
    #[serde(skip)]
    pub cycle_room_bytes: u64,
    /// A lower bound on the size that `bytes` estimates. Like `time`, it is not sent over the network.
    #[doc(hidden)]
    #[serde(skip)]
    pub bytes_min: u64,
    /// The open sessions of Kafka producers, ordered by key. Like `time`, they are not sent over the network.
    #[doc(hidden)]
    #[serde(skip)]
    pub producers: Vec<ProducerSession>,
}

/// The session of an idempotent Kafka producer.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct ProducerSession {
    /// The key, which ends with the producer's ID and epoch.
    pub key: SessionKey,
    /// The producer's sequence number of its last record, if it is known.
    pub last_sequence: Option<u32>,
    /// The timestamp of the last entry that opened or used the session.
    pub last_used: ReplicatedMs,
}

/// A cursor of a partition, as it is reported to clients.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct Cursor {
    /// The name of the cursor.
    pub name: CursorName,
    /// The offset of the first record that the cursor retains.
    pub offset: Offset,
    /// An estimate of the stored size in bytes of the records that the cursor retains.
    pub bytes: u64,
    /// The replicated time until the cursor expires, or `None` if it never does.
    pub expires_in: Option<Duration>,
}
