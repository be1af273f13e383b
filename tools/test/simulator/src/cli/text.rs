//! The simulator's output for people.

use crate::campaign::history::{History, format_ranges};
use crate::report::{NoticedBy, Outcome, SeedReport, Summary};
use std::io::{self, Write};

pub(super) fn print_report(report: &SeedReport) -> io::Result<()> {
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
        NoticedBy::Campaign => "the campaign",
    };
    print(format!(
        "  invariant {} broken at event {}, {} ms, noticed by {detector}: {}",
        failure.invariant, failure.event, failure.at_ms, failure.message
    ))?;
    failure.state.iter().chain(&failure.trace).try_for_each(|line| print(format!("  {line}")))?;
    print(format!("  replay: {}", failure.replay))
}

/// Prints the summary of a campaign. The most important facts come last, where a terminal leaves them visible.
pub(super) fn print_summary(summary: &Summary) -> io::Result<()> {
    print_coverage(summary)?;
    print_history(&summary.history)?;
    let hours = summary.simulated_ms as f64 / 3_600_000.0;
    print(format!(
        "{} seeds, {:.2} CPU s for each: {} ok, {} too thin to count, {} that wait undecided {:?}, {} failed {:?}; {hours:.2} simulated hours, {} events, {} commits, {} elections, {} crashes, {} recoveries",
        summary.seeds,
        summary.cpu_seconds_mean(),
        summary.ok,
        summary.thin.len(),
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
    summary.problems().into_iter().try_for_each(|problem| print(format!("FAILED: {problem}")))
}

fn print_coverage(summary: &Summary) -> io::Result<()> {
    let tables = [("faults fired (times):", &summary.faults), ("switches on (seeds):", &summary.switches)];
    for (title, counts) in tables {
        print(title.to_owned())?;
        counts.iter().try_for_each(|(name, count)| print(format!("  {count:>14}  {name}")))?;
    }
    print("coverage marks reached (seeds, times):".to_owned())?;
    for (name, reached) in summary.marks.iter().filter(|(_, reached)| reached.times > 0) {
        print(format!("  {:>5} {:>8}  {name}", reached.seeds, reached.times))?;
    }
    print(format!("coverage marks never reached: {}", summary.marks_never_reached.len()))?;
    summary.marks_never_reached.iter().try_for_each(|name| print(format!("  {name}")))
}

fn print_history(history: &History) -> io::Result<()> {
    for failed in &history.failures {
        let later = failed.passes_with.as_ref().map(|build| format!(", and passes with {build}"));
        print(format!("seed {} failed with {}{}", failed.seed, failed.build, later.unwrap_or_default()))?;
        print(format!("  invariant {}: {}\n  replay: {}", failed.invariant, failed.message, failed.replay))?;
    }
    for runs in &history.builds {
        print(format!(
            "{}: {} seeds [{}], {:.2} CPU s for each, {} failures, the last {} passed",
            runs.build,
            runs.seeds.len(),
            format_ranges(&runs.seeds).join(", "),
            runs.cpu_ms as f64 / 1e3 / runs.seeds.len().max(1) as f64,
            runs.failures,
            runs.passed_in_a_row
        ))?;
    }
    Ok(())
}

pub(super) fn print(line: String) -> io::Result<()> {
    writeln!(io::stdout(), "{line}")
}
