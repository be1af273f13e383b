//! Tests the tests: builds the seeded bugs of `bugs.toml` into a copy of the source, and checks that each is caught.
//!
//! Each bug becomes a switch that an environment variable turns on, so one build serves all. The repository's
//! own source is never changed. `CONTRIBUTING.md` says how to add a bug.

#![allow(clippy::disallowed_methods)] // The tool times other programs, and no simulated run includes it.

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
use trial::{SeedSearch, TrialVerdict, Trials};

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
    names: Vec<String>,
    hunt: SeedSearch,
    seeds_only: bool,
    jobs: u64,
    budget: Option<Duration>,
}

impl Options {
    fn parse(mut words: impl Iterator<Item = String>) -> Result<Options> {
        let mut options = Options {
            names: Vec::new(),
            hunt: SeedSearch { first: 1, seeds: 200, seconds: 15 },
            seeds_only: false,
            jobs: std::thread::available_parallelism()?.get() as u64,
            budget: None,
        };
        while let Some(word) = words.next() {
            let mut number = || {
                let number = words.next().and_then(|number| number.parse().ok());
                number.filter(|number| *number > 0).ok_or(format!("{word} needs a number above 0"))
            };
            match word.as_str() {
                "--seconds" => options.hunt.seconds = number()?,
                "--seeds" => options.hunt.seeds = number()?,
                "--first" => options.hunt.first = number()?,
                "--seeds-only" => options.seeds_only = true,
                "--jobs" => options.jobs = number()?,
                "--budget" => options.budget = Some(Duration::from_secs(number()?)),
                _ if word.starts_with('-') => return Err(format!("{word} is no option\n{USAGE}").into()),
                _ => options.names.push(word),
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
    if std::env::args().any(|word| word == "--help") {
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
    Path::new(env!("CARGO_MANIFEST_DIR")).ancestors().nth(3).expect("the crate is three folders deep")
}

/// Returns whether every bug that ran was caught.
fn run(options: &Options) -> Result<bool> {
    let (bugs, source) = (table::read(repository())?, Source::read(repository())?);
    let selected = options.select(&bugs)?;
    let (folder, began) = (repository().join("target/mutations"), Instant::now());
    println!("building {} seeded bugs in {}", bugs.len(), folder.display());
    let programs = scratch::build(&folder, &source, &bugs)?;
    println!("built in {} s", began.elapsed().as_secs());

    let began = Instant::now();
    let trials = Trials::new(&folder, &source, programs, options.budget.map(|budget| began + budget))?;
    let (waiting, verdicts) = (Mutex::new(selected.iter()), Mutex::new(Vec::new()));
    let next = || waiting.lock().expect("no job panics").next();
    let job = || -> Result<()> {
        while let Some(bug) = next() {
            let test = bug.test().filter(|_| !options.seeds_only);
            let verdict =
                test.map_or_else(|| trials.hunt(bug, options.hunt), |test| trials.test(bug, test))?;
            println!("{:<44} {verdict}", bug.name);
            verdicts.lock().expect("no job panics").push((test.is_none(), verdict));
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..options.jobs).map(|_| scope.spawn(job)).collect();
        jobs.into_iter().try_for_each(|job| job.join().expect("no job panics"))
    })?;
    Ok(summarize(&verdicts.into_inner()?, began.elapsed()))
}

/// Prints the totals. Each verdict comes with whether seeds were run for it. Returns whether no bug was missed.
fn summarize(verdicts: &[(bool, TrialVerdict)], took: Duration) -> bool {
    let missed = verdicts.iter().filter(|(_, verdict)| matches!(verdict, TrialVerdict::Missed(_))).count();
    let not_run = verdicts.iter().filter(|(_, verdict)| matches!(verdict, TrialVerdict::NotRun)).count();
    let (all, seconds) = (verdicts.len(), took.as_secs());
    let caught = all - missed - not_run;
    println!("\n{caught} of {all} seeded bugs caught in {seconds} s; {missed} not caught, {not_run} not run");
    for (label, wanted) in [("by seeds", Some(true)), ("by tests", Some(false)), ("in all", None)] {
        let mut times: Vec<f64> = verdicts
            .iter()
            .filter(|(by_seeds, _)| wanted.is_none_or(|wanted| wanted == *by_seeds))
            .filter_map(|(_, verdict)| verdict.time_to_catch().map(|time| time.as_secs_f64()))
            .collect();
        times.sort_by(f64::total_cmp);
        if let Some(worst) = times.last() {
            let (count, sum) = (times.len(), times.iter().sum::<f64>());
            let median = (times[(count - 1) / 2] + times[count / 2]) / 2.0;
            println!(
                "{count} {label}: processor time median {median:.2} s, worst {worst:.2} s, sum {sum:.0} s"
            );
        }
    }
    missed == 0
}
