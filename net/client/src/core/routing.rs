//! Route discovery: a single response tells the client the nodes of the cluster and the leaders of many partitions
//! (`docs/design/clients.md`).
//!
//! A redirect corrects the route of one partition. After a few redirects, the client requests all routes from the shard
//! that sent them. No other request waits for that response.
//!
//! A client that is never redirected also refreshes its routes periodically, because all nodes that it knows may be
//! replaced over time.

use super::{ClientCore, RequestLocation};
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
/// How long a version of the partition map takes precedence over lower versions. The time is bounded because a recovery
/// of the core may lower the version.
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

impl ClientCore {
    /// Returns the routing statistics so far.
    pub fn routing(&self) -> RoutingStats {
        RoutingStats { map_version: self.map_version.0, redirects: self.redirects }
    }

    /// Counts a redirect from the shard at the other end of `link`, and requests its routes after several redirects.
    pub(super) fn on_redirect(&mut self, link: SlabKey, route: RouteKey, now: Monotonic) {
        self.redirects += 1;
        let Some(address) = self.links.get(link).map(|link| link.address) else { return };
        let state = self.address_states.entry(address).or_default();
        state.redirects = state.redirects.saturating_add(1);
        if state.redirects >= REDIRECTS_BEFORE_REFRESH {
            self.request_routes(link, route, now);
        }
    }

    /// Refreshes the routes, if a refresh is due, after the shard at the other end of `link` has responded to a
    /// request.
    pub(super) fn refresh_routes_if_due(&mut self, link: SlabKey, route: RouteKey, now: Monotonic) {
        if now >= *self.refresh_at.get_or_insert_with(|| now.after(REFRESH_INTERVAL)) {
            self.request_routes(link, route, now);
        }
    }

    /// Requests the nodes, and the routes around the partition of `route`, from the shard at the other end of `link`.
    pub(super) fn request_routes(&mut self, link: SlabKey, route: RouteKey, now: Monotonic) {
        let Some(link) = self.links.get(link) else { return };
        let RouteKey::Leader(around) = route else { return };
        let (to, lane, state) = (
            RouteKey::Address(link.address),
            link.lane,
            self.address_states.entry(link.address).or_default(),
        );
        if now >= state.next_routes_request_at {
            (state.redirects, state.next_routes_request_at) = (0, now.after(ROUTES_REQUEST_INTERVAL_MIN));
            self.refresh_at = Some(now.after(REFRESH_INTERVAL));
            self.submit_internal(
                to,
                lane,
                Request::Read(Read::Routes { around }),
                now.after(ROUTES_REQUEST_TIMEOUT),
            );
        }
    }

    /// Applies the routes that the shard at `from` has sent.
    pub(super) fn apply_routes(&mut self, routes: &Routes, from: AddressId, now: Monotonic) {
        let is_newest =
            routes.map_version >= self.map_version.0 || now.since(self.map_version.1) >= MAP_VERSION_TTL;
        if is_newest {
            self.map_version = (routes.map_version, now);
            for host in &routes.hosts {
                let address = self.address_table.resolve_wildcard(host.address.clone(), from);
                self.learn_node(host.node, address);
            }
        }
        // A route with requests in flight is not changed, because later requests would overtake them.
        let dispatched =
            self.requests.iter().filter(|(_, pending)| pending.location != RequestLocation::Waiting);
        let in_use: FixedSet<RouteKey> = dispatched.map(|(_, pending)| pending.route).collect();
        let bootstrap_count = self.bootstrap_partitions;
        for (partition, partition_route, address) in
            routes.known().filter(|(partition, ..)| may_exist(bootstrap_count, *partition))
        {
            let (key, address) =
                (RouteKey::Leader(partition), self.address_table.resolve_wildcard(address, from));
            if let PartitionRoute::Replica(host) | PartitionRoute::Leader(host) = partition_route {
                self.expect_node(address, routes.hosts[usize::from(host)].node);
            }
            let is_unreachable = |address: &AddressId| {
                self.address_states.get(address).is_some_and(AddressState::is_unreachable)
            };
            if in_use.contains(&key) || is_unreachable(&address) {
                continue;
            }
            let route = self.routes.entry(key).or_default();
            route.used_at = now;
            let needs_leader = route.leader.is_none_or(|known| known == from || is_unreachable(&known));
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
        let in_use: FixedSet<RouteKey> = self.requests.iter().map(|(_, pending)| pending.route).collect();
        self.routes.retain(|key, route| in_use.contains(key) || now.since(route.used_at) < UNUSED_ROUTE_TTL);
        if self.routes.len() as u64 > PARTITIONS_MAX + ROUTES_MIN as u64 {
            self.routes.retain(|key, _| in_use.contains(key));
        }
        self.routes_max = self.routes.len() + ROUTES_MIN.max(self.routes.len() / 2);
        self.routes.shrink_to(self.routes_max);
    }

    /// Records a node's address, as reported by another node. A known address is not replaced as long as it works.
    pub(super) fn learn_node(&mut self, node: NodeId, address: AddressId) {
        self.expect_node(address, node);
        let is_unreachable =
            |address: &AddressId| self.address_states.get(address).is_some_and(AddressState::is_unreachable);
        let is_seed = |address: &AddressId| self.options.addresses.contains(&self.address_table[*address]);
        let known = self.nodes.entry(node).or_insert(address);
        if is_unreachable(known) && !is_unreachable(&address) {
            *known = address;
        }
        if self.addresses.contains(known) {
            return;
        }
        if self.addresses.len() < ADDRESSES_MAX {
            self.addresses.push(*known);
        } else if let Some(old) = self.addresses.iter_mut().find(|old| is_unreachable(old) && !is_seed(old)) {
            *old = *known;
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
        for (pause, bound) in
            [(UNUSED_ROUTE_TTL, 2 * ROUTES_MIN), (Duration::ZERO, 2 * PARTITIONS_MAX as usize)]
        {
            let mut client = ClientCore::new(ClientOptions::at(vec![address.clone()]));
            client.bootstrap_partitions = NonZeroU64::new(1);
            let (from, mut now) = (client.addresses[0], Monotonic(0));
            for round in 0..150 {
                let hosts = vec![Host { node: NodeId(1), address: address.clone(), ports: Vec::new() }];
                let first = PartitionId(1 << 48 | round << 10);
                client.apply_routes(
                    &Routes {
                        map_version: round,
                        hosts,
                        first,
                        partitions: vec![PartitionRoute::Leader(0); 1024],
                    },
                    from,
                    now,
                );
                assert!(client.routes.len() <= bound);
                now = now.after(pause);
            }
        }
    }
}
