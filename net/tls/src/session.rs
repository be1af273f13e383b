//! The use of rustls: its configuration for the nodes' own ports, certificate verification, and the TLS session that implements [`ByteLayer`].
//!
//! The session uses the buffered API of rustls. It copies a payload twice on the way out (into a TLS record, and into
//! the send buffer), and at least three times on the way in (into the record, out of it, and into the frame buffer).

use crate::directory_secret::{self, DirectorySecret, PROOF_BYTES};
use crate::files::{Files, Pems, TlsError};
use crate::name::{CertificateName, client_by_common_name};
use crate::roots::TrustedRoots;
use crate::version_1;
use bytes::Bytes;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::{CryptoProvider, WebPkiSupportedAlgorithms};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivateKeyDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{
    AlertDescription, CertificateError, CipherSuite, ClientConfig, ClientConnection, Connection,
    DigitallySignedStruct, DistinguishedName, Error, InvalidMessage, OtherError, RootCertStore, ServerConfig,
    ServerConnection, SignatureScheme,
};
use std::io::{BufRead, IoSlice, Write};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;
use tidelog_connection::{ByteLayer, NODE_PROTOCOL, VerifiedIdentity};
use tidelog_types::{NodeId, Principal, WallMs};
use webpki::KeyUsage;

/// The maximum bytes that the other end may send before it is authenticated. A chain of five RSA 4096 certificates
/// takes 10 KiB.
const HANDSHAKE_BYTES_MAX: usize = 24 << 10;
/// The maximum number of intermediate certificates after the leaf certificate.
const INTERMEDIATES_MAX: usize = 4;

/// Advice for error messages, which lists the key types that ring implements.
const SUPPORTED_KEYS: &str =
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

/// The client and server TLS configurations that were built from one version of the certificate files.
pub(crate) struct TlsEndpoint {
    pub(crate) name: CertificateName,
    pub(crate) validity: Option<Range<WallMs>>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl TlsEndpoint {
    /// Builds the configurations from the contents of `files`. If `node` is given, the certificate must identify that
    /// node, and must currently be valid for both client and server authentication.
    pub(crate) fn new(
        files: &Files,
        [ca, chain, key]: &Pems,
        node: Option<NodeId>,
    ) -> Result<TlsEndpoint, TlsError> {
        let provider = Arc::new(provider());
        let chain = parse_certificates(&files.certificate, chain)?;
        let certificate_error =
            |problem: String| TlsError::for_file(&files.certificate)(format!("the certificate {problem}"));
        let name = certificate_name(&chain[0]).map_err(certificate_error)?;
        let verifier = Arc::new(CertificateVerifier::new(&files.ca, ca, Some(name.clone()), &provider)?);
        let (leaf, intermediates, now) = (&chain[0], &chain[1..], UnixTime::now());
        if let Some(node) = node {
            if name.principal != Principal::Node(node) {
                return Err(certificate_error(format!("is for {}, but this is node {node}", name.principal)));
            }
            let verification = verifier
                .verify_node_cert(leaf, intermediates, now)
                .and(verifier.verify_client_cert(leaf, intermediates, now));
            verification.map_err(|error| certificate_error(describe_rejection(&error)))?;
        }
        let validity = verifier.validity(leaf, intermediates);
        let key = parse_key(&files.key, key, &provider)?;
        let build = || {
            let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_client_cert_verifier(verifier.clone())
                .with_single_cert(chain.clone(), key.clone_key())?;
            server.send_tls13_tickets = 0;
            server.alpn_protocols = vec![NODE_PROTOCOL.to_vec(), b"http/1.1".to_vec()];
            let mut client = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .dangerous() // the verifier checks the identity in the URI instead of the host name
                .with_custom_certificate_verifier(verifier)
                .with_client_auth_cert(chain, key)?;
            client.resumption = rustls::client::Resumption::disabled();
            Ok(TlsEndpoint { name, validity, server: Arc::new(server), client: Arc::new(client) })
        };
        build().map_err(|error: Error| key_mismatch(&files.key, &files.certificate, &error))
    }

    pub(crate) fn accept(&self, secret: Option<Arc<DirectorySecret>>) -> Box<dyn ByteLayer> {
        let tls = ServerConnection::new(Arc::clone(&self.server));
        TlsSession::boxed(tls.expect("the settings are valid").into(), secret, PeerName::Uri)
    }

    /// Returns the TLS layer for an outbound connection. Only a node has a `secret`. It offers the node protocol
    /// (ALPN), which obliges both ends to prove possession of their data directory's key after the handshake.
    pub(crate) fn dial(&self, secret: Option<Arc<DirectorySecret>>) -> Box<dyn ByteLayer> {
        let protocols = secret.iter().map(|_| NODE_PROTOCOL.to_vec()).collect();
        let tls = ClientConnection::new_with_alpn(
            Arc::clone(&self.client),
            Ipv4Addr::UNSPECIFIED.into(),
            protocols,
        );
        TlsSession::boxed(
            tls.expect("the settings are valid, and the kernel has random bytes").into(),
            secret,
            PeerName::Uri,
        )
    }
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

pub(crate) fn certificate_name(certificate: &CertificateDer<'_>) -> Result<CertificateName, String> {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    CertificateName::from_uris(
        parsed.map_err(|error| format!("is not valid X.509 version 3 ({error})"))?.valid_uri_names(),
    )
}

fn certificate_common_name(certificate: &CertificateDer<'_>) -> Result<Principal, String> {
    let certificate = version_1::parsable(certificate);
    let parsed =
        webpki::EndEntityCert::try_from(&certificate).map_err(|error| format!("is not valid ({error})"))?;
    client_by_common_name(parsed.subject())
}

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

    fn verify_node_cert(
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
    fn validity(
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

/// The part of the other end's certificate that names it.
#[derive(Clone, Copy, Debug)]
pub(crate) enum PeerName {
    Uri,
    CommonName,
    /// The other end is not asked for a certificate.
    Absent,
}

/// The TLS state of one end of a connection.
#[derive(Debug)]
pub(crate) struct TlsSession {
    tls: Connection,
    peer_name: PeerName,
    secret: Option<Arc<DirectorySecret>>,
    stage: TlsStage,
    /// Whether the other end has sent `close_notify`.
    is_remote_closed: bool,
    /// The number of bytes that arrived before the other end was authenticated.
    unauthenticated_bytes: usize,
}

#[derive(Debug)]
enum TlsStage {
    Handshake,
    /// Both ends are nodes, so each must also prove possession of its data directory's key. Contains the bytes of the
    /// other end's proof that have arrived so far.
    AwaitingProof(Principal, Vec<u8>),
    /// The identity is `None` only with [`PeerName::Absent`].
    Established(Option<VerifiedIdentity>),
}

impl TlsSession {
    pub(crate) fn boxed(
        mut tls: Connection,
        secret: Option<Arc<DirectorySecret>>,
        peer_name: PeerName,
    ) -> Box<dyn ByteLayer> {
        tls.set_buffer_limit(None); // the connection already limits itself to one bounded send at a time
        Box::new(TlsSession {
            tls,
            peer_name,
            secret,
            stage: TlsStage::Handshake,
            is_remote_closed: false,
            unauthenticated_bytes: 0,
        })
    }

    /// Returns the value that this end (if `is_local`) or the other end signs with the key of its data
    /// directory.
    fn challenge(&self, is_local: bool) -> Result<[u8; 32], String> {
        let signer_is_client = is_local == matches!(self.tls, Connection::Client(_));
        let value = self.tls.export_keying_material(
            [0; 32],
            b"EXPORTER-tidelog-directory",
            Some(&[signer_is_client.into()]),
        );
        value.map_err(|error| describe_error(&error))
    }

    fn finish_handshake(&mut self) -> Result<TlsStage, String> {
        let certificate = self.tls.peer_certificates().and_then(<[_]>::first);
        let certificate = || certificate.ok_or_else(|| describe_error(&Error::NoCertificatesPresented));
        let principal = match self.peer_name {
            PeerName::Uri => certificate_name(certificate()?)?.principal,
            PeerName::CommonName => certificate_common_name(certificate()?)?,
            PeerName::Absent => return Ok(TlsStage::Established(None)),
        };
        if self.tls.alpn_protocol() != Some(NODE_PROTOCOL) {
            return Ok(TlsStage::Established(Some(VerifiedIdentity { principal, key: None })));
        }
        let proof = self
            .secret
            .as_ref()
            .ok_or("this port does not accept connections from nodes")?
            .prove(&self.challenge(true)?);
        self.tls.writer().write_all(&proof).map_err(|error| error.to_string())?;
        Ok(TlsStage::AwaitingProof(principal, Vec::new()))
    }

    /// Consumes the decrypted bytes: first the other end's proof, if one is awaited, and then frames.
    fn drain_plaintext(&mut self, frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        loop {
            let mut reader = self.tls.reader();
            let Ok(mut bytes @ [_, ..]) = reader.fill_buf() else { return Ok(()) };
            match &mut self.stage {
                TlsStage::Handshake => return Ok(()),
                TlsStage::AwaitingProof(_, proof) => {
                    bytes = &bytes[..bytes.len().min(PROOF_BYTES - proof.len())];
                    proof.extend_from_slice(bytes);
                }
                TlsStage::Established(_) => frames(bytes),
            }
            let consumed = bytes.len();
            reader.consume(consumed);
            if let TlsStage::AwaitingProof(principal, proof) = &self.stage
                && proof.len() == PROOF_BYTES
            {
                let key = directory_secret::verify(proof, &self.challenge(false)?);
                let key = key.ok_or_else(|| {
                    format!(
                        "{principal} failed to prove that it holds its data directory's key (directory.key)"
                    )
                })?;
                self.stage = TlsStage::Established(Some(VerifiedIdentity {
                    principal: principal.clone(),
                    key: Some(key),
                }));
            }
        }
    }
}

impl ByteLayer for TlsSession {
    fn decode(&mut self, mut received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        // rustls accepts no more input after the other end's `close_notify`.
        while !received.is_empty()
            && let bytes @ 1.. = self.tls.read_tls(&mut received).map_err(|error| format!("TLS: {error}"))?
        {
            self.is_remote_closed =
                self.tls.process_new_packets().map_err(|error| describe_error(&error))?.peer_has_closed();
            if matches!(self.stage, TlsStage::Handshake) && !self.tls.is_handshaking() {
                self.stage = self.finish_handshake()?;
            }
            self.drain_plaintext(frames)?;
            if !self.is_established() {
                self.unauthenticated_bytes += bytes;
                if self.unauthenticated_bytes > HANDSHAKE_BYTES_MAX {
                    return Err(format!("TLS: the remote handshake exceeds {HANDSHAKE_BYTES_MAX} bytes"));
                }
            }
        }
        Ok(())
    }

    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8> {
        /// A TLS record adds 22 bytes of overhead to at most 16 KiB of plaintext.
        const fn encrypted_len(bytes: usize) -> usize {
            bytes + 22 * bytes.div_ceil(16 << 10)
        }
        let mut out = Vec::with_capacity(encrypted_len(frames.iter().map(Bytes::len).sum()));
        if !frames.is_empty() {
            assert!(self.is_established(), "frames wait until the other end is authenticated");
            let slices: Vec<_> = frames.iter().map(|buffer| IoSlice::new(buffer)).collect();
            let written = self.tls.writer().write_vectored(&slices).ok();
            assert_eq!(
                written,
                Some(frames.iter().map(Bytes::len).sum()),
                "rustls accepts all bytes, because its buffer has no limit"
            );
        }
        while self.tls.wants_write() {
            self.tls.write_tls(&mut out).expect("writing to a vector cannot fail");
        }
        out
    }

    fn is_remote_closed(&self) -> bool {
        self.is_remote_closed
    }

    fn close(&mut self) {
        self.tls.send_close_notify();
    }

    fn verified_identity(&self) -> Option<&VerifiedIdentity> {
        if let TlsStage::Established(identity) = &self.stage { identity.as_ref() } else { None }
    }

    fn is_established(&self) -> bool {
        matches!(self.stage, TlsStage::Established(_))
    }
}

/// Describes why a certificate is rejected, worded to follow "the certificate".
fn describe_rejection(error: &Error) -> String {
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

/// Describes why a connection failed, whichever end detected the failure.
fn describe_error(error: &Error) -> String {
    use AlertDescription as A;
    let rejected = |reason| format!("TLS: the remote side rejected the local certificate, which {reason}");
    match error {
        Error::InvalidCertificate(_) => {
            format!("TLS: the remote certificate {}", describe_rejection(error))
        }
        Error::NoCertificatesPresented => {
            "TLS: the remote side presented no certificate, or one with an unsupported key type".into()
        }
        Error::AlertReceived(A::CertificateExpired) => rejected("has expired or is not valid yet"),
        Error::AlertReceived(A::UnknownCA | A::DecryptError) => {
            rejected("is not signed by a CA that the remote side trusts")
        }
        Error::AlertReceived(A::CertificateUnknown | A::BadCertificate) => rejected(
            "has the wrong name, is for another cluster, or has a chain that is too long or not supported",
        ),
        Error::AlertReceived(A::UnsupportedCertificate) => {
            rejected("is not meant for this use (extendedKeyUsage)")
        }
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => "the remote side does not use TLS: check its [security] section".into(),
        Error::PeerIncompatible(reason) => {
            format!("TLS: the remote side must support TLS 1.3 with a common cipher suite ({reason:?})")
        }
        other => format!("TLS: {other}"),
    }
}
