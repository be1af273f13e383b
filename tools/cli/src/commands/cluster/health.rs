//! `tidelog health`: reports in at most ten lines whether a cluster is healthy, and if not, why.

use crate::clock;
use crate::commands::connection::{ClusterArgs, Patience};
use crate::commands::member::forecast;
use crate::commands::member::target::NodeOrHost;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::health::{Health, reason_not_to_stop};
use crate::node_survey::{self, ClusterName, NodeReport};
use crate::output::{Output, OutputArgs, Printer};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_net::Client;
use tidelog_types::NodeId;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog health --cluster 127.0.0.1:7101
  tidelog health --can-stop 2 --wait 5min --cluster 127.0.0.1:7101

The exit code is 0 if every partition is available with all its replicas, and nothing is slow or stuck. Otherwise it \
is 1, and the output lists the problems. The check includes the consistent core. For details on each node, run \
`tidelog status`.

In a rolling restart, use --can-stop before you stop each node. The exit code is then 0 if every partition keeps a \
working quorum without that node, or without all nodes of that host. The state machines of the other nodes must also \
have caught up since those nodes started.";

/// The maximum number of lines of findings. With the summary and the result of `--can-stop`, the output has ten lines.
const FINDING_LINES_MAX: usize = 8;
const DEFAULT_WAIT: Duration = Duration::from_secs(1);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Check whether the node with this ID, or all nodes on this host, can be stopped without losing a quorum
    #[arg(long, value_name = "NODE|HOST", value_parser = parse_node_or_host)]
    can_stop: Option<NodeOrHost>,
    /// Wait up to this long for the nodes to start and for the check to pass. By default the check is retried for 1s,
    /// which is enough for an election, but fails at once if the nodes refuse connections
    #[arg(long, value_name = "DURATION", value_parser = flag::duration)]
    wait: Option<Duration>,
    #[command(flatten)]
    output: OutputArgs,
}

fn parse_node_or_host(text: &str) -> Result<NodeOrHost, String> {
    match text.parse() {
        Ok(0) => Err("node IDs start at 1".into()),
        Ok(node) => Ok(NodeOrHost { node: Some(node), host: None }),
        Err(_) => Ok(NodeOrHost { node: None, host: Some(text.into()) }),
    }
}

/// Returns the nodes that would be stopped. Reachable nodes report their own host, so this works even if the consistent
/// core is unavailable. Unreachable nodes are included, because they may be on that host as well.
fn nodes_to_stop(target: &NodeOrHost, reports: &[NodeReport]) -> Vec<NodeId> {
    let is_on_host = |report: &NodeReport| Some(&report.status.host) == target.host.as_ref();
    let is_host_known = reports.iter().any(is_on_host);
    let on_host = reports.iter().filter(|report| is_on_host(report) || is_host_known && !report.reachable);
    on_host.map(|report| report.status.node).chain(target.node.map(NodeId)).collect()
}

/// Returns the nodes whose replicas could not be re-replicated after a failure for lack of disk space, each with the
/// bytes that would not fit. The cluster is only queried if some host runs several nodes.
fn space_shortfalls(client: &Client, reports: &[NodeReport]) -> Option<Vec<(NodeId, u64)>> {
    let mut hosts = BTreeSet::new();
    // Return `None` unless two nodes report the same host.
    reports.iter().find(|report| !report.status.host.is_empty() && !hosts.insert(&report.status.host))?;
    let nodes_that_are_up = reports
        .iter()
        .filter(|report| report.reachable)
        .map(|report| (report.status.node, /* is_up */ true));
    Some(
        forecast::fetch(&client.with_timeout(node_survey::SHORT_TIMEOUT), nodes_that_are_up)
            .ok()?
            .space_shortfalls(),
    )
}

#[derive(Serialize)]
struct HealthOutput {
    #[serde(flatten)]
    cluster: ClusterName,
    #[serde(flatten)]
    health: Health,
    #[serde(skip_serializing_if = "Option::is_none")]
    can_stop: Option<bool>,
    /// The reason why the node must not be stopped.
    #[serde(skip_serializing_if = "Option::is_none")]
    obstacle: Option<String>,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.start_client()?;
    let wait = args.wait.unwrap_or(DEFAULT_WAIT);
    let deadline = clock::now().after(wait);
    let patience = args.wait.map_or(Patience::FailFast(node_survey::MEDIUM_TIMEOUT), Patience::Retry);
    if let Err(error) = args.cluster.wait_connected(&client, patience) {
        // Monitoring scripts expect a result during an outage, too.
        if args.output.output == Output::Json && !error.is_denied() {
            print(args, &assess(args, &node_survey::unreachable_reports(&error)))?;
        }
        return Err(args.cluster.explain(&error));
    }
    loop {
        let reports =
            node_survey::query_members(&client, &args.cluster.cluster, node_survey::MEDIUM_TIMEOUT)?;
        let mut output = assess(args, &reports);
        let is_ok = output.can_stop.unwrap_or(output.health.healthy);
        if is_ok || clock::now() >= deadline {
            output.health.add_space_shortfalls(&space_shortfalls(&client, &reports).unwrap_or_default());
            print(args, &output)?;
            return Ok(if is_ok { Exit::Success } else { Exit::Failed });
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
}

fn assess(args: &Args, reports: &[NodeReport]) -> HealthOutput {
    let target = args.can_stop.as_ref();
    let obstacle = target.and_then(|target| reason_not_to_stop(reports, &nodes_to_stop(target, reports)));
    let can_stop = target.map(|_| obstacle.is_none());
    HealthOutput {
        cluster: ClusterName::of(reports),
        health: Health::from_reports(reports),
        can_stop,
        obstacle,
    }
}

fn print(args: &Args, output: &HealthOutput) -> std::io::Result<()> {
    let mut out = Printer::new();
    if args.output.output == Output::Json {
        out.object(output)?;
        return out.flush();
    }
    out.line(format!("{} is {}", output.cluster, output.health.summary()))?;
    output.health.finding_lines(FINDING_LINES_MAX).iter().try_for_each(|line| out.line(line))?;
    let name = |target: &NodeOrHost| match (&target.host, target.node) {
        (Some(host), _) => format!("host {host}"),
        (None, node) => format!("node {}", node.unwrap_or(0)),
    };
    match (args.can_stop.as_ref().map(name), &output.obstacle) {
        (Some(name), None) => out.line(format!("{name} can be stopped"))?,
        (Some(name), Some(reason)) => out.line(format!("{name} must NOT be stopped: {reason}"))?,
        (None, _) => {}
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::{cluster, stop_node};

    /// Regression test: `--can-stop` used to report yes while the host's voter was unreachable.
    #[test]
    fn can_stop_assumes_unreachable_node_is_on_host() {
        let mut reports = cluster();
        let host = parse_node_or_host("db3").unwrap();
        // The cluster has four nodes, of which nodes 1 to 3 vote. Nodes 3 and 4 are on the host.
        reports[2..].iter_mut().for_each(|report| report.status.host = "db3".into());
        let can_stop =
            |reports: &[NodeReport]| reason_not_to_stop(reports, &nodes_to_stop(&host, reports)).is_none();
        assert!(can_stop(&reports));
        // Make node 2 unreachable, and then also node 3, which is the host's voter.
        for index in [1, 2] {
            stop_node(&mut reports[index]);
            assert!(
                !can_stop(&reports),
                "the host may be stopped although the node at index {index} is unreachable"
            );
        }
    }
}
