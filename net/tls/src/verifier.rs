//! [`CertificateVerifier`] decides whether to accept the certificate of the other end of a connection, and explains a
//! rejection.

use crate::crypto::{SUPPORTED_KEYS, parse_certificates};
use crate::files::TlsError;
use crate::name::{CertificateName, client_by_common_name};
use crate::roots::TrustedRoots;
use crate::version_1;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    CertificateError, DigitallySignedStruct, DistinguishedName, Error, OtherError, RootCertStore,
    SignatureScheme,
};
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidelog_types::{Principal, WallMs};
use webpki::KeyUsage;

/// The maximum number of intermediate certificates after the leaf certificate.
const INTERMEDIATES_MAX: usize = 4;

/// Verifies the other end's certificate: its chain, validity period, key usage and identity.
#[derive(Debug)]
pub(crate) struct CertificateVerifier {
    /// The name whose cluster the other end must share, or `None` if clients are identified by their common names.
    local_name: Option<CertificateName>,
    roots: TrustedRoots,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CertificateVerifier {
    pub(crate) fn new(
        path: &Path,
        ca: &[u8],
        local_name: Option<CertificateName>,
        provider: &Arc<CryptoProvider>,
    ) -> Result<CertificateVerifier, TlsError> {
        let mut roots = RootCertStore::empty();
        parse_certificates(path, ca)?
            .into_iter()
            .try_for_each(|root| roots.add(root))
            .map_err(TlsError::for_file(path))?;
        let algorithms = provider.signature_verification_algorithms;
        Ok(CertificateVerifier {
            local_name,
            roots: TrustedRoots::new(roots.roots, algorithms.all),
            algorithms,
        })
    }

    fn check_name(&self, certificate: &CertificateDer<'_>, must_be_node: bool) -> Result<(), Error> {
        let Some(local_name) = &self.local_name else {
            return certificate_common_name(certificate)
                .map(drop)
                .map_err(|reason| RejectedCertificate(reason).into());
        };
        let reason = match certificate_name(certificate) {
            Ok(peer_name) if !peer_name.shares_cluster(local_name) => {
                format!(
                    "is for cluster {:?}, but the local certificate is for {:?}",
                    peer_name.cluster, local_name.cluster
                )
            }
            Ok(CertificateName { principal: client @ Principal::Client(_), .. }) if must_be_node => {
                format!("is for {client}, not for a node")
            }
            Ok(_) => return Ok(()),
            Err(reason) => reason,
        };
        Err(RejectedCertificate(reason).into())
    }

    pub(crate) fn verify_node_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        check_chain_length(intermediates)?;
        self.roots.verify(leaf, intermediates, now, KeyUsage::server_auth()).map_err(chain_error)?;
        self.check_name(leaf, true)
    }

    /// Returns the period from the start of the leaf's validity to the earliest expiry in its chain. webpki reveals
    /// these times only in its errors, so this verifies the chain at times outside the period.
    pub(crate) fn validity(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
    ) -> Option<Range<WallMs>> {
        let verify = |at| self.roots.verify(leaf, intermediates, at, KeyUsage::client_auth());
        let earlier_expiry = |at: &UnixTime| match verify(*at) {
            Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after),
            _ => None,
        };
        // Start in the far future. Each error reveals an earlier expiry, until no certificate in the chain has expired.
        let first_expiry =
            std::iter::successors(earlier_expiry(&UnixTime::since_unix_epoch(Duration::MAX)), earlier_expiry)
                .last();
        let epoch = UnixTime::since_unix_epoch(Duration::ZERO);
        let start = match verify(epoch) {
            Err(webpki::Error::CertNotValidYet { not_before, .. }) => not_before,
            _ => epoch,
        };
        let [start, end] = [start, first_expiry?].map(|at| WallMs(at.as_secs().saturating_mul(1000)));
        Some(start..end)
    }
}

/// The reason why a certificate is rejected, worded to follow "the certificate".
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct RejectedCertificate(String);

impl From<RejectedCertificate> for Error {
    fn from(reason: RejectedCertificate) -> Error {
        CertificateError::Other(OtherError(Arc::new(reason))).into()
    }
}

/// Converts a webpki chain error into a rustls error. The kind of the error selects the TLS alert that the other end
/// gets.
fn chain_error(error: webpki::Error) -> Error {
    use webpki::Error as E;
    let reason = match error {
        E::CertExpired { .. } | E::InvalidCertValidity => return CertificateError::Expired.into(),
        E::CertNotValidYet { .. } => return CertificateError::NotValidYet.into(),
        E::UnknownIssuer => return CertificateError::UnknownIssuer.into(),
        E::InvalidSignatureForPublicKey => return CertificateError::BadSignature.into(),
        E::RequiredEkuNotFoundContext(_) => return CertificateError::InvalidPurpose.into(),
        E::UnsupportedSignatureAlgorithmContext(_) | E::UnsupportedSignatureAlgorithmForPublicKeyContext(_) => {
            format!("has a CA whose key or signature algorithm is not supported: {SUPPORTED_KEYS}")
        }
        E::NameConstraintViolation => {
            "violates a name constraint of its CA, or the CA constrains directory names, which is not supported".into()
        }
        other => format!("is not valid: {other}"),
    };
    RejectedCertificate(reason).into()
}

/// Limits the number of intermediates, because the search for a path to a root tries every order of the certificates.
fn check_chain_length(intermediates: &[CertificateDer<'_>]) -> Result<(), RejectedCertificate> {
    if intermediates.len() <= INTERMEDIATES_MAX {
        return Ok(());
    }
    Err(RejectedCertificate(format!(
        "has {} intermediate certificates, but the limit is {INTERMEDIATES_MAX}",
        intermediates.len()
    )))
}

/// Defines the methods that the client and server verifier traits have in common.
macro_rules! signature_methods {
    () => {
        fn verify_tls12_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let certificate = &version_1::parsable(certificate);
            rustls::crypto::verify_tls12_signature(message, certificate, signature, &self.algorithms)
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            let certificate = &version_1::parsable(certificate);
            rustls::crypto::verify_tls13_signature(message, certificate, signature, &self.algorithms)
        }

        fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
            self.algorithms.supported_schemes()
        }
    };
}

impl ServerCertVerifier for CertificateVerifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.verify_node_cert(leaf, intermediates, now).map(|()| ServerCertVerified::assertion())
    }

    signature_methods!();
}

impl ClientCertVerifier for CertificateVerifier {
    fn verify_client_cert(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_chain_length(intermediates)?;
        self.roots.verify(leaf, intermediates, now, KeyUsage::client_auth()).map_err(chain_error)?;
        self.check_name(leaf, false).map(|()| ClientCertVerified::assertion())
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    signature_methods!();
}

/// Returns the identity in the URIs of a certificate.
pub(crate) fn certificate_name(certificate: &CertificateDer<'_>) -> Result<CertificateName, String> {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    CertificateName::from_uris(
        parsed.map_err(|error| format!("is not valid X.509 version 3 ({error})"))?.valid_uri_names(),
    )
}

/// Returns the client that the common name (CN) of a certificate identifies.
pub(crate) fn certificate_common_name(certificate: &CertificateDer<'_>) -> Result<Principal, String> {
    let certificate = version_1::parsable(certificate);
    let parsed =
        webpki::EndEntityCert::try_from(&certificate).map_err(|error| format!("is not valid ({error})"))?;
    client_by_common_name(parsed.subject())
}

/// Describes why a certificate is rejected, worded to follow "the certificate".
pub(crate) fn describe_rejection(error: &Error) -> String {
    use CertificateError as C;
    match error {
        Error::InvalidCertificate(C::Expired) => "has expired: issue a new one".into(),
        Error::InvalidCertificate(C::NotValidYet) => "is not valid yet: check the clocks".into(),
        Error::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => {
            "is not signed by a CA that is trusted here: check the local CA file".into()
        }
        Error::InvalidCertificate(C::InvalidPurpose) => {
            "is not meant for this use: its extendedKeyUsage needs clientAuth, and for a node also serverAuth"
                .into()
        }
        Error::InvalidCertificate(C::Other(OtherError(reason))) if reason.is::<RejectedCertificate>() => {
            reason.to_string()
        }
        Error::InvalidCertificate(other) => format!("is not valid: {other}"),
        other => format!("is not valid: {other}"),
    }
}
