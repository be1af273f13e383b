//! A simulated cluster for tests of the network layer. Its nodes run the real transport, but a stub replaces the shard,
//! so there is no Raft and no disk. Its clients run the real client logic, without a thread.
//!
//! Nodes, clients and raw endpoints each run on a simulated machine, and are identified by that machine's ID.
//!
//! Prefer `TestCluster`, which runs complete nodes. The stub is for tests that inspect the transport events that a
//! shard consumes, or that need hellos and responses which a healthy node does not produce on demand.

pub(crate) mod raw_endpoint;
pub(crate) mod requests;

use bytes::Bytes;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello, Member};
use tidelog::internal::request::{
    BusyReason, ConsistencyLevel, NodeStatus, Read, Records, Reply, Request, RequestError, Response, Write,
};
use tidelog::internal::transport::{
    ClientRef, ClientTransport, MembershipTransport, NotFound, PeerBody, PeerMessage, PeerTransport,
    Transport, TransportEvent,
};
use tidelog::internal::wal_epochs::PeerEpochs;
use tidelog_consensus::{Append, ImmediateMessage, Message};
use tidelog_io::{ConnId, Io, IoTag, Op, Output, Wait};
use tidelog_net::client::ClientOptions;
use tidelog_net::client::wire::{ClientRequest, FinishedRequest};
use tidelog_net::internal::{Limits, NetOptions, NetTransport};
use tidelog_protocol::Start;
use tidelog_sim::{SimEvent, SimIo, World};
use tidelog_testing::internal::{BareClient, EventLoop, Host, HostSet, Hosts, poll_transport};
use tidelog_types::{
    ClusterId, Generation, Incarnation, Index, Monotonic, NodeId, Offset, OffsetAndEpoch, Offsets,
    PartitionId, Position, SessionId, SessionRef, filled,
};

/// One second in nanoseconds, the simulator's unit of time.
pub(crate) const SECOND: u64 = 1_000_000_000;
pub(crate) const MS: u64 = 1_000_000;
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(50);
pub(crate) const PORT: u16 = 7101;

/// How a node's stub shard responds to appends.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum StubMode {
    /// Appends the record and responds as the leader.
    Leader,
    /// Responds with `NotLeader`, with this node as the leader hint, if any.
    Follower(Option<u64>),
    /// Never responds.
    Unresponsive,
    /// Acts as the leader, but rejects every n-th request as busy.
    BusyEvery(u64),
    /// Appends the record, but responds that the outcome is unknown.
    UnknownOutcome,
    /// Rejects every append with this error.
    Rejects(RequestError),
}

/// A node's transport, together with a stub shard that records the transport's events.
pub(crate) struct Node {
    pub(crate) io: SimIo,
    pub(crate) net: NetTransport,
    /// The node's own hello.
    pub(crate) local_hello: Hello,
    pub(crate) mode: StubMode,
    /// The peers whose channels are currently up.
    pub(crate) connected_peers: Vec<u64>,
    /// How often a channel has come up.
    pub(crate) up_count: usize,
    /// How often a channel has gone down.
    pub(crate) down_count: usize,
    /// The hellos that the transport has received from peers and reported to the shard.
    pub(crate) hellos: Vec<Hello>,
    /// The results of this node's probes, which ask who listens at an address. Each has the ID of the probed node, and
    /// the ID of its data directory if that node is waiting to be admitted to the cluster.
    pub(crate) probe_results: Vec<(u64, Result<Option<Incarnation>, NotFound>)>,
    /// Whether the node was already bootstrapped at its start.
    bootstrapped: bool,
    /// The received peer messages, with their senders.
    pub(crate) received: Vec<(u64, PeerMessage)>,
    /// The appended payloads in order, with their sessions.
    pub(crate) log: Vec<(Option<SessionRef>, Bytes)>,
    /// The number of client requests, not counting routes requests. Each append of a coalesced request counts.
    pub(crate) request_count: u64,
    /// The number of coalesced requests that have arrived. The client sends several small appends in each.
    pub(crate) coalesced_request_count: u64,
    /// The requests that the stub has not responded to yet.
    pub(crate) pending_requests: Vec<ClientRef>,
    /// Whether reads hang, as on a stalled disk.
    pub(crate) reads_hang: bool,
    /// The node's response to routes requests, with which a client asks for the nodes and the partitions' leaders.
    pub(crate) routes: Option<tidelog_protocol::Routes>,
    /// The number of client connections that have closed.
    pub(crate) client_disconnects: usize,
    /// The reasons for the rejections that the transport has reported.
    pub(crate) rejections: Vec<String>,
    /// The peers' WAL epochs that the transport last asked to persist. A new epoch begins each time a node opens its
    /// WAL, and peers remember it to detect a rolled-back data directory.
    pub(crate) persisted_epochs: PeerEpochs,
    /// The peers whose processes this node has seen exit.
    pub(crate) exited_peers: Vec<u64>,
    /// Updates for the address book (a node's table of its peers' addresses). The stub has no address book, so it only
    /// records them.
    pub(crate) address_updates: Vec<tidelog::internal::transport::AddressUpdate>,
    /// The reasons from those rejections that would make a real node exclude itself from the cluster, because its data
    /// directory was replaced or rolled back.
    pub(crate) exclusion_reasons: Vec<tidelog::internal::transport::ReportedExclusion>,
}

/// An extra process that claims to be one of the nodes. It makes progress only within [`Self::run`].
pub(crate) struct Impostor {
    io: SimIo,
    net: NetTransport,
}

impl Impostor {
    /// Starts the impostor on its own simulated machine. Its configuration lists `peers` at their usual addresses.
    pub(crate) fn start(cluster: &Cluster, machine: u64, peers: &[u64], hello: Hello) -> Impostor {
        let mut nodes = BTreeMap::from_iter(peers.iter().map(|peer| (NodeId(*peer), cluster.address(*peer))));
        nodes.entry(hello.node).or_insert(cluster.address(machine));
        let mut options = NetOptions::new(hello.node, Vec::from_iter(nodes), HEARTBEAT);
        options.listen = cluster.address(machine).into();
        let mut io = cluster.world.boot(machine);
        let mut net = NetTransport::new(options);
        net.start(&mut io, hello).unwrap();
        Impostor { io, net }
    }

    /// Runs the impostor and the cluster for `ms` milliseconds. Returns the rejections with their senders, and all
    /// other events.
    pub(crate) fn run(
        &mut self,
        cluster: &mut Cluster,
        ms: u64,
    ) -> (Vec<(u64, String)>, Vec<TransportEvent>) {
        let mut rejections = Vec::new();
        let mut other_events = Vec::new();
        for _ in 0..ms {
            for event in poll_transport(&mut self.net, &mut self.io, Wait::No) {
                match event {
                    TransportEvent::Rejected { node, reason, .. } => rejections.push((node.0, reason)),
                    other => other_events.push(other),
                }
            }
            self.net.flush(&mut self.io);
            cluster.run(MS);
        }
        (rejections, other_events)
    }
}

/// One connection of a `RawEndpoint`.
pub(crate) struct RawConnection {
    id: ConnId,
    /// All bytes received so far.
    pub(crate) received: Vec<u8>,
    is_closed: bool,
}

// The operations of a `RawEndpoint`. An I/O tag has the operation in its high half, and the connection number in its
// low half. `OP_CONNECT` is also used for accepting.
const OP_LISTEN: u64 = 0;
const OP_CONNECT: u64 = 1;
const OP_RECEIVE: u64 = 2;
const OP_SEND: u64 = 3;
const OP_CLOSE: u64 = 4;

/// An endpoint that sends and receives raw bytes, over any number of connections.
pub(crate) struct RawEndpoint {
    pub(crate) io: SimIo,
    /// The connections, numbered from 1 in the order of the calls to `dial` and `listen`.
    pub(crate) conns: BTreeMap<u64, RawConnection>,
    /// Whether the endpoint reads from its connections.
    pub(crate) is_reading: bool,
    last_conn_number: u64,
}

impl RawEndpoint {
    /// Creates an endpoint without connections on the simulated machine `id`.
    pub(crate) fn new(world: &World, id: u64) -> RawEndpoint {
        RawEndpoint { io: world.boot(id), conns: BTreeMap::new(), is_reading: true, last_conn_number: 0 }
    }

    /// Handles the I/O completions that have arrived.
    fn handle_completions(&mut self) {
        let mut completions = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            let op = completion.tag.value >> 32;
            let conn_number = completion.tag.value & 0xffff_ffff;
            match (op, completion.result) {
                (OP_LISTEN, Ok(Output::Listening { listener, .. })) => {
                    self.io.submit(IoTag::net(OP_CONNECT << 32 | conn_number), Op::Accept { listener });
                }
                (OP_CONNECT, Ok(Output::Connected { conn, .. })) => {
                    self.conns.insert(
                        conn_number,
                        RawConnection { id: conn, received: Vec::new(), is_closed: false },
                    );
                    self.receive(conn_number);
                }
                (OP_RECEIVE, Ok(Output::Received { buffer, bytes })) if bytes > 0 => {
                    self.conns
                        .get_mut(&conn_number)
                        .unwrap()
                        .received
                        .extend_from_slice(&buffer.bytes[..bytes]);
                    self.receive(conn_number);
                }
                (OP_RECEIVE, _) => self.conns.get_mut(&conn_number).unwrap().is_closed = true,
                (OP_CONNECT, Err(error)) => panic!("the raw endpoint could not connect or accept: {error}"),
                _ => {}
            }
        }
    }

    /// Starts to connect to this address, and returns the connection's number.
    pub(crate) fn dial(&mut self, address: SocketAddr) -> u64 {
        self.last_conn_number += 1;
        self.io.submit(
            IoTag::net(OP_CONNECT << 32 | self.last_conn_number),
            Op::Connect { address: address.into() },
        );
        self.last_conn_number
    }

    /// Accepts one connection at this address, and returns the number that the connection will have.
    pub(crate) fn listen(&mut self, address: SocketAddr) -> u64 {
        self.last_conn_number += 1;
        self.io.submit(
            IoTag::net(OP_LISTEN << 32 | self.last_conn_number),
            Op::Listen { address: address.into() },
        );
        self.last_conn_number
    }

    /// Closes connection `conn_number`.
    pub(crate) fn close(&mut self, conn_number: u64) {
        let conn = self.conns[&conn_number].id;
        self.io.submit(IoTag::net(OP_CLOSE << 32 | conn_number), Op::Close { conn });
    }

    fn receive(&mut self, conn_number: u64) {
        if self.is_reading {
            let conn = self.conns[&conn_number].id;
            let buffer = tidelog_io::RecvBuffer::new(4096);
            self.io.submit(IoTag::net(OP_RECEIVE << 32 | conn_number), Op::Recv { conn, buffer });
        }
    }

    /// Sends bytes on connection `conn_number`. The caller must not have more than one send in flight.
    pub(crate) fn send(&mut self, conn_number: u64, bytes: &[u8]) {
        let conn = self.conns[&conn_number].id;
        self.io.submit(
            IoTag::net(OP_SEND << 32 | conn_number),
            Op::Send { conn, data: vec![Bytes::copy_from_slice(bytes)].into() },
        );
    }
}

impl Host for RawEndpoint {
    type Exit = Infallible;

    fn tick(&mut self) -> Result<Option<Monotonic>, Infallible> {
        self.handle_completions();
        Ok(None)
    }
}

pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) nodes: Hosts<Node>,
    pub(crate) clients: Hosts<BareClient>,
    pub(crate) raw_endpoints: Hosts<RawEndpoint>,
    /// The limits of the nodes that are started from now on.
    pub(crate) limits: Limits,
    /// How long a channel may be silent before it is closed, for the nodes that are started from now on.
    pub(crate) channel_timeout: Duration,
    /// Each started process gets the next nonce, by which its peers distinguish it from earlier processes.
    last_process_nonce: u64,
}

/// The cluster's ID. Clients see only its tag, the XOR of its two 32-bit halves. The high half is not zero, so that the
/// tag differs from the ID.
pub(crate) const CLUSTER: ClusterId = ClusterId(0x5eed_0000_0000_004d);

/// Returns the incarnation of a node's data directory.
pub(crate) const fn directory(node: u64) -> Incarnation {
    Incarnation(0xd1ec_7031_0000_0000 + node)
}

/// Returns the result of a bootstrap with these initial members.
pub(crate) fn bootstrap_record(nodes: &[u64]) -> BootstrapRecord {
    let members = nodes.iter().map(|n| Member { node: NodeId(*n), incarnation: directory(*n) }).collect();
    BootstrapRecord { cluster: CLUSTER, members }
}

/// Returns the hello of a node that is bootstrapped in the cluster of the nodes 1 to 3.
pub(crate) fn hello(node: u64) -> Hello {
    Hello {
        cluster_name: "test".into(),
        node: NodeId(node),
        incarnation: directory(node),
        shard_count: 1,
        key_hash: 1,
        payload_bytes_max: 2 << 20,
        feature_level: 1,
        heartbeat_ms: 50,
        bootstrapped: Some(bootstrap_record(&[1, 2, 3])),
        ..Hello::default()
    }
}

pub(crate) fn unbootstrapped_hello(node: u64) -> Hello {
    Hello { bootstrapped: None, ..hello(node) }
}

/// Returns a Raft heartbeat. Tests use its `round` field as a label that identifies the message.
pub(crate) fn heartbeat(round: u64) -> PeerMessage {
    let message = ImmediateMessage::Heartbeat { generation: Generation(1), high_water: Index(0), round };
    PeerMessage {
        partition: PartitionId(1),
        replicas: Default::default(),
        message: PeerBody::Raft(Message::Immediate(message)),
        records: Default::default(),
    }
}

/// Returns a Raft append message that is labelled with `round` and carries `bytes` bytes of records.
pub(crate) fn append(round: u64, bytes: usize) -> PeerMessage {
    let append = Append {
        generation: Generation(1),
        prev: Position::ZERO,
        count: 1,
        high_water: Index(0),
        round,
        frees_space: false,
    };
    let message = PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(append)));
    PeerMessage { message, records: [Bytes::from(vec![round as u8; bytes])].into(), ..heartbeat(round) }
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Cluster {
        let world = World::new(seed);
        Cluster {
            nodes: Hosts::new(&world),
            clients: Hosts::new(&world),
            raw_endpoints: Hosts::new(&world),
            world,
            limits: Limits::default(),
            channel_timeout: 10 * HEARTBEAT,
            last_process_nonce: 1000,
        }
    }

    /// Starts three bootstrapped nodes.
    pub(crate) fn of_three(seed: u64) -> Cluster {
        Cluster::new(seed).with_nodes(hello)
    }

    /// Starts three bootstrapped nodes, and waits for their channels.
    #[track_caller]
    pub(crate) fn connected(seed: u64) -> Cluster {
        let mut cluster = Cluster::of_three(seed);
        assert!(cluster.run_until(2 * SECOND, Cluster::all_up), "seed {seed}");
        cluster
    }

    /// Starts the nodes 1 to 3, each with the hello that `hello` returns for its ID.
    pub(crate) fn with_nodes(mut self, hello: impl Fn(u64) -> Hello) -> Cluster {
        (1..=3).for_each(|node| self.start(hello(node)));
        self
    }

    /// Makes `leader` respond as the leader, and makes `followers` redirect to it.
    pub(crate) fn elect(&mut self, leader: u64, followers: impl IntoIterator<Item = u64>) {
        followers.into_iter().for_each(|node| self.node(node).mode = StubMode::Follower(Some(leader)));
        self.node(leader).mode = StubMode::Leader;
    }

    pub(crate) fn address(&self, node: u64) -> SocketAddr {
        self.world.address(node, PORT)
    }

    /// Starts the node that `hello` names, with the default options.
    pub(crate) fn start(&mut self, hello: Hello) {
        let id = hello.node.0;
        let nodes: Vec<_> = (1..=id.max(3)).map(|n| (NodeId(n), self.address(n))).collect();
        let mut options = NetOptions::new(NodeId(id), nodes, HEARTBEAT);
        options.limits = self.limits.clone();
        options.channel_timeout = self.channel_timeout;
        self.start_with(hello, options);
    }

    pub(crate) fn start_with(&mut self, mut hello: Hello, options: NetOptions) {
        let id = hello.node.0;
        self.last_process_nonce += 1;
        hello.process_nonce = self.last_process_nonce;
        let local_hello = hello.clone();
        let bootstrapped = hello.bootstrapped.is_some();
        let mut io = self.world.boot(id);
        let mut net = NetTransport::new(options);
        net.start(&mut io, hello).expect("the node's address is free").expect("the transport is listening");
        net.flush(&mut io);
        self.world.sleep_until(id, net.deadline());
        let node = Node {
            io,
            net,
            local_hello,
            mode: StubMode::Follower(None),
            connected_peers: vec![],
            up_count: 0,
            down_count: 0,
            hellos: vec![],
            probe_results: vec![],
            bootstrapped,
            received: vec![],
            log: vec![],
            request_count: 0,
            coalesced_request_count: 0,
            pending_requests: vec![],
            reads_hang: false,
            routes: None,
            client_disconnects: 0,
            rejections: Vec::new(),
            persisted_epochs: Default::default(),
            exited_peers: vec![],
            address_updates: vec![],
            exclusion_reasons: vec![],
        };
        self.nodes.insert(id, node);
    }

    /// Kills a node's process.
    pub(crate) fn kill(&mut self, id: u64) {
        self.nodes.kill(id);
    }

    pub(crate) fn add_client(&mut self, id: u64, options: ClientOptions) {
        self.clients.insert(id, BareClient::new(Box::new(self.world.boot(id)), options));
    }

    /// Adds a client that knows only the address of node 1.
    pub(crate) fn add_default_client(&mut self, id: u64) {
        let options = ClientOptions::new(vec![self.address(1)]);
        self.add_client(id, options);
    }

    /// Adds a raw endpoint with `connections` established connections to node 1.
    pub(crate) fn add_raw_endpoint(&mut self, id: u64, connections: u64) {
        self.raw_endpoints.insert(id, RawEndpoint::new(&self.world, id));
        self.dial(id, connections);
    }

    /// Opens `connections` more connections from a raw endpoint to node 1, and waits until they are established.
    pub(crate) fn dial(&mut self, id: u64, connections: u64) {
        let address = self.address(1);
        let total = self.raw_endpoints[&id].last_conn_number + connections;
        for _ in 0..connections {
            self.raw_endpoint_mut(id).dial(address);
        }
        assert!(self.run_until(SECOND, |c| c.raw_endpoints[&id].conns.len() as u64 == total));
    }

    pub(crate) fn raw_endpoint_mut(&mut self, id: u64) -> &mut RawEndpoint {
        self.raw_endpoints.get_mut(&id).expect("the raw endpoint exists")
    }

    /// Whether the node has closed connection `conn_number` of the raw endpoint `id`.
    pub(crate) fn is_closed(&self, id: u64, conn_number: u64) -> bool {
        self.raw_endpoints[&id].conns[&conn_number].is_closed
    }

    /// Sends a request from a client. `tag` identifies the request among the client's results.
    pub(crate) fn submit(&mut self, client: u64, tag: u64, request: ClientRequest) {
        let bare_client = self.clients.get_mut(&client).expect("the client exists");
        assert!(bare_client.submit(request, tag), "the client has room for the request");
        bare_client.flush();
        bare_client.take_results();
        self.world.sleep_until(client, bare_client.dispatcher.deadline());
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("the node is running")
    }

    /// Returns a client's finished requests, in the order in which they finished.
    pub(crate) fn finished(&self, client: u64) -> &[FinishedRequest] {
        &self.clients[&client].finished
    }

    /// Queues a peer message and flushes the transport. Returns whether the transport accepted the message.
    pub(crate) fn send(&mut self, from: u64, to: u64, message: PeerMessage) -> bool {
        let node = self.node(from);
        let accepted = node.net.send(NodeId(to), message);
        node.net.flush(&mut node.io);
        let deadline = node.net.deadline();
        self.world.sleep_until(from, deadline);
        accepted
    }

    /// Bootstraps a node, and announces its new identity to its peers.
    pub(crate) fn bootstrap(&mut self, id: u64, record: &BootstrapRecord) {
        let node = self.node(id);
        node.local_hello.bootstrapped = Some(record.clone());
        node.net.update_hello(&mut node.io, node.local_hello.clone());
        node.net.flush(&mut node.io);
        let deadline = node.net.deadline();
        self.world.sleep_until(id, deadline);
    }

    /// Runs one event-loop iteration of whatever runs on the simulated machine `id`.
    pub(crate) fn tick(&mut self, id: u64) {
        let Ok(()) = self.on_event(SimEvent::Tick(id));
    }

    /// Runs until `condition` holds. Returns `false` if that takes longer than `limit_ns`.
    pub(crate) fn run_until(&mut self, limit_ns: u64, condition: impl FnMut(&Cluster) -> bool) -> bool {
        let Ok(holds) = self.wait_for(self.world.now() + limit_ns, condition);
        holds
    }

    /// Runs until `condition` holds, and panics if that takes longer than `limit_ns`.
    #[track_caller]
    pub(crate) fn until(&mut self, limit_ns: u64, condition: impl FnMut(&Cluster) -> bool) {
        assert!(
            self.run_until(limit_ns, condition),
            "the condition did not hold within {} ms",
            limit_ns / MS
        );
    }

    pub(crate) fn run(&mut self, ns: u64) {
        self.run_until(ns, |_| false);
    }

    /// Whether every node of a three-node cluster has channels to both of its peers.
    pub(crate) fn all_up(&self) -> bool {
        self.nodes.values().all(|n| n.connected_peers.len() == 2)
    }
}

impl EventLoop for Cluster {
    type Error = Infallible;

    fn world(&self) -> &World {
        &self.world
    }

    fn visit_hosts(&self, visit: &mut dyn FnMut(&dyn HostSet)) {
        visit(&self.nodes);
        visit(&self.raw_endpoints);
        visit(&self.clients);
    }

    fn on_event(&mut self, event: SimEvent) -> Result<(), Infallible> {
        self.nodes.handle_event(event);
        self.raw_endpoints.handle_event(event);
        self.clients.handle_event(event);
        Ok(())
    }
}

/// A read of the default size, 1 MiB.
pub(crate) const READ: Request = Request::Read(Read::Records {
    partition: PartitionId(0),
    from: Start::First,
    to: None,
    bytes_max: 1 << 20,
    is_strict: false,
    consistency: ConsistencyLevel::Local,
    wait_policy: tidelog::internal::request::WaitPolicy::NONE,
});

impl Host for Node {
    type Exit = Infallible;

    fn tick(&mut self) -> Result<Option<Monotonic>, Infallible> {
        self.handle_transport_events();
        Ok(self.net.deadline())
    }
}

impl Node {
    /// Records the transport's events, checks their order, and handles requests.
    fn handle_transport_events(&mut self) {
        for event in poll_transport(&mut self.net, &mut self.io, Wait::No) {
            match event {
                TransportEvent::Hello { hello, .. } => self.hellos.push(*hello),
                TransportEvent::Probed { lookup, result } => {
                    self.probe_results.push((lookup.node.0, result.map(|found| found.pending_directory)))
                }
                TransportEvent::Up(peer) => {
                    assert!(!self.connected_peers.contains(&peer.node.0), "Up is reported only once");
                    self.connected_peers.push(peer.node.0);
                    self.up_count += 1;
                }
                TransportEvent::Down(peer) => {
                    if self.connected_peers.contains(&peer.node.0) {
                        self.connected_peers.retain(|n| *n != peer.node.0);
                        self.down_count += 1;
                    } else {
                        // Before both nodes are bootstrapped, a connection can go down without having been up.
                        let mut hellos = self.hellos.iter().filter(|hello| hello.node == peer.node);
                        assert!(
                            hellos.any(|hello| hello.bootstrapped.is_none()) || !self.bootstrapped,
                            "Down must follow Up"
                        );
                    }
                }
                TransportEvent::Peer { from, message } => {
                    assert!(
                        self.connected_peers.contains(&from.node.0),
                        "a message arrived over a channel that is not up"
                    );
                    self.received.push((from.node.0, message));
                }
                TransportEvent::Request { client, request } => self.handle_request(client, &request),
                TransportEvent::AddressUpdate(update) => self.address_updates.push(update),
                TransportEvent::PeerEpochsChanged(epochs) => self.persisted_epochs = epochs,
                TransportEvent::ProcessExited(peer) => {
                    assert!(
                        !self.connected_peers.contains(&peer.node.0),
                        "a process exit was reported while its channel was up"
                    );
                    self.exited_peers.push(peer.node.0);
                }
                TransportEvent::Rejected { exclusion: exclusion_reason, reason, .. } => {
                    self.exclusion_reasons.extend(exclusion_reason);
                    self.rejections.push(reason);
                }
                TransportEvent::Cancelled { .. } | TransportEvent::ShardHeartbeat { .. } => {}
                TransportEvent::ClientDisconnected { connection } => {
                    for client in self.pending_requests.extract_if(.., |c| c.connection == connection) {
                        self.net.respond(client, Err(RequestError::Unknown));
                    }
                    self.client_disconnects += 1;
                }
            }
        }
        self.net.flush(&mut self.io);
    }

    /// Ends the simulated disk stall, and responds to the waiting reads.
    pub(crate) fn resume_reads(&mut self) {
        self.reads_hang = false;
        for client in std::mem::take(&mut self.pending_requests) {
            self.handle_request(client, &READ);
        }
        self.net.flush(&mut self.io);
        self.io.world().sleep_until(self.io.node(), self.net.deadline());
    }

    /// Responds as the stub shard. Status requests and reads get made-up results, and writes are handled according to
    /// `mode`.
    fn handle_request(&mut self, client: ClientRef, request: &Request) {
        if let Some(appends) = client.split_coalesced(request) {
            self.coalesced_request_count += 1;
            return appends.for_each(|(client, append)| self.handle_request(client, &append));
        }
        if matches!(request, Request::Read(Read::Routes { .. })) {
            if let Some(routes) = &self.routes {
                return self.net.respond(client, Ok(Reply::Routes(routes.clone().into())));
            }
            let error = RequestError::invalid(tidelog_protocol::InvalidReason::Other, "a plain log");
            return self.net.respond(client, Err(error));
        }
        self.request_count += 1;
        if self.reads_hang && matches!(request, Request::Read(Read::Records { .. })) {
            return self.pending_requests.push(client);
        }
        let response = match request {
            Request::Read(Read::Status { .. }) => Ok(Reply::Status(Box::new(filled!(NodeStatus {
                node: NodeId(self.io.node()),
                address: self.io.world().address(self.io.node(), PORT).to_string()
            })))),
            Request::Read(Read::Records { consistency: ConsistencyLevel::Linearizable, .. })
                if matches!(self.mode, StubMode::Follower(_)) =>
            {
                Err(self.not_leader())
            }
            // Tests read at the highest offset to provoke this error.
            Request::Read(Read::Records {
                from: Start::At(OffsetAndEpoch { offset: requested @ Offset(u64::MAX), .. }),
                ..
            }) => Err(RequestError::BeyondEnd { requested: *requested, end: Offset(self.log.len() as u64) }),
            Request::Read(Read::Records { from, bytes_max, .. }) => {
                Ok(Reply::Records(Box::new(filled!(Records {
                    offsets: Offsets::new(if let Start::At(at) = from { at.offset } else { Offset(0) }, 1),
                    high_water: Index(self.log.len() as u64),
                    records: vec![Bytes::from(vec![1u8; *bytes_max as usize])],
                }))))
            }
            _ => match &self.mode {
                StubMode::Unresponsive => return self.pending_requests.push(client),
                StubMode::Rejects(error) => Err(error.clone()),
                StubMode::UnknownOutcome => {
                    self.append(request).ok();
                    Err(RequestError::Unknown)
                }
                StubMode::Follower(_) => Err(self.not_leader()),
                StubMode::BusyEvery(n) if self.request_count.is_multiple_of(*n) => Err(RequestError::Busy {
                    retry_after: Duration::from_millis(3),
                    reason: BusyReason::DiskFull,
                }),
                StubMode::Leader | StubMode::BusyEvery(_) => self.append(request),
            },
        };
        self.net.respond(client, response);
    }

    fn not_leader(&self) -> RequestError {
        let StubMode::Follower(hint) = self.mode else {
            panic!("expected a follower, but the mode is {:?}", self.mode)
        };
        let address = hint.map(|n| self.io.world().address(n, PORT).to_string());
        RequestError::NotLeader { hint: hint.map(NodeId), address }
    }

    /// Appends like a leader: a session's sequence numbers must have no gaps, and each is appended at most once. Any
    /// other request is treated as opening a session, which always gets the ID 9.
    fn append(&mut self, request: &Request) -> Response {
        match request {
            Request::Write(Write::Append { session, batch, payload_crc, .. }) => {
                let payload = batch.payload();
                assert_eq!(crc32c::crc32c(payload), *payload_crc);
                if let Some(session_ref) = session {
                    if let Some(offset) =
                        self.log.iter().position(|(logged, _)| *logged == Some(*session_ref))
                    {
                        return Ok(appended(offset as u64));
                    }
                    let earlier_appends = self
                        .log
                        .iter()
                        .filter_map(|(logged, _)| *logged)
                        .filter(|logged| logged.session == session_ref.session);
                    let next_sequence =
                        earlier_appends.map(|logged| logged.sequence.0).max().unwrap_or(0) + 1;
                    if session_ref.sequence.0 != next_sequence {
                        let expected = tidelog_types::Sequence(next_sequence);
                        return Err(RequestError::SequenceGap { expected });
                    }
                }
                self.log.push((*session, payload.clone()));
                Ok(appended(self.log.len() as u64 - 1))
            }
            _ => Ok(Reply::SessionOpened {
                session: SessionId(9),
                position: Position::new(Index(1), Generation(1)),
            }),
        }
    }

    /// Responds to all pending requests with a successful append.
    pub(crate) fn respond_to_all(&mut self) {
        for client in std::mem::take(&mut self.pending_requests) {
            self.net.respond(client, Ok(appended(0)));
        }
        self.net.flush(&mut self.io);
        self.io.world().sleep_until(self.io.node(), self.net.deadline());
    }

    /// Returns the round numbers of the received heartbeats and appends, which tests use to identify messages.
    pub(crate) fn rounds(&self) -> Vec<u64> {
        self.received
            .iter()
            .filter_map(|(_, m)| match &m.message {
                PeerBody::Raft(Message::Immediate(ImmediateMessage::Heartbeat { round, .. })) => Some(*round),
                PeerBody::Raft(Message::Immediate(ImmediateMessage::Append(a))) => Some(a.round),
                _ => None,
            })
            .collect()
    }
}

/// Returns the reply for one record at this offset, in a log without other entries.
fn appended(offset: u64) -> Reply {
    let position = Position::new(Index(offset + 1), Generation(1));
    Reply::Appended {
        offsets: Offsets::new(Offset(offset), 1),
        position,
        results: tidelog_protocol::RecordResults::missing(tidelog_protocol::NoResultReason::NoStateMachine),
    }
}

/// Whether the received records are aligned as the WAL needs them. It writes large records without copying, so those
/// must start on a page boundary. Small records may start anywhere.
pub(crate) fn is_aligned_if_large(records: &[u8]) -> bool {
    use tidelog_types::limits::{LARGE_PAYLOAD_BYTES, PAGE_BYTES};
    records.len() < LARGE_PAYLOAD_BYTES || records.as_ptr().addr().is_multiple_of(PAGE_BYTES)
}
