//! Generates `docs/reference/metrics.md` from what the endpoints serve, and checks that the page is up to date.

use super::exposition::{self, Family};
use std::fmt::Write;

const INTRODUCTION: &str = "\
# Metrics

<!-- Generated from net/admin/src/metrics by `cargo xtask pages`. Do not edit. -->

A node serves these Prometheus metrics on its admin port (`admin.listen`). [Monitoring](../operations/monitoring.md)
explains how to scrape them, which ones to watch, and the alerts that come with Tidelog. The names follow
Prometheus's conventions, and [Stability](stability.md) says when they may change.

Every series has the labels `cluster` and `node`, in addition to those in the tables.
";

/// Returns a Markdown table of the metrics of one endpoint.
fn table(families: Vec<Family>) -> String {
    let mut table = String::from("| Metric | Type | Labels | Description |\n|---|---|---|---|\n");
    for Family { name, kind, labels, help } in families {
        let labels = labels.iter().filter(|label| !["cluster", "node"].contains(&label.as_str()));
        let labels = Vec::from_iter(labels.map(|label| format!("`{label}`"))).join(", ");
        writeln!(table, "| `{name}` | {kind} | {labels} | {help} |").unwrap();
    }
    table
}

fn reference() -> String {
    let [node, logs, groups, clients] = exposition::endpoints().map(table);
    format!(
        "{INTRODUCTION}\n\
         ## `/metrics`\n\nThe number of these series does not grow with the number of logs or partitions. Only a\n\
         node with a Kafka gateway has the Kafka metrics, and an API or an error code appears once it has \
         occurred.\n\n{node}\n\
         ## `/metrics/logs`\n\nThis endpoint has a series for each log with a replica on the node.\n\n{logs}\n\
         ## `/metrics/groups`\n\nThis endpoint covers the Kafka consumer groups that the node coordinates: \
         the 2,000 highest lags of a\n\
         group in a topic, and the 1,000 groups with the highest lag.\n\n{groups}\n\
         ## `/metrics/clients`\n\nThis endpoint covers the clients that each shard has throttled most often.\n\n{clients}"
    )
}

#[test]
fn metrics_page_is_up_to_date() {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/reference/metrics.md");
    if std::env::var_os("TIDELOG_WRITE_PAGES").is_some() {
        std::fs::write(path, reference()).unwrap();
    }
    assert!(
        std::fs::read_to_string(path).unwrap() == reference(),
        "{path} is stale: run `cargo xtask pages`"
    );
}
