//! Tests of point-in-time restores.
//!
//! Such a restore combines two backups. The last backup before the target time provides the start offsets and the
//! metadata keys, and the first backup after that time provides the newer records. Records that existed at the target
//! time but may be in no backup are reported as a gap.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes.

use crate::harness::*;
use tidelog_backup::{BackupOptions, RestoreOptions};
use tidelog_client::reads::ReplicatedMs;
use tidelog_client::{LogOptions, Offset};

#[test]
fn time_before_trim_restores_start_and_keys_from_base_backup() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let mut all_records = Vec::new();
    let core = source.client().consistent_core();
    // Each round trims all earlier records, appends six new ones, and takes a backup.
    for round in 0..4 {
        source.run(log.trim(Offset(6 * round))).unwrap();
        append_batches(&mut source, &log, 2, 10);
        source.run(core.put("round", round.to_string())).unwrap();
        all_records.extend(log_content(&mut source, &log));
        destination.back_up(&mut source);
    }
    let last_backup = destination.list().remove(3);
    // The log can be restored to any time from 0 to the beginning of the last backup.
    assert_eq!(
        (last_backup.restorable[0].end, last_backup.restorable[0].until_ms),
        (Offset(24), Some([0, last_backup.summary.began_ms]))
    );

    let mut target = start_cluster(1, 5, no_state_machines);
    let options_until = |until| RestoreOptions { until: Some(until), ..Default::default() };
    assert_fails_with(
        destination.restore(&mut target, options_until(ReplicatedMs(last_backup.summary.began_ms + 1))),
        "only complete up to",
    );
    // Record 12 begins the third round. The base is backup 2, which starts at offset 6 and has the key of round 1.
    let restored = destination.restore(&mut target, options_until(all_records[12].timestamp)).unwrap();
    assert_eq!((restored.base_backup, restored.backup, restored.warnings), (Some(2), 3, vec![]));
    let log = open_log(&mut target, "default");
    assert_eq!(log_content(&mut target, &log), all_records[6..15]);
    assert_eq!(target.run(target.client().consistent_core().get("round")).unwrap().unwrap().value, b"1");
}

#[test]
fn time_within_gap_is_rejected() {
    // The records 6..12 are lost before the second backup: by a trim, by the deletion of the log, or by its deletion
    // and the creation of another log with the same name.
    for loss in ["trim", "deletion", "replacement"] {
        let mut source = start_cluster(1, 0, no_state_machines);
        let destination = Destination::new();
        let log = open_log(&mut source, "default");
        append_batches(&mut source, &log, 2, 10);
        destination.back_up(&mut source);
        append_batches(&mut source, &log, 2, 10);
        let all_records = log_content(&mut source, &log);
        let cluster = source.client().cluster();
        match loss {
            "trim" => drop(source.run(log.trim(Offset(12))).unwrap()),
            _ => source.run(cluster.delete_log("default")).unwrap(),
        }
        if loss == "replacement" {
            let log = create_log(&mut source, "default", LogOptions::until_trimmed());
            append_batches(&mut source, &log, 1, 10);
        }
        let gaps = destination.back_up(&mut source).gaps;
        // The backup itself reports a gap only for the trim.
        assert_eq!((gaps.len(), &gaps), ((loss == "trim").into(), &destination.list()[1].gaps));

        let options =
            RestoreOptions { until: Some(all_records[6].timestamp), ..single_log("default", "copy") };
        assert_fails_with(destination.restore(&mut source, options.clone()), "--backup 1");
        assert_eq!(
            destination
                .restore(&mut source, RestoreOptions { allow_gaps: true, ..options })
                .unwrap()
                .warnings
                .len(),
            1
        );
        let copy = open_log(&mut source, "copy");
        assert_eq!(log_content(&mut source, &copy), all_records[..6], "{loss}");
    }
}

#[test]
fn time_covered_only_by_pruned_backups_is_rejected() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 2, 10);
    let until = Some(log_content(&mut source, &log)[0].timestamp);
    destination.back_up(&mut source);
    source.run(log.trim(Offset(6))).unwrap();
    destination.back_up(&mut source);
    destination.prune(&[]).unwrap();
    assert_fails_with(
        destination.restore(&mut source, RestoreOptions { until, ..single_log("default", "copy") }),
        "below offset 6",
    );
}

#[test]
fn log_only_in_lost_or_partial_backup_is_reported() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    destination.back_up(&mut source);
    let log = create_log(&mut source, "brief", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 1, 10);
    let options =
        RestoreOptions { until: Some(log_content(&mut source, &log)[0].timestamp), ..Default::default() };
    let partial = BackupOptions { skip: vec!["default".into()], ..Default::default() };
    source.run(destination.backup_future_with(&source, partial)).unwrap();
    source.run(source.client().cluster().delete_log("brief")).unwrap();
    (0..2).for_each(|_| drop(destination.back_up(&mut source)));
    // Backups 1, 3 and 4 are complete, and backup 2 is partial. Deleting `NUMBER.json` loses a backup's manifest.
    destination.set_file(&destination.file("4.json").0, None);
    assert_fails_with(destination.restore(&mut source, options.clone()), "only backup 2 contains it");
    destination.set_file(&destination.file("2.json").0, None);
    assert_fails_with(destination.restore(&mut source, options), "backup 2 may contain the logs and keys");
}

#[test]
fn records_on_both_sides_of_lost_file_can_be_salvaged() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    for _ in 0..3 {
        append_batches(&mut source, &log, 1, 10);
        destination.back_up(&mut source);
    }
    let all_records = log_content(&mut source, &log);
    destination.prune(&[]).unwrap();
    // Lose the middle one of the three files, which has the offsets 3..6.
    destination.set_file(&destination.file("records-3-6").0, None);
    for (name, until, expected_records) in
        [("after", None, &all_records[6..]), ("before", Some(all_records[3].timestamp), &all_records[..3])]
    {
        let options = RestoreOptions { until, ..single_log("default", name) };
        assert_fails_with(destination.restore(&mut source, options.clone()), "is missing");
        let restored =
            destination.restore(&mut source, RestoreOptions { allow_gaps: true, ..options }).unwrap();
        assert!(restored.warnings.concat().contains("below offset 6"));
        let copy = open_log(&mut source, name);
        assert_eq!(log_content(&mut source, &copy), expected_records);
    }
}

#[test]
#[cfg(feature = "encryption")]
fn restore_across_key_rotation_includes_records_of_both_backups() {
    use age::secrecy::ExposeSecret;
    use tidelog_backup::Identities;
    // The first backup is unencrypted and has the offsets 0..6. The second is encrypted, and either overlaps the first
    // or starts exactly at its end.
    for trim_offset in [3, 6] {
        let mut source = start_cluster(1, 0, no_state_machines);
        let mut destination = Destination::new();
        let log = open_log(&mut source, "default");
        let key = age::pq::Identity::generate();
        let recipient = key.to_public().to_string().parse().unwrap();
        let identities = Identities::parse(key.to_string().expose_secret().as_bytes()).unwrap();
        append_batches(&mut source, &log, 2, 10);
        destination.back_up(&mut source);
        append_batches(&mut source, &log, 2, 10);
        let all_records = log_content(&mut source, &log);
        source.run(log.trim(Offset(trim_offset))).unwrap();
        source
            .run(destination.backup_future_with(
                &source,
                BackupOptions { recipients: vec![recipient], ..Default::default() },
            ))
            .unwrap();
        destination.store = destination.store.with_identities(identities);
        destination
            .restore(
                &mut source,
                RestoreOptions { until: Some(all_records[6].timestamp), ..single_log("default", "copy") },
            )
            .unwrap();
        let copy = open_log(&mut source, "copy");
        assert_eq!(log_content(&mut source, &copy), all_records[..9]);
    }
}

#[test]
fn restored_log_does_not_hide_deleted_log_of_same_name() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    for _ in 0..2 {
        append_batches(&mut source, &log, 1, 10);
        destination.back_up(&mut source);
    }
    // The records 6..9 are in no backup. The log is then replaced by a restore of backup 1, under the same name.
    append_batches(&mut source, &log, 1, 10);
    let all_records = log_content(&mut source, &log);
    source.run(source.client().cluster().delete_log("default")).unwrap();
    destination
        .restore(&mut source, RestoreOptions { backup: Some(1), ..single_log("default", "default") })
        .unwrap();
    destination.back_up(&mut source);

    let options = RestoreOptions { until: Some(all_records[6].timestamp), ..single_log("default", "copy") };
    assert_fails_with(destination.restore(&mut source, options.clone()), "--backup 2");
    destination.restore(&mut source, RestoreOptions { allow_gaps: true, ..options }).unwrap();
    let copy = open_log(&mut source, "copy");
    assert_eq!(log_content(&mut source, &copy), all_records[..6]);
}

#[test]
fn prune_does_not_hide_log_saved_only_by_partial_backup() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = create_log(&mut source, "brief", LogOptions::until_trimmed());
    let keep = std::time::Duration::from_secs(5);
    append_batches(&mut source, &log, 1, 10);
    let until = Some(log_content(&mut source, &log)[0].timestamp);
    let partial = BackupOptions { skip: vec!["default".into()], ..Default::default() };
    source.run(destination.backup_future_with(&source, partial)).unwrap();
    source.run_for(2 * keep);
    source.run(source.client().cluster().delete_log("brief")).unwrap();
    create_log(&mut source, "brief", LogOptions::until_trimmed());
    destination.back_up(&mut source);

    // The first prune keeps the partial backup 1, and the second removes it. In both cases the restore must fail
    // instead of using the later log with the same name.
    for (keep, expected_error) in
        [(keep, "only backup 1 contains it"), (Default::default(), "a pruned backup")]
    {
        let options = tidelog_backup::PruneOptions { keep, now_ms: u64::MAX, ..Default::default() };
        run_without_cluster(tidelog_backup::prune(&destination.store, &options, &destination)).unwrap();
        assert_fails_with(
            destination.restore(&mut source, RestoreOptions { until, ..single_log("brief", "copy") }),
            expected_error,
        );
    }
}
