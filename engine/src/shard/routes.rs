//! The answer to clients that ask for the leaders of many partitions at once (`docs/design/clients.md`).
//!
//! The shard names the leaders of its own replicas. For its partitions without a replica on this node, it names a node
//! from the partition map. It says nothing about the partitions of other shards.

use super::Shard;
use crate::request::{Host, Routes, Way};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The time for which an answer is cached. After a fail-over all clients ask, and a new answer visits every replica.
const KEPT_FOR: Duration = Duration::from_millis(50);

/// The cached answers by their first partition, with the time at which each was made.
#[derive(Debug, Default)]
pub(super) struct Recent(BTreeMap<u64, (Monotonic, Arc<Routes>)>);

impl Shard {
    pub(super) fn routes(&mut self, around: PartitionId) -> Arc<Routes> {
        let (now, partitions, page) = (self.clock.now, self.options.partitions, Routes::WAYS_MAX as u64);
        let first = around.get().min(partitions.saturating_sub(1)) / page * page;
        if let Some((_, routes)) = self.routes.0.get(&first).filter(|(made, _)| now.since(*made) < KEPT_FOR) {
            return Arc::clone(routes);
        }
        let hosts = self.hosts();
        let place =
            |node: NodeId| u8::try_from(hosts.binary_search_by_key(&node, |host| host.node).ok()?).ok();
        let way = |partition: PartitionId| {
            let life = self.state.open().filter(|_| self.options.is_here(partition))?;
            match life.replicas.partitions.get(partition) {
                Some(local) => place(local.replica().leader()?).map(Way::Leader),
                None => place(self.holder(life, partition)?).map(Way::Replica),
            }
        };
        let covered = (first..partitions.min(first + page)).map(PartitionId);
        let ways = covered.map(|partition| way(partition).unwrap_or(Way::Unknown)).collect();
        let map_version = self.node.map.as_ref().map_or(0, |map| map.version());
        let routes = Arc::new(Routes { map_version, hosts, first: PartitionId(first), ways });
        self.routes.0.insert(first, (now, Arc::clone(&routes)));
        routes
    }

    /// The nodes that have not left the cluster, in ascending order.
    fn hosts(&self) -> Vec<Host> {
        let is_gone = |node| self.node.map.as_ref().is_some_and(|map| map.is_gone(node));
        let hosts = self.addresses.iter().filter(|(node, _)| !is_gone(*node)).map(|(node, address)| {
            let ports = match self.addresses.host(node) {
                _ if node == self.options.node => &self.node.ports[..],
                host => host.map_or(&[][..], |host| host.ports()),
            };
            let ports = ports.iter().skip(1).take(Host::PORTS_MAX).copied().collect();
            Host { node, address: address.clone(), ports }
        });
        let mut bytes = 0;
        let fits = |host: &Host| {
            bytes += host.bytes();
            bytes <= Routes::HOST_BYTES_MAX
        };
        hosts.take(Routes::HOSTS_MAX).take_while(fits).collect()
    }
}
