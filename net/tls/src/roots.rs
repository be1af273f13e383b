//! [`TrustedRoots`]: the validation of a certificate chain, by webpki and by the [`UriConstraints`] that webpki lacks.
//!
//! webpki gets the intermediate certificates with their URI constraints masked, but each signature is verified over the
//! original bytes. The constraints of *every* intermediate that was presented must hold, also of one that is not on the
//! path. So a copy of a certificate without its constraints gains nothing: its signature is valid only beside the original.

use crate::uri_constraints::UriConstraints;
use rustls::pki_types::{
    AlgorithmIdentifier, CertificateDer, InvalidSignature, SignatureVerificationAlgorithm, TrustAnchor,
    UnixTime,
};
use webpki::{EndEntityCert, Error, KeyUsage};

/// The certificates of the CA file.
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
            let constraints = der.as_deref_mut().map(UriConstraints::take).unwrap_or_default();
            (TrustAnchor { name_constraints: der.map(Into::into), ..anchor }, constraints)
        };
        TrustedRoots { roots: anchors.into_iter().map(mask).collect(), algorithms }
    }

    /// Checks that a certificate leads to a root, and is valid at this time for this use.
    pub(crate) fn verify(
        &self,
        own: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
        usage: KeyUsage,
    ) -> Result<(), Error> {
        let own = EndEntityCert::try_from(own)?;
        let allows = |constraints: &UriConstraints| own.valid_uri_names().all(|uri| constraints.allow(uri));
        let mut masked = Vec::from_iter(intermediates.iter().map(|der| der.to_vec()));
        let mut originals = Vec::new();
        for (der, original) in masked.iter_mut().zip(intermediates) {
            let Some((constraints, signed)) = UriConstraints::take_from_certificate(der) else { continue };
            if !allows(&constraints) {
                return Err(Error::NameConstraintViolation);
            }
            originals.push((der[signed.clone()].to_vec(), &original[signed]));
        }
        let masked = Vec::from_iter(masked.into_iter().map(CertificateDer::from));
        let algorithms = Vec::from_iter(
            self.algorithms.iter().map(|&algorithm| OverOriginal { algorithm, originals: &originals }),
        );
        let algorithms =
            Vec::from_iter(algorithms.iter().map(|it| it as &dyn SignatureVerificationAlgorithm));
        let (allowed, excluded): (Vec<_>, Vec<_>) =
            self.roots.iter().partition(|(_, constraints)| allows(constraints));
        let leads_to = |roots: &[&(TrustAnchor<'static>, UriConstraints)]| {
            let anchors = Vec::from_iter(roots.iter().map(|(anchor, _)| anchor.clone()));
            own.verify_for_usage(&algorithms, &anchors, &masked, now, usage, None, None).map(drop)
        };
        // The excluded roots only serve to name the cause of a failure.
        match leads_to(&allowed) {
            Err(Error::UnknownIssuer) if !excluded.is_empty() && leads_to(&excluded).is_ok() => {
                Err(Error::NameConstraintViolation)
            }
            result => result,
        }
    }
}

/// A signature algorithm that verifies the original bytes of a masked certificate.
#[derive(Debug)]
struct OverOriginal<'a> {
    algorithm: &'static dyn SignatureVerificationAlgorithm,
    /// The masked and the original signed part of each certificate with name constraints.
    originals: &'a [(Vec<u8>, &'a [u8])],
}

impl SignatureVerificationAlgorithm for OverOriginal<'_> {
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
    const PERMITS: u8 = 0xa0;
    const EXCLUDES: u8 = 0xa1;

    /// Returns a CA with at most one URI constraint.
    fn ca(name: &str, issuer: Option<&Ca>, constraint: Option<(u8, &str)>) -> Ca {
        let (mut params, key) = (CertificateParams::default(), KeyPair::generate().unwrap());
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.custom_extensions.extend(constraint.map(|(list, host)| {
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
        let own = params.signed_by(&KeyPair::generate().unwrap(), issuer).unwrap();
        let mut store = rustls::RootCertStore::empty();
        store.add(root.der().clone()).unwrap();
        let roots =
            TrustedRoots::new(store.roots, crate::session::provider().signature_verification_algorithms.all);
        roots.verify(
            own.der(),
            chain,
            UnixTime::since_unix_epoch(std::time::Duration::from_secs(1 << 31)),
            KeyUsage::client_auth(),
        )
    }

    #[test]
    fn uri_constraints_of_roots_and_intermediates_are_enforced() {
        for (constraint, host, is_allowed) in [
            ((PERMITS, "c.example"), "c.example", true),
            ((PERMITS, "C.example"), "c.EXAMPLE", true),
            ((PERMITS, "c.example"), "d.example", false),
            ((PERMITS, "c.example"), "a.c.example", false),
            ((PERMITS, "c.example"), "c.example:1@d.example", false),
            ((PERMITS, ".example"), "c.example", true),
            ((PERMITS, ".example"), "example", false),
            ((PERMITS, ".example"), "badexample", false),
            ((EXCLUDES, "c.example"), "d.example", true),
            ((EXCLUDES, "c.example"), "c.example", false),
            ((EXCLUDES, "c.example"), "c.example.", false),
        ] {
            for [of_root, of_middle] in [[Some(constraint), None], [None, Some(constraint)]] {
                let root = ca("root", None, of_root);
                let middle = ca("middle", Some(&root), of_middle);
                let expected = if is_allowed { Ok(()) } else { Err(Error::NameConstraintViolation) };
                assert_eq!(
                    verify(&root, &[middle.der().clone()], &middle, host),
                    expected,
                    "{of_root:?} {of_middle:?} {host}"
                );
            }
        }
    }

    #[test]
    fn an_intermediate_cannot_shed_its_constraint_by_masking_it() {
        let root = ca("root", None, None);
        let middle = ca("middle", Some(&root), Some((PERMITS, "c.example")));
        let (real, mut forged) = (middle.der().clone(), middle.der().to_vec());
        UriConstraints::take_from_certificate(&mut forged).unwrap();
        let forged = CertificateDer::from(forged);
        for chain in [vec![forged.clone()], vec![forged.clone(), real.clone()], vec![real, forged]] {
            verify(&root, &chain, &middle, "d.example").unwrap_err();
        }
    }

    #[test]
    fn corrupt_certificates_do_not_panic_the_parser() {
        let der = ca("root", None, Some((PERMITS, "c.example"))).der().to_vec();
        for at in 0..der.len() {
            assert!(UriConstraints::take_from_certificate(&mut der[..at].to_vec()).is_none());
            for byte in [0, 0x7f, 0x81, 0x82, 0xff] {
                let mut corrupt = der.clone();
                corrupt[at] = byte;
                let taken = UriConstraints::take_from_certificate(&mut corrupt);
                assert!(taken.is_none_or(|(_, signed)| signed.end <= der.len()));
            }
        }
    }
}
