//! The hostile (Byzantine) member. It takes over the address, name and identity of one node, and sends forged messages
//! in hand-built frames.
//!
//! It knows all identities, the cluster ID, the process IDs from the hellos, and the state of every replica's log, so
//! its forged messages can be very close to genuine ones. The `forger` module generates their content. The kinds of
//! messages that it uses are chosen at random once per run. It communicates over its own simulated connections, like
//! any other process, and uses only the frame and message types of the product.
//!
//! It can break agreement between nodes, because it can vote twice and acknowledge entries that it does not have. In
//! its runs, each node is therefore checked in isolation, by the `SingleNodeChecker`.

mod connection;
mod forger;

use crate::cluster::Cluster;
use crate::profile::PORT;
use bytes::Bytes;
use connection::HostileConnection;
pub(crate) use forger::Behaviours;
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello};
use tidelog::internal::transport::PeerBody;
use tidelog_io::{Io, IoTag, ListenerId, Op, Output, Wait};
use tidelog_net::internal::wire::{FrameHeader, FrameKind, PeerHello};
use tidelog_sim::{Random, SimIo, World};
use tidelog_types::{NodeId, PartitionId};

/// The maximum number of connections.
const CONNECTIONS_MAX: usize = 64;
/// The maximum number of earlier hellos that are retained for replay.
const RECORDED_HELLOS_MAX: usize = 32;
/// The size of a receive buffer.
const RECV_BYTES: usize = 64 << 10;

/// The size of a frame's header, which is followed by the frame's metadata and then by its payload.
const FRAME_HEADER_BYTES: usize = 64;

// The kinds of I/O operations, as they are encoded in an `IoTag`.
const LISTEN: u64 = 1;
const ACCEPT: u64 = 2;
const CONNECT: u64 = 3;
const RECEIVE: u64 = 4;
const SEND: u64 = 5;
const CLOSE: u64 = 6;

/// Encodes the kind of an operation and the key of its connection, so that its completion can be matched to both.
fn tag(op: u64, key: u64) -> IoTag {
    IoTag::net(op << 32 | key)
}

/// The counters of a run's hostile member.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct HostileCounters {
    /// The number of connections whose handshake an honest node completed, believing the peer to be a genuine member.
    pub(crate) channels: u64,
    /// Frames sent.
    pub(crate) frames: u64,
    /// Unsolicited frames sent to leaders. `to_followers` counts those to other replicas.
    pub(crate) to_leaders: u64,
    pub(crate) to_followers: u64,
}

/// The hostile member.
pub(crate) struct HostileMember {
    world: World,
    id: u64,
    io: SimIo,
    random: Random,
    behaviours: Behaviours,
    /// The hello that an honest process of this node would send.
    hello: Hello,
    /// The honest nodes, as (id, address).
    honest_nodes: Vec<(u64, SocketAddr)>,
    /// The number of partitions.
    partitions: u64,
    listener: Option<ListenerId>,
    /// The connections, by a key that `next_key` allocates.
    connections: BTreeMap<u64, HostileConnection>,
    last_key: u64,
    /// Earlier hellos, each with its recipient.
    recorded_hellos: Vec<(u64, Bytes)>,
    /// The generation that it pretends to lead, by partition.
    claimed_generations: BTreeMap<u64, u64>,
    pub(crate) counters: HostileCounters,
}

impl HostileMember {
    /// Creates a hostile member that impersonates a node whose process has stopped. `hello` is that node's genuine
    /// hello.
    pub(crate) fn new(
        world: &World,
        id: u64,
        (hello, partitions): (Hello, u64),
        honest_nodes: Vec<(u64, SocketAddr)>,
        behaviours: Behaviours,
        random: Random,
    ) -> HostileMember {
        let mut io = world.boot(id);
        io.submit(tag(LISTEN, 0), Op::Listen { address: world.address(id, PORT).into() });
        world.wake(id);
        HostileMember {
            world: world.clone(),
            id,
            io,
            random,
            behaviours,
            partitions,
            hello,
            honest_nodes,
            listener: None,
            connections: BTreeMap::new(),
            last_key: 0,
            recorded_hellos: Vec::new(),
            claimed_generations: BTreeMap::new(),
            counters: HostileCounters::default(),
        }
    }

    /// Runs one tick: receives frames, responds to them, and sends unsolicited messages.
    pub(crate) fn tick(&mut self, cluster: &Cluster) {
        let mut completions = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            let op = completion.tag.value >> 32;
            let key = completion.tag.value & 0xffff_ffff;
            match (op, completion.result) {
                (LISTEN, Ok(Output::Listening { listener, .. })) => {
                    self.listener = Some(listener);
                    self.io.submit(tag(ACCEPT, 0), Op::Accept { listener });
                }
                (ACCEPT, Ok(Output::Connected { conn, .. })) => {
                    let new_key = self.next_key();
                    self.connections.insert(new_key, HostileConnection::accepted(conn));
                    self.receive(new_key);
                    if let Some(listener) = self.listener {
                        self.io.submit(tag(ACCEPT, 0), Op::Accept { listener });
                    }
                }
                (CONNECT, Ok(Output::Connected { conn, .. })) => {
                    if let Some(connection) = self.connections.get_mut(&key) {
                        connection.conn = Some(conn);
                    }
                    self.start_handshake(key);
                    self.receive(key);
                }
                (RECEIVE, Ok(Output::Received { buffer, bytes })) if bytes > 0 => {
                    if let Some(connection) = self.connections.get_mut(&key) {
                        connection.recv_buffer.extend_from_slice(&buffer.bytes);
                    }
                    self.process_frames(key, cluster);
                    if !self.behaviours.stops_reading {
                        self.receive(key);
                    }
                }
                (SEND, Ok(_)) => {
                    if let Some(connection) = self.connections.get_mut(&key) {
                        connection.sending = false;
                    }
                }
                (CONNECT | RECEIVE | SEND, _) => self.close(key),
                _ => {}
            }
        }
        self.act_randomly(cluster);
        let keys: Vec<u64> = self.connections.keys().copied().collect();
        keys.into_iter().for_each(|key| self.flush(key));
        let pause = Duration::from_micros(self.random.between((500, self.behaviours.pause_us_max)));
        self.world.sleep_until(self.id, Some(self.io.clock().now.after(pause)));
    }

    /// Allocates a key for `connections`.
    fn next_key(&mut self) -> u64 {
        self.last_key += 1;
        self.last_key
    }

    /// Randomly dials other nodes, sends frames and closes connections.
    fn act_randomly(&mut self, cluster: &Cluster) {
        if self.connections.len() < CONNECTIONS_MAX && self.random.below(8) == 0 {
            self.dial();
        }
        let established_keys: Vec<u64> = self
            .connections
            .iter()
            .filter(|(_, connection)| connection.is_established())
            .map(|(key, _)| *key)
            .collect();
        for key in established_keys {
            if let Some(connection) = self.connections.get_mut(&key) {
                self.counters.channels += u64::from(!std::mem::replace(&mut connection.counted, true));
            }
            for _ in 0..self.random.between((0, self.behaviours.frames_max)) {
                if self.connections.get(&key).is_some_and(HostileConnection::has_room) {
                    self.send_random_frame(key, cluster);
                }
            }
            if self.random.below(400) == 0 {
                self.close(key);
            }
        }
    }

    /// Dials another node, usually only if no connection to it is established.
    fn dial(&mut self) {
        let Some((to, address)) = self.random.pick(&self.honest_nodes).copied() else { return };
        let is_connected = self.connections.values().any(|connection| {
            connection.peer == Some(to) && (connection.is_established() || connection.conn.is_none())
        });
        if is_connected && !(self.behaviours.impersonates && self.random.below(16) == 0) {
            return;
        }
        let key = self.next_key();
        self.connections.insert(key, HostileConnection::dialled(to));
        self.io.submit(tag(CONNECT, key), Op::Connect { address: address.into() });
    }

    /// Sends the first frames on a dialled connection.
    fn start_handshake(&mut self, key: u64) {
        let Some(to) = self.connections.get(&key).and_then(|connection| connection.peer) else { return };
        let earlier_hellos: Vec<Bytes> = self
            .recorded_hellos
            .iter()
            .filter(|(node, _)| *node == to)
            .map(|(_, bytes)| bytes.clone())
            .collect();
        if self.behaviours.replays_hellos && self.random.below(3) == 0 && !earlier_hellos.is_empty() {
            // Replay the hellos of an earlier connection.
            earlier_hellos.into_iter().rev().take(2).for_each(|bytes| self.enqueue(key, bytes));
            return;
        }
        self.send_hello(key);
    }

    /// Sends the hello that the handshake requires next on this connection, or a forged one.
    fn send_hello(&mut self, key: u64) {
        let mut hello = self.hello.clone();
        let Some(connection) = self.connections.get_mut(&key) else { return };
        hello.process_nonce = connection.process_id(&mut self.random);
        let mut peer_hello = PeerHello {
            hello,
            attempt: connection.attempt,
            to_shard: 0,
            to_process: connection.peer_process,
            admitted: false,
            is_introduction: false,
            ..PeerHello::default()
        };
        if self.behaviours.forges_hellos && self.random.below(4) == 0 {
            forger::forge_hello(
                &mut self.random,
                &mut peer_hello,
                connection.peer,
                self.behaviours.impersonates,
            );
        }
        let to = connection.peer;
        connection.echo_sent |= peer_hello.to_process != 0;
        let mut bytes = Vec::new();
        peer_hello.put(&mut bytes);
        let bytes = Bytes::from(bytes);
        if let Some(to) = to {
            if self.recorded_hellos.len() == RECORDED_HELLOS_MAX {
                self.recorded_hellos.remove(0);
            }
            self.recorded_hellos.push((to, bytes.clone()));
        }
        self.enqueue(key, bytes);
    }

    /// Handles the frames received on a connection.
    fn process_frames(&mut self, key: u64, cluster: &Cluster) {
        while let Some(connection) = self.connections.get_mut(&key) {
            let Ok(Some(header)) = FrameHeader::decode(&connection.recv_buffer) else { return };
            if connection.recv_buffer.len() < header.frame_bytes() {
                return;
            }
            let frame: Vec<u8> = connection.recv_buffer.drain(..header.frame_bytes()).collect();
            let meta_len = usize::try_from(header.meta_len).unwrap_or(0);
            let meta = frame.get(FRAME_HEADER_BYTES..FRAME_HEADER_BYTES + meta_len).unwrap_or_default();
            match header.kind {
                FrameKind::Hello => {
                    let Ok(peer_hello) = PeerHello::decode(&header, meta) else { continue };
                    connection.peer = Some(peer_hello.hello.node.0);
                    connection.peer_process = peer_hello.hello.process_nonce;
                    if !connection.dialled {
                        connection.attempt = peer_hello.attempt;
                    }
                    connection.echo_received |= peer_hello.to_process != 0;
                    if !connection.echo_sent {
                        self.send_hello(key);
                    }
                }
                FrameKind::Messages | FrameKind::Append => {
                    let payload = Bytes::copy_from_slice(&frame[FRAME_HEADER_BYTES + header.meta_padded()..]);
                    self.respond(key, forger::decode_frame(header.kind, meta, payload), cluster);
                }
                // The last fragment of an append has its message, which is all that a response needs.
                FrameKind::Fragment if !meta.is_empty() => {
                    self.respond(key, forger::decode_frame(FrameKind::Messages, meta, Bytes::new()), cluster);
                }
                FrameKind::Rejected => return self.close(key),
                FrameKind::ClientHello => {
                    // Clients get garbage.
                    let bytes = forger::garbage(&mut self.random);
                    self.enqueue(key, bytes);
                    self.flush(key);
                    return self.close(key);
                }
                _ => {}
            }
        }
    }

    /// Sends one random frame.
    fn send_random_frame(&mut self, key: u64, cluster: &Cluster) {
        let Some(to) = self.connections.get(&key).and_then(|connection| connection.peer) else { return };
        if self.behaviours.sends_garbage && self.random.below(200) == 0 {
            let bytes = forger::garbage(&mut self.random);
            return self.enqueue(key, bytes);
        }
        if self.behaviours.forges_hellos && self.random.below(100) == 0 {
            return self.send_hello(key);
        }
        let partition = PartitionId(self.random.below(self.partitions));
        let replica = cluster.replica(to, partition);
        if self.behaviours.claims_leadership && self.random.below(6) == 0 {
            self.pretend_to_lead(partition, cluster);
        }
        let is_leader = replica.is_some_and(|replica| replica.is_leader());
        self.counters.to_leaders += u64::from(is_leader);
        self.counters.to_followers += u64::from(!is_leader);
        let claimed_generation = self.claimed_generations.get(&partition.0).copied();
        let cluster_tag = self
            .hello
            .bootstrapped
            .as_ref()
            .map_or(0, |bootstrapped: &BootstrapRecord| bootstrapped.cluster.tag());
        let mut forger = forger::FrameForger {
            random: &mut self.random,
            behaviours: &self.behaviours,
            replica,
            partition,
            claimed_generation,
            cluster_tag,
        };
        let bytes = forger.random_frame();
        self.enqueue(key, bytes);
    }

    /// Pretends to lead the next generation of a partition from now on.
    fn pretend_to_lead(&mut self, partition: PartitionId, cluster: &Cluster) {
        let replicas = self.honest_nodes.iter().filter_map(|(node, _)| cluster.replica(*node, partition));
        let max_generation = replicas.map(|replica| replica.generation().0).max().unwrap_or(0);
        let claimed_generation = self.claimed_generations.entry(partition.0).or_insert(0);
        if *claimed_generation < max_generation || self.random.below(50) == 0 {
            *claimed_generation = max_generation + 1;
        }
    }

    /// Sends forged responses to a peer's messages.
    fn respond(&mut self, key: u64, messages: Vec<(PartitionId, PeerBody)>, cluster: &Cluster) {
        let Some(to) = self.connections.get(&key).and_then(|connection| connection.peer) else { return };
        for (partition, message) in messages {
            let replica = cluster.replica(to, partition);
            if let Some(bytes) =
                forger::forge_reply(&mut self.random, &self.behaviours, replica, partition, &message)
                && self.connections.get(&key).is_some_and(HostileConnection::has_room)
            {
                self.enqueue(key, bytes);
            }
        }
    }

    fn enqueue(&mut self, key: u64, bytes: Bytes) {
        if let Some(connection) = self.connections.get_mut(&key) {
            connection.send_queue.push(bytes);
            self.counters.frames += 1;
        }
    }

    fn flush(&mut self, key: u64) {
        let Some(connection) = self.connections.get_mut(&key) else { return };
        if let Some(conn) =
            connection.conn.filter(|_| !connection.sending && !connection.send_queue.is_empty())
        {
            connection.sending = true;
            let data = std::mem::take(&mut connection.send_queue);
            self.io.submit(tag(SEND, key), Op::Send { conn, data: data.into() });
        }
    }

    fn receive(&mut self, key: u64) {
        if let Some(conn) = self.connections.get(&key).and_then(|connection| connection.conn) {
            let buffer = tidelog_io::RecvBuffer::new(RECV_BYTES);
            self.io.submit(tag(RECEIVE, key), Op::Recv { conn, buffer });
        }
    }

    fn close(&mut self, key: u64) {
        if let Some(conn) = self.connections.remove(&key).and_then(|connection| connection.conn) {
            self.io.submit(tag(CLOSE, key), Op::Close { conn });
        }
    }

    /// Returns the id of the impersonated node.
    pub(crate) fn node(&self) -> NodeId {
        NodeId(self.id)
    }
}
