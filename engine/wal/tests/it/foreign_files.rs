//! If an old file is replaced by a file of another WAL, it counts as corrupt and is never served.
//!
//! The old files are segments (`.wal`), their summaries (`.summary`, on-disk indexes), and sorted segments (`.sorted`),
//! into which a segment rewrite copies the live entries of old segments. A WAL recognises its own files by the cluster
//! tag in each record and by the incarnation of its data directory.

use crate::common::{NODE, SyntheticHarness};
use std::collections::BTreeSet;
use tidelog_types::Incarnation;
use tidelog_wal::Options;

const SEGMENT_BYTES: u64 = 256 << 10;
const PARTITIONS: u64 = 8;
const OWN_INCARNATION: u64 = 1;
const OTHER_INCARNATION: u64 = 2;
/// The cluster tags of a WAL and of the WAL that the foreign file comes from: first two different clusters, then two
/// standalone WALs (`LocalLog`), which belong to no cluster and so have the tag 0.
const CLUSTER_TAGS: [(u32, u32); 2] = [(77, 78), (0, 0)];

/// Returns the payload size of an entry, given its partition and index.
type PayloadSizeFn = fn(u64, u64) -> usize;

/// A WAL with sorted segments and old segments. WALs with equal payload sizes differ only in their identities and
/// payloads.
fn aged_wal(incarnation: u64, cluster_tag: u32, payload_size: PayloadSizeFn) -> SyntheticHarness {
    let incarnation = Incarnation(incarnation);
    let options = Options {
        incarnation,
        cluster_tag,
        interleaved_budget: 3 * SEGMENT_BYTES,
        ..SyntheticHarness::options(SEGMENT_BYTES)
    };
    let mut harness = SyntheticHarness::new(1, options, payload_size);
    while harness.stats().reclaimed < 2 || harness.stats().summaries < 5 {
        harness.write(0..PARTITIONS);
    }
    harness.idle_secs(2);
    // The oldest segment must still be needed, and not only await the checkpoint that releases it after a rewrite.
    while harness.files(".summary").len() as u64 > harness.stats().unsorted_bytes / SEGMENT_BYTES {
        harness.write(0..PARTITIONS);
        harness.idle_secs(2);
    }
    harness
}

/// Replaces the first file with this extension with the file of the same name in `other_wal`, and returns its name.
fn replace_first(extension: &str, harness: &SyntheticHarness, other_wal: &SyntheticHarness) -> String {
    let file = harness.files(extension).remove(0);
    let bytes = other_wal.world.read_raw(NODE, &file).expect("both WALs have the file");
    assert!(harness.world.truncate(NODE, &file, 0) && harness.world.write_raw(NODE, &file, 0, &bytes));
    file
}

/// Reads everything, which checks the payloads, and returns the entries that are reported as corrupt, as (partition,
/// index).
fn corrupt_entries(harness: &mut SyntheticHarness) -> BTreeSet<(u64, u64)> {
    (0..PARTITIONS)
        .flat_map(|id| harness.corrupt_indexes(id).into_iter().map(move |index| (id, index)))
        .collect()
}

/// Checks that the scrubber (the background check of all files) reports exactly the unreadable entries, and that `file`
/// is removed once they are repaired.
fn assert_repairable(harness: &mut SyntheticHarness, file: &str) {
    harness.options.scrub_rate = 64 << 20;
    harness.open().unwrap();
    harness.idle_secs(3);
    let corrupt = corrupt_entries(harness);
    assert!(!corrupt.is_empty() && harness.corrupt == corrupt, "{:?} {corrupt:?}", harness.corrupt);
    harness.repair();
    harness.run_until(|harness| harness.files("").iter().all(|path| path != file));
    harness.crash_and_check();
}

#[test]
fn file_of_another_wal_is_never_served() {
    // The other WAL's file has the same layout, or its entries end earlier or later.
    let payload_sizes: [PayloadSizeFn; 3] =
        [|_, _| 3000, |id, _| if id == 7 { 2800 } else { 3000 }, |id, _| if id == 7 { 3200 } else { 3000 }];
    for (own_tag, other_tag) in CLUSTER_TAGS {
        for (extension, payload_size) in payload_sizes
            .map(|payload_size| (".sorted", payload_size))
            .into_iter()
            .chain([(".wal", payload_sizes[0])])
        {
            println!("tag {own_tag}, {extension}, size {}", payload_size(7, 1));
            let mut harness = aged_wal(OWN_INCARNATION, own_tag, payload_sizes[0]);
            let file =
                replace_first(extension, &harness, &aged_wal(OTHER_INCARNATION, other_tag, payload_size));
            let report = harness.verify();
            assert!(
                report.is_corrupt() && report.findings.iter().any(|finding| finding.file.ends_with(&file)),
                "{report:?}"
            );
            harness.open().unwrap();
            assert_eq!(corrupt_entries(&mut harness).len() as u64, report.lost);
            assert_repairable(&mut harness, &file);
        }
    }
}

#[test]
fn segment_rewrite_copies_no_entry_of_another_wal() {
    for (own_tag, other_tag) in CLUSTER_TAGS {
        let mut harness = aged_wal(OWN_INCARNATION, own_tag, |_, _| 3000);
        replace_first(".wal", &harness, &aged_wal(OTHER_INCARNATION, other_tag, |_, _| 3000));
        // A budget of 0 starts a rewrite of all old segments.
        harness.options.interleaved_budget = 0;
        harness.open().unwrap();
        harness.idle_secs(3);
        let corrupt = corrupt_entries(&mut harness);
        assert!(harness.stats().rewrite_written_bytes > 0 && !corrupt.is_empty());
        assert_eq!(harness.corrupt, corrupt);
    }
}

#[test]
fn partial_copy_of_foreign_sorted_segment_is_never_served() {
    for (own_tag, other_tag) in CLUSTER_TAGS {
        let mut harness = aged_wal(OWN_INCARNATION, own_tag, |_, _| 3000);
        let file = replace_first(".sorted", &harness, &aged_wal(OTHER_INCARNATION, other_tag, |_, _| 3000));
        assert!(harness.world.truncate(NODE, &file, 64 << 10));
        assert_repairable(&mut harness, &file);
    }
}

#[test]
fn sorted_segment_overwritten_while_in_use_is_never_served() {
    let (own_tag, other_tag) = CLUSTER_TAGS[0];
    let mut harness = aged_wal(OWN_INCARNATION, own_tag, |_, _| 3000);
    harness.check_all_entries();
    replace_first(".sorted", &harness, &aged_wal(OTHER_INCARNATION, other_tag, |_, _| 3000));
    assert!(!corrupt_entries(&mut harness).is_empty());
}

#[test]
fn summary_of_another_wal_loses_nothing_and_is_replaced() {
    for (own_tag, other_tag) in CLUSTER_TAGS {
        let mut harness = aged_wal(OWN_INCARNATION, own_tag, |_, _| 3000);
        let file = replace_first(".summary", &harness, &aged_wal(OTHER_INCARNATION, other_tag, |_, _| 3000));
        let report = harness.verify();
        assert!(!report.is_corrupt() && !report.findings.is_empty(), "{report:?}");
        harness.options.scrub_rate = 64 << 20;
        harness.open().unwrap();
        harness.run_until(|harness| !harness.files(".summary").contains(&file));
        harness.crash_and_check();
    }
}
