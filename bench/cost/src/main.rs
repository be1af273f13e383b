//! Counts the cost of one record, and compares it with the committed figures in `figures.txt`.
//!
//! The program measures no time, so it needs no quiet machine. It starts itself once for each cell and tool:
//! [`simulated`] runs under valgrind, and [`ring`] under strace. "Cost, counted" in `docs/benchmarks.md`
//! defines the cells and the counts.

mod cell;
mod count;
mod figures;
mod fleet;
mod load;
mod machine;
mod meter;
mod ring;
mod simulated;

use cell::CostCase;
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
const FIGURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/figures.txt");

fn main() -> ExitCode {
    let arguments: Vec<String> = std::env::args().skip(1).collect();
    let arguments: Vec<&str> = arguments.iter().map(String::as_str).collect();
    let passed = match (&arguments[..], arguments.last().and_then(|name| CostCase::named(name))) {
        _ if tidelog_io::IS_DEV_BUILD => {
            Err(format!("the figures are for an optimised build: run `{COMMAND}`").into())
        }
        ([], _) => check(false),
        (["--write"], _) => check(true),
        ([mode @ ("simulated" | "steady"), _], Some(cell)) => {
            simulated::run(cell, if *mode == "steady" { RunLength::Steady } else { RunLength::Short });
            Ok(true)
        }
        (["--fleet"], _) => empty_profiles().and_then(|dir| fleet::check(&dir)),
        (["shards", count], _) => {
            count.parse().map_err(Into::into).and_then(fleet::run_shards).map(|()| true)
        }
        (["idle", count], _) => count.parse().map(fleet::run_idle).map(|()| true).map_err(Into::into),
        (["ring", name], Some(cell)) => {
            ring::run(cell, Path::new(name));
            Ok(true)
        }
        _ => Err(format!("unknown arguments. Usage: {COMMAND} [-- --write | --fleet]").into()),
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

/// Returns the directory for the tools' own output.
fn empty_profiles() -> Result<PathBuf> {
    let dir = std::env::current_exe()?.with_file_name("profiles");
    if dir.exists() {
        fs::remove_dir_all(&dir)?;
    }
    fs::create_dir(&dir)?;
    Ok(dir)
}

/// Counts all cells and judges the counts. With `write`, they become the committed figures first.
fn check(write: bool) -> Result<bool> {
    let mut figures = match fs::read_to_string(FIGURES) {
        Err(error) if error.kind() == ErrorKind::NotFound => Figures::default(),
        text => Figures::parse(&text?).map_err(|error| format!("{FIGURES}: {error}"))?,
    };
    let dir = empty_profiles()?;
    let mut all = count_all(&dir)?;
    all.extend(payload_copies(&all));
    print_table(&all);
    let counts: Counts = all
        .iter()
        .filter(|(_, count)| count.repeats)
        .map(|(cell, count)| ((count.name.to_owned(), cell.to_string()), rounded(count.value)))
        .collect();
    if write {
        figures = figures.updated(&counts);
        fs::write(FIGURES, figures.to_string())?;
        println!("{FIGURES} is written.");
    }

    let verdict = figures.judge(&counts);
    verdict.gains.iter().for_each(|line| println!("gain: {line}"));
    if !verdict.gains.is_empty() {
        println!("Keep the gains: run `{COMMAND} -- --write` and commit the file.");
    }
    verdict.failures.iter().for_each(|line| println!("error: {line}"));
    if verdict.failures.is_empty() {
        println!("All {} figures hold.", counts.len());
    } else {
        println!(
            "Find the cause in the profiles in {}. If a rise is needed, run `{COMMAND} -- --write` and give the \
             reason in the commit. No figure may end more than 10 % above its best.",
            dir.display()
        );
    }
    Ok(verdict.failures.is_empty())
}

/// Runs the cells on all cores, the largest first.
fn count_all(dir: &Path) -> Result<Vec<(CostCase, Count)>> {
    let runs =
        |cell| Tool::ALL.into_iter().filter(move |tool| tool.watches(cell)).map(move |tool| (cell, tool));
    let jobs = Mutex::new(Vec::from_iter(CostCase::all().into_iter().flat_map(runs)));
    let next = || jobs.lock().expect("no worker panics with the lock").pop();
    let work = || -> Result<Vec<(CostCase, Count)>> {
        let mut all = Vec::new();
        while let Some((cell, tool)) = next() {
            let counts = tool.count(cell, dir).map_err(|error| format!("{cell} under {tool:?}: {error}"))?;
            all.extend(counts.into_iter().map(|count| (cell, count)));
        }
        Ok(all)
    };
    let cores = std::thread::available_parallelism()?.get();
    std::thread::scope(|scope| {
        let workers: Vec<_> = (0..cores).map(|_| scope.spawn(work)).collect();
        let mut all = Vec::new();
        for worker in workers {
            all.extend(worker.join().expect("a worker does not panic")?);
        }
        Ok(all)
    })
}

/// The copies of each payload byte: the rise of the copied bytes from a small payload to a larger one.
/// A difference of two counts varies more than they do, so it is only reported.
fn payload_copies(all: &[(CostCase, Count)]) -> Vec<(CostCase, Count)> {
    let copied = |cell| all.iter().find(|(of, count)| *of == cell && count.name == "copied-bytes");
    let of_cell = |large: CostCase| {
        // A cell without a small twin is charged with all of its copies, also those of headers and of values in memory.
        let small = copied(CostCase { payload_bytes: CostCase::SMALL, ..large })
            .map_or((0.0, 0), |(_, count)| (count.value, CostCase::SMALL));
        let value = (copied(large)?.1.value - small.0) / (large.payload_bytes - small.1) as f64;
        Some((large, Count { name: "payload-copies", value, repeats: false }))
    };
    CostCase::all()
        .into_iter()
        .filter(|cell| cell.payload_bytes > CostCase::SMALL)
        .filter_map(of_cell)
        .collect()
}

/// Prints a row for each cell and a column for each count.
fn print_table(all: &[(CostCase, Count)]) {
    let mut names: Vec<&str> = all.iter().map(|(_, count)| count.name).collect();
    names.sort_unstable();
    names.dedup();
    println!("{:<24}  {}", "for one record", names.join("  "));
    for cell in CostCase::all() {
        print!("{:<24}", cell.to_string());
        for name in &names {
            let text = match all.iter().find(|(of, count)| *of == cell && count.name == *name) {
                Some((_, count)) if count.repeats => rounded(count.value).to_string(),
                Some((_, count)) => format!("({})", rounded(count.value)),
                None => String::new(),
            };
            print!("  {text:>width$}", width = name.len());
        }
        println!();
    }
    println!("Counts in brackets vary too much to be compared.");
}
