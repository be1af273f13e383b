//! The values that a replica and the shard's snapshots (`crate::snapshot`) pass to each other.

use crate::model::state_machine::{SnapshotView, StateMachine};
use crate::model::transport::SnapshotMessage;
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
    /// The state machine returned an error.
    Failed(String),
}

/// The input of a snapshot.
pub(crate) struct Begun {
    /// The last entry covered.
    pub(crate) covered: Position,
    /// The protocol's state of the log up to `covered`.
    pub(crate) base: Vec<u8>,
    /// The state machine's view.
    pub(crate) view: SnapshotView,
}

/// A state machine, and the snapshot to restore it from.
pub(crate) struct Restore {
    pub(crate) partition: PartitionId,
    pub(crate) covered: Position,
    pub(crate) machine: Box<dyn StateMachine>,
}

/// A peer's message about a snapshot, for the shard.
#[derive(Debug)]
pub(crate) struct Heard {
    pub(crate) partition: PartitionId,
    pub(crate) from: Member,
    pub(crate) message: SnapshotMessage,
    pub(crate) bytes: Bytes,
}
