//! Settings of a client.

use core::time::Duration;
use std::net::SocketAddr;
use std::sync::Arc;
use tidelog_connection::LayerFactory;
use tidelog_types::Address;

/// Settings of a client.
///
/// # Examples
/// ```
/// use std::time::Duration;
/// use tidelog_client::ClientOptions;
/// let options = ClientOptions::new(vec!["127.0.0.1:7101".parse()?])
///     .cluster("orders")
///     .timeout(Duration::from_secs(10));
/// assert_eq!(options.in_flight_max, 16384);
/// # Ok::<(), std::net::AddrParseError>(())
/// ```
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct ClientOptions {
    /// The seed addresses of the cluster. One is enough, because the client discovers the other nodes from it. If the
    /// seeds turn out to belong to different clusters when the client first connects, it rejects all requests.
    pub addresses: Vec<Address>,
    /// The cluster's name. Nodes of other clusters are rejected. If it is empty, the client uses the first cluster that
    /// it reaches.
    pub cluster: String,
    /// The number of connections to each node in use. Each request has a lane number, by default derived from its
    /// partition, that selects one of them. Long polls use the same number of additional connections.
    pub connections_per_node: u32,
    /// The number of threads that send and receive, from 1 to 256. A partition's ID modulo this number selects its
    /// thread, so the appends to a partition stay in order. Each thread connects on demand, and the limits below apply
    /// to each thread separately.
    pub threads: usize,
    /// The default timeout of a request, including retries. A read does not time out while its records are arriving.
    pub timeout: Duration,
    /// The maximum number of requests in flight. The long polls of tails and watches have a separate limit of the same
    /// size.
    pub in_flight_max: usize,
    /// The maximum payload bytes in flight.
    pub in_flight_bytes_max: usize,
    /// The initial and the longest delay before a retry. Jitter shortens each delay by up to half.
    pub back_off: (Duration, Duration),
    /// A connection with requests in flight is closed when nothing arrives for this time. Nodes send a keepalive every
    /// 0.4 s.
    pub connection_timeout: Duration,
    /// The idle time after which a connection sends a keepalive.
    pub keepalive: Duration,
    /// The TLS credentials for all connections, or `None` for plaintext. See [`Self::tls`].
    pub tls: Option<Arc<dyn LayerFactory>>,
}

impl ClientOptions {
    /// Returns the default options for the nodes at these IP addresses. [`Self::at`] also accepts host names.
    pub fn new(addresses: Vec<SocketAddr>) -> ClientOptions {
        ClientOptions::at(addresses.into_iter().map(Address::from).collect())
    }

    /// Returns the default options for the nodes at `addresses`. Host names are resolved at each connect.
    ///
    /// # Examples
    /// ```
    /// let options = tidelog_client::ClientOptions::at(vec!["db1.example.org:7101".parse()?]);
    /// assert_eq!(options.addresses[0].name(), Some("db1.example.org"));
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    pub fn at(addresses: Vec<Address>) -> ClientOptions {
        ClientOptions {
            addresses,
            cluster: String::new(),
            connections_per_node: 1,
            threads: 1,
            timeout: Duration::from_secs(5),
            in_flight_max: 16 << 10,
            in_flight_bytes_max: 64 << 20,
            back_off: (Duration::from_millis(5), Duration::from_millis(200)),
            connection_timeout: Duration::from_secs(3),
            keepalive: Duration::from_secs(5),
            tls: None,
        }
    }

    /// Uses TLS on every connection, with no fallback to plaintext. Each node must prove its ID with a certificate of
    /// the cluster.
    ///
    /// # Examples
    /// ```no_run
    /// use tidelog_client::tls::{Credentials, Files};
    /// use tidelog_client::{Client, ClientOptions};
    /// let files = Files { ca: "ca.pem".into(), certificate: "client-shop.pem".into(), key: "client-shop.key".into() };
    /// let options = ClientOptions::at(vec!["db1:7101".parse()?]).tls(Credentials::load(files)?);
    /// let cluster = Client::connect(options)?.cluster();
    /// # Ok::<(), Box<dyn std::error::Error>>(())
    /// ```
    #[must_use]
    pub fn tls(self, credentials: Arc<dyn LayerFactory>) -> ClientOptions {
        ClientOptions { tls: Some(credentials), ..self }
    }

    /// Sets the name of the cluster. Nodes of other clusters are rejected.
    #[must_use]
    pub fn cluster(self, cluster: impl Into<String>) -> ClientOptions {
        ClientOptions { cluster: cluster.into(), ..self }
    }

    /// Sets the number of connections to each node in use.
    #[must_use]
    pub fn connections_per_node(self, connections_per_node: u32) -> ClientOptions {
        ClientOptions { connections_per_node, ..self }
    }

    /// Sets the number of threads that send and receive. More than one only helps if the load is spread over several
    /// partitions.
    #[must_use]
    pub fn threads(self, threads: usize) -> ClientOptions {
        ClientOptions { threads, ..self }
    }

    /// Sets the default timeout of a request.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> ClientOptions {
        ClientOptions { timeout, ..self }
    }

    /// Sets the maximum number of requests in flight.
    #[must_use]
    pub fn in_flight_max(self, in_flight_max: usize) -> ClientOptions {
        ClientOptions { in_flight_max, ..self }
    }

    /// Sets the maximum payload bytes in flight.
    #[must_use]
    pub fn in_flight_bytes_max(self, in_flight_bytes_max: usize) -> ClientOptions {
        ClientOptions { in_flight_bytes_max, ..self }
    }

    /// Sets the initial and the longest delay before a retry.
    #[must_use]
    pub fn back_off(self, back_off: (Duration, Duration)) -> ClientOptions {
        ClientOptions { back_off, ..self }
    }

    /// Sets how long a connection with requests in flight may receive nothing before it is closed.
    #[must_use]
    pub fn connection_timeout(self, connection_timeout: Duration) -> ClientOptions {
        ClientOptions { connection_timeout, ..self }
    }

    /// Sets the idle time after which a connection sends a keepalive.
    #[must_use]
    pub fn keepalive(self, keepalive: Duration) -> ClientOptions {
        ClientOptions { keepalive, ..self }
    }
}
