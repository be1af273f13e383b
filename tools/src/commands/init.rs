//! `tidelog init`: creates the data directory of a node.

use crate::failure::{Exit, Failure};
use crate::output::OutputArgs;
use serde::Serialize;
use std::path::PathBuf;
use tidelog::config::Config;

pub(crate) const EXAMPLES: &str = "Example:
  tidelog init --config node.toml

Run it once on each node of a new cluster, and then `tidelog serve`. `serve` refuses an empty directory, so that nodes \
whose volumes are not mounted do not bootstrap a second cluster. A node that joins a running cluster needs no `init`.";

#[derive(Debug, clap::Args)]
pub(crate) struct Args {
    /// Configuration file of the node
    #[arg(long, value_name = "FILE")]
    config: PathBuf,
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
    let config = Config::load(&args.config)?;
    crate::owner::become_owner_of(crate::disk_space::nearest(&config.node.data_dir))?;
    tidelog::init(&config).map_err(Failure::failed)?;
    let (node, cluster) = (config.node.id.get(), &config.cluster.name);
    let data_dir = &config.node.data_dir.to_string_lossy();
    let text = format!("created {data_dir} for node {node} of cluster {cluster:?}");
    args.output.print(&InitOutput { node, cluster, data_dir }, text)?;
    Ok(Exit::Done)
}
