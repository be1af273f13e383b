//! [`Acceptor`] is the TLS server of a Kafka listener that has settings of its own. Unlike the node's own port, it can
//! present any certificate, allow TLS 1.2, and accept clients that have no certificate or only a common name.

use crate::crypto::{key_mismatch, parse_certificates, parse_key, provider};
use crate::files::{TlsError, read, read_secret};
use crate::session::{PeerName, TlsSession};
use crate::verifier::{CertificateVerifier, certificate_name};
use crate::{reload, version_1};
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoClientAuth, NoServerSessionStorage};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::version::{TLS12, TLS13};
use rustls::{ServerConfig, ServerConnection};
use std::path::PathBuf;
use std::sync::{Arc, Mutex, PoisonError};
use tidelog_connection::ByteLayer;

/// The certificates that an [`Acceptor`] requires from its clients.
#[derive(Debug)]
pub enum ClientCertificates {
    /// No certificate is requested, so a client has no identity after the handshake.
    NotRequested,
    /// A client needs a certificate of the cluster, as on the node's own port.
    OfCluster {
        /// The CAs that the node trusts.
        ca: PathBuf,
        /// The node's certificate, which names the cluster.
        node_certificate: PathBuf,
    },
    /// A client needs a certificate that one of these CAs has signed. Its common name (CN) is the client's name.
    ByCommonName {
        /// The CAs of the clients.
        ca: PathBuf,
    },
}

/// The settings of an [`Acceptor`]. The files are in PEM format.
#[derive(Debug)]
pub struct AcceptorSettings {
    /// The server's certificate, followed by those of any intermediate CAs.
    pub certificate: PathBuf,
    /// The certificate's private key.
    pub key: PathBuf,
    /// The certificates that clients need.
    pub clients: ClientCertificates,
    /// Whether TLS 1.2 is accepted in addition to TLS 1.3.
    pub allow_tls12: bool,
}

/// The contents of the files: the certificate chain, the key, and, where they are needed, the clients' CAs and the
/// node's certificate.
type Pems = [Vec<u8>; 4];

impl AcceptorSettings {
    fn read(&self) -> Result<Pems, TlsError> {
        let (ca, node_certificate) = match &self.clients {
            ClientCertificates::NotRequested => (Vec::new(), Vec::new()),
            ClientCertificates::OfCluster { ca, node_certificate } => (read(ca)?, read(node_certificate)?),
            ClientCertificates::ByCommonName { ca } => (read(ca)?, Vec::new()),
        };
        Ok([read(&self.certificate)?, read_secret(&self.key)?, ca, node_certificate])
    }

    fn build(&self, [chain, key, ca_pem, node_pem]: &Pems) -> Result<Arc<ServerConfig>, TlsError> {
        let provider = Arc::new(provider());
        let verifier: Arc<dyn ClientCertVerifier> = match &self.clients {
            ClientCertificates::NotRequested => Arc::new(NoClientAuth),
            ClientCertificates::OfCluster { ca, node_certificate } => {
                let name = certificate_name(&parse_certificates(node_certificate, node_pem)?[0]).map_err(
                    |problem| TlsError::for_file(node_certificate)(format!("the certificate {problem}")),
                )?;
                Arc::new(CertificateVerifier::new(ca, ca_pem, Some(name), &provider)?)
            }
            ClientCertificates::ByCommonName { ca } => {
                Arc::new(CertificateVerifier::new(ca, ca_pem, None, &provider)?)
            }
        };
        let chain = parse_certificates(&self.certificate, chain)?;
        let key = parse_key(&self.key, key, &provider)?;
        // The key is compared with a form of the certificate that rustls can parse, but clients get the original.
        let mut certified_key =
            CertifiedKey::from_der(vec![version_1::parsable(&chain[0]).into_owned()], key, &provider)
                .map_err(|error| key_mismatch(&self.key, &self.certificate, &error))?;
        certified_key.cert = chain;
        let versions = if self.allow_tls12 { vec![&TLS13, &TLS12] } else { vec![&TLS13] };
        let mut server = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&versions)
            .expect("ring has cipher suites for both versions")
            .with_client_cert_verifier(verifier)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(certified_key)));
        // A resumed session would skip the check of the client's certificate.
        server.send_tls13_tickets = 0;
        server.session_storage = Arc::new(NoServerSessionStorage {});
        Ok(Arc::new(server))
    }
}

/// Creates the TLS layer of each accepted connection. A background thread rereads the files every second until this
/// value is dropped.
pub struct Acceptor {
    settings: AcceptorSettings,
    server: Mutex<Arc<ServerConfig>>,
}

impl Acceptor {
    /// Loads the files.
    ///
    /// # Errors
    /// If a file cannot be read or has invalid contents, or if the key is accessible to all users.
    pub fn load(settings: AcceptorSettings) -> Result<Arc<Acceptor>, TlsError> {
        let mut pems = settings.read()?;
        let server = Mutex::new(settings.build(&pems)?);
        let acceptor = Arc::new(Acceptor { settings, server });
        let thread = reload::spawn(&acceptor, move |acceptor| acceptor.reload(&mut pems));
        thread.map_err(TlsError::for_file(&acceptor.settings.certificate))?;
        Ok(acceptor)
    }

    /// Creates the layer for an accepted connection.
    pub fn accept(&self) -> Box<dyn ByteLayer> {
        let peer_name = match self.settings.clients {
            ClientCertificates::NotRequested => PeerName::Absent,
            ClientCertificates::OfCluster { .. } => PeerName::Uri,
            ClientCertificates::ByCommonName { .. } => PeerName::CommonName,
        };
        let server = Arc::clone(&self.server.lock().unwrap_or_else(PoisonError::into_inner));
        TlsSession::boxed(
            ServerConnection::new(server).expect("the settings are valid").into(),
            None,
            peer_name,
        )
    }

    /// Rereads the files, and switches to them if their contents differ from `current_pems`.
    fn reload(&self, current_pems: &mut Pems) -> Result<(), TlsError> {
        let pems = self.settings.read()?;
        if pems != *current_pems {
            let server = self.settings.build(&pems)?;
            *self.server.lock().unwrap_or_else(PoisonError::into_inner) = server;
            *current_pems = pems;
            tracing::info!(certificate = %self.settings.certificate.display(), "certificates reloaded");
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests;
