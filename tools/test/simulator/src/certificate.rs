//! A stand-in for the cryptography of TLS, which would not replay. Each end states its name, and then frames pass as they
//! are. The product's queue of handshakes, its roster and its judgement of peers run on top of that.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use tidelog_connection::{ByteLayer, LayerFactory, ProvenIdentity, begins_handshake};
use tidelog_net::internal::{Security, Tls};
use tidelog_types::{DirectoryKey, NodeId, Principal, WallMs, u64_at};

/// The greeting has the length of a frame without content, because the world drops and repeats whole frames.
const GREETING_BYTES: usize = 64;
const NODE_AT: usize = 32;

/// The settings of a node that dials its peers with a certificate. Its clients have none.
pub(crate) fn security(node: NodeId) -> Security {
    let layers = Arc::new(Certificate(node));
    let tls = Tls {
        layers,
        data_dir: PathBuf::new(),
        dials: true,
        is_required: false,
        admins: Vec::new(),
        vouch_for: None,
    };
    Security { tls: Some(tls), loopback_only: false }
}

/// All directories of a node have the same key, so only their incarnations tell them apart.
fn key_of(node: NodeId) -> DirectoryKey {
    DirectoryKey([node.get() as u8; 32])
}

#[derive(Debug)]
struct Certificate(NodeId);

impl LayerFactory for Certificate {
    fn accepted(&self) -> Box<dyn ByteLayer> {
        self.dialled()
    }

    fn dialled(&self) -> Box<dyn ByteLayer> {
        let mut unsent = vec![0; GREETING_BYTES];
        unsent[..2].copy_from_slice(&[0x16, 0x03]);
        unsent[NODE_AT..][..8].copy_from_slice(&self.0.get().to_le_bytes());
        Box::new(Greeting { unsent, heard: Vec::new(), proven: None })
    }

    fn open_directory(&self, _: &Path) -> Result<DirectoryKey, String> {
        Ok(key_of(self.0))
    }

    fn validity(&self) -> Option<std::ops::Range<WallMs>> {
        None
    }
}

#[derive(Debug)]
struct Greeting {
    unsent: Vec<u8>,
    heard: Vec<u8>,
    proven: Option<ProvenIdentity>,
}

impl ByteLayer for Greeting {
    fn decode(&mut self, received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        let (greeting, rest) = received.split_at(received.len().min(GREETING_BYTES - self.heard.len()));
        self.heard.extend_from_slice(greeting);
        if self.heard.len() == GREETING_BYTES {
            let node = NodeId(u64_at(&self.heard, NODE_AT));
            let proven = ProvenIdentity { principal: Principal::Node(node), key: Some(key_of(node)) };
            self.proven =
                Some(begins_handshake(&self.heard).then_some(proven).ok_or("the greeting was lost")?);
            frames(rest);
        }
        Ok(())
    }

    fn encode(&mut self, frames: &[bytes::Bytes]) -> Vec<u8> {
        frames.iter().for_each(|piece| self.unsent.extend_from_slice(piece));
        std::mem::take(&mut self.unsent)
    }

    fn proven(&self) -> Option<&ProvenIdentity> {
        self.proven.as_ref()
    }
}
