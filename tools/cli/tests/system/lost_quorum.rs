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

/// Regression: a restore counted the lost nodes, and was silent about lost records. `member add` gave up an only replica.
#[test]
fn restores_and_admissions_know_what_a_recovery_has_lost() {
    let (mut cluster, dir) = (Cluster::start(&Shape::default()), tempfile::tempdir().unwrap());
    let destination = dir.path().to_str().unwrap();
    let run = |cluster: &Cluster, line: &str| {
        cluster.command(&Vec::from_iter(
            line.split(' ').map(|word| if word == "DEST" { destination } else { word }),
        ))
    };
    cluster.append_all("kept\n", &[]);
    run(&cluster, "backup create --to DEST").succeeded();
    run(&cluster, "log create solo --replicas 1 --partitions 3").succeeded();
    wait_for("the catalog on node 1", || {
        let [first, others @ ..] = [1, 2, 3].map(|node| cluster.partition(node, CORE)?["durable"].as_u64());
        (first.is_some() && others == [first; 2]).then_some(())
    });
    cluster.take(1).kill();
    cluster.append_all("lost\n", &[]);
    let until = run(&cluster, "read --last 1").json()[0]["timestamp_ms"].clone();
    cluster.wipe(2);
    cluster.wipe(3);
    cluster.begin(1);
    let plan = wait_for("a plan", || {
        let lines = run(&cluster, "recover plan").json();
        let is_settled = lines.iter().all(|line| line["outcome"] != "waits");
        Some(lines.first().filter(|_| is_settled)?["plan"].as_str()?.to_owned())
    });
    run(&cluster, &format!("recover apply --lost 2,3 --plan {plan}"))
        .refused(1, &["does not recover partition"]);

    let places = run(&cluster, "partition list").json();
    let node =
        (2..=3).find(|node| places.iter().any(|it| it["voters"] == json!([node]))).expect("solo is spread");
    cluster.begin_joining(node);
    run(&cluster, &format!("member add {node} --address {}", cluster.address(node)))
        .refused(1, &["the only full replica of", "solo"]);
    run(&cluster, "log delete solo --force").succeeded();

    run(&cluster, "backup create --to DEST").succeeded();
    let restore = format!("restore --from DEST --log default --as copy --until @{until}");
    run(&cluster, &restore).refused(1, &["was recovered between the backups"]);
    let restored = run(&cluster, &format!("{restore} --allow-gaps"));
    assert_eq!(restored.code, 0, "{restored:?}");
    assert_eq!(restored.json()[0]["logs"][0]["replicas"], 1);
}
