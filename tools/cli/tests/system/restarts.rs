//! Nodes that are started again and again, and nodes that are started on a full disk.

use crate::cluster::{Cluster, Shape};
use crate::disk::Disk;
use crate::full::{fill, log_bytes, refusal, until_refused};
use crate::rig::NEEDS_ROOT;

/// A start begins a new segment. The segment of a start that wrote little is given back by the next one.
/// Otherwise a node that is restarted by its supervisor every few seconds would fill its disk without a single
/// append.
#[test]
fn restarts_alone_do_not_make_the_log_larger() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    cluster.append_all("first\n", &[]);
    let mut restart = |times: usize| {
        for _ in 0..times {
            cluster.kill_and_start(1);
            cluster.append_all("one more\n", &[]);
        }
        log_bytes(&cluster, 1) >> 20
    };
    let (before, after) = (restart(3), restart(8));
    // A spare segment of 16 MiB may be in preparation at one of the two measurements.
    assert!(after <= before + 16, "{before} MiB after 3 restarts, {after} MiB after 11");
    cluster.stop();
}

/// A leader answers such a read only when an entry of its own generation is committed. On a full disk that entry
/// takes space that is reserved for it.
#[test]
fn a_node_that_is_started_on_a_full_disk_answers_linearizable_reads() {
    let disk = Disk::new(150 << 20).expect(NEEDS_ROOT);
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    cluster.move_data(1, disk.at.join("n1"));
    cluster.start_until_led();
    let first = cluster.append_all("first\n", &[])[0];
    fill(&disk.at.join("filler"));
    until_refused(&cluster, "until it is full", &mut Vec::new());
    for round in 0..3 {
        cluster.kill_and_start(1);
        let level = ["--level", "linearizable", "--timeout", "40s"];
        let said = cluster.tidelog("read", &[&level[..], &["--from", "0", "--to", "1"]].concat());
        assert_eq!((said.code, said.stderr.as_str()), (0, ""), "start {round}");
        assert_eq!(said.json()[0]["index"], first, "{said:?}");
        let why = refusal(&cluster, &"z".repeat(500_000));
        assert!(why.contains("the disk is full"), "start {round}: {why}");
    }
    cluster.stop();
}
