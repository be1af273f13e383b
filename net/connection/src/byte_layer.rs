//! The layer between the bytes of a socket and the bytes of frames. `tidelog-tls` implements it.

use bytes::Bytes;
use core::fmt::Debug;
use core::ops::Range;
use std::path::Path;
use tidelog_types::{DirectoryKey, NodeId, Principal, WallMs};

/// The application protocol (ALPN) that a node offers when it dials.
pub const NODE_PROTOCOL: &[u8] = b"tidelog-node/1";

/// Whether the first bytes of a connection are those of a TLS handshake.
pub fn begins_handshake(bytes: &[u8]) -> bool {
    bytes.starts_with(&[0x16, 0x03])
}

/// The identity that the other end of a connection has proven.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct ProvenIdentity {
    /// The name in its certificate.
    pub principal: Principal,
    /// The key of its data directory, if both ends are running nodes.
    pub key: Option<DirectoryKey>,
}

impl ProvenIdentity {
    /// The node that the certificate names, if it names one.
    pub fn node(&self) -> Option<NodeId> {
        if let Principal::Node(node) = self.principal { Some(node) } else { None }
    }
}

/// A transformation of one connection's byte stream. It does no I/O: its [`Pipe`](crate::Pipe) drives it.
///
/// The pipe holds frames back until the other end is proven, and sends the layer's own bytes without help from its
/// owner. A pipe without a layer copies nothing. A pipe with a layer copies each received byte into its frame buffer,
/// and holds a second buffer of that size for the socket.
pub trait ByteLayer: Debug + Send {
    /// Takes bytes from the socket, which may be cut anywhere, and passes the bytes of frames in them to `frames`. None
    /// are passed before the other end is proven. The layer keeps an incomplete rest for the next call, and bounds it.
    ///
    /// # Errors
    /// If the handshake fails or the bytes are invalid. The error is the reason, and the connection is then broken.
    fn decode(&mut self, received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String>;

    /// Returns the next bytes for the socket: the layer's own, such as those of its handshake, and then all of
    /// `frames`. The pipe also asks without frames: at the start, and after receives and sends.
    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8>;

    /// The other end, once the handshake is complete.
    fn proven(&self) -> Option<&ProvenIdentity>;

    /// Whether the other end has announced the end of its stream.
    fn has_ended(&self) -> bool {
        false
    }
}

/// A source of one [`ByteLayer`] for each connection: the credentials of a node or of a client.
pub trait LayerFactory: Debug + Send + Sync {
    /// The layer of an accepted connection, which may come from a peer or from a client.
    fn accepted(&self) -> Box<dyn ByteLayer>;

    /// The layer of a connection to a node.
    fn dialled(&self) -> Box<dyn ByteLayer>;

    /// Reads or creates the key of a node's data directory, which later connections prove. Only the first call blocks.
    ///
    /// # Errors
    /// The reason why the key cannot be used.
    fn open_directory(&self, dir: &Path) -> Result<DirectoryKey, String>;

    /// The time for which the certificate in use and its chain are valid, if that is known.
    fn validity(&self) -> Option<Range<WallMs>>;
}
