//! The secret key of a data directory, in its file `directory.key` (Ed25519, PKCS #8 version 2).
//!
//! Two nodes each sign a value that only their TLS session has (RFC 8446, 7.5). That binds the certificate in use to the
//! data directory, so a new certificate needs no further step, and a certificate without the directory is worthless.

use crate::credentials::{TlsError, read_secret, replace_file};
use ring::signature::{ED25519, Ed25519KeyPair, KeyPair, UnparsedPublicKey};
use std::path::Path;
use tidelog_types::DirectoryKey;

/// The bytes of a proof: the public key and the signature.
pub(crate) const PROOF_BYTES: usize = 32 + 64;

#[derive(Debug)]
pub(crate) struct DirectorySecret(Ed25519KeyPair);

impl DirectorySecret {
    /// Reads the key, which it first creates durably if there is none.
    pub(crate) fn open(dir: &Path) -> Result<DirectorySecret, TlsError> {
        let path = &dir.join("directory.key");
        if !path.try_exists().map_err(TlsError::at(path))? {
            let key = Ed25519KeyPair::generate_pkcs8(&ring::rand::SystemRandom::new());
            replace_file(path, key.map_err(TlsError::at(path))?.as_ref(), 0o600)?;
        }
        let damaged = |_| {
            TlsError::at(path)("it is damaged: restore it, or replace the node (`tidelog member replace`)")
        };
        Ed25519KeyPair::from_pkcs8(&read_secret(path)?).map(DirectorySecret).map_err(damaged)
    }

    pub(crate) fn public(&self) -> DirectoryKey {
        DirectoryKey(self.0.public_key().as_ref().try_into().expect("an Ed25519 key has 32 bytes"))
    }

    pub(crate) fn prove(&self, session: &[u8]) -> Vec<u8> {
        [self.0.public_key().as_ref(), self.0.sign(session).as_ref()].concat()
    }
}

/// Returns the key that has made a proof for this session, or `None` if the proof is wrong.
pub(crate) fn verify(proof: &[u8], session: &[u8]) -> Option<DirectoryKey> {
    let (key, signature) = proof.split_first_chunk()?;
    UnparsedPublicKey::new(&ED25519, key).verify(session, signature).ok().map(|()| DirectoryKey(*key))
}
