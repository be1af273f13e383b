//! The simulator's command line and its output.

use crate::SimOptions;
use crate::campaign::run_campaign;
use crate::report::{NoticedBy, Outcome, SeedReport, Summary};
use clap::Parser;
use serde::Serialize;
use std::io::Write;
use std::ops::Range;
use std::process::ExitCode;
use std::time::{Duration, Instant};

const EXAMPLES: &str = "Examples:
  tidelog-simulator --seed 7
  tidelog-simulator --seeds 0..200 --output json
  tidelog-simulator --minutes 30

The same seed gives the same run with the same version of the program. The report of a failure names the invariant that was \
violated, and the command that repeats the run. The summary lists the rare branches of the protocol (coverage marks) that the \
seeds reached, and those that they never reached.\n\n\
Exit code 1 if a seed fails, if none of 10 or more seeds counts, or if 200 seeds or more are run and a kind of fault never occurred. A seed is undecided if torn \
writes on several nodes leave open whether a record was committed, so that its partition waits. Exit code 1 also if several \
seeds, and more than 2 %, are undecided.";

/// The number of trace lines that are printed when a single seed fails.
const TRACE_LINES: usize = 40;

/// Tests simulated Tidelog clusters under injected faults. Each run can be reproduced from its seed.
#[derive(Debug, Parser)]
#[command(version, after_help = EXAMPLES)]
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
    /// Include this workload, fault or trial in every seed whose cluster allows it. May be repeated
    #[arg(long, value_name = "SWITCH")]
    with: Vec<String>,
    /// Leave out this workload, fault or trial. May be repeated
    #[arg(long, value_name = "SWITCH")]
    without: Vec<String>,
    /// Number of seeds that run in parallel. Default: the number of CPU cores
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u16).range(1..=256))]
    threads: Option<u16>,
    /// Number of final trace lines to print with a failure. Default: 40 with --seed, otherwise 0
    #[arg(long, value_name = "N")]
    trace_lines: Option<usize>,
    /// Print the log messages of the simulated nodes and the injected faults to stderr, with the simulated time
    #[arg(long, requires = "seed")]
    log: bool,
    /// Format of the output
    #[arg(short, long, value_enum, default_value_t = Output::Text)]
    output: Output,
}

#[derive(Clone, Copy, PartialEq, Eq, Debug, clap::ValueEnum)]
enum Output {
    /// Human-readable lines.
    Text,
    /// One JSON object per line, for scripts.
    Json,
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
    took_s: f64,
    #[serde(flatten)]
    summary: &'a Summary,
}

pub(crate) fn main() -> ExitCode {
    if !tidelog::internal::Options::HAS_TEST_HOOKS {
        eprintln!("error: this build cannot inject all faults: build it with `--features testing`");
        return ExitCode::FAILURE;
    }
    match run(Args::parse()) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: cannot write to stdout: {error}");
            ExitCode::FAILURE
        }
    }
}

/// Runs the campaign (all requested seeds), prints its reports, and returns whether it has passed.
fn run(args: Args) -> std::io::Result<bool> {
    #[expect(clippy::disallowed_methods, reason = "real time only ends the campaign, and no seed sees it")]
    let start = Instant::now();
    if args.log {
        tracing_subscriber::fmt()
            .without_time()
            .with_target(false)
            .with_ansi(false)
            .with_writer(std::io::stderr)
            .init();
    }
    let time_limit = args.minutes.map(|minutes| Duration::from_secs(minutes.saturating_mul(60)));
    let seeds = match (args.seed, args.seeds) {
        (Some(seed), _) => seed..=seed,
        (None, Some(range)) => range.start..=range.end - 1,
        (None, None) if time_limit.is_some() => 0..=u64::MAX - 1,
        (None, None) => 0..=0,
    };
    let trace_lines = args.trace_lines.unwrap_or(if args.seed.is_some() { TRACE_LINES } else { 0 });
    let forced_on = args.with.into_iter().map(|name| (name, true));
    let forced_off = args.without.into_iter().map(|name| (name, false));
    let options = SimOptions {
        overrides: forced_on.chain(forced_off).collect(),
        seconds: args.seconds,
        trace_lines,
        ..SimOptions::default()
    };
    let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
    let threads = args.threads.map_or(cores, usize::from);
    let mut write_error = None;
    let json = args.output == Output::Json;
    let summary = run_campaign(&options, seeds, threads, |report| {
        let printed = if json { print_json(report) } else { print_report(report) };
        write_error = printed.err();
        write_error.is_none() && time_limit.is_none_or(|time_limit| start.elapsed() < time_limit)
    });
    if let Some(error) = write_error {
        return Err(error);
    }
    let elapsed = start.elapsed();
    if json {
        print_json(&EndEvent { event: "end", took_s: elapsed.as_secs_f64(), summary: &summary })?;
    } else {
        print_summary(&summary, elapsed)?;
    }
    Ok(summary.passed())
}

fn print(line: String) -> std::io::Result<()> {
    writeln!(std::io::stdout(), "{line}")
}

fn print_json(object: &impl Serialize) -> std::io::Result<()> {
    print(serde_json::to_string(object)?)
}

fn print_report(report: &SeedReport) -> std::io::Result<()> {
    let outcome = match report.outcome {
        Outcome::Ok => "ok",
        Outcome::Thin => "ok, but too little happened to count",
        Outcome::Undecided => {
            "ok, but undecided: a partition needed a recovery, because no node could tell whether an entry was committed"
        }
        Outcome::Failed => "FAILED",
    };
    print(format!(
        "seed {}: {outcome}  {} nodes, {} partitions, {} commits, {} elections, {} crashes, {} recoveries, {} events, trace {}",
        report.seed,
        report.nodes,
        report.partitions,
        report.commits,
        report.elections,
        report.crashes,
        report.recoveries,
        report.events,
        report.trace_hash
    ))?;
    let Some(failure) = &report.failure else { return Ok(()) };
    let detector = match failure.noticed_by {
        NoticedBy::Checker => "a checker",
        NoticedBy::Panic => "an assertion of the product",
    };
    print(format!(
        "  invariant {} broken at event {}, {} ms, noticed by {detector}: {}",
        failure.invariant, failure.event, failure.at_ms, failure.message
    ))?;
    failure.state.iter().chain(&failure.trace).try_for_each(|line| print(format!("  {line}")))?;
    print(format!("  replay: {}", failure.replay))
}

fn print_summary(summary: &Summary, elapsed: Duration) -> std::io::Result<()> {
    let hours = summary.simulated_ms as f64 / 3_600_000.0;
    print(format!(
        "{} seeds in {:.0} s: {} ok, {} too thin to count {:?}, {} that wait undecided {:?}, {} failed {:?}; {hours:.2} simulated hours, {} events, {} commits, {} elections, {} crashes, {} recoveries",
        summary.seeds,
        elapsed.as_secs_f64(),
        summary.ok,
        summary.thin.len(),
        summary.thin,
        summary.undecided.len(),
        summary.undecided,
        summary.failed.len(),
        summary.failed,
        summary.events,
        summary.commits,
        summary.elections,
        summary.crashes,
        summary.recoveries
    ))?;
    let faults: Vec<String> = summary.faults.iter().map(|(name, count)| format!("{name} {count}")).collect();
    print(format!("faults fired: {}", faults.join(", ")))?;
    print("coverage marks reached (seeds, times):".to_owned())?;
    for (name, reached) in summary.marks.iter().filter(|(_, reached)| reached.times > 0) {
        print(format!("  {:>5} {:>8}  {name}", reached.seeds, reached.times))?;
    }
    print(format!("coverage marks never reached: {}", summary.marks_never_reached.len()))?;
    summary.marks_never_reached.iter().try_for_each(|name| print(format!("  {name}")))?;
    if summary.has_too_many_undecided() {
        print("FAILED: too many seeds are undecided".to_owned())?;
    }
    if summary.has_no_meaningful_seed() {
        print("FAILED: no seed counts. Give more --seconds".to_owned())?;
    }
    if !summary.faults_never_fired.is_empty() {
        print(format!("FAILED: these faults never fired: {}", summary.faults_never_fired.join(", ")))?;
    }
    Ok(())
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
    fn seed_ranges_are_parsed_and_validated() {
        assert_eq!(parse_seeds("3..7"), Ok(3..7));
        assert_eq!(parse_seeds("3..=7"), Ok(3..8));
        assert_eq!(parse_seeds("200"), Ok(0..200));
        for invalid in ["", "7..3", "0", "a..b", "1..=18446744073709551615", "-1..2"] {
            assert!(parse_seeds(invalid).is_err(), "{invalid}");
        }
    }
}
