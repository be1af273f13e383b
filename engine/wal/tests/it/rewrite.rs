//! Segment rewrites and sorted segments: their cost, their crash points, corruption, and full disks.
//!
//! All partitions append to the same segments. A segment rewrite copies the live entries of old files (its *sources*)
//! into sorted segments, and then *switches* the index to the copies. It runs, for example, when the old segments with
//! interleaved partitions exceed `interleaved_budget`.
//!
//! A checkpoint *lists* the files in use. The WAL retains two checkpoints, and reclaims a source when neither needs it.
//! On a full disk, the last spares are a reserve for work that frees space.

use crate::common::{CRASH_POINTS, NODE, SeedGuard, SyntheticHarness, seeds};
use std::time::Duration;
use tidelog_sim::{DiskFault, Random};
use tidelog_types::{PartitionId, RecordHeader};
use tidelog_wal::format::BATCHES_START;
use tidelog_wal::{BatchDefect, Options, WalBusyReason};

const SMALL_SEGMENT_BYTES: u64 = 256 << 10;
const LARGE_SEGMENT_BYTES: u64 = 2 << 20;

/// A WAL of eight interleaved partitions, one round of appends before its first rewrite.
fn before_first_rewrite(seed: u64) -> SyntheticHarness {
    let options = Options {
        interleaved_budget: 3 * SMALL_SEGMENT_BYTES,
        ..SyntheticHarness::options(SMALL_SEGMENT_BYTES)
    };
    let mut harness =
        SyntheticHarness::new(seed, options, |partition, _| if partition == 7 { 10 } else { 3000 });
    while harness.stats().summaries < 3 {
        harness.write(0..8);
    }
    assert_eq!((harness.stats().rewrites, harness.stats().is_rewriting), (0, false));
    harness
}

/// Appends until the first rewrite begins.
fn start_rewrite(harness: &mut SyntheticHarness) {
    while harness.is_running() && !harness.stats().is_rewriting && harness.stats().rewrites == 0 {
        harness.write(0..8);
    }
}

/// Waits until the sources of the first rewrite, which are the two oldest segments, are reclaimed.
fn finish_rewrite(harness: &mut SyntheticHarness) {
    harness.run_until(|harness| harness.stats().reclaimed >= 2);
}

/// A WAL whose two oldest segments were rewritten and freed.
fn after_first_rewrite(seed: u64) -> SyntheticHarness {
    let mut harness = before_first_rewrite(seed);
    start_rewrite(&mut harness);
    finish_rewrite(&mut harness);
    harness.idle_secs(1);
    harness
}

#[test]
fn live_entries_are_copied_once_and_then_read_efficiently() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT_BYTES), |_, _| 1024);
    let written_before = harness.world.disk_written(NODE);
    while harness.stats().rewrites < 8 {
        harness.write((0..100).chain(0..100));
    }
    let stats = harness.stats();
    let written = harness.world.disk_written(NODE) - written_before;
    let sorted_bytes = stats.live_bytes + stats.garbage_bytes - stats.unsorted_bytes;
    assert!(stats.unsorted_bytes <= 2 * harness.options.interleaved_budget, "{stats:?}");
    assert!(
        stats.rewrite_written_bytes * 100 <= sorted_bytes * 103
            && stats.rewrite_read_bytes * 100 <= sorted_bytes * 115,
        "{stats:?}"
    );
    // Only the first segments are zero-filled. Later segments reuse the files that rewrites have freed.
    assert!(
        written <= stats.bytes + stats.rewrite_written_bytes + 22 * LARGE_SEGMENT_BYTES,
        "{written} bytes written: {stats:?}"
    );
    let read_amplification = |harness: &mut SyntheticHarness, partition| {
        let read_before = harness.stats().disk_read_bytes;
        let (bytes, _) = harness.read_log(partition);
        (harness.stats().disk_read_bytes - read_before) as f64 / bytes as f64
    };
    // Recent entries are still interleaved with those of the other partitions.
    let first_recent_index = harness.last_index(1) - 40;
    harness.trim(1, first_recent_index);
    let recent_amplification = read_amplification(&mut harness, 1);
    assert!(recent_amplification <= 6.5, "{recent_amplification} bytes read for each byte of recent entries");
    // A budget of 0 sorts all old segments.
    harness.options.interleaved_budget = 0;
    harness.open().unwrap();
    harness.idle_secs(5);
    let old_amplification = read_amplification(&mut harness, 50);
    assert!(old_amplification <= 2.0, "{old_amplification} bytes read for each byte of sorted entries");
    harness.crash_and_check();
    assert!(!harness.verify().is_corrupt());
}

/// Each partition's entries lie in long contiguous ranges, which are efficient to read without sorting.
#[test]
fn segments_with_long_spans_of_few_partitions_are_never_rewritten() {
    let mut harness =
        SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT_BYTES), |_, _| 16 << 10);
    (0..100).for_each(|_| harness.write(0..24));
    harness.idle_secs(7);
    let stats = harness.stats();
    assert!(stats.segments > 16 && (stats.rewrites, stats.unsorted_bytes) == (0, 0), "{stats:?}");
}

#[test]
fn partition_that_fills_its_segments_is_not_copied() {
    let mut harness =
        SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT_BYTES), |partition, _| {
            if partition == 0 { 60_000 } else { 8 }
        });
    (0..120).for_each(|_| harness.write([0; 6].into_iter().chain(1..80)));
    harness.idle_secs(7);
    let stats = harness.stats();
    assert!(
        stats.rewrites > 0 && stats.reclaimed == 0 && stats.rewrite_written_bytes < LARGE_SEGMENT_BYTES,
        "{stats:?}"
    );
    assert!(stats.unsorted_bytes <= harness.options.interleaved_budget, "{stats:?}");
    harness.crash_and_check();
}

/// Each rewrite leaves one sorted segment that the small partitions share, and all of them have entries in each such
/// file. The WAL merges these files to bound their number.
#[test]
fn files_of_idle_partitions_are_merged() {
    let mut harness =
        SyntheticHarness::new(1, SyntheticHarness::options(SMALL_SEGMENT_BYTES), |partition, _| {
            if partition == 0 { 50_000 } else { 1 }
        });
    let mut peak_files = 0;
    while harness.stats().rewrites < 60 {
        harness.write([0, 0, 0, 0, 1, 2]);
        harness.trim(0, harness.last_index(0) + 1);
        peak_files = peak_files.max(harness.stats().sorted_segments);
    }
    harness.idle_secs(8);
    assert!(
        (16..=22).contains(&peak_files) && harness.used_segments() <= 12,
        "{peak_files} files: {:?}",
        harness.stats()
    );
    harness.crash_and_check();
}

#[test]
fn garbage_is_reclaimed_while_idle() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SMALL_SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 4000);
    (0..400).for_each(|_| harness.write([0, 1, 0, 0, 1, 0, 0, 1, 0, 0]));
    harness.forget(0);
    harness.wait_until_durable();
    assert_eq!(
        harness.stats().rewrites,
        0,
        "no rewrite starts while appends are recent, because the other log may be trimmed soon too"
    );
    harness.idle_secs(12);
    let (live_bytes, _) = harness.read_log(1);
    assert!(
        harness.used_segments() <= (live_bytes + live_bytes / 4) / SMALL_SEGMENT_BYTES + 12,
        "{} segments: {:?}",
        harness.used_segments(),
        harness.stats()
    );
    assert_eq!(harness.wal.deadline(), None, "the WAL is idle afterwards");
    harness.trim(1, harness.last_index(1));
    harness.idle_secs(12);
    assert!(
        harness.used_segments() <= 8 && harness.stats().sorted_segments == 0,
        "{} segments: {:?}",
        harness.used_segments(),
        harness.stats()
    );
    assert!(harness.files(".summary").len() <= 2);
}

/// The first entry of each log holds nearly all of its bytes, so trimming it leaves far fewer live bytes than an
/// estimate from the number of entries suggests.
#[test]
fn uneven_records_do_not_hide_garbage() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT_BYTES), |_, index| {
        if index == 1 { 400_000 } else { 0 }
    });
    (0..120).for_each(|partition| harness.write([partition; 30]));
    harness.idle_secs(10);
    let segments_before = harness.used_segments();
    (0..120).for_each(|partition| harness.trim(partition, 2));
    harness.idle_secs(15);
    assert!(
        segments_before > 24 && harness.used_segments() <= 13,
        "{segments_before} segments, then {}: {:?}",
        harness.used_segments(),
        harness.stats()
    );
    harness.crash_and_check();
}

#[test]
fn power_loss_at_every_rewrite_operation_loses_nothing() {
    let workload = |harness: &mut SyntheticHarness| {
        start_rewrite(harness);
        harness.trim(1, 5);
        harness.write(0..8);
        finish_rewrite(harness);
        harness.idle_secs(1);
    };
    let mut harness = before_first_rewrite(1);
    let first_op = harness.world.disk_ops(NODE);
    workload(&mut harness);
    // The first segment has been reclaimed.
    assert!(harness.stats().sorted_segments >= 2 && !harness.files(".wal")[0].contains("0000000000000000"));
    let mut random = Random::new(1);
    for (op, round) in
        (0..harness.world.disk_ops(NODE) - first_op).flat_map(|op| seeds(4).map(move |round| (op, round)))
    {
        let seed = op * 1000 + round;
        let _seed_guard = SeedGuard(seed);
        let mut harness = before_first_rewrite(seed);
        harness.world.crash_at(
            NODE,
            harness.world.disk_ops(NODE) + op,
            CRASH_POINTS[(op + round) as usize % 3],
        );
        workload(&mut harness);
        harness.world.crash(NODE);
        // The second power loss hits recovery, or the rewrite that follows it.
        harness.world.crash_at(NODE, random.below(160), *random.pick(&CRASH_POINTS).unwrap());
        if harness.open().is_some() {
            harness.idle_secs(3);
        }
        harness.crash_and_check();
        harness.idle_secs(4);
        assert_eq!(
            (harness.files(".sorted").len(), harness.files(".tmp").len()),
            (harness.stats().sorted_segments, 0)
        );
        assert!(harness.files(".sorted").len() <= 6, "{:?}", harness.files(".sorted"));
        harness.crash_and_check();
    }
}

/// A later fsync of the directory would hide a missing fsync, so the files are checked in the event-loop iteration that
/// starts using them.
#[test]
fn index_points_only_to_durable_files() {
    let is_durable = |harness: &SyntheticHarness, file: &String| {
        harness
            .world
            .durable_contents(NODE, file)
            .is_some_and(|bytes| Some(bytes) == harness.world.read_raw(NODE, file))
    };
    let mut harness = before_first_rewrite(1);
    assert!(is_durable(&harness, &harness.files(".summary")[0]));
    start_rewrite(&mut harness);
    harness.run_until(|harness| harness.stats().sorted_segments > 0);
    assert!(harness.files(".sorted").iter().all(|file| is_durable(&harness, file)));
}

#[test]
fn sorted_segment_is_retained_until_trim_is_durable() {
    let mut harness = after_first_rewrite(1);
    let sorted_segments = harness.stats().sorted_segments;
    (0..8).for_each(|partition| harness.trim(partition, harness.last_index(partition) + 1));
    harness.tick(Duration::ZERO);
    assert_eq!((harness.stats().in_flight, harness.stats().sorted_segments), (1, sorted_segments));
    harness.idle_secs(1);
    assert_eq!(harness.files(".sorted").len(), 0);
}

/// Recovery falls back to the older checkpoint, which must not need a source that was reclaimed.
#[test]
fn source_outlives_both_checkpoints_that_need_it() {
    let mut harness = after_first_rewrite(1);
    // A corrupt summary makes a sorted segment the source of a rewrite. Recovery never replays a sorted segment, so it
    // depends on the checkpoint to find these entries.
    let source = largest_sorted_segment(&harness);
    let rewrites_before = harness.stats().rewrites;
    corrupt_summary(&mut harness, &source);
    harness.check_all_entries();
    harness.run_until(|harness| {
        harness.stats().rewrites > rewrites_before && !harness.files(".sorted").contains(&source)
    });
    let newest_checkpoint = harness.verify().checkpoint.unwrap();
    // Corrupt the newest checkpoint. Segments are named after their position in the WAL.
    let segment = harness
        .files(".wal")
        .into_iter()
        .rfind(|path| *path <= format!("/data/wal/{:016x}.wal", newest_checkpoint.0));
    assert!(harness.world.flip_bit(NODE, segment.unwrap(), newest_checkpoint.0 % SMALL_SEGMENT_BYTES + 200));
    assert_eq!(harness.open().unwrap().bad_checkpoints.len(), 1);
    harness.check_all_entries();
}

/// Regression test (seed 7610707): because its first batch was corrupt, recovery mistook the newest segment for one
/// that was never written. It started from an older checkpoint, whose files had been reclaimed.
#[test]
fn corrupt_first_batch_does_not_hide_newest_checkpoints() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SMALL_SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 30_000);
    // The first segments stay, with their checkpoints. All others but the newest are reclaimed.
    (0..40).for_each(|_| harness.write([0]));
    (0..40).for_each(|_| harness.write([1]));
    harness.open().unwrap();
    harness.trim(1, 41);
    harness.idle_secs(10);
    let newest_checkpoint = harness.verify().checkpoint.unwrap();
    let segment =
        format!("/data/wal/{:016x}.wal", newest_checkpoint.0 - newest_checkpoint.0 % SMALL_SEGMENT_BYTES);
    assert!(harness.world.flip_bit(NODE, segment, BATCHES_START + 20));
    assert_eq!(harness.open().unwrap().checkpoint, Some(newest_checkpoint));
    harness.check_all_entries();
}

/// If the newest checkpoint is unreadable during one recovery, that recovery does not know the sorted segments that the
/// checkpoint lists. So unlisted files must not be deleted at once. Here the node restarts before any checkpoint lists
/// the new sorted segments.
#[test]
fn unlisted_file_is_deleted_only_after_two_checkpoints() {
    let mut harness = before_first_rewrite(1);
    start_rewrite(&mut harness);
    harness.run_until(|harness| harness.stats().rewrites > 0);
    let files = harness.files(".sorted");
    harness.options.interleaved_budget = u64::MAX;
    harness.open().unwrap();
    harness.run_until(|harness| harness.stats().checkpoints == 1);
    assert_eq!(harness.files(".sorted"), files);
    harness.run_until(|harness| harness.files(".sorted").is_empty());
    assert!(harness.stats().checkpoints >= 2);
    harness.crash_and_check();
}

/// Truncates, trims and deletes logs at each step of a rewrite, until the rewrite finishes first.
#[test]
fn rewrite_does_not_resurrect_truncated_or_trimmed_entries() {
    for ticks in 0.. {
        let mut harness = before_first_rewrite(1);
        start_rewrite(&mut harness);
        (0..ticks).for_each(|_| harness.tick(Duration::from_millis(1)));
        let is_finished = harness.stats().rewrites > 0;
        harness.truncate(2, 4);
        harness.truncate(3, 0);
        harness.trim(4, 6);
        harness.forget(5);
        (0..3).for_each(|_| _ = (harness.try_append(2), harness.try_append(3)));
        harness.wait_until_durable();
        finish_rewrite(&mut harness);
        harness.check_all_entries();
        assert_eq!(harness.corrupt, [].into(), "after {ticks} ticks");
        harness.crash_and_check();
        if is_finished {
            return assert!(ticks > 10, "the rewrite took only {ticks} ticks");
        }
    }
}

/// A log is truncated and written again during a long rewrite. By the time the rewrite switches the index, the new
/// entries are in old segments too, so the index refers to them in the same way as to the entries that were copied.
#[test]
fn long_rewrite_does_not_switch_overwritten_entries() {
    let options = Options {
        interleaved_budget: 40 * SMALL_SEGMENT_BYTES,
        ..SyntheticHarness::options(SMALL_SEGMENT_BYTES)
    };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 3000);
    while harness.stats().rewrite_read_bytes < 2 * SMALL_SEGMENT_BYTES {
        harness.write(0..8);
    }
    harness.truncate(2, 0);
    let summaries_before = harness.stats().summaries;
    while harness.stats().summaries < summaries_before + 4 {
        harness.write([2; 16]);
    }
    assert_eq!(harness.stats().sorted_segments, 0, "the index has not been switched yet");
    finish_rewrite(&mut harness);
    harness.check_all_entries();
}

#[test]
fn failed_operation_abandons_only_the_rewrite() {
    let mut survived = 0;
    for (operation, fault) in (0..14).flat_map(|step| {
        [
            DiskFault::WriteError,
            DiskFault::ShortWrite,
            DiskFault::NoSpace,
            DiskFault::SyncError,
            DiskFault::NameError,
            DiskFault::ReadError,
        ]
        .map(|fault| (step * 2, fault))
    }) {
        let mut harness = before_first_rewrite(1);
        start_rewrite(&mut harness);
        harness.world.fail_at(NODE, harness.world.disk_ops(NODE) + operation, fault);
        finish_rewrite(&mut harness);
        // The fault may have hit a segment, a spare or the directory instead, which the WAL cannot survive.
        match &harness.failure {
            Some(error) => {
                let name = error.file.file_name().unwrap().to_string_lossy();
                let is_vital = name.ends_with("wal") || name.starts_with("free-");
                assert!(is_vital, "{fault:?} at {operation}: {error}");
            }
            None => survived += 1,
        }
        harness.world.clear_faults();
        harness.idle_secs(1);
        assert_eq!(harness.corrupt, [].into(), "{fault:?} at {operation}");
        assert!(
            !harness.is_running()
                || harness.files(".tmp").is_empty()
                    && harness.files(".sorted").len() == harness.stats().sorted_segments
        );
        harness.crash_and_check();
    }
    assert!(survived > 30, "the WAL kept running in only {survived} cases");
}

#[test]
fn corrupt_record_pins_its_source_until_repaired() {
    let mut harness = before_first_rewrite(1);
    let oldest_segment = harness.files(".wal").remove(0);
    let bytes = harness.world.read_raw(NODE, &oldest_segment).unwrap();
    // Find the payload of entry 2 of partition 3, in generation 1. The harness fills it with this byte.
    let payload_offset =
        bytes.windows(3000).position(|window| window.iter().all(|byte| *byte == 3 * 31 + 2 * 7 + 1)).unwrap();
    assert!(harness.world.flip_bit(NODE, &oldest_segment, payload_offset as u64 + 100));
    start_rewrite(&mut harness);
    harness.idle_secs(10);
    assert_eq!((&harness.corrupt, harness.wal.scrub_stats().lost), (&[(3, 2)].into(), 1));
    assert_eq!(
        (harness.files(".wal").remove(0), harness.stats().rewrites),
        (oldest_segment.clone(), 1),
        "a file that awaits repair triggers no further rewrite"
    );
    assert_eq!((harness.corrupt_indexes(3), harness.corrupt_indexes(4)), (vec![2], vec![]));
    harness.repair();
    harness.run_until(|harness| !harness.files(".wal").contains(&oldest_segment));
    harness.crash_and_check();
}

fn largest_sorted_segment(harness: &SyntheticHarness) -> String {
    harness
        .files(".sorted")
        .into_iter()
        .max_by_key(|file| harness.world.read_raw(NODE, file).unwrap().len())
        .unwrap()
}

/// Flips a bit in the last nonzero byte of `file`. In a sorted segment too, that byte belongs to the summary.
fn corrupt_summary(harness: &mut SyntheticHarness, file: &str) {
    let bytes = harness.world.read_raw(NODE, file).unwrap();
    assert!(harness.world.flip_bit(NODE, file, bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64));
}

/// Whatever happens to a sorted segment or a summary, the offline verifier and the scrubber agree on the lost entries,
/// the other entries stay readable, and the file is removed after the repair.
#[test]
fn corrupt_sorted_segment_or_summary_is_detected_and_repaired() {
    type Fault = fn(&mut SyntheticHarness, &str);
    // Each case is (extension of the file, fault, range of the expected number of lost entries).
    let cases: [(&str, Fault, std::ops::Range<usize>); 9] = [
        (".sorted", |harness, file| assert!(harness.world.flip_bit(NODE, file, 5000)), 1..2),
        (".sorted", |harness, file| assert!(harness.world.flip_bit(NODE, file, 20)), 1..22),
        (".sorted", |harness, file| assert!(harness.world.make_unreadable(NODE, file, 8192, 4096)), 2..22),
        (".sorted", |harness, file| assert!(harness.world.truncate(NODE, file, 8192)), 22..100),
        (".sorted", |harness, file| assert!(harness.world.remove(NODE, file)), 22..100),
        (".sorted", corrupt_summary, 0..1),
        (".summary", corrupt_summary, 0..1),
        (".summary", |harness, file| assert!(harness.world.remove(NODE, file)), 0..1),
        (".wal", |harness, file| assert!(harness.world.remove(NODE, file)), 22..100),
    ];
    for (case, (extension, inject_fault, expected_lost)) in cases.into_iter().enumerate() {
        let _seed_guard = SeedGuard(case as u64);
        let mut harness = after_first_rewrite(1);
        let file = if extension == ".sorted" {
            largest_sorted_segment(&harness)
        } else {
            harness.files(extension).remove(0)
        };
        inject_fault(&mut harness, &file);
        let report = harness.verify();
        assert!(
            !report.findings.is_empty() && report.is_corrupt() == (expected_lost.start > 0),
            "{report:?}"
        );
        harness.options.scrub_rate = 64 << 20;
        harness.open().unwrap();
        harness.open().unwrap();
        harness.idle_secs(3);
        assert!(expected_lost.contains(&harness.corrupt.len()), "{:?}", harness.corrupt);
        let unreadable = (0..8)
            .flat_map(|id| harness.corrupt_indexes(id).into_iter().map(move |index| (id, index)))
            .collect();
        assert_eq!(harness.corrupt, unreadable);
        assert!(
            report.lost > 0 && report.lost <= harness.corrupt.len() as u64 || expected_lost.start == 0,
            "{report:?}"
        );
        harness.repair();
        harness.idle_secs(5);
        assert!(!harness.files(extension).contains(&file), "{:?}", harness.stats());
        harness.crash_and_check();
        assert_eq!(harness.verify().findings, []);
    }
}

/// Regression test (seed 7610198): an idle WAL wrote no checkpoint, because the space to be freed was not worth its
/// cost. So the corrupt file stayed listed, and every recovery used it again.
#[test]
fn corrupt_file_is_reclaimed_even_if_smaller_than_checkpoint() {
    let mut harness = after_first_rewrite(1);
    // Many partitions make a checkpoint large.
    harness.write(8..2000);
    (harness.options.scrub_rate, harness.options.scrub_every) = (64 << 20, Duration::from_secs(2));
    harness.open().unwrap();
    harness.idle_secs(10);
    let file = largest_sorted_segment(&harness);
    corrupt_summary(&mut harness, &file);
    harness.idle_secs(6);
    assert!(!harness.files(".sorted").contains(&file), "{:?}", harness.stats());
    let checkpoints = harness.stats().checkpoints;
    harness.idle_secs(3);
    assert_eq!(harness.stats().checkpoints, checkpoints, "the WAL is idle again");
    harness.crash_and_check();
}

/// An unlisted file is not garbage while a listed file with live entries is missing. It is deleted once those entries
/// are repaired.
#[test]
fn unlisted_file_is_retained_while_listed_file_is_missing() {
    let mut harness = after_first_rewrite(1);
    let missing_file = harness.files(".sorted").remove(0);
    assert!(harness.world.remove(NODE, &missing_file));
    let unlisted = "/data/wal/4000100000000000.sorted";
    harness.create_file(unlisted);
    let report = harness.open().unwrap();
    assert!(report.findings.iter().any(|finding| finding.reason == BatchDefect::Missing), "{report:?}");
    (0..60).for_each(|_| harness.write(0..8));
    harness.idle_secs(5);
    assert!(harness.files(".sorted").iter().any(|file| file == unlisted));
    harness.repair();
    harness.open().unwrap();
    harness.run_until(|harness| harness.files(".sorted").iter().all(|file| file != unlisted));
}

#[test]
fn lagging_rewrite_throttles_appends_but_not_votes() {
    let options =
        Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(4 * LARGE_SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 8000);
    while harness.stats().summaries < 8 {
        harness.write(0..200);
    }
    harness.idle_secs(1);
    harness.options.interleaved_budget = 4 * LARGE_SEGMENT_BYTES;
    harness.open().unwrap();
    // The rewrite's reads are slow, because they compete with the batches for the disk.
    let mut rejected = 0;
    harness.run_until(|harness| {
        let reason = (0..200)
            .cycle()
            .find_map(|partition| harness.try_append(partition).err())
            .map(|busy| busy.reason);
        if reason == Some(WalBusyReason::RewriteLagging) {
            rejected += 1;
            // The consistent core never waits for a rewrite.
            assert_ne!(
                harness.try_append(PartitionId::CORE.0).map_err(|busy| busy.reason),
                Err(WalBusyReason::RewriteLagging)
            );
        }
        harness.stats().rewrites >= 3
    });
    let stats = harness.stats();
    assert!(
        rejected > 0 && stats.unsorted_bytes <= 10 * 4 * LARGE_SEGMENT_BYTES,
        "{rejected} rejections: {stats:?}"
    );
}

/// Regression test: a shard that delayed its batch to wait for more writers busy-looped. The WAL requested an immediate
/// tick, because a rewrite or a summary had work that only a flush performs.
#[test]
fn rewrite_requests_no_tick_while_caller_delays_batch() {
    let mut harness = before_first_rewrite(1);
    start_rewrite(&mut harness);
    harness.run_until(|harness| {
        harness.try_append(7).unwrap();
        assert!(!harness.wal.is_ready() || harness.wal.deadline().is_none());
        harness.stats().rewrites > 0
    });
}

/// No space is ever added. Each round fills the disk with three logs, and then frees two thirds by trimming and
/// deleting.
#[test]
fn full_disk_is_freed_repeatedly() {
    for seed in seeds(8) {
        let _seed_guard = SeedGuard(seed);
        let mut random = Random::new(seed);
        let budget = [8 * SMALL_SEGMENT_BYTES, u64::MAX][seed as usize % 2];
        let mut harness = SyntheticHarness::new(
            seed,
            Options { interleaved_budget: budget, ..SyntheticHarness::options(SMALL_SEGMENT_BYTES) },
            |_, _| 3000,
        );
        harness.world.set_capacity(NODE, Some(32 * SMALL_SEGMENT_BYTES + random.below(SMALL_SEGMENT_BYTES)));
        let mut logs = [0, 1, 2];
        for round in 0..20 {
            let mut written = 0;
            while !harness.wal.is_full() {
                harness.report_space();
                harness.write(logs.repeat(5));
                // 15 entries, each of 3072 bytes with its header and padding.
                written += 15 * 3072;
            }
            assert!(
                written >= 4 * SMALL_SEGMENT_BYTES,
                "round {round} took {written} bytes: {:?}",
                harness.stats()
            );
            logs.rotate_left(1);
            harness.trim(logs[0], harness.last_index(logs[0]) + 1);
            harness.forget(logs[1]);
            harness.trim(logs[2], harness.last_index(logs[2]).saturating_sub(500));
            logs[1] = 10 + round;
            harness.wait_until_durable();
            for _ in 0..random.below(3) {
                harness.world.crash_at(
                    NODE,
                    harness.world.disk_ops(NODE) + random.below(300),
                    *random.pick(&CRASH_POINTS).unwrap(),
                );
                harness.idle_secs(2);
                harness.world.crash(NODE);
                harness.open().unwrap();
            }
            harness.idle_secs(6);
            assert!(!harness.wal.is_full(), "round {round}: {:?}", harness.stats());
            harness.check_all_entries();
        }
    }
}

/// Regression test: every file was still at least four fifths live, so no rewrite was worth its cost and the disk
/// stayed full.
#[test]
fn deleting_one_of_many_interleaved_logs_frees_a_full_disk() {
    // Large entries in large segments leave little padding, which counts as garbage too.
    const SEGMENT_BYTES: u64 = 1 << 20;
    for (logs, segments) in [(8, 32), (16, 56)] {
        let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT_BYTES) };
        let mut harness = SyntheticHarness::new(1, options, |_, _| 16_320);
        harness.world.set_capacity(NODE, Some(segments * SEGMENT_BYTES));
        // Fills the disk with the logs from `first_log` on, and returns the bytes written. The disk counts as full only
        // if it still is after a pause for background work.
        let fill_disk = |harness: &mut SyntheticHarness, first_log: u64| {
            let last_index_before = harness.last_index(1);
            while !harness.wal.is_full() {
                while !harness.wal.is_full() {
                    harness.report_space();
                    harness.write((first_log..logs).cycle().take(48));
                }
                harness.idle_secs(2);
            }
            (harness.last_index(1) - last_index_before) * (logs - first_log) * (16 << 10)
        };
        let deleted_bytes = fill_disk(&mut harness, 0) / logs;
        harness.forget(0);
        harness.idle_secs(6);
        let refilled_bytes = fill_disk(&mut harness, 1);
        assert!(
            refilled_bytes >= deleted_bytes / 2,
            "{logs} logs: {refilled_bytes} of {deleted_bytes} bytes: {:?}",
            harness.stats()
        );
        harness.crash_and_check();
    }
}

/// Regression test: rewrites spent the reserve on files that corrupt entries still pinned, so that nothing could be
/// freed any more.
#[test]
fn corrupt_entries_do_not_use_up_the_reserve_of_a_full_disk() {
    const SEGMENT_BYTES: u64 = 512 << 10;
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 8128);
    harness.world.set_capacity(NODE, Some(24 * SEGMENT_BYTES));
    while !harness.wal.is_full() {
        while !harness.wal.is_full() {
            harness.report_space();
            harness.write((0..6).cycle().take(12));
        }
        harness.idle_secs(2);
    }
    // Corrupt an entry of partition 5 in three of every four files.
    let mut corrupted_entries = 0;
    let files = [harness.files(".sorted"), harness.files(".wal")].concat();
    for file in files.chunks(4).flat_map(|group| group.iter().take(3)) {
        let bytes = harness.world.read_raw(NODE, file).unwrap();
        let is_entry = |offset: &usize| {
            RecordHeader::decode(&bytes[*offset..])
                .is_ok_and(|header| header.kind.is_entry() && header.partition.0 == 5)
        };
        // Records begin at multiples of 64.
        if let Some(offset) = (0..bytes.len()).step_by(64).find(is_entry) {
            corrupted_entries += usize::from(harness.world.flip_bit(NODE, file, offset as u64 + 1000));
        }
    }
    for deleted in [0..2, 2..5] {
        deleted.for_each(|partition| harness.forget(partition));
        harness.idle_secs(10);
    }
    assert!(!harness.wal.is_full(), "{:?}", harness.stats());
    assert!(
        corrupted_entries >= 8 && !harness.corrupt.is_empty(),
        "{corrupted_entries} entries were corrupted, and these were reported: {:?}",
        harness.corrupt
    );
    let (_, unreadable) = harness.read_log(5);
    harness.corrupt.extend(unreadable.into_iter().map(|index| (5, index)));
    harness.repair();
    harness.crash_and_check();
}

/// Another process takes all free space, so that not even a summary fits.
#[test]
fn completely_full_disk_is_freed_using_spares() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SMALL_SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 3000);
    (0..100).for_each(|_| harness.write([0, 0, 1].repeat(5)));
    harness.idle_secs(1);
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE)));
    harness.report_space();
    while !harness.wal.is_full() {
        harness.write([0, 0, 1].repeat(5));
    }
    harness.trim(0, harness.last_index(0) + 1);
    harness.idle_secs(6);
    assert!(
        !harness.wal.is_full() && harness.used_segments() <= 16,
        "{} segments: {:?}",
        harness.used_segments(),
        harness.stats()
    );
    harness.crash_and_check();
}

/// Regression test: a rewrite into a spare gains nothing from a single source, so the disk stayed full.
#[test]
fn only_large_log_is_freed_without_any_free_space() {
    for seed in seeds(20) {
        let _seed_guard = SeedGuard(seed);
        let mut random = Random::new(seed);
        let options = SyntheticHarness::options(LARGE_SEGMENT_BYTES);
        let mut harness = SyntheticHarness::new(seed, options, |_, _| 3000);
        harness.idle_secs(1);
        harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE)));
        for large_log in 1..4 {
            harness.report_space();
            harness.write([0; 10]);
            while !harness.wal.is_full() {
                harness.write([large_log; 10]);
            }
            harness.forget(large_log);
            harness.wait_until_durable();
            if seed % 2 == 1 {
                let crash_at = harness.world.disk_ops(NODE) + random.below(20);
                harness.world.crash_at(NODE, crash_at, *random.pick(&CRASH_POINTS).unwrap());
                harness.idle_secs(2);
                harness.world.crash(NODE);
                harness.open().unwrap();
            }
            harness.idle_secs(6);
            assert!(!harness.wal.is_full(), "log {large_log}: {:?}", harness.stats());
            harness.check_all_entries();
        }
        harness.crash_and_check();
    }
}

/// Regression test: each restart ends a segment, and a trickle of appends kept all these segments from being rewritten.
#[test]
fn restarts_under_light_load_leave_bounded_garbage() {
    let options =
        Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(4 * LARGE_SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 3000);
    for _ in 0..18 {
        for _ in 0..3 {
            (0..4).for_each(|_| harness.write(0..20));
            harness.idle_secs(1);
        }
        harness.world.crash(NODE);
        harness.open().unwrap();
    }
    assert!(harness.used_segments() <= 12, "{} segments: {:?}", harness.used_segments(), harness.stats());
    harness.check_all_entries();
}

/// Mixes appends, truncations, trims and deletions with rewrites of every trigger, and with power losses.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn random_runs_with_rewrites_recover() {
    let mut rewrites = 0;
    for seed in seeds(24) {
        let _seed_guard = SeedGuard(seed);
        let mut random = Random::new(seed);
        let options = Options {
            interleaved_budget: random.below(6) * SMALL_SEGMENT_BYTES,
            in_flight_max: 1 + seed as usize % 3,
            scrub_rate: (seed % 2) << 24,
            scrub_every: Duration::from_millis(300),
            ..SyntheticHarness::options(SMALL_SEGMENT_BYTES)
        };
        let mut harness = SyntheticHarness::new(seed, options, |id, index| {
            (id * 977 + index * index) as usize % (40 << (id % 9))
        });
        let mut logs = Vec::from_iter(0..2 + random.below(30));
        for _ in 0..8 {
            harness.world.crash_at(
                NODE,
                harness.world.disk_ops(NODE) + random.below(1500),
                *random.pick(&CRASH_POINTS).unwrap(),
            );
            while harness.is_running() {
                let i = random.below(logs.len() as u64) as usize;
                let retained_range = (
                    harness.wal.low_water(PartitionId(logs[i])).0.saturating_sub(1),
                    harness.last_index(logs[i]),
                );
                match random.below(40) {
                    0..8 => harness.trim(logs[i], random.between(retained_range) + 1),
                    8..10 => harness.truncate(logs[i], random.between(retained_range)),
                    // Delete the log, and replace it with a new one.
                    10 => harness.forget(std::mem::replace(&mut logs[i], random.bits() >> 20)),
                    11 => harness.idle_secs(random.below(8)),
                    12 => assert_eq!(harness.corrupt_indexes(logs[i]), []),
                    _ => harness
                        .write(Vec::from_iter((0..random.below(40)).map(|_| *random.pick(&logs).unwrap()))),
                }
            }
            rewrites += harness.stats().rewrites;
            // The power loss itself fails any scrubber read that is in flight, so ignore that error.
            let scrub_finding = Some(harness.wal.scrub_stats().last_corruption.clone())
                .filter(|message| !message.is_empty() && !message.ends_with("the process is gone"));
            assert_eq!((&harness.corrupt, scrub_finding), (&[].into(), None));
            harness.crash_and_check();
        }
    }
    assert!(rewrites > 50, "{rewrites}");
}
