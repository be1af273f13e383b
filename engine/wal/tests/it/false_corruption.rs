//! Regression tests for intact WALs that were reported as corrupt, and for recoveries that failed after a power loss in
//! which nothing acknowledged was lost.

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
        harness.drain();
        append_and_trim(harness, 1, 90 + 10 * (seed % 4), 2);
        if !harness.is_running() {
            return;
        }
        for partition in 10..(12 + seed % 7) {
            for index in 1..=harness.partition(partition).entries.len() as u64 {
                let (header, bytes) = harness.encode_entry(partition, index);
                let _ = harness.wal().append_moved(PartitionId(partition), &bytes, &[header.meta()]);
                if index == 1 && harness.is_running() {
                    harness.drain();
                }
                if !harness.is_running() {
                    return;
                }
            }
        }
        harness.idle_for(Duration::from_millis(20 + round));
    }
}

fn new_harness(seed: u64) -> ModelHarness {
    let options = Options {
        interleaved_budget: (400 + 60 * (seed % 5)) << 10,
        checkpoint_every: (60 + 30 * (seed % 4)) << 10,
        spares: 1 + (seed % 2) as usize,
        ..busy_options()
    };
    ModelHarness::opened(seed, options)
}

/// A moved copy was the first record of its partition that `verify` saw. It was taken as the end of the log, so the
/// next ordinary entry appeared not to follow.
#[test]
fn moved_copy_does_not_determine_log_end() {
    for seed in 1..=14u64 {
        let mut harness = new_harness(seed);
        move_workload(&mut harness, seed);
        harness.drain();
        harness.close();
        let report = harness.verify().unwrap();
        assert!(
            report.open_error.is_none() && !report.is_corrupt(),
            "seed {seed}: {:?} {:?}",
            report.open_error,
            report.findings
        );
        harness.open().unwrap();
        assert!(harness.check_all() && harness.lost.is_empty(), "the WAL itself is intact");
    }
}

/// (file, offset, length, entries copied, WAL epoch, whether its footer is intact) of every batch.
fn batches(harness: &mut ModelHarness) -> Vec<(String, u64, u64, u64, u64, bool)> {
    let mut found = Vec::new();
    let _ = inspect::walk(&mut harness.boot(), Path::new(DIR), Default::default(), &mut |item| match item {
        inspect::Item::Batch { file, offset, header, footer } => {
            let len = u64::from(header.total_len);
            found.push((file.display().to_string(), offset, len, 0, header.epoch, footer.is_some()));
        }
        inspect::Item::Record { header, .. } if header.kind == RecordKind::Moved => {
            found.last_mut().unwrap().3 += header.index.0;
        }
        _ => {}
    });
    found
}

/// Power fails while moved copies are at the end of the WAL, and the last batch or the one before it is corrupt. Its
/// contents are then known only from the copy of its spans (the *echo*) in a batch that is not known durable. The WAL
/// opens, and opens again afterwards, whether or not the older copies still exist.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_unreadable_moved_copies_at_tail_recovers() {
    let stride = 23;
    let (mut recovered, mut with_losses) = (0, 0);
    for seed in 1..=14u64 {
        let (from, to) = {
            let mut harness = new_harness(seed);
            let from = harness.world.disk_ops(NODE);
            move_workload(&mut harness, seed);
            (from, harness.world.disk_ops(NODE))
        };
        for op in (from + (seed + common::slice() as u64) % stride as u64..to).step_by(stride) {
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
                let (file, offset, len, copies, epoch, _) = all_batches[all_batches.len() - from_end].clone();
                if copies == 0 || all_batches.last().unwrap().4 != epoch {
                    continue;
                }
                let context = format!("seed {seed}, operation {op}, batches from the end: {}", from_end - 1);
                harness.world.make_unreadable(NODE, &file, offset, len);
                // If the last batch is unreadable and not known durable, nothing shows whether it was complete. The
                // contents of the batch before it are unknown too if the power loss tore the last batch's footer.
                let Ok(_) = harness.open() else {
                    assert!(from_end == 1 || !all_batches.last().unwrap().5, "{context}: recovery failed");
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
                assert!(harness.check_all(), "{context}");
            }
        }
    }
    println!("{recovered} WALs recovered, and in {with_losses} the older copies were gone");
    assert!(recovered > 5, "{recovered}");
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
    harness.drain();
    harness.write(1, &[1; 10]);
    let range = harness.read(0, 1, 1, 1).unwrap();
    let (bytes, meta) =
        (range.buffers.concat(), record::records(&range.buffers[0]).next().unwrap().unwrap().1.meta());
    let file = format!("{DIR}/0000000000000000.wal");
    let raw = harness.world.read_raw(NODE, &file).unwrap();
    let at = raw.windows(300).position(|w| w == [0xA0; 300]).unwrap() - 64 + 16;
    assert!(harness.world.flip_bit(NODE, &file, at as u64));
    harness.close();
    harness.world.flip_bit(NODE, &file, at as u64);
    harness.open().unwrap();
    assert!(harness.world.flip_bit(NODE, &file, at as u64));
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
    let (scrub_rate, scrub_every) = (1 << 30, Duration::from_secs(60));
    // The live entries of the first segment are not moved.
    let defaults = new_harness(3).options;
    let options =
        Options { scrub_rate, scrub_every, interleaved_budget: 1 << 40, reclaims_eagerly: false, ..defaults };
    let mut harness = ModelHarness::opened(3, options);
    for partition in 10..16 {
        harness.write(partition, &[7; 3000]);
    }
    append_and_trim(&mut harness, 1, 150, 2);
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
    let before = harness.wal().scrub_stats().bytes;
    harness.idle_for(Duration::from_secs(2));
    let scrubbed = harness.wal().scrub_stats().clone();
    assert_eq!(scrubbed.passes, 1, "{before}: {scrubbed:?}");
    assert!(scrubbed.lost > 0 && !harness.lost.is_empty(), "{scrubbed:?}");
    assert!(scrubbed.bytes < 4 << 20, "{scrubbed:?}");
    assert!(harness.check_all());
    harness.repair_lost();
    assert!(harness.check_all());
}
