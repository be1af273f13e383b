//! Route discovery: a single response tells the client the nodes of the cluster and the leaders of many partitions
//! (`docs/internals/design/clients.md`).
//!
//! A *route* holds the address of a partition's leader, and a redirect corrects the route of one partition. After a few
//! redirects, the client requests all routes from the shard that sent them. (A shard is one thread of a node, with its
//! own address.) No other request waits for that response.
//!
//! A client that is never redirected also refreshes its routes periodically, because all nodes that it knows may be
//! replaced over time.

use super::{Dispatcher, RequestLocation};
use crate::route::AddressId;
use crate::route::{AddressState, RouteKey};
use core::time::Duration;
use std::num::NonZeroU64;
use tidelog_connection::SlabKey;
use tidelog_protocol::{PartitionRoute, Read, Request, Routes};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{FixedSet, Monotonic, NodeId, PartitionId};

/// The number of redirects from one shard after which the client requests its routes.
const REDIRECTS_BEFORE_REFRESH: u32 = 4;
/// The shortest interval between two requests for routes to one shard.
const ROUTES_REQUEST_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The interval at which a client that is receiving responses refreshes its routes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// The timeout of a request for routes.
const ROUTES_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);
/// How long a version of the partition map (the assignment of partitions to nodes) takes precedence over lower
/// versions. The time is bounded because the version may go down when the cluster's metadata is recovered from a lost
/// quorum.
const MAP_VERSION_TTL: Duration = Duration::from_secs(10);
/// The maximum number of addresses that the client tries when it knows no leader.
const ADDRESSES_MAX: usize = 64;

/// No route is dropped while there are fewer than this many.
pub(super) const ROUTES_MIN: usize = 4096;
/// The minimum time for which an unused route is retained.
const UNUSED_ROUTE_TTL: Duration = Duration::from_secs(30);

/// Whether a partition can exist in a cluster that was bootstrapped with `bootstrap_count` partitions. The IDs of
/// partitions that are created later begin at `PARTITIONS_MAX`.
pub(super) fn may_exist(bootstrap_count: Option<NonZeroU64>, partition: PartitionId) -> bool {
    bootstrap_count.is_none_or(|count| partition.0 < count.get() || partition.0 >= PARTITIONS_MAX)
}

/// Statistics of a client's routing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct RoutingStats {
    /// The version of the partition map that the routes are based on, or 0 before the client has requested routes.
    pub map_version: u64,
    /// The number of responses that redirected a request to another node or shard.
    pub redirects: u64,
}

impl Dispatcher {
    /// Returns the routing statistics so far.
    pub fn routing(&self) -> RoutingStats {
        let (map_version, _) = self.map_version;
        RoutingStats { map_version, redirects: self.redirects }
    }

    /// Counts a redirect from the shard at the other end of `connection`, and requests its routes after several
    /// redirects.
    pub(super) fn on_redirect(&mut self, connection: SlabKey, route: RouteKey, now: Monotonic) {
        self.redirects += 1;
        let Some(address) = self.connections.get(connection).map(|connection| connection.address) else {
            return;
        };
        let state = self.address_states.entry(address).or_default();
        state.redirects = state.redirects.saturating_add(1);
        if state.redirects >= REDIRECTS_BEFORE_REFRESH {
            self.request_routes(connection, route, now);
        }
    }

    /// Refreshes the routes, if a refresh is due, after the shard at the other end of `connection` has responded to a
    /// request.
    pub(super) fn refresh_routes_if_due(&mut self, connection: SlabKey, route: RouteKey, now: Monotonic) {
        if now >= *self.refresh_at.get_or_insert_with(|| now.after(REFRESH_INTERVAL)) {
            self.request_routes(connection, route, now);
        }
    }

    /// Requests the cluster's nodes, and the routes of a range of partitions that includes the partition of `route`,
    /// from the shard at the other end of `connection`.
    pub(super) fn request_routes(&mut self, connection: SlabKey, route: RouteKey, now: Monotonic) {
        let Some(connection) = self.connections.get(connection) else { return };
        let RouteKey::Leader(around) = route else { return };
        let (shard_route, lane, state) = (
            RouteKey::Address(connection.address),
            connection.lane,
            self.address_states.entry(connection.address).or_default(),
        );
        if now >= state.next_routes_request_at {
            (state.redirects, state.next_routes_request_at) = (0, now.after(ROUTES_REQUEST_INTERVAL_MIN));
            self.refresh_at = Some(now.after(REFRESH_INTERVAL));
            self.submit_internal(
                shard_route,
                lane,
                Request::Read(Read::Routes { around }),
                now.after(ROUTES_REQUEST_TIMEOUT),
            );
        }
    }

    /// Applies the routes that the shard at `sender` has sent.
    pub(super) fn apply_routes(&mut self, routes: &Routes, sender: AddressId, now: Monotonic) {
        let (known_version, received_at) = self.map_version;
        let is_newest = routes.map_version >= known_version || now.since(received_at) >= MAP_VERSION_TTL;
        if is_newest {
            self.map_version = (routes.map_version, now);
            for host in &routes.hosts {
                let address = self.address_table.resolve_wildcard(host.address.clone(), sender);
                self.learn_node(host.node, address);
            }
        }
        // A route with requests in flight is not changed, because later requests would overtake them.
        let dispatched =
            self.requests.iter().filter(|(_, pending)| pending.location != RequestLocation::Waiting);
        let routes_in_use: FixedSet<RouteKey> = dispatched.map(|(_, pending)| pending.route).collect();
        let bootstrap_count = self.bootstrap_partitions;
        for (partition, partition_route, address) in
            routes.known().filter(|(partition, ..)| may_exist(bootstrap_count, *partition))
        {
            let (key, address) =
                (RouteKey::Leader(partition), self.address_table.resolve_wildcard(address, sender));
            if let PartitionRoute::Replica(host) | PartitionRoute::Leader(host) = partition_route {
                self.expect_node(address, routes.hosts[usize::from(host)].node);
            }
            let is_unreachable = |address: &AddressId| {
                self.address_states.get(address).is_some_and(AddressState::is_unreachable)
            };
            if routes_in_use.contains(&key) || is_unreachable(&address) {
                continue;
            }
            let route = self.routes.entry(key).or_default();
            route.used_at = now;
            // A hint that only names a replica, or that comes from an older map, does not replace a reachable leader
            // other than the sender.
            let needs_leader = route.leader.is_none_or(|leader| leader == sender || is_unreachable(&leader));
            if needs_leader || is_newest && matches!(partition_route, PartitionRoute::Leader(_)) {
                route.leader = Some(address);
            }
        }
        if self.routes.len() >= self.routes_max {
            self.drop_unused_routes(now);
        }
    }

    /// Drops the routes that no request has used for a while, because their logs may have been deleted. A dropped route
    /// only costs one redirect. If more routes remain than partitions can exist, all routes without a request are
    /// dropped.
    pub(super) fn drop_unused_routes(&mut self, now: Monotonic) {
        let routes_in_use: FixedSet<RouteKey> =
            self.requests.iter().map(|(_, pending)| pending.route).collect();
        self.routes
            .retain(|key, route| routes_in_use.contains(key) || now.since(route.used_at) < UNUSED_ROUTE_TTL);
        if self.routes.len() as u64 > PARTITIONS_MAX + ROUTES_MIN as u64 {
            self.routes.retain(|key, _| routes_in_use.contains(key));
        }
        self.routes_max = self.routes.len() + ROUTES_MIN.max(self.routes.len() / 2);
        self.routes.shrink_to(self.routes_max);
    }

    /// Records a node's address, as reported by another node. A known address is not replaced as long as it works.
    pub(super) fn learn_node(&mut self, node: NodeId, address: AddressId) {
        self.expect_node(address, node);
        let is_unreachable =
            |address: &AddressId| self.address_states.get(address).is_some_and(AddressState::is_unreachable);
        // Seeds, the addresses that the client was configured with, are never evicted from `addresses`.
        let is_seed = |address: &AddressId| self.options.addresses.contains(&self.address_table[*address]);
        let node_address = self.nodes.entry(node).or_insert(address);
        if is_unreachable(node_address) && !is_unreachable(&address) {
            *node_address = address;
        }
        if self.addresses.contains(node_address) {
            return;
        }
        if self.addresses.len() < ADDRESSES_MAX {
            self.addresses.push(*node_address);
        } else if let Some(evicted) =
            self.addresses.iter_mut().find(|evicted| is_unreachable(evicted) && !is_seed(evicted))
        {
            *evicted = *node_address;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::ClientOptions;
    use tidelog_protocol::Host;

    #[test]
    fn route_table_stays_bounded_under_partition_churn() {
        let address: tidelog_types::Address = "127.0.0.1:7101".parse().unwrap();
        // Each update reports 1,024 new partitions. With long pauses the old routes expire, and without pauses only the
        // limit on the number of partitions bounds the table.
        for (pause, routes_max) in
            [(UNUSED_ROUTE_TTL, 2 * ROUTES_MIN), (Duration::ZERO, 2 * PARTITIONS_MAX as usize)]
        {
            let mut client = Dispatcher::new(ClientOptions::at(vec![address.clone()]));
            client.bootstrap_partitions = NonZeroU64::new(1);
            let (sender, mut now) = (client.addresses[0], Monotonic(0));
            for update in 0..150 {
                let hosts = vec![Host { node: NodeId(1), address: address.clone(), ports: Vec::new() }];
                // The high bit keeps these IDs out of the range of the partitions created at bootstrap.
                let first = PartitionId(1 << 48 | update << 10);
                client.apply_routes(
                    &Routes {
                        map_version: update,
                        hosts,
                        first,
                        partitions: vec![PartitionRoute::Leader(0); 1024],
                    },
                    sender,
                    now,
                );
                assert!(client.routes.len() <= routes_max);
                now = now.after(pause);
            }
        }
    }
}
