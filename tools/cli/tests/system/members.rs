//! The commands `partition reconfigure` and `partition forget`. Membership changes under faults are covered by the
//! simulator's scenarios.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{ProgramOutput, tidelog};
use serde_json::{Value, json};

/// Starts five nodes, three of which have a replica of partition 0. Returns the cluster and the partition's membership.
fn start() -> (Cluster, Value) {
    let spec = ClusterSpec { name: "acceptance", nodes: 5, partitions: 1, extra_config: "" };
    let mut cluster = Cluster::prepare(&spec);
    cluster.start_all();
    let view = membership(&cluster);
    (cluster, view)
}

/// Waits for a leader, and returns the members that it reports.
fn membership(cluster: &Cluster) -> Value {
    wait_for("a leader", || {
        let output = command(&cluster.cluster_addresses(), &["member", "list", "--partition", "0"]);
        output.json().into_iter().next()
    })
}

fn command(contact: &str, args: &[&str]) -> ProgramOutput {
    tidelog(&[args, &["--cluster", contact, "--output", "json"]].concat())
}

/// Whether a node has a replica of the partition, or `None` if the node is unreachable.
fn has_replica(cluster: &Cluster, node: u64) -> Option<bool> {
    let status = cluster.status(node)?;
    Some(status["partitions"].as_array()?.iter().any(|replica| replica["partition"] == 0))
}

fn voters(view: &Value) -> Vec<u64> {
    view["voters"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect()
}

fn configuration_id(view: &Value) -> String {
    view["configuration"].to_string()
}

/// One command makes the entire membership change. If it is run again with the current configuration id, it resumes. An
/// impossible change is rejected with the reason.
#[test]
fn reconfigure_changes_several_voters_in_one_command() {
    let (mut cluster, initial) = start();
    let contact = cluster.cluster_addresses();
    let old = voters(&initial);
    let new: Vec<u64> = cluster.nodes().filter(|node| !old.contains(node)).collect();
    let target_voters = format!("{},{},{}", old[0], new[0], new[1]);
    let reconfigure = |expect: &str, extra_args: &[&str]| {
        let args = ["partition", "reconfigure", "0", "--expect", expect, "--voters", &target_voters];
        command(&contact, &[&args, extra_args].concat())
    };

    reconfigure("7", &[]).assert_failure(1, &["the configuration is not 7", "--expect 0"]);
    reconfigure("0", &["--dry-run"]).assert_success();
    assert_eq!(configuration_id(&membership(&cluster)), "0", "a dry run changes nothing");
    command(&contact, &["member", "add", "9"]).assert_failure(1, &["node 9"]);

    // Interrupt the command, and run it again.
    let interrupted = reconfigure("0", &["--timeout", "0s"]);
    let middle = membership(&cluster);
    if interrupted.code != 0 {
        interrupted.assert_failure(1, &["give the command again"]);
        assert_eq!(reconfigure(&configuration_id(&middle), &[]).code, 0);
    }
    let last = membership(&cluster);
    let mut nodes = vec![old[0], new[0], new[1]];
    nodes.sort_unstable();
    assert_eq!(voters(&last), nodes);
    // A request for the current members succeeds and changes nothing.
    assert_eq!(reconfigure(&configuration_id(&last), &[]).code, 0);
    assert_eq!(configuration_id(&membership(&cluster)), configuration_id(&last));
    let indexes = cluster.append_acked("one\ntwo\n", &[]);
    assert_eq!(indexes.len(), 2);
    cluster.stop();
}

/// Regression: two operators changed the same configuration concurrently, and both commands reported success.
#[test]
fn only_one_concurrent_reconfiguration_succeeds() {
    let (mut cluster, initial) = start();
    let contact = cluster.cluster_addresses();
    let old = voters(&initial);
    let new: Vec<u64> = cluster.nodes().filter(|node| !old.contains(node)).collect();
    let change = |target_voters: [u64; 3]| {
        let voters = target_voters.map(|node| node.to_string()).join(",");
        command(&contact, &["partition", "reconfigure", "0", "--expect", "0", "--voters", &voters])
    };
    let (one, other) = ([old[0], old[1], new[0]], [old[2], new[0], new[1]]);
    let output = std::thread::scope(|scope| {
        let both =
            [one, other].map(|target_voters| (target_voters, scope.spawn(move || change(target_voters))));
        both.map(|(target_voters, output)| (target_voters, output.join().expect("no panic")))
    });
    let (succeeded, failed): (Vec<_>, Vec<_>) = output.iter().partition(|(_, output)| output.code == 0);
    let [(target_voters, _)] = succeeded[..] else { panic!("exactly one command must succeed: {output:?}") };
    let mut target_voters = *target_voters;
    target_voters.sort_unstable();
    assert_eq!(voters(&membership(&cluster)), target_voters);
    let reason = &failed[0].1.stderr;
    assert!(
        reason.contains("somebody else has changed") || reason.contains("the configuration is not 0"),
        "{reason}"
    );

    // A request for a partition that does not exist is rejected without waiting.
    command(&contact, &["partition", "reconfigure", "77", "--expect", "0", "--voters", "1,2,3"])
        .assert_failure(1, &["no partition 77"]);
    cluster.stop();
}

/// A node was down while its partition shrank to one member. That member alone cannot make the node delete its replica,
/// because anyone can impersonate a single node. An operator can, with `partition forget`.
#[test]
fn single_peer_cannot_make_node_delete_its_replica() {
    let (mut cluster, initial) = start();
    let contact = cluster.cluster_addresses();
    let old = voters(&initial);
    let (remaining, offline) = (old[0], old[2]);
    // Otherwise the consistent core would re-replicate the partition.
    assert_eq!(command(&contact, &["partition", "balance", "off"]).code, 0);
    let indexes = cluster.append_acked("one\ntwo\n", &[]);
    cluster.wait_confirmed(offline, 0, indexes[1]);
    let forget = |node: u64| command(&contact, &["partition", "forget", "0", &node.to_string()]);
    forget(offline).assert_failure(1, &["no other node says that it was removed", "member remove"]);

    cluster.take(offline).kill();
    let args = ["partition", "reconfigure", "0", "--expect", "0", "--voters", &remaining.to_string()];
    command(&cluster.cluster_addresses(), &args)
        .assert_failure(1, &["fewer voters than its 3 replicas", "--force"]);
    command(&cluster.cluster_addresses(), &[&args[..], &["--force"]].concat()).assert_success();
    cluster.start_node(offline);
    wait_for("the replica to learn of its removal", || {
        let status = cluster.status(offline)?;
        let replica = &status["partitions"][0];
        assert!(replica["last"].as_u64() >= Some(indexes[1]), "its records are still there: {status}");
        (replica["dismissed_by"] == json!([remaining])).then_some(())
    });
    assert_eq!(forget(offline).code, 0);
    wait_for("the replica to be deleted", || (!has_replica(&cluster, offline)?).then_some(()));
    assert_eq!(cluster.append_acked("three\n", &[]).len(), 1);
    cluster.stop();
}
