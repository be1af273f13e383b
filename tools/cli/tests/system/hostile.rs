//! Clients that violate the protocol or exceed limits: the node closes their connections, and continues to serve
//! everyone else.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::node::ProcessExt;
use std::io::{Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;
use tidelog_net::internal::wire::{FrameHeader, FrameKind};
use tidelog_types::limits::PAYLOAD_BYTES_MAX;

fn connect(address: SocketAddr) -> TcpStream {
    let stream = TcpStream::connect(address).expect("the node accepts");
    stream.set_read_timeout(Some(crate::clock::WAIT_TIMEOUT)).expect("the timeout is set");
    stream.set_write_timeout(Some(crate::clock::WAIT_TIMEOUT)).expect("the timeout is set");
    stream
}

/// Waits until the other end has closed, and returns the bytes that it sent.
fn read_until_closed(mut stream: TcpStream) -> Vec<u8> {
    let mut received = Vec::new();
    match stream.read_to_end(&mut received) {
        Ok(_) => {}
        // Unread data turns the close into a reset.
        Err(e) if e.kind() == std::io::ErrorKind::ConnectionReset => {}
        Err(e) => panic!("the connection is not closed: {e}"),
    }
    received
}

/// Returns the frame with which a client opens a connection. Its five kind-specific header fields are zero.
fn client_hello() -> Vec<u8> {
    FrameHeader::new(FrameKind::ClientHello, [0; 5]).encode().to_vec()
}

/// Returns a frame header with an arbitrary payload length and a valid checksum.
fn forged_header(payload_len: u32) -> Vec<u8> {
    let mut header = FrameHeader::new(FrameKind::AppendRequest, [0; 5]).encode();
    // Bytes 20 to 23 hold the payload length, and the first four bytes hold the checksum of the rest.
    header[20..24].copy_from_slice(&payload_len.to_le_bytes());
    let crc = crc32c::crc32c(&header[4..]);
    header[..4].copy_from_slice(&crc.to_le_bytes());
    header.to_vec()
}

#[test]
fn node_survives_garbage_partial_frames_and_forged_lengths() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let address = cluster.address(1);
    let assert_serving = |cluster: &Cluster| assert_eq!(cluster.append_acked("fine\n", &[]).len(), 1);

    for garbage in [&b"GET / HTTP/1.1\r\nHost: tidelog\r\n\r\n"[..], &[0; 4096], &[0xff; 100_000]] {
        let mut stream = connect(address);
        // The node may have closed before all of it is written.
        let _ = stream.write_all(garbage);
        let received = read_until_closed(stream);
        // The largest input may cause a reset, which can discard the node's response.
        assert!(garbage.len() > 4096 || !received.is_empty(), "the client receives a reason");
    }
    assert_serving(&cluster);

    for length in [u32::MAX, u32::try_from(PAYLOAD_BYTES_MAX).expect("a small number") + 1] {
        let mut stream = connect(address);
        stream.write_all(&client_hello()).expect("a hello");
        stream.write_all(&forged_header(length)).expect("a header");
        read_until_closed(stream);
    }
    assert_serving(&cluster);

    // Connections with a partial header or a partial frame are closed after their timeouts. Other clients are served
    // meanwhile.
    let mut half_header = connect(address);
    half_header.write_all(&client_hello()[..20]).expect("a part");
    let mut half_frame = connect(address);
    half_frame.write_all(&client_hello()).expect("a hello");
    half_frame.write_all(&forged_header(1000)).expect("a header");
    half_frame.write_all(&[1; 10]).expect("a part");
    assert_serving(&cluster);
    read_until_closed(half_header);
    read_until_closed(half_frame);
    // A client that disconnects in the middle of a header does no harm either.
    let mut disconnecting = connect(address);
    disconnecting.write_all(&client_hello()[..20]).expect("a part");
    drop(disconnecting);
    assert_serving(&cluster);
    assert!(!cluster.node(1).log().contains("panicked"));
    cluster.stop();
}

/// With more idle connections than it allows, the node serves active clients and closes the idle connections.
#[test]
fn node_serves_clients_during_flood_of_idle_connections() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let address = cluster.address(1);
    let flood: Vec<TcpStream> = (0..400).map(|_| connect(address)).collect();
    assert_eq!(cluster.append_acked("during the flood\n", &[]).len(), 1);
    for mut stream in flood {
        let mut byte = [0];
        stream.set_read_timeout(Some(Duration::from_millis(1))).expect("the timeout is set");
        wait_for("an idle connection to be closed", || match stream.read(&mut byte) {
            Ok(n) => Some(n),
            Err(e) if e.kind() == std::io::ErrorKind::ConnectionReset => Some(0),
            Err(_) => None,
        });
    }
    assert_eq!(cluster.append_acked("after the flood\n", &[]).len(), 1);
    cluster.stop();
}

/// Clients beyond the connection limit are rejected with the reason.
#[test]
fn clients_beyond_connection_limit_are_rejected() {
    let mut cluster = Cluster::start(&ClusterSpec {
        nodes: 1,
        extra_config: "[limits]\nclient_connections = 8\n",
        ..ClusterSpec::default()
    });
    let address = cluster.address(1);
    let handshake = || {
        let mut stream = connect(address);
        stream.write_all(&client_hello()).expect("a hello");
        // One frame header.
        let mut response = [0; 64];
        stream.read_exact(&mut response).expect("a response");
        let header = FrameHeader::decode(&response).expect("a frame").expect("a complete header");
        (stream, header.kind)
    };
    let mut accepted = Vec::new();
    for _ in 0..8 {
        let (stream, kind) = handshake();
        assert_eq!(kind, FrameKind::ServerHello);
        accepted.push(stream);
    }
    let (stream, kind) = handshake();
    assert_eq!(kind, FrameKind::Rejected);
    let received = read_until_closed(stream);
    assert!(String::from_utf8_lossy(&received).contains("its limit of 8 client connections"), "{received:?}");
    drop(accepted);
    wait_for("room for a client", || cluster.status(1));
    assert_eq!(cluster.append_acked("room again\n", &[]).len(), 1);
    cluster.stop();
}

/// Only the record over the size limit is rejected. The records before and after it are appended.
#[test]
fn only_oversized_record_is_rejected() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let oversized = "x".repeat(PAYLOAD_BYTES_MAX + 1);
    let largest = "y".repeat(PAYLOAD_BYTES_MAX);
    let output = cluster.append(&format!("before\n{oversized}\n{largest}\nbehind\n"), &[]);
    assert_eq!(output.code, 1, "{:.300}", output.stderr);
    let lines = output.json();
    let outcomes: Vec<&str> = lines.iter().filter_map(|line| line["outcome"].as_str()).collect();
    assert_eq!(outcomes, ["acked", "rejected", "acked", "acked"]);
    let error = lines[1]["error"].as_str().expect("a reason");
    assert!(error.contains("2097153 bytes") && error.contains("limit of 2097152"), "{error}");
    let log = crate::history::read_local(&cluster, 1);
    let sizes: Vec<usize> = log.iter().map(|record| record.payload.len()).collect();
    assert_eq!(sizes, ["before".len(), PAYLOAD_BYTES_MAX, "behind".len()]);
    cluster.stop();
}
