//! `tidelog doctor`: describes a host, and says whether a node would start on it.

use crate::disk_space::{DiskSpace, nearest};
use crate::failure::{Exit, Failure};
use crate::interrupted;
use crate::output::{Output, OutputArgs, Printer};
use crate::preflight::{Preflight, row};
use serde::Serialize;
use std::path::{Path, PathBuf};
use tidelog::config::Config;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog doctor --dir .
  tidelog doctor --config node.toml

The command runs the checks with which `tidelog serve` begins, and exits with 1 if the node would not start now. Warnings do
not change the exit code. It does not read the WAL: `tidelog wal verify` does.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Directory on the disk for the WAL: check a new node with default settings there. A small file is written and
    /// removed again
    #[arg(long, value_name = "DIR", default_value = ".", conflicts_with = "config")]
    dir: PathBuf,
    /// Configuration file: check this node, with its data directory, addresses and limits
    #[arg(long, value_name = "FILE")]
    config: Option<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct Diagnosis {
    /// Missing if the directory cannot be written to.
    #[serde(flatten)]
    preflight: Option<Preflight>,
    /// The reason why the host's description is missing.
    not_measured: Option<String>,
    refusals: Vec<String>,
    verdict: &'static str,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let (dir, config) = match &args.config {
        Some(file) => {
            let config = Config::load(file)?;
            (nearest(&config.node.data_dir).to_owned(), config)
        }
        None => (args.dir.clone(), new_node_in(&args.dir)?),
    };
    interrupted::clean_up_on_interrupt(dir.clone())?;
    let mut refusals: Vec<String> =
        tidelog_net::internal::refusals(&config).iter().map(ToString::to_string).collect();
    refusals.extend(crate::admin_port::listen(&config).err());
    refusals.extend(DiskSpace::of(&config).ok().and_then(|space| space.refusal(&config)));
    let (preflight, not_measured) = match Preflight::measure(&dir, &config) {
        Ok(preflight) => (Some(preflight), None),
        Err(error) if refusals.is_empty() && args.config.is_none() => {
            return Err(Failure::failed(error).advise(USE_DIR));
        }
        // A node also starts on a full disk.
        Err(error) => (None, Some(error.to_string())),
    };
    let starts = refusals.is_empty();
    let diagnosis =
        Diagnosis { preflight, not_measured, refusals, verdict: if starts { "ok" } else { "refused" } };
    let mut printer = Printer::new();
    match args.output.output {
        Output::Json => printer.object(&diagnosis)?,
        Output::Text => diagnosis.lines(&config).into_iter().try_for_each(|line| printer.line(line))?,
    }
    printer.flush()?;
    Ok(if starts { Exit::Done } else { Exit::Failed })
}

const USE_DIR: &str = "use a directory that exists, can be written to, and has 4 MiB of free space";

/// The configuration of `serve --dev` with a new data directory in `dir`, which may hold anything.
fn new_node_in(dir: &Path) -> Result<Config, Failure> {
    std::fs::read_dir(dir)
        .map_err(|error| Failure::failed(format!("cannot use {}: {error}", dir.display())).advise(USE_DIR))?;
    let data_dir = dir.join(format!("new-node-{}", std::process::id()));
    let mut config = Config::single(&data_dir).overridden()?;
    config.node.data_dir = data_dir;
    Ok(config)
}

impl Diagnosis {
    fn lines(&self, config: &Config) -> Vec<String> {
        let unmeasured = |why| row("warning", format!("the disk could not be measured: {why}"));
        let mut lines = Vec::from_iter(self.not_measured.as_ref().map(unmeasured));
        let mut warnings = lines.len();
        if let Some(preflight) = &self.preflight {
            lines = preflight.lines();
            warnings = preflight.advice.warnings.len();
            let profile = match preflight.advice.recommended_profile {
                Some(name) if config.profile.iter().any(|set| set == name) => format!("{name}, which is set"),
                Some(name) => format!("{name} is recommended: profile = [\"{name}\"]"),
                None => "none is recommended".into(),
            };
            lines.push(row("profile", format!("{profile}. `tidelog tune` measures values for this disk")));
        }
        lines.extend(self.refusals.iter().map(|refusal| row("refusal", refusal)));
        lines.push(row(
            "verdict",
            match (self.refusals.len(), warnings) {
                (0, 0) => "the node can start",
                (0, _) => "the node can start, but read the warnings",
                _ => "the node would not start",
            },
        ));
        lines
    }
}
