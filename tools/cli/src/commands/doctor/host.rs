//! The total resources that the nodes of one host need, and checks for resources that they must not share. A host runs
//! one node for each drive, and each node has one or more shards.

use crate::output::{count, human_size};
use crate::preflight::row;
use serde::Serialize;
use tidelog::config::Config;
use tidelog::internal::engine::resolve_shard_count;
use tidelog_io::{Machine, Storage};

#[derive(Serialize)]
pub(super) struct HostRequirements {
    nodes: usize,
    shards: u64,
    /// The sum of the memory budgets, after the defaults have been fitted to the host. The WAL indexes and the state
    /// machines need additional memory.
    memory_bytes: u64,
    /// The maximum number of open file descriptors.
    descriptors: u64,
    warnings: Vec<String>,
}

impl HostRequirements {
    pub(super) fn new(configs: &[Config], machine: &Machine) -> HostRequirements {
        let usable_bytes = machine.usable_memory_bytes();
        let memory = |config: &Config| {
            let mut config = config.clone();
            let shards = resolve_shard_count(&config);
            config.fit_to_memory(usable_bytes, shards);
            let per_shard = config.wal.cache + config.limits.peer_bytes;
            u64::from(shards) * per_shard as u64 + config.limits.client_bytes as u64
        };
        let mut requirements = HostRequirements {
            nodes: configs.len(),
            shards: configs.iter().map(resolve_shard_count).map(u64::from).sum(),
            memory_bytes: configs.iter().map(memory).sum(),
            descriptors: configs.iter().map(tidelog_net::internal::descriptors_max).sum(),
            warnings: Vec::new(),
        };
        // The range excludes 0, which means that the host's memory size is unknown.
        if (1..requirements.memory_bytes).contains(&usable_bytes) {
            let needed = human_size(requirements.memory_bytes);
            let available = human_size(usable_bytes);
            let source =
                if machine.memory_limit_bytes.is_some() { "the cgroup allows" } else { "the host has" };
            requirements.warnings.push(format!(
                "the nodes may use {needed} of memory, but {source} only {available}: lower wal.cache or node.shards"
            ));
        }
        let drives = Vec::from_iter(
            configs.iter().map(|config| Storage::of(&config.node.data_dir).device.map(|device| device.name)),
        );
        // Check each pair of nodes.
        for (i, j) in (0..configs.len()).flat_map(|j| (0..j).map(move |i| (i, j))) {
            let first = &configs[i].node;
            let second = &configs[j].node;
            let checks = [
                (
                    first.host.is_empty() || first.host != second.host,
                    "do not have the same node.host, so two replicas of a partition may be placed on this machine",
                ),
                (first.cpus.iter().any(|cpu| second.cpus.contains(cpu)), "share a CPU in node.cpus"),
                (
                    drives[i].is_some() && drives[i] == drives[j],
                    "are on the same drive: check that all drives are mounted",
                ),
            ];
            let conflicts = checks.into_iter().filter(|(applies, _)| *applies);
            requirements.warnings.extend(
                conflicts.map(|(_, message)| format!("the nodes {} and {} {message}", first.id, second.id)),
            );
        }
        requirements
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let nodes = count(self.nodes as u64, "node");
        let shards = count(self.shards, "shard");
        let summary = format!(
            "{nodes} with {shards}: up to {} of buffers, {} file descriptors",
            human_size(self.memory_bytes),
            self.descriptors
        );
        [row("host", summary)].into_iter().chain(self.warnings.iter().map(|warning| row("warning", warning)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cgroup_limit_lowers_default_budgets_and_warns_if_explicit_budgets_exceed_it() {
        let machine =
            Machine { memory_bytes: 64 << 30, memory_limit_bytes: Some(256 << 20), ..Machine::default() };
        let mut config = Config::single("/proc/none");
        let fitted = HostRequirements::new(std::slice::from_ref(&config), &machine);
        assert!(fitted.memory_bytes < 150 << 20 && fitted.warnings.is_empty(), "{}", fitted.memory_bytes);
        config.set("wal.cache", "1GiB").unwrap();
        let warnings = HostRequirements::new(&[config], &machine).warnings;
        assert!(warnings[0].contains("the cgroup allows only 256"), "{warnings:?}");
    }

    #[test]
    fn warns_of_shared_cores_missing_host_and_low_memory() {
        let node = |(id, cores): (u64, &str)| {
            let mut config = Config::single("/proc/none");
            config.node.id.0 = id;
            [("node.cpus", cores), ("node.shards", "2"), ("wal.cache", "1GiB")]
                .iter()
                .for_each(|(key, value)| config.set(key, value).unwrap());
            config
        };
        let machine = Machine { memory_bytes: 4 << 30, ..Machine::default() };
        // The nodes share core 1, and their four WAL caches alone fill the host's 4 GiB.
        let text =
            Vec::from_iter(HostRequirements::new(&[(1, "0,1"), (2, "1,2")].map(node), &machine).lines())
                .join("\n");
        for expected in [
            "2 nodes with 4 shards",
            "lower wal.cache",
            "1 and 2 do not have the same node.host",
            "share a CPU",
        ] {
            assert!(text.contains(expected), "{expected:?} is missing from: {text}");
        }
    }
}
