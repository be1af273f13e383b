//! Normal operation of a three-node cluster: appends, reads, sessions, status, and a clean shutdown.
//!
//! The helpers of `Cluster` identify nodes and partitions by number, the node first, as in
//! `wait_high_water(node, partition, index)`.

use crate::clock::{Deadline, wait_for};
use crate::cluster::{Cluster, ClusterSpec, STABLE_LEADER_CONFIG, STABLE_LEADER_HOOKS};
use crate::command::{tidelog, tidelog_with_stdin};
use crate::history::{Load, check_all_logs, read_local};
use crate::node::ProcessExt;
use serde_json::{Value, json};

fn sorted_keys(object: &Value) -> Vec<&str> {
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
            sorted_keys(ack),
            ["generation", "index", "log", "offset", "outcome", "partition", "sequence", "token"],
            "{ack}"
        );
        assert_eq!(
            (&ack["sequence"], &ack["outcome"], &ack["partition"]),
            (&json!(sequence), &json!("acked"), &json!(1))
        );
    }
    let last_index = acks[2]["index"].as_u64().expect("an index");

    for node in cluster.nodes() {
        cluster.wait_high_water(node, 1, last_index);
        let output = cluster.subcommand("read", &["--partition", "1", "--node", &node.to_string()]);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
        let lines = output.json();
        // JSON output has the payloads in base64.
        for (payload, (ack, line)) in ["b25l", "", "dGhyZWUgw7w="].into_iter().zip(acks.iter().zip(&lines)) {
            assert_eq!(
                sorted_keys(line),
                ["generation", "index", "offset", "partition", "payload", "recovery_epoch", "timestamp_ms"]
            );
            assert_eq!((&line["payload"], &line["index"]), (&json!(payload), &ack["index"]), "node {node}");
            assert_eq!((&line["offset"], &line["generation"]), (&ack["offset"], &ack["generation"]));
        }
        assert_eq!(
            sorted_keys(&lines[3]),
            ["end", "event", "high_water", "partition", "sealed", "staleness_ms"]
        );
        assert_eq!((&lines[3]["event"], lines.len()), (&json!("end"), 4));
    }

    // Read the raw bytes, as lines and with length prefixes. The leader responds, whichever node is contacted.
    for node in cluster.nodes() {
        let address = cluster.address(node).to_string();
        let read_args = ["read", "--cluster", &address, "--partition", "1"];
        assert_eq!(tidelog(&read_args).stdout, "one\n\nthree \u{fc}\n");
        let framed =
            tidelog(&[&read_args[..], &["--framing", "length", "--from", "2", "--to", "3"]].concat());
        // The record has 8 bytes, and its length is a little-endian 32-bit number.
        assert_eq!(framed.stdout, "\u{8}\0\0\0three \u{fc}");
        let output =
            tidelog_with_stdin(&["append", "--cluster", &address, "--timeout", "40s"], b"plain\n".to_vec());
        assert_eq!((output.code, output.stderr.as_str()), (0, ""));
        assert_eq!(output.stdout, "1 record to partition 0: 1 acknowledged, 0 unknown, 0 rejected\n");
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
                "corrupt_entries",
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
        .subcommand("read", &["--partition", "0", "--from", "1000"])
        .assert_failure(1, &["offset 1000 is past the end of the log"]);
    cluster
        .subcommand("read", &["--partition", "2"])
        .assert_failure(1, &["the log default has no partition 2"]);
    cluster.subcommand("read", &["--node", "9"]).assert_failure(1, &["node 9"]);
    cluster.append("x\n", &["--partition", "2"]).assert_failure(1, &["the log default has no partition 2"]);
    // A `--to` past the end of the log is not an error.
    assert_eq!(cluster.subcommand("read", &["--partition", "0", "--to", "1000"]).code, 0);

    let dead_address = crate::node::free_address().to_string();
    let output = tidelog_with_stdin(
        &["append", "--cluster", &dead_address, "--timeout", "300ms", "--output", "json"],
        b"x\n".to_vec(),
    );
    output.assert_failure(1, &[&dead_address, "connection refused"]);
    // Regression: the address of a removed node made `status` fail for ever, which blocked rolling restarts. `status`
    // must fail only if no address responds.
    cluster.wait_serving();
    assert_eq!(tidelog(&["status", "--cluster", &dead_address]).code, 1);
    let addresses = format!("{dead_address},{}", cluster.address(1));
    let output = tidelog(&["status", "--cluster", &addresses, "--output", "json"]);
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
    let session_args =
        |first_sequence: &'static str| ["--session", "import", "--first-sequence", first_sequence];
    let first_indexes = cluster.append_acked("a\nb\nc\n", &session_args("1"));
    assert_eq!(cluster.append_acked("a\nb\nc\n", &session_args("1")), first_indexes);
    assert_eq!(cluster.append_acked("c\nd\n", &session_args("3"))[0], first_indexes[2]);
    let skipped_sequence = cluster.append("x\n", &session_args("9"));
    assert_eq!(
        (skipped_sequence.code, &skipped_sequence.json()[0]["outcome"]),
        (1, &json!("rejected")),
        "{skipped_sequence:?}"
    );
    assert!(
        skipped_sequence.stdout.contains("next sequence number of this session is 5"),
        "{skipped_sequence:?}"
    );
    // Without a session, the same payload is another record.
    assert!(cluster.append_acked("a\n", &[])[0] > first_indexes[2]);

    // Deduplication also works across a leader failover.
    let leader = cluster.wait_leader(0);
    cluster.take(leader).kill();
    assert_eq!(cluster.append_acked("a\nb\nc\n", &session_args("1")), first_indexes);
    let later_indexes = cluster.append_acked("d\ne\n", &session_args("4"));
    cluster.start_node(leader);
    cluster.wait_leader(0);
    for node in cluster.nodes() {
        cluster.wait_high_water(node, 0, later_indexes[1]);
        let log: Vec<String> = read_local(&cluster, node).into_iter().map(|record| record.payload).collect();
        assert_eq!(log, ["a", "b", "c", "d", "a", "e"], "node {node}");
    }
    // A retry is still deduplicated when it also closes the session.
    assert_eq!(
        cluster.append_acked("d\ne\n", &[&session_args("4")[..], &["--close-session"]].concat()),
        later_indexes
    );
    assert!(
        cluster.append_acked("f\n", &session_args("1"))[0] > later_indexes[1],
        "the name now refers to a new session"
    );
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
    assert!(
        history.iter().any(|record| record.outcome != "acked"),
        "the shutdown must have interrupted the load"
    );
    let data_dirs: Vec<_> = cluster.nodes().map(|node| cluster.paths(node).data_str().to_owned()).collect();
    let verify_args: Vec<&str> = ["wal", "verify", "--output", "json"]
        .into_iter()
        .chain(data_dirs.iter().map(String::as_str))
        .collect();
    let output = tidelog(&verify_args).assert_success();
    for line in output.json() {
        assert_eq!((&line["outcome"], &line["findings"]), (&json!("ok"), &json!([])), "{line}");
    }
    cluster.start_and_wait_leader();
    let load = Load::start(&cluster, "second", &["--in-flight", "32", "--timeout", "40s"]);
    load.wait_acked(200);
    history.extend(load.finish());
    // Both loads together have at least 500 + 200 acknowledged records.
    assert!(check_all_logs(&cluster, &history) >= 700);
    cluster.stop();
}

/// Runs `tidelog demo`, which starts three nodes, appends records and kills the leader on the way. Every replica must
/// get the records exactly once and in order.
#[test]
fn demo_replicates_records_across_leader_kill() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [data, report] = ["data", "report"].map(|name| dir.path().join(name).display().to_string());
    let output = tidelog(&[
        "demo",
        "--seconds",
        "4",
        "--rate",
        "100",
        "--dir",
        &data,
        "--report",
        &report,
        "--output",
        "json",
    ]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    let result = &output.json()[0];
    assert_eq!(
        (&result["result"], &result["reports"][0]["records"]),
        (&json!("ok"), &json!(400)),
        "{result}"
    );
    let copies = result["copies"].as_array().expect("copies");
    assert_eq!(
        copies.len(),
        6,
        "three copies are read from the running nodes, and three from their WAL files"
    );
    assert!(copies.iter().all(|copy| copy["findings"]["records"] == 400), "{result}");
    assert!(result["kill"]["node"].is_u64() && result["reports"][0]["errors"] == 0, "{result}");
    for file in ["report.html", "report.json", "latency.hlog", "config.toml"] {
        assert!(std::path::Path::new(&report).join(file).exists(), "{file}");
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
    // Node 3 learns that the record is committed, and then loses both peers.
    let index = cluster.append_acked("here\n", &[])[0];
    cluster.wait_high_water(3, 0, index);
    for node in [1, 2] {
        cluster.take(node).kill();
    }
    let deadline = Deadline::after(std::time::Duration::from_secs(8));
    let output = cluster.subcommand("read", &["--partition", "0", "--timeout", "1s"]);
    output.assert_failure(
        1,
        &["no quorum: nodes 1 and 2 are unreachable (timed out after 1000 ms)", "health`"],
    );
    assert!(!deadline.has_passed(), "the read must not wait for the default timeout of ten seconds");
    let local_read = cluster.subcommand("read", &["--partition", "0", "--timeout", "5s", "--node", "3"]);
    // A read of one node's local replica needs no quorum, and finds that node although the addresses listed before it
    // are dead.
    assert_eq!((local_read.code, &local_read.json()[0]["index"]), (0, &index.into()), "{local_read:?}");
}

/// Retention also removes entries on followers, even while their leader is healthy and the cluster is idle.
#[test]
fn retention_removes_entries_on_followers() {
    let extra_config =
        &format!("{STABLE_LEADER_CONFIG}[retention]\nbytes = \"64KiB\"\nfollower_bytes = \"64KiB\"\n");
    let mut cluster = Cluster::prepare(&ClusterSpec {
        extra_config,
        test_hooks: STABLE_LEADER_HOOKS,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let leader = cluster.wait_leader(0);
    let lines: Vec<String> = (0..2000).map(|n| format!("{n}:{}", "r".repeat(500))).collect();
    assert_eq!(cluster.append(&lines.join("\n"), &[]).code, 0);
    for node in cluster.nodes() {
        // The exact low-water mark varies, because a follower retains its own 64 KiB, and retention measures the log's
        // size only at intervals. So the test only requires that more than half of the entries are gone.
        wait_for(&format!("node {node} to remove old entries"), || {
            let log = &cluster.status(node)?["partitions"][0];
            (log["end"] == 2000 && log["low_water"].as_u64()? > log["last"].as_u64()? / 2 + 2).then_some(())
        });
    }
    assert_eq!(cluster.wait_leader(0), leader, "retention must work without a leader change");
    cluster.stop();
}
