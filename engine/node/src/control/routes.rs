//! The answer to clients that ask for the leaders of many partitions at once (`docs/design/clients.md`).

use crate::model::address_book::AddressBook;
use crate::model::view::NodeView;
use crate::request::{Host, PartitionRoute, Routes};
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The time for which an answer is cached. After a fail-over all clients ask, and a new answer visits every replica.
const KEPT_FOR: Duration = Duration::from_millis(50);

/// The node to which the clients of a partition are sent.
pub(crate) enum RouteTarget {
    Leader(NodeId),
    /// A node that has a replica, and knows the leader.
    Replica(NodeId),
}

/// The cached answers by the first id of their page, with the time at which each was made.
#[derive(Debug, Default)]
pub(crate) struct RouteCache(BTreeMap<u64, (Monotonic, Arc<Routes>)>);

impl RouteCache {
    /// Returns the routes of the live partitions in the page that contains `around`.
    pub(crate) fn page(
        &mut self,
        now: Monotonic,
        around: PartitionId,
        (own, node, book): (NodeId, &NodeView, &AddressBook),
        target: impl Fn(PartitionId) -> Option<RouteTarget>,
    ) -> Arc<Routes> {
        let page = Routes::WAYS_MAX as u64;
        let start = if around == PartitionId::CORE { 0 } else { around.get() / page * page };
        self.0.retain(|_, (made, _)| now.since(*made) < KEPT_FOR);
        if let Some((_, routes)) = self.0.get(&start) {
            return Arc::clone(routes);
        }
        let is_in_page = |id: &u64| id - start < page;
        let listed = node.map.iter().flat_map(|map| map.from(PartitionId(start)));
        let live: Vec<u64> = listed.map(|(id, _)| id.get()).take_while(is_in_page).collect();
        let hosts = hosts(own, node, book);
        let place =
            |node: NodeId| u8::try_from(hosts.binary_search_by_key(&node, |host| host.node).ok()?).ok();
        let way = |partition| match target(partition)? {
            RouteTarget::Leader(node) => place(node).map(PartitionRoute::Leader),
            RouteTarget::Replica(node) => place(node).map(PartitionRoute::Replica),
        };
        let (first, mut ways) = (live.first().copied().unwrap_or(start), Vec::new());
        for id in live {
            ways.resize(usize::try_from(id - first).unwrap_or(0), PartitionRoute::Unknown);
            ways.push(way(PartitionId(id)).unwrap_or(PartitionRoute::Unknown));
        }
        let map_version = node.map.as_ref().map_or(0, |map| map.version());
        let routes = Arc::new(Routes { map_version, hosts, first: PartitionId(first), ways });
        // Clients choose the ids, so only pages with partitions are kept.
        if !routes.ways.is_empty() {
            self.0.insert(start, (now, Arc::clone(&routes)));
        }
        routes
    }
}

/// The nodes that have not left the cluster, in ascending order.
fn hosts(own: NodeId, view: &NodeView, book: &AddressBook) -> Vec<Host> {
    let is_gone = |node| view.map.as_ref().is_some_and(|map| map.is_gone(node));
    let hosts = book.iter().filter(|(node, _)| !is_gone(*node)).map(|(node, address)| {
        let ports = match book.host(node) {
            _ if node == own => &view.ports[..],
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

#[cfg(test)]
mod tests {
    use super::*;
    use crate::control::fixtures::{Cluster, P, at};

    #[test]
    fn an_answer_is_kept_for_a_moment_and_names_only_known_nodes() {
        let (cluster, mut cache) = (Cluster::new(3, &[&[1, 2, 3]]), RouteCache::default());
        let view = NodeView { map: Some(Arc::new(cluster.map().clone())), ..NodeView::default() };
        let way = |(ms, leader)| {
            let target = |_| Some(RouteTarget::Leader(NodeId(leader)));
            cache.page(at(ms), P, (NodeId(1), &view, cluster.nodes().book), target).ways[0]
        };
        let ways = [(0, 2), (49, 3), (50, 3), (100, 9)].map(way);
        assert_eq!(
            ways,
            [
                PartitionRoute::Leader(1),
                PartitionRoute::Leader(1),
                PartitionRoute::Leader(2),
                PartitionRoute::Unknown
            ]
        );
    }
}
