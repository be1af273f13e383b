//! The way of a request from its route to the wire: the choice of an address, the queue of a connection, and the flush.

use super::Dispatcher;
use super::coalescing::{WireRequestId, request_count};
use super::long_polls::CANCELS_PER_SEND_MAX;
use super::pending_request::RequestLocation;
use super::requests::Requests;
use super::wait_policy;
use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::connection::{Connection, ConnectionState};
use crate::route::{AddressId, RouteKey};
use core::time::Duration;
use tidelog_connection::{SEND_BUFFERS_MAX, SEND_BYTES_MAX, SendBuffer, SlabKey};
use tidelog_io::Io;
use tidelog_protocol::frame::{FrameKind, request_head, request_meta, request_payload};
use tidelog_protocol::{Request, Write};
use tidelog_types::Monotonic;

impl Dispatcher {
    /// Sends the queued requests, with one send for each connection.
    pub fn flush(&mut self, io: &mut dyn Io) {
        self.compare_seeds(io);
        self.dispatch_waiting(io);
        let now = io.clock().now;
        // The connections and requests that must be retried, because the connection's node has not joined a cluster
        // yet.
        let mut unbootstrapped = Vec::new();
        while let Some(key) = self.connections.pop_dirty() {
            let Some(connection) = self.connections.get_mut(key) else { continue };
            // Nothing is sent to a cluster until all seeds are known to belong to that cluster.
            let awaits_seeds = connection.is_bootstrapped && !self.seeds.has_passed();
            if !connection.is_ready() || awaits_seeds {
                continue; // it is marked dirty again when it becomes ready
            }
            encode_cancellations(connection);
            let earliest_deadline =
                encode_requests(key, connection, &mut self.requests, &mut unbootstrapped, now);
            let frames = connection.send_buffer.finish();
            if let Some(pipe) = &mut connection.pipe {
                pipe.send(io, frames);
            }
            if earliest_deadline < Monotonic(u64::MAX) {
                let timeout = self.response_timeout(earliest_deadline, now);
                self.connections.start_suspicion_timer(key, timeout, now);
            }
        }
        for (connection, request) in unbootstrapped {
            self.retry_after_unbootstrapped_hello(io, connection, request);
        }
    }

    /// Dispatches the waiting requests of all routes that have become ready.
    pub(super) fn dispatch_waiting(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        if !self.routes.is_dispatch_due(now) {
            return;
        }
        for route in self.routes.waiting_routes() {
            let is_unsuspected = |key| {
                self.connections
                    .get(key)
                    .is_some_and(|connection| !self.directory.is_suspected(connection.address))
            };
            self.routes.extend_barrier(route, &self.requests, is_unsuspected, now);
            while let Some((position, request)) = self.routes.pop_ready(route, now) {
                if !self.dispatch(io, request, now) {
                    self.routes.put_back(position, request);
                    break;
                }
            }
        }
        self.routes.schedule_dispatch();
    }

    /// Queues a request on a connection. Returns `false` if the route has to wait.
    pub(super) fn dispatch(&mut self, io: &mut dyn Io, key: SlabKey, now: Monotonic) -> bool {
        let Some((route, lane, redirect_shard)) =
            self.requests.get_mut(key).map(|it| (it.route, it.lane, it.redirect_shard.take()))
        else {
            return true;
        };
        let redirect_shard = redirect_shard.filter(|shard| !self.directory.is_unreachable(*shard));
        let Some(address) = redirect_shard.or_else(|| self.choose_address(io, route, now)) else {
            return false;
        };
        let connection_key = self.connections.get_or_open(io, &self.directory, address, lane, now);
        if let (Some(connection), Some(pending)) =
            (self.connections.get_mut(connection_key), self.requests.get_mut(key))
        {
            connection.queue.push_back(key);
            pending.location = RequestLocation::Queued(connection_key);
            if matches!(pending.request, Request::Write(Write::Append { .. } | Write::Command { .. })) {
                self.routes.entry(route).newest_append = Some(key);
            }
            if connection.state != ConnectionState::Up && matches!(route, RouteKey::Leader(_)) {
                let deadline = pending.deadline;
                let timeout = self.hello_timeout(deadline, now);
                self.connections.start_suspicion_timer(connection_key, timeout, now);
            }
        }
        self.connections.mark_dirty(connection_key);
        true
    }

    /// Returns the address to try for a route, or `None` if the route has to wait.
    fn choose_address(&mut self, io: &mut dyn Io, key: RouteKey, now: Monotonic) -> Option<AddressId> {
        let directory = &self.directory;
        let route = self.routes.entry(key);
        if let Some(leader) = route.leader
            && directory.is_usable(leader, now)
        {
            return Some(leader);
        }
        let mut candidates: Vec<AddressId> = match key {
            RouteKey::Leader(_) => route.candidates(directory.known_addresses()).collect(),
            RouteKey::Address(address) => vec![address],
            RouteKey::Node(node) => match directory.node_address(node) {
                Some(address) => vec![address],
                None => {
                    self.discover_nodes(io, key, now);
                    return None;
                }
            },
        };
        // A suspected node is tried only if all nodes are suspected. The client rather waits for an unsuspected node,
        // which takes at most one backoff.
        let is_unsuspected = |address: &AddressId| !directory.is_suspected(*address);
        if candidates.iter().any(is_unsuspected) {
            candidates.retain(is_unsuspected);
        }
        let next_connect_at = |address: &AddressId| directory.next_connect_at(*address, now);
        let chosen = candidates.iter().copied().find(|address| next_connect_at(address) <= now);
        if chosen.is_none() {
            let earliest_connect_at = candidates.iter().map(next_connect_at).min().unwrap_or(now);
            route.backoff_until =
                route.backoff_until.max(earliest_connect_at).max(now.after(Duration::from_millis(1)));
        }
        chosen
    }

    /// Opens a connection on behalf of a route to a node whose address is not known yet. The hello of any node lists
    /// all nodes, and the route's requests are then sent or rejected. Each call tries a further address, because the
    /// first one may hang.
    fn discover_nodes(&mut self, io: &mut dyn Io, key: RouteKey, now: Monotonic) {
        let lane = 0;
        let route = self.routes.entry(key);
        route.start_backoff(now, self.options.back_off, Duration::ZERO, io.random());
        let next_address = route.candidates(self.directory.known_addresses()).find(|address| {
            self.directory.next_connect_at(*address, now) <= now && !self.connections.contains(*address, lane)
        });
        if let Some(address) = next_address {
            route.rotate_past(address, self.directory.known_addresses());
            self.connections.get_or_open(io, &self.directory, address, lane, now);
        }
    }

    /// Retries a request that was not sent because the node had not joined a cluster when it sent its hello. The node
    /// may have joined a different cluster than ours since then, and only the hello of a new connection can show that.
    /// So the connection is closed once it has no requests in flight.
    fn retry_after_unbootstrapped_hello(
        &mut self,
        io: &mut dyn Io,
        connection_key: SlabKey,
        request: SlabKey,
    ) {
        const REASON: &str = "the cluster is not bootstrapped yet, or this node has not joined it";
        let (Some(connection), Some(pending)) =
            (self.connections.get(connection_key), self.requests.get(request))
        else {
            return;
        };
        if connection.in_flight == 0 {
            let failure = ConnectionFailure::new(ConnectStatus::Unresponsive, REASON);
            return self.on_connection_lost(io, connection_key, failure);
        }
        let address = connection.address;
        let route = self.routes.entry(pending.route);
        route.record_miss(address, self.directory.known_addresses());
        route.start_backoff(io.clock().now, self.options.back_off, Duration::ZERO, io.random());
        self.directory.record_outcome(address, REASON);
        self.routes.requeue(request, &mut self.requests);
    }
}

/// Moves the cancellations that wait on a connection into its send buffer.
fn encode_cancellations(connection: &mut Connection) {
    let cancel_count = connection.cancelled.len().min(CANCELS_PER_SEND_MAX);
    for cancelled_key in connection.cancelled.drain(..cancel_count) {
        let request_id = WireRequestId::new(cancelled_key, 1);
        connection.send_buffer.frame(FrameKind::Cancel, [request_id.0, 0, 0, 0, 0], &[]);
    }
}

/// Moves as many requests as one send may carry from the queue of a connection into its send buffer. Requests that the
/// node cannot serve before it has joined a cluster go to `unbootstrapped` instead, each with the connection's `key`.
///
/// Returns the earliest deadline among the encoded requests for a leader, or the maximum time if there is none.
#[inline]
fn encode_requests(
    key: SlabKey,
    connection: &mut Connection,
    requests: &mut Requests,
    unbootstrapped: &mut Vec<(SlabKey, SlabKey)>,
    now: Monotonic,
) -> Monotonic {
    let send_buffer = &mut connection.send_buffer;
    let mut earliest_deadline = Monotonic(u64::MAX);
    if connection.in_flight == 0 {
        connection.in_flight_since = now;
        connection.suspicion_timer = None;
    }
    while send_buffer.bytes() < SEND_BYTES_MAX
        && send_buffer.buffer_count() < SEND_BUFFERS_MAX
        && connection.in_flight < connection.in_flight_max
    {
        let Some(request) = connection.queue.pop_front() else { break };
        let Some(pending) =
            requests.get_mut(request).filter(|pending| pending.location == RequestLocation::Queued(key))
        else {
            continue; // the request has timed out
        };
        if !connection.is_bootstrapped && pending.request.partition().is_some() {
            unbootstrapped.push((key, request));
            continue;
        }
        assert!(pending.split.is_none(), "appends that a node has received must not be sent again");
        let request_count = request_count(&pending.request);
        if connection.in_flight > 0 && connection.in_flight + request_count > connection.in_flight_max {
            connection.queue.push_front(request);
            break;
        }
        let wire_request =
            wait_policy::fit_to_deadline(&pending.request, pending.route, pending.deadline.since(now));
        pending.location = RequestLocation::Sent(key);
        pending.sent_at = now;
        if connection.in_flight == 0 {
            connection.round_trip.on_sent_while_idle(request);
        }
        connection.in_flight += request_count;
        if pending.is_for_leader() {
            earliest_deadline = earliest_deadline.min(pending.deadline);
        }
        let wire_request = wire_request.as_ref().unwrap_or(&pending.request);
        encode_request(send_buffer, WireRequestId::new(request, request_count), wire_request);
    }
    earliest_deadline
}

#[inline]
fn encode_request(send_buffer: &mut SendBuffer, request_id: WireRequestId, request: &Request) {
    let (kind, fields) = request_head(request_id.0, request);
    let meta = request_meta(request);
    match request {
        Request::Write(Write::Append { batch, .. }) => {
            send_buffer.frame_copying(kind, fields, meta.as_slice().as_flattened(), batch.payload());
        }
        request => send_buffer.frame_copying(kind, fields, &[], &request_payload(request)),
    }
}
