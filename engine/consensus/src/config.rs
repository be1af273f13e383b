//! The settings that a replica starts with.

use crate::membership::Configuration;
use core::time::Duration;
use tidelog_types::{NodeId, PartitionId};

/// The settings of one replica. Timeouts may differ between nodes, but all nodes must agree on the voters.
#[derive(Clone, Debug)]
pub struct Config {
    /// This node.
    pub node: NodeId,
    /// The partition.
    pub partition: PartitionId,
    /// The partition's initial configuration. A node that is not a voter never campaigns.
    pub configuration: Configuration,
    /// The minimum time without a leader before a campaign. The actual wait is drawn at random from 1 to 2 times this
    /// value.
    pub election_timeout: Duration,
    /// A disk counts as stalled once its oldest pending write reaches this age. At half this age, a peer's disk no
    /// longer counts as steady, which a leadership transfer requires.
    pub stall_timeout: Duration,
    /// The interval between a leader's heartbeats.
    pub heartbeat: Duration,
    /// The maximum number of append messages in flight to one peer.
    pub in_flight_messages_max: usize,
    /// The maximum bytes of entries in flight to one peer.
    pub in_flight_bytes_max: u64,
    /// The maximum number of uncommitted entries. Further proposals are rejected as busy.
    pub uncommitted_entries_max: u64,
    /// The maximum bytes of uncommitted entries.
    pub uncommitted_bytes_max: u64,
    /// The idle time, in replicated time, after which a session opened by this leader expires. Zero means never.
    pub session_expiry: Duration,
    /// The number of resources whose fencing tokens this replica retains. Beyond this number, tokens issued by the
    /// consistent core are evicted. At most [`crate::FENCES_MAX`].
    pub retained_fences_max: usize,
    /// The seed of the replica's random number generator, which determines the election jitter.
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
    pub(crate) retained_fences_max: usize,
}

impl Settings {
    pub(crate) fn from_config(config: &Config) -> Settings {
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
            retained_fences_max: config.retained_fences_max,
        }
    }
}
