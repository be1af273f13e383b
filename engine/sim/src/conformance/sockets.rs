//! Checks of sockets: a back-end connects to itself.

use super::{Bench, Check, pattern};
use bytes::Bytes;
use core::time::Duration;
use tidelog_io::{IoErrorKind, Op, Output, RecvBuffer, Wait};
use tidelog_types::Address;
use tidelog_types::limits::PAGE_BYTES;

pub(super) const CHECKS: &[Check] = &[
    ("sockets: echo", echo),
    ("sockets: a large gathered send to a slow reader", large_gathered_send),
    ("sockets: received bytes go behind those in use", receive_behind_filled),
    ("sockets: the peer's close reads as 0 bytes", peer_close),
    ("sockets: the peer's close is seen without a receive", close_seen_without_receive),
    ("sockets: close ends a pending receive", close_ends_receive),
    ("sockets: close ends a pending accept", close_ends_accept),
    ("sockets: sending to a closed peer fails", send_to_closed_peer),
    ("sockets: a quiet send ends no wait", quiet_send),
    ("sockets: a quiet send that stalls loses no byte, and its end ends a wait", stalled_quiet_send),
    ("sockets: a quiet send that fails ends a wait", failed_quiet_send),
    ("sockets: nobody listens", refused),
    ("sockets: a host name", host_name),
    ("sockets: an address in use", address_in_use),
    ("sockets: misuse is an error", socket_misuse),
    ("sockets: several connections at once", several_connections),
];

fn echo(b: &mut Bench) {
    let (listener, address) = b.listen();
    demand!(b, address.port() != 0, "listening tells the port");
    let (near, far) = b.connect(listener, address);
    for round in 0..3u8 {
        let word = Bytes::from(vec![round; 11]);
        b.ok(Op::Send { conn: near, data: vec![word.clone()].into() });
        demand!(b, b.receive_exactly(far, 11) == word, "there");
        b.ok(Op::Send { conn: far, data: vec![word.slice(..5), word.slice(5..)].into() });
        demand!(b, b.receive_exactly(near, 11) == word, "and back");
    }
    b.hang_up(listener, &[near, far]);
}

fn large_gathered_send(b: &mut Bench) {
    const PIECES: usize = 2000;
    const PIECE: usize = 4100;
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    let all: Bytes = (0..PIECES * PIECE).map(|at| pattern(77, at)).collect::<Vec<u8>>().into();
    let data = (0..PIECES).map(|i| all.slice(i * PIECE..(i + 1) * PIECE)).collect();
    let send = b.submit(Op::Send { conn: near, data });
    b.poll(Wait::No);
    let got = b.receive_exactly(far, PIECES * PIECE);
    demand!(b, got == all, "every byte, in order");
    b.wait_ok(send);
    b.ok(Op::Send { conn: near, data: vec![Bytes::from_static(b"behind")].into() });
    demand!(b, b.receive_exactly(far, 6) == b"behind", "nothing was left in between");
    b.hang_up(listener, &[near, far]);
}

fn receive_behind_filled(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    let mut aligned = b.setup.io.buffers().take(PAGE_BYTES);
    aligned.truncate(3);
    aligned[0] = b'a';
    let mut buffer = RecvBuffer { aligned: Some((aligned, 1)), room: 2, ..RecvBuffer::new(64) };
    buffer.bytes.extend_from_slice(b"x");
    b.ok(Op::Send { conn: near, data: vec![Bytes::from_static(b"bcyz!")].into() });
    while buffer.free() > 0 {
        buffer = match b.ok(Op::Recv { conn: far, buffer }) {
            Output::Received { buffer, bytes: 1.. } => buffer,
            other => b.fail(format!("receive gave {other:?}")),
        };
    }
    let first = buffer.aligned.as_ref().map(|(aligned, filled)| &aligned[..*filled]);
    demand!(b, first == Some(b"abc") && buffer.bytes == "xyz", "behind what was there, in both buffers");
    demand!(b, b.receive(far, 16) == b"!", "no more than there was room for");
    b.hang_up(listener, &[near, far]);
}

fn peer_close(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    b.ok(Op::Send { conn: near, data: vec![Bytes::from_static(b"last")].into() });
    b.ok(Op::Close { conn: near });
    demand!(b, b.receive_exactly(far, 4) == b"last", "what was sent before the close arrives");
    demand!(b, b.receive(far, 16).is_empty(), "then the end");
    b.hang_up(listener, &[far]);
}

fn close_seen_without_receive(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    b.ok(Op::Send { conn: near, data: vec![Bytes::from_static(b"unread")].into() });
    demand!(b, !b.setup.io.is_abandoned(far), "nobody has gone");
    b.ok(Op::Close { conn: near });
    let seen = (0..10_000).any(|_| {
        b.setup.io.is_abandoned(far) || {
            let until = b.setup.io.clock().now.after(Duration::from_millis(1));
            b.poll(Wait::Until(until));
            false
        }
    });
    demand!(b, seen, "the close is seen though bytes are unread");
    demand!(b, b.receive_exactly(far, 6) == b"unread", "they are still there");
    b.ok(Op::Close { conn: far });
    demand!(b, !b.setup.io.is_abandoned(far), "it is not open any more");
    b.ok(Op::CloseListener { listener });
}

fn close_ends_receive(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    let buffer = RecvBuffer::new(PAGE_BYTES);
    let receive = b.submit(Op::Recv { conn: far, buffer });
    b.poll(Wait::No);
    let close = b.submit(Op::Close { conn: far });
    b.wait_ok(close);
    match b.wait(receive) {
        Err(e) if matches!(e.kind, IoErrorKind::Cancelled | IoErrorKind::Disconnected) => {}
        other => b.fail(format!("the receive gave {other:?}")),
    }
    b.error(Op::Send { conn: far, data: vec![Bytes::from_static(b"x")].into() });
    b.error(Op::Close { conn: far });
    demand!(b, b.receive(near, 16).is_empty(), "the other end sees the close");
    b.ok(Op::Close { conn: near });
    // both in one go, never polled in between
    let (near, far) = b.connect(listener, address);
    let buffer = RecvBuffer::new(PAGE_BYTES);
    let receive = b.submit(Op::Recv { conn: far, buffer });
    let close = b.submit(Op::Close { conn: far });
    b.wait_ok(close);
    demand!(b, b.wait(receive).is_err(), "closed before it began");
    b.hang_up(listener, &[near]);
}

fn close_ends_accept(b: &mut Bench) {
    let (listener, _) = b.listen();
    let accept = b.submit(Op::Accept { listener });
    b.poll(Wait::No);
    let close = b.submit(Op::CloseListener { listener });
    b.wait_ok(close);
    match b.wait(accept) {
        Err(e) if matches!(e.kind, IoErrorKind::Cancelled | IoErrorKind::Disconnected) => {}
        other => b.fail(format!("the accept gave {other:?}")),
    }
    b.error(Op::Accept { listener });
    b.error(Op::CloseListener { listener });
}

fn send_to_closed_peer(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    b.ok(Op::Close { conn: far });
    demand!(b, b.receive(near, 16).is_empty(), "closed");
    // The first sends may still succeed, but one soon fails.
    let mut failed = None;
    for _ in 0..1000 {
        let tag = b.submit(Op::Send { conn: near, data: vec![Bytes::from_static(&[7; 4096])].into() });
        if let Err(error) = b.wait(tag) {
            failed = Some(error.kind);
            break;
        }
    }
    demand!(b, failed == Some(IoErrorKind::Disconnected), "sending fails as disconnected");
    b.hang_up(listener, &[near]);
}

fn quiet_send(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    let word = || Op::SendQuietly { conn: near, data: vec![Bytes::from_static(b"word")].into() };
    let (send, until) = (b.submit(word()), b.setup.io.clock().now.after(Duration::from_millis(20)));
    demand!(b, b.poll(Wait::Until(until)) == 1, "the poll that starts it returns it");
    demand!(b, b.setup.io.clock().now >= until, "the wait lasts until its deadline");
    b.wait_ok(send);
    let send = b.submit(word());
    demand!(b, b.poll(Wait::No) == 1, "a poll that does not wait returns it too");
    b.wait_ok(send);
    demand!(b, b.receive_exactly(far, 8) == b"wordword", "the bytes arrive");
    // The close does not wait for a poll to end.
    b.submit(word());
    let close = b.submit(Op::Close { conn: near });
    demand!(b, wait_for_wake_up(b, close).is_ok(), "it is closed");
    b.hang_up(listener, &[far]);
}

/// Waits for an operation whose completion must end the wait.
fn wait_for_wake_up(b: &mut Bench, tag: tidelog_io::IoTag) -> Result<Output, tidelog_io::IoError> {
    let until = b.setup.io.clock().now.after(super::PATIENCE);
    let result = b.wait(tag);
    demand!(b, b.setup.io.clock().now < until, "the completion ends the wait");
    result
}

fn stalled_quiet_send(b: &mut Bench) {
    const BYTES: usize = 50_001;
    let (listener, address) = b.listen();
    let all: Bytes = (0..BYTES).map(|at| pattern(5, at)).collect();
    for pieces in [vec![all.clone()], vec![all.slice(..9), all.slice(9..)]] {
        let (near, far) = b.connect(listener, address);
        let mut sends = 0;
        let stalled = loop {
            let send = b.submit(Op::SendQuietly { conn: near, data: pieces.clone().into() });
            sends += 1;
            if b.poll(Wait::No) == 0 {
                break send;
            }
            b.wait_ok(send);
            demand!(b, sends < 10_000, "a connection holds a bounded number of bytes");
        };
        let mut got = Vec::new();
        while !b.done.contains_key(&stalled) && got.len() < sends * BYTES {
            got.extend(b.receive(far, 1 << 20));
        }
        demand!(b, wait_for_wake_up(b, stalled).is_ok(), "it succeeds");
        b.ok(Op::Close { conn: near });
        got.extend(b.receive_exactly(far, (sends * BYTES).saturating_sub(got.len())));
        demand!(b, got == all.repeat(sends) && b.receive(far, 1).is_empty(), "every byte once, in order");
        b.ok(Op::Close { conn: far });
    }
    b.hang_up(listener, &[]);
}

fn failed_quiet_send(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    b.ok(Op::Close { conn: far });
    let data = || vec![Bytes::from_static(&[7; 4096])].into();
    let is_broken = (0..1000).any(|_| {
        let send = b.submit(Op::Send { conn: near, data: data() });
        b.wait(send).is_err()
    });
    let send = b.submit(Op::SendQuietly { conn: near, data: data() });
    demand!(b, is_broken && wait_for_wake_up(b, send).is_err(), "it fails");
    b.hang_up(listener, &[near]);
}

fn refused(b: &mut Bench) {
    let (listener, address) = b.listen();
    b.ok(Op::CloseListener { listener });
    b.error_of_kind(Op::Connect { address: address.into() }, IoErrorKind::Refused);
}

fn host_name(b: &mut Bench) {
    let named: Address = "localhost:0".parse().expect("a name and a port");
    let Output::Listening { listener, address } = b.ok(Op::Listen { address: named.clone() }) else {
        b.fail("listen gave no listener")
    };
    let address = named.with_port(address.port());
    // The name may have several addresses, and the listener has one of them.
    for _ in 0..2 {
        let (accept, connect) =
            (b.submit(Op::Accept { listener }), b.submit(Op::Connect { address: address.clone() }));
        for conn in [b.connected(connect), b.connected(accept)] {
            b.ok(Op::Close { conn });
        }
    }
    b.ok(Op::CloseListener { listener });
}

fn address_in_use(b: &mut Bench) {
    let (listener, address) = b.listen();
    b.error_of_kind(Op::Listen { address: address.into() }, IoErrorKind::AddressInUse);
    b.ok(Op::CloseListener { listener });
    // the address is free again at once
    match b.ok(Op::Listen { address: address.into() }) {
        Output::Listening { listener, .. } => b.ok(Op::CloseListener { listener }),
        other => b.fail(format!("listen gave {other:?}")),
    };
}

fn socket_misuse(b: &mut Bench) {
    let (listener, address) = b.listen();
    let (near, far) = b.connect(listener, address);
    // no room to receive into
    b.error_of_kind(Op::Recv { conn: far, buffer: RecvBuffer::new(0) }, IoErrorKind::Other);
    let aligned = Some((b.setup.io.buffers().take(PAGE_BYTES), PAGE_BYTES + 1));
    let buffer = RecvBuffer { aligned, room: 1, ..RecvBuffer::new(0) };
    b.error_of_kind(Op::Recv { conn: far, buffer }, IoErrorKind::Other);
    // two receives on one connection
    let buffer = RecvBuffer::new(PAGE_BYTES);
    let first = b.submit(Op::Recv { conn: far, buffer });
    let buffer = RecvBuffer::new(PAGE_BYTES);
    b.error_of_kind(Op::Recv { conn: far, buffer }, IoErrorKind::Other);
    b.ok(Op::Send { conn: near, data: vec![Bytes::from_static(b"still fine")].into() });
    match b.wait_ok(first) {
        Output::Received { bytes, .. } => demand!(b, bytes > 0, "the first receive is not disturbed"),
        other => b.fail(format!("receive gave {other:?}")),
    }
    b.hang_up(listener, &[near, far]);
}

fn several_connections(b: &mut Bench) {
    let (listener, address) = b.listen();
    let mut ends = Vec::new();
    for _ in 0..8 {
        ends.push(b.connect(listener, address));
    }
    let mut tags = Vec::new();
    for (i, (near, far)) in ends.iter().enumerate() {
        let word = Bytes::from(vec![i as u8; 100]);
        tags.push(b.submit(Op::Send { conn: *near, data: vec![word.clone()].into() }));
        tags.push(b.submit(Op::Send { conn: *far, data: vec![word].into() }));
    }
    for (i, (near, far)) in ends.iter().enumerate() {
        demand!(b, b.receive_exactly(*far, 100) == vec![i as u8; 100], "no connection gets another's bytes");
        demand!(b, b.receive_exactly(*near, 100) == vec![i as u8; 100], "in either direction");
    }
    for tag in tags {
        b.wait_ok(tag);
    }
    for (near, far) in ends {
        b.ok(Op::Close { conn: far });
        b.ok(Op::Close { conn: near });
    }
    b.ok(Op::CloseListener { listener });
}
