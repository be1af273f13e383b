//! Cycles of crash and recovery. Everything acknowledged survives, and nothing appears that was not appended. The
//! harness checks this at each `open`, by comparing the WAL with a model.
//!
//! A *crash point* is a power loss before, during or after one disk operation. Each recovery begins a new WAL epoch in
//! a new segment, and rewrites there the batches at the tail that are not known durable.

use crate::common;
use crate::common::{
    CRASH_POINTS, ModelHarness, NODE, SeedGuard, no_checkpoint_options, seeds, tiny_options,
};
use std::time::Duration;
use tidelog_io::{IoErrorKind, Wait};
use tidelog_sim::{CrashPoint, DiskFault, DiskFaults, Random, Rate};
use tidelog_wal::format::BATCHES_START;
use tidelog_wal::{OpenError, Options};

/// The index and generation of the configuration entry that added a replica. They identify the replica.
const ADDED_AT: (u64, u64) = (5, 1);

#[test]
fn entries_are_read_back_after_clean_close() {
    let mut harness = ModelHarness::new(1, tiny_options());
    let report = harness.open().unwrap();
    assert!(report.fresh);
    for i in 0..40u32 {
        harness.append_entry(u64::from(i % 3), &vec![i as u8; 700]).unwrap();
        if i % 4 == 0 {
            harness.wait_until_durable();
        }
    }
    harness.wait_until_durable();
    harness.check_all_entries();
    let report = harness.reopen();
    assert!(!report.fresh);
    assert_eq!(report.findings, []);
    assert_eq!(report.rewritten, 0, "a cleanly closed WAL is known durable to its end");
    harness.check_all_entries();
}

/// Regression test: ten times a second, a WAL under load wrote a batch that held only high-water marks.
#[test]
fn high_water_marks_get_no_separate_batch_under_load() {
    let mut harness = ModelHarness::opened(
        1,
        Options { checkpoint_every: 1 << 30, segment_bytes: 64 << 20, ..tiny_options() },
    );
    let start = harness.time();
    let batches_before = harness.wal().stats().batches;
    let mut entries = 0;
    while harness.time().since(start) < Duration::from_secs(1) {
        harness.write(0, &[7; 100]);
        entries += 1;
        harness.set_high_water(0, entries);
        harness.tick();
    }
    assert_eq!(harness.wal().stats().batches - batches_before, entries);
    let batches_before = harness.wal().stats().batches;
    harness.idle_for(Duration::from_secs(1));
    assert_eq!(
        harness.wal().stats().batches - batches_before,
        1,
        "an idle WAL writes the marks in one batch, which also records that its end is durable"
    );
}

/// A busy WAL writes the high-water marks of only 128 of these partitions every 100 ms, so they must take turns.
#[test]
fn high_water_marks_of_all_active_partitions_are_written() {
    let options = Options { segment_bytes: 8 << 20, batch_bytes_max: 512 << 10, ..no_checkpoint_options() };
    let mut harness = ModelHarness::opened(1, options);
    let partitions = 0..300;
    for index in 1..=50 {
        // The WAL's timers do not run meanwhile, because an idle WAL would write all marks at once.
        let next_round_at = harness.time().after(Duration::from_millis(20));
        while harness.time() < next_round_at {
            harness.poll(Wait::Until(next_round_at));
        }
        for partition in partitions.clone() {
            harness.append_when_ready(partition, &[7; 8]);
            harness.set_high_water(partition, index);
        }
        harness.wait_until_durable();
    }
    harness.crash_and_reopen();
    // A turn comes after at most three intervals, each of which has at most five rounds.
    for partition in partitions {
        let mark = harness.high_water_marks.get(&partition).copied().unwrap_or(0);
        assert!(mark >= 50 - 3 * 5, "partition {partition} has the mark {mark}");
    }
}

/// Regression test (simulation seed 95012). Recovery rewrote the snapshot point but not the `Joined` record before it,
/// so the next recovery mistook the replica for its predecessor, which had left.
#[test]
fn joined_replica_with_snapshot_point_keeps_identity_across_restarts() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    harness.append_hard_state(0, 1, 0).unwrap();
    harness.write(0, &[1; 100]);
    harness.join(0, ADDED_AT).unwrap();
    let keeps_entries = false;
    harness.append_snapshot_point(0, 9, keeps_entries, &[7; 50]).unwrap();
    harness.wait_until_durable();
    for restart in 1..4 {
        harness.crash_and_reopen();
        assert_eq!(harness.partition(0).added_at, ADDED_AT, "restart {restart}");
    }
}

/// Regression test: recovery rewrote a replica's `Left` record, but not its `Joined` record.
#[test]
fn replica_that_joined_and_left_keeps_identity_across_restarts() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    harness.append_hard_state(0, 1, 0).unwrap();
    harness.join(0, ADDED_AT).unwrap();
    harness.leave(0).unwrap();
    harness.wait_until_durable();
    for restart in 1..4 {
        harness.crash_and_reopen();
        assert_eq!(harness.partition(0).added_at, ADDED_AT, "restart {restart}");
    }
}

/// A short script with two partitions, hard state, entries, a truncation followed by new entries, a high-water mark and
/// idle time.
fn script(harness: &mut ModelHarness) {
    let steps: [fn(&mut ModelHarness); 12] = [
        |harness| _ = harness.append_entry(0, &[1; 300]),
        |harness| _ = harness.append_entry(1, &[2; 900]),
        |harness| harness.flush(),
        |harness| _ = harness.append_entry(0, &[3; 2000]),
        |harness| _ = harness.append_hard_state(1, 3, 2),
        |harness| harness.wait_until_durable(),
        |harness| _ = harness.append_records(1, &[(2, vec![4; 50]), (3, vec![5; 5000])]),
        |harness| harness.wait_until_durable(),
        |harness| _ = harness.truncate(1, 1).and_then(|()| harness.append_records(1, &[(3, vec![6; 70])])),
        |harness| harness.set_high_water(0, 1),
        |harness| harness.wait_until_durable(),
        |harness| harness.idle_for(Duration::from_millis(120)),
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
            harness.wait_until_durable();
        }
    }
}

/// Whether the recovery after each crash is crashed too, at each of its own operations.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Recovery {
    Undisturbed,
    Crashed,
}

/// Crashes a script before, during and after each of its disk operations, and recovers. A crash during an operation
/// tears it at random, so it is tried with `tear_seeds` seeds.
fn crash_at_every_point(
    options: &Options,
    script: fn(&mut ModelHarness),
    tear_seeds: u64,
    recovery: Recovery,
) {
    let mut harness = ModelHarness::opened(1, options.clone());
    let first_script_op = harness.world.disk_ops(NODE);
    script(&mut harness);
    let op_count = harness.world.disk_ops(NODE);
    let mut crashes = 0;
    for op in 0..op_count {
        for crash_point in CRASH_POINTS {
            let seeds = if crash_point == CrashPoint::Inside { tear_seeds } else { 1 };
            for seed in 1..=seeds {
                let mut harness = ModelHarness::new(seed, options.clone());
                harness.world.crash_at(NODE, op, crash_point);
                if harness.open().is_ok() {
                    script(&mut harness);
                }
                if harness.is_alive() {
                    // With another seed, I/O completes in another order, so the script may have ended before operation
                    // `op`.
                    harness.world.crash(NODE);
                }
                crashes += 1;
                harness.open().unwrap_or_else(|e| panic!("{op} {crash_point:?} seed {seed}: {e}"));
                harness.check_all_entries();
                if recovery == Recovery::Crashed && op + 1 >= first_script_op {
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
    crash_at_every_point(&tiny_options(), script, 6, Recovery::Undisturbed);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn script_and_its_recovery_survive_every_crash_point() {
    crash_at_every_point(&tiny_options(), script, 1, Recovery::Crashed);
}

#[test]
fn segment_roll_survives_every_crash_point() {
    crash_at_every_point(&tiny_options(), rolling_script, 2, Recovery::Undisturbed);
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn roll_into_allocated_segments_survives_every_crash_point() {
    crash_at_every_point(&common::allocating_options(), rolling_script, 1, Recovery::Undisturbed);
    // The first segments are zero-filled, and those after the first roll are only allocated.
    crash_at_every_point(
        &Options { allocate_from: 16 << 10, ..tiny_options() },
        rolling_script,
        1,
        Recovery::Undisturbed,
    );
}

#[test]
fn outgrowing_small_initial_segments_survives_every_crash_point() {
    crash_at_every_point(
        &Options { starts_small: true, ..tiny_options() },
        |harness| (0..6).for_each(|_| rolling_script(harness)),
        1,
        Recovery::Undisturbed,
    );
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
        harness.wait_until_durable();
    };
    crash_at_every_point(&Options { in_flight_max: 4, ..tiny_options() }, script, 6, Recovery::Undisturbed);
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
            assert!(harness.check_all_entries());
            assert_eq!(harness.model[&0].entries.len(), 12);
            op += 1;
        }
        assert!(op > 15, "recovery took only {op} disk operations");
    }
}

/// Recovery rewrites the tail of the previous WAL epoch, and its fsync fails. The next recovery in the same process can
/// still read that copy, but if power fails before it finishes, only the old segments have the tail.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn recovery_after_failed_recovery_fsync_survives_every_crash_point() {
    // The last batch is the first of a segment, and no later batch records that it is durable.
    let killed_wal = || {
        let mut harness = ModelHarness::opened(1, no_checkpoint_options());
        let initial_segments = harness.wal().stats().segments;
        while harness.wal().stats().segments < initial_segments + 1 {
            harness.write(0, &[3; 9_000]);
        }
        harness.world.kill(NODE);
        harness.io = Some(harness.world.boot(NODE));
        harness
    };
    let op_count = {
        let mut harness = killed_wal();
        harness.open().unwrap();
        harness.world.disk_ops(NODE)
    };
    let mut crashes = 0;
    for failing_op in 0..op_count {
        for op in 0.. {
            let mut harness = killed_wal();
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
            assert!(harness.check_all_entries(), "{context}");
        }
    }
    assert!(crashes > 50, "only {crashes} crashes were tried");
}

/// Runs the WAL in eight successive processes. Each performs a random number of random operations, and ends by a power
/// loss, a kill, a clean stop or a disk error.
fn random_runs(seed: u64, options: Options, partitions: u64, payload_max: u64, faults: Option<DiskFaults>) {
    let _seed_guard = SeedGuard(seed);
    let mut random = Random::new(seed);
    let mut harness = ModelHarness::new(seed, options);
    for _ in 0..8 {
        if random.chance(Rate::percent(40)) {
            harness.world.crash_at(NODE, random.below(60), *random.pick(&CRASH_POINTS).unwrap());
        }
        // Sometimes recovery encounters the disk errors too, and is retried in the same process.
        let recovery_faults = faults.filter(|_| random.chance(Rate::percent(40)));
        harness.world.set_disk_faults(NODE, recovery_faults.unwrap_or(DiskFaults::NONE));
        harness.compares_with_verifier = recovery_faults.is_none();
        let mut tries = 0;
        while let Err(e) = harness.open() {
            assert!(
                !harness.is_alive() || recovery_faults.is_some(),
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
            assert!(tries < 3, "seed {seed}: recovery keeps failing");
        }
        harness.world.set_disk_faults(NODE, DiskFaults::NONE);
        if !harness.check_all_entries() {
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
                assert!(harness.check_all_entries());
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
        let partitions = 4;
        let payload_max = 3000;
        random_runs(seed, tiny_options(), partitions, payload_max, None);
    }
}

#[test]
fn random_runs_recover_with_allocated_segments() {
    for seed in seeds(30) {
        let partitions = 4;
        let payload_max = 3000;
        random_runs(
            seed,
            Options { in_flight_max: 1 + (seed as usize % 4), ..common::allocating_options() },
            partitions,
            payload_max,
            None,
        );
    }
}

#[test]
fn random_runs_recover_with_large_records() {
    let options = Options { segment_bytes: 1 << 20, batch_bytes_max: 256 << 10, ..tiny_options() };
    for seed in seeds(25) {
        let partitions = 2;
        let payload_max = 100_000;
        random_runs(seed, options.clone(), partitions, payload_max, None);
    }
}

/// The extra seeds are regression tests. With several batches in flight, a segment's last batch was missing while part
/// of the next segment's first batch was on disk. Recovery assumed that the segment had rolled, and failed to open the
/// WAL.
#[test]
fn random_runs_recover_with_batches_in_flight() {
    for seed in seeds(80).chain([2071, 2146, 3266, 4221, 4979, 5301]) {
        let partitions = 3;
        let payload_max = 2000;
        random_runs(
            seed,
            Options { in_flight_max: 1 + (seed as usize % 4), ..tiny_options() },
            partitions,
            payload_max,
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
        let partitions = 3;
        let payload_max = 2000;
        random_runs(seed, tiny_options(), partitions, payload_max, Some(faults));
    }
}

/// The number of segments at the end of the WAL to which no batch was ever written.
fn blank_segments(harness: &ModelHarness) -> usize {
    let is_blank = |file: &str| {
        harness
            .world
            .durable_contents(NODE, file)
            .is_some_and(|bytes| bytes.iter().skip(BATCHES_START as usize).all(|byte| *byte == 0))
    };
    common::segments(harness).iter().filter(|file| is_blank(file)).count()
}

/// Recovery removes blank segments from the highest down, making each removal durable before the next. It used to
/// remove them in any order, so after a crash in between, every later recovery mistook the gap for a lost segment.
#[test]
fn removal_of_blank_segments_survives_every_crash_point() {
    let run_until_crash = |op: u64| {
        let mut harness = ModelHarness::new(op, no_checkpoint_options());
        harness.compares_with_verifier = op == 0; // inspection is slow, and few crashes leave two blank segments
        harness.world.crash_at(NODE, op, CrashPoint::Before);
        if harness.open().is_ok() {
            rolling_script(&mut harness);
        }
        let has_crashed = !harness.is_alive();
        (harness, has_crashed)
    };
    let mut cases = 0;
    for op in 0.. {
        let (harness, has_crashed) = run_until_crash(op);
        if !has_crashed {
            break;
        }
        if blank_segments(&harness) < 2 {
            continue;
        }
        cases += 1;
        for recovery_op in 0.. {
            let crash_point = CRASH_POINTS[recovery_op as usize % 3];
            let (mut harness, _) = run_until_crash(op);
            harness.io = Some(harness.boot());
            harness.world.crash_at(NODE, recovery_op, crash_point);
            if harness.open().is_ok() && harness.is_alive() {
                break;
            }
            harness
                .open()
                .unwrap_or_else(|e| panic!("crashed at {op}, then at {recovery_op} {crash_point:?}: {e}"));
            assert!(harness.check_all_entries());
            assert!(recovery_op < 300, "recovery takes too many operations");
        }
    }
    assert!(cases > 0, "no crash left two segments blank");
}
