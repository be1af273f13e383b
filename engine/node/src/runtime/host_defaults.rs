//! Fits the defaults of a node to its host.

use crate::config::Config;
use crate::config::unit::format_size;
use crate::model::options::Options;
use crate::node::directory_checks;
use tidelog_io::{BackEnd, IoOptions, Machine, open_back_end};

/// Derives the defaults that depend on the number of shards ([`Config::fit_to_shards`]). Then lowers the default memory
/// budgets if the host, or the cgroup of this process, has too little memory for them, and logs the result
/// ([`Config::fit_to_memory`]).
pub fn fit_to_host(config: &mut Config) {
    let shards = resolve_shard_count(config);
    config.fit_to_shards(shards);
    let memory_bytes = Machine::read().usable_memory_bytes();
    let lowered_budgets = config.fit_to_memory(memory_bytes, shards);
    if !lowered_budgets.is_empty() {
        let budgets =
            lowered_budgets.iter().map(|(name, bytes)| format!("{} for {name}", format_size(*bytes)));
        tracing::info!(
            "this process may use only {} of memory, so the default memory budgets are lowered: {}",
            format_size(memory_bytes),
            Vec::from_iter(budgets).join(", ")
        );
    }
}

/// Returns the number of shards with which the node will run. With `node.shards = "auto"`, an existing data directory
/// determines that number, because the host's cores may have changed since the directory was created.
///
/// A directory that cannot be read counts as new here, because the startup checks report that error.
pub fn resolve_shard_count(config: &Config) -> u32 {
    let options = Options::from(config);
    open_back_end(BackEnd::Blocking, &IoOptions::small())
        .ok()
        .and_then(|mut io| directory_checks::shards(&mut *io, &options).ok())
        .unwrap_or_else(|| options.shard_count_for_new_dir())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn automatic_shard_count_comes_from_existing_directory() {
        let dir = tempfile::tempdir().unwrap();
        let config_with_shards = |shards: &str| {
            let mut config = Config::single(dir.path());
            config.set("node.shards", shards).unwrap();
            config
        };
        let mut config = config_with_shards("auto");
        config.node.cpus = vec![0];
        assert_eq!(resolve_shard_count(&config), 1, "a new directory gets one shard for each core");

        directory_checks::init(&config_with_shards("8")).unwrap();
        assert_eq!(resolve_shard_count(&config), 8);
        fit_to_host(&mut config);
        assert_eq!(config.kafka.threads, 2);
    }
}
