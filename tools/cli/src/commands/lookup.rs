//! Finds the log or the partition that the flags of a command name.
//!
//! Names are resolved in the consistent core's catalog. Partitions stay available while the core has no quorum, so a
//! lookup then falls back to one node's cached copy of the catalog.
//!
//! A partition has both a *number*, which counts from 0 within its log, and an *id*, which is unique in the cluster.

use crate::failure::Failure;
use crate::flag;
use crate::output::count;
use std::time::Duration;
use tidelog::{Cluster, Error, Log, Partition};
use tidelog_kafka::partition_of_key;
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{LogName, PartitionId};

/// How long to wait for the consistent core to resolve a log name before falling back to one node's cached copy of the
/// catalog.
pub(super) const CORE_TIMEOUT: Duration = Duration::from_secs(1);
/// How long operator commands wait for a cached copy of the catalog.
pub(super) const CACHED_CATALOG_TIMEOUT: Duration = Duration::from_secs(5);

/// The log that a command reads or writes.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct LogArgs {
    /// Name of the log. Default: the log named `default`
    #[arg(value_name = "LOG")]
    log: Option<LogName>,
}

impl LogArgs {
    pub(crate) fn name(&self) -> LogName {
        self.log.clone().unwrap_or_default()
    }
}

/// The partition that a command reads or writes.
#[derive(Clone, Debug, clap::Args)]
pub(crate) struct PartitionArgs {
    #[command(flatten)]
    log: LogArgs,
    /// Partition number within the log, counted from 0. Default: 0
    #[arg(long, value_name = "PARTITION", value_parser = flag::partition)]
    pub(crate) partition: Option<u64>,
    /// Select the partition that the Rust library chooses for this routing key. The key is not stored
    #[arg(long, value_name = "KEY", conflicts_with = "partition")]
    routing_key: Option<String>,
}

/// A partition, together with the log name and partition number by which the user knows it.
#[derive(Clone, Debug)]
pub(crate) struct NamedPartition {
    pub(crate) log: LogName,
    pub(crate) number: u64,
    pub(crate) partition: Partition,
    /// Whether the name was resolved from a cached catalog, so the consistent core has not confirmed that the partition
    /// belongs to this log.
    pub(crate) uses_cached_catalog: bool,
    /// The number of partitions of the log, or `None` if the partition was addressed by its id.
    pub(crate) partition_count: Option<u32>,
    /// Whether the log is known to be compacted by key.
    pub(crate) is_compacted: bool,
}

impl std::fmt::Display for NamedPartition {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        match self.log.as_str() {
            LogName::DEFAULT => write!(f, "partition {}", PartitionId(self.number)),
            log => write!(f, "partition {} of the log {log}", self.number),
        }
    }
}

impl PartitionArgs {
    /// Returns the name of the log, unless `--partition` or `--routing-key` chooses one of its partitions.
    pub(crate) fn whole_log(&self) -> Option<LogName> {
        (self.partition.is_none() && self.routing_key.is_none()).then(|| self.log.name())
    }

    /// Finds the chosen partition, or else partition 0.
    pub(crate) fn find(&self, cluster: &Cluster, timeout: Duration) -> Result<NamedPartition, Failure> {
        self.find_for_key(cluster, None, timeout)
    }

    /// Like [`Self::find`], but `record_key` chooses the partition as in Kafka, unless a flag does.
    pub(crate) fn find_for_key(
        &self,
        cluster: &Cluster,
        record_key: Option<&str>,
        timeout: Duration,
    ) -> Result<NamedPartition, Failure> {
        let record_key = record_key.filter(|_| self.partition.is_none());
        let name = self.log.name();
        let number = self.partition.unwrap_or(0);
        let by_id = |cluster: &Cluster, uses_cached_catalog| NamedPartition {
            log: name.clone(),
            number,
            partition: cluster.partition_by_id(PartitionId(number)),
            uses_cached_catalog,
            partition_count: None,
            is_compacted: false,
        };
        // No log has this many partitions, so the number is a partition id: that of the consistent core, or of a
        // partition whose log no longer exists.
        if name.as_str() == LogName::DEFAULT && number >= PARTITIONS_MAX {
            return Ok(by_id(cluster, false));
        }
        // The ids of the default log's partitions equal their numbers, so they can be addressed even if no node can
        // resolve the log's name.
        let can_address_by_id =
            name.as_str() == LogName::DEFAULT && self.routing_key.is_none() && record_key.is_none();
        match open_log(cluster, &name, if can_address_by_id { timeout.min(CORE_TIMEOUT) } else { timeout }) {
            Ok(log) => {
                let number = match (&self.routing_key, record_key) {
                    (Some(key), _) => log.number_for(key).into(),
                    (None, Some(key)) => partition_of_key(key.as_bytes(), log.partition_count()).into(),
                    (None, None) => number,
                };
                look_up_partition(cluster, &log, &name, number, timeout)
            }
            Err(error)
                if can_address_by_id && !error.is_denied() && !matches!(error, Error::NoSuchLog { .. }) =>
            {
                Ok(by_id(&cluster.clone().with_cached_catalog(), true))
            }
            Err(error) => Err(Failure::failed(format!("cannot open the log {name}: {error}"))),
        }
    }
}

/// Labels a partition for operators with its log and number, unless they are unknown or its id is that number.
pub(crate) fn partition_label(id: u64, log: &str, number: u32) -> String {
    match id < PARTITIONS_MAX || log.is_empty() {
        true => format!("partition {}", PartitionId(id)),
        false => format!("partition {log}/{number}"),
    }
}

/// Opens a log, falling back to a cached catalog. Partitions stay available without the consistent core, so a core that
/// has lost its quorum must not stop the command.
pub(super) fn open_log(cluster: &Cluster, name: &LogName, timeout: Duration) -> Result<Log, Error> {
    let result = match cluster.open_log(name.as_str()).wait_timeout(timeout.min(CORE_TIMEOUT)) {
        definitive_result @ (Ok(_) | Err(Error::NoSuchLog { .. })) => definitive_result,
        Err(error) if error.is_denied() => Err(error),
        // Wait a little longer, so that the client's own timeout fires first, because its error includes the nodes'
        // responses. A node that is down adds another second.
        Err(_) => cluster
            .open_log_cached(name.as_str())
            .wait_timeout(timeout.saturating_add(timeout / 10 + CORE_TIMEOUT)),
    };
    result.inspect(|log| crate::partition_names::remember(log.info()))
}

/// Looks up a partition of a log that may come from a cached catalog. The log may have gained partitions since then, so
/// only the consistent core can confirm that the partition does not exist.
pub(super) fn look_up_partition(
    cluster: &Cluster,
    log: &Log,
    name: &LogName,
    number: u64,
    timeout: Duration,
) -> Result<NamedPartition, Failure> {
    if !log.uses_cached_catalog() || number < log.partition_count().into() {
        return partition_in(log, name, number);
    }
    let log = cluster.open_log(name.as_str()).wait_timeout(timeout).map_err(|error| {
        Failure::failed(format!("cannot look up partition {number} of the log {name}: {error}"))
    })?;
    partition_in(&log, name, number)
}

pub(super) fn partition_in(log: &Log, name: &LogName, number: u64) -> Result<NamedPartition, Failure> {
    let partition =
        u32::try_from(number).ok().and_then(|number| log.get_partition(number)).ok_or_else(|| {
            let partitions = count(log.partition_count().into(), "partition");
            Failure::failed(format!(
                "the log {name} has no partition {number}: it has {partitions}, numbered from 0"
            ))
        })?;
    Ok(NamedPartition {
        log: name.clone(),
        number,
        partition,
        uses_cached_catalog: log.uses_cached_catalog(),
        partition_count: Some(log.partition_count()),
        is_compacted: log.info().is_compacted(),
    })
}
