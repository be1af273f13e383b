//! The changes that are worth a try.

use super::Loop;
use tidelog::config::{Config, ConfigError};
use tidelog_io::SyncMode;

/// Values that are tried together.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) values: Vec<(&'static str, &'static str)>,
    /// The loads that the values can help.
    pub(super) helps: &'static [Loop],
}

impl Candidate {
    /// Returns `config` with these values.
    pub(super) fn on(&self, config: &Config) -> Result<Config, ConfigError> {
        let mut config = config.clone();
        self.values.iter().try_for_each(|(key, value)| config.set(key, value))?;
        config.checked()?;
        Ok(config)
    }

    pub(super) fn is_in(&self, config: &Config) -> bool {
        self.values.iter().all(|(key, value)| config.get(key).as_deref() == Some(value))
    }

    /// Whether the values take effect at rolls. A round that only writes into the segments that were
    /// ready at its start does not see their cost.
    pub(super) fn concerns_segments(&self) -> bool {
        let of_segments = ["wal.segment_size", "wal.spare_segments"];
        self.values.iter().any(|(key, _)| of_segments.contains(key))
    }
}

/// Returns all candidates. Those that gain most on some device come first, because time may run out.
///
/// Two keys are left out, because they could win here and lose in service. Blocking calls (`io.backend`) stop a shard
/// from serving its peers. `wal.allocate_from` acts only until the WAL reuses its segments.
pub(super) fn all() -> Vec<Candidate> {
    let of = |values: &[(&'static str, &'static str)], helps| Candidate { values: values.to_vec(), helps };
    let (both, closed): (&[Loop], &[Loop]) = (&[Loop::Closed, Loop::Open], &[Loop::Closed]);
    vec![
        of(&[("node.shards", "2")], closed),
        of(&[("node.shards", "4")], closed),
        of(&[("node.shards", "8")], closed),
        of(&[("node.shards", "16")], closed),
        of(&[("node.shards", "32")], closed),
        of(&[("wal.batch_delay", "2ms"), ("wal.batch_target", "2MiB")], closed),
        of(&[("io.spin", "500us")], both),
        of(&[("wal.in_flight", "2")], both),
        of(&[("wal.sync", "dsync")], both),
        of(&[("wal.sync", "fdatasync")], both),
        of(&[("io.polled", "true")], both),
        of(&[("wal.in_flight", "4")], both),
        of(&[("io.spin", "0s")], both),
        of(&[("wal.batch_delay", "0s")], closed),
        of(&[("wal.segment_size", "16MiB")], both),
        of(&[("io.registered_memory", "128MiB")], closed),
        of(&[("wal.segment_size", "256MiB")], both),
        of(&[("wal.spare_segments", "4")], both),
    ]
}

/// Returns the candidates that can have an effect on this host.
pub(super) fn for_host(base: &Config, cores: usize) -> Vec<Candidate> {
    let sync = tidelog::hosting::io_plan(base).options.sync;
    let has_effect = |candidate: &Candidate| {
        let Ok(config) = candidate.on(base) else { return false };
        match candidate.values[0] {
            // The load needs a core too.
            ("node.shards", _) => {
                u64::from(config.node.shards) <= config.cluster.partitions
                    && (config.node.shards as usize) < cores
            }
            ("wal.sync", "dsync") => sync != SyncMode::Dsync,
            ("wal.sync", _) => sync != SyncMode::Fdatasync,
            ("io.polled", _) => tidelog::hosting::io_plan(&config).options.polled,
            _ => true,
        }
    };
    all().into_iter().filter(has_effect).collect()
}
