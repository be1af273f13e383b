//! `tidelog doctor`: describes a host, and says whether a node would start on it.

mod host;

use crate::disk_space::{DiskSpace, nearest};
use crate::failure::{Exit, Failure};
use crate::interrupted;
use crate::output::{Output, OutputArgs, Printer};
use crate::preflight::{Preflight, row};
use host::HostNeeds;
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
    /// Configuration files: check these nodes, with their data directories, addresses and limits, and sum up their needs
    #[arg(long, value_name = "FILE", num_args = 1..)]
    config: Vec<PathBuf>,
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
    /// The needs of all nodes that were named. Only the last diagnosis has them.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<HostNeeds>,
    verdict: &'static str,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let mut configs = args.config.iter().map(Config::load).collect::<Result<Vec<_>, _>>()?;
    let mut dirs = Vec::from_iter(configs.iter().map(|config| nearest(&config.node.data_dir).to_owned()));
    if configs.is_empty() {
        (configs, dirs) = (vec![new_node_in(&args.dir)?], vec![args.dir.clone()]);
    }
    dirs.iter().cloned().try_for_each(interrupted::clean_up_on_interrupt)?;
    let (mut printer, mut all_start) = (Printer::new(), true);
    for (at, (config, dir)) in configs.iter().zip(&dirs).enumerate() {
        let mut diagnosis = diagnose(config, dir, args.config.is_empty())?;
        diagnosis.host =
            (at + 1 == args.config.len()).then(|| HostNeeds::of(&configs, &tidelog_io::Machine::read()));
        all_start &= diagnosis.refusals.is_empty();
        let heading = (configs.len() > 1)
            .then(|| row("node", format!("{} in {}", config.node.id, config.node.data_dir.display())));
        match args.output.output {
            Output::Json => printer.object(&diagnosis)?,
            Output::Text => {
                heading.into_iter().chain(diagnosis.lines(config)).try_for_each(|line| printer.line(line))?
            }
        }
    }
    printer.flush()?;
    Ok(if all_start { Exit::Done } else { Exit::Failed })
}

/// Checks a node, and measures the disk of `dir`. That must succeed for a node that `is_new`.
fn diagnose(config: &Config, dir: &Path, is_new: bool) -> Result<Diagnosis, Failure> {
    let mut refusals: Vec<String> =
        tidelog_net::internal::refusals(config).iter().map(ToString::to_string).collect();
    refusals.extend(crate::admin_port::listen(config).err());
    refusals.extend(DiskSpace::of(config).ok().and_then(|space| space.refusal(config)));
    let (preflight, not_measured) = match Preflight::measure(dir, config) {
        Ok(preflight) => (Some(preflight), None),
        Err(error) if refusals.is_empty() && is_new => {
            return Err(Failure::failed(error).advise(USE_DIR));
        }
        // A node also starts on a full disk.
        Err(error) => (None, Some(error.to_string())),
    };
    let verdict = if refusals.is_empty() { "ok" } else { "refused" };
    Ok(Diagnosis { preflight, not_measured, refusals, host: None, verdict })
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
        lines.extend(self.host.iter().flat_map(HostNeeds::lines));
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
