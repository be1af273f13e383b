//! `--dry-run` of the commands after which the consistent core moves partitions.

use super::partitions::full_nodes;
use super::{Members, MembersClient};
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use tidelog_metadata::{Command, Forecast, PlacementNode};
use tidelog_types::NodeId;

/// The `--dry-run` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct DryRunArgs {
    /// Show which partitions would move, and change nothing
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// A partition that would move.
#[derive(Serialize)]
struct ForecastLine {
    partition: u64,
    #[serde(flatten)]
    now: Members,
    next: Members,
}

/// The summary line.
#[derive(Serialize)]
struct ForecastSummary {
    event: &'static str,
    partitions_moved: u64,
    replicas_copied: u64,
}

/// Prints the partitions that would move after a command. `joins` is a node that would be a member by then.
pub(crate) fn show(
    cluster: &MembersClient<'_>,
    output: &OutputArgs,
    command: Command,
    joins: Option<u64>,
) -> Result<Exit, Failure> {
    let (core, statuses) = (cluster.client.consistent_core(), cluster.nodes()?);
    let is_up = |node: u64| Some(node) == joins || statuses.iter().any(|status| status.node.get() == node);
    let sites = cluster.members()?.into_iter().chain(joins);
    let forecast = Forecast {
        partitions: core.partitions().wait().map_err(Failure::failed)?,
        nodes: core.nodes().wait().map_err(Failure::failed)?,
        full: full_nodes(cluster)?.into_iter().map(NodeId).collect(),
        frozen: !core.is_balancing().wait().map_err(Failure::failed)?,
        sites: sites.map(|node| (NodeId(node), PlacementNode { is_up: is_up(node) })).collect(),
    };
    let moves = forecast.after([command]).map_err(Failure::failed)?;
    let mut sum =
        ForecastSummary { event: "dry_run", partitions_moved: moves.len() as u64, replicas_copied: 0 };
    let mut out = Printer::new();
    for moved in &moves {
        let (from, to) = (&moved.from, &moved.to);
        let is_new = |node: &NodeId| !from.has(*node) || from.directory(*node) != to.directory(*node);
        sum.replicas_copied += to.all().filter(is_new).count() as u64;
        let line = ForecastLine {
            partition: moved.partition.get(),
            now: Members::of(&moved.from),
            next: Members::of(&moved.to),
        };
        match output.output {
            Output::Json => out.object(&line)?,
            Output::Text => out.line(format!(
                "partition {}: {} -> {}",
                line.partition,
                line.now.text(),
                line.next.text()
            ))?,
        }
    }
    match output.output {
        Output::Json => out.object(&sum)?,
        Output::Text => out.line(format!(
            "dry run: {} would move, and {} would be copied. Nothing was changed",
            count(sum.partitions_moved, "partition"),
            count(sum.replicas_copied, "replica")
        ))?,
    }
    out.flush()?;
    Ok(Exit::Done)
}
