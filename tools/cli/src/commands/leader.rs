//! `tidelog leader`: moves the leadership of partitions.

use super::ClusterArgs;
use super::log::LogArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Failures, Output, OutputArgs, Printer, count};
use serde::Serialize;
use std::collections::BTreeMap;
use std::time::Duration;
use tidelog::RequestError;
use tidelog::errors::TransferReason;
use tidelog::internal::request::{AdminReply, Reply};
use tidelog_net::writes::{Completed, RequestQueue};
use tidelog_net::{Client, ClientRequest, Error};
use tidelog_types::{NodeId, PartitionId};

pub(crate) const EXAMPLES: &str = "Example:
  tidelog leader transfer --partition 0 --to 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103";
const TRANSFER_EXAMPLES: &str = "Examples:
  tidelog leader transfer --partition 0 --to 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog leader transfer --all --to 2 --cluster 127.0.0.1:7101 --output json
  tidelog leader transfer --log default --partition 0 --cluster 127.0.0.1:7101

Without --to, the leader chooses the voter that is best placed. A leader that cannot transfer its leadership yet is asked again until --timeout:
it may just have been elected, or the target may be catching up. Writers are told to try again for some milliseconds, at most for an
election time-out; then the old leader leads on. Repeat the command if it was interrupted: a transfer that is under way goes on.
Exit code 1 if a leadership is not where it was asked to be; the message says why.";

/// Most partitions whose leaderships move at once.
const AT_ONCE: usize = 64;
/// Time before leaders that have refused are asked again.
const AGAIN_AFTER: Duration = Duration::from_millis(50);
/// The minimum time-out of a retry, however little of `--timeout` is left.
const LAST_TRY: Duration = Duration::from_secs(1);

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Transfer the leadership of one partition, or of all, to another voter
    #[command(after_help = TRANSFER_EXAMPLES)]
    Transfer(Args),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    log: LogArgs,
    /// The partition
    #[arg(long, value_name = "P", value_parser = crate::flag::partition, required_unless_present = "all", conflicts_with = "all")]
    partition: Option<u64>,
    /// All partitions of the cluster, or of --log; with --to, those that have a replica on that node
    #[arg(long)]
    all: bool,
    /// The node that is to lead
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    /// Show the leaders and the planned transfers, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to try for each partition
    #[arg(long, value_name = "D", default_value = "10s", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct TransferLine {
    partition: u64,
    /// Whether the transfer succeeded. `None` in a dry run.
    #[serde(skip_serializing_if = "Option::is_none")]
    transferred: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    leader: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    took_ms: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let Command::Transfer(args) = command;
    let client = args.cluster.connect()?;
    // Each partition comes with whether it may have a known leader.
    let mut partitions = match args.partition {
        Some(partition) if !args.dry_run => vec![(args.log.id(&client, partition)?, true)],
        _ => {
            let leaders = leaders(&client, &args)?;
            if args.dry_run {
                return plan(&args, &leaders);
            }
            leaders.into_iter().map(|(partition, leader)| (partition, leader.is_some())).collect()
        }
    };
    partitions.reverse();
    let mut queue = client.raw_queue();
    let (mut begun, mut done) = (BTreeMap::new(), Vec::new());
    let mut out = Printer::new();
    let (total, mut moved, mut failures) = (partitions.len(), 0, Failures::default());
    // Cleared after the first time-out, so that thousands of partitions do not each wait for a dead target or a leader.
    let mut patient = true;
    let (mut refused, mut again_at) = (Vec::new(), clock::now());
    loop {
        if clock::now() >= again_at {
            refused.drain(..).try_for_each(|partition| {
                let spent = begun.get(&partition).map_or(Duration::ZERO, |since| clock::now().since(*since));
                submit(&mut queue, partition, args.to, args.timeout.saturating_sub(spent).max(LAST_TRY))
            })?;
            again_at = clock::now().after(AGAIN_AFTER);
        }
        while begun.len() < AT_ONCE
            && let Some((partition, is_led)) = partitions.pop()
        {
            submit(
                &mut queue,
                partition,
                args.to,
                if patient || is_led { args.timeout } else { AGAIN_AFTER },
            )?;
            begun.insert(partition, clock::now());
        }
        if begun.is_empty() {
            break;
        }
        if refused.len() == begun.len() {
            std::thread::park_timeout(AGAIN_AFTER);
        } else {
            queue.wait((!refused.is_empty()).then_some(AGAIN_AFTER), &mut done);
        }
        for Completed { tag: partition, outcome, .. } in done.drain(..) {
            let Some(took) = begun.get(&partition).map(|since| clock::now().since(*since)) else { continue };
            patient &= took < args.timeout;
            if patient && is_retryable(&outcome, &args) {
                refused.push(partition);
                continue;
            }
            begun.remove(&partition);
            let line =
                TransferLine::new(partition, outcome, u64::try_from(took.as_millis()).unwrap_or(u64::MAX));
            moved += usize::from(line.transferred == Some(true));
            match args.output.output {
                Output::Json => out.object(&line)?,
                Output::Text => {
                    let failed =
                        line.error.clone().map(|why| (format!("partition {}", PartitionId(partition)), why));
                    failures
                        .next(failed)
                        .into_iter()
                        .chain(line.success())
                        .try_for_each(|line| out.line(line))?;
                }
            }
            out.flush()?;
        }
    }
    failures.next(None).iter().try_for_each(|line| out.line(line))?;
    out.flush()?;
    if args.all {
        args.output.sum_up(format!("leaderships transferred: {moved} of {total}"))?;
    }
    Ok(if moved == total { Exit::Done } else { Exit::Failed })
}

/// Whether a retry may succeed. A transfer that timed out has blocked writers, and is not retried.
fn is_retryable(outcome: &Result<Reply, Error>, args: &Args) -> bool {
    let Err(Error::Refused(RequestError::NotTransferred { reason, .. })) = outcome else {
        return false;
    };
    match reason {
        TransferReason::Changing | TransferReason::Unsteady | TransferReason::Behind => true,
        TransferReason::Overtaken => args.to.is_some(),
        _ => false,
    }
}

fn submit(
    queue: &mut RequestQueue<Reply>,
    partition: u64,
    to: Option<u64>,
    time: Duration,
) -> Result<(), Failure> {
    let request = ClientRequest::transfer_leadership(PartitionId(partition), to.map(NodeId)).within(time);
    queue
        .request(partition, request)
        .map_err(|_| Failure::failed("more partitions are to move than a client asks for at a time"))
}

/// Returns the selected partitions, each with its leader as far as the nodes know it.
fn leaders(client: &Client, args: &Args) -> Result<BTreeMap<u64, Option<u64>>, Failure> {
    let named = args.log.ids(client, args.partition)?;
    let lines = crate::roll_call::ask_all(client, &args.cluster.cluster)?;
    let mut leaders: BTreeMap<u64, (u64, Option<u64>)> = BTreeMap::new();
    for p in lines.iter().flat_map(|line| line.partitions()) {
        let meant = named.as_ref().is_none_or(|named| named.contains(&p.partition.get()))
            && args.to.is_none_or(|to| p.voters.contains(&NodeId(to)));
        if meant {
            let known = leaders.entry(p.partition.get()).or_default();
            *known = (*known).max((p.generation.get(), p.leader.map(NodeId::get)));
        }
    }
    if leaders.is_empty() {
        let voter = args.to.map(|to| format!(" in which node {to} votes")).unwrap_or_default();
        return Err(Failure::failed(format!(
            "no node that answers has a replica of such a partition{voter}"
        ))
        .advise("see with `tidelog status --partitions` which nodes run, and which partitions they have"));
    }
    Ok(leaders.into_iter().map(|(partition, (_, leader))| (partition, leader)).collect())
}

/// Prints the transfers of a dry run.
fn plan(args: &Args, leaders: &BTreeMap<u64, Option<u64>>) -> Result<Exit, Failure> {
    let mut out = Printer::new();
    for (&partition, &leader) in leaders {
        let to = args.to.map_or("the voter that is best placed".to_owned(), |to| format!("node {to}"));
        let text = match leader {
            Some(leader) if args.to == Some(leader) => format!("node {leader} leads already"),
            Some(leader) => format!("node {leader} leads, and would transfer the leadership to {to}"),
            None => "no leader is known: nothing can be transferred".to_owned(),
        };
        match args.output.output {
            Output::Json => out.object(&TransferLine {
                partition,
                transferred: None,
                leader,
                generation: None,
                took_ms: None,
                error: None,
            })?,
            Output::Text => out.line(format!("partition {}: {text}", PartitionId(partition)))?,
        }
    }
    out.flush()?;
    let moving = leaders.values().flatten().filter(|leader| args.to != Some(**leader)).count();
    args.output.sum_up(format!(
        "dry run: {moving} of {} would be transferred. Nothing was changed",
        count(leaders.len() as u64, "leadership")
    ))?;
    Ok(if leaders.values().all(Option::is_some) { Exit::Done } else { Exit::Failed })
}

impl TransferLine {
    fn new(partition: u64, outcome: Result<Reply, Error>, took_ms: u64) -> TransferLine {
        let line = TransferLine {
            partition,
            transferred: Some(false),
            leader: None,
            generation: None,
            took_ms: Some(took_ms),
            error: None,
        };
        match outcome {
            Ok(Reply::Admin(AdminReply::Transferred { leader, generation })) => TransferLine {
                transferred: Some(true),
                leader: Some(leader.get()),
                generation: Some(generation.get()),
                ..line
            },
            Ok(_) => {
                let why = "the node's answer is not that of a transfer: is it of this version?";
                TransferLine { error: Some(why.into()), ..line }
            }
            Err(error) => TransferLine { error: Some(error.to_string()), ..line },
        }
    }

    /// Returns the text for a transfer that has succeeded.
    fn success(&self) -> Option<String> {
        let (leader, generation, took) = (self.leader?, self.generation?, self.took_ms?);
        Some(format!(
            "partition {}: node {leader} leads, in generation {generation} ({took} ms)",
            PartitionId(self.partition)
        ))
    }
}
