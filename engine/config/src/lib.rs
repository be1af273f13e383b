//! The configuration of a Tidelog node: a TOML text with profiles and keys. Keys override profiles, and the
//! environment overrides keys.
//!
//! One table ([`keys`]) lists every key with its name, type, bounds, default and effect. Reading, checking
//! and explaining a configuration follow that table, and so does the page `docs/configuration.md`.
//!
//! - **Guarantees.** Unknown keys, values out of bounds and contradictions between keys are refused. All complaints are
//!   reported at once, each with key, value, bound and position. No profile and no key changes the meaning of an
//!   acknowledgement (R12).
//! - **Not checked here.** Whether the addresses can be reached, and whether the directory exists.
//!
//! # Examples
//! ```
//! use tidelog_config::Config;
//! let config = Config::builder("orders").node(1, "data").initial_member(1, "127.0.0.1:7101".parse()?).build()?;
//! assert_eq!(config.cluster.partitions, 1);
//! println!("{}", config.explain("wal.segment_size").expect("there is such a key"));
//! # Ok::<(), Box<dyn std::error::Error>>(())
//! ```

mod builder;
mod document;
mod environment;
mod error;
mod key;
mod page;
mod profile;
mod relation;
mod table;
#[cfg(test)]
mod tests;
pub mod unit;

pub use builder::ConfigBuilder;
pub use environment::Environment;
pub use error::{At, Complaint, ConfigError};
pub use key::{Key, SHARDS_MAX, Scope};
pub use page::{Explanation, reference};
pub use profile::{PROFILES, Profile, ProfileKind, profile_text};
pub use table::keys;

use std::collections::BTreeMap;
use std::fmt;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidelog_types::{Address, NodeId, ShardId};

/// Maximum size of a configuration file.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// The settings of a node.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Config {
    /// The profiles of this configuration, as it names them: the device's, the goal's, and then files.
    pub profile: Vec<String>,
    /// `[node]`.
    pub node: NodeSection,
    /// `[cluster]`.
    pub cluster: ClusterSection,
    /// `[io]`.
    pub io: IoSection,
    /// `[wal]`.
    pub wal: WalSection,
    /// `[replication]`.
    pub replication: ReplicationSection,
    /// `[limits]`.
    pub limits: LimitsSection,
    /// `[snapshot]`.
    pub snapshot: SnapshotSection,
    /// `[retention]`.
    pub retention: RetentionSection,
    /// `[scrub]`.
    pub scrub: ScrubSection,
    /// `[admin]`.
    pub admin: AdminSection,
    /// `[security]`.
    pub security: SecuritySection,
    /// Whether the node is new or was wiped, and joins a running cluster (`tidelog serve --join`). No key sets this,
    /// because it applies to one start only.
    pub joins: bool,
    /// Seed addresses from `tidelog serve --join`: running nodes of the cluster whose ids are unknown. The node asks
    /// them for its peers while some peers are not connected.
    pub seeds: Vec<Address>,
    /// For tests of upgrades: the node claims one feature level more than this version has.
    #[doc(hidden)]
    pub as_later_version: bool,
    /// The origin of each key's value.
    pub origins: BTreeMap<&'static str, Origin>,
    /// Complaints about values that are allowed but doubtful.
    pub warnings: Vec<Complaint>,
}

/// The settings of the node itself.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct NodeSection {
    /// The node's id.
    pub id: NodeId,
    /// The data directory. A relative path is resolved against the working directory.
    pub data_dir: PathBuf,
    /// Whether a start creates the data directory if there is none.
    pub create: bool,
    /// Number of shards. 0 means one for each core that the process may use when the data directory is created; later
    /// starts keep the directory's number.
    pub shards: u32,
    /// The cores on which the shards run, in shard order. If empty, the system chooses.
    pub cores: Vec<u16>,
    /// The address on which shard 0 listens. For `None`, see [`Config::listen_address`].
    pub listen: Option<Address>,
    /// The address advertised to peers and clients. For `None`, see [`Config::advertised`].
    pub advertise: Option<Address>,
    /// The node's zone. If empty, the node shares a zone with no other node.
    pub zone: String,
    /// Whether a data directory that was copied or restored is refused.
    pub place: PlaceCheck,
}

/// Treatment of a data directory that was copied or restored, which shows in a changed inode of its identity file.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub enum PlaceCheck {
    /// The directory is refused.
    Checked,
    /// The directory is accepted. This is for file systems whose inode numbers change at each mount.
    Unchecked,
}

/// The cluster that the node belongs to.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ClusterSection {
    /// The cluster's name.
    pub name: String,
    /// The initial members, sorted by id.
    pub nodes: Vec<InitialMember>,
    /// Number of partitions.
    pub partitions: u64,
    /// Replicas of each partition.
    pub replication: usize,
}

/// An initial member of the cluster.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct InitialMember {
    /// The node's id.
    pub id: NodeId,
    /// Either one address, in which case shard s listens on port + s, or one address for each shard.
    pub addresses: Vec<Address>,
}

impl InitialMember {
    /// Creates the entry of node `id` with one address, or one for each shard.
    pub fn new(id: NodeId, addresses: Vec<impl Into<Address>>) -> InitialMember {
        InitialMember { id, addresses: addresses.into_iter().map(Into::into).collect() }
    }

    /// Returns the address of `shard`, or `None` if there is no such port or address. Port 0 means any free port.
    pub fn address(&self, shard: ShardId) -> Option<Address> {
        match self.addresses.as_slice() {
            [base] if base.port() == 0 => Some(base.clone()),
            [base] => {
                let port = u16::try_from(shard.get()).ok().and_then(|s| base.port().checked_add(s))?;
                Some(base.with_port(port))
            }
            many => many.get(usize::try_from(shard.get()).ok()?).cloned(),
        }
    }
}

/// Disk and sockets.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct IoSection {
    /// The back-end for files and sockets.
    pub backend: BackEnd,
    /// Longest time for which a shard polls for work before it sleeps.
    pub spin: Duration,
    /// Whether the device is polled for completed writes.
    pub polled: bool,
    /// Bytes of buffers registered with the ring.
    pub registered_memory: usize,
    /// Entries of the submission queue.
    pub ring_entries: u32,
}

/// The back-end for files and sockets.
///
/// The enum is exhaustive on purpose: the engine must have a back-end for each value.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum BackEnd {
    /// io_uring where the host allows it, otherwise blocking calls.
    Auto,
    /// io_uring.
    Uring,
    /// Plain blocking calls, for hosts where io_uring is forbidden.
    Blocking,
}

/// The way in which writes are made durable. All ways are equally durable; the device decides which is
/// fastest.
///
/// The enum is exhaustive on purpose: the engine must know how each value makes a write durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum SyncMethod {
    /// The back-end chooses.
    Auto,
    /// Write, then fdatasync.
    Fdatasync,
    /// One write with RWF_DSYNC.
    Dsync,
}

/// The WAL of each shard.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct WalSection {
    /// Bytes of a segment.
    pub segment_size: u64,
    /// Mean bytes of a batch from which new segments are not filled with zeros.
    pub allocate_from: u64,
    /// The way in which writes are made durable.
    pub sync: SyncMethod,
    /// Maximum bytes of one batch.
    pub batch_max: usize,
    /// Longest time for which a batch waits for writers that were just answered.
    pub batch_delay: Duration,
    /// Bytes from which a batch does not wait.
    pub batch_target: usize,
    /// Maximum batches in flight.
    pub in_flight: usize,
    /// Number of segments prepared in advance.
    pub spare_segments: usize,
    /// Whether the first segments of a new WAL are short.
    pub start_small: Switch,
    /// Minimum bytes of WAL between two checkpoints.
    pub checkpoint_every: u64,
    /// Target size of the WAL's segments, in bytes.
    pub budget: u64,
    /// Idle time after which the WAL writes a sync marker.
    pub marker_after: Duration,
    /// Bytes of recent entries kept in memory.
    pub cache: usize,
}

/// Replication between nodes.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ReplicationSection {
    /// Time between a leader's heartbeats.
    pub heartbeat: Duration,
    /// Shortest time without a leader before an election.
    pub election_timeout: Duration,
    /// Time without traffic after which a channel is closed.
    pub channel_timeout: Duration,
    /// Age of the oldest pending write at which the disk counts as stalled.
    pub stall_timeout: Duration,
    /// Time without a leader change after which leaderships are rebalanced over the nodes. Zero disables this.
    pub balance_after: Duration,
    /// Whether leaders may serve reads under a lease.
    pub lease_reads: Switch,
    /// Maximum clock drift of any node, in parts per million. Leases rely on this bound.
    pub clock_drift: u32,
    /// The largest step of the wall clock that is adopted without an operator.
    pub time_step: Duration,
    /// Maximum append messages in flight to a peer.
    pub in_flight_messages: usize,
    /// Maximum bytes of entries in flight to a peer.
    pub in_flight_bytes: u64,
    /// Bytes per second that a leader reads from disk for each lagging peer. 0 means no limit.
    pub catch_up_rate: u64,
    /// Maximum entries of a partition that are proposed but not yet committed.
    pub uncommitted_entries: u64,
    /// Maximum bytes of a partition's uncommitted entries.
    pub uncommitted_bytes: u64,
}

/// An on/off setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Switch {
    /// Disabled.
    Off,
    /// Enabled.
    On,
}

/// Bounds for clients and peers.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct LimitsSection {
    /// Maximum client connections.
    pub client_connections: usize,
    /// Maximum unanswered requests of one connection.
    pub requests_in_flight: usize,
    /// Maximum bytes of unanswered requests of one connection.
    pub request_bytes_in_flight: usize,
    /// Maximum bytes of unanswered requests and unsent replies, for all client connections together.
    pub client_bytes: usize,
    /// Maximum bytes of records from peers that wait for room in the WAL.
    pub peer_bytes: usize,
    /// Maximum connections that have not identified themselves yet.
    pub unspoken_connections: usize,
    /// Maximum sessions that one connection may open in one partition within [`LimitsSection::session_expiry`].
    pub sessions_per_connection: usize,
    /// Time without use after which a session expires.
    pub session_expiry: Duration,
    /// Maximum requests waiting for a shard's turn.
    pub inbox: usize,
}

/// Snapshots of state machines.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct SnapshotSection {
    /// Log bytes between two snapshots of a partition.
    pub every: u64,
    /// Time between two snapshots of a partition. Zero means no bound.
    pub interval: Duration,
}

/// Retention of logs.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct RetentionSection {
    /// Age at which records of the log `default` are removed. Only the bootstrap reads it. Zero disables retention by age.
    pub age: Duration,
    /// Size above which a partition of the log `default` loses its oldest records. Only the bootstrap reads it.
    /// Zero disables retention by size.
    pub bytes: u64,
    /// Maximum bytes kept for a lagging replica.
    pub follower_bytes: u64,
    /// Maximum time for which entries are kept for a lagging replica.
    pub follower_age: Duration,
    /// Maximum bytes of a partition's log that are kept for a replica that fetches a snapshot.
    pub fetcher_bytes: u64,
    /// Time for which the log of a removed replica stays.
    pub removed_age: Duration,
}

/// Scrubbing: the search for damage in the WAL.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct ScrubSection {
    /// Bytes read per second. 0 disables scrubbing.
    pub rate: u64,
    /// Minimum time between the starts of two passes.
    pub every: Duration,
}

/// The HTTP port for operators, and the thresholds of symptoms.
#[derive(Clone, PartialEq, Eq, Debug)]
#[non_exhaustive]
pub struct AdminSection {
    /// The address of the HTTP port of `tidelog serve`, or `None` if it has none.
    pub listen: Option<Address>,
    /// The time from which a durable write counts as slow.
    pub slow_write: Duration,
    /// The bytes of one partition from which a cursor counts as behind.
    pub cursor_bytes: u64,
    /// Whether the metrics need TLS and a certificate.
    pub tls: bool,
}

/// The settings that decide who may talk to the node. `docs/security.md` describes the modes.
#[derive(Clone, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub struct SecuritySection {
    /// The mode as it is configured. See [`Self::dials_tls`] and [`Self::accepts_plain`].
    pub mode: SecurityMode,
    /// The PEM file of the trusted authorities.
    pub ca: Option<PathBuf>,
    /// The PEM file of the node's certificate.
    pub certificate: Option<PathBuf>,
    /// The PEM file of its private key.
    pub key: Option<PathBuf>,
    /// The clients that have all rights without a grant.
    pub admins: Vec<String>,
    /// Whether a node that dials TLS still accepts connections without it.
    pub accept_plain: bool,
    /// The id of a node that is believed by its certificate alone, or 0.
    pub vouch_for: u64,
}

impl SecuritySection {
    /// Whether the node's own connections use TLS.
    pub fn dials_tls(&self) -> bool {
        self.mode == SecurityMode::Tls || self.mode == SecurityMode::Auto && self.certificate.is_some()
    }

    /// Whether anybody who reaches a port has all rights.
    pub fn accepts_plain(&self) -> bool {
        self.accept_plain || !self.dials_tls()
    }
}

/// The value of `security.mode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum SecurityMode {
    /// [`Self::Tls`] if there is a certificate. Otherwise [`Self::Open`], but only on a loopback address.
    #[default]
    Auto,
    /// TLS 1.3 with certificates on both sides.
    Tls,
    /// No authentication and no encryption, for a trusted network.
    Open,
}

/// The origin of a value.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A default that follows from other keys by this rule.
    Derived(&'static str),
    /// The named built-in profile.
    Profile(&'static str),
    /// A profile file.
    ProfileFile {
        /// The file, as the configuration names it.
        file: String,
        /// The position in the file.
        at: At,
    },
    /// [`Config::set`], which a program or a flag calls.
    Set,
    /// The named environment variable.
    Environment(String),
    /// The configuration's text.
    Text {
        /// The name of the text.
        origin: String,
        /// The position in the text.
        at: At,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Derived(rule) => write!(f, "default, {rule}"),
            Origin::Profile(name) => write!(f, "profile {name}"),
            Origin::ProfileFile { file, at } => write!(f, "profile {file}:{}:{}", at.line, at.column),
            Origin::Set => f.write_str("set by the program"),
            Origin::Environment(variable) => write!(f, "environment {variable}"),
            Origin::Text { origin, at } => write!(f, "{origin}:{}:{}", at.line, at.column),
        }
    }
}

impl Config {
    /// Reads and checks a file. Variables `TIDELOG_SECTION_KEY` of the environment override its keys. The paths of
    /// profile files begin at the file's directory.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid. The error lists every problem.
    pub fn load(path: impl AsRef<Path>) -> Result<Config, ConfigError> {
        Config::read_file(path.as_ref(), None)
    }

    /// Loads a file and overrides `node.listen` with `listen`.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn load_at(path: impl AsRef<Path>, listen: Address) -> Result<Config, ConfigError> {
        Config::read_file(path.as_ref(), Some(listen))
    }

    fn read_file(path: &Path, listen: Option<Address>) -> Result<Config, ConfigError> {
        let (origin, dir) = (path.display().to_string(), path.parent().unwrap_or(path));
        document::read(&Config::text(path)?, &origin, dir, listen, &Environment::of_process())
    }

    fn text(path: &Path) -> Result<String, ConfigError> {
        let unreadable = |why: String| ConfigError::Read { path: path.to_owned(), why };
        let file = std::fs::File::open(path).map_err(|e| unreadable(e.to_string()))?;
        let mut bytes = Vec::new();
        file.take(TEXT_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|e| unreadable(e.to_string()))?;
        if bytes.len() as u64 > TEXT_BYTES_MAX {
            return Err(unreadable(format!("it is larger than {}", unit::size_text(TEXT_BYTES_MAX))));
        }
        String::from_utf8(bytes)
            .map_err(|e| unreadable(format!("it is not UTF-8 at byte {}", e.utf8_error().valid_up_to())))
    }

    /// Parses and validates a text, ignoring the environment. `origin` names the text in complaints and origins.
    /// The paths of profile files begin at the working directory.
    ///
    /// ```
    /// use tidelog_config::Config;
    /// let config = Config::parse(
    ///     r#"
    ///     profile = ["laptop", "balanced"]
    ///     [node]
    ///     id = 1
    ///     data_dir = "data/n1"
    ///     [cluster]
    ///     name = "demo"
    ///     nodes = [{ id = 1, address = "127.0.0.1:7101" }]
    ///     partitions = 8
    ///     "#,
    ///     "node.toml",
    /// )?;
    /// assert_eq!(config.cluster.replication, 1);
    /// # Ok::<(), tidelog_config::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// If the text is invalid. The error lists every problem.
    pub fn parse(text: &str, origin: &str) -> Result<Config, ConfigError> {
        document::read(text, origin, Path::new(""), None, &Environment::default())
    }

    /// A cluster of one node with one partition, for development. It listens on a free port of the loopback
    /// interface, and creates its data directory.
    ///
    /// ```
    /// let config = tidelog_config::Config::single("data");
    /// assert_eq!((config.cluster.partitions, config.cluster.replication), (1, 1));
    /// ```
    pub fn single(dir: impl Into<PathBuf>) -> Config {
        let mut config = Config::defaults();
        config.node.id = NodeId(1);
        config.node.data_dir = dir.into();
        config.node.create = true;
        config.cluster.name = "dev".into();
        let listen = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));
        config.cluster.nodes = vec![InitialMember::new(NodeId(1), vec![listen])];
        config.cluster.partitions = 1;
        config.derive_rest();
        config
    }

    /// Applies a built-in profile, or a profile file relative to the working directory. The profile overrides keys that
    /// were set before. Among profiles, a file overrides the device's profile, and that overrides the goal's.
    ///
    /// # Errors
    /// If there is no such profile, if the file is invalid, or if there is a built-in profile of the same kind already.
    pub fn apply_profile(&mut self, name: &str) -> Result<(), ConfigError> {
        let mut changed = self.clone();
        profile::apply(&mut changed, name, Path::new(""))
            .map_err(|problems| refusal("profile", name, problems))?;
        changed.derive_rest();
        *self = changed;
        profile::report_conflicts(self);
        Ok(())
    }

    /// Sets one key from text without quotes, such as `16MiB`. [`Config::checked`] checks the relations between keys.
    ///
    /// ```
    /// let mut config = tidelog_config::Config::single("data");
    /// config.set("wal.batch_delay", "1000us")?;
    /// assert_eq!(config.changed(), [("wal.batch_delay", "1ms".to_owned())]);
    /// # Ok::<(), tidelog_config::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// If there is no such key, or the value is malformed or out of bounds.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let refused = |problem| refusal(key, value, vec![problem]);
        let found = table::find(key).ok_or_else(|| refused(document::unknown_key(key)))?;
        environment::set(found, self, value).map_err(refused)?;
        self.origins.insert(found.name, Origin::Set);
        self.derive_rest();
        profile::report_conflicts(self);
        Ok(())
    }

    /// Returns a key's value in the form that [`Config::set`] takes, or `None` if there is no such key.
    pub fn get(&self, key: &str) -> Option<String> {
        let value = table::find(key)?.value(self)?;
        let text = toml::de::DeValue::parse(&value).ok()?.get_ref().as_str().map(str::to_owned);
        Some(text.unwrap_or(value))
    }

    /// Returns the keys that [tune](Key::tunes) and differ from their defaults, with their values. A default that
    /// follows from other keys is computed from this configuration.
    pub fn changed(&self) -> Vec<(&'static str, String)> {
        let differs = |key: &&Key| {
            let mut default = self.clone();
            match key.default {
                key::Default::Given(text) => drop(key.set_text(&mut default, text)),
                key::Default::Derived { derive, .. } => derive(&mut default),
                key::Default::Required => {}
            }
            key.value(&default) != key.value(self)
        };
        let changed = keys().iter().filter(|key| key.tunes()).filter(differs);
        changed.filter_map(|key| Some((key.name, self.get(key.name)?))).collect()
    }

    /// Checks a configuration whose fields a program has set.
    ///
    /// # Errors
    /// Lists every problem. Positions refer to the text of [`Config::to_toml`].
    pub fn checked(&self) -> Result<Config, ConfigError> {
        Config::parse(&self.to_toml(), "configuration")
    }

    /// Returns this configuration with the environment's overrides applied, and validates it.
    ///
    /// # Errors
    /// As [`Config::checked`].
    pub fn overridden(&self) -> Result<Config, ConfigError> {
        document::read(&self.to_toml(), "configuration", Path::new(""), None, &Environment::of_process())
    }

    /// Validates the configuration with `node.shards = "auto"` resolved to `shards`.
    ///
    /// # Errors
    /// Lists every problem of the resolved configuration.
    pub fn check_shards(&self, shards: u32) -> Result<(), ConfigError> {
        if self.node.shards == shards {
            return Ok(());
        }
        let mut resolved = self.clone();
        resolved.node.shards = shards;
        resolved.checked().map(drop)
    }

    /// Returns the effective configuration with every key, as TOML that parses to the same values. The text
    /// needs no profile file.
    pub fn to_toml(&self) -> String {
        page::effective(self)
    }

    /// This node's own entry among the initial members.
    pub fn own(&self) -> Option<&InitialMember> {
        self.cluster.nodes.iter().find(|n| n.id == self.node.id)
    }

    /// The address at which peers and clients reach this node: `node.advertise`; otherwise `node.listen`, unless that
    /// is a wildcard; otherwise the node's entry in `cluster.nodes`. Returns `None` if none of them is set.
    pub fn advertised(&self) -> Option<Address> {
        let listen = || self.node.listen.clone().filter(|listen| !listen.is_wildcard());
        self.node.advertise.clone().or_else(listen).or_else(|| self.own()?.address(ShardId(0)))
    }

    /// The address on which a shard listens, derived from the first that is set of `node.listen`, the node's entry in
    /// `cluster.nodes` and `node.advertise`. Returns `None` if none is set, or if there is no port for the shard.
    pub fn listen_address(&self, shard: ShardId) -> Option<Address> {
        let from = |base: &Address| InitialMember::new(self.node.id, vec![base.clone()]).address(shard);
        match (&self.node.listen, self.own()) {
            (Some(listen), _) => from(listen),
            (None, Some(own)) => own.address(shard),
            (None, None) => from(self.node.advertise.as_ref()?),
        }
    }

    /// The origin of a key's value.
    pub fn origin(&self, key: &str) -> &Origin {
        self.origins.get(key).unwrap_or(&Origin::Default)
    }

    /// Explains a key and its value in this configuration. Returns `None` if there is no such key.
    pub fn explain(&self, key: &str) -> Option<Explanation<'_>> {
        table::find(key).map(|key| Explanation { key, config: self })
    }

    /// All defaults. The node's identity is still missing.
    fn defaults() -> Config {
        let mut config = Config {
            profile: Vec::new(),
            node: NodeSection {
                id: NodeId(0),
                data_dir: PathBuf::new(),
                create: false,
                shards: 0,
                cores: Vec::new(),
                listen: None,
                advertise: None,
                zone: String::new(),
                place: PlaceCheck::Checked,
            },
            cluster: ClusterSection { name: String::new(), nodes: Vec::new(), partitions: 0, replication: 0 },
            io: IoSection {
                backend: BackEnd::Auto,
                spin: Duration::ZERO,
                polled: false,
                registered_memory: 0,
                ring_entries: 0,
            },
            wal: WalSection {
                segment_size: 0,
                sync: SyncMethod::Auto,
                allocate_from: 0,
                batch_max: 0,
                batch_delay: Duration::ZERO,
                batch_target: 0,
                in_flight: 0,
                spare_segments: 0,
                start_small: Switch::Off,
                checkpoint_every: 0,
                budget: 0,
                marker_after: Duration::ZERO,
                cache: 0,
            },
            replication: ReplicationSection {
                heartbeat: Duration::ZERO,
                election_timeout: Duration::ZERO,
                channel_timeout: Duration::ZERO,
                stall_timeout: Duration::ZERO,
                balance_after: Duration::ZERO,
                lease_reads: Switch::Off,
                clock_drift: 0,
                time_step: Duration::ZERO,
                in_flight_messages: 0,
                in_flight_bytes: 0,
                catch_up_rate: 0,
                uncommitted_entries: 0,
                uncommitted_bytes: 0,
            },
            limits: LimitsSection {
                client_connections: 0,
                requests_in_flight: 0,
                request_bytes_in_flight: 0,
                client_bytes: 0,
                peer_bytes: 0,
                unspoken_connections: 0,
                sessions_per_connection: 0,
                session_expiry: Duration::ZERO,
                inbox: 0,
            },
            snapshot: SnapshotSection { every: 0, interval: Duration::ZERO },
            retention: RetentionSection {
                age: Duration::ZERO,
                bytes: 0,
                follower_bytes: 0,
                follower_age: Duration::ZERO,
                fetcher_bytes: 0,
                removed_age: Duration::ZERO,
            },
            scrub: ScrubSection { rate: 0, every: Duration::ZERO },
            admin: AdminSection { listen: None, slow_write: Duration::ZERO, cursor_bytes: 0, tls: false },
            security: SecuritySection::default(),
            joins: false,
            as_later_version: false,
            seeds: Vec::new(),
            origins: BTreeMap::new(),
            warnings: Vec::new(),
        };
        for key in keys() {
            if let Some(text) = key.default.given() {
                key.set_text(&mut config, text).expect("the table's defaults are within its bounds");
            }
        }
        config
    }

    /// Sets keys whose default follows from other keys, unless they have a value of their own.
    fn derive_rest(&mut self) {
        for key in keys() {
            if let key::Default::Derived { rule, derive } = key.default
                && matches!(self.origin(key.name), Origin::Default | Origin::Derived(_))
            {
                derive(self);
                self.origins.insert(key.name, Origin::Derived(rule));
            }
        }
    }
}

/// The error for a value that a program has given.
fn refusal(key: &str, value: &str, problems: Vec<String>) -> ConfigError {
    let complaint = |problem| Complaint { at: None, key: key.into(), value: format!("{value:?}"), problem };
    ConfigError::Invalid {
        origin: "setting".into(),
        complaints: problems.into_iter().map(complaint).collect(),
    }
}
