//! Every crash point of a WAL with all kinds of background work (checkpoints, and the indexing, rewriting and recycling
//! of old segments), and of the recoveries that follow.
//!
//! A crash point is an operation that changes the disk, together with the part of it that survives: nothing, all of it,
//! or some sectors of a write. If only a few sectors change, every subset is tried. After each crash, the test checks
//! that everything acknowledged is present, nothing appears that was not appended, a second recovery gives the same
//! state, every entry is where the index says, and a scan of the entire WAL from its oldest segment agrees.
//!
//! Trying all crash points takes many minutes, so each test runs only one [`slice`] of them. `.ci/long` runs the other
//! slices.

use crate::common::scripts::{busy_options, busy_workload, complete_busy_workload};
use crate::common::{CRASH_POINTS, ModelHarness, NODE, SLICES, check_recovery, slice, tiny_options};
use tidelog_sim::{CrashPoint, World, WriteShape};
use tidelog_wal::Classification;

/// Writes that change at most this many sectors are torn in every way.
const SECTORS_MAX: u32 = 8;
/// The number of random tears for larger writes and for other operations.
const RANDOM_TEARS: u64 = 6;

/// One power loss to simulate.
#[derive(Clone, Copy, Debug)]
struct CrashCase {
    /// The seed of the simulation, which also decides how a `CrashPoint::Inside` tears the operation.
    seed: u64,
    /// The number of the disk operation at which power fails, counted from the start of the process.
    op: u64,
    crash_point: CrashPoint,
}

/// All subsets of the bits in `mask`.
fn subsets(mask: u64) -> impl Iterator<Item = u64> {
    let mut next = Some(0u64);
    std::iter::from_fn(move || {
        let current = next?;
        next = (current != mask).then(|| (current.wrapping_sub(mask)) & mask);
        Some(current)
    })
}

/// Adds the crash cases of one operation: not done, done, and torn. `shape` says which sectors the operation changes,
/// if it is a write.
fn add_crash_cases(op: u64, shape: Option<&WriteShape>, out: &mut Vec<CrashCase>) {
    let mut add = |seed, crash_point| out.push(CrashCase { seed, op, crash_point });
    add(1, CrashPoint::Before);
    add(1, CrashPoint::After);
    match shape {
        // The mask of changed sectors has 64 bits.
        Some(shape) if shape.sectors <= 64 && shape.changed.count_ones() <= SECTORS_MAX => {
            subsets(shape.changed).for_each(|mask| add(1, CrashPoint::Sectors(mask)));
        }
        _ => (1..=RANDOM_TEARS).for_each(|seed| add(seed, CrashPoint::Inside)),
    }
}

/// All crash cases of `busy_workload`.
fn crash_cases() -> Vec<CrashCase> {
    let mut harness = ModelHarness::new(1, busy_options());
    harness.world.watch_writes(NODE);
    harness.open().unwrap();
    complete_busy_workload(&mut harness);
    let shapes = harness.world.take_writes(NODE);
    let mut cases = Vec::new();
    for op in 0..harness.world.disk_ops(NODE) {
        add_crash_cases(op, shapes.iter().find(|shape| shape.number == op), &mut cases);
    }
    cases
}

/// Runs `busy_workload` up to the power loss that `case` describes.
fn run_until_crash(case: CrashCase) -> ModelHarness {
    let mut harness = ModelHarness::new(case.seed, busy_options());
    harness.world.crash_at(NODE, case.op, case.crash_point);
    if harness.open().is_ok() {
        busy_workload(&mut harness);
    }
    if harness.is_alive() {
        // With a seed other than that of the reference run, I/O completes in another order, and the workload may have
        // ended an operation or two earlier.
        assert_ne!(case.seed, 1, "{case:?} was taken from the reference run, so it must occur");
        harness.world.crash(NODE);
    }
    harness
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_background_work_crash_points_recovers() {
    let cases = crash_cases();
    let op_count = cases.last().unwrap().op + 1;
    let mut tested = 0;
    for case in cases.iter().skip(slice()).step_by(SLICES) {
        check_recovery(run_until_crash(*case), &format!("{case:?}"));
        tested += 1;
    }
    println!("{tested} of {} crash points at {op_count} operations", cases.len());
    assert!(tested > 500, "{tested} crash points");
}

/// Crashes a recovery at disk operation `op`. Returns whether the recovery got that far.
fn crash_recovery(harness: &mut ModelHarness, op: u64, crash_point: CrashPoint) -> bool {
    harness.io = None;
    harness.wal = None;
    harness.io = Some(harness.world.boot(NODE));
    harness.world.crash_at(NODE, op, crash_point);
    let opened = harness.open();
    let crashed = !harness.is_alive();
    if let (Err(error), false) = (&opened, crashed) {
        panic!("crashing recovery at {op} {crash_point:?}: {error}");
    }
    if !crashed {
        harness.world.crash(NODE);
    }
    crashed
}

/// Each case has three crashes. The first hits the workload, at each of its operations. The second hits the following
/// recovery, at each of its operations. The third hits the next recovery: at every fifth operation if the first crash
/// is an *exhaustive* case (every second one), and otherwise at the same operation as the second crash.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_repeated_recovery_crashes_recovers() {
    let exhaustive_every = 2;
    let third_crash_stride = 5;
    let op_count = crash_cases().last().unwrap().op + 1;
    let mut first_recoveries_crashed = 0u64;
    let mut second_recoveries_crashed = 0u64;
    let mut recovery_ops_max = 0;
    for (case_number, op) in (0..op_count).enumerate().skip(slice()).step_by(SLICES) {
        let first_crash = CrashCase { seed: 1, op, crash_point: CRASH_POINTS[case_number % 3] };
        // Learn the recovery's operations from an undisturbed run.
        let (recovery_ops, shapes) = {
            let mut harness = run_until_crash(first_crash);
            harness.world.watch_writes(NODE);
            harness.world.take_writes(NODE);
            harness.open().unwrap_or_else(|e| panic!("{first_crash:?}: {e}"));
            let recovery_ops = harness.world.disk_ops(NODE);
            (recovery_ops, harness.world.take_writes(NODE))
        };
        recovery_ops_max = recovery_ops_max.max(recovery_ops);
        let mut second_cases = Vec::new();
        for recovery_op in 0..recovery_ops {
            // Try every subset of sectors only in the exhaustive cases, because doing so in all cases would take hours.
            let shape = shapes.iter().find(|shape| shape.number == recovery_op);
            match shape {
                Some(_) if case_number % exhaustive_every == 0 => {
                    add_crash_cases(recovery_op, shape, &mut second_cases)
                }
                _ => second_cases.extend(CRASH_POINTS.map(|crash_point| CrashCase {
                    seed: 1,
                    op: recovery_op,
                    crash_point,
                })),
            }
        }
        for (case_index, second_crash) in second_cases.iter().enumerate() {
            // A count of 1 stands for at most one third crash, at the same operation as the second.
            let third_op_count = if case_number % exhaustive_every == 0
                && !matches!(second_crash.crash_point, CrashPoint::Sectors(_))
            {
                recovery_ops
            } else {
                1
            };
            for third_op in (case_index as u64 % third_crash_stride as u64..third_op_count)
                .step_by(if third_op_count == 1 { 1 } else { third_crash_stride })
            {
                let third_crash_point = CRASH_POINTS[(case_index + third_op as usize) % 3];
                let crash_op = if third_op_count == 1 { second_crash.op } else { third_op };
                let context = format!(
                    "{first_crash:?}, recovery {second_crash:?}, next recovery {crash_op} {third_crash_point:?}"
                );
                let mut harness = run_until_crash(first_crash);
                first_recoveries_crashed +=
                    u64::from(crash_recovery(&mut harness, second_crash.op, second_crash.crash_point));
                second_recoveries_crashed +=
                    u64::from(crash_recovery(&mut harness, crash_op, third_crash_point));
                check_recovery(harness, &context);
            }
        }
    }
    println!(
        "{first_recoveries_crashed} recoveries crashed, and {second_recoveries_crashed} of the recoveries after them; the longest had {recovery_ops_max} operations"
    );
    assert!(
        first_recoveries_crashed > 100 && second_recoveries_crashed > 100,
        "{first_recoveries_crashed} and {second_recoveries_crashed} recoveries crashed"
    );
}

/// Only a suspect batch, whose entries may have been acknowledged, can make a partition wait for an operator.
#[test]
fn power_loss_can_leave_suspect_batch_but_kill_cannot() {
    let leaves_suspect_batch = |end_process: fn(&World, u64)| {
        (1..=100).any(|seed| {
            let mut harness = ModelHarness::opened(seed, tiny_options());
            harness.write(0, b"durable");
            harness.append_entry(0, &vec![7; 500 * (seed as usize % 20 + 1)]).unwrap();
            harness.flush();
            end_process(&harness.world, NODE);
            let findings = harness.open().unwrap().findings;
            findings.iter().any(|finding| finding.classification == Classification::Suspect)
        })
    };
    assert!(leaves_suspect_batch(World::crash));
    assert!(!leaves_suspect_batch(World::kill));
}
