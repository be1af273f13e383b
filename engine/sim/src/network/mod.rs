//! Simulated TCP connections, which are ordered byte streams between processes. A stream may be split into packets at
//! any byte, and a flow-control window bounds the data in transit.
//!
//! Each endpoint belongs to its node, and learns about the other endpoint only through packets. A node that runs ahead
//! of the world for a while (see [`crate::World`]) therefore cannot change the current state of its peers.

mod delivery;

use crate::completion::{cancelled_completion, failed_completion};
use crate::fault;
use crate::node::{NodeEvent, Process};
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
/// The largest payload of a packet.
const PACKET_BYTES_MAX: u64 = 64 << 10;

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
    fn process(&mut self, id: u64) -> Option<&mut Process> {
        self.nodes.get_mut(&id)?.process.as_mut()
    }

    fn endpoint(&mut self, id: u64, conn: ConnId) -> Option<&mut Endpoint> {
        self.process(id)?.conns.get_mut(&conn)
    }

    pub(crate) fn is_peer_closed(&self, id: u64, conn: ConnId) -> bool {
        let endpoint = self.nodes.get(&id).and_then(|node| node.process.as_ref()?.conns.get(&conn));
        endpoint.is_some_and(|endpoint| endpoint.fin || endpoint.broken)
    }

    fn latency(&mut self, from: u64, to: u64) -> u64 {
        if from == to {
            return self.random.between(self.config.loopback_ns);
        }
        let base_ns = self.random.between(self.config.network_ns);
        if self.config.uneven_network && self.random.below(64) == 0 { base_ns * 10 } else { base_ns }
    }

    /// Sends a packet that may overtake earlier packets of the connection.
    fn send_packet(&mut self, at: u64, to: u64, packet: Packet) {
        let arrival = at + self.latency(packet.from, to);
        self.schedule(to, arrival, NodeEvent::Packet(packet));
    }

    /// Sends a packet that arrives after all earlier packets of the connection.
    fn send_in_order(&mut self, at: u64, id: u64, conn: ConnId, body: PacketBody) {
        let Some(endpoint) = self.endpoint(id, conn) else { return };
        let (to, to_conn, last) = (endpoint.peer_node, endpoint.peer_conn, endpoint.last_arrival);
        let bytes = if let PacketBody::Data(data) = &body { data.len() as u64 } else { 0 };
        let arrival = last.max(at + self.latency(id, to)) + bytes / self.config.network_bytes_per_us;
        if let Some(endpoint) = self.endpoint(id, conn) {
            endpoint.last_arrival = arrival;
        }
        self.schedule(to, arrival, NodeEvent::Packet(Packet { from: id, from_conn: conn, to_conn, body }));
    }

    fn new_endpoint(
        &self,
        id: u64,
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
            outbox: VecDeque::new(),
            partial_frame: Vec::new(),
            framed: self.framed_nodes.contains(&id)
                && self.framed_nodes.contains(&peer_node)
                && id != peer_node,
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
    pub(crate) fn resolve(&mut self, at: u64, id: u64, tag: IoTag, address: &Address) -> Option<SocketAddr> {
        let node = address
            .name()
            .and_then(|name| if name == "localhost" { Some(&id) } else { self.host_names.get(name) });
        let resolved = node.map(|node| SocketAddr::new(ip(*node), address.port())).or(address.socket());
        if resolved.is_none() {
            let completion =
                failed_completion(tag, IoErrorKind::Other, "look up", &address.to_string(), "name not known");
            self.complete_soon(at, id, completion);
        }
        resolved
    }

    pub(crate) fn listen(&mut self, at: u64, id: u64, tag: IoTag, address: SocketAddr) {
        let subject = address.to_string();
        let is_local = node_of(address, id) == Some(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(process) = &mut node.process else { return };
        let is_in_use = |port: u16| process.listeners.values().any(|listening| listening.port == port);
        let mut port = address.port();
        while port == 0 || (address.port() == 0 && is_in_use(port)) {
            port = node.next_port;
            node.next_port = node.next_port.checked_add(1).unwrap_or(40_000);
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
        self.complete_soon(at, id, completion);
    }

    pub(crate) fn accept(&mut self, at: u64, id: u64, tag: IoTag, listener: ListenerId) {
        let Some(process) = self.process(id) else { return };
        match process.listeners.get_mut(&listener) {
            Some(listening) => {
                listening.accepting.push_back(tag);
                self.try_accept(id, listener);
            }
            None => {
                let completion = failed_completion(tag, IoErrorKind::Other, "accept", "", "no such listener");
                self.complete_soon(at, id, completion);
            }
        }
    }

    fn try_accept(&mut self, id: u64, listener: ListenerId) {
        let Some(process) = self.process(id) else { return };
        let Process { listeners, conns, ready, .. } = process;
        let Some(listening) = listeners.get_mut(&listener) else { return };
        while let (Some(conn), Some(tag)) =
            (listening.backlog.front().copied(), listening.accepting.front().copied())
        {
            listening.backlog.pop_front();
            // A connection that broke before it was accepted is still accepted, and fails on its first use.
            if let Some(endpoint) = conns.get(&conn) {
                listening.accepting.pop_front();
                let peer = endpoint.peer_address;
                ready.push_back(Completion { tag, result: Ok(Output::Connected { conn, peer }) });
            }
        }
    }

    pub(crate) fn close_listener(&mut self, at: u64, id: u64, tag: IoTag, listener: ListenerId) {
        let Some(process) = self.process(id) else { return };
        let Some(listening) = process.listeners.remove(&listener) else {
            let completion = failed_completion(tag, IoErrorKind::Other, "close", "", "no such listener");
            return self.complete_soon(at, id, completion);
        };
        process.ready.extend(
            listening.accepting.into_iter().map(|t| cancelled_completion(t, "the listener was closed")),
        );
        for conn in listening.backlog {
            self.reset_peer(at, id, conn, true);
            if let Some(process) = self.process(id) {
                process.conns.remove(&conn);
            }
        }
        self.complete_soon(at, id, Completion { tag, result: Ok(Output::Done) });
    }

    pub(crate) fn connect(&mut self, at: u64, id: u64, tag: IoTag, address: SocketAddr) {
        self.next_handle += 1;
        let conn = ConnId(self.next_handle);
        let timeout = at + self.config.connect_timeout_ns;
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let port = node.next_port;
        node.next_port = node.next_port.checked_add(1).unwrap_or(40_000);
        let Some(process) = &mut node.process else { return };
        process.connecting.insert(conn, (tag, address));
        self.schedule(id, timeout, NodeEvent::ConnectTimeout { conn });
        if let Some(to) = node_of(address, id).filter(|to| self.nodes.contains_key(to)) {
            let source_ip = if to == id { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { ip(id) };
            let body = PacketBody::Syn { port: address.port(), from: SocketAddr::new(source_ip, port) };
            self.send_packet(at, to, Packet { from: id, from_conn: conn, to_conn: ConnId(0), body });
        }
    }

    pub(crate) fn connect_timeout(&mut self, id: u64, conn: ConnId) {
        let Some(process) = self.process(id) else { return };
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
        id: u64,
        (tag, quiet): (IoTag, QuietPoll),
        conn: ConnId,
        data: BufferList,
    ) {
        let error = match self.endpoint(id, conn) {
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
            return self.complete_soon(at, id, failed_completion(tag, kind, "send", "", message));
        }
        self.fill_outbox(id, conn, data);
        self.flush_outbox(at, id, conn);
    }

    /// Queues data for sending. A unit is a frame if the stream is framed, and otherwise one buffer; faults are drawn
    /// for each unit.
    fn fill_outbox(&mut self, id: u64, conn: ConnId, data: BufferList) {
        let faults = self.plan.net;
        let (frame_length, is_frame_protected) = (self.frame_length, self.is_frame_protected);
        let WorldState { nodes, random, fault_counts, .. } = self;
        let Some(endpoint) =
            nodes.get_mut(&id).and_then(|n| n.process.as_mut()).and_then(|it| it.conns.get_mut(&conn))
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
                let mut rest = buffered;
                while let Some(length) = frame_length(&rest).filter(|n| (1..=rest.len()).contains(n)) {
                    units.push(rest.split_to(length));
                }
                if rest.len() > FRAME_BYTES_MAX {
                    endpoint.framed = false;
                    units.push(rest);
                } else {
                    endpoint.partial_frame = rest.to_vec();
                }
            }
            _ => units = data.into_iter().filter(|chunk| !chunk.is_empty()).collect(),
        }
        let between_nodes = endpoint.peer_node != id;
        for unit in units {
            if between_nodes && random.chance(faults.break_connection) {
                fault_counts.add(fault::BREAK, 1);
                endpoint.outbox.push_back(SendAction::Break);
            }
            if between_nodes && random.chance(faults.delay) {
                fault_counts.add(fault::DELAY, 1);
                endpoint.outbox.push_back(SendAction::Delay(random.between(faults.delay_ns)));
            }
            if endpoint.framed && random.chance(faults.drop) && !is_frame_protected(&unit) {
                fault_counts.add(fault::FRAME_DROP, 1);
                continue;
            }
            if endpoint.framed && random.chance(faults.duplicate) {
                fault_counts.add(fault::FRAME_DUPLICATE, 1);
                endpoint.outbox.push_back(SendAction::Bytes(unit.clone()));
            }
            endpoint.outbox.push_back(SendAction::Bytes(unit));
        }
    }

    /// Sends as much as the window allows.
    fn flush_outbox(&mut self, at: u64, id: u64, conn: ConnId) {
        let window = self.config.window_bytes;
        loop {
            let Some(endpoint) = self.endpoint(id, conn) else { return };
            match endpoint.outbox.front_mut() {
                None => {
                    let Some((tag, quiet)) = endpoint.sending.take() else { return };
                    let completion = Completion { tag, result: Ok(Output::Done) };
                    match self.process(id).filter(|process| process.quiet_sends.is_quiet(quiet)) {
                        Some(process) => {
                            process.quiet_sends.record_success(quiet);
                            process.ready.push_back(completion);
                        }
                        None => self.complete_soon(at, id, completion),
                    }
                    return;
                }
                Some(SendAction::Delay(ns)) => {
                    endpoint.last_arrival = endpoint.last_arrival.max(at + *ns);
                    endpoint.outbox.pop_front();
                }
                Some(SendAction::Break) => {
                    let in_order = self.random.coin();
                    self.reset_peer(at, id, conn, in_order);
                    self.break_endpoint(id, conn, "connection reset");
                    return;
                }
                Some(SendAction::Bytes(bytes)) => {
                    let room = window - endpoint.unacked;
                    if room == 0 {
                        return;
                    }
                    let len = bytes.len();
                    // One in four packets is tiny, so that packet boundaries also fall inside headers.
                    let tiny = self.config.uneven_network && self.random.below(4) == 0;
                    let max_len = if tiny { 64 } else { PACKET_BYTES_MAX };
                    let drawn = usize::try_from(self.random.between((1, max_len))).unwrap_or(1);
                    let count = if max_len > 64 { len.min(PACKET_BYTES_MAX as usize) } else { drawn }
                        .min(room)
                        .min(len);
                    let Some(endpoint) = self.endpoint(id, conn) else { return };
                    let Some(SendAction::Bytes(bytes)) = endpoint.outbox.front_mut() else { return };
                    let chunk = bytes.split_to(count);
                    if bytes.is_empty() {
                        endpoint.outbox.pop_front();
                    }
                    endpoint.unacked += count;
                    self.send_in_order(at, id, conn, PacketBody::Data(chunk));
                }
            }
        }
    }

    pub(crate) fn recv(&mut self, at: u64, id: u64, tag: IoTag, conn: ConnId, buffer: RecvBuffer) {
        let error = match self.endpoint(id, conn) {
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
                self.complete_soon(at, id, failed_completion(tag, kind, "receive", "", message))
            }
            None => self.try_receive(at, id, conn),
        }
    }

    fn try_receive(&mut self, at: u64, id: u64, conn: ConnId) {
        let is_short = self.config.uneven_network && self.random.below(8) == 0;
        let random_bits = self.random.bits();
        let Some(endpoint) = self.endpoint(id, conn) else { return };
        let available: usize = endpoint.inbox.iter().map(Bytes::len).sum();
        if available == 0 && !endpoint.fin {
            return;
        }
        let Some(PendingReceive { tag, mut buffer }) = endpoint.receiving.take() else { return };
        let mut len = available.min(buffer.free());
        if is_short && len > 1 {
            len = 1 + usize::try_from(random_bits % len as u64).unwrap_or(0);
        }
        let (mut remaining, mut crc) = (len, 0);
        while remaining > 0 {
            let Some(front) = endpoint.inbox.front_mut() else { break };
            let chunk = front.split_to(front.len().min(remaining));
            if front.is_empty() {
                endpoint.inbox.pop_front();
            }
            remaining -= buffer.put(&chunk);
            crc = crc32c::crc32c_append(crc, &chunk);
        }
        let (peer, peer_conn) = (endpoint.peer_node, endpoint.peer_conn);
        let completion = Completion { tag, result: Ok(Output::Received { buffer, bytes: len }) };
        if let Some(process) = self.process(id) {
            process.ready.push_back(completion);
        }
        self.trace.note(at, id, "received", &[conn.0, len as u64, u64::from(crc)]);
        if len > 0 {
            let packet =
                Packet { from: id, from_conn: conn, to_conn: peer_conn, body: PacketBody::Credit(len) };
            self.send_packet(at, peer, packet);
        }
    }

    pub(crate) fn close(&mut self, at: u64, id: u64, tag: IoTag, conn: ConnId) {
        let Some(endpoint) = self.endpoint(id, conn) else {
            let completion = failed_completion(tag, IoErrorKind::Other, "close", "", "no such connection");
            return self.complete_soon(at, id, completion);
        };
        if !endpoint.broken {
            // The data of an earlier send leaves before the FIN.
            let rest = Bytes::from(std::mem::take(&mut endpoint.partial_frame));
            if !rest.is_empty() && endpoint.outbox.is_empty() {
                self.send_in_order(at, id, conn, PacketBody::Data(rest));
            }
            self.send_in_order(at, id, conn, PacketBody::Fin);
        }
        if let Some(process) = self.process(id)
            && let Some(mut endpoint) = process.conns.remove(&conn)
        {
            let cancelled = endpoint.abort(IoErrorKind::Cancelled, "the connection was closed");
            process.ready.extend(cancelled);
        }
        self.complete_soon(at, id, Completion { tag, result: Ok(Output::Done) });
    }
}
