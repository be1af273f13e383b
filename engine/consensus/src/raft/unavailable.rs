//! The reasons why Raft cannot take a request now.

use tidelog_types::NodeId;

/// Raft cannot take a request now. Nothing was changed, so the caller may retry it, here or at the leader.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Unavailable {
    /// This replica is not the leader.
    NotLeader {
        /// The leader, if it is known here.
        hint: Option<NodeId>,
    },
    /// Too many entries are uncommitted, or too many reads are waiting.
    Busy,
    /// A leadership transfer is in progress. The new leader will take requests shortly.
    Transferring,
}
