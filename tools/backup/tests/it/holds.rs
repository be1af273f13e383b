//! The effects of a backup on its cluster, and of the cluster's programs on a backup.

use crate::rig::*;
use futures_util::FutureExt;
use tidelog::NodeId;
use tidelog::writes::Authority;
use tidelog_backup::{BackupKind, BackupOptions, RestoreOptions};
use tidelog_client::reads::Target;
use tidelog_client::{LogOptions, Offset};
use tidelog_types::CursorName;

#[test]
fn a_hold_belongs_to_its_run_and_needs_none_of_the_owners_cursors() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 2, 10);
    (0..64).for_each(|n| old.run(log.set_cursor(&format!("reader-{n}"), Offset(6))).unwrap());
    let first = destination.backing_up(&old);
    let first = destination.begin(&mut old, first, 0);

    let (client, options, stops) = (old.client(), BackupOptions::default(), std::cell::Cell::new(false));
    let stop = std::pin::pin!(std::future::poll_fn(|_| if stops.get() {
        ().into()
    } else {
        std::task::Poll::Pending
    }));
    let second =
        tidelog_backup::create(&client, &destination.store, &options, &destination, stop).boxed_local();
    let second = destination.begin(&mut old, second, 0);
    assert_eq!(old.run(log.describe()).unwrap().cursors.len(), 66);
    stops.set(true);
    fails_with(old.run(second), "interrupted");
    assert_eq!(old.run(log.describe()).unwrap().cursors.len(), 65);

    assert!(old.run(log.trim_with(Authority::Force, Offset(6))).is_err());
    assert_eq!(old.run(first).unwrap().summary.records, 6);
    old.run(log.trim(Offset(6))).unwrap();
}

#[test]
fn trims_wait_for_the_next_backup_unless_an_admin_passes_it() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    old.run(log.set_cursor(CursorName::NEXT_BACKUP, Offset(0))).unwrap();
    append(&mut old, &log, 1, 10);
    let age = |old: &mut tidelog_testing::TestCluster| {
        old.run_for(3 * SECOND);
        old.run(old.client().status(Target::Node(NodeId(1)))).unwrap().reports[0].backup_age_ms
    };
    old.run(
        Destination::new().backing_up_with(&old, BackupOptions { copy_only: true, ..Default::default() }),
    )
    .unwrap();
    assert!(old.run(log.trim(Offset(3))).is_err() && age(&mut old).is_none());
    destination.back_up(&mut old);
    assert!(old.run(log.trim(Offset(3))).is_ok() && matches!(age(&mut old), Some(1000..4000)));

    append(&mut old, &log, 3, 10);
    old.run(log.set_cursor("reader", Offset(9))).unwrap();
    let running = destination.backing_up(&old);
    let running = destination.begin(&mut old, running, 0);
    assert!(old.run(log.trim_with(Authority::Admin, Offset(12))).is_err());
    old.run(log.trim_with(Authority::Admin, Offset(9))).unwrap();
    assert_eq!(old.run(log.cursor(CursorName::NEXT_BACKUP)), Ok(Some(Offset(9))));
    assert!(old.run(running).unwrap().gaps[0].to_string().contains("3..9"));
}

/// A program appends, stores its checkpoint, moves its cursor and trims, between any two steps of the backup.
#[test]
fn starts_cursors_keys_and_ends_keep_their_order() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    let (mut call, mut end) = (destination.backing_up(&old), 0u64);
    while (&mut call).now_or_never().map(Result::unwrap).is_none() {
        append(&mut old, &log, 1, 10);
        end += 3;
        old.run(old.client().consistent_core().put("checkpoint", end.to_le_bytes())).unwrap();
        old.run(log.set_cursor("reader", Offset(end))).unwrap();
        drop(old.run(log.trim(Offset(end))));
    }
    let mut new = cluster(1, 5, no_machines);
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    let (log, key) = (
        open(&mut new, "default"),
        new.run(new.client().consistent_core().get("checkpoint")).unwrap().unwrap(),
    );
    let found = new.run(log.describe()).unwrap();
    let order = [
        0,
        found.bounds.start.0,
        found.cursors[0].offset.0,
        tidelog_types::u64_at(&key.value, 0),
        found.bounds.end.0,
    ];
    assert!(order.is_sorted_by(|one, next| one < next), "{order:?}");
}

#[test]
fn a_survivor_is_saved_and_is_restored_only_by_its_number() {
    let (mut old, mut new, destination) =
        (cluster(3, 0, no_machines), cluster(1, 5, no_machines), Destination::new());
    let log = create(&mut old, "orders", LogOptions::until_trimmed());
    create(&mut old, "single", LogOptions::until_trimmed().replicas(1).partitions(3));
    append(&mut old, &log, 3, 10);
    old.run(log.set_cursor("reader", Offset(4))).unwrap();
    old.run(old.client().consistent_core().put("key", "value")).unwrap();
    let records = content(&mut old, &log);
    old.run_for(2 * SECOND);
    [1, 2, 3].into_iter().for_each(|node| old.kill(NodeId(node)));
    old.start(NodeId(3));
    old.run_for(5 * SECOND);
    let saved = old
        .run(destination.backing_up_with(&old, BackupOptions { stale: true, ..Default::default() }))
        .unwrap();
    assert!(
        saved.summary.kind == BackupKind::Stale && saved.warnings[0].contains("of the log single is empty")
    );

    fails_with(destination.restore(&mut new, RestoreOptions::default()), "--backup");
    let restored =
        destination.restore(&mut new, RestoreOptions { backup: Some(1), ..Default::default() }).unwrap();
    assert!(restored.keys == 1 && restored.warnings[0].contains("stale"), "{restored:?}");
    let log = open(&mut new, "orders");
    assert_eq!((content(&mut new, &log), new.run(log.cursor("reader"))), (records, Ok(Some(Offset(4)))));
}

#[test]
fn a_first_backup_names_the_records_that_an_admin_has_trimmed_meanwhile() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 3, 10);
    let running = destination.backing_up(&old);
    let running = destination.begin(&mut old, running, 0);
    old.run(log.trim_with(Authority::Admin, Offset(6))).unwrap();
    assert!(old.run(running).unwrap().gaps[0].to_string().contains("0..6"));
}
