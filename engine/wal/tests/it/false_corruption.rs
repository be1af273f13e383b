//! Regression tests for intact WALs that were reported as corrupt, and for recoveries that failed after a power loss in
//! which nothing acknowledged was lost.
//!
//! To *move* an entry is to append an unchanged copy of it at the end of the WAL, as a repair does. A batch's footer
//! lists its contents as spans. `verify` checks a WAL offline, and the scrubber does so in the background.

use crate::common;
use crate::common::scripts::{append_and_trim, busy_options};
use crate::common::{DIR, ModelHarness, NODE};
use std::path::Path;
use std::time::Duration;
use tidelog_sim::CrashPoint;
use tidelog_types::{Index, PartitionId, RecordKind, record};
use tidelog_wal::inspect::{self};
use tidelog_wal::{Options, ReadError};

/// A workload with idle partitions whose entries are moved, and which append again after the moves.
fn move_workload(harness: &mut ModelHarness, seed: u64) {
    for round in 0..4 {
        for partition in 10..(12 + seed % 7) {
            let _ = harness.append_entry(partition, &vec![7; 200 + 150 * (seed % 3) as usize]);
        }
        harness.wait_until_durable();
        let partitions = 1;
        let count = 90 + 10 * (seed % 4);
        let keep = 2;
        append_and_trim(harness, partitions, count, keep);
        if !harness.is_running() {
            return;
        }
        for partition in 10..(12 + seed % 7) {
            for index in 1..=harness.partition(partition).entries.len() as u64 {
                let (header, bytes) = harness.encode_entry(partition, index);
                let _ = harness.wal().append_moved(PartitionId(partition), &bytes, &[header.meta()]);
                if index == 1 && harness.is_running() {
                    harness.wait_until_durable();
                }
                if !harness.is_running() {
                    return;
                }
            }
        }
        harness.idle_for(Duration::from_millis(20 + round));
    }
}

/// Opens a new WAL whose options vary with the seed.
fn new_harness(seed: u64) -> ModelHarness {
    let options = Options {
        interleaved_budget: (400 + 60 * (seed % 5)) << 10,
        checkpoint_every: (60 + 30 * (seed % 4)) << 10,
        spares: 1 + (seed % 2) as usize,
        ..busy_options()
    };
    ModelHarness::opened(seed, options)
}

/// A moved copy was the first record of its partition that `verify` saw. `verify` took the copy for the end of the log,
/// and so reported a gap before the next ordinary entry.
#[test]
fn moved_copy_does_not_determine_log_end() {
    for seed in 1..=14u64 {
        let mut harness = new_harness(seed);
        move_workload(&mut harness, seed);
        harness.wait_until_durable();
        harness.close();
        let report = harness.verify().unwrap();
        assert!(
            report.open_error.is_none() && !report.is_corrupt(),
            "seed {seed}: {:?} {:?}",
            report.open_error,
            report.findings
        );
        harness.open().unwrap();
        assert!(harness.check_all_entries() && harness.lost.is_empty(), "the WAL itself is intact");
    }
}

#[derive(Clone)]
struct Batch {
    file: String,
    offset: u64,
    len: u64,
    /// The number of moved entries in the batch.
    moved_entries: u64,
    /// The WAL epoch that wrote the batch. Each recovery begins a new one.
    epoch: u64,
    has_intact_footer: bool,
}

/// The valid batches on the disk, in order.
fn batches(harness: &mut ModelHarness) -> Vec<Batch> {
    let mut batches: Vec<Batch> = Vec::new();
    let _ = inspect::walk(&mut harness.boot(), Path::new(DIR), Default::default(), &mut |item| match item {
        inspect::Item::Batch { file, offset, header, footer } => {
            let len = u64::from(header.total_len);
            batches.push(Batch {
                file: file.display().to_string(),
                offset,
                len,
                moved_entries: 0,
                epoch: header.epoch,
                has_intact_footer: footer.is_some(),
            });
        }
        inspect::Item::Record { header, .. } if header.kind == RecordKind::Moved => {
            // A `Moved` record precedes the copies, and stores their number in its `index` field.
            batches.last_mut().unwrap().moved_entries += header.index.0;
        }
        _ => {}
    });
    batches
}

/// Power fails while moved copies are at the end of the WAL, and the last batch or the one before it is corrupt. The
/// corrupt batch's contents are then known only from the next batch, which repeats its spans but is not known durable
/// itself. The WAL opens, and opens again afterwards, whether or not the older copies still exist.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_unreadable_moved_copies_at_tail_recovers() {
    // One run tries only every 23rd disk operation. The seed and the slice number select which.
    let stride = 23;
    let mut recovered = 0;
    let mut with_losses = 0;
    for seed in 1..=14u64 {
        let (first_op, end_op) = {
            let mut harness = new_harness(seed);
            let first_op = harness.world.disk_ops(NODE);
            move_workload(&mut harness, seed);
            (first_op, harness.world.disk_ops(NODE))
        };
        for op in (first_op + (seed + common::slice() as u64) % stride as u64..end_op).step_by(stride) {
            for from_end in [2usize, 1] {
                let mut harness = new_harness(seed);
                harness.world.crash_at(NODE, op, CrashPoint::After);
                move_workload(&mut harness, seed);
                if harness.is_alive() {
                    continue;
                }
                harness.wal = None;
                let all_batches = batches(&mut harness);
                if all_batches.len() < 3 {
                    continue;
                }
                let Batch { file, offset, len, moved_entries, epoch, .. } =
                    all_batches[all_batches.len() - from_end].clone();
                if moved_entries == 0 || all_batches.last().unwrap().epoch != epoch {
                    continue;
                }
                let context = format!("seed {seed}, operation {op}, batches from the end: {}", from_end - 1);
                harness.world.make_unreadable(NODE, &file, offset, len);
                // If the last batch is unreadable and not known durable, nothing shows whether it was complete. The
                // contents of the batch before it are unknown too if the power loss tore the last batch's footer.
                let Ok(_) = harness.open() else {
                    assert!(
                        from_end == 1 || !all_batches.last().unwrap().has_intact_footer,
                        "{context}: recovery failed"
                    );
                    continue;
                };
                recovered += 1;
                with_losses += usize::from(!harness.lost.is_empty());
                let lost: Vec<_> = harness.lost.keys().copied().collect();
                if op % 2 == 0 {
                    harness.close();
                } else {
                    harness.world.crash(NODE);
                }
                harness.open().unwrap_or_else(|e| panic!("{context}: the next recovery failed: {e}"));
                assert_eq!(
                    harness.lost.keys().copied().collect::<Vec<_>>(),
                    lost,
                    "{context}: the same entries are lost"
                );
                assert!(harness.check_all_entries(), "{context}");
            }
        }
    }
    println!("{recovered} WALs recovered, and in {with_losses} the older copies were gone");
    assert!(recovered > 5, "only {recovered} WALs recovered");
}

/// A corrupt record header makes the rest of its span unreadable. A read used to report only one entry, so after that
/// entry was repaired, the next read failed at the next entry, and so on for each of them.
#[test]
fn failed_read_reports_all_entries_after_corrupt_header() {
    let mut harness =
        ModelHarness::opened(3, Options { cache_bytes_max: 0, ..common::no_checkpoint_options() });
    harness.append_hard_state(0, 1, 1).unwrap();
    let entries: Vec<_> = (0..40u8).map(|i| (1, vec![0xA0 + i % 16; 300])).collect();
    harness.append_records(0, &entries).unwrap();
    harness.wait_until_durable();
    harness.write(1, &[1; 10]);
    let range = harness.read(0, 1, 1, 1).unwrap();
    let bytes = range.buffers.concat();
    let meta = record::records(&range.buffers[0]).next().unwrap().unwrap().1.meta();
    let file = format!("{DIR}/0000000000000000.wal");
    let raw = harness.world.read_raw(NODE, &file).unwrap();
    // A byte in the first entry's record header, which has 64 bytes and precedes the payload.
    let header_byte = raw.windows(300).position(|w| w == [0xA0; 300]).unwrap() - 64 + 16;
    assert!(harness.world.flip_bit(NODE, &file, header_byte as u64));
    harness.close();
    // Undo the flip during recovery, so that the read is the first to find the corruption.
    harness.world.flip_bit(NODE, &file, header_byte as u64);
    harness.open().unwrap();
    assert!(harness.world.flip_bit(NODE, &file, header_byte as u64));
    let reported_range = |result: Result<_, ReadError>| match result {
        Err(ReadError::Corrupt { index, through, .. }) => (index.0, through.0),
        other => panic!("{other:?}"),
    };
    assert_eq!(reported_range(harness.read(0, 1, 40, 1 << 20).map(|_| ())), (1, 40));
    assert_eq!(
        reported_range(harness.read(0, 7, 9, 1 << 20).map(|_| ())),
        (7, 9),
        "only requested entries are reported"
    );
    // Repair the first entry.
    assert_eq!(harness.wal().append_moved(PartitionId(0), &bytes, &[meta]).unwrap(), 1);
    harness.flush();
    harness.idle_for(Duration::from_millis(30));
    assert_eq!(harness.read(0, 1, 1, 1 << 20).unwrap().last, Index(1), "the repaired entry is intact again");
    assert_eq!(
        reported_range(harness.read(0, 2, 40, 1 << 20).map(|_| ())),
        (2, 40),
        "the repaired entry is no longer reported"
    );
}

/// The missing part of a truncated file counts as corruption. Both recovery and a single scrub pass report it. The
/// scrubber used to retry the read forever.
#[test]
fn truncated_segment_is_reported_as_corrupt() {
    let scrub_rate = 1 << 30;
    let scrub_every = Duration::from_secs(60);
    // These options rule out segment rewrites, so the live entries stay in the first segment.
    let defaults = new_harness(3).options;
    let options =
        Options { scrub_rate, scrub_every, interleaved_budget: 1 << 40, reclaims_eagerly: false, ..defaults };
    let mut harness = ModelHarness::opened(3, options);
    for partition in 10..16 {
        harness.write(partition, &[7; 3000]);
    }
    let partitions = 1;
    let count = 150;
    let keep = 2;
    append_and_trim(&mut harness, partitions, count, keep);
    harness.idle_for(Duration::from_millis(100));
    let file = common::segments(&harness)[0].clone();
    let report = harness.reopen();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    assert!(report.checkpoint.is_some(), "the first segment is older than the checkpoint");
    harness.close();
    assert!(harness.world.truncate(NODE, &file, 16384));
    let report = harness.open().unwrap();
    assert_eq!(report.findings.len(), 1, "{report:?}");
    assert_eq!(
        (report.findings[0].offset, report.findings[0].file.display().to_string()),
        (16384, file.clone())
    );
    let bytes_before = harness.wal().scrub_stats().bytes;
    harness.idle_for(Duration::from_secs(2));
    let scrub_stats = harness.wal().scrub_stats().clone();
    assert_eq!(scrub_stats.passes, 1, "{bytes_before} bytes were scrubbed before the wait: {scrub_stats:?}");
    assert!(scrub_stats.lost > 0 && !harness.lost.is_empty(), "{scrub_stats:?}");
    assert!(scrub_stats.bytes < 4 << 20, "{scrub_stats:?}");
    assert!(harness.check_all_entries());
    harness.repair_lost();
    assert!(harness.check_all_entries());
}
