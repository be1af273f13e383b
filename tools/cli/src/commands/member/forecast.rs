//! `--dry-run` of the commands after which the consistent core moves partitions.

use super::{Members, MembersClient};
use crate::failure::{Exit, Failure};
use crate::output::{Output, OutputArgs, Printer, count};
use serde::Serialize;
use tidelog_metadata::{Command, Forecast, PlacementNode};
use tidelog_net::{Client, Error};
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
    /// The replicas that would stay on the drained nodes, because no other node could hold them.
    replicas_kept: u64,
}

/// Asks the consistent core for the state of a cluster. `sites` has its nodes, and whether each is up.
pub(crate) fn of(client: &Client, sites: impl Iterator<Item = (NodeId, bool)>) -> Result<Forecast, Error> {
    let core = client.consistent_core();
    Ok(Forecast {
        partitions: core.partitions().wait()?,
        nodes: core.nodes().wait()?,
        settings: core.settings().wait()?,
        frozen: !core.is_balancing().wait()?,
        sites: sites.map(|(node, is_up)| (node, PlacementNode { is_up })).collect(),
    })
}

/// Prints the partitions that would move after some commands. The nodes that these admit would be up by then.
pub(crate) fn show(
    cluster: &MembersClient<'_>,
    output: &OutputArgs,
    commands: impl IntoIterator<Item = Command>,
) -> Result<Exit, Failure> {
    let (commands, statuses) = (Vec::from_iter(commands), cluster.nodes()?);
    let is_up = |node: NodeId| (node, statuses.iter().any(|status| status.node == node));
    let admitted = commands.iter().filter_map(|command| match command {
        Command::Admit { stated, .. } => Some((stated.node, true)),
        _ => None,
    });
    let sites = cluster.members()?.into_iter().map(NodeId).map(is_up).chain(admitted);
    let forecast = of(&cluster.client, sites).map_err(Failure::failed)?;
    let is_drained = |node: &NodeId| commands.contains(&Command::Drain { node: *node, drained: true });
    let drained = |members: &tidelog_metadata::Members| members.all().filter(is_drained).count() as u64;
    let moves = forecast.after(commands.clone()).map_err(Failure::failed)?;
    let held: u64 = forecast.partitions.iter().map(|view| drained(&view.members)).sum();
    let replicas_kept =
        moves.iter().fold(held, |kept, moved| kept + drained(&moved.to) - drained(&moved.from));
    let mut sum = ForecastSummary {
        event: "dry_run",
        partitions_moved: moves.len() as u64,
        replicas_copied: 0,
        replicas_kept,
    };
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
    let kept = match replicas_kept {
        0 => String::new(),
        kept => format!(" {} would stay, because no other node could hold them.", count(kept, "replica")),
    };
    match output.output {
        Output::Json => out.object(&sum)?,
        Output::Text => out.line(format!(
            "dry run: {} would move, and {} would be copied.{kept} Nothing was changed",
            count(sum.partitions_moved, "partition"),
            count(sum.replicas_copied, "replica")
        ))?,
    }
    out.flush()?;
    Ok(Exit::Done)
}
