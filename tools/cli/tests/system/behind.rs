//! Replicas that were down until the others had removed the entries that they lack. They restart their logs after those
//! entries, and catch up.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;
use crate::history::{Load, Record, judge, last_acked, read_local};
use crate::kernel::rounds;
use crate::node::ProcessExt;
use serde_json::{Value, json};

/// Short retention, and shorter still for absent followers.
const SHORT: &str = "[retention]\nbytes = \"256KiB\"\nfollower_bytes = \"64KiB\"\nfollower_age = \"1s\"\n";

fn number(partition: &Value, field: &str) -> u64 {
    partition[field].as_u64().expect("a number")
}

/// Waits until no node that runs keeps the entry behind `last`.
fn wait_removed(cluster: &Cluster, last: u64) {
    for node in cluster.running() {
        wait_for(&format!("node {node} to remove entry {}", last + 1), || {
            (number(&cluster.partition(node, 0)?, "low_water") > last + 1).then_some(())
        });
    }
}

/// Returns the end of a node's log while the node is down. A log that has just restarted may hold no entry yet.
fn end_of(cluster: &Cluster, node: u64) -> u64 {
    let said = tidelog(&["wal", "dump", "--output", "json", cluster.place(node).data_name()]).succeeded();
    let lines = said.json();
    let own = lines.iter().filter(|line| line["partition"] == 0);
    let ends = own.filter_map(|line| match line["kind"] == "data" {
        true => line["index"].as_u64(),
        false => line["begins_behind_index"].as_u64(),
    });
    ends.max().expect("an entry, or the place of the next one")
}

/// The follower is killed repeatedly while it catches up, and each time the others move on. In the end its log matches
/// the leader's.
#[test]
fn a_follower_that_is_left_behind_comes_back_although_it_is_killed_meanwhile() {
    let mut cluster = Cluster::start(&Shape { extra: SHORT, ..Shape::default() });
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "20s"]);
    load.wait_acked(500);
    let leader = cluster.wait_leader(0);
    let behind = leader % 3 + 1;
    cluster.take(behind).kill();
    for _ in 0..rounds(4) {
        let last = end_of(&cluster, behind);
        wait_removed(&cluster, last);
        cluster.begin(behind);
        cluster.node(behind).wait_logged(&["its log begins anew"]);
        cluster.take(behind).kill();
        cluster.verify(behind).succeeded();
    }
    let last = end_of(&cluster, behind);
    wait_removed(&cluster, last);
    let leader = cluster.wait_leader(0);
    let told = cluster.partition(leader, 0).expect("it answers");
    let follower = told["followers"].as_array().expect("a list").iter().find(|f| f["node"] == behind);
    let follower = follower.expect("the leader names each follower");
    assert!(number(follower, "entries_behind") > 0, "{told}");
    assert_eq!(follower["bytes_behind"], Value::Null, "some of it is removed: {told}");

    cluster.start_node(behind);
    load.wait_acked(500);
    let told = load.finish();
    cluster.wait_high_water(behind, 0, last_acked(&told));
    let leader = cluster.wait_leader(0);
    wait_for("the leader to know that nobody is behind", || {
        let followers = cluster.partition(leader, 0)?["followers"].clone();
        let caught_up = |follower: &Value| {
            ["entries_behind", "bytes_behind", "behind_ms"].iter().all(|field| follower[field] == 0)
        };
        followers.as_array()?.iter().all(caught_up).then_some(())
    });
    same_end(&cluster, [leader, behind]);

    // The follower now forms a quorum with the leader alone.
    let other = cluster.nodes().find(|node| ![leader, behind].contains(node)).expect("three nodes");
    cluster.take(other).kill();
    assert_eq!(cluster.append_all("one more\n", &[]).len(), 1);
    cluster.stop();
}

/// Asserts that the records that both nodes keep are equal, up to the last one.
fn same_end(cluster: &Cluster, nodes: [u64; 2]) {
    let logs: Vec<Vec<Record>> = nodes.iter().map(|node| read_local(cluster, *node)).collect();
    let first = logs.iter().filter_map(|log| log.first()).map(|record| record.index).max().expect("records");
    let kept = |log: &Vec<Record>| log.iter().filter(|r| r.index >= first).cloned().collect::<Vec<_>>();
    assert!(kept(&logs[0]).len() > 100);
    assert_eq!(kept(&logs[0]), kept(&logs[1]));
}

/// A node that never had the partition gets it, although the log does not begin at its first entry any more.
#[test]
fn a_node_is_added_to_a_log_that_was_shortened() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 4, extra: SHORT, ..Shape::default() });
    cluster.start_all();
    let list = ["member", "list", "--partition", "0"];
    let view = wait_for("a leader", || cluster.command(&list).json().into_iter().next());
    let voters: Vec<u64> =
        view["voters"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect();
    let new = cluster.nodes().find(|node| !voters.contains(node)).expect("four nodes, three replicas");

    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "20s"]);
    load.wait_acked(500);
    for node in &voters {
        wait_for(&format!("node {node} to remove something"), || {
            (number(&cluster.partition(*node, 0)?, "low_water") > 100).then_some(())
        });
    }
    cluster.command(&["partition", "reconfigure", "0", "--expect", "0", "--voters", "1,2,3,4"]).succeeded();
    load.wait_acked(200);
    let told = load.finish();
    [voters[0], new].into_iter().for_each(|node| cluster.wait_high_water(node, 0, last_acked(&told)));
    let view = cluster.command(&list).json().remove(0);
    assert_eq!(view["voters"], json!([1, 2, 3, 4]), "{view}");
    same_end(&cluster, [voters[0], new]);
    let log = read_local(&cluster, new);
    let first = log.first().expect("records").index;
    let kept: Vec<_> = told.into_iter().filter(|one| one.index.is_none_or(|index| index >= first)).collect();
    assert!(judge(&log, &kept) > 100);
    cluster.stop();
}
