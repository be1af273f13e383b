//! TCP self-connection, which can happen when connecting to an unused local port in the ephemeral range.
//!
//! The kernel assigns every second port of that range to outgoing sockets in sequence, and so eventually assigns the
//! destination port itself. The socket then connects to itself. A node that connects to the port of a stopped peer on
//! the same host would thus occupy that port.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use tidelog_io::{BackEnd, Foreground, Io, IoErrorKind, IoOptions, Op, open_back_end};

/// The ephemeral port range.
fn ephemeral_port_range() -> (u16, u16) {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")
        .expect("the port range is readable");
    let mut ports = text.split_whitespace().map(|port| port.parse().expect("a port"));
    (ports.next().expect("the first"), ports.next().expect("the last"))
}

/// An unused port among those of the range that the kernel tries first.
fn unused_ephemeral_address() -> SocketAddr {
    let (first, last) = ephemeral_port_range();
    let tried_first = (first..last).step_by(2).skip(1000);
    let addresses = tried_first.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let mut free = addresses.filter(|address| TcpListener::bind(address).is_ok());
    free.next().expect("a port that is free")
}

/// Whether the kernel lists a socket that is connected to itself at this address. Trying to listen there would prove
/// nothing, because any other outgoing connection on the host may have taken the port in the meantime.
fn has_self_connection(address: SocketAddr) -> bool {
    let endpoint = format!("{:08X}:{:04X}", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()), address.port());
    std::fs::read_to_string("/proc/net/tcp")
        .expect("the socket table is readable")
        .contains(&format!("{endpoint} {endpoint}"))
}

fn check_self_connection_is_rejected(kind: BackEnd) {
    let address = unused_ephemeral_address();
    let mut io = open_back_end(kind, &IoOptions::small()).expect("it opens");
    let (first, last) = ephemeral_port_range();
    let mut self_connections = 0;
    for _ in 0..16 * u32::from(last - first) {
        let io: &mut dyn Io = io.as_mut();
        let error =
            Foreground::new(io).run(Op::Connect { address: address.into() }).expect_err("nobody listens");
        assert_eq!(error.kind, IoErrorKind::ConnectionRefused, "{error}");
        if error.message.contains("itself") {
            self_connections += 1;
            assert!(
                !has_self_connection(address),
                "the socket still holds the port, so nobody can listen there"
            );
            break;
        }
    }
    assert_eq!(self_connections, 1, "no self-connection occurred, so the test proves nothing on this kernel");
}

/// The backends run one after the other, because each would otherwise connect to the other's listener.
#[test]
fn self_connection_is_rejected_and_frees_port() {
    check_self_connection_is_rejected(BackEnd::Uring);
    check_self_connection_is_rejected(BackEnd::Blocking);
}
