//! The configuration of a Tidelog node: a TOML text with profiles and keys. Keys override profiles, and the
//! environment overrides keys.
//!
//! One table ([`keys`]) declares every key with its name, type, bounds, default and effect. Reading, checking
//! and explaining a configuration follow that table, and so do the fields of [`Config`] and the page `docs/configuration.md`.
//!
//! - **Guarantees.** Unknown keys, values out of bounds and contradictions between keys are refused. All diagnostics are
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
mod declare;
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
pub use error::{ConfigError, Diagnostic, TextPosition};
pub use key::{Key, Scope};
pub use page::{Explanation, reference};
pub use profile::{PROFILES, Profile, ProfileKind, profile_text};
pub use table::*;
pub use tidelog_types::limits::SHARDS_MAX;

use std::fmt;
use std::io::Read;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use tidelog_types::{Address, NodeId, ShardId};

/// Maximum size of a configuration file.
const TEXT_BYTES_MAX: u64 = 1 << 20;

/// Treatment of a data directory that was copied or restored, which shows in a changed inode of its identity file.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
#[non_exhaustive]
pub enum PlaceCheck {
    /// The directory is refused.
    #[default]
    Checked,
    /// The directory is accepted. This is for file systems whose inode numbers change at each mount.
    Unchecked,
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

/// The back-end for files and sockets.
///
/// The enum is exhaustive on purpose: the engine must have a back-end for each value.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum BackEnd {
    /// io_uring where the host allows it, otherwise blocking calls.
    #[default]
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
#[derive(Clone, Copy, PartialEq, Eq, Debug, Default)]
pub enum SyncMethod {
    /// The back-end chooses.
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

impl KafkaSection {
    /// The most connections whose TLS handshake has not ended. They count beside [`Self::connections`].
    pub const HANDSHAKES_MAX: usize = 256;

    /// The address of a node's gateway, given that of its first shard. Kafka's ids have only 31 bits.
    pub fn advertised(&self, node: NodeId, own: &Address) -> Option<Address> {
        let (id, own) = (i32::try_from(node.0).ok()?, own.to_string());
        expand_pattern(&self.advertise, id.into(), own.rsplit_once(':')?.0, self.listen.as_ref()?.port())?
            .parse()
            .ok()
    }
}

fn expand_pattern(pattern: &str, id: i64, host: &str, port: u16) -> Option<String> {
    let Some((before, rest)) = pattern.split_once('{') else { return Some(pattern.into()) };
    let (name, rest) = rest.split_once('}').filter(|_| pattern.len() <= Address::TEXT_BYTES_MAX)?;
    let value = match name {
        "host" => host.into(),
        "port" => port.to_string(),
        "id" => id.to_string(),
        sum => id.checked_add(sum.strip_suffix("+id")?.parse().ok()?)?.to_string(),
    };
    Some([before, &value, &expand_pattern(rest, id, host, port)?].concat())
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
        at: TextPosition,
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

    /// Parses and validates a text, ignoring the environment. `origin` names the text in diagnostics and origins.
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
                key::KeyDefault::Given(text) => drop(key.set_text(&mut default, text)),
                key::KeyDefault::Derived { derive, .. } => derive(&mut default),
                key::KeyDefault::Required => {}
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
        let mut config = Config::blank();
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
            if let key::KeyDefault::Derived { rule, derive } = key.default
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
    let diagnostic = |problem| Diagnostic { at: None, key: key.into(), value: format!("{value:?}"), problem };
    ConfigError::Invalid {
        origin: "setting".into(),
        diagnostics: problems.into_iter().map(diagnostic).collect(),
    }
}
