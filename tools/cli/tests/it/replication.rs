//! Three nodes doing their work: appends, reads, sessions, status, and a clean stop.

use crate::clock::{Deadline, wait_for};
use crate::cluster::{Cluster, STEADY, Shape};
use crate::command::{tidelog, tidelog_with};
use crate::history::{Load, judge_all, read_local};
use crate::node::ProcessExt;
use serde_json::{Value, json};

fn keys(object: &Value) -> Vec<&str> {
    let mut keys: Vec<&str> = object.as_object().expect("an object").keys().map(String::as_str).collect();
    keys.sort_unstable();
    keys
}

/// Appended records come back from every node, in the fields that scripts rely on.
#[test]
fn a_round_trip_through_three_nodes() {
    let mut cluster = Cluster::prepare(&Shape { partitions: 2, ..Shape::default() });
    cluster.nodes().for_each(|node| cluster.begin(node));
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

    let said = cluster.append("one\n\nthree \u{fc}\n", &["--partition", "1"]);
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    let acks = said.json();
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
        let said = cluster.tidelog("read", &["--partition", "1", "--node", &node.to_string()]);
        assert_eq!((said.code, said.stderr.as_str()), (0, ""));
        let lines = said.json();
        for (payload, (ack, line)) in ["b25l", "", "dGhyZWUgw7w="].into_iter().zip(acks.iter().zip(&lines)) {
            assert_eq!(keys(line), ["era", "generation", "index", "offset", "payload", "timestamp_ms"]);
            assert_eq!((&line["payload"], &line["index"]), (&json!(payload), &ack["index"]), "node {node}");
            assert_eq!((&line["offset"], &line["generation"]), (&ack["offset"], &ack["generation"]));
        }
        assert_eq!(keys(&lines[3]), ["end", "event", "high_water", "sealed", "staleness_ms"]);
        assert_eq!((&lines[3]["event"], lines.len()), (&json!("end"), 4));
    }

    // Read the raw bytes, as lines and with length prefixes. The leader answers, whichever node is contacted.
    for node in cluster.nodes() {
        let contact = cluster.address(node).to_string();
        let read = ["read", "--cluster", &contact, "--partition", "1"];
        assert_eq!(tidelog(&read).stdout, "one\n\nthree \u{fc}\n");
        let framed = tidelog(&[&read[..], &["--framing", "length", "--from", "2", "--to", "3"]].concat());
        assert_eq!(framed.stdout, "\u{8}\0\0\0three \u{fc}");
        let said = tidelog_with(&["append", "--cluster", &contact, "--timeout", "40s"], b"plain\n".to_vec());
        assert_eq!((said.code, said.stderr.as_str()), (0, ""));
        assert_eq!(said.stdout, "1 record to partition 0: 1 acknowledged, 0 unknown, 0 refused\n");
    }

    for node in cluster.nodes() {
        let status = cluster.status(node).expect("it answers");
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

/// Invalid requests are refused at once, with a message and exit code 1.
#[test]
fn wrong_requests_are_refused_in_words() {
    let cluster = Cluster::start(&Shape { nodes: 1, partitions: 2, ..Shape::default() });
    cluster.append_all("here\n", &[]);
    cluster.tidelog("read", &["--from", "1000"]).refused(1, &["offset 1000 lies behind the end of the log"]);
    cluster.tidelog("read", &["--partition", "2"]).refused(1, &["the log default has no partition 2"]);
    cluster.tidelog("read", &["--node", "9"]).refused(1, &["node 9"]);
    cluster.append("x\n", &["--partition", "2"]).refused(1, &["the log default has no partition 2"]);
    // A `--to` behind the end is not an error.
    assert_eq!(cluster.tidelog("read", &["--to", "1000"]).code, 0);

    let nobody = crate::node::free_address().to_string();
    let said = tidelog_with(
        &["append", "--cluster", &nobody, "--timeout", "300ms", "--output", "json"],
        b"x\n".to_vec(),
    );
    assert_eq!((said.code, &said.json()[0]["outcome"]), (1, &json!("refused")), "{said:?}");
    assert!(said.stdout.contains(&nobody) && said.stdout.contains("refused"), "{said:?}");
    // Regression: the address of a removed node made `status` fail for ever, which blocked rolling restarts.
    cluster.wait_served();
    assert_eq!(tidelog(&["status", "--cluster", &nobody]).code, 1);
    let contact = format!("{nobody},{}", cluster.address(1));
    let said = tidelog(&["status", "--cluster", &contact, "--output", "json"]);
    let lines = said.json();
    assert_eq!((said.code, &lines[0]["reachable"], &lines[1]["reachable"]), (0, &json!(false), &json!(true)));
    assert_eq!(lines[0]["address"], json!(nobody));
}

/// A retry under the same session and sequences gets the same indexes; each record is in the log once.
#[test]
fn a_session_makes_retries_harmless() {
    let mut cluster = Cluster::start(&Shape::default());
    let session = |first: &'static str| ["--session", "import", "--first-sequence", first];
    let first = cluster.append_all("a\nb\nc\n", &session("1"));
    assert_eq!(cluster.append_all("a\nb\nc\n", &session("1")), first);
    assert_eq!(cluster.append_all("c\nd\n", &session("3"))[0], first[2]);
    let gap = cluster.append("x\n", &session("9"));
    assert_eq!((gap.code, &gap.json()[0]["outcome"]), (1, &json!("refused")), "{gap:?}");
    assert!(gap.stdout.contains("next sequence number of this session is 5"), "{gap:?}");
    // Without a session, the same payload is another record.
    assert!(cluster.append_all("a\n", &[])[0] > first[2]);

    // Across the loss of a leader.
    let leader = cluster.wait_leader(0);
    cluster.take(leader).kill();
    assert_eq!(cluster.append_all("a\nb\nc\n", &session("1")), first);
    let after = cluster.append_all("d\ne\n", &session("4"));
    cluster.start_node(leader);
    cluster.wait_leader(0);
    for node in cluster.nodes() {
        cluster.wait_high_water(node, 0, after[1]);
        let log: Vec<String> = read_local(&cluster, node).into_iter().map(|record| record.payload).collect();
        assert_eq!(log, ["a", "b", "c", "d", "a", "e"], "node {node}");
    }
    assert_eq!(cluster.append_all("d\ne\n", &[&session("4")[..], &["--close-session"]].concat()), after);
    assert!(cluster.append_all("f\n", &session("1"))[0] > after[1], "the name stands for a new session");
}

/// SIGTERM under load: exit code 0, nothing acknowledged is lost, the logs are sound, and
/// the cluster starts again.
#[test]
fn a_clean_stop_under_load_loses_nothing() {
    let mut cluster = Cluster::start(&Shape::default());
    let load = Load::start(&cluster, "first", &["--in-flight", "1024", "--timeout", "2s"]);
    load.wait_acked(500);
    cluster.stop();
    let mut told = load.finish();
    assert!(told.iter().any(|one| one.outcome != "acked"), "the load met the stop");
    let places: Vec<_> = cluster.nodes().map(|node| cluster.place(node).data_name().to_owned()).collect();
    let verify: Vec<&str> =
        ["wal", "verify", "--output", "json"].into_iter().chain(places.iter().map(String::as_str)).collect();
    let said = tidelog(&verify).succeeded();
    for line in said.json() {
        assert_eq!((&line["outcome"], &line["findings"]), (&json!("ok"), &json!([])), "{line}");
    }
    cluster.start_until_led();
    let load = Load::start(&cluster, "second", &["--in-flight", "32", "--timeout", "40s"]);
    load.wait_acked(200);
    told.extend(load.finish());
    assert!(judge_all(&cluster, &told) >= 700);
    cluster.stop();
}

/// The demo on a real file. Every replica has its lines once and in order, although the leader is killed.
#[test]
fn the_demo_with_a_file() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let (input, report) = (name("lines"), name("report"));
    let lines: String = (0..3000).map(|n| format!("line {n}\n\n")).collect();
    std::fs::write(&input, lines + "the last one has no end").expect("a file");
    let said = tidelog(&[
        "demo",
        "--input",
        &input,
        "--dir",
        &name("data"),
        "--report",
        &report,
        "--output",
        "json",
    ]);
    assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{said:?}");
    let verdict = &said.json()[0];
    assert_eq!(
        (&verdict["verdict"], &verdict["reports"][0]["records"]),
        (&json!("ok"), &json!(6001)),
        "{verdict}"
    );
    let copies = verdict["copies"].as_array().expect("copies");
    assert_eq!(copies.len(), 6, "three from the nodes, three from their files");
    assert!(copies.iter().all(|copy| copy["sha256"] == verdict["input_sha256"]), "{verdict}");
    assert!(verdict["kill"]["node"].is_u64() && verdict["reports"][0]["errors"] == 0, "{verdict}");
    for file in ["report.html", "report.json", "latency.hlog", "config.toml"] {
        assert!(std::path::Path::new(&report).join(file).exists(), "{file}");
    }
    let empty = name("empty");
    std::fs::write(&empty, "").expect("a file");
    tidelog(&["demo", "--input", &empty, "--dir", &name("more")]).refused(2, &[&empty, "no lines"]);
}

/// The demo must wait until a node knows that the last lines are committed before it reads that node back.
/// Otherwise it reports them as missing.
#[test]
fn the_demo_with_a_file_of_a_few_lines() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let name = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    for lines in 1..=2 {
        let (input, data, report) =
            (name("lines"), name(&format!("data-{lines}")), name(&format!("report-{lines}")));
        std::fs::write(&input, "a line\n".repeat(lines)).expect("a file");
        let said =
            tidelog(&["demo", "--input", &input, "--dir", &data, "--report", &report, "--output", "json"]);
        assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{lines} lines: {said:?}");
        assert_eq!(said.json()[0]["verdict"], json!("ok"), "{lines} lines: {said:?}");
    }
}

/// A read from an unknown node fails at once and lists the existing nodes. It does not wait for the time-out.
#[test]
fn reading_from_a_node_that_is_not_there() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let soon = Deadline::after(std::time::Duration::from_secs(8));
    let said = cluster.tidelog("read", &["--node", "9"]);
    said.refused(1, &["this cluster has no node 9; its nodes are 1"]);
    assert!(!soon.is_over(), "it did not wait for the ten seconds that an answer may take");
    cluster.stop();
}

/// A read that no majority confirms ends at its own time-out, and the message names that time-out.
#[test]
fn a_read_has_the_time_that_it_is_given() {
    let mut cluster = Cluster::start(&Shape::default());
    let index = cluster.append_all("here\n", &[])[0];
    cluster.wait_high_water(3, 0, index);
    for node in [1, 2] {
        cluster.take(node).kill();
    }
    let soon = Deadline::after(std::time::Duration::from_secs(8));
    let said = cluster.tidelog("read", &["--timeout", "1s"]);
    said.refused(1, &["it had 1000 ms"]);
    assert!(!soon.is_over(), "it did not wait for the ten seconds of the default");
    let local = cluster.tidelog("read", &["--timeout", "5s", "--node", "3"]);
    // One node's own copy needs no majority, and is found though the addresses before it are dead.
    assert_eq!((local.code, &local.json()[0]["index"]), (0, &index.into()), "{local:?}");
}

/// Retention also removes entries on followers, while their leader is healthy and nothing else happens.
#[test]
fn followers_let_go_of_what_retention_does_not_want() {
    let extra = &format!("{STEADY}[retention]\nbytes = \"64KiB\"\nfollower_bytes = \"64KiB\"\n");
    let mut cluster = Cluster::prepare(&Shape { extra, ..Shape::default() });
    cluster.start_all();
    let leader = cluster.wait_leader(0);
    let lines: Vec<String> = (0..2000).map(|n| format!("{n}:{}", "r".repeat(500))).collect();
    assert_eq!(cluster.append(&lines.join("\n"), &[]).code, 0);
    for node in cluster.nodes() {
        // The exact mark varies: a follower keeps its own 64 KiB, plus the distance between two samples.
        wait_for(&format!("node {node} to let go"), || {
            let log = &cluster.status(node)?["partitions"][0];
            (log["end"] == 2000 && log["low_water"].as_u64()? > log["last"].as_u64()? / 2 + 2).then_some(())
        });
    }
    assert_eq!(cluster.wait_leader(0), leader, "and nobody had to be elected for it");
    cluster.stop();
}
