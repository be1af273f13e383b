//! The data that a node and its shards exchange: the node publishes a [`NodeView`], and the shards report [`ShardEvent`].

use super::address_book::AddressBook;
use super::bootstrap::{BootstrapRecord, Hello};
use super::identity::{ExclusionReason, Identity};
use super::options::Options;
use super::space::ShardSpace;
use super::transport::AddressUpdate;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_metadata::{DiskMark, DiskUsage, GrantedTokens, PartitionMap};
use tidelog_types::NodeId;

/// An immutable snapshot of the node's state, for its shards.
#[derive(Clone, Debug, Default)]
pub(crate) struct NodeView {
    /// The cluster, once it is bootstrapped.
    pub(crate) bootstrapped: Option<BootstrapRecord>,
    /// Why the node does not serve its log, or takes no part in its cluster.
    pub(crate) waiting: Option<String>,
    pub(crate) address: Option<SocketAddr>,
    /// The random id of this process in hellos.
    pub(crate) process: u64,
    /// `None` before the data directory is open.
    pub(crate) identity: Option<Identity>,
    /// The ports at which the shards are reached, once all of them listen; empty for a node with one shard.
    pub(crate) ports: Vec<u16>,
    /// The nodes of the cluster.
    pub(crate) book: Arc<AddressBook>,
    pub(crate) shards: u32,
    /// The feature level that the node uses.
    pub(crate) feature_level: u32,
    /// The partition map of this node's replica of the consistent core, or `None` if there is no such replica.
    pub(crate) map: Option<Arc<PartitionMap>>,
    /// The fencing tokens that the consistent core has granted, according to that replica.
    pub(crate) granted: Arc<GrantedTokens>,
    /// The usage of the disk, once all shards have counted their replicas.
    pub(crate) disk: Option<DiskUsage>,
}

impl NodeView {
    /// Whether the WALs take so much of a disk with `free_bytes` that they should not keep the logs of removed replicas.
    pub(crate) fn is_disk_taken(&self, free_bytes: u64) -> bool {
        self.disk.zip(self.map.as_ref()).is_some_and(|(disk, map)| {
            let free_percent = 100 - DiskMark::Balance.percent(map.settings().disk_high_percent);
            free_bytes < disk.size_bytes / 100 * u64::from(free_percent)
        })
    }

    /// Whether the replicas need more of the disk than the watermark `disk-high` allows.
    pub(crate) fn is_above_disk_high(&self) -> bool {
        let known = self.disk.zip(self.map.as_ref());
        known.is_some_and(|(disk, map)| disk.used_percent > map.settings().disk_high_percent)
    }

    /// Builds a shard's hello. `identity` must have the openings of the shard's own WAL.
    pub(crate) fn hello(&self, options: &Options, identity: &Identity) -> Hello {
        Hello {
            cluster_name: options.cluster_name.clone(),
            node: options.node,
            incarnation: identity.incarnation,
            process: self.process,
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
            openings: identity.openings.clone(),
            bootstrapped: identity.bootstrapped.clone(),
            statement: self
                .book
                .statement(options.node, identity.incarnation)
                .filter(|_| self.address.is_some())
                .cloned(),
        }
    }
}

/// An event that a shard reports to its node.
#[derive(Debug)]
pub(crate) enum ShardEvent {
    /// A peer sent a hello that the transport has checked. `dialled` means that it came over a connection that this
    /// node made to the peer's configured address. `admitted` means that the peer reports that the consistent core has
    /// admitted this node's data directory.
    Hello { hello: Hello, dialled: bool, admitted: bool },
    /// A peer's channel is established.
    Up(NodeId),
    /// A peer's channel is closed.
    Down(NodeId),
    /// A peer refuses this node, or this node refuses the peer, for the given reason.
    Refused(NodeId, String),
    /// This node must be excluded, because it lacks what it had confirmed.
    Excluded(ExclusionReason),
    /// An operator raises the feature level, and every member that the shard knows supports it.
    Raise(u32),
    /// A shard other than 0 listens at this address.
    Listens(Option<SocketAddr>),
    /// The reason why the WAL of a shard other than 0 is not open, or `None` if it is open.
    Log(Option<String>),
    /// The transport has learned about the addresses of nodes.
    Learned(AddressUpdate),
    /// The consistent core has changed the partition map.
    Map(Arc<PartitionMap>),
    /// The consistent core has granted fencing tokens.
    Granted(Arc<GrantedTokens>),
    /// A shard has counted its part of the disk.
    Space(ShardSpace),
}
