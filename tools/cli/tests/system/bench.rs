//! Runs `tidelog bench` with real processes: the workloads that kill nodes, and the cleanup after a run.
//!
//! `--rate` offers a fixed number of records per second, and `--closed N` runs N writers that each wait for their
//! acknowledgement. `assert_failure` takes the exit code: 1 for a failed run, and 2 for invalid usage.

use crate::clock::wait_for;
use crate::cluster::{Cluster, ClusterSpec};
use crate::command::{ProgramOutput, TIDELOG_BIN, tidelog};
use crate::commands::{count_processes_using, is_empty_dir};
use crate::disk::Disk;
use crate::faulty_disk::NEEDS_ROOT;
use crate::node::{self, Process, ProcessExt};
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Runs a workload with small files below `dir`, and asserts that it leaves no file or process behind. `--no-device`
/// skips the measurement of the raw disk.
fn bench(dir: &Path, line: &str) -> ProgramOutput {
    let common_args =
        ["--dir", dir.to_str().expect("UTF-8"), "--profile", "laptop", "--no-device", "--output", "json"];
    let output = tidelog(&[&["bench"], &Vec::from_iter(line.split(' '))[..], &common_args].concat());
    assert!(
        is_empty_dir(dir) && count_processes_using(dir) == 0,
        "the run left files or processes behind: {output:?}"
    );
    output
}

/// Runs a workload that must succeed, and returns its JSON reports.
fn run_and_report(line: &str) -> Vec<Value> {
    let output = bench(tempfile::tempdir().expect("a temporary directory").path(), line).assert_success();
    output.json()
}

/// Starts a one-minute benchmark, and waits for its first round.
fn start_long_bench(args: &[&str]) -> Process {
    let mut command = Command::new(TIDELOG_BIN);
    command
        .args(["bench", "append", "--rate", "100", "--seconds", "60", "--rounds", "300", "--warmup", "0"])
        .args(args);
    let bench = node::spawn(command);
    bench.wait_logged(&["1/300 "]);
    bench
}

/// Sends SIGINT to a benchmark, and asserts that it reports the interruption and fails.
fn interrupt(bench: Process) {
    bench.signal(Signal::SIGINT);
    bench.wait_logged(&["error: interrupted before the end"]);
    let (code, _) = bench.wait_exit();
    assert_eq!(code, Some(1));
}

#[test]
fn failover_bench_reports_fault_and_gap_without_errors() {
    // By default the leader is killed, so the first flag is only a placeholder. `--freeze` stops the leader with
    // SIGSTOP.
    for (flag, fault_label) in [("--quiet", "killed"), ("--freeze", "frozen")] {
        let report =
            &run_and_report(&format!("failover {flag} --rate 200 --rounds 2 --seconds 1 --warmup 0.1"))[0];
        // `shape` describes the workload.
        assert_eq!((&report["shape"]["nodes"], &report["errors"]), (&3.into(), &0.into()), "{report}");
        for round in 0..2 {
            // The gap is the pause in acknowledgements, and a mark labels the fault on the report's timeline.
            let gap_ms = &report["rounds"][round]["metrics"]["gap_ms"];
            let mark_label = &report["marks"][round]["label"];
            assert!(gap_ms.as_f64().is_some_and(|ms| ms > 0.0), "{report}");
            assert!(mark_label.as_str().is_some_and(|label| label.ends_with(fault_label)), "{report}");
        }
    }
}

/// Regression: the client's connection limit allowed connections to only one shard of each node, so the load stalled.
#[test]
fn every_writer_reaches_every_shard_of_every_node() {
    let line =
        "append --nodes 3 --set node.shards=2 --partitions 200 --closed 64 --rounds 1 --seconds 1 --warmup 3";
    let report = &run_and_report(line)[0];
    assert!(report["errors"] == 0 && report["records"].as_u64() > Some(0), "{report}");
}

#[test]
fn tail_bench_reads_from_follower_only_in_a_cluster() {
    let line = "tail --follower --tails 1 --rate 50 --rounds 1 --seconds 0.5 --warmup 0";
    let report = &run_and_report(line)[0];
    assert!(report["errors"] == 0 && report["shape"]["parameters"]["at"] == "follower", "{report}");
    let dir = tempfile::tempdir().expect("a temporary directory");
    bench(dir.path(), &format!("{line} --nodes 1")).assert_failure(2, &["there is no follower"]);
}

#[test]
fn streamed_scan_reports_throughput() {
    let line = "read --nodes 1 --scan 2MiB --stream --closed 2 --rounds 1 --seconds 0.2 --warmup 0";
    let report = &run_and_report(&format!("{line} --payload 64KiB"))[0];
    assert!(report["errors"] == 0 && report["rounds"][0]["metrics"]["mib_per_s"].is_number(), "{report}");
}

/// A sweep repeats a load at increasing rates.
#[test]
fn sweep_saves_one_report_per_rate() {
    let out = tempfile::tempdir().expect("a temporary directory");
    let file = out.path().join("sweep.json");
    let printed_reports = run_and_report(&format!(
        "append --rate 100..200 --rounds 1 --seconds 0.3 --warmup 0 --save {}",
        file.display()
    ));
    let saved_reports = tidelog_runner::Results::load(&file).expect("a result file").reports;
    assert_eq!(saved_reports.len(), printed_reports.len());
    assert_eq!(
        (saved_reports[0].shape.offered_per_s, saved_reports[saved_reports.len() - 1].shape.offered_per_s),
        (Some(100.0), Some(200.0))
    );
}

#[test]
fn report_merges_runs_with_the_same_start_time() {
    let cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let dir = tempfile::tempdir().expect("a temporary directory");
    let [first, second, merged] =
        ["1.json", "2.json", "all.json"].map(|name| dir.path().join(name).display().to_string());
    let start_at = format!("@{}", tidelog_runner::clock::wall().as_millis() + 5000);
    cluster.command(&[
        "bench",
        "append",
        "--rate",
        "100",
        "--seconds",
        "1",
        "--start-at",
        &start_at,
        "--save",
        &first,
    ]);
    tidelog(&["bench", "report", &first, &first, "--save", &merged]).assert_failure(1, &["cannot merge"]);

    // A copy with another log stands for a second generator. A busy host must not make either of them late.
    let mut results = tidelog_runner::Results::load(Path::new(&first)).expect("a result file");
    for file in [&first, &second] {
        let generator = results.reports[0].generator.as_mut().expect("the data of a generator");
        generator.first_partition += 1;
        generator.late_ms = Default::default();
        generator.clock_behind_ms = Default::default();
        results.save(Path::new(file)).expect("a result file");
    }
    tidelog(&["bench", "report", &first, &second, "--save", &merged]).assert_success();
    let merged_reports = tidelog_runner::Results::load(Path::new(&merged)).expect("a result file").reports;
    let expected_due = results.reports[0].due.map(|due| 2 * due);
    assert_eq!(Vec::from_iter(merged_reports.iter().map(|report| report.due)), [expected_due]);
}

#[test]
fn interrupted_bench_leaves_no_nodes_or_files() {
    for nodes in [&[][..], &["--nodes", "3"]] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let path = dir.path().to_str().expect("UTF-8");
        let results_path = dir.path().join("results.json");
        interrupt(start_long_bench(
            &[
                &["--dir", path, "--profile", "laptop", "--save", results_path.to_str().expect("UTF-8")],
                nodes,
            ]
            .concat(),
        ));
        wait_for("the nodes to exit", || (count_processes_using(dir.path()) == 0).then_some(()));
        assert!(is_empty_dir(dir.path()), "{nodes:?}");
    }
}

#[test]
fn interrupted_bench_deletes_its_log_and_touches_no_other() {
    let mut cluster = Cluster::start(&ClusterSpec { nodes: 1, ..ClusterSpec::default() });
    let list_logs = |cluster: &Cluster| cluster.command(&["log", "list"]).stdout;
    let bench = start_long_bench(&["--cluster", &cluster.cluster_addresses()]);
    assert!(list_logs(&cluster).contains("bench-"));
    interrupt(bench);
    assert!(!list_logs(&cluster).contains("bench-"), "{}", list_logs(&cluster));
    assert_eq!(cluster.run_ok(&["log", "describe", "default"])[0]["partitions"][0]["end"], 0);
    cluster.stop();
}

#[test]
fn bench_rejects_small_disk_and_unwritable_output_at_once() {
    let disk = Disk::tmpfs(32 << 20).expect(NEEDS_ROOT);
    for line in ["append", "append --baseline raw", "append --rate 1000..", "failover", "read --scan 1GiB"] {
        bench(&disk.mount_point, line)
            .assert_failure(1, &["has 32 MiB free, but the run needs", "another --dir"]);
    }
    bench(&disk.mount_point, "append --save /no/such/directory/results.json")
        .assert_failure(1, &["cannot write /no/such/directory"]);
    bench(&disk.mount_point, "append --set node.data_dir=/tmp")
        .assert_failure(2, &["--set cannot change node.data_dir"]);
}

/// An output file may replace only an earlier file of the same kind.
#[test]
fn bench_output_overwrites_only_earlier_results() {
    let dir = tempfile::tempdir().expect("a directory");
    let out = tempfile::tempdir().expect("a directory");
    let [results_file, latency_log, html_page, unrelated_file] =
        ["r.json", "l.hlog", "p.html", "node.toml"].map(|name| out.path().join(name).display().to_string());
    std::fs::write(&unrelated_file, "[node]\n").expect("a file");
    let bench_append = |flags: String| {
        bench(dir.path(), &format!("append --closed 1 --seconds 0.1 --rounds 1 --warmup 0 {flags}"))
    };
    for _ in 0..2 {
        assert_eq!(bench_append(format!("--save {results_file} --latency-log {latency_log}")).code, 0);
        assert_eq!(tidelog(&["bench", "report", &results_file, "--out", &html_page]).code, 0);
    }
    for rejected in [
        bench_append(format!("--save {unrelated_file}")),
        bench_append(format!("--latency-log {unrelated_file}")),
        bench_append(format!("--save {latency_log}")),
        tidelog(&["bench", "report", &results_file, "--out", &results_file]),
        tidelog(&["bench", "report", &results_file, "--save", &unrelated_file]),
    ] {
        rejected.assert_failure(2, &["was not written by this command"]);
    }
    assert_eq!(std::fs::read_to_string(&unrelated_file).expect("the file"), "[node]\n");
}

#[test]
fn demo_rejects_too_small_disk() {
    let disk = Disk::tmpfs(30 << 20).expect(NEEDS_ROOT);
    let dir = disk.mount_point.join("demo").display().to_string();
    tidelog(&["demo", "--dir", &dir]).assert_failure(1, &["the nodes need"]);
    assert!(is_empty_dir(&disk.mount_point));
}
