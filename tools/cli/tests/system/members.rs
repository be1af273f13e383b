//! The commands `partition reconfigure` and `partition forget`. Membership changes under faults are covered by the
//! simulator's scenarios.
//!
//! `--expect` names the id of the membership configuration that a change is based on. The initial configuration has id
//! 0.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{ProgramOutput, tidelog};
use serde_json::{Value, json};

/// Starts five nodes, three of which have a replica of partition 0. Returns the cluster and the partition's membership.
fn start() -> (Cluster, Value) {
    let spec = ClusterSpec { nodes: 5, ..ClusterSpec::default() };
    let mut cluster = Cluster::prepare(&spec);
    cluster.start_all();
    let initial_membership = membership(&cluster);
    (cluster, initial_membership)
}

/// Waits for a leader, and returns the members that it reports.
fn membership(cluster: &Cluster) -> Value {
    wait_for("a leader", || cluster.membership(0))
}

/// Runs a client command against the addresses in `contact`, with JSON output.
fn command(contact: &str, args: &[&str]) -> ProgramOutput {
    tidelog(&[args, &["--cluster", contact, "--output", "json"]].concat())
}

/// Whether a node has a replica of the partition, or `None` if the node is unreachable.
fn has_replica(cluster: &Cluster, node: u64) -> Option<bool> {
    let status = cluster.status(node)?;
    Some(status["partitions"].as_array()?.iter().any(|replica| replica["partition"] == 0))
}

fn voters(membership: &Value) -> Vec<u64> {
    membership["voters"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect()
}

fn configuration_id(membership: &Value) -> String {
    membership["configuration"].to_string()
}

/// One command makes the entire membership change. If it is run again with the current configuration id, it resumes. An
/// impossible change is rejected with the reason.
#[test]
fn reconfigure_changes_several_voters_in_one_command() {
    let (mut cluster, initial_membership) = start();
    let contact = cluster.cluster_addresses();
    let old_voters = voters(&initial_membership);
    let non_members: Vec<u64> = cluster.nodes().filter(|node| !old_voters.contains(node)).collect();
    let target_voters = format!("{},{},{}", old_voters[0], non_members[0], non_members[1]);
    let reconfigure = |expected_id: &str, extra_args: &[&str]| {
        let args = ["partition", "reconfigure", "0", "--expect", expected_id, "--voters", &target_voters];
        command(&contact, &[&args, extra_args].concat())
    };

    reconfigure("7", &[]).assert_failure(1, &["does not match --expect 7", "--expect 0"]);
    reconfigure("0", &["--dry-run"]).assert_success();
    assert_eq!(configuration_id(&membership(&cluster)), "0", "a dry run changes nothing");
    command(&contact, &["node", "add", "9"]).assert_failure(1, &["node 9"]);

    // Interrupt the command, and run it again.
    let interrupted = reconfigure("0", &["--timeout", "0s"]);
    let interim_membership = membership(&cluster);
    if interrupted.code != 0 {
        interrupted.assert_failure(1, &["run the command again"]);
        assert_eq!(reconfigure(&configuration_id(&interim_membership), &[]).code, 0);
    }
    let final_membership = membership(&cluster);
    let mut expected_voters = vec![old_voters[0], non_members[0], non_members[1]];
    expected_voters.sort_unstable();
    assert_eq!(voters(&final_membership), expected_voters);
    // A request for the current members succeeds and changes nothing.
    assert_eq!(reconfigure(&configuration_id(&final_membership), &[]).code, 0);
    assert_eq!(configuration_id(&membership(&cluster)), configuration_id(&final_membership));
    let indexes = cluster.append_acked("one\ntwo\n", &[]);
    assert_eq!(indexes.len(), 2);
    cluster.stop();
}

/// Regression: two operators changed the same configuration concurrently, and both commands reported success.
#[test]
fn only_one_concurrent_reconfiguration_succeeds() {
    let (mut cluster, initial_membership) = start();
    let contact = cluster.cluster_addresses();
    let old_voters = voters(&initial_membership);
    let non_members: Vec<u64> = cluster.nodes().filter(|node| !old_voters.contains(node)).collect();
    let change = |target_voters: [u64; 3]| {
        let voters = target_voters.map(|node| node.to_string()).join(",");
        command(&contact, &["partition", "reconfigure", "0", "--expect", "0", "--voters", &voters])
    };
    let first_target = [old_voters[0], old_voters[1], non_members[0]];
    let second_target = [old_voters[2], non_members[0], non_members[1]];
    let results = std::thread::scope(|scope| {
        let threads = [first_target, second_target]
            .map(|target_voters| (target_voters, scope.spawn(move || change(target_voters))));
        threads.map(|(target_voters, thread)| (target_voters, thread.join().expect("no panic")))
    });
    let (succeeded, failed): (Vec<_>, Vec<_>) = results.iter().partition(|(_, output)| output.code == 0);
    let [(target_voters, _)] = succeeded[..] else { panic!("exactly one command must succeed: {results:?}") };
    let mut target_voters = *target_voters;
    target_voters.sort_unstable();
    assert_eq!(voters(&membership(&cluster)), target_voters);
    let reason = &failed[0].1.stderr;
    assert!(
        reason.contains("was changed concurrently") || reason.contains("does not match --expect 0"),
        "{reason}"
    );

    // A request for a partition that does not exist is rejected without waiting.
    command(&contact, &["partition", "reconfigure", "77", "--expect", "0", "--voters", "1,2,3"])
        .assert_failure(1, &["no replica of partition 77"]);
    cluster.stop();
}

/// A node was down while its partition shrank to one member. That member alone cannot make the node delete its replica,
/// because a single peer could be an impostor. An operator can confirm the removal with `partition forget`.
#[test]
fn single_peer_cannot_make_node_delete_its_replica() {
    let (mut cluster, initial_membership) = start();
    let contact = cluster.cluster_addresses();
    let old_voters = voters(&initial_membership);
    let remaining_node = old_voters[0];
    let offline_node = old_voters[2];
    // Otherwise the consistent core would re-replicate the partition.
    assert_eq!(command(&contact, &["cluster", "set", "--balancing", "off"]).code, 0);
    let indexes = cluster.append_acked("one\ntwo\n", &[]);
    cluster.wait_confirmed(offline_node, 0, indexes[1]);
    let forget = |node: u64| command(&contact, &["partition", "forget", "0", &node.to_string()]);
    forget(offline_node).assert_failure(1, &["no other node confirms its removal", "node remove"]);

    cluster.take(offline_node).kill();
    let args = ["partition", "reconfigure", "0", "--expect", "0", "--voters", &remaining_node.to_string()];
    command(&cluster.cluster_addresses(), &args)
        .assert_failure(1, &["fewer voters than its replication factor of 3", "--force"]);
    command(&cluster.cluster_addresses(), &[&args[..], &["--force"]].concat()).assert_success();
    cluster.start_node(offline_node);
    wait_for("the replica to learn of its removal", || {
        let status = cluster.status(offline_node)?;
        let replica = &status["partitions"][0];
        assert!(replica["last"].as_u64() >= Some(indexes[1]), "its records are still there: {status}");
        // `removal_reported_by` lists the peers that have told the replica of its removal.
        (replica["removal_reported_by"] == json!([remaining_node])).then_some(())
    });
    assert_eq!(forget(offline_node).code, 0);
    wait_for("the replica to be deleted", || (!has_replica(&cluster, offline_node)?).then_some(()));
    assert_eq!(cluster.append_acked("three\n", &[]).len(), 1);
    cluster.stop();
}
