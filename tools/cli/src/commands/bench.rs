//! `tidelog bench`: runs benchmarks, and compares and plots their results.

mod compare;
mod deployment;
mod node;
mod report;
mod workload;

pub(super) use tidelog_runner::state_machines;

use crate::failure::{Exit, Failure};
use crate::progress::Bar;
use crate::signals::sweep_on_interrupt;
use std::io::Read;
use std::path::Path;
use tidelog_runner::{BenchError, Progress};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog bench append --dir . --payload 1KiB --rate 20000 --save before.json
  tidelog bench append --dir . --nodes 3 --profile nvme --rate 1000..

With --dir, a benchmark starts its own nodes with their data in that directory. With --cluster, it creates a \
temporary log on a running cluster. The nodes' data or the temporary log is deleted when the benchmark ends, also on \
Ctrl-C.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    #[command(flatten)]
    Workload(Box<workload::Workload>),
    /// Compare two result files, or benchmark two configurations or binaries in alternation
    #[command(after_help = compare::EXAMPLES)]
    Compare(compare::Args),
    /// Render result files as an HTML page with plots
    #[command(after_help = report::EXAMPLES)]
    Report(report::Args),
}

/// Warns before a benchmark if this is a development build, whose results would be meaningless.
pub(crate) fn warn_if_unoptimised() {
    if tidelog_io::IS_DEV_BUILD {
        crate::logging::eprint_line(
            "WARNING: this build is only partly optimised, so the results do not show Tidelog's speed. Build with --release.",
        );
    }
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::Workload(workload) => workload.run(),
        Command::Compare(args) => compare::run(args),
        Command::Report(args) => report::run(args),
    }
}

/// Checks that a result can be written to `path`, and arranges for its temporary file to be removed on an interrupt.
///
/// Every result file of this kind begins with `prefix`. A non-empty file that does not is never overwritten.
pub(super) fn prepare_to_write(path: &Path, prefix: &str) -> Result<(), Failure> {
    check_replaceable(path, prefix)?;
    // On an interrupt, this removes the files in the result's directory that are named after this process.
    sweep_on_interrupt(path.with_file_name("."))?;
    Ok(tidelog_runner::results::check_writable(path)?)
}

/// Fails if `path` is a non-empty file that does not begin with `prefix`.
fn check_replaceable(path: &Path, prefix: &str) -> Result<(), Failure> {
    let has_content = path.metadata().is_ok_and(|file| file.is_file() && file.len() > 0);
    let has_prefix = || {
        let mut file_start = vec![0; prefix.len()];
        let result = std::fs::File::open(path).and_then(|mut file| file.read_exact(&mut file_start));
        result.is_ok() && file_start == prefix.as_bytes()
    };
    if has_content && !has_prefix() {
        let message = format!(
            "{} already exists and was not written by this command, so it will not be overwritten",
            path.display()
        );
        return Err(Failure::usage(message).advise("choose another file name, or delete the file"));
    }
    Ok(())
}

impl Progress for Bar {
    fn begin_stage(&self, title: &str, steps: u64) {
        Bar::stage(self, title, steps);
    }

    fn step(&self, result: &str) {
        Bar::step(self, result);
    }

    fn print_line(&self, line: &str) {
        Bar::println(self, line);
    }
}

impl From<BenchError> for Failure {
    fn from(error: BenchError) -> Failure {
        match error {
            BenchError::Config(error) => error.into(),
            BenchError::Options(_) | BenchError::NotBuilt { .. } => Failure::usage(error),
            BenchError::Results { .. } => {
                Failure::failed(error).advise("use a result file written by `tidelog bench … --save FILE`")
            }
            BenchError::Space { .. } | BenchError::Full(_) => Failure::failed(error)
                .advise("free some space, choose another --dir, or make the log or wal.segment_size smaller"),
            _ => Failure::failed(error),
        }
    }
}
