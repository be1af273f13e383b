//! Tests of a restore's preflight checks, of aborting a restore, and of restoring permissions.

use crate::harness::*;
use serde_json::{Value, json};
use tidelog_backup::{RestoreOptions, abort_restore};
use tidelog_client::{LogOptions, Offset};
use tidelog_metadata::{AccountChange, Command, Grant, PermissionKind, Quota};
use tidelog_types::{PrincipalId, checksum};

/// Replaces a field of the first manifest, and updates the manifest's checksum to match.
fn patch_manifest(destination: &Destination, field: &str, value: Value) {
    let (path, bytes) = destination.file(".json");
    let mut manifest: Value =
        serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap();
    *manifest.pointer_mut(field).unwrap() = value;
    let body = format!("{manifest}\n");
    destination.set_file(
        &path,
        Some(format!("{{\"format\":2,\"crc32c\":\"{:08x}\"}}\n{body}", checksum(body.as_bytes())).into()),
    );
}

#[test]
fn invalid_manifest_is_rejected_without_changes() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let (mut new, (path, original), huge) =
        (start_cluster(1, 5, no_state_machines), destination.file(".json"), 1u64 << 62);
    let before = new.run(new.client().cluster().list_logs());
    for (field, value) in [
        ("/era", json!(huge)),
        ("/logs/0/name", json!("a/b")),
        ("/logs/0/replicas", json!(0)),
        ("/logs/0/settings/record_bytes_max", json!(0)),
        ("/logs/0/partitions", json!([])),
        ("/logs/0/partitions/0/bounds", json!({"start": huge, "end": huge, "era": 0, "sealed": false})),
        ("/logs/0/partitions/0/bounds/start", json!(7)),
        ("/logs/0/partitions/0/bounds/end", json!(5)),
        ("/logs/0/partitions/0/bounds/era", json!(40_000)),
        ("/logs/0/partitions/0/last", json!(1)),
        ("/logs/0/partitions/0/state", json!({"end": 3, "pieces": [destination.file("records").0]})),
    ] {
        patch_manifest(&destination, field, value);
        assert!(destination.restore(&mut new, RestoreOptions::default()).is_err(), "{field}");
        assert_eq!(new.run(new.client().cluster().list_logs()), before, "{field}");
        destination.set_file(&path, Some(original.clone()));
    }
    let plan = destination.restore(&mut new, RestoreOptions { dry_run: true, ..Default::default() }).unwrap();
    assert_eq!((plan.logs[0].records, plan.nodes[0].needed_bytes), (6, 256));
    assert_eq!(new.run(new.client().cluster().list_logs()), before);
}

/// The simulated disk has 1 TiB. The size of a snapshot's chunks is taken from their file names.
#[test]
fn restore_that_would_fill_disk_is_rejected() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 1, 10);
    destination.back_up(&mut old);
    old.run_for(3 * SECOND);
    let chunk_path = format!(
        "{}/state-3-0-1-0-100000000-1-0.lz4",
        destination.file("records").0.rsplit_once('/').unwrap().0
    );
    patch_manifest(
        &destination,
        "/logs/0/partitions/0/state",
        json!({"end": 3, "pieces": vec![chunk_path; 6000]}),
    );
    assert_fails_with(destination.restore(&mut old, single_log("default", "copy")), "--ignore-space");
}

#[test]
fn future_timestamps_are_rejected_up_front_or_clamped() {
    let (mut old, destination) = (start_cluster(1, 0, no_state_machines), Destination::new());
    let log = open_log(&mut old, "default");
    append(&mut old, &log, 1, 10);
    old.run_for(100 * SECOND);
    append(&mut old, &log, 1, 10);
    destination.back_up(&mut old);
    let mut new = start_cluster(1, 5, no_state_machines);
    assert_fails_with(destination.restore(&mut new, RestoreOptions::default()), "Nothing was changed");
    destination.restore(&mut new, RestoreOptions { clamp_times: true, ..Default::default() }).unwrap();
    let restored = open_log(&mut new, "default");
    let (actual, expected) = (log_content(&mut new, &restored), log_content(&mut old, &log));
    assert!(actual[..3] == expected[..3] && actual[5].2 == expected[5].2 && actual[5].1 < expected[5].1);
}

#[test]
fn abort_restore_needs_no_backup_or_leader() {
    let (mut old, destination) = (start_cluster(3, 0, no_state_machines), Destination::new());
    let log = create_log(&mut old, "single", LogOptions::until_trimmed().replicas(1));
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let call = destination.restore_future(&old, single_log("single", "copy"));
    drop(destination.run_until_copied(&mut old, call, 1));
    let copy = open_log(&mut old, "copy");
    let leader = old.leader(copy.id());
    old.kill(leader);
    assert_eq!(old.run(abort_restore(&old.client(), Some("single"))).unwrap(), [""; 0]);
    assert_eq!(old.run(abort_restore(&old.client(), None)).unwrap(), ["copy"]);
    assert_eq!(
        destination.restore(&mut old, single_log("single", "copy")).unwrap().logs[0].partitions[0].end,
        Offset(6)
    );
}

#[test]
fn permissions_quotas_revocations_and_owners_are_restored() {
    let (mut old, mut new, destination) =
        (start_cluster(1, 0, no_state_machines), start_cluster(1, 5, no_state_machines), Destination::new());
    let (core, shop) = (old.client().consistent_core(), PrincipalId::of("shop"));
    for (name, change) in [
        ("shop", AccountChange::Grant(vec![Grant::exact(PermissionKind::ReadLogs, "default")])),
        ("*", AccountChange::Limit(vec![(Quota::Keys, Some(5))])),
        ("thief", AccountChange::Revoke),
    ] {
        old.run(core.change_account(name, change)).unwrap();
    }
    old.run(core.execute(Command::RestoreKey { key: "key".into(), value: "value".into(), owner: shop }))
        .unwrap();
    destination.back_up(&mut old);
    // Without TLS no client owns a log, so the owner is patched into the manifest.
    patch_manifest(&destination, "/logs/0/owner", json!(shop));
    assert_fails_with(
        destination.restore(&mut new, RestoreOptions { caller: Some("thief".into()), ..Default::default() }),
        "another admin",
    );
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    assert_eq!(new.run(new.client().consistent_core().accounts()), old.run(core.accounts()));
    let second_destination = Destination::new();
    second_destination.back_up(&mut new);
    assert_eq!(second_destination.file("keys").1, destination.file("keys").1);
    assert!(
        String::from_utf8_lossy(&second_destination.file(".json").1).contains(&format!("\"owner\":{shop}"))
    );
}
