//! Explains failures to the user: why the client has no connection, and why a request has timed out. The explanations
//! are built from the last response or failure of each address.

use super::Dispatcher;
use super::pending_request::{PendingRequest, RequestLocation};
use super::suspicion::HELLO_TIMEOUT_MAX;
use crate::connect_error::{ConnectAttempt, ConnectError, ConnectStatus, group_by_reason};
use crate::connection::ConnectionState;
use crate::route::{AddressId, AddressState, RouteKey};
use std::collections::BTreeSet;
use tidelog_io::Io;
use tidelog_types::{Monotonic, NodeId};

impl Dispatcher {
    /// Returns the name of the cluster if the client is connected to a node. Otherwise it starts to connect to every
    /// known address whose backoff has ended.
    ///
    /// # Errors
    /// If no connection is established yet. The error has the last attempt for each address.
    pub fn check_connection(&mut self, io: &mut dyn Io) -> Result<String, ConnectError> {
        if self.connections.is_any_up() {
            return Ok(self.directory.cluster_name().to_owned());
        }
        let now = io.clock().now;
        let mut attempts = Vec::new();
        for address in self.directory.known_addresses().iter().copied() {
            let state = self.directory.state(address);
            let status = state.map_or(ConnectStatus::Pending, |state| state.connect_status);
            if self.directory.next_connect_at(address, now) <= now {
                let lane = 0;
                self.connections.get_or_open(io, &self.directory, address, lane, now);
            }
            let reason = self.describe_last_outcome(address, now);
            attempts.push(ConnectAttempt { address: self.directory[address].clone(), status, reason });
        }
        Err(ConnectError { attempts })
    }

    /// Explains why a request has not finished before its deadline.
    pub(super) fn describe_timeout(&self, pending: &PendingRequest, now: Monotonic) -> String {
        let timed_out = format!("timed out after {} ms", pending.timeout.as_millis());
        let sent_to = match pending.location {
            RequestLocation::Sent(connection) => {
                self.connections.get(connection).map(|connection| connection.address)
            }
            RequestLocation::Waiting | RequestLocation::Queued(_) => None,
        };
        // A request for one specific node does not depend on the others.
        let fixed_address = match pending.route {
            RouteKey::Leader(_) => None,
            RouteKey::Node(node) => self.directory.node_address(node),
            RouteKey::Address(address) => Some(address),
        };
        let addresses: BTreeSet<AddressId> = match (fixed_address, self.directory.missing_quorum()) {
            (Some(address), _) => [sent_to.unwrap_or(address)].into(),
            (None, Some(nodes)) if pending.busy_reason.is_none() => {
                return format!("no quorum: {} unreachable ({timed_out})", nodes_are(&nodes));
            }
            (None, _) => self.directory.all_addresses(),
        };
        let no_response = sent_to.map(|address| {
            let silence = "received the request but did not respond";
            // The deadline may pass just after a retry was sent, and the earlier rejection is then the real cause.
            if pending.rejected_by == Some(address) {
                (
                    address,
                    format!("{}; on the last retry, it {silence}", self.describe_last_outcome(address, now)),
                )
            } else {
                (address, silence.into())
            }
        });
        let others = addresses.into_iter().filter(|address| Some(*address) != sent_to);
        let others = others.map(|address| (address, self.describe_last_outcome(address, now)));
        let reasons = no_response.into_iter().chain(others);
        let reasons = group_by_reason(reasons.map(|(address, reason)| (&self.directory[address], reason)));
        format!("{timed_out} ({reasons})")
    }

    /// Describes the last response or failure of a node.
    fn describe_last_outcome(&self, address: AddressId, now: Monotonic) -> String {
        let state = self.directory.state(address);
        let last_outcome = state.map(|state| &state.last_outcome).filter(|outcome| !outcome.is_empty());
        let connecting_connection = self
            .connections
            .to_address(address)
            .find(|connection| !matches!(connection.state, ConnectionState::Up | ConnectionState::Closed))
            .filter(|_| !state.is_some_and(AddressState::denies_client))
            // An attempt that has only just begun is less informative than the outcome of the previous one.
            .filter(|connection| {
                last_outcome.is_none() || now.since(connection.state_since) >= HELLO_TIMEOUT_MAX
            });
        match (connecting_connection, last_outcome) {
            (Some(connection), _) => connection.state.describe_silence(now.since(connection.state_since)),
            (None, Some(outcome)) => outcome.clone(),
            (None, None) => "not tried".into(),
        }
    }
}

/// Formats the subject of a sentence: `node 2 is`, or `nodes 2, 3 and 4 are`.
fn nodes_are(nodes: &[NodeId]) -> String {
    match &Vec::from_iter(nodes.iter().map(NodeId::to_string))[..] {
        [others @ .., last] if !others.is_empty() => format!("nodes {} and {last} are", others.join(", ")),
        single => format!("node {} is", single.concat()),
    }
}
