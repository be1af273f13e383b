//! The commands `leader transfer` and `node drain`. The rules of transfers are tested by scenarios of the simulator.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;

/// Regression: a leader refused while it had not heard from the target yet, and the command gave up.
#[test]
fn a_transfer_waits_for_its_target() {
    let mut cluster = Cluster::start(&Shape::default());
    let target = cluster.wait_leader(0) % 3 + 1;
    cluster.take(target).kill();
    let (to, contact) = (target.to_string(), cluster.contact());
    let args =
        ["leader", "transfer", "--partition", "0", "--to", &to, "--cluster", &contact, "--output", "json"];
    let within = |time| tidelog(&[&args[..], &["--timeout", time]].concat());
    let said = within("1s");
    assert!(said.code == 1 && said.json()[0]["took_ms"].as_u64() >= Some(1000), "{said:?}");
    let said = std::thread::scope(|scope| {
        let asked = scope.spawn(|| within("40s"));
        cluster.start_node(target);
        asked.join().expect("no panic")
    });
    assert_eq!((said.code, &said.json()[0]["leader"]), (0, &target.into()), "{said:?}");
    assert!(said.json()[0]["transferred"] == true && said.json()[0]["generation"].is_u64(), "{said:?}");

    let all = cluster.done(&["leader", "transfer", "--all", "--to", &to, "--timeout", "40s"]);
    assert!(all.len() == 2 && all.iter().all(|line| line["leader"] == target), "the core too: {all:?}");
    let said = cluster.command(&["leader", "transfer", "--partition", "0", "--to", "9"]);
    assert!(said.code == 1 && said.stdout.contains("node 9 is no voter of the partition"), "{said:?}");
}

/// The node gets a leadership back by `replication.balance_after`.
#[test]
fn a_node_is_drained_and_undrained() {
    let extra = "[replication]\nbalance_after = \"500ms\"\n";
    let cluster = Cluster::start(&Shape { partitions: 3, extra, ..Shape::default() });
    cluster.make_leader(2, 0);
    assert_eq!(cluster.done(&["node", "drain", "2"])[0]["leads"], 0);
    assert_eq!(wait_for("the status of node 2", || cluster.status(2))["drained"], true);
    assert_eq!(cluster.done(&["node", "undrain", "2"])[0]["drained"], false);
    wait_for("node 2 to lead again", || (0..3).any(|p| cluster.wait_leader(p) == 2).then_some(()));
}
