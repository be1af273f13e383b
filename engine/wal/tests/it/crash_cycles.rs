//! Cycles of crash and recovery. Everything acknowledged survives, and nothing appears that was not appended.

use crate::common;
use crate::common::{
    CRASH_POINTS, ModelHarness, NODE, SeedGuard, no_checkpoint_options, seeds, tiny_options,
};
use std::time::Duration;
use tidelog_io::IoErrorKind;
use tidelog_sim::{CrashPoint, DiskFault, DiskFaults, Random, Rate};
use tidelog_wal::{OpenError, Options};

#[test]
fn entries_are_read_back_after_clean_close() {
    let mut harness = ModelHarness::new(1, tiny_options());
    let report = harness.open().unwrap();
    assert!(report.fresh);
    for i in 0..40u32 {
        harness.append_entry(u64::from(i % 3), &vec![i as u8; 700]).unwrap();
        if i % 4 == 0 {
            harness.drain();
        }
    }
    harness.drain();
    harness.check_all();
    let report = harness.reopen();
    assert!(!report.fresh);
    assert_eq!(report.findings, []);
    assert_eq!(report.rewritten, 0, "a cleanly closed WAL is known durable to its end");
    harness.check_all();
}

/// Regression test: ten times a second, a WAL under load wrote a batch that held only high-water marks.
#[test]
fn high_water_marks_get_no_separate_batch_under_load() {
    let mut harness = ModelHarness::opened(
        1,
        Options { checkpoint_every: 1 << 30, segment_bytes: 64 << 20, ..tiny_options() },
    );
    let (start, before) = (harness.time(), harness.wal().stats().batches);
    let mut entries = 0;
    while harness.time().since(start) < Duration::from_secs(1) {
        harness.write(0, &[7; 100]);
        entries += 1;
        harness.set_high_water(0, entries);
        harness.tick();
    }
    assert_eq!(harness.wal().stats().batches - before, entries);
    let before = harness.wal().stats().batches;
    harness.idle_for(Duration::from_secs(1));
    assert_eq!(
        harness.wal().stats().batches - before,
        1,
        "an idle WAL writes the marks in one batch, which also records that its end is durable"
    );
}

/// Regression test (simulation seed 95012). Recovery rewrote the snapshot point but not the `Joined` record before it,
/// so the next recovery mistook the replica for its predecessor, which had left.
#[test]
fn joined_replica_with_snapshot_point_keeps_identity_across_restarts() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    harness.append_hard_state(0, 1, 0).unwrap();
    harness.write(0, &[1; 100]);
    harness.join(0, (5, 1)).unwrap();
    harness.append_snapshot_point(0, 9, false, &[7; 50]).unwrap();
    harness.drain();
    for restart in 1..4 {
        harness.crash_and_reopen();
        assert_eq!(harness.partition(0).added_at, (5, 1), "restart {restart}");
    }
}

/// Regression test: recovery rewrote a replica's `Left` record, but not its `Joined` record.
#[test]
fn replica_that_joined_and_left_keeps_identity_across_restarts() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    harness.append_hard_state(0, 1, 0).unwrap();
    harness.join(0, (5, 1)).unwrap();
    harness.leave(0).unwrap();
    harness.drain();
    for restart in 1..4 {
        harness.crash_and_reopen();
        assert_eq!(harness.partition(0).added_at, (5, 1), "restart {restart}");
    }
}

/// A short script with two partitions, hard state, entries, a truncation followed by new entries, a high-water mark and
/// idle time.
fn script(harness: &mut ModelHarness) {
    let steps: [fn(&mut ModelHarness); 12] = [
        |r| _ = r.append_entry(0, &[1; 300]),
        |r| _ = r.append_entry(1, &[2; 900]),
        |r| r.flush(),
        |r| _ = r.append_entry(0, &[3; 2000]),
        |r| _ = r.append_hard_state(1, 3, 2),
        |r| r.drain(),
        |r| _ = r.append_records(1, &[(2, vec![4; 50]), (3, vec![5; 5000])]),
        |r| r.drain(),
        |r| _ = r.truncate(1, 1).and_then(|()| r.append_records(1, &[(3, vec![6; 70])])),
        |r| r.set_high_water(0, 1),
        |r| r.drain(),
        |r| r.idle_for(Duration::from_millis(120)),
    ];
    for step in steps {
        if !harness.is_running() {
            return;
        }
        step(harness);
    }
}

/// A script that fills segments, so that the crash points include segment rolls and the preparation of new segments.
fn rolling_script(harness: &mut ModelHarness) {
    for i in 0..14u8 {
        if !harness.is_running() {
            return;
        }
        let _ = harness.append_entry(u64::from(i % 2), &vec![i; 20_000]);
        if i % 2 == 1 {
            harness.drain();
        }
    }
}

/// Crashes a script before, during and after each of its disk operations, and recovers. With `crash_recovery`, recovery
/// is crashed too.
fn crash_at_every_point(options: &Options, script: fn(&mut ModelHarness), seeds: u64, crash_recovery: bool) {
    let mut harness = ModelHarness::opened(1, options.clone());
    let first_script_op = harness.world.disk_ops(NODE);
    script(&mut harness);
    let op_count = harness.world.disk_ops(NODE);
    let mut crashes = 0;
    for op in 0..op_count {
        for crash_point in CRASH_POINTS {
            let seeds = if crash_point == CrashPoint::Inside { seeds } else { 1 };
            for seed in 1..=seeds {
                let mut harness = ModelHarness::new(seed, options.clone());
                harness.world.crash_at(NODE, op, crash_point);
                if harness.open().is_ok() {
                    script(&mut harness);
                }
                if harness.is_alive() {
                    // Completions in another order can make the script shorter by an operation or two.
                    harness.world.crash(NODE);
                }
                crashes += 1;
                harness.open().unwrap_or_else(|e| panic!("{op} {crash_point:?} seed {seed}: {e}"));
                harness.check_all();
                if crash_recovery && op + 1 >= first_script_op {
                    recover_with_crashes(&mut harness, seed);
                }
                harness.reopen();
            }
        }
    }
    assert!(crashes > 60, "{crashes} crashes");
}

/// Crashes with an unfinished write, and then at each disk operation of the recovery.
fn recover_with_crashes(harness: &mut ModelHarness, seed: u64) {
    let _ = harness.append_entry(0, &[9; 100]);
    harness.flush();
    let mut random = Random::new(seed);
    for op in 0.. {
        harness.world.crash(NODE);
        let crash_point = *random.pick(&CRASH_POINTS).unwrap();
        harness.world.crash_at(NODE, op, crash_point);
        if harness.open().is_ok() {
            if harness.is_alive() {
                harness.world.clear_faults();
                return;
            }
            continue;
        }
        harness.open().unwrap_or_else(|e| panic!("recovery crashed at {op} {crash_point:?}: {e}"));
        assert!(op < 200, "recovery takes too many operations");
    }
}

#[test]
fn script_survives_every_crash_point() {
    crash_at_every_point(&tiny_options(), script, 6, false);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn script_and_its_recovery_survive_every_crash_point() {
    crash_at_every_point(&tiny_options(), script, 1, true);
}

#[test]
fn segment_roll_survives_every_crash_point() {
    crash_at_every_point(&tiny_options(), rolling_script, 2, false);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn roll_into_allocated_segments_survives_every_crash_point() {
    crash_at_every_point(&common::allocating_options(), rolling_script, 1, false);
    // The first segments are zero-filled, and those after the first roll are only allocated.
    crash_at_every_point(&Options { allocate_from: 16 << 10, ..tiny_options() }, rolling_script, 1, false);
}

#[test]
fn outgrowing_small_initial_segments_survives_every_crash_point() {
    crash_at_every_point(&Options { starts_small: true, ..tiny_options() }, rolling_script, 1, false);
}

#[test]
fn four_batches_in_flight_survive_every_crash_point() {
    let script = |harness: &mut ModelHarness| {
        for i in 0..12u8 {
            if !harness.is_running() {
                return;
            }
            let _ = harness.append_entry(u64::from(i % 3), &vec![i; 1500]);
            if i == 7 {
                let _ = harness.truncate(1, 1);
            }
            harness.flush();
        }
        harness.drain();
    };
    crash_at_every_point(&Options { in_flight_max: 4, ..tiny_options() }, script, 6, false);
}

/// Four large batches are acknowledged, but no later batch records that they are durable. Recovery therefore rewrites
/// them, which takes several batches.
#[test]
fn rewrite_of_long_tail_survives_every_crash_point() {
    let options = Options { in_flight_max: 4, segment_bytes: 512 << 10, ..no_checkpoint_options() };
    for crash_point in CRASH_POINTS {
        let mut op = 0;
        loop {
            let mut harness = ModelHarness::opened(op, options.clone());
            for i in 0..4u8 {
                for _ in 0..3 {
                    harness.append_entry(0, &[i; 15_000]).unwrap();
                }
                harness.flush();
            }
            while harness.acked < harness.ops.len() {
                harness.poll(tidelog_io::Wait::Forever);
            }
            harness.world.crash(NODE);
            harness.world.crash_at(NODE, op, crash_point);
            if harness.open().is_ok() && harness.is_alive() {
                break;
            }
            assert!(!harness.is_alive());
            harness.open().unwrap_or_else(|e| panic!("{op} {crash_point:?}: {e}"));
            assert!(harness.check_all());
            assert_eq!(harness.model[&0].entries.len(), 12);
            op += 1;
        }
        assert!(op > 15, "{op}");
    }
}

/// Recovery rewrites the tail of the previous WAL epoch, and its fsync fails. The next recovery in the same process can
/// still read that copy, but if power fails before it finishes, only the old segments have the tail.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn recovery_after_failed_recovery_fsync_survives_every_crash_point() {
    // The last batch is the first of a segment, and no later batch records that it is durable.
    let make = || {
        let mut harness = ModelHarness::opened(1, no_checkpoint_options());
        let segments = harness.wal().stats().segments;
        while harness.wal().stats().segments < segments + 1 {
            harness.write(0, &[3; 9_000]);
        }
        harness.world.kill(NODE);
        harness.io = Some(harness.world.boot(NODE));
        harness
    };
    let operations = {
        let mut harness = make();
        harness.open().unwrap();
        harness.world.disk_ops(NODE)
    };
    let mut crashes = 0;
    for failing_op in 0..operations {
        for op in 0.. {
            let mut harness = make();
            harness.world.fail_at(NODE, failing_op, DiskFault::SyncError);
            if harness.open().is_ok() {
                break; // the operation was not an fsync
            }
            harness.world.crash_at(NODE, harness.world.disk_ops(NODE) + op, CRASH_POINTS[op as usize % 3]);
            let _ = harness.open();
            if harness.is_alive() {
                break;
            }
            crashes += 1;
            let context = format!("a failed fsync at {failing_op}, a crash {op} operations after it");
            harness.open().unwrap_or_else(|e| panic!("{context}: {e}"));
            assert!(harness.check_all(), "{context}");
        }
    }
    assert!(crashes > 50, "{crashes}");
}

/// Performs process runs of random length with random operations, each ended by power loss, a killed process, a clean
/// stop or a disk error.
fn random_runs(seed: u64, options: Options, partitions: u64, payload_max: u64, faults: Option<DiskFaults>) {
    let _seed_guard = SeedGuard(seed);
    let mut random = Random::new(seed);
    let mut harness = ModelHarness::new(seed, options);
    for _ in 0..8 {
        if random.chance(Rate::percent(40)) {
            harness.world.crash_at(NODE, random.below(60), *random.pick(&CRASH_POINTS).unwrap());
        }
        // Sometimes recovery encounters the disk errors too, and is retried in the same process.
        let faulty = faults.filter(|_| random.chance(Rate::percent(40)));
        harness.world.set_disk_faults(NODE, faulty.unwrap_or(DiskFaults::NONE));
        harness.compares_with_verifier = faulty.is_none();
        let mut tries = 0;
        while let Err(e) = harness.open() {
            assert!(
                !harness.is_alive() || faulty.is_some(),
                "seed {seed}: the WAL must open on a healthy disk: {e}"
            );
            // A short write to a new segment is treated as a full disk.
            let is_short_write =
                matches!(&e, OpenError::NoSpace { error, .. } if error.kind == IoErrorKind::ShortWrite);
            assert!(
                is_short_write || matches!(e, OpenError::Io(_) | OpenError::Corrupt(_)),
                "seed {seed}: {e}"
            );
            harness.world.set_disk_faults(NODE, DiskFaults::NONE);
            tries += 1;
            assert!(tries < 3);
        }
        harness.world.set_disk_faults(NODE, DiskFaults::NONE);
        if !harness.check_all() {
            continue;
        }
        harness.world.set_disk_faults(NODE, faults.unwrap_or(DiskFaults::NONE));
        for _ in 0..random.below(120) {
            if !harness.is_running() {
                break;
            }
            harness.random_step(&mut random, partitions, payload_max);
        }
        if harness.failed.is_some() && harness.is_alive() {
            // Reopen in the same process, once nothing is in flight any more.
            assert!(harness.append_entry(0, b"late").is_err(), "a failed WAL rejects appends");
            harness.close();
            if random.coin() && harness.is_alive() {
                harness.world.clear_faults();
                harness.open().unwrap();
                assert!(harness.check_all());
            }
        }
        match random.below(4) {
            0 if harness.is_alive() && harness.wal.is_some() => harness.close(),
            1 => harness.world.kill(NODE),
            _ => harness.world.crash(NODE),
        }
    }
}

#[test]
fn random_runs_recover() {
    for seed in seeds(150) {
        random_runs(seed, tiny_options(), 4, 3000, None);
    }
}

#[test]
fn random_runs_recover_with_allocated_segments() {
    for seed in seeds(30) {
        random_runs(
            seed,
            Options { in_flight_max: 1 + (seed as usize % 4), ..common::allocating_options() },
            4,
            3000,
            None,
        );
    }
}

#[test]
fn random_runs_recover_with_large_records() {
    let options = Options { segment_bytes: 1 << 20, batch_bytes_max: 256 << 10, ..tiny_options() };
    for seed in seeds(25) {
        random_runs(seed, options.clone(), 2, 100_000, None);
    }
}

/// The extra seeds are regression tests. With several batches in flight, a segment's last batch was missing while part
/// of the next segment's first batch was on disk. Recovery assumed that the segment had rolled, and failed to open the
/// WAL.
#[test]
fn random_runs_recover_with_batches_in_flight() {
    for seed in seeds(80).chain([2071, 2146, 3266, 4221, 4979, 5301]) {
        random_runs(
            seed,
            Options { in_flight_max: 1 + (seed as usize % 4), ..tiny_options() },
            3,
            2000,
            None,
        );
    }
}

/// Seed 140 has a short write while recovery prepares a segment.
#[test]
fn random_runs_recover_from_disk_errors() {
    for seed in seeds(120).chain([140]) {
        let faults = DiskFaults {
            write_error: Rate::per_million(5_000),
            short_write: Rate::per_million(5_000),
            sync_error: Rate::per_million(10_000),
            read_error: Rate::per_million(5_000),
            name_error: Rate::per_million(5_000),
            ..DiskFaults::NONE
        };
        random_runs(seed, tiny_options(), 3, 2000, Some(faults));
    }
}

/// The number of segments at the end of the WAL to which no batch was ever written.
fn blank_segments(harness: &ModelHarness) -> usize {
    let is_blank = |f: &str| {
        harness.world.durable_contents(NODE, f).is_some_and(|bytes| bytes.iter().skip(8192).all(|b| *b == 0))
    };
    common::segments(harness).iter().filter(|file| is_blank(file)).count()
}

/// Recovery removes blank segments from the highest down, making each removal durable before the next. It used to
/// remove them in any order, so after a crash in between, every later recovery mistook the gap for a lost segment.
#[test]
fn removal_of_blank_segments_survives_every_crash_point() {
    let crashed = |op: u64| {
        let mut harness = ModelHarness::new(op, no_checkpoint_options());
        harness.compares_with_verifier = op == 0; // inspection is slow, and few crashes leave two blank segments
        harness.world.crash_at(NODE, op, CrashPoint::Before);
        if harness.open().is_ok() {
            rolling_script(&mut harness);
        }
        let down = !harness.is_alive();
        (harness, down)
    };
    let mut cases = 0;
    for op in 0.. {
        let (harness, down) = crashed(op);
        if !down {
            break;
        }
        if blank_segments(&harness) < 2 {
            continue;
        }
        cases += 1;
        for step in 0.. {
            let crash_point = CRASH_POINTS[step as usize % 3];
            let (mut harness, _) = crashed(op);
            harness.io = Some(harness.boot());
            harness.world.crash_at(NODE, step, crash_point);
            if harness.open().is_ok() && harness.is_alive() {
                break;
            }
            harness.open().unwrap_or_else(|e| panic!("crashed at {op}, then at {step} {crash_point:?}: {e}"));
            assert!(harness.check_all());
            assert!(step < 300, "recovery takes too many operations");
        }
    }
    assert!(cases > 0, "no crash left two segments blank");
}
