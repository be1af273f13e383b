//! Tests of which files a backup writes, and which existing files it trusts.

use crate::harness::{
    Destination, SECOND, append, assert_fails_with, create_log, log_content, no_state_machines, open_log,
    single_log, start_cluster,
};
use tidelog_backup::{BackupOptions, Error, RestoreOptions, Store, verify};
use tidelog_client::{LogOptions, Offset, RequestError};

#[test]
fn killed_backup_holds_records_temporarily_and_next_backup_resumes() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 6, 690_000);
    let call = destination.backup_future(&old);
    drop(destination.run_until_copied(&mut old, call, 1));
    assert!(old.run(tidelog_backup::list(&destination.store)).unwrap().is_empty());
    assert!(matches!(
        old.run(log.trim(Offset(18))).unwrap_err().rejection(),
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
    destination.restore(&mut old, single_log("default", "copy")).unwrap();
    let copy = open_log(&mut old, "copy");
    assert_eq!(log_content(&mut old, &copy), log_content(&mut old, &log));
}

#[test]
fn backup_survives_leader_loss_and_log_deletion() {
    let (mut old, destination) = (start_cluster(3, 0, no_state_machines), Destination::new());
    let (log, deleted_log) =
        (open_log(&mut old, "default"), create_log(&mut old, "doomed", LogOptions::until_trimmed()));
    [&log, &deleted_log].into_iter().for_each(|log| append(&mut old, log, 3, 10));
    let call = destination.backup_future(&old);
    let call = destination.run_until_copied(&mut old, call, 0);
    old.run(old.client().cluster().delete_log("doomed")).unwrap();
    let leader = old.leader(log.id());
    old.cut_power(leader);
    let created = old.run(call).unwrap();
    assert_eq!((created.summary.records, created.left_out), (9, vec!["doomed".into()]));
}

#[test]
fn concurrent_backup_never_overwrites_another_manifest() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let (log, call) = (open_log(&mut old, "default"), destination.backup_future(&old));
    append(&mut old, &log, 1, 10);
    let slow = destination.run_until_copied(&mut old, call, 0);
    destination.back_up(&mut old);
    append(&mut old, &log, 1, 10);
    old.run(slow).unwrap();
    assert_eq!(Vec::from_iter(destination.list().iter().map(|it| it.summary.records)), [3, 6]);
}

#[test]
fn bit_flip_or_missing_file_stops_restore_before_any_change() {
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, no_state_machines), start_cluster(1, 5, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 1, 10);
    old.run(old.client().consistent_core().put("key", "value")).unwrap();
    destination.back_up(&mut old);
    let before = new.run(new.client().cluster().list_logs());
    for (path, original) in destination.files().into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let flipped = |index: usize| {
            let mut bytes = original.to_vec();
            bytes[index] ^= 1 << (index % 8);
            bytes.into()
        };

        for content in (0..original.len()).map(flipped).chain([original.slice(1..)]).map(Some).chain([None]) {
            // A missing chunk can be identified only by its end offset.
            let has_full_length = content.as_ref().is_some_and(|it| it.len() == original.len());
            let name = if has_full_length || !path.contains("records") { &path } else { "records-*-3-*" };
            destination.set_file(&path, content);
            let faults = new.run(verify(&destination.store, None, &destination)).unwrap().remove(0).faults;
            assert!(matches!(&faults[..], [fault] if fault.contains(name)), "{path}: {faults:?}");
            assert!(
                matches!(
                    destination.restore(&mut new, RestoreOptions::default()),
                    Err(Error::Corrupt { .. })
                ),
                "{path}"
            );
        }
        destination.set_file(&path, Some(original));
    }
    assert_eq!(new.run(new.client().cluster().list_logs()), before);
}

#[test]
fn next_backup_replaces_missing_file() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    for _ in 0..3 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    let (path, lost) =
        destination.files().into_iter().find(|(path, _)| path.contains("records-3-6")).unwrap();
    destination.set_file(&path, None);
    assert_eq!(destination.back_up(&mut old).new_bytes, lost.len() as u64);
    let mut verified = || old.run(verify(&destination.store, None, &destination)).unwrap();
    assert!(verified().iter().all(|it| it.faults.is_empty()));
    destination.set_file("backups/00000002.json", None);
    assert!(verified()[1].faults[0].ends_with("is missing"));
}

/// A log that a point-in-time restore has truncated stands in for a log that a recovery has truncated. The test gives
/// it the backup files of the original log.
#[test]
fn records_lost_from_log_are_excluded_from_later_backup() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 3, 10);
    destination.back_up(&mut old);
    let until = Some(log_content(&mut old, &log)[0].1);
    destination.restore(&mut old, RestoreOptions { until, ..single_log("default", "cut") }).unwrap();
    let truncated = old.run(old.client().cluster().open_log("cut")).unwrap();
    append(&mut old, &truncated.partition(0), 3, 20);
    let original = old.run(old.client().cluster().open_log("default")).unwrap();
    for (path, content) in destination.files() {
        destination
            .set_file(&path.replace(&original.id().to_string(), &truncated.id().to_string()), Some(content));
    }
    destination.back_up(&mut old);
    destination.restore(&mut old, single_log("cut", "copy")).unwrap();
    let copy = open_log(&mut old, "copy");
    assert_eq!(log_content(&mut old, &copy), log_content(&mut old, &truncated.partition(0)));
}

/// Regression test: the same copy of a data directory was adopted twice, and the second backup mistook the first one's
/// records for its own. Two simulated clusters with the same seed likewise have the same ids and recovery epochs.
#[test]
fn backup_excludes_divergent_records_of_same_recovery_epoch() {
    let destination = Destination::new();
    for record_bytes in [10, 20] {
        let mut twin = start_cluster(1, 0, no_state_machines);
        let log = open_log(&mut twin, "default");
        append(&mut twin, &log, 2, record_bytes);
        destination.back_up(&mut twin);
        destination.restore(&mut twin, single_log("default", "copy")).unwrap();
        let copy = open_log(&mut twin, "copy");
        assert_eq!(log_content(&mut twin, &copy), log_content(&mut twin, &log));
    }
}

#[test]
fn partial_backup_is_restored_only_by_number() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    create_log(&mut old, "scratch", LogOptions::until_trimmed());
    destination.back_up(&mut old);
    let options = BackupOptions { skip: vec!["scratch".into()], ..Default::default() };
    let created = old.run(destination.backup_future_with(&old, options)).unwrap();
    assert!(!created.summary.cluster_name.is_empty());
    assert_eq!((created.summary.logs, created.left_out), (vec!["default".into()], vec!["scratch".into()]));
    assert_eq!(destination.prune(&[]).unwrap().kept, [1, 2].into());
    for (backup, logs, expected_warning) in [(None, 2, "need --backup"), (Some(2), 1, "is partial")] {
        let restored = destination
            .restore(
                &mut start_cluster(1, 5, no_state_machines),
                RestoreOptions { backup, ..Default::default() },
            )
            .unwrap();
        assert!(
            restored.logs.len() == logs && restored.warnings[0].contains(expected_warning),
            "{restored:?}"
        );
    }
}

#[test]
fn lost_manifest_is_detected_and_other_clusters_stay_rejected() {
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, no_state_machines), start_cluster(1, 5, no_state_machines), Destination::new());
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    for path in ["backups/00000002.json", "backups/00000001.json"] {
        destination.set_file(path, None);
        assert!(destination.faults()[0].contains(path));
        assert_fails_with(new.run(destination.backup_future(&new)), "another cluster");
        assert_fails_with(
            destination.restore(&mut new, RestoreOptions::default()),
            "00000002.json is missing",
        );
    }
    let created = destination.back_up(&mut old);
    assert_eq!((created.summary.backup, created.warnings.len()), (3, 2));
}

#[test]
fn mistyped_url_is_not_treated_as_directory() {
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
        assert_fails_with(Store::open(destination, false).map(drop), "is no destination");
    }
}

#[test]
fn manifest_size_is_independent_of_earlier_backups() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    for _ in 0..60 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    assert!(destination.file("60.json").1.len() < destination.file("01.json").1.len() + 16);
    assert_eq!(destination.restore(&mut old, single_log("default", "copy")).unwrap().logs[0].records, 180);
}

#[test]
#[cfg(feature = "encryption")]
#[allow(deprecated, reason = "age-keygen makes keys of X25519 by default")]
fn encrypted_backup_needs_no_secret_and_shares_no_files_across_keys() {
    use age::secrecy::ExposeSecret;
    use tidelog_backup::Identities;
    let (mut old, mut destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let (log, secret) = (open_log(&mut old, "default"), "confidential");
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
            old.run(destination.backup_future_with(&old, options.clone())).unwrap();
        }
        assert_eq!((destination.prune(&[]).unwrap().files, leaks(&destination)), (3, 0));
        assert_fails_with(old.run(destination.backup_future(&old)), "--encrypt-to");
        let mut new = start_cluster(1, 5, no_state_machines);
        assert_fails_with(destination.restore(&mut new, RestoreOptions::default()), "--identity");
        destination.store =
            destination.store.with_identities(Identities::parse(key.expose_secret().as_bytes()).unwrap());
        destination.restore(&mut new, RestoreOptions::default()).unwrap();
        let restored = open_log(&mut new, "default");
        assert_eq!(
            (log_content(&mut new, &restored), destination.faults()),
            (log_content(&mut old, &log), vec![])
        );
    }
}

#[test]
fn backup_survives_short_outage_but_fails_on_long_one() {
    let mut old = start_cluster(1, 0, no_state_machines);
    let (bucket, destination) = crate::bucket::FaultyBucket::wrap(&Destination::new(), &old, 1);
    bucket.fail_for(60 * SECOND);
    destination.back_up(&mut old);
    bucket.fail_for(200 * SECOND);
    assert_fails_with(old.run(destination.backup_future(&old)), "no answer");
}
