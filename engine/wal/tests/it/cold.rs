//! An idle log next to a busy log. Segments are reclaimed out of order, and the idle log is copied at most once.

use crate::common::{
    DIR, ModelHarness, NODE, SeedGuard, SyntheticHarness, batches, seeds, segments, tiny_options,
};
use std::time::Duration;
use tidelog_sim::{CrashPoint, Random};
use tidelog_wal::Options;

const IDLE: u64 = 7;
const BUSY: u64 = 0;

const SEGMENT: u64 = 2 << 20;

/// A WAL for entries of 8 KiB, whose budget for interleaved segments is never reached.
fn synthetic_wal() -> SyntheticHarness {
    SyntheticHarness::new(
        1,
        Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT) },
        |_, _| 8128,
    )
}

/// Appends to both logs, and trims the busy one.
fn synthetic_step(harness: &mut SyntheticHarness, idle: usize, busy: usize) {
    harness.write([[IDLE].repeat(idle), [BUSY].repeat(busy)].concat());
    harness.trim(BUSY, harness.last_index(BUSY));
}

/// The idle log fills sixteen segments, like 1 GiB with the default segment size. It is written either alone or
/// interleaved with the busy log.
#[test]
fn idle_log_has_bounded_space_overhead_and_is_copied_at_most_once() {
    for (busy, copies) in [(0, 0), (16, 1)] {
        let mut harness = synthetic_wal();
        let live = 16 * SEGMENT;
        (0..live / (16 << 13)).for_each(|_| synthetic_step(&mut harness, 16, busy));
        harness.idle_secs(10);
        let mut peak_bytes = 0;
        for round in 0..60 {
            (0..SEGMENT / (3 << 13)).for_each(|_| synthetic_step(&mut harness, 0, 3));
            peak_bytes = if round < 30 { 0 } else { peak_bytes.max(harness.world.disk_used(NODE)) };
        }
        let stats = harness.wal.stats();
        // The busy log takes two segments indexed in memory, two that wait for checkpoints, and the prepared segments.
        assert!(
            peak_bytes <= live + live / 4 + 8 * SEGMENT,
            "{busy}: {} segments; {stats:?}",
            peak_bytes / SEGMENT
        );
        assert!(stats.rewrite_written_bytes <= copies * live + SEGMENT / 4, "{busy}: {stats:?}");
    }
}

/// Appends to both logs and trims the busy one. Returns `false` if the node is down.
fn step(harness: &mut ModelHarness, idle: usize, busy: usize) -> bool {
    for id in [IDLE].repeat(idle).into_iter().chain([BUSY].repeat(busy)) {
        if harness.is_running() && harness.append_entry(id, &[id as u8; 4000]).is_err() {
            harness.idle_for(Duration::from_millis(3));
        }
    }
    let last = harness.partition(BUSY).last().index.0;
    if harness.is_running() {
        harness.set_high_water(BUSY, last);
        let _ = harness.append_low_water(BUSY, last);
    }
    harness.drain();
    harness.is_running()
}

/// A WAL with one dense segment of the idle log, followed by a gap of many reclaimed segments.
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

#[test]
fn summary_of_cold_segment_is_retained() {
    let mut harness = wal_with_gap(Options { cache_bytes_max: 0, ..tiny_options() });
    for _ in 0..2 {
        let before = harness.wal().stats().disk_reads;
        harness.read(IDLE, 1, 1, 1).unwrap();
        assert!(harness.wal().stats().disk_reads - before <= 2);
        harness.idle_for(Duration::from_millis(50));
        assert_eq!(harness.wal().scrub_stats().rewritten, 0);
        harness.crash_and_reopen();
    }
}

/// For a segment before a gap, no later batch records where its batches end.
#[test]
fn scrub_and_verify_detect_exactly_the_batches_lost_before_gap() {
    let scrub = |harness: &mut ModelHarness| {
        harness.options.scrub_rate = 64 << 20;
        harness.open().unwrap();
        harness.idle_for(Duration::from_secs(1));
        assert_eq!(harness.wal().scrub_stats().passes, 1);
    };
    let mut harness = wal_with_gap(tiny_options());
    harness.close();
    assert_eq!(harness.verify().unwrap().findings, []);
    scrub(&mut harness);
    assert_eq!(harness.wal().scrub_stats().last_corruption, "");
    harness.close();
    let cold = segments(&harness)[0].clone();
    let (_, offset, _) = batches(&mut harness)[3].clone();
    harness.world.write_raw(NODE, &cold, offset, &vec![0; (harness.options.segment_bytes - offset) as usize]);
    let report = harness.verify().unwrap();
    assert!(report.is_corrupt() && report.lost > 0, "{report:?}");
    harness.compares_with_verifier = false;
    scrub(&mut harness);
    assert_eq!(harness.lost.len() as u64, report.lost);
    harness.repair_lost();
    assert!(harness.check_all());
}

/// Power fails at random while the idle log is rewritten and segments are reclaimed out of order.
#[test]
fn idle_log_next_to_busy_log_survives_random_crashes() {
    let (mut rewrites, mut gaps) = (0, 0);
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
            assert!(harness.check_all());
            let bases: Vec<_> = segments(&harness)
                .iter()
                .map(|f| u64::from_str_radix(&f[DIR.len() + 1..][..16], 16).unwrap())
                .collect();
            gaps +=
                bases.windows(2).filter(|pair| pair[1] - pair[0] > 8 * harness.options.segment_bytes).count();
        }
    }
    assert!(rewrites > 0 && gaps > 3, "{rewrites} rewrites, {gaps} gaps");
}

/// The disk has no room for a second copy of the idle log.
#[test]
fn small_disk_reclaims_segments_after_idle_log() {
    let mut harness = synthetic_wal();
    (0..40).for_each(|_| synthetic_step(&mut harness, 16, 0));
    harness.world.set_capacity(NODE, Some(harness.world.disk_used(NODE) + 4 * SEGMENT));
    for _ in 0..300 {
        harness.wal.record_space(harness.world.disk_space(NODE).unwrap());
        synthetic_step(&mut harness, 0, 16);
    }
    let stats = harness.wal.stats();
    assert!(stats.reclaimed > 10 && stats.rewrite_written_bytes < SEGMENT / 2, "{stats:?}");
}

/// Regression test: without the next segment, the scrubber did not know where a segment's batches end.
#[test]
fn scrub_reports_corrupt_header_of_last_batch_before_gap() {
    let mut harness = wal_with_gap(tiny_options());
    harness.close();
    let cold = segments(&harness)[0].clone();
    let (_, offset, _) = batches(&mut harness).into_iter().rfind(|batch| batch.0 == cold).unwrap();
    assert!(harness.world.flip_bit(NODE, &cold, offset + 1));
    (harness.options.scrub_rate, harness.compares_with_verifier) = (64 << 20, false);
    harness.open().unwrap();
    harness.idle_for(Duration::from_secs(1));
    let last = &harness.wal().scrub_stats().last_corruption;
    assert!(last.starts_with(&format!("{cold}: byte {offset}: ")), "{last}");
}
