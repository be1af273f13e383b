//! Moved records: existing entries that the caller appends again, unchanged, at the end of the WAL.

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

fn read(harness: &mut ModelHarness, partition: u64, first: u64, last: u64) -> Copies {
    let (mut bytes, mut next) = (Vec::new(), first);
    while next <= last {
        // Entries that are not adjacent may take several reads.
        let range = harness.read(partition, next, last, 1 << 20).unwrap();
        assert_eq!(range.first.0, next);
        bytes.extend(range.buffers.concat());
        next = range.last.0 + 1;
    }
    assert_eq!(next, last + 1);
    let metas = record::records(&bytes).map(|item| item.unwrap().1.meta()).collect();
    Copies { bytes, metas }
}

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
        .filter(|(.., it)| (it.partition.0, it.index.0) == (partition, index));
    copies.map(|(file, offset, _)| (file, offset)).collect()
}

fn write_ten_entries(harness: &mut ModelHarness) {
    for i in 0..10u8 {
        harness.write(u64::from(i % 2), &vec![i; 700]);
    }
}

/// Entries may be truncated, trimmed or replaced by another generation between the read and the write. Only entries
/// that the log still has with the same generation are written.
#[test]
fn copies_of_removed_entries_are_dropped() {
    let mut harness = ModelHarness::opened(1, no_checkpoint_options());
    write_ten_entries(&mut harness);
    let copies = read(&mut harness, 0, 1, 5);
    assert_eq!(append_copies(&mut harness, 0, &copies), 5, "all entries are still in the log");
    assert!(flush_durably(&mut harness));

    let copies = read(&mut harness, 0, 1, 5);
    harness.append_hard_state(0, 2, 1).unwrap();
    harness.truncate(0, 3).unwrap();
    assert_eq!(
        append_copies(&mut harness, 0, &copies),
        3,
        "4 and 5 are truncated, although only in the growing batch"
    );
    harness.drain();
    // An entry of another generation replaces one that was read.
    harness.append_entry(0, &[40; 500]).unwrap();
    assert_eq!(append_copies(&mut harness, 0, &copies), 3, "entry 4 was replaced");
    harness.drain();
    assert!(harness.check_all());
    harness.set_high_water(0, 2);
    harness.append_low_water(0, 2).unwrap();
    assert_eq!(append_copies(&mut harness, 0, &copies), 2, "entry 1 was trimmed");
    harness.drain();
    assert_eq!(harness.wal().last(PartitionId(0)).index.0, 4, "a copy never changes the end");

    let removed = Copies {
        bytes: copies.bytes[copies.metas[..3].iter().map(|m| m.record_bytes as usize).sum()..].to_vec(),
        metas: copies.metas[3..].to_vec(),
    };
    let before = harness.wal().stats();
    assert_eq!(append_copies(&mut harness, 0, &removed), 0);
    harness.flush();
    assert_eq!(
        harness.wal().stats().batches,
        before.batches,
        "no batch is written if all copies are dropped"
    );
    assert_eq!(harness.wal().stats().moved_records, before.moved_records);

    harness.check_across_crash();
    harness.reopen();
    assert!(harness.check_all());
}

/// Of two identical copies, the later one is used, both immediately and after a restart. Corruption of the earlier copy
/// has no effect.
#[test]
fn later_copy_takes_precedence() {
    let mut harness = ModelHarness::opened(2, no_checkpoint_options());
    write_ten_entries(&mut harness);
    let copies = read(&mut harness, 1, 2, 3);
    assert_eq!(append_copies(&mut harness, 1, &copies), 2);
    assert!(flush_durably(&mut harness));
    // A later batch records that the copies are durable.
    harness.write(0, &[99; 10]);
    harness.idle_for(Duration::from_millis(20));
    harness.close();
    let copy_locations = locations(&mut harness, 1, 2);
    assert_eq!(copy_locations.len(), 2, "two equal copies: {copy_locations:?}");
    harness.open().unwrap();
    assert!(harness.world.flip_bit(NODE, &copy_locations[0].0, copy_locations[0].1 + 100));
    assert!(harness.check_all(), "the entry is read from its later copy");
    harness.close();
    harness.io = None;
    harness.open().unwrap();
    assert!(harness.lost.is_empty(), "{:?}", harness.lost);
    assert!(harness.check_all());
    // Now the later copy is the corrupt one.
    harness.close();
    harness.io = None;
    assert!(
        harness.world.flip_bit(NODE, &copy_locations[0].0, copy_locations[0].1 + 100),
        "the first copy is intact again"
    );
    assert!(harness.world.flip_bit(NODE, &copy_locations[1].0, copy_locations[1].1 + 100));
    harness.open().unwrap();
    assert!(harness.lost.is_empty(), "the earlier copy still exists, and is used: {:?}", harness.lost);
    assert!(harness.check_all());
    harness.reopen();
    assert!(harness.lost.is_empty() && harness.check_all());
}

/// Crashes at every operation of writing copies, with every subset of a batch's sectors. Afterwards there are one or
/// two copies, the log is the same, and copying still works.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn appending_copies_survives_every_crash_point() {
    let prepared = || {
        let mut harness = ModelHarness::opened(3, no_checkpoint_options());
        write_ten_entries(&mut harness);
        let copies = read(&mut harness, 0, 2, 4);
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
    let (from, to, shapes) = {
        let (mut harness, copies) = prepared();
        harness.world.watch_writes(NODE);
        let from = harness.world.disk_ops(NODE);
        script(&mut harness, &copies);
        (from, harness.world.disk_ops(NODE), harness.world.take_writes(NODE))
    };
    let (mut crashes, mut single, mut double) = (0, 0, 0);
    for op in from..to {
        let mut crash_points = vec![CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];
        let shape = shapes.iter().find(|shape: &&WriteShape| shape.number == op);
        if let Some(shape) = shape.filter(|shape| shape.sectors <= 64 && shape.changed.count_ones() <= 8) {
            let all = (0..=shape.changed).filter(|mask| mask & !shape.changed == 0);
            crash_points.extend(all.map(CrashPoint::Sectors));
        }
        for crash_point in crash_points {
            let (mut harness, copies) = prepared();
            harness.world.crash_at(NODE, op, crash_point);
            script(&mut harness, &copies);
            assert!(!harness.is_alive(), "{op} {crash_point:?}");
            crashes += 1;
            harness.open().unwrap_or_else(|e| panic!("{op} {crash_point:?}: {e}"));
            assert!(harness.check_all());
            let before = retained(&harness.model);
            harness.close();
            match locations(&mut harness, 0, 2).len() {
                1 => single += 1,
                _ => double += 1,
            }
            harness.open().unwrap();
            assert_eq!(retained(&harness.model), before, "{op} {crash_point:?}");
            let copies = read(&mut harness, 0, 2, 3);
            assert_eq!(append_copies(&mut harness, 0, &copies), 2);
            harness.drain();
            assert!(harness.check_all());
        }
    }
    assert!(
        crashes > 50 && single > 0 && double > 0,
        "{crashes} crashes: {single} with one copy, {double} with more"
    );
}

#[test]
fn read_of_moving_entries_waits_for_batch_submission() {
    let mut harness = ModelHarness::opened(9, Options { cache_bytes_max: 0, ..tiny_options() });
    harness.write_many(0, 4, 300);
    let copies = read(&mut harness, 0, 1, 2);
    assert_eq!(append_copies(&mut harness, 0, &copies), 2);
    // The copies are now in the growing batch, so they are neither on disk nor in the cache.
    let early = harness.start_read(0, 1, 4, 1 << 20);
    harness.tick();
    assert!(!harness.reads.contains_key(&early), "the read waits");
    harness.flush();
    harness.tick();
    let range = harness.reads.remove(&early).expect("from the cache").unwrap();
    assert_eq!((range.first, range.last), (Index(1), Index(2)));
    harness.check_records(0, &range);
    harness.drain();
    assert!(harness.check_all());
}
