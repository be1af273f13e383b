//! `partition reconfigure` and `partition forget`. The simulator's scenarios have the changes of members under faults.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{ProgramOutput, tidelog};
use serde_json::{Value, json};

/// Five nodes, of which three have the partition.
fn start() -> (Cluster, Value) {
    let shape = Shape { name: "acceptance", nodes: 5, partitions: 1, extra: "" };
    let mut cluster = Cluster::prepare(&shape);
    cluster.start_all();
    let view = list(&cluster);
    (cluster, view)
}

/// Waits for a leader, and returns the members that it reports.
fn list(cluster: &Cluster) -> Value {
    wait_for("a leader", || {
        let said = command(&cluster.contact(), &["member", "list", "--partition", "0"]);
        said.json().into_iter().next()
    })
}

fn command(contact: &str, args: &[&str]) -> ProgramOutput {
    tidelog(&[args, &["--cluster", contact, "--output", "json"]].concat())
}

/// Whether a node has a replica of the partition, or `None` if it does not answer.
fn has_replica(cluster: &Cluster, node: u64) -> Option<bool> {
    let status = cluster.status(node)?;
    Some(status["partitions"].as_array()?.iter().any(|replica| replica["partition"] == 0))
}

fn voters(view: &Value) -> Vec<u64> {
    view["voters"].as_array().expect("a list").iter().filter_map(Value::as_u64).collect()
}

fn id(view: &Value) -> String {
    view["configuration"].to_string()
}

/// One command makes the whole change. Run again with the current configuration id, it resumes. An impossible change is
/// refused with the reason.
#[test]
fn members_are_named_at_once() {
    let (mut cluster, first) = start();
    let contact = cluster.contact();
    let old = voters(&first);
    let new: Vec<u64> = cluster.nodes().filter(|node| !old.contains(node)).collect();
    let wanted = format!("{},{},{}", old[0], new[0], new[1]);
    let reconfigure = |expect: &str, more: &[&str]| {
        let args = ["partition", "reconfigure", "0", "--expect", expect, "--voters", &wanted];
        command(&contact, &[&args, more].concat())
    };

    reconfigure("7", &[]).refused(1, &["the configuration is not 7", "--expect 0"]);
    reconfigure("0", &["--dry-run"]).succeeded();
    assert_eq!(id(&list(&cluster)), "0", "a dry run changes nothing");
    command(&contact, &["member", "add", "9"]).refused(1, &["node 9"]);

    // Interrupt the command, and run it again.
    let cut = reconfigure("0", &["--timeout", "0s"]);
    let middle = list(&cluster);
    if cut.code != 0 {
        cut.refused(1, &["give the command again"]);
        assert_eq!(reconfigure(&id(&middle), &[]).code, 0);
    }
    let last = list(&cluster);
    let mut nodes = vec![old[0], new[0], new[1]];
    nodes.sort_unstable();
    assert_eq!(voters(&last), nodes);
    // A request for the current members succeeds and changes nothing.
    assert_eq!(reconfigure(&id(&last), &[]).code, 0);
    assert_eq!(id(&list(&cluster)), id(&last));
    let indexes = cluster.append_all("one\ntwo\n", &[]);
    assert_eq!(indexes.len(), 2);
    cluster.stop();
}

/// Regression: two operators who changed one configuration at the same time were both told that they had succeeded.
#[test]
fn one_of_two_operators_hears_of_the_other() {
    let (mut cluster, first) = start();
    let contact = cluster.contact();
    let old = voters(&first);
    let new: Vec<u64> = cluster.nodes().filter(|node| !old.contains(node)).collect();
    let change = |wanted: [u64; 3]| {
        let voters = wanted.map(|node| node.to_string()).join(",");
        command(&contact, &["partition", "reconfigure", "0", "--expect", "0", "--voters", &voters])
    };
    let (one, other) = ([old[0], old[1], new[0]], [old[2], new[0], new[1]]);
    let said = std::thread::scope(|scope| {
        let both = [one, other].map(|wanted| (wanted, scope.spawn(move || change(wanted))));
        both.map(|(wanted, said)| (wanted, said.join().expect("no panic")))
    });
    let (done, stopped): (Vec<_>, Vec<_>) = said.iter().partition(|(_, said)| said.code == 0);
    let [(wanted, _)] = done[..] else { panic!("one of them is done: {said:?}") };
    let mut wanted = *wanted;
    wanted.sort_unstable();
    assert_eq!(voters(&list(&cluster)), wanted);
    let why = &stopped[0].1.stderr;
    assert!(why.contains("somebody else has changed") || why.contains("the configuration is not 0"), "{why}");

    // A partition that does not exist is refused without waiting.
    command(&contact, &["partition", "reconfigure", "77", "--expect", "0", "--voters", "1,2,3"])
        .refused(1, &["no partition 77"]);
    cluster.stop();
}

/// A node was down while its partition shrank to one member. That member alone cannot make it delete its replica,
/// because anyone can impersonate one node. An operator can.
#[test]
fn one_node_alone_removes_no_replica() {
    let (mut cluster, first) = start();
    let contact = cluster.contact();
    let old = voters(&first);
    let (stays, away) = (old[0], old[2]);
    // Otherwise the consistent core would give the partition its replicas again.
    assert_eq!(command(&contact, &["partition", "balance", "off"]).code, 0);
    let indexes = cluster.append_all("one\ntwo\n", &[]);
    cluster.wait_confirmed(away, 0, indexes[1]);
    let forget = |node: u64| command(&contact, &["partition", "forget", "0", &node.to_string()]);
    forget(away).refused(1, &["no other node says that it was removed", "member remove"]);

    cluster.take(away).kill();
    let args = ["partition", "reconfigure", "0", "--expect", "0", "--voters", &stays.to_string()];
    command(&cluster.contact(), &args).refused(1, &["fewer voters than its 3 replicas", "--force"]);
    command(&cluster.contact(), &[&args[..], &["--force"]].concat()).succeeded();
    cluster.start_node(away);
    wait_for("the replica to be told", || {
        let status = cluster.status(away)?;
        let replica = &status["partitions"][0];
        assert!(replica["last"].as_u64() >= Some(indexes[1]), "its records are still there: {status}");
        (replica["dismissed_by"] == json!([stays])).then_some(())
    });
    assert_eq!(forget(away).code, 0);
    wait_for("the replica to go", || (!has_replica(&cluster, away)?).then_some(()));
    assert_eq!(cluster.append_all("three\n", &[]).len(), 1);
    cluster.stop();
}
