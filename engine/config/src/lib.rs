//! The configuration of a Tidelog node. It is a TOML document that sets individual keys and may name profiles, which
//! are predefined sets of values. Keys override profiles, and environment variables override keys.
//!
//! A single table ([`keys`]) declares every key with its name, type, bounds, default and description. Parsing,
//! validating and explaining a configuration are driven by that table, and the fields of [`Config`] and the page
//! `docs/reference/configuration.md` are generated from it.
//!
//! - **Guarantees.** Unknown keys, out-of-bounds values and contradictions between keys are rejected. All problems are
//!   reported at once, each with its key, value, bound and position. No profile and no key changes the meaning of an
//!   acknowledgement: the record is durable on a majority of the replicas (R12 in `docs/internals/requirements.md`).
//! - **Not checked here.** Whether the addresses are reachable, and whether the data directory exists.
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
mod constraint;
mod declare;
mod document;
mod environment;
mod error;
mod kafka;
mod key;
mod load;
mod memory;
mod profile;
mod render;
mod shards;
mod table;
mod test_hooks;
#[cfg(test)]
mod tests;
// For the workspace's own messages and flags.
#[doc(hidden)]
pub mod unit;

pub use builder::ConfigBuilder;
pub use environment::Environment;
pub use error::{ConfigError, Diagnostic, TextPosition};
pub use kafka::{KafkaListener, KafkaProtocol};
pub use key::{Key, Scope};
pub use profile::{PROFILES, Profile, ProfileKind};
pub use render::{Explanation, reference};
pub use table::*;
pub use tidelog_types::limits::SHARDS_MAX;

use std::fmt;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::time::Duration;
use tidelog_types::{Address, NodeId, ShardId};

/// Maximum size of a configuration file, in bytes.
const FILE_BYTES_MAX: u64 = 1 << 20;

/// An initial member of the cluster: one of the nodes in `cluster.nodes`, which bootstrap the cluster together.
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

    /// Returns the address of `shard`, or `None` if its port would overflow or the list has no entry for it. Port 0
    /// means any free port.
    pub fn address(&self, shard: ShardId) -> Option<Address> {
        match self.addresses.as_slice() {
            [first] if first.port() == 0 => Some(first.clone()),
            [first] => {
                let port =
                    u16::try_from(shard.get()).ok().and_then(|offset| first.port().checked_add(offset))?;
                Some(first.with_port(port))
            }
            per_shard => per_shard.get(usize::try_from(shard.get()).ok()?).cloned(),
        }
    }
}

/// The I/O backend for files and sockets.
///
/// The enum is exhaustive on purpose, because the engine must implement a backend for each value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BackEnd {
    /// io_uring where the host allows it, otherwise blocking calls.
    #[default]
    Auto,
    /// io_uring.
    Uring,
    /// Blocking system calls, for hosts where io_uring is forbidden.
    Blocking,
}

/// How writes are made durable. All methods are equally durable; which is fastest depends on the device.
///
/// The enum is exhaustive on purpose, because the engine must know how each value makes a write durable.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SyncMethod {
    /// The I/O backend chooses the method.
    #[default]
    Auto,
    /// Write, then fdatasync.
    Fdatasync,
    /// One write with RWF_DSYNC.
    Dsync,
}

/// An on/off setting.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum Switch {
    /// Disabled.
    #[default]
    Off,
    /// Enabled.
    On,
}

impl ReplicationSection {
    /// The time without any message after which a node closes the connection to a peer and reconnects. It is ten
    /// heartbeat intervals, so that a busy peer is not mistaken for a failed one (R7 in
    /// `docs/internals/requirements.md`).
    pub fn channel_timeout(&self) -> Duration {
        self.channel_timeout_override.unwrap_or(self.heartbeat.saturating_mul(10))
    }

    /// The age of the oldest pending write at which a disk counts as stalled. It is two election timeouts.
    pub fn stall_timeout(&self) -> Duration {
        self.stall_timeout_override.unwrap_or(self.election_timeout.saturating_mul(2))
    }
}

impl SecuritySection {
    /// Whether the node uses TLS for its outgoing connections.
    pub fn dials_tls(&self) -> bool {
        match self.mode {
            SecurityMode::Tls | SecurityMode::PreferTls => true,
            SecurityMode::Auto => self.certificate.is_some(),
            SecurityMode::Plaintext => false,
        }
    }

    /// Whether the node accepts plaintext connections, so that anybody who can reach a port has all permissions.
    pub fn accepts_plaintext(&self) -> bool {
        self.mode == SecurityMode::PreferTls || !self.dials_tls()
    }
}

/// The value of `security.mode`.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum SecurityMode {
    /// [`Self::Tls`] if the node has a certificate. Otherwise [`Self::Plaintext`], but only on a loopback address.
    #[default]
    Auto,
    /// Mutual TLS (mTLS), version 1.3.
    Tls,
    /// As [`Self::Tls`], but the node still accepts plaintext connections, which have all permissions. A running
    /// cluster passes through this mode when it changes between plaintext and TLS.
    PreferTls,
    /// No authentication and no encryption, for a trusted network.
    Plaintext,
}

/// Where the value of a key came from.
#[derive(Clone, PartialEq, Eq, Debug)]
pub enum Origin {
    /// The built-in default.
    Default,
    /// A default that is derived from other keys. The text describes the rule.
    Derived(&'static str),
    /// The named built-in profile.
    Profile(&'static str),
    /// A profile file.
    ProfileFile {
        /// The path of the file, as written in the configuration.
        file: String,
        /// The position of the value in the file.
        at: TextPosition,
    },
    /// A call of [`Config::set`], by the application or for a command-line flag.
    Set,
    /// The named environment variable.
    Environment(String),
    /// The configuration document itself.
    Document {
        /// The name of the document, usually its file name.
        source_name: String,
        /// The position of the value in the document.
        at: TextPosition,
    },
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Origin::Default => f.write_str("default"),
            Origin::Derived(rule) => write!(f, "default, {rule}"),
            Origin::Profile(name) => write!(f, "profile {name}"),
            Origin::ProfileFile { file, at } => write!(f, "profile {file}:{}:{}", at.line, at.column),
            Origin::Set => f.write_str("set by a flag or by the application"),
            Origin::Environment(variable) => write!(f, "environment {variable}"),
            Origin::Document { source_name, at } => write!(f, "{source_name}:{}:{}", at.line, at.column),
        }
    }
}

impl Config {
    /// Reads and validates a configuration file. Environment variables of the form `TIDELOG_SECTION_KEY` override its
    /// keys. The paths of profile files are relative to the file's directory.
    ///
    /// # Errors
    /// If the file cannot be read or is invalid. The error lists every problem.
    pub fn load(path: impl AsRef<Path>) -> Result<Config, ConfigError> {
        Config::load_file(path.as_ref(), None)
    }

    /// Like [`Config::load`], but overrides `node.listen` with `listen`.
    ///
    /// # Errors
    /// As [`Config::load`].
    pub fn load_with_listen(path: impl AsRef<Path>, listen: Address) -> Result<Config, ConfigError> {
        Config::load_file(path.as_ref(), Some(listen))
    }

    fn load_file(path: &Path, listen: Option<Address>) -> Result<Config, ConfigError> {
        let source_name = path.display().to_string();
        let dir = path.parent().unwrap_or(path);
        load::parse(&Config::read_text(path)?, &source_name, dir, listen, &Environment::from_process())
    }

    fn read_text(path: &Path) -> Result<String, ConfigError> {
        let read_error = |reason: String| ConfigError::Read { path: path.to_owned(), reason };
        let file = std::fs::File::open(path).map_err(|e| read_error(e.to_string()))?;
        let mut bytes = Vec::new();
        file.take(FILE_BYTES_MAX + 1).read_to_end(&mut bytes).map_err(|e| read_error(e.to_string()))?;
        if bytes.len() as u64 > FILE_BYTES_MAX {
            return Err(read_error(format!("it is larger than {}", unit::format_size(FILE_BYTES_MAX))));
        }
        String::from_utf8(bytes)
            .map_err(|e| read_error(format!("invalid UTF-8 at byte {}", e.utf8_error().valid_up_to())))
    }

    /// Parses and validates a TOML document, ignoring environment variables. `source_name` identifies the document in
    /// diagnostics and in the origins of values. The paths of profile files are relative to the working directory.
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
    pub fn parse(text: &str, source_name: &str) -> Result<Config, ConfigError> {
        load::parse(text, source_name, Path::new(""), None, &Environment::default())
    }

    /// Returns the configuration of a single-node cluster with one partition, for use inside one process. The node
    /// creates its data directory, and opens no port unless you set one or call [`Config::with_network`].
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
        config.is_in_process = true;
        config.derive_defaults();
        config
    }

    /// Makes the node of [`Config::single`] accept clients on a free port of the loopback interface. Without TLS, every
    /// user of the host then has all permissions.
    #[must_use]
    pub fn with_network(self) -> Config {
        Config { is_in_process: false, ..self }
    }

    /// Whether the node listens for peers and clients. Only the node of [`Config::single`] does not, as long as no
    /// setting asks for a network.
    pub fn needs_network(&self) -> bool {
        let has_no_port = |member: &InitialMember| member.addresses.iter().all(|address| address.port() == 0);
        !self.is_in_process
            || !matches!(&self.cluster.nodes[..], [only] if has_no_port(only))
            || self.joins
            || [&self.node.listen, &self.node.advertise, &self.kafka.listen].iter().any(|it| it.is_some())
            || self.security.certificate.is_some()
            || self.security.mode != SecurityMode::Auto
    }

    /// Makes a node with an empty data directory join a running cluster, instead of bootstrapping a new one. `seeds`
    /// are addresses of running nodes. They are tried in addition to `cluster.nodes`, so the list may be empty.
    ///
    /// The node then waits until the cluster admits it, as a new node or as the replacement of a lost one. Later starts
    /// do not need this call, because the data directory remembers that it has joined.
    #[must_use]
    pub fn join(self, seeds: impl IntoIterator<Item = Address>) -> Config {
        Config { joins: true, seeds: seeds.into_iter().collect(), ..self }
    }

    /// Makes the node trust `member` based on its certificate alone. A node that was offline learns of new members only
    /// from a member that it already knows. If none of those is running, start the node once with a new member here.
    #[must_use]
    pub fn trust_member(self, member: NodeId) -> Config {
        Config { trusted_member: Some(member), ..self }
    }

    /// Applies a built-in profile, or a profile file relative to the working directory. The profile overrides keys that
    /// were set earlier. Among profiles, a file overrides the device profile, which in turn overrides the goal profile.
    ///
    /// # Errors
    /// If there is no such profile, if the file is invalid, or if a built-in profile of the same kind was already
    /// applied.
    pub fn apply_profile(&mut self, name: &str) -> Result<(), ConfigError> {
        // The profile is applied to a copy, so that an error leaves this configuration unchanged.
        let mut updated = self.clone();
        profile::apply(&mut updated, name, Path::new(""))
            .map_err(|problems| invalid_setting("profile", name, problems))?;
        updated.derive_defaults();
        *self = updated;
        profile::update_conflict_warnings(self);
        Ok(())
    }

    /// Sets one key from an unquoted string such as `16MiB`. Constraints between keys are not checked until
    /// [`Config::validated`] is called.
    ///
    /// ```
    /// let mut config = tidelog_config::Config::single("data");
    /// config.set("wal.batch_delay", "1000us")?;
    /// assert_eq!(config.changed_tunables(), [("wal.batch_delay", "1ms".to_owned())]);
    /// # Ok::<(), tidelog_config::ConfigError>(())
    /// ```
    ///
    /// # Errors
    /// If there is no such key, or the value is malformed or out of bounds.
    pub fn set(&mut self, key: &str, value: &str) -> Result<(), ConfigError> {
        let to_error = |problem| invalid_setting(key, value, vec![problem]);
        let definition = table::find(key).ok_or_else(|| to_error(document::unknown_key_message(key)))?;
        environment::set(definition, self, value).map_err(to_error)?;
        self.origins.insert(definition.name, Origin::Set);
        self.derive_defaults();
        profile::update_conflict_warnings(self);
        Ok(())
    }

    /// Returns a key's value in the form that [`Config::set`] takes, or `None` if there is no such key.
    pub fn get(&self, key: &str) -> Option<String> {
        let value = table::find(key)?.value(self)?;
        let text = toml::de::DeValue::parse(&value).ok()?.get_ref().as_str().map(str::to_owned);
        Some(text.unwrap_or(value))
    }

    /// Returns the [tunable](Key::is_tunable) keys that differ from their defaults, with their values. A default that
    /// is derived from other keys is computed from this configuration.
    pub fn changed_tunables(&self) -> Vec<(&'static str, String)> {
        let changed_keys =
            keys().iter().filter(|key| key.is_tunable()).filter(|key| self.differs_from_default(key));
        changed_keys.filter_map(|key| Some((key.name, self.get(key.name)?))).collect()
    }

    /// Validates a configuration whose fields the application has set directly, and returns the validated copy.
    ///
    /// # Errors
    /// Lists every problem. Positions refer to the text of [`Config::to_toml`].
    pub fn validated(&self) -> Result<Config, ConfigError> {
        self.reparse(&Environment::default())
    }

    /// Parses the keys again, and keeps the fields that no key sets.
    fn reparse(&self, environment: &Environment) -> Result<Config, ConfigError> {
        let mut parsed = load::parse(&self.to_toml(), "configuration", Path::new(""), None, environment)?;
        parsed.restore_fitted_origins(self);
        parsed.copy_constants_from(self);
        let Config { joins, trusted_member, is_in_process, as_later_version, .. } = *self;
        Ok(Config {
            joins,
            seeds: self.seeds.clone(),
            trusted_member,
            is_in_process,
            as_later_version,
            ..parsed
        })
    }

    /// Returns this configuration with the overrides from environment variables applied, and validates it.
    ///
    /// # Errors
    /// As [`Config::validated`].
    pub fn with_env_overrides(&self) -> Result<Config, ConfigError> {
        self.reparse(&Environment::from_process())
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
        resolved.validated().map(drop)
    }

    /// Returns the effective configuration, with every key, as TOML that parses to the same values. The result does not
    /// depend on any profile file.
    pub fn to_toml(&self) -> String {
        render::effective_toml(self)
    }

    /// Like [`Config::to_toml`], but only with the keys that a document, a profile file, the environment or
    /// [`Config::set`] has set. All other keys therefore keep following their defaults and the built-in profiles.
    pub fn to_minimal_toml(&self) -> String {
        render::minimal_toml(self)
    }

    /// Returns this node's entry in `cluster.nodes`, or `None` if it is not an initial member.
    pub fn local_member(&self) -> Option<&InitialMember> {
        self.cluster.nodes.iter().find(|member| member.id == self.node.id)
    }

    /// The address at which peers and clients reach this node: `node.advertise`; otherwise `node.listen`, unless that
    /// is a wildcard; otherwise the node's entry in `cluster.nodes`. Returns `None` if none of them is set.
    pub fn advertised_address(&self) -> Option<Address> {
        let listen = || self.node.listen.clone().filter(|listen| !listen.is_wildcard());
        self.node.advertise.clone().or_else(listen).or_else(|| self.local_member()?.address(ShardId(0)))
    }

    /// Returns the address on which `shard` listens. It is derived from `node.listen`, the node's entry in
    /// `cluster.nodes` or `node.advertise`, whichever is set first in that order. Returns `None` if none is set, or if
    /// there is no port for the shard.
    pub fn listen_address(&self, shard: ShardId) -> Option<Address> {
        let shard_address =
            |first: &Address| InitialMember::new(self.node.id, vec![first.clone()]).address(shard);
        match (&self.node.listen, self.local_member()) {
            (Some(listen), _) => shard_address(listen),
            (None, Some(member)) => member.address(shard),
            (None, None) => shard_address(self.node.advertise.as_ref()?),
        }
    }

    /// Returns where the value of `key` came from.
    pub fn origin(&self, key: &str) -> &Origin {
        self.origins.get(key).unwrap_or(&Origin::Default)
    }

    /// Formats each warning as one line for the user. A warning about a value in the document begins with its position,
    /// such as `node.toml:13:21`.
    pub fn warning_lines(&self) -> Vec<String> {
        let document_name = self.origins.values().find_map(|origin| match origin {
            Origin::Document { source_name, .. } => Some(source_name),
            _ => None,
        });
        let line = |warning: &Diagnostic| match (warning.at, document_name) {
            (Some(_), Some(name)) => format!("{name}:{warning}"),
            _ => warning.to_string().trim_start().to_owned(),
        };
        self.warnings.iter().map(line).collect()
    }

    /// Explains a key and its value in this configuration. Returns `None` if there is no such key.
    pub fn explain(&self, key: &str) -> Option<Explanation<'_>> {
        table::find(key).map(|key| Explanation { key, config: self })
    }

    /// Returns a configuration with all fixed defaults. Required keys, such as the node's identity, and derived
    /// defaults are not set yet.
    fn defaults() -> Config {
        let mut config = Config::blank();
        for key in keys() {
            if let Some(text) = key.default.literal() {
                key.set_text(&mut config, text).expect("the table's defaults are within its bounds");
            }
        }
        config
    }

    /// Whether nothing has set the key. An application may also have assigned the field, which leaves no origin.
    fn is_at_default(&self, key: &Key) -> bool {
        matches!(self.origin(key.name), Origin::Default | Origin::Derived(_))
            && !self.differs_from_default(key)
    }

    /// Whether the key's value is not its default. A derived default is computed from this configuration.
    fn differs_from_default(&self, key: &Key) -> bool {
        let mut default = self.clone();
        match key.default {
            key::KeyDefault::Literal(text) => drop(key.set_text(&mut default, text)),
            key::KeyDefault::Derived { derive, .. } => derive(&mut default),
            key::KeyDefault::Required => {}
        }
        key.value(&default) != key.value(self)
    }

    /// Computes the defaults that are derived from other keys, except for keys that were set explicitly.
    fn derive_defaults(&mut self) {
        for key in keys() {
            if let key::KeyDefault::Derived { rule, derive } = key.default
                && matches!(self.origin(key.name), Origin::Default | Origin::Derived(_))
            {
                derive(self);
                self.origins.insert(key.name, Origin::Derived(rule));
            }
        }
    }
}

/// Builds the error for an invalid value or profile that the application passed in through the API.
fn invalid_setting(key: &str, value: &str, problems: Vec<String>) -> ConfigError {
    let diagnostic = |problem| Diagnostic { at: None, key: key.into(), value: format!("{value:?}"), problem };
    ConfigError::Invalid {
        source_name: "setting".into(),
        diagnostics: problems.into_iter().map(diagnostic).collect(),
    }
}
