//! Runs the benchmarks on a real disk.

use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Command, Stdio};

/// Returns the command that runs the benchmark `name` below `dir`.
fn devbench(name: &str, dir: &Path, flags: &str) -> Command {
    let mut command = Command::new(env!("CARGO_BIN_EXE_devbench"));
    command.args([name, "--dir"]).arg(dir).args(flags.split(' '));
    command
}

fn file_count(dir: &Path) -> usize {
    dir.read_dir().expect("the directory can be listed").count()
}

/// Checks only the measurements that do not depend on the size of the WAL.
#[test]
fn small_wal_meets_storage_cost_targets() {
    let dir = tempfile::tempdir().expect("a temporary directory is created");
    let flags = "--shape trimmed,batches,quiet --budgets 3 --partitions 100 -o json";
    let output = devbench("storage", dir.path(), flags).output().expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    let stdout = String::from_utf8(output.stdout).expect("the output is UTF-8");
    let measurements: Vec<serde_json::Value> =
        stdout.lines().map(|line| serde_json::from_str(line).expect("each line is JSON")).collect();
    assert_eq!(measurements.len(), 3, "each of the three workloads has one measurement");
    for measurement in measurements {
        assert!(
            measurement["value"].as_f64() > Some(0.0)
                && measurement["value"].as_f64() <= measurement["goal"].as_f64(),
            "{measurement}"
        );
    }
    assert_eq!(file_count(dir.path()), 0, "the benchmark removes its files");
}

#[test]
fn interrupted_run_removes_its_files() {
    let dir = tempfile::tempdir().expect("a temporary directory is created");
    let mut child = devbench("storage", dir.path(), "--shape trimmed")
        .stderr(Stdio::piped())
        .spawn()
        .expect("the program starts");
    let mut progress = BufReader::new(child.stderr.take().expect("stderr is piped")).lines();
    // The name of the workload is printed after the WAL has been opened.
    let first_line = progress.next().and_then(Result::ok);
    let files_before_signal = file_count(dir.path());
    kill(Pid::from_raw(child.id().cast_signed()), Signal::SIGINT).expect("the signal is sent");
    let exit_code = child.wait().expect("the program ends").code();
    assert_eq!(first_line.as_deref(), Some("trimmed"));
    assert_eq!(files_before_signal, 1, "the work directory exists while the benchmark runs");
    assert_eq!(exit_code, Some(1));
    assert_eq!(file_count(dir.path()), 0, "the work directory is removed after the interrupt");
}

/// This test needs the `tidelog` binary, which Cargo builds along with the system tests of the whole workspace.
#[test]
fn isolation_benchmark_measures_flood_and_removes_its_files() {
    let dir = tempfile::tempdir().expect("a temporary directory is created");
    let flags = "--flood status --rounds 1 --seconds 1 -o json";
    let output = devbench("isolation", dir.path(), flags).output().expect("the program starts");
    assert!(output.status.success(), "{output:?}");
    let result: serde_json::Value =
        serde_json::from_slice(&output.stdout).expect("the output is one JSON object");
    assert!(result["flood"] == "status" && result["ratio"].as_f64() > Some(0.0), "{result}");
    assert_eq!(file_count(dir.path()), 0, "the benchmark removes its files");
}
