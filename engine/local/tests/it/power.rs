//! Power cuts at every operation that changes the disk: before it, after it, and with any of its sectors written.
//!
//! CI makes every fifth of these cuts. With `TIDELOG_TEST_ROUNDS`, as in `.ci/long`, all are made.

use crate::rig::{NODE, Rig, Step, noise, seeds};
use std::time::Duration;
use tidelog_sim::CrashPoint;

const MOMENTS: [CrashPoint; 3] = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];

/// Returns a filter for the cuts that this run makes.
fn slice() -> impl FnMut(&CrashPoint) -> bool {
    let step = if std::env::var_os("TIDELOG_TEST_ROUNDS").is_some() { 1 } else { 5 };
    let mut places = (0..step).cycle();
    move |_| places.next() == Some(0)
}

/// Cuts the power at each operation of a new log's first opening and of `script`. Then it checks the log, lets it work,
/// and checks it after another cut. Returns how often the opening has found a torn batch with its footer.
fn cut_everywhere(seed: u64, script: impl Fn(&mut Rig)) -> usize {
    let mut whole = Rig::opened(seed);
    whole.world.watch_writes(NODE);
    script(&mut whole);
    whole.kill();
    let (shapes, mut suspects, mut slice) = (whole.world.take_writes(NODE), 0, slice());
    for boundary in 0..whole.world.disk_ops(NODE) {
        // The hardest tear loses one sector: the footer and most records survive.
        let shape = shapes.iter().find(|shape| shape.number == boundary && shape.sectors <= 64);
        let tear = shape.filter(|shape| shape.changed != 0).map(|shape| {
            let changed: Vec<_> = (0..64).filter(|sector| shape.changed >> sector & 1 == 1).collect();
            CrashPoint::Sectors(!(1 << whole.random.pick(&changed).unwrap()))
        });
        for moment in MOMENTS.into_iter().chain(tear).filter(&mut slice) {
            let what = format!("seed {seed}, {moment:?} operation {boundary}");
            let mut rig = Rig::new(seed);
            rig.world.crash_at(NODE, boundary, moment);
            if rig.open().is_ok() {
                script(&mut rig);
            }
            rig.cut_power();
            rig.recover(&what);
            suspects +=
                usize::from(rig.world.files(NODE).iter().any(|(path, _)| path.contains("quarantine")));
            rig.work(2);
            rig.cut_power();
            rig.recover(&format!("{what}, again"));
        }
    }
    suspects
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn a_power_cut_at_any_operation_leaves_a_prefix_of_whole_writes() {
    for seed in seeds(1) {
        assert!(cut_everywhere(seed, |rig| rig.work(30)) > 0);
    }
}

#[test]
fn a_write_of_several_segments_is_there_whole_or_not_at_all() {
    cut_everywhere(1, |rig| {
        let (large, small) = (noise(&mut rig.random, 300_000), noise(&mut rig.random, 100));
        let _ = rig.append(1, &[100, 100, 100]).and_then(|()| rig.append(3, &[100]));
        rig.settle();
        let _ = rig.write([
            (1, Step::Truncate(2)),
            (1, Step::Append(2, vec![small.clone()])),
            (1, Step::Purge(1)),
            (3, Step::Drop),
            (2, Step::Append(9, vec![large.clone(), small])),
            (2, Step::Put("a", large)),
        ]);
        rig.settle();
    });
}

/// Returns a log whose last batch is torn in one sector. It held an append, a purge and the end of a group.
fn torn(sector: u64) -> Rig {
    let mut rig = Rig::opened(1);
    rig.append(1, &[100, 100]).and_then(|()| rig.append(2, &[100])).unwrap();
    rig.settle();
    rig.rest(Duration::from_secs(1));
    let entry = noise(&mut rig.random, 2000);
    rig.write([(1, Step::Append(2, vec![entry])), (1, Step::Purge(2)), (2, Step::Drop)]).unwrap();
    rig.world.crash_at(NODE, rig.world.disk_ops(NODE), CrashPoint::Sectors(!(1 << sector)));
    rig.settle();
    rig.cut_power();
    rig
}

#[test]
fn a_commit_with_a_torn_entry_never_counts() {
    let mut rig = torn(2);
    assert_eq!(rig.recover("the commit is whole, and its entry is not"), 1);
    // The partition of the torn entry is forgotten, and the openings write this small epoch again.
    rig.append(1, &[50]).and_then(|()| rig.write([(1, Step::Drop)])).unwrap();
    rig.settle();
    rig.rest(Duration::from_secs(1));
    for _ in 0..3 {
        assert_eq!(rig.recover("later"), 0);
    }
}

#[test]
fn a_torn_purge_releases_nothing() {
    let lost: usize = (0..8).map(|sector| torn(sector).recover(&format!("sector {sector}"))).sum();
    assert!(lost >= 5, "{lost} tears have hit the write");
}

#[test]
fn a_power_cut_at_any_operation_of_a_recovery_loses_nothing() {
    let recover = |rig: &mut Rig| {
        if rig.open().is_ok() && rig.append(1, &[3000]).is_ok() {
            rig.settle();
        }
    };
    let prepared = || {
        let mut rig = torn(2);
        rig.expect_loss();
        rig
    };
    let (mut whole, mut slice) = (prepared(), slice());
    recover(&mut whole);
    for boundary in 0..whole.world.disk_ops(NODE) {
        let tears = (0..8).map(|sector| CrashPoint::Sectors(!(1 << sector)));
        for moment in MOMENTS.into_iter().chain(tears).filter(&mut slice) {
            let mut rig = prepared();
            rig.world.crash_at(NODE, boundary, moment);
            recover(&mut rig);
            rig.cut_power();
            rig.recover(&format!("{moment:?} operation {boundary}"));
        }
    }
}

#[test]
fn a_log_lives_through_many_kills_and_power_cuts() {
    for seed in seeds(2) {
        let mut rig = Rig::opened(seed);
        for life in 0..25 {
            let ahead = rig.random.below(150);
            rig.world.crash_at(NODE, rig.world.disk_ops(NODE) + ahead, CrashPoint::Inside);
            rig.work(30);
            // A kill leaves writes that are readable and not durable.
            if rig.world.is_up(NODE) && rig.write_any().is_ok() && rig.turn() {
                rig.world.kill(NODE);
            }
            while rig.random.coin() {
                rig.kill();
                rig.world.crash_at(NODE, rig.random.below(25), CrashPoint::Inside);
                let _ = rig.open();
                rig.cut_power();
            }
            rig.recover(&format!("seed {seed}, life {life}"));
        }
    }
}
