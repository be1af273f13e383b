//! Tests of the checks that a restore runs before it changes anything, of aborting a restore, and of restoring
//! permissions. `docs/internals/formats/backup.md` describes the manifest.
//!
//! `start_cluster` takes the number of nodes and the cluster's age in seconds. `append_batches` takes the number of
//! batches, of three records each, and the record size in bytes.

use crate::harness::*;
use serde_json::{Value, json};
use tidelog_backup::{RestoreOptions, abort_restore};
use tidelog_client::{LogOptions, Offset};
use tidelog_metadata::{
    AccountChange, Command, DecoyKey, Grant, PermissionKind, Quota, ScramMechanism, UserChange, Verifier,
};
use tidelog_types::{PrincipalId, checksum};

/// Replaces a field of the first manifest, and updates the manifest's checksum to match. `field` is a JSON pointer. The
/// file's first line holds the checksum, and its second line holds the manifest.
fn patch_manifest(destination: &Destination, field: &str, value: Value) {
    let (path, bytes) = destination.file(".json");
    let mut manifest: Value =
        serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap();
    *manifest.pointer_mut(field).unwrap() = value;
    let body = format!("{manifest}\n");
    destination.set_file(
        &path,
        Some(format!("{{\"format\":4,\"crc32c\":\"{:08x}\"}}\n{body}", checksum(body.as_bytes())).into()),
    );
}

#[test]
fn invalid_manifest_is_rejected_without_changes() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 2, 10);
    destination.back_up(&mut source);
    let mut target = start_cluster(1, 5, no_state_machines);
    let (path, original_manifest) = destination.file(".json");
    let out_of_range = 1u64 << 62;
    let logs_before = target.run(target.client().cluster().list_logs());
    // Each value is impossible, or contradicts the saved records 0..6. `last` is the hash of the last entry. `chunks`
    // lists the files of a snapshot, and here names a file of records instead.
    for (field, value) in [
        ("/recovery_epoch", json!(out_of_range)),
        ("/logs/0/name", json!("a/b")),
        ("/logs/0/replicas", json!(0)),
        ("/logs/0/settings/record_bytes_max", json!(0)),
        ("/logs/0/partitions", json!([])),
        (
            "/logs/0/partitions/0/bounds",
            json!({"start": out_of_range, "end": out_of_range, "recovery_epoch": 0, "sealed": false}),
        ),
        ("/logs/0/partitions/0/bounds/start", json!(7)),
        ("/logs/0/partitions/0/bounds/end", json!(5)),
        ("/logs/0/partitions/0/bounds/recovery_epoch", json!(40_000)),
        ("/logs/0/partitions/0/last", json!(1)),
        ("/logs/0/partitions/0/state", json!({"end": 3, "chunks": [destination.file("records").0]})),
    ] {
        patch_manifest(&destination, field, value);
        assert!(destination.restore(&mut target, RestoreOptions::default()).is_err(), "{field}");
        assert_eq!(target.run(target.client().cluster().list_logs()), logs_before, "{field}");
        destination.set_file(&path, Some(original_manifest.clone()));
    }
    // With the original manifest, a dry run passes, estimates the disk space for the six records, and changes nothing.
    let plan =
        destination.restore(&mut target, RestoreOptions { dry_run: true, ..Default::default() }).unwrap();
    assert_eq!((plan.logs[0].records, plan.nodes[0].needed_bytes), (6, 256));
    assert_eq!(target.run(target.client().cluster().list_logs()), logs_before);
}

/// The simulated disk has 1 TiB. The manifest is patched to list a snapshot of 6,000 files of 100 MB each, which the
/// restore counts twice. The files need not exist, because the restore takes their sizes from their names.
#[test]
fn restore_that_would_fill_disk_is_rejected() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 1, 10);
    destination.back_up(&mut source);
    source.run_for(3 * SECOND);
    let chunk_path = format!(
        "{}/state-3-0-1-0-100000000-1-0.lz4",
        destination.file("records").0.rsplit_once('/').unwrap().0
    );
    patch_manifest(
        &destination,
        "/logs/0/partitions/0/state",
        json!({"end": 3, "chunks": vec![chunk_path; 6000]}),
    );
    assert_fails_with(destination.restore(&mut source, single_log("default", "copy")), "--ignore-space");
}

#[test]
fn future_timestamps_are_rejected_up_front_or_clamped() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let destination = Destination::new();
    let log = open_log(&mut source, "default");
    append_batches(&mut source, &log, 1, 10);
    // The second batch is written at 100 s, which is in the future for a target whose clock is at 5 s.
    source.run_for(100 * SECOND);
    append_batches(&mut source, &log, 1, 10);
    destination.back_up(&mut source);
    let mut target = start_cluster(1, 5, no_state_machines);
    assert_fails_with(destination.restore(&mut target, RestoreOptions::default()), "Nothing was changed");
    destination.restore(&mut target, RestoreOptions { clamp_times: true, ..Default::default() }).unwrap();
    let restored = open_log(&mut target, "default");
    let actual = log_content(&mut target, &restored);
    let expected = log_content(&mut source, &log);
    // The first batch is unchanged. The last record has its original payload, but an earlier timestamp.
    assert!(
        actual[..3] == expected[..3]
            && actual[5].checksum == expected[5].checksum
            && actual[5].timestamp < expected[5].timestamp
    );
}

#[test]
fn abort_restore_needs_no_backup_or_leader() {
    let mut source = start_cluster(3, 0, no_state_machines);
    let destination = Destination::new();
    let log = create_log(&mut source, "single", LogOptions::until_trimmed().replicas(1));
    append_batches(&mut source, &log, 2, 10);
    destination.back_up(&mut source);
    // Abandon a restore after its first file, and kill the only replica of the half-restored log.
    let call = destination.restore_future(&source, single_log("single", "copy"));
    drop(destination.run_until_copied(&mut source, call, 1));
    let copy = open_log(&mut source, "copy");
    let leader = source.leader(copy.id());
    source.kill(leader);
    // `single` is not being restored, so it is not deleted.
    assert_eq!(source.run(abort_restore(&source.client(), Some("single"))).unwrap(), [""; 0]);
    assert_eq!(source.run(abort_restore(&source.client(), None)).unwrap(), ["copy"]);
    assert_eq!(
        destination.restore(&mut source, single_log("single", "copy")).unwrap().logs[0].partitions[0].end,
        Offset(6)
    );
}

#[test]
fn users_are_restored_with_their_verifiers_and_decoy_key() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(1, 5, no_state_machines);
    let destination = Destination::new();
    let core = source.client().consistent_core();
    let key = vec![7; 32];
    let verifier = Verifier {
        mechanism: ScramMechanism::Sha256,
        iterations: 8192,
        salt: vec![6],
        stored_key: key.clone(),
        server_key: key,
    };
    source.run(core.change_user("shop", UserChange::Set(vec![verifier], DecoyKey([8; 32])))).unwrap();
    destination.back_up(&mut source);
    assert_eq!(destination.restore(&mut target, RestoreOptions::default()).unwrap().users, 1);
    assert_eq!(target.run(target.client().consistent_core().users()), source.run(core.users()));
    // No query returns the secrets, but a backup of the restored cluster shows that they are the same.
    let second_destination = Destination::new();
    second_destination.back_up(&mut target);
    assert_eq!(second_destination.file("keys").1, destination.file("keys").1);
}

#[test]
fn permissions_quotas_revocations_and_owners_are_restored() {
    let mut source = start_cluster(1, 0, no_state_machines);
    let mut target = start_cluster(1, 5, no_state_machines);
    let destination = Destination::new();
    let core = source.client().consistent_core();
    let shop = PrincipalId::of("shop");
    for (name, change) in [
        ("shop", AccountChange::Grant(vec![Grant::exact(PermissionKind::ReadLogs, "default")])),
        ("*", AccountChange::Limit(vec![(Quota::Keys, Some(5))])),
        ("thief", AccountChange::Revoke),
    ] {
        source.run(core.change_account(name, change)).unwrap();
    }
    source
        .run(core.execute(Command::RestoreKey { key: "key".into(), value: "value".into(), owner: shop }))
        .unwrap();
    destination.back_up(&mut source);
    // Without TLS no client owns a log, so the owner is patched into the manifest.
    patch_manifest(&destination, "/logs/0/owner", json!(shop));
    // The restore is rejected if it would revoke its own caller.
    assert_fails_with(
        destination
            .restore(&mut target, RestoreOptions { caller: Some("thief".into()), ..Default::default() }),
        "another admin",
    );
    destination.restore(&mut target, RestoreOptions::default()).unwrap();
    assert_eq!(target.run(target.client().consistent_core().accounts()), source.run(core.accounts()));
    // A backup of the restored cluster shows that the key and the log have kept their owner.
    let second_destination = Destination::new();
    second_destination.back_up(&mut target);
    assert_eq!(second_destination.file("keys").1, destination.file("keys").1);
    assert!(
        String::from_utf8_lossy(&second_destination.file(".json").1).contains(&format!("\"owner\":{shop}"))
    );
}
