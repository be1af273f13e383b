//! Routes: the nodes of a cluster and the leaders of many partitions, in one answer.

use std::net::{IpAddr, SocketAddr};
use tidelog_types::{NodeId, PartitionId};

/// A shard's knowledge of where partitions are served. All of it is a hint: a node that is named wrongly redirects.
///
/// # Examples
/// ```
/// use tidelog_protocol::{Host, Routes, Way};
/// use tidelog_types::{NodeId, PartitionId};
/// let host = Host { node: NodeId(2), ip: [127, 0, 0, 1].into(), ports: vec![7201, 7202] };
/// let ways = vec![Way::Unknown, Way::Leader(0)];
/// let routes = Routes { map_version: 7, hosts: vec![host], first: PartitionId(0), ways };
/// let known: Vec<_> = routes.known().collect();
/// assert_eq!(known, [(PartitionId(1), Way::Leader(0), "127.0.0.1:7202".parse()?)]);
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Routes {
    /// The version of the node's copy of the partition map; 0: it has none.
    pub map_version: u64,
    /// The nodes, at most [`Self::HOSTS_MAX`].
    pub hosts: Vec<Host>,
    /// The partition that the first way leads to.
    pub first: PartitionId,
    /// The way to each partition from there on, at most [`Self::WAYS_MAX`].
    pub ways: Vec<Way>,
}

/// A node and the addresses of its shards.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct Host {
    /// The node.
    pub node: NodeId,
    /// Its address.
    pub ip: IpAddr,
    /// One to [`Self::PORTS_MAX`] ports. Partition p is served at the one with the place p modulo their number.
    pub ports: Vec<u16>,
}

/// The node to ask for a partition, by its place in [`Routes::hosts`].
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Way {
    /// The shard knows none.
    Unknown,
    /// This node has a replica, so it can name the leader.
    Replica(u8),
    /// This node leads.
    Leader(u8),
}

impl Host {
    /// Most ports of a node.
    pub const PORTS_MAX: usize = 64;

    /// The address at which the node serves a partition.
    pub fn address(&self, partition: PartitionId) -> Option<SocketAddr> {
        let number = if partition == PartitionId::CORE { 0 } else { partition.get() };
        let place = number.checked_rem(self.ports.len() as u64)?;
        Some(SocketAddr::new(self.ip, *self.ports.get(usize::try_from(place).ok()?)?))
    }
}

impl Routes {
    /// Most nodes in one answer.
    pub const HOSTS_MAX: usize = 100;
    /// Most partitions in one answer.
    pub const WAYS_MAX: usize = 16 << 10;

    /// Each partition to which a way is known, with the address that the way leads to.
    pub fn known(&self) -> impl Iterator<Item = (PartitionId, Way, SocketAddr)> {
        (self.first.get()..=u64::MAX).map(PartitionId).zip(&self.ways).filter_map(|(partition, way)| {
            let (Way::Replica(host) | Way::Leader(host)) = way else { return None };
            Some((partition, *way, self.hosts.get(usize::from(*host))?.address(partition)?))
        })
    }
}
