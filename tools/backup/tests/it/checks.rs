//! The checks before a restore, its end by an operator, and the rights that it brings back.

use crate::rig::*;
use serde_json::{Value, json};
use tidelog_backup::{RestoreOptions, abort_restore};
use tidelog_client::{LogOptions, Offset};
use tidelog_metadata::{AccountChange, Command, Grant, Quota, Right};
use tidelog_types::{PrincipalId, checksum};

/// Replaces a field of the first manifest, and gives that the right checksum.
fn forge(destination: &Destination, field: &str, value: Value) {
    let (path, bytes) = destination.file(".json");
    let mut manifest: Value =
        serde_json::from_slice(bytes.split(|byte| *byte == b'\n').nth(1).unwrap()).unwrap();
    *manifest.pointer_mut(field).unwrap() = value;
    let body = format!("{manifest}\n");
    destination.set(
        &path,
        Some(format!("{{\"format\":2,\"crc32c\":\"{:08x}\"}}\n{body}", checksum(body.as_bytes())).into()),
    );
}

#[test]
fn a_manifest_with_an_impossible_number_changes_nothing() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let (mut new, (path, whole), huge) = (cluster(1, 5, no_machines), destination.file(".json"), 1u64 << 62);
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
        forge(&destination, field, value);
        assert!(destination.restore(&mut new, RestoreOptions::default()).is_err(), "{field}");
        assert_eq!(new.run(new.client().cluster().list_logs()), before, "{field}");
        destination.set(&path, Some(whole.clone()));
    }
    let plan = destination.restore(&mut new, RestoreOptions { dry_run: true, ..Default::default() }).unwrap();
    assert_eq!((plan.logs[0].records, plan.nodes[0].needed_bytes), (6, 256));
    assert_eq!(new.run(new.client().cluster().list_logs()), before);
}

/// The simulated disk has 1 TiB. A state's pieces count by their names.
#[test]
fn a_restore_that_would_fill_a_disk_is_refused() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 1, 10);
    destination.back_up(&mut old);
    old.run_for(3 * SECOND);
    let piece = format!(
        "{}/state-3-0-1-0-100000000-1-0.lz4",
        destination.file("records").0.rsplit_once('/').unwrap().0
    );
    forge(&destination, "/logs/0/partitions/0/state", json!({"end": 3, "pieces": vec![piece; 6000]}));
    fails_with(destination.restore(&mut old, only("default", "copy")), "--ignore-space");
}

#[test]
fn records_from_the_future_are_refused_at_once_or_get_the_present_time() {
    let (mut old, destination) = (cluster(1, 0, no_machines), Destination::new());
    let log = open(&mut old, "default");
    append(&mut old, &log, 1, 10);
    old.run_for(100 * SECOND);
    append(&mut old, &log, 1, 10);
    destination.back_up(&mut old);
    let mut new = cluster(1, 5, no_machines);
    fails_with(destination.restore(&mut new, RestoreOptions::default()), "Nothing was changed");
    destination.restore(&mut new, RestoreOptions { clamp_times: true, ..Default::default() }).unwrap();
    let restored = open(&mut new, "default");
    let (is, was) = (content(&mut new, &restored), content(&mut old, &log));
    assert!(is[..3] == was[..3] && is[5].2 == was[5].2 && is[5].1 < was[5].1);
}

#[test]
fn a_restore_is_given_up_without_its_backup_and_without_a_leader() {
    let (mut old, destination) = (cluster(3, 0, no_machines), Destination::new());
    let log = create(&mut old, "single", LogOptions::until_trimmed().replicas(1));
    append(&mut old, &log, 2, 10);
    destination.back_up(&mut old);
    let call = destination.restoring(&old, only("single", "copy"));
    drop(destination.begin(&mut old, call, 1));
    let copy = open(&mut old, "copy");
    let leader = old.leader(copy.id());
    old.kill(leader);
    assert_eq!(old.run(abort_restore(&old.client(), Some("single"))).unwrap(), [""; 0]);
    assert_eq!(old.run(abort_restore(&old.client(), None)).unwrap(), ["copy"]);
    assert_eq!(
        destination.restore(&mut old, only("single", "copy")).unwrap().logs[0].partitions[0].end,
        Offset(6)
    );
}

#[test]
fn rights_quotas_revocations_and_owners_come_back() {
    let (mut old, mut new, destination) =
        (cluster(1, 0, no_machines), cluster(1, 5, no_machines), Destination::new());
    let (core, shop) = (old.client().consistent_core(), PrincipalId::of("shop"));
    for (name, change) in [
        ("shop", AccountChange::Grant(vec![Grant::exact(Right::ReadLogs, "default")])),
        ("*", AccountChange::Limit(vec![(Quota::Keys, Some(5))])),
        ("thief", AccountChange::Revoke),
    ] {
        old.run(core.change_account(name, change)).unwrap();
    }
    old.run(core.outcome(Command::RestoreKey { key: "key".into(), value: "value".into(), owner: shop }))
        .unwrap();
    destination.back_up(&mut old);
    // Without TLS, no client owns a log.
    forge(&destination, "/logs/0/owner", json!(shop));
    fails_with(
        destination.restore(&mut new, RestoreOptions { caller: Some("thief".into()), ..Default::default() }),
        "another admin",
    );
    destination.restore(&mut new, RestoreOptions::default()).unwrap();
    assert_eq!(new.run(new.client().consistent_core().accounts()), old.run(core.accounts()));
    let again = Destination::new();
    again.back_up(&mut new);
    assert_eq!(again.file("keys").1, destination.file("keys").1);
    assert!(String::from_utf8_lossy(&again.file(".json").1).contains(&format!("\"owner\":{shop}")));
}
