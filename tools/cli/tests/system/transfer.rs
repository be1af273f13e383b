//! The commands `partition transfer-leader` and `node drain`. The rules of leadership transfers are tested by the simulator's
//! scenarios.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;

/// Regression: a leader rejected the transfer while it had not heard from the target yet, and the command gave up.
#[test]
fn transfer_waits_for_its_target() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let target = cluster.wait_leader(0) % 3 + 1;
    cluster.take(target).kill();
    let target_arg = target.to_string();
    let contact = cluster.cluster_addresses();
    let args =
        ["partition", "transfer-leader", "0", "--to", &target_arg, "--cluster", &contact, "--output", "json"];
    let transfer_within = |timeout| tidelog(&[&args[..], &["--timeout", timeout]].concat());
    let output = transfer_within("1s");
    assert!(output.code == 1 && output.json()[0]["took_ms"].as_u64() >= Some(1000), "{output:?}");
    let output = std::thread::scope(|scope| {
        let transfer = scope.spawn(|| transfer_within("40s"));
        cluster.start_node(target);
        transfer.join().expect("no panic")
    });
    assert_eq!((output.code, &output.json()[0]["leader"]), (0, &target.into()), "{output:?}");
    assert!(output.json()[0]["transferred"] == true && output.json()[0]["generation"].is_u64(), "{output:?}");

    let transfers =
        cluster.run_ok(&["partition", "transfer-leader", "--all", "--to", &target_arg, "--timeout", "40s"]);
    assert!(
        transfers.len() == 2 && transfers.iter().all(|line| line["leader"] == target),
        "both partition 0 and the metadata partition must move: {transfers:?}"
    );
    let output = cluster.command(&["partition", "transfer-leader", "0", "--to", "9"]);
    assert!(
        output.code == 1 && output.stdout.contains("node 9 is not a voter of the partition"),
        "{output:?}"
    );
}

/// Draining a node moves its leaderships to other nodes. After the undrain, leader balancing (which starts after
/// `replication.balance_after`) gives the node a leadership again.
#[test]
fn drained_node_leads_again_after_undrain() {
    let extra_config = "[replication]\nbalance_after = \"500ms\"\n";
    let cluster = Cluster::start(&ClusterSpec { partitions: 3, extra_config, ..ClusterSpec::default() });
    cluster.make_leader(2, 0);
    assert_eq!(cluster.run_ok(&["node", "drain", "2"])[0]["leaderships"], 0);
    assert_eq!(wait_for("the status of node 2", || cluster.status(2))["drained"], true);
    assert_eq!(cluster.run_ok(&["node", "undrain", "2"])[0]["drained"], false);
    wait_for("node 2 to lead again", || (0..3).any(|p| cluster.wait_leader(p) == 2).then_some(()));
}
