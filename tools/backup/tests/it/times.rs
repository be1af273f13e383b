//! Restores up to a time.

use crate::rig::*;
use tidelog_backup::{BackupOptions, RestoreOptions};
use tidelog_client::reads::ReplicatedMs;
use tidelog_client::{LogOptions, Offset};

#[test]
fn a_time_before_a_trim_gets_the_start_and_the_keys_of_the_backup_before_it() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    let (mut all, core) = (Vec::new(), old.client().consistent_core());
    for round in 0..4 {
        old.run(log.trim(Offset(6 * round))).unwrap();
        append(&mut old, &log, 2, 10);
        old.run(core.put("round", round.to_string())).unwrap();
        all.extend(content(&mut old, &log));
        destination.back_up(&mut old);
    }
    let last = destination.list().remove(3);
    assert_eq!(
        (last.restorable[0].end, last.restorable[0].until_ms),
        (Offset(24), Some([0, last.summary.began_ms]))
    );

    let (mut new, up_to) =
        (cluster(1, 5, no_machines), |until| RestoreOptions { until: Some(until), ..Default::default() });
    fails_with(destination.restore(&mut new, up_to(ReplicatedMs(last.summary.began_ms + 1))), "only up to");
    let restored = destination.restore(&mut new, up_to(all[12].1)).unwrap();
    assert_eq!((restored.base, restored.backup, restored.warnings), (Some(2), 3, vec![]));
    let log = open(&mut new, "default");
    assert_eq!(content(&mut new, &log), all[6..15]);
    assert_eq!(new.run(new.client().consistent_core().get("round")).unwrap().unwrap().value, b"1");
}

#[test]
fn a_time_in_a_gap_is_refused() {
    for loss in ["trim", "deletion", "successor"] {
        let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
        let log = open(&mut old, "default");
        append(&mut old, &log, 2, 10);
        destination.back_up(&mut old);
        append(&mut old, &log, 2, 10);
        let (all, logs) = (content(&mut old, &log), old.client().cluster());
        match loss {
            "trim" => drop(old.run(log.trim(Offset(12))).unwrap()),
            _ => old.run(logs.delete_log("default")).unwrap(),
        }
        if loss == "successor" {
            let log = create(&mut old, "default", LogOptions::until_trimmed());
            append(&mut old, &log, 1, 10);
        }
        let gaps = destination.back_up(&mut old).gaps;
        assert_eq!((gaps.len(), &gaps), ((loss == "trim").into(), &destination.list()[1].gaps));

        let options = RestoreOptions { until: Some(all[6].1), ..only("default", "copy") };
        fails_with(destination.restore(&mut old, options.clone()), "--backup 1");
        assert_eq!(
            destination
                .restore(&mut old, RestoreOptions { allow_gaps: true, ..options })
                .unwrap()
                .warnings
                .len(),
            1
        );
        let copy = open(&mut old, "copy");
        assert_eq!(content(&mut old, &copy), all[..6], "{loss}");
    }
}

#[test]
fn a_time_whose_backups_are_pruned_is_refused() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 2, 10);
    let until = Some(content(&mut old, &log)[0].1);
    destination.back_up(&mut old);
    old.run(log.trim(Offset(6))).unwrap();
    destination.back_up(&mut old);
    destination.prune(&[]).unwrap();
    fails_with(
        destination.restore(&mut old, RestoreOptions { until, ..only("default", "copy") }),
        "below the offset 6",
    );
}

#[test]
fn a_log_that_only_a_lost_or_a_partial_backup_has_is_not_left_out_silently() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    destination.back_up(&mut old);
    let log = create(&mut old, "brief", LogOptions::until_trimmed());
    append(&mut old, &log, 1, 10);
    let options = RestoreOptions { until: Some(content(&mut old, &log)[0].1), ..Default::default() };
    let partial = BackupOptions { skip: vec!["default".into()], ..Default::default() };
    old.run(destination.backing_up_with(&old, partial)).unwrap();
    old.run(old.client().cluster().delete_log("brief")).unwrap();
    (0..2).for_each(|_| drop(destination.back_up(&mut old)));
    destination.set(&destination.file("4.json").0, None);
    fails_with(destination.restore(&mut old, options.clone()), "only backup 2 has it");
    destination.set(&destination.file("2.json").0, None);
    fails_with(destination.restore(&mut old, options), "backup 2 may have the logs and keys");
}

#[test]
fn the_records_on_both_sides_of_a_lost_file_can_be_rescued() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    for _ in 0..3 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    let all = content(&mut old, &log);
    destination.prune(&[]).unwrap();
    destination.set(&destination.file("records-3-6").0, None);
    for (name, until, rescued) in [("after", None, &all[6..]), ("before", Some(all[3].1), &all[..3])] {
        let options = RestoreOptions { until, ..only("default", name) };
        fails_with(destination.restore(&mut old, options.clone()), "is missing");
        let restored = destination.restore(&mut old, RestoreOptions { allow_gaps: true, ..options }).unwrap();
        assert!(restored.warnings.concat().contains("below the offset 6"));
        let copy = open(&mut old, name);
        assert_eq!(content(&mut old, &copy), rescued);
    }
}

#[test]
#[cfg(feature = "encryption")]
fn a_time_between_backups_for_different_keys_has_the_records_of_both() {
    use age::secrecy::ExposeSecret;
    use tidelog_backup::Identities;
    for trimmed in [3, 6] {
        let (mut old, mut destination) = (cluster(1, 0, no_machines), Destination::new());
        let (log, key) = (open(&mut old, "default"), age::pq::Identity::generate());
        let recipient = key.to_public().to_string().parse().unwrap();
        let identities = Identities::parse(key.to_string().expose_secret().as_bytes()).unwrap();
        append(&mut old, &log, 2, 10);
        destination.back_up(&mut old);
        append(&mut old, &log, 2, 10);
        let all = content(&mut old, &log);
        old.run(log.trim(Offset(trimmed))).unwrap();
        old.run(
            destination
                .backing_up_with(&old, BackupOptions { recipients: vec![recipient], ..Default::default() }),
        )
        .unwrap();
        destination.store = destination.store.decrypting(identities);
        destination
            .restore(&mut old, RestoreOptions { until: Some(all[6].1), ..only("default", "copy") })
            .unwrap();
        let copy = open(&mut old, "copy");
        assert_eq!(content(&mut old, &copy), all[..9]);
    }
}

#[test]
fn a_restored_successor_does_not_hide_the_records_of_its_predecessor() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    for _ in 0..2 {
        append(&mut old, &log, 1, 10);
        destination.back_up(&mut old);
    }
    append(&mut old, &log, 1, 10);
    let all = content(&mut old, &log);
    old.run(old.client().cluster().delete_log("default")).unwrap();
    destination.restore(&mut old, RestoreOptions { backup: Some(1), ..only("default", "default") }).unwrap();
    destination.back_up(&mut old);

    let options = RestoreOptions { until: Some(all[6].1), ..only("default", "copy") };
    fails_with(destination.restore(&mut old, options.clone()), "--backup 2");
    destination.restore(&mut old, RestoreOptions { allow_gaps: true, ..options }).unwrap();
    let copy = open(&mut old, "copy");
    assert_eq!(content(&mut old, &copy), all[..6]);
}

#[test]
fn a_prune_does_not_hide_a_log_that_only_a_partial_backup_had() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let (log, keep) =
        (create(&mut old, "brief", LogOptions::until_trimmed()), std::time::Duration::from_secs(5));
    append(&mut old, &log, 1, 10);
    let until = Some(content(&mut old, &log)[0].1);
    let partial = BackupOptions { skip: vec!["default".into()], ..Default::default() };
    old.run(destination.backing_up_with(&old, partial)).unwrap();
    old.run_for(2 * keep);
    old.run(old.client().cluster().delete_log("brief")).unwrap();
    create(&mut old, "brief", LogOptions::until_trimmed());
    destination.back_up(&mut old);

    for (keep, refusal) in [(keep, "only backup 1 has it"), (Default::default(), "a pruned backup")] {
        let options = tidelog_backup::PruneOptions { keep, now_ms: u64::MAX, ..Default::default() };
        at_once(tidelog_backup::prune(&destination.store, &options, &destination)).unwrap();
        fails_with(destination.restore(&mut old, RestoreOptions { until, ..only("brief", "copy") }), refusal);
    }
}
