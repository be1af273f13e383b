//! Handling of responses, timeouts and broken connections. Each request either succeeds, is rejected, is retried, or
//! ends with an unknown outcome. A request is *ambiguous* once an earlier attempt may have taken effect.
//!
//! A *route* holds the known leader and the waiting requests of one destination. A
//! route's *ordering barrier* holds requests back after a redirect, so that they do not overtake appends that are still
//! pending at the old node. A node is *suspected* when it has been silent for too long.

use super::coalescing::WireRequestId;
use super::routing::may_exist;
use super::{Dispatcher, RequestLocation};
use crate::Error;
use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::connection::ConnectionState;
use crate::request::is_long_poll;
use crate::route::{AddressId, AddressState, RouteKey};
use core::time::Duration;
use std::collections::BTreeSet;
use tidelog_connection::{Pipe, SlabKey};
use tidelog_io::Io;
use tidelog_protocol::frame::DecodedResponse;
use tidelog_protocol::{BusyReason, Read, Reply, Request, RequestError};
use tidelog_types::Monotonic;

/// The number of redirects that a request follows without backoff.
const REDIRECTS_MAX: u32 = 3;
/// How long a route's ordering barrier waits for the responses to a node's other appends, after that node has responded
/// that it is not the leader. The wait is repeated as long as the node is not suspected.
const BARRIER_TIMEOUT: Duration = Duration::from_millis(250);

impl Dispatcher {
    /// Removes a request, and delivers `result` to its caller unless it is one of the client's internal requests.
    pub(super) fn finish(&mut self, key: SlabKey, result: Result<Reply, Error>) {
        let Some(pending) = self.requests.remove(key) else { return };
        self.long_polls -= usize::from(is_long_poll(&pending.request));
        if let Some((session, sequence)) = pending.session()
            && let Some(sequences) = self.sessions.get_mut(&session)
        {
            sequences.remove(&sequence);
            if sequences.is_empty() {
                self.sessions.remove(&session);
            }
        }
        if pending.location == RequestLocation::Waiting
            && let Some(route) = self.routes.get_mut(&pending.route)
        {
            route.waiting.remove(&pending.submit_order);
            if route.waiting.is_empty() {
                self.waiting_routes.remove(&pending.route);
            }
        }
        if pending.is_internal {
            self.internal_requests.remove(&pending.route);
            return;
        }
        self.report(pending, result);
    }

    /// Fails a request that got no conclusive response. `cause` describes the reason.
    pub(super) fn give_up(&mut self, key: SlabKey, cause: &str) {
        let Some(pending) = self.requests.get(key) else { return };
        let was_sent = pending.is_ambiguous || matches!(pending.location, RequestLocation::Sent(_));
        let error = if pending.is_write() && was_sent {
            Error::Unknown { reason: pending.unknown_outcome_message(cause) }
        } else {
            let message = pending.failure_message(cause);
            match pending.busy_reason {
                Some(reason) => Error::Busy { reason, message },
                None => Error::Unavailable { reason: message },
            }
        };
        self.finish(key, Err(error));
    }

    /// Fails a request whose deadline has passed.
    pub(super) fn time_out(&mut self, key: SlabKey, now: Monotonic) {
        let Some(pending) = self.requests.get(key) else { return };
        let cause = self.describe_timeout(pending, now);
        self.give_up(key, &cause);
    }

    /// Handles a response that arrived on `connection`, by finishing its request or scheduling a retry.
    pub(super) fn on_response(&mut self, io: &mut dyn Io, connection: SlabKey, mut decoded: DecodedResponse) {
        let request_id = WireRequestId(decoded.request_id);
        let Some(source_connection) = self.connections.get_mut(connection) else { return };
        source_connection.in_flight = source_connection.in_flight.saturating_sub(request_id.request_count());
        let address = source_connection.address;
        // Late responses to requests that have already finished are dropped.
        let Some(key) = self.resolve_request(request_id, connection) else { return };
        let Some(pending) = self.requests.get_mut(key) else { return };
        if pending.location != RequestLocation::Sent(connection) {
            // This node was slow, so the request has been rerouted to another node. A successful reply is valid from
            // either node.
            if let Ok(reply) = decoded.response
                && pending.earlier_connections.contains(&connection)
            {
                self.finish(key, Ok(reply));
            }
            return;
        }
        if let (Request::Read(_), Ok(reply), Some(source_connection)) =
            (&pending.request, &mut decoded.response, self.connections.get_mut(connection))
        {
            let latency = io.clock().now.since(pending.sent_at);
            let round_trip = source_connection.round_trip.on_read(key, &pending.request, reply, latency);
            if let Reply::Records(page) = reply {
                page.round_trip = round_trip;
            }
        }
        if let Some(sent_at) = pending.leadership_confirmed_at(&decoded.response) {
            let route = pending.route;
            self.on_leader_confirmed(route, address, sent_at);
        }
        if let Err(RequestError::NotLeader { hint: Some(node), address: Some(redirect_to) }) =
            &decoded.response
            && self.options.tls.is_some()
            && let Ok(redirect_to) = redirect_to.parse()
        {
            let redirect_to = self.address_table.resolve_wildcard(redirect_to, address);
            self.expect_node(redirect_to, *node);
        }
        let Some(pending) = self.requests.get_mut(key) else { return };
        // Random bits are needed only for the backoff after a rejection, and drawing them occasionally costs a system
        // call.
        let (now, random) = (io.clock().now, if decoded.response.is_err() { io.random() } else { 0 });
        let back_off = self.options.back_off;
        let is_for_leader = matches!(pending.route, RouteKey::Leader(_));
        let route = self.routes.entry(pending.route).or_default();
        // The old node has responded to the newest append, so the ordering barrier can be lifted.
        if route.newest_append == Some(key) && route.barrier_until != Monotonic(0) {
            (route.barrier_until, self.dispatch_at) = (Monotonic(0), Monotonic(0));
        }
        pending.rejected_by = decoded.response.is_err().then_some(address);
        pending.busy_reason = match &decoded.response {
            Err(RequestError::Busy { reason, .. }) => Some(*reason),
            _ => None,
        };
        match decoded.response {
            Ok(reply) => {
                route.record_success();
                if is_for_leader && route.leader.is_none() {
                    route.leader = Some(address);
                }
                let route = pending.route;
                match &reply {
                    Reply::Routes(routes) => self.apply_routes(routes, address, now),
                    _ => self.refresh_routes_if_due(connection, route, now),
                }
                self.finish(key, Ok(reply));
            }
            // The target node redirects to another of its shards (threads), each of which has its own address.
            Err(RequestError::NotLeader { hint: Some(node), address: Some(redirect_to) })
                if pending.route == RouteKey::Node(node)
                    && pending.redirects < REDIRECTS_MAX
                    && let Ok(redirect_to) = redirect_to.parse() =>
            {
                pending.redirects += 1;
                route.leader = Some(self.address_table.resolve_wildcard(redirect_to, address));
                pending.redirect_shard = route.leader;
                self.requeue(key);
            }
            Err(RequestError::NotLeader { hint, address: redirect_to }) if is_for_leader => {
                let leader = redirect_to
                    .and_then(|text| text.parse().ok())
                    .map(|candidate| self.address_table.resolve_wildcard(candidate, address))
                    .or_else(|| hint.and_then(|node| self.nodes.get(&node).copied()))
                    .filter(|candidate| *candidate != address);
                let description = match (leader, hint) {
                    (Some(leader), _) => {
                        format!("not the leader, redirects to {}", self.address_table[leader])
                    }
                    (None, Some(hint)) => {
                        format!("not the leader, redirects to node {hint}, whose address is unknown")
                    }
                    (None, None) => "knows no leader".into(),
                };
                let states = &self.address_states;
                let is_suspected =
                    |candidate: &AddressId| states.get(candidate).is_some_and(|state| state.is_suspected);
                // Nodes without a replica may redirect to each other forever, so after the redirect limit the client
                // tries all addresses round-robin.
                match leader.filter(|candidate| !is_suspected(candidate) && pending.redirects < REDIRECTS_MAX)
                {
                    Some(leader) => {
                        // Forget an earlier leader that is unreachable now, because a redirect does not replace a
                        // leader that was learned from another node.
                        let is_backing_off = |known_leader: &AddressId| {
                            states.get(known_leader).is_some_and(|state| state.retry_at > now)
                        };
                        route.leader = route.leader.filter(|known_leader| !is_backing_off(known_leader));
                        route.record_redirect(address, leader);
                        pending.redirects += 1;
                    }
                    None => {
                        route.record_miss(address, &self.addresses);
                        route.start_backoff(now, back_off, Duration::ZERO, random);
                    }
                }
                let route = pending.route;
                self.on_redirect(connection, route, now);
                self.record_outcome(address, description);
                self.requeue(key);
                self.raise_barrier(route, connection, now);
            }
            Err(error @ (RequestError::Busy { .. } | RequestError::Unavailable { .. })) => {
                let delay_min = match &error {
                    RequestError::Busy { retry_after, .. } => *retry_after,
                    _ => {
                        route.record_miss(address, &self.addresses);
                        Duration::ZERO
                    }
                };
                let (initial_delay, delay_max) = back_off;
                // A leadership transfer takes a few durable writes, so it is polled at the node's shorter interval.
                let is_transfer =
                    pending.busy_reason == Some(BusyReason::Transferring) && !delay_min.is_zero();
                let initial_delay = if is_transfer { initial_delay.min(delay_min) } else { initial_delay };
                route.start_backoff(now, (initial_delay, delay_max), delay_min.min(delay_max), random);
                self.record_outcome(address, error.to_string());
                self.requeue(key);
            }
            // This node timed out waiting for the entry that a read-your-writes (`Session`) read requires. Another node
            // may have it.
            Err(error @ RequestError::Ahead { high_water, .. })
                if is_for_leader && pending.may_retry_session_read(high_water, now) =>
            {
                route.record_miss(address, &self.addresses);
                self.record_outcome(address, error.to_string());
                self.requeue(key);
            }
            // This node has no replica of the partition. Another node may have one, possibly a node that the client
            // does not know yet.
            Err(error @ RequestError::NoSuchPartition(partition))
                if is_for_leader && may_exist(self.bootstrap_partitions, partition) =>
            {
                pending.redirects += 1;
                route.record_miss(address, &self.addresses);
                if pending.redirects as usize >= self.addresses.len() {
                    route.start_backoff(now, back_off, Duration::ZERO, random);
                }
                let route = pending.route;
                self.request_routes(connection, route, now);
                self.record_outcome(address, error.to_string());
                self.requeue(key);
            }
            // The node appended the request, and lost its leadership before the entry was committed.
            Err(RequestError::Unknown) => {
                if pending.is_non_idempotent() {
                    let reason =
                        format!("{} lost its leadership before the commit", self.address_table[address]);
                    return self.give_up(key, &reason);
                }
                pending.is_ambiguous = true;
                route.record_miss(address, &self.addresses);
                route.start_backoff(now, back_off, Duration::ZERO, random);
                self.record_outcome(address, "lost its leadership before the commit");
                self.requeue(key);
            }
            // An earlier attempt may be in the log, or may still get there. Only some rejections rule that out.
            Err(error)
                if pending.is_ambiguous && pending.is_write() && !pending.is_definitive_rejection(&error) =>
            {
                let reason = format!(
                    "an earlier attempt got no response, and {} rejected the retry ({error})",
                    self.address_table[address]
                );
                self.give_up(key, &reason);
            }
            Err(error @ RequestError::SequenceGap { .. }) => {
                let has_earlier_in_flight = pending.session().is_some_and(|(session, sequence)| {
                    self.sessions
                        .get(&session)
                        .and_then(BTreeSet::first)
                        .is_some_and(|lowest| *lowest < sequence)
                });
                if !has_earlier_in_flight && pending.is_ambiguous {
                    let reason = format!(
                        "an earlier attempt got no response, and {} rejected the retry ({error})",
                        self.address_table[address]
                    );
                    return self.give_up(key, &reason);
                }
                if !has_earlier_in_flight {
                    return self.finish(key, Err(Error::Rejected(error)));
                }
                // The gap is temporary, because an append with an earlier sequence number is still being retried.
                route.start_backoff(now, back_off, Duration::ZERO, random);
                self.record_outcome(address, error.to_string());
                self.requeue(key);
            }
            Err(error) => self.finish(key, Err(Error::Rejected(error))),
        }
    }

    /// Raises the route's ordering barrier if its newest append is still pending on `connection`, whose node is not the
    /// leader. Otherwise retried and new requests could overtake the appends that the node has yet to reject.
    fn raise_barrier(&mut self, route: RouteKey, connection: SlabKey, now: Monotonic) {
        let route = self.routes.entry(route).or_default();
        let newest = route.newest_append.and_then(|key| self.requests.get(key));
        if newest.is_some_and(|pending| {
            pending.location == RequestLocation::Queued(connection)
                || pending.location == RequestLocation::Sent(connection)
        }) {
            route.barrier_until = now.after(BARRIER_TIMEOUT);
        }
    }

    /// Renews an expired barrier of [`Self::raise_barrier`] unless the node is suspected. The node may be alive and
    /// merely slow to redirect the remaining appends, because it throttles this client.
    pub(super) fn extend_barrier(&mut self, key: RouteKey, now: Monotonic) {
        // A `barrier_until` of 0 means that there is no barrier.
        let Some(route) =
            self.routes.get_mut(&key).filter(|route| (1..=now.0).contains(&route.barrier_until.0))
        else {
            return;
        };
        route.barrier_until = Monotonic(0);
        if let Some(newest) = route.newest_append.and_then(|key| self.requests.get(key))
            && let RequestLocation::Queued(connection) | RequestLocation::Sent(connection) = newest.location
            && self
                .connections
                .get(connection)
                .is_some_and(|connection| !self.is_suspected(connection.address))
        {
            self.raise_barrier(key, connection, now);
        }
    }

    /// Handles a connection that broke or could not be established. Its requests are rerouted, or end with an unknown
    /// outcome.
    pub(super) fn on_connection_lost(&mut self, io: &mut dyn Io, key: SlabKey, failure: ConnectionFailure) {
        let Some(connection) =
            self.connections.get_mut(key).filter(|connection| connection.state != ConnectionState::Closed)
        else {
            return;
        };
        let (address, lane) = (connection.address, connection.lane);
        let was_connecting = connection.state == ConnectionState::Connecting;
        let ConnectionFailure { status, reason } = failure;
        let status = match connection.state {
            ConnectionState::Up => ConnectStatus::Pending,
            _ if connection.pipe.as_ref().is_some_and(Pipe::has_layer_failed) => ConnectStatus::Denied,
            _ => status,
        };
        connection.state = ConnectionState::Closed;
        connection.queue.clear();
        match &mut connection.pipe {
            Some(pipe) => pipe.close(io),
            None => {
                self.connections.remove(key);
            }
        }
        self.connections_by_lane.remove(&(address, lane));
        if was_connecting {
            self.abandon_connect(key, address);
        }
        let (now, random) = (io.clock().now, io.random());
        let state = self.address_states.entry(address).or_default();
        state.record_failure(now, self.options.back_off, random);
        (state.is_suspected, state.connect_status) = (false, status);
        state.last_outcome.clone_from(&reason);
        let affected_requests: Vec<SlabKey> = self
            .requests
            .iter()
            .filter(|(_, pending)| {
                matches!(pending.location, RequestLocation::Queued(connection) | RequestLocation::Sent(connection)
                    if connection == key)
            })
            .map(|(request, _)| request)
            .collect();
        let reason = format!("lost the connection to {} ({reason})", self.address_table[address]);
        for request in affected_requests {
            let Some(pending) = self.requests.get_mut(request) else { continue };
            let was_sent = matches!(pending.location, RequestLocation::Sent(_));
            self.routes.entry(pending.route).or_default().record_miss(address, &self.addresses);
            // A response with routes may itself have broken the connection, so a routes request is not retried. Later
            // redirects trigger a new one.
            let is_routes_request =
                pending.is_internal && matches!(pending.request, Request::Read(Read::Routes { .. }));
            if is_routes_request || was_sent && pending.is_non_idempotent() {
                self.give_up(request, &reason);
            } else {
                (pending.busy_reason, pending.rejected_by) = (None, None);
                pending.is_ambiguous |= was_sent;
                self.requeue(request);
            }
        }
        if status == ConnectStatus::Denied {
            self.fail_denied_requests(address);
        }
    }

    /// Fails the requests that could only go to nodes that deny this client access, because a retry would not help
    /// them.
    fn fail_denied_requests(&mut self, address: AddressId) {
        let reason =
            format!("{}: {}", self.address_table[address], self.address_states[&address].last_outcome);
        let all_deny =
            self.addresses.iter().all(|known_address| {
                self.address_states.get(known_address).is_some_and(AddressState::denies_client)
            }) && self.connections.iter().all(|(_, connection)| connection.state != ConnectionState::Up);
        for key in self.requests.keys() {
            match self.requests.get(key).filter(|pending| {
                all_deny
                    || pending.route == RouteKey::Address(address)
                        && pending.location == RequestLocation::Waiting
            }) {
                Some(pending) if pending.is_ambiguous && pending.is_write() => self.give_up(key, &reason),
                Some(_) => self.finish(key, Err(RequestError::Denied { reason: reason.clone() }.into())),
                None => {}
            }
        }
    }
}
