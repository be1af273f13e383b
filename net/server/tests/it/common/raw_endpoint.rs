//! Helpers for tests in which a `RawEndpoint`, which sends arbitrary bytes to node 1, plays an unauthenticated client
//! or an unknown node: cluster setup, and building and parsing frames. `docs/internals/formats/wire.md` describes the
//! frames. Each begins with a 64-byte header that has five fields, and a connection's first frame is a hello.

use super::requests::{CLIENT, PARTITION, call};
use super::*;
use tidelog_net::internal::wire::{FrameHeader, FrameKind, PeerHello, Rejection};

/// The ID of the simulated machine that runs the raw endpoint.
pub(crate) const RAW_ENDPOINT: u64 = 9;

/// Starts three nodes with node 1 as the leader, a client that has completed one request, and a raw endpoint with
/// `raw_connections` connections.
pub(crate) fn cluster_with(raw_connections: u64, limits: Limits) -> Cluster {
    let seed = 1;
    let mut cluster = Cluster { limits, ..Cluster::new(seed) }.with_nodes(hello);
    cluster.node(1).mode = StubMode::Leader;
    cluster.add_default_client(CLIENT);
    cluster.until(2 * SECOND, Cluster::all_up);
    assert_healthy(&mut cluster);
    cluster.add_raw_endpoint(RAW_ENDPOINT, raw_connections);
    cluster
}

/// Asserts that the client is served, and that each node has a channel to both of its peers.
pub(crate) fn assert_healthy(cluster: &mut Cluster) {
    call(cluster, CLIENT, ClientRequest::append(PARTITION, "fine"), SECOND).unwrap();
    assert!(cluster.all_up() && cluster.nodes.values().all(|n| n.down_count == n.up_count - 2));
}

pub(crate) fn client_hello() -> Vec<u8> {
    FrameHeader::new(FrameKind::ClientHello, [0; 5]).encode().to_vec()
}

/// Encodes a node's hello, addressed to the process with the nonce `to_process`, or to no particular process if that is
/// 0.
pub(crate) fn encode_hello_to(to_process: u64, hello: Hello) -> Vec<u8> {
    encode_hello(&PeerHello { hello, attempt: 1, to_process, ..PeerHello::default() })
}

pub(crate) fn encode_hello(hello: &PeerHello) -> Vec<u8> {
    let mut bytes = Vec::new();
    hello.put(&mut bytes);
    bytes
}

/// Returns a valid frame that carries one encoded peer message. Each such message fills a slot of 64 bytes.
pub(crate) fn message_frame(slot: [u8; 64]) -> Vec<u8> {
    let mut frame = Vec::new();
    tidelog_protocol::frame::put_frame(&mut frame, FrameKind::Messages, [0; 5], &slot);
    frame
}

/// Returns a frame header with arbitrary lengths and a valid checksum.
pub(crate) fn forged_header(kind: FrameKind, meta_len: u32, payload_len: u32) -> Vec<u8> {
    let mut header = FrameHeader::new(kind, [0; 5]).encode();
    header[12..16].copy_from_slice(&meta_len.to_le_bytes());
    header[20..24].copy_from_slice(&payload_len.to_le_bytes());
    let crc = crc32c::crc32c(&header[4..]);
    header[..4].copy_from_slice(&crc.to_le_bytes());
    header.to_vec()
}

/// Returns the header and metadata of each frame received on the raw endpoint's connection `conn_number`.
pub(crate) fn received_frames(cluster: &Cluster, conn_number: u64) -> Vec<(FrameHeader, &[u8])> {
    let mut rest = &cluster.raw_endpoints[&RAW_ENDPOINT].conns[&conn_number].received[..];
    let mut frames = Vec::new();
    while let Some(header) = FrameHeader::decode(rest).unwrap() {
        frames.push((header, &rest[64..64 + header.meta_len as usize]));
        rest = &rest[header.frame_bytes()..];
    }
    frames
}

/// Returns the hellos received on connection `conn_number`.
pub(crate) fn received_hellos(cluster: &Cluster, conn_number: u64) -> Vec<PeerHello> {
    let hellos = received_frames(cluster, conn_number)
        .into_iter()
        .filter(|(header, _)| header.kind == FrameKind::Hello);
    hellos.map(|(header, metadata)| PeerHello::decode(&header, metadata).unwrap()).collect()
}

/// Returns the last frame received on connection `conn_number`, if it is a rejection.
pub(crate) fn rejection(cluster: &Cluster, conn_number: u64) -> Option<Rejection> {
    let (header, metadata) = received_frames(cluster, conn_number).pop()?;
    (header.kind == FrameKind::Rejected).then(|| Rejection::decode(&header, metadata).unwrap())
}
