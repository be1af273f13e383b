//! The state of the disk under a WAL. The shard measures it, and heartbeats report it to other nodes.

/// The health of a disk.
#[derive(
    Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Debug, Default, serde::Serialize, serde::Deserialize,
)]
pub enum DiskHealth {
    /// The disk keeps up with its writes.
    #[default]
    Steady,
    /// The disk stalled recently, so other nodes are preferred as leaders.
    Deprioritized,
    /// The disk is full, or its node is drained, so the node gives up its leaderships.
    Yielding,
    /// The oldest write has been pending for the stall timeout or longer.
    Stalled,
}

/// The state of a WAL's disk, as measured by its shard.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default, serde::Serialize, serde::Deserialize)]
pub struct DiskState {
    /// Age of the oldest write that is not durable, in milliseconds.
    pub oldest_write_age_ms: u64,
    /// The disk's health.
    pub health: DiskHealth,
}
