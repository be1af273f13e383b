//! `tidelog member add NODE --address A` and `tidelog member replace NODE`: nodes that wait to be admitted.
//!
//! The leader of each partition finds the node at its address and takes one step at a time. Both commands ask
//! for the next step until nothing is left to do, so one that was interrupted goes on when it is given again.

use super::{
    Cluster, HowArgs, LOOK, MemberArgs, Members, Others, REQUEST, Refused, View, asked, forecast, reach,
    show, without,
};
use crate::commands::status::nodes_of;
use crate::failure::{Exit, Failure};
use crate::flag;
use crate::output::{Output, Printer};
use serde::Serialize;
use std::collections::BTreeSet;
use std::io::Write;
use std::net::SocketAddr;
use std::time::Duration;
use tidelog::internal::request::NodeStatus;
use tidelog_bench::clock;
use tidelog_cluster::{Placement, Ring};
use tidelog_metadata::{Command, voters_of};
use tidelog_net::ClientRequest;
use tidelog_types::{Index, NodeId, PartitionId};

pub(super) const REPLACE_EXAMPLES: &str = "Examples:
  tidelog member replace 3 --cluster 127.0.0.1:7101
  tidelog member replace 3 --address 127.0.0.1:7301 --cluster 127.0.0.1:7101

For a node whose data directory is lost. Start it first, on an empty directory, with `tidelog serve --join`. \
In each partition that has the node as a member, the lost directory loses its vote, the new one takes its \
place and gets the log, and the node votes again. From then on every node refuses the lost directory, should \
it come back.";

#[derive(clap::Args, Debug)]
pub(crate) struct NewcomerArgs {
    #[command(flatten)]
    pub(super) member: MemberArgs,
    /// The address at which the node waits, after `tidelog serve --join`
    #[arg(long, value_name = "ADDR", value_parser = flag::address)]
    pub(super) address: Option<SocketAddr>,
}

/// What a dry run says.
#[derive(Serialize)]
struct Plan<'a> {
    #[serde(flatten)]
    view: &'a View,
    steps: &'a [String],
}

/// Makes the node at `address` a learner.
pub(super) fn add(args: &MemberArgs, address: SocketAddr) -> Result<Exit, Failure> {
    let cluster = Cluster::connect(&args.how.cluster)?;
    let node = args.node;
    let nodes = nodes_of(&cluster.client, &cluster.args.cluster)?;
    let core = nodes.iter().find_map(|node| node.core_partition);
    let partitions = match (args.partition, core) {
        (Some(partition), _) => vec![partition],
        // Who is a member of the consistent core belongs to the cluster, and gets partitions by itself.
        (None, Some(core)) => vec![core],
        (None, None) => placed(&nodes, node)?,
    };
    // A node that has left all partitions may come back with another data directory.
    let left = !members(&nodes).any(|member| member == node);
    for partition in partitions {
        let steps = [format!("node {node} becomes a learner, on the data directory that waits at {address}")];
        let Some(view) =
            admit(&cluster, &args.how, partition, (node, address), Admits::Anybody { left }, &steps)?
        else {
            continue;
        };
        if core == Some(partition) {
            stays(&cluster, node)?;
        }
        show(&args.how, &view)?;
    }
    if args.how.dry_run && args.partition.is_none() && core.is_some() {
        return forecast::show(&cluster, &args.how.output, Command::Joined(NodeId(node)), Some(node));
    }
    Ok(Exit::Done)
}

/// Who adds a node that is about to leave wants it to stay.
fn stays(cluster: &Cluster<'_>, node: u64) -> Result<(), Failure> {
    let core = cluster.client.consistent_core();
    let marks = core.nodes().wait().map_err(Failure::failed)?;
    if marks.iter().any(|marks| marks.node.get() == node && marks.leaves) {
        core.drain(NodeId(node), false).wait().map_err(Failure::failed)?;
    }
    Ok(())
}

/// The address at which the node waits to be admitted, if the cluster knows it: that of a node which was a member.
pub(super) fn waits_at(args: &MemberArgs) -> Result<Option<SocketAddr>, Failure> {
    let cluster = Cluster::connect(&args.how.cluster)?;
    let nodes = nodes_of(&cluster.client, &cluster.args.cluster)?;
    // The leaders would refuse it, but a dry run does not ask them.
    let node = args.node;
    if args.how.dry_run
        && !cluster.client.nodes().contains_key(&NodeId(node))
        && !nodes.iter().any(|it| it.node == node)
    {
        return Err(Failure::failed(format!("node {node} is not known here"))
            .advise(format!("`tidelog member add {node} --address ADDRESS` says where it is")));
    }
    let waits = nodes.iter().find(|node| node.node == args.node && node.cluster.is_empty());
    // One that has left may still run, and joins as a whole.
    let joins = args.partition.is_none() && nodes.iter().any(|node| node.core_partition.is_some());
    let known = || cluster.client.nodes().get(&NodeId(args.node)).copied().filter(|_| joins);
    Ok(waits.and_then(|node| node.address.parse().ok()).or_else(known))
}

/// Gives the places of a node's lost data directory to the one that waits.
pub(super) fn replace(args: &NewcomerArgs) -> Result<Exit, Failure> {
    let NewcomerArgs { member: args, address } = args;
    let cluster = Cluster::connect(&args.how.cluster)?;
    let node = args.node;
    let until = clock::now().after(args.how.timeout);
    let mut left: BTreeSet<u64> = match args.partition {
        Some(partition) => BTreeSet::from([partition]),
        None => cluster.partitions()?.collect(),
    };
    let (mut is_member, mut told) = (false, false);
    // A recovery of the core has left the lost nodes out of the cluster.
    let core = cluster.core()?.filter(|_| args.partition.is_none());
    let is_outside =
        core.map(|core| cluster.look(core)).transpose()?.flatten().is_some_and(|view| !view.has(node));
    // A partition without a leader holds up no other one.
    loop {
        let mut views = cluster.views(args.partition)?;
        views.retain(|view| left.remove(&view.partition) && view.has(node));
        let missing = without(left.iter().copied(), &[]);
        if !left.is_empty() && !std::mem::replace(&mut told, true) {
            let _ = writeln!(std::io::stderr(), "waiting: no node that answers leads {missing}");
        }
        if !views.is_empty() {
            is_member = true;
            replace_in(&cluster, args, *address, views)?;
            continue;
        }
        if left.is_empty() {
            break;
        }
        let rest = if is_member && !args.how.dry_run {
            format!("; node {node} is replaced in all others")
        } else {
            String::new()
        };
        let nodes = cluster.nodes()?;
        if !nodes.iter().flat_map(|node| &node.partitions).any(|replica| left.contains(&replica.partition)) {
            return Err(Failure::failed(format!("no node that answers has a replica of {missing}{rest}"))
                .advise(
                    "if a node with such a replica can be started, start it and give the command again",
                ));
        }
        let why = format!("no node that answers leads {missing}{rest}");
        if clock::now() >= until {
            return Err(Failure::failed(why).advise("give the command again when it has a leader"));
        }
        std::thread::park_timeout(LOOK);
    }
    if !is_member {
        return Err(Failure::failed(format!("node {node} is a member of no partition"))
            .advise(format!("`tidelog member add {node} --address ADDRESS` adds a node")));
    }
    match address.or_else(|| cluster.client.nodes().get(&NodeId(node)).copied()) {
        Some(address) if is_outside => add(args, address),
        _ => Ok(Exit::Done),
    }
}

/// Replaces the node in these partitions, which have it as a member.
fn replace_in(
    cluster: &Cluster<'_>,
    args: &MemberArgs,
    address: Option<SocketAddr>,
    views: Vec<View>,
) -> Result<Exit, Failure> {
    let node = args.node;
    let had_vote = |view: &View| view.voters.contains(&node) || view.outgoing.contains(&node);
    let known = || cluster.client.nodes().get(&NodeId(node)).copied();
    let address = address.or_else(known).ok_or_else(|| {
        Failure::failed(format!("the cluster does not know an address of node {node}"))
            .advise("say with --address where it waits")
    })?;
    let nodes = nodes_of(&cluster.client, &cluster.args.cluster)?;
    let replication = nodes.iter().map(|node| node.replication).max().unwrap_or(0) as usize;
    let core = nodes.iter().find_map(|node| node.core_partition);
    for before in views {
        let partition = before.partition;
        // If an earlier try was interrupted, the node may be a learner now that had a vote.
        let votes = had_vote(&before) || before.voters.len() < replication;
        let steps = [
            format!("node {node} becomes a learner, and its lost data directory has no vote any more"),
            format!("the data directory that waits at {address} takes its place, and gets the log"),
            format!("node {node} becomes a voter again"),
        ];
        let steps = if votes { &steps[..] } else { &steps[1..2] };
        let Some(view) = admit(cluster, &args.how, partition, (node, address), Admits::Member, steps)? else {
            continue;
        };
        if core == Some(partition) {
            show(&args.how, &seated(cluster, view, args.how.timeout)?)?;
            continue;
        }
        if !votes || view.voters.contains(&node) {
            show(&args.how, &view)?;
            continue;
        }
        let seats = replication.max(before.voters.len());
        reach(cluster, &args.how, &[partition], Others::GoOn, |view| {
            // The core may have given the place to another node meanwhile.
            let taken = core.is_some() && !view.voters.contains(&node) && view.voters.len() >= seats;
            let own = if taken || !view.has(node) { BTreeSet::new() } else { BTreeSet::from([node]) };
            Members { voters: &view.voters | &own, learners: &view.learners - &BTreeSet::from([node]) }
        })?;
    }
    Ok(Exit::Done)
}

/// The members of the core when it has as many voters as it wants: its leader chooses them. If that takes too long,
/// the members as they are: nothing is left to do here.
fn seated(cluster: &Cluster<'_>, mut view: View, time: Duration) -> Result<View, Failure> {
    let until = clock::now().after(time);
    let wants = |view: &View| voters_of(view.voters.len() + view.learners.len()).unwrap_or(0);
    while (view.voters.len() < wants(&view) || !view.outgoing.is_empty()) && clock::now() < until {
        std::thread::park_timeout(LOOK);
        view = cluster.look(view.partition)?.unwrap_or(view);
    }
    Ok(view)
}

/// The members of all partitions, some of them more than once.
fn members(nodes: &[NodeStatus]) -> impl Iterator<Item = u64> {
    let replicas = nodes.iter().flat_map(|node| &node.partitions);
    replicas.flat_map(|p| p.voters.iter().chain(&p.outgoing).chain(&p.learners)).copied()
}

/// The partitions of which a cluster of these nodes and the new one would place a replica on the new one.
fn placed(nodes: &[NodeStatus], node: u64) -> Result<Vec<u64>, Failure> {
    let ring = Ring::new(members(nodes).chain([node]).collect::<BTreeSet<u64>>().into_iter().map(NodeId));
    let partitions = nodes.iter().map(|node| node.cluster_partitions).max().unwrap_or(0);
    let replication = nodes.iter().map(|node| node.replication).max().unwrap_or(0) as usize;
    let placement = Placement::initial(&ring, partitions, replication);
    if placement.is_err() && partitions > 0 {
        // So few nodes are left that each has every partition.
        return Ok((0..partitions).collect());
    }
    let placed: Vec<u64> = placement
        .iter()
        .flat_map(|placement| placement.held_by(NodeId(node)))
        .map(PartitionId::get)
        .collect();
    if placed.is_empty() {
        return Err(Failure::failed(format!("the placement gives node {node} no replica of any partition"))
            .advise("name one with --partition"));
    }
    Ok(placed)
}

/// The nodes that a command admits.
#[derive(Clone, Copy)]
enum Admits {
    /// A member, on another data directory.
    Member,
    /// Any node. One that has left all partitions may have another data directory than before.
    Anybody { left: bool },
}

/// Asks for the next step until the node is a member on the data directory at its address. None after a dry
/// run, and if the member that was to be replaced has left meanwhile.
fn admit(
    cluster: &Cluster<'_>,
    how: &HowArgs,
    partition: u64,
    (node, address): (u64, SocketAddr),
    admits: Admits,
    steps: &[String],
) -> Result<Option<View>, Failure> {
    let until = clock::now().after(how.timeout);
    let mut told = String::new();
    let replace = !matches!(admits, Admits::Anybody { left: false });
    loop {
        let why = match cluster.look(partition)? {
            None => "no node that answers leads it".to_owned(),
            Some(view) if matches!(admits, Admits::Member) && !view.has(node) => {
                let _ =
                    writeln!(std::io::stderr(), "partition {partition}: node {node} has left it meanwhile");
                return Ok(None);
            }
            Some(view) if how.dry_run => {
                let mut out = Printer::new();
                match how.output.output {
                    Output::Json => out.object(&Plan { view: &view, steps })?,
                    Output::Text => out.line(format!("{}\n  next: {}", view.text(), steps.join("; ")))?,
                }
                out.flush()?;
                return Ok(None);
            }
            Some(view) => {
                let request = ClientRequest::admit(PartitionId(partition), NodeId(node), address, replace);
                let expect = Index(view.configuration);
                match asked(cluster.client.request(request.within(REQUEST)).wait(), expect) {
                    Ok(position) if position.index == expect && view.outgoing.is_empty() => {
                        return Ok(Some(view));
                    }
                    Ok(_) => continue,
                    Err(Refused::Later(why)) => why,
                    Err(Refused::Never(why)) => {
                        return Err(Failure::failed(format!("partition {partition}: {why}")));
                    }
                }
            }
        };
        if clock::now() >= until {
            return Err(Failure::failed(format!("partition {partition}: {why}"))
                .advise("give the command again: it goes on from there"));
        }
        if told != why {
            // A terminal that is gone is no reason to stop.
            let _ = writeln!(std::io::stderr(), "partition {partition}: waiting: {why}");
            told = why;
        }
        std::thread::park_timeout(LOOK);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use tidelog::internal::request::PartitionStatus;
    use tidelog_types::filled;

    #[test]
    fn a_new_node_gets_the_replicas_that_the_placement_gives_it() {
        let replica = |partition| filled!(PartitionStatus { partition, voters: vec![1, 2, 3] });
        let nodes = [filled!(NodeStatus { replication: 3, partitions: (0..64).map(replica).collect() })];
        let few = [filled!(NodeStatus {
            replication: 3,
            partitions: vec![filled!(PartitionStatus { partition: 1, voters: vec![3] })]
        })];
        assert_eq!(placed(&few, 1).expect("every partition"), [0, 1]);
        let all = placed(&nodes, 4).expect("it gets some");
        assert!((32..64).contains(&all.len()), "three of four nodes have each partition: {all:?}");
        let none = placed(&[], 4).expect_err("there is nothing");
        assert!(format!("{none:?}").contains("--partition"));
    }
}
