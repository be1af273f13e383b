//! Power loss at every operation that modifies a local log's disk: before the operation, after it, and with any subset
//! of its sectors written.
//!
//! The `Harness` runs the log on a simulated disk, next to a reference model. `harness.append(group, lengths)` appends
//! one random entry of each length, and `harness.write` takes `(group, change)` pairs. `harness.recover` reopens and
//! checks the log, and returns the number of unacknowledged writes that were lost.
//!
//! CI tests every fifth of these crash points. With `TIDELOG_TEST_ROUNDS` set, as in `.ci/long`, all are tested.

use crate::harness::{Change, Harness, NODE, SEED, random_bytes, seeds};
use std::time::Duration;
use tidelog_sim::CrashPoint;

const CRASH_POINTS: [CrashPoint; 3] = [CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];
/// A sector that lies within the entry that `with_torn_batch` appends last.
const SECTOR_INSIDE_ENTRY: u64 = 2;

/// Returns a filter that selects the crash points that this run tests.
fn crash_point_filter() -> impl FnMut(&CrashPoint) -> bool {
    let step = if std::env::var_os("TIDELOG_TEST_ROUNDS").is_some() { 1 } else { 5 };
    let mut counter = (0..step).cycle();
    move |_| counter.next() == Some(0)
}

/// Simulates a power loss at each disk operation of a new log's first open and of `script`. It then checks the log,
/// writes some more, and checks it again after a second power loss. Returns how often recovery found a torn WAL batch
/// whose footer had survived. Such a batch is suspect, because it might instead be durable and corrupt.
fn crash_at_every_operation(seed: u64, script: impl Fn(&mut Harness)) -> usize {
    // A run without crashes counts the disk operations, and records which sectors each write changes.
    let mut reference = Harness::opened(seed);
    reference.world.watch_writes(NODE);
    script(&mut reference);
    reference.kill();
    let write_shapes = reference.world.take_writes(NODE);
    let mut suspect_batches = 0;
    let mut is_selected = crash_point_filter();
    for op_index in 0..reference.world.disk_ops(NODE) {
        // The hardest torn write to detect loses a single sector, because the footer and most records survive.
        // `CrashPoint::Sectors` takes a 64-bit mask of the sectors that reach the disk.
        let shape = write_shapes.iter().find(|shape| shape.number == op_index && shape.sectors <= 64);
        let one_lost_sector = shape.filter(|shape| shape.changed != 0).map(|shape| {
            let changed_sectors: Vec<_> = (0..64).filter(|sector| shape.changed >> sector & 1 == 1).collect();
            CrashPoint::Sectors(!(1 << reference.random.pick(&changed_sectors).unwrap()))
        });
        for crash_point in CRASH_POINTS.into_iter().chain(one_lost_sector).filter(&mut is_selected) {
            let description = format!("seed {seed}, {crash_point:?} operation {op_index}");
            let mut harness = Harness::new(seed);
            harness.world.crash_at(NODE, op_index, crash_point);
            if harness.open().is_ok() {
                script(&mut harness);
            }
            harness.lose_power();
            harness.recover(&description);
            // Recovery saves a copy of each suspect batch in a quarantine file.
            suspect_batches +=
                usize::from(harness.world.files(NODE).iter().any(|(path, _)| path.contains("quarantine")));
            harness.run_workload(2);
            harness.lose_power();
            harness.recover(&format!("{description}, again"));
        }
    }
    suspect_batches
}

#[test]
#[ignore = "a randomized search: `cargo xtask sim` runs it"]
fn power_loss_at_any_operation_leaves_prefix_of_complete_writes() {
    for seed in seeds(1) {
        assert!(
            crash_at_every_operation(seed, |harness| harness.run_workload(30)) > 0,
            "no crash left a suspect batch"
        );
    }
}

#[test]
fn write_spanning_several_segments_is_atomic() {
    crash_at_every_operation(SEED, |harness| {
        // The large value exceeds a segment (256 KiB). Errors are ignored, because the power may fail at any point.
        let large_value = random_bytes(&mut harness.random, 300_000);
        let small_value = random_bytes(&mut harness.random, 100);
        let _ = harness.append(1, &[100, 100, 100]).and_then(|()| harness.append(3, &[100]));
        harness.wait_durable();
        let _ = harness.write([
            (1, Change::Truncate(2)),
            (1, Change::Append(2, vec![small_value.clone()])),
            (1, Change::Purge(1)),
            (3, Change::Drop),
            (2, Change::Append(9, vec![large_value.clone(), small_value])),
            (2, Change::Put("a", large_value)),
        ]);
        harness.wait_durable();
    });
}

/// Returns a crashed log whose last WAL batch is missing the sector with this number. That batch held an append, a
/// purge and the drop of a group.
fn with_torn_batch(sector: u64) -> Harness {
    let mut harness = Harness::opened(SEED);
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
    let mut harness = with_torn_batch(SECTOR_INSIDE_ENTRY);
    assert_eq!(harness.recover("the commit is intact, but its entry is torn"), 1);
    // Dropping the group removes the torn chunk's partition from the WAL. The following recoveries rewrite the short
    // tail of the WAL without that chunk, and must still not apply its commit.
    harness.append(1, &[50]).and_then(|()| harness.write([(1, Change::Drop)])).unwrap();
    harness.wait_durable();
    harness.run_for(Duration::from_secs(1));
    for _ in 0..3 {
        harness.recover_without_loss("later");
    }
}

/// If the purge had released chunks for reclamation although its commit was lost, recovery would miss their entries.
#[test]
fn torn_purge_releases_no_chunks() {
    let lost_writes: usize =
        (0..8).map(|sector| with_torn_batch(sector).recover(&format!("sector {sector}"))).sum();
    assert!(lost_writes >= 5, "only {lost_writes} of the 8 torn sectors caused the write to be lost");
}

#[test]
fn power_loss_during_recovery_loses_nothing() {
    let open_and_append = |harness: &mut Harness| {
        if harness.open().is_ok() && harness.append(1, &[3000]).is_ok() {
            harness.wait_durable();
        }
    };
    let crashed_log = || {
        let mut harness = with_torn_batch(SECTOR_INSIDE_ENTRY);
        harness.discard_unacknowledged();
        harness
    };
    let mut reference = crashed_log();
    let mut is_selected = crash_point_filter();
    open_and_append(&mut reference);
    for op_index in 0..reference.world.disk_ops(NODE) {
        let tears = (0..8).map(|sector| CrashPoint::Sectors(!(1 << sector)));
        for crash_point in CRASH_POINTS.into_iter().chain(tears).filter(&mut is_selected) {
            let mut harness = crashed_log();
            harness.world.crash_at(NODE, op_index, crash_point);
            open_and_append(&mut harness);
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
            // Sometimes the power fails again during recovery, possibly several times.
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
