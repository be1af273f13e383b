//! Encryption with [age](https://age-encryption.org/v1). In a build without the `encryption` feature, the
//! `no_encryption` module replaces this one.

use std::io::{self, Read, Write};
use std::sync::Arc;

pub(crate) type PublicKey = Arc<dyn age::Recipient + Send + Sync>;
pub(crate) type SecretKey = Box<dyn age::Identity + Send + Sync>;

/// Parses an X25519 or a post-quantum public key.
#[allow(deprecated, reason = "age-keygen makes keys of X25519 by default")]
pub(crate) fn public_key(text: &str) -> Result<PublicKey, &'static str> {
    match (text.parse::<age::x25519::Recipient>(), text.parse::<age::pq::Recipient>()) {
        (Ok(key), _) => Ok(Arc::new(key)),
        (_, Ok(key)) => Ok(Arc::new(key)),
        _ => Err("not an age public key: it must begin with age1, as printed by `age-keygen -y FILE`"),
    }
}

/// Parses the content of a key file, as `age-keygen` writes it.
pub(crate) fn secret_keys(file: &[u8]) -> io::Result<Vec<SecretKey>> {
    age::IdentityFile::from_buffer(file)?.into_identities().map_err(io::Error::other)
}

pub(crate) fn encrypt<'a>(bytes: &[u8], keys: impl Iterator<Item = &'a PublicKey>) -> io::Result<Vec<u8>> {
    let encryptor = age::Encryptor::with_recipients(keys.map(|key| &**key as _));
    let mut encryptor = encryptor.map_err(io::Error::other)?.wrap_output(Vec::new())?;
    encryptor.write_all(bytes)?;
    encryptor.finish()
}

/// Returns a reader for the plaintext, or `None` if none of the keys matches.
pub(crate) fn decrypt<'a>(bytes: &'a [u8], keys: &[SecretKey]) -> io::Result<Option<Box<dyn Read + 'a>>> {
    match age::Decryptor::new_buffered(bytes).and_then(|it| it.decrypt(keys.iter().map(|key| &**key as _))) {
        Ok(plaintext) => Ok(Some(Box::new(plaintext))),
        Err(age::DecryptError::NoMatchingKeys) => Ok(None),
        Err(error) => Err(io::Error::other(error)),
    }
}
