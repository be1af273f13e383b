//! `tidelog cluster`. `raise` raises the feature level of a cluster whose nodes were all updated.

mod health;
mod settings;
mod time;

use super::ClusterArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer};
use crate::roll_call;
use serde::Serialize;
use std::time::Duration;
use tidelog::internal::request::NodeStatus;
use tidelog_net::{Client, ClientRequest};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog cluster health --cluster 127.0.0.1:7101
  tidelog cluster raise --cluster 127.0.0.1:7101
  tidelog cluster accept-time --cluster 127.0.0.1:7101";
const RAISE_EXAMPLES: &str = "Examples:
  tidelog cluster raise --cluster 127.0.0.1:7101
  tidelog cluster raise --cluster 127.0.0.1:7101 --dry-run

Nodes are updated one after the other. When all of them run the new version, this command lets them use its new features. \
After that a node with an earlier version is refused.";

/// The interval between two polls.
const LOOK: Duration = Duration::from_millis(100);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Show whether everything is served, what is at risk, slow or stuck, and what to do
    #[command(after_help = health::EXAMPLES)]
    Health(health::Args),
    /// Show or change when absent nodes are healed, and how full disks may get
    #[command(after_help = settings::EXAMPLES)]
    Set(settings::Args),
    /// Let a cluster use the new features of the version that its nodes run
    #[command(after_help = RAISE_EXAMPLES)]
    Raise(RaiseArgs),
    /// Confirm a large step of the nodes' wall clocks
    #[command(after_help = time::EXAMPLES)]
    AcceptTime(time::Args),
}

#[derive(clap::Args, Debug)]
pub(crate) struct RaiseArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait until every node uses the new level
    #[arg(long, value_name = "D", default_value = "1min", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct RaiseLine {
    node: u64,
    /// The feature level that the node uses.
    level: u32,
    /// The highest level that the node's binary supports.
    spoken: u32,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let args = match command {
        Command::Health(args) => return health::run(&args),
        Command::Set(args) => return settings::run(&args),
        Command::Raise(args) => args,
        Command::AcceptTime(args) => return time::run(&args),
    };
    let client = args.cluster.connect()?;
    let until = clock::now().after(args.timeout);
    loop {
        let nodes = all_nodes(&client, &args.cluster)?;
        let level = nodes.iter().map(|node| node.feature_level_spoken).max().unwrap_or(0);
        if let Some(node) = nodes.iter().find(|node| node.feature_level_spoken < level) {
            return Err(Failure::failed(format!(
                "node {} runs an earlier version, which speaks feature level {} and not {level}",
                node.node, node.feature_level_spoken
            ))
            .advise("update it first"));
        }
        // A node that waits to be admitted adopts the cluster's level on admission.
        let nodes: Vec<NodeStatus> = nodes.into_iter().filter(|node| !node.cluster.is_empty()).collect();
        let behind: Vec<&NodeStatus> = nodes.iter().filter(|node| node.feature_level < level).collect();
        if behind.is_empty() || args.dry_run {
            return show(&args, &nodes, level);
        }
        let mut why = String::new();
        for node in behind {
            let request = ClientRequest::raise(node.node).within(LOOK * 20);
            match client.request(request).wait() {
                Err(error) if error.is_denied() => return Err(Failure::failed(error)),
                Err(error) => why = error.to_string(),
                Ok(_) => {}
            }
        }
        if clock::now() >= until {
            return Err(Failure::failed(format!("not every node uses feature level {level} yet. {why}"))
                .advise("give the command again: it goes on from there"));
        }
        std::thread::park_timeout(if why.is_empty() { LOOK } else { 10 * LOOK });
    }
}

/// The status of every member. A node that does not answer may run an earlier version.
fn all_nodes(client: &Client, args: &ClusterArgs) -> Result<Vec<NodeStatus>, Failure> {
    let lines = roll_call::required(client, &args.cluster)?;
    if let Some(line) = lines.iter().find(|line| !line.reachable) {
        let name = match line.status.node.get() {
            0 => format!("the node at {}", line.status.address),
            node => format!("node {node}"),
        };
        return Err(Failure::failed(format!("{name} does not answer, and may run an earlier version"))
            .advise("start it; or remove it (`tidelog member remove`), if it is gone for good"));
    }
    Ok(lines.into_iter().map(|line| line.status).collect())
}

fn show(args: &RaiseArgs, nodes: &[NodeStatus], level: u32) -> Result<Exit, Failure> {
    let mut out = Printer::new();
    for node in nodes {
        let (id, used) = (node.node.get(), node.feature_level);
        match args.output.output {
            Output::Json => {
                out.object(&RaiseLine { node: id, level: used, spoken: node.feature_level_spoken })?
            }
            Output::Text if used < level => {
                out.line(format!("node {id} uses feature level {used}, and can use {level}"))?
            }
            Output::Text => out.line(format!("node {id} uses feature level {used}"))?,
        }
    }
    out.flush()?;
    args.output.sum_up(match nodes.iter().all(|node| node.feature_level >= level) {
        true => format!("the cluster uses feature level {level}"),
        false => format!("dry run: the cluster would use feature level {level}. Nothing was changed"),
    })?;
    Ok(Exit::Done)
}
