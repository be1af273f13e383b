//! Commands that people run by hand or from a script: their output while they run, how they end, and what they leave
//! behind.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{PROGRAM, run, tidelog};
use crate::node::{self, ProcessExt};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::io::{BufRead, BufReader, Write};
use std::path::Path;
use std::process::{Command, Stdio};

/// The input may be the end of a log file that grows for days.
#[test]
fn append_prints_the_outcome_of_a_record_before_the_next_one_comes() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let mut child = Command::new(PROGRAM)
        .args(["append", "--cluster", &cluster.contact(), "--output", "json", "--timeout", "40s"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut input = child.stdin.take().expect("a pipe");
    let output = BufReader::new(child.stdout.take().expect("a pipe"));
    let (sender, lines) = std::sync::mpsc::channel();
    std::thread::spawn(move || output.lines().map_while(Result::ok).try_for_each(|line| sender.send(line)));
    for sequence in 1..=3 {
        writeln!(input, "record {sequence}").expect("it reads its input");
        let line = wait_for("the outcome of a record", || lines.try_recv().ok());
        let line: Value = serde_json::from_str(&line).expect("JSON");
        assert_eq!((&line["sequence"], &line["outcome"]), (&sequence.into(), &"acked".into()), "{line}");
    }
    drop(input);
    let status = wait_for("the end of the command", || child.try_wait().expect("a child"));
    assert!(status.success(), "{status}");
    cluster.stop();
}

pub(crate) fn is_empty(dir: &Path) -> bool {
    std::fs::read_dir(dir).expect("a directory").next().is_none()
}

/// Processes that have a path below this directory among their arguments.
pub(crate) fn processes_below(dir: &Path) -> usize {
    let dir = dir.to_str().expect("UTF-8");
    let processes = std::fs::read_dir("/proc").expect("/proc").flatten();
    let arguments = processes.filter_map(|process| std::fs::read(process.path().join("cmdline")).ok());
    arguments.filter(|arguments| String::from_utf8_lossy(arguments).contains(dir)).count()
}

#[test]
fn a_demo_without_its_input_file_names_the_file_and_starts_nothing() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let (missing, data) = (dir.path().join("missing"), dir.path().join("data"));
    let mut command = Command::new(PROGRAM);
    command.args(["demo", "--input"]).arg(&missing).arg("--dir").arg(&data).env("TMPDIR", dir.path());
    let said = run(&mut command, Vec::new());
    said.refused(2, &[missing.to_str().expect("UTF-8")]);
    assert_eq!(said.stdout, "", "it did not begin");
    assert!(is_empty(dir.path()), "nothing is made");
}

#[test]
fn an_interrupted_demo_leaves_neither_nodes_nor_files() {
    for signal in [Signal::SIGINT, Signal::SIGTERM] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(PROGRAM);
        command.arg("demo").env("TMPDIR", dir.path());
        let demo = node::spawn(command);
        wait_for("the three nodes of the demo", || (processes_below(dir.path()) == 3).then_some(()));
        demo.signal(signal);
        demo.wait_logged(&["error: interrupted before the end"]);
        assert_eq!(demo.wait_end().0, Some(1));
        wait_for("the end of the nodes", || (processes_below(dir.path()) == 0).then_some(()));
        assert!(is_empty(dir.path()), "{signal}: its files are removed");
    }
}

/// No disk takes ten gigabytes a second, one flush after the other.
#[test]
fn a_bench_that_does_not_reach_its_rate_says_so_and_fails() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let bench = |pace: &[&str]| {
        let dir = dir.path().to_str().expect("UTF-8");
        let short = ["--seconds", "0.3", "--warmup", "0.1", "--rounds", "1", "--no-device"];
        let small = ["--payload", "16B", "--set", "wal.segment_size=16MiB", "--quiet", "--output", "json"];
        tidelog(&[&["bench", "append", "--dir", dir], &short[..], &small, pace].concat())
    };
    let said = bench(&["--rate", "10000000"]);
    said.refused(1, &["the rate was not reached", "offer less with --rate"]);
    assert_eq!(said.json().len(), 1, "the report is printed all the same");
    // Without a rate there is none to miss.
    let said = bench(&["--closed", "1"]);
    assert_eq!((said.code, said.stderr.as_str()), (0, ""));
}

/// The retention setting exceeds any disk.
#[test]
fn every_command_that_looks_at_a_node_says_how_much_space_it_needs() {
    let extra = "[retention]\nbytes = \"1000000GiB\"\n";
    let mut cluster = Cluster::prepare(&Shape { nodes: 1, extra, ..Shape::default() });
    let config = cluster.place(1).config_name().to_owned();
    let says = |args: &[&str], parts: &[&str]| {
        let said = tidelog(args);
        assert_eq!((said.code, said.stderr.as_str()), (0, ""), "{args:?}");
        for part in parts {
            assert!(said.stdout.contains(part), "{args:?}: {part:?} is not in {}", said.stdout);
        }
    };
    let too_small = "too small for the records to be kept: they need 1250000 GiB";
    says(&["config", "check", &config], &["disk space: ", "free, needed: 1250000 GiB", too_small]);
    says(&["doctor", "--config", &config], &["disk space", "free, needed: 1250000 GiB", too_small]);
    cluster.start_all();
    cluster.node(1).wait_logged(&["disk space: ", too_small, "a smaller retention.bytes"]);
    let address = cluster.address(1).to_string();
    cluster.wait_served();
    says(
        &["status", "--partitions", "--cluster", &address],
        &["the configuration needs 1250000 GiB", too_small],
    );
    cluster.stop();
}
