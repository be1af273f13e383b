//! Tests of how a backup affects its cluster, and of how the cluster's applications affect a backup.

use crate::harness::*;
use futures_util::FutureExt;
use tidelog::NodeId;
use tidelog::writes::Authority;
use tidelog_backup::{BackupKind, BackupOptions, RestoreOptions};
use tidelog_client::reads::Target;
use tidelog_client::{LogOptions, Offset};
use tidelog_types::CursorName;

#[test]
fn holds_are_per_run_and_exempt_from_cursor_limit() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 2, 10);
    (0..64).for_each(|n| old.run(log.set_cursor(&format!("reader-{n}"), Offset(6))).unwrap());
    let first = destination.backup_future(&old);
    let first = destination.run_until_copied(&mut old, first, 0);

    let (client, options, should_stop) =
        (old.client(), BackupOptions::default(), std::cell::Cell::new(false));
    let stop = std::pin::pin!(std::future::poll_fn(|_| if should_stop.get() {
        ().into()
    } else {
        std::task::Poll::Pending
    }));
    let second =
        tidelog_backup::create(&client, &destination.store, &options, &destination, stop).boxed_local();
    let second = destination.run_until_copied(&mut old, second, 0);
    assert_eq!(old.run(log.describe()).unwrap().cursors.len(), 66);
    should_stop.set(true);
    assert_fails_with(old.run(second), "interrupted");
    assert_eq!(old.run(log.describe()).unwrap().cursors.len(), 65);

    assert!(old.run(log.trim_with(Authority::Force, Offset(6))).is_err());
    assert_eq!(old.run(first).unwrap().summary.records, 6);
    old.run(log.trim(Offset(6))).unwrap();
}

#[test]
fn trims_wait_for_next_backup_unless_admin_overrides() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    old.run(log.set_cursor(CursorName::NEXT_BACKUP, Offset(0))).unwrap();
    append(&mut old, &log, 1, 10);
    let backup_age = |old: &mut tidelog_testing::TestCluster| {
        old.run_for(3 * SECOND);
        old.run(old.client().status(Target::Node(NodeId(1)))).unwrap().reports[0].backup_age_ms
    };
    old.run(
        Destination::new().backup_future_with(&old, BackupOptions { copy_only: true, ..Default::default() }),
    )
    .unwrap();
    assert!(old.run(log.trim(Offset(3))).is_err() && backup_age(&mut old).is_none());
    destination.back_up(&mut old);
    assert!(old.run(log.trim(Offset(3))).is_ok() && matches!(backup_age(&mut old), Some(1000..4000)));

    append(&mut old, &log, 3, 10);
    old.run(log.set_cursor("reader", Offset(9))).unwrap();
    let running = destination.backup_future(&old);
    let running = destination.run_until_copied(&mut old, running, 0);
    assert!(old.run(log.trim_with(Authority::Admin, Offset(12))).is_err());
    old.run(log.trim_with(Authority::Admin, Offset(9))).unwrap();
    assert_eq!(old.run(log.cursor(CursorName::NEXT_BACKUP)), Ok(Some(Offset(9))));
    assert!(old.run(running).unwrap().gaps[0].to_string().contains("3..9"));
}

/// Between any two steps of the backup, an application appends, stores its checkpoint, moves its cursor and trims.
#[test]
fn backup_reads_starts_cursors_keys_and_ends_in_order() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    let (mut call, mut end) = (destination.backup_future(&old), 0u64);
    while (&mut call).now_or_never().map(Result::unwrap).is_none() {
        append(&mut old, &log, 1, 10);
        end += 3;
        old.run(old.client().consistent_core().put("checkpoint", end.to_le_bytes())).unwrap();
        old.run(log.set_cursor("reader", Offset(end))).unwrap();
        drop(old.run(log.trim(Offset(end))));
    }
    let mut new = start_cluster(1, 5, no_state_machines);
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    let (log, key) = (
        open_log(&mut new, "default"),
        new.run(new.client().consistent_core().get("checkpoint")).unwrap().unwrap(),
    );
    let description = new.run(log.describe()).unwrap();
    let order = [
        0,
        description.bounds.start.0,
        description.cursors[0].offset.0,
        tidelog_types::u64_at(&key.value, 0),
        description.bounds.end.0,
    ];
    assert!(order.is_sorted_by(|previous, next| previous < next), "{order:?}");
}

#[test]
fn stale_backup_of_surviving_node_is_restored_only_by_number() {
    let (mut old, mut new, destination) =
        (start_cluster(3, 0, no_state_machines), start_cluster(1, 5, no_state_machines), Destination::new());
    let log = create_log(&mut old, "orders", LogOptions::until_trimmed());
    create_log(&mut old, "single", LogOptions::until_trimmed().replicas(1).partitions(3));
    append(&mut old, &log, 3, 10);
    old.run(log.set_cursor("reader", Offset(4))).unwrap();
    old.run(old.client().consistent_core().put("key", "value")).unwrap();
    let records = log_content(&mut old, &log);
    old.run_for(2 * SECOND);
    [1, 2, 3].into_iter().for_each(|node| old.kill(NodeId(node)));
    old.start(NodeId(3));
    old.run_for(5 * SECOND);
    let saved = old
        .run(destination.backup_future_with(&old, BackupOptions { stale: true, ..Default::default() }))
        .unwrap();
    assert!(
        saved.summary.kind == BackupKind::Stale && saved.warnings[0].contains("of the log single is empty")
    );

    assert_fails_with(destination.restore(&mut new, RestoreOptions::default()), "--backup");
    let restored =
        destination.restore(&mut new, RestoreOptions { backup: Some(1), ..Default::default() }).unwrap();
    assert!(restored.keys == 1 && restored.warnings[0].contains("stale"), "{restored:?}");
    let log = open_log(&mut new, "orders");
    assert_eq!((log_content(&mut new, &log), new.run(log.cursor("reader"))), (records, Ok(Some(Offset(4)))));
}

#[test]
fn first_backup_reports_gap_after_concurrent_admin_trim() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 3, 10);
    let running = destination.backup_future(&old);
    let running = destination.run_until_copied(&mut old, running, 0);
    old.run(log.trim_with(Authority::Admin, Offset(6))).unwrap();
    assert!(old.run(running).unwrap().gaps[0].to_string().contains("0..6"));
}
