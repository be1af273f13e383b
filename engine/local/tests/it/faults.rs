//! How a local log handles disk failures and corruption.
//!
//! The `Harness` runs the log on a simulated disk, next to a reference model. The first argument of most calls is a
//! group id. `harness.append(group, lengths)` appends one random entry of each length, and `harness.write` takes
//! `(group, change)` pairs. In the WAL, each write consists of its entries and a commit.

use crate::harness::{Change, DIR, Harness, NODE, SEED, random_bytes};
use std::time::Duration;
use tidelog_local::{Batch, Error};
use tidelog_sim::DiskFault;
use tidelog_types::RecordKind;
use tidelog_wal::inspect::{self, Item};

/// A group that the random workload does not use.
const FRESH_GROUP: u64 = 9;

#[test]
fn failed_fsync_or_write_fails_local_log_permanently() {
    for (seed, fault) in (1..=12).zip([DiskFault::SyncError, DiskFault::WriteError].into_iter().cycle()) {
        let mut harness = Harness::opened(seed);
        harness.run_workload(5);
        // Let the background work finish, so that the fault hits the next append.
        harness.run_for(Duration::from_secs(1));
        harness.world.fail_next(NODE, fault);
        harness.append(FRESH_GROUP, &[5000]).unwrap();
        harness.tick();
        let log = harness.log();
        let later_write = log.write(Batch::new());
        harness.wait_durable();
        assert_eq!(harness.unacknowledged(), 1, "the failed write must not be acknowledged");
        let failure = log.bounds(FRESH_GROUP).unwrap_err();
        assert!(matches!(failure, Error::Failed { .. }), "{failure}");
        assert_eq!(later_write.and_then(|later_write| harness.block_on(later_write)), Err(failure.clone()));
        assert_eq!(harness.append(FRESH_GROUP, &[1]), Err(failure.clone()));
        assert_eq!(harness.block_on(log.read(FRESH_GROUP, 0..1, 1)), Err(failure));
        // The failed write may still be readable. If recovery makes it visible, a power loss must not lose it
        // afterwards.
        harness.recover("after the failure");
        harness.lose_power();
        harness.recover_without_loss("after the power loss");
    }
}

#[test]
fn local_log_fails_when_its_files_are_deleted() {
    let mut harness = Harness::opened(SEED);
    harness.run_for(Duration::from_secs(2));
    harness.world.files(NODE).iter().for_each(|(path, _)| assert!(harness.world.remove(NODE, path)));
    let log = harness.log();
    harness.append(FRESH_GROUP, &[5000]).unwrap();
    harness.wait_durable();
    harness.run_for(Duration::from_secs(1));
    let failure = log.bounds(FRESH_GROUP).unwrap_err().to_string();
    assert!(failure.contains("deleted"), "{failure}");
}

#[test]
fn corruption_found_during_recovery_fails_every_open() {
    for corrupts_commit in [false, true] {
        let mut harness = Harness::opened(SEED);
        let entry = random_bytes(&mut harness.random, 64);
        let value = random_bytes(&mut harness.random, 64);
        harness
            .write([(1, Change::Append(0, vec![entry.clone()])), (1, Change::Put("a", value.clone()))])
            .unwrap();
        harness.wait_durable();
        // An idle log soon records that its last batch is durable, so recovery cannot take the corruption for a torn
        // write.
        harness.run_for(Duration::from_millis(10));
        harness.kill();
        // The value of a key is stored in the commit.
        harness.corrupt(if corrupts_commit { &value } else { &entry });
        for _ in 0..2 {
            let error = harness.open().unwrap_err();
            assert!(matches!(error, Error::Corrupt { .. }) && error.to_string().contains(DIR), "{error}");
        }
    }
}

#[test]
fn corrupt_old_entry_fails_only_its_read_not_recovery() {
    let mut harness = Harness::opened(SEED);
    // These entries fill several segments, so recovery starts from a checkpoint after the corrupt entry.
    for _ in 0..200 {
        harness.append(1, &[8000]).unwrap();
        harness.wait_durable();
    }
    let log = harness.log();
    let bytes_max = 0; // the first entry is returned regardless of the limit
    let old_entries = harness.block_on(log.read(1, 3..4, bytes_max)).unwrap();
    harness.kill();
    harness.corrupt(&old_entries[0][..64]);
    harness.open().unwrap();
    let log = harness.log();
    assert_eq!(log.bounds(1), Ok(0..200));
    let error = harness.block_on(log.read(1, 0..200, usize::MAX)).unwrap_err();
    assert!(
        matches!(error, Error::Corrupt { .. }) && error.to_string().contains("group 1, index 3"),
        "{error}"
    );
    assert_eq!(harness.block_on(log.read(1, 4..200, usize::MAX)).unwrap().len(), 196);
}

#[test]
fn restarts_succeed_after_corrupt_checkpoint() {
    let mut harness = Harness::opened(SEED);
    for _ in 0..20 {
        harness.append(1, &[8000; 8]).unwrap();
        harness.wait_durable();
    }
    harness.close();
    let mut checkpoint_ends = Vec::new();
    let mut collect_checkpoint_end = |item: Item<'_>| match item {
        Item::Record { file, offset, header, .. } if header.kind == RecordKind::CheckpointEnd => {
            checkpoint_ends.push((file.to_path_buf(), offset));
        }
        _ => {}
    };
    inspect::walk(
        &mut harness.world.boot(NODE),
        DIR.as_ref(),
        Default::default(),
        &mut collect_checkpoint_end,
    )
    .unwrap();
    let (file, offset) = checkpoint_ends.pop().unwrap();
    // Corrupt the record that ends the newest checkpoint. Its header has 64 bytes, so this offset is in its payload.
    assert!(harness.world.flip_bit(NODE, file, offset + 70));
    for _ in 0..3 {
        harness.recover_without_loss("a corrupt checkpoint");
        harness.append(1, &[100]).unwrap();
        harness.wait_durable();
    }
}

#[test]
/// The directory loses either all WAL segments, or all other files. Those include the identity file, whose name holds
/// the log's id.
fn directory_missing_segments_or_identity_is_not_treated_as_new() {
    for loses_segments in [true, false] {
        let mut harness = Harness::opened(SEED);
        harness.run_workload(3);
        harness.kill();
        for (path, _) in harness.world.files(NODE) {
            if path.ends_with(".wal") == loses_segments {
                harness.world.remove(NODE, path);
            }
        }
        let files_before = harness.world.files(NODE);
        match harness.open().unwrap_err() {
            Error::Corrupt { .. } if loses_segments => {}
            Error::Foreign { .. } if !loses_segments => {}
            error => panic!("{error}"),
        }
        assert_eq!(harness.world.files(NODE), files_before);
    }
}

#[test]
fn open_after_clean_close_replays_no_commit() {
    let mut harness = Harness::opened(SEED);
    (0..200).for_each(|_| harness.append(1, &[8000]).map(|()| harness.wait_durable()).unwrap());
    // Removing a key that does not exist leaves the key only in a commit, and not in the state.
    let key = random_bytes(&mut harness.random, 64);
    let mut batch = Batch::new();
    batch.remove(1, key.to_vec());
    let durable = harness.log().write(batch).unwrap();
    harness.block_on(durable).unwrap();
    // The test thread is the log's thread, so `close` cannot wait. It still begins the close, which the ticks finish.
    assert_eq!(harness.log().close().wait(), Err(Error::WouldDeadlock));
    while harness.tick() {}
    harness.lose_power();
    // Corrupt that commit. Recovery must not need it, because the clean close has saved the state.
    harness.corrupt(&key);
    harness.recover_without_loss("after the close");
}
