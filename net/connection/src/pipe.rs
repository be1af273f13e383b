//! The operations of one TCP connection: receive, send, close.
//!
//! At most one receive and one send are in flight. A pipe is gone ([`Pipe::is_gone`]) only when none of its
//! operations is in flight, so its key is not used again too early.

use crate::{ByteLayer, Inbound, KEY_BITS, ProvenIdentity, SlabKey};
use bytes::{Bytes, BytesMut};
use tidelog_io::{Completion, ConnId, Io, IoError, IoErrorKind, IoTag, Op, Output, Pieces, RecvBuffer};
use tidelog_types::Monotonic;

/// Most bytes of one send, unless a single frame is larger. An urgent message waits for no more than this.
pub const SEND_BYTES_MAX: usize = 512 << 10;
/// Most pieces of one send.
pub const SEND_PIECES_MAX: usize = 512;
/// Most bytes that a layer gets from one receive.
const LAYER_BUFFER_MAX: usize = 256 << 10;

/// The kind of a network operation. It is part of the token.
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
    /// An operation whose completion nothing waits for.
    Forget = 6,
}

/// Returns the I/O token for operation `op` on the slab entry `key`.
#[inline]
pub fn io_tag(op: NetOp, key: SlabKey) -> IoTag {
    IoTag::net((op as u64) << KEY_BITS | key.0)
}

/// Splits a token into its operation and key. Returns `None` if it is not a network operation.
#[inline]
pub fn of_tag(tag: IoTag) -> Option<(NetOp, SlabKey)> {
    let op = match tag.value >> KEY_BITS {
        1 => NetOp::Recv,
        2 => NetOp::Send,
        3 => NetOp::Close,
        4 => NetOp::Accept,
        5 => NetOp::Connect,
        6 => NetOp::Forget,
        _ => return None,
    };
    Some((op, SlabKey(tag.value & ((1 << KEY_BITS) - 1))))
}

/// Closes a connection that has no pipe.
pub fn close_stray(io: &mut dyn Io, conn: ConnId) {
    io.submit(io_tag(NetOp::Forget, SlabKey(0)), Op::Close { conn });
}

/// A connection.
#[derive(Debug)]
pub struct Pipe {
    /// The frames that have arrived.
    pub inbound: Inbound,
    layered: Option<Box<LayerState>>,
    conn: ConnId,
    key: SlabKey,
    receiving: bool,
    /// Whether the owner's last frames have not left yet.
    sending: bool,
    closing: bool,
    closed: bool,
    /// The time at which the last bytes arrived, or the connection was made.
    pub last_received: Monotonic,
    /// The time at which the incomplete frame began to arrive, and its number.
    partial: Option<(Monotonic, u64)>,
    /// The time at which the last send began.
    pub last_sent: Monotonic,
}

/// The state of a pipe that has a [`ByteLayer`].
#[derive(Debug)]
struct LayerState {
    layer: Box<dyn ByteLayer>,
    /// The owner's frames, while they wait for the handshake or for a send of the layer's own bytes.
    waiting: Pieces,
    /// Whether a send is in flight on the socket.
    writing: bool,
    /// The buffer of the socket, between two receives.
    spare: BytesMut,
    /// Whether the layer has failed. It gets no more bytes then, but may still tell the other end the reason.
    failed: bool,
}

impl Pipe {
    /// A pipe for the connection `conn`. Completions of its operations carry `key`.
    pub fn new(conn: ConnId, key: SlabKey, inbound: Inbound, now: Monotonic) -> Pipe {
        Pipe {
            inbound,
            layered: None,
            conn,
            key,
            receiving: false,
            sending: false,
            closing: false,
            closed: false,
            last_received: now,
            partial: None,
            last_sent: now,
        }
    }

    /// Sets the key that its completions carry. Call it before the first operation.
    pub fn name(&mut self, key: SlabKey) {
        self.key = key;
    }

    /// Passes all bytes of a dialled connection through `layer`, and starts its handshake. Call it after [`Self::name`],
    /// before the first receive or send.
    pub fn set_layer(&mut self, io: &mut dyn Io, layer: Box<dyn ByteLayer>) {
        let (waiting, spare) = Default::default();
        self.layered = Some(Box::new(LayerState { layer, waiting, writing: false, spare, failed: false }));
        self.send_layered(io, false);
    }

    /// Passes all bytes of an accepted connection through `layer`, beginning with [`Inbound::first_bytes`]. No receive
    /// may be in flight.
    ///
    /// # Errors
    /// If the layer fails.
    pub fn accept_layer(&mut self, io: &mut dyn Io, layer: Box<dyn ByteLayer>) -> Result<(), IoError> {
        let first = BytesMut::from(self.inbound.first_bytes());
        self.inbound.discard();
        self.set_layer(io, layer);
        self.received_layered(io, first)
    }

    /// Whether the connection has a layer.
    pub fn is_layered(&self) -> bool {
        self.layered.is_some()
    }

    /// Whether its layer has failed.
    pub fn has_failed(&self) -> bool {
        self.layered.as_ref().is_some_and(|layered| layered.failed)
    }

    /// The identity that the other end has proven. A pipe with a layer has one before its first frame.
    pub fn proven(&self) -> Option<&ProvenIdentity> {
        self.layered.as_ref()?.layer.proven()
    }

    /// Whether the frames of the last [`Self::send`] have not left yet.
    pub fn is_sending(&self) -> bool {
        self.sending
    }

    /// Whether a receive is in flight.
    pub fn is_receiving(&self) -> bool {
        self.receiving
    }

    /// Whether the other end has gone. Ask this while nothing is received; otherwise the receive tells it.
    pub fn is_abandoned(&self, io: &dyn Io) -> bool {
        !self.closing && io.is_abandoned(self.conn)
    }

    /// See [`Io::limit_unsent`].
    pub fn limit_unsent(&self, io: &dyn Io, bytes: u32) {
        io.limit_unsent(self.conn, bytes);
    }

    /// Whether a close was started.
    pub fn is_closing(&self) -> bool {
        self.closing
    }

    /// Starts a receive, unless one is in flight. All complete frames must have been taken.
    pub fn receive(&mut self, io: &mut dyn Io) {
        if self.receiving || self.closing {
            return;
        }
        let buffer = match &mut self.layered {
            None => self.inbound.lend(),
            Some(layered) => {
                self.inbound.prepare();
                let (bytes, room) =
                    (std::mem::take(&mut layered.spare), self.inbound.holds().min(LAYER_BUFFER_MAX));
                let fits = (room..=2 * room).contains(&bytes.capacity());
                if fits { RecvBuffer { aligned: None, bytes, room } } else { RecvBuffer::new(room) }
            }
        };
        self.receiving = true;
        io.submit(io_tag(NetOp::Recv, self.key), Op::Recv { conn: self.conn, buffer });
    }

    /// Sends frames.
    ///
    /// # Panics
    /// If a send is in flight.
    pub fn send(&mut self, io: &mut dyn Io, data: Pieces) {
        self.send_as(io, data, false);
    }

    /// Like [`Self::send`]. With `is_quiet`, it uses [`Op::SendQuietly`].
    ///
    /// # Panics
    /// If a send is in flight.
    #[inline]
    pub fn send_as(&mut self, io: &mut dyn Io, data: Pieces, is_quiet: bool) {
        assert!(!self.sending, "one send in flight on a connection");
        if self.closing || data.is_empty() {
            return;
        }
        self.sending = true;
        self.last_sent = io.clock().now;
        match &mut self.layered {
            None => self.submit_send(io, data, is_quiet),
            Some(layered) => {
                layered.waiting = data;
                self.send_layered(io, is_quiet);
            }
        }
    }

    /// Sends the layer's own bytes, and the waiting frames if the other end is proven, unless the socket is busy.
    fn send_layered(&mut self, io: &mut dyn Io, is_quiet: bool) {
        let Some(layered) = self.layered.as_mut().filter(|layered| !layered.writing && !self.closing) else {
            return;
        };
        let takes_frames = layered.layer.proven().is_some() && !layered.failed;
        let frames = if takes_frames { std::mem::take(&mut layered.waiting) } else { Pieces::new() };
        let data = layered.layer.encode(&frames);
        if !data.is_empty() {
            layered.writing = true;
            self.submit_send(io, [Bytes::from(data)].into(), is_quiet && takes_frames);
        }
    }

    #[inline]
    fn submit_send(&self, io: &mut dyn Io, data: Pieces, is_quiet: bool) {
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
    #[inline(always)]
    pub fn received(&mut self, io: &mut dyn Io, completion: Completion) -> Result<usize, IoError> {
        self.receiving = false;
        match completion.result? {
            Output::Received { buffer, bytes } => {
                if bytes > 0 {
                    self.last_received = io.clock().now;
                }
                if self.layered.is_none() {
                    self.inbound.give_back(buffer, bytes);
                } else {
                    self.inbound.adapt(bytes, buffer.free() == 0);
                    self.received_layered(io, buffer.bytes)?;
                    if self.layered.as_ref().is_some_and(|layered| layered.layer.has_ended()) {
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

    /// Decodes received bytes into the frame buffer, and sends the layer's answer.
    #[inline(never)] // the plain path does not pay for its stack frame
    fn received_layered(&mut self, io: &mut dyn Io, mut bytes: BytesMut) -> Result<(), IoError> {
        let Some(layered) = self.layered.as_mut().filter(|it| !it.failed && !self.closing) else {
            return Ok(());
        };
        let decoded = layered.layer.decode(&bytes, &mut |frames| self.inbound.push(frames));
        bytes.clear();
        (layered.spare, layered.failed) = (bytes, decoded.is_err());
        self.send_layered(io, false);
        decoded.map_err(|message| IoError {
            kind: IoErrorKind::Other,
            operation: "decode",
            subject: "received bytes".into(),
            message,
        })
    }

    /// Notes since when a frame has been incomplete. Call it after the complete frames were taken.
    #[inline]
    pub fn note_partial(&mut self, now: Monotonic) {
        let frame = self.inbound.frames();
        self.partial = match self.partial {
            _ if !self.inbound.is_partial() => None,
            Some((since, same)) if same == frame => Some((since, same)),
            _ => Some((now, frame)),
        };
    }

    /// The time at which the incomplete frame began to arrive; none if there is no incomplete frame.
    pub fn partial_since(&self) -> Option<Monotonic> {
        self.partial.map(|(since, _)| since)
    }

    /// Restarts the silence timers after this process was suspended, since the other end did not cause that silence.
    pub fn reset_timeouts(&mut self, now: Monotonic) {
        self.last_received = now;
        if let Some((since, _)) = &mut self.partial {
            *since = now;
        }
    }

    /// Handles a completed send. Returns whether the frames of [`Self::send`] have left, rather than only bytes of the
    /// layer.
    ///
    /// # Errors
    /// If the connection is broken.
    #[inline(always)]
    pub fn sent(&mut self, io: &mut dyn Io, completion: Completion) -> Result<bool, IoError> {
        let Some(layered) = &mut self.layered else {
            self.sending = false;
            return completion.result.map(|_| true);
        };
        layered.writing = false;
        let have_left = self.sending && layered.waiting.is_empty();
        self.sending &= !have_left;
        completion.result?;
        self.send_layered(io, false);
        Ok(have_left)
    }

    /// Handles the completed close.
    pub fn closed(&mut self) {
        self.closed = true;
    }

    /// Whether it is closed and none of its operations is in flight.
    #[inline]
    pub fn is_gone(&self) -> bool {
        self.closed
            && !self.receiving
            && !self.layered.as_ref().map_or(self.sending, |layered| layered.writing)
    }
}
