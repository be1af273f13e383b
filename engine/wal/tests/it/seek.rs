//! Reads by offset and by time (*seeks*) find their entry with a single summary read, whatever has happened to the log.
//!
//! A summary is read in chunks, and lists spans, each of which covers entries of one partition and one generation. The
//! harness gives entry `i` of generation `g` three records from offset `1000 * g + 3 * i` on, and the timestamp `1000 *
//! g + i / 2`.

use crate::common::{
    ModelHarness, NODE, batches, no_checkpoint_options, offset_and_time, scripts, tiny_options,
};
use std::time::Duration;
use tidelog_types::{Index, Offset, PartitionId};
use tidelog_wal::{Options, ReadError, Seek};

/// Seeks to every `step`th entry, from the last one down. Returns the maximum number of disk reads that one seek took.
fn max_reads_per_seek(harness: &mut ModelHarness, partition: u64, step: usize) -> u64 {
    let low_water = harness.partition(partition).low_water.max(1);
    let last = harness.partition(partition).last().index.0;
    let mut max_reads = 0;
    for index in (low_water..=last).rev().step_by(step) {
        for (seek, expected) in harness.seeks(partition, index) {
            let reads_before = harness.wal().stats().disk_reads;
            assert_eq!(harness.read_at(partition, seek, 1).unwrap().first.0, expected, "{seek:?}");
            // A search by record time may read every chunk of one summary.
            if !matches!(seek, Seek::RecordTime { .. }) {
                max_reads = max_reads.max(harness.wal().stats().disk_reads - reads_before);
            }
            // `floor` is a lower bound of the index, which the WAL finds without I/O.
            assert!(harness.wal().floor(PartitionId(partition), seek).0 <= expected);
        }
    }
    max_reads
}

/// The number of reads does not depend on the length of the log, because the in-memory index identifies the segment and
/// the chunk of its summary.
#[test]
fn seek_by_offset_or_time_takes_one_extra_read() {
    let options = Options {
        segment_bytes: 1 << 20,
        checkpoint_every: 2 << 20,
        cache_bytes_max: 0,
        reclaims_eagerly: false,
        ..tiny_options()
    };
    let mut harness = ModelHarness::opened(1, options);
    harness.append_hard_state(0, 1 << 20, 0).unwrap();
    // Each generation has a span of its own, so this partition takes up several chunks of a summary.
    let mut generation = 0;
    while harness.wal().stats().summaries < 3 {
        let entries: Vec<_> = (0..200).map(|n| (generation + 1 + n / 2, Vec::new())).collect();
        if harness.append_records(0, &entries).is_ok() {
            generation += 100;
        }
        let _ = harness.append_entry(1, b"between");
        harness.wait_until_durable();
    }
    for _ in 0..2 {
        harness.idle_for(Duration::from_millis(200));
        assert_eq!(max_reads_per_seek(&mut harness, 0, 37), 2);
        assert!(max_reads_per_seek(&mut harness, 1, 1) <= 2);
        assert!(harness.reopen().checkpoint.is_some());
    }
    let (last_entry_offset, _) = offset_and_time(harness.partition(0).last());
    let past_end = harness.read_at(0, Seek::Offset(Offset(last_entry_offset.0 + 3)), 1);
    assert!(matches!(past_end, Err(ReadError::NotInLog { .. })), "{past_end:?}");
}

/// A segment rewrite copies the live entries of partition 7 into a sorted segment, which has a summary of its own.
#[test]
fn seek_finds_entries_after_rewrite_and_trim() {
    let mut harness =
        ModelHarness::opened(2, Options { cache_bytes_max: 0, interleaved_budget: 0, ..tiny_options() });
    for _ in 0..12 {
        (0..5).for_each(|_| _ = harness.append_entry(7, &[7; 100]));
        let partitions = 1;
        let count = 8;
        let keep = 2;
        scripts::append_and_trim(&mut harness, partitions, count, keep);
    }
    harness.set_high_water(7, 10);
    harness.append_low_water(7, 8).unwrap();
    harness.idle_for(Duration::from_millis(300));
    assert!(harness.wal().stats().sorted_segments > 0);
    for _ in 0..2 {
        assert!(max_reads_per_seek(&mut harness, 7, 1) <= 2);
        assert_eq!(
            harness.read_at(7, Seek::Offset(Offset(0)), 1).unwrap().first,
            Index(8),
            "the first retained entry"
        );
        harness.crash_and_reopen();
    }
}

/// The summary still lists the truncated entries, whose offsets are lower than those of the new entries.
#[test]
fn seek_ignores_truncated_entries_in_summary() {
    let mut harness = ModelHarness::opened(
        3,
        Options { cache_bytes_max: 0, reclaims_eagerly: false, ..no_checkpoint_options() },
    );
    while harness.wal().stats().summaries < 1 {
        let _ = harness.append_entry(0, &[1; 100]);
        harness.wait_until_durable();
    }
    harness.append_hard_state(0, 2, 0).unwrap();
    harness.truncate(0, 5).unwrap();
    (0..9).for_each(|_| harness.append_entry(0, &[2; 100]).unwrap());
    harness.wait_until_durable();
    assert!(max_reads_per_seek(&mut harness, 0, 1) <= 2);
    // A time and an offset between the two generations, which only truncated entries had.
    let time = tidelog_types::ReplicatedMs(1008);
    assert_eq!(harness.read_at(0, Seek::Time(time), 1).unwrap().first, Index(6));
    assert_eq!(harness.read_at(0, Seek::Offset(Offset(1040)), 1).unwrap().first, Index(6));
}

#[test]
fn seek_never_skips_corrupt_entry_that_may_be_target() {
    let mut harness = ModelHarness::opened(4, Options { cache_bytes_max: 0, ..no_checkpoint_options() });
    for _ in 0..9 {
        harness.write(0, &[1; 500]);
    }
    harness.close();
    let (file, offset, _) = batches(&mut harness)[5].clone();
    harness.world.flip_bit(NODE, &file, offset + 400);
    harness.open().unwrap();
    assert_eq!(
        harness.lost,
        [((0, 5), false)].into(),
        "entry 5 of partition 0 is corrupt, and not merely a possible torn write"
    );
    let [(seek_by_offset, _), ..] = harness.seeks(0, 5);
    assert!(matches!(harness.read_at(0, seek_by_offset, 1), Err(ReadError::Corrupt { index: Index(5), .. })));
    assert!((1..=9).all(|index| harness.check_seeks(0, index)));
    harness.repair_lost();
    assert!(max_reads_per_seek(&mut harness, 0, 1) <= 2);
}

/// The readers use different page sizes, so their reads begin and end at different entries. With `other_bytes`, the
/// entries are interleaved with those of another partition, and a read consists of several extents.
#[test]
fn ten_readers_of_old_entries_share_their_disk_reads() {
    for other_bytes in [0, 12_000] {
        let options = Options { segment_bytes: 1 << 20, cache_bytes_max: 1 << 20, ..tiny_options() };
        let mut harness = ModelHarness::opened(3, options);
        (0..2).for_each(|partition| harness.append_hard_state(partition, 1, 0).unwrap());
        for _ in 0..600 {
            let _ = harness.append_entry(0, &[7; 3000]);
            let _ = harness.append_entry(1, &vec![7; other_bytes]);
            harness.wait_until_durable();
        }
        let mut disk_bytes_of = |readers: usize| {
            harness.idle_for(Duration::from_secs(3));
            let bytes_before = harness.wal().stats().disk_read_bytes;
            let mut positions = vec![1; readers];
            while let Some(slowest) = positions.iter().copied().min().filter(|slowest| *slowest < 200) {
                // All readers that are at most a page ahead of the slowest read at the same time.
                let due = (0..readers).filter(|reader| positions[*reader] < slowest + 4);
                let reads = Vec::from_iter(due.map(|reader| {
                    let [(seek, _), ..] = harness.seeks(0, positions[reader]);
                    (reader, harness.start_read_at(0, seek, (32 << 10) + reader * 3000))
                }));
                for (reader, read) in reads {
                    let range = harness.await_read(read).unwrap();
                    assert_eq!(range.first.0, positions[reader]);
                    harness.check_records(0, &range);
                    positions[reader] = range.last.0 + 1;
                }
            }
            harness.wal().stats().disk_read_bytes - bytes_before
        };
        let one = disk_bytes_of(1);
        let ten = disk_bytes_of(10);
        assert!(one >= 200 * 3000 && ten <= one + one / 2, "{one} and {ten} bytes");
    }
}
