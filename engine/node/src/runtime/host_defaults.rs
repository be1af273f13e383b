//! Fits the defaults of a node to its host.

use crate::config::Config;
use crate::config::unit::format_size;
use crate::model::options::Options;
use tidelog_io::Machine;

/// Derives the defaults that depend on the number of shards ([`Config::fit_to_shards`]). Then lowers the default memory
/// budgets if the host, or the cgroup of this process, has too little memory for them, and logs the result
/// ([`Config::fit_to_memory`]).
pub fn fit_to_host(config: &mut Config) {
    let shards = Options::from(&*config).shard_count_for_new_dir();
    config.fit_to_shards(shards);
    let memory_bytes = Machine::read().usable_memory_bytes();
    let lowered_keys = config.fit_to_memory(memory_bytes, shards);
    if !lowered_keys.is_empty() {
        let settings = lowered_keys.iter().filter_map(|key| Some(format!("{key} = {}", config.get(key)?)));
        tracing::info!(
            "this process may use only {} of memory, so the default memory budgets are lowered: {}",
            format_size(memory_bytes),
            Vec::from_iter(settings).join(", ")
        );
    }
}
