//! Every crash point of a WAL with all kinds of background work, and of the following openings.
//!
//! A point is an operation that changes the disk, and the part of it that survives: nothing, all of it, or some sectors
//! of a write. If few sectors change, every subset is tried. After each point the test checks that everything
//! acknowledged is there, nothing appears that was not appended, a second recovery gives the same state, every entry is
//! where the index says, and a scan of the whole WAL from its oldest segment agrees.
//!
//! Each test runs one [`slice`] of its points. `.ci/long` runs the other slices.

use crate::common::scripts::{busy, busy_options, busy_to_the_end};
use crate::common::{MOMENTS, NODE, Rig, SLICES, judge, slice};
use tidelog_sim::{CrashPoint, WriteShape};

/// Writes that change at most this many sectors are torn in every way.
const SECTORS_MAX: u32 = 8;
/// The number of random tears for larger writes and for other operations.
const DRAWN: u64 = 6;

#[derive(Clone, Copy, Debug)]
struct Point {
    seed: u64,
    boundary: u64,
    moment: CrashPoint,
}

/// All subsets of `of`.
fn subsets(of: u64) -> impl Iterator<Item = u64> {
    let mut next = Some(0u64);
    std::iter::from_fn(move || {
        let now = next?;
        next = (now != of).then(|| (now.wrapping_sub(of)) & of);
        Some(now)
    })
}

/// The points of an operation: not done, done, and torn in every way that `shape` allows.
fn points_at(boundary: u64, shape: Option<&WriteShape>, out: &mut Vec<Point>) {
    let mut point = |seed, moment| out.push(Point { seed, boundary, moment });
    point(1, CrashPoint::Before);
    point(1, CrashPoint::After);
    match shape {
        Some(shape) if shape.sectors <= 64 && shape.changed.count_ones() <= SECTORS_MAX => {
            subsets(shape.changed).for_each(|mask| point(1, CrashPoint::Sectors(mask)));
        }
        _ => (1..=DRAWN).for_each(|seed| point(seed, CrashPoint::Inside)),
    }
}

/// All points of the script.
fn points() -> Vec<Point> {
    let mut rig = Rig::new(1, busy_options());
    rig.world.watch_writes(NODE);
    rig.open().unwrap();
    busy_to_the_end(&mut rig);
    let shapes = rig.world.take_writes(NODE);
    let mut out = Vec::new();
    for boundary in 0..rig.world.disk_ops(NODE) {
        points_at(boundary, shapes.iter().find(|shape| shape.number == boundary), &mut out);
    }
    out
}

/// The script up to the power loss at `point`.
fn struck(point: Point) -> Rig {
    let mut rig = Rig::new(point.seed, busy_options());
    rig.world.crash_at(NODE, point.boundary, point.moment);
    if rig.open().is_ok() {
        busy(&mut rig);
    }
    if rig.alive() {
        // With another seed, completions come in another order, and the script may be
        // shorter by an operation or two.
        assert_ne!(point.seed, 1, "{point:?} is a point of this script");
        rig.world.crash(NODE);
    }
    rig
}

#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_slice_of_the_crash_points_of_a_long_log() {
    let points = points();
    let boundaries = points.last().unwrap().boundary + 1;
    let mut struck_points = 0;
    for point in points.iter().skip(slice()).step_by(SLICES) {
        judge(struck(*point), &format!("{point:?}"));
        struck_points += 1;
    }
    println!("{struck_points} of {} crash points at {boundaries} operations", points.len());
    assert!(struck_points > 500, "{struck_points} crash points");
}

/// Crashes an opening at `boundary`. Returns whether it got that far.
fn crash_opening(rig: &mut Rig, boundary: u64, moment: CrashPoint) -> bool {
    rig.io = None;
    rig.wal = None;
    rig.io = Some(rig.world.node(NODE));
    rig.world.crash_at(NODE, boundary, moment);
    let opened = rig.open();
    let crashed = !rig.alive();
    if let (Err(error), false) = (&opened, crashed) {
        panic!("crashing an opening at {boundary} {moment:?}: {error}");
    }
    if !crashed {
        rig.world.crash(NODE);
    }
    crashed
}

/// The WAL is crashed at each of its operations, and the following opening at each of its own. The next opening is
/// crashed too: at every fifth operation after every second crash of the WAL, and otherwise at the same operation.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_slice_of_the_openings_of_a_long_log() {
    let (pairs, thin) = (2, 5);
    let boundaries = points().last().unwrap().boundary + 1;
    let (mut crashes, mut twice, mut longest) = (0u64, 0u64, 0);
    for (nth, boundary) in (0..boundaries).enumerate().skip(slice()).step_by(SLICES) {
        let first = Point { seed: 1, boundary, moment: MOMENTS[nth % 3] };
        // Learn the opening's operations from an undisturbed run.
        let (operations, shapes) = {
            let mut rig = struck(first);
            rig.world.watch_writes(NODE);
            rig.world.take_writes(NODE);
            rig.open().unwrap_or_else(|e| panic!("{first:?}: {e}"));
            let operations = rig.world.disk_ops(NODE);
            (operations, rig.world.take_writes(NODE))
        };
        longest = longest.max(operations);
        let mut ways = Vec::new();
        for at in 0..operations {
            // Try every subset of sectors only for every second crash, because all of them would take hours.
            let shape = shapes.iter().find(|shape| shape.number == at);
            match shape {
                Some(_) if nth % pairs == 0 => points_at(at, shape, &mut ways),
                _ => ways.extend(MOMENTS.map(|moment| Point { seed: 1, boundary: at, moment })),
            }
        }
        for (way, second) in ways.iter().enumerate() {
            let all = if nth % pairs == 0 && !matches!(second.moment, CrashPoint::Sectors(_)) {
                operations
            } else {
                1
            };
            for other in (way as u64 % thin as u64..all).step_by(if all == 1 { 1 } else { thin }) {
                let third = MOMENTS[(way + other as usize) % 3];
                let at = if all == 1 { second.boundary } else { other };
                let what = format!("{first:?}, opening {second:?}, again {at} {third:?}");
                let mut rig = struck(first);
                crashes += u64::from(crash_opening(&mut rig, second.boundary, second.moment));
                twice += u64::from(crash_opening(&mut rig, at, third));
                judge(rig, &what);
            }
        }
    }
    println!(
        "{crashes} openings crashed, {twice} of those behind them; the longest had {longest} operations"
    );
    assert!(crashes > 100 && twice > 100, "{crashes} and {twice} openings crashed");
}
