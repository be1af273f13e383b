//! Runs a benchmark case in its own process under valgrind or strace, and parses the counts from the tool's output.

use crate::Result;
use crate::case::{AppendFeature, CostCase};
use crate::meter::{COUNTED, UNCOUNTED};
use crate::ring::ROUND_MARKER;
use crate::simulated::STEADY_ROUNDS;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Valgrind counts each byte of `rep movsb` and `rep stosb` as an instruction. These settings keep glibc on
/// its vector loops.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x40000000:glibc.cpu.x86_rep_stosb_threshold=0x40000000";

const MISSING_MARKER_SYMBOLS: &str = "valgrind has counted nothing, or the simulated world too. It needs the symbols of \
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

    /// Whether the tool runs for a case. A run takes seconds, so it must show something that no other run does.
    pub(crate) fn applies_to(self, case: CostCase) -> bool {
        let is_typical = case.payload_bytes == CostCase::LARGE && case.connections == 1;
        match self {
            Tool::Callgrind => true,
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
                    stdout.trim().split_once(' ').ok_or("the cell printed no counts")?;
                Ok(vec![
                    per_record("instructions", instructions(&fs::read_to_string(dir.join(file))?)?),
                    per_record("allocations", allocations.parse()?),
                    per_record("disk-bytes", disk_bytes.parse()?),
                ])
            }
            Tool::Allocator => {
                let stdout = run(&mut Command::new("env"), &["steady", &case.to_string()], dir)?;
                let (allocations, _) = stdout.split_once(' ').ok_or("the cell printed no counts")?;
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
                // Timers add calls to some rounds, and to more rounds on a busy machine. The median excludes those. A
                // cluster's nodes run on separate threads, whose timing decides which events share a call, so only the
                // counts of a single node are stable.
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

/// Runs this program under the tool, without the caller's environment. Returns its standard output.
fn run(tool: &mut Command, arguments: &[&str], dir: &Path) -> Result<String> {
    tool.arg(std::env::current_exe()?).args(arguments).current_dir(dir);
    tool.env_clear()
        .env("GLIBC_TUNABLES", GLIBC_TUNABLES)
        .envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
    let name = tool.get_program().display().to_string();
    let output =
        tool.output().map_err(|error| format!("cannot run {name}: {error}. Install the package {name}"))?;
    if !output.status.success() {
        return Err(format!(
            "{tool:?} failed ({}):\n{}",
            output.status,
            String::from_utf8_lossy(&output.stderr)
        )
        .into());
    }
    Ok(String::from_utf8(output.stdout)?)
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
    // The profile names only functions with counted instructions.
    if !profile.contains(COUNTED) || profile.contains("tidelog_sim::state::") {
        return Err(MISSING_MARKER_SYMBOLS.into());
    }
    parse_total(profile)
}

fn parse_total(profile: &str) -> Result<u64> {
    let total =
        profile.lines().find_map(|line| line.strip_prefix("totals:")).ok_or("the profile has no total")?;
    Ok(total.trim().parse()?)
}

/// Returns the counted bytes of a DHAT profile, which lists each stack that called `memcpy` or a similar function.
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
                .filter_map(|at| frames.get(at.as_u64()? as usize))
                .any(|frame| is_function(frame, name))
        };
        if contains(COUNTED) && !contains(UNCOUNTED) {
            bytes += site["tb"].as_u64().ok_or("a stack of the profile has no bytes")?;
        }
    }
    Ok(bytes)
}

#[derive(PartialEq, Debug, Default)]
struct Round {
    system_calls: u64,
    ring_entries: u64,
}

/// Splits strace output into rounds. The first thread prints the round markers. Its other calls count only if
/// `first_thread_counts`, that is, if it runs the node.
fn parse_rounds(trace: &str, first_thread_counts: bool) -> Result<Vec<Round>> {
    let marker = format!("write(1, \"{ROUND_MARKER}\\n\"");
    let first_thread = trace.split(' ').next();
    let mut rounds: Vec<Round> = Vec::new();
    for (thread, call) in trace.lines().filter_map(|line| line.split_once(' ')) {
        let call = call.trim_start();
        if call.starts_with(&marker) {
            rounds.push(Round::default());
        } else if let Some(round) = rounds.last_mut()
            && !call.starts_with("<...") // the resumption of a call that was already counted
            && !call.starts_with("brk(") // depends on the gaps that the setup left in the heap
            && (first_thread_counts || Some(thread) != first_thread)
        {
            round.system_calls += 1;
            if let Some(arguments) = call.strip_prefix("io_uring_enter(") {
                round.ring_entries += arguments.split(", ").nth(1).unwrap_or_default().parse::<u64>()?;
            }
        }
    }
    rounds.pop(); // The last round is only the exit of the process.
    Ok(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_in_setup_and_io_backend_are_excluded() {
        let profile = |last_frame: &str| {
            let frames = ["[root]", "0x1: memcpy (in a)", &format!("0x2: {COUNTED} (in b)"), last_frame];
            let sites = [(1, vec![1]), (20, vec![1, 2]), (300, vec![1, 3, 2]), (4000, vec![2])];
            let sites = sites.map(|(bytes, stack)| serde_json::json!({ "tb": bytes, "fs": stack }));
            serde_json::json!({ "ftbl": frames, "pps": sites }).to_string()
        };
        assert_eq!(copied_bytes(&profile(&format!("0x3: {UNCOUNTED} (in b)"))).unwrap(), 4020);
        assert!(copied_bytes(&profile("0x3: ??? (in b)")).is_err());
    }

    #[test]
    fn calls_between_round_markers_are_counted_once() {
        let trace = r#"7     io_uring_enter(3, 9, 0, 0, NULL, 8) = 9
7     write(1, "round\n", 6) = 6
8     io_uring_enter(4, 2, 1, IORING_ENTER_GETEVENTS, 0x7f, 24 <unfinished ...>
7     brk(0x55e63b19c000) = 0x55e63b19c000
7     poll([{fd=5, events=POLLIN}], 1, 10) = 1
8     <... io_uring_enter resumed>) = 2
7     write(1, "round\n", 6) = 6
7     exit_group(0) = ?
"#;
        assert_eq!(parse_rounds(trace, true).unwrap(), [Round { system_calls: 2, ring_entries: 2 }]);
        assert_eq!(parse_rounds(trace, false).unwrap(), [Round { system_calls: 1, ring_entries: 2 }]);
    }
}
