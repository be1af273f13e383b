//! TCP self-connection, which can happen when connecting to an unused local port in the ephemeral range.
//!
//! The kernel assigns every second port of that range to outgoing sockets in sequence, and so eventually assigns the
//! destination port itself. The socket then connects to itself. A node that connects to the port of a stopped peer on
//! the same host would thus occupy that port.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use tidelog_io::{BackEnd, Foreground, Io, IoErrorKind, IoOptions, Op, open_back_end};

/// The first and the last port of the ephemeral port range.
fn ephemeral_port_range() -> (u16, u16) {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range")
        .expect("the port range is readable");
    let mut ports = text.split_whitespace().map(|port| port.parse().expect("the port is a number"));
    (ports.next().expect("the range has a first port"), ports.next().expect("the range has a last port"))
}

/// An unused local address whose port the kernel will assign to an outgoing socket. The kernel prefers every second
/// port of the range, so the port is one of those.
fn unused_ephemeral_address() -> SocketAddr {
    let (first, last) = ephemeral_port_range();
    let preferred_ports = (first..last).step_by(2).skip(1000);
    let addresses = preferred_ports.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let mut free_addresses = addresses.filter(|address| TcpListener::bind(address).is_ok());
    free_addresses.next().expect("some port is free")
}

/// Whether the kernel lists a socket that is connected to itself at this address. Trying to listen there would prove
/// nothing, because any other outgoing connection on the host may have taken the port in the meantime.
fn has_self_connection(address: SocketAddr) -> bool {
    let endpoint = format!("{:08X}:{:04X}", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()), address.port());
    std::fs::read_to_string("/proc/net/tcp")
        .expect("the socket table is readable")
        .contains(&format!("{endpoint} {endpoint}"))
}

/// Connects to an unused port until the socket connects to itself. The backend must report that as a refused
/// connection, and close the socket.
fn check_self_connection_is_rejected(kind: BackEnd) {
    let address = unused_ephemeral_address();
    let mut io = open_back_end(kind, &IoOptions::small()).expect("the backend opens");
    let (first, last) = ephemeral_port_range();
    let mut self_connections = 0;
    // One pass through the range should reach the port. Allow 16, because other sockets may take it first.
    for _ in 0..16 * u32::from(last - first) {
        let io: &mut dyn Io = io.as_mut();
        let error = Foreground::new(io)
            .run(Op::Connect { address: address.into() })
            .expect_err("nothing listens on the port");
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

/// The backends run one after the other because both choose the same port. Otherwise one backend could connect to the
/// listener with which the other checks that the port is free.
#[test]
fn self_connection_is_rejected_and_frees_port() {
    check_self_connection_is_rejected(BackEnd::Uring);
    check_self_connection_is_rejected(BackEnd::Blocking);
}
