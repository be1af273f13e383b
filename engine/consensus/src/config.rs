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
    /// The partition's initial configuration. A node that is not a voter never campaigns.
    pub configuration: Configuration,
    /// Shortest time without a leader before a campaign; the actual time is drawn from [1, 2) of it.
    pub election_timeout: Duration,
    /// A disk counts as stalled once its oldest pending write has this age. At half this age, a peer's disk no longer
    /// counts as steady.
    pub stall_timeout: Duration,
    /// Time between heartbeats of a leader.
    pub heartbeat: Duration,
    /// Most append messages in flight to one peer.
    pub in_flight_messages_max: usize,
    /// Most bytes of entries in flight to one peer.
    pub in_flight_bytes_max: u64,
    /// Most entries proposed and not yet committed; above it proposals are refused as busy.
    pub uncommitted_entries_max: u64,
    /// Most bytes proposed and not yet committed.
    pub uncommitted_bytes_max: u64,
    /// The idle time, in replicated time, after which a session opened by this leader expires. Zero means never.
    pub session_expiry: Duration,
    /// The number of resources whose fencing tokens this replica keeps. Beyond it, tokens issued by the consistent core
    /// are evicted. At most [`crate::FENCES_MAX`].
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
