//! Opening a node of a cluster: the engine over this crate's transport.

use crate::descriptors;
use crate::options::{Limits, NetOptions, Security, Tls};
use crate::transport::{NetTransport, unprotected};
use std::sync::Arc;
use tidelog::config::{Config, SecurityMode};
use tidelog::embedded::MachineFactory;
use tidelog::embedded::no_machines;
use tidelog::hosting::{Opening, UnstartedShard};
use tidelog::internal::engine::MakeTransport;
use tidelog::{Engine, EngineError, Error};
use tidelog_client::{Client, ClientOptions};
use tidelog_connection::LayerFactory;
use tidelog_io::descriptor_limit;

/// The urgent messages of one partition that may be queued to one peer. The queue must have room for as many as can exist:
/// one whose messages were always dropped would never keep a leader.
const MESSAGES_OF_A_PARTITION: usize = 4;

/// Opens a node of the configured cluster and listens. The call does not wait for other nodes. The cluster is
/// bootstrapped when all initial members are connected, and a partition accepts appends when it has a leader.
///
/// The handles of [`Engine::cluster`] reach every log of the cluster. A request that this node cannot serve is
/// forwarded through a client, whose thread starts with the first such request.
///
/// The data directory must exist ([`tidelog::init`]), unless `node.create` is set or the node joins a running cluster.
///
/// # Errors
/// If the directory or the certificates cannot be used, the WAL cannot be recovered, the address is not free or not
/// allowed by `security.mode`, or the process may not have as many
/// descriptors as the WAL, the peers and the configured connections need.
///
/// # Examples
/// ```no_run
/// use tidelog::config::Config;
/// let node = tidelog_net::open(Config::load("node.toml")?)?;
/// println!("listening on {:?}", node.ready().address);
/// node.join()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn open(config: Config) -> Result<Engine, EngineError> {
    open_with(config, no_machines())
}

/// Opens a node as [`open`] does, with a state machine for each partition for which `machines` makes one.
///
/// # Errors
/// As [`open`].
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// # fn orders_machine() -> Option<Box<dyn tidelog::StateMachine>> { None }
/// use tidelog::{config::Config, embedded::PartitionName};
/// let machines = |partition: &PartitionName| orders_machine().filter(|_| partition.log.as_str() == "orders");
/// let node = tidelog_net::open_with(Config::single(dir.path()), Box::new(machines))?;
/// node.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn open_with(config: Config, machines: MachineFactory) -> Result<Engine, EngineError> {
    Engine::on_threads(hosted(config, machines)?)
}

/// Prepares a node, as [`open_with`] does, whose shards the program runs on its own threads. See [`Engine::hosted`] and
/// [`tidelog::hosting::Shard`]. Each shard serves its peers and clients in its turns.
///
/// # Errors
/// As [`open`]. The [`Opening`] has the errors of the recovery.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// let mut config = tidelog::config::Config::single(dir.path());
/// config.node.shards = 2;
/// let (opening, shards) = tidelog_net::hosted(config, tidelog::embedded::no_machines())?;
/// assert_eq!(shards.len(), 2); // send each to its thread, with a clone of `opening`
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn hosted(
    mut config: Config,
    machines: MachineFactory,
) -> Result<(Opening, Vec<UnstartedShard>), EngineError> {
    let clients = descriptors::check(&config, descriptor_limit())?;
    if clients < std::mem::replace(&mut config.limits.client_connections, clients) {
        tracing::warn!(
            clients,
            "each shard admits fewer clients than usual. Raise the limit on descriptors (ulimit -Hn)"
        );
    }
    let began_alone = config.cluster.nodes.len() == 1 && !config.joins;
    let security = security(&config)?;
    let tls = security.tls.clone().filter(|tls| tls.dials);
    if security.loopback_only {
        tracing::info!(
            "the node is open, without TLS, so it listens only on loopback. Every user of this host has all rights"
        );
    } else if config.security.accepts_plain() {
        tracing::warn!(
            "the node is open: it accepts connections without TLS, and anybody who reaches its ports has all rights"
        );
    }
    Engine::prepare(
        &config,
        transport(&config, security),
        machines,
        Box::new(move |engine| forward(engine, tls.as_ref(), began_alone)),
    )
}

/// Makes the handles of a node forward the requests that it cannot serve. They travel under the certificate of the node.
fn forward(engine: &Engine, tls: Option<&Tls>, began_alone: bool) {
    let Some(own) = engine.ready().address else { return };
    // The node's own hello names the other nodes.
    let mut options = ClientOptions::new(vec![own]);
    options.tls = tls.map(|tls| Arc::clone(&tls.layers));
    let connect = move || match Client::connect(options.clone()) {
        Ok(client) => Ok(client.cluster()),
        Err(error) => {
            Err(Error::Unavailable { why: format!("this node cannot forward the request: {error}") })
        }
    };
    engine.forward_through(Box::new(connect), began_alone);
}

/// Returns every reason for which [`open`] would refuse this configuration now. Nothing on the disk changes, and the
/// WAL is not read.
pub fn refusals(config: &Config) -> Vec<EngineError> {
    let security = security(config);
    let of_engine =
        tidelog::internal::engine::refusals(config, &transport(config, security.clone().unwrap_or_default()));
    descriptors::check(config, descriptor_limit())
        .err()
        .into_iter()
        .chain(security.err())
        .chain(of_engine)
        .collect()
}

/// Returns the refusals that do not depend on the data directory or on other processes, so a node may be running.
pub fn setting_refusals(config: &Config) -> Vec<EngineError> {
    let is_exposed = |address: &tidelog_types::Address| {
        let resolved = std::net::ToSocketAddrs::to_socket_addrs(&address.to_string());
        !resolved.into_iter().flatten().next().is_some_and(|socket| socket.ip().to_canonical().is_loopback())
    };
    let exposed = config.listen_address(tidelog_types::ShardId(0)).filter(is_exposed);
    let of_security = match security(config) {
        Ok(security) => exposed.filter(|_| security.loopback_only).as_ref().map(unprotected),
        Err(error) => Some(error),
    };
    descriptors::check(config, descriptor_limit()).err().into_iter().chain(of_security).collect()
}

/// Reads the node's certificates, if it has any.
///
/// # Errors
/// If they cannot be used.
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
        _ => Err("TLS needs security.ca, security.certificate and security.key, and the feature `tls` of tidelog-net".into()),
    };
    loaded.map_err(|why| EngineError::Host { why })
}

fn security(config: &Config) -> Result<Security, EngineError> {
    let tls = credentials(config)?.map(|layers| Tls {
        layers,
        data_dir: config.node.data_dir.clone(),
        dials: config.security.dials_tls(),
        is_required: !config.security.accepts_plain(),
        admins: config.security.admins.clone(),
        vouch_for: Some(config.security.vouch_for).filter(|id| *id != 0).map(tidelog_types::NodeId),
    });
    Ok(Security { loopback_only: tls.is_none() && config.security.mode != SecurityMode::Open, tls })
}

fn transport(config: &Config, security: Security) -> MakeTransport {
    let defaults = Limits::default();
    let partitions = usize::try_from(tidelog_types::limits::PARTITIONS_MAX).unwrap_or(usize::MAX);
    let limits = Limits {
        peer_messages_max: partitions.saturating_mul(MESSAGES_OF_A_PARTITION),
        client_connections_max: config.limits.client_connections,
        requests_in_flight_max: config.limits.requests_in_flight,
        request_bytes_in_flight_max: config.limits.request_bytes_in_flight,
        client_bytes_max: config.limits.client_bytes,
        fresh_connections_max: config.limits.unspoken_connections,
        sessions_per_connection_max: config.limits.sessions_per_connection,
        session_expiry: config.limits.session_expiry,
        ..defaults
    };
    let channel_timeout = config.replication.channel_timeout;
    let own = config.clone();
    Box::new(move |options| {
        let net = NetOptions::new(options.node, options.nodes.clone(), options.replication.heartbeat);
        let listen = own.listen_address(options.shard).unwrap_or_else(|| net.listen.clone());
        Ok(Box::new(NetTransport::new(NetOptions {
            listen,
            security: security.clone(),
            seeds: options.seeds.clone(),
            channel_timeout,
            election_timeout: options.replication.election_timeout,
            limits: limits.clone().of_shard(options.shards),
            ..net
        })))
    })
}
