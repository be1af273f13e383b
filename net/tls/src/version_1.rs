//! Certificates in X.509 version 1, which OpenSSL before 3.2 writes if a certificate has no extensions.
//!
//! webpki parses only version 3. Without extensions, the two differ only in the version field, which this module adds.
//! The result can never act as a CA, because that needs an extension.

use crate::der::{SEQUENCE, elements, encode};
use rustls::pki_types::CertificateDer;

/// The tag of the serial number, with which the signed part of version 1 begins.
const INTEGER: u8 = 0x02;
/// The encoded version field of version 3.
const VERSION_3_FIELD: &[u8] = &[0xa0, 3, INTEGER, 1, 2];

/// A certificate of version 1 in the form of version 3.
pub(crate) struct Converted<'a> {
    pub(crate) certificate: Vec<u8>,
    /// The new signed part (`tbsCertificate`), and the original one, for which the signature was made.
    pub(crate) signed_parts: (Vec<u8>, &'a [u8]),
}

/// Returns `None` unless `der` is a certificate of version 1.
pub(crate) fn convert(der: &[u8]) -> Option<Converted<'_>> {
    let certificate = elements(der, 0..der.len()).next()?;
    let signed_part = certificate.children(der).next()?;
    let fields = Vec::from_iter(signed_part.children(der));
    // The fields are the serial number, signature algorithm, issuer, validity, subject and public key.
    let [serial_number, _, _, _, _, public_key] = &fields[..] else { return None };
    if serial_number.tag != INTEGER || public_key.content.end != signed_part.content.end {
        return None;
    }
    let converted_part = encode(SEQUENCE, &[VERSION_3_FIELD, &der[signed_part.content.clone()]].concat())?;
    let signature = &der[signed_part.content.end..certificate.content.end];
    Some(Converted {
        certificate: encode(SEQUENCE, &[&converted_part[..], signature].concat())?,
        signed_parts: (converted_part, &der[signed_part.start..signed_part.content.end]),
    })
}

/// Returns a certificate in a form from which webpki can read its subject and its public key.
pub(crate) fn parsable(der: &[u8]) -> CertificateDer<'_> {
    match convert(der) {
        Some(converted) => converted.certificate.into(),
        None => der.into(),
    }
}
