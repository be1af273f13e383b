//! Evidence of missing files: the loss of the newest written segment is noticed.

use crate::common::{DIR, NODE, Rig, segments, tiny, whole};
use std::time::Duration;
use tidelog_io::{Foreground, Op};
use tidelog_wal::{BatchDefect, OpenError, Options};

fn remove(rig: &mut Rig, file: &str) {
    rig.io = None;
    rig.wal = None;
    let mut io = rig.world.node(NODE);
    let mut fg = Foreground::new(&mut io);
    fg.run(Op::Remove { path: file.into() }).unwrap();
    fg.run(Op::SyncDir { path: DIR.into() }).unwrap();
    fg.finish();
}

/// A WAL of `lives` epochs with some entries in each, and the names of its segments.
fn lived(options: &Options, lives: u64, entries: u8) -> (Rig, Vec<String>) {
    let mut rig = Rig::new(lives, options.clone());
    for life in 0..lives {
        rig.open().unwrap();
        for i in 0..entries {
            rig.write(0, &vec![i; 3000]);
        }
        match life % 3 {
            0 => rig.close(),
            1 => {
                rig.rest(Duration::from_millis(30));
                rig.world.crash(NODE);
            }
            _ => rig.world.kill(NODE),
        }
        rig.wal = None;
    }
    let files = segments(&rig);
    (rig, files)
}

/// Regression test. The epoch after a restart has written one segment and prepared the next. Without the first, the
/// second looked like the leftover of an unfinished opening, and the WAL opened in its earlier state.
#[test]
fn the_only_written_segment_of_an_epoch_does_not_vanish_in_silence() {
    for options in [tiny(), whole()] {
        for lives in 1..=5 {
            let (mut rig, files) = lived(&options, lives, 8);
            let newest =
                files.iter().rev().nth(1).expect("the newest written one, and a prepared one").clone();
            remove(&mut rig, &newest);
            match rig.open() {
                Err(OpenError::Missing { .. } | OpenError::Checkpoint { .. } | OpenError::Gone { .. }) => {}
                other => panic!("{lives} lives, {newest} is gone: {other:?}"),
            }
        }
    }
}

/// The loss of any segment with live data is noticed.
#[test]
fn no_written_segment_vanishes_in_silence() {
    let mut missed = 0;
    for options in [tiny(), whole()] {
        for (lives, entries) in [(1, 60), (2, 70), (3, 40), (4, 90)] {
            let (_, files) = lived(&options, lives, entries);
            for file in files.iter().rev().skip(1) {
                let (mut rig, _) = lived(&options, lives, entries);
                remove(&mut rig, file);
                match rig.open() {
                    Err(
                        OpenError::Missing { .. } | OpenError::Checkpoint { .. } | OpenError::Lost { .. },
                    ) => missed += 1,
                    // The checkpoint names its entries, which are reported.
                    Ok(report)
                        if report.findings.iter().any(|finding| finding.why == BatchDefect::Missing) =>
                    {
                        rig.rest(Duration::from_millis(200));
                        assert!(!rig.lost.is_empty() && rig.check_all(), "{lives} lives, {file} is gone");
                        missed += 1;
                    }
                    // Nothing live was in it.
                    Ok(_) => assert!(rig.check_all(), "{lives} lives, {file} is gone"),
                    other => panic!("{lives} lives, {file} is gone: {other:?}"),
                }
            }
        }
    }
    assert!(missed > 20, "{missed}");
}

/// The next segment's header records how far the WAL was durable. So a file restored to an older state is told from one
/// that was never written.
#[test]
fn the_newest_segment_is_not_what_it_was_before() {
    let mut rig = Rig::opened(3, whole());
    let mut older = None;
    while rig.wal().stats().segments < 2 {
        rig.write(0, &[3; 3000]);
        if older.is_none() {
            let file = segments(&rig).into_iter().rev().nth(1).unwrap();
            older = rig.world.read_raw(NODE, &file).map(|bytes| (file, bytes));
        }
    }
    rig.rest(Duration::from_millis(30));
    rig.close();
    let (file, bytes) = older.unwrap();
    assert!(rig.world.write_raw(NODE, &file, 0, &bytes));
    match rig.open() {
        Err(OpenError::Damaged(_) | OpenError::Lost { .. }) => {}
        other => panic!("{other:?}"),
    }
}
