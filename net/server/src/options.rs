//! The settings of a node's network.

use core::time::Duration;
use std::path::PathBuf;
use std::sync::Arc;
use tidelog::internal::Options;
use tidelog::internal::transport::REFUSED_CONNECTIONS_MAX;
use tidelog_connection::LayerFactory;
use tidelog_types::{Address, NodeId};

/// Bounds of one shard's network.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Most client connections.
    pub client_connections_max: usize,
    /// Most requests in flight on one client connection, unsent answers included.
    pub requests_in_flight_max: usize,
    /// Most bytes of requests and unsent answers on one client connection.
    pub request_bytes_in_flight_max: usize,
    /// Most bytes in flight of all clients together.
    pub client_bytes_max: usize,
    /// Most bytes queued to one peer before bulk data is refused.
    pub peer_bytes_max: usize,
    /// Most messages of each lane queued to one peer.
    pub peer_messages_max: usize,
    /// Most connections that have not identified themselves.
    pub fresh_connections_max: usize,
    /// Most connections that stay open only to deliver a refusal.
    pub refused_connections_max: usize,
    /// Most sessions that a connection opens in one partition within [`Limits::session_expiry`].
    pub sessions_per_connection_max: usize,
    /// Time after which an unused session expires.
    pub session_expiry: Duration,
    /// A client without requests in flight can be closed to make room for another one after this idle time.
    pub idle_min: Duration,
    /// While clients wait for memory, a client that does not read its answers for this time is closed.
    pub pressed_send_timeout: Duration,
    /// A connection must identify itself within this time.
    pub first_frame_timeout: Duration,
    /// A client's frame must arrive whole within this time of its first byte.
    pub frame_timeout: Duration,
    /// A client that sends nothing for this time, not even a keepalive, is closed.
    pub idle_timeout: Duration,
    /// A client that does not read its answers for this time is closed.
    pub send_timeout: Duration,
    /// The interval between keepalives to a client that waits for an answer.
    pub client_keepalive: Duration,
}

/// The lower bound of each shard's limits on refused and on unidentified connections.
const CONNECTIONS_MIN: usize = 16;
/// The lower bound of each shard's memory for clients. The largest request fits into it.
const CLIENT_BYTES_MIN: usize = 16 << 20;

impl Limits {
    /// Returns the limits for one of `shards` shards.
    pub(crate) fn of_shard(self, shards: u32) -> Limits {
        let share = |of: usize, least: usize| Options::share(shards, of, least.min(of));
        Limits {
            refused_connections_max: share(self.refused_connections_max, CONNECTIONS_MIN),
            fresh_connections_max: share(self.fresh_connections_max, CONNECTIONS_MIN),
            client_bytes_max: share(self.client_bytes_max, CLIENT_BYTES_MIN),
            ..self
        }
    }
}

impl Default for Limits {
    fn default() -> Limits {
        Limits {
            client_connections_max: 768,
            requests_in_flight_max: 4096,
            request_bytes_in_flight_max: 8 << 20,
            client_bytes_max: 256 << 20,
            peer_bytes_max: 16 << 20,
            peer_messages_max: 16 << 10,
            fresh_connections_max: 512,
            refused_connections_max: REFUSED_CONNECTIONS_MAX,
            sessions_per_connection_max: 256,
            session_expiry: Duration::from_secs(3600),
            idle_min: Duration::from_secs(1),
            pressed_send_timeout: Duration::from_secs(2),
            first_frame_timeout: Duration::from_secs(5),
            frame_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(60),
            send_timeout: Duration::from_secs(60),
            client_keepalive: Duration::from_millis(400),
        }
    }
}

/// The connections that a node makes and accepts.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// With `None`, frames travel as they are.
    pub tls: Option<Tls>,
    /// Whether the node refuses to listen on other addresses than those of loopback.
    pub loopback_only: bool,
}

/// The settings of a node that accepts TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    /// The node's credentials.
    pub layers: Arc<dyn LayerFactory>,
    /// The data directory, which has the key of the node.
    pub data_dir: PathBuf,
    /// Whether the node dials with TLS.
    pub dials: bool,
    /// Whether it refuses connections without TLS.
    pub is_required: bool,
    /// The clients that have all rights without a grant.
    pub admins: Vec<String>,
    /// A node that is believed by its certificate alone.
    pub vouch_for: Option<NodeId>,
}

/// Settings of a [`NetTransport`](crate::internal::NetTransport).
#[derive(Clone, Debug)]
pub struct NetOptions {
    /// This node.
    pub node: NodeId,
    /// The nodes of the configuration with their addresses, this node included.
    pub nodes: Vec<(NodeId, Address)>,
    /// Addresses of further nodes, whose ids are not known.
    pub seeds: Vec<Address>,
    /// The address on which this node listens. Port 0: any free port.
    pub listen: Address,
    /// The idle time after which a channel sends a keepalive.
    pub heartbeat: Duration,
    /// A channel that received nothing for this time is down. The default is ten heartbeats. If the peer's
    /// hello names a longer heartbeat, ten of those count.
    pub channel_timeout: Duration,
    /// A second process of a node is accepted when the first one's channel was silent for this time.
    pub election_timeout: Duration,
    /// Bounds of its queues and connections.
    pub limits: Limits,
    /// The use of TLS.
    pub security: Security,
}

impl NetOptions {
    /// Settings for `node`, which is one of `nodes` and listens on its own address there. Limits are the
    /// defaults.
    ///
    /// # Panics
    /// If `node` is not one of `nodes`. The configuration was checked for that.
    pub fn new(node: NodeId, nodes: Vec<(NodeId, impl Into<Address>)>, heartbeat: Duration) -> NetOptions {
        let nodes: Vec<(NodeId, Address)> = nodes.into_iter().map(|(node, at)| (node, at.into())).collect();
        let listen = nodes.iter().find(|(n, _)| *n == node).map(|(_, address)| address.clone());
        NetOptions {
            node,
            listen: listen.expect("the configuration lists the node itself"),
            nodes,
            seeds: Vec::new(),
            heartbeat,
            channel_timeout: heartbeat * CHANNEL_TIMEOUT_HEARTBEATS,
            election_timeout: heartbeat * CHANNEL_TIMEOUT_HEARTBEATS,
            limits: Limits::default(),
            security: Security::default(),
        }
    }
}

/// Heartbeats of silence after which a channel is down (R7).
pub(crate) const CHANNEL_TIMEOUT_HEARTBEATS: u32 = 10;
