//! The cryptographic algorithms that this crate uses, and the parsing of keys and certificates from PEM files.

use crate::files::TlsError;
use rustls::crypto::CryptoProvider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer};
use rustls::{CipherSuite, Error};
use std::path::Path;

/// Advice for error messages, which lists the key types that ring implements.
pub(crate) const SUPPORTED_KEYS: &str =
    "use ECDSA on P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits (P-521 is not supported)";

/// Returns ring's algorithms, with AES-128-GCM as the preferred cipher.
pub(crate) fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without further tools")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    // Otherwise rustls would prefer this key exchange group, which costs more than all the rest of a handshake.
    provider.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    provider
}

/// Parses a PEM file that must contain a private key of a supported type.
pub(crate) fn parse_key(
    path: &Path,
    pem: &[u8],
    provider: &CryptoProvider,
) -> Result<PrivateKeyDer<'static>, TlsError> {
    let key = PrivateKeyDer::from_pem_slice(pem)
        .map_err(|_| "it contains no unencrypted private key in PEM format");
    let key = key.map_err(TlsError::for_file(path))?;
    if provider.key_provider.load_private_key(key.clone_key()).is_err() {
        return Err(TlsError::for_file(path)(format!(
            "the type of this key is not supported: {SUPPORTED_KEYS}"
        )));
    }
    Ok(key)
}

pub(crate) fn key_mismatch(key: &Path, certificate: &Path, error: &Error) -> TlsError {
    TlsError::for_file(key)(format!(
        "the key does not match the certificate {} ({error})",
        certificate.display()
    ))
}

/// Parses a PEM file that must contain at least one certificate.
pub(crate) fn parse_certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let certificates: Vec<_> =
        CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().unwrap_or_default();
    if certificates.is_empty() {
        Err(TlsError::for_file(path)("it is not a list of certificates in PEM format"))
    } else {
        Ok(certificates)
    }
}
