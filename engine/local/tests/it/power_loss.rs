//! Power loss at every operation that modifies the disk: before it, after it, and with any subset of its sectors
//! written.
//!
//! CI tests every fifth of these crash points. With `TIDELOG_TEST_ROUNDS` set, as in `.ci/long`, all are tested.

use crate::harness::{Change, Harness, NODE, random_bytes, seeds};
use std::time::Duration;
use tidelog_sim::CrashPoint;

const CRASH_POINTS: [CrashPoint; 3] = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];

/// Returns a filter that selects the crash points that this run tests.
fn crash_point_filter() -> impl FnMut(&CrashPoint) -> bool {
    let step = if std::env::var_os("TIDELOG_TEST_ROUNDS").is_some() { 1 } else { 5 };
    let mut counter = (0..step).cycle();
    move |_| counter.next() == Some(0)
}

/// Simulates a power loss at each disk operation of a new log's first open and of `script`. It then checks the log,
/// writes some more, and checks it again after a second power loss. Returns how often recovery found a torn batch whose
/// footer had survived.
fn crash_at_every_operation(seed: u64, script: impl Fn(&mut Harness)) -> usize {
    let mut reference = Harness::opened(seed);
    reference.world.watch_writes(NODE);
    script(&mut reference);
    reference.kill();
    let (shapes, mut suspects, mut is_selected) =
        (reference.world.take_writes(NODE), 0, crash_point_filter());
    for op_index in 0..reference.world.disk_ops(NODE) {
        // The hardest torn write to detect loses a single sector, because the footer and most records survive.
        let shape = shapes.iter().find(|shape| shape.number == op_index && shape.sectors <= 64);
        let tear = shape.filter(|shape| shape.changed != 0).map(|shape| {
            let changed: Vec<_> = (0..64).filter(|sector| shape.changed >> sector & 1 == 1).collect();
            CrashPoint::Sectors(!(1 << reference.random.pick(&changed).unwrap()))
        });
        for crash_point in CRASH_POINTS.into_iter().chain(tear).filter(&mut is_selected) {
            let description = format!("seed {seed}, {crash_point:?} operation {op_index}");
            let mut harness = Harness::new(seed);
            harness.world.crash_at(NODE, op_index, crash_point);
            if harness.open().is_ok() {
                script(&mut harness);
            }
            harness.lose_power();
            harness.recover(&description);
            suspects +=
                usize::from(harness.world.files(NODE).iter().any(|(path, _)| path.contains("quarantine")));
            harness.run_workload(2);
            harness.lose_power();
            harness.recover(&format!("{description}, again"));
        }
    }
    suspects
}

#[test]
#[ignore = "a randomized search: `cargo xtask sim` runs it"]
fn power_loss_at_any_operation_leaves_prefix_of_complete_writes() {
    for seed in seeds(1) {
        assert!(crash_at_every_operation(seed, |harness| harness.run_workload(30)) > 0);
    }
}

#[test]
fn write_spanning_several_segments_is_atomic() {
    crash_at_every_operation(1, |harness| {
        let (large, small) =
            (random_bytes(&mut harness.random, 300_000), random_bytes(&mut harness.random, 100));
        let _ = harness.append(1, &[100, 100, 100]).and_then(|()| harness.append(3, &[100]));
        harness.wait_durable();
        let _ = harness.write([
            (1, Change::Truncate(2)),
            (1, Change::Append(2, vec![small.clone()])),
            (1, Change::Purge(1)),
            (3, Change::Drop),
            (2, Change::Append(9, vec![large.clone(), small])),
            (2, Change::Put("a", large)),
        ]);
        harness.wait_durable();
    });
}

/// Returns a log whose last batch is torn in one sector. That batch held an append, a purge and the drop of a group.
fn with_torn_batch(sector: u64) -> Harness {
    let mut harness = Harness::opened(1);
    harness.append(1, &[100, 100]).and_then(|()| harness.append(2, &[100])).unwrap();
    harness.wait_durable();
    harness.run_for(Duration::from_secs(1));
    let entry = random_bytes(&mut harness.random, 2000);
    harness.write([(1, Change::Append(2, vec![entry])), (1, Change::Purge(2)), (2, Change::Drop)]).unwrap();
    harness.world.crash_at(NODE, harness.world.disk_ops(NODE), CrashPoint::Sectors(!(1 << sector)));
    harness.wait_durable();
    harness.lose_power();
    harness
}

#[test]
fn commit_with_torn_entry_is_never_applied() {
    let mut harness = with_torn_batch(2);
    assert_eq!(harness.recover("the commit is intact, but its entry is torn"), 1);
    // The WAL forgets the partition of the torn entry, and the following recoveries rewrite this small WAL epoch.
    harness.append(1, &[50]).and_then(|()| harness.write([(1, Change::Drop)])).unwrap();
    harness.wait_durable();
    harness.run_for(Duration::from_secs(1));
    for _ in 0..3 {
        assert_eq!(harness.recover("later"), 0);
    }
}

#[test]
fn torn_purge_releases_no_chunks() {
    let lost: usize = (0..8).map(|sector| with_torn_batch(sector).recover(&format!("sector {sector}"))).sum();
    assert!(lost >= 5, "{lost} torn sectors affected the write");
}

#[test]
fn power_loss_during_recovery_loses_nothing() {
    let recover = |harness: &mut Harness| {
        if harness.open().is_ok() && harness.append(1, &[3000]).is_ok() {
            harness.wait_durable();
        }
    };
    let prepare = || {
        let mut harness = with_torn_batch(2);
        harness.discard_unacknowledged();
        harness
    };
    let (mut reference, mut is_selected) = (prepare(), crash_point_filter());
    recover(&mut reference);
    for op_index in 0..reference.world.disk_ops(NODE) {
        let tears = (0..8).map(|sector| CrashPoint::Sectors(!(1 << sector)));
        for crash_point in CRASH_POINTS.into_iter().chain(tears).filter(&mut is_selected) {
            let mut harness = prepare();
            harness.world.crash_at(NODE, op_index, crash_point);
            recover(&mut harness);
            harness.lose_power();
            harness.recover(&format!("{crash_point:?} operation {op_index}"));
        }
    }
}

#[test]
fn log_survives_repeated_kills_and_power_losses() {
    for seed in seeds(2) {
        let mut harness = Harness::opened(seed);
        for restart in 0..25 {
            let ops_until_crash = harness.random.below(150);
            harness.world.crash_at(NODE, harness.world.disk_ops(NODE) + ops_until_crash, CrashPoint::Inside);
            harness.run_workload(30);
            // Killing the process leaves writes that are readable but not durable.
            if harness.world.is_up(NODE) && harness.write_random().is_ok() && harness.tick() {
                harness.world.kill(NODE);
            }
            while harness.random.coin() {
                harness.kill();
                harness.world.crash_at(NODE, harness.random.below(25), CrashPoint::Inside);
                let _ = harness.open();
                harness.lose_power();
            }
            harness.recover(&format!("seed {seed}, restart {restart}"));
        }
    }
}
