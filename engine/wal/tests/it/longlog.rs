//! Long-running WALs: checkpoints, summaries, recycled segments and passes, with crashes at every step.

use crate::common::scripts::{busy, busy_options, busy_to_the_end, stream};
use crate::common::{
    MOMENTS, NODE, Naming, Rig, batches, checkpoints, judge, seeds, segments, summaries, tiny, whole,
};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{Random, Rate};
use tidelog_wal::{OpenError, Options};

#[test]
fn a_log_that_is_let_go_stays_short() {
    let mut rig = Rig::opened(1, tiny());
    stream(&mut rig, 2, 400, 8);
    rig.rest(Duration::from_millis(200));
    let stats = rig.wal().stats();
    assert!(stats.checkpoints > 2, "{stats:?}");
    assert!(stats.reclaimed > 5, "{stats:?}");
    // Two checkpoints are kept, and a new one is written only after sixteen times its size of other data.
    assert!(segments(&rig).len() <= 14, "{} segments of a WAL that keeps 24 entries", segments(&rig).len());
    assert!(rig.check_all());
    rig.close();
    let used = rig.world.disk_used(NODE);
    let report = rig.open().unwrap();
    assert!(report.checkpoint.is_some());
    assert_eq!(report.bad_checkpoints, []);
    assert!(report.bytes < used, "{} bytes read of {used}", report.bytes);
    assert!(rig.check_all());
    rig.close();
    let report = rig.verify().unwrap();
    assert!(!report.is_damaged(), "{report:?}");
}

/// Old entries are read through the summaries of their segments, also after a restart.
#[test]
fn old_segments_are_read_by_their_summaries() {
    // Keep the whole WAL, so that no segment is reclaimed.
    let mut rig = Rig::opened(2, Options { log_bytes_target: 1 << 40, steady: false, ..tiny() });
    stream(&mut rig, 3, 150, 1 << 40);
    rig.rest(Duration::from_millis(100));
    let stats = rig.wal().stats();
    assert!(stats.summaries > 3 && stats.reclaimed == 0, "{stats:?}");
    assert!(rig.check_all());
    let report = rig.reopen();
    assert!(report.checkpoint.is_some());
    assert!(rig.check_all());
    // A truncation reaches into old segments, and the entries appended after it are found.
    rig.hard_state(0, 2, 1).unwrap();
    rig.truncate(0, 5).unwrap();
    stream(&mut rig, 1, 3, 1 << 40);
    rig.check_across_crash();
}

/// A summary is not essential: without it the segment itself is scanned.
#[test]
fn a_bad_summary_is_done_without() {
    let mut rig = Rig::opened(3, tiny());
    stream(&mut rig, 2, 120, 1 << 40);
    rig.rest(Duration::from_millis(100));
    let files = summaries(&rig);
    assert!(files.len() > 2);
    files.iter().for_each(|file| assert!(rig.world.flip(NODE, file, 80)));
    assert!(rig.check_all());
}

/// If the newest checkpoint is bad, the previous one is used. If all are bad, the opening reports damage.
#[test]
fn a_bad_checkpoint_is_replaced_by_the_one_before_it() {
    let damaged = |which: usize| {
        let mut rig = Rig::opened(4, tiny());
        stream(&mut rig, 2, 300, 8);
        rig.close();
        let named = checkpoints(&mut rig);
        assert!(named.last.0 > named.last.1 && named.last.1 > 0);
        // The chunks of the newest checkpoints, identified by their positions.
        let mut at: Vec<u64> = named.chunks.iter().rev().map(|chunk| chunk.0).collect();
        at.dedup();
        at.truncate(which);
        named.damage(&rig, &at);
        rig
    };
    let mut rig = damaged(1);
    let report = rig.open().unwrap();
    assert!(report.checkpoint.is_some());
    assert!(rig.check_all());
    rig.reopen();
    let mut rig = damaged(usize::MAX);
    let error = rig.open().unwrap_err();
    assert!(matches!(error, OpenError::Checkpoint { .. }), "{error}");
}

/// A segment is reclaimed only when durable batches name two checkpoints that do not need it, because the newest one
/// may be bad.
#[test]
fn a_segment_is_given_back_when_batches_name_both_that_are_kept() {
    let mut crashes = 0;
    for reclaimed in 1..40 {
        let mut rig = Rig::opened(4, tiny());
        // Run step by step until that many segments were reclaimed.
        let mut last = 0;
        while rig.wal().stats().reclaimed < reclaimed {
            if rig.acked == rig.acts.len() {
                last += 1;
                rig.entry(0, &[last as u8; 3000]).unwrap();
                if last % 4 == 3 && last > 8 {
                    rig.mark(0, last - 1);
                    rig.low_water(0, last - 8).unwrap();
                }
            }
            rig.flush();
            if rig.wal().stats().reclaimed < reclaimed {
                rig.poll(Wait::Forever);
            }
        }
        // Run only until the segment's name is gone.
        let names = segments(&rig).len();
        let end = rig.time().after(Duration::from_millis(3));
        while segments(&rig).len() == names && rig.time() < end {
            rig.poll(Wait::Until(end));
        }
        rig.world.crash(NODE);
        let named = checkpoints(&mut rig);
        let Some(&victim) = named.at.get(&named.last.0) else { continue };
        crashes += 1;
        named.damage(&rig, &[victim]);
        rig.open().unwrap_or_else(|e| panic!("{reclaimed} given back: {e}"));
        assert!(rig.check_all());
    }
    assert!(crashes > 3, "{crashes}");
}

/// A WAL far below its budget reclaims and recycles segments as low-water marks rise, even if idle partitions have
/// entries in its oldest segment. It once waited for the budget, reclaimed everything at once, and zero-filled every
/// new segment.
#[test]
fn space_comes_back_long_before_the_budget_and_is_used_again() {
    let options =
        Options { segment_bytes: 2 << 20, batch_bytes_max: 256 << 10, checkpoint_every: 64 << 20, ..tiny() };
    let mut rig = Rig::opened(22, options);
    for partition in 10..30 {
        rig.entry(partition, &[partition as u8; 200]).unwrap();
        rig.mark(partition, 1);
    }
    rig.drain();
    let write = |rig: &mut Rig, entries: u64| {
        let mut most = 0;
        for i in 0..entries / 8 {
            for n in 0..8 {
                rig.entry_when_ready(0, &[(i + n) as u8; 20_000]);
            }
            // The same batch releases them, or the size of a checkpoint would depend on its moment.
            let last = rig.mark_all(0);
            rig.low_water(0, last).unwrap();
            rig.drain();
            rig.rest(Duration::from_millis(1));
            most = most.max(segments(rig).len());
        }
        most
    };
    write(&mut rig, 800);
    let (before, stats) = (rig.world.disk_written(NODE), rig.wal().stats());
    let most = write(&mut rig, 1200);
    let (after, now) = (rig.world.disk_written(NODE), rig.wal().stats());
    assert!(now.reclaimed >= 6, "{now:?}");
    // The model's checkpoints hold its payloads, so they are rare and some segments apart. Segments are therefore
    // reclaimed in bursts.
    assert!(most <= 16, "{most} segments of a WAL that keeps an entry");
    let payload = now.payload_bytes - stats.payload_bytes;
    assert!((after - before) * 100 <= payload * 160, "{} bytes written for {payload}", after - before);
    rig.check_across_crash();
}

/// Regression test (simulation seed 2115). A segment that was one third live held up all later, nearly empty segments
/// until the budget was used up. Segments that wait behind a fuller one must count as well.
#[test]
fn one_full_segment_holds_up_no_empty_ones() {
    let mut rig = Rig::opened(24, tiny());
    // Partition 1 keeps what it has: half of the first segments, and of the later ones next to nothing.
    for _ in 0..60 {
        rig.entry(1, &[1; 3000]).unwrap();
        stream(&mut rig, 1, 1, 2);
    }
    let long = segments(&rig).len();
    let mut most = 0;
    for _ in 0..60 {
        rig.entry(1, &[2; 100]).unwrap();
        stream(&mut rig, 1, 40, 2);
        most = most.max(segments(&rig).len());
    }
    let stats = rig.wal().stats();
    assert!(stats.reclaimed > 80 && most <= 45, "{long} segments, then {most}: {stats:?}");
    assert!(stats.sorted_bytes * 16 <= stats.payload_bytes, "{stats:?}");
    rig.check_across_crash();
}

/// Segments that nobody reads are closed, and reopened by a read.
#[test]
fn cold_segments_are_closed_and_opened_when_they_are_read() {
    // Files that are read, and prepared segments. The WAL gets more segments than this.
    const OPEN_MAX: usize = 16 + 10;
    let mut rig = Rig::opened(23, whole());
    for i in 0..900u64 {
        rig.write(0, &[i as u8; 8000]);
        assert!(rig.world.open_files(NODE) <= OPEN_MAX, "{}", rig.world.open_files(NODE));
    }
    assert!(segments(&rig).len() > 30);
    assert!(rig.check_all(), "all of it is read");
    rig.flush();
    rig.rest(Duration::from_millis(20));
    assert!(rig.world.open_files(NODE) <= OPEN_MAX, "{}", rig.world.open_files(NODE));
}

/// Crashes at every operation of a script with all kinds of background work, and sometimes in the following opening.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn every_crash_point_of_a_long_log() {
    let options = busy_options();
    let boundaries = {
        let mut rig = Rig::opened(1, options.clone());
        busy_to_the_end(&mut rig);
        rig.world.disk_ops(NODE)
    };
    let mut random = Random::new(9);
    for boundary in 0..boundaries {
        let moment = MOMENTS[boundary as usize % 3];
        let mut rig = Rig::new(boundary, options.clone());
        rig.world.crash_at(NODE, boundary, moment);
        if rig.open().is_ok() {
            busy(&mut rig);
        }
        if rig.alive() {
            rig.world.crash(NODE);
        }
        if random.chance(Rate::percent(30)) {
            rig.world.crash_at(NODE, random.below(40), *random.pick(&MOMENTS).unwrap());
            let _ = rig.open();
            if rig.alive() {
                rig.world.crash(NODE);
            }
        }
        judge(rig, &format!("{boundary} {moment:?}"));
    }
}

/// Random runs with all kinds of steps, in a WAL that is always over its budget.
#[test]
fn random_long_lives() {
    for seed in seeds(40) {
        let _naming = Naming(seed);
        let mut random = Random::new(seed);
        let options = Options {
            log_bytes_target: 500 << 10,
            checkpoint_every: 100 << 10,
            in_flight_max: 1 + (seed as usize % 3),
            ..tiny()
        };
        let mut rig = Rig::new(seed, options);
        for _ in 0..6 {
            if random.chance(Rate::percent(30)) {
                rig.world.crash_at(NODE, random.below(400), *random.pick(&MOMENTS).unwrap());
            }
            while let Err(e) = rig.open() {
                assert!(!rig.alive(), "seed {seed}: {e}");
            }
            if !rig.check_all() {
                continue;
            }
            for _ in 0..random.below(600) {
                if !rig.works() {
                    break;
                }
                rig.random_step(&mut random, 5, 4000);
            }
            if rig.alive() && random.coin() {
                stream(&mut rig, 2, 30, 3);
            }
            match random.below(3) {
                0 if rig.works() => rig.close(),
                1 => rig.world.kill(NODE),
                _ => rig.world.crash(NODE),
            }
        }
        rig.world.calm();
        rig.open().unwrap_or_else(|e| panic!("seed {seed}: {e}"));
        assert!(rig.check_all());
    }
}

/// Traffic that fills every batch does not starve background work. It once did, because a record that found no room
/// always got the next batch.
#[test]
fn full_batches_starve_nothing() {
    let options = Options { log_bytes_target: 0, ..tiny() };
    let mut rig = Rig::opened(7, options);
    for partition in 10..60 {
        rig.entry(partition, &[partition as u8; 100]).unwrap();
        rig.mark(partition, 1);
    }
    rig.drain();
    for _ in 0..800 {
        while rig.entry(0, &[3; 4000]).is_ok() {}
        let last = rig.mark_all(0);
        rig.flush();
        if rig.wal().stats().in_flight > 0 {
            rig.poll(tidelog_io::Wait::Forever);
        }
        let _ = rig.low_water(0, last.saturating_sub(8).max(1));
        rig.tick();
    }
    let stats = rig.wal().stats();
    assert!(stats.checkpoints > 1 && stats.summaries > 0 && stats.reclaimed > 3, "{stats:?}");
    assert!(stats.sorted_files > 0, "{stats:?}");
    rig.drain();
    assert!(rig.check_all());
}

/// Entries that one opening found lost may be readable at the next, after a transient device fault. Nothing written
/// meanwhile may record the loss as permanent, as a segment's summary once did.
#[test]
fn what_comes_back_is_not_lost_any_more() {
    let mut rig = Rig::opened(21, whole());
    rig.write_many(0, 12, 9000);
    rig.close();
    let (file, offset, _) = batches(&mut rig)[6].clone();
    rig.world.flip(NODE, &file, offset + 5000);
    rig.open().unwrap();
    assert_eq!(rig.lost.len(), 1);
    // The segment is not among the newest any more.
    rig.write_many(1, 80, 9000);
    assert!(rig.wal().stats().segments > 4 && rig.wal().stats().summaries > 0, "{:?}", rig.wal().stats());
    rig.check_all();
    rig.close();
    rig.world.flip(NODE, &file, offset + 5000);
    rig.open().unwrap();
    assert!(rig.lost.is_empty());
    rig.check_all();
}
