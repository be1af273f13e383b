//! The timeouts and limits of Raft, which all replicas on one node normally have in common.

use core::time::Duration;
use tidelog_types::NodeId;

/// The settings of a [`crate::raft::Raft`]. They may differ between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
pub(crate) struct Settings {
    /// This node.
    pub(crate) node: NodeId,
    /// The minimum time without a leader before a campaign. The actual wait is drawn at random from 1 to 2 times this
    /// value.
    pub(crate) election_timeout: Duration,
    /// A disk counts as stalled once its oldest pending write reaches this age. At half this age, a peer's disk no
    /// longer counts as healthy, so that peer cannot be the target of a leadership transfer.
    pub(crate) stall_timeout: Duration,
    /// The interval between a leader's heartbeats.
    pub(crate) heartbeat: Duration,
    /// The maximum number of append messages in flight to one peer.
    pub(crate) in_flight_messages_max: usize,
    /// The maximum bytes of entries in flight to one peer.
    pub(crate) in_flight_bytes_max: u64,
    /// The maximum number of uncommitted entries. Further proposals are rejected as busy.
    pub(crate) uncommitted_entries_max: u64,
    /// The maximum bytes of uncommitted entries.
    pub(crate) uncommitted_bytes_max: u64,
}
