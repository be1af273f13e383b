//! Counts the cost of appending one record (instructions, allocations, copied bytes, system calls), and compares it
//! with the reference figures that are checked in as `figures.txt`.
//!
//! The program measures no time, so it does not need an idle machine. It runs itself as a subprocess once for each
//! benchmark case (a cluster and a workload) and tool: [`simulated`] runs under valgrind, and [`ring`] (real io_uring)
//! under strace. "Cost, counted" in `docs/internals/performance.md` defines the cases and the counts.
//!
//! Users pass no argument, `--write` to update the figures, `--fleet` to count the cost of many shards and many
//! nodes, or `--storage` to count the background I/O of retaining data. The other arguments are for the
//! subprocesses.

mod case;
mod client;
mod count;
mod counted_nodes;
mod figures;
mod fleet;
mod load;
mod meter;
mod ring;
mod simulated;
mod state_machine;
mod storage;
mod subprocess;
mod tails;

use case::CostCase;
use count::{Count, Tool};
use figures::{Counts, Figures, rounded};
use simulated::RunLength;
use std::fs;
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::sync::Mutex;

#[global_allocator]
static ALLOCATOR: tidelog_io::testing::CountingAllocator = tidelog_io::testing::CountingAllocator;

type Result<T> = std::result::Result<T, Box<dyn std::error::Error + Send + Sync>>;

const COMMAND: &str = "cargo xtask cost";
const FIGURES_PATH: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/figures.txt");

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let passed = match (&arguments[..], arguments.last().and_then(|name| CostCase::from_name(name))) {
        // These counts are bytes, so they do not depend on the build.
        (["--storage"], _) => reset_profile_dir().and_then(|dir| storage::check(&dir)),
        _ if tidelog_io::IS_DEV_BUILD => {
            Err(format!("the figures are for an optimised build: run `{COMMAND}`").into())
        }
        ([] | ["--write"], _) => {
            let update_figures = arguments == ["--write"];
            check(update_figures)
        }
        ([mode @ ("simulated" | "steady"), _], Some(case)) => {
            simulated::run(case, if *mode == "steady" { RunLength::Steady } else { RunLength::Short });
            Ok(true)
        }
        (["--fleet"], _) => reset_profile_dir().and_then(|dir| fleet::check(&dir)),
        (["shards", shards], _) => {
            shards.parse().map_err(Into::into).and_then(fleet::run_shards).map(|()| true)
        }
        (["idle", nodes], _) => nodes.parse().map(fleet::run_idle).map(|()| true).map_err(Into::into),
        (["ring", name], Some(case)) => {
            ring::run(case, Path::new(name));
            Ok(true)
        }
        _ => Err(format!("unknown arguments. Usage: {COMMAND} [-- --write | --fleet | --storage]").into()),
    };
    match passed {
        Ok(true) => ExitCode::SUCCESS,
        Ok(false) => ExitCode::from(1),
        Err(error) => {
            eprintln!("error: {error}");
            ExitCode::from(2)
        }
    }
}

/// Creates an empty directory for the profiles that the tools write, and returns its path.
fn reset_profile_dir() -> Result<PathBuf> {
    let dir = std::env::current_exe()?.with_file_name("profiles");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir(&dir)?;
    Ok(dir)
}

/// Measures all cases and compares the counts with the reference figures. With `update_figures`, the figures are first
/// lowered to the counts. Returns whether the comparison passed.
fn check(update_figures: bool) -> Result<bool> {
    let mut figures = match fs::read_to_string(FIGURES_PATH) {
        Err(error) if error.kind() == ErrorKind::NotFound => Figures::default(),
        text => Figures::parse(&text?).map_err(|error| format!("{FIGURES_PATH}: {error}"))?,
    };
    let dir = reset_profile_dir()?;
    let mut measurements = count_all(&dir)?;
    measurements.extend(payload_copies(&measurements));
    print_table(&measurements);
    let counts: Counts = measurements
        .iter()
        .filter(|(_, count)| count.is_stable)
        .map(|(case, count)| ((count.name.to_owned(), case.to_string()), rounded(count.value)))
        .collect();
    if update_figures {
        figures = figures.updated(&counts);
        fs::write(FIGURES_PATH, figures.to_string())?;
        println!("{FIGURES_PATH} is written.");
    }

    let comparison = figures.compare(&counts);
    comparison.gains.iter().for_each(|line| println!("gain: {line}"));
    if !comparison.gains.is_empty() {
        println!("Keep the gains: run `{COMMAND} -- --write` and commit the file.");
    }
    comparison.failures.iter().for_each(|line| println!("error: {line}"));
    if comparison.failures.is_empty() {
        println!("All {} figures hold.", counts.len());
    } else {
        println!("Find the cause in the profiles in {}.", dir.display());
    }
    Ok(comparison.failures.is_empty())
}

/// Runs every tool on the cases to which it applies, on all cores. Jobs are taken from the end of the list, where the
/// largest cases are.
fn count_all(dir: &Path) -> Result<Vec<(CostCase, Count)>> {
    let jobs_of_case =
        |case| Tool::ALL.into_iter().filter(move |tool| tool.applies_to(case)).map(move |tool| (case, tool));
    let jobs = Mutex::new(Vec::from_iter(CostCase::all().into_iter().flat_map(jobs_of_case)));
    let next_job = || jobs.lock().expect("no worker panics while it holds the lock").pop();
    let worker_loop = || -> Result<Vec<(CostCase, Count)>> {
        let mut measurements = Vec::new();
        while let Some((case, tool)) = next_job() {
            let counts = tool.count(case, dir).map_err(|error| format!("{case} under {tool:?}: {error}"))?;
            measurements.extend(counts.into_iter().map(|count| (case, count)));
        }
        Ok(measurements)
    };
    let cores = std::thread::available_parallelism()?.get();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(worker_loop)).collect();
        let mut measurements = Vec::new();
        for worker in workers {
            measurements.extend(worker.join().expect("a worker does not panic")?);
        }
        Ok(measurements)
    })
}

/// Estimates how often each payload byte is copied, from the increase in copied bytes between a small payload and a
/// larger payload. A difference of two counts varies more than the counts do, so it is reported but not compared.
fn payload_copies(measurements: &[(CostCase, Count)]) -> Vec<(CostCase, Count)> {
    let copied_bytes_of = |case| {
        measurements
            .iter()
            .find(|(counted_case, count)| *counted_case == case && count.name == "copied-bytes")
    };
    let copies_of = |large: CostCase| {
        // A case without a small-payload counterpart is charged with all of its copies, including those of headers and
        // of in-memory values.
        let (small_copied_bytes, small_payload_bytes) =
            copied_bytes_of(CostCase { payload_bytes: CostCase::SMALL, ..large })
                .map_or((0.0, 0), |(_, count)| (count.value, CostCase::SMALL));
        let (_, large_count) = copied_bytes_of(large)?;
        let value =
            (large_count.value - small_copied_bytes) / (large.payload_bytes - small_payload_bytes) as f64;
        Some((large, Count { name: "payload-copies", value, is_stable: false }))
    };
    CostCase::all()
        .into_iter()
        .filter(|case| case.payload_bytes > CostCase::SMALL)
        .filter_map(copies_of)
        .collect()
}

/// Prints a row for each case and a column for each count.
fn print_table(measurements: &[(CostCase, Count)]) {
    let mut names: Vec<&str> = measurements.iter().map(|(_, count)| count.name).collect();
    names.sort_unstable();
    names.dedup();
    println!("{:<30}  {}", "for one record", names.join("  "));
    for case in CostCase::all() {
        print!("{:<30}", case.to_string());
        for name in &names {
            let text = match measurements
                .iter()
                .find(|(counted_case, count)| *counted_case == case && count.name == *name)
            {
                Some((_, count)) if count.is_stable => rounded(count.value).to_string(),
                Some((_, count)) => format!("({})", rounded(count.value)),
                None => String::new(),
            };
            print!("  {text:>width$}", width = name.len());
        }
        println!();
    }
    println!("Counts in brackets vary too much to be compared.");
}
