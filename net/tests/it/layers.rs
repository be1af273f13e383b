//! A toy [`ByteLayer`] with the shape of TLS, under single connections and under whole nodes. It protects nothing.

use crate::common::strangers::client_hello;
use crate::common::{Cluster, HEARTBEAT, SECOND, append, heartbeat, hello};
use bytes::Bytes;
use std::sync::Arc;
use tidelog_connection::{ByteLayer, Inbound, Key, NetOp, Pipe, io_tag, of_tag};
use tidelog_io::{Io, IoError, Op, Output, Wait};
use tidelog_net::internal::wire::FrameKind;
use tidelog_net::internal::{LayerFactory, NetOptions};
use tidelog_sim::SimEvent;
use tidelog_types::NodeId;

/// The most content of a record. It exceeds the first receive buffer of a connection, as in TLS.
const RECORD_BYTES_MAX: usize = 16 << 10;

/// The name of one end, and the secret that both ends must share.
#[derive(Clone, Debug)]
struct Credentials {
    name: String,
    secret: u8,
}

/// A stream of records, each masked with its number and followed by a checksum. The dialling end sends its name, the
/// accepting end answers with its own, and the dialling end confirms with an empty record.
#[derive(Debug)]
struct Toy {
    own: Credentials,
    dialled: bool,
    peer: Option<String>,
    records_sent: u8,
    records_received: u8,
    established: bool,
    incomplete: Vec<u8>,
    outgoing: Vec<u8>,
}

impl Toy {
    fn new(own: &Credentials, dialled: bool) -> Toy {
        let mut toy = Toy {
            own: own.clone(),
            dialled,
            peer: None,
            records_sent: 0,
            records_received: 0,
            established: false,
            incomplete: Vec::new(),
            outgoing: Vec::new(),
        };
        if dialled {
            toy.seal(own.name.as_bytes());
        }
        toy
    }

    fn seal(&mut self, content: &[u8]) {
        let mask = self.own.secret ^ self.records_sent;
        self.records_sent = self.records_sent.wrapping_add(1);
        self.outgoing.extend(u16::try_from(content.len()).unwrap().to_le_bytes());
        self.outgoing.extend(content.iter().map(|byte| byte ^ mask));
        self.outgoing.extend(crc32c::crc32c(content).to_le_bytes());
    }

    /// Takes the content of the next record if it is complete.
    fn open(&mut self) -> Result<Option<Vec<u8>>, String> {
        let Some(len) = self.incomplete.first_chunk().map(|len| usize::from(u16::from_le_bytes(*len))) else {
            return Ok(None);
        };
        if len > RECORD_BYTES_MAX {
            return Err("not a record".into());
        }
        let Some(checksum) = self.incomplete.get(2 + len..6 + len) else { return Ok(None) };
        let mask = self.own.secret ^ self.records_received;
        let content: Vec<u8> = self.incomplete[2..2 + len].iter().map(|byte| byte ^ mask).collect();
        if checksum != crc32c::crc32c(&content).to_le_bytes() {
            return Err("wrong secret".into());
        }
        self.records_received = self.records_received.wrapping_add(1);
        self.incomplete.drain(..6 + len);
        Ok(Some(content))
    }
}

impl ByteLayer for Toy {
    fn decode(&mut self, received: &[u8], frames: &mut Vec<u8>) -> Result<(), String> {
        self.incomplete.extend_from_slice(received);
        while let Some(content) = self.open()? {
            if self.peer.is_some() {
                self.established = true;
                frames.extend(content);
            } else {
                self.peer = Some(String::from_utf8_lossy(&content).into_owned());
                self.established = self.dialled;
                let answer = if self.dialled { String::new() } else { self.own.name.clone() };
                self.seal(answer.as_bytes());
            }
        }
        Ok(())
    }

    fn encode(&mut self, frames: Vec<Bytes>) -> Vec<Bytes> {
        assert!(self.established || frames.is_empty(), "frames wait for the handshake");
        frames.concat().chunks(RECORD_BYTES_MAX).for_each(|content| self.seal(content));
        if self.outgoing.is_empty() { Vec::new() } else { vec![std::mem::take(&mut self.outgoing).into()] }
    }

    fn is_established(&self) -> bool {
        self.established
    }

    fn peer_name(&self) -> Option<&str> {
        self.peer.as_deref().filter(|_| self.established)
    }
}

impl LayerFactory for Credentials {
    fn accepted(&self) -> Box<dyn ByteLayer> {
        Box::new(Toy::new(self, false))
    }

    fn dialled(&self) -> Box<dyn ByteLayer> {
        Box::new(Toy::new(self, true))
    }
}

/// Starts one node for each secret.
fn cluster(seed: u64, secrets: &[u8]) -> Cluster {
    let mut cluster = Cluster::new(seed);
    let nodes: Vec<_> = (1..=3).map(|node| (NodeId(node), cluster.address(node))).collect();
    for (node, secret) in (1..).zip(secrets) {
        let mut options = NetOptions::new(NodeId(node), nodes.clone(), HEARTBEAT);
        options.layers = Some(Arc::new(Credentials { name: format!("node-{node}"), secret: *secret }));
        cluster.start_with(hello(node), options);
    }
    cluster
}

/// Greets node 1 as a client, over a bare pipe. Returns the first frame of the answer and the node's proven name, or
/// `None` if the connection ends before.
fn greet(cluster: &mut Cluster, layer: Toy) -> Result<Option<(FrameKind, String)>, IoError> {
    const CLIENT: u64 = 8;
    let (mut io, mut layer, mut pipe) = (cluster.world.node(CLIENT), Some(layer), None::<Pipe>);
    io.submit(io_tag(NetOp::Connect, Key(0)), Op::Connect { address: cluster.address(1).into() });
    let (end, mut own_sends) = (cluster.world.now() + SECOND, 0);
    loop {
        let mut completions = Vec::new();
        match cluster.world.step_until(end).expect("the node answers or closes") {
            SimEvent::Node(CLIENT) => _ = io.poll(Wait::No, &mut completions),
            SimEvent::Node(node) => cluster.turn(node),
            _ => {}
        }
        for completion in completions {
            let Some(pipe) = &mut pipe else {
                let Output::Connected { conn, .. } = completion.result? else { panic!("not a connect") };
                let pipe = pipe.insert(Pipe::new(
                    conn,
                    Key(0),
                    Inbound::new(io.buffers(), 4096, 4096),
                    io.clock().now,
                ));
                pipe.set_layer(&mut io, Box::new(layer.take().unwrap()));
                pipe.send(&mut io, [client_hello().into()].into());
                pipe.receive(&mut io);
                assert_eq!(pipe.peer_name(), None);
                continue;
            };
            if of_tag(completion.tag) == Some((NetOp::Send, Key(0))) {
                own_sends += u32::from(pipe.sent(&mut io, completion)?);
                assert!(own_sends <= 1, "the owner hears only of its own send");
                assert_eq!(pipe.is_sending(), own_sends == 0);
            } else if pipe.received(&mut io, completion)? == 0 {
                return Ok(None);
            } else if let Some(header) = pipe.inbound.frame().unwrap() {
                return Ok(Some((header.kind, pipe.peer_name().unwrap().to_owned())));
            } else {
                pipe.receive(&mut io);
            }
        }
    }
}

#[test]
fn a_layer_shakes_hands_by_itself_and_names_the_other_end() {
    let toy = Toy::new(&Credentials { name: "client".into(), secret: 7 }, true);
    assert_eq!(greet(&mut cluster(1, &[7]), toy), Ok(Some((FrameKind::ServerHello, "node-1".into()))));
}

#[test]
fn a_failing_layer_breaks_its_connection() {
    // This end loses count of the node's records, so it cannot read the node's answer.
    let mut toy = Toy::new(&Credentials { name: "client".into(), secret: 7 }, true);
    toy.records_received = 1;
    assert_eq!(greet(&mut cluster(1, &[7]), toy).unwrap_err().message, "wrong secret");
}

#[test]
fn messages_of_any_size_arrive_whole_through_a_layer() {
    for seed in 0..5 {
        let mut cluster = cluster(seed, &[7, 7, 7]);
        assert!(cluster.run_until(2 * SECOND, Cluster::all_up), "seed {seed}");
        let appends: Vec<_> = (0..15).map(|round| append(round, 64 << round)).collect();
        for message in &appends {
            assert!(cluster.send(1, 2, message.clone()) && cluster.send(2, 1, heartbeat(0)));
        }
        assert!(
            cluster.run_until(5 * SECOND, |c| c.nodes[&2].heard.len() == 15 && c.nodes[&1].heard.len() == 15)
        );
        for ((_, heard), sent) in cluster.nodes[&2].heard.iter().zip(&appends) {
            assert!(heard.records == sent.records, "seed {seed}");
            assert!(crate::common::is_aligned_if_large(&heard.records[0]));
        }
    }
}

#[test]
fn a_node_whose_handshake_fails_gets_no_channel_and_leaves_nothing_behind() {
    let mut cluster = cluster(1, &[7, 7, 9]);
    cluster.run(10 * SECOND);
    assert_eq!([1, 2, 3].map(|node| cluster.nodes[&node].up.clone()), [vec![2], vec![1], vec![]]);
    assert!(cluster.nodes[&3].hellos.is_empty());
    assert!(
        cluster.run_until(SECOND, |c| [1, 2, 3].map(|node| c.nodes[&node].net.connections()) == [1, 1, 0])
    );
}
