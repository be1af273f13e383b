//! The steps of `recover apply`. The logs record each step, so a repeated command goes on from there.
//!
//! 1. All replicas that are left promise a higher generation, the chosen one first. The others wait for it from then on.
//! 2. The chosen one goes on. Members whose logs are not newer keep them, as its learners.
//! 3. The other nodes with a replica become learners, too, and begin anew.
//! 4. The learners become voters. The consistent core chooses its voters itself.

use super::super::{Cluster, LOOK, Members, Nodes, Others, REQUEST, View, reach};
use super::{ApplyArgs, Found, Mapped, Outcome, left_behind};
use crate::commands::status::nodes_of;
use crate::failure::Failure;
use std::io::Write;
use std::time::Duration;
use tidelog::internal::GENERATIONS_LEFT_OUT;
use tidelog::internal::request::{NodeStatus, PartitionStatus};
use tidelog_bench::clock;
use tidelog_net::ClientRequest;
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position};

/// The next promise for a replica of this generation. A recovery that the replica has not heard of lies at most
/// [`GENERATIONS_LEFT_OUT`] above its generation, and the promise lies as far above that.
fn promise_above(generation: u64) -> Generation {
    Generation(generation + 2 * GENERATIONS_LEFT_OUT)
}

/// A partition that is to go on. The choice stands: if its node falls silent, another one must not go on beside it.
struct Chosen {
    partition: u64,
    node: u64,
    end: Position,
    promise: Generation,
    /// Nodes with a replica, the chosen one too.
    replicas: Nodes,
    kept: Vec<NodeId>,
}

impl Chosen {
    fn of(found: &Found, nodes: &[NodeStatus], lost: &Nodes) -> Option<Chosen> {
        let (partition, node) = (found.partition, found.node.filter(|_| found.is_recoverable())?);
        let left = nodes.iter().filter(|node| !lost.contains(&node.node));
        let replicas: Vec<(u64, &PartitionStatus)> = left
            .filter_map(|node| {
                Some((node.node, node.partitions.iter().find(|p| p.partition == partition && !p.barred)?))
            })
            .collect();
        let highest = replicas.iter().map(|(_, p)| p.generation).max()?;
        let fits =
            |p: &PartitionStatus| (p.last_generation, p.last) <= (found.kept_to_generation, found.kept_to);
        Some(Chosen {
            partition,
            node,
            end: Position::new(Index(found.kept_to), Generation(found.kept_to_generation)),
            promise: promise_above(highest),
            replicas: replicas.iter().map(|(node, _)| *node).collect(),
            kept: replicas.iter().filter(|(_, p)| fits(p)).map(|(node, _)| NodeId(*node)).collect(),
        })
    }

    fn prepare(&self, node: u64) -> (u64, ClientRequest) {
        let (partition, chosen) = (PartitionId(self.partition), NodeId(self.node));
        (node, ClientRequest::prepare_recovery(partition, NodeId(node), self.promise, chosen))
    }

    fn prepare_others(&self) -> impl Iterator<Item = (u64, ClientRequest)> {
        self.replicas.iter().filter(|node| **node != self.node).map(|node| self.prepare(*node))
    }

    fn recover(&self) -> (u64, ClientRequest) {
        let (partition, node) = (PartitionId(self.partition), NodeId(self.node));
        (self.node, ClientRequest::recover(partition, node, self.end, self.promise, self.kept.clone()))
    }
}

/// Takes all steps for these partitions, as they were found among the nodes `before`.
pub(super) fn go_on(
    cluster: &Cluster<'_>,
    args: &ApplyArgs,
    lost: &Nodes,
    before: &[NodeStatus],
    mapped: &Mapped,
    partitions: &[&Found],
) -> Result<(), Failure> {
    let nodes = || nodes_of(&cluster.client, &cluster.args.cluster);
    let chosen: Vec<Chosen> = partitions.iter().filter_map(|found| Chosen::of(found, before, lost)).collect();
    let first = chosen.iter().map(|chosen| chosen.prepare(chosen.node)).collect();
    for mut unprepared in [first, chosen.iter().flat_map(Chosen::prepare_others).collect()] {
        wait(args.how.timeout, || Ok(ask(cluster, &mut unprepared)))?;
    }
    wait(args.how.timeout, || {
        let nodes = nodes()?;
        let waits =
            |chosen: &&Chosen| Found::look(chosen.partition, &nodes, mapped).outcome != Outcome::Works;
        let mut requests: Vec<_> = chosen.iter().filter(waits).map(Chosen::recover).collect();
        let (left, why) = (requests.len(), ask(cluster, &mut requests));
        Ok((left > 0)
            .then(|| why.unwrap_or_else(|| format!("{left} partitions have yet to make it durable"))))
    })?;

    let after = nodes()?;
    let mut back = Vec::new();
    for partition in partitions.iter().map(|found| found.partition) {
        let found = Found::look(partition, &after, mapped);
        // Looking for each leader anew would wait for the lost nodes each time.
        cluster.leaders.borrow_mut().extend(found.node.map(|leader| (partition, leader)));
        let mut others = &left_behind(partition, &after, lost) | &(&found.unpromoted - lost);
        others.extend(chosen.iter().filter(|one| one.partition == partition).flat_map(|one| &one.replicas));
        let is_member = |node: &u64| found.voters.contains(node) || found.learners.contains(node);
        if !others.iter().all(is_member) {
            let learners = |view: &View| &view.learners | &(&others - &view.voters);
            let wanted = |view: &View| Members { voters: view.voters.clone(), learners: learners(view) };
            reach(cluster, &args.how, &[partition], Others::GoOn, wanted)?;
        }
        back.push((partition, others));
    }
    // A replica that was kept refuses this, and follows its leader in a moment.
    wait(args.how.timeout, || {
        let nodes = nodes()?;
        let forget =
            |partition: u64, node| (node, ClientRequest::forget(PartitionId(partition), NodeId(node)));
        let stale = |&(partition, _): &(u64, Nodes)| {
            left_behind(partition, &nodes, lost).into_iter().map(move |node| forget(partition, node))
        };
        let mut requests = back.iter().flat_map(stale).collect();
        ask(cluster, &mut requests);
        Ok(requests.first().map(|(node, _)| format!("node {node} has yet to learn that partitions went on")))
    })?;
    let core = after.iter().find_map(|node| node.core_partition);
    for (partition, back) in back.iter().filter(|(partition, _)| Some(*partition) != core) {
        let wanted = |view: &View| Members { voters: &view.voters | back, learners: &view.learners - back };
        reach(cluster, &args.how, &[*partition], Others::GoOn, wanted)?;
    }
    Ok(())
}

/// Ends the wait of replicas for a recovery that has not taken place, and that their partition does not need any more. The
/// partition's next generations are above that recovery, should a lost node have carried it out.
pub(super) fn release(
    cluster: &Cluster<'_>,
    args: &ApplyArgs,
    nodes: &[NodeStatus],
    found: &[&Found],
) -> Result<(), Failure> {
    let request = |found: &Found, status: &NodeStatus| {
        let replica = status.partitions.iter().find(|p| p.partition == found.partition)?;
        let (partition, node) = (PartitionId(found.partition), NodeId(status.node));
        Some((
            status.node,
            ClientRequest::prepare_recovery(partition, node, promise_above(replica.generation), node),
        ))
    };
    let mut requests = Vec::new();
    for found in found {
        let stranded = nodes.iter().filter(|status| found.stranded.contains(&status.node));
        requests.extend(stranded.filter_map(|status| request(found, status)));
    }
    wait(args.how.timeout, || Ok(ask(cluster, &mut requests)))
}

/// Sends requests to their nodes, and keeps those that failed. Returns why one of them did.
fn ask(cluster: &Cluster<'_>, requests: &mut Vec<(u64, ClientRequest)>) -> Option<String> {
    let send = |(_, request): &(u64, ClientRequest)| cluster.client.request(request.clone().within(REQUEST));
    let mut answers = requests.iter().map(send).collect::<Vec<_>>().into_iter();
    let mut why = None;
    requests.retain(|(node, _)| {
        let error = answers.next().and_then(|answer| answer.wait().err());
        error.map(|error| why = Some(format!("node {node}: {error}"))).is_some()
    });
    why
}

/// Looks until there is no reason left to wait.
fn wait(time: Duration, mut look: impl FnMut() -> Result<Option<String>, Failure>) -> Result<(), Failure> {
    let until = clock::now().after(time);
    let mut told = String::new();
    while let Some(why) = look()? {
        if clock::now() >= until {
            return Err(Failure::failed(why).advise("give the command again: it goes on from there"));
        }
        if told != why {
            // A terminal that is gone is no reason to stop.
            let _ = writeln!(std::io::stderr(), "waiting: {why}");
            told = why;
        }
        std::thread::park_timeout(LOOK);
    }
    Ok(())
}
