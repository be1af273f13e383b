//! Scripted runs in which the WAL constantly rewrites segments, copying their live entries into sorted segments.

use super::*;

/// Starts three partitions whose WAL rewrites every segment. The seed selects, round-robin, how entries are removed.
fn with_constant_rewrites(seed: u64) -> ScriptedRun {
    ScriptedRun::with_profile(seed, |profile| {
        (profile.partitions, profile.wal_budget_bytes, profile.payload_min) = (3, 0, 2 << 10);
        match seed % 4 {
            1 => profile.set_retention_bytes(1 << 20),
            2 => profile.state_machines = true,
            3 => profile.use_small_disks(),
            _ => {}
        }
    })
}

#[test]
fn peers_repair_corrupt_or_missing_old_files() {
    for seed in 0..test_rounds() {
        let mut script = with_constant_rewrites(seed);
        for round in 0..6 {
            basic::inject_corruption(&mut script.run.testbed);
            segment_loss::lose_file(&mut script.run.testbed, round % 3 + 1).unwrap();
            let crashing_node = (round + 1) % 3 + 1;
            let (ops_ahead, moment) = Schedule::draw_crash_point(&mut script.run.testbed.random, 1_000);
            script.run.testbed.world.crash_at(
                crashing_node,
                script.run.testbed.world.disk_ops(crashing_node) + ops_ahead,
                moment,
            );
            script.run_for(1_500);
        }
        assert!(script.run.testbed.fault_counts.get(InjectedFault::LoseFile.name()) > 0, "seed {seed}");
        script.finish();
    }
}

#[test]
fn segment_rewrites_keep_wal_small() {
    for seed in 1..=test_rounds() {
        let mut script = with_constant_rewrites(seed);
        script.run_for(6_000);
        fault_free::check_wal_space(&mut script.run).unwrap();
        // The first counter is the number of segment rewrites.
        assert!(script.run.testbed.checkers.rewrite_counts()[0].1 > 0, "seed {seed}");
        script.finish();
    }
}
