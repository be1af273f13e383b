//! `tidelog node add|remove|replace` and `tidelog node drain`: membership requests to the consistent core.
//!
//! [`Admin`] submits the requests and tracks their progress. This file adds the flags, the dry runs and the advice on
//! errors.

use super::target::NodeOrHost;
use super::{MembersClient, MoveOptionArgs, POLL_INTERVAL, forecast, print_done, reachable_statuses};
use crate::clock;
use crate::commands::config::{FIRST_PORT, PORT_STRIDE};
use crate::commands::confirmation::YesArgs;
use crate::commands::lookup::partition_label;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::health::format_nodes;
use crate::output::{count, human_size};
use crate::progress::WaitIndicator;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tidelog::internal::request::{NodeStatus, RequestError};
use tidelog_metadata::{Command, DirectoryRegistration, DiskReport, DiskUsage, Registration, Topology};
use tidelog_net::Error;
use tidelog_net::client::Admin;
use tidelog_net::client::admin::{ChangeProgress, RemovalCheck};
use tidelog_net::reads::Target;
use tidelog_types::{Address, Incarnation, Monotonic, NodeId, PartitionId};

/// The maximum number of nodes, one for each drive, that `node add --host` probes for.
const DRIVES_MAX: u16 = 32;

#[derive(clap::Args, Debug)]
pub(crate) struct AddArgs {
    #[command(flatten)]
    target: NodeOrHost,
    /// Address (HOST:PORT) of the new node, which must be running with --join. With --host, the address of that host's
    /// first node, which defaults to the host name with port 7101
    #[arg(long, value_name = "ADDRESS", value_parser = flag::address)]
    address: Option<Address>,
    #[command(flatten)]
    options: MoveOptionArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ReplaceArgs {
    /// Id of the node whose data directory is lost
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    /// Address (HOST:PORT) of the restarted node. Needed only if its address has changed
    #[arg(long, value_name = "ADDRESS", value_parser = flag::address)]
    address: Option<Address>,
    #[command(flatten)]
    options: MoveOptionArgs,
    /// Replace the node even if its old directory has the only replica of a partition, whose records are then lost
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    yes: YesArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RemoveArgs {
    #[command(flatten)]
    target: NodeOrHost,
    /// Remove the node even if that leaves partitions with fewer replicas than their logs require
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    yes: YesArgs,
    #[command(flatten)]
    options: MoveOptionArgs,
}

/// Issues the admin requests of one command, which all share the deadline from its `--timeout`.
pub(crate) struct AdminSession<'a> {
    cluster: &'a MembersClient<'a>,
    deadline: Monotonic,
}

impl<'a> AdminSession<'a> {
    pub(crate) fn new(cluster: &'a MembersClient<'a>, timeout: Duration) -> AdminSession<'a> {
        AdminSession { cluster, deadline: clock::now().after(cluster.args.remaining(timeout)) }
    }

    /// Returns an `Admin` whose timeout is the time until the deadline. Until it is dropped, it displays what it is
    /// waiting for, and passes each progress update to `on_progress`.
    pub(crate) fn admin(&self, on_progress: impl Fn(&ChangeProgress) + Send + Sync + 'static) -> Admin {
        let indicator = Mutex::new(WaitIndicator::new());
        Admin::new(self.cluster.client.clone()).with_timeout(self.deadline.since(clock::now())).on_progress(
            move |progress| {
                on_progress(progress);
                let mut indicator = indicator.lock().unwrap_or_else(PoisonError::into_inner);
                match progress.remaining_bytes {
                    0 => indicator.report(&progress.reason, progress.remaining),
                    bytes => {
                        indicator.report(&format!("{} ({})", progress.reason, human_size(bytes)), Some(bytes))
                    }
                }
            },
        )
    }

    /// Fails if the node has the only replica of a partition, unless `statuses` shows that the node is serving.
    fn check_not_only_replica(&self, statuses: &[NodeStatus], node: NodeId) -> Result<(), Failure> {
        if statuses.iter().any(|status| status.node == node && status.waiting.is_empty()) {
            return Ok(());
        }
        let partitions = loop {
            match self.cluster.client.consistent_core().partitions().wait() {
                Ok(partitions) => break partitions,
                Err(error) if error.is_denied() => return Err(to_failure(error)),
                Err(error) if clock::now() >= self.deadline => {
                    return Err(to_failure(Error::Unknown { reason: error.to_string() }));
                }
                Err(_) => std::thread::park_timeout(POLL_INTERVAL),
            }
        };
        let Some(partition) = partitions.iter().find(|view| view.members.voters == [node]) else {
            return Ok(());
        };
        let log = self.cluster.log_names().remove(&partition.log).unwrap_or_default();
        let partition = partition_label(partition.partition.get(), &log, partition.number);
        let advice = format!(
            "start the node on that directory if it still exists; otherwise abandon the log with \
             `tidelog log delete --force`. After `tidelog node replace {node} --force`, that directory can never be \
             used again"
        );
        Err(Failure::failed(format!(
            "the old directory of node {node} has the only full replica of {partition}"
        ))
        .advise(advice))
    }

    /// Whether the node is known to be a serving member that has no replicas left to restore.
    fn is_intact_member(&self, statuses: &[NodeStatus], node: NodeId) -> bool {
        let core = self.cluster.client.with_timeout(super::request_timeout(self.deadline)).consistent_core();
        statuses.iter().any(|status| status.node == node && status.waiting.is_empty())
            && core.progress(node).wait().is_ok_and(|progress| progress.lost_partitions == 0)
            && self.cluster.check_member(node.get()).is_ok()
    }

    /// Returns the statuses of the nodes that respond, retrying until at least one does.
    pub(crate) fn nodes(&self) -> Result<Vec<NodeStatus>, Failure> {
        loop {
            let nodes = reachable_statuses(&self.cluster.client, &self.cluster.args.cluster)?;
            if !nodes.is_empty() {
                return Ok(nodes);
            } else if clock::now() >= self.deadline {
                return Err(to_failure(Error::Unknown {
                    reason: "no node of the cluster is reachable".into(),
                }));
            }
            std::thread::park_timeout(POLL_INTERVAL);
        }
    }
}

/// Converts an [`Admin`] error into a command failure.
pub(crate) fn to_failure(error: Error) -> Failure {
    match error {
        Error::Unknown { reason } => Failure::failed(format!("timed out (--timeout): {reason}")).advise(
            "if the request was accepted, it continues in the background: run the command again to keep waiting, or \
             `tidelog status` to see what blocks it",
        ),
        Error::Rejected(RequestError::Invalid { message: reason, .. }) => Failure::failed(reason),
        error => Failure::failed(error),
    }
}

/// Returns the address of a node that is to be admitted.
fn address_of(
    cluster: &MembersClient<'_>,
    nodes: &[NodeStatus],
    node: NodeId,
    explicit_address: Option<&Address>,
) -> Result<Address, Failure> {
    // A node that waits to be admitted belongs to no cluster yet.
    let joining_node = nodes.iter().find(|status| status.node == node && status.cluster.is_empty());
    let address = explicit_address.cloned().or_else(|| joining_node?.address.parse().ok());
    address.or_else(|| cluster.client.nodes().get(&node).cloned()).ok_or_else(|| {
        Failure::failed(format!("the address of node {node} is unknown")).advise(
            "start the node with \
         `tidelog serve --join`, and pass its address with --address",
        )
    })
}

/// Requests the status of the nodes at these addresses, and returns those that respond.
fn statuses_at(
    cluster: &MembersClient<'_>,
    addresses: impl Iterator<Item = Address>,
) -> Vec<(Address, NodeStatus)> {
    let addresses = Vec::from_iter(addresses);
    let Ok(client) = cluster.args.connect_to(addresses.clone()) else { return Vec::new() };
    let client = client.with_timeout(crate::node_survey::SHORT_TIMEOUT);
    let requests = Vec::from_iter(
        addresses
            .iter()
            .map(|address| client.status_from(Target::Address(address.clone()), PartitionId::CORE)),
    );
    addresses
        .into_iter()
        .zip(requests)
        .filter_map(|(address, response)| Some((address, response.wait().ok()?)))
        .collect()
}

/// Discovers the nodes of a host by probing the ports that `config init` assigns to them.
fn discover_host_nodes(
    cluster: &MembersClient<'_>,
    host: &str,
    first_address: Option<&Address>,
) -> Result<Vec<(NodeId, Address)>, Failure> {
    let first_address =
        first_address.cloned().map_or_else(|| flag::address(&format!("{host}:{FIRST_PORT}")), Ok);
    let first_address = first_address.map_err(|_| {
        Failure::usage(format!(
            "{host} is not a valid host name: pass the address of its first node with \
         --address"
        ))
    })?;
    let ports = (0..DRIVES_MAX).map_while(|index| first_address.port().checked_add(index * PORT_STRIDE));
    let mut statuses = statuses_at(cluster, ports.map(|port| first_address.with_port(port)));
    statuses.retain(|(_, status)| status.host == host);
    if statuses.is_empty() {
        let reason = format!(
            "no node with node.host = \"{host}\" is reachable at {first_address}, or at higher ports in steps of \
             {PORT_STRIDE}"
        );
        return Err(Failure::failed(reason)
            .advise("start the nodes first, or pass the first node's address with --address"));
    }
    Ok(statuses.into_iter().map(|(address, status)| (status.node, address)).collect())
}

/// Returns the commands that simulate a node's admission in a dry run. `joined` says whether its data directory is
/// registered as having joined after the cluster's bootstrap. Any incarnation will do, because the new directory only
/// has to differ from the old one. If the node does not report its free space, it is assumed to have enough.
fn admission_commands(
    cluster: &MembersClient<'_>,
    (node, address): (NodeId, Address),
    joined: bool,
) -> [Command; 2] {
    let status = statuses_at(cluster, [address.clone()].into_iter())
        .pop()
        .map(|(_, status)| status)
        .unwrap_or_default();
    let topology = Topology { zone: status.zone, host: status.host, shards: status.shards };
    let free_bytes = status.disk_free_bytes;
    let registration = Registration { version: 1, address, topology, key: None };
    let directory_registration =
        DirectoryRegistration { node, incarnation: Incarnation(1), joined, registration };
    let usable_bytes = free_bytes.unwrap_or(u64::MAX).saturating_add(status.disk_log_bytes);
    // The node's placement weight depends on the size of its whole file system, which its status does not include. So
    // assume that other files take as much space as on the member where they take the least.
    let members = cluster.client.consistent_core().nodes().wait().unwrap_or_default();
    let usages = members.iter().filter_map(|member| Some(member.disk?.report.usage));
    let other_files_bytes =
        usages.map(|usage| usage.total_bytes.saturating_sub(usage.size_bytes)).min().unwrap_or(0);
    let report = DiskReport {
        usage: DiskUsage::new(
            usable_bytes.saturating_add(other_files_bytes),
            usable_bytes,
            status.disk_needed_bytes,
        ),
        ..DiskReport::default()
    };
    [
        Command::Admit { registration: directory_registration, replaces: None },
        Command::ReportDisk { node, report },
    ]
}

/// Adds nodes to the cluster.
pub(crate) fn add(args: &AddArgs) -> Result<Exit, Failure> {
    let cluster = MembersClient::connect(&args.options.cluster)?;
    let output = &args.options.output;
    let session = AdminSession::new(&cluster, args.options.timeout);
    let statuses = session.nodes()?;
    let explicit_address = args.address.as_ref();
    let nodes = match (&args.target.host, NodeId(args.target.node.unwrap_or(0))) {
        (Some(host), _) => discover_host_nodes(&cluster, host, explicit_address)?,
        (None, node) => vec![(node, address_of(&cluster, &statuses, node, explicit_address)?)],
    };
    let members = cluster.members()?;
    // After a recovery of the consistent core, a lost node is no longer a member, and admitting it replaces its
    // directory.
    for (node, _) in nodes.iter().filter(|(node, _)| !members.contains(&node.get())) {
        session.check_not_only_replica(&statuses, *node)?;
    }
    if args.options.dry_run {
        return forecast::print_dry_run(
            &cluster,
            output,
            nodes.into_iter().flat_map(|node| admission_commands(&cluster, node, false)),
        );
    }
    for (node, address) in nodes {
        let progress = session.admin(|_| {}).add(node, address).wait().map_err(to_failure)?;
        let state =
            if members.contains(&node.get()) { "is already a member" } else { "has joined the cluster" };
        print_done(
            output,
            progress.version,
            &format!("node {node} {state}, and gets its share of the partitions"),
        )?;
    }
    Ok(Exit::Success)
}

/// Readmits a node with a new data directory, which replaces the one that it has lost.
pub(crate) fn replace(args: &ReplaceArgs) -> Result<Exit, Failure> {
    let confirmation =
        args.force.then(|| args.yes.begin(&args.options.cluster, args.options.dry_run)).transpose()?;
    let cluster = MembersClient::connect(&args.options.cluster)?;
    let node = NodeId(args.node);
    if let Some(confirmation) = confirmation {
        confirmation.confirm(&format!(
            "abandon the old data directory of node {node}, including all records that have no other replica"
        ))?;
    }
    let session = AdminSession::new(&cluster, args.options.timeout);
    let nodes = session.nodes()?;
    let address = address_of(&cluster, &nodes, node, args.address.as_ref())?;
    if !args.force {
        session.check_not_only_replica(&nodes, node)?;
    }
    if args.options.dry_run {
        if cluster.client.consistent_core().progress(node).wait().map_err(to_failure)?.partitions == 0 {
            cluster.check_member(args.node)?;
        }
        return forecast::print_dry_run(
            &cluster,
            &args.options.output,
            admission_commands(&cluster, (node, address), true),
        );
    }
    let is_running = nodes.iter().any(|status| status.node == node)
        || !statuses_at(&cluster, [address.clone()].into_iter()).is_empty();
    if !is_running {
        crate::logging::eprint_line(&format!(
            "node {node} is not running at {address}: start it on an empty directory with \
             `tidelog serve --config FILE --join {}`",
            nodes[0].address
        ));
    }
    let was_intact = session.is_intact_member(&nodes, node);
    let progress = session.admin(|_| {}).replace(node, address).wait().map_err(to_failure)?;
    let text = match progress.partitions {
        _ if was_intact => {
            format!("node {node} is running on its current data directory: nothing to replace")
        }
        0 => format!("node {node} is a member again, and gets its share of the partitions"),
        replicas => format!("node {node} was replaced, and has its {} again", count(replicas, "replica")),
    };
    print_done(&args.options.output, progress.version, &text)
}

/// Removes nodes from the cluster.
pub(crate) fn remove(args: &RemoveArgs) -> Result<Exit, Failure> {
    let confirmation =
        args.force.then(|| args.yes.begin(&args.options.cluster, args.options.dry_run)).transpose()?;
    let cluster = MembersClient::connect(&args.options.cluster)?;
    let output = &args.options.output;
    if let Some(confirmation) = confirmation {
        let nodes = format_nodes(&args.target.nodes(&cluster.client)?.into_iter().collect());
        confirmation.confirm(&format!(
            "remove {nodes}, and drop the replicas that no other node can take over, which reduces redundancy"
        ))?;
    }
    let session = AdminSession::new(&cluster, args.options.timeout);
    session.nodes()?; // waits until at least one node responds
    let mut nodes_to_remove = Vec::new();
    let nodes = args.target.nodes(&cluster.client)?;
    for &node in &nodes {
        let removal =
            session.admin(|_| {}).with_group(nodes.clone()).check_removal(node).wait().map_err(to_failure)?;
        if let RemovalCheck::NotMember(version) = removal {
            print_done(
                output,
                version,
                &format!("node {node} is not a member of the cluster: nothing to do"),
            )?;
        } else if let Some(reason) = removal.obstacle(node, args.force) {
            return Err(Failure::failed(reason).advise(match removal {
                RemovalCheck::LastNode => "add a node, or undrain one",
                _ => {
                    "add a node first, or undrain one. With --force, the partitions continue with fewer replicas"
                }
            }));
        } else {
            nodes_to_remove.push(node);
        }
    }
    if args.options.dry_run && !nodes_to_remove.is_empty() {
        return forecast::print_dry_run(
            &cluster,
            output,
            nodes_to_remove.iter().map(|&node| Command::Remove { node, force: args.force }),
        );
    }
    for (index, &node) in nodes_to_remove.iter().enumerate() {
        let admin = session.admin(|_| {}).with_group(nodes_to_remove[index..].to_vec());
        let version = admin.remove(node, args.force).wait().map_err(to_failure)?;
        drop(admin); // ends the progress display before the result is printed
        print_done(output, version, &format!("node {node} has left the cluster: it can be stopped"))?;
    }
    Ok(Exit::Success)
}
