//! A builder for creating a configuration in code.
//!
//! The builder generates TOML text, which is then parsed like a file. Keys, bounds and errors are therefore the same
//! for both.

use super::key::{Key, ValueKind};
use super::{Config, ConfigError, Environment, load};
use std::collections::BTreeMap;
use std::fmt::{Display, Write};
use std::net::SocketAddr;
use std::path::Path;
use tidelog_types::Address;

/// A builder for a configuration. [`Config::builder`] creates one.
///
/// # Examples
/// ```
/// use tidelog_config::Config;
/// let config = Config::builder("orders")
///     .node(2, "data/n2")
///     .initial_member(1, "10.0.0.1:7101".parse()?)
///     .initial_member(2, "10.0.0.2:7101".parse()?)
///     .initial_member(3, "10.0.0.3:7101".parse()?)
///     .profile("laptop")
///     .set("cluster.partitions", 8)
///     .set("replication.election_timeout", "1s")
///     .build()?;
/// assert_eq!((config.cluster.replication, config.cluster.partitions), (3, 8));
/// # Ok::<(), Box<dyn std::error::Error>>(())
/// ```
#[derive(Clone, Debug, Default)]
#[must_use = "call build() to get the configuration"]
pub struct ConfigBuilder {
    profiles: Vec<String>,
    initial_members: Vec<(u64, Vec<Address>)>,
    /// The values that were set, by section and key name.
    keys: BTreeMap<(String, String), String>,
}

impl Config {
    /// Returns a builder for a node of the named cluster. Unset keys have their defaults; `cluster.partitions` is 1
    /// unless set.
    pub fn builder(cluster: &str) -> ConfigBuilder {
        ConfigBuilder::default().set("cluster.name", cluster).set("cluster.partitions", 1)
    }
}

impl ConfigBuilder {
    /// Sets this node's id and data directory.
    pub fn node(self, id: u64, data_dir: impl AsRef<Path>) -> ConfigBuilder {
        self.set("node.id", id).set("node.data_dir", data_dir.as_ref().display())
    }

    /// Adds an initial member with its id and the address of its shard 0. Shard s listens on port + s. Add this node
    /// too, unless it joins a running cluster.
    pub fn initial_member(self, id: u64, address: SocketAddr) -> ConfigBuilder {
        self.initial_member_at(id, [address])
    }

    /// Adds an initial member with one address, or with one for each shard. Addresses may have host names.
    pub fn initial_member_at(
        mut self,
        id: u64,
        addresses: impl IntoIterator<Item = impl Into<Address>>,
    ) -> ConfigBuilder {
        self.initial_members.push((id, addresses.into_iter().map(Into::into).collect()));
        self
    }

    /// Adds a profile: either a built-in profile, or a profile file relative to the working directory. Keys that are
    /// set with [`Self::set`] override the profile.
    pub fn profile(mut self, name: &str) -> ConfigBuilder {
        self.profiles.push(name.to_owned());
        self
    }

    /// Sets a key by its name, as `docs/reference/configuration.md` lists it, to a number or to text with a unit
    /// (`"16MiB"`, `"50ms"`).
    pub fn set(mut self, key: &str, value: impl Display) -> ConfigBuilder {
        let (section, name) = key.split_once('.').unwrap_or(("", key));
        self.keys.insert((section.to_owned(), name.to_owned()), value.to_string());
        self
    }

    /// Builds and validates the configuration. Environment variables `TIDELOG_SECTION_KEY` override its keys.
    ///
    /// # Errors
    /// Lists every problem. Positions refer to the generated text, which has one key per line.
    pub fn build(&self) -> Result<Config, ConfigError> {
        let source_name = "the builder's configuration";
        load::parse(&self.to_toml(), source_name, Path::new(""), None, &Environment::from_process())
    }

    fn to_toml(&self) -> String {
        let mut text = String::new();
        let mut push_line = |line: std::fmt::Arguments<'_>| {
            text.write_fmt(line).expect("writing to a String cannot fail");
            text.push('\n');
        };
        if !self.profiles.is_empty() {
            push_line(format_args!(
                "profile = {}",
                toml_array(self.profiles.iter().map(|name| toml_string(name)))
            ));
        }
        let initial_members = self.initial_members.iter().map(|(id, addresses)| match addresses.as_slice() {
            [address] => format!("{{ id = {id}, address = {} }}", toml_string(&address.to_string())),
            per_shard => {
                let addresses = toml_array(per_shard.iter().map(|address| toml_string(&address.to_string())));
                format!("{{ id = {id}, addresses = {addresses} }}")
            }
        });
        push_line(format_args!("cluster.nodes = {}", toml_array(initial_members)));
        for ((section, name), value) in &self.keys {
            // These keys take a string even if it consists only of digits, so their values must stay quoted.
            let takes_string = |key: &Key| {
                use ValueKind::{Cpus, File, Name, Path, Zone};
                matches!(key.kind, Cpus(_) | Name(_) | Zone(_) | Path(_) | File(_))
            };
            let is_string = crate::table::find(&format!("{section}.{name}")).is_some_and(takes_string);
            let value = match value.parse::<u64>() {
                Ok(number) if !is_string && i64::try_from(number).is_ok() => number.to_string(),
                _ => toml_string(value),
            };
            match section.as_str() {
                "" => push_line(format_args!("{} = {value}", toml_string(name))),
                _ => push_line(format_args!("{}.{} = {value}", toml_string(section), toml_string(name))),
            }
        }
        text
    }
}

fn toml_array(items: impl Iterator<Item = String>) -> String {
    format!("[{}]", items.collect::<Vec<_>>().join(", "))
}

/// Quotes `text` as a basic TOML string.
fn toml_string(text: &str) -> String {
    let mut quoted = String::from("\"");
    for c in text.chars() {
        match c {
            '"' | '\\' => quoted.extend(['\\', c]),
            c if c.is_control() => {
                write!(quoted, "\\U{:08X}", u32::from(c)).expect("writing to a String cannot fail")
            }
            c => quoted.push(c),
        }
    }
    quoted.push('"');
    quoted
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns a builder for node 2 of three. The name of its data directory has characters that TOML must escape.
    fn three_nodes() -> ConfigBuilder {
        let builder = Config::builder("demo").node(2, "da\"ta\\\n/\u{1}n2");
        (1..=3).fold(builder, |builder, id| {
            builder.initial_member(id, SocketAddr::from(([127, 0, 0, 1], 7000 + id as u16)))
        })
    }

    /// Regression test: `config init` failed on a host that had one CPU for each drive, where `node.cpus` is a single
    /// number.
    #[test]
    fn string_value_may_consist_of_digits() {
        let node = three_nodes().set("node.cpus", 0).set("node.host", 17).build().unwrap().node;
        assert_eq!((node.cpus, node.host.as_str()), (vec![0], "17"));
    }

    #[test]
    fn built_config_has_the_values_that_were_set() {
        let config = three_nodes().profile("laptop").set("wal.segment_size", "32MiB").set("wal.in_flight", 2);
        let config = config.build().unwrap();
        assert_eq!(config.cluster.name, "demo");
        assert_eq!(config.node.data_dir, Path::new("da\"ta\\\n/\u{1}n2"));
        assert_eq!((config.node.id.get(), config.cluster.nodes.len(), config.cluster.replication), (2, 3, 3));
        assert_eq!((config.wal.segment_size, config.wal.in_flight), (32 << 20, 2));
        assert_eq!(config.profile, ["laptop"]);
    }

    #[test]
    fn build_reports_all_errors_at_once() {
        let error =
            three_nodes().set("wal.segmentsize", "1MiB").set("wal.in_flight", "many").build().unwrap_err();
        let message = error.to_string();
        assert!(
            message.contains("\"segmentsize\" in [wal]") && message.contains("wal.in_flight"),
            "{message}"
        );
        let error = Config::builder("x").build().unwrap_err().to_string();
        assert!(error.contains("node.id") && error.contains("node.data_dir"), "{error}");
    }

    #[test]
    fn joining_node_without_address_gets_warning() {
        let joining_node =
            Config::builder("x").node(9, "d").initial_member(1, "127.0.0.1:1".parse().unwrap());
        let message = joining_node.build().unwrap().warnings[0].to_string();
        assert!(message.contains('9') && message.contains("node.listen"), "{message}");
        assert!(joining_node.set("node.advertise", "db9:1").build().unwrap().warnings.is_empty());
    }
}
