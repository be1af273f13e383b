//! `tidelog cluster health`: says in ten lines whether a cluster is healthy, and why not.

use crate::clock;
use crate::commands::ClusterArgs;
use crate::commands::member::forecast;
use crate::commands::member::target::NodeOrHost;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::health::{Health, obstacle_to_stop};
use crate::output::{Output, OutputArgs, Printer};
use crate::roll_call::{self, ClusterName, NodeLine};
use serde::Serialize;
use std::collections::BTreeSet;
use std::time::Duration;
use tidelog_net::Client;
use tidelog_types::NodeId;

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster health --cluster 127.0.0.1:7101
  tidelog cluster health --can-stop 2 --wait 5min --cluster 127.0.0.1:7101

Exit code 0 if every partition is served with all its replicas, and nothing is slow or stuck. The consistent core counts as a \
partition. With --can-stop: exit code 0 if every partition in which the node, or a node of the host, votes has a working majority without it.";

/// The most lines of findings. The summary and the answer to `--can-stop` make ten.
const FINDINGS_SHOWN: usize = 8;
const LOOK: Duration = Duration::from_millis(250);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show whether this node, or all nodes of this host, can be stopped now, as in a rolling restart
    #[arg(long, value_name = "NODE|HOST", value_parser = node_or_host)]
    can_stop: Option<NodeOrHost>,
    /// Retry for this long until the answer is yes. The default outlasts an election
    #[arg(long, value_name = "D", default_value = "1s", value_parser = flag::duration)]
    wait: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

fn node_or_host(text: &str) -> Result<NodeOrHost, String> {
    match text.parse() {
        Ok(0) => Err("no node has the id 0".into()),
        Ok(node) => Ok(NodeOrHost { node: Some(node), host: None }),
        Err(_) => Ok(NodeOrHost { node: None, host: Some(text.into()) }),
    }
}

/// The nodes that are to be stopped. Those that answer name their hosts, so this needs no consistent core. A silent node may be
/// on the host as well.
fn stopped(target: &NodeOrHost, lines: &[NodeLine]) -> Vec<NodeId> {
    let is_on_host = |line: &NodeLine| Some(&line.status.host) == target.host.as_ref();
    let is_known = lines.iter().any(is_on_host);
    let on_host = lines.iter().filter(|line| is_on_host(line) || is_known && !line.reachable);
    on_host.map(|line| line.status.node).chain(target.node.map(NodeId)).collect()
}

/// The nodes whose replicas would find no room if they failed. Only a cluster that has hosts with several nodes is asked.
fn lacking_room(client: &Client, lines: &[NodeLine]) -> Option<Vec<(NodeId, u64)>> {
    let mut hosts = BTreeSet::new();
    lines.iter().find(|line| !line.status.host.is_empty() && !hosts.insert(&line.status.host))?;
    let sites = lines.iter().filter(|line| line.reachable).map(|line| (line.status.node, true));
    Some(forecast::of(&client.with_timeout(roll_call::QUICK), sites).ok()?.lacking_room())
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

pub(super) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let until = clock::now().after(args.wait);
    loop {
        let lines = roll_call::members(&client, &args.cluster.cluster, roll_call::PATIENT)?;
        let obstacle =
            args.can_stop.as_ref().and_then(|target| obstacle_to_stop(&lines, &stopped(target, &lines)));
        let (mut health, can_stop) = (Health::of(&lines), args.can_stop.as_ref().map(|_| obstacle.is_none()));
        let is_yes = can_stop.unwrap_or(health.healthy);
        if is_yes || clock::now() >= until {
            health.note_lacking_room(&lacking_room(&client, &lines).unwrap_or_default());
            print(args, &HealthOutput { cluster: ClusterName::of(&lines), health, can_stop, obstacle })?;
            return Ok(if is_yes { Exit::Done } else { Exit::Failed });
        }
        std::thread::park_timeout(LOOK);
    }
}

fn print(args: &Args, answer: &HealthOutput) -> std::io::Result<()> {
    let mut out = Printer::new();
    if args.output.output == Output::Json {
        out.object(answer)?;
        return out.flush();
    }
    out.line(format!("{} is {}", answer.cluster, answer.health.summary()))?;
    answer.health.lines(FINDINGS_SHOWN).iter().try_for_each(|line| out.line(line))?;
    let name = |target: &NodeOrHost| match (&target.host, target.node) {
        (Some(host), _) => format!("host {host}"),
        (None, node) => format!("node {}", node.unwrap_or(0)),
    };
    match (args.can_stop.as_ref().map(name), &answer.obstacle) {
        (Some(name), None) => out.line(format!("{name} can be stopped"))?,
        (Some(name), Some(why)) => out.line(format!("{name} must NOT be stopped: {why}"))?,
        (None, _) => {}
    }
    out.flush()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::health::tests::{cluster, stop};

    /// Regression: the answer turned to yes while the host's voter was silent.
    #[test]
    fn a_silent_node_may_be_on_the_host() {
        let (mut lines, host) = (cluster(), node_or_host("db3").unwrap());
        lines[2..].iter_mut().for_each(|line| line.status.host = "db3".into());
        let can_stop = |lines: &[NodeLine]| obstacle_to_stop(lines, &stopped(&host, lines)).is_none();
        assert!(can_stop(&lines));
        for silent in [1, 2] {
            stop(&mut lines[silent]);
            assert!(!can_stop(&lines), "{silent}");
        }
    }
}
