//! Principals: the identities that TLS certificates authenticate.

use crate::ids::id;
use crate::{NodeId, SessionKey};
use serde::{Deserialize, Serialize};

/// The identity in a TLS certificate.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Principal {
    /// A node, including the application that embeds it.
    Node(NodeId),
    /// A user or an application.
    Client(String),
}

impl Principal {
    /// Maximum length of a client's name in bytes.
    pub const NAME_BYTES_MAX: usize = 64;

    /// Validates a client name, or the cluster name in a certificate.
    ///
    /// # Errors
    /// If the name is invalid. The message describes the valid names.
    pub fn check_name(name: &str) -> Result<(), String> {
        let is_allowed = |c: char| c.is_ascii_alphanumeric() || matches!(c, '-' | '_' | '.');
        if (1..=Principal::NAME_BYTES_MAX).contains(&name.len()) && name.chars().all(is_allowed) {
            return Ok(());
        }
        Err(format!(
            "a name must have 1 to {} characters from A-Z, a-z, 0-9, '-', '_' and '.'",
            Principal::NAME_BYTES_MAX
        ))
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
    /// Identifies a client as the owner of sessions, leases, metadata keys and logs. The id is a hash of the client's
    /// name, so two names can collide. The consistent core therefore grants no permissions to a name whose id collides
    /// with that of another name.
    PrincipalId(u32)
);

impl PrincipalId {
    /// No particular client: a node, or any client without TLS. Ownership checks and quotas do not apply to it.
    pub const NONE: PrincipalId = PrincipalId(0);
    /// The number of low bits in a session key, below the owner's id.
    const KEY_BITS: u32 = 96;

    /// Returns the id of the client with this name: the CRC-32C of the name, but at least 1.
    pub fn of(name: &str) -> PrincipalId {
        PrincipalId(crate::checksum(name.as_bytes()).max(1))
    }

    /// Returns the key under which a partition stores this client's session, given the key that the client chose. The
    /// high bits are the client's id, so the keys of different clients cannot collide.
    pub fn session_key(self, client_key: SessionKey) -> SessionKey {
        const HASH_MULTIPLIER: u128 = 0x9e37_79b9_7f4a_7c15_f39c_c061;
        // The id replaces the high 32 bits of the client's key, so mix those into the low bits first.
        let folded = client_key.0 ^ ((client_key.0 >> Self::KEY_BITS) * HASH_MULTIPLIER);
        SessionKey(u128::from(self.0) << Self::KEY_BITS | folded & ((1 << Self::KEY_BITS) - 1))
    }

    /// Returns the client that owns a key produced by [`Self::session_key`].
    pub fn of_session(key: SessionKey) -> PrincipalId {
        PrincipalId((key.0 >> Self::KEY_BITS) as u32)
    }
}

/// The public key of the Ed25519 key pair that a node generates for its data directory the first time it starts with a
/// certificate. The node uses the pair to prove to its peers which data directory it runs on.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct DirectoryKey(pub [u8; 32]);
