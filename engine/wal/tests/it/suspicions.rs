//! Regression tests: intact WALs that were reported as damaged, and openings that failed after a power cut that lost
//! nothing acknowledged.

use crate::common;
use crate::common::scripts::{busy_options, stream};
use crate::common::{DIR, NODE, Rig};
use std::path::Path;
use std::time::Duration;
use tidelog_sim::CrashPoint;
use tidelog_types::{Index, PartitionId, RecordKind, record};
use tidelog_wal::inspect::{self};
use tidelog_wal::{Options, ReadError};

/// Idle partitions whose entries are moved, and that append again after the moves.
fn busy(rig: &mut Rig, seed: u64) {
    for round in 0..4 {
        for partition in 10..(12 + seed % 7) {
            let _ = rig.entry(partition, &vec![7; 200 + 150 * (seed % 3) as usize]);
        }
        rig.drain();
        stream(rig, 1, 90 + 10 * (seed % 4), 2);
        if !rig.works() {
            return;
        }
        for partition in 10..(12 + seed % 7) {
            for index in 1..=rig.part(partition).entries.len() as u64 {
                let (header, bytes) = rig.record(partition, index);
                let _ = rig.wal().append_moved(PartitionId(partition), &bytes, &[header.meta()]);
                if index == 1 && rig.works() {
                    rig.drain();
                }
                if !rig.works() {
                    return;
                }
            }
        }
        rig.rest(Duration::from_millis(20 + round));
    }
}

fn prepared(seed: u64) -> Rig {
    let options = Options {
        log_bytes_target: (400 + 60 * (seed % 5)) << 10,
        checkpoint_every: (60 + 30 * (seed % 4)) << 10,
        spares: 1 + (seed % 2) as usize,
        ..busy_options()
    };
    Rig::opened(seed, options)
}

/// A moved copy was the first record of its partition that `verify` saw. It set the log's end, so the next ordinary
/// entry did not follow.
#[test]
fn a_moved_copy_does_not_say_where_a_log_ends() {
    for seed in 1..=14u64 {
        let mut rig = prepared(seed);
        busy(&mut rig, seed);
        rig.drain();
        rig.close();
        let report = rig.verify().unwrap();
        assert!(
            report.stopped.is_none() && !report.is_damaged(),
            "seed {seed}: {:?} {:?}",
            report.stopped,
            report.findings
        );
        rig.open().unwrap();
        assert!(rig.check_all() && rig.lost.is_empty(), "the WAL itself is sound");
    }
}

/// (file, offset, length, entries copied, epoch, whether its footer is good) of every batch.
fn batches(rig: &mut Rig) -> Vec<(String, u64, u64, u64, u64, bool)> {
    let mut found = Vec::new();
    let _ = inspect::walk(&mut rig.boot(), Path::new(DIR), Default::default(), &mut |item| match item {
        inspect::Item::Batch { file, offset, header, footer } => {
            let len = u64::from(header.total_len);
            found.push((file.display().to_string(), offset, len, 0, header.epoch, footer.is_some()));
        }
        inspect::Item::Record { header, .. } if header.kind == RecordKind::Moved => {
            found.last_mut().unwrap().3 += header.index.0;
        }
        _ => {}
    });
    found
}

/// Power fails while copies are at the WAL's end, and the last batch or the one before it is damaged. The WAL opens,
/// and opens again afterwards, whether or not the older copies still exist.
#[test]
#[ignore = "a search: `.ci/long` runs it"]
fn a_slice_of_the_copies_at_the_logs_end_that_only_an_unproven_echo_names() {
    let stride = 23;
    let (mut struck, mut gone) = (0, 0);
    for seed in 1..=14u64 {
        let (from, to) = {
            let mut rig = prepared(seed);
            let from = rig.world.disk_ops(NODE);
            busy(&mut rig, seed);
            (from, rig.world.disk_ops(NODE))
        };
        for at in (from + (seed + common::slice() as u64) % stride as u64..to).step_by(stride) {
            for which in [2usize, 1] {
                let mut rig = prepared(seed);
                rig.world.crash_at(NODE, at, CrashPoint::After);
                busy(&mut rig, seed);
                if rig.alive() {
                    continue;
                }
                rig.wal = None;
                let list = batches(&mut rig);
                if list.len() < 3 {
                    continue;
                }
                let (file, offset, len, copies, epoch, _) = list[list.len() - which].clone();
                if copies == 0 || list.last().unwrap().4 != epoch {
                    continue;
                }
                let what = format!("seed {seed}, operation {at}, last but {}", which - 1);
                rig.world.make_unreadable(NODE, &file, offset, len);
                // Nothing shows whether an unproven, unreadable last batch was complete. The batch before it is unknown
                // too if the power cut tore the last batch's footer.
                let Ok(_) = rig.open() else {
                    assert!(which == 1 || !list.last().unwrap().5, "{what}: refused");
                    continue;
                };
                struck += 1;
                gone += usize::from(!rig.lost.is_empty());
                let lost: Vec<_> = rig.lost.keys().copied().collect();
                if at % 2 == 0 {
                    rig.close();
                } else {
                    rig.world.crash(NODE);
                }
                rig.open().unwrap_or_else(|e| panic!("{what}: the next life refuses: {e}"));
                assert_eq!(rig.lost.keys().copied().collect::<Vec<_>>(), lost, "{what}: the same is lost");
                assert!(rig.check_all(), "{what}");
            }
        }
    }
    println!("{struck} logs, of {gone} the older copies were gone");
    assert!(struck > 5, "{struck}");
}

/// A bad header hides the rest of its span. A read used to report one entry, which was repaired, and the next read then
/// failed at the next entry, and so on for each of them.
#[test]
fn a_failed_read_names_all_that_a_bad_header_hides() {
    let mut rig = Rig::opened(3, Options { cache_bytes_max: 0, ..common::whole() });
    rig.hard_state(0, 1, 1).unwrap();
    let entries: Vec<_> = (0..40u8).map(|i| (1, vec![0xA0 + i % 16; 300])).collect();
    rig.records(0, &entries).unwrap();
    rig.drain();
    rig.write(1, &[1; 10]);
    let run = rig.read(0, 1, 1, 1).unwrap();
    let (bytes, meta) =
        (run.pieces.concat(), record::records(&run.pieces[0]).next().unwrap().unwrap().1.meta());
    let file = format!("{DIR}/0000000000000000.wal");
    let raw = rig.world.read_raw(NODE, &file).unwrap();
    let at = raw.windows(300).position(|w| w == [0xA0; 300]).unwrap() - 64 + 16;
    assert!(rig.world.flip(NODE, &file, at as u64));
    rig.close();
    rig.world.flip(NODE, &file, at as u64);
    rig.open().unwrap();
    assert!(rig.world.flip(NODE, &file, at as u64));
    let named = |result: Result<_, ReadError>| match result {
        Err(ReadError::Damaged { index, through, .. }) => (index.0, through.0),
        other => panic!("{other:?}"),
    };
    assert_eq!(named(rig.read(0, 1, 40, 1 << 20).map(|_| ())), (1, 40));
    assert_eq!(named(rig.read(0, 7, 9, 1 << 20).map(|_| ())), (7, 9), "of what was asked for");
    assert_eq!(rig.wal().append_moved(PartitionId(0), &bytes, &[meta]).unwrap(), 1);
    rig.flush();
    rig.rest(Duration::from_millis(30));
    assert_eq!(rig.read(0, 1, 1, 1 << 20).unwrap().last, Index(1), "this one is whole again");
    assert_eq!(named(rig.read(0, 2, 40, 1 << 20).map(|_| ())), (2, 40), "and not named any more");
}

/// The missing part of a short file is damage. Both the opening and one pass of the scrubber report it; the scrubber
/// used to retry the read for ever.
#[test]
fn a_segment_that_was_cut_short() {
    let (scrub_rate, scrub_every) = (1 << 30, Duration::from_secs(60));
    // The live entries of the first segment are not moved.
    let base = prepared(3).options;
    let options = Options { scrub_rate, scrub_every, log_bytes_target: 1 << 40, steady: false, ..base };
    let mut rig = Rig::opened(3, options);
    for partition in 10..16 {
        rig.write(partition, &[7; 3000]);
    }
    stream(&mut rig, 1, 150, 2);
    rig.rest(Duration::from_millis(100));
    let file = common::segments(&rig)[0].clone();
    let report = rig.reopen();
    assert!(report.findings.is_empty(), "{:?}", report.findings);
    assert!(report.checkpoint.is_some(), "it is old");
    rig.close();
    assert!(rig.world.truncate(NODE, &file, 16384));
    let report = rig.open().unwrap();
    assert_eq!(report.findings.len(), 1, "{report:?}");
    assert_eq!(
        (report.findings[0].offset, report.findings[0].file.display().to_string()),
        (16384, file.clone())
    );
    let before = rig.wal().scrubbed().bytes;
    rig.rest(Duration::from_secs(2));
    let scrubbed = rig.wal().scrubbed().clone();
    assert_eq!(scrubbed.passes, 1, "{before}: {scrubbed:?}");
    assert!(scrubbed.lost > 0 && !rig.lost.is_empty(), "{scrubbed:?}");
    assert!(scrubbed.bytes < 4 << 20, "{scrubbed:?}");
    assert!(rig.check_all());
    rig.heal();
    assert!(rig.check_all());
}
