//! Principals: the parties that certificates name.

use crate::ids::id;
use crate::{NodeId, SessionKey};
use serde::{Deserialize, Serialize};

/// The party that a certificate names.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Principal {
    /// A node, together with the program that embeds it.
    Node(NodeId),
    /// A person or a program.
    Client(String),
}

impl Principal {
    /// The most bytes of a client's name.
    pub const NAME_BYTES_MAX: usize = 64;

    /// Checks the name of a client, or of the cluster in a certificate.
    ///
    /// # Errors
    /// A description of valid names.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if (1..=Principal::NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(());
        }
        Err(format!("a name has 1 to {} letters, digits, '-', '_' and '.'", Principal::NAME_BYTES_MAX))
    }
}

impl core::fmt::Display for Principal {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            Principal::Node(node) => write!(f, "node {node}"),
            Principal::Client(name) => write!(f, "client {name}"),
        }
    }
}

id!(
    /// A client as the owner of sessions, leases, keys and logs. The consistent core gives no rights to a name whose id
    /// another name has.
    PrincipalId(u32)
);

impl PrincipalId {
    /// No particular client: a node, or anybody without TLS. No ownership and no quota restricts it.
    pub const NONE: PrincipalId = PrincipalId(0);
    /// The bits of a session's key below its owner.
    const KEY_BITS: u32 = 96;

    /// The id of the client with this name: its CRC32C, and at least 1.
    pub fn of(name: &str) -> PrincipalId {
        PrincipalId(crate::checksum(name.as_bytes()).max(1))
    }

    /// Returns the key under which a partition keeps this client's session. It begins with the client's id.
    pub fn session_key(self, chosen: SessionKey) -> SessionKey {
        const SPREAD: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c061;
        let folded = chosen.0 ^ ((chosen.0 >> Self::KEY_BITS) * SPREAD);
        SessionKey(u128::from(self.0) << Self::KEY_BITS | folded & ((1 << Self::KEY_BITS) - 1))
    }

    /// The client that a key of [`Self::session_key`] belongs to.
    pub fn of_session(key: SessionKey) -> PrincipalId {
        PrincipalId((key.0 >> Self::KEY_BITS) as u32)
    }
}

/// The public half of the Ed25519 key that a data directory creates at its first start with a certificate.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryKey(pub [u8; 32]);
