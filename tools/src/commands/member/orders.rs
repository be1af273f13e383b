//! `tidelog member add|remove|replace` and `tidelog node drain`: orders to the consistent core.
//!
//! [`Admin`] gives the orders and watches them. This file adds the flags, the dry runs and the advice.

use super::partitions::said;
use super::{HowArgs, LOOK, MembersClient, forecast, nodes_of};
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::count;
use crate::progress::WaitIndicator;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;
use tidelog::internal::request::{NodeStatus, RequestError};
use tidelog_bench::clock;
use tidelog_metadata::{Command, DirectoryStatement, Statement};
use tidelog_net::Error;
use tidelog_net::client::Admin;
use tidelog_net::client::admin::{ChangeProgress, Removal};
use tidelog_types::{Address, Incarnation, NodeId};

#[derive(clap::Args, Debug)]
pub(crate) struct AdmitArgs {
    /// The node, by its id
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    /// The address at which the node waits, after `tidelog serve --join`
    #[arg(long, value_name = "ADDR", value_parser = flag::address)]
    address: Option<Address>,
    #[command(flatten)]
    how: HowArgs,
}

#[derive(clap::Args, Debug)]
pub(crate) struct ReplaceArgs {
    #[command(flatten)]
    pub(super) node: AdmitArgs,
    /// Give the old directory up even if it has the only replica of a partition
    #[arg(long)]
    force: bool,
}

#[derive(clap::Args, Debug)]
pub(crate) struct RemoveArgs {
    /// The node, by its id
    #[arg(value_name = "NODE", value_parser = clap::value_parser!(u64).range(1..))]
    node: u64,
    /// Remove the node even if that leaves partitions with fewer replicas than their logs ask for
    #[arg(long)]
    force: bool,
    #[command(flatten)]
    how: HowArgs,
}

/// The requests of one command, which share its `--timeout`.
pub(crate) struct OrderWatch<'a> {
    cluster: &'a MembersClient<'a>,
    until: clock::Moment,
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
                wait.lock().unwrap_or_else(PoisonError::into_inner).tell(&waiting.why, waiting.left);
            },
        )
    }

    /// Fails if the node has the only replica of a partition.
    fn expect_other_replicas(&self, node: NodeId) -> Result<(), Failure> {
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
        Err(Failure::failed(format!("the old directory of node {node} has the only full replica of partition {}", only.partition))
            .advise("start the node on that directory, if it still exists. With --force, all nodes refuse it for good"))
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

/// Lets a node join the cluster; as a `replacement`, in place of a data directory that it has lost.
pub(super) fn admit(args: &AdmitArgs, replacement: Option<&ReplaceArgs>) -> Result<Exit, Failure> {
    let (cluster, node) = (MembersClient::connect(&args.how.cluster)?, args.node);
    let watch = OrderWatch::new(&cluster, args.how.timeout);
    let nodes = watch.nodes()?;
    let waits = nodes.iter().find(|it| it.node.get() == node && it.cluster.is_empty());
    let address = args.address.clone().or_else(|| waits?.address.parse().ok());
    let address =
        address.or_else(|| cluster.client.nodes().get(&NodeId(node)).cloned()).ok_or_else(|| {
            Failure::failed(format!("node {node} is not known here"))
                .advise("say with --address where it waits")
        })?;
    let (replace, serves) =
        (replacement.is_some(), nodes.iter().any(|it| it.node.get() == node && it.waiting.is_empty()));
    if replacement.is_some_and(|it| !it.force) && !serves {
        watch.expect_other_replicas(NodeId(node))?;
    }
    if args.how.dry_run {
        let held = cluster.client.consistent_core().progress(NodeId(node));
        if replace && held.wait().map_err(failure)?.holds == 0 {
            cluster.expect_member(node)?;
        }
        // The forecast only needs the directory to differ from the old one.
        let zone = nodes
            .iter()
            .find(|it| it.address == address.to_string())
            .map(|it| it.zone.clone())
            .unwrap_or_default();
        let statement = Statement { number: 1, address, zone, key: None };
        let stated = DirectoryStatement {
            node: NodeId(node),
            incarnation: Incarnation(1),
            joined: replace,
            statement,
        };
        let command = Command::Admit { stated, replaces: None };
        return forecast::show(&cluster, &args.how.output, command, Some(node));
    }
    let (admin, id) = (watch.admin(|_| {}), NodeId(node));
    let progress =
        if replace { admin.replace(id, address) } else { admin.add(id, address) }.wait().map_err(failure)?;
    drop(admin);
    let text = match replace {
        true => format!("node {node} has its {} again", count(progress.holds, "replica")),
        false => format!("node {node} has joined the cluster, and gets its share of the partitions"),
    };
    said(&args.how.output, progress.version, &text)
}

/// Lets a node leave the cluster.
pub(super) fn remove(args: &RemoveArgs) -> Result<Exit, Failure> {
    let (cluster, node, output) = (MembersClient::connect(&args.how.cluster)?, args.node, &args.how.output);
    let watch = OrderWatch::new(&cluster, args.how.timeout);
    watch.nodes()?;
    let removal = watch.admin(|_| {}).removal(NodeId(node)).wait().map_err(failure)?;
    if let Removal::NoMember(version) = removal {
        return said(
            output,
            version,
            &format!("node {node} is no member of the cluster: nothing is to be done"),
        );
    } else if let Some(why) = removal.obstacle(NodeId(node), args.force) {
        return Err(Failure::failed(why).advise(match removal {
            Removal::Last => "add a node, or undrain one",
            _ => "add a node first, or undrain one. With --force, the partitions go on with fewer replicas",
        }));
    } else if args.how.dry_run {
        return forecast::show(
            &cluster,
            output,
            Command::Remove { node: NodeId(node), force: args.force },
            None,
        );
    }
    let version = watch.admin(|_| {}).remove(NodeId(node), args.force).wait().map_err(failure)?;
    said(output, version, &format!("node {node} has left the cluster: it can be stopped"))
}
