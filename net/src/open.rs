//! Opening a node of a cluster: the engine over this crate's transport.

use crate::descriptors;
use crate::options::{Limits, NetOptions};
use crate::transport::NetTransport;
use tidelog::MachineFactory;
use tidelog::config::Config;
use tidelog::no_machines;
use tidelog::{Engine, Error};
use tidelog_io::descriptor_limit;

/// The urgent messages of one partition that may be queued to one peer. The queue must have room for all partitions:
/// one whose messages were always dropped would never keep a leader.
const MESSAGES_OF_A_PARTITION: usize = 4;

/// Opens a node of the configured cluster and listens. The call does not wait for other nodes. The cluster is
/// bootstrapped when all initial members are connected, and a partition accepts appends when it has a leader.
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
pub fn open(config: Config) -> Result<Engine, Error> {
    open_with(config, no_machines())
}

/// Opens a node as [`open`] does, with a state machine for each partition for which `machines` makes one.
///
/// # Errors
/// As [`open`].
///
/// # Examples
/// ```
/// # mod doc { include!(concat!(env!("CARGO_MANIFEST_DIR"), "/../engine/examples/doc/counter.rs")); }
/// # use doc::Counter;
/// # let dir = tempfile::tempdir()?;
/// use tidelog::{StateMachine, config::Config};
/// let counter = |_partition| Some(Box::new(Counter(0)) as Box<dyn StateMachine>);
/// let node = tidelog_net::open_with(Config::single(dir.path()), Box::new(counter))?;
/// let at = node.partition(b"orders").append("two apples").wait()?;
/// assert_eq!(at.result.as_deref(), Some(&b"1"[..]));
/// node.close()?;
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
pub fn open_with(config: Config, machines: MachineFactory) -> Result<Engine, Error> {
    descriptors::check(&config, descriptor_limit())?;
    let defaults = Limits::default();
    let partitions = usize::try_from(config.cluster.partitions).unwrap_or(usize::MAX);
    let limits = Limits {
        peer_messages_max: defaults.peer_messages_max.max(partitions.saturating_mul(MESSAGES_OF_A_PARTITION)),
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
    Engine::start(
        config,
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
        }),
        machines,
    )
}
