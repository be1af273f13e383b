//! `--dry-run` for the commands that make the consistent core move partitions. A *forecast* predicts the moves from a
//! local copy of the core's current state.

use super::{Members, MembersClient};
use crate::commands::lookup::partition_label;
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use std::collections::BTreeMap;
use tidelog_metadata::{Command, Forecast, PlacementNode};
use tidelog_net::{Client, Error};
use tidelog_types::NodeId;

/// The `--dry-run` flag.
#[derive(Clone, Copy, Debug, clap::Args)]
pub(crate) struct DryRunArgs {
    /// Show which partitions would move, without changing anything
    #[arg(long)]
    pub(crate) dry_run: bool,
}

/// A partition that would move, with its current and its future members.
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
    /// The replicas that would stay on the drained nodes, because no other node could hold them.
    replicas_kept: u64,
}

/// Fetches the cluster state that a forecast needs from the consistent core. `nodes` yields each node of the cluster,
/// and whether it is up.
pub(crate) fn fetch(client: &Client, nodes: impl Iterator<Item = (NodeId, bool)>) -> Result<Forecast, Error> {
    let core = client.consistent_core();
    Ok(Forecast {
        partitions: core.partitions().wait()?,
        nodes: core.nodes().wait()?,
        settings: core.settings().wait()?,
        frozen: !core.is_balancing().wait()?,
        placement_nodes: nodes.map(|(node, is_up)| (node, PlacementNode { is_up })).collect(),
    })
}

/// Prints the partitions that would move if `commands` were applied. Nodes that the commands admit are assumed to be
/// up.
pub(crate) fn print_dry_run(
    cluster: &MembersClient<'_>,
    output: &OutputArgs,
    commands: impl IntoIterator<Item = Command>,
) -> Result<Exit, Failure> {
    let commands = Vec::from_iter(commands);
    let statuses = cluster.nodes()?;
    let with_up_flag = |node: NodeId| (node, statuses.iter().any(|status| status.node == node));
    let admitted_nodes = commands.iter().filter_map(|command| match command {
        Command::Admit { registration, .. } => Some((registration.node, true)),
        _ => None,
    });
    let nodes = cluster.members()?.into_iter().map(NodeId).map(with_up_flag).chain(admitted_nodes);
    let forecast = fetch(&cluster.client, nodes).map_err(Failure::failed)?;
    let is_drained = |node: &NodeId| commands.contains(&Command::Drain { node: *node, drained: true });
    let count_drained = |members: &tidelog_metadata::Members| members.all().filter(is_drained).count() as u64;
    let relocations = forecast.relocations_after(commands.clone()).map_err(Failure::failed)?;
    let replicas_on_drained: u64 = forecast.partitions.iter().map(|view| count_drained(&view.members)).sum();
    let replicas_kept = relocations.iter().fold(replicas_on_drained, |kept_count, relocation| {
        kept_count + count_drained(&relocation.to) - count_drained(&relocation.from)
    });
    let mut summary = ForecastSummary {
        event: "dry_run",
        partitions_moved: relocations.len() as u64,
        replicas_copied: 0,
        replicas_kept,
    };
    let log_names = cluster.log_names();
    let views = BTreeMap::from_iter(forecast.partitions.iter().map(|view| (view.partition.get(), view)));
    let label = |id| match views.get(&id).and_then(|view| Some((log_names.get(&view.log)?, view.number))) {
        Some((log, number)) => partition_label(id, log, number),
        None => partition_label(id, "", 0),
    };
    let mut out = Printer::new();
    for relocation in &relocations {
        let from = &relocation.from;
        let to = &relocation.to;
        // A replica must also be copied if its node stays a member, but with a new data directory.
        let is_new = |node: &NodeId| !from.contains(*node) || from.directory(*node) != to.directory(*node);
        summary.replicas_copied += to.all().filter(is_new).count() as u64;
        let line = ForecastLine {
            partition: relocation.partition.get(),
            now: Members::of(&relocation.from),
            next: Members::of(&relocation.to),
        };
        match output.output {
            Output::Json => out.object(&line)?,
            Output::Text => {
                out.line(format!("{}: {} -> {}", label(line.partition), line.now.text(), line.next.text()))?
            }
        }
    }
    let kept_text = match replicas_kept {
        0 => String::new(),
        _ => {
            format!(" {} would stay, because no other node could hold them.", count(replicas_kept, "replica"))
        }
    };
    match output.output {
        Output::Json => out.object(&summary)?,
        Output::Text => out.line(format!(
            "dry run: {} would move, and {} would be copied.{kept_text} Nothing was changed",
            count(summary.partitions_moved, "partition"),
            count(summary.replicas_copied, "replica")
        ))?,
    }
    out.flush()?;
    Ok(Exit::Success)
}
