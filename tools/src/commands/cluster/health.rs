//! `tidelog cluster health`: says in ten lines whether a cluster is healthy, and why not.

use crate::commands::ClusterArgs;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::health::{Health, obstacle_to_stop};
use crate::output::{Output, OutputArgs, Printer};
use crate::roll_call::{self, ClusterName};
use serde::Serialize;
use std::time::Duration;
use tidelog_bench::clock;
use tidelog_types::NodeId;

pub(super) const EXAMPLES: &str = "Examples:
  tidelog cluster health --cluster 127.0.0.1:7101
  tidelog cluster health --can-stop 2 --wait 5min --cluster 127.0.0.1:7101

Exit code 0 if every partition is served with all its replicas, and nothing is slow or stuck. The consistent core counts as a \
partition. With --can-stop: exit code 0 if every partition in which the node votes has a working majority without it.";

/// The most lines of findings. The summary and the answer to `--can-stop` make ten.
const FINDINGS_SHOWN: usize = 8;
const LOOK: Duration = Duration::from_millis(250);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show whether this node can be stopped now, as in a rolling restart
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    can_stop: Option<u64>,
    /// Retry for this long until the answer is yes. The default outlasts an election
    #[arg(long, value_name = "D", default_value = "1s", value_parser = flag::duration)]
    wait: Duration,
    #[command(flatten)]
    output: OutputArgs,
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
        let obstacle = args.can_stop.and_then(|node| obstacle_to_stop(&lines, NodeId(node)));
        let (health, can_stop) = (Health::of(&lines), args.can_stop.map(|_| obstacle.is_none()));
        let is_yes = can_stop.unwrap_or(health.healthy);
        if is_yes || clock::now() >= until {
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
    match (args.can_stop, &answer.obstacle) {
        (Some(node), None) => out.line(format!("node {node} can be stopped"))?,
        (Some(node), Some(why)) => out.line(format!("node {node} must NOT be stopped: {why}"))?,
        (None, _) => {}
    }
    out.flush()
}
