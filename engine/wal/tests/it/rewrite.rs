//! Segment rewrites and sorted segments: their cost, their crash points, corruption, and full disks.

use crate::common::{CRASH_POINTS, NODE, SeedGuard, SyntheticHarness, seeds};
use std::time::Duration;
use tidelog_sim::{DiskFault, Random};
use tidelog_types::{PartitionId, RecordHeader};
use tidelog_wal::format::BATCHES_START;
use tidelog_wal::{BatchDefect, Options, WalBusyReason};

const SMALL_SEGMENT: u64 = 256 << 10;
const LARGE_SEGMENT: u64 = 2 << 20;

/// A WAL of eight interleaved partitions, one round of appends before its first rewrite.
fn before_first_rewrite(seed: u64) -> SyntheticHarness {
    let options =
        Options { interleaved_budget: 3 * SMALL_SEGMENT, ..SyntheticHarness::options(SMALL_SEGMENT) };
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
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT), |_, _| 1024);
    let before = harness.world.disk_written(NODE);
    while harness.stats().rewrites < 8 {
        harness.write((0..100).chain(0..100));
    }
    let (stats, written) = (harness.stats(), harness.world.disk_written(NODE) - before);
    let sorted = stats.live_bytes + stats.garbage_bytes - stats.unsorted_bytes;
    assert!(stats.unsorted_bytes <= 2 * harness.options.interleaved_budget, "{stats:?}");
    assert!(
        stats.rewrite_written_bytes * 100 <= sorted * 103 && stats.rewrite_read_bytes * 100 <= sorted * 115,
        "{stats:?}"
    );
    // Only the first segments are zero-filled. Later segments reuse the files that rewrites have freed.
    assert!(
        written <= stats.bytes + stats.rewrite_written_bytes + 22 * LARGE_SEGMENT,
        "{written} bytes written: {stats:?}"
    );
    let read_amplification = |harness: &mut SyntheticHarness, partition| {
        let before = harness.stats().disk_read_bytes;
        let (bytes, _) = harness.read_log(partition);
        (harness.stats().disk_read_bytes - before) as f64 / bytes as f64
    };
    let recent = harness.last_index(1) - 40;
    harness.trim(1, recent);
    let recent = read_amplification(&mut harness, 1);
    assert!(recent <= 6.5, "{recent} bytes read for each byte of recent entries");
    harness.options.interleaved_budget = 0;
    harness.open().unwrap();
    harness.idle_secs(5);
    let old = read_amplification(&mut harness, 50);
    assert!(old <= 2.0, "{old} bytes read for each byte");
    harness.crash_and_check();
    assert!(!harness.verify().is_corrupt());
}

#[test]
fn segments_with_long_spans_of_few_partitions_are_never_rewritten() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT), |_, _| 16 << 10);
    (0..100).for_each(|_| harness.write(0..24));
    harness.idle_secs(7);
    let stats = harness.stats();
    assert!(stats.segments > 16 && (stats.rewrites, stats.unsorted_bytes) == (0, 0), "{stats:?}");
}

#[test]
fn partition_that_fills_its_segments_is_not_copied() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT), |partition, _| {
        if partition == 0 { 60_000 } else { 8 }
    });
    (0..120).for_each(|_| harness.write([0; 6].into_iter().chain(1..80)));
    harness.idle_secs(7);
    let stats = harness.stats();
    assert!(
        stats.rewrites > 0 && stats.reclaimed == 0 && stats.rewrite_written_bytes < LARGE_SEGMENT,
        "{stats:?}"
    );
    assert!(stats.unsorted_bytes <= harness.options.interleaved_budget, "{stats:?}");
    harness.crash_and_check();
}

/// Each rewrite leaves a sorted segment of small partitions, which every idle partition points to. Merges bound the
/// number of these files.
#[test]
fn files_of_idle_partitions_are_merged() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(SMALL_SEGMENT), |partition, _| {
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
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SMALL_SEGMENT) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 4000);
    (0..400).for_each(|_| harness.write([0, 1, 0, 0, 1, 0, 0, 1, 0, 0]));
    harness.forget(0);
    harness.sync();
    assert_eq!(harness.stats().rewrites, 0, "the other log may be trimmed soon too");
    harness.idle_secs(12);
    let live = harness.read_log(1).0;
    assert!(
        harness.used_segments() <= (live + live / 4) / SMALL_SEGMENT + 12,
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

/// The first entry of each log holds nearly all of its bytes, so trimming it leaves far fewer live bytes than a
/// proportional estimate suggests.
#[test]
fn uneven_records_do_not_hide_garbage() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(LARGE_SEGMENT), |_, index| {
        if index == 1 { 400_000 } else { 0 }
    });
    (0..120).for_each(|partition| harness.write([partition; 30]));
    harness.idle_secs(10);
    let before = harness.used_segments();
    (0..120).for_each(|partition| harness.trim(partition, 2));
    harness.idle_secs(15);
    assert!(
        before > 24 && harness.used_segments() <= 13,
        "{before} segments, then {}: {:?}",
        harness.used_segments(),
        harness.stats()
    );
    harness.crash_and_check();
}

#[test]
fn power_loss_at_every_rewrite_operation_loses_nothing() {
    let run = |harness: &mut SyntheticHarness| {
        start_rewrite(harness);
        harness.trim(1, 5);
        harness.write(0..8);
        finish_rewrite(harness);
        harness.idle_secs(1);
    };
    let mut harness = before_first_rewrite(1);
    let first = harness.world.disk_ops(NODE);
    run(&mut harness);
    assert!(harness.stats().sorted_segments >= 2 && !harness.files(".wal")[0].contains("0000000000000000"));
    let mut random = Random::new(1);
    for (op, round) in
        (0..harness.world.disk_ops(NODE) - first).flat_map(|at| seeds(4).map(move |round| (at, round)))
    {
        let seed = op * 1000 + round;
        let _seed_guard = SeedGuard(seed);
        let mut harness = before_first_rewrite(seed);
        harness.world.crash_at(
            NODE,
            harness.world.disk_ops(NODE) + op,
            CRASH_POINTS[(op + round) as usize % 3],
        );
        run(&mut harness);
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

/// A later fsync of the directory would hide a missing fsync, so the files are checked in the tick that starts using
/// them.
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
    let files = harness.stats().sorted_segments;
    (0..8).for_each(|partition| harness.trim(partition, harness.last_index(partition) + 1));
    harness.tick(Duration::ZERO);
    assert_eq!((harness.stats().in_flight, harness.stats().sorted_segments), (1, files));
    harness.idle_secs(1);
    assert_eq!(harness.files(".sorted").len(), 0);
}

/// Recovery falls back to the older checkpoint, which must not need a source that was reclaimed.
#[test]
fn source_outlives_both_checkpoints_that_need_it() {
    let mut harness = after_first_rewrite(1);
    // The source is a sorted segment, which recovery never replays.
    let (source, rewrites) = (largest_sorted_segment(&harness), harness.stats().rewrites);
    corrupt_summary(&mut harness, &source);
    harness.check();
    harness.run_until(|harness| {
        harness.stats().rewrites > rewrites && !harness.files(".sorted").contains(&source)
    });
    let newest = harness.verify().checkpoint.unwrap();
    let segment =
        harness.files(".wal").into_iter().rfind(|path| *path <= format!("/data/wal/{:016x}.wal", newest.0));
    assert!(harness.world.flip_bit(NODE, segment.unwrap(), newest.0 % SMALL_SEGMENT + 200));
    assert_eq!(harness.open().unwrap().bad_checkpoints.len(), 1);
    harness.check();
}

/// Regression test (seed 7610707): recovery mistook the newest segment for blank, and started from a checkpoint whose
/// files had been reclaimed.
#[test]
fn corrupt_first_batch_does_not_hide_newest_checkpoints() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SMALL_SEGMENT) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 30_000);
    // The first segments stay, with their checkpoints. All others but the newest are reclaimed.
    (0..40).for_each(|_| harness.write([0]));
    (0..40).for_each(|_| harness.write([1]));
    harness.open().unwrap();
    harness.trim(1, 41);
    harness.idle_secs(10);
    let newest = harness.verify().checkpoint.unwrap();
    let segment = format!("/data/wal/{:016x}.wal", newest.0 - newest.0 % SMALL_SEGMENT);
    assert!(harness.world.flip_bit(NODE, segment, BATCHES_START + 20));
    assert_eq!(harness.open().unwrap().checkpoint, Some(newest));
    harness.check();
}

/// If the newest checkpoint is unreadable during one recovery, that recovery does not know the sorted segments that it
/// lists, so such files must not be deleted at once.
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
        harness.sync();
        finish_rewrite(&mut harness);
        harness.check();
        assert_eq!(harness.corrupt, [].into(), "after {ticks} ticks");
        harness.crash_and_check();
        if is_finished {
            return assert!(ticks > 10);
        }
    }
}

/// By the time the rewrite switches the index, the new entries are so old that they are indexed by refs too.
#[test]
fn long_rewrite_does_not_switch_overwritten_entries() {
    let options =
        Options { interleaved_budget: 40 * SMALL_SEGMENT, ..SyntheticHarness::options(SMALL_SEGMENT) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 3000);
    while harness.stats().rewrite_read_bytes < 2 * SMALL_SEGMENT {
        harness.write(0..8);
    }
    harness.truncate(2, 0);
    let summaries = harness.stats().summaries;
    while harness.stats().summaries < summaries + 4 {
        harness.write([2; 16]);
    }
    assert_eq!(harness.stats().sorted_segments, 0, "the index has not been switched yet");
    finish_rewrite(&mut harness);
    harness.check();
}

#[test]
fn failed_operation_abandons_only_the_rewrite() {
    let mut survived = 0;
    for (operation, fault) in (0..14).flat_map(|at| {
        [
            DiskFault::WriteError,
            DiskFault::ShortWrite,
            DiskFault::NoSpace,
            DiskFault::SyncError,
            DiskFault::NameError,
            DiskFault::ReadError,
        ]
        .map(|fault| (at * 2, fault))
    }) {
        let mut harness = before_first_rewrite(1);
        start_rewrite(&mut harness);
        harness.world.fail_at(NODE, harness.world.disk_ops(NODE) + operation, fault);
        finish_rewrite(&mut harness);
        survived += u64::from(harness.is_running());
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
    assert!(survived > 60, "{survived}");
}

#[test]
fn corrupt_record_pins_its_source_until_repaired() {
    let mut harness = before_first_rewrite(1);
    let oldest = harness.files(".wal").remove(0);
    let bytes = harness.world.read_raw(NODE, &oldest).unwrap();
    let payload =
        bytes.windows(3000).position(|found| found.iter().all(|byte| *byte == 3 * 31 + 2 * 7 + 1)).unwrap();
    assert!(harness.world.flip_bit(NODE, &oldest, payload as u64 + 100));
    start_rewrite(&mut harness);
    harness.idle_secs(10);
    assert_eq!((&harness.corrupt, harness.wal.scrub_stats().lost), (&[(3, 2)].into(), 1));
    assert_eq!(
        (harness.files(".wal").remove(0), harness.stats().rewrites),
        (oldest.clone(), 1),
        "a file that awaits repair triggers no further rewrite"
    );
    assert_eq!((harness.read_log(3).1, harness.read_log(4).1), (vec![2], vec![]));
    harness.repair();
    harness.run_until(|harness| !harness.files(".wal").contains(&oldest));
    harness.crash_and_check();
}

fn largest_sorted_segment(harness: &SyntheticHarness) -> String {
    harness
        .files(".sorted")
        .into_iter()
        .max_by_key(|file| harness.world.read_raw(NODE, file).unwrap().len())
        .unwrap()
}

fn corrupt_summary(harness: &mut SyntheticHarness, file: &str) {
    let bytes = harness.world.read_raw(NODE, file).unwrap();
    assert!(harness.world.flip_bit(NODE, file, bytes.iter().rposition(|byte| *byte != 0).unwrap() as u64));
}

/// Whatever happens to a sorted segment or a summary, the offline verifier and the scrubber agree on the lost entries,
/// the other entries stay readable, and the file is removed after the repair.
#[test]
fn corrupt_sorted_segment_or_summary_is_detected_and_repaired() {
    type Fault = fn(&mut SyntheticHarness, &str);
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
    for (case, (extension, inject, expected)) in cases.into_iter().enumerate() {
        let _seed_guard = SeedGuard(case as u64);
        let mut harness = after_first_rewrite(1);
        let file = if extension == ".sorted" {
            largest_sorted_segment(&harness)
        } else {
            harness.files(extension).remove(0)
        };
        inject(&mut harness, &file);
        let report = harness.verify();
        assert!(!report.findings.is_empty() && report.is_corrupt() == (expected.start > 0), "{report:?}");
        harness.options.scrub_rate = 64 << 20;
        harness.open().unwrap();
        harness.open().unwrap();
        harness.idle_secs(3);
        assert!(expected.contains(&harness.corrupt.len()), "{:?}", harness.corrupt);
        let unreadable =
            (0..8).flat_map(|id| harness.read_log(id).1.into_iter().map(move |index| (id, index))).collect();
        assert_eq!(harness.corrupt, unreadable);
        assert!(
            report.lost > 0 && report.lost <= harness.corrupt.len() as u64 || expected.start == 0,
            "{report:?}"
        );
        harness.repair();
        harness.idle_secs(5);
        assert!(!harness.files(extension).contains(&file), "{:?}", harness.stats());
        harness.crash_and_check();
        assert_eq!(harness.verify().findings, []);
    }
}

/// Regression test (seed 7610198): an idle WAL considered no checkpoint worth its cost, so every recovery went back to
/// the corrupt file.
#[test]
fn corrupt_file_is_reclaimed_even_if_smaller_than_checkpoint() {
    let mut harness = after_first_rewrite(1);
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

#[test]
fn unlisted_file_is_retained_while_listed_file_is_missing() {
    let mut harness = after_first_rewrite(1);
    let lost = harness.files(".sorted").remove(0);
    assert!(harness.world.remove(NODE, &lost));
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
fn lagging_rewrite_stalls_appends_but_not_votes() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(4 * LARGE_SEGMENT) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 8000);
    while harness.stats().summaries < 8 {
        harness.write(0..200);
    }
    harness.idle_secs(1);
    harness.options.interleaved_budget = 4 * LARGE_SEGMENT;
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
            assert_ne!(
                harness.try_append(PartitionId::CORE.0).map_err(|busy| busy.reason),
                Err(WalBusyReason::RewriteLagging)
            );
        }
        harness.stats().rewrites >= 3
    });
    let stats = harness.stats();
    assert!(
        rejected > 0 && stats.unsorted_bytes <= 10 * 4 * LARGE_SEGMENT,
        "{rejected} rejections: {stats:?}"
    );
}

/// Regression test: a shard that delayed its batch to wait for more writers requested its next tick immediately,
/// because a rewrite or a summary had work that only a flush performs.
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
        let (_seed_guard, mut random) = (SeedGuard(seed), Random::new(seed));
        let budget = [8 * SMALL_SEGMENT, u64::MAX][seed as usize % 2];
        let mut harness = SyntheticHarness::new(
            seed,
            Options { interleaved_budget: budget, ..SyntheticHarness::options(SMALL_SEGMENT) },
            |_, _| 3000,
        );
        harness.world.set_capacity(NODE, Some(32 * SMALL_SEGMENT + random.below(SMALL_SEGMENT)));
        let mut logs = [0, 1, 2];
        for round in 0..20 {
            let mut written = 0;
            while !harness.wal.is_full() {
                harness.report_space();
                harness.write(logs.repeat(5));
                written += 15 * 3072;
            }
            assert!(
                written >= 4 * SMALL_SEGMENT,
                "round {round} took {written} bytes: {:?}",
                harness.stats()
            );
            logs.rotate_left(1);
            harness.trim(logs[0], harness.last_index(logs[0]) + 1);
            harness.forget(logs[1]);
            harness.trim(logs[2], harness.last_index(logs[2]).saturating_sub(500));
            logs[1] = 10 + round;
            harness.sync();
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
            harness.check();
        }
    }
}

/// Regression test: no file was less than four fifths live, so no rewrite ran and the disk stayed full.
#[test]
fn deleting_one_of_many_interleaved_logs_frees_a_full_disk() {
    // Large entries in large segments leave little padding, which counts as garbage too.
    const SEGMENT: u64 = 1 << 20;
    for (logs, segments) in [(8, 32), (16, 56)] {
        let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT) };
        let mut harness = SyntheticHarness::new(1, options, |_, _| 16_320);
        harness.world.set_capacity(NODE, Some(segments * SEGMENT));
        let fill = |harness: &mut SyntheticHarness, first: u64| {
            let before = harness.last_index(1);
            while !harness.wal.is_full() {
                while !harness.wal.is_full() {
                    harness.report_space();
                    harness.write((first..logs).cycle().take(48));
                }
                harness.idle_secs(2);
            }
            (harness.last_index(1) - before) * (logs - first) * (16 << 10)
        };
        let deleted = fill(&mut harness, 0) / logs;
        harness.forget(0);
        harness.idle_secs(6);
        let refilled = fill(&mut harness, 1);
        assert!(refilled >= deleted / 2, "{logs} logs: {refilled} of {deleted} bytes: {:?}", harness.stats());
        harness.crash_and_check();
    }
}

/// Regression test: rewrites spent the reserve on files that corrupt entries still pinned, so that nothing could be
/// freed any more.
#[test]
fn corrupt_entries_do_not_use_up_the_reserve_of_a_full_disk() {
    const SEGMENT: u64 = 512 << 10;
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 8128);
    harness.world.set_capacity(NODE, Some(24 * SEGMENT));
    while !harness.wal.is_full() {
        while !harness.wal.is_full() {
            harness.report_space();
            harness.write((0..6).cycle().take(12));
        }
        harness.idle_secs(2);
    }
    // Corrupt an entry of partition 5 in three of every four files.
    let mut corrupt = 0;
    let files = [harness.files(".sorted"), harness.files(".wal")].concat();
    for file in files.chunks(4).flat_map(|four| four.iter().take(3)) {
        let bytes = harness.world.read_raw(NODE, file).unwrap();
        let is_entry = |at: &usize| {
            RecordHeader::decode(&bytes[*at..]).is_ok_and(|it| it.kind.is_entry() && it.partition.0 == 5)
        };
        if let Some(at) = (0..bytes.len()).step_by(64).find(is_entry) {
            corrupt += usize::from(harness.world.flip_bit(NODE, file, at as u64 + 1000));
        }
    }
    for deleted in [0..2, 2..5] {
        deleted.for_each(|partition| harness.forget(partition));
        harness.idle_secs(10);
    }
    assert!(!harness.wal.is_full(), "{:?}", harness.stats());
    assert!(corrupt >= 8 && !harness.corrupt.is_empty(), "{corrupt} {:?}", harness.corrupt);
    let (_, unreadable) = harness.read_log(5);
    harness.corrupt.extend(unreadable.into_iter().map(|index| (5, index)));
    harness.repair();
    harness.crash_and_check();
}

/// Another process takes all free space, so that not even a summary fits.
#[test]
fn completely_full_disk_is_freed_using_spares() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SMALL_SEGMENT) };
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

/// Mixes appends, truncations, trims and deletions with rewrites of every trigger, and with power losses.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn random_runs_with_rewrites_recover() {
    let mut rewrites = 0;
    for seed in seeds(24) {
        let (_seed_guard, mut random) = (SeedGuard(seed), Random::new(seed));
        let options = Options {
            interleaved_budget: random.below(6) * SMALL_SEGMENT,
            in_flight_max: 1 + seed as usize % 3,
            scrub_rate: (seed % 2) << 24,
            scrub_every: Duration::from_millis(300),
            ..SyntheticHarness::options(SMALL_SEGMENT)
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
                let retained = (
                    harness.wal.low_water(PartitionId(logs[i])).0.saturating_sub(1),
                    harness.last_index(logs[i]),
                );
                match random.below(40) {
                    0..8 => harness.trim(logs[i], random.between(retained) + 1),
                    8..10 => harness.truncate(logs[i], random.between(retained)),
                    10 => harness.forget(std::mem::replace(&mut logs[i], random.bits() >> 20)),
                    11 => harness.idle_secs(random.below(8)),
                    12 => assert_eq!(harness.read_log(logs[i]).1, []),
                    _ => harness
                        .write(Vec::from_iter((0..random.below(40)).map(|_| *random.pick(&logs).unwrap()))),
                }
            }
            rewrites += harness.stats().rewrites;
            // The power loss itself fails any scrubber read that is in flight.
            let found = Some(harness.wal.scrub_stats().last_corruption.clone())
                .filter(|it| !it.is_empty() && !it.ends_with("the process is gone"));
            assert_eq!((&harness.corrupt, found), (&[].into(), None));
            harness.crash_and_check();
        }
    }
    assert!(rewrites > 50, "{rewrites}");
}
