//! `tidelog cluster`: dispatches the subcommands, and implements `tidelog cluster finalize-upgrade`, which raises the cluster's
//! feature level after all nodes have been upgraded.
//!
//! During a rolling upgrade the feature level stays at the old value, so that old and new binaries work together.

pub(crate) mod health;
mod settings;
mod time;

use super::ClusterArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::node_survey;
use crate::output::{Output, OutputArgs, Printer};
use serde::Serialize;
use std::time::Duration;
use tidelog::internal::request::NodeStatus;
use tidelog_net::{Client, ClientRequest};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog cluster set --cluster 127.0.0.1:7101
  tidelog cluster finalize-upgrade --cluster 127.0.0.1:7101
  tidelog cluster accept-time --cluster 127.0.0.1:7101";
const FINALIZE_EXAMPLES: &str = "Examples:
  tidelog cluster finalize-upgrade --cluster 127.0.0.1:7101
  tidelog cluster finalize-upgrade --cluster 127.0.0.1:7101 --dry-run

This is the last step of a rolling upgrade. First restart the nodes with the new binary one at a time, and run \
`tidelog health --can-stop NODE` before you stop each. Meanwhile the cluster keeps its old feature level (a version \
number like Kafka's metadata.version), so that old and new nodes work together.

When all nodes run the new version, this command raises the feature level, which enables the new features. After \
that you cannot roll back, because nodes with an older version are rejected.";

/// The interval between two checks of the nodes' feature levels.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Show or change the cluster-wide settings for balancing, re-replication and disk usage
    #[command(after_help = settings::EXAMPLES)]
    Set(settings::Args),
    /// Finish a rolling upgrade by enabling the features of the new version
    #[command(after_help = FINALIZE_EXAMPLES)]
    FinalizeUpgrade(FinalizeArgs),
    /// Confirm that a large jump of the nodes' wall clocks is correct
    #[command(after_help = time::EXAMPLES)]
    AcceptTime(time::Args),
}

#[derive(clap::Args, Debug)]
pub(crate) struct FinalizeArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for every node to use the new feature level
    #[arg(long, value_name = "DURATION", default_value = "1min", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

/// One node in the JSON output of `tidelog cluster finalize-upgrade`.
#[derive(Serialize)]
struct FeatureLevelLine {
    node: u64,
    /// The feature level that the node uses.
    level: u32,
    /// The highest level that the node's binary supports.
    supported: u32,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let args = match command {
        Command::Set(args) => return settings::run(&args),
        Command::FinalizeUpgrade(args) => args,
        Command::AcceptTime(args) => return time::run(&args),
    };
    let client = args.cluster.connect()?;
    let deadline = clock::now().after(args.cluster.remaining(args.timeout));
    loop {
        let nodes = member_statuses(&client, &args.cluster)?;
        let target_level = nodes.iter().map(|node| node.feature_level_supported).max().unwrap_or(0);
        if let Some(node) = nodes.iter().find(|node| node.feature_level_supported < target_level) {
            return Err(Failure::failed(format!(
                "node {} runs an earlier version, which supports feature level {} but not {target_level}",
                node.node, node.feature_level_supported
            ))
            .advise("upgrade that node, then repeat this command"));
        }
        // Skip nodes that still wait to be admitted, and so belong to no cluster yet. They adopt the cluster's level on
        // admission.
        let nodes: Vec<NodeStatus> = nodes.into_iter().filter(|node| !node.cluster.is_empty()).collect();
        let lagging: Vec<&NodeStatus> =
            nodes.iter().filter(|node| node.feature_level < target_level).collect();
        if lagging.is_empty() || args.dry_run {
            return print_levels(&args, &nodes, target_level);
        }
        let mut last_error = String::new();
        for node in lagging {
            let request = ClientRequest::raise_feature_level(node.node).within(POLL_INTERVAL * 20);
            match client.request(request).wait() {
                Err(error) if error.is_denied() => return Err(Failure::failed(error)),
                Err(error) => last_error = error.to_string(),
                Ok(_) => {}
            }
        }
        if clock::now() >= deadline {
            return Err(Failure::failed(format!(
                "timed out before every node switched to feature level {target_level}. {last_error}"
            ))
            .advise("repeat this command to resume"));
        }
        std::thread::park_timeout(if last_error.is_empty() { POLL_INTERVAL } else { 10 * POLL_INTERVAL });
    }
}

/// Returns the status of every member. Fails if a member is unreachable, because it may be running an earlier version.
fn member_statuses(client: &Client, args: &ClusterArgs) -> Result<Vec<NodeStatus>, Failure> {
    let reports = node_survey::query_required(client, &args.cluster)?;
    if let Some(report) = reports.iter().find(|report| !report.reachable) {
        let name = match report.status.node.get() {
            // The id is 0 if it is unknown.
            0 => format!("the node at {}", report.status.address),
            node => format!("node {node}"),
        };
        return Err(Failure::failed(format!("{name} is unreachable, and may still run an older version"))
            .advise("start the node, or remove it with `tidelog node remove` if it is permanently lost"));
    }
    Ok(reports.into_iter().map(|report| report.status).collect())
}

fn print_levels(args: &FinalizeArgs, nodes: &[NodeStatus], target_level: u32) -> Result<Exit, Failure> {
    let mut out = Printer::new();
    for node in nodes {
        let id = node.node.get();
        let node_level = node.feature_level;
        match args.output.output {
            Output::Json => out.object(&FeatureLevelLine {
                node: id,
                level: node_level,
                supported: node.feature_level_supported,
            })?,
            Output::Text if node_level < target_level => {
                out.line(format!("node {id} uses feature level {node_level}, and can use {target_level}"))?
            }
            Output::Text => out.line(format!("node {id} uses feature level {node_level}"))?,
        }
    }
    out.flush()?;
    args.output.print_summary(match nodes.iter().all(|node| node.feature_level >= target_level) {
        true => format!("the cluster uses feature level {target_level}"),
        false => format!("dry run: the cluster would use feature level {target_level}. Nothing was changed"),
    })?;
    Ok(Exit::Success)
}
