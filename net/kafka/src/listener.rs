//! [`Listener`] is one port of the gateway: whom it admits, and how. It knows nothing about sockets.

use tidelog_net::internal::TlsServer;
use tidelog_node::config::{KafkaListener, KafkaProtocol, SecuritySection};

/// The settings and the TLS server of one of the ports on which a gateway serves.
pub struct Listener {
    pub(crate) settings: KafkaListener,
    pub(crate) tls: Option<TlsServer>,
    /// Whether clients that do not authenticate are served, with all permissions.
    pub(crate) is_open: bool,
}

impl Listener {
    /// Creates a listener of a node that has these security settings.
    pub fn new(settings: KafkaListener, security: &SecuritySection, tls: Option<TlsServer>) -> Listener {
        Listener { is_open: settings.is_open(security), settings, tls }
    }

    pub(crate) fn accepts_plaintext(&self) -> bool {
        let protocol = self.settings.protocol;
        protocol == KafkaProtocol::SaslPlaintext || self.is_open && !protocol.requires_tls()
    }
}
