//! The secret key that identifies a node's data directory, stored in the file `directory.key` (Ed25519, PKCS #8 version
//! 2).
//!
//! When two nodes connect, each signs a value that is unique to their TLS session (exported keying material; RFC 8446,
//! 7.5). This binds the certificate in use to the data directory, so rotating a certificate needs no further step, and
//! a certificate is worthless without the directory.

use crate::files::{TlsError, read_secret, replace_file};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use std::path::Path;
use tidelog_types::DirectoryKey;

/// The length of a proof of key possession, which consists of the public key and the signature.
pub(crate) const PROOF_BYTES: usize = 32 + 64;

#[derive(Debug)]
pub(crate) struct DirectorySecret(Ed25519KeyPair);

impl DirectorySecret {
    /// Reads the key from `dir`, after creating it durably if it does not exist.
    pub(crate) fn open(dir: &Path) -> Result<DirectorySecret, TlsError> {
        let path = &dir.join("directory.key");
        if !path.try_exists().map_err(TlsError::for_file(path))? {
            let key = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new());
            replace_file(path, key.map_err(TlsError::for_file(path))?.as_ref(), 0o600)?;
        }
        let corrupt_error = |_| {
            TlsError::for_file(path)(
                "the file is corrupt: restore it, or replace the node (`tidelog node replace`)",
            )
        };
        Ed25519KeyPair::from_pkcs8(&read_secret(path)?).map(DirectorySecret).map_err(corrupt_error)
    }

    pub(crate) fn public_key(&self) -> DirectoryKey {
        DirectoryKey(self.0.public_key().as_ref().try_into().expect("an Ed25519 key has 32 bytes"))
    }

    /// Returns a proof of possession of this key: the public key, followed by the signature of `challenge`.
    pub(crate) fn prove(&self, challenge: &[u8]) -> Vec<u8> {
        [self.0.public_key().as_ref(), self.0.sign(challenge).as_ref()].concat()
    }
}

/// Returns the public key in `proof` if its signature of `challenge` is valid, and `None` otherwise.
pub(crate) fn verify(proof: &[u8], challenge: &[u8]) -> Option<DirectoryKey> {
    let (key, signature) = proof.split_first_chunk()?;
    UnparsedPublicKey::new(&ED25519, key).verify(challenge, signature).ok().map(|()| DirectoryKey(*key))
}
