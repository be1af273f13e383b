//! Tests of cluster bootstrap over loopback, and of which nodes may take part in it. The initial members exchange
//! hellos. A hello identifies the sender's data directory by its incarnation, and the sender's process by a random
//! nonce.

use crate::common::raw_endpoint::encode_hello_to;
use crate::nodes::{LONG_TIMEOUT, Nodes};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use tidelog::internal::bootstrap::Hello;
use tidelog_net::internal::wire::{FrameHeader, FrameKind, PeerHello};
use tidelog_types::{Incarnation, NodeId};

/// Reads the next hello from a connection, skipping keepalives.
fn read_hello(conn: &mut TcpStream) -> PeerHello {
    loop {
        let mut header_bytes = [0; 64];
        conn.read_exact(&mut header_bytes).unwrap();
        let header = FrameHeader::decode(&header_bytes).unwrap().unwrap();
        let mut rest = vec![0; header.frame_bytes() - header_bytes.len()];
        conn.read_exact(&mut rest).unwrap();
        match header.kind {
            FrameKind::Hello => {
                return PeerHello::decode(&header, &rest[..header.meta_len as usize]).unwrap();
            }
            FrameKind::Keepalive => {}
            kind => panic!("expected a hello or a keepalive, got {kind:?}"),
        }
    }
}

/// Regression: an impostor took the place of an initial member that was not up yet. The cluster was bootstrapped with
/// the impostor, and rejected the real member forever.
#[test]
fn bootstrap_ignores_impostor_of_initial_member() {
    // Three nodes with one address each. Only node 1 is started for now.
    let mut nodes = Nodes::new(&[1; 3], |_| {});
    let addresses = [1, 2].map(|id| nodes.addresses(id)[0].socket().unwrap());
    nodes.open(1);

    // The impostor learns the cluster's fixed settings from the hello that node 1 sends to node 2's address.
    let captured_hello = {
        let listener = TcpListener::bind(addresses[1]).unwrap();
        read_hello(&mut listener.accept().unwrap().0).hello
    };
    let mut impostors = Vec::new();
    // Pose as both missing members.
    for node in [2, 3] {
        let mut conn = TcpStream::connect(addresses[0]).unwrap();
        conn.set_read_timeout(Some(LONG_TIMEOUT)).unwrap();
        let hello = Hello {
            node: NodeId(node),
            incarnation: Incarnation(666),
            process_nonce: 666,
            ..captured_hello.clone()
        };
        // The first hello is addressed to no particular process (0). The second completes the handshake by echoing the
        // nonce from node 1's response.
        conn.write_all(&encode_hello_to(0, hello.clone())).unwrap();
        let response = read_hello(&mut conn);
        assert!(response.hello.bootstrapped.is_none());
        conn.write_all(&encode_hello_to(response.hello.process_nonce, hello)).unwrap();
        impostors.push(conn);
    }

    // The real members must still be able to form the cluster.
    (2..=3).for_each(|id| nodes.open(id));
    (1..=3).for_each(|id| nodes.wait_until_ready(id));
    drop(impostors);
    nodes.close();
}
