//! The completions of the client's I/O: connects, sends, received frames, and the exchange of hellos.

use super::Dispatcher;
use crate::connect_error::{ConnectStatus, ConnectionFailure};
use crate::connection::ConnectionState;
use crate::route::RouteKey;
use bytes::Bytes;
use tidelog_connection::{Inbound, NetOp, Pipe, SlabKey, close_stray, parse_io_tag};
use tidelog_io::{Completion, Io, IoError, Output};
use tidelog_protocol::frame::{
    self, DecodedResponse, FrameHeader, FrameKind, Rejection, RejectionCode, ServerHello, WireError,
};
use tidelog_types::Monotonic;
use tidelog_types::limits::PAGE_BYTES;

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
                if let Some(pipe) = self.connections.pipe_mut(key) {
                    pipe.complete_close();
                }
            }
            NetOp::Accept | NetOp::Detached => {}
        }
        self.connections.remove_if_finished(key);
    }

    /// Handles the result of the connect with number `attempt`, and sends the client's hello if it succeeded.
    fn on_connect_complete(&mut self, io: &mut dyn Io, attempt: u64, result: Result<Output, IoError>) {
        let key = self.connections.finish_connect(&mut self.directory, attempt, result.is_ok());
        let connection = key
            .and_then(|key| self.connections.get_mut(key))
            .filter(|connection| connection.state == ConnectionState::Connecting);
        match (result, connection, key) {
            (Ok(Output::Connected { conn, .. }), Some(connection), Some(key)) => {
                let (size_min, size_max) = RECV_BUFFER_BOUNDS;
                let mut inbound = Inbound::new(io.buffers(), size_min, size_max);
                inbound.expect_responses();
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
        self.connections.start_connects(io, &self.directory);
    }

    fn on_send_complete(&mut self, io: &mut dyn Io, key: SlabKey, completion: Completion) {
        let Some(pipe) = self.connections.pipe_mut(key) else {
            return;
        };
        match pipe.complete_send(io, completion) {
            Ok(_) => self.connections.mark_dirty(key),
            Err(error) => self.on_connection_broken(io, key, &error.message),
        }
    }

    fn on_receive_complete(&mut self, io: &mut dyn Io, key: SlabKey, completion: Completion) {
        let Some(pipe) = self.connections.pipe_mut(key) else {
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
            && let Some(pipe) = self.connections.pipe_mut(key)
        {
            pipe.receive(io);
        }
        for response in responses.drain(..) {
            self.on_response(io, key, response);
        }
        self.response_buffer = responses;
        self.record_download(key);
        self.connections.mark_dirty(key);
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
            if let Some(pipe) = self.connections.pipe_mut(key) {
                pipe.inbound.advance();
            }
        }
        Ok(())
    }

    /// Checks the identity and the cluster of the node that sent `hello`, and makes the connection ready for requests.
    /// An error ends the connection.
    fn on_hello(&mut self, key: SlabKey, hello: &ServerHello) -> Result<(), ConnectionFailure> {
        if let Some(connection) = self.connections.get(key)
            && let Some(identity) = connection.pipe.as_ref().and_then(Pipe::peer_identity)
            && let expected_node =
                self.directory.state(connection.address).and_then(|state| state.expected_node)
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
            self.seeds.is_cluster_unknown() || self.directory.seed_addresses().contains(node_address)
        }) {
            self.seeds.on_seed_hello(&self.directory[address], hello);
        }
        self.directory.learn_cluster(hello)?;
        let Some(connection) = self.connections.get_mut(key) else { return Ok(()) };
        connection.state = ConnectionState::Up;
        connection.is_bootstrapped = hello.cluster.is_some();
        // A node stops reading from a connection that is at its in-flight limit, so a long-poll connection reserves one
        // slot for its cancellations. Long polls use the lanes from `connections_per_node` on.
        let reserved_slots = u32::from(connection.lane >= self.options.connections_per_node.max(1));
        connection.in_flight_max =
            usize::try_from(hello.in_flight_max.saturating_sub(reserved_slots)).unwrap_or(usize::MAX).max(1);
        let address = connection.address;
        self.directory.record_hello(address, hello, connection.in_flight_max);
        self.clear_suspicion(address);
        self.directory.learn_nodes(address, hello);
        self.connections.mark_dirty(key);
        self.reject_requests_to_unknown_nodes();
        // Requests that were waiting for the address of a node can now proceed.
        for (node, _) in self.directory.nodes() {
            self.routes.end_backoff(RouteKey::Node(node));
        }
        Ok(())
    }

    /// Rejects the requests to nodes that are not in the cluster.
    fn reject_requests_to_unknown_nodes(&mut self) {
        let error_for = |key: &SlabKey| match self.requests.get(*key)?.route {
            RouteKey::Node(node) => self.directory.unknown_node_error(node),
            _ => None,
        };
        let rejected: Vec<_> =
            self.requests.keys().into_iter().filter_map(|key| Some((key, error_for(&key)?))).collect();
        for (key, error) in rejected {
            self.finish(key, Err(error));
        }
    }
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
