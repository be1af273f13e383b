//! Copies that the caller appends: existing entries, rewritten unchanged at the WAL's end.

use crate::common::{NODE, Rig, kept, tiny, whole};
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

fn read(rig: &mut Rig, partition: u64, first: u64, last: u64) -> Copies {
    let (mut bytes, mut next) = (Vec::new(), first);
    while next <= last {
        // Entries that lie apart come in several runs.
        let run = rig.read(partition, next, last, 1 << 20).unwrap();
        assert_eq!(run.first.0, next);
        bytes.extend(run.pieces.concat());
        next = run.last.0 + 1;
    }
    assert_eq!(next, last + 1);
    let metas = record::records(&bytes).map(|item| item.unwrap().1.meta()).collect();
    Copies { bytes, metas }
}

fn put(rig: &mut Rig, partition: u64, copies: &Copies) -> usize {
    rig.wal().append_moved(PartitionId(partition), &copies.bytes, &copies.metas).unwrap()
}

/// Waits until the growing batch is durable. Returns `false` if power failed first.
fn put_durably(rig: &mut Rig) -> bool {
    let batch = rig.wal().growing_batch();
    rig.flush();
    while rig.alive() && rig.wal().durable_batch() < batch {
        rig.poll(Wait::Forever);
    }
    rig.alive()
}

/// The copies of an entry as (file, offset of the record), in WAL order.
fn places(rig: &mut Rig, partition: u64, index: u64) -> Vec<(String, u64)> {
    let copies =
        rig.find(RecordKind::Data).filter(|(.., it)| (it.partition.0, it.index.0) == (partition, index));
    copies.map(|(file, offset, _)| (file, offset)).collect()
}

fn ten_entries(rig: &mut Rig) {
    for i in 0..10u8 {
        rig.write(u64::from(i % 2), &vec![i; 700]);
    }
}

/// Entries may be truncated, released or replaced by another generation between the read and the write. Only those that
/// the log still has with the same generation are written.
#[test]
fn what_is_gone_when_it_is_put_is_dropped() {
    let mut rig = Rig::opened(1, whole());
    ten_entries(&mut rig);
    let copies = read(&mut rig, 0, 1, 5);
    assert_eq!(put(&mut rig, 0, &copies), 5, "all of them are there");
    assert!(put_durably(&mut rig));

    let copies = read(&mut rig, 0, 1, 5);
    rig.hard_state(0, 2, 1).unwrap();
    rig.truncate(0, 3).unwrap();
    assert_eq!(put(&mut rig, 0, &copies), 3, "4 and 5 are truncated, if only in the growing batch");
    rig.drain();
    // An entry of another generation takes the place of one that was read.
    rig.entry(0, &[40; 500]).unwrap();
    assert_eq!(put(&mut rig, 0, &copies), 3, "4 is another one now");
    rig.drain();
    assert!(rig.check_all());
    rig.mark(0, 2);
    rig.low_water(0, 2).unwrap();
    assert_eq!(put(&mut rig, 0, &copies), 2, "1 is let go");
    rig.drain();
    assert_eq!(rig.wal().last(PartitionId(0)).index.0, 4, "a copy never changes the end");

    let gone = Copies {
        bytes: copies.bytes[copies.metas[..3].iter().map(|m| m.record_bytes as usize).sum()..].to_vec(),
        metas: copies.metas[3..].to_vec(),
    };
    let before = rig.wal().stats();
    assert_eq!(put(&mut rig, 0, &gone), 0);
    rig.flush();
    assert_eq!(rig.wal().stats().batches, before.batches, "nothing is written for nothing");
    assert_eq!(rig.wal().stats().moved_records, before.moved_records);

    rig.check_across_crash();
    rig.reopen();
    assert!(rig.check_all());
}

/// Of two equal copies the later one counts, at once and after a restart. Damage to the earlier one has no effect.
#[test]
fn the_later_copy_counts() {
    let mut rig = Rig::opened(2, whole());
    ten_entries(&mut rig);
    let copies = read(&mut rig, 1, 2, 3);
    assert_eq!(put(&mut rig, 1, &copies), 2);
    assert!(put_durably(&mut rig));
    // A later batch proves the copies durable.
    rig.write(0, &[99; 10]);
    rig.rest(Duration::from_millis(20));
    rig.close();
    let at = places(&mut rig, 1, 2);
    assert_eq!(at.len(), 2, "two equal copies: {at:?}");
    rig.open().unwrap();
    assert!(rig.world.flip(NODE, &at[0].0, at[0].1 + 100));
    assert!(rig.check_all(), "it is read from its later place");
    rig.close();
    rig.io = None;
    rig.open().unwrap();
    assert!(rig.lost.is_empty(), "{:?}", rig.lost);
    assert!(rig.check_all());
    // Now the later copy is the damaged one.
    rig.close();
    rig.io = None;
    assert!(rig.world.flip(NODE, &at[0].0, at[0].1 + 100), "the first is whole again");
    assert!(rig.world.flip(NODE, &at[1].0, at[1].1 + 100));
    rig.open().unwrap();
    assert!(rig.lost.is_empty(), "the earlier one is still there, and counts: {:?}", rig.lost);
    assert!(rig.check_all());
    rig.reopen();
    assert!(rig.lost.is_empty() && rig.check_all());
}

/// Crashes at every operation of writing copies, with every subset of a batch's sectors. Afterwards there are one or
/// two copies, the log is the same, and copying still works.
#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn every_crash_point_of_putting_copies() {
    let prepared = || {
        let mut rig = Rig::opened(3, whole());
        ten_entries(&mut rig);
        let copies = read(&mut rig, 0, 2, 4);
        (rig, copies)
    };
    let script = |rig: &mut Rig, copies: &Copies| {
        assert_eq!(put(rig, 0, copies), 3);
        if !put_durably(rig) {
            return;
        }
        assert_eq!(put(rig, 0, copies), 3, "a copy of a copy");
        if rig.truncate(0, 3).and_then(|()| rig.entry(0, &[50; 600])).is_ok() && put_durably(rig) {
            rig.rest(Duration::from_millis(20));
        }
    };
    let (from, to, shapes) = {
        let (mut rig, copies) = prepared();
        rig.world.watch_writes(NODE);
        let from = rig.world.disk_ops(NODE);
        script(&mut rig, &copies);
        (from, rig.world.disk_ops(NODE), rig.world.take_writes(NODE))
    };
    let (mut crashes, mut single, mut double) = (0, 0, 0);
    for boundary in from..to {
        let mut moments = vec![CrashPoint::Before, CrashPoint::Inside, CrashPoint::After];
        let shape = shapes.iter().find(|shape: &&WriteShape| shape.number == boundary);
        if let Some(shape) = shape.filter(|shape| shape.sectors <= 64 && shape.changed.count_ones() <= 8) {
            let all = (0..=shape.changed).filter(|mask| mask & !shape.changed == 0);
            moments.extend(all.map(CrashPoint::Sectors));
        }
        for moment in moments {
            let (mut rig, copies) = prepared();
            rig.world.crash_at(NODE, boundary, moment);
            script(&mut rig, &copies);
            assert!(!rig.alive(), "{boundary} {moment:?}");
            crashes += 1;
            rig.open().unwrap_or_else(|e| panic!("{boundary} {moment:?}: {e}"));
            assert!(rig.check_all());
            let before = kept(&rig.now);
            rig.close();
            match places(&mut rig, 0, 2).len() {
                1 => single += 1,
                _ => double += 1,
            }
            rig.open().unwrap();
            assert_eq!(kept(&rig.now), before, "{boundary} {moment:?}");
            let copies = read(&mut rig, 0, 2, 3);
            assert_eq!(put(&mut rig, 0, &copies), 2);
            rig.drain();
            assert!(rig.check_all());
        }
    }
    assert!(
        crashes > 50 && single > 0 && double > 0,
        "{crashes} crashes: {single} with one copy, {double} with more"
    );
}

#[test]
fn what_moves_at_this_moment_is_read_a_moment_later() {
    let mut rig = Rig::opened(9, Options { cache_bytes_max: 0, ..tiny() });
    rig.write_many(0, 4, 300);
    let copies = read(&mut rig, 0, 1, 2);
    assert_eq!(put(&mut rig, 0, &copies), 2);
    // The copies are in the growing batch now, so neither on the disk nor in the cache.
    let early = rig.start_read(0, 1, 4, 1 << 20);
    rig.tick();
    assert!(!rig.reads.contains_key(&early), "it waits");
    rig.flush();
    rig.tick();
    let run = rig.reads.remove(&early).expect("from the cache").unwrap();
    assert_eq!((run.first, run.last), (Index(1), Index(2)));
    rig.check_run(0, &run);
    rig.drain();
    assert!(rig.check_all());
}
