//! The transport of a shard, on the shard's own ring. It passes each completion to the owner of its connection.
//!
//! The [`Listener`] accepts a connection and reads its first frame. The connection then belongs to the [`PeerNetwork`]
//! or to the [`ClientServer`]. The three do not know each other. They share the table of [`Connections`].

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
use tidelog::EngineError;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::transport::{
    ClientRef, PeerMessage, PeerShard, QueueLevel, ShardHeartbeat, Transport, TransportEvent, Work,
};
use tidelog_connection::{NetOp, SlabKey, of_tag};
use tidelog_io::{Completion, Foreground, Io, IoError, Op};
use tidelog_metadata::PartitionMap;
use tidelog_protocol::{Response, Traffic};
use tidelog_types::{Address, DirectoryKey, Monotonic, NodeId, PartitionId, filled};

/// Bounds of the tick interval. The upper one also bounds the delay of a keepalive to a client.
const TICK: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(150));
/// A tick that is this many intervals late means that the process was suspended.
const PAUSE_TICKS: u32 = 6;

/// The transport of a shard, over the shard's own ring.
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

/// The refusal to listen at an address without TLS.
pub(crate) fn unprotected(address: &Address) -> EngineError {
    let why = "the node has no certificate, so anybody who reaches this address would own the cluster. Set up TLS (`tidelog pki`), or set security.mode = \"open\" if the network is trusted";
    EngineError::Listen { address: address.to_string(), why: why.into() }
}

impl NetTransport {
    /// A transport that is not listening yet.
    pub fn new(options: NetOptions) -> NetTransport {
        let admins = options.security.tls.iter().flat_map(|tls| tls.admins.clone()).collect();
        NetTransport {
            address: options.listen.clone(),
            loopback_only: options.security.loopback_only,
            connections: Connections::new(
                options.security.tls.clone(),
                options.limits.refused_connections_max,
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

    /// Bytes of the requests and answers of all clients.
    pub fn client_bytes(&self) -> usize {
        self.clients.bytes()
    }

    /// Whether work may be due before the next tick.
    #[inline]
    fn has_irregular_work(&self) -> bool {
        self.peers.has_deferred()
            || self.connections.needs_poll
            || self.clients.has_waiting()
            || self.listener.handshakes.deadline().is_some()
    }

    #[cold]
    #[inline(never)]
    fn irregular_deadline(&self) -> Option<Monotonic> {
        let at_once = (self.peers.has_deferred() || self.connections.needs_poll).then(|| self.ticker.last());
        Monotonic::earliest([
            Some(self.ticker.deadline()?),
            at_once,
            self.listener.handshakes.deadline(),
            self.clients.deadline(),
        ])
    }

    #[cold]
    #[inline(never)]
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
        let paused = self.ticker.tick(now);
        self.check_timeouts(io, paused, events);
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        cx.connections.tick();
        cx.connections.audit.tick(now);
        self.clients.accounts.forget_unused();
        self.listener.accept(cx.io);
        self.peers.tick(cx);
        self.ticker.set_relaxed(self.peers.is_fully_connected());
    }

    #[inline(never)]
    fn start_sends(&mut self, io: &mut dyn Io) {
        self.clients.tally.end_turn(io);
        // The end of any send resumes the clients that wait for their accounts.
        let may_be_quiet = !self.clients.has_waiting();
        self.connections.flush(io, |key, role| {
            let mut outgoing = match role {
                ConnectionRole::Peer => {
                    let outgoing = self.peers.take_outgoing(key);
                    self.peer_sent_bytes +=
                        outgoing.frames.iter().map(|piece| piece.len() as u64).sum::<u64>();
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

    /// Runs the handshakes' share of a turn.
    #[cold]
    fn run_handshakes(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        let mut may_work = true;
        loop {
            let handshakes = &mut self.listener.handshakes;
            let ended =
                handshakes.pop_ended(|key| self.connections.role(key) != Some(ConnectionRole::Unidentified));
            let step =
                ended.or_else(|| std::mem::take(&mut may_work).then(|| handshakes.pop(io.clock().now))?);
            let Some(HandshakeStep { key, received }) = step else { return };
            let began = io.moment();
            match received {
                Some(completion) => self.received(io, key, completion, events),
                None => self
                    .listener
                    .begin_handshake(&mut NetContext { io, connections: &mut self.connections, events }, key),
            }
            self.listener.handshakes.took(io.moment().since(began));
            self.connections.remove_if_gone(key);
        }
    }

    #[inline(always)]
    fn received(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        completion: Completion,
        events: &mut Vec<TransportEvent>,
    ) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        let bytes = match connection.pipe.received(io, completion) {
            Ok(0) => return self.lost(io, key, None, events),
            Ok(bytes) => bytes,
            Err(error) => return self.lost(io, key, Some(&error), events),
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
                Some(FirstFrame::Client(expects)) => {
                    let own = self.peers.hello().expect("the listener starts together with the peer network");
                    self.clients.adopt(cx, key, &expects, own, self.peers.book());
                }
                None => {}
            },
            ConnectionRole::Lingering { .. } | ConnectionRole::Closed => {}
        }
    }

    fn sent(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        completion: Completion,
        events: &mut Vec<TransportEvent>,
    ) {
        let Some(connection) = self.connections.get_mut(key) else { return };
        match connection.pipe.sent(io, completion) {
            Ok(true) => {}
            Ok(false) => return,
            Err(error) => return self.lost(io, key, Some(&error), events),
        }
        let role = connection.role();
        if let ConnectionRole::Lingering { .. } = role {
            connection.send_last_frames(io);
        }
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        match role {
            ConnectionRole::Peer => self.peers.sent(cx, key),
            ConnectionRole::Client => self.clients.sent(cx, key),
            ConnectionRole::Unidentified | ConnectionRole::Lingering { .. } | ConnectionRole::Closed => {}
        }
    }

    /// Handles a connection that the other end closed, or that broke.
    #[cold]
    fn lost(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        error: Option<&IoError>,
        events: &mut Vec<TransportEvent>,
    ) {
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        let Some(connection) = cx.connections.get(key) else { return };
        match (connection.role(), error) {
            (ConnectionRole::Peer, _) => self.peers.lost(cx, key, error),
            (ConnectionRole::Unidentified, Some(error)) if connection.pipe.has_failed() => {
                self.listener.deny(cx, key, &error.message)
            }
            _ => self.close(io, key, events),
        }
    }

    /// Has the owner of a connection end it at once.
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

    /// Runs the time-outs of all connections. All are judged before the first one is closed.
    fn check_timeouts(&mut self, io: &mut dyn Io, paused: bool, events: &mut Vec<TransportEvent>) {
        let now = io.clock().now;
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        let mut overdue = Vec::new();
        for key in cx.connections.keys() {
            let Some(connection) = cx.connections.get_mut(key) else { continue };
            if paused {
                connection.reset_timeouts(now);
            }
            let remote = connection.remote();
            let why = match connection.role() {
                ConnectionRole::Peer => self.peers.check_timeouts(cx, key, now),
                ConnectionRole::Client => self.clients.check_timeouts(cx, key, now),
                ConnectionRole::Unidentified => self.listener.overdue(connection, now),
                ConnectionRole::Lingering { until } => (now >= until).then_some("refused"),
                ConnectionRole::Closed => None,
            };
            overdue.extend(why.map(|why| (key, remote, why)));
        }
        for (key, remote, why) in overdue {
            match self.peers.node_of(key) {
                Some(node) => tracing::info!(%node, %remote, why, "channel down"),
                None => tracing::debug!(%remote, why, "connection closed"),
            }
            self.close(io, key, events);
        }
    }
}

impl Transport for NetTransport {
    /// Listens briefly, then closes the socket, so that connects during the opening of the WAL are refused at once
    /// instead of waiting.
    fn check_address(&mut self, io: &mut dyn Io) -> Result<(), EngineError> {
        let (listener, bound) = listen(io, &self.address)?;
        let mut foreground = Foreground::new(io);
        foreground.run(Op::CloseListener { listener })?;
        drop(foreground.finish());
        if self.loopback_only && !bound.ip().to_canonical().is_loopback() {
            return Err(unprotected(&self.address));
        }
        Ok(())
    }

    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, EngineError> {
        let key = self.connections.tls.as_ref().map(|tls| tls.layers.open_directory(&tls.data_dir));
        self.clients.gate.own_key = key.transpose().map_err(|why| EngineError::Host { why })?;
        let (socket, address) = listen(io, &self.address)?;
        self.ticker.start(io.clock().now);
        self.connections.set_shard(hello.shard);
        self.clients.set_port(address.port());
        self.listener.start(io, socket);
        self.peers.start(io, &mut self.connections, hello);
        Ok(Some(address))
    }

    fn remember(&mut self, known: PeerOpenings) {
        self.peers.remember(known);
    }

    fn introduce(&mut self, io: &mut dyn Io, hello: Hello) {
        self.peers.introduce(io, &mut self.connections, hello);
    }

    fn queues(&self) -> Vec<QueueLevel> {
        let ([clients, client_bytes], [peers, peer_bytes]) = (self.clients.queues(), self.peers.queues());
        vec![clients, self.listener.queue(), client_bytes, peers, peer_bytes]
    }

    fn traffic(&self) -> Traffic {
        let NetTransport { peer_sent_bytes, peer_received_bytes, .. } = *self;
        let tls = self.connections.tls.as_ref();
        let validity = tls.and_then(|tls| tls.layers.validity());
        filled!(Traffic {
            peer_sent_bytes,
            peer_received_bytes,
            denials: self.connections.audit.refusals,
            certificate_start_ms: validity.as_ref().map_or(0, |it| it.start.get()),
            certificate_expiry_ms: validity.map(|it| it.end.get()),
            accepts_plain: tls.is_some_and(|tls| tls.dials && !tls.is_required),
            throttles: self.clients.accounts.throttles(),
            throttled: self.clients.accounts.throttled(),
            ..self.clients.tally.traffic()
        })
    }

    fn note_durable(&mut self, epoch: u64, batch: u64) {
        self.peers.note_durable(epoch, batch);
    }

    fn excluded(&mut self, io: &mut dyn Io) {
        self.peers.exclude_self(io, &mut self.connections);
    }

    fn report_violation(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, why: &str) {
        self.peers.report_violation(io, &mut self.connections, peer, partition, why);
    }

    fn follow(&mut self, io: &mut dyn Io, book: &AddressBook) {
        self.peers.follow(io, &mut self.connections, book);
        self.clients.gate.follow_roster(book.roster());
    }

    fn follow_map(&mut self, map: &Arc<PartitionMap>) {
        self.clients.gate.follow_map(map);
    }

    fn directory_key(&self) -> Option<DirectoryKey> {
        self.clients.gate.own_key
    }

    fn seek(&mut self, io: &mut dyn Io, node: NodeId, address: Address) {
        self.peers.seek(io, node, address, false);
    }

    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<TransportEvent>) {
        self.peers.take_deferred(events);
        let Some((op, key)) = of_tag(completion.tag) else { return };
        let cx = &mut NetContext { io, connections: &mut self.connections, events };
        match op {
            NetOp::Recv
                if cx.connections.tls.is_some()
                    && let Some(connection) = cx.connections.get(key).filter(|it| it.is_in_handshake()) =>
            {
                self.listener
                    .handshakes
                    .push(HandshakeStep { key, received: Some(completion) }, connection.claims_node);
            }
            NetOp::Recv => self.received(io, key, completion, events),
            NetOp::Send => self.sent(io, key, completion, events),
            NetOp::Close => {
                if let Some(connection) = cx.connections.get_mut(key) {
                    connection.pipe.closed();
                }
            }
            NetOp::Accept => self.listener.accepted(cx, completion.result),
            NetOp::Connect => self.peers.connected(cx, key.0, completion.result),
            NetOp::Forget => {}
        }
        self.connections.remove_if_gone(key);
    }

    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<TransportEvent>) {
        self.clients.accounts.now = io.clock().now;
        if self.ticker.is_due(self.clients.accounts.now) || self.has_irregular_work() {
            self.run_timers(io, events);
        }
    }

    fn deadline(&self) -> Option<Monotonic> {
        if self.has_irregular_work() { self.irregular_deadline() } else { self.ticker.deadline() }
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool {
        self.peers.send(&mut self.connections, to, message)
    }

    fn send_heartbeat(&mut self, to: PeerShard, heartbeat: ShardHeartbeat) {
        self.peers.send_heartbeat(&mut self.connections, to, heartbeat);
    }

    fn room(&self, to: NodeId, partition: PartitionId) -> usize {
        self.peers.room(to, partition)
    }

    fn throttled_for(&self, connection: u64) -> core::time::Duration {
        self.clients.throttled_for(SlabKey(connection))
    }

    fn charge(&mut self, client: ClientRef, work: Work) -> bool {
        self.clients.charge(client, work)
    }

    fn respond(&mut self, client: ClientRef, response: Response) {
        self.clients.respond(&mut self.connections, client, response);
    }

    fn flush(&mut self, io: &mut dyn Io) {
        if self.connections.has_marked() {
            self.start_sends(io);
        }
    }
}

/// The schedule of the transport's periodic work.
#[derive(Debug)]
struct Ticker {
    /// The time after which any turn of the shard runs the next tick.
    interval: Duration,
    due_at: Monotonic,
    /// The time at which the shard is woken for the next tick, from the start on.
    wakes_at: Option<Monotonic>,
    last: Monotonic,
    /// The time of the last pause that was reported, and the least time between two of them.
    last_pause: Monotonic,
    pauses_apart: Duration,
}

impl Ticker {
    fn new(heartbeat: Duration, pauses_apart: Duration) -> Ticker {
        let interval = (heartbeat / 2).clamp(TICK.0, TICK.1);
        Ticker {
            interval,
            due_at: Monotonic(0).after(interval),
            wakes_at: None,
            last: Monotonic(0),
            last_pause: Monotonic(0),
            pauses_apart,
        }
    }

    fn start(&mut self, now: Monotonic) {
        (self.last, self.due_at) = (now, now.after(self.interval));
        self.wakes_at = Some(self.due_at);
    }

    fn is_due(&self, now: Monotonic) -> bool {
        now >= self.due_at
    }

    /// Records a tick, and returns whether the process was suspended since the last one. The node then skips one round
    /// of time-outs (R7). A node that pauses all the time does not skip every round.
    fn tick(&mut self, now: Monotonic) -> bool {
        let paused = now.since(self.last) > self.interval * PAUSE_TICKS
            && now.since(self.last_pause) >= self.pauses_apart;
        (self.last, self.due_at) = (now, now.after(self.interval));
        if paused {
            self.last_pause = now;
        }
        paused
    }

    /// With all peers connected, the next tick can wait for the turn of the next shard heartbeat, two intervals from
    /// now.
    fn set_relaxed(&mut self, relaxed: bool) {
        let after = if relaxed { (self.interval * 5 / 2).min(TICK.1) } else { self.interval };
        self.wakes_at = self.wakes_at.and(Some(self.last.after(after)));
    }

    fn last(&self) -> Monotonic {
        self.last
    }

    fn deadline(&self) -> Option<Monotonic> {
        self.wakes_at
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_that_pauses_all_the_time_does_not_skip_every_round() {
        let mut ticker = Ticker::new(Duration::from_millis(50), Duration::from_millis(500));
        let paused = [1000, 1025, 1200, 1400, 1600].map(|ms| ticker.tick(Monotonic(ms * 1_000_000)));
        assert_eq!(paused, [true, false, false, false, true]);
    }
}
