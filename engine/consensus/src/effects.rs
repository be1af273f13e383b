//! The effects of a step: everything that a replica asks its shard to do.

use crate::membership::Member;
use crate::message::{AssertingMessage, FreeMessage};
use crate::no_transfer::NoTransfer;
use tidelog_types::{EntryMeta, Generation, Index, NodeId, Position, Ticket};

/// A message and its recipient.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Outgoing<M> {
    /// The recipient. Another replica on the same node ignores the message.
    pub to: Member,
    /// The message.
    pub message: M,
}

/// One durable step, to be written to the shard's WAL in the given order. The WAL reports `ticket` when the step is
/// durable, after all earlier tickets.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct LogOp {
    /// Strictly increasing within the replica's life.
    pub ticket: Ticket,
    /// The step.
    pub kind: LogOpKind,
}

/// The kind of a durable step.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum LogOpKind {
    /// Append the entries `first ..= last`. Their bytes come from the proposal or the append message.
    Append {
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
    },
    /// Rewrite the damaged entries `first ..= last` with the bytes from the stepped message or [`crate::Input::Repair`].
    /// This changes where entries are stored, never which entries exist.
    Repair {
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
    },
    /// One entry that the replica itself makes: the no-op that opens a generation, or a log start.
    Make(Box<EntryMeta>),
    /// An entry that changes the members, with its payload.
    Configure {
        /// The entry.
        entry: Box<EntryMeta>,
        /// Its payload.
        payload: Vec<u8>,
    },
    /// Persist the hard state: generation and vote.
    HardState {
        /// The generation adopted.
        generation: Generation,
        /// The vote in that generation.
        vote: Option<NodeId>,
    },
    /// Remove every entry above `keep`.
    Truncate {
        /// The last entry kept.
        keep: Position,
    },
    /// Commit a snapshot that is durable and covers all entries up to `covered`.
    SnapshotMark {
        /// The last entry covered.
        covered: Position,
    },
    /// Raise the low-water mark: entries below `first` are no longer kept.
    LowWater {
        /// First index kept.
        first: Index,
    },
    /// Install a base: the log begins after `start`.
    Base {
        /// The last entry before the log.
        start: Position,
        /// Whether the log contains `start`, so that later entries are kept. Otherwise all entries are dropped.
        keeps: bool,
        /// Whether this node's disk has a snapshot that covers `start`. The snapshot is valid from this step on.
        snapshot: bool,
        /// The bytes of the [`crate::Base`].
        base: Vec<u8>,
    },
}

/// The answer to a read-index request.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum ReadOutcome {
    /// The read is linearizable once this index is applied.
    At(Index),
    /// This replica is not the leader.
    NotLeader,
}

/// An event to report to the operator. The shard also acts on some of them.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum TroubleEvent {
    /// A leader's entries conflict with entries that this replica knows to be committed. The replica does not follow
    /// it: some replica has violated the protocol, and following would lose acknowledged entries.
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
    /// A follower has lost entries that it had confirmed to this leader, and is no longer counted.
    PeerLost {
        /// The follower.
        node: NodeId,
        /// The last entry that it had confirmed.
        confirmed: Position,
        /// The highest index at which its log can still match the leader's.
        end: Index,
    },
    /// This replica has lost entries that it had confirmed. The node must exclude itself, durably.
    Excluded {
        /// The entry that it had confirmed.
        confirmed: Position,
    },
    /// This replica was removed from the partition. It must be stopped, and its data may be deleted.
    Removed {
        /// A committed entry whose configuration does not include this replica.
        by: Position,
    },
    /// A peer reports a generation that no election can explain.
    Jump {
        /// The peer.
        from: NodeId,
        /// The reported generation.
        generation: Generation,
    },
}

/// Effects of steps, gathered over a turn. The shard drains it.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
pub struct Effects {
    /// Messages to send at once.
    pub send_now: Vec<Outgoing<FreeMessage>>,
    /// Steps to write to the WAL, in this order.
    pub append: Vec<LogOp>,
    /// Messages to send, in this order, once their ticket is durable. The shard drops them if the replica's generation
    /// has changed by then. Ticket 0 is always durable.
    pub send_when_durable: Vec<(Ticket, Outgoing<AssertingMessage>)>,
    /// The new high-water mark. The shard applies entries and answers requests up to it.
    pub committed: Option<Index>,
    /// Answers to read-index requests, by the caller's number.
    pub reads: Vec<(u64, ReadOutcome)>,
    /// Whether the role, leader or generation changed. If leadership was lost, all requests that wait on it are
    /// resolved now.
    pub role_changed: bool,
    /// Whether a read waits for the next shard heartbeats. The shard must send them now and report the answers to the
    /// replica ([`crate::Input::HeartbeatsAnswered`]).
    pub shard_heartbeat_wanted: bool,
    /// The generation of a leadership that was lost in this turn.
    pub deposed: Option<Generation>,
    /// The reason why a planned leadership transfer was aborted. This replica remains the leader.
    pub transfer_aborted: Option<NoTransfer>,
    /// Events that an operator should know of.
    pub trouble: Vec<TroubleEvent>,
}

impl Effects {
    /// Whether all effects have been drained.
    #[inline]
    pub fn is_empty(&self) -> bool {
        self.append.len() | self.send_when_durable.len() == 0
            && self.committed.is_none()
            && !self.has_occasional()
    }

    /// Whether there are effects other than those that every append has: log steps, held messages and a commit.
    #[inline]
    pub fn has_occasional(&self) -> bool {
        let Effects {
            append: _,
            send_when_durable: _,
            committed: _,
            send_now,
            reads,
            shard_heartbeat_wanted,
            role_changed,
            deposed,
            transfer_aborted,
            trouble,
        } = self;
        send_now.len() | reads.len() | trouble.len() > 0
            || *shard_heartbeat_wanted
            || *role_changed
            || deposed.is_some()
            || transfer_aborted.is_some()
    }
}
