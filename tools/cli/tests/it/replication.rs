//! Normal operation of a three-node cluster: appends, reads, sessions, status, and a clean shutdown.

use crate::clock::{Deadline, wait_for};
use crate::cluster::{Cluster, ClusterSpec, STABLE_LEADER_CONFIG};
use crate::command::{tidelog, tidelog_with_stdin};
use crate::history::{Load, check_all_logs, read_local};
use crate::node::ProcessExt;
use serde_json::{Value, json};

fn keys(object: &Value) -> Vec<&str> {
    let mut keys: Vec<&str> = object.as_object().expect("an object").keys().map(String::as_str).collect();
    keys.sort_unstable();
    keys
}

/// Appended records can be read back from every node, with the JSON fields that scripts rely on.
#[test]
fn records_round_trip_through_three_nodes() {
    let mut cluster = Cluster::prepare(&ClusterSpec { partitions: 2, ..ClusterSpec::default() });
    cluster.nodes().for_each(|node| cluster.spawn_node(node));
    for node in cluster.nodes() {
        let ready = cluster.node(node).wait_ready();
        for key in ["event", "node", "addresses", "recovered_ms"] {
            assert!(ready.get(key).is_some(), "{key}: {ready}");
        }
        assert_eq!((&ready["event"], &ready["node"]), (&json!("ready"), &json!(node)));
        assert_eq!(ready["addresses"], json!([cluster.address(node).to_string()]));
    }
    cluster.wait_leader(0);
    cluster.wait_leader(1);

    let output = cluster.append("one\n\nthree \u{fc}\n", &["--partition", "1"]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    let acks = output.json();
    for (sequence, ack) in (1..).zip(&acks) {
        assert_eq!((&ack["log"], &ack["offset"]), (&json!("default"), &json!(sequence - 1)));
        assert_eq!(
            keys(ack),
            ["generation", "index", "log", "offset", "outcome", "partition", "sequence", "token"],
            "{ack}"
        );
        assert_eq!(
            (&ack["sequence"], &ack["outcome"], &ack["partition"]),
            (&json!(sequence), &json!("acked"), &json!(1))
        );
    }
    let last = acks[2]["index"].as_u64().expect("an index");

    for node in cluster.nodes() {
        cluster.wait_high_water(node, 1, last);
        let output = cluster.subcommand("read", &["--partition", "1", "--node", &node.to_string()]);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
        let lines = output.json();
        for (payload, (ack, line)) in ["b25l", "", "dGhyZWUgw7w="].into_iter().zip(acks.iter().zip(&lines)) {
            assert_eq!(keys(line), ["era", "generation", "index", "offset", "payload", "timestamp_ms"]);
            assert_eq!((&line["payload"], &line["index"]), (&json!(payload), &ack["index"]), "node {node}");
            assert_eq!((&line["offset"], &line["generation"]), (&ack["offset"], &ack["generation"]));
        }
        assert_eq!(keys(&lines[3]), ["end", "event", "high_water", "sealed", "staleness_ms"]);
        assert_eq!((&lines[3]["event"], lines.len()), (&json!("end"), 4));
    }

    // Read the raw bytes, as lines and with length prefixes. The leader responds, whichever node is contacted.
    for node in cluster.nodes() {
        let contact = cluster.address(node).to_string();
        let read = ["read", "--cluster", &contact, "--partition", "1"];
        assert_eq!(tidelog(&read).stdout, "one\n\nthree \u{fc}\n");
        let framed = tidelog(&[&read[..], &["--framing", "length", "--from", "2", "--to", "3"]].concat());
        assert_eq!(framed.stdout, "\u{8}\0\0\0three \u{fc}");
        let output =
            tidelog_with_stdin(&["append", "--cluster", &contact, "--timeout", "40s"], b"plain\n".to_vec());
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
        assert_eq!(output.stdout, "1 record to partition 0: 1 acknowledged, 0 unknown, 0 refused\n");
    }

    for node in cluster.nodes() {
        let status = cluster.status(node).expect("the node responds");
        for key in ["node", "address", "reachable", "shards", "uptime_ms", "version", "partitions"] {
            assert!(status.get(key).is_some(), "{key}: {status}");
        }
        for partition in status["partitions"].as_array().expect("partitions") {
            for key in [
                "partition",
                "log",
                "number",
                "start",
                "end",
                "role",
                "leader",
                "generation",
                "high_water",
                "low_water",
                "durable",
                "applied",
                "voters",
                "learners",
                "damaged",
            ] {
                assert!(partition.get(key).is_some(), "{key}: {partition}");
            }
            assert_eq!(partition["voters"], json!([1, 2, 3]));
        }
    }
}

/// Invalid requests are rejected at once, with a message and exit code 1.
#[test]
fn invalid_requests_are_rejected_with_message() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, partitions: 2, ..ClusterSpec::default() });
    cluster.append_acked("here\n", &[]);
    cluster
        .subcommand("read", &["--from", "1000"])
        .assert_failure(1, &["offset 1000 lies behind the end of the log"]);
    cluster
        .subcommand("read", &["--partition", "2"])
        .assert_failure(1, &["the log default has no partition 2"]);
    cluster.subcommand("read", &["--node", "9"]).assert_failure(1, &["node 9"]);
    cluster.append("x\n", &["--partition", "2"]).assert_failure(1, &["the log default has no partition 2"]);
    // A `--to` past the end of the log is not an error.
    assert_eq!(cluster.subcommand("read", &["--to", "1000"]).code, 0);

    let dead_address = crate::node::free_address().to_string();
    let output = tidelog_with_stdin(
        &["append", "--cluster", &dead_address, "--timeout", "300ms", "--output", "json"],
        b"x\n".to_vec(),
    );
    assert_eq!((output.code, &output.json()[0]["outcome"]), (1, &json!("refused")), "{output:?}");
    assert!(output.stdout.contains(&dead_address) && output.stdout.contains("refused"), "{output:?}");
    // Regression: the address of a removed node made `status` fail for ever, which blocked rolling restarts.
    cluster.wait_serving();
    assert_eq!(tidelog(&["status", "--cluster", &dead_address]).code, 1);
    let contact = format!("{dead_address},{}", cluster.address(1));
    let output = tidelog(&["status", "--cluster", &contact, "--output", "json"]);
    let lines = output.json();
    assert_eq!(
        (output.code, &lines[0]["reachable"], &lines[1]["reachable"]),
        (0, &json!(false), &json!(true))
    );
    assert_eq!(lines[0]["address"], json!(dead_address));
}

/// A retry with the same session and sequence numbers gets the same indexes, so each record is in the log once.
#[test]
fn session_deduplicates_retried_appends() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let session = |first: &'static str| ["--session", "import", "--first-sequence", first];
    let first = cluster.append_acked("a\nb\nc\n", &session("1"));
    assert_eq!(cluster.append_acked("a\nb\nc\n", &session("1")), first);
    assert_eq!(cluster.append_acked("c\nd\n", &session("3"))[0], first[2]);
    let gap = cluster.append("x\n", &session("9"));
    assert_eq!((gap.code, &gap.json()[0]["outcome"]), (1, &json!("refused")), "{gap:?}");
    assert!(gap.stdout.contains("next sequence number of this session is 5"), "{gap:?}");
    // Without a session, the same payload is another record.
    assert!(cluster.append_acked("a\n", &[])[0] > first[2]);

    // Deduplication also works across a leader failover.
    let leader = cluster.wait_leader(0);
    cluster.take(leader).kill();
    assert_eq!(cluster.append_acked("a\nb\nc\n", &session("1")), first);
    let after = cluster.append_acked("d\ne\n", &session("4"));
    cluster.start_node(leader);
    cluster.wait_leader(0);
    for node in cluster.nodes() {
        cluster.wait_high_water(node, 0, after[1]);
        let log: Vec<String> = read_local(&cluster, node).into_iter().map(|record| record.payload).collect();
        assert_eq!(log, ["a", "b", "c", "d", "a", "e"], "node {node}");
    }
    assert_eq!(cluster.append_acked("d\ne\n", &[&session("4")[..], &["--close-session"]].concat()), after);
    assert!(cluster.append_acked("f\n", &session("1"))[0] > after[1], "the name now refers to a new session");
}

/// After a SIGTERM under load, the nodes exit with code 0, no acknowledged record is lost, the WALs are intact, and the
/// cluster starts again.
#[test]
fn clean_shutdown_under_load_loses_nothing() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let load = Load::start(&cluster, "first", &["--in-flight", "1024", "--timeout", "2s"]);
    load.wait_acked(500);
    cluster.stop();
    let mut history = load.finish();
    assert!(history.iter().any(|record| record.outcome != "acked"), "the shutdown interrupted the load");
    let data_dirs: Vec<_> = cluster.nodes().map(|node| cluster.paths(node).data_str().to_owned()).collect();
    let verify: Vec<&str> = ["wal", "verify", "--output", "json"]
        .into_iter()
        .chain(data_dirs.iter().map(String::as_str))
        .collect();
    let output = tidelog(&verify).assert_success();
    for line in output.json() {
        assert_eq!((&line["outcome"], &line["findings"]), (&json!("ok"), &json!([])), "{line}");
    }
    cluster.start_and_wait_leader();
    let load = Load::start(&cluster, "second", &["--in-flight", "32", "--timeout", "40s"]);
    load.wait_acked(200);
    history.extend(load.finish());
    assert!(check_all_logs(&cluster, &history) >= 700);
    cluster.stop();
}

/// Runs the demo on a real file. Every replica gets the lines exactly once and in order, although the leader is killed.
#[test]
fn demo_replicates_input_file_across_leader_kill() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path_of = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let (input, report) = (path_of("lines"), path_of("report"));
    let lines: String = (0..3000).map(|n| format!("line {n}\n\n")).collect();
    std::fs::write(&input, lines + "the last one has no end").expect("a file");
    let output = tidelog(&[
        "demo",
        "--input",
        &input,
        "--dir",
        &path_of("data"),
        "--report",
        &report,
        "--output",
        "json",
    ]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    let result = &output.json()[0];
    assert_eq!(
        (&result["verdict"], &result["reports"][0]["records"]),
        (&json!("ok"), &json!(6001)),
        "{result}"
    );
    let copies = result["copies"].as_array().expect("copies");
    assert_eq!(copies.len(), 6, "three from the nodes, three from their files");
    assert!(copies.iter().all(|copy| copy["sha256"] == result["input_sha256"]), "{result}");
    assert!(result["kill"]["node"].is_u64() && result["reports"][0]["errors"] == 0, "{result}");
    for file in ["report.html", "report.json", "latency.hlog", "config.toml"] {
        assert!(std::path::Path::new(&report).join(file).exists(), "{file}");
    }
    let empty = path_of("empty");
    std::fs::write(&empty, "").expect("a file");
    tidelog(&["demo", "--input", &empty, "--dir", &path_of("more")]).assert_failure(2, &[&empty, "no lines"]);
}

/// The demo must wait until a node knows that the last lines are committed before it reads that node back.
/// Otherwise it reports them as missing.
#[test]
fn demo_succeeds_with_very_short_input_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path_of = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    for lines in 1..=2 {
        let (input, data, report) =
            (path_of("lines"), path_of(&format!("data-{lines}")), path_of(&format!("report-{lines}")));
        std::fs::write(&input, "a line\n".repeat(lines)).expect("a file");
        let output =
            tidelog(&["demo", "--input", &input, "--dir", &data, "--report", &report, "--output", "json"]);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{lines} lines: {output:?}");
        assert_eq!(output.json()[0]["verdict"], json!("ok"), "{lines} lines: {output:?}");
    }
}

/// A read from an unknown node fails at once and lists the existing nodes. It does not wait for the timeout.
#[test]
fn read_from_unknown_node_fails_at_once() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let deadline = Deadline::after(std::time::Duration::from_secs(8));
    let output = cluster.subcommand("read", &["--node", "9"]);
    output.assert_failure(1, &["this cluster has no node 9; its nodes are 1"]);
    assert!(!deadline.has_passed(), "the read must not wait for the response timeout of ten seconds");
    cluster.stop();
}

/// A read that no quorum confirms fails after its own `--timeout`, and the error message gives that timeout.
#[test]
fn read_without_quorum_fails_at_its_timeout() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.wait_high_water(3, 0, index);
    for node in [1, 2] {
        cluster.take(node).kill();
    }
    let deadline = Deadline::after(std::time::Duration::from_secs(8));
    let output = cluster.subcommand("read", &["--timeout", "1s"]);
    output.assert_failure(1, &["it had 1000 ms"]);
    assert!(!deadline.has_passed(), "the read must not wait for the default timeout of ten seconds");
    let local = cluster.subcommand("read", &["--timeout", "5s", "--node", "3"]);
    // A read of one node's local replica needs no quorum, and finds that node although the addresses listed before it
    // are dead.
    assert_eq!((local.code, &local.json()[0]["index"]), (0, &index.into()), "{local:?}");
}

/// Retention also removes entries on followers, even while their leader is healthy and the cluster is idle.
#[test]
fn retention_removes_entries_on_followers() {
    let extra_config =
        &format!("{STABLE_LEADER_CONFIG}[retention]\nbytes = \"64KiB\"\nfollower_bytes = \"64KiB\"\n");
    let mut cluster = Cluster::prepare(&ClusterSpec { extra_config, ..ClusterSpec::default() });
    cluster.start_all();
    let leader = cluster.wait_leader(0);
    let lines: Vec<String> = (0..2000).map(|n| format!("{n}:{}", "r".repeat(500))).collect();
    assert_eq!(cluster.append(&lines.join("\n"), &[]).code, 0);
    for node in cluster.nodes() {
        // The exact low-water mark varies: a follower retains its own 64 KiB, plus the distance between two size
        // samples.
        wait_for(&format!("node {node} to remove old entries"), || {
            let log = &cluster.status(node)?["partitions"][0];
            (log["end"] == 2000 && log["low_water"].as_u64()? > log["last"].as_u64()? / 2 + 2).then_some(())
        });
    }
    assert_eq!(cluster.wait_leader(0), leader, "retention needed no election");
    cluster.stop();
}
