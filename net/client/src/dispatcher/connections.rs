//! The client's connections: I/O completions, received frames, the hello exchange, and timeouts.
//!
//! A connection's `Pipe` does its socket I/O. Each connection begins with a *hello* from both sides, in which the node
//! reports its ID, its cluster and the addresses of the other nodes. A *seed* is an address that the client was
//! configured with. A node is *suspected* when it has been silent for too long, and requests then try other nodes.

use super::{CONNECTION_CHECK_INTERVAL, DEADLINE_SCAN_INTERVAL, Dispatcher};
use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::connection::ConnectionState;
use crate::route::{AddressId, RouteKey};
use bytes::Bytes;
use core::time::Duration;
use std::num::NonZeroU64;
use tidelog_connection::{Inbound, NetOp, Pipe, SlabKey, close_stray, parse_io_tag};
use tidelog_io::{Completion, Io, IoError, Output};
use tidelog_protocol::COALESCED_APPENDS_MAX;
use tidelog_protocol::frame::{
    self, DecodedResponse, FrameHeader, FrameKind, Rejection, RejectionCode, ServerHello, WireError,
};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Monotonic, NodeId};

/// The minimum and maximum size of a receive buffer, in bytes.
const RECV_BUFFER_BOUNDS: (usize, usize) = (PAGE_BYTES, 256 << 10);

impl Dispatcher {
    /// Handles a completion of class `Net` from the client's I/O backend.
    pub fn complete(&mut self, io: &mut dyn Io, completion: Completion) {
        let Some((op, key)) = parse_io_tag(completion.tag) else { return };
        match op {
            NetOp::Recv => self.on_receive_complete(io, key, completion),
            NetOp::Send => self.on_send_complete(io, key, completion),
            NetOp::Connect => self.on_connect_complete(io, key.0, completion.result),
            NetOp::Close => {
                if let Some(pipe) =
                    self.connections.get_mut(key).and_then(|connection| connection.pipe.as_mut())
                {
                    pipe.complete_close();
                }
            }
            NetOp::Accept | NetOp::Detached => {}
        }
        if self
            .connections
            .get(key)
            .and_then(|connection| connection.pipe.as_ref())
            .is_some_and(Pipe::is_finished)
        {
            self.connections.remove(key);
        }
    }

    /// Handles the result of the connect with number `attempt`, and sends the client's hello if it succeeded.
    fn on_connect_complete(&mut self, io: &mut dyn Io, attempt: u64, result: Result<Output, IoError>) {
        let key = self.pending_connects.remove(&attempt);
        self.on_abandoned_connect_done(attempt, result.is_ok());
        let connection = key
            .and_then(|key| self.connections.get_mut(key))
            .filter(|connection| connection.state == ConnectionState::Connecting);
        match (result, connection, key) {
            (Ok(Output::Connected { conn, .. }), Some(connection), Some(key)) => {
                let (size_min, size_max) = RECV_BUFFER_BOUNDS;
                let inbound = Inbound::new(io.buffers(), size_min, size_max);
                let mut pipe = Pipe::new(conn, key, inbound, io.clock().now);
                self.options.tls.iter().for_each(|tls| pipe.set_layer(io, tls.client_layer()));
                let mut hello = Vec::new();
                frame::put_client_hello(&mut hello, &self.options.cluster);
                pipe.send(io, [Bytes::from(hello)].into());
                pipe.receive(io);
                connection.pipe = Some(pipe);
                connection.state = ConnectionState::AwaitingHello;
                connection.state_since = io.clock().now;
            }
            // The connection was given up while the connect was in flight.
            (Ok(Output::Connected { conn, .. }), _, _) => close_stray(io, conn),
            (Err(error), Some(_), Some(key)) => {
                self.on_connection_lost(io, key, ConnectionFailure::from_connect(error))
            }
            _ => {}
        }
        self.start_connects(io);
    }

    fn on_send_complete(&mut self, io: &mut dyn Io, key: SlabKey, completion: Completion) {
        let Some(pipe) = self.connections.get_mut(key).and_then(|connection| connection.pipe.as_mut()) else {
            return;
        };
        match pipe.complete_send(io, completion) {
            Ok(_) => self.mark_dirty(key),
            Err(error) => self.on_connection_broken(io, key, &error.message),
        }
    }

    fn on_receive_complete(&mut self, io: &mut dyn Io, key: SlabKey, completion: Completion) {
        let Some(pipe) = self.connections.get_mut(key).and_then(|connection| connection.pipe.as_mut()) else {
            return;
        };
        match pipe.complete_receive(io, completion) {
            Ok(0) => self.on_connection_broken(io, key, "connection closed"),
            Ok(_) => {
                if let Some((address, ConnectionState::Up)) =
                    self.connections.get(key).map(|connection| (connection.address, connection.state))
                {
                    self.clear_suspicion(address);
                }
                if let Err(error) = self.process_received(io, key) {
                    self.on_connection_lost(io, key, error);
                }
            }
            Err(error) => self.on_connection_broken(io, key, &error.message),
        }
    }

    /// Handles a connection that the other side has closed or reset. A node explains why it rejects a client, so a
    /// close before its hello suggests another protocol. For example, a Kafka broker closes the connection.
    fn on_connection_broken(&mut self, io: &mut dyn Io, key: SlabKey, reason: &str) {
        let is_unexplained = self.connections.get(key).is_some_and(|connection| {
            connection.state == ConnectionState::AwaitingHello
                && !connection.pipe.as_ref().is_some_and(Pipe::has_layer_failed)
        });
        let reason = if is_unexplained { "connection closed without a Tidelog handshake" } else { reason };
        self.on_connection_lost(io, key, ConnectionFailure::new(ConnectStatus::WrongProtocol, reason));
    }

    /// Handles the complete frames of a connection, and then starts the next receive. Responses that precede an invalid
    /// frame are still processed.
    fn process_received(&mut self, io: &mut dyn Io, key: SlabKey) -> Result<(), ConnectionFailure> {
        let mut responses = std::mem::take(&mut self.response_buffer);
        let outcome = self.decode_frames(key, io.clock().now, &mut responses);
        if outcome.is_ok()
            && let Some(pipe) = self.connections.get_mut(key).and_then(|connection| connection.pipe.as_mut())
        {
            pipe.receive(io);
        }
        for response in responses.drain(..) {
            self.on_response(io, key, response);
        }
        self.response_buffer = responses;
        self.record_download(key);
        self.mark_dirty(key);
        outcome
    }

    fn decode_frames(
        &mut self,
        key: SlabKey,
        now: Monotonic,
        responses: &mut Vec<DecodedResponse>,
    ) -> Result<(), ConnectionFailure> {
        let to_failure = |error: WireError| match error {
            WireError::Magic => ConnectionFailure::new(
                ConnectStatus::WrongProtocol,
                "the response is not in Tidelog's protocol",
            ),
            WireError::OldNode | WireError::Version(_) => {
                ConnectionFailure::new(ConnectStatus::WrongVersion, error.to_string())
            }
            _ => ConnectionFailure::new(ConnectStatus::WrongProtocol, error.to_string()),
        };
        while let Some(connection) = self.connections.get_mut(key) {
            let state = connection.state;
            let Some(inbound) = connection.pipe.as_mut().map(|pipe| &mut pipe.inbound) else { break };
            let Some(header) = inbound.frame().map_err(to_failure)? else { break };
            match (state, header.kind) {
                (_, FrameKind::Keepalive) => {}
                (_, FrameKind::Rejected) => {
                    let rejection = Rejection::decode(&header, inbound.meta()).map_err(to_failure)?;
                    let status = match rejection.code {
                        Some(RejectionCode::Denied) => ConnectStatus::Denied,
                        Some(RejectionCode::ClusterName) => ConnectStatus::WrongNode,
                        Some(RejectionCode::Protocol) => ConnectStatus::WrongProtocol,
                        _ => ConnectStatus::Unresponsive,
                    };
                    return Err(ConnectionFailure::new(status, rejection.reason));
                }
                (ConnectionState::AwaitingHello, FrameKind::ServerHello) => {
                    let hello = ServerHello::decode(&header, inbound.meta()).map_err(to_failure)?;
                    connection.round_trip.on_probe(now.since(connection.state_since));
                    self.on_hello(key, &hello)?;
                }
                (ConnectionState::Up, kind) => {
                    decode_frame_responses(kind, inbound, &header, responses).map_err(to_failure)?
                }
                (_, kind) => return Err(to_failure(WireError::Unexpected(kind))),
            }
            if let Some(pipe) = self.connections.get_mut(key).and_then(|connection| connection.pipe.as_mut())
            {
                pipe.inbound.advance();
            }
        }
        Ok(())
    }

    /// Records that the cluster has named `node` for an address, so that its TLS certificate can be checked. Seed
    /// addresses are exempt, because they may lead to any node.
    pub(super) fn expect_node(&mut self, address: AddressId, node: NodeId) {
        if self.options.tls.is_some() && !self.seed_addresses().contains(&address) {
            self.address_states.entry(address).or_default().expected_node = Some(node);
        }
    }

    /// Checks the identity and the cluster of the node that sent `hello`, and makes the connection ready for requests.
    /// An error ends the connection.
    fn on_hello(&mut self, key: SlabKey, hello: &ServerHello) -> Result<(), ConnectionFailure> {
        if let Some(connection) = self.connections.get(key)
            && let Some(identity) = connection.pipe.as_ref().and_then(Pipe::peer_identity)
            && let expected_node =
                self.address_states.get(&connection.address).and_then(|state| state.expected_node)
            && let Some(node) =
                expected_node.into_iter().chain([hello.node]).find(|node| identity.node() != Some(*node))
        {
            let reason = format!("expected node {node}, but found the certificate of {}", identity.principal);
            return Err(ConnectionFailure::new(ConnectStatus::WrongNode, reason));
        }
        // Only seeds take part in the check that all seeds belong to one cluster. The exception is the first hello that
        // names a cluster, because a seed that is not bootstrapped yet may have pointed the client to that node.
        let address = self.connections.get(key).map(|connection| connection.address);
        if let Some(address) = address.filter(|node_address| {
            self.seeds.is_cluster_unknown() || self.seed_addresses().contains(node_address)
        }) {
            self.seeds.on_seed_hello(&self.address_table[address], hello);
        }
        if let (Some(our_cluster), Some(their_cluster)) = (self.cluster_tag, hello.cluster)
            && our_cluster != their_cluster
        {
            let reason = format!("node {} belongs to a different cluster than the other nodes", hello.node);
            return Err(ConnectionFailure::new(ConnectStatus::WrongNode, reason));
        }
        self.cluster_tag = self.cluster_tag.or(hello.cluster);
        self.cluster_name.clone_from(&hello.cluster_name);
        self.bootstrap_partitions = self
            .bootstrap_partitions
            .or(NonZeroU64::new(hello.partitions).filter(|_| hello.cluster.is_some()));
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        connection.state = ConnectionState::Up;
        connection.is_bootstrapped = hello.cluster.is_some();
        // A node stops reading from a connection that is at its in-flight limit, so a long-poll connection reserves one
        // slot for its cancellations. Long polls use the lanes (connection numbers) from `connections_per_node` on.
        let reserved_slots = u32::from(connection.lane >= self.options.connections_per_node.max(1));
        connection.in_flight_max =
            usize::try_from(hello.in_flight_max.saturating_sub(reserved_slots)).unwrap_or(usize::MAX).max(1);
        // A coalesced request, which carries several appends, is sent only when there is a free slot for each of them.
        // It is limited to an eighth of the slots, so that it does not have to wait for those that slow requests
        // occupy.
        self.coalesced_appends_max = connection.in_flight_max.div_ceil(8).min(COALESCED_APPENDS_MAX);
        let address = connection.address;
        self.address_states.entry(address).or_default().connect_status = ConnectStatus::Pending;
        // The reconnect backoff is reset only if the node has joined a cluster, and otherwise keeps growing.
        if hello.cluster.is_some() {
            self.address_states.entry(address).or_default().record_success();
        }
        self.record_outcome(address, format!("connected to node {}", hello.node));
        self.clear_suspicion(address);
        // Each shard (thread) of a node has its own address, and that of shard 0 serves as the node's address.
        if hello.shard == 0 {
            self.nodes.insert(hello.node, address);
        }
        for (node, node_address) in &hello.nodes {
            let Ok(node_address) = node_address.parse() else { continue };
            let node_address = self.address_table.resolve_wildcard(node_address, address);
            self.learn_node(*node, node_address);
        }
        self.mark_dirty(key);
        self.reject_requests_to_unknown_nodes();
        // Requests that were waiting for the address of a node can now proceed.
        for node in self.nodes.keys() {
            if let Some(route) = self.routes.get_mut(&RouteKey::Node(*node)) {
                (route.backoff_until, self.dispatch_at) = (Monotonic(0), Monotonic(0));
            }
        }
        Ok(())
    }

    /// Retries a request that was not sent because the node had not joined a cluster when it sent its hello. The node
    /// may have joined a different cluster than ours since then, and only the hello of a new connection can show that.
    /// So the connection is closed once it has no requests in flight.
    pub(super) fn retry_after_unbootstrapped_hello(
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
            return self.on_connection_lost(io, connection_key, unresponsive(REASON));
        }
        let (address, route) = (connection.address, self.routes.entry(pending.route).or_default());
        route.record_miss(address, &self.addresses);
        route.start_backoff(io.clock().now, self.options.back_off, Duration::ZERO, io.random());
        self.record_outcome(address, REASON);
        self.requeue(request);
    }

    /// Rejects the requests to nodes that are not in the cluster.
    fn reject_requests_to_unknown_nodes(&mut self) {
        let error_for = |key: &SlabKey| match self.requests.get(*key)?.route {
            RouteKey::Node(node) => self.unknown_node_error(node),
            _ => None,
        };
        let rejected: Vec<_> =
            self.requests.keys().into_iter().filter_map(|key| Some((key, error_for(&key)?))).collect();
        for (key, error) in rejected {
            self.finish(key, Err(error));
        }
    }

    /// Returns the time at which [`Self::tick`] must be called next, or `None` if no timer is pending.
    pub fn deadline(&self) -> Option<Monotonic> {
        let dispatch_at = (!self.waiting_routes.is_empty()).then_some(self.dispatch_at);
        let connection_check_at = (!self.connections.is_empty())
            .then(|| self.last_connection_check.after(CONNECTION_CHECK_INTERVAL));
        [
            self.deadline_scan_at,
            dispatch_at,
            connection_check_at,
            self.suspicion_check_at,
            self.seeds.deadline(),
        ]
        .into_iter()
        .flatten()
        .min()
    }

    /// Handles all timers that are due.
    pub fn tick(&mut self, io: &mut dyn Io) {
        let now = io.clock().now;
        if self.deadline_scan_at.is_some_and(|at| at <= now) {
            let expired: Vec<SlabKey> = self
                .requests
                .iter()
                .filter(|(_, pending)| pending.deadline <= now)
                .map(|(key, _)| key)
                .collect();
            for key in expired {
                if self.extend_for_download(key, now) {
                    continue;
                }
                self.suspect_after_timeout(key, io);
                self.time_out(key, now);
            }
            let earliest_deadline = self.requests.iter().map(|(_, pending)| pending.deadline).min();
            self.deadline_scan_at = earliest_deadline.map(|at| at.max(now.after(DEADLINE_SCAN_INTERVAL)));
        }
        if now >= self.last_connection_check.after(CONNECTION_CHECK_INTERVAL) {
            self.check_connection_timeouts(io, now);
        }
        self.compare_seeds(io);
        self.detect_silent_nodes(now);
        self.dispatch_waiting(io);
    }

    /// Closes the connections that have timed out, and sends keepalives on idle ones.
    fn check_connection_timeouts(&mut self, io: &mut dyn Io, now: Monotonic) {
        // A check that is this late means that the process was suspended, so the silence is not the nodes' fault.
        let was_suspended = now.since(self.last_connection_check) > CONNECTION_CHECK_INTERVAL * 4;
        self.last_connection_check = now;
        for key in self.connections.keys() {
            let Some(connection) = self.connections.get_mut(key) else { continue };
            if was_suspended {
                connection.state_since = now;
                connection.pipe.iter_mut().for_each(|pipe| pipe.reset_timeouts(now));
            }
            let (in_flight, elapsed) = (connection.in_flight, now.since(connection.state_since));
            let silence_of = |pipe: &Pipe| now.since(pipe.last_received.max(connection.in_flight_since));
            let silence = connection.pipe.as_ref().map_or(Duration::ZERO, silence_of);
            let timeout = self.options.connection_timeout;
            match connection.state {
                state @ (ConnectionState::Idle
                | ConnectionState::Connecting
                | ConnectionState::AwaitingHello)
                    if elapsed >= timeout =>
                {
                    self.on_connection_lost(io, key, unresponsive(state.describe_silence(elapsed)));
                }
                ConnectionState::Up if in_flight > 0 && silence >= timeout => {
                    self.on_connection_lost(
                        io,
                        key,
                        unresponsive(ConnectionState::Up.describe_silence(silence)),
                    );
                }
                ConnectionState::Up => {
                    if let Some(pipe) = &mut connection.pipe
                        && !pipe.is_sending()
                        && now.since(pipe.last_sent) >= self.options.keepalive
                    {
                        let mut keepalive = Vec::new();
                        frame::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);
                        pipe.send(io, [Bytes::from(keepalive)].into());
                    }
                }
                _ => {}
            }
        }
    }
}

fn unresponsive(reason: impl Into<String>) -> ConnectionFailure {
    ConnectionFailure::new(ConnectStatus::Unresponsive, reason)
}

/// Appends the responses in the current frame to `out`.
fn decode_frame_responses(
    kind: FrameKind,
    inbound: &mut Inbound,
    header: &FrameHeader,
    out: &mut Vec<DecodedResponse>,
) -> Result<(), WireError> {
    match kind {
        FrameKind::Responses => {
            for response in frame::decode_responses(inbound.meta()) {
                out.push(response?);
            }
        }
        FrameKind::Records => {
            let payload = inbound.payload();
            out.push(frame::decode_records(header, inbound.meta(), payload)?);
        }
        FrameKind::StatusResponse => out.push(frame::decode_status(header, inbound.meta())?),
        other => return Err(WireError::Unexpected(other)),
    }
    Ok(())
}
