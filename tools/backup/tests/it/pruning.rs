//! Tests of prunes that run concurrently with backups, and of the faults that stop a prune.
//!
//! Backups and prunes take their numbers from one sequence. Each backup has a manifest, `NUMBER.json`, and stores
//! records in chunks that it shares with other backups.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes. `run_until_copied` pauses a backup after the given
//! number of files.

use crate::bucket::FaultyBucket;
use crate::harness::*;
use tidelog_backup::{PruneOptions, prune};
use tidelog_client::Offset;

#[test]
fn prune_deletes_unneeded_files_and_dry_run_reports_them() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    for round in 0..5 {
        append_batches(&mut source, &log, 1, 10);
        source.run(log.trim(Offset(3 * round))).unwrap();
        source.run_for(SECOND);
        destination.back_up(&mut source);
    }
    // The prune must keep the last half second restorable. It counts back from the newest backup, no matter how far
    // ahead the caller's clock is, so that period begins between the last two backups.
    let files = destination.files();
    let keep = SECOND / 2;
    for dry_run in [true, false] {
        assert_eq!(destination.files(), files);
        let pruned = run_without_cluster(prune(
            &destination.store,
            &PruneOptions { keep, now_ms: u64::MAX, dry_run, forget: vec![] },
            &destination,
        ))
        .unwrap();
        // Each of the three removed backups had one chunk that no other backup needs.
        assert_eq!((pruned.removed, pruned.kept, pruned.files), ([1, 2, 3].into(), [4, 5].into(), 3));
    }
    assert_eq!((destination.list().len(), destination.faults()), (2, vec![]));
}

#[test]
fn corruption_or_foreign_files_stop_prune() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 1, 10);
    (0..3).for_each(|_| drop(destination.back_up(&mut source)));
    let (chunk_path, chunk_content) = destination.file("records");
    let (manifest_path, manifest_content) = destination.file("2.json");
    // The faults are a missing chunk, a file of another cluster, and a corrupt manifest. `None` deletes the file.
    for (path, faulty_content, repaired_content, expected_error) in [
        (&*chunk_path, None, Some(chunk_content), "the newest complete backup is corrupt"),
        ("0badf00d/core/keys", Some("keys".into()), None, "another cluster"),
        (&manifest_path, Some(manifest_content.slice(1..)), None, "--forget 2"),
    ] {
        destination.set_file(path, faulty_content);
        let files = destination.files();
        assert_fails_with(destination.prune(&[]), expected_error);
        assert_eq!(destination.files(), files);
        destination.set_file(path, repaired_content);
    }
    // Forgetting discards backup 2, whose manifest is now missing. Backup 3 is readable, so it stays.
    assert_eq!(destination.prune(&[2, 3]).unwrap().kept, [3].into());
    assert!(destination.faults().is_empty());
}

/// The slow backup expects the number 1. By the time it finishes, two other backups and a prune have taken the numbers
/// 1 to 3, and the prune has deleted backup 1, so that number appears to be free again.
#[test]
fn backup_is_retried_after_losing_race_with_prune() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 1, 10);
    let slow_backup = destination.backup_future(&source);
    let slow_backup = destination.run_until_copied(&mut source, slow_backup, 1);
    (0..2).for_each(|_| drop(destination.back_up(&mut source)));
    destination.prune(&[]).unwrap();
    assert_eq!(source.run(slow_backup).unwrap().summary.backup, 4);
    assert_eq!((destination.list().len(), destination.faults()), (2, vec![]));
}

/// A killed backup has left a chunk behind, and a prune deletes it, but the deletion takes effect only at the end of
/// the test. The next backup, which could reuse that chunk, begins either before or after the prune.
#[test]
fn backup_never_references_file_marked_for_deletion() {
    for begins_before_prune in [false, true] {
        let mut source = start_cluster(1, 0, no_state_machines);
        let destination = Destination::new();
        let log = open_log(&mut source, "default");
        let (bucket, delayed_destination) = FaultyBucket::wrap(&destination, &source, 1);
        bucket.state().delays_deletions = true;
        append_batches(&mut source, &log, 1, 10);
        let killed_backup = destination.backup_future(&source);
        drop(destination.run_until_copied(&mut source, killed_backup, 1));
        // A prune spares the files of backups that began after the newest one. So take a newer backup, which does not
        // use the chunk.
        let options = tidelog_backup::BackupOptions { skip: vec!["default".into()], ..Default::default() };
        source.run(destination.backup_future_with(&source, options)).unwrap();

        let next_backup = destination.backup_future(&source);
        let next_backup = if begins_before_prune {
            destination.run_until_copied(&mut source, next_backup, 0)
        } else {
            next_backup
        };
        assert_eq!(
            source
                .run(prune(&delayed_destination.store, &PruneOptions::default(), &delayed_destination))
                .unwrap()
                .files,
            1
        );
        source.run(next_backup).unwrap();
        while bucket.apply_one_in_flight() {}
        assert_eq!(destination.faults(), [""; 0]);
    }
}

#[test]
fn prune_retains_files_of_running_backup() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    (0..2).for_each(|_| drop(destination.back_up(&mut source)));
    append_batches(&mut source, &log, 1, 10);
    let running_backup = destination.backup_future(&source);
    let running_backup = destination.run_until_copied(&mut source, running_backup, 1);
    let (path, chunk) = destination.file("records");
    assert_eq!(destination.prune(&[]).unwrap().removed, [1].into());
    // The backup ends with the chunk that it wrote before the prune, and does not write it again.
    assert_eq!(
        (source.run(running_backup).unwrap().new_bytes, destination.file("records").0),
        (chunk.len() as u64, path)
    );
}
