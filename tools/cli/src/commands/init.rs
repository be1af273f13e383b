//! `tidelog init`: creates the data directory of a node.

use crate::disk_space::DiskSpace;
use crate::failure::{Exit, Failure};
use crate::output::OutputArgs;
use serde::Serialize;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use tidelog::config::{Config, Origin};

pub(crate) const EXAMPLES: &str = "Example:
  tidelog init --config node.toml

For a new cluster, write each node's configuration with `tidelog config init`, run this command once on each node, \
and then start the node with `tidelog serve --config FILE`. The cluster forms when all initial members are running; \
`tidelog health --wait 30s` waits for that.

To add a node to a running cluster, or to replace a node that has lost its disk, pass --join. Start the node, and \
then admit it with `tidelog node add` or `tidelog node replace`.

This is a separate step because `tidelog serve` rejects an empty data directory. Otherwise, nodes whose volumes are \
not mounted could bootstrap a second, empty cluster.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file of the node, as written by `tidelog config init`
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
    /// Join a running cluster instead of bootstrapping a new one. The value is the addresses (HOST:PORT) of one or more
    /// of its nodes, separated by commas
    #[arg(long, value_name = "ADDRESS,...", value_delimiter = ',', value_parser = crate::flag::address)]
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
    check_cluster_name(&config, &args.config)?;
    if !args.join.is_empty() {
        config = config.join(args.join.clone());
    }
    if !config.joins && config.local_member().is_none() {
        let reason = format!(
            "node {} is not listed in cluster.nodes, so it can only join a running cluster: add --join \
                ADDRESS",
            config.node.id
        );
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
    let node = config.node.id.get();
    let cluster = &config.cluster.name;
    let data_dir = &config.node.data_dir.to_string_lossy();
    let text = format!("created {data_dir} for node {node} of cluster {cluster:?}");
    args.output.print(&InitOutput { node, cluster, data_dir }, text)?;
    Ok(Exit::Success)
}

/// Fails if the environment contradicts the cluster's name in the file, because the directory keeps that name. The same
/// variable selects the cluster for the client commands, so an operator's shell may have it for another purpose.
fn check_cluster_name(config: &Config, path: &Path) -> Result<(), Failure> {
    let Origin::Environment(variable) = config.origin("cluster.name") else { return Ok(()) };
    let file = std::fs::read_to_string(path).ok().and_then(|text| text.parse::<toml::Table>().ok());
    match file.as_ref().and_then(|file| file.get("cluster")?.get("name")?.as_str()) {
        Some(name) if name != config.cluster.name => Err(Failure::usage(format!(
            "{variable} is {:?}, but {} is for the cluster {name:?}",
            config.cluster.name,
            path.display()
        ))
        .advise(format!("unset {variable}, or change cluster.name in the file"))),
        _ => Ok(()),
    }
}
