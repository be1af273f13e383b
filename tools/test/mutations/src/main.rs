//! Mutation testing: builds the seeded bugs of `bugs.toml` into a copy of the source, and checks that a test or the
//! simulator catches each bug.
//!
//! Each bug becomes a runtime switch that an environment variable turns on, so one build serves all bugs. The
//! repository's own source is never changed. `CONTRIBUTING.md` explains how to add a bug.

#![allow(clippy::disallowed_methods)] // The tool times other programs, and is never part of a simulated run.

mod process;
mod scratch;
mod source;
mod table;
mod trial;

use source::Source;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use table::Bug;
use trial::{SeedSearch, TrialOutcome, Trials};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "\
usage: cargo xtask bugs [OPTIONS] [NAME...]

Runs the seeded bugs whose names contain one of the NAMEs, or all of them.
The exit code is 1 if a bug is not caught, and 2 if the tool cannot do its work.

  --seconds N   simulated seconds of each seed (default 15)
  --seeds N     most seeds that are tried on one bug (default 200)
  --first N     the first seed (default 1)
  --seeds-only  tries seeds also on the bugs that name a test
  --jobs N      bugs that run at the same time (default: one for each core)
  --budget N    stops N seconds after the build, and reports the other bugs as not run";

struct Options {
    /// Substrings of the names of the bugs to run. If there are none, all bugs run.
    names: Vec<String>,
    seed_search: SeedSearch,
    /// Whether to search simulator seeds even for the bugs that name a test.
    seeds_only: bool,
    jobs: u64,
    budget: Option<Duration>,
}

impl Options {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Options> {
        let mut options = Options {
            names: Vec::new(),
            seed_search: SeedSearch { first: 1, seeds: 200, seconds: 15 },
            seeds_only: false,
            jobs: std::thread::available_parallelism()?.get() as u64,
            budget: None,
        };
        while let Some(arg) = args.next() {
            let mut number = || {
                let number = args.next().and_then(|number| number.parse().ok());
                number.filter(|number| *number > 0).ok_or(format!("{arg} needs a number above 0"))
            };
            match arg.as_str() {
                "--seconds" => options.seed_search.seconds = number()?,
                "--seeds" => options.seed_search.seeds = number()?,
                "--first" => options.seed_search.first = number()?,
                "--seeds-only" => options.seeds_only = true,
                "--jobs" => options.jobs = number()?,
                "--budget" => options.budget = Some(Duration::from_secs(number()?)),
                _ if arg.starts_with('-') => return Err(format!("{arg} is no option\n{USAGE}").into()),
                _ => options.names.push(arg),
            }
        }
        Ok(options)
    }

    fn select<'a>(&self, bugs: &'a [Bug]) -> Result<Vec<&'a Bug>> {
        if let Some(name) = self.names.iter().find(|name| !bugs.iter().any(|bug| bug.name.contains(*name))) {
            return Err(format!("no bug in bugs.toml has `{name}` in its name").into());
        }
        let is_named = |bug: &&Bug| self.names.iter().any(|name| bug.name.contains(name));
        Ok(bugs.iter().filter(|bug| self.names.is_empty() || is_named(bug)).collect())
    }
}

fn main() -> ExitCode {
    if std::env::args().any(|arg| arg == "--help") {
        println!("{USAGE}");
        return ExitCode::SUCCESS;
    }
    match Options::parse(std::env::args().skip(1)).and_then(|options| run(&options)) {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::FAILURE,
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

fn repository() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).expect("the crate is three directories deep")
}

/// Returns whether every bug that ran was caught.
fn run(options: &Options) -> Result<bool> {
    let bugs = table::read(repository())?;
    let source = Source::read(repository())?;
    let selected = options.select(&bugs)?;
    let work_dir = repository().join("target/mutations");
    let started_at = Instant::now();
    println!("building {} seeded bugs in {}", bugs.len(), work_dir.display());
    let executables = scratch::build(&work_dir, &source, &bugs)?;
    println!("built in {} s", started_at.elapsed().as_secs());

    let started_at = Instant::now();
    let trials =
        Trials::new(&work_dir, &source, executables, options.budget.map(|budget| started_at + budget))?;
    let queue = Mutex::new(selected.iter());
    let outcomes = Mutex::new(Vec::new());
    let next_bug = || queue.lock().expect("no job panics").next();
    let job = || -> Result<()> {
        while let Some(bug) = next_bug() {
            let test = bug.test().filter(|_| !options.seeds_only);
            let outcome = test.map_or_else(
                || trials.search_seeds(bug, options.seed_search),
                |test| trials.run_test(bug, test),
            )?;
            println!("{:<44} {outcome}", bug.name);
            outcomes.lock().expect("no job panics").push((test.is_none(), outcome));
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..options.jobs).map(|_| scope.spawn(job)).collect();
        jobs.into_iter().try_for_each(|job| job.join().expect("no job panics"))
    })?;
    Ok(summarize(&outcomes.into_inner()?, started_at.elapsed()))
}

/// Prints the totals. Each outcome is paired with whether it came from a seed search. Returns true if no bug was
/// missed.
fn summarize(outcomes: &[(bool, TrialOutcome)], elapsed: Duration) -> bool {
    let missed = outcomes.iter().filter(|(_, outcome)| matches!(outcome, TrialOutcome::Missed(_))).count();
    let not_run = outcomes.iter().filter(|(_, outcome)| matches!(outcome, TrialOutcome::NotRun)).count();
    let total = outcomes.len();
    let seconds = elapsed.as_secs();
    let caught = total - missed - not_run;
    println!(
        "\n{caught} of {total} seeded bugs caught in {seconds} s; {missed} not caught, {not_run} not run"
    );
    for (label, by_seeds_filter) in [("by seeds", Some(true)), ("by tests", Some(false)), ("in all", None)] {
        let mut times: Vec<f64> = outcomes
            .iter()
            .filter(|(by_seeds, _)| {
                by_seeds_filter.is_none_or(|by_seeds_filter| by_seeds_filter == *by_seeds)
            })
            .filter_map(|(_, outcome)| outcome.time_to_catch().map(|time| time.as_secs_f64()))
            .collect();
        times.sort_by(f64::total_cmp);
        if let Some(worst) = times.last() {
            let count = times.len();
            let sum = times.iter().sum::<f64>();
            let median = (times[(count - 1) / 2] + times[count / 2]) / 2.0;
            println!(
                "{count} {label}: processor time median {median:.2} s, worst {worst:.2} s, sum {sum:.0} s"
            );
        }
    }
    missed == 0
}
