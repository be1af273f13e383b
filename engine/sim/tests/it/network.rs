//! Tests of TCP connections between simulated nodes.
//!
//! A `World` is the simulator, and its seed determines all random choices. It gives a node a tick whenever the node has
//! I/O completions to handle. `kill` ends only a node's process, while `crash` simulates a power loss of its machine.
//! In this file, a *partition* is a network partition.

use bytes::Bytes;
use core::time::Duration;
use std::collections::BTreeMap;
use tidelog_io::{Completion, ConnId, Io, IoErrorKind, IoTag, ListenerId, Op, Output, Wait};
use tidelog_sim::{Bandwidth, LinkShape, NetFaults, Rate, SimEvent, SimIo, World, WorldConfig};
use tidelog_types::limits::PAGE_BYTES;

/// One second of simulated time, in nanoseconds.
const SECOND: u64 = 1_000_000_000;
// The tags that identify each kind of operation in its completion.
const LISTEN: IoTag = IoTag::net(1);
const ACCEPT: IoTag = IoTag::net(2);
const CONNECT: IoTag = IoTag::net(3);
const SEND: IoTag = IoTag::net(4);
const RECV: IoTag = IoTag::net(5);

/// A process that stores the bytes it receives, and optionally echoes them.
struct Peer {
    io: SimIo,
    conn: Option<ConnId>,
    received: Vec<u8>,
    /// Whether the peer submits receives. If not, data backs up in the connection.
    is_reading: bool,
    completed_sends: usize,
    listener: Option<ListenerId>,
    errors: Vec<(IoTag, IoErrorKind)>,
    saw_eof: bool,
    echo: bool,
}

impl Peer {
    fn new(io: SimIo) -> Peer {
        Peer {
            io,
            conn: None,
            received: Vec::new(),
            is_reading: true,
            completed_sends: 0,
            listener: None,
            errors: Vec::new(),
            saw_eof: false,
            echo: false,
        }
    }

    /// Submits the next receive, if the peer is connected and reading.
    fn receive(&mut self) {
        if let (Some(conn), true) = (self.conn, self.is_reading) {
            let buffer = tidelog_io::RecvBuffer::new(PAGE_BYTES);
            self.io.submit(RECV, Op::Recv { conn, buffer });
        }
    }

    fn send(&mut self, data: Vec<Bytes>) {
        let conn = self.conn.expect("the peer is connected before it sends");
        self.io.submit(SEND, Op::Send { conn, data: data.into() });
    }

    fn tick(&mut self) {
        let mut completions: Vec<Completion> = Vec::new();
        self.io.poll(Wait::No, &mut completions);
        for completion in completions {
            match completion.result {
                Ok(Output::Listening { listener, .. }) => {
                    self.listener = Some(listener);
                    self.io.submit(ACCEPT, Op::Accept { listener });
                }
                Ok(Output::Connected { conn, .. }) => {
                    self.conn = Some(conn);
                    self.receive();
                }
                Ok(Output::Received { bytes: 0, .. }) => self.saw_eof = true,
                Ok(Output::Received { buffer, bytes }) => {
                    self.received.extend_from_slice(&buffer.bytes[..bytes]);
                    if self.echo {
                        self.send(vec![Bytes::copy_from_slice(&buffer.bytes[..bytes])]);
                    } else {
                        self.receive();
                    }
                }
                Ok(_) if completion.tag == SEND => {
                    self.completed_sends += 1;
                    if self.echo {
                        self.receive();
                    }
                }
                Ok(_) => {}
                Err(error) => self.errors.push((completion.tag, error.kind)),
            }
        }
    }
}

/// A world with two peers, on nodes 1 and 2.
struct Net {
    world: World,
    peers: BTreeMap<u64, Peer>,
}

impl Net {
    /// Sets up two nodes, with node 2 listening and node 1 connected to it.
    fn connected(world: World) -> Net {
        let mut net = Net::listening(world);
        let address = net.world.address(2, 7000);
        net.peer(1).io.submit(CONNECT, Op::Connect { address: address.into() });
        net.run_for(SECOND / 2);
        assert!(net.peer(1).conn.is_some() && net.peer(2).conn.is_some());
        net
    }

    /// Sets up two nodes, with node 2 listening on port 7000.
    fn listening(world: World) -> Net {
        let peers = [1, 2].into_iter().map(|id| (id, Peer::new(world.boot(id)))).collect();
        let mut net = Net { world, peers };
        let address = net.world.address(2, 7000);
        net.peer(2).io.submit(LISTEN, Op::Listen { address: address.into() });
        net.run_for(SECOND / 100);
        net
    }

    fn peer(&mut self, id: u64) -> &mut Peer {
        self.peers.get_mut(&id).unwrap()
    }

    /// Advances simulated time by `ns` nanoseconds, and runs the peers' ticks.
    fn run_for(&mut self, ns: u64) {
        let until = self.world.now() + ns;
        while let Some(event) = self.world.step_until(until) {
            if let SimEvent::Tick(id) = event {
                self.peer(id).tick();
            }
        }
        assert_eq!(self.world.now(), until);
    }
}

fn test_data(bytes: usize) -> Vec<u8> {
    (0..bytes).map(|i| (i * 31 % 251) as u8).collect()
}

#[test]
fn two_nodes_echo() {
    for seed in 0..20 {
        let mut net = Net::connected(World::new(seed));
        net.peer(2).echo = true;
        net.peer(1).send(vec![Bytes::from_static(b"hello "), Bytes::from_static(b"world")]);
        net.run_for(SECOND / 10);
        assert_eq!(net.peer(2).received, b"hello world");
        assert_eq!(net.peer(1).received, b"hello world");
    }
}

#[test]
fn stream_split_into_packets_arrives_intact() {
    let mut net = Net::connected(World::new(1));
    let data = test_data(3 << 20);
    net.peer(1).send(vec![Bytes::from(data.clone())]);
    net.run_for(5 * SECOND);
    assert_eq!(net.peer(2).received, data);
    assert_eq!(net.peer(1).completed_sends, 1);
}

#[test]
fn receiver_that_does_not_read_stalls_sender() {
    let config = WorldConfig { window_bytes: 64 << 10, ..WorldConfig::default() };
    let world = World::with_config(2, config);
    let mut net = Net::listening(world);
    net.peer(2).is_reading = false;
    let address = net.world.address(2, 7000);
    net.peer(1).io.submit(CONNECT, Op::Connect { address: address.into() });
    net.run_for(SECOND);
    net.peer(1).send(vec![Bytes::from(test_data(1 << 20))]);
    net.run_for(10 * SECOND);
    assert_eq!(net.peer(1).completed_sends, 0, "no more than one window is in transit");
    net.peer(2).is_reading = true;
    net.peer(2).receive();
    net.run_for(10 * SECOND);
    assert_eq!(net.peer(1).completed_sends, 1);
    assert_eq!(net.peer(2).received, test_data(1 << 20));
}

#[test]
fn connect_is_refused_on_closed_port_and_times_out_on_missing_node() {
    let world = World::new(1);
    let mut net = Net::listening(world);
    let wrong_port = net.world.address(2, 7001);
    let missing_node = net.world.address(9, 7000);
    net.peer(1).io.submit(IoTag::net(10), Op::Connect { address: wrong_port.into() });
    net.peer(1).io.submit(IoTag::net(11), Op::Connect { address: missing_node.into() });
    net.run_for(SECOND / 2);
    assert_eq!(net.peer(1).errors, [(IoTag::net(10), IoErrorKind::ConnectionRefused)]);
    net.run_for(SECOND);
    assert_eq!(net.peer(1).errors[1], (IoTag::net(11), IoErrorKind::Disconnected));
}

#[test]
fn crash_breaks_connections_immediately_or_after_reboot() {
    let mut broken_immediately = 0;
    let mut broken_after_reboot = 0;
    for seed in 0..20 {
        let mut net = Net::connected(World::new(seed));
        net.world.crash(2);
        net.run_for(SECOND);
        if net.peer(1).errors == [(RECV, IoErrorKind::Disconnected)] {
            broken_immediately += 1;
            continue;
        }
        // Node 1 has not noticed the crash. It finds out when it sends to the rebooted node.
        broken_after_reboot += 1;
        assert!(net.peer(1).errors.is_empty());
        let io = net.world.boot(2);
        net.peers.insert(2, Peer::new(io));
        net.peer(1).send(vec![Bytes::from_static(b"are you there")]);
        net.run_for(SECOND);
        assert_eq!(net.peer(1).errors, [(RECV, IoErrorKind::Disconnected)]);
    }
    assert!(broken_immediately > 0 && broken_after_reboot > 0);
}

#[test]
fn kill_resets_connections_and_frees_port() {
    let mut net = Net::connected(World::new(4));
    net.world.kill(2);
    net.run_for(SECOND);
    assert_eq!(net.peer(1).errors, [(RECV, IoErrorKind::Disconnected)]);
    let address = net.world.address(2, 7000);
    net.peer(1).io.submit(CONNECT, Op::Connect { address: address.into() });
    net.run_for(SECOND / 2);
    assert_eq!(
        net.peer(1).errors[1],
        (CONNECT, IoErrorKind::ConnectionRefused),
        "the connection is refused, because the machine is up"
    );
    let io = net.world.boot(2);
    net.peers.insert(2, Peer::new(io));
    net.peer(2).io.submit(LISTEN, Op::Listen { address: address.into() });
    net.run_for(SECOND / 10);
    assert!(net.peer(2).listener.is_some());
}

#[test]
fn stalled_stream_is_delivered_or_broken_when_partition_heals() {
    let mut delivered = 0;
    let mut broken = 0;
    for seed in 0..30 {
        let mut net = Net::connected(World::new(seed));
        net.world.partition(1, 2);
        net.peer(1).send(vec![Bytes::from_static(b"through the wall")]);
        net.run_for(3 * SECOND);
        assert!(net.peer(2).received.is_empty());
        assert_eq!(net.peer(1).completed_sends, 1, "the kernel has buffered the data");
        assert!(net.peer(1).errors.is_empty());
        net.world.heal(1, 2);
        net.run_for(SECOND);
        if net.peer(2).errors.is_empty() {
            assert_eq!(net.peer(2).received, b"through the wall");
            delivered += 1;
        } else {
            assert_eq!(net.peer(1).errors, [(RECV, IoErrorKind::Disconnected)]);
            broken += 1;
        }
    }
    assert!(delivered > 0 && broken > 0);
}

#[test]
fn one_way_partition_blocks_only_one_direction() {
    let mut net = Net::connected(World::new(6));
    net.world.partition_one_way(1, 2);
    net.peer(1).send(vec![Bytes::from_static(b"lost for now")]);
    net.peer(2).send(vec![Bytes::from_static(b"arrives")]);
    net.run_for(SECOND);
    assert_eq!(net.peer(1).received, b"arrives");
    assert!(net.peer(2).received.is_empty());
}

#[test]
fn connecting_through_a_partition_times_out() {
    let mut net = Net::listening(World::new(6));
    net.world.isolate(2);
    let address = net.world.address(2, 7000);
    net.peer(1).io.submit(CONNECT, Op::Connect { address: address.into() });
    net.run_for(SECOND / 2);
    assert!(net.peer(1).errors.is_empty());
    net.run_for(SECOND);
    assert_eq!(net.peer(1).errors, [(CONNECT, IoErrorKind::Disconnected)]);
    net.world.heal_all();
    net.peer(1).io.submit(CONNECT, Op::Connect { address: address.into() });
    net.run_for(SECOND);
    assert!(net.peer(1).conn.is_some());
}

#[test]
fn close_delivers_eof_after_sent_data() {
    let mut net = Net::connected(World::new(8));
    net.peer(1).send(vec![Bytes::from_static(b"goodbye")]);
    net.run_for(SECOND / 10);
    let conn = net.peer(1).conn.unwrap();
    net.peer(1).io.submit(IoTag::net(9), Op::Close { conn });
    net.run_for(SECOND / 10);
    assert_eq!(net.peer(2).received, b"goodbye");
    assert!(net.peer(2).saw_eof);
    assert_eq!(net.peer(1).errors, [(RECV, IoErrorKind::Cancelled)]);
}

/// Each message here consists of a length byte followed by that many bytes.
fn frame_length(stream: &[u8]) -> Option<usize> {
    stream.first().map(|n| usize::from(*n) + 1)
}

#[test]
fn frames_are_dropped_or_duplicated_but_never_torn() {
    let world = World::new(9);
    world.set_framing(&[1, 2], frame_length);
    let mut net = Net::connected(world);
    let ten_percent = Rate::percent(10);
    net.world.set_net_faults(NetFaults {
        drop: ten_percent,
        duplicate: ten_percent,
        delay: ten_percent,
        delay_ns: (1_000_000, 20_000_000),
        ..NetFaults::NONE
    });
    // Each frame consists of the length 3, followed by three copies of the frame's number.
    let frames: Vec<Vec<u8>> = (0..200u8).map(|n| vec![3, n, n, n]).collect();
    // Frames that are split over several sends are reassembled.
    let data = frames.concat();
    for part in data.chunks(7) {
        net.peer(1).send(vec![Bytes::copy_from_slice(part)]);
        net.run_for(SECOND / 10);
    }
    let received = net.peer(2).received.clone();
    let frame_numbers: Vec<u8> = received
        .chunks(4)
        .map(|frame| {
            assert!(frame.len() == 4 && frame[0] == 3 && frame[1] == frame[3], "{frame:?}");
            frame[1]
        })
        .collect();
    assert!(frame_numbers.is_sorted(), "frames must not be reordered");
    let counts = net.world.fault_counts();
    let dropped = counts["frame dropped"];
    let duplicated = counts["frame duplicated"];
    assert!(dropped > 5 && duplicated > 5 && counts["network delay"] > 5, "{counts:?}");
    assert_eq!(frame_numbers.len() as u64, 200 - dropped + duplicated);
}

#[test]
fn random_break_fault_disconnects_both_ends() {
    let mut net = Net::connected(World::new(10));
    net.world.set_net_faults(NetFaults { break_connection: Rate::ALWAYS, ..NetFaults::NONE });
    net.peer(1).send(vec![Bytes::from_static(b"x")]);
    net.run_for(SECOND);
    assert!(net.peer(1).errors.contains(&(SEND, IoErrorKind::Disconnected)));
    assert_eq!(net.peer(2).errors, [(RECV, IoErrorKind::Disconnected)]);
    assert!(net.peer(2).received.is_empty());
}

#[test]
fn paused_process_receives_data_after_pause() {
    let mut net = Net::connected(World::new(11));
    net.world.pause(2, Duration::from_secs(2));
    net.peer(1).send(vec![Bytes::from_static(b"wake up")]);
    net.run_for(SECOND);
    assert!(net.peer(2).received.is_empty());
    net.run_for(2 * SECOND);
    assert_eq!(net.peer(2).received, b"wake up");
}

/// The completion of a `SendQuietly` that succeeds at once does not wake the node: it is returned by the next poll. But
/// if the send is still in flight after a poll, its completion does trigger a tick.
#[test]
fn quiet_send_triggers_tick_only_if_it_outlasts_a_poll() {
    // The small send completes at once, and the large send only when the receiver reads. The expected numbers of
    // completed sends are those before a manual tick, after it, and after the receiver has read the data.
    for (bytes, expected_sends) in [(100, [0, 1, 1]), (4 * WorldConfig::default().window_bytes, [0, 0, 1])] {
        let mut net = Net::connected(World::new(1));
        let conn = net.peer(1).conn.unwrap();
        net.peer(2).is_reading = false;
        net.peer(1).io.submit(SEND, Op::SendQuietly { conn, data: [Bytes::from(test_data(bytes))].into() });
        net.run_for(SECOND);
        let before_tick = net.peer(1).completed_sends;
        net.peer(1).tick();
        let after_tick = net.peer(1).completed_sends;
        net.peer(2).is_reading = true;
        net.peer(2).receive();
        net.run_for(SECOND);
        assert_eq!([before_tick, after_tick, net.peer(1).completed_sends], expected_sends);
    }
}

/// One millisecond of simulated time, in nanoseconds.
const MS: u64 = 1_000_000;

/// A link that carries 1,000 bytes in each millisecond.
const LONG_NARROW_LINK: LinkShape = LinkShape {
    round_trip: Duration::from_millis(80),
    bandwidth: Some(Bandwidth::mbit(8)),
    loss: Rate::NEVER,
};

#[test]
fn shaped_link_buffers_sends_and_delivers_them_at_its_bandwidth() {
    let mut net = Net::connected(World::new(1));
    net.world.shape_link(1, 2, LONG_NARROW_LINK);
    let data = test_data(500_001);
    for chunk in data.chunks(500_000) {
        net.peer(1).send(vec![Bytes::copy_from_slice(chunk)]);
        net.run_for(MS);
    }
    assert_eq!(net.peer(1).completed_sends, 2, "both sends are in the socket's buffer");
    net.run_for(38 * MS);
    assert_eq!(net.peer(2).received.len(), 0, "nothing arrives within half a round trip");
    net.run_for(250 * MS);
    assert!((240_000..=250_000).contains(&net.peer(2).received.len()));
    net.run_for(260 * MS);
    assert_eq!(net.peer(2).received, data);
}

#[test]
fn socket_buffers_bound_the_bytes_of_a_shaped_connection() {
    let config =
        WorldConfig { send_buffer_bytes: 40_000, receive_buffer_bytes: 10_000, ..WorldConfig::default() };
    let mut net = Net::connected(World::with_config(1, config));
    net.world.shape_link(1, 2, LinkShape { bandwidth: None, ..LONG_NARROW_LINK });
    net.peer(1).send(vec![Bytes::from(test_data(60_000))]);
    net.run_for(150 * MS);
    assert_eq!(net.peer(2).received.len(), 20_000, "one window arrives in each round trip");
    assert_eq!(net.peer(1).completed_sends, 0, "only one window is acknowledged");
    net.run_for(40 * MS);
    assert_eq!(net.peer(1).completed_sends, 1);
}

#[test]
fn close_delivers_the_bytes_in_the_send_buffer() {
    let mut net = Net::connected(World::new(1));
    net.world.shape_link(1, 2, LONG_NARROW_LINK);
    net.peer(1).send(vec![Bytes::from(test_data(200_000))]);
    net.run_for(MS);
    let conn = net.peer(1).conn.unwrap();
    net.peer(1).io.submit(IoTag::net(9), Op::Close { conn });
    net.run_for(SECOND);
    assert_eq!(net.peer(2).received, test_data(200_000));
    assert!(net.peer(2).saw_eof);
}

#[test]
fn lost_packet_holds_up_later_bytes_for_a_retransmission_timeout() {
    let mut net = Net::connected(World::new(1));
    for (loss, text) in [(Rate::ALWAYS, "lost "), (Rate::NEVER, "later")] {
        net.world.shape_link(1, 2, LinkShape { loss, ..LONG_NARROW_LINK });
        net.peer(1).send(vec![Bytes::from(text)]);
        net.run_for(MS);
    }
    net.run_for(310 * MS);
    assert_eq!(net.peer(2).received, b"");
    net.run_for(20 * MS);
    assert_eq!(net.peer(2).received, b"lost later");
}

#[test]
fn connections_share_a_network_card_fairly() {
    let mut net = Net::connected(World::new(1));
    // Node 3 connects to node 1, which then has two connections.
    let first_conn = net.peer(1).conn;
    let address = net.world.address(1, 7000);
    net.peer(1).io.submit(LISTEN, Op::Listen { address: address.into() });
    net.peers.insert(3, Peer::new(net.world.boot(3)));
    net.peer(3).io.submit(CONNECT, Op::Connect { address: address.into() });
    net.run_for(SECOND / 10);
    net.world.shape_card(1, Bandwidth::mbit(8));
    // The second connection has its bytes in many small buffers, which must not cost it its share.
    net.peer(1).send(vec![Bytes::from(test_data(1_000)); 500]);
    net.peer(1).conn = first_conn;
    net.peer(1).send(vec![Bytes::from(test_data(500_000))]);
    net.run_for(500 * MS);
    for node in [2, 3] {
        let received = net.peer(node).received.len();
        assert!((230_000..270_000).contains(&received), "node {node} has received {received} bytes");
    }
}
