//! The sum of what the nodes of one host need, and what they must not share.

use crate::output::{about, count};
use crate::preflight::row;
use serde::Serialize;
use tidelog::config::Config;
use tidelog::internal::Options;
use tidelog_io::{Machine, Storage};

#[derive(Serialize)]
pub(super) struct HostNeeds {
    nodes: usize,
    shards: u64,
    /// The sum of the configured limits. The indexes of the WALs and the state machines need more.
    memory_bytes: u64,
    descriptors: u64,
    warnings: Vec<String>,
}

impl HostNeeds {
    pub(super) fn of(configs: &[Config], machine: &Machine) -> HostNeeds {
        let shards = |config: &Config| u64::from(Options::from(config).shards_of_new());
        let memory = |config: &Config| {
            let of_shard = config.wal.cache + config.limits.peer_bytes + config.io.registered_memory;
            shards(config) * of_shard as u64 + config.limits.client_bytes as u64
        };
        let mut needs = HostNeeds {
            nodes: configs.len(),
            shards: configs.iter().map(shards).sum(),
            memory_bytes: configs.iter().map(memory).sum(),
            descriptors: configs.iter().map(tidelog_net::internal::descriptors).sum(),
            warnings: Vec::new(),
        };
        if (1..needs.memory_bytes).contains(&machine.memory_bytes) {
            let (needed, there) = (about(needs.memory_bytes), about(machine.memory_bytes));
            needs.warnings.push(format!("the nodes may take {needed} of memory, and the host has {there}: lower wal.cache or node.shards"));
        }
        let drives = Vec::from_iter(
            configs.iter().map(|config| Storage::of(&config.node.data_dir).device.map(|it| it.name)),
        );
        for (one, other) in (0..configs.len()).flat_map(|other| (0..other).map(move |one| (one, other))) {
            let (first, second) = (&configs[one].node, &configs[other].node);
            let faults = [
                (
                    first.host.is_empty() || first.host != second.host,
                    "do not have the same node.host, so both may get a replica of one partition",
                ),
                (first.cores.iter().any(|core| second.cores.contains(core)), "share a core of node.cores"),
                (
                    drives[one].is_some() && drives[one] == drives[other],
                    "are on one drive: is the other one mounted?",
                ),
            ];
            let found = faults.into_iter().filter(|(holds, _)| *holds);
            needs
                .warnings
                .extend(found.map(|(_, fault)| format!("the nodes {} and {} {fault}", first.id, second.id)));
        }
        needs
    }

    pub(super) fn lines(&self) -> impl Iterator<Item = String> {
        let (nodes, shards) = (count(self.nodes as u64, "node"), count(self.shards, "shard"));
        let sum = format!(
            "{nodes} with {shards}: up to {} of buffers, {} descriptors",
            about(self.memory_bytes),
            self.descriptors
        );
        [row("host", sum)].into_iter().chain(self.warnings.iter().map(|warning| row("warning", warning)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nodes_that_share_cores_or_lack_a_host_or_memory_are_named() {
        let node = |(id, cores): (u64, &str)| {
            let mut config = Config::single("/proc/none");
            config.node.id.0 = id;
            [("node.cores", cores), ("node.shards", "2"), ("wal.cache", "1GiB")]
                .iter()
                .for_each(|(key, value)| config.set(key, value).unwrap());
            config
        };
        let machine = Machine { memory_bytes: 4 << 30, ..Machine::default() };
        let text =
            Vec::from_iter(HostNeeds::of(&[(1, "0,1"), (2, "1,2")].map(node), &machine).lines()).join("\n");
        for part in [
            "2 nodes with 4 shards",
            "lower wal.cache",
            "1 and 2 do not have the same node.host",
            "share a core",
        ] {
            assert!(text.contains(part), "{part}: {text}");
        }
    }
}
