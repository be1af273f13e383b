//! `tidelog partition`: shows and changes the placement of partitions, and changes their membership directly in
//! emergencies.
//!
//! The consistent core manages the placement, and records it in the versioned partition map. During a move, the target
//! node joins as a learner, catches up, and then becomes a voter instead of the source node.

use super::forecast::{self, DryRunArgs};
use super::{
    ClusterArgs, LEADER_TIMEOUT, Members, MembersClient, MoveOptionArgs, Nodes, POLL_INTERVAL,
    REQUEST_TIMEOUT, format_nodes, print_done, reconfigure_to, requests,
};
use crate::clock;
use crate::commands::confirmation::{DestructiveArgs, YesArgs};
use crate::commands::leader;
use crate::commands::lookup::{CACHED_CATALOG_TIMEOUT, open_log, partition_label};
use crate::commands::scope::{ScopeArgs, one_partition};
use crate::failure::{Exit, Failure};
use crate::logging;
use crate::node_survey::reachable_statuses;
use crate::output::{Output, OutputArgs, Printer, count, human_size, or_dash};
use crate::progress::{WaitIndicator, estimate_time_left};
use serde::Serialize;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::internal::request::{Reply, RequestError};
use tidelog_metadata::{Command as CoreCommand, HashRing};
use tidelog_net::client::placement::{Members as PlacedMembers, NodeView, PartitionView};
use tidelog_net::reads::Target;
use tidelog_net::{ClientRequest, Error};
use tidelog_types::limits::PARTITIONS_MAX;
use tidelog_types::{LogId, LogName, NodeId, PartitionId};

/// How long the leaders of a new cluster may take to report the members of their partitions. Until they have, a move is
/// rejected as unavailable, and is retried.
const MEMBERS_REPORT_TIMEOUT: Duration = Duration::from_secs(10);

pub(crate) const EXAMPLES: &str = "Examples:
  tidelog partition list --cluster 127.0.0.1:7101
  tidelog partition explain default/0 --cluster 127.0.0.1:7101

A log consists of partitions, and each partition is a Raft group with replicas on several nodes. The cluster places \
and balances the replicas by itself, so you need these commands only to inspect or override its choices.";
const LIST_EXAMPLES: &str = "Examples:
  tidelog partition list --cluster 127.0.0.1:7101
  tidelog partition list default --moving --cluster 127.0.0.1:7101 --output json

The placement comes from the consistent core. The core moves \
replicas automatically when nodes join, leave or are drained. Voters elect the leader and form the quorum; \
learners receive the log but do not vote. `tidelog status --partitions` shows the members as each replica sees them, \
also for the core.";
const EXPLAIN_EXAMPLES: &str = "Examples:
  tidelog partition explain default/0 --cluster 127.0.0.1:7101
  tidelog partition explain default --routing-key customer-7 --cluster 127.0.0.1:7101

Shows why the partition is on its current nodes and not on others. For each node, it lists the host, the zone, the \
number of replicas, the disk usage, whether the node is drained, and its rank in the partition's order of preference \
(1 is the first choice).";
const MOVE_EXAMPLES: &str = "Examples:
  tidelog partition move default/0 --from 1 --to 4 --wait --cluster 127.0.0.1:7101
  tidelog partition move default/0 --cancel --cluster 127.0.0.1:7101

In the first example, node 4 first copies the partition as a learner (a non-voting replica), and then replaces node 1 as a \
voter. It needs a fourth node, as in `tidelog dev -n 4`. Without --wait, follow the progress with \
`tidelog partition list --moving`.

The cluster may later move the partition again to balance the load, or start a cancelled move again. To prevent that, run \
`tidelog cluster set --balancing off` first.";
const FORGET_EXAMPLES: &str = "Example:
  tidelog partition forget 0 3 --cluster 127.0.0.1:7101

If a node was offline while its replica was removed from a partition, it deletes the replica once two other nodes \
confirm the removal. If only one member is left to confirm it, `tidelog status` reports that, and this command gives \
the second confirmation. The node rejects the command if no other node reports the removal.";
const FORGET_STATE_EXAMPLES: &str = "Example:
  tidelog partition forget-state default/0 --cluster 127.0.0.1:7101

Use this command after you have removed an application's state machine from all nodes. Once a partition has had a \
state machine, moves, trims and backups protect its state, even while no node runs it. This command ends that \
protection, so the state may then be lost permanently. It has no lasting effect while a replica still runs the state \
machine.";

const RECONFIGURE_EXAMPLES: &str = "Examples:
  ID=$(tidelog partition list 0 --cluster 127.0.0.1:7101 -o json | jq .configuration)
  tidelog partition reconfigure 0 --expect $ID --voters 1,2,3 --dry-run --cluster 127.0.0.1:7101
  tidelog partition reconfigure 0 --expect $ID --voters 1,2,3 --cluster 127.0.0.1:7101

Normally, use `tidelog partition move`. This command is for emergencies: it ignores zones, and works without the \
consistent core.

First read the partition's configuration id with `tidelog partition list --output json`, and pass it as --expect. If \
that id is out of date, the command fails and prints the current members with their id. New voters \
join as learners, and are promoted when they have nearly caught up. If the command is interrupted, read the id again \
and repeat the command.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// Show the nodes and the leader of each partition, and moves
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Transfer the leadership of partitions to another voter
    #[command(after_help = leader::EXAMPLES)]
    TransferLeader(leader::Args),
    /// Explain the placement of a partition
    #[command(after_help = EXPLAIN_EXAMPLES)]
    Explain(ExplainArgs),
    /// Move a replica to another node, or cancel a move
    #[command(after_help = MOVE_EXAMPLES)]
    Move(MoveArgs),
    /// Set the voters and learners directly, in an emergency
    #[command(after_help = RECONFIGURE_EXAMPLES)]
    Reconfigure(ReconfigureArgs),
    /// Delete a leftover replica that was removed from its partition
    #[command(after_help = FORGET_EXAMPLES)]
    Forget(ForgetArgs),
    /// Declare that a partition no longer has a state machine
    #[command(after_help = FORGET_STATE_EXAMPLES)]
    ForgetState(ForgetStateArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Show only partitions that are moving
    #[arg(long)]
    moving: bool,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ExplainArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Select the partition that this routing key maps to, in LOG or in the log `default`
    #[arg(long, value_name = "KEY")]
    routing_key: Option<String>,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
#[command(mut_arg("scope", one_partition))]
pub(crate) struct MoveArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Id of the node that has the replica
    #[arg(long, value_name = "NODE", required_unless_present = "cancel", value_parser = clap::value_parser!(u64).range(1..))]
    from: Option<u64>,
    /// Id of the node to move the replica to
    #[arg(long, value_name = "NODE", required_unless_present = "cancel", value_parser = clap::value_parser!(u64).range(1..))]
    to: Option<u64>,
    /// Cancel the partition's move that is in progress, whether you or the cluster started it
    #[arg(long, conflicts_with_all = ["from", "to", "wait"])]
    cancel: bool,
    /// Wait until the replica has moved, and show the progress
    #[arg(long, conflicts_with = "dry_run")]
    wait: bool,
    #[command(flatten)]
    dry_run_args: DryRunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
    /// How long to wait for the move, with --wait. The move continues after a timeout
    #[arg(long, value_name = "DURATION", default_value = "10min", requires = "wait", value_parser = crate::flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
#[command(mut_arg("scope", one_partition))]
pub(crate) struct ReconfigureArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Current configuration id, from `tidelog partition list`. The command fails if the membership has changed
    /// since
    #[arg(long, value_name = "ID")]
    expect: u64,
    /// Node ids of all voters after the change, separated by commas
    #[arg(long, value_name = "NODES", value_delimiter = ',', required = true, value_parser = clap::value_parser!(u64).range(1..))]
    voters: Vec<u64>,
    /// Node ids of all learners (non-voting replicas) after the change, separated by commas
    #[arg(long, value_name = "NODES", value_delimiter = ',', value_parser = clap::value_parser!(u64).range(1..))]
    learners: Vec<u64>,
    /// Allow fewer voters than the log's replication factor
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    options: MoveOptionArgs,
}

#[derive(clap::Args, Debug)]
#[command(mut_arg("scope", |scope| one_partition(scope).index(1)), mut_arg("node", |node| node.index(2)))]
pub(crate) struct ForgetArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    /// Id of the node that has the replica
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    #[command(flatten)]
    destructive: DestructiveArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
#[command(mut_arg("scope", one_partition))]
pub(crate) struct ForgetStateArgs {
    #[command(flatten)]
    scope: ScopeArgs,
    #[command(flatten)]
    dry_run_args: DryRunArgs,
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    yes: YesArgs,
}

/// The output of `partition forget`.
#[derive(Serialize)]
struct ForgetOutput {
    partition: u64,
    node: u64,
}

/// The placement of a partition, according to the consistent core.
#[derive(Serialize)]
struct PlacementLine {
    partition: u64,
    /// The name of the partition's log, or the log's ID if the name is not known.
    log: String,
    /// The number of the partition in its log.
    number: u32,
    voters: Nodes,
    learners: Nodes,
    /// The ID of the partition's membership configuration.
    configuration: u64,
    /// The node that leads the partition, if one is known and reachable.
    leader: Option<u64>,
    /// Whether the partition feeds a state machine.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    state_machine: bool,
    /// The log-only nodes: those that are known not to run that state machine.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    log_only_nodes: Nodes,
    #[serde(skip_serializing_if = "Option::is_none")]
    moves: Option<Move>,
}

/// A move that is in progress.
#[derive(Serialize)]
struct Move {
    /// The voters after the move.
    voters: Nodes,
    reason: String,
    /// The target nodes of the move whose disks are full.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    waits_for_space: Nodes,
    /// The size of the partition, as last reported by its leader.
    bytes: u64,
    /// The bytes that remain to be copied to the new replica, once the copy has started.
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining_bytes: Option<u64>,
    /// The estimated time to copy those bytes at the current rate, if the copy is making progress.
    #[serde(skip_serializing_if = "Option::is_none")]
    remaining_ms: Option<u64>,
}

impl PlacementLine {
    /// Builds the line for a partition. `full_nodes` are the nodes whose disks are full.
    fn new(view: &PartitionView, logs: &LogNames, full_nodes: &Nodes) -> PlacementLine {
        let to_set = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
        let moves = view.move_request.as_ref().map(|request| Move {
            voters: to_set(&request.to.voters),
            reason: request.reason.to_string(),
            waits_for_space: &to_set(&request.targets_and_sources().0) & full_nodes,
            bytes: view.bytes,
            remaining_bytes: None,
            remaining_ms: None,
        });
        PlacementLine {
            partition: view.partition.get(),
            log: match logs.get(&view.log) {
                Some(name) => name.clone(),
                None if view.partition.get() < PARTITIONS_MAX => LogName::DEFAULT.into(),
                None => view.log.to_string(),
            },
            number: view.number,
            voters: to_set(&view.members.voters),
            learners: to_set(&view.members.learners),
            configuration: view.members.position.index.get(),
            leader: None,
            state_machine: view.state_machines.has_state_machine,
            log_only_nodes: to_set(&view.state_machines.log_only_nodes),
            moves,
        }
    }

    const COLUMNS: [&str; 6] = ["partition", "id", "leader", "voters", "learners", "notes"];

    fn cells(&self) -> Vec<String> {
        vec![
            format!("{}/{}", self.log, self.number),
            self.partition.to_string(),
            or_dash(self.leader),
            format_nodes(&self.voters),
            or_dash((!self.learners.is_empty()).then(|| format_nodes(&self.learners))),
            self.notes().join("; "),
        ]
    }

    fn text(&self) -> String {
        let members = Members { voters: self.voters.clone(), learners: self.learners.clone() };
        let leader = self.leader.map_or(String::new(), |node| format!(", led by node {node}"));
        let notes = String::from_iter(self.notes().iter().map(|note| format!("; {note}")));
        format!(
            "{}: {}{leader}{notes}",
            partition_label(self.partition, &self.log, self.number),
            members.text()
        )
    }

    /// Describes the partition's state machine and its move, if it has them.
    fn notes(&self) -> Vec<String> {
        let moves = self.moves.as_ref().map(|moves| {
            let wait_text = match moves.waits_for_space.is_empty() {
                true => String::new(),
                false => format!("; waiting for disk space on node {}", format_nodes(&moves.waits_for_space)),
            };
            let eta_text = moves
                .remaining_ms
                .map_or(String::new(), |ms| format!(", about {}", crate::health::format_age(ms)));
            let remaining = moves
                .remaining_bytes
                .map_or(String::new(), |remaining| format!("; {} to copy{eta_text}", human_size(remaining)));
            format!(
                "moving to {}, because {}{wait_text}{remaining}",
                format_nodes(&moves.voters),
                moves.reason
            )
        });
        let state = self.state_machine.then(|| match self.log_only_nodes.is_empty() {
            true => "has a state machine".into(),
            false => format!(
                "has a state machine, which does not run on node {}",
                format_nodes(&self.log_only_nodes)
            ),
        });
        state.into_iter().chain(moves).collect()
    }
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::List(args) => list(&args),
        Command::TransferLeader(args) => leader::run(args),
        Command::Explain(args) => explain(&args),
        Command::Move(args) => match args.from.zip(args.to) {
            Some((from, to)) => move_replica(&args, from, to),
            None => cancel(&args),
        },
        Command::Reconfigure(args) => reconfigure(&args),
        Command::Forget(args) => forget(&args),
        Command::ForgetState(args) => forget_state(&args),
    }
}

/// Returns the nodes whose disks are full, which get no new replicas.
fn fetch_full_nodes(cluster: &MembersClient<'_>) -> Result<Nodes, Failure> {
    let full_nodes = cluster.client.consistent_core().full_nodes().wait().map_err(Failure::failed)?;
    Ok(full_nodes.into_iter().map(NodeId::get).collect())
}

/// Returns the leader of each partition that has a reachable one. The placement is useful without the leaders, so an
/// error yields an empty map.
fn fetch_leaders(cluster: &MembersClient<'_>) -> BTreeMap<u64, u64> {
    let views = cluster.fetch_views(None).unwrap_or_default();
    views.iter().map(|view| (view.partition, view.leader)).collect()
}

fn no_such_partition(partition: PartitionId) -> Failure {
    Failure::failed(format!("the cluster has no partition {partition}"))
        .advise("`tidelog partition list` shows the partitions")
}

type LogNames = BTreeMap<LogId, String>;

fn list(args: &ListArgs) -> Result<Exit, Failure> {
    let cluster = MembersClient::connect(&args.cluster)?;
    let core = cluster.client.consistent_core();
    let selected_id = args.scope.partition().map(|_| args.scope.id(&cluster.client)).transpose()?;
    let selected_log = args.scope.open(&cluster.client)?.map(|log| log.id());
    let (mut views, logs) = match core.partitions().wait() {
        Ok(views) => (views, cluster.log_names()),
        // Every node has a copy of the partition map, so fall back to a possibly stale read.
        Err(error) => {
            let stale_views = core.partitions_stale().wait().map_err(|_| Failure::failed(&error))?;
            logging::eprint_line(&format!(
                "warning: showing one node's copy of the placement, which may be stale: \
             {error}"
            ));
            (stale_views, LogNames::new())
        }
    };
    views.retain(|view| selected_log.is_none_or(|selected_log| view.log == selected_log));
    views.retain(|view| selected_id.is_none_or(|selected_id| view.partition.get() == selected_id));
    // The consistent core always exists, although it is not in the partition map.
    if let Some(partition) = selected_id.map(PartitionId)
        && partition != PartitionId::CORE
        && views.is_empty()
    {
        return Err(no_such_partition(partition));
    }
    let any_moving = views.iter().any(|view| view.move_request.is_some());
    let full_nodes = if any_moving { fetch_full_nodes(&cluster)? } else { Nodes::new() };
    let copy_work = if any_moving && args.moving { remaining_copy_work(&cluster) } else { BTreeMap::new() };
    views.retain(|view| !args.moving || view.move_request.is_some());
    let leaders = if views.is_empty() { BTreeMap::new() } else { fetch_leaders(&cluster) };
    let mut lines = Vec::new();
    for view in &views {
        let mut line = PlacementLine::new(view, &logs, &full_nodes);
        line.leader = leaders.get(&line.partition).copied();
        if let Some((moves, (bytes, eta))) = line.moves.as_mut().zip(copy_work.get(&view.partition)) {
            (moves.remaining_bytes, moves.remaining_ms) =
                (Some(*bytes), eta.map(|eta| eta.as_millis() as u64));
        }
        lines.push(line);
    }
    args.output.print_table(&PlacementLine::COLUMNS, &lines, PlacementLine::cells)?;
    Ok(Exit::Success)
}

/// Returns the bytes that remain to be copied to the learners of each partition, and the estimated time for that. The
/// leaders are sampled twice, one second apart, to measure the rate.
fn remaining_copy_work(cluster: &MembersClient<'_>) -> BTreeMap<PartitionId, (u64, Option<Duration>)> {
    let sample = || {
        let replicas = cluster.nodes().into_iter().flatten().flat_map(|node| node.partitions);
        let learner_lag = |replica: tidelog::status::PartitionStatus| {
            let learners =
                replica.followers.iter().filter(|follower| replica.learners.contains(&follower.node));
            Some((
                replica.partition,
                learners.map(|learner| learner.bytes_behind.unwrap_or(replica.bytes)).max()?,
            ))
        };
        (BTreeMap::from_iter(replicas.filter_map(learner_lag)), clock::now())
    };
    let (first_sample, first_sampled_at) = sample();
    if !first_sample.is_empty() {
        std::thread::park_timeout(Duration::from_secs(1));
    }
    let (second_sample, now) = sample();
    let eta = |id, remaining_bytes| {
        estimate_time_left(*first_sample.get(&id)?, remaining_bytes, now.since(first_sampled_at))
    };
    second_sample
        .into_iter()
        .map(|(id, remaining_bytes)| (id, (remaining_bytes, eta(id, remaining_bytes))))
        .collect()
}

/// Returns the consistent core's current view of a partition.
fn fetch_view(cluster: &MembersClient<'_>, partition: u64) -> Result<Option<PartitionView>, Failure> {
    let views = cluster.client.consistent_core().partitions().wait().map_err(Failure::failed)?;
    Ok(views.into_iter().find(|view| view.partition.get() == partition))
}

/// Returns a message if the move is already complete or in progress, or `None` if it still has to be requested.
fn already_moved_message(view: &PartitionView, from: u64, to: u64) -> Option<String> {
    let partition = view.partition;
    let reflects_move = |members: &PlacedMembers| {
        members.voters.contains(&NodeId(to)) && !members.voters.contains(&NodeId(from))
    };
    match &view.move_request {
        Some(request) if reflects_move(&request.to) => {
            Some(format!("partition {partition} is already moving from node {from} to node {to}"))
        }
        None if reflects_move(&view.members) => Some(format!(
            "partition {partition} already has a replica on node {to}, and none on node {from}: nothing to move"
        )),
        _ => None,
    }
}

fn move_replica(args: &MoveArgs, from: u64, to: u64) -> Result<Exit, Failure> {
    let cluster = MembersClient::connect(&args.cluster)?;
    let partition = args.scope.id(&cluster.client)?;
    if let Some(text) =
        fetch_view(&cluster, partition)?.and_then(|view| already_moved_message(&view, from, to))
    {
        return match args.wait {
            true => watch_move(&cluster, partition, from, to, args),
            false => print_done(&args.output, cluster.map_version()?, &text),
        };
    }
    cluster.check_member(to)?;
    if !reachable_statuses(&cluster.client, &cluster.args.cluster)?.iter().any(|node| node.node.get() == to) {
        return Err(Failure::failed(format!("node {to} is unreachable, so it cannot receive the replica"))
            .advise("start the node first"));
    }
    if args.dry_run_args.dry_run {
        let command =
            CoreCommand::Move { partition: PartitionId(partition), from: NodeId(from), to: NodeId(to) };
        return forecast::print_dry_run(&cluster, &args.output, [command]);
    }
    let core = cluster.client.consistent_core();
    let deadline = clock::now().after(MEMBERS_REPORT_TIMEOUT);
    let map_version = loop {
        match core.move_replica(PartitionId(partition), NodeId(from), NodeId(to)).wait() {
            Err(Error::Rejected(RequestError::Unavailable { .. })) if clock::now() < deadline => {
                std::thread::park_timeout(POLL_INTERVAL);
            }
            result => break result.map_err(Failure::failed)?,
        }
    };
    if args.wait {
        return watch_move(&cluster, partition, from, to, args);
    }
    print_done(
        &args.output,
        map_version,
        &format!("partition {partition} is moving from node {from} to node {to}"),
    )
}

/// Waits for a move to finish. Progress is shown as the number of entries that the new replica is missing.
fn watch_move(
    cluster: &MembersClient<'_>,
    partition: u64,
    from: u64,
    to: u64,
    args: &MoveArgs,
) -> Result<Exit, Failure> {
    let deadline = clock::now().after(args.cluster.remaining(args.timeout));
    let status = |node: NodeId| {
        let request = ClientRequest::status_from(Target::Node(node), PartitionId(partition));
        let Ok(Reply::Status(status)) = cluster.client.request(request.within(LEADER_TIMEOUT)).wait() else {
            return None;
        };
        Some(status)
    };
    // Returns the reason that a node reports for why the move cannot proceed.
    let blocker_reported_by = |node: &NodeId| {
        let mut waits = status(*node)?.waits.into_iter();
        let wait =
            waits.find(|wait| wait.kind == "move" && wait.partition == Some(PartitionId(partition)))?;
        Some(format!("partition {partition} is waiting for {}", wait.waits_for))
    };
    let high_water = |node: NodeId| {
        Some(
            status(node)?
                .partitions
                .iter()
                .find(|replica| replica.partition.get() == partition)
                .map_or(0, |replica| replica.high_water.get()),
        )
    };
    let mut indicator = WaitIndicator::new();
    while let Some(view) =
        fetch_view(cluster, partition)?.filter(|view| already_moved_message(view, from, to).is_some())
    {
        if view.move_request.is_none() {
            drop(indicator);
            let text = format!("partition {partition} has moved from node {from} to node {to}");
            return print_done(&args.output, cluster.map_version()?, &text);
        }
        let max_high_water = view.members.voters.iter().filter_map(|node| high_water(*node)).max();
        let missing_entries = high_water(NodeId(to))
            .zip(max_high_water)
            .map(|(target_high_water, max_high_water)| max_high_water.saturating_sub(target_high_water));
        let blocker = view
            .members
            .voters
            .iter()
            .filter(|_| view.state_machines.has_state_machine)
            .find_map(blocker_reported_by);
        let reason = match missing_entries {
            _ if let Some(blocker) = blocker => blocker,
            None => format!("cannot reach node {to}, or cannot reach any voter of partition {partition}"),
            Some(0) => format!("node {to} is becoming a voter of partition {partition}"),
            Some(missing_entries) => {
                format!("node {to} is {missing_entries} entries behind in partition {partition}")
            }
        };
        indicator.report(&reason, missing_entries);
        if clock::now() >= deadline {
            return Err(requests::to_failure(Error::Unknown { reason }));
        }
        std::thread::park_timeout(POLL_INTERVAL);
    }
    // The move is neither complete nor in progress, so it has been cancelled.
    let is_log_only =
        fetch_view(cluster, partition)?.is_some_and(|view| view.state_machines.is_log_only(NodeId(to)));
    let reason = if is_log_only { ", because that node does not run its state machine" } else { "" };
    Err(Failure::failed(format!("the move of partition {partition} to node {to} was cancelled{reason}"))
        .advise(format!("`tidelog partition explain {partition}` shows where the partition is, and why")))
}

fn cancel(args: &MoveArgs) -> Result<Exit, Failure> {
    let cluster = MembersClient::connect(&args.cluster)?;
    let partition = args.scope.id(&cluster.client)?;
    if args.dry_run_args.dry_run {
        return forecast::print_dry_run(
            &cluster,
            &args.output,
            [CoreCommand::CancelMove(PartitionId(partition))],
        );
    }
    let pending_move = fetch_view(&cluster, partition)?.and_then(|view| view.move_request);
    let cancel_request = cluster.client.consistent_core().cancel_move(PartitionId(partition));
    let map_version = cancel_request.wait().map_err(Failure::failed)?;
    let text = match (pending_move, fetch_view(&cluster, partition)?) {
        (None, _) => format!("partition {partition} is not moving: nothing to cancel"),
        (Some(pending_move), Some(view)) if view.members.voters != pending_move.from.voters => {
            return Err(Failure::failed(format!(
                "the move of partition {partition} completed before it could be cancelled"
            ))
            .advise("move the replica back with `tidelog partition move`"));
        }
        // A confirmed move is one whose new voters have caught up, so the leader may already be promoting them.
        (_, Some(PartitionView { move_request: Some(request), .. })) if request.confirmed => {
            return Err(Failure::failed(format!(
                "the move of partition {partition} was already in its last step, and may still complete"
            ))
            .advise("`tidelog partition list` shows where the partition ends up"));
        }
        _ => format!("the move of partition {partition} was cancelled"),
    };
    print_done(&args.output, map_version, &text)
}

fn forget_state(args: &ForgetStateArgs) -> Result<Exit, Failure> {
    let confirmation = args.yes.begin(&args.cluster, args.dry_run_args.dry_run)?;
    let cluster = MembersClient::connect(&args.cluster)?;
    let partition = PartitionId(args.scope.id(&cluster.client)?);
    if args.dry_run_args.dry_run {
        return forecast::print_dry_run(&cluster, &args.output, [CoreCommand::ForgetStateMachine(partition)]);
    }
    confirmation.confirm(&format!(
        "stop protecting the state machine of partition {partition}, so a later move can drop its last copy"
    ))?;
    let map_version =
        cluster.client.consistent_core().forget_state(partition).wait().map_err(Failure::failed)?;
    print_done(
        &args.output,
        map_version,
        &format!("partition {partition} is now treated as having no state machine"),
    )
}

/// A node, with the facts that decide whether a partition is placed on it.
#[derive(Serialize)]
struct Candidate {
    node: u64,
    /// The partition's replica on the node: `voter`, `learner` or `none`.
    replica: &'static str,
    /// The number of replicas on the node, counted as if all moves in progress had finished.
    load: usize,
    zone: String,
    host: String,
    /// The usage of the node's disk, once the node has reported it.
    disk_used_percent: Option<u8>,
    /// Whether the node is drained, is leaving the cluster, or has failed recently.
    drained: bool,
    /// Whether the node's disk is full. It then gets no new replicas.
    disk_full: bool,
    /// The node's rank, from 1, in the order in which the partition prefers the nodes. The hash ring gives that order.
    preference: usize,
}

impl Candidate {
    fn text(&self) -> String {
        let zone = if self.zone.is_empty() { String::new() } else { format!(", zone {}", self.zone) };
        let host = if self.host.is_empty() { String::new() } else { format!(", host {}", self.host) };
        let used = self.disk_used_percent.map_or(String::new(), |percent| format!(", disk {percent} % used"));
        let drained = if self.drained { ", drained" } else { "" };
        let full = if self.disk_full { ", disk full" } else { "" };
        let load = count(self.load as u64, "replica");
        format!(
            "  node {}: {}; holds {load}{zone}{host}{used}{drained}{full}; preference {}",
            self.node, self.replica, self.preference
        )
    }
}

#[derive(Serialize)]
struct PlacementExplanation {
    #[serde(flatten)]
    line: PlacementLine,
    /// The number of replicas that the partition is missing.
    missing: usize,
    nodes: Vec<Candidate>,
}

/// Returns the nodes of the cluster as candidates for the partition, in its order of preference.
fn candidates(
    partition: PartitionId,
    views: &[PartitionView],
    node_views: &[NodeView],
    nodes: &Nodes,
    full_nodes: &Nodes,
) -> Vec<Candidate> {
    let voters_after_move = |view: &PartitionView| {
        view.move_request.as_ref().map_or(&view.members, |request| &request.to).voters.clone()
    };
    let mut loads: BTreeMap<NodeId, usize> = BTreeMap::new();
    views.iter().flat_map(voters_after_move).for_each(|node| *loads.entry(node).or_default() += 1);
    let view = views.iter().find(|view| view.partition == partition);
    let ring = HashRing::new(nodes.iter().copied().map(NodeId));
    let candidate = |(rank, node): (usize, NodeId)| {
        let node_view = node_views.iter().find(|node_view| node_view.node == node);
        Candidate {
            node: node.get(),
            replica: match view {
                Some(view) if view.members.voters.contains(&node) => "voter",
                Some(view) if view.members.learners.contains(&node) => "learner",
                _ => "none",
            },
            load: loads.get(&node).copied().unwrap_or(0),
            zone: node_view.map_or(String::new(), |node_view| node_view.topology.zone.clone()),
            host: node_view.map_or(String::new(), |node_view| node_view.topology.host.clone()),
            disk_used_percent: node_view
                .and_then(|node_view| node_view.disk)
                .map(|disk| disk.report.usage.used_percent),
            drained: node_view.is_some_and(|node_view| {
                node_view.drained || node_view.leaving || node_view.rereplication.is_failed
            }),
            disk_full: full_nodes.contains(&node.get()),
            preference: rank + 1,
        }
    };
    ring.preference(partition).enumerate().map(candidate).collect()
}

fn explain(args: &ExplainArgs) -> Result<Exit, Failure> {
    if args.routing_key.is_some() == args.scope.partition().is_some() {
        return Err(Failure::usage("this command needs either one partition or --routing-key")
            .advise("write `orders/0`, or `orders --routing-key KEY`"));
    }
    let cluster = MembersClient::connect(&args.cluster)?;
    let core = cluster.client.consistent_core();
    let views = core.partitions().wait().map_err(Failure::failed)?;
    let partition = match &args.routing_key {
        Some(key) => {
            let name = args.scope.log().cloned().unwrap_or_default();
            let log = open_log(&cluster.client.cluster(), &name, CACHED_CATALOG_TIMEOUT)
                .map_err(Failure::failed)?;
            log.partition_for(key).id()
        }
        None => PartitionId(args.scope.id(&cluster.client)?),
    };
    let view =
        views.iter().find(|view| view.partition == partition).ok_or_else(|| no_such_partition(partition))?;
    let node_views = core.nodes().wait().map_err(Failure::failed)?;
    let full_nodes = fetch_full_nodes(&cluster)?;
    let nodes = candidates(partition, &views, &node_views, &cluster.members()?, &full_nodes);
    let mut line = PlacementLine::new(view, &cluster.log_names(), &full_nodes);
    line.leader = fetch_leaders(&cluster).get(&line.partition).copied();
    let mut out = Printer::new();
    let missing = (view.replicas as usize).saturating_sub(line.voters.len());
    match args.output.output {
        Output::Json => out.object(&PlacementExplanation { line, missing, nodes })?,
        Output::Text => {
            out.line(line.text())?;
            for node in &nodes {
                out.line(node.text())?;
            }
            let full_targets = line.moves.as_ref().map(|moves| format_nodes(&moves.waits_for_space));
            if let Some(full_targets) = full_targets.filter(|nodes| !nodes.is_empty()) {
                out.line(format!(
                    "  the move is waiting for disk space on node {full_targets}: free some space, or cancel the move \
                     with `tidelog partition move {partition} --cancel`"
                ))?;
            }
            if missing > 0 {
                out.line(format!(
                    "  missing {}: the cluster adds replicas as soon as a node with free space can take them, unless a \
                     learner may still become a voter",
                    count(missing as u64, "replica")
                ))?;
            } else if line.moves.is_none() {
                out.line("  no move is in progress. Replicas move off drained or failed nodes and disks above \
                 disk-high, to spread over zones, and to balance the shards. The target needs free space, and voters \
                 must be on different hosts")?;
            }
        }
    }
    out.flush()?;
    Ok(Exit::Success)
}

fn reconfigure(args: &ReconfigureArgs) -> Result<Exit, Failure> {
    let mut seen_nodes = Nodes::new();
    if let Some(duplicate) = args.voters.iter().chain(&args.learners).find(|node| !seen_nodes.insert(**node))
    {
        return Err(Failure::usage(format!("node {duplicate} is listed twice in --voters and --learners")));
    }
    let desired_members = Members {
        voters: args.voters.iter().copied().collect(),
        learners: args.learners.iter().copied().collect(),
    };
    let cluster = MembersClient::connect(&args.options.cluster)?;
    let partition = args.scope.id(&cluster.client)?;
    reconfigure_to(&cluster, &args.options, &[partition], args.expect, args.force, |_| {
        desired_members.clone()
    })
}

fn forget(args: &ForgetArgs) -> Result<Exit, Failure> {
    let confirmation = args.destructive.begin(&args.cluster)?;
    let cluster = MembersClient::connect(&args.cluster)?;
    let partition = args.scope.id(&cluster.client)?;
    let node = args.node;
    let action = format!("discard the replica of {} on node {node}", args.scope.label(partition));
    if !confirmation.should_proceed(&action, args.output)? {
        return Ok(Exit::Success);
    }
    let request = ClientRequest::forget_replica(PartitionId(partition), NodeId(node)).within(REQUEST_TIMEOUT);
    cluster.client.request(request).wait().map_err(Failure::failed)?;
    let text = format!("node {node} is discarding its replica of partition {partition}");
    args.output.print(&ForgetOutput { partition, node }, text)?;
    Ok(Exit::Success)
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog_net::client::placement::{MoveReason, MoveRequest};
    use tidelog_types::Position;

    fn members(voters: [u64; 3]) -> PlacedMembers {
        PlacedMembers {
            position: Position::ZERO,
            voters: voters.map(NodeId).to_vec(),
            learners: vec![],
            directories: vec![],
        }
    }

    #[test]
    fn pending_move_counts_towards_target_node_load() {
        let request = MoveRequest {
            number: 1,
            from: members([1, 2, 3]),
            to: members([1, 2, 4]),
            reason: MoveReason::Load,
            confirmed: false,
        };
        let view = |partition, request| PartitionView {
            partition: PartitionId(partition),
            members: members([1, 2, 3]),
            reported: true,
            move_request: request,
            ..PartitionView::default()
        };
        let views = [view(0, None), view(1, Some(request))];
        // Both partitions are on nodes 1 to 3. Partition 1 is moving from node 3 to node 4, so its replica already
        // counts towards the load of node 4, and no longer towards that of node 3.
        let all_candidates = candidates(PartitionId(1), &views, &[], &(1..=4).collect(), &Nodes::new());
        let candidate = |node| all_candidates.iter().find(|candidate| candidate.node == node).unwrap();
        assert_eq!(
            (candidate(3).load, candidate(3).replica, candidate(4).load, candidate(4).replica),
            (1, "voter", 1, "none")
        );
        let move_text =
            "partition 1: voters 1,2,3; moving to 1,2,4, because other shards hold fewer partitions";
        assert_eq!(PlacementLine::new(&views[1], &LogNames::new(), &[1].into()).text(), move_text);
        // The target of the move has no disk space.
        assert_eq!(
            PlacementLine::new(&views[1], &LogNames::new(), &[4].into()).text(),
            format!("{move_text}; waiting for disk space on node 4")
        );
    }

    #[test]
    fn completed_or_pending_move_is_not_repeated() {
        let partition = PartitionId(0);
        let settled_view = PartitionView {
            partition,
            members: members([1, 2, 4]),
            reported: true,
            ..PartitionView::default()
        };
        let message = already_moved_message(&settled_view, 3, 4).expect("the replica is already on node 4");
        assert!(
            message.contains("already has a replica on node 4") && message.contains("nothing to move"),
            "{message}"
        );
        assert_eq!(
            (already_moved_message(&settled_view, 1, 3), already_moved_message(&settled_view, 1, 4)),
            (None, None)
        );
        let request = MoveRequest {
            number: 1,
            from: members([1, 2, 4]),
            to: members([1, 2, 3]),
            reason: MoveReason::Operator,
            confirmed: false,
        };
        let moving_view = PartitionView { move_request: Some(request), ..settled_view };
        assert!(
            already_moved_message(&moving_view, 4, 3)
                .is_some_and(|message| message.contains("already moving from node 4 to node 3"))
        );
        assert_eq!(
            already_moved_message(&moving_view, 3, 4),
            None,
            "the replica is on node 4, but is moving away"
        );
    }
}
