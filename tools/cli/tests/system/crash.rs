//! Processes that are killed or stopped in the middle of their work. The simulator's scenarios kill and pause leaders.

use crate::cluster::{Cluster, Shape};
use crate::history::{Load, judge_all};
use crate::kernel::{LOAD, rounds};
use crate::node::ProcessExt;
use nix::sys::signal::Signal;

/// All three nodes are killed at once, repeatedly. No acknowledged record is missing, duplicated or changed.
#[test]
fn all_nodes_killed_at_once_under_load() {
    let mut cluster = Cluster::start(&Shape::default());
    let mut told = Vec::new();
    for round in 0..rounds(3) {
        let load = Load::start(&cluster, &format!("round{round}"), &LOAD);
        load.wait_acked(1000);
        cluster.kill_all();
        told.extend(load.finish());
        // Verify the files before a new process touches them.
        cluster.assert_all_sound();
        cluster.start_all();
        let acked = judge_all(&cluster, &told);
        assert!(acked >= 1000 * (round + 1), "{acked}");
    }
    cluster.stop();
}

/// A node that is asked to stop while it opens its WAL ends at once, with exit code 0, and loses nothing.
#[test]
fn stopped_while_it_starts() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let load = Load::start(&cluster, "load", &LOAD);
    load.wait_acked(2000);
    cluster.kill_all();
    let told = load.finish();
    for _ in 0..4 {
        cluster.begin(1);
        cluster.node(1).wait_logged(&["opening"]);
        cluster.node(1).signal(Signal::SIGTERM);
        let (code, log) = cluster.take(1).wait_end();
        assert_eq!(code, Some(0), "{log}");
    }
    cluster.start_node(1);
    assert!(judge_all(&cluster, &told) >= 2000);
    let log = cluster.node(1).log();
    assert!(log.contains("leader=1") && !log.contains("NodeId("), "nodes are plain numbers: {log}");
    cluster.stop();
}
