//! The network transport of a shard. It runs on the shard's own io_uring and dispatches each completion to the owner of
//! the connection.
//!
//! The [`Listener`] accepts a connection and reads its first frame. The connection then belongs to the [`PeerNetwork`]
//! or to the [`ClientServer`]. These three components are independent of each other, and share only the table of
//! [`Connections`].

use crate::access::AccessGate;
use crate::clients::ClientServer;
use crate::connections::{ConnectionRole, Connections, NetContext, Outgoing};
use crate::handshakes::HandshakeStep;
use crate::listener::{FirstFrame, Listener, listen};
use crate::options::NetOptions;
use crate::peers::PeerNetwork;
use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_connection::{NetOp, SlabKey, parse_io_tag};
use tidelog_io::{Completion, Foreground, Io, IoError, Op};
use tidelog_metadata::PartitionMap;
use tidelog_node::EngineError;
use tidelog_node::internal::address_book::AddressBook;
use tidelog_node::internal::bootstrap::Hello;
use tidelog_node::internal::transport::{
    ClientRef, ClientTransport, Congestion, LookupId, MembershipTransport, PeerMessage, PeerShard,
    PeerTransport, QueueLevel, ShardHeartbeat, Transport, TransportEvent, Work,
};
use tidelog_node::internal::wal_epochs::PeerEpochs;
use tidelog_protocol::{Response, Traffic};
use tidelog_types::{Address, DirectoryKey, Monotonic, NodeId, PartitionId, filled};

/// Minimum and maximum interval between runs of the periodic work. The maximum also bounds how late a keepalive to a
/// client can be.
const TICK_INTERVAL_BOUNDS: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(150));
/// A gap of more than this many intervals between two ticks means that the process was suspended.
const SUSPENSION_TICKS: u32 = 6;

/// The network transport of a shard, which runs on the shard's own io_uring.
pub struct NetTransport {
    /// The address on which the shard listens.
    address: Address,
    loopback_only: bool,
    connections: Connections,
    listener: Listener,
    peers: PeerNetwork,
    clients: ClientServer,
    ticker: Ticker,
    peer_sent_bytes: u64,
    peer_received_bytes: u64,
}

/// Returns the error for a non-loopback listen address on a node without TLS.
pub(crate) fn insecure_address_error(address: &Address) -> EngineError {
    let reason = "the node has no TLS certificate, so anyone who can reach this address would have full control of \
         the cluster. Set up TLS (`tidelog pki`), or set security.mode = \"plaintext\" if the network is trusted";
    EngineError::Listen { address: address.to_string(), reason: reason.into() }
}

impl NetTransport {
    /// Creates a transport that is not listening yet.
    pub fn new(options: NetOptions) -> NetTransport {
        let admins = options.security.tls.iter().flat_map(|tls| tls.admins.clone()).collect();
        NetTransport {
            address: options.listen.clone(),
            loopback_only: options.security.loopback_only,
            connections: Connections::new(
                options.security.tls.clone(),
                options.limits.rejected_connections_max,
            ),
            listener: Listener::new(&options.limits),
            clients: ClientServer::new(options.limits.clone(), AccessGate::new(admins)),
            peer_sent_bytes: 0,
            peer_received_bytes: 0,
            ticker: Ticker::new(options.heartbeat, options.channel_timeout),
            peers: PeerNetwork::new(options),
        }
    }

    /// Number of connections of any kind, closing ones included.
    pub fn connections(&self) -> usize {
        self.connections.count()
    }

    /// The memory held by the requests and responses of all clients, in bytes.
    pub fn client_bytes(&self) -> usize {
        self.clients.bytes()
    }

    /// Whether work may be due before the next periodic tick.
    #[inline]
    fn has_pending_work(&self) -> bool {
        self.peers.has_deferred()
            || self.connections.needs_poll
            || self.clients.has_waiting()
            || self.listener.handshakes.deadline().is_some()
    }

    fn pending_work_deadline(&self) -> Option<Monotonic> {
        let immediately =
            (self.peers.has_deferred() || self.connections.needs_poll).then(|| self.ticker.last_tick());
        Monotonic::earliest([
            Some(self.ticker.deadline()?),
            immediately,
            self.listener.handshakes.deadline(),
            self.clients.deadline(),
        ])
    }

    fn run_timers(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        self.connections.needs_poll = false;
        self.peers.take_deferred(events);
        let now = io.clock().now;
        if self.listener.handshakes.deadline().is_some() {
            self.run_handshakes(io, events);
        }
        if self.clients.has_waiting() {
            self.clients.resume_waiting(&mut NetContext { io, connections: &mut self.connections, events });
        }
        if !self.ticker.is_due(now) {
            return;
        }
        let was_suspended = self.ticker.tick(now);
        self.check_timeouts(io, was_suspended, events);
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        cx.connections.tick();
        cx.connections.audit.tick(now);
        self.clients.accounts.remove_unused();
        self.listener.accept(cx.io);
        self.peers.tick(cx);
        self.ticker.schedule_wakeup(self.peers.is_fully_connected());
    }

    fn start_sends(&mut self, io: &mut dyn Io) {
        self.clients.counters.record_latencies(io);
        // Any completed send can free memory and so resume a throttled client. While a client is waiting, every
        // completion must therefore wake the event loop, and no send may be quiet.
        let may_be_quiet = !self.clients.has_waiting();
        self.connections.flush(io, |key, connection, io| {
            let mut outgoing = match connection.role() {
                ConnectionRole::Peer => {
                    let outgoing = self.peers.take_outgoing(io, key, &connection.pipe);
                    self.peer_sent_bytes +=
                        outgoing.frames.iter().map(|buffer| buffer.len() as u64).sum::<u64>();
                    outgoing
                }
                ConnectionRole::Client => self.clients.take_outgoing(key),
                ConnectionRole::Unidentified | ConnectionRole::Lingering { .. } | ConnectionRole::Closed => {
                    Outgoing::default()
                }
            };
            outgoing.is_quiet &= may_be_quiet;
            outgoing
        });
    }

    /// Runs at most one TLS handshake step, and drains the queued steps of closed connections.
    fn run_handshakes(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        let mut may_run_step = true;
        loop {
            let handshakes = &mut self.listener.handshakes;
            let closed_step =
                handshakes.pop_closed(|key| self.connections.role(key) != Some(ConnectionRole::Unidentified));
            let step = closed_step
                .or_else(|| std::mem::take(&mut may_run_step).then(|| handshakes.pop(io.clock().now))?);
            let Some(HandshakeStep { key, received }) = step else { return };
            let started_at = io.precise_now();
            match received {
                Some(completion) => self.on_received(io, key, completion, events),
                None => self
                    .listener
                    .begin_handshake(&mut NetContext { io, connections: &mut self.connections, events }, key),
            }
            self.listener.handshakes.record_duration(io.precise_now().since(started_at));
            self.connections.remove_if_closed(key);
        }
    }

    #[inline]
    fn on_received(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        completion: Completion,
        events: &mut Vec<TransportEvent>,
    ) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        let bytes = match connection.pipe.complete_receive(io, completion) {
            Ok(0) => return self.on_disconnect(io, key, None, events),
            Ok(bytes) => bytes,
            Err(error) => return self.on_disconnect(io, key, Some(&error), events),
        };
        let role = connection.role();
        if let ConnectionRole::Lingering { .. } = role {
            connection.discard_input(io);
        }
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        match role {
            ConnectionRole::Peer => {
                self.peer_received_bytes += bytes as u64;
                self.peers.read(cx, key);
            }
            ConnectionRole::Client => self.clients.read(cx, key),
            ConnectionRole::Unidentified => match self.listener.identify(cx, key) {
                Some(FirstFrame::Peer(hello)) => self.peers.adopt(cx, key, *hello),
                Some(FirstFrame::Client(expected_cluster)) => {
                    let local_hello =
                        self.peers.hello().expect("the listener starts together with the peer network");
                    self.clients.adopt(cx, key, &expected_cluster, local_hello, self.peers.addresses());
                }
                None => {}
            },
            ConnectionRole::Lingering { .. } | ConnectionRole::Closed => {}
        }
    }

    fn on_sent(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        completion: Completion,
        events: &mut Vec<TransportEvent>,
    ) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        match connection.pipe.complete_send(io, completion) {
            Ok(true) => {}
            Ok(false) => return, // the send carried only the TLS layer's own bytes
            Err(error) => return self.on_disconnect(io, key, Some(&error), events),
        }
        let role = connection.role();
        if let ConnectionRole::Lingering { .. } = role {
            connection.send_final_frames(io);
        }
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        match role {
            ConnectionRole::Peer => self.peers.on_sent(cx, key),
            ConnectionRole::Client => self.clients.on_sent(cx, key),
            ConnectionRole::Unidentified | ConnectionRole::Lingering { .. } | ConnectionRole::Closed => {}
        }
    }

    /// Handles a connection that the other end closed, or that broke.
    fn on_disconnect(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        error: Option<&IoError>,
        events: &mut Vec<TransportEvent>,
    ) {
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        let Some(connection) = cx.connections.get(key) else { return };
        match (connection.role(), error) {
            (ConnectionRole::Peer, _) => self.peers.on_disconnect(cx, key, error),
            (ConnectionRole::Unidentified, Some(error)) if connection.pipe.has_layer_failed() => {
                self.listener.deny(cx, key, &error.message)
            }
            _ => self.close(io, key, events),
        }
    }

    /// Tells the owner of a connection to close it immediately.
    fn close(&mut self, io: &mut dyn Io, key: SlabKey, events: &mut Vec<TransportEvent>) {
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        match cx.connections.role(key) {
            Some(ConnectionRole::Peer) => self.peers.close(cx, key),
            Some(ConnectionRole::Client) => self.clients.close(cx, key),
            Some(ConnectionRole::Unidentified) => self.listener.close(cx, key),
            Some(ConnectionRole::Lingering { .. } | ConnectionRole::Closed) | None => {
                _ = cx.connections.close(cx.io, key)
            }
        }
    }

    /// Checks the timeouts of all connections. Every connection is checked before any is closed.
    fn check_timeouts(&mut self, io: &mut dyn Io, was_suspended: bool, events: &mut Vec<TransportEvent>) {
        let now = io.clock().now;
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        let mut timed_out = Vec::new();
        for key in cx.connections.keys() {
            let Some(connection) = cx.connections.get_mut(key) else { continue };
            if was_suspended {
                connection.reset_timeouts(now);
            }
            let remote = connection.remote();
            let reason = match connection.role() {
                ConnectionRole::Peer => self.peers.check_timeouts(cx, key, now),
                ConnectionRole::Client => self.clients.check_timeouts(cx, key, now),
                ConnectionRole::Unidentified => self.listener.check_timeout(connection, now),
                ConnectionRole::Lingering { until } => (now >= until).then_some("rejected"),
                ConnectionRole::Closed => None,
            };
            timed_out.extend(reason.map(|reason| (key, remote, reason)));
        }
        for (key, remote, reason) in timed_out {
            match self.peers.node_of(key) {
                Some(node) => tracing::info!(%node, %remote, reason, "channel down"),
                None => tracing::debug!(%remote, reason, "connection closed"),
            }
            self.close(io, key, events);
        }
    }
}

impl Transport for NetTransport {
    /// Listens briefly and then closes the socket, so that connection attempts during WAL recovery are refused
    /// immediately instead of waiting.
    fn check_address(&mut self, io: &mut dyn Io) -> Result<(), EngineError> {
        let (listener, bound_address) = listen(io, &self.address)?;
        let mut foreground = Foreground::new(io);
        foreground.run(Op::CloseListener { listener })?;
        drop(foreground.finish());
        if self.loopback_only && !bound_address.ip().to_canonical().is_loopback() {
            return Err(insecure_address_error(&self.address));
        }
        Ok(())
    }

    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, EngineError> {
        let key = self.connections.tls.as_ref().map(|tls| tls.layer_factory.open_directory(&tls.data_dir));
        self.clients.gate.local_key = key.transpose().map_err(|reason| EngineError::Host { reason })?;
        let (socket, address) = listen(io, &self.address)?;
        self.ticker.start(io.clock().now);
        self.connections.set_shard(hello.shard);
        self.clients.set_port(address.port());
        self.listener.start(io, socket);
        self.peers.start(io, &mut self.connections, hello);
        Ok(Some(address))
    }

    fn queues(&self) -> Vec<QueueLevel> {
        let [clients, client_bytes] = self.clients.queues();
        let [peers, peer_bytes] = self.peers.queues();
        vec![clients, self.listener.queue_level(), client_bytes, peers, peer_bytes]
    }

    fn traffic(&self) -> Traffic {
        let NetTransport { peer_sent_bytes, peer_received_bytes, .. } = *self;
        let tls = self.connections.tls.as_ref();
        let validity = tls.and_then(|tls| tls.layer_factory.validity());
        filled!(Traffic {
            peer_sent_bytes,
            peer_received_bytes,
            denials: self.connections.audit.rejections,
            certificate_start_ms: validity.as_ref().map_or(0, |period| period.start.get()),
            certificate_expiry_ms: validity.map(|period| period.end.get()),
            accepts_plaintext: tls.is_some_and(|tls| tls.dials_with_tls && !tls.is_required),
            throttles: self.clients.accounts.throttle_counts(),
            top_throttled: self.clients.accounts.top_throttled(),
            ..self.clients.counters.traffic()
        })
    }

    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<TransportEvent>) {
        self.peers.take_deferred(events);
        let Some((op, key)) = parse_io_tag(completion.tag) else { return };
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        match op {
            NetOp::Recv
                if cx.connections.tls.is_some()
                    && let Some(connection) =
                        cx.connections.get(key).filter(|connection| connection.is_in_handshake()) =>
            {
                self.listener
                    .handshakes
                    .push(HandshakeStep { key, received: Some(completion) }, connection.claims_node);
            }
            NetOp::Recv => self.on_received(io, key, completion, events),
            NetOp::Send => self.on_sent(io, key, completion, events),
            NetOp::Close => {
                if let Some(connection) = cx.connections.get_mut(key) {
                    connection.pipe.complete_close();
                }
            }
            NetOp::Accept => self.listener.on_accept(cx, completion.result),
            NetOp::Connect => self.peers.on_connect(cx, key.0, completion.result),
            NetOp::Detached => {}
        }
        self.connections.remove_if_closed(key);
    }

    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        self.clients.accounts.now = io.clock().now;
        if self.ticker.is_due(self.clients.accounts.now) || self.has_pending_work() {
            self.run_timers(io, events);
        }
    }

    fn deadline(&self) -> Option<Monotonic> {
        if self.has_pending_work() { self.pending_work_deadline() } else { self.ticker.deadline() }
    }

    fn flush(&mut self, io: &mut dyn Io) {
        if self.connections.has_dirty() {
            self.start_sends(io);
        }
    }
}

impl PeerTransport for NetTransport {
    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool {
        self.peers.send(&mut self.connections, to, message)
    }

    fn send_heartbeat(&mut self, to: PeerShard, heartbeat: ShardHeartbeat) {
        self.peers.send_heartbeat(&mut self.connections, to, heartbeat);
    }

    fn send_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.peers.send_capacity(to, partition)
    }

    fn append_capacity(&self, to: NodeId, partition: PartitionId) -> usize {
        self.peers.append_capacity(to, partition)
    }

    fn congestion(&self, to: NodeId, partition: PartitionId) -> Option<Congestion> {
        self.peers.congestion(&self.connections, to, partition)
    }

    fn receiving_bulk_at(&self, from: PeerShard) -> Option<Monotonic> {
        self.peers.receiving_bulk_at(&self.connections, from)
    }
}

impl ClientTransport for NetTransport {
    fn respond(&mut self, client: ClientRef, response: Response) {
        self.clients.respond(&mut self.connections, client, response);
    }

    fn charge(&mut self, client: ClientRef, work: Work) -> bool {
        self.clients.charge(client, work)
    }

    fn throttled_for(&self, connection: u64) -> core::time::Duration {
        self.clients.throttled_for(SlabKey(connection))
    }
}

impl MembershipTransport for NetTransport {
    fn restore_peer_epochs(&mut self, epochs: PeerEpochs) {
        self.peers.restore_peer_epochs(epochs);
    }

    fn update_hello(&mut self, io: &mut dyn Io, hello: Hello) {
        self.peers.update_hello(io, &mut self.connections, hello);
    }

    fn record_durable(&mut self, epoch: u64, batch: u64) {
        self.peers.set_durable_position(epoch, batch);
    }

    fn directory_key(&self) -> Option<DirectoryKey> {
        self.clients.gate.local_key
    }

    fn set_address_book(&mut self, io: &mut dyn Io, addresses: &AddressBook) {
        self.peers.set_addresses(io, &mut self.connections, addresses);
        self.clients.gate.set_allowlist(addresses.allowlist());
    }

    fn set_map(&mut self, map: &Arc<PartitionMap>) {
        self.clients.gate.set_map(map);
    }

    fn probe(&mut self, io: &mut dyn Io, lookup: LookupId, address: Address) {
        let is_advertised = false; // the address comes from the operator
        self.peers.probe_for_admission(io, lookup, address, is_advertised);
    }

    fn report_violation(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, reason: &str) {
        self.peers.report_violation(io, &mut self.connections, peer, partition, reason);
    }

    fn on_excluded(&mut self, io: &mut dyn Io) {
        self.peers.exclude_self(io, &mut self.connections);
    }
}

/// The schedule of the transport's periodic work.
#[derive(Debug)]
struct Ticker {
    /// The minimum time between ticks. After it has passed, the next event-loop iteration runs a tick.
    interval: Duration,
    due_at: Monotonic,
    /// The time at which the shard is woken for the next tick, or `None` until the transport has started.
    wakes_at: Option<Monotonic>,
    last_tick: Monotonic,
    /// The time at which a suspension of the process was last reported, and the minimum time between two such reports.
    last_suspension: Monotonic,
    suspension_interval_min: Duration,
}

impl Ticker {
    fn new(heartbeat: Duration, suspension_interval_min: Duration) -> Ticker {
        let interval = (heartbeat / 2).clamp(TICK_INTERVAL_BOUNDS.0, TICK_INTERVAL_BOUNDS.1);
        Ticker {
            interval,
            due_at: Monotonic(0).after(interval),
            wakes_at: None,
            last_tick: Monotonic(0),
            last_suspension: Monotonic(0),
            suspension_interval_min,
        }
    }

    fn start(&mut self, now: Monotonic) {
        (self.last_tick, self.due_at) = (now, now.after(self.interval));
        self.wakes_at = Some(self.due_at);
    }

    fn is_due(&self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// Records a tick, and returns whether the process was suspended since the previous tick. The node then skips one
    /// round of timeouts, because the silence of its connections is its own fault. Reports are rate-limited, so that a
    /// node that is suspended constantly does not skip every round.
    fn tick(&mut self, now: Monotonic) -> bool {
        let was_suspended = now.since(self.last_tick) > self.interval * SUSPENSION_TICKS
            && now.since(self.last_suspension) >= self.suspension_interval_min;
        (self.last_tick, self.due_at) = (now, now.after(self.interval));
        if was_suspended {
            self.last_suspension = now;
        }
        was_suspended
    }

    /// Schedules the next wakeup. When all peers are connected, the shard wakes up anyway for its next heartbeat, two
    /// intervals from now. The tick can run then, so its own wakeup is scheduled slightly later as a fallback.
    fn schedule_wakeup(&mut self, is_fully_connected: bool) {
        let delay = if is_fully_connected {
            (self.interval * 5 / 2).min(TICK_INTERVAL_BOUNDS.1)
        } else {
            self.interval
        };
        self.wakes_at = self.wakes_at.and(Some(self.last_tick.after(delay)));
    }

    fn last_tick(&self) -> Monotonic {
        self.last_tick
    }

    fn deadline(&self) -> Option<Monotonic> {
        self.wakes_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn constantly_pausing_node_does_not_skip_every_timeout_round() {
        let mut ticker = Ticker::new(Duration::from_millis(50), Duration::from_millis(500));
        // The interval is 25 ms, so every gap over 150 ms is a suspension, but at most one is reported per 500 ms.
        let was_suspended = [1000, 1025, 1200, 1400, 1600].map(|ms| ticker.tick(Monotonic(ms * 1_000_000)));
        assert_eq!(was_suspended, [true, false, false, false, true]);
    }
}
