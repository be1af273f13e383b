//! [`Recovery`] carries out an accepted plan. The logs record each step, so a later plan resumes where this one
//! stopped.
//!
//! 1. Every surviving replica confirms that it has long had no leader, and that its log matches the plan.
//! 2. All survivors persist a higher generation, the chosen replica first. The others then wait for that replica.
//! 3. The chosen replica continues as the only voter. Members whose logs are not newer keep them and become its
//!    learners.
//! 4. The other nodes with a replica become learners too, and start from an empty log.
//! 5. The learners become voters. The consistent core chooses its own voters.
//!
//! Each step follows from the present status of the nodes, so a lost request or answer only costs time. This module does no I/O.

use super::plan::{end, has, keeps};
use super::replicas::ReplicaIndex;
use super::{Nodes, PartitionPlan, RecoveryError, RecoveryOutlook, numbers};
use crate::ClientRequest;
use crate::status::{NodeStatus, PartitionStatus};
use std::collections::BTreeMap;
use tidelog_types::limits::{LEARNERS_MAX, VOTERS_MAX};
use tidelog_types::{Generation, Index, NodeId, PartitionId, Position, is_before_recovery};

/// Requests that advance a recovery. [`Admin::perform`](super::Admin::perform) sends them.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct RecoveryStep {
    /// The requests, which may be sent concurrently. Empty if the recovery only waits.
    pub requests: Vec<ClientRequest>,
    /// The event that the first unfinished partition waits for.
    pub waits_for: String,
}

impl RecoveryStep {
    fn new(waits_for: impl Into<String>, requests: impl IntoIterator<Item = ClientRequest>) -> RecoveryStep {
        RecoveryStep { requests: requests.into_iter().collect(), waits_for: waits_for.into() }
    }
}

/// Returns the generation that a replica at `generation` must persist next. A recovery unknown to the replica is at
/// most one era above `generation`, and the result is one era above that.
fn promise_above(generation: Generation) -> Generation {
    generation.plus_eras(2)
}

/// The number of generations by which a promise is raised after an election has overtaken it. Elections cannot reach it
/// before the next request, and it stays in the era that the chosen replica has already persisted.
const ELECTIONS_AHEAD: u64 = 64;

/// The replica chosen to continue the partition. The choice is final: if its node stops answering, no second replica
/// may continue as well.
#[derive(Clone, Debug)]
struct ChosenReplica {
    node: u64,
    end: Position,
    /// The nodes with a replica, and the last entry that each could keep when the plan was made.
    planned: BTreeMap<u64, Option<Position>>,
    /// The generation that all survivors must persist.
    promise: Generation,
    /// Whether the node was sent the request to recover.
    told: bool,
}

impl ChosenReplica {
    /// The next step of a partition that has no leader.
    fn next(&mut self, id: u64, nodes: &ReplicaIndex<'_>) -> Result<RecoveryStep, RecoveryError> {
        let mut replicas = nodes.of(id);
        replicas.retain(|(node, _)| self.planned.contains_key(node));
        let find = |node: u64| replicas.iter().find(|(there, _)| *there == node).map(|(_, p)| *p);
        let wait =
            |node: u64, event: &str| Ok(RecoveryStep::new(format!("node {node} has yet to {event}"), []));
        let Some(own) = find(self.node) else { return wait(self.node, "answer") };
        if own.promised < own.generation
            || self.told
                && is_before_recovery(self.end.generation, end(own).generation)
                && own.damage.is_none()
        {
            return wait(self.node, "make it durable");
        }
        for (&node, planned) in &self.planned {
            let Some(replica) = find(node) else { return wait(node, "answer") };
            if !replica.leaderless {
                return wait(node, "be without a leader for ten election time-outs");
            }
            if keeps(replica) != *planned {
                let why = format!(
                    "partition {}: the log of node {node} has changed since the plan was made",
                    PartitionId(id)
                );
                return Err(RecoveryError::new(why, "read the new plan with `tidelog recover plan`"));
            }
        }
        // A reachable majority keeps holding elections, which may overtake the chosen generation.
        let highest = replicas.iter().map(|(_, p)| p.generation).max().unwrap_or_default();
        if self.promise == Generation::ZERO || is_before_recovery(self.promise, highest) {
            self.promise = promise_above(highest);
        } else if highest > self.promise {
            self.promise = Generation(highest.get().saturating_add(ELECTIONS_AHEAD));
        }
        let (partition, chosen, promise) = (PartitionId(id), NodeId(self.node), self.promise);
        let prepare = |node: u64| ClientRequest::prepare_recovery(partition, NodeId(node), promise, chosen);
        // The chosen replica enters the new era first. Within that era all are asked at once, because with thousands of
        // partitions the others would hold another election between two steps, every time.
        if is_before_recovery(own.promised, promise) {
            return Ok(RecoveryStep::new(
                format!("node {chosen} has yet to promise a generation"),
                [prepare(self.node)],
            ));
        }
        let is_ready = |node: u64, p: &PartitionStatus| {
            (node == self.node || p.awaits_recovery) && p.promised >= promise
        };
        let unprepared: Vec<_> =
            replicas.iter().filter(|(node, p)| !is_ready(*node, p)).map(|(node, _)| prepare(*node)).collect();
        if !unprepared.is_empty() {
            return Ok(RecoveryStep::new("the other nodes have yet to promise a generation", unprepared));
        }
        // The new leader truncates a damaged tail that is not known to be committed, like any other tail.
        let fits = |p: &PartitionStatus| keeps(p).unwrap_or(end(p)) <= self.end;
        replicas.retain(|(node, p)| *node != self.node && fits(p));
        replicas.sort_by_key(|(node, _)| !own.voters.contains(&NodeId(*node)));
        let kept = replicas.iter().take(LEARNERS_MAX).map(|(node, _)| NodeId(*node)).collect();
        self.told = true;
        let recover = ClientRequest::recover(partition, chosen, self.end, promise, kept);
        Ok(RecoveryStep::new(format!("node {chosen} has yet to go on"), [recover]))
    }
}

/// The work that is left in one partition.
#[derive(Clone, Debug)]
enum RecoveryTask {
    /// One replica continues alone, and the others then become members.
    GoOn(ChosenReplica),
    /// The partition has recovered. These nodes are not members yet.
    Finish(Nodes),
    /// These replicas wait for a recovery that has not taken place. Each must persist a generation above that recovery,
    /// in case a lost node carried it out.
    Release(BTreeMap<u64, Generation>),
}

/// A recovery under way. [The module](super) has an example.
#[derive(Clone, Debug)]
pub struct Recovery {
    tasks: BTreeMap<u64, RecoveryTask>,
    nodes: Nodes,
}

impl Recovery {
    pub(super) fn new(partitions: &[PartitionPlan], nodes: &[NodeStatus], lost: &Nodes) -> Recovery {
        let index = ReplicaIndex::new(nodes);
        let task = |p: &PartitionPlan| {
            let replicas = index.of(p.partition).into_iter();
            if !p.stranded.is_empty() {
                let stranded = replicas.filter(|(node, _)| p.stranded.contains(node));
                return Some(RecoveryTask::Release(
                    stranded.map(|(node, of)| (node, promise_above(of.generation))).collect(),
                ));
            }
            if !p.continues_alone() {
                let back = &(&p.left_behind | &p.unpromoted) - lost;
                return (!back.is_empty()).then_some(RecoveryTask::Finish(back));
            }
            Some(RecoveryTask::GoOn(ChosenReplica {
                node: p.node?,
                end: Position::new(Index(p.kept_to), Generation(p.kept_to_generation)),
                planned: replicas.map(|(node, of)| (node, keeps(of))).collect(),
                promise: Generation::ZERO,
                told: false,
            }))
        };
        let tasks = partitions
            .iter()
            .filter(|p| !p.is_beyond_recovery())
            .filter_map(|p| Some((p.partition, task(p)?)));
        let nodes = nodes.iter().map(|node| node.node.get()).filter(|node| !lost.contains(node));
        Recovery { tasks: tasks.collect(), nodes: nodes.collect() }
    }

    /// The nodes whose status [`Self::next`] needs.
    pub fn nodes(&self) -> Nodes {
        self.nodes.clone()
    }

    /// Returns the partitions that are not finished yet.
    pub fn partitions(&self) -> Vec<u64> {
        self.tasks.keys().copied().collect()
    }

    /// Returns the next step, given the current status of the reachable nodes, or `None` if the recovery is finished.
    ///
    /// # Errors
    /// If a log is not the one in the plan any more.
    pub fn next(&mut self, nodes: &[NodeStatus]) -> Result<Option<RecoveryStep>, RecoveryError> {
        let (nodes, mut all, mut finished) = (ReplicaIndex::new(nodes), None, Vec::new());
        for (&id, task) in &mut self.tasks {
            let Some(step) = task.next(id, &nodes)? else {
                finished.push(id);
                continue;
            };
            let first =
                || RecoveryStep::new(format!("partition {}: {}", PartitionId(id), step.waits_for), []);
            all.get_or_insert_with(first).requests.extend(step.requests);
        }
        finished.iter().for_each(|id| _ = self.tasks.remove(id));
        Ok(all)
    }
}

impl RecoveryTask {
    fn next(&mut self, id: u64, nodes: &ReplicaIndex<'_>) -> Result<Option<RecoveryStep>, RecoveryError> {
        let now = PartitionPlan::new(id, nodes, None);
        match self {
            RecoveryTask::GoOn(chosen) if now.outcome != RecoveryOutlook::Works => {
                chosen.next(id, nodes).map(Some)
            }
            // The missing nodes have come back, or the damage was repaired.
            RecoveryTask::GoOn(chosen) if !chosen.told => Ok(None),
            RecoveryTask::GoOn(chosen) => {
                *self = RecoveryTask::Finish(chosen.planned.keys().copied().collect());
                self.next(id, nodes)
            }
            RecoveryTask::Finish(back) => Ok(finish(&now, nodes, back)),
            RecoveryTask::Release(promises) => {
                for (node, replica) in nodes.of(id) {
                    if !replica.awaits_recovery && replica.promised == replica.generation {
                        promises.remove(&node);
                    }
                }
                let release = |(node, promise): (&u64, &Generation)| {
                    ClientRequest::prepare_recovery(PartitionId(id), NodeId(*node), *promise, NodeId(*node))
                };
                let step = RecoveryStep::new(
                    "nodes have yet to stop waiting for a recovery",
                    promises.iter().map(release),
                );
                Ok((!promises.is_empty()).then_some(step))
            }
        }
    }
}

/// Returns the next step that adds the nodes `back` to a recovered partition, as far as its configuration has room.
fn finish(now: &PartitionPlan, nodes: &ReplicaIndex<'_>, back: &Nodes) -> Option<RecoveryStep> {
    let partition = PartitionId(now.partition);
    let leads = |(node, _): &(u64, _)| now.outcome == RecoveryOutlook::Works && now.node == Some(*node);
    let Some((_, leader)) = nodes.of(now.partition).into_iter().find(leads) else {
        return Some(RecoveryStep::new("no node that answers leads it", []));
    };
    if !leader.outgoing.is_empty() || leader.high_water < leader.configuration {
        return Some(RecoveryStep::new("a change of its members is under way", []));
    }
    let (voters, learners) = (numbers(&leader.voters), numbers(&leader.learners));
    let change = |waits_for: &str, voters: Nodes, learners: Nodes| {
        let ids = |nodes: Nodes| nodes.into_iter().map(NodeId).collect::<Vec<_>>();
        let expect = leader.configuration;
        Some(RecoveryStep::new(
            waits_for,
            [ClientRequest::change_members(partition, expect, ids(voters), ids(learners))],
        ))
    };
    let strangers = back.iter().copied().filter(|node| !has(leader, *node));
    let strangers: Nodes = strangers.take(LEARNERS_MAX.saturating_sub(learners.len())).collect();
    if !strangers.is_empty() {
        return change("the other nodes have yet to become learners", voters, &learners | &strangers);
    }
    // A replica that was kept refuses this request, and soon follows its leader.
    let forget = |node: &u64| ClientRequest::forget(partition, NodeId(*node));
    let stale: Vec<_> = now.left_behind.intersection(back).map(forget).collect();
    if !stale.is_empty() {
        return Some(RecoveryStep::new("the other nodes have yet to learn that it went on", stale));
    }
    let is_core = nodes.is_core(now.partition);
    let room = if is_core { 0 } else { VOTERS_MAX.saturating_sub(voters.len()) };
    let promoted: Nodes = learners.intersection(back).copied().take(room).collect();
    if promoted.is_empty() {
        return None;
    }
    change("the other nodes have yet to become voters", &voters | &promoted, &learners - &promoted)
}
