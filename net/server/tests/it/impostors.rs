//! Strangers that pose as a node. Their messages reach no replica, and they learn no identifier with which a node
//! proves its identity.

use crate::common::strangers::*;
use crate::common::*;
use std::io::{Read as _, Write};
use std::net::TcpStream;
use tidelog::config::Config;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::identity::Identity;
use tidelog::internal::transport::Transport;
use tidelog_net::internal::Limits;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, RefusalCode};
use tidelog_protocol::{Read, Request};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{ClusterId, Incarnation, NodeId, PartitionId};

#[test]
fn messages_before_the_channel_is_up_reach_nobody() {
    let mut cluster = cluster_with(1, Limits::default());
    // A stranger sends a valid hello, as a node that is not bootstrapped.
    let unbootstrapped = Hello { bootstrapped: None, process: 5, ..hello(3) };
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].up == [2]);
    cluster.stranger_mut(STRANGER).say(1, &said_to(0, unbootstrapped));
    cluster.run(100 * MS);
    let slot = wire::encode_message(PartitionId(0), &heartbeat(1).message);
    cluster.stranger_mut(STRANGER).say(1, &message_frame(slot));
    cluster.until(SECOND, |c| c.ended(STRANGER, 1));
    assert!(cluster.nodes[&1].heard.is_empty() && cluster.nodes[&1].up == [2]);
}

/// Regression: replaying the handshake of a peer's earlier process after this node had restarted established a channel.
#[test]
fn a_handshake_of_an_earlier_life_makes_no_channel() {
    let mut cluster = cluster_with(2, Limits::default());
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].up == [2]);
    let said = |to_process: u64| said_to(to_process, Hello { process: 5, ..hello(3) });
    let refused = |cluster: &mut Cluster, n: u64| {
        cluster.until(SECOND, |c| c.ended(STRANGER, n));
        let said = &cluster.strangers[&STRANGER].conns[&n].1;
        assert!(said.windows(12).any(|bytes| bytes == b"earlier proc"), "connection {n}: {said:?}");
    };
    // Replay a dialler's first hello, and then the one that named node 1's earlier process.
    cluster.stranger_mut(STRANGER).say(1, &said(0));
    cluster.run(100 * MS);
    assert!(!cluster.ended(STRANGER, 1));
    assert_eq!(cluster.nodes[&1].up, [2], "nothing is up before it names this process");
    assert!(cluster.nodes[&1].hellos.iter().all(|hello| hello.process != 5), "and nobody is told of it");
    cluster.stranger_mut(STRANGER).say(1, &said(77));
    refused(&mut cluster, 1);
    cluster.stranger_mut(STRANGER).say(2, &said(77));
    refused(&mut cluster, 2);
    assert_eq!(cluster.nodes[&1].up, [2]);
    // The peer itself is let in.
    cluster.start(hello(3));
    cluster.until(6 * SECOND, Cluster::all_up);
}

/// The shard found that a message of a member cannot come from a correct node.
#[test]
fn a_member_that_sends_an_impossible_message_is_told_so_and_loses_its_channel() {
    let mut cluster = cluster_with(1, Limits::default());
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].up == [2]);
    for _ in 0..2 {
        // The second hello names the process of node 1 that answered the first one.
        let to_process = told(&cluster, 1).first().map_or(0, |said| said.hello.process);
        let hello = said_to(to_process, Hello { process: 5, ..hello(3) });
        cluster.stranger_mut(STRANGER).say(1, &hello);
        cluster.run(100 * MS);
    }
    assert_eq!(cluster.nodes[&1].up, [2, 3], "it is taken for node 3");
    let node = cluster.node(1);
    node.net.report_violation(&mut node.io, NodeId(3), PartitionId(0), "an append that confirms itself");
    node.net.flush(&mut node.io);
    cluster.world.wake(1);
    cluster.until(SECOND, |c| c.ended(STRANGER, 1));
    let told = refusal(&cluster, 1).expect("it is told why");
    assert_eq!(told.code, Some(RefusalCode::Impossible));
    assert!(told.reason.contains("no correct node sends: an append that confirms itself"), "{}", told.reason);
    assert_eq!(cluster.nodes[&1].up, [2], "the shard is told that the channel is down");
}

/// Asserts that the bytes contain no secret, in any usual encoding.
#[track_caller]
fn assert_hides(heard: &[u8], secrets: impl IntoIterator<Item = u64>) {
    let text = String::from_utf8_lossy(heard).to_lowercase();
    for secret in secrets {
        assert!(!heard.windows(8).any(|b| b == secret.to_le_bytes() || b == secret.to_be_bytes()), "{text}");
        let derived = postcard::to_allocvec(&secret).unwrap();
        assert!(!heard.windows(derived.len()).any(|bytes| bytes == derived), "{text}");
        assert!(!text.contains(&format!("{secret:x}")) && !text.contains(&secret.to_string()), "{text}");
    }
}

/// Neither a refusal nor the hello to a client reveals the cluster's id or a directory's name. The tag in that hello is
/// not accepted as the id.
#[test]
fn a_stranger_is_told_nothing_that_would_let_it_pass_for_a_node() {
    let mut cluster = cluster_with(5, Limits::default());
    let other = |incarnation: Incarnation, cluster: u64| {
        let mut hello = Hello { process: 5, incarnation, ..hello(3) };
        hello.bootstrapped.as_mut().unwrap().cluster = ClusterId(cluster);
        said_to(0, hello)
    };
    cluster.stranger_mut(STRANGER).say(1, &other(Incarnation(999), CLUSTER.0));
    cluster.stranger_mut(STRANGER).say(2, &other(directory(3), CLUSTER.0 + 1));
    cluster.stranger_mut(STRANGER).say(3, &client_hello());
    cluster.stranger_mut(STRANGER).say(4, &other(directory(3), CLUSTER.tag().into()));
    let unbootstrapped = Hello { process: 5, incarnation: Incarnation(999), bootstrapped: None, ..hello(3) };
    cluster.stranger_mut(STRANGER).say(5, &said_to(0, unbootstrapped));
    cluster.run(SECOND);
    for n in 1..=5 {
        let (_, heard, _) = &cluster.strangers[&STRANGER].conns[&n];
        assert!(!heard.is_empty());
        let text = String::from_utf8_lossy(heard).to_lowercase();
        assert_hides(heard, [CLUSTER.0, directory(1).0, directory(2).0, directory(3).0]);
        let refused = refusal(&cluster, n).and_then(|refusal| refusal.code);
        assert_eq!(refused, (n != 3).then_some(RefusalCode::Identity), "connection {n}: {text}");
    }
}

/// Regression: the status revealed the cluster's id in hex. It now has only the tag, as each record does.
#[test]
fn a_status_tells_neither_the_id_of_the_cluster_nor_the_name_of_the_directory() {
    let data = tempfile::tempdir().unwrap();
    let node = tidelog_net::open(Config::single(data.path())).unwrap();
    let identity = std::fs::read(data.path().join("identity")).unwrap();
    let identity = Identity::decode(&identity[..PAGE_BYTES]).unwrap();
    let cluster = identity.bootstrapped.unwrap().cluster;

    let mut stream = TcpStream::connect(node.ready().address.unwrap()).unwrap();
    let status = Request::Read(Read::Status { first: PartitionId(0), partitions_max: 0 });
    let status = wire::encode_request(1, &status);
    stream.write_all(&[client_hello(), status.to_vec()].concat()).unwrap();
    let mut heard = Vec::new();
    for kind in [FrameKind::ServerHello, FrameKind::StatusAnswer] {
        let at = heard.len();
        heard.resize(at + 64, 0);
        stream.read_exact(&mut heard[at..]).unwrap();
        let header = FrameHeader::decode(&heard[at..]).unwrap().unwrap();
        assert_eq!(header.kind, kind);
        heard.resize(at + header.frame_bytes(), 0);
        stream.read_exact(&mut heard[at + 64..]).unwrap();
    }
    let text = String::from_utf8_lossy(&heard);
    assert!(text.contains(&format!("{:08x}", cluster.tag())), "{text}");
    let openings = identity.openings.iter().map(|opening| opening.name);
    assert_hides(&heard, openings.chain([cluster.0, identity.incarnation.0]));
    node.close().unwrap();
}
