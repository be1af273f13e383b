//! A disk that hangs without reporting an error, which is simulated by freezing the file system of a running node.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::tidelog;
use crate::disk::Disk;
use crate::faulty_disk::{NEEDS_ROOT, run_checked};
use crate::history::{Load, check_all_logs};
use crate::node::ProcessExt;
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A frozen file system. It is thawed on drop, even during a panic, because otherwise it could not be unmounted.
struct FrozenFileSystem(PathBuf);

impl FrozenFileSystem {
    fn new(mount_point: &Path) -> Result<FrozenFileSystem, String> {
        run_checked(Command::new("fsfreeze").arg("--freeze").arg(mount_point))?;
        Ok(FrozenFileSystem(mount_point.to_owned()))
    }
}

impl Drop for FrozenFileSystem {
    fn drop(&mut self) {
        let _ = run_checked(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0));
    }
}

/// Returns a numeric field of a node's status, or 0 if the node is unreachable or the field is missing.
fn status_field(status: Option<Value>, key: &str) -> u64 {
    status.and_then(|status| status[key].as_u64()).unwrap_or(0)
}

#[test]
fn leader_with_stalled_disk_transfers_leadership() {
    check_stalled_leader("uring");
}

/// Containers use this backend by default. A write on the shard's own thread would silence the node.
#[test]
fn leader_with_stalled_disk_transfers_leadership_without_io_uring() {
    check_stalled_leader("blocking");
}

/// The leader's disk hangs under load. The leader reports the stall and transfers its leadership, and the other nodes
/// acknowledge the appends. Once its disk works again, the node catches up as a follower.
fn check_stalled_leader(backend: &str) {
    let disks = [(); 3].map(|()| Disk::new(200 << 20).expect(NEEDS_ROOT));
    // On a busy host, the test can outlast the minute after which the nodes would balance their leaderships.
    let extra_config = &format!("[io]\nbackend = \"{backend}\"\n[replication]\nbalance_after = \"0ms\"\n");
    let mut cluster = Cluster::prepare(&ClusterSpec { extra_config, ..ClusterSpec::default() });
    for (node, disk) in (1..).zip(&disks) {
        cluster.set_data_dir(node, disk.mount_point.join("data"));
    }
    cluster.start_and_wait_leader();
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "10s"]);
    load.wait_acked(300);
    let leader = cluster.wait_leader(0);
    let stalls_before = status_field(cluster.status(leader), "stalls");
    let mount_point = &disks[usize::try_from(leader - 1).expect("a small number")].mount_point;
    let frozen = FrozenFileSystem::new(mount_point).expect(NEEDS_ROOT);
    cluster.node(leader).wait_logged(&["transferring its partition leaderships", "the disk has stalled"]);
    let others: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    let next_leader = cluster.wait_leader_among(0, &others);
    load.wait_acked(1000);
    assert!(
        status_field(cluster.status(leader), "stalled_ms") > 0,
        "the node still serves its status, which reports the stall"
    );
    assert_eq!(status_field(cluster.status(leader), "stalls"), stalls_before + 1);
    assert_eq!(status_field(cluster.status(next_leader), "stalled_ms"), 0);

    drop(frozen);
    cluster.node(leader).wait_logged(&["the disk is completing writes again"]);
    let recovered_status =
        wait_for("the disk to recover", || cluster.status(leader).filter(|status| status["stalled_ms"] == 0));
    assert!(
        status_field(Some(recovered_status), "deprioritized_ms") > 0,
        "the node has a lower election priority for a while"
    );
    load.wait_acked(1000);
    let history = load.finish();
    // The test has waited for 300 + 1000 + 1000 acknowledgements.
    assert!(check_all_logs(&cluster, &history) >= 2300);
    assert_eq!(cluster.wait_leader(0), next_leader, "leadership does not return automatically");
    cluster.stop();
}

/// The demo's hang needs no root. The log of the node shows that its writes really were held back.
#[test]
fn demo_hangs_disk_of_leader_and_reports_latency() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let path_of = |file: &str| dir.path().join(file).to_str().expect("UTF-8").to_owned();
    let load_args =
        ["demo", "--hang-disk", "--no-kill", "--seconds", "12", "--rate", "100", "--output", "json"];
    let output = tidelog(&[&load_args[..], &["--dir", &path_of("data"), "--report", &path_of("")]].concat());
    assert_eq!(output.code, 0, "{output:?}");
    let hang = &output.json()[0]["disk_hang"];
    assert!(hang["records"].as_u64() > Some(0) && hang["failed"] == 0 && hang["max_us"].is_u64(), "{hang}");
    let read = |file: &str| std::fs::read_to_string(path_of(file)).expect("the file exists");
    assert!(read(&format!("data/n{}.log", hang["node"])).contains("the disk has stalled"));
    assert!(read("report.html").contains("held back all its file operations"));
}
