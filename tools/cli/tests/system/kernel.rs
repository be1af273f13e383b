//! The real kernel's file systems under a node that is killed, whose power is cut, whose disk dies.
//!
//! `TIDELOG_TEST_ROUNDS` asks for more rounds than the few that every run makes.

use crate::cluster::{Cluster, Shape};
use crate::command::tidelog;
use crate::history::{Load, ReportedRecord, judge_all};
use crate::node::ProcessExt;
use crate::rig::{FileSystem, NEEDS_ROOT, Rig};

/// A short time-out, so that the appends in flight end soon after all nodes are killed.
pub(crate) const LOAD: [&str; 4] = ["--in-flight", "1024", "--timeout", "2s"];

/// How often a test repeats its fault; `TIDELOG_TEST_ROUNDS` asks for more.
pub(crate) fn rounds(default: usize) -> usize {
    std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// A cluster whose node 1 has its data on the rig's disk; configurations are not synced and lie elsewhere.
pub(crate) fn with_data_on(rig: &Rig, shape: &Shape<'_>) -> Cluster {
    let mut cluster = Cluster::prepare(shape);
    cluster.move_data(1, rig.at.join("n1"));
    cluster
}

/// Repeatedly kills a single node under load. Every other time, the power of its disk is cut too.
fn killed_on(system: FileSystem) {
    let rig = Rig::new(system, 400 << 20).expect(NEEDS_ROOT);
    let mut cluster = with_data_on(&rig, &Shape { nodes: 1, ..Shape::default() });
    cluster.start_until_led();
    let mut told: Vec<ReportedRecord> = Vec::new();
    for round in 0..rounds(4) {
        let load = Load::start(&cluster, &format!("round{round}"), &LOAD);
        load.wait_acked(300);
        let cut = round % 2 == 1;
        if cut {
            rig.kill().expect("the disk can be told to die");
        }
        cluster.kill_all();
        told.extend(load.finish());
        if cut {
            rig.revive().expect("the disk comes back");
        }
        cluster.verify(1).succeeded();
        cluster.start_all();
        let acked = judge_all(&cluster, &told);
        assert!(acked >= 300 * (round + 1), "{acked} in round {round}");
    }
    cluster.stop();
    cluster.verify(1).succeeded();
}

#[test]
fn killed_and_cut_off_on_ext4_with_a_journal() {
    killed_on(FileSystem::Ext4);
}

#[test]
fn killed_and_cut_off_on_xfs() {
    killed_on(FileSystem::Xfs);
}

/// The leader's disk dies under load. The leader logs the file and the error, and acknowledges nothing more. The others
/// take over. With its disk back, the node has every record again.
#[test]
fn a_leader_whose_disk_dies() {
    let rig = Rig::new(FileSystem::Ext4, 256 << 20).expect(NEEDS_ROOT);
    let mut cluster = with_data_on(&rig, &Shape::default());
    cluster.start_until_led();
    cluster.make_leader(1, 0);
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "10s"]);
    load.wait_acked(300);
    rig.kill().expect("the disk can be told to die");
    // The log names the file and the error.
    cluster.node(1).wait_logged(&["/n1/shard-0000/", "Input/output error"]);
    let next = cluster.wait_leader_among(0, &[2, 3]);
    assert_ne!(next, 1);
    load.wait_acked(300);
    let (code, log) = cluster.take(1).wait_end();
    assert_eq!(code, Some(1), "without its disk it ends, by name: {log}");
    let last = log.lines().rfind(|line| line.starts_with("error: ")).expect("it says why");
    assert!(last.contains("/n1/") && last.contains("Input/output error"), "{last}");

    rig.revive().expect("the disk comes back");
    cluster.verify(1).succeeded();
    cluster.start_node(1);
    load.wait_acked(300);
    let told = load.finish();
    assert!(judge_all(&cluster, &told) >= 900);
    cluster.stop();
    for node in [1, 2] {
        let diff = tidelog(&["wal", "diff", cluster.place(node).data_name(), cluster.place(3).data_name()]);
        assert_eq!(diff.code, 0, "node {node}: {diff:?}");
    }
}
