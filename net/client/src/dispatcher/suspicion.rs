//! Failure detection for slow nodes. A node becomes *suspected* when it has been silent for longer than its share of a
//! request's timeout. The client then tries other nodes as well.
//!
//! The connection to a suspected node stays open. The suspicion ends when bytes arrive from the node, or when the
//! connection ends. A non-idempotent append that a suspected node may have accepted is never sent to another node. It
//! waits until the node responds, the request times out, the connection is closed, or another node responds as the
//! leader.

use super::Dispatcher;
use super::pending_request::{PendingRequest, RequestLocation};
use crate::connection::ConnectionState;
use crate::route::{AddressId, RouteKey};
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
    /// Returns the silence that is tolerated for a request with this deadline. Each known address gets an equal share
    /// of the remaining time, so that all of them can be tried, and one more share is left as a margin.
    fn timeout_share(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        let shares =
            u32::try_from(self.directory.known_addresses().len()).unwrap_or(u32::MAX).saturating_add(1);
        deadline.since(now) / shares
    }

    /// Returns how long a request with this deadline waits for the hello of a node.
    pub(super) fn hello_timeout(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        self.timeout_share(deadline, now).clamp(HELLO_TIMEOUT_MIN, HELLO_TIMEOUT_MAX)
    }

    /// Returns how long a request with this deadline waits for a sign of life from the node that it was sent to.
    pub(super) fn response_timeout(&self, deadline: Monotonic, now: Monotonic) -> Duration {
        // A node with requests in flight sends a keepalive every 0.4 s. The default of 0.6 s is a little less than the
        // usual time to fail over from an unreachable leader.
        let silence_max = self.options.connection_timeout / 5;
        self.timeout_share(deadline, now).max(SILENCE_MIN).min(silence_max)
    }

    /// Marks the nodes of connections that have been silent for too long as suspected.
    pub(super) fn suspect_silent_nodes(&mut self, now: Monotonic) {
        for (address, reason) in self.connections.expire_suspicion_timers(now) {
            self.suspect(address, &reason);
        }
    }

    /// Marks the node at `address` as suspected.
    fn suspect(&mut self, address: AddressId, reason: &str) {
        if self.directory.suspect(address, reason) {
            self.reroute_from_suspected();
        }
    }

    /// Clears the suspicion of `address` after bytes have arrived from it.
    pub(super) fn clear_suspicion(&mut self, address: AddressId) {
        if self.directory.clear_suspicion(address) {
            self.reroute_from_suspected();
        }
    }

    /// Reroutes those requests at suspected nodes that can safely be sent to another node.
    fn reroute_from_suspected(&mut self) {
        if self.directory.known_addresses().iter().all(|address| self.directory.is_suspected(*address)) {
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
            let Some(connection) = self
                .connections
                .get(connection)
                .filter(|connection| self.directory.is_suspected(connection.address))
            else {
                continue;
            };
            let must_stay = was_sent && pending.is_non_idempotent();
            if pending.is_for_leader() && !must_stay {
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
            let route = self.routes.entry(pending.route);
            route.record_miss(address, self.directory.known_addresses());
            self.routes.requeue(key, &mut self.requests);
        }
        self.probe_leaders();
    }

    /// Returns the non-idempotent appends that suspected nodes may have accepted, with the addresses of these nodes.
    fn stuck_appends(&self) -> impl Iterator<Item = (SlabKey, &PendingRequest, AddressId)> {
        self.requests.iter().filter_map(|(key, pending)| {
            let RequestLocation::Sent(connection) = pending.location else { return None };
            let address = self.connections.get(connection)?.address;
            (pending.is_non_idempotent() && self.directory.is_suspected(address))
                .then_some((key, pending, address))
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
            self.routes.entry(route).record_miss(suspected_address, self.directory.known_addresses());
            let from = Start::End;
            let consistency = ConsistencyLevel::Linearizable;
            let wait_policy = WaitPolicy::default();
            let lane = 0;
            self.submit_internal(
                route,
                lane,
                Request::Read(Read::Records {
                    partition,
                    from,
                    to: None,
                    bytes_max: 1,
                    is_strict: false,
                    consistency,
                    wait_policy,
                }),
                deadline,
            );
        }
    }

    /// Handles a response that proves that `leader` is the leader, to a request that was sent at `sent_at`.
    /// Non-idempotent appends that were sent to a suspected node before then end with an unknown outcome, because that
    /// node was deposed or will not respond in time.
    pub(super) fn on_leader_confirmed(&mut self, route: RouteKey, leader: AddressId, sent_at: Monotonic) {
        if !self.directory.is_any_suspected() {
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
            let address = &self.directory[address];
            let leader = &self.directory[leader];
            let reason = format!(
                "{address} stopped responding after it received the request, and {leader} is the leader now"
            );
            self.give_up(key, &reason);
        }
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
        let reason = match self.directory.state(address) {
            Some(state) if pending.rejected_by == Some(address) => state.last_outcome.clone(),
            _ => ConnectionState::Up.describe_silence(io.clock().now.since(pending.sent_at)),
        };
        self.suspect(address, &reason);
    }
}
