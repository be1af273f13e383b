//! Every crash point of a WAL with all kinds of background work, and of the recoveries that follow.
//!
//! A crash point is an operation that changes the disk, together with the part of it that survives: nothing, all of it,
//! or some sectors of a write. If only a few sectors change, every subset is tried. After each crash, the test checks
//! that everything acknowledged is present, nothing appears that was not appended, a second recovery gives the same
//! state, every entry is where the index says, and a scan of the entire WAL from its oldest segment agrees.
//!
//! Each test runs one [`slice`] of its points. `.ci/long` runs the other slices.

use crate::common::scripts::{busy_options, busy_workload, complete_busy_workload};
use crate::common::{CRASH_POINTS, ModelHarness, NODE, SLICES, check_recovery, slice};
use tidelog_sim::{CrashPoint, WriteShape};

/// Writes that change at most this many sectors are torn in every way.
const SECTORS_MAX: u32 = 8;
/// The number of random tears for larger writes and for other operations.
const RANDOM_TEARS: u64 = 6;

#[derive(Clone, Copy, Debug)]
struct CrashCase {
    seed: u64,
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

/// Adds the crash cases of one operation: not done, done, and torn in every way that `shape` allows.
fn add_crash_cases(op: u64, shape: Option<&WriteShape>, out: &mut Vec<CrashCase>) {
    let mut add = |seed, crash_point| out.push(CrashCase { seed, op, crash_point });
    add(1, CrashPoint::Before);
    add(1, CrashPoint::After);
    match shape {
        Some(shape) if shape.sectors <= 64 && shape.changed.count_ones() <= SECTORS_MAX => {
            subsets(shape.changed).for_each(|mask| add(1, CrashPoint::Sectors(mask)));
        }
        _ => (1..=RANDOM_TEARS).for_each(|seed| add(seed, CrashPoint::Inside)),
    }
}

/// All crash cases of the script.
fn crash_cases() -> Vec<CrashCase> {
    let mut harness = ModelHarness::new(1, busy_options());
    harness.world.watch_writes(NODE);
    harness.open().unwrap();
    complete_busy_workload(&mut harness);
    let shapes = harness.world.take_writes(NODE);
    let mut out = Vec::new();
    for op in 0..harness.world.disk_ops(NODE) {
        add_crash_cases(op, shapes.iter().find(|shape| shape.number == op), &mut out);
    }
    out
}

/// Runs the script up to the power loss that `case` describes.
fn run_until_crash(case: CrashCase) -> ModelHarness {
    let mut harness = ModelHarness::new(case.seed, busy_options());
    harness.world.crash_at(NODE, case.op, case.crash_point);
    if harness.open().is_ok() {
        busy_workload(&mut harness);
    }
    if harness.is_alive() {
        // With another seed, completions come in another order, and the script may be
        // shorter by an operation or two.
        assert_ne!(case.seed, 1, "{case:?} must occur in this script");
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

/// The WAL is crashed at each of its operations, and the following recovery at each of its own. The next recovery is
/// crashed too: at every fifth operation after every second crash of the WAL, and otherwise at the same operation.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn slice_of_repeated_recovery_crashes_recovers() {
    let (exhaustive_every, stride) = (2, 5);
    let op_count = crash_cases().last().unwrap().op + 1;
    let (mut crashes, mut second_crashes, mut longest) = (0u64, 0u64, 0);
    for (nth, op) in (0..op_count).enumerate().skip(slice()).step_by(SLICES) {
        let first = CrashCase { seed: 1, op, crash_point: CRASH_POINTS[nth % 3] };
        // Learn the recovery's operations from an undisturbed run.
        let (operations, shapes) = {
            let mut harness = run_until_crash(first);
            harness.world.watch_writes(NODE);
            harness.world.take_writes(NODE);
            harness.open().unwrap_or_else(|e| panic!("{first:?}: {e}"));
            let operations = harness.world.disk_ops(NODE);
            (operations, harness.world.take_writes(NODE))
        };
        longest = longest.max(operations);
        let mut second_cases = Vec::new();
        for at in 0..operations {
            // Try every subset of sectors only for every second crash, because all of them would take hours.
            let shape = shapes.iter().find(|shape| shape.number == at);
            match shape {
                Some(_) if nth % exhaustive_every == 0 => add_crash_cases(at, shape, &mut second_cases),
                _ => second_cases.extend(CRASH_POINTS.map(|crash_point| CrashCase {
                    seed: 1,
                    op: at,
                    crash_point,
                })),
            }
        }
        for (case_index, second) in second_cases.iter().enumerate() {
            let third_op_count =
                if nth % exhaustive_every == 0 && !matches!(second.crash_point, CrashPoint::Sectors(_)) {
                    operations
                } else {
                    1
                };
            for third_op in (case_index as u64 % stride as u64..third_op_count)
                .step_by(if third_op_count == 1 { 1 } else { stride })
            {
                let third = CRASH_POINTS[(case_index + third_op as usize) % 3];
                let at = if third_op_count == 1 { second.op } else { third_op };
                let context = format!("{first:?}, recovery {second:?}, again {at} {third:?}");
                let mut harness = run_until_crash(first);
                crashes += u64::from(crash_recovery(&mut harness, second.op, second.crash_point));
                second_crashes += u64::from(crash_recovery(&mut harness, at, third));
                check_recovery(harness, &context);
            }
        }
    }
    println!(
        "{crashes} recoveries crashed, and {second_crashes} of the recoveries after them; the longest had {longest} operations"
    );
    assert!(crashes > 100 && second_crashes > 100, "{crashes} and {second_crashes} recoveries crashed");
}
