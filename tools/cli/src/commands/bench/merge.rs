//! `tidelog bench merge`: combines the runs of several load generators into one result.

use super::prepare_to_write;
use super::workload::check_report;
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use std::path::PathBuf;
use tidelog_runner::Results;
use tidelog_runner::merge::merge;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog bench merge load1.json load2.json load3.json --save all.json

Use this command when one host cannot generate enough load. On each host, run `tidelog bench append --cluster … \
--start-at TIME --save FILE` with the same flags, and then merge the files. The command adds up the latency \
histograms for the seconds that all runs cover.

The exit code is 1 if a run is listed twice, used different settings, started more than 100 ms late, or had a clock \
more than 100 ms off the cluster's, or if the target rate was not reached.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// The result file of each load generator
    #[arg(value_name = "FILE", required = true)]
    files: Vec<PathBuf>,
    /// Write the merged result to this file, for `tidelog bench report`
    #[arg(long, value_name = "FILE")]
    save: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let mut runs = Vec::new();
    for path in &args.files {
        let is_same_file = |save: &PathBuf| {
            save.canonicalize().is_ok_and(|save| path.canonicalize().is_ok_and(|path| path == save))
        };
        if args.save.as_ref().is_some_and(is_same_file) {
            return Err(Failure::usage(format!("--save would overwrite the input file {}", path.display()))
                .advise("choose another file name"));
        }
        runs.extend(
            Results::load(path)?.reports.into_iter().map(|report| (path.display().to_string(), report)),
        );
    }
    args.save.as_deref().map(|path| prepare_to_write(path, Results::PREFIX)).transpose()?;
    let results = Results::new(vec![merge(&runs)?]);
    args.save.as_deref().map(|path| results.save(path)).transpose()?;
    let (mut out, report) = (Printer::new(), &results.reports[0]);
    match args.output.output {
        Output::Json => out.object(report)?,
        Output::Text => out.line(report)?,
    }
    out.flush()?;
    check_report(report).map(|()| Exit::Success)
}
