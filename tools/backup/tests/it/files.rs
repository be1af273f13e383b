//! Tests of which files a backup writes, and which existing files it trusts.
//!
//! Backups share their files. Chunks are named `records-START-END-…` after their offsets, and each backup ends by
//! writing its manifest, `backups/NUMBER.json`. While it runs, a backup holds the records with an expiring cursor.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes.

use crate::harness::{
    Destination, SECOND, append_batches, assert_fails_with, create_log, log_content, no_state_machines,
    open_log, single_log, start_cluster,
};
use tidelog_backup::{BackupOptions, Error, RestoreOptions, Store, verify};
use tidelog_client::{LogOptions, Offset, RequestError};

#[test]
fn killed_backup_holds_records_temporarily_and_next_backup_resumes() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    // About 12 MB, which is more than one chunk. The backup is killed after the first chunk.
    append_batches(&mut source, &log, 6, 690_000);
    let call = destination.backup_future(&source);
    drop(destination.run_until_copied(&mut source, call, 1));
    assert!(source.run(tidelog_backup::list(&destination.store)).unwrap().is_empty());
    assert!(matches!(
        source.run(log.trim(Offset(18))).unwrap_err().rejection(),
        Some(RequestError::HeldByCursor { .. })
    ));
    // The hold of the killed backup expires after 120 s.
    source.run_for(121 * SECOND);

    // Each backup writes only the bytes that the destination does not have yet.
    let mut stored_bytes = destination.files()[0].1.len() as u64;
    for batches in [0, 2, 0] {
        append_batches(&mut source, &log, batches, 10);
        let outcome = destination.back_up(&mut source);
        assert_eq!(outcome.new_bytes, outcome.summary.bytes - stored_bytes);
        stored_bytes = outcome.summary.bytes;
    }
    assert_eq!(source.run(log.describe()).unwrap().cursors, []);
    source.run(log.trim(Offset(16))).unwrap();
    assert_eq!(destination.back_up(&mut source).new_bytes, 0);
    destination.restore(&mut source, single_log("default", "copy")).unwrap();
    let copy = open_log(&mut source, "copy");
    assert_eq!(log_content(&mut source, &copy), log_content(&mut source, &log));
}

#[test]
fn backup_survives_leader_loss_and_log_deletion() {
    let mut source = start_cluster(3, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let deleted_log = create_log(&mut source, "doomed", LogOptions::until_trimmed());
    [&log, &deleted_log].into_iter().for_each(|log| append_batches(&mut source, log, 3, 10));
    // Pause the backup before it copies any file. Then delete one log, and crash the leader of the other.
    let call = destination.backup_future(&source);
    let call = destination.run_until_copied(&mut source, call, 0);
    source.run(source.client().cluster().delete_log("doomed")).unwrap();
    let leader = source.leader(log.id());
    source.cut_power(leader);
    let outcome = source.run(call).unwrap();
    assert_eq!((outcome.summary.records, outcome.skipped_logs), (9, vec!["doomed".into()]));
}

#[test]
fn concurrent_backup_never_overwrites_another_manifest() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let call = destination.backup_future(&source);
    append_batches(&mut source, &log, 1, 10);
    // The paused backup expects the number 1, which another backup takes. It must start over, and become number 2.
    let slow_backup = destination.run_until_copied(&mut source, call, 0);
    destination.back_up(&mut source);
    append_batches(&mut source, &log, 1, 10);
    source.run(slow_backup).unwrap();
    assert_eq!(Vec::from_iter(destination.list().iter().map(|it| it.summary.records)), [3, 6]);
}

#[test]
fn bit_flip_or_missing_file_stops_restore_before_any_change() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(1, 5, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 1, 10);
    source.run(source.client().consistent_core().put("key", "value")).unwrap();
    destination.back_up(&mut source);
    let logs_before = target.run(target.client().cluster().list_logs());
    for (path, original) in destination.files().into_iter().filter(|(_, bytes)| !bytes.is_empty()) {
        let with_bit_flipped = |index: usize| {
            let mut bytes = original.to_vec();
            bytes[index] ^= 1 << (index % 8);
            bytes.into()
        };

        // Flip a bit in each byte in turn, then drop the first byte, and then delete the file.
        for content in
            (0..original.len()).map(with_bit_flipped).chain([original.slice(1..)]).map(Some).chain([None])
        {
            // A chunk with a wrong length counts as missing. The error can then identify it only by its end offset, 3.
            let has_full_length = content.as_ref().is_some_and(|it| it.len() == original.len());
            let reported_name =
                if has_full_length || !path.contains("records") { &path } else { "records-*-3-*" };
            destination.set_file(&path, content);
            let faults = target.run(verify(&destination.store, None, &destination)).unwrap().remove(0).faults;
            assert!(matches!(&faults[..], [fault] if fault.contains(reported_name)), "{path}: {faults:?}");
            assert!(
                matches!(
                    destination.restore(&mut target, RestoreOptions::default()),
                    Err(Error::Corrupt { .. })
                ),
                "{path}"
            );
        }
        destination.set_file(&path, Some(original));
    }
    assert_eq!(target.run(target.client().cluster().list_logs()), logs_before);
}

/// The ranges that are read ahead meet inside batches, and the records fill more than one chunk.
#[test]
fn distant_backup_reads_ahead_and_copies_each_entry_once() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let round_trip = SECOND / 10;
    let timed_backup = |source: &mut tidelog_testing::TestCluster| {
        let clock = source.client().cluster().backend().clock().clone();
        let began = clock.now();
        source.set_client_round_trip(round_trip);
        destination.back_up(source);
        source.set_client_round_trip(std::time::Duration::ZERO);
        clock.now().since(began)
    };
    append_batches(&mut source, &log, 1, 10);
    let overhead = timed_backup(&mut source);
    (0..3).for_each(|_| append_batches(&mut source, &log, 255, 5000));
    let elapsed = timed_backup(&mut source);
    assert!(elapsed < overhead + 16 * round_trip, "23 pages took {elapsed:?}, and one took {overhead:?}");
    destination.restore(&mut source, single_log("default", "copy")).unwrap();
    let copy = open_log(&mut source, "copy");
    assert_eq!(log_content(&mut source, &copy), log_content(&mut source, &log));
}

#[test]
fn next_backup_replaces_missing_file() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    for _ in 0..3 {
        append_batches(&mut source, &log, 1, 10);
        destination.back_up(&mut source);
    }
    let (path, lost_content) =
        destination.files().into_iter().find(|(path, _)| path.contains("records-3-6")).unwrap();
    destination.set_file(&path, None);
    assert_eq!(destination.back_up(&mut source).new_bytes, lost_content.len() as u64);
    let mut verify_all = || source.run(verify(&destination.store, None, &destination)).unwrap();
    assert!(verify_all().iter().all(|it| it.faults.is_empty()));
    destination.set_file("backups/00000002.json", None);
    assert!(verify_all()[1].faults[0].ends_with("is missing"));
}

/// The destination has files with records that the log has since lost, and the log has other records at those offsets.
/// Disaster recovery can cause this. The test imitates it by restoring only the first batch into the log `cut`,
/// appending different records, and copying the original log's backup files into the directory of `cut`.
#[test]
fn records_lost_from_log_are_excluded_from_later_backup() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 3, 10);
    destination.back_up(&mut source);
    let until = Some(log_content(&mut source, &log)[0].timestamp);
    destination.restore(&mut source, RestoreOptions { until, ..single_log("default", "cut") }).unwrap();
    let truncated = source.run(source.client().cluster().open_log("cut")).unwrap();
    append_batches(&mut source, &truncated.partition(0), 3, 20);
    let original = source.run(source.client().cluster().open_log("default")).unwrap();
    for (path, content) in destination.files() {
        destination
            .set_file(&path.replace(&original.id().to_string(), &truncated.id().to_string()), Some(content));
    }
    destination.back_up(&mut source);
    destination.restore(&mut source, single_log("cut", "copy")).unwrap();
    let copy = open_log(&mut source, "copy");
    assert_eq!(log_content(&mut source, &copy), log_content(&mut source, &truncated.partition(0)));
}

/// Regression test: a cluster was recovered twice from the same copy of a data directory, and the second cluster's
/// backup mistook the files of the first for its own. The two clusters had the same ids and the same recovery epoch,
/// which normally tells such histories apart. The same happens to two simulated clusters with the same seed.
#[test]
fn backup_excludes_divergent_records_of_same_recovery_epoch() {
    let destination = Destination::new();
    for record_bytes in [10, 20] {
        let mut cluster = start_cluster(1, 0, no_state_machines);
        let log = open_log(&mut cluster, "default");
        append_batches(&mut cluster, &log, 2, record_bytes);
        destination.back_up(&mut cluster);
        destination.restore(&mut cluster, single_log("default", "copy")).unwrap();
        let copy = open_log(&mut cluster, "copy");
        assert_eq!(log_content(&mut cluster, &copy), log_content(&mut cluster, &log));
    }
}

/// A backup that skips a log is *partial*. By default, a restore uses the newest complete backup instead.
#[test]
fn partial_backup_is_restored_only_by_number() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    create_log(&mut source, "scratch", LogOptions::until_trimmed());
    destination.back_up(&mut source);
    let options = BackupOptions { skip: vec!["scratch".into()], ..Default::default() };
    let outcome = source.run(destination.backup_future_with(&source, options)).unwrap();
    assert!(!outcome.summary.cluster_name.is_empty());
    assert_eq!(
        (outcome.summary.logs, outcome.skipped_logs),
        (vec!["default".into()], vec!["scratch".into()])
    );
    assert_eq!(destination.prune(&[]).unwrap().kept, [1, 2].into());
    for (backup, expected_log_count, expected_warning) in
        [(None, 2, "select one with --backup"), (Some(2), 1, "is partial")]
    {
        let restored = destination
            .restore(
                &mut start_cluster(1, 5, no_state_machines),
                RestoreOptions { backup, ..Default::default() },
            )
            .unwrap();
        assert!(
            restored.logs.len() == expected_log_count && restored.warnings[0].contains(expected_warning),
            "{restored:?}"
        );
    }
}

#[test]
fn lost_manifest_is_detected_and_other_clusters_stay_rejected() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(1, 5, no_state_machines);
    let destination = Destination::new();
    (0..2).for_each(|_| drop(destination.back_up(&mut source)));
    // Even without any manifest, the destination still belongs to the source, so it rejects backups of the target.
    for path in ["backups/00000002.json", "backups/00000001.json"] {
        destination.set_file(path, None);
        assert!(destination.faults()[0].contains(path));
        assert_fails_with(target.run(destination.backup_future(&target)), "another cluster");
        assert_fails_with(
            destination.restore(&mut target, RestoreOptions::default()),
            "00000002.json is missing",
        );
    }
    let outcome = destination.back_up(&mut source);
    // The numbers of the lost backups are not reused, and each lost backup causes a warning.
    assert_eq!((outcome.summary.backup, outcome.warnings.len()), (3, 2));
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
        assert_fails_with(Store::open(destination, false).map(drop), "is not a valid destination");
    }
}

#[test]
fn manifest_size_is_independent_of_earlier_backups() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    for _ in 0..60 {
        append_batches(&mut source, &log, 1, 10);
        destination.back_up(&mut source);
    }
    // The margin allows for numbers with more digits.
    assert!(destination.file("60.json").1.len() < destination.file("01.json").1.len() + 16);
    assert_eq!(destination.restore(&mut source, single_log("default", "copy")).unwrap().logs[0].records, 180);
}

#[test]
#[cfg(feature = "encryption")]
#[allow(deprecated, reason = "age-keygen makes keys of X25519 by default")]
fn encrypted_backup_needs_no_secret_and_shares_no_files_across_keys() {
    use age::secrecy::ExposeSecret;
    use tidelog_backup::Identities;
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut destination = Destination::new();
    let log = open_log(&mut source, "default");
    let secret = "confidential";
    source.run(log.append(secret.repeat(1000))).unwrap();
    source.run(source.client().consistent_core().put("key", secret)).unwrap();
    let count_plaintext_files = |destination: &Destination| {
        destination
            .files()
            .iter()
            .filter(|(_, bytes)| String::from_utf8_lossy(bytes).contains(secret))
            .count()
    };
    // An unencrypted backup is compressed, but shows the secret in two files: the chunk and the metadata keys.
    assert!(destination.back_up(&mut source).new_bytes < 1000 && count_plaintext_files(&destination) == 2);
    let x25519_identity = age::x25519::Identity::generate();
    let post_quantum_identity = age::pq::Identity::generate();
    for (public_key, secret_key) in [
        (x25519_identity.to_public().to_string(), x25519_identity.to_string()),
        (post_quantum_identity.to_public().to_string(), post_quantum_identity.to_string()),
    ] {
        let options = BackupOptions { recipients: vec![public_key.parse().unwrap()], ..Default::default() };
        for _ in 0..2 {
            source.run(destination.backup_future_with(&source, options.clone())).unwrap();
        }
        // No file of the previous key, or of the unencrypted backup, was reused, so the prune deletes them all.
        assert_eq!((destination.prune(&[]).unwrap().files, count_plaintext_files(&destination)), (3, 0));
        // Once the destination is encrypted, a backup without a public key is rejected.
        assert_fails_with(source.run(destination.backup_future(&source)), "--encrypt-to");
        let mut target = start_cluster(1, 5, no_state_machines);
        assert_fails_with(destination.restore(&mut target, RestoreOptions::default()), "--identity");
        destination.store = destination
            .store
            .with_identities(Identities::parse(secret_key.expose_secret().as_bytes()).unwrap());
        destination.restore(&mut target, RestoreOptions::default()).unwrap();
        let restored = open_log(&mut target, "default");
        assert_eq!(
            (log_content(&mut target, &restored), destination.faults()),
            (log_content(&mut source, &log), vec![])
        );
    }
}

#[test]
fn backup_survives_short_outage_but_fails_on_long_one() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let (bucket, destination) = crate::bucket::FaultyBucket::wrap(&Destination::new(), &source, 1);
    // Requests are retried for two minutes.
    bucket.fail_for(60 * SECOND);
    destination.back_up(&mut source);
    bucket.fail_for(200 * SECOND);
    assert_fails_with(source.run(destination.backup_future(&source)), "no answer");
}
