//! The configuration of the nodes that a benchmark starts. It is merged from a configuration file, profiles and single
//! keys, where each source overrides the previous one.

use crate::failure::Failure;
use crate::logging;
use std::path::{Path, PathBuf};
use tidelog::config::{self, Config, Key, Origin};

/// The flags that configure the nodes of a run.
#[derive(Clone, Debug, Default, clap::Args)]
#[command(next_help_heading = "Settings of the nodes")]
pub(crate) struct NodeArgs {
    /// Use the settings of this node's configuration file. Its data directory, identity, addresses and retention are
    /// not used
    #[arg(long, value_name = "FILE")]
    pub(crate) config: Option<PathBuf>,
    /// Apply these profiles (named sets of settings), each given by name or as a file. They override --config
    #[arg(long, value_name = "PROFILE,...", value_delimiter = ',')]
    pub(crate) profile: Vec<String>,
    /// Override one setting, such as wal.sync=fdatasync. It takes precedence over --profile, and can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = parse_assignment)]
    pub(crate) set: Vec<(String, String)>,
}

fn parse_assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("expected KEY=VALUE, such as wal.sync=fdatasync")?;
    Ok((key.trim().to_owned(), value.trim().trim_matches('"').to_owned()))
}

/// Whether the benchmark sets this key itself. That applies to the identity, directories and addresses of its nodes,
/// their security settings, and the retention of its log.
pub(super) fn is_set_by_benchmark(key: &Key) -> bool {
    matches!(key.section(), "node" | "cluster" | "security")
        && !matches!(key.name, "node.shards" | "node.cpus")
        || matches!(key.name, "retention.age" | "retention.bytes" | "admin.tls")
}

impl NodeArgs {
    /// Whether no flag was given.
    pub(super) fn is_empty(&self) -> bool {
        self.config.is_none() && self.profile.is_empty() && self.set.is_empty()
    }

    /// Returns the validated configuration of a single node with its data in `dir`, and prints the configuration's
    /// warnings.
    pub(crate) fn config(&self, dir: &Path, partitions: u64) -> Result<Config, Failure> {
        let mut merged = Config::single(dir);
        merged.cluster.partitions = partitions;
        let mut file_profiles = Vec::new();
        if let Some(path) = &self.config {
            let file_config = Config::load(path)?;
            let is_set =
                |key: &&Key| !matches!(file_config.origin(key.name), Origin::Default | Origin::Derived(_));
            for key in config::keys().iter().filter(is_set).filter(|key| !is_set_by_benchmark(key)) {
                file_config.get(key.name).map_or(Ok(()), |value| merged.set(key.name, &value))?;
            }
            file_profiles = file_config.profile;
        }
        for profile in &self.profile {
            merged.apply_profile(profile)?;
        }
        for (name, value) in &self.set {
            if config::keys().iter().any(|key| key.name == name && is_set_by_benchmark(key)) {
                return Err(Failure::usage(format!(
                    "--set cannot change {name}: the benchmark controls this setting"
                ))
                .advise("use --dir, --nodes, --partitions or --retention-bytes instead"));
            }
            merged.set(name, value)?;
        }
        merged.validated()?;
        merged
            .warning_lines()
            .iter()
            .for_each(|warning| logging::eprint_line(&format!("warning: {warning}")));
        // A configuration may name only one built-in profile of each kind, so `--profile` replaces the file's profile
        // of the same kind.
        let kind_of = |name: &String| {
            config::PROFILES.iter().find(|profile| profile.name == name).map(|profile| profile.kind)
        };
        file_profiles.retain(|name| {
            kind_of(name).is_none() || merged.profile.iter().all(|applied| kind_of(applied) != kind_of(name))
        });
        merged.profile.splice(..0, file_profiles);
        Ok(merged)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn config_file_applies_except_for_directory_identity_and_retention() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "profile = ['laptop']\n[node]\nid = 7\ndata_dir = '/data'\nshards = 2\n[cluster]\nname = 'orders'\n\
            nodes = [{ id = 7, address = '127.0.0.1:7101' }]\npartitions = 9\n[wal]\nsync = 'fdatasync'\nin_flight = 2\n\
            [retention]\nbytes = '900GiB'\n";
        std::fs::write(&file, text).unwrap();
        let args = |set| NodeArgs {
            config: Some(file.clone()),
            set: vec![parse_assignment(set).unwrap()],
            profile: Vec::new(),
        };
        let config = args("wal.in_flight=3").config(Path::new("elsewhere"), 1).unwrap();
        let get = |key| config.get(key).unwrap();
        // The file's keys and its profile apply, and `--set` overrides them.
        assert_eq!(
            ["wal.sync", "wal.in_flight", "wal.segment_size", "node.shards"].map(get),
            ["fdatasync", "3", "16MiB", "2"]
        );
        // The benchmark's own values replace the file's identity, directory and retention.
        assert_eq!(
            ["node.id", "node.data_dir", "cluster.name", "retention.bytes"].map(get),
            ["1", "elsewhere", "dev", "0B"]
        );
        // `--profile nvme` replaces the file's `laptop`, whose segments have 16 MiB.
        let nvme_config = NodeArgs { profile: vec!["nvme".into()], ..args("wal.in_flight=3") }
            .config(dir.path(), 1)
            .unwrap();
        assert_eq!((nvme_config.wal.segment_size, nvme_config.profile.concat()), (256 << 20, "nvme".into()));
        nvme_config.validated().unwrap();
        // Each of these is a usage error, with exit code 2.
        for invalid in ["node.data_dir=/data", "wal.nothing=1", "wal.in_flight=0"] {
            assert_eq!(args(invalid).config(dir.path(), 1).unwrap_err().exit.number(), 2, "{invalid}");
        }
    }
}
