//! `tidelog recover clear-alarm`: clears the alarm `possible_loss`, which is part of each partition's replicated state.

use super::ClusterArgs;
use super::scope::ScopeArgs;
use crate::failure::{Exit, Failure};
use crate::node_survey::{query_all_with_retry, require_response};
use crate::output::{OutputArgs, count};
use crate::possible_loss::AffectedPartition;
use serde::Serialize;
use tidelog::status::PossibleLoss;
use tidelog_net::client::RequestError;
use tidelog_net::client::wire::{Operation, Request};
use tidelog_net::{ClientRequest, Error};

/// The maximum number of requests in flight.
const REQUESTS_MAX: usize = 64;

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog recover clear-alarm --dry-run --cluster 127.0.0.1:7101
  tidelog recover clear-alarm default/0 --cluster 127.0.0.1:7101
  tidelog recover clear-alarm --cluster 127.0.0.1:7101

A partition raises the alarm possible_loss if it may have given up acknowledged records, for example when it has \
truncated a torn write after a power loss. The alarm stays until you clear it, so first check that your applications \
are not missing any records from the offsets that --dry-run lists.

The command clears the alarm of every partition, unless you name a log, a partition or `core`. It changes no records, \
and is safe to repeat. It covers only the partitions that have a replica on a reachable node. If a partition raises \
the alarm again while the command runs, its alarm stays, and the command exits with code 1.";

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    /// List the partitions that have the alarm, without changing anything
    #[arg(long)]
    dry_run: bool,
    #[command(flatten)]
    output: OutputArgs,
}

/// A line of the JSON output.
#[derive(Serialize)]
struct AlarmLine<'a> {
    partition: u64,
    log: &'a str,
    number: u32,
    #[serde(flatten)]
    loss: PossibleLoss,
    cleared: bool,
}

pub(crate) fn run(args: &Args) -> Result<Exit, Failure> {
    let client = args.cluster.connect()?;
    let selected_ids = args.scope.ids(&client)?;
    let reports = query_all_with_retry(&client, &args.cluster.cluster)?;
    require_response(&reports)?;
    let mut replicas = reports.iter().flat_map(|report| &report.status.partitions);
    if let Some(ids) = &selected_ids
        && !replicas.any(|replica| ids.contains(&replica.partition.get()))
    {
        return Err(Failure::failed("no reachable node has a replica of this log or partition")
            .advise("`tidelog partition list` shows the partitions and their nodes"));
    }
    let mut partitions = AffectedPartition::all(reports.iter().map(|report| &report.status));
    partitions.retain(|partition| selected_ids.as_ref().is_none_or(|ids| ids.contains(&partition.id.get())));
    let send = |partition: &AffectedPartition<'_>| {
        let operation = Operation::ClearAlarm { seen: partition.loss.recovery_epoch };
        (!args.dry_run).then(|| client.request(ClientRequest::new(Request::operate(partition.id, operation))))
    };
    let mut errors = Vec::new();
    for chunk in partitions.chunks(REQUESTS_MAX) {
        for (partition, response) in chunk.iter().zip(Vec::from_iter(chunk.iter().map(send))) {
            let error = response.and_then(|response| response.wait().err());
            let cleared = !args.dry_run && error.is_none();
            let &AffectedPartition { id, log, number, loss, .. } = partition;
            let line = AlarmLine { partition: id.get(), log, number, loss, cleared };
            args.output
                .print(&line, format!("{}: {partition}", if cleared { "cleared" } else { "active" }))?;
            errors.extend(error);
        }
    }
    if let Some(error) = errors.first() {
        return Err(failure(errors.len(), error));
    }
    let total = count(partitions.len() as u64, "partition");
    args.output.print_summary(match args.dry_run {
        true => format!("dry run: the alarm of {total} would be cleared. Nothing was changed"),
        false => format!("cleared the alarm of {total}"),
    })?;
    Ok(Exit::Success)
}

fn failure(failed_count: usize, first_error: &Error) -> Failure {
    let subject = format!("cannot clear the alarm of {}", count(failed_count as u64, "partition"));
    match first_error.rejection() {
        Some(RequestError::Diverged { .. }) => {
            Failure::failed(format!("{subject}: a new recovery epoch has raised it again"))
                .advise("check the records again, and then repeat the command")
        }
        _ => Failure::failed(format!("{subject}: {first_error}")),
    }
}
