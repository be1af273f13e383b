//! Failure detection for slow nodes. A node becomes *suspected* when it has been silent for longer than its share of a
//! request's timeout. The client then tries other nodes as well.
//!
//! The connection to a suspected node stays open. The suspicion ends when bytes arrive from the node, or when the
//! connection ends. A non-idempotent append that a suspected node may have accepted is never sent to another node. It
//! waits until the node responds, the request times out, the connection is closed, or another node responds as the
//! leader.
//!
//! A node's *hello* is its first frame on a connection. A *route* holds the known leader and the
//! waiting requests of one destination.

use super::{Dispatcher, PendingRequest, RequestLocation};
use crate::connection::ConnectionState;
use crate::route::AddressId;
use crate::route::RouteKey;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_connection::SlabKey;
use tidelog_io::Io;
use tidelog_protocol::{ConsistencyLevel, Read, Request, Start, WaitPolicy};
use tidelog_types::Monotonic;

/// The lower and upper bound of the time to wait for a node's hello.
const HELLO_TIMEOUT_MIN: Duration = Duration::from_millis(10);
pub(super) const HELLO_TIMEOUT_MAX: Duration = Duration::from_millis(250);
/// Lower bound of the silence that is tolerated after a node's hello.
const SILENCE_MIN: Duration = Duration::from_millis(50);
/// The maximum number of slow connections that a request remembers. Responses from further connections are ignored.
const EARLIER_CONNECTIONS_MAX: usize = 8;

impl Dispatcher {
    pub(super) fn is_suspected(&self, address: AddressId) -> bool {
        self.address_states.get(&address).is_some_and(|state| state.is_suspected)
    }

    /// Returns the silence that is tolerated for a request with this deadline. Each known address gets an equal share
    /// of the remaining time, so that all of them can be tried, and one more share is left as a margin.
    fn timeout_share(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        let shares = u32::try_from(self.addresses.len()).unwrap_or(u32::MAX).saturating_add(1);
        deadline.since(now) / shares
    }

    /// Returns how long a request with this deadline waits for the hello of a node.
    pub(super) fn hello_timeout(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        self.timeout_share(deadline, now).clamp(HELLO_TIMEOUT_MIN, HELLO_TIMEOUT_MAX)
    }

    /// Returns the longest silence that is tolerated from a node with requests in flight. Such a node sends a keepalive
    /// every 0.4 s. The default of 0.6 s is a little less than the usual time to fail over from an unreachable leader.
    fn silence_max(&self) -> Duration {
        self.options.connection_timeout / 5
    }

    /// Starts timing the node's silence, after a request was queued for a connection or sent over it.
    pub(super) fn start_suspicion_timer(&mut self, connection: SlabKey, deadline: Monotonic, now: Monotonic) {
        let (share, silence_max) = (self.timeout_share(deadline, now), self.silence_max());
        let hello_timeout = self.hello_timeout(deadline, now);
        let Some(connection) = self.connections.get_mut(connection) else { return };
        let timeout = match connection.state {
            ConnectionState::Up => share.max(SILENCE_MIN).min(silence_max),
            _ => hello_timeout,
        };
        if connection.suspicion_timer.is_none_or(|(_, current_timeout)| timeout < current_timeout) {
            let since = connection.suspicion_timer.map_or(now, |(since, _)| since);
            connection.suspicion_timer = Some((since, timeout));
            let suspect_at = since.after(timeout);
            self.suspicion_check_at =
                Some(self.suspicion_check_at.map_or(suspect_at, |check_at| check_at.min(suspect_at)));
        }
    }

    /// Marks the nodes of connections that have been silent for too long as suspected.
    pub(super) fn detect_silent_nodes(&mut self, now: Monotonic) {
        if self.suspicion_check_at.is_none_or(|check_at| check_at > now) {
            return;
        }
        self.suspicion_check_at = None;
        let mut suspects = Vec::new();
        for key in self.connections.keys() {
            let Some(connection) = self.connections.get_mut(key) else { continue };
            let is_waiting = match connection.state {
                ConnectionState::Up => connection.in_flight > 0,
                ConnectionState::Closed => false,
                ConnectionState::Idle | ConnectionState::Connecting | ConnectionState::AwaitingHello => {
                    !connection.queue.is_empty()
                }
            };
            let Some((since, timeout)) = connection.suspicion_timer.filter(|_| is_waiting) else {
                connection.suspicion_timer = None;
                continue;
            };
            let last_activity = connection.pipe.as_ref().map_or(since, |pipe| pipe.last_received.max(since));
            let since = if connection.state == ConnectionState::Up { last_activity } else { since };
            let suspect_at = since.after(timeout);
            if suspect_at <= now {
                connection.suspicion_timer = None;
                suspects.push((connection.address, connection.state, now.since(since)));
            } else {
                self.suspicion_check_at =
                    Some(self.suspicion_check_at.map_or(suspect_at, |check_at| check_at.min(suspect_at)));
            }
        }
        for (address, state, silence) in suspects {
            self.suspect(address, &state.describe_silence(silence));
        }
    }

    /// Marks the node at `address` as suspected.
    pub(super) fn suspect(&mut self, address: AddressId, reason: &str) {
        let state = self.address_states.entry(address).or_default();
        if !state.denies_client() {
            reason.clone_into(&mut state.last_outcome);
        }
        if !std::mem::replace(&mut state.is_suspected, true) {
            self.reroute_from_suspected();
        }
    }

    /// Clears the suspicion of `address` after bytes have arrived from it.
    pub(super) fn clear_suspicion(&mut self, address: AddressId) {
        let Some(state) = self.address_states.get_mut(&address) else { return };
        if std::mem::take(&mut state.is_suspected) {
            self.reroute_from_suspected();
        }
    }

    /// Reroutes those requests at suspected nodes that can safely be sent to another node.
    fn reroute_from_suspected(&mut self) {
        if self.addresses.iter().all(|address| self.is_suspected(*address)) {
            return; // no other node is better
        }
        let mut rerouted = Vec::new();
        for key in self.requests.keys() {
            let Some(pending) = self.requests.get(key) else { continue };
            let (connection, was_sent) = match pending.location {
                RequestLocation::Queued(connection) => (connection, false),
                RequestLocation::Sent(connection) => (connection, true),
                RequestLocation::Waiting => continue,
            };
            let Some(connection) =
                self.connections.get(connection).filter(|connection| self.is_suspected(connection.address))
            else {
                continue;
            };
            if matches!(pending.route, RouteKey::Leader(_)) && !(was_sent && pending.is_non_idempotent()) {
                rerouted.push((key, connection.address, pending.location));
            }
        }
        for (key, address, location) in rerouted {
            let Some(pending) = self.requests.get_mut(key) else { continue };
            if let RequestLocation::Sent(connection) = location {
                pending.is_ambiguous |= pending.is_write();
                if pending.earlier_connections.len() < EARLIER_CONNECTIONS_MAX {
                    pending.earlier_connections.push(connection);
                }
            }
            let route = self.routes.entry(pending.route).or_default();
            route.record_miss(address, &self.addresses);
            self.requeue(key);
        }
        self.probe_leaders();
    }

    /// Returns the non-idempotent appends that suspected nodes may have accepted, with the addresses of these nodes.
    fn stuck_appends(&self) -> impl Iterator<Item = (SlabKey, &PendingRequest, AddressId)> {
        self.requests.iter().filter_map(|(key, pending)| {
            let RequestLocation::Sent(connection) = pending.location else { return None };
            let address = self.connections.get(connection)?.address;
            (pending.is_non_idempotent() && self.is_suspected(address)).then_some((key, pending, address))
        })
    }

    /// Probes for the leader of each partition whose non-idempotent appends are waiting at a suspected node, because
    /// there may be no other request that would discover a new leader. The probe is a linearizable read at the end of
    /// the log, so only a leader responds to it, and the response has no records.
    fn probe_leaders(&mut self) {
        // For each route: the latest deadline of its stuck appends, and the suspected node's address.
        let mut probes: BTreeMap<RouteKey, (Monotonic, AddressId)> = BTreeMap::new();
        for (_, pending, suspected_address) in self.stuck_appends() {
            let (deadline, _) = probes.entry(pending.route).or_insert((pending.deadline, suspected_address));
            *deadline = pending.deadline.max(*deadline);
        }
        for (route, (deadline, suspected_address)) in probes {
            let RouteKey::Leader(partition) = route else { continue };
            // Otherwise the suspected node would remain the known leader, and the client would never try a node that
            // knows the new one.
            self.routes.entry(route).or_default().record_miss(suspected_address, &self.addresses);
            let (from, consistency, wait_policy) =
                (Start::End, ConsistencyLevel::Linearizable, WaitPolicy::default());
            let lane = 0;
            self.submit_internal(
                route,
                lane,
                Request::Read(Read::Records {
                    partition,
                    from,
                    to: None,
                    bytes_max: 1,
                    consistency,
                    wait_policy,
                }),
                deadline,
            );
        }
    }

    /// Submits a request of the client's own, whose result goes to no caller, unless one is already in flight on that
    /// route. `lane` selects one of the connections to the node.
    pub(super) fn submit_internal(
        &mut self,
        route: RouteKey,
        lane: u32,
        request: Request,
        deadline: Monotonic,
    ) {
        if self.internal_requests.contains_key(&route) {
            return;
        }
        self.last_submit_order += 1;
        let key = self.requests.insert(PendingRequest {
            tag: 0,
            request,
            split: None,
            route,
            lane,
            submit_order: self.last_submit_order,
            deadline,
            location: RequestLocation::Waiting,
            timeout: self.options.timeout,
            sent_at: Monotonic(0),
            earlier_connections: Vec::new(),
            is_internal: true,
            is_ambiguous: false,
            no_retry: false,
            redirects: 0,
            redirect_shard: None,
            busy_reason: None,
            rejected_by: None,
        });
        self.deadline_scan_at = Some(self.deadline_scan_at.map_or(deadline, |at| at.min(deadline)));
        self.internal_requests.insert(route, key);
        self.requeue(key);
    }

    /// Handles a response that proves that `leader` is the leader, to a request that was sent at `sent_at`.
    /// Non-idempotent appends that were sent to a suspected node before then end with an unknown outcome, because that
    /// node was deposed or will not respond in time.
    pub(super) fn on_leader_confirmed(&mut self, route: RouteKey, leader: AddressId, sent_at: Monotonic) {
        if !self.address_states.values().any(|state| state.is_suspected) {
            return;
        }
        let abandoned_appends: Vec<(SlabKey, AddressId)> = self
            .stuck_appends()
            .filter(|(_, pending, address)| {
                pending.route == route && *address != leader && pending.sent_at < sent_at
            })
            .map(|(key, _, address)| (key, address))
            .collect();
        for (key, address) in abandoned_appends {
            let (address, leader) = (&self.address_table[address], &self.address_table[leader]);
            let reason = format!(
                "{address} stopped responding after it received the request, and {leader} is the leader now"
            );
            self.give_up(key, &reason);
        }
    }

    /// Abandons a connect that is still in progress in the kernel.
    pub(super) fn abandon_connect(&mut self, connection: SlabKey, address: AddressId) {
        let attempt =
            self.pending_connects.iter().find(|(_, key)| **key == connection).map(|(attempt, _)| *attempt);
        if let Some(attempt) = attempt {
            self.pending_connects.remove(&attempt);
            self.abandoned_connects.insert(attempt, address);
            self.address_states.entry(address).or_default().abandoned_connects += 1;
        }
    }

    /// Handles the completion of an abandoned connect.
    pub(super) fn on_abandoned_connect_done(&mut self, attempt: u64, connected: bool) {
        let Some(address) = self.abandoned_connects.remove(&attempt) else { return };
        if let Some(state) = self.address_states.get_mut(&address) {
            state.abandoned_connects = state.abandoned_connects.saturating_sub(1);
            if connected {
                state.retry_at = Monotonic(0);
            }
        }
    }

    /// Records the last response or failure of a node.
    pub(super) fn record_outcome(&mut self, address: AddressId, description: impl Into<String>) {
        self.address_states.entry(address).or_default().last_outcome = description.into();
    }

    /// Marks a node as suspected if a request timed out and the node has been silent since the request was sent.
    pub(super) fn suspect_after_timeout(&mut self, key: SlabKey, io: &dyn Io) {
        let Some(pending) = self.requests.get(key) else { return };
        let RequestLocation::Sent(connection) = pending.location else { return };
        let silent_connection = self.connections.get(connection).filter(|connection| {
            connection.pipe.as_ref().is_some_and(|pipe| pipe.last_received <= pending.sent_at)
        });
        let Some(address) = silent_connection.map(|connection| connection.address) else { return };
        // The deadline may pass just after a retry was sent. The node's earlier rejection then remains the cause.
        let reason = match self.address_states.get(&address) {
            Some(state) if pending.rejected_by == Some(address) => state.last_outcome.clone(),
            _ => ConnectionState::Up.describe_silence(io.clock().now.since(pending.sent_at)),
        };
        self.suspect(address, &reason);
    }
}
