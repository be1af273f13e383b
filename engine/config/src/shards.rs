//! Fits the defaults that depend on the number of shards to a node with `node.shards = "auto"`.
//!
//! Parsing never looks at the host, so it derives these defaults as if such a node had one shard.

use super::key::{Key, KeyDefault};
use super::{Config, KafkaSection, table};

/// The keys whose defaults are derived from `node.shards`.
const DEPENDENT_KEYS: [&str; 1] = ["replication.catch_up_rate"];

impl Config {
    /// Derives the values that depend on the number of shards, for a node with `shards` shards. A key that was set
    /// stays as it is, and so does `node.shards`.
    ///
    /// `tidelog::open` calls this with the number of shards of the data directory, or with the number that a new
    /// directory would get.
    pub fn fit_to_shards(&mut self, shards: u32) {
        let default_keys: Vec<&Key> = dependent_keys().filter(|key| self.is_at_default(key)).collect();
        let configured_shards = std::mem::replace(&mut self.node.shards, shards);
        for key in default_keys {
            if let KeyDefault::Derived { derive, .. } = key.default {
                derive(self);
            }
        }
        self.node.shards = configured_shards;
        self.kafka.threads = KafkaSection::threads_for(shards);
    }
}

pub(super) fn dependent_keys() -> impl Iterator<Item = &'static Key> {
    DEPENDENT_KEYS.into_iter().map(|name| table::find(name).expect("the key exists"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn config(profile: &str, shards: &str) -> Config {
        let mut config = Config::single("data");
        config.apply_profile(profile).unwrap();
        config.set("node.shards", shards).unwrap();
        config
    }

    fn threads_and_rate_in_mib(config: &Config) -> (usize, u64) {
        (config.kafka.threads, config.replication.catch_up_rate >> 20)
    }

    #[test]
    fn defaults_follow_shard_count_and_profile() {
        for (profile, shards, expected) in [
            ("laptop", "1", (1, 32)),
            ("laptop", "8", (2, 32)),
            ("nvme", "1", (1, 512)),
            ("nvme", "7", (1, 73)),
            ("nvme", "64", (8, 32)),
        ] {
            let mut config = config(profile, shards);
            config.fit_to_shards(config.node.shards);
            assert_eq!(threads_and_rate_in_mib(&config), expected, "{profile}, {shards}");
        }
    }

    #[test]
    fn automatic_shard_count_changes_only_keys_at_their_defaults() {
        let mut defaults = config("nvme", "auto").validated().unwrap();
        let mut explicit = defaults.clone();
        defaults.fit_to_shards(8);
        assert_eq!((threads_and_rate_in_mib(&defaults), defaults.node.shards), ((2, 64), 0));

        explicit.replication.catch_up_rate = 100 << 20;
        explicit.fit_to_shards(8);
        assert_eq!(threads_and_rate_in_mib(&explicit), (2, 100));
    }
}
