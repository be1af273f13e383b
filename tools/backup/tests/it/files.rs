//! The files of backups: which are written, and which are trusted.

use crate::rig::{
    Destination, SECOND, append, cluster, content, create, fails_with, no_machines, only, open,
};
use tidelog_backup::{Error, Selection, verify};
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
    assert!(old.run(log.describe()).unwrap().cursors[0].expires_in <= Some(300 * SECOND));
    assert!(old.run(log.describe()).unwrap().cursors[0].expires_in.is_some());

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
    fails_with(old.run(slow), "has ended meanwhile");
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
    for (path, whole) in destination.files() {
        let flipped = |at: usize| {
            let mut bytes = whole.to_vec();
            bytes[at] ^= 1 << (at % 8);
            bytes.into()
        };
        let missing = (!path.ends_with(".json")).then_some(None);
        for content in (0..whole.len()).map(flipped).chain([whole.slice(1..)]).map(Some).chain(missing) {
            destination.set(&path, content);
            let faults = new.run(verify(&destination.store, None, &destination)).unwrap().remove(0).faults;
            assert!(matches!(&faults[..], [fault] if fault.contains(&path)), "{path}: {faults:?}");
            assert!(
                matches!(destination.restore(&mut new, Selection::default()), Err(Error::Damaged { .. })),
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
    destination.restore(&mut old, Selection { until, ..only("default", "cut") }).unwrap();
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
fn a_skipped_log_is_left_out() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    create(&mut old, "scratch", LogOptions::until_trimmed());
    let (client, skipped) = (old.client(), ["scratch".to_owned()]);
    let created = old
        .run(tidelog_backup::create(&client, &destination.store, 0, None, &skipped, &destination))
        .unwrap();
    assert!(!created.summary.cluster_name.is_empty());
    assert_eq!((created.summary.logs, created.left_out), (vec!["default".into()], skipped.into()));
}
