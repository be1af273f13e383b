//! The outputs of a replica: everything that it asks its shard to do.

use crate::raft::fitness::TransferCause;
use crate::raft::membership::Member;
use crate::raft::message::{AssertingMessage, ImmediateMessage};
use crate::raft::transfer_error::TransferError;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, Position, Ticket};

/// A message and its recipient.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing<M> {
    /// The recipient. A different replica of the partition on the same node ignores the message.
    pub to: Member,
    /// The message.
    pub message: M,
}

/// One log operation, to be written to the shard's WAL in the given order. The WAL reports `ticket` once the operation
/// is durable, after all earlier tickets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogOp {
    /// The sequence number of the write. Strictly increasing for the lifetime of the replica.
    pub ticket: Ticket,
    /// The operation.
    pub kind: LogOpKind,
}

/// The kind of a log operation.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogOpKind {
    /// Append the entries `first ..= last`. Their bytes come from the proposal or the append message.
    Append {
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
    },
    /// Rewrite the corrupt entries `first ..= last` with the bytes from the message being handled or from
    /// [`crate::raft::Input::Repair`]. This changes where entries are stored, never which entries exist.
    Repair {
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
    },
    /// Append one entry that the replica builds itself, such as the no-op that starts a generation, or an entry that
    /// moves the start of the log.
    AppendControl(Box<EntryMeta>),
    /// Append a configuration entry, which changes the membership.
    AppendConfiguration {
        /// The entry.
        entry: Box<EntryMeta>,
        /// Its payload.
        payload: Vec<u8>,
    },
    /// Persist the hard state.
    HardState {
        /// The generation to persist.
        generation: Generation,
        /// The vote in that generation.
        vote: Option<NodeId>,
    },
    /// Remove every entry above `keep`.
    Truncate {
        /// The last entry that remains.
        keep: Position,
    },
    /// Record that a durable snapshot covers all entries up to `covered`, which commits the snapshot.
    SnapshotMark {
        /// The last entry covered.
        covered: Position,
    },
    /// Raise the low-water mark to `first`.
    LowWater {
        /// The first retained index.
        first: Index,
    },
    /// Install a snapshot point at `start`.
    SnapshotPoint {
        /// The position of the snapshot point.
        start: Position,
        /// Whether the log contains `start`, so that later entries are retained. Otherwise all entries are dropped.
        retains_suffix: bool,
        /// Whether this node's disk has a snapshot that covers `start`. The snapshot is valid once this operation is
        /// durable.
        has_snapshot: bool,
        /// The encoded [`crate::raft::SnapshotPoint`].
        encoded: Vec<u8>,
    },
}

/// The result of a read-index request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOutcome {
    /// The read is linearizable once this index is applied.
    At(Index),
    /// This replica is not the leader.
    NotLeader,
}

/// An abnormal event to report to the operator. The shard also acts on some of these events.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Anomaly {
    /// A leader's entries conflict with entries that this replica knows to be committed. The replica does not follow
    /// that leader, because some replica has violated the protocol and following would lose acknowledged entries.
    Contradicted {
        /// The leader.
        leader: NodeId,
        /// The leader's generation.
        generation: Generation,
        /// The first entry found to differ.
        index: Index,
        /// This replica's high-water mark.
        high_water: Index,
    },
    /// A follower has lost entries that it had acknowledged to this leader, and no longer counts towards a quorum.
    PeerLostEntries {
        /// The follower.
        node: NodeId,
        /// The last entry that the follower had acknowledged.
        confirmed: Position,
        /// The highest index at which the follower's log can still match the leader's.
        end: Index,
    },
    /// This replica has lost entries that it had acknowledged. The node must durably exclude itself, so that it stops
    /// voting and acknowledging.
    Excluded {
        /// The lost entry that this replica had acknowledged.
        confirmed: Position,
    },
    /// This replica was removed from the partition. It must be stopped, and its data may be deleted.
    Removed {
        /// A committed entry whose configuration does not include this replica.
        entry: Position,
    },
    /// A peer reported a generation that is too high for elections to explain.
    GenerationJump {
        /// The peer.
        from: NodeId,
        /// The reported generation.
        generation: Generation,
    },
}

/// The outputs that a replica accumulates during one event-loop tick. The shard drains them.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effects {
    /// Messages to send immediately.
    pub send_now: Vec<Outgoing<ImmediateMessage>>,
    /// Log operations to write to the WAL, in this order.
    pub log_ops: Vec<LogOp>,
    /// Messages to send, in this order, once their ticket is durable. The shard drops them if the replica's generation
    /// has changed by then. Ticket 0 is always durable.
    pub send_when_durable: Vec<(Ticket, Outgoing<AssertingMessage>)>,
    /// The new high-water mark. The shard applies entries and responds to requests up to this index.
    pub committed: Option<Index>,
    /// The results of read-index requests, each with the caller's request ID.
    pub reads: Vec<(u64, ReadOutcome)>,
    /// Whether the role, leader or generation changed. If leadership was lost, all requests that were waiting on it are
    /// resolved now.
    pub role_changed: bool,
    /// Whether a read is waiting for the next shard heartbeats, which two shards exchange for all their partitions
    /// together. The shard must send them now and report their acknowledgements to the replica
    /// ([`crate::raft::Input::HeartbeatsAcked`]).
    pub needs_shard_heartbeat: bool,
    /// The generation in which this replica was leader, if it lost that leadership during this tick.
    pub deposed: Option<Generation>,
    /// The reason why a planned leadership transfer was aborted. This replica remains the leader.
    pub transfer_aborted: Option<TransferError>,
    /// The target and the cause of a leadership transfer that has begun, after any that was aborted.
    pub transfer_begun: Option<(NodeId, TransferCause)>,
    /// Abnormal events that an operator should know about.
    pub anomalies: Vec<Anomaly>,
}

impl Effects {
    /// Whether all effects have been drained.
    #[inline]
    pub fn is_empty(&self) -> bool {
        // The bitwise OR of the lengths is 0 only if both lists are empty.
        self.log_ops.len() | self.send_when_durable.len() == 0
            && self.committed.is_none()
            && !self.has_rare_effects()
    }

    /// Whether there are effects other than those that every append produces (log operations, messages waiting for a
    /// ticket, and a commit).
    #[inline]
    pub fn has_rare_effects(&self) -> bool {
        let Effects {
            log_ops: _,
            send_when_durable: _,
            committed: _,
            send_now,
            reads,
            needs_shard_heartbeat,
            role_changed,
            deposed,
            transfer_aborted,
            transfer_begun,
            anomalies,
        } = self;
        send_now.len() | reads.len() | anomalies.len() > 0
            || *needs_shard_heartbeat
            || *role_changed
            || deposed.is_some()
            || transfer_aborted.is_some()
            || transfer_begun.is_some()
    }
}
