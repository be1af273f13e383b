//! Explains failures to the user: why the client has no connection, and why a request has timed out. The explanations
//! are built from the last response or failure of each address.

use super::suspicion::HELLO_TIMEOUT_MAX;
use super::{Dispatcher, PendingRequest, RequestLocation};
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
        if self.connections.iter().any(|(_, connection)| connection.state == ConnectionState::Up) {
            return Ok(self.cluster_name.clone());
        }
        let (now, mut attempts) = (io.clock().now, Vec::new());
        for address in self.addresses.clone() {
            let state = self.address_states.get(&address);
            let status = state.map_or(ConnectStatus::Pending, |state| state.connect_status);
            let (back_off, address_count) = (self.options.back_off, self.addresses.len());
            if state.is_none_or(|state| state.next_connect_at(now, back_off, address_count) <= now) {
                let lane = 0;
                self.get_or_open_connection(io, address, lane, now);
            }
            let reason = self.describe_last_outcome(address, now);
            attempts.push(ConnectAttempt { address: self.address_table[address].clone(), status, reason });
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
            RouteKey::Node(node) => self.nodes.get(&node).copied(),
            RouteKey::Address(address) => Some(address),
        };
        let addresses: BTreeSet<AddressId> = match (fixed_address, self.missing_quorum()) {
            (Some(address), _) => [sent_to.unwrap_or(address)].into(),
            (None, Some(nodes)) if pending.busy_reason.is_none() => {
                return format!("no quorum: {} unreachable ({timed_out})", nodes_are(&nodes));
            }
            (None, _) => self.addresses.iter().chain(self.address_states.keys()).copied().collect(),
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
        let reasons =
            group_by_reason(reasons.map(|(address, reason)| (&self.address_table[address], reason)));
        format!("{timed_out} ({reasons})")
    }

    /// Returns the unreachable nodes if the remaining nodes are not a majority of the cluster. Returns `None` if no
    /// node is reachable, because the problem is then more likely on the client's side.
    fn missing_quorum(&self) -> Option<Vec<NodeId>> {
        // A surviving node holds a read while it waits for a quorum, so it may be suspected too. In that case, count
        // only the nodes whose connections have failed.
        [AddressState::is_unreachable, AddressState::has_failed].into_iter().find_map(|is_down| {
            let is_unreachable = |address| self.address_states.get(address).is_some_and(is_down);
            let unreachable = self.nodes.iter().filter(|(_, address)| is_unreachable(address));
            let unreachable = Vec::from_iter(unreachable.map(|(node, _)| *node));
            (1..=self.nodes.len() / 2)
                .contains(&(self.nodes.len() - unreachable.len()))
                .then_some(unreachable)
        })
    }

    /// Describes the last response or failure of a node.
    fn describe_last_outcome(&self, address: AddressId, now: Monotonic) -> String {
        let state = self.address_states.get(&address);
        let last_outcome = state.map(|state| &state.last_outcome).filter(|outcome| !outcome.is_empty());
        let connections = self.connections_by_lane.range((address, 0)..=(address, u32::MAX));
        let connecting_connection = connections
            .filter_map(|(_, key)| self.connections.get(*key))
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
