//! Nodes with several shards, whose disks fail under one of them.

use super::{Run, SECOND};
use tidelog_sim::DiskFault;

/// Returns the epochs of node 1's WALs.
fn epochs(run: &Run) -> Vec<u64> {
    (0..2).map(|shard| run.cluster.nodes[&1].run_id_of(shard).1).collect()
}

/// A failed write fails one shard. The other shard's WAL stays open, and the process keeps running.
#[test]
fn a_shard_whose_write_fails_recovers_alone() {
    let mut failed = [0; 2];
    for seed in 1..=12 {
        let mut run = Run::calmed(seed, |profile| profile.use_shards(2));
        let (before, boots) = (epochs(&run), run.cluster.nodes[&1].boots);
        run.world.fail_next(1, DiskFault::WriteError);
        let limit = run.world.now() + 10 * SECOND;
        assert!(run.until(limit, |run| epochs(run) != before).unwrap(), "seed {seed}: no write failed");
        let after = epochs(&run);
        let changed: Vec<usize> = (0..2).filter(|shard| before[*shard] != after[*shard]).collect();
        assert_eq!((changed.len(), run.cluster.nodes[&1].boots), (1, boots), "seed {seed}");
        failed[changed[0]] += 1;
        let committed = run.checkers.commits();
        let limit = run.world.now() + 10 * SECOND;
        let led = |run: &mut Run| run.checkers.led(run.cluster.nodes.values()).is_ok();
        assert!(run.until(limit, led).unwrap(), "seed {seed}: all partitions are led again");
        assert!(run.until(limit, |run| run.checkers.commits() > committed).unwrap());
        assert_eq!(epochs(&run), after, "seed {seed}: nothing else was opened again");
    }
    assert!(failed.iter().all(|count| *count > 0), "each shard was the one: {failed:?}");
}
