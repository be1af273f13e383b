//! [`TrustedRoots`] validates a certificate chain with webpki, and enforces the [`UriConstraints`] that webpki does not
//! support.
//!
//! webpki gets the intermediate certificates with their URI constraints masked (retagged so that it ignores them), but
//! each signature is verified over the original bytes. The constraints of *every* presented intermediate must hold,
//! even if it is not on the path to the root. So an attacker gains nothing from a copy of a certificate without its
//! constraints, because the copy's signature is only valid if the original is presented as well.

use crate::uri_constraints::UriConstraints;
use crate::version_1;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, TrustAnchor,
    UnixTime,
};
use webpki::{EndEntityCert, Error, KeyUsage};

/// The trusted root certificates from the CA file, each with its URI constraints.
#[derive(Debug)]
pub(crate) struct TrustedRoots {
    roots: Vec<(TrustAnchor<'static>, UriConstraints)>,
    algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
}

impl TrustedRoots {
    pub(crate) fn new(
        anchors: Vec<TrustAnchor<'static>>,
        algorithms: &'static [&'static dyn SignatureVerificationAlgorithm],
    ) -> TrustedRoots {
        let mask = |anchor: TrustAnchor<'static>| {
            let mut der = anchor.name_constraints.as_deref().map(<[u8]>::to_vec);
            let constraints = der.as_deref_mut().map(UriConstraints::extract).unwrap_or_default();
            (TrustAnchor { name_constraints: der.map(Into::into), ..anchor }, constraints)
        };
        TrustedRoots { roots: anchors.into_iter().map(mask).collect(), algorithms }
    }

    /// Checks that the `leaf` certificate chains to a trusted root, and is valid at `now` for `usage`.
    pub(crate) fn verify(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let parsable_leaf = version_1::parsable(leaf);
        let mut originals = Vec::from_iter(version_1::convert(leaf).map(|converted| converted.signed_parts));
        let leaf = EndEntityCert::try_from(&parsable_leaf)?;
        let allows = |constraints: &UriConstraints| leaf.valid_uri_names().all(|uri| constraints.allows(uri));
        let mut masked = Vec::from_iter(intermediates.iter().map(|der| der.to_vec()));
        for (der, original) in masked.iter_mut().zip(intermediates) {
            let Some((constraints, signed_range)) = UriConstraints::extract_from_certificate(der) else {
                continue;
            };
            if !allows(&constraints) {
                return Err(Error::NameConstraintViolation);
            }
            originals.push((der[signed_range.clone()].to_vec(), &original[signed_range]));
        }
        let masked = Vec::from_iter(masked.into_iter().map(CertificateDer::from));
        let algorithms = Vec::from_iter(
            self.algorithms.iter().map(|&algorithm| UnmaskingAlgorithm { algorithm, originals: &originals }),
        );
        let algorithms = Vec::from_iter(
            algorithms.iter().map(|algorithm| algorithm as &dyn SignatureVerificationAlgorithm),
        );
        let (allowed_roots, excluded_roots): (Vec<_>, Vec<_>) =
            self.roots.iter().partition(|(_, constraints)| allows(constraints));
        let verify_against = |roots: &[&(TrustAnchor<'static>, UriConstraints)]| {
            let anchors = Vec::from_iter(roots.iter().map(|(anchor, _)| anchor.clone()));
            leaf.verify_for_usage(&algorithms, &anchors, &masked, now, usage, None, None).map(drop)
        };
        // The roots whose constraints exclude the leaf are tried only in order to report the real cause of a failure.
        match verify_against(&allowed_roots) {
            Err(Error::UnknownIssuer)
                if !excluded_roots.is_empty() && verify_against(&excluded_roots).is_ok() =>
            {
                Err(Error::NameConstraintViolation)
            }
            result => result,
        }
    }
}

/// A signature algorithm wrapper that verifies the signature of a masked certificate over its original bytes.
#[derive(Debug)]
struct UnmaskingAlgorithm<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    /// The masked and the original signed part of each certificate with name constraints, or of version 1.
    originals: &'a [(Vec<u8>, &'a [u8])],
}

impl SignatureVerificationAlgorithm for UnmaskingAlgorithm<'_> {
    fn verify_signature(&self, key: &[u8], message: &[u8], signature: &[u8]) -> Result<(), InvalidSignature> {
        let original = self.originals.iter().find(|(masked, _)| masked == message);
        self.algorithm.verify_signature(key, original.map_or(message, |(_, original)| original), signature)
    }

    fn public_key_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.public_key_alg_id()
    }

    fn signature_alg_id(&self) -> AlgorithmIdentifier {
        self.algorithm.signature_alg_id()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{
        BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType, IsCa, KeyPair, SanType,
    };

    type Ca = CertifiedIssuer<'static, KeyPair>;
    const PERMITTED: u8 = 0xa0;
    const EXCLUDED: u8 = 0xa1;

    /// Returns a CA with at most one URI constraint.
    fn ca(name: &str, issuer: Option<&Ca>, constraint: Option<(u8, &str)>) -> Ca {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate().unwrap();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.custom_extensions.extend(constraint.map(|(list, host)| {
            // Nest the host in DER elements, from the inside out: URI, subtree, list of subtrees, `NameConstraints`.
            let wrap = |content: Vec<u8>, tag| [vec![tag, content.len() as u8], content].concat();
            CustomExtension::from_oid_content(
                &[2, 5, 29, 30],
                [0x86, 0x30, list, 0x30].into_iter().fold(host.into(), wrap),
            )
        }));
        match issuer {
            Some(issuer) => CertifiedIssuer::signed_by(params, key, issuer).unwrap(),
            None => CertifiedIssuer::self_signed(params, key).unwrap(),
        }
    }

    fn verify(root: &Ca, chain: &[CertificateDer<'_>], issuer: &Ca, host: &str) -> Result<(), Error> {
        let mut params = CertificateParams::default();
        params.subject_alt_names.push(SanType::URI(format!("tidelog://{host}/node/1").try_into().unwrap()));
        let leaf = params.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap();
        let mut store = rustls::RootCertStore::empty();
        store.add(root.der().clone()).unwrap();
        let roots =
            TrustedRoots::new(store.roots, crate::crypto::provider().signature_verification_algorithms.all);
        roots.verify(
            leaf.der(),
            chain,
            UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 31)),
            KeyUsage::client_auth(),
        )
    }

    #[test]
    fn uri_constraints_of_roots_and_intermediates_are_enforced() {
        for (constraint, host, is_allowed) in [
            ((PERMITTED, "c.example"), "c.example", true),
            ((PERMITTED, "C.example"), "c.EXAMPLE", true),
            ((PERMITTED, "c.example"), "d.example", false),
            ((PERMITTED, "c.example"), "a.c.example", false),
            ((PERMITTED, "c.example"), "c.example:1@d.example", false),
            ((PERMITTED, ".example"), "c.example", true),
            ((PERMITTED, ".example"), "example", false),
            ((PERMITTED, ".example"), "badexample", false),
            ((EXCLUDED, "c.example"), "d.example", true),
            ((EXCLUDED, "c.example"), "c.example", false),
            ((EXCLUDED, "c.example"), "c.example.", false),
        ] {
            for [root_constraint, intermediate_constraint] in
                [[Some(constraint), None], [None, Some(constraint)]]
            {
                let root = ca("root", None, root_constraint);
                let intermediate = ca("middle", Some(&root), intermediate_constraint);
                let expected = if is_allowed { Ok(()) } else { Err(Error::NameConstraintViolation) };
                assert_eq!(
                    verify(&root, &[intermediate.der().clone()], &intermediate, host),
                    expected,
                    "{root_constraint:?} {intermediate_constraint:?} {host}"
                );
            }
        }
    }

    #[test]
    fn intermediate_cannot_bypass_constraint_by_masking_it() {
        let root = ca("root", None, None);
        let intermediate = ca("middle", Some(&root), Some((PERMITTED, "c.example")));
        let real = intermediate.der().clone();
        let mut forged = intermediate.der().to_vec();
        UriConstraints::extract_from_certificate(&mut forged).unwrap();
        let forged = CertificateDer::from(forged);
        for chain in [vec![forged.clone()], vec![forged.clone(), real.clone()], vec![real, forged]] {
            verify(&root, &chain, &intermediate, "d.example").unwrap_err();
        }
    }

    #[test]
    fn corrupt_certificates_do_not_panic_the_parser() {
        let der = ca("root", None, Some((PERMITTED, "c.example"))).der().to_vec();
        for offset in 0..der.len() {
            assert!(UriConstraints::extract_from_certificate(&mut der[..offset].to_vec()).is_none());
            // These values have special meanings in a DER length.
            for byte in [0, 0x7f, 0x81, 0x82, 0xff] {
                let mut corrupt = der.clone();
                corrupt[offset] = byte;
                let parsed = UriConstraints::extract_from_certificate(&mut corrupt);
                assert!(parsed.is_none_or(|(_, signed_range)| signed_range.end <= der.len()));
            }
        }
    }
}
