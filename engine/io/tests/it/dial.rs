//! TCP self-connection: dialling an unused local port within the ephemeral range.
//!
//! The kernel gives dialling sockets every second port of that range in turn, and eventually the dialled port itself.
//! The socket then connects to itself. A node that dials a neighbour's port would thus occupy it.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use tidelog_io::{BackEnd, Foreground, Io, IoErrorKind, IoOptions, Op, open_back_end};

/// The ephemeral port range.
fn range() -> (u16, u16) {
    let text = std::fs::read_to_string("/proc/sys/net/ipv4/ip_local_port_range").expect("the kernel tells");
    let mut ports = text.split_whitespace().map(|port| port.parse().expect("a port"));
    (ports.next().expect("the first"), ports.next().expect("the last"))
}

/// An unused port among those of the range that the kernel tries first.
fn quiet_address() -> SocketAddr {
    let (first, last) = range();
    let tried_first = (first..last).step_by(2).skip(1000);
    let addresses = tried_first.map(|port| SocketAddr::from((Ipv4Addr::LOCALHOST, port)));
    let mut free = addresses.filter(|address| TcpListener::bind(address).is_ok());
    free.next().expect("a port that is free")
}

/// Whether the kernel lists a socket that is connected to itself at this address. An attempt to listen there
/// would not tell: any other outgoing connection of the host may have taken the port meanwhile.
fn lingers(address: SocketAddr) -> bool {
    let end = format!("{:08X}:{:04X}", u32::from_ne_bytes(Ipv4Addr::LOCALHOST.octets()), address.port());
    std::fs::read_to_string("/proc/net/tcp").expect("the kernel tells").contains(&format!("{end} {end}"))
}

fn never_meets_itself(kind: BackEnd) {
    let address = quiet_address();
    let mut io = open_back_end(kind, &IoOptions::small()).expect("it opens");
    let (first, last) = range();
    let mut met = 0;
    for _ in 0..16 * u32::from(last - first) {
        let io: &mut dyn Io = io.as_mut();
        let error =
            Foreground::new(io).run(Op::Connect { address: address.into() }).expect_err("nobody listens");
        assert_eq!(error.kind, IoErrorKind::Refused, "{error}");
        if error.message.contains("itself") {
            met += 1;
            assert!(!lingers(address), "the socket still holds the port, so nobody can listen there");
            break;
        }
    }
    assert_eq!(met, 1, "no socket met itself: this proves nothing on this kernel");
}

/// The back-ends run in sequence, because each would find the other's listener.
#[test]
fn a_dialling_socket_never_meets_itself() {
    never_meets_itself(BackEnd::Uring);
    never_meets_itself(BackEnd::Blocking);
}
