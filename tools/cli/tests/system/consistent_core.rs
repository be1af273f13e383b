//! The consistent core: nodes join and leave as a whole, and partitions follow them.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;
use crate::history::{Load, judge, last_acked, read_local};
use crate::node::ProcessExt;
use serde_json::{Value, json};
use std::collections::BTreeMap;
use tidelog_net::{Client, ClientOptions};

/// The members of the core.
fn joined_now(cluster: &Cluster) -> Vec<Value> {
    cluster.done(&["member", "list", "--partition", "core"])
}

/// Partitions on each node, once nothing moves.
fn loads(cluster: &Cluster) -> BTreeMap<u64, usize> {
    let partitions = wait_for("partitions that do not move", || {
        let partitions = cluster.done(&["partition", "list"]);
        partitions.iter().all(|partition| partition["moves"].is_null()).then_some(partitions)
    });
    let mut loads = BTreeMap::new();
    for voters in partitions.iter().filter_map(|partition| partition["voters"].as_array()) {
        voters.iter().filter_map(Value::as_u64).for_each(|node| *loads.entry(node).or_default() += 1);
    }
    loads
}

/// A node joins, one is killed and removed, and one is drained, all under load. The partitions follow, and nothing is lost.
#[test]
fn partitions_follow_nodes_that_come_and_go() {
    let mut cluster = Cluster::start(&Shape { partitions: 8, ..Shape::default() });
    let load = Load::start(&cluster, "load", &["--in-flight", "16", "--timeout", "20s"]);
    load.wait_acked(100);
    // This client knows only the node that will leave.
    let client = Client::connect(ClientOptions::new(vec![cluster.address(2)])).expect("a client");
    let partition = client.cluster().open_log("default").wait().expect("an answer").partition_for("a key");
    let explained = &cluster.done(&["partition", "explain", "--key", "a key"])[0];
    assert_eq!(explained["partition"], partition.id().get(), "all programs agree");
    partition.append("before").wait().expect("it is appended");

    let fourth = cluster.prepare_joined_node();
    cluster.begin_joining(fourth);
    let address = cluster.address(fourth).to_string();
    let forecast = |cluster: &Cluster, args: &[&str]| {
        cluster.done(&[args, &["--dry-run"]].concat()).pop().expect("a sum")
    };
    // The planner leaves partitions alone until their leaders have reported.
    wait_for("a forecast", || {
        (forecast(&cluster, &["member", "add", "4", "--address", &address])["replicas_copied"] == 6)
            .then_some(())
    });
    cluster.done(&["member", "add", "4", "--address", &address]);
    cluster.node(fourth).wait_ready();
    wait_for("a level cluster", || {
        (loads(&cluster) == [(1, 6), (2, 6), (3, 6), (4, 6)].into()).then_some(())
    });
    let members = |cluster: &Cluster| joined_now(cluster)[0]["configuration"].clone();
    let before = members(&cluster);
    for node in ["1", "2", "3", "4"] {
        // The core's leader is a member like the others.
        cluster.done(&["member", "add", node]);
        assert_eq!(members(&cluster), before, "{node} is a member");
    }
    for (args, moved) in
        [(["node", "drain", "2"], 6), (["member", "remove", "2"], 6), (["node", "undrain", "2"], 0)]
    {
        assert_eq!(forecast(&cluster, &args)["partitions_moved"], moved, "{args:?}");
    }
    let explained = &cluster.done(&["partition", "explain", "0"])[0];
    let drained = explained["nodes"].as_array().into_iter().flatten().any(|node| node["drained"] == true);
    assert!(!drained, "a dry run changes nothing: {explained}");
    assert_eq!(explained["nodes"].as_array().map(Vec::len), Some(4), "{explained}");

    // A dead node can still be removed.
    cluster.take(2).kill();
    cluster.done(&["member", "remove", "2", "--timeout", "60s"]);
    assert_eq!(loads(&cluster), [(1, 8), (3, 8), (4, 8)].into());
    let again = tidelog(&["member", "remove", "2", "--cluster", &cluster.contact()]);
    assert!(again.code == 0 && again.stdout.contains("nothing is to be done"), "it has left: {again:?}");
    cluster.command(&["node", "drain", "99"]).refused(1, &["node 99 is no member of the cluster"]);
    let statuses = wait_for("a status of the nodes that are left", || {
        let said = tidelog(&["status", "--cluster", &cluster.address(1).to_string(), "--output", "json"]);
        (said.code == 0).then(|| said.json())
    });
    let nodes: Vec<_> = statuses.iter().map(|line| line["node"].clone()).collect();
    assert!(!nodes.contains(&json!(2)), "it has left: {nodes:?}");

    // No other node could hold the replicas, so only the leaderships move.
    assert_eq!(forecast(&cluster, &["node", "drain", "4"])["replicas_kept"], 8);
    let drained = &cluster.done(&["node", "drain", "4"])[0];
    assert_eq!(
        (&drained["leads"], &drained["holds"], &drained["keeps"]),
        (&json!(0), &json!(0), &json!(8)),
        "{drained}"
    );
    cluster.done(&["node", "drain", "3"]);
    cluster
        .command(&["node", "drain", "1", "--timeout", "1h"])
        .refused(1, &["no other node could take over"]);
    cluster.done(&["node", "undrain", "3"]);
    cluster.done(&["node", "undrain", "4"]);
    cluster
        .command(&["member", "remove", "4"])
        .refused(1, &["only 2 nodes on different hosts could hold them", "--force"]);

    partition.append("after").wait().expect("the client finds the others");
    load.wait_acked(100);
    let told = load.finish();
    for node in [1, 3, 4] {
        cluster.wait_high_water(node, 0, last_acked(&told));
        assert!(judge(&read_local(&cluster, node), &told) >= 200, "node {node}");
    }
    cluster.stop();
}

/// Zones, and moves that an operator stops.
#[test]
fn operators_decide_about_zones_and_balance() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 4, partitions: 4, ..Shape::default() });
    for (node, zone) in (1..).zip(["a", "a", "b", "c"]) {
        cluster.place(node).edit("[node]\n", &format!("[node]\nzone = \"{zone}\"\n"));
    }
    cluster.start_all();
    wait_for("four members of the core", || {
        let core = cluster.command(&["member", "list", "--partition", "core"]).json().pop()?;
        (core["voters"].as_array()?.len() == 3 && core["learners"].as_array()?.len() == 1).then_some(())
    });
    assert_eq!(loads(&cluster).values().sum::<usize>(), 12);
    let apart = |partition: &Value| {
        let voters = partition["voters"].as_array().cloned().unwrap_or_default();
        !(voters.contains(&json!(1)) && voters.contains(&json!(2)))
    };
    wait_for("replicas in three zones", || {
        cluster.done(&["partition", "list"]).iter().all(apart).then_some(())
    });
    cluster.done(&["partition", "balance", "on"]);
    cluster.done(&["partition", "balance", "off"]);
    wait_for("the last moves to end", || {
        let said = tidelog(&["partition", "cancel", "0", "--cluster", &cluster.contact()]).succeeded();
        said.stdout.contains("partition 0 does not move").then_some(())
    });
    // An operator decides, while the cluster does not level the loads.
    let voters = |partition: &str| {
        let list = cluster.done(&["partition", "explain", partition]).remove(0);
        (list["voters"].as_array().cloned().unwrap_or_default(), list["moves"].is_null())
    };
    let (before, _) = voters("1");
    let from = before[0].as_u64().expect("a node");
    let to = (1..=4).find(|node| !before.contains(&json!(node))).expect("a node");
    cluster.done(&["partition", "move", "1", "--from", &from.to_string(), "--to", &to.to_string(), "--wait"]);
    let (now, rests) = voters("1");
    assert!(rests && now.contains(&json!(to)) && !now.contains(&json!(from)), "{now:?}");
    let (gone, there) = (from.to_string(), to.to_string());
    let again = ["partition", "move", "1", "--from", &gone, "--to", &there, "--cluster", &cluster.contact()];
    let again = tidelog(&again);
    assert!(again.code == 0 && again.stdout.contains("nothing moves"), "{again:?}");
    cluster
        .command(&["partition", "move", "1", "--from", &to.to_string(), "--to", "9"])
        .refused(1, &["node 9 is no member of the cluster"]);
    cluster.take(from).kill();
    cluster
        .command(&["partition", "move", "1", "--from", &to.to_string(), "--to", &from.to_string()])
        .refused(1, &["does not answer", "start it first"]);
    cluster.command(&["partition", "explain", "9"]).refused(1, &["no partition 9"]);
    cluster.stop();
}

/// Regression: the old replica asked only the members that it knew, and these had left as well. So it never ended, and
/// blocked the next replica on its node.
#[test]
fn a_replica_ends_though_all_members_that_it_knew_left_while_it_was_away() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 6, ..Shape::default() });
    cluster.start_all();
    cluster.append_all("first\n", &[]);
    cluster.done(&["partition", "balance", "off"]);
    let old: Vec<u64> = loads(&cluster).into_keys().collect();
    let new: Vec<u64> = cluster.nodes().filter(|node| !old.contains(node)).collect();
    let moves = |cluster: &Cluster, from: u64, to: u64| {
        let args = ["partition", "move", "0", "--from", &from.to_string(), "--to", &to.to_string()];
        wait_for("the move to be accepted", || (cluster.command(&args).code == 0).then_some(()));
        wait_for("the move", || loads(cluster).contains_key(&to).then_some(()));
    };
    cluster.wait_high_water(old[0], 0, 2);
    cluster.take(old[0]).kill();
    old.iter().zip(&new).for_each(|(from, to)| moves(&cluster, *from, *to));
    cluster.start_node(old[0]);
    moves(&cluster, new[0], old[0]);
    let last = cluster.append_all("second\n", &[])[0];
    cluster.wait_high_water(old[0], 0, last);
    cluster.stop();
}
