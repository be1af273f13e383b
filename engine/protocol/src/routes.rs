//! Routing metadata: the nodes of a cluster and the leaders of many partitions, in one response.
//!
//! Each shard of a node listens on its own port.

use tidelog_types::{Address, NodeId, PartitionId};

/// A shard's view of where partitions are served. Routes are only hints: a node that is wrongly listed redirects the
/// client.
///
/// # Examples
/// ```
/// use tidelog_protocol::{Host, Routes, PartitionRoute};
/// use tidelog_types::{NodeId, PartitionId};
/// let host = Host { node: NodeId(2), address: "db2:7201".parse()?, ports: vec![7202] };
/// let partitions = vec![PartitionRoute::Unknown, PartitionRoute::Leader(0)];
/// let routes = Routes { map_version: 7, hosts: vec![host], first: PartitionId(0), partitions };
/// let known: Vec<_> = routes.known().collect();
/// assert_eq!(known, [(PartitionId(1), PartitionRoute::Leader(0), "db2:7202".parse()?)]);
/// # Ok::<(), tidelog_types::InvalidAddress>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Routes {
    /// The version of the node's copy of the partition map, or 0 if it has none.
    pub map_version: u64,
    /// The nodes: at most [`Self::HOSTS_MAX`], with a total encoded size of at most [`Self::HOST_BYTES_MAX`].
    pub hosts: Vec<Host>,
    /// The partition of the first element of `partitions`.
    pub first: PartitionId,
    /// The route of each partition from `first` on, at most [`Self::PARTITIONS_MAX`].
    pub partitions: Vec<PartitionRoute>,
}

/// A node and the addresses of its shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Host {
    /// The node.
    pub node: NodeId,
    /// The address of its shard 0.
    pub address: Address,
    /// The ports of its other shards, at most [`Self::PORTS_MAX`]. Partition `p` is served by shard `p` modulo the
    /// total number of shards.
    pub ports: Vec<u16>,
}

/// The node to contact for a partition, as an index into [`Routes::hosts`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum PartitionRoute {
    /// The shard knows no node for the partition.
    Unknown,
    /// This node has a replica, so it can redirect to the leader.
    Replica(u8),
    /// This node is the leader.
    Leader(u8),
}

impl Host {
    /// The maximum number of ports of a node, not counting that of shard 0.
    pub const PORTS_MAX: usize = 63;

    /// Returns the host's encoded size in a response.
    pub fn bytes(&self) -> usize {
        // The node ID, the address with its length, and the ports with their count.
        8 + 2 + self.address.to_string().len() + 1 + 2 * self.ports.len()
    }

    /// The address at which the node serves a partition.
    pub fn address(&self, partition: PartitionId) -> Address {
        // Shard 0 always serves the consistent core.
        let partition_number = if partition == PartitionId::CORE { 0 } else { partition.get() };
        let shard = usize::try_from(partition_number % (self.ports.len() as u64 + 1)).unwrap_or(0);
        let port = shard.checked_sub(1).and_then(|i| self.ports.get(i));
        self.address.with_port(port.copied().unwrap_or(self.address.port()))
    }
}

impl Routes {
    /// The maximum number of nodes in one response.
    pub const HOSTS_MAX: usize = tidelog_types::limits::NODES_MAX;
    /// The maximum total encoded size of the nodes in one response.
    pub const HOST_BYTES_MAX: usize = 15 << 10;
    /// The maximum number of partitions in one response.
    pub const PARTITIONS_MAX: usize = 16 << 10;

    /// Returns each partition with a known route, with that route and its address.
    pub fn known(&self) -> impl Iterator<Item = (PartitionId, PartitionRoute, Address)> {
        (self.first.get()..=u64::MAX).map(PartitionId).zip(&self.partitions).filter_map(
            |(partition, route)| {
                let (PartitionRoute::Replica(host) | PartitionRoute::Leader(host)) = route else {
                    return None;
                };
                Some((partition, *route, self.hosts.get(usize::from(*host))?.address(partition)))
            },
        )
    }
}
