//! Exports the shards' reports in the Prometheus text format. `docs/reference/metrics.md` describes the series.
//!
//! The encoder writes OpenMetrics, which declares a counter without its `_total` suffix, and `promtool` then finds no
//! help text for it. So counters are declared under their full names here, and their values are encoded like gauges.

mod archive;
mod kafka;

pub(crate) use kafka::GroupMetrics;

use crate::http::Response;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, NoLabelSet, text};
use prometheus_client::metrics::MetricType::{self, Counter, Gauge};
use prometheus_client::registry::Registry;
use std::collections::BTreeMap;
use std::fmt::Result;
use std::sync::Arc;
use tidelog_node::config::Config;
use tidelog_node::status::{
    AlarmKind, Histogram, NodeStatus, PeerReport, QueueStatus, ReplicaRole, RequestReport, ShardReport,
};

/// A metric's name, type and help text, and the function that extracts its value.
type MetricRow<T> = (&'static str, MetricType, &'static str, fn(&T) -> f64);

#[rustfmt::skip]
const SHARD_METRICS: [MetricRow<ShardReport>; 36] = [
    ("tidelog_uptime_seconds", Gauge, "Time from the shard's start to its last report.", |r| r.uptime_ms as f64 / 1e3),
    ("tidelog_wal_records_total", Counter, "Records written to the WAL, as leader or follower.", |r| r.metrics.records as f64),
    ("tidelog_wal_payload_bytes_total", Counter, "Payload bytes written to the WAL.", |r| r.metrics.payload_bytes as f64),
    ("tidelog_wal_written_bytes_total", Counter, "Bytes written to the WAL, with headers and padding.", |r| r.metrics.log_bytes as f64),
    ("tidelog_wal_read_bytes_total", Counter, "Bytes read from the WAL's files.", |r| r.metrics.read_bytes as f64),
    ("tidelog_wal_size_bytes", Gauge, "Disk space of the WAL: segments, sorted segments and preallocated segments.", |r| r.metrics.disk_bytes as f64),
    ("tidelog_wal_live_bytes", Gauge, "Bytes of the live entries outside the two newest segments.", |r| r.storage.live_bytes as f64),
    ("tidelog_wal_garbage_bytes", Gauge, "Bytes of garbage that segment rewrites can reclaim.", |r| r.storage.garbage_bytes as f64),
    ("tidelog_wal_unsorted_bytes", Gauge, "Bytes of old segments that are not yet sorted by partition; see wal.budget.", |r| r.storage.unsorted_bytes as f64),
    ("tidelog_wal_sorted_segments", Gauge, "Number of sorted segments.", |r| r.storage.sorted_segments as f64),
    ("tidelog_wal_checkpoint_bytes", Gauge, "Bytes of the newest checkpoint.", |r| r.storage.checkpoint_bytes as f64),
    ("tidelog_wal_rewrites_total", Counter, "Segment rewrites, which copy live entries into sorted segments.", |r| r.storage.rewrites as f64),
    ("tidelog_wal_rewrite_read_bytes_total", Counter, "Bytes read by segment rewrites.", |r| r.storage.rewrite_read_bytes as f64),
    ("tidelog_wal_rewrite_written_bytes_total", Counter, "Bytes written by segment rewrites.", |r| r.storage.rewrite_written_bytes as f64),
    ("tidelog_wal_failures_total", Counter, "Failed writes and fsyncs, after which the WAL was reopened.", |r| r.metrics.wal_failures as f64),
    ("tidelog_disk_free_bytes", Gauge, "Free bytes of the file system, which all shards share.", |r| r.metrics.free_bytes as f64),
    ("tidelog_disk_stalls_total", Counter, "Writes that took longer than two election timeouts.", |r| r.metrics.stalls as f64),
    ("tidelog_peer_sent_bytes_total", Counter, "Bytes sent to other nodes.", |r| r.traffic.peer_sent_bytes as f64),
    ("tidelog_peer_received_bytes_total", Counter, "Bytes received from other nodes.", |r| r.traffic.peer_received_bytes as f64),
    ("tidelog_denials_total", Counter, "Connections and requests rejected because of a missing certificate or permission, or a quota.", |r| r.traffic.denials as f64),
    ("tidelog_elections_won_total", Counter, "Elections won, including leadership transfers.", |r| r.metrics.elections_won as f64),
    ("tidelog_leadership_changes_total", Counter, "Changes of a partition's leader or of the replica's role.", |r| r.metrics.leadership_changes as f64),
    ("tidelog_pauses_total", Counter, "Ticks (iterations of the event loop) that began at least half an election timeout late.", |r| r.metrics.pauses as f64),
    ("tidelog_replicas", Gauge, "Replicas on this shard, including that of the consistent core (the metadata Raft group).", |r| r.replicas.all as f64),
    ("tidelog_partitions_led", Gauge, "Partitions that this shard leads.", |r| r.replicas.leaders as f64),
    ("tidelog_replicas_leaderless", Gauge, "Replicas that have had no leader for ten election timeouts.", |r| r.replicas.leaderless as f64),
    ("tidelog_partitions_under_replicated", Gauge, "Partitions led by this shard that have fewer in-sync voters than their replication factor.", |r| r.replicas.under_replicated as f64),
    ("tidelog_corruption_found_total", Counter, "Times that recovery, a read or scrubbing found corruption on disk.", |r| r.corruption_found as f64),
    ("tidelog_corrupt_entries", Gauge, "Corrupt entries that are waiting for repair.", |r| r.replicas.corrupt_entries as f64),
    ("tidelog_repaired_entries_total", Counter, "Entries that scrubbing queued for repair or rewrote.", |r| r.metrics.repaired as f64),
    ("tidelog_cursor_retained_bytes", Gauge, "The most bytes that a single cursor retains in a partition that this shard leads.", |r| r.replicas.cursor_bytes as f64),
    ("tidelog_snapshots_total", Counter, "Snapshots of state machines that were taken, including the flushes of states on disk.", |r| r.snapshots as f64),
    ("tidelog_snapshot_bytes_total", Counter, "Bytes of the snapshots that were taken.", |r| r.snapshot_bytes as f64),
    ("tidelog_snapshot_failures_total", Counter, "Snapshots that have failed.", |r| r.failed_snapshots as f64),
    ("tidelog_apply_lag_entries", Gauge, "The most committed entries that a single state machine has yet to apply.", |r| r.replicas.unapplied_entries as f64),
    ("tidelog_clock_skew_seconds", Gauge, "How far this host's clock is ahead of most peers; negative if it is behind.", |r| r.clock_skew_ms as f64 / 1e3),
];

#[rustfmt::skip]
const PEER_METRICS: [MetricRow<PeerReport>; 4] = [
    ("tidelog_peer_up", Gauge, "1 if the peer responds to heartbeats.", |p| p.round_trip_us.is_some().into()),
    ("tidelog_peer_round_trip_seconds", Gauge, "Round-trip time of the last heartbeat.", |p| p.round_trip_us.map_or(f64::NAN, |us| us as f64 / 1e6)),
    ("tidelog_peer_lag_entries", Gauge, "Committed entries that the peer has not acknowledged, in partitions that this shard leads.", |p| p.lag_entries as f64),
    ("tidelog_peer_lag_bytes", Gauge, "Bytes of the committed entries that the peer has not acknowledged.", |p| p.lag_bytes as f64),
];

/// The unit in which a queue is limited. A metric must have a single unit, so each unit has its own metrics.
#[derive(Clone, Copy, PartialEq, Eq)]
enum QueueUnit {
    Bytes,
    Items,
}

impl QueueUnit {
    /// The name of a queue ends with its unit, as in `client_bytes` and `inbox_requests`.
    fn of(queue: &QueueStatus) -> QueueUnit {
        if queue.name.ends_with("_bytes") { QueueUnit::Bytes } else { QueueUnit::Items }
    }
}

/// A gauge's name and help text, the unit of the queues that it covers, and the function that extracts its value.
type QueueRow = (&'static str, &'static str, QueueUnit, fn(&QueueStatus) -> u64);

#[rustfmt::skip]
const QUEUE_METRICS: [QueueRow; 4] = [
    ("tidelog_queue_used_bytes", "Usage of a queue that is limited in bytes.", QueueUnit::Bytes, |q| q.used),
    ("tidelog_queue_limit_bytes", "Capacity of a queue that is limited in bytes.", QueueUnit::Bytes, |q| q.limit),
    ("tidelog_queue_used_items", "Usage of a queue that is limited in items, such as requests or connections.", QueueUnit::Items, |q| q.used),
    ("tidelog_queue_limit_items", "Capacity of a queue that is limited in items.", QueueUnit::Items, |q| q.limit),
];

/// A histogram's name, its scale (recorded units per exported unit, such as microseconds per second), its help text,
/// and the function that extracts it.
type HistogramRow = (&'static str, f64, &'static str, fn(&ShardReport) -> &Histogram);

#[rustfmt::skip]
const HISTOGRAMS: [HistogramRow; 5] = [
    ("tidelog_commit_duration_seconds", 1e6, "Commit latency, from the proposal of the oldest newly committed entry.", |r| &r.commit_us),
    ("tidelog_wal_write_duration_seconds", 1e6, "Latency of durable WAL writes, including the fsync.", |r| &r.write_us),
    ("tidelog_apply_duration_seconds", 1e6, "Time to apply a batch of entries to a state machine.", |r| &r.apply_us),
    ("tidelog_tick_duration_seconds", 1e6, "Duration of ticks (iterations of the event loop), excluding idle time.", |r| &r.tick_us),
    ("tidelog_wal_batch_size_bytes", 1.0, "Sizes of the WAL's batches.", |r| &r.batch_bytes),
];

type Labels = Vec<(&'static str, String)>;

/// Encodes `metrics` as an HTTP response, adding the labels `cluster` and `node` to every series.
pub(crate) fn render(config: &Config, metrics: impl Collector) -> Response {
    let labels = [("cluster", config.cluster.name.clone()), ("node", config.node.id.to_string())];
    let labels = labels.into_iter().map(|(name, value)| (name.into(), value.into()));
    let mut registry = Registry::with_labels(labels);
    registry.register_collector(Box::new(metrics));
    let mut body = String::new();
    text::encode(&mut body, &registry).expect("writing to a String cannot fail");
    Response { code: 200, content_type: "text/plain; version=0.0.4; charset=utf-8", body }
}

/// Encodes one metric family (all series with the same name): its descriptor, and then each of its series.
fn family(
    out: &mut DescriptorEncoder<'_>,
    (name, kind, help): (&str, MetricType, &str),
    series: impl IntoIterator<Item = (Labels, f64)>,
) -> Result {
    let mut family = out.encode_descriptor(name, help, None, kind)?;
    series.into_iter().try_for_each(|(labels, value)| match labels[..] {
        [] => family.encode_gauge(&value),
        _ => family.encode_family(&labels)?.encode_gauge(&value),
    })
}

/// Encodes a family of histograms, whose values are divided by `scale`.
fn histogram_family<'a>(
    out: &mut DescriptorEncoder<'_>,
    (name, scale, help): (&str, f64, &str),
    series: impl IntoIterator<Item = (Labels, &'a Histogram)>,
) -> Result {
    let mut family = out.encode_descriptor(name, help, None, MetricType::Histogram)?;
    series.into_iter().try_for_each(|(labels, histogram)| {
        let sum = histogram.sum() as f64 / scale;
        let buckets = power_of_two_buckets(histogram, scale);
        family.encode_family(&labels)?.encode_histogram::<NoLabelSet>(sum, histogram.count(), &buckets, None)
    })
}

/// The metrics of a node. The number of series does not grow with the number of partitions.
#[derive(Debug)]
pub(crate) struct NodeMetrics {
    pub(crate) reports: Vec<Arc<ShardReport>>,
    pub(crate) is_live: bool,
    pub(crate) is_ready: bool,
    pub(crate) process: crate::process::ProcessUsage,
}

impl NodeMetrics {
    /// Collects a series from every shard, labelled with `shard` and with one additional label.
    fn series_by<'a, L: ToString, I: Iterator<Item = (L, f64)>>(
        &'a self,
        label: &'static str,
        values: impl Fn(&'a ShardReport) -> I,
    ) -> impl Iterator<Item = (Labels, f64)> {
        self.reports.iter().flat_map(move |report| {
            values(report).map(move |(label_value, value)| {
                (vec![shard_label(report), (label, label_value.to_string())], value)
            })
        })
    }

    /// Encodes the metrics that have the label `via`.
    fn encode_requests(&self, out: &mut DescriptorEncoder<'_>) -> Result {
        let ways = self.reports.iter().flat_map(|report| {
            let labels = |way: &RequestReport| vec![shard_label(report), ("via", way.via.to_string())];
            report.traffic.requests.iter().map(move |way| (labels(way), way))
        });
        let requests = ways.clone().flat_map(|(labels, way)| split_by(labels, "kind", &way.requests));
        family(
            out,
            ("tidelog_requests_total", Counter, "Client requests, by way of arrival and by kind."),
            requests,
        )?;
        let errors = ways.clone().flat_map(|(labels, way)| split_by(labels, "kind", &way.errors));
        family(
            out,
            (
                "tidelog_request_errors_total",
                Counter,
                "Errors of client requests, by way of arrival and by kind.",
            ),
            errors,
        )?;
        let help = "Latency of acknowledged appends, from arrival to response.";
        let latencies = ways.map(|(labels, way)| (labels, &way.append_us));
        histogram_family(out, ("tidelog_append_duration_seconds", 1e6, help), latencies)
    }
}

/// Returns a series for each of `counts`, which has its key as the value of `label`, in addition to `labels`.
fn split_by(
    labels: Labels,
    label: &'static str,
    counts: &BTreeMap<impl ToString, u64>,
) -> impl Iterator<Item = (Labels, f64)> {
    counts
        .iter()
        .map(move |(key, count)| ([&labels[..], &[(label, key.to_string())]].concat(), *count as f64))
}

fn shard_label(report: &ShardReport) -> (&'static str, String) {
    ("shard", report.shard.to_string())
}

impl Collector for NodeMetrics {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> Result {
        let out = &mut out;
        let version = vec![("version", env!("CARGO_PKG_VERSION").into())];
        family(out, ("tidelog_build_info", Gauge, "The version of Tidelog, as a label."), [(version, 1.0)])?;
        family(out, ("tidelog_live", Gauge, "1 if /livez passes."), [(Labels::new(), self.is_live.into())])?;
        family(
            out,
            ("tidelog_ready", Gauge, "1 if /readyz passes."),
            [(Labels::new(), self.is_ready.into())],
        )?;
        let expiry = self.reports.iter().find_map(|report| report.traffic.certificate_expiry_ms);
        let descriptor = (
            "tidelog_certificate_expiry_timestamp_seconds",
            Gauge,
            "The time at which the node's certificate expires.",
        );
        family(out, descriptor, expiry.map(|ms| (Labels::new(), ms as f64 / 1e3)))?;
        let age = self.reports.iter().find_map(|report| report.backup_age_ms);
        let descriptor =
            ("tidelog_backup_age_seconds", Gauge, "Time since the cluster's last complete backup began.");
        family(out, descriptor, age.map(|ms| (Labels::new(), ms as f64 / 1e3)))?;
        let process = &self.process;
        for (name, kind, help, value) in [
            ("process_cpu_seconds_total", Counter, "CPU time of the process.", process.cpu_seconds),
            (
                "process_resident_memory_bytes",
                Gauge,
                "Resident memory of the process.",
                process.resident_bytes,
            ),
            ("process_open_fds", Gauge, "Open file descriptors.", process.descriptors),
            ("process_max_fds", Gauge, "The limit on file descriptors.", process.descriptors_max),
            (
                "tidelog_disk_size_bytes",
                Gauge,
                "Size of the data directory's file system.",
                process.disk_bytes,
            ),
        ] {
            family(out, (name, kind, help), value.map(|value| (Labels::new(), value)))?;
        }
        for (name, kind, help, value) in SHARD_METRICS {
            family(out, (name, kind, help), self.reports.iter().map(|r| (vec![shard_label(r)], value(r))))?;
        }
        for (name, kind, help, value) in PEER_METRICS {
            family(
                out,
                (name, kind, help),
                self.series_by("peer", |r| r.peers.iter().map(|peer| (peer.node, value(peer)))),
            )?;
        }
        self.encode_requests(out)?;
        let throttles = self
            .series_by("limit", |r| r.traffic.throttles.iter().map(|(limit, count)| (limit, *count as f64)));
        family(
            out,
            ("tidelog_throttles_total", Counter, "Times that a client was throttled, by limit."),
            throttles,
        )?;
        for (name, help, unit, value) in QUEUE_METRICS {
            let series = self.series_by("queue", |r| {
                let queues = r.queues.iter().filter(|queue| QueueUnit::of(queue) == unit);
                queues.map(|queue| (&queue.name, value(queue) as f64))
            });
            family(out, (name, Gauge, help), series)?;
        }
        let alarms = self.series_by("kind", |r| {
            AlarmKind::NAMES
                .iter()
                .map(|(kind, name)| (name, r.alarms.iter().any(|alarm| alarm.kind == *kind).into()))
        });
        family(out, ("tidelog_alarm_active", Gauge, "1 while this alarm is active on the shard."), alarms)?;
        for (name, scale, help, histogram_of) in HISTOGRAMS {
            let series = self.reports.iter().map(|r| (vec![shard_label(r)], histogram_of(r)));
            histogram_family(out, (name, scale, help), series)?;
        }
        archive::encode(out, &self.reports)?;
        kafka::encode_gateway(out, &self.reports)
    }
}

/// Merges the buckets into one per power of two, which halves the number of series.
fn power_of_two_buckets(histogram: &Histogram, scale: f64) -> Vec<(f64, u64)> {
    let mut merged_count = 0;
    let merge = |(upper_bound, count): (u64, u64)| {
        merged_count += count;
        let upper_bound = if upper_bound == u64::MAX {
            f64::INFINITY
        } else {
            upper_bound.is_power_of_two().then_some(upper_bound as f64 / scale)?
        };
        Some((upper_bound, std::mem::take(&mut merged_count)))
    };
    histogram.buckets().filter_map(merge).collect()
}

/// Throttle counts for the principals that each shard has throttled most often.
#[derive(Debug)]
pub(crate) struct ClientMetrics(pub(crate) Vec<Arc<ShardReport>>);

impl Collector for ClientMetrics {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> Result {
        let series = self.0.iter().flat_map(|report| {
            report.traffic.top_throttled.iter().map(|(principal, limit, count)| {
                (
                    vec![shard_label(report), ("principal", principal.clone()), ("limit", (*limit).into())],
                    *count as f64,
                )
            })
        });
        family(
            &mut out,
            (
                "tidelog_client_throttles_total",
                Counter,
                "Times that this client was throttled by this limit.",
            ),
            series,
        )
    }
}

/// Per-log metrics by log name, summed over this node's replicas of each log. The sums are in the order of
/// `LOG_METRICS`.
#[derive(Debug, Default)]
pub(crate) struct LogMetrics(BTreeMap<String, [u64; LOG_METRICS.len()]>);

/// The name and the help text of each per-log metric.
const LOG_METRICS: [(&str, &str); 4] = [
    ("tidelog_log_replicas", "Replicas of the log on this node."),
    ("tidelog_log_partitions_led", "Partitions of the log that this node leads."),
    ("tidelog_log_size_bytes", "Bytes in the log's replicas on this node."),
    ("tidelog_log_end_offsets", "Sum of the end offsets of the log's replicas on this node."),
];

impl LogMetrics {
    pub(crate) fn of(status: &NodeStatus) -> LogMetrics {
        let mut logs = LogMetrics::default();
        for replica in status.partitions.iter().filter(|replica| !replica.log.is_empty()) {
            let values =
                [1, u64::from(replica.role == ReplicaRole::Leader), replica.bytes, replica.end.get()];
            let sums = logs.0.entry(replica.log.clone()).or_default();
            sums.iter_mut().zip(values).for_each(|(sum, value)| *sum = sum.saturating_add(value));
        }
        logs
    }
}

impl Collector for LogMetrics {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> Result {
        LOG_METRICS.into_iter().enumerate().try_for_each(|(i, (name, help))| {
            let series = self.0.iter().map(|(log, sums)| (vec![("log", log.clone())], sums[i] as f64));
            family(&mut out, (name, Gauge, help), series)
        })
    }
}

#[cfg(test)]
mod exposition;
#[cfg(test)]
mod reference;
#[cfg(test)]
mod tests;
