//! The bootstrap of a cluster over loopback, and the nodes that take part in it.

use crate::common::strangers::said_to;
use crate::nodes::{LONG, Nodes};
use std::io::{Read, Write};
use std::net::{TcpListener, TcpStream};
use tidelog::internal::bootstrap::Hello;
use tidelog_net::internal::wire::{FrameHeader, FrameKind, PeerHello};
use tidelog_types::{Incarnation, NodeId};

/// The next hello on a connection.
fn hear(conn: &mut TcpStream) -> PeerHello {
    loop {
        let mut head = [0; 64];
        conn.read_exact(&mut head).unwrap();
        let header = FrameHeader::decode(&head).unwrap().unwrap();
        let mut rest = vec![0; header.frame_bytes() - head.len()];
        conn.read_exact(&mut rest).unwrap();
        match header.kind {
            FrameKind::Hello => {
                return PeerHello::decode(&header, &rest[..header.meta_len as usize]).unwrap();
            }
            FrameKind::Keepalive => {}
            kind => panic!("{kind:?}"),
        }
    }
}

/// Regression: a stranger took the place of an initial member that was not up yet. The cluster was bootstrapped with
/// the stranger, and refused the real member for ever.
#[test]
fn a_stranger_that_says_a_founders_id_is_not_formed_with() {
    let mut nodes = Nodes::new(&[1; 3], |_| {});
    let addresses = [1, 2].map(|id| nodes.addresses(id)[0].socket().unwrap());
    nodes.open(1);

    // The stranger learns the cluster's fixed settings from the hello that node 1 sends to node 2's address.
    let known = {
        let listener = TcpListener::bind(addresses[1]).unwrap();
        hear(&mut listener.accept().unwrap().0).hello
    };
    let mut strangers = Vec::new();
    for node in [2, 3] {
        let mut conn = TcpStream::connect(addresses[0]).unwrap();
        conn.set_read_timeout(Some(LONG)).unwrap();
        let hello =
            Hello { node: NodeId(node), incarnation: Incarnation(666), process: 666, ..known.clone() };
        conn.write_all(&said_to(0, hello.clone())).unwrap();
        let heard = hear(&mut conn);
        assert!(heard.hello.bootstrapped.is_none());
        conn.write_all(&said_to(heard.hello.process, hello)).unwrap();
        strangers.push(conn);
    }

    (2..=3).for_each(|id| nodes.open(id));
    (1..=3).for_each(|id| nodes.wait(id));
    drop(strangers);
    nodes.close();
}
