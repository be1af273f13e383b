//! Renders the endpoints with a series of every metric, and parses the result for the tests.

use super::{ClientMetrics, GroupMetrics, LogMetrics, NodeMetrics, render};
use crate::process::ProcessUsage;
use prometheus_client::collector::Collector;
use std::sync::Arc;
use tidelog_node::config::Config;
use tidelog_node::status::{
    ApiReport, GroupReport, KafkaReport, PeerReport, QueueStatus, RequestReport, ShardReport, TopicLag,
};
use tidelog_types::filled;

/// A metric, as a scrape declares it.
pub(super) struct Family {
    pub(super) name: String,
    /// `counter`, `gauge` or `histogram`.
    pub(super) kind: String,
    /// The names of its labels, without the `le` of a histogram's buckets.
    pub(super) labels: Vec<String>,
    pub(super) help: String,
}

impl Family {
    /// Parses the text that follows `# HELP `.
    fn parse(text: &str) -> Family {
        let mut lines = text.lines();
        let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a help text");
        let kind = lines.next().and_then(|line| line.rsplit(' ').next()).expect("a type");
        // The first series looks like `name{cluster="a",node="1",shard="0"} 0`.
        let labels = lines.next().and_then(|series| series.split(['{', '}']).nth(1));
        let labels = labels.unwrap_or_else(|| panic!("{name} has no series"));
        let labels = labels.split(',').filter_map(|label| Some(label.split_once('=')?.0.to_owned()));
        Family { name: name.into(), kind: kind.into(), labels: labels.collect(), help: help.into() }
    }
}

/// Returns the metrics of `/metrics`, `/metrics/logs`, `/metrics/groups` and `/metrics/clients`.
pub(super) fn endpoints() -> [Vec<Family>; 4] {
    let process = ProcessUsage {
        cpu_seconds: Some(1.0),
        resident_bytes: Some(1.0),
        descriptors: Some(1.0),
        descriptors_max: Some(1.0),
        disk_bytes: Some(1.0),
    };
    [
        scrape(NodeMetrics { reports: vec![complete_report()], is_live: true, is_ready: true, process }),
        scrape(LogMetrics([("orders".into(), Default::default())].into())),
        scrape(GroupMetrics(vec![complete_report()])),
        scrape(ClientMetrics(vec![complete_report()])),
    ]
}

fn scrape(collector: impl Collector) -> Vec<Family> {
    let body = render(&Config::single(""), collector).body;
    body.split("# HELP ").skip(1).map(Family::parse).collect()
}

/// Returns a report that has one series of every metric.
fn complete_report() -> Arc<ShardReport> {
    let queue = |name: &str| filled!(QueueStatus { name: name.into() });
    let mut report = ShardReport::default();
    report.backup_age_ms = Some(0);
    report.peers = vec![PeerReport::default()];
    report.queues = vec![queue("client_bytes"), queue("inbox_requests")];
    report.traffic.certificate_expiry_ms = Some(0);
    let counts = |kind: &'static str| [(kind.into(), 1)].into();
    report.traffic.requests =
        vec![filled!(RequestReport { requests: counts("append"), errors: counts("busy") })];
    report.traffic.throttles = vec![("rate", 1)];
    report.traffic.top_throttled = vec![("shop".into(), "rate", 1)];
    let mut kafka = KafkaReport::default();
    kafka.apis.insert("Produce".into(), filled!(ApiReport { errors: [("NOT_LEADER".into(), 1)].into() }));
    kafka.groups.most_lagging = [GroupReport::default()].into();
    kafka.groups.topic_lags = [TopicLag::default()].into();
    report.kafka = Some(kafka);
    report.archive = Some(Default::default());
    Arc::new(report)
}
