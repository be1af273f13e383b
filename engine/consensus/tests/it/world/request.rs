//! The packets in flight, and client requests with their outcomes.

use super::disk::StoredEntry;
use tidelog_consensus::{Message, Proposal, Rejection, RepairMessage, SnapshotPoint};
use tidelog_types::{Fence, Generation, Index, Position, SessionRef};

/// A message between nodes.
#[derive(Clone, Debug)]
pub enum Body {
    /// A message for the replica.
    Raft(Message),
    /// A message for the shard, which has the bytes of the entries.
    Repair(RepairMessage),
}

impl From<Message> for Body {
    fn from(message: Message) -> Body {
        Body::Raft(message)
    }
}

/// A message in flight from node `from` to node `to`.
#[derive(Clone, Debug)]
pub struct Packet {
    pub from: u64,
    pub to: u64,
    /// The entries that added the sending replica (`.0`) and the receiving replica (`.1`). They tell apart successive
    /// replicas on one node ([`tidelog_consensus::Member::added_at`]).
    pub added_at: (Position, Position),
    pub message: Body,
    pub entries: Vec<StoredEntry>,
    pub snapshot_point: Option<SnapshotPoint>,
}

/// The outcome of a client's request.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Waiting,
    Acked(Index),
    /// The leader crashed or was deposed before it responded, so the request may or may not be committed.
    Unknown,
    Rejected(Rejection),
}

/// A rejection that is based on the contents of the log. It reaches the client only after the leader has confirmed that
/// this part of the log is committed, because a later leader could otherwise decide differently.
#[derive(Clone, Debug)]
pub struct PendingRejection {
    /// The name of the request.
    pub name: String,
    pub payload: String,
    pub proposal: Proposal,
    pub session: Option<SessionRef>,
    pub fence: Option<Fence>,
    pub reason: Rejection,
    /// The leader's last entry when the request arrived.
    pub last_index: Index,
}

/// A request that waits at a leader for its entry to commit.
#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) index: Index,
    pub(super) generation: Generation,
    pub(super) request: String,
}
