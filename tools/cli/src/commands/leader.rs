//! `tidelog partition transfer-leader`: transfers the leadership of partitions.

use super::ClusterArgs;
use super::lookup::partition_label;
use super::scope::ScopeArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::node_survey::{NodeReport, query_all};
use crate::output::{FailureCollapser, Output, OutputArgs, Printer, count};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::RequestError;
use tidelog::errors::TransferReason;
use tidelog::internal::request::{AdminReply, Reply};
use tidelog_net::writes::{Completed, RequestQueue};
use tidelog_net::{ClientRequest, Error};
use tidelog_types::{Monotonic, NodeId, PartitionId};

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog partition transfer-leader default/0 --to 2 --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog partition transfer-leader --all --to 2 --cluster 127.0.0.1:7101 --output json
  tidelog partition transfer-leader default --all --cluster 127.0.0.1:7101

Only the leadership moves; no data is copied. Without --to, the current leader chooses the most suitable voting \
replica. During a transfer, writers have to retry, usually for a few milliseconds. If the transfer does not finish \
within an election timeout, the old leader continues to lead.

A transfer that is not possible yet is retried until --timeout, for example while the target is catching up or just \
after an election. Interrupting the command does not cancel a transfer in progress, and it is safe to run the \
command again. It exits with 1 if any transfer fails, and prints the reason.

The output shows the new leader and its generation.";

/// The maximum number of concurrent leadership transfers.
const CONCURRENT_TRANSFERS_MAX: usize = 64;
/// The delay before a rejected transfer is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);
/// The minimum timeout of a retry, however little of `--timeout` remains.
const RETRY_TIMEOUT_MIN: Duration = Duration::from_secs(1);

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    /// Transfer all partitions of the cluster, or of the log. With --to, only those that have a voting replica on that
    /// node
    #[arg(long)]
    all: bool,
    /// The id of the node that should become the leader
    #[arg(long, value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    /// Show the leaders and the planned transfers, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to keep trying for each partition
    #[arg(long, value_name = "DURATION", default_value = "10s", value_parser = flag::duration)]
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

pub(crate) fn run(args: Args) -> Result<Exit, Failure> {
    if args.all == args.scope.partition().is_some() {
        return Err(Failure::usage("this command needs either one partition or --all")
            .advise("write `orders/0` for a partition, or `orders --all` for a log"));
    }
    let client = args.cluster.connect()?;
    // Each partition is paired with a flag that is false if it is known to have no leader.
    let (partitions, labels) = match args.scope.partition() {
        Some(_) if !args.dry_run => {
            let id = args.scope.id(&client)?;
            (vec![(id, true)], BTreeMap::from([(id, args.scope.label(id))]))
        }
        _ => {
            let requested_ids = args.scope.ids(&client)?;
            let reports = query_all(&client, &args.cluster.cluster)?;
            let leaders = current_leaders(&reports, requested_ids, &args)?;
            let labels =
                BTreeMap::from_iter(reports.iter().flat_map(NodeReport::partitions).map(|replica| {
                    let id = replica.partition.get();
                    (id, partition_label(id, &replica.log, replica.number))
                }));
            if args.dry_run {
                return print_plan(&args, &leaders, &labels);
            }
            (leaders.into_iter().map(|(partition, leader)| (partition, leader.is_some())).collect(), labels)
        }
    };
    let total = partitions.len();
    let mut transfers = Transfers::new(&args, client.raw_queue(), partitions);
    let mut printer = TransferPrinter::new(args.output.output, labels);
    let mut completed = Vec::new();
    loop {
        transfers.submit_retries()?;
        transfers.submit_new()?;
        if transfers.is_done() {
            break;
        }
        transfers.wait(&mut completed);
        for Completed { tag: partition, outcome, .. } in completed.drain(..) {
            if let Some(line) = transfers.on_outcome(partition, outcome) {
                printer.print(&line)?;
            }
        }
    }
    let transferred = printer.finish()?;
    if args.all {
        args.output.print_summary(format!("leaderships transferred: {transferred} of {total}"))?;
    }
    Ok(if transferred == total { Exit::Success } else { Exit::Failed })
}

/// Runs up to [`CONCURRENT_TRANSFERS_MAX`] transfers at a time, and retries those that are not possible yet.
struct Transfers<'a> {
    args: &'a Args,
    /// Each request is tagged with its partition's id.
    queue: RequestQueue<Reply>,
    /// The partitions whose transfer has not begun, each with a flag that is false if it is known to have no leader.
    remaining: std::vec::IntoIter<(u64, bool)>,
    /// The start of each unfinished transfer, whether it is in flight or waits for a retry.
    started_at: BTreeMap<u64, Monotonic>,
    partitions_to_retry: Vec<u64>,
    retry_at: Monotonic,
    /// Cleared after the first timeout, so that thousands of partitions do not each wait for a dead target or a missing
    /// leader.
    keep_waiting: bool,
}

impl<'a> Transfers<'a> {
    fn new(args: &'a Args, queue: RequestQueue<Reply>, partitions: Vec<(u64, bool)>) -> Transfers<'a> {
        Transfers {
            args,
            queue,
            remaining: partitions.into_iter(),
            started_at: BTreeMap::new(),
            partitions_to_retry: Vec::new(),
            retry_at: clock::now(),
            keep_waiting: true,
        }
    }

    /// Repeats the rejected transfers, at most once in each [`RETRY_DELAY`].
    fn submit_retries(&mut self) -> Result<(), Failure> {
        if clock::now() < self.retry_at {
            return Ok(());
        }
        for partition in self.partitions_to_retry.drain(..) {
            let elapsed =
                self.started_at.get(&partition).map_or(Duration::ZERO, |start| clock::now().since(*start));
            let timeout = self.args.timeout.saturating_sub(elapsed).max(RETRY_TIMEOUT_MIN);
            submit(&mut self.queue, partition, self.args.to, timeout)?;
        }
        self.retry_at = clock::now().after(RETRY_DELAY);
        Ok(())
    }

    /// Begins as many of the remaining transfers as the limit allows.
    fn submit_new(&mut self) -> Result<(), Failure> {
        while self.started_at.len() < CONCURRENT_TRANSFERS_MAX
            && let Some((partition, has_leader)) = self.remaining.next()
        {
            let timeout = if self.keep_waiting || has_leader { self.args.timeout } else { RETRY_DELAY };
            submit(&mut self.queue, partition, self.args.to, timeout)?;
            self.started_at.insert(partition, clock::now());
        }
        Ok(())
    }

    fn is_done(&self) -> bool {
        self.started_at.is_empty() && self.remaining.as_slice().is_empty()
    }

    /// Waits for responses, which are added to `completed`, or until retries are due.
    fn wait(&mut self, completed: &mut Vec<Completed<Reply>>) {
        if self.partitions_to_retry.len() == self.started_at.len() {
            // No request is in flight, so there is no response to wait for.
            std::thread::park_timeout(RETRY_DELAY);
        } else {
            self.queue.wait((!self.partitions_to_retry.is_empty()).then_some(RETRY_DELAY), completed);
        }
    }

    /// Returns the result of the partition's transfer, or `None` if the transfer will be retried.
    fn on_outcome(&mut self, partition: u64, outcome: Result<Reply, Error>) -> Option<TransferLine> {
        let elapsed = clock::now().since(*self.started_at.get(&partition)?);
        self.keep_waiting &= elapsed < self.args.timeout;
        if self.keep_waiting && is_retryable(&outcome, self.args) {
            self.partitions_to_retry.push(partition);
            return None;
        }
        self.started_at.remove(&partition);
        Some(TransferLine::new(partition, outcome, u64::try_from(elapsed.as_millis()).unwrap_or(u64::MAX)))
    }
}

/// Prints the result of each transfer, and counts the successful ones.
struct TransferPrinter {
    out: Printer,
    output: Output,
    /// The name of each partition in the text output, by its id.
    labels: BTreeMap<u64, String>,
    failures: FailureCollapser,
    transferred: usize,
}

impl TransferPrinter {
    fn new(output: Output, labels: BTreeMap<u64, String>) -> TransferPrinter {
        TransferPrinter {
            out: Printer::new(),
            output,
            labels,
            failures: FailureCollapser::default(),
            transferred: 0,
        }
    }

    fn print(&mut self, line: &TransferLine) -> std::io::Result<()> {
        self.transferred += usize::from(line.transferred == Some(true));
        match self.output {
            Output::Json => self.out.object(line)?,
            Output::Text => {
                let label = &self.labels[&line.partition];
                let failure = line.error.clone().map(|reason| (label.clone(), reason));
                for text in self.failures.record(failure).into_iter().chain(line.success_text(label)) {
                    self.out.line(text)?;
                }
            }
        }
        self.out.flush()
    }

    /// Prints the failures that the collapser still holds back, and returns the number of successful transfers.
    fn finish(mut self) -> std::io::Result<usize> {
        self.failures.record(None).iter().try_for_each(|text| self.out.line(text))?;
        self.out.flush()?;
        Ok(self.transferred)
    }
}

/// Whether a retry may succeed. A transfer that timed out is not retried, because each attempt blocks writers.
fn is_retryable(outcome: &Result<Reply, Error>, args: &Args) -> bool {
    let Err(Error::Rejected(RequestError::NotTransferred { reason, .. })) = outcome else {
        return false;
    };
    match reason {
        TransferReason::ChangeInProgress | TransferReason::Unhealthy | TransferReason::Behind => true,
        TransferReason::OtherLeaderElected => args.to.is_some(),
        _ => false,
    }
}

fn submit(
    queue: &mut RequestQueue<Reply>,
    partition: u64,
    to: Option<u64>,
    timeout: Duration,
) -> Result<(), Failure> {
    let request = ClientRequest::transfer_leadership(PartitionId(partition), to.map(NodeId)).within(timeout);
    queue.request(partition, request).map_err(|_| {
        Failure::failed("cannot submit the leadership transfer: the client's request queue is full")
    })
}

/// Returns the selected partitions, each with its leader in the newest generation that any node reports.
fn current_leaders(
    reports: &[NodeReport],
    requested_ids: Option<BTreeSet<u64>>,
    args: &Args,
) -> Result<BTreeMap<u64, Option<u64>>, Failure> {
    let mut leaders: BTreeMap<u64, (u64, Option<u64>)> = BTreeMap::new();
    for replica in reports.iter().flat_map(|report| report.partitions()) {
        let is_selected = requested_ids
            .as_ref()
            .is_none_or(|requested_ids| requested_ids.contains(&replica.partition.get()))
            && args.to.is_none_or(|to| replica.voters.contains(&NodeId(to)));
        if is_selected {
            let generation_and_leader = leaders.entry(replica.partition.get()).or_default();
            *generation_and_leader =
                (*generation_and_leader).max((replica.generation.get(), replica.leader.map(NodeId::get)));
        }
    }
    if leaders.is_empty() {
        let voter = args.to.map(|to| format!(" in which node {to} is a voter")).unwrap_or_default();
        return Err(Failure::failed(format!(
            "no reachable node has a replica of a matching partition{voter}"
        ))
        .advise("`tidelog status --partitions` shows which nodes are up, and which partitions they have"));
    }
    Ok(leaders.into_iter().map(|(partition, (_, leader))| (partition, leader)).collect())
}

/// Prints the transfers that a dry run would make.
fn print_plan(
    args: &Args,
    leaders: &BTreeMap<u64, Option<u64>>,
    labels: &BTreeMap<u64, String>,
) -> Result<Exit, Failure> {
    let mut out = Printer::new();
    for (&partition, &leader) in leaders {
        let to = args.to.map_or("the most suitable voter".to_owned(), |to| format!("node {to}"));
        let text = match leader {
            Some(leader) if args.to == Some(leader) => format!("node {leader} is already the leader"),
            Some(leader) => format!("node {leader} leads, and would transfer the leadership to {to}"),
            None => "no leader is known, so there is nothing to transfer".to_owned(),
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
            Output::Text => out.line(format!("{}: {text}", labels[&partition]))?,
        }
    }
    out.flush()?;
    let transfer_count = leaders.values().flatten().filter(|leader| args.to != Some(**leader)).count();
    args.output.print_summary(format!(
        "dry run: {transfer_count} of {} would be transferred. Nothing was changed",
        count(leaders.len() as u64, "leadership")
    ))?;
    Ok(if leaders.values().all(Option::is_some) { Exit::Success } else { Exit::Failed })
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
                let reason =
                    "unexpected response to the transfer request: check that the node runs the same version";
                TransferLine { error: Some(reason.into()), ..line }
            }
            Err(error) => TransferLine { error: Some(error.to_string()), ..line },
        }
    }

    /// Returns the text line for a successful transfer, or `None` if it failed.
    fn success_text(&self, label: &str) -> Option<String> {
        let leader = self.leader?;
        let generation = self.generation?;
        let took_ms = self.took_ms?;
        Some(format!("{label}: node {leader} leads, in generation {generation} ({took_ms} ms)"))
    }
}
