//! The rows of `tidelog top` about clients: their requests by way of arrival, and the Kafka gateways with their APIs
//! and consumer groups.

use crate::node_survey::NodeReport;
use serde::Serialize;
use std::cmp::Reverse;
use std::collections::BTreeMap;
use tidelog::status::{ApiReport, GroupReport, Histogram, KafkaReport, RequestReport, ShardReport};
use tidelog_types::NodeId;

/// The maximum number of groups in a sample.
const GROUPS_MAX: usize = 20;

#[derive(Default, Serialize)]
pub(super) struct ClientRows {
    /// The requests of all nodes, for each way by which a client has appended or read.
    pub(super) requests: BTreeMap<String, RequestRow>,
    pub(super) kafka_brokers: Vec<BrokerRow>,
    /// The requests of all brokers, for each API that was used since the previous sample.
    pub(super) kafka_apis: BTreeMap<String, ApiRow>,
    /// The groups, with the highest lag first.
    pub(super) kafka_groups: Vec<GroupReport>,
}

#[derive(Default, Serialize)]
pub(super) struct RequestRow {
    pub(super) appends_per_s: f64,
    pub(super) reads_per_s: f64,
    pub(super) errors_per_s: f64,
    /// The latencies of the appends.
    #[serde(flatten)]
    pub(super) latencies: Latencies,
}

#[derive(Serialize)]
pub(super) struct BrokerRow {
    pub(super) node: NodeId,
    pub(super) connections: u64,
    pub(super) received_bytes_per_s: f64,
    pub(super) sent_bytes_per_s: f64,
    pub(super) memory_bytes: u64,
    pub(super) dirty_bytes: u64,
}

#[derive(Default, Serialize)]
pub(super) struct ApiRow {
    pub(super) requests_per_s: f64,
    /// The rate of each error code that has occurred.
    pub(super) errors_per_s: BTreeMap<String, f64>,
    #[serde(flatten)]
    pub(super) latencies: Latencies,
}

#[derive(Default, Serialize)]
pub(super) struct Latencies {
    #[serde(skip)]
    histogram: Histogram,
    pub(super) p50_us: Option<u64>,
    pub(super) p99_us: Option<u64>,
}

impl Latencies {
    fn add(&mut self, more: &Histogram) {
        let histogram = self.histogram.merged(more);
        *self = Latencies { histogram, p50_us: histogram.quantile(0.5), p99_us: histogram.quantile(0.99) };
    }
}

/// The time between two reports of the same counters.
#[derive(Clone, Copy)]
struct Interval {
    ms: u64,
}

impl Interval {
    /// Returns `None` if the counters have been reset by a restart, or if there is no new report.
    fn between(earlier_uptime_ms: u64, uptime_ms: u64) -> Option<Interval> {
        (earlier_uptime_ms < uptime_ms).then(|| Interval { ms: uptime_ms - earlier_uptime_ms })
    }

    fn rate(self, earlier_count: u64, count: u64) -> f64 {
        count.saturating_sub(earlier_count) as f64 * 1e3 / self.ms as f64
    }
}

impl ClientRows {
    pub(super) fn between(previous: &[NodeReport], current: &[NodeReport]) -> ClientRows {
        let mut rows = ClientRows::default();
        for NodeReport { status, .. } in current {
            let earlier_node = previous.iter().find(|earlier| earlier.status.node == status.node);
            for shard in &status.reports {
                let earlier = earlier_node
                    .and_then(|node| node.status.reports.iter().find(|it| it.shard == shard.shard));
                if let Some(earlier) = earlier {
                    rows.add_shard(earlier, shard);
                }
                if let Some(gateway) = &shard.kafka {
                    rows.add_gateway(
                        status.node,
                        earlier.and_then(|it| it.kafka.as_ref()).unwrap_or(gateway),
                        gateway,
                    );
                }
            }
        }
        rows.kafka_groups.sort_by_key(|group| Reverse(group.lag_records));
        rows.kafka_groups.truncate(GROUPS_MAX);
        rows
    }

    fn add_shard(&mut self, earlier: &ShardReport, current: &ShardReport) {
        let Some(interval) = Interval::between(earlier.uptime_ms, current.uptime_ms) else { return };
        let count = |way: &RequestReport, kind: &str| way.requests.get(kind).copied().unwrap_or(0);
        let errors = |way: &RequestReport| way.errors.values().sum();
        for way in current.traffic.requests.iter().filter(|way| count(way, "append") + count(way, "read") > 0)
        {
            let Some(before) = earlier.traffic.requests.iter().find(|it| it.via == way.via) else { continue };
            let row = self.requests.entry(way.via.to_string()).or_default();
            let new_latencies = way.append_us.since(&before.append_us);
            row.appends_per_s += interval.rate(0, new_latencies.count());
            row.reads_per_s += interval.rate(count(before, "read"), count(way, "read"));
            row.errors_per_s += interval.rate(errors(before), errors(way));
            row.latencies.add(&new_latencies);
        }
    }

    fn add_gateway(&mut self, node: NodeId, earlier: &KafkaReport, current: &KafkaReport) {
        let interval = Interval::between(earlier.uptime_ms, current.uptime_ms);
        let rate =
            |earlier_count, count| interval.map_or(0.0, |interval| interval.rate(earlier_count, count));
        self.kafka_brokers.push(BrokerRow {
            node,
            connections: current.connections,
            received_bytes_per_s: rate(earlier.received_bytes, current.received_bytes),
            sent_bytes_per_s: rate(earlier.sent_bytes, current.sent_bytes),
            memory_bytes: current.memory_bytes,
            dirty_bytes: current.compaction.dirty_bytes,
        });
        self.kafka_groups.extend_from_slice(&current.groups.most_lagging);
        let unused = ApiReport::default();
        for (name, api) in &current.apis {
            let before = earlier.apis.get(name).unwrap_or(&unused);
            let new_latencies = api.duration_us.since(&before.duration_us);
            if interval.is_none() || new_latencies.count() == 0 {
                continue;
            }
            let row = self.kafka_apis.entry(name.clone()).or_default();
            row.requests_per_s += rate(0, new_latencies.count());
            row.latencies.add(&new_latencies);
            for (code, count) in &api.errors {
                let earlier_count = before.errors.get(code).copied().unwrap_or(0);
                if *count > earlier_count {
                    *row.errors_per_s.entry(code.clone()).or_default() += rate(earlier_count, *count);
                }
            }
        }
    }
}
