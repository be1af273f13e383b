//! Tests of node processes that are killed or stopped in the middle of their work. Killed and paused leaders are
//! covered by the scenarios of the deterministic simulator instead.
//!
//! A `Load` appends records in the background. Its *history* lists the outcome of each append, and `check_all_logs`
//! compares every node's log with it and returns the number of acknowledged records.

use crate::cluster::{Cluster, ClusterSpec};
use crate::history::{Load, check_all_logs};
use crate::kernel::{LOAD_ARGS, rounds};
use crate::node::ProcessExt;
use nix::sys::signal::Signal;

/// All three nodes are killed at once, repeatedly. No acknowledged record is missing, duplicated or changed.
#[test]
fn killing_all_nodes_under_load_loses_no_records() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    let mut history = Vec::new();
    // Three rounds, unless `TIDELOG_TEST_ROUNDS` sets another number.
    for round in 0..rounds(3) {
        let load = Load::start(&cluster, &format!("round{round}"), &LOAD_ARGS);
        load.wait_acked(1000);
        cluster.kill_all();
        history.extend(load.finish());
        // Verify the files before a new process touches them.
        cluster.assert_wals_intact();
        cluster.start_all();
        let acked = check_all_logs(&cluster, &history);
        assert!(acked >= 1000 * (round + 1), "only {acked} records were acknowledged");
    }
    cluster.stop();
}

/// A node that gets SIGTERM during WAL recovery exits at once, with exit code 0, and loses nothing.
#[test]
fn sigterm_during_startup_exits_cleanly() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let load = Load::start(&cluster, "load", &LOAD_ARGS);
    load.wait_acked(2000);
    cluster.kill_all();
    let history = load.finish();
    for _ in 0..4 {
        cluster.spawn_node(1);
        // The node logs this word just before it recovers its WAL.
        cluster.node(1).wait_logged(&["opening"]);
        cluster.node(1).signal(Signal::SIGTERM);
        let (code, log) = cluster.take(1).wait_exit();
        assert_eq!(code, Some(0), "{log}");
    }
    cluster.start_node(1);
    assert!(check_all_logs(&cluster, &history) >= 2000);
    let log = cluster.node(1).log();
    assert!(
        log.contains("leader=1") && !log.contains("NodeId("),
        "node ids must be logged as bare numbers: {log}"
    );
    cluster.stop();
}
