//! The client's side of SCRAM (RFC 5802), written independently of the gateway's.

use base64::Engine;
use base64::engine::general_purpose::STANDARD as BASE64;
use ring::{digest, hmac};
use tidelog_metadata::ScramMechanism;

pub(crate) struct ScramClient {
    pub(crate) mechanism: ScramMechanism,
    /// The client is given the hash of its password, because computing it is slow in an unoptimized build.
    pub(crate) salted_password: Vec<u8>,
    /// The first message without its header, such as `n=shop,r=nonce`.
    pub(crate) first_bare: String,
}

impl ScramClient {
    pub(crate) fn new(mechanism: ScramMechanism, name: &str, salted_password: &[u8]) -> ScramClient {
        ScramClient {
            mechanism,
            salted_password: salted_password.into(),
            first_bare: format!("n={name},r=abc"),
        }
    }

    pub(crate) fn first(&self) -> Vec<u8> {
        format!("n,,{}", self.first_bare).into()
    }

    /// Returns the client's final message, and the answer that a genuine server gives. `nonce_prefix` is sent before the
    /// server's nonce.
    pub(crate) fn finish(&self, server_first: &[u8], nonce_prefix: &str) -> (Vec<u8>, Vec<u8>) {
        let algorithm =
            if self.mechanism == ScramMechanism::Sha256 { hmac::HMAC_SHA256 } else { hmac::HMAC_SHA512 };
        let sign = |key: &[u8], text: &str| hmac::sign(&hmac::Key::new(algorithm, key), text.as_bytes());
        let server_first = String::from_utf8_lossy(server_first);
        let nonce = server_first.split(',').next().and_then(|it| it.strip_prefix("r=")).unwrap_or_default();
        let without_proof = format!("c=biws,r={nonce_prefix}{nonce}");
        let transcript = format!("{},{server_first},{without_proof}", self.first_bare);
        let client_key = sign(&self.salted_password, "Client Key");
        let signature =
            sign(digest::digest(algorithm.digest_algorithm(), client_key.as_ref()).as_ref(), &transcript);
        let proof = Vec::from_iter(
            client_key.as_ref().iter().zip(signature.as_ref()).map(|(left, right)| left ^ right),
        );
        let server_signature = sign(sign(&self.salted_password, "Server Key").as_ref(), &transcript);
        (
            format!("{without_proof},p={}", BASE64.encode(proof)).into(),
            format!("v={}", BASE64.encode(server_signature)).into(),
        )
    }
}
