//! The semantics of a local log's calls, and the cases in which they are rejected.
//!
//! The `Harness` runs the log on a simulated disk, next to a reference model. The first argument of most calls is a
//! group id. `harness.append(group, lengths)` appends one random entry of each length, and `harness.write` takes
//! `(group, change)` pairs.

use crate::harness::{Change, Harness, NODE, SEED, seeds};
use std::time::Duration;
use tidelog_local::limits::{METADATA_BYTES_MAX, READS_MAX};
use tidelog_local::{Batch, Error};

#[test]
fn write_is_readable_when_call_returns() {
    for seed in seeds(3) {
        let mut harness = Harness::new(seed);
        // Test with no cache, a cache that holds some entries, and one that holds all.
        harness.options.cache_bytes = [0, 50_000, usize::MAX][seed as usize % 3];
        harness.open().unwrap();
        for _ in 0..100 {
            harness.write_random().unwrap();
            harness.assert_matches_model();
            harness.tick();
        }
    }
}

#[test]
fn writes_to_many_groups_share_one_fsync() {
    let mut harness = Harness::opened(SEED);
    let ops_before = harness.world.disk_ops(NODE);
    (0..50).for_each(|group| harness.append(group, &[100]).unwrap());
    harness.wait_durable();
    assert_eq!(harness.world.disk_ops(NODE), ops_before + 1);
}

#[test]
fn rejected_batch_changes_nothing() {
    let mut harness = Harness::opened(SEED);
    // Group 1 has the entries 0..3. Group 2 has none, and continues at index 50.
    harness.append(1, &[1, 1, 1]).and_then(|()| harness.write([(2, Change::Purge(50))])).unwrap();
    let log = harness.log();
    // Each batch begins with two valid changes, which must not take effect when `add_invalid_change` adds a third.
    let rejection_of = |add_invalid_change: &dyn Fn(&mut Batch) -> &mut Batch| {
        let mut batch = Batch::new();
        add_invalid_change(batch.put(1, "a", "new").append(3, 0, ["new"]));
        log.write(batch).unwrap_err()
    };
    let non_contiguous = |group, index, expected| Error::NonContiguous { group, index, expected };
    assert_eq!(rejection_of(&|batch| batch.append(1, 4, ["gap"])), non_contiguous(1, 4, 3));
    assert_eq!(rejection_of(&|batch| batch.append(1, 2, ["overlap"])), non_contiguous(1, 2, 3));
    assert_eq!(
        rejection_of(&|batch| batch.truncate_from(1, 1).append(1, 3, ["gap"])),
        non_contiguous(1, 3, 1)
    );
    assert_eq!(
        rejection_of(&|batch| batch.truncate_from(2, 0).append(2, 0, ["purged"])),
        non_contiguous(2, 0, 50)
    );
    assert_eq!(rejection_of(&|batch| batch.append(3, 0, ["twice"])), non_contiguous(3, 0, 1));
    // The large entry needs more WAL records than its neighbours, so the log splits this append before it validates it.
    let entries = [vec![], vec![0; 9000], vec![]];
    assert_eq!(
        rejection_of(&|batch| batch.append(4, u64::MAX - 1, entries.clone())),
        Error::IndexOverflow { group: 4 }
    );
    assert_eq!(rejection_of(&|batch| batch.put(1, "b", vec![0; METADATA_BYTES_MAX])), Error::MetadataFull);
    harness.assert_matches_model();
    harness.wait_durable();
    harness.recover_without_loss("after the rejections");
}

#[test]
fn read_respects_range_and_byte_limit() {
    for cache_bytes in [0, 25_000, usize::MAX] {
        let mut harness = Harness::new(SEED);
        harness.options.cache_bytes = cache_bytes;
        harness.open().unwrap();
        harness.append(1, &[5, 10, 20, 20_000, 30, 20_000, 40]).unwrap();
        harness.wait_durable();
        // After the purge, the entries 1..7 remain, with the lengths 10, 20, 20_000, 30, 20_000 and 40.
        harness.write([(1, Change::Purge(1))]).unwrap();
        let log = harness.log();
        let mut read_lengths = |group, range, bytes_max| {
            let entries = harness.block_on(log.read(group, range, bytes_max));
            entries.map(|entries| entries.iter().map(|entry| entry.len()).collect::<Vec<_>>())
        };
        assert_eq!(read_lengths(1, 1..3, usize::MAX), Ok(vec![10, 20]));
        // The limit is one byte short of the third entry.
        assert_eq!(read_lengths(1, 1..9, 20_029), Ok(vec![10, 20]));
        assert_eq!(read_lengths(1, 1..9, 21_000), Ok(vec![10, 20, 20_000, 30]));
        // The first entry is returned even if it exceeds the limit.
        assert_eq!(read_lengths(1, 3..9, 0), Ok(vec![20_000]));
        assert_eq!(read_lengths(1, 4..u64::MAX, 40_000), Ok(vec![30, 20_000, 40]));
        // A range past the end and an unknown group are empty, but a purged index is an error.
        assert_eq!(read_lengths(1, 7..9, 100), Ok(vec![]));
        assert_eq!(read_lengths(2, 0..9, 100), Ok(vec![]));
        assert_eq!(read_lengths(1, 0..9, 100), Err(Error::Purged { group: 1, first: 1 }));
    }
}

#[test]
fn later_writes_do_not_affect_started_read() {
    let mut harness = Harness::opened(SEED);
    for _ in 0..60 {
        harness.append(1, &[8000]).and_then(|()| harness.append(2, &[8000])).unwrap();
        harness.wait_durable();
    }
    let log = harness.log();
    let expected = [1, 2].map(|group| harness.block_on(log.read(group, 0..60, usize::MAX)));
    // Queue so many reads that the purge is durable long before they have all completed.
    let reads: Vec<_> = (0..200).map(|nth| log.read(1 + nth % 2, 0..60, usize::MAX)).collect();
    harness.write([(1, Change::Truncate(50)), (1, Change::Purge(40)), (2, Change::Drop)]).unwrap();
    for _ in 0..3 {
        harness.append(1, &[10]).unwrap();
        harness.wait_durable();
    }
    for (nth, read) in reads.into_iter().enumerate() {
        assert!(harness.block_on(read) == expected[nth % 2], "read {nth} was affected by a later write");
    }
}

#[test]
fn pending_disk_reads_are_bounded() {
    let mut harness = Harness::opened(SEED);
    harness.append(1, &[10]).unwrap();
    harness.wait_durable();
    // Reopening empties the cache, so each read needs the disk. No read completes, because the log is not ticked.
    harness.recover("with an empty cache");
    let log = harness.log();
    let group = 1;
    let bytes_max = 0;
    (0..READS_MAX).for_each(|_| drop(log.read(group, 0..1, bytes_max)));
    assert_eq!(log.read(group, 0..1, bytes_max).wait(), Err(Error::TooManyReads));
    // Once the log has worked off the abandoned reads, reads succeed again.
    harness.run_for(Duration::from_millis(10));
    harness.assert_matches_model();
}
