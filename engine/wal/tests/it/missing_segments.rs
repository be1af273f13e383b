//! Recovery detects missing segments, including the loss of the newest written segment.
//!
//! Each recovery begins a WAL epoch, which writes to new segments only. The WAL prepares the next segment in advance,
//! so the last file is normally still empty.

use crate::common::{
    DIR, ModelHarness, NODE, SyntheticHarness, no_checkpoint_options, segments, tiny_options,
};
use std::time::Duration;
use tidelog_io::{Foreground, Op};
use tidelog_wal::{BatchDefect, OpenError, Options};

/// Ends the node's process, and durably deletes a file.
fn remove_file(harness: &mut ModelHarness, file: &str) {
    harness.io = None;
    harness.wal = None;
    let mut io = harness.world.boot(NODE);
    let mut disk = Foreground::new(&mut io);
    disk.run(Op::Remove { path: file.into() }).unwrap();
    disk.run(Op::SyncDir { path: DIR.into() }).unwrap();
    disk.finish();
}

/// A WAL that went through `epochs` WAL epochs with `entries` entries in each, and the names of its segments. The
/// epochs end in turn by a clean stop, a power loss and a kill.
fn wal_with_epochs(options: &Options, epochs: u64, entries: u8) -> (ModelHarness, Vec<String>) {
    let mut harness = ModelHarness::new(epochs, options.clone());
    for epoch in 0..epochs {
        harness.open().unwrap();
        for i in 0..entries {
            harness.write(0, &vec![i; 3000]);
        }
        match epoch % 3 {
            0 => harness.close(),
            1 => {
                harness.idle_for(Duration::from_millis(30));
                harness.world.crash(NODE);
            }
            _ => harness.world.kill(NODE),
        }
        harness.wal = None;
    }
    let files = segments(&harness);
    (harness, files)
}

/// Regression test. The WAL epoch after a restart has written one segment and prepared the next. When the written
/// segment was lost, the prepared one looked like the leftover of an unfinished recovery, so the WAL opened in its
/// earlier state.
#[test]
fn loss_of_only_written_segment_of_epoch_is_detected() {
    for options in [tiny_options(), no_checkpoint_options()] {
        for epochs in 1..=5 {
            let (mut harness, files) = wal_with_epochs(&options, epochs, 8);
            let newest_written =
                files.iter().rev().nth(1).expect("a written segment precedes the prepared one").clone();
            remove_file(&mut harness, &newest_written);
            match harness.open() {
                Err(
                    OpenError::SegmentMissing { .. }
                    | OpenError::Checkpoint { .. }
                    | OpenError::WalMissing { .. },
                ) => {}
                other => panic!("{epochs} epochs, {newest_written} is gone: {other:?}"),
            }
        }
    }
}

/// The loss of any segment with live data is detected.
#[test]
fn loss_of_any_live_segment_is_detected() {
    let mut detected = 0;
    for options in [tiny_options(), no_checkpoint_options()] {
        for (epochs, entries) in [(1, 60), (2, 70), (3, 40), (4, 90)] {
            let (_, files) = wal_with_epochs(&options, epochs, entries);
            // Skip the prepared segment.
            for file in files.iter().rev().skip(1) {
                let (mut harness, _) = wal_with_epochs(&options, epochs, entries);
                remove_file(&mut harness, file);
                match harness.open() {
                    Err(
                        OpenError::SegmentMissing { .. }
                        | OpenError::Checkpoint { .. }
                        | OpenError::BatchesLost { .. },
                    ) => detected += 1,
                    // The segment is older than the checkpoint from which recovery starts. The checkpoint lists the
                    // segment's entries, so they are reported as lost.
                    Ok(report)
                        if report.findings.iter().any(|finding| finding.reason == BatchDefect::Missing) =>
                    {
                        harness.idle_for(Duration::from_millis(200));
                        assert!(
                            !harness.lost.is_empty() && harness.check_all_entries(),
                            "{epochs} epochs, {file} is gone"
                        );
                        detected += 1;
                    }
                    // The segment had no live entries.
                    Ok(_) => assert!(harness.check_all_entries(), "{epochs} epochs, {file} is gone"),
                    other => panic!("{epochs} epochs, {file} is gone: {other:?}"),
                }
            }
        }
    }
    assert!(detected > 20, "only {detected} losses were detected");
}

/// Regression: the error had the path of the segment in place of its directory.
#[test]
fn truncated_segment_is_reported_with_its_directory() {
    let (mut harness, files) = wal_with_epochs(&no_checkpoint_options(), 1, 60);
    assert!(harness.world.truncate(NODE, &files[0], 16384));
    match harness.open() {
        Err(OpenError::SegmentMissing { dir, .. }) => assert_eq!(dir.to_str(), Some(DIR)),
        other => panic!("{other:?}"),
    }
}

/// The next segment's header records how far the WAL was durable, so a file that was restored to an older state can be
/// distinguished from one that was never written.
#[test]
fn segment_restored_to_older_state_is_detected() {
    let mut harness = ModelHarness::opened(3, no_checkpoint_options());
    let mut older_copy = None;
    while harness.wal().stats().segments < 2 {
        harness.write(0, &[3; 3000]);
        if older_copy.is_none() {
            let file = segments(&harness).into_iter().rev().nth(1).unwrap();
            older_copy = harness.world.read_raw(NODE, &file).map(|bytes| (file, bytes));
        }
    }
    harness.idle_for(Duration::from_millis(30));
    harness.close();
    let (file, bytes) = older_copy.unwrap();
    assert!(harness.world.write_raw(NODE, &file, 0, &bytes));
    match harness.open() {
        Err(OpenError::Corrupt(_) | OpenError::BatchesLost { .. }) => {}
        other => panic!("{other:?}"),
    }
}

/// Seed 22716 of the simulator: the WAL left the deleted segments between two of its periodic checks.
#[test]
fn busy_wal_fails_when_it_rolls_into_a_deleted_segment() {
    let mut harness = SyntheticHarness::new(1, SyntheticHarness::options(256 << 10), |_, _| 5000);
    harness.idle_secs(1);
    // This append triggers a check, so the next periodic one is a second away.
    harness.write([0]);
    let deleted_at = harness.world.clock(NODE).now;
    harness.files(".wal").iter().for_each(|path| assert!(harness.world.remove(NODE, path)));
    (0..60).for_each(|_| harness.write([0]));
    assert!(harness.world.clock(NODE).now.since(deleted_at) < Duration::from_secs(1));
    assert!(harness.failure.is_some());
}
