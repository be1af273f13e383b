//! `tidelog tune` and `tidelog bench compare` with real nodes. The statistics and the search have unit tests.

use crate::command::{PROGRAM, tidelog};
use crate::commands::{is_empty, processes_below};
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

const SMALL: &str = "--dir DIR --profile laptop";

#[test]
fn a_tuned_profile_takes_turns_with_another_program() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let dir = dir.path();
    let said =
        run(&format!("tune {SMALL} --goal throughput --seconds 2 --out DIR/t.toml --output json"), dir)
            .succeeded();
    let tuned = &said.json()[0];
    assert!(tuned["figures"][0]["a"].as_f64() > Some(0.0) && tuned["attempts"][0].is_object(), "{tuned}");

    let workload = format!("append {SMALL} --closed 4 --seconds 0.05 --warmup 0");
    let sides = format!("DIR/t.toml program:{PROGRAM},wal.marker_after=70ms");
    let said = run(&format!("bench compare {sides} --pairs 10 --output json -- {workload}"), dir).succeeded();
    let compared = &said.json()[0];
    assert_eq!(compared["loads"][0]["rounds"], serde_json::json!([10, 10]));
    assert!(compared["loads"][0]["figures"][0]["ratio"].as_f64() > Some(0.0), "{compared}");
    assert!(!compared["notes"].to_string().contains("the same settings"), "{compared}");
    std::fs::remove_file(dir.join("t.toml")).expect("the profile");
    assert!(is_empty(dir));
}

#[test]
fn result_files_are_compared_only_if_they_are_whole_and_of_one_load() {
    let dir = tempfile::tempdir().expect("a temporary directory");
    let dir = dir.path();
    for writers in [1, 2] {
        let flags = format!("--closed {writers} --rounds 2 --seconds 0.2 --warmup 0 --no-device");
        assert_eq!(run(&format!("bench append {SMALL} {flags} --save DIR/{writers}.json"), dir).code, 0);
    }
    let same = run("bench compare DIR/1.json DIR/1.json --output json", dir);
    assert_eq!(same.json()[0]["loads"][0]["figures"][0]["ratio"], 1.0, "{same:?}");
    run("bench compare DIR/1.json DIR/2.json", dir).refused(2, &["different loads", "2 in flight"]);
    std::fs::write(dir.join("2.json"), "{\"format\":").expect("a file");
    run("bench compare DIR/1.json DIR/2.json", dir).refused(1, &["2.json"]);
    run("bench compare default nowhere -- append --dir DIR --seconds 0.05 --profile laptop", dir)
        .refused(2, &["a round of nowhere failed"]);
}

#[test]
fn an_interruption_leaves_neither_a_profile_nor_a_round() {
    for line in [
        format!("tune {SMALL} --out DIR/t.toml"),
        format!("bench compare default default -- append {SMALL} --seconds 60"),
    ] {
        let dir = tempfile::tempdir().expect("a temporary directory");
        let mut command = Command::new(PROGRAM);
        command.args(words(&line, dir.path()));
        let process = node::spawn(command);
        let is_data = |entry: std::fs::DirEntry| entry.path().is_dir();
        crate::clock::wait_for("a round", || {
            std::fs::read_dir(dir.path()).ok()?.flatten().any(is_data).then_some(())
        });
        process.signal(Signal::SIGINT);
        process.wait_logged(&["error: interrupted before the end"]);
        assert_eq!(process.wait_end().0, Some(1));
        assert!(is_empty(dir.path()) && processes_below(dir.path()) == 0, "{line}");
    }
}
