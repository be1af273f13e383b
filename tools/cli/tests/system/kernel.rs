//! Real kernel file systems under a node that is killed, loses power, or whose disk fails.
//!
//! Set `TIDELOG_TEST_ROUNDS` to run more than the default few rounds.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::faulty_disk::{FaultyDisk, FileSystem, NEEDS_ROOT};
use crate::history::{Load, ReportedRecord, check_all_logs};
use crate::node::ProcessExt;

/// Arguments of `append` with a short timeout, so that the appends in flight end soon after all nodes are killed.
pub(crate) const LOAD_ARGS: [&str; 4] = ["--in-flight", "1024", "--timeout", "2s"];

/// Returns how often a test repeats its fault: `TIDELOG_TEST_ROUNDS` if it is set, and otherwise `default`.
pub(crate) fn rounds(default: usize) -> usize {
    std::env::var("TIDELOG_TEST_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(default)
}

/// Prepares a cluster whose node 1 has its data on `disk`. The configuration files are stored elsewhere, because they
/// are not fsynced.
pub(crate) fn prepare_with_data_on(disk: &FaultyDisk, spec: &ClusterSpec<'_>) -> Cluster {
    let mut cluster = Cluster::prepare(spec);
    cluster.set_data_dir(1, disk.mount_point.join("n1"));
    cluster
}

/// Repeatedly kills a single node under load. In every second round, its disk also loses power.
fn kill_repeatedly_on(file_system: FileSystem) {
    let disk = FaultyDisk::new(file_system, 400 << 20).expect(NEEDS_ROOT);
    let mut cluster = prepare_with_data_on(&disk, &ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.start_and_wait_leader();
    let mut history: Vec<ReportedRecord> = Vec::new();
    for round in 0..rounds(4) {
        let load = Load::start(&cluster, &format!("round{round}"), &LOAD_ARGS);
        load.wait_acked(300);
        let power_loss = round % 2 == 1;
        if power_loss {
            disk.fail().expect("the disk failure is injected");
        }
        cluster.kill_all();
        history.extend(load.finish());
        if power_loss {
            disk.remount().expect("the disk is remounted");
        }
        cluster.verify(1).assert_success();
        cluster.start_all();
        let acked = check_all_logs(&cluster, &history);
        assert!(acked >= 300 * (round + 1), "only {acked} records were acknowledged by round {round}");
    }
    cluster.stop();
    cluster.verify(1).assert_success();
}

#[test]
fn node_survives_kills_and_power_loss_on_ext4() {
    kill_repeatedly_on(FileSystem::Ext4);
}

#[test]
fn node_survives_kills_and_power_loss_on_xfs() {
    kill_repeatedly_on(FileSystem::Xfs);
}

/// The leader's disk fails under load. The leader logs the file and the error, and acknowledges nothing more. Another
/// node becomes the leader. Once its disk is back, the node catches up and has every record again.
#[test]
fn leader_disk_failure_causes_failover_without_loss() {
    let disk = FaultyDisk::new(FileSystem::Ext4, 256 << 20).expect(NEEDS_ROOT);
    let mut cluster = prepare_with_data_on(&disk, &ClusterSpec::default());
    cluster.start_and_wait_leader();
    cluster.make_leader(1, 0);
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "10s"]);
    load.wait_acked(300);
    disk.fail().expect("the disk failure is injected");
    // The log names the file and the error.
    cluster.node(1).wait_logged(&["/n1/shard-0000/", "Input/output error"]);
    let next_leader = cluster.wait_leader_among(0, &[2, 3]);
    assert_ne!(next_leader, 1);
    load.wait_acked(300);
    let (code, log) = cluster.take(1).wait_exit();
    assert_eq!(code, Some(1), "the node exits with an error when its disk fails: {log}");
    let error_line = log.lines().rfind(|line| line.starts_with("error: ")).expect("a reason");
    assert!(error_line.contains("/n1/") && error_line.contains("Input/output error"), "{error_line}");

    disk.remount().expect("the disk is remounted");
    cluster.verify(1).assert_success();
    cluster.start_node(1);
    load.wait_acked(300);
    let history = load.finish();
    assert!(check_all_logs(&cluster, &history) >= 900);
    cluster.stop();
    for node in [1, 2] {
        let diff = tidelog(&[
            "wal",
            "verify",
            "--compare",
            cluster.paths(node).data_str(),
            cluster.paths(3).data_str(),
        ]);
        assert_eq!(diff.code, 0, "node {node}: {diff:?}");
    }
}
