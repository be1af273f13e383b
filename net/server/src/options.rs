//! The network settings of a node.

use core::time::Duration;
use std::path::PathBuf;
use std::sync::Arc;
use tidelog_connection::LayerFactory;
use tidelog_node::internal::Options;
use tidelog_node::internal::transport::REJECTED_CONNECTIONS_MAX;
use tidelog_types::{Address, NodeId};

/// The network limits of one shard.
#[derive(Clone, Debug)]
pub struct Limits {
    /// Maximum number of client connections.
    pub client_connections_max: usize,
    /// Maximum number of requests in flight on one client connection, including those whose responses are unsent.
    pub requests_in_flight_max: usize,
    /// Maximum bytes of requests and unsent responses on one client connection.
    pub request_bytes_in_flight_max: usize,
    /// Maximum bytes in flight across all clients.
    pub client_bytes_max: usize,
    /// Maximum bytes queued to one peer before further bulk data is rejected.
    pub peer_bytes_max: usize,
    /// Maximum number of messages queued to one peer in each of its two queues: one for messages without records, and
    /// one for bulk data.
    pub peer_messages_max: usize,
    /// Maximum number of connections that have not identified themselves.
    pub unidentified_connections_max: usize,
    /// Maximum number of connections that stay open only to deliver a rejection.
    pub rejected_connections_max: usize,
    /// Maximum number of sessions that a connection may open in one partition within [`Limits::session_expiry`].
    pub sessions_per_connection_max: usize,
    /// Time after which an unused session expires.
    pub session_expiry: Duration,
    /// After this idle time, a client without requests in flight may be evicted to make room for a new client.
    pub idle_eviction_after: Duration,
    /// While other clients are waiting for memory, a client that does not read its responses for this long is
    /// disconnected.
    pub memory_pressure_send_timeout: Duration,
    /// A connection must identify itself within this time.
    pub first_frame_timeout: Duration,
    /// A client's frame must arrive completely within this time of its first byte, unless it is arriving steadily and
    /// no other client needs its memory.
    pub frame_timeout: Duration,
    /// A client that sends nothing for this long, not even a keepalive, is disconnected.
    pub idle_timeout: Duration,
    /// A client that does not read its responses for this long is disconnected.
    pub send_timeout: Duration,
    /// The interval between keepalives to a client that is waiting for a response.
    pub client_keepalive: Duration,
}

/// The lower bound of each shard's limits on rejected and on unidentified connections.
pub(crate) const CONNECTIONS_MIN: usize = 16;
/// The lower bound of each shard's memory for clients. The largest request fits into it.
const CLIENT_BYTES_MIN: usize = 16 << 20;

impl Limits {
    /// Divides the node-wide limits among `shards` shards, and returns the limits for one shard.
    pub(crate) fn per_shard(self, shards: u32) -> Limits {
        let share = |total: usize, min: usize| Options::per_shard_limit(shards, total, min.min(total));
        Limits {
            rejected_connections_max: share(self.rejected_connections_max, CONNECTIONS_MIN),
            unidentified_connections_max: share(self.unidentified_connections_max, CONNECTIONS_MIN),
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
            unidentified_connections_max: 512,
            rejected_connections_max: REJECTED_CONNECTIONS_MAX,
            sessions_per_connection_max: 256,
            session_expiry: Duration::from_secs(3600),
            idle_eviction_after: Duration::from_secs(1),
            memory_pressure_send_timeout: Duration::from_secs(2),
            first_frame_timeout: Duration::from_secs(5),
            frame_timeout: Duration::from_secs(10),
            idle_timeout: Duration::from_secs(60),
            send_timeout: Duration::from_secs(60),
            client_keepalive: Duration::from_millis(400),
        }
    }
}

/// The security settings for the connections that a node dials and accepts.
#[derive(Clone, Debug, Default)]
pub struct Security {
    /// The TLS settings, or `None` to send frames in plaintext.
    pub tls: Option<Tls>,
    /// Whether the node may listen only on loopback addresses.
    pub loopback_only: bool,
}

/// The settings of a node that accepts TLS.
#[derive(Clone, Debug)]
pub struct Tls {
    /// Creates the TLS layer of each connection from the node's credentials.
    pub layer_factory: Arc<dyn LayerFactory>,
    /// The data directory, which contains the key that identifies this node's directory to its peers.
    pub data_dir: PathBuf,
    /// Whether the node dials with TLS.
    pub dials_with_tls: bool,
    /// Whether the node rejects connections without TLS.
    pub is_required: bool,
    /// The clients that have all permissions without a grant.
    pub admins: Vec<String>,
    /// A node that is trusted on its certificate alone, even if it does not match the peer allowlist, which lists the
    /// members and the keys of their data directories.
    pub trusted_member: Option<NodeId>,
}

/// Settings of a [`NetTransport`](crate::internal::NetTransport).
#[derive(Clone, Debug)]
pub struct NetOptions {
    /// This node.
    pub node: NodeId,
    /// The nodes of the configuration with their addresses, this node included.
    pub nodes: Vec<(NodeId, Address)>,
    /// Addresses of further nodes, whose ids are not known. The node asks them for the addresses of its peers.
    pub seeds: Vec<Address>,
    /// The address on which this node listens. Port 0: any free port.
    pub listen: Address,
    /// The idle time after which a channel sends a keepalive.
    pub heartbeat: Duration,
    /// A channel that has received nothing for this long is considered down. The default is ten heartbeat intervals. If
    /// the peer announces a longer interval when it connects, ten of the peer's intervals apply instead.
    pub channel_timeout: Duration,
    /// A connection from a second process of a node is accepted once the first process's channel has been silent for
    /// this long.
    pub election_timeout: Duration,
    /// The limits on queues and connections.
    pub limits: Limits,
    /// The TLS settings.
    pub security: Security,
}

impl NetOptions {
    /// Returns the settings for `node`, with default limits. The node listens on the address that `nodes` lists for it.
    ///
    /// # Panics
    /// If `node` is not in `nodes`. Configuration validation rules that out.
    pub fn new(node: NodeId, nodes: Vec<(NodeId, impl Into<Address>)>, heartbeat: Duration) -> NetOptions {
        let nodes: Vec<(NodeId, Address)> =
            nodes.into_iter().map(|(node, address)| (node, address.into())).collect();
        let listen = nodes.iter().find(|(id, _)| *id == node).map(|(_, address)| address.clone());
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

/// The number of heartbeat intervals without any received bytes after which a channel is down (requirement R7 in
/// `docs/internals/requirements.md`).
pub(crate) const CHANNEL_TIMEOUT_HEARTBEATS: u32 = 10;
