//! `tidelog bench storage`: the counted cost of keeping data.

use crate::failure::{Exit, Failure};
use crate::interrupted::clean_up_guard;
use crate::output::{Output, OutputArgs, Printer};
use crate::progress::Bar;
use std::path::PathBuf;
use tidelog_runner::storage::{Count, SCALE_MAX, Shape, StorageRun};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog bench storage --dir .
  tidelog bench storage --dir . --shape kept --budgets 256
  tidelog bench storage --dir . --shape kept --scale 1 --budgets 3

The run counts bytes and measures no time. At scale 64 a budget has 64 MiB, and 256 budgets have the files and the index of \
1 TiB. Reads are counted only at scale 1, where a budget has 4 GiB.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Write into a new directory below this one
    #[arg(long, value_name = "DIR")]
    dir: PathBuf,
    /// Run only these loads. Default: all
    #[arg(long, value_name = "A,B", value_delimiter = ',', value_parser = Shape::ALL.map(|(name, _)| name))]
    shape: Vec<String>,
    /// Divide segments, batches and wal.budget by this power of two
    #[arg(long, value_name = "N", default_value_t = SCALE_MAX)]
    scale: u64,
    /// Number of partitions of the loads kept and trimmed
    #[arg(long, value_name = "N", default_value_t = 1000, value_parser = clap::value_parser!(u64).range(1..=65_536))]
    partitions: u64,
    /// Bytes that the loads kept, trimmed and batches write, in budgets
    #[arg(long, value_name = "N", default_value_t = 6, value_parser = clap::value_parser!(u64).range(3..=1 << 20))]
    budgets: u64,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(Args { dir, shape, scale, partitions, budgets, output }: Args) -> Result<Exit, Failure> {
    let _undo = clean_up_guard(dir.clone())?;
    let (run, bar, mut counts) = (StorageRun { dir, scale, partitions, budgets }, Bar::new(), Vec::new());
    for named in
        Shape::ALL.into_iter().filter(|(name, _)| shape.is_empty() || shape.iter().any(|it| it == name))
    {
        counts.extend(run.count(named, &bar)?);
    }
    drop(bar);
    let mut out = Printer::new();
    let row =
        |Count { name, value, goal }| vec![String::from(name), format!("{value:.2}"), format!("{goal}")];
    match output.output {
        Output::Json => counts.iter().try_for_each(|count| out.object(count))?,
        Output::Text => out.table(&["COUNT", "VALUE", "GOAL"], counts.into_iter().map(row))?,
    }
    out.flush()?;
    Ok(Exit::Done)
}
