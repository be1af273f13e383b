//! `member add` and `member replace`. The simulator's scenarios have joins and replacements under faults.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, Shape};
use crate::command::tidelog;
use crate::node::{ProcessExt, free_address};
use serde_json::{Value, json};

/// The last line of a command that must succeed.
fn done(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.done(args).pop().expect("a line")
}

/// An emptied node comes back under its id, and its vote counts again. The directory that was lost is
/// refused, should it appear again.
#[test]
fn a_wiped_node_is_replaced_by_itself() {
    let mut cluster = Cluster::start(&Shape { partitions: 2, ..Shape::default() });
    let indexes = cluster.append_all("one\ntwo\n", &[]);
    let data = cluster.place(3).data.clone();
    let lost = data.with_extension("lost");
    cluster.take(3).kill();
    std::fs::rename(&data, &lost).expect("a rename");

    // Without --join it would be an initial member that votes again. The others refuse it, and say what to do.
    cluster.begin(3);
    cluster.node(3).wait_waiting(&[
        "another data directory",
        "tidelog serve --join",
        "tidelog member replace 3",
    ]);
    cluster.take(3).kill();

    // The node is not admitted yet. It waits, and the others are a majority without it.
    cluster.begin_joining(3);
    cluster.node(3).wait_waiting(&["joins a running cluster", "tidelog member replace 3"]);
    let address = cluster.address(3).to_string();
    cluster
        .command(&["member", "add", "3", "--address", &address])
        .refused(1, &["node 3 is a member with another data directory", "tidelog member replace 3"]);
    // The plan follows the core's map, and a partition that has just elected its leader may not have reported to it yet.
    wait_for("a plan that copies both replicas", || {
        let plan = done(&cluster, &["member", "replace", "3", "--dry-run"]);
        (plan["replicas_copied"] == 2).then_some(())
    });

    // The command times out at once, and is run again.
    wait_for("the replacement", || {
        let said = cluster.command(&["member", "replace", "3", "--timeout", "0s"]);
        if said.code != 0 {
            said.refused(1, &["give the command again"]);
        }
        (said.code == 0).then_some(())
    });
    cluster.node(3).wait_ready();
    for partition in [0, 1] {
        let view = done(&cluster, &["member", "list", "--partition", &partition.to_string()]);
        assert_eq!((&view["voters"], &view["learners"]), (&json!([1, 2, 3]), &json!([])), "{view}");
    }
    cluster.wait_high_water(3, 0, indexes[1]);
    // With one of the others gone, it is the majority's second vote.
    cluster.take(1).kill();
    cluster.wait_leader_among(0, &[2, 3]);
    let more = cluster.append_all("three\n", &[])[0];
    cluster.start_node(1);
    cluster.wait_high_water(1, 0, more);

    // The lost directory turns up. The others know by their logs that it was replaced, also after a restart.
    cluster.take(3).kill();
    cluster.kill_all();
    let new = data.with_extension("new");
    std::fs::rename(&data, &new).expect("a rename");
    std::fs::rename(&lost, &data).expect("a rename");
    for node in [1, 2] {
        cluster.begin(node);
    }
    cluster.wait_leader_among(0, &[1, 2]);
    cluster.begin(3);
    for node in [1, 2] {
        cluster.node(node).wait_logged(&["the data directory of node 3 was replaced"]);
    }
    // The replaced directory remembers this, even when no other node runs.
    let because = ["this data directory was replaced", "no longer votes"];
    cluster.node(3).wait_waiting(&because);
    cluster.kill_all();
    cluster.begin(3);
    cluster.node(3).wait_waiting(&because);
    cluster.take(3).kill();
    std::fs::rename(&data, &lost).expect("a rename");
    std::fs::rename(&new, &data).expect("a rename");
    cluster.start_all();
    cluster.wait_high_water(3, 0, more);
    cluster.stop();
}

/// Only the node's own configuration changes. It listens on a wildcard, and advertises a host name.
#[test]
fn a_founder_states_its_new_address() {
    let mut cluster = Cluster::start(&Shape::default());
    let port = free_address().port();
    let stated = format!("localhost:{port}");
    cluster.take(1).kill();
    cluster
        .place(1)
        .edit("[node]\n", &format!("[node]\nlisten = \"0.0.0.0:{port}\"\nadvertise = \"{stated}\"\n"));
    cluster.place(1).edit("[cluster]\n", "[security]\nmode = \"open\"\n[cluster]\n");
    cluster.start_node(1);
    let other = cluster.address(2).to_string();
    wait_for("node 2 to name the new address", || {
        let nodes = tidelog(&["status", "--cluster", &other, "--output", "json"]).json();
        nodes
            .iter()
            .any(|it| it["node"] == 1 && it["reachable"] == true && it["address"] == *stated)
            .then_some(())
    });
}

#[test]
fn what_cannot_join_says_why() {
    let mut cluster = Cluster::start(&Shape::default());
    let leader = cluster.wait_leader(CORE);
    let follower = leader % 3 + 1;
    let add = |cluster: &Cluster, node: u64, address: &str| {
        cluster.command(&["member", "add", &node.to_string(), "--address", address, "--timeout", "5s"])
    };

    // The address has no node, or another node.
    add(&cluster, 4, &free_address().to_string()).refused(1, &["nobody answers", "give the command again"]);
    let address = cluster.address(follower).to_string();
    add(&cluster, 4, &address).refused(1, &[&format!("node {follower} answers there, not node 4")]);

    // The id is that of a node that runs.
    let fourth = cluster.prepare_joined_node();
    let own = cluster.place(fourth).clone();
    let (as_4, taken) = (format!("id = {fourth}\n"), format!("id = {follower}\n"));
    let entry = |id: u64| format!("{{ id = {id}, address = \"{}\" }}", cluster.address(id));
    own.edit(&as_4, &taken);
    own.edit(&format!("  {},\n", entry(follower)), "");
    own.edit(&format!("{{ id = {fourth}, "), &format!("{{ id = {follower}, "));
    cluster.begin_joining(fourth);
    cluster.node(fourth).wait_waiting(&["joins a running cluster"]);
    let address = cluster.address(fourth).to_string();
    add(&cluster, follower, &address).refused(1, &[&format!("node {follower} runs already"), "another id"]);
    cluster.take(fourth).kill();
    std::fs::remove_dir_all(&own.data).expect("it is removed");

    // Another cluster's name.
    let fifth = cluster.prepare_joined_node();
    cluster.place(fifth).edit("\"acceptance\"", "\"other\"");
    cluster.begin_joining(fifth);
    cluster.node(fifth).wait_waiting(&["belongs to the cluster", "correct [cluster] name"]);
    add(&cluster, fifth, &cluster.address(fifth).to_string())
        .refused(1, &["belongs to the cluster", "\"other\""]);
    cluster.take(fifth).kill();

    cluster.append_all("here\n", &[]);
    assert_eq!(done(&cluster, &["member", "list"])["configuration"], 0, "nothing was changed");
}

/// Regression: the command barred an intact directory, and its dry run promised to copy the replica.
#[test]
fn the_only_replica_of_a_partition_is_given_up_only_by_force() {
    let mut cluster = Cluster::start(&Shape::default());
    done(&cluster, &["log", "create", "single", "--partitions", "3", "--replicas", "1"]);
    cluster.wipe(3);
    cluster.begin_joining(3);
    cluster.node(3).wait_waiting(&["joins a running cluster"]);
    cluster.command(&["member", "replace", "3"]).refused(1, &["the only full replica", "--force"]);
    wait_for("the replacement in the consistent core", || {
        let said = cluster.command(&["member", "replace", "3", "--force", "--timeout", "2s"]);
        said.stderr.contains("node 3 lacks").then_some(())
    });
    cluster.node(3).wait_ready();
    cluster.stop();
}
