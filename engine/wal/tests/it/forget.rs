//! Partitions come and go. A forgotten one leaves nothing, and the catalog mark survives with the records around it.

use crate::common::{NODE, Naming, ReplayRecorder, Rig, batches, seeds, tiny, whole};
use std::time::Duration;
use tidelog_sim::{CrashPoint, Random};
use tidelog_types::{Index, PartitionId};
use tidelog_wal::{Options, Wal};

fn known(rig: &mut Rig) -> Vec<u64> {
    rig.wal().partitions().map(|id| id.0).collect()
}

#[test]
fn checkpoints_and_segments_stay_flat_while_partitions_come_and_go() {
    let mut rig = Rig::opened(1, tiny());
    let mut sizes = Vec::new();
    for round in 1..=120 {
        let ids = |round: u64| (0..20).map(move |n| 1 << 48 | (round * 20 + n));
        for (new, old) in ids(round).zip(ids(round - 1)) {
            while rig.entry(new, &[1; 100]).and_then(|()| rig.forget(old)).is_err() {
                rig.rest(Duration::from_millis(1));
            }
            rig.mark(new, 1);
        }
        rig.rest(Duration::from_millis(10));
        let stats = rig.wal().stats();
        sizes.push((stats.checkpoint_bytes, stats.segments));
    }
    assert!(sizes.iter().all(|(bytes, segments)| *bytes < 8000 && *segments <= 5), "{sizes:?}");
    // Unused segments and surplus spares go first.
    rig.rest(Duration::from_secs(8));
    assert_eq!(rig.wal().deadline(), None, "no hint waits for a forgotten partition");
    assert!(rig.crash_and_reopen().checkpoint.is_some());
    assert_eq!(known(&mut rig).len(), 20);
}

/// The mark is written as a record of partition 0, and must outlive that partition.
#[test]
fn an_opening_rewrites_the_mark_and_nothing_of_a_forgotten_partition() {
    let mut rig = Rig::opened(1, whole());
    rig.write(0, &[1; 100]);
    rig.hard_state(0, 2, 1).unwrap();
    rig.catalog_mark(7).unwrap();
    rig.forget(0).unwrap();
    rig.drain();
    for _ in 0..3 {
        rig.crash_and_reopen();
        assert_eq!((known(&mut rig), rig.wal().catalog_mark().index), (vec![], Index(7)));
    }
}

#[test]
fn damage_loses_neither_a_mark_nor_a_deletion_nor_the_fact_of_a_creation() {
    for damaged in [false, true] {
        let mut rig = Rig::opened(2, whole());
        rig.write(0, &[1; 100]);
        rig.catalog_mark(7).unwrap();
        rig.forget(0).unwrap();
        rig.wal().append_origin(PartitionId(9), b"origin").unwrap();
        rig.drain();
        rig.close();
        if damaged {
            let (file, offset, _) = batches(&mut rig)[2].clone();
            rig.world.write_raw(NODE, &file, offset, &[0; 8192]);
        }
        for _ in 0..3 {
            rig.io = None;
            let (mut io, mut told) = (rig.world.node(NODE), ReplayRecorder::default());
            let (mut wal, ..) = Wal::open(&mut io, whole(), &mut told).unwrap();
            assert_eq!(wal.partitions().collect::<Vec<_>>(), [PartitionId(9)]);
            assert_eq!(wal.catalog_mark().index, Index(7));
            assert_eq!(told.origins, [(9, (!damaged).then(|| b"origin".to_vec()))].into());
            wal.close(&mut io);
        }
    }
}

#[test]
fn random_lives_with_forgotten_partitions() {
    for seed in seeds(40) {
        let _naming = Naming(seed);
        let mut random = Random::new(seed);
        let mut rig = Rig::new(seed, Options { in_flight_max: 1 + seed as usize % 3, ..tiny() });
        for life in 0..8 {
            rig.world.crash_at(NODE, random.below(150), CrashPoint::Inside);
            if rig.open().is_err() {
                rig.open().unwrap();
            }
            let known = known(&mut rig);
            assert!(known.iter().all(|id| rig.now.contains_key(id)), "{known:?}");
            if !rig.check_all() {
                continue;
            }
            for step in 0..random.below(150) {
                if !rig.works() {
                    break;
                }
                match random.below(15) {
                    0 => _ = rig.forget(random.below(3)),
                    1 => _ = rig.catalog_mark(life * 1000 + step),
                    _ => rig.random_step(&mut random, 3, 3000),
                }
            }
            rig.world.crash(NODE);
        }
    }
}
