//! Scripted runs in which passes run all the time.

use super::*;

/// Three partitions whose segments are all sorted. The seeds take turns in how entries are removed.
fn sorting(seed: u64) -> ScriptedRun {
    ScriptedRun::with(seed, |profile| {
        (profile.partitions, profile.log_bytes_target, profile.payload_min) = (3, 0, 2 << 10);
        match seed % 4 {
            1 => profile.retain(1 << 20),
            2 => profile.machines = true,
            3 => profile.use_small_disks(),
            _ => {}
        }
    })
}

#[test]
fn peers_repair_old_files_that_are_damaged_or_missing() {
    for seed in 0..rounds() {
        let mut stage = sorting(seed);
        for round in 0..6 {
            stage.run.damage();
            stage.run.lose_file(round % 3 + 1).unwrap();
            let other = (round + 1) % 3 + 1;
            let (ahead, moment) = Schedule::crash_point(&mut stage.run.random, 1_000);
            stage.run.world.crash_at(other, stage.run.world.disk_ops(other) + ahead, moment);
            stage.run_for(1_500);
        }
        assert!(stage.run.dealt[InjectedFault::LoseFile.name()] > 0, "seed {seed}");
        stage.end();
    }
}

#[test]
fn a_wal_that_is_sorted_stays_small() {
    for seed in 1..=rounds() {
        let mut stage = sorting(seed);
        stage.run_for(6_000);
        stage.run.stay_small().unwrap();
        assert!(stage.run.checkers.sorting()[0].1 > 0, "seed {seed}");
        stage.end();
    }
}
