//! `tidelog doctor`: describes a host, and reports whether a node would start on it.

mod host;

use crate::disk_space::{DiskSpace, nearest_existing};
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer};
use crate::preflight::{Preflight, row};
use crate::signals;
use host::HostRequirements;
use serde::Serialize;
use std::path::{Path, PathBuf};
use tidelog::config::Config;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog doctor --dir .
  tidelog doctor --config node.toml

The command runs the startup checks of `tidelog serve`, measures the disk's fsync latency, and recommends a profile \
(a set of tuning settings). It exits with 1 if the node would not start now. Warnings do not change the exit code.

It does not read the WAL. To check a data directory for corruption, use `tidelog wal verify`.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Check whether a new node with default settings could store its data in this directory. The command writes a
    /// small temporary file there
    #[arg(long, value_name = "DIR", default_value = ".", conflicts_with = "config")]
    dir: PathBuf,
    /// Check the nodes with these configuration files, including their data directories, addresses and limits, and add
    /// up the resources that they need
    #[arg(long, value_name = "FILE", num_args = 1..)]
    config: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

/// The result for one node.
#[derive(Serialize)]
struct Diagnosis {
    /// The description of the host and the measurements of its disk. `None` if the directory is not writable.
    #[serde(flatten)]
    preflight: Option<Preflight>,
    /// Why `preflight` is missing.
    not_measured: Option<String>,
    /// The reasons why the node would not start.
    rejections: Vec<String>,
    /// The combined resource needs of all nodes given with `--config`. Only the last diagnosis includes them.
    #[serde(skip_serializing_if = "Option::is_none")]
    host: Option<HostRequirements>,
    /// `ok`, or `rejected` if there are `rejections`.
    result: &'static str,
}

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    let mut configs = args.config.iter().map(Config::load).collect::<Result<Vec<_>, _>>()?;
    let mut dirs =
        Vec::from_iter(configs.iter().map(|config| nearest_existing(&config.node.data_dir).to_owned()));
    if configs.is_empty() {
        (configs, dirs) = (vec![new_node_config(&args.dir)?], vec![args.dir.clone()]);
    }
    dirs.iter().try_for_each(|dir| crate::old_directory::reject(dir))?;
    // On an interrupt, remove the temporary files of the measurement.
    dirs.iter().cloned().try_for_each(signals::sweep_on_interrupt)?;
    let mut printer = Printer::new();
    let mut all_can_start = true;
    for (i, (config, dir)) in configs.iter().zip(&dirs).enumerate() {
        let mut diagnosis = diagnose(config, dir, /* is_new */ args.config.is_empty())?;
        diagnosis.host = (i + 1 == args.config.len())
            .then(|| HostRequirements::new(&configs, &tidelog_io::Machine::read()));
        all_can_start &= diagnosis.rejections.is_empty();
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
    Ok(if all_can_start { Exit::Success } else { Exit::Failed })
}

/// Checks whether a node would start, and measures the disk under `dir`. If the node `is_new`, a failed measurement is
/// an error.
fn diagnose(config: &Config, dir: &Path, is_new: bool) -> Result<Diagnosis, Failure> {
    let mut rejections: Vec<String> =
        tidelog_net::internal::preflight_errors(config).iter().map(ToString::to_string).collect();
    rejections.extend(tidelog_admin::Port::rejection(config).map(|error| error.to_string()));
    rejections.extend(DiskSpace::measure(config).ok().and_then(|space| space.rejection_reason(config)));
    let (preflight, not_measured) = match Preflight::measure(dir, config) {
        Ok(preflight) => (Some(preflight), None),
        Err(error) if rejections.is_empty() && is_new => {
            return Err(Failure::failed(error).advise(DIR_HINT));
        }
        // Not an error, because an existing node starts even on a full disk.
        Err(error) => (None, Some(error.to_string())),
    };
    let result = if rejections.is_empty() { "ok" } else { "rejected" };
    Ok(Diagnosis { preflight, not_measured, rejections, host: None, result })
}

const DIR_HINT: &str = "use a directory that exists, can be written to, and has 4 MiB of free space";

/// Returns the configuration of `serve --dev` with a new data directory inside `dir`, so that the existing contents of
/// `dir` do not matter.
fn new_node_config(dir: &Path) -> Result<Config, Failure> {
    std::fs::read_dir(dir).map_err(|error| {
        Failure::failed(format!("cannot use {}: {error}", dir.display())).advise(DIR_HINT)
    })?;
    let data_dir = dir.join(format!("new-node-{}", std::process::id()));
    let mut config = Config::single(&data_dir).with_env_overrides()?;
    config.node.data_dir = data_dir;
    Ok(config)
}

impl Diagnosis {
    /// Formats the diagnosis for text output.
    fn lines(&self, config: &Config) -> Vec<String> {
        let not_measured_row = |reason| row("warning", format!("the disk could not be measured: {reason}"));
        let mut lines = Vec::from_iter(self.not_measured.as_ref().map(not_measured_row));
        let mut warning_count = lines.len();
        if let Some(preflight) = &self.preflight {
            lines = preflight.lines();
            warning_count = preflight.advice.warnings.len();
            let profile = match preflight.advice.recommended_profile {
                Some(name) if config.profile.iter().any(|configured| configured == name) => {
                    format!("{name} is recommended, and already set")
                }
                Some(name) => format!("{name} is recommended: profile = [\"{name}\"]"),
                None => "none is recommended".into(),
            };
            lines.push(row("profile", profile));
        }
        lines.extend(self.host.iter().flat_map(HostRequirements::lines));
        lines.extend(self.rejections.iter().map(|rejection| row("error", rejection)));
        lines.push(row(
            "result",
            match (self.rejections.len(), warning_count) {
                (0, 0) => "the node can start",
                (0, _) => "the node can start, but read the warnings",
                _ => "the node would not start",
            },
        ));
        lines
    }
}
