//! [`RouteTable`] holds the route of each destination, and knows when the requests that wait in them may proceed.
//!
//! The requests of a route leave it in submission order, and only after its backoff and its ordering barrier have
//! ended. The table is bounded, but never drops a route that has a request. It does no I/O, and does not decide whether
//! a request is retried.

use super::directory::{Directory, may_exist};
use super::pending_request::RequestLocation;
use super::requests::{QueuePosition, Requests};
use crate::route::{AddressId, Route, RouteKey};
use core::time::Duration;
use std::collections::BTreeSet;
use tidelog_connection::SlabKey;
use tidelog_protocol::{PartitionRoute, Routes};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{FixedMap, FixedSet, Monotonic};

/// How long a route's ordering barrier waits for the responses to a node's other appends, after that node has responded
/// that it is not the leader. The wait is repeated as long as the node is not suspected.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(250);
/// The interval at which a client that is receiving responses refreshes its routes.
const REFRESH_INTERVAL: Duration = Duration::from_secs(10);
/// How long a version of the partition map takes precedence over lower versions. The time is bounded because the
/// version may go down when the cluster's metadata is recovered from a lost quorum.
const MAP_VERSION_TTL: Duration = Duration::from_secs(10);
/// No route is dropped while there are fewer than this many.
const ROUTES_MIN: usize = 4096;
/// The minimum time for which an unused route is retained.
const UNUSED_ROUTE_TTL: Duration = Duration::from_secs(30);

#[derive(Debug)]
pub(super) struct RouteTable {
    routes: FixedMap<RouteKey, Route>,
    /// The number of routes at which unused routes are dropped.
    routes_max: usize,
    /// Routes on which requests wait.
    waiting_routes: BTreeSet<RouteKey>,
    /// No route in `waiting_routes` becomes ready before this time.
    dispatch_at: Monotonic,
    /// The newest version of the partition map that a response with routes has reported, and the arrival time of that
    /// response.
    map_version: (u64, Monotonic),
    /// The total number of redirects received.
    redirects: u64,
    /// The time of the next periodic route refresh, or `None` before the first response.
    refresh_at: Option<Monotonic>,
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

impl RouteTable {
    pub(super) fn new() -> RouteTable {
        RouteTable {
            routes: FixedMap::default(),
            routes_max: ROUTES_MIN,
            waiting_routes: BTreeSet::new(),
            dispatch_at: Monotonic(u64::MAX),
            map_version: (0, Monotonic(0)),
            redirects: 0,
            refresh_at: None,
        }
    }

    /// Returns a route, and creates it if it does not exist.
    #[inline]
    pub(super) fn entry(&mut self, key: RouteKey) -> &mut Route {
        self.routes.entry(key).or_default()
    }

    /// Returns the route of a request that has just been added to `requests`, and marks the route as used.
    #[inline]
    pub(super) fn on_submit(&mut self, key: RouteKey, requests: &Requests, now: Monotonic) -> &Route {
        if self.routes.len() >= self.routes_max {
            self.drop_unused_routes(requests, now);
        }
        let route = self.entry(key);
        route.used_at = now;
        route
    }

    /// Returns the route of a request that has got a response. If the request is the route's newest append, no earlier
    /// append can be overtaken any more, so the ordering barrier is lifted.
    #[inline]
    pub(super) fn on_response(&mut self, key: RouteKey, request: SlabKey) -> &mut Route {
        let route = self.routes.entry(key).or_default();
        if route.newest_append == Some(request) && route.barrier_until != Monotonic(0) {
            route.barrier_until = Monotonic(0);
            self.dispatch_at = Monotonic(0);
        }
        route
    }

    // --- waiting requests --------------------------------------------------------------------------------

    /// Puts a request into the wait queue of its route, in submission order.
    pub(super) fn requeue(&mut self, key: SlabKey, requests: &mut Requests) {
        if let Some(pending) = requests.get_mut(key) {
            pending.location = RequestLocation::Waiting;
            let route = self.routes.entry(pending.route).or_default();
            route.waiting.insert(pending.submit_order, key);
            self.dispatch_at = self.dispatch_at.min(route.ready_at());
            self.waiting_routes.insert(pending.route);
        }
    }

    /// Removes a request that has finished while it was waiting.
    pub(super) fn remove_waiting(&mut self, position: QueuePosition) {
        let Some(route) = self.routes.get_mut(&position.route) else { return };
        route.waiting.remove(&position.submit_order);
        if route.waiting.is_empty() {
            self.waiting_routes.remove(&position.route);
        }
    }

    /// Returns the earliest time at which a waiting request may proceed, or `None` if no request waits.
    pub(super) fn dispatch_at(&self) -> Option<Monotonic> {
        (!self.waiting_routes.is_empty()).then_some(self.dispatch_at)
    }

    pub(super) fn is_dispatch_due(&self, now: Monotonic) -> bool {
        now >= self.dispatch_at
    }

    /// Returns the routes on which requests wait.
    pub(super) fn waiting_routes(&self) -> BTreeSet<RouteKey> {
        self.waiting_routes.clone()
    }

    /// Takes the first waiting request of a route, if the route is ready.
    pub(super) fn pop_ready(&mut self, key: RouteKey, now: Monotonic) -> Option<(QueuePosition, SlabKey)> {
        let route = self.routes.get_mut(&key).filter(|route| route.ready_at() <= now)?;
        let Some((submit_order, request)) = route.waiting.pop_first() else {
            self.waiting_routes.remove(&key);
            return None;
        };
        Some((QueuePosition { route: key, submit_order }, request))
    }

    /// Undoes [`Self::pop_ready`] for a request that has no address to go to.
    pub(super) fn put_back(&mut self, position: QueuePosition, request: SlabKey) {
        if let Some(route) = self.routes.get_mut(&position.route) {
            route.waiting.insert(position.submit_order, request);
        }
    }

    /// Schedules the next dispatch, after the requests of all ready routes were taken.
    pub(super) fn schedule_dispatch(&mut self) {
        let still_waiting = self.waiting_routes.iter().filter_map(|key| self.routes.get(key));
        self.dispatch_at = still_waiting.map(Route::ready_at).min().unwrap_or(Monotonic(u64::MAX));
    }

    /// Ends the backoff of a route, if the route exists.
    pub(super) fn end_backoff(&mut self, key: RouteKey) {
        if let Some(route) = self.routes.get_mut(&key) {
            route.backoff_until = Monotonic(0);
            self.dispatch_at = Monotonic(0);
        }
    }

    /// Raises the route's ordering barrier if its newest append is still pending on `connection`, whose node is not the
    /// leader. Otherwise retried and new requests could overtake the appends that the node has yet to reject.
    pub(super) fn raise_barrier(
        &mut self,
        key: RouteKey,
        connection: SlabKey,
        requests: &Requests,
        now: Monotonic,
    ) {
        let route = self.entry(key);
        let newest = route.newest_append.and_then(|request| requests.get(request));
        if newest.is_some_and(|pending| pending.location.connection() == Some(connection)) {
            route.barrier_until = now.after(BARRIER_TIMEOUT);
        }
    }

    /// Renews an expired barrier of [`Self::raise_barrier`] if the connection that has the newest append satisfies
    /// `is_unsuspected`. Its node may be alive and merely slow to redirect the remaining appends, because it throttles
    /// this client.
    pub(super) fn extend_barrier(
        &mut self,
        key: RouteKey,
        requests: &Requests,
        is_unsuspected: impl FnOnce(SlabKey) -> bool,
        now: Monotonic,
    ) {
        // A `barrier_until` of 0 means that there is no barrier.
        let Some(route) =
            self.routes.get_mut(&key).filter(|route| (1..=now.0).contains(&route.barrier_until.0))
        else {
            return;
        };
        let connection = route.newest_append.and_then(|request| requests.get(request)?.location.connection());
        route.barrier_until =
            if connection.is_some_and(is_unsuspected) { now.after(BARRIER_TIMEOUT) } else { Monotonic(0) };
    }

    // --- route discovery ---------------------------------------------------------------------------------

    /// Returns the routing statistics so far.
    pub(super) fn stats(&self) -> RoutingStats {
        let (map_version, _) = self.map_version;
        RoutingStats { map_version, redirects: self.redirects }
    }

    pub(super) fn count_redirect(&mut self) {
        self.redirects += 1;
    }

    /// Whether the periodic refresh of the routes is due. The first call starts the first interval.
    #[inline]
    pub(super) fn poll_refresh(&mut self, now: Monotonic) -> bool {
        now >= *self.refresh_at.get_or_insert_with(|| now.after(REFRESH_INTERVAL))
    }

    /// Postpones the periodic refresh, because routes have just been requested.
    pub(super) fn postpone_refresh(&mut self, now: Monotonic) {
        self.refresh_at = Some(now.after(REFRESH_INTERVAL));
    }

    /// Applies the routes that the shard at `sender` has sent.
    pub(super) fn apply_routes(
        &mut self,
        routes: &Routes,
        sender: AddressId,
        directory: &mut Directory,
        requests: &Requests,
        now: Monotonic,
    ) {
        let (known_version, received_at) = self.map_version;
        let is_newest = routes.map_version >= known_version || now.since(received_at) >= MAP_VERSION_TTL;
        if is_newest {
            self.map_version = (routes.map_version, now);
            for host in &routes.hosts {
                let address = directory.resolve_wildcard(host.address.clone(), sender);
                directory.learn_node(host.node, address);
            }
        }
        // A route with requests in flight is not changed, because later requests would overtake them.
        let dispatched = requests.iter().filter(|(_, pending)| pending.location != RequestLocation::Waiting);
        let routes_in_use: FixedSet<RouteKey> = dispatched.map(|(_, pending)| pending.route).collect();
        let bootstrap_count = directory.bootstrap_partitions();
        for (partition, partition_route, address) in
            routes.known().filter(|(partition, ..)| may_exist(bootstrap_count, *partition))
        {
            let key = RouteKey::Leader(partition);
            let address = directory.resolve_wildcard(address, sender);
            if let PartitionRoute::Replica(host) | PartitionRoute::Leader(host) = partition_route {
                directory.expect_node(address, routes.hosts[usize::from(host)].node);
            }
            if routes_in_use.contains(&key) || directory.is_unreachable(address) {
                continue;
            }
            let route = self.entry(key);
            route.used_at = now;
            // A hint that only names a replica, or that comes from an older map, does not replace a reachable leader
            // other than the sender.
            let needs_leader =
                route.leader.is_none_or(|leader| leader == sender || directory.is_unreachable(leader));
            let names_newest_leader = is_newest && matches!(partition_route, PartitionRoute::Leader(_));
            if needs_leader || names_newest_leader {
                route.leader = Some(address);
            }
        }
        if self.routes.len() >= self.routes_max {
            self.drop_unused_routes(requests, now);
        }
    }

    /// Drops the routes that no request has used for a while, because their logs may have been deleted. A dropped route
    /// only costs one redirect. If more routes remain than partitions can exist, all routes without a request are
    /// dropped.
    fn drop_unused_routes(&mut self, requests: &Requests, now: Monotonic) {
        let routes_in_use: FixedSet<RouteKey> = requests.iter().map(|(_, pending)| pending.route).collect();
        self.routes
            .retain(|key, route| routes_in_use.contains(key) || now.since(route.used_at) < UNUSED_ROUTE_TTL);
        if self.routes.len() as u64 > PARTITIONS_MAX + ROUTES_MIN as u64 {
            self.routes.retain(|key, _| routes_in_use.contains(key));
        }
        self.routes_max = self.routes.len() + ROUTES_MIN.max(self.routes.len() / 2);
        self.routes.shrink_to(self.routes_max);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatcher::fixtures::{
        PARTITION, ROUTE, address_of, append, at_ms, hello, insert, options_with_seeds,
    };
    use tidelog_protocol::Host;
    use tidelog_types::{NodeId, PartitionId};

    const CONNECTION: SlabKey = SlabKey(0);

    fn empty_table() -> (RouteTable, Directory, Requests) {
        let options = options_with_seeds(3);
        (RouteTable::new(), Directory::new(&options), Requests::new(&options))
    }

    /// Returns routes in which `node` leads `count` partitions from `first` on.
    fn led_by(node: u64, map_version: u64, first: PartitionId, count: usize) -> Routes {
        let hosts = vec![Host { node: NodeId(node), address: address_of(node), ports: Vec::new() }];
        Routes { map_version, hosts, first, partitions: vec![PartitionRoute::Leader(0); count] }
    }

    /// Adds an append that was sent on [`CONNECTION`], and is the newest of its route.
    fn send_append(table: &mut RouteTable, requests: &mut Requests) -> SlabKey {
        let key = insert(requests, append(), 0);
        requests.get_mut(key).unwrap().location = RequestLocation::Sent(CONNECTION);
        table.entry(ROUTE).newest_append = Some(key);
        key
    }

    fn take_ready(table: &mut RouteTable, now: Monotonic) -> Vec<SlabKey> {
        std::iter::from_fn(|| table.pop_ready(ROUTE, now)).map(|(_, key)| key).collect()
    }

    #[test]
    fn requests_leave_in_submission_order_after_the_backoff() {
        let (mut table, _, mut requests) = empty_table();
        let [first, second] = [1, 2].map(|tag| insert(&mut requests, append(), tag));
        table.entry(ROUTE).backoff_until = at_ms(10);
        table.requeue(second, &mut requests);
        table.requeue(first, &mut requests);
        assert_eq!(table.dispatch_at(), Some(at_ms(10)));
        assert!(take_ready(&mut table, at_ms(9)).is_empty());
        assert_eq!(take_ready(&mut table, at_ms(10)), [first, second]);
        assert_eq!(table.dispatch_at(), None);
    }

    #[test]
    fn barrier_holds_requests_until_the_newest_append_has_a_response() {
        let (mut table, _, mut requests) = empty_table();
        let [redirected, newest] = [(); 2].map(|()| send_append(&mut table, &mut requests));
        table.requeue(redirected, &mut requests);
        table.raise_barrier(ROUTE, CONNECTION, &requests, at_ms(0));
        table.on_response(ROUTE, redirected);
        assert!(take_ready(&mut table, at_ms(1)).is_empty());
        table.on_response(ROUTE, newest);
        assert_eq!(take_ready(&mut table, at_ms(1)), [redirected]);
    }

    #[test]
    fn expired_barrier_is_renewed_unless_the_node_is_suspected() {
        for is_suspected in [false, true] {
            let (mut table, _, mut requests) = empty_table();
            send_append(&mut table, &mut requests);
            table.raise_barrier(ROUTE, CONNECTION, &requests, at_ms(0));
            let now = at_ms(0).after(BARRIER_TIMEOUT);
            table.extend_barrier(ROUTE, &requests, |_| !is_suspected, now);
            assert_eq!(table.entry(ROUTE).is_ready(now), is_suspected);
        }
    }

    #[test]
    fn leader_changes_only_with_a_current_map_and_no_request_in_flight() {
        let (mut table, mut directory, mut requests) = empty_table();
        let sender = directory.seed_addresses()[0];
        let mut leader_after = |table: &mut RouteTable, requests: &Requests, node, map_version| {
            table.apply_routes(
                &led_by(node, map_version, PARTITION, 1),
                sender,
                &mut directory,
                requests,
                at_ms(0),
            );
            directory[table.entry(ROUTE).leader.unwrap()].clone()
        };
        assert_eq!(leader_after(&mut table, &requests, 2, 5), address_of(2));
        assert_eq!(leader_after(&mut table, &requests, 3, 4), address_of(2));
        assert_eq!(leader_after(&mut table, &requests, 3, 6), address_of(3));
        send_append(&mut table, &mut requests);
        assert_eq!(leader_after(&mut table, &requests, 2, 7), address_of(3));
    }

    #[test]
    fn route_table_stays_bounded_under_partition_churn() {
        // Each update reports 1,024 new partitions. With long pauses the old routes expire, and without pauses only the
        // limit on the number of partitions bounds the table.
        for (pause, routes_max) in
            [(UNUSED_ROUTE_TTL, 2 * ROUTES_MIN), (Duration::ZERO, 2 * PARTITIONS_MAX as usize)]
        {
            let (mut table, mut directory, requests) = empty_table();
            directory.learn_cluster(&hello(Some(7))).unwrap();
            let sender = directory.seed_addresses()[0];
            let mut now = at_ms(0);
            for update in 0..150 {
                // The high bit keeps these IDs out of the range of the partitions created at bootstrap.
                let first = PartitionId(1 << 48 | update << 10);
                table.apply_routes(&led_by(1, update, first, 1024), sender, &mut directory, &requests, now);
                assert!(table.routes.len() <= routes_max);
                now = now.after(pause);
            }
        }
    }
}
