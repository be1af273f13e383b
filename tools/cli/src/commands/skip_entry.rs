//! `tidelog recover skip-entry`: makes the consistent core skip an entry that no node can apply.

use super::ClusterArgs;
use super::confirmation::DestructiveArgs;
use crate::failure::{Exit, Failure};
use crate::node_survey::reachable_statuses;
use crate::output::OutputArgs;
use serde::Serialize;
use tidelog::status::NodeStatus;
use tidelog_types::{Index, PartitionId};

pub(crate) const EXAMPLES: &str = "Example:
  tidelog recover skip-entry 812 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

Use this command only if `tidelog status` reports an entry that the consistent core cannot apply. The core then \
discards that entry and the commands that followed it, whose clients \
were told that the outcome is unknown.

First start every node that can run. The command fails if any node has applied the entry, because the other nodes \
then recover by fetching that node's state.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    /// Index of the entry in the consistent core's log, as shown by `tidelog status`
    #[arg(value_name = "INDEX", value_parser = clap::value_parser!(u64).range(1..))]
    entry: u64,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    destructive: DestructiveArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct SkipOutput {
    outcome: &'static str,
    entry: u64,
}

pub(crate) fn run(Args { entry, cluster, destructive, output }: &Args) -> Result<Exit, Failure> {
    let confirmation = destructive.begin(cluster)?;
    let client = cluster.connect()?;
    let has_applied_entry = |node: &&NodeStatus| {
        let core_replica = node.partitions.iter().find(|replica| replica.partition == PartitionId::CORE);
        core_replica.is_some_and(|core_replica| core_replica.applied >= Some(Index(*entry)))
    };
    if let Some(node) = reachable_statuses(&client, &cluster.cluster)?.iter().find(has_applied_entry) {
        return Err(Failure::failed(format!(
            "node {} has already applied entry {entry} of the consistent core",
            node.node
        ))
        .advise("the other nodes fetch its state automatically: follow that with `tidelog status`"));
    }
    let action =
        format!("discard entry {entry} of the consistent core, and the metadata changes that followed it");
    if !confirmation.should_proceed(&action, *output)? {
        return Ok(Exit::Success);
    }
    client.consistent_core().skip_entry(Index(*entry)).wait().map_err(Failure::failed)?;
    let text = format!("the consistent core continues without entry {entry}");
    output.print(&SkipOutput { outcome: "skipped", entry: *entry }, text)?;
    Ok(Exit::Success)
}
