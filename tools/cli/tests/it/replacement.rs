//! Tests of what the commands tell an operator at each step of replacing a node.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::node::ProcessExt;

#[test]
fn each_step_of_replacement_names_next_one() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let addresses = cluster.cluster_addresses();
    let run = |line: &str| tidelog(&Vec::from_iter(line.split(' ').chain(["--cluster", &addresses])));
    let wait_printed =
        |line, text| wait_for(text, || Some(run(line).stdout).filter(|output| output.contains(text)));
    run("log create orders").assert_success();
    wait_printed("node replace 2", "nothing to replace");
    wait_printed("node replace 3 --dry-run", "partition orders/0: voters");
    wait_printed("partition transfer-leader orders/0 --dry-run", "partition orders/0: node");

    cluster.wipe(3);
    run("node replace 3 --timeout 1s").assert_failure(1, &["node 3 is not running", "--config FILE --join"]);

    // Without --join, both peers reject the node for the same reason, which is shown once.
    cluster.spawn_node(3);
    cluster.node(3).wait_not_ready_because(&["node 3 is rejected", "for the same reason"]);
    cluster.wipe(3);

    cluster.spawn_joining(3);
    cluster.node(3).wait_not_ready_because(&["waiting to be added"]);
    let status = wait_printed("status", "run `tidelog node replace 3`");
    assert!(!status.contains("node add 3") && !status.contains("node 3 is catching up"), "{status}");
    assert!(run("node replace 3").assert_success().stdout.contains("was replaced"));
}
