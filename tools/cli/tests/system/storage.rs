//! The WAL frees space on real, full disks by itself.

use crate::clock::wait_for;
use crate::cluster::Shape;
use crate::full::log_bytes;
use crate::kernel::with_data_on;
use crate::rig::{FileSystem, NEEDS_ROOT, Rig};
use std::time::Duration;
use tidelog_net::client::logs::LogChange;
use tidelog_net::client::{Cluster, LogOptions, Offset, Partition, connect};

const RECORD_BYTES: u64 = 16_000;
const SEGMENT_BYTES: u64 = 16 << 20;
/// The records that the log `kept` has after each round: 48 MB.
const KEPT: u64 = 3000;

/// The record at an offset of the log `kept`.
fn record(offset: u64) -> Vec<u8> {
    offset.to_le_bytes().repeat(RECORD_BYTES as usize / 8)
}

/// Appends to both logs, twice as much to `large`. Returns whether every record was acknowledged.
fn append(large: &Partition, kept: &Partition) -> bool {
    let end = kept.describe().wait().expect("a full node answers").bounds.end.0;
    let within = |log: &Partition| log.within(Duration::from_secs(2));
    let batch = |first: u64| (first..first + 4).map(record).collect::<tidelog_net::client::Batch>();
    // Each append to `kept` waits for the one before, so that no refusal leaves a gap.
    (end..end + 64).step_by(4).all(|first| {
        let sent = [large, large, kept].map(|log| within(log).append(batch(first)));
        sent.map(|append| append.wait().is_ok()) == [true; 3]
    })
}

/// Two logs fill a disk together. Two thirds are then freed, by a trim, a deletion or retention in turn, and the node
/// is killed meanwhile. Nobody adds space.
fn filled_and_freed(system: FileSystem, rounds: u64) {
    let rig = Rig::new(system, 400 << 20).expect(NEEDS_ROOT);
    let extra = "[wal]\nsegment_size = \"16MiB\"\nallocate_from = \"0B\"\n";
    let mut nodes = with_data_on(&rig, &Shape { nodes: 1, extra, ..Shape::default() });
    nodes.allow(Duration::from_secs(60 * rounds + 60));
    nodes.start_until_led();
    let cluster: Cluster = connect([nodes.contact()]).expect("a client");
    let create =
        |name| cluster.create_log(name, LogOptions::until_trimmed()).wait().expect("a log").partition(0);
    let (kept, mut large) = (create("kept"), create("large"));
    let bounds = |log: &Partition| log.describe().wait().expect("a full node answers").bounds;
    let is_full = |nodes: &crate::cluster::Cluster| {
        nodes
            .status(1)
            .is_some_and(|status| status["disk_trouble"].as_str().is_some_and(|why| why.starts_with("full")))
    };
    for round in 0..rounds {
        let before = bounds(&kept).end.0;
        while append(&large, &kept) || !is_full(&nodes) {}
        let end = bounds(&kept).end.0;
        assert!(end - before >= 1000, "round {round} has taken only {} records", end - before);
        kept.trim(Offset(end.saturating_sub(KEPT))).wait().expect("a full disk takes a trim");
        let retention =
            |bytes| cluster.alter_log("large", LogChange::default().retention_bytes(bytes)).wait();
        match round % 3 {
            0 => drop(large.trim(bounds(&large).end).wait().expect("a full disk takes a trim")),
            1 => cluster.delete_log("large").wait().expect("a full disk takes a deletion"),
            _ => drop(retention(Some(1 << 20)).expect("a full disk takes a setting")),
        }
        for _ in 0..round % 4 {
            // The kill falls into the passes, or between them and their checkpoints.
            let bytes = log_bytes(&nodes, 1);
            wait_for("a file to change", || {
                (log_bytes(&nodes, 1) != bytes || !is_full(&nodes)).then_some(())
            });
            nodes.kill_and_start(1);
            nodes.wait_leader(0);
        }
        let most = KEPT * RECORD_BYTES * 5 / 4 + 12 * SEGMENT_BYTES;
        wait_for("the space to come back", || {
            (log_bytes(&nodes, 1) <= most && !is_full(&nodes)).then_some(())
        });
        match round % 3 {
            1 => large = create("large"),
            _ => drop(retention(None).expect("the setting is taken")),
        }
        let mut next = end.saturating_sub(KEPT);
        for found in kept.read(..).into_iter().map(|found| found.expect("every record is readable")) {
            assert!(found.offset.0 == next && found.payload == record(next), "round {round}: offset {next}");
            next += 1;
        }
        assert_eq!(next, end, "round {round}");
    }
    nodes.stop();
    nodes.verify(1).succeeded();
}

#[test]
fn a_full_disk_is_freed_by_a_trim_a_deletion_and_retention() {
    filled_and_freed(FileSystem::Ext4, 3);
}

#[test]
fn twenty_rounds_on_ext4() {
    filled_and_freed(FileSystem::Ext4, 20);
}

#[test]
fn twenty_rounds_on_xfs() {
    filled_and_freed(FileSystem::Xfs, 20);
}
