//! Handling of responses, timeouts and broken connections. Each request either succeeds, is rejected, is retried, or
//! ends with an unknown outcome. This module carries out what [`disposition`] decides about an error.

use super::Dispatcher;
use super::coalescing::WireRequestId;
use super::disposition::{Backoff, Disposition, Facts, REDIRECTS_MAX, Redirect, disposition};
use super::pending_request::RequestLocation;
use super::wait_policy::allow_follower;
use crate::Error;
use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::route::{AddressId, Route, RouteKey};
use core::time::Duration;
use tidelog_connection::SlabKey;
use tidelog_io::Io;
use tidelog_protocol::frame::DecodedResponse;
use tidelog_protocol::{Read, Reply, Request, RequestError, UnavailableReason};
use tidelog_types::{Address, Monotonic, NodeId};

/// The description of a node that has responded with [`RequestError::Unknown`].
const LOST_LEADERSHIP: &str = "lost its leadership before the commit";

/// An attempt of a request that has just got its response.
#[derive(Clone, Copy)]
struct Attempt {
    request: SlabKey,
    /// The connection that carried the attempt, and its address.
    connection: SlabKey,
    address: AddressId,
    now: Monotonic,
}

impl Dispatcher {
    /// Handles a response that arrived on `connection`, by finishing its request or scheduling a retry.
    pub(super) fn on_response(&mut self, io: &mut dyn Io, connection: SlabKey, mut decoded: DecodedResponse) {
        let request_id = WireRequestId(decoded.request_id);
        let Some(source_connection) = self.connections.get_mut(connection) else { return };
        source_connection.in_flight = source_connection.in_flight.saturating_sub(request_id.request_count());
        let address = source_connection.address;
        // Late responses to requests that have already finished are dropped.
        let Some(key) = self.requests.resolve(request_id, connection) else { return };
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
        let now = io.clock().now;
        if let (Request::Read(_), Ok(reply)) = (&pending.request, &mut decoded.response) {
            let latency = now.since(pending.sent_at);
            let round_trip = source_connection.round_trip.on_read(key, &pending.request, reply, latency);
            if let Reply::Records(page) = reply {
                page.round_trip = round_trip;
            }
        }
        if let Some(sent_at) = pending.leadership_confirmed_at(&decoded.response) {
            let route = pending.route;
            self.on_leader_confirmed(route, address, sent_at);
        }
        let attempt = Attempt { request: key, connection, address, now };
        match decoded.response {
            Ok(reply) => self.on_reply(attempt, reply),
            // Random bits are needed only for the backoff after an error, and drawing them occasionally costs a system
            // call.
            Err(error) => self.on_error(attempt, error, io.random()),
        }
    }

    /// Finishes a request that has succeeded, and lets its route learn from that.
    #[inline]
    fn on_reply(&mut self, attempt: Attempt, reply: Reply) {
        let Attempt { request, connection, address, now } = attempt;
        let Some(pending) = self.requests.get(request) else { return };
        let route = self.routes.on_response(pending.route, request);
        route.record_success();
        if pending.is_for_leader() && route.leader.is_none() {
            route.leader = Some(address);
        }
        match &reply {
            Reply::Routes(routes) => {
                self.routes.apply_routes(routes, address, &mut self.directory, &self.requests, now)
            }
            _ => self.refresh_routes_if_due(connection, pending.route, now),
        }
        self.finish(request, Ok(reply));
    }

    /// Finishes, redirects or retries a request that has got an error. `random` is the jitter of a backoff.
    fn on_error(&mut self, attempt: Attempt, error: RequestError, random: u64) {
        let Attempt { request, address, now, .. } = attempt;
        if let RequestError::NotLeader { hint: Some(node), address: Some(redirect_to) } = &error
            && self.options.tls.is_some()
            && let Ok(redirect_to) = redirect_to.parse()
        {
            let redirect_to = self.directory.resolve_wildcard(redirect_to, address);
            self.directory.expect_node(redirect_to, *node);
        }
        let facts = Facts {
            now,
            address_count: self.directory.known_addresses().len(),
            bootstrap_partitions: self.directory.bootstrap_partitions(),
            has_earlier_append: self
                .requests
                .get(request)
                .is_some_and(|pending| self.requests.has_earlier_append(pending)),
        };
        let Some(pending) = self.requests.get_mut(request) else { return };
        let route = self.routes.on_response(pending.route, request);
        pending.rejected_by = Some(address);
        pending.busy_reason = match &error {
            RequestError::Busy { reason, .. } => Some(*reason),
            _ => None,
        };
        match disposition(pending, &error, facts) {
            Disposition::Reject => self.finish(request, Err(Error::Rejected(error))),
            Disposition::Unknown => {
                let node = &self.directory[address];
                let cause = match error {
                    RequestError::Unknown => format!("{node} {LOST_LEADERSHIP}"),
                    _ => {
                        format!("an earlier attempt got no response, and {node} rejected the retry ({error})")
                    }
                };
                self.give_up(request, &cause);
            }
            Disposition::Redirect(Redirect::Shard(shard)) => {
                pending.redirects += 1;
                route.leader = Some(self.directory.resolve_wildcard(shard, address));
                pending.redirect_shard = route.leader;
                self.routes.requeue(request, &mut self.requests);
            }
            Disposition::Redirect(Redirect::Leader { hint, address: leader }) => {
                self.redirect_to_leader(attempt, hint, leader, random);
            }
            Disposition::Redirect(Redirect::Replica { backoff }) => {
                pending.redirects += 1;
                route.record_miss(address, self.directory.known_addresses());
                start_backoff(route, backoff, self.options.back_off, now, random);
                let route = pending.route;
                self.request_routes(attempt.connection, route, now);
                self.directory.record_outcome(address, error.to_string());
                self.routes.requeue(request, &mut self.requests);
            }
            Disposition::Retry { miss, backoff, may_have_effect } => {
                pending.is_ambiguous |= may_have_effect;
                if matches!(error, RequestError::Unavailable { reason: UnavailableReason::Unreadable, .. }) {
                    allow_follower(&mut pending.request);
                }
                if miss {
                    route.record_miss(address, self.directory.known_addresses());
                }
                start_backoff(route, backoff, self.options.back_off, now, random);
                let description = match error {
                    RequestError::Unknown => LOST_LEADERSHIP.into(),
                    _ => error.to_string(),
                };
                self.directory.record_outcome(address, description);
                self.routes.requeue(request, &mut self.requests);
            }
        }
    }

    /// Returns a request to its route after a node has responded that it is not the leader. `hint` and `redirect_to`
    /// are the leader's ID and address, as far as that node has named them.
    fn redirect_to_leader(
        &mut self,
        attempt: Attempt,
        hint: Option<NodeId>,
        redirect_to: Option<Address>,
        random: u64,
    ) {
        let Attempt { request, connection, address, now } = attempt;
        let Some(pending) = self.requests.get_mut(request) else { return };
        let leader = redirect_to
            .map(|candidate| self.directory.resolve_wildcard(candidate, address))
            .or_else(|| hint.and_then(|node| self.directory.node_address(node)))
            .filter(|candidate| *candidate != address);
        let description = match (leader, hint) {
            (Some(leader), _) => {
                format!("not the leader, redirects to {}", self.directory[leader])
            }
            (None, Some(hint)) => {
                format!("not the leader, redirects to node {hint}, whose address is unknown")
            }
            (None, None) => "knows no leader".into(),
        };
        let route = self.routes.entry(pending.route);
        // Nodes without a replica may redirect to each other forever, so after the redirect limit the client tries all
        // addresses round-robin.
        match leader
            .filter(|leader| !self.directory.is_suspected(*leader) && pending.redirects < REDIRECTS_MAX)
        {
            Some(leader) => {
                // Forget an earlier leader that is unreachable now, because a redirect does not replace a leader that
                // was learned from another node.
                route.leader =
                    route.leader.filter(|known_leader| !self.directory.is_backing_off(*known_leader, now));
                route.record_redirect(address, leader);
                pending.redirects += 1;
            }
            None => {
                route.record_miss(address, self.directory.known_addresses());
                route.start_backoff(now, self.options.back_off, Duration::ZERO, random);
            }
        }
        let route = pending.route;
        self.on_redirect(connection, route, now);
        self.directory.record_outcome(address, description);
        self.routes.requeue(request, &mut self.requests);
        self.routes.raise_barrier(route, connection, &self.requests, now);
    }

    /// Fails the requests whose deadlines have passed.
    pub(super) fn time_out_requests(&mut self, io: &dyn Io, now: Monotonic) {
        for key in self.requests.keys_where(|pending| pending.deadline <= now) {
            if self.extend_for_download(key, now) {
                continue;
            }
            self.suspect_after_timeout(key, io);
            let Some(pending) = self.requests.get(key) else { continue };
            let cause = self.describe_timeout(pending, now);
            self.give_up(key, &cause);
        }
        self.requests.schedule_deadline_scan(now);
    }

    /// Closes the connections that have timed out, and sends keepalives on idle ones.
    pub(super) fn time_out_connections(&mut self, io: &mut dyn Io, now: Monotonic) {
        for key in self.connections.begin_timeout_check(now) {
            if let Some(failure) = self.connections.check_timeout(io, key, &self.options, now) {
                self.on_connection_lost(io, key, failure);
            }
        }
    }

    /// Handles a connection that broke or could not be established. Its requests are rerouted, or end with an unknown
    /// outcome.
    pub(super) fn on_connection_lost(&mut self, io: &mut dyn Io, key: SlabKey, failure: ConnectionFailure) {
        let Some((address, status)) = self.connections.close(io, &mut self.directory, key, &failure) else {
            return;
        };
        let affected_requests =
            self.requests.keys_where(|pending| pending.location.connection() == Some(key));
        let reason = format!("lost the connection to {} ({})", self.directory[address], failure.reason);
        for request in affected_requests {
            let Some(pending) = self.requests.get_mut(request) else { continue };
            let was_sent = matches!(pending.location, RequestLocation::Sent(_));
            self.routes.entry(pending.route).record_miss(address, self.directory.known_addresses());
            // A response with routes may itself have broken the connection, so a routes request is not retried. Later
            // redirects trigger a new one.
            let is_routes_request =
                pending.is_internal && matches!(pending.request, Request::Read(Read::Routes { .. }));
            if is_routes_request || was_sent && pending.is_non_idempotent() {
                self.give_up(request, &reason);
            } else {
                (pending.busy_reason, pending.rejected_by) = (None, None);
                pending.is_ambiguous |= was_sent;
                self.routes.requeue(request, &mut self.requests);
            }
        }
        if status == ConnectStatus::Denied {
            self.fail_denied_requests(address, &failure.reason);
        }
    }

    /// Fails the requests that could only go to nodes that deny this client access, because a retry would not help
    /// them. The node at `address` has just done so, and `denial` is its reason.
    fn fail_denied_requests(&mut self, address: AddressId, denial: &str) {
        let reason = format!("{}: {denial}", self.directory[address]);
        let all_deny = self.directory.is_denied_everywhere() && !self.connections.is_any_up();
        for key in self.requests.keys() {
            let Some(pending) = self.requests.get(key) else { continue };
            let waits_for_address =
                pending.route == RouteKey::Address(address) && pending.location == RequestLocation::Waiting;
            if !all_deny && !waits_for_address {
                continue;
            }
            if pending.is_ambiguous && pending.is_write() {
                self.give_up(key, &reason);
            } else {
                self.finish(key, Err(RequestError::Denied { reason: reason.clone() }.into()));
            }
        }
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

    /// Removes a request, and delivers `result` to its caller unless it is one of the client's internal requests.
    pub(super) fn finish(&mut self, key: SlabKey, result: Result<Reply, Error>) {
        if let Some(position) = self.requests.finish(key, result) {
            self.routes.remove_waiting(position);
        }
    }
}

/// Starts a backoff of a route, within the bounds of [`ClientOptions::back_off`](crate::ClientOptions::back_off).
fn start_backoff(
    route: &mut Route,
    backoff: Backoff,
    (initial_delay, delay_max): (Duration, Duration),
    now: Monotonic,
    random: u64,
) {
    let (initial_delay, delay_min) = match backoff {
        Backoff::None => return,
        Backoff::Exponential => (initial_delay, Duration::ZERO),
        Backoff::AtLeast(delay) => (initial_delay, delay),
        Backoff::StartingAt(delay) => (initial_delay.min(delay), delay),
    };
    route.start_backoff(now, (initial_delay, delay_max), delay_min.min(delay_max), random);
}
