//! Opening a node of a cluster: the engine over this crate's transport.

use crate::descriptors;
use crate::options::{Limits, NetOptions};
use crate::transport::NetTransport;
use tidelog::MachineFactory;
use tidelog::config::Config;
use tidelog::internal::engine::MakeTransport;
use tidelog::no_machines;
use tidelog::{Engine, EngineError, Error, Opening, UnstartedShard};
use tidelog_client::{Client, ClientOptions};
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
/// If the directory cannot be used, the WAL cannot be recovered, the address is not free, or the process may not have
/// as many descriptors as the WAL, the peers and the configured connections need.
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
/// use tidelog::{PartitionName, config::Config};
/// let machines = |partition: &PartitionName| orders_machine().filter(|_| partition.log.as_str() == "orders");
/// let node = tidelog_net::open_with(Config::single(dir.path()), Box::new(machines))?;
/// node.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn open_with(config: Config, machines: MachineFactory) -> Result<Engine, EngineError> {
    Engine::on_threads(hosted(config, machines)?)
}

/// Prepares a node, as [`open_with`] does, whose shards the program runs on its own threads. See [`Engine::hosted`] and
/// [`tidelog::Shard`]. Each shard serves its peers and clients in its turns.
///
/// # Errors
/// As [`open`]. The [`Opening`] has the errors of the recovery.
///
/// # Examples
/// ```
/// # let dir = tempfile::tempdir()?;
/// let mut config = tidelog::config::Config::single(dir.path());
/// config.node.shards = 2;
/// let (opening, shards) = tidelog_net::hosted(config, tidelog::no_machines())?;
/// assert_eq!(shards.len(), 2); // send each to its thread, with a clone of `opening`
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn hosted(
    config: Config,
    machines: MachineFactory,
) -> Result<(Opening, Vec<UnstartedShard>), EngineError> {
    descriptors::check(&config, descriptor_limit())?;
    let began_alone = config.cluster.nodes.len() == 1 && !config.joins;
    Engine::prepare(
        &config,
        transport(&config),
        machines,
        Box::new(move |engine| forward(engine, began_alone)),
    )
}

/// Makes the handles of a node forward the requests that it cannot serve.
fn forward(engine: &Engine, began_alone: bool) {
    let Some(own) = engine.ready().address else { return };
    // The node's own hello names the other nodes.
    let connect = move || match Client::connect(ClientOptions::new(vec![own])) {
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
    let of_engine = tidelog::internal::engine::refusals(config, &transport(config));
    descriptors::check(config, descriptor_limit()).err().into_iter().chain(of_engine).collect()
}

fn transport(config: &Config) -> MakeTransport {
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
        let net = NetOptions::new(options.node, options.nodes.clone(), options.heartbeat);
        let listen = own.listen_address(options.shard).unwrap_or_else(|| net.listen.clone());
        Ok(Box::new(NetTransport::new(NetOptions {
            listen,
            seeds: options.seeds.clone(),
            channel_timeout,
            election_timeout: options.election_timeout,
            limits: limits.clone().of_shard(options.shards),
            ..net
        })))
    })
}
