//! Prunes beside backups, and the faults that stop them.

use crate::bucket::Bucket;
use crate::rig::*;
use tidelog_backup::{PruneOptions, prune};
use tidelog_client::Offset;

#[test]
fn a_prune_frees_what_no_kept_backup_needs_and_a_dry_run_says_so() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    for round in 0..5 {
        append(&mut old, &log, 1, 10);
        old.run(log.trim(Offset(3 * round))).unwrap();
        old.run_for(SECOND);
        destination.back_up(&mut old);
    }
    // The time begins between the last two backups, however far the caller's clock is ahead.
    let (files, keep) = (destination.files(), SECOND / 2);
    for dry_run in [true, false] {
        assert_eq!(destination.files(), files);
        let pruned = at_once(prune(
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
fn damage_and_strangers_stop_a_prune() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 1, 10);
    (0..3).for_each(|_| drop(destination.back_up(&mut old)));
    let ((chunk, records), (manifest, text)) = (destination.file("records"), destination.file("2.json"));
    for (path, wrong, right, words) in [
        (&*chunk, None, Some(records), "the newest complete backup is damaged"),
        ("0badf00d/core/keys", Some("keys".into()), None, "another cluster"),
        (&manifest, Some(text.slice(1..)), None, "--forget 2"),
    ] {
        destination.set(path, wrong);
        let files = destination.files();
        fails_with(destination.prune(&[]), words);
        assert_eq!(destination.files(), files);
        destination.set(path, right);
    }
    assert_eq!(destination.prune(&[2, 3]).unwrap().kept, [3].into());
    assert!(destination.faults().is_empty());
}

/// The number that the slow backup hopes for is free again by then.
#[test]
fn a_backup_that_a_prune_has_overtaken_is_taken_again() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 1, 10);
    let slow = destination.backing_up(&old);
    let slow = destination.begin(&mut old, slow, 1);
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    destination.prune(&[]).unwrap();
    assert_eq!(old.run(slow).unwrap().summary.backup, 4);
    assert_eq!((destination.list().len(), destination.faults()), (2, vec![]));
}

/// A killed run has left the chunk. The next backup begins before or after the prune, and would like to use it.
#[test]
fn no_backup_names_a_condemned_file_however_late_it_is_deleted() {
    for begins_before in [false, true] {
        let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
        let log = open(&mut old, "default");
        let (bucket, late) = Bucket::before(&destination, &old, 1);
        bucket.state().delays_deletions = true;
        append(&mut old, &log, 1, 10);
        let killed = destination.backing_up(&old);
        drop(destination.begin(&mut old, killed, 1));
        let options = tidelog_backup::BackupOptions { skip: vec!["default".into()], ..Default::default() };
        old.run(destination.backing_up_with(&old, options)).unwrap();

        let next = destination.backing_up(&old);
        let next = if begins_before { destination.begin(&mut old, next, 0) } else { next };
        assert_eq!(old.run(prune(&late.store, &PruneOptions::default(), &late)).unwrap().files, 1);
        old.run(next).unwrap();
        while bucket.complete_one() {}
        assert_eq!(destination.faults(), [""; 0]);
    }
}

#[test]
fn a_prune_spares_the_files_of_a_running_backup() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    append(&mut old, &log, 1, 10);
    let running = destination.backing_up(&old);
    let running = destination.begin(&mut old, running, 1);
    let (path, chunk) = destination.file("records");
    assert_eq!(destination.prune(&[]).unwrap().removed, [1].into());
    assert_eq!(
        (old.run(running).unwrap().new_bytes, destination.file("records").0),
        (chunk.len() as u64, path)
    );
}
