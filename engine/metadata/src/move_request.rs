//! Move requests: membership changes that the consistent core requests, and the steps in which a partition's leader
//! carries them out.
//!
//! A leader takes a step only if its current configuration is exactly the one that its copy of the partition map
//! records, so each step waits until the map has the report of the previous step. A leader with a stale map therefore
//! does nothing, because its log has a different configuration. For the same reason, a cancelled request ends only with
//! a new configuration entry, even if the members stay the same.
//!
//! The step that removes a voter's replica cannot be undone, and may come hours after the previous step. So once the
//! new voters have caught up, the leader asks the core for confirmation ([`MoveRequest::confirmed`]). A request that
//! was cancelled in the meantime is not confirmed.

use crate::members::Members;
use serde::{Deserialize, Serialize};
use tidelog_types::{NodeId, PartitionId, Position};

/// A membership change of one partition, requested by the core.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct MoveRequest {
    /// Identifies the request: the version of the partition map that introduced it.
    pub number: u64,
    /// The members at the time of the request.
    pub from: Members,
    /// The desired members. Their position is not used.
    pub to: Members,
    /// The reason for the change.
    pub reason: MoveReason,
    /// Whether the leader has reported that the new voters have caught up, while the request was still current.
    pub confirmed: bool,
}

/// A membership change that the core's leader has planned.
#[derive(Clone, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub struct PlannedChange {
    /// The partition.
    pub partition: PartitionId,
    /// The position of the partition's configuration that the plan is based on.
    pub based_on: Position,
    /// The number of the move request that this change replaces, or `None` if no change is in progress.
    pub replaces: Option<u64>,
    /// The desired voters, in ascending order.
    pub voters: Vec<NodeId>,
    /// The desired learners, in ascending order.
    pub learners: Vec<NodeId>,
    /// The reason for the change.
    pub reason: MoveReason,
}

/// The reason why a partition's members must change.
#[derive(Clone, Copy, PartialEq, Eq, Debug, Serialize, Deserialize)]
pub enum MoveReason {
    /// This node is drained, or is leaving the cluster.
    Drained(NodeId),
    /// The partition has fewer replicas than its log should have.
    MissingReplica,
    /// Two of the partition's replicas are in the same zone.
    SharedZone,
    /// Other shards hold fewer partitions.
    Load,
    /// The previous move was cancelled or could not be finished, so the members stay as they were.
    Cancelled,
    /// An operator requested the move.
    Operator,
    /// This node has a new data directory, which replaces the lost one.
    Replaced(NodeId),
    /// The log's number of replicas was lowered.
    SurplusReplica,
    /// This node runs no state machine for the partition.
    LogOnly(NodeId),
    /// This node has been offline for as long as the cluster setting `rereplicate-after`, so its replicas are
    /// re-replicated.
    Failed(NodeId),
    /// The disk usage of this node is above the `disk-high` watermark.
    DiskPressure(NodeId),
    /// Two of the partition's voters are on the same host.
    SharedHost,
}

impl core::fmt::Display for MoveReason {
    fn fmt(&self, f: &mut core::fmt::Formatter<'_>) -> core::fmt::Result {
        match self {
            MoveReason::Drained(node) => write!(f, "node {node} is drained"),
            MoveReason::MissingReplica => f.write_str("the partition has too few replicas"),
            MoveReason::SharedZone => f.write_str("two replicas are in one zone"),
            MoveReason::Load => f.write_str("other shards hold fewer partitions"),
            MoveReason::Failed(node) => write!(f, "node {node} has failed"),
            MoveReason::DiskPressure(node) => write!(f, "the disk of node {node} is nearly full"),
            MoveReason::SharedHost => f.write_str("two replicas are on one host"),
            MoveReason::Cancelled => f.write_str("the previous move was cancelled"),
            MoveReason::Operator => f.write_str("an operator requested it"),
            MoveReason::Replaced(node) => write!(f, "node {node} has a new data directory"),
            MoveReason::LogOnly(node) => write!(f, "node {node} does not run the partition's state machine"),
            MoveReason::SurplusReplica => f.write_str("the partition has too many replicas"),
        }
    }
}

impl MoveRequest {
    /// Whether the node is among the desired members.
    pub(crate) fn has_desired_member(&self, node: NodeId) -> bool {
        self.to.contains(node)
    }

    /// Whether the change of members from `previous` to `current` ends the request, either because the members are now
    /// the desired ones, or because something else has changed the voters.
    pub(crate) fn is_ended_by(&self, previous: &Members, current: &Members) -> bool {
        let is_superseded =
            current.voters != previous.voters && current.voters != previous.step_towards(&self.to).voters;
        is_superseded || current.eq_ignoring_position(&self.to)
    }

    /// Whether the step from `current` to `next` must wait for the core's confirmation.
    pub fn needs_confirmation(&self, current: &Members, next: &Members) -> bool {
        !self.confirmed && current.voters.iter().any(|node| !next.contains(*node))
    }

    /// Returns the move's targets, which gain a vote or a new replica, and its sources, which lose their vote.
    pub fn targets_and_sources(&self) -> (Vec<NodeId>, Vec<NodeId>) {
        let from = &self.from;
        let to = &self.to;
        let is_target = |node: &NodeId| {
            to.voters.contains(node) && !from.voters.contains(node)
                || self.reason == MoveReason::Replaced(*node)
        };
        let sources = from.voters.iter().copied().filter(|node| !to.voters.contains(node));
        (to.all().filter(is_target).collect(), sources.collect())
    }
}

impl Members {
    /// Returns the members after the next step from these members towards `to`. The position of the result is not used.
    ///
    /// 1. A voter whose data directory is being replaced becomes a learner.
    /// 2. New voters, and new directories of learners, begin as learners.
    /// 3. The members become the desired ones.
    pub fn step_towards(&self, to: &Members) -> Members {
        // Whether the node needs a new replica, because it is not a member yet or its data directory changes.
        let needs_new_replica = |node: &NodeId| {
            to.contains(*node) && (!self.contains(*node) || self.directory(*node) != to.directory(*node))
        };
        let (lost_voters, voters): (Vec<NodeId>, Vec<NodeId>) =
            self.voters.iter().copied().partition(needs_new_replica);
        if !lost_voters.is_empty() {
            return Members::new(voters, [&self.learners[..], &lost_voters].concat(), |node| {
                self.directory(node)
            });
        }
        if !to.voters.iter().chain(&self.learners).any(needs_new_replica) {
            return to.clone();
        }
        let new_voters = to.voters.iter().filter(|node| !self.contains(**node));
        let learners = self.learners.iter().chain(new_voters).copied().collect();
        Members::new(voters, learners, |node| {
            if needs_new_replica(&node) { to } else { self }.directory(node)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// `replaced` is the node that has a new data directory, or 0 for none.
    fn members(voters: &[u64], learners: &[u64], replaced: u64) -> Members {
        let nodes = |ids: &[u64]| ids.iter().map(|id| NodeId(*id)).collect();
        Members::new(nodes(voters), nodes(learners), |node| u32::from(node.0 == replaced))
    }

    fn steps(mut current: Members, to: &Members) -> Vec<Members> {
        let mut steps = Vec::new();
        while !current.eq_ignoring_position(to) {
            current = current.step_towards(to);
            steps.push(current.clone());
        }
        steps
    }

    #[test]
    fn new_replica_is_learner_before_it_replaces_voter() {
        let from = members(&[1, 2, 3], &[7], 0);
        let to = members(&[1, 2, 4], &[7], 4);
        let with_learner = members(&[1, 2, 3], &[4, 7], 4);
        assert_eq!(steps(from.clone(), &to), [with_learner.clone(), to.clone()]);
        let request = MoveRequest { number: 1, from, to, reason: MoveReason::Load, confirmed: false };
        assert_eq!(request.targets_and_sources(), (vec![NodeId(4)], vec![NodeId(3)]));
        assert!(
            !request.needs_confirmation(&request.from, &with_learner)
                && request.needs_confirmation(&with_learner, &request.to)
        );
    }

    #[test]
    fn lost_directory_is_demoted_before_it_is_replaced() {
        let from = members(&[1, 2, 3], &[], 0);
        let to = members(&[1, 2, 3], &[], 3);
        assert_eq!(steps(from, &to), [members(&[1, 2], &[3], 0), members(&[1, 2], &[3], 3), to]);
    }
}
