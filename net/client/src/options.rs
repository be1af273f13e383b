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
    /// Addresses of nodes of the cluster. One is enough: the nodes name each other. If they belong to different
    /// clusters when the client meets the first one, it refuses all requests.
    pub addresses: Vec<Address>,
    /// The cluster's name; a node of another cluster is refused. Empty: the first cluster that the client meets.
    pub cluster: String,
    /// Connections to each node in use. The lanes of requests are spread over them. Tails and watches use the same
    /// number of additional connections.
    pub connections_per_node: u32,
    /// The threads that send and receive, 1 to 256. A partition's id modulo this number selects its thread, so the
    /// appends to a partition stay in order. Each thread connects on demand, and has the limits below to itself.
    pub threads: usize,
    /// The default time-out of a request, including retries.
    pub timeout: Duration,
    /// The most requests in flight. The long polls of tails and watches have a separate limit of the same size.
    pub in_flight_max: usize,
    /// Most bytes of payload in flight.
    pub in_flight_bytes_max: usize,
    /// The initial and the longest delay before a retry. Jitter shortens each delay by up to half.
    pub back_off: (Duration, Duration),
    /// A connection with requests in flight is closed when nothing arrives for this time. Nodes send a keepalive every
    /// 0.4 s.
    pub link_timeout: Duration,
    /// The idle time after which a connection sends a keepalive.
    pub keepalive: Duration,
    /// The credentials with which every connection uses TLS. See [`Self::tls`].
    pub tls: Option<Arc<dyn LayerFactory>>,
}

impl ClientOptions {
    /// The defaults, for the nodes at these IP addresses. [`Self::at`] takes host names as well.
    pub fn new(addresses: Vec<SocketAddr>) -> ClientOptions {
        ClientOptions::at(addresses.into_iter().map(Address::from).collect())
    }

    /// The defaults, for the nodes at `addresses`. Host names are resolved at each connect.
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
            link_timeout: Duration::from_secs(3),
            keepalive: Duration::from_secs(5),
            tls: None,
        }
    }

    /// Uses TLS on every connection, without a fall-back. Each node must prove its id with a certificate of the cluster.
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

    /// The name of the cluster: nodes of another one are refused.
    #[must_use]
    pub fn cluster(self, cluster: impl Into<String>) -> ClientOptions {
        ClientOptions { cluster: cluster.into(), ..self }
    }

    /// Connections to each node that is used.
    #[must_use]
    pub fn connections_per_node(self, connections_per_node: u32) -> ClientOptions {
        ClientOptions { connections_per_node, ..self }
    }

    /// The threads that send and receive. More than one help only a load on several partitions.
    #[must_use]
    pub fn threads(self, threads: usize) -> ClientOptions {
        ClientOptions { threads, ..self }
    }

    /// Sets the default time-out of a request.
    #[must_use]
    pub fn timeout(self, timeout: Duration) -> ClientOptions {
        ClientOptions { timeout, ..self }
    }

    /// Most requests in flight.
    #[must_use]
    pub fn in_flight_max(self, in_flight_max: usize) -> ClientOptions {
        ClientOptions { in_flight_max, ..self }
    }

    /// Most bytes of payload in flight.
    #[must_use]
    pub fn in_flight_bytes_max(self, in_flight_bytes_max: usize) -> ClientOptions {
        ClientOptions { in_flight_bytes_max, ..self }
    }

    /// Sets the initial and the longest delay before a retry.
    #[must_use]
    pub fn back_off(self, back_off: (Duration, Duration)) -> ClientOptions {
        ClientOptions { back_off, ..self }
    }

    /// Silence after which a connection with requests in flight is given up.
    #[must_use]
    pub fn link_timeout(self, link_timeout: Duration) -> ClientOptions {
        ClientOptions { link_timeout, ..self }
    }

    /// Sets the idle time after which a connection sends a keepalive.
    #[must_use]
    pub fn keepalive(self, keepalive: Duration) -> ClientOptions {
        ClientOptions { keepalive, ..self }
    }
}
