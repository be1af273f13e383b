//! Tests of how a backup affects its cluster, and of how the cluster's applications affect a backup.
//!
//! A trim with `Authority::Admin` overrides the cursors of backups, but not those of readers. `Authority::Force`
//! overrides no cursor.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes. `run_until_copied` pauses a backup after the given
//! number of files.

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
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 2, 10);
    // Use up the partition's limit of 64 cursors.
    (0..64).for_each(|n| source.run(log.set_cursor(&format!("reader-{n}"), Offset(6))).unwrap());
    let first_backup = destination.backup_future(&source);
    let first_backup = destination.run_until_copied(&mut source, first_backup, 0);

    let client = source.client();
    let options = BackupOptions::default();
    let should_stop = std::cell::Cell::new(false);
    let stop_signal = std::pin::pin!(std::future::poll_fn(|_| if should_stop.get() {
        ().into()
    } else {
        std::task::Poll::Pending
    }));
    let second_backup =
        tidelog_backup::create(&client, &destination.store, &options, &destination, stop_signal)
            .boxed_local();
    let second_backup = destination.run_until_copied(&mut source, second_backup, 0);
    // Each backup has added its own hold, and the interrupted backup removes only its own.
    assert_eq!(source.run(log.describe()).unwrap().cursors.len(), 66);
    should_stop.set(true);
    assert_fails_with(source.run(second_backup), "interrupted");
    assert_eq!(source.run(log.describe()).unwrap().cursors.len(), 65);

    assert!(source.run(log.trim_with(Authority::Force, Offset(6))).is_err());
    assert_eq!(source.run(first_backup).unwrap().summary.records, 6);
    source.run(log.trim(Offset(6))).unwrap();
}

#[test]
fn trims_wait_for_next_backup_unless_admin_overrides() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    // This reserved cursor makes trims wait until a backup has saved the records.
    source.run(log.set_cursor(CursorName::NEXT_BACKUP, Offset(0))).unwrap();
    append_batches(&mut source, &log, 1, 10);
    let backup_age_ms = |source: &mut tidelog_testing::TestCluster| {
        source.run_for(3 * SECOND);
        source.run(source.client().status(Target::Node(NodeId(1)))).unwrap().reports[0].backup_age_ms
    };
    // A copy-only backup is not recorded in the cluster, so it neither moves that cursor nor sets the backup age.
    source
        .run(
            Destination::new()
                .backup_future_with(&source, BackupOptions { copy_only: true, ..Default::default() }),
        )
        .unwrap();
    assert!(source.run(log.trim(Offset(3))).is_err() && backup_age_ms(&mut source).is_none());
    destination.back_up(&mut source);
    assert!(
        source.run(log.trim(Offset(3))).is_ok() && matches!(backup_age_ms(&mut source), Some(1000..4000))
    );

    // An admin trims records that the running backup has not copied, so the backup reports them as a gap.
    append_batches(&mut source, &log, 3, 10);
    source.run(log.set_cursor("reader", Offset(9))).unwrap();
    let running_backup = destination.backup_future(&source);
    let running_backup = destination.run_until_copied(&mut source, running_backup, 0);
    assert!(source.run(log.trim_with(Authority::Admin, Offset(12))).is_err());
    source.run(log.trim_with(Authority::Admin, Offset(9))).unwrap();
    assert_eq!(source.run(log.cursor(CursorName::NEXT_BACKUP)), Ok(Some(Offset(9))));
    assert!(source.run(running_backup).unwrap().gaps[0].to_string().contains("3..9"));
}

/// Between any two steps of the backup, an application appends, stores its checkpoint in a metadata key, moves its
/// cursor and trims. Each value that the backup reads later is therefore higher, so the restored values reveal the
/// order of the reads.
#[test]
fn backup_reads_starts_cursors_keys_and_ends_in_order() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let mut call = destination.backup_future(&source);
    let mut end = 0u64;
    while (&mut call).now_or_never().map(Result::unwrap).is_none() {
        append_batches(&mut source, &log, 1, 10);
        end += 3;
        source.run(source.client().consistent_core().put("checkpoint", end.to_le_bytes())).unwrap();
        source.run(log.set_cursor("reader", Offset(end))).unwrap();
        // The backup's hold may reject the trim.
        drop(source.run(log.trim(Offset(end))));
    }
    let mut target = start_cluster(1, 5, no_state_machines);
    destination.restore(&mut target, RestoreOptions::default()).unwrap();
    let log = open_log(&mut target, "default");
    let key = target.run(target.client().consistent_core().get("checkpoint")).unwrap().unwrap();
    let description = target.run(log.describe()).unwrap();
    let offsets_in_read_order = [
        0,
        description.bounds.start.0,
        description.cursors[0].offset.0,
        tidelog_types::u64_at(&key.value, 0),
        description.bounds.end.0,
    ];
    assert!(
        offsets_in_read_order.is_sorted_by(|previous, next| previous < next),
        "expected 0 < start < cursor < checkpoint < end: {offsets_in_read_order:?}"
    );
}

/// A *stale* backup needs no quorum, and saves what the surviving nodes know to be committed.
#[test]
fn stale_backup_of_surviving_node_is_restored_only_by_number() {
    let mut source = start_cluster(3, 0, no_state_machines);
    let mut target = start_cluster(1, 5, no_state_machines);
    let destination = Destination::new();
    let log = create_log(&mut source, "orders", LogOptions::until_trimmed());
    // Each node has the only replica of one partition, so two partitions are unavailable when only node 3 restarts.
    create_log(&mut source, "single", LogOptions::until_trimmed().replicas(1).partitions(3));
    append_batches(&mut source, &log, 3, 10);
    source.run(log.set_cursor("reader", Offset(4))).unwrap();
    source.run(source.client().consistent_core().put("key", "value")).unwrap();
    let records = log_content(&mut source, &log);
    source.run_for(2 * SECOND);
    [1, 2, 3].into_iter().for_each(|node| source.kill(NodeId(node)));
    source.start(NodeId(3));
    source.run_for(5 * SECOND);
    let outcome = source
        .run(destination.backup_future_with(&source, BackupOptions { stale: true, ..Default::default() }))
        .unwrap();
    assert!(
        outcome.summary.kind == BackupKind::Stale
            && outcome.warnings[0].contains("of the log single is empty")
    );

    assert_fails_with(destination.restore(&mut target, RestoreOptions::default()), "--backup");
    let restored =
        destination.restore(&mut target, RestoreOptions { backup: Some(1), ..Default::default() }).unwrap();
    assert!(restored.keys == 1 && restored.warnings[0].contains("stale"), "{restored:?}");
    let log = open_log(&mut target, "orders");
    assert_eq!(
        (log_content(&mut target, &log), target.run(log.cursor("reader"))),
        (records, Ok(Some(Offset(4))))
    );
}

#[test]
fn first_backup_reports_gap_after_concurrent_admin_trim() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 3, 10);
    let running_backup = destination.backup_future(&source);
    let running_backup = destination.run_until_copied(&mut source, running_backup, 0);
    source.run(log.trim_with(Authority::Admin, Offset(6))).unwrap();
    assert!(source.run(running_backup).unwrap().gaps[0].to_string().contains("0..6"));
}

/// Regression: the size included chunks of the earlier backup that a trim had made unnecessary before the hold was set.
#[test]
fn size_omits_reused_chunks_that_are_trimmed_during_the_backup() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let log = open_log(&mut source, "default");
    let destination = Destination::new();
    for steps in 0..30 {
        append_batches(&mut source, &log, 1, 10);
        let reusable_end = source.run(log.describe()).unwrap().bounds.end;
        destination.back_up(&mut source);
        append_batches(&mut source, &log, 1, 10);
        // Each step of the backup ends with a request to the cluster.
        let mut running_backup = destination.backup_future(&source).fuse();
        let outcome = (0..steps).find_map(|_| {
            source.run_for(SECOND / 50);
            (&mut running_backup).now_or_never()
        });
        source.run(log.trim_with(Authority::Admin, reusable_end)).unwrap();
        let summary = outcome.unwrap_or_else(|| source.run(running_backup)).unwrap().summary;
        destination.prune(&[]).unwrap();
        let data_files = destination.files().into_iter().filter(|(path, _)| !path.starts_with("backups"));
        let stored_bytes: usize = data_files.map(|(_, content)| content.len()).sum();
        assert_eq!(summary.bytes, stored_bytes as u64, "after {steps} steps");
    }
}
