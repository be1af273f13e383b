//! A majority of a partition's replicas is destroyed, and the partition goes on with what is left.

use crate::clock::wait_for;
use crate::cluster::{CORE, Cluster, Shape};
use crate::command::tidelog;
use serde_json::{Value, json};
use std::time::Duration;
use tidelog::{Generation, NodeId, PartitionId, RequestError, Sequence, SessionKey, SessionRef};
use tidelog_net::{Client, ClientError, ClientOptions, ClientRequest};

/// The core moves no partition from now on.
fn stop_balancing(cluster: &Cluster) {
    wait_for("the core", || (cluster.command(&["partition", "balance", "off"]).code == 0).then_some(()));
}

/// Gives partition 0 these voters.
fn reconfigure(cluster: &Cluster, voters: [u64; 3]) {
    let list = || cluster.command(&["member", "list", "--partition", "0"]).json().pop();
    let now = wait_for("a leader", list)["configuration"].to_string();
    let names = voters.map(|node| node.to_string()).join(",");
    cluster.done(&["partition", "reconfigure", "0", "--expect", &now, "--voters", &names]);
}

/// The same, and waits until the partition map says so.
fn give(cluster: &Cluster, voters: [u64; 3]) {
    reconfigure(cluster, voters);
    wait_for("the map", || {
        (cluster.done(&["partition", "list"])[0]["voters"] == json!(voters)).then_some(())
    });
}

/// Nodes 1 to 3 have partition 0, and know that its record "before" is committed. Nothing moves by itself.
fn with_a_record_on_three_of(nodes: u64) -> Cluster {
    let mut cluster = Cluster::prepare(&Shape { nodes, ..Shape::default() });
    cluster.start_all();
    stop_balancing(&cluster);
    give(&cluster, [1, 2, 3]);
    let before = cluster.append_all("before\n", &[])[0];
    (1..=3).for_each(|node| cluster.wait_high_water(node, 0, before));
    cluster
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
    ]);
    assert_eq!(said.code, 0, "{said:?}");
    said.stdout.lines().map(str::to_owned).collect()
}

/// Two of five nodes are destroyed. Some partitions had two of their three replicas there. What all replicas had
/// is there again, the nodes that are left are voters again, and new directories take the lost places.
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
    // Nobody can recover what only the lost nodes had: here all have it.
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
        cluster.take(node).kill();
        std::fs::remove_dir_all(&cluster.place(node).data).expect("it is removed");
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
    let dry = cluster.command(&["recover", "apply", "--lost", "4,5", "--dry-run"]);
    assert_eq!((dry.code, dry.json().len()), (0, recoverable.len()), "{dry:?}");

    let said = cluster.command(&["recover", "apply", "--lost", "4,5"]);
    assert_eq!(said.code, 0, "{said:?}");
    assert_eq!(cluster.command(&["recover", "plan"]).code, 0, "every partition works");
    for partition in 0..partitions {
        let id = partition.to_string();
        cluster.append_all(&format!("third of {id}\n"), &["--partition", &id]);
        let expected = ["first", "second", "third"].map(|nth| format!("{nth} of {id}"));
        assert_eq!(payloads(&cluster, partition), expected);
    }

    // The places of the lost nodes are for new directories.
    for node in [4, 5] {
        cluster.begin_joining(node);
        cluster.node(node).wait_waiting(&["joins a running cluster"]);
        let id = node.to_string();
        // It is still a member of the partitions that had kept their majority.
        let replaced = cluster.command(&["member", "replace", &id]);
        assert_eq!(replaced.code, 0, "{replaced:?}");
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

/// The consistent core has lost its majority too: two of three voters. What is left of it, a voter and a learner, goes
/// on as one core.
#[test]
fn the_core_goes_on_with_the_nodes_that_are_left() {
    let mut cluster = Cluster::prepare(&Shape { nodes: 4, partitions: 2, ..Shape::default() });
    cluster.start_all();
    let core = ["--partition", "core"];
    let members = |cluster: &Cluster| cluster.command(&[&["member", "list"], &core[..]].concat()).json();
    let added = wait_for("the fourth node to be a member of the core", || {
        members(&cluster).into_iter().find(|view| view["learners"] == json!([4]))?["configuration"].as_u64()
    });
    [3, 4].into_iter().for_each(|node| cluster.wait_high_water(node, CORE, added));
    for node in [1, 2] {
        cluster.take(node).kill();
        std::fs::remove_dir_all(&cluster.place(node).data).expect("it is removed");
    }
    let recovered = wait_for("the leaders to be gone", || {
        let said = cluster.command(&["recover", "apply", "--lost", "1,2", "--timeout", "20s"]);
        let core = said
            .json()
            .into_iter()
            .find(|line| line["partition"] == CORE && line["outcome"] == "recoverable");
        core.map(|core| (said.code, core))
    });
    assert_eq!((recovered.0, &recovered.1["node"]), (0, &json!(3)), "the voter that is left: {recovered:?}");
    wait_for("a core of the nodes that are left", || {
        let views = members(&cluster);
        let nodes =
            |kind: &str| views.first().and_then(|view| view[kind].as_array().cloned()).unwrap_or_default();
        (nodes("voters").len() + nodes("learners").len() == 2).then_some(())
    });
    let said = cluster.command(&["node", "zone", "4", "a"]);
    assert_eq!(said.code, 0, "the core takes commands: {said:?}");
    // A lost node is no member now, and a new directory takes its place all the same.
    cluster.begin_joining(1);
    let address = cluster.address(1).to_string();
    let said = cluster.command(&["member", "add", "1", "--address", &address, "--timeout", "60s"]);
    assert_eq!(said.code, 0, "{said:?}");
    let said = cluster.command(&["member", "remove", "2", "--timeout", "60s"]);
    assert_eq!(said.code, 0, "the other one leaves the partitions that still name it: {said:?}");
    let partitions = cluster.command(&["partition", "list"]).json();
    let has_left =
        |partition: &Value| partition["voters"].as_array().is_some_and(|all| !all.contains(&json!(2)));
    assert!(partitions.len() == 2 && partitions.iter().all(has_left), "{partitions:?}");
    cluster.stop();
}

/// `member replace` waited for a leader of every partition before it did anything.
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
        cluster.take(node).kill();
        std::fs::remove_dir_all(&cluster.place(node).data).expect("it is removed");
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

/// A node came back with a replica that had been removed meanwhile, and whose other voters were gone. It went on alone,
/// though the true voters were only down. All records since its removal were lost.
#[test]
fn a_replica_that_was_removed_while_it_was_away_does_not_go_on_alone() {
    let mut cluster = with_a_record_on_three_of(7);
    cluster.take(1).kill();
    give(&cluster, [4, 5, 6]);
    cluster.append_all("after\n", &[]);
    wait_for("the map on node 7", || {
        let versions = [4, 7].map(|node| cluster.status(node).map(|status| status["map_version"].clone()));
        (versions[0].is_some() && versions[0] == versions[1]).then_some(())
    });
    (2..=6).for_each(|node| cluster.take(node).kill());
    cluster.begin(1);
    wait_for("the old replica", || cluster.partition(1, 0));

    let plan = cluster.command(&["recover", "plan", "--partition", "0"]).json().remove(0);
    assert_eq!(plan["missing"], json!([4, 5, 6]), "{plan}");
    assert!(plan["committed_to"].as_u64() > plan["kept_to"].as_u64(), "entries would surely be lost: {plan}");
    cluster
        .command(&["recover", "apply", "--lost", "2,3", "--partition", "0"])
        .refused(1, &["partition 0: the members 4,5,6 do not answer either"]);
    (4..=6).for_each(|node| cluster.begin(node));
    assert_eq!(payloads(&cluster, 0), ["before", "after"]);
}

/// Node 1 was away when node 4 took its replica. It went on alone, though node 4 was running, or its address was given.
/// With both addresses it never learned that the partition had gone on.
#[test]
fn a_newcomer_that_the_other_survivor_does_not_know_is_not_passed_over() {
    let mut cluster = with_a_record_on_three_of(3);
    cluster.take(1).kill();
    let fourth = cluster.prepare_newcomer();
    cluster.begin_joining(fourth);
    cluster.done(&["member", "add", "4", "--address", &cluster.address(fourth).to_string()]);
    give(&cluster, [2, 3, 4]);
    let after = cluster.append_all("after\n", &[])[0];
    cluster.wait_high_water(fourth, 0, after);
    (2..=4).for_each(|node| cluster.take(node).kill());
    cluster.start_node(1);
    let apply = ["recover", "apply", "--lost", "2,3"];
    cluster.command(&apply).refused(1, &[&format!("nobody answers at {}", cluster.address(fourth))]);

    cluster.start_node(fourth);
    wait_for("a channel", || cluster.status(1).filter(|status| status["connected"] == json!([4])));
    tidelog(&[&apply[..], &["--cluster", &cluster.address(1).to_string()]].concat())
        .refused(1, &["node 4 is connected to node 1"]);
    cluster.done(&apply);
    assert_eq!(payloads(&cluster, 0), ["before", "after"]);
    assert_eq!(cluster.done(&["member", "list", "--partition", "0"])[0]["voters"], json!([1, 4]));
    // Had node 4 been lost at once, a recovery by node 1 would have had a later era.
    cluster.node(1).wait_logged(&["the replica is prepared for a recovery partition=0"]);
}

/// The other survivor's log was deleted and copied anew. If the chosen node was lost meanwhile, all records were. And a command
/// that was given again left it without a vote.
#[test]
fn the_other_survivor_keeps_its_log() {
    let extra = "replication = 5\n[wal]\nsegment_size = \"16MiB\"\nspare_segments = 1\n";
    let mut cluster = Cluster::start(&Shape { nodes: 5, extra, ..Shape::default() });
    stop_balancing(&cluster);
    let before = cluster.append_all("before\n", &[])[0];
    (1..=5).for_each(|node| cluster.wait_confirmed(node, 0, before));
    cluster.kill_all();
    (1..=2).for_each(|node| cluster.begin(node));
    (1..=2).for_each(|node| drop(wait_for("its replicas", || cluster.partition(node, CORE))));
    let apply = ["recover", "apply", "--lost", "3,4,5"];
    cluster.done(&apply);
    let members = || cluster.done(&["member", "list", "--partition", "0"]).remove(0);
    assert_eq!(members()["voters"], json!([1, 2]));

    // The state after an interruption.
    let now = members()["configuration"].to_string();
    cluster.done(&[
        "partition",
        "reconfigure",
        "0",
        "--expect",
        &now,
        "--voters",
        "1",
        "--learners",
        "2",
        "--force",
    ]);
    cluster.wait_leader(0);
    let plan = cluster.command(&["recover", "plan", "--partition", "0"]);
    assert_eq!((plan.code, &plan.json()[0]["unpromoted"]), (1, &json!([2])), "{plan:?}");
    cluster.done(&apply);
    assert_eq!(members()["voters"], json!([1, 2]));
    for node in 1..=2 {
        let log = cluster.node(node).log();
        assert!(!log.contains("has no replica on this node any more"), "{log}");
    }

    cluster.kill_all();
    (1..=2).for_each(|node| cluster.begin(node));
    cluster.append_all("after\n", &[]);
    assert_eq!(payloads(&cluster, 0), ["before", "after"]);
}

/// A survivor without the recovery's entry followed the lost majority, and carried generations from one log to the other.
#[test]
fn a_survivor_waits_for_the_recovery_until_it_is_released() {
    let mut cluster = with_a_record_on_three_of(3);
    cluster.kill_all();
    cluster.begin(1);
    let replica = |cluster: &Cluster| cluster.partition(1, 0);
    let promise =
        wait_for("its replica", || replica(&cluster))["generation"].as_u64().expect("a generation") + 131_072;
    let client =
        Client::connect(ClientOptions::new(vec![cluster.address(1)]).timeout(Duration::from_secs(40)))
            .expect("a client");
    let prepare = ClientRequest::prepare_recovery(PartitionId(0), NodeId(1), Generation(promise), NodeId(4));
    client.request(prepare).wait().expect("a promise");
    cluster.take(1).kill();
    // The first number that stood for the wait did not fit a batch's footer.
    let verified = tidelog(&["wal", "verify", cluster.place(1).data_name()]);
    assert!(
        verified.stdout.contains("vote for nobody") && !verified.stdout.contains("damaged"),
        "{verified:?}"
    );

    (1..=3).for_each(|node| cluster.begin(node));
    let leader = cluster.wait_leader_among(0, &[2, 3]);
    let after = cluster.append_all("after\n", &[])[0];
    let generation = wait_for("the leader", || cluster.partition(leader, 0))["generation"].as_u64();
    assert!(generation < Some(promise), "the others have not learned the promise: {generation:?}");
    let waits = wait_for("its replica", || replica(&cluster));
    assert!(waits["awaits_recovery"] == true && waits["last"].as_u64() < Some(after), "{waits}");
    let plan = cluster.command(&["recover", "plan", "--partition", "0"]);
    assert_eq!((plan.code, &plan.json()[0]["stranded"]), (1, &json!([1])), "{plan:?}");

    cluster.done(&["recover", "apply", "--partition", "0"]);
    cluster.wait_high_water(1, 0, after);
    assert_eq!(payloads(&cluster, 0), ["before", "after"]);
}

/// A new session got the id of a lost one. Two clients were told the same index for their records.
#[test]
fn a_lost_session_is_not_taken_for_a_later_one() {
    const P: PartitionId = PartitionId(0);
    let mut cluster = with_a_record_on_three_of(3);
    let end = cluster.partition(1, 0).expect("a replica")["last"].as_u64().expect("an index");
    cluster.take(1).kill();
    let addresses = cluster.nodes().map(|node| cluster.address(node)).collect();
    let client =
        Client::connect(ClientOptions::new(addresses).timeout(Duration::from_secs(40))).expect("a client");
    let open = |key| client.open_session(P, SessionKey(key)).wait().expect("a session");
    // Behind the entries that the recovery will write.
    cluster.append_all(&"lost\n".repeat(10), &[]);
    let lost = open(0);
    assert!(lost.0 > end + 10);
    (2..=3).for_each(|node| cluster.take(node).kill());
    cluster.start_node(1);
    cluster.done(&["recover", "apply", "--lost", "2,3"]);

    let later = (1..).map(open).find(|later| later.in_log() >= lost).expect("a session");
    assert_eq!(later.in_log(), lost, "it was opened at the same index");
    let append =
        |session| client.append_once(P, SessionRef { session, sequence: Sequence(1) }, "same").wait();
    let first = append(later).expect("its own first record");
    assert_eq!(append(later).expect("a retry").position, first.position);
    assert_eq!(append(lost), Err(ClientError::Refused(RequestError::SessionExpired)));
}

/// The core had no majority when the members changed, so no map knew the new voter. A removed replica went on alone.
#[test]
fn a_silent_node_that_no_map_names_holds_up_a_recovery() {
    let mut cluster = with_a_record_on_three_of(6);
    wait_for("the sixth node to be a member of the core", || {
        let views = cluster.command(&["member", "list", "--partition", "core"]).json();
        views.iter().any(|view| view["learners"] == json!([6])).then_some(())
    });
    wait_for("a core whose log is everywhere", || {
        let ends: Option<Vec<Value>> =
            cluster.nodes().map(|node| Some(cluster.partition(node, CORE)?["durable"].clone())).collect();
        ends.filter(|ends| ends.iter().all(|end| *end == ends[0]))
    });
    (3..=5).for_each(|node| cluster.take(node).kill());
    reconfigure(&cluster, [1, 2, 6]);
    cluster.append_all("after\n", &[]);
    cluster.kill_all();
    (3..=5).for_each(|node| cluster.begin(node));
    cluster.wait_leader_among(1, &[3, 4, 5]);

    let plan = cluster.command(&["recover", "plan", "--partition", "0"]).json().remove(0);
    assert_eq!(plan["silent"], json!([1, 2, 6]), "{plan}");
    cluster.command(&["recover", "apply", "--lost", "1,2"]).refused(1, &["the nodes 6 do not answer either"]);
    [1, 2, 6].into_iter().for_each(|node| cluster.begin(node));
    assert_eq!(payloads(&cluster, 0), ["before", "after"]);
}
