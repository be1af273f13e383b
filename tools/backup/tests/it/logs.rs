//! Tests of the content of restored logs, and of restores that run into faults or existing data.
//!
//! Besides records, a backup saves each partition's fencing tokens, its cursors and its seal. It also saves the keys of
//! the consistent core. A restore advances the recovery epoch so that positions from after the backup are recognized as
//! invalid.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes.

use crate::bucket::FaultyBucket;
use crate::harness::{
    Destination, SECOND, append_batches, assert_fails_with, create_log, log_content, no_state_machines,
    open_log, single_log, start_cluster,
};
use tidelog_backup::RestoreOptions;
use tidelog_client::admin::Admin;
use tidelog_client::logs::LogChange;
use tidelog_client::positions::{OffsetAndEpoch, RecoveryEpoch};
use tidelog_client::writes::{AppendOptions, ResourceId};
use tidelog_client::{ConsistencyLevel, Fence, LogOptions, Offset, PartitionId, RequestError};
use tidelog_metadata::Command;
use tidelog_types::Suspended;

#[test]
fn restore_recovers_records_tokens_cursors_seals_and_keys() {
    let mut source = start_cluster(3, 0, no_state_machines);
    let destination = Destination::new();
    let options = LogOptions::until_trimmed().partitions(2).quota(1 << 30);
    let orders = create_log(&mut source, "orders", options.clone());
    let sealed_log = open_log(&mut source, "default");
    let owned_log = create_log(&mut source, "owned", LogOptions::until_trimmed());
    let fenced = |token| AppendOptions::new().fence(Fence { resource: ResourceId::numbered(5), token });
    // The fencing token 7 must survive, although the record that carried it is trimmed.
    source.run(orders.append_with(fenced(7), "trimmed away")).unwrap();
    [&orders, &sealed_log, &owned_log].into_iter().for_each(|log| append_batches(&mut source, log, 5, 10));
    source.run(orders.trim(Offset(5))).unwrap();
    source.run(orders.set_cursor("reader", Offset(9))).unwrap();
    source.run(orders.set_cursor_for("brief", Offset(6), 10 * SECOND)).unwrap();
    source.run(sealed_log.seal()).unwrap();
    source.run(owned_log.trim(Offset(15))).unwrap();
    // Acquiring the writer makes the partition reject all other writers.
    source.run(owned_log.acquire_writer()).unwrap();
    let core = source.client().consistent_core();
    let lease = source.run(core.lease("lock", 60 * SECOND)).unwrap().unwrap();
    // A key that is attached to a lease is not saved.
    source.run(core.put_leased("holder", "me", lease.token())).unwrap();
    source.run(core.put("setting", "on")).unwrap();
    destination.back_up(&mut source);

    let mut target = start_cluster(1, 20, no_state_machines);
    destination.restore(&mut target, RestoreOptions::default()).unwrap();
    for (name, log) in [("orders", &orders), ("default", &sealed_log), ("owned", &owned_log)] {
        let restored = open_log(&mut target, name);
        assert_eq!(log_content(&mut target, &restored), log_content(&mut source, log), "{name}");
        let [actual, expected] =
            [target.run(restored.describe()), source.run(log.describe())].map(|description| {
                let description = description.unwrap();
                let cursors = Vec::from_iter(
                    description.cursors.iter().map(|it| (it.name, it.offset, it.expires_in.is_some())),
                );
                (
                    description.bounds.start,
                    description.bounds.end,
                    description.bounds.sealed,
                    description.settings,
                    description.writer_token,
                    cursors,
                )
            });
        assert_eq!(actual, expected, "{name}");
    }
    // Creating a log that exists with the same options just opens it.
    let orders = create_log(&mut target, "orders", options);
    assert_eq!(
        target.run(orders.append_with(fenced(6), "stale")).unwrap_err(),
        RequestError::TokenTooOld { newest: 7 }
    );
    assert_eq!(target.run(orders.append_with(fenced(7), "next")).unwrap().offsets.start, Offset(16));
    let keys = target.run(target.client().consistent_core().list("")).unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|it| (&it.key[..], &it.value[..]))),
        [(&b"setting"[..], &b"on"[..])]
    );
}

#[test]
fn restored_log_rejects_writes_until_writer_is_acquired() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = create_log(&mut source, "wal", LogOptions::until_trimmed());
    append_batches(&mut source, &log, 5, 10);
    let fence = source.run(log.acquire_writer()).unwrap().fence().unwrap();
    source.run(log.set_cursor_with(fence, "flushed", Offset(3), None)).unwrap();
    source.run(log.trim_with(fence, Offset(1))).unwrap();
    destination.back_up(&mut source);

    let mut target = start_cluster(1, 20, no_state_machines);
    destination.restore(&mut target, RestoreOptions::default()).unwrap();
    let log = open_log(&mut target, "wal");
    assert_eq!(target.run(log.describe()).unwrap().writer_token, Some(fence.token));
    // The previous writer's fence is no longer accepted, and neither is a request without a fence.
    for result in [
        target.run(log.append_with(AppendOptions::new().fence(fence), "late")).map(drop),
        target.run(log.append("late")).map(drop),
        target.run(log.trim_with(fence, Offset(2))).map(drop),
        target.run(log.seal_with(fence)).map(drop),
        target.run(log.delete_cursor_with(fence, "flushed")),
        target.run(log.delete_cursor("flushed")),
    ] {
        assert_eq!(result.unwrap_err(), RequestError::FenceRequired);
    }
    let new_fence = target.run(log.acquire_writer()).unwrap().fence().unwrap();
    target.run(log.append_with(AppendOptions::new().fence(new_fence), "next")).unwrap();
    target.run(log.delete_cursor_with(new_fence, "flushed")).unwrap();
}

#[test]
fn positions_and_versions_issued_after_backup_are_invalid_after_restore() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut saved_positions = Vec::new();
    let mut lost_positions = Vec::new();
    // The second iteration backs up the cluster that the first one restored, so its backup contains records of two
    // recovery epochs.
    for target_age_secs in [5, 15] {
        let destination = Destination::new();
        let log = open_log(&mut source, "default");
        let core = source.client().consistent_core();
        saved_positions.push(source.run(log.append("saved")).unwrap().end());
        destination.back_up(&mut source);
        lost_positions.push(source.run(log.append("lost")).unwrap().end());
        let last_lost_version = (0..9).map(|_| source.run(core.put("key", "lost")).unwrap()).max();

        let mut target = start_cluster(3, target_age_secs, no_state_machines);
        destination.restore(&mut target, RestoreOptions::default()).unwrap();
        let log = open_log(&mut target, "default");
        append_batches(&mut target, &log, 1, 10);
        // Setting a cursor validates the position.
        for (saved_position, lost_position) in saved_positions.iter().zip(&lost_positions) {
            target.run(log.set_cursor("reader", *saved_position)).unwrap();
            assert_eq!(
                target.run(log.set_cursor("reader", *lost_position)).unwrap_err(),
                RequestError::Diverged { from: saved_position.offset }
            );
        }
        assert!(target.run(target.client().consistent_core().put("key", "new")).ok() > last_lost_version);
        source = target;
    }
}

/// Regression test: every restore arrived at the same recovery epoch. The second cluster issued the fencing tokens and
/// versions of the first again, and accepted the first one's positions for different records.
#[test]
fn second_restore_invalidates_tokens_and_positions_of_first() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let saved_position = source.run(log.append("saved")).unwrap().end();
    (0..2).for_each(|_| _ = destination.back_up(&mut source));
    let mut lost_positions = Vec::new();
    let mut previous_epochs = [0; 3];
    // The operator restores the newest backup twice, and then falls back to the older one.
    for (target_age_secs, backup) in [(5, 2), (6, 2), (7, 1)] {
        let mut target = start_cluster(3, target_age_secs, no_state_machines);
        let options = RestoreOptions { backup: Some(backup), ..RestoreOptions::default() };
        assert_eq!(destination.restore(&mut target, options).unwrap().warnings, [""; 0]);
        let log = open_log(&mut target, "default");
        let core = target.client().consistent_core();
        let new_position = target.run(log.append("new")).unwrap().end();
        target.run(log.set_cursor("reader", saved_position)).unwrap();
        for lost_position in &lost_positions {
            assert_eq!(
                target.run(log.set_cursor("reader", *lost_position)).unwrap_err(),
                RequestError::Diverged { from: saved_position.offset }
            );
        }
        lost_positions.push(new_position);
        let numbers = [
            target.run(core.put("key", "new")).unwrap(),
            target.run(core.lease("disk", 60 * SECOND)).unwrap().unwrap().token(),
            target.run(log.acquire_writer()).unwrap().fence().unwrap().token,
        ];
        // The high 16 bits are the recovery epoch. The others depend on how much the cluster has done.
        let epochs = numbers.map(|number| number >> 48);
        assert!(epochs.iter().zip(previous_epochs).all(|(new, old)| *new > old), "{epochs:?}");
        previous_epochs = epochs;
    }
}

/// A restore that only tests the backups, while the original cluster continues, must not use up recovery epochs.
#[test]
fn restore_ignores_restores_from_before_its_backup() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    create_log(&mut source, "orders", LogOptions::until_trimmed());
    for name in ["first", "second"] {
        destination.back_up(&mut source);
        destination.restore(&mut source, single_log("orders", name)).unwrap();
        let copy = open_log(&mut source, name);
        assert_eq!(source.run(copy.describe()).unwrap().bounds.recovery_epoch, RecoveryEpoch(8));
    }
}

#[test]
fn restore_from_read_only_destination_warns_and_passes_recorded_restores() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    create_log(&mut source, "orders", LogOptions::until_trimmed());
    destination.back_up(&mut source);
    destination.restore(&mut source, single_log("orders", "first")).unwrap();
    let (bucket, read_only) = FaultyBucket::wrap(&destination, &source, 0);
    bucket.state().is_read_only = true;
    let warnings = read_only.restore(&mut source, single_log("orders", "second")).unwrap().warnings;
    assert!(matches!(&warnings[..], [only] if only.contains("cannot record this restore")), "{warnings:?}");
    let copy = open_log(&mut source, "second");
    assert_eq!(source.run(copy.describe()).unwrap().bounds.recovery_epoch, RecoveryEpoch(16));
}

#[test]
fn restore_is_rejected_if_recovery_epochs_are_used_up() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    create_log(&mut source, "orders", LogOptions::until_trimmed());
    destination.back_up(&mut source);
    destination.set_file("restores/2-32761", Some(bytes::Bytes::new()));
    assert_fails_with(
        destination.restore(&mut source, single_log("orders", "copy")),
        "delete place/restores",
    );
    let logs = source.run(source.client().cluster().list_logs()).unwrap();
    assert!(logs.iter().all(|log| log.name != "copy"), "{logs:?}");
}

#[test]
fn restore_raises_no_alarm() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 1, 10);
    destination.back_up(&mut source);
    let mut target = start_cluster(1, 5, no_state_machines);
    destination.restore(&mut target, RestoreOptions::default()).unwrap();
    let statuses = target.run(Admin::new(target.client().clone()).statuses([1])).unwrap();
    let replicas = &statuses[0].partitions;
    let restored =
        Vec::from_iter(replicas.iter().filter(|it| it.generation.recovery_epoch() > RecoveryEpoch(0)));
    assert!(restored.len() >= 2 && restored.iter().all(|it| it.possible_loss.is_none()), "{restored:?}");
}

#[test]
fn restored_records_do_not_expire_until_retention_is_resumed() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(1, 20, no_state_machines);
    let destination = Destination::new();
    let options = LogOptions::until_trimmed().retention_age(10 * SECOND);
    let log = create_log(&mut source, "events", options.clone());
    append_batches(&mut source, &log, 3, 10);
    destination.back_up(&mut source);
    // The records are older than the retention by the target's clock. `logs[1]` is `events`, after the cluster's
    // initial log `default`.
    assert!(destination.restore(&mut target, RestoreOptions::default()).unwrap().logs[1].retention_suspended);
    let restored = create_log(&mut target, "events", options);
    target.run_for(3 * SECOND);
    assert_eq!(log_content(&mut target, &restored), log_content(&mut source, &log));
    target.run(target.client().cluster().alter_log("events", LogChange::new().resume_retention())).unwrap();
    target.run_for(3 * SECOND);
    assert_eq!(log_content(&mut target, &restored), []);
}

#[test]
fn interrupted_restore_rejects_requests_and_resumes_despite_power_loss() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(3, 5, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    // Each backup adds one file of records, so that the restore can be interrupted between files.
    for _ in 0..4 {
        append_batches(&mut source, &log, 4, 100_000);
        destination.back_up(&mut source);
    }
    let call = destination.restore_future(&target, RestoreOptions::default());
    drop(destination.run_until_copied(&mut target, call, 1));
    let restored = open_log(&mut target, "default");
    let short_timeout = restored.within(SECOND / 2);
    let rejections = [
        target.run(short_timeout.read_page(.., ConsistencyLevel::Linearizable)).map(drop),
        target.run(short_timeout.append("early")).map(drop),
        target.run(short_timeout.seal()).map(drop),
    ];
    assert!(rejections.iter().all(|it| format!("{it:?}").contains("being restored")), "{rejections:?}");
    assert_fails_with(target.run(Destination::new().backup_future(&target)), "being restored");
    let other_restore =
        destination.restore(&mut target, RestoreOptions { backup: Some(1), ..RestoreOptions::default() });
    assert_fails_with(other_restore, "another, unfinished restore");
    // The log had one replica in the source. With three, it survives the loss of its leader below.
    target.run(target.client().cluster().alter_log("default", LogChange::new().replicas(3))).unwrap();
    target.run_for(5 * SECOND);

    let call = destination.restore_future(&target, RestoreOptions::default());
    let call = destination.run_until_copied(&mut target, call, 1);
    // Let the next import get under way, and then crash the leaders of the log and of the consistent core.
    target.run_for(SECOND / 500);
    for partition in [restored.id(), PartitionId::CORE] {
        let leader = target.leader(partition);
        target.cut_power(leader);
        target.start(leader);
    }
    target.run(call).unwrap();
    assert_eq!(log_content(&mut target, &restored), log_content(&mut source, &log));
}

#[test]
fn restore_never_overwrites_existing_data() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(1, 5, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    let core = target.client().consistent_core();
    append_batches(&mut source, &log, 2, 10);
    source.run(source.client().consistent_core().put("key", "saved")).unwrap();
    destination.back_up(&mut source);
    for options in [RestoreOptions::default(), single_log("default", "default")] {
        assert_fails_with(destination.restore(&mut source, options), "has the log default");
    }
    append_batches(&mut source, &log, 1, 10);
    // A log that is in use cannot be switched into the suspended state in which it would accept a restore.
    let catalog = source.client().cluster();
    let info = source.run(catalog.list_logs()).unwrap().remove(0);
    let mut spec = info.spec();
    spec.settings.suspended = Suspended::Everything;
    assert!(source.run(catalog.execute_log_command(Command::alter_log(info.id, None, spec))).is_err());

    target.run(core.put("key", "other")).unwrap();
    assert_fails_with(destination.restore(&mut target, RestoreOptions::default()), "has the key key");
    target.run(core.delete("key")).unwrap();
    destination.restore(&mut target, RestoreOptions::default()).unwrap();
    let restored = open_log(&mut target, "default");
    append_batches(&mut target, &restored, 1, 10);
    // Repeating a finished restore must not undo what applications have done since.
    target.run(core.delete("key")).unwrap();
    assert!(destination.restore(&mut target, RestoreOptions::default()).unwrap().was_restored);
    assert_fails_with(target.run(destination.backup_future(&target)), "another cluster");
    assert_eq!((log_content(&mut target, &restored).len(), target.run(core.get("key"))), (9, Ok(None)));
}

#[test]
fn single_log_is_restored_to_point_in_time_beside_original() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 4, 10);
    source.run(log.set_cursor("reader", Offset(11))).unwrap();
    source.run(log.seal()).unwrap();
    destination.back_up(&mut source);
    let all_records = log_content(&mut source, &log);
    let core = source.client().consistent_core();
    let version = source.run(core.version());
    // The same restore works again after the restored log has been deleted.
    for _ in 0..2 {
        // Record 4 is in the second batch, so the restore ends at offset 6, and the cursor is moved back to that end.
        destination
            .restore(
                &mut source,
                RestoreOptions { until: Some(all_records[4].timestamp), ..single_log("default", "earlier") },
            )
            .unwrap();
        let restored = open_log(&mut source, "earlier");
        assert_eq!(log_content(&mut source, &restored), all_records[..6]);
        assert_eq!(source.run(restored.cursor("reader")), Ok(Some(Offset(6))));
        // The log was sealed only after the target time, so the restored log accepts appends.
        source
            .run(restored.append_with(
                AppendOptions::new().expect(OffsetAndEpoch::new(Offset(6), RecoveryEpoch(0))),
                "open",
            ))
            .unwrap();
        source.run(source.client().cluster().delete_log("earlier")).unwrap();
    }
    assert_eq!(source.run(core.version()), version, "the cluster's leases and watches are unaffected");
}
