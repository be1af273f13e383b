//! Chooses and loads the TLS server of a Kafka listener. It is in this crate because the gateway does not know whether
//! the build has TLS.

use crate::open::credentials;
use std::path::Path;
use std::sync::Arc;
use tidelog_connection::ByteLayer;
use tidelog_node::EngineError;
use tidelog_node::config::{Config, KafkaListener, KafkaProtocol, SecuritySection};

/// Creates the TLS layer of an accepted connection.
pub type TlsServer = Arc<dyn Fn() -> Box<dyn ByteLayer> + Send + Sync>;

/// Reads the certificates of a Kafka listener. Returns `None` if the listener does not speak TLS.
///
/// # Errors
/// If the certificates cannot be used.
pub fn listener_tls(config: &Config, listener: &KafkaListener) -> Result<Option<TlsServer>, EngineError> {
    let has_node_certificate = config.security.certificate.is_some();
    let requests_certificates = match listener.protocol {
        KafkaProtocol::Auto if has_node_certificate => true,
        KafkaProtocol::Auto | KafkaProtocol::Plaintext | KafkaProtocol::SaslPlaintext => return Ok(None),
        KafkaProtocol::Ssl => true,
        KafkaProtocol::SslAnonymous | KafkaProtocol::SaslSsl => false,
    };
    let has_own_settings =
        listener.tls_certificate.is_some() || listener.tls_client_ca.is_some() || listener.allow_tls12;
    if requests_certificates && has_node_certificate && !has_own_settings {
        return Ok(
            credentials(config)?.map(|node_tls| Arc::new(move || node_tls.server_layer()) as TlsServer)
        );
    }
    load(&config.security, listener, requests_certificates)
        .map(Some)
        .map_err(|reason| EngineError::Host { reason })
}

/// Returns a warning if the listener presents the node's certificate, and that certificate does not name the advertised
/// host. Only the clients would notice otherwise, and their errors usually blame the CA.
pub fn missing_host_warning(config: &Config, listener: &KafkaListener) -> Option<String> {
    let uses_tls = !matches!(listener.protocol, KafkaProtocol::Plaintext | KafkaProtocol::SaslPlaintext);
    let certificate =
        config.security.certificate.as_ref().filter(|_| uses_tls && listener.tls_certificate.is_none())?;
    let host = listener.advertised_address(config.node.id, &config.advertised_address()?)?.host();
    is_host_missing(certificate, &host).then(|| {
        format!(
            "the certificate {} does not name the advertised host {host}, so Kafka clients that verify host names \
             will reject it. Issue it with `--host {host}`",
            certificate.display()
        )
    })
}

#[cfg(feature = "tls")]
fn is_host_missing(certificate: &Path, host: &str) -> bool {
    tidelog_client::tls::Hosts::read(certificate).is_ok_and(|hosts| !hosts.covers(host))
}

#[cfg(not(feature = "tls"))]
fn is_host_missing(_: &Path, _: &str) -> bool {
    false
}

#[cfg(feature = "tls")]
fn load(
    security: &SecuritySection,
    listener: &KafkaListener,
    requests_certificates: bool,
) -> Result<TlsServer, String> {
    use tidelog_client::tls::{Acceptor, AcceptorSettings, ClientCertificates};
    let missing = |keys| format!("the Kafka listener {:?} needs {keys}", listener.name);
    let clients =
        match (listener.tls_client_ca.clone(), security.ca.clone().zip(security.certificate.clone())) {
            _ if !requests_certificates => ClientCertificates::NotRequested,
            (Some(ca), _) => ClientCertificates::ByCommonName { ca },
            (None, Some((ca, node_certificate))) => ClientCertificates::OfCluster { ca, node_certificate },
            (None, None) => return Err(missing("tls_client_ca")),
        };
    let own_files = listener.tls_certificate.clone().zip(listener.tls_key.clone());
    let node_files = security.certificate.clone().zip(security.key.clone());
    let (certificate, key) =
        own_files.or(node_files).ok_or_else(|| missing("tls_certificate and tls_key"))?;
    let settings = AcceptorSettings { certificate, key, clients, allow_tls12: listener.allow_tls12 };
    let acceptor = Acceptor::load(settings).map_err(|error| error.to_string())?;
    Ok(Arc::new(move || acceptor.accept()))
}

#[cfg(not(feature = "tls"))]
fn load(_: &SecuritySection, listener: &KafkaListener, _: bool) -> Result<TlsServer, String> {
    Err(format!(
        "this build has no TLS, which the Kafka listener {:?} asks for. Enable the cargo feature `tls` of the crate tidelog",
        listener.name
    ))
}
