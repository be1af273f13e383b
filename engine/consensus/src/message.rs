//! The messages between the replicas of a partition.
//!
//! Messages for the replica have two types, so that the compiler enforces the protocol's most important rule: [`FreeMessage`]
//! messages may be sent at once, and [`AssertingMessage`] messages only when a ticket is durable locally. [`RepairMessage`] messages
//! request and return the bytes of damaged entries. The shard handles them, because it has the bytes.
//!
//! The order of variants and fields is part of the wire format (`docs/formats/wire.md`). New variants come last.

use crate::disk::DiskState;
use crate::membership::Reconfiguration;
use crate::state::base::Base;
use tidelog_types::{EntryMeta, Generation, Index, Position, WallMs};

/// A message that may be sent at once, because it asserts nothing that is not durable already.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum FreeMessage {
    /// Asks whether the receiver would vote for the sender in `generation`. Changes no state on either side.
    PreVote {
        /// The generation that the sender would campaign in (its own plus one).
        generation: Generation,
        /// The sender's last entry.
        last: Position,
    },
    /// Answer to a pre-vote.
    PreVoteReply {
        /// The requested generation if granted, otherwise the responder's durable generation.
        generation: Generation,
        /// Whether the responder would vote for the sender.
        granted: bool,
    },
    /// Entries, from a leader; see [`Append`].
    Append(Append),
    /// Tells the receiver to restart its log after the attached base ([`Entries::base`]), because the leader no longer
    /// keeps the entries that it needs. Without a base, the receiver needs a snapshot.
    Base {
        /// The leader's generation.
        generation: Generation,
        /// Number of the leader's round.
        round: u64,
    },
    /// Tells the receiver that it has lost an entry that it had confirmed. It is no longer counted, and must exclude
    /// itself.
    Lost {
        /// The leader's generation.
        generation: Generation,
        /// The last entry that the receiver had confirmed.
        confirmed: Position,
    },
    /// The leader's heartbeat.
    Heartbeat {
        /// The leader's generation (durable since its election).
        generation: Generation,
        /// The leader's high-water mark.
        high_water: Index,
        /// The number of the leader's round, from 1 in each generation. The reply confirms this round.
        round: u64,
    },
    /// Tells the receiver that it was removed from the partition.
    Removed {
        /// A committed entry whose configuration does not include the receiver.
        by: Position,
    },
    /// Asks the leader for a read index, so that a follower can serve linearizable reads.
    ReadIndex {
        /// Identifies this run of the asking replica. A later run never has the same value.
        run_id: u64,
        /// The number of the request in that run, from 1.
        number: u64,
    },
    /// The answer to [`FreeMessage::ReadIndex`].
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
    /// Transfers leadership to the receiver, which campaigns at once. The sender remains leader until it receives the
    /// vote request that refers to this transfer.
    TransferLeadership {
        /// The leader's generation (durable since its election).
        generation: Generation,
        /// The number of the planned transfer in that generation, or 0 if the cause is a stall of the leader's disk.
        transfer: u64,
    },
    /// Refuses a planned leadership transfer: the sender does not campaign.
    TransferRefused {
        /// The generation of the request.
        generation: Generation,
        /// The number in the request.
        transfer: u64,
    },
}

/// A message that is sent only when its ticket is durable locally.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum AssertingMessage {
    /// A vote request. It is sent once the candidate's hard state is durable.
    Vote {
        /// The generation campaigned in.
        generation: Generation,
        /// The candidate's last entry.
        last: Position,
        /// Whether the previous generation's leader transferred leadership to the candidate. If so, no voter withholds
        /// its vote because of that leader.
        by_transfer: bool,
    },
    /// Answer to a vote request.
    VoteReply {
        /// The responder's generation.
        generation: Generation,
        /// Whether the responder voted for the candidate in that generation.
        granted: bool,
        /// The responder's wall clock. A leader's timestamps need a quorum's agreement.
        wall: WallMs,
    },
    /// All entries up to `matched` are durable here and are those of the leader of `generation`.
    AppendReply {
        /// The responder's generation, which equals the leader's.
        generation: Generation,
        /// Last index that is both verified to match the leader and durable.
        matched: Index,
        /// The round of the append answered.
        round: u64,
    },
    /// The append does not match the responder's log.
    AppendRefused {
        /// The responder's generation. If it is higher than the leader's, the leader is deposed.
        generation: Generation,
        /// `prev.index` of the append refused.
        prev: Index,
        /// The position to try next: the responder's last entry at or below `prev` whose generation is not above
        /// `prev.generation` (fast back-tracking by generation).
        hint: Position,
        /// The round of the refused append, or 0 if the append had a lower generation. Rounds restart in each
        /// generation, so that number would mean nothing in the responder's.
        round: u64,
        /// Whether the cause is damage: the responder's log has the preceding entries, but their bytes are damaged.
        damaged: bool,
    },
    /// Answer to a heartbeat: evidence for `round`, and a refusal if the generation is higher.
    HeartbeatReply {
        /// The responder's generation.
        generation: Generation,
        /// The round answered; 0 if the heartbeat was of a lower generation.
        round: u64,
        /// Last index that is both verified to match the leader and durable.
        matched: Index,
        /// The responder's wall clock.
        wall: WallMs,
        /// The state of the responder's disk.
        disk: DiskState,
    },
}

/// Requests for the bytes of damaged entries, and the answers. They assert nothing about leadership, need no leader,
/// and may be sent at once: index and generation determine an entry's bytes on every replica (invariant 3).
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum RepairMessage {
    /// Requests the bytes of entries that are damaged at the sender.
    Fetch {
        /// Their generation.
        generation: Generation,
        /// First index.
        first: Index,
        /// Last index.
        last: Index,
    },
    /// A consecutive range of the requested entries, with their bytes attached. If the range starts after the first
    /// requested entry, the responder cannot supply the earlier ones.
    Fetched {
        /// Their generation.
        generation: Generation,
        /// First index.
        first: Index,
        /// The number of entries.
        count: u64,
    },
    /// Requests a base. The sender has damaged entries that no peer supplied, or entries that were removed before their
    /// effects were known.
    FetchBase {
        /// The last entry that the sender has already removed. It was committed.
        removed: Index,
    },
    /// The answer to a request for a base, which is attached ([`Entries::base`]).
    Base,
    /// The responder can supply none of the requested entries.
    Missing {
        /// The generation asked for.
        generation: Generation,
        /// The first index asked for.
        first: Index,
        /// True if the responder has or had the entry, but its bytes are damaged or no longer kept. False is a denial:
        /// the entry is not in the responder's log ([`crate::Log::denies`]).
        damaged: bool,
        /// The generation in the responder's durable hard state. The responder does not help a leader of this or a
        /// lower generation to commit an entry that it has denied.
        promised: Generation,
    },
}

/// A message for the replica.
#[derive(Clone, PartialEq, Eq, Debug, serde::Serialize, serde::Deserialize)]
pub enum Message {
    /// See [`FreeMessage`].
    Free(FreeMessage),
    /// See [`AssertingMessage`].
    Asserting(AssertingMessage),
}

/// The entries after `prev`, or none for a probe. Their bytes are attached, and are the same on every replica.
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
    /// Number of the leader's round.
    pub round: u64,
    /// Whether the entries lead to an uncommitted log start that releases [`crate::GAIN`] times the bytes up to it. A
    /// follower with a full disk takes them. The protocol does not depend on this hint.
    pub frees: bool,
}

/// The entries that came with a message, verified.
#[derive(Clone, Copy, Debug, Default)]
pub struct Entries<'a> {
    /// The metadata of each entry.
    pub metas: &'a [EntryMeta],
    /// The index and content of each configuration entry among them. Few messages have any.
    pub changes: &'a [(Index, Reconfiguration)],
    /// The base that came instead of entries.
    pub base: Option<&'a Base>,
}

impl<'a> Entries<'a> {
    /// Wraps entries that include no configuration entry.
    pub const fn plain(metas: &'a [EntryMeta]) -> Entries<'a> {
        Entries { metas, changes: &[], base: None }
    }

    /// The content of the entry at `index`, if it changes the members.
    pub(crate) fn change_at(&self, index: Index) -> Option<&'a Reconfiguration> {
        self.changes.iter().find(|(at, _)| *at == index).map(|(_, change)| change)
    }
}

impl Message {
    /// Whether the message counts towards a majority at the receiver, so that only members may send it.
    pub(crate) fn is_counted(&self) -> bool {
        match self {
            Message::Free(m) => matches!(m, FreeMessage::PreVoteReply { .. }),
            Message::Asserting(m) => !matches!(m, AssertingMessage::Vote { .. }),
        }
    }

    /// The generation that the message refers to.
    pub fn generation(&self) -> Generation {
        match self {
            Message::Free(m) => match m {
                FreeMessage::PreVote { generation, .. }
                | FreeMessage::PreVoteReply { generation, .. }
                | FreeMessage::Lost { generation, .. }
                | FreeMessage::Heartbeat { generation, .. }
                | FreeMessage::Base { generation, .. }
                | FreeMessage::TransferLeadership { generation, .. }
                | FreeMessage::ReadIndexReply { generation, .. }
                | FreeMessage::TransferRefused { generation, .. } => *generation,
                FreeMessage::Removed { by } => by.generation,
                FreeMessage::ReadIndex { .. } => Generation::ZERO,
                FreeMessage::Append(a) => a.generation,
            },
            Message::Asserting(m) => m.generation(),
        }
    }
}

impl AssertingMessage {
    /// Whether `newer` makes this message redundant, if both are sent to the same peer at the same moment.
    #[inline]
    pub fn is_superseded_by(&self, newer: &AssertingMessage) -> bool {
        use AssertingMessage::{AppendRefused, AppendReply, HeartbeatReply, VoteReply};
        let older_is_less = match (self, newer) {
            (AppendReply { matched, round, .. }, AppendReply { matched: more, round: later, .. })
            | (HeartbeatReply { matched, round, .. }, HeartbeatReply { matched: more, round: later, .. }) => {
                matched <= more && round <= later
            }
            // A leader waits for the answer to its last probe only.
            (AppendRefused { round, .. }, AppendRefused { round: later, .. }) => round <= later,
            (VoteReply { granted, .. }, VoteReply { granted: again, .. }) => granted == again,
            _ => false,
        };
        older_is_less && self.generation() == newer.generation()
    }

    /// The generation that the message asserts.
    pub fn generation(&self) -> Generation {
        match self {
            AssertingMessage::Vote { generation, .. }
            | AssertingMessage::VoteReply { generation, .. }
            | AssertingMessage::AppendReply { generation, .. }
            | AssertingMessage::AppendRefused { generation, .. }
            | AssertingMessage::HeartbeatReply { generation, .. } => *generation,
        }
    }
}
