//! Packets in flight, and clients' requests with their outcomes.

use super::disk::Stored;
use tidelog_consensus::{Base, Message, Refused, RepairMessage};
use tidelog_types::{Fence, Generation, Index, Position, SessionRef};

/// A message between nodes.
#[derive(Clone, Debug)]
pub enum Body {
    /// To the replica.
    Raft(Message),
    /// To the shard, which has the entries' bytes.
    Repair(RepairMessage),
}

impl From<Message> for Body {
    fn from(message: Message) -> Body {
        Body::Raft(message)
    }
}

/// A message on its way.
#[derive(Clone, Debug)]
pub struct Packet {
    pub from: u64,
    pub to: u64,
    /// The entries that added the two replicas ([`tidelog_consensus::Member::added`]).
    pub numbers: (Position, Position),
    pub message: Body,
    pub entries: Vec<Stored>,
    pub base: Option<Base>,
}

/// How a client's request ended.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Outcome {
    Waiting,
    Acked(Index),
    Unknown,
    Refused(Refused),
}

/// A refusal of a request, on its way to the client.
#[derive(Clone, Debug)]
pub struct Refusal {
    pub name: String,
    pub payload: String,
    pub session: Option<SessionRef>,
    pub fence: Option<Fence>,
    pub refused: Refused,
    /// The leader's last entry when the request arrived.
    pub end: Index,
}

/// A request that waits at a leader for its entry.
#[derive(Clone, Debug)]
pub(super) struct Waiter {
    pub(super) at: Index,
    pub(super) generation: Generation,
    pub(super) request: String,
}
