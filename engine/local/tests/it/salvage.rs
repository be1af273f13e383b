//! Damage in dead data, lost ends, and the salvage of the rest.

use crate::rig::{DIR, NODE, Rig, Step, noise, seeds};
use std::time::Duration;
use tidelog_local::salvage::{Report, copy_unlocked};
use tidelog_local::{Bytes, Error};
use tidelog_sim::CrashPoint;

const NEW: &str = "/data/new";
/// From the offset of a payload: the payload, the header of its record, and the header of its batch.
const PLACES: [fn(u64) -> u64; 3] = [|at| at, |at| at - 30, |at| at / 4096 * 4096 + 20];
const ENDS: [fn(&mut Rig); 2] = [Rig::close, Rig::cut_power];

/// Writes a batch of its own, and lets a sync marker prove it.
fn commit(rig: &mut Rig, steps: impl IntoIterator<Item = (u64, Step)>) {
    rig.write(steps).unwrap();
    rig.settle();
    rig.rest(Duration::from_millis(10));
}

/// A log whose groups 1 and 2 have three entries and a key. The second entry of group 1 is returned.
fn filled() -> (Rig, Bytes) {
    let mut rig = Rig::opened(1);
    for index in 0..3 {
        let [one, two, vote] = [64; 3].map(|len| noise(&mut rig.random, len));
        let appends = [(1, Step::Append(index, vec![one])), (2, Step::Append(index, vec![two]))];
        commit(&mut rig, appends.into_iter().chain([1, 2].map(|id| (id, Step::Put("a", vote.clone())))));
    }
    let entry = rig.model()[&1].entries[&1].clone();
    (rig, entry)
}

fn copy(rig: &Rig) -> Result<Report, Error> {
    copy_unlocked(Box::new(rig.world.node(NODE)), DIR.as_ref(), NEW.as_ref())
}

fn old_files(rig: &Rig) -> Vec<(Option<Vec<u8>>, String)> {
    let paths = rig.world.files(NODE).into_iter().filter(|(path, _)| path.starts_with(DIR));
    paths.map(|(path, _)| (rig.world.read_raw(NODE, &path), path)).collect()
}

fn assert_refused(rig: &mut Rig) {
    let (before, error) = (old_files(rig), rig.open().unwrap_err());
    assert!(matches!(error, Error::Damaged { .. }) && !error.is_retryable(), "{error}");
    assert!(before == old_files(rig), "a refused opening changes nothing");
}

/// Salvages the log, opens the copy, and checks that it lacks exactly what the report says.
fn salvage(rig: &mut Rig) -> Report {
    let report = copy(rig).unwrap();
    rig.cut_power();
    rig.options.dir = NEW.into();
    rig.open().unwrap();
    let found = rig.contents().unwrap();
    assert!(found.iter().all(|(id, group)| group.bounds().eq(report.groups[id].kept.clone())));
    if !report.may_be_outdated {
        assert!(found.keys().eq(rig.model().keys()), "{report:?}");
        for (id, group) in rig.model() {
            let kept = group.entries.iter().filter(|(index, _)| !report.groups[id].lost.contains(index));
            assert!(kept.eq(&found[id].entries) && group.keys == found[id].keys, "{report:?}");
        }
    }
    report
}

#[test]
fn damage_in_dropped_purged_or_truncated_entries_is_no_error() {
    for removal in [Step::Drop, Step::Purge(2), Step::Truncate(1)] {
        for (place, end) in PLACES.into_iter().flat_map(|place| ENDS.map(|end| (place, end))) {
            let (mut rig, entry) = filled();
            commit(&mut rig, [(1, removal.clone())]);
            end(&mut rig);
            rig.damage_near(&entry, place);
            for lens in [&[100][..], &[8000; 70], &[]] {
                assert_eq!(rig.recover(&format!("{removal:?}")), 0);
                rig.append(1, lens).unwrap();
                rig.settle();
            }
        }
    }
}

#[test]
fn damage_in_a_commit_before_a_clean_close_is_no_error() {
    for place in PLACES {
        let (mut rig, _) = filled();
        let overwritten = noise(&mut rig.random, 64);
        commit(&mut rig, [(1, Step::Put("a", overwritten.clone()))]);
        commit(&mut rig, [(1, Step::Put("a", "new".into()))]);
        rig.close();
        rig.damage_near(&overwritten, place);
        for _ in 0..3 {
            assert_eq!(rig.recover("an overwritten key"), 0);
            rig.work(2);
        }
    }
}

#[test]
fn a_damaged_entry_costs_only_the_end_of_its_group() {
    for (place, end) in PLACES[..2].iter().flat_map(|place| ENDS.map(|end| (*place, end))) {
        let (mut rig, entry) = filled();
        end(&mut rig);
        rig.damage_near(&entry, place);
        assert_refused(&mut rig);
        let report = salvage(&mut rig);
        assert!(report.refusal.is_some() && !report.may_be_outdated && !report.is_lossless());
        assert_eq!((&report.groups[&1].lost, &report.groups[&2].kept), (&(1..3), &(0..3)));
    }
}

#[test]
fn a_salvage_finds_the_entries_behind_a_flipped_bit_in_a_dead_header() {
    let mut rig = Rig::opened(1);
    rig.append(1, &[64; 4]).unwrap();
    let purged = rig.model()[&1].entries[&0].clone();
    commit(&mut rig, [(1, Step::Purge(2))]);
    rig.kill();
    rig.damage_near(&purged, PLACES[1]);
    assert!(salvage(&mut rig).is_lossless());
}

#[test]
fn a_salvage_reports_older_votes_and_entries_that_come_back() {
    let (mut rig, _) = filled();
    let (before, vote) = (rig.model().clone(), noise(&mut rig.random, 64));
    commit(&mut rig, [(1, Step::Put("a", vote.clone()))]);
    commit(
        &mut rig,
        [(2, Step::Truncate(1)), (2, Step::Append(1, vec!["new".into()])), (2, Step::Remove("a"))],
    );
    rig.kill();
    rig.damage(&vote);
    assert_refused(&mut rig);
    let report = salvage(&mut rig);
    let two = &report.groups[&2];
    assert!(report.may_be_outdated && two.undoes_removal && two.outdated_keys.contains(&b"a"[..]));
    assert_eq!(rig.contents(), Ok(before));
}

#[test]
fn an_end_that_is_lost_after_a_clean_close_is_noticed() {
    for loses_table in [false, true] {
        let (mut rig, _) = filled();
        let path = rig.segments().remove(0);
        let older = rig.world.read_raw(NODE, &path).unwrap();
        commit(&mut rig, [(1, Step::Append(3, vec!["last".into()])), (2, Step::Put("a", "new".into()))]);
        rig.close();
        assert!(rig.world.write_raw(NODE, &path, 0, &older));
        assert!(!loses_table || rig.world.flip(NODE, format!("{DIR}/closed"), 20));
        assert_refused(&mut rig);
        let report = salvage(&mut rig);
        assert_eq!((report.may_be_outdated, &report.groups[&1].kept), (loses_table, &(0..3)));
    }
}

#[test]
fn a_salvage_does_not_take_an_entry_that_was_cut_off_for_its_successor() {
    for end in ENDS {
        let (mut rig, _) = filled();
        rig.append(1, &[4000; 60]).unwrap();
        let (log, syncs) = (rig.log(), rig.log().metrics().unwrap().syncs);
        while log.metrics().unwrap().syncs < syncs + 2 && rig.turn() {}
        assert_eq!(rig.recover("the write has no commit"), 1);
        let entry = noise(&mut rig.random, 64);
        commit(&mut rig, [(1, Step::Append(3, vec![entry.clone()]))]);
        end(&mut rig);
        rig.damage(&entry);
        assert_eq!(salvage(&mut rig).groups[&1].lost, 3..4);
    }
}

#[test]
#[ignore = "a search: `cargo xtask sim` runs it"]
fn a_log_is_salvaged_whichever_file_is_missing_cut_or_overwritten() {
    for (seed, is_closed) in seeds(1).flat_map(|seed| [(seed, true), (seed, false)]) {
        let mut rig = Rig::opened(seed);
        for _ in 0..3 {
            rig.recover("a further epoch");
            rig.append(9, &[300, 20_000]).unwrap();
            rig.work(25);
            rig.rest(Duration::from_secs(20));
        }
        if is_closed {
            rig.close()
        } else {
            rig.cut_power()
        }
        let (image, files) = (rig.world.disk_image(NODE), rig.world.files(NODE));
        assert!(seed > 1 || files.iter().any(|(path, _)| path.ends_with(".sorted")), "{files:?}");
        assert!(salvage(&mut rig).is_lossless());
        for (path, len) in files.iter().filter(|(path, _)| !path.contains("free-")) {
            for fault in 0..3 {
                rig.kill();
                rig.world.put_back(NODE, &image);
                match fault {
                    0 => rig.world.remove(NODE, path),
                    1 => rig.world.truncate(NODE, path, len / 2),
                    _ => rig.world.write_raw(NODE, path, 0, &[7; 20_000]),
                };
                let report = salvage(&mut rig);
                assert!(!is_closed || !report.may_be_outdated || path.contains("local-"), "{path}");
            }
        }
    }
}

#[test]
fn files_of_another_log_are_neither_read_nor_salvaged() {
    let aged = |seed| {
        let mut rig = Rig::opened(seed);
        for round in 0..60 {
            rig.append(1, &[500]).unwrap();
            rig.append(2, &[8000; 4]).unwrap();
            commit(&mut rig, [(2, Step::Purge(4 * round))]);
        }
        rig.rest(Duration::from_secs(20));
        rig.close();
        rig
    };
    let (mut rig, other) = (aged(1), aged(2));
    let (path, _) = rig.world.files(NODE).into_iter().find(|(path, _)| path.ends_with(".sorted")).unwrap();
    assert!(rig.world.write_raw(NODE, &path, 0, &other.world.read_raw(NODE, &path).unwrap()));
    rig.open().unwrap();
    assert!(matches!(rig.contents(), Err(Error::Damaged { .. })));
    rig.close();
    let report = salvage(&mut rig);
    assert!(!report.may_be_outdated && !report.groups[&1].lost.is_empty(), "{report:?}");
}

#[test]
fn a_power_cut_in_a_salvage_leaves_the_old_log_and_no_partial_one() {
    let (mut rig, entry) = filled();
    rig.close();
    rig.damage(&entry);
    let (image, before) = (rig.world.disk_image(NODE), old_files(&rig));
    let (report, operations) = (copy(&rig).unwrap(), rig.world.disk_ops(NODE));
    assert!(matches!(copy(&rig), Err(Error::Options { .. })), "a complete log is not replaced");
    rig.options.dir = NEW.into();
    let whole = rig.open().and_then(|()| rig.contents()).unwrap();
    for boundary in 0..operations {
        for moment in [CrashPoint::Inside, CrashPoint::After] {
            rig.kill();
            rig.world.put_back(NODE, &image);
            rig.world.crash_at(NODE, boundary, moment);
            let _ = copy(&rig);
            rig.cut_power();
            let is_empty = !rig.world.files(NODE).iter().any(|(path, _)| path.starts_with(NEW));
            if is_empty || rig.open() == Err(Error::UnfinishedSalvage { dir: NEW.into() }) {
                assert_eq!(salvage(&mut rig), report);
            }
            assert!(rig.contents().unwrap() == whole && old_files(&rig) == before, "{moment:?} {boundary}");
        }
    }
}

#[test]
fn a_power_cut_in_a_close_loses_nothing() {
    let (mut whole, _) = filled();
    let first = whole.world.disk_ops(NODE);
    whole.close();
    for boundary in first..whole.world.disk_ops(NODE) {
        for moment in [CrashPoint::Inside, CrashPoint::After] {
            let (mut rig, _) = filled();
            rig.world.crash_at(NODE, boundary, moment);
            for _ in 0..2 {
                rig.close();
                assert_eq!(rig.recover(&format!("{moment:?} {boundary}")), 0);
            }
        }
    }
}
