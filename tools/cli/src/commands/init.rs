//! `tidelog init`: creates the data directory of a node.

use crate::disk_space::DiskSpace;
use crate::failure::{Exit, Failure};
use crate::output::OutputArgs;
use serde::Serialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tidelog::config::Config;

pub(crate) const EXAMPLES: &str = "Example:
  tidelog init --config node.toml

Run it once on each node of a new cluster, and then `tidelog serve`. `serve` refuses an empty directory, so that nodes \
whose volumes are not mounted do not bootstrap a second cluster. \
With --join, the node waits for `tidelog node add` or `tidelog node replace` instead of bootstrapping.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file of the node
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Create the directory for a node that joins a running cluster: addresses of some of its nodes
    #[arg(long, value_name = "A,B,C", value_delimiter = ',', value_parser = crate::flag::address)]
    join: Vec<tidelog::reads::Address>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct InitOutput<'a> {
    node: u64,
    cluster: &'a str,
    data_dir: &'a str,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let mut config = Config::load(&args.config)?;
    if !args.join.is_empty() {
        config = config.join(args.join.clone());
    }
    if !config.joins && config.local_member().is_none() {
        let reason =
            format!("node {} is not among [cluster] nodes, so it can only join: add --join", config.node.id);
        return Err(Failure::usage(reason));
    }
    if let Some(problem) =
        DiskSpace::measure(&config).ok().filter(DiskSpace::is_too_small).and_then(|space| space.shortfall)
    {
        return Err(Failure::failed(format!("the disk of {} is {problem}", config.node.data_dir.display())));
    }
    let existing_dir = crate::disk_space::nearest_existing(&config.node.data_dir);
    let device = |path: &Path| path.metadata().ok().map(|metadata| metadata.dev());
    // A node with `node.host` normally has a drive of its own, so a directory on the root file system suggests a
    // missing mount.
    if !config.node.host.is_empty() && device(existing_dir) == device(Path::new("/")) {
        crate::logging::eprint_line(&format!(
            "warning: {} is on the root file system. If its drive is not mounted, remove the directory, mount the drive, and run this again",
            config.node.data_dir.display()
        ));
    }
    // If this runs as root, create the files as the owner of the directory.
    crate::owner::switch_to_owner_of(existing_dir)?;
    tidelog::init(&config).map_err(Failure::failed)?;
    let (node, cluster) = (config.node.id.get(), &config.cluster.name);
    let data_dir = &config.node.data_dir.to_string_lossy();
    let text = format!("created {data_dir} for node {node} of cluster {cluster:?}");
    args.output.print(&InitOutput { node, cluster, data_dir }, text)?;
    Ok(Exit::Success)
}
