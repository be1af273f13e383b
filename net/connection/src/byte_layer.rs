//! The layer that transforms a socket's bytes into frame bytes and back. `tidelog-tls` implements it.

use bytes::Bytes;
use core::fmt::Debug;
use core::ops::Range;
use std::path::Path;
use tidelog_types::{DirectoryKey, NodeId, Principal, WallMs};

/// The application protocol (ALPN) that a node offers when it connects to a peer.
pub const NODE_PROTOCOL: &[u8] = b"tidelog-node/1";

/// Whether the first bytes of a connection are those of a TLS handshake.
pub fn is_tls_handshake(bytes: &[u8]) -> bool {
    // The record type "handshake", followed by the major protocol version.
    bytes.starts_with(&[0x16, 0x03])
}

/// The authenticated identity of the remote end of a connection.
#[derive(Clone, PartialEq, Eq, Debug)]
pub struct VerifiedIdentity {
    /// The name in the remote end's certificate.
    pub principal: Principal,
    /// The public key with which the remote node proves which data directory it runs on, if both ends are running
    /// nodes.
    pub key: Option<DirectoryKey>,
}

impl VerifiedIdentity {
    /// The node that the certificate names, if it names one.
    pub fn node(&self) -> Option<NodeId> {
        if let Principal::Node(node) = self.principal { Some(node) } else { None }
    }
}

/// A transformation of one connection's byte stream. It does no I/O itself, and is driven by its [`Pipe`](crate::Pipe).
///
/// The pipe holds frames back until the remote end is authenticated, and sends the layer's own bytes without involving
/// the pipe's owner. A pipe without a layer copies nothing. A pipe with a layer copies each received byte into its
/// frame buffer, and needs a second buffer of the same size for the socket.
pub trait ByteLayer: Debug + Send {
    /// Decodes bytes from the socket, which may be split at any point, and passes the resulting frame bytes to
    /// `frames`. No frame bytes are passed before the remote end is authenticated. The layer buffers a bounded amount
    /// of incomplete input for the next call.
    ///
    /// # Errors
    /// If the handshake fails or the bytes are invalid. The error describes the reason, and the connection is then
    /// unusable.
    fn decode(&mut self, received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String>;

    /// Returns the next bytes for the socket: first the layer's own, such as handshake messages, and then all of
    /// `frames`, encoded. The pipe also calls this without frames, at the start and after receives and sends.
    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8>;

    /// The identity of the remote end, once the handshake is complete.
    fn verified_identity(&self) -> Option<&VerifiedIdentity>;

    /// Whether the handshake is complete. Only a layer for a Kafka listener can complete it without an identity.
    fn is_established(&self) -> bool {
        self.verified_identity().is_some()
    }

    /// Whether the remote end has announced the end of its stream.
    fn is_remote_closed(&self) -> bool {
        false
    }

    /// Makes the next [`Self::encode`] announce the end of this side's stream. No frames may follow.
    fn close(&mut self) {}
}

/// Creates a [`ByteLayer`] for each connection, from the credentials of a node or a client.
pub trait LayerFactory: Debug + Send + Sync {
    /// Creates the layer for an accepted connection, which may come from a peer or from a client.
    fn server_layer(&self) -> Box<dyn ByteLayer>;

    /// Creates the layer for an outgoing connection to a node.
    fn client_layer(&self) -> Box<dyn ByteLayer>;

    /// Reads or creates the key pair in a node's data directory, and returns its public key. On later connections, the
    /// node proves that it has the private key, so that peers can tell which data directory it runs on. Only the first
    /// call blocks.
    ///
    /// # Errors
    /// If the key cannot be used. The error describes the reason.
    fn open_directory(&self, dir: &Path) -> Result<DirectoryKey, String>;

    /// The validity period of the certificate in use and its chain, if it is known.
    fn validity(&self) -> Option<Range<WallMs>>;
}
