//! Creating and deleting partitions. A deleted (*forgotten*) partition leaves nothing behind. The *catalog mark*, which
//! records how far the shard has followed the cluster's list of logs, is as durable as the records around it.

use crate::common::{
    ModelHarness, NODE, ReplayRecorder, SeedGuard, batches, no_checkpoint_options, seeds, tiny_options,
};
use std::time::Duration;
use tidelog_sim::{CrashPoint, Random};
use tidelog_types::{Index, PartitionId};
use tidelog_wal::{Options, Wal};

fn partition_ids(harness: &mut ModelHarness) -> Vec<u64> {
    harness.wal().partitions().map(|id| id.0).collect()
}

#[test]
fn checkpoints_and_segments_stay_bounded_under_partition_churn() {
    let mut harness = ModelHarness::opened(1, tiny_options());
    let mut sizes = Vec::new();
    // Each round creates 20 partitions, and deletes those of the previous round.
    for round in 1..=120 {
        let ids_of_round = |round: u64| (0..20).map(move |n| 1 << 48 | (round * 20 + n));
        for (new_id, old_id) in ids_of_round(round).zip(ids_of_round(round - 1)) {
            while harness.append_entry(new_id, &[1; 100]).and_then(|()| harness.forget(old_id)).is_err() {
                harness.idle_for(Duration::from_millis(1));
            }
            harness.set_high_water(new_id, 1);
        }
        harness.idle_for(Duration::from_millis(10));
        let stats = harness.wal().stats();
        sizes.push((stats.checkpoint_bytes, stats.segments));
    }
    assert!(sizes.iter().all(|(bytes, segments)| *bytes < 8000 && *segments <= 5), "{sizes:?}");
    // Wait until the unused segments and the surplus spares have been removed.
    harness.idle_for(Duration::from_secs(8));
    assert_eq!(harness.wal().deadline(), None, "no high-water mark is pending for a forgotten partition");
    assert!(harness.crash_and_reopen().checkpoint.is_some());
    assert_eq!(partition_ids(&mut harness).len(), 20);
}

/// The catalog mark is written as a record of partition 0, and must outlive that partition. Each recovery rewrites the
/// records of the previous, short run into a new segment.
#[test]
fn recovery_rewrites_catalog_mark_but_not_forgotten_partition() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    harness.write(0, &[1; 100]);
    harness.append_hard_state(0, 2, 1).unwrap();
    harness.append_catalog_mark(7).unwrap();
    harness.forget(0).unwrap();
    harness.wait_until_durable();
    for _ in 0..3 {
        harness.crash_and_reopen();
        assert_eq!((partition_ids(&mut harness), harness.wal().catalog_mark().index), (vec![], Index(7)));
    }
}

#[test]
fn catalog_mark_deletion_and_creation_survive_corruption() {
    for is_corrupt in [false, true] {
        let mut harness = ModelHarness::opened(2, no_checkpoint_options());
        harness.write(0, &[1; 100]);
        harness.append_catalog_mark(7).unwrap();
        harness.forget(0).unwrap();
        harness.wal().append_creation_metadata(PartitionId(9), b"origin").unwrap();
        harness.wait_until_durable();
        harness.close();
        if is_corrupt {
            // Zero the batch with these three records. The next batch's footer repeats them, but without payloads.
            let (file, offset, _) = batches(&mut harness)[2].clone();
            harness.world.write_raw(NODE, &file, offset, &[0; 8192]);
        }
        for _ in 0..3 {
            harness.io = None;
            let mut io = harness.world.boot(NODE);
            let mut replayed = ReplayRecorder::default();
            let (mut wal, ..) = Wal::open(&mut io, no_checkpoint_options(), &mut replayed).unwrap();
            assert_eq!(wal.partitions().collect::<Vec<_>>(), [PartitionId(9)]);
            assert_eq!(wal.catalog_mark().index, Index(7));
            assert_eq!(replayed.creation_payloads, [(9, (!is_corrupt).then(|| b"origin".to_vec()))].into());
            wal.close(&mut io);
        }
    }
}

#[test]
fn random_runs_with_forgotten_partitions_recover() {
    for seed in seeds(40) {
        let _seed_guard = SeedGuard(seed);
        let mut random = Random::new(seed);
        let mut harness =
            ModelHarness::new(seed, Options { in_flight_max: 1 + seed as usize % 3, ..tiny_options() });
        for run in 0..8 {
            harness.world.crash_at(NODE, random.below(150), CrashPoint::Inside);
            if harness.open().is_err() {
                harness.open().unwrap();
            }
            let recovered_ids = partition_ids(&mut harness);
            assert!(recovered_ids.iter().all(|id| harness.model.contains_key(id)), "{recovered_ids:?}");
            if !harness.check_all_entries() {
                continue;
            }
            for step in 0..random.below(150) {
                if !harness.is_running() {
                    break;
                }
                match random.below(15) {
                    0 => _ = harness.forget(random.below(3)),
                    1 => _ = harness.append_catalog_mark(run * 1000 + step),
                    _ => harness.random_step(&mut random, 3, 3000),
                }
            }
            harness.world.crash(NODE);
        }
    }
}
