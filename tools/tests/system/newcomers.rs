//! Nodes join a running cluster, and take the place of nodes whose directories are lost.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, Shape};
use crate::command::{PROGRAM, tidelog, tidelog_with};
use crate::history::{Load, judge, judge_all, last_acked, read_local};
use crate::node::free_address;
use serde_json::{Value, json};
use std::time::Duration;
use tidelog::{Index, Level, NodeId, PartitionId};
use tidelog_net::{Client, ClientOptions, Target};

/// The last line of a command that must succeed.
fn done(cluster: &Cluster, args: &[&str]) -> Value {
    cluster.done(args).pop().expect("a line")
}

/// A node that the cluster was not formed with becomes a voter under load, and a founder leaves for good.
/// Nothing is lost, and the cluster starts again without the founder.
#[test]
fn a_fourth_node_joins_and_a_founder_leaves() {
    let mut cluster = Cluster::start(&Shape::default());
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "20s"]);
    load.wait_acked(300);

    cluster.command(&["member", "add", "4", "--dry-run"]).refused(1, &["node 4 is not known here"]);
    let fourth = cluster.prepare_newcomer();
    cluster.command(&["member", "add", "4"]).refused(1, &["node 4 is not known here", "--address"]);
    cluster.begin_joining(fourth);
    cluster.node(fourth).wait_waiting(&["joins a running cluster", "tidelog member add 4 --address"]);
    let status = cluster.status(fourth).expect("it answers");
    assert_eq!((&status["cluster"], &status["partitions"]), (&"".into(), &json!([])), "{status}");

    let address = cluster.address(fourth).to_string();
    let partition = ["--partition", "0"];
    let added = done(&cluster, &[&["member", "add", "4", "--address", &address], &partition[..]].concat());
    assert_eq!((&added["voters"], &added["learners"]), (&json!([1, 2, 3]), &json!([4])), "{added}");
    cluster.node(fourth).wait_ready();
    done(&cluster, &[&["member", "promote", "4"], &partition[..]].concat());
    let left = done(&cluster, &[&["member", "remove", "1"], &partition[..]].concat());
    assert_eq!(left["voters"], json!([2, 3, 4]), "{left}");
    cluster.take(1).kill();
    load.wait_acked(300);
    let told = load.finish();

    // It comes back with an empty directory. It is still a member of the consistent core, by the one that is lost.
    std::fs::remove_dir_all(&cluster.place(1).data).expect("it is removed");
    cluster.begin_joining(1);
    cluster.node(1).wait_waiting(&["joins a running cluster", "tidelog member add 1"]);
    let core = done(&cluster, &["member", "replace", "1", "--timeout", "20s"]);
    assert_eq!(
        (&core["partition"], &core["voters"]),
        (&json!(CORE), &json!([1, 2, 3])),
        "it votes again: {core}"
    );
    // Node 4 is no member of the core, and would have to be told the address.
    cluster.make_leader(2, 0);
    let added = done(&cluster, &[&["member", "add", "1"], &partition[..]].concat());
    assert_eq!((&added["voters"], &added["learners"]), (&json!([2, 3, 4]), &json!([1])), "{added}");

    // Clients find the newcomer through any other node.
    let one = tidelog(&["status", "--cluster", &cluster.address(2).to_string(), "--output", "json"]);
    assert!(one.json().iter().any(|line| line["node"] == 4 && line["reachable"] == true), "{one:?}");
    // Its vote counts, and it knows the others by its log.
    cluster.kill_all();
    for node in [3, 4] {
        cluster.begin(node);
    }
    cluster.wait_leader_among(0, &[3, 4]);
    cluster.start_node(2);
    cluster.append_all("after\n", &[]);
    for node in [2, 3, 4] {
        cluster.wait_high_water(node, 0, last_acked(&told));
        let log = read_local(&cluster, node);
        let log: Vec<_> = log.into_iter().filter(|record| record.payload != "after").collect();
        assert!(judge(&log, &told) >= 600, "node {node}");
    }
    cluster.stop();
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

    // Without --join it would be a founder that votes again: the others refuse it, and say what to do.
    cluster.begin(3);
    cluster.node(3).wait_waiting(&[
        "another data directory",
        "tidelog serve --join",
        "tidelog member replace 3",
    ]);
    cluster.take(3).kill();

    // Nobody has admitted it: it waits, and the others are a majority without it.
    cluster.begin_joining(3);
    cluster.node(3).wait_waiting(&["joins a running cluster", "tidelog member replace 3"]);
    let address = cluster.address(3).to_string();
    cluster
        .command(&["member", "add", "3", "--address", &address, "--partition", "0"])
        .refused(1, &["node 3 is a member with another data directory", "tidelog member replace 3"]);
    let plan = done(&cluster, &["member", "replace", "3", "--dry-run"]);
    assert_eq!(
        (&plan["configuration"], plan["steps"].as_array().map(Vec::len)),
        (&json!(0), Some(3)),
        "{plan}"
    );

    // It is interrupted after each step, and given again.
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
    // It remembers that, also where nobody else could tell it.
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

/// The directory that was just admitted is lost as well. The command used to say that all was done.
#[test]
fn a_node_that_is_emptied_again_at_once_is_replaced_again() {
    let mut cluster = Cluster::start(&Shape::default());
    let mut last = 0;
    for round in 0..3 {
        cluster.take(3).kill();
        std::fs::remove_dir_all(&cluster.place(3).data).expect("it is removed");
        cluster.begin_joining(3);
        let replaced = done(&cluster, &["member", "replace", "3", "--timeout", "40s"]);
        assert_eq!(replaced["voters"], json!([1, 2, 3]), "{replaced}");
        assert!(replaced["configuration"].as_u64() > Some(last), "round {round}: {replaced}");
        last = replaced["configuration"].as_u64().expect("an index");
    }
    cluster.node(3).wait_ready();
    cluster.stop();
}

/// The command took three voters for enough, and left the fourth out.
#[test]
fn one_of_four_voters_is_replaced_and_votes_again() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 4, ..Shape::default() });
    cluster.start_all();
    wait_for("the core", || (cluster.command(&["partition", "balance", "off"]).code == 0).then_some(()));
    let list = || cluster.command(&["member", "list", "--partition", "0"]).json().pop();
    let now = wait_for("a leader", list)["configuration"].to_string();
    done(&cluster, &["partition", "reconfigure", "0", "--expect", &now, "--voters", "1,2,3,4"]);
    cluster.take(3).kill();
    std::fs::remove_dir_all(&cluster.place(3).data).expect("it is removed");
    cluster.begin_joining(3);
    let replaced = done(&cluster, &["member", "replace", "3", "--partition", "0", "--timeout", "40s"]);
    assert_eq!(replaced["voters"], json!([1, 2, 3, 4]), "{replaced}");
}

/// The command said that it was done, and clients were still sent to the old address.
#[test]
fn the_new_address_of_a_founder_belongs_into_the_configuration() {
    let mut cluster = Cluster::start(&Shape::default());
    let (old, new) = (cluster.address(1).to_string(), free_address().to_string());
    cluster.take(1).kill();
    cluster.wait_leader_among(1, &[2, 3]);
    let config = &cluster.place(1).config;
    let text = std::fs::read_to_string(config).expect("it is read");
    std::fs::write(config, text.replace(&old, &new)).expect("it is written");
    cluster.start_node(1);
    cluster
        .command(&["member", "add", "1", "--address", &new, "--timeout", "30s"])
        .refused(1, &["node 1 is a founder", "[cluster] nodes"]);
}

/// Every founder loses its directory, one after the other, under load. The command is killed again and again,
/// and so is the node that joins. Nothing acknowledged is lost, and the cluster starts again without a single
/// founder's directory.
/// Clients that know only the founders used to be told the name of a node without its address, and after a
/// restart of the founders nothing at all.
#[test]
fn a_partition_that_moved_to_newcomers_is_found_through_the_founders() {
    let mut cluster = Cluster::start(&Shape::default());
    cluster.append_all("before\n", &[]);
    let founders = cluster.contact();
    let ask = |command: &[&str], input: &str| {
        let said = tidelog_with(&[command, &["--cluster", &founders]].concat(), input.into());
        assert_eq!(said.code, 0, "{said:?}");
        said
    };
    // It is connected to every founder, so no later greeting tells it of the new nodes.
    let reader = Client::connect(ClientOptions::new(vec![cluster.address(1)])).expect("a client");
    (1..=3).for_each(|node| drop(reader.status(Target::Node(NodeId(node))).wait().expect("a status")));
    let partition = ["--partition", "0"];
    for _ in 0..3 {
        let node = cluster.prepare_newcomer();
        cluster.begin_joining(node);
        cluster.node(node).wait_waiting(&["joins a running cluster"]);
        let (id, address) = (node.to_string(), cluster.address(node).to_string());
        ask(&[&["member", "add", &id, "--address", &address], &partition[..]].concat(), "");
        ask(&[&["member", "promote", &id], &partition[..]].concat(), "");
    }
    for node in ["1", "2", "3"] {
        ask(&[&["member", "remove", node], &partition[..]].concat(), "");
    }
    ask(&["append"], "after\n");
    wait_for("founders without the partition", || {
        (1..=3).all(|node| cluster.partition(node, 0).is_none()).then_some(())
    });
    reader.read(PartitionId(0), Index(1).., Level::Local, Target::Leader).wait().expect("a new node has it");
    let all = ask(&["status", "--output", "json"], "").json();
    assert_eq!(all.iter().filter(|line| line["reachable"] == true).count(), 6, "{all:?}");
    for _ in 0..2 {
        for node in [1, 2, 3] {
            cluster.take(node).kill();
        }
        for node in [1, 2, 3] {
            cluster.start_node(node);
        }
        ask(&["append"], "after a restart\n");
        ask(&["read", "--from", "1"], "");
    }
    cluster.stop();
}

#[test]
fn all_founders_are_replaced_one_by_one() {
    let mut cluster = Cluster::start(&Shape::default());
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "40s"]);
    load.wait_acked(300);
    for (node, killed_after_ms) in [(1, 20), (2, 150), (3, 400)] {
        cluster.take(node).kill();
        std::fs::remove_dir_all(&cluster.place(node).data).expect("it is removed");
        cluster.begin_joining(node);
        cluster.node(node).wait_waiting(&["joins a running cluster"]);
        let id = node.to_string();
        let contact = cluster.contact();
        let replace = ["member", "replace", &id, "--timeout", "40s", "--cluster", &contact];
        for times in 1..=3 {
            let mut command = std::process::Command::new(PROGRAM);
            let mut command =
                command.args(replace).stderr(std::process::Stdio::null()).spawn().expect("it starts");
            std::thread::park_timeout(Duration::from_millis(killed_after_ms * times));
            command.kill().expect("a child");
            command.wait().expect("a child");
            // What it is by now differs, and so does what it needs: --join is always right.
            cluster.take(node).kill();
            cluster.begin_joining(node);
        }
        let said = tidelog(&replace);
        assert_eq!(said.code, 0, "{said:?}");
        cluster.node(node).wait_ready();
        let view = done(&cluster, &["member", "list"]);
        assert_eq!((&view["voters"], &view["learners"]), (&json!([1, 2, 3]), &json!([])), "{view}");
        load.wait_acked(100);
    }
    let told = load.finish();
    cluster.kill_all();
    cluster.start_all();
    assert!(judge_all(&cluster, &told) >= 600);
    cluster.stop();
}

#[test]
fn what_cannot_join_says_why() {
    let mut cluster = Cluster::start(&Shape::default());
    let leader = cluster.wait_leader(0);
    let follower = leader % 3 + 1;
    let add = |cluster: &Cluster, node: u64, address: &str| {
        let (node, partition) = (node.to_string(), ["--partition", "0", "--timeout", "5s"]);
        cluster.command(&[&["member", "add", &node, "--address", address], &partition[..]].concat())
    };

    // Nobody is there, or another node.
    add(&cluster, 4, &free_address().to_string()).refused(1, &["nobody answers", "give the command again"]);
    let address = cluster.address(follower).to_string();
    add(&cluster, 4, &address).refused(1, &[&format!("node {follower} answers there, not node 4")]);

    // The id is that of a node that runs.
    let fourth = cluster.prepare_newcomer();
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
    let fifth = cluster.prepare_newcomer();
    cluster.place(fifth).edit("\"acceptance\"", "\"other\"");
    cluster.begin_joining(fifth);
    cluster.node(fifth).wait_waiting(&["belongs to the cluster", "correct [cluster] name"]);
    add(&cluster, fifth, &cluster.address(fifth).to_string())
        .refused(1, &["belongs to the cluster", "\"other\""]);
    cluster.take(fifth).kill();

    // A directory that has a node already.
    cluster.take(follower).kill();
    let config = cluster.place(follower).config_name().to_owned();
    let join = cluster.address(leader).to_string();
    tidelog(&["serve", "--config", &config, "--join", &join])
        .refused(1, &["--join is for a new or an emptied node"]);
    cluster.start_node(follower);
    cluster.append_all("here\n", &[]);
    assert_eq!(done(&cluster, &["member", "list"])["configuration"], 0, "nothing was changed");
}

/// Of four nodes two are down, so some partitions have no leader. A command for all partitions does not pass
/// over those: the node would stay a member of them with a directory that is lost.
#[test]
fn no_partition_is_passed_over_because_nobody_leads_it() {
    let partitions = 8;
    let mut cluster = Cluster::prepare(&Shape { nodes: 4, partitions, ..Shape::default() });
    cluster.start_all();
    wait_for("a leader for each partition", || {
        (cluster.command(&["member", "list"]).code == 0).then_some(())
    });
    cluster.take(3).kill();
    cluster.take(4).kill();
    std::fs::remove_dir_all(&cluster.place(4).data).expect("it is removed");
    wait_for("the partitions without a leader", || {
        let said = cluster.command(&["member", "list"]);
        (said.code == 1).then(|| said.refused(1, &["no node that answers leads", "partition"]))
    });

    cluster.begin_joining(4);
    cluster.node(4).wait_waiting(&["joins a running cluster"]);
    let replace = ["member", "replace", "4", "--timeout"];
    cluster
        .command(&[&replace[..], &["1s"]].concat())
        .refused(1, &["no node that answers leads", "give the command again"]);
    cluster.begin(3);
    done(&cluster, &[&replace[..], &["40s"]].concat());
    cluster.node(4).wait_ready();
    let founders = [1, 2, 3, 4];
    for partition in 0..partitions {
        let view = done(&cluster, &["member", "list", "--partition", &partition.to_string()]);
        let members: Vec<u64> = serde_json::from_value(view["voters"].clone()).expect("ids");
        assert!(members.len() == 3 && members.iter().all(|node| founders.contains(node)), "{view}");
    }
    // The founder of that number is a member nowhere any more: its directory would be refused.
    let status = cluster.status(4).expect("it answers");
    let added = status["partitions"].as_array().expect("a list").len();
    assert!(added > 0, "{status}");
    cluster.stop();
}

/// No node is left that the configuration files name. Those that joined used to look only for the founders when they were started
/// again, and the cluster was gone for good.
#[test]
fn nodes_that_joined_find_each_other_without_the_founders() {
    let mut cluster = Cluster::start(&Shape::default());
    let joined: Vec<u64> = (0..3).map(|_| cluster.prepare_newcomer()).collect();
    for node in &joined {
        cluster.begin_joining(*node);
        let address = cluster.address(*node).to_string();
        done(&cluster, &["member", "add", &node.to_string(), "--address", &address]);
        cluster.node(*node).wait_ready();
    }
    cluster.append_all("before\n", &[]);
    for founder in 1..=3u64 {
        let left = cluster.command(&["member", "remove", &founder.to_string(), "--timeout", "60s"]);
        assert_eq!(left.code, 0, "{left:?}");
        cluster.take(founder).kill();
    }
    cluster.kill_all();
    joined.iter().for_each(|node| cluster.begin(*node));
    cluster.wait_leader_among(0, &joined);
    cluster.append_all("after\n", &[]);
    for node in joined {
        wait_for("both records", || (read_local(&cluster, node).len() == 2).then_some(()));
    }
    cluster.stop();
}
