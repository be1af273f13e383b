//! `tidelog member` and `tidelog partition`: the nodes of a cluster, and the members of partitions.
//!
//! Nodes join and leave as a whole, and the consistent core moves the partitions: see [`orders`]. Only
//! `partition reconfigure` changes the members of a partition without the core, for emergencies.

pub(crate) mod forecast;
pub(crate) mod orders;
pub(crate) mod partitions;
pub(crate) mod recover;
pub(crate) mod target;

use super::ClusterArgs;
use super::log::{COPY_TIMEOUT, CORE_TIMEOUT, LogArgs, named};
use crate::clock;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, OutputArgs, Printer};
use crate::progress::WaitIndicator;
use crate::roll_call::nodes_of;
use serde::Serialize;
use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;
use tidelog::internal::request::{
    AdminReply, Level, NodeStatus, PartitionStatus, ReplicaRole, Reply, RequestError,
};
use tidelog_net::reads::Target;
use tidelog_net::{Client, ClientRequest, Error};
use tidelog_types::{Index, Monotonic, NodeId, Offset, PartitionId, Position};

pub(crate) const EXAMPLES: &str = "Example:
  tidelog member list --cluster 127.0.0.1:7101";
const LIST_EXAMPLES: &str = "Example:
  tidelog member list --cluster 127.0.0.1:7101 --output json";
const ADD_EXAMPLES: &str = "Examples:
  tidelog config init n4.toml --id 4 --name dev --set node.listen=127.0.0.1:7104
  tidelog serve --config n4.toml --join 127.0.0.1:7101 &
  tidelog member add 4 --address 127.0.0.1:7104 --cluster 127.0.0.1:7101

The node is started with `tidelog serve --join` first, and --address says where it waits. It joins the cluster, and gets its \
share of the partitions by itself: `tidelog partition list` shows that.

`tidelog member add --host db4` adds all nodes that wait on that host, at the ports that `tidelog config init` has given them.";
const REMOVE_EXAMPLES: &str = "Examples:
  tidelog member remove 4 --dry-run --cluster 127.0.0.1:7101
  tidelog member remove 4 --cluster 127.0.0.1:7101

This needs a fourth node, as in `tidelog dev -n 4`.

The partitions of the node move to other nodes, and then it leaves the cluster. It may be down. The cluster goes on with this \
if the command is interrupted; `tidelog node undrain` lets the node stay.";
const REPLACE_EXAMPLES: &str = "Examples:
  tidelog member replace 3 --dry-run --cluster 127.0.0.1:7101
  tidelog member replace 3 --address 127.0.0.1:7103 --cluster 127.0.0.1:7101

For a node whose data directory is lost. Start it first, on an empty directory, with `tidelog serve --join`. \
In each partition that has the node as a member, the lost directory loses its vote, the new one takes its \
place and gets the log, and the node votes again. The cluster goes on with this if the command is interrupted. \
Every node refuses the lost directory, should it come back.";

#[derive(clap::Subcommand, Debug)]
pub(crate) enum Command {
    /// List the members of each partition, and the id of its configuration
    #[command(after_help = LIST_EXAMPLES)]
    List(ListArgs),
    /// Add a node, or the nodes of a host, to the cluster
    #[command(after_help = ADD_EXAMPLES)]
    Add(orders::AddArgs),
    /// Remove a node, or the nodes of a host, from the cluster
    #[command(after_help = REMOVE_EXAMPLES)]
    Remove(orders::RemoveArgs),
    /// Replace a node's lost data directory with a new one
    #[command(after_help = REPLACE_EXAMPLES)]
    Replace(orders::ReplaceArgs),
}

#[derive(clap::Args, Debug)]
pub(crate) struct ListArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    #[command(flatten)]
    log: LogArgs,
    /// The partition; all of the cluster, or of --log, if absent
    #[arg(long, value_name = "P", value_parser = crate::flag::partition)]
    partition: Option<u64>,
    #[command(flatten)]
    output: OutputArgs,
}

#[derive(clap::Args, Debug)]
struct MoveOptionArgs {
    #[command(flatten)]
    cluster: ClusterArgs,
    /// Show the planned changes, and change nothing
    #[arg(long)]
    dry_run: bool,
    /// How long to wait for the change to finish
    #[arg(long, value_name = "D", default_value = "10min", value_parser = flag::duration)]
    timeout: Duration,
    #[command(flatten)]
    output: OutputArgs,
}

pub(crate) type Nodes = BTreeSet<u64>;

/// Voters and learners.
#[derive(Clone, PartialEq, Eq, Debug, Serialize)]
struct Members {
    voters: Nodes,
    learners: Nodes,
}

impl Members {
    /// Returns the members after the next step towards `wanted`. The core's moves take the same steps.
    fn step_towards(&self, wanted: &Members) -> Members {
        let ids = |nodes: &Nodes| nodes.iter().copied().map(NodeId).collect();
        let of = |it: &Members| tidelog_metadata::Members::new(ids(&it.voters), ids(&it.learners), |_| 0);
        Members::of(&of(self).step_towards(&of(wanted)))
    }

    fn of(members: &tidelog_metadata::Members) -> Members {
        let set = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
        Members { voters: set(&members.voters), learners: set(&members.learners) }
    }

    fn text(&self) -> String {
        match self.learners.is_empty() {
            true => format!("voters {}", names(&self.voters)),
            false => format!("voters {}, learners {}", names(&self.voters), names(&self.learners)),
        }
    }
}

/// The members of a partition, as reported by its leader.
#[derive(Clone, Debug, Serialize)]
struct MembersView {
    partition: u64,
    /// The partition's log, which is empty for the consistent core, and its number there.
    log: String,
    number: u32,
    configuration: u64,
    leader: u64,
    voters: Nodes,
    /// The old voters during a joint configuration.
    #[serde(skip_serializing_if = "BTreeSet::is_empty")]
    outgoing: Nodes,
    learners: Nodes,
}

/// The output of a dry run.
#[derive(Serialize)]
struct DryRunOutput<'a> {
    #[serde(flatten)]
    view: &'a MembersView,
    next: &'a Members,
}

impl MembersView {
    fn of(status: &PartitionStatus, leader: u64) -> MembersView {
        let set = |nodes: &[NodeId]| nodes.iter().map(|node| node.get()).collect();
        MembersView {
            partition: status.partition.get(),
            log: status.log.clone(),
            number: status.number,
            configuration: status.configuration.get(),
            leader,
            voters: set(&status.voters),
            outgoing: set(&status.outgoing),
            learners: set(&status.learners),
        }
    }

    fn text(&self) -> String {
        let learners = match self.learners.is_empty() {
            true => String::new(),
            false => format!(", learners {}", names(&self.learners)),
        };
        let outgoing = match self.outgoing.is_empty() {
            true => String::new(),
            false => format!(" (changing from {})", names(&self.outgoing)),
        };
        format!(
            "{}: voters {}{outgoing}{learners}, led by node {}, configuration {}",
            named(self.partition, &self.log, self.number),
            names(&self.voters),
            self.leader,
            self.configuration
        )
    }
}

/// The partitions among `wanted` that have no view, in words; empty if there are none.
fn without(wanted: &BTreeSet<u64>, views: &[MembersView]) -> String {
    let led: BTreeSet<u64> = views.iter().map(|view| view.partition).collect();
    let missing: Vec<String> = wanted.difference(&led).map(|id| PartitionId(*id).to_string()).collect();
    match &missing[..] {
        [] => String::new(),
        [one] => format!("partition {one}"),
        [first @ .., _] if first.len() >= NAMED_MAX => {
            format!("{} partitions: {}, …", missing.len(), missing[..NAMED_MAX].join(", "))
        }
        all => format!("the partitions {}", all.join(", ")),
    }
}

/// Most partitions that a message names.
const NAMED_MAX: usize = 10;

fn names(nodes: &Nodes) -> String {
    nodes.iter().map(ToString::to_string).collect::<Vec<_>>().join(",")
}

/// A client of the cluster, with a cache of the partitions' leaders.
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

    /// Returns every partition of the cluster, including those without a leader. The consistent core comes last.
    fn partitions(&self) -> Result<BTreeSet<u64>, Failure> {
        let (nodes, core) = (self.nodes()?, self.client.consistent_core());
        let map = core.partitions().wait_timeout(CORE_TIMEOUT);
        let newest =
            nodes.iter().max_by_key(|node| node.map_version).map(|node| node.node).unwrap_or_default();
        let ids: Vec<PartitionId> =
            match map.or_else(|_| core.partitions_known_by(newest).wait_timeout(COPY_TIMEOUT)) {
                Ok(views) => views.iter().map(|view| view.partition).collect(),
                Err(_) => nodes.iter().flat_map(|node| &node.partitions).map(|p| p.partition).collect(),
            };
        Ok(ids.into_iter().chain([PartitionId::CORE]).map(PartitionId::get).collect())
    }

    /// Returns the status of each node that answers.
    pub(crate) fn nodes(&self) -> Result<Vec<NodeStatus>, Failure> {
        let nodes = nodes_of(&self.client, &self.args.cluster)?;
        if nodes.is_empty() {
            return Err(Failure::failed("no node of the cluster answers")
                .advise("see with `tidelog status` which nodes run"));
        }
        Ok(nodes)
    }

    /// The newest version of the partition map that a node knows.
    fn map_version(&self) -> Result<u64, Failure> {
        Ok(self.nodes()?.iter().filter_map(|node| node.map_version).max().unwrap_or(0))
    }

    /// The nodes of the cluster, as members of the consistent core.
    fn members(&self) -> Result<Nodes, Failure> {
        let core = PartitionId::CORE.get();
        // A leadership transfer may be in progress.
        let until = clock::now().after(ELECTION);
        let view = loop {
            match self.look(core)? {
                Some(view) => break view,
                None if clock::now() < until => std::thread::park_timeout(LOOK),
                None => {
                    return Err(Failure::failed("no node that answers leads the consistent core")
                        .advise("see `tidelog status`"));
                }
            }
        };
        Ok(&(&view.voters | &view.outgoing) | &view.learners)
    }

    /// Fails if `node` is not a member of the cluster.
    pub(crate) fn expect_member(&self, node: u64) -> Result<(), Failure> {
        match self.members()?.contains(&node) {
            true => Ok(()),
            false => Err(Failure::failed(format!("node {node} is no member of the cluster"))),
        }
    }

    /// Returns the members of one partition. Asks the last known leader first, because asking all nodes takes a second
    /// if one does not answer.
    fn look(&self, partition: u64) -> Result<Option<MembersView>, Failure> {
        let before = self.leaders.borrow().get(&partition).copied();
        if let Some(leader) = before {
            let status = ClientRequest::status_from(Target::Node(NodeId(leader)), PartitionId(partition));
            if let Ok(Reply::Status(node)) = self.client.request(status.within(LEADER)).wait() {
                let own = node
                    .partitions
                    .iter()
                    .find(|p| p.partition.get() == partition && p.role == ReplicaRole::Leader);
                if let Some(own) = own {
                    return Ok(Some(MembersView::of(own, leader)));
                }
            }
        }
        let view = self.views(Some(&[partition].into()))?.into_iter().next();
        if let Some(view) = &view {
            self.leaders.borrow_mut().insert(partition, view.leader);
        }
        Ok(view)
    }

    /// The partitions that some node leads: all, or those among `only`.
    fn views(&self, only: Option<&BTreeSet<u64>>) -> Result<Vec<MembersView>, Failure> {
        let nodes = nodes_of(&self.client, &self.args.cluster)?;
        let mut led = BTreeMap::new();
        for node in &nodes {
            let replicas =
                node.partitions.iter().filter(|p| only.is_none_or(|only| only.contains(&p.partition.get())));
            for p in replicas.filter(|p| p.role == ReplicaRole::Leader) {
                // A leader of an earlier generation is deposed, and does not know it yet.
                if led.get(&p.partition).is_none_or(|(generation, _)| *generation < p.generation) {
                    led.insert(p.partition, (p.generation, MembersView::of(p, node.node.get())));
                }
            }
        }
        Ok(led.into_values().map(|(_, view)| view).collect())
    }
}

pub(crate) fn run(command: Command) -> Result<Exit, Failure> {
    match command {
        Command::List(args) => list(&args),
        Command::Add(args) => orders::add(&args),
        Command::Replace(args) => orders::replace(&args),
        Command::Remove(args) => orders::remove(&args),
    }
}

fn list(args: &ListArgs) -> Result<Exit, Failure> {
    let cluster = MembersClient::connect(&args.cluster)?;
    let only = args.log.ids(&cluster.client, args.partition)?;
    let wanted = only.clone().map_or_else(|| cluster.partitions(), Ok)?;
    // A leadership transfer may be in progress.
    let until = clock::now().after(ELECTION);
    let mut views = cluster.views(only.as_ref())?;
    while !without(&wanted, &views).is_empty() && clock::now() < until {
        std::thread::park_timeout(LOOK);
        views = cluster.views(only.as_ref())?;
    }
    let mut out = Printer::new();
    for view in &views {
        match args.output.output {
            Output::Json => out.object(view)?,
            Output::Text => out.line(view.text())?,
        }
    }
    out.flush()?;
    let missing = without(&wanted, &views);
    if !missing.is_empty() {
        return Err(Failure::failed(format!("no node that answers leads {missing}")));
    }
    Ok(Exit::Done)
}

/// The interval between two polls of a change in progress.
pub(crate) const LOOK: Duration = Duration::from_millis(100);
/// Time that a leader has to answer before all nodes are asked.
const LEADER: Duration = Duration::from_millis(500);
/// The time for which a read-only query waits for a leader.
const ELECTION: Duration = Duration::from_secs(3);
/// Time that a single request may take; then the leader is looked for again.
const REQUEST: Duration = Duration::from_secs(5);

/// The time-out of the next request of a command that ends at `until`. It is at least a second, so `--timeout 0s` still
/// asks once.
fn request_time(until: Monotonic) -> Duration {
    until.since(clock::now()).clamp(Duration::from_secs(1), REQUEST)
}

/// Fails if the cluster says that there is no such partition. Any other answer, or none, passes.
fn check_exists(client: &Client, partition: u64) -> Result<(), Failure> {
    let read =
        ClientRequest::read(PartitionId(partition), ..Offset::ZERO, Level::Linearizable).within(REQUEST);
    match client.request(read).wait() {
        Err(Error::Refused(error @ RequestError::NoSuchPartition(_))) => Err(Failure::failed(error)),
        // The id may come from a cached catalog, so this says nothing about the log that the operator has named.
        Err(Error::Refused(RequestError::LogDeleted)) => {
            Err(Failure::failed(format!("partition {partition} does not exist any more"))
                .advise("`tidelog status --partitions` lists the current partitions"))
        }
        _ => Ok(()),
    }
}

/// Changes the members step by step until each partition has the wanted ones. The change is based on the configuration
/// `expect`, so it stops if another party changes the members.
fn reach(
    cluster: &MembersClient<'_>,
    how: &MoveOptionArgs,
    partitions: &[u64],
    expect: u64,
    force: bool,
    wanted: impl Fn(&MembersView) -> Members,
) -> Result<Exit, Failure> {
    let until = clock::now().after(how.timeout);
    for &partition in partitions {
        let mut why = "no node that answers leads it".to_owned();
        let mut wait = None;
        // The members that this command has found or asked for.
        let mut own: Vec<Members> = Vec::new();
        loop {
            let view = cluster.look(partition)?;
            match &view {
                None if wait.is_none() => check_exists(&cluster.client, partition)?,
                None => {}
                Some(view) => {
                    let now = Members { voters: view.voters.clone(), learners: view.learners.clone() };
                    let why = if own.is_empty() {
                        let is_other = view.configuration != expect
                            && (now != wanted(view) || !view.outgoing.is_empty());
                        is_other.then(|| format!("the configuration is not {expect}."))
                    } else {
                        (!own.contains(&now))
                            .then(|| "somebody else has changed the members meanwhile:".to_owned())
                    };
                    if let Some(why) = why {
                        return Err(Failure::failed(format!("{why} {}", view.text())).advise(format!(
                            "if that is what is to be changed: --expect {}",
                            view.configuration
                        )));
                    }
                    if own.is_empty() {
                        own.push(now);
                    }
                }
            }
            // The leader finishes a joint configuration by itself. The inner option is `None` if nothing is left to do.
            let step = view.as_ref().filter(|view| view.outgoing.is_empty()).map(|view| {
                let now = Members { voters: view.voters.clone(), learners: view.learners.clone() };
                Some(now.step_towards(&wanted(view))).filter(|next| *next != now)
            });
            match (view, step) {
                (Some(view), Some(None)) => {
                    drop(wait);
                    how.output.print(&view, view.text())?;
                    break;
                }
                (Some(view), Some(Some(next))) if how.dry_run => {
                    let text = format!("{}\n  next: {}", view.text(), next.text());
                    how.output.print(&DryRunOutput { view: &view, next: &next }, text)?;
                    break;
                }
                (Some(view), Some(Some(next))) => {
                    own.push(next.clone()); // even if the request gets no answer
                    match ask(&cluster.client, &view, &next, force, until) {
                        Ok(_) => continue,
                        Err(StepRefusal::Later(reason)) => why = reason,
                        Err(StepRefusal::Never(reason)) => {
                            return Err(Failure::failed(format!("partition {partition}: {reason}")));
                        }
                    }
                }
                (Some(view), _) => why = format!("a change is under way: {}", view.text()),
                (None, _) => {}
            }
            if clock::now() >= until {
                return Err(Failure::failed(format!("partition {partition}: {why}"))
                    .advise("give the command again: it goes on from there"));
            }
            wait.get_or_insert_with(WaitIndicator::new).tell(&format!("partition {partition}: {why}"), None);
            std::thread::park_timeout(LOOK);
        }
    }
    Ok(Exit::Done)
}

/// The reason why a step is not done.
pub(crate) enum StepRefusal {
    Later(String),
    Never(String),
}

impl StepRefusal {
    pub(crate) fn mismatched() -> StepRefusal {
        StepRefusal::Never("the node's answer is of another kind: is it of this version?".into())
    }
}

fn ask(
    client: &Client,
    view: &MembersView,
    next: &Members,
    force: bool,
    until: Monotonic,
) -> Result<Position, StepRefusal> {
    let nodes = |nodes: &Nodes| nodes.iter().copied().map(NodeId).collect::<Vec<_>>();
    let (expect, partition) = (Index(view.configuration), PartitionId(view.partition));
    let request =
        ClientRequest::change_members(partition, expect, nodes(&next.voters), nodes(&next.learners));
    let request = if force { request.forced() } else { request };
    asked(client.request(request.within(request_time(until))).wait(), Some(expect))
}

/// Interprets the answer to a change of the configuration `expect`. Returns the position of the new configuration.
fn asked(answer: Result<Reply, Error>, expect: Option<Index>) -> Result<Position, StepRefusal> {
    match answer {
        Ok(Reply::Admin(AdminReply::Reconfigured { position })) => Ok(position),
        Ok(_) => Err(StepRefusal::mismatched()),
        // Another party, or an earlier attempt, has changed the configuration meanwhile. Poll again.
        Err(Error::Refused(RequestError::MembersUnchanged { current, why, .. }))
            if expect.is_some_and(|expect| current != expect) =>
        {
            Err(StepRefusal::Later(why))
        }
        Err(Error::Refused(RequestError::MembersUnchanged { again: true, why, .. })) => {
            Err(StepRefusal::Later(why))
        }
        Err(Error::Refused(RequestError::MembersUnchanged { why, .. })) => Err(StepRefusal::Never(why)),
        Err(Error::Refused(
            error @ (RequestError::Invalid { .. }
            | RequestError::NoSuchPartition(_)
            | RequestError::LogDeleted),
        )) => Err(StepRefusal::Never(error.to_string())),
        Err(error) => Err(StepRefusal::Later(error.to_string())),
    }
}
