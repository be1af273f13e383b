//! The computations of SCRAM (RFC 5802, section 3), on ring's hash functions. Secrets are compared in constant time.

use ring::{digest, hmac, pbkdf2};
use std::num::NonZeroU32;
use subtle::ConstantTimeEq;
use tidelog_metadata::{ScramMechanism, Verifier};

fn hmac_algorithm(mechanism: ScramMechanism) -> hmac::Algorithm {
    match mechanism {
        ScramMechanism::Sha256 => hmac::HMAC_SHA256,
        ScramMechanism::Sha512 => hmac::HMAC_SHA512,
    }
}

fn sign(mechanism: ScramMechanism, key: &[u8], message: &[u8]) -> Vec<u8> {
    hmac::sign(&hmac::Key::new(hmac_algorithm(mechanism), key), message).as_ref().to_vec()
}

fn hash(mechanism: ScramMechanism, bytes: &[u8]) -> Vec<u8> {
    digest::digest(hmac_algorithm(mechanism).digest_algorithm(), bytes).as_ref().to_vec()
}

/// Derives `length` bytes from `secret` with PBKDF2.
pub(super) fn derive(
    mechanism: ScramMechanism,
    secret: &[u8],
    salt: &[u8],
    iterations: u32,
    length: usize,
) -> Vec<u8> {
    let algorithm = match mechanism {
        ScramMechanism::Sha256 => pbkdf2::PBKDF2_HMAC_SHA256,
        ScramMechanism::Sha512 => pbkdf2::PBKDF2_HMAC_SHA512,
    };
    let mut derived = vec![0; length];
    pbkdf2::derive(
        algorithm,
        NonZeroU32::new(iterations).unwrap_or(NonZeroU32::MIN),
        salt,
        secret,
        &mut derived,
    );
    derived
}

/// Returns the verifier of a password. The salt must be random.
pub fn verifier_of_password(
    mechanism: ScramMechanism,
    password: &[u8],
    salt: Vec<u8>,
    iterations: u32,
) -> Verifier {
    let salted_password = derive(mechanism, password, &salt, iterations, mechanism.key_bytes());
    verifier_of_salted_password(mechanism, &salted_password, salt, iterations)
}

/// Returns the verifier of a password that has been hashed with this salt and number of iterations.
pub fn verifier_of_salted_password(
    mechanism: ScramMechanism,
    salted_password: &[u8],
    salt: Vec<u8>,
    iterations: u32,
) -> Verifier {
    let stored_key = hash(mechanism, &sign(mechanism, salted_password, b"Client Key"));
    Verifier {
        mechanism,
        iterations,
        salt,
        stored_key,
        server_key: sign(mechanism, salted_password, b"Server Key"),
    }
}

pub(super) fn is_password(verifier: &Verifier, password: &[u8]) -> bool {
    let offered =
        verifier_of_password(verifier.mechanism, password, verifier.salt.clone(), verifier.iterations);
    offered.stored_key[..].ct_eq(&verifier.stored_key[..]).into()
}

/// Checks a client's proof for `transcript` (the RFC's *AuthMessage*), and returns the server's signature if it is valid.
pub(super) fn check_proof(verifier: &Verifier, transcript: &str, proof: &[u8]) -> Option<Vec<u8>> {
    let mechanism = verifier.mechanism;
    let transcript = transcript.as_bytes();
    let client_signature = sign(mechanism, &verifier.stored_key, transcript);
    let client_key = Vec::from_iter(proof.iter().zip(&client_signature).map(|(left, right)| left ^ right));
    let is_valid = bool::from(hash(mechanism, &client_key)[..].ct_eq(&verifier.stored_key[..]));
    (is_valid && proof.len() == client_signature.len())
        .then(|| sign(mechanism, &verifier.server_key, transcript))
}
