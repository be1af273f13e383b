//! The `core` command, for the key-value store of the consistent core. The semantics of that store are tested by the
//! simulator's scenarios.
//!
//! Every change gets the next version from one counter that all keys share. A missing key has version 0.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{BackgroundCommand, ProgramOutput, tidelog, tidelog_with_stdin};
use serde_json::{Value, json};

/// Runs a subcommand of `tidelog kv`, with JSON output.
fn core(cluster: &Cluster, args: &[&str]) -> ProgramOutput {
    tidelog(&[&["kv"], args, &["--cluster", &cluster.cluster_addresses(), "--output", "json"]].concat())
}

/// Asserts that a command succeeded, and returns its first JSON line.
fn first_line(output: &ProgramOutput) -> Value {
    assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{output:?}");
    output.json().remove(0)
}

#[test]
fn keys_are_set_read_listed_deleted_and_watched() {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    assert_eq!(
        first_line(&core(&cluster, &["put", "jobs/limit", "20"])),
        json!({ "outcome": "done", "version": "1" })
    );
    assert_eq!(
        first_line(&core(&cluster, &["put", "jobs/owner", "worker 7", "--if-version", "0"]))["version"],
        "2"
    );
    let conflict = core(&cluster, &["put", "jobs/owner", "worker 8", "--if-version", "0"]);
    conflict.assert_failure(1, &["has version 2", "nothing was changed", "--if-version"]);
    assert_eq!(conflict.json(), [json!({ "outcome": "conflict", "version": "2" })]);
    core(&cluster, &["delete", "jobs/none", "--if-version", "3"])
        .assert_failure(1, &["there is no key \"jobs/none\""]);
    let contact = cluster.cluster_addresses();
    let put_from_stdin = ["kv", "put", "other", "-", "--cluster", &contact];
    assert_eq!(tidelog_with_stdin(&put_from_stdin, "a\nb\n".into()).code, 0);
    let get = tidelog(&["kv", "get", "other", "--cluster", &contact]);
    assert_eq!((get.code, get.stdout.as_str()), (0, "a\nb\n"), "the value is printed verbatim");
    core(&cluster, &["put", "big", &"x".repeat(24577)])
        .assert_failure(1, &["a value can have at most 24576 bytes"]);
    let oversized_put =
        tidelog_with_stdin(&["kv", "put", "big", "-", "--cluster", &contact], "x".repeat(1 << 20).into());
    oversized_put.assert_failure(1, &["a value can have at most 24576 bytes, but this value has 1048576"]);
    let missing_key = core(&cluster, &["get", "big"]);
    missing_key.assert_failure(1, &["there is no key \"big\""]);
    assert_eq!(
        missing_key.json(),
        [json!({ "key": "big", "version": "0" })],
        "scripts can distinguish a missing key from a failure"
    );

    assert_eq!(first_line(&core(&cluster, &["delete", "other"]))["version"], "4");
    let listed = core(&cluster, &["list", "jobs/"]).json();
    let expected = [
        json!({ "key": "jobs/limit", "value": "20", "version": "1" }),
        json!({ "key": "jobs/owner", "value": "worker 7", "version": "2" }),
    ];
    assert_eq!(listed, expected);
    assert_eq!(core(&cluster, &["list"]).json().len(), 2);

    let mut watch = BackgroundCommand::start(&[
        "kv",
        "watch",
        "other",
        "--from",
        "1",
        "--cluster",
        &contact,
        "--output",
        "json",
    ]);
    assert_eq!(watch.next_line(), json!({ "key": "other", "value": "a\nb\n", "version": "3" }));
    assert_eq!(watch.next_line(), json!({ "key": "other", "deleted": true, "version": "4" }));
    first_line(&core(&cluster, &["put", "other", "c"]));
    assert_eq!(watch.next_line(), json!({ "key": "other", "value": "c", "version": "5" }));
    assert_eq!(watch.stop_reading(), Some(0));

    core(&cluster, &["delete", "--prefix", ""]).assert_failure(2, &["would delete all keys"]);
    let deletion = core(&cluster, &["delete", "--prefix", "jobs/"]).assert_success();
    assert!(deletion.json()[0]["deleted"] == 2 && deletion.stderr.contains("delete 2 keys"), "{deletion:?}");
    assert_eq!(core(&cluster, &["list"]).json(), [json!({ "key": "other", "value": "c", "version": "5" })]);
    cluster.stop();
}
