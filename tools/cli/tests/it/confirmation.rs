//! Tests of the safeguards of commands that discard data.

use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{ProgramOutput, TIDELOG_BIN, run, tidelog};
use std::process::Command;

fn words(line: &str) -> Vec<&str> {
    line.split(' ').collect()
}

/// Runs a command on a terminal, which `script` provides, and types `answer`. Its stderr appears in `stdout`.
fn on_terminal(cluster: &Cluster, line: &str, answer: &str) -> ProgramOutput {
    let line = format!("'{TIDELOG_BIN}' {line} --cluster {}", cluster.cluster_addresses());
    run(Command::new("script").args(["-qec", &line, "/dev/null"]), answer.into())
}

/// These commands fail before they connect, so they never reach the real default address.
#[test]
fn scripts_cannot_discard_data_at_default_address() {
    for line in [
        "log delete no-such-log",
        "log trim no-such-log --before 0",
        "node remove 99 --force",
        "node replace 99 --force",
        "partition forget 99 99",
        "partition forget-state 99",
        "recover apply --lost 99",
        "recover skip-entry 1",
        "kv delete --prefix no-such-key",
        "restore --abort --log no-such-log",
    ] {
        let output = run(Command::new(TIDELOG_BIN).args(words(line)).env_clear(), Vec::new());
        output.assert_failure(2, &["does not use the default address 127.0.0.1:7101", "--yes"]);
    }
}

#[test]
fn internal_log_needs_flag() {
    for line in ["log delete __consumer_offsets", "log trim __consumer_offsets --before 1"] {
        let line = format!("{line} --yes --cluster 127.0.0.1:1");
        tidelog(&words(&line)).assert_failure(2, &["is internal", "--internal"]);
        tidelog(&words(&format!("{line} --internal"))).assert_failure(1, &["connection refused"]);
    }
}

#[test]
fn removal_names_loss_and_asks_only_on_terminal() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.run_ok(&words("log create orders"));
    cluster.append_acked("a\nb\nc\nd\ne\n", &words("orders"));
    let start = || cluster.run_ok(&words("log describe orders"))[0]["partitions"][0]["start"].clone();

    for (line, loss) in [("log delete orders", "5 records"), ("log trim orders --before 2", "2 records")] {
        let dry_run = cluster.run_ok(&words(&format!("{line} --dry-run")));
        assert!(dry_run[0]["action"].as_str().unwrap().contains(loss), "{dry_run:?}");
        let declined = on_terminal(&cluster, line, "\n");
        assert_eq!(declined.code, 1, "{declined:?}");
        for part in [loss, &cluster.cluster_addresses(), "[y/N]", "cancelled"] {
            assert!(declined.stdout.contains(part), "{part}: {declined:?}");
        }
        assert!(declined.stdout.find(loss) < declined.stdout.find("[y/N]"), "{declined:?}");
        assert_eq!(start(), 0);
    }
    on_terminal(&cluster, "log trim orders --before 1", "y\n").assert_success();
    assert_eq!(start(), 1);
    assert!(
        !on_terminal(&cluster, "log trim orders --before 2 --yes", "")
            .assert_success()
            .stdout
            .contains("[y/N]")
    );
    assert_eq!(start(), 2);

    let in_script = cluster.command(&words("log delete orders")).assert_success();
    assert!(
        in_script.stderr.starts_with("In cluster \"") && in_script.stderr.contains("3 records"),
        "{in_script:?}"
    );
    cluster.command(&words("log describe orders")).assert_failure(1, &["does not exist"]);
    let repeated = cluster.command(&words("log delete orders"));
    repeated.assert_failure(1, &["does not exist", "tidelog log list"]);
    assert!(!repeated.stderr.contains("this will") && !repeated.stderr.contains("create"), "{repeated:?}");
}

#[test]
fn scripts_cannot_discard_data_in_current_context() {
    let home = tempfile::tempdir().unwrap();
    let run_line = |line| {
        run(Command::new(TIDELOG_BIN).args(words(line)).env_clear().env("HOME", home.path()), Vec::new())
    };
    run_line("context add prod --cluster 127.0.0.1:1").assert_success();
    run_line("context use prod").assert_success();
    run_line("log delete orders").assert_failure(2, &["does not use the current context \"prod\"", "--yes"]);
    for line in ["log delete orders --yes", "log delete orders --context prod"] {
        run_line(line).assert_failure(1, &["connection refused"]);
    }
}

#[test]
fn tail_says_on_terminal_that_it_skips_old_records() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    // The tail of a sealed log ends by itself.
    cluster.run_ok(&words("log seal default"));
    let has_note = |line| on_terminal(&cluster, line, "").assert_success().stdout.contains("--from first");
    assert_eq!(["tail default", "tail default --last 1"].map(has_note), [true, false]);
    assert_eq!(cluster.command(&words("tail default")).assert_success().stderr, "");
}
