//! `tidelog member remove NODE`: a node that leaves the cluster.
//!
//! The consistent core moves everything off the node first. The command waits for that, and goes on when it is given
//! again.

use super::partitions::{full_nodes, said};
use super::{Cluster, LOOK, MemberArgs, Nodes, forecast, names};
use crate::commands::status::nodes_of;
use crate::failure::{Exit, Failure};
use crate::output::count;
use std::io::Write;
use tidelog_bench::clock;
use tidelog_metadata::Command;
use tidelog_net::client::PartitionView;
use tidelog_types::NodeId;

/// Partitions that a node holds, or is to hold.
fn held_by(node: u64, views: &[PartitionView]) -> usize {
    let node = NodeId(node);
    let has = |view: &&PartitionView| {
        let moves = view.order.as_ref().is_some_and(|order| order.to.has(node));
        view.members.has(node) || moves
    };
    views.iter().filter(has).count()
}

/// Why the replicas of a node cannot go elsewhere; none if they can.
fn has_no_place(cluster: &Cluster<'_>, node: u64) -> Result<Option<String>, Failure> {
    let nodes = nodes_of(&cluster.client, &cluster.args.cluster)?;
    let marks = cluster.client.consistent_core().nodes().wait().map_err(Failure::failed)?;
    let members = cluster.members()?;
    let drained =
        |id: u64| marks.iter().any(|marks| marks.node.get() == id && (marks.drained || marks.leaves));
    let replication = nodes.iter().map(|node| node.replication).max().unwrap_or(0) as usize;
    let others = nodes.iter().map(|node| node.node).filter(|id| *id != node && members.contains(id));
    let (closed, open): (Nodes, Nodes) = others.partition(|id| drained(*id));
    let closed = match closed.is_empty() {
        true => String::new(),
        false => format!("; drained as well: {}", names(&closed)),
    };
    Ok((open.len() < replication).then(|| {
        format!(
            "each partition has {replication} replicas, and only {} could hold them without node {node}{closed}",
            count(open.len() as u64, "node")
        )
    }))
}

/// The other nodes whose disks are full, as a reason why a node still holds partitions; empty if there are none.
fn without_room(cluster: &Cluster<'_>, node: u64) -> Result<String, Failure> {
    let full = &full_nodes(cluster)? - &Nodes::from([node]);
    Ok(match full.is_empty() {
        true => String::new(),
        false => format!(". These nodes get none of them, because their disks are full: {}", names(&full)),
    })
}

/// Has the partitions of a node move to other nodes, or lets it hold partitions again.
pub(crate) fn drain(cluster: &Cluster<'_>, node: u64, drained: bool) -> Result<(), Failure> {
    cluster.expect_member(node)?;
    cluster.client.consistent_core().drain(NodeId(node), drained).wait().map(|_| ()).map_err(Failure::failed)
}

/// How many partitions a node holds that other nodes can take; and how many that none can take.
pub(crate) fn left_on(cluster: &Cluster<'_>, node: u64) -> Result<(usize, usize), Failure> {
    let views = cluster.client.consistent_core().partitions().wait().map_err(Failure::failed)?;
    let held = held_by(node, &views);
    let stays = held > 0 && has_no_place(cluster, node)?.is_some();
    Ok(if stays { (0, held) } else { (held, 0) })
}

pub(super) fn leave(cluster: &Cluster<'_>, args: &MemberArgs) -> Result<Exit, Failure> {
    let (node, until) = (args.node, clock::now().after(args.how.timeout));
    let core = cluster.client.consistent_core();
    let holds = || core.partitions().wait().map(|views| held_by(node, &views)).map_err(Failure::failed);
    // After a recovery of the core, a lost node is no member and still holds partitions.
    if !cluster.members()?.contains(&node) && holds()? == 0 {
        let text = format!("node {node} is no member of the cluster: nothing is to be done");
        return said(&args.how.output, cluster.map_version()?, &text);
    }
    if args.how.dry_run {
        let held = holds()?;
        return match has_no_place(cluster, node)?.filter(|_| held > 0) {
            Some(why) => {
                let text =
                    format!("node {node} holds {}, and cannot leave: {why}", count(held as u64, "partition"));
                said(&args.how.output, cluster.map_version()?, &text)
            }
            None => forecast::show(cluster, &args.how.output, Command::Remove(NodeId(node)), None),
        };
    }
    let map_version = core.remove(NodeId(node)).wait().map_err(Failure::failed)?;
    let mut told = None;
    loop {
        let views = core.partitions().wait().map_err(Failure::failed)?;
        let held = held_by(node, &views);
        if held == 0 && !cluster.members()?.contains(&node) {
            return said(
                &args.how.output,
                map_version,
                &format!("node {node} has left the cluster: it can be stopped"),
            );
        }
        // Moves that have begun go on, also if no further one could begin.
        let stays = |view: &PartitionView| {
            view.order.as_ref().map_or(&view.members, |order| &order.to).has(NodeId(node))
        };
        if views.iter().any(stays)
            && told != Some(held)
            && let Some(why) = has_no_place(cluster, node)?
        {
            return Err(Failure::failed(format!(
                "node {node} still holds {}: {why}",
                count(held as u64, "partition")
            ))
            .advise(format!(
                "add a node: then it leaves by itself. `tidelog node undrain {node}` lets it stay"
            )));
        }
        if told != Some(held) {
            let full = without_room(cluster, node)?;
            // A terminal that is gone is no reason to stop.
            let _ =
                writeln!(std::io::stderr(), "node {node} holds {}{full}", count(held as u64, "partition"));
            told = Some(held);
        }
        if clock::now() >= until {
            return Err(Failure::failed(format!(
                "node {node} still holds {}{}",
                count(held as u64, "partition"),
                without_room(cluster, node)?
            ))
            .advise("it goes on leaving. Give the command again to wait for that"));
        }
        std::thread::park_timeout(LOOK);
    }
}
