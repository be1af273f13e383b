//! Fuzzes entire connections in the simulator. The first byte of an input selects how the connection starts, and the
//! second byte is the size of the chunks in which data is sent. The remaining bytes are sent to the node, with
//! corrected checksums.

use crate::fix_frame_checksums;
use crate::tls::PARTIES;
use bytes::Bytes;
use std::time::Duration;
use tidelog::config::{Config, InitialMember};
use tidelog::internal::Options;
use tidelog::internal::bootstrap::{BootstrapRecord, Hello, Member};
use tidelog::internal::request::{Read, Request, RequestError};
use tidelog::internal::transport::{Transport, TransportEvent};
use tidelog_connection::{ByteLayer, LayerFactory};
use tidelog_io::{ConnId, Io, IoTag, Op, Output, RecvBuffer, Wait};
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, PeerHello};
use tidelog_net::internal::{NetOptions, NetTransport, Tls};
use tidelog_sim::{SimEvent, SimIo, World};
use tidelog_testing::internal::{SimProcess, net_options, poll_transport};
use tidelog_types::{ClusterId, Incarnation, Monotonic, NodeId, PartitionId};

const PORT: u16 = 7101;
const NS_PER_MS: u64 = 1_000_000;

/// The simulated hosts of the client that sends the fuzz input, and of the client that connects afterwards.
const FUZZING_CLIENT_HOST: u64 = 8;
const SECOND_CLIENT_HOST: u64 = 9;

/// Node 1, and the remote end of its most recent connection.
struct Harness<'a> {
    /// Runs one tick of the node, and returns the time of its next tick.
    tick: &'a mut dyn FnMut() -> Option<Monotonic>,
    io: SimIo,
    conn: Option<ConnId>,
    /// The TLS layer, or `None` for a plaintext connection.
    layer: Option<Box<dyn ByteLayer>>,
    received: Vec<u8>,
    unsent: Vec<u8>,
    is_sending: bool,
}

impl<'a> Harness<'a> {
    fn dial(
        mut io: SimIo,
        tick: &'a mut dyn FnMut() -> Option<Monotonic>,
        layer: Option<Box<dyn ByteLayer>>,
    ) -> Harness<'a> {
        io.world().sleep_until(1, tick());
        io.submit(IoTag::net(0), Op::Connect { address: io.world().address(1, PORT).into() });
        let mut harness =
            Harness { tick, io, conn: None, layer, received: vec![], unsent: vec![], is_sending: false };
        harness.run(100 * NS_PER_MS); // long enough for node startup and a handshake
        harness
    }

    fn run(&mut self, ns: u64) {
        let end = self.io.world().now() + ns;
        self.exchange();
        while let Some(event) = self.io.world().step_until(end) {
            match event {
                SimEvent::Tick(1) => self.io.world().sleep_until(1, (self.tick)()),
                _ => self.exchange(),
            }
        }
    }

    /// Handles the remote end's completed I/O, and sends its unsent bytes. Tag 0 marks a connect or a receive, and tag
    /// 1 marks a send.
    fn exchange(&mut self) {
        let mut completions = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            self.is_sending &= completion.tag != IoTag::net(1);
            match (completion.result, &mut self.layer) {
                (Ok(Output::Connected { conn, .. }), _) => self.conn = Some(conn),
                (Ok(Output::Received { buffer, bytes: 1.. }), None) => {
                    self.received.extend(&buffer.bytes[..])
                }
                (Ok(Output::Received { buffer, bytes: 1.. }), Some(layer)) => {
                    layer
                        .decode(&buffer.bytes, &mut |plaintext| self.received.extend(plaintext))
                        .expect("the node sends valid TLS");
                }
                _ => continue,
            }
            let conn = self.conn.expect("the connection is established");
            self.io.submit(IoTag::net(0), Op::Recv { conn, buffer: RecvBuffer::new(4096) });
        }
        let Some(conn) = self.conn.filter(|_| !self.is_sending) else { return };
        let mut bytes = Bytes::from(std::mem::take(&mut self.unsent));
        if let Some(layer) = &mut self.layer {
            bytes = layer.encode(Some(bytes).filter(|bytes| !bytes.is_empty()).as_slice()).into();
        }
        if !bytes.is_empty() {
            self.is_sending = true;
            self.io.submit(IoTag::net(1), Op::Send { conn, data: [bytes].into() });
        }
    }

    /// Sends `bytes` in chunks of `chunk_size` bytes, or all at once if that is 0. Returns the header and metadata of
    /// every frame received so far.
    fn send(&mut self, bytes: &[u8], chunk_size: u8) -> Vec<(FrameHeader, &[u8])> {
        for chunk in bytes.chunks(if chunk_size == 0 { usize::MAX } else { chunk_size.into() }) {
            self.unsent.extend(chunk);
            self.run(NS_PER_MS);
        }
        self.run(100 * NS_PER_MS);
        let mut frames = Vec::new();
        let mut unparsed = &self.received[..];
        while let Some(header) = FrameHeader::decode(unparsed).expect("the node sends valid frames")
            && let Some(frame) = unparsed.split_off(..header.frame_bytes())
        {
            frames.push((header, &frame[wire::HEADER_BYTES..][..header.meta_len as usize]));
        }
        frames
    }

    /// Performs the client handshake.
    fn client_handshake(&mut self) {
        let mut hello = Vec::new();
        wire::put_client_hello(&mut hello, "");
        assert_eq!(self.send(&hello, 0)[0].0.kind, FrameKind::ServerHello, "the node accepts a client");
    }
}

/// Fuzzes a client connection to a complete node: either in plaintext with all permissions, or with a certificate and
/// no permissions. In the second case every request must be denied. Afterwards the node must still serve another
/// client.
pub fn client_connection(data: &[u8]) {
    let &[mode, chunk_size, ref bytes @ ..] = data else { return };
    let world = World::new(1);
    let mut config = Config::single("/data");
    let has_tls = mode % 4 == 1;
    config.apply_profile("tiny").expect("the profile exists");
    config.cluster.nodes = vec![InitialMember::new(NodeId(1), vec![world.address(1, PORT)])];
    // Each input starts a node, so its segments are small.
    let mut options = Options { shards: 1, ..Options::from(&config) };
    (options.wal.segment_size, options.wal.batch_max) = (160 << 10, 64 << 10);
    // `PARTIES[0]` has the certificate of node 1, and `PARTIES[2]` has that of a client.
    let mut net = net_options(&options);
    let (data_dir, dials_with_tls, is_required, admins, trusted_member) = Default::default();
    net.security.tls = Some(Tls {
        layer_factory: PARTIES[0].0.clone(),
        data_dir,
        dials_with_tls,
        is_required,
        admins,
        trusted_member,
    });
    let mut node = SimProcess::server(Box::new(world.boot(1)), options, net).expect("the node starts");
    let mut tick = || Some(node.tick().expect("the node does not fail").expect("the node does not stop"));
    let mut harness = Harness::dial(
        world.boot(FUZZING_CLIENT_HOST),
        &mut tick,
        has_tls.then(|| PARTIES[2].0.client_layer()),
    );
    harness.client_handshake();
    for (header, meta) in harness.send(&fix_frame_checksums(bytes), chunk_size) {
        assert!(!has_tls || !matches!(header.kind, FrameKind::Records | FrameKind::StatusResponse));
        for decoded in wire::decode_responses(meta).filter(|_| header.kind == FrameKind::Responses) {
            let response = decoded.expect("the node sends valid responses").response;
            assert!(!has_tls || matches!(response, Err(RequestError::Denied { .. })), "{response:?}");
        }
    }
    world.kill(FUZZING_CLIENT_HOST);
    let mut harness = Harness::dial(world.boot(SECOND_CLIENT_HOST), &mut tick, None);
    harness.client_handshake();
    let status =
        wire::encode_request(1, &Request::Read(Read::Status { first: PartitionId(0), partitions_max: 1 }));
    assert!(harness.send(&status, 0).iter().any(|(header, _)| header.kind == FrameKind::StatusResponse));
}

/// Returns the first hello message that a cluster member sends in [`peer_connection`].
pub fn peer_hello(node: u64) -> PeerHello {
    let members = (1..=3).map(|id| Member { node: NodeId(id), incarnation: Incarnation(id) }).collect();
    let hello = Hello {
        node: NodeId(node),
        incarnation: Incarnation(node),
        process_nonce: node,
        shard_count: 1,
        feature_level: 1,
        heartbeat_ms: 50,
        bootstrapped: Some(BootstrapRecord { cluster: ClusterId(5), members }),
        ..Hello::default()
    };
    PeerHello { hello, attempt: 1, ..PeerHello::default() }
}

/// Fuzzes a connection to a node's transport, either from its first byte or as the established channel of node 2. The
/// transport may deliver messages only from a channel that is up, and must still accept a client afterwards.
pub fn peer_connection(data: &[u8]) {
    let &[mode, chunk_size, ref bytes @ ..] = data else { return };
    let world = World::new(1);
    let nodes: Vec<_> = (1..=3).map(|node| (NodeId(node), world.address(node, PORT))).collect();
    let mut net = NetTransport::new(NetOptions::new(NodeId(1), nodes, Duration::from_millis(50)));
    let mut io = world.boot(1);
    let mut connected_peer = None;
    let mut was_up = false;
    net.start(&mut io, peer_hello(1).hello).expect("the transport listens");
    let mut tick = || {
        for event in poll_transport(&mut net, &mut io, Wait::No) {
            match event {
                TransportEvent::Up(peer) => (connected_peer, was_up) = (Some(peer.node), true),
                TransportEvent::Down(_) => connected_peer = None,
                TransportEvent::Peer { from, .. } | TransportEvent::ShardHeartbeat { from, .. } => {
                    assert_eq!(connected_peer, Some(from.node))
                }
                _ => {}
            }
        }
        net.flush(&mut io);
        net.deadline()
    };
    let mut harness = Harness::dial(world.boot(2), &mut tick, None);
    let is_member = mode % 2 == 1;
    if is_member {
        // The handshake has three hellos: node 2's, the response of node 1 with its process nonce, and a second one
        // from node 2 that echoes the nonce.
        let mut first_hello = Vec::new();
        let mut second_hello = Vec::new();
        peer_hello(2).put(&mut first_hello);
        let (header, meta) = harness.send(&first_hello, 0)[0];
        let to_process = PeerHello::decode(&header, meta)
            .expect("the node responds with a valid hello")
            .hello
            .process_nonce;
        PeerHello { to_process, ..peer_hello(2) }.put(&mut second_hello);
        harness.send(&second_hello, 0);
    }
    harness.send(&fix_frame_checksums(bytes), chunk_size);
    world.kill(2);
    Harness::dial(world.boot(SECOND_CLIENT_HOST), &mut tick, None).client_handshake();
    assert!(was_up || !is_member, "three hellos establish a channel");
}
