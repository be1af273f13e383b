//! Route discovery: a single response tells the client the nodes of the cluster and the leaders of many partitions
//! (`docs/internals/design/clients.md`).
//!
//! A redirect corrects the route of one partition. After a few redirects, the client requests all routes from the shard
//! that sent them. No other request waits for that response.
//!
//! A client that is never redirected also refreshes its routes periodically, because all nodes that it knows may be
//! replaced over time.

use super::Dispatcher;
use crate::route::RouteKey;
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_protocol::{Read, Request};
use tidelog_types::{Monotonic, PartitionId};

/// The timeout of a request for routes.
const ROUTES_REQUEST_TIMEOUT: Duration = Duration::from_secs(1);

impl Dispatcher {
    /// Counts a redirect from the shard at the other end of `connection`, and requests its routes after several
    /// redirects.
    pub(super) fn on_redirect(&mut self, connection: SlabKey, route: RouteKey, now: Monotonic) {
        self.routes.count_redirect();
        let Some(address) = self.connections.get(connection).map(|connection| connection.address) else {
            return;
        };
        if self.directory.count_redirect(address) {
            self.request_routes(connection, route, now);
        }
    }

    /// Refreshes the routes, if a refresh is due, after the shard at the other end of `connection` has responded to a
    /// request.
    pub(super) fn refresh_routes_if_due(&mut self, connection: SlabKey, route: RouteKey, now: Monotonic) {
        if self.routes.poll_refresh(now) {
            // A client that only sends requests to certain nodes needs their addresses, which any range includes.
            let route = match route {
                RouteKey::Node(_) => RouteKey::Leader(PartitionId(0)),
                route => route,
            };
            self.request_routes(connection, route, now);
        }
    }

    /// Requests the cluster's nodes, and the routes of a range of partitions that includes the partition of `route`,
    /// from the shard at the other end of `connection`.
    pub(super) fn request_routes(&mut self, connection: SlabKey, route: RouteKey, now: Monotonic) {
        let Some(connection) = self.connections.get(connection) else { return };
        let RouteKey::Leader(around) = route else { return };
        if self.directory.try_begin_routes_request(connection.address, now) {
            self.routes.postpone_refresh(now);
            self.submit_internal(
                RouteKey::Address(connection.address),
                connection.lane,
                Request::Read(Read::Routes { around }),
                now.after(ROUTES_REQUEST_TIMEOUT),
            );
        }
    }
}
