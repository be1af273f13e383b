//! Reads come from memory while a batch is in flight and from the disk afterwards, and never return truncated entries.

use crate::common;
use crate::common::{ModelHarness, tiny_options};
use tidelog_io::Wait;
use tidelog_types::{Index, PartitionId};
use tidelog_wal::{Options, ReadError, ReadId, ReadLocality, Wal};

/// Reads entries from the cache of recent batches, without I/O. Returns `None` if the first entry is not there.
fn read_cached(
    wal: &Wal,
    partition: u64,
    first: u64,
    last: u64,
    bytes_max: usize,
) -> Option<tidelog_wal::RecordRange> {
    wal.cached(PartitionId(partition), Index(first), Index(last), bytes_max)
}

#[test]
fn batches_in_flight_are_cached_regardless_of_budget() {
    let mut harness =
        ModelHarness::opened(1, Options { in_flight_max: 4, cache_bytes_max: 0, ..tiny_options() });
    harness.append_entry(0, &[9; 200]).unwrap();
    assert!(read_cached(harness.wal(), 0, 1, 1, 1 << 20).is_none(), "not in a submitted batch yet");
    for i in 0..4u8 {
        harness.append_entry(0, &[i; 3000]).unwrap();
        harness.append_entry(1, &[i; 30]).unwrap();
        harness.flush();
    }
    assert_eq!(harness.wal().stats().in_flight, 4);
    for (partition, last) in [(0, 5), (1, 4)] {
        let range =
            read_cached(harness.wal(), partition, 1, 99, 1 << 20).expect("batches in flight are cached");
        assert_eq!((range.first, range.last), (Index(1), Index(last)));
        harness.check_records(partition, &range);
    }
    harness.wait_until_durable();
    harness.write(2, b"x");
    assert!(
        read_cached(harness.wal(), 0, 1, 99, 1 << 20).is_none(),
        "nothing is cached beyond `cache_bytes_max` once it is durable"
    );
    assert!(harness.check_all_entries(), "evicted entries are read from disk");
}

#[test]
fn growing_batch_is_readable_while_a_write_is_overdue() {
    let options = Options { batch_bytes_max: 1 << 20, segment_bytes: 4 << 20, ..tiny_options() };
    let mut harness = ModelHarness::opened(3, options);
    harness.append_entry(0, b"in flight").unwrap();
    harness.append_entry(1, b"in flight").unwrap();
    harness.flush();
    // The entries of two partitions are interleaved over several chunks, and the large ones are borrowed.
    let append_some = |harness: &mut ModelHarness| {
        for (i, bytes) in [10, 3000, 40_000, 70, 9000, 17_000, 5].into_iter().enumerate() {
            let payload = Vec::from_iter((0..bytes).map(|n| (n * 7 + i) as u8));
            harness.append_entry(0, &payload).unwrap();
            let generation = harness.partition(1).generation();
            harness.append_records(1, &[(generation, payload)]).unwrap();
        }
    };
    append_some(&mut harness);
    assert_eq!(harness.wal().readable(PartitionId(0)), Index(1));
    assert!(harness.wal().overdue_at().is_some());
    let mut waiting = harness.wal().mark_overdue();
    waiting.sort_unstable();
    waiting.dedup();
    assert_eq!(waiting, [PartitionId(0), PartitionId(1)]);
    append_some(&mut harness);
    let last = 15;
    for partition in 0..2 {
        assert_eq!(harness.wal().readable(PartitionId(partition)), Index(last));
        for first in 1..=last {
            for (bytes_max, expected_last) in [(0, first), (1 << 20, last)] {
                let range =
                    read_cached(harness.wal(), partition, first, 99, bytes_max).expect("it is readable");
                assert_eq!((range.first, range.last), (Index(first), Index(expected_last)));
                harness.check_records(partition, &range);
            }
        }
    }
    harness.wait_until_durable();
    harness.append_entry(0, b"next").unwrap();
    assert_eq!(harness.wal().readable(PartitionId(0)), Index(15), "a prompt disk is waited for again");
}

#[test]
fn cached_reads_respect_bounds_and_return_at_least_one_entry() {
    let mut harness = ModelHarness::opened(2, Options { cache_bytes_max: 1 << 20, ..tiny_options() });
    for i in 0..60u64 {
        harness.append_entry(i % 3, &vec![i as u8; 10 + (i as usize * 97) % 2000]).unwrap();
        if i % 7 == 0 {
            harness.wait_until_durable();
        }
    }
    harness.wait_until_durable();
    for first in 1..=20 {
        for last in first..=20 {
            for bytes_max in [0, 64, 1000, 5000, 1 << 20] {
                let range = read_cached(harness.wal(), 1, first, last, bytes_max).unwrap();
                assert_eq!(range.first, Index(first));
                assert!(range.last <= Index(last));
                assert!(range.bytes <= bytes_max || range.first == range.last, "{range:?}");
                harness.check_records(1, &range);
                if range.last < Index(last) {
                    let one_more_entry =
                        read_cached(harness.wal(), 1, first, range.last.0 + 1, 1 << 20).unwrap();
                    assert!(one_more_entry.bytes > bytes_max, "the read stopped too early");
                }
            }
        }
    }
    // An index before the log, an index past its end, and an unknown partition.
    assert!(read_cached(harness.wal(), 1, 0, 5, 100).is_none());
    assert!(read_cached(harness.wal(), 1, 21, 25, 100).is_none());
    assert!(read_cached(harness.wal(), 9, 1, 1, 100).is_none());
}

#[test]
fn read_racing_truncation_returns_no_truncated_entries() {
    let mut harness = ModelHarness::opened(
        3,
        Options { cache_bytes_max: 0, batch_bytes_max: 128 << 10, segment_bytes: 1 << 20, ..tiny_options() },
    );
    for i in 0..20u8 {
        harness.append_entry(0, &[i; 2000]).unwrap();
    }
    harness.wait_until_durable();
    // A later batch evicts the entries from the cache, so that the reads go to the disk.
    harness.write(1, b"evicts it");
    assert!(read_cached(harness.wal(), 0, 1, 1, 100).is_none());
    let full_read = harness.start_read(0, 1, 20, 1 << 20);
    let truncated_read = harness.start_read(0, 8, 12, 1 << 20);
    assert_eq!(harness.wal().stats().reads, 2);
    harness.append_hard_state(0, 2, 0).unwrap();
    harness.truncate(0, 5).unwrap();
    for i in 0..3u8 {
        harness.append_entry(0, &[100 + i; 50]).unwrap();
    }
    while harness.reads.len() < 2 {
        harness.poll(Wait::Forever);
        harness.tick();
    }
    let range = harness.reads.remove(&full_read).unwrap().unwrap();
    assert_eq!(range.last, Index(5), "truncated entries are not returned");
    harness.check_records(0, &range);
    match harness.reads.remove(&truncated_read).unwrap() {
        Err(ReadError::NotInLog { first, .. }) => assert_eq!(first, Index(8)),
        other => panic!("{other:?}"),
    }
    // Once they are in a submitted batch, the new entries are readable at their indexes.
    harness.wait_until_durable();
    assert!(harness.check_all_entries());
}

/// A lagging peer needs the same part of the WAL for every partition. The interleaved entries are read about once, not
/// once for each partition.
#[test]
fn entries_of_many_partitions_are_read_together() {
    let ratio = read_amplification(48);
    assert!(ratio < 2, "{ratio} bytes were read for each requested byte");
}

/// Regression test: 48 MB were read to move a partition of 250 KB to another node.
#[test]
fn moving_one_partition_does_not_read_all_others() {
    let ratio = read_amplification(1);
    assert!(ratio <= 6, "{ratio} bytes were read for each requested byte");
}

/// Interleaves the entries of 48 partitions, and reads the first `readers` of them. Returns the bytes read from the
/// disk per requested byte.
fn read_amplification(readers: u64) -> u64 {
    const PARTITIONS: u64 = 48;
    const ENTRIES: u64 = 100;
    let mut harness = ModelHarness::opened(
        9,
        Options {
            cache_bytes_max: 2 << 20,
            batch_bytes_max: 128 << 10,
            segment_bytes: 4 << 20,
            ..tiny_options()
        },
    );
    for round in 0..ENTRIES {
        for partition in 0..PARTITIONS {
            let payload = vec![(round + partition) as u8; 1000];
            while harness.append_entry(partition, &payload).is_err() {
                harness.wait_until_durable();
            }
        }
        harness.wait_until_durable();
    }
    let mut next_index = vec![1; readers as usize];
    let mut disk_bytes = 0;
    // A hint that other partitions are about to be read from the same part of the WAL.
    let locality = ReadLocality { nearby_partitions: readers as usize - 1 };
    while next_index.iter().any(|index| *index <= ENTRIES) {
        let lagging = (0..readers).filter(|partition| next_index[*partition as usize] <= ENTRIES);
        // Start one read for each lagging partition.
        let partitions_read: Vec<u64> = lagging
            .inspect(|&partition| {
                let first = Index(next_index[partition as usize]);
                let last = Index(ENTRIES);
                let wal = harness.wal.as_mut().unwrap();
                wal.read_with_locality(
                    harness.io.as_mut().unwrap(),
                    ReadId(partition),
                    PartitionId(partition),
                    first,
                    last,
                    1 << 20,
                    locality,
                );
            })
            .collect();
        harness.tick(); // cached results are ready at once
        while harness.reads.len() < partitions_read.len() {
            harness.poll(Wait::Forever);
            harness.tick();
        }
        for partition in partitions_read {
            let range = harness.reads.remove(&partition).unwrap().unwrap();
            harness.check_records(partition, &range);
            next_index[partition as usize] = range.last.0 + 1;
            disk_bytes += range.read_bytes as u64;
        }
    }
    assert!(harness.check_all_entries());
    disk_bytes / (readers * ENTRIES * 1000)
}

#[test]
fn disk_read_stops_before_entries_in_flight() {
    let mut harness = ModelHarness::opened(5, Options { cache_bytes_max: 0, ..tiny_options() });
    harness.write_many(0, 4, 500);
    // Stall the write of the fifth entry for a second.
    harness.world.fail_next(common::NODE, tidelog_sim::DiskFault::Stall(1_000_000_000));
    harness.append_entry(0, &[9; 500]).unwrap();
    harness.flush();
    assert!(read_cached(harness.wal(), 0, 1, 5, 1 << 20).is_none(), "the first four entries are not cached");
    let full_read = harness.start_read(0, 1, 5, 1 << 20);
    while harness.reads.is_empty() {
        harness.poll(Wait::Forever);
        harness.tick();
    }
    assert_eq!(harness.wal().stats().in_flight, 1, "the fifth entry is still in flight");
    let range = harness.reads.remove(&full_read).unwrap().expect("nothing is corrupt");
    assert_eq!((range.first, range.last), (Index(1), Index(4)));
    harness.check_records(0, &range);
    harness.wait_until_durable();
    assert!(harness.check_all_entries());
}

#[test]
fn reads_in_flight_are_bounded() {
    const READS_MAX: usize = 64; // the WAL's limit
    let mut harness = ModelHarness::opened(4, Options { cache_bytes_max: 0, ..tiny_options() });
    harness.write_many(0, 4, 500);
    for _ in 0..200 {
        harness.start_read(0, 1, 2, 1 << 20);
    }
    assert_eq!(harness.wal().stats().reads, READS_MAX);
    while harness.reads.len() < 200 {
        harness.poll(Wait::Until(harness.time()));
        harness.tick();
    }
    let rejected_reads =
        harness.reads.values().filter(|result| matches!(result, Err(ReadError::Busy))).count();
    assert_eq!(rejected_reads, 200 - READS_MAX);
    assert_eq!(harness.wal().stats().reads, 0);
    assert!(matches!(harness.read(0, 9, 9, 1), Err(ReadError::NotInLog { .. })));
    assert!(matches!(harness.read(0, 0, 9, 1), Err(ReadError::NotInLog { .. })));
}
