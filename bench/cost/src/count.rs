//! Runs a benchmark case (a cluster and a workload) in its own process under valgrind or
//! strace, and parses the counts from the tool's output.
//!
//! A case runs in rounds, in each of which every writer appends one record. Valgrind's results include only the work
//! that has the marker function `COUNTED` on its stack, and not the marker function `UNCOUNTED`. That excludes the
//! setup and the simulated I/O.

use crate::Result;
use crate::case::{AppendFeature, CostCase, Scenario};
use crate::meter::{COUNTED, UNCOUNTED};
use crate::ring::ROUND_MARKER;
use crate::simulated::STEADY_ROUNDS;
use crate::subprocess::{parse_total, run};
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

const MISSING_MARKER_SYMBOLS: &str = "valgrind counted nothing, or also counted the simulator. It needs the symbols of \
                        `counted` and `uncounted`: build without stripping them";

/// One measured quantity, per record.
pub(crate) struct Count {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    /// Whether the count is reproducible enough to be compared with a reference figure.
    pub(crate) is_stable: bool,
}

/// The tool that measures a case.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tool {
    Callgrind,
    Dhat,
    Strace,
    /// The program's own counting allocator, which is fast enough for a long run.
    Allocator,
}

impl Tool {
    pub(crate) const ALL: [Tool; 4] = [Tool::Dhat, Tool::Callgrind, Tool::Strace, Tool::Allocator];

    /// Whether the tool runs for a case. A run takes seconds, so the runs that would add no information are skipped.
    pub(crate) fn applies_to(self, case: CostCase) -> bool {
        let is_typical = case.payload_bytes == CostCase::LARGE && case.connections == 1;
        match self {
            Tool::Callgrind => true,
            _ if case.scenario != Scenario::Appends => false,
            Tool::Dhat => case.partitions == 1 && case.writers > 0 && case.feature == AppendFeature::Basic,
            Tool::Strace => is_typical && (case.nodes == 1 || case.partitions == 1),
            Tool::Allocator => is_typical && case.writers > 1,
        }
    }

    /// Measures a case. The tool's raw output remains in `dir`.
    pub(crate) fn count(self, case: CostCase, dir: &Path) -> Result<Vec<Count>> {
        let per_record =
            |name, total: u64| Count { name, value: total as f64 / case.records() as f64, is_stable: true };
        match self {
            Tool::Callgrind => {
                let file = format!("{case}.callgrind");
                let mut valgrind = Command::new("valgrind");
                valgrind.args(["-q", "--tool=callgrind", "--collect-atstart=no"]);
                valgrind.args([COUNTED, UNCOUNTED].map(|name| format!("--toggle-collect={name}")));
                let stdout = run(
                    valgrind.arg(format!("--callgrind-out-file={file}")),
                    &["simulated", &case.to_string()],
                    dir,
                )?;
                let (allocations, disk_bytes) =
                    stdout.trim().split_once(' ').ok_or("the subprocess printed no counts")?;
                let mut counts = vec![
                    per_record("instructions", instructions(&fs::read_to_string(dir.join(file))?)?),
                    per_record("allocations", allocations.parse()?),
                ];
                if case.scenario == Scenario::Appends {
                    counts.push(per_record("disk-bytes", disk_bytes.parse()?));
                }
                Ok(counts)
            }
            Tool::Allocator => {
                // This run needs no external tool, and `env` just executes the program.
                let stdout = run(&mut Command::new("env"), &["steady", &case.to_string()], dir)?;
                let (allocations, _) = stdout.split_once(' ').ok_or("the subprocess printed no counts")?;
                let value = allocations.parse::<f64>()? / (STEADY_ROUNDS * case.writers) as f64;
                Ok(vec![Count { name: "allocs-steady", value, is_stable: true }])
            }
            Tool::Dhat => {
                let file = format!("{case}.dhat");
                let mut valgrind = Command::new("valgrind");
                valgrind.args(["-q", "--tool=dhat", "--mode=copy", "--num-callers=100"]);
                run(valgrind.arg(format!("--dhat-out-file={file}")), &["simulated", &case.to_string()], dir)?;
                Ok(vec![per_record("copied-bytes", copied_bytes(&fs::read_to_string(dir.join(file))?)?)])
            }
            Tool::Strace => {
                let file = format!("{case}.strace");
                let mut strace = Command::new("strace");
                let run_result = run(
                    strace.args(["-f", "-qq", "-e", "signal=none", "-o", &file]),
                    &["ring", &case.to_string()],
                    dir,
                );
                let remove_result = fs::remove_dir_all(dir.join(case.to_string()));
                run_result?;
                remove_result?;
                let rounds = parse_rounds(&fs::read_to_string(dir.join(file))?, case.nodes == 1)?;
                if rounds.len() as u64 != case.rounds() {
                    return Err(
                        format!("the trace has {} rounds, not {}", rounds.len(), case.rounds()).into()
                    );
                }
                // Timers add system calls to some rounds, and to more rounds on a busy host, so the median round is
                // used. A cluster's nodes run on separate threads, whose timing decides which events share a system
                // call, so only the counts of a single node are stable.
                let median = |name, field: fn(&Round) -> u64| {
                    let mut counts: Vec<u64> = rounds.iter().map(field).collect();
                    counts.sort_unstable();
                    let value = counts[counts.len() / 2] as f64 / case.writers as f64;
                    Count { name, value, is_stable: case.nodes == 1 }
                };
                let mean = |name, field: fn(&Round) -> u64| Count {
                    is_stable: false,
                    ..per_record(name, rounds.iter().map(field).sum())
                };
                Ok(vec![
                    median("system-calls", |round| round.system_calls),
                    median("ring-entries", |round| round.ring_entries),
                    mean("system-calls-mean", |round| round.system_calls),
                    mean("ring-entries-mean", |round| round.ring_entries),
                ])
            }
        }
    }
}

/// Runs this program under the given callgrind command, and returns the number of counted instructions.
pub(crate) fn callgrind_total(valgrind: &mut Command, arguments: &[&str], dir: &Path) -> Result<u64> {
    let file = format!("{}.callgrind", arguments.join("-"));
    run(valgrind.arg(format!("--callgrind-out-file={file}")), arguments, dir)?;
    parse_total(&fs::read_to_string(dir.join(file))?)
        .and_then(|total| (total > 0).then_some(total).ok_or(MISSING_MARKER_SYMBOLS.into()))
}

/// Returns the instruction total of a case's callgrind profile, after checking that only Tidelog's code was counted.
fn instructions(profile: &str) -> Result<u64> {
    // The profile names only functions with counted instructions, so the marker must appear in it, and the simulator
    // must not.
    if !profile.contains(COUNTED) || profile.contains("tidelog_sim::state::") {
        return Err(MISSING_MARKER_SYMBOLS.into());
    }
    parse_total(profile)
}

/// Returns the counted bytes of a DHAT profile, which lists each stack that called `memcpy` or a similar function.
///
/// In DHAT's JSON, `ftbl` is the table of frames, and `pps` lists the call sites. Each site has its stack as indexes
/// into that table (`fs`), and its total bytes (`tb`).
fn copied_bytes(profile: &str) -> Result<u64> {
    let profile: Value = serde_json::from_str(profile)?;
    let frames = profile["ftbl"].as_array().ok_or("the profile has no frames")?;
    let is_function =
        |frame: &Value, name: &str| frame.as_str().is_some_and(|frame| frame.split(' ').nth(1) == Some(name));
    if ![COUNTED, UNCOUNTED].iter().all(|name| frames.iter().any(|frame| is_function(frame, name))) {
        return Err(MISSING_MARKER_SYMBOLS.into());
    }
    let mut bytes = 0;
    for site in profile["pps"].as_array().ok_or("the profile has no stacks")? {
        let stack = site["fs"].as_array().ok_or("a stack of the profile has no frames")?;
        let contains = |name| {
            stack
                .iter()
                .filter_map(|index| frames.get(index.as_u64()? as usize))
                .any(|frame| is_function(frame, name))
        };
        if contains(COUNTED) && !contains(UNCOUNTED) {
            bytes += site["tb"].as_u64().ok_or("a stack of the profile has no bytes")?;
        }
    }
    Ok(bytes)
}

/// The counts of one round in the output of strace.
#[derive(PartialEq, Debug, Default)]
struct Round {
    system_calls: u64,
    /// The submission queue entries that `io_uring_enter` was asked to submit (its second argument).
    ring_entries: u64,
}

/// Splits strace output into rounds. The main thread, which comes first in the trace, prints the round markers. Its
/// other calls count only if `main_thread_runs_node`, because otherwise it runs the client.
fn parse_rounds(trace: &str, main_thread_runs_node: bool) -> Result<Vec<Round>> {
    let marker = format!("write(1, \"{ROUND_MARKER}\\n\"");
    let main_thread = trace.split(' ').next();
    let mut rounds: Vec<Round> = Vec::new();
    for (thread, call) in trace.lines().filter_map(|line| line.split_once(' ')) {
        let call = call.trim_start();
        if call.starts_with(&marker) {
            rounds.push(Round::default());
        } else if let Some(round) = rounds.last_mut()
            && !call.starts_with("<...") // the resumption of a call that was already counted
            && !call.starts_with("brk(") // depends on the gaps that the setup left in the heap
            && (main_thread_runs_node || Some(thread) != main_thread)
        {
            round.system_calls += 1;
            if let Some(arguments) = call.strip_prefix("io_uring_enter(") {
                round.ring_entries += arguments.split(", ").nth(1).unwrap_or_default().parse::<u64>()?;
            }
        }
    }
    rounds.pop(); // After the last marker, the process only exits.
    Ok(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_in_setup_and_io_backend_are_excluded() {
        let profile = |last_frame: &str| {
            let frames = ["[root]", "0x1: memcpy (in a)", &format!("0x2: {COUNTED} (in b)"), last_frame];
            // Each site is its bytes and its stack. Frame 2 is `COUNTED`, and frame 3 is `last_frame`. The first site
            // is outside `COUNTED`, like the setup, and the third is inside `UNCOUNTED`, like the I/O backend.
            let sites = [(1, vec![1]), (20, vec![1, 2]), (300, vec![1, 3, 2]), (4000, vec![2])];
            let sites = sites.map(|(bytes, stack)| serde_json::json!({ "tb": bytes, "fs": stack }));
            serde_json::json!({ "ftbl": frames, "pps": sites }).to_string()
        };
        assert_eq!(copied_bytes(&profile(&format!("0x3: {UNCOUNTED} (in b)"))).unwrap(), 20 + 4000);
        // Without the symbol of `UNCOUNTED`, the profile is rejected.
        assert!(copied_bytes(&profile("0x3: ??? (in b)")).is_err());
    }

    #[test]
    fn calls_between_round_markers_are_counted_once() {
        // Thread 7 is the main thread. Between the markers, only its `poll` and the `io_uring_enter` of thread 8 count.
        let trace = r#"7     io_uring_enter(3, 9, 0, 0, NULL, 8) = 9
7     write(1, "round\n", 6) = 6
8     io_uring_enter(4, 2, 1, IORING_ENTER_GETEVENTS, 0x7f, 24 <unfinished ...>
7     brk(0x55e63b19c000) = 0x55e63b19c000
7     poll([{fd=5, events=POLLIN}], 1, 10) = 1
8     <... io_uring_enter resumed>) = 2
7     write(1, "round\n", 6) = 6
7     exit_group(0) = ?
"#;
        let rounds = |main_thread_runs_node| parse_rounds(trace, main_thread_runs_node);
        assert_eq!(rounds(true).unwrap(), [Round { system_calls: 2, ring_entries: 2 }]);
        assert_eq!(rounds(false).unwrap(), [Round { system_calls: 1, ring_entries: 2 }]);
    }
}
