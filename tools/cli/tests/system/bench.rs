//! `tidelog bench` with real processes: the workloads that kill nodes, and what a run leaves behind.

use crate::clock::wait_for;
use crate::cluster::{Cluster, Shape};
use crate::command::{PROGRAM, ProgramOutput, tidelog};
use crate::commands::{is_empty, processes_below};
use crate::disk::Disk;
use crate::node::{self, Process, ProcessExt};
use crate::rig::NEEDS_ROOT;
use nix::sys::signal::Signal;
use serde_json::Value;
use std::path::Path;
use std::process::Command;

/// Runs a workload with small files below `dir`. Neither a file nor a process may stay.
fn bench(dir: &Path, line: &str) -> ProgramOutput {
    let place =
        ["--dir", dir.to_str().expect("UTF-8"), "--profile", "laptop", "--no-device", "--output", "json"];
    let said = tidelog(&[&["bench"], &Vec::from_iter(line.split(' '))[..], &place].concat());
    assert!(is_empty(dir) && processes_below(dir) == 0, "{said:?}");
    said
}

fn reports(line: &str) -> Vec<Value> {
    let said = bench(tempfile::tempdir().expect("a temporary directory").path(), line).succeeded();
    said.json()
}

/// Starts a run of a minute, and waits for its first round.
fn begun(args: &[&str]) -> Process {
    let mut command = Command::new(PROGRAM);
    command
        .args(["bench", "append", "--rate", "100", "--seconds", "60", "--rounds", "300", "--warmup", "0"])
        .args(args);
    let bench = node::spawn(command);
    bench.wait_logged(&["1/300 "]);
    bench
}

fn interrupt(bench: Process) {
    bench.signal(Signal::SIGINT);
    bench.wait_logged(&["error: interrupted before the end"]);
    assert_eq!(bench.wait_end().0, Some(1));
}

#[test]
fn each_round_of_a_fail_over_has_a_kill_and_a_gap_and_every_record_is_acknowledged() {
    for (flag, fate) in [("--quiet", "killed"), ("--freeze", "frozen")] {
        let report = &reports(&format!("failover {flag} --rate 200 --rounds 2 --seconds 1 --warmup 0.1"))[0];
        assert_eq!((&report["shape"]["nodes"], &report["errors"]), (&3.into(), &0.into()), "{report}");
        for round in 0..2 {
            let (gap, mark) =
                (&report["rounds"][round]["figures"]["gap_ms"], &report["marks"][round]["label"]);
            assert!(gap.as_f64().is_some_and(|ms| ms > 0.0), "{report}");
            assert!(mark.as_str().is_some_and(|label| label.ends_with(fate)), "{report}");
        }
    }
}

#[test]
fn each_round_of_a_recovery_has_the_time_to_open() {
    let report = &reports("recovery --size 4MiB --rate 100 --rounds 2 --seconds 0.2 --warmup 0")[0];
    for round in 0..2 {
        let ms = |name| report["rounds"][round]["figures"][name].as_f64().expect("a figure");
        assert!(0.0 < ms("open_ms") && ms("open_ms") <= ms("first_ack_ms"), "{report}");
    }
}

/// Regression: the client had room only for connections to one shard of each node, and the load stood still.
#[test]
fn every_writer_reaches_every_shard_of_every_node() {
    let line =
        "append --nodes 3 --set node.shards=2 --partitions 200 --closed 64 --rounds 1 --seconds 1 --warmup 3";
    let report = &reports(line)[0];
    assert!(report["errors"] == 0 && report["records"].as_u64() > Some(0), "{report}");
}

#[test]
fn a_sweep_is_saved_as_one_report_for_each_rate() {
    let out = tempfile::tempdir().expect("a temporary directory");
    let file = out.path().join("sweep.json");
    let printed = reports(&format!(
        "sweep --from 100 --to 200 --rounds 1 --seconds 0.3 --warmup 0 --save {}",
        file.display()
    ));
    let saved = tidelog_runner::Results::load(&file).expect("a result file").reports;
    assert_eq!(saved.len(), printed.len());
    assert_eq!(
        (saved[0].shape.offered_per_s, saved[saved.len() - 1].shape.offered_per_s),
        (Some(100.0), Some(200.0))
    );
}

#[test]
fn an_interrupted_run_leaves_neither_nodes_nor_files() {
    for nodes in [&[][..], &["--nodes", "3"]] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let (path, save) = (dir.path().to_str().expect("UTF-8"), dir.path().join("results.json"));
        interrupt(begun(
            &[&["--dir", path, "--profile", "laptop", "--save", save.to_str().expect("UTF-8")], nodes]
                .concat(),
        ));
        wait_for("the end of the nodes", || (processes_below(dir.path()) == 0).then_some(()));
        assert!(is_empty(dir.path()), "{nodes:?}");
    }
}

#[test]
fn an_interrupted_run_deletes_its_log_and_has_written_into_no_other() {
    let mut cluster = Cluster::start(&Shape { nodes: 1, ..Shape::default() });
    let logs = |cluster: &Cluster| cluster.command(&["log", "list"]).stdout;
    let bench = begun(&["--cluster", &cluster.contact()]);
    assert!(logs(&cluster).contains("bench-"));
    interrupt(bench);
    assert!(!logs(&cluster).contains("bench-"), "{}", logs(&cluster));
    assert_eq!(cluster.done(&["log", "describe", "default"])[0]["partitions"][0]["end"], 0);
    cluster.stop();
}

#[test]
fn a_directory_without_space_and_a_file_that_cannot_be_written_are_refused_at_once() {
    let disk = Disk::tmpfs(32 << 20).expect(NEEDS_ROOT);
    for line in ["append", "append --baseline raw", "sweep", "failover", "read --scan 1GiB"] {
        bench(&disk.at, line).refused(1, &["has 32 MiB free, and the run needs", "another --dir"]);
    }
    bench(&disk.at, "append --save /no/such/directory/results.json")
        .refused(1, &["cannot write /no/such/directory"]);
    bench(&disk.at, "append --set node.data_dir=/tmp").refused(2, &["--set cannot change node.data_dir"]);
}

#[test]
fn a_result_replaces_an_earlier_one_and_no_other_file() {
    let (dir, out) = (tempfile::tempdir().expect("a directory"), tempfile::tempdir().expect("a directory"));
    let [json, log, page, other] =
        ["r.json", "l.hlog", "p.html", "node.toml"].map(|name| out.path().join(name).display().to_string());
    std::fs::write(&other, "[node]\n").expect("a file");
    let append = |flags: String| {
        bench(dir.path(), &format!("append --closed 1 --seconds 0.1 --rounds 1 --warmup 0 {flags}"))
    };
    for _ in 0..2 {
        assert_eq!(append(format!("--save {json} --latency-log {log}")).code, 0);
        assert_eq!(tidelog(&["bench", "report", &json, "--out", &page]).code, 0);
    }
    let below = dir.path().to_str().expect("UTF-8");
    for refused in [
        append(format!("--save {other}")),
        append(format!("--latency-log {other}")),
        append(format!("--save {log}")),
        tidelog(&["bench", "report", &json, "--out", &json]),
        tidelog(&["bench", "suite", "--dir", below, "--save", &json, "--out", &other]),
        tidelog(&["tune", "--dir", below, "--out", &other]),
    ] {
        refused.refused(2, &["did not write it"]);
    }
    assert_eq!(std::fs::read_to_string(&other).expect("the file"), "[node]\n");
}

#[test]
fn the_demo_refuses_a_disk_that_is_too_small() {
    let disk = Disk::tmpfs(30 << 20).expect(NEEDS_ROOT);
    let dir = disk.at.join("demo").display().to_string();
    tidelog(&["demo", "--dir", &dir]).refused(1, &["the nodes need"]);
    assert!(is_empty(&disk.at));
}
