//! Disks that fail, and bytes that are damaged.

use crate::rig::{DIR, NODE, Rig, Step, noise};
use std::time::Duration;
use tidelog_local::{Batch, Error};
use tidelog_sim::DiskFault;
use tidelog_types::RecordKind;
use tidelog_wal::inspect::{self, Item};

#[test]
fn a_failed_sync_of_a_local_log_is_final() {
    for (seed, fault) in (1..=12).zip([DiskFault::SyncError, DiskFault::WriteError].into_iter().cycle()) {
        let mut rig = Rig::opened(seed);
        rig.work(5);
        rig.rest(Duration::from_secs(1));
        rig.world.fail_next(NODE, fault);
        rig.append(9, &[5000]).unwrap();
        rig.turn();
        let log = rig.log();
        let later = log.write(Batch::new());
        rig.settle();
        assert_eq!(rig.unacknowledged(), 1);
        let failure = log.bounds(9).unwrap_err();
        assert!(matches!(failure, Error::Failed { .. }), "{failure}");
        assert_eq!(later.and_then(|later| rig.run(later)), Err(failure.clone()));
        assert_eq!(rig.append(9, &[1]), Err(failure.clone()));
        assert_eq!(rig.run(log.read(9, 0..1, 1)), Err(failure));
        // The failed write may be readable. If the opening shows it, a power cut must not take it.
        rig.recover("after the failure");
        rig.cut_power();
        assert_eq!(rig.recover("after the power cut"), 0);
    }
}

#[test]
fn a_local_log_whose_files_are_deleted_fails() {
    let mut rig = Rig::opened(1);
    rig.rest(Duration::from_secs(2));
    rig.world.files(NODE).iter().for_each(|(path, _)| assert!(rig.world.remove(NODE, path)));
    let log = rig.log();
    rig.append(9, &[5000]).unwrap();
    rig.settle();
    rig.rest(Duration::from_secs(1));
    let failure = log.bounds(9).unwrap_err().to_string();
    assert!(failure.contains("deleted"), "{failure}");
}

#[test]
fn damage_that_an_opening_reads_is_an_error_every_time() {
    for in_commit in [false, true] {
        let mut rig = Rig::opened(1);
        let (entry, value) = (noise(&mut rig.random, 64), noise(&mut rig.random, 64));
        rig.write([(1, Step::Append(0, vec![entry.clone()])), (1, Step::Put("a", value.clone()))]).unwrap();
        rig.settle();
        rig.rest(Duration::from_millis(10));
        rig.kill();
        rig.damage(if in_commit { &value } else { &entry });
        for _ in 0..2 {
            let error = rig.open().unwrap_err();
            assert!(matches!(error, Error::Damaged { .. }) && error.to_string().contains(DIR), "{error}");
        }
    }
}

#[test]
fn an_opening_skips_old_entries_and_their_damage_fails_only_their_reads() {
    let mut rig = Rig::opened(1);
    for _ in 0..200 {
        rig.append(1, &[8000]).unwrap();
        rig.settle();
    }
    let log = rig.log();
    let old = rig.run(log.read(1, 3..4, 0)).unwrap();
    rig.kill();
    rig.damage(&old[0][..64]);
    rig.open().unwrap();
    let log = rig.log();
    assert_eq!(log.bounds(1), Ok(0..200));
    let error = rig.run(log.read(1, 0..200, usize::MAX)).unwrap_err();
    assert!(
        matches!(error, Error::Damaged { .. }) && error.to_string().contains("group 1, index 3"),
        "{error}"
    );
    assert_eq!(rig.run(log.read(1, 4..200, usize::MAX)).unwrap().len(), 196);
}

#[test]
fn restarts_succeed_after_corrupt_checkpoint() {
    let mut rig = Rig::opened(1);
    for _ in 0..20 {
        rig.append(1, &[8000; 8]).unwrap();
        rig.settle();
    }
    rig.close();
    let mut ends = Vec::new();
    let mut visit = |item: Item<'_>| match item {
        Item::Record { file, offset, header, .. } if header.kind == RecordKind::CheckpointEnd => {
            ends.push((file.to_path_buf(), offset));
        }
        _ => {}
    };
    inspect::walk(&mut rig.world.node(NODE), DIR.as_ref(), Default::default(), &mut visit).unwrap();
    let (file, offset) = ends.pop().unwrap();
    assert!(rig.world.flip(NODE, file, offset + 70));
    for _ in 0..3 {
        assert_eq!(rig.recover("a corrupt checkpoint"), 0);
        rig.append(1, &[100]).unwrap();
        rig.settle();
    }
}

#[test]
fn a_directory_without_its_segments_or_its_identity_is_not_taken_for_a_new_one() {
    for loses_segments in [true, false] {
        let mut rig = Rig::opened(1);
        rig.work(3);
        rig.kill();
        for (path, _) in rig.world.files(NODE) {
            if path.ends_with(".wal") == loses_segments {
                rig.world.remove(NODE, path);
            }
        }
        let before = rig.world.files(NODE);
        match rig.open().unwrap_err() {
            Error::Damaged { .. } if loses_segments => {}
            Error::Foreign { .. } if !loses_segments => {}
            error => panic!("{error}"),
        }
        assert_eq!(rig.world.files(NODE), before);
    }
}

#[test]
fn an_opening_after_a_close_replays_no_commit() {
    let mut rig = Rig::opened(1);
    (0..200).for_each(|_| rig.append(1, &[8000]).map(|()| rig.settle()).unwrap());
    let key = noise(&mut rig.random, 64);
    let mut batch = Batch::new();
    batch.remove(1, key.to_vec());
    let written = rig.log().write(batch).unwrap();
    rig.run(written).unwrap();
    assert_eq!(rig.log().close(), Err(Error::OwnThread));
    while rig.turn() {}
    rig.cut_power();
    // Only that commit has the key.
    rig.damage(&key);
    assert_eq!(rig.recover("after the close"), 0);
}
