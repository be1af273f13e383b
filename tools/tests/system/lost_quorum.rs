//! A majority of a partition's replicas is destroyed, and the partition goes on with what is left.
//!
//! This shows that the command fits the planner. The scenarios of the simulator test the rules.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, Shape};
use crate::command::tidelog;
use crate::node::ProcessExt;
use serde_json::{Value, json};

/// The core moves no partition from now on.
fn stop_balancing(cluster: &Cluster) {
    wait_for("the core", || (cluster.command(&["partition", "balance", "off"]).code == 0).then_some(()));
}

fn payloads(cluster: &Cluster, partition: u64) -> Vec<String> {
    let said = tidelog(&[
        "read",
        "--cluster",
        &cluster.contact(),
        "--partition",
        &partition.to_string(),
        "--timeout",
        "40s",
        "--output",
        "text",
    ])
    .succeeded();
    said.stdout.lines().map(str::to_owned).collect()
}

/// Two of five nodes are destroyed. Some partitions had two of their three replicas there. After the recovery, the
/// fully replicated records are back, the surviving nodes are voters again, and new directories replace the lost ones.
#[test]
fn partitions_go_on_when_two_of_five_nodes_are_destroyed() {
    let partitions = 7;
    let mut cluster = Cluster::prepare(&Shape { nodes: 5, partitions, ..Shape::default() });
    cluster.start_all();
    // The lost places are filled only in the end.
    stop_balancing(&cluster);
    let mut ends = Vec::new();
    for partition in 0..partitions {
        let id = partition.to_string();
        ends.push(cluster.append_all(&format!("first of {id}\nsecond of {id}\n"), &["--partition", &id])[1]);
    }
    // Records that only the lost nodes had cannot be recovered, so wait until all replicas have them.
    wait_for("every replica to have every record", || {
        let statuses: Vec<Value> = cluster.nodes().filter_map(|node| cluster.status(node)).collect();
        let replicas = statuses.iter().filter_map(|status| status["partitions"].as_array()).flatten();
        let there = replicas.filter(|p| {
            let partition = p["partition"].as_u64().expect("a number") as usize;
            ends.get(partition).is_some_and(|end| p["durable"].as_u64() >= Some(*end))
        });
        (there.count() == 3 * partitions as usize).then_some(())
    });
    for node in [4, 5] {
        cluster.wipe(node);
    }

    let (code, plan) = wait_for("the leaders to be gone", || {
        let said = cluster.command(&["recover", "plan"]);
        let found = said.json();
        // A leader that is left alone takes a moment to notice.
        let is_alone = |line: &Value| line["missing"] == json!([4, 5]) && line["voters"][3].is_null();
        let waits = found
            .iter()
            .any(|line| line["outcome"] == "waits" || line["outcome"] == "works" && is_alone(line));
        (!waits && found.iter().any(|line| line["outcome"] == "recoverable")).then_some((said.code, found))
    });
    assert_eq!(code, 1, "{plan:?}");
    let recoverable: Vec<&Value> = plan.iter().filter(|line| line["outcome"] == "recoverable").collect();
    for found in &recoverable {
        let partition = found["partition"].as_u64().expect("a number") as usize;
        assert_eq!(found["missing"], json!([4, 5]), "{found}");
        assert!(found["kept_to"].as_u64() >= Some(ends[partition]), "{found}");
    }

    // Mistakes change nothing.
    cluster
        .command(&["recover", "apply", "--lost", "3,4,5"])
        .refused(1, &["node 3 answers", "it is not lost"]);
    cluster.command(&["recover", "apply", "--lost", "4"]).refused(1, &["the members 5 do not answer either"]);
    cluster
        .command(&["recover", "apply", "--lost", "4,5", "--plan", "0"])
        .refused(1, &["has changed since the plan"]);
    cluster.command(&["recover", "apply", "--lost", "4,5"]).refused(1, &["name its id with --plan"]);
    let stranger = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let stranger = stranger.local_addr().expect("an address");
    tidelog(&[
        "recover",
        "apply",
        "--lost",
        "4,5",
        "--cluster",
        &format!("{},{stranger}", cluster.contact()),
    ])
    .refused(1, &[&format!("nobody answers at {stranger}")]);
    let dry = cluster.command(&["recover", "apply", "--lost", "4,5", "--dry-run"]);
    assert_eq!((dry.code, dry.json().len()), (0, recoverable.len()), "{dry:?}");

    let shown = dry.json()[0]["plan"].as_str().expect("an id").to_owned();
    cluster.command(&["recover", "apply", "--lost", "4,5", "--plan", &shown]).succeeded();
    assert_eq!(cluster.command(&["recover", "plan"]).code, 0, "every partition works");
    for partition in 0..partitions {
        let id = partition.to_string();
        cluster.append_all(&format!("third of {id}\n"), &["--partition", &id]);
        let expected = ["first", "second", "third"].map(|nth| format!("{nth} of {id}"));
        assert_eq!(payloads(&cluster, partition), expected);
    }

    // New directories replace the lost nodes.
    for node in [4, 5] {
        cluster.begin_joining(node);
        cluster.node(node).wait_waiting(&["joins a running cluster"]);
        let id = node.to_string();
        // It is still a member of the partitions that had kept their majority.
        cluster.command(&["member", "replace", &id]).succeeded();
        cluster.node(node).wait_ready();
    }
    cluster.done(&["partition", "balance", "on"]);
    wait_for("three voters in each partition", || {
        let is_whole =
            |line: &Value| line["voters"].as_array().map(Vec::len) == Some(3) && line["moves"].is_null();
        cluster.done(&["partition", "list"]).iter().all(is_whole).then_some(())
    });
    cluster.kill_all();
    cluster.start_all();
    for partition in 0..partitions {
        assert_eq!(payloads(&cluster, partition).len(), 3);
    }
    cluster.stop();
}

/// Regression: `member replace` waited for a leader of every partition before it did anything.
#[test]
fn a_partition_without_any_replica_does_not_keep_a_node_from_being_replaced() {
    let mut cluster = Cluster::prepare(&Shape {
        nodes: 5,
        partitions: 8,
        extra: "replication = 2\n[wal]\n",
        ..Shape::default()
    });
    cluster.start_all();
    let members =
        wait_for("leaders", || Some(cluster.command(&["member", "list"])).filter(|said| said.code == 0))
            .json();
    let lost = [0, 1].map(|at| members[0]["voters"][at].as_u64().expect("a node"));
    for node in lost {
        cluster.wipe(node);
    }
    cluster.wait_leader(CORE);
    cluster.begin_joining(lost[0]);
    wait_for("the replacement in the consistent core", || {
        let said = cluster.command(&["member", "replace", &lost[0].to_string(), "--timeout", "3s"]);
        (said.code == 1 && said.stderr.contains(&format!("node {} lacks", lost[0]))).then_some(())
    });
    cluster.node(lost[0]).wait_ready();
    cluster.stop();
}
