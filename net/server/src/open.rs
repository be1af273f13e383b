//! Opens a cluster node: the engine, connected to this crate's network transport.

use crate::descriptors::{self, ConnectionLimits};
use crate::options::{Limits, NetOptions, Security, Tls};
use crate::transport::{NetTransport, insecure_address_error};
use std::sync::Arc;
use tidelog_client::{Client, ClientOptions};
use tidelog_connection::LayerFactory;
use tidelog_io::descriptor_limit;
use tidelog_node::config::{Config, SecurityMode};
use tidelog_node::embedded::MachineFactory;
use tidelog_node::internal::engine::{self, MakeTransport, Prepared, Service};
use tidelog_node::{Engine, EngineError, Error};

/// The number of urgent messages per partition that may be queued to one peer. The queue must have room for as many
/// partitions as can exist, because a partition whose messages were always dropped could never keep a leader.
const URGENT_MESSAGES_PER_PARTITION: usize = 4;

/// Prepares a node that listens for peers and clients. Its handles forward the requests that it cannot serve itself
/// through a client, whose thread starts with the first such request.
///
/// # Errors
/// If the data directory or the certificates cannot be used, the address is in use or not allowed by `security.mode`,
/// or the process's file descriptor limit is too low for the WAL, the peers and the configured connections.
pub fn prepare(mut config: Config, machines: MachineFactory) -> Result<Prepared, EngineError> {
    let ConnectionLimits { clients, unidentified } = descriptors::check(&config, descriptor_limit())?;
    config.limits.unidentified_connections = unidentified;
    // Apply the number of clients per shard that fits the descriptor limit, and warn if that lowers the setting.
    if clients < std::mem::replace(&mut config.limits.client_connections, clients) {
        tracing::warn!(
            clients,
            "the file descriptor limit is low, so each shard accepts fewer client connections than the default. Raise \
             the limit (ulimit -Hn)"
        );
    }
    let started_as_single_node = config.cluster.nodes.len() == 1 && !config.joins;
    let security = load_security(&config)?;
    let tls = security.tls.clone().filter(|tls| tls.dials_with_tls);
    if security.loopback_only {
        tracing::info!(
            "the node runs in plaintext mode, without TLS, so it listens only on loopback. Every user of this host has all permissions"
        );
    } else if config.security.accepts_plaintext() {
        tracing::warn!(
            "the node runs in plaintext mode: it accepts connections without TLS, and anybody who can reach its ports has all permissions"
        );
    }
    let (opening, shards) = engine::prepare(&config, transport_factory(&config, security), machines)?;
    opening.attach(Arc::new(Forwarding { tls, started_as_single_node }));
    Ok((opening, shards))
}

/// Makes the node's handles forward the requests that it cannot serve itself. The forwarding client authenticates with
/// the node's certificate.
struct Forwarding {
    tls: Option<Tls>,
    started_as_single_node: bool,
}

impl Service for Forwarding {
    fn start(&self, engine: Engine) -> Result<(), EngineError> {
        let Some(local_address) = engine.ready().address else { return Ok(()) };
        // The client needs only the local address, because this node tells every new client about the other nodes.
        let mut options = ClientOptions::new(vec![local_address]);
        options.tls = self.tls.as_ref().map(|tls| Arc::clone(&tls.layer_factory));
        let connect = move || match Client::connect(options.clone()) {
            Ok(client) => Ok((client.cluster(), Box::new(client) as _)),
            Err(error) => {
                Err(Error::Unavailable { reason: format!("this node cannot forward the request: {error}") })
            }
        };
        engine.forward_through(Box::new(connect), self.started_as_single_node);
        Ok(())
    }
}

/// Returns every reason why [`prepare`] would reject this configuration right now. The check changes nothing on disk and
/// does not read the WAL.
pub fn preflight_errors(config: &Config) -> Vec<EngineError> {
    let security = load_security(config);
    let engine_errors =
        engine::startup_errors(config, &transport_factory(config, security.clone().unwrap_or_default()));
    descriptors::check(config, descriptor_limit())
        .err()
        .into_iter()
        .chain(security.err())
        .chain(engine_errors)
        .collect()
}

/// Returns the startup errors that do not depend on the data directory or on other processes, so it can be called while
/// the node is running.
pub fn config_errors(config: &Config) -> Vec<EngineError> {
    let is_exposed = |address: &tidelog_types::Address| {
        let resolved = std::net::ToSocketAddrs::to_socket_addrs(&address.to_string());
        !resolved.into_iter().flatten().next().is_some_and(|socket| socket.ip().to_canonical().is_loopback())
    };
    let exposed_address = config.listen_address(tidelog_types::ShardId(0)).filter(is_exposed);
    let security_error = match load_security(config) {
        Ok(security) => {
            exposed_address.filter(|_| security.loopback_only).as_ref().map(insecure_address_error)
        }
        Err(error) => Some(error),
    };
    descriptors::check(config, descriptor_limit()).err().into_iter().chain(security_error).collect()
}

/// Reads the node's certificates, if it has any.
///
/// # Errors
/// If the certificates cannot be used.
pub fn credentials(config: &Config) -> Result<Option<Arc<dyn LayerFactory>>, EngineError> {
    let section = config.security.clone();
    let loaded = match (section.ca, section.certificate, section.key) {
        (None, None, None) if !config.security.dials_tls() => Ok(None),
        #[cfg(feature = "tls")]
        (Some(ca), Some(certificate), Some(key)) => {
            use tidelog_client::tls::{Credentials, Files};
            let loaded = Credentials::load_node(Files { ca, certificate, key }, config.node.id);
            loaded.map(|credentials| Some(credentials as _)).map_err(|error| error.to_string())
        }
        _ if cfg!(feature = "tls") => Err("TLS needs security.ca, security.certificate and security.key".into()),
        _ => Err("this build has no TLS, which the section [security] asks for. Enable the cargo feature `tls` of the crate tidelog".into()),
    };
    loaded.map_err(|reason| EngineError::Host { reason })
}

fn load_security(config: &Config) -> Result<Security, EngineError> {
    let tls = credentials(config)?.map(|layer_factory| Tls {
        layer_factory,
        data_dir: config.node.data_dir.clone(),
        dials_with_tls: config.security.dials_tls(),
        is_required: !config.security.accepts_plaintext(),
        admins: config.security.admins.clone(),
        trusted_member: config.trusted_member,
    });
    Ok(Security { loopback_only: tls.is_none() && config.security.mode != SecurityMode::Plaintext, tls })
}

fn transport_factory(config: &Config, security: Security) -> MakeTransport {
    let defaults = Limits::default();
    let partitions = usize::try_from(tidelog_types::limits::PARTITIONS_MAX).unwrap_or(usize::MAX);
    let limits = Limits {
        peer_messages_max: partitions.saturating_mul(URGENT_MESSAGES_PER_PARTITION),
        client_connections_max: config.limits.client_connections,
        requests_in_flight_max: config.limits.requests_in_flight,
        request_bytes_in_flight_max: config.limits.request_bytes_in_flight,
        client_bytes_max: config.limits.client_bytes,
        unidentified_connections_max: config.limits.unidentified_connections,
        sessions_per_connection_max: config.limits.sessions_per_connection,
        session_expiry: config.limits.session_expiry,
        ..defaults
    };
    let channel_timeout = config.replication.channel_timeout();
    let node_config = config.clone();
    Box::new(move |options| {
        let default_options =
            NetOptions::new(options.node, options.nodes.clone(), options.replication.heartbeat);
        let listen =
            node_config.listen_address(options.shard).unwrap_or_else(|| default_options.listen.clone());
        Ok(Box::new(NetTransport::new(NetOptions {
            listen,
            security: security.clone(),
            seeds: options.seeds.clone(),
            channel_timeout,
            election_timeout: options.replication.election_timeout,
            limits: limits.clone().per_shard(options.shards),
            ..default_options
        })))
    })
}
