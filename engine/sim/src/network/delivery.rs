//! The arrival of packets at a node, and the faults of connections.
//!
//! The packets model TCP: `Syn`, `SynAck`, `Fin` and `Reset` have their usual meanings; `Credit` is a window update.
//! An *endpoint* is one node's end of a connection. `from` and `to` are node IDs, and `at` is the simulation's global
//! time in nanoseconds.

use crate::completion::failed_completion;
use crate::fault;
use crate::socket::{Packet, PacketBody};
use crate::state::WorldState;
use std::net::SocketAddr;
use tidelog_io::{Completion, ConnId, IoErrorKind, Output};

impl WorldState {
    pub(crate) fn deliver(&mut self, at: u64, to: u64, packet: Packet) {
        let from = packet.from;
        if from != to && self.blocked.contains(&(from, to)) {
            // The link is partitioned. Packets of an established stream wait for it to heal, as TCP would retransmit
            // them. All other packets are lost.
            if matches!(packet.body, PacketBody::Data(_) | PacketBody::Fin | PacketBody::Credit(_))
                && let Some(node) = self.nodes.get_mut(&to)
            {
                node.stalled.entry(from).or_default().push_back(packet);
            }
            return;
        }
        let Some(node) = self.nodes.get_mut(&to) else { return };
        if !node.powered {
            return;
        }
        let Packet { from_conn, to_conn, body, .. } = packet;
        let response = |body| Packet { from: to, from_conn: to_conn, to_conn: from_conn, body };
        match body {
            PacketBody::Syn { port, from: address } => {
                self.deliver_syn(at, to, from, from_conn, port, address)
            }
            PacketBody::SynAck => {
                let pending_connect =
                    node.process.as_mut().and_then(|process| process.connecting.remove(&to_conn));
                match pending_connect {
                    Some((tag, address)) => {
                        let endpoint = self.new_endpoint(to, from, from_conn, address, at);
                        if let Some(process) = self.process(to) {
                            process.conns.insert(to_conn, endpoint);
                            let output = Output::Connected { conn: to_conn, peer: address };
                            process.ready.push_back(Completion { tag, result: Ok(output) });
                        }
                    }
                    None => self.send_packet(at, from, response(PacketBody::Reset)),
                }
            }
            PacketBody::Refused => {
                if let Some(process) = &mut node.process
                    && let Some((tag, address)) = process.connecting.remove(&to_conn)
                {
                    let kind = IoErrorKind::ConnectionRefused;
                    process.ready.push_back(failed_completion(
                        tag,
                        kind,
                        "connect",
                        &address.to_string(),
                        "connection refused",
                    ));
                }
            }
            PacketBody::Reset => self.break_endpoint(to, to_conn, "connection reset by peer"),
            PacketBody::Data(_) | PacketBody::Fin | PacketBody::Credit(_) => {
                let live_endpoint = self
                    .endpoint(to, to_conn)
                    .filter(|endpoint| !endpoint.broken && endpoint.peer_conn == from_conn);
                match (live_endpoint, body) {
                    (Some(endpoint), PacketBody::Data(bytes)) => {
                        endpoint.inbox.push_back(bytes);
                        self.try_receive(at, to, to_conn);
                    }
                    (Some(endpoint), PacketBody::Fin) => {
                        endpoint.fin = true;
                        self.try_receive(at, to, to_conn);
                    }
                    (Some(endpoint), PacketBody::Credit(bytes)) => {
                        endpoint.unacked = endpoint.unacked.saturating_sub(bytes);
                        self.flush_outbox(at, to, to_conn);
                    }
                    (None, PacketBody::Data(_)) => self.send_packet(at, from, response(PacketBody::Reset)),
                    _ => {}
                }
            }
        }
    }

    /// Handles a connection attempt from `address`. It is refused unless a listener on `port` has room in its backlog.
    fn deliver_syn(
        &mut self,
        at: u64,
        to: u64,
        from: u64,
        from_conn: ConnId,
        port: u16,
        address: SocketAddr,
    ) {
        let backlog_max = self.config.backlog;
        let listener = self.process(to).and_then(|process| {
            let mut available_listeners = process
                .listeners
                .iter()
                .filter(|(_, listening)| listening.port == port && listening.backlog.len() < backlog_max);
            available_listeners.next().map(|(listener, _)| *listener)
        });
        let Some(listener) = listener else {
            let body = PacketBody::Refused;
            let response = Packet { from: to, from_conn: ConnId(0), to_conn: from_conn, body };
            return self.send_packet(at, from, response);
        };
        self.next_handle += 1;
        let conn = ConnId(self.next_handle);
        let endpoint = self.new_endpoint(to, from, from_conn, address, at);
        if let Some(process) = self.process(to) {
            process.conns.insert(conn, endpoint);
            if let Some(listening) = process.listeners.get_mut(&listener) {
                listening.backlog.push_back(conn);
            }
        }
        self.send_in_order(at, to, conn, PacketBody::SynAck);
        self.try_accept(to, listener);
    }

    /// Marks this node's end of a connection as broken, and fails its pending operations. The peer is not told.
    pub(super) fn break_endpoint(&mut self, node_id: u64, conn: ConnId, message: &str) {
        let Some(process) = self.process(node_id) else { return };
        if let Some(endpoint) = process.conns.get_mut(&conn).filter(|endpoint| !endpoint.broken) {
            let failed_completions = endpoint.abort(IoErrorKind::Disconnected, message);
            process.ready.extend(failed_completions);
        }
    }

    /// Sends a reset to the peer. With `in_order` the reset arrives after the data in transit; otherwise it may
    /// overtake that data.
    pub(super) fn reset_peer(&mut self, at: u64, node_id: u64, conn: ConnId, in_order: bool) {
        if in_order {
            return self.send_in_order(at, node_id, conn, PacketBody::Reset);
        }
        if let Some(endpoint) = self.endpoint(node_id, conn).filter(|endpoint| !endpoint.broken) {
            let to = endpoint.peer_node;
            let to_conn = endpoint.peer_conn;
            self.send_packet(
                at,
                to,
                Packet { from: node_id, from_conn: conn, to_conn, body: PacketBody::Reset },
            );
        }
    }

    // Faults that the world injects.

    /// Drops the connections of a process that ends. After a power loss, a peer may get no reset, which leaves its
    /// connection half-open.
    pub(crate) fn drop_connections(&mut self, at: u64, node_id: u64, power_lost: bool) {
        let conns: Vec<ConnId> =
            self.process(node_id).map_or_else(Vec::new, |process| process.conns.keys().copied().collect());
        for conn in conns {
            let is_half_open = power_lost && self.random.coin();
            if is_half_open {
                self.fault_counts.add(fault::HALF_OPEN, 1);
            } else {
                let in_order = !power_lost;
                self.reset_peer(at, node_id, conn, in_order);
            }
        }
    }

    /// Breaks every connection between two nodes.
    pub(crate) fn break_between(&mut self, a: u64, b: u64) {
        for (node_id, peer) in [(a, b), (b, a)] {
            let conns = self.process(node_id).map_or_else(Vec::new, |process| {
                let conns_to_peer = process
                    .conns
                    .iter()
                    .filter(|(_, endpoint)| endpoint.peer_node == peer && !endpoint.broken);
                conns_to_peer.map(|(conn, _)| *conn).collect()
            });
            for conn in conns {
                self.fault_counts.add(fault::BREAK, 1);
                self.break_endpoint(node_id, conn, "connection reset");
            }
        }
    }

    /// Restores a link. Each connection either delivers its stalled packets now or breaks.
    pub(crate) fn unblock(&mut self, from: u64, to: u64) {
        if !self.blocked.remove(&(from, to)) {
            return;
        }
        let now = self.now;
        let stalled_packets =
            self.nodes.get_mut(&to).and_then(|node| node.stalled.remove(&from)).unwrap_or_default();
        // One connection in four has timed out during the partition. The outcome is drawn once for each connection,
        // because a stream must not lose only some of its packets.
        let mut is_lost_by_conn = std::collections::BTreeMap::new();
        for packet in stalled_packets {
            let is_lost = *is_lost_by_conn.entry(packet.to_conn).or_insert_with(|| self.random.below(4) == 0);
            if is_lost {
                if self.endpoint(to, packet.to_conn).is_some_and(|endpoint| !endpoint.broken) {
                    self.fault_counts.add(fault::BROKEN_BY_PARTITION, 1);
                    self.reset_peer(now, to, packet.to_conn, false);
                    self.break_endpoint(to, packet.to_conn, "connection timed out");
                }
            } else {
                self.deliver(now, to, packet);
            }
        }
    }
}
