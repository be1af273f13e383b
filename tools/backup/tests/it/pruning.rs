//! Tests of prunes that run concurrently with backups, and of the faults that stop a prune.

use crate::bucket::FaultyBucket;
use crate::harness::*;
use tidelog_backup::{PruneOptions, prune};
use tidelog_client::Offset;

#[test]
fn prune_deletes_unneeded_files_and_dry_run_reports_them() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    for round in 0..5 {
        append(&mut old, &log, 1, 10);
        old.run(log.trim(Offset(3 * round))).unwrap();
        old.run_for(SECOND);
        destination.back_up(&mut old);
    }
    // The retention window begins between the last two backups, no matter how far ahead the caller's clock is.
    let (files, keep) = (destination.files(), SECOND / 2);
    for dry_run in [true, false] {
        assert_eq!(destination.files(), files);
        let pruned = run_without_cluster(prune(
            &destination.store,
            &PruneOptions { keep, now_ms: u64::MAX, dry_run, forget: vec![] },
            &destination,
        ))
        .unwrap();
        assert_eq!((pruned.removed, pruned.kept, pruned.files), ([1, 2, 3].into(), [4, 5].into(), 3));
    }
    assert_eq!((destination.list().len(), destination.faults()), (2, vec![]));
}

#[test]
fn corruption_or_foreign_files_stop_prune() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 1, 10);
    (0..3).for_each(|_| drop(destination.back_up(&mut old)));
    let ((chunk, records), (manifest, text)) = (destination.file("records"), destination.file("2.json"));
    for (path, faulty_content, repaired_content, expected_error) in [
        (&*chunk, None, Some(records), "the newest complete backup is damaged"),
        ("0badf00d/core/keys", Some("keys".into()), None, "another cluster"),
        (&manifest, Some(text.slice(1..)), None, "--forget 2"),
    ] {
        destination.set_file(path, faulty_content);
        let files = destination.files();
        assert_fails_with(destination.prune(&[]), expected_error);
        assert_eq!(destination.files(), files);
        destination.set_file(path, repaired_content);
    }
    assert_eq!(destination.prune(&[2, 3]).unwrap().kept, [3].into());
    assert!(destination.faults().is_empty());
}

/// By the time the slow backup finishes, the prune has freed the number that it expected to get.
#[test]
fn backup_is_retried_after_losing_race_with_prune() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 1, 10);
    let slow = destination.backup_future(&old);
    let slow = destination.run_until_copied(&mut old, slow, 1);
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    destination.prune(&[]).unwrap();
    assert_eq!(old.run(slow).unwrap().summary.backup, 4);
    assert_eq!((destination.list().len(), destination.faults()), (2, vec![]));
}

/// A killed run has left a chunk behind. The next backup, which could reuse that chunk, begins either before or after
/// the prune.
#[test]
fn backup_never_references_file_marked_for_deletion() {
    for begins_before in [false, true] {
        let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
        let log = open_log(&mut old, "default");
        let (bucket, delayed) = FaultyBucket::wrap(&destination, &old, 1);
        bucket.state().delays_deletions = true;
        append(&mut old, &log, 1, 10);
        let killed = destination.backup_future(&old);
        drop(destination.run_until_copied(&mut old, killed, 1));
        let options = tidelog_backup::BackupOptions { skip: vec!["default".into()], ..Default::default() };
        old.run(destination.backup_future_with(&old, options)).unwrap();

        let next = destination.backup_future(&old);
        let next = if begins_before { destination.run_until_copied(&mut old, next, 0) } else { next };
        assert_eq!(old.run(prune(&delayed.store, &PruneOptions::default(), &delayed)).unwrap().files, 1);
        old.run(next).unwrap();
        while bucket.complete_one() {}
        assert_eq!(destination.faults(), [""; 0]);
    }
}

#[test]
fn prune_retains_files_of_running_backup() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    append(&mut old, &log, 1, 10);
    let running = destination.backup_future(&old);
    let running = destination.run_until_copied(&mut old, running, 1);
    let (path, chunk) = destination.file("records");
    assert_eq!(destination.prune(&[]).unwrap().removed, [1].into());
    assert_eq!(
        (old.run(running).unwrap().new_bytes, destination.file("records").0),
        (chunk.len() as u64, path)
    );
}
