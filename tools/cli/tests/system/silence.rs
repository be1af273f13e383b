//! Addresses at which nobody answers, or at which a node cannot listen: each command says so in bounded time.

use crate::clock::Deadline;
use crate::command::{PROGRAM, tidelog, tidelog_with};
use crate::node::{self, ProcessExt, free_address};
use std::net::TcpListener;
use std::process::Command;
use std::time::Duration;
use tempfile::TempDir;

/// Regression: the cluster was bootstrapped, and its directory written, before the node found that it could not listen.
#[test]
fn a_node_that_cannot_listen_leaves_no_directory() {
    let top = TempDir::new().expect("a temporary directory");
    let dir = top.path().join("data");
    let name = dir.to_str().expect("UTF-8");
    let taken = free_address();
    let _other = TcpListener::bind(taken).expect("the address is free");
    // The second address is reserved for documentation, so no host has it.
    for (address, why) in [(taken.to_string(), "is in use"), ("192.0.2.1:7101".into(), "cannot listen on")] {
        let said = tidelog(&["serve", "--dev", "--dir", name, "--listen", &address]);
        said.refused(1, &["cannot listen on", &address, why]);
        assert_eq!((said.stdout.as_str(), dir.exists()), ("", false), "nothing is made for it");
    }
    let mut command = Command::new(PROGRAM);
    command.args(["serve", "--dev", "--dir", name, "--listen", &free_address().to_string()]);
    node::spawn(command).wait_ready();
}

/// Regression: every 256 lines waited for a time-out of their own.
#[test]
fn many_records_to_a_cluster_that_does_not_answer() {
    const RECORDS: usize = 200_000;
    let contact = format!("{},{}", free_address(), free_address());
    let soon = Deadline::after(Duration::from_secs(50));
    let args = ["append", "--cluster", &contact, "--timeout", "1s", "--output", "json"];
    let said = tidelog_with(&args, b"x\n".repeat(RECORDS));
    assert!(!soon.is_over(), "it takes longer for more records");
    assert_eq!(said.code, 1);
    let lines = said.json();
    assert_eq!(lines.len(), RECORDS, "each has an outcome");
    for (sequence, line) in (1..).zip(&lines) {
        assert_eq!((&line["sequence"], &line["outcome"]), (&sequence.into(), &"refused".into()), "{line}");
    }
    let last = lines.last().expect("a line")["error"].to_string();
    assert!(last.contains("the record was not sent"), "{last}");
}

/// Regression: the command waited for ten minutes without any output.
#[test]
fn a_snapshot_that_does_not_come() {
    let address = free_address().to_string();
    let said = tidelog(&["snapshot", "take", "--cluster", &address, "--timeout", "7s"]);
    assert_eq!(said.code, 1, "{said:?}");
    for part in ["waiting for a snapshot of partition 0", &format!("{address} cannot be reached")] {
        assert!(said.stderr.contains(part), "{part:?} is not in {said:?}");
    }
    for part in [&address, "none was taken: no answer within 7 s (--timeout)"] {
        assert!(said.stdout.contains(part), "{part:?} is not in {said:?}");
    }
}

/// Regression: the log was opened with the client's default time-out of 5 s.
#[test]
fn the_time_out_of_a_reader_also_holds_for_opening_its_log() {
    for command in ["read", "tail"] {
        let said =
            tidelog(&[command, "--cluster", &free_address().to_string(), "--log", "a", "--timeout", "6s"]);
        let granted =
            said.stderr.split_once("it had ").and_then(|(_, rest)| rest.split(' ').next()?.parse().ok());
        assert!(said.code == 1 && granted > Some(5000), "{said:?}");
    }
}
