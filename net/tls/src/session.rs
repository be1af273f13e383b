//! All use of rustls: its settings, the judgement of certificates, and one session as a [`ByteLayer`].
//!
//! The session uses the buffered interface. It copies a payload twice on the way out (into a record, and into the buffer
//! of the send), and at least three times on the way in (into the record, out of it, and into the frame buffer).

use crate::credentials::{Files, TlsError};
use crate::directory_secret::{self, DirectorySecret, PROOF_BYTES};
use crate::name::CertificateName;
use crate::roots::TrustedRoots;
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
use tidelog_connection::{ByteLayer, NODE_PROTOCOL, ProvenIdentity};
use tidelog_types::{NodeId, Principal, WallMs};
use webpki::KeyUsage;

/// The most bytes that the other end may send before it is proven. A chain of five certificates with RSA 4096 has 10 KiB.
const HANDSHAKE_BYTES_MAX: usize = 24 << 10;
/// The most certificates that follow its own.
const INTERMEDIATES_MAX: usize = 4;

/// The kinds of keys that ring implements.
const SUPPORTED_KEYS: &str =
    "use ECDSA on P-256 or P-384, Ed25519, or RSA with 2048 to 4096 bits (P-521 is not supported)";

pub(crate) fn provider() -> CryptoProvider {
    #[allow(deprecated, reason = "ring has no post-quantum key exchange, but builds without further tools")]
    let mut provider = rustls::crypto::ring::default_provider();
    provider.cipher_suites.sort_by_key(|suite| suite.suite() != CipherSuite::TLS13_AES_128_GCM_SHA256);
    // rustls would prefer this group, which costs more than all the rest of a handshake.
    provider.kx_groups.retain(|group| group.name() != rustls::NamedGroup::secp384r1);
    provider
}

/// The settings that follow from one state of the files.
pub(crate) struct TlsEndpoint {
    pub(crate) name: CertificateName,
    pub(crate) validity: Option<Range<WallMs>>,
    server: Arc<ServerConfig>,
    client: Arc<ClientConfig>,
}

impl TlsEndpoint {
    /// With `node`, the certificate must be valid now for both ends of that node's connections.
    pub(crate) fn new(
        files: &Files,
        [ca, chain, key]: &[Vec<u8>; 3],
        node: Option<NodeId>,
    ) -> Result<TlsEndpoint, TlsError> {
        let provider = Arc::new(provider());
        let chain = certificates(&files.certificate, chain)?;
        let own_is = |what: String| TlsError::at(&files.certificate)(format!("the certificate {what}"));
        let name = name_in(&chain[0]).map_err(own_is)?;
        let judge = Arc::new(CertificateVerifier::new(&files.ca, ca, &name, &provider)?);
        let (own, rest, now) = (&chain[0], &chain[1..], UnixTime::now());
        if let Some(node) = node {
            if name.principal != Principal::Node(node) {
                return Err(own_is(format!("names {}, and this is node {node}", name.principal)));
            }
            let valid = judge.check_node(own, rest, now).and(judge.verify_client_cert(own, rest, now));
            valid.map_err(|error| own_is(fault(&error)))?;
        }
        let validity = judge.validity(own, rest);
        let key = PrivateKeyDer::from_pem_slice(key)
            .map_err(|_| "it has no unencrypted private key in the PEM format");
        let key = key.map_err(TlsError::at(&files.key))?;
        if provider.key_provider.load_private_key(key.clone_key()).is_err() {
            return Err(TlsError::at(&files.key)(format!(
                "the type of this key is not supported: {SUPPORTED_KEYS}"
            )));
        }
        let build = || {
            let mut server = ServerConfig::builder_with_provider(Arc::clone(&provider))
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .with_client_cert_verifier(judge.clone())
                .with_single_cert(chain.clone(), key.clone_key())?;
            server.send_tls13_tickets = 0;
            server.alpn_protocols = vec![NODE_PROTOCOL.to_vec(), b"http/1.1".to_vec()];
            let mut client = ClientConfig::builder_with_provider(provider)
                .with_protocol_versions(&[&rustls::version::TLS13])?
                .dangerous() // the judge compares the name in the URI instead of the host's
                .with_custom_certificate_verifier(judge)
                .with_client_auth_cert(chain, key)?;
            client.resumption = rustls::client::Resumption::disabled();
            Ok(TlsEndpoint { name, validity, server: Arc::new(server), client: Arc::new(client) })
        };
        build().map_err(|error: Error| {
            TlsError::at(&files.key)(format!(
                "it is not the key of {} ({error})",
                files.certificate.display()
            ))
        })
    }

    pub(crate) fn accept(&self, secret: Option<Arc<DirectorySecret>>) -> Box<dyn ByteLayer> {
        let tls = ServerConnection::new(Arc::clone(&self.server));
        TlsSession::boxed(tls.expect("the settings are valid").into(), secret)
    }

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
        )
    }
}

/// Returns at least one certificate.
fn certificates(path: &Path, pem: &[u8]) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    let all: Vec<_> = CertificateDer::pem_slice_iter(pem).collect::<Result<_, _>>().unwrap_or_default();
    if all.is_empty() {
        Err(TlsError::at(path)("it is not a list of certificates in the PEM format"))
    } else {
        Ok(all)
    }
}

fn name_in(certificate: &CertificateDer<'_>) -> Result<CertificateName, String> {
    let parsed = webpki::EndEntityCert::try_from(certificate);
    CertificateName::among(
        parsed.map_err(|error| format!("is not valid X.509 version 3 ({error})"))?.valid_uri_names(),
    )
}

/// The judge of the other end's certificate: its chain, its time, its purpose and its name.
#[derive(Debug)]
struct CertificateVerifier {
    own: CertificateName,
    roots: TrustedRoots,
    algorithms: WebPkiSupportedAlgorithms,
}

impl CertificateVerifier {
    fn new(
        path: &Path,
        ca: &[u8],
        own: &CertificateName,
        provider: &Arc<CryptoProvider>,
    ) -> Result<CertificateVerifier, TlsError> {
        let mut roots = RootCertStore::empty();
        certificates(path, ca)?
            .into_iter()
            .try_for_each(|root| roots.add(root))
            .map_err(TlsError::at(path))?;
        let algorithms = provider.signature_verification_algorithms;
        Ok(CertificateVerifier {
            own: own.clone(),
            roots: TrustedRoots::new(roots.roots, algorithms.all),
            algorithms,
        })
    }

    fn check_name(&self, certificate: &CertificateDer<'_>, must_be_node: bool) -> Result<(), Error> {
        let why = match name_in(certificate) {
            Ok(other) if !other.shares_cluster(&self.own) => {
                format!(
                    "is for the cluster {:?}, and this end's is for {:?}",
                    other.cluster, self.own.cluster
                )
            }
            Ok(CertificateName { principal: client @ Principal::Client(_), .. }) if must_be_node => {
                format!("names {client}, not a node")
            }
            Ok(_) => return Ok(()),
            Err(why) => why,
        };
        Err(UnfitCertificate(why).into())
    }

    fn check_node(
        &self,
        own: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<(), Error> {
        check_length(rest)?;
        self.roots.verify(own, rest, now, KeyUsage::server_auth()).map_err(chain_error)?;
        self.check_name(own, true)
    }

    /// The start of a certificate, and the first expiry in its chain. webpki tells them only in the errors for other times.
    fn validity(&self, own: &CertificateDer<'_>, rest: &[CertificateDer<'_>]) -> Option<Range<WallMs>> {
        let verify = |at| self.roots.verify(own, rest, at, KeyUsage::client_auth());
        let earlier = |at: &UnixTime| match verify(*at) {
            Err(webpki::Error::CertExpired { not_after, .. }) => Some(not_after),
            _ => None,
        };
        let first =
            std::iter::successors(earlier(&UnixTime::since_unix_epoch(Duration::MAX)), earlier).last();
        let epoch = UnixTime::since_unix_epoch(Duration::ZERO);
        let start = match verify(epoch) {
            Err(webpki::Error::CertNotValidYet { not_before, .. }) => not_before,
            _ => epoch,
        };
        let [start, end] = [start, first?].map(|at| WallMs(at.as_secs().saturating_mul(1000)));
        Some(start..end)
    }
}

#[derive(Debug, thiserror::Error)]
#[error("{0}")]
struct UnfitCertificate(String);

impl From<UnfitCertificate> for Error {
    fn from(why: UnfitCertificate) -> Error {
        CertificateError::Other(OtherError(Arc::new(why))).into()
    }
}

/// Translates the reason why a chain is not valid. The kind of the error selects the alert that the other end gets.
fn chain_error(error: webpki::Error) -> Error {
    use webpki::Error as E;
    let why = match error {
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
    UnfitCertificate(why).into()
}

/// Bounds the search for a path to a root, which tries every order of the certificates.
fn check_length(rest: &[CertificateDer<'_>]) -> Result<(), UnfitCertificate> {
    if rest.len() <= INTERMEDIATES_MAX {
        return Ok(());
    }
    Err(UnfitCertificate(format!(
        "comes with {} further certificates, and may have {INTERMEDIATES_MAX}",
        rest.len()
    )))
}

/// The methods that both kinds of verifier have.
macro_rules! signatures {
    () => {
        fn verify_tls12_signature(
            &self,
            _: &[u8],
            _: &CertificateDer<'_>,
            _: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
            Err(rustls::PeerIncompatible::Tls12NotOffered.into())
        }

        fn verify_tls13_signature(
            &self,
            message: &[u8],
            certificate: &CertificateDer<'_>,
            signature: &DigitallySignedStruct,
        ) -> Result<HandshakeSignatureValid, Error> {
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
        own: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        self.check_node(own, rest, now).map(|()| ServerCertVerified::assertion())
    }

    signatures!();
}

impl ClientCertVerifier for CertificateVerifier {
    fn verify_client_cert(
        &self,
        own: &CertificateDer<'_>,
        rest: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        check_length(rest)?;
        self.roots.verify(own, rest, now, KeyUsage::client_auth()).map_err(chain_error)?;
        self.check_name(own, false).map(|()| ClientCertVerified::assertion())
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    signatures!();
}

/// One end of a connection.
#[derive(Debug)]
struct TlsSession {
    tls: Connection,
    secret: Option<Arc<DirectorySecret>>,
    stage: TlsStage,
    has_ended: bool,
    /// The bytes that have arrived before the other end was proven.
    unproven_bytes: usize,
}

#[derive(Debug)]
enum TlsStage {
    Handshake,
    /// Both ends are nodes. These bytes of the other one's proof of its data directory have arrived.
    Proof(Principal, Vec<u8>),
    Proven(ProvenIdentity),
}

impl TlsSession {
    fn boxed(mut tls: Connection, secret: Option<Arc<DirectorySecret>>) -> Box<dyn ByteLayer> {
        tls.set_buffer_limit(None); // the pipe has one bounded send at a time
        Box::new(TlsSession { tls, secret, stage: TlsStage::Handshake, has_ended: false, unproven_bytes: 0 })
    }

    /// The value that this end, or the other one, signs with the key of its data directory.
    fn challenge(&self, own: bool) -> Result<[u8; 32], String> {
        let dials = own == matches!(self.tls, Connection::Client(_));
        let value =
            self.tls.export_keying_material([0; 32], b"EXPORTER-tidelog-directory", Some(&[dials.into()]));
        value.map_err(|error| explain(&error))
    }

    fn end_handshake(&mut self) -> Result<TlsStage, String> {
        let certificate = self.tls.peer_certificates().and_then(<[_]>::first);
        let CertificateName { principal, .. } =
            name_in(certificate.ok_or_else(|| explain(&Error::NoCertificatesPresented))?)?;
        if self.tls.alpn_protocol() != Some(NODE_PROTOCOL) {
            return Ok(TlsStage::Proven(ProvenIdentity { principal, key: None }));
        }
        let proof =
            self.secret.as_ref().ok_or("this port is not one for nodes")?.prove(&self.challenge(true)?);
        self.tls.writer().write_all(&proof).map_err(|error| error.to_string())?;
        Ok(TlsStage::Proof(principal, Vec::new()))
    }

    /// Takes the decrypted bytes.
    fn drain(&mut self, frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        loop {
            let mut reader = self.tls.reader();
            let Ok(mut bytes @ [_, ..]) = reader.fill_buf() else { return Ok(()) };
            match &mut self.stage {
                TlsStage::Handshake => return Ok(()),
                TlsStage::Proof(_, proof) => {
                    bytes = &bytes[..bytes.len().min(PROOF_BYTES - proof.len())];
                    proof.extend_from_slice(bytes);
                }
                TlsStage::Proven(_) => frames(bytes),
            }
            let taken = bytes.len();
            reader.consume(taken);
            if let TlsStage::Proof(principal, proof) = &self.stage
                && proof.len() == PROOF_BYTES
            {
                let key = directory_secret::verify(proof, &self.challenge(false)?);
                let key = key.ok_or_else(|| format!("{principal} has not proven its data directory"))?;
                self.stage =
                    TlsStage::Proven(ProvenIdentity { principal: principal.clone(), key: Some(key) });
            }
        }
    }
}

impl ByteLayer for TlsSession {
    fn decode(&mut self, mut received: &[u8], frames: &mut dyn FnMut(&[u8])) -> Result<(), String> {
        // rustls takes nothing after the other end's notice of a close.
        while !received.is_empty()
            && let bytes @ 1.. = self.tls.read_tls(&mut received).map_err(|error| format!("TLS: {error}"))?
        {
            self.has_ended =
                self.tls.process_new_packets().map_err(|error| explain(&error))?.peer_has_closed();
            if matches!(self.stage, TlsStage::Handshake) && !self.tls.is_handshaking() {
                self.stage = self.end_handshake()?;
            }
            self.drain(frames)?;
            if self.proven().is_none() {
                self.unproven_bytes += bytes;
                if self.unproven_bytes > HANDSHAKE_BYTES_MAX {
                    return Err(format!(
                        "TLS: the other end's handshake has more than {HANDSHAKE_BYTES_MAX} bytes"
                    ));
                }
            }
        }
        Ok(())
    }

    fn encode(&mut self, frames: &[Bytes]) -> Vec<u8> {
        /// A record adds 22 bytes to at most 16 KiB.
        const fn with_records(bytes: usize) -> usize {
            bytes + 22 * bytes.div_ceil(16 << 10)
        }
        let mut out = Vec::with_capacity(with_records(frames.iter().map(Bytes::len).sum()));
        if !frames.is_empty() {
            assert!(self.proven().is_some(), "frames wait until the other end is proven");
            let pieces: Vec<_> = frames.iter().map(|piece| IoSlice::new(piece)).collect();
            let taken = self.tls.writer().write_vectored(&pieces).ok();
            assert_eq!(taken, Some(frames.iter().map(Bytes::len).sum()), "the buffer has no limit");
        }
        while self.tls.wants_write() {
            self.tls.write_tls(&mut out).expect("a vector takes any bytes");
        }
        out
    }

    fn has_ended(&self) -> bool {
        self.has_ended
    }

    fn proven(&self) -> Option<&ProvenIdentity> {
        if let TlsStage::Proven(proven) = &self.stage { Some(proven) } else { None }
    }
}

/// The words after "the certificate" that say why it is refused.
fn fault(error: &Error) -> String {
    use CertificateError as C;
    match error {
        Error::InvalidCertificate(C::Expired) => "has expired: issue a new one".into(),
        Error::InvalidCertificate(C::NotValidYet) => "is not valid yet: check the clocks".into(),
        Error::InvalidCertificate(C::UnknownIssuer | C::BadSignature) => {
            "is not signed by a CA that this end trusts: check the file of the CA".into()
        }
        Error::InvalidCertificate(C::InvalidPurpose) => {
            "is not meant for this use: its extendedKeyUsage needs clientAuth, and for a node also serverAuth"
                .into()
        }
        Error::InvalidCertificate(C::Other(OtherError(why))) if why.is::<UnfitCertificate>() => {
            why.to_string()
        }
        Error::InvalidCertificate(other) => format!("is not valid: {other}"),
        other => format!("is not valid: {other}"),
    }
}

/// The reason of a failed connection, for either end.
fn explain(error: &Error) -> String {
    use AlertDescription as A;
    let refused = |why| format!("TLS: the other end refuses this end's certificate, which {why}");
    match error {
        Error::InvalidCertificate(_) => format!("TLS: the other end's certificate {}", fault(error)),
        Error::NoCertificatesPresented => {
            "TLS: the other end has no certificate, or one with an unsupported type of key".into()
        }
        Error::AlertReceived(A::CertificateExpired) => refused("has expired or is not valid yet"),
        Error::AlertReceived(A::UnknownCA | A::DecryptError) => {
            refused("is not signed by a CA that it trusts")
        }
        Error::AlertReceived(A::CertificateUnknown | A::BadCertificate) => refused(
            "has the wrong name, is for another cluster, or has a chain that is too long or not supported",
        ),
        Error::AlertReceived(A::UnsupportedCertificate) => {
            refused("is not meant for this use (extendedKeyUsage)")
        }
        Error::InvalidMessage(
            InvalidMessage::InvalidContentType | InvalidMessage::UnknownProtocolVersion,
        ) => "the other end does not speak TLS: check its [security] section".into(),
        Error::PeerIncompatible(why) => {
            format!("TLS: the other end needs TLS 1.3 with a common cipher ({why:?})")
        }
        other => format!("TLS: {other}"),
    }
}
