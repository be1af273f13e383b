//! Commands that users run by hand or from a script: their output while they run, how they exit, and what they leave
//! behind. `assert_failure` takes the exit code: 1 for a failed operation, and 2 for invalid usage.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{TIDELOG_BIN, tidelog};
use crate::node::{self, ProcessExt};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

/// The outcome of each append must be printed at once, because the input may be the tail of a log file that grows for
/// days.
#[test]
fn append_prints_each_outcome_before_next_record_arrives() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let mut child = Command::new(TIDELOG_BIN)
        .args(["append", "--cluster", &cluster.cluster_addresses(), "--output", "json", "--timeout", "40s"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut input = child.stdin.take().expect("a pipe");
    let output = BufReader::new(child.stdout.take().expect("a pipe"));
    let (sender, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    for sequence in 1..=3 {
        writeln!(input, "record {sequence}").expect("the command reads its input");
        let line = wait_for("the outcome of a record", || lines.try_recv().ok());
        let line: Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&line["sequence"], &line["outcome"]), (&sequence.into(), &"acked".into()), "{line}");
    }
    drop(input);
    let status =
        wait_for("the command to exit", || child.try_wait().expect("the child's status is available"));
    assert!(status.success(), "{status}");
    cluster.stop();
}

pub(crate) fn is_empty_dir(dir: &Path) -> bool {
    std::fs::read_dir(dir).expect("a directory").next().is_none()
}

/// Counts the processes that have a path below `dir` among their arguments.
pub(crate) fn count_processes_using(dir: &Path) -> usize {
    let dir = dir.to_str().expect("UTF-8");
    let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
    let arguments = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    arguments.filter(|arguments| String::from_utf8_lossy(arguments).contains(dir)).count()
}

#[test]
fn interrupted_demo_leaves_no_nodes_or_files() {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(TIDELOG_BIN);
        command.arg("demo").env("TMPDIR", dir.path());
        let demo = node::spawn(command);
        wait_for("the three nodes of the demo", || (count_processes_using(dir.path()) == 3).then_some(()));
        demo.signal(signal);
        demo.wait_logged(&["error: interrupted before the end"]);
        let (code, _) = demo.wait_exit();
        assert_eq!(code, Some(1));
        wait_for("the nodes to exit", || (count_processes_using(dir.path()) == 0).then_some(()));
        assert!(is_empty_dir(dir.path()), "{signal}: the demo must remove its files");
    }
}

/// The benchmark offers ten million records a second, which the node cannot make durable.
#[test]
fn bench_fails_if_rate_is_not_reached() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let bench = |load_args: &[&str]| {
        let dir = dir.path().to_str().expect("UTF-8");
        let short_run_args = ["--seconds", "0.3", "--warmup", "0.1", "--rounds", "1", "--no-device"];
        let small_data_args =
            ["--payload", "16B", "--set", "wal.segment_size=16MiB", "--quiet", "--output", "json"];
        tidelog(
            &[&["bench", "append", "--dir", dir], &short_run_args[..], &small_data_args, load_args].concat(),
        )
    };
    let output = bench(&["--rate", "10000000"]);
    output.assert_failure(1, &["the rate was not reached", "lower --rate"]);
    assert_eq!(output.json().len(), 1, "the report must be printed despite the failure");
    // A closed-loop run, whose writer waits for each acknowledgement, has no target rate that it could miss.
    let output = bench(&["--closed", "1"]);
    assert_eq!((output.code, output.stderr.as_str()), (0, ""));
}

/// The retention setting exceeds any disk. The commands report its size plus a margin of 25 % as the required space.
#[test]
fn inspection_commands_report_required_disk_space() {
    let extra_config = "[retention]\nbytes = \"1000000GiB\"\n";
    let mut cluster = Cluster::prepare(&ClusterSpec { nodes: 1, extra_config, ..ClusterSpec::default() });
    let config = cluster.paths(1).config_str().to_owned();
    let assert_prints = |args: &[&str], parts: &[&str]| {
        let output = tidelog(args);
        assert_eq!((output.code, output.stderr.as_str()), (0, ""), "{args:?}");
        for part in parts {
            assert!(output.stdout.contains(part), "{args:?}: {part:?} is not in {}", output.stdout);
        }
    };
    let too_small_warning = "too small for the configured retention: it needs 1250000 GiB";
    assert_prints(
        &["config", "check", &config],
        &["disk space: ", "free, needed: 1250000 GiB", too_small_warning],
    );
    assert_prints(
        &["doctor", "--config", &config],
        &["disk space", "free, needed: 1250000 GiB", too_small_warning],
    );
    cluster.start_all();
    cluster.node(1).wait_logged(&["disk space: ", too_small_warning, "a smaller retention.bytes"]);
    let address = cluster.address(1).to_string();
    cluster.wait_serving();
    assert_prints(
        &["status", "--partitions", "--cluster", &address],
        &["the configuration needs 1250000 GiB", too_small_warning],
    );
    cluster.stop();
}
