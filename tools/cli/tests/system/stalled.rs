//! A disk that hangs and reports no error: the file system of a node is frozen under it.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::disk::Disk;
use crate::history::{Load, judge_all};
use crate::node::ProcessExt;
use crate::rig::{NEEDS_ROOT, done};
use serde_json::Value;
use std::path::{Path, PathBuf};
use std::process::Command;

/// A frozen file system; thawed when this is dropped, also by a panic, or it could not be unmounted.
struct Frozen(PathBuf);

impl Frozen {
    fn new(at: &Path) -> Result<Frozen, String> {
        done(Command::new("fsfreeze").arg("--freeze").arg(at))?;
        Ok(Frozen(at.to_owned()))
    }
}

impl Drop for Frozen {
    fn drop(&mut self) {
        let _ = done(Command::new("fsfreeze").arg("--unfreeze").arg(&self.0));
    }
}

fn number(status: Option<Value>, key: &str) -> u64 {
    status.and_then(|status| status[key].as_u64()).unwrap_or(0)
}

/// The leader's disk hangs under load. The leader reports it and transfers leadership, and the others acknowledge. With
/// its disk back, it catches up and follows.
#[test]
fn a_leader_whose_disk_hangs() {
    let disks = [(); 3].map(|()| Disk::new(200 << 20).expect(NEEDS_ROOT));
    let mut cluster = Cluster::prepare(&Shape::default());
    for (node, disk) in (1..).zip(&disks) {
        cluster.move_data(node, disk.at.join("data"));
    }
    cluster.start_until_led();
    let load = Load::start(&cluster, "load", &["--in-flight", "64", "--timeout", "10s"]);
    load.wait_acked(300);
    let leader = cluster.wait_leader(0);
    let stalls = number(cluster.status(leader), "stalls");
    let at = &disks[usize::try_from(leader - 1).expect("a small number")].at;
    let frozen = Frozen::new(at).expect(NEEDS_ROOT);
    cluster.node(leader).wait_logged(&["the disk has stalled", "the leadership is transferred to that node"]);
    let others: Vec<u64> = cluster.nodes().filter(|node| *node != leader).collect();
    let next = cluster.wait_leader_among(0, &others);
    load.wait_acked(1000);
    assert!(number(cluster.status(leader), "stalled_ms") > 0, "it says so in its status, and serves that");
    assert_eq!(number(cluster.status(leader), "stalls"), stalls + 1);
    assert_eq!(number(cluster.status(next), "stalled_ms"), 0);

    drop(frozen);
    cluster.node(leader).wait_logged(&["the disk takes writes again"]);
    let well = wait_for("its disk to be well again", || {
        cluster.status(leader).filter(|status| status["stalled_ms"] == 0)
    });
    assert!(number(Some(well), "ranks_behind_ms") > 0, "it ranks behind the others for a while");
    load.wait_acked(1000);
    let told = load.finish();
    assert!(judge_all(&cluster, &told) >= 2300);
    assert_eq!(cluster.wait_leader(0), next, "leadership does not come back by itself");
    cluster.stop();
}
