//! A node's log is written to stderr, and no failure of stderr reaches the node.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::PROGRAM;
use crate::node::ProcessExt;
use std::fs::OpenOptions;
use std::io::{BufRead, BufReader, PipeReader, PipeWriter, Write};
use std::process::{Command, Stdio};

/// The capacity of a pipe (pipe(7)).
const PIPE_BYTES: usize = 64 << 10;

/// A pipe that takes nothing more.
fn full_pipe() -> (PipeReader, PipeWriter) {
    let (reader, mut writer) = std::io::pipe().expect("a pipe");
    writer.write_all(&[b'\n'; PIPE_BYTES]).expect("as much as fits");
    (reader, writer)
}

/// Starts a cluster whose nodes all log to `stderr`, then appends, restarts a node, appends again, and stops cleanly.
fn works_with(stderr: impl Fn() -> Stdio) {
    let mut cluster = Cluster::prepare(&Shape::default());
    cluster.nodes().for_each(|node| cluster.begin_logging_to(node, stderr()));
    cluster.nodes().for_each(|node| drop(cluster.node(node).wait_ready()));
    let leader = cluster.wait_leader(0);
    cluster.append_all("before\n", &[]);
    let process = cluster.take(leader);
    process.signal(nix::sys::signal::Signal::SIGTERM);
    let (code, _) = process.wait_end();
    assert_eq!(code, Some(0), "a node whose stderr takes nothing stops cleanly");
    cluster.append_all("without it\n", &[]);
    cluster.begin_logging_to(leader, stderr());
    cluster.node(leader).wait_ready();
    cluster.wait_leader(0);
    cluster.append_all("after\n", &[]);
    for node in cluster.nodes() {
        assert!(cluster.node(node).ended().is_none(), "node {node} is gone");
    }
    cluster.stop();
}

/// Regression: when the reader died, the next log line ended every node that logged into its pipe.
#[test]
fn a_log_whose_reader_died() {
    let (reader, writer) = std::io::pipe().expect("a pipe");
    drop(reader);
    works_with(|| writer.try_clone().expect("a descriptor").into());
}

/// Regression: an unread pipe blocked shards in a write, and SIGTERM did nothing.
#[test]
fn a_log_that_nobody_reads() {
    let (_reader, writer) = full_pipe();
    works_with(|| writer.try_clone().expect("a descriptor").into());
}

/// A log file on a full disk: every write fails.
#[test]
fn a_log_on_a_full_disk() {
    works_with(|| OpenOptions::new().write(true).open("/dev/full").expect("the device").into());
}

/// Buffered lines are delivered when the pipe is read again.
#[test]
fn a_log_that_is_read_late() {
    let (reader, writer) = full_pipe();
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, ..Shape::default() });
    cluster.begin_logging_to(1, writer.into());
    cluster.node(1).wait_ready();
    cluster.append_all("one\n", &[]);
    let mut lines = BufReader::new(reader).lines().map(|line| line.expect("text"));
    assert!(lines.any(|line| line.contains("opening")), "the first line of a node's log");
}

/// Regression: stdout on a full disk ended every node that had to wait at its start, and an unread pipe kept SIGTERM
/// from ending the process.
#[test]
fn a_node_does_not_depend_on_its_stdout() {
    let (_reader, nobody_reads) = full_pipe();
    let full_disk = OpenOptions::new().write(true).open("/dev/full").expect("the device");
    for stdout in [Stdio::from(nobody_reads), Stdio::from(full_disk)] {
        // The other nodes are not started, so this one prints why it waits.
        let cluster = Cluster::prepare(&Shape::default());
        let mut command = Command::new(PROGRAM);
        command
            .args(["serve", "--config", cluster.place(1).config_name()])
            .stdin(Stdio::null())
            .stderr(Stdio::null());
        let mut child = command.stdout(stdout).spawn().expect("the program starts");
        let waiting =
            wait_for("the node to wait", || cluster.status(1)?["waiting"].as_str().map(str::to_owned));
        assert!(waiting.contains("not bootstrapped yet"), "{waiting}");
        assert_eq!(child.try_wait().expect("a child"), None, "it runs");
        nix::sys::signal::kill(
            nix::unistd::Pid::from_raw(child.id() as i32),
            nix::sys::signal::Signal::SIGTERM,
        )
        .expect("a signal");
        let status = wait_for("the end of the node", || child.try_wait().expect("a child"));
        assert_eq!(status.code(), Some(0));
    }
}

/// A command prints its error at the end. An unread pipe does not keep it from exiting.
#[test]
fn an_error_that_nobody_reads() {
    let (_reader, writer) = full_pipe();
    let mut command = Command::new(PROGRAM);
    command.args(["serve", "--config", "/nowhere/node.toml"]).stdin(Stdio::null()).stdout(Stdio::null());
    let mut child = command.stderr(writer).spawn().expect("the program starts");
    let status = wait_for("the end of a command", || child.try_wait().expect("a child"));
    assert_eq!(status.code(), Some(2));
}
