//! The files of backups: which are written, and which are trusted.

use crate::rig::{
    Destination, SECOND, append, cluster, content, create, fails_with, no_machines, only, open,
};
use tidelog_backup::{BackupOptions, Error, RestoreOptions, Store, verify};
use tidelog_client::{LogOptions, Offset, RequestError};

#[test]
fn a_killed_backup_holds_its_records_for_a_while_and_the_next_copies_only_the_rest() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 6, 690_000);
    let call = destination.backing_up(&old);
    drop(destination.begin(&mut old, call, 1));
    assert!(old.run(tidelog_backup::list(&destination.store)).unwrap().is_empty());
    assert!(matches!(
        old.run(log.trim(Offset(18))).unwrap_err().refusal(),
        Some(RequestError::HeldByCursor { .. })
    ));
    old.run_for(121 * SECOND);

    let mut stored = destination.files()[0].1.len() as u64;
    for batches in [0, 2, 0] {
        append(&mut old, &log, batches, 10);
        let created = destination.back_up(&mut old);
        assert_eq!(created.new_bytes, created.summary.bytes - stored);
        stored = created.summary.bytes;
    }
    assert_eq!(old.run(log.describe()).unwrap().cursors, []);
    old.run(log.trim(Offset(16))).unwrap();
    assert_eq!(destination.back_up(&mut old).new_bytes, 0);
    destination.restore(&mut old, only("default", "copy")).unwrap();
    let copy = open(&mut old, "copy");
    assert_eq!(content(&mut old, &copy), content(&mut old, &log));
}

#[test]
fn a_backup_outlasts_the_loss_of_a_leader_and_the_deletion_of_a_log() {
    let (mut old, destination) = (cluster(3, 0, no_machines), Destination::new());
    let (log, doomed) = (open(&mut old, "default"), create(&mut old, "doomed", LogOptions::until_trimmed()));
    [&log, &doomed].into_iter().for_each(|log| append(&mut old, log, 3, 10));
    let call = destination.backing_up(&old);
    let call = destination.begin(&mut old, call, 0);
    old.run(old.client().cluster().delete_log("doomed")).unwrap();
    let leader = old.leader(log.id());
    old.cut_power(leader);
    let created = old.run(call).unwrap();
    assert_eq!((created.summary.records, created.left_out), (9, vec!["doomed".into()]));
}

#[test]
fn a_backup_never_replaces_the_manifest_of_another() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let (log, call) = (open(&mut old, "default"), destination.backing_up(&old));
    append(&mut old, &log, 1, 10);
    let slow = destination.begin(&mut old, call, 0);
    destination.back_up(&mut old);
    append(&mut old, &log, 1, 10);
    old.run(slow).unwrap();
    assert_eq!(Vec::from_iter(destination.list().iter().map(|it| it.summary.records)), [3, 6]);
}

#[test]
fn any_flipped_bit_or_missing_file_is_found_and_stops_a_restore_before_it_changes_anything() {
    let (mut old, mut new, destination) =
        (cluster(1, 0, no_machines), cluster(1, 5, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 1, 10);
    old.run(old.client().consistent_core().put("key", "value")).unwrap();
    destination.back_up(&mut old);
    let before = new.run(new.client().cluster().list_logs());
    for (path, whole) in destination.files().into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let flipped = |at: usize| {
            let mut bytes = whole.to_vec();
            bytes[at] ^= 1 << (at % 8);
            bytes.into()
        };

        for content in (0..whole.len()).map(flipped).chain([whole.slice(1..)]).map(Some).chain([None]) {
            // A chunk that is gone is known only by its end.
            let is_there = content.as_ref().is_some_and(|it| it.len() == whole.len());
            let name = if is_there || !path.contains("records") { &path } else { "records-*-3-*" };
            destination.set(&path, content);
            let faults = new.run(verify(&destination.store, None, &destination)).unwrap().remove(0).faults;
            assert!(matches!(&faults[..], [fault] if fault.contains(name)), "{path}: {faults:?}");
            assert!(
                matches!(
                    destination.restore(&mut new, RestoreOptions::default()),
                    Err(Error::Damaged { .. })
                ),
                "{path}"
            );
        }
        destination.set(&path, Some(whole));
    }
    assert_eq!(new.run(new.client().cluster().list_logs()), before);
}

#[test]
fn a_new_backup_fills_the_gap_of_a_missing_file() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    for _ in 0..3 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    let (path, lost) =
        destination.files().into_iter().find(|(path, _)| path.contains("records-3-6")).unwrap();
    destination.set(&path, None);
    assert_eq!(destination.back_up(&mut old).new_bytes, lost.len() as u64);
    let mut verified = || old.run(verify(&destination.store, None, &destination)).unwrap();
    assert!(verified().iter().all(|it| it.faults.is_empty()));
    destination.set("backups/00000002.json", None);
    assert!(verified()[1].faults[0].ends_with("is missing"));
}

/// A log that is cut by a restore stands for one that a recovery has cut. It is given the files of its original.
#[test]
fn records_that_the_log_has_lost_do_not_enter_a_later_backup() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 3, 10);
    destination.back_up(&mut old);
    let until = Some(content(&mut old, &log)[0].1);
    destination.restore(&mut old, RestoreOptions { until, ..only("default", "cut") }).unwrap();
    let cut = old.run(old.client().cluster().open_log("cut")).unwrap();
    append(&mut old, &cut.partition(0), 3, 20);
    let original = old.run(old.client().cluster().open_log("default")).unwrap();
    for (path, content) in destination.files() {
        destination.set(&path.replace(&original.id().to_string(), &cut.id().to_string()), Some(content));
    }
    destination.back_up(&mut old);
    destination.restore(&mut old, only("cut", "copy")).unwrap();
    let copy = open(&mut old, "copy");
    assert_eq!(content(&mut old, &copy), content(&mut old, &cut.partition(0)));
}

/// One copy of a data directory was adopted twice, and the second backup took the first one's records for its own. Two clusters
/// of one seed also have the same ids and eras.
#[test]
fn records_of_another_history_of_the_same_era_do_not_enter_a_backup() {
    let destination = Destination::new();
    for record_bytes in [10, 20] {
        let mut twin = cluster(1, 0, no_machines);
        let log = open(&mut twin, "default");
        append(&mut twin, &log, 2, record_bytes);
        destination.back_up(&mut twin);
        destination.restore(&mut twin, only("default", "copy")).unwrap();
        let copy = open(&mut twin, "copy");
        assert_eq!(content(&mut twin, &copy), content(&mut twin, &log));
    }
}

#[test]
fn a_partial_backup_is_restored_only_by_its_number() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    create(&mut old, "scratch", LogOptions::until_trimmed());
    destination.back_up(&mut old);
    let options = BackupOptions { skip: vec!["scratch".into()], ..Default::default() };
    let created = old.run(destination.backing_up_with(&old, options)).unwrap();
    assert!(!created.summary.cluster_name.is_empty());
    assert_eq!((created.summary.logs, created.left_out), (vec!["default".into()], vec!["scratch".into()]));
    assert_eq!(destination.prune(&[]).unwrap().kept, [1, 2].into());
    for (backup, logs, words) in [(None, 2, "need --backup"), (Some(2), 1, "is partial")] {
        let restored = destination
            .restore(&mut cluster(1, 5, no_machines), RestoreOptions { backup, ..Default::default() })
            .unwrap();
        assert!(restored.logs.len() == logs && restored.warnings[0].contains(words), "{restored:?}");
    }
}

#[test]
fn a_lost_manifest_is_noticed_and_lets_no_other_cluster_in() {
    let (mut old, mut new, destination) =
        (cluster(1, 0, no_machines), cluster(1, 5, no_machines), Destination::new());
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    for path in ["backups/00000002.json", "backups/00000001.json"] {
        destination.set(path, None);
        assert!(destination.faults()[0].contains(path));
        fails_with(new.run(destination.backing_up(&new)), "another cluster");
        fails_with(destination.restore(&mut new, RestoreOptions::default()), "00000002.json is missing");
    }
    let created = destination.back_up(&mut old);
    assert_eq!((created.summary.backup, created.warnings.len()), (3, 2));
}

#[test]
fn a_mistyped_url_is_no_directory() {
    for destination in [
        "s3:/bucket/a",
        "s3:bucket",
        "S3://bucket",
        "s3//bucket",
        "/job/s3:/bucket",
        "s3://",
        "gs://bucket",
        "",
    ] {
        fails_with(Store::open(destination, false).map(drop), "is no destination");
    }
}

#[test]
fn a_manifest_does_not_grow_with_the_backups_before_it() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    for _ in 0..60 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    assert!(destination.file("60.json").1.len() < destination.file("01.json").1.len() + 16);
    assert_eq!(destination.restore(&mut old, only("default", "copy")).unwrap().logs[0].records, 180);
}

#[test]
#[cfg(feature = "encryption")]
#[allow(deprecated, reason = "age-keygen makes keys of X25519 by default")]
fn an_encrypted_backup_is_written_and_pruned_without_a_secret_and_shares_no_file_with_other_keys() {
    use age::secrecy::ExposeSecret;
    use tidelog_backup::Identities;
    let (mut old, mut destination) = (cluster(1, 0, no_machines), Destination::new());
    let (log, secret) = (open(&mut old, "default"), "confidential");
    old.run(log.append(secret.repeat(1000))).unwrap();
    old.run(old.client().consistent_core().put("key", secret)).unwrap();
    let leaks = |it: &Destination| {
        it.files().iter().filter(|(_, bytes)| String::from_utf8_lossy(bytes).contains(secret)).count()
    };
    assert!(destination.back_up(&mut old).new_bytes < 1000 && leaks(&destination) == 2);
    let (classic, hybrid) = (age::x25519::Identity::generate(), age::pq::Identity::generate());
    for (public, key) in [
        (classic.to_public().to_string(), classic.to_string()),
        (hybrid.to_public().to_string(), hybrid.to_string()),
    ] {
        let options = BackupOptions { recipients: vec![public.parse().unwrap()], ..Default::default() };
        for _ in 0..2 {
            old.run(destination.backing_up_with(&old, options.clone())).unwrap();
        }
        assert_eq!((destination.prune(&[]).unwrap().files, leaks(&destination)), (3, 0));
        fails_with(old.run(destination.backing_up(&old)), "--encrypt-to");
        let mut new = cluster(1, 5, no_machines);
        fails_with(destination.restore(&mut new, RestoreOptions::default()), "--identity");
        destination.store =
            destination.store.decrypting(Identities::parse(key.expose_secret().as_bytes()).unwrap());
        destination.restore(&mut new, RestoreOptions::default()).unwrap();
        let restored = open(&mut new, "default");
        assert_eq!((content(&mut new, &restored), destination.faults()), (content(&mut old, &log), vec![]));
    }
}

#[test]
fn a_backup_waits_out_a_short_outage_and_no_long_one() {
    let mut old = cluster(1, 0, no_machines);
    let (bucket, destination) = crate::bucket::Bucket::before(&Destination::new(), &old, 1);
    bucket.fail_for(60 * SECOND);
    destination.back_up(&mut old);
    bucket.fail_for(200 * SECOND);
    fails_with(old.run(destination.backing_up(&old)), "no answer");
}
