//! Sets constants by name, for tests that cannot assign the fields of a [`Config`], such as those that start a process.

use super::Config;
use super::unit::{parse_duration, parse_size};

impl Config {
    /// Applies a comma-separated list of hooks, such as `wal.checkpoint_every=1MiB,scrub.every=300ms`. The values are
    /// not checked against any bounds.
    ///
    /// # Errors
    /// If a hook does not exist, or its value is malformed.
    #[doc(hidden)]
    pub fn apply_test_hooks(&mut self, hooks: &str) -> Result<(), String> {
        hooks.split_terminator(',').try_for_each(|hook| {
            self.apply_test_hook(hook).map_err(|problem| format!("invalid test hook {hook:?}: {problem}"))
        })
    }

    fn apply_test_hook(&mut self, hook: &str) -> Result<(), Box<dyn std::error::Error>> {
        let (name, value) = hook.split_once('=').ok_or("expected NAME=VALUE")?;
        match name {
            "wal.allocate_from" => self.wal.allocate_from = parse_size(value)?,
            "wal.checkpoint_every" => self.wal.checkpoint_every = parse_size(value)?,
            "replication.channel_timeout" => {
                self.replication.channel_timeout_override = Some(parse_duration(value)?)
            }
            "replication.stall_timeout" => {
                self.replication.stall_timeout_override = Some(parse_duration(value)?)
            }
            "replication.uncommitted_entries" => self.replication.uncommitted_entries = value.parse()?,
            "replication.uncommitted_bytes" => self.replication.uncommitted_bytes = parse_size(value)?,
            "limits.requests_in_flight" => self.limits.requests_in_flight = value.parse()?,
            "limits.inbox" => self.limits.inbox = value.parse()?,
            "snapshot.interval" => self.snapshot.interval = Some(parse_duration(value)?),
            "retention.follower_age" => self.retention.follower_age = parse_duration(value)?,
            "retention.removed_age" => self.retention.removed_age = parse_duration(value)?,
            "scrub.every" => self.scrub.every = parse_duration(value)?,
            "admin.group_stall" => self.admin.group_stall = parse_duration(value)?,
            "kafka.compaction_rate" => self.kafka.compaction_rate = parse_size(value)?,
            _ => return Err("there is no such hook".into()),
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use std::time::Duration;

    #[test]
    fn hooks_set_constants_that_survive_validation() {
        let mut config = Config::single("data");
        config.apply_test_hooks("").unwrap();
        config.apply_test_hooks("wal.checkpoint_every=1MiB,replication.stall_timeout=5s").unwrap();
        let config = config.validated().unwrap();
        assert_eq!(config.wal.checkpoint_every, 1 << 20);
        assert_eq!(config.replication.stall_timeout(), Duration::from_secs(5));
    }

    #[test]
    fn hooks_and_keys_are_separate() {
        let mut config = Config::single("data");
        assert!(config.set("wal.checkpoint_every", "1MiB").unwrap_err().to_string().contains("unknown key"));
        assert!(config.apply_test_hooks("wal.cache=8MiB").unwrap_err().contains("no such hook"));
    }
}
