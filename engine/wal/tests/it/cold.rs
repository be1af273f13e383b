//! An idle log next to a busy log. Segments are reclaimed out of order, and the idle log is copied at most once.
//!
//! A *cold* segment is an old segment that the idle log keeps alive. The reclaimed segments after it leave a *gap* in
//! the WAL. If the logs are interleaved, a segment rewrite copies the idle log's entries, so that their segments can be
//! freed. The scrubber reads the WAL in the background to find corruption, and `verify` does so offline.

use crate::common::{
    DIR, ModelHarness, NODE, SeedGuard, SyntheticHarness, batches, seeds, segments, tiny_options,
};
use std::time::Duration;
use tidelog_sim::{CrashPoint, Random};
use tidelog_wal::Options;

// The partition ids of the two logs.
const IDLE_LOG: u64 = 7;
const BUSY_LOG: u64 = 0;

const SEGMENT_BYTES: u64 = 2 << 20;
/// The size of an entry of `synthetic_wal`, including its header of 64 bytes.
const ENTRY_BYTES: u64 = 8 << 10;

/// A WAL for entries of 8 KiB, in which no segment is rewritten merely because its partitions are interleaved.
fn synthetic_wal() -> SyntheticHarness {
    SyntheticHarness::new(
        1,
        Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT_BYTES) },
        |_, _| ENTRY_BYTES as usize - 64,
    )
}

/// Appends to both logs, and trims the busy one.
fn synthetic_step(harness: &mut SyntheticHarness, idle_entries: usize, busy_entries: usize) {
    harness.write([[IDLE_LOG].repeat(idle_entries), [BUSY_LOG].repeat(busy_entries)].concat());
    harness.trim(BUSY_LOG, harness.last_index(BUSY_LOG));
}

/// The idle log fills sixteen segments, like 1 GiB with the default segment size. It is written either alone or
/// interleaved with the busy log.
#[test]
fn idle_log_has_bounded_space_overhead_and_is_copied_at_most_once() {
    for (busy_entries, copies_max) in [(0, 0), (16, 1)] {
        let mut harness = synthetic_wal();
        let live_bytes = 16 * SEGMENT_BYTES;
        (0..live_bytes / (16 * ENTRY_BYTES)).for_each(|_| synthetic_step(&mut harness, 16, busy_entries));
        harness.idle_secs(10);
        let mut peak_bytes = 0;
        // Each round writes one segment of the busy log. The first half of the rounds is a warm-up.
        for round in 0..60 {
            (0..SEGMENT_BYTES / (3 * ENTRY_BYTES)).for_each(|_| synthetic_step(&mut harness, 0, 3));
            peak_bytes = if round < 30 { 0 } else { peak_bytes.max(harness.world.disk_used(NODE)) };
        }
        let stats = harness.wal.stats();
        // The idle log may take a quarter more than its size. The eight further segments are for the busy log: the two
        // newest segments, two that cannot be freed before later checkpoints, and the segments that are prepared for
        // future writes.
        assert!(
            peak_bytes <= live_bytes + live_bytes / 4 + 8 * SEGMENT_BYTES,
            "{busy_entries} busy entries per step: {} segments; {stats:?}",
            peak_bytes / SEGMENT_BYTES
        );
        assert!(
            stats.rewrite_written_bytes <= copies_max * live_bytes + SEGMENT_BYTES / 4,
            "{busy_entries} busy entries per step: {stats:?}"
        );
    }
}

/// Appends to both logs and trims the busy one. Returns `false` if the node is down.
fn step(harness: &mut ModelHarness, idle_entries: usize, busy_entries: usize) -> bool {
    for id in [IDLE_LOG].repeat(idle_entries).into_iter().chain([BUSY_LOG].repeat(busy_entries)) {
        if harness.is_running() && harness.append_entry(id, &[id as u8; 4000]).is_err() {
            harness.idle_for(Duration::from_millis(3));
        }
    }
    let last = harness.partition(BUSY_LOG).last().index.0;
    if harness.is_running() {
        harness.set_high_water(BUSY_LOG, last);
        let _ = harness.append_low_water(BUSY_LOG, last);
    }
    harness.wait_until_durable();
    harness.is_running()
}

/// A WAL with one segment that the idle log fills, followed by a gap of many reclaimed segments.
fn wal_with_gap(options: Options) -> ModelHarness {
    let mut harness = ModelHarness::opened(1, options);
    while harness.wal().stats().segments < 2 {
        step(&mut harness, 4, 0);
    }
    while harness.wal().stats().reclaimed < 30 {
        step(&mut harness, 0, 10);
    }
    assert!(segments(&harness)[0].ends_with("0000000000000000.wal"));
    harness
}

/// A read needs only the segment's summary and the entry, and the summary is never replaced.
#[test]
fn summary_of_cold_segment_is_retained() {
    let mut harness = wal_with_gap(Options { cache_bytes_max: 0, ..tiny_options() });
    for _ in 0..2 {
        let reads_before = harness.wal().stats().disk_reads;
        harness.read(IDLE_LOG, 1, 1, 1).unwrap();
        assert!(harness.wal().stats().disk_reads - reads_before <= 2);
        harness.idle_for(Duration::from_millis(50));
        assert_eq!(harness.wal().scrub_stats().rewritten, 0);
        harness.crash_and_reopen();
    }
}

/// For a segment before a gap, no later batch records where its batches end.
#[test]
fn scrub_and_verify_detect_exactly_the_batches_lost_before_gap() {
    let open_and_scrub = |harness: &mut ModelHarness| {
        harness.options.scrub_rate = 64 << 20;
        harness.open().unwrap();
        harness.idle_for(Duration::from_secs(1));
        assert_eq!(harness.wal().scrub_stats().passes, 1);
    };
    let mut harness = wal_with_gap(tiny_options());
    harness.close();
    assert_eq!(harness.verify().unwrap().findings, []);
    open_and_scrub(&mut harness);
    assert_eq!(harness.wal().scrub_stats().last_corruption, "");
    harness.close();
    let cold_segment = segments(&harness)[0].clone();
    // Zero the cold segment from its fourth batch on.
    let (_, offset, _) = batches(&mut harness)[3].clone();
    harness.world.write_raw(
        NODE,
        &cold_segment,
        offset,
        &vec![0; (harness.options.segment_bytes - offset) as usize],
    );
    let report = harness.verify().unwrap();
    assert!(report.is_corrupt() && report.lost > 0, "{report:?}");
    harness.compares_with_verifier = false;
    open_and_scrub(&mut harness);
    assert_eq!(harness.lost.len() as u64, report.lost);
    harness.repair_lost();
    assert!(harness.check_all_entries());
}

/// Regression: the finding named the WAL's first segment, because the read had failed before it was given a file.
#[test]
fn scrub_names_segment_whose_entries_and_summary_are_both_corrupt() {
    let mut harness = ModelHarness::opened(1, Options { cache_bytes_max: 0, ..tiny_options() });
    while harness.wal().stats().segments < 3 {
        step(&mut harness, 4, 0);
    }
    while harness.wal().stats().reclaimed < 30 {
        step(&mut harness, 0, 10);
    }
    harness.close();
    let segment = segments(&harness)[1].clone();
    let (_, offset, _) =
        batches(&mut harness).into_iter().filter(|(file, ..)| *file == segment).nth(1).unwrap();
    (harness.options.scrub_rate, harness.compares_with_verifier) = (64 << 20, false);
    harness.open().unwrap();
    let zeros = vec![0; (harness.options.segment_bytes - offset) as usize];
    assert!(harness.world.write_raw(NODE, &segment, offset, &zeros));
    assert!(harness.world.write_raw(NODE, segment.replace(".wal", ".summary"), 0, &[0; 4096]));
    // The statistics keep only the last finding, and the summary is reported too.
    let mut findings = (0..10_000).map(|_| {
        harness.idle_for(Duration::from_micros(100));
        harness.wal().scrub_stats().last_corruption.clone()
    });
    let finding = findings.find(|finding| finding.ends_with("not in its segment")).unwrap();
    assert!(finding.starts_with(&segment), "{finding}");
}

/// Power fails at random while the idle log is rewritten and segments are reclaimed out of order.
#[test]
fn idle_log_next_to_busy_log_survives_random_crashes() {
    let mut rewrites = 0;
    let mut gaps = 0;
    for seed in seeds(3) {
        let _seed_guard = SeedGuard(seed);
        let mut random = Random::new(seed);
        let mut harness = ModelHarness::opened(
            seed,
            Options { in_flight_max: 1 + seed as usize % 2, interleaved_budget: 1 << 20, ..tiny_options() },
        );
        let idle_per_step = 1 + seed as usize % 3;
        (0..72 / idle_per_step).for_each(|_| _ = step(&mut harness, idle_per_step, 4));
        for _ in 0..8 {
            harness.world.crash_at(
                NODE,
                harness.world.disk_ops(NODE) + random.below(900),
                CrashPoint::Inside,
            );
            while step(&mut harness, 0, 10) {}
            rewrites += harness.wal().stats().rewrites;
            harness.open().unwrap();
            assert!(harness.check_all_entries());
            // A segment is named after its position in the WAL, in 16 hex digits.
            let segment_positions: Vec<_> = segments(&harness)
                .iter()
                .map(|path| u64::from_str_radix(&path[DIR.len() + 1..][..16], 16).unwrap())
                .collect();
            gaps += segment_positions
                .windows(2)
                .filter(|pair| pair[1] - pair[0] > 8 * harness.options.segment_bytes)
                .count();
        }
    }
    assert!(rewrites > 0 && gaps > 3, "{rewrites} rewrites, {gaps} gaps");
}

/// The disk has no room for a second copy of the idle log.
#[test]
fn small_disk_reclaims_segments_after_idle_log() {
    let mut harness = synthetic_wal();
    (0..40).for_each(|_| synthetic_step(&mut harness, 16, 0));
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE) + 4 * SEGMENT_BYTES));
    for _ in 0..300 {
        harness.wal.record_space(harness.world.disk_space(NODE).unwrap());
        synthetic_step(&mut harness, 0, 16);
    }
    let stats = harness.wal.stats();
    assert!(stats.reclaimed > 10 && stats.rewrite_written_bytes < SEGMENT_BYTES / 2, "{stats:?}");
}

/// Regression test: without the next segment, the scrubber did not know where a segment's batches end.
#[test]
fn scrub_reports_corrupt_header_of_last_batch_before_gap() {
    let mut harness = wal_with_gap(tiny_options());
    harness.close();
    let cold_segment = segments(&harness)[0].clone();
    let (_, offset, _) = batches(&mut harness).into_iter().rfind(|(file, ..)| *file == cold_segment).unwrap();
    assert!(harness.world.flip_bit(NODE, &cold_segment, offset + 1));
    (harness.options.scrub_rate, harness.compares_with_verifier) = (64 << 20, false);
    harness.open().unwrap();
    harness.idle_for(Duration::from_secs(1));
    let last_corruption = &harness.wal().scrub_stats().last_corruption;
    assert!(last_corruption.starts_with(&format!("{cold_segment}: byte {offset}: ")), "{last_corruption}");
}
