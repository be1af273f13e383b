//! A file of another WAL that has taken the place of an old file counts as corrupt, and is never served.

use crate::common::{Bare, NODE};
use std::collections::BTreeSet;
use tidelog_types::Incarnation;
use tidelog_wal::Options;

const SEGMENT: u64 = 256 << 10;
const PARTITIONS: u64 = 8;
/// The cluster tags of a WAL and of the one whose file it gets: two clusters, and two local logs.
const TAGS: [(u32, u32); 2] = [(77, 78), (0, 0)];

type Size = fn(u64, u64) -> usize;

/// A WAL with sorted files and old segments. WALs with equal sizes differ only in their identities and payloads.
fn aged(store: u64, cluster_tag: u32, size: Size) -> Bare {
    let store = Incarnation(store);
    let options = Options { store, cluster_tag, log_bytes_target: 3 * SEGMENT, ..Bare::options(SEGMENT) };
    let mut bare = Bare::new(1, options, size);
    while bare.stats().reclaimed < 2 || bare.stats().summaries < 5 {
        bare.write(0..PARTITIONS);
    }
    bare.rest(2);
    bare
}

/// Replaces the first file with this extension by the file of the same name in `other`, and returns its name.
fn replace_first(extension: &str, bare: &Bare, other: &Bare) -> String {
    let file = bare.files(extension).remove(0);
    let bytes = other.world.read_raw(NODE, &file).expect("both WALs have the file");
    assert!(bare.world.truncate(NODE, &file, 0) && bare.world.write_raw(NODE, &file, 0, &bytes));
    file
}

/// Reads everything, which checks the payloads, and returns the entries that are reported as corrupt.
fn corrupt_entries(bare: &mut Bare) -> BTreeSet<(u64, u64)> {
    (0..PARTITIONS).flat_map(|id| bare.replay(id).1.into_iter().map(move |index| (id, index))).collect()
}

fn assert_repairable(bare: &mut Bare, file: &str) {
    bare.options.scrub_rate = 64 << 20;
    bare.open().unwrap();
    bare.rest(3);
    let corrupt = corrupt_entries(bare);
    assert!(!corrupt.is_empty() && bare.damaged == corrupt, "{:?} {corrupt:?}", bare.damaged);
    bare.repair();
    bare.until(|bare| bare.files("").iter().all(|other| other != file));
    bare.crash_and_check();
}

#[test]
fn file_of_another_wal_is_never_served() {
    // The other WAL's file has the same layout, or its entries end earlier or later.
    let sizes: [Size; 3] =
        [|_, _| 3000, |id, _| if id == 7 { 2800 } else { 3000 }, |id, _| if id == 7 { 3200 } else { 3000 }];
    for (own_tag, other_tag) in TAGS {
        for (extension, size) in sizes.map(|size| (".sorted", size)).into_iter().chain([(".wal", sizes[0])]) {
            println!("tag {own_tag}, {extension}, size {}", size(7, 1));
            let mut bare = aged(1, own_tag, sizes[0]);
            let file = replace_first(extension, &bare, &aged(2, other_tag, size));
            let report = bare.verify();
            assert!(
                report.is_damaged() && report.findings.iter().any(|it| it.file.ends_with(&file)),
                "{report:?}"
            );
            bare.open().unwrap();
            assert_eq!(corrupt_entries(&mut bare).len() as u64, report.lost);
            assert_repairable(&mut bare, &file);
        }
    }
}

#[test]
fn segment_rewrite_copies_no_entry_of_another_wal() {
    for (own_tag, other_tag) in TAGS {
        let mut bare = aged(1, own_tag, |_, _| 3000);
        replace_first(".wal", &bare, &aged(2, other_tag, |_, _| 3000));
        bare.options.log_bytes_target = 0;
        bare.open().unwrap();
        bare.rest(3);
        let corrupt = corrupt_entries(&mut bare);
        assert!(bare.stats().sorted_bytes > 0 && !corrupt.is_empty());
        assert_eq!(bare.damaged, corrupt);
    }
}

#[test]
fn interrupted_copy_of_a_foreign_sorted_file_is_never_served() {
    for (own_tag, other_tag) in TAGS {
        let mut bare = aged(1, own_tag, |_, _| 3000);
        let file = replace_first(".sorted", &bare, &aged(2, other_tag, |_, _| 3000));
        assert!(bare.world.truncate(NODE, &file, 64 << 10));
        assert_repairable(&mut bare, &file);
    }
}

#[test]
fn sorted_file_that_is_overwritten_while_in_use_is_never_served() {
    let mut bare = aged(1, 77, |_, _| 3000);
    bare.check();
    replace_first(".sorted", &bare, &aged(2, 78, |_, _| 3000));
    assert!(!corrupt_entries(&mut bare).is_empty());
}

#[test]
fn summary_of_another_wal_loses_nothing_and_is_replaced() {
    for (own_tag, other_tag) in TAGS {
        let mut bare = aged(1, own_tag, |_, _| 3000);
        let file = replace_first(".summary", &bare, &aged(2, other_tag, |_, _| 3000));
        let report = bare.verify();
        assert!(!report.is_damaged() && !report.findings.is_empty(), "{report:?}");
        bare.options.scrub_rate = 64 << 20;
        bare.open().unwrap();
        bare.until(|bare| !bare.files(".summary").contains(&file));
        bare.crash_and_check();
    }
}
