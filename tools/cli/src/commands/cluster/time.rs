//! `tidelog cluster accept-time`: confirms a large step (a sudden jump) of the nodes' wall clocks.
//!
//! A node ignores such a step until an operator confirms it, because a wrong clock would irreversibly expire records.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::node_survey;
use crate::output::{Output, OutputArgs, Printer};
use serde::Serialize;
use tidelog::internal::request::{AdminReply, Reply};
use tidelog_net::ClientRequest;
use tidelog_types::NodeId;

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster accept-time --cluster 127.0.0.1:7101 --dry-run
  tidelog cluster accept-time --cluster 127.0.0.1:7101

A node ignores its wall clock if the clock has jumped by more than a week, for example after a long \
downtime, because a wrong clock would expire records too early. This command tells the nodes that their clocks are \
correct.

Check the clocks first, and preview the jump with --dry-run: records and sessions that are too old by the new time \
expire, and that cannot be undone. The exit code is 1 if a node did not respond.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show how far each node's time would jump, and change nothing
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// One node in the JSON output.
#[derive(Serialize)]
struct ClockStep {
    node: u64,
    /// The step in milliseconds. If it is negative, the node's time moves backwards, but timestamps do not.
    step_ms: i64,
    /// False in a dry run.
    accepted: bool,
}

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let mut out = Printer::new();
    let mut unresponsive_addresses = Vec::new();
    for report in node_survey::query_required(&client, &args.cluster.cluster)? {
        let node = report.status.node.get();
        let step = match (report.reachable, args.dry_run) {
            (false, _) => None,
            (true, true) => Some(report.status.time_step_ms),
            (true, false) => match client.request(ClientRequest::accept_time(NodeId(node))).wait() {
                Ok(Reply::Admin(AdminReply::TimeAccepted { step_ms })) => Some(step_ms),
                Err(error) if error.is_denied() => return Err(Failure::failed(error)),
                _ => None,
            },
        };
        let Some(step_ms) = step else {
            unresponsive_addresses.push(report.status.address);
            continue;
        };
        let seconds = step_ms as f64 / 1000.0;
        let verb = if args.dry_run { "would jump" } else { "jumped" };
        match args.output.output {
            Output::Json => out.object(&ClockStep { node, step_ms, accepted: !args.dry_run })?,
            Output::Text if step_ms == 0 => {
                out.line(format!("node {node} already follows its wall clock"))?
            }
            Output::Text => out.line(format!(
                "the time of node {node} {verb} by {seconds:+.3} s ({:+.1} days) to match its wall clock",
                seconds / 86_400.0
            ))?,
        }
    }
    out.flush()?;
    if unresponsive_addresses.is_empty() {
        return Ok(Exit::Success);
    }
    Err(Failure::failed(format!("no response from {}", unresponsive_addresses.join(", ")))
        .advise("start these nodes, and repeat this command if `tidelog status` still reports a clock jump"))
}
