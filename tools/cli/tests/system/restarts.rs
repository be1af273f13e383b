//! Nodes that are restarted repeatedly, and nodes that are started on a full disk.

use crate::cluster::{Cluster, ClusterSpec};
use crate::disk::Disk;
use crate::faulty_disk::NEEDS_ROOT;
use crate::full_disk::{append_until_rejected, fill_disk, rejection_reason, wal_bytes};

/// Each start of a node begins a new WAL segment. If the node wrote little before it stopped, the next start reclaims
/// that segment. Otherwise a node that its supervisor restarts every few seconds would fill its disk without a single
/// append.
#[test]
fn restarts_alone_do_not_grow_wal() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.append_acked("first\n", &[]);
    // Restarts the node `times` times, and returns the size of its WAL in MiB.
    let mut restart = |times: usize| {
        for _ in 0..times {
            cluster.kill_and_restart(1);
            cluster.append_acked("one more\n", &[]);
        }
        wal_bytes(&cluster, 1) >> 20
    };
    let mib_before = restart(3);
    let mib_after = restart(8);
    // The node may be preallocating its next segment, of 16 MiB, during one of the two measurements.
    assert!(mib_after <= mib_before + 16, "{mib_before} MiB after 3 restarts, {mib_after} MiB after 11");
    cluster.stop();
}

/// A leader serves a linearizable read only after an entry of its own generation is committed. On a full disk, that
/// entry uses space that is reserved for it.
#[test]
fn node_started_on_full_disk_serves_linearizable_reads() {
    let disk = Disk::new(150 << 20).expect(NEEDS_ROOT);
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.set_data_dir(1, disk.mount_point.join("n1"));
    cluster.start_and_wait_leader();
    let first_index = cluster.append_acked("first\n", &[])[0];
    fill_disk(&disk.mount_point.join("filler"));
    append_until_rejected(&cluster, "until it is full", &mut Vec::new());
    for round in 0..3 {
        cluster.kill_and_restart(1);
        let consistency_args = ["--consistency", "linearizable", "--timeout", "40s"];
        let output =
            cluster.subcommand("read", &[&consistency_args[..], &["--from", "0", "--to", "1"]].concat());
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "start {round}");
        assert_eq!(output.json()[0]["index"], first_index, "{output:?}");
        let reason = rejection_reason(&cluster, &"z".repeat(500_000));
        assert!(reason.contains("the disk is full"), "start {round}: {reason}");
    }
    cluster.stop();
}
