//! Moves a connection's bytes from its outbox onto the network, and completes sends.
//!
//! Bytes are *unsent* while they are in the outbox, and *in flight* from then until the peer's process has read them.
//! On an unshaped path, a send completes when nothing is unsent. On a shaped path, it completes as on Linux, as soon as
//! the unsent bytes and those in flight fit into the socket's send buffer, so later sends can wait behind megabytes,
//! unless the process has limited the unsent bytes.

use crate::fault;
use crate::node::NodeEvent;
use crate::shaping::Path;
use crate::socket::{PacketBody, SendAction};
use crate::state::WorldState;
use tidelog_io::{Completion, CongestionWindow, ConnId, Output};

/// The largest payload of a packet.
const PACKET_BYTES_MAX: u64 = 64 << 10;
/// The largest payload of the tiny packets that an uneven network sends now and then.
const TINY_PACKET_BYTES_MAX: u64 = 64;

impl WorldState {
    /// Sends as much as the flow-control window and the bandwidth allow, and completes the pending send if it can.
    pub(super) fn flush_outbox(&mut self, at: u64, node_id: u64, conn: ConnId) {
        let Some(peer) = self.endpoint(node_id, conn).map(|endpoint| endpoint.peer_node) else { return };
        let path = self.shaping.path(node_id, peer);
        let window = if path.is_some() { self.config.receive_buffer_bytes } else { self.config.window_bytes };
        loop {
            let Some(endpoint) = self.endpoint(node_id, conn) else { return };
            let window_room = window.saturating_sub(endpoint.unacked);
            match endpoint.outbox.front() {
                None => break,
                Some(SendAction::Delay(ns)) => {
                    endpoint.last_arrival = endpoint.last_arrival.max(at + *ns);
                    endpoint.outbox.pop_front();
                }
                Some(SendAction::Break) => {
                    let in_order = self.random.coin();
                    self.reset_peer(at, node_id, conn, in_order);
                    self.break_endpoint(node_id, conn, "connection reset");
                    return;
                }
                Some(SendAction::Bytes(_)) if window_room == 0 => break,
                Some(SendAction::Bytes(_)) if endpoint.next_packet_at > at => {
                    if !std::mem::replace(&mut endpoint.is_transmit_scheduled, true) {
                        let next_packet_at = endpoint.next_packet_at;
                        self.schedule(node_id, next_packet_at, NodeEvent::Transmit { conn });
                    }
                    break;
                }
                Some(SendAction::Bytes(bytes)) => match &path {
                    Some(path) => self.send_shaped_packet(at, node_id, conn, path, window_room),
                    None => {
                        let len_max = bytes.len().min(window_room);
                        self.send_unshaped_packet(at, node_id, conn, len_max);
                    }
                },
            }
        }
        self.try_complete_send(at, node_id, conn, path.is_some());
    }

    /// Continues a connection that has waited for its turn at a bottleneck.
    pub(crate) fn resume_transmission(&mut self, at: u64, node_id: u64, conn: ConnId) {
        if let Some(endpoint) = self.endpoint(node_id, conn) {
            endpoint.is_transmit_scheduled = false;
            self.flush_outbox(at, node_id, conn);
        }
    }

    /// See `Io::limit_unsent`.
    pub(crate) fn limit_unsent(&mut self, node_id: u64, conn: ConnId, bytes: u32) {
        if let Some(endpoint) = self.endpoint(node_id, conn) {
            endpoint.unsent_limit = Some(bytes as usize);
        }
    }

    /// See `Io::congestion_window`.
    pub(crate) fn congestion_window(&mut self, node_id: u64, conn: ConnId) -> Option<CongestionWindow> {
        let peer = self.endpoint(node_id, conn)?.peer_node;
        let path = self.shaping.path(node_id, peer)?;
        let conns = self.process(node_id)?.conns.iter();
        let card_users = conns.filter(|(other, endpoint)| **other == conn || endpoint.unsent > 0).count();
        path.congestion_window(card_users as u64)
    }

    fn try_complete_send(&mut self, at: u64, node_id: u64, conn: ConnId, is_shaped: bool) {
        let send_buffer_bytes = self.config.send_buffer_bytes;
        let Some(endpoint) = self.endpoint(node_id, conn) else { return };
        // Linux checks the limit on unsent bytes before it takes the last packet of a send.
        let checked_bytes =
            endpoint.unsent.saturating_sub(endpoint.sending_bytes.min(PACKET_BYTES_MAX as usize));
        let is_buffered = is_shaped
            && endpoint.unsent + endpoint.unacked <= send_buffer_bytes
            && endpoint.unsent_limit.is_none_or(|limit| checked_bytes < limit);
        if !is_buffered && !endpoint.outbox.is_empty() {
            return;
        }
        let Some((tag, quiet)) = endpoint.sending.take() else { return };
        endpoint.sending_bytes = 0;
        let completion = Completion { tag, result: Ok(Output::Done) };
        match self.process(node_id).filter(|process| process.quiet_sends.is_quiet(quiet)) {
            Some(process) => {
                process.quiet_sends.record_success(quiet);
                process.ready.push_back(completion);
            }
            None => self.complete_soon(at, node_id, completion),
        }
    }

    fn send_unshaped_packet(&mut self, at: u64, node_id: u64, conn: ConnId, len_max: usize) {
        // One in four packets is tiny, so that packet boundaries also fall inside headers.
        let is_tiny = self.config.uneven_network && self.random.below(4) == 0;
        let random_len = self.random.between((1, TINY_PACKET_BYTES_MAX));
        let len = usize::try_from(if is_tiny { random_len } else { PACKET_BYTES_MAX }).unwrap_or(1);
        let Some(endpoint) = self.endpoint(node_id, conn) else { return };
        let data = endpoint.take_unsent(len.min(len_max));
        self.send_in_order(at, node_id, conn, PacketBody::Data(data));
    }

    fn send_shaped_packet(&mut self, at: u64, node_id: u64, conn: ConnId, path: &Path, window_room: usize) {
        let len = usize::try_from(path.packet_bytes_max().min(PACKET_BYTES_MAX)).unwrap_or(1);
        let Some(endpoint) = self.endpoint(node_id, conn) else { return };
        let data = endpoint.take_unsent(len.min(window_room));
        let mut departure = self.shaping.enqueue(path, self.now, at, data.len());
        self.fault_counts.add(fault::SHAPED_PACKET, 1);
        if self.random.chance(path.loss) {
            self.fault_counts.add(fault::PACKET_LOSS, 1);
            departure.at += path.retransmission_ns();
        }
        if let Some(endpoint) = self.endpoint(node_id, conn) {
            endpoint.next_packet_at = departure.next_packet_at;
        }
        self.send_in_order(departure.at, node_id, conn, PacketBody::Data(data));
    }

    /// Sends the unsent bytes of completed sends when their connection is closed, as the kernel does after `close`.
    /// They need the usual transmission time, but they do not hold up other connections, which would otherwise wait
    /// behind all of them.
    pub(super) fn send_buffered_bytes(&mut self, at: u64, node_id: u64, conn: ConnId) {
        let Some(peer) = self.endpoint(node_id, conn).map(|endpoint| endpoint.peer_node) else { return };
        let path = self.shaping.path(node_id, peer);
        let mut departure = at;
        while let Some(endpoint) = self.endpoint(node_id, conn)
            && endpoint.unsent > endpoint.sending_bytes
        {
            // A fault that has not taken effect yet ends with the connection.
            endpoint.outbox.retain(|action| matches!(action, SendAction::Bytes(_)));
            let len = (endpoint.unsent - endpoint.sending_bytes).min(PACKET_BYTES_MAX as usize);
            let data = endpoint.take_unsent(len);
            departure += path.map_or(0, |path| path.transmission_ns(len));
            self.send_in_order(departure, node_id, conn, PacketBody::Data(data));
        }
    }
}
