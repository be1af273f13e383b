//! The messages between the replicas of a partition.
//!
//! Raft messages are split into two types, so that the compiler enforces the protocol's most important rule: no message
//! may assert a fact before that fact is durable. An [`ImmediateMessage`] may be sent immediately, but an
//! [`AssertingMessage`] only once its ticket is durable locally. A [`RepairMessage`] requests or returns the bytes of
//! corrupt entries. The shard handles repair messages, because it has the bytes.
//!
//! A [`SnapshotPoint`] stands in for the entries that a log has removed.
//!
//! The order of variants and fields is part of the wire format (`docs/internals/formats/wire.md`). New variants come
//! last.

use crate::raft::disk::DiskState;
use crate::raft::log::snapshot_point::SnapshotPoint;
use crate::raft::membership::Reconfiguration;
use tidelog_types::{EntryMeta, Generation, Index, Position, WallMs};

/// A message that may be sent immediately, because everything that it asserts is already durable.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum ImmediateMessage {
    /// Asks whether the receiver would vote for the sender in `generation`. Changes no state on either side.
    PreVote {
        /// The generation that the sender would campaign in (its own plus one).
        generation: Generation,
        /// The sender's last entry.
        last: Position,
    },
    /// The response to a pre-vote.
    PreVoteReply {
        /// The requested generation if granted, otherwise the responder's durable generation.
        generation: Generation,
        /// Whether the responder would vote for the sender.
        granted: bool,
    },
    /// Entries from a leader (Raft's AppendEntries); see [`Append`].
    Append(Append),
    /// Tells the receiver to restart its log after the attached snapshot point ([`Entries::snapshot_point`]), because
    /// the leader no longer retains the entries that the receiver needs. If no snapshot point is attached, the receiver
    /// must fetch a snapshot.
    SnapshotPoint {
        /// The leader's generation.
        generation: Generation,
        /// The leader's heartbeat round.
        round: u64,
    },
    /// Tells the receiver that it has lost an entry that it had acknowledged. It no longer counts towards a quorum, and
    /// must exclude itself.
    EntriesLost {
        /// The leader's generation.
        generation: Generation,
        /// The last entry that the receiver had acknowledged.
        confirmed: Position,
    },
    /// The leader's heartbeat.
    Heartbeat {
        /// The leader's generation (durable since its election).
        generation: Generation,
        /// The leader's high-water mark.
        high_water: Index,
        /// The leader's heartbeat round, counted from 1 in each generation. The reply acknowledges this round.
        round: u64,
    },
    /// Tells the receiver that it was removed from the partition.
    Removed {
        /// A committed entry whose configuration does not include the receiver.
        entry: Position,
    },
    /// Asks the leader for a read index, so that a follower can serve linearizable reads.
    ReadIndex {
        /// Identifies this run (process lifetime) of the requesting replica. A later run never has the same value.
        run_id: u64,
        /// The sequence number of the request within that run, counted from 1.
        number: u64,
    },
    /// The response to [`ImmediateMessage::ReadIndex`].
    ReadIndexReply {
        /// The leader's generation, or zero if the responder is not the leader.
        generation: Generation,
        /// Copied from the request.
        run_id: u64,
        /// Copied from the request.
        number: u64,
        /// A committed index that covers everything acknowledged before the request arrived. Zero if the responder is
        /// not the leader.
        index: Index,
    },
    /// Transfers leadership to the receiver, which campaigns immediately (etcd's `MsgTimeoutNow`). The sender remains
    /// leader until it receives the vote request that refers to this transfer.
    TransferLeadership {
        /// The leader's generation (durable since its election).
        generation: Generation,
        /// The sequence number of the planned transfer in that generation, or 0 if the transfer is caused by a stall of
        /// the leader's disk.
        transfer: u64,
    },
    /// Rejects a planned leadership transfer: the sender will not campaign.
    TransferRejected {
        /// The generation of the request.
        generation: Generation,
        /// The transfer's sequence number, copied from the request.
        transfer: u64,
    },
    /// The sender has won the election of `generation`, but must resolve a corrupt entry before it leads. The receiver
    /// adopts the generation, so that its reports about that entry count, and postpones its own campaign.
    Elected {
        /// The sender's generation (durable since its election).
        generation: Generation,
    },
}

/// A message that asserts local state, such as a vote or an acknowledgement. It is sent only once its ticket is durable
/// locally.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum AssertingMessage {
    /// A vote request. It is sent once the candidate's hard state is durable.
    Vote {
        /// The generation that the candidate campaigns in.
        generation: Generation,
        /// The candidate's last entry.
        last: Position,
        /// Whether the previous generation's leader transferred leadership to the candidate. If so, no voter withholds
        /// its vote because of that leader.
        by_transfer: bool,
    },
    /// The response to a vote request.
    VoteReply {
        /// The responder's generation.
        generation: Generation,
        /// Whether the responder voted for the candidate in that generation.
        granted: bool,
        /// The responder's wall clock. A leader derives its timestamps from the clocks of a quorum.
        wall: WallMs,
    },
    /// Acknowledges that all entries up to `matched` are durable here and match the log of the leader of `generation`.
    AppendReply {
        /// The responder's generation, which equals the leader's.
        generation: Generation,
        /// Last index that is both verified to match the leader and durable.
        matched: Index,
        /// The round of the acknowledged append.
        round: u64,
    },
    /// The append does not match the responder's log.
    AppendRejected {
        /// The responder's generation. If it is higher than the leader's, the leader is deposed.
        generation: Generation,
        /// The `prev.index` of the rejected append.
        prev: Index,
        /// The position to try next: the responder's last entry at or below `prev` whose generation is not above
        /// `prev.generation` (fast backtracking by generation).
        hint: Position,
        /// The round of the rejected append, or 0 if the append had a lower generation. Rounds restart in each
        /// generation, so that number would be meaningless in the responder's generation.
        round: u64,
        /// Whether the cause is corruption: the responder's log has the preceding entries, but their bytes are corrupt.
        corrupt: bool,
    },
    /// The response to a heartbeat. It acknowledges `round`, or rejects the heartbeat if the responder's generation is
    /// higher.
    HeartbeatReply {
        /// The responder's generation.
        generation: Generation,
        /// The acknowledged round, or 0 if the heartbeat had a lower generation.
        round: u64,
        /// Last index that is both verified to match the leader and durable.
        matched: Index,
        /// The responder's wall clock.
        wall: WallMs,
        /// The state of the responder's disk.
        disk: DiskState,
    },
}

/// Requests for the bytes of corrupt entries, and their responses. These messages assert nothing about leadership, need
/// no leader, and may be sent immediately, because index and generation determine an entry's bytes on every replica
/// (invariant 3 in `docs/internals/invariants.md`).
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum RepairMessage {
    /// Requests the bytes of entries that are corrupt on the sender.
    Fetch {
        /// The generation of the entries.
        generation: Generation,
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
    },
    /// A consecutive range of the requested entries, with their bytes attached. If the range starts after the first
    /// requested entry, the responder cannot supply the earlier ones.
    Fetched {
        /// The generation of the entries.
        generation: Generation,
        /// First index.
        first: Index,
        /// The number of entries.
        count: u64,
    },
    /// Requests a snapshot point. The sender has corrupt entries that no peer could supply, or has removed entries
    /// before their effects were known.
    FetchSnapshotPoint {
        /// The last entry that the sender has already removed. It was committed.
        removed: Index,
    },
    /// The response to a request for a snapshot point, which is attached ([`Entries::snapshot_point`]).
    SnapshotPoint,
    /// The responder can supply none of the requested entries.
    Missing(MissingReport),
}

/// A replica's report that it cannot supply an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct MissingReport {
    /// The first requested entry.
    pub entry: Position,
    /// Why the responder cannot supply it.
    pub reason: MissingReason,
    /// An upper bound on the entries that the responder knows to be committed, which includes those that its state
    /// machine has applied.
    pub committed: Index,
    /// The generation in the responder's durable hard state. The responder does not help a leader of this or a lower
    /// generation to commit an entry that it has reported as absent or torn.
    pub durable_generation: Generation,
}

/// The reason why a replica cannot supply an entry.
#[derive(Clone, Copy, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum MissingReason {
    /// The entry is not in the responder's log ([`crate::raft::RaftLog::denies`]), which makes this report a denial.
    Absent,
    /// A crash has torn the responder's copy. Its log has not grown since then, and has no configuration entry from
    /// that entry on.
    Torn,
    /// The responder has or had the entry, but its bytes are corrupt, not durable yet or no longer retained. Nothing
    /// follows from such a report.
    Unusable,
    /// The responder's copy is unusable too, but the entry is in its log at or below its high-water mark.
    Committed,
}

impl MissingReason {
    /// Whether the responder has never had a durable copy of the entry, so that it cannot have helped to commit it.
    pub fn is_absent_or_torn(self) -> bool {
        matches!(self, MissingReason::Absent | MissingReason::Torn)
    }
}

/// A Raft message, as passed to the replica.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum Message {
    /// See [`ImmediateMessage`].
    Immediate(ImmediateMessage),
    /// See [`AssertingMessage`].
    Asserting(AssertingMessage),
}

/// Raft's AppendEntries: the entries after `prev`, or no entries for a probe. Their bytes travel with the message, and
/// are the same on every replica.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub struct Append {
    /// The leader's generation.
    pub generation: Generation,
    /// The entry before the first one sent.
    pub prev: Position,
    /// How many entries follow; they have the indexes `prev.index + 1 ..= prev.index + count`.
    pub count: u64,
    /// The leader's high-water mark.
    pub high_water: Index,
    /// The leader's heartbeat round.
    pub round: u64,
    /// Whether the entries lead up to an uncommitted log start that frees at least [`crate::RECLAIM_RATIO_MIN`] times
    /// their bytes. A follower with a full disk still accepts such entries. Correctness does not depend on this hint.
    pub frees_space: bool,
}

/// The entries attached to a message, already verified by the shard.
#[derive(Debug)]
pub struct Entries<'a, D> {
    /// The metadata of each entry.
    pub metas: &'a [EntryMeta],
    /// The index and content of each configuration entry among the entries. Usually empty.
    pub changes: &'a [(Index, Reconfiguration)],
    /// The snapshot point that was attached instead of entries, if any.
    pub snapshot_point: Option<&'a SnapshotPoint<D>>,
}

// The derived implementations would require the same traits of `D`, although it is only borrowed.
impl<D> Copy for Entries<'_, D> {}

impl<D> Clone for Entries<'_, D> {
    fn clone(&self) -> Self {
        *self
    }
}

impl<D> Default for Entries<'_, D> {
    fn default() -> Self {
        Entries::from_metas(&[])
    }
}

impl<'a, D> Entries<'a, D> {
    /// Wraps entries that include no configuration entry.
    pub const fn from_metas(metas: &'a [EntryMeta]) -> Self {
        Entries { metas, changes: &[], snapshot_point: None }
    }

    /// Returns the content of the entry at `index`, if it is a configuration entry.
    pub(crate) fn change_at(&self, index: Index) -> Option<&'a Reconfiguration> {
        self.changes.iter().find(|(entry_index, _)| *entry_index == index).map(|(_, change)| change)
    }
}

impl Message {
    /// Whether the message counts towards a quorum at the receiver, in which case only members may send it.
    pub(crate) fn counts_towards_quorum(&self) -> bool {
        match self {
            Message::Immediate(message) => matches!(message, ImmediateMessage::PreVoteReply { .. }),
            Message::Asserting(message) => !matches!(message, AssertingMessage::Vote { .. }),
        }
    }

    /// The generation that the message refers to.
    pub fn generation(&self) -> Generation {
        match self {
            Message::Immediate(message) => match message {
                ImmediateMessage::PreVote { generation, .. }
                | ImmediateMessage::PreVoteReply { generation, .. }
                | ImmediateMessage::Elected { generation }
                | ImmediateMessage::EntriesLost { generation, .. }
                | ImmediateMessage::Heartbeat { generation, .. }
                | ImmediateMessage::SnapshotPoint { generation, .. }
                | ImmediateMessage::TransferLeadership { generation, .. }
                | ImmediateMessage::ReadIndexReply { generation, .. }
                | ImmediateMessage::TransferRejected { generation, .. } => *generation,
                ImmediateMessage::Removed { entry } => entry.generation,
                ImmediateMessage::ReadIndex { .. } => Generation::ZERO,
                ImmediateMessage::Append(append) => append.generation,
            },
            Message::Asserting(message) => message.generation(),
        }
    }
}

impl AssertingMessage {
    /// Whether `newer` makes this message redundant, if both are sent to the same peer at the same moment.
    #[inline]
    pub fn is_superseded_by(&self, newer: &AssertingMessage) -> bool {
        use AssertingMessage::{AppendRejected, AppendReply, HeartbeatReply, VoteReply};
        let is_redundant = match (self, newer) {
            (
                AppendReply { matched, round, .. },
                AppendReply { matched: newer_matched, round: newer_round, .. },
            )
            | (
                HeartbeatReply { matched, round, .. },
                HeartbeatReply { matched: newer_matched, round: newer_round, .. },
            ) => matched <= newer_matched && round <= newer_round,
            // A leader only waits for the response to its latest probe.
            (AppendRejected { round, .. }, AppendRejected { round: newer_round, .. }) => round <= newer_round,
            (VoteReply { granted, .. }, VoteReply { granted: newer_granted, .. }) => granted == newer_granted,
            _ => false,
        };
        is_redundant && self.generation() == newer.generation()
    }

    /// The generation that the message asserts.
    pub fn generation(&self) -> Generation {
        match self {
            AssertingMessage::Vote { generation, .. }
            | AssertingMessage::VoteReply { generation, .. }
            | AssertingMessage::AppendReply { generation, .. }
            | AssertingMessage::AppendRejected { generation, .. }
            | AssertingMessage::HeartbeatReply { generation, .. } => *generation,
        }
    }
}
