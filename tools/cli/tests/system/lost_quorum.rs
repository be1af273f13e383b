//! Disaster recovery: a majority of a partition's replicas is destroyed, and the partition continues with the surviving
//! replicas.
//!
//! These tests show that the `recover` command works with the recovery planner. The rules are tested by the simulator's
//! scenarios.
//!
//! `recover plan` prints an `outcome` for each partition: `works` if it has a leader, `waits` if a majority responds
//! and can still elect one, and `recoverable` if it can continue from a surviving replica, whose log is kept up to the
//! index `kept_to`.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::node::ProcessExt;
use serde_json::{Value, json};

/// Turns balancing off, so that the consistent core moves no partition from now on.
fn stop_balancing(cluster: &Cluster) {
    wait_for("the core", || {
        (cluster.command(&["cluster", "set", "--balancing", "off"]).code == 0).then_some(())
    });
}

/// Reads all records of a partition as text.
fn payloads(cluster: &Cluster, partition: u64) -> Vec<String> {
    let output = tidelog(&[
        "read",
        "--cluster",
        &cluster.cluster_addresses(),
        "--partition",
        &partition.to_string(),
        "--timeout",
        "40s",
        "--output",
        "text",
    ])
    .assert_success();
    output.stdout.lines().map(str::to_owned).collect()
}

/// Two of five nodes are destroyed. Some partitions had two of their three replicas there. After the recovery, the
/// fully replicated records are back, the surviving nodes are voters again, and new directories replace the lost ones.
#[test]
fn partitions_recover_after_two_of_five_nodes_are_destroyed() {
    let partitions = 7;
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 5, partitions, ..ClusterSpec::default() });
    cluster.start_all();
    // The lost replicas must not be re-replicated until the end of the test.
    stop_balancing(&cluster);
    let mut last_indexes = Vec::new();
    for partition in 0..partitions {
        let id = partition.to_string();
        last_indexes.push(
            cluster.append_acked(&format!("first of {id}\nsecond of {id}\n"), &["--partition", &id])[1],
        );
    }
    // Records that only the lost nodes had cannot be recovered, so wait until all replicas have them.
    wait_for("every replica to have every record", || {
        let statuses: Vec<Value> = cluster.nodes().filter_map(|node| cluster.status(node)).collect();
        let replicas = statuses.iter().filter_map(|status| status["partitions"].as_array()).flatten();
        let caught_up_replicas = replicas.filter(|replica| {
            let partition = replica["partition"].as_u64().expect("a number") as usize;
            last_indexes
                .get(partition)
                .is_some_and(|last_index| replica["durable"].as_u64() >= Some(*last_index))
        });
        (caught_up_replicas.count() == 3 * partitions as usize).then_some(())
    });
    for node in [4, 5] {
        cluster.wipe(node);
    }

    let (code, plan) = wait_for("the partitions to lose their leaders", || {
        let output = cluster.command(&["recover", "plan"]);
        let plan_lines = output.json();
        // A leader that has lost its quorum takes a moment to notice. A partition has lost its quorum if nodes 4 and 5
        // are among its at most three voters.
        let has_lost_quorum = |line: &Value| line["missing"] == json!([4, 5]) && line["voters"][3].is_null();
        let is_unsettled = plan_lines
            .iter()
            .any(|line| line["outcome"] == "waits" || line["outcome"] == "works" && has_lost_quorum(line));
        (!is_unsettled && plan_lines.iter().any(|line| line["outcome"] == "recoverable"))
            .then_some((output.code, plan_lines))
    });
    assert_eq!(code, 1, "{plan:?}");
    let recoverable: Vec<&Value> = plan.iter().filter(|line| line["outcome"] == "recoverable").collect();
    for partition_plan in &recoverable {
        let partition = partition_plan["partition"].as_u64().expect("a number") as usize;
        assert_eq!(partition_plan["missing"], json!([4, 5]), "{partition_plan}");
        assert!(partition_plan["kept_to"].as_u64() >= Some(last_indexes[partition]), "{partition_plan}");
    }

    // Mistaken commands change nothing.
    cluster
        .command(&["recover", "apply", "--lost", "3,4,5"])
        .assert_failure(1, &["node 3 is reachable", "it is not lost"]);
    cluster
        .command(&["recover", "apply", "--lost", "4"])
        .assert_failure(1, &["members 5 are also unreachable"]);
    cluster
        .command(&["recover", "apply", "--lost", "4,5", "--plan", "0"])
        .assert_failure(1, &["has changed since plan"]);
    cluster.command(&["recover", "apply", "--lost", "4,5"]).assert_failure(1, &["pass its ID with --plan"]);
    let unknown_address = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
    let unknown_address = unknown_address.local_addr().expect("an address");
    tidelog(&[
        "recover",
        "apply",
        "--lost",
        "4,5",
        "--cluster",
        &format!("{},{unknown_address}", cluster.cluster_addresses()),
    ])
    .assert_failure(1, &[&format!("{unknown_address} is unreachable")]);
    let dry_run = cluster.command(&["recover", "apply", "--lost", "4,5", "--dry-run"]);
    assert_eq!((dry_run.code, dry_run.json().len()), (0, recoverable.len()), "{dry_run:?}");

    let plan_id = dry_run.json()[0]["plan"].as_str().expect("an id").to_owned();
    cluster.command(&["recover", "apply", "--lost", "4,5", "--plan", &plan_id]).assert_success();
    assert_eq!(cluster.command(&["recover", "plan"]).code, 0, "every partition works");
    for partition in 0..partitions {
        let id = partition.to_string();
        cluster.append_acked(&format!("third of {id}\n"), &["--partition", &id]);
        let expected = ["first", "second", "third"].map(|nth| format!("{nth} of {id}"));
        assert_eq!(payloads(&cluster, partition), expected);
    }

    // New directories replace the lost nodes.
    for node in [4, 5] {
        cluster.spawn_joining(node);
        cluster.node(node).wait_not_ready_because(&["waiting to be added to the cluster"]);
        let id = node.to_string();
        // The node is still a member of the partitions that kept their majority.
        cluster.command(&["node", "replace", &id]).assert_success();
        cluster.node(node).wait_ready();
    }
    cluster.run_ok(&["cluster", "set", "--balancing", "on"]);
    wait_for("three voters in each partition", || {
        let is_fully_replicated =
            |line: &Value| line["voters"].as_array().map(Vec::len) == Some(3) && line["moves"].is_null();
        cluster.run_ok(&["partition", "list"]).iter().all(is_fully_replicated).then_some(())
    });
    cluster.kill_all();
    cluster.start_all();
    for partition in 0..partitions {
        assert_eq!(payloads(&cluster, partition).len(), 3);
    }
    cluster.stop();
}

/// Regression: `node replace` waited for a leader of every partition before it did anything.
#[test]
fn partition_without_replicas_does_not_block_node_replacement() {
    let mut cluster = Cluster::prepare(&ClusterSpec {
        nodes: 5,
        partitions: 8,
        // The `[wal]` header keeps the helper from inserting its own section first, so `replication` stays in
        // `[cluster]`.
        extra_config: "replication = 2\n[wal]\n",
        ..ClusterSpec::default()
    });
    cluster.start_all();
    cluster.wait_serving();
    let members = wait_for("a leader", || cluster.membership(0));
    // Destroy both replicas of the first partition.
    let lost_nodes = [0, 1].map(|i| members["voters"][i].as_u64().expect("a node"));
    for node in lost_nodes {
        cluster.wipe(node);
    }
    cluster.wait_leader(CORE);
    cluster.spawn_joining(lost_nodes[0]);
    // The command times out, because the destroyed partition cannot be copied, but the node must be admitted.
    wait_for("the replacement in the consistent core", || {
        let output = cluster.command(&["node", "replace", &lost_nodes[0].to_string(), "--timeout", "3s"]);
        (output.code == 1 && output.stderr.contains(&format!("node {} is still missing", lost_nodes[0])))
            .then_some(())
    });
    cluster.node(lost_nodes[0]).wait_ready();
    cluster.stop();
}

/// Regression tests for three bugs after a disaster recovery: `restore` counted the lost nodes as available for
/// replicas, `restore` did not report that records were lost, and `node add` discarded the only replica of a
/// partition.
#[test]
fn restore_and_member_add_account_for_recovery_losses() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let dir = tempfile::tempdir().unwrap();
    let destination = dir.path().to_str().unwrap();
    // Runs a command line, in which `DEST` stands for the backup directory.
    let run = |cluster: &Cluster, line: &str| {
        cluster.command(&Vec::from_iter(
            line.split(' ').map(|word| if word == "DEST" { destination } else { word }),
        ))
    };
    cluster.append_acked("kept\n", &[]);
    run(&cluster, "backup create --to DEST").assert_success();
    run(&cluster, "log create solo --replicas 1 --partitions 3").assert_success();
    // Node 1 will be the only survivor, so it needs the consistent core's entry that adds `solo` to the catalog.
    wait_for("the catalog on node 1", || {
        let [durable_on_1, durable_on_others @ ..] =
            [1, 2, 3].map(|node| cluster.partition_status(node, CORE)?["durable"].as_u64());
        (durable_on_1.is_some() && durable_on_others == [durable_on_1; 2]).then_some(())
    });
    cluster.take(1).kill();
    cluster.append_acked("lost\n", &[]);
    let lost_record_time = run(&cluster, "read --partition 0 --last 1").json()[0]["timestamp_ms"].clone();
    cluster.wipe(2);
    cluster.wipe(3);
    cluster.spawn_node(1);
    let plan_id = wait_for("a plan", || {
        let lines = run(&cluster, "recover plan").json();
        let is_settled = lines.iter().all(|line| line["outcome"] != "waits");
        Some(lines.first().filter(|_| is_settled)?["plan"].as_str()?.to_owned())
    });
    // The partitions of `solo` on nodes 2 and 3 have no surviving replica. The command recovers the others, and fails.
    run(&cluster, &format!("recover apply --lost 2,3 --plan {plan_id}"))
        .assert_failure(1, &["cannot recover partition"]);

    let partitions = run(&cluster, "partition list").json();
    let node = (2..=3)
        .find(|node| partitions.iter().any(|partition| partition["voters"] == json!([node])))
        .expect("the log `solo` is spread over the nodes");
    cluster.spawn_joining(node);
    run(&cluster, &format!("node add {node} --address {}", cluster.address(node)))
        .assert_failure(1, &["the only full replica of", "solo"]);
    run(&cluster, "log delete solo --force").assert_success();

    run(&cluster, "backup create --to DEST").assert_success();
    let restore = format!("restore --from DEST --log default --as copy --until @{lost_record_time}");
    run(&cluster, &restore).assert_failure(1, &["a disaster recovery between the backups"]);
    let restored = run(&cluster, &format!("{restore} --allow-gaps"));
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_eq!(restored.json()[0]["logs"][0]["replicas"], 1);
}
