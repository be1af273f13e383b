//! Tests of the admin port (a node's HTTP port for metrics and health checks), `health`, `top` and `debug
//! bundle`, on real nodes.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{TIDELOG_BIN, tidelog};
use crate::node::{self, ProcessExt};
use serde_json::Value;
use std::collections::BTreeSet;
use std::io::{Read, Write};
use std::process::Command;

/// Enables the admin port, and raises the alarm `cursor_behind` once a cursor retains 1 KiB.
const ADMIN_CONFIG: &str = "[admin]\nlisten = \"127.0.0.1:0\"\ncursor_bytes = \"1KiB\"\n";

/// Requests `path` from the admin port that the node announced in its ready line, and returns the entire response.
fn http_get(ready_line: &Value, path: &str) -> String {
    let mut stream =
        std::net::TcpStream::connect(ready_line["admin"].as_str().expect("an admin port")).unwrap();
    stream.write_all(format!("GET {path} HTTP/1.1\r\n\r\n").as_bytes()).unwrap();
    std::io::read_to_string(stream).unwrap()
}

#[test]
fn admin_port_and_monitoring_commands_report_node_state() {
    let mut cluster =
        Cluster::prepare(&ClusterSpec { nodes: 1, extra_config: ADMIN_CONFIG, ..ClusterSpec::default() });
    let ready_line = cluster.start_node(1);
    let wait_for_metric = |name: &str, value: &str| {
        let has_metric =
            |page: &String| page.lines().any(|line| line.starts_with(name) && line.ends_with(value));
        wait_for(name, || Some(http_get(&ready_line, "/metrics")).filter(has_metric))
    };
    cluster.append_acked(&format!("{}\n", "r".repeat(100)).repeat(50), &[]);
    let baseline_metrics = wait_for_metric("tidelog_append_duration_seconds_count", " 50");
    assert!(
        baseline_metrics.contains("# TYPE tidelog_requests_total counter\ntidelog_requests_total{"),
        "{baseline_metrics}"
    );
    cluster.run_ok(&["log", "create", "many", "--partitions", "100"]);
    cluster.run_ok(&["cursor", "set", "reader", "--offset", "0"]);
    // More partitions must not add time series. The node now leads 102: the 100 new ones, that of the log `default`,
    // and the consistent core.
    assert_eq!(
        wait_for_metric("tidelog_partitions_led", " 102.0").lines().count(),
        baseline_metrics.lines().count()
    );
    assert!(http_get(&ready_line, "/metrics/logs").contains("log=\"many\"} 100.0"));
    assert!(http_get(&ready_line, "/livez").starts_with("HTTP/1.1 200"));
    let host = serde_json::json!(tidelog_runner::host::Host::detect(Some(&cluster.paths(1).data)));
    let page = http_get(&ready_line, "/debug/host");
    assert!(
        page.ends_with(&format!("\r\n\r\n{host:#}\n")),
        "expected the host description of benchmark reports, {host:#}, but got: {page}"
    );

    wait_for_metric("tidelog_alarm_active", "\"cursor_behind\"} 1.0");
    let health = cluster.command(&["health", "--wait", "60s"]);
    assert!(health.code == 0 && health.stdout.contains("on node 1, cursor reader prevents"), "{health:?}");
    assert_eq!(cluster.run_ok(&["node", "list"])[0]["leaderships"], 102);
    assert_eq!(cluster.run_ok(&["top", "--count", "1"])[0]["logs"].as_array().map(Vec::len), Some(2));

    let bundle_path = cluster.paths(1).config.with_file_name("bundle.tar.gz");
    cluster.run_ok(&[
        "debug",
        "bundle",
        "--out",
        bundle_path.to_str().unwrap(),
        "--admin",
        ready_line["admin"].as_str().unwrap(),
    ]);
    let mut bundle = String::new();
    flate2::read::GzDecoder::new(std::fs::File::open(bundle_path).unwrap())
        .read_to_string(&mut bundle)
        .unwrap();
    for part in ["node-1/status.json", "tidelog_live", "segment_size", "\"kernel\""] {
        assert!(bundle.contains(part), "the bundle is missing {part}");
    }
    assert_eq!(bundle.matches("alarm=\"cursor_behind\"").count(), 1, "the alarm must be logged once");
    assert!(!bundle.contains(&"r".repeat(100)), "the bundle must contain no record");
    cluster.stop();
}

/// Returns the words in backticks of the text in `page` between `start` and the next blank line. Of a table, it returns
/// only those in the first column.
fn documented_values<'a>(page: &'a str, start: &str) -> BTreeSet<&'a str> {
    let paragraph = page.split_once(start).and_then(|(_, rest)| rest.split("\n\n").next()).expect(start);
    let cells = paragraph.lines().map(|line| line.split('|').nth(1).unwrap_or(line));
    cells.flat_map(|cell| cell.split('`').skip(1).step_by(2)).collect()
}

/// The transport supplies these values, so the tests of the crate `tidelog-admin` cannot see them.
#[test]
fn label_values_are_documented() {
    let mut cluster =
        Cluster::prepare(&ClusterSpec { nodes: 1, extra_config: ADMIN_CONFIG, ..ClusterSpec::default() });
    let ready_line = cluster.start_node(1);
    let is_complete = |page: &String| page.contains("queue=\"cache_bytes\"");
    let metrics = wait_for("a report", || Some(http_get(&ready_line, "/metrics")).filter(is_complete));
    cluster.stop();
    // The label that differs between the series of a shard comes last.
    let exported = |metric: &str| {
        let series = metrics.lines().filter(|line| line.starts_with(metric));
        BTreeSet::from_iter(series.filter_map(|line| line.rsplit('"').nth(1)))
    };

    let monitoring = include_str!("../../../../docs/operations/monitoring.md");
    assert_eq!(exported("tidelog_requests_total"), documented_values(monitoring, "whose kinds are"));
    assert_eq!(exported("tidelog_throttles_total"), documented_values(monitoring, "| `limit` | Resource |"));
    let ways = metrics.split("via=\"").skip(1).filter_map(|rest| rest.split('"').next());
    assert_eq!(BTreeSet::from_iter(ways), documented_values(monitoring, "| `via` | Requests |"));
    let errors = include_str!("../../../../docs/reference/errors.md");
    assert_eq!(exported("tidelog_request_errors_total"), documented_values(errors, "| `kind` | Variants |"));
    let limits = include_str!("../../../../docs/reference/limits.md");
    let queues = documented_values(limits, "| Name | Contents | Limit |");
    for metric in ["tidelog_queue_used_bytes", "tidelog_queue_used_items"] {
        let exported_queues = exported(metric);
        assert!(!exported_queues.is_empty() && exported_queues.is_subset(&queues), "{exported_queues:?}");
    }
}

/// The adoption of a moved data directory begins a recovery epoch in every partition.
#[test]
fn possible_loss_is_reported_until_operator_clears_it() {
    let mut cluster =
        Cluster::prepare(&ClusterSpec { nodes: 1, extra_config: ADMIN_CONFIG, ..ClusterSpec::default() });
    cluster.start_node(1);
    cluster.run_ok(&["log", "create", "orders", "--partitions", "1"]);
    cluster.append_acked("a\nb\n", &["orders"]);
    cluster.stop();
    let data_dir = cluster.paths(1).data.clone();
    let copy = data_dir.with_extension("copy");
    assert!(Command::new("cp").arg("-a").args([&data_dir, &copy]).status().unwrap().success());
    tidelog(&["node", "adopt", copy.to_str().unwrap()]).assert_success();
    cluster.set_data_dir(1, copy);
    let ready_line = cluster.start_node(1);
    let wait_for_alarm = |value: &str| {
        let has_value = |line: &str| line.contains("kind=\"possible_loss\"") && line.ends_with(value);
        wait_for("the metric", || http_get(&ready_line, "/metrics").lines().any(has_value).then_some(()));
    };
    let affected = || cluster.run_ok(&["recover", "clear-alarm", "--dry-run"]).len();
    wait_for("the alarm of both logs and the core", || (affected() == 3).then_some(()));
    wait_for_alarm(" 1.0");
    wait_for("readiness", || http_get(&ready_line, "/readyz").starts_with("HTTP/1.1 200").then_some(()));
    let health = cluster.command(&["health", "--wait", "0s"]);
    let text = "partition 0 of log orders may have given up records from offset 2 on";
    assert!(health.code == 1 && health.stdout.contains(text), "{health:?}");

    let unknown = cluster.command(&["recover", "clear-alarm", "99"]);
    assert!(unknown.code == 1 && unknown.stderr.contains("no reachable node has a replica"), "{unknown:?}");
    let lines = cluster.run_ok(&["recover", "clear-alarm", "orders/0"]);
    assert!(lines.len() == 1 && lines[0]["first_offset"] == 2 && lines[0]["cleared"] == true, "{lines:?}");
    assert_eq!(affected(), 2);
    assert_eq!([(); 2].map(|()| cluster.run_ok(&["recover", "clear-alarm"]).len()), [2, 0]);
    wait_for_alarm(" 0.0");
    cluster.run_ok(&["health", "--wait", "60s"]);
    cluster.stop();
}

/// A node must notify systemd even while its peers are missing. Otherwise `systemctl start` on the first node would
/// wait for the others.
#[test]
fn node_without_peers_notifies_systemd_and_logs_json() {
    let cluster = Cluster::prepare(&ClusterSpec::default());
    let socket_path = cluster.paths(1).config.with_file_name("notify");
    let socket = std::os::unix::net::UnixDatagram::bind(&socket_path).unwrap();
    let mut buffer = [0; 64];
    let mut serve = Command::new(TIDELOG_BIN);
    serve.args(["serve", "--config", cluster.paths(1).config_str()]);
    serve.env("NOTIFY_SOCKET", socket_path).env("TIDELOG_LOG_FORMAT", "json");
    let node = node::spawn(serve);
    socket.set_nonblocking(true).unwrap();
    for expected in ["READY=1\n", "WATCHDOG=1\n"] {
        let received_len = wait_for(expected, || socket.recv(&mut buffer).ok());
        assert_eq!(&buffer[..received_len], expected.as_bytes());
    }
    node.wait_logged(&["\"level\":\"INFO\",\"message\":\"opening\""]);
}
