//! The settings of the nodes that a measurement starts.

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
    /// Profiles by name or file. They override the keys of --config
    #[arg(long, value_name = "A,B", value_delimiter = ',')]
    pub(crate) profile: Vec<String>,
    /// Set one key, such as wal.sync=fdatasync. It overrides the profiles, and can be repeated
    #[arg(long, value_name = "KEY=VALUE", value_parser = assignment)]
    pub(crate) set: Vec<(String, String)>,
}

fn assignment(text: &str) -> Result<(String, String), String> {
    let (key, value) = text.split_once('=').ok_or("write a key and a value, such as wal.sync=fdatasync")?;
    Ok((key.trim().to_owned(), value.trim().trim_matches('"').to_owned()))
}

/// Whether a run sets the key by itself: the identity and the places of its nodes, and the retention of its log.
pub(super) fn is_own(key: &Key) -> bool {
    matches!(key.section(), "node" | "cluster" | "security")
        && !matches!(key.name, "node.shards" | "node.cores")
        || matches!(key.name, "retention.age" | "retention.bytes" | "admin.tls")
}

impl NodeArgs {
    /// Whether no flag was given.
    pub(super) fn is_empty(&self) -> bool {
        self.config.is_none() && self.profile.is_empty() && self.set.is_empty()
    }

    /// Returns the checked configuration of a single node below `dir`, and prints its warnings.
    pub(crate) fn config(&self, dir: &Path, partitions: u64) -> Result<Config, Failure> {
        let mut own = Config::single(dir);
        own.cluster.partitions = partitions;
        let mut profiles = Vec::new();
        if let Some(path) = &self.config {
            let theirs = Config::load(path)?;
            let is_set =
                |key: &&Key| !matches!(theirs.origin(key.name), Origin::Default | Origin::Derived(_));
            for key in config::keys().iter().filter(is_set).filter(|key| !is_own(key)) {
                theirs.get(key.name).map_or(Ok(()), |value| own.set(key.name, &value))?;
            }
            profiles = theirs.profile;
        }
        for profile in &self.profile {
            own.apply_profile(profile)?;
        }
        for (name, value) in &self.set {
            if config::keys().iter().any(|key| key.name == name && is_own(key)) {
                return Err(Failure::usage(format!("--set cannot change {name}: the run sets it by itself"))
                    .advise("see --dir, --nodes, --partitions and --keep"));
            }
            own.set(name, value)?;
        }
        own.checked()?;
        own.warnings
            .iter()
            .for_each(|warning| logging::say(&format!("warning: {}", warning.to_string().trim_start())));
        // A configuration names one built-in profile of each kind.
        let kind = |name: &String| config::PROFILES.iter().find(|it| it.name == name).map(|it| it.kind);
        profiles.retain(|name| kind(name).is_none() || own.profile.iter().all(|own| kind(own) != kind(name)));
        own.profile.splice(..0, profiles);
        Ok(own)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_s_file_gives_its_settings_but_not_its_directory_identity_or_retention() {
        let dir = tempfile::tempdir().unwrap();
        let file = dir.path().join("node.toml");
        let text = "profile = ['laptop']\n[node]\nid = 7\ndata_dir = '/data'\nshards = 2\n[cluster]\nname = 'orders'\n\
            nodes = [{ id = 7, address = '127.0.0.1:7101' }]\npartitions = 9\n[wal]\nsync = 'fdatasync'\nin_flight = 2\n\
            [retention]\nbytes = '900GiB'\n";
        std::fs::write(&file, text).unwrap();
        let args = |set| NodeArgs {
            config: Some(file.clone()),
            set: vec![assignment(set).unwrap()],
            profile: Vec::new(),
        };
        let config = args("wal.in_flight=3").config(Path::new("elsewhere"), 1).unwrap();
        let of = |key| config.get(key).unwrap();
        assert_eq!(
            ["wal.sync", "wal.in_flight", "wal.segment_size", "node.shards"].map(of),
            ["fdatasync", "3", "16MiB", "2"]
        );
        assert_eq!(
            ["node.id", "node.data_dir", "cluster.name", "retention.bytes"].map(of),
            ["1", "elsewhere", "dev", "0B"]
        );
        let nvme = NodeArgs { profile: vec!["nvme".into()], ..args("wal.in_flight=3") }
            .config(dir.path(), 1)
            .unwrap();
        assert_eq!((nvme.wal.segment_size, nvme.profile.concat()), (256 << 20, "nvme".into()));
        nvme.checked().unwrap();
        for wrong in ["node.data_dir=/data", "wal.nothing=1", "wal.in_flight=0"] {
            assert_eq!(args(wrong).config(dir.path(), 1).unwrap_err().exit.number(), 2, "{wrong}");
        }
    }
}
