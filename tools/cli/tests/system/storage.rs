//! The WAL reclaims space on real, full disks without outside help.
//!
//! The logs `kept` and `large` share the WAL's segments. To free the space of `large`, the WAL must therefore rewrite
//! those segments, copying the records of `kept`, although the disk is full.

use crate::clock::wait_for;
use crate::cluster::ClusterSpec;
use crate::faulty_disk::{FaultyDisk, FileSystem, NEEDS_ROOT};
use crate::full_disk::wal_bytes;
use crate::kernel::prepare_with_data_on;
use std::time::Duration;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{Cluster, LogOptions, Offset, Partition, connect};

const RECORD_BYTES: u64 = 16_000;
const SEGMENT_BYTES: u64 = 16 << 20;
/// The number of records that the log `kept` retains after each round: 48 MB.
const RETAINED_RECORDS: u64 = 3000;

/// The record at an offset of the log `kept`.
fn record(offset: u64) -> Vec<u8> {
    offset.to_le_bytes().repeat(RECORD_BYTES as usize / 8)
}

/// Appends to both logs, twice as much to `large`. Returns whether every record was acknowledged.
fn append(large: &Partition, kept: &Partition) -> bool {
    let end = kept.describe().wait().expect("a node with a full disk responds").bounds.end.0;
    let with_timeout = |log: &Partition| log.within(Duration::from_secs(2));
    let batch = |first: u64| (first..first + 4).map(record).collect::<tidelog_net::client::Batch>();
    // Each append to `kept` waits for the previous one, so that a rejection cannot leave a gap.
    (end..end + 64).step_by(4).all(|first| {
        let appends = [large, large, kept].map(|log| with_timeout(log).append(batch(first)));
        appends.map(|append| append.wait().is_ok()) == [true; 3]
    })
}

/// Two logs fill a disk together. Two thirds are then freed, by a trim, a deletion or retention in rotation, and the
/// node is killed meanwhile. No space is ever added to the disk.
fn fill_and_free(file_system: FileSystem, rounds: u64) {
    let disk = FaultyDisk::new(file_system, 400 << 20).expect(NEEDS_ROOT);
    let extra_config = "[wal]\nsegment_size = \"16MiB\"\n";
    let test_hooks = "wal.allocate_from=0B";
    let mut nodes = prepare_with_data_on(
        &disk,
        &ClusterSpec { nodes: 1, extra_config, test_hooks, ..ClusterSpec::default() },
    );
    nodes.extend_timeout(Duration::from_secs(60 * rounds + 60));
    nodes.start_and_wait_leader();
    // `nodes` controls the node process, and `cluster` is the client's handle.
    let cluster: Cluster = connect([nodes.cluster_addresses()]).expect("a client");
    let create =
        |name| cluster.create_log(name, LogOptions::until_trimmed()).wait().expect("a log").partition(0);
    let kept = create("kept");
    let mut large = create("large");
    let bounds = |log: &Partition| log.describe().wait().expect("a node with a full disk responds").bounds;
    let is_full = |nodes: &crate::cluster::Cluster| {
        nodes.status(1).is_some_and(|status| {
            status["disk_shortfall"].as_str().is_some_and(|reason| reason.starts_with("full"))
        })
    };
    for round in 0..rounds {
        let previous_end = bounds(&kept).end.0;
        while append(&large, &kept) || !is_full(&nodes) {}
        let end = bounds(&kept).end.0;
        assert!(end - previous_end >= 1000, "round {round} accepted only {} records", end - previous_end);
        kept.trim(Offset(end.saturating_sub(RETAINED_RECORDS))).wait().expect("a full disk accepts a trim");
        let retention =
            |bytes| cluster.alter_log("large", LogChange::default().retention_bytes(bytes)).wait();
        match round % 3 {
            0 => drop(large.trim(bounds(&large).end).wait().expect("a full disk accepts a trim")),
            1 => cluster.delete_log("large").wait().expect("a full disk accepts a deletion"),
            _ => drop(retention(Some(1 << 20)).expect("a full disk accepts a change of settings")),
        }
        for _ in 0..round % 4 {
            // The kill lands during the segment rewrites, or after a rewrite and before the WAL checkpoint that records
            // it.
            let bytes = wal_bytes(&nodes, 1);
            wait_for("a file to change", || {
                (wal_bytes(&nodes, 1) != bytes || !is_full(&nodes)).then_some(())
            });
            nodes.kill_and_restart(1);
            nodes.wait_leader(0);
        }
        // The retained records with 25% overhead, plus a fixed allowance of segments.
        let wal_bytes_max = RETAINED_RECORDS * RECORD_BYTES * 5 / 4 + 12 * SEGMENT_BYTES;
        wait_for("the space to be reclaimed", || {
            (wal_bytes(&nodes, 1) <= wal_bytes_max && !is_full(&nodes)).then_some(())
        });
        match round % 3 {
            1 => large = create("large"),
            _ => drop(retention(None).expect("the setting is accepted")),
        }
        let mut next_offset = end.saturating_sub(RETAINED_RECORDS);
        for stored in kept.read(..).into_iter().map(|stored| stored.expect("every record is readable")) {
            assert!(
                stored.offset.0 == next_offset && stored.payload == record(next_offset),
                "round {round}: offset {next_offset}"
            );
            next_offset += 1;
        }
        assert_eq!(next_offset, end, "round {round}");
    }
    nodes.stop();
    nodes.verify(1).assert_success();
}

#[test]
fn full_disk_is_freed_by_trim_deletion_and_retention() {
    fill_and_free(FileSystem::Ext4, 3);
}

#[test]
fn twenty_rounds_of_fill_and_free_on_ext4() {
    fill_and_free(FileSystem::Ext4, 20);
}

#[test]
fn twenty_rounds_of_fill_and_free_on_xfs() {
    fill_and_free(FileSystem::Xfs, 20);
}
