//! Tests of commands that take a log with several partitions as their positional argument.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{BackgroundCommand, ProgramOutput, tidelog};
use serde_json::Value;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Starts one node with the log `orders`.
fn start_with_orders(partitions: u64) -> Cluster {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.run_ok(&words(&format!("log create orders --partitions {partitions}")));
    cluster
}

fn append(cluster: &Cluster, lines: &str, arguments: &str) {
    cluster.append_acked(lines, &words(arguments));
}

/// Runs a command with text output.
fn run_text(cluster: &Cluster, line: &str) -> ProgramOutput {
    tidelog(&words(&format!("{line} --cluster {}", cluster.cluster_addresses())))
}

/// Returns the partition and the offset of each record.
fn positions(lines: &[Value]) -> Vec<(u64, u64)> {
    lines.iter().filter_map(|line| line["partition"].as_u64().zip(line["offset"].as_u64())).collect()
}

#[test]
fn read_covers_all_partitions_unless_one_is_chosen() {
    // There are more partitions than the command requests at once.
    let cluster = start_with_orders(40);
    append(&cluster, "a\nb\n", "orders");
    append(&cluster, "c\nd\n", "orders --partition 2");
    append(&cluster, "e\n", "orders --partition 39");
    for (line, expected) in [
        ("read orders", "a b c d e"),
        ("read orders --last 1", "b d e"),
        ("read orders --from 1h", "a b c d e"),
        ("read orders --partition 2 --from 1", "d"),
        ("read orders --partition 0", "a b"),
        // An offset is unambiguous in a log with one partition.
        ("read default --from 0", ""),
    ] {
        let output = run_text(&cluster, line).assert_success();
        let records = Vec::from_iter(output.stdout.lines()).join(" ");
        assert_eq!((records.as_str(), output.stderr.as_str()), (expected, ""), "{line}");
    }
    let lines = cluster.run_ok(&words("read orders"));
    assert_eq!(positions(&lines), [(0, 0), (0, 1), (2, 0), (2, 1), (39, 0)]);
    let ends = lines.iter().filter(|line| line["event"] == "end").map(|line| line["partition"].as_u64());
    assert!(ends.eq((0..40).map(Some)), "{lines:?}");
    assert!(run_text(&cluster, "read orders --timestamps").stdout.ends_with("Z 39 0 e\n"));

    for line in ["read orders --from 1", "read orders --to 1", "tail orders --from 1"] {
        run_text(&cluster, line).assert_failure(2, &["applies to one partition", "--partition (0 to 39)"]);
    }
}

#[test]
fn tail_follows_all_partitions_including_added_ones_until_the_seal() {
    let cluster = start_with_orders(2);
    append(&cluster, "old\n", "orders --partition 1");
    let addresses = cluster.cluster_addresses();
    let mut tail = BackgroundCommand::start(&words(&format!("tail orders -o json --cluster {addresses}")));
    for _ in 0..2 {
        assert_eq!(tail.next_line()["event"], "caught_up");
    }
    append(&cluster, "a\n", "orders --partition 1");
    assert_eq!(positions(&[tail.next_line()]), [(1, 1)]);

    cluster.run_ok(&words("log alter orders --partitions 3"));
    append(&cluster, "b\n", "orders --partition 2");
    let record = std::iter::repeat_with(|| tail.next_line()).find(|line| line["event"].is_null());
    assert_eq!(positions(record.as_slice()), [(2, 0)]);

    // The tail is stopped meanwhile, so that it finds all known partitions sealed before it knows of the last one.
    tail.signal(nix::sys::signal::Signal::SIGSTOP);
    cluster.run_ok(&words("log alter orders --partitions 4"));
    append(&cluster, "c\n", "orders --partition 3");
    cluster.run_ok(&words("log seal orders"));
    tail.signal(nix::sys::signal::Signal::SIGCONT);
    let mut lines: Vec<Value> = Vec::new();
    while lines.iter().filter(|line| line["event"] == "sealed").count() < 4 {
        lines.push(tail.next_line());
    }
    assert_eq!((positions(&lines), tail.wait_exit()), (vec![(3, 0)], Some(0)));
}

#[test]
fn cursor_and_partition_commands_take_the_log_as_an_argument() {
    let cluster = start_with_orders(3);
    for line in ["orders billing --partition 2", "orders audit", "plain"] {
        cluster.run_ok(&words(&format!("cursor set {line} --offset 0")));
    }
    let field = |line: &str, name: &str| {
        Vec::from_iter(cluster.run_ok(&words(line)).iter().map(|line| line[name].to_string())).join(" ")
    };
    assert_eq!(field("cursor list orders", "name"), r#""audit" "billing""#);
    assert_eq!(field("cursor list", "name"), r#""plain""#);

    assert_eq!(field("partition list orders", "number"), "0 1 2");
    let id = field("partition list orders/1", "partition");
    for line in [
        "partition list orders/1",
        "partition explain orders/1",
        "partition transfer-leader orders/1 --dry-run",
        &format!("partition list {id}"),
    ] {
        assert_eq!(field(line, "partition"), id, "{line}");
    }
    run_text(&cluster, "partition list 999").assert_failure(1, &["the cluster has no partition 999"]);
    // A partition that exists but is not moving is no error.
    assert_eq!(field(&format!("partition list {id} --moving"), "partition"), "");
    run_text(&cluster, "partition move orders --cancel")
        .assert_failure(2, &["needs one partition", "orders/0"]);
}

#[test]
fn restore_labels_offsets_of_partitions() {
    let cluster = start_with_orders(2);
    let backups = tempfile::tempdir().unwrap();
    append(&cluster, "a\nb\n", "orders --partition 1");
    let backups = backups.path().display();
    let address = cluster.address(1);
    cluster.run_ok(&words(&format!("backup create --to {backups}")));
    let line = format!("restore --from {backups} --log orders --as copy --cluster {address}");
    let output = crate::command::tidelog(&words(&line)).assert_success();
    assert!(output.stdout.contains("2 records (offsets by partition: 0..0, 0..2)"), "{output:?}");
}
