//! Replaces the `encryption` module in a build without that feature. It rejects every key with an error that names the
//! feature.

use std::io::{self, Read};

const FEATURE_MISSING: &str =
    "this build does not support encrypted backups: build it with `--features encryption`";

// These enums have no variants, because no key can exist in this build.
#[derive(Clone)]
pub(crate) enum PublicKey {}
pub(crate) enum SecretKey {}

pub(crate) fn public_key(_: &str) -> Result<PublicKey, &'static str> {
    Err(FEATURE_MISSING)
}

pub(crate) fn secret_keys(_: &[u8]) -> io::Result<Vec<SecretKey>> {
    Err(io::Error::other(FEATURE_MISSING))
}

pub(crate) fn encrypt<'a>(_: &[u8], _: impl Iterator<Item = &'a PublicKey>) -> io::Result<Vec<u8>> {
    Err(io::Error::other(FEATURE_MISSING))
}

pub(crate) fn decrypt<'a>(_: &'a [u8], _: &[SecretKey]) -> io::Result<Option<Box<dyn Read + 'a>>> {
    Ok(None)
}
