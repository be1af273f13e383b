//! Cluster membership and placement through the consistent core. Nodes join and leave the cluster, and replicas move
//! accordingly.
//!
//! `wait_high_water(node, partition, index)` waits until a node knows that the index is committed.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::history::{Load, check_log, last_acked, read_local};
use crate::node::ProcessExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tidelog_net::{Client, ClientOptions};

/// Returns the membership of the consistent core.
fn core_membership(cluster: &Cluster) -> Value {
    wait_for("a leader of the core", || cluster.membership(tidelog_types::PartitionId::CORE.get()))
}

/// Waits until no partition is moving, and returns the number of replicas on each node.
fn settled_replica_counts(cluster: &Cluster) -> BTreeMap<u64, usize> {
    let partitions = wait_for("all moves to end", || {
        let partitions = cluster.run_ok(&["partition", "list"]);
        partitions.iter().all(|partition| partition["moves"].is_null()).then_some(partitions)
    });
    let mut counts = BTreeMap::new();
    for voters in partitions.iter().filter_map(|partition| partition["voters"].as_array()) {
        voters.iter().filter_map(Value::as_u64).for_each(|node| *counts.entry(node).or_default() += 1);
    }
    counts
}

/// One node joins, one is killed and removed, and one is drained, all under load. The replicas move accordingly, and no
/// record is lost.
#[test]
fn replicas_rebalance_as_nodes_join_and_leave() {
    let mut cluster = Cluster::start(&ClusterSpec { partitions: 8, ..ClusterSpec::default() });
    let load = Load::start(&cluster, "load", &["--in-flight", "16", "--timeout", "20s"]);
    load.wait_acked(100);
    // This client knows only the node that will leave.
    let client = Client::connect(ClientOptions::new(vec![cluster.address(2)])).expect("a client");
    let partition = client.cluster().open_log("default").wait().expect("a response").partition_for("a key");
    let placement = &cluster.run_ok(&["partition", "explain", "--routing-key", "a key"])[0];
    assert_eq!(
        placement["partition"],
        partition.id().get(),
        "the client library and the CLI route the key alike"
    );
    partition.append("before").wait().expect("the append succeeds");

    let fourth_node = cluster.prepare_joining_node();
    cluster.spawn_joining(fourth_node);
    let address = cluster.address(fourth_node).to_string();
    let dry_run = |cluster: &Cluster, args: &[&str]| {
        cluster.run_ok(&[args, &["--dry-run"]].concat()).pop().expect("a summary line")
    };
    // The planner does not move a partition until its leader has reported to the consistent core. It then gives the new
    // node a quarter of the 24 replicas (8 partitions with 3 each).
    wait_for("the dry run to plan six moves", || {
        (dry_run(&cluster, &["node", "add", "4", "--address", &address])["replicas_copied"] == 6)
            .then_some(())
    });
    cluster.run_ok(&["node", "add", "4", "--address", &address]);
    cluster.node(fourth_node).wait_ready();
    wait_for("a balanced cluster", || {
        (settled_replica_counts(&cluster) == [(1, 6), (2, 6), (3, 6), (4, 6)].into()).then_some(())
    });
    let core_configuration = |cluster: &Cluster| core_membership(cluster)["configuration"].clone();
    let configuration_before = core_configuration(&cluster);
    for node in ["1", "2", "3", "4"] {
        // Adding an existing member changes nothing, even if it is the core's leader.
        cluster.run_ok(&["node", "add", node]);
        assert_eq!(core_configuration(&cluster), configuration_before, "node {node} was already a member");
    }
    for (args, expected_moves) in
        [(["node", "drain", "2"], 6), (["node", "remove", "2"], 6), (["node", "undrain", "2"], 0)]
    {
        assert_eq!(dry_run(&cluster, &args)["partitions_moved"], expected_moves, "{args:?}");
    }
    let placement = &cluster.run_ok(&["partition", "explain", "0"])[0];
    let is_any_drained =
        placement["nodes"].as_array().into_iter().flatten().any(|node| node["drained"] == true);
    assert!(!is_any_drained, "a dry run changes nothing: {placement}");
    assert_eq!(placement["nodes"].as_array().map(Vec::len), Some(4), "{placement}");

    // A dead node can still be removed.
    cluster.take(2).kill();
    cluster.run_ok(&["node", "remove", "2", "--timeout", "60s"]);
    assert_eq!(settled_replica_counts(&cluster), [(1, 8), (3, 8), (4, 8)].into());
    let repeated_removal = tidelog(&["node", "remove", "2", "--cluster", &cluster.cluster_addresses()]);
    assert!(
        repeated_removal.code == 0 && repeated_removal.stdout.contains("nothing to do"),
        "node 2 has already been removed: {repeated_removal:?}"
    );
    cluster.command(&["node", "drain", "99"]).assert_failure(1, &["node 99 is not a member of the cluster"]);
    let statuses = wait_for("a status of the remaining nodes", || {
        let output = tidelog(&["status", "--cluster", &cluster.address(1).to_string(), "--output", "json"]);
        (output.code == 0).then(|| output.json())
    });
    let nodes: Vec<_> = statuses.iter().map(|line| line["node"].clone()).collect();
    assert!(!nodes.contains(&json!(2)), "node 2 has been removed: {nodes:?}");

    // With three nodes left, no other node could hold the replicas, so only the leaderships move. In the output,
    assert_eq!(dry_run(&cluster, &["node", "drain", "4"])["replicas_kept"], 8);
    let drain_report = &cluster.run_ok(&["node", "drain", "4"])[0];
    assert_eq!(
        (
            &drain_report["leaderships"],
            &drain_report["movable_replicas"],
            &drain_report["unmovable_replicas"]
        ),
        (&json!(0), &json!(0), &json!(8)),
        "{drain_report}"
    );
    cluster.run_ok(&["node", "drain", "3"]);
    // The last node that is not drained cannot give its leaderships away, and the command must fail at once.
    cluster
        .command(&["node", "drain", "1", "--timeout", "1h"])
        .assert_failure(1, &["no other node could take over"]);
    cluster.run_ok(&["node", "undrain", "3"]);
    cluster.run_ok(&["node", "undrain", "4"]);
    cluster
        .command(&["node", "remove", "4"])
        .assert_failure(1, &["only 2 nodes on different hosts could hold them", "--force"]);

    partition.append("after").wait().expect("the client finds the remaining nodes although node 2 is gone");
    load.wait_acked(100);
    let history = load.finish();
    for node in [1, 3, 4] {
        cluster.wait_high_water(node, 0, last_acked(&history));
        assert!(check_log(&read_local(&cluster, node), &history) >= 200, "node {node}");
    }
    cluster.stop();
}

/// Replicas are spread over zones, and an operator can turn balancing off and move replicas by hand.
#[test]
fn operators_control_zones_balancing_and_moves() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 4, partitions: 4, ..ClusterSpec::default() });
    for (node, zone) in (1..).zip(["a", "a", "b", "c"]) {
        cluster.paths(node).edit_config("[node]\n", &format!("[node]\nzone = \"{zone}\"\n"));
    }
    cluster.start_all();
    // Every node has a replica of the core, but only three of the four vote.
    wait_for("four members of the core", || {
        let core = core_membership(&cluster);
        (core["voters"].as_array()?.len() == 3 && core["learners"].as_array()?.len() == 1).then_some(())
    });
    assert_eq!(settled_replica_counts(&cluster).values().sum::<usize>(), 12);
    // Only nodes 1 and 2 share a zone.
    let spans_three_zones = |partition: &Value| {
        let voters = partition["voters"].as_array().cloned().unwrap_or_default();
        !(voters.contains(&json!(1)) && voters.contains(&json!(2)))
    };
    wait_for("replicas in three zones", || {
        cluster.run_ok(&["partition", "list"]).iter().all(spans_three_zones).then_some(())
    });
    cluster.run_ok(&["cluster", "set", "--balancing", "on"]);
    cluster.run_ok(&["cluster", "set", "--balancing", "off"]);
    wait_for("the last moves to end", || {
        let output =
            tidelog(&["partition", "move", "0", "--cancel", "--cluster", &cluster.cluster_addresses()])
                .assert_success();
        output.stdout.contains("partition 0 is not moving").then_some(())
    });
    // An operator moves a replica by hand while automatic balancing is off.
    let voters_and_settled = |partition: &str| {
        let placement = cluster.run_ok(&["partition", "explain", partition]).remove(0);
        (placement["voters"].as_array().cloned().unwrap_or_default(), placement["moves"].is_null())
    };
    let (voters_before, _) = voters_and_settled("1");
    let from = voters_before[0].as_u64().expect("a node");
    let to = (1..=4).find(|node| !voters_before.contains(&json!(node))).expect("a node");
    cluster.run_ok(&[
        "partition",
        "move",
        "1",
        "--from",
        &from.to_string(),
        "--to",
        &to.to_string(),
        "--wait",
    ]);
    let (voters_after, is_settled) = voters_and_settled("1");
    assert!(
        is_settled && voters_after.contains(&json!(to)) && !voters_after.contains(&json!(from)),
        "{voters_after:?}"
    );
    let from_arg = from.to_string();
    let to_arg = to.to_string();
    let move_args = [
        "partition",
        "move",
        "1",
        "--from",
        &from_arg,
        "--to",
        &to_arg,
        "--cluster",
        &cluster.cluster_addresses(),
    ];
    let repeated_move = tidelog(&move_args);
    assert!(repeated_move.code == 0 && repeated_move.stdout.contains("nothing to move"), "{repeated_move:?}");
    cluster
        .command(&["partition", "move", "1", "--from", &to.to_string(), "--to", "9"])
        .assert_failure(1, &["node 9 is not a member of the cluster"]);
    cluster.take(from).kill();
    cluster
        .command(&["partition", "move", "1", "--from", &to.to_string(), "--to", &from.to_string()])
        .assert_failure(1, &["is unreachable", "start the node first"]);
    cluster.command(&["partition", "explain", "9"]).assert_failure(1, &["no partition 9"]);
    cluster.stop();
}

/// Regression: a node was offline while its replica was moved away. After the restart, the stale replica asked only the
/// members that it knew whether it still belonged to the partition, and those had left as well. So it was never
/// deleted, and blocked the next replica of the partition on its node.
#[test]
fn stale_replica_is_deleted_after_all_known_members_left() {
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 6, ..ClusterSpec::default() });
    cluster.start_all();
    cluster.append_acked("first\n", &[]);
    cluster.run_ok(&["cluster", "set", "--balancing", "off"]);
    let old_members: Vec<u64> = settled_replica_counts(&cluster).into_keys().collect();
    let new_members: Vec<u64> = cluster.nodes().filter(|node| !old_members.contains(node)).collect();
    let move_replica = |cluster: &Cluster, from: u64, to: u64| {
        let args = ["partition", "move", "0", "--from", &from.to_string(), "--to", &to.to_string()];
        wait_for("the move to be accepted", || (cluster.command(&args).code == 0).then_some(()));
        wait_for("the move", || settled_replica_counts(cluster).contains_key(&to).then_some(()));
    };
    // Index 2 is the appended record.
    cluster.wait_high_water(old_members[0], 0, 2);
    cluster.take(old_members[0]).kill();
    old_members.iter().zip(&new_members).for_each(|(from, to)| move_replica(&cluster, *from, *to));
    cluster.start_node(old_members[0]);
    move_replica(&cluster, new_members[0], old_members[0]);
    let last_index = cluster.append_acked("second\n", &[])[0];
    cluster.wait_high_water(old_members[0], 0, last_index);
    cluster.stop();
}
