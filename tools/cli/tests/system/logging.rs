//! A node writes its log messages to stderr, and no failure of stderr may affect the node.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::TIDELOG_BIN;
use crate::node::ProcessExt;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::process::{Command, Stdio};

/// The capacity of a pipe (pipe(7)).
const PIPE_BYTES: usize = 64 << 10;

/// Returns a pipe that is full, so that the next write blocks.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(&[b'\n'; PIPE_BYTES]).expect("the pipe takes its full capacity");
    (reader, writer)
}

/// Starts a cluster whose nodes all log to `stderr`, then appends, restarts a node, appends again, and stops cleanly.
fn assert_works_with_stderr(stderr: impl Fn() -> Stdio) {
    let mut cluster = Cluster::prepare(&ClusterSpec::default());
    cluster.nodes().for_each(|node| cluster.spawn_logging_to(node, stderr()));
    cluster.nodes().for_each(|node| drop(cluster.node(node).wait_ready()));
    let leader = cluster.wait_leader(0);
    cluster.append_acked("before\n", &[]);
    let process = cluster.take(leader);
    process.signal(nix::sys::signal::Signal::SIGTERM);
    let (code, _) = process.wait_exit();
    assert_eq!(code, Some(0), "a node whose stderr accepts no writes stops cleanly");
    cluster.append_acked("without it\n", &[]);
    cluster.spawn_logging_to(leader, stderr());
    cluster.node(leader).wait_ready();
    cluster.wait_leader(0);
    cluster.append_acked("after\n", &[]);
    for node in cluster.nodes() {
        assert!(cluster.node(node).exit_status().is_none(), "node {node} has exited");
    }
    cluster.stop();
}

/// Regression: after the process that read the pipe had died, every node that logged into the pipe terminated on its
/// next log line.
#[test]
fn nodes_survive_closed_stderr_pipe() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    assert_works_with_stderr(|| writer.try_clone().expect("a descriptor").into());
}

/// Regression: when nobody read the pipe, the node's shard threads blocked while logging, and SIGTERM did nothing.
#[test]
fn nodes_survive_unread_stderr_pipe() {
    let (_reader, writer) = full_pipe();
    assert_works_with_stderr(|| writer.try_clone().expect("a descriptor").into());
}

/// A log file on a full disk: every write fails.
#[test]
fn nodes_survive_stderr_on_full_disk() {
    assert_works_with_stderr(|| OpenOptions::new().write(true).open("/dev/full").expect("the device").into());
}

/// Buffered lines are delivered when the pipe is read again.
#[test]
fn buffered_log_lines_arrive_when_pipe_is_read() {
    let (reader, writer) = full_pipe();
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    cluster.spawn_logging_to(1, writer.into());
    cluster.node(1).wait_ready();
    cluster.append_acked("one\n", &[]);
    let mut lines = BufReader::new(reader).lines().map(|line| line.expect("text"));
    assert!(lines.any(|line| line.contains("opening")), "the node's first log line must arrive");
}

/// Regression: a node that waits at startup prints the reason to stdout. If stdout was on a full disk, that write
/// terminated the node. If it was an unread pipe, SIGTERM no longer terminated the node.
#[test]
fn node_survives_blocked_or_failing_stdout() {
    let (_reader, unread_pipe) = full_pipe();
    let full_disk = OpenOptions::new().write(true).open("/dev/full").expect("the device");
    for stdout in [Stdio::from(unread_pipe), Stdio::from(full_disk)] {
        // The other nodes are not started, so this one prints why it waits.
        let cluster = Cluster::prepare(&ClusterSpec::default());
        let mut command = Command::new(TIDELOG_BIN);
        command
            .args(["serve", "--config", cluster.paths(1).config_str()])
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let mut child = command.stdout(stdout).spawn().expect("the program starts");
        let wait_reason =
            wait_for("the node to wait", || cluster.status(1)?["waiting"].as_str().map(str::to_owned));
        assert!(wait_reason.contains("not bootstrapped yet"), "{wait_reason}");
        assert_eq!(child.try_wait().expect("a child"), None, "the node is still running");
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(child.id() as i32),
            nix::sys::signal::Signal::SIGTERM,
        )
        .expect("a signal");
        let status = wait_for("the node to exit", || child.try_wait().expect("a child"));
        assert_eq!(status.code(), Some(0));
    }
}

/// A command prints its error at the end. An unread pipe does not keep it from exiting.
#[test]
fn failing_command_exits_despite_unread_stderr() {
    let (_reader, writer) = full_pipe();
    let mut command = Command::new(TIDELOG_BIN);
    command.args(["serve", "--config", "/nowhere/node.toml"]).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.stderr(writer).spawn().expect("the program starts");
    let status = wait_for("the command to exit", || child.try_wait().expect("a child"));
    assert_eq!(status.code(), Some(2));
}
