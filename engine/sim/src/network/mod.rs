//! Connections: ordered byte streams between processes. A stream is split into packets anywhere, and the data in
//! transit is bounded.
//!
//! Each end belongs to its node and learns of the other end only by packets. So a node that runs ahead of the
//! world for a while (see [`crate::World`]) does not change the present of its peers.

mod delivery;

use crate::fault;
use crate::node::{NodeEvent, Process, cancelled, failed};
use crate::state::WorldState;
use bytes::Bytes;
use std::collections::VecDeque;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use tidelog_io::{Completion, ConnId, IoErrorKind, IoTag, ListenerId, Output, Pieces, QuietPoll, RecvBuffer};
use tidelog_types::Address;

/// The size of an unfinished frame above which a stream is treated as unframed.
const FRAME_BYTES_MAX: usize = 16 << 20;
/// The largest payload of a packet.
const PIECE_BYTES_MAX: u64 = 64 << 10;

#[derive(Debug)]
pub(crate) struct Packet {
    pub(crate) from: u64,
    pub(crate) from_conn: ConnId,
    pub(crate) to_conn: ConnId,
    pub(crate) body: Body,
}

#[derive(Debug)]
pub(crate) enum Body {
    Syn { port: u16, from: SocketAddr },
    SynAck,
    Refused,
    Data(Bytes),
    Credit(usize),
    Fin,
    Reset,
}

/// A pending action of a stream's sending end.
#[derive(Debug)]
enum SendAction {
    Bytes(Bytes),
    Delay(u64),
    Break,
}

#[derive(Debug)]
struct PendingReceive {
    tag: IoTag,
    buffer: RecvBuffer,
}

#[derive(Debug)]
pub(crate) struct Listener {
    pub(crate) port: u16,
    /// Connected, not yet accepted.
    backlog: VecDeque<ConnId>,
    pub(crate) accepting: VecDeque<IoTag>,
}

/// One end of a connection.
#[derive(Debug)]
pub(crate) struct Endpoint {
    peer_node: u64,
    peer_conn: ConnId,
    peer_address: SocketAddr,
    sending: Option<(IoTag, QuietPoll)>,
    outbox: VecDeque<SendAction>,
    /// An unfinished frame.
    assembly: Vec<u8>,
    framed: bool,
    /// The bytes sent that the peer's process has not read yet.
    unacked: usize,
    /// The arrival time of the last packet at the peer. The next packet does not overtake it.
    arrival: u64,
    inbox: VecDeque<Bytes>,
    receiving: Option<PendingReceive>,
    fin: bool,
    broken: bool,
}

impl Endpoint {
    pub(crate) fn tags(&self) -> Vec<IoTag> {
        self.sending.iter().map(|(tag, _)| *tag).chain(self.receiving.iter().map(|r| r.tag)).collect()
    }

    /// Marks the connection as broken and fails its pending operations.
    fn break_up(&mut self, kind: IoErrorKind, message: &str) -> Vec<Completion> {
        self.broken = true;
        self.inbox.clear();
        self.outbox.clear();
        self.assembly = Vec::new();
        let subject = self.peer_address.to_string();
        let send = self.sending.take().map(|(t, _)| failed(t, kind, "send", &subject, message));
        let recv = self.receiving.take().map(|r| failed(r.tag, kind, "receive", &subject, message));
        send.into_iter().chain(recv).collect()
    }
}

/// The address of a node.
pub(crate) fn ip(node: u64) -> IpAddr {
    let [a, b, c] = [(node >> 16) as u8, (node >> 8) as u8, node as u8];
    IpAddr::V4(Ipv4Addr::new(10, a, b, c))
}

/// Returns the node at an address, as seen from `own`.
fn node_of(address: SocketAddr, own: u64) -> Option<u64> {
    match address.ip() {
        ip if ip.is_loopback() || ip.is_unspecified() => Some(own),
        IpAddr::V4(v4) => match v4.octets() {
            [10, a, b, c] => Some(u64::from(a) << 16 | u64::from(b) << 8 | u64::from(c)),
            _ => None,
        },
        IpAddr::V6(_) => None,
    }
}

impl WorldState {
    fn run(&mut self, id: u64) -> Option<&mut Process> {
        self.nodes.get_mut(&id)?.run.as_mut()
    }

    fn endpoint(&mut self, id: u64, conn: ConnId) -> Option<&mut Endpoint> {
        self.run(id)?.conns.get_mut(&conn)
    }

    pub(crate) fn is_abandoned(&self, id: u64, conn: ConnId) -> bool {
        let end = self.nodes.get(&id).and_then(|node| node.run.as_ref()?.conns.get(&conn));
        end.is_some_and(|end| end.fin || end.broken)
    }

    fn latency(&mut self, from: u64, to: u64) -> u64 {
        if from == to {
            return self.random.between(self.config.loopback_ns);
        }
        let base = self.random.between(self.config.network_ns);
        if self.config.uneven_network && self.random.below(64) == 0 { base * 10 } else { base }
    }

    /// Sends a packet that may overtake earlier packets of the connection.
    fn send_packet(&mut self, at: u64, to: u64, packet: Packet) {
        let arrival = at + self.latency(packet.from, to);
        self.schedule(to, arrival, NodeEvent::Packet(packet));
    }

    /// Sends a packet behind all earlier packets of the connection.
    fn send_in_order(&mut self, at: u64, id: u64, conn: ConnId, body: Body) {
        let Some(end) = self.endpoint(id, conn) else { return };
        let (to, to_conn, last) = (end.peer_node, end.peer_conn, end.arrival);
        let bytes = if let Body::Data(data) = &body { data.len() as u64 } else { 0 };
        let arrival = last.max(at + self.latency(id, to)) + bytes / self.config.network_bytes_per_us;
        if let Some(end) = self.endpoint(id, conn) {
            end.arrival = arrival;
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
            assembly: Vec::new(),
            framed: self.framed_nodes.contains(&id)
                && self.framed_nodes.contains(&peer_node)
                && id != peer_node,
            unacked: 0,
            arrival,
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
            .and_then(|name| if name == "localhost" { Some(&id) } else { self.names.get(name) });
        let found = node.map(|node| SocketAddr::new(ip(*node), address.port())).or(address.socket());
        if found.is_none() {
            let done = failed(tag, IoErrorKind::Other, "look up", &address.to_string(), "name not known");
            self.complete_soon(at, id, done);
        }
        found
    }

    pub(crate) fn listen(&mut self, at: u64, id: u64, tag: IoTag, address: SocketAddr) {
        let subject = address.to_string();
        let own = node_of(address, id) == Some(id);
        let Some(node) = self.nodes.get_mut(&id) else { return };
        let Some(run) = &mut node.run else { return };
        let taken = |port: u16| run.listeners.values().any(|l| l.port == port);
        let mut port = address.port();
        while port == 0 || (address.port() == 0 && taken(port)) {
            port = node.next_port;
            node.next_port = node.next_port.checked_add(1).unwrap_or(40_000);
        }
        let done = if !own {
            failed(tag, IoErrorKind::Other, "listen", &subject, "not an address of this node")
        } else if taken(port) {
            failed(tag, IoErrorKind::AddressInUse, "listen", &subject, "address in use")
        } else {
            self.next_handle += 1;
            let listener = ListenerId(self.next_handle);
            let socket = Listener { port, backlog: VecDeque::new(), accepting: VecDeque::new() };
            run.listeners.insert(listener, socket);
            let address = SocketAddr::new(address.ip(), port);
            Completion { tag, result: Ok(Output::Listening { listener, address }) }
        };
        self.complete_soon(at, id, done);
    }

    pub(crate) fn accept(&mut self, at: u64, id: u64, tag: IoTag, listener: ListenerId) {
        let Some(run) = self.run(id) else { return };
        match run.listeners.get_mut(&listener) {
            Some(l) => {
                l.accepting.push_back(tag);
                self.try_accept(id, listener);
            }
            None => {
                let done = failed(tag, IoErrorKind::Other, "accept", "", "no such listener");
                self.complete_soon(at, id, done);
            }
        }
    }

    fn try_accept(&mut self, id: u64, listener: ListenerId) {
        let Some(run) = self.run(id) else { return };
        let Process { listeners, conns, ready, .. } = run;
        let Some(l) = listeners.get_mut(&listener) else { return };
        while let (Some(conn), Some(tag)) = (l.backlog.front().copied(), l.accepting.front().copied()) {
            l.backlog.pop_front();
            // A connection that broke before anyone accepted it is accepted all the same, and fails at its
            // first use.
            if let Some(end) = conns.get(&conn) {
                l.accepting.pop_front();
                let peer = end.peer_address;
                ready.push_back(Completion { tag, result: Ok(Output::Connected { conn, peer }) });
            }
        }
    }

    pub(crate) fn close_listener(&mut self, at: u64, id: u64, tag: IoTag, listener: ListenerId) {
        let Some(run) = self.run(id) else { return };
        let Some(l) = run.listeners.remove(&listener) else {
            let done = failed(tag, IoErrorKind::Other, "close", "", "no such listener");
            return self.complete_soon(at, id, done);
        };
        run.ready.extend(l.accepting.into_iter().map(|t| cancelled(t, "the listener was closed")));
        for conn in l.backlog {
            self.reset_peer(at, id, conn, true);
            if let Some(run) = self.run(id) {
                run.conns.remove(&conn);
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
        let Some(run) = &mut node.run else { return };
        run.connecting.insert(conn, (tag, address));
        self.schedule(id, timeout, NodeEvent::ConnectTimeout { conn });
        if let Some(to) = node_of(address, id).filter(|to| self.nodes.contains_key(to)) {
            let own = if to == id { IpAddr::V4(Ipv4Addr::LOCALHOST) } else { ip(id) };
            let body = Body::Syn { port: address.port(), from: SocketAddr::new(own, port) };
            self.send_packet(at, to, Packet { from: id, from_conn: conn, to_conn: ConnId(0), body });
        }
    }

    pub(crate) fn connect_timeout(&mut self, id: u64, conn: ConnId) {
        let Some(run) = self.run(id) else { return };
        if let Some((tag, address)) = run.connecting.remove(&conn) {
            run.ready.push_back(failed(
                tag,
                IoErrorKind::Disconnected,
                "connect",
                &address.to_string(),
                "connection timed out",
            ));
            self.counts.add(fault::CONNECT_TIMEOUT, 1);
        }
    }

    pub(crate) fn send(
        &mut self,
        at: u64,
        id: u64,
        (tag, quiet): (IoTag, QuietPoll),
        conn: ConnId,
        data: Pieces,
    ) {
        let refused = match self.endpoint(id, conn) {
            None => Some((IoErrorKind::Other, "no such connection")),
            Some(end) if end.broken => Some((IoErrorKind::Disconnected, "connection reset")),
            Some(end) if end.sending.is_some() => Some((IoErrorKind::Other, "a send is in flight already")),
            Some(end) => {
                end.sending = Some((tag, quiet));
                None
            }
        };
        if let Some((kind, message)) = refused {
            return self.complete_soon(at, id, failed(tag, kind, "send", "", message));
        }
        self.fill_outbox(id, conn, data);
        self.pump(at, id, conn);
    }

    /// Splits the data into frames, if the stream is framed, and draws the faults of each unit.
    fn fill_outbox(&mut self, id: u64, conn: ConnId, data: Pieces) {
        let faults = self.plan.net;
        let (frame_length, keeps_frame) = (self.frame_length, self.keeps_frame);
        let WorldState { nodes, random, counts, .. } = self;
        let Some(end) = nodes.get_mut(&id).and_then(|n| n.run.as_mut()).and_then(|l| l.conns.get_mut(&conn))
        else {
            return;
        };
        let mut units: Vec<Bytes> = Vec::new();
        match frame_length {
            Some(frame_length) if end.framed => {
                for piece in &data {
                    end.assembly.extend_from_slice(piece);
                }
                let whole = Bytes::from(std::mem::take(&mut end.assembly));
                let mut rest = whole;
                while let Some(length) = frame_length(&rest).filter(|n| (1..=rest.len()).contains(n)) {
                    units.push(rest.split_to(length));
                }
                if rest.len() > FRAME_BYTES_MAX {
                    end.framed = false;
                    units.push(rest);
                } else {
                    end.assembly = rest.to_vec();
                }
            }
            _ => units = data.into_iter().filter(|piece| !piece.is_empty()).collect(),
        }
        let between_nodes = end.peer_node != id;
        for unit in units {
            if between_nodes && random.chance(faults.break_connection) {
                counts.add(fault::BREAK, 1);
                end.outbox.push_back(SendAction::Break);
            }
            if between_nodes && random.chance(faults.delay) {
                counts.add(fault::DELAY, 1);
                end.outbox.push_back(SendAction::Delay(random.between(faults.delay_ns)));
            }
            if end.framed && random.chance(faults.drop) && !keeps_frame(&unit) {
                counts.add(fault::FRAME_DROP, 1);
                continue;
            }
            if end.framed && random.chance(faults.duplicate) {
                counts.add(fault::FRAME_DUPLICATE, 1);
                end.outbox.push_back(SendAction::Bytes(unit.clone()));
            }
            end.outbox.push_back(SendAction::Bytes(unit));
        }
    }

    /// Sends as much as the window allows.
    fn pump(&mut self, at: u64, id: u64, conn: ConnId) {
        let window = self.config.window_bytes;
        loop {
            let Some(end) = self.endpoint(id, conn) else { return };
            match end.outbox.front_mut() {
                None => {
                    let Some((tag, quiet)) = end.sending.take() else { return };
                    let done = Completion { tag, result: Ok(Output::Done) };
                    match self.run(id).filter(|run| run.quiet.is_quiet(quiet)) {
                        Some(run) => {
                            run.quiet.succeeded(quiet);
                            run.ready.push_back(done);
                        }
                        None => self.complete_soon(at, id, done),
                    }
                    return;
                }
                Some(SendAction::Delay(ns)) => {
                    end.arrival = end.arrival.max(at + *ns);
                    end.outbox.pop_front();
                }
                Some(SendAction::Break) => {
                    let in_order = self.random.coin();
                    self.reset_peer(at, id, conn, in_order);
                    self.break_endpoint(id, conn, "connection reset");
                    return;
                }
                Some(SendAction::Bytes(bytes)) => {
                    let room = window - end.unacked;
                    if room == 0 {
                        return;
                    }
                    let len = bytes.len();
                    // One in four pieces is tiny, so that boundaries fall inside headers, too.
                    let tiny = self.config.uneven_network && self.random.below(4) == 0;
                    let most = if tiny { 64 } else { PIECE_BYTES_MAX };
                    let drawn = usize::try_from(self.random.between((1, most))).unwrap_or(1);
                    let count =
                        if most > 64 { len.min(PIECE_BYTES_MAX as usize) } else { drawn }.min(room).min(len);
                    let Some(end) = self.endpoint(id, conn) else { return };
                    let Some(SendAction::Bytes(bytes)) = end.outbox.front_mut() else { return };
                    let piece = bytes.split_to(count);
                    if bytes.is_empty() {
                        end.outbox.pop_front();
                    }
                    end.unacked += count;
                    self.send_in_order(at, id, conn, Body::Data(piece));
                }
            }
        }
    }

    pub(crate) fn recv(&mut self, at: u64, id: u64, tag: IoTag, conn: ConnId, buffer: RecvBuffer) {
        let refused = match self.endpoint(id, conn) {
            None => Some((IoErrorKind::Other, "no such connection")),
            Some(_) if buffer.free() == 0 => Some((IoErrorKind::Other, "no room in the buffer")),
            Some(end) if end.broken => Some((IoErrorKind::Disconnected, "connection reset")),
            Some(end) if end.receiving.is_some() => {
                Some((IoErrorKind::Other, "a receive is in flight already"))
            }
            Some(end) => {
                end.receiving = Some(PendingReceive { tag, buffer });
                None
            }
        };
        match refused {
            Some((kind, message)) => self.complete_soon(at, id, failed(tag, kind, "receive", "", message)),
            None => self.try_receive(at, id, conn),
        }
    }

    fn try_receive(&mut self, at: u64, id: u64, conn: ConnId) {
        let short = self.config.uneven_network && self.random.below(8) == 0;
        let cut = self.random.bits();
        let Some(end) = self.endpoint(id, conn) else { return };
        let available: usize = end.inbox.iter().map(Bytes::len).sum();
        if available == 0 && !end.fin {
            return;
        }
        let Some(PendingReceive { tag, mut buffer }) = end.receiving.take() else { return };
        let mut want = available.min(buffer.free());
        if short && want > 1 {
            want = 1 + usize::try_from(cut % want as u64).unwrap_or(0);
        }
        let (mut left, mut crc) = (want, 0);
        while left > 0 {
            let Some(front) = end.inbox.front_mut() else { break };
            let piece = front.split_to(front.len().min(left));
            if front.is_empty() {
                end.inbox.pop_front();
            }
            left -= buffer.put(&piece);
            crc = crc32c::crc32c_append(crc, &piece);
        }
        let (peer, peer_conn) = (end.peer_node, end.peer_conn);
        let done = Completion { tag, result: Ok(Output::Received { buffer, bytes: want }) };
        if let Some(run) = self.run(id) {
            run.ready.push_back(done);
        }
        self.trace.note(at, id, "received", &[conn.0, want as u64, u64::from(crc)]);
        if want > 0 {
            let packet = Packet { from: id, from_conn: conn, to_conn: peer_conn, body: Body::Credit(want) };
            self.send_packet(at, peer, packet);
        }
    }

    pub(crate) fn close(&mut self, at: u64, id: u64, tag: IoTag, conn: ConnId) {
        let Some(end) = self.endpoint(id, conn) else {
            let done = failed(tag, IoErrorKind::Other, "close", "", "no such connection");
            return self.complete_soon(at, id, done);
        };
        if !end.broken {
            // The data of an earlier send leaves before the FIN.
            let rest = Bytes::from(std::mem::take(&mut end.assembly));
            if !rest.is_empty() && end.outbox.is_empty() {
                self.send_in_order(at, id, conn, Body::Data(rest));
            }
            self.send_in_order(at, id, conn, Body::Fin);
        }
        if let Some(run) = self.run(id)
            && let Some(mut end) = run.conns.remove(&conn)
        {
            let gone = end.break_up(IoErrorKind::Cancelled, "the connection was closed");
            run.ready.extend(gone);
        }
        self.complete_soon(at, id, Completion { tag, result: Ok(Output::Done) });
    }
}
