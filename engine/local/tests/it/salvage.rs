//! Corruption in a local log's obsolete data, lost tails, and the *salvage* that copies the intact data into a new log.
//!
//! The `Harness` runs the log on a simulated disk, next to a reference model. `harness.append(group, lengths)` appends
//! one random entry of each length, and changes are given as `(group, change)` pairs. `harness.recover` reopens and
//! checks the log, and returns the number of unacknowledged writes that were lost. In the WAL, a write consists of its
//! entries and a commit, and the values of keys are in the commit.

use crate::harness::{Change, DIR, Harness, NODE, SEED, random_bytes, seeds};
use std::time::Duration;
use tidelog_local::salvage::{Report, copy_unlocked};
use tidelog_local::{Bytes, Error};
use tidelog_sim::CrashPoint;

const NEW_DIR: &str = "/data/new";
/// Functions that map the file offset of a payload to an offset to corrupt: in the payload itself, in the 64-byte
/// record header before it, and in the header of its WAL batch, which is at the start of the page.
const CORRUPTION_SITES: [fn(u64) -> u64; 3] =
    [|offset| offset, |offset| offset - 30, |offset| offset / 4096 * 4096 + 20];
const SHUTDOWNS: [fn(&mut Harness); 2] = [Harness::close, Harness::lose_power];

/// Writes the changes as a separate WAL batch, and idles until a sync marker records that this batch is durable.
/// Recovery then cannot take corruption in the batch for a torn write.
fn write_durably(harness: &mut Harness, changes: impl IntoIterator<Item = (u64, Change)>) {
    harness.write(changes).unwrap();
    harness.wait_durable();
    harness.run_for(Duration::from_millis(10));
}

/// Returns a log whose groups 1 and 2 each have three entries and a key, together with the second entry of group 1.
fn populated_log() -> (Harness, Bytes) {
    let mut harness = Harness::opened(SEED);
    for index in 0..3 {
        let [entry_1, entry_2, vote] = [64; 3].map(|len| random_bytes(&mut harness.random, len));
        let appends = [(1, Change::Append(index, vec![entry_1])), (2, Change::Append(index, vec![entry_2]))];
        write_durably(
            &mut harness,
            appends.into_iter().chain([1, 2].map(|id| (id, Change::Put("a", vote.clone())))),
        );
    }
    let entry = harness.model()[&1].entries[&1].clone();
    (harness, entry)
}

/// Salvages the log from `DIR` into `NEW_DIR`, in a new process.
fn copy_log(harness: &Harness) -> Result<Report, Error> {
    copy_unlocked(Box::new(harness.world.boot(NODE)), DIR.as_ref(), NEW_DIR.as_ref())
}

/// The content and the path of each file of the original log.
fn source_files(harness: &Harness) -> Vec<(Option<Vec<u8>>, String)> {
    let paths = harness.world.files(NODE).into_iter().filter(|(path, _)| path.starts_with(DIR));
    paths.map(|(path, _)| (harness.world.read_raw(NODE, &path), path)).collect()
}

fn assert_open_fails(harness: &mut Harness) {
    let files_before = source_files(harness);
    let error = harness.open().unwrap_err();
    assert!(matches!(error, Error::Corrupt { .. }) && !error.is_retryable(), "{error}");
    assert!(files_before == source_files(harness), "a failed open changes nothing");
}

/// Salvages the log, opens the copy, and checks that it is missing exactly what the report says.
fn salvage(harness: &mut Harness) -> Report {
    let report = copy_log(harness).unwrap();
    harness.lose_power();
    harness.options.dir = NEW_DIR.into();
    harness.open().unwrap();
    let contents = harness.contents().unwrap();
    assert!(contents.iter().all(|(id, group)| group.bounds().eq(report.groups[id].kept.clone())));
    if !report.may_be_outdated {
        assert!(contents.keys().eq(harness.model().keys()), "{report:?}");
        for (id, group) in harness.model() {
            let kept = group.entries.iter().filter(|(index, _)| !report.groups[id].lost.contains(index));
            assert!(kept.eq(&contents[id].entries) && group.keys == contents[id].keys, "{report:?}");
        }
    }
    report
}

#[test]
fn corruption_in_dropped_purged_or_truncated_entries_is_harmless() {
    for removal in [Change::Drop, Change::Purge(2), Change::Truncate(1)] {
        for (site, shut_down) in
            CORRUPTION_SITES.into_iter().flat_map(|site| SHUTDOWNS.map(|shut_down| (site, shut_down)))
        {
            let (mut harness, entry) = populated_log();
            write_durably(&mut harness, [(1, removal.clone())]);
            shut_down(&mut harness);
            harness.corrupt_near(&entry, site);
            // Recover three times. In between, write a little, and then enough to start new segments and a checkpoint.
            for entry_lengths in [&[100][..], &[8000; 70], &[]] {
                harness.recover_without_loss(&format!("{removal:?}"));
                harness.append(1, entry_lengths).unwrap();
                harness.wait_durable();
            }
        }
    }
}

#[test]
fn corrupt_commit_before_clean_close_is_harmless() {
    for site in CORRUPTION_SITES {
        let (mut harness, _) = populated_log();
        let overwritten = random_bytes(&mut harness.random, 64);
        write_durably(&mut harness, [(1, Change::Put("a", overwritten.clone()))]);
        write_durably(&mut harness, [(1, Change::Put("a", "new".into()))]);
        harness.close();
        harness.corrupt_near(&overwritten, site);
        for _ in 0..3 {
            harness.recover_without_loss("an overwritten key");
            harness.run_workload(2);
        }
    }
}

#[test]
fn corrupt_entry_loses_only_tail_of_its_group() {
    // A corrupt batch header is left out, because it affects more than the one entry.
    for (site, shut_down) in
        CORRUPTION_SITES[..2].iter().flat_map(|site| SHUTDOWNS.map(|shut_down| (*site, shut_down)))
    {
        let (mut harness, entry) = populated_log();
        shut_down(&mut harness);
        harness.corrupt_near(&entry, site);
        assert_open_fails(&mut harness);
        let report = salvage(&mut harness);
        assert!(report.rejection.is_some() && !report.may_be_outdated && !report.is_lossless());
        assert_eq!(report.groups[&1].lost, 1..3);
        assert_eq!(report.groups[&2].kept, 0..3);
    }
}

#[test]
fn salvage_finds_entries_after_corrupt_header_of_purged_entry() {
    let mut harness = Harness::opened(SEED);
    harness.append(1, &[64; 4]).unwrap();
    let purged_entry = harness.model()[&1].entries[&0].clone();
    write_durably(&mut harness, [(1, Change::Purge(2))]);
    harness.kill();
    harness.corrupt_near(&purged_entry, CORRUPTION_SITES[1]);
    assert!(salvage(&mut harness).is_lossless());
}

#[test]
fn salvage_reports_outdated_keys_and_undone_truncations() {
    let (mut harness, _) = populated_log();
    let model_before = harness.model().clone();
    let vote = random_bytes(&mut harness.random, 64);
    write_durably(&mut harness, [(1, Change::Put("a", vote.clone()))]);
    write_durably(
        &mut harness,
        [(2, Change::Truncate(1)), (2, Change::Append(1, vec!["new".into()])), (2, Change::Remove("a"))],
    );
    harness.kill();
    // This corrupts the first of the two commits. The second is intact, but cannot be applied after the gap.
    harness.corrupt(&vote);
    assert_open_fails(&mut harness);
    let report = salvage(&mut harness);
    let group_2 = &report.groups[&2];
    assert!(report.may_be_outdated && group_2.undoes_removal && group_2.outdated_keys.contains(&b"a"[..]));
    assert_eq!(harness.contents(), Ok(model_before));
}

#[test]
fn lost_tail_after_clean_close_is_detected() {
    for loses_close_state in [false, true] {
        let (mut harness, _) = populated_log();
        let path = harness.segments().remove(0);
        let old_content = harness.world.read_raw(NODE, &path).unwrap();
        write_durably(
            &mut harness,
            [(1, Change::Append(3, vec!["last".into()])), (2, Change::Put("a", "new".into()))],
        );
        harness.close();
        // Restoring the segment's old content loses the last write.
        assert!(harness.world.write_raw(NODE, &path, 0, &old_content));
        // A clean close saves the state of all groups in the file `closed`. Without it, the lost write is unknown.
        assert!(!loses_close_state || harness.world.flip_bit(NODE, format!("{DIR}/closed"), 20));
        assert_open_fails(&mut harness);
        let report = salvage(&mut harness);
        assert_eq!(report.may_be_outdated, loses_close_state);
        assert_eq!(report.groups[&1].kept, 0..3);
    }
}

#[test]
fn salvage_does_not_mistake_truncated_entry_for_its_replacement() {
    for shut_down in SHUTDOWNS {
        let (mut harness, _) = populated_log();
        // This write needs several WAL batches. Kill the process after two of them, so that recovery truncates its
        // entries, which stay intact on the disk. The next entry reuses the index of the first of them, and is then
        // corrupted.
        harness.append(1, &[4000; 60]).unwrap();
        let log = harness.log();
        let syncs_before = harness.log().metrics().unwrap().syncs;
        while log.metrics().unwrap().syncs < syncs_before + 2 && harness.tick() {}
        assert_eq!(harness.recover("the write has no commit"), 1);
        let entry = random_bytes(&mut harness.random, 64);
        write_durably(&mut harness, [(1, Change::Append(3, vec![entry.clone()]))]);
        shut_down(&mut harness);
        harness.corrupt(&entry);
        assert_eq!(salvage(&mut harness).groups[&1].lost, 3..4);
    }
}

#[test]
#[ignore = "a randomized search: `cargo xtask sim` runs it"]
fn salvage_handles_any_missing_truncated_or_overwritten_file() {
    for (seed, is_closed) in seeds(1).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut harness = Harness::opened(seed);
        // Build a log that spans several opens, and has old entries, which the WAL copies into `.sorted` files.
        for _ in 0..3 {
            harness.recover("while building the log");
            harness.append(9, &[300, 20_000]).unwrap();
            harness.run_workload(25);
            harness.run_for(Duration::from_secs(20));
        }
        if is_closed {
            harness.close()
        } else {
            harness.lose_power()
        }
        let image = harness.world.disk_image(NODE);
        let files = harness.world.files(NODE);
        assert!(seed > 1 || files.iter().any(|(path, _)| path.ends_with(".sorted")), "{files:?}");
        assert!(salvage(&mut harness).is_lossless());
        // Remove, truncate or overwrite each file in turn, except for the unused, preallocated segments (`free-*`).
        for (path, len) in files.iter().filter(|(path, _)| !path.contains("free-")) {
            for fault in 0..3 {
                harness.kill();
                harness.world.restore_image(NODE, &image);
                match fault {
                    0 => harness.world.remove(NODE, path),
                    1 => harness.world.truncate(NODE, path, len / 2),
                    _ => harness.world.write_raw(NODE, path, 0, &[7; 20_000]),
                };
                let report = salvage(&mut harness);
                // After a clean close, the final state is known unless the identity file (`local-*`) was hit.
                assert!(!is_closed || !report.may_be_outdated || path.contains("local-"), "{path}");
            }
        }
    }
}

#[test]
fn files_of_another_log_are_neither_read_nor_salvaged() {
    // Group 2 keeps filling and freeing segments, so the WAL copies the entries of group 1 into a `.sorted` file.
    let aged_log = |seed| {
        let mut harness = Harness::opened(seed);
        for round in 0..60 {
            harness.append(1, &[500]).unwrap();
            harness.append(2, &[8000; 4]).unwrap();
            write_durably(&mut harness, [(2, Change::Purge(4 * round))]);
        }
        harness.run_for(Duration::from_secs(20));
        harness.close();
        harness
    };
    let mut harness = aged_log(1);
    let other_harness = aged_log(2);
    // Replace that file with the file of the same name from the other log.
    let (path, _) =
        harness.world.files(NODE).into_iter().find(|(path, _)| path.ends_with(".sorted")).unwrap();
    assert!(harness.world.write_raw(NODE, &path, 0, &other_harness.world.read_raw(NODE, &path).unwrap()));
    harness.open().unwrap();
    assert!(matches!(harness.contents(), Err(Error::Corrupt { .. })));
    harness.close();
    let report = salvage(&mut harness);
    assert!(!report.may_be_outdated && !report.groups[&1].lost.is_empty(), "{report:?}");
}

#[test]
fn power_loss_during_salvage_preserves_source_and_rejects_partial_copy() {
    let (mut harness, entry) = populated_log();
    harness.close();
    harness.corrupt(&entry);
    let image = harness.world.disk_image(NODE);
    let files_before = source_files(&harness);
    let report = copy_log(&harness).unwrap();
    let op_count = harness.world.disk_ops(NODE);
    assert!(matches!(copy_log(&harness), Err(Error::Options { .. })), "a complete log is not replaced");
    harness.options.dir = NEW_DIR.into();
    let expected = harness.open().and_then(|()| harness.contents()).unwrap();
    for op_index in 0..op_count {
        for crash_point in [CrashPoint::Inside, CrashPoint::After] {
            harness.kill();
            harness.world.restore_image(NODE, &image);
            harness.world.crash_at(NODE, op_index, crash_point);
            let _ = copy_log(&harness);
            harness.lose_power();
            let is_empty = !harness.world.files(NODE).iter().any(|(path, _)| path.starts_with(NEW_DIR));
            // Unless the copy was complete before the power loss, the salvage must be repeated.
            if is_empty || harness.open() == Err(Error::UnfinishedSalvage { dir: NEW_DIR.into() }) {
                assert_eq!(salvage(&mut harness), report);
            }
            assert!(
                harness.contents().unwrap() == expected && source_files(&harness) == files_before,
                "the copy or the source is wrong after a crash {crash_point:?} operation {op_index}"
            );
        }
    }
}

#[test]
fn power_loss_during_close_loses_nothing() {
    let (mut reference, _) = populated_log();
    let first_op = reference.world.disk_ops(NODE);
    reference.close();
    for op_index in first_op..reference.world.disk_ops(NODE) {
        for crash_point in [CrashPoint::Inside, CrashPoint::After] {
            let (mut harness, _) = populated_log();
            harness.world.crash_at(NODE, op_index, crash_point);
            // The power fails during the first close. The second close, after recovery, is undisturbed.
            for _ in 0..2 {
                harness.close();
                harness.recover_without_loss(&format!("{crash_point:?} {op_index}"));
            }
        }
    }
}
