//! The nodes of the cluster and the leaders of many partitions, learned in one answer (`docs/design/clients.md`).
//!
//! A redirect corrects the route of one partition. After a few of them the client asks the shard that sent them for
//! all its routes. No request waits for that answer.
//!
//! A client that is never redirected also asks periodically, because all nodes that it knows may be replaced over time.

use super::{ClientCore, RequestLocation};
use crate::route::AddressId;
use crate::route::{AddressState, RouteKey};
use core::time::Duration;
use std::num::NonZeroU64;
use tidelog_connection::SlabKey;
use tidelog_protocol::{PartitionRoute, Read, Request, Routes};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{FixedSet, Monotonic, NodeId, PartitionId};

/// The number of redirects from one shard after which the client asks it for its routes.
const REDIRECTS: u32 = 4;
/// The shortest interval between two requests for routes to one shard.
const ASK_EVERY: Duration = Duration::from_millis(100);
/// Time after which a client that gets answers asks for the routes again.
const REFRESH_EVERY: Duration = Duration::from_secs(10);
/// The time-out of a request for routes.
const ANSWER_WITHIN: Duration = Duration::from_secs(1);
/// How long a version of the map outranks lower ones. The time is bounded because a recovery of the core may lower the
/// version.
const VERSION_HOLDS: Duration = Duration::from_secs(10);
/// Most addresses that the client tries when it knows no leader.
const ADDRESSES_MAX: usize = 64;

/// The number of routes up to which none is dropped.
pub(super) const ROUTES_MIN: usize = 4096;
/// The time for which an unused route is kept in any case.
const ROUTE_LASTS: Duration = Duration::from_secs(30);

/// Whether a partition can exist in a cluster whose first log began with `first` ones. Later ids begin at the limit.
pub(super) fn may_exist(first: Option<NonZeroU64>, partition: PartitionId) -> bool {
    first.is_none_or(|count| partition.0 < count.get() || partition.0 >= PARTITIONS_MAX)
}

/// Statistics of a client's routing.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct Routing {
    /// The version of the partition map that the routes follow; 0 before the client has asked for routes.
    pub map_version: u64,
    /// The number of answers that redirected a request to another node or shard.
    pub redirects: u64,
}

impl ClientCore {
    /// Returns the routing statistics so far.
    pub fn routing(&self) -> Routing {
        Routing { map_version: self.map.0, redirects: self.redirects }
    }

    /// Counts a redirect from the shard behind `link`, and asks it for routes after several.
    pub(super) fn note_redirect(&mut self, link: SlabKey, route: RouteKey, now: Monotonic) {
        self.redirects += 1;
        let Some(address) = self.links.get(link).map(|link| link.address) else { return };
        let site = self.sites.entry(address).or_default();
        site.redirects = site.redirects.saturating_add(1);
        if site.redirects >= REDIRECTS {
            self.ask_routes(link, route, now);
        }
    }

    /// Refreshes the routes, if that is due, after the shard behind `link` has answered a request.
    pub(super) fn note_answer(&mut self, link: SlabKey, route: RouteKey, now: Monotonic) {
        if now >= *self.refresh_at.get_or_insert_with(|| now.after(REFRESH_EVERY)) {
            self.ask_routes(link, route, now);
        }
    }

    /// Asks the shard behind `link` for the nodes, and for its routes around the partition of `route`.
    pub(super) fn ask_routes(&mut self, link: SlabKey, route: RouteKey, now: Monotonic) {
        let Some(link) = self.links.get(link) else { return };
        let RouteKey::Leader(around) = route else { return };
        let (to, lane, site) =
            (RouteKey::Address(link.address), link.lane, self.sites.entry(link.address).or_default());
        if now >= site.routes_at {
            (site.redirects, site.routes_at) = (0, now.after(ASK_EVERY));
            self.refresh_at = Some(now.after(REFRESH_EVERY));
            self.ask(to, lane, Request::Read(Read::Routes { around }), now.after(ANSWER_WITHIN));
        }
    }

    /// Follows the routes that the shard at `from` has sent.
    pub(super) fn follow(&mut self, routes: &Routes, from: AddressId, now: Monotonic) {
        let is_newest = routes.map_version >= self.map.0 || now.since(self.map.1) >= VERSION_HOLDS;
        if is_newest {
            self.map = (routes.map_version, now);
            for host in &routes.hosts {
                let address = self.met.resolve_wildcard(host.address.clone(), from);
                self.learn_node(host.node, address);
            }
        }
        // A route with requests under way stays as it is: later requests would overtake them.
        let placed = self.requests.iter().filter(|(_, asked)| asked.place != RequestLocation::Waiting);
        let in_use: FixedSet<RouteKey> = placed.map(|(_, asked)| asked.route).collect();
        let first = self.partitions;
        for (partition, way, address) in routes.known().filter(|(partition, ..)| may_exist(first, *partition))
        {
            let (key, address) = (RouteKey::Leader(partition), self.met.resolve_wildcard(address, from));
            if let PartitionRoute::Replica(host) | PartitionRoute::Leader(host) = way {
                self.expect(address, routes.hosts[usize::from(host)].node);
            }
            let is_silent =
                |address: &AddressId| self.sites.get(address).is_some_and(AddressState::is_silent);
            if in_use.contains(&key) || is_silent(&address) {
                continue;
            }
            let route = self.routes.entry(key).or_default();
            route.used_at = now;
            let is_lost = route.leader.is_none_or(|known| known == from || is_silent(&known));
            if is_lost || is_newest && matches!(way, PartitionRoute::Leader(_)) {
                route.leader = Some(address);
            }
        }
        if self.routes.len() >= self.routes_max {
            self.drop_unused_routes(now);
        }
    }

    /// Drops the routes that no request has used for a while: their logs may be deleted. A dropped route costs one
    /// redirect. If more remain than partitions can exist, all without a request go.
    #[cold]
    pub(super) fn drop_unused_routes(&mut self, now: Monotonic) {
        let in_use: FixedSet<RouteKey> = self.requests.iter().map(|(_, asked)| asked.route).collect();
        self.routes.retain(|key, route| in_use.contains(key) || now.since(route.used_at) < ROUTE_LASTS);
        if self.routes.len() as u64 > PARTITIONS_MAX + ROUTES_MIN as u64 {
            self.routes.retain(|key, _| in_use.contains(key));
        }
        self.routes_max = self.routes.len() + ROUTES_MIN.max(self.routes.len() / 2);
        self.routes.shrink_to(self.routes_max);
    }

    /// Records a node's address, as reported by another node. A known address that works is kept.
    pub(super) fn learn_node(&mut self, node: NodeId, address: AddressId) {
        self.expect(address, node);
        let is_silent = |address: &AddressId| self.sites.get(address).is_some_and(AddressState::is_silent);
        let is_given = |address: &AddressId| self.options.addresses.contains(&self.met[*address]);
        let known = self.nodes.entry(node).or_insert(address);
        if is_silent(known) && !is_silent(&address) {
            *known = address;
        }
        if self.addresses.contains(known) {
            return;
        }
        if self.addresses.len() < ADDRESSES_MAX {
            self.addresses.push(*known);
        } else if let Some(old) = self.addresses.iter_mut().find(|old| is_silent(old) && !is_given(old)) {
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
    fn the_routes_of_partitions_that_come_and_go_are_bounded() {
        let address: tidelog_types::Address = "127.0.0.1:7101".parse().unwrap();
        for (pause, bound) in [(ROUTE_LASTS, 2 * ROUTES_MIN), (Duration::ZERO, 2 * PARTITIONS_MAX as usize)] {
            let mut client = ClientCore::new(ClientOptions::at(vec![address.clone()]));
            client.partitions = NonZeroU64::new(1);
            let (from, mut now) = (client.addresses[0], Monotonic(0));
            for round in 0..150 {
                let hosts = vec![Host { node: NodeId(1), address: address.clone(), ports: Vec::new() }];
                let first = PartitionId(1 << 48 | round << 10);
                client.follow(
                    &Routes { map_version: round, hosts, first, ways: vec![PartitionRoute::Leader(0); 1024] },
                    from,
                    now,
                );
                assert!(client.routes.len() <= bound);
                now = now.after(pause);
            }
        }
    }
}
