//! Tests of the content of restored logs, and of restores that run into faults or existing data.

use crate::harness::{
    Destination, SECOND, append, assert_fails_with, create_log, log_content, no_state_machines, open_log,
    single_log, start_cluster,
};
use tidelog_backup::RestoreOptions;
use tidelog_client::logs::LogChange;
use tidelog_client::positions::{OffsetAndEpoch, RecoveryEpoch};
use tidelog_client::writes::{AppendOptions, ResourceId};
use tidelog_client::{ConsistencyLevel, Fence, LogOptions, Offset, PartitionId, RequestError};
use tidelog_metadata::Command;
use tidelog_types::Suspended;

#[test]
fn restore_recovers_records_tokens_cursors_seals_and_keys() {
    let (mut old, destination) = (start_cluster(3, 0, no_state_machines), Destination::new());
    let options = LogOptions::until_trimmed().partitions(2).quota(1 << 30);
    let (orders, sealed) = (create_log(&mut old, "orders", options.clone()), open_log(&mut old, "default"));
    let owned = create_log(&mut old, "owned", LogOptions::until_trimmed());
    let fenced = |token| AppendOptions::new().fence(Fence { resource: ResourceId::numbered(5), token });
    old.run(orders.append_with(fenced(7), "trimmed away")).unwrap();
    [&orders, &sealed, &owned].into_iter().for_each(|log| append(&mut old, log, 5, 10));
    old.run(orders.trim(Offset(5))).unwrap();
    old.run(orders.set_cursor("reader", Offset(9))).unwrap();
    old.run(orders.set_cursor_for("brief", Offset(6), 10 * SECOND)).unwrap();
    old.run(sealed.seal()).unwrap();
    old.run(owned.trim(Offset(15))).unwrap();
    old.run(owned.acquire_writer()).unwrap();
    let core = old.client().consistent_core();
    let lease = old.run(core.lease("lock", 60 * SECOND)).unwrap().unwrap();
    old.run(core.put_leased("holder", "me", lease.token())).unwrap();
    old.run(core.put("setting", "on")).unwrap();
    destination.back_up(&mut old);

    let mut new = start_cluster(1, 20, no_state_machines);
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    for (name, log) in [("orders", &orders), ("default", &sealed), ("owned", &owned)] {
        let restored = open_log(&mut new, name);
        assert_eq!(log_content(&mut new, &restored), log_content(&mut old, log), "{name}");
        let [actual, expected] = [new.run(restored.describe()), old.run(log.describe())].map(|it| {
            let it = it.unwrap();
            let cursors =
                Vec::from_iter(it.cursors.iter().map(|it| (it.name, it.offset, it.expires_in.is_some())));
            (it.bounds.start, it.bounds.end, it.bounds.sealed, it.settings, it.writer_token, cursors)
        });
        assert_eq!(actual, expected, "{name}");
    }
    let orders = create_log(&mut new, "orders", options);
    assert_eq!(
        new.run(orders.append_with(fenced(6), "stale")).unwrap_err(),
        RequestError::TokenTooOld { newest: 7 }
    );
    assert_eq!(new.run(orders.append_with(fenced(7), "next")).unwrap().offsets.start, Offset(16));
    let keys = new.run(new.client().consistent_core().list("")).unwrap();
    assert_eq!(
        Vec::from_iter(keys.iter().map(|it| (&it.key[..], &it.value[..]))),
        [(&b"setting"[..], &b"on"[..])]
    );
}

#[test]
fn restored_log_rejects_writes_until_writer_is_acquired() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = create_log(&mut old, "wal", LogOptions::until_trimmed());
    append(&mut old, &log, 5, 10);
    let fence = old.run(log.acquire_writer()).unwrap().fence().unwrap();
    old.run(log.set_cursor_with(fence, "flushed", Offset(3), None)).unwrap();
    old.run(log.trim_with(fence, Offset(1))).unwrap();
    destination.back_up(&mut old);

    let mut new = start_cluster(1, 20, no_state_machines);
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    let log = open_log(&mut new, "wal");
    assert_eq!(new.run(log.describe()).unwrap().writer_token, Some(fence.token));
    for rejected in [
        new.run(log.append_with(AppendOptions::new().fence(fence), "late")).map(drop),
        new.run(log.append("late")).map(drop),
        new.run(log.trim_with(fence, Offset(2))).map(drop),
        new.run(log.seal_with(fence)).map(drop),
        new.run(log.delete_cursor_with(fence, "flushed")),
        new.run(log.delete_cursor("flushed")),
    ] {
        assert_eq!(rejected.unwrap_err(), RequestError::FenceRequired);
    }
    let next = new.run(log.acquire_writer()).unwrap().fence().unwrap();
    new.run(log.append_with(AppendOptions::new().fence(next), "next")).unwrap();
    new.run(log.delete_cursor_with(next, "flushed")).unwrap();
}

#[test]
fn positions_and_versions_issued_after_backup_are_invalid_after_restore() {
    let mut old = start_cluster(1, 0, no_state_machines);
    let (mut saved, mut lost) = (Vec::new(), Vec::new());
    // The second backup contains records of two recovery epochs.
    for age in [5, 15] {
        let (destination, log, core) =
            (Destination::new(), open_log(&mut old, "default"), old.client().consistent_core());
        saved.push(old.run(log.append("saved")).unwrap().end());
        destination.back_up(&mut old);
        lost.push(old.run(log.append("lost")).unwrap().end());
        let version = (0..9).map(|_| old.run(core.put("key", "lost")).unwrap()).max();

        let mut new = start_cluster(3, age, no_state_machines);
        destination.restore(&mut new, RestoreOptions::default()).unwrap();
        let log = open_log(&mut new, "default");
        append(&mut new, &log, 1, 10);
        for (saved, lost) in saved.iter().zip(&lost) {
            new.run(log.set_cursor("reader", *saved)).unwrap();
            assert_eq!(
                new.run(log.set_cursor("reader", *lost)).unwrap_err(),
                RequestError::Diverged { from: saved.offset }
            );
        }
        assert!(new.run(new.client().consistent_core().put("key", "new")).ok() > version);
        old = new;
    }
}

#[test]
fn restored_records_do_not_expire_until_retention_is_resumed() {
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, no_state_machines), start_cluster(1, 20, no_state_machines), Destination::new());
    let options = LogOptions::until_trimmed().retention_age(10 * SECOND);
    let log = create_log(&mut old, "events", options.clone());
    append(&mut old, &log, 3, 10);
    destination.back_up(&mut old);
    assert!(destination.restore(&mut new, RestoreOptions::default()).unwrap().logs[1].retention_suspended);
    let restored = create_log(&mut new, "events", options);
    new.run_for(3 * SECOND);
    assert_eq!(log_content(&mut new, &restored), log_content(&mut old, &log));
    new.run(new.client().cluster().alter_log("events", LogChange::new().resume_retention())).unwrap();
    new.run_for(3 * SECOND);
    assert_eq!(log_content(&mut new, &restored), []);
}

#[test]
fn interrupted_restore_rejects_requests_and_resumes_despite_power_loss() {
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, no_state_machines), start_cluster(3, 5, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    for _ in 0..4 {
        append(&mut old, &log, 4, 100_000);
        destination.back_up(&mut old);
    }
    let call = destination.restore_future(&new, RestoreOptions::default());
    drop(destination.run_until_copied(&mut new, call, 1));
    let restored = open_log(&mut new, "default");
    let short_timeout = restored.within(SECOND / 2);
    let rejections = [
        new.run(short_timeout.read_page(.., ConsistencyLevel::Linearizable)).map(drop),
        new.run(short_timeout.append("early")).map(drop),
        new.run(short_timeout.seal()).map(drop),
    ];
    assert!(rejections.iter().all(|it| format!("{it:?}").contains("being restored")), "{rejections:?}");
    assert_fails_with(new.run(Destination::new().backup_future(&new)), "being restored");
    let other =
        destination.restore(&mut new, RestoreOptions { backup: Some(1), ..RestoreOptions::default() });
    assert_fails_with(other, "another restore");
    new.run(new.client().cluster().alter_log("default", LogChange::new().replicas(3))).unwrap();
    new.run_for(5 * SECOND);

    let call = destination.restore_future(&new, RestoreOptions::default());
    let call = destination.run_until_copied(&mut new, call, 1);
    new.run_for(SECOND / 500);
    for partition in [restored.id(), PartitionId::CORE] {
        let leader = new.leader(partition);
        new.cut_power(leader);
        new.start(leader);
    }
    new.run(call).unwrap();
    assert_eq!(log_content(&mut new, &restored), log_content(&mut old, &log));
}

#[test]
fn restore_never_overwrites_existing_data() {
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, no_state_machines), start_cluster(1, 5, no_state_machines), Destination::new());
    let (log, core) = (open_log(&mut old, "default"), new.client().consistent_core());
    append(&mut old, &log, 2, 10);
    old.run(old.client().consistent_core().put("key", "saved")).unwrap();
    destination.back_up(&mut old);
    for selection in [RestoreOptions::default(), single_log("default", "default")] {
        assert_fails_with(destination.restore(&mut old, selection), "has the log default");
    }
    append(&mut old, &log, 1, 10);
    let logs = old.client().cluster();
    let info = old.run(logs.list_logs()).unwrap().remove(0);
    let mut spec = info.spec();
    spec.settings.suspended = Suspended::Everything;
    assert!(old.run(logs.execute_log_command(Command::alter_log(info.id, None, spec))).is_err());

    new.run(core.put("key", "other")).unwrap();
    assert_fails_with(destination.restore(&mut new, RestoreOptions::default()), "has the key key");
    new.run(core.delete("key")).unwrap();
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    let restored = open_log(&mut new, "default");
    append(&mut new, &restored, 1, 10);
    new.run(core.delete("key")).unwrap();
    assert!(destination.restore(&mut new, RestoreOptions::default()).unwrap().was_restored);
    assert_fails_with(new.run(destination.backup_future(&new)), "another cluster");
    assert_eq!((log_content(&mut new, &restored).len(), new.run(core.get("key"))), (9, Ok(None)));
}

#[test]
fn single_log_is_restored_to_point_in_time_beside_original() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 4, 10);
    old.run(log.set_cursor("reader", Offset(11))).unwrap();
    old.run(log.seal()).unwrap();
    destination.back_up(&mut old);
    let (all, core) = (log_content(&mut old, &log), old.client().consistent_core());
    let version = old.run(core.version());
    // The same restore works again after the restored log has been deleted.
    for _ in 0..2 {
        destination
            .restore(&mut old, RestoreOptions { until: Some(all[4].1), ..single_log("default", "earlier") })
            .unwrap();
        let earlier = open_log(&mut old, "earlier");
        assert_eq!(log_content(&mut old, &earlier), all[..6]);
        assert_eq!(old.run(earlier.cursor("reader")), Ok(Some(Offset(6))));
        old.run(earlier.append_with(
            AppendOptions::new().expect(OffsetAndEpoch::new(Offset(6), RecoveryEpoch(0))),
            "open",
        ))
        .unwrap();
        old.run(old.client().cluster().delete_log("earlier")).unwrap();
    }
    assert_eq!(old.run(core.version()), version, "the cluster's leases and watches are unaffected");
}
