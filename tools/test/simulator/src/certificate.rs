//! A fake TLS layer, because real cryptography would not be deterministic. Each end sends its node id in a fake
//! handshake, and then frames pass through unencrypted. The product's handshake queue, its peer allowlist and its
//! validation of peers run on top of this layer.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidelog_connection::{ByteLayer, LayerFactory, VerifiedIdentity, is_tls_handshake};
use tidelog_net::internal::{Security, Tls};
use tidelog_types::{DirectoryKey, NodeId, Principal, WallMs, u64_at};

/// The fake handshake is as long as an empty frame, because the simulated network drops and duplicates entire frames.
const HANDSHAKE_BYTES: usize = 64;
const NODE_ID_OFFSET: usize = 32;

/// Returns the security settings of a node that connects to its peers with a certificate. Its clients have no
/// certificates.
pub(crate) fn security(node: NodeId) -> Security {
    let layer_factory = Arc::new(FakeCertificate(node));
    let tls = Tls {
        layer_factory,
        data_dir: PathBuf::new(),
        dials_with_tls: true,
        is_required: false,
        admins: Vec::new(),
        trusted_member: None,
    };
    Security { tls: Some(tls), loopback_only: false }
}

/// Returns the public key with which a node proves which data directory it runs on. Here all data directories of a node
/// have the same key, so only their incarnations distinguish them.
fn directory_key(node: NodeId) -> DirectoryKey {
    DirectoryKey([node.get() as u8; 32])
}

#[derive(Debug)]
struct FakeCertificate(NodeId);

impl LayerFactory for FakeCertificate {
    fn server_layer(&self) -> Box<dyn ByteLayer> {
        self.client_layer()
    }

    fn client_layer(&self) -> Box<dyn ByteLayer> {
        let mut unsent = vec![0; HANDSHAKE_BYTES];
        // A real TLS handshake record begins with these two bytes, by which the receiver recognizes TLS.
        unsent[..2].copy_from_slice(&[0x16, 0x03]);
        unsent[NODE_ID_OFFSET..][..8].copy_from_slice(&self.0.get().to_le_bytes());
        Box::new(FakeTlsLayer { unsent, peer_handshake: Vec::new(), peer_identity: None })
    }

    fn open_directory(&self, _: &Path) -> Result<DirectoryKey, String> {
        Ok(directory_key(self.0))
    }

    fn validity(&self) -> Option<std::ops::Range<WallMs>> {
        None
    }
}

#[derive(Debug)]
struct FakeTlsLayer {
    unsent: Vec<u8>,
    peer_handshake: Vec<u8>,
    peer_identity: Option<VerifiedIdentity>,
}

impl ByteLayer for FakeTlsLayer {
    fn decode(&mut self, received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let (handshake, after_handshake) =
            received.split_at(received.len().min(HANDSHAKE_BYTES - self.peer_handshake.len()));
        self.peer_handshake.extend_from_slice(handshake);
        if self.peer_handshake.len() == HANDSHAKE_BYTES {
            let node = NodeId(u64_at(&self.peer_handshake, NODE_ID_OFFSET));
            let identity =
                VerifiedIdentity { principal: Principal::Node(node), key: Some(directory_key(node)) };
            self.peer_identity = Some(
                is_tls_handshake(&self.peer_handshake).then_some(identity).ok_or("the greeting was lost")?,
            );
            frames(after_handshake);
        }
        Ok(())
    }

    fn encode(&mut self, frames: &[bytes::Bytes]) -> Vec<u8> {
        frames.iter().for_each(|buffer| self.unsent.extend_from_slice(buffer));
        std::mem::take(&mut self.unsent)
    }

    fn verified_identity(&self) -> Option<&VerifiedIdentity> {
        self.peer_identity.as_ref()
    }
}
