//! The values that a replica and the shard's snapshots (`crate::snapshot`) pass to each other.

use super::machine::Captured;
use crate::model::transport::SnapshotMessage;
use crate::services::{Lane, Task};
use bytes::Bytes;
use tidelog_consensus::Member;
use tidelog_types::{PartitionId, Position};

/// A partition's answer to a request to begin a snapshot.
pub(crate) enum Beginning {
    /// The snapshot has begun, from this input.
    From(Begun),
    /// Nothing was applied since the snapshot that covers this position.
    Same(Position),
    /// The snapshot cannot begin right now.
    Later,
    /// The partition has no state machine.
    Never,
    /// The state machine applies nothing, for this reason.
    Failed(String),
}

/// The input of a snapshot.
pub(crate) struct Begun {
    /// The last entry covered.
    pub(crate) covered: Position,
    /// The protocol's state of the log up to `covered`.
    pub(crate) base: Vec<u8>,
    /// The state machine's part.
    pub(crate) state: Task<Captured>,
    /// The lane in which that part may be read.
    pub(crate) lane: Lane,
}

/// A partition's answer to a peer that asks for a snapshot.
pub(crate) enum Offer {
    /// The node's file that covers this position.
    File(Position),
    /// A snapshot that the state machine makes for this peer.
    Stream,
    /// Nothing, until the node has taken a new snapshot.
    Nothing,
}

/// A peer's message about a snapshot, for the shard.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) partition: PartitionId,
    pub(crate) from: Member,
    pub(crate) message: SnapshotMessage,
    pub(crate) bytes: Bytes,
}
