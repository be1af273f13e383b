//! Files that cannot be opened or deleted: the WAL reports them, and keeps working with all other files.
//!
//! A WAL directory has four kinds of files:
//! - segments (`.wal`);
//! - summaries (`.summary`), the on-disk indexes of old segments;
//! - sorted segments (`.sorted`), into which a segment rewrite copies live entries so that it can free their old
//!   segments;
//! - spares (`free-*`), which are kept ready to become new segments.

use crate::common::{NODE, SyntheticHarness};
use tidelog_sim::FileAccess;
use tidelog_wal::Options;

const SEGMENT_BYTES: u64 = 256 << 10;

/// A WAL with sorted segments and old segments, in which the entries of the small log 0 are interleaved with those of
/// log 1.
fn aged_wal() -> SyntheticHarness {
    let options =
        Options { interleaved_budget: 4 * SEGMENT_BYTES, ..SyntheticHarness::options(SEGMENT_BYTES) };
    let mut harness =
        SyntheticHarness::new(1, options, |partition, _| if partition == 0 { 200 } else { 3000 });
    while harness.stats().rewrites < 2 {
        harness.write([0, 1, 2, 1, 2, 1, 2]);
    }
    // The segments that the rewrites have copied are reclaimed only after two more checkpoints.
    harness.idle_secs(4);
    harness
}

/// Writes and trims 30 segments, and checks that their space is reclaimed. Each segment needs a rewrite before it is
/// freed, because it also has entries of log 0, which is not trimmed.
fn churn(harness: &mut SyntheticHarness) {
    for _ in 0..160 {
        harness.write([0].into_iter().chain([1; 15]));
        (1..=2).for_each(|partition| harness.trim(partition, harness.last_index(partition) + 1));
    }
    harness.idle_secs(12);
    assert!(
        harness.is_running() && harness.used_segments() <= 14,
        "{} segments: {:?}",
        harness.used_segments(),
        harness.stats()
    );
    assert_eq!(harness.corrupt, [].into(), "an inaccessible file is not corrupt");
}

/// The files that the WAL currently reports as inaccessible.
fn reported_files(harness: &SyntheticHarness) -> Vec<String> {
    harness.wal.bad_files().map(|file| file.path.display().to_string()).collect()
}

fn all_files(harness: &SyntheticHarness) -> Vec<String> {
    harness.world.files(NODE).into_iter().map(|(path, _)| path).collect()
}

/// Regression test: every segment rewrite began with the segment whose summary could not be opened, and was abandoned,
/// so no space was reclaimed.
#[test]
fn unopenable_summary_is_replaced() {
    let mut harness = aged_wal();
    let file = harness.files(".summary").remove(0);
    assert!(harness.world.set_access(NODE, &file, FileAccess::NoOpen));
    harness.open().unwrap();
    churn(&mut harness);
    assert!(
        !all_files(&harness).contains(&file) && reported_files(&harness).is_empty(),
        "{:?}",
        reported_files(&harness)
    );
    harness.crash_and_check();
}

/// Regression test: a read mistook a summary that was never written for a corrupt one, which raised the corruption
/// alarm. A full disk leaves a segment without a summary in the same way.
#[test]
fn segment_without_summary_is_replaced_but_is_not_corrupt() {
    let options = Options { interleaved_budget: u64::MAX, ..SyntheticHarness::options(SEGMENT_BYTES) };
    let mut harness = SyntheticHarness::new(1, options, |_, _| 3000);
    let summary = harness.files(".wal").remove(0).replace(".wal", ".summary");
    harness.create_file(&summary);
    assert!(harness.world.set_access(NODE, &summary, FileAccess::Immutable));
    (0..30).for_each(|_| harness.write([0; 15]));
    harness.idle_secs(2);
    assert_eq!(harness.stats().rewrites, 0);
    harness.check_all_entries();
    harness.idle_secs(2);
    assert_eq!((harness.stats().rewrites, harness.wal.scrub_stats().rewritten), (1, 0));
    harness.crash_and_check();
}

#[test]
fn rewrites_skip_unopenable_file_until_it_is_fixed() {
    // The file is first encountered by a segment rewrite, by recovery or by the scrubber (which reads all files in the
    // background).
    for (extension, restarts, scrub_rate) in [(".wal", 0, 0), (".wal", 2, 0), (".sorted", 0, 64 << 20)] {
        let mut harness = aged_wal();
        // The shortest file has entries of log 0, which is never trimmed.
        let files = harness.files(extension);
        let file = files.iter().min_by_key(|file| harness.world.read_raw(NODE, file).unwrap().len()).unwrap();
        harness.options.scrub_rate = scrub_rate;
        harness.open().unwrap();
        assert!(harness.world.set_access(NODE, file, FileAccess::NoOpen));
        (0..restarts).for_each(|_| _ = harness.open().unwrap());
        churn(&mut harness);
        assert_eq!(reported_files(&harness), std::slice::from_ref(file));
        assert!(harness.world.set_access(NODE, file, FileAccess::Full));
        // The WAL retries an inaccessible file every ten seconds.
        harness.idle_secs(11);
        assert_eq!(reported_files(&harness), [""; 0]);
        harness.crash_and_check();
    }
}

#[test]
fn undeletable_file_costs_only_its_space() {
    for (pattern, restarts) in
        [".wal", ".summary", ".sorted", "free-"].into_iter().flat_map(|pattern| [(pattern, 0), (pattern, 1)])
    {
        let mut harness = aged_wal();
        let file = all_files(&harness).into_iter().filter(|path| path.contains(pattern)).min().unwrap();
        assert!(harness.world.set_access(NODE, &file, FileAccess::Immutable));
        (0..restarts).for_each(|_| _ = harness.open().unwrap());
        harness.trim(0, harness.last_index(0) + 1);
        churn(&mut harness);
        assert_eq!(reported_files(&harness), std::slice::from_ref(&file));
        for _ in 0..2 {
            harness.crash_and_check();
            harness.idle_secs(5);
        }
        assert!(harness.world.set_access(NODE, &file, FileAccess::Full));
        // The WAL retries an inaccessible file every ten seconds.
        harness.idle_secs(11);
        assert!(
            reported_files(&harness).is_empty() && !all_files(&harness).contains(&file),
            "{file}: {:?}",
            reported_files(&harness)
        );
    }
}

#[test]
fn recovery_replaces_unopenable_spare() {
    let mut harness = aged_wal();
    let file = all_files(&harness).into_iter().find(|path| path.contains("free-")).unwrap();
    assert!(harness.world.set_access(NODE, &file, FileAccess::NoOpen));
    harness.crash_and_check();
    assert!(!all_files(&harness).contains(&file) && reported_files(&harness).is_empty());
}
