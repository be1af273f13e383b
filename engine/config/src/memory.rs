//! Lowers the default memory budgets of a node that has little memory, for example in a container.
//!
//! The budgets are limits that a node reaches only under load or during a fault. Without this, a small container would
//! work in tests, and be killed for lack of memory exactly when a disk hangs or a follower lags.

use super::key::{Key, Number, ValueKind};
use super::{Config, Origin, shards, table};

/// The budgets that each shard has.
const SHARD_BUDGETS: [&str; 2] = ["wal.cache", "limits.peer_bytes"];
/// The budgets that the shards of a node share.
const NODE_BUDGETS: [&str; 2] = ["limits.client_bytes", "kafka.memory"];
/// A lowered budget is a multiple of this size.
const STEP_BYTES: u64 = 1 << 20;

impl Config {
    /// Lowers the memory budgets that are at their defaults, all by the same factor, so that the budgets of a node with
    /// `shards` shards take at most half of `memory_bytes`. The other half is for the WAL's index, the state machines
    /// and the kernel's socket buffers. No budget falls below its lower bound, and a budget that was set, directly or
    /// by a profile, stays as it is. Returns the keys that were lowered.
    ///
    /// `tidelog::open` calls this with the memory of the host, or with the limit of the cgroup if that is lower.
    /// A `memory_bytes` of 0 means that the size is unknown, and changes nothing.
    pub fn fit_to_memory(&mut self, memory_bytes: u64, shards: u32) -> Vec<&'static str> {
        let (mut adjustable, mut adjustable_bytes, mut available_bytes) = (Vec::new(), 0, memory_bytes / 2);
        for key in budget_keys().filter(|key| key.section() != "kafka" || self.kafka.listen.is_some()) {
            let ValueKind::Size { field, min, .. } = &key.kind else { unreachable!("a budget is a size") };
            let bytes = (field.get)(self);
            let total_bytes =
                if SHARD_BUDGETS.contains(&key.name) { bytes * u64::from(shards) } else { bytes };
            if self.is_at_default(key) {
                adjustable.push((key.name, field, *min));
                adjustable_bytes += total_bytes;
            } else {
                available_bytes = available_bytes.saturating_sub(total_bytes);
            }
        }
        if memory_bytes == 0 || adjustable_bytes <= available_bytes {
            return Vec::new();
        }
        let lower = |(name, field, min): (&'static str, &Number, u64)| {
            let bytes = (field.get)(self);
            let lowered_bytes =
                (bytes / STEP_BYTES * available_bytes / adjustable_bytes * STEP_BYTES).max(min);
            (field.set)(self, lowered_bytes);
            (lowered_bytes < bytes).then_some(name)
        };
        adjustable.into_iter().filter_map(lower).collect()
    }

    /// Parsing the text of [`Config::to_toml`] makes every key look as if it had been set, so [`Config::fit_to_memory`]
    /// and [`Config::fit_to_shards`] would change nothing. This marks their keys as defaults again, if they were at
    /// their defaults in `original`.
    pub(super) fn restore_fitted_origins(&mut self, original: &Config) {
        for key in budget_keys().chain(shards::dependent_keys()).filter(|key| original.is_at_default(key)) {
            if !matches!(self.origin(key.name), Origin::Environment(_)) {
                self.origins.insert(key.name, original.origin(key.name).clone());
            }
        }
    }
}

fn budget_keys() -> impl Iterator<Item = &'static Key> {
    SHARD_BUDGETS.into_iter().chain(NODE_BUDGETS).map(|name| table::find(name).expect("the key exists"))
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;

    /// A single node, whose default budgets are 72 MiB for each shard, and 256 MiB for its clients.
    fn config() -> Config {
        Config::single("data")
    }

    fn budgets_in_mib(config: &Config) -> [usize; 3] {
        [config.wal.cache, config.limits.peer_bytes, config.limits.client_bytes].map(|bytes| bytes / MIB)
    }

    #[test]
    fn default_budgets_shrink_to_half_of_memory() {
        let fitted = |memory_mib: u64, shards| {
            let mut config = config().validated().unwrap();
            config.fit_to_memory(memory_mib << 20, shards);
            budgets_in_mib(&config.validated().expect("the lowered budgets are within their bounds"))
        };
        assert_eq!(fitted(656, 1), [8, 64, 256]);
        assert_eq!(fitted(0, 1), [8, 64, 256], "an unknown size changes nothing");
        // The cache is already at its lower bound.
        assert_eq!(fitted(328, 1), [8, 32, 128]);
        assert_eq!(fitted(4 * 72 + 256, 4), [8, 32, 128]);
        assert_eq!(fitted(1, 1), [8, 4, 4]);
    }

    #[test]
    fn budgets_that_were_set_stay_and_leave_less_for_others() {
        let mut config = config();
        config.set("limits.peer_bytes", "64MiB").unwrap();
        config.wal.cache = 16 * MIB;
        let lowered = config.fit_to_memory((2 * (64 + 16 + 64)) << 20, 1);
        assert_eq!(lowered, ["limits.client_bytes"]);
        assert_eq!(budgets_in_mib(&config), [16, 64, 64]);
    }

    #[test]
    fn kafka_budget_counts_only_if_gateway_is_enabled() {
        let mut config = config();
        assert!(config.fit_to_memory(840 << 20, 1).is_empty());
        config.set("kafka.listen", "127.0.0.1:0").unwrap();
        config.fit_to_memory(840 << 20, 1);
        assert_eq!(config.kafka.memory, 256 * MIB);
    }
}
