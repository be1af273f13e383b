//! A simulated cluster: nodes with the real transport and a stub shard, and clients with the real core.
//!
//! Prefer `TestCluster`. The stub is for tests that look at the events which a shard consumes, or that need hellos and
//! answers which a healthy node does not give on demand.

pub(crate) mod requests;
pub(crate) mod strangers;

use bytes::Bytes;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello, Member};
use tidelog::internal::openings::PeerOpenings;
use tidelog::internal::request::{
    BusyReason, Level, NodeStatus, Read, Records, Reply, Request, RequestError, Response, Write,
};
use tidelog::internal::transport::{ClientRef, NotFound, PeerBody, PeerMessage, Transport, TransportEvent};
use tidelog_consensus::{Append, FreeMessage, Message};
use tidelog_io::{ConnId, Io, IoTag, Op, Output, Wait};
use tidelog_net::client::ClientOptions;
use tidelog_net::client::wire::{ClientRequest, FinishedRequest};
use tidelog_net::internal::{Limits, NetOptions, NetTransport};
use tidelog_protocol::Start;
use tidelog_sim::{SimEvent, SimIo, World};
use tidelog_testing::internal::{BareClient, poll_transport};
use tidelog_types::{
    At, ClusterId, Generation, Incarnation, Index, NodeId, Offset, Offsets, PartitionId, Position, SessionId,
    SessionRef, filled,
};

pub(crate) const SECOND: u64 = 1_000_000_000;
pub(crate) const MS: u64 = 1_000_000;
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(50);
pub(crate) const PORT: u16 = 7101;

/// How a node's stand-in for a shard answers appends.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Mood {
    /// Answers as the leader.
    Leads,
    /// Redirects to another node, or to none.
    Follows(Option<u64>),
    /// Never answers.
    Silent,
    /// Refuses every n-th request as busy.
    BusyEvery(u64),
    /// Answers that the outcome is unknown.
    Unknown,
    /// Refuses with this error.
    Refuses(RequestError),
}

pub(crate) struct Node {
    pub(crate) io: SimIo,
    pub(crate) net: NetTransport,
    /// The node's own hello.
    pub(crate) own: Hello,
    pub(crate) mood: Mood,
    pub(crate) up: Vec<u64>,
    pub(crate) ups: usize,
    pub(crate) downs: usize,
    pub(crate) hellos: Vec<Hello>,
    pub(crate) sought: Vec<(u64, Result<Option<Incarnation>, NotFound>)>,
    /// Whether the node was already bootstrapped at its start.
    bootstrapped: bool,
    pub(crate) heard: Vec<(u64, PeerMessage)>,
    /// The appended payloads in order, with their sessions.
    pub(crate) log: Vec<(Option<SessionRef>, Bytes)>,
    pub(crate) asked: u64,
    /// The number of runs that have arrived.
    pub(crate) runs: u64,
    pub(crate) unanswered: Vec<ClientRef>,
    /// Whether reads hang, as on a stalled disk.
    pub(crate) reads_hang: bool,
    /// The node's answer to requests for routes.
    pub(crate) routes: Option<tidelog_protocol::Routes>,
    pub(crate) gone: usize,
    /// The reasons of the refusals that the transport has reported.
    pub(crate) refusals: Vec<String>,
    /// The peers' WAL openings that the transport asked to persist.
    pub(crate) remembered: PeerOpenings,
    /// Peers whose processes the node has seen end.
    pub(crate) ended: Vec<u64>,
    /// Updates for the address book, which this stub does not keep.
    pub(crate) learned: Vec<tidelog::internal::transport::AddressUpdate>,
    /// Refusals that would exclude the node's data directory.
    pub(crate) verdicts: Vec<tidelog::internal::transport::ExpulsionReason>,
}

/// A further process that claims to be a node. It has turns only within [`Self::run`].
pub(crate) struct Double {
    io: SimIo,
    net: NetTransport,
}

impl Double {
    /// Starts it on a machine of its own. Its configuration lists `peers` at their usual addresses.
    pub(crate) fn start(cluster: &Cluster, machine: u64, peers: &[u64], hello: Hello) -> Double {
        let mut nodes = BTreeMap::from_iter(peers.iter().map(|peer| (NodeId(*peer), cluster.address(*peer))));
        nodes.entry(hello.node).or_insert(cluster.address(machine));
        let mut options = NetOptions::new(hello.node, Vec::from_iter(nodes), HEARTBEAT);
        options.listen = cluster.address(machine).into();
        let (mut io, mut net) = (cluster.world.node(machine), NetTransport::new(options));
        net.start(&mut io, hello).unwrap();
        Double { io, net }
    }

    /// Runs it beside the cluster. Returns the refusals with their senders, and all other events.
    pub(crate) fn run(
        &mut self,
        cluster: &mut Cluster,
        ms: u64,
    ) -> (Vec<(u64, String)>, Vec<TransportEvent>) {
        let (mut refusals, mut others) = (Vec::new(), Vec::new());
        for _ in 0..ms {
            for event in poll_transport(&mut self.net, &mut self.io, Wait::No) {
                match event {
                    TransportEvent::Refused { node, reason, .. } => refusals.push((node.0, reason)),
                    other => others.push(other),
                }
            }
            self.net.flush(&mut self.io);
            cluster.run(MS);
        }
        (refusals, others)
    }
}

/// An endpoint that sends and receives raw bytes, over any number of connections.
pub(crate) struct Stranger {
    pub(crate) io: SimIo,
    /// Connections by the order in which they were dialled: what they received, and whether they have ended.
    pub(crate) conns: BTreeMap<u64, (ConnId, Vec<u8>, bool)>,
    /// Whether the stranger reads from its connections.
    pub(crate) reads: bool,
    dialled: u64,
}

impl Stranger {
    /// Creates a stranger without connections on the machine `id`.
    pub(crate) fn on(world: &World, id: u64) -> Stranger {
        Stranger { io: world.node(id), conns: BTreeMap::new(), reads: true, dialled: 0 }
    }

    fn turn(&mut self) {
        let mut completions = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            let (what, n) = (completion.tag.value >> 32, completion.tag.value & 0xffff_ffff);
            match (what, completion.result) {
                (0, Ok(Output::Listening { listener, .. })) => {
                    self.io.submit(IoTag::net(1 << 32 | n), Op::Accept { listener });
                }
                (1, Ok(Output::Connected { conn, .. })) => {
                    self.conns.insert(n, (conn, Vec::new(), false));
                    self.receive(n);
                }
                (2, Ok(Output::Received { buffer, bytes })) if bytes > 0 => {
                    self.conns.get_mut(&n).unwrap().1.extend_from_slice(&buffer.bytes[..bytes]);
                    self.receive(n);
                }
                (2, _) => self.conns.get_mut(&n).unwrap().2 = true,
                (1, Err(error)) => panic!("{error}"),
                _ => {}
            }
        }
    }

    pub(crate) fn dial(&mut self, address: SocketAddr) -> u64 {
        self.dialled += 1;
        self.io.submit(IoTag::net(1 << 32 | self.dialled), Op::Connect { address: address.into() });
        self.dialled
    }

    /// Accepts one connection at this address.
    pub(crate) fn listen(&mut self, address: SocketAddr) -> u64 {
        self.dialled += 1;
        self.io.submit(IoTag::net(self.dialled), Op::Listen { address: address.into() });
        self.dialled
    }

    /// Ends a connection.
    pub(crate) fn hang_up(&mut self, n: u64) {
        let conn = self.conns[&n].0;
        self.io.submit(IoTag::net(4 << 32 | n), Op::Close { conn });
    }

    fn receive(&mut self, n: u64) {
        if self.reads {
            let (conn, buffer) = (self.conns[&n].0, tidelog_io::RecvBuffer::new(4096));
            self.io.submit(IoTag::net(2 << 32 | n), Op::Recv { conn, buffer });
        }
    }

    /// Sends bytes. The caller must keep to one send at a time.
    pub(crate) fn say(&mut self, n: u64, bytes: &[u8]) {
        let conn = self.conns[&n].0;
        self.io.submit(
            IoTag::net(3 << 32 | n),
            Op::Send { conn, data: vec![Bytes::copy_from_slice(bytes)].into() },
        );
    }
}

pub(crate) struct Cluster {
    pub(crate) world: World,
    pub(crate) nodes: BTreeMap<u64, Node>,
    pub(crate) clients: BTreeMap<u64, BareClient>,
    pub(crate) strangers: BTreeMap<u64, Stranger>,
    pub(crate) limits: Limits,
    pub(crate) channel_timeout: Duration,
    processes: u64,
}

/// The two halves of this id differ, so that the cluster's tag differs from the id.
pub(crate) const CLUSTER: ClusterId = ClusterId(0x5eed_0000_0000_004d);

/// The name of a node's data directory.
pub(crate) const fn directory(node: u64) -> Incarnation {
    Incarnation(0xd1ec_7031_0000_0000 + node)
}

pub(crate) fn bootstrapped(nodes: &[u64]) -> BootstrapRecord {
    let members = nodes.iter().map(|n| Member { node: NodeId(*n), incarnation: directory(*n) }).collect();
    BootstrapRecord { cluster: CLUSTER, members }
}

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
        bootstrapped: Some(bootstrapped(&[1, 2, 3])),
        ..Hello::default()
    }
}

pub(crate) fn unbootstrapped(node: u64) -> Hello {
    Hello { bootstrapped: None, ..hello(node) }
}

pub(crate) fn heartbeat(round: u64) -> PeerMessage {
    let message = FreeMessage::Heartbeat { generation: Generation(1), high_water: Index(0), round };
    PeerMessage {
        partition: PartitionId(1),
        ends: Default::default(),
        message: PeerBody::Raft(Message::Free(message)),
        records: Default::default(),
    }
}

pub(crate) fn append(round: u64, bytes: usize) -> PeerMessage {
    let append = Append {
        generation: Generation(1),
        prev: Position::ZERO,
        count: 1,
        high_water: Index(0),
        round,
        frees: false,
    };
    let message = PeerBody::Raft(Message::Free(FreeMessage::Append(append)));
    PeerMessage { message, records: [Bytes::from(vec![round as u8; bytes])].into(), ..heartbeat(round) }
}

impl Cluster {
    pub(crate) fn new(seed: u64) -> Cluster {
        Cluster {
            world: World::new(seed),
            nodes: BTreeMap::new(),
            clients: BTreeMap::new(),
            strangers: BTreeMap::new(),
            limits: Limits::default(),
            channel_timeout: 10 * HEARTBEAT,
            processes: 1000,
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

    /// Starts the nodes 1 to 3.
    pub(crate) fn with_nodes(mut self, hello: impl Fn(u64) -> Hello) -> Cluster {
        (1..=3).for_each(|node| self.start(hello(node)));
        self
    }

    /// Makes a node answer as the leader, and its followers name it.
    pub(crate) fn elect(&mut self, leader: u64, followers: impl IntoIterator<Item = u64>) {
        followers.into_iter().for_each(|node| self.node(node).mood = Mood::Follows(Some(leader)));
        self.node(leader).mood = Mood::Leads;
    }

    pub(crate) fn address(&self, node: u64) -> SocketAddr {
        self.world.address(node, PORT)
    }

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
        self.processes += 1;
        hello.process = self.processes;
        let (own, bootstrapped) = (hello.clone(), hello.bootstrapped.is_some());
        let mut io = self.world.node(id);
        let mut net = NetTransport::new(options);
        net.start(&mut io, hello).expect("the address is free").expect("it listens");
        net.flush(&mut io);
        self.world.sleep_until(id, net.deadline());
        let node = Node {
            io,
            net,
            own,
            mood: Mood::Follows(None),
            up: vec![],
            ups: 0,
            downs: 0,
            hellos: vec![],
            sought: vec![],
            bootstrapped,
            heard: vec![],
            log: vec![],
            asked: 0,
            runs: 0,
            unanswered: vec![],
            reads_hang: false,
            routes: None,
            gone: 0,
            refusals: Vec::new(),
            remembered: Default::default(),
            ended: vec![],
            learned: vec![],
            verdicts: vec![],
        };
        self.nodes.insert(id, node);
    }

    /// Kills a node's process.
    pub(crate) fn kill(&mut self, id: u64) {
        self.world.kill(id);
        self.nodes.remove(&id);
    }

    pub(crate) fn client(&mut self, id: u64, options: ClientOptions) {
        self.clients.insert(id, BareClient::new(Box::new(self.world.node(id)), options));
    }

    /// A client that knows the first node only.
    pub(crate) fn plain_client(&mut self, id: u64) {
        let options = ClientOptions::new(vec![self.address(1)]);
        self.client(id, options);
    }

    /// Adds a stranger with `connections` established connections to the first node.
    pub(crate) fn stranger(&mut self, id: u64, connections: u64) {
        self.strangers.insert(id, Stranger::on(&self.world, id));
        self.dial(id, connections);
    }

    /// Gives a stranger further established connections to the first node.
    pub(crate) fn dial(&mut self, id: u64, connections: u64) {
        let (address, all) = (self.address(1), self.strangers[&id].dialled + connections);
        for _ in 0..connections {
            self.stranger_mut(id).dial(address);
        }
        assert!(self.run_until(SECOND, |c| c.strangers[&id].conns.len() as u64 == all));
    }

    pub(crate) fn stranger_mut(&mut self, id: u64) -> &mut Stranger {
        self.strangers.get_mut(&id).expect("a stranger")
    }

    /// Whether the stranger's connection has been ended by the node.
    pub(crate) fn ended(&self, id: u64, n: u64) -> bool {
        self.strangers[&id].conns[&n].2
    }

    pub(crate) fn ask(&mut self, client: u64, tag: u64, request: ClientRequest) {
        let asker = self.clients.get_mut(&client).expect("a client");
        assert!(asker.submit(request, tag), "room");
        asker.flush();
        asker.core.drain(&mut asker.done);
        self.world.sleep_until(client, asker.core.deadline());
    }

    pub(crate) fn node(&mut self, id: u64) -> &mut Node {
        self.nodes.get_mut(&id).expect("a node")
    }

    pub(crate) fn done(&self, client: u64) -> &[FinishedRequest] {
        &self.clients[&client].done
    }

    /// Queues a message and flushes.
    pub(crate) fn send(&mut self, from: u64, to: u64, message: PeerMessage) -> bool {
        let node = self.node(from);
        let taken = node.net.send(NodeId(to), message);
        node.net.flush(&mut node.io);
        let deadline = node.net.deadline();
        self.world.sleep_until(from, deadline);
        taken
    }

    /// Bootstraps a node, and announces its new identity to its peers.
    pub(crate) fn bootstrap(&mut self, id: u64, bootstrapped: &BootstrapRecord) {
        let node = self.node(id);
        node.own.bootstrapped = Some(bootstrapped.clone());
        node.net.introduce(&mut node.io, node.own.clone());
        node.net.flush(&mut node.io);
        let deadline = node.net.deadline();
        self.world.sleep_until(id, deadline);
    }

    pub(crate) fn turn(&mut self, id: u64) {
        if let Some(node) = self.nodes.get_mut(&id) {
            node.turn();
            self.world.sleep_until(id, node.net.deadline());
        }
        if let Some(stranger) = self.strangers.get_mut(&id) {
            stranger.turn();
        }
        if let Some(asker) = self.clients.get_mut(&id) {
            self.world.sleep_until(id, asker.turn(Wait::No));
        }
    }

    /// Runs until `met`; false if that takes longer than `limit_ns`.
    pub(crate) fn run_until(&mut self, limit_ns: u64, mut met: impl FnMut(&Cluster) -> bool) -> bool {
        let end = self.world.now() + limit_ns;
        while !met(self) {
            match self.world.step_until(end) {
                Some(SimEvent::Node(id)) => self.turn(id),
                Some(_) => {}
                None => return false,
            }
        }
        true
    }

    /// Runs until `met`, which must take at most `limit_ns`.
    #[track_caller]
    pub(crate) fn until(&mut self, limit_ns: u64, met: impl FnMut(&Cluster) -> bool) {
        assert!(self.run_until(limit_ns, met), "not within {} ms", limit_ns / MS);
    }

    pub(crate) fn run(&mut self, ns: u64) {
        self.run_until(ns, |_| false);
    }

    pub(crate) fn all_up(&self) -> bool {
        self.nodes.values().all(|n| n.up.len() == 2)
    }
}

/// A read of the default size.
pub(crate) const READ: Request = Request::Read(Read::Records {
    partition: PartitionId(0),
    from: Start::First,
    to: None,
    bytes_max: 1 << 20,
    level: Level::Local,
    wait_policy: tidelog::internal::request::WaitPolicy::NONE,
});

impl Node {
    fn turn(&mut self) {
        for event in poll_transport(&mut self.net, &mut self.io, Wait::No) {
            match event {
                TransportEvent::Hello { hello, .. } => self.hellos.push(*hello),
                TransportEvent::Sought { node, found } => {
                    self.sought.push((node.0, found.map(|found| found.waits)))
                }
                TransportEvent::Up(node) => {
                    assert!(!self.up.contains(&node.node.0), "up is said once");
                    self.up.push(node.node.0);
                    self.ups += 1;
                }
                TransportEvent::Down(node) => {
                    if self.up.contains(&node.node.0) {
                        self.up.retain(|n| *n != node.node.0);
                        self.downs += 1;
                    } else {
                        // Before both nodes are bootstrapped, a connection can go down without having been up.
                        let mut hellos = self.hellos.iter().filter(|hello| hello.node == node.node);
                        assert!(
                            hellos.any(|hello| hello.bootstrapped.is_none()) || !self.bootstrapped,
                            "down follows up"
                        );
                    }
                }
                TransportEvent::Peer { from, message } => {
                    assert!(self.up.contains(&from.node.0), "messages only over a channel that is up");
                    self.heard.push((from.node.0, message));
                }
                TransportEvent::Request { client, request } => self.answer(client, &request),
                TransportEvent::Learned(learned) => self.learned.push(learned),
                TransportEvent::Remember(openings) => self.remembered = openings,
                TransportEvent::Ended(peer) => {
                    assert!(!self.up.contains(&peer.node.0), "no process ends while its channel is up");
                    self.ended.push(peer.node.0);
                }
                TransportEvent::Refused { verdict, reason, .. } => {
                    self.verdicts.extend(verdict);
                    self.refusals.push(reason);
                }
                TransportEvent::Cancelled { .. } | TransportEvent::ShardHeartbeat { .. } => {}
                TransportEvent::ClientGone { connection } => {
                    for client in self.unanswered.extract_if(.., |c| c.connection == connection) {
                        self.net.respond(client, Err(RequestError::Unknown));
                    }
                    self.gone += 1;
                }
            }
        }
        self.net.flush(&mut self.io);
    }

    /// Ends the simulated disk stall, and answers the waiting reads.
    pub(crate) fn answer_reads(&mut self) {
        self.reads_hang = false;
        for client in std::mem::take(&mut self.unanswered) {
            self.answer(client, &READ);
        }
        self.net.flush(&mut self.io);
        self.io.world().sleep_until(self.io.node(), self.net.deadline());
    }

    fn answer(&mut self, client: ClientRef, request: &Request) {
        if let Some(appends) = client.split_run(request) {
            self.runs += 1;
            return appends.for_each(|(client, append)| self.answer(client, &append));
        }
        if matches!(request, Request::Read(Read::Routes { .. })) {
            if let Some(routes) = &self.routes {
                return self.net.respond(client, Ok(Reply::Routes(routes.clone().into())));
            }
            let none = RequestError::invalid(tidelog_protocol::InvalidReason::Other, "a plain log");
            return self.net.respond(client, Err(none));
        }
        self.asked += 1;
        if self.reads_hang && matches!(request, Request::Read(Read::Records { .. })) {
            return self.unanswered.push(client);
        }
        let response = match request {
            Request::Read(Read::Status { .. }) => Ok(Reply::Status(Box::new(filled!(NodeStatus {
                node: NodeId(self.io.node()),
                address: self.io.world().address(self.io.node(), PORT).to_string()
            })))),
            Request::Read(Read::Records { level: Level::Linearizable, .. })
                if matches!(self.mood, Mood::Follows(_)) =>
            {
                Err(self.not_leader())
            }
            Request::Read(Read::Records {
                from: Start::At(At { offset: asked @ Offset(u64::MAX), .. }),
                ..
            }) => Err(RequestError::BeyondEnd { asked: *asked, end: Offset(self.log.len() as u64) }),
            Request::Read(Read::Records { from, bytes_max, .. }) => {
                Ok(Reply::Records(Box::new(filled!(Records {
                    offsets: Offsets::new(if let Start::At(at) = from { at.offset } else { Offset(0) }, 1),
                    high_water: Index(self.log.len() as u64),
                    records: vec![Bytes::from(vec![1u8; *bytes_max as usize])],
                }))))
            }
            _ => match &self.mood {
                Mood::Silent => return self.unanswered.push(client),
                Mood::Refuses(error) => Err(error.clone()),
                Mood::Unknown => {
                    self.append(request).ok();
                    Err(RequestError::Unknown)
                }
                Mood::Follows(_) => Err(self.not_leader()),
                Mood::BusyEvery(n) if self.asked.is_multiple_of(*n) => Err(RequestError::Busy {
                    retry_after: Duration::from_millis(3),
                    reason: BusyReason::DiskFull,
                }),
                Mood::Leads | Mood::BusyEvery(_) => self.append(request),
            },
        };
        self.net.respond(client, response);
    }

    fn not_leader(&self) -> RequestError {
        let Mood::Follows(hint) = self.mood else { panic!("{:?} is no follower", self.mood) };
        let address = hint.map(|n| self.io.world().address(n, PORT).to_string());
        RequestError::NotLeader { hint: hint.map(NodeId), address }
    }

    /// Appends like a leader: sequences are dense, and each is appended at most once.
    fn append(&mut self, request: &Request) -> Response {
        match request {
            Request::Write(Write::Append { session, batch, payload_crc, .. }) => {
                let payload = batch.payload();
                assert_eq!(crc32c::crc32c(payload), *payload_crc);
                if let Some(s) = session {
                    if let Some(i) = self.log.iter().position(|(known, _)| *known == Some(*s)) {
                        return Ok(appended(i as u64));
                    }
                    let known = self.log.iter().filter_map(|(k, _)| *k).filter(|k| k.session == s.session);
                    let next = known.map(|k| k.sequence.0).max().unwrap_or(0) + 1;
                    if s.sequence.0 != next {
                        let expected = tidelog_types::Sequence(next);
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

    /// Answers all unanswered requests.
    pub(crate) fn answer_all(&mut self) {
        for client in std::mem::take(&mut self.unanswered) {
            self.net.respond(client, Ok(appended(0)));
        }
        self.net.flush(&mut self.io);
        self.io.world().sleep_until(self.io.node(), self.net.deadline());
    }

    pub(crate) fn rounds(&self) -> Vec<u64> {
        self.heard
            .iter()
            .filter_map(|(_, m)| match &m.message {
                PeerBody::Raft(Message::Free(FreeMessage::Heartbeat { round, .. })) => Some(*round),
                PeerBody::Raft(Message::Free(FreeMessage::Append(a))) => Some(a.round),
                _ => None,
            })
            .collect()
    }
}

/// The answer for one record at this offset, in a log without other entries.
fn appended(offset: u64) -> Reply {
    let position = Position::new(Index(offset + 1), Generation(1));
    Reply::Appended {
        offsets: Offsets::new(Offset(offset), 1),
        position,
        result: Err(tidelog_protocol::NoResult::NoStateMachine),
    }
}

/// Whether received records that the WAL may borrow begin on a page.
pub(crate) fn is_aligned_if_large(records: &[u8]) -> bool {
    use tidelog_types::limits::{LARGE_PAYLOAD_BYTES, PAGE_BYTES};
    records.len() < LARGE_PAYLOAD_BYTES || records.as_ptr().addr().is_multiple_of(PAGE_BYTES)
}
