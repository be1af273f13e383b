//! A `Pipe` submits the I/O operations of one TCP connection (receive, send and close) and handles their completions.
//!
//! At most one receive and one send are in flight. The owner stores its pipes in a slab, and each operation's I/O tag
//! carries the pipe's slab key, by which the completion finds the pipe. So a closed pipe may only be removed once none
//! of its operations is in flight ([`Pipe::is_finished`]). Otherwise its key would be reused too early.

use crate::{ByteLayer, Inbound, KEY_BITS, SlabKey, VerifiedIdentity};
use bytes::{Bytes, BytesMut};
use tidelog_io::{
    BufferList, Completion, CongestionWindow, ConnId, Io, IoError, IoErrorKind, IoTag, Op, Output, RecvBuffer,
};
use tidelog_types::Monotonic;

/// The maximum bytes in one send, unless a single frame is larger. This bounds how much data is sent before an urgent
/// message gets its turn.
pub const SEND_BYTES_MAX: usize = 512 << 10;
/// The maximum number of buffers in one vectored send.
pub const SEND_BUFFERS_MAX: usize = 512;
/// The maximum bytes that one receive passes to a byte layer (TLS).
const LAYER_BUFFER_MAX: usize = 256 << 10;

/// The kind of a network operation. It is encoded in the operation's I/O tag.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[repr(u8)]
pub enum NetOp {
    /// Receive on a connection.
    Recv = 1,
    /// Send on a connection.
    Send = 2,
    /// Close a connection.
    Close = 3,
    /// Accept a connection.
    Accept = 4,
    /// Connect to an address.
    Connect = 5,
    /// An operation whose completion is ignored.
    Detached = 6,
}

/// Returns the I/O tag for operation `op` on the slab entry `key`.
#[inline]
pub fn io_tag(op: NetOp, key: SlabKey) -> IoTag {
    IoTag::net((op as u64) << KEY_BITS | key.0)
}

/// Splits an I/O tag into its operation and key. Returns `None` if the tag is not that of a network operation.
#[inline]
pub fn parse_io_tag(tag: IoTag) -> Option<(NetOp, SlabKey)> {
    let op = match tag.value >> KEY_BITS {
        1 => NetOp::Recv,
        2 => NetOp::Send,
        3 => NetOp::Close,
        4 => NetOp::Accept,
        5 => NetOp::Connect,
        6 => NetOp::Detached,
        _ => return None,
    };
    Some((op, SlabKey(tag.value & ((1 << KEY_BITS) - 1))))
}

/// Closes a connection that has no pipe.
pub fn close_stray(io: &mut dyn Io, conn: ConnId) {
    io.submit(io_tag(NetOp::Detached, SlabKey(0)), Op::Close { conn });
}

/// A framed TCP connection, optionally with a byte layer (TLS) between the socket and the frames.
#[derive(Debug)]
pub struct Pipe {
    /// The frames that have arrived.
    pub inbound: Inbound,
    layer_state: Option<Box<LayerState>>,
    conn: ConnId,
    key: SlabKey,
    receiving: bool,
    /// Whether the frames of the last `send` call have not been completely sent yet.
    sending: bool,
    /// Whether the close was submitted.
    closing: bool,
    /// Whether the close has completed.
    closed: bool,
    /// The time at which bytes last arrived, or at which the connection was established.
    pub last_received: Monotonic,
    /// The time at which the incomplete frame began to arrive, and the number of frames before it, which identifies the
    /// frame.
    partial_frame: Option<(Monotonic, u64)>,
    /// The bytes of that frame that have arrived.
    partial_bytes: usize,
    /// The time at which the last send began.
    pub last_sent: Monotonic,
}

/// The state of a pipe that has a [`ByteLayer`].
#[derive(Debug)]
struct LayerState {
    layer: Box<dyn ByteLayer>,
    /// Outgoing frames that wait for the handshake, or for a send of the layer's own bytes to complete.
    pending_frames: BufferList,
    /// Whether a send is in flight on the socket. Unlike `Pipe::sending`, this includes sends of the layer's own bytes,
    /// such as handshake messages.
    writing: bool,
    /// The socket's receive buffer, which is stored here between receives.
    recv_buffer: BytesMut,
    /// Whether the layer has failed. It then gets no more input, but may still send the reason to the other end.
    failed: bool,
}

impl Pipe {
    /// Creates a pipe for the connection `conn`. The completions of its operations carry `key`.
    pub fn new(conn: ConnId, key: SlabKey, inbound: Inbound, now: Monotonic) -> Pipe {
        Pipe {
            inbound,
            layer_state: None,
            conn,
            key,
            receiving: false,
            sending: false,
            closing: false,
            closed: false,
            last_received: now,
            partial_frame: None,
            partial_bytes: 0,
            last_sent: now,
        }
    }

    /// Sets the key that the pipe's completions carry. Call this before the first operation.
    pub fn set_key(&mut self, key: SlabKey) {
        self.key = key;
    }

    /// Passes all bytes of an outgoing connection through `layer`, and starts the layer's handshake. Call this after
    /// [`Self::set_key`] and before the first receive or send.
    pub fn set_layer(&mut self, io: &mut dyn Io, layer: Box<dyn ByteLayer>) {
        let (pending_frames, recv_buffer) = Default::default();
        self.layer_state =
            Some(Box::new(LayerState { layer, pending_frames, writing: false, recv_buffer, failed: false }));
        self.send_through_layer(io, false);
    }

    /// Passes all bytes of an accepted connection through `layer`, beginning with [`Inbound::first_bytes`]. No receive
    /// may be in flight.
    ///
    /// # Errors
    /// If the layer fails.
    pub fn accept_layer(&mut self, io: &mut dyn Io, layer: Box<dyn ByteLayer>) -> Result<(), IoError> {
        let first_bytes = BytesMut::from(self.inbound.first_bytes());
        self.inbound.discard();
        self.set_layer(io, layer);
        self.receive_through_layer(io, first_bytes)
    }

    /// Whether the connection has a byte layer.
    pub fn has_layer(&self) -> bool {
        self.layer_state.is_some()
    }

    /// Whether the byte layer has failed, for example in the TLS handshake.
    pub fn has_layer_failed(&self) -> bool {
        self.layer_state.as_ref().is_some_and(|state| state.failed)
    }

    /// Returns the authenticated identity of the other end. A pipe with a layer knows it before its first frame.
    pub fn peer_identity(&self) -> Option<&VerifiedIdentity> {
        self.layer_state.as_ref()?.layer.verified_identity()
    }

    /// Whether the frames of the last [`Self::send`] have not been completely sent yet.
    pub fn is_sending(&self) -> bool {
        self.sending
    }

    /// Whether a receive is in flight.
    pub fn is_receiving(&self) -> bool {
        self.receiving
    }

    /// Whether the other end has closed the connection. Use this while no receive is in flight, because otherwise the
    /// receive reports the close.
    pub fn is_peer_closed(&self, io: &dyn Io) -> bool {
        !self.closing && io.is_peer_closed(self.conn)
    }

    /// Limits the unsent bytes that the kernel buffers for the connection. See [`Io::limit_unsent`].
    pub fn limit_unsent(&self, io: &dyn Io, bytes: u32) {
        io.limit_unsent(self.conn, bytes);
    }

    /// Returns the kernel's estimate of how fast the connection can send. See [`Io::congestion_window`].
    pub fn congestion_window(&self, io: &dyn Io) -> Option<CongestionWindow> {
        io.congestion_window(self.conn)
    }

    /// Whether a close was started.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Starts a receive, unless one is in flight. All complete frames must have been consumed.
    pub fn receive(&mut self, io: &mut dyn Io) {
        if self.receiving || self.closing {
            return;
        }
        let buffer = match &mut self.layer_state {
            None => self.inbound.lend_buffer(),
            Some(state) => {
                self.inbound.prepare_push();
                let bytes = std::mem::take(&mut state.recv_buffer);
                let room = self.inbound.lent_bytes().min(LAYER_BUFFER_MAX);
                // Reuse the previous buffer unless it is too small or more than twice as large as needed.
                let is_reusable = (room..=2 * room).contains(&bytes.capacity());
                if is_reusable { RecvBuffer { aligned: None, bytes, room } } else { RecvBuffer::new(room) }
            }
        };
        self.receiving = true;
        io.submit(io_tag(NetOp::Recv, self.key), Op::Recv { conn: self.conn, buffer });
    }

    /// Sends frames.
    ///
    /// # Panics
    /// If a send is in flight.
    pub fn send(&mut self, io: &mut dyn Io, data: BufferList) {
        self.send_with(io, data, false);
    }

    /// Like [`Self::send`], but with `is_quiet` it uses [`Op::SendQuietly`], whose immediate success does not wake the
    /// event loop.
    ///
    /// # Panics
    /// If a send is in flight.
    #[inline]
    pub fn send_with(&mut self, io: &mut dyn Io, data: BufferList, is_quiet: bool) {
        assert!(!self.sending, "a connection must not start a send while another is in flight");
        if self.closing || data.is_empty() {
            return;
        }
        self.sending = true;
        self.last_sent = io.clock().now;
        match &mut self.layer_state {
            None => self.submit_send(io, data, is_quiet),
            Some(state) => {
                state.pending_frames = data;
                self.send_through_layer(io, is_quiet);
            }
        }
    }

    /// Sends the layer's own bytes, followed by the pending frames if the other end is authenticated. Does nothing
    /// while a send is in flight on the socket.
    fn send_through_layer(&mut self, io: &mut dyn Io, is_quiet: bool) {
        let Some(state) = self.layer_state.as_mut().filter(|state| !state.writing && !self.closing) else {
            return;
        };
        let accepts_frames = state.layer.verified_identity().is_some() && !state.failed;
        let frames =
            if accepts_frames { std::mem::take(&mut state.pending_frames) } else { BufferList::new() };
        let data = state.layer.encode(&frames);
        if !data.is_empty() {
            state.writing = true;
            self.submit_send(io, [Bytes::from(data)].into(), is_quiet && accepts_frames);
        }
    }

    #[inline]
    fn submit_send(&self, io: &mut dyn Io, data: BufferList, is_quiet: bool) {
        let conn = self.conn;
        io.submit(
            io_tag(NetOp::Send, self.key),
            if is_quiet { Op::SendQuietly { conn, data } } else { Op::Send { conn, data } },
        );
    }

    /// Closes the connection. Operations in flight complete with an error.
    pub fn close(&mut self, io: &mut dyn Io) {
        if !self.closing {
            self.closing = true;
            self.inbound.discard();
            io.submit(io_tag(NetOp::Close, self.key), Op::Close { conn: self.conn });
        }
    }

    /// Handles a completed receive. Returns the number of received bytes; 0 is the end of the stream.
    ///
    /// # Errors
    /// If the connection is broken, or its layer has failed.
    #[inline]
    pub fn complete_receive(&mut self, io: &mut dyn Io, completion: Completion) -> Result<usize, IoError> {
        self.receiving = false;
        match completion.result? {
            Output::Received { buffer, bytes } => {
                if bytes > 0 {
                    self.last_received = io.clock().now;
                }
                if self.layer_state.is_none() {
                    self.inbound.return_buffer(buffer, bytes);
                } else {
                    self.inbound.adapt_size(bytes, buffer.free() == 0);
                    self.receive_through_layer(io, buffer.bytes)?;
                    if self.layer_state.as_ref().is_some_and(|state| state.layer.is_remote_closed()) {
                        return Ok(0);
                    }
                }
                if self.closing {
                    self.inbound.discard();
                }
                Ok(bytes)
            }
            _ => Ok(0),
        }
    }

    /// Decodes received bytes into the frame buffer, and sends any response of the layer.
    fn receive_through_layer(&mut self, io: &mut dyn Io, mut bytes: BytesMut) -> Result<(), IoError> {
        let Some(state) = self.layer_state.as_mut().filter(|state| !state.failed && !self.closing) else {
            return Ok(());
        };
        let decoded = state.layer.decode(&bytes, &mut |frames| self.inbound.push(frames));
        bytes.clear();
        (state.recv_buffer, state.failed) = (bytes, decoded.is_err());
        self.send_through_layer(io, false);
        decoded.map_err(|message| IoError {
            kind: IoErrorKind::Other,
            operation: "decode",
            subject: "received bytes".into(),
            message,
        })
    }

    /// Records when the current incomplete frame began to arrive. Call this after consuming the complete frames.
    #[inline]
    pub fn track_partial_frame(&mut self, now: Monotonic) {
        let frame_number = self.inbound.frames_consumed();
        if !self.receiving {
            self.partial_bytes = self.inbound.arrived_bytes(); // while a receive is in flight, it owns the buffers
        }
        self.partial_frame = match self.partial_frame {
            _ if !self.inbound.is_partial() => None,
            Some((since, tracked_frame)) if tracked_frame == frame_number => Some((since, tracked_frame)),
            _ => Some((now, frame_number)),
        };
    }

    /// Returns the time at which the incomplete frame began to arrive, or `None` if there is no such frame.
    pub fn partial_since(&self) -> Option<Monotonic> {
        self.partial_frame.map(|(since, _)| since)
    }

    /// Returns how many bytes of the incomplete frame had arrived at the last [`Self::track_partial_frame`].
    pub fn partial_bytes(&self) -> usize {
        self.partial_bytes
    }

    /// Restarts the receive timeouts after this process was suspended, because the other end did not cause that delay.
    pub fn reset_timeouts(&mut self, now: Monotonic) {
        self.last_received = now;
        if let Some((since, _)) = &mut self.partial_frame {
            *since = now;
        }
    }

    /// Handles a completed send. Returns `true` if it carried the frames of [`Self::send`], and `false` if it carried
    /// only the layer's own bytes.
    ///
    /// # Errors
    /// If the connection is broken.
    #[inline]
    pub fn complete_send(&mut self, io: &mut dyn Io, completion: Completion) -> Result<bool, IoError> {
        let Some(state) = &mut self.layer_state else {
            self.sending = false;
            return completion.result.map(|_| true);
        };
        state.writing = false;
        let frames_sent = self.sending && state.pending_frames.is_empty();
        self.sending &= !frames_sent;
        completion.result?;
        self.send_through_layer(io, false);
        Ok(frames_sent)
    }

    /// Handles the completed close.
    pub fn complete_close(&mut self) {
        self.closed = true;
    }

    /// Whether the pipe is closed and none of its operations is in flight, so that it can be removed.
    #[inline]
    pub fn is_finished(&self) -> bool {
        self.closed
            && !self.receiving
            && !self.layer_state.as_ref().map_or(self.sending, |state| state.writing)
    }
}
