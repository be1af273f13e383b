//! Exports the report of the node's Kafka gateway. A node without a gateway has none of these series.

use super::{Labels, MetricRow, family, histogram_family, split_by};
use prometheus_client::collector::Collector;
use prometheus_client::encoding::DescriptorEncoder;
use prometheus_client::metrics::MetricType::{Counter, Gauge};
use std::fmt::Result;
use std::sync::Arc;
use tidelog_node::status::{GroupReport, KafkaReport, ShardReport};

#[rustfmt::skip]
const GATEWAY_METRICS: [MetricRow<KafkaReport>; 13] = [
    ("tidelog_kafka_connections", Gauge, "Open connections of Kafka clients, excluding those that are still authenticating.", |k| k.connections as f64),
    ("tidelog_kafka_connections_limit", Gauge, "The setting kafka.connections.", |k| k.connections_max as f64),
    ("tidelog_kafka_received_bytes_total", Counter, "Bytes received from Kafka clients.", |k| k.received_bytes as f64),
    ("tidelog_kafka_sent_bytes_total", Counter, "Bytes sent to Kafka clients.", |k| k.sent_bytes as f64),
    ("tidelog_kafka_memory_used_bytes", Gauge, "Memory of the requests, responses and subscriptions of Kafka clients.", |k| k.memory_bytes as f64),
    ("tidelog_kafka_memory_limit_bytes", Gauge, "The setting kafka.memory.", |k| k.memory_bytes_max as f64),
    ("tidelog_kafka_groups", Gauge, "Consumer groups that this node coordinates, including those without members.", |k| k.groups.count as f64),
    ("tidelog_kafka_rebalances_total", Counter, "Rebalances of consumer groups that this node has coordinated.", |k| k.groups.rebalances as f64),
    ("tidelog_kafka_lag_records", Gauge, "Total lag of the consumer groups that this node coordinates.", |k| k.groups.lag_records as f64),
    ("tidelog_kafka_compaction_dirty_bytes", Gauge, "Bytes that are not yet compacted, in the compacted partitions that this node leads.", |k| k.compaction.dirty_bytes as f64),
    ("tidelog_kafka_compaction_due_partitions", Gauge, "Partitions whose compaction is running or is waiting for its turn.", |k| k.compaction.due_partitions as f64),
    ("tidelog_kafka_compaction_cycles_total", Counter, "Successful compaction cycles.", |k| k.compaction.cycles as f64),
    ("tidelog_kafka_compaction_failures_total", Counter, "Failed attempts to compact a partition.", |k| k.compaction.failures as f64),
];

#[rustfmt::skip]
const GROUP_METRICS: [MetricRow<GroupReport>; 2] = [
    ("tidelog_kafka_group_stalled_seconds", Gauge, "The longest time for which the group has committed nothing new in a partition with a lag, since a member had that partition.", |g| g.stalled_ms as f64 / 1e3),
    ("tidelog_kafka_group_rebalances_total", Counter, "Rebalances of the group since this node became its coordinator.", |g| g.rebalances as f64),
];

fn gateway_report(reports: &[Arc<ShardReport>]) -> Option<&KafkaReport> {
    reports.iter().find_map(|report| report.kafka.as_ref())
}

/// Encodes the gateway's part of `/metrics`, which names neither groups nor topics.
pub(super) fn encode_gateway(out: &mut DescriptorEncoder<'_>, reports: &[Arc<ShardReport>]) -> Result {
    let Some(gateway) = gateway_report(reports) else { return Ok(()) };
    let apis = gateway.apis.iter().map(|(name, api)| (vec![("api", name.clone())], api));
    let requests = apis.clone().map(|(labels, api)| (labels, api.duration_us.count() as f64));
    family(out, ("tidelog_kafka_requests_total", Counter, "Completed Kafka requests, by API."), requests)?;
    let errors = apis.clone().flat_map(|(labels, api)| split_by(labels, "error", &api.errors));
    let help = "Kafka responses that had this error code, in any of their partitions.";
    family(out, ("tidelog_kafka_request_errors_total", Counter, help), errors)?;
    let help = "Latency of Kafka requests, from arrival until the response is ready, including long polls.";
    let latencies = apis.map(|(labels, api)| (labels, &api.duration_us));
    histogram_family(out, ("tidelog_kafka_request_duration_seconds", 1e6, help), latencies)?;
    GATEWAY_METRICS.into_iter().try_for_each(|(name, kind, help, value)| {
        family(out, (name, kind, help), [(Labels::new(), value(gateway))])
    })
}

/// The metrics of the consumer groups that the node coordinates.
#[derive(Debug)]
pub(crate) struct GroupMetrics(pub(crate) Vec<Arc<ShardReport>>);

impl Collector for GroupMetrics {
    fn encode(&self, mut out: DescriptorEncoder<'_>) -> Result {
        let Some(KafkaReport { groups, .. }) = gateway_report(&self.0) else { return Ok(()) };
        let lags = groups.topic_lags.iter().map(|lag| {
            (vec![("group", lag.group.clone()), ("topic", lag.topic.clone())], lag.lag_records as f64)
        });
        let help = "Records of the topic after the group's committed offsets. In an assigned partition \
                    without a commit, all records count.";
        family(&mut out, ("tidelog_kafka_group_lag_records", Gauge, help), lags)?;
        GROUP_METRICS.into_iter().try_for_each(|(name, kind, help, value)| {
            let series =
                groups.most_lagging.iter().map(|group| (vec![("group", group.group.clone())], value(group)));
            family(&mut out, (name, kind, help), series)
        })
    }
}
