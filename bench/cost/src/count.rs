//! Runs a cell in a process of its own under valgrind or strace, and reads the counts from their output.

use crate::Result;
use crate::cell::{AppendFeature, CostCase};
use crate::meter::{COUNTED, UNCOUNTED};
use crate::ring::MARK;
use crate::simulated::STEADY_ROUNDS;
use serde_json::Value;
use std::fs;
use std::path::Path;
use std::process::Command;

/// Valgrind counts each byte of `rep movsb` and `rep stosb` as an instruction. These settings keep glibc on
/// its vector loops.
const GLIBC_TUNABLES: &str =
    "glibc.cpu.x86_rep_movsb_threshold=0x40000000:glibc.cpu.x86_rep_stosb_threshold=0x40000000";

const UNMARKED: &str = "valgrind has counted nothing, or the simulated world too. It needs the symbols of \
                        `counted` and `uncounted`: build without stripping them";

/// A count for one record.
pub(crate) struct Count {
    pub(crate) name: &'static str,
    pub(crate) value: f64,
    /// The count is steady enough to be compared with a committed figure.
    pub(crate) repeats: bool,
}

/// The tool that watches a cell.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Tool {
    Callgrind,
    Dhat,
    Strace,
    /// The program's own allocator, which is fast enough for a long run.
    Allocator,
}

impl Tool {
    pub(crate) const ALL: [Tool; 4] = [Tool::Dhat, Tool::Callgrind, Tool::Strace, Tool::Allocator];

    /// Whether the tool runs for a cell. A run takes seconds, so it must show something that no other run does.
    pub(crate) fn watches(self, cell: CostCase) -> bool {
        let is_usual = cell.payload_bytes == CostCase::LARGE && cell.connections == 1;
        match self {
            Tool::Callgrind => true,
            Tool::Dhat => cell.partitions == 1 && cell.writers > 0 && cell.feature == AppendFeature::Plain,
            Tool::Strace => is_usual && (cell.nodes == 1 || cell.partitions == 1),
            Tool::Allocator => is_usual && cell.writers > 1,
        }
    }

    /// Counts a cell. The tool's own output stays in `dir`.
    pub(crate) fn count(self, cell: CostCase, dir: &Path) -> Result<Vec<Count>> {
        let of_all =
            |name, all: u64| Count { name, value: all as f64 / cell.records() as f64, repeats: true };
        match self {
            Tool::Callgrind => {
                let file = format!("{cell}.callgrind");
                let mut valgrind = Command::new("valgrind");
                valgrind.args(["-q", "--tool=callgrind", "--collect-atstart=no"]);
                valgrind.args([COUNTED, UNCOUNTED].map(|name| format!("--toggle-collect={name}")));
                let printed = run(
                    valgrind.arg(format!("--callgrind-out-file={file}")),
                    &["simulated", &cell.to_string()],
                    dir,
                )?;
                let (allocations, disk_bytes) =
                    printed.trim().split_once(' ').ok_or("the cell printed no counts")?;
                Ok(vec![
                    of_all("instructions", instructions(&fs::read_to_string(dir.join(file))?)?),
                    of_all("allocations", allocations.parse()?),
                    of_all("disk-bytes", disk_bytes.parse()?),
                ])
            }
            Tool::Allocator => {
                let printed = run(&mut Command::new("env"), &["steady", &cell.to_string()], dir)?;
                let (allocations, _) = printed.split_once(' ').ok_or("the cell printed no counts")?;
                let value = allocations.parse::<f64>()? / (STEADY_ROUNDS * cell.writers) as f64;
                Ok(vec![Count { name: "allocs-steady", value, repeats: true }])
            }
            Tool::Dhat => {
                let file = format!("{cell}.dhat");
                let mut valgrind = Command::new("valgrind");
                valgrind.args(["-q", "--tool=dhat", "--mode=copy", "--num-callers=100"]);
                run(valgrind.arg(format!("--dhat-out-file={file}")), &["simulated", &cell.to_string()], dir)?;
                Ok(vec![of_all("copied-bytes", copied_bytes(&fs::read_to_string(dir.join(file))?)?)])
            }
            Tool::Strace => {
                let file = format!("{cell}.strace");
                let mut strace = Command::new("strace");
                let ran = run(
                    strace.args(["-f", "-qq", "-e", "signal=none", "-o", &file]),
                    &["ring", &cell.to_string()],
                    dir,
                );
                let removed = fs::remove_dir_all(dir.join(cell.to_string()));
                ran?;
                removed?;
                let rounds = rounds(&fs::read_to_string(dir.join(file))?, cell.nodes == 1)?;
                if rounds.len() as u64 != cell.rounds() {
                    return Err(
                        format!("the trace has {} rounds, not {}", rounds.len(), cell.rounds()).into()
                    );
                }
                // Timers add calls to some rounds, and to more of them on a busy machine. The median leaves
                // these out. Several nodes run on threads, whose timing decides which events share a call.
                let median = |name, of: fn(&Round) -> u64| {
                    let mut counts: Vec<u64> = rounds.iter().map(of).collect();
                    counts.sort_unstable();
                    let value = counts[counts.len() / 2] as f64 / cell.writers as f64;
                    Count { name, value, repeats: cell.nodes == 1 }
                };
                let mean = |name, of: fn(&Round) -> u64| Count {
                    repeats: false,
                    ..of_all(name, rounds.iter().map(of).sum())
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

/// Runs this program under a command for callgrind, and returns the counted instructions.
pub(crate) fn callgrind_total(valgrind: &mut Command, arguments: &[&str], dir: &Path) -> Result<u64> {
    let file = format!("{}.callgrind", arguments.join("-"));
    run(valgrind.arg(format!("--callgrind-out-file={file}")), arguments, dir)?;
    total(&fs::read_to_string(dir.join(file))?)
        .and_then(|total| (total > 0).then_some(total).ok_or(UNMARKED.into()))
}

/// The total of a cell's profile of callgrind.
fn instructions(profile: &str) -> Result<u64> {
    // The profile names only functions with counted instructions.
    if !profile.contains(COUNTED) || profile.contains("tidelog_sim::state::") {
        return Err(UNMARKED.into());
    }
    total(profile)
}

fn total(profile: &str) -> Result<u64> {
    let total =
        profile.lines().find_map(|line| line.strip_prefix("totals:")).ok_or("the profile has no total")?;
    Ok(total.trim().parse()?)
}

/// The counted bytes of a profile of DHAT. It lists each stack that has called `memcpy` or a relative.
fn copied_bytes(profile: &str) -> Result<u64> {
    let profile: Value = serde_json::from_str(profile)?;
    let frames = profile["ftbl"].as_array().ok_or("the profile has no frames")?;
    let is =
        |frame: &Value, name: &str| frame.as_str().is_some_and(|frame| frame.split(' ').nth(1) == Some(name));
    if ![COUNTED, UNCOUNTED].iter().all(|name| frames.iter().any(|frame| is(frame, name))) {
        return Err(UNMARKED.into());
    }
    let mut bytes = 0;
    for site in profile["pps"].as_array().ok_or("the profile has no stacks")? {
        let stack = site["fs"].as_array().ok_or("a stack of the profile has no frames")?;
        let has = |name| {
            stack.iter().filter_map(|at| frames.get(at.as_u64()? as usize)).any(|frame| is(frame, name))
        };
        if has(COUNTED) && !has(UNCOUNTED) {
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

/// The rounds of a trace of strace. The first thread marks them. Its other calls count if it runs the node.
fn rounds(trace: &str, first_thread_counts: bool) -> Result<Vec<Round>> {
    let mark = format!("write(1, \"{MARK}\\n\"");
    let first_thread = trace.split(' ').next();
    let mut rounds: Vec<Round> = Vec::new();
    for (thread, call) in trace.lines().filter_map(|line| line.split_once(' ')) {
        let call = call.trim_start();
        if call.starts_with(&mark) {
            rounds.push(Round::default());
        } else if let Some(round) = rounds.last_mut()
            && !call.starts_with("<...") // the end of a call that was counted at its beginning
            && !call.starts_with("brk(") // depends on the gaps that the set-up has left in the heap
            && (first_thread_counts || Some(thread) != first_thread)
        {
            round.system_calls += 1;
            if let Some(arguments) = call.strip_prefix("io_uring_enter(") {
                round.ring_entries += arguments.split(", ").nth(1).unwrap_or_default().parse::<u64>()?;
            }
        }
    }
    rounds.pop(); // the end of the process
    Ok(rounds)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn copies_of_the_set_up_and_of_the_back_end_are_left_out() {
        let profile = |second: &str| {
            let frames = ["[root]", "0x1: memcpy (in a)", &format!("0x2: {COUNTED} (in b)"), second];
            let sites = [(1, vec![1]), (20, vec![1, 2]), (300, vec![1, 3, 2]), (4000, vec![2])];
            let sites = sites.map(|(bytes, stack)| serde_json::json!({ "tb": bytes, "fs": stack }));
            serde_json::json!({ "ftbl": frames, "pps": sites }).to_string()
        };
        assert_eq!(copied_bytes(&profile(&format!("0x3: {UNCOUNTED} (in b)"))).unwrap(), 4020);
        assert!(copied_bytes(&profile("0x3: ??? (in b)")).is_err());
    }

    #[test]
    fn calls_between_two_marks_are_counted_once() {
        let trace = r#"7     io_uring_enter(3, 9, 0, 0, NULL, 8) = 9
7     write(1, "round\n", 6) = 6
8     io_uring_enter(4, 2, 1, IORING_ENTER_GETEVENTS, 0x7f, 24 <unfinished ...>
7     brk(0x55e63b19c000) = 0x55e63b19c000
7     poll([{fd=5, events=POLLIN}], 1, 10) = 1
8     <... io_uring_enter resumed>) = 2
7     write(1, "round\n", 6) = 6
7     exit_group(0) = ?
"#;
        assert_eq!(rounds(trace, true).unwrap(), [Round { system_calls: 2, ring_entries: 2 }]);
        assert_eq!(rounds(trace, false).unwrap(), [Round { system_calls: 1, ring_entries: 2 }]);
    }
}
