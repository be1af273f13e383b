//! The meaning of the calls, and their refusals.

use crate::rig::{NODE, Rig, Step, seeds};
use std::time::Duration;
use tidelog_local::limits::{METADATA_BYTES_MAX, READS_MAX};
use tidelog_local::{Batch, Error};

#[test]
fn every_write_is_readable_on_return() {
    for seed in seeds(3) {
        let mut rig = Rig::new(seed);
        rig.options.cache_bytes = [0, 50_000, usize::MAX][seed as usize % 3];
        rig.open().unwrap();
        for _ in 0..100 {
            rig.write_any().unwrap();
            rig.check();
            rig.turn();
        }
    }
}

#[test]
fn the_writes_of_many_groups_share_one_sync() {
    let mut rig = Rig::opened(1);
    let before = rig.world.disk_ops(NODE);
    (0..50).for_each(|group| rig.append(group, &[100]).unwrap());
    rig.settle();
    assert_eq!(rig.world.disk_ops(NODE), before + 1);
}

#[test]
fn a_refused_batch_changes_nothing() {
    let mut rig = Rig::opened(1);
    rig.append(1, &[1, 1, 1]).and_then(|()| rig.write([(2, Step::Purge(50))])).unwrap();
    let log = rig.log();
    let refusal = |fill: &dyn Fn(&mut Batch) -> &mut Batch| {
        let mut batch = Batch::new();
        fill(batch.put(1, "a", "new").append(3, 0, ["new"]));
        log.write(batch).unwrap_err()
    };
    let not_next = |group, index, expected| Error::NotNext { group, index, expected };
    assert_eq!(refusal(&|batch| batch.append(1, 4, ["gap"])), not_next(1, 4, 3));
    assert_eq!(refusal(&|batch| batch.append(1, 2, ["overlap"])), not_next(1, 2, 3));
    assert_eq!(refusal(&|batch| batch.truncate_from(1, 1).append(1, 3, ["gap"])), not_next(1, 3, 1));
    assert_eq!(refusal(&|batch| batch.truncate_from(2, 0).append(2, 0, ["purged"])), not_next(2, 0, 50));
    assert_eq!(refusal(&|batch| batch.append(3, 0, ["twice"])), not_next(3, 0, 1));
    let entries = [vec![], vec![0; 9000], vec![]];
    assert_eq!(refusal(&|it| it.append(4, u64::MAX - 1, entries.clone())), Error::IndexOverflow { group: 4 });
    assert_eq!(refusal(&|batch| batch.put(1, "b", vec![0; METADATA_BYTES_MAX])), Error::MetadataFull);
    rig.check();
    rig.settle();
    assert_eq!(rig.recover("after the refusals"), 0);
}

#[test]
fn a_read_keeps_to_its_range_and_its_bytes() {
    for cache_bytes in [0, 25_000, usize::MAX] {
        let mut rig = Rig::new(1);
        rig.options.cache_bytes = cache_bytes;
        rig.open().unwrap();
        rig.append(1, &[5, 10, 20, 20_000, 30, 20_000, 40]).unwrap();
        rig.settle();
        rig.write([(1, Step::Purge(1))]).unwrap();
        let log = rig.log();
        let mut lens = |group, range, bytes_max| {
            let entries = rig.run(log.read(group, range, bytes_max));
            entries.map(|entries| entries.iter().map(|entry| entry.len()).collect::<Vec<_>>())
        };
        assert_eq!(lens(1, 1..3, usize::MAX), Ok(vec![10, 20]));
        assert_eq!(lens(1, 1..9, 20_029), Ok(vec![10, 20]));
        assert_eq!(lens(1, 1..9, 21_000), Ok(vec![10, 20, 20_000, 30]));
        assert_eq!(lens(1, 3..9, 0), Ok(vec![20_000]));
        assert_eq!(lens(1, 4..u64::MAX, 40_000), Ok(vec![30, 20_000, 40]));
        assert_eq!(lens(1, 7..9, 100), Ok(vec![]));
        assert_eq!(lens(2, 0..9, 100), Ok(vec![]));
        assert_eq!(lens(1, 0..9, 100), Err(Error::Purged { group: 1, first: 1 }));
    }
}

#[test]
fn later_writes_do_not_change_a_read() {
    let mut rig = Rig::opened(1);
    for _ in 0..60 {
        rig.append(1, &[8000]).and_then(|()| rig.append(2, &[8000])).unwrap();
        rig.settle();
    }
    let log = rig.log();
    let expected = [1, 2].map(|group| rig.run(log.read(group, 0..60, usize::MAX)));
    // So many reads wait for each other that the purge is durable long before their end.
    let reads: Vec<_> = (0..200).map(|nth| log.read(1 + nth % 2, 0..60, usize::MAX)).collect();
    rig.write([(1, Step::Truncate(50)), (1, Step::Purge(40)), (2, Step::Drop)]).unwrap();
    for _ in 0..3 {
        rig.append(1, &[10]).unwrap();
        rig.settle();
    }
    for (nth, read) in reads.into_iter().enumerate() {
        assert!(rig.run(read) == expected[nth % 2], "read {nth}");
    }
}

#[test]
fn reads_of_the_disk_are_bounded() {
    let mut rig = Rig::opened(1);
    rig.append(1, &[10]).unwrap();
    rig.settle();
    rig.recover("with an empty cache");
    let log = rig.log();
    (0..READS_MAX).for_each(|_| drop(log.read(1, 0..1, 0)));
    assert_eq!(log.read(1, 0..1, 0).wait(), Err(Error::TooManyReads));
    rig.rest(Duration::from_millis(10));
    rig.check();
}
