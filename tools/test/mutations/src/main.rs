//! Mutation testing: builds the seeded bugs of `bugs.toml` into a copy of the source, and checks that a test or the
//! simulator catches each bug.
//!
//! Each bug becomes a runtime switch that an environment variable turns on, so one build serves all bugs. The
//! repository's own source is never changed. `CONTRIBUTING.md` explains how to add a bug.

#![allow(clippy::disallowed_methods)] // The tool times other programs, and is never part of a simulated run.

mod process;
mod results;
mod scratch;
mod source;
mod table;
mod trial;

use results::{BugResult, Results};
use source::Source;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;
use std::time::{Duration, Instant};
use table::Bug;
use trial::{SeedSearch, Trials};

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const USAGE: &str = "\
usage: cargo xtask bugs [OPTIONS] [NAME...]

Runs the seeded bugs whose names contain one of the NAMEs, or all of them.
A NAME may also be the directory of a crate, such as engine/wal.
The exit code is 1 if a bug is not caught, and 2 if the tool cannot do its work.

  --seconds N   simulated seconds of each seed (default: each seed draws its own)
  --seeds N     most seeds that are tried on one bug (default: as many as its time allows)
  --first N     the first seed (default 1)
  --seeds-only  runs no named test. Gives each bug one minute of CPU time in the protocol
                fuzzer and the simulator's seeds, and prints the share caught in each crate
  --results F   records the results in the file F, and skips the bugs that it already has
  --jobs N      bugs that run at the same time (default: one for each core)
  --budget N    stops N seconds after the build, and reports the other bugs as not run";

struct Options {
    /// Substrings of the names of the bugs to run. If there are none, all bugs run.
    names: Vec<String>,
    seed_search: SeedSearch,
    /// Whether to run only the random searches, even for the bugs that name a test.
    seeds_only: bool,
    results_file: Option<PathBuf>,
    jobs: u64,
    budget: Option<Duration>,
}

impl Options {
    fn parse(mut args: impl Iterator<Item = String>) -> Result<Options> {
        let mut options = Options {
            names: Vec::new(),
            seed_search: SeedSearch { first: 1, seeds: u64::MAX, seconds: None },
            seeds_only: false,
            results_file: None,
            jobs: std::thread::available_parallelism()?.get() as u64,
            budget: None,
        };
        while let Some(arg) = args.next() {
            let mut number = || {
                let number = args.next().and_then(|number| number.parse().ok());
                number.filter(|number| *number > 0).ok_or(format!("{arg} needs a number above 0"))
            };
            match arg.as_str() {
                "--seconds" => options.seed_search.seconds = Some(number()?),
                "--seeds" => options.seed_search.seeds = number()?,
                "--first" => options.seed_search.first = number()?,
                "--seeds-only" => options.seeds_only = true,
                "--results" => {
                    options.results_file = Some(args.next().ok_or("--results needs a file")?.into())
                }
                "--jobs" => options.jobs = number()?,
                "--budget" => options.budget = Some(Duration::from_secs(number()?)),
                _ if arg.starts_with('-') => return Err(format!("{arg} is no option\n{USAGE}").into()),
                _ => options.names.push(arg),
            }
        }
        Ok(options)
    }

    /// Returns the bugs to run, each with the directory of its crate.
    fn select<'a>(&self, bugs: &'a [Bug], source: &Source) -> Result<Vec<(&'a Bug, String)>> {
        let located = bugs.iter().map(|bug| Ok((bug, bug.crate_dir(source)?)));
        let mut located = located.collect::<Result<Vec<_>>>()?;
        let is_named =
            |(bug, crate_dir): &(&Bug, String), name: &String| bug.name.contains(name) || crate_dir == name;
        if let Some(name) = self.names.iter().find(|name| !located.iter().any(|bug| is_named(bug, name))) {
            return Err(format!("no bug in bugs.toml has `{name}` in its name, or as its crate").into());
        }
        located.retain(|bug| self.names.is_empty() || self.names.iter().any(|name| is_named(bug, name)));
        Ok(located)
    }

    fn is_search(&self, bug: &Bug) -> bool {
        self.seeds_only || bug.test().is_none()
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
    let mut selected = options.select(&bugs, &source)?;
    let mut results = match &options.results_file {
        Some(path) => Results::open(path).map_err(|error| format!("{}: {error}", path.display()))?,
        None => Results::default(),
    };
    results.retain(&selected.iter().map(|(bug, _)| (bug.name.as_str(), options.is_search(bug))).collect());
    selected.retain(|(bug, _)| !results.contains(&bug.name));
    let work_dir = repository().join("target/mutations");
    let started_at = Instant::now();
    println!("building {} seeded bugs in {}", bugs.len(), work_dir.display());
    let executables = scratch::build(&work_dir, &source, &bugs, options.seeds_only)?;
    println!("built in {} s", started_at.elapsed().as_secs());

    let started_at = Instant::now();
    let trials =
        Trials::new(&work_dir, &source, executables, options.budget.map(|budget| started_at + budget))?;
    let queue = Mutex::new(selected.into_iter());
    let results = Mutex::new(results);
    let next_bug = || queue.lock().expect("no job panics").next();
    let job = || -> Result<()> {
        while let Some((bug, crate_dir)) = next_bug() {
            let outcome = match bug.test() {
                _ if options.seeds_only => trials.search_briefly(bug, &crate_dir, options.seed_search),
                Some(test) => trials.run_test(bug, test),
                None => trials.search_seeds(bug, options.seed_search),
            }?;
            println!("{:<44} {outcome}", bug.name);
            let result =
                BugResult { name: bug.name.clone(), crate_dir, is_search: options.is_search(bug), outcome };
            results.lock().expect("no job panics").add(result)?;
        }
        Ok(())
    };
    std::thread::scope(|scope| {
        let jobs: Vec<_> = (0..options.jobs).map(|_| scope.spawn(job)).collect();
        jobs.into_iter().try_for_each(|job| job.join().expect("no job panics"))
    })?;
    let results = results.into_inner()?;
    print!("\nran for {} s\n{}", started_at.elapsed().as_secs(), results.summary());
    if options.seeds_only {
        print!("{}", results.shares());
    }
    Ok(results.missed() == 0)
}
