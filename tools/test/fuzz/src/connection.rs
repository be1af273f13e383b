//! Whole connections in a simulated world. The first byte of an input chooses how the connection begins, and the second
//! where its bytes are cut. The others are sent, with corrected checksums.

use crate::mend_frames;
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
const MS: u64 = 1_000_000;

/// Node 1, and the other end of its newest connection.
struct Rig<'a> {
    /// Runs a turn of the node, and returns the time of the next.
    turn: &'a mut dyn FnMut() -> Option<Monotonic>,
    io: SimIo,
    conn: Option<ConnId>,
    layer: Option<Box<dyn ByteLayer>>,
    heard: Vec<u8>,
    unsent: Vec<u8>,
    is_sending: bool,
}

impl<'a> Rig<'a> {
    fn dial(
        mut io: SimIo,
        turn: &'a mut dyn FnMut() -> Option<Monotonic>,
        layer: Option<Box<dyn ByteLayer>>,
    ) -> Rig<'a> {
        io.world().sleep_until(1, turn());
        io.submit(IoTag::net(0), Op::Connect { address: io.world().address(1, PORT).into() });
        let mut rig = Rig { turn, io, conn: None, layer, heard: vec![], unsent: vec![], is_sending: false };
        rig.run(100 * MS); // the start of the node, and a handshake
        rig
    }

    fn run(&mut self, ns: u64) {
        let end = self.io.world().now() + ns;
        self.exchange();
        while let Some(event) = self.io.world().step_until(end) {
            match event {
                SimEvent::Node(1) => self.io.world().sleep_until(1, (self.turn)()),
                _ => self.exchange(),
            }
        }
    }

    fn exchange(&mut self) {
        let mut completions = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            self.is_sending &= completion.tag != IoTag::net(1);
            match (completion.result, &mut self.layer) {
                (Ok(Output::Connected { conn, .. }), _) => self.conn = Some(conn),
                (Ok(Output::Received { buffer, bytes: 1.. }), None) => self.heard.extend(&buffer.bytes[..]),
                (Ok(Output::Received { buffer, bytes: 1.. }), Some(layer)) => {
                    layer.decode(&buffer.bytes, &mut |it| self.heard.extend(it)).expect("valid TLS");
                }
                _ => continue,
            }
            let conn = self.conn.expect("a connection");
            self.io.submit(IoTag::net(0), Op::Recv { conn, buffer: RecvBuffer::new(4096) });
        }
        let Some(conn) = self.conn.filter(|_| !self.is_sending) else { return };
        let mut bytes = Bytes::from(std::mem::take(&mut self.unsent));
        if let Some(layer) = &mut self.layer {
            bytes = layer.encode(Some(bytes).filter(|it| !it.is_empty()).as_slice()).into();
        }
        if !bytes.is_empty() {
            self.is_sending = true;
            self.io.submit(IoTag::net(1), Op::Send { conn, data: [bytes].into() });
        }
    }

    /// Sends bytes in pieces of `cut` bytes, or with 0 at once. Returns the header and metadata of each frame so far.
    fn say(&mut self, bytes: &[u8], cut: u8) -> Vec<(FrameHeader, &[u8])> {
        for piece in bytes.chunks(if cut == 0 { usize::MAX } else { cut.into() }) {
            self.unsent.extend(piece);
            self.run(MS);
        }
        self.run(100 * MS);
        let (mut frames, mut rest) = (Vec::new(), &self.heard[..]);
        while let Some(header) = FrameHeader::decode(rest).expect("the node sends valid frames")
            && let Some(frame) = rest.split_off(..header.frame_bytes())
        {
            frames.push((header, &frame[wire::HEADER_BYTES..][..header.meta_len as usize]));
        }
        frames
    }

    /// Greets as a client.
    fn greet(&mut self) {
        let mut hello = Vec::new();
        wire::put_client_hello(&mut hello, "");
        assert_eq!(self.say(&hello, 0)[0].0.kind, FrameKind::ServerHello, "the node takes a client");
    }
}

/// A client of a whole node: without TLS and with all rights, or with a certificate and no right. The latter must only be
/// denied. The node must serve another client afterwards.
pub fn client_connection(data: &[u8]) {
    let &[mode, cut, ref bytes @ ..] = data else { return };
    let (world, mut config, has_tls) = (World::new(1), Config::single("/data"), mode % 4 == 1);
    config.apply_profile("tiny").expect("a profile");
    config.cluster.nodes = vec![InitialMember::new(NodeId(1), vec![world.address(1, PORT)])];
    // Each input starts a node, so its segments are small.
    let mut options = Options { shards: 1, ..Options::from(&config) };
    (options.wal.segment_size, options.wal.batch_max) = (160 << 10, 64 << 10);
    let mut net = net_options(&options);
    let (data_dir, dials, is_required, admins, vouch_for) = Default::default();
    net.security.tls =
        Some(Tls { layers: PARTIES[0].0.clone(), data_dir, dials, is_required, admins, vouch_for });
    let mut node = SimProcess::server(Box::new(world.node(1)), options, net).expect("a node");
    let mut turn = || Some(node.turn().expect("the node does not fail").expect("the node does not stop"));
    let mut rig = Rig::dial(world.node(8), &mut turn, has_tls.then(|| PARTIES[2].0.dialled()));
    rig.greet();
    for (header, meta) in rig.say(&mend_frames(bytes), cut) {
        assert!(!has_tls || !matches!(header.kind, FrameKind::Records | FrameKind::StatusAnswer));
        for answer in wire::answers(meta).filter(|_| header.kind == FrameKind::Answers) {
            let response = answer.expect("the node sends valid answers").response;
            assert!(!has_tls || matches!(response, Err(RequestError::Denied { .. })), "{response:?}");
        }
    }
    world.kill(8);
    let mut rig = Rig::dial(world.node(9), &mut turn, None);
    rig.greet();
    let status =
        wire::encode_request(1, &Request::Read(Read::Status { first: PartitionId(0), partitions_max: 1 }));
    assert!(rig.say(&status, 0).iter().any(|(header, _)| header.kind == FrameKind::StatusAnswer));
}

/// The first hello of a member of the cluster in [`peer_connection`].
pub fn peer_hello(node: u64) -> PeerHello {
    let members = (1..=3).map(|it| Member { node: NodeId(it), incarnation: Incarnation(it) }).collect();
    let hello = Hello {
        node: NodeId(node),
        incarnation: Incarnation(node),
        process: node,
        shard_count: 1,
        feature_level: 1,
        heartbeat_ms: 50,
        bootstrapped: Some(BootstrapRecord { cluster: ClusterId(5), members }),
        ..Hello::default()
    };
    PeerHello { hello, attempt: 1, ..PeerHello::default() }
}

/// A connection to a node's transport: from its first byte, or as the established channel of node 2. Messages may come
/// only from a channel that is up, and the transport must take a client afterwards.
pub fn peer_connection(data: &[u8]) {
    let &[mode, cut, ref bytes @ ..] = data else { return };
    let world = World::new(1);
    let nodes: Vec<_> = (1..=3).map(|node| (NodeId(node), world.address(node, PORT))).collect();
    let mut net = NetTransport::new(NetOptions::new(NodeId(1), nodes, Duration::from_millis(50)));
    let (mut io, mut up, mut was_up) = (world.node(1), None, false);
    net.start(&mut io, peer_hello(1).hello).expect("it listens");
    let mut turn = || {
        for event in poll_transport(&mut net, &mut io, Wait::No) {
            match event {
                TransportEvent::Up(peer) => (up, was_up) = (Some(peer.node), true),
                TransportEvent::Down(_) => up = None,
                TransportEvent::Peer { from, .. } | TransportEvent::ShardHeartbeat { from, .. } => {
                    assert_eq!(up, Some(from.node))
                }
                _ => {}
            }
        }
        net.flush(&mut io);
        net.deadline()
    };
    let (mut rig, is_member) = (Rig::dial(world.node(2), &mut turn, None), mode % 2 == 1);
    if is_member {
        let (mut first, mut second) = (Vec::new(), Vec::new());
        peer_hello(2).put(&mut first);
        let (header, meta) = rig.say(&first, 0)[0];
        let to_process = PeerHello::decode(&header, meta).expect("a hello").hello.process;
        PeerHello { to_process, ..peer_hello(2) }.put(&mut second);
        rig.say(&second, 0);
    }
    rig.say(&mend_frames(bytes), cut);
    world.kill(2);
    Rig::dial(world.node(9), &mut turn, None).greet();
    assert!(was_up || !is_member, "three hellos make a channel");
}
