//! The settings that a replica starts with.

use crate::raft::{Configuration, Settings};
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
    /// The idle time after which a client session opened by this leader expires, measured by the timestamps of the
    /// log's entries. Zero means never.
    pub session_expiry: Duration,
    /// The number of resources whose fencing tokens this replica retains. Beyond this number, tokens issued by the
    /// consistent core are evicted. At most [`crate::FENCES_MAX`].
    pub retained_fences_max: usize,
    /// The seed of the replica's random number generator, which determines the election jitter.
    pub seed: u64,
}

impl Config {
    /// Returns the part of the settings that Raft needs.
    pub(super) fn raft_settings(&self) -> Settings {
        Settings {
            node: self.node,
            election_timeout: self.election_timeout,
            stall_timeout: self.stall_timeout,
            heartbeat: self.heartbeat,
            in_flight_messages_max: self.in_flight_messages_max,
            in_flight_bytes_max: self.in_flight_bytes_max,
            uncommitted_entries_max: self.uncommitted_entries_max,
            uncommitted_bytes_max: self.uncommitted_bytes_max,
        }
    }
}
