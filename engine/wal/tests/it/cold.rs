//! An idle log beside a busy one. Segments are reclaimed out of order, and the idle log is copied at most once.

use crate::common::{Bare, DIR, NODE, Naming, Rig, batches, seeds, segments, tiny};
use std::time::Duration;
use tidelog_sim::{CrashPoint, Random};
use tidelog_wal::Options;

const IDLE: u64 = 7;
const BUSY: u64 = 0;

const SEGMENT: u64 = 2 << 20;

/// A WAL for entries of 8 KiB, whose budget is never reached.
fn bare() -> Bare {
    Bare::new(1, Options { log_bytes_target: u64::MAX, ..Bare::options(SEGMENT) }, |_, _| 8128)
}

/// Appends to both logs, and trims the busy one.
fn bare_step(bare: &mut Bare, idle: usize, busy: usize) {
    bare.write([[IDLE].repeat(idle), [BUSY].repeat(busy)].concat());
    bare.trim(BUSY, bare.last(BUSY));
}

/// The idle log has sixteen segments, as 1 GiB has by default. It was written alone, or between the busy log's entries.
#[test]
fn an_idle_log_beside_a_busy_one_takes_little_more_than_its_size_and_is_copied_at_most_once() {
    for (busy, copies) in [(0, 0), (16, 1)] {
        let mut bare = bare();
        let live = 16 * SEGMENT;
        (0..live / (16 << 13)).for_each(|_| bare_step(&mut bare, 16, busy));
        bare.rest(10);
        let mut most = 0;
        for lap in 0..60 {
            (0..SEGMENT / (3 << 13)).for_each(|_| bare_step(&mut bare, 0, 3));
            most = if lap < 30 { 0 } else { most.max(bare.world.disk_used(NODE)) };
        }
        let stats = bare.wal.stats();
        // The segments of the busy log: two in memory, two behind checkpoints, and the prepared ones.
        assert!(most <= live + live / 4 + 8 * SEGMENT, "{busy}: {} segments; {stats:?}", most / SEGMENT);
        assert!(stats.sorted_bytes <= copies * live + SEGMENT / 4, "{busy}: {stats:?}");
    }
}

/// Appends to both logs and trims the busy one. Returns `false` if the node is down.
fn step(rig: &mut Rig, idle: usize, busy: usize) -> bool {
    for id in [IDLE].repeat(idle).into_iter().chain([BUSY].repeat(busy)) {
        if rig.works() && rig.entry(id, &[id as u8; 4000]).is_err() {
            rig.rest(Duration::from_millis(3));
        }
    }
    let last = rig.part(BUSY).last().index.0;
    if rig.works() {
        rig.mark(BUSY, last);
        let _ = rig.low_water(BUSY, last);
    }
    rig.drain();
    rig.works()
}

/// A WAL with one dense segment of the idle log, and many reclaimed ones behind it.
fn with_a_gap(options: Options) -> Rig {
    let mut rig = Rig::opened(1, options);
    while rig.wal().stats().segments < 2 {
        step(&mut rig, 4, 0);
    }
    while rig.wal().stats().reclaimed < 30 {
        step(&mut rig, 0, 10);
    }
    assert!(segments(&rig)[0].ends_with("0000000000000000.wal"));
    rig
}

#[test]
fn the_summary_of_a_cold_segment_is_kept() {
    let mut rig = with_a_gap(Options { cache_bytes_max: 0, ..tiny() });
    for _ in 0..2 {
        let before = rig.wal().stats().disk_reads;
        rig.read(IDLE, 1, 1, 1).unwrap();
        assert!(rig.wal().stats().disk_reads - before <= 2);
        rig.rest(Duration::from_millis(50));
        assert_eq!(rig.wal().scrubbed().rewritten, 0);
        rig.crash_and_reopen();
    }
}

/// No later batch says where the batches of a segment before a gap end.
#[test]
fn scrubbing_and_the_tools_find_lost_last_batches_before_a_gap_and_nothing_else() {
    let scrub = |rig: &mut Rig| {
        rig.options.scrub_rate = 64 << 20;
        rig.open().unwrap();
        rig.rest(Duration::from_secs(1));
        assert_eq!(rig.wal().scrubbed().passes, 1);
    };
    let mut rig = with_a_gap(tiny());
    rig.close();
    assert_eq!(rig.verify().unwrap().findings, []);
    scrub(&mut rig);
    assert_eq!(rig.wal().scrubbed().last, "");
    rig.close();
    let cold = segments(&rig)[0].clone();
    let (_, offset, _) = batches(&mut rig)[3].clone();
    rig.world.write_raw(NODE, &cold, offset, &vec![0; (rig.options.segment_bytes - offset) as usize]);
    let report = rig.verify().unwrap();
    assert!(report.is_damaged() && report.lost > 0, "{report:?}");
    rig.foretold = false;
    scrub(&mut rig);
    assert_eq!(rig.lost.len() as u64, report.lost);
    rig.heal();
    assert!(rig.check_all());
}

/// Power fails at random while the idle log is sorted, and segments go out of order.
#[test]
fn random_lives_of_an_idle_log_beside_a_busy_one() {
    let (mut moved, mut gaps) = (0, 0);
    for seed in seeds(3) {
        let _naming = Naming(seed);
        let mut random = Random::new(seed);
        let mut rig = Rig::opened(
            seed,
            Options { in_flight_max: 1 + seed as usize % 2, log_bytes_target: 1 << 20, ..tiny() },
        );
        let share = 1 + seed as usize % 3;
        (0..72 / share).for_each(|_| _ = step(&mut rig, share, 4));
        for _ in 0..8 {
            rig.world.crash_at(NODE, rig.world.disk_ops(NODE) + random.below(900), CrashPoint::Inside);
            while step(&mut rig, 0, 10) {}
            moved += rig.wal().stats().passes;
            rig.open().unwrap();
            assert!(rig.check_all());
            let bases: Vec<_> = segments(&rig)
                .iter()
                .map(|f| u64::from_str_radix(&f[DIR.len() + 1..][..16], 16).unwrap())
                .collect();
            gaps += bases.windows(2).filter(|pair| pair[1] - pair[0] > 8 * rig.options.segment_bytes).count();
        }
    }
    assert!(moved > 0 && gaps > 3, "{moved} passes, {gaps} gaps");
}

/// The disk has no room for a second copy of the idle log.
#[test]
fn a_small_disk_frees_the_segments_behind_an_idle_log() {
    let mut bare = bare();
    (0..40).for_each(|_| bare_step(&mut bare, 16, 0));
    bare.world.set_capacity(NODE, Some(bare.world.disk_used(NODE) + 4 * SEGMENT));
    for _ in 0..300 {
        bare.wal.note_space(bare.world.disk_space(NODE).unwrap());
        bare_step(&mut bare, 0, 16);
    }
    let stats = bare.wal.stats();
    assert!(stats.reclaimed > 10 && stats.sorted_bytes < SEGMENT / 2, "{stats:?}");
}

/// Regression test: without its successor, the scrubber did not know where the batches of a segment end.
#[test]
fn scrubbing_names_a_bad_header_of_the_last_batch_before_a_gap() {
    let mut rig = with_a_gap(tiny());
    rig.close();
    let cold = segments(&rig)[0].clone();
    let (_, offset, _) = batches(&mut rig).into_iter().rfind(|batch| batch.0 == cold).unwrap();
    assert!(rig.world.flip(NODE, &cold, offset + 1));
    (rig.options.scrub_rate, rig.foretold) = (64 << 20, false);
    rig.open().unwrap();
    rig.rest(Duration::from_secs(1));
    let last = &rig.wal().scrubbed().last;
    assert!(last.starts_with(&format!("{cold}: byte {offset}: ")), "{last}");
}
