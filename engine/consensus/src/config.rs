//! The settings that a replica starts with.

use crate::membership::Configuration;
use core::time::Duration;
use tidelog_types::{NodeId, PartitionId};

/// Settings of one replica. Times may differ per node; the voters must agree.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The partition.
    pub partition: PartitionId,
    /// The configuration that the partition was formed with. A node that is no voter of it never campaigns.
    pub configuration: Configuration,
    /// Shortest time without a leader before a campaign; the actual time is drawn from [1, 2) of it.
    pub election_timeout: Duration,
    /// Age of the oldest write from which on a disk counts as stalled. A peer's disk whose oldest write has
    /// half of this age is not steady.
    pub stall_timeout: Duration,
    /// Time between heartbeats of a leader.
    pub heartbeat: Duration,
    /// Most append messages in flight to one peer.
    pub in_flight_messages_max: usize,
    /// Most bytes of entries in flight to one peer.
    pub in_flight_bytes_max: u64,
    /// Most entries proposed and not yet committed; above it proposals are refused as busy.
    pub uncommitted_entries_max: u64,
    /// Most bytes of the same.
    pub uncommitted_bytes_max: u64,
    /// A session that this replica opens as a leader expires when it was not used for this long, by
    /// replicated time. Zero: never.
    pub session_expiry: Duration,
    /// Resources whose tokens this replica remembers. If there are more, it forgets tokens of the consistent core's. At most
    /// [`crate::FENCES_MAX`].
    pub fences_kept: usize,
    /// Seed of the replica's own randomness (election jitter only).
    pub seed: u64,
}

/// The part of a [`Config`] that all replicas of a shard have in common.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    pub(crate) node: NodeId,
    pub(crate) election_timeout: Duration,
    pub(crate) stall_timeout: Duration,
    pub(crate) heartbeat: Duration,
    pub(crate) in_flight_messages_max: usize,
    pub(crate) in_flight_bytes_max: u64,
    pub(crate) uncommitted_entries_max: u64,
    pub(crate) uncommitted_bytes_max: u64,
    pub(crate) session_expiry: Duration,
    pub(crate) fences_kept: usize,
}

impl Settings {
    pub(crate) fn of(config: &Config) -> Settings {
        Settings {
            node: config.node,
            election_timeout: config.election_timeout,
            stall_timeout: config.stall_timeout,
            heartbeat: config.heartbeat,
            in_flight_messages_max: config.in_flight_messages_max,
            in_flight_bytes_max: config.in_flight_bytes_max,
            uncommitted_entries_max: config.uncommitted_entries_max,
            uncommitted_bytes_max: config.uncommitted_bytes_max,
            session_expiry: config.session_expiry,
            fences_kept: config.fences_kept,
        }
    }
}
