//! The commands `node add` and `node replace`. Joins and replacements under faults are covered by the simulator's
//! scenarios.
//!
//! A joining node waits until the consistent core admits it.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::node::{ProcessExt, free_address};
use serde_json::{Value, json};

/// Runs a command that must succeed, and returns its last JSON line.
fn last_line(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.run_ok(args).pop().expect("a line")
}

/// A wiped node rejoins under its old id, and its vote counts again. The lost directory is rejected if it reappears.
#[test]
fn wiped_node_rejoins_under_its_old_id() {
    let mut cluster = Cluster::start(&ClusterSpec { partitions: 2, ..ClusterSpec::default() });
    let indexes = cluster.append_acked("one\ntwo\n", &[]);
    let data = cluster.paths(3).data.clone();
    let lost_dir = data.with_extension("lost");
    cluster.take(3).kill();
    std::fs::rename(&data, &lost_dir).expect("a rename");

    // Without `--join`, the node would act as one of the cluster's initial members, and vote again although it has
    // forgotten its earlier votes. The other nodes reject it, and explain what to do.
    cluster.spawn_node(3);
    cluster.node(3).wait_not_ready_because(&[
        "not the one it joined with",
        "tidelog serve --join",
        "tidelog node replace 3",
    ]);
    cluster.take(3).kill();

    // The node is not admitted yet, so it waits. `node add` rejects it, because its id already belongs to a member.
    cluster.spawn_joining(3);
    cluster.node(3).wait_not_ready_because(&["waiting to be added to the cluster", "tidelog node replace 3"]);
    let address = cluster.address(3).to_string();
    cluster.command(&["node", "add", "3", "--address", &address]).assert_failure(
        1,
        &["node 3 is already a member, with a different data directory", "tidelog node replace 3"],
    );
    // Retry, because the plan is computed from the consistent core's map of partitions to nodes, and a partition that
    // has just elected its leader may not have reported its members to the core yet.
    wait_for("a plan that copies both replicas", || {
        let plan = last_line(&cluster, &["node", "replace", "3", "--dry-run"]);
        (plan["replicas_copied"] == 2).then_some(())
    });

    // With a zero timeout, the command gives up at once. Running it again must resume the replacement.
    wait_for("the replacement", || {
        let output = cluster.command(&["node", "replace", "3", "--timeout", "0s"]);
        if output.code != 0 {
            output.assert_failure(1, &["run the command again"]);
        }
        (output.code == 0).then_some(())
    });
    cluster.node(3).wait_ready();
    for partition in [0, 1] {
        let membership = wait_for("a leader", || cluster.membership(partition));
        assert_eq!(
            (&membership["voters"], &membership["learners"]),
            (&json!([1, 2, 3]), &json!([])),
            "{membership}"
        );
    }
    cluster.wait_high_water(3, 0, indexes[1]);
    // With one of the other nodes down, the new node provides the second vote of the quorum.
    cluster.take(1).kill();
    cluster.wait_leader_among(0, &[2, 3]);
    let last_index = cluster.append_acked("three\n", &[])[0];
    cluster.start_node(1);
    cluster.wait_high_water(1, 0, last_index);

    // The lost directory reappears. The other nodes know from their logs that it was replaced, even after a restart.
    cluster.take(3).kill();
    cluster.kill_all();
    let new_dir = data.with_extension("new");
    std::fs::rename(&data, &new_dir).expect("a rename");
    std::fs::rename(&lost_dir, &data).expect("a rename");
    for node in [1, 2] {
        cluster.spawn_node(node);
    }
    cluster.wait_leader_among(0, &[1, 2]);
    cluster.spawn_node(3);
    for node in [1, 2] {
        cluster.node(node).wait_logged(&["the data directory of node 3 was replaced"]);
    }
    // The node persists that its directory was replaced, so it still knows after a restart with no other node running.
    let reason = ["this data directory was replaced", "no longer votes"];
    cluster.node(3).wait_not_ready_because(&reason);
    cluster.kill_all();
    cluster.spawn_node(3);
    cluster.node(3).wait_not_ready_because(&reason);
    cluster.take(3).kill();
    std::fs::rename(&data, &lost_dir).expect("a rename");
    std::fs::rename(&new_dir, &data).expect("a rename");
    cluster.start_all();
    cluster.wait_high_water(3, 0, last_index);
    cluster.stop();
}

/// Only the node's own configuration changes. It listens on a wildcard address, and advertises a host name.
#[test]
fn initial_member_advertises_its_new_address() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let port = free_address().port();
    let advertised = format!("localhost:{port}");
    cluster.take(1).kill();
    cluster.paths(1).edit_config(
        "[node]\n",
        &format!("[node]\nlisten = \"0.0.0.0:{port}\"\nadvertise = \"{advertised}\"\n"),
    );
    cluster.paths(1).edit_config("[cluster]\n", "[security]\nmode = \"plaintext\"\n[cluster]\n");
    cluster.start_node(1);
    let node_2_address = cluster.address(2).to_string();
    wait_for("node 2 to report the new address", || {
        let nodes = tidelog(&["status", "--cluster", &node_2_address, "--output", "json"]).json();
        nodes
            .iter()
            .any(|status| {
                status["node"] == 1 && status["reachable"] == true && status["address"] == *advertised
            })
            .then_some(())
    });
}

#[test]
fn failed_join_reports_its_reason() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let leader = cluster.wait_leader(CORE);
    let follower = leader % 3 + 1;
    let add = |cluster: &Cluster, node: u64, address: &str| {
        cluster.command(&["node", "add", &node.to_string(), "--address", address, "--timeout", "5s"])
    };

    // There is no node at the address, or a different node.
    add(&cluster, 4, &free_address().to_string())
        .assert_failure(1, &["cannot connect to that address", "run the command again"]);
    let address = cluster.address(follower).to_string();
    add(&cluster, 4, &address)
        .assert_failure(1, &[&format!("found node {follower} at that address, not node 4")]);

    // The new node is configured with the id of a running node.
    let fourth_node = cluster.prepare_joining_node();
    let paths = cluster.paths(fourth_node).clone();
    let own_id_line = format!("id = {fourth_node}\n");
    let taken_id_line = format!("id = {follower}\n");
    let member_entry = |id: u64| format!("{{ id = {id}, address = \"{}\" }}", cluster.address(id));
    paths.edit_config(&own_id_line, &taken_id_line);
    paths.edit_config(&format!("  {},\n", member_entry(follower)), "");
    paths.edit_config(&format!("{{ id = {fourth_node}, "), &format!("{{ id = {follower}, "));
    cluster.spawn_joining(fourth_node);
    cluster.node(fourth_node).wait_not_ready_because(&["waiting to be added to the cluster"]);
    let address = cluster.address(fourth_node).to_string();
    add(&cluster, follower, &address)
        .assert_failure(1, &[&format!("node {follower} is already running"), "a different id"]);
    cluster.take(fourth_node).kill();
    std::fs::remove_dir_all(&paths.data).expect("the removal succeeds");

    // The node is configured with another cluster's name.
    let fifth_node = cluster.prepare_joining_node();
    cluster.paths(fifth_node).edit_config("\"acceptance\"", "\"other\"");
    cluster.spawn_joining(fifth_node);
    cluster.node(fifth_node).wait_not_ready_because(&["belongs to cluster", "correct [cluster] name"]);
    add(&cluster, fifth_node, &cluster.address(fifth_node).to_string())
        .assert_failure(1, &["belongs to cluster", "\"other\""]);
    cluster.take(fifth_node).kill();

    cluster.append_acked("here\n", &[]);
    assert_eq!(
        wait_for("a leader", || cluster.membership(tidelog_types::PartitionId::CORE.get()))["configuration"],
        0,
        "the membership must be unchanged"
    );
}

/// Regression: `node replace` shut out a data directory that held the only replica of a partition, even if that
/// directory was intact, and its dry run promised to copy the replica.
#[test]
fn discarding_only_replica_requires_force() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    last_line(&cluster, &["log", "create", "single", "--partitions", "3", "--replicas", "1"]);
    cluster.wipe(3);
    cluster.spawn_joining(3);
    cluster.node(3).wait_not_ready_because(&["waiting to be added to the cluster"]);
    cluster.command(&["node", "replace", "3"]).assert_failure(1, &["the only full replica", "--force"]);
    // With `--force`, the node is admitted. The command still times out, because the lost replica cannot be copied.
    wait_for("the replacement in the consistent core", || {
        let output = cluster.command(&["node", "replace", "3", "--force", "--timeout", "2s"]);
        output.stderr.contains("node 3 is still missing").then_some(())
    });
    cluster.node(3).wait_ready();
    cluster.stop();
}
