//! Moved records: existing entries that the caller appends again, unchanged, at the end of the WAL, as it does to
//! repair them.

use crate::common::{ModelHarness, NODE, no_checkpoint_options, retained, tiny_options};
use std::time::Duration;
use tidelog_io::Wait;
use tidelog_sim::{CrashPoint, WriteShape};
use tidelog_types::{EntryMeta, Index, PartitionId, RecordKind, record};
use tidelog_wal::Options;

/// Entries read from the WAL, in the form in which a peer would send them.
#[derive(Clone)]
struct Copies {
    bytes: Vec<u8>,
    metas: Vec<EntryMeta>,
}

fn read_copies(harness: &mut ModelHarness, partition: u64, first: u64, last: u64) -> Copies {
    let mut bytes = Vec::new();
    let mut next_index = first;
    while next_index <= last {
        // Entries that are not adjacent may take several reads.
        let range = harness.read(partition, next_index, last, 1 << 20).unwrap();
        assert_eq!(range.first.0, next_index);
        bytes.extend(range.buffers.concat());
        next_index = range.last.0 + 1;
    }
    assert_eq!(next_index, last + 1);
    let metas = record::records(&bytes).map(Result::unwrap).map(|(_, header, _)| header.meta()).collect();
    Copies { bytes, metas }
}

/// Appends the entries as moved records, and returns the number of entries that the WAL has accepted.
fn append_copies(harness: &mut ModelHarness, partition: u64, copies: &Copies) -> usize {
    harness.wal().append_moved(PartitionId(partition), &copies.bytes, &copies.metas).unwrap()
}

/// Waits until the growing batch is durable. Returns `false` if power failed first.
fn flush_durably(harness: &mut ModelHarness) -> bool {
    let batch = harness.wal().growing_batch();
    harness.flush();
    while harness.is_alive() && harness.wal().durable_batch() < batch {
        harness.poll(Wait::Forever);
    }
    harness.is_alive()
}

/// The copies of an entry as (file, offset of the record), in WAL order.
fn locations(harness: &mut ModelHarness, partition: u64, index: u64) -> Vec<(String, u64)> {
    let copies = harness
        .find_records(RecordKind::Data)
        .filter(|(.., header)| (header.partition.0, header.index.0) == (partition, index));
    copies.map(|(file, offset, _)| (file, offset)).collect()
}

/// Writes five entries each to the partitions 0 and 1.
fn write_ten_entries(harness: &mut ModelHarness) {
    for i in 0..10u8 {
        harness.write(u64::from(i % 2), &vec![i; 700]);
    }
}

/// Entries may be truncated, trimmed or replaced by entries of another generation between the read and the write. Only
/// entries that the log still has with the same generation are written.
#[test]
fn copies_of_removed_entries_are_dropped() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    write_ten_entries(&mut harness);
    let copies = read_copies(&mut harness, 0, 1, 5);
    assert_eq!(append_copies(&mut harness, 0, &copies), 5, "all entries are still in the log");
    assert!(flush_durably(&mut harness));

    let copies = read_copies(&mut harness, 0, 1, 5);
    harness.append_hard_state(0, 2, 1).unwrap();
    harness.truncate(0, 3).unwrap();
    assert_eq!(
        append_copies(&mut harness, 0, &copies),
        3,
        "entries 4 and 5 are dropped, although their truncation is still in the growing batch"
    );
    harness.wait_until_durable();
    // An entry of another generation replaces one that was read.
    harness.append_entry(0, &[40; 500]).unwrap();
    assert_eq!(append_copies(&mut harness, 0, &copies), 3, "entry 4 was replaced");
    harness.wait_until_durable();
    assert!(harness.check_all_entries());
    harness.set_high_water(0, 2);
    harness.append_low_water(0, 2).unwrap();
    assert_eq!(append_copies(&mut harness, 0, &copies), 2, "entry 1 was trimmed");
    harness.wait_until_durable();
    assert_eq!(harness.wal().last(PartitionId(0)).index.0, 4, "a copy never changes the end of the log");

    let truncated_copies = Copies {
        bytes: copies.bytes[copies.metas[..3].iter().map(|m| m.record_bytes as usize).sum()..].to_vec(),
        metas: copies.metas[3..].to_vec(),
    };
    let stats_before = harness.wal().stats();
    assert_eq!(append_copies(&mut harness, 0, &truncated_copies), 0);
    harness.flush();
    assert_eq!(
        harness.wal().stats().batches,
        stats_before.batches,
        "no batch is written if all copies are dropped"
    );
    assert_eq!(harness.wal().stats().moved_records, stats_before.moved_records);

    harness.check_across_crash();
    harness.reopen();
    assert!(harness.check_all_entries());
}

/// Of two identical copies, the later one is used, both immediately and after a restart. Corruption of the earlier copy
/// has no effect.
#[test]
fn later_copy_takes_precedence() {
    let mut harness = ModelHarness::opened(2, no_checkpoint_options());
    write_ten_entries(&mut harness);
    let copies = read_copies(&mut harness, 1, 2, 3);
    assert_eq!(append_copies(&mut harness, 1, &copies), 2);
    assert!(flush_durably(&mut harness));
    // A later batch records that the copies are durable.
    harness.write(0, &[99; 10]);
    harness.idle_for(Duration::from_millis(20));
    harness.close();
    let copy_locations = locations(&mut harness, 1, 2);
    assert_eq!(copy_locations.len(), 2, "two equal copies: {copy_locations:?}");
    let (earlier_file, earlier_offset) = &copy_locations[0];
    let (later_file, later_offset) = &copy_locations[1];
    harness.open().unwrap();
    assert!(harness.world.flip_bit(NODE, earlier_file, earlier_offset + 100));
    assert!(harness.check_all_entries(), "the entry is read from its later copy");
    harness.close();
    harness.io = None;
    harness.open().unwrap();
    assert!(harness.lost.is_empty(), "{:?}", harness.lost);
    assert!(harness.check_all_entries());
    // Flip the bit in the earlier copy back, and corrupt the later copy instead.
    harness.close();
    harness.io = None;
    assert!(
        harness.world.flip_bit(NODE, earlier_file, earlier_offset + 100),
        "the first copy is intact again"
    );
    assert!(harness.world.flip_bit(NODE, later_file, later_offset + 100));
    harness.open().unwrap();
    assert!(harness.lost.is_empty(), "the earlier copy still exists, and is used: {:?}", harness.lost);
    assert!(harness.check_all_entries());
    harness.reopen();
    assert!(harness.lost.is_empty() && harness.check_all_entries());
}

/// Crashes at every operation of writing copies, with every subset of a batch's sectors. Afterwards there are one or
/// two copies, the log is the same, and copying still works.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn appending_copies_survives_every_crash_point() {
    let wal_and_copies = || {
        let mut harness = ModelHarness::opened(3, no_checkpoint_options());
        write_ten_entries(&mut harness);
        let copies = read_copies(&mut harness, 0, 2, 4);
        (harness, copies)
    };
    let script = |harness: &mut ModelHarness, copies: &Copies| {
        assert_eq!(append_copies(harness, 0, copies), 3);
        if !flush_durably(harness) {
            return;
        }
        assert_eq!(append_copies(harness, 0, copies), 3, "a copy of a copy");
        if harness.truncate(0, 3).and_then(|()| harness.append_entry(0, &[50; 600])).is_ok()
            && flush_durably(harness)
        {
            harness.idle_for(Duration::from_millis(20));
        }
    };
    let (first_op, end_op, shapes) = {
        let (mut harness, copies) = wal_and_copies();
        harness.world.watch_writes(NODE);
        let first_op = harness.world.disk_ops(NODE);
        script(&mut harness, &copies);
        (first_op, harness.world.disk_ops(NODE), harness.world.take_writes(NODE))
    };
    let mut crashes = 0;
    let mut with_one_copy = 0;
    let mut with_more_copies = 0;
    for op in first_op..end_op {
        let mut crash_points = vec![CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];
        let shape = shapes.iter().find(|shape: &&WriteShape| shape.number == op);
        // If a write changes only a few sectors, tear it in every way. The mask of sectors has 64 bits.
        if let Some(shape) = shape.filter(|shape| shape.sectors <= 64 && shape.changed.count_ones() <= 8) {
            let sector_subsets = (0..=shape.changed).filter(|mask| mask & !shape.changed == 0);
            crash_points.extend(sector_subsets.map(CrashPoint::Sectors));
        }
        for crash_point in crash_points {
            let (mut harness, copies) = wal_and_copies();
            harness.world.crash_at(NODE, op, crash_point);
            script(&mut harness, &copies);
            assert!(!harness.is_alive(), "{op} {crash_point:?}");
            crashes += 1;
            harness.open().unwrap_or_else(|e| panic!("{op} {crash_point:?}: {e}"));
            assert!(harness.check_all_entries());
            let recovered_state = retained(&harness.model);
            harness.close();
            match locations(&mut harness, 0, 2).len() {
                1 => with_one_copy += 1,
                _ => with_more_copies += 1,
            }
            harness.open().unwrap();
            assert_eq!(retained(&harness.model), recovered_state, "{op} {crash_point:?}");
            let copies = read_copies(&mut harness, 0, 2, 3);
            assert_eq!(append_copies(&mut harness, 0, &copies), 2);
            harness.wait_until_durable();
            assert!(harness.check_all_entries());
        }
    }
    assert!(
        crashes > 50 && with_one_copy > 0 && with_more_copies > 0,
        "{crashes} crashes: {with_one_copy} with one copy, {with_more_copies} with more"
    );
}

#[test]
fn read_of_moving_entries_waits_for_batch_submission() {
    let mut harness = ModelHarness::opened(9, Options { cache_bytes_max: 0, ..tiny_options() });
    harness.write_many(0, 4, 300);
    let copies = read_copies(&mut harness, 0, 1, 2);
    assert_eq!(append_copies(&mut harness, 0, &copies), 2);
    // The copies are now in the growing batch, so they are neither on disk nor in the cache.
    let early_read = harness.start_read(0, 1, 4, 1 << 20);
    harness.tick();
    assert!(!harness.reads.contains_key(&early_read), "the read waits");
    harness.flush();
    harness.tick();
    let range = harness
        .reads
        .remove(&early_read)
        .expect("the read is served from the cache once the batch is submitted")
        .unwrap();
    assert_eq!((range.first, range.last), (Index(1), Index(2)));
    harness.check_records(0, &range);
    harness.wait_until_durable();
    assert!(harness.check_all_entries());
}
