//! The settings of a shard: entire sections of the configuration, and values derived from it.

use crate::config::{
    AdminSection, Config, KafkaListener, LimitsSection, ReplicationSection, SHARDS_MAX, ScrubSection, Switch,
    WalSection,
};
use crate::model::data_dir::DataDir;
use crate::model::error::Error;
use crate::model::retention::RetentionOptions;
use crate::model::router;
use std::collections::BTreeMap;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;
use tidelog_consensus::FENCES_MAX;
use tidelog_metadata::{LogSpec, Topology};
use tidelog_types::{Address, LogSettings, NodeId, PartitionId, ShardId};

/// The settings of one shard of a node, derived from [`crate::config::Config`].
#[derive(Clone, Debug)]
pub struct Options {
    /// This node.
    pub node: NodeId,
    /// The shard that these settings are for.
    pub shard: ShardId,
    /// The node's number of shards. With 0, a new data directory gets one shard per usable CPU core, and an existing
    /// directory keeps its shard count.
    pub shards: u32,
    /// The CPU cores to which the shards are pinned, in order. If empty, the operating system chooses.
    pub cores: Vec<u16>,
    /// The node's data directory.
    pub data_dir: DataDir,
    /// Whether a missing or empty data directory is created. A joining node also creates it, unless its configuration
    /// names a host.
    pub create_if_missing: bool,
    /// Whether a data directory is rejected if it appears to be a copy, because its identity file has a different inode
    /// or creation time than recorded.
    pub reject_copied_dir: bool,
    /// Name of the cluster.
    pub cluster_name: String,
    /// The nodes in the configuration and the addresses of their shard 0, sorted by id. This node is among them, with
    /// the address that it advertises.
    pub nodes: Vec<(NodeId, Address)>,
    /// The addresses of further nodes to contact, whose ids are not known.
    pub seeds: Vec<Address>,
    /// The node's zone. If empty, the node shares a zone with no other.
    pub zone: String,
    /// The node's host. If empty, the node shares a host with no other.
    pub host: String,
    /// The kernel's boot id, if the node runs on a real kernel.
    pub boot_id: String,
    /// Whether a new data directory waits until a running cluster admits the node, instead of bootstrapping.
    pub joins: bool,
    /// The number of partitions of the log `default`, which is created at bootstrap.
    pub partitions: u64,
    /// The number of replicas of each of these partitions.
    pub replicas: usize,
    /// The age at which the records of these partitions are removed.
    pub retention_age: Option<Duration>,
    /// The number of bytes that each of these partitions retains.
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
    /// Whether the length of the WAL's segments follows the load, up to `wal.segment_size`.
    pub starts_small: bool,
    /// The time for which the WAL retains freed segments that it does not need again.
    pub surplus_retained_for: Duration,
    /// The configuration keys that the node's status shows, with their values.
    pub settings: Arc<BTreeMap<String, String>>,
    /// The maximum drift of any node's clock in parts per million, if lease reads are allowed.
    pub lease_drift_ppm: Option<u32>,
    /// The number of resources per partition whose fencing tokens are remembered. Beyond that, tokens that the
    /// consistent core has granted are evicted, because the core knows them.
    pub fences_retained: usize,
    /// The maximum number of a shard's replicas that campaign at once. Without this limit, thousands of simultaneous
    /// elections would exceed their timeouts and start over. Simulations lower it.
    pub campaigns_max: usize,
    /// The maximum artificial delay of a state machine call on a node without threads. Simulations set it.
    pub call_delay_max: Duration,
    /// The highest [feature level](crate::internal::feature_level) that the node supports, normally that of this
    /// binary. Tests of mixed-version clusters set a higher level.
    pub feature_level: u32,
    /// A hook that is called with each command of the consistent core after it was applied. Tests panic in it to
    /// simulate a bug in the state machine. No configuration sets it.
    pub core_fault: Option<fn(&[u8])>,
    /// The snapshot and retention settings.
    pub retention: RetentionOptions,
}

impl Options {
    /// Whether the settings for tests take effect. A release build ignores them, unless it has the feature `testing`.
    pub const HAS_TEST_HOOKS: bool = tidelog_io::IS_DEV_BUILD || cfg!(feature = "testing");

    /// Returns the settings of one of `shards` shards.
    pub fn for_shard(&self, shard: ShardId, shards: u32) -> Options {
        Options { shard, shards, ..self.clone() }
    }

    /// The topology that the node registers for use in replica placement.
    pub(crate) fn topology(&self) -> Topology {
        Topology { zone: self.zone.clone(), host: self.host.clone(), shards: self.shards }
    }

    /// The specification with which the log `default` is created, if this node is the core's first leader.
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

    /// Returns one shard's share of the node-wide limit `total`, but at least `min`.
    pub fn per_shard_limit(shards: u32, total: usize, min: usize) -> usize {
        (total / usize::try_from(shards.max(1)).unwrap_or(1)).max(min)
    }

    /// Returns the number of shards for a new data directory.
    pub fn shard_count_for_new_dir(&self) -> u32 {
        let usable_cores = || std::thread::available_parallelism().map_or(1, |cores| cores.get());
        match self.shards {
            0 if !self.cores.is_empty() => {
                u32::try_from(self.cores.len()).unwrap_or(SHARDS_MAX).min(SHARDS_MAX)
            }
            0 => u32::try_from(usable_cores()).unwrap_or(SHARDS_MAX).min(SHARDS_MAX),
            shards => shards,
        }
    }

    /// The CPU core to which this shard is pinned, or `None` if the operating system chooses.
    pub(crate) fn cpu_core(&self) -> Option<usize> {
        let shard = usize::try_from(self.shard.get()).ok()?;
        self.cores.get(shard.checked_rem(self.cores.len())?).map(|core| usize::from(*core))
    }

    /// Checks that the process may use the configured CPU cores.
    ///
    /// # Errors
    /// Names the cores that the process may not use.
    pub fn check_cores(&self) -> Result<(), Error> {
        if self.cores.is_empty() {
            return Ok(());
        }
        let usable_cores = tidelog_io::cores()?;
        let unusable_cores: Vec<&u16> =
            self.cores.iter().filter(|core| !usable_cores.contains(&usize::from(**core))).collect();
        if unusable_cores.is_empty() {
            return Ok(());
        }
        let reason = format!(
            "node.cpus lists CPU cores that are not available to this process: {unusable_cores:?} (available: \
             {usable_cores:?}). Correct the list, or set it to \"any\""
        );
        Err(Error::Host { reason })
    }

    /// The delay that a test has set for the calls of state machines.
    pub(crate) fn call_delay_max(&self) -> Duration {
        if Options::HAS_TEST_HOOKS { self.call_delay_max } else { Duration::ZERO }
    }

    /// The fault injection hook that a test has set for the consistent core.
    pub(crate) fn core_fault(&self) -> Option<fn(&[u8])> {
        self.core_fault.filter(|_| Options::HAS_TEST_HOOKS)
    }

    /// Whether the partition belongs to this shard, assuming that the node has a replica of it.
    pub fn owns_partition(&self, partition: PartitionId) -> bool {
        self.shards <= 1 || router::owner(partition, self.shards) == self.shard
    }
}

impl From<&Config> for Options {
    fn from(config: &Config) -> Options {
        let wal = &config.wal;
        let replication = &config.replication;
        let retention = &config.retention;
        let non_zero = |time: Duration| (!time.is_zero()).then_some(time);
        let listed_nodes =
            config.cluster.nodes.iter().filter_map(|node| Some((node.id, node.address(ShardId(0))?)));
        let local_node = config.advertised_address().map(|address| (config.node.id, address));
        let nodes: BTreeMap<NodeId, Address> = listed_nodes.chain(local_node).collect();
        let keys_shown_in_status = crate::config::keys().iter().filter(|key| {
            matches!(key.section(), "replication" | "limits" | "admin")
                || key.section() == "kafka" && config.kafka.listen.is_some()
        });
        // The status omits the paths of TLS files. For each additional Kafka listener it has only the advertised
        // address, which the other nodes' Kafka gateways read from there.
        let keys_shown_in_status = keys_shown_in_status
            .filter(|key| !key.name.starts_with("kafka.tls_") && key.name != "kafka.listeners");
        let listener_addresses = config.kafka.listeners.iter().filter_map(|listener| {
            let address = listener.advertised_address(config.node.id, &config.advertised_address()?)?;
            Some(([KafkaListener::STATUS_PREFIX, &listener.name].concat(), address.to_string()))
        });
        Options {
            node: config.node.id,
            shard: ShardId(0),
            shards: config.node.shards,
            cores: config.node.cpus.clone(),
            data_dir: DataDir::new(&config.node.data_dir),
            create_if_missing: config.node.create,
            reject_copied_dir: config.node.reject_copied_dir,
            cluster_name: config.cluster.name.clone(),
            nodes: nodes.into_iter().collect(),
            seeds: config.seeds.clone(),
            zone: config.node.zone.clone(),
            host: config.node.host.clone(),
            boot_id: String::new(),
            joins: config.joins,
            partitions: config.cluster.partitions,
            replicas: config.cluster.replication,
            retention_age: non_zero(retention.age),
            retention_bytes: (retention.bytes > 0).then_some(retention.bytes),
            wal: config.wal.clone(),
            replication: config.replication.clone(),
            limits: config.limits.clone(),
            scrub: config.scrub.clone(),
            admin: config.admin.clone(),
            starts_small: wal.start_small,
            surplus_retained_for: tidelog_wal::Options::SURPLUS_RETAINED_FOR,
            settings: Arc::new(
                keys_shown_in_status
                    .filter_map(|key| Some((key.name.to_owned(), config.get(key.name)?)))
                    .chain(listener_addresses)
                    .collect(),
            ),
            lease_drift_ppm: (replication.lease_reads == Switch::On).then_some(replication.clock_drift),
            fences_retained: FENCES_MAX / 4 * 3,
            campaigns_max: 512,
            feature_level: crate::model::feature_level::SUPPORTED
                + u32::from(Options::HAS_TEST_HOOKS && config.as_later_version),
            core_fault: None,
            call_delay_max: Duration::ZERO,
            retention: RetentionOptions {
                snapshot_every: config.snapshot.every,
                snapshot_interval: config.snapshot.interval,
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

    const MINIMAL_CONFIG: &str = "[node]\nid = 1\ndata_dir = \"d\"\n[cluster]\nname = \"c\"\npartitions = 1\nnodes = [{ id = 1, address = \"127.0.0.1:1\" }]\n";

    #[test]
    fn retention_is_disabled_unless_configured() {
        let options = |extra_toml: &str| {
            Options::from(&Config::parse(&format!("{MINIMAL_CONFIG}{extra_toml}"), "node.toml").unwrap())
        };
        let log = options("").default_log();
        let retention = options("").retention;
        assert_eq!((log.settings, retention.snapshot_interval), (LogSettings::UNTIL_TRIMMED, None));
        assert_eq!((retention.snapshot_every, retention.follower_bytes), (64 << 20, 64 << 20));
        let configured = options("[retention]\nage = \"7h\"\nbytes = \"1GiB\"\n");
        assert_eq!(
            (
                configured.default_log().settings.retention_age_ms,
                configured.default_log().settings.retention_bytes
            ),
            (NonZeroU64::new(7 * 3_600_000), NonZeroU64::new(1 << 30))
        );
        assert!(
            Config::parse(&format!("{MINIMAL_CONFIG}[retention]\nage = \"200000h\"\n"), "node.toml").is_err()
        );
    }
}
