//! The listeners of the Kafka gateway. The keys of the section `[kafka]` describe the first one, and each item of
//! `kafka.listeners` describes another one with the same keys.

use super::{Config, KafkaSection, SecuritySection};
use std::collections::BTreeSet;
use std::path::PathBuf;
use tidelog_types::{Address, NodeId};

/// How the clients of a Kafka listener connect and authenticate (the key `kafka.protocol`).
///
/// The enum is exhaustive on purpose, because the gateway must decide for each value whom it admits.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum KafkaProtocol {
    /// As on the node's own port, according to the section `[security]`.
    #[default]
    Auto,
    /// No encryption and no authentication.
    Plaintext,
    /// TLS with client certificates (mTLS).
    Ssl,
    /// TLS without authentication of the clients.
    SslAnonymous,
    /// A SASL login without encryption.
    SaslPlaintext,
    /// A SASL login over TLS.
    SaslSsl,
}

impl KafkaProtocol {
    /// Whether clients log in with a password.
    pub fn uses_sasl(self) -> bool {
        matches!(self, KafkaProtocol::SaslPlaintext | KafkaProtocol::SaslSsl)
    }

    /// Whether every connection uses TLS, regardless of the section `[security]`.
    pub fn requires_tls(self) -> bool {
        matches!(self, KafkaProtocol::Ssl | KafkaProtocol::SslAnonymous | KafkaProtocol::SaslSsl)
    }
}

/// A port on which the node serves Kafka clients. The fields have the meaning of the keys of `[kafka]` with the same
/// names.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct KafkaListener {
    /// The name that identifies the listener on all nodes.
    pub name: String,
    /// The address on which the node listens.
    pub listen: Address,
    /// The address at which clients reach the listener, with placeholders.
    pub advertise: String,
    /// How clients connect and authenticate.
    pub protocol: KafkaProtocol,
    /// The listener's own certificate.
    pub tls_certificate: Option<PathBuf>,
    /// The private key of that certificate.
    pub tls_key: Option<PathBuf>,
    /// The CAs of the clients that are identified by a common name.
    pub tls_client_ca: Option<PathBuf>,
    /// Whether TLS 1.2 is accepted in addition to TLS 1.3.
    pub allow_tls12: bool,
}

impl KafkaListener {
    /// The name of the listener that `kafka.listen` describes.
    pub const DEFAULT_NAME: &str = "default";
    /// A node publishes the advertised address of each item of `kafka.listeners` among the settings in its status. The
    /// key is this prefix followed by the listener's name.
    pub const STATUS_PREFIX: &str = "kafka.listeners.";

    /// Expands [`Self::advertise`] for `node`, given the address of that node's first shard. Returns `None` if the
    /// result is not an address, or if the node ID does not fit into the 31 bits of a Kafka broker ID.
    pub fn advertised_address(&self, node: NodeId, node_address: &Address) -> Option<Address> {
        expand_address(&self.advertise, node, node_address, self.listen.port())
    }

    /// Whether the listener serves clients that do not authenticate, and that therefore have all permissions.
    pub fn is_open(&self, security: &SecuritySection) -> bool {
        self.protocol != KafkaProtocol::Ssl && !self.protocol.uses_sasl() && security.accepts_plaintext()
    }

    /// Describes a contradiction among the listener's settings, or between them and those of the node.
    pub(super) fn problem(&self, security: &SecuritySection) -> Option<&'static str> {
        let has_own_certificate = self.tls_certificate.is_some();
        let has_client_ca = self.tls_client_ca.is_some();
        let has_node_certificate = security.certificate.is_some();
        let protocol = self.protocol;
        let is_anonymous = matches!(protocol, KafkaProtocol::Plaintext | KafkaProtocol::SslAnonymous);
        let problems = [
            (
                has_own_certificate != self.tls_key.is_some(),
                "needs both tls_certificate and tls_key, or neither",
            ),
            (
                has_own_certificate && !protocol.requires_tls(),
                "does not use tls_certificate: set protocol to \"sasl_ssl\", \"ssl\" or \"ssl_anonymous\"",
            ),
            (
                has_client_ca && protocol != KafkaProtocol::Ssl,
                "does not use tls_client_ca: set protocol to \"ssl\"",
            ),
            (
                protocol.requires_tls() && !has_own_certificate && !has_node_certificate,
                "needs a certificate: set tls_certificate and tls_key",
            ),
            (
                protocol == KafkaProtocol::Ssl && !has_client_ca && !has_node_certificate,
                "needs the CA of its clients: set tls_client_ca",
            ),
            (
                is_anonymous && !security.accepts_plaintext(),
                "would give all permissions to anybody, although the node requires TLS: use a protocol that \
                 authenticates clients",
            ),
        ];
        problems.into_iter().find_map(|(is_present, problem)| is_present.then_some(problem))
    }
}

impl KafkaSection {
    /// Maximum number of connections with a TLS handshake or a login in progress. They are allowed in addition to
    /// [`Self::connections`].
    pub const HANDSHAKES_MAX: usize = 256;

    /// Returns the number of threads that serve the connections of a node with `shards` shards.
    pub fn threads_for(shards: u32) -> usize {
        (shards / 4).clamp(1, 8) as usize
    }

    /// Returns the address at which clients reach `kafka.listen` of `node`, given the address of that node's first
    /// shard. Returns `None` if the gateway is disabled, if the pattern does not expand to an address, or if the node
    /// ID does not fit into the 31 bits of a Kafka broker ID.
    pub fn advertised_address(&self, node: NodeId, node_address: &Address) -> Option<Address> {
        expand_address(&self.advertise, node, node_address, self.listen.as_ref()?.port())
    }

    /// Returns the listener that `kafka.listen` describes, followed by those of `kafka.listeners`.
    pub fn all_listeners(&self) -> impl Iterator<Item = KafkaListener> {
        self.to_listener(KafkaListener::DEFAULT_NAME).into_iter().chain(self.listeners.iter().cloned())
    }

    /// Returns the listener that the section's own keys describe, or `None` without `listen`.
    pub(super) fn to_listener(&self, name: &str) -> Option<KafkaListener> {
        Some(KafkaListener {
            name: name.into(),
            listen: self.listen.clone()?,
            advertise: self.advertise.clone(),
            protocol: self.protocol,
            tls_certificate: self.tls_certificate.clone(),
            tls_key: self.tls_key.clone(),
            tls_client_ca: self.tls_client_ca.clone(),
            allow_tls12: self.allow_tls12,
        })
    }

    /// The reverse of [`Self::to_listener`].
    pub(super) fn set_listener(&mut self, listener: KafkaListener) {
        (self.listen, self.advertise, self.protocol) =
            (Some(listener.listen), listener.advertise, listener.protocol);
        (self.tls_certificate, self.tls_key) = (listener.tls_certificate, listener.tls_key);
        (self.tls_client_ca, self.allow_tls12) = (listener.tls_client_ca, listener.allow_tls12);
    }
}

/// Describes the first problem of `kafka.listeners`.
pub(super) fn listeners_problem(config: &Config) -> Option<String> {
    let mut names = BTreeSet::from([KafkaListener::DEFAULT_NAME]);
    config.kafka.listeners.iter().find_map(|listener| {
        let problem = if config.kafka.listen.is_none() {
            "is in addition to kafka.listen, which is not set"
        } else if !names.insert(listener.name.as_str()) {
            "has the name of another one (\"default\" is that of kafka.listen)"
        } else {
            listener.problem(&config.security)?
        };
        Some(format!("the listener {:?} {problem}", listener.name))
    })
}

fn expand_address(pattern: &str, node: NodeId, node_address: &Address, port: u16) -> Option<Address> {
    let id = i32::try_from(node.0).ok()?;
    let node_address = node_address.to_string();
    expand_pattern(pattern, id.into(), node_address.rsplit_once(':')?.0, port)?.parse().ok()
}

/// Replaces the placeholders `{host}`, `{port}`, `{id}` and `{NUMBER+id}` in `pattern`. Returns `None` if the pattern
/// is invalid.
pub(super) fn expand_pattern(pattern: &str, id: i64, host: &str, port: u16) -> Option<String> {
    let Some((prefix, suffix)) = pattern.split_once('{') else { return Some(pattern.into()) };
    let (placeholder, suffix) =
        suffix.split_once('}').filter(|_| pattern.len() <= Address::TEXT_BYTES_MAX)?;
    let value = match placeholder {
        "host" => host.into(),
        "port" => port.to_string(),
        "id" => id.to_string(),
        sum => id.checked_add(sum.strip_suffix("+id")?.parse().ok()?)?.to_string(),
    };
    Some([prefix, &value, &expand_pattern(suffix, id, host, port)?].concat())
}

#[cfg(test)]
mod tests {
    use super::*;

    const NODE: &str = "node = { id = 2, data_dir = 'd' }\n\
                        cluster = { name = 'c', partitions = 1, nodes = [{ id = 2, address = 'db2:7101' }] }\n";
    const NODE_TLS: &str = "security = { ca = 'ca', certificate = 'c', key = 'k' }\n";

    fn parse(text: &str) -> Result<Config, String> {
        Config::parse(&format!("{NODE}{text}"), "node.toml").map_err(|error| error.to_string())
    }

    #[test]
    fn listeners_have_their_own_settings_and_survive_rendering() {
        let text = "[kafka]\nlisten = 'db2:9092'\nallow_tls12 = true\n\
                    [[kafka.listeners]]\nname = 'outside'\nlisten = '0.0.0.0:9094'\nprotocol = 'sasl_ssl'\n\
                    advertise = 'k{id}.example:{port}'\ntls_certificate = 'a\"b'\ntls_key = 'k'\n";
        let config = parse(text).unwrap();
        let listeners = Vec::from_iter(config.kafka.all_listeners().map(|listener| {
            let address = listener.advertised_address(NodeId(2), &"db2:7101".parse().unwrap()).unwrap();
            (address.to_string(), listener.allow_tls12, listener.is_open(&config.security))
        }));
        assert_eq!(
            listeners,
            [("db2:9092".into(), true, true), ("k2.example:9094".to_owned(), false, false)]
        );
        assert_eq!(config.validated().unwrap().kafka, config.kafka);
        let mut copy = parse("").unwrap();
        copy.set("kafka.listeners", &config.get("kafka.listeners").unwrap()).unwrap();
        assert_eq!(copy.kafka.listeners, config.kafka.listeners);
    }

    #[test]
    fn contradictory_listener_is_rejected_in_both_forms() {
        for (node, keys, expected) in [
            ("", "protocol = 'sasl_ssl'", "needs a certificate"),
            ("", "protocol = 'sasl_ssl', tls_key = 'k'", "needs both"),
            ("", "protocol = 'ssl', tls_certificate = 'c', tls_key = 'k'", "needs the CA"),
            ("", "tls_certificate = 'c', tls_key = 'k'", "does not use tls_certificate"),
            ("", "protocol = 'sasl'", "must be one of"),
            (NODE_TLS, "protocol = 'sasl_ssl', tls_client_ca = 'ca'", "does not use tls_client_ca"),
            (NODE_TLS, "protocol = 'plaintext'", "all permissions to anybody"),
            (NODE_TLS, "protocol = 'ssl_anonymous'", "all permissions to anybody"),
        ] {
            for keys in [keys.into(), format!("listeners = [{{ name = 'a', listen = 'db2:9094', {keys} }}]")]
            {
                let error = parse(&format!("{node}kafka = {{ listen = 'db2:9092', {keys} }}")).unwrap_err();
                assert!(error.contains(expected), "{keys}: {error}");
            }
        }
    }

    #[test]
    fn listener_needs_unique_name_and_address() {
        for (keys, expected) in [
            ("listen = 'db2:9094'", "needs a name"),
            ("name = 'a'", "needs listen"),
            ("name = 'default', listen = 'db2:9094'", "name of another"),
            ("name = 'a', listen = 'db2:9094', partitions = 2", "unknown key"),
        ] {
            let error =
                parse(&format!("kafka = {{ listen = 'db2:9092', listeners = [{{ {keys} }}] }}")).unwrap_err();
            assert!(error.contains(expected), "{keys}: {error}");
        }
        let error = parse("kafka.listeners = [{ name = 'a', listen = 'db2:9094' }]").unwrap_err();
        assert!(error.contains("kafka.listen, which is not set"), "{error}");
    }
}
