//! The listening socket of a shard, and the accepted connections that have not identified themselves yet.
//!
//! Peers and clients use the same port. The listener distinguishes them by the hello in the first frame, and then hands
//! the connection to the peer network or the client server. If the first bytes start a TLS handshake, the handshake
//! completes before that frame is read. The listener does not check whether a hello is acceptable. It bounds the number
//! of unidentified connections, their buffered bytes and their age.

use crate::connections::{Connection, ConnectionRole, Connections, NetContext};
use crate::handshakes::{HandshakeStep, Handshakes};
use crate::options::Limits;
use crate::wire::{self, FrameKind, PeerHello, RejectionCode, WireError};
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use tidelog_connection::{Inbound, NODE_PROTOCOL, NetOp, SlabKey, io_tag, is_tls_handshake};
use tidelog_io::{Foreground, Io, IoError, IoErrorKind, ListenerId, Op, Output};
use tidelog_node::EngineError;
use tidelog_node::internal::transport::QueueLevel;
use tidelog_types::{Address, Monotonic};

/// The maximum number of attempts to listen on an address that is in use, and the interval between attempts.
const LISTEN_ATTEMPTS_MAX: u32 = 60;
const LISTEN_RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The first frame of an accepted connection.
#[derive(Debug)]
pub(crate) enum FirstFrame {
    Peer(Box<PeerHello>),
    /// A client's hello, with the name of the cluster that it expects. An empty name accepts any cluster.
    Client(String),
}

/// The owner of the listening socket and of unidentified connections.
#[derive(Debug)]
pub(crate) struct Listener {
    socket: Option<ListenerId>,
    /// Whether an accept is in flight.
    accepting: bool,
    /// The unidentified connections of each remote host, oldest first. `unidentified_count` is their total number.
    by_host: BTreeMap<IpAddr, VecDeque<SlabKey>>,
    unidentified_count: usize,
    unidentified_max: usize,
    first_frame_timeout: Duration,
    pub(crate) handshakes: Handshakes,
}

impl Listener {
    pub(crate) fn new(limits: &Limits) -> Listener {
        Listener {
            socket: None,
            accepting: false,
            by_host: BTreeMap::new(),
            unidentified_count: 0,
            unidentified_max: limits.unidentified_connections_max,
            first_frame_timeout: limits.first_frame_timeout,
            handshakes: Handshakes::default(),
        }
    }

    /// Begins to accept connections on a listening socket.
    pub(crate) fn start(&mut self, io: &mut dyn Io, socket: ListenerId) {
        self.socket = Some(socket);
        self.accept(io);
    }

    pub(crate) fn queue_level(&self) -> QueueLevel {
        QueueLevel::new("unidentified_connections", self.unidentified_count, self.unidentified_max)
    }

    /// Submits an accept, unless one is already in flight.
    pub(crate) fn accept(&mut self, io: &mut dyn Io) {
        if let Some(listener) = self.socket
            && !std::mem::replace(&mut self.accepting, true)
        {
            io.submit(io_tag(NetOp::Accept, SlabKey(0)), Op::Accept { listener });
        }
    }

    /// Handles a completed accept.
    pub(crate) fn on_accept(&mut self, cx: &mut NetContext<'_>, result: Result<Output, IoError>) {
        self.accepting = false;
        match result {
            Ok(Output::Connected { conn, peer }) => {
                if self.unidentified_count >= self.unidentified_max {
                    self.evict_oldest(cx);
                }
                let key = cx.connections.open(cx.io, conn, peer, ConnectionRole::Unidentified);
                self.by_host.entry(peer.ip()).or_default().push_back(key);
                self.unidentified_count += 1;
                self.accept(cx.io);
            }
            // The next tick tries again.
            Err(error)
                if error.kind != IoErrorKind::Cancelled
                    && cx.connections.is_new_warning("accept".into(), &error.to_string()) =>
            {
                tracing::warn!(%error, "cannot accept connections now");
            }
            _ => {}
        }
    }

    /// Evicts the oldest unidentified connection of the host that has the most of them.
    fn evict_oldest(&mut self, cx: &mut NetContext<'_>) {
        let now = cx.io.clock().now;
        let oldest_per_host = self
            .by_host
            .values()
            .filter_map(|keys| Some((keys.len(), cx.connections.get(keys[0])?.age(now), keys[0])));
        let Some((.., key)) = oldest_per_host.max() else { return };
        let max = self.unidentified_max;
        let reason = format!("too many connections have not completed their handshake (the limit is {max})");
        self.untrack(cx.connections, key);
        match cx.connections.tls {
            // A plaintext rejection would confuse a TLS client, and an encrypted one would need a handshake first.
            Some(_) => cx.connections.close(cx.io, key),
            None => cx.connections.reject(cx.io, key, RejectionCode::TooManyConnections, &reason),
        };
    }

    /// Stops counting a connection as unidentified.
    fn untrack(&mut self, connections: &Connections, key: SlabKey) {
        self.unidentified_count -= 1;
        let Some(host) = connections.get(key).map(|connection| connection.remote().ip()) else { return };
        let keys = self.by_host.entry(host).or_default();
        keys.retain(|other| *other != key);
        if keys.is_empty() {
            self.by_host.remove(&host);
        }
    }

    /// Returns the first frame of a connection if it is complete, and otherwise receives more. If a frame is returned,
    /// the listener no longer owns the connection, and the caller must hand it to a new owner.
    pub(crate) fn identify(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Option<FirstFrame> {
        // `None` if this node has no certificate.
        let requires_tls = cx.connections.tls.as_ref().map(|tls| tls.is_required);
        let connection = cx.connections.get_mut(key)?;
        let pipe = &mut connection.pipe;
        let accepts_frames = pipe.has_layer() || requires_tls != Some(true);
        let Some(first_frame) = take_first_frame(&mut pipe.inbound, accepts_frames).transpose() else {
            pipe.receive(cx.io);
            return None;
        };
        let bytes = pipe.inbound.first_bytes();
        let is_handshake = matches!(first_frame, Err(WireError::Magic)) && is_tls_handshake(bytes);
        let denial = match (is_handshake, requires_tls) {
            _ if pipe.has_layer() => None,
            (true, Some(_)) => {
                // A TLS ClientHello lists its application protocols (ALPN) in plaintext, so a byte search is enough.
                // The result only sets the priority of the handshake.
                connection.claims_node =
                    bytes.windows(NODE_PROTOCOL.len()).any(|window| window == NODE_PROTOCOL);
                self.handshakes.push(HandshakeStep { key, received: None }, connection.claims_node);
                return None;
            }
            (true, None) => Some("the remote side uses TLS, but this node has no certificate configured"),
            (false, Some(true)) => Some(
                "this node accepts only TLS: a client needs --tls-ca, --tls-cert and --tls-key, and a node needs security.mode = \"tls\"",
            ),
            (false, _) => None,
        };
        if let Some(reason) = denial {
            self.deny(cx, key, reason);
            return None;
        }
        self.untrack(cx.connections, key);
        first_frame
            .inspect_err(|error| _ = cx.connections.reject_invalid(cx.io, key, "connection", error))
            .ok()
    }

    /// Runs the first step of a handshake.
    pub(crate) fn begin_handshake(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let tls = cx.connections.tls.as_ref().filter(|_| is_unidentified(cx.connections, key));
        let Some((layer, connection)) =
            tls.map(|tls| tls.layer_factory.server_layer()).zip(cx.connections.get_mut(key))
        else {
            return;
        };
        match connection.pipe.accept_layer(cx.io, layer) {
            Ok(()) => connection.pipe.receive(cx.io),
            Err(error) => self.deny(cx, key, &error.message),
        }
    }

    /// Audits and rejects an unidentified connection. After a failed handshake, the other end receives only the TLS
    /// alert.
    pub(crate) fn deny(&mut self, cx: &mut NetContext<'_>, key: SlabKey, reason: &str) {
        self.untrack(cx.connections, key);
        cx.connections.deny(cx.io, key, reason);
    }

    /// Returns the reason for closing an unidentified connection if it has timed out.
    pub(crate) fn check_timeout(&self, connection: &Connection, now: Monotonic) -> Option<&'static str> {
        (connection.age(now) >= self.first_frame_timeout).then_some("timed out waiting for the handshake")
    }

    /// Closes an unidentified connection immediately.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        self.untrack(cx.connections, key);
        cx.connections.close(cx.io, key);
    }
}

fn is_unidentified(connections: &Connections, key: SlabKey) -> bool {
    connections.role(key) == Some(ConnectionRole::Unidentified)
}

/// Takes the hello frame if it is complete. A frame of another kind is rejected by its header, without waiting for the
/// rest of it. `accepts_frames` is false if the connection must start with a TLS handshake instead.
fn take_first_frame(inbound: &mut Inbound, accepts_frames: bool) -> Result<Option<FirstFrame>, WireError> {
    let Some(header) = inbound.frame()? else {
        let is_expected =
            |kind: &FrameKind| accepts_frames && matches!(kind, FrameKind::Hello | FrameKind::ClientHello);
        return inbound
            .arriving_kind()
            .filter(|kind| !is_expected(kind))
            .map_or(Ok(None), |kind| Err(WireError::Unexpected(kind)));
    };
    let first_frame = match header.kind {
        FrameKind::Hello => FirstFrame::Peer(Box::new(PeerHello::decode(&header, inbound.meta())?)),
        FrameKind::ClientHello => FirstFrame::Client(wire::decode_client_hello(&header, inbound.meta())?),
        kind => return Err(WireError::Unexpected(kind)),
    };
    inbound.advance();
    Ok(Some(first_frame))
}

/// Listens, and retries for a while if the address is in use. When a killed node restarts at once, the kernel may not
/// have released its sockets yet.
pub(crate) fn listen(io: &mut dyn Io, address: &Address) -> Result<(ListenerId, SocketAddr), EngineError> {
    let mut attempts = 0;
    loop {
        let mut foreground = Foreground::new(io);
        let listen_result = foreground.run(Op::Listen { address: address.clone() });
        attempts += 1;
        let should_retry = attempts < LISTEN_ATTEMPTS_MAX
            && matches!(&listen_result, Err(e) if e.kind == IoErrorKind::AddressInUse);
        if should_retry {
            let until = foreground.io().clock().now.after(LISTEN_RETRY_INTERVAL);
            foreground.sleep_until(until);
        }
        let other_completions = foreground.finish();
        assert!(
            other_completions.is_empty(),
            "the transport is started before anything else is in flight on its ring"
        );
        if should_retry {
            continue;
        }
        let reason = match listen_result {
            Ok(Output::Listening { listener, address }) => return Ok((listener, address)),
            Ok(_) => unreachable!("a listen returns a listener or an error"),
            Err(error) if error.kind == IoErrorKind::AddressInUse => {
                "the address is in use by another process, possibly another instance of this node. Stop that process, \
                 or use another address".into()
            }
            Err(error) => error.message,
        };
        return Err(EngineError::Listen { address: address.to_string(), reason });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::{Harness, connected_output};

    fn accept(harness: &mut Harness, listener: &mut Listener) -> SlabKey {
        listener.on_accept(&mut harness.cx(), Ok(connected_output()));
        *harness.connections.keys().last().unwrap()
    }

    #[test]
    fn only_complete_hello_identifies_connection() {
        let mut harness = Harness::new();
        let mut listener = Listener::new(&Limits::default());
        let client = accept(&mut harness, &mut listener);
        let unknown = accept(&mut harness, &mut listener);
        let mut hello = Vec::new();
        let mut keepalive = Vec::new();
        wire::put_client_hello(&mut hello, "orders");
        wire::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);

        // The hello arrives in two parts.
        harness.receive(client, &hello[..70]);
        assert!(listener.identify(&mut harness.cx(), client).is_none());
        harness.receive(client, &hello[70..]);
        let first_frame = listener.identify(&mut harness.cx(), client);
        assert!(matches!(first_frame, Some(FirstFrame::Client(name)) if name == "orders"));

        harness.receive(unknown, &keepalive);
        assert!(listener.identify(&mut harness.cx(), unknown).is_none());
        assert_eq!((harness.complete_send(unknown), listener.queue_level().used), (FrameKind::Rejected, 0));
    }

    #[test]
    fn unexpected_first_frame_is_rejected_by_its_header() {
        let mut harness = Harness::new();
        let mut listener = Listener::new(&Limits::default());
        let key = accept(&mut harness, &mut listener);
        let header = wire::FrameHeader {
            meta_len: 4 << 20,
            ..wire::FrameHeader::new(FrameKind::StatusResponse, [0; 5])
        };
        harness.receive(key, &header.encode());
        assert!(listener.identify(&mut harness.cx(), key).is_none());
        assert_eq!((harness.complete_send(key), listener.queue_level().used), (FrameKind::Rejected, 0));
    }

    #[test]
    fn connection_flood_evicts_only_connections_of_flooding_host() {
        let limits = Limits { unidentified_connections_max: 4, ..Limits::default() };
        let mut harness = Harness::new();
        let mut listener = Listener::new(&limits);
        let honest = accept(&mut harness, &mut listener);
        let conn = tidelog_io::ConnId(2);
        let peer = SocketAddr::from(([10, 6, 6, 6], 6));
        (0..20).for_each(|_| listener.on_accept(&mut harness.cx(), Ok(Output::Connected { conn, peer })));
        assert!(is_unidentified(&harness.connections, honest) && listener.queue_level().used == 4);
    }

    #[test]
    fn oldest_unidentified_connection_is_evicted_at_limit() {
        let limits = Limits { unidentified_connections_max: 2, ..Limits::default() };
        let mut harness = Harness::new();
        let mut listener = Listener::new(&limits);
        let keys = [(); 3].map(|()| accept(&mut harness, &mut listener));
        assert_eq!(keys.map(|key| is_unidentified(&harness.connections, key)), [false, true, true]);
        assert_eq!((harness.complete_send(keys[0]), listener.queue_level().used), (FrameKind::Rejected, 2));
    }
}
