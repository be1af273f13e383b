//! `tidelog node maintain`: announces that nodes will be offline, so that the cluster does not re-replicate their
//! partitions.

use crate::commands::ClusterArgs;
use crate::commands::member::target::NodeOrHost;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::OutputArgs;
use std::time::Duration;
use tidelog::config::unit::format_duration;

pub(super) const EXAMPLES: &str = "Examples:
  tidelog node maintain 2 --for 2h --cluster 127.0.0.1:7101
  tidelog node maintain 2 --for 0s --cluster 127.0.0.1:7101

The cluster normally re-replicates the partitions of a node that stays offline (see \
`tidelog cluster set --rereplicate-after`). During a maintenance, it leaves them in place. If the node is still \
offline when the maintenance ends, re-replication starts after a third of the usual delay.

This command does not stop the node. Before you stop it, check with `tidelog health --can-stop NODE` that this is \
safe.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    target: NodeOrHost,
    /// How long the maintenance lasts, such as 30min or 2h. 0s ends a maintenance
    #[arg(long = "for", value_name = "DURATION", value_parser = flag::duration)]
    time: Duration,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let nodes = args.target.nodes(&client)?;
    let map_version =
        client.consistent_core().set_maintenance(nodes.clone(), args.time).wait().map_err(Failure::failed)?;
    let nodes_text = crate::health::format_nodes(&nodes.iter().copied().collect());
    let text = match args.time {
        Duration::ZERO => format!("the maintenance of {nodes_text} has ended"),
        time => format!(
            "{nodes_text} may be offline for {} without triggering re-replication",
            format_duration(time)
        ),
    };
    let json =
        serde_json::json!({ "nodes": nodes, "for_ms": args.time.as_millis(), "map_version": map_version });
    args.output.print(&json, text)?;
    Ok(Exit::Success)
}
