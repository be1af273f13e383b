//! Fits the default memory budgets of a node to its host.

use crate::config::Config;
use crate::config::unit::format_size;
use crate::model::options::Options;
use tidelog_io::Machine;

/// Lowers the default memory budgets if the host, or the cgroup of this process, has too little memory for them, and
/// logs the result. See [`Config::fit_to_memory`].
pub fn fit_to_host_memory(config: &mut Config) {
    let memory_bytes = Machine::read().usable_memory_bytes();
    let lowered_keys = config.fit_to_memory(memory_bytes, Options::from(&*config).shard_count_for_new_dir());
    if !lowered_keys.is_empty() {
        let settings = lowered_keys.iter().filter_map(|key| Some(format!("{key} = {}", config.get(key)?)));
        tracing::info!(
            "this process may use only {} of memory, so the default memory budgets are lowered: {}",
            format_size(memory_bytes),
            Vec::from_iter(settings).join(", ")
        );
    }
}
