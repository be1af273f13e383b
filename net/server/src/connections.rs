//! The table of a shard's connections, which the listener, the peer network and the client server share.
//!
//! A connection keeps its key, and so its I/O tags, when it passes from the listener to its owner. The table does the
//! work that is the same for every owner: the sends at the end of a turn, and the delivery of a refusal before a close.
//! It does not know the meaning of frames. Only the owner of a connection may end it.

use crate::audit::Audit;
use crate::options::Tls;
use crate::wire::{self, FrameKind, RefusalCode, WireError};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use tidelog::internal::transport::TransportEvent;
use tidelog_connection::{Inbound, Pipe, ProvenIdentity, Slab, SlabKey};
use tidelog_io::{ConnId, Io, Pieces};
use tidelog_types::Monotonic;
use tidelog_types::limits::PAGE_BYTES;

/// Smallest and largest receive buffer of a client, and of a connection that has not identified itself.
pub(crate) const CLIENT_BUFFER: (usize, usize) = (PAGE_BYTES, 64 << 10);
/// Smallest and largest receive buffer of a peer.
const PEER_BUFFER: (usize, usize) = (16 << 10, 1 << 20);
/// A refused connection stays open for this time, so that the refusal arrives.
const LINGER: Duration = Duration::from_millis(500);
/// The most receives of such a connection, of a page each. They notice its end.
const LINGER_RECEIVES: u8 = 16;
/// The most warnings that are remembered.
const WARNINGS_MAX: usize = 256;

/// The surroundings of a call into an owner of connections.
pub(crate) struct NetContext<'a> {
    pub(crate) io: &'a mut dyn Io,
    pub(crate) connections: &'a mut Connections,
    /// The events for the shard.
    pub(crate) events: &'a mut Vec<TransportEvent>,
}

/// The role of a connection, which determines its owner.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub(crate) enum ConnectionRole {
    /// An accepted connection whose first frame has not arrived. The listener owns it.
    Unidentified,
    /// The peer network owns the connection.
    Peer,
    /// The client server owns the connection.
    Client,
    /// A refused or replaced connection without an owner. It stays open so that the other end can read the reason.
    Lingering { until: Monotonic },
    /// A closed connection that waits for its last completions.
    Closed,
}

/// The frames of a connection's next send.
#[derive(Default)]
pub(crate) struct Outgoing {
    pub(crate) frames: Pieces,
    /// Whether nothing waits for the end of the send, so that its success need not start a turn.
    pub(crate) is_quiet: bool,
}

/// A connection of any role.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) pipe: Pipe,
    /// Whether its TLS handshake has begun as that of a node does.
    pub(crate) claims_node: bool,
    remote: SocketAddr,
    role: ConnectionRole,
    since: Monotonic,
    /// Whether the connection is in the list for the next flush.
    dirty: bool,
    /// Whether the last flush began a quiet send, and nothing was queued behind it.
    is_quiet: bool,
    /// The last frames of a lingering connection, while they wait for an earlier send.
    farewell: Option<Vec<u8>>,
    /// The receives since it began to linger.
    discards: u8,
}

impl Connection {
    pub(crate) fn role(&self) -> ConnectionRole {
        self.role
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// Whether this is an accepted connection whose TLS handshake has begun and not ended.
    pub(crate) fn is_in_handshake(&self) -> bool {
        self.role == ConnectionRole::Unidentified && self.pipe.is_layered() && self.pipe.proven().is_none()
    }

    /// The time since the connection was made, or since the last pause of this process.
    pub(crate) fn age(&self, now: Monotonic) -> Duration {
        now.since(self.since)
    }

    /// Restarts the time-outs after this process was suspended.
    pub(crate) fn reset_timeouts(&mut self, now: Monotonic) {
        self.pipe.reset_timeouts(now);
        self.since = now;
    }

    /// Passes an unidentified connection to the peer network.
    pub(crate) fn become_peer(&mut self) {
        self.role = ConnectionRole::Peer;
        self.pipe.inbound.resize(PEER_BUFFER.0, PEER_BUFFER.1);
    }

    /// Passes an unidentified connection to the client server.
    pub(crate) fn become_client(&mut self) {
        self.role = ConnectionRole::Client;
    }

    /// Sends the last frames of a lingering connection, unless they were sent or must wait for an earlier send.
    pub(crate) fn send_last_frames(&mut self, io: &mut dyn Io) {
        if let Some(farewell) = self.farewell.take_if(|_| !self.pipe.is_sending()) {
            self.pipe.send(io, [Bytes::from(farewell)].into());
        }
    }

    /// Drops the bytes that a lingering connection has received, and receives a little more.
    pub(crate) fn discard_input(&mut self, io: &mut dyn Io) {
        self.pipe.inbound.discard();
        if self.discards < LINGER_RECEIVES {
            self.discards += 1;
            self.pipe.inbound.resize(PAGE_BYTES, PAGE_BYTES);
            self.pipe.receive(io);
        }
    }
}

/// All connections of a shard.
#[derive(Debug)]
pub(crate) struct Connections {
    table: Slab<Connection>,
    pub(crate) tls: Option<Tls>,
    pub(crate) audit: Audit,
    /// Connections that have something to send, in the order in which they got it.
    dirty: Vec<SlabKey>,
    /// Whether frames were queued behind a quiet send. Its success ends a wait only after a further poll.
    pub(crate) needs_poll: bool,
    /// Lingering connections, oldest first. Those that are closed already are skipped.
    lingering: VecDeque<SlabKey>,
    lingering_max: usize,
    /// The number of this shard, which every refusal names.
    shard: u32,
    keepalive: Bytes,
    /// The subjects and reasons of the warnings that were logged, so that each is logged once.
    warnings: BTreeSet<(String, String)>,
}

impl Connections {
    pub(crate) fn new(tls: Option<Tls>, lingering_max: usize) -> Connections {
        let mut keepalive = Vec::new();
        wire::put_frame(&mut keepalive, FrameKind::Keepalive, [0; 5], &[]);
        Connections {
            table: Slab::new(),
            tls,
            audit: Audit::default(),
            dirty: Vec::new(),
            needs_poll: false,
            lingering: VecDeque::new(),
            lingering_max,
            shard: 0,
            keepalive: Bytes::from(keepalive),
            warnings: BTreeSet::new(),
        }
    }

    pub(crate) fn set_shard(&mut self, shard: u32) {
        self.shard = shard;
    }

    /// The number of connections, closing ones included.
    pub(crate) fn count(&self) -> usize {
        self.table.len()
    }

    pub(crate) fn keys(&self) -> Vec<SlabKey> {
        self.table.keys()
    }

    pub(crate) fn get(&self, key: SlabKey) -> Option<&Connection> {
        self.table.get(key)
    }

    pub(crate) fn get_mut(&mut self, key: SlabKey) -> Option<&mut Connection> {
        self.table.get_mut(key)
    }

    pub(crate) fn role(&self, key: SlabKey) -> Option<ConnectionRole> {
        self.get(key).map(Connection::role)
    }

    /// Adds a connection and starts its first receive. A dialled one begins as a peer, an accepted one as unidentified.
    pub(crate) fn open(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        remote: SocketAddr,
        role: ConnectionRole,
    ) -> SlabKey {
        let now = io.clock().now;
        let (min, max) = if role == ConnectionRole::Peer { PEER_BUFFER } else { CLIENT_BUFFER };
        let pipe = Pipe::new(conn, SlabKey(0), Inbound::new(io.buffers(), min, max), now);
        let key = self.table.insert(Connection {
            pipe,
            claims_node: false,
            remote,
            role,
            since: now,
            dirty: false,
            is_quiet: false,
            farewell: None,
            discards: 0,
        });
        if let Some(connection) = self.table.get_mut(key) {
            connection.pipe.name(key);
            if let Some(tls) = self.tls.as_ref().filter(|tls| tls.dials && role == ConnectionRole::Peer) {
                connection.pipe.set_layer(io, tls.layers.dialled());
            }
            connection.pipe.receive(io);
        }
        key
    }

    /// Notes that the owner of a connection has something to send at the next flush.
    #[inline]
    pub(crate) fn mark(&mut self, key: SlabKey) {
        if let Some(connection) = self.table.get_mut(key)
            && !std::mem::replace(&mut connection.dirty, true)
        {
            self.dirty.push(key);
        }
    }

    /// Starts one send on each marked connection. `outgoing` takes the frames from the owner.
    pub(crate) fn flush(
        &mut self,
        io: &mut dyn Io,
        mut outgoing: impl FnMut(SlabKey, ConnectionRole) -> Outgoing,
    ) {
        for &key in &self.dirty {
            let Some(connection) = self.table.get_mut(key) else { continue };
            connection.dirty = false;
            // The completion of a send in flight marks the connection again.
            if connection.pipe.is_sending() {
                self.needs_poll |= std::mem::take(&mut connection.is_quiet);
            } else if !connection.pipe.is_closing() {
                let Outgoing { frames, is_quiet } = outgoing(key, connection.role);
                connection.is_quiet = is_quiet;
                connection.pipe.send_as(io, frames, is_quiet);
            }
        }
        self.dirty.clear();
    }

    /// Whether a connection is marked.
    pub(crate) fn has_marked(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Sends a keepalive on a connection that has no send in flight.
    pub(crate) fn send_keepalive(&mut self, io: &mut dyn Io, key: SlabKey) {
        if let Some(connection) = self.table.get_mut(key) {
            connection.pipe.send(io, [self.keepalive.clone()].into());
        }
    }

    /// Ends a connection at once. Returns random bits for the back-off of an owner that connects again, or `None` if
    /// there is no such connection.
    pub(crate) fn close(&mut self, io: &mut dyn Io, key: SlabKey) -> Option<u64> {
        let connection = self.table.get_mut(key)?;
        let jitter = io.random();
        (connection.role, connection.farewell) = (ConnectionRole::Closed, None);
        connection.pipe.close(io);
        Some(jitter)
    }

    /// Sends `farewell` as the last frames of a connection, which then lingers. Returns as [`Self::close`] does.
    pub(crate) fn linger(&mut self, io: &mut dyn Io, key: SlabKey, farewell: Vec<u8>) -> Option<u64> {
        let jitter = self.table.get_mut(key).map(|connection| {
            let jitter = io.random();
            connection.role = ConnectionRole::Lingering { until: io.clock().now.after(LINGER) };
            connection.farewell = Some(farewell);
            self.needs_poll |= connection.is_quiet && connection.pipe.is_sending();
            connection.send_last_frames(io);
            connection.discard_input(io);
            jitter
        });
        self.lingering.push_back(key);
        // The number of refused connections is bounded, so that they do not take the descriptors of others.
        while self.lingering.len() > self.lingering_max {
            let Some(oldest) = self.lingering.pop_front() else { break };
            if self.is_lingering(oldest) {
                self.close(io, oldest);
            }
        }
        jitter
    }

    /// Ends a connection with a refusal. Returns as [`Self::close`] does.
    pub(crate) fn refuse(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        code: RefusalCode,
        reason: &str,
    ) -> Option<u64> {
        let mut farewell = Vec::new();
        wire::put_refusal(&mut farewell, code, u64::from(self.shard), reason);
        self.linger(io, key, farewell)
    }

    /// The identity that the other end has proven, or `None` without TLS.
    pub(crate) fn proven(&self, key: SlabKey) -> Option<&ProvenIdentity> {
        self.get(key)?.pipe.proven()
    }

    /// Writes the audit line for a refusal of the other end.
    pub(crate) fn audit(&mut self, key: SlabKey, why: &str) {
        if let Some(connection) = self.table.get(key) {
            self.audit.refused(connection.pipe.proven().map(|it| &it.principal), connection.remote, why);
        }
    }

    /// Ends a connection whose other end may not connect. Returns as [`Self::close`] does.
    pub(crate) fn deny(&mut self, io: &mut dyn Io, key: SlabKey, why: &str) -> Option<u64> {
        self.audit(key, why);
        self.refuse(io, key, RefusalCode::Denied, why)
    }

    /// Ends a connection on which `sender` has violated the format. Returns as [`Self::close`] does.
    pub(crate) fn refuse_invalid(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        sender: &str,
        error: &WireError,
    ) -> Option<u64> {
        let remote = self.get(key)?.remote;
        if self.tls.is_some() {
            self.audit(key, &format!("the {sender} does not speak this protocol: {error}"));
        } else if self.is_new_warning(remote.ip().to_string(), &error.to_string()) {
            tracing::warn!(%remote, %error, "{sender} closed: it does not speak this protocol");
        }
        let reason = format!("{error}; this node speaks version {}", wire::VERSION);
        self.refuse(io, key, RefusalCode::Protocol, &reason)
    }

    fn is_lingering(&self, key: SlabKey) -> bool {
        matches!(self.role(key), Some(ConnectionRole::Lingering { .. }))
    }

    /// Removes a connection if it is closed and none of its operations is in flight.
    #[inline]
    pub(crate) fn remove_if_gone(&mut self, key: SlabKey) {
        if self.table.get(key).is_some_and(|connection| connection.pipe.is_gone()) {
            self.remove(key);
        }
    }

    #[cold]
    #[inline(never)]
    fn remove(&mut self, key: SlabKey) {
        self.table.remove(key);
    }

    /// Drops the closed connections from the front of the list of lingering ones.
    pub(crate) fn tick(&mut self) {
        while self.lingering.front().is_some_and(|key| !self.is_lingering(*key)) {
            self.lingering.pop_front();
        }
    }

    /// Records a warning, and returns whether it is new.
    pub(crate) fn is_new_warning(&mut self, about: String, reason: &str) -> bool {
        if self.warnings.len() >= WARNINGS_MAX {
            self.warnings.clear();
        }
        self.warnings.insert((about, reason.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::rig::Rig;
    use tidelog_connection::NetOp;
    use tidelog_io::Op;

    #[test]
    fn a_connection_without_a_layer_copies_no_payload() {
        let mut rig = Rig::new();
        let key = rig.open();
        let mut frame = Vec::new();
        wire::put_frame_head(&mut frame, FrameKind::AppendRequest, [0; 5], &[], 64);
        frame.extend([7; 64]);
        let frame = Bytes::from(frame);

        let Some((_, Op::Recv { buffer, .. })) = rig.io.submitted.last() else { panic!("no receive") };
        let received_at = buffer.bytes.as_ptr().wrapping_add(wire::HEADER_BYTES);
        rig.receive(key, &frame);
        let pipe = &mut rig.connections.get_mut(key).unwrap().pipe;
        assert!(pipe.inbound.frame().unwrap().is_some());
        assert_eq!(pipe.inbound.payload().as_ptr(), received_at);

        pipe.send(&mut rig.io, [frame.clone()].into());
        let Some(Op::Send { data, .. }) = rig.take(NetOp::Send, key) else { panic!("no send") };
        assert_eq!(data[0].as_ptr(), frame.as_ptr());
    }

    #[test]
    fn frames_and_refusals_behind_a_quiet_send_ask_for_a_poll() {
        for (is_quiet, refuses) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut rig = Rig::new();
            let key = rig.open();
            let flush = |rig: &mut Rig| {
                rig.connections.mark(key);
                rig.connections
                    .flush(&mut rig.io, |_, _| Outgoing { frames: [Bytes::from("x")].into(), is_quiet });
            };
            flush(&mut rig);
            assert!(!rig.connections.needs_poll);
            if refuses {
                rig.connections.refuse(&mut rig.io, key, RefusalCode::TooMany, "");
            } else {
                flush(&mut rig);
            }
            assert_eq!(rig.connections.needs_poll, is_quiet);
        }
    }
}
