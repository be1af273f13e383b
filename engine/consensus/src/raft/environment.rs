//! Facts about a replica's environment that only its shard can know.

use crate::raft::disk::DiskState;
use crate::raft::fitness::Fitness;

/// The environment of a replica, as last reported by its shard. Changing a field has no immediate effect; the replica
/// reads the fields when it handles its next input.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub struct Environment {
    /// The state of the WAL's disk. If it has changed, set it before a message or a tick.
    pub disk: DiskState,
    /// The sequence number of the next shard heartbeat, which is sent after all current input. Set it before reads, and
    /// before passing messages to a leader.
    pub next_shard_heartbeat: u64,
    /// Whether the shard has no channel to a node that other nodes reach. Set it before a tick.
    pub has_cut_link: bool,
    /// Whether the partition has a state machine on this node, which needs every entry or a snapshot.
    pub has_state_machine: bool,
    /// The replica's fitness to lead, as far as that state machine determines it. Set it before a tick.
    pub machine_fitness: Fitness,
    /// Whether that state machine lags behind the log's snapshot point and is waiting for a peer's snapshot. The
    /// replica does not campaign meanwhile.
    pub missing_state: bool,
    /// Whether the partition feeds a state machine on other nodes, but not on this one. Those state machines may need
    /// every entry that this log retains, so a snapshot point from this replica never skips one.
    pub is_log_only: bool,
    /// Whether the partition is tiered, and this node cannot use the cluster's bucket. Set it before a tick.
    pub is_missing_bucket: bool,
}
