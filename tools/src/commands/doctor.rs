//! `tidelog doctor`: checks a host before a node runs on it.

use crate::disk_space::nearest;
use crate::failure::{Exit, Failure};
use crate::interrupted;
use crate::output::{Output, OutputArgs, Printer};
use crate::preflight::Preflight;
use std::path::PathBuf;
use tidelog::config::Config;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog doctor --dir /mnt/disk
  tidelog doctor --config node.toml";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory on the disk for the WAL. A small file is written there and removed again
    #[arg(long, value_name = "DIR", default_value = ".", conflicts_with = "config")]
    dir: PathBuf,
    /// Configuration file: check its data directory, and the limits that this node needs. Default: the needs
    /// of a node with default settings
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let (dir, config) = match &args.config {
        Some(file) => {
            let config = Config::load(file)?;
            (nearest(&config.node.data_dir).to_owned(), config)
        }
        None => (args.dir.clone(), Config::single(args.dir)),
    };
    interrupted::leave_nothing_in(dir.clone())?;
    let preflight = Preflight::measure(&dir, &config).map_err(|error| {
        Failure::failed(error).advise("use --dir with a directory that exists and can be written to")
    })?;
    let mut printer = Printer::new();
    match args.output.output {
        Output::Json => printer.object(&preflight)?,
        Output::Text => {
            for line in preflight.lines() {
                printer.line(line)?;
            }
        }
    }
    printer.flush()?;
    Ok(Exit::Done)
}
