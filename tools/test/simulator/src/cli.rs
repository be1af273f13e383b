//! The simulator's command line and its output.

mod text;

use crate::campaign::build::Build;
use crate::campaign::isolation::{run_in_child, run_with_watchdog};
use crate::campaign::journal::{Journal, Part};
use crate::campaign::run_seeds;
use crate::campaign::shrink::{FailingRun, Shrinker};
use crate::report::{SeedReport, Summary};
use crate::{SimOptions, switches};
use clap::builder::PossibleValuesParser;
use clap::{CommandFactory, Parser};
use serde::Serialize;
use std::io;
use std::ops::Range;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::{Duration, Instant};

fn after_help() -> String {
    format!(
        "Examples:
  tidelog-simulator --seed 7
  tidelog-simulator --seed 7 --shrink
  tidelog-simulator --seeds 0..200 --output json
  tidelog-simulator --seeds 0..10000 --minutes 30 --journal campaign.jsonl
  tidelog-simulator --journal campaign.jsonl

The same seed gives the same run with the same build. The report of a failure names the invariant that was violated, and \
the command that repeats the run. The summary lists the rare branches of the product (coverage marks) that the seeds \
reached, and those that they never reached.

The exit code is 1 if a seed fails, or if none of 10 or more seeds counts. A seed is undecided if torn writes on several \
nodes leave open whether a record was committed, so that its partition waits. The exit code is also 1 if several seeds, \
and more than 2 %, are undecided. Unless it forces a switch, a campaign of {} or more seeds also fails if a kind of fault \
never occurred, and a campaign of {} or more seeds if a coverage mark was never reached or a switch was never on.",
        Summary::FAULTS_EXPECTED_FROM,
        Summary::MARKS_EXPECTED_FROM
    )
}

/// The number of trace lines that are printed when a single seed fails.
const TRACE_LINES: usize = 40;

/// Tests simulated Tidelog clusters under injected faults. Each run can be reproduced from its seed.
#[derive(Debug, Parser)]
#[command(version, after_help = after_help())]
struct Args {
    /// Run this seed
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Run a range of seeds: A..B (without B), A..=B (with B), or N (the seeds 0 to N - 1)
    #[arg(long, value_name = "A..B", conflicts_with = "seed", value_parser = parse_seeds)]
    seeds: Option<Range<u64>>,
    /// Start no further seed after this many minutes. Without --seeds, the seeds begin at 0
    #[arg(long, value_name = "M", conflicts_with = "seed", value_parser = clap::value_parser!(u64).range(1..))]
    minutes: Option<u64>,
    /// Simulated time under faults for each seed, in seconds. Default: each seed draws its own
    #[arg(long, value_name = "S", value_parser = clap::value_parser!(u64).range(1..=3600))]
    seconds: Option<u64>,
    /// Include this workload, fault or trial in every seed whose cluster allows it, together with any switch that it
    /// needs. May be repeated
    #[arg(long, value_name = "SWITCH", value_parser = PossibleValuesParser::new(switches::NAMES))]
    with: Vec<String>,
    /// Leave out this workload, fault or trial. May be repeated
    #[arg(long, value_name = "SWITCH", value_parser = PossibleValuesParser::new(switches::NAMES), hide_possible_values = true)]
    without: Vec<String>,
    /// Record the campaign in this file, and continue it if the file exists: its seeds are skipped, except that a new
    /// build repeats those that failed. Without --seeds and --minutes, only print its summary
    #[arg(long, value_name = "FILE", conflicts_with = "seed")]
    journal: Option<PathBuf>,
    /// If the seed fails, look for a shorter run with fewer switches that violates the same invariant. If a change
    /// makes the failure vanish, try up to N further seeds with that change. Default: 8
    #[arg(long, value_name = "N", requires = "seed", conflicts_with_all = ["seeds", "minutes", "journal", "log"], num_args = 0..=1, default_missing_value = "8")]
    shrink: Option<u64>,
    /// Fail a seed that needs more than this many seconds of CPU time, because it is probably in an endless loop
    #[arg(long, value_name = "S", default_value_t = 300, value_parser = clap::value_parser!(u64).range(1..))]
    cpu_limit: u64,
    /// Number of seeds that run in parallel. Default: the number of CPU cores
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: Option<u16>,
    /// Number of final trace lines to print with a failure. Default: 40 with --seed, otherwise 0
    #[arg(long, value_name = "N")]
    trace_lines: Option<usize>,
    /// Print the log messages of the simulated nodes and the injected faults to stderr, with the simulated time
    #[arg(long, requires = "seed", conflicts_with_all = ["seeds", "minutes", "journal"])]
    log: bool,
    /// Format of the output
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

impl Args {
    /// Returns the options of the run. A campaign replaces their seed.
    fn options(&self) -> SimOptions {
        let implied =
            switches::PREREQUISITES.iter().filter(|(name, _)| self.with.iter().any(|on| on == name));
        let implied = implied.map(|(_, prerequisite)| (*prerequisite).to_owned());
        let forced_on = self.with.iter().cloned().chain(implied).map(|name| (name, true));
        let forced_off = self.without.iter().map(|name| (name.clone(), false));
        SimOptions {
            seed: self.seed.unwrap_or(0),
            seconds: self.seconds,
            trace_lines: self.trace_lines.unwrap_or(if self.seed.is_some() { TRACE_LINES } else { 0 }),
            overrides: forced_on.chain(forced_off).collect(),
        }
    }

    fn threads(&self) -> usize {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        self.threads.map_or(cores, usize::from)
    }

    fn cpu_limit(&self) -> Duration {
        Duration::from_secs(self.cpu_limit)
    }
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Output {
    /// Human-readable lines.
    Text,
    /// One JSON object per line, for scripts.
    Json,
}

impl Output {
    fn print_report(self, report: &SeedReport) -> io::Result<()> {
        match self {
            Output::Text => text::print_report(report),
            Output::Json => text::print(serde_json::to_string(report)?),
        }
    }

    /// Prints the summary, and returns whether the campaign has passed.
    fn conclude(self, mut summary: Summary) -> io::Result<bool> {
        summary.finish();
        match self {
            Output::Text => text::print_summary(&summary)?,
            Output::Json => text::print(serde_json::to_string(&EndEvent {
                event: "end",
                cpu_seconds_mean: summary.cpu_seconds_mean(),
                problems: summary.problems(),
                summary: &summary,
            })?)?,
        }
        Ok(summary.passed())
    }
}

/// Parses a range of seeds: `A..B` (without B), `A..=B`, or `N` for the first N.
fn parse_seeds(text: &str) -> Result<Range<u64>, String> {
    let invalid = || format!("{text:?} is not a range of seeds: write A..B, A..=B, or a number of seeds");
    let number = |text: &str| text.trim().parse::<u64>().map_err(|_| invalid());
    let range = if let Some((first, last)) = text.split_once("..=") {
        number(first)?..number(last)?.checked_add(1).ok_or_else(invalid)?
    } else if let Some((first, end)) = text.split_once("..") {
        number(first)?..number(end)?
    } else {
        0..number(text)?
    };
    if range.is_empty() {
        Err(format!("{text:?} is an empty range: the first seed must be below the end"))
    } else {
        Ok(range)
    }
}

/// The last line of the JSON output.
#[derive(Serialize)]
struct EndEvent<'a> {
    event: &'static str,
    cpu_seconds_mean: f64,
    problems: Vec<String>,
    #[serde(flatten)]
    summary: &'a Summary,
}

pub(crate) fn main() -> ExitCode {
    if !tidelog::internal::Options::HAS_TEST_HOOKS {
        eprintln!("error: this build cannot inject all faults: build it with `--features testing`");
        return ExitCode::FAILURE;
    }
    let args = Args::parse();
    if let Some(name) = args.with.iter().find(|name| args.without.contains(name)) {
        let message = format!("the switch `{name}` is given to both --with and --without");
        Args::command().error(clap::error::ErrorKind::ArgumentConflict, message).exit();
    }
    match run(args) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Does what the arguments request, and returns whether the seeds have passed.
fn run(args: Args) -> io::Result<bool> {
    if args.seeds.is_some() || args.minutes.is_some() {
        run_campaign(&args)
    } else if let Some(path) = &args.journal {
        args.output.conclude(Journal::read(path).map_err(|error| journal_error(path, &error))?)
    } else if let Some(nearby_seeds) = args.shrink {
        shrink(&args, nearby_seeds)
    } else {
        run_one_seed(&args)
    }
}

/// Runs a seed in this process, where a debugger or a profiler sees it.
fn run_one_seed(args: &Args) -> io::Result<bool> {
    if args.log {
        tracing_subscriber::fmt()
            .without_time()
            .with_target(false)
            .with_ansi(false)
            .with_writer(io::stderr)
            .init();
    }
    let output = args.output;
    let report =
        run_with_watchdog(&args.options(), args.cpu_limit(), move |report| output.print_report(report));
    args.output.print_report(&report)?;
    if args.output == Output::Text {
        text::print(format!(
            "  {} ms of CPU time, switches on: {}",
            report.cpu_ms,
            report.switches.join(" ")
        ))?;
    }
    for name in args.with.iter().filter(|name| report.failure.is_none() && !report.switches.contains(name)) {
        eprintln!(
            "warning: `{name}` stayed off, because this seed's cluster or its other switches rule it out"
        );
    }
    Ok(report.failure.is_none())
}

fn run_campaign(args: &Args) -> io::Result<bool> {
    #[expect(clippy::disallowed_methods, reason = "real time only ends the campaign, and no seed sees it")]
    let start = Instant::now();
    let time_limit = args.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let options = args.options();
    let part = Part {
        build: Build::current()?,
        // The first three words are the program and its seed.
        options: options.replay_command().splitn(4, ' ').nth(3).unwrap_or_default().to_owned(),
        has_overrides: !options.overrides.is_empty(),
    };
    let (mut journal, mut summary) = match &args.journal {
        Some(path) => {
            let (journal, summary) =
                Journal::open(path, &part).map_err(|error| journal_error(path, &error))?;
            (Some(journal), summary)
        }
        None => (None, Summary::default()),
    };
    summary.begin_part(&part);
    let seeds = summary.history.clone().remaining(args.seeds.clone().unwrap_or(0..u64::MAX));
    let run = |options: &SimOptions| run_in_child(options, args.cpu_limit());
    run_seeds(&options, seeds, args.threads(), run, |report| {
        if let Some((journal, path)) = journal.as_mut().zip(args.journal.as_ref()) {
            journal.add(report).map_err(|error| journal_error(path, &error))?;
        }
        summary.add(report);
        args.output.print_report(report)?;
        Ok(time_limit.is_none_or(|time_limit| start.elapsed() < time_limit))
    })?;
    args.output.conclude(summary)
}

fn journal_error(path: &Path, error: &io::Error) -> io::Error {
    io::Error::other(format!("cannot use the journal {}: {error}", path.display()))
}

/// Runs a seed, and prints the report of the smallest run that fails like it. Each step is printed to stderr.
fn shrink(args: &Args, nearby_seeds: u64) -> io::Result<bool> {
    let run = |options: &SimOptions| run_in_child(options, args.cpu_limit());
    let options = args.options();
    let mut report = run(&options)?;
    if report.failure.is_some() {
        let print_step = |FailingRun { report, .. }: &FailingRun| {
            eprintln!(
                "seed {} fails with {} s and [{}]",
                report.seed,
                report.seconds,
                report.switches.join(" ")
            );
        };
        let original = FailingRun { options, report };
        print_step(&original);
        report = Shrinker { run: &run, threads: args.threads(), nearby_seeds }
            .shrink(original, print_step)?
            .report;
    } else {
        eprintln!("the seed passes, so there is nothing to shrink");
    }
    args.output.print_report(&report)?;
    Ok(report.failure.is_none())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn seed_is_deterministic_within_and_across_processes() {
        // The test runs itself again as a child process, and compares the trace hash that the child prints.
        const IS_CHILD: &str = "TIDELOG_TEST_CHILD";
        if std::env::var_os(IS_CHILD).is_some() {
            return assert!(run(Args::parse_from(["", "--seed=2"])).unwrap());
        }
        let options = SimOptions { seed: 2, ..SimOptions::default() };
        let report = crate::run::run_seed(&options);
        assert_eq!(report, crate::run::run_seed(&options));
        let child = std::process::Command::new(std::env::current_exe().unwrap())
            .arg("seed_is_deterministic_within_and_across_processes")
            .env(IS_CHILD, "1")
            .output()
            .unwrap();
        let child_stdout = String::from_utf8_lossy(&child.stdout);
        assert!(
            child.status.success() && child_stdout.contains(&format!("trace {}", report.trace_hash)),
            "{child_stdout}"
        );
    }

    #[test]
    fn unknown_switch_is_a_usage_error() {
        for flag in ["--with", "--without"] {
            assert!(Args::try_parse_from(["", flag, switches::NAMES[0]]).is_ok());
            assert!(Args::try_parse_from(["", flag, "no-such-switch"]).is_err());
        }
    }

    #[test]
    fn forced_switch_turns_on_its_prerequisite_unless_that_is_forced_off() {
        let kafka = |args: &[&str]| Args::parse_from(args).options().overrides.get("kafka").copied();
        assert_eq!(kafka(&["", "--with=kafka-groups"]), Some(true));
        assert_eq!(kafka(&["", "--with=kafka-groups", "--without=kafka"]), Some(false));
        assert_eq!(kafka(&["", "--with=backups"]), None);
    }

    #[test]
    fn seed_ranges_are_parsed_and_validated() {
        assert_eq!(parse_seeds("3..7"), Ok(3..7));
        assert_eq!(parse_seeds("3..=7"), Ok(3..8));
        assert_eq!(parse_seeds("200"), Ok(0..200));
        for invalid in ["", "7..3", "0", "a..b", "1..=18446744073709551615", "-1..2"] {
            assert!(parse_seeds(invalid).is_err(), "{invalid}");
        }
    }
}
