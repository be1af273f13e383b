//! Long-running WALs: checkpoints, summaries, recycled segments and segment rewrites, with crashes at every step.
//!
//! Each batch header references the two newest checkpoints. The *budget* (`interleaved_budget`) is the amount of old
//! segments with interleaved partitions above which a rewrite must run.

use crate::common::scripts::{append_and_trim, busy_options, busy_workload, complete_busy_workload};
use crate::common::{
    CRASH_POINTS, ModelHarness, NODE, SeedGuard, batches, check_recovery, checkpoints, no_checkpoint_options,
    seeds, segments, summaries, tiny_options,
};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{Random, Rate};
use tidelog_wal::{OpenError, Options};

/// A value of `keep` with which `append_and_trim(harness, partitions, count, keep)` trims nothing.
const KEEP_ALL: u64 = 1 << 40;

#[test]
fn trimmed_wal_stays_small() {
    let mut harness = ModelHarness::opened(1, tiny_options());
    let partitions = 2;
    let count = 400;
    let keep = 8;
    append_and_trim(&mut harness, partitions, count, keep);
    harness.idle_for(Duration::from_millis(200));
    let stats = harness.wal().stats();
    assert!(stats.checkpoints > 2, "{stats:?}");
    assert!(stats.reclaimed > 5, "{stats:?}");
    // The WAL retains its segments back to the older of two checkpoints. A new checkpoint is written only after sixteen
    // times its size in other data.
    assert!(
        segments(&harness).len() <= 14,
        "{} segments of a WAL that keeps 24 entries",
        segments(&harness).len()
    );
    assert!(harness.check_all_entries());
    harness.close();
    let used_bytes = harness.world.disk_used(NODE);
    let report = harness.open().unwrap();
    assert!(report.checkpoint.is_some());
    assert_eq!(report.bad_checkpoints, []);
    assert!(report.bytes < used_bytes, "{} bytes read of {used_bytes}", report.bytes);
    assert!(harness.check_all_entries());
    harness.close();
    let report = harness.verify().unwrap();
    assert!(!report.is_corrupt(), "{report:?}");
}

/// Old entries are read through the summaries of their segments, also after a restart.
#[test]
fn old_segments_are_read_through_their_summaries() {
    // Retain the entire WAL, so that no segment is reclaimed.
    let mut harness = ModelHarness::opened(
        2,
        Options { interleaved_budget: 1 << 40, reclaims_eagerly: false, ..tiny_options() },
    );
    append_and_trim(&mut harness, 3, 150, KEEP_ALL);
    harness.idle_for(Duration::from_millis(100));
    let stats = harness.wal().stats();
    assert!(stats.summaries > 3 && stats.reclaimed == 0, "{stats:?}");
    assert!(harness.check_all_entries());
    let report = harness.reopen();
    assert!(report.checkpoint.is_some());
    assert!(harness.check_all_entries());
    // A truncation reaches into old segments, and the entries appended after it are found.
    harness.append_hard_state(0, 2, 1).unwrap();
    harness.truncate(0, 5).unwrap();
    append_and_trim(&mut harness, 1, 3, KEEP_ALL);
    harness.check_across_crash();
}

/// A summary is not essential, because without it the segment itself is scanned.
#[test]
fn reads_succeed_despite_corrupt_summary() {
    let mut harness = ModelHarness::opened(3, tiny_options());
    append_and_trim(&mut harness, 2, 120, KEEP_ALL);
    harness.idle_for(Duration::from_millis(100));
    let files = summaries(&harness);
    assert!(files.len() > 2);
    files.iter().for_each(|file| assert!(harness.world.flip_bit(NODE, file, 80)));
    assert!(harness.check_all_entries());
}

/// If the newest checkpoint is corrupt, the previous one is used. If all are corrupt, recovery fails with an error.
#[test]
fn recovery_falls_back_to_previous_checkpoint() {
    let with_corrupt_checkpoints = |count: usize| {
        let mut harness = ModelHarness::opened(4, tiny_options());
        let partitions = 2;
        let entries = 300;
        let keep = 8;
        append_and_trim(&mut harness, partitions, entries, keep);
        harness.close();
        let checkpoints_on_disk = checkpoints(&mut harness);
        let (newer_reference, older_reference) = checkpoints_on_disk.last_references;
        assert!(newer_reference > older_reference && older_reference > 0);
        // The LSNs of the newest checkpoints, taken from their chunks.
        let mut lsns: Vec<u64> = checkpoints_on_disk.chunks.iter().rev().map(|(lsn, ..)| *lsn).collect();
        lsns.dedup();
        lsns.truncate(count);
        checkpoints_on_disk.corrupt(&harness, &lsns);
        harness
    };
    let mut harness = with_corrupt_checkpoints(1);
    let report = harness.open().unwrap();
    assert!(report.checkpoint.is_some());
    assert!(harness.check_all_entries());
    harness.reopen();
    let mut harness = with_corrupt_checkpoints(usize::MAX);
    let error = harness.open().unwrap_err();
    assert!(matches!(error, OpenError::Checkpoint { .. }), "{error}");
}

/// A segment is reclaimed only when durable batches reference two checkpoints that do not need it, because the newest
/// checkpoint may be corrupt.
#[test]
fn segment_is_reclaimed_only_after_both_checkpoints_are_referenced() {
    let mut crashes = 0;
    for reclaimed in 1..40 {
        let mut harness = ModelHarness::opened(4, tiny_options());
        // Run step by step until that many segments were reclaimed.
        let mut last_index = 0;
        while harness.wal().stats().reclaimed < reclaimed {
            if harness.acked == harness.ops.len() {
                last_index += 1;
                harness.append_entry(0, &[last_index as u8; 3000]).unwrap();
                if last_index % 4 == 3 && last_index > 8 {
                    harness.set_high_water(0, last_index - 1);
                    harness.append_low_water(0, last_index - 8).unwrap();
                }
            }
            harness.flush();
            if harness.wal().stats().reclaimed < reclaimed {
                harness.poll(Wait::Forever);
            }
        }
        // Run only until the segment's file has been renamed or removed.
        let segment_count = segments(&harness).len();
        let end = harness.time().after(Duration::from_millis(3));
        while segments(&harness).len() == segment_count && harness.time() < end {
            harness.poll(Wait::Until(end));
        }
        harness.world.crash(NODE);
        let checkpoints_on_disk = checkpoints(&mut harness);
        let (newer_reference, _) = checkpoints_on_disk.last_references;
        let Some(&newest_lsn) = checkpoints_on_disk.lsn_by_end_batch.get(&newer_reference) else { continue };
        crashes += 1;
        checkpoints_on_disk.corrupt(&harness, &[newest_lsn]);
        harness.open().unwrap_or_else(|e| panic!("{reclaimed} reclaimed: {e}"));
        assert!(harness.check_all_entries());
    }
    assert!(crashes > 3, "only {crashes} crashes left a checkpoint to corrupt");
}

/// A WAL far below its budget reclaims and recycles segments as low-water marks rise, even if idle partitions have
/// entries in its oldest segment. It used to wait until it reached the budget, then reclaim everything at once, and
/// zero-fill every new segment.
#[test]
fn segments_are_recycled_long_before_budget_is_reached() {
    let options = Options {
        segment_bytes: 2 << 20,
        batch_bytes_max: 256 << 10,
        checkpoint_every: 64 << 20,
        ..tiny_options()
    };
    let mut harness = ModelHarness::opened(22, options);
    for partition in 10..30 {
        harness.append_entry(partition, &[partition as u8; 200]).unwrap();
        harness.set_high_water(partition, 1);
    }
    harness.wait_until_durable();
    // Returns the highest number of segments that existed meanwhile.
    let write_and_trim = |harness: &mut ModelHarness, entries: u64| {
        let mut peak_segments = 0;
        for i in 0..entries / 8 {
            for n in 0..8 {
                harness.append_when_ready(0, &[(i + n) as u8; 20_000]);
            }
            // Trim the entries in the same batch, because otherwise the size of a checkpoint would depend on its
            // timing.
            let last = harness.commit_all(0);
            harness.append_low_water(0, last).unwrap();
            harness.wait_until_durable();
            harness.idle_for(Duration::from_millis(1));
            peak_segments = peak_segments.max(segments(harness).len());
        }
        peak_segments
    };
    write_and_trim(&mut harness, 800);
    let written_before = harness.world.disk_written(NODE);
    let stats_before = harness.wal().stats();
    let peak_segments = write_and_trim(&mut harness, 1200);
    let written_after = harness.world.disk_written(NODE);
    let stats_after = harness.wal().stats();
    assert!(stats_after.reclaimed >= 6, "{stats_after:?}");
    // The harness stores the payloads in its checkpoints. That makes checkpoints large, and so several segments apart.
    // Segments are therefore reclaimed in bursts.
    assert!(
        peak_segments <= 16,
        "{peak_segments} segments of a WAL that retains only one entry of its busy partition"
    );
    let payload_bytes = stats_after.payload_bytes - stats_before.payload_bytes;
    assert!(
        (written_after - written_before) * 100 <= payload_bytes * 160,
        "{} bytes written for {payload_bytes}",
        written_after - written_before
    );
    harness.check_across_crash();
}

/// Regression test (simulation seed 2115). A segment that was one third live blocked the reclamation of all later,
/// nearly empty segments until the budget was used up. The WAL must also consider the segments after such a segment.
#[test]
fn live_segment_does_not_block_reclaiming_later_segments() {
    let mut harness = ModelHarness::opened(24, tiny_options());
    // Partition 1 is never trimmed. It takes half of the first segments, and next to nothing of the later ones.
    let partitions = 1;
    let keep = 2;
    for _ in 0..60 {
        harness.append_entry(1, &[1; 3000]).unwrap();
        append_and_trim(&mut harness, partitions, 1, keep);
    }
    let initial_segments = segments(&harness).len();
    let mut peak_segments = 0;
    for _ in 0..60 {
        harness.append_entry(1, &[2; 100]).unwrap();
        append_and_trim(&mut harness, partitions, 40, keep);
        peak_segments = peak_segments.max(segments(&harness).len());
    }
    let stats = harness.wal().stats();
    assert!(
        stats.reclaimed > 80 && peak_segments <= 45,
        "{initial_segments} segments, then {peak_segments}: {stats:?}"
    );
    assert!(stats.rewrite_written_bytes * 16 <= stats.payload_bytes, "{stats:?}");
    harness.check_across_crash();
}

/// A restart ends a segment early, and loses the count of the entries that were trimmed from it. The few live entries
/// then seemed to be all that the segment ever held, so under load each restart cost a segment until half the budget
/// was used up.
#[test]
fn segments_ended_by_restarts_are_reclaimed_under_load() {
    let mut harness = ModelHarness::opened(25, Options { segment_bytes: 2 << 20, ..tiny_options() });
    let partitions = 1;
    let count = 40;
    let keep = 2;
    let mut segment_counts = Vec::new();
    for _ in 0..24 {
        harness.write(1, b"never trimmed");
        append_and_trim(&mut harness, partitions, count, keep);
        // This is enough for a rewrite and two checkpoints, but too short to count as a pause of the appends.
        harness.idle_for(Duration::from_secs(3));
        segment_counts.push(segments(&harness).len());
        harness.world.kill(NODE);
        harness.open().unwrap();
    }
    assert!(
        segment_counts.iter().all(|&count| count <= 7),
        "segments before each restart: {segment_counts:?}"
    );
    harness.check_across_crash();
}

/// Segments that nobody reads are closed, and reopened by a read.
#[test]
fn cold_segments_are_closed_and_reopened_on_read() {
    // Up to 16 files stay open for reads, and the other 10 allow for the newest and the prepared segments. The WAL
    // grows to more segments than this.
    const OPEN_FILES_MAX: usize = 16 + 10;
    let mut harness = ModelHarness::opened(23, no_checkpoint_options());
    for i in 0..900u64 {
        harness.write(0, &[i as u8; 8000]);
        assert!(
            harness.world.open_files(NODE) <= OPEN_FILES_MAX,
            "{} open files",
            harness.world.open_files(NODE)
        );
    }
    assert!(segments(&harness).len() > 30);
    assert!(harness.check_all_entries(), "every entry is readable");
    harness.flush();
    harness.idle_for(Duration::from_millis(20));
    assert!(
        harness.world.open_files(NODE) <= OPEN_FILES_MAX,
        "{} open files",
        harness.world.open_files(NODE)
    );
}

/// Crashes at every operation of a script with all kinds of background work, and sometimes also during the following
/// recovery.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn background_work_survives_every_crash_point() {
    let options = busy_options();
    let op_count = {
        let mut harness = ModelHarness::opened(1, options.clone());
        complete_busy_workload(&mut harness);
        harness.world.disk_ops(NODE)
    };
    let mut random = Random::new(9);
    for op in 0..op_count {
        let crash_point = CRASH_POINTS[op as usize % 3];
        let mut harness = ModelHarness::new(op, options.clone());
        harness.world.crash_at(NODE, op, crash_point);
        if harness.open().is_ok() {
            busy_workload(&mut harness);
        }
        if harness.is_alive() {
            harness.world.crash(NODE);
        }
        if random.chance(Rate::percent(30)) {
            harness.world.crash_at(NODE, random.below(40), *random.pick(&CRASH_POINTS).unwrap());
            let _ = harness.open();
            if harness.is_alive() {
                harness.world.crash(NODE);
            }
        }
        check_recovery(harness, &format!("{op} {crash_point:?}"));
    }
}

/// Random runs with all kinds of operations, in a WAL that is always over its budget.
#[test]
fn random_long_runs_recover() {
    for seed in seeds(40) {
        let _seed_guard = SeedGuard(seed);
        let mut random = Random::new(seed);
        let options = Options {
            interleaved_budget: 500 << 10,
            checkpoint_every: 100 << 10,
            in_flight_max: 1 + (seed as usize % 3),
            ..tiny_options()
        };
        let mut harness = ModelHarness::new(seed, options);
        for _ in 0..6 {
            if random.chance(Rate::percent(30)) {
                harness.world.crash_at(NODE, random.below(400), *random.pick(&CRASH_POINTS).unwrap());
            }
            while let Err(e) = harness.open() {
                assert!(!harness.is_alive(), "seed {seed}: {e}");
            }
            if !harness.check_all_entries() {
                continue;
            }
            for _ in 0..random.below(600) {
                if !harness.is_running() {
                    break;
                }
                let partitions = 5;
                let payload_max = 4000;
                harness.random_step(&mut random, partitions, payload_max);
            }
            if harness.is_alive() && random.coin() {
                let partitions = 2;
                let count = 30;
                let keep = 3;
                append_and_trim(&mut harness, partitions, count, keep);
            }
            match random.below(3) {
                0 if harness.is_running() => harness.close(),
                1 => harness.world.kill(NODE),
                _ => harness.world.crash(NODE),
            }
        }
        harness.world.clear_faults();
        harness.open().unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert!(harness.check_all_entries());
    }
}

/// Regression test: traffic that filled every batch starved the background work, because an entry that did not fit into
/// one batch always got the room in the next.
#[test]
fn full_batches_do_not_starve_background_work() {
    let options = Options { interleaved_budget: 0, ..tiny_options() };
    let mut harness = ModelHarness::opened(7, options);
    for partition in 10..60 {
        harness.append_entry(partition, &[partition as u8; 100]).unwrap();
        harness.set_high_water(partition, 1);
    }
    harness.wait_until_durable();
    for _ in 0..800 {
        while harness.append_entry(0, &[3; 4000]).is_ok() {}
        let last = harness.commit_all(0);
        harness.flush();
        if harness.wal().stats().in_flight > 0 {
            harness.poll(tidelog_io::Wait::Forever);
        }
        let _ = harness.append_low_water(0, last.saturating_sub(8).max(1));
        harness.tick();
    }
    let stats = harness.wal().stats();
    assert!(stats.checkpoints > 1 && stats.summaries > 0 && stats.reclaimed > 3, "{stats:?}");
    assert!(stats.sorted_segments > 0, "{stats:?}");
    harness.wait_until_durable();
    assert!(harness.check_all_entries());
}

/// Entries that one recovery found lost (unreadable) may be readable at the next, if the device fault was transient.
/// Nothing written in between may record the loss as permanent, as a segment's summary used to.
#[test]
fn entries_readable_again_are_no_longer_lost() {
    let mut harness = ModelHarness::opened(21, no_checkpoint_options());
    harness.write_many(0, 12, 9000);
    harness.close();
    let (file, offset, _) = batches(&mut harness)[6].clone();
    harness.world.flip_bit(NODE, &file, offset + 5000);
    harness.open().unwrap();
    assert_eq!(harness.lost.len(), 1);
    // Write until the segment is no longer among the newest, so that it gets a summary.
    harness.write_many(1, 80, 9000);
    assert!(
        harness.wal().stats().segments > 4 && harness.wal().stats().summaries > 0,
        "{:?}",
        harness.wal().stats()
    );
    harness.check_all_entries();
    harness.close();
    // Flip the bit back.
    harness.world.flip_bit(NODE, &file, offset + 5000);
    harness.open().unwrap();
    assert!(harness.lost.is_empty());
    harness.check_all_entries();
}
