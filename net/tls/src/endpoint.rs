//! [`TlsEndpoint`]: the rustls configurations of native clients and of a node's own ports, which use mTLS with TLS 1.3.

use crate::crypto::{key_mismatch, parse_certificates, parse_key, provider};
use crate::directory_secret::DirectorySecret;
use crate::files::{Files, Pems, TlsError};
use crate::name::CertificateName;
use crate::session::{PeerName, TlsSession};
use crate::verifier::{CertificateVerifier, certificate_name, describe_rejection};
use rustls::pki_types::UnixTime;
use rustls::server::danger::ClientCertVerifier;
use rustls::{ClientConfig, ClientConnection, Error, ServerConfig, ServerConnection};
use std::net::Ipv4Addr;
use std::ops::Range;
use std::sync::Arc;
use tidelog_connection::{ByteLayer, NODE_PROTOCOL};
use tidelog_types::{NodeId, Principal, WallMs};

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
        let leaf = &chain[0];
        let intermediates = &chain[1..];
        let now = UnixTime::now();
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
