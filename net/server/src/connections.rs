//! The connection table of a shard, shared by the listener, the peer network and the client server.
//!
//! One of these three owns each connection, and only the owner may close it. A connection keeps its key, and therefore
//! its I/O tags, when the listener hands it to its next owner. The table does the work that is common to all owners: it
//! flushes queued frames at the end of each event-loop iteration, and it delivers a rejection before it closes a
//! connection. It does not interpret frames.
//!
//! Each connection has a [`Pipe`], which frames the bytes of its socket and has an optional TLS *layer*. A connection
//! is *dirty* while its owner has frames for the next flush.

use crate::audit::Audit;
use crate::options::Tls;
use crate::wire::{self, FrameKind, RejectionCode, WireError};
use bytes::Bytes;
use core::time::Duration;
use std::collections::{BTreeSet, VecDeque};
use std::net::SocketAddr;
use tidelog_connection::{Inbound, Pipe, Slab, SlabKey, VerifiedIdentity};
use tidelog_io::{BufferList, ConnId, Io};
use tidelog_node::internal::transport::TransportEvent;
use tidelog_types::Monotonic;
use tidelog_types::limits::PAGE_BYTES;

/// Minimum and maximum receive buffer size, in bytes, for a client or a connection that has not identified itself.
pub(crate) const CLIENT_BUFFER: (usize, usize) = (PAGE_BYTES, 64 << 10);
/// Minimum and maximum receive buffer size, in bytes, for a peer.
const PEER_BUFFER: (usize, usize) = (16 << 10, 1 << 20);
/// How long a rejected connection stays open, so that the other end can read the rejection.
const LINGER: Duration = Duration::from_millis(500);
/// The maximum number of one-page receives on a lingering connection. They detect that the other end has closed.
const LINGER_RECEIVES: u8 = 16;
/// The maximum number of warnings that are remembered for deduplication.
const WARNINGS_MAX: usize = 256;

/// The shared state that is passed to the listener, the peer network and the client server.
pub(crate) struct NetContext<'a> {
    pub(crate) io: &'a mut dyn Io,
    pub(crate) connections: &'a mut Connections,
    /// Collects the events to report to the shard.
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
    /// A rejected or replaced connection without an owner. It stays open so that the other end can read the reason.
    Lingering { until: Monotonic },
    /// A closed connection that still has I/O operations in flight.
    Closed,
}

/// The frames of a connection's next send.
#[derive(Default)]
pub(crate) struct Outgoing {
    pub(crate) frames: BufferList,
    /// Whether nothing is waiting for this send to complete. The success of such a quiet send need not wake the event
    /// loop.
    pub(crate) is_quiet: bool,
}

/// A connection of any role.
#[derive(Debug)]
pub(crate) struct Connection {
    pub(crate) pipe: Pipe,
    /// Whether the TLS handshake offered the node protocol (ALPN). This claim is not authenticated.
    pub(crate) claims_node: bool,
    remote: SocketAddr,
    role: ConnectionRole,
    opened_at: Monotonic,
    /// Whether the connection is in the list for the next flush.
    dirty: bool,
    /// Whether the last flush started a quiet send, and nothing has been queued after it.
    is_quiet: bool,
    /// The final frames of a lingering connection, kept here until the send in flight completes.
    final_frames: Option<Vec<u8>>,
    /// The number of receives since the connection started to linger.
    linger_receives: u8,
}

impl Connection {
    pub(crate) fn role(&self) -> ConnectionRole {
        self.role
    }

    pub(crate) fn remote(&self) -> SocketAddr {
        self.remote
    }

    /// Whether this is an accepted connection whose TLS handshake is in progress.
    pub(crate) fn is_in_handshake(&self) -> bool {
        self.role == ConnectionRole::Unidentified
            && self.pipe.has_layer()
            && self.pipe.peer_identity().is_none()
    }

    /// The time since the connection was opened, or since this process was last suspended.
    pub(crate) fn age(&self, now: Monotonic) -> Duration {
        now.since(self.opened_at)
    }

    /// Restarts the timeouts after this process was suspended.
    pub(crate) fn reset_timeouts(&mut self, now: Monotonic) {
        self.pipe.reset_timeouts(now);
        self.opened_at = now;
    }

    /// Hands an unidentified connection to the peer network.
    pub(crate) fn become_peer(&mut self) {
        self.role = ConnectionRole::Peer;
        self.pipe.inbound.resize(PEER_BUFFER.0, PEER_BUFFER.1);
    }

    /// Hands an unidentified connection to the client server.
    pub(crate) fn become_client(&mut self) {
        self.role = ConnectionRole::Client;
    }

    /// Sends the final frames of a lingering connection, unless they were already sent or another send is in flight.
    pub(crate) fn send_final_frames(&mut self, io: &mut dyn Io) {
        if let Some(final_frames) = self.final_frames.take_if(|_| !self.pipe.is_sending()) {
            self.pipe.send(io, [Bytes::from(final_frames)].into());
        }
    }

    /// Discards the bytes that a lingering connection has received, and starts another small receive.
    pub(crate) fn discard_input(&mut self, io: &mut dyn Io) {
        self.pipe.inbound.discard();
        if self.linger_receives < LINGER_RECEIVES {
            self.linger_receives += 1;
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
    /// Connections that have something to send, in the order in which they became dirty.
    dirty: Vec<SlabKey>,
    /// Whether frames were queued after a quiet send. That send's success may not wake the event loop, so the shard
    /// must poll again.
    pub(crate) needs_poll: bool,
    /// Lingering connections, oldest first. Entries that are already closed are skipped.
    lingering: VecDeque<SlabKey>,
    lingering_max: usize,
    /// The number of this shard, which is included in every rejection.
    shard: u32,
    /// An encoded keepalive frame, which all connections share.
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

    /// Adds a connection and starts its first receive. A dialled connection starts as a peer, and an accepted
    /// connection as unidentified.
    pub(crate) fn open(
        &mut self,
        io: &mut dyn Io,
        conn: ConnId,
        remote: SocketAddr,
        role: ConnectionRole,
    ) -> SlabKey {
        let now = io.clock().now;
        let (bytes_min, bytes_max) = if role == ConnectionRole::Peer { PEER_BUFFER } else { CLIENT_BUFFER };
        // The key is a placeholder until the table has assigned the real key below.
        let pipe = Pipe::new(conn, SlabKey(0), Inbound::new(io.buffers(), bytes_min, bytes_max), now);
        let key = self.table.insert(Connection {
            pipe,
            claims_node: false,
            remote,
            role,
            opened_at: now,
            dirty: false,
            is_quiet: false,
            final_frames: None,
            linger_receives: 0,
        });
        if let Some(connection) = self.table.get_mut(key) {
            connection.pipe.set_key(key);
            if let Some(tls) =
                self.tls.as_ref().filter(|tls| tls.dials_with_tls && role == ConnectionRole::Peer)
            {
                connection.pipe.set_layer(io, tls.layer_factory.client_layer());
            }
            connection.pipe.receive(io);
        }
        key
    }

    /// Records that the owner of a connection has something to send at the next flush.
    #[inline]
    pub(crate) fn mark_dirty(&mut self, key: SlabKey) {
        if let Some(connection) = self.table.get_mut(key)
            && !std::mem::replace(&mut connection.dirty, true)
        {
            self.dirty.push(key);
        }
    }

    /// Starts one send on each dirty connection. `take_outgoing` takes the frames from the connection's owner.
    pub(crate) fn flush(
        &mut self,
        io: &mut dyn Io,
        mut take_outgoing: impl FnMut(SlabKey, &Connection, &dyn Io) -> Outgoing,
    ) {
        for &key in &self.dirty {
            let Some(connection) = self.table.get_mut(key) else { continue };
            connection.dirty = false;
            // The connection is marked dirty again when the send in flight completes.
            if connection.pipe.is_sending() {
                self.needs_poll |= std::mem::take(&mut connection.is_quiet);
            } else if !connection.pipe.is_closing() {
                let Outgoing { frames, is_quiet } = take_outgoing(key, connection, io);
                connection.is_quiet = is_quiet;
                connection.pipe.send_with(io, frames, is_quiet);
            }
        }
        self.dirty.clear();
    }

    /// Whether any connection has something to send.
    pub(crate) fn has_dirty(&self) -> bool {
        !self.dirty.is_empty()
    }

    /// Sends a keepalive on a connection that has no send in flight.
    pub(crate) fn send_keepalive(&mut self, io: &mut dyn Io, key: SlabKey) {
        if let Some(connection) = self.table.get_mut(key) {
            connection.pipe.send(io, [self.keepalive.clone()].into());
        }
    }

    /// Closes a connection immediately. Returns random bits that the owner can use as jitter for its reconnect backoff,
    /// or `None` if there is no such connection.
    pub(crate) fn close(&mut self, io: &mut dyn Io, key: SlabKey) -> Option<u64> {
        let connection = self.table.get_mut(key)?;
        let jitter = io.random();
        (connection.role, connection.final_frames) = (ConnectionRole::Closed, None);
        connection.pipe.close(io);
        Some(jitter)
    }

    /// Sends `final_frames` on a connection, which then lingers briefly before it is closed. Returns jitter like
    /// [`Self::close`].
    pub(crate) fn linger(&mut self, io: &mut dyn Io, key: SlabKey, final_frames: Vec<u8>) -> Option<u64> {
        let jitter = self.table.get_mut(key).map(|connection| {
            let jitter = io.random();
            connection.role = ConnectionRole::Lingering { until: io.clock().now.after(LINGER) };
            connection.final_frames = Some(final_frames);
            self.needs_poll |= connection.is_quiet && connection.pipe.is_sending();
            connection.send_final_frames(io);
            connection.discard_input(io);
            jitter
        });
        self.lingering.push_back(key);
        // Bound the number of lingering connections, so that they cannot use up the file descriptors.
        while self.lingering.len() > self.lingering_max {
            let Some(oldest) = self.lingering.pop_front() else { break };
            if self.is_lingering(oldest) {
                self.close(io, oldest);
            }
        }
        jitter
    }

    /// Sends a rejection and lets the connection linger. Returns jitter like [`Self::close`].
    pub(crate) fn reject(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        code: RejectionCode,
        reason: &str,
    ) -> Option<u64> {
        let mut final_frames = Vec::new();
        wire::put_rejection(&mut final_frames, code, u64::from(self.shard), reason);
        self.linger(io, key, final_frames)
    }

    /// The authenticated identity of the other end, or `None` without TLS.
    pub(crate) fn identity(&self, key: SlabKey) -> Option<&VerifiedIdentity> {
        self.get(key)?.pipe.peer_identity()
    }

    /// Writes an audit log line that records a rejection of the other end.
    pub(crate) fn audit_rejection(&mut self, key: SlabKey, reason: &str) {
        if let Some(connection) = self.table.get(key) {
            self.audit.log_rejection(
                connection.pipe.peer_identity().map(|identity| &identity.principal),
                connection.remote,
                reason,
            );
        }
    }

    /// Audits and rejects a connection whose other end is not authorized to connect. Returns jitter like
    /// [`Self::close`].
    pub(crate) fn deny(&mut self, io: &mut dyn Io, key: SlabKey, reason: &str) -> Option<u64> {
        self.audit_rejection(key, reason);
        self.reject(io, key, RejectionCode::Denied, reason)
    }

    /// Rejects a connection on which `sender` has violated the wire format. Returns jitter like [`Self::close`].
    pub(crate) fn reject_invalid(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        sender: &str,
        error: &WireError,
    ) -> Option<u64> {
        let remote = self.get(key)?.remote;
        if matches!(error, WireError::OldClient | WireError::OldNode) {
            return self.reject_version_0_3(io, key, sender, &error.to_string());
        }
        if self.tls.is_some() {
            self.audit_rejection(key, &format!("the {sender} violated the Tidelog protocol: {error}"));
        } else if self.is_new_warning(remote.ip().to_string(), &error.to_string()) {
            tracing::warn!(%remote, %error, "{sender} disconnected: it violated the Tidelog protocol");
        }
        let reason = format!("{error}; this node uses protocol version {}", wire::VERSION);
        self.reject(io, key, RejectionCode::Protocol, &reason)
    }

    /// Rejects a client or a peer of version 0.3, in a frame that it can read.
    fn reject_version_0_3(
        &mut self,
        io: &mut dyn Io,
        key: SlabKey,
        sender: &str,
        reason: &str,
    ) -> Option<u64> {
        let remote = self.get(key)?.remote;
        if self.is_new_warning(remote.ip().to_string(), reason) {
            tracing::warn!(%remote, "{sender} rejected: {reason}");
        }
        let mut final_frames = Vec::new();
        wire::put_rejection_for_0_3(&mut final_frames, reason);
        self.linger(io, key, final_frames)
    }

    fn is_lingering(&self, key: SlabKey) -> bool {
        matches!(self.role(key), Some(ConnectionRole::Lingering { .. }))
    }

    /// Removes a connection if it is closed and none of its operations is in flight.
    #[inline]
    pub(crate) fn remove_if_closed(&mut self, key: SlabKey) {
        if self.table.get(key).is_some_and(|connection| connection.pipe.is_finished()) {
            self.remove(key);
        }
    }

    fn remove(&mut self, key: SlabKey) {
        self.table.remove(key);
    }

    /// Removes closed connections from the front of the lingering queue.
    pub(crate) fn tick(&mut self) {
        while self.lingering.front().is_some_and(|key| !self.is_lingering(*key)) {
            self.lingering.pop_front();
        }
    }

    /// Records a warning, and returns whether it is new.
    pub(crate) fn is_new_warning(&mut self, subject: String, reason: &str) -> bool {
        if self.warnings.len() >= WARNINGS_MAX {
            self.warnings.clear();
        }
        self.warnings.insert((subject, reason.to_owned()))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::harness::Harness;
    use tidelog_connection::NetOp;
    use tidelog_io::Op;

    #[test]
    fn plaintext_connection_does_not_copy_payloads() {
        let mut harness = Harness::new();
        let key = harness.open();
        let mut frame = Vec::new();
        wire::put_frame_head(&mut frame, FrameKind::AppendRequest, [0; 5], &[], 64);
        frame.extend([7; 64]);
        let frame = Bytes::from(frame);

        let Some((_, Op::Recv { buffer, .. })) = harness.io.submitted.last() else {
            panic!("no receive is in flight")
        };
        let payload_address = buffer.bytes.as_ptr().wrapping_add(wire::HEADER_BYTES);
        harness.receive(key, &frame);
        let pipe = &mut harness.connections.get_mut(key).unwrap().pipe;
        assert!(pipe.inbound.frame().unwrap().is_some());
        assert_eq!(pipe.inbound.payload().as_ptr(), payload_address);

        pipe.send(&mut harness.io, [frame.clone()].into());
        let Some(Op::Send { data, .. }) = harness.take_op(NetOp::Send, key) else {
            panic!("no send is in flight")
        };
        assert_eq!(data[0].as_ptr(), frame.as_ptr());
    }

    #[test]
    fn output_queued_after_quiet_send_requests_poll() {
        for (is_quiet, rejects) in [(false, false), (false, true), (true, false), (true, true)] {
            let mut harness = Harness::new();
            let key = harness.open();
            let flush = |harness: &mut Harness| {
                harness.connections.mark_dirty(key);
                harness.connections.flush(&mut harness.io, |_, _, _| Outgoing {
                    frames: [Bytes::from("x")].into(),
                    is_quiet,
                });
            };
            flush(&mut harness);
            assert!(!harness.connections.needs_poll);
            if rejects {
                harness.connections.reject(&mut harness.io, key, RejectionCode::TooManyConnections, "");
            } else {
                flush(&mut harness);
            }
            assert_eq!(harness.connections.needs_poll, is_quiet);
        }
    }
}
