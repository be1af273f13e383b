//! `tidelog member add|remove|replace` and `tidelog node drain`: orders to the consistent core.
//!
//! [`Admin`] gives the orders and watches them. This file adds the flags, the dry runs and the advice.

use super::partitions::log_names;
use super::partitions::said;
use super::target::NodeOrHost;
use super::{LOOK, MembersClient, MoveOptionArgs, forecast, nodes_of};
use crate::clock;
use crate::commands::config::{FIRST_PORT, PORTS_APART};
use crate::commands::log::named;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{about, count};
use crate::progress::WaitIndicator;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tidelog::internal::request::{NodeStatus, RequestError};
use tidelog_metadata::{Command, DirectoryStatement, DiskReport, DiskUsage, Site, Statement};
use tidelog_net::Error;
use tidelog_net::client::Admin;
use tidelog_net::client::admin::{ChangeProgress, Removal};
use tidelog_net::reads::Target;
use tidelog_types::{Address, Incarnation, Monotonic, NodeId, PartitionId};

/// The most nodes that `member add --host` looks for.
const DRIVES_MAX: u16 = 32;

#[derive(clap::Args, Debug)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    target: NodeOrHost,
    /// The address at which the node waits. With --host, that of its first node. Default: the host's name with port 7101
    #[arg(long, value_name = "ADDR", value_parser = flag::address)]
    address: Option<Address>,
    #[command(flatten)]
    how: MoveOptionArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ReplaceArgs {
    /// The node, by its id
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    /// The address at which the node waits with its empty data directory
    #[arg(long, value_name = "ADDR", value_parser = flag::address)]
    address: Option<Address>,
    #[command(flatten)]
    how: MoveOptionArgs,
    /// Give the old directory up even if it has the only replica of a partition
    #[arg(long)]
    force: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    target: NodeOrHost,
    /// Remove the node even if that leaves partitions with fewer replicas than their logs ask for
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    how: MoveOptionArgs,
}

/// The requests of one command, which share its `--timeout`.
pub(crate) struct OrderWatch<'a> {
    cluster: &'a MembersClient<'a>,
    until: Monotonic,
}

impl<'a> OrderWatch<'a> {
    pub(crate) fn new(cluster: &'a MembersClient<'a>, timeout: Duration) -> OrderWatch<'a> {
        OrderWatch { cluster, until: clock::now().after(timeout) }
    }

    /// Returns an `Admin` for the rest of the time. Until it is dropped, it shows what it waits for, and passes that
    /// to `heard`.
    pub(crate) fn admin(&self, heard: impl Fn(&ChangeProgress) + Send + Sync + 'static) -> Admin {
        let wait = Mutex::new(WaitIndicator::new());
        Admin::new(self.cluster.client.clone()).within(self.until.since(clock::now())).reporting(
            move |waiting| {
                heard(waiting);
                let mut wait = wait.lock().unwrap_or_else(PoisonError::into_inner);
                match waiting.left_bytes {
                    0 => wait.tell(&waiting.why, waiting.left),
                    bytes => wait.tell(&format!("{} ({})", waiting.why, about(bytes)), Some(bytes)),
                }
            },
        )
    }

    /// Fails if the node has the only replica of a partition, and does not serve by `statuses`.
    fn expect_other_replicas(&self, statuses: &[NodeStatus], node: NodeId) -> Result<(), Failure> {
        if statuses.iter().any(|it| it.node == node && it.waiting.is_empty()) {
            return Ok(());
        }
        let partitions = loop {
            match self.cluster.client.consistent_core().partitions().wait() {
                Ok(partitions) => break partitions,
                Err(error) if error.is_denied() => return Err(failure(error)),
                Err(error) if clock::now() >= self.until => {
                    return Err(failure(Error::Unknown { why: error.to_string() }));
                }
                Err(_) => std::thread::park_timeout(LOOK),
            }
        };
        let Some(only) = partitions.iter().find(|it| it.members.voters == [node]) else { return Ok(()) };
        let log = log_names(self.cluster).remove(&only.log).unwrap_or_default();
        let only = named(only.partition.get(), &log, only.number);
        let advice = format!(
            "start the node on that directory, if it still exists. Otherwise give the log up with `tidelog log delete --force`. After `tidelog member replace {node} --force`, all nodes refuse that directory for good"
        );
        Err(Failure::failed(format!("the old directory of node {node} has the only full replica of {only}"))
            .advise(advice))
    }

    /// The statuses of the nodes that answer, as soon as there is one.
    pub(crate) fn nodes(&self) -> Result<Vec<NodeStatus>, Failure> {
        loop {
            let nodes = nodes_of(&self.cluster.client, &self.cluster.args.cluster)?;
            if !nodes.is_empty() {
                return Ok(nodes);
            } else if clock::now() >= self.until {
                return Err(failure(Error::Unknown { why: "no node of the cluster answers".into() }));
            }
            std::thread::park_timeout(LOOK);
        }
    }
}

/// Turns the error of an [`Admin`] into that of a command.
pub(crate) fn failure(error: Error) -> Failure {
    match error {
        Error::Unknown { why } => Failure::failed(format!("--timeout is over: {why}")).advise(
            "the cluster goes on with an order that it has accepted, and `tidelog status` says what that waits for. To go on watching, give the command again",
        ),
        Error::Refused(RequestError::Invalid { why, .. }) => Failure::failed(why),
        error => Failure::failed(error),
    }
}

/// Returns the address of a node that is to be admitted.
fn address_of(
    cluster: &MembersClient<'_>,
    nodes: &[NodeStatus],
    node: NodeId,
    given: Option<&Address>,
) -> Result<Address, Failure> {
    let waits = nodes.iter().find(|it| it.node == node && it.cluster.is_empty());
    let address = given.cloned().or_else(|| waits?.address.parse().ok());
    address.or_else(|| cluster.client.nodes().get(&node).cloned()).ok_or_else(|| {
        Failure::failed(format!("node {node} is not known here")).advise("say with --address where it waits")
    })
}

/// Asks the nodes at these addresses for their status.
fn statuses_at(
    cluster: &MembersClient<'_>,
    addresses: impl Iterator<Item = Address>,
) -> Vec<(Address, NodeStatus)> {
    let addresses = Vec::from_iter(addresses);
    let Ok(client) = cluster.args.connect_to(addresses.clone()) else { return Vec::new() };
    let client = client.with_timeout(crate::roll_call::QUICK);
    let asked = Vec::from_iter(
        addresses.iter().map(|at| client.status_from(Target::Address(at.clone()), PartitionId::CORE)),
    );
    addresses
        .into_iter()
        .zip(asked)
        .filter_map(|(address, answer)| Some((address, answer.wait().ok()?)))
        .collect()
}

/// Returns the nodes of a host, which listen at the ports that `config init` gives them.
fn nodes_at(
    cluster: &MembersClient<'_>,
    host: &str,
    first: Option<&Address>,
) -> Result<Vec<(NodeId, Address)>, Failure> {
    let first = first.cloned().map_or_else(|| flag::address(&format!("{host}:{FIRST_PORT}")), Ok);
    let first =
        first.map_err(|_| Failure::usage(format!("{host} is no name that can be dialled: add --address")))?;
    let ports = (0..DRIVES_MAX).map_while(|at| first.port().checked_add(at * PORTS_APART));
    let mut found = statuses_at(cluster, ports.map(|port| first.with_port(port)));
    found.retain(|(_, status)| status.host == host);
    if found.is_empty() {
        let why = format!(
            "no node with node.host = \"{host}\" answers at {first}, or at a multiple of {PORTS_APART} above it"
        );
        return Err(Failure::failed(why)
            .advise("start the nodes first, or say with --address where the first one waits"));
    }
    Ok(found.into_iter().map(|(address, status)| (status.node, address)).collect())
}

/// Returns the commands that stand for an admission in a forecast. The new directory only has to differ from the old one. If
/// the node does not tell its free space, it is taken to have enough.
fn admission(cluster: &MembersClient<'_>, (node, address): (NodeId, Address), joined: bool) -> [Command; 2] {
    let status = statuses_at(cluster, [address.clone()].into_iter())
        .pop()
        .map(|(_, status)| status)
        .unwrap_or_default();
    let (site, free) =
        (Site { zone: status.zone, host: status.host, shards: status.shards }, status.disk_free_bytes);
    let statement = Statement { number: 1, address, site, key: None };
    let stated = DirectoryStatement { node, incarnation: Incarnation(1), joined, statement };
    let size = free.unwrap_or(u64::MAX).saturating_add(status.disk_log_bytes);
    // Its weight follows its whole file system, which it does not tell. Other files are taken to fill as little as on any member.
    let members = cluster.client.consistent_core().nodes().wait().unwrap_or_default();
    let usages = members.iter().filter_map(|member| Some(member.disk?.report.usage));
    let others = usages.map(|usage| usage.total_bytes.saturating_sub(usage.size_bytes)).min().unwrap_or(0);
    let report = DiskReport {
        usage: DiskUsage::new(size.saturating_add(others), size, status.disk_needed_bytes),
        ..DiskReport::default()
    };
    [Command::Admit { stated, replaces: None }, Command::ReportDisk { node, report }]
}

/// Lets nodes join the cluster.
pub(super) fn add(args: &AddArgs) -> Result<Exit, Failure> {
    let (cluster, output) = (MembersClient::connect(&args.how.cluster)?, &args.how.output);
    let watch = OrderWatch::new(&cluster, args.how.timeout);
    let (known, given) = (watch.nodes()?, args.address.as_ref());
    let nodes = match (&args.target.host, NodeId(args.target.node.unwrap_or(0))) {
        (Some(host), _) => nodes_at(&cluster, host, given)?,
        (None, node) => vec![(node, address_of(&cluster, &known, node, given)?)],
    };
    let members = cluster.members()?;
    // After a recovery of the core, a lost node is no member, and its admission replaces its directory.
    for (node, _) in nodes.iter().filter(|(node, _)| !members.contains(&node.get())) {
        watch.expect_other_replicas(&known, *node)?;
    }
    if args.how.dry_run {
        return forecast::show(
            &cluster,
            output,
            nodes.into_iter().flat_map(|node| admission(&cluster, node, false)),
        );
    }
    for (node, address) in nodes {
        let progress = watch.admin(|_| {}).add(node, address).wait().map_err(failure)?;
        let state =
            if members.contains(&node.get()) { "is a member already" } else { "has joined the cluster" };
        said(
            output,
            progress.version,
            &format!("node {node} {state}, and gets its share of the partitions"),
        )?;
    }
    Ok(Exit::Done)
}

/// Lets a node join the cluster in place of a data directory that it has lost.
pub(super) fn replace(args: &ReplaceArgs) -> Result<Exit, Failure> {
    let (cluster, node) = (MembersClient::connect(&args.how.cluster)?, NodeId(args.node));
    let watch = OrderWatch::new(&cluster, args.how.timeout);
    let nodes = watch.nodes()?;
    let address = address_of(&cluster, &nodes, node, args.address.as_ref())?;
    if !args.force {
        watch.expect_other_replicas(&nodes, node)?;
    }
    if args.how.dry_run {
        if cluster.client.consistent_core().progress(node).wait().map_err(failure)?.holds == 0 {
            cluster.expect_member(args.node)?;
        }
        return forecast::show(&cluster, &args.how.output, admission(&cluster, (node, address), true));
    }
    let progress = watch.admin(|_| {}).replace(node, address).wait().map_err(failure)?;
    let text = match progress.holds {
        0 => format!("node {node} is a member again, and gets its share of the partitions"),
        holds => format!("node {node} has its {} again", count(holds, "replica")),
    };
    said(&args.how.output, progress.version, &text)
}

/// Lets nodes leave the cluster.
pub(super) fn remove(args: &RemoveArgs) -> Result<Exit, Failure> {
    let (cluster, output) = (MembersClient::connect(&args.how.cluster)?, &args.how.output);
    let watch = OrderWatch::new(&cluster, args.how.timeout);
    watch.nodes()?;
    let mut members = Vec::new();
    let nodes = args.target.nodes(&cluster.client)?;
    for &node in &nodes {
        let removal = watch.admin(|_| {}).together(nodes.clone()).removal(node).wait().map_err(failure)?;
        if let Removal::NoMember(version) = removal {
            said(
                output,
                version,
                &format!("node {node} is no member of the cluster: nothing is to be done"),
            )?;
        } else if let Some(why) = removal.obstacle(node, args.force) {
            return Err(Failure::failed(why).advise(match removal {
                Removal::Last => "add a node, or undrain one",
                _ => {
                    "add a node first, or undrain one. With --force, the partitions go on with fewer replicas"
                }
            }));
        } else {
            members.push(node);
        }
    }
    if args.how.dry_run && !members.is_empty() {
        return forecast::show(
            &cluster,
            output,
            members.iter().map(|&node| Command::Remove { node, force: args.force }),
        );
    }
    for (at, &node) in members.iter().enumerate() {
        let admin = watch.admin(|_| {}).together(members[at..].to_vec());
        let version = admin.remove(node, args.force).wait().map_err(failure)?;
        drop(admin);
        said(output, version, &format!("node {node} has left the cluster: it can be stopped"))?;
    }
    Ok(Exit::Done)
}
