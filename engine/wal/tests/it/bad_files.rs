//! Files that cannot be opened or deleted: the WAL names them, and goes on with all others.

use crate::common::{Bare, NODE};
use tidelog_sim::FileAccess;
use tidelog_wal::Options;

const SEGMENT: u64 = 256 << 10;

/// A WAL with sorted files and old segments, in which the small log 0 lies between the entries of log 1.
fn aged() -> Bare {
    let options = Options { log_bytes_target: 4 * SEGMENT, ..Bare::options(SEGMENT) };
    let mut bare = Bare::new(1, options, |partition, _| if partition == 0 { 200 } else { 3000 });
    while bare.stats().passes < 2 {
        bare.write([0, 1, 2, 1, 2, 1, 2]);
    }
    // The sources of the passes are gone after two checkpoints.
    bare.rest(4);
    bare
}

/// Writes and trims 30 segments, each of which needs a pass before it is freed.
fn churn(bare: &mut Bare) {
    for _ in 0..160 {
        bare.write([0].into_iter().chain([1; 15]));
        (1..=2).for_each(|partition| bare.trim(partition, bare.last(partition) + 1));
    }
    bare.rest(12);
    assert!(bare.works() && bare.used() <= 14, "{} segments: {:?}", bare.used(), bare.stats());
    assert_eq!(bare.damaged, [].into(), "an inaccessible file is not corrupt");
}

fn named(bare: &Bare) -> Vec<String> {
    bare.wal.bad_files().map(|file| file.path.display().to_string()).collect()
}

fn all_files(bare: &Bare) -> Vec<String> {
    bare.world.files(NODE).into_iter().map(|(path, _)| path).collect()
}

/// Regression: every pass began with this segment and was abandoned, so no space came back.
#[test]
fn a_summary_that_cannot_be_opened_is_replaced() {
    let mut bare = aged();
    let file = bare.files(".summary").remove(0);
    assert!(bare.world.set_access(NODE, &file, FileAccess::NoOpen));
    bare.open().unwrap();
    churn(&mut bare);
    assert!(!all_files(&bare).contains(&file) && named(&bare).is_empty(), "{:?}", named(&bare));
    bare.crash_and_check();
}

#[test]
fn passes_skip_a_file_that_cannot_be_opened_until_it_is_fixed() {
    // A pass, an opening or the scrubber meets the file first.
    for (extension, restarts, scrub_rate) in [(".wal", 0, 0), (".wal", 2, 0), (".sorted", 0, 64 << 20)] {
        let mut bare = aged();
        // The shortest file has entries of log 0, which is never trimmed.
        let files = bare.files(extension);
        let file = files.iter().min_by_key(|file| bare.world.read_raw(NODE, file).unwrap().len()).unwrap();
        bare.options.scrub_rate = scrub_rate;
        bare.open().unwrap();
        assert!(bare.world.set_access(NODE, file, FileAccess::NoOpen));
        (0..restarts).for_each(|_| _ = bare.open().unwrap());
        churn(&mut bare);
        assert_eq!(named(&bare), std::slice::from_ref(file));
        assert!(bare.world.set_access(NODE, file, FileAccess::Full));
        bare.rest(11);
        assert_eq!(named(&bare), [""; 0]);
        bare.crash_and_check();
    }
}

#[test]
fn a_file_that_cannot_be_deleted_costs_only_its_space() {
    for (part, restarts) in
        [".wal", ".summary", ".sorted", "free-"].into_iter().flat_map(|it| [(it, 0), (it, 1)])
    {
        let mut bare = aged();
        let file = all_files(&bare).into_iter().filter(|path| path.contains(part)).min().unwrap();
        assert!(bare.world.set_access(NODE, &file, FileAccess::Immutable));
        (0..restarts).for_each(|_| _ = bare.open().unwrap());
        bare.trim(0, bare.last(0) + 1);
        churn(&mut bare);
        assert_eq!(named(&bare), std::slice::from_ref(&file));
        for _ in 0..2 {
            bare.crash_and_check();
            bare.rest(5);
        }
        assert!(bare.world.set_access(NODE, &file, FileAccess::Full));
        bare.rest(11);
        assert!(named(&bare).is_empty() && !all_files(&bare).contains(&file), "{file}: {:?}", named(&bare));
    }
}

#[test]
fn an_opening_replaces_a_spare_that_it_cannot_open() {
    let mut bare = aged();
    let file = all_files(&bare).into_iter().find(|path| path.contains("free-")).unwrap();
    assert!(bare.world.set_access(NODE, &file, FileAccess::NoOpen));
    bare.crash_and_check();
    assert!(!all_files(&bare).contains(&file) && named(&bare).is_empty());
}
