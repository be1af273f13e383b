//! Builds and caches the routing tables with which clients look up the leaders of many partitions at once
//! (`docs/internals/design/clients.md`).

use crate::model::address_book::AddressBook;
use crate::model::view::NodeView;
use crate::request::{Host, PartitionRoute, Routes};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// How long a response is cached. After a failover, all clients request routes at once, and building a response scans
/// every replica.
const CACHE_TTL: Duration = Duration::from_millis(50);

/// The node to which the clients of a partition are sent.
pub(crate) enum RouteTarget {
    Leader(NodeId),
    /// A node that has a replica and therefore knows the leader.
    Replica(NodeId),
}

/// The cached responses, keyed by the first partition id of their page, each with the time at which it was built.
#[derive(Debug, Default)]
pub(crate) struct RouteCache(BTreeMap<u64, (Monotonic, Arc<Routes>)>);

impl RouteCache {
    /// Returns the routes of the live partitions in the page (a fixed-size range of partition ids) that contains
    /// `requested`.
    pub(crate) fn page(
        &mut self,
        now: Monotonic,
        requested: PartitionId,
        (local_node, view, addresses): (NodeId, &NodeView, &AddressBook),
        target: impl Fn(PartitionId) -> Option<RouteTarget>,
    ) -> Arc<Routes> {
        let page_size = Routes::PARTITIONS_MAX as u64;
        let page_start =
            if requested == PartitionId::CORE { 0 } else { requested.get() / page_size * page_size };
        self.0.retain(|_, (built_at, _)| now.since(*built_at) < CACHE_TTL);
        if let Some((_, routes)) = self.0.get(&page_start) {
            return Arc::clone(routes);
        }
        let is_in_page = |id: &u64| id - page_start < page_size;
        let map_entries = view.map.iter().flat_map(|map| map.entries_from(PartitionId(page_start)));
        let live_ids: Vec<u64> = map_entries.map(|(id, _)| id.get()).take_while(is_in_page).collect();
        let hosts = hosts(local_node, view, addresses);
        let host_index =
            |node: NodeId| u8::try_from(hosts.binary_search_by_key(&node, |host| host.node).ok()?).ok();
        let route_of = |partition| match target(partition)? {
            RouteTarget::Leader(node) => host_index(node).map(PartitionRoute::Leader),
            RouteTarget::Replica(node) => host_index(node).map(PartitionRoute::Replica),
        };
        let first = live_ids.first().copied().unwrap_or(page_start);
        let mut partitions = Vec::new();
        for id in live_ids {
            // Routes are indexed by partition id, so fill the gaps that deleted partitions have left.
            partitions.resize(usize::try_from(id - first).unwrap_or(0), PartitionRoute::Unknown);
            partitions.push(route_of(PartitionId(id)).unwrap_or(PartitionRoute::Unknown));
        }
        let map_version = view.map.as_ref().map_or(0, |map| map.version());
        let routes = Arc::new(Routes { map_version, hosts, first: PartitionId(first), partitions });
        // Clients choose the requested ids, so only non-empty pages are cached, which bounds the cache.
        if !routes.partitions.is_empty() {
            self.0.insert(page_start, (now, Arc::clone(&routes)));
        }
        routes
    }
}

/// Returns the addresses of the nodes that have not left the cluster, in ascending order of node id.
fn hosts(local_node: NodeId, view: &NodeView, addresses: &AddressBook) -> Vec<Host> {
    let has_left = |node| view.map.as_ref().is_some_and(|map| map.has_left(node));
    let hosts = addresses.iter().filter(|(node, _)| !has_left(*node)).map(|(node, address)| {
        let ports = match addresses.shards(node) {
            _ if node == local_node => &view.ports[..],
            shards => shards.map_or(&[][..], |shards| shards.ports()),
        };
        // The port of shard 0 is already part of the node's address.
        let ports = ports.iter().skip(1).take(Host::PORTS_MAX).copied().collect();
        Host { node, address: address.clone(), ports }
    });
    let mut total_bytes = 0;
    let fits = |host: &Host| {
        total_bytes += host.bytes();
        total_bytes <= Routes::HOST_BYTES_MAX
    };
    hosts.take(Routes::HOSTS_MAX).take_while(fits).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, P, at};

    #[test]
    fn routes_are_cached_briefly_and_name_only_known_nodes() {
        let cluster = Cluster::new(3, &[&[1, 2, 3]]);
        let mut cache = RouteCache::default();
        let view = NodeView { map: Some(Arc::new(cluster.map().clone())), ..NodeView::default() };
        let route_at = |(ms, leader)| {
            let target = |_| Some(RouteTarget::Leader(NodeId(leader)));
            cache.page(at(ms), P, (NodeId(1), &view, cluster.nodes().addresses), target).partitions[0]
        };
        // A route holds an index into the hosts, so node 2 is `Leader(1)`. The response at 49 ms comes from the cache,
        // and node 9 has no known address.
        let routes = [(0, 2), (49, 3), (50, 3), (100, 9)].map(route_at);
        assert_eq!(
            routes,
            [
                PartitionRoute::Leader(1),
                PartitionRoute::Leader(1),
                PartitionRoute::Leader(2),
                PartitionRoute::Unknown
            ]
        );
    }
}
