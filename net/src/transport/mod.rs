//! The transport of a shard: connections to peers and clients on the shard's own ring.
//!
//! Peers and clients use the same listening socket. The first frame tells them apart.
//!
//! - **Guarantees.** Messages flow only over a channel on which both nodes accepted each other's identity. There is one
//!   channel for each shard of another node that may hold a partition in common. Every queue is bounded, and a full
//!   queue refuses. A peer or client that sends invalid frames loses its connection and nothing else.
//! - **Not done here.** The transport repeats no message: the replicas know what to send again. It does not
//!   know the meaning of messages and requests.

mod handshake;
mod nodes;
mod searches;
mod time;
mod traffic;

pub(crate) use searches::Search;

use crate::budget::{Budget, Held};
use crate::client_connection::ClientConnection;
use crate::options::NetOptions;
use crate::peers::{At, Channel, Peer, Told};
use crate::wire::{self, FrameKind, RefusalCode, WireError};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use std::net::SocketAddr;
use tidelog::Error;
use tidelog::internal::address_book::AddressBook;
use tidelog::internal::formation::{Hello, HelloRefused};
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::transport::{
    Beat, ClientRef, Event, PeerMessage, PeerShard, Queue, REFUSED_CONNECTIONS_MAX, Transport,
};
use tidelog_connection::{Inbound, Key, NetOp, Pipe, Slab, of_token};
use tidelog_io::{Completion, ConnId, Foreground, Io, IoErrorKind, ListenerId, Op, Output};
use tidelog_protocol::Response;
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{Address, Monotonic, NodeId, PartitionId};

/// Smallest and largest receive buffer of a client.
const CLIENT_BUFFER: (usize, usize) = (PAGE_BYTES, 64 << 10);
/// Smallest and largest receive buffer of a peer.
const PEER_BUFFER: (usize, usize) = (16 << 10, 1 << 20);
/// A refused connection stays open for this time, so that the refusal arrives.
const LINGER: Duration = Duration::from_millis(500);
/// Attempts to listen on an address in use, and the time between two of them.
const LISTEN_ATTEMPTS_MAX: u32 = 60;
const LISTEN_STEP: Duration = Duration::from_millis(50);
/// Bounds of the tick interval. The upper one also bounds the delay of a keepalive to a client.
const TICK: (Duration, Duration) = (Duration::from_millis(5), Duration::from_millis(150));

#[derive(Debug)]
enum Role {
    /// An accepted connection that has sent nothing yet.
    Fresh,
    Peer(Box<Channel>),
    Client(Box<ClientConnection>),
    /// A refused or replaced connection. It stays open so that the other end can read the reason.
    Parting {
        until: Monotonic,
        farewell: Option<Vec<u8>>,
    },
    /// A closed connection that waits for its last completions.
    Closed,
}

#[derive(Debug)]
struct Conn {
    pipe: Pipe,
    role: Role,
    remote: SocketAddr,
    since: Monotonic,
    dirty: bool,
    hold: Hold,
    /// Whether the connection is in `waiting_reads`.
    reads_wait: bool,
    /// The bytes that this connection is charged in the clients' budget.
    charged: Held,
    /// The connection's key in `uploads`, while a large request is arriving.
    upload: Option<u64>,
}

/// The reason why the node does not read from a client.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
enum Hold {
    No,
    /// The connection has reached its own in-flight limit.
    Own,
    /// There is no memory for its next request, which needs this many bytes. Reads are put aside instead.
    Waits(usize),
    /// There is no memory for a larger buffer for the request that is arriving.
    Upload,
}

/// The transport of a shard, over the shard's own ring.
pub struct NetTransport {
    options: NetOptions,
    hello: Option<Hello>,
    book: AddressBook,
    /// The remembered openings of the peers' WALs.
    openings: PeerOpenings,
    /// The epoch of this node's WAL, and its last durable batch.
    durable: [u64; 2],
    listener: Option<ListenerId>,
    /// The port on which this shard listens.
    port: u16,
    accepting: bool,
    conns: Slab<Conn>,
    peers: BTreeMap<At, Peer>,
    dials: BTreeMap<u64, At>,
    searches: searches::Searches,
    attempts: u64,
    /// Connections in the order in which they were accepted. Those that have identified themselves since are
    /// skipped.
    fresh: VecDeque<Key>,
    fresh_count: usize,
    clients: usize,
    budget: Budget,
    /// Clients whose reads wait for memory. They take turns, one read each.
    waiting_reads: VecDeque<Key>,
    /// Clients whose other requests wait for memory, in the order in which they began to wait.
    waiting_others: VecDeque<Key>,
    /// Clients whose large request is arriving, oldest first. The first one may always proceed.
    uploads: BTreeMap<u64, Key>,
    uploads_begun: u64,
    /// Refused connections in order. Those that are closed already are skipped.
    parting: VecDeque<Key>,
    dirty: Vec<Key>,
    pending: Vec<Event>,
    told: Told,
    keepalive: Bytes,
    /// The time after which any turn of the shard runs the next tick.
    interval: Duration,
    /// The time after which the shard is woken for the next tick.
    wakes_after: Duration,
    last_tick: Monotonic,
    last_excuse: Monotonic,
}

impl NetTransport {
    /// A transport that is not listening yet.
    pub fn new(options: NetOptions) -> NetTransport {
        let book = AddressBook::new(options.node, options.nodes.iter().cloned());
        let mut keepalive = Vec::new();
        wire::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);
        let budget = Budget::new(options.limits.client_bytes_max);
        let interval = (options.heartbeat / 2).clamp(TICK.0, TICK.1);
        NetTransport {
            options,
            hello: None,
            book,
            openings: PeerOpenings::default(),
            durable: [0; 2],
            listener: None,
            port: 0,
            accepting: false,
            conns: Slab::new(),
            peers: BTreeMap::new(),
            dials: BTreeMap::new(),
            searches: searches::Searches::default(),
            attempts: 0,
            fresh: VecDeque::new(),
            fresh_count: 0,
            clients: 0,
            budget,
            waiting_reads: VecDeque::new(),
            waiting_others: VecDeque::new(),
            uploads: BTreeMap::new(),
            uploads_begun: 0,
            parting: VecDeque::new(),
            dirty: Vec::new(),
            pending: Vec::new(),
            told: Told::default(),
            keepalive: Bytes::from(keepalive),
            interval,
            wakes_after: interval,
            last_tick: Monotonic(0),
            last_excuse: Monotonic(0),
        }
    }

    /// Number of connections of any kind, closing ones included.
    pub fn connections(&self) -> usize {
        self.conns.len()
    }

    /// Bytes of the requests and answers of all clients.
    pub fn client_bytes(&self) -> usize {
        self.budget.bytes()
    }

    // --- connections -------------------------------------------------------------------------------------

    fn insert(&mut self, io: &mut dyn Io, conn: ConnId, remote: SocketAddr, role: Role) -> Key {
        let now = io.clock().now;
        let (min, max) = if matches!(role, Role::Peer(_)) { PEER_BUFFER } else { CLIENT_BUFFER };
        let pipe = Pipe::new(conn, Key(0), Inbound::new(min, max), now);
        let key = self.conns.insert(Conn {
            pipe,
            role,
            remote,
            since: now,
            dirty: false,
            hold: Hold::No,
            reads_wait: false,
            charged: Held::default(),
            upload: None,
        });
        if let Some(conn) = self.conns.get_mut(key) {
            conn.pipe.name(key);
            conn.pipe.receive(io);
        }
        key
    }

    /// Whether the connection that will be kept to this peer exists.
    fn is_connected(&self, at: At) -> bool {
        let key = self.peers.get(&at).and_then(|peer| peer.channel);
        match (key.and_then(|key| self.conns.get(key)).map(|conn| &conn.role), &self.hello) {
            (Some(Role::Peer(channel)), Some(own)) => channel.suffices(own),
            _ => false,
        }
    }

    fn mark(&mut self, key: Key) {
        if let Some(conn) = self.conns.get_mut(key)
            && !std::mem::replace(&mut conn.dirty, true)
        {
            self.dirty.push(key);
        }
    }

    /// Ends the connection's role. For the shard, the peer or client is gone.
    fn detach(&mut self, io: &mut dyn Io, key: Key, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get_mut(key) else { return };
        let (now, random) = (io.clock().now, io.random());
        self.budget.change(std::mem::take(&mut conn.charged), Held::default());
        (conn.hold, conn.reads_wait) = (Hold::No, false);
        if let Some(upload) = conn.upload.take() {
            self.uploads.remove(&upload);
        }
        match std::mem::replace(&mut conn.role, Role::Closed) {
            Role::Fresh => self.fresh_count -= 1,
            Role::Client(_) => {
                self.clients -= 1;
                events.push(Event::ClientGone { connection: key.0 });
            }
            Role::Peer(channel) => {
                if let Some((search, address)) = channel.search.zip(channel.address.as_ref()) {
                    let why = "the connection ended before the node said who it is";
                    return self.not_found(search, address, why, events);
                }
                let Some(at) = channel.at() else { return };
                let Some(peer) = self.peers.get_mut(&at) else { return };
                if peer.greeting == Some(key) {
                    peer.greeting = None;
                    peer.failed(now, random);
                }
                if peer.channel == Some(key) {
                    peer.channel = None;
                    if channel.established {
                        peer.turn = 0;
                        peer.dial_soon(now, random);
                    } else {
                        peer.failed(now, random);
                    }
                    if let Some(peer) = channel.peer().filter(|_| channel.present) {
                        events.push(Event::Down(peer));
                    }
                }
            }
            role @ (Role::Parting { .. } | Role::Closed) => conn.role = role,
        }
    }

    /// Ends the connection at once.
    fn close(&mut self, io: &mut dyn Io, key: Key, events: &mut Vec<Event>) {
        self.detach(io, key, events);
        if let Some(conn) = self.conns.get_mut(key) {
            conn.role = Role::Closed;
            conn.pipe.close(io);
        }
    }

    /// Ends the connection and sends the reason.
    fn part(&mut self, io: &mut dyn Io, key: Key, code: RefusalCode, reason: &str, events: &mut Vec<Event>) {
        let shard = self.hello.as_ref().map_or(0, |h| u64::from(h.shard));
        let mut farewell = Vec::new();
        wire::put_refusal(&mut farewell, code, shard, reason);
        self.leave(io, key, farewell, events);
    }

    /// Ends the connection and sends these frames as the last ones.
    fn leave(&mut self, io: &mut dyn Io, key: Key, farewell: Vec<u8>, events: &mut Vec<Event>) {
        self.detach(io, key, events);
        if let Some(conn) = self.conns.get_mut(key) {
            conn.pipe.inbound.discard();
            let until = io.clock().now.after(LINGER);
            if conn.pipe.is_sending() {
                conn.role = Role::Parting { until, farewell: Some(farewell) };
            } else {
                conn.role = Role::Parting { until, farewell: None };
                conn.pipe.send(io, vec![Bytes::from(farewell)]);
            }
            conn.pipe.receive(io);
        }
        self.parting.push_back(key);
        // The number of refused connections is bounded, so that they do not take the descriptors of others.
        while self.parting.len() > REFUSED_CONNECTIONS_MAX {
            let Some(oldest) = self.parting.pop_front() else { break };
            if self.conns.get(oldest).is_some_and(|c| matches!(c.role, Role::Parting { .. })) {
                self.close(io, oldest, events);
            }
        }
    }

    fn protocol_error(&mut self, io: &mut dyn Io, key: Key, error: &WireError, events: &mut Vec<Event>) {
        let Some(conn) = self.conns.get(key) else { return };
        let who = match &conn.role {
            Role::Peer(channel) => channel.node().map_or("peer".into(), |n| format!("node {n}")),
            Role::Client(_) => "client".to_owned(),
            _ => "connection".to_owned(),
        };
        let remote = conn.remote;
        if self.told.first(remote.ip().to_string(), &error.to_string()) {
            tracing::warn!(%remote, %error, "{who} closed: it does not speak this protocol");
        }
        let reason = format!("{error}; this node speaks version {}", wire::VERSION);
        self.part(io, key, RefusalCode::Protocol, &reason, events);
    }
}

/// Listens, and retries for a while if the address is in use. When a killed node restarts at once, the kernel may not
/// have released its sockets yet.
fn listen_patiently(io: &mut dyn Io, address: &Address) -> Result<(ListenerId, SocketAddr), Error> {
    let mut attempts = 0;
    loop {
        let mut foreground = Foreground::new(io);
        let listening = foreground.run(Op::Listen { address: address.clone() });
        attempts += 1;
        let again = attempts < LISTEN_ATTEMPTS_MAX
            && matches!(&listening, Err(e) if e.kind == IoErrorKind::AddressInUse);
        if again {
            let until = foreground.io().clock().now.after(LISTEN_STEP);
            foreground.wait(until);
        }
        let others = foreground.finish();
        assert!(others.is_empty(), "the transport is started before anything else is in flight on its ring");
        if again {
            continue;
        }
        let why = match listening {
            Ok(Output::Listening { listener, address }) => return Ok((listener, address)),
            Ok(_) => unreachable!("listening gives a listener or an error"),
            Err(error) if error.kind == IoErrorKind::AddressInUse => {
                "the address is in use by another process, perhaps by this node itself. Stop that process, or use another address".into()
            }
            Err(error) => error.message,
        };
        return Err(Error::Listen { address: address.to_string(), why });
    }
}

impl Transport for NetTransport {
    /// Listens briefly, then closes the socket, so that connects during the opening of the WAL are refused at once
    /// instead of waiting.
    fn check_address(&mut self, io: &mut dyn Io) -> Result<(), Error> {
        let (listener, _) = listen_patiently(io, &self.options.listen)?;
        let mut foreground = Foreground::new(io);
        foreground.run(Op::CloseListener { listener })?;
        drop(foreground.finish());
        Ok(())
    }

    fn start(&mut self, io: &mut dyn Io, hello: Hello) -> Result<Option<SocketAddr>, Error> {
        let (listener, address) = listen_patiently(io, &self.options.listen)?;
        let now = io.clock().now;
        self.port = address.port();
        self.hello = Some(hello);
        self.listener = Some(listener);
        self.last_tick = now;
        self.accept(io);
        let book = self.book.clone();
        self.follow_book(io, &book);
        Ok(Some(address))
    }

    fn remember(&mut self, known: PeerOpenings) {
        self.openings = known;
    }

    fn introduce(&mut self, io: &mut dyn Io, hello: Hello) {
        if self.hello.as_ref().is_some_and(|own| *own != hello) {
            if self.hello.as_ref().is_some_and(|own| own.openings != hello.openings) {
                for key in self.conns.keys() {
                    if let Some(Role::Peer(channel)) = self.conns.get_mut(key).map(|conn| &mut conn.role) {
                        channel.outdated = true;
                    }
                }
            }
            self.hello = Some(hello);
            self.judge_again(io, true);
        }
    }

    fn queues(&self) -> Vec<Queue> {
        let limits = &self.options.limits;
        let unsent = self.conns.iter().filter_map(|(_, conn)| match &conn.role {
            Role::Peer(channel) => Some(channel.lanes.bulk_bytes()),
            _ => None,
        });
        vec![
            Queue::new("client_connections", self.clients, limits.client_connections_max),
            Queue::new("unspoken_connections", self.fresh_count, limits.fresh_connections_max),
            Queue::new("client_bytes", self.budget.bytes(), limits.client_bytes_max),
            Queue::new("peer_shards", self.peers.len(), nodes::PEERS_MAX),
            Queue::new("unsent_peer_bytes", unsent.max().unwrap_or(0), limits.peer_bytes_max),
        ]
    }

    fn note_durable(&mut self, epoch: u64, batch: u64) {
        self.durable = [epoch, batch];
    }

    fn barred(&mut self, io: &mut dyn Io) {
        let Some(own) = &mut self.hello else { return };
        own.barred = true;
        let reason = HelloRefused::Barred { node: own.node }.to_string();
        let mut events = Vec::new();
        for key in self.conns.keys() {
            if matches!(self.conns.get(key).map(|conn| &conn.role), Some(Role::Peer(_))) {
                self.part(io, key, RefusalCode::Identity, &reason, &mut events);
            }
        }
        self.pending.append(&mut events);
    }

    fn accuse(&mut self, io: &mut dyn Io, peer: NodeId, partition: PartitionId, why: &str) {
        let at = self.holder(peer, partition);
        let Some(key) = self.peers.get(&at).and_then(|peer| peer.channel) else { return };
        let mut events = Vec::new();
        self.part(
            io,
            key,
            RefusalCode::Impossible,
            &format!("a message that no correct node sends: {why}"),
            &mut events,
        );
        let (now, random) = (io.clock().now, io.random());
        if let Some(peer) = self.peers.get_mut(&at) {
            peer.refused(now, random);
        }
        self.pending.append(&mut events);
    }

    fn follow(&mut self, io: &mut dyn Io, book: &AddressBook) {
        self.follow_book(io, book);
    }

    fn seek(&mut self, io: &mut dyn Io, node: NodeId, address: Address) {
        self.seek_at(io, node, address, false);
    }

    fn complete(&mut self, io: &mut dyn Io, completion: Completion, events: &mut Vec<Event>) {
        events.append(&mut self.pending);
        let Some((op, key)) = of_token(completion.token) else { return };
        match op {
            NetOp::Recv => self.received(io, key, completion, events),
            NetOp::Send => self.sent(io, key, completion, events),
            NetOp::Close => {
                if let Some(conn) = self.conns.get_mut(key) {
                    conn.pipe.closed();
                }
            }
            NetOp::Accept => self.accepted(io, completion.result, events),
            NetOp::Connect => self.connected(io, key.0, completion.result, events),
            NetOp::Forget => {}
        }
        if self.conns.get(key).is_some_and(|c| c.pipe.is_gone()) {
            self.conns.remove(key);
        }
    }

    fn tick(&mut self, io: &mut dyn Io, events: &mut Vec<Event>) {
        events.append(&mut self.pending);
        let now = io.clock().now;
        if now >= self.last_tick.after(self.interval) {
            self.look_around(io, now, events);
        }
    }

    fn deadline(&self) -> Option<Monotonic> {
        self.hello.as_ref()?;
        Some(if self.pending.is_empty() { self.last_tick.after(self.wakes_after) } else { self.last_tick })
    }

    fn send(&mut self, to: NodeId, message: PeerMessage) -> bool {
        let at = self.holder(to, message.partition);
        let Some(key) = self.peers.get(&at).and_then(|p| p.channel) else { return false };
        let Some(Role::Peer(channel)) = self.conns.get_mut(key).map(|c| &mut c.role) else { return false };
        let taken = channel.established && channel.lanes.push(message);
        if taken {
            self.mark(key);
        }
        taken
    }

    fn beat(&mut self, to: PeerShard, beat: Beat) {
        let Some(key) = self.peers.get(&(to.node, to.shard)).and_then(|p| p.channel) else { return };
        let Some(Role::Peer(channel)) = self.conns.get_mut(key).map(|c| &mut c.role) else { return };
        if channel.established {
            channel.lanes.push_beat(beat);
            self.mark(key);
        }
    }

    fn room(&self, to: NodeId, partition: PartitionId) -> usize {
        let Some(key) = self.peers.get(&self.holder(to, partition)).and_then(|p| p.channel) else { return 0 };
        match self.conns.get(key).map(|c| &c.role) {
            Some(Role::Peer(channel)) if channel.established => channel.lanes.room(),
            _ => 0,
        }
    }

    fn respond(&mut self, client: ClientRef, response: Response) {
        let key = Key(client.connection);
        if let Some(Role::Client(connection)) = self.conns.get_mut(key).map(|c| &mut c.role) {
            connection.answer(client.request, response, self.budget.room());
            self.mark(key);
            self.charge(key);
        }
    }

    fn flush(&mut self, io: &mut dyn Io) {
        for key in std::mem::take(&mut self.dirty) {
            let Some(conn) = self.conns.get_mut(key) else { continue };
            conn.dirty = false;
            if conn.pipe.is_sending() || conn.pipe.is_closing() {
                continue; // the completion of the send marks it again
            }
            let data = match &mut conn.role {
                Role::Peer(channel) => channel.lanes.take(channel.established, self.durable),
                Role::Client(connection) => connection.take(),
                Role::Fresh | Role::Parting { .. } | Role::Closed => continue,
            };
            conn.pipe.send(io, data);
        }
    }
}
