//! Facts about a replica's surroundings, which only its shard can know.

use crate::disk::DiskState;

/// The surroundings of a replica, as its shard reported them last. A change has no effect of its own; the replica reads
/// the fields when it handles its next input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Environment {
    /// The state of the WAL's disk. If it has changed, set it before a message or a tick.
    pub disk: DiskState,
    /// The number of the next shard heartbeat, which is sent after all current input. Set it before reads, and before
    /// messages to a leader.
    pub next_shard_heartbeat: u64,
    /// Whether the partition belongs to a log, whose settings precede its records. The consistent core has none.
    pub expects_settings: bool,
    /// Whether the partition has a state machine on this node, which needs every entry or a snapshot.
    pub has_state_machine: bool,
    /// Whether that state machine is behind the log's base, and waits for a peer's snapshot. The replica does not stand
    /// for election meanwhile.
    pub lacks_state: bool,
    /// Whether the partition feeds a state machine, but not on this node. That state may need every entry which this log
    /// keeps, so no base leaves one out.
    pub is_plain: bool,
    /// Whether the client that opens a session must leave half of the table to others. Set it before such a proposal.
    pub shares_sessions: bool,
}
