//! Tests with impostors that pose as a node. Their messages must reach no replica, and they must learn no identifier
//! with which a node proves its identity.
//!
//! A node identifies itself in a hello, with the cluster's ID, its incarnation, and a random nonce for its process. A
//! connection becomes a channel once each side has echoed the other's nonce and both are bootstrapped. The first hello
//! is addressed to the nonce 0, because the receiver's nonce is not known yet.
//!
//! The impostor is a raw endpoint that sends arbitrary bytes to node 1. `cluster_with(count, ..)` gives it `count`
//! connections, numbered from 1.

use crate::common::raw_endpoint::*;
use crate::common::*;
use std::io::{Read as _, Write};
use std::net::TcpStream;
use tidelog::config::Config;
use tidelog::internal::bootstrap::Hello;
use tidelog::internal::identity::Identity;
use tidelog::internal::transport::{MembershipTransport, Transport};
use tidelog_net::internal::Limits;
use tidelog_net::internal::wire::{self, FrameHeader, FrameKind, RejectionCode};
use tidelog_protocol::{Read, Request};
use tidelog_types::limits::PAGE_BYTES;
use tidelog_types::{ClusterId, Incarnation, NodeId, PartitionId};

#[test]
fn messages_before_channel_is_up_are_not_delivered() {
    let mut cluster = cluster_with(1, Limits::default());
    // An impostor sends a valid hello, posing as a node that is not bootstrapped.
    let unbootstrapped_hello = Hello { bootstrapped: None, process_nonce: 5, ..hello(3) };
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].connected_peers == [2]);
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &encode_hello_to(0, unbootstrapped_hello));
    cluster.run(100 * MS);
    let encoded_heartbeat = wire::encode_message(PartitionId(0), &heartbeat(1).message);
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &message_frame(encoded_heartbeat));
    cluster.until(SECOND, |c| c.is_closed(RAW_ENDPOINT, 1));
    assert!(cluster.nodes[&1].received.is_empty() && cluster.nodes[&1].connected_peers == [2]);
}

/// Regression: replaying the handshake of a peer's earlier process after this node had restarted established a channel.
#[test]
fn replayed_handshake_does_not_establish_channel() {
    let mut cluster = cluster_with(2, Limits::default());
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].connected_peers == [2]);
    let replayed_hello =
        |to_process: u64| encode_hello_to(to_process, Hello { process_nonce: 5, ..hello(3) });
    let assert_rejected = |cluster: &mut Cluster, conn_number: u64| {
        cluster.until(SECOND, |c| c.is_closed(RAW_ENDPOINT, conn_number));
        let received = &cluster.raw_endpoints[&RAW_ENDPOINT].conns[&conn_number].received;
        // The reason in the rejection says that the hello was addressed to an earlier process.
        assert!(
            received.windows(12).any(|bytes| bytes == b"earlier proc"),
            "connection {conn_number}: {received:?}"
        );
    };
    // Replay node 3's first hello, and then its second, which echoes the nonce (77) of an earlier process of node 1.
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &replayed_hello(0));
    cluster.run(100 * MS);
    assert!(!cluster.is_closed(RAW_ENDPOINT, 1));
    assert_eq!(
        cluster.nodes[&1].connected_peers,
        [2],
        "no channel is up before the hello echoes this process's nonce"
    );
    assert!(
        cluster.nodes[&1].hellos.iter().all(|hello| hello.process_nonce != 5),
        "the transport must not pass the replayed hello on to the node"
    );
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &replayed_hello(77));
    assert_rejected(&mut cluster, 1);
    // The second hello is also rejected as the first frame of a connection.
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(2, &replayed_hello(77));
    assert_rejected(&mut cluster, 2);
    assert_eq!(cluster.nodes[&1].connected_peers, [2]);
    // The real peer is accepted.
    cluster.start(hello(3));
    cluster.until(6 * SECOND, Cluster::all_up);
}

/// The node reports to its transport that a member has sent a message that no correct node would send.
#[test]
fn protocol_violation_closes_channel_with_reason() {
    let mut cluster = cluster_with(1, Limits::default());
    cluster.kill(3);
    cluster.until(2 * SECOND, |c| c.nodes[&1].connected_peers == [2]);
    for _ in 0..2 {
        // The second hello echoes the process nonce from node 1's response to the first.
        let to_process =
            received_hellos(&cluster, 1).first().map_or(0, |response| response.hello.process_nonce);
        let hello = encode_hello_to(to_process, Hello { process_nonce: 5, ..hello(3) });
        cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &hello);
        cluster.run(100 * MS);
    }
    assert_eq!(cluster.nodes[&1].connected_peers, [2, 3], "the connection is accepted as node 3");
    let node = cluster.node(1);
    node.net.report_violation(&mut node.io, NodeId(3), PartitionId(0), "an append that confirms itself");
    node.net.flush(&mut node.io);
    cluster.world.wake(1);
    cluster.until(SECOND, |c| c.is_closed(RAW_ENDPOINT, 1));
    let response = rejection(&cluster, 1).expect("the peer receives the reason");
    assert_eq!(response.code, Some(RejectionCode::ProtocolViolation));
    assert!(
        response.reason.contains("protocol violation: an append that confirms itself"),
        "{}",
        response.reason
    );
    assert_eq!(cluster.nodes[&1].connected_peers, [2], "the transport must report that the channel is down");
}

/// Asserts that the bytes contain no secret, in any usual encoding.
#[track_caller]
fn assert_hides(received: &[u8], secrets: impl IntoIterator<Item = u64>) {
    let text = String::from_utf8_lossy(received).to_lowercase();
    for secret in secrets {
        assert!(
            !received.windows(8).any(|b| b == secret.to_le_bytes() || b == secret.to_be_bytes()),
            "{text}"
        );
        let varint = postcard::to_vec(&secret).unwrap();
        assert!(!received.windows(varint.len()).any(|bytes| bytes == varint), "{text}");
        assert!(!text.contains(&format!("{secret:x}")) && !text.contains(&secret.to_string()), "{text}");
    }
}

/// Neither a rejection nor the hello to a client reveals the cluster ID or a data directory's incarnation. The hello to
/// a client does contain the cluster tag, but that tag is not accepted in place of the ID.
#[test]
fn impostor_learns_no_secret_identifiers() {
    let mut cluster = cluster_with(5, Limits::default());
    let forged_hello = |incarnation: Incarnation, cluster: u64| {
        let mut hello = Hello { process_nonce: 5, incarnation, ..hello(3) };
        hello.bootstrapped.as_mut().unwrap().cluster = ClusterId(cluster);
        encode_hello_to(0, hello)
    };
    // The five connections send a wrong incarnation, a wrong cluster ID, a client's hello, the tag in place of the ID,
    // and a wrong incarnation without a cluster ID. Only the client is accepted.
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(1, &forged_hello(Incarnation(999), CLUSTER.0));
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(2, &forged_hello(directory(3), CLUSTER.0 + 1));
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(3, &client_hello());
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(4, &forged_hello(directory(3), CLUSTER.tag().into()));
    let unbootstrapped_hello =
        Hello { process_nonce: 5, incarnation: Incarnation(999), bootstrapped: None, ..hello(3) };
    cluster.raw_endpoint_mut(RAW_ENDPOINT).send(5, &encode_hello_to(0, unbootstrapped_hello));
    cluster.run(SECOND);
    for conn_number in 1..=5 {
        let received = &cluster.raw_endpoints[&RAW_ENDPOINT].conns[&conn_number].received;
        assert!(!received.is_empty());
        let text = String::from_utf8_lossy(received).to_lowercase();
        assert_hides(received, [CLUSTER.0, directory(1).0, directory(2).0, directory(3).0]);
        let rejection_code = rejection(&cluster, conn_number).and_then(|rejection| rejection.code);
        assert_eq!(
            rejection_code,
            (conn_number != 3).then_some(RejectionCode::Identity),
            "connection {conn_number}: {text}"
        );
    }
}

/// Regression: the status revealed the cluster id in hex. It now contains only the cluster tag, as every record does.
#[test]
fn status_reveals_neither_cluster_id_nor_incarnation() {
    let data = tempfile::tempdir().unwrap();
    let node = tidelog::open(Config::single(data.path()).with_network()).wait().unwrap();
    let identity = std::fs::read(data.path().join("identity")).unwrap();
    let identity = Identity::decode(&identity[..PAGE_BYTES]).unwrap();
    let cluster = identity.bootstrapped.unwrap().cluster;

    let mut stream = TcpStream::connect(node.ready().address.unwrap()).unwrap();
    let status = Request::Read(Read::Status { first: PartitionId(0), partitions_max: 0 });
    let status = wire::encode_request(1, &status);
    stream.write_all(&[client_hello(), status.to_vec()].concat()).unwrap();
    let mut received = Vec::new();
    for kind in [FrameKind::ServerHello, FrameKind::StatusResponse] {
        let start = received.len();
        // Read the 64-byte header, and then the rest of the frame.
        received.resize(start + 64, 0);
        stream.read_exact(&mut received[start..]).unwrap();
        let header = FrameHeader::decode(&received[start..]).unwrap().unwrap();
        assert_eq!(header.kind, kind);
        received.resize(start + header.frame_bytes(), 0);
        stream.read_exact(&mut received[start + 64..]).unwrap();
    }
    let text = String::from_utf8_lossy(&received);
    assert!(text.contains(&format!("{:08x}", cluster.tag())), "{text}");
    // The nonces of the WAL epochs are part of a node's hello, and secret too.
    let epoch_nonces = identity.epoch_history.iter().map(|wal_epoch| wal_epoch.nonce);
    assert_hides(&received, epoch_nonces.chain([cluster.0, identity.incarnation.0]));
    node.close().wait().unwrap();
}
