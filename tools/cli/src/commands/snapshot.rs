//! `tidelog snapshot`: snapshots of state machines.

use super::ClusterArgs;
use super::scope::ScopeArgs;
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer};
use serde::Serialize;
use std::io::{IsTerminal, Write};
use std::time::Duration;
use tidelog::internal::request::{AdminReply, Reply};
use tidelog_net::reads::Target;
use tidelog_net::writes::{Completed, RequestQueue};
use tidelog_net::{ClientRequest, Error};
use tidelog_types::{Address, Monotonic, PartitionId};

pub(crate) const EXAMPLES: &str = "Example:
  tidelog snapshot take core --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103

A snapshot saves the state of a state machine, so that a restart need not replay the whole log. It is not a backup: \
for that, see `tidelog backup --help`.";
const TAKE_EXAMPLES: &str = "Examples:
  tidelog snapshot take core --cluster 127.0.0.1:7101,127.0.0.1:7102,127.0.0.1:7103
  tidelog snapshot take core --cluster 127.0.0.1:7101 --output json

Each node in --cluster takes its own snapshot, and reports the last log entry that the snapshot covers. Only \
applications that embed Tidelog have their own state machines. Under `tidelog serve`, the only state machine is the \
consistent core (`core`), the Raft group that stores the cluster's metadata.

Exits with code 1 if any node fails to take a snapshot.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Take a snapshot of a partition's state machine, on each given node
    #[command(after_help = TAKE_EXAMPLES, mut_arg("cluster", |cluster| cluster.help("Addresses of the nodes that should take a snapshot, separated by commas")))]
    Take(Args),
}

#[derive(clap::Args, Debug)]
pub(crate) struct Args {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    scope: ScopeArgs,
    /// How long to wait for the snapshots. Progress is reported on stderr
    #[arg(long, value_name = "DURATION", default_value = "10min", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(Serialize)]
struct SnapshotLine {
    address: String,
    partition: u64,
    taken: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    index: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    bytes: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    error: Option<String>,
}

/// The timeout of a status request.
const STATUS_TIMEOUT: Duration = Duration::from_secs(1);
/// The interval between updates of the progress line on a terminal.
const TERMINAL_PROGRESS_INTERVAL: Duration = Duration::from_secs(1);
/// The interval between progress lines if stderr is a file or a pipe.
const REDIRECTED_PROGRESS_INTERVAL: Duration = Duration::from_secs(3);

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    let Command::Take(args) = command;
    let client = args.cluster.connect()?;
    let partition = args.scope.id_or(&client, 0)?;
    let mut queue = client.raw_queue();
    let mut nodes: Vec<SnapshotNode> = args.cluster.cluster.iter().cloned().map(SnapshotNode::new).collect();
    for (tag, node) in (0..).zip(&nodes) {
        let request = ClientRequest::snapshot(PartitionId(partition), node.target());
        submit(&mut queue, tag, request.within(args.cluster.remaining(args.timeout)))?;
    }
    let node_count = nodes.len() as u64;
    request_statuses(&mut queue, &nodes)?;
    let mut progress = ProgressLine::new(args.timeout);
    let mut completed = Vec::new();
    let mut out = Printer::new();
    while nodes.iter().any(|node| node.outcome.is_none()) {
        queue.wait(Some(progress.interval), &mut completed);
        for Completed { tag, outcome: result, .. } in completed.drain(..) {
            // The snapshot request to the i-th node has the tag `i`, and its status requests `node_count + i`.
            let Some(node) = nodes.get_mut((tag % node_count) as usize) else { continue };
            if tag >= node_count {
                node.last_status = Some(result);
                continue;
            }
            let line = node.outcome.insert(SnapshotLine::new(&node.address, partition, result, args.timeout));
            progress.clear();
            match args.output.output {
                Output::Json => out.object(line)?,
                Output::Text => out.line(line.text())?,
            }
            out.flush()?;
        }
        if progress.is_due() && nodes.iter().any(|node| node.outcome.is_none()) {
            progress.report(partition, &nodes);
            request_statuses(&mut queue, &nodes)?;
        }
    }
    let all_taken = nodes.iter().all(|node| node.outcome.as_ref().is_some_and(|line| line.taken));
    Ok(if all_taken { Exit::Success } else { Exit::Failed })
}

/// Requests the status of the unfinished nodes, for the next update of the [`ProgressLine`]. These requests use the
/// tags after those of the snapshot requests.
fn request_statuses(queue: &mut RequestQueue<Reply>, nodes: &[SnapshotNode]) -> Result<(), Failure> {
    for (tag, node) in (nodes.len() as u64..).zip(nodes).filter(|(_, node)| node.outcome.is_none()) {
        submit(queue, tag, ClientRequest::status(node.target()).within(STATUS_TIMEOUT))?;
    }
    Ok(())
}

fn submit(queue: &mut RequestQueue<Reply>, tag: u64, request: ClientRequest) -> Result<(), Failure> {
    queue
        .request(tag, request)
        .map_err(|_| Failure::failed("--cluster lists more nodes than a client can send requests to at once"))
}

/// A node from which a snapshot was requested.
struct SnapshotNode {
    address: Address,
    /// The result of the snapshot request, once it is known.
    outcome: Option<SnapshotLine>,
    /// The result of the latest status request.
    last_status: Option<Result<Reply, Error>>,
}

impl SnapshotNode {
    fn new(address: Address) -> SnapshotNode {
        SnapshotNode { address, outcome: None, last_status: None }
    }

    fn target(&self) -> Target {
        Target::Address(self.address.clone())
    }

    /// Describes why this node's snapshot is still pending.
    fn pending_reason(&self) -> String {
        let address = &self.address;
        match &self.last_status {
            None => format!("{address} has not responded yet"),
            Some(Ok(Reply::Status(status))) if !status.waiting.is_empty() => {
                format!("{address} is not serving: {}", status.waiting)
            }
            Some(Ok(Reply::Status(status))) if !status.disk_shortfall.is_empty() => {
                format!("{address} is up, but its disk is {}", status.disk_shortfall)
            }
            Some(Ok(_)) => format!("{address} is up, and has not finished the snapshot yet"),
            Some(Err(_)) => format!("{address} cannot be reached"),
        }
    }
}

/// Reports progress on stderr: one updating line on a terminal, or a new line every few seconds elsewhere.
struct ProgressLine {
    is_terminal: bool,
    started_at: Monotonic,
    reported_at: Monotonic,
    interval: Duration,
    timeout: Duration,
}

impl ProgressLine {
    fn new(timeout: Duration) -> ProgressLine {
        let (is_terminal, now) = (std::io::stderr().is_terminal(), clock::now());
        let interval = if is_terminal { TERMINAL_PROGRESS_INTERVAL } else { REDIRECTED_PROGRESS_INTERVAL };
        ProgressLine { is_terminal, started_at: now, reported_at: now, interval, timeout }
    }

    fn is_due(&self) -> bool {
        clock::now().since(self.reported_at) >= self.interval
    }

    fn report(&mut self, partition: u64, nodes: &[SnapshotNode]) {
        self.reported_at = clock::now();
        let (elapsed_s, timeout_s) =
            (self.reported_at.since(self.started_at).as_secs(), self.timeout.as_secs_f64());
        let reasons: Vec<String> =
            nodes.iter().filter(|node| node.outcome.is_none()).map(SnapshotNode::pending_reason).collect();
        let line = format!(
            "waiting for a snapshot of partition {partition} for {elapsed_s} s of {timeout_s} s: {}",
            reasons.join("; ")
        );
        // A closed terminal is no reason to stop waiting.
        let _ = if self.is_terminal {
            write!(std::io::stderr(), "\r\x1b[K{line}")
        } else {
            writeln!(std::io::stderr(), "{line}")
        };
    }

    /// Erases the progress line before a result is printed.
    fn clear(&self) {
        if self.is_terminal {
            let _ = write!(std::io::stderr(), "\r\x1b[K");
        }
    }
}

impl SnapshotLine {
    fn new(
        address: &Address,
        partition: u64,
        result: Result<Reply, Error>,
        timeout: Duration,
    ) -> SnapshotLine {
        let line = SnapshotLine {
            address: address.to_string(),
            partition,
            taken: false,
            index: None,
            generation: None,
            bytes: None,
            error: None,
        };
        match result {
            Ok(Reply::Admin(AdminReply::Snapshot { covered, bytes })) => SnapshotLine {
                taken: true,
                index: Some(covered.index.get()),
                generation: Some(covered.generation.get()),
                bytes: Some(bytes),
                ..line
            },
            Ok(_) => {
                let reason = "unexpected response to a snapshot request from the node: check that it runs the same \
                 version";
                SnapshotLine { error: Some(reason.into()), ..line }
            }
            Err(error @ (Error::Unavailable { .. } | Error::Busy { .. })) => {
                let timeout_s = timeout.as_secs_f64();
                let reason = format!(
                    "no response within {timeout_s} s (--timeout); a snapshot that has started continues in the \
                     background: {error}"
                );
                SnapshotLine { error: Some(reason), ..line }
            }
            Err(error) => SnapshotLine { error: Some(error.to_string()), ..line },
        }
    }

    /// Returns the human-readable line.
    fn text(&self) -> String {
        let address = &self.address;
        match (self.index, self.bytes) {
            (Some(index), Some(0)) => {
                format!("{address}: nothing new since the snapshot that covers entries up to {index}")
            }
            (Some(index), Some(bytes)) => {
                format!("{address}: taken, {bytes} bytes, covers entries up to {index}")
            }
            _ => {
                let reason = self.error.as_deref().unwrap_or("no reason was given");
                format!("{address}: no snapshot was taken: {reason}")
            }
        }
    }
}
