//! The metrics that `tidelog top` shows, computed from the difference between two consecutive statuses of each node.

use super::clients::ClientRows;
use crate::health::Health;
use crate::node_survey::{ClusterName, NodeReport};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog::internal::transport::owner as owning_shard;
use tidelog::status::{Histogram, NodeStatus, PartitionStatus, ShardReport};
use tidelog_types::{Monotonic, NodeId, PartitionId};

/// The maximum number of logs in a sample.
const LOGS_MAX: usize = 20;

#[derive(Serialize)]
pub(super) struct Sample {
    #[serde(flatten)]
    pub(super) cluster: ClusterName,
    pub(super) health: Health,
    pub(super) nodes: Vec<NodeRow>,
    /// The logs, with the busiest first.
    pub(super) logs: Vec<LogRow>,
    #[serde(flatten)]
    pub(super) clients: ClientRows,
}

#[derive(Serialize)]
pub(super) struct NodeRow {
    pub(super) node: NodeId,
    pub(super) reachable: bool,
    pub(super) free_bytes: Option<u64>,
    #[serde(flatten)]
    pub(super) load: Load,
    pub(super) shards: BTreeMap<u32, Load>,
}

/// The load on one or more shards.
#[derive(Default, Serialize)]
pub(super) struct Load {
    /// The number of partitions that these shards lead.
    pub(super) leaderships: u64,
    pub(super) appends_per_s: f64,
    pub(super) written_bytes_per_s: f64,
    pub(super) append_p50_us: Option<u64>,
    pub(super) append_p99_us: Option<u64>,
    pub(super) write_p99_us: Option<u64>,
    /// The percentage of the time that the busiest of these shards spent in event-loop ticks.
    pub(super) busy_percent: f64,
    pub(super) lag_entries: u64,
    pub(super) wal_bytes: u64,
}

#[derive(Default, Serialize)]
pub(super) struct LogRow {
    pub(super) log: String,
    pub(super) partitions: u64,
    pub(super) records_per_s: f64,
    pub(super) bytes: u64,
}

/// Turns statuses into samples. It stores the previous statuses and their time, so that it can compute rates.
#[derive(Default)]
pub(super) struct Sampler {
    previous: Vec<NodeReport>,
    previous_at: Option<Monotonic>,
}

impl Sampler {
    pub(super) fn next(&mut self, now: Monotonic, mut reports: Vec<NodeReport>) -> Sample {
        reports.sort_by_key(|report| report.status.node);
        let seconds =
            self.previous_at.replace(now).map_or(1.0, |previous_at| now.since(previous_at).as_secs_f64());
        let sample = Sample {
            cluster: ClusterName::of(&reports),
            health: Health::from_reports(&reports),
            nodes: reports
                .iter()
                .filter(|report| report.status.node.get() > 0) // 0 stands for an address of no known node
                .map(|report| self.node_row(report, &reports))
                .collect(),
            logs: self.log_rows(&reports, seconds),
            clients: ClientRows::between(&self.previous, &reports),
        };
        self.previous = reports;
        sample
    }

    fn node_row(
        &self,
        NodeReport { status, reachable, .. }: &NodeReport,
        all_reports: &[NodeReport],
    ) -> NodeRow {
        let previous_reports = self
            .previous
            .iter()
            .find(|report| report.status.node == status.node)
            .map_or(&[][..], |report| &report.status.reports);
        let lag = lag_by_shard(status, all_reports);
        let shard_load = |report: &ShardReport| {
            (
                report.shard,
                compute_load(
                    std::slice::from_ref(report),
                    previous_reports,
                    lag.get(&report.shard).copied().unwrap_or(0),
                ),
            )
        };
        NodeRow {
            node: status.node,
            reachable: *reachable,
            free_bytes: status.disk_free_bytes,
            load: compute_load(&status.reports, previous_reports, lag.values().sum()),
            shards: status.reports.iter().map(shard_load).collect(),
        }
    }

    fn log_rows(&self, reports: &[NodeReport], seconds: f64) -> Vec<LogRow> {
        let previous = most_advanced_replicas(&self.previous);
        let mut logs = BTreeMap::new();
        for (id, current) in most_advanced_replicas(reports) {
            let row = logs
                .entry(&current.log)
                .or_insert_with(|| LogRow { log: current.log.clone(), ..LogRow::default() });
            row.partitions += 1;
            row.bytes += current.bytes;
            row.records_per_s +=
                previous.get(&id).map_or(0, |earlier| current.end.get().saturating_sub(earlier.end.get()))
                    as f64
                    / seconds;
        }
        let mut logs = Vec::from_iter(logs.into_values());
        logs.sort_by(|a, b| b.records_per_s.total_cmp(&a.records_per_s).then(b.bytes.cmp(&a.bytes)));
        logs.truncate(LOGS_MAX);
        logs
    }
}

/// Returns, for each partition that belongs to a log, the replica with the highest end offset.
fn most_advanced_replicas(reports: &[NodeReport]) -> BTreeMap<PartitionId, &PartitionStatus> {
    let mut replicas = Vec::from_iter(
        reports.iter().flat_map(NodeReport::partitions).filter(|replica| !replica.log.is_empty()),
    );
    // A map keeps the last value that is collected for a key, which after sorting is the most advanced replica.
    replicas.sort_by_key(|replica| replica.end);
    replicas.into_iter().map(|replica| (replica.partition, replica)).collect()
}

/// Returns how many entries the node's replicas lag behind their leaders, summed for each shard.
fn lag_by_shard(node: &NodeStatus, all_reports: &[NodeReport]) -> BTreeMap<u32, u64> {
    let mut lag = BTreeMap::new();
    for leader in all_reports.iter().flat_map(NodeReport::partitions) {
        if let Some(follower) = leader.followers.iter().find(|follower| follower.node == node.node) {
            *lag.entry(owning_shard(leader.partition, node.shards.max(1)).get()).or_default() +=
                follower.entries_behind;
        }
    }
    lag
}

fn compute_load(reports: &[ShardReport], previous_reports: &[ShardReport], lag_entries: u64) -> Load {
    let mut load = Load { lag_entries, ..Load::default() };
    let [mut append_latencies, mut write_latencies] = [Histogram::default(); 2];
    for current in reports {
        load.leaderships += current.replicas.leaders;
        load.wal_bytes += current.metrics.disk_bytes;
        // After a restart the counters have been reset, so there is no earlier report to compare with.
        let Some(previous) = previous_reports
            .iter()
            .find(|previous| previous.shard == current.shard && previous.uptime_ms < current.uptime_ms)
        else {
            continue;
        };
        let seconds = (current.uptime_ms - previous.uptime_ms) as f64 / 1e3;
        let new_append_latencies = current.traffic.append_us().since(&previous.traffic.append_us());
        load.appends_per_s += new_append_latencies.count() as f64 / seconds;
        load.written_bytes_per_s +=
            current.metrics.log_bytes.saturating_sub(previous.metrics.log_bytes) as f64 / seconds;
        // Dividing by 1e4 converts microseconds per second into percent.
        load.busy_percent =
            load.busy_percent.max(current.tick_us.since(&previous.tick_us).sum() as f64 / 1e4 / seconds);
        (append_latencies, write_latencies) = (
            append_latencies.merged(&new_append_latencies),
            write_latencies.merged(&current.write_us.since(&previous.write_us)),
        );
    }
    Load {
        append_p50_us: append_latencies.quantile(0.5),
        append_p99_us: append_latencies.quantile(0.99),
        write_p99_us: write_latencies.quantile(0.99),
        ..load
    }
}
