//! The figures of `top`: the differences between two statuses of each node.

use crate::health::Health;
use crate::roll_call::{ClusterName, NodeLine};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog::internal::transport::owner;
use tidelog::status::{Histogram, NodeStatus, PartitionStatus, ShardReport};
use tidelog_types::{Monotonic, NodeId, PartitionId};

const LOGS_MAX: usize = 20;

#[derive(Serialize)]
pub(super) struct Sample {
    #[serde(flatten)]
    pub(super) cluster: ClusterName,
    pub(super) health: Health,
    pub(super) nodes: Vec<NodeRow>,
    /// The busiest first.
    pub(super) logs: Vec<LogRow>,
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

/// The work of one or more shards.
#[derive(Default, Serialize)]
pub(super) struct Load {
    pub(super) leads: u64,
    pub(super) appends_per_s: f64,
    pub(super) written_bytes_per_s: f64,
    pub(super) append_p50_us: Option<u64>,
    pub(super) append_p99_us: Option<u64>,
    pub(super) write_p99_us: Option<u64>,
    /// The share of the time that the busiest of them spent in turns.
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

/// The last statuses, and their time.
#[derive(Default)]
pub(super) struct Sampler {
    before: Vec<NodeLine>,
    at: Option<Monotonic>,
}

impl Sampler {
    pub(super) fn next(&mut self, now: Monotonic, mut lines: Vec<NodeLine>) -> Sample {
        lines.sort_by_key(|line| line.status.node);
        let seconds = self.at.replace(now).map_or(1.0, |then| now.since(then).as_secs_f64());
        let sample = Sample {
            cluster: ClusterName::of(&lines),
            health: Health::of(&lines),
            nodes: lines
                .iter()
                .filter(|line| line.status.node.get() > 0)
                .map(|line| self.node(line, &lines))
                .collect(),
            logs: self.logs(&lines, seconds),
        };
        self.before = lines;
        sample
    }

    fn node(&self, NodeLine { status, reachable, .. }: &NodeLine, all: &[NodeLine]) -> NodeRow {
        let before = self
            .before
            .iter()
            .find(|line| line.status.node == status.node)
            .map_or(&[][..], |line| &line.status.reports);
        let lag = lag_by_shard(status, all);
        let of_shard = |report: &ShardReport| {
            (
                report.shard,
                load(std::slice::from_ref(report), before, lag.get(&report.shard).copied().unwrap_or(0)),
            )
        };
        NodeRow {
            node: status.node,
            reachable: *reachable,
            free_bytes: status.disk_free_bytes,
            load: load(&status.reports, before, lag.values().sum()),
            shards: status.reports.iter().map(of_shard).collect(),
        }
    }

    fn logs(&self, lines: &[NodeLine], seconds: f64) -> Vec<LogRow> {
        let (before, mut logs) = (furthest(&self.before), BTreeMap::new());
        for (id, now) in furthest(lines) {
            let row =
                logs.entry(&now.log).or_insert_with(|| LogRow { log: now.log.clone(), ..LogRow::default() });
            row.partitions += 1;
            row.bytes += now.bytes;
            row.records_per_s +=
                before.get(&id).map_or(0, |then| now.end.get().saturating_sub(then.end.get())) as f64
                    / seconds;
        }
        let mut logs = Vec::from_iter(logs.into_values());
        logs.sort_by(|one, other| {
            other.records_per_s.total_cmp(&one.records_per_s).then(other.bytes.cmp(&one.bytes))
        });
        logs.truncate(LOGS_MAX);
        logs
    }
}

/// The replica of each partition of a log that knows of the most records.
fn furthest(lines: &[NodeLine]) -> BTreeMap<PartitionId, &PartitionStatus> {
    let mut replicas =
        Vec::from_iter(lines.iter().flat_map(NodeLine::partitions).filter(|replica| !replica.log.is_empty()));
    replicas.sort_by_key(|replica| replica.end);
    replicas.into_iter().map(|replica| (replica.partition, replica)).collect()
}

fn lag_by_shard(node: &NodeStatus, all: &[NodeLine]) -> BTreeMap<u32, u64> {
    let mut lag = BTreeMap::new();
    for leader in all.iter().flat_map(NodeLine::partitions) {
        if let Some(follower) = leader.followers.iter().find(|follower| follower.node == node.node) {
            *lag.entry(owner(leader.partition, node.shards.max(1)).get()).or_default() +=
                follower.entries_behind;
        }
    }
    lag
}

fn load(reports: &[ShardReport], before: &[ShardReport], lag_entries: u64) -> Load {
    let (mut load, [mut appends, mut writes]) =
        (Load { lag_entries, ..Load::default() }, [Histogram::default(); 2]);
    for now in reports {
        load.leads += now.replicas.leaders;
        load.wal_bytes += now.metrics.disk_bytes;
        // After a restart there is nothing to compare with.
        let Some(then) = before.iter().find(|then| then.shard == now.shard && then.uptime_ms < now.uptime_ms)
        else {
            continue;
        };
        let seconds = (now.uptime_ms - then.uptime_ms) as f64 / 1e3;
        let new = now.traffic.append_us.since(&then.traffic.append_us);
        load.appends_per_s += new.count() as f64 / seconds;
        load.written_bytes_per_s +=
            now.metrics.log_bytes.saturating_sub(then.metrics.log_bytes) as f64 / seconds;
        load.busy_percent =
            load.busy_percent.max(now.turn_us.since(&then.turn_us).sum() as f64 / 1e4 / seconds);
        (appends, writes) = (appends.with(&new), writes.with(&now.write_us.since(&then.write_us)));
    }
    Load {
        append_p50_us: appends.quantile(0.5),
        append_p99_us: appends.quantile(0.99),
        write_p99_us: writes.quantile(0.99),
        ..load
    }
}
