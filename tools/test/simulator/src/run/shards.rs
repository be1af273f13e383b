//! Tests of nodes with several shards, in which a disk write fails on only one shard.

use super::Run;
use crate::testbed::Testbed;
use crate::time::SECOND;
use tidelog_sim::DiskFault;

/// Returns the WAL epoch of each of node 1's two shards.
fn epochs(testbed: &Testbed) -> Vec<u64> {
    (0..2).map(|shard| testbed.cluster.nodes[&1].run_id_of(shard).1).collect()
}

/// A failed write fails one shard. The other shard's WAL stays open, and the process keeps running.
#[test]
fn write_error_recovers_only_the_failed_shard() {
    let mut failures_by_shard = [0; 2];
    for seed in 1..=12 {
        let mut run = Run::warmed_up(seed, |profile| profile.use_shards(2));
        let epochs_before = epochs(&run.testbed);
        let boots = run.testbed.cluster.nodes[&1].boots;
        run.testbed.world.fail_next(1, DiskFault::WriteError);
        let deadline = run.testbed.now() + 10 * SECOND;
        assert!(
            run.run_until(deadline, |testbed| epochs(testbed) != epochs_before).unwrap(),
            "seed {seed}: no write failed"
        );
        let epochs_after = epochs(&run.testbed);
        let reopened_shards: Vec<usize> =
            (0..2).filter(|shard| epochs_before[*shard] != epochs_after[*shard]).collect();
        assert_eq!((reopened_shards.len(), run.testbed.cluster.nodes[&1].boots), (1, boots), "seed {seed}");
        failures_by_shard[reopened_shards[0]] += 1;
        let commits_before = run.testbed.checkers.commits();
        let deadline = run.testbed.now() + 10 * SECOND;
        let has_leaders = |testbed: &Testbed| testbed.check_leaders().is_ok();
        assert!(
            run.run_until(deadline, has_leaders).unwrap(),
            "seed {seed}: all partitions have a leader again"
        );
        assert!(run.run_until(deadline, |testbed| testbed.checkers.commits() > commits_before).unwrap());
        assert_eq!(epochs(&run.testbed), epochs_after, "seed {seed}: no other WAL was reopened");
    }
    assert!(
        failures_by_shard.iter().all(|count| *count > 0),
        "each shard failed at least once: {failures_by_shard:?}"
    );
}
