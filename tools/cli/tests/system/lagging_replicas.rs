//! Replicas that were down for so long that the others have removed the entries that they are missing. Such a replica
//! resets its log to start after those entries, and then catches up.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::history::{Load, Record, check_log, last_acked, read_local};
use crate::kernel::rounds;
use crate::node::ProcessExt;
use serde_json::{Value, json};

/// A short retention, and an even shorter one for entries that only offline followers still need.
const SHORT_RETENTION_CONFIG: &str = "[retention]\nbytes = \"256KiB\"\nfollower_bytes = \"64KiB\"\n";
const SHORT_RETENTION_HOOKS: &str = "retention.follower_age=1s";

fn u64_field(partition: &Value, field: &str) -> u64 {
    partition[field].as_u64().expect("a number")
}

/// Waits until every running node has removed the entry after `last_index`. `low_water` is the first index that a node
/// still stores.
fn wait_removed(cluster: &Cluster, last_index: u64) {
    for node in cluster.running() {
        wait_for(&format!("node {node} to remove entry {}", last_index + 1), || {
            (u64_field(&cluster.partition_status(node, 0)?, "low_water") > last_index + 1).then_some(())
        });
    }
}

/// Returns the last index of a node's log while the node is down. A log that has just been reset may contain no entry
/// yet. The result is then the index after which the log starts (`begins_after_index`).
fn last_index_on_disk(cluster: &Cluster, node: u64) -> u64 {
    let output =
        tidelog(&["wal", "dump", "--output", "json", cluster.paths(node).data_str()]).assert_success();
    let lines = output.json();
    let partition_lines = lines.iter().filter(|line| line["partition"] == 0);
    let indexes = partition_lines.filter_map(|line| match line["kind"] == "data" {
        true => line["index"].as_u64(),
        false => line["begins_after_index"].as_u64(),
    });
    indexes.max().expect("the dump has an entry or the start of a reset log")
}

/// The follower is killed repeatedly while it catches up, and each time the others remove the entries that it needs
/// next. In the end its log matches the leader's.
#[test]
fn lagging_follower_catches_up_despite_repeated_kills() {
    let mut cluster = Cluster::start(&ClusterSpec {
        extra_config: SHORT_RETENTION_CONFIG,
        test_hooks: SHORT_RETENTION_HOOKS,
        ..ClusterSpec::default()
    });
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "20s"]);
    load.wait_acked(500);
    let leader = cluster.wait_leader(0);
    let lagging_node = leader % 3 + 1;
    cluster.take(lagging_node).kill();
    for _ in 0..rounds(4) {
        let last_index = last_index_on_disk(&cluster, lagging_node);
        wait_removed(&cluster, last_index);
        cluster.spawn_node(lagging_node);
        cluster.node(lagging_node).wait_logged(&["its log restarts after them"]);
        cluster.take(lagging_node).kill();
        cluster.verify(lagging_node).assert_success();
    }
    let last_index = last_index_on_disk(&cluster, lagging_node);
    wait_removed(&cluster, last_index);
    let leader = cluster.wait_leader(0);
    let leader_status = cluster.partition_status(leader, 0).expect("the node responds");
    let follower =
        leader_status["followers"].as_array().expect("a list").iter().find(|f| f["node"] == lagging_node);
    let follower = follower.expect("the leader lists each follower");
    assert!(u64_field(follower, "entries_behind") > 0, "{leader_status}");
    assert_eq!(
        follower["bytes_behind"],
        Value::Null,
        "some of the missing entries have been removed: {leader_status}"
    );

    cluster.start_node(lagging_node);
    load.wait_acked(500);
    let history = load.finish();
    cluster.wait_high_water(lagging_node, 0, last_acked(&history));
    let leader = cluster.wait_leader(0);
    wait_for("the leader to know that no follower lags", || {
        let followers = cluster.partition_status(leader, 0)?["followers"].clone();
        let caught_up = |follower: &Value| {
            ["entries_behind", "bytes_behind", "behind_ms"].iter().all(|field| follower[field] == 0)
        };
        followers.as_array()?.iter().all(caught_up).then_some(())
    });
    assert_same_suffix(&cluster, [leader, lagging_node]);

    // The follower now forms a quorum with the leader alone.
    let other_follower =
        cluster.nodes().find(|node| ![leader, lagging_node].contains(node)).expect("three nodes");
    cluster.take(other_follower).kill();
    assert_eq!(cluster.append_acked("one more\n", &[]).len(), 1);
    cluster.stop();
}

/// Asserts that the records that both nodes retain are equal, up to the last record.
fn assert_same_suffix(cluster: &Cluster, nodes: [u64; 2]) {
    let logs: Vec<Vec<Record>> = nodes.iter().map(|node| read_local(cluster, *node)).collect();
    let first_index =
        logs.iter().filter_map(|log| log.first()).map(|record| record.index).max().expect("records");
    let suffix =
        |log: &Vec<Record>| log.iter().filter(|r| r.index >= first_index).cloned().collect::<Vec<_>>();
    assert!(suffix(&logs[0]).len() > 100);
    assert_eq!(suffix(&logs[0]), suffix(&logs[1]));
}

/// A node that never had a replica of the partition gets one, although the beginning of the log has been removed.
#[test]
fn new_replica_joins_after_log_prefix_was_removed() {
    let mut cluster = Cluster::prepare(&ClusterSpec {
        nodes: 4,
        extra_config: SHORT_RETENTION_CONFIG,
        test_hooks: SHORT_RETENTION_HOOKS,
        ..ClusterSpec::default()
    });
    cluster.start_all();
    let membership = wait_for("a leader", || cluster.membership(0));
    let voters: Vec<u64> =
        membership["voters"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect();
    let new_node = cluster.nodes().find(|node| !voters.contains(node)).expect("four nodes, three replicas");

    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "20s"]);
    load.wait_acked(500);
    for node in &voters {
        wait_for(&format!("node {node} to remove something"), || {
            (u64_field(&cluster.partition_status(*node, 0)?, "low_water") > 100).then_some(())
        });
    }
    cluster
        .command(&["partition", "reconfigure", "0", "--expect", "0", "--voters", "1,2,3,4"])
        .assert_success();
    load.wait_acked(200);
    let history = load.finish();
    [voters[0], new_node].into_iter().for_each(|node| cluster.wait_high_water(node, 0, last_acked(&history)));
    let membership = wait_for("a leader", || cluster.membership(0));
    assert_eq!(membership["voters"], json!([1, 2, 3, 4]), "{membership}");
    assert_same_suffix(&cluster, [voters[0], new_node]);
    let log = read_local(&cluster, new_node);
    let first_index = log.first().expect("records").index;
    let retained: Vec<_> =
        history.into_iter().filter(|record| record.index.is_none_or(|index| index >= first_index)).collect();
    assert!(check_log(&log, &retained) > 100);
    cluster.stop();
}
