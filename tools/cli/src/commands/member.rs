//! Cluster membership and the replica sets of partitions, for `tidelog node` and `tidelog partition`.
//!
//! Nodes join and leave the cluster as a whole, and the consistent core then moves the partitions: see [`requests`].
//! Only `partition reconfigure`, which is meant for emergencies, changes a partition's members without the core.
//!
//! The id of a configuration is the index of the log entry that set it.

pub(crate) mod forecast;
pub(crate) mod partitions;
pub(crate) mod recover;
pub(crate) mod requests;
pub(crate) mod target;

use super::ClusterArgs;
use super::lookup::{CACHED_CATALOG_TIMEOUT, partition_label};
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::node_survey::reachable_statuses;
use crate::output::OutputArgs;
use crate::progress::WaitIndicator;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::internal::request::{
    AdminReply, ConsistencyLevel, NodeStatus, PartitionStatus, ReplicaRole, Reply, RequestError,
};
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientRequest, Error};
use tidelog_types::{Index, LogId, Monotonic, NodeId, Offset, PartitionId, Position};

// The flags that all commands which change a membership share.
#[derive(clap::Args, Debug)]
struct MoveOptionArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show the planned changes without making them
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for the change to finish
    #[arg(long, value_name = "DURATION", default_value = "10min", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

/// A set of node ids.
pub(crate) type Nodes = BTreeSet<u64>;

/// The voters and learners of a partition.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Members {
    voters: Nodes,
    learners: Nodes,
}

impl Members {
    /// Returns the members after the next step towards `desired`. The consistent core takes the same steps when it
    /// moves a partition.
    fn step_towards(&self, desired: &Members) -> Members {
        let ids = |nodes: &Nodes| nodes.iter().copied().map(NodeId).collect();
        // Only node ids matter here, so every member gets the data directory tag 0.
        let to_metadata = |members: &Members| {
            tidelog_metadata::Members::new(ids(&members.voters), ids(&members.learners), |_| 0)
        };
        Members::of(&to_metadata(self).step_towards(&to_metadata(desired)))
    }

    fn of(members: &tidelog_metadata::Members) -> Members {
        let to_set = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
        Members { voters: to_set(&members.voters), learners: to_set(&members.learners) }
    }

    fn text(&self) -> String {
        match self.learners.is_empty() {
            true => format!("voters {}", format_nodes(&self.voters)),
            false => {
                format!("voters {}, learners {}", format_nodes(&self.voters), format_nodes(&self.learners))
            }
        }
    }
}

/// The members of a partition, as reported by its leader.
#[derive(Clone, Debug, Serialize)]
struct MembersView {
    partition: u64,
    /// The partition's log, which is empty for the consistent core, and the partition's number in that log.
    log: String,
    number: u32,
    configuration: u64,
    leader: u64,
    voters: Nodes,
    /// The old voters while a membership change is in progress (Raft's joint consensus).
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    outgoing: Nodes,
    learners: Nodes,
}

/// The output of a dry run.
#[derive(Serialize)]
struct DryRunOutput<'a> {
    #[serde(flatten)]
    view: &'a MembersView,
    /// The members after the first step.
    next: &'a Members,
}

impl MembersView {
    fn of(status: &PartitionStatus, leader: u64) -> MembersView {
        let to_set = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
        MembersView {
            partition: status.partition.get(),
            log: status.log.clone(),
            number: status.number,
            configuration: status.configuration.get(),
            leader,
            voters: to_set(&status.voters),
            outgoing: to_set(&status.outgoing),
            learners: to_set(&status.learners),
        }
    }

    fn text(&self) -> String {
        let learners = match self.learners.is_empty() {
            true => String::new(),
            false => format!(", learners {}", format_nodes(&self.learners)),
        };
        let outgoing = match self.outgoing.is_empty() {
            true => String::new(),
            false => format!(" (changing from {})", format_nodes(&self.outgoing)),
        };
        format!(
            "{}: voters {}{outgoing}{learners}, led by node {}, configuration {}",
            partition_label(self.partition, &self.log, self.number),
            format_nodes(&self.voters),
            self.leader,
            self.configuration
        )
    }
}

fn format_nodes(nodes: &Nodes) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// The JSON output of a command that the consistent core executes.
#[derive(Serialize)]
struct CommandOutput {
    map_version: u64,
}

/// Reports that the consistent core has executed a command: `text` for text output, or the version of the partition map
/// for JSON.
fn print_done(output: &OutputArgs, map_version: u64, text: &str) -> Result<Exit, Failure> {
    output.print(&CommandOutput { map_version }, crate::partition_names::fill_in(text))?;
    Ok(Exit::Success)
}

/// A cluster client for membership commands, with a cache of the partitions' leaders.
pub(crate) struct MembersClient<'a> {
    pub(crate) client: Client,
    args: &'a ClusterArgs,
    /// The last known leader of each partition.
    leaders: RefCell<BTreeMap<u64, u64>>,
}

impl MembersClient<'_> {
    pub(crate) fn connect(args: &ClusterArgs) -> Result<MembersClient<'_>, Failure> {
        let client = args.connect()?;
        Ok(MembersClient { client, args, leaders: RefCell::default() })
    }

    /// Returns the names of the logs. They only make the output more readable, so an error yields an empty map.
    fn log_names(&self) -> BTreeMap<LogId, String> {
        let logs = self.client.cluster().list_logs().wait_timeout(CACHED_CATALOG_TIMEOUT).unwrap_or_default();
        logs.iter().for_each(crate::partition_names::remember);
        logs.into_iter().map(|log| (log.id, log.name)).collect()
    }

    /// Returns the status of each node that responds.
    pub(crate) fn nodes(&self) -> Result<Vec<NodeStatus>, Failure> {
        let nodes = reachable_statuses(&self.client, &self.args.cluster)?;
        if nodes.is_empty() {
            return Err(Failure::failed("no node of the cluster is reachable")
                .advise("run `tidelog status` to see which nodes are up"));
        }
        Ok(nodes)
    }

    /// Returns the newest version of the partition map that any responding node knows.
    fn map_version(&self) -> Result<u64, Failure> {
        Ok(self.nodes()?.iter().filter_map(|node| node.map_version).max().unwrap_or(0))
    }

    /// Returns the nodes of the cluster, which are the members of the consistent core.
    fn members(&self) -> Result<Nodes, Failure> {
        let core = PartitionId::CORE.get();
        // Wait for a leader, because a leadership transfer may be in progress.
        let deadline = clock::now().after(ELECTION_WAIT);
        let view = loop {
            match self.fetch_view(core)? {
                Some(view) => break view,
                None if clock::now() < deadline => std::thread::park_timeout(POLL_INTERVAL),
                None => {
                    return Err(Failure::failed(
                        "the consistent core (the cluster's metadata store) has no reachable \
                     leader",
                    )
                    .advise("run `tidelog status` to see which nodes are down"));
                }
            }
        };
        Ok(&(&view.voters | &view.outgoing) | &view.learners)
    }

    /// Fails if `node` is not a member of the cluster.
    pub(crate) fn check_member(&self, node: u64) -> Result<(), Failure> {
        match self.members()?.contains(&node) {
            true => Ok(()),
            false => Err(Failure::failed(format!("node {node} is not a member of the cluster"))),
        }
    }

    /// Returns the members of one partition, or `None` if no responding node leads it. Tries the last known leader
    /// first, because querying all nodes takes a second if one of them does not respond.
    fn fetch_view(&self, partition: u64) -> Result<Option<MembersView>, Failure> {
        let cached_leader = self.leaders.borrow().get(&partition).copied();
        if let Some(leader) = cached_leader {
            let status = ClientRequest::status_from(Target::Node(NodeId(leader)), PartitionId(partition));
            if let Ok(Reply::Status(node)) = self.client.request(status.within(LEADER_TIMEOUT)).wait() {
                let leader_replica = node.partitions.iter().find(|replica| {
                    replica.partition.get() == partition && replica.role == ReplicaRole::Leader
                });
                if let Some(leader_replica) = leader_replica {
                    return Ok(Some(MembersView::of(leader_replica, leader)));
                }
            }
        }
        let view = self.fetch_views(Some(&[partition].into()))?.into_iter().next();
        if let Some(view) = &view {
            self.leaders.borrow_mut().insert(partition, view.leader);
        }
        Ok(view)
    }

    /// Returns a view of each partition that has a leader, restricted to `filter` if it is given.
    fn fetch_views(&self, filter: Option<&BTreeSet<u64>>) -> Result<Vec<MembersView>, Failure> {
        let nodes = reachable_statuses(&self.client, &self.args.cluster)?;
        let mut by_partition = BTreeMap::new();
        for node in &nodes {
            let replicas = node
                .partitions
                .iter()
                .filter(|replica| filter.is_none_or(|filter| filter.contains(&replica.partition.get())));
            for replica in replicas.filter(|replica| replica.role == ReplicaRole::Leader) {
                // Prefer the newest generation, because the leader of an earlier one has been deposed and does not know
                // it yet.
                if by_partition
                    .get(&replica.partition)
                    .is_none_or(|(generation, _)| *generation < replica.generation)
                {
                    by_partition.insert(
                        replica.partition,
                        (replica.generation, MembersView::of(replica, node.node.get())),
                    );
                }
            }
        }
        Ok(by_partition.into_values().map(|(_, view)| view).collect())
    }
}

/// The interval between two polls of a change in progress.
pub(crate) const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// How long the last known leader has to respond before all nodes are queried.
const LEADER_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a read-only query waits for a leader to be elected.
const ELECTION_WAIT: Duration = Duration::from_secs(3);
/// The timeout of a single request, after which the leader is looked up again.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);

/// Returns the timeout for the next request of a command that must end at `deadline`. It is at least one second, so
/// that `--timeout 0s` still sends one request.
fn request_timeout(deadline: Monotonic) -> Duration {
    deadline.since(clock::now()).clamp(Duration::from_secs(1), REQUEST_TIMEOUT)
}

/// Fails if the cluster reports that the partition does not exist. Any other response, or none, is accepted.
fn check_exists(client: &Client, partition: u64) -> Result<(), Failure> {
    let read = ClientRequest::read(PartitionId(partition), ..Offset::ZERO, ConsistencyLevel::Linearizable)
        .within(REQUEST_TIMEOUT);
    match client.request(read).wait() {
        Err(Error::Rejected(error @ RequestError::NoSuchPartition(_))) => Err(Failure::failed(error)),
        // The id may come from a cached catalog, so this does not mean that the log named by the operator was deleted.
        Err(Error::Rejected(RequestError::LogDeleted)) => {
            Err(Failure::failed(format!("partition {partition} no longer exists"))
                .advise("`tidelog status --partitions` lists the current partitions"))
        }
        _ => Ok(()),
    }
}

/// Changes the members step by step until each partition has the desired ones. The change is conditional on the
/// configuration `expected_configuration`, so it stops if someone else changes the members.
fn reconfigure_to(
    cluster: &MembersClient<'_>,
    options: &MoveOptionArgs,
    partitions: &[u64],
    expected_configuration: u64,
    force: bool,
    desired_members: impl Fn(&MembersView) -> Members,
) -> Result<Exit, Failure> {
    let deadline = clock::now().after(options.cluster.remaining(options.timeout));
    for &partition in partitions {
        let mut wait_reason = "no reachable leader".to_owned();
        let mut indicator = None;
        // The member sets that this command has found or requested. Any other set means a concurrent change.
        let mut known_members: Vec<Members> = Vec::new();
        loop {
            let view = cluster.fetch_view(partition)?;
            match &view {
                // The indicator is created at the first wait, so this check is not repeated at every poll.
                None if indicator.is_none() => check_exists(&cluster.client, partition)?,
                None => {}
                Some(view) => {
                    let current_members =
                        Members { voters: view.voters.clone(), learners: view.learners.clone() };
                    // At the first poll, another configuration id is accepted only if the members are already the
                    // desired ones, so that a completed command can be repeated.
                    let conflict = if known_members.is_empty() {
                        let is_mismatch = view.configuration != expected_configuration
                            && (current_members != desired_members(view) || !view.outgoing.is_empty());
                        is_mismatch.then(|| {
                            format!("the membership does not match --expect {expected_configuration}:")
                        })
                    } else {
                        (!known_members.contains(&current_members))
                            .then(|| "the membership was changed concurrently:".to_owned())
                    };
                    if let Some(conflict) = conflict {
                        return Err(Failure::failed(format!("{conflict} {}", view.text())).advise(format!(
                            "check this membership, and retry with --expect {} if you still want to change it",
                            view.configuration
                        )));
                    }
                    if known_members.is_empty() {
                        known_members.push(current_members);
                    }
                }
            }
            // The leader completes a joint configuration by itself, so take no step meanwhile. The inner option is
            // `None` if nothing is left to do.
            let step = view.as_ref().filter(|view| view.outgoing.is_empty()).map(|view| {
                let current_members =
                    Members { voters: view.voters.clone(), learners: view.learners.clone() };
                Some(current_members.step_towards(&desired_members(view)))
                    .filter(|next| *next != current_members)
            });
            match (view, step) {
                (Some(view), Some(None)) => {
                    drop(indicator);
                    options.output.print(&view, view.text())?;
                    break;
                }
                (Some(view), Some(Some(next))) if options.dry_run => {
                    let text = format!("{}\n  next: {}", view.text(), next.text());
                    options.output.print(&DryRunOutput { view: &view, next: &next }, text)?;
                    break;
                }
                (Some(view), Some(Some(next))) => {
                    known_members.push(next.clone()); // the step may take effect even without a response
                    match request_step(&cluster.client, &view, &next, force, deadline) {
                        Ok(_) => continue,
                        Err(StepRejection::Retryable(reason)) => wait_reason = reason,
                        Err(StepRejection::Permanent(reason)) => {
                            return Err(Failure::failed(format!("partition {partition}: {reason}")));
                        }
                    }
                }
                (Some(view), _) => {
                    wait_reason = format!("a membership change is in progress: {}", view.text())
                }
                (None, _) => {}
            }
            if clock::now() >= deadline {
                return Err(Failure::failed(format!("partition {partition}: {wait_reason}"))
                    .advise("run the command again to continue"));
            }
            indicator
                .get_or_insert_with(WaitIndicator::new)
                .report(&format!("partition {partition}: {wait_reason}"), None);
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
    Ok(Exit::Success)
}

/// Why a reconfiguration step was not carried out.
pub(crate) enum StepRejection {
    Retryable(String),
    Permanent(String),
}

impl StepRejection {
    pub(crate) fn unexpected_reply() -> StepRejection {
        StepRejection::Permanent(
            "unexpected response from the node: check that it runs the same version".into(),
        )
    }
}

fn request_step(
    client: &Client,
    view: &MembersView,
    next: &Members,
    force: bool,
    deadline: Monotonic,
) -> Result<Position, StepRejection> {
    let nodes = |nodes: &Nodes| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
    let expected = Index(view.configuration);
    let partition = PartitionId(view.partition);
    let request =
        ClientRequest::change_members(partition, expected, nodes(&next.voters), nodes(&next.learners));
    let request = if force { request.forced() } else { request };
    interpret_step_response(client.request(request.within(request_timeout(deadline))).wait(), Some(expected))
}

/// Interprets the response to a change of the configuration `expected`. Returns the log position of the new
/// configuration.
fn interpret_step_response(
    response: Result<Reply, Error>,
    expected: Option<Index>,
) -> Result<Position, StepRejection> {
    match response {
        Ok(Reply::Admin(AdminReply::Reconfigured { position })) => Ok(position),
        Ok(_) => Err(StepRejection::unexpected_reply()),
        // Someone else, or an earlier attempt, has changed the configuration in the meantime, so poll again.
        Err(Error::Rejected(RequestError::MembersUnchanged { current, reason, .. }))
            if expected.is_some_and(|expected| current != expected) =>
        {
            Err(StepRejection::Retryable(reason))
        }
        Err(Error::Rejected(RequestError::MembersUnchanged { retryable: true, reason, .. })) => {
            Err(StepRejection::Retryable(reason))
        }
        Err(Error::Rejected(RequestError::MembersUnchanged { reason, .. })) => {
            Err(StepRejection::Permanent(reason))
        }
        Err(Error::Rejected(
            error @ (RequestError::Invalid { .. }
            | RequestError::NoSuchPartition(_)
            | RequestError::LogDeleted),
        )) => Err(StepRejection::Permanent(error.to_string())),
        Err(error) => Err(StepRejection::Retryable(error.to_string())),
    }
}
