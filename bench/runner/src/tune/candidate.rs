//! The configuration changes that the tuner tries.

use super::LoopKind;
use tidelog::config::{Config, ConfigError};
use tidelog_io::SyncMode;

/// A set of configuration values that are tried together.
#[derive(Clone, Debug)]
pub(super) struct Candidate {
    pub(super) values: Vec<(&'static str, &'static str)>,
    /// The kinds of load under which these values can improve performance.
    pub(super) loop_kinds: &'static [LoopKind],
}

impl Candidate {
    /// Returns a copy of `config` with these values applied.
    pub(super) fn apply_to(&self, config: &Config) -> Result<Config, ConfigError> {
        let mut config = config.clone();
        self.values.iter().try_for_each(|(key, value)| config.set(key, value))?;
        config.validated()?;
        Ok(config)
    }

    pub(super) fn is_applied_in(&self, config: &Config) -> bool {
        self.values.iter().all(|(key, value)| config.get(key).as_deref() == Some(value))
    }

    /// Whether the values only take effect at segment rolls, when the WAL switches from a full segment to the next. A
    /// round that only writes into the spare segments, which the WAL prepared at startup, does not see their cost.
    pub(super) fn affects_segment_rolls(&self) -> bool {
        let segment_keys = ["wal.segment_size", "wal.spare_segments"];
        self.values.iter().any(|(key, _)| segment_keys.contains(key))
    }
}

/// Returns all candidates. Those with the largest gain on some device come first, because the time budget may run out.
///
/// Two keys are excluded, because they could win the benchmark but hurt in production. Blocking I/O (`io.backend`)
/// prevents a shard from serving its peers, and `wal.allocate_from` only has an effect until the WAL reuses its
/// segments.
pub(super) fn all() -> Vec<Candidate> {
    let candidate = |values: &[(&'static str, &'static str)], loop_kinds| Candidate {
        values: values.to_vec(),
        loop_kinds,
    };
    let (both_loops, closed_loop): (&[LoopKind], &[LoopKind]) =
        (&[LoopKind::Closed, LoopKind::Open], &[LoopKind::Closed]);
    vec![
        candidate(&[("node.shards", "2")], closed_loop),
        candidate(&[("node.shards", "4")], closed_loop),
        candidate(&[("node.shards", "8")], closed_loop),
        candidate(&[("node.shards", "16")], closed_loop),
        candidate(&[("node.shards", "32")], closed_loop),
        candidate(&[("wal.batch_delay", "2ms"), ("wal.batch_target", "2MiB")], closed_loop),
        candidate(&[("io.spin", "500us")], both_loops),
        candidate(&[("wal.in_flight", "2")], both_loops),
        candidate(&[("wal.sync", "dsync")], both_loops),
        candidate(&[("wal.sync", "fdatasync")], both_loops),
        candidate(&[("io.polled", "true")], both_loops),
        candidate(&[("wal.in_flight", "4")], both_loops),
        candidate(&[("io.spin", "0s")], both_loops),
        candidate(&[("wal.batch_delay", "0s")], closed_loop),
        candidate(&[("wal.segment_size", "16MiB")], both_loops),
        candidate(&[("wal.segment_size", "256MiB")], both_loops),
        candidate(&[("wal.spare_segments", "4")], both_loops),
    ]
}

/// Returns the candidates that can have an effect on this host.
pub(super) fn for_host(base: &Config, cores: usize) -> Vec<Candidate> {
    let sync = tidelog::hosting::io_plan(base).options.sync;
    let has_effect = |candidate: &Candidate| {
        let Ok(config) = candidate.apply_to(base) else { return false };
        // The first key and value identify the candidate.
        match candidate.values[0] {
            // Leave at least one core for the load generator.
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
