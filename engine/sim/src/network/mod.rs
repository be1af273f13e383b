//! Simulated TCP connections, which are ordered byte streams between processes. A stream may be split into packets at
//! any byte, and a flow-control window bounds the data in transit.
//!
//! Each endpoint belongs to its node, and learns about the other endpoint only through packets. A node that runs ahead
//! of the world for a while (see [`crate::World`]) therefore cannot change the current state of its peers.
//!
//! In the functions below, `node_id` is the node that acts, and `at` is the global simulation time of the action in
//! nanoseconds. A stream is *framed* if [`crate::World::set_framing`] has told the simulation where its frames end, so
//! that whole messages can be dropped or duplicated.

mod delivery;
mod transmission;

use crate::completion::{cancelled_completion, failed_completion};
use crate::fault;
use crate::node::{FIRST_EPHEMERAL_PORT, NodeEvent, Process};
use crate::socket::{Endpoint, Listener, Packet, PacketBody, PendingReceive, SendAction};
use crate::state::WorldState;
use bytes::Bytes;
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use tidelog_io::{
    BufferList, Completion, ConnId, IoErrorKind, IoTag, ListenerId, Output, QuietPoll, RecvBuffer,
};
use tidelog_types::Address;

/// The size of an incomplete frame above which a stream is treated as unframed.
const FRAME_BYTES_MAX: usize = 16 << 20;

/// Returns the IP address of a node.
pub(crate) fn ip(node: u64) -> IpAddr {
    let [a, b, c] = [(node >> 16) as u8, (node >> 8) as u8, node as u8];
    IpAddr::V4(Ipv4Addr::new(10, a, b, c))
}

/// Returns the node that `address` refers to, as seen from `local_node`.
fn node_of(address: SocketAddr, local_node: u64) -> Option<u64> {
    match address.ip() {
        ip if ip.is_loopback() || ip.is_unspecified() => Some(local_node),
        IpAddr::V4(v4) => match v4.octets() {
            [10, a, b, c] => Some(u64::from(a) << 16 | u64::from(b) << 8 | u64::from(c)),
            _ => None,
        },
        IpAddr::V6(_) => None,
    }
}

impl WorldState {
    fn process(&mut self, node_id: u64) -> Option<&mut Process> {
        self.nodes.get_mut(&node_id)?.process.as_mut()
    }

    fn endpoint(&mut self, node_id: u64, conn: ConnId) -> Option<&mut Endpoint> {
        self.process(node_id)?.conns.get_mut(&conn)
    }

    pub(crate) fn is_peer_closed(&self, node_id: u64, conn: ConnId) -> bool {
        let endpoint = self.nodes.get(&node_id).and_then(|node| node.process.as_ref()?.conns.get(&conn));
        endpoint.is_some_and(|endpoint| endpoint.fin || endpoint.broken)
    }

    fn latency(&mut self, from: u64, to: u64) -> u64 {
        if from == to {
            return self.random.between(self.config.loopback_ns);
        }
        let base_ns = self.random.between(self.config.network_ns);
        // On an uneven network, one packet in 64 takes ten times as long.
        let is_slow = self.config.uneven_network && self.random.below(64) == 0;
        let delay_ns = self.shaping.path(from, to).map_or(0, |path| path.delay_ns);
        delay_ns + if is_slow { base_ns * 10 } else { base_ns }
    }

    /// Sends a packet that may overtake earlier packets of the connection.
    fn send_packet(&mut self, at: u64, to: u64, packet: Packet) {
        let arrival = at + self.latency(packet.from, to);
        self.schedule(to, arrival, NodeEvent::Packet(packet));
    }

    /// Sends a packet that arrives after all earlier packets of the connection.
    fn send_in_order(&mut self, at: u64, node_id: u64, conn: ConnId, body: PacketBody) {
        let Some(endpoint) = self.endpoint(node_id, conn) else { return };
        let to = endpoint.peer_node;
        let to_conn = endpoint.peer_conn;
        let last_arrival = endpoint.last_arrival;
        let bytes = if let PacketBody::Data(data) = &body { data.len() as u64 } else { 0 };
        let transmission_ns = bytes * 1000 / self.config.network_bytes_per_us;
        let arrival = last_arrival.max(at + self.latency(node_id, to)) + transmission_ns;
        if let Some(endpoint) = self.endpoint(node_id, conn) {
            endpoint.last_arrival = arrival;
        }
        self.schedule(
            to,
            arrival,
            NodeEvent::Packet(Packet { from: node_id, from_conn: conn, to_conn, body }),
        );
    }

    fn new_endpoint(
        &self,
        node_id: u64,
        peer_node: u64,
        peer_conn: ConnId,
        peer_address: SocketAddr,
        arrival: u64,
    ) -> Endpoint {
        Endpoint {
            peer_node,
            peer_conn,
            peer_address,
            sending: None,
            sending_bytes: 0,
            outbox: VecDeque::new(),
            unsent: 0,
            unsent_limit: None,
            next_packet_at: 0,
            is_transmit_scheduled: false,
            partial_frame: Vec::new(),
            framed: self.framed_nodes.contains(&node_id)
                && self.framed_nodes.contains(&peer_node)
                && node_id != peer_node,
            unacked: 0,
            last_arrival: arrival,
            inbox: VecDeque::new(),
            receiving: None,
            fin: false,
            broken: false,
        }
    }

    // Operations of a process.

    /// Resolves the address of an operation. If the host name is unknown, fails the operation and returns `None`.
    pub(crate) fn resolve(
        &mut self,
        at: u64,
        node_id: u64,
        tag: IoTag,
        address: &Address,
    ) -> Option<SocketAddr> {
        let node = address
            .name()
            .and_then(|name| if name == "localhost" { Some(&node_id) } else { self.host_names.get(name) });
        let resolved = node.map(|node| SocketAddr::new(ip(*node), address.port())).or(address.socket());
        if resolved.is_none() {
            let completion =
                failed_completion(tag, IoErrorKind::Other, "look up", &address.to_string(), "name not known");
            self.complete_soon(at, node_id, completion);
        }
        resolved
    }

    pub(crate) fn listen(&mut self, at: u64, node_id: u64, tag: IoTag, address: SocketAddr) {
        let subject = address.to_string();
        let is_local = node_of(address, node_id) == Some(node_id);
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let Some(process) = &mut node.process else { return };
        let is_in_use = |port: u16| process.listeners.values().any(|socket| socket.port == port);
        let mut port = address.port();
        while port == 0 || (address.port() == 0 && is_in_use(port)) {
            port = node.next_port;
            node.next_port = node.next_port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        }
        let completion = if !is_local {
            failed_completion(tag, IoErrorKind::Other, "listen", &subject, "not an address of this node")
        } else if is_in_use(port) {
            failed_completion(tag, IoErrorKind::AddressInUse, "listen", &subject, "address in use")
        } else {
            self.next_handle += 1;
            let listener = ListenerId(self.next_handle);
            let socket = Listener { port, backlog: VecDeque::new(), accepting: VecDeque::new() };
            process.listeners.insert(listener, socket);
            let address = SocketAddr::new(address.ip(), port);
            Completion { tag, result: Ok(Output::Listening { listener, address }) }
        };
        self.complete_soon(at, node_id, completion);
    }

    pub(crate) fn accept(&mut self, at: u64, node_id: u64, tag: IoTag, listener: ListenerId) {
        let Some(process) = self.process(node_id) else { return };
        match process.listeners.get_mut(&listener) {
            Some(socket) => {
                socket.accepting.push_back(tag);
                self.try_accept(node_id, listener);
            }
            None => {
                let completion = failed_completion(tag, IoErrorKind::Other, "accept", "", "no such listener");
                self.complete_soon(at, node_id, completion);
            }
        }
    }

    /// Pairs the listener's established connections with its pending `Accept` operations.
    fn try_accept(&mut self, node_id: u64, listener: ListenerId) {
        let Some(process) = self.process(node_id) else { return };
        let Process { listeners, conns, ready, .. } = process;
        let Some(socket) = listeners.get_mut(&listener) else { return };
        while let (Some(conn), Some(tag)) =
            (socket.backlog.front().copied(), socket.accepting.front().copied())
        {
            socket.backlog.pop_front();
            // A connection that broke before it was accepted is still accepted, and fails on its first use.
            if let Some(endpoint) = conns.get(&conn) {
                socket.accepting.pop_front();
                let peer = endpoint.peer_address;
                ready.push_back(Completion { tag, result: Ok(Output::Connected { conn, peer }) });
            }
        }
    }

    pub(crate) fn close_listener(&mut self, at: u64, node_id: u64, tag: IoTag, listener: ListenerId) {
        let Some(process) = self.process(node_id) else { return };
        let Some(socket) = process.listeners.remove(&listener) else {
            let completion = failed_completion(tag, IoErrorKind::Other, "close", "", "no such listener");
            return self.complete_soon(at, node_id, completion);
        };
        process.ready.extend(
            socket
                .accepting
                .into_iter()
                .map(|accept_tag| cancelled_completion(accept_tag, "the listener was closed")),
        );
        for conn in socket.backlog {
            let in_order = true;
            self.reset_peer(at, node_id, conn, in_order);
            if let Some(process) = self.process(node_id) {
                process.conns.remove(&conn);
            }
        }
        self.complete_soon(at, node_id, Completion { tag, result: Ok(Output::Done) });
    }

    pub(crate) fn connect(&mut self, at: u64, node_id: u64, tag: IoTag, address: SocketAddr) {
        self.next_handle += 1;
        let conn = ConnId(self.next_handle);
        let timeout = at + self.config.connect_timeout_ns;
        let Some(node) = self.nodes.get_mut(&node_id) else { return };
        let port = node.next_port;
        node.next_port = node.next_port.checked_add(1).unwrap_or(FIRST_EPHEMERAL_PORT);
        let Some(process) = &mut node.process else { return };
        process.connecting.insert(conn, (tag, address));
        self.schedule(node_id, timeout, NodeEvent::ConnectTimeout { conn });
        if let Some(to) = node_of(address, node_id).filter(|to| self.nodes.contains_key(to)) {
            let source_ip = if to == node_id { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { ip(node_id) };
            let body = PacketBody::Syn { port: address.port(), from: SocketAddr::new(source_ip, port) };
            // The peer has no endpoint yet, so `to_conn` is only a placeholder.
            self.send_packet(at, to, Packet { from: node_id, from_conn: conn, to_conn: ConnId(0), body });
        }
    }

    pub(crate) fn connect_timeout(&mut self, node_id: u64, conn: ConnId) {
        let Some(process) = self.process(node_id) else { return };
        if let Some((tag, address)) = process.connecting.remove(&conn) {
            process.ready.push_back(failed_completion(
                tag,
                IoErrorKind::Disconnected,
                "connect",
                &address.to_string(),
                "connection timed out",
            ));
            self.fault_counts.add(fault::CONNECT_TIMEOUT, 1);
        }
    }

    pub(crate) fn send(
        &mut self,
        at: u64,
        node_id: u64,
        (tag, quiet): (IoTag, QuietPoll),
        conn: ConnId,
        data: BufferList,
    ) {
        let error = match self.endpoint(node_id, conn) {
            None => Some((IoErrorKind::Other, "no such connection")),
            Some(endpoint) if endpoint.broken => Some((IoErrorKind::Disconnected, "connection reset")),
            Some(endpoint) if endpoint.sending.is_some() => {
                Some((IoErrorKind::Other, "a send is in flight already"))
            }
            Some(endpoint) => {
                endpoint.sending = Some((tag, quiet));
                None
            }
        };
        if let Some((kind, message)) = error {
            return self.complete_soon(at, node_id, failed_completion(tag, kind, "send", "", message));
        }
        self.fill_outbox(node_id, conn, data);
        self.flush_outbox(at, node_id, conn);
    }

    /// Queues data for sending. A unit is a frame if the stream is framed, and otherwise one buffer; faults are drawn
    /// for each unit.
    fn fill_outbox(&mut self, node_id: u64, conn: ConnId, data: BufferList) {
        let faults = self.plan.net;
        let frame_length = self.frame_length;
        let is_frame_protected = self.is_frame_protected;
        let WorldState { nodes, random, fault_counts, .. } = self;
        let Some(endpoint) = nodes
            .get_mut(&node_id)
            .and_then(|n| n.process.as_mut())
            .and_then(|process| process.conns.get_mut(&conn))
        else {
            return;
        };
        let mut units: Vec<Bytes> = Vec::new();
        match frame_length {
            Some(frame_length) if endpoint.framed => {
                for chunk in &data {
                    endpoint.partial_frame.extend_from_slice(chunk);
                }
                let buffered = Bytes::from(std::mem::take(&mut endpoint.partial_frame));
                let mut unsplit_bytes = buffered;
                while let Some(length) =
                    frame_length(&unsplit_bytes).filter(|n| (1..=unsplit_bytes.len()).contains(n))
                {
                    units.push(unsplit_bytes.split_to(length));
                }
                if unsplit_bytes.len() > FRAME_BYTES_MAX {
                    endpoint.framed = false;
                    units.push(unsplit_bytes);
                } else {
                    endpoint.partial_frame = unsplit_bytes.to_vec();
                }
            }
            _ => units = data.into_iter().filter(|chunk| !chunk.is_empty()).collect(),
        }
        let is_remote_peer = endpoint.peer_node != node_id;
        for unit in units {
            if is_remote_peer && random.chance(faults.break_connection) {
                fault_counts.add(fault::BREAK, 1);
                endpoint.outbox.push_back(SendAction::Break);
            }
            if is_remote_peer && random.chance(faults.delay) {
                fault_counts.add(fault::DELAY, 1);
                endpoint.outbox.push_back(SendAction::Delay(random.between(faults.delay_ns)));
            }
            if endpoint.framed && random.chance(faults.drop) && !is_frame_protected(&unit) {
                fault_counts.add(fault::FRAME_DROP, 1);
                continue;
            }
            if endpoint.framed && random.chance(faults.duplicate) {
                fault_counts.add(fault::FRAME_DUPLICATE, 1);
                endpoint.push_unsent(unit.clone());
            }
            endpoint.push_unsent(unit);
        }
    }

    pub(crate) fn recv(&mut self, at: u64, node_id: u64, tag: IoTag, conn: ConnId, buffer: RecvBuffer) {
        let error = match self.endpoint(node_id, conn) {
            None => Some((IoErrorKind::Other, "no such connection")),
            Some(_) if buffer.free() == 0 => Some((IoErrorKind::Other, "no room in the buffer")),
            Some(endpoint) if endpoint.broken => Some((IoErrorKind::Disconnected, "connection reset")),
            Some(endpoint) if endpoint.receiving.is_some() => {
                Some((IoErrorKind::Other, "a receive is in flight already"))
            }
            Some(endpoint) => {
                endpoint.receiving = Some(PendingReceive { tag, buffer });
                None
            }
        };
        match error {
            Some((kind, message)) => {
                self.complete_soon(at, node_id, failed_completion(tag, kind, "receive", "", message))
            }
            None => self.try_receive(at, node_id, conn),
        }
    }

    /// Completes the pending receive if data or a FIN has arrived, and reopens the sender's window by the bytes read.
    fn try_receive(&mut self, at: u64, node_id: u64, conn: ConnId) {
        // On an uneven network, one receive in eight may return only a part of the available bytes.
        let is_short_read = self.config.uneven_network && self.random.below(8) == 0;
        let random_bits = self.random.bits();
        let Some(endpoint) = self.endpoint(node_id, conn) else { return };
        let available_bytes: usize = endpoint.inbox.iter().map(Bytes::len).sum();
        if available_bytes == 0 && !endpoint.fin {
            return;
        }
        let Some(PendingReceive { tag, mut buffer }) = endpoint.receiving.take() else { return };
        let mut len = available_bytes.min(buffer.free());
        if is_short_read && len > 1 {
            len = 1 + usize::try_from(random_bits % len as u64).unwrap_or(0);
        }
        let mut remaining_bytes = len;
        let mut crc = 0;
        while remaining_bytes > 0 {
            let Some(front) = endpoint.inbox.front_mut() else { break };
            let chunk = front.split_to(front.len().min(remaining_bytes));
            if front.is_empty() {
                endpoint.inbox.pop_front();
            }
            remaining_bytes -= buffer.put(&chunk);
            crc = crc32c::crc32c_append(crc, &chunk);
        }
        let peer = endpoint.peer_node;
        let peer_conn = endpoint.peer_conn;
        let completion = Completion { tag, result: Ok(Output::Received { buffer, bytes: len }) };
        if let Some(process) = self.process(node_id) {
            process.ready.push_back(completion);
        }
        self.trace.note(at, node_id, "received", &[conn.0, len as u64, u64::from(crc)]);
        if len > 0 {
            let packet =
                Packet { from: node_id, from_conn: conn, to_conn: peer_conn, body: PacketBody::Credit(len) };
            self.send_packet(at, peer, packet);
        }
    }

    pub(crate) fn close(&mut self, at: u64, node_id: u64, tag: IoTag, conn: ConnId) {
        self.send_buffered_bytes(at, node_id, conn);
        let Some(endpoint) = self.endpoint(node_id, conn) else {
            let completion = failed_completion(tag, IoErrorKind::Other, "close", "", "no such connection");
            return self.complete_soon(at, node_id, completion);
        };
        if !endpoint.broken {
            // The data of an earlier send leaves before the FIN.
            let partial_frame = Bytes::from(std::mem::take(&mut endpoint.partial_frame));
            if !partial_frame.is_empty() && endpoint.outbox.is_empty() {
                self.send_in_order(at, node_id, conn, PacketBody::Data(partial_frame));
            }
            self.send_in_order(at, node_id, conn, PacketBody::Fin);
        }
        if let Some(process) = self.process(node_id)
            && let Some(mut endpoint) = process.conns.remove(&conn)
        {
            let cancelled = endpoint.abort(IoErrorKind::Cancelled, "the connection was closed");
            process.ready.extend(cancelled);
        }
        self.complete_soon(at, node_id, Completion { tag, result: Ok(Output::Done) });
    }
}
