//! Renders human-readable output: the effective configuration, the explanation of a key, and the reference page.

use super::constraint::CONSTRAINTS;
use super::key::{Key, Scope};
use super::profile::{PROFILES, ProfileKind, find_built_in, one_line};
use super::table::find;
use super::{Config, Origin, keys};
use std::fmt;
use std::fmt::Write;

/// The explanation of a key and of its value in one configuration. Use its `Display` implementation to print it.
pub struct Explanation<'c> {
    /// The key.
    pub key: &'static Key,
    /// The configuration whose value is shown.
    pub(super) config: &'c Config,
}

impl Explanation<'_> {
    /// The value as TOML, or `None` if it is unset.
    pub fn value(&self) -> Option<String> {
        self.key.value(self.config)
    }

    /// Where the value came from.
    pub fn origin(&self) -> &Origin {
        self.config.origin(self.key.name)
    }
}

impl Scope {
    /// Describes the scope for users.
    pub fn description(self) -> &'static str {
        match self {
            Scope::Identity => "specific to this node",
            Scope::Cluster => "the same on every node, fixed when the cluster is created",
            Scope::Bootstrap => {
                "read once, by any one of the initial members, when the log \"default\" is created"
            }
            Scope::Node => "may differ from node to node",
        }
    }
}

impl fmt::Display for Explanation<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let key = self.key;
        match self.value() {
            Some(value) => writeln!(f, "{} = {value}", key.name)?,
            None => writeln!(f, "{} is not set", key.name)?,
        }
        writeln!(f, "  effect   {}", key.effect)?;
        writeln!(f, "  origin   {}", self.origin())?;
        writeln!(f, "  unit     {}", key.type_description())?;
        writeln!(f, "  bounds   {}", key.bounds())?;
        writeln!(f, "  default  {}", key.default_text())?;
        write!(f, "  scope    {}", key.scope.description())?;
        Ok(())
    }
}

/// Formats all keys with their values as TOML, each with a comment that says where the value came from.
pub(super) fn effective_toml(config: &Config) -> String {
    format_keys(config, keys().iter(), |key| format!(" # {}", one_line(&config.origin(key.name).to_string())))
}

/// Formats the keys whose values come neither from a default nor from a built-in profile as TOML.
pub(super) fn minimal_toml(config: &Config) -> String {
    let is_chosen = |key: &&Key| {
        key.is_required()
            || !matches!(config.origin(key.name), Origin::Default | Origin::Derived(_) | Origin::Profile(_))
    };
    format_keys(config, keys().iter().filter(is_chosen), |_| String::new())
}

/// Formats the built-in profiles and `keys` as TOML. `comment` returns the text that follows a key's value.
fn format_keys(
    config: &Config,
    keys: impl Iterator<Item = &'static Key>,
    comment: impl Fn(&Key) -> String,
) -> String {
    let mut text = String::new();
    // Only built-in profiles are named. The values from profile files are written out below, so the result stays valid
    // on a host that does not have those files.
    let built_in_profiles = config.profile.iter().filter_map(|name| find_built_in(name));
    let names: Vec<String> = built_in_profiles.map(|profile| format!("{:?}", profile.name)).collect();
    if !names.is_empty() {
        let _ = writeln!(text, "profile = [{}]", names.join(", "));
    }
    let mut section = ""; // The section whose header was written last.
    for key in keys {
        let Some(value) = key.value(config) else { continue };
        if key.section() != section {
            section = key.section();
            let _ = writeln!(text, "\n[{section}]");
        }
        let _ = writeln!(text, "{} = {value}{}", key.short_name(), comment(key));
    }
    text
}

/// Returns the reference of all keys and profiles in Markdown, which is the content of
/// `docs/reference/configuration.md`.
pub fn reference() -> String {
    let mut page = String::from(OPENING);
    for (name, purpose) in ESSENTIAL_KEYS {
        let key = find(name).expect("the essential keys exist");
        // Markdown renderers drop the dot from the anchor of a heading.
        let _ =
            writeln!(page, "| [`{name}`](#{}) | {purpose} | {} |", name.replace('.', ""), key.default_text());
    }
    page.push_str(INTRODUCTION);
    page.push_str(PROFILE_RULES);
    page.push_str("| Profile | For | Sets |\n|---|---|---|\n");
    for profile in PROFILES {
        let kind = if profile.kind == ProfileKind::Device { "device" } else { "goal" };
        let settings: Vec<String> =
            profile.settings.iter().map(|(key, value)| format!("`{key}` {value}")).collect();
        let settings = if settings.is_empty() { "nothing".into() } else { settings.join(", ") };
        let _ = writeln!(page, "| `{}` ({kind}) | {} | {settings} |", profile.name, profile.summary);
    }
    let mut section = "";
    for key in keys() {
        if key.section() != section {
            section = key.section();
            let _ = writeln!(page, "\n## [{section}]");
        }
        let is_essential = ESSENTIAL_KEYS.iter().any(|(name, _)| *name == key.name);
        let mark = if is_essential { "" } else { "*Advanced.* " };
        let _ = writeln!(page, "\n### `{}`\n{mark}{}\n", key.name, key.effect);
        let _ = writeln!(page, "- Takes: {}; {}.", key.type_description(), key.bounds());
        let _ = writeln!(page, "- Default: {}.", key.default_text());
        let _ = writeln!(page, "- Scope: {}.", key.scope.description());
        if key.scope == Scope::Node && !key.is_tunable() {
            let _ = writeln!(page, "- No profile can set this key.");
        }
    }
    page.push_str(
        "\n## Constraints between keys\nThese constraints are checked whenever a configuration is read:\n\n",
    );
    for constraint in CONSTRAINTS {
        let _ = writeln!(page, "- {}", constraint.rule);
    }
    page
}

/// The keys that an operator needs, each with its purpose. The reference marks all others as advanced.
const ESSENTIAL_KEYS: [(&str, &str); 20] = [
    ("node.id", "The number that identifies this node in the cluster"),
    ("node.data_dir", "The directory for the node's data"),
    ("node.listen", "The address on which the node listens for peers and clients"),
    ("node.advertise", "The address at which peers and clients reach the node"),
    ("node.zone", "The node's failure domain, such as a rack or an availability zone"),
    ("node.host", "The name of the machine, if it runs one node for each of its drives"),
    ("node.shards", "The number of threads, and so of CPUs, that the node uses"),
    ("cluster.name", "The name of the cluster, which is the same on all its nodes"),
    ("cluster.nodes", "The ids and addresses of the nodes that form the new cluster"),
    ("cluster.partitions", "The number of partitions of the log `default`"),
    ("wal.cache", "The memory in which each shard caches recent entries"),
    ("replication.election_timeout", "How long the replicas wait for a lost leader before they fail over"),
    ("limits.client_connections", "The number of client connections that each shard accepts"),
    ("admin.listen", "The HTTP port for Prometheus metrics and health probes"),
    ("kafka.listen", "The port for Kafka clients"),
    ("kafka.protocol", "How Kafka clients encrypt their connections and authenticate"),
    ("security.mode", "Whether the node requires mTLS or allows plaintext"),
    ("security.ca", "The certificate authority for mTLS"),
    ("security.certificate", "This node's certificate"),
    ("security.key", "This node's private key"),
];

const OPENING: &str = r#"# Configuration

<!-- Generated from engine/config/src/table.rs by `cargo xtask pages`. Do not edit. -->

One TOML file configures a node, and `tidelog config init` writes it for you. This page describes every setting.

## The settings that operators need
Most installations set only some of these keys, and choose a [profile](#profiles) for their disk. All other keys are marked as *advanced*:
leave them at their defaults until a measurement, a guide or a runbook gives you a reason to change them.

| Key | Purpose | Default |
|---|---|---|
"#;

const INTRODUCTION: &str = r#"
## The file
A node validates its configuration before it opens any data. It rejects unknown keys, values out of bounds, missing units and
settings that contradict each other, and reports all problems at once with their lines. These commands work without a running node:

```bash
tidelog config init node.toml                     # write a new file
tidelog config check node.toml                    # print all errors and warnings
tidelog config show node.toml                     # print each value, and where it was set
tidelog config show node.toml wal.segment_size    # describe one setting
```

This is a complete example for the first of three nodes. Keys that are not set have their defaults.

```toml
profile = ["laptop", "balanced"]   # a device profile, then a goal profile

[node]
id = 1
data_dir = "data/n1"
shards = 1

[cluster]
name = "demo"
nodes = [
  { id = 1, address = "127.0.0.1:7101" },
  { id = 2, address = "127.0.0.1:7102" },
  { id = 3, address = "127.0.0.1:7103" },
]
partitions = 8
replication = 3

[admin]
listen = "127.0.0.1:7180"
```

Durations take `us` or `µs`, `ms`, `s`, `min` or `m`, `h`, `d` and `w`. Sizes take `B`, `KiB` to `TiB` (powers of 1024), and `kB` to `TB`
(powers of 1000, rounded down where a key needs a multiple). Fractions and sums work too: `1.5s`, `1h30m`.

The environment overrides any key: `TIDELOG_WAL_SEGMENT_SIZE=32MiB` sets `segment_size` of `[wal]`. Values are not quoted, but
`TIDELOG_CLUSTER_NODES` is written as in the file. An unknown key in a known section is rejected. `TIDELOG_CLUSTER`
is not a configuration key: it is the default of `--cluster`.
"#;

const PROFILE_RULES: &str = r#"
## Profiles
A profile is a named set of tuning settings. A configuration can name one built-in profile for its disk (a *device* profile), one
for what to optimise (a *goal* profile), and any number of profile files:
`profile = ["nvme", "latency", "own.toml"]`. `tidelog doctor` recommends a device profile.

- A name that has a `/` or ends with `.toml` is a file. Its path is relative to the configuration's directory. It has sections and keys
  like a configuration, but only tuning keys: no identity, addresses, retention, or assumptions about clocks.
- The keys of the configuration override all profiles. Files override built-in profiles, and a later file overrides an earlier one.
- If the device profile and the goal profile set a key differently, the device profile wins, and a warning shows both values.
- No profile changes the meaning of an acknowledgement: the record has been fsynced on a majority of the replicas.

"#;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reference_opens_with_essential_keys_and_marks_the_others() {
        let page = reference();
        let opening = page.split("\n## ").nth(1).unwrap();
        for key in keys() {
            let is_listed = opening.contains(&format!("[`{}`]", key.name));
            assert_ne!(is_listed, page.contains(&format!("### `{}`\n*Advanced.*", key.name)), "{}", key.name);
            assert!(is_listed || !key.is_required(), "{} is required, so it cannot be advanced", key.name);
        }
    }

    #[test]
    fn reference_page_example_is_valid() {
        let example =
            INTRODUCTION.split("```toml\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let config = Config::parse(example, "example").unwrap();
        assert!(config.warnings.is_empty(), "{:?}", config.warnings);
        assert_eq!(config.profile, ["laptop", "balanced"]);
    }
}
