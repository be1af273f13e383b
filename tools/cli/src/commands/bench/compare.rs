//! `tidelog bench compare`: compares two result files, or two subjects that are measured in alternating rounds. Each
//! subject consists of an executable and its configuration.

use crate::failure::{Exit, Failure};
use crate::output::OutputArgs;
use crate::progress::Bar;
use crate::signals;
use nix::sys::signal::{Signal, kill};
use nix::sys::wait::waitpid;
use nix::unistd::Pid;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::{Arc, Mutex, PoisonError};
use tidelog_runner::compare::{Comparison, PAIRS_MAX, PAIRS_MIN, run_interleaved};
use tidelog_runner::{Report, Results};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog bench compare default wal.sync=fdatasync -- append --dir . --closed 256
  tidelog bench compare default wal.in_flight=2 --pairs 80 -- append --dir .
  tidelog bench compare program:old/tidelog default -- append --dir . --closed 16
  tidelog bench compare monday.json friday.json

With a workload after `--`, A and B are two setups that are measured in alternating rounds of 0.3 s (change that \
with the workload's --seconds and --warmup). This is the more precise method, because changes in the machine's speed \
affect both sides alike. A setup is `default`, or a comma-separated list of profile names, profile files, KEY=VALUE \
settings, config:FILE (a node's configuration file) and program:PATH (another tidelog binary).

Without a workload, A and B are result files written with --save. The machine's speed may have changed between the \
two runs, so only large differences are detected.

The exit code is 0 whichever side is faster. Scripts should read the field `outcome` from --output json.";

/// The workloads that can measure a single round.
const WORKLOADS: [&str; 4] = ["append", "read", "tail", "failover"];

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The baseline: a result file, or a setup if a workload follows
    a: String,
    /// The result file or setup to compare with A
    b: String,
    /// With a workload: number of rounds for each side. Four times as many rounds detect a difference half as large
    #[arg(long, value_name = "N", default_value_t = 40, requires = "workload", value_parser = clap::value_parser!(u32).range(i64::from(PAIRS_MIN)..=i64::from(PAIRS_MAX)))]
    pairs: u32,
    /// With result files: by how much the machine's speed may differ between the two runs
    #[arg(long, value_name = "PERCENT", default_value_t = 15, conflicts_with = "workload", value_parser = clap::value_parser!(u32).range(0..=1000))]
    drift: u32,
    #[command(flatten)]
    output: OutputArgs,
    /// A workload of `tidelog bench` with its flags
    #[arg(last = true, value_name = "WORKLOAD")]
    workload: Vec<String>,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let comparison =
        if args.workload.is_empty() { compare_files(&args)? } else { compare_interleaved(&args)? };
    args.output.print(&comparison, format_args!("A: {}\nB: {}\n{comparison}", args.a, args.b))?;
    Ok(Exit::Success)
}

fn compare_files(args: &Args) -> Result<Comparison, Failure> {
    let load = |path: &str| {
        Results::load(Path::new(path)).map_err(|error| {
            Failure::from(error).advise(
                "give two result files written with --save, or two setups followed by `-- \
                WORKLOAD`",
            )
        })
    };
    Ok(Comparison::from_runs(&load(&args.a)?.reports, &load(&args.b)?.reports, f64::from(args.drift))?)
}

fn compare_interleaved(args: &Args) -> Result<Comparison, Failure> {
    if !WORKLOADS.contains(&args.workload[0].as_str()) {
        return Err(Failure::usage(format!(
            "{:?} is not a workload that can be compared in alternating rounds",
            args.workload[0]
        ))
        .advise(format!("after `--`, name one of {}, followed by its flags", WORKLOADS.join(", "))));
    }
    // `Side::measure_round` controls the rounds and the output itself.
    let is_reserved =
        |flag: &&String| matches!(flag.split('=').next(), Some("--save" | "--rounds" | "--output" | "-o"));
    if let Some(flag) = args.workload.iter().find(is_reserved) {
        return Err(Failure::usage(format!("{flag} cannot be used in the workload of a comparison"))
            .advise("remove it; use --pairs and --output before `--` instead"));
    }
    let sides = [Side::parse(&args.a)?, Side::parse(&args.b)?];
    let rounds = run_interleaved(args.pairs, &Bar::new(), |side| sides[side].measure_round(&args.workload))?;
    Ok(Comparison::from_pairs(&rounds)?)
}

/// One side of a comparison: an executable, and the flags that configure its node.
#[derive(PartialEq, Debug)]
struct Side {
    /// The subject as written on the command line.
    name: String,
    /// The executable to run. `None` means the current executable.
    program: Option<PathBuf>,
    flags: Vec<String>,
}

impl Side {
    fn parse(text: &str) -> Result<Side, Failure> {
        let mut side = Side { name: text.to_owned(), program: None, flags: Vec::new() };
        let mut profiles = Vec::new();
        for part in text.split(',').filter(|part| *part != "default") {
            match part.split_once(':') {
                Some(("program", path)) => side.program = Some(path.into()),
                Some(("config", path)) => side.flags.push(format!("--config={path}")),
                _ if part.contains('=') => side.flags.push(format!("--set={part}")),
                _ if part.ends_with(".json") => {
                    return Err(Failure::usage(format!(
                        "{part} is a result file, so it cannot run a workload"
                    ))
                    .advise("to compare result files, remove `--` and the workload"));
                }
                _ => profiles.push(part),
            }
        }
        side.flags.extend((!profiles.is_empty()).then(|| format!("--profile={}", profiles.join(","))));
        Ok(side)
    }

    /// Measures one round in a new process, so that both sides start from the same state.
    fn measure_round(&self, workload: &[String]) -> Result<Report, Failure> {
        let program = self.program.clone().map_or_else(std::env::current_exe, Ok).map_err(Failure::failed)?;
        // The cleanup action is registered before the child starts, and blocks until the PID is set, so an interrupt
        // cannot miss the child.
        let pid = Arc::new(Mutex::new(None));
        let shared_pid = Arc::clone(&pid);
        let _cleanup = signals::register_cleanup(move || {
            if let Some(pid) = *shared_pid.lock().unwrap_or_else(PoisonError::into_inner) {
                // The child removes its own files. An error means that it has already exited.
                _ = kill(pid, Signal::SIGTERM).and_then(|()| waitpid(pid, None));
            }
        })?;
        let mut pid_guard = pid.lock().unwrap_or_else(PoisonError::into_inner);
        let child = Command::new(&program)
            .args(["bench", &workload[0], "--seconds=0.3", "--warmup=0.1"])
            .args(&workload[1..])
            .args(&self.flags)
            .args(["--rounds=1", "--no-device", "--quiet", "--output=json"])
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .map_err(|error| {
                Failure::usage(format!("cannot run {}: {error}", program.display()))
                    .advise("program: must be followed by the path of a tidelog executable")
            })?;
        *pid_guard = Some(Pid::from_raw(child.id().cast_signed()));
        drop(pid_guard);
        let output = child.wait_with_output().map_err(Failure::failed)?;
        // A round that missed its target rate exits with code 1 but still prints a report, and its latencies are used.
        serde_json::from_slice(&output.stdout)
            .ok()
            .filter(|report: &Report| report.rounds.len() == 1)
            .ok_or_else(|| {
                let stderr = String::from_utf8_lossy(&output.stderr);
                let stderr = stderr.trim().trim_start_matches("error: ");
                let message = match stderr {
                    "" => format!("a round of {} produced no report ({})", self.name, output.status),
                    _ => format!("a round of {} failed: {stderr}", self.name),
                };
                let is_usage_error = output.status.code() == Some(Exit::Usage.number().into());
                if is_usage_error { Failure::usage(message) } else { Failure::failed(message) }
            })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn side_parses_program_profiles_keys_and_config_file() {
        let default_side = Side::parse("default").unwrap();
        assert!(default_side.program.is_none() && default_side.flags.is_empty());
        let side = Side::parse("nvme,program:old/tidelog,wal.in_flight=2,config:n.toml,t.toml").unwrap();
        assert_eq!(side.program, Some("old/tidelog".into()));
        assert_eq!(side.flags, ["--set=wal.in_flight=2", "--config=n.toml", "--profile=nvme,t.toml"]);
        assert_eq!(Side::parse("monday.json").unwrap_err().exit, Exit::Usage);
    }
}
