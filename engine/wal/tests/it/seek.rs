//! Reads by offset and by time find their entry with one read of a summary, whatever has happened to the log.

use crate::common::{NODE, Rig, batches, keys, scripts, tiny, whole};
use std::time::Duration;
use tidelog_types::{Index, Offset, PartitionId};
use tidelog_wal::{Options, ReadError, Seek};

/// Finds every `step`th entry, from the last one down. Returns the most reads of the disk that one search took.
fn most_reads(rig: &mut Rig, partition: u64, step: usize) -> u64 {
    let (low, last) = (rig.part(partition).low.max(1), rig.part(partition).last().index.0);
    let mut most = 0;
    for index in (low..=last).rev().step_by(step) {
        for (seek, wanted) in rig.seeks(partition, index) {
            let before = rig.wal().stats().disk_reads;
            assert_eq!(rig.read_at(partition, seek, 1).unwrap().first.0, wanted, "{seek:?}");
            most = most.max(rig.wal().stats().disk_reads - before);
            assert!(rig.wal().floor(PartitionId(partition), seek).0 <= wanted);
        }
    }
    most
}

/// The count does not depend on the length of the log: memory names the segment and the piece of its summary.
#[test]
fn a_read_at_any_offset_or_time_takes_one_read_beside_the_data() {
    let options = Options {
        segment_bytes: 1 << 20,
        checkpoint_every: 2 << 20,
        cache_bytes_max: 0,
        steady: false,
        ..tiny()
    };
    let mut rig = Rig::opened(1, options);
    rig.hard_state(0, 1 << 20, 0).unwrap();
    // Each generation has a span of its own, so a summary has several pieces of this partition.
    let mut generation = 0;
    while rig.wal().stats().summaries < 3 {
        let entries: Vec<_> = (0..200).map(|n| (generation + 1 + n / 2, Vec::new())).collect();
        if rig.records(0, &entries).is_ok() {
            generation += 100;
        }
        let _ = rig.entry(1, b"between");
        rig.drain();
    }
    for _ in 0..2 {
        rig.rest(Duration::from_millis(200));
        assert_eq!(most_reads(&mut rig, 0, 37), 2);
        assert!(most_reads(&mut rig, 1, 1) <= 2);
        assert!(rig.reopen().checkpoint.is_some());
    }
    let (end, _) = keys(rig.part(0).last());
    let beyond = rig.read_at(0, Seek::Offset(Offset(end.0 + 3)), 1);
    assert!(matches!(beyond, Err(ReadError::NotHere { .. })), "{beyond:?}");
}

#[test]
fn sorted_and_trimmed_entries_are_found() {
    let mut rig = Rig::opened(2, Options { cache_bytes_max: 0, log_bytes_target: 0, ..tiny() });
    for _ in 0..12 {
        (0..5).for_each(|_| _ = rig.entry(7, &[7; 100]));
        scripts::stream(&mut rig, 1, 8, 2);
    }
    rig.mark(7, 10);
    rig.low_water(7, 8).unwrap();
    rig.rest(Duration::from_millis(300));
    assert!(rig.wal().stats().sorted_files > 0);
    for _ in 0..2 {
        assert!(most_reads(&mut rig, 7, 1) <= 2);
        assert_eq!(rig.read_at(7, Seek::Offset(Offset(0)), 1).unwrap().first, Index(8), "the first one kept");
        rig.crash_and_reopen();
    }
}

/// The summary still has the truncated entries, with lower offsets than the new ones.
#[test]
fn a_search_ignores_the_truncated_entries_of_a_summary() {
    let mut rig = Rig::opened(3, Options { cache_bytes_max: 0, steady: false, ..whole() });
    while rig.wal().stats().summaries < 1 {
        let _ = rig.entry(0, &[1; 100]);
        rig.drain();
    }
    rig.hard_state(0, 2, 0).unwrap();
    rig.truncate(0, 5).unwrap();
    (0..9).for_each(|_| rig.entry(0, &[2; 100]).unwrap());
    rig.drain();
    assert!(most_reads(&mut rig, 0, 1) <= 2);
    // A time between the two generations, which only truncated entries had.
    let time = tidelog_types::ReplicatedMs(1008);
    assert_eq!(rig.read_at(0, Seek::Time(time), 1).unwrap().first, Index(6));
    assert_eq!(rig.read_at(0, Seek::Offset(Offset(1040)), 1).unwrap().first, Index(6));
}

#[test]
fn a_search_never_skips_a_damaged_entry_that_may_be_its_target() {
    let mut rig = Rig::opened(4, Options { cache_bytes_max: 0, ..whole() });
    for _ in 0..9 {
        rig.write(0, &[1; 500]);
    }
    rig.close();
    let (file, offset, _) = batches(&mut rig)[5].clone();
    rig.world.flip(NODE, &file, offset + 400);
    rig.open().unwrap();
    assert_eq!(rig.lost, [((0, 5), false)].into());
    let [(seek, _), _] = rig.seeks(0, 5);
    assert!(matches!(rig.read_at(0, seek, 1), Err(ReadError::Damaged { index: Index(5), .. })));
    assert!((1..=9).all(|index| rig.check_seeks(0, index)));
    rig.heal();
    assert!(most_reads(&mut rig, 0, 1) <= 2);
}
