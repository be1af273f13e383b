//! The listening socket of a shard, and the accepted connections that have not identified themselves yet.
//!
//! Peers and clients use the same port. The listener tells them apart by the first frame, and gives the connection up.
//! If the first bytes begin a TLS handshake instead, that comes before.
//! It does not judge the content of a hello. The number of unidentified connections, their bytes and their age are bounded.

use crate::connections::{Connection, ConnectionRole, Connections, NetContext};
use crate::handshakes::{HandshakeStep, Handshakes};
use crate::options::Limits;
use crate::wire::{self, FrameKind, PeerHello, RefusalCode, WireError};
use core::time::Duration;
use std::collections::{BTreeMap, VecDeque};
use std::net::{IpAddr, SocketAddr};
use tidelog::EngineError;
use tidelog::internal::transport::QueueLevel;
use tidelog_connection::{Inbound, NODE_PROTOCOL, NetOp, SlabKey, begins_handshake, io_tag};
use tidelog_io::{Foreground, Io, IoError, IoErrorKind, ListenerId, Op, Output};
use tidelog_types::{Address, Monotonic};

/// Attempts to listen on an address in use, and the time between two of them.
const LISTEN_ATTEMPTS_MAX: u32 = 60;
const LISTEN_STEP: Duration = Duration::from_millis(50);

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
    /// The unidentified connections of each host, oldest first, and their number.
    by_host: BTreeMap<IpAddr, VecDeque<SlabKey>>,
    unidentified: usize,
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
            unidentified: 0,
            unidentified_max: limits.fresh_connections_max,
            first_frame_timeout: limits.first_frame_timeout,
            handshakes: Handshakes::default(),
        }
    }

    /// Begins to accept connections on a listening socket.
    pub(crate) fn start(&mut self, io: &mut dyn Io, socket: ListenerId) {
        self.socket = Some(socket);
        self.accept(io);
    }

    pub(crate) fn queue(&self) -> QueueLevel {
        QueueLevel::new("unspoken_connections", self.unidentified, self.unidentified_max)
    }

    /// Begins an accept, unless one is in flight.
    pub(crate) fn accept(&mut self, io: &mut dyn Io) {
        if let Some(listener) = self.socket
            && !std::mem::replace(&mut self.accepting, true)
        {
            io.submit(io_tag(NetOp::Accept, SlabKey(0)), Op::Accept { listener });
        }
    }

    /// Handles a completed accept.
    #[cold]
    #[inline(never)]
    pub(crate) fn accepted(&mut self, cx: &mut NetContext<'_>, result: Result<Output, IoError>) {
        self.accepting = false;
        match result {
            Ok(Output::Connected { conn, peer }) => {
                if self.unidentified >= self.unidentified_max {
                    self.refuse_oldest(cx);
                }
                let key = cx.connections.open(cx.io, conn, peer, ConnectionRole::Unidentified);
                self.by_host.entry(peer.ip()).or_default().push_back(key);
                self.unidentified += 1;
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

    /// Ends the oldest connection of the host that has most.
    fn refuse_oldest(&mut self, cx: &mut NetContext<'_>) {
        let now = cx.io.clock().now;
        let oldest = self
            .by_host
            .values()
            .filter_map(|keys| Some((keys.len(), cx.connections.get(keys[0])?.age(now), keys[0])));
        let Some((.., key)) = oldest.max() else { return };
        let max = self.unidentified_max;
        let reason = format!(
            "{max} connections have not identified themselves yet, which is the limit (limits.unspoken_connections)"
        );
        self.forget(cx.connections, key);
        match cx.connections.tls {
            // A refusal without TLS would mislead the other end, and one with TLS needs the handshake.
            Some(_) => cx.connections.close(cx.io, key),
            None => cx.connections.refuse(cx.io, key, RefusalCode::TooMany, &reason),
        };
    }

    fn forget(&mut self, connections: &Connections, key: SlabKey) {
        self.unidentified -= 1;
        let Some(host) = connections.get(key).map(|connection| connection.remote().ip()) else { return };
        let keys = self.by_host.entry(host).or_default();
        keys.retain(|other| *other != key);
        if keys.is_empty() {
            self.by_host.remove(&host);
        }
    }

    /// Takes the first frame of a connection if it is complete, and otherwise receives more. With the frame, the caller
    /// takes over the connection, and must pass it to an owner.
    #[cold]
    #[inline(never)]
    pub(crate) fn identify(&mut self, cx: &mut NetContext<'_>, key: SlabKey) -> Option<FirstFrame> {
        let requires_tls = cx.connections.tls.as_ref().map(|tls| tls.is_required);
        let connection = cx.connections.get_mut(key)?;
        let pipe = &mut connection.pipe;
        let takes_frames = pipe.is_layered() || requires_tls != Some(true);
        let Some(first) = take_first_frame(&mut pipe.inbound, takes_frames).transpose() else {
            pipe.receive(cx.io);
            return None;
        };
        let bytes = pipe.inbound.first_bytes();
        let is_handshake = matches!(first, Err(WireError::Magic)) && begins_handshake(bytes);
        let denial = match (is_handshake, requires_tls) {
            _ if pipe.is_layered() => None,
            (true, Some(_)) => {
                connection.claims_node = bytes.windows(NODE_PROTOCOL.len()).any(|it| it == NODE_PROTOCOL);
                self.handshakes.push(HandshakeStep { key, received: None }, connection.claims_node);
                return None;
            }
            (true, None) => Some("the other end speaks TLS, and this node has no certificate"),
            (false, Some(true)) => Some(
                "this node accepts only TLS: a client needs --tls-ca, --tls-cert and --tls-key, and a node needs security.mode = \"tls\"",
            ),
            (false, _) => None,
        };
        if let Some(why) = denial {
            self.deny(cx, key, why);
            return None;
        }
        self.forget(cx.connections, key);
        first.inspect_err(|error| _ = cx.connections.refuse_invalid(cx.io, key, "connection", error)).ok()
    }

    /// Runs the first step of a handshake.
    pub(crate) fn begin_handshake(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        let tls = cx.connections.tls.as_ref().filter(|_| is_unidentified(cx.connections, key));
        let Some((layer, connection)) = tls.map(|tls| tls.layers.accepted()).zip(cx.connections.get_mut(key))
        else {
            return;
        };
        match connection.pipe.accept_layer(cx.io, layer) {
            Ok(()) => connection.pipe.receive(cx.io),
            Err(error) => self.deny(cx, key, &error.message),
        }
    }

    /// Refuses an unidentified connection. After a failed handshake, the other end gets only the alert of TLS.
    pub(crate) fn deny(&mut self, cx: &mut NetContext<'_>, key: SlabKey, why: &str) {
        self.forget(cx.connections, key);
        cx.connections.deny(cx.io, key, why);
    }

    /// Returns the reason if an unidentified connection has to end.
    pub(crate) fn overdue(&self, connection: &Connection, now: Monotonic) -> Option<&'static str> {
        (connection.age(now) >= self.first_frame_timeout).then_some("it did not say who it is")
    }

    /// Ends an unidentified connection at once.
    pub(crate) fn close(&mut self, cx: &mut NetContext<'_>, key: SlabKey) {
        self.forget(cx.connections, key);
        cx.connections.close(cx.io, key);
    }
}

fn is_unidentified(connections: &Connections, key: SlabKey) -> bool {
    connections.role(key) == Some(ConnectionRole::Unidentified)
}

/// The header is judged before the rest of its frame is received.
fn take_first_frame(inbound: &mut Inbound, takes_frames: bool) -> Result<Option<FirstFrame>, WireError> {
    let Some(header) = inbound.frame()? else {
        let is_welcome =
            |kind: &FrameKind| takes_frames && matches!(kind, FrameKind::Hello | FrameKind::ClientHello);
        return inbound
            .arriving()
            .filter(|kind| !is_welcome(kind))
            .map_or(Ok(None), |kind| Err(WireError::Unexpected(kind)));
    };
    let first = match header.kind {
        FrameKind::Hello => FirstFrame::Peer(Box::new(PeerHello::decode(&header, inbound.meta())?)),
        FrameKind::ClientHello => FirstFrame::Client(wire::decode_client_hello(&header, inbound.meta())?),
        kind => return Err(WireError::Unexpected(kind)),
    };
    inbound.advance();
    Ok(Some(first))
}

/// Listens, and retries for a while if the address is in use. When a killed node restarts at once, the kernel may not
/// have released its sockets yet.
pub(crate) fn listen(io: &mut dyn Io, address: &Address) -> Result<(ListenerId, SocketAddr), EngineError> {
    let mut attempts = 0;
    loop {
        let mut foreground = Foreground::new(io);
        let listening = foreground.run(Op::Listen { address: address.clone() });
        attempts += 1;
        let again = attempts < LISTEN_ATTEMPTS_MAX
            && matches!(&listening, Err(e) if e.kind == IoErrorKind::AddressInUse);
        if again {
            let until = foreground.io().clock().now.after(LISTEN_STEP);
            foreground.wait(until);
        }
        let others = foreground.finish();
        assert!(others.is_empty(), "the transport is started before anything else is in flight on its ring");
        if again {
            continue;
        }
        let why = match listening {
            Ok(Output::Listening { listener, address }) => return Ok((listener, address)),
            Ok(_) => unreachable!("listening gives a listener or an error"),
            Err(error) if error.kind == IoErrorKind::AddressInUse => {
                "the address is in use by another process, perhaps by this node itself. Stop that process, or use another address".into()
            }
            Err(error) => error.message,
        };
        return Err(EngineError::Listen { address: address.to_string(), why });
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::{Rig, connected};

    fn accept(rig: &mut Rig, listener: &mut Listener) -> SlabKey {
        listener.accepted(&mut rig.cx(), Ok(connected()));
        *rig.connections.keys().last().unwrap()
    }

    #[test]
    fn only_a_complete_hello_identifies_a_connection() {
        let (mut rig, mut listener) = (Rig::new(), Listener::new(&Limits::default()));
        let (client, stranger) = (accept(&mut rig, &mut listener), accept(&mut rig, &mut listener));
        let (mut hello, mut keepalive) = (Vec::new(), Vec::new());
        wire::put_client_hello(&mut hello, "orders");
        wire::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);

        rig.receive(client, &hello[..70]);
        assert!(listener.identify(&mut rig.cx(), client).is_none());
        rig.receive(client, &hello[70..]);
        let first = listener.identify(&mut rig.cx(), client);
        assert!(matches!(first, Some(FirstFrame::Client(name)) if name == "orders"));

        rig.receive(stranger, &keepalive);
        assert!(listener.identify(&mut rig.cx(), stranger).is_none());
        assert_eq!((rig.complete_send(stranger), listener.queue().used), (FrameKind::Refused, 0));
    }

    #[test]
    fn a_first_frame_is_judged_by_its_header() {
        let (mut rig, mut listener) = (Rig::new(), Listener::new(&Limits::default()));
        let key = accept(&mut rig, &mut listener);
        let header = wire::FrameHeader {
            meta_len: 4 << 20,
            ..wire::FrameHeader::new(FrameKind::StatusAnswer, [0; 5])
        };
        rig.receive(key, &header.encode());
        assert!(listener.identify(&mut rig.cx(), key).is_none());
        assert_eq!((rig.complete_send(key), listener.queue().used), (FrameKind::Refused, 0));
    }

    #[test]
    fn a_storm_from_one_host_ends_only_its_own_connections() {
        let limits = Limits { fresh_connections_max: 4, ..Limits::default() };
        let (mut rig, mut listener) = (Rig::new(), Listener::new(&limits));
        let honest = accept(&mut rig, &mut listener);
        let (conn, peer) = (tidelog_io::ConnId(2), SocketAddr::from(([10, 6, 6, 6], 6)));
        (0..20).for_each(|_| listener.accepted(&mut rig.cx(), Ok(Output::Connected { conn, peer })));
        assert!(is_unidentified(&rig.connections, honest) && listener.queue().used == 4);
    }

    #[test]
    fn the_oldest_unidentified_connection_makes_room() {
        let limits = Limits { fresh_connections_max: 2, ..Limits::default() };
        let (mut rig, mut listener) = (Rig::new(), Listener::new(&limits));
        let keys = [(); 3].map(|()| accept(&mut rig, &mut listener));
        assert_eq!(keys.map(|key| is_unidentified(&rig.connections, key)), [false, true, true]);
        assert_eq!((rig.complete_send(keys[0]), listener.queue().used), (FrameKind::Refused, 2));
    }
}
