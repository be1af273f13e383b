//! Lowers the default memory budgets of a node that has little memory, for example in a container.
//!
//! The budgets are limits that a node reaches only under load or during a fault. Without this, a small container would
//! work in tests, and be killed for lack of memory exactly when a disk hangs or a follower lags.

use super::key::{Key, ValueKind};
use super::table::IN_FLIGHT_BYTES_MIN;
use super::{Config, Origin, shards, table};

/// The budgets that are keys.
const BUDGET_KEYS: [&str; 2] = ["wal.cache", "kafka.memory"];
/// A lowered budget is a multiple of this size.
const STEP_BYTES: u64 = 1 << 20;

/// A limit on the memory for one purpose.
struct Budget {
    /// The name in messages: the key, or a description if the budget is a constant.
    name: &'static str,
    field: fn(&mut Config) -> &mut usize,
    /// How many times the node has this budget: once, or once for each shard.
    count: u64,
    min_bytes: u64,
    /// Whether the budget is at its default, and may therefore be lowered.
    is_adjustable: bool,
}

impl Config {
    /// Lowers the memory budgets that are at their defaults, all by the same factor, so that the budgets of a node with
    /// `shards` shards take at most half of `memory_bytes`. The other half is for the WAL's index, the state machines
    /// and the kernel's socket buffers. No budget falls below its lower bound, and a budget that was set, directly or
    /// by a profile, stays as it is. Returns the names of the budgets that were lowered, with their new sizes in bytes.
    ///
    /// `tidelog::open` calls this with the memory of the host, or with the limit of the cgroup if that is lower.
    /// A `memory_bytes` of 0 means that the size is unknown, and changes nothing.
    pub fn fit_to_memory(&mut self, memory_bytes: u64, shards: u32) -> Vec<(&'static str, u64)> {
        let (adjustable, fixed): (Vec<Budget>, Vec<Budget>) =
            self.budgets(shards).into_iter().partition(|budget| budget.is_adjustable);
        let mut total_bytes = |budgets: &[Budget]| -> u64 {
            budgets.iter().map(|budget| *(budget.field)(self) as u64 * budget.count).sum()
        };
        let adjustable_bytes = total_bytes(&adjustable);
        let available_bytes = (memory_bytes / 2).saturating_sub(total_bytes(&fixed));
        if memory_bytes == 0 || adjustable_bytes <= available_bytes {
            return Vec::new();
        }
        let lower = |budget: Budget| {
            let field = (budget.field)(self);
            let bytes = *field as u64;
            let lowered_bytes =
                (bytes / STEP_BYTES * available_bytes / adjustable_bytes * STEP_BYTES).max(budget.min_bytes);
            *field = usize::try_from(lowered_bytes).unwrap_or(*field);
            (lowered_bytes < bytes).then_some((budget.name, lowered_bytes))
        };
        adjustable.into_iter().filter_map(lower).collect()
    }

    /// Returns the budgets of a node with `shards` shards.
    fn budgets(&self, shards: u32) -> Vec<Budget> {
        let default_limits = Config::blank().limits;
        let mut budgets = vec![
            self.key_budget("wal.cache", |config| &mut config.wal.cache, shards.into()),
            Budget {
                name: "records from peers",
                field: |config| &mut config.limits.peer_bytes,
                count: shards.into(),
                min_bytes: IN_FLIGHT_BYTES_MIN,
                is_adjustable: self.limits.peer_bytes == default_limits.peer_bytes,
            },
            Budget {
                name: "client requests and responses",
                field: |config| &mut config.limits.client_bytes,
                count: 1,
                min_bytes: IN_FLIGHT_BYTES_MIN,
                is_adjustable: self.limits.client_bytes == default_limits.client_bytes,
            },
        ];
        if self.kafka.listen.is_some() {
            budgets.push(self.key_budget("kafka.memory", |config| &mut config.kafka.memory, 1));
        }
        budgets
    }

    fn key_budget(&self, name: &'static str, field: fn(&mut Config) -> &mut usize, count: u64) -> Budget {
        let key = table::find(name).expect("the key exists");
        let ValueKind::Size { min, .. } = key.kind else { unreachable!("a budget is a size") };
        Budget { name, field, count, min_bytes: min, is_adjustable: self.is_at_default(key) }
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
    BUDGET_KEYS.into_iter().map(|name| table::find(name).expect("the key exists"))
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
        config.set("kafka.listen", "127.0.0.1:0").unwrap();
        config.set("kafka.memory", "512MiB").unwrap();
        config.wal.cache = 16 * MIB;
        let lowered = config.fit_to_memory((2 * (512 + 16 + 16 + 64)) << 20, 1);
        assert_eq!(lowered, [("records from peers", 16 << 20), ("client requests and responses", 64 << 20)]);
        assert_eq!((budgets_in_mib(&config), config.kafka.memory), ([16, 16, 64], 512 * MIB));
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
