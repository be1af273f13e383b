//! Conformance checks of sockets, in which a backend connects to itself.

use super::{Check, Harness, pattern_byte};
use bytes::Bytes;
use core::time::Duration;
use tidelog_io::{IoErrorKind, Op, Output, RecvBuffer, Wait};
use tidelog_types::Address;
use tidelog_types::limits::PAGE_BYTES;

pub(super) const CHECKS: &[Check] = &[
    ("sockets: echo", echo),
    ("sockets: a large vectored send to a slow reader", large_vectored_send),
    ("sockets: received bytes are appended to a partly filled buffer", receive_appends_to_buffer),
    ("sockets: the peer's close reads as 0 bytes", peer_close),
    ("sockets: the peer's close is seen without a receive", close_seen_without_receive),
    ("sockets: close cancels a pending receive", close_cancels_receive),
    ("sockets: close cancels a pending accept", close_cancels_accept),
    ("sockets: sending to a closed peer fails", send_to_closed_peer),
    ("sockets: a quiet send does not end a wait", quiet_send),
    ("sockets: a quiet send that stalls loses no bytes, and its completion ends a wait", stalled_quiet_send),
    ("sockets: a quiet send that fails ends a wait", failed_quiet_send),
    ("sockets: connection refused without a listener", connection_refused),
    ("sockets: a host name", host_name),
    ("sockets: an address in use", address_in_use),
    ("sockets: misuse is an error", socket_misuse),
    ("sockets: several connections at once", several_connections),
];

fn echo(h: &mut Harness) {
    let (listener, address) = h.listen();
    ensure!(h, address.port() != 0, "listen returns the bound port");
    let (client, server) = h.connect(listener, address);
    for round in 0..3u8 {
        let message = Bytes::from(vec![round; 11]);
        h.run_ok(Op::Send { conn: client, data: vec![message.clone()].into() });
        ensure!(h, h.receive_exactly(server, 11) == message, "the request arrives");
        h.run_ok(Op::Send { conn: server, data: vec![message.slice(..5), message.slice(5..)].into() });
        ensure!(h, h.receive_exactly(client, 11) == message, "the reply arrives");
    }
    h.close_all(listener, &[client, server]);
}

fn large_vectored_send(h: &mut Harness) {
    const BUFFERS: usize = 2000;
    const BUFFER_BYTES: usize = 4100;
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    let payload: Bytes =
        (0..BUFFERS * BUFFER_BYTES).map(|offset| pattern_byte(77, offset)).collect::<Vec<u8>>().into();
    let data = (0..BUFFERS).map(|i| payload.slice(i * BUFFER_BYTES..(i + 1) * BUFFER_BYTES)).collect();
    let send = h.submit(Op::Send { conn: client, data });
    h.poll(Wait::No);
    let received = h.receive_exactly(server, BUFFERS * BUFFER_BYTES);
    ensure!(h, received == payload, "every byte arrives, in order");
    h.wait_ok(send);
    h.run_ok(Op::Send { conn: client, data: vec![Bytes::from_static(b"behind")].into() });
    ensure!(h, h.receive_exactly(server, 6) == b"behind", "the next send follows directly");
    h.close_all(listener, &[client, server]);
}

fn receive_appends_to_buffer(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    // A `RecvBuffer` fills its aligned buffer first, and then appends up to `room` bytes to `bytes`. Here the aligned
    // buffer holds "a" and `bytes` holds "x". Each has room for two more bytes, so the fifth byte sent does not fit.
    let mut aligned = h.setup.io.buffers().take(PAGE_BYTES);
    aligned.truncate(3);
    aligned[0] = b'a';
    let mut buffer = RecvBuffer { aligned: Some((aligned, 1)), room: 2, ..RecvBuffer::new(64) };
    buffer.bytes.extend_from_slice(b"x");
    h.run_ok(Op::Send { conn: client, data: vec![Bytes::from_static(b"bcyz!")].into() });
    while buffer.free() > 0 {
        buffer = match h.run_ok(Op::Recv { conn: server, buffer }) {
            Output::Received { buffer, bytes: 1.. } => buffer,
            other => h.fail(format!("receive returned {other:?}")),
        };
    }
    let aligned_bytes = buffer.aligned.as_ref().map(|(aligned, filled)| &aligned[..*filled]);
    ensure!(
        h,
        aligned_bytes == Some(b"abc") && buffer.bytes == "xyz",
        "received bytes follow the existing bytes, in both buffers"
    );
    ensure!(h, h.receive(server, 16) == b"!", "bytes that did not fit are left for the next receive");
    h.close_all(listener, &[client, server]);
}

fn peer_close(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    h.run_ok(Op::Send { conn: client, data: vec![Bytes::from_static(b"last")].into() });
    h.run_ok(Op::Close { conn: client });
    ensure!(h, h.receive_exactly(server, 4) == b"last", "data sent before the close arrives");
    ensure!(h, h.receive(server, 16).is_empty(), "the end of the stream follows");
    h.close_all(listener, &[server]);
}

fn close_seen_without_receive(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    h.run_ok(Op::Send { conn: client, data: vec![Bytes::from_static(b"unread")].into() });
    ensure!(h, !h.setup.io.is_peer_closed(server), "the peer has not closed yet");
    h.run_ok(Op::Close { conn: client });
    let is_close_seen = (0..10_000).any(|_| {
        h.setup.io.is_peer_closed(server) || {
            let deadline = h.setup.io.clock().now.after(Duration::from_millis(1));
            h.poll(Wait::Until(deadline));
            false
        }
    });
    ensure!(h, is_close_seen, "the close is seen though bytes are unread");
    ensure!(h, h.receive_exactly(server, 6) == b"unread", "the unread bytes can still be received");
    h.run_ok(Op::Close { conn: server });
    ensure!(
        h,
        !h.setup.io.is_peer_closed(server),
        "a locally closed connection is not reported as closed by the peer"
    );
    h.run_ok(Op::CloseListener { listener });
}

fn close_cancels_receive(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    let buffer = RecvBuffer::new(PAGE_BYTES);
    let receive = h.submit(Op::Recv { conn: server, buffer });
    h.poll(Wait::No);
    let close = h.submit(Op::Close { conn: server });
    h.wait_ok(close);
    match h.wait(receive) {
        Err(e) if matches!(e.kind, IoErrorKind::Cancelled | IoErrorKind::Disconnected) => {}
        other => h.fail(format!("the receive returned {other:?}")),
    }
    h.run_err(Op::Send { conn: server, data: vec![Bytes::from_static(b"x")].into() });
    h.run_err(Op::Close { conn: server });
    ensure!(h, h.receive(client, 16).is_empty(), "the other end sees the close");
    h.run_ok(Op::Close { conn: client });
    // Submit the receive and the close together, without a poll in between.
    let (client, server) = h.connect(listener, address);
    let buffer = RecvBuffer::new(PAGE_BYTES);
    let receive = h.submit(Op::Recv { conn: server, buffer });
    let close = h.submit(Op::Close { conn: server });
    h.wait_ok(close);
    ensure!(h, h.wait(receive).is_err(), "a receive fails if the connection is closed before it starts");
    h.close_all(listener, &[client]);
}

fn close_cancels_accept(h: &mut Harness) {
    let (listener, _) = h.listen();
    let accept = h.submit(Op::Accept { listener });
    h.poll(Wait::No);
    let close = h.submit(Op::CloseListener { listener });
    h.wait_ok(close);
    match h.wait(accept) {
        Err(e) if matches!(e.kind, IoErrorKind::Cancelled | IoErrorKind::Disconnected) => {}
        other => h.fail(format!("the accept returned {other:?}")),
    }
    h.run_err(Op::Accept { listener });
    h.run_err(Op::CloseListener { listener });
}

fn send_to_closed_peer(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    h.run_ok(Op::Close { conn: server });
    ensure!(h, h.receive(client, 16).is_empty(), "the client sees the end of the stream");
    // The first sends may still succeed, but one soon fails.
    let mut error_kind = None;
    for _ in 0..1000 {
        let tag = h.submit(Op::Send { conn: client, data: vec![Bytes::from_static(&[7; 4096])].into() });
        if let Err(error) = h.wait(tag) {
            error_kind = Some(error.kind);
            break;
        }
    }
    ensure!(h, error_kind == Some(IoErrorKind::Disconnected), "sending fails as disconnected");
    h.close_all(listener, &[client]);
}

fn quiet_send(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    let send_op = || Op::SendQuietly { conn: client, data: vec![Bytes::from_static(b"word")].into() };
    let send = h.submit(send_op());
    let deadline = h.setup.io.clock().now.after(Duration::from_millis(20));
    ensure!(h, h.poll(Wait::Until(deadline)) == 1, "the poll that starts the send returns its completion");
    ensure!(h, h.setup.io.clock().now >= deadline, "the wait lasts until its deadline");
    h.wait_ok(send);
    let send = h.submit(send_op());
    ensure!(h, h.poll(Wait::No) == 1, "a poll that does not wait also returns the completion");
    h.wait_ok(send);
    ensure!(h, h.receive_exactly(server, 8) == b"wordword", "the bytes arrive");
    // The completion of the close must end the wait, although a quiet send precedes it.
    h.submit(send_op());
    let close = h.submit(Op::Close { conn: client });
    ensure!(h, wait_for_wake_up(h, close).is_ok(), "the close succeeds");
    h.close_all(listener, &[server]);
}

/// Waits for an operation whose completion must end the wait.
fn wait_for_wake_up(h: &mut Harness, tag: tidelog_io::IoTag) -> Result<Output, tidelog_io::IoError> {
    let deadline = h.setup.io.clock().now.after(super::OP_TIMEOUT);
    let result = h.wait(tag);
    ensure!(h, h.setup.io.clock().now < deadline, "the completion ends the wait");
    result
}

/// Sends quietly, with nobody receiving, until the connection's buffers are full and a send stalls. Draining the
/// connection must then complete that send, and deliver every byte exactly once.
fn stalled_quiet_send(h: &mut Harness) {
    const PAYLOAD_BYTES: usize = 50_001;
    let (listener, address) = h.listen();
    let payload: Bytes = (0..PAYLOAD_BYTES).map(|offset| pattern_byte(5, offset)).collect();
    for buffers in [vec![payload.clone()], vec![payload.slice(..9), payload.slice(9..)]] {
        let (client, server) = h.connect(listener, address);
        let mut send_count = 0;
        let stalled_send = loop {
            let send = h.submit(Op::SendQuietly { conn: client, data: buffers.clone().into() });
            send_count += 1;
            if h.poll(Wait::No) == 0 {
                break send;
            }
            h.wait_ok(send);
            ensure!(h, send_count < 10_000, "a connection holds a bounded number of bytes");
        };
        let mut received = Vec::new();
        while !h.completed.contains_key(&stalled_send) && received.len() < send_count * PAYLOAD_BYTES {
            received.extend(h.receive(server, 1 << 20));
        }
        ensure!(h, wait_for_wake_up(h, stalled_send).is_ok(), "the stalled send succeeds");
        h.run_ok(Op::Close { conn: client });
        received
            .extend(h.receive_exactly(server, (send_count * PAYLOAD_BYTES).saturating_sub(received.len())));
        ensure!(
            h,
            received == payload.repeat(send_count) && h.receive(server, 1).is_empty(),
            "every byte arrives once, in order"
        );
        h.run_ok(Op::Close { conn: server });
    }
    h.close_all(listener, &[]);
}

fn failed_quiet_send(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    h.run_ok(Op::Close { conn: server });
    let data = || vec![Bytes::from_static(&[7; 4096])].into();
    let is_broken = (0..1000).any(|_| {
        let send = h.submit(Op::Send { conn: client, data: data() });
        h.wait(send).is_err()
    });
    let send = h.submit(Op::SendQuietly { conn: client, data: data() });
    ensure!(h, is_broken && wait_for_wake_up(h, send).is_err(), "a quiet send on a broken connection fails");
    h.close_all(listener, &[client]);
}

fn connection_refused(h: &mut Harness) {
    let (listener, address) = h.listen();
    h.run_ok(Op::CloseListener { listener });
    h.expect_error(Op::Connect { address: address.into() }, IoErrorKind::ConnectionRefused);
}

fn host_name(h: &mut Harness) {
    let named_address: Address = "localhost:0".parse().expect("a name and a port");
    let Output::Listening { listener, address } = h.run_ok(Op::Listen { address: named_address.clone() })
    else {
        h.fail("listen returned no listener")
    };
    let address = named_address.with_port(address.port());
    // The name may have several addresses, and the listener is bound to only one of them. Every connection attempt must
    // still reach it.
    for _ in 0..2 {
        let accept = h.submit(Op::Accept { listener });
        let connect = h.submit(Op::Connect { address: address.clone() });
        for conn in [h.wait_connected(connect), h.wait_connected(accept)] {
            h.run_ok(Op::Close { conn });
        }
    }
    h.run_ok(Op::CloseListener { listener });
}

fn address_in_use(h: &mut Harness) {
    let (listener, address) = h.listen();
    h.expect_error(Op::Listen { address: address.into() }, IoErrorKind::AddressInUse);
    h.run_ok(Op::CloseListener { listener });
    // The address can be reused immediately.
    match h.run_ok(Op::Listen { address: address.into() }) {
        Output::Listening { listener, .. } => h.run_ok(Op::CloseListener { listener }),
        other => h.fail(format!("listen returned {other:?}")),
    };
}

fn socket_misuse(h: &mut Harness) {
    let (listener, address) = h.listen();
    let (client, server) = h.connect(listener, address);
    // The buffer has no room for received bytes.
    h.expect_error(Op::Recv { conn: server, buffer: RecvBuffer::new(0) }, IoErrorKind::Other);
    // The aligned buffer claims to hold more bytes than its length.
    let aligned = Some((h.setup.io.buffers().take(PAGE_BYTES), PAGE_BYTES + 1));
    let buffer = RecvBuffer { aligned, room: 1, ..RecvBuffer::new(0) };
    h.expect_error(Op::Recv { conn: server, buffer }, IoErrorKind::Other);
    // A connection allows only one receive in flight.
    let buffer = RecvBuffer::new(PAGE_BYTES);
    let first_receive = h.submit(Op::Recv { conn: server, buffer });
    let buffer = RecvBuffer::new(PAGE_BYTES);
    h.expect_error(Op::Recv { conn: server, buffer }, IoErrorKind::Other);
    h.run_ok(Op::Send { conn: client, data: vec![Bytes::from_static(b"still fine")].into() });
    match h.wait_ok(first_receive) {
        Output::Received { bytes, .. } => ensure!(h, bytes > 0, "the first receive is not disturbed"),
        other => h.fail(format!("receive returned {other:?}")),
    }
    h.close_all(listener, &[client, server]);
}

fn several_connections(h: &mut Harness) {
    let (listener, address) = h.listen();
    let mut connections = Vec::new();
    for _ in 0..8 {
        connections.push(h.connect(listener, address));
    }
    let mut tags = Vec::new();
    for (i, (client, server)) in connections.iter().enumerate() {
        let message = Bytes::from(vec![i as u8; 100]);
        tags.push(h.submit(Op::Send { conn: *client, data: vec![message.clone()].into() }));
        tags.push(h.submit(Op::Send { conn: *server, data: vec![message].into() }));
    }
    for (i, (client, server)) in connections.iter().enumerate() {
        ensure!(
            h,
            h.receive_exactly(*server, 100) == vec![i as u8; 100],
            "no connection gets another's bytes"
        );
        ensure!(
            h,
            h.receive_exactly(*client, 100) == vec![i as u8; 100],
            "no connection gets another's bytes in the reverse direction"
        );
    }
    for tag in tags {
        h.wait_ok(tag);
    }
    for (client, server) in connections {
        h.run_ok(Op::Close { conn: server });
        h.run_ok(Op::Close { conn: client });
    }
    h.run_ok(Op::CloseListener { listener });
}
