//! `tidelog bench compare` with real nodes. The statistics have unit tests.
//!
//! `bench compare` runs a workload alternately with two setups, A and B, or compares two saved results. `--closed N` is
//! a closed loop of N writers.

use crate::command::{TIDELOG_BIN, tidelog};
use crate::commands::{count_processes_using, is_empty_dir};
use crate::node::{self, ProcessExt};
use nix::sys::signal::Signal;
use std::path::Path;
use std::process::Command;

/// Splits a command line, in which `DIR` stands for `dir`.
fn words(line: &str, dir: &Path) -> Vec<String> {
    line.split(' ').map(|word| word.replace("DIR", dir.to_str().expect("UTF-8"))).collect()
}

fn run(line: &str, dir: &Path) -> crate::command::ProgramOutput {
    tidelog(&words(line, dir).iter().map(String::as_str).collect::<Vec<_>>())
}

const COMMON_ARGS: &str = "--dir DIR --profile laptop";

#[test]
fn compare_alternates_profile_file_with_another_binary() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let dir = dir.path();
    std::fs::write(dir.join("t.toml"), "[wal]\nin_flight = 2\n").expect("a profile");
    let workload = format!("append {COMMON_ARGS} --closed 4 --seconds 0.05 --warmup 0");
    // Side A is the profile file. Side B names a binary and changes one setting.
    let sides = format!("DIR/t.toml program:{TIDELOG_BIN},wal.batch_target=256KiB");
    let output =
        run(&format!("bench compare {sides} --pairs 10 --output json -- {workload}"), dir).assert_success();
    let comparison = &output.json()[0];
    assert_eq!(comparison["loads"][0]["rounds"], serde_json::json!([10, 10]));
    assert!(comparison["loads"][0]["metrics"][0]["ratio"].as_f64() > Some(0.0), "{comparison}");
    assert!(!comparison["notes"].to_string().contains("the same settings"), "{comparison}");
    std::fs::remove_file(dir.join("t.toml")).expect("the profile");
    assert!(is_empty_dir(dir));
}

#[test]
fn compare_requires_intact_result_files_of_same_load() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let dir = dir.path();
    for writers in [1, 2] {
        let flags = format!("--closed {writers} --rounds 2 --seconds 0.2 --warmup 0 --no-device");
        assert_eq!(
            run(&format!("bench append {COMMON_ARGS} {flags} --save DIR/{writers}.json"), dir).code,
            0
        );
    }
    let self_comparison = run("bench compare DIR/1.json DIR/1.json --output json", dir);
    assert_eq!(self_comparison.json()[0]["loads"][0]["metrics"][0]["ratio"], 1.0, "{self_comparison:?}");
    run("bench compare DIR/1.json DIR/2.json", dir).assert_failure(2, &["different loads", "2 in flight"]);
    std::fs::write(dir.join("2.json"), "{\"format\":").expect("a file");
    run("bench compare DIR/1.json DIR/2.json", dir).assert_failure(1, &["2.json"]);
    run("bench compare default nowhere -- append --dir DIR --seconds 0.05 --profile laptop", dir)
        .assert_failure(2, &["a round of nowhere failed"]);
}

#[test]
fn interrupted_compare_leaves_no_files_or_processes() {
    let line = format!("bench compare default default -- append {COMMON_ARGS} --seconds 60");
    let dir = tempfile::tempdir().expect("a temporary directory");
    let mut command = Command::new(TIDELOG_BIN);
    command.args(words(&line, dir.path()));
    let process = node::spawn(command);
    let is_data_dir = |entry: std::fs::DirEntry| entry.path().is_dir();
    crate::clock::wait_for("the first benchmark round to create its directory", || {
        std::fs::read_dir(dir.path()).ok()?.flatten().any(is_data_dir).then_some(())
    });
    process.signal(Signal::SIGINT);
    process.wait_logged(&["error: interrupted before the end"]);
    assert_eq!(process.wait_exit().0, Some(1));
    assert!(is_empty_dir(dir.path()) && count_processes_using(dir.path()) == 0);
}
