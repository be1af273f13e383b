//! Tests of point-in-time restores.

use crate::harness::*;
use tidelog_backup::{BackupOptions, RestoreOptions};
use tidelog_client::reads::ReplicatedMs;
use tidelog_client::{LogOptions, Offset};

#[test]
fn time_before_trim_restores_start_and_keys_from_base_backup() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    let (mut all_records, core) = (Vec::new(), old.client().consistent_core());
    for round in 0..4 {
        old.run(log.trim(Offset(6 * round))).unwrap();
        append(&mut old, &log, 2, 10);
        old.run(core.put("round", round.to_string())).unwrap();
        all_records.extend(log_content(&mut old, &log));
        destination.back_up(&mut old);
    }
    let last = destination.list().remove(3);
    assert_eq!(
        (last.restorable[0].end, last.restorable[0].until_ms),
        (Offset(24), Some([0, last.summary.began_ms]))
    );

    let (mut new, up_to) = (start_cluster(1, 5, no_state_machines), |until| RestoreOptions {
        until: Some(until),
        ..Default::default()
    });
    assert_fails_with(
        destination.restore(&mut new, up_to(ReplicatedMs(last.summary.began_ms + 1))),
        "only up to",
    );
    let restored = destination.restore(&mut new, up_to(all_records[12].1)).unwrap();
    assert_eq!((restored.base, restored.backup, restored.warnings), (Some(2), 3, vec![]));
    let log = open_log(&mut new, "default");
    assert_eq!(log_content(&mut new, &log), all_records[6..15]);
    assert_eq!(new.run(new.client().consistent_core().get("round")).unwrap().unwrap().value, b"1");
}

#[test]
fn time_within_gap_is_rejected() {
    for loss in ["trim", "deletion", "successor"] {
        let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
        let log = open_log(&mut old, "default");
        append(&mut old, &log, 2, 10);
        destination.back_up(&mut old);
        append(&mut old, &log, 2, 10);
        let (all_records, logs) = (log_content(&mut old, &log), old.client().cluster());
        match loss {
            "trim" => drop(old.run(log.trim(Offset(12))).unwrap()),
            _ => old.run(logs.delete_log("default")).unwrap(),
        }
        if loss == "successor" {
            let log = create_log(&mut old, "default", LogOptions::until_trimmed());
            append(&mut old, &log, 1, 10);
        }
        let gaps = destination.back_up(&mut old).gaps;
        assert_eq!((gaps.len(), &gaps), ((loss == "trim").into(), &destination.list()[1].gaps));

        let options = RestoreOptions { until: Some(all_records[6].1), ..single_log("default", "copy") };
        assert_fails_with(destination.restore(&mut old, options.clone()), "--backup 1");
        assert_eq!(
            destination
                .restore(&mut old, RestoreOptions { allow_gaps: true, ..options })
                .unwrap()
                .warnings
                .len(),
            1
        );
        let copy = open_log(&mut old, "copy");
        assert_eq!(log_content(&mut old, &copy), all_records[..6], "{loss}");
    }
}

#[test]
fn time_covered_only_by_pruned_backups_is_rejected() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 2, 10);
    let until = Some(log_content(&mut old, &log)[0].1);
    destination.back_up(&mut old);
    old.run(log.trim(Offset(6))).unwrap();
    destination.back_up(&mut old);
    destination.prune(&[]).unwrap();
    assert_fails_with(
        destination.restore(&mut old, RestoreOptions { until, ..single_log("default", "copy") }),
        "below the offset 6",
    );
}

#[test]
fn log_only_in_lost_or_partial_backup_is_reported() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    destination.back_up(&mut old);
    let log = create_log(&mut old, "brief", LogOptions::until_trimmed());
    append(&mut old, &log, 1, 10);
    let options = RestoreOptions { until: Some(log_content(&mut old, &log)[0].1), ..Default::default() };
    let partial = BackupOptions { skip: vec!["default".into()], ..Default::default() };
    old.run(destination.backup_future_with(&old, partial)).unwrap();
    old.run(old.client().cluster().delete_log("brief")).unwrap();
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    destination.set_file(&destination.file("4.json").0, None);
    assert_fails_with(destination.restore(&mut old, options.clone()), "only backup 2 has it");
    destination.set_file(&destination.file("2.json").0, None);
    assert_fails_with(destination.restore(&mut old, options), "backup 2 may have the logs and keys");
}

#[test]
fn records_on_both_sides_of_lost_file_can_be_salvaged() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    for _ in 0..3 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    let all_records = log_content(&mut old, &log);
    destination.prune(&[]).unwrap();
    destination.set_file(&destination.file("records-3-6").0, None);
    for (name, until, salvaged) in
        [("after", None, &all_records[6..]), ("before", Some(all_records[3].1), &all_records[..3])]
    {
        let options = RestoreOptions { until, ..single_log("default", name) };
        assert_fails_with(destination.restore(&mut old, options.clone()), "is missing");
        let restored = destination.restore(&mut old, RestoreOptions { allow_gaps: true, ..options }).unwrap();
        assert!(restored.warnings.concat().contains("below the offset 6"));
        let copy = open_log(&mut old, name);
        assert_eq!(log_content(&mut old, &copy), salvaged);
    }
}

#[test]
#[cfg(feature = "encryption")]
fn restore_across_key_rotation_includes_records_of_both_backups() {
    use age::secrecy::ExposeSecret;
    use tidelog_backup::Identities;
    for trimmed in [3, 6] {
        let (mut old, mut destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
        let (log, key) = (open_log(&mut old, "default"), age::pq::Identity::generate());
        let recipient = key.to_public().to_string().parse().unwrap();
        let identities = Identities::parse(key.to_string().expose_secret().as_bytes()).unwrap();
        append(&mut old, &log, 2, 10);
        destination.back_up(&mut old);
        append(&mut old, &log, 2, 10);
        let all_records = log_content(&mut old, &log);
        old.run(log.trim(Offset(trimmed))).unwrap();
        old.run(
            destination.backup_future_with(
                &old,
                BackupOptions { recipients: vec![recipient], ..Default::default() },
            ),
        )
        .unwrap();
        destination.store = destination.store.with_identities(identities);
        destination
            .restore(
                &mut old,
                RestoreOptions { until: Some(all_records[6].1), ..single_log("default", "copy") },
            )
            .unwrap();
        let copy = open_log(&mut old, "copy");
        assert_eq!(log_content(&mut old, &copy), all_records[..9]);
    }
}

#[test]
fn restored_log_does_not_hide_deleted_log_of_same_name() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    for _ in 0..2 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    append(&mut old, &log, 1, 10);
    let all_records = log_content(&mut old, &log);
    old.run(old.client().cluster().delete_log("default")).unwrap();
    destination
        .restore(&mut old, RestoreOptions { backup: Some(1), ..single_log("default", "default") })
        .unwrap();
    destination.back_up(&mut old);

    let options = RestoreOptions { until: Some(all_records[6].1), ..single_log("default", "copy") };
    assert_fails_with(destination.restore(&mut old, options.clone()), "--backup 2");
    destination.restore(&mut old, RestoreOptions { allow_gaps: true, ..options }).unwrap();
    let copy = open_log(&mut old, "copy");
    assert_eq!(log_content(&mut old, &copy), all_records[..6]);
}

#[test]
fn prune_does_not_hide_log_saved_only_by_partial_backup() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let (log, keep) =
        (create_log(&mut old, "brief", LogOptions::until_trimmed()), std::time::Duration::from_secs(5));
    append(&mut old, &log, 1, 10);
    let until = Some(log_content(&mut old, &log)[0].1);
    let partial = BackupOptions { skip: vec!["default".into()], ..Default::default() };
    old.run(destination.backup_future_with(&old, partial)).unwrap();
    old.run_for(2 * keep);
    old.run(old.client().cluster().delete_log("brief")).unwrap();
    create_log(&mut old, "brief", LogOptions::until_trimmed());
    destination.back_up(&mut old);

    for (keep, rejection) in [(keep, "only backup 1 has it"), (Default::default(), "a pruned backup")] {
        let options = tidelog_backup::PruneOptions { keep, now_ms: u64::MAX, ..Default::default() };
        run_without_cluster(tidelog_backup::prune(&destination.store, &options, &destination)).unwrap();
        assert_fails_with(
            destination.restore(&mut old, RestoreOptions { until, ..single_log("brief", "copy") }),
            rejection,
        );
    }
}
