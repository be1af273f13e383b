//! Addresses that are unreachable, or on which a node cannot listen: each command reports that within a bounded time.

use crate::clock::Deadline;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{TIDELOG_BIN, tidelog, tidelog_with_stdin};
use crate::node::{self, ProcessExt, free_address};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Regression: the cluster was bootstrapped, and its directory written, before the node found that it could not listen.
#[test]
fn node_that_cannot_listen_leaves_no_directory() {
    let temp_dir = TempDir::new().expect("a temporary directory");
    let dir = temp_dir.path().join("data");
    let dir_arg = dir.to_str().expect("UTF-8");
    let occupied_address = free_address();
    let _listener = TcpListener::bind(occupied_address).expect("the address is free");
    // The second address is reserved for documentation, so no host has it.
    for (address, reason) in
        [(occupied_address.to_string(), "is in use"), ("192.0.2.1:7101".into(), "cannot listen on")]
    {
        let output = tidelog(&["serve", "--dev", "--dir", dir_arg, "--listen", &address]);
        output.assert_failure(1, &["cannot listen on", &address, reason]);
        assert_eq!((output.stdout.as_str(), dir.exists()), ("", false), "no data directory is created");
    }
    let mut command = Command::new(TIDELOG_BIN);
    command.args(["serve", "--dev", "--dir", dir_arg, "--listen", &free_address().to_string()]);
    node::spawn(command).wait_ready();
}

/// Starts three nodes and kills two, so that a command can connect, but its requests time out.
fn cluster_without_quorum() -> Cluster {
    let mut cluster = Cluster::start(&ClusterSpec::default());
    // A leader would accept appends, and their outcome would be unknown.
    let leader = cluster.wait_leader(0);
    for node in [leader, leader % 3 + 1] {
        cluster.take(node).kill();
    }
    cluster
}

/// Regression: `append` sends its input in groups of 256 lines, and each group waited for a full timeout of its own.
#[test]
fn large_append_without_quorum_fails_in_bounded_time() {
    // If each window of 256 records waited for its own timeout, the command would take 390 s.
    const RECORDS: usize = 100_000;
    let cluster = cluster_without_quorum();
    let contact = cluster.cluster_addresses();
    let deadline = Deadline::after(Duration::from_secs(50));
    let args = ["append", "--cluster", &contact, "--timeout", "1s", "--output", "json"];
    let output = tidelog_with_stdin(&args, b"x\n".repeat(RECORDS));
    assert!(!deadline.has_passed(), "the time must not grow with the number of records");
    assert_eq!(output.code, 1);
    let lines = output.json();
    assert_eq!(lines.len(), RECORDS, "each record has an outcome");
    for (sequence, line) in (1..).zip(&lines) {
        assert_eq!((&line["sequence"], &line["outcome"]), (&sequence.into(), &"rejected".into()), "{line}");
    }
    let last_error = lines.last().expect("a line")["error"].to_string();
    assert!(last_error.contains("not sent, because the cluster has not responded"), "{last_error}");
}

/// Regression: the command looked up the log by its name with the client's default timeout of 5 s, and ignored
/// `--timeout`.
#[test]
fn read_timeout_also_applies_to_opening_log() {
    let cluster = cluster_without_quorum();
    for command in ["read", "tail"] {
        let output = tidelog(&[command, "--cluster", &cluster.cluster_addresses(), "a", "--timeout", "8s"]);
        // The error message says how long the request was allowed to take: "timed out after N ms". Up to a
        // second of the timeout goes into waiting for the cached catalogs of the killed nodes.
        let timeout_ms = output
            .stderr
            .split_once("timed out after ")
            .and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        assert!(output.code == 1 && timeout_ms > Some(5000), "{output:?}");
    }
}
