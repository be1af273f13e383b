//! A cluster that a stranger connects to, and the frames that it sends.

use super::requests::{CLIENT, P, call};
use super::*;
use tidelog_net::internal::wire::{FrameHeader, FrameKind, PeerHello, Refusal};

pub(crate) const STRANGER: u64 = 9;

/// Three nodes, the first leads, a client that has been answered, and a stranger with connections.
pub(crate) fn cluster_with(stranger_connections: u64, limits: Limits) -> Cluster {
    let mut cluster = Cluster { limits, ..Cluster::new(1) }.with_nodes(hello);
    cluster.node(1).mood = Mood::Leads;
    cluster.plain_client(CLIENT);
    cluster.until(2 * SECOND, Cluster::all_up);
    works(&mut cluster);
    cluster.stranger(STRANGER, stranger_connections);
    cluster
}

/// Checks that the client is served and all channels are up.
pub(crate) fn works(cluster: &mut Cluster) {
    call(cluster, CLIENT, ClientRequest::append(P, "fine"), SECOND).unwrap();
    assert!(cluster.all_up() && cluster.nodes.values().all(|n| n.downs == n.ups - 2));
}

pub(crate) fn client_hello() -> Vec<u8> {
    FrameHeader::new(FrameKind::ClientHello, [0; 5]).encode().to_vec()
}

/// Encodes a hello addressed to the process `to_process`; 0 names no process.
pub(crate) fn said_to(to_process: u64, hello: Hello) -> Vec<u8> {
    encoded(&PeerHello { hello, attempt: 1, to_process, ..PeerHello::default() })
}

pub(crate) fn encoded(hello: &PeerHello) -> Vec<u8> {
    let mut bytes = Vec::new();
    hello.put(&mut bytes);
    bytes
}

/// A valid frame with one slot for a message.
pub(crate) fn message_frame(slot: [u8; 64]) -> Vec<u8> {
    let mut frame = Vec::new();
    tidelog_protocol::frame::put_frame(&mut frame, FrameKind::Messages, [0; 5], &slot);
    frame
}

/// A header with any lengths and a right checksum.
pub(crate) fn forged(kind: FrameKind, meta_len: u32, payload_len: u32) -> Vec<u8> {
    let mut header = FrameHeader::new(kind, [0; 5]).encode();
    header[12..16].copy_from_slice(&meta_len.to_le_bytes());
    header[20..24].copy_from_slice(&payload_len.to_le_bytes());
    let crc = crc32c::crc32c(&header[4..]);
    header[..4].copy_from_slice(&crc.to_le_bytes());
    header.to_vec()
}

/// Returns the header and the metadata of each frame that a connection of the stranger received.
pub(crate) fn frames(cluster: &Cluster, n: u64) -> Vec<(FrameHeader, &[u8])> {
    let (mut rest, mut frames) = (&cluster.strangers[&STRANGER].conns[&n].1[..], Vec::new());
    while let Some(header) = FrameHeader::decode(rest).unwrap() {
        frames.push((header, &rest[64..64 + header.meta_len as usize]));
        rest = &rest[header.frame_bytes()..];
    }
    frames
}

/// Returns the hellos that a connection received.
pub(crate) fn told(cluster: &Cluster, n: u64) -> Vec<PeerHello> {
    let hellos = frames(cluster, n).into_iter().filter(|(header, _)| header.kind == FrameKind::Hello);
    hellos.map(|(header, meta)| PeerHello::decode(&header, meta).unwrap()).collect()
}

/// Returns the last frame that a connection received, if that was a refusal.
pub(crate) fn refusal(cluster: &Cluster, n: u64) -> Option<Refusal> {
    let (header, meta) = frames(cluster, n).pop()?;
    (header.kind == FrameKind::Refused).then(|| Refusal::decode(&header, meta).unwrap())
}
