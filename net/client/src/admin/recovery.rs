//! [`Recovery`] carries out an accepted plan for partitions that have lost their quorum. The logs record each step, so
//! a later plan resumes where an interrupted one stopped.
//!
//! 1. Every surviving replica confirms that it has had no leader for a long time, and that its log matches the plan.
//! 2. All survivors persist a higher generation, the chosen replica first. The others then wait for that replica.
//! 3. The chosen replica continues as the only voter. Members keep their logs and become its learners, unless they
//!    may have committed an entry that it is missing.
//! 4. The other nodes with a replica become learners too, and start from an empty log. The consistent core also gets
//!    the surviving nodes that have no replica of it, because its members are the nodes of the cluster.
//! 5. The learners are promoted to voters, except in the consistent core, which chooses its own voters.
//!
//! The new generation lies in a later recovery epoch, which the lost replicas cannot reach through elections if they
//! come back.
//!
//! Each step is derived from the current status of the nodes, so a lost request or response only costs time. This
//! module does no I/O.

use super::commits::log_end;
use super::plan::{has_member, usable_end};
use super::replicas::ReplicaIndex;
use super::{Nodes, PartitionPlan, RecoveryError, RecoveryOutlook, node_set};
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

/// Returns the generation that a replica at `generation` must persist next. An earlier recovery that the replica does
/// not know of is at most one recovery epoch above `generation`, so skipping two epochs puts the result above that
/// recovery too.
fn recovery_generation_above(generation: Generation) -> Generation {
    generation.plus_recovery_epochs(2)
}

/// The margin, in generations, by which the target generation is raised after an election has overtaken it. Elections
/// cannot use up this margin before the next request, and the target stays in the recovery epoch that the chosen
/// replica has already persisted.
const ELECTION_MARGIN: u64 = 64;

/// The replica chosen to continue the partition. The choice is final, even if its node stops responding, because
/// otherwise two replicas could continue independently.
#[derive(Clone, Debug)]
struct ChosenReplica {
    node: u64,
    /// The last entry that is retained from its log.
    end: Position,
    /// The nodes with a replica, and the last entry that each could retain when the plan was made.
    planned_ends: BTreeMap<u64, Option<Position>>,
    /// The nodes that keep their logs, as learners.
    retained: Nodes,
    /// The nodes without a replica that must become members too.
    left_out: Nodes,
    /// The generation that all survivors must persist, or zero until it has been chosen.
    target_generation: Generation,
    /// Whether the node was sent the request to recover.
    recover_sent: bool,
}

impl ChosenReplica {
    /// Returns the next step for partition `id` while it has no leader.
    fn next_step(&mut self, id: u64, nodes: &ReplicaIndex<'_>) -> Result<RecoveryStep, RecoveryError> {
        let mut replicas = nodes.active(id);
        replicas.retain(|(node, _)| self.planned_ends.contains_key(node));
        let replica_on = |node: u64| {
            replicas.iter().find(|(candidate, _)| *candidate == node).map(|(_, replica)| *replica)
        };
        let wait_for =
            |node: u64, event: &str| Ok(RecoveryStep::new(format!("node {node} has yet to {event}"), []));
        let Some(chosen_status) = replica_on(self.node) else { return wait_for(self.node, "answer") };
        // Wait while the chosen replica is writing its new generation, or the entry that makes it the sole voter.
        if chosen_status.durable_generation < chosen_status.generation
            || self.recover_sent
                && is_before_recovery(self.end.generation, log_end(chosen_status).generation)
                && chosen_status.corruption.is_none()
        {
            return wait_for(self.node, "make the recovery durable");
        }
        for (&node, planned_end) in &self.planned_ends {
            let Some(replica) = replica_on(node) else { return wait_for(node, "answer") };
            if !replica.leaderless {
                return wait_for(node, "be without a leader for ten election timeouts");
            }
            if usable_end(replica) != *planned_end {
                let reason = format!(
                    "partition {}: the log of node {node} has changed since the plan was made",
                    PartitionId(id)
                );
                return Err(RecoveryError::new(reason, "review the new plan with `tidelog recover plan`"));
            }
        }
        // A reachable majority keeps holding elections, which may overtake the target generation.
        let highest_generation =
            replicas.iter().map(|(_, replica)| replica.generation).max().unwrap_or_default();
        if self.target_generation == Generation::ZERO
            || is_before_recovery(self.target_generation, highest_generation)
        {
            self.target_generation = recovery_generation_above(highest_generation);
        } else if highest_generation > self.target_generation {
            self.target_generation = Generation(highest_generation.get().saturating_add(ELECTION_MARGIN));
        }
        let partition = PartitionId(id);
        let chosen = NodeId(self.node);
        let generation = self.target_generation;
        let prepare =
            |node: u64| ClientRequest::prepare_recovery(partition, NodeId(node), generation, chosen);
        // The chosen replica enters the new recovery epoch first. Within that epoch, all replicas are prepared at once,
        // because with thousands of partitions a step is so slow that the other replicas would always hold another
        // election between two steps.
        if is_before_recovery(chosen_status.durable_generation, generation) {
            return Ok(RecoveryStep::new(
                format!("waiting for node {chosen} to enter the new recovery epoch"),
                [prepare(self.node)],
            ));
        }
        let is_prepared = |node: u64, replica: &PartitionStatus| {
            (node == self.node || replica.awaits_recovery) && replica.durable_generation >= generation
        };
        let unprepared: Vec<_> = replicas
            .iter()
            .filter(|(node, replica)| !is_prepared(*node, replica))
            .map(|(node, _)| prepare(*node))
            .collect();
        if !unprepared.is_empty() {
            return Ok(RecoveryStep::new(
                "waiting for the other nodes to enter the new recovery epoch",
                unprepared,
            ));
        }
        replicas.retain(|(node, _)| *node != self.node && self.retained.contains(node));
        // Voters come first, in case there are more replicas than learner slots.
        replicas.sort_by_key(|(node, _)| !chosen_status.voters.contains(&NodeId(*node)));
        let retained = replicas.iter().take(LEARNERS_MAX).map(|(node, _)| NodeId(*node)).collect();
        self.recover_sent = true;
        let recover = ClientRequest::recover(partition, chosen, self.end, generation, retained);
        Ok(RecoveryStep::new(format!("node {chosen} has yet to resume the partition"), [recover]))
    }
}

/// The remaining recovery work for one partition.
#[derive(Clone, Debug)]
enum RecoveryTask {
    /// One replica continues as the sole voter, and the others then become members.
    ContinueAlone(ChosenReplica),
    /// The partition has recovered, and these nodes must still rejoin it.
    Rejoin(Nodes),
    /// These nodes' replicas wait for a recovery that no surviving log records. Each stops waiting by persisting the
    /// given generation, which is above that recovery in case a lost node carried it out.
    Release(BTreeMap<u64, Generation>),
}

/// A recovery in progress. [The module](super) has an example.
#[derive(Clone, Debug)]
pub struct Recovery {
    tasks: BTreeMap<u64, RecoveryTask>,
    nodes: Nodes,
}

impl Recovery {
    pub(super) fn new(partitions: &[PartitionPlan], nodes: &[NodeStatus], lost: &Nodes) -> Recovery {
        let index = ReplicaIndex::new(nodes);
        let task_for = |plan: &PartitionPlan| {
            let replicas = index.active(plan.partition).into_iter();
            if !plan.stranded.is_empty() {
                let stranded = replicas.filter(|(node, _)| plan.stranded.contains(node));
                return Some(RecoveryTask::Release(
                    stranded
                        .map(|(node, status)| (node, recovery_generation_above(status.generation)))
                        .collect(),
                ));
            }
            let left_out = &plan.left_out - lost;
            if !plan.continues_alone() {
                let rejoining = &(&(&plan.left_behind | &plan.unpromoted) - lost) | &left_out;
                return (!rejoining.is_empty()).then_some(RecoveryTask::Rejoin(rejoining));
            }
            Some(RecoveryTask::ContinueAlone(ChosenReplica {
                node: plan.node?,
                end: Position::new(Index(plan.kept_to), Generation(plan.kept_to_generation)),
                planned_ends: replicas.map(|(node, status)| (node, usable_end(status))).collect(),
                retained: plan.retained.clone(),
                left_out,
                target_generation: Generation::ZERO,
                recover_sent: false,
            }))
        };
        let tasks = partitions
            .iter()
            .filter(|plan| !plan.is_beyond_recovery())
            .filter_map(|plan| Some((plan.partition, task_for(plan)?)));
        let nodes = nodes.iter().map(|node| node.node.get()).filter(|node| !lost.contains(node));
        Recovery { tasks: tasks.collect(), nodes: nodes.collect() }
    }

    /// Returns the nodes whose status [`Self::next`] needs.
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
    /// If a replica's log has changed since the plan was made.
    pub fn next(&mut self, nodes: &[NodeStatus]) -> Result<Option<RecoveryStep>, RecoveryError> {
        let nodes = ReplicaIndex::new(nodes);
        let mut combined_step = None;
        let mut finished = Vec::new();
        for (&id, task) in &mut self.tasks {
            let Some(step) = task.next_step(id, &nodes)? else {
                finished.push(id);
                continue;
            };
            let new_step =
                || RecoveryStep::new(format!("partition {}: {}", PartitionId(id), step.waits_for), []);
            combined_step.get_or_insert_with(new_step).requests.extend(step.requests);
        }
        finished.iter().for_each(|id| _ = self.tasks.remove(id));
        Ok(combined_step)
    }
}

impl RecoveryTask {
    fn next_step(
        &mut self,
        id: u64,
        nodes: &ReplicaIndex<'_>,
    ) -> Result<Option<RecoveryStep>, RecoveryError> {
        let current_plan = PartitionPlan::new(id, nodes, None);
        match self {
            RecoveryTask::ContinueAlone(chosen) if current_plan.outcome != RecoveryOutlook::Works => {
                chosen.next_step(id, nodes).map(Some)
            }
            // The missing nodes have come back, or the corruption was repaired.
            RecoveryTask::ContinueAlone(chosen) if !chosen.recover_sent => Ok(None),
            RecoveryTask::ContinueAlone(chosen) => {
                *self = RecoveryTask::Rejoin(
                    chosen.planned_ends.keys().chain(&chosen.left_out).copied().collect(),
                );
                self.next_step(id, nodes)
            }
            RecoveryTask::Rejoin(rejoining) => Ok(rejoin_step(&current_plan, nodes, rejoining)),
            RecoveryTask::Release(generations) => {
                for (node, replica) in nodes.active(id) {
                    if !replica.awaits_recovery && replica.durable_generation == replica.generation {
                        generations.remove(&node);
                    }
                }
                // A replica stops waiting when it is itself named as the chosen replica.
                let release = |(node, generation): (&u64, &Generation)| {
                    ClientRequest::prepare_recovery(
                        PartitionId(id),
                        NodeId(*node),
                        *generation,
                        NodeId(*node),
                    )
                };
                let step = RecoveryStep::new(
                    "nodes have yet to stop waiting for a recovery",
                    generations.iter().map(release),
                );
                Ok((!generations.is_empty()).then_some(step))
            }
        }
    }
}

/// Returns the next step that adds the `rejoining` nodes to a recovered partition, as far as its configuration has
/// room, or `None` if there is nothing left to do.
fn rejoin_step(
    current_plan: &PartitionPlan,
    nodes: &ReplicaIndex<'_>,
    rejoining: &Nodes,
) -> Option<RecoveryStep> {
    let partition = PartitionId(current_plan.partition);
    let is_leader = |(node, _): &(u64, _)| {
        current_plan.outcome == RecoveryOutlook::Works && current_plan.node == Some(*node)
    };
    let Some((_, leader)) = nodes.active(current_plan.partition).into_iter().find(is_leader) else {
        return Some(RecoveryStep::new("the partition has no reachable leader", []));
    };
    if !leader.outgoing.is_empty() || leader.high_water < leader.configuration {
        return Some(RecoveryStep::new("a membership change is in progress", []));
    }
    let voters = node_set(&leader.voters);
    let learners = node_set(&leader.learners);
    let change_members_step = |waits_for: &str, voters: Nodes, learners: Nodes| {
        let ids = |nodes: Nodes| nodes.into_iter().map(NodeId).collect::<Vec<_>>();
        let expected_configuration = leader.configuration;
        Some(RecoveryStep::new(
            waits_for,
            [ClientRequest::change_members(partition, expected_configuration, ids(voters), ids(learners))],
        ))
    };
    let non_members = rejoining.iter().copied().filter(|node| !has_member(leader, *node));
    let non_members: Nodes = non_members.take(LEARNERS_MAX.saturating_sub(learners.len())).collect();
    if !non_members.is_empty() {
        return change_members_step(
            "the other nodes have yet to become learners",
            voters,
            &learners | &non_members,
        );
    }
    // Tell the replicas from before the recovery to drop their logs. A replica that was retained as a learner rejects
    // this request, and soon follows its leader.
    let forget = |node: &u64| ClientRequest::forget_replica(partition, NodeId(*node));
    let forget_requests: Vec<_> = current_plan.left_behind.intersection(rejoining).map(forget).collect();
    if !forget_requests.is_empty() {
        return Some(RecoveryStep::new("the other nodes have yet to learn of the recovery", forget_requests));
    }
    let is_core = nodes.is_core(current_plan.partition);
    let free_voter_slots = if is_core { 0 } else { VOTERS_MAX.saturating_sub(voters.len()) };
    let promoted: Nodes = learners.intersection(rejoining).copied().take(free_voter_slots).collect();
    if promoted.is_empty() {
        return None;
    }
    change_members_step(
        "the other nodes have yet to become voters",
        &voters | &promoted,
        &learners - &promoted,
    )
}
