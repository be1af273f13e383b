//! The data that a node and its shards exchange: the node publishes a [`NodeView`], and the shards report [`ShardEvent`].

use super::address_book::AddressBook;
use super::bootstrap::{BootstrapRecord, Hello};
use super::identity::{ExclusionReason, Identity};
use super::options::Options;
use super::space::ShardSpace;
use super::transport::AddressUpdate;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_metadata::{DiskUsage, DiskWatermark, GrantedTokens, PartitionMap};
use tidelog_types::NodeId;

/// An immutable snapshot of the node's state, for its shards.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeView {
    /// The cluster, once it is bootstrapped.
    pub(crate) bootstrapped: Option<BootstrapRecord>,
    /// The reason why the node is not serving its log or takes no part in its cluster.
    pub(crate) not_serving_reason: Option<String>,
    pub(crate) address: Option<SocketAddr>,
    /// The random value that identifies this process in its hellos.
    pub(crate) process_nonce: u64,
    /// `None` before the data directory is open.
    pub(crate) identity: Option<Identity>,
    /// The ports of the shards, once all of them are listening. Empty for a node with one shard.
    pub(crate) ports: Vec<u16>,
    /// The nodes of the cluster.
    pub(crate) addresses: Arc<AddressBook>,
    /// The number of this node's shards.
    pub(crate) shards: u32,
    /// The feature level that the node uses, which determines the records and messages that it may write.
    pub(crate) feature_level: u32,
    /// The partition map of this node's replica of the consistent core, or `None` if there is no such replica.
    pub(crate) map: Option<Arc<PartitionMap>>,
    /// The fencing tokens that the consistent core has granted, according to that replica.
    pub(crate) granted_tokens: Arc<GrantedTokens>,
    /// The disk usage, once all shards have measured their replicas.
    pub(crate) disk: Option<DiskUsage>,
}

impl NodeView {
    /// Whether a disk with `free_bytes` is so short of space that the WALs should not retain the logs of removed
    /// replicas.
    pub(crate) fn is_disk_space_low(&self, free_bytes: u64) -> bool {
        self.disk.zip(self.map.as_ref()).is_some_and(|(disk, map)| {
            let free_percent_min = 100 - DiskWatermark::Balance.percent(map.settings().disk_high_percent);
            free_bytes < disk.size_bytes / 100 * u64::from(free_percent_min)
        })
    }

    /// Whether the replicas use a larger percentage of the disk than the cluster setting `disk-high` allows.
    pub(crate) fn is_above_disk_high(&self) -> bool {
        let disk_and_map = self.disk.zip(self.map.as_ref());
        disk_and_map.is_some_and(|(disk, map)| disk.used_percent > map.settings().disk_high_percent)
    }

    /// Builds a shard's hello for its peers. `identity` must have the epoch history of the shard's own WAL.
    pub(crate) fn hello(&self, options: &Options, identity: &Identity) -> Hello {
        Hello {
            cluster_name: options.cluster_name.clone(),
            node: options.node,
            incarnation: identity.incarnation,
            process_nonce: self.process_nonce,
            shard: options.shard.get(),
            shard_count: identity.shard_count,
            ports: self.ports.clone(),
            key_hash: identity.key_hash,
            payload_bytes_max: tidelog_types::limits::PAYLOAD_BYTES_MAX as u32,
            feature_level: options.feature_level,
            feature_level_used: identity.feature_level,
            heartbeat_ms: u32::try_from(options.replication.heartbeat.as_millis()).unwrap_or(u32::MAX),
            excluded: identity.excluded.is_some(),
            joined: identity.joined,
            epoch_history: identity.epoch_history.clone(),
            bootstrapped: identity.bootstrapped.clone(),
            registration: self
                .addresses
                .registration(options.node, identity.incarnation)
                .filter(|_| self.address.is_some())
                .cloned(),
        }
    }
}

/// An event that a shard reports to its node.
#[derive(Debug)]
pub(crate) enum ShardEvent {
    /// A peer sent a hello that the transport has validated. `dialled` means that it came over an outbound connection
    /// to the peer's configured address. `admitted` means that the peer reports that the consistent core has admitted
    /// this node's data directory.
    Hello { hello: Hello, dialled: bool, admitted: bool },
    /// A peer's channel is established.
    Up(NodeId),
    /// A peer's channel is closed.
    Down(NodeId),
    /// A peer rejects this node, or this node rejects the peer, for the given reason.
    Rejected(NodeId, String),
    /// This node must be excluded, because it is missing data that it had acknowledged.
    Excluded(ExclusionReason),
    /// An operator raises the feature level, and every member that the shard knows supports it.
    RaiseFeatureLevel(u32),
    /// A shard other than 0 is listening on this address.
    Listening(Option<SocketAddr>),
    /// The reason why the WAL of a shard other than 0 is not open, or `None` if it is open.
    WalStatus(Option<String>),
    /// The transport has new information about the addresses of nodes.
    AddressUpdate(AddressUpdate),
    /// The consistent core has changed the partition map.
    Map(Arc<PartitionMap>),
    /// The consistent core has granted fencing tokens.
    TokensGranted(Arc<GrantedTokens>),
    /// A shard has measured its disk usage.
    Space(ShardSpace),
}
