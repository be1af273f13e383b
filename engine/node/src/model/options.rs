//! The settings of a shard: whole sections of the configuration, and the values that are derived from it.

use crate::config::{
    AdminSection, Config, LimitsSection, PlaceCheck, ReplicationSection, SHARDS_MAX, ScrubSection, Switch,
    WalSection,
};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::keep::RetentionOptions;
use crate::model::router;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::FENCES_MAX;
use tidelog_metadata::{LogSpec, Site};
use tidelog_types::{Address, LogSettings, NodeId, PartitionId, ShardId};

/// Settings of one node's shard. [`crate::config::Config`] is where they come from.
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub node: NodeId,
    /// The shard that these settings are for.
    pub shard: ShardId,
    /// The node's number of shards. With 0, a new data directory gets one for each usable core, and an existing one
    /// keeps its number.
    pub shards: u32,
    /// The cores on which the shards run, in order. If empty, the system chooses.
    pub cores: Vec<u16>,
    /// The node's data directory.
    pub data_dir: DataDir,
    /// Whether a missing or empty data directory is created. A node that joins creates it too, unless it names a host.
    pub creates: bool,
    /// Whether a data directory that is not in its recorded place is refused.
    pub place_checked: bool,
    /// Name of the cluster.
    pub cluster_name: String,
    /// The nodes of the configuration and the addresses of their shard 0, sorted by id. This node is among them, with
    /// the address that it advertises.
    pub nodes: Vec<(NodeId, Address)>,
    /// Addresses of further nodes, whose ids are not known.
    pub seeds: Vec<Address>,
    /// The node's zone. If empty, the node shares a zone with no other.
    pub zone: String,
    /// The node's host. If empty, the node shares a host with no other.
    pub host: String,
    /// The id of the kernel's boot, if the node runs on a real kernel.
    pub boot_id: String,
    /// Whether a new data directory waits until a running cluster admits the node, instead of bootstrapping.
    pub joins: bool,
    /// Partitions of the log `default` at the bootstrap.
    pub partitions: u64,
    /// Replicas of each of these partitions.
    pub replicas: usize,
    /// The age at which their records are removed.
    pub retention_age: Option<Duration>,
    /// The bytes that each of them keeps.
    pub retention_bytes: Option<u64>,
    /// `[wal]`.
    pub wal: WalSection,
    /// `[replication]`.
    pub replication: ReplicationSection,
    /// `[limits]`.
    pub limits: LimitsSection,
    /// `[scrub]`.
    pub scrub: ScrubSection,
    /// `[admin]`.
    pub admin: AdminSection,
    /// Whether the first segments of a new WAL are short: `wal.start_small`, if the segments are large enough.
    pub starts_small: bool,
    /// The keys that the status shows, with their values.
    pub settings: Arc<BTreeMap<String, String>>,
    /// The maximum drift of any node's clock in parts per million, if lease reads are allowed.
    pub lease_drift_ppm: Option<u32>,
    /// The number of resources of a partition whose fencing tokens are remembered. Beyond that, tokens that the
    /// consistent core has granted are forgotten, because the core knows them.
    pub fences_kept: usize,
    /// The longest delay of a state machine's call on a node without threads. Simulations set it.
    pub call_delay_max: Duration,
    /// The highest [feature level](crate::internal::feature_level) that the node supports: that of this program.
    /// Tests of clusters with programs of several versions set a higher one.
    pub feature_level: u32,
    /// A function that is called with each command of the consistent core, after it was applied. Tests panic in it, as a bug
    /// of the state machine would. No configuration sets it.
    pub core_fault: Option<fn(&[u8])>,
    /// The snapshot and retention settings.
    pub keep: RetentionOptions,
}

impl Options {
    /// Whether the settings for tests take effect. A release build ignores them, unless it has the feature `testing`.
    pub const HAS_TEST_HOOKS: bool = tidelog_io::IS_DEV_BUILD || cfg!(feature = "testing");

    /// Returns the settings of one of `shards` shards.
    pub fn of_shard(&self, shard: ShardId, shards: u32) -> Options {
        Options { shard, shards, ..self.clone() }
    }

    /// The facts that the node states about itself for the placement of replicas.
    pub(crate) fn site(&self) -> Site {
        Site { zone: self.zone.clone(), host: self.host.clone(), shards: self.shards }
    }

    /// The shape with which the log `default` is created, if this node is the core's first leader.
    pub(crate) fn default_log(&self) -> LogSpec {
        let ms = |age: Duration| u64::try_from(age.as_millis()).unwrap_or(u64::MAX).max(1);
        LogSpec {
            partitions: u32::try_from(self.partitions).unwrap_or(u32::MAX),
            replicas: u32::try_from(self.replicas).ok(),
            settings: LogSettings {
                retention_age_ms: self.retention_age.map(ms).and_then(NonZeroU64::new),
                retention_bytes: self.retention_bytes.and_then(NonZeroU64::new),
                ..LogSettings::UNTIL_TRIMMED
            },
        }
    }

    /// Returns one shard's share of the node's limit `of`, but at least `least`.
    pub fn share(shards: u32, of: usize, least: usize) -> usize {
        (of / usize::try_from(shards.max(1)).unwrap_or(1)).max(least)
    }

    /// Returns the number of shards for a new data directory.
    pub fn shards_of_new(&self) -> u32 {
        let usable = || std::thread::available_parallelism().map_or(1, |cores| cores.get());
        match self.shards {
            0 if !self.cores.is_empty() => {
                u32::try_from(self.cores.len()).unwrap_or(SHARDS_MAX).min(SHARDS_MAX)
            }
            0 => u32::try_from(usable()).unwrap_or(SHARDS_MAX).min(SHARDS_MAX),
            shards => shards,
        }
    }

    /// The core on which this shard runs, or `None` if the system chooses.
    pub(crate) fn core(&self) -> Option<usize> {
        let shard = usize::try_from(self.shard.get()).ok()?;
        self.cores.get(shard.checked_rem(self.cores.len())?).map(|core| usize::from(*core))
    }

    /// Checks that the process may use the configured cores.
    ///
    /// # Errors
    /// Names the cores that the process may not use.
    pub fn check_cores(&self) -> Result<(), Error> {
        if self.cores.is_empty() {
            return Ok(());
        }
        let usable = tidelog_io::cores()?;
        let missing: Vec<&u16> =
            self.cores.iter().filter(|core| !usable.contains(&usize::from(**core))).collect();
        if missing.is_empty() {
            return Ok(());
        }
        let why = format!(
            "node.cores names cores that this process may not use: {missing:?}. It may use {usable:?}: correct the list, or set \"any\""
        );
        Err(Error::Host { why })
    }

    /// The delay that a test has set for the calls of state machines.
    pub(crate) fn call_delay_max(&self) -> Duration {
        if Options::HAS_TEST_HOOKS { self.call_delay_max } else { Duration::ZERO }
    }

    /// The fault that a test has set for the consistent core.
    pub(crate) fn core_fault(&self) -> Option<fn(&[u8])> {
        self.core_fault.filter(|_| Options::HAS_TEST_HOOKS)
    }

    /// Whether this shard holds the partition, if the node does.
    pub fn is_here(&self, partition: PartitionId) -> bool {
        self.shards <= 1 || router::owner(partition, self.shards) == self.shard
    }
}

impl From<&Config> for Options {
    fn from(config: &Config) -> Options {
        let (wal, replication, retention) = (&config.wal, &config.replication, &config.retention);
        let some = |time: Duration| (!time.is_zero()).then_some(time);
        let listed = config.cluster.nodes.iter().filter_map(|it| Some((it.id, it.address(ShardId(0))?)));
        let own = config.advertised().map(|address| (config.node.id, address));
        let nodes: BTreeMap<NodeId, Address> = listed.chain(own).collect();
        let shown = crate::config::keys().iter().filter(|key| {
            matches!(key.section(), "replication" | "limits" | "admin")
                || key.section() == "kafka" && config.kafka.listen.is_some()
        });
        Options {
            node: config.node.id,
            shard: ShardId(0),
            shards: config.node.shards,
            cores: config.node.cores.clone(),
            data_dir: DataDir::new(&config.node.data_dir),
            creates: config.node.create,
            place_checked: config.node.place == PlaceCheck::Checked,
            cluster_name: config.cluster.name.clone(),
            nodes: nodes.into_iter().collect(),
            seeds: config.seeds.clone(),
            zone: config.node.zone.clone(),
            host: config.node.host.clone(),
            boot_id: String::new(),
            joins: config.joins,
            partitions: config.cluster.partitions,
            replicas: config.cluster.replication,
            retention_age: some(retention.age),
            retention_bytes: (retention.bytes > 0).then_some(retention.bytes),
            wal: config.wal.clone(),
            replication: config.replication.clone(),
            limits: config.limits.clone(),
            scrub: config.scrub.clone(),
            admin: config.admin.clone(),
            starts_small: wal.start_small == Switch::On
                && wal.segment_size >= 4 * tidelog_wal::Options::small_bytes(wal.batch_max),
            settings: Arc::new(
                shown.filter_map(|key| Some((key.name.to_owned(), config.get(key.name)?))).collect(),
            ),
            lease_drift_ppm: (replication.lease_reads == Switch::On).then_some(replication.clock_drift),
            fences_kept: FENCES_MAX / 4 * 3,
            feature_level: crate::model::feature_level::SPOKEN
                + u32::from(Options::HAS_TEST_HOOKS && config.as_later_version),
            core_fault: None,
            call_delay_max: Duration::ZERO,
            keep: RetentionOptions {
                snapshot_every: config.snapshot.every,
                snapshot_interval: some(config.snapshot.interval),
                follower_bytes: retention.follower_bytes,
                follower_age: retention.follower_age,
                fetcher_bytes: retention.fetcher_bytes,
                removed_age: retention.removed_age,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE: &str = "[node]\nid = 1\ndata_dir = \"d\"\n[cluster]\nname = \"c\"\npartitions = 1\nnodes = [{ id = 1, address = \"127.0.0.1:1\" }]\n";

    #[test]
    fn what_is_kept_is_off_unless_it_is_said() {
        let options =
            |rest: &str| Options::from(&Config::parse(&format!("{BASE}{rest}"), "node.toml").unwrap());
        let (log, keep) = (options("").default_log(), options("").keep);
        assert_eq!((log.settings, keep.snapshot_interval), (LogSettings::UNTIL_TRIMMED, None));
        assert_eq!((keep.snapshot_every, keep.follower_bytes), (64 << 20, 64 << 20));
        let said = options("[snapshot]\ninterval = \"10min\"\n[retention]\nage = \"7h\"\nbytes = \"1GiB\"\n");
        assert_eq!(
            (said.default_log().settings.retention_age_ms, said.default_log().settings.retention_bytes),
            (NonZeroU64::new(7 * 3_600_000), NonZeroU64::new(1 << 30))
        );
        assert_eq!(said.keep.snapshot_interval, Some(Duration::from_secs(600)));
        assert!(Config::parse(&format!("{BASE}[retention]\nage = \"200000h\"\n"), "node.toml").is_err());
    }
}
