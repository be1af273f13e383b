//! The layer between the bytes of a socket and the bytes of frames.

use bytes::Bytes;
use core::fmt::Debug;

/// A transformation of one connection's byte stream, such as TLS. It does no I/O: its [`Pipe`](crate::Pipe) drives it.
///
/// The pipe holds frames back until the layer is established, and sends the layer's own bytes without help from its
/// owner. A pipe without a layer copies nothing. A pipe with a layer copies each received byte into its frame buffer,
/// and holds a second buffer of that size for the socket.
pub trait ByteLayer: Debug + Send {
    /// Takes bytes from the socket, which may be cut anywhere, and appends the bytes of frames in them to `frames`. The
    /// layer keeps an incomplete rest for the next call, and must bound it.
    ///
    /// # Errors
    /// If the handshake fails or the bytes are invalid. The error is the reason, and the connection is then broken.
    fn decode(&mut self, received: &[u8], frames: &mut Vec<u8>) -> Result<(), String>;

    /// Returns the next bytes for the socket: the layer's own, such as those of its handshake, and then all of
    /// `frames`. The pipe also asks without frames: at the start, and after receives and sends.
    fn encode(&mut self, frames: Vec<Bytes>) -> Vec<Bytes>;

    /// Whether the handshake has come far enough for frames to be sent.
    fn is_established(&self) -> bool;

    /// The name that the other end has proven in the handshake, if any.
    fn peer_name(&self) -> Option<&str>;
}
